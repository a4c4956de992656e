//! Identity of agents: a name or node ID that is already in use, a new address, forced removal, and
//! rejoining without configured addresses.

use std::fs;

use causeway_testkit::harness::{Federation, Node, NodeKind, TEST_TIMEOUT, free_port, wait};
use serde_json::{Value, json};

use super::operator::run;

/// Port and status of a member, as this node lists it.
fn member(at: &Node, name: &str) -> Result<Option<(u64, u64)>, String> {
    let members = at.get("/v1/agent/members").json()?;
    let found: Vec<_> = members
        .as_array()
        .into_iter()
        .flatten()
        .filter(|m| m["Name"] == name)
        .collect();
    match found[..] {
        [] => Ok(None),
        [one] => Ok(Some((
            one["Port"].as_u64().unwrap_or(0),
            one["Status"].as_u64().unwrap_or(0),
        ))),
        _ => Err(format!("twice: {found:?}")),
    }
}

fn sees(at: &Node, name: &str, expected: Option<(u64, u64)>) {
    wait(
        &format!("{} to list {name} as {expected:?}", at.name),
        TEST_TIMEOUT,
        || match member(at, name)? {
            found if found == expected => Ok(()),
            found => Err(format!("{found:?}")),
        },
    );
}

/// Prepares another agent with this name and the configuration of the existing one.
pub(super) fn another(federation: &Federation, dir: &str, name: &str, more: &Value) -> Node {
    let mut node = Node::new(dir, "dc1", NodeKind::Agent, &federation.dir.0);
    node.name = name.to_owned();
    let mut config = federation.agent("dc1").config();
    config["node_name"] = json!(name);
    config["data_dir"] = json!(node.dir.join("data"));
    config["ports"] =
        json!({"serf_lan": node.serf, "http": node.http, "dns": node.dns, "server": node.rpc});
    config["retry_join"] = json!([format!(
        "127.0.0.1:{}",
        federation.node("dc1-server-1").serf
    )]);
    config
        .as_object_mut()
        .unwrap()
        .extend(more.as_object().cloned().unwrap_or_default());
    node.write_config(&config);
    node
}

#[test]
fn a_name_has_one_owner() {
    let federation = Federation::start("names", 1, 1);
    let server = federation.node("dc1-server-1");
    let owner = federation.agent("dc1");
    let port = u64::from(owner.serf);

    // A second agent with the same name is refused with the owner's address. The owner is not
    // affected.
    let mut second = another(&federation, "second", "dc1-agent", &json!({}));
    second.start();
    wait("the newcomer to be told", TEST_TIMEOUT, || {
        let log = second.log();
        let expected = format!("node name dc1-agent is already used by 127.0.0.1:{port}");
        if log.contains(&expected) {
            Ok(())
        } else {
            Err(log.lines().last().unwrap_or_default().to_owned())
        }
    });

    sees(server, "dc1-agent", Some((port, 1)));
    sees(owner, "dc1-agent", Some((port, 1)));
    sees(owner, "dc1-server-1", Some((server.serf.into(), 1)));
    second.kill();

    // A second agent with the node ID of a running one is refused, and the owner keeps its catalog
    // entry.
    let id = owner.get("/v1/agent/self").json().unwrap()["Config"]["NodeID"]
        .as_str()
        .unwrap()
        .to_owned();
    let mut thief = another(&federation, "thief", "thief", &json!({"node_id": id}));
    thief.start();
    wait("the thief to be told", TEST_TIMEOUT, || {
        let log = thief.log();
        let expected =
            format!("Member 'thief' has conflicting node ID '{id}' with member 'dc1-agent'");
        if log.contains(&expected) {
            Ok(())
        } else {
            Err(log.lines().last().unwrap_or_default().to_owned())
        }
    });

    for node in [server, owner] {
        sees(node, "thief", None);
        sees(node, "dc1-agent", Some((port, 1)));
    }
    let nodes = server.get("/v1/catalog/nodes").json().unwrap();
    let with_id: Vec<_> = nodes
        .as_array()
        .into_iter()
        .flatten()
        .filter(|n| n["ID"] == *id)
        .collect();
    assert!(
        with_id.len() == 1 && with_id[0]["Node"] == "dc1-agent",
        "{with_id:?}"
    );
}

#[test]
fn who_moves_is_found_and_who_is_dead_goes() {
    let mut federation = Federation::start("moves", 1, 1);
    let mut guest = another(&federation, "guest", "guest", &json!({}));
    guest.start();
    sees(
        federation.node("dc1-server-1"),
        "guest",
        Some((guest.serf.into(), 1)),
    );

    // Killed, and restarted with another address and no `retry_join`: it rejoins by its saved
    // members.
    wait("guest to note whom it knows", TEST_TIMEOUT, || {
        let noted =
            fs::read_to_string(guest.dir.join("data/serf/members")).map_err(|e| e.to_string())?;
        if noted.contains("dc1-server-1") {
            Ok(())
        } else {
            Err(noted)
        }
    });
    guest.kill();
    let mut config = guest.config();
    guest.serf = free_port();
    config["ports"]["serf_lan"] = json!(guest.serf);
    config.as_object_mut().unwrap().remove("retry_join");
    guest.write_config(&config);
    guest.start();
    for name in ["dc1-server-1", "dc1-agent"] {
        sees(federation.node(name), "guest", Some((guest.serf.into(), 1)));
    }
    sees(
        &guest,
        "dc1-agent",
        Some((federation.agent("dc1").serf.into(), 1)),
    );

    // A running member cannot be forced out; a failed one is removed everywhere.
    let server = federation.node("dc1-server-1");
    let (done, output) = run(server, "force-leave guest");
    assert!(done && output.contains("stays a member"), "{output}");
    sees(server, "guest", Some((guest.serf.into(), 1)));
    let (done, output) = run(server, "force-leave nobody");
    assert!(
        !done && output.contains("No node found with name 'nobody'"),
        "{output}"
    );

    guest.kill();
    sees(server, "guest", Some((guest.serf.into(), 4)));
    assert_eq!(
        run(server, "force-leave -prune guest"),
        (true, String::new())
    );
    for name in ["dc1-server-1", "dc1-agent"] {
        sees(federation.node(name), "guest", None);
    }
    wait("guest to leave the catalog", TEST_TIMEOUT, || {
        let nodes = federation
            .node("dc1-server-1")
            .get("/v1/catalog/nodes")
            .json()?;
        let there = nodes
            .as_array()
            .into_iter()
            .flatten()
            .any(|n| n["Node"] == "guest");
        if there {
            Err(nodes.to_string())
        } else {
            Ok(())
        }
    });

    // It stays removed, also on an agent that restarts.
    let agent = federation.node_mut("dc1-agent");
    agent.terminate();
    agent.start();
    let agent = federation.agent("dc1");
    sees(
        agent,
        "dc1-server-1",
        Some((federation.node("dc1-server-1").serf.into(), 1)),
    );
    assert_eq!(member(federation.agent("dc1"), "guest"), Ok(None));
}
