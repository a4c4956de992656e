//! Start of a server with a long log and no snapshot: it reads and replays everything.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use causeway_testkit::harness::{TEST_TIMEOUT, short_poll_delay, wait};
use serde_json::json;

use crate::crash::files;
use crate::datacenter::Datacenter;

/// Clients that write the log.
const WRITERS: usize = 16;

#[test]
fn long_log() {
    let var = |name: &str, or: usize| {
        std::env::var(name)
            .ok()
            .and_then(|v| v.parse().ok())
            .unwrap_or(or)
    };
    let (size, value) = (var("LOG_MB", 2) << 20, vec![7; var("VALUE", 4096)]);
    let mut datacenter = Datacenter::prepare(
        "long-log",
        1,
        &json!({"raft_snapshot_threshold": 1_000_000_000}),
    );
    datacenter.start(0);
    datacenter.settle(TEST_TIMEOUT);
    let written = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        for _ in 0..WRITERS {
            scope.spawn(|| {
                let endpoint = datacenter.endpoint(0);
                endpoint.enter();
                let mut client = endpoint.client(Duration::from_secs(30));
                loop {
                    // At most a hundred thousand keys, so that memory does not matter.
                    let n = written.fetch_add(1, Ordering::SeqCst);
                    if n * value.len() > size {
                        return;
                    }
                    let answer = client
                        .request("PUT", &format!("/v1/kv/{}", n % 100_000), &value)
                        .expect("an answer");
                    assert_eq!(answer.code, 200, "{}", answer.text());
                }
            });
        }
    });
    datacenter.kill(0);
    let segments = files(&datacenter.node(0).dir.join("data/raft/wal"), "wal");
    let began = Instant::now();
    datacenter.start(0);
    let endpoint = datacenter.endpoint(0);
    let took = std::thread::scope(|scope| {
        let first = scope.spawn(|| {
            endpoint.enter();
            wait("an answer", TEST_TIMEOUT, || {
                let answer =
                    endpoint
                        .client(Duration::from_secs(10))
                        .request("GET", "/v1/kv/1?raw", b"");
                short_poll_delay();
                if answer.as_ref().is_ok_and(|a| a.code == 200) {
                    Ok(())
                } else {
                    Err(format!("{answer:?}"))
                }
            });
            began.elapsed()
        });
        first.join().unwrap()
    });
    println!(
        "{} MB in {} writes and {} segments: the first read that is current {:.2} s after the start",
        size >> 20,
        size / value.len(),
        segments.len(),
        took.as_secs_f64()
    );
}
