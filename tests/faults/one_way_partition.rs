//! A follower is cut off in one direction for long: it receives nothing but can send, or the reverse. It must not disturb the majority.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use causeway_testkit::harness::{self, SOON, wait};
use serde_json::json;

use crate::datacenter::Site;

fn term(site: &Site, i: usize) -> u64 {
    wait("the server's term", SOON, || {
        let all = site.ask(i, "GET", "/v1/agent/self", b"")?.json();
        let term = all["Stats"]["raft"]["term"].as_str().and_then(|text| text.parse().ok());
        term.ok_or_else(|| all["Stats"].to_string())
    })
}

/// Runs each direction for this time.
fn run(length: Duration) {
    // A busy machine may silence a leader for a second. One election is tolerated.
    let mut site = Site::prepare("halfcut", 3, &json!({"performance": {"raft_multiplier": 3}}));
    (0..3).for_each(|i| site.start(i));
    for deaf in [true, false] {
        let leader = site.settle(SOON);
        let cut = (0..3).find(|i| *i != leader).expect("a follower");
        let before = term(&site, leader);

        // Clients of the two connected servers; writes are not retried.
        let stop = Arc::new(AtomicBool::new(false));
        let writers: Vec<_> = (0..3)
            .filter(|i| *i != cut)
            .map(|i| {
                let (way, stop) = (site.way(i), Arc::clone(&stop));
                std::thread::spawn(move || {
                    way.enter();
                    let mut client = way.client(SOON);
                    let (mut written, mut failed, mut longest) = (0, Vec::new(), Duration::ZERO);
                    while !stop.load(Ordering::SeqCst) {
                        let began = Instant::now();
                        match client.ask("PUT", &format!("/v1/kv/cut/{i}/{written}"), b"x") {
                            Ok(answer) if answer.code == 200 => written += 1,
                            Ok(answer) => failed.push(format!("{} {}", answer.code, answer.text())),
                            Err(error) => failed.push(format!("{error:?}")),
                        }
                        longest = longest.max(began.elapsed());
                        harness::beat(began + Duration::from_millis(100));
                    }
                    (written, failed, longest)
                })
            })
            .collect();
        for i in (0..3).filter(|i| *i != cut) {
            if deaf {
                site.cut(i, cut);
            } else {
                site.cut(cut, i);
            }
        }
        let began = Instant::now();
        harness::beat(began + length);
        site.heal();
        site.settle(SOON);
        stop.store(true, Ordering::SeqCst);
        let after = term(&site, leader);
        let what = if deaf { "deaf" } else { "mute" };
        for writer in writers {
            let (written, failed, longest) = writer.join().expect("the writer ends");
            println!(
                "{what} for {length:?}: {written} writes, the longest took {longest:?}; term {before}, then {after}"
            );
            assert!(failed.is_empty(), "{what}: {} writes failed: {:?}", failed.len(), &failed[..failed.len().min(5)]);
            assert!(written > 0, "{what}: nothing was written");
        }
        assert!(after <= before + 1, "{what}: the term went from {before} to {after}");
    }
}

#[test]
#[ignore = "needs root"]
fn half_cut() {
    causeway_testkit::lab::require();
    let length = std::env::var("LENGTH").ok().and_then(|text| crate::linearizability::length(&text));
    run(length.unwrap_or(Duration::from_secs(10)));
}
