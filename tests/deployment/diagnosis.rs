//! `health`, `doctor`, `resolve` and the log tell an operator what is wrong.

use causeway_testkit::deployment::{Deployment, Machine, Options, printed, succeeded};
use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use regex::Regex;
use serde_json::json;

/// The states that the operators of dc2 see with their own token.
const OWN_ONLY: [&str; 3] = ["hidden", "healthy", "hidden"];

/// Waits until `causeway health` reports these states for dc1, dc2 and dc3, and returns its table.
fn await_health<const N: usize>(machine: &Machine, token: &str, expected: [&str; N]) -> String {
    let output = wait(&format!("the states {expected:?}"), TEST_TIMEOUT, || {
        let output = machine.cli_as(token, &["health"]);
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        let rows = text.rsplit("\n\n").next().unwrap().lines().skip(1);
        let is_expected = rows
            .filter_map(|row| row.split_whitespace().nth(1))
            .eq(expected);
        let shown = printed(&output);
        is_expected.then_some(output).ok_or(shown)
    });
    assert_eq!(
        output.status.code(),
        Some(if expected == ["healthy"; N] || expected[..] == OWN_ONLY {
            0
        } else {
            2
        })
    );
    println!("{}", printed(&output));
    printed(&output)
}

fn assert_matches(text: &str, pattern: &str) {
    assert!(
        Regex::new(pattern).unwrap().is_match(text),
        "no {pattern} in:\n{text}"
    );
}

#[test]
fn health_never_calls_a_hidden_or_unreachable_datacenter_healthy() {
    let deployment = Deployment::start("health-command");
    let (agent, root) = (deployment.agent("dc2"), &deployment.token("dc1"));
    let reader = &deployment
        .create_token(r#"operator = "read" node_prefix "" { policy = "read" } service_prefix "" { policy = "read" }"#)
        .secret;
    let without_web = &deployment
        .create_token(r#"operator = "read" node_prefix "" { policy = "read" } service "consul" { policy = "read" }"#)
        .secret;
    await_health(agent, reader, ["healthy"; 3]);
    // The fourth row says that the list of datacenters may be incomplete.
    await_health(agent, "", ["hidden"; 4]);

    let sick = deployment.agent("dc3");
    sick.set_healthy("web", false);
    let row = Regex::new(r"dc3 +critical +\d\S* +dc3-agent +web +service:web .*503").unwrap();
    wait("the failing check", TEST_TIMEOUT, || {
        let table = await_health(agent, reader, ["healthy", "healthy", "failing"]);
        row.is_match(&table).then_some(()).ok_or(table)
    });
    await_health(agent, without_web, ["healthy", "healthy", "hidden"]);
    let table = await_health(agent, &deployment.token("dc2"), OWN_ONLY);
    assert_matches(&table, "this token sees only dc2");
    wait("one datacenter", TEST_TIMEOUT, || {
        let one = printed(&agent.cli_as(reader, &["health", "-datacenter", "dc3"]));
        (one.contains("failing") && !one.contains("dc2"))
            .then_some(())
            .ok_or(one)
    });
    assert_eq!(
        agent.cli_as(reader, &["health", "-stale"]).status.code(),
        Some(1)
    );

    let server = deployment.server("dc3");
    for (service, state) in [("consul", "hidden"), ("*", "failing")] {
        server.write_config(
            "exports.json",
            &json!({ "exports": { "to": "dc2", "services": [service] } }),
        );
        server.signal("HUP");
        await_health(agent, reader, ["healthy", "healthy", state]);
    }

    sick.put("/v1/agent/maintenance?enable=true&reason=repairs", root, "")
        .ok()
        .unwrap();
    let table = await_health(agent, reader, ["healthy"; 3]);
    assert_matches(&table, "dc3 +maintenance .* repairs");

    server.terminate();
    await_health(agent, reader, ["healthy", "healthy", "unavailable"]);
}

#[test]
#[ignore = "needs root"]
fn after_a_cut_the_doctor_leads_with_the_last_working_path() {
    // dc2 and dc3 advertise the same private address, and dc2 has only TCP.
    let prepare = |machine: &Machine| {
        if machine.name == "dc3-server-1" {
            machine.write_config(
                "with-port.json",
                &json!({"gateway": {"listen": "0.0.0.0:443"}}),
            );
        }
    };
    let deployment = Deployment::start_with(
        "cut-doctor",
        &Options {
            prepare: &prepare,
            ..Options::default()
        },
    );
    deployment
        .namespaces()
        .filter("dc2", "meta l4proto udp drop");
    for (name, expected) in [
        ("dc2", "not needed while TCP passes"),
        ("dc3", "not needed while dc2 is linked"),
    ] {
        wait("an expected state to be no failure", TEST_TIMEOUT, || {
            let output = deployment.server(name).cli(&["federation", "doctor"]);
            let text = succeeded(&output)?;
            text.contains(expected).then_some(()).ok_or(text)
        });
    }
    let (server, root) = (deployment.server("dc3"), &deployment.token("dc1"));
    await_health(server, root, ["healthy"; 3]);
    deployment.cut("dc3");
    let await_doctor = |outages: usize, machine: &Machine| {
        let text = wait("the doctor to name the outages", TEST_TIMEOUT, || {
            let text = printed(&machine.cli(&["federation", "doctor"]));
            if text.matches("down since").count() == outages {
                Ok(text)
            } else {
                Err(text)
            }
        });
        println!("{text}");
        text
    };

    // dc3 itself fails once its replicas are out of date.
    await_health(server, root, ["unavailable", "unavailable", "failing"]);
    // The first run may have started before the gateway noticed the cut.
    await_doctor(2, server);
    let text = await_doctor(2, server);
    assert_matches(
        &text,
        r"^At dc3.*\nFAIL +link +dc1 .*last working path was (quic|tcp) with 198.51.100.1, down since 20",
    );
    assert_matches(
        &text,
        r"FAIL +link +dc2 .*was relay via dc1.*\n.*restore the link to dc1 first",
    );
    // dc2's private address has never worked, so it is not the cause.
    assert_matches(&text, r"SKIP +udp +10.2.0.1:443 .*did not use");
    assert_matches(&text, r"SKIP +tcp +10.2.0.1:443 .*did not use");

    let hub = deployment.server("dc1");
    assert_matches(&await_doctor(1, hub), r"^At dc1.*\nFAIL +link +dc3 ");
    let why = printed(&hub.cli(&["federation", "why", "dc3"]));
    assert!(
        why.contains("not been reached") && !why.contains("no reason is known"),
        "{why}"
    );
}

#[test]
fn resolve_describes_shares_without_a_failover_rule() {
    let deployment = Deployment::shared();
    let server = deployment.server("dc1");
    let entry = json!({ "Kind": "service-resolver", "Name": "only-shares", "Shares": { "dc1": 80, "dc2": 20 } });
    server
        .put("/v1/config", &deployment.token("dc1"), &entry.to_string())
        .ok()
        .unwrap();
    let text = wait("the entry to apply", TEST_TIMEOUT, || {
        let text = printed(&server.cli(&["resolve", "only-shares"]));
        if text.contains("\"only-shares\" applies") {
            Ok(text)
        } else {
            Err(text)
        }
    });
    assert!(
        text.contains("dc1 = 80, dc2 = 20") && !text.contains("fails over"),
        "{text}"
    );
}

/// Stops all machines, and checks their logs.
pub(crate) fn the_log_has_no_rust_syntax(deployment: &Deployment) {
    let rust = Regex::new(r#"[a-z_]{5}::|end=[A-Z]|\\n|=\["|=\{"|=[A-Z]\w+(\(| \{)"#).unwrap();
    // Each gateway of dc1 waits some seconds for its load balancer.
    std::thread::scope(|scope| {
        for server in deployment.servers("dc1") {
            scope.spawn(|| server.stop_with("INT"));
        }
    });
    for machine in &deployment.machines {
        if machine.is_running() {
            machine.stop_with("INT");
        }
        let log = machine.log();
        assert!(log.contains("ready"), "{log}");
        let lines: Vec<&str> = log.lines().filter(|line| rust.is_match(line)).collect();
        assert!(lines.is_empty(), "{lines:#?}");
    }
}
