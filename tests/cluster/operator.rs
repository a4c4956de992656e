//! Operations on servers: leadership transfer under writes, replacement of a failed server, removal
//! of peers.

use std::collections::BTreeSet;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use causeway_testkit::harness::{Federation, Node, TEST_TIMEOUT, causeway, http, wait};
use serde_json::{Value, json};

/// Runs a command against a node. Returns whether it succeeded, and its output.
pub(crate) fn run(node: &Node, arguments: &str) -> (bool, String) {
    let output = Command::new(causeway())
        .args(arguments.split(' '))
        .env("CONSUL_HTTP_ADDR", format!("127.0.0.1:{}", node.http))
        .output()
        .expect("the executable runs");
    let text = [output.stdout.as_slice(), &output.stderr].concat();
    (
        output.status.success(),
        String::from_utf8_lossy(&text).into_owned(),
    )
}

fn id(node: &Node) -> String {
    node.get("/v1/agent/self").json().unwrap()["Config"]["NodeID"]
        .as_str()
        .unwrap()
        .to_owned()
}

/// Rows of `list-peers`: name, address, state, voter.
fn peers(at: &Node) -> Result<Vec<(String, String, String, String)>, String> {
    let (done, text) = run(at, "operator raft list-peers");
    if !done {
        return Err(text);
    }
    let mut rows = text.lines().map(|line| {
        line.split_whitespace()
            .map(str::to_owned)
            .collect::<Vec<_>>()
    });
    let head = ["Node", "ID", "Address", "State", "Voter", "RaftProtocol"];
    if rows.next().is_none_or(|row| row != head) {
        return Err(text);
    }
    let row = |row: Vec<String>| match <[String; 6]>::try_from(row) {
        Ok([node, _, address, state, voter, _]) => Ok((node, address, state, voter)),
        Err(row) => Err(format!("{row:?}")),
    };
    rows.map(row).collect()
}

/// Waits until exactly these servers exist and vote.
fn voters(at: &Node, expected: &[&str]) {
    let expected: BTreeSet<_> = expected.iter().map(|name| (*name).to_owned()).collect();
    wait(
        &format!("{expected:?} to be the voters"),
        TEST_TIMEOUT,
        || {
            let rows = peers(at)?;
            let found: BTreeSet<_> = rows
                .iter()
                .filter(|row| row.3 == "true")
                .map(|row| row.0.clone())
                .collect();
            if found == expected && rows.len() == expected.len() {
                Ok(())
            } else {
                Err(format!("{rows:?}"))
            }
        },
    );
}

fn health(at: &Node, code: u16, tolerance: u64) -> Value {
    wait(
        &format!("health to be {code}, tolerance {tolerance}"),
        TEST_TIMEOUT,
        || {
            let answer = at.get("/v1/operator/autopilot/health");
            // The status is 429 while the cluster is unhealthy.
            let health: Value = serde_json::from_str(&answer.text()).map_err(|e| e.to_string())?;
            let is = (answer.code, health["FailureTolerance"].as_u64()) == (code, Some(tolerance));
            if is {
                Ok(health)
            } else {
                Err(format!("{} {health}", answer.code))
            }
        },
    )
}

#[test]
fn a_renamed_server_counts_as_healthy() {
    let mut federation = Federation::start("renamed", 1, 3);
    health(federation.agent("dc1"), 200, 1);
    let server = federation.node_mut("dc1-server-3");
    server.kill();
    std::fs::remove_file(server.dir.join("data/identity")).unwrap();
    server.edit_config(|config| config["node_name"] = json!("a-new-name"));
    server.start();

    let agent = federation.agent("dc1");
    voters(agent, &["a-new-name", "dc1-server-1", "dc1-server-2"]);
    wait("the new name to be healthy", TEST_TIMEOUT, || {
        let shown = health(agent, 200, 1).to_string();
        shown.contains("a-new-name").then_some(()).ok_or(shown)
    });
}

#[test]
fn servers_come_go_and_hand_over() {
    let mut federation = Federation::prepare("operator", 1, 4);
    federation.configure(|node| {
        if node.role != causeway_testkit::harness::NodeKind::Server {
            return json!({});
        }
        json!({
            "bootstrap_expect": 3,
            // Consul's default multiplier: a pause of a busy machine must not trigger an election.
            "performance": {"raft_multiplier": 5},
            "autopilot": {"server_stabilization_time": "2s", "max_trailing_logs": 500},
            "config_entries": {"bootstrap": [{"Kind": "proxy-defaults", "Name": "global", "Config": {"a": 1}}]},
        })
    });
    for node in federation
        .nodes
        .iter_mut()
        .filter(|node| node.name != "dc1-server-4")
    {
        node.start();
    }
    let agent = || federation.agent("dc1");
    voters(agent(), &["dc1-server-1", "dc1-server-2", "dc1-server-3"]);
    health(agent(), 200, 1);

    // The settings of the files are in the log, where operators can change them.
    let config = agent()
        .get("/v1/operator/autopilot/configuration")
        .json()
        .unwrap();
    assert_eq!(
        (
            &config["ServerStabilizationTime"],
            &config["MaxTrailingLogs"]
        ),
        (&json!("2s"), &json!(500))
    );
    let set = run(
        agent(),
        "operator autopilot set-config -max-trailing-logs=600 -min-quorum 4",
    );
    assert_eq!(set, (true, "Configuration updated!\n".to_owned()));
    let shown = run(agent(), "operator autopilot get-config").1;
    assert!(
        shown.contains("MaxTrailingLogs = 600\nMinQuorum = 4\nServerStabilizationTime = 2s\n"),
        "{shown}"
    );

    let stored = wait(
        "the files' config entries to be in the log",
        TEST_TIMEOUT,
        || {
            agent()
                .get("/v1/config/proxy-defaults/global")
                .json()
                .map_err(|e| e.to_string())
        },
    );
    assert_eq!(stored["Config"], json!({"a": 1}));

    // Leadership moves to the given server without a failed or lost write.
    let old = federation.leader("dc1");
    let heir = ["dc1-server-1", "dc1-server-2", "dc1-server-3"]
        .into_iter()
        .find(|name| *name != old)
        .unwrap();
    let stop = Arc::new(AtomicBool::new(false));
    let written = Arc::new(AtomicU64::new(0));
    let writer = {
        let stop = Arc::clone(&stop);
        let written = Arc::clone(&written);
        let port = agent().http;
        std::thread::spawn(move || {
            while !stop.load(Ordering::SeqCst) {
                let n = written.load(Ordering::SeqCst);
                let answer = http::request(port, "PUT", &format!("/v1/kv/handed/{n}"), b"x");
                assert_eq!(
                    (answer.code, answer.text().as_str()),
                    (200, "true"),
                    "write {n}"
                );
                written.store(n + 1, Ordering::SeqCst);
            }
        })
    };
    let goes_on = |more| {
        let expected = written.load(Ordering::SeqCst) + more;
        wait("writes to go on", TEST_TIMEOUT, || {
            match written.load(Ordering::SeqCst) {
                n if n >= expected || writer.is_finished() => Ok(()),
                n => Err(format!("{n} of {expected}")),
            }
        });
    };
    goes_on(20);
    let moved = run(
        agent(),
        &format!(
            "operator raft transfer-leader -id={}",
            id(federation.node(heir))
        ),
    );
    assert_eq!(moved, (true, "Success\n".to_owned()));

    goes_on(20);
    wait(
        "all servers to know the new leader",
        TEST_TIMEOUT,
        || match federation.leader("dc1") {
            leader if leader == heir => Ok(()),
            leader => Err(leader),
        },
    );
    stop.store(true, Ordering::SeqCst);
    writer.join().expect("every write succeeds");
    let keys = agent().get("/v1/kv/handed/?keys").json().unwrap();
    assert_eq!(
        keys.as_array().unwrap().len() as u64,
        written.load(Ordering::SeqCst)
    );

    let unknown = run(agent(), "operator raft transfer-leader -id=nobody");
    assert!(
        !unknown.0
            && unknown
                .1
                .contains("could not find address for server id nobody"),
        "{unknown:?}"
    );

    // A failed server stays a voter while it has no replacement, to keep the quorum size.
    let dead = ["dc1-server-1", "dc1-server-2", "dc1-server-3"]
        .into_iter()
        .find(|n| *n != heir && *n != old)
        .unwrap();
    federation.node_mut(dead).kill();
    // On a busy machine, another server may be unhealthy first.
    let found = wait("the dead server to be unhealthy", TEST_TIMEOUT, || {
        let ill = health(federation.agent("dc1"), 429, 0);
        let found = ill["Servers"]
            .as_array()
            .unwrap()
            .iter()
            .find(|s| s["Name"] == dead)
            .unwrap()
            .clone();
        if found["Healthy"] == false {
            Ok(found)
        } else {
            Err(ill.to_string())
        }
    });
    assert_eq!(found["Voter"], true, "{found}");
    assert!(
        !found["Version"].as_str().unwrap().ends_with(':'),
        "{found}"
    );

    // A new server votes once it is stable and replaces the failed one, but never below
    // `min_quorum`.
    federation.node_mut("dc1-server-4").start();
    let agent = || federation.agent("dc1");
    voters(
        agent(),
        &[
            "dc1-server-1",
            "dc1-server-2",
            "dc1-server-3",
            "dc1-server-4",
        ],
    );
    assert!(run(agent(), "operator autopilot set-config -min-quorum=3").0);
    let living: Vec<&str> = [heir, old.as_str(), "dc1-server-4"].to_vec();
    voters(agent(), &living);
    health(agent(), 200, 1);
    wait(
        "the command to show a healthy cluster",
        TEST_TIMEOUT,
        || {
            let state = run(agent(), "operator autopilot state").1;
            let healthy = state.starts_with("Healthy:                      true\n");
            if healthy && state.contains("Status:          leader") {
                Ok(())
            } else {
                Err(state)
            }
        },
    );

    // Removes a follower by its address, then the leader, which transfers its leadership first.
    let rows = peers(agent()).unwrap();
    let address = &rows.iter().find(|row| row.0 == "dc1-server-4").unwrap().1;
    let removed = run(
        agent(),
        &format!("operator raft remove-peer -address={address}"),
    );
    assert_eq!(
        removed,
        (true, format!("Removed peer with address {address:?}\n"))
    );
    voters(agent(), &[heir, &old]);

    // A removed server that still runs is added again, by the next leader at the latest. So stop
    // it, as an operator does.
    federation.node_mut("dc1-server-4").kill();
    let agent = || federation.agent("dc1");
    for name in [heir, &old] {
        wait(&format!("{name} to see its end"), TEST_TIMEOUT, || {
            let members = federation.node(name).get("/v1/agent/members").json()?;
            let fourth = members
                .as_array()
                .and_then(|all| all.iter().find(|m| m["Name"] == "dc1-server-4"));
            // 4: failed.
            if fourth.is_none_or(|m| m["Status"] == 4) {
                Ok(())
            } else {
                Err(format!("{fourth:?}"))
            }
        });
    }

    let again = run(
        agent(),
        &format!("operator raft remove-peer -address={address}"),
    );
    assert!(
        !again.0 && again.1.contains("was not found in the Raft configuration"),
        "{again:?}"
    );
    let leader = federation.leader("dc1");
    let left = if leader == heir { old.as_str() } else { heir };
    let leader_id = id(federation.node(&leader));
    let removed = run(
        agent(),
        &format!("operator raft remove-peer -id={leader_id}"),
    );
    assert_eq!(
        removed,
        (true, format!("Removed peer with id {leader_id:?}\n"))
    );

    voters(federation.node(left), &[left]);
    let last = run(
        federation.node(left),
        &format!(
            "operator raft remove-peer -id={}",
            id(federation.node(left))
        ),
    );
    assert!(
        !last.0 && last.1.contains("no majority is alive"),
        "{last:?}"
    );
    let written = federation.node(left).put("/v1/kv/alone", "x");
    assert_eq!(written.code, 200, "{}", written.text());

    let usage = federation
        .node(left)
        .get("/v1/operator/usage")
        .json()
        .unwrap();
    assert_eq!(usage["Usage"]["dc1"]["Services"], 1, "{usage}");
}
