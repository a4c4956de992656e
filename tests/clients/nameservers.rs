//! BIND and dnsmasq, as forwarders for the zone `consul` and as recursors of the agent: over UDP
//! and TCP, with and without EDNS.

use std::fs;
use std::path::Path;
use std::process::Command;

use causeway_testkit::harness::{Node, TEST_TIMEOUT, free_port, wait};
use causeway_testkit::subject::Subject;
use serde_json::{Value, json};

use crate::tools::{Daemon, need};

/// More instances than fit a UDP response.
const LARGE_SERVICE_INSTANCES: usize = 80;

/// Output of `dig`: status, flags, and the answers as `TYPE DATA`, sorted.
#[derive(Debug, PartialEq, Eq)]
pub struct DigOutput {
    pub status: String,
    flags: String,
    pub answers: Vec<String>,
}

fn dig(dig: &Path, port: u16, args: &[&str]) -> DigOutput {
    DigOutput::of(
        Command::new(dig)
            .args([
                "@127.0.0.1",
                "-p",
                &port.to_string(),
                "+tries=2",
                "+time=20",
            ])
            .args(args),
    )
}

impl DigOutput {
    pub fn of(dig: &mut Command) -> Self {
        let text = dig
            .args(["+noall", "+comments", "+answer"])
            .output()
            .unwrap()
            .stdout;
        let text = String::from_utf8_lossy(&text);
        let after = |what: &str| {
            text.split(what)
                .nth(1)
                .and_then(|t| t.split([',', ';']).next())
                .unwrap_or("none")
                .trim()
        };
        let mut answers: Vec<String> = text
            .lines()
            .filter(|line| !line.starts_with(';') && !line.is_empty())
            .map(|line| {
                line.split_whitespace()
                    .skip(3)
                    .collect::<Vec<_>>()
                    .join(" ")
            })
            .collect();
        answers.sort();
        Self {
            status: after("status: ").to_owned(),
            flags: after("flags: ").to_owned(),
            answers,
        }
    }

    fn has(&self, flag: &str) -> bool {
        self.flags.split(' ').any(|f| f == flag)
    }
}

fn register(agent: &Node, body: &Value) {
    let answer = agent.put("/v1/agent/service/register", &body.to_string());
    assert_eq!(answer.code, 200, "{}", answer.text());
}

/// Changes an option by a reload.
fn reconfigure(agent: &Node, key: &str, value: Value) {
    agent.edit_config(|config| config[key] = value);
    assert_eq!(agent.put("/v1/agent/reload", "").code, 200);
}

/// Registers two instances of `web`, one with a tag, and many of `many`.
fn services(subject: &Subject) {
    let agent = subject.node("agent");
    // Without it truncated responses lack the TC flag, and no resolver retries over TCP.
    reconfigure(agent, "dns_config", json!({"enable_truncate": true}));
    register(
        agent,
        &json!({"Name": "web", "ID": "web-1", "Address": "10.6.0.1", "Port": 8001, "Tags": ["blue"]}),
    );
    register(
        agent,
        &json!({"Name": "web", "ID": "web-2", "Address": "10.6.0.2", "Port": 8002,
                            "Check": {"CheckID": "web-2", "TTL": "600s", "Status": "passing"}}),
    );
    for i in 1..=LARGE_SERVICE_INSTANCES {
        let address = format!("10.6.1.{i}");
        register(
            agent,
            &json!({"Name": "many", "ID": format!("many-{i}"), "Address": address, "Port": 9000}),
        );
    }
    wait("all in the catalog", TEST_TIMEOUT, || {
        let found = agent.get("/v1/catalog/service/many?consistent").json()?;
        let n = found.as_array().map_or(0, Vec::len);
        if n == LARGE_SERVICE_INSTANCES {
            Ok(())
        } else {
            Err(format!("{n} of {LARGE_SERVICE_INSTANCES}"))
        }
    });
}

/// Checks the zone through a forwarding name server.
fn the_zone(program: &Path, port: u16, subject: &Subject) {
    let agent = subject.node("agent");
    let query = |args: &[&str]| dig(program, port, args);
    wait("the name server", TEST_TIMEOUT, || {
        let reply = query(&["web.service.consul", "A"]);
        if reply.answers == ["A 10.6.0.1", "A 10.6.0.2"] {
            Ok(())
        } else {
            Err(format!("{reply:?}"))
        }
    });

    let reply = query(&["blue.web.service.consul", "SRV"]);
    assert_eq!(
        reply.answers,
        ["SRV 1 1 8001 0a060001.addr.dc1.consul."],
        "{reply:?}"
    );
    assert!(reply.has("ra"), "{reply:?}");
    // The target of an SRV record resolves.
    assert_eq!(
        query(&["0a060001.addr.dc1.consul", "A"]).answers,
        ["A 10.6.0.1"]
    );
    assert_eq!(
        query(&["_web._blue.service.consul", "SRV"]).answers.len(),
        1
    );
    assert_eq!(
        query(&[&format!("{}.node.consul", agent.name), "A"]).answers,
        ["A 127.0.0.1"]
    );

    let reply = query(&["nobody.service.consul", "A"]);
    assert_eq!(
        (reply.status.as_str(), reply.answers.len()),
        ("NXDOMAIN", 0),
        "{reply:?}"
    );
    let reply = query(&["web.service.consul", "AAAA"]);
    assert_eq!(
        (reply.status.as_str(), reply.answers.len()),
        ("NOERROR", 0),
        "{reply:?}"
    );

    // Responses that do not fit: truncated over UDP, complete over TCP, with and without EDNS.
    for edns in ["+noedns", "+bufsize=1232"] {
        let cut = query(&["many.service.consul", "A", "+ignore", edns]);
        assert!(
            cut.answers.len() < LARGE_SERVICE_INSTANCES,
            "{edns}: {} answers over UDP",
            cut.answers.len()
        );
        let whole = query(&["many.service.consul", "A", "+tcp", edns]);
        assert_eq!(
            (whole.status.as_str(), whole.answers.len()),
            ("NOERROR", LARGE_SERVICE_INSTANCES),
            "{edns}"
        );
        let whole = query(&["many.service.consul", "SRV", "+tcp", edns]);
        assert_eq!(
            (whole.status.as_str(), whole.answers.len()),
            ("NOERROR", LARGE_SERVICE_INSTANCES),
            "{edns}"
        );
    }

    // A TTL of 0 is not cached: changes are visible at once.
    assert_eq!(agent.put("/v1/agent/check/fail/web-2", "").code, 200);
    wait("the failed one is out", TEST_TIMEOUT, || {
        let reply = query(&["web.service.consul", "A"]);
        if reply.answers == ["A 10.6.0.1"] {
            Ok(())
        } else {
            Err(format!("{reply:?}"))
        }
    });
}

/// The agent forwards other names to `recursor`.
fn recursion(program: &Path, subject: &Subject, recursor: u16, large: bool) {
    let agent = subject.node("agent");
    assert!(
        !dig(program, agent.dns, &["host.example.test", "A"]).has("ra"),
        "nobody to ask yet"
    );
    reconfigure(agent, "recursors", json!([format!("127.0.0.1:{recursor}")]));
    wait("recursion", TEST_TIMEOUT, || {
        let reply = dig(program, agent.dns, &["host.example.test", "A"]);
        if reply.answers == ["A 192.0.2.7"] && reply.has("ra") {
            Ok(())
        } else {
            Err(format!("{reply:?}"))
        }
    });
    let reply = dig(program, agent.dns, &["nobody.example.test", "A"]);
    assert_eq!(reply.status, "NXDOMAIN", "{reply:?}");
    if large {
        // Truncated over UDP; the agent retries over TCP.
        let reply = dig(program, agent.dns, &["large.example.test", "TXT", "+tcp"]);
        assert_eq!(
            (reply.status.as_str(), reply.answers.len()),
            ("NOERROR", 20),
            "{reply:?}"
        );
    }
    // A service whose address is a name is returned as a CNAME with the recursor's answer.
    register(
        agent,
        &json!({"Name": "outside", "Address": "host.example.test", "Port": 80}),
    );
    wait("the chain", TEST_TIMEOUT, || {
        let reply = dig(program, agent.dns, &["outside.service.consul", "A"]);
        let chain = ["A 192.0.2.7", "CNAME host.example.test."];
        if reply.answers == chain {
            Ok(())
        } else {
            Err(format!("{reply:?}"))
        }
    });
}

#[test]
#[ignore = "needs clients"]
fn dnsmasq_before_and_behind() {
    let brings = "apt-get install dnsmasq-base bind9-dnsutils";
    let [dnsmasq, program] = need("dnsmasq", ["dnsmasq", "dig"], brings);
    let subject = Subject::start("dnsmasq");
    services(&subject);
    let port = free_port();
    let agent = subject.node("agent").dns;
    let mut command = Command::new(dnsmasq);
    command.args([
        "--keep-in-foreground",
        "--log-facility=-",
        "--no-resolv",
        "--no-hosts",
        "--conf-file=/dev/null",
    ]);
    command.args([
        "--bind-interfaces",
        "--listen-address=127.0.0.1",
        "--pid-file",
        "--user=",
        "--group=",
    ]);
    command.args([
        &format!("--port={port}"),
        &format!("--server=/consul/127.0.0.1#{agent}"),
    ]);
    command.args([
        "--address=/host.example.test/192.0.2.7",
        "--local=/example.test/",
    ]);
    let _running = Daemon::start(command, &subject.federation.dir.0.join("dnsmasq.log"));
    the_zone(&program, port, &subject);
    recursion(&program, &subject, port, false);
}

#[test]
#[ignore = "needs clients"]
fn bind_before_and_behind() {
    let brings = "apt-get install bind9 bind9-dnsutils";
    let [named, program] = need("BIND", ["named", "dig"], brings);
    let subject = Subject::start("bind");
    services(&subject);
    let dir = subject.federation.dir.0.join("bind");
    fs::create_dir_all(&dir).unwrap();
    let port = free_port();
    let agent = subject.node("agent").dns;
    let zone = format!(
        "zone \"consul\" {{ type forward; forward only; forwarders {{ 127.0.0.1 port {agent}; }}; }};"
    );
    let config = format!(
        r#"
options {{
  directory "{dir}"; pid-file "{dir}/named.pid"; session-keyfile "{dir}/session.key"; lock-file none;
  listen-on port {port} {{ 127.0.0.1; }}; listen-on-v6 {{ none; }};
  recursion yes; allow-recursion {{ any; }}; dnssec-validation no; empty-zones-enable no;
}};
controls {{ }};
{zone}
{below}
zone "example.test" {{ type primary; file "{dir}/zone"; }};
"#,
        dir = dir.display(),
        below = zone.replace("\"consul\"", "\"service.dc1.consul\""),
    );
    fs::write(dir.join("named.conf"), config).unwrap();
    let mut zone =
        "$TTL 5\n@ SOA ns.example.test. hostmaster.example.test. 1 60 60 60 5\n@ NS ns\n"
            .to_owned();
    zone.push_str("ns A 127.0.0.1\nhost A 192.0.2.7\n");
    for i in 0..20 {
        zone.push_str(&format!("large TXT \"{i:02}-{}\"\n", "x".repeat(200)));
    }
    fs::write(dir.join("zone"), zone).unwrap();
    let mut command = Command::new(named);
    command
        .args(["-g", "-n", "1", "-c"])
        .arg(dir.join("named.conf"));
    let _running = Daemon::start(command, &dir.join("named.log"));
    the_zone(&program, port, &subject);

    // BIND refuses an SOA record from above the forwarded zone.
    for (name, status) in [
        ("web.service.dc1.consul", "NOERROR"),
        ("nobody.service.dc1.consul", "NXDOMAIN"),
    ] {
        let reply = dig(&program, port, &[name, "AAAA"]);
        assert_eq!(
            (reply.status.as_str(), reply.answers.len()),
            (status, 0),
            "{name}: {reply:?}"
        );
    }
    recursion(&program, &subject, port, true);
}
