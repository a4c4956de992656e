//! Tokens over time: legacy keys of the configuration, reloads, deletion during a blocking query,
//! and a search for leaked secrets.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;

use causeway_testkit::harness::{
    Federation, Node, NodeKind, TEST_TIMEOUT, causeway, http, wait, wait_for_log,
};
use serde_json::{Value, json};

use super::start_datacenter;
use crate::acl::{get, lacks, text, token};

fn set(node: &Node, tokens: &Value) {
    node.edit_config(|config| config["acl"]["tokens"] = tokens.clone());
}

/// Deprecated ACL keys of Consul before 1.4.
#[test]
fn old_keys_of_access_control_mean_what_they_meant() {
    let root = "5e0b7a52-6d1c-4f0e-9a53-0d7a4b1f2c3e";
    let mend = "0b7a525e-1c6d-0e4f-539a-0d7a4b1f2c3f";
    let mut federation = Federation::prepare("gates-legacy", 1, 1);
    federation.configure(|_| {
        json!({
            "acl_datacenter": "dc1", "acl_default_policy": "deny", "acl_down_policy": "extend-cache", "acl_ttl": "1s",
            "acl_master_token": root, "acl_agent_token": root, "acl_agent_master_token": mend,
            "acl_replication_token": root, "enable_acl_replication": true,
        })
    });
    for node in &mut federation.nodes {
        node.start();
    }
    let server = federation.node("dc1-server-1");
    wait("the token of acl_master_token", TEST_TIMEOUT, || {
        get(server, "/v1/acl/tokens", root).ok().map(drop)
    });
    assert_eq!(
        server.request("PUT", "/v1/acl/bootstrap", "", "").code,
        403,
        "nobody makes another one"
    );

    federation.agent("dc1").wait_until_serving(root);
    for node in [server, federation.agent("dc1")] {
        assert!(
            lacks(&get(node, "/v1/kv/a", ""), "key:read", "a"),
            "acl_default_policy"
        );
        assert_eq!(
            get(node, "/v1/agent/self", mend).code,
            200,
            "acl_agent_master_token"
        );
        assert_eq!(get(node, "/v1/acl/tokens", mend).code, 403);
    }
    wait("the node by acl_agent_token", TEST_TIMEOUT, || {
        let found = get(server, "/v1/catalog/node/dc1-agent", root).json()?;
        if found["Node"]["TaggedAddresses"]["lan_ipv4"].is_string() {
            Ok(())
        } else {
            Err(found.to_string())
        }
    });

    for key in [
        "acl_datacenter",
        "acl_default_policy",
        "acl_master_token",
        "acl_agent_token",
        "acl_agent_master_token",
    ] {
        assert!(
            server
                .log()
                .contains(&format!("\"{key}\" is the old spelling")),
            "{key}"
        );
    }
    for secret in [root, mend] {
        assert!(!server.log().contains(secret), "a secret in the log");
    }
}

#[test]
fn tokens_of_the_agent_are_taken_up_by_a_reload_and_those_set_by_hand_are_kept() {
    let (mut federation, root) =
        start_datacenter("gates-tokens", &json!({ "enable_token_persistence": true }));
    let server = federation.node("dc1-server-1");
    let rules = "node_prefix \"\" { policy = \"write\" } service_prefix \"\" { policy = \"read\" } key \"a\" { policy = \"read\" }";
    let (_, first) = token(server, &root, "first", rules, &json!({}));
    let (_, second) = token(
        server,
        &root,
        "second",
        "key \"a\" { policy = \"write\" }",
        &json!({}),
    );
    server.request("PUT", "/v1/kv/a", &root, "v").ok().unwrap();
    let agent = federation.agent("dc1");
    assert_eq!(
        get(agent, "/v1/kv/a", "").code,
        403,
        "there is no default token yet"
    );

    let reload = || {
        let done = Command::new(causeway())
            .args([
                "reload",
                "-http-addr",
                &format!("127.0.0.1:{}", agent.http),
                "-token",
                &root,
            ])
            .output()
            .unwrap();
        assert!(
            done.status.success(),
            "{}",
            String::from_utf8_lossy(&done.stderr)
        );
    };
    let mend = "0b7a525e-1c6d-0e4f-539a-0d7a4b1f2c40";
    set(
        agent,
        &json!({ "default": first, "agent": first, "agent_recovery": mend }),
    );
    reload();
    assert_eq!(
        get(agent, "/v1/kv/a?raw", "").text(),
        "v",
        "the default token of the file"
    );
    assert_eq!(
        get(agent, "/v1/agent/self", mend).code,
        200,
        "the recovery token of the file"
    );
    wait("the agent's node, by its token", TEST_TIMEOUT, || {
        let found = get(server, "/v1/catalog/node/dc1-agent", &root).json()?;
        if found["Node"]["TaggedAddresses"]["lan_ipv4"].is_string() {
            Ok(())
        } else {
            Err(found.to_string())
        }
    });
    assert!(
        !agent
            .log()
            .contains("restart to apply changes of these keys keys=acl.tokens"),
        "{}",
        agent.log()
    );

    let stored = agent.dir.join("data/acl-tokens.json");
    assert!(!stored.exists(), "what a file says is not kept elsewhere");
    // A token set by command overrides the file and outlives reloads and restarts.
    let by_hand = Command::new(causeway())
        .args([
            "acl",
            "set-agent-token",
            "-http-addr",
            &format!("127.0.0.1:{}", agent.http),
            "-token",
            &root,
        ])
        .args(["default", &second])
        .output()
        .unwrap();
    assert!(
        by_hand.status.success(),
        "{}",
        String::from_utf8_lossy(&by_hand.stderr)
    );
    assert_eq!(agent.request("PUT", "/v1/kv/a", "", "w").code, 200);

    let file: BTreeMap<String, String> =
        serde_json::from_slice(&fs::read(&stored).unwrap()).unwrap();
    assert_eq!(
        file,
        BTreeMap::from([("default".to_owned(), second.clone())]),
        "that one alone"
    );
    reload();
    assert_eq!(
        agent.request("PUT", "/v1/kv/a", "", "x").code,
        200,
        "over a reload"
    );
    let both = "token present in both the configuration and persisted token store, using the persisted token name=\"default\"";
    wait_for_log(both, || agent.log());

    // An invalid file changes nothing.
    set(agent, &json!({ "default": "a b", "agent": second }));
    let refused = agent.request("PUT", "/v1/agent/reload", &root, "");
    assert!(
        refused.code == 500 && refused.text().contains("acl.tokens.default"),
        "{}",
        refused.text()
    );
    assert_eq!(agent.request("PUT", "/v1/kv/a", "", "y").code, 200);

    // A token removed from the file is no longer used.
    set(agent, &json!({ "default": first }));
    reload();
    assert_eq!(
        get(agent, "/v1/agent/self", mend).code,
        403,
        "the recovery token is gone"
    );
    let node = federation.node_mut("dc1-agent");
    node.kill();
    node.start();
    let agent = federation.agent("dc1");
    wait("the token over a restart", TEST_TIMEOUT, || {
        agent.request("PUT", "/v1/kv/a", "", "z").ok().map(drop)
    });

    for node in &federation.nodes {
        for secret in [&root, &first, &second, &mend.to_owned()] {
            assert!(
                !node.log().contains(secret.as_str()),
                "a secret in the log of {}",
                node.name
            );
        }
    }
}

/// Requests waiting at an agent end when their token is deleted, and a check cannot be overwritten
/// by its ID.
#[test]
fn who_waits_ends_with_the_token_and_no_check_is_taken_over() {
    let (federation, root) = start_datacenter("gates-waits", &json!({}));
    let server = federation.node("dc1-server-1");
    let agent = federation.agent("dc1");
    let register =
        |token: &str, body: &str| agent.request("PUT", "/v1/agent/service/register", token, body);
    wait("the agent", TEST_TIMEOUT, || {
        register(
            &root,
            r#"{"Name":"db","Check":{"CheckID":"db-check","TTL":"90s","Status":"critical"}}"#,
        )
        .ok()
        .map(drop)
    });

    // Its check gets the ID `service:x:1`, as would the first of several checks of `x`.
    register(&root, r#"{"ID":"x:1","Name":"db","Check":{"TTL":"90s"}}"#)
        .ok()
        .unwrap();
    // The ID of another service's check, in the registration of an own service and alone.
    let (_, web) = token(
        server,
        &root,
        "web",
        "service \"web\" { policy = \"write\" }",
        &json!({}),
    );
    for body in [
        r#"{"Name":"web","Check":{"CheckID":"db-check","TTL":"9s","Status":"passing"}}"#,
        r#"{"Name":"web","Checks":[{"CheckID":"w","TTL":"9s"},{"CheckID":"db-check","TTL":"9s","Status":"passing"}]}"#,
        r#"{"ID":"x","Name":"web","Checks":[{"TTL":"9s"},{"TTL":"9s"}]}"#,
    ] {
        let answer = register(&web, body);
        assert!(
            answer.code == 403 && answer.text().starts_with("Permission denied"),
            "{body}: {}",
            answer.text()
        );
    }
    assert_eq!(
        register(&web, r#"{"Name":"web","Check":{"CheckID":"w","TTL":"9s"}}"#).code,
        200
    );

    let alone = r#"{"ID":"db-check","Name":"x","ServiceID":"web","TTL":"9s","Status":"passing"}"#;
    assert_eq!(
        agent
            .request("PUT", "/v1/agent/check/register", &web, alone)
            .code,
        403
    );
    let check = get(agent, "/v1/agent/checks", &root).json().unwrap()["db-check"].clone();
    assert_eq!(
        (text(&check, "ServiceName"), text(&check, "Status")),
        ("db".into(), "critical".into())
    );

    let rules = "agent_prefix \"\" { policy = \"read\" } event_prefix \"\" { policy = \"write\" } service \"db\" { policy = \"read\" } node_prefix \"\" { policy = \"read\" }";
    let (id, waiting) = token(server, &root, "waiting", rules, &json!({}));
    agent
        .request("PUT", "/v1/event/fire/x", &waiting, "")
        .ok()
        .unwrap();
    let index = wait("the event", TEST_TIMEOUT, || {
        match get(agent, "/v1/event/list", &waiting)
            .ok()?
            .header("x-consul-index")
        {
            Some(index) if index != "1" => Ok(index.to_owned()),
            other => Err(format!("{other:?}")),
        }
    });
    let shown = get(agent, "/v1/agent/service/db", &waiting);
    let hash = shown.header("x-consul-contenthash").unwrap().to_owned();
    let paths = [
        format!("/v1/event/list?index={index}&wait=10m"),
        format!("/v1/agent/service/db?hash={hash}&wait=10m"),
        "/v1/agent/monitor?loglevel=trace".to_owned(),
    ];
    let before = agent.log().matches("blocking query started").count();
    let waits: Vec<_> = paths
        .iter()
        .map(|path| {
            let port = agent.http;
            let path = path.clone();
            let secret = waiting.clone();
            std::thread::spawn(move || {
                http::request_with(port, "GET", &path, &[("X-Consul-Token", &secret)], b"")
            })
        })
        .collect();
    wait("all three at the agent", TEST_TIMEOUT, || {
        match agent.log().matches("blocking query started").count() - before {
            3.. => Ok(()),
            n => Err(format!("{n} of 3")),
        }
    });
    assert_eq!(
        server
            .request("DELETE", &format!("/v1/acl/token/{id}"), &root, "")
            .text(),
        "true"
    );

    for (path, wait) in paths.iter().zip(waits) {
        let answer = wait.join().unwrap();
        // The log stream ends, the others get the reason.
        let code = if path.contains("monitor") { 200 } else { 403 };
        assert_eq!(answer.code, code, "{path}: {}", answer.text());
    }
}

/// No token appears in logs, metrics, errors, archives or web pages.
#[test]
fn no_secret_is_in_logs_metrics_errors_archives_or_pages() {
    let (federation, root) = start_datacenter(
        "gates-secrets",
        &json!({ "enable_token_persistence": true }),
    );
    let server = federation.node("dc1-server-1");
    let agent = federation.agent("dc1");
    let rules = "key_prefix \"\" { policy = \"write\" } service_prefix \"\" { policy = \"write\" } node_prefix \"\" { policy = \"write\" } agent_prefix \"\" { policy = \"write\" } query_prefix \"\" { policy = \"write\" }";
    let (id, own) = token(server, &root, "own", rules, &json!({}));
    let (_, reader) = token(server, &root, "reader", "acl = \"read\"", &json!({}));
    let made_up = "9f2b7c1e-0000-4000-8000-00000000000e";
    let mend = "0b7a525e-1c6d-0e4f-539a-0d7a4b1f2c41";
    let secrets = [root.as_str(), own.as_str(), mend, made_up];
    let mut responses = Vec::new();

    for node in [server, agent] {
        for (which, secret) in [
            ("default", own.as_str()),
            ("agent", &own),
            ("agent_recovery", mend),
            ("replication", &own),
        ] {
            let body = json!({ "Token": secret }).to_string();
            node.request("PUT", &format!("/v1/agent/token/{which}"), &root, &body)
                .ok()
                .unwrap();
        }
        let service = json!({ "Name": "web", "Token": own, "Port": 80, "Check": { "TTL": "9s" } })
            .to_string();
        node.request("PUT", "/v1/agent/service/register", &own, &service)
            .ok()
            .unwrap();
        for secret in secrets {
            // With each way to send a token, in valid and invalid requests.
            for path in [
                "/v1/kv/a",
                "/v1/nope",
                "/v1/kv/%zz",
                "/v1/agent/service/x",
                "/v1/acl/token/x",
                "/v1/catalog/nodes?filter=x",
            ] {
                let and = if path.contains('?') { '&' } else { '?' };
                responses.push(get(node, &format!("{path}{and}token={secret}"), ""));
                responses.push(get(node, path, secret));
                let bearer = format!("Bearer {secret}");
                responses.push(http::request_with(
                    node.http,
                    "PUT",
                    path,
                    &[("Authorization", &bearer)],
                    b"{",
                ));
            }
            responses.push(node.request(
                "PUT",
                "/v1/agent/token/default",
                &root,
                &format!("{{\"Token\": \"{secret}\", "),
            ));
            responses.push(node.request(
                "PUT",
                "/v1/acl/token",
                secret,
                &format!("{{\"SecretID\": \"{secret}\"}}"),
            ));
        }
        for path in [
            "/v1/agent/self",
            "/v1/agent/metrics",
            "/v1/agent/metrics?format=prometheus",
            "/v1/agent/services",
            "/v1/agent/service/web",
            "/v1/agent/checks",
            "/v1/agent/members",
            "/v1/agent/host",
            "/v1/catalog/services",
            "/v1/health/service/web",
            "/v1/internal/ui/nodes",
            "/v1/internal/ui/services",
            "/v1/internal/ui/node/dc1-agent",
            "/v1/internal/ui/catalog-overview",
            "/v1/operator/raft/configuration",
            "/v1/acl/replication",
            "/ui/",
        ] {
            responses.push(get(node, path, &root));
        }
        // Secrets of tokens are shown only with write access to ACLs.
        responses.push(get(node, "/v1/acl/tokens", &reader).ok().unwrap());
    }

    // A prepared query contains its token, which is shown only with write access to ACLs.
    let query = json!({ "Name": "q", "Token": own, "Service": { "Service": "web" } }).to_string();
    server
        .request("POST", "/v1/query", &own, &query)
        .ok()
        .unwrap();
    responses.push(get(server, "/v1/query", &own));
    responses.push(get(server, "/v1/query/q/explain", &own));
    assert_eq!(
        responses
            .last()
            .unwrap()
            .header("x-consul-results-filtered-by-acls"),
        Some("true")
    );

    for answer in &responses {
        for secret in secrets {
            assert!(!answer.text().contains(secret), "{}", answer.text());
        }
    }
    assert!(
        get(server, &format!("/v1/acl/token/{id}"), &root)
            .text()
            .contains(&own),
        "or this looks for nothing"
    );

    // A debug archive, and the output of commands.
    let out = federation.dir.0.join("archive");
    let debug = Command::new(causeway())
        .args([
            "debug",
            "-http-addr",
            &format!("127.0.0.1:{}", agent.http),
            "-duration",
            "10s",
            "-interval",
            "5s",
        ])
        .args(["-archive=false", "-output", out.to_str().unwrap()])
        .env("CONSUL_HTTP_TOKEN", &root)
        .output()
        .unwrap();
    assert!(
        debug.status.success(),
        "{}",
        String::from_utf8_lossy(&debug.stderr)
    );

    let mut texts = vec![debug.stdout, debug.stderr];
    let mut dirs = vec![out.clone()];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(dir)
            .unwrap()
            .map(|entry| entry.unwrap().path())
        {
            if entry.is_dir() {
                dirs.push(entry)
            } else {
                texts.push(fs::read(entry).unwrap())
            }
        }
    }
    assert!(texts.len() > 5, "{} files in the archive", texts.len());

    for args in [
        ["kv", "get", "a/b"].as_slice(),
        &["members"],
        &["acl", "token", "read", "-id", "x"],
    ] {
        let mut command = Command::new(causeway());
        command
            .args(args)
            .env("CONSUL_HTTP_TOKEN", made_up)
            .env("CONSUL_HTTP_ADDR", format!("127.0.0.1:{}", agent.http));
        let done = command.output().unwrap();
        assert!(!done.status.success(), "{args:?}");
        texts.extend([done.stdout, done.stderr]);
    }

    texts.extend(federation.nodes.iter().map(|node| node.log().into_bytes()));
    for text in &texts {
        let text = String::from_utf8_lossy(text);
        for secret in secrets {
            let line = text.lines().find(|line| line.contains(secret));
            assert!(line.is_none(), "a secret: {}", line.unwrap_or_default());
        }
    }

    // No core dumps, and secrets on disk are readable by this user only.
    for node in &federation.nodes {
        if let Ok(limits) = fs::read_to_string(format!("/proc/{}/limits", node.pid())) {
            let core = limits
                .lines()
                .find(|line| line.starts_with("Max core file size"))
                .unwrap();
            let [soft, hard] = [4, 5].map(|at| core.split_whitespace().nth(at).unwrap());
            assert!(soft == "1" || soft == "0" && hard == "0", "{core}");
        }
        use std::os::unix::fs::PermissionsExt;
        let closed = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o077 == 0;
        let mut dirs = vec![node.dir.join("data")];
        while let Some(dir) = dirs.pop() {
            for entry in fs::read_dir(dir)
                .unwrap()
                .map(|entry| entry.unwrap().path())
            {
                // The parent's mode protects everything below.
                if closed(&entry) {
                    continue;
                }
                if entry.is_dir() {
                    dirs.push(entry);
                    continue;
                }
                let bytes = fs::read(&entry).unwrap_or_default();
                let holds =
                    |secret: &&str| bytes.windows(secret.len()).any(|w| w == secret.as_bytes());
                let open = secrets.iter().any(holds);
                assert!(
                    !open,
                    "{} holds a secret and others may read it",
                    entry.display()
                );
            }
        }
    }
    assert!(
        federation
            .nodes
            .iter()
            .any(|node| node.role == NodeKind::Agent)
    );
}
