//! Tests of the API from outside: recorded responses of Consul 1.8.7, and refusals.
#![allow(
    clippy::disallowed_methods,
    reason = "tests use sockets, tasks and clocks"
)]

mod access_control;
mod datacenters;
mod documents;
mod registration;
mod sockets;
mod stale;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use causeway_api::render::{NodeJson, Rendering, ServiceJson, ServiceNodeJson};
use causeway_proto::access::{TokenKind, Tokens};
use causeway_proto::channel::Channel;
use causeway_proto::meta::Consistency;
use causeway_proto::rejection::Reason;
use http::{HeaderMap, HeaderValue, Request, StatusCode};
use http_body_util::{BodyExt, Full};
use serde_json::{Value, json};

use super::Api;
use super::testing::{FakeMembers, FakeRegistry, SESSION, Servers, context, ext_service};
use crate::TEST_TIMEOUT;

type Body = Full<Bytes>;

/// The recovery token of [`Agent::with_acls`].
const RECOVERY: &str = "mend";

struct Agent {
    router: Api,
    servers: Servers,
    registry: Arc<FakeRegistry>,
}

struct Answer {
    code: StatusCode,
    headers: HeaderMap,
    body: Vec<u8>,
}

impl Answer {
    fn text(&self) -> &str {
        std::str::from_utf8(&self.body).unwrap()
    }
    fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|e| panic!("{e}: {}", self.text()))
    }
    fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |v| v.to_str().unwrap())
    }
}

impl Agent {
    fn new() -> Self {
        let servers = Servers::new();
        let (context, registry) = context(&servers);
        Self {
            router: Api::new(context),
            servers,
            registry,
        }
    }

    /// An agent with access control.
    fn with_acls() -> Self {
        let servers = Servers::new();
        let (mut context, registry) = context(&servers);
        let tokens = Tokens::default();
        tokens.set(TokenKind::Recovery, RECOVERY);
        let settings = causeway_agent::acl::Settings {
            datacenter: "dc1".into(),
            node: "s1".into(),
            down: causeway_agent::acl::DownPolicy::Extend,
            ttl: std::time::Duration::from_secs(30),
            tokens,
        };
        context.acls = Some(causeway_agent::acl::Acls::new(servers.channel(), settings));
        Self {
            router: Api::new(context),
            servers,
            registry,
        }
    }

    /// An agent with access control and without servers.
    fn alone(default_policy: &str) -> Self {
        let servers = Servers::new();
        let (mut context, registry) = context(&servers);
        context.channel = Channel::from_fn(|_: causeway_proto::channel::Request| async {
            Ok(Reason::NoLeader
                .status("No known Consul servers")
                .into_http())
        });
        let settings = causeway_agent::acl::Settings {
            datacenter: "dc1".into(),
            node: "s1".into(),
            down: causeway_agent::acl::DownPolicy::Extend,
            ttl: Duration::from_secs(30),
            tokens: causeway_proto::access::Tokens::default(),
        };
        context.acls = Some(causeway_agent::acl::Acls::new(
            context.channel.clone(),
            settings,
        ));
        context.info = Arc::new(super::Info {
            acl_default_policy: default_policy.into(),
            ..super::Info::clone(&context.info)
        });
        Self {
            router: Api::new(context),
            servers,
            registry,
        }
    }

    async fn request(&self, method: &str, path: &str, body: &str) -> Answer {
        self.send(
            Request::builder()
                .method(method)
                .uri(path)
                .body(Body::from(body.to_owned()))
                .unwrap(),
        )
        .await
    }

    /// Checks requests (method, path, body) against their status codes and texts.
    async fn answers(&self, table: &[(&str, &str, &str, u16, &str)]) {
        for (method, path, body, code, text) in table {
            let answer = self.request(method, path, body).await;
            assert_eq!(
                (answer.code.as_u16(), answer.text()),
                (*code, *text),
                "{method} {path} {body}"
            );
        }
    }

    async fn send(&self, request: Request<Body>) -> Answer {
        let (parts, body) = self.router.answer(request).await.into_parts();
        let body = body.collect().await.unwrap().to_bytes().to_vec();
        Answer {
            code: parts.status,
            headers: parts.headers,
            body,
        }
    }
}

/// Waits until a condition holds.
async fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let wait = async {
        while !holds() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, wait)
        .await
        .unwrap_or_else(|_| panic!("never: {what}"));
}

const EXT_NODE: &str = r#"{"ID":"","Node":"ext","Address":"192.0.2.1","Datacenter":"dc1","TaggedAddresses":null,"Meta":{"a":"b"},"CreateIndex":60,"ModifyIndex":60}"#;
const EXT_SERVICE: &str = r#"{"ID":"e1","Service":"exts","Tags":["t"],"Address":"192.0.2.9","Meta":{"m":"1"},"Port":5,"Weights":{"Passing":1,"Warning":1},"EnableTagOverride":false,"Proxy":{"MeshGateway":{},"Expose":{}},"Connect":{},"CreateIndex":60,"ModifyIndex":60}"#;
const EXT_CHECK: &str = r#"{"Node":"ext","CheckID":"service:e1","Name":"chk","Status":"passing","Notes":"","Output":"","ServiceID":"e1","ServiceName":"exts","ServiceTags":["t"],"Type":"tcp","Definition":{"Interval":"5s","TCP":"a:1"},"CreateIndex":60,"ModifyIndex":60}"#;
const SESSION_JSON: &str = r#"[{"ID":"a108edd5-0ebc-9ae5-40ef-28bbb287887c","Name":"s","Node":"s1","LockDelay":15000000000,"Behavior":"release","TTL":"10s","NodeChecks":["serfHealth"],"ServiceChecks":null,"CreateIndex":68,"ModifyIndex":68}]"#;

#[tokio::test]
async fn calls_have_the_configured_timeout() {
    let servers = Servers::new();
    let (mut context, registry) = context(&servers);
    let (sender, timeouts) = std::sync::mpsc::channel();
    context.channel = Channel::from_fn(move |request: causeway_proto::channel::Request| {
        sender
            .send(causeway_proto::meta::grpc_timeout(request.headers()))
            .unwrap();
        std::future::pending()
    });
    context.reads.call_timeout = Duration::from_millis(50);
    let agent = Agent {
        router: Api::new(context),
        servers,
        registry,
    };
    let late = "rpc error: deadline exceeded: no answer within 0.05 s";
    agent
        .answers(&[
            ("GET", "/v1/kv/a", "", 500, late),
            ("PUT", "/v1/kv/a", "x", 500, late),
        ])
        .await;
    assert_eq!(
        timeouts.try_iter().collect::<Vec<_>>(),
        [Some(Duration::from_millis(50)); 2]
    );
}

/// Byte for byte the responses of Consul 1.8.7.
#[tokio::test]
async fn recorded_replies() {
    let agent = Agent::new();
    let health =
        format!("[{{\"Node\":{EXT_NODE},\"Service\":{EXT_SERVICE},\"Checks\":[{EXT_CHECK}]}}]");
    for (method, path, body, expected) in [
        ("GET", "/v1/status/leader", "", r#""127.0.0.1:18300""#),
        ("GET", "/v1/status/peers", "", r#"["127.0.0.1:18300"]"#),
        (
            "GET",
            "/v1/catalog/datacenters",
            "",
            r#"["dc1","dc3","dc2"]"#,
        ),
        ("GET", "/v1/catalog/nodes", "", &format!("[{EXT_NODE}]")),
        (
            "GET",
            "/v1/catalog/nodes?filter=Meta.a==b",
            "",
            &format!("[{EXT_NODE}]"),
        ),
        ("GET", "/v1/catalog/nodes?filter=Meta.a==c", "", "[]"),
        (
            "GET",
            "/v1/catalog/services",
            "",
            r#"{"consul":[],"exts":["t"]}"#,
        ),
        (
            "GET",
            "/v1/catalog/services?filter=ServiceName==exts",
            "",
            r#"{"exts":["t"]}"#,
        ),
        (
            "GET",
            "/v1/catalog/services?filter=NodeMeta.a==b",
            "",
            r#"{"exts":["t"]}"#,
        ),
        ("GET", "/v1/catalog/services?filter=Node==none", "", "{}"),
        (
            "GET",
            "/v1/catalog/services?filter=Service.Port==1",
            "",
            r#"{"consul":[],"exts":["t"]}"#,
        ),
        (
            "GET",
            "/v1/catalog/services?filter=Nme==exts",
            "",
            r#"Failed to create boolean expression evaluator: Selector "Nme" is not valid"#,
        ),
        (
            "GET",
            "/v1/catalog/service/exts",
            "",
            r#"[{"ID":"","Node":"ext","Address":"192.0.2.1","Datacenter":"dc1","TaggedAddresses":null,"NodeMeta":{"a":"b"},"ServiceKind":"","ServiceID":"e1","ServiceName":"exts","ServiceTags":["t"],"ServiceAddress":"192.0.2.9","ServiceWeights":{"Passing":1,"Warning":1},"ServiceMeta":{"m":"1"},"ServicePort":5,"ServiceEnableTagOverride":false,"ServiceProxy":{"MeshGateway":{},"Expose":{}},"ServiceConnect":{},"CreateIndex":60,"ModifyIndex":60}]"#,
        ),
        ("GET", "/v1/catalog/service/exts?tag=t&tag=zz", "", "[]"),
        (
            "GET",
            "/v1/catalog/node/ext",
            "",
            &format!("{{\"Node\":{EXT_NODE},\"Services\":{{\"e1\":{EXT_SERVICE}}}}}"),
        ),
        ("GET", "/v1/catalog/node/nosuch", "", "null"),
        (
            "GET",
            "/v1/catalog/node-services/ext",
            "",
            &format!("{{\"Node\":{EXT_NODE},\"Services\":[{EXT_SERVICE}]}}"),
        ),
        (
            "GET",
            "/v1/catalog/node-services/nosuch",
            "",
            r#"{"Node":null,"Services":null}"#,
        ),
        ("GET", "/v1/health/node/ext", "", &format!("[{EXT_CHECK}]")),
        (
            "GET",
            "/v1/health/checks/exts",
            "",
            &format!("[{EXT_CHECK}]"),
        ),
        ("GET", "/v1/health/service/exts", "", &health),
        ("GET", "/v1/health/service/exts?passing=false", "", &health),
        ("GET", "/v1/health/service/exts?passing", "", &health),
        (
            "GET",
            "/v1/health/service/exts?filter=Service.Meta.m==%221%22",
            "",
            &health,
        ),
        ("GET", "/v1/health/service/nosuch", "", "[]"),
        ("GET", "/v1/health/state/critical", "", "[]"),
        (
            "GET",
            &format!("/v1/session/info/{SESSION}"),
            "",
            SESSION_JSON,
        ),
        (
            "GET",
            "/v1/session/info/b108edd5-0ebc-9ae5-40ef-28bbb287887c",
            "",
            "[]",
        ),
        ("GET", "/v1/session/list", "", SESSION_JSON),
        ("GET", "/v1/session/node/s1", "", SESSION_JSON),
        (
            "PUT",
            &format!("/v1/session/renew/{SESSION}"),
            "",
            SESSION_JSON,
        ),
        ("PUT", &format!("/v1/session/destroy/{SESSION}"), "", "true"),
        (
            "PUT",
            "/v1/session/create",
            "",
            r#"{"ID":"a108edd5-0ebc-9ae5-40ef-28bbb287887c"}"#,
        ),
        (
            "PUT",
            "/v1/txn",
            r#"[{"KV":{"Verb":"set","Key":"t1","Value":"dg=="}},{"KV":{"Verb":"get","Key":"t1"}}]"#,
            r#"{"Results":[{"KV":{"LockIndex":0,"Key":"t1","Flags":0,"Value":null,"CreateIndex":77,"ModifyIndex":77}},{"KV":{"LockIndex":0,"Key":"t1","Flags":0,"Value":"dg==","CreateIndex":77,"ModifyIndex":77}}],"Errors":null}"#,
        ),
        (
            "PUT",
            "/v1/txn",
            r#"[{"KV":{"Verb":"bogus","Key":"t1"}}]"#,
            r#"{"Results":null,"Errors":[{"OpIndex":0,"What":"unknown KV verb \"bogus\""}],"Index":0,"LastContact":0,"KnownLeader":true,"ConsistencyLevel":""}"#,
        ),
        (
            "GET",
            "/v1/operator/raft/configuration",
            "",
            r#"{"Servers":[{"ID":"88133ad3","Node":"s1","Address":"127.0.0.1:18300","Leader":true,"ProtocolVersion":"3","Voter":true,"LastIndex":7}],"Index":0}"#,
        ),
        ("PUT", "/v1/catalog/deregister", r#"{"Node":"ext"}"#, "true"),
        ("GET", "/", "", "Consul Agent"),
    ] {
        let answer = agent.request(method, path, body).await;
        assert_eq!(answer.text(), expected, "{method} {path}");
    }
}

#[tokio::test]
async fn key_value_entries() {
    let agent = Agent::new();
    agent
        .answers(&[
            ("GET", "/v1/kv/a/b", "", 404, ""),
            ("PUT", "/v1/kv/a/b?flags=42", "v1", 200, "true"),
            ("PUT", "/v1/kv/a/b?cas=0", "v2", 200, "false"),
            (
                "GET",
                "/v1/kv/a/b",
                "",
                200,
                r#"[{"LockIndex":0,"Key":"a/b","Flags":42,"Value":"djE=","CreateIndex":61,"ModifyIndex":61}]"#,
            ),
            ("GET", "/v1/kv/a/b?raw", "", 200, "v1"),
            (
                "GET",
                "/v1/kv/a?recurse",
                "",
                200,
                r#"[{"LockIndex":0,"Key":"a/b","Flags":42,"Value":"djE=","CreateIndex":61,"ModifyIndex":61}]"#,
            ),
            ("GET", "/v1/kv/a?keys", "", 200, r#"["a/b"]"#),
            ("GET", "/v1/kv/nosuch?keys", "", 404, ""),
            ("PUT", "/v1/kv/sp%20ace%2Fx", "", 200, "true"),
            (
                "GET",
                "/v1/kv/sp%20ace/x",
                "",
                200,
                r#"[{"LockIndex":0,"Key":"sp ace/x","Flags":0,"Value":null,"CreateIndex":62,"ModifyIndex":62}]"#,
            ),
            ("PUT", "/v1/kv/a/b?cas=zz", "x", 500, "strconv.ParseUint: parsing \"zz\": invalid syntax"),
            ("PUT", "/v1/kv/a?flags=-1", "x", 500, "strconv.ParseUint: parsing \"-1\": invalid syntax"),
            ("PUT", "/v1/kv/a?cas=0&acquire=x", "y", 400, "Conflicting flags: acquire=x&cas=0"),
            ("PUT", "/v1/kv/a?acquire=x", "y", 500, "invalid session \"x\""),
            ("PUT", "/v1/kv/", "x", 400, "Missing key name"),
            ("GET", "/v1/kv/", "", 400, "Missing key name"),
            ("DELETE", "/v1/kv/a/b?cas=1", "", 200, "false"),
            ("DELETE", "/v1/kv/?recurse&cas=1", "", 400, "Conflicting flags: cas=1&recurse="),
            ("DELETE", "/v1/kv/a/b", "", 200, "true"),
            ("DELETE", "/v1/kv/a?recurse", "", 200, "true"),
            ("POST", "/v1/kv/a", "", 405, "method POST not allowed"),
            ("GET", "/v1/kv/%ff", "", 400, "Invalid path: not UTF-8, or a damaged %-escape"),
        ])
        .await;
    let absent = agent.request("GET", "/v1/kv/nosuch", "").await;
    assert_eq!(absent.header("x-consul-index"), "64");
    let big = agent
        .request("PUT", "/v1/kv/big", &"x".repeat(524_289))
        .await;
    assert_eq!(big.code, StatusCode::PAYLOAD_TOO_LARGE);
}

#[tokio::test]
async fn headers_of_reads() {
    let agent = Agent::new();
    let answer = agent.request("GET", "/v1/catalog/nodes?stale", "").await;
    assert_eq!(answer.header("x-consul-index"), "60");
    assert_eq!(answer.header("x-consul-knownleader"), "true");
    assert_eq!(answer.header("x-consul-lastcontact"), "0");
    assert_eq!(answer.header("x-consul-effective-consistency"), "stale");
    assert_eq!(answer.header("content-type"), "application/json");
    assert_eq!(answer.header("x-consul-translate-addresses"), "");
    let answer = agent.request("GET", "/v1/session/list", "").await;
    assert_eq!(
        (
            answer.header("x-consul-index"),
            answer.header("x-consul-effective-consistency")
        ),
        ("60", "")
    );
    let answer = agent.request("GET", "/v1/catalog/datacenters", "").await;
    assert_eq!(answer.header("x-consul-index"), "");
    let answer = agent
        .request("GET", "/v1/catalog/services?pretty", "")
        .await;
    assert_eq!(
        answer.text(),
        "{\n    \"consul\": [],\n    \"exts\": [\n        \"t\"\n    ]\n}\n"
    );
    let answer = agent.request("OPTIONS", "/v1/kv/a", "").await;
    assert_eq!(
        (answer.code.as_u16(), answer.header("allow")),
        (200, "OPTIONS,GET,PUT,DELETE")
    );
}

#[tokio::test]
async fn what_a_request_says_travels_with_the_call() {
    let agent = Agent::new();
    let trace = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    let request = Request::get("/v1/catalog/nodes?consistent&near=_agent")
        .header("x-consul-token", "secret")
        .header("traceparent", trace)
        .body(Body::default())
        .unwrap();
    assert_eq!(agent.send(request).await.code, StatusCode::OK);
    let seen = agent.servers.seen.lock().unwrap().pop().unwrap();
    assert_eq!(
        (
            seen.token.as_deref(),
            seen.trace.map(|t| t.to_string()).as_deref()
        ),
        (Some("secret"), Some(trace))
    );
    assert_eq!(
        (seen.consistency, seen.datacenter),
        (Consistency::Consistent, None)
    );
}

#[tokio::test]
async fn refusals() {
    let agent = Agent::new();
    agent
        .answers(&[
            (
                "GET",
                "/v1/catalog/nodes?dc=nosuch",
                "",
                500,
                "No path to datacenter",
            ),
            (
                "GET",
                "/v1/catalog/nodes?dc=mute",
                "",
                500,
                "rpc error making call: No cluster leader",
            ),
            ("GET", "/v1/catalog/nodes?index=x", "", 400, "Invalid index"),
            (
                "GET",
                "/v1/catalog/nodes?filter=Foo==a",
                "",
                500,
                "Failed to create boolean expression evaluator: Selector \"Foo\" is not valid",
            ),
            (
                "GET",
                "/v1/health/service/exts?passing=xx",
                "",
                400,
                "Invalid value for ?passing",
            ),
            (
                "GET",
                "/v1/health/service/",
                "",
                400,
                "Missing service name",
            ),
            ("GET", "/v1/health/state/", "", 400, "Missing check state"),
            ("GET", "/v1/catalog/node/", "", 400, "Missing node name"),
            (
                "PUT",
                "/v1/catalog/register",
                r#"{"Node":"x"}"#,
                500,
                "Must provide address if SkipNodeUpdate is not set",
            ),
            (
                "PUT",
                "/v1/catalog/register",
                r#"{"Address":"1.2.3.4"}"#,
                500,
                "Must provide node",
            ),
            (
                "PUT",
                "/v1/catalog/register",
                "{",
                400,
                "Request decode failed: unexpected EOF",
            ),
            (
                "PUT",
                "/v1/catalog/deregister",
                r#"{"Node":""}"#,
                500,
                "Must provide node",
            ),
            (
                "PUT",
                "/v1/session/renew/b108edd5-0ebc-9ae5-40ef-28bbb287887c",
                "",
                404,
                "Session id 'b108edd5-0ebc-9ae5-40ef-28bbb287887c' not found",
            ),
            ("PUT", "/v1/session/destroy/", "", 400, "Missing session"),
            (
                "GET",
                "/v1/agent/service/nosuch",
                "",
                404,
                "unknown service ID: nosuch",
            ),
            ("GET", "/v1/agent/health/service/name/nosuch", "", 404, "[]"),
            (
                "PUT",
                "/v1/agent/check/pass/nosuch",
                "",
                500,
                "CheckID \"nosuch\" does not have associated TTL",
            ),
            (
                "PUT",
                "/v1/agent/maintenance",
                "",
                400,
                "Missing value for enable",
            ),
            (
                "PUT",
                "/v1/agent/maintenance?enable=xx",
                "",
                400,
                "Invalid value for enable: \"xx\"",
            ),
            (
                "PUT",
                "/v1/agent/service/maintenance/zz?enable=true",
                "",
                404,
                "No service registered with ID \"zz\"",
            ),
            (
                "PUT",
                "/v1/agent/service/register",
                r#"{"Name":""}"#,
                400,
                "Missing service name",
            ),
            (
                "PUT",
                "/v1/agent/service/register",
                r#"{"Name":"x","Address":"0.0.0.0"}"#,
                400,
                "Invalid service address",
            ),
            (
                "PUT",
                "/v1/agent/service/register",
                r#"{"Name":"x","Check":{"Status":"bogus"}}"#,
                400,
                "Status for checks must 'passing', 'warning', 'critical'",
            ),
            (
                "PUT",
                "/v1/agent/check/register",
                "{}",
                400,
                "Missing check name",
            ),
            (
                "PUT",
                "/v1/agent/check/register",
                r#"{"Name":"c","TTL":"9s","Status":"zz"}"#,
                400,
                "Bad check status",
            ),
            (
                "PUT",
                "/v1/agent/check/register",
                r#"{"Name":"c","TTL":"9s","ServiceID":"nosuch"}"#,
                500,
                "ServiceID \"nosuch\" does not exist",
            ),
            (
                "PUT",
                "/v1/agent/check/update/c",
                r#"{"Status":"zz"}"#,
                400,
                "Invalid check status: 'zz'",
            ),
            (
                "PUT",
                "/v1/agent/check/update/c",
                "",
                400,
                "Request decode failed: EOF",
            ),
            (
                "PUT",
                "/v1/agent/service/deregister/",
                "",
                500,
                "ServiceID missing",
            ),
            (
                "PUT",
                "/v1/agent/force-leave/nosuch",
                "",
                500,
                "agent: No node found with name 'nosuch'",
            ),
            (
                "PUT",
                "/v1/agent/join/127.0.0.9",
                "",
                500,
                "Failed to join 127.0.0.9: connection refused",
            ),
            ("GET", "/v1/acl/tokens", "", 401, "ACL support disabled"),
            (
                "GET",
                "/v1/foo",
                "",
                404,
                "/v1/foo is not an endpoint of this agent\n",
            ),
            ("PUT", "/v1/agent/self", "", 405, "method PUT not allowed"),
        ])
        .await;
    let answer = agent
        .request("GET", "/v1/catalog/nodes?dc=nosuch", "")
        .await;
    assert_eq!(answer.header("x-causeway-reason"), "no-path");
}

#[tokio::test]
async fn servers_that_do_not_know_the_verdict_are_reported_as_too_old() {
    let agent = Agent::new();
    let answer = agent.request("GET", "/v1/health/verdict?dc=dc2", "").await;
    let verdict = &answer.json()[0];
    assert_eq!(verdict["State"], "hidden", "{verdict}");
    assert_eq!(
        verdict["Findings"][0]["Summary"],
        "dc2 runs a release before 0.7.0"
    );
}

#[tokio::test]
async fn what_the_agent_says_of_itself() {
    let agent = Agent::new();
    let this = agent.request("GET", "/v1/agent/self", "").await.json();
    assert_eq!(
        this["Config"].to_string(),
        r#"{"BuildDate":"","Datacenter":"dc1","NodeName":"s1","NodeID":"88133ad3-f8d9-e86f-d3f8-ea3a36ae09aa","Revision":"","Server":true,"Version":"1.8.7"}"#
    );
    assert_eq!(
        this["DebugConfig"].to_string(),
        r#"{"DNSPort":8600,"ACLToken":"hidden","CAKeyRecipients":[]}"#
    );
    assert_eq!(
        (
            this["Member"]["Addr"].as_str(),
            this["Stats"]["consul"]["leader"].as_str()
        ),
        (Some("127.0.0.1"), Some("true"))
    );
    let members = agent.request("GET", "/v1/agent/members", "").await.json();
    assert_eq!(members[0]["Tags"]["role"], "consul");
    assert_eq!(
        (&members[0]["Status"], &members[0]["DelegateCur"]),
        (&Value::from(1), &Value::from(4))
    );
    let wan = agent
        .request("GET", "/v1/agent/members?wan=1", "")
        .await
        .json();
    assert_eq!(
        (wan[0]["Name"].as_str(), wan[0]["Status"].as_u64()),
        (Some("s1.dc1"), Some(1))
    );
    let metrics = agent.request("GET", "/v1/agent/metrics", "").await.json();
    assert_eq!(metrics["Gauges"][0]["Name"], "a");
    let metrics = agent
        .request("GET", "/v1/agent/metrics?format=prometheus", "")
        .await;
    assert_eq!(metrics.text(), "# HELP a a\n# TYPE a gauge\na 1\n\n");
    for path in ["/v1/agent/reload", "/v1/agent/leave"] {
        assert_eq!(agent.request("PUT", path, "").await.code, StatusCode::OK);
    }
}

#[tokio::test]
async fn large_answers_are_compressed() {
    let agent = Agent::new();
    let plain = agent.request("GET", "/v1/health/service/many", "").await;
    let request = |path: &str| {
        Request::get(path)
            .header("accept-encoding", "gzip")
            .body(Body::default())
            .unwrap()
    };
    let packed = agent.send(request("/v1/health/service/many")).await;
    assert_eq!(packed.header("content-encoding"), "gzip");
    assert!(packed.body.len() * 10 < plain.body.len());
    let mut unpacked = Vec::new();
    std::io::Read::read_to_end(
        &mut flate2::read::GzDecoder::new(packed.body.as_slice()),
        &mut unpacked,
    )
    .unwrap();
    assert_eq!(unpacked, plain.body);
    assert_eq!(
        agent
            .send(request("/v1/status/leader"))
            .await
            .header("content-encoding"),
        ""
    );
}

/// Texts and fields are those of Consul 1.8.7.
#[tokio::test]
async fn user_events() {
    let agent = Agent::new();
    let none = agent.request("GET", "/v1/event/list", "").await;
    assert_eq!(
        (none.code, none.text(), none.header("x-consul-index")),
        (StatusCode::OK, "[]", "1")
    );
    assert_eq!(
        none.header("x-consul-knownleader"),
        "",
        "no server was asked"
    );
    let fired = agent
        .request(
            "PUT",
            "/v1/event/fire/deploy?service=web&tag=v1&node=s",
            "payload",
        )
        .await;
    let id = fired.json()["ID"].as_str().unwrap().to_owned();
    let shape = |ltime| {
        format!(
            r#"{{"ID":"{id}","Name":"deploy","Payload":"cGF5bG9hZA==","NodeFilter":"s","ServiceFilter":"web","TagFilter":"v1","Version":1,"LTime":{ltime}}}"#
        )
    };
    assert_eq!(fired.text(), shape(0));
    let first = agent
        .request("GET", "/v1/event/list?index=1&wait=10s", "")
        .await;
    assert_eq!(first.text(), format!("[{}]", shape(1)));
    let empty = agent
        .request("POST", "/v1/event/fire/a/b%20c", "")
        .await
        .json();
    assert_eq!(
        (&empty["Name"], &empty["Payload"]),
        (&Value::from("a/b c"), &Value::Null)
    );
    let second = agent
        .request(
            "GET",
            &format!(
                "/v1/event/list?index={}&wait=10s",
                first.header("x-consul-index")
            ),
            "",
        )
        .await;
    assert_eq!(second.json().as_array().unwrap().len(), 2);
    let named = agent
        .request(
            "GET",
            "/v1/event/list?name=deploy&node=zzz&dc=dc9&stale&consistent&filter=(",
            "",
        )
        .await;
    assert_eq!(named.text(), first.text(), "Consul knows no other filter");
    agent
        .answers(&[
            ("PUT", "/v1/event/fire/", "", 400, "Missing name"),
            (
                "PUT",
                "/v1/event/fire/x?tag=b",
                "",
                500,
                "Cannot provide tag filter without service filter",
            ),
            (
                "PUT",
                "/v1/event/fire/x?node=(",
                "",
                500,
                "Invalid node filter: error parsing regexp: missing closing ): `(`",
            ),
            (
                "PUT",
                "/v1/event/fire/x?dc=dc9",
                "",
                500,
                "No path to datacenter",
            ),
            ("PUT", "/v1/event/list", "", 405, "method PUT not allowed"),
            ("GET", "/v1/event/fire/x", "", 405, "method GET not allowed"),
            ("GET", "/v1/event/list?index=x", "", 400, "Invalid index"),
            ("GET", "/v1/event/list?wait=x", "", 400, "Invalid wait time"),
        ])
        .await;
}

/// Endpoints with modes refuse two at once; the others ignore them.
#[tokio::test]
async fn the_table_is_true_of_modes_and_namespaces() {
    let agent = Agent::new();
    let guarded = Agent::with_acls();
    for row in super::router::endpoints::TABLE
        .iter()
        .filter(|row| row.modes)
    {
        let (agent, name) = match row.path {
            "/v1/acl/" => (&guarded, "tokens"),
            pattern => (&agent, if pattern.ends_with('/') { "x" } else { "" }),
        };
        let answer = agent
            .request("GET", &format!("{}{name}?stale&consistent", row.path), "")
            .await;
        let reads = row.methods.contains(&"GET");
        let text = "Cannot specify ?stale with ?consistent, conflicting semantics.";
        assert!(
            !reads || (answer.code, answer.text()) == (StatusCode::BAD_REQUEST, text),
            "{}: {}",
            row.path,
            answer.text()
        );
    }
    for row in super::router::endpoints::TABLE {
        let name = if row.path.ends_with('/') { "x" } else { "" };
        let method = row.methods[0];
        if matches!(
            row.path,
            "/v1/agent/leave" | "/v1/agent/metrics/stream" | "/v1/agent/monitor"
        ) {
            continue;
        }
        let answer = agent
            .request(method, &format!("{}{name}?ns=a", row.path), "")
            .await;
        let refused = answer
            .text()
            .contains("Namespaces are a Consul Enterprise feature");
        assert_eq!(refused, row.spaced, "{}: {}", row.path, answer.text());
    }
    let answer = guarded.request("GET", "/v1/acl/tokens?ns=a", "").await;
    assert!(
        answer
            .text()
            .contains("Namespaces are a Consul Enterprise feature"),
        "{}",
        answer.text()
    );
}

/// Any number of equal blocking queries cost the servers one call, and one more after the change.
#[tokio::test]
async fn identical_blocking_queries_are_coalesced() {
    let agent = Arc::new(Agent::new());
    let readers: Vec<_> = (0..300)
        .map(|n| {
            let agent = agent.clone();
            // Their timeouts do not matter.
            let path = format!("/v1/kv/x?index=60&wait={}s", 200 + n);
            tokio::spawn(async move { agent.request("GET", &path, "").await })
        })
        .collect();
    let end = tokio::time::Instant::now() + TEST_TIMEOUT;
    while agent.router.waiting() < 300 || agent.servers.blocked.load(Ordering::SeqCst) == 0 {
        assert!(
            tokio::time::Instant::now() < end,
            "{} wait",
            agent.router.waiting()
        );
        tokio::task::yield_now().await;
    }
    let requests = || agent.servers.seen.lock().unwrap().len();
    assert_eq!(
        (agent.servers.blocked.load(Ordering::SeqCst), requests()),
        (1, 1)
    );
    assert_eq!(agent.request("PUT", "/v1/kv/x", "new").await.text(), "true");
    for reader in readers {
        let answer = tokio::time::timeout(TEST_TIMEOUT, reader)
            .await
            .unwrap()
            .unwrap();
        assert_eq!(
            (
                answer.header("x-consul-index"),
                answer.json()[0]["Value"].as_str()
            ),
            ("61", Some("bmV3"))
        );
    }
    assert_eq!(
        requests(),
        3,
        "the first, the write, and one for all the others"
    );
    assert_eq!(agent.router.waiting(), 0);
}

/// Without known servers, clients are not told that their token is wrong. `doctor` answers if the
/// default policy allows it.
#[tokio::test]
async fn an_agent_without_servers_says_so() {
    for (policy, code) in [("deny", 500), ("allow", 200)] {
        let agent = Agent::alone(policy);
        agent
            .answers(&[(
                "GET",
                "/v1/agent/members",
                "",
                500,
                "No known Consul servers",
            )])
            .await;
        let found = agent.request("GET", "/v1/federation/doctor/", "").await;
        assert_eq!(found.code.as_u16(), code, "{policy}: {}", found.text());
        assert!(
            found.text().contains("No known Consul servers"),
            "{}",
            found.text()
        );
        if code == 200 {
            let found = found.json();
            assert_eq!(
                (&found[0]["Check"], &found[0]["Verdict"]),
                (&json!("servers"), &json!("FAIL")),
                "{found}"
            );
        }
        let request = Request::builder()
            .uri("/v1/federation/doctor/")
            .header("X-Consul-Token", "made-up");
        let with_token = agent.send(request.body(Body::default()).unwrap()).await;
        assert_eq!(
            (with_token.code.as_u16(), with_token.text()),
            (500, "No known Consul servers")
        );
    }
}
