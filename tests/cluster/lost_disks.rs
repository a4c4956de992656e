//! A server with an empty or an old disk never makes the datacenter serve two histories.

use std::fs;

use causeway_testkit::deployment::copy_directory;
use causeway_testkit::harness::{Dir, Node, TEST_TIMEOUT, wait, wait_for_exit};
use serde_json::json;

use crate::sick_machines::{await_length, node, server};

fn await_voters(at: &Node, expected: usize) {
    await_length(at, "/v1/status/peers", expected);
    wait("healthy voters", TEST_TIMEOUT, || {
        let health = at.get("/v1/operator/autopilot/health").json()?;
        let servers = health["Servers"].as_array().unwrap();
        let voters = servers.iter().filter(|it| it["Voter"] == true).count();
        (health["Healthy"] == true && servers.len() == expected && voters == expected)
            .then_some(())
            .ok_or(health.to_string())
    });
}

fn write(at: &Node, prefix: &str, count: usize) {
    for n in 0..count {
        wait("a write", TEST_TIMEOUT, || {
            at.put(&format!("/v1/kv/{prefix}/{n}"), "1").ok()
        });
    }
}

/// Three voters, with the leader first.
fn three(dir: &Dir) -> [Node; 3] {
    let first = server(dir, "s1", &[], 3);
    let [second, third] = ["s2", "s3"].map(|name| server(dir, name, &[&first], 3));
    await_voters(&first, 3);
    let leader = wait("a leader", TEST_TIMEOUT, || {
        let leader = first.get("/v1/status/leader").json()?;
        (leader != "").then_some(leader).ok_or_else(String::new)
    });
    let mut all = [first, second, third];
    all.sort_by_key(|it| leader != format!("127.0.0.1:{}", it.rpc));
    all
}

#[test]
fn a_wiped_first_server_asks_its_peers_before_it_founds_a_cluster() {
    let dir = Dir::new("wiped-bootstrap");
    let settings = json!({ "server": true, "bootstrap": true, "autopilot": { "server_stabilization_time": "1s" } });
    let mut first = node(&dir, "s1", &[], settings);
    let mut others = ["s2", "s3"].map(|name| node(&dir, name, &[&first], json!({"server": true})));
    let addresses = others.each_ref().map(|it| format!("127.0.0.1:{}", it.serf));
    first.edit_config(|config| config["retry_join"] = json!(addresses));
    // Its peers are absent at the first start.
    first.start();
    write(&first, "kept", 1);
    others.iter_mut().for_each(Node::start);
    await_voters(&first, 3);

    first.kill();
    fs::remove_dir_all(first.dir.join("data")).unwrap();
    first.start();
    wait("the old data", TEST_TIMEOUT, || {
        let answer = first.get("/v1/kv/kept/0?consistent");
        assert_ne!(answer.code, 404, "it leads an empty cluster");
        answer.ok()
    });
    await_voters(&first, 3);
    assert!(!first.log().contains("bootstrapping the cluster"));
}

#[test]
fn a_server_stops_when_a_leader_contradicts_what_it_has_committed() {
    let dir = Dir::new("contradicted");
    let [mut witness, mut rolled_back, mut absent] = three(&dir);
    let (disk, old_disk) = (rolled_back.dir.join("data"), dir.0.join("old-disk"));
    rolled_back.kill();
    copy_directory(&disk, &old_disk);
    absent.kill();
    rolled_back.start();
    write(&witness, "lost", 20);
    await_length(&witness, "/v1/kv/lost/?keys&stale", 20);

    // It saves its commit index as it ends.
    rolled_back.kill();
    witness.terminate();
    fs::remove_dir_all(&disk).unwrap();
    fs::rename(&old_disk, &disk).unwrap();
    rolled_back.start();
    absent.start();
    write(&absent, "new", 40);

    for _ in 0..2 {
        witness.start();
        let status = wait_for_exit("the server to stop", witness.child.as_mut().unwrap());
        witness.child = None;
        assert_eq!(status.code(), Some(1));
        assert!(witness.log().contains("may have the only copy"));
    }

    // The runbook reads the lost writes from the disk, on a server that talks to no other one.
    let only_itself = json!([format!("127.0.0.1:{}", witness.rpc)]);
    fs::write(
        witness.dir.join("data/raft/peers.json"),
        only_itself.to_string(),
    )
    .unwrap();
    rolled_back.kill();
    absent.kill();
    witness.start();
    await_length(&witness, "/v1/kv/?keys", 20);
}

#[test]
fn after_peers_json_the_server_with_the_longest_log_leads() {
    let dir = Dir::new("longest-log");
    let [mut lost, second, third] = three(&dir);
    let raft_id = |server: &Node| -> u64 {
        let owner = fs::read_to_string(server.dir.join("data/raft/owner")).unwrap();
        owner.lines().next().unwrap().parse().unwrap()
    };
    // Among equal logs, the higher ID wins.
    let mut remaining = [second, third];
    remaining.sort_by_key(raft_id);
    let [current, behind] = &mut remaining;
    behind.kill();
    write(current, "kept", 20);
    await_length(current, "/v1/kv/kept/?keys&stale", 20);
    lost.kill();
    current.terminate();

    let peers = json!(
        remaining
            .each_ref()
            .map(|it| format!("127.0.0.1:{}", it.rpc))
    );
    for server in &mut remaining {
        fs::write(server.dir.join("data/raft/peers.json"), peers.to_string()).unwrap();
        server.start();
    }
    write(&remaining[0], "kept/later", 1);
    for server in &remaining {
        let keys = server.get("/v1/kv/kept/?keys&consistent").json().unwrap();
        assert_eq!(keys.as_array().unwrap().len(), 21);
        await_length(server, "/v1/kv/kept/?keys&stale", 21);
    }
}
