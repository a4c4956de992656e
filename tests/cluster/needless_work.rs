//! A request makes no call that it does not need, and a change answers no query that it does not concern.

use std::time::{Duration, Instant};

use causeway_testkit::harness::{Federation, Node, NodeKind, TEST_TIMEOUT, wait};
use hickory_proto::rr::RecordType;
use serde_json::json;

const ROOT: &str = "6a1253d2-1785-24fd-91c2-f8e78c745511";

#[test]
fn a_read_of_another_datacenter_does_not_resolve_its_token_again() {
    const READS: usize = 20;
    let mut federation = Federation::prepare("one-call", 2, 1);
    federation.configure(|_| {
        let tokens = json!({"master": ROOT, "agent": ROOT, "replication": ROOT, "default": ROOT});
        json!({"primary_datacenter": "dc1", "acl": {
            "enabled": true, "default_policy": "deny", "token_ttl": "1h", "tokens": tokens,
        }})
    });
    federation.nodes.iter_mut().for_each(Node::start);
    federation.settle();
    let agent = federation.agent("dc1");
    let server = federation.node("dc1-server-1");
    for number in 0..READS {
        let path = format!("/v1/kv/{number}?dc=dc2");
        agent.put(&path, "value").ok().unwrap();
    }

    let before = server.calls("Acl/Resolve");
    for number in 0..READS {
        agent
            .get(&format!("/v1/kv/{number}?dc=dc2&raw"))
            .ok()
            .unwrap();
    }
    // The nodes also resolve tokens for work of their own.
    let resolved = server.calls("Acl/Resolve") - before;
    assert!(resolved < READS / 2, "{resolved} calls for {READS} reads");

    federation.node_mut("dc2-gateway").kill();
    let agent = federation.agent("dc1");
    let last = wait("the last response", TEST_TIMEOUT, || {
        agent.get("/v1/kv/7?dc=dc2&stale&raw").ok()
    });
    assert_eq!(last.text(), "value");
}

#[test]
fn a_busy_agent_calls_the_leader_itself() {
    let mut federation = Federation::start("shortcut", 1, 3);
    let leader = federation.leader("dc1");
    let reads_at_followers = |federation: &Federation| -> usize {
        let servers = federation.nodes.iter();
        let followers = servers.filter(|node| node.role == NodeKind::Server && node.name != leader);
        followers.map(|node| node.calls("Kv/Get")).sum()
    };
    let read = |federation: &Federation, times: usize| {
        let before = reads_at_followers(federation);
        for _ in 0..times {
            federation.agent("dc1").get("/v1/kv/key");
        }
        reads_at_followers(federation) - before
    };
    // An agent draws its server at its start.
    wait("an agent that uses a follower", TEST_TIMEOUT, || {
        federation.node_mut("dc1-agent").kill();
        federation.node_mut("dc1-agent").start();
        federation.settle();
        match read(&federation, 1) {
            0 => Err("it uses the leader".to_owned()),
            _ => Ok(()),
        }
    });
    wait("reads that pass no follower", TEST_TIMEOUT, || {
        match read(&federation, 50) {
            0 => Ok(()),
            forwarded => Err(format!("{forwarded} were forwarded")),
        }
    });

    federation.node_mut(&leader).kill();
    wait("a write at the next leader", TEST_TIMEOUT, || {
        federation.agent("dc1").put("/v1/kv/key", "value").ok()
    });
}

#[test]
fn a_reverse_lookup_makes_one_call() {
    let federation = Federation::start("reverse", 1, 1);
    let agent = federation.agent("dc1");
    for number in 1..=30 {
        let service =
            json!({"Service": format!("s{number}"), "Address": format!("10.9.0.{number}")});
        let body = json!({"Node": "host", "Address": "10.8.0.1", "Service": service});
        let body = body.to_string();
        agent.put("/v1/catalog/register", &body).ok().unwrap();
    }
    let server = federation.node("dc1-server-1");
    let calls = || ["Catalog/Inventory", "Catalog/ServiceNodes"].map(|method| server.calls(method));
    let before = calls();
    let reply = agent.lookup("7.0.9.10.in-addr.arpa.", RecordType::PTR);
    let names = Vec::from_iter(reply.answers.iter().map(ToString::to_string));
    assert_eq!(names, ["s7.service.dc1.consul."]);
    assert_eq!(calls(), [before[0] + 1, before[1]]);
}

#[test]
fn an_unrelated_change_answers_no_blocking_query() {
    const WAIT: Duration = Duration::from_secs(2);
    let federation = Federation::start("unrelated", 1, 1);
    let agent = federation.agent("dc1");
    let server = federation.node("dc1-server-1");
    let put =
        |path: &str, body: serde_json::Value| agent.put(path, &body.to_string()).json().unwrap();
    let register = |output: &str| {
        let check = json!({"CheckID": "c", "Name": "c", "Status": "passing", "ServiceID": "web", "Output": output});
        let body = json!({"Node": "other", "Address": "10.8.0.1", "Service": {"Service": "web"}, "Check": check});
        put("/v1/catalog/register", body);
    };
    let create = |method: &str, path: &str, body: serde_json::Value| {
        let created = agent.request(method, path, "", &body.to_string()).json();
        created.unwrap()["ID"].as_str().unwrap().to_owned()
    };
    let session = || create("PUT", "/v1/session/create", json!({}));
    let query = || {
        let body = json!({"Session": session(), "Service": {"Service": "web"}});
        create("POST", "/v1/query", body)
    };
    let entry = |name: &str| {
        put(
            "/v1/config",
            json!({"Kind": "service-resolver", "Name": name}),
        )
    };
    register("first");
    entry("web");
    let of_session = format!("/v1/session/info/{}", session());
    let of_query = format!("/v1/query/{}", query());

    let register_beside = |id: &str| {
        let service = json!({"ID": id, "Service": "web"});
        let body = json!({"Node": "other", "Address": "10.8.0.1", "Service": service});
        put("/v1/catalog/register", body);
    };

    let cases: [(&str, &str, &dyn Fn()); 8] = [
        ("/v1/health/node/other", "NodeChecks", &|| {
            // The check of another node raises the index, and the instance wakes the query.
            let check = json!({"CheckID": "c", "Name": "c", "Status": "passing"});
            let body = json!({"Node": "third", "Address": "10.8.0.3", "Check": check});
            put("/v1/catalog/register", body);
            register_beside("without-checks-1");
        }),
        ("/v1/health/checks/web", "ServiceChecks", &|| {
            register_beside("without-checks-2")
        }),
        ("/v1/health/state/critical", "ChecksInState", &|| {
            register("second")
        }),
        ("/v1/catalog/service/web", "ServiceNodes", &|| {
            register("third")
        }),
        (&of_session, "Sessions/Get", &|| drop(session())),
        ("/v1/session/node/other", "Sessions/List", &|| {
            drop(session())
        }),
        (&of_query, "Queries/Get", &|| drop(query())),
        ("/v1/config/service-resolver/web", "Config/List", &|| {
            drop(entry("db"))
        }),
    ];
    for (path, method, change) in cases {
        let index = agent.get(path).index();
        let before = server.calls(method);
        std::thread::scope(|scope| {
            let query = scope.spawn(|| {
                let began = Instant::now();
                let query = format!("{path}?index={index}&wait={}s", WAIT.as_secs());
                let answer = agent.get(&query).ok().unwrap();
                (began.elapsed(), answer.index())
            });
            wait("the query to wait", TEST_TIMEOUT, || {
                match server.calls(method) > before {
                    true => Ok(()),
                    false => Err("it has not arrived".to_owned()),
                }
            });
            change();
            let (waited, next_index) = query.join().unwrap();
            assert!(waited >= WAIT, "{path}");
            assert!(next_index >= index, "{path}");
        });
    }
}

#[test]
fn a_blocking_query_follows_new_rights_at_the_next_index() {
    let mut federation = Federation::prepare("new-rights", 1, 1);
    federation.configure(|_| {
        let tokens = json!({"master": ROOT, "agent": ROOT, "default": ROOT});
        json!({"acl": {"enabled": true, "default_policy": "deny", "tokens": tokens}})
    });
    federation.nodes.iter_mut().for_each(Node::start);
    federation.settle();
    let agent = federation.agent("dc1");
    let server = federation.node("dc1-server-1");
    let put =
        |path: &str, body: serde_json::Value| agent.put(path, &body.to_string()).json().unwrap();
    let register = |node: &str, status: &str| {
        let check = json!({"CheckID": "c", "Name": "c", "Status": status});
        let body = json!({"Node": node, "Address": "10.8.0.1", "Check": check});
        put("/v1/catalog/register", body);
    };
    register("broken", "critical");
    let policy = put("/v1/acl/policy", json!({"Name": "alerts"}));
    let token = put("/v1/acl/token", json!({"Policies": [{"Name": "alerts"}]}));
    let read = |query: &str| {
        let path = format!("/v1/health/state/critical{query}");
        agent.request("GET", &path, token["SecretID"].as_str().unwrap(), "")
    };
    let hidden = read("");
    assert_eq!(hidden.json().unwrap(), json!([]));

    let before = server.calls("ChecksInState");
    std::thread::scope(|scope| {
        let query = scope.spawn(|| read(&format!("?index={}&wait=10m", hidden.index())));
        wait("the query to wait", TEST_TIMEOUT, || {
            match server.calls("ChecksInState") > before {
                true => Ok(()),
                false => Err("it has not arrived".to_owned()),
            }
        });
        let path = format!("/v1/acl/policy/{}", policy["ID"].as_str().unwrap());
        let rules = r#"node_prefix "" { policy = "read" }"#;
        put(&path, json!({"Name": "alerts", "Rules": rules}));
        register("healthy", "passing");
        wait("the response", TEST_TIMEOUT, || match query.is_finished() {
            true => Ok(()),
            false => Err("it still waits".to_owned()),
        });
        assert_eq!(query.join().unwrap().json().unwrap()[0]["Node"], "broken");
    });
}

#[test]
fn a_blocking_query_of_another_datacenter_gets_what_a_reload_exports() {
    let mut federation = Federation::prepare("new-exports", 2, 1);
    let export = |server: &Node, services: &[&str]| {
        let block = json!({"to": "dc1", "services": services, "operations": ["read"]});
        server.edit_config(|config| config["exports"] = json!([block]));
    };
    export(federation.node("dc2-server-1"), &["other"]);
    federation.nodes.iter_mut().for_each(Node::start);
    let server = federation.node("dc2-server-1");
    let register = |service: &str, status: &str| {
        let check =
            json!({"CheckID": service, "Name": "c", "ServiceID": service, "Status": status});
        let body = json!({"Node": "host", "Address": "10.8.0.1", "Service": {"Service": service}, "Check": check});
        wait("a registration", TEST_TIMEOUT, || {
            server.put("/v1/catalog/register", &body.to_string()).ok()
        });
    };
    // A node gets its check when the leader sees it, which would end the query.
    wait("the checks of all nodes", TEST_TIMEOUT, || {
        match server.get("/v1/health/state/passing").json()?.as_array() {
            Some(checks) if checks.len() == 3 => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    register("web", "critical");
    let agent = federation.agent("dc1");
    let path = "/v1/health/state/critical?dc=dc2";
    let hidden = wait("a link", TEST_TIMEOUT, || agent.get(path).ok());
    assert_eq!(hidden.json().unwrap(), json!([]));

    let before = server.calls("ChecksInState");
    std::thread::scope(|scope| {
        let query = scope.spawn(|| agent.get(&format!("{path}&index={}&wait=5m", hidden.index())));
        wait("the query to wait", TEST_TIMEOUT, || {
            match server.calls("ChecksInState") > before {
                true => Ok(()),
                false => Err("it has not arrived".to_owned()),
            }
        });
        // The query was logged before it began to wait. A write gives it the time.
        server.put("/v1/kv/key", "").ok().unwrap();
        register("other", "passing");
        export(server, &["other", "web"]);
        server.put("/v1/agent/reload", "").ok().unwrap();
        let checks = query.join().unwrap().json().unwrap();
        assert_eq!(checks[0]["ServiceID"], "web", "{checks}");
    });
}
