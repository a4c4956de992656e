//! Exports among three datacenters: a hub that exports one service and one KV prefix to one spoke,
//! and spokes that export nothing to each other. Views, lists and reads are restricted, a reload
//! applies to open views, and the rules are shown.

use std::time::Instant;

use causeway_testkit::harness::{Federation, Node, NodeKind, TEST_TIMEOUT, wait};
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use serde_json::{Value, json};

fn set(federation: &Federation, dc: &str, key: &str, value: &Value) {
    for node in federation
        .nodes
        .iter()
        .filter(|n| n.dc == dc && n.role == NodeKind::Server)
    {
        let mut config: Value =
            serde_json::from_slice(&std::fs::read(node.dir.join("config.json")).unwrap()).unwrap();
        config[key] = value.clone();
        node.write_config(&config);
    }
}

fn reload(federation: &Federation, dc: &str) {
    for node in federation
        .nodes
        .iter()
        .filter(|n| n.dc == dc && n.role == NodeKind::Server)
    {
        node.put("/v1/agent/reload", "").ok().unwrap();
    }
}

fn register(node: &Node, name: &str, port: u16) {
    let body = format!(r#"{{"Name":"{name}","Address":"127.0.0.1","Port":{port}}}"#);
    node.put("/v1/agent/service/register", &body).ok().unwrap();
}

fn ports(node: &Node, name: &str) -> Result<Vec<u16>, String> {
    Ok(node.dig(name, RecordType::SRV)?.ports())
}

#[test]
fn a_datacenter_sees_what_is_exported_to_it_and_no_more() {
    let federation = Federation::start("exports", 3, 1);
    let hub = federation.agent("dc1");
    let child = federation.agent("dc2");
    let other = federation.agent("dc3");
    register(hub, "web", 81);
    register(hub, "db", 82);
    register(other, "web", 91);
    hub.put("/v1/kv/shared/a", "1").ok().unwrap();
    hub.put("/v1/kv/secret", "2").ok().unwrap();

    // Without exports everything is open, as in Consul, and the command says so.
    for (name, port) in [("web", 81), ("db", 82)] {
        wait("the hub's services", TEST_TIMEOUT, || {
            match ports(child, &format!("{name}.service.dc1.consul."))? {
                found if found == [port] => Ok(()),
                found => Err(format!("{found:?}")),
            }
        });
    }
    wait("the other child's service", TEST_TIMEOUT, || {
        match ports(child, "web.service.dc3.consul.")? {
            found if found == [91] => Ok(()),
            found => Err(format!("{found:?}")),
        }
    });
    assert_eq!(child.put("/v1/kv/open?dc=dc1", "x").text(), "true");
    assert!(
        hub.try_cli(&["federation", "exports"])
            .1
            .contains("all data, no administration")
    );
    assert!(hub.try_cli(&["federation", "list"]).1.contains("all data"));

    // The hub exports `web` and a prefix to dc2. The spokes export nothing to each other.
    set(
        &federation,
        "dc1",
        "exports",
        &json!([{"to": "dc2", "services": ["web"], "kv": ["shared/"]}]),
    );
    for dc in ["dc2", "dc3"] {
        set(
            &federation,
            dc,
            "exports",
            &json!([{"to": "dc1", "services": ["*"], "kv": ["*"]}]),
        );
    }
    for dc in ["dc1", "dc2", "dc3"] {
        reload(&federation, dc);
    }

    // DNS: views of services that are no longer exported end, others continue.
    let began = Instant::now();
    for gone in ["db.service.dc1.consul.", "web.service.dc3.consul."] {
        wait(
            "the views of what is not exported to end",
            TEST_TIMEOUT,
            || {
                let reply = child.dig(gone, RecordType::SRV)?;
                if reply.code == ResponseCode::NXDomain {
                    Ok(())
                } else {
                    Err(format!("{reply:?}"))
                }
            },
        );
    }

    println!(
        "views lost their rights within {:?} of the reload",
        began.elapsed()
    );
    wait(
        "the view of what is exported",
        TEST_TIMEOUT,
        || match ports(child, "web.service.dc1.consul.")? {
            found if found == [81] => Ok(()),
            found => Err(format!("{found:?}")),
        },
    );

    // The hub's servers and the size of its catalog are hidden as well.
    let servers = |observer: &Node| {
        let members = observer.get("/v1/agent/members?wan=1").json().unwrap();
        members
            .as_array()
            .unwrap()
            .iter()
            .filter(|m| m["Name"].as_str().unwrap().ends_with(".dc1"))
            .count()
    };
    wait(
        "the hub's servers to be forgotten",
        TEST_TIMEOUT,
        || match servers(child) {
            0 => Ok(()),
            found => Err(format!("{found}")),
        },
    );
    wait("the hub to know its own", TEST_TIMEOUT, || {
        match servers(hub) {
            1 => Ok(()),
            found => Err(format!("{found}")),
        }
    });
    wait("the hub's catalog to be forgotten", TEST_TIMEOUT, || {
        let listed = child.try_cli(&["federation", "status", "-format=json"]).1;
        let datacenters: Value = serde_json::from_str(&listed).map_err(|_| listed)?;
        let hub_there = datacenters.as_array().and_then(|all| {
            all.iter()
                .find(|datacenter| datacenter["Datacenter"] == "dc1")
        });
        match hub_there {
            Some(hub) if hub["Servers"] == json!([]) && hub["Catalogue"] == Value::Null => Ok(()),
            _ => Err(datacenters.to_string()),
        }
    });

    // Reads return nothing for hidden services, lists omit them, and keys are denied whether they
    // exist or not.
    let all = |path: &str| child.get(path).json().unwrap();
    assert_eq!(all("/v1/health/service/db?dc=dc1"), json!([]));
    assert_eq!(all("/v1/catalog/service/db?dc=dc1"), json!([]));
    assert_eq!(
        all("/v1/health/service/web?dc=dc1")
            .as_array()
            .map(Vec::len),
        Some(1)
    );
    assert_eq!(all("/v1/catalog/services?dc=dc1"), json!({"web": []}));

    let nodes = all("/v1/catalog/nodes?dc=dc1");
    assert_eq!(
        (nodes.as_array().map(Vec::len), nodes[0]["Node"].as_str()),
        (Some(1), Some("dc1-agent"))
    );
    let states = all("/v1/health/state/any?dc=dc1");
    assert!(
        states
            .as_array()
            .unwrap()
            .iter()
            .all(|c| c["Node"] == "dc1-agent" && c["ServiceName"] != "db"),
        "{states}"
    );
    assert_eq!(child.get("/v1/kv/shared/a?raw&dc=dc1").text(), "1");

    for path in [
        "/v1/kv/secret?dc=dc1",
        "/v1/kv/nothing?dc=dc1",
        "/v1/kv/?recurse&dc=dc1",
        "/v1/session/list?dc=dc1",
    ] {
        let denied = child.get(path);
        assert_eq!(denied.code, 403, "{path}: {}", denied.text());
        assert!(
            denied.text().contains("Permission denied"),
            "{}",
            denied.text()
        );
    }
    for (path, body) in [
        ("/v1/kv/shared/a?dc=dc1", "x"),
        ("/v1/kv/secret?dc=dc1", "x"),
    ] {
        assert_eq!(child.put(path, body).code, 403, "{path}");
    }
    let txn = r#"[{"KV":{"Verb":"set","Key":"shared/a","Value":"eA=="}}]"#;
    assert_eq!(child.put("/v1/txn?dc=dc1", txn).code, 403);

    let register = r#"{"Node":"x","Address":"10.0.0.9","Service":{"Service":"web"}}"#;
    assert_eq!(child.put("/v1/catalog/register?dc=dc1", register).code, 403);
    assert_eq!(
        child
            .put("/v1/session/create?dc=dc1", r#"{"Node":"dc1-agent"}"#)
            .code,
        403
    );

    // The hub itself is not restricted and sees its spokes. They do not see each other.
    assert_eq!(hub.get("/v1/kv/secret?raw").text(), "2");
    assert_eq!(
        hub.get("/v1/kv/shared/a?raw").text(),
        "1",
        "nothing was written"
    );
    assert_eq!(
        hub.get("/v1/health/service/web?dc=dc3")
            .json()
            .unwrap()
            .as_array()
            .map(Vec::len),
        Some(1)
    );
    assert_eq!(all("/v1/health/service/web?dc=dc3"), json!([]));
    assert_eq!(child.get("/v1/kv/x?dc=dc3").code, 403);

    // A prepared query executed by the hub does not bypass this: dc3 checks the original caller.
    let query =
        r#"{"Name":"far","Service":{"Service":"nowhere","Failover":{"Datacenters":["dc3"]}}}"#;
    causeway_testkit::harness::http::request(hub.http, "POST", "/v1/query", query.as_bytes())
        .json()
        .unwrap();
    assert_eq!(
        child.get("/v1/query/far/execute?dc=dc1").code,
        404,
        "its service is not exported"
    );

    // A blocking query returns when access is granted, and the rules are shown.
    let port = child.http;
    let index = child.get("/v1/health/service/db?dc=dc1").index();
    let waiter = std::thread::spawn(move || {
        causeway_testkit::harness::http::request(
            port,
            "GET",
            &format!("/v1/health/service/db?dc=dc1&index={index}&wait=10m"),
            b"",
        )
    });
    set(
        &federation,
        "dc1",
        "exports",
        &json!([{"to": "dc2", "services": ["web", "d*"], "kv": ["shared/"], "operations": ["read", "write"]}]),
    );
    reload(&federation, "dc1");
    let woken = waiter.join().unwrap().json().unwrap();
    assert_eq!(woken.as_array().map(Vec::len), Some(1), "{woken}");
    wait("db by DNS", TEST_TIMEOUT, || {
        match ports(child, "db.service.dc1.consul.")? {
            found if found == [82] => Ok(()),
            found => Err(format!("{found:?}")),
        }
    });
    assert_eq!(child.put("/v1/kv/shared/a?dc=dc1", "3").text(), "true");
    assert_eq!(child.put("/v1/kv/secret?dc=dc1", "3").code, 403);

    let granted = child.get("/v1/internal/exports?dc=dc1").json().unwrap();
    assert_eq!(
        (&granted["Datacenter"], &granted["Rules"][0]["KV"]),
        (&json!("dc1"), &json!(["shared/"]))
    );
    assert_eq!(
        other.get("/v1/internal/exports?dc=dc1").json().unwrap()["Rules"],
        json!([]),
        "only what concerns it"
    );
    let reason = child.try_cli(&["federation", "why", "dc1"]).1;
    assert!(
        reason.contains("its access to this datacenter: read all services, all keys"),
        "{reason}"
    );
    assert!(
        reason.contains("this datacenter's access to it: read+write services web d*, keys shared/"),
        "{reason}"
    );
    assert!(
        hub.try_cli(&["federation", "list"]).1.contains("nothing"),
        "dc3 may ask nothing of the hub"
    );

    // A rate limit applies to all calls of one datacenter, and not to the others.
    set(
        &federation,
        "dc1",
        "exports",
        &json!([{"to": "*", "kv": ["shared/"]}, {"to": "dc3", "rate": 1}]),
    );
    reload(&federation, "dc1");
    let burst = |node: &Node| {
        let port = node.http;
        let request = move || {
            causeway_testkit::harness::http::request(port, "GET", "/v1/kv/shared/a?raw&dc=dc1", b"")
        };
        let requests: Vec<_> = (0..30).map(|_| std::thread::spawn(request)).collect();
        requests
            .into_iter()
            .map(|thread| thread.join().unwrap())
            .map(|a| (a.code, a.text()))
            .collect::<Vec<_>>()
    };
    let done = |answers: &[(u16, String)]| answers.iter().filter(|(code, _)| *code == 200).count();

    // Background calls of dc3 count as well, so a whole burst may be refused.
    let answers = wait("a call of dc3 to be let through", TEST_TIMEOUT, || {
        let begun = Instant::now();
        let answers = burst(other);
        let max = 2 + usize::try_from(begun.elapsed().as_secs()).unwrap();
        assert!(done(&answers) <= max, "{max} may be done: {answers:?}");
        if done(&answers) > 0 {
            Ok(answers)
        } else {
            Err(format!("{answers:?}"))
        }
    });
    assert!(
        answers
            .iter()
            .any(|(_, text)| text.contains("1 calls a second (exports.rate)")),
        "{answers:?}"
    );
    assert_eq!(done(&burst(child)), 30);
    wait("another call, in a while", TEST_TIMEOUT, || {
        other.get("/v1/kv/shared/a?raw&dc=dc1").ok().map(drop)
    });

    // An invalid rule is refused and changes nothing.
    set(
        &federation,
        "dc1",
        "exports",
        &json!([{"to": "dc2", "service": ["web"]}]),
    );
    let server = federation.node("dc1-server-1");
    let refused = server.put("/v1/agent/reload", "");
    assert!(
        refused.code != 200 && refused.text().contains("exports.service"),
        "{} {}",
        refused.code,
        refused.text()
    );
    assert_eq!(child.get("/v1/kv/shared/a?raw&dc=dc1").text(), "3");
}

/// Administration from other datacenters needs an explicit export: gossip keys, servers, snapshots,
/// `exec`. Everything else is open without exports, as in Consul.
#[test]
fn ruling_is_refused_to_other_datacenters() {
    let federation = Federation::start("ruling", 2, 1);
    let one = federation.agent("dc1");
    let two = federation.agent("dc2");
    let keys = |node: &Node, datacenter: &str| {
        let pools = node.get("/v1/operator/keyring").json().unwrap();
        let pools = pools.as_array().unwrap();
        pools
            .iter()
            .find(|p| p["Datacenter"] == datacenter)
            .map(|p| p["Keys"].as_object().map_or(0, |keys| keys.len()))
    };
    let key = r#"{"Key": "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA="}"#;
    let rexec = r#"{"Prefix":"_rexec","Session":"7a5b51e4-5a35-fae9-8af2-3f4f27475140"}"#;
    let install = |node: &Node| {
        causeway_testkit::harness::http::request(
            node.http,
            "POST",
            "/v1/operator/keyring",
            key.as_bytes(),
        )
    };

    assert_eq!(one.put("/v1/kv/a?dc=dc2", "data goes on").text(), "true");
    assert_eq!((keys(one, "dc1"), keys(one, "dc2")), (Some(1), None));
    // A member that does not answer within two seconds is reported as failed. A repeated
    // installation changes nothing.
    wait("its own key", TEST_TIMEOUT, || install(one).ok());
    assert_eq!(
        (keys(one, "dc1"), keys(two, "dc2")),
        (Some(2), Some(1)),
        "and no other"
    );
    let peers = one
        .get("/v1/operator/raft/configuration?dc=dc2")
        .json()
        .unwrap();
    let address = peers["Servers"][0]["Address"].as_str().unwrap().to_owned();
    let remove = format!("/v1/operator/raft/peer?dc=dc2&address={address}");
    let autopilot = r#"{"CleanupDeadServers":false}"#;
    let send = |method: &str, path: &str, body: &str| {
        let answer =
            causeway_testkit::harness::http::request(one.http, method, path, body.as_bytes());
        (answer.code, answer.text())
    };

    for (method, path, body) in [
        ("DELETE", remove.as_str(), ""),
        (
            "PUT",
            "/v1/operator/autopilot/configuration?dc=dc2",
            autopilot,
        ),
        ("GET", "/v1/snapshot?dc=dc2", ""),
        ("PUT", "/v1/event/fire/_rexec?dc=dc2", rexec),
    ] {
        let (code, text) = send(method, path, body);
        assert!(
            code == 403 && text.contains("Permission denied"),
            "{method} {path}: {code} {text}"
        );
    }

    let own = one.get("/v1/snapshot").ok().unwrap().body;
    let refused =
        causeway_testkit::harness::http::request(one.http, "PUT", "/v1/snapshot?dc=dc2", &own);
    assert!(
        refused.code == 403 && refused.text().contains("Permission denied"),
        "{} {}",
        refused.code,
        refused.text()
    );
    assert_eq!(
        send("PUT", "/v1/event/fire/deploy?dc=dc2", "").0,
        200,
        "other events are data"
    );
    let listed = two.try_cli(&["federation", "exports"]).1;
    assert!(
        listed.contains("no administration (keyring, operator, snapshot, exec)"),
        "{listed}"
    );

    // Export of one method by name.
    let rules = json!([{"to": "dc1", "services": ["*"], "kv": ["*"]}, {"to": "dc1", "methods": ["keyring"]}]);
    set(&federation, "dc2", "exports", &rules);
    reload(&federation, "dc2");
    wait("the keys of dc2", TEST_TIMEOUT, || match keys(one, "dc2") {
        Some(1) => Ok(()),
        other => Err(format!("{other:?}")),
    });

    // The export allows reading only, so keys are still installed in the own datacenter alone.
    wait("its own key again", TEST_TIMEOUT, || install(one).ok());
    assert_eq!(send("GET", "/v1/snapshot?dc=dc2", "").0, 403);
    assert_eq!(keys(two, "dc2"), Some(1), "nothing was changed there");
    let listed = two.try_cli(&["federation", "exports"]).1;
    assert!(listed.contains("read keyring"), "{listed}");
}
