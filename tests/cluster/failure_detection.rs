//! Failure detection among thirty real agents: no false failure while all run; a killed agent is
//! marked as failed by all others and removed from DNS. The row `failure` of `benches/site`
//! measures the time, and the simulation of gossip has larger pools.
//!
//! ```text
//! MINUTES=60 cargo test --test cluster -- failure_detection --nocapture      an hour without a false failure; short in `.ci/system`
//! ```

use std::time::{Duration, Instant};

use causeway_testkit::harness::{self, Federation, Node, NodeKind, TEST_TIMEOUT, wait};
use hickory_proto::rr::RecordType;
use serde_json::json;

const NODES: usize = 30;
const VICTIMS: usize = 3;

/// Status of a member as this node lists it: 1 alive, 4 failed.
fn listed(at: &Node, name: &str) -> Option<u64> {
    let members = at.get("/v1/agent/members").json().ok()?;
    members.as_array()?.iter().find(|m| m["Name"] == name)?["Status"].as_u64()
}

/// Log lines about failures, on all nodes.
fn accused(federation: &Federation) -> Vec<String> {
    let is_failure = |line: &&str| {
        line.contains("member failed") || line.contains("false report that this node failed")
    };
    let failures_logged_by = |node: &Node| {
        node.log()
            .lines()
            .filter(is_failure)
            .map(|line| format!("{}: {line}", node.name))
            .collect::<Vec<_>>()
    };
    federation
        .nodes
        .iter()
        .flat_map(failures_logged_by)
        .collect()
}

#[test]
fn none_is_taken_for_dead_and_a_death_is_known_by_all_and_out_of_dns() {
    let mut federation = Federation::prepare("thirty", 1, 1);
    let pattern = federation.agent("dc1").config();
    let server = federation.node("dc1-server-1").serf;
    for n in 2..NODES {
        let node = Node::new(
            &format!("agent-{n}"),
            "dc1",
            NodeKind::Agent,
            &federation.dir.0,
        );
        let mut config = pattern.clone();
        node.set_identity(&mut config);
        config["retry_join"] = json!([format!("127.0.0.1:{server}")]);
        config["services"] = json!([{"name": format!("of-{n}"), "port": 1000 + n}]);
        node.write_config(&config);
        federation.nodes.push(node);
    }

    federation
        .nodes
        .iter_mut()
        .for_each(|node| node.launch("info"));
    for node in &federation.nodes {
        wait(&format!("{} to see all", node.name), TEST_TIMEOUT, || {
            let members = node.get("/v1/agent/members").json()?;
            let alive = members
                .as_array()
                .map_or(0, |m| m.iter().filter(|m| m["Status"] == 1).count());
            if alive == NODES {
                Ok(())
            } else {
                Err(format!("{alive} of {NODES}"))
            }
        });
    }

    let dns = |federation: &Federation, n: usize| {
        let answer = federation
            .node("dc1-server-1")
            .dig(&format!("of-{n}.service.consul."), RecordType::SRV)?;
        Ok::<_, String>(answer.ports() == [1000 + n as u16])
    };
    for n in 2..2 + VICTIMS {
        wait(&format!("of-{n} in DNS"), TEST_TIMEOUT, || {
            dns(&federation, n)?.then_some(()).ok_or("not yet".into())
        });
    }

    let minutes = std::env::var("MINUTES")
        .ok()
        .and_then(|text| text.parse::<u64>().ok());
    let began = Instant::now();
    let length = minutes.map_or(Duration::from_secs(5), |n| Duration::from_secs(60 * n));
    // Reports from the time of joining do not count.
    let before = accused(&federation).len();
    let mut reports = before;
    while began.elapsed() < length {
        let wrong = accused(&federation);
        for line in wrong.iter().skip(reports) {
            println!("after {:?}: {line}", began.elapsed());
        }
        reports = wrong.len().max(reports);
        harness::pace_until(Instant::now() + Duration::from_secs(1));
    }

    println!(
        "{NODES} agents for {length:?}: {} words about deaths, and none died",
        reports - before
    );
    assert_eq!(reports, before, "who lived was taken for dead");

    for n in 2..2 + VICTIMS {
        let name = format!("agent-{n}");
        federation.node_mut(&name).kill();
        let mut named = true;
        let mut unaware: Vec<usize> = (0..federation.nodes.len())
            .filter(|i| federation.nodes[*i].child.is_some())
            .collect();
        wait(&format!("all to know of {name}"), TEST_TIMEOUT, || {
            while unaware
                .last()
                .is_some_and(|i| listed(&federation.nodes[*i], &name) == Some(4))
            {
                unaware.pop();
            }
            named = named && dns(&federation, n)?;
            if unaware.is_empty() && !named {
                Ok(())
            } else {
                Err(format!("up to {} do not, DNS: {named}", unaware.len()))
            }
        });
    }

    // Control: the log lines that were not there above.
    wait(
        "the failures in the logs",
        TEST_TIMEOUT,
        || match accused(&federation).len() {
            n if n > reports => Ok(()),
            n => Err(format!("{n} lines, {reports} before")),
        },
    );
    let dead: Vec<String> = (2..2 + VICTIMS).map(|n| format!("agent-{n}")).collect();
    for node in federation.nodes.iter().filter(|n| n.child.is_some()) {
        let members = node.get("/v1/agent/members").json().unwrap();
        let wrong: Vec<_> = members
            .as_array()
            .into_iter()
            .flatten()
            .filter(|m| {
                m["Status"]
                    != if dead.iter().any(|name| m["Name"] == **name) {
                        4
                    } else {
                        1
                    }
            })
            .collect();
        assert!(wrong.is_empty(), "{} lists {wrong:?}", node.name);
    }
}
