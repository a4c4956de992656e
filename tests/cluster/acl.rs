//! Access control: requests without a token or with an unknown one are denied from the first
//! request. Others get what their policies allow, by HTTP, DNS, blocking queries and views, in all
//! datacenters, and only as long as the policies do.

use std::collections::BTreeSet;

use causeway_testkit::harness::{Federation, Node, NodeKind, TEST_TIMEOUT, http, wait};
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use serde_json::{Value, json};

const UNKNOWN: &str = "9f2b7c1e-0000-4000-8000-000000000001";

/// Whether a refusal names the missing permission and its resource; empty: any.
pub(super) fn lacks(answer: &http::Answer, permission: &str, resource: &str) -> bool {
    let on = if resource.is_empty() {
        String::new()
    } else {
        format!(" on \"{resource}\"")
    };
    let text = answer.text();
    answer.code == 403
        && text.starts_with("Permission denied: ")
        && text.contains(&format!(" lacks permission '{permission}'{on}"))
}

pub(super) fn get(node: &Node, path: &str, token: &str) -> http::Answer {
    node.request("GET", path, token, "")
}

pub(super) fn status_and_text(answer: &http::Answer) -> (u16, String) {
    (answer.code, answer.text())
}

pub(super) fn text(value: &Value, key: &str) -> String {
    value[key]
        .as_str()
        .unwrap_or_else(|| panic!("no {key} in {value}"))
        .to_owned()
}

/// Creates a policy and a token with it. Returns accessor and secret.
pub(super) fn token(
    node: &Node,
    root: &str,
    name: &str,
    rules: &str,
    more: &Value,
) -> (String, String) {
    let policy = json!({ "Name": name, "Rules": rules }).to_string();
    wait("the policy to be made", TEST_TIMEOUT, || {
        let made = node.request("PUT", "/v1/acl/policy", root, &policy);
        // The response to an earlier attempt may have been lost.
        if made.code == 200 || made.text().contains("already exists") {
            Ok(())
        } else {
            Err(made.text())
        }
    });
    let mut body = json!({ "Description": name, "Policies": [{ "Name": name }] });
    body.as_object_mut()
        .unwrap()
        .extend(more.as_object().cloned().unwrap_or_default());
    // A local token is created where the policy may not have been replicated yet.
    let made = wait("the policy", TEST_TIMEOUT, || {
        node.request("PUT", "/v1/acl/token", root, &body.to_string())
            .json()
    });
    (text(&made, "AccessorID"), text(&made, "SecretID"))
}

pub(super) fn bootstrap(node: &Node) -> String {
    wait("the bootstrap", TEST_TIMEOUT, || {
        Ok(text(
            &node.request("PUT", "/v1/acl/bootstrap", "", "").json()?,
            "SecretID",
        ))
    })
}

/// Waits until all nodes of a datacenter are in its catalog.
pub(super) fn settled(federation: &Federation, dc: &str, root: &str) {
    let agent = federation.agent(dc);
    let expected = federation.nodes.iter().filter(|n| n.dc == dc).count();
    wait("all nodes in the catalog", TEST_TIMEOUT, || {
        let nodes = get(agent, "/v1/catalog/nodes", root).json()?;
        let found = nodes.as_array().map_or(0, Vec::len);
        if found == expected {
            Ok(())
        } else {
            Err(format!("{found} of {expected}"))
        }
    });
}

/// Endpoints that reveal or change anything.
const PATHS: &[(&str, &str)] = &[
    ("GET", "/v1/acl/token/self"),
    ("GET", "/v1/acl/tokens"),
    ("GET", "/v1/acl/policies"),
    ("GET", "/v1/acl/roles"),
    ("GET", "/v1/agent/self"),
    ("GET", "/v1/agent/members"),
    ("GET", "/v1/agent/services"),
    ("GET", "/v1/agent/checks"),
    ("GET", "/v1/agent/host"),
    ("GET", "/v1/agent/metrics"),
    ("GET", "/v1/agent/monitor"),
    ("GET", "/v1/agent/version"),
    ("GET", "/v1/agent/service/web"),
    ("GET", "/v1/agent/health/service/name/web"),
    ("GET", "/v1/agent/health/service/id/web"),
    ("PUT", "/v1/agent/reload"),
    ("PUT", "/v1/agent/leave"),
    ("PUT", "/v1/agent/join/127.0.0.1"),
    ("PUT", "/v1/agent/force-leave/x"),
    ("PUT", "/v1/agent/maintenance?enable=true"),
    ("PUT", "/v1/agent/service/deregister/web"),
    ("PUT", "/v1/agent/service/maintenance/web?enable=true"),
    ("PUT", "/v1/agent/check/deregister/x"),
    ("PUT", "/v1/agent/check/pass/x"),
    ("PUT", "/v1/agent/check/update/x"),
    ("PUT", "/v1/agent/token/default"),
    ("GET", "/v1/catalog/nodes"),
    ("GET", "/v1/catalog/services"),
    ("GET", "/v1/catalog/service/consul"),
    ("GET", "/v1/catalog/node/x"),
    ("GET", "/v1/catalog/node-services/x"),
    ("GET", "/v1/health/node/x"),
    ("GET", "/v1/health/service/consul"),
    ("GET", "/v1/health/service/consul?cached"),
    ("GET", "/v1/health/checks/x"),
    ("GET", "/v1/health/state/any"),
    ("GET", "/v1/kv/a"),
    ("GET", "/v1/kv/a?stale"),
    ("GET", "/v1/kv/?keys"),
    ("GET", "/v1/kv/a?recurse"),
    ("PUT", "/v1/kv/a"),
    ("DELETE", "/v1/kv/a?recurse"),
    ("GET", "/v1/session/list"),
    ("GET", "/v1/session/node/x"),
    ("GET", "/v1/event/list"),
    ("GET", "/v1/coordinate/nodes"),
    ("GET", "/v1/coordinate/node/x"),
    ("GET", "/v1/query"),
    ("GET", "/v1/operator/raft/configuration"),
    ("GET", "/v1/operator/autopilot/configuration"),
    ("GET", "/v1/operator/autopilot/health"),
    ("GET", "/v1/operator/jobs"),
    ("GET", "/v1/operator/usage"),
    ("GET", "/v1/snapshot"),
    ("GET", "/v1/config/service-defaults"),
    ("GET", "/v1/internal/ui/nodes"),
    ("GET", "/v1/health/services"),
    ("GET", "/v1/internal/ui/services"),
    ("GET", "/v1/internal/exports"),
    ("GET", "/v1/internal/replication"),
    ("GET", "/v1/internal/federation"),
    ("GET", "/v1/changes?kind=link"),
    ("GET", "/v1/internal/reach"),
    ("GET", "/v1/internal/resolve/web"),
];

#[test]
fn who_is_not_known_gets_nothing_and_who_is_gets_what_the_rules_say() {
    let mut federation = Federation::prepare("acl", 1, 1);
    federation.configure(|_| {
        // Metadata that gossip does not carry: without it, the leader could have registered
        // everything from gossip.
        let meta = json!({ "rack": "7" });
        json!({ "node_meta": meta, "acl": {
            "enabled": true, "default_policy": "deny", "enable_token_persistence": true, "token_ttl": "1s",
        } })
    });
    for node in &mut federation.nodes {
        node.start();
    }
    let server = federation.node("dc1-server-1");

    // Before the bootstrap, a request with a token is refused with the reason.
    let early = "ACL system must be bootstrapped before making any requests that require authorization: ACL not found"
        .to_owned();
    for (node, path) in [server, federation.agent("dc1")]
        .into_iter()
        .flat_map(|node| {
            [
                "/v1/kv/a",
                "/v1/acl/tokens",
                "/v1/acl/token/self",
                "/v1/agent/self",
            ]
            .map(|path| (node, path))
        })
    {
        wait(
            &format!("the refusal of {path} by {}", node.name),
            TEST_TIMEOUT,
            || match status_and_text(&get(node, path, UNKNOWN)) {
                (403, text) if text == early => Ok(()),
                other => Err(format!("{other:?}")),
            },
        );
    }

    // Installers may choose the first token.
    let own = "cccccccc-1111-1111-1111-111111111111";
    let root = wait("the bootstrap", TEST_TIMEOUT, || {
        let refused = server.request(
            "PUT",
            "/v1/acl/bootstrap",
            "",
            r#"{"BootstrapSecret": "short"}"#,
        );
        assert_ne!(refused.code, 200, "{}", refused.text());
        let body = json!({ "BootstrapSecret": own }).to_string();
        Ok(text(
            &server
                .request("PUT", "/v1/acl/bootstrap", "", &body)
                .json()?,
            "SecretID",
        ))
    });
    assert_eq!(root, own);

    // An installer that runs again sends the same secret.
    let [_, again] = [json!({ "BootstrapSecret": own }).to_string(), String::new()].map(|body| {
        let again = server.request("PUT", "/v1/acl/bootstrap", "", &body);
        assert!(
            again.code == 403
                && again.text().starts_with(
                    "Permission denied: ACL bootstrap no longer allowed (reset index: "
                ),
            "{}",
            again.text()
        );
        again
    });

    // Reset of the bootstrap, with the index in a file whose path is in the log.
    wait(
        "the refusal of the bootstrap",
        TEST_TIMEOUT,
        || match server
            .log()
            .contains("the file must have the reset index here, at the leader")
        {
            true => Ok(()),
            false => Err("not in the log".into()),
        },
    );

    let index = again
        .text()
        .trim_end_matches(')')
        .rsplit(' ')
        .next()
        .unwrap_or_default()
        .to_owned();
    let reset = server.dir.join("data/acl-bootstrap-reset");
    std::fs::write(&reset, index).unwrap();
    let anew = server.request("PUT", "/v1/acl/bootstrap", "", "");
    assert!(anew.code == 200 && !reset.exists(), "{}", anew.text());

    federation.agent("dc1").wait_until_serving(&root);
    // An unknown token is refused by every endpoint at its first request. Each endpoint gets a new
    // one.
    for (at, (method, path)) in PATHS.iter().enumerate() {
        for (node, role) in [(server, "server"), (federation.agent("dc1"), "agent")] {
            let made_up = format!("9f2b7c1e-0000-4000-8000-{at:012}{}", &role[..1]);
            let answer = node.request(method, path, &made_up, "{}");
            assert_eq!(
                status_and_text(&answer),
                (403, "ACL not found".into()),
                "{method} {path} at the {role}"
            );
        }
    }

    // Requests without a token see nothing, not even that there is something.
    for (path, empty) in [
        ("/v1/catalog/nodes", "[]"),
        ("/v1/catalog/services", "{}"),
        ("/v1/agent/members", "[]"),
        ("/v1/agent/members?wan=1", "[]"),
        ("/v1/agent/services", "{}"),
    ] {
        let answer = get(server, path, "");
        assert_eq!(status_and_text(&answer), (200, empty.into()), "{path}");
        assert_eq!(
            answer.header("x-consul-results-filtered-by-acls"),
            None,
            "{path}"
        );
    }

    for (method, path, permission) in [
        ("GET", "/v1/kv/a", "key:read"),
        ("PUT", "/v1/kv/a", "key:write"),
        ("GET", "/v1/agent/self", "agent:read"),
        ("GET", "/v1/acl/tokens", "acl:read"),
        ("GET", "/v1/snapshot", "acl:write"),
        ("GET", "/v1/operator/raft/configuration", "operator:read"),
    ] {
        let refused = server.request(method, path, "", "x");
        assert!(
            lacks(&refused, permission, "") && refused.text().contains("anonymous token"),
            "{}",
            refused.text()
        );
    }

    // Other spellings of a path do not bypass the check.
    for path in [
        "/v1//kv/a",
        "/v1/KV/a",
        "/v1/agent/../kv/a",
        "/v1/%6bv/a",
        "/v1/kv%2fa",
        "//v1/kv/a",
    ] {
        let answer = get(server, path, UNKNOWN);
        assert!(
            answer.code == 403 || answer.code == 404,
            "{path}: {} {}",
            answer.code,
            answer.text()
        );
    }

    // Without a token for its node, the agent cannot register it. The token set here outlives a
    // restart.
    let name = "dc1-agent";
    let rules = format!(
        "node \"{name}\" {{ policy = \"write\" }} service_prefix \"\" {{ policy = \"read\" }}"
    );
    let (_, agents) = token(server, &root, "agents", &rules, &json!({}));
    let agent = federation.agent("dc1");
    wait(
        "the refusal of the agent's node",
        TEST_TIMEOUT,
        || match agent.log().contains("the catalog refused a registration") {
            true => Ok(()),
            false => Err("not in the log".into()),
        },
    );

    let body = json!({ "Token": agents }).to_string();
    assert!(lacks(
        &agent.request("PUT", "/v1/agent/token/agent", &agents, &body),
        "agent:write",
        name
    ));
    wait("the agent's token", TEST_TIMEOUT, || {
        agent
            .request("PUT", "/v1/agent/token/agent", &root, &body)
            .ok()
    });
    wait(
        "what the agent says of its node in the catalog",
        TEST_TIMEOUT,
        || {
            let node = get(server, &format!("/v1/catalog/node/{name}"), &root).json()?;
            if node["Node"]["Meta"]["rack"] == "7" {
                Ok(())
            } else {
                Err(node.to_string())
            }
        },
    );

    // Services: the token registers only the service that it names.
    let (_, web) = token(
        server,
        &root,
        "web",
        "service \"web\" { policy = \"write\" } key_prefix \"web/\" { policy = \"write\" }",
        &json!({}),
    );
    let register = |name: &str, id: &str, token: &str| {
        // The token of the request becomes that of the service.
        let body = json!({ "Name": name, "ID": id, "Port": 80, "Address": "127.0.0.1" });
        agent.request(
            "PUT",
            "/v1/agent/service/register",
            token,
            &body.to_string(),
        )
    };
    assert_eq!(register("web", "w", &web).code, 200);
    assert!(lacks(&register("db", "d", &web), "service:write", "db"));
    assert_eq!(register("db", "d", &root).code, 200);
    assert!(
        lacks(&register("web", "d", &web), "service:write", "db"),
        "another service's ID"
    );

    let deregister = |id: &str, token: &str| {
        agent.request(
            "PUT",
            &format!("/v1/agent/service/deregister/{id}"),
            token,
            "",
        )
    };
    assert!(lacks(&deregister("d", &web), "service:write", "db"));
    wait("both services", TEST_TIMEOUT, || {
        let all = get(server, "/v1/catalog/services", &root).json()?;
        if all["web"].is_array() && all["db"].is_array() {
            Ok(())
        } else {
            Err(all.to_string())
        }
    });

    // Lists are filtered, and a header says so.
    for path in ["/v1/agent/members", "/v1/agent/members?wan=1"] {
        let answer = get(server, path, &web);
        let filtered = answer.header("x-consul-results-filtered-by-acls");
        assert_eq!(
            (answer.text().as_str(), filtered),
            ("[]", Some("true")),
            "{path}"
        );
    }

    let (reader_id, reader) = token(
        server,
        &root,
        "reader",
        "service \"web\" { policy = \"read\" } node_prefix \"\" { policy = \"read\" } key_prefix \"pub/\" { policy = \"read\" } event \"ok\" { policy = \"write\" }",
        &json!({}),
    );
    for node in [server, agent] {
        let seen = get(node, "/v1/catalog/services", &reader);
        let names: BTreeSet<String> = seen
            .json()
            .unwrap()
            .as_object()
            .unwrap()
            .keys()
            .cloned()
            .collect();
        assert_eq!(
            (names, seen.header("x-consul-results-filtered-by-acls")),
            (BTreeSet::from(["web".to_owned()]), Some("true"))
        );
        let whole = get(node, "/v1/catalog/services", &root);
        assert_eq!(whole.header("x-consul-results-filtered-by-acls"), None);
        assert_eq!(get(node, "/v1/health/service/db", &reader).text(), "[]");
        assert_eq!(
            get(node, "/v1/health/service/db?cached", &reader).text(),
            "[]",
            "nor out of a view"
        );
        assert_ne!(get(node, "/v1/health/service/web", &reader).text(), "[]");
    }
    assert_eq!(
        get(agent, "/v1/agent/services", &reader)
            .json()
            .unwrap()
            .as_object()
            .unwrap()
            .len(),
        1
    );
    assert!(lacks(
        &get(agent, "/v1/agent/service/d", &reader),
        "service:read",
        "db"
    ));

    // A templated policy applies, and is returned as it was written.
    let templated =
        json!([{ "TemplateName": "builtin/service", "TemplateVariables": { "Name": "web" } }]);
    let body = json!({ "TemplatedPolicies": templated }).to_string();
    let made = server
        .request("PUT", "/v1/acl/token", &root, &body)
        .json()
        .unwrap();
    assert_eq!(made["TemplatedPolicies"], templated, "{made}");
    let secret = text(&made, "SecretID");
    assert_eq!(get(agent, "/v1/agent/service/d", &secret).code, 200);
    assert!(lacks(&register("db", "d", &secret), "service:write", "db"));

    // Keys.
    for key in ["pub/a", "web/a", "top/secret"] {
        server
            .request("PUT", &format!("/v1/kv/{key}"), &root, "v")
            .ok()
            .unwrap();
    }
    assert_eq!(get(agent, "/v1/kv/pub/a?raw", &reader).text(), "v");
    assert_eq!(get(server, "/v1/kv/pub/a?raw", &reader).text(), "v");

    for node in [agent, server] {
        assert!(lacks(
            &get(node, "/v1/kv/top/secret", &reader),
            "key:read",
            "top/secret"
        ));
        assert!(lacks(
            &node.request("PUT", "/v1/kv/pub/a", &reader, "w"),
            "key:write",
            "pub/a"
        ));
        let keys = get(node, "/v1/kv/?keys", &reader);
        assert_eq!(
            (
                keys.text().as_str(),
                keys.header("x-consul-results-filtered-by-acls")
            ),
            ("[\"pub/a\"]", Some("true"))
        );
        let txn = r#"[{"KV":{"Verb":"set","Key":"web/a","Value":"dg=="}},{"KV":{"Verb":"set","Key":"top/secret","Value":"dg=="}}]"#;
        let answer = node.request("PUT", "/v1/txn", &web, txn);
        assert_eq!(
            (
                answer.code,
                answer
                    .text()
                    .contains(r#"{"OpIndex":1,"What":"Permission denied: "#)
            ),
            (409, true),
            "{}",
            answer.text()
        );
        assert_eq!(
            node.request("DELETE", "/v1/kv/web/?recurse", &reader, "")
                .code,
            403
        );
        assert_eq!(
            node.request("DELETE", "/v1/kv/?recurse", &web, "").code,
            403
        );
    }
    assert_eq!(
        agent
            .request("PUT", "/v1/event/fire/other", &reader, "")
            .code,
        403
    );
    assert_eq!(
        agent.request("PUT", "/v1/event/fire/ok", &reader, "").code,
        200
    );
    assert_eq!(get(agent, "/v1/event/list", &web).text(), "[]");

    // Remote execution and the keyring are denied as well.
    assert_eq!(
        agent
            .request("PUT", "/v1/event/fire/_rexec", &reader, "{}")
            .code,
        403
    );
    assert_eq!(
        agent
            .request("PUT", "/v1/event/fire/_rexec?dc=dc1", &reader, "{}")
            .code,
        403
    );
    for method in ["GET", "POST", "PUT", "DELETE"] {
        let keys = agent.request(
            method,
            "/v1/operator/keyring",
            &reader,
            "{\"Key\":\"MTIzNDU2Nzg5MDEyMzQ1Ng==\"}",
        );
        assert!(
            keys.code == 500 && keys.text().contains("keyring denied"),
            "{method}: {}",
            keys.text()
        );
    }

    // DNS uses the default token: none, then one that may read `web`, then that one is deleted.
    let dig = |name: &str| {
        let reply = agent.lookup(name, RecordType::A);
        (reply.code, reply.answers.len())
    };
    assert_eq!(dig("web.service.consul"), (ResponseCode::NXDomain, 0));

    let body = json!({ "Token": reader }).to_string();
    agent
        .request("PUT", "/v1/agent/token/default", &root, &body)
        .ok()
        .unwrap();
    wait("web by DNS", TEST_TIMEOUT, || {
        match dig("web.service.consul") {
            (ResponseCode::NoError, 1) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    assert_eq!(dig("db.service.consul"), (ResponseCode::NXDomain, 0));

    // A blocking query ends when its token is deleted.
    let index = get(server, "/v1/kv/pub/a", &reader).index();
    let before = server.calls("Kv/Get");
    let port = server.http;
    let path = format!("/v1/kv/pub/a?index={index}&wait=60s");
    let secret = reader.clone();
    let blocked = std::thread::spawn(move || {
        http::request_with(port, "GET", &path, &[("X-Consul-Token", &secret)], b"")
    });
    wait("the blocked read", TEST_TIMEOUT, || {
        if server.calls("Kv/Get") > before {
            Ok(())
        } else {
            Err("not seen in the log".into())
        }
    });
    assert_eq!(
        server
            .request("DELETE", &format!("/v1/acl/token/{reader_id}"), &root, "")
            .text(),
        "true"
    );
    assert_eq!(
        status_and_text(&blocked.join().unwrap()),
        (403, "ACL not found".into())
    );

    for node in [server, agent] {
        wait("the end of the token", TEST_TIMEOUT, || {
            match get(node, "/v1/kv/pub/a", &reader) {
                answer if answer.code == 403 => Ok(()),
                answer => Err(answer.text()),
            }
        });
    }
    wait("the end of it in DNS", TEST_TIMEOUT, || {
        match dig("web.service.consul") {
            (ResponseCode::NoError, _) => Err("still answered".into()),
            _ => Ok(()),
        }
    });

    // No secret in logs, metrics or `/v1/agent/self`.
    for node in &federation.nodes {
        for secret in [&root, &agents, &web, &reader] {
            assert!(
                !node.log().contains(secret.as_str()),
                "a secret in the log of {}",
                node.name
            );
            assert!(
                !get(node, "/v1/agent/self", &root)
                    .text()
                    .contains(secret.as_str())
            );
            assert!(
                !get(node, "/v1/agent/metrics?format=prometheus", &root)
                    .text()
                    .contains(secret.as_str())
            );
        }
    }

    // Everything outlives a restart, the agent's token included.
    for node in &mut federation.nodes {
        node.kill();
        node.start();
    }
    settled(&federation, "dc1", &root);
    let stored =
        std::fs::read_to_string(federation.agent("dc1").dir.join("data/acl-tokens.json")).unwrap();
    assert!(stored.contains(&agents));
}

/// A server caches the primary's answer about a token that is not replicated yet. Deleting the
/// token ends this, whatever the cache's TTL.
#[test]
fn a_token_that_is_deleted_at_the_primary_ends_where_it_was_asked_of() {
    let (federation, root) = two_sites_for("acl-deleted", "extend-cache", "600s");
    let one = federation.node("dc1-server-1");
    let two = federation.node("dc2-server-1");
    token(
        one,
        &root,
        "writes",
        "key_prefix \"\" { policy = \"write\" }",
        &json!({}),
    );
    wait("the policy at dc2", TEST_TIMEOUT, || {
        match get(two, "/v1/acl/policies", &root).text() {
            text if text.contains("\"writes\"") => Ok(()),
            text => Err(text),
        }
    });
    for _ in 0..10 {
        let body = json!({ "Policies": [{ "Name": "writes" }] }).to_string();
        let made = one
            .request("PUT", "/v1/acl/token", &root, &body)
            .json()
            .unwrap();
        let id = text(&made, "AccessorID");
        let secret = text(&made, "SecretID");
        // At once, so that the token is often not replicated yet. Resolving it at the primary may
        // time out.
        wait("the token to hold at dc2", TEST_TIMEOUT, || {
            two.request("PUT", "/v1/kv/a", &secret, "1").ok()
        });
        wait("the copy", TEST_TIMEOUT, || {
            get(two, &format!("/v1/acl/token/{id}"), &root)
                .ok()
                .map(drop)
        });
        assert_eq!(
            one.request("DELETE", &format!("/v1/acl/token/{id}"), &root, "")
                .text(),
            "true"
        );
        wait("its end at dc2", TEST_TIMEOUT, || {
            match get(two, "/v1/kv/a", &secret).code {
                403 => Ok(()),
                code => Err(code.to_string()),
            }
        });
    }
}

/// Starts two datacenters with access control and dc1 as the primary. Returns a management token.
pub(super) fn two_datacenters(name: &str, down: &str) -> (Federation, String) {
    two_sites_for(name, down, "1s")
}

/// As [`two_datacenters`], with this `token_ttl`.
fn two_sites_for(name: &str, down: &str, ttl: &str) -> (Federation, String) {
    let root = "5e0b7a52-6d1c-4f0e-9a53-0d7a4b1f2c3d";
    let mut federation = Federation::prepare(name, 2, 1);
    federation.configure(|_| {
        json!({ "primary_datacenter": "dc1", "acl": {
        "enabled": true, "default_policy": "deny", "down_policy": down, "token_ttl": ttl,
        "tokens": { "initial_management": root, "agent": root, "replication": root },
    } })
    });
    for node in &mut federation.nodes {
        node.start();
    }
    for dc in ["dc1", "dc2"] {
        settled(&federation, dc, root);
    }
    (federation, root.to_owned())
}

/// A gateway without a server, as `federation join` sets it up, uses an agent certificate for its
/// own calls and a gateway certificate for forwarded ones.
#[test]
fn tokens_hold_behind_a_gateway_that_calls_servers_as_an_agent() {
    let (mut federation, root) = two_datacenters("acl-two-certificates", "extend-cache");
    let file = |kind: &str| {
        federation
            .dir
            .0
            .join(format!("certs/dc2-{kind}-consul-0.pem"))
    };
    let key = |kind: &str| {
        federation
            .dir
            .0
            .join(format!("certs/dc2-{kind}-consul-0-key.pem"))
    };
    let gateway = federation.node("dc2-gateway");
    let mut config = gateway.config();
    (config["cert_file"], config["key_file"]) = (json!(file("client")), json!(key("client")));
    (
        config["gateway"]["cert_file"],
        config["gateway"]["key_file"],
    ) = (json!(file("gateway")), json!(key("gateway")));
    gateway.write_config(&config);
    federation.node_mut("dc2-gateway").kill();
    federation.node_mut("dc2-gateway").start();
    let agent = federation.agent("dc1");
    wait("a write there", TEST_TIMEOUT, || {
        agent.request("PUT", "/v1/kv/a?dc=dc2", &root, "1").ok()
    });
    assert_eq!(get(agent, "/v1/kv/a?dc=dc2&raw", &root).text(), "1");
}

#[test]
fn tokens_hold_in_all_datacenters_but_local_ones_and_unknown_ones_are_refused_with_the_primary_away()
 {
    let (mut federation, root) = two_datacenters("acl-sites", "extend-cache");
    let one = federation.agent("dc1");
    let two = federation.agent("dc2");
    let rules = "key_prefix \"\" { policy = \"write\" }";
    let (_, everywhere) = token(one, &root, "everywhere", rules, &json!({}));
    let (local_id, local) = token(one, &root, "local", rules, &json!({ "Local": true }));

    // A global token created at the secondary is created at the primary.
    let (_, there) = token(two, &root, "there", rules, &json!({}));
    let (own_id, own) = token(two, &root, "own", rules, &json!({ "Local": true }));
    wait("the copies", TEST_TIMEOUT, || {
        for (node, secret) in [
            (one, &everywhere),
            (two, &everywhere),
            (one, &there),
            (two, &there),
            (two, &own),
            (one, &local),
        ] {
            node.request("PUT", "/v1/kv/a", secret, "1").ok()?;
        }
        Ok(())
    });

    let listed = |node: &Node| get(node, "/v1/acl/tokens", &root).text();
    assert!(
        listed(one).contains(&local_id) && !listed(two).contains(&local_id),
        "a local token left its datacenter"
    );
    assert!(
        listed(two).contains(&own_id) && !listed(one).contains(&own_id),
        "a local token left its datacenter"
    );
    for (node, secret) in [(two, &local), (one, &own)] {
        assert_eq!(
            status_and_text(&get(node, "/v1/kv/a", secret)),
            (403, "ACL not found".into())
        );
    }

    // A local token is not sent to other datacenters either, which would not find it: they see an
    // anonymous call.
    for node in [
        one,
        federation.node("dc1-server-1"),
        federation.node("dc1-gateway"),
    ] {
        let anonymous = status_and_text(&get(node, "/v1/kv/a?dc=dc2", ""));
        assert!(
            anonymous.0 == 403 && anonymous.1.contains("Permission denied"),
            "{anonymous:?}"
        );
        assert_eq!(
            status_and_text(&get(node, "/v1/kv/a?dc=dc2", &local)),
            anonymous,
            "at {}",
            node.name
        );
        assert_eq!(get(node, "/v1/kv/a?dc=dc2&raw", &everywhere).text(), "1");
    }

    let unknown = get(one, "/v1/kv/a?dc=dc2", UNKNOWN);
    assert!(
        unknown.code == 403 && unknown.text().ends_with("ACL not found"),
        "{}",
        unknown.text()
    );
    // `Running` means that the first full replication is complete.
    let replication = wait("replication to run", TEST_TIMEOUT, || {
        let report = get(two, "/v1/acl/replication", &root).json()?;
        if report["Running"] == true {
            Ok(report)
        } else {
            Err(report.to_string())
        }
    });
    assert_eq!(
        (&replication["Enabled"], &replication["SourceDatacenter"]),
        (&json!(true), &json!("dc1"))
    );
    assert!(replication["LagMilliseconds"].is_u64(), "{replication}");

    // Without the primary, known tokens remain valid, and unknown ones are refused at their first
    // request.
    for node in federation.nodes.iter_mut().filter(|n| n.dc == "dc1") {
        node.kill();
    }
    let two = federation.agent("dc2");
    let server = federation
        .nodes
        .iter()
        .find(|n| n.dc == "dc2" && n.role == NodeKind::Server)
        .unwrap();
    assert_eq!(
        status_and_text(&get(
            server,
            "/v1/kv/a",
            "7d1c9f00-0000-4000-8000-00000000000a"
        )),
        (403, "ACL not found".into())
    );
    assert_eq!(
        status_and_text(&server.request(
            "PUT",
            "/v1/kv/a",
            "7d1c9f00-0000-4000-8000-00000000000b",
            "evil"
        )),
        (403, "ACL not found".into())
    );
    assert_eq!(
        status_and_text(&get(
            two,
            "/v1/kv/a",
            "7d1c9f00-0000-4000-8000-00000000000c"
        )),
        (403, "ACL not found".into())
    );
    assert_eq!(
        status_and_text(&get(
            two,
            "/v1/agent/self",
            "7d1c9f00-0000-4000-8000-00000000000d"
        )),
        (403, "ACL not found".into())
    );
    assert_eq!(get(two, "/v1/kv/a?raw", &everywhere).text(), "1");

    two.request("PUT", "/v1/kv/b", &own, "2").ok().unwrap();
    // Without the primary, only local tokens can be created.
    let body = json!({ "Description": "late" }).to_string();
    assert_ne!(two.request("PUT", "/v1/acl/token", &root, &body).code, 200);
    let body = json!({ "Description": "late", "Local": true }).to_string();
    assert_eq!(two.request("PUT", "/v1/acl/token", &root, &body).code, 200);
}
