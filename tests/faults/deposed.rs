//! A deposed leader: it is cut off or paused until another one leads, and returns while delayed
//! responses are in flight. Any read that starts after the new leader acknowledged a write must
//! return that write, from any server, with and without `?consistent`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use causeway_testkit::harness::{self, TEST_TIMEOUT, pace_until, wait};
use rand::RngExt as _;
use serde_json::json;

use crate::datacenter::{Datacenter, Endpoint};

/// Clients at the old leader, for each mode.
const READERS: usize = 4;
const MODES: [&str; 2] = ["?raw", "?raw&consistent"];

/// What happens to the leader while a write is in flight.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    /// Cut off in both directions; receives again before it can send.
    HearsFirst,
    /// Cut off in both directions, then healed at once.
    Cut,
    /// Stopped and continued.
    Pause,
}

const FAULTS: [Fault; 3] = [Fault::HearsFirst, Fault::Cut, Fault::Pause];

struct Read {
    began: Instant,
    mode: &'static str,
    value: String,
}

fn read(endpoint: &Endpoint, mode: &'static str, key: &str, stop: &AtomicBool) -> Vec<Read> {
    endpoint.enter();
    // A short timeout, so that requests queued at a paused server started only shortly before it
    // resumes.
    let mut client = endpoint.client(Duration::from_millis(250));
    let mut all = Vec::new();
    while !stop.load(Ordering::SeqCst) {
        let began = Instant::now();
        if let Ok(answer) = client.request("GET", &format!("/v1/kv/{key}{mode}"), b"")
            && answer.code == 200
        {
            all.push(Read {
                began,
                mode,
                value: answer.text(),
            });
        }
        harness::short_poll_delay();
    }
    all
}

/// Runs one round. Returns the number of judged reads, and the stale ones.
fn round(datacenter: &Datacenter, fault: Fault, number: usize) -> (usize, Vec<String>) {
    let old = datacenter.settle(TEST_TIMEOUT);
    let key = format!("deposed/{number}");
    let path = format!("/v1/kv/{key}");
    wait("the first write", TEST_TIMEOUT, || {
        match datacenter.request(old, "PUT", &path, b"old") {
            Ok(answer) if answer.code == 200 => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });

    let stop = Arc::new(AtomicBool::new(false));
    let readers: Vec<_> = (0..READERS)
        .flat_map(|_| MODES)
        .map(|mode| {
            let endpoint = datacenter.endpoint(old);
            let key = key.clone();
            let stop = Arc::clone(&stop);
            std::thread::spawn(move || read(&endpoint, mode, &key, &stop))
        })
        .collect();

    // The followers have received a write, and their responses do not reach the leader.
    let began = Instant::now();
    if fault != Fault::Pause {
        datacenter.part(&[old], false, true);
    }
    let endpoint = datacenter.endpoint(old);
    let write = std::thread::spawn(move || {
        endpoint.enter();
        let _ = endpoint.client(Duration::from_secs(1)).request(
            "PUT",
            "/v1/kv/deposed/in-flight",
            b"x",
        );
    });
    pace_until(Instant::now() + Duration::from_millis(3));
    match fault {
        Fault::Pause => datacenter.pause(old, true),
        _ => datacenter.part(&[old], true, false),
    }

    let others: Vec<usize> = (0..datacenter.servers()).filter(|i| *i != old).collect();
    let mut tries = others.iter().cycle();
    wait("a write by the next leader", TEST_TIMEOUT, || {
        let at = *tries.next().ok_or("no other server")?;
        let answer = datacenter.request(at, "PUT", &path, b"new")?;
        if answer.code == 200 {
            Ok(())
        } else {
            Err(answer.text())
        }
    });

    let acknowledged = Instant::now();
    // TCP retransmits the followers' responses 1.4 s after the first attempt.
    pace_until(began + Duration::from_millis(rand::rng().random_range(1250..1420)));
    match fault {
        Fault::Pause => datacenter.pause(old, false),
        Fault::Cut => datacenter.heal(),
        Fault::HearsFirst => {
            datacenter.heal_to(old);
            pace_until(Instant::now() + Duration::from_millis(700));
            datacenter.heal();
        }
    }

    // Until the old leader answers again, in each mode.
    let mut reads: Vec<Read> = MODES
        .into_iter()
        .map(|mode| {
            wait("an answer of the old leader", TEST_TIMEOUT, || {
                let began = Instant::now();
                let answer = datacenter.request(old, "GET", &format!("{path}{mode}"), b"")?;
                if answer.code == 200 {
                    Ok(Read {
                        began,
                        mode,
                        value: answer.text(),
                    })
                } else {
                    Err(answer.text())
                }
            })
        })
        .collect();
    stop.store(true, Ordering::SeqCst);
    write.join().expect("the write ends");
    reads.extend(
        readers
            .into_iter()
            .flat_map(|reader| reader.join().expect("the reader ends")),
    );
    let judged: Vec<&Read> = reads
        .iter()
        .filter(|read| read.began > acknowledged)
        .collect();
    let late = |read: &&Read| read.value != "new";
    let describe = |read: &Read| {
        let after = read.began.duration_since(acknowledged);
        format!(
            "{fault:?}: {} gave {:?}, asked {after:?} after \"new\" was acknowledged",
            read.mode, read.value
        )
    };
    (
        judged.len(),
        judged.iter().copied().filter(late).map(describe).collect(),
    )
}

/// `LENGTH`: duration; `FAULTS`: a selection.
#[test]
#[ignore = "needs root"]
fn deposed() {
    causeway_testkit::lab::require();
    let length = std::env::var("LENGTH")
        .ok()
        .and_then(|text| crate::linearizability::length(&text))
        .unwrap_or_default();
    let selected = std::env::var("FAULTS").ok();
    let mut datacenter = Datacenter::prepare("deposed", 3, &json!({}));
    (0..3).for_each(|i| datacenter.start(i));
    let faults = FAULTS.into_iter().filter(|fault| {
        selected
            .as_ref()
            .is_none_or(|w| w.contains(&format!("{fault:?}")))
    });
    let faults: Vec<Fault> = faults.collect();
    let began = Instant::now();
    let mut judged = 0;

    for (number, fault) in faults.iter().cycle().enumerate() {
        if number >= faults.len() && began.elapsed() >= length {
            println!("{number} rounds, {judged} reads that began after the write");
            return;
        }
        let (reads, old) = round(&datacenter, *fault, number);
        judged += reads;
        assert!(
            old.is_empty(),
            "round {number}: {} of {reads} reads are older than what was acknowledged before them: {}",
            old.len(),
            old[..old.len().min(5)].join("; ")
        );
    }
    panic!("FAULTS names none of {FAULTS:?}");
}
