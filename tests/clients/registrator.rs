//! Registration over HTTP as by registrators: the running containers are registered again and
//! again, and others removed by comparison with the agent's list.

use std::collections::BTreeSet;

use causeway_testkit::harness::{Node, TEST_TIMEOUT, wait};
use causeway_testkit::subject::Subject;
use hickory_proto::rr::RecordType;
use serde_json::{Value, json};

/// A container with a published port.
struct Container {
    id: &'static str,
    port: u16,
    tags: &'static [&'static str],
}

fn service_id(container: &Container) -> String {
    // host:container:port, the ID format of gliderlabs/registrator.
    format!("box:{}:80", container.id)
}

fn register(agent: &Node, container: &Container) {
    let body = json!({
        "ID": service_id(container), "Name": "shop", "Port": container.port, "Address": "10.7.0.1", "Tags": container.tags,
        "Meta": {"container": container.id}, "EnableTagOverride": false,
        "Check": {"TTL": "60s", "DeregisterCriticalServiceAfter": "10m"},
    });
    assert_eq!(
        agent
            .put("/v1/agent/service/register", &body.to_string())
            .code,
        200
    );
}

fn pass(agent: &Node, container: &Container) {
    let id = service_id(container);
    assert_eq!(
        agent
            .put(&format!("/v1/agent/check/pass/service:{id}"), "")
            .code,
        200,
        "{id}"
    );
}

/// One round of a registrator: registers running containers, and deregisters its others.
fn turn(agent: &Node, running: &[Container]) {
    let known = agent.get("/v1/agent/services").json().unwrap();
    let expected: BTreeSet<String> = running.iter().map(service_id).collect();
    for id in known
        .as_object()
        .unwrap()
        .keys()
        .filter(|id| id.starts_with("box:") && !expected.contains(*id))
    {
        assert_eq!(
            agent
                .put(&format!("/v1/agent/service/deregister/{id}"), "")
                .code,
            200
        );
    }
    for container in running {
        register(agent, container);
        pass(agent, container);
    }
}

fn healthy(agent: &Node) -> Result<Vec<(u64, Value)>, String> {
    let found = agent.get("/v1/health/service/shop?passing").json()?;
    let mut found: Vec<_> = found
        .as_array()
        .ok_or("no list")?
        .iter()
        .map(|row| {
            (
                row["Service"]["Port"].as_u64().unwrap_or(0),
                row["Service"]["Tags"].clone(),
            )
        })
        .collect();
    found.sort_by_key(|(port, _)| *port);
    Ok(found)
}

fn become_so(agent: &Node, what: &str, expected: &[(u64, Value)]) {
    wait(what, TEST_TIMEOUT, || {
        let found = healthy(agent)?;
        if found == expected {
            Ok(())
        } else {
            Err(format!("{found:?}"))
        }
    });
}

#[test]
fn containers_come_and_go() {
    let subject = Subject::start("registrator");
    let agent = subject.node("agent");
    let server = subject.node("server");
    turn(
        agent,
        &[
            Container {
                id: "a",
                port: 32_001,
                tags: &["v1"],
            },
            Container {
                id: "b",
                port: 32_002,
                tags: &[],
            },
        ],
    );
    become_so(
        server,
        "both are found",
        &[(32_001, json!(["v1"])), (32_002, json!([]))],
    );

    // Repeated registrations change nothing: no index moves, and TTL checks keep their state.
    let before = server.get("/v1/health/service/shop?consistent").index();
    for _ in 0..3 {
        turn(
            agent,
            &[
                Container {
                    id: "a",
                    port: 32_001,
                    tags: &["v1"],
                },
                Container {
                    id: "b",
                    port: 32_002,
                    tags: &[],
                },
            ],
        );
    }

    let flagged = json!({"Name": "marker", "Port": 1}).to_string();
    assert_eq!(agent.put("/v1/agent/service/register", &flagged).code, 200);
    wait("what was registered behind it", TEST_TIMEOUT, || {
        let found = server.get("/v1/catalog/service/marker?consistent").json()?;
        if found.as_array().is_some_and(|f| !f.is_empty()) {
            Ok(())
        } else {
            Err("not yet".into())
        }
    });

    become_so(
        server,
        "both still are",
        &[(32_001, json!(["v1"])), (32_002, json!([]))],
    );
    let after = server.get("/v1/health/service/shop?consistent").index();
    if subject.consul {
        // Consul resets the check with each registration: critical, then passing.
        assert!(after >= before);
    } else {
        assert_eq!(
            after, before,
            "a registration that changes nothing is no change"
        );
    }

    // One container restarts with the same name, another port and other tags; the other one is
    // gone.
    turn(
        agent,
        &[Container {
            id: "a",
            port: 32_009,
            tags: &["v2", "canary"],
        }],
    );
    become_so(
        server,
        "the new port alone",
        &[(32_009, json!(["v2", "canary"]))],
    );
    wait("DNS knows it", TEST_TIMEOUT, || {
        let ports = agent
            .dig("canary.shop.service.consul.", RecordType::SRV)?
            .ports();
        if ports == [32_009] {
            Ok(())
        } else {
            Err(format!("{ports:?}"))
        }
    });

    // Deregistration is idempotent.
    assert_eq!(
        agent.put("/v1/agent/service/deregister/box:b:80", "").code,
        200
    );

    // A failed check: not returned as healthy any more, but still registered.
    assert_eq!(
        agent
            .put("/v1/agent/check/fail/service:box:a:80?note=oom", "")
            .code,
        200
    );
    become_so(server, "none is well", &[]);
    let known = agent.get("/v1/agent/health/service/id/box:a:80");
    assert_eq!(known.code, 503, "{}", known.text());
    turn(agent, &[]);
    wait("none is known", TEST_TIMEOUT, || {
        let services = server.get("/v1/catalog/services?consistent").json()?;
        if services.get("shop").is_none() {
            Ok(())
        } else {
            Err(services.to_string())
        }
    });
}
