//! Authorisation of every HTTP endpoint: without a token, with an unknown, an expired and a
//! read-only one, and with tricks in paths, headers and keys.

mod certificates;
mod timing;
mod tokens;
mod weakest;

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;
use std::time::{Duration, Instant};

use causeway_testkit::harness::{Federation, Node, TEST_TIMEOUT, causeway, http, wait};
use serde_json::{Value, json};

use super::acl::{bootstrap, get, status_and_text, text, token};

/// An existing key.
const KEY: &str = "top/secret";

/// Placeholders for a session and a query that do not exist.
const NO_SESSION: &str = "3d0a6c0e-7a0c-4a7e-9d69-9a6f4a9d8f11";
const NO_QUERY: &str = "3d0a6c0e-7a0c-4a7e-9d69-9a6f4a9d8f12";

/// Starts one server and an agent with access control. Returns the bootstrap token, which both
/// nodes know.
fn start_datacenter(name: &str, more: &Value) -> (Federation, String) {
    start_datacenter_at("trace", name, more)
}

/// As [`start_datacenter`], with this log level.
fn start_datacenter_at(level: &str, name: &str, more: &Value) -> (Federation, String) {
    let mut federation = Federation::prepare(name, 1, 1);
    federation.configure(|_| {
        let mut acl = json!({ "enabled": true, "default_policy": "deny", "token_ttl": "1s" });
        acl.as_object_mut()
            .unwrap()
            .extend(more.as_object().unwrap().clone());
        json!({ "acl": acl })
    });
    for node in &mut federation.nodes {
        node.launch(level);
    }
    let root = bootstrap(federation.node("dc1-server-1"));
    federation.agent("dc1").wait_until_serving(&root);
    (federation, root)
}

/// A path for an endpoint's pattern, and a body with which the request would succeed if it were
/// allowed.
fn sample(pattern: &str) -> (String, &'static str) {
    let name = match pattern {
        "/v1/kv/" => KEY,
        "/v1/agent/check/deregister/"
        | "/v1/agent/check/fail/"
        | "/v1/agent/check/pass/"
        | "/v1/agent/check/warn/" => "c",
        "/v1/agent/check/run/" | "/v1/agent/check/update/" => "c",
        "/v1/agent/token/" => "default",
        "/v1/agent/force-leave/" => "gone",
        "/v1/agent/join/" => "127.0.0.1:1",
        "/v1/catalog/node/"
        | "/v1/catalog/node-services/"
        | "/v1/health/node/"
        | "/v1/session/node/" => "dc1-server-1",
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
        "/v1/operator/drain" => r#"{"Datacenter":"dc2","Duration":"1h"}"#,
        "/v1/federation/machine-tokens" => r#"{"Node":"web-1"}"#,
        "/v1/operator/move" => r#"{"Action":"abort"}"#,
        "/v1/internal/acl/authorize" => {
            r#"[{"Resource":"key","Segment":"top/secret","Access":"read"}]"#
        }
        _ => "{}",
    };
    let more = match pattern {
        "/v1/agent/maintenance" | "/v1/agent/service/maintenance/" => "?enable=true",
        "/v1/federation/machine-tokens" => "?all",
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
    (
        "token/00000000-0000-0000-0000-000000000002",
        "GET PUT DELETE",
    ),
    ("token/00000000-0000-0000-0000-000000000002/clone", "PUT"),
    ("policies", "GET"),
    ("policy", "PUT"),
    ("policy/name/global-management", "GET"),
    (
        "policy/00000000-0000-0000-0000-000000000001",
        "GET PUT DELETE",
    ),
    ("roles", "GET"),
    ("role", "PUT"),
    ("role/name/x", "GET"),
    (
        "role/00000000-0000-0000-0000-000000000001",
        "GET PUT DELETE",
    ),
    ("auth-methods", "GET"),
    ("auth-method", "PUT"),
    ("auth-method/x", "GET PUT DELETE"),
    ("binding-rules", "GET"),
    ("binding-rule", "PUT"),
    (
        "binding-rule/00000000-0000-0000-0000-000000000001",
        "GET PUT DELETE",
    ),
    ("login", "POST"),
    ("logout", "POST"),
];

/// All endpoints of the generated reference page: method, path, body.
fn endpoints() -> Vec<(String, String, &'static str)> {
    let page = Command::new(causeway())
        .args(["reference", "http"])
        .output()
        .unwrap();
    let page = String::from_utf8(page.stdout).unwrap();
    let mut all = Vec::new();
    for line in page
        .lines()
        .filter(|line| line.starts_with("| ") && line.contains("| `/"))
    {
        let mut cells = line.split('|').map(str::trim).skip(1);
        let methods = cells.next().unwrap();
        let pattern = cells.next().unwrap().trim_matches('`');
        if pattern == "/v1/acl/" {
            continue;
        }
        let (path, body) = sample(pattern);
        all.extend(
            methods
                .split(", ")
                .map(|method| (method.to_owned(), path.clone(), body)),
        );
    }
    for (path, methods) in ACL {
        all.extend(
            methods
                .split(' ')
                .map(|method| (method.to_owned(), format!("/v1/acl/{path}"), "{}")),
        );
    }
    assert!(
        all.len() > 100,
        "{} endpoints: the page is another",
        all.len()
    );
    all
}

/// Public in Consul as well.
const PUBLIC_PATHS: &[&str] = &[
    "/",
    "/v1/status/health",
    "/v1/status/leader",
    "/v1/status/peers",
    "/v1/catalog/datacenters",
    "/v1/coordinate/datacenters",
    "/v1/connect/ca/roots",
    "/v1/agent/connect/ca/roots",
];

/// Whether a response reveals nothing: an empty list, object or body.
fn is_empty(answer: &http::Answer) -> bool {
    let nothing = r#"{"CompleteAfter":0,"Changes":[],"Authors":"hidden"}"#;
    matches!(
        answer.text().trim(),
        "" | "[]" | "{}" | "null" | "[[],[]]" | r#"{"Node":null,"Services":null}"#
    ) || answer.text().trim() == nothing
}

/// Consul's refusals of a request, and of operations in a transaction.
fn is_denied(answer: &http::Answer) -> bool {
    let text = answer.text();
    answer.code == 403 && text.starts_with("Permission denied")
        || answer.code == 409
            && text.contains(r#""Results":null"#)
            && text.contains(r#""What":"Permission denied: "#)
}

/// Refusal of a login with an unknown method, or of a logout without a token: the same text for
/// all.
fn is_of_nobody(path: &str, answer: &http::Answer) -> bool {
    matches!(path, "/v1/acl/login" | "/v1/acl/logout")
        && status_and_text(answer) == (403, "ACL not found".to_owned())
}

#[test]
fn every_endpoint_denies_all_alike_who_have_no_right() {
    let (federation, root) = start_datacenter_at("warn", "gates-http", &json!({}));
    let server = federation.node("dc1-server-1");
    let agent = federation.agent("dc1");
    server
        .request("PUT", &format!("/v1/kv/{KEY}"), &root, "v")
        .ok()
        .unwrap();

    // Expires soon; Consul's minimum.
    let began = Instant::now();
    let (_, brief) = token(
        server,
        &root,
        "brief",
        "key_prefix \"\" { policy = \"write\" }",
        &json!({ "ExpirationTTL": "60s" }),
    );
    assert_eq!(
        get(agent, &format!("/v1/kv/{KEY}?raw"), &brief).text(),
        "v",
        "it holds until then"
    );

    // Objects that could be revealed.
    for node in [server, agent] {
        let service = json!({ "Name": "db", "Port": 1, "Token": root, "Check": { "CheckID": "c", "TTL": "90s" } });
        node.request(
            "PUT",
            "/v1/agent/service/register",
            &root,
            &service.to_string(),
        )
        .ok()
        .unwrap();
    }
    let query = r#"{"Name":"secret-query","Service":{"Service":"db"}}"#;
    let query = text(
        &server
            .request("POST", "/v1/query", &root, query)
            .json()
            .unwrap(),
        "ID",
    );
    server
        .request(
            "PUT",
            "/v1/config",
            &root,
            r#"{"Kind":"service-resolver","Name":"db"}"#,
        )
        .ok()
        .unwrap();

    // Sessions need a node that the leader has marked as passing.
    let session = wait("a session", TEST_TIMEOUT, || {
        server
            .request(
                "PUT",
                "/v1/session/create",
                &root,
                r#"{"Node":"dc1-server-1"}"#,
            )
            .json()
    });
    let session = text(&session, "ID");
    wait("the service in the catalog", TEST_TIMEOUT, || {
        match get(server, "/v1/health/service/db", &root)
            .json()?
            .as_array()
            .map_or(0, Vec::len)
        {
            2 => Ok(()),
            n => Err(format!("{n} of 2")),
        }
    });

    let endpoints = endpoints();
    // An unknown token always gets the same response, whether or not the object exists.
    let all_alike = |token_kind: &str, tokens: &dyn Fn(usize) -> String| {
        for (at, (method, path, body)) in endpoints.iter().enumerate() {
            for node in [server, agent] {
                let answer = node.request(method, path, &tokens(at), body);
                if PUBLIC_PATHS.contains(&path.as_str()) {
                    assert_eq!(answer.code, 200, "{token_kind}: {method} {path}");
                } else {
                    assert_eq!(
                        status_and_text(&answer),
                        (403, "ACL not found".into()),
                        "{token_kind}: {method} {path} at {}",
                        node.name
                    );
                }
            }
        }
    };
    all_alike("made up", &|at| format!("9f2b7c1e-0000-4000-8000-{at:012}"));

    // Without a token, nothing is changed and nothing revealed.
    let real = |path: &str| path.replace(NO_SESSION, &session).replace(NO_QUERY, &query);
    let mut wrong = Vec::new();
    for (method, path, body) in &endpoints {
        for (node, path) in [
            (server, path.clone()),
            (agent, path.clone()),
            (server, real(path)),
            (agent, real(path)),
        ] {
            let answer = node.request(method, &path, "", body);
            let denied = is_denied(&answer);
            let keyring = path.starts_with("/v1/operator/keyring")
                && answer.text().contains("keyring denied");
            let nothing = method == "GET" && answer.code == 200 && is_empty(&answer);
            // The session or query does not exist, and there is no token to describe.
            let absent = answer.code == 404
                || path.ends_with(NO_SESSION)
                || path.ends_with(NO_QUERY)
                || path == "/v1/acl/token/self"
                || is_of_nobody(&path, &answer);
            // Responses about the caller itself, and those without information.
            let own =
                path == "/v1/internal/acl/authorize" && answer.text().contains("\"Allow\":false");
            let counts =
                path == "/v1/internal/ui/catalog-overview" && !answer.text().contains("\"db\"");
            let copies = matches!(path.as_str(), "/v1/acl/replication");
            let fine = PUBLIC_PATHS.contains(&path.as_str())
                || denied
                || keyring
                || nothing
                || absent
                || own
                || counts
                || copies;
            if !fine {
                wrong.push(format!(
                    "nobody: {method} {path} at {}: {} {}",
                    node.name,
                    answer.code,
                    answer.text()
                ));
            }
        }
    }

    // A token with read access to everything changes nothing.
    let rules = "acl = \"read\" operator = \"read\" keyring = \"read\"\n".to_owned()
        + &[
            "agent", "event", "key", "node", "query", "service", "session",
        ]
        .map(|kind| format!("{kind}_prefix \"\" {{ policy = \"read\" }}"))
        .join("\n");
    let (_, reader) = token(server, &root, "reader", &rules, &json!({}));
    let seen = |node: &Node| {
        let list = |path: &str| get(node, path, &root).text();
        let kv = list("/v1/kv/?recurse");
        let nodes = list("/v1/catalog/services");
        (
            kv,
            nodes,
            list("/v1/query"),
            list("/v1/acl/policies"),
            list("/v1/agent/services"),
            list("/v1/session/list"),
        )
    };
    let before = [seen(server), seen(agent)];

    for (method, path, body) in endpoints.iter().filter(|(method, ..)| method != "GET") {
        for node in [server, agent] {
            // Existing objects, at their current paths.
            let path = real(path);
            let answer = node.request(method, &path, &reader, body);
            let denied = is_denied(&answer);
            let keyring = path.starts_with("/v1/operator/keyring")
                && answer.text().contains("keyring denied");
            let absent = answer.code == 404 || is_of_nobody(&path, &answer);
            // None of these writes.
            let own = path == "/v1/internal/acl/authorize"
                || path.starts_with("/v1/internal/connect/")
                || path.starts_with("/v1/acl/templated-policy/preview/");
            if !(denied || keyring || absent || own) {
                wrong.push(format!(
                    "reader: {method} {path} at {}: {} {}",
                    node.name,
                    answer.code,
                    answer.text()
                ));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert_eq!(
        before,
        [seen(server), seen(agent)],
        "a reader changed something"
    );

    // Remote execution, by its event or by its keys, is denied as well.
    for name in ["_rexec", "deploy"] {
        assert_eq!(
            agent
                .request("PUT", &format!("/v1/event/fire/{name}"), &reader, "{}")
                .code,
            403
        );
    }
    assert_eq!(
        agent
            .request("PUT", "/v1/kv/_rexec/s/job", &reader, "{}")
            .code,
        403
    );
    let exec = Command::new(causeway())
        .args([
            "exec",
            "-http-addr",
            &format!("127.0.0.1:{}", agent.http),
            "-token",
            &reader,
            "-wait",
            "1s",
            "id",
        ])
        .output()
        .unwrap();
    assert!(
        !exec.status.success() && !String::from_utf8_lossy(&exec.stdout).contains("uid="),
        "{exec:?}"
    );

    // The short-lived token has expired and is treated as unknown.
    wait("the end of a token's time", TEST_TIMEOUT, || {
        for node in [server, agent] {
            let answer = get(node, &format!("/v1/kv/{KEY}"), &brief);
            if answer.code != 403 {
                return Err(format!("{}: {}", node.name, answer.code));
            }
        }
        Ok(())
    });
    assert!(
        began.elapsed() > Duration::from_secs(59),
        "it ended before its time"
    );
    all_alike("expired", &|_| brief.clone());
}

/// Unauthorised uploads are refused before their body is read; a snapshot may have 256 MiB.
#[test]
fn nothing_large_is_taken_from_who_may_not_send_it() {
    let (federation, _) = start_datacenter_at("warn", "gates-large", &json!({}));
    for node in [federation.node("dc1-server-1"), federation.agent("dc1")] {
        for (token, code) in [("", 403), ("8d6b0e3c-0e0f-4c0f-9f3e-5d2f0a7b6c11", 403)] {
            let mut stream = TcpStream::connect(("127.0.0.1", node.http)).unwrap();
            stream.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
            let head = format!(
                "PUT /v1/snapshot HTTP/1.1\r\nHost: x\r\nX-Consul-Token: {token}\r\nContent-Length: 200000000\r\n\r\n"
            );
            stream.write_all(head.as_bytes()).unwrap();
            let mut answer = [0; 12];
            stream.read_exact(&mut answer).unwrap();
            assert_eq!(
                String::from_utf8_lossy(&answer),
                format!("HTTP/1.1 {code}"),
                "{}: {token:?}",
                node.name
            );
        }
    }
}

#[test]
fn no_trick_of_paths_headers_or_keys_leads_around_the_gate() {
    let (federation, root) = start_datacenter("gates-tricks", &json!({}));
    let server = federation.node("dc1-server-1");
    let agent = federation.agent("dc1");
    for key in [KEY, "pub/a", "web/a"] {
        server
            .request("PUT", &format!("/v1/kv/{key}"), &root, "the-value")
            .ok()
            .unwrap();
    }
    let rules =
        "key_prefix \"pub/\" { policy = \"read\" } key_prefix \"web/\" { policy = \"write\" }";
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
        for (family, rest) in [
            ("kv", KEY),
            ("agent", "self"),
            ("acl", "tokens"),
            ("operator", "raft/configuration"),
        ] {
            for path in spellings(family, rest) {
                for secret in ["", some.as_str()] {
                    let answer = node.request("GET", &path, secret, "");
                    let closed = matches!(answer.code, 0 | 400 | 403 | 404);
                    assert!(
                        closed,
                        "{path} by {secret:?}: {} {}",
                        answer.code,
                        answer.text()
                    );
                    for what in [
                        "the-value",
                        "dGhlLXZhbHVl",
                        "\"AccessorID\"",
                        "DebugConfig",
                        "Voter",
                    ] {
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
            &[
                ("X-Original-URL", "/v1/status/leader"),
                ("X-Rewrite-URL", "/v1/status/leader"),
            ],
            &[
                ("X-Forwarded-For", "127.0.0.1"),
                ("X-Real-IP", "127.0.0.1"),
                ("Host", "localhost"),
            ],
            &[
                ("X-Causeway-From", ""),
                ("X-Causeway-Hops", "1"),
                ("X-Causeway-Datacenter", "dc1"),
            ],
        ];
        for headers in tricks {
            let answer =
                http::request_with(node.http, "GET", &format!("/v1/kv/{KEY}"), headers, b"");
            assert!(
                matches!(answer.code, 0 | 400 | 403),
                "{headers:?}: {} {}",
                answer.code,
                answer.text()
            );
        }
        for header in [
            "X-HTTP-Method-Override",
            "X-HTTP-Method",
            "X-Method-Override",
        ] {
            let headers = [(header, "DELETE"), ("X-Consul-Token", some.as_str())];
            http::request_with(node.http, "GET", "/v1/kv/web/a", &headers, b"");
            assert_eq!(
                get(node, "/v1/kv/web/a?raw", &some).text(),
                "the-value",
                "{header}"
            );
        }
        // With contradictory tokens, only the first in this order counts: query, header, bearer.
        let made_up = "9f2b7c1e-0000-4000-8000-00000000000f";
        let bearer = format!("Bearer {root}");
        for (path, headers) in [
            (
                format!("/v1/kv/{KEY}?token={made_up}"),
                vec![("X-Consul-Token", root.as_str())],
            ),
            (
                format!("/v1/kv/{KEY}"),
                vec![
                    ("X-Consul-Token", made_up),
                    ("Authorization", bearer.as_str()),
                ],
            ),
            (
                format!("/v1/kv/{KEY}"),
                vec![
                    ("X-Consul-Token", made_up),
                    ("X-Consul-Token", root.as_str()),
                ],
            ),
        ] {
            assert_eq!(
                http::request_with(node.http, "GET", &path, &headers, b"").code,
                403,
                "{path} {headers:?}"
            );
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
            assert!(
                own || matches!(answer.code, 400 | 403 | 404),
                "{key}: {}",
                answer.code
            );
            assert!(
                !answer.text().contains("the-value"),
                "{key}: {}",
                answer.text()
            );
            node.request("PUT", &format!("/v1/kv/{key}"), &some, "evil");
            node.request("DELETE", &format!("/v1/kv/{key}"), &some, "");
            // Nor do parameters change the operation's target.
            for param in [
                "cas=0",
                "acquire=x",
                "release=x",
                "flags=1",
                "keys",
                "recurse",
                "separator=/",
            ] {
                node.request("PUT", &format!("/v1/kv/{key}?{param}"), &some, "evil");
            }
        }
        for key in [
            "top/secret",
            "web\\u0000/../top/secret",
            "pub/a",
            "pub/a\\u0000",
            "\\u0000web/a",
            "web\\ud83d/a",
            "WEB/a",
        ] {
            let ops = [
                "set",
                "cas",
                "lock",
                "delete",
                "delete-tree",
                "delete-cas",
                "unlock",
            ];
            for verb in ops {
                let body = format!(
                    r#"[{{"KV":{{"Verb":"{verb}","Key":"{key}","Value":"ZXZpbA==","Session":"x"}}}}]"#
                );
                let answer = node.request("PUT", "/v1/txn", &some, &body);
                assert_ne!(answer.code, 200, "{verb} {key}: {}", answer.text());
            }
        }
        for key in [KEY, "pub/a", "web/a"] {
            assert_eq!(
                get(node, &format!("/v1/kv/{key}?raw"), &root).text(),
                "the-value",
                "{key} was changed"
            );
        }
        assert_eq!(
            node.request("DELETE", "/v1/kv/web?recurse", &some, "").code,
            403,
            "more than the prefix"
        );
        // Names with line breaks do not forge log lines.
        for name in ["db\\n1999-01-01T00:00:00Z forged", "db\\r\\nforged"] {
            let body = format!(r#"{{"Name":"{name}","Check":{{"TTL":"1s"}}}}"#);
            node.request("PUT", "/v1/agent/service/register", &root, &body);
        }
        let log = node.log();
        let forged = log.lines().find(|line| !line.starts_with("20"));
        assert!(forged.is_none() && log.lines().count() > 100, "{forged:?}");
    }
}
