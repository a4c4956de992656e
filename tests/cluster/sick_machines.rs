//! A machine that returns changed, or belongs elsewhere, claims no more than it knows.

use std::io::{BufRead, BufReader};
use std::net::TcpListener;
use std::process::{Command, Stdio};

use causeway_testkit::harness::{
    Dir, Node, NodeKind, TEST_TIMEOUT, causeway, free_port, signal, wait, wait_for_log,
    write_script,
};
use serde_json::{Value, json};

/// A node of dc1 without TLS, which has not started yet.
pub(crate) fn node(dir: &Dir, name: &str, join: &[&Node], mut config: Value) -> Node {
    let kind = if config["server"] == true {
        NodeKind::Server
    } else {
        NodeKind::Agent
    };
    let node = Node::new(name, "dc1", kind, &dir.0);
    node.set_identity(&mut config);
    config["bind_addr"] = json!("127.0.0.1");
    config["retry_join"] = join
        .iter()
        .map(|it| format!("127.0.0.1:{}", it.serf))
        .collect();
    node.write_config(&config);
    node
}

pub(crate) fn server(dir: &Dir, name: &str, join: &[&Node], expect: usize) -> Node {
    let config = json!({ "server": true, "bootstrap_expect": expect, "autopilot": { "server_stabilization_time": "1s" } });
    let mut server = node(dir, name, join, config);
    server.start();
    server
}

pub(crate) fn await_length(node: &Node, path: &str, expected: usize) {
    wait(&format!("{expected} in {path}"), TEST_TIMEOUT, || {
        let list = node.get(path).json()?;
        (list.as_array().unwrap().len() == expected)
            .then_some(())
            .ok_or(list.to_string())
    });
}

#[test]
fn an_agent_that_joins_two_clusters_does_not_merge_their_data() {
    let dir = Dir::new("two-clusters");
    let both = ["production", "staging"].map(|name| server(&dir, name, &[], 1));
    for server in &both {
        server.wait_until_serving("");
        server.put("/v1/kv/owner", &server.name).ok().unwrap();
    }
    let mut moved = node(&dir, "moved", &[&both[0], &both[1]], json!({}));
    moved.start();
    for server in &both {
        wait_for_log("refused a server", || server.log());
        let (code, shown) = server.cli(&["health"]);
        assert!(
            code == Some(2) && shown.contains("data of another cluster"),
            "{shown}"
        );
        assert!(
            shown.contains("its cluster has 1 server, ") && !shown.contains("data directory"),
            "{shown}"
        );
        await_length(server, "/v1/status/peers", 1);
        assert_eq!(server.get("/v1/kv/owner?raw").text(), server.name);
    }
}

#[test]
fn an_empty_server_serves_nothing_and_a_replaced_one_leaves() {
    let dir = Dir::new("replaced");
    let first = server(&dir, "s1", &[], 3);
    let refused = first.get("/v1/catalog/service/web?stale");
    assert!(
        refused.code == 500 && refused.text().contains("No cluster leader"),
        "{}",
        refused.text()
    );

    let [_second, mut lost] = ["s2", "s3"].map(|name| server(&dir, name, &[&first], 3));
    await_length(&first, "/v1/catalog/nodes", 3);
    lost.kill();
    let _successor = server(&dir, "s4", &[&first], 3);
    await_length(&first, "/v1/health/node/s3", 0);
    wait("a green verdict", TEST_TIMEOUT, || {
        let (is_green, shown) = first.try_cli(&["health"]);
        is_green.then_some(()).ok_or(shown)
    });
}

#[test]
fn a_dead_service_outlasts_a_quick_restart_but_does_not_return_after_a_crash() {
    const PASSING: &str = "/v1/health/service/web?passing";
    let dir = Dir::new("reboot");
    let server = server(&dir, "s1", &[], 1);
    let program = TcpListener::bind(("127.0.0.1", free_port())).unwrap();
    let check = json!({ "tcp": program.local_addr().unwrap(), "interval": "1h", "failures_before_critical": 3 });
    let mut client = node(
        &dir,
        "c1",
        &[&server],
        json!({ "service": { "name": "web", "check": check }, "leave_on_terminate": false }),
    );
    let status = |client: &Node| {
        client.get("/v1/agent/checks").json().unwrap()["service:web"]["Status"].clone()
    };
    client.start();
    await_length(&server, PASSING, 1);

    drop(program);
    client.terminate();
    client.start();
    assert_eq!(status(&client), "passing");

    client.kill();
    await_length(&server, PASSING, 0);
    client.start();
    wait("the node to return", TEST_TIMEOUT, || {
        let checks = server.get("/v1/health/node/c1").text();
        assert_eq!(server.get(PASSING).json(), Ok(json!([])));
        checks.contains("\"passing\"").then_some(()).ok_or(checks)
    });
    client.terminate();
    client.start();
    assert_eq!(status(&client), "critical");
}

#[test]
fn the_job_of_a_lock_ends_however_the_command_does() {
    let dir = Dir::new("lock-guard");
    let server = server(&dir, "s1", &[], 1);
    server.wait_until_serving("");
    for name in ["HUP", "KILL", "STOP"] {
        let mut command = Command::new("env");
        let address = format!("-http-addr=127.0.0.1:{}", server.http);
        // The test itself may run under nohup.
        command.arg("--default-signal").arg(causeway());
        let job =
            "trap 'echo ended; exit' TERM; sleep 120 & sleep 1; echo started; wait; echo survived";
        command
            .args(["lock", &address, name, job])
            .env("SHELL", "/bin/sh");
        let mut lock = command.stdout(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(lock.stdout.take().unwrap()).lines();
        assert_eq!(lines.next().unwrap().unwrap(), "started");
        signal(&lock, name);
        let last = lines.next().unwrap().unwrap();
        lock.kill().unwrap();
        lock.wait().unwrap();
        assert_eq!(last, "ended", "{name}");
    }
}

#[test]
#[ignore = "needs root"]
fn a_renamed_host_starts_and_its_clone_does_not() {
    let dir = Dir::new("host-name");
    let server = server(&dir, "s1", &[], 1);
    let mut client = node(&dir, "c1", &[&server], json!({}));
    client.edit_config(|config| drop(config.as_object_mut().unwrap().remove("node_name")));
    let script = dir.0.join("on-host");
    let run = r#"exec unshare --uts sh -ec 'hostname "$HOST"; exec "$PROGRAM" "$@"' sh "$@""#;
    write_script(&script, run);
    client.program = Some(script);
    let start_on = |client: &mut Node, host: &str| {
        client.env = vec![
            ("HOST".into(), host.into()),
            ("PROGRAM".into(), causeway().into()),
        ];
        client.start();
    };
    for host in ["web-7", "web-7.corp.example"] {
        start_on(&mut client, host);
        await_length(&server, &format!("/v1/health/node/{host}"), 1);
        client.kill();
    }
    client.edit_config(|config| config["bind_addr"] = json!("127.0.0.2"));
    start_on(&mut client, "web-8");
    wait_for_log("If it was copied", || client.log());
}
