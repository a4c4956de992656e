//! The replacement for Consul's cloud auto-join.

use std::fs;

use causeway_testkit::harness::{Dir, TEST_TIMEOUT, wait};
use serde_json::json;

use crate::machine::{Machine, column, run, until};
use crate::site::{Site, size};

#[test]
fn a_program_finds_the_servers_after_all_were_replaced() {
    let dir = Dir::new("join-exec");
    let (b, c): (u8, u8) = (rand::random_range(128..255), rand::random());
    let machine = |d: u8| Machine::new(&dir.0, &format!("node{d}"), [127, b, c, d].into());
    let (servers, agent) = ([1, 2, 3, 4, 5, 6].map(machine), machine(7));
    let start = |machine: &Machine, flags: &str| {
        let config = json!({
            "node_name": machine.name, "bind_addr": machine.address, "client_addr": machine.address, "data_dir": "data",
            "retry_join": ["exec=cat ../servers"], "retry_interval": "1s", "leave_on_terminate": true,
            "autopilot": {"server_stabilization_time": "1s"}, "performance": {"leave_drain_time": "100ms"},
        });
        machine.write("node.json", &config);
        machine.start(&format!("causeway agent -config-file node.json {flags}"));
    };
    let publish = |servers: &[Machine]| {
        let lines: Vec<_> = servers.iter().map(|it| it.address.to_string()).collect();
        fs::write(dir.0.join("servers"), lines.join("\n")).unwrap();
    };
    let wait_for_voters = |servers: &[Machine]| {
        let names: Vec<_> = servers.iter().map(|it| it.name.as_str()).collect();
        until(&servers[1], "/v1/operator/raft/configuration", "", |raft| {
            let all = &raft["Servers"];
            column(all, "/Node") == names
                && all.as_array().unwrap().iter().all(|it| it["Voter"] == true)
        });
    };

    publish(&servers[..3]);
    for server in &servers[..3] {
        start(server, "-server -bootstrap-expect 3");
    }
    start(&agent, "");
    agent.put("/v1/kv/kept", "", &"1");
    // The agent misses the whole replacement, so gossip cannot tell it the new addresses.
    agent.stop("KILL");
    for four in servers.windows(4) {
        publish(&four[1..]);
        start(&four[3], "-server");
        wait_for_voters(four);
        four[0].stop("TERM");
        wait_for_voters(&four[1..]);
    }
    agent.restart();
    assert_eq!(agent.get("/v1/kv/kept?raw", ""), 1);
}

#[test]
fn cloud_auto_join_alone_is_a_blocker_and_an_error_in_the_log() {
    let site = Site::stopped("join-cloud", &size(1, 0), true, false);
    let machine = &site.new[0];
    let config = json!({
        "bind_addr": machine.address, "client_addr": machine.address, "data_dir": "data",
        "retry_join": ["provider=aws tag_key=role"],
    });
    machine.write("node.json", &config);
    machine.start("causeway agent -config-file node.json");
    site.start_consul();

    let replacement = "exec=discover -q addrs provider=aws tag_key=role";
    let check = format!(
        "causeway move check -http-addr {} -token-file ../consul-token node.json",
        site.mock().url
    );
    let output = run(&machine.home, &check).unwrap_err();
    assert!(
        output.contains("Blockers: 1.") && output.contains(replacement),
        "{output}"
    );
    machine.get("/v1/agent/self", "");
    wait("the error", TEST_TIMEOUT, || {
        let log = fs::read_to_string(machine.home.join("log")).unwrap();
        log.contains(replacement).then_some(()).ok_or(log)
    });
}
