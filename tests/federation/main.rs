//! Deterministic simulation of a whole federation: datacenters whose machines gossip, whose servers
//! apply a replicated log, and whose gateways, one or two each, link them. It runs the product's
//! state machines. Networks, disks, Raft (`raft_model`, which is held to openraft's recorded steps)
//! and the tasks of servers and agents are models, and each module names its own. Restores,
//! promotions and the other actions of operators are simulated in `dc-server/src/simulation.rs`.
//!
//! One clock and one seed decide all that happens.
//!
//! Invariants, at every moment:
//! - A term has one leader, and servers agree on every applied entry and on the keys after it.
//! - Reads are linearizable, and watches report every change.
//! - A session lives for twice its TTL after the last confirmed renewal was requested, a lock has
//!   one holder, and its lock delay is kept.
//! - No server receives a command or snapshot that its release does not know.
//! - A deleted token opens nothing and does not return by replication; an expired one stays
//!   expired, whatever clocks do.
//! - An agent's view of a service in any datacenter is no staler than it claims, and correct for
//!   its index.
//! - A service fails over at once, only to an imported datacenter where it was healthy, and moves
//!   to a preferred one after its hysteresis.
//! - A connection through the gateways delivers each byte once and in order, however often it
//!   resumes on another path.
//! - A join token is exchanged for one response only.
//! - Calls between datacenters do not loop, a gateway's record never goes back, and a removed
//!   datacenter is linked to no gateway that knows of the removal.
//!
//! Recovery, soon after the last fault:
//! - Every datacenter accepts writes and has all acknowledged ones, and exactly its servers vote.
//! - Every machine and the catalog list all machines of the datacenter, and every gateway the
//!   servers of all.
//! - Tokens are known everywhere, new datacenters have joined, views are current, healthy services
//!   answer, and connections go on.
//!
//! [`single_faults`] applies each fault alone, and judges a program's requests.
//!
//! `SEED=7` runs one seed, `SEEDS=10000` that many on all cores, from `SEED` on. `SECONDS=60`
//! injects faults for that long in each, `FLAW=Lease` puts a bug into the model of Raft ([`Flaw`]).
//! For the first failing seed, the test prints the fewest faults that still make it fail; with
//! `KEEP_GOING=1` it lists all failing seeds instead.
#![allow(
    clippy::disallowed_methods,
    reason = "reads variables and the clock, for progress and for the time that a search may take"
)]

mod catch_panic;
mod datacenter;
mod failover;
mod faults;
mod joining;
mod newcomer;
mod raft_tests;
mod route;
mod shrink;
mod simulation;
mod single_faults;
mod subscriber;
mod tokens;
mod trace;
mod tunnel;

use std::collections::BTreeMap;
use std::num::NonZero;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use catch_panic::catch_panic;
use causeway_testkit::raft_model::Flaw;
use faults::{Fault, plan};
use shrink::shortest;
use simulation::Federation;
use trace::Trace;

/// Interval between progress messages.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(60);
/// Time limit for shrinking the faults of a failing seed.
const SHRINK_TIMEOUT: Duration = Duration::from_secs(60);

/// How each seed is run.
#[derive(Debug, Clone, Copy)]
struct Settings {
    /// Time during which faults are injected.
    time: Duration,
    flaw: Option<Flaw>,
    /// Whether more seeds are run after one has failed.
    keeps_going: bool,
}

impl Settings {
    /// Runs a federation with these faults. Returns the simulated time, or the broken invariant.
    fn run(self, seed: u64, faults: &[Fault], trace: &Trace) -> Result<Duration, String> {
        catch_panic(|| {
            let mut federation = Federation::new(seed, self.flaw, trace);
            federation.inject_faults(faults, self.time);
            federation.settle()
        })
    }

    /// Runs seeds on all cores until one fails. Returns the simulated time, and the failing seeds
    /// with their errors.
    fn run_all(self, seeds: Range<u64>) -> (Duration, BTreeMap<u64, String>) {
        let began = Instant::now();
        let count = seeds.end - seeds.start;
        let next = AtomicU64::new(seeds.start);
        let failed = AtomicBool::new(false);
        let (sender, results) = mpsc::channel();
        thread::scope(|scope| {
            for _ in 0..thread::available_parallelism().map_or(1, NonZero::get) {
                let sender = sender.clone();
                let next = &next;
                let failed = &failed;
                scope.spawn(move || {
                    while !failed.load(Ordering::Relaxed) {
                        let seed = next.fetch_add(1, Ordering::Relaxed);
                        if seed >= seeds.end {
                            return;
                        }
                        let ran = self.run(seed, &plan(seed, self.time), &Trace::default());
                        failed.fetch_or(ran.is_err() && !self.keeps_going, Ordering::Relaxed);
                        if sender.send((seed, ran)).is_err() {
                            return;
                        }
                    }
                });
            }
            drop(sender);
            let mut ran = Duration::ZERO;
            let mut done = 0;
            let mut failures = BTreeMap::new();
            let mut progress_at = began + PROGRESS_INTERVAL;
            loop {
                match results.recv_timeout(progress_at.saturating_duration_since(Instant::now())) {
                    Ok((_, Ok(time))) => (ran, done) = (ran + time, done + 1),
                    Ok((seed, Err(reason))) => {
                        if self.keeps_going {
                            println!("seed {seed} fails: {reason}");
                        }
                        failures.insert(seed, reason);
                        done += 1;
                    }
                    Err(RecvTimeoutError::Timeout) => {
                        println!(
                            "{done} of {count} seeds in {} min",
                            began.elapsed().as_secs() / 60
                        );
                        progress_at += PROGRESS_INTERVAL;
                    }
                    Err(RecvTimeoutError::Disconnected) => return (ran, failures),
                }
            }
        })
    }

    /// Shrinks the faults of a failing seed, and describes that run.
    fn explain(self, seed: u64, reason: &str) -> String {
        let all = plan(seed, self.time);
        let until = Instant::now() + SHRINK_TIMEOUT;
        let fails = |fewer: &[Fault]| {
            Instant::now() < until && self.run(seed, fewer, &Trace::default()).is_err()
        };
        let faults = shortest(all.clone(), fails);
        let trace = Trace::recording();
        let again = self.run(seed, &faults, &trace).err();
        let reason = again.unwrap_or_else(|| {
            format!("{reason}\n    (the second time it passed: something here is not decided by the seed)")
        });
        let flaw = self
            .flaw
            .map_or_else(String::new, |flaw| format!("FLAW={flaw:?} "));
        let is_optimised =
            std::env::current_exe().is_ok_and(|path| path.iter().any(|part| part == "release"));
        let release = if is_optimised { "--release " } else { "" };
        let seconds = self.time.as_secs();
        let list: String = faults
            .iter()
            .map(|fault| format!("{:>9.3} s  {fault}\n", fault.at.as_secs_f64()))
            .collect();
        format!(
            "seed {seed} fails with {} of its {} faults:\n{list}\n{reason}\n\nWhat happened:\n{trace}\nAgain: \
             {flaw}SEED={seed} SECONDS={seconds} cargo test {release}--test federation -- no_fault --nocapture\n",
            faults.len(),
            all.len()
        )
    }
}

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

#[test]
fn no_fault_breaks_a_promise_of_the_federation() {
    let began = Instant::now();
    let flaw = std::env::var("FLAW").ok().map(|name| {
        let named = Flaw::ALL
            .into_iter()
            .find(|flaw| format!("{flaw:?}") == name);
        named.unwrap_or_else(|| panic!("FLAW={name} is none of {:?}", Flaw::ALL))
    });
    let keeps_going = number("KEEP_GOING") == Some(1);
    let settings = Settings {
        time: Duration::from_secs(number("SECONDS").unwrap_or(3)),
        flaw,
        keeps_going,
    };
    let (first, count) = number("SEED").map_or((0, 50), |seed| (seed, 1));
    let count = number("SEEDS").unwrap_or(count);
    let (ran, failures) = settings.run_all(first..first + count);
    // Of concurrent failures, explain the lowest seed, so that the result is reproducible.
    if let Some((seed, reason)) = failures.first_key_value() {
        assert!(
            !keeps_going,
            "{} of {count} seeds fail: {:?}",
            failures.len(),
            failures.keys()
        );
        panic!("{}", settings.explain(*seed, reason));
    }
    println!(
        "{count} seeds: {ran:?} of a federation in {:?}",
        began.elapsed()
    );
}
