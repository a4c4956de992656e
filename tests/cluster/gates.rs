//! Authorisation of every HTTP endpoint and RPC method: without a token, with an unknown, an expired and a read-only one, with tricks in
//! paths, headers and keys, and with certificates of other roles and datacenters. Also reloads of tokens, and a search for leaked secrets.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use causeway_certs::Role;
use causeway_certs::authority::Authority;
use causeway_certs::certificates::{Kind as For, Subject};
use causeway_certs::material::{Files, Material};
use causeway_proto::channel::{Channel, Request};
use causeway_proto::meta::{FILTERED, Meta};
use causeway_proto::method::{self, Kind};
use causeway_proto::rejection::Reason;
use causeway_proto::status::ExportsRequest;
use causeway_rpc::dial::Dialer;
use causeway_server::access::acl::authorize::{Need, TABLE};
use causeway_testkit::harness::{Federation, Node, Part, SOON, causeway, http, wait};
use http_body_util::{BodyExt, Full};
use prost::Message;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use tonic::body::Body;

use super::acl::{ask, bootstrap, get, lacks, said, text, token};
use super::tls_reload::TlsClient;

/// An existing key.
const KEY: &str = "top/secret";

/// Placeholders for a session and a query that do not exist.
const NO_SESSION: &str = "3d0a6c0e-7a0c-4a7e-9d69-9a6f4a9d8f11";
const NO_QUERY: &str = "3d0a6c0e-7a0c-4a7e-9d69-9a6f4a9d8f12";

/// Starts one server and an agent with access control. Returns the bootstrap token, which both nodes know.
fn site(name: &str, more: &Value) -> (Federation, String) {
    site_at("trace", name, more)
}

/// As [`site`], with this log level.
fn site_at(level: &str, name: &str, more: &Value) -> (Federation, String) {
    let mut federation = Federation::prepare(name, 1, 1);
    federation.configure(|_| {
        let mut acl = json!({ "enabled": true, "default_policy": "deny", "token_ttl": "1s" });
        acl.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        json!({ "acl": acl })
    });
    for node in &mut federation.nodes {
        node.launch(level);
    }
    let root = bootstrap(federation.node("dc1-server-1"));
    federation.agent("dc1").serves(&root);
    (federation, root)
}

/// A path for an endpoint's pattern, and a body with which the request would succeed if it were allowed.
fn sample(pattern: &str) -> (String, &'static str) {
    let name = match pattern {
        "/v1/kv/" => KEY,
        "/v1/agent/check/deregister/" | "/v1/agent/check/fail/" | "/v1/agent/check/pass/" | "/v1/agent/check/warn/" => {
            "c"
        }
        "/v1/agent/check/run/" | "/v1/agent/check/update/" => "c",
        "/v1/agent/token/" => "default",
        "/v1/agent/force-leave/" => "gone",
        "/v1/agent/join/" => "127.0.0.1:1",
        "/v1/catalog/node/" | "/v1/catalog/node-services/" | "/v1/health/node/" | "/v1/session/node/" => "dc1-server-1",
        "/v1/coordinate/node/" | "/v1/internal/ui/node/" => "dc1-server-1",
        "/v1/health/state/" => "any",
        "/v1/config/" => "service-resolver/db",
        "/v1/session/info/" | "/v1/session/renew/" | "/v1/session/destroy/" => NO_SESSION,
        "/v1/query/" => NO_QUERY,
        "/v1/operator/rotate/" => "gossip",
        "/v1/connect/intentions/" => "11111111-1111-1111-1111-111111111111",
        pattern if pattern.len() > 1 && pattern.ends_with('/') => "db",
        _ => "",
    };
    let body = match pattern {
        "/v1/txn" => r#"[{"KV":{"Verb":"set","Key":"top/secret","Value":"ZXZpbA=="}}]"#,
        "/v1/catalog/register" => r#"{"Node":"evil","Address":"127.0.0.1"}"#,
        "/v1/catalog/deregister" => r#"{"Node":"dc1-server-1"}"#,
        "/v1/config" => r#"{"Kind":"service-resolver","Name":"db"}"#,
        "/v1/query" | "/v1/query/" => r#"{"Name":"evil","Service":{"Service":"db"}}"#,
        "/v1/session/create" => r#"{"Node":"dc1-server-1"}"#,
        "/v1/agent/service/register" => r#"{"Name":"db","Port":1}"#,
        "/v1/agent/check/register" => r#"{"Name":"evil","TTL":"9s"}"#,
        "/v1/agent/check/update/" => r#"{"Status":"passing"}"#,
        "/v1/agent/token/" => r#"{"Token":"evil"}"#,
        "/v1/coordinate/update" => {
            r#"{"Node":"dc1-server-1","Coord":{"Adjustment":0,"Error":1.5,"Height":0,"Vec":[0,0,0,0,0,0,0,0]}}"#
        }
        "/v1/operator/keyring" => r#"{"Key":"MTIzNDU2Nzg5MDEyMzQ1Ng=="}"#,
        "/v1/operator/autopilot/configuration" => r#"{"CleanupDeadServers":true}"#,
        "/v1/internal/acl/authorize" => r#"[{"Resource":"key","Segment":"top/secret","Access":"read"}]"#,
        _ => "{}",
    };
    let more = match pattern {
        "/v1/agent/maintenance" | "/v1/agent/service/maintenance/" => "?enable=true",
        "/v1/operator/raft/peer" => "?id=11111111-1111-1111-1111-111111111111",
        _ => "",
    };
    (format!("{pattern}{name}{more}"), body)
}

/// Endpoints below `/v1/acl/`, with their methods.
const ACL: &[(&str, &str)] = &[
    ("primary?to=dc9", "PUT"),
    ("primary?to=dc9&force", "PUT"),
    ("tokens", "GET"),
    ("token", "PUT"),
    ("token/self", "GET"),
    ("token/00000000-0000-0000-0000-000000000002", "GET PUT DELETE"),
    ("token/00000000-0000-0000-0000-000000000002/clone", "PUT"),
    ("policies", "GET"),
    ("policy", "PUT"),
    ("policy/name/global-management", "GET"),
    ("policy/00000000-0000-0000-0000-000000000001", "GET PUT DELETE"),
    ("roles", "GET"),
    ("role", "PUT"),
    ("role/name/x", "GET"),
    ("role/00000000-0000-0000-0000-000000000001", "GET PUT DELETE"),
    ("auth-methods", "GET"),
    ("auth-method", "PUT"),
    ("auth-method/x", "GET PUT DELETE"),
    ("binding-rules", "GET"),
    ("binding-rule", "PUT"),
    ("binding-rule/00000000-0000-0000-0000-000000000001", "GET PUT DELETE"),
    ("login", "POST"),
    ("logout", "POST"),
];

/// All endpoints of the generated reference page: method, path, body.
fn endpoints() -> Vec<(String, String, &'static str)> {
    let page = Command::new(causeway()).args(["reference", "http"]).output().unwrap();
    let page = String::from_utf8(page.stdout).unwrap();
    let mut all = Vec::new();
    for line in page.lines().filter(|line| line.starts_with("| ") && line.contains("| `/")) {
        let mut cells = line.split('|').map(str::trim).skip(1);
        let (methods, pattern) = (cells.next().unwrap(), cells.next().unwrap().trim_matches('`'));
        if pattern == "/v1/acl/" {
            continue;
        }
        let (path, body) = sample(pattern);
        all.extend(methods.split(", ").map(|method| (method.to_owned(), path.clone(), body)));
    }
    for (path, methods) in ACL {
        all.extend(methods.split(' ').map(|method| (method.to_owned(), format!("/v1/acl/{path}"), "{}")));
    }
    assert!(all.len() > 100, "{} endpoints: the page is another", all.len());
    all
}

/// Public in Consul as well.
const OPEN: &[&str] = &[
    "/",
    "/v1/status/leader",
    "/v1/status/peers",
    "/v1/catalog/datacenters",
    "/v1/coordinate/datacenters",
    "/v1/connect/ca/roots",
    "/v1/agent/connect/ca/roots",
];

/// Whether a response reveals nothing: an empty list, object or body.
fn is_empty(answer: &http::Answer) -> bool {
    let nothing = r#"{"CompleteAfter":0,"Changes":[]}"#;
    matches!(answer.text().trim(), "" | "[]" | "{}" | "null" | "[[],[]]" | r#"{"Node":null,"Services":null}"#)
        || answer.text().trim() == nothing
}

/// Consul's refusals of a request, and of operations in a transaction.
fn is_denied(answer: &http::Answer) -> bool {
    let text = answer.text();
    answer.code == 403 && text.starts_with("Permission denied")
        || answer.code == 409 && text.contains(r#""Results":null"#) && text.contains(r#""What":"Permission denied: "#)
}

/// Refusal of a login with an unknown method, or of a logout without a token: the same text for all.
fn is_of_nobody(path: &str, answer: &http::Answer) -> bool {
    matches!(path, "/v1/acl/login" | "/v1/acl/logout") && said(answer) == (403, "ACL not found".to_owned())
}

#[test]
fn every_endpoint_denies_all_alike_who_have_no_right() {
    let (federation, root) = site_at("warn", "gates-http", &json!({}));
    let server = federation.node("dc1-server-1");
    let agent = federation.agent("dc1");
    ask(server, "PUT", &format!("/v1/kv/{KEY}"), &root, "v").ok().unwrap();
    // Expires soon; Consul's minimum.
    let began = Instant::now();
    let (_, brief) =
        token(server, &root, "brief", "key_prefix \"\" { policy = \"write\" }", &json!({ "ExpirationTTL": "60s" }));
    assert_eq!(get(agent, &format!("/v1/kv/{KEY}?raw"), &brief).text(), "v", "it holds until then");
    // Objects that could be revealed.
    for node in [server, agent] {
        let service = json!({ "Name": "db", "Port": 1, "Token": root, "Check": { "CheckID": "c", "TTL": "90s" } });
        ask(node, "PUT", "/v1/agent/service/register", &root, &service.to_string()).ok().unwrap();
    }
    let query = r#"{"Name":"secret-query","Service":{"Service":"db"}}"#;
    let query = text(&ask(server, "POST", "/v1/query", &root, query).json().unwrap(), "ID");
    ask(server, "PUT", "/v1/config", &root, r#"{"Kind":"service-resolver","Name":"db"}"#).ok().unwrap();
    // Sessions need a node that the leader has marked as passing.
    let session = wait("a session", SOON, || {
        ask(server, "PUT", "/v1/session/create", &root, r#"{"Node":"dc1-server-1"}"#).json()
    });
    let session = text(&session, "ID");
    wait("the service in the catalog", SOON, || {
        match get(server, "/v1/health/service/db", &root).json()?.as_array().map_or(0, Vec::len) {
            2 => Ok(()),
            n => Err(format!("{n} of 2")),
        }
    });

    let endpoints = endpoints();
    // An unknown token always gets the same response, whether or not the object exists.
    let all_alike = |of: &str, tokens: &dyn Fn(usize) -> String| {
        for (at, (method, path, body)) in endpoints.iter().enumerate() {
            for node in [server, agent] {
                let answer = ask(node, method, path, &tokens(at), body);
                if OPEN.contains(&path.as_str()) {
                    assert_eq!(answer.code, 200, "{of}: {method} {path}");
                } else {
                    assert_eq!(said(&answer), (403, "ACL not found".into()), "{of}: {method} {path} at {}", node.name);
                }
            }
        }
    };
    all_alike("made up", &|at| format!("9f2b7c1e-0000-4000-8000-{at:012}"));
    // Without a token, nothing is changed and nothing revealed.
    let real = |path: &str| path.replace(NO_SESSION, &session).replace(NO_QUERY, &query);
    let mut wrong = Vec::new();
    for (method, path, body) in &endpoints {
        for (node, path) in [(server, path.clone()), (agent, path.clone()), (server, real(path)), (agent, real(path))] {
            let answer = ask(node, method, &path, "", body);
            let denied = is_denied(&answer);
            let keyring = path.starts_with("/v1/operator/keyring") && answer.text().contains("keyring denied");
            let nothing = method == "GET" && answer.code == 200 && is_empty(&answer);
            // The session or query does not exist, and there is no token to describe.
            let absent = answer.code == 404
                || path.ends_with(NO_SESSION)
                || path.ends_with(NO_QUERY)
                || path == "/v1/acl/token/self"
                || is_of_nobody(&path, &answer);
            // Responses about the caller itself, and those without information.
            let own = path == "/v1/internal/acl/authorize" && answer.text().contains("\"Allow\":false");
            let counts = path == "/v1/internal/ui/catalog-overview" && !answer.text().contains("\"db\"");
            let copies = matches!(path.as_str(), "/v1/acl/replication");
            let fine =
                OPEN.contains(&path.as_str()) || denied || keyring || nothing || absent || own || counts || copies;
            if !fine {
                wrong.push(format!("nobody: {method} {path} at {}: {} {}", node.name, answer.code, answer.text()));
            }
        }
    }
    // A token with read access to everything changes nothing.
    let rules = "acl = \"read\" operator = \"read\" keyring = \"read\"\n".to_owned()
        + &["agent", "event", "key", "node", "query", "service", "session"]
            .map(|kind| format!("{kind}_prefix \"\" {{ policy = \"read\" }}"))
            .join("\n");
    let (_, reader) = token(server, &root, "reader", &rules, &json!({}));
    let seen = |node: &Node| {
        let list = |path: &str| get(node, path, &root).text();
        let (kv, nodes) = (list("/v1/kv/?recurse"), list("/v1/catalog/services"));
        (kv, nodes, list("/v1/query"), list("/v1/acl/policies"), list("/v1/agent/services"), list("/v1/session/list"))
    };
    let before = [seen(server), seen(agent)];
    for (method, path, body) in endpoints.iter().filter(|(method, ..)| method != "GET") {
        for node in [server, agent] {
            // Existing objects, at their current paths.
            let path = real(path);
            let answer = ask(node, method, &path, &reader, body);
            let denied = is_denied(&answer);
            let keyring = path.starts_with("/v1/operator/keyring") && answer.text().contains("keyring denied");
            let absent = answer.code == 404 || is_of_nobody(&path, &answer);
            // Neither of them writes.
            let own = path == "/v1/internal/acl/authorize" || path.starts_with("/v1/acl/templated-policy/preview/");
            if !(denied || keyring || absent || own) {
                wrong.push(format!("reader: {method} {path} at {}: {} {}", node.name, answer.code, answer.text()));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert_eq!(before, [seen(server), seen(agent)], "a reader changed something");
    // Remote execution, by its event or by its keys, is denied as well.
    for name in ["_rexec", "deploy"] {
        assert_eq!(ask(agent, "PUT", &format!("/v1/event/fire/{name}"), &reader, "{}").code, 403);
    }
    assert_eq!(ask(agent, "PUT", "/v1/kv/_rexec/s/job", &reader, "{}").code, 403);
    let exec = Command::new(causeway())
        .args(["exec", "-http-addr", &format!("127.0.0.1:{}", agent.http), "-token", &reader, "-wait", "1s", "id"])
        .output()
        .unwrap();
    assert!(!exec.status.success() && !String::from_utf8_lossy(&exec.stdout).contains("uid="), "{exec:?}");

    // The short-lived token has expired and is treated as unknown.
    wait("the end of a token's time", SOON, || {
        for node in [server, agent] {
            let answer = get(node, &format!("/v1/kv/{KEY}"), &brief);
            if answer.code != 403 {
                return Err(format!("{}: {}", node.name, answer.code));
            }
        }
        Ok(())
    });
    assert!(began.elapsed() > Duration::from_secs(59), "it ended before its time");
    all_alike("expired", &|_| brief.clone());
}

/// Compares two series of latencies taken in pairs: how often one value is more than 1.5 times the other, minus the reverse, in standard
/// deviations. Load on the machine affects both alike, so that equal distributions give about 0 ± 1.
fn longer(one: &[Duration], other: &[Duration]) -> f64 {
    let more = |a: &[Duration], b: &[Duration]| a.iter().zip(b).filter(|(a, b)| **a > b.mul_f64(1.5)).count() as f64;
    let (one, other) = (more(one, other), more(other, one));
    (one - other) / (one + other).sqrt().max(1.0)
}

#[test]
fn a_longer_time_is_found_on_a_busy_machine_and_chance_is_not() {
    let mut rng = SmallRng::seed_from_u64(7);
    // Half of the requests wait for a processor, up to ten times their own duration.
    let mut series = |own: f64| -> Vec<Duration> {
        let waits = |rng: &mut SmallRng| if rng.random_bool(0.5) { rng.random_range(0.0..10.0) } else { 0.0 };
        (0..ROUNDS)
            .map(|_| Duration::from_secs_f64(1e-3 * (own * rng.random_range(0.9..1.1) + waits(&mut rng))))
            .collect()
    };
    let mut found = 0;
    for _ in 0..200 {
        let (same, too, more) = (series(1.0), series(1.0), series(2.5));
        assert!(longer(&same, &too).abs() < CHANCE);
        found += usize::from(longer(&more, &same) > 2.0);
    }
    assert!(found > 150, "{found} of 200");
    // An idle machine leaves no doubt.
    let (one, twice) = (vec![Duration::from_millis(1); ROUNDS], vec![Duration::from_millis(2); ROUNDS]);
    assert!(longer(&twice, &one) > CHANCE);
}

const ROUNDS: usize = 100;
/// Standard deviations; chance exceeds them once in two million comparisons.
const CHANCE: f64 = 5.0;

/// Timing side channel: the latency of a refusal does not reveal whether a key or a token exists.
#[test]
fn refusals_take_alike_long() {
    let (federation, root) = site_at("warn", "gates-times", &json!({}));
    let server = federation.node("dc1-server-1");
    ask(server, "PUT", &format!("/v1/kv/{KEY}"), &root, &"v".repeat(400_000)).ok().unwrap();
    let (_, useless) = token(server, &root, "useless", "key \"other\" { policy = \"read\" }", &json!({}));
    let made_up = "9f2b7c1e-0000-4000-8000-00000000000d";
    let cases = [
        ("a useless token for a key", useless.as_str(), KEY),
        ("a useless token for no key", &useless, "top/nothing"),
        ("no token for a key", made_up, KEY),
        ("no token for no key", made_up, "top/nothing"),
    ];
    let mut rng = SmallRng::seed_from_u64(1);
    for node in [server, federation.agent("dc1")] {
        for method in ["GET", "PUT"] {
            let mut took: [Vec<Duration>; 4] = Default::default();
            for _ in 0..ROUNDS {
                // Shuffled, so that no case always follows the same other one.
                let mut order = [0, 1, 2, 3];
                order.shuffle(&mut rng);
                for case in order {
                    let (_, secret, key) = cases[case];
                    let (path, began) = (format!("/v1/kv/{key}"), Instant::now());
                    assert_eq!(ask(node, method, &path, secret, "").code, 403);
                    took[case].push(began.elapsed());
                }
            }
            for (one, other) in [(0, 1), (0, 2), (0, 3), (1, 2), (1, 3), (2, 3)] {
                let by = longer(&took[one], &took[other]);
                let what = format!("{method} at {}: {}, against {}", node.name, cases[one].0, cases[other].0);
                println!("{what}: {by:+.1} standard deviations");
                assert!(by.abs() < CHANCE, "one of these takes longer: {what}: {by:+.1} standard deviations");
            }
        }
    }
}

/// Unauthorised uploads are refused before their body is read; a snapshot may have 256 MiB.
#[test]
fn nothing_large_is_taken_from_who_may_not_send_it() {
    let (federation, _) = site_at("warn", "gates-large", &json!({}));
    for node in [federation.node("dc1-server-1"), federation.agent("dc1")] {
        for (token, code) in [("", 403), ("8d6b0e3c-0e0f-4c0f-9f3e-5d2f0a7b6c11", 403)] {
            let mut stream = TcpStream::connect(("127.0.0.1", node.http)).unwrap();
            stream.set_read_timeout(Some(SOON)).unwrap();
            let head = format!(
                "PUT /v1/snapshot HTTP/1.1\r\nHost: x\r\nX-Consul-Token: {token}\r\nContent-Length: 200000000\r\n\r\n"
            );
            stream.write_all(head.as_bytes()).unwrap();
            let mut answer = [0; 12];
            stream.read_exact(&mut answer).unwrap();
            assert_eq!(String::from_utf8_lossy(&answer), format!("HTTP/1.1 {code}"), "{}: {token:?}", node.name);
        }
    }
}

#[test]
fn no_trick_of_paths_headers_or_keys_leads_around_the_gate() {
    let (federation, root) = site("gates-tricks", &json!({}));
    let server = federation.node("dc1-server-1");
    let agent = federation.agent("dc1");
    for key in [KEY, "pub/a", "web/a"] {
        ask(server, "PUT", &format!("/v1/kv/{key}"), &root, "the-value").ok().unwrap();
    }
    let rules = "key_prefix \"pub/\" { policy = \"read\" } key_prefix \"web/\" { policy = \"write\" }";
    let (_, some) = token(server, &root, "some", rules, &json!({}));

    for node in [server, agent] {
        // Paths: another spelling is either another path or subject to the same check.
        let spellings = |family: &str, rest: &str| {
            let escaped: String = rest.bytes().map(|b| format!("%{b:02x}")).collect();
            vec![
                format!("/v1/{family}/{rest}"),
                format!("//v1/{family}/{rest}"),
                format!("/v1//{family}/{rest}"),
                format!("/v1/{family}//{rest}"),
                format!("/v1/{family}/./{rest}"),
                format!("/v1/x/../{family}/{rest}"),
                format!("/v1/kv/pub/../../{family}/{rest}"),
                format!("/v1/status/leader/../../{family}/{rest}"),
                format!("/v1/status/leader/..%2f..%2f{family}%2f{rest}"),
                format!("/v1%2f{family}%2f{rest}"),
                format!("/v1/{family}%2f{rest}"),
                format!("/v1/{family}/{escaped}"),
                format!("/%76%31/{family}/{rest}"),
                format!("/V1/{family}/{rest}"),
                format!("/v1/{}/{rest}", family.to_uppercase()),
                format!("/v1/{family}/{rest}/"),
                format!("/v1/{family}/{rest};a=b"),
                format!("/v1/{family}/{rest}%00"),
                format!("/v1/{family}/{rest}%0a"),
                format!("/v1/{family}/{rest}?token"),
                format!("/v1/{family}/{rest}?token=&token="),
                format!("/v1/{family}/{rest}?dc=dc1"),
                format!("/v1/{family}/{rest}#/v1/status/leader"),
                format!("http://127.0.0.1/v1/{family}/{rest}"),
                format!("\\v1\\{family}\\{rest}"),
            ]
        };
        for (family, rest) in [("kv", KEY), ("agent", "self"), ("acl", "tokens"), ("operator", "raft/configuration")] {
            for path in spellings(family, rest) {
                for secret in ["", some.as_str()] {
                    let answer = ask(node, "GET", &path, secret, "");
                    let closed = matches!(answer.code, 0 | 400 | 403 | 404);
                    assert!(closed, "{path} by {secret:?}: {} {}", answer.code, answer.text());
                    for what in ["the-value", "dGhlLXZhbHVl", "\"AccessorID\"", "DebugConfig", "Voter"] {
                        assert!(!answer.text().contains(what), "{path}: {}", answer.text());
                    }
                }
            }
        }
        // Headers: only three carry a token, and only the method selects the operation.
        let tricks: &[&[(&str, &str)]] = &[
            &[("X-Causeway-Token", &root)],
            &[("X-Consul-Token ", &root)],
            &[("X_Consul_Token", &root)],
            &[("Cookie", &format!("token={root}"))],
            &[("Authorization", &format!("Basic {root}"))],
            &[("X-Original-URL", "/v1/status/leader"), ("X-Rewrite-URL", "/v1/status/leader")],
            &[("X-Forwarded-For", "127.0.0.1"), ("X-Real-IP", "127.0.0.1"), ("Host", "localhost")],
            &[("X-Causeway-From", ""), ("X-Causeway-Hops", "1"), ("X-Causeway-Datacenter", "dc1")],
        ];
        for headers in tricks {
            let answer = http::request_with(node.http, "GET", &format!("/v1/kv/{KEY}"), headers, b"");
            assert!(matches!(answer.code, 0 | 400 | 403), "{headers:?}: {} {}", answer.code, answer.text());
        }
        for header in ["X-HTTP-Method-Override", "X-HTTP-Method", "X-Method-Override"] {
            let headers = [(header, "DELETE"), ("X-Consul-Token", some.as_str())];
            http::request_with(node.http, "GET", "/v1/kv/web/a", &headers, b"");
            assert_eq!(get(node, "/v1/kv/web/a?raw", &some).text(), "the-value", "{header}");
        }
        // With contradictory tokens, only the first in this order counts: query, header, bearer.
        let (made_up, bearer) = ("9f2b7c1e-0000-4000-8000-00000000000f", format!("Bearer {root}"));
        for (path, headers) in [
            (format!("/v1/kv/{KEY}?token={made_up}"), vec![("X-Consul-Token", root.as_str())]),
            (format!("/v1/kv/{KEY}"), vec![("X-Consul-Token", made_up), ("Authorization", bearer.as_str())]),
            (format!("/v1/kv/{KEY}"), vec![("X-Consul-Token", made_up), ("X-Consul-Token", root.as_str())]),
        ] {
            assert_eq!(http::request_with(node.http, "GET", &path, &headers, b"").code, 403, "{path} {headers:?}");
        }

        // Keys: rules match prefixes of the decoded bytes, and nothing else.
        for key in [
            "top%2fsecret",
            "pub/../top/secret",
            "pub%2f..%2ftop%2fsecret",
            "pub/%2e%2e/top/secret",
            "web/%2e%2e%2ftop%2fsecret",
            "PUB/a",
            "%EF%BD%90ub/a",
            "pub%c0%afa",
            "pub/a%00",
            "pub/a%0a",
            "%0apub/a",
            "%00pub/a",
            "pub/a%ff",
            "p%75b/../top/secret",
            "top/secret%00pub/",
            "top/secret%0apub/",
        ] {
            let answer = get(node, &format!("/v1/kv/{key}?raw"), &some);
            // The token may write below its own prefix, whatever the key looks like.
            let own = answer.code == 200 && key.starts_with("web/") && answer.text() == "evil";
            assert!(own || matches!(answer.code, 400 | 403 | 404), "{key}: {}", answer.code);
            assert!(!answer.text().contains("the-value"), "{key}: {}", answer.text());
            ask(node, "PUT", &format!("/v1/kv/{key}"), &some, "evil");
            ask(node, "DELETE", &format!("/v1/kv/{key}"), &some, "");
            // Nor do parameters change the operation's target.
            for param in ["cas=0", "acquire=x", "release=x", "flags=1", "keys", "recurse", "separator=/"] {
                ask(node, "PUT", &format!("/v1/kv/{key}?{param}"), &some, "evil");
            }
        }
        for key in
            ["top/secret", "web\\u0000/../top/secret", "pub/a", "pub/a\\u0000", "\\u0000web/a", "web\\ud83d/a", "WEB/a"]
        {
            let ops = ["set", "cas", "lock", "delete", "delete-tree", "delete-cas", "unlock"];
            for verb in ops {
                let body = format!(r#"[{{"KV":{{"Verb":"{verb}","Key":"{key}","Value":"ZXZpbA==","Session":"x"}}}}]"#);
                let answer = ask(node, "PUT", "/v1/txn", &some, &body);
                assert_ne!(answer.code, 200, "{verb} {key}: {}", answer.text());
            }
        }
        for key in [KEY, "pub/a", "web/a"] {
            assert_eq!(get(node, &format!("/v1/kv/{key}?raw"), &root).text(), "the-value", "{key} was changed");
        }
        assert_eq!(ask(node, "DELETE", "/v1/kv/web?recurse", &some, "").code, 403, "more than the prefix");
        // Names with line breaks do not forge log lines.
        for name in ["db\\n1999-01-01T00:00:00Z forged", "db\\r\\nforged"] {
            let body = format!(r#"{{"Name":"{name}","Check":{{"TTL":"1s"}}}}"#);
            ask(node, "PUT", "/v1/agent/service/register", &root, &body);
        }
        let log = node.log();
        let forged = log.lines().find(|line| !line.starts_with("20"));
        assert!(forged.is_none() && log.lines().count() > 100, "{forged:?}");
    }
}

/// Makes a gRPC call as a client of the servers. Returns status, reason, message, and whether the response was filtered.
async fn call(channel: &Channel, path: &str, token: Option<&str>) -> (tonic::Code, Reason, String, bool) {
    call_with(channel, path, token, &[]).await
}

/// As [`call`], with a message of less than 256 bytes.
async fn call_with(
    channel: &Channel,
    path: &str,
    token: Option<&str>,
    body: &[u8],
) -> (tonic::Code, Reason, String, bool) {
    let message = Bytes::from([&[0, 0, 0, 0, u8::try_from(body.len()).unwrap()], body].concat());
    let request = || {
        let mut request = Request::new(Body::new(Full::new(message.clone())));
        *request.method_mut() = ::http::Method::POST;
        *request.uri_mut() = path.parse().unwrap();
        request.headers_mut().insert("content-type", "application/grpc".parse().unwrap());
        request.headers_mut().insert("te", "trailers".parse().unwrap());
        Meta { token: token.map(str::to_owned), ..Meta::default() }.write(request.headers_mut());
        request
    };
    let began = Instant::now();
    let response = loop {
        match channel.call(request()).await {
            Ok(response) => break response,
            // A channel gives up connecting after one second.
            Err(broken) if !broken.sent && began.elapsed() < SOON => {}
            Err(broken) => return (tonic::Code::Unavailable, Reason::Unreachable, broken.to_string(), false),
        }
    };
    let filtered = response.headers().contains_key(FILTERED);
    let (parts, mut body) = response.into_parts();
    let mut status = tonic::Status::from_header_map(&parts.headers);
    // A view is endless; its first event suffices.
    while status.is_none()
        && let Some(Ok(frame)) = body.frame().await
    {
        if let Some(trailers) = frame.trailers_ref() {
            status = tonic::Status::from_header_map(trailers);
        } else if path.ends_with("Views/Subscribe") {
            break;
        }
    }
    let status = status.unwrap_or_else(|| tonic::Status::ok(""));
    (status.code(), Reason::of(&status), status.message().to_owned(), filtered)
}

fn material(federation: &Federation, dir: &Path, of: &str) -> Files {
    Files {
        ca: vec![federation.dir.0.join("certs/consul-agent-ca.pem")],
        cert: Some(dir.join(format!("{of}-consul-0.pem"))),
        key: Some(dir.join(format!("{of}-consul-0-key.pem"))),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_method_denies_all_alike_and_a_certificate_is_good_for_its_own_alone() {
    // Certificates of two datacenters, of which one runs.
    let mut federation = Federation::prepare("gates-rpc", 2, 1);
    federation.configure(|_| json!({ "acl": { "enabled": true, "default_policy": "deny", "token_ttl": "1s" } }));
    federation.nodes.retain(|node| node.dc == "dc1");
    for node in &mut federation.nodes {
        node.start();
    }
    let federation = &federation;
    let server = federation.node("dc1-server-1");
    let root = bootstrap(server);
    ask(server, "PUT", &format!("/v1/kv/{KEY}"), &root, "v").ok().unwrap();
    let at = SocketAddr::from(([127, 0, 0, 1], server.rpc));
    let certs = federation.dir.0.join("certs");
    let channel = |of: &str| {
        let own = Material::load(material(federation, &certs, of), "consul").unwrap();
        Dialer::new(Some(own), "dc1", "consul").channel(at, Role::Server)
    };

    // Skips methods that need no token: they reveal only the caller's own data, or are restricted by certificate.
    let (agent, gateway) = (channel("dc1-client"), channel("dc1-gateway"));
    let made_up = "9f2b7c1e-0000-4000-8000-00000000000a";
    for (path, need) in TABLE {
        let kind = method::find(path).unwrap().kind;
        if matches!(kind, Kind::Servers) {
            // Raft methods, with an agent's and with a gateway's certificate.
            for (of, channel) in [("an agent", &agent), ("a gateway", &gateway)] {
                for token in [None, Some(root.as_str())] {
                    let (code, reason, text, _) = call(channel, path, token).await;
                    assert_eq!(
                        (code, reason),
                        (tonic::Code::PermissionDenied, Reason::Denied),
                        "{path} by {of}: {text}"
                    );
                }
            }
            continue;
        }
        // An empty request of `Readers` needs no permission; see below.
        if matches!(kind, Kind::Gateways) || matches!(need, Need::Open | Need::Readers) {
            continue;
        }
        for token in [None, Some(made_up)] {
            let (code, reason, text, _) = call(&agent, path, token).await;
            let denied = reason == Reason::Denied;
            match token {
                Some(_) => assert!(denied && text == "ACL not found", "{path}: {code} {text}"),
                // Anonymous reads get a filtered response; invalid requests are refused as such.
                None => {
                    let read = matches!(kind, Kind::Read | Kind::Stream | Kind::Local);
                    let refused = matches!(reason, Reason::Refused | Reason::Invalid);
                    assert!(denied || refused || read, "{path} by nobody: {code} {text}");
                    assert!(code != tonic::Code::Ok || read || *need == Need::Txn, "{path} by nobody was done");
                }
            }
        }
    }
    // The readers of a service are visible to those who may read it.
    let readers = ExportsRequest { readers_of: "web".into(), alone: true }.encode_to_vec();
    for (token, code) in [
        (None, tonic::Code::PermissionDenied),
        (Some(made_up), tonic::Code::PermissionDenied),
        (Some(root.as_str()), tonic::Code::Ok),
    ] {
        let (found, _, text, _) = call_with(&agent, "/causeway.status.v1.Status/Exports", token, &readers).await;
        assert_eq!(found, code, "{token:?}: {text}");
    }
    // Control: a server's own certificate is accepted.
    let (_, reason, text, _) = call(&channel("dc1-server"), "/causeway.raft.v1.Raft/Vote", None).await;
    assert_ne!(reason, Reason::Denied, "{text}");
    let (code, _, text, _) = call(&agent, "/causeway.catalog.v1.Catalog/ListNodes", Some(&root)).await;
    assert_eq!(code, tonic::Code::Ok, "{text}");
    let (code, _, _, filtered) = call(&agent, "/causeway.catalog.v1.Catalog/ListNodes", None).await;
    assert!(code == tonic::Code::Ok && filtered, "who shows none sees less, and is told so");

    // An expired certificate and one of another CA are refused during the handshake.
    let (ca, key) = (certs.join("consul-agent-ca.pem"), certs.join("consul-agent-ca-key.pem"));
    let own = Authority::from_pem(&fs::read(&ca).unwrap(), &fs::read(key).unwrap()).unwrap();
    let stranger = Authority::create(9, &[], SystemTime::now()).unwrap();
    let hour = Duration::from_secs(3600);
    let subject = Subject {
        kind: For::Server,
        datacenter: "dc1".into(),
        domain: "consul".into(),
        node: None,
        additional_dns: Vec::new(),
        additional_ips: Vec::new(),
    };
    // Valid for one day until 23 hours ago. The CA itself is valid from two days before its creation.
    let cases = [
        ("good", own.issue(&subject, 9, SystemTime::now()).unwrap(), true),
        ("over", own.issue(&subject, 1, SystemTime::now() - 47 * hour).unwrap(), false),
        ("another authority's", stranger.issue(&subject, 9, SystemTime::now()).unwrap(), false),
    ];
    for (what, issued, enters) in cases {
        let (cert, key) = (federation.dir.0.join("tried.pem"), federation.dir.0.join("tried-key.pem"));
        fs::write(&cert, &issued.cert_pem).unwrap();
        fs::write(&key, &issued.key_pem).unwrap();
        let client = TlsClient::showing(&ca, &cert, &key);
        assert_eq!(client.enters(server.rpc).is_ok(), enters, "{what}");
    }
}

/// Certificates of another datacenter are accepted by gateways for links only, and by no internal port.
#[test]
fn listeners_refuse_certificates_of_other_datacenters() {
    let mut federation = Federation::prepare("gates-foreign", 2, 1);
    let https = |node: &Node| json!({"serf_lan": node.serf, "http": node.http, "dns": node.dns, "https": node.wan});
    federation.configure(|node| if node.part == Part::Agent { json!({ "ports": https(node) }) } else { json!({}) });
    federation.nodes.retain(|node| node.dc == "dc1");
    federation.nodes.iter_mut().for_each(Node::start);
    let certs = federation.dir.0.join("certs");
    for dc in ["dc1", "dc2"] {
        let made = Command::new(causeway())
            .args(["tls", "cert", "create", "-cli", "-dc", dc])
            .current_dir(&certs)
            .output()
            .unwrap();
        assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
    }
    let ca = certs.join("consul-agent-ca.pem");
    let (server, gateway, agent) =
        (federation.node("dc1-server-1"), federation.node("dc1-gateway"), federation.agent("dc1"));
    for kind in ["server", "gateway", "client", "cli"] {
        for (dc, enters) in [("dc1", true), ("dc2", false)] {
            let file = |end: &str| certs.join(format!("{dc}-{kind}-consul-0{end}.pem"));
            let (cert, key) = (file(""), file("-key"));
            let client = TlsClient::showing(&ca, &cert, &key);
            if enters {
                // The ports open one after the other while the processes start.
                for port in [server.rpc, gateway.lan] {
                    wait(&format!("{port} to take the {kind} of {dc}"), SOON, || client.enters(port));
                }
                wait(&format!("HTTPS to take the {kind} of {dc}"), SOON, || client.call(agent.wan).map(drop));
            } else {
                let entered = [client.enters(server.rpc), client.enters(gateway.lan), client.call(agent.wan).map(drop)];
                assert!(entered.iter().all(Result::is_err), "{kind} of {dc}: {entered:?}");
            }
        }
    }
}

/// Deprecated ACL keys of Consul before 1.4.
#[test]
fn old_keys_of_access_control_mean_what_they_meant() {
    let root = "5e0b7a52-6d1c-4f0e-9a53-0d7a4b1f2c3e";
    let mend = "0b7a525e-1c6d-0e4f-539a-0d7a4b1f2c3f";
    let mut federation = Federation::prepare("gates-legacy", 1, 1);
    federation.configure(|_| {
        json!({
            "acl_datacenter": "dc1", "acl_default_policy": "deny", "acl_down_policy": "extend-cache", "acl_ttl": "1s",
            "acl_master_token": root, "acl_agent_token": root, "acl_agent_master_token": mend,
            "acl_replication_token": root, "enable_acl_replication": true,
        })
    });
    for node in &mut federation.nodes {
        node.start();
    }
    let server = federation.node("dc1-server-1");
    wait("the token of acl_master_token", SOON, || get(server, "/v1/acl/tokens", root).ok().map(drop));
    assert_eq!(ask(server, "PUT", "/v1/acl/bootstrap", "", "").code, 403, "nobody makes another one");
    federation.agent("dc1").serves(root);
    for node in [server, federation.agent("dc1")] {
        assert!(lacks(&get(node, "/v1/kv/a", ""), "key:read", "a"), "acl_default_policy");
        assert_eq!(get(node, "/v1/agent/self", mend).code, 200, "acl_agent_master_token");
        assert_eq!(get(node, "/v1/acl/tokens", mend).code, 403);
    }
    wait("the node by acl_agent_token", SOON, || {
        let found = get(server, "/v1/catalog/node/dc1-agent", root).json()?;
        if found["Node"]["TaggedAddresses"]["lan_ipv4"].is_string() { Ok(()) } else { Err(found.to_string()) }
    });
    for key in ["acl_datacenter", "acl_default_policy", "acl_master_token", "acl_agent_token", "acl_agent_master_token"]
    {
        assert!(server.log().contains(&format!("\"{key}\" is the old spelling")), "{key}");
    }
    for secret in [root, mend] {
        assert!(!server.log().contains(secret), "a secret in the log");
    }
}

fn set(node: &Node, tokens: &Value) {
    let mut config: Value = serde_json::from_slice(&fs::read(node.config_path()).unwrap()).unwrap();
    config["acl"]["tokens"] = tokens.clone();
    node.write_config(&config);
}

#[test]
fn tokens_of_the_agent_are_taken_up_by_a_reload_and_those_set_by_hand_are_kept() {
    let (mut federation, root) = site("gates-tokens", &json!({ "enable_token_persistence": true }));
    let server = federation.node("dc1-server-1");
    let rules = "node_prefix \"\" { policy = \"write\" } service_prefix \"\" { policy = \"read\" } key \"a\" { policy = \"read\" }";
    let (_, first) = token(server, &root, "first", rules, &json!({}));
    let (_, second) = token(server, &root, "second", "key \"a\" { policy = \"write\" }", &json!({}));
    ask(server, "PUT", "/v1/kv/a", &root, "v").ok().unwrap();
    let agent = federation.agent("dc1");
    assert_eq!(get(agent, "/v1/kv/a", "").code, 403, "there is no default token yet");
    let reload = || {
        let done = Command::new(causeway())
            .args(["reload", "-http-addr", &format!("127.0.0.1:{}", agent.http), "-token", &root])
            .output()
            .unwrap();
        assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
    };
    let mend = "0b7a525e-1c6d-0e4f-539a-0d7a4b1f2c40";
    set(agent, &json!({ "default": first, "agent": first, "agent_recovery": mend }));
    reload();
    assert_eq!(get(agent, "/v1/kv/a?raw", "").text(), "v", "the default token of the file");
    assert_eq!(get(agent, "/v1/agent/self", mend).code, 200, "the recovery token of the file");
    wait("the agent's node, by its token", SOON, || {
        let found = get(server, "/v1/catalog/node/dc1-agent", &root).json()?;
        if found["Node"]["TaggedAddresses"]["lan_ipv4"].is_string() { Ok(()) } else { Err(found.to_string()) }
    });
    assert!(!agent.log().contains("restart to apply changes of these keys keys=acl.tokens"), "{}", agent.log());
    let kept = agent.dir.join("data/acl-tokens.json");
    assert!(!kept.exists(), "what a file says is not kept elsewhere");
    // A token set by command overrides the file and outlives reloads and restarts.
    let by_hand = Command::new(causeway())
        .args(["acl", "set-agent-token", "-http-addr", &format!("127.0.0.1:{}", agent.http), "-token", &root])
        .args(["default", &second])
        .output()
        .unwrap();
    assert!(by_hand.status.success(), "{}", String::from_utf8_lossy(&by_hand.stderr));
    assert_eq!(ask(agent, "PUT", "/v1/kv/a", "", "w").code, 200);
    let file: BTreeMap<String, String> = serde_json::from_slice(&fs::read(&kept).unwrap()).unwrap();
    assert_eq!(file, BTreeMap::from([("default".to_owned(), second.clone())]), "that one alone");
    reload();
    assert_eq!(ask(agent, "PUT", "/v1/kv/a", "", "x").code, 200, "over a reload");
    let both =
        "token present in both the configuration and persisted token store, using the persisted token name=\"default\"";
    assert!(agent.log().contains(both), "{}", agent.log());
    // An invalid file changes nothing.
    set(agent, &json!({ "default": "a b", "agent": second }));
    let refused = ask(agent, "PUT", "/v1/agent/reload", &root, "");
    assert!(refused.code == 500 && refused.text().contains("acl.tokens.default"), "{}", refused.text());
    assert_eq!(ask(agent, "PUT", "/v1/kv/a", "", "y").code, 200);
    // A token removed from the file is no longer used.
    set(agent, &json!({ "default": first }));
    reload();
    assert_eq!(get(agent, "/v1/agent/self", mend).code, 403, "the recovery token is gone");
    let node = federation.node_mut("dc1-agent");
    node.kill();
    node.start();
    let agent = federation.agent("dc1");
    wait("the token over a restart", SOON, || ask(agent, "PUT", "/v1/kv/a", "", "z").ok().map(drop));
    for node in &federation.nodes {
        for secret in [&root, &first, &second, &mend.to_owned()] {
            assert!(!node.log().contains(secret.as_str()), "a secret in the log of {}", node.name);
        }
    }
}

/// Requests waiting at an agent end when their token is deleted, and a check cannot be overwritten by its ID.
#[test]
fn who_waits_ends_with_the_token_and_no_check_is_taken_over() {
    let (federation, root) = site("gates-waits", &json!({}));
    let server = federation.node("dc1-server-1");
    let agent = federation.agent("dc1");
    let register = |token: &str, body: &str| ask(agent, "PUT", "/v1/agent/service/register", token, body);
    wait("the agent", SOON, || {
        register(&root, r#"{"Name":"db","Check":{"CheckID":"db-check","TTL":"90s","Status":"critical"}}"#)
            .ok()
            .map(drop)
    });
    // Its check gets the ID `service:x:1`, as would the first of several checks of `x`.
    register(&root, r#"{"ID":"x:1","Name":"db","Check":{"TTL":"90s"}}"#).ok().unwrap();
    // The ID of another service's check, in the registration of an own service and alone.
    let (_, web) = token(server, &root, "web", "service \"web\" { policy = \"write\" }", &json!({}));
    for body in [
        r#"{"Name":"web","Check":{"CheckID":"db-check","TTL":"9s","Status":"passing"}}"#,
        r#"{"Name":"web","Checks":[{"CheckID":"w","TTL":"9s"},{"CheckID":"db-check","TTL":"9s","Status":"passing"}]}"#,
        r#"{"ID":"x","Name":"web","Checks":[{"TTL":"9s"},{"TTL":"9s"}]}"#,
    ] {
        let answer = register(&web, body);
        assert!(answer.code == 403 && answer.text().starts_with("Permission denied"), "{body}: {}", answer.text());
    }
    assert_eq!(register(&web, r#"{"Name":"web","Check":{"CheckID":"w","TTL":"9s"}}"#).code, 200);
    let alone = r#"{"ID":"db-check","Name":"x","ServiceID":"web","TTL":"9s","Status":"passing"}"#;
    assert_eq!(ask(agent, "PUT", "/v1/agent/check/register", &web, alone).code, 403);
    let check = get(agent, "/v1/agent/checks", &root).json().unwrap()["db-check"].clone();
    assert_eq!((text(&check, "ServiceName"), text(&check, "Status")), ("db".into(), "critical".into()));

    let rules = "agent_prefix \"\" { policy = \"read\" } event_prefix \"\" { policy = \"write\" } service \"db\" { policy = \"read\" } node_prefix \"\" { policy = \"read\" }";
    let (id, waiting) = token(server, &root, "waiting", rules, &json!({}));
    ask(agent, "PUT", "/v1/event/fire/x", &waiting, "").ok().unwrap();
    let index =
        wait("the event", SOON, || match get(agent, "/v1/event/list", &waiting).ok()?.header("x-consul-index") {
            Some(index) if index != "1" => Ok(index.to_owned()),
            other => Err(format!("{other:?}")),
        });
    let shown = get(agent, "/v1/agent/service/db", &waiting);
    let hash = shown.header("x-consul-contenthash").unwrap().to_owned();
    let paths = [
        format!("/v1/event/list?index={index}&wait=10m"),
        format!("/v1/agent/service/db?hash={hash}&wait=10m"),
        "/v1/agent/monitor?loglevel=trace".to_owned(),
    ];
    let before = agent.log().matches("blocking query started").count();
    let waits: Vec<_> = paths
        .iter()
        .map(|path| {
            let (port, path, secret) = (agent.http, path.clone(), waiting.clone());
            std::thread::spawn(move || http::request_with(port, "GET", &path, &[("X-Consul-Token", &secret)], b""))
        })
        .collect();
    wait("all three at the agent", SOON, || match agent.log().matches("blocking query started").count() - before {
        3.. => Ok(()),
        n => Err(format!("{n} of 3")),
    });
    assert_eq!(ask(server, "DELETE", &format!("/v1/acl/token/{id}"), &root, "").text(), "true");
    for (path, wait) in paths.iter().zip(waits) {
        let answer = wait.join().unwrap();
        // The log stream ends, the others get the reason.
        let code = if path.contains("monitor") { 200 } else { 403 };
        assert_eq!(answer.code, code, "{path}: {}", answer.text());
    }
}

/// No token appears in logs, metrics, errors, archives or web pages.
#[test]
fn no_secret_is_in_logs_metrics_errors_archives_or_pages() {
    let (federation, root) = site("gates-secrets", &json!({ "enable_token_persistence": true }));
    let server = federation.node("dc1-server-1");
    let agent = federation.agent("dc1");
    let rules = "key_prefix \"\" { policy = \"write\" } service_prefix \"\" { policy = \"write\" } node_prefix \"\" { policy = \"write\" } agent_prefix \"\" { policy = \"write\" } query_prefix \"\" { policy = \"write\" }";
    let (id, own) = token(server, &root, "own", rules, &json!({}));
    let (_, reader) = token(server, &root, "reader", "acl = \"read\"", &json!({}));
    let made_up = "9f2b7c1e-0000-4000-8000-00000000000e";
    let mend = "0b7a525e-1c6d-0e4f-539a-0d7a4b1f2c41";
    let secrets = [root.as_str(), own.as_str(), mend, made_up];
    let mut said = Vec::new();
    for node in [server, agent] {
        for (which, secret) in
            [("default", own.as_str()), ("agent", &own), ("agent_recovery", mend), ("replication", &own)]
        {
            let body = json!({ "Token": secret }).to_string();
            ask(node, "PUT", &format!("/v1/agent/token/{which}"), &root, &body).ok().unwrap();
        }
        let service = json!({ "Name": "web", "Token": own, "Port": 80, "Check": { "TTL": "9s" } }).to_string();
        ask(node, "PUT", "/v1/agent/service/register", &own, &service).ok().unwrap();
        for secret in secrets {
            // With each way to send a token, in valid and invalid requests.
            for path in [
                "/v1/kv/a",
                "/v1/nope",
                "/v1/kv/%zz",
                "/v1/agent/service/x",
                "/v1/acl/token/x",
                "/v1/catalog/nodes?filter=x",
            ] {
                let and = if path.contains('?') { '&' } else { '?' };
                said.push(get(node, &format!("{path}{and}token={secret}"), ""));
                said.push(get(node, path, secret));
                let bearer = format!("Bearer {secret}");
                said.push(http::request_with(node.http, "PUT", path, &[("Authorization", &bearer)], b"{"));
            }
            said.push(ask(node, "PUT", "/v1/agent/token/default", &root, &format!("{{\"Token\": \"{secret}\", ")));
            said.push(ask(node, "PUT", "/v1/acl/token", secret, &format!("{{\"SecretID\": \"{secret}\"}}")));
        }
        for path in [
            "/v1/agent/self",
            "/v1/agent/metrics",
            "/v1/agent/metrics?format=prometheus",
            "/v1/agent/services",
            "/v1/agent/service/web",
            "/v1/agent/checks",
            "/v1/agent/members",
            "/v1/agent/host",
            "/v1/catalog/services",
            "/v1/health/service/web",
            "/v1/internal/ui/nodes",
            "/v1/internal/ui/services",
            "/v1/internal/ui/node/dc1-agent",
            "/v1/internal/ui/catalog-overview",
            "/v1/operator/raft/configuration",
            "/v1/acl/replication",
            "/ui/",
        ] {
            said.push(get(node, path, &root));
        }
        // Secrets of tokens are shown only with write access to ACLs.
        said.push(get(node, "/v1/acl/tokens", &reader).ok().unwrap());
    }
    // A prepared query contains its token, which is shown only with write access to ACLs.
    let query = json!({ "Name": "q", "Token": own, "Service": { "Service": "web" } }).to_string();
    ask(server, "POST", "/v1/query", &own, &query).ok().unwrap();
    said.push(get(server, "/v1/query", &own));
    said.push(get(server, "/v1/query/q/explain", &own));
    assert_eq!(said.last().unwrap().header("x-consul-results-filtered-by-acls"), Some("true"));
    for answer in &said {
        for secret in secrets {
            assert!(!answer.text().contains(secret), "{}", answer.text());
        }
    }
    assert!(get(server, &format!("/v1/acl/token/{id}"), &root).text().contains(&own), "or this looks for nothing");

    // A debug archive, and the output of commands.
    let out = federation.dir.0.join("archive");
    let debug = Command::new(causeway())
        .args(["debug", "-http-addr", &format!("127.0.0.1:{}", agent.http), "-duration", "10s", "-interval", "5s"])
        .args(["-archive=false", "-output", out.to_str().unwrap()])
        .env("CONSUL_HTTP_TOKEN", &root)
        .output()
        .unwrap();
    assert!(debug.status.success(), "{}", String::from_utf8_lossy(&debug.stderr));
    let mut texts = vec![debug.stdout, debug.stderr];
    let mut dirs = vec![out.clone()];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
            if entry.is_dir() { dirs.push(entry) } else { texts.push(fs::read(entry).unwrap()) }
        }
    }
    assert!(texts.len() > 5, "{} files in the archive", texts.len());
    for args in [["kv", "get", "a/b"].as_slice(), &["members"], &["acl", "token", "read", "-id", "x"]] {
        let mut command = Command::new(causeway());
        command
            .args(args)
            .env("CONSUL_HTTP_TOKEN", made_up)
            .env("CONSUL_HTTP_ADDR", format!("127.0.0.1:{}", agent.http));
        let done = command.output().unwrap();
        assert!(!done.status.success(), "{args:?}");
        texts.extend([done.stdout, done.stderr]);
    }
    texts.extend(federation.nodes.iter().map(|node| node.log().into_bytes()));
    for text in &texts {
        let text = String::from_utf8_lossy(text);
        for secret in secrets {
            let line = text.lines().find(|line| line.contains(secret));
            assert!(line.is_none(), "a secret: {}", line.unwrap_or_default());
        }
    }
    // No core dumps, and secrets on disk are readable by this user only.
    for node in &federation.nodes {
        if let Ok(limits) = fs::read_to_string(format!("/proc/{}/limits", node.pid())) {
            let core = limits.lines().find(|line| line.starts_with("Max core file size")).unwrap();
            let [soft, hard] = [4, 5].map(|at| core.split_whitespace().nth(at).unwrap());
            assert!(soft == "1" || soft == "0" && hard == "0", "{core}");
        }
        use std::os::unix::fs::PermissionsExt;
        let closed = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o077 == 0;
        let mut dirs = vec![node.dir.join("data")];
        while let Some(dir) = dirs.pop() {
            for entry in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
                // The parent's mode protects everything below.
                if closed(&entry) {
                    continue;
                }
                if entry.is_dir() {
                    dirs.push(entry);
                    continue;
                }
                let bytes = fs::read(&entry).unwrap_or_default();
                let holds = |secret: &&str| bytes.windows(secret.len()).any(|w| w == secret.as_bytes());
                let open = secrets.iter().any(holds);
                assert!(!open, "{} holds a secret and others may read it", entry.display());
            }
        }
    }
    assert!(federation.nodes.iter().any(|node| node.part == Part::Agent));
}
