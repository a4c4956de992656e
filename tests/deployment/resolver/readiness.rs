//! An operator learns before an outage whether a failover would work, during it who serves, and after a
//! drain whether connections remain.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, TcpListener, TcpStream};

use causeway_testkit::deployment::{Deployment, Machine, printed};
use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use serde_json::{Value, json};

use super::callers::until;
use super::{PORT, Responder, register, write_resolver};
use crate::manual::virtual_address;
use crate::verdict::{await_finding, await_green};

const MONITORING: &str =
    r#"operator = "read" node_prefix "" { policy = "read" } service_prefix "" { policy = "read" }"#;

struct Stage {
    deployment: Deployment,
    /// A global token that may only read.
    monitoring: String,
}

impl Stage {
    fn caller(&self) -> &Machine {
        self.deployment.agent("dc1")
    }

    /// Repeats a command on the caller's machine until it has this exit code and prints all texts.
    fn expect(&self, command: &str, code: i32, texts: &[&str]) -> String {
        let args = Vec::from_iter(command.split(' '));
        wait(
            &format!("{command} to print {texts:?}"),
            TEST_TIMEOUT,
            || {
                let output = self.caller().cli_as(&self.monitoring, &args);
                let text = printed(&output);
                match output.status.code() == Some(code) && texts.iter().all(|it| text.contains(it))
                {
                    true => Ok(text),
                    false => Err(format!("{}: {text}", output.status)),
                }
            },
        )
    }

    /// The findings of dc1 on failovers.
    fn findings(&self) -> Result<Vec<Value>, String> {
        let verdict = self
            .caller()
            .get("/v1/health/verdict?dc=dc1", &self.monitoring)
            .json()?;
        let all = verdict[0]["Findings"].as_array().unwrap().iter();
        Ok(all.filter(|it| it["Name"] == "failover").cloned().collect())
    }

    /// Waits until dc1 has exactly these findings, each given by its severity, subject and services.
    fn await_findings(&self, expected: &Value) {
        let brief = |it: &Value| json!([it["Severity"], it["Subject"], it["Services"]]);
        until(expected.clone(), || {
            Ok(Value::from_iter(self.findings()?.iter().map(brief)))
        });
    }

    fn await_finding(&self, name: &str, severity: &str) {
        await_finding(
            self.deployment.server("dc1"),
            &self.deployment.token("dc1"),
            name,
            severity,
        );
    }

    /// Gives dc2 the line that the only finding of dc1 advises, and the same for dc3.
    fn follow_advice(&self, file: &str) {
        let [finding] = self.findings().unwrap().try_into().unwrap();
        let line = finding["Advice"]
            .as_str()
            .unwrap()
            .split('`')
            .nth(1)
            .unwrap();
        let server = self.deployment.server("dc2");
        let lines = format!("{line}\n{}\n", line.replace("dc1", "dc3"));
        std::fs::write(server.config_dir.join(file), lines).unwrap();
        server.run(&["reload"]);
        self.await_findings(&json!([]));
    }

    fn drain(&self, args: &[&str]) -> String {
        printed(
            &self
                .deployment
                .server("dc1")
                .cli(&[&["federation", "drain"], args].concat()),
        )
    }
}

fn a_forgotten_export_is_one_finding_with_its_remedy(stage: &Stage) {
    let deployment = &stage.deployment;
    for (datacenter, name) in [
        ("dc1", "only-here"),
        ("dc2", "only-there"),
        ("dc1", "api"),
        ("dc2", "api"),
    ] {
        register(
            deployment,
            deployment.agent(datacenter),
            name,
            "passing",
            json!({"ID": name, "Port": 0}),
        );
    }
    write_resolver(
        deployment,
        json!({"Name": "*", "Hysteresis": "0s", "Failover": {"*": {"Datacenters": ["dc2", "dc3"]}}}),
    );
    stage.expect(
        "federation what-if dc1",
        2,
        &["web: from 1 healthy instances to 1 in web.service.dc2"],
    );
    stage.await_findings(&json!([]));
    await_green(deployment);

    let server = deployment.server("dc2");
    server.edit_config("exports.json", |it| {
        it["exports"]["services"] = json!(["db", "cache"])
    });
    server.run(&["reload"]);
    stage.await_findings(&json!([["warning", "dc2", ["api", "web"]]]));
    // Only the agent declares the route, as 0.6.0 allowed.
    for (routed, expected) in [
        (json!(["dc2"]), json!([])),
        (json!([]), json!([["warning", "dc2", ["api", "web"]]])),
    ] {
        let caller = stage.caller();
        caller.write_config(
            "routes.json",
            &json!({"federation": {"routed_datacenters": routed}}),
        );
        caller.kill();
        caller.start();
        stage.await_findings(&expected);
    }
    stage.await_finding("failover", "warning");
    let cause = "api, web cannot fail over from dc1 to dc2: no export of dc2 lets dc1 connect";
    stage.expect(
        "federation what-if dc1",
        2,
        &[cause, "to 1 in web.service.dc3", "api: no export"],
    );
    let blind = deployment.create_token(r#"operator = "read" service "web" { policy = "read" }"#);
    let seen = printed(
        &stage
            .caller()
            .cli_as(&blind.secret, &["health", "-datacenter", "dc1"]),
    );
    assert!(seen.contains("hidden") && !seen.contains("api"), "{seen}");

    stage.expect(
        "resolve web",
        0,
        &["=> web in dc1", "qualify, but no export"],
    );

    stage.caller().set_healthy("web", false);
    stage.expect("health", 2, &["web is down in dc1: dc3 serves it"]);
    stage.expect(
        "resolve web",
        0,
        &["=> web in dc3", "qualify, but no export with \"connect\""],
    );
    stage.await_findings(&json!([["warning", "dc2", ["api", "web"]]]));
    deployment.agent("dc3").set_healthy("web", false);
    stage.expect(
        "health",
        2,
        &["web is down in dc1: no other datacenter can serve it"],
    );
    stage.await_findings(&json!([["failure", "dc2", ["api", "web"]]]));
    for datacenter in ["dc1", "dc3"] {
        deployment.agent(datacenter).set_healthy("web", true);
    }

    let warnings = stage.drain(&["dc1"]);
    assert!(
        warnings.contains("dc1: avoids dc1") && warnings.contains(cause),
        "{warnings}"
    );
    stage.drain(&["-undo", "dc1"]);
    stage.follow_advice("forgotten.hcl");
}

/// Returns the database in dc2, which has no agent and no check.
fn only_a_rehearsal_connects_and_finds_a_blocked_path(stage: &Stage) -> TcpListener {
    let deployment = &stage.deployment;
    let (host, server) = (deployment.agent("dc2"), deployment.server("dc2"));
    let database = host
        .within(|| TcpListener::bind((host.address, PORT)))
        .unwrap();
    database.set_nonblocking(true).unwrap();
    register(
        deployment,
        deployment.server("dc1"),
        "db",
        "passing",
        json!({"ID": "db"}),
    );
    let external = json!({"Node": "managed", "Address": host.address, "Service": {"Service": "db", "Port": PORT}});
    server
        .put(
            "/v1/catalog/register",
            &deployment.token("dc2"),
            &external.to_string(),
        )
        .ok()
        .unwrap();
    stage.await_findings(&json!([["warning", "dc2", ["db"]]]));
    stage.follow_advice("networks.hcl");

    let connections = || {
        let accepted = std::iter::repeat_with(|| database.accept().map_err(|it| it.kind()));
        accepted
            .take_while(|it| !matches!(it, Err(ErrorKind::WouldBlock)))
            .count()
    };
    stage.expect("federation what-if dc1", 2, &["in db.service.dc2"]);
    assert_eq!(connections(), 0);
    let rehearsal = "federation what-if -connect dc1";
    stage.expect(
        rehearsal,
        0,
        &[
            "has passed in dc1: 0 of 3 connections failed",
            "api.service.dc2: it has no port",
        ],
    );
    connections();
    assert!(
        stage
            .caller()
            .cli_as(&stage.monitoring, &Vec::from_iter(rehearsal.split(' ')))
            .status
            .success()
    );
    assert_eq!(connections(), 1);
    let refused = stage
        .caller()
        .http("POST", "/v1/internal/connect/db?dc=dc2", "", "");
    assert!(
        refused.text().contains("operator:read"),
        "{}",
        refused.text()
    );
    stage.expect(
        "federation what-if -connect dc2",
        2,
        &["can try:", "web, in dc2"],
    );

    let firewall = host.space.as_ref().unwrap();
    firewall.nft(&format!(
        "table ip blocked {{\n chain input {{\n type filter hook input priority 0; tcp dport {PORT} drop\n }}\n}}\n"
    ));
    stage.await_findings(&json!([]));
    stage.expect(
        rehearsal,
        2,
        &["has failed in dc1: 1 of 3", "db.service.dc2: db at"],
    );

    stage.drain(&["-service", "db", "dc1"]);
    let address = wait("the drain", TEST_TIMEOUT, || {
        virtual_address(stage.caller(), "db.service.consul")
    });
    drop(stage.caller().within(|| TcpStream::connect(address)));
    stage.expect(
        "resolve db",
        0,
        &["connections to them fail", "; the agent tries it again in"],
    );
    stage.expect(
        "health",
        2,
        &["connections from dc1-agent to db in dc2 fail"],
    );
    stage.drain(&["-undo", "-service", "db", "dc1"]);
    firewall.nft("delete table ip blocked");
    stage.await_findings(&json!([]));
    connections();
    database
}

fn a_drain_counts_the_connections_that_remain(stage: &Stage) {
    let connect = |(datacenter, count)| {
        let caller = stage.deployment.agent(datacenter);
        let address = wait("db", TEST_TIMEOUT, || {
            virtual_address(caller, "db.service.dc2.consul")
        });
        (0..count).map(move |_| caller.within(|| TcpStream::connect(address)).unwrap())
    };
    let open = Vec::from_iter([("dc1", 5), ("dc3", 2)].into_iter().flat_map(connect));
    stage.drain(&["dc2"]);
    stage.drain(&["-service", "web", "dc2"]);
    let lines = [
        "into dc2: 7 (5 from dc1, 2 from dc3)\n",
        "into web in dc2: 0\n",
        "over a route",
    ];
    stage.expect("federation drain", 0, &lines);
    for socket in open {
        socket2::SockRef::from(&socket)
            .set_linger(Some(std::time::Duration::ZERO))
            .unwrap();
    }
    stage.expect("federation drain", 0, &["into dc2: 0\n"]);
    stage.drain(&["-undo", "-service", "web", "dc2"]);
    stage.drain(&["-undo", "dc2"]);
}

fn a_machine_whose_port_is_taken_is_told_to_enable_the_rule(stage: &Stage) {
    let caller = stage.deployment.machine("dc1-server-2");
    let _program = Responder::start(caller, Ipv4Addr::UNSPECIFIED, "a program");
    caller.resolve("db.service.consul").unwrap();
    let finding = format!("dc1-server-2 cannot offer port {PORT}");
    for command in ["health", "federation what-if dc1"] {
        stage.expect(command, 2, &[&finding, "`causeway reach enable`"]);
    }
    let rehearsal = printed(&caller.cli(&["federation", "what-if", "-connect", "dc1"]));
    assert!(
        rehearsal.contains("db.service.dc2: this machine cannot offer"),
        "{rehearsal}"
    );
    caller.run(&["reach", "enable"]);
    stage.await_findings(&json!([]));
}

#[test]
#[ignore = "needs root"]
fn a_failover_that_would_not_work_is_reported_beforehand() {
    let deployment = Deployment::start("readiness");
    deployment.namespaces();
    let stage = &Stage {
        monitoring: deployment.create_token(MONITORING).secret,
        deployment,
    };
    a_forgotten_export_is_one_finding_with_its_remedy(stage);
    let _database = only_a_rehearsal_connects_and_finds_a_blocked_path(stage);
    a_drain_counts_the_connections_that_remain(stage);

    // The loss takes a minute to show.
    let routers = stage.deployment.namespaces();
    routers.filter("dc3", "meta l4proto udp numgen inc mod 4 == 0 drop");
    a_machine_whose_port_is_taken_is_told_to_enable_the_rule(stage);
    stage.expect("health", 0, &["dc3 loses many packets"]);

    stage.deployment.cut("dc2");
    stage.expect(
        "federation what-if dc1",
        2,
        &["may be wrong:\n  dc2: ", "to 1 in web.service.dc3"],
    );
}
