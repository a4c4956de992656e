//! An agent that is started on a Consul agent's data directory takes its registrations over, and
//! changes none of its files.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use causeway_testkit::deployment::Deployment;
use causeway_testkit::harness::{Dir, Node, NodeKind, TEST_TIMEOUT, wait};
use serde_json::{Value, json};

/// The contents of all files below a directory, except for Causeway's own subdirectory.
fn files(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut all = BTreeMap::new();
    for path in fs::read_dir(directory)
        .unwrap()
        .map(|entry| entry.unwrap().path())
    {
        if path.is_file() {
            all.insert(path.clone(), fs::read(path).unwrap());
        } else if !path.ends_with("causeway") {
            all.extend(files(&path));
        }
    }
    all
}

/// Saves a file as Consul 1.11 and later do, under the SHA-256 of the ID. Causeway names its own
/// files in the same way.
fn save(data: &Path, directory: &str, id: &str, contents: &Value) {
    let digest = ring::digest::digest(&ring::digest::SHA256, id.as_bytes());
    let name: String = digest
        .as_ref()
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    fs::create_dir_all(data.join(directory)).unwrap();
    fs::write(data.join(directory).join(name), contents.to_string()).unwrap();
}

pub(super) fn registrations_are_taken_over_with_their_tokens(deployment: &Deployment) {
    let agent = deployment.agent("dc2");
    let management = deployment.token("dc1");
    let create = json!({"ServiceIdentities": [{"ServiceName": "api"}]}).to_string();
    let token = deployment
        .server("dc1")
        .put("/v1/acl/token", &management, &create)
        .json()
        .unwrap()["SecretID"]
        .clone();
    let node_id =
        agent.get("/v1/agent/self", &management).json().unwrap()["Config"]["NodeID"].clone();
    agent.kill();

    let data = agent.home.join("consul");
    let service = json!({"ID": "api-1", "Service": "api", "Tags": ["v1"], "Port": 81, "Proxy": {"Mode": ""}, "PeerName": "", "Later": 1});
    save(
        &data,
        "services",
        "api-1",
        &json!({"Token": token, "Service": service, "Source": "remote"}),
    );
    let check =
        json!({"CheckID": "alive", "Name": "alive", "Status": "critical", "ServiceID": "api-1"});
    let kind = json!({"CheckID": "", "TTL": 3_600_000_000_000_u64, "Interval": 0, "Header": null, "Later": 1});
    save(
        &data,
        "checks",
        "alive",
        &json!({"Check": check, "ChkType": kind, "Token": token}),
    );
    let state = json!({"CheckID": "alive", "Output": "fine", "Status": "passing", "Expires": 4_102_444_800_u64});
    save(&data, "checks/state", "alive", &state);
    save(&data, "checks", "broken", &json!({"Check": 7}));
    fs::write(data.join("node-id"), node_id.as_str().unwrap()).unwrap();
    fs::create_dir(data.join("serf")).unwrap();
    fs::write(
        data.join("serf/local.keyring"),
        r#"["pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s="]"#,
    )
    .unwrap();
    let before = files(&data);

    agent.write_config("zz-data.json", &json!({"data_dir": data}));
    agent.start();
    wait(
        "Consul's service to pass in the catalog",
        TEST_TIMEOUT,
        || {
            let found = deployment
                .server("dc2")
                .get("/v1/health/service/api?passing&tag=v1", &management)
                .json()?;
            if found[0]["Service"]["Port"] == 81 {
                Ok(())
            } else {
                Err(found.to_string())
            }
        },
    );

    assert_eq!(
        agent
            .put("/v1/agent/service/deregister/api-1", &management, "")
            .code,
        200
    );
    agent.kill();
    agent.start();
    let services = wait("the agent's services", TEST_TIMEOUT, || {
        agent.get("/v1/agent/services", &management).json()
    });
    assert!(
        services["web"].is_object() && services["api-1"].is_null(),
        "{services}"
    );
    assert_eq!(files(&data), before);
}

#[test]
#[ignore = "needs Consul"]
fn the_files_of_a_real_consul_agent_are_read_and_kept() {
    let consul = causeway_testkit::harness::consul();
    let dir = Dir::new("takeover");
    let mut node = Node::new("agent", "dc1", NodeKind::Agent, &dir.0);
    let data = node.dir.join("data");
    let ports = json!({"http": node.http, "dns": node.dns, "serf_lan": node.serf});
    node.write_config(
        &json!({"node_name": "agent", "data_dir": data, "bind_addr": "127.0.0.1", "ports": ports}),
    );

    node.start_consul(&consul, "warn");
    let probe = json!({"HTTP": format!("http://127.0.0.1:{}/", node.http), "Interval": "1h", "Header": {"A": ["b"]}});
    let service =
        json!({"Name": "api", "Port": 81, "Meta": {"a": "b"}, "Checks": [{"TTL": "1h"}, probe]});
    wait("Consul to register", TEST_TIMEOUT, || {
        node.put("/v1/agent/service/register", &service.to_string())
            .ok()
    });
    for path in [
        "/v1/agent/check/warn/service:api:1?note=slow",
        "/v1/agent/maintenance?enable=true&reason=disk",
    ] {
        assert_eq!(node.put(path, "").code, 200, "{path}");
    }
    node.kill();
    let before = files(&data);

    node.start();
    let checks = wait("the agent's checks", TEST_TIMEOUT, || {
        node.get("/v1/agent/checks").json()
    });
    assert_eq!(
        [
            &checks["service:api:1"]["Status"],
            &checks["service:api:1"]["Output"]
        ],
        ["warning", "slow"]
    );
    assert_eq!(
        [
            &checks["service:api:2"]["Type"],
            &checks["_node_maintenance"]["Notes"]
        ],
        ["http", "disk"]
    );
    assert_eq!(
        node.get("/v1/agent/services").json().unwrap()["api"]["Meta"]["a"],
        "b"
    );
    node.kill();
    assert_eq!(files(&data), before);
}

/// Waits until the catalog of a server has just these services of the node "agent", each with the
/// worst status of its checks.
fn catalog_has(server: &Node, token: &str, expected: &Value) {
    wait(
        &format!("{expected} at {}", server.name),
        TEST_TIMEOUT,
        || {
            let checks = server
                .request("GET", "/v1/health/node/agent", token, "")
                .json()?;
            let mut found = json!({});
            for check in checks.as_array().into_iter().flatten() {
                let service = check["ServiceName"].as_str().unwrap_or_default();
                if !service.is_empty() && (found[service].is_null() || check["Status"] != "passing")
                {
                    found[service] = check["Status"].clone();
                }
            }
            if found == *expected {
                Ok(())
            } else {
                Err(found.to_string())
            }
        },
    );
}

#[test]
#[ignore = "needs Consul"]
fn a_machine_is_switched_back_and_forth_with_one_configuration() {
    let consul = causeway_testkit::harness::consul();
    let dir = Dir::new("switch");
    let [management, of_node, of_services] = [1, 2, 3].map(super::secret);
    let [mut old, mut new] =
        ["old", "new"].map(|name| Node::new(name, "dc1", NodeKind::Server, &dir.0));
    let mut agent = Node::new("agent", "dc1", NodeKind::Agent, &dir.0);
    let configure = |node: &Node, mut config: Value| {
        node.set_identity(&mut config);
        config["bind_addr"] = json!("127.0.0.1");
        config["ports"]["serf_wan"] = json!(-1);
        config["encrypt"] = json!("pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s=");
        config["acl"]["enabled"] = json!(true);
        config["acl"]["default_policy"] = json!("deny");
        node.write_config(&config);
    };
    for server in [&old, &new] {
        configure(
            server,
            json!({"server": true, "bootstrap_expect": 1, "acl": {"tokens": {"master": management}}}),
        );
    }
    configure(
        &agent,
        json!({
            "retry_join": [format!("127.0.0.1:{}", old.serf), format!("127.0.0.1:{}", new.serf)], "retry_interval": "1s",
            "acl": {"enable_token_persistence": true},
            "service": {"name": "filed", "token": of_services, "check": {"ttl": "1h"}},
        }),
    );
    old.start_consul(&consul, "warn");
    new.start();
    agent.start_consul(&consul, "warn");

    let put = |at: &Node, token: &str, path: &str, body: Value| {
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        wait(path, TEST_TIMEOUT, || {
            at.request("PUT", path, token, &body).ok()
        });
    };
    for (secret, name, rules) in [
        (
            &of_node,
            "node",
            r#"node "agent" { policy = "write" } service_prefix "" { policy = "read" }"#,
        ),
        (
            &of_services,
            "services",
            r#"service_prefix "" { policy = "write" }"#,
        ),
    ] {
        put(
            &old,
            &management,
            "/v1/acl/policy",
            json!({"Name": name, "Rules": rules}),
        );
        put(
            &old,
            &management,
            "/v1/acl/token",
            json!({"SecretID": secret, "Policies": [{"Name": name}]}),
        );
    }
    put(
        &agent,
        &management,
        "/v1/agent/token/agent",
        json!({"Token": of_node}),
    );
    let register = |at: &Node, name: &str, check: Value| {
        put(
            at,
            &of_services,
            "/v1/agent/service/register",
            json!({"Name": name, "Port": 81, "Check": check}),
        );
    };
    let change =
        |at: &Node, path: &str| put(at, &of_services, &format!("/v1/agent/{path}"), Value::Null);
    for name in ["api", "paused", "slow"] {
        register(&agent, name, json!({"TTL": "1h"}));
    }
    // Consul saves no status for this check, and runs it first at some time within the hour.
    let probe =
        json!({"TCP": format!("127.0.0.1:{}", new.http), "Interval": "1h", "Status": "passing"});
    register(&agent, "probed", probe);
    for path in [
        "check/pass/service:api",
        "check/pass/service:filed",
        "check/pass/service:paused",
        "check/warn/service:slow",
        "service/maintenance/paused?enable=true",
    ] {
        change(&agent, path);
    }
    let health = json!({"api": "passing", "filed": "passing", "paused": "critical", "probed": "passing", "slow": "warning"});
    catalog_has(&old, &management, &health);

    new.wait_until_serving(&management);
    let from = format!("http://127.0.0.1:{}", old.http);
    let (code, output) = new.cli(&[
        "import",
        "-token",
        &management,
        "-from",
        &from,
        "-other-token",
        &management,
    ]);
    assert_eq!(code, Some(0), "{output}");

    agent.terminate();
    let data = agent.dir.join("data");
    let before = files(&data);
    agent.start();
    catalog_has(&new, &management, &health);
    register(&agent, "interim", json!({"TTL": "1h"}));
    agent.terminate();
    assert_eq!(files(&data), before);

    agent.start_consul(&consul, "warn");
    for name in ["probed", "slow"] {
        change(&agent, &format!("service/deregister/{name}"));
    }
    register(&agent, "later", json!({"TTL": "1h"}));
    change(&agent, "check/pass/service:later");
    // Consul 1.8 does not restore the status of a service in its configuration files.
    change(&agent, "check/pass/service:filed");
    let health =
        json!({"api": "passing", "filed": "passing", "paused": "critical", "later": "passing"});
    catalog_has(&old, &management, &health);

    agent.terminate();
    agent.start();
    catalog_has(&new, &management, &health);
}
