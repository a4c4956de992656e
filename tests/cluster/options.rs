//! Options: what a reload applies, invalid files, log files, metrics for collectors, rate limits.

use std::fs;
use std::net::UdpSocket;
use std::path::{Path, PathBuf};
use std::process::Command;

use causeway_testkit::harness::{
    Federation, Node, NodeKind, TEST_TIMEOUT, causeway, dns, printed, wait, wait_for_log,
};
use hickory_proto::rr::RecordType;
use serde_json::{Value, json};

/// A single server without TLS.
fn alone(name: &str, more: &Value) -> (causeway_testkit::harness::Dir, Node) {
    let dir = causeway_testkit::harness::Dir::new(name);
    let node = Node::new("one", "dc1", NodeKind::Server, &dir.0);
    node.write_config(&config(&node, more));
    (dir, node)
}

fn config(node: &Node, more: &Value) -> Value {
    let mut config = json!({
        "node_name": node.name, "data_dir": node.dir.join("data"), "server": true, "bootstrap": true,
        "bind_addr": "127.0.0.1", "client_addr": "127.0.0.1",
        "ports": {"serf_lan": node.serf, "http": node.http, "dns": node.dns, "server": node.rpc},
    });
    for (key, value) in more.as_object().unwrap() {
        config[key] = value.clone();
    }
    config
}

fn leads(node: &Node) {
    wait("a leader", TEST_TIMEOUT, || {
        match node.get("/v1/status/leader").ok()?.text() {
            text if text.len() > 4 => Ok(()),
            text => Err(text),
        }
    });
}

fn services(node: &Node) -> Vec<String> {
    let all = node.get("/v1/agent/services").json().unwrap();
    all.as_object().unwrap().keys().cloned().collect()
}

fn touched(path: &Path) -> usize {
    fs::read_to_string(path).unwrap_or_default().lines().count()
}

#[test]
fn a_reload_takes_up_all_that_consul_reloads_or_nothing() {
    let dir = causeway_testkit::harness::Dir::new("reload");
    let first = dir.0.join("first");
    let second = dir.0.join("second");
    let watch = |path: &Path| json!([{"type": "key", "key": "k", "args": ["sh", "-c", format!("echo >> {}", path.display())]}]);
    let before = json!({
        "node_meta": {"rack": "1"}, "dns_config": {"node_ttl": "5s"},
        "services": [{"name": "old"}, {"name": "both", "port": 1}],
        "checks": [{"id": "c1", "name": "c1", "ttl": "1h"}], "watches": watch(&first),
        "telemetry": {"prometheus_retention_time": "2m"},
    });
    let (_held, mut node) = alone("options-reload", &before);
    node.start();
    leads(&node);
    wait("the services", TEST_TIMEOUT, || {
        if services(&node) == ["both", "old"] {
            Ok(())
        } else {
            Err(format!("{:?}", services(&node)))
        }
    });
    wait("the first watch", TEST_TIMEOUT, || {
        if touched(&first) > 0 {
            Ok(())
        } else {
            Err("not run".into())
        }
    });

    let ttl = |node: &Node| {
        node.dig("one.node.consul.", RecordType::A)
            .map(|reply| reply.ttl)
    };
    wait("the TTL of before", TEST_TIMEOUT, || match ttl(&node)? {
        Some(5) => Ok(()),
        other => Err(format!("{other:?}")),
    });

    let members = |node: &Node| {
        Ok::<_, String>(
            node.get("/v1/agent/metrics?format=prometheus")
                .ok()?
                .text()
                .contains("consul_members"),
        )
    };
    wait("the metric of members", TEST_TIMEOUT, || {
        if members(&node)? {
            Ok(())
        } else {
            Err("not there".into())
        }
    });

    // Each of these files is refused with a reason, and none of its other changes is applied.
    let after = json!({
        "node_meta": {"rack": "2"}, "dns_config": {"node_ttl": "7s"}, "log_level": "warn",
        "services": [{"name": "new"}, {"name": "both", "port": 2}],
        "checks": [{"id": "c2", "name": "c2", "ttl": "1h"}], "watches": watch(&second),
        "telemetry": {"prefix_filter": ["-consul.members"], "prometheus_retention_time": "1m"},
    });
    let with = |key: &str, value: Value| {
        let mut bad = after.clone();
        bad[key] = value;
        bad
    };

    for (bad, message) in [
        (
            with("services", json!([{"name": "new"}, {"name": ""}])),
            "service",
        ),
        (with("checks", json!([{"name": "c2"}])), "check"),
        (
            with(
                "checks",
                json!([{"name": "c2", "ttl": "1h", "service_id": "nobody"}]),
            ),
            "nobody",
        ),
        (with("watches", json!([{"type": "key"}])), "key"),
        (
            with("telemetry", json!({"prefix_filter": ["consul.x"]})),
            "prefix_filter",
        ),
        (with("limits", json!({"rpc_rate": "fast"})), "rpc_rate"),
        (with("recursors", json!(["nowhere"])), "recursors"),
        (
            with("dns_config", json!({"recursor_strategy": "x"})),
            "recursor_strategy",
        ),
        (with("unheard_of", json!(1)), "unheard_of"),
    ] {
        node.write_config(&config(&node, &bad));
        let refused = node.put("/v1/agent/reload", "");
        assert!(
            refused.code == 500 && refused.text().contains(message),
            "{message}: {} {}",
            refused.code,
            refused.text()
        );
        assert_eq!(services(&node), ["both", "old"], "{message}");
        let own = node.get("/v1/agent/self").json().unwrap();
        assert_eq!(own["Meta"]["rack"], "1", "{message}");
        assert_eq!(ttl(&node).unwrap(), Some(5), "{message}");
        assert!(
            node.get("/v1/agent/checks").text().contains("\"c1\""),
            "{message}"
        );
    }
    assert_eq!(touched(&second), 0);

    // Invalid JSON, reloaded by signal: the log has the reason.
    fs::write(node.config_path(), "{").unwrap();
    causeway_testkit::harness::signal(node.child.as_ref().unwrap(), "HUP");
    wait_for_log("cannot reload the configuration", || node.log());
    assert_eq!(services(&node), ["both", "old"]);

    // The valid file, by the command.
    node.write_config(&config(&node, &after));
    let address = format!("http://127.0.0.1:{}", node.http);
    let reload = Command::new(causeway())
        .args(["reload", "-http-addr", &address])
        .output()
        .unwrap();
    assert!(
        reload.status.success(),
        "{}",
        String::from_utf8_lossy(&reload.stderr)
    );
    wait("all of it", TEST_TIMEOUT, || {
        let port = node.get("/v1/agent/service/both").json()?["Port"].clone();
        let meta = node.get("/v1/catalog/node/one").json()?["Node"]["Meta"]["rack"].clone();
        let checks = node.get("/v1/agent/checks").text();
        let seen = (
            services(&node),
            port,
            meta,
            ttl(&node)?,
            checks.contains("\"c2\"") && !checks.contains("\"c1\""),
            touched(&second) > 0,
        );
        let expected = (
            vec!["both".to_owned(), "new".to_owned()],
            json!(2),
            json!("2"),
            Some(7),
            true,
            true,
        );
        if seen == expected {
            Ok(())
        } else {
            Err(format!("{seen:?}"))
        }
    });

    let ended = touched(&first);
    node.put("/v1/kv/k", "v").ok().unwrap();
    wait("the second watch to see the key", TEST_TIMEOUT, || {
        if touched(&second) > 1 {
            Ok(())
        } else {
            Err("not yet".into())
        }
    });
    assert_eq!(touched(&first), ended, "the watch of before has ended");
    wait("metrics without it", TEST_TIMEOUT, || {
        if members(&node)? {
            Err("still there".into())
        } else {
            Ok(())
        }
    });

    // A separate reload, since the server may notice a closed connection only after it has accepted
    // the next one. One connection is held, so that the next exceeds the limit: a new one each
    // time, since it may itself be refused for that reason.
    node.write_config(&config(
        &node,
        &with("limits", json!({"http_max_conns_per_client": 1})),
    ));
    node.put("/v1/agent/reload", "").ok().unwrap();
    wait("the bound on connections", TEST_TIMEOUT, || {
        let _held = std::net::TcpStream::connect(("127.0.0.1", node.http)).unwrap();
        match node.get("/v1/agent/self").code {
            429 => Ok(()),
            code => Err(code.to_string()),
        }
    });
    let warned = "restart to apply changes of these keys keys=telemetry.prometheus_retention_time";
    wait_for_log(warned, || node.log());
}

#[test]
fn a_reload_applies_nothing_that_needs_a_restart() {
    let (_held, mut node) = alone("options-restart", &json!({}));
    node.start();
    leads(&node);
    let changes =
        json!({"domain": "corp", "alt_domain": "example", "dns_config": {"node_ttl": "7s"}});
    node.write_config(&config(&node, &changes));
    node.put("/v1/agent/reload", "").ok().unwrap();
    wait_for_log("these keys keys=domain, alt_domain", || node.log());
    let ttl = |name| dns::query(node.dns, name, RecordType::A).map(|reply| reply.ttl);
    wait("the new TTL in the old domain", TEST_TIMEOUT, || {
        let found = ttl("one.node.consul")?;
        (found == Some(7)).then_some(()).ok_or(format!("{found:?}"))
    });
    assert_eq!(
        [ttl("one.node.corp"), ttl("one.node.example")],
        [Ok(None), Ok(None)]
    );
}

#[test]
fn a_reused_address_has_the_name_of_its_live_node() {
    let (_held, mut node) = alone("options-reverse", &json!({}));
    node.start();
    leads(&node);
    for (name, status) in [("web-1", "critical"), ("web-2", "passing")] {
        let body = json!({"Node": name, "Address": "192.0.2.7", "NodeMeta": {"external-node": "true"},
            "Check": {"CheckID": "serfHealth", "Name": "gossip", "Status": status}});
        node.put("/v1/catalog/register", &body.to_string())
            .ok()
            .unwrap();
    }
    let reply = dns::query(node.dns, "7.2.0.192.in-addr.arpa", RecordType::PTR).unwrap();
    let names = Vec::from_iter(reply.answers.iter().map(ToString::to_string));
    assert_eq!(names, ["web-2.node.dc1.consul."]);
}

#[test]
fn an_error_names_a_missing_address_or_the_fault_of_a_token_file() {
    let (held, node) = alone("options-causes", &json!({"client_addr": "192.0.2.1"}));
    let fails = |args: &[&str], file: &Path| {
        let mut command = Command::new(causeway());
        let output = command
            .args(args)
            .arg(file)
            .current_dir(&held.0)
            .output()
            .unwrap();
        assert!(!output.status.success());
        printed(&output)
    };
    let error = fails(&["agent", "-config-file"], &node.config_path());
    assert!(error.contains(r#"correct "client_addr""#), "{error}");

    let file = held.0.join("token");
    for (content, cause) in [
        ("", "it is empty"),
        ("\"causeway1.abc\"", "it has more than the token"),
        ("abc", "this is no join token"),
    ] {
        fs::write(&file, content).unwrap();
        let error = fails(&["federation", "join", "-join-token-file"], &file);
        assert!(
            error.contains(&format!("{}: {cause}", file.display())),
            "{error}"
        );
        assert!(!error.contains("Name a file"), "{error}");
    }
}

#[test]
fn the_level_of_the_log_follows_a_reload() {
    // Not by the flag, which takes precedence over the file.
    let (_held, node) = alone(
        "options-level",
        &json!({"log_level": "debug", "auto_reload_config": true}),
    );
    let log = node.dir.join("log");
    let mut child = Command::new(causeway())
        .arg("agent")
        .arg("-config-file")
        .arg(node.config_path())
        .stdout(fs::File::create(&log).unwrap())
        .spawn()
        .unwrap();
    let ended = || {
        wait("an answer", TEST_TIMEOUT, || {
            node.get("/v1/agent/self").json().map(drop)
        });
        let debug = || fs::read_to_string(&log).unwrap().matches("DEBUG").count();
        let before = debug();
        wait("debug lines", TEST_TIMEOUT, || {
            node.get("/v1/agent/self");
            if debug() > before {
                Ok(())
            } else {
                Err("none".into())
            }
        });
        node.write_config(&config(&node, &json!({"log_level": "loud"})));
        let refused = node.put("/v1/agent/reload", "");
        assert!(
            refused.code == 500 && refused.text().contains("log_level"),
            "{}",
            refused.text()
        );
        node.write_config(&config(&node, &json!({"log_level": "err"})));
        node.put("/v1/agent/reload", "").ok().unwrap();
        // A line may still be in flight.
        wait("the end of debug lines", TEST_TIMEOUT, || {
            let before = debug();
            for _ in 0..20 {
                node.get("/v1/agent/self").json()?;
            }
            if debug() == before {
                Ok(())
            } else {
                Err("another one".to_owned())
            }
        });
        // `auto_reload_config` applies a changed file.
        node.write_config(&config(
            &node,
            &json!({"log_level": "err", "services": [{"name": "new"}]}),
        ));
        wait(
            "the service of the changed file",
            TEST_TIMEOUT,
            || match services(&node).as_slice() {
                [name] if name == "new" => Ok(()),
                others => Err(format!("{others:?}")),
            },
        );
    };
    let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(ended));
    let _ = child.kill();
    let _ = child.wait();
    if let Err(panic) = outcome {
        std::panic::resume_unwind(panic);
    }
}

#[test]
fn the_logs_files_and_metrics_for_collectors() {
    let collector = UdpSocket::bind("127.0.0.1:0").unwrap();
    collector.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    let logs = causeway_testkit::harness::Dir::new("options-logs");
    let (_held, mut node) = alone(
        "options-collect",
        &json!({
            "log_file": logs.0.join("x.log"), "log_rotate_bytes": 2000, "log_rotate_max_files": 2,
            "telemetry": {"statsd_address": collector.local_addr().unwrap().to_string(), "metrics_prefix": "site",
                "prefix_filter": ["-site.serf"]},
            "http_config": {"max_header_bytes": 9000}, "discovery_max_stale": "5s", "disable_host_node_id": false,
        }),
    );
    node.start();
    leads(&node);
    node.put("/v1/kv/a", "b").ok().unwrap();
    let listed = || -> Vec<PathBuf> {
        let all = fs::read_dir(&logs.0)
            .unwrap()
            .map(|e| e.unwrap().path())
            .collect::<Vec<_>>();
        assert!(
            all.iter()
                .all(|p| p.file_name().unwrap().to_str().unwrap().starts_with("x-")),
            "{all:?}"
        );
        all
    };
    wait(
        "a rotation, and no more than two old files",
        TEST_TIMEOUT,
        || {
            node.get("/v1/agent/self");
            match listed().len() {
                3 => Ok(()),
                n => Err(n.to_string()),
            }
        },
    );

    // Headers below and above the limit.
    let head = |bytes: usize| {
        let filler = "x".repeat(bytes);
        causeway_testkit::harness::http::request_with(
            node.http,
            "GET",
            "/v1/agent/self",
            &[("X-Filler", &filler)],
            b"",
        )
        .code
    };
    assert_eq!((head(4000), head(20_000)), (200, 431));

    // `discovery_max_stale` makes discovery reads stale by default.
    assert!(node.get("/v1/catalog/nodes").ok().is_ok());
    // Same host, other data directory: same node ID.
    let id = |node: &Node| node.get("/v1/agent/self").json().unwrap()["Config"]["NodeID"].clone();
    let first = id(&node);
    let host = node.get("/v1/agent/host").json().unwrap()["Host"]["hostname"]
        .as_str()
        .unwrap()
        .to_owned();
    let gauge = format!("\nsite.{host}.members.servers:1.000000|g\n");
    let mut seen = String::new();
    let mut packet = [0; 65_536];

    // Metrics arrive in several packets, one interval after the other.
    wait("both metrics", TEST_TIMEOUT, || {
        let length = collector.recv(&mut packet).map_err(|e| e.to_string())?;
        seen.push_str(std::str::from_utf8(&packet[..length]).unwrap());
        if seen.contains("site.kvs.apply") && seen.contains(&gauge) {
            Ok(())
        } else {
            Err(seen.clone())
        }
    });
    assert!(
        !seen.contains("site.serf") && !seen.contains("consul."),
        "{seen}"
    );

    node.terminate();
    let moved = json!({"disable_host_node_id": false, "data_dir": node.dir.join("other")});
    node.write_config(&config(&node, &moved));
    node.start();
    wait("the other start", TEST_TIMEOUT, || {
        node.get("/v1/agent/self").json().map(drop)
    });
    assert_eq!(id(&node), first);
}

#[test]
fn an_agent_calls_no_more_than_it_may_and_a_server_does_no_more() {
    let mut federation = Federation::prepare("options-rate", 1, 1);
    federation.configure(|node| match node.role {
        NodeKind::Server => {
            json!({"limits": {"request_limits": {"mode": "enforcing", "write_rate": 1}}})
        }
        _ => json!({}),
    });
    for node in &mut federation.nodes {
        node.start();
    }
    federation.leader("dc1");
    let server = federation
        .nodes
        .iter()
        .find(|n| n.role == NodeKind::Server)
        .unwrap();
    wait("a refused write", TEST_TIMEOUT, || {
        let answer = server.put("/v1/kv/a", "b");
        match (answer.code, answer.text()) {
            (429, text) if text.contains("rate limit exceeded, try again later") => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    wait("reads, which have no bound", TEST_TIMEOUT, || {
        server.get("/v1/catalog/nodes").ok().map(drop)
    });

    // The agent's own limit, set by a reload.
    let agent = federation.agent("dc1");
    let rate = |limits: Value| {
        agent.edit_config(|config| config["limits"] = limits);
        agent.put("/v1/agent/reload", "").ok().unwrap();
    };
    wait("an answer through the agent", TEST_TIMEOUT, || {
        agent.get("/v1/catalog/nodes").ok().map(drop)
    });

    rate(json!({"rpc_rate": 0.5, "rpc_max_burst": 1}));
    wait("a refused call", TEST_TIMEOUT, || {
        let answer = agent.get("/v1/catalog/nodes");
        match (answer.code, answer.text()) {
            (429, text) if text.contains("RPC rate limit exceeded") => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    rate(json!({}));
    wait("no bound any more", TEST_TIMEOUT, || {
        agent.get("/v1/catalog/nodes").ok().map(drop)
    });
}

#[test]
fn pages_are_printed() {
    for (page, holds) in [
        ("http", "| GET, PUT, DELETE | `/v1/kv/` |"),
        ("dns", "| 22 | No Reachable Authority | SERVFAIL |"),
        ("dns", "| `dns_config.only_passing` |"),
        ("config", "| `log_rotate_bytes` |"),
        ("commands", "causeway reference dns"),
    ] {
        let output = Command::new(causeway())
            .args(["reference", page])
            .output()
            .unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(
            output.status.success() && text.contains(holds),
            "{page}: {holds}"
        );
    }
}
