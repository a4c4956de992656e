//! Tests of the endpoints that register services and checks.

use super::*;

#[tokio::test]
async fn registrations_with_the_catalog() {
    let agent = Agent::new();
    let body = r#"{"Datacenter":"dc1","Node":"ext","Address":"192.0.2.1","NodeMeta":{"a":"b"},"Service":{"ID":"e1","Service":"exts","Tags":["t"]},"Check":{"CheckID":"service:e1","Name":"chk","ServiceID":"e1","Definition":{"TCP":"a:1","Interval":"5s"}},"SkipNodeUpdate":false}"#;
    assert_eq!(
        agent
            .request("PUT", "/v1/catalog/register", body)
            .await
            .text(),
        "true"
    );
    let request = agent.servers.registered.lock().unwrap().pop().unwrap();
    let check = &request.checks[0];
    assert_eq!(
        (
            check.node.as_str(),
            check.status.as_str(),
            check.r#type.as_str()
        ),
        ("ext", "critical", "tcp")
    );
    assert_eq!(
        (check.service_name.as_str(), check.service_tags.len()),
        ("exts", 1)
    );
    assert_eq!(request.node.unwrap().meta["a"], "b");
    let elsewhere = agent
        .request(
            "PUT",
            "/v1/catalog/register",
            r#"{"Datacenter":"dc9","Node":"x","Address":"1.1.1.1"}"#,
        )
        .await;
    assert_eq!(elsewhere.text(), "No path to datacenter");
}

#[tokio::test]
async fn services_and_checks_of_the_agent() {
    let agent = Agent::new();
    let body = r#"{"ID":"w","Name":"web","Port":90,"Address":"10.1.0.1","Check":{"TTL":"30s"}}"#;
    assert_eq!(
        agent
            .request("PUT", "/v1/agent/service/register", body)
            .await
            .code,
        StatusCode::OK
    );
    let w = r#"{"ID":"w","Service":"web","Tags":[],"Meta":{},"Port":90,"Address":"10.1.0.1","TaggedAddresses":{"lan_ipv4":{"Address":"10.1.0.1","Port":90},"wan_ipv4":{"Address":"10.1.0.1","Port":90}},"Weights":{"Passing":1,"Warning":1},"EnableTagOverride":false}"#;
    let listed = format!(
        "{{\"w\":{},\"Datacenter\":\"dc1\"}}}}",
        w.strip_suffix('}').unwrap()
    );
    assert_eq!(
        agent.request("GET", "/v1/agent/services", "").await.text(),
        listed
    );
    assert_eq!(
        agent
            .request("GET", "/v1/agent/services?filter=Service==web", "")
            .await
            .text(),
        listed
    );
    assert_eq!(
        agent
            .request("GET", "/v1/agent/services?filter=Service==x", "")
            .await
            .text(),
        "{}"
    );
    assert_eq!(
        agent.request("GET", "/v1/agent/checks", "").await.text(),
        r#"{"service:w":{"Node":"s1","CheckID":"service:w","Name":"Service 'web' check","Status":"critical","Notes":"","Output":"","ServiceID":"w","ServiceName":"web","ServiceTags":[],"Type":"ttl","Definition":{},"CreateIndex":0,"ModifyIndex":0}}"#
    );
    let answer = agent
        .request("GET", "/v1/agent/health/service/id/w", "")
        .await;
    assert_eq!(
        (answer.code.as_u16(), answer.header("x-consul-reason")),
        (503, "critical")
    );
    assert_eq!(
        agent
            .request("PUT", "/v1/agent/check/pass/service:w?note=ok", "")
            .await
            .code,
        StatusCode::OK
    );
    let run = agent
        .request("PUT", "/v1/agent/check/run/service:w", "")
        .await;
    assert_eq!(run.text(), r#"{"Status":"warning","Output":"hm"}"#);
    let answer = agent
        .request("GET", "/v1/agent/health/service/id/w", "")
        .await;
    let check = r#"{"Node":"s1","CheckID":"service:w","Name":"Service 'web' check","Status":"passing","Notes":"","Output":"ok","ServiceID":"w","ServiceName":"web","ServiceTags":null,"Type":"","Definition":{"Interval":"0s","Timeout":"0s","DeregisterCriticalServiceAfter":"0s","HTTP":"","Header":null,"Method":"","Body":"","TLSSkipVerify":false,"TCP":""},"CreateIndex":0,"ModifyIndex":0}"#;
    assert_eq!(
        answer.text(),
        format!("{{\"AggregatedStatus\":\"passing\",\"Service\":{w},\"Checks\":[{check}]}}")
    );
    assert_eq!(
        agent
            .request("GET", "/v1/agent/health/service/name/web?format=text", "")
            .await
            .text(),
        "passing"
    );
    agent
        .request("PUT", "/v1/agent/maintenance?enable=true&reason=x", "")
        .await;
    assert_eq!(
        agent
            .request("GET", "/v1/agent/health/service/id/w?format=text", "")
            .await
            .text(),
        "maintenance"
    );
    agent
        .request("PUT", "/v1/agent/maintenance?enable=false", "")
        .await;
    let answer = agent
        .request(
            "PUT",
            "/v1/agent/check/update/service:w",
            r#"{"Status":"warning","Output":"o"}"#,
        )
        .await;
    assert_eq!(answer.code, StatusCode::OK);
    assert_eq!(
        agent
            .request("GET", "/v1/agent/health/service/id/w", "")
            .await
            .code
            .as_u16(),
        429
    );
    assert_eq!(
        agent
            .request("PUT", "/v1/agent/service/deregister/w", "")
            .await
            .code,
        StatusCode::OK
    );
    assert_eq!(
        agent.request("GET", "/v1/agent/services", "").await.text(),
        "{}"
    );
    // Go's clients read this field of a proxy without checking that it exists.
    agent
        .request(
            "PUT",
            "/v1/agent/service/register",
            r#"{"Name":"p","Kind":"connect-proxy"}"#,
        )
        .await;
    assert!(agent.request("GET", "/v1/agent/services", "").await.json()["p"]["Proxy"].is_object());
}

#[tokio::test]
async fn a_service_is_watched_by_its_hash() {
    let agent = Agent::new();
    agent
        .request(
            "PUT",
            "/v1/agent/service/register",
            r#"{"Name":"web","Port":1}"#,
        )
        .await;
    let first = agent.request("GET", "/v1/agent/service/web", "").await;
    let hash = first.header("x-consul-contenthash").to_owned();
    assert!(
        !hash.is_empty() && first.json()["ContentHash"].as_str() == Some(hash.as_str()),
        "{hash}"
    );
    let path = format!("/v1/agent/service/web?hash={hash}&wait=600s");
    let watch = agent.request("GET", &path, "");
    let change = async {
        agent.registry.change(|local| {
            let service = local.services.get_mut("web").map(Arc::make_mut).unwrap();
            service.service.port = 2;
        });
    };
    let (second, ()) = tokio::time::timeout(TEST_TIMEOUT, futures::future::join(watch, change))
        .await
        .unwrap();
    assert_eq!(second.json()["Port"], 2);
    let unchanged = agent
        .request(
            "GET",
            &format!(
                "/v1/agent/service/web?hash={}&wait=10ms",
                second.header("x-consul-contenthash")
            ),
            "",
        )
        .await;
    assert_eq!(unchanged.json()["Port"], 2);
}
