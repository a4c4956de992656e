//! A follower is cut off in one direction for long: it receives nothing but can send, or the
//! reverse. It must not disturb the majority.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use causeway_testkit::disturbance::{self, assert_timely};
use causeway_testkit::harness::{self, TEST_TIMEOUT, wait};
use serde_json::json;

use crate::datacenter::Datacenter;

fn term(datacenter: &Datacenter, i: usize) -> u64 {
    wait("the server's term", TEST_TIMEOUT, || {
        let all = datacenter.request(i, "GET", "/v1/agent/self", b"")?.json();
        let term = all["Stats"]["raft"]["term"]
            .as_str()
            .and_then(|text| text.parse().ok());
        term.ok_or_else(|| all["Stats"].to_string())
    })
}

/// Runs each direction for this time.
fn run(length: Duration) {
    // A busy machine may silence a leader for a second.
    let mut datacenter = Datacenter::prepare(
        "halfcut",
        3,
        &json!({"performance": {"raft_multiplier": 3}}),
    );
    (0..3).for_each(|i| datacenter.start(i));
    for deaf in [true, false] {
        let leader = datacenter.settle(TEST_TIMEOUT);
        let cut = (0..3).find(|i| *i != leader).expect("a follower");
        let before = term(&datacenter, leader);

        // Clients of the two connected servers; writes are not retried.
        let stop = Arc::new(AtomicBool::new(false));
        let writers: Vec<_> = (0..3)
            .filter(|i| *i != cut)
            .map(|i| {
                let endpoint = datacenter.endpoint(i);
                let stop = Arc::clone(&stop);
                std::thread::spawn(move || {
                    endpoint.enter();
                    let mut client = endpoint.client(TEST_TIMEOUT);
                    let mut written = 0;
                    let mut failed = Vec::new();
                    let mut longest = Duration::ZERO;
                    let mut stall = Duration::ZERO;
                    while !stop.load(Ordering::SeqCst) {
                        let began = Instant::now();
                        match client.request("PUT", &format!("/v1/kv/cut/{i}/{written}"), b"x") {
                            Ok(answer) if answer.code == 200 => written += 1,
                            Ok(answer) => failed.push(format!("{} {}", answer.code, answer.text())),
                            Err(error) => failed.push(format!("{error:?}")),
                        }
                        longest = longest.max(began.elapsed());

                        // This request needs no leader, so only a busy machine delays it.
                        let due = Instant::now().max(began + Duration::from_millis(100));
                        harness::pace_until(due);
                        let _ = client.request("GET", "/v1/agent/checks", b"");
                        stall = stall.max(due.elapsed());
                    }
                    (written, failed, longest, stall)
                })
            })
            .collect();
        for i in (0..3).filter(|i| *i != cut) {
            if deaf {
                datacenter.cut(i, cut);
            } else {
                datacenter.cut(cut, i);
            }
        }
        let began = Instant::now();
        harness::pace_until(began + length);
        datacenter.heal();
        datacenter.settle(TEST_TIMEOUT);
        stop.store(true, Ordering::SeqCst);
        let after = term(&datacenter, leader);
        let what = if deaf { "deaf" } else { "mute" };
        let mut was_disturbed = false;
        for writer in writers {
            let (written, failed, longest, stall) = writer.join().expect("the writer ends");
            was_disturbed |= stall > Duration::from_millis(100);
            println!(
                "{what} for {length:?}: {written} writes, the longest took {longest:?}; term {before}, then {after}"
            );
            assert!(
                failed.is_empty(),
                "{what}: {} writes failed: {:?}",
                failed.len(),
                &failed[..failed.len().min(5)]
            );
            assert!(written > 0, "{what}: nothing was written");
        }
        assert_timely(
            after == before,
            was_disturbed,
            format_args!("{what}: the term went from {before} to {after}"),
        );
    }
}

#[test]
#[ignore = "needs root"]
fn half_cut() {
    causeway_testkit::lab::require();
    let length = std::env::var("LENGTH")
        .ok()
        .and_then(|text| crate::linearizability::length(&text));
    disturbance::repeat(|_| run(length.unwrap_or(Duration::from_secs(10))));
}
