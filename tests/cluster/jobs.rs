//! Background jobs of an agent: names, states and queue limits, by HTTP and on the command line.

use std::process::Command;

use causeway_testkit::harness::{Federation, Node, TEST_TIMEOUT, causeway, wait};
use serde_json::{Value, json};

fn job(node: &Node, name: &str) -> Result<Value, String> {
    let all = node.get("/v1/operator/jobs").json()?;
    let found = all
        .as_array()
        .into_iter()
        .flatten()
        .find(|job| job["Name"] == name)
        .cloned();
    found.ok_or_else(|| format!("no {name} among {all}"))
}

#[test]
fn jobs_are_listed() {
    let mut federation = Federation::prepare("jobs", 1, 3);
    // Consul's default multiplier: a pause of a busy machine must not trigger an election.
    federation.configure(
        |_| json!({"raft_snapshot_threshold": 40, "performance": {"raft_multiplier": 5}}),
    );
    federation.nodes.iter_mut().for_each(Node::start);
    federation.settle();
    let leader = federation.leader("dc1");

    // Duties run on the leader, are idle on followers and absent on agents.
    for node in federation
        .nodes
        .iter()
        .filter(|n| n.name.contains("server"))
    {
        let state = if node.name == leader {
            "running"
        } else {
            "idle"
        };
        for name in [
            "autopilot",
            "session-expiry",
            "tombstones",
            "catalog-reconcile",
            "raft-membership",
            "key-replication",
            "exports-agreement",
        ] {
            wait(
                &format!("{name} of {} to be {state}", node.name),
                TEST_TIMEOUT,
                || match job(node, name)? {
                    job if job["State"] == state => Ok(()),
                    job => Err(job.to_string()),
                },
            );
        }
    }
    assert!(job(federation.agent("dc1"), "autopilot").is_err());
    wait("autopilot to have run", TEST_TIMEOUT, || {
        let job = job(federation.node(&leader), "autopilot")?;
        if job["Runs"].as_u64() > Some(1) && job["LastRunMs"].as_u64() < Some(10_000) {
            Ok(())
        } else {
            Err(job.to_string())
        }
    });

    // Work in progress is reported: a session with a TTL, a compacted log, a check that runs.
    let agent = federation.agent("dc1");
    agent
        .put("/v1/session/create", r#"{"TTL": "600s"}"#)
        .ok()
        .unwrap();
    agent
        .put(
            "/v1/agent/check/register",
            r#"{"Name": "c", "Args": ["true"], "Interval": "1s"}"#,
        )
        .ok()
        .unwrap();
    for i in 0..60 {
        agent.put(&format!("/v1/kv/{i}"), "x").ok().unwrap();
    }
    wait("work to show", TEST_TIMEOUT, || {
        let leader = federation.node(&leader);
        let seen = (
            job(leader, "session-expiry")?,
            job(leader, "raft-snapshots")?,
            job(agent, "checks")?,
        );
        let done = seen.0["Queue"] == 1
            && seen.1["Runs"].as_u64() > Some(0)
            && seen.2["Runs"].as_u64() > Some(0);
        if done {
            Ok(())
        } else {
            Err(format!("{seen:?}"))
        }
    });

    let views = job(agent, "views").unwrap();
    assert_eq!(
        (&views["State"], &views["Bound"]),
        (&json!("running"), &json!(32_768)),
        "{views}"
    );

    let out = Command::new(causeway())
        .args([
            "operator",
            "jobs",
            &format!("-http-addr=127.0.0.1:{}", agent.http),
        ])
        .output()
        .expect("the executable runs");
    let text = String::from_utf8_lossy(&out.stdout).into_owned();
    assert!(out.status.success(), "{out:?}");

    let head: Vec<&str> = text
        .lines()
        .next()
        .unwrap_or_default()
        .split_whitespace()
        .collect();
    assert_eq!(
        head,
        [
            "Job", "State", "Runs", "Failures", "Last", "run", "Queue", "Last", "error"
        ]
    );
    assert!(
        text.lines()
            .any(|line| line.starts_with("anti-entropy  running")),
        "{text}"
    );

    // Failures are reported with their reason.
    for node in federation
        .nodes
        .iter_mut()
        .filter(|n| n.name.contains("server"))
    {
        node.kill();
    }
    let agent = federation.agent("dc1");
    agent
        .put("/v1/agent/service/register", r#"{"Name": "late"}"#)
        .ok()
        .unwrap();
    wait("anti-entropy to fail", TEST_TIMEOUT, || {
        let job = job(agent, "anti-entropy")?;
        let failed = job["Failures"].as_u64() > Some(0)
            && !job["LastError"].as_str().unwrap_or_default().is_empty();
        if failed { Ok(()) } else { Err(job.to_string()) }
    });
}
