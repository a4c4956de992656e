//! Simulates whole clusters in virtual time. Each server runs the real openraft, network, service,
//! leases, store, snapshots and membership rules, over simulated disks, clocks and a simulated LAN.
//! A seed decides all that happens, except for the order in which tokio wakes tasks that wait for
//! the same value, and the time at which a snapshot file is written. So a failing seed may need a
//! few runs to fail again.
//!
//! Invariants at every moment:
//! - no read returns less than what was acknowledged before it began,
//! - a follower that reports its staleness knows every write acknowledged before that,
//! - no server lacks an acknowledged write up to its last entry, and servers at the same entry have
//!   the same data,
//! - the entries of its term that a leader has applied are its own.
//!
//! Soon after the last fault all servers vote, and no others, and all have every acknowledged
//! write.
//!
//! Jumps of the wall clock are left out: Raft uses it only for the timestamps in the log.
//!
//! `SEED=7` runs one seed, `SEEDS=10000` that many from `SEED` on, `SECONDS=60` for that long each.
//! For a failing seed, the test prints the smallest set of faults that still makes it fail.
#![allow(clippy::disallowed_methods, reason = "reads SEED, SEEDS and SECONDS")]

mod clients;
mod clock;
mod cluster;
mod conformance;
mod disk;
mod faults;
mod history;
mod lan;
mod membership;
mod one_by_one;
pub(super) mod runtime;
mod sick_servers;
mod steps;

use std::time::Duration;

use cluster::Cluster;
use faults::{Fault, plan};
use steps::Recorder;
use tempfile::TempDir;
use tokio::time::Instant;

/// Servers that found a cluster, and slots for servers.
const FOUNDERS: usize = 3;
const SLOTS: usize = 4;
const CLIENTS: usize = 4;
/// Number of keys that all clients write and read.
const KEYS: u64 = 3;
/// Deadline for the recovery after the last fault. A replaced server is removed after ten seconds.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(40);

fn key(n: u64) -> String {
    format!("key/{n}")
}

/// Operations in a run.
#[derive(Debug, Default, Clone, Copy)]
struct Operations {
    writes: usize,
    reads: usize,
}

/// Runs a cluster with these faults. The error names the broken invariant and shows the trace.
fn run(seed: u64, faults: &[Fault], recorder: Option<&Recorder>) -> Result<Operations, String> {
    runtime::seed(seed);
    let dir = TempDir::new().unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .unwrap();
    runtime.block_on(async {
        let mut cluster = Cluster::found(dir.path(), recorder).await;
        let history = cluster.history.clone();
        let clients: Vec<_> = (0..CLIENTS)
            .map(|n| tokio::spawn(clients::run(n, history.clone())))
            .collect();
        cluster.suffer(faults).await;
        let healed = Instant::now();
        let mut last = None;
        while history.violation().is_none() && healed.elapsed() < RECOVERY_TIMEOUT {
            tokio::time::sleep(Duration::from_millis(100)).await;
            history.judge();
            if healed.elapsed() > Duration::from_secs(1) {
                history.rest();
                last = cluster.disagreement();
                if last.is_none() && history.is_resting() {
                    break;
                }
            }
        }

        clients.iter().for_each(tokio::task::JoinHandle::abort);
        let late = last.map(|reason| format!("{RECOVERY_TIMEOUT:?} after the last fault {reason}"));
        let shown = history.shown();
        let trace = history.trace();
        for i in 0..SLOTS {
            cluster.kill(i);
        }
        match history.violation().or(late) {
            Some(reason) => Err(format!("{reason}\n{trace}")),
            None if shown.writes == 0 => Err(format!("nothing was written\n{trace}")),
            None => Ok(shown),
        }
    })
}

/// Removes faults one by one while the run still fails, and returns the rest with the last error.
fn shortest(seed: u64, mut faults: Vec<Fault>, mut reason: String) -> (Vec<Fault>, String) {
    let mut n = faults.len();
    while n > 0 {
        n -= 1;
        let mut fewer = faults.clone();
        fewer.remove(n);
        if let Err(still) = run(seed, &fewer, None) {
            (faults, reason) = (fewer, still);
        }
    }
    (faults, reason)
}

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

/// `SEEDS` seeds from `SEED` on. `SEED` alone selects one.
fn seeds() -> std::ops::Range<u64> {
    let (first, count) = number("SEED").map_or((0, 2), |seed| (seed, 1));
    first..first + number("SEEDS").unwrap_or(count)
}

#[test]
fn no_fault_makes_a_read_stale_or_loses_a_write() {
    let time = Duration::from_secs(number("SECONDS").unwrap_or(2));
    let seeds = seeds();
    let mut writes = 0;
    let mut reads = 0;
    for seed in seeds.clone() {
        let faults = plan(seed, time);
        match run(seed, &faults, None) {
            Ok(shown) => (writes, reads) = (writes + shown.writes, reads + shown.reads),
            Err(reason) => {
                let (faults, reason) = shortest(seed, faults, reason);
                let faults: String = faults.iter().map(|fault| format!("{fault}\n")).collect();
                panic!("seed {seed}, with these faults alone:\n{faults}{reason}");
            }
        }
    }
    println!(
        "{} seeds of {time:?}: {writes} writes, {reads} reads",
        seeds.end - seeds.start
    );
}

#[tokio::test(start_paused = true)]
async fn reads_at_the_leader_do_not_wait_for_the_disks_of_followers() {
    runtime::seed(1);
    let dir = TempDir::new().unwrap();
    let cluster = Cluster::found(dir.path(), None).await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    let members = cluster.history.members();
    let leads = |member: &Option<cluster::Member>| {
        member
            .as_ref()
            .is_some_and(|it| matches!(it.consensus.leadership(), super::Leadership::Here(_)))
    };
    let at = members.iter().position(leads).unwrap();
    (0..FOUNDERS)
        .filter(|i| *i != at)
        .for_each(|i| cluster.slow_disk(i, 3_600_000));

    let leader = members[at].clone().unwrap();
    let consensus = leader.consensus.clone();
    let write = leader
        .process
        .spawn(async move { consensus.propose(&Default::default()).await });
    // These reads go on for several leases.
    for quorum in [false, true].repeat(10) {
        tokio::time::sleep(Duration::from_millis(200)).await;
        let consensus = leader.consensus.clone();
        let read = leader
            .process
            .spawn(async move { consensus.make_current(quorum).await.is_ok() });
        assert!(read.await.unwrap());
    }
    assert!(
        futures::FutureExt::now_or_never(write).is_none(),
        "a disk has synced"
    );
}
