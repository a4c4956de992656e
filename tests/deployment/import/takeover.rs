//! An agent that is started on a Consul agent's data directory takes its registrations over, and
//! changes none of its files.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use causeway_testkit::harness::{Dir, Node, NodeKind, TEST_TIMEOUT, wait};
use serde_json::{Value, json};

use crate::fixture::Deployment;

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
