//! A real fault causes each finding of the health verdict. The command, the doctor, the web
//! interface's data and the metric all report it, until the advised repair.

mod outcomes;

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use causeway_testkit::deployment::{Deployment, Machine, printed, section, succeeded};
use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use serde_json::{Value, json};

/// The findings whose faults take long to set up, and which other tests pass to [`await_finding`]:
/// those of `membership`, `health`, `quorum`, `recovery`, `company`, `exports`, `readiness` and `outcomes`, and the one with an earlier
/// release below. `rotations` checks `retired` and `rotation` with the command alone.
const CAUSED_ELSEWHERE: [&str; 16] = [
    "address",
    "agent",
    "clock",
    "disk",
    "exports",
    "failover",
    "line",
    "standby",
    "name",
    "gateways",
    "quorum",
    "redundancy",
    "restore",
    "release",
    "retired",
    "rotation",
];
const READ_CATALOG: &str =
    r#"node_prefix "" { policy = "read" } service_prefix "" { policy = "read" }"#;
/// The value of a key that one server's disk alters.
const VALUE: &str = "a value that the disk alters";

fn has(verdicts: &Value, name: &str, severity: &str) -> Result<(), String> {
    let verdicts = verdicts.as_array().ok_or_else(|| verdicts.to_string())?;
    let mut all = verdicts
        .iter()
        .flat_map(|it| it["Findings"].as_array().unwrap());
    let is_explained = |it: &Value| {
        ["Since", "Impact", "Advice"]
            .iter()
            .all(|field| it[field].as_str().is_some_and(|text| !text.is_empty()))
    };
    all.any(|it| it["Name"] == name && it["Severity"] == severity && is_explained(it))
        .then_some(())
        .ok_or_else(|| json!(verdicts).to_string())
}

/// The series of the metric that are not 0.
fn metric(server: &Machine, token: &str) -> Result<Vec<String>, String> {
    let text = server
        .get("/v1/agent/metrics?format=prometheus", token)
        .ok()?
        .text();
    let series = text
        .lines()
        .filter(|line| line.starts_with("causeway_findings{") && !line.ends_with(" 0"));
    Ok(series.map(str::to_owned).collect())
}

/// Waits until every tool at a server reports a finding of its datacenter.
pub(crate) fn await_finding(server: &Machine, token: &str, name: &str, severity: &str) {
    let until = |tool: &str, check: &dyn Fn() -> Result<(), String>| {
        wait(
            &format!("{name} in {tool} at {}", server.name),
            TEST_TIMEOUT,
            check,
        );
    };
    let own = &server.datacenter;
    until("the metric", &|| {
        let series = metric(server, token)?.concat();
        series
            .contains(&format!(r#"name="{name}",severity="{severity}""#))
            .then_some(())
            .ok_or(series)
    });
    until("the web interface's data", &|| {
        has(
            &server.get("/v1/health/verdict", token).json()?,
            name,
            severity,
        )
    });
    until("the command", &|| {
        let output = server.cli_as(token, &["health", "-format=json", "-datacenter", own]);
        has(
            &serde_json::from_slice(&output.stdout).unwrap_or_default(),
            name,
            severity,
        )?;
        let code = if matches!(severity, "planned" | "note") {
            0
        } else {
            2
        };
        (output.status.code() == Some(code))
            .then_some(())
            .ok_or_else(|| printed(&output))
    });
    until("the doctor", &|| {
        // With its own name, the doctor leaves out the links and their slow probes.
        let selected = if name == "link" { "" } else { own };
        let checks = server
            .get(&format!("/v1/federation/doctor/{selected}"), token)
            .json()?;
        let mut all = checks.as_array().unwrap().iter();
        all.any(|it| it["Check"] == name && it["Verdict"] != "PASS" && it["Verdict"] != "SKIP")
            .then_some(())
            .ok_or(checks.to_string())
    });
}

/// Waits until `causeway health` calls all datacenters healthy, and returns its output.
pub(crate) fn await_green(deployment: &Deployment) -> String {
    wait("a good verdict", TEST_TIMEOUT, || {
        succeeded(&deployment.server("dc1").cli(&["health"]))
    })
}

fn await_end(server: &Machine, token: &str, name: &str, severity: &str) {
    wait(&format!("the end of {name}"), TEST_TIMEOUT, || {
        let series = metric(server, token)?.concat();
        if series.contains(&format!(r#"name="{name}",severity="{severity}""#)) {
            return Err(series);
        }
        let verdicts = server.get("/v1/health/verdict", token).json()?;
        let is_green = verdicts
            .as_array()
            .unwrap()
            .iter()
            .all(|it| it["State"] == "healthy");
        (is_green && has(&verdicts, name, severity).is_err())
            .then_some(())
            .ok_or(verdicts.to_string())
    });
}

/// Alters [`VALUE`] in all files by the polynomial of CRC-32, so that no checksum notices. Returns
/// the number of files that had it.
fn alter_silently(path: &Path) -> usize {
    if let Ok(entries) = fs::read_dir(path) {
        return entries
            .map(|entry| alter_silently(&entry.unwrap().path()))
            .sum();
    }
    let mut bytes = fs::read(path).unwrap();
    let pattern = regex::bytes::Regex::new(VALUE).unwrap();
    let places = Vec::from_iter(pattern.find_iter(&bytes).map(|found| found.start()));
    for at in &places {
        for (byte, mask) in bytes[*at..].iter_mut().zip([0x41, 0x06, 0x71, 0xdb, 0x01]) {
            *byte ^= mask;
        }
    }
    if places.is_empty() {
        return 0;
    }
    fs::write(path, bytes).unwrap();
    1
}

struct Row<'a> {
    /// The names and severities of the findings, each with a server that must report it.
    findings: &'a [(&'a Machine, &'a str, &'a str)],
    fault: &'a dyn Fn(),
    repair: &'a dyn Fn(),
}

#[test]
fn every_finding_is_reported_by_all_tools_until_its_repair() {
    let deployment = &Deployment::start("verdict");
    let [one, second, third] = deployment.servers("dc1")[..] else {
        panic!("dc1 has three servers")
    };
    let [two, three] = ["dc2", "dc3"].map(|name| deployment.server(name));
    let root = &deployment.token("dc1");
    let rules =
        format!(r#"operator = "read" agent_prefix "" {{ policy = "read" }} {READ_CATALOG}"#);
    let reader = &deployment.create_token(&rules).secret;
    let operator = &deployment.create_token(r#"operator = "read""#).secret;

    let run = |at: &Machine, script: &str| drop(wait(script, TEST_TIMEOUT, || at.shell(script)));
    let put = |at: &Machine, path: &str, body: Value| {
        wait(path, TEST_TIMEOUT, || {
            at.put(path, root, &body.to_string()).ok()
        });
    };
    let register = |at: &Machine, name: &str, meta: Value, status: &str| {
        let service = json!({"Service": name, "ID": name, "Meta": meta});
        let check = json!({"Name": name, "ServiceID": name, "Status": status});
        put(
            at,
            "/v1/catalog/register",
            json!({"Node": "external", "Address": "192.0.2.7", "Service": service, "Check": check}),
        );
    };
    let role = || json!({"causeway-one-of": "dc1,dc2"});
    let disk = |status: &str| {
        let check = json!({"Name": "disk", "Status": status});
        put(
            three,
            "/v1/catalog/register",
            json!({"Node": "old", "Address": "192.0.2.8", "Check": check}),
        );
    };
    let dns_rules = |rules: &str| {
        run(
            one,
            &format!("causeway acl policy update -name dns -rules '{rules}'"),
        )
    };
    let wipe = |server: &Machine| {
        server.kill();
        fs::remove_dir_all(server.config_dir.join("data")).unwrap();
        server.start();
    };

    put(one, "/v1/kv/altered", json!(VALUE));
    put(three, "/v1/kv/shared/key", json!(1));
    two.write_config(
        "keys.json",
        &json!({"kv_replication": {"from": "dc3", "prefix": "shared/", "token": root}}),
    );
    run(two, "causeway reload");
    wait("a verdict without any finding", TEST_TIMEOUT, || {
        let text = await_green(deployment);
        (text.lines().count() == 4).then_some(()).ok_or(text)
    });

    let rows = [
        Row {
            findings: &[(one, "drain", "planned"), (two, "drain", "planned")],
            fault: &|| run(one, "causeway federation drain dc2"),
            repair: &|| run(one, "causeway federation drain -undo dc2"),
        },
        Row {
            findings: &[
                (three, "service", "failure"),
                (three, "node", "warning"),
                (three, "kubernetes", "failure"),
                (two, "role", "failure"),
            ],
            fault: &|| {
                deployment.agent("dc3").set_healthy("web", false);
                disk("critical");
                // The sync writes this check while it cannot watch a namespace.
                register(three, "causeway-sync", json!({}), "critical");
                register(one, "leading", role(), "critical");
                register(two, "leading", role(), "critical");
                wait(
                    "a token for no service to learn only that something is hidden",
                    TEST_TIMEOUT,
                    || {
                        let text = three
                            .get("/v1/health/verdict?checks", operator)
                            .ok()?
                            .text();
                        assert!(
                            !text.contains("causeway-sync") && !text.contains("leading"),
                            "{text}"
                        );
                        text.contains(r#""State":"hidden""#)
                            .then_some(())
                            .ok_or(text)
                    },
                );
            },
            repair: &|| {
                deployment.agent("dc3").set_healthy("web", true);
                disk("passing");
                register(three, "causeway-sync", json!({}), "passing");
                register(one, "leading", role(), "passing");
            },
        },
        Row {
            findings: &[(one, "policy", "warning")],
            fault: &|| {
                let policy = json!({"Name": "old", "Rules": r#"opertor = "deny""#});
                put(one, "/v1/acl/policy?verbatim", policy);
            },
            repair: &|| {
                run(
                    one,
                    r#"causeway acl policy update -name old -rules 'operator = "deny"'"#,
                )
            },
        },
        Row {
            findings: &[(one, "lookups", "failure"), (three, "lookups", "failure")],
            fault: &|| dns_rules(r#"node_prefix "" { policy = "read" }"#),
            repair: &|| dns_rules(READ_CATALOG),
        },
        Row {
            findings: &[(one, "configuration", "failure")],
            fault: &|| {
                second.write_config(
                    "typo.json",
                    &json!({"exports": {"to": "*", "service": ["web"]}}),
                )
            },
            repair: &|| run(second, "rm -f dc1/typo.json"),
        },
        Row {
            findings: &[(one, "definition", "warning")],
            fault: &|| {
                let service = json!({"name": "slip", "address": "10.1.0.11:80"});
                second.write_config("slip.json", &json!({"service": service}))
            },
            repair: &|| run(second, "rm -f dc1/slip.json"),
        },
        Row {
            findings: &[
                (one, "certificate", "failure"),
                (one, "authority", "warning"),
            ],
            fault: &|| {
                let script = "mkdir kept; cp dc1/consul-agent-ca.pem dc1/dc1-gateway-* kept
                    causeway tls ca create -days 20; causeway tls cert create -gateway -days 20
                    cat consul-agent-ca.pem >> dc1/consul-agent-ca.pem; mv dc1-gateway-* dc1";
                third.shell(script).unwrap();
                run(third, "causeway reload");
            },
            repair: &|| run(third, "cp kept/* dc1; causeway reload"),
        },
        Row {
            findings: &[
                (one, "servers", "failure"),
                (one, "server", "warning"),
                (two, "acl-replication", "failure"),
                (two, "config-replication", "failure"),
                (two, "query-replication", "failure"),
            ],
            fault: &|| {
                run(one, "echo 'exports = []' > dc1/closed.hcl; causeway reload");
                [second, third].into_iter().for_each(Machine::kill);
            },
            repair: &|| {
                run(one, "rm -f dc1/closed.hcl; causeway reload");
                [second, third].into_iter().for_each(Machine::start);
                causeway_testkit::harness::wait_for_log("may now read and write all data", || {
                    one.log()
                });
            },
        },
        Row {
            findings: &[(one, "state", "failure")],
            fault: &|| {
                run(
                    one,
                    "causeway operator raft list-peers | grep -c ' true ' | grep -x 3",
                );
                third.kill();
                assert!(alter_silently(&third.config_dir.join("data/raft")) > 0);
                third.start();
                wait("the server to be named", TEST_TIMEOUT, || {
                    let text = one.get("/v1/health/verdict?dc=dc1", reader).text();
                    text.contains("the keys of dc1-server-3 differ")
                        .then_some(())
                        .ok_or(text)
                });
            },
            repair: &|| {
                third.kill();
                third.shell("mv dc1/data/raft for-the-report").unwrap();
                third.start();
            },
        },
        Row {
            findings: &[(one, "primary", "failure"), (two, "primary", "failure")],
            fault: &|| {
                wait("a second primary", TEST_TIMEOUT, || {
                    let output = two.cli(&[
                        "federation",
                        "promote",
                        "-force",
                        "-accept-loss",
                        "-accept-split",
                        "dc2",
                    ]);
                    // A promotion whose reply was lost has taken effect, too.
                    let followed = two.get("/v1/federation/primary", root).json()?;
                    followed["Datacenters"]
                        .as_array()
                        .unwrap()
                        .iter()
                        .any(|it| it["Primary"] == "dc2")
                        .then_some(())
                        .ok_or_else(|| printed(&output))
                });
            },
            repair: &|| {
                run(one, "causeway federation promote -force -accept-loss dc1");
                run(one, "causeway changes -kind=acl | grep 'primary.*dc1'");
            },
        },
        Row {
            findings: &[
                (two, "hold", "failure"),
                (two, "kv-replication", "failure"),
                (three, "hold", "failure"),
            ],
            fault: &|| {
                deployment.agent("dc3").kill();
                wipe(three);
            },
            repair: &|| {
                run(
                    three,
                    &format!("causeway federation accept -accept-loss -token {root}"),
                )
            },
        },
        Row {
            findings: &[(one, "link", "failure")],
            // All gateways lose the records of dc3, as they do after three days.
            fault: &|| {
                [one, second, third, two, three]
                    .into_iter()
                    .for_each(Machine::kill);
                for server in [one, second, third, two] {
                    run(
                        server,
                        "find . -name wan-sites.pb -delete -o -name keys.json -delete",
                    );
                    server.start();
                }
                run(one, "causeway federation list | grep '^dc3 .*unreachable'");
                run(one, "causeway health | grep 'dc3 is unreachable'");
            },
            repair: &|| run(one, "causeway federation remove dc3"),
        },
    ];

    let mut caused = BTreeSet::from(CAUSED_ELSEWHERE);
    caused.insert("hidden");
    for Row {
        findings,
        fault,
        repair,
    } in rows
    {
        let began = std::time::Instant::now();
        fault();
        std::thread::scope(|scope| {
            for (server, name, severity) in findings {
                scope.spawn(move || await_finding(server, reader, name, severity));
                caused.insert(*name);
            }
        });
        println!("{} was reported after {:?}", findings[0].1, began.elapsed());
        repair();
        for (server, name, severity) in findings {
            await_end(server, reader, name, severity);
        }
        await_green(deployment);
        println!("{} was over after {:?}", findings[0].1, began.elapsed());
    }

    let table = section("reference/findings.md", "# Findings");
    let first_cells = table.lines().filter_map(|line| line.split('|').nth(1));
    assert_eq!(
        caused,
        first_cells
            .flat_map(|cell| cell.split('`').skip(1).step_by(2))
            .collect()
    );
}
