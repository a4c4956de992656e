//! Rolling restart of three servers, and a server that was down, under continuous writes.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use causeway_testkit::harness::{self, Federation, Node, NodeKind, TEST_TIMEOUT, http, wait};
use serde_json::{Value, json};

/// Outcome of the writes.
#[derive(Default)]
struct LoadResult {
    written: usize,
    /// Writes that failed once and succeeded when retried.
    retried: usize,
    /// Writes that failed twice.
    failed: Vec<String>,
}

struct Load {
    stop: Arc<AtomicBool>,
    seen: Arc<Mutex<LoadResult>>,
    threads: Vec<JoinHandle<()>>,
}

impl Load {
    /// Starts clients of this agent. Each retries a failed write once.
    fn start(port: u16, clients: usize) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let seen = Arc::new(Mutex::new(LoadResult::default()));
        let threads = (0..clients)
            .map(|client| {
                let stop = Arc::clone(&stop);
                let seen = Arc::clone(&seen);
                std::thread::spawn(move || {
                    for n in 0.. {
                        if stop.load(Ordering::SeqCst) {
                            return;
                        }
                        let began = Instant::now();
                        let put = || {
                            http::request(port, "PUT", &format!("/v1/kv/load/{client}/{n}"), b"x")
                        };
                        let first = put();
                        let second = if first.code == 200 {
                            first.clone()
                        } else {
                            put()
                        };
                        let mut seen = seen.lock().unwrap();
                        match (first.code, second.code) {
                            (200, _) => seen.written += 1,
                            (_, 200) => {
                                (seen.written, seen.retried) = (seen.written + 1, seen.retried + 1)
                            }
                            _ => seen.failed.push(format!(
                                "{client}/{n}: {}, then {}",
                                first.text(),
                                second.text()
                            )),
                        }
                        drop(seen);
                        harness::pace_until(began + Duration::from_millis(50));
                    }
                })
            })
            .collect();
        Self {
            stop,
            seen,
            threads,
        }
    }

    fn goes_on(&self, more: usize) {
        let expected = self.seen.lock().unwrap().written + more;
        wait("writes to go on", TEST_TIMEOUT, || {
            match self.seen.lock().unwrap().written {
                n if n >= expected => Ok(()),
                n => Err(format!("{n} of {expected}")),
            }
        });
    }

    /// Stops the load and asserts that no write failed twice and all acknowledged ones are there.
    fn end(self, at: &Node) -> (usize, usize) {
        self.stop.store(true, Ordering::SeqCst);
        self.threads
            .into_iter()
            .for_each(|thread| thread.join().unwrap());
        let seen = self.seen.lock().unwrap();
        assert!(
            seen.failed.is_empty(),
            "{} writes failed twice: {:?}",
            seen.failed.len(),
            seen.failed
        );
        let keys = at.get("/v1/kv/load/?keys&consistent").json().unwrap();
        assert_eq!(
            keys.as_array().map(Vec::len),
            Some(seen.written),
            "all that was acknowledged is there"
        );
        (seen.written, seen.retried)
    }
}

fn stat(node: &Node, key: &str) -> Result<u64, String> {
    let all = node.get("/v1/agent/self").json()?;
    let found = all["Stats"]["raft"][key]
        .as_str()
        .and_then(|text| text.parse().ok());
    found.ok_or_else(|| all["Stats"]["raft"].to_string())
}

/// Starts a server and waits until it follows a leader. The other servers may still report its
/// state from before.
fn restart(node: &mut Node) {
    node.start();
    wait(
        "the server to follow a leader",
        TEST_TIMEOUT,
        || match node.get("/v1/kv/load?stale&keys") {
            answer if answer.header("x-consul-knownleader") == Some("true") => Ok(()),
            answer => Err(format!("{} {:?}", answer.text(), answer.headers)),
        },
    );
}

/// Waits until all three servers are healthy voters and have caught up.
fn well(at: &Node) {
    wait("three healthy voters", TEST_TIMEOUT, || {
        let answer = at.get("/v1/operator/autopilot/health");
        let health: Value = serde_json::from_str(&answer.text()).map_err(|e| e.to_string())?;
        let voters = health["Servers"]
            .as_array()
            .into_iter()
            .flatten()
            .filter(|s| s["Voter"] == true && s["Healthy"] == true);
        if voters.count() == 3 {
            Ok(())
        } else {
            Err(health.to_string())
        }
    });
}

fn three(name: &str, more: &Value) -> Federation {
    let mut federation = Federation::prepare(name, 1, 3);
    federation.configure(|node| match node.role {
        NodeKind::Server => {
            // Consul's default multiplier: a pause of a busy machine must not trigger an election.
            let mut config = json!({"performance": {"raft_multiplier": 5}});
            config
                .as_object_mut()
                .unwrap()
                .extend(more.as_object().unwrap().clone());
            config
        }
        _ => json!({}),
    });
    federation.extend_rpc_timeouts();
    federation.nodes.iter_mut().for_each(Node::start);
    federation.settle();
    well(federation.agent("dc1"));
    federation
}

#[test]
fn a_rolling_restart_fails_no_write_that_is_asked_for_twice() {
    let mut federation = three(
        "rolling",
        &json!({"autopilot": {"server_stabilization_time": "1s"}}),
    );
    let load = Load::start(federation.agent("dc1").http, 4);
    load.goes_on(40);
    let before = wait("the term", TEST_TIMEOUT, || {
        stat(federation.node("dc1-server-1"), "term")
    });
    let mut left = BTreeSet::from(["dc1-server-1", "dc1-server-2", "dc1-server-3"]);
    let mut handed = 0;

    // The leader first, each time: the hardest case.
    while !left.is_empty() {
        let leader = federation.leader("dc1");
        let next = *left
            .iter()
            .find(|name| **name == leader)
            .or(left.first())
            .unwrap();
        left.remove(next);
        let node = federation.node_mut(next);
        node.terminate();
        handed += usize::from(leader == next);
        load.goes_on(20);
        restart(federation.node_mut(next));
        well(federation.agent("dc1"));
        load.goes_on(20);
    }

    // The server that was restarted last may not accept HTTP requests yet.
    let after = wait("the term", TEST_TIMEOUT, || {
        stat(federation.node("dc1-server-1"), "term")
    });
    let (written, retried) = load.end(federation.agent("dc1"));
    println!(
        "{written} writes, {retried} asked for twice; terms {before} to {after}, {handed} handed over"
    );
    assert!(handed > 0, "a leader was among them");
    assert!(
        after <= before + 2 * handed as u64,
        "nobody else stood for election: terms {before} to {after}"
    );
}

#[test]
fn a_server_that_was_away_catches_up_under_load() {
    let cut = json!({"raft_snapshot_threshold": 50, "raft_snapshot_interval": "0s", "raft_trailing_logs": 10});
    let mut federation = three("away", &cut);
    let leader = federation.leader("dc1");
    let away = ["dc1-server-1", "dc1-server-2", "dc1-server-3"]
        .into_iter()
        .find(|name| *name != leader)
        .unwrap();
    let load = Load::start(federation.agent("dc1").http, 4);
    load.goes_on(20);
    federation.node_mut(away).kill();

    // More entries than the leader keeps in its log, so that the follower needs a snapshot.
    let has = wait("the last index", TEST_TIMEOUT, || {
        stat(federation.node(&leader), "last_log_index")
    });
    load.goes_on(300);
    wait("the leader to cut its log", TEST_TIMEOUT, || {
        match stat(federation.node(&leader), "last_snapshot_index")? {
            index if index > has + 10 => Ok(()),
            index => Err(format!(
                "a snapshot up to {index}, and the follower has up to {has}"
            )),
        }
    });

    restart(federation.node_mut(away));
    well(federation.agent("dc1"));
    load.goes_on(50);
    let behind = federation.node(away).log();
    assert!(!behind.contains("panicked"), "{behind}");
    let (written, retried) = load.end(federation.agent("dc1"));
    assert_eq!(retried, 0, "a follower that is away disturbs nobody");
    wait("all at the server that was away", TEST_TIMEOUT, || {
        let keys = federation
            .node(away)
            .get("/v1/kv/load/?keys&stale")
            .json()?;
        let found = keys.as_array().map_or(0, Vec::len);
        if found == written {
            Ok(())
        } else {
            Err(format!("{found} of {written}"))
        }
    });
    assert_eq!(
        federation.leader("dc1"),
        leader,
        "nor does it when it comes back"
    );
}
