//! Read-your-writes: an agent's HTTP and DNS interfaces show a registration as soon as it has been
//! acknowledged.

use causeway_testkit::harness::{Federation, Node};
use hickory_proto::rr::RecordType;
use serde_json::{Value, json};

/// Number of passing instances by catalog, health endpoint and DNS.
fn seen(agent: &Node, service: &str) -> [usize; 3] {
    let listed = |path: &str| -> usize {
        agent
            .get(path)
            .ok()
            .unwrap()
            .json()
            .unwrap()
            .as_array()
            .map_or(0, Vec::len)
    };
    let catalog = listed(&format!("/v1/catalog/service/{service}"));
    let health = listed(&format!("/v1/health/service/{service}?passing"));
    let dns = agent
        .lookup(&format!("{service}.service.consul"), RecordType::SRV)
        .ports()
        .len();
    [catalog, health, dns]
}

fn put(agent: &Node, path: &str, body: &Value) {
    agent.put(path, &body.to_string()).ok().unwrap();
}

#[test]
fn a_client_finds_what_it_registered_as_soon_as_it_is_answered() {
    let mut federation = Federation::prepare("own-writes", 1, 3);
    // Consul's default multiplier: a pause of a busy machine must not trigger an election.
    federation.configure(|_| json!({"performance": {"raft_multiplier": 5}}));
    federation.nodes.iter_mut().for_each(Node::start_quietly);
    federation.settle();
    let agent = federation.agent("dc1");
    for i in 0..10 {
        let service = format!("own-{i}");
        // Every other name was queried before, so that a cached negative answer would show.
        if i % 2 == 0 {
            assert_eq!(
                seen(agent, &service),
                [0, 0, 0],
                "{service} before it is there"
            );
        }
        let check = json!({"CheckID": service, "TTL": "600s", "Status": "passing"});
        put(
            agent,
            "/v1/agent/service/register",
            &json!({"Name": service, "Port": 80, "Check": check}),
        );
        assert_eq!(seen(agent, &service), [1, 1, 1], "{service} is registered");
        put(
            agent,
            &format!("/v1/agent/check/fail/{service}"),
            &Value::Null,
        );
        assert_eq!(seen(agent, &service), [1, 0, 0], "{service} is critical");
        put(
            agent,
            &format!("/v1/agent/check/pass/{service}"),
            &Value::Null,
        );
        assert_eq!(seen(agent, &service), [1, 1, 1], "{service} passes again");
        put(
            agent,
            &format!("/v1/agent/service/maintenance/{service}?enable=true"),
            &Value::Null,
        );
        assert_eq!(
            seen(agent, &service),
            [1, 0, 0],
            "{service} is in maintenance"
        );
        put(
            agent,
            &format!("/v1/agent/service/maintenance/{service}?enable=false"),
            &Value::Null,
        );
        let extra =
            json!({"Name": format!("{service}-extra"), "ServiceID": service, "TTL": "600s"});
        put(agent, "/v1/agent/check/register", &extra);
        assert_eq!(
            seen(agent, &service),
            [1, 0, 0],
            "{service} has a check that says nothing yet"
        );
        put(
            agent,
            &format!("/v1/agent/check/deregister/{service}-extra"),
            &Value::Null,
        );
        assert_eq!(seen(agent, &service), [1, 1, 1], "{service} has it no more");
        if i % 3 == 0 {
            put(
                agent,
                &format!("/v1/agent/service/deregister/{service}"),
                &Value::Null,
            );
            assert_eq!(
                seen(agent, &service),
                [0, 0, 0],
                "{service} is deregistered"
            );
        }
    }

    put(agent, "/v1/agent/maintenance?enable=true", &Value::Null);
    assert_eq!(
        seen(agent, "own-1"),
        [1, 0, 0],
        "the node is in maintenance"
    );
    put(agent, "/v1/agent/maintenance?enable=false", &Value::Null);
    assert_eq!(seen(agent, "own-1"), [1, 1, 1], "and out of it");
}

#[test]
fn a_service_that_the_agent_shows_can_be_registered_again() {
    const REGISTER: &str = "/v1/agent/service/register";
    let federation = Federation::start("write-back", 1, 1);
    let agent = federation.agent("dc1");
    put(agent, REGISTER, &json!({"Name": "web", "Port": 80}));
    let read = || agent.get("/v1/agent/service/web").json().unwrap();

    let mut service = read();
    assert_eq!(service["Datacenter"], "dc1");
    service["Name"] = service.as_object_mut().unwrap().remove("Service").unwrap();
    service["Tags"] = json!(["new"]);
    put(agent, REGISTER, &service);
    assert_eq!(read()["Tags"], json!(["new"]));

    service["Datacenter"] = json!("dc2");
    assert_eq!(agent.put(REGISTER, &service.to_string()).code, 400);
}
