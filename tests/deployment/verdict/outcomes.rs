//! The verdict knows what only single machines can see, and shows none of their secrets.

use std::fs;

use causeway_testkit::deployment::{Deployment, Options, printed};
use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use serde_json::json;

use super::{await_finding, await_green};
use crate::health::SmallDisk;

fn start(name: &str) -> Deployment {
    let deployment = Deployment::on_loopback(name, &[1, 1]);
    let [first, second] = ["dc1", "dc2"].map(|name| deployment.server(name).address);
    deployment.create(
        &format!("causeway federation create -standby dc2 dc1={first}:8443 dc2={second}:8443"),
        &Options::default(),
    );
    deployment.start_agents(&Options::default());
    await_green(&deployment);
    deployment
}

fn await_words(deployment: &Deployment, words: &str) -> String {
    wait(words, TEST_TIMEOUT, || {
        let text = printed(&deployment.server("dc1").cli(&["health"]));
        if text.contains(words) {
            Ok(text)
        } else {
            Err(text)
        }
    })
}

#[test]
fn an_agent_that_the_catalog_refuses_is_named_and_stays_in_dns() {
    let deployment = start("refused-agent");
    let (server, agent) = (deployment.server("dc2"), deployment.agent("dc2"));
    agent.write_config(
        "wrong.json",
        &json!({"acl": {"tokens": {"agent": "5f1d7c52-0b1e-4a7e-9d55-3f7a1c9e8b20"}}}),
    );
    agent.signal("HUP");
    await_finding(server, &deployment.token("dc1"), "agent", "failure");
    await_words(&deployment, "the state of dc2-agent: ACL not found");
    wait("its service", TEST_TIMEOUT, || {
        server.resolve("web.service.consul")
    });

    fs::remove_file(agent.config_dir.join("wrong.json")).unwrap();
    agent.signal("HUP");
    await_green(&deployment);
}

#[test]
fn a_token_that_may_not_see_the_gateways_gets_no_guess_at_the_cause_of_an_outage() {
    let deployment = start("hidden-gateways");
    let narrow = deployment.create_token(
        r#"node_prefix "" { policy = "read" } service_prefix "" { policy = "read" }"#,
    );
    deployment.server("dc2").kill();
    let text = wait("the silence of dc2", TEST_TIMEOUT, || {
        let answer = deployment
            .server("dc1")
            .get("/v1/health/verdict", &narrow.secret);
        let text = answer.text();
        if text.contains("dc2 cannot be reached from dc1") {
            Ok(text)
        } else {
            Err(text)
        }
    });
    assert!(!text.contains("no leader"), "{text}");
}

/// A signal has no exit code, so `systemctl reload` succeeds.
#[test]
fn a_client_whose_reload_has_failed_is_named() {
    let deployment = start("wrong-client");
    let agent = deployment.agent("dc1");
    agent.write_config("wrong.json", &json!({"log_levle": "debug"}));
    agent.signal("HUP");
    await_words(&deployment, "the configuration of dc1-agent is invalid");

    // Other reasons name services, so a token that reads only nodes learns none.
    let narrow = deployment.create_token(r#"node_prefix "" { policy = "read" }"#);
    let members = |token: &str| {
        deployment
            .server("dc1")
            .get("/v1/agent/members", token)
            .text()
    };
    assert!(members(&deployment.token("dc1")).contains("wrong.json"));
    let shown = members(&narrow.secret);
    assert!(shown.contains(r#""trouble":"configuration""#), "{shown}");

    fs::remove_file(agent.config_dir.join("wrong.json")).unwrap();
    agent.signal("HUP");
    await_green(&deployment);
}

#[test]
fn mistakes_in_the_files_of_the_primary_are_named_without_their_values() {
    let deployment = start("wrong-files");
    let server = deployment.server("dc1");
    server.write_config(
        "wrong.json",
        &json!({"retry_join": "provider=aws secret_access_key=hunter2"}),
    );
    let text = await_words(&deployment, r#"wrong.json, key "retry_join""#);
    assert!(!text.contains("hunter2"), "{text}");

    server.write_config(
        "wrong.json",
        &json!({"exports": {"to": "*", "services": ["web"], "replication": false}}),
    );
    for command in [&["validate", "dc1"][..], &["reload"]] {
        let text = printed(&server.cli(command));
        assert!(text.contains("of this primary stop replication"), "{text}");
    }
    await_words(&deployment, "none may have replication = false");
    fs::remove_file(server.config_dir.join("wrong.json")).unwrap();

    // A server has no token for services. The warning names the command that creates one.
    let mut definition = json!({"service": {"name": "backup", "port": 873}});
    server.write_config("backup.json", &definition);
    let create = "causeway acl token create -local -service-identity backup";
    for command in [&["validate", "dc1"][..], &["reload"]] {
        let text = printed(&server.cli(command));
        assert!(text.contains(create), "{text}");
    }
    let token = server.shell(&format!("{create} -format=json")).unwrap();
    definition["service"]["token"] =
        serde_json::from_str::<serde_json::Value>(&token).unwrap()["SecretID"].clone();
    server.write_config("backup.json", &definition);
    let text = printed(&server.cli(&["validate", "dc1"]));
    assert!(!text.contains(create), "{text}");
    server.run(&["reload"]);
    wait("the service", TEST_TIMEOUT, || {
        server.shell("causeway catalog services | grep backup")
    });

    // Release 0.3.0 generated a standby in this way.
    let standby = deployment.server("dc2");
    for server in [server, standby] {
        server.kill();
        server.edit_config("server.json", |config| {
            config["acl"]["standby_datacenters"] = json!([])
        });
        server.start();
    }
    await_finding(standby, &deployment.token("dc1"), "standby", "warning");
}

#[test]
#[ignore = "needs root"]
fn a_full_disk_and_a_wrong_clock_are_warned_of() {
    let deployment = start("disk-and-clock");
    let (server, root) = (deployment.server("dc1"), deployment.token("dc1"));
    let data = deployment.agent("dc1").config_dir.join("data");
    let disk = SmallDisk::mount(&data);
    fs::write(data.join("ballast"), vec![1; 1 << 20]).unwrap_err();
    await_finding(server, &root, "disk", "warning");
    drop(disk);
    await_green(&deployment);

    let ahead = deployment.server("dc2");
    ahead.kill();
    ahead.set_clock("+3m");
    ahead.start();
    await_finding(server, &root, "clock", "warning");
}

#[test]
fn mistakes_in_checks_and_token_files_are_named() {
    let deployment = Deployment::shared();
    let agent = deployment.agent("dc3");
    let check =
        json!({ "name": "typo", "http": "http://me:hunter2@localhost:90000/", "interval": "1s" });
    fs::write(
        agent.home.join("typo.json"),
        json!({ "data_dir": "unused", "check": check }).to_string(),
    )
    .unwrap();
    let output = agent.cli(&["validate", "typo.json"]);
    let text = printed(&output);
    assert!(
        output.status.success() && text.contains("invalid port") && !text.contains("hunter2"),
        "{text}"
    );

    let text = agent
        .shell(": > empty; causeway kv put -token-file empty a b")
        .unwrap_err();
    assert!(text.contains("the token file empty is empty"), "{text}");
}

#[test]
fn a_lost_datacenter_is_no_fault_of_those_that_read_it() {
    let deployment = Deployment::on_loopback("lost-branch", &[1, 2]);
    let [first, second, third] =
        [("dc1", 0), ("dc2", 0), ("dc2", 1)].map(|(name, at)| deployment.servers(name)[at]);
    let (hub, branch) = (first.address, [second.address, third.address]);
    let create = format!(
        "causeway federation create dc1={hub}:8443 dc2={}:8443,{}:8443",
        branch[0], branch[1]
    );
    deployment.create(&create, &Options::default());
    deployment.start_agents(&Options::default());
    await_green(&deployment);
    let (reader, root) = (deployment.agent("dc1"), deployment.token("dc1"));
    wait("a view of dc2", TEST_TIMEOUT, || {
        reader.resolve("web.service.dc2.consul")
    });
    first.run(&[
        "federation",
        "drain",
        "-for",
        "1h",
        "-service",
        "other",
        "dc1",
    ]);

    // dc2 loses its leader, and then its link.
    for (server, expected) in [(third, "servers"), (second, "link")] {
        server.kill();
        wait("the agent's report", TEST_TIMEOUT, || {
            let members = first.get("/v1/agent/members", &root).ok()?.text();
            members.contains("stale:dc2").then_some(()).ok_or(members)
        });
        let verdicts = wait(expected, TEST_TIMEOUT, || {
            let verdicts = first.get("/v1/health/verdict", &root).json()?;
            let has_it = verdicts[1]["Findings"][0]["Name"] == expected;
            let is_alone = verdicts[0]["State"] == "healthy";
            (has_it && is_alone)
                .then_some(verdicts.clone())
                .ok_or(verdicts.to_string())
        });
        assert!(!verdicts.to_string().contains("dc1-agent"), "{verdicts}");
    }
    await_finding(first, &root, "link", "failure");
    let series = super::metric(first, &root).unwrap().concat();
    assert!(!series.contains(r#"name="agent""#), "{series}");
}
