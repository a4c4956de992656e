//! Tests that the typed documents of clients read what the handlers write with other types.

use std::collections::BTreeMap;

use causeway_api::documents::agent::{AgentSelf, FiredEvent, Member};
use causeway_api::documents::catalog::Check;
use causeway_proto::member::{MemberStatus, tag};
use serde::de::DeserializeOwned;

use super::Agent;

async fn read<T: DeserializeOwned>(agent: &Agent, method: &str, path: &str) -> T {
    serde_json::from_value(agent.request(method, path, "").await.json()).unwrap()
}

#[tokio::test]
async fn the_agent_and_its_members_are_read_back() {
    let agent = Agent::new();
    let own: AgentSelf = read(&agent, "GET", "/v1/agent/self").await;
    assert_eq!(
        (
            own.config.node_name.as_str(),
            own.stats["consul"]["leader"].as_str()
        ),
        ("s1", "true")
    );

    let members: Vec<Member> = read(&agent, "GET", "/v1/agent/members").await;
    assert_eq!(
        (members[0].tag(tag::ROLE), members[0].status()),
        ("consul", Some(MemberStatus::Alive))
    );

    let event: FiredEvent = read(&agent, "PUT", "/v1/event/fire/deploy").await;
    assert!(causeway_util::uuid::is_valid(&event.id), "{event:?}");
}

#[tokio::test]
async fn checks_of_the_agent_are_read_back() {
    let agent = Agent::new();
    agent
        .request(
            "PUT",
            "/v1/agent/check/register",
            r#"{"Name": "disk", "TTL": "5s"}"#,
        )
        .await;
    let checks: BTreeMap<String, Check> = read(&agent, "GET", "/v1/agent/checks").await;
    assert_eq!(checks["disk"].check_id, "disk");
}
