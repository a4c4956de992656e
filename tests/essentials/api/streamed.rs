//! Blocking health queries take their instances from views, and respond as the servers would.

use causeway_testkit::deployment::Deployment;
use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use serde_json::json;

const BACKEND: &str = "x-consul-query-backend";

#[test]
fn blocking_health_queries_from_views_equal_those_of_the_servers() {
    let deployment = Deployment::shared();
    let (agent, root) = (deployment.agent("dc1"), deployment.token("dc1"));
    let register = |node: &str, port: u16| {
        let tag = if node == "d" { "other" } else { "Ü" };
        let body = json!({
            "Node": format!("streamed-{node}"), "Address": "192.0.2.1",
            "Service": { "Service": "api-streamed", "Port": port, "Tags": [tag] },
        });
        wait("a registration", TEST_TIMEOUT, || {
            agent
                .put("/v1/catalog/register", &root, &body.to_string())
                .ok()
        });
    };
    let nodes = ["a", "B", "c", "d", "E", "f"];
    for node in nodes {
        register(node, 1);
    }
    let token = |nodes: &str| {
        deployment.create_token(&format!(
            r#"service "api-streamed" {{ policy = "read" }} node_prefix "{nodes}" {{ policy = "read" }}"#
        ))
    };
    let (reader, narrow) = (token(""), token("streamed-a"));
    let path = "/v1/health/service/api-streamed?dc=dc1&tag=%C3%BC";

    let mut port = 1;
    for watcher in [agent, deployment.agent("dc2")] {
        let get = |token: &str, more: &str| {
            wait("a response", TEST_TIMEOUT, || {
                watcher.get(&format!("{path}{more}"), token).ok()
            })
        };
        // On a busy machine a view may be late. The servers then answer, which must be right too.
        wait("a response from a view", TEST_TIMEOUT, || {
            let before = get(&reader.secret, "").index();
            for _ in 0..2 {
                port += 1;
                register("c", port);
            }
            let watched = get(&reader.secret, &format!("&index={before}"));
            let read = get(&reader.secret, "");
            assert_eq!(watched.index(), read.index());
            assert_eq!(watched.json().unwrap()[2]["Service"]["Port"], port);
            // Virtual addresses in dc2 depend on what its agent has found out so far.
            if watcher.datacenter == "dc1" {
                assert_eq!(watched.text(), read.text());
            }
            let unchanged = get(
                &reader.secret,
                &format!("&index={}&wait=10ms", read.index()),
            );
            assert_eq!(unchanged.index(), read.index());
            match watched.header(BACKEND) {
                Some("streaming") => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });

        let part = get(&narrow.secret, "&index=1");
        assert_eq!(part.json().unwrap().as_array().unwrap().len(), 1);
        assert_eq!(
            part.header("x-consul-results-filtered-by-acls"),
            Some("true")
        );
    }

    wait("the deletion of the token", TEST_TIMEOUT, || {
        let token = format!("/v1/acl/token/{}", reader.accessor);
        agent.http("DELETE", &token, &root, "").ok()
    });
    let code = wait("a response of a leader", TEST_TIMEOUT, || {
        match agent.get(&format!("{path}&index=1"), &reader.secret) {
            answer if answer.code >= 500 => Err(answer.text()),
            answer => Ok(answer.code),
        }
    });
    assert_eq!(code, 403);
    for node in nodes {
        let body = json!({ "Node": format!("streamed-{node}") }).to_string();
        wait("a deregistration", TEST_TIMEOUT, || {
            agent.put("/v1/catalog/deregister", &root, &body).ok()
        });
    }
}
