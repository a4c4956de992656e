//! One machine loses its disk or stands still, and its datacenter loses nothing.

use std::fs;
use std::time::{Duration, Instant};

use causeway_testkit::deployment::{Deployment, Options, Uplink, copy_directory};
use causeway_testkit::disturbance::{self, assert_timely};
use causeway_testkit::harness::{TEST_TIMEOUT, pace_until, wait, wait_for_log};
use serde_json::json;

#[test]
fn a_client_needs_neither_its_disk_nor_the_rules_of_an_empty_primary() {
    let deployment = Deployment::on_loopback("sick-client", &[1, 1]);
    let (server, client) = (deployment.server("dc1"), deployment.agent("dc1"));
    let (first, second) = (server.address, deployment.server("dc2").address);
    let options = &Options::default();
    deployment.create(
        &format!("causeway federation create dc1={first}:8443 dc2={second}:8443"),
        options,
    );
    deployment.start_agents(options);

    // Not even root can replace a directory by a file.
    let log = client.log();
    let (_, rest) = log
        .split_once("received a certificate from the servers file=")
        .unwrap();
    let certificate = rest.lines().next().unwrap();
    client.kill();
    fs::remove_file(certificate).unwrap();
    fs::create_dir(certificate).unwrap();
    client.start();
    wait_for_log("using it from memory", || client.log());

    let rule = json!({ "Kind": "service-resolver", "Name": "alias", "Redirect": { "Service": "web", "Datacenter": "dc2" } });
    let root = deployment.token("dc1");
    wait("a write", TEST_TIMEOUT, || {
        client.put("/v1/config", &root, &rule.to_string()).ok()
    });
    let lookup = || client.resolve("alias.service.consul");
    wait("the rule", TEST_TIMEOUT, lookup);

    server.kill();
    fs::remove_dir_all(server.config_dir.join("data")).unwrap();
    wait_for_log("cannot read the failover rules", || client.log());
    let read_again = || {
        client
            .log()
            .matches("the failover rules can be read again")
            .count()
    };
    let before = read_again();
    server.start();
    wait("the empty primary's rules", TEST_TIMEOUT, || {
        (read_again() > before)
            .then_some(())
            .ok_or_else(|| client.log())
    });
    crate::verdict::await_finding(server, &root, "hold", "failure");
    wait("the rule", TEST_TIMEOUT, lookup);
}

#[test]
fn a_wiped_single_server_rejoins_the_datacenter_that_has_grown_around_it() {
    let deployment = Deployment::on_loopback("grown", &[3]);
    let (servers, options) = (deployment.servers("dc1"), &Options::default());
    let first = servers[0];
    let create = format!("causeway federation create dc1={}:8443", first.address);
    first.shell(&create).unwrap();
    for server in &servers[1..] {
        copy_directory(&first.config_dir, &server.config_dir);
        server.write_config("join.json", &json!({ "retry_join": [first.address] }));
    }
    let root = fs::read_to_string(first.config_dir.join("token")).unwrap();
    let root = root.trim();
    let await_voters = |expected: usize| {
        wait(&format!("{expected} voters"), TEST_TIMEOUT, || {
            let health = servers[1]
                .get("/v1/operator/autopilot/health", root)
                .json()?;
            let all = health["Servers"].as_array().unwrap();
            (all.len() == expected && all.iter().all(|it| it["Voter"] == true))
                .then_some(())
                .ok_or(health.to_string())
        });
    };
    deployment.boot(first, options);
    wait("a write", TEST_TIMEOUT, || {
        first.put("/v1/kv/kept", root, "1").ok()
    });
    for server in &servers[1..] {
        deployment.boot(server, options);
    }
    await_voters(3);

    // At first the others still list the lost server. Later they have removed it, and restarted.
    for is_removed in [false, true] {
        first.kill();
        fs::remove_dir_all(first.config_dir.join("data")).unwrap();
        if is_removed {
            let path = format!("/v1/operator/raft/peer?address={}:8300", first.address);
            wait("the removal", TEST_TIMEOUT, || {
                servers[1].http("DELETE", &path, root, "").ok()
            });
            await_voters(2);
            for server in &servers[1..] {
                server.terminate();
                server.start();
            }
        }
        first.start();
        assert_eq!(first.await_exit(), Some(1));
        assert!(first.log().contains("start it again: it then sets"));

        first.start();
        wait("the old data", TEST_TIMEOUT, || {
            let answer = first.get("/v1/kv/kept?stale", root);
            assert_ne!(answer.code, 404, "it leads an empty cluster");
            answer.ok()
        });
        await_voters(3);
        let mut entries = fs::read_dir(first.config_dir.join("data"))
            .unwrap()
            .flatten();
        assert!(entries.any(|it| {
            it.file_name()
                .to_string_lossy()
                .starts_with("raft.abandoned-")
        }));
    }
    crate::verdict::await_green(&deployment);
}

#[test]
#[ignore = "needs root"]
fn a_machine_that_stands_still_keeps_its_lock_and_its_service() {
    // The simulation of gossip has the full five seconds. This leaves a margin for a busy machine.
    const STANDSTILL: Duration = Duration::from_millis(4500);
    let mut deployment = Deployment::empty("standstill");
    deployment.add_datacenter("dc1", &[[10, 1, 0, 1].into()], &Uplink::DialsOut);
    deployment.create(
        "causeway federation create dc1=10.1.0.1",
        &Options::default(),
    );
    deployment.start_agents(&Options::default());
    let (server, client) = (deployment.server("dc1"), deployment.agent("dc1"));
    let (root, network) = (deployment.token("dc1"), client.space.as_ref().unwrap());

    disturbance::repeat(|_| {
        let session = wait("a session", TEST_TIMEOUT, || {
            client.put("/v1/session/create", &root, "").json()
        });
        let session = session["ID"].as_str().unwrap();
        let lock = format!("/v1/kv/{session}?acquire={session}");
        assert_eq!(client.put(&lock, &root, "").json(), Ok(json!(true)));
        let failures = || server.log().matches("member failed").count();
        let before = failures();

        let began = Instant::now();
        network.nft(
            "table inet still { chain input { type filter hook input priority 0; policy drop; }; }",
        );
        client.signal("STOP");
        pace_until(began + STANDSTILL);
        client.signal("CONT");
        network.nft("delete table inet still");
        let key = format!("/v1/kv/{session}?consistent");
        wait("the client", TEST_TIMEOUT, || client.get(&key, &root).ok());
        let was_late = began.elapsed() > STANDSTILL + Duration::from_millis(700);

        // Any suspicion has ended by then.
        pace_until(began + 2 * STANDSTILL);
        let holder = server.get(&key, &root).json().unwrap()[0]["Session"].clone();
        let message = format!("the lock's holder is {holder}");
        assert_timely(holder == session && failures() == before, was_late, message);
    });
    server.resolve("web.service.consul").unwrap();
}
