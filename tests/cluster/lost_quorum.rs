//! Recovery from a lost quorum: two of three servers are lost, `raft/peers.json` makes the third
//! one the leader with all its data, and two new servers join it.

use std::fs;

use causeway_testkit::harness::{
    Federation, Node, NodeKind, TEST_TIMEOUT, wait, wait_for_exit, wait_for_log,
};
use serde_json::{Value, json};

fn voters(at: &Node) -> Result<Vec<String>, String> {
    let servers = at.get("/v1/operator/raft/configuration?stale").json()?;
    let servers = servers["Servers"]
        .as_array()
        .cloned()
        .ok_or_else(|| servers.to_string())?;
    let mut names: Vec<String> = servers
        .iter()
        .filter(|s| s["Voter"] == true)
        .map(|s| s["Node"].as_str().unwrap_or("").to_owned())
        .collect();
    names.sort();
    Ok(names)
}

/// Starts the server with this `peers.json`, expects it to refuse, and returns its log.
fn refused(node: &mut Node, text: &str) -> String {
    let file = node.dir.join("data/raft/peers.json");
    fs::write(&file, text).unwrap();
    node.start();
    let child = node.child.as_mut().unwrap();
    let status = wait_for_exit("the server to refuse its start", child);
    assert_eq!(status.code(), Some(1));
    node.child = None;
    assert_eq!(
        fs::read_to_string(&file).unwrap(),
        text,
        "what was refused is still there"
    );
    node.log()
}

#[test]
fn one_of_three_is_recovered_and_grown_again() {
    let mut federation = Federation::prepare("lostquorum", 1, 3);
    federation.configure(|node| match node.role {
        NodeKind::Server => json!({"autopilot": {"server_stabilization_time": "1s"}}),
        _ => json!({}),
    });
    federation.nodes.iter_mut().for_each(Node::start);
    federation.settle();
    for i in 0..50 {
        federation
            .agent("dc1")
            .put(&format!("/v1/kv/kept/{i}"), &format!("value {i}"))
            .ok()
            .unwrap();
    }
    let survivor = federation.node("dc1-server-2");

    // A write is acknowledged once two servers have it, and the survivor need not be one of them.
    wait("the survivor to have all writes", TEST_TIMEOUT, || {
        survivor.get("/v1/kv/kept/49?stale&raw").ok().map(|_| ())
    });
    let id = survivor.get("/v1/agent/self").json().unwrap()["Config"]["NodeID"]
        .as_str()
        .unwrap()
        .to_owned();
    let address = format!("127.0.0.1:{}", survivor.rpc);
    let lost = format!("127.0.0.1:{}", federation.node("dc1-server-1").rpc);

    for name in ["dc1-server-1", "dc1-server-2", "dc1-server-3"] {
        federation.node_mut(name).kill();
    }
    for name in ["dc1-server-1", "dc1-server-3"] {
        fs::remove_dir_all(federation.node(name).dir.join("data")).unwrap();
    }

    // Invalid files are refused and change nothing.
    let survivor = federation.node_mut("dc1-server-2");
    for (text, expected) in [
        ("[", "it is not JSON"),
        (r#"["127.0.0.1"]"#, "is not an address with a port"),
        (&json!([lost]).to_string(), "it does not name this server"),
        (
            &json!([{"id": id, "address": address}, {"id": "nobody", "address": "127.0.0.1:1"}])
                .to_string(),
            "it names nobody",
        ),
        (
            &json!([{"id": id, "address": address, "non_voter": true}]).to_string(),
            "votes",
        ),
    ] {
        let output = refused(survivor, text);
        assert!(
            output.contains("peers.json") && output.contains(expected),
            "{text}: {output}"
        );
    }

    // Without the file the server waits for a quorum and answers stale reads only.
    let file = survivor.dir.join("data/raft/peers.json");
    fs::remove_file(&file).unwrap();
    survivor.start();
    wait("the survivor to answer", TEST_TIMEOUT, || {
        survivor.get("/v1/kv/kept/0?stale&raw").ok().map(|_| ())
    });
    assert_eq!(
        survivor.put("/v1/kv/kept/50", "alone").code,
        500,
        "one of three is no quorum"
    );

    survivor.kill();

    fs::write(
        &file,
        json!([{"id": id, "address": address, "non_voter": false}]).to_string(),
    )
    .unwrap();
    survivor.start();
    wait("the survivor to lead", TEST_TIMEOUT, || {
        survivor.put("/v1/kv/kept/50", "value 50").ok().map(|_| ())
    });
    assert!(!file.exists(), "the file is gone once it was taken up");
    wait_for_log("recovering the Raft configuration", || survivor.log());
    for i in 0..=50 {
        assert_eq!(
            survivor.get(&format!("/v1/kv/kept/{i}?raw")).text(),
            format!("value {i}")
        );
    }
    assert_eq!(voters(survivor), Ok(vec!["dc1-server-2".to_owned()]));

    // New servers with the former names.
    for name in ["dc1-server-1", "dc1-server-3"] {
        federation.node_mut(name).start();
    }
    let all: Vec<String> = (1..=3).map(|i| format!("dc1-server-{i}")).collect();
    wait("three voters", TEST_TIMEOUT, || {
        match voters(federation.node("dc1-server-2"))? {
            found if found == all => Ok(()),
            found => Err(format!("{found:?}")),
        }
    });

    wait("the third to have all", TEST_TIMEOUT, || {
        match federation
            .node("dc1-server-3")
            .get("/v1/kv/kept/50?stale&raw")
            .text()
        {
            value if value == "value 50" => Ok(()),
            other => Err(other),
        }
    });

    // Recovers again, with the older format of the file and another server: any of them can be
    // used.
    for name in ["dc1-server-1", "dc1-server-2", "dc1-server-3"] {
        federation.node_mut(name).kill();
    }
    let third = federation.node_mut("dc1-server-3");
    fs::write(
        third.dir.join("data/raft/peers.json"),
        json!([format!("127.0.0.1:{}", third.rpc)]).to_string(),
    )
    .unwrap();
    third.start();
    wait("the third to lead", TEST_TIMEOUT, || {
        third.put("/v1/kv/kept/51", "value 51").ok().map(|_| ())
    });
    let found: Value = third.get("/v1/kv/kept/?keys").json().unwrap();
    assert_eq!(found.as_array().map(Vec::len), Some(52));
}
