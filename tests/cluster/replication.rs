//! KV replication between datacenters: changes and deletions arrive, a new leader continues without
//! rewriting equal values, loops are refused, and replicated keys are read-only.

use std::time::{Duration, Instant};

use causeway_testkit::harness::{Federation, Node, NodeKind, TEST_TIMEOUT, wait};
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
        if node.child.is_some() {
            node.put("/v1/agent/reload", "").ok().unwrap();
        }
    }
}

/// Waits until a datacenter's only replication has this state, and returns it.
fn copy(federation: &Federation, dc: &str, state: &str) -> Value {
    wait(
        &format!("the copy in {dc} to be {state}"),
        TEST_TIMEOUT,
        || {
            let copies = federation
                .agent(dc)
                .get("/v1/internal/replication")
                .json()?;
            if copies[0]["State"] == state {
                Ok(copies[0].clone())
            } else {
                Err(copies.to_string())
            }
        },
    )
}

fn arrives(federation: &Federation, key: &str, value: Option<&str>) -> Duration {
    let began = Instant::now();
    wait(&format!("{key} to be {value:?}"), TEST_TIMEOUT, || {
        let found = federation
            .agent("dc1")
            .get(&format!("/v1/kv/{key}?raw&consistent"));
        match (found.code, value) {
            (404, None) => Ok(()),
            (200, Some(value)) if found.text() == value => Ok(()),
            (code, _) => Err(format!("{code} {}", found.text())),
        }
    });
    began.elapsed()
}

/// Waits until the list of jobs shows more than `count` runs of this one, and returns their number.
fn ran_more_than(node: &Node, name: &str, count: u64) -> u64 {
    wait(
        &format!("runs of {name} at {}", node.name),
        TEST_TIMEOUT,
        || {
            let all = node.get("/v1/operator/jobs").json()?;
            let mut jobs = all.as_array().into_iter().flatten();
            jobs.find(|job| job["Name"] == name)
                .and_then(|job| job["Runs"].as_u64())
                .filter(|runs| *runs > count)
                .ok_or(all.to_string())
        },
    )
}

fn ran(node: &Node, name: &str) {
    ran_more_than(node, name, 0);
}

#[test]
fn unchanged_data_crosses_the_link_only_once() {
    const ITEM_BYTES: usize = 200_000;
    let mut federation = Federation::prepare("unchanged", 2, 1);
    federation.configure(|_| json!({"primary_datacenter": "dc2"}));
    set(
        &federation,
        "dc1",
        "kv_replication",
        &json!([{"from": "dc2", "prefix": "shared/"}]),
    );
    federation.nodes.iter_mut().for_each(Node::start);
    federation.settle();

    let large = "v".repeat(ITEM_BYTES);
    let entry = json!({"Kind": "proxy-defaults", "Name": "global", "Config": {"a": large}});
    let query = json!({"Name": "q", "Service": {"Service": "web", "Tags": [large]}});
    let source = federation.agent("dc2");
    source.put("/v1/kv/shared/a", &large).ok().unwrap();
    source.put("/v1/config", &entry.to_string()).ok().unwrap();
    source
        .request("POST", "/v1/query", "", &query.to_string())
        .ok()
        .unwrap();

    let replica = federation.node("dc1-server-1");
    let copies = [
        "/v1/kv/shared/a",
        "/v1/config/proxy-defaults/global",
        "/v1/query/q/explain",
    ];
    for path in copies {
        wait(path, TEST_TIMEOUT, || replica.get(path).ok());
    }
    let jobs = ["key-replication", "config-replication", "query-replication"];
    for (job, runs) in jobs.map(|job| (job, ran_more_than(replica, job, 0))) {
        ran_more_than(replica, job, runs + 1);
    }

    let metrics = federation
        .node("dc1-gateway")
        .get("/v1/agent/metrics?format=prometheus")
        .text();
    let bytes: usize = metrics
        .lines()
        .filter(|line| line.starts_with("causeway_gateway_link_bytes") && line.contains("\"rpc\""))
        .map(|line| line.rsplit(' ').next().unwrap().parse::<usize>().unwrap())
        .sum();
    assert!((1..4 * ITEM_BYTES).contains(&bytes), "{bytes} bytes");
    for path in copies {
        assert!(replica.get(path).text().len() > ITEM_BYTES, "{path}");
    }

    // A change of `exports` changes the response, but not its index.
    set(
        &federation,
        "dc2",
        "exports",
        &json!([{"to": "*", "kv": ["other/"]}]),
    );
    copy(&federation, "dc1", "refused");
}

#[test]
fn a_prefix_is_copied_one_way() {
    let mut federation = Federation::prepare_each("replication", &[3, 1]);
    // Consul's default multiplier: the test counts the writes of one leader, so a pause of a busy
    // machine must not trigger an election.
    federation.configure(|_| json!({"performance": {"raft_multiplier": 5}}));
    federation.nodes.iter_mut().for_each(Node::start);
    federation.settle();
    let source = |path: &str, value: &str| {
        federation
            .agent("dc2")
            .put(path, value)
            .ok()
            .map(|_| ())
            .unwrap()
    };
    for i in 0..100 {
        source(&format!("/v1/kv/shared/{i:03}?flags=7"), "v");
    }
    source("/v1/kv/own", "stays");
    federation
        .agent("dc1")
        .put("/v1/kv/from-dc2/left-over", "x")
        .ok()
        .unwrap();
    set(
        &federation,
        "dc1",
        "kv_replication",
        &json!([{"from": "dc2", "prefix": "shared/", "to_prefix": "from-dc2/"}]),
    );

    let now = copy(&federation, "dc1", "in-sync");
    assert_eq!(
        (&now["Keys"], &now["Written"], &now["Deleted"]),
        (&json!(100), &json!(100), &json!(1)),
        "{now}"
    );
    ran(
        federation.node(&federation.leader("dc1")),
        "key-replication",
    );
    let entry = federation
        .agent("dc1")
        .get("/v1/kv/from-dc2/007")
        .json()
        .unwrap();
    assert_eq!(
        (&entry[0]["Value"], &entry[0]["Flags"]),
        (&json!("dg=="), &json!(7))
    );
    assert_eq!(federation.agent("dc1").get("/v1/kv/own").code, 404);

    source("/v1/kv/shared/007", "new");
    println!(
        "a change arrived after {:?}",
        arrives(&federation, "from-dc2/007", Some("new"))
    );
    federation
        .agent("dc2")
        .put("/v1/kv/shared/x", "1")
        .ok()
        .unwrap();
    arrives(&federation, "from-dc2/x", Some("1"));
    let gone = causeway_testkit::harness::http::request(
        federation.agent("dc2").http,
        "DELETE",
        "/v1/kv/shared/x",
        b"",
    );
    assert_eq!(gone.code, 200);

    arrives(&federation, "from-dc2/x", None);

    // Replicated keys cannot be written by any request.
    let dc1 = federation.agent("dc1");
    let refused = dc1.put("/v1/kv/from-dc2/007", "by hand");
    assert!(
        refused.code == 500 && refused.text().contains("is copied from dc2"),
        "{} {}",
        refused.code,
        refused.text()
    );

    for path in [
        "/v1/kv/from-dc2/007",
        "/v1/kv/from?recurse",
        "/v1/kv/?recurse",
    ] {
        assert_eq!(
            causeway_testkit::harness::http::request(dc1.http, "DELETE", path, b"").code,
            500,
            "{path}"
        );
    }
    let txn = r#"[{"KV":{"Verb":"set","Key":"from-dc2/007","Value":"eA=="}}]"#;
    assert!(
        dc1.put("/v1/txn", txn)
            .text()
            .contains("is copied from dc2")
    );
    assert_eq!(dc1.put("/v1/kv/from", "beside it").text(), "true");

    // A new leader continues from the replicated state and writes no equal values again.
    let before = federation
        .agent("dc1")
        .get("/v1/kv/from-dc2/050")
        .json()
        .unwrap();
    let leader = federation.leader("dc1");
    federation.node_mut(&leader).kill();
    let next = wait("a new leader to be in sync", TEST_TIMEOUT, || {
        let copies = federation
            .agent("dc1")
            .get("/v1/internal/replication")
            .json()?;
        if copies[0]["State"] == "in-sync" {
            Ok(copies[0].clone())
        } else {
            Err(copies.to_string())
        }
    });
    assert_eq!(
        (&next["Written"], &next["Deleted"], &next["Keys"]),
        (&json!(0), &json!(0), &json!(100)),
        "{next}"
    );
    assert_eq!(
        federation
            .agent("dc1")
            .get("/v1/kv/from-dc2/050")
            .json()
            .unwrap(),
        before
    );

    federation
        .agent("dc2")
        .put("/v1/kv/shared/late", "2")
        .ok()
        .unwrap();
    arrives(&federation, "from-dc2/late", Some("2"));

    // While the link is down, the lag grows and the error is reported. Afterwards replication
    // continues.
    federation.node_mut("dc2-gateway").kill();
    // A copy is also behind while it writes the last change.
    wait("the error of the copy", TEST_TIMEOUT, || {
        let cut = copy(&federation, "dc1", "behind");
        if cut["Error"].as_str().is_some_and(|error| !error.is_empty()) {
            Ok(())
        } else {
            Err(cut.to_string())
        }
    });

    let lag = |federation: &Federation| {
        federation
            .agent("dc1")
            .get("/v1/internal/replication")
            .json()
            .map(|c| c[0]["LagMs"].as_u64().unwrap_or(0))
    };
    let then = lag(&federation).unwrap();
    wait("the lag to grow", TEST_TIMEOUT, || {
        match lag(&federation)? {
            now if now > then + 1000 => Ok(()),
            now => Err(format!("{now} ms")),
        }
    });

    federation
        .agent("dc2")
        .put("/v1/kv/shared/meanwhile", "3")
        .ok()
        .unwrap();
    federation.node_mut("dc2-gateway").start();
    println!(
        "written while cut off, there after {:?}",
        arrives(&federation, "from-dc2/meanwhile", Some("3"))
    );
    let metrics = wait("the metrics", TEST_TIMEOUT, || {
        let leader = federation.leader("dc1");
        let text = federation
            .node(&leader)
            .get("/v1/agent/metrics?format=prometheus")
            .text();
        if text.contains("causeway_replication_lag_seconds") {
            Ok(text)
        } else {
            Err("none".into())
        }
    });
    assert!(
        metrics.contains("causeway_replication_writes_total"),
        "written by this leader"
    );
}

#[test]
fn circles_are_refused_and_what_is_not_exported_is_not_deleted() {
    let federation = Federation::start("circle", 2, 1);
    federation
        .agent("dc1")
        .put("/v1/kv/p/one", "1")
        .ok()
        .unwrap();
    federation
        .agent("dc2")
        .put("/v1/kv/p/two", "2")
        .ok()
        .unwrap();
    set(
        &federation,
        "dc1",
        "kv_replication",
        &json!([{"from": "dc2", "prefix": "p/"}]),
    );
    copy(&federation, "dc1", "in-sync");
    arrives(&federation, "p/two", Some("2"));

    // The source withdraws its export: the replicated keys stay, and the state is `refused`.
    set(
        &federation,
        "dc2",
        "exports",
        &json!([{"to": "dc1", "kv": ["q/"]}]),
    );
    let refused = copy(&federation, "dc1", "refused");
    assert!(
        refused["Error"]
            .as_str()
            .unwrap()
            .contains("Permission denied"),
        "{refused}"
    );
    arrives(&federation, "p/two", Some("2"));
    set(
        &federation,
        "dc2",
        "exports",
        &json!([{"to": "dc1", "kv": ["p/"]}]),
    );
    copy(&federation, "dc1", "in-sync");

    // Replicating a part of it back makes a loop. Both sides detect it and stop writing.
    set(
        &federation,
        "dc2",
        "kv_replication",
        &json!([{"from": "dc1", "prefix": "p/a/"}]),
    );
    for dc in ["dc1", "dc2"] {
        let circle = copy(&federation, dc, "loop");
        assert!(
            circle["Error"]
                .as_str()
                .unwrap()
                .contains("replication loop"),
            "{circle}"
        );
    }
    assert_eq!(
        federation.agent("dc1").put("/v1/kv/p/a/x", "here").text(),
        "true",
        "nobody is kept from writing"
    );
    assert_eq!(
        federation.agent("dc2").put("/v1/kv/p/a/x", "there").text(),
        "true"
    );
    assert_eq!(
        federation.agent("dc1").get("/v1/kv/p/a/x?raw").text(),
        "here"
    );
    assert_eq!(
        federation.agent("dc2").get("/v1/kv/p/a/x?raw").text(),
        "there"
    );

    // One side removes its replication: the other continues.
    set(&federation, "dc2", "kv_replication", &json!([]));
    copy(&federation, "dc1", "in-sync");
    arrives(&federation, "p/a/x", Some("there"));
}

/// Prepared queries of the primary are replicated and can be executed by name in other datacenters.
/// A local query with the same name takes precedence; a replicated one is marked and read-only.
/// Datacenters also exchange summaries of their catalogs.
#[test]
fn prepared_queries_of_the_primary_are_known_elsewhere() {
    let mut federation = Federation::prepare("queries", 2, 1);
    federation.configure(|_| json!({"primary_datacenter": "dc1"}));
    for node in &mut federation.nodes {
        node.start();
    }
    federation.settle();
    let primary = federation.agent("dc1");
    let copy = federation.agent("dc2");
    let post = |node: &Node, body: &Value| {
        let made = causeway_testkit::harness::http::request(
            node.http,
            "POST",
            "/v1/query",
            body.to_string().as_bytes(),
        );
        made.json().unwrap()["ID"].as_str().unwrap().to_owned()
    };
    let query =
        |ttl: &str| json!({"Name": "geo", "Service": {"Service": "consul"}, "DNS": {"TTL": ttl}});

    // The query `geo` at dc2: its TTL, and the datacenter it was replicated from.
    let known = |ttl: &str, from: &Value| {
        let began = Instant::now();
        wait(&format!("geo of {from} with {ttl}"), TEST_TIMEOUT, || {
            let all = copy.get("/v1/query").json()?;
            let found: Vec<_> = all
                .as_array()
                .into_iter()
                .flatten()
                .filter(|q| q["Name"] == "geo")
                .collect();
            match found.as_slice() {
                [one] if one["DNS"]["TTL"] == ttl && one["CopiedFrom"] == *from => Ok(()),
                _ => Err(all.to_string()),
            }
        });
        began.elapsed()
    };

    let id = post(primary, &query("7s"));
    println!(
        "a prepared query was copied after {:?}",
        known("7s", &json!("dc1"))
    );
    for name in ["query-replication", "config-replication"] {
        ran(federation.node("dc2-server-1"), name);
    }
    let found = copy.get("/v1/query/geo/execute").json().unwrap();
    assert_eq!(
        (
            &found["Datacenter"],
            found["Nodes"].as_array().unwrap().len()
        ),
        (&json!("dc2"), 1),
        "{found}"
    );
    assert_eq!(
        primary.get("/v1/query").json().unwrap()[0]["CopiedFrom"],
        Value::Null
    );

    // It can be changed only where it was created.
    let path = format!("/v1/query/{id}");
    let refused = copy.put(&path, &query("8s").to_string());
    assert_eq!(refused.code, 500);
    assert!(
        refused.text().contains("is copied from dc1"),
        "{}",
        refused.text()
    );
    assert_eq!(
        causeway_testkit::harness::http::request(copy.http, "DELETE", &path, b"").code,
        500
    );

    copy.put(&format!("{path}?dc=dc1"), &query("8s").to_string())
        .ok()
        .unwrap();
    known("8s", &json!("dc1"));

    // A query created at dc2 takes precedence until it is deleted.
    let own = post(copy, &query("9s"));
    known("9s", &Value::Null);
    assert_eq!(
        causeway_testkit::harness::http::request(
            copy.http,
            "DELETE",
            &format!("/v1/query/{own}"),
            b""
        )
        .code,
        200
    );

    known("8s", &json!("dc1"));
    assert_eq!(
        causeway_testkit::harness::http::request(primary.http, "DELETE", &path, b"").code,
        200
    );
    wait("the copy to go", TEST_TIMEOUT, || {
        match copy.get("/v1/query").json()? {
            Value::Array(all) if all.is_empty() => Ok(()),
            other => Err(other.to_string()),
        }
    });

    copy.put(
        "/v1/agent/service/register",
        r#"{"Name":"web","Check":{"TTL":"600s"}}"#,
    )
    .ok()
    .unwrap();
    wait(
        "the catalogue of dc2 to be known at dc1",
        TEST_TIMEOUT,
        || {
            let response = primary.get("/v1/internal/federation").json()?;
            let datacenters = response["Sites"].as_array().cloned().unwrap_or_default();
            let catalog_for = |dc: &str| {
                datacenters
                    .iter()
                    .find(|s| s["Datacenter"] == dc)
                    .map(|s| s["Catalogue"].clone())
            };
            match catalog_for("dc2") {
                Some(c) if c["Services"] == 2 && c["Critical"] == 1 && c["Passing"] == 1 => Ok(()),
                _ => Err(response.to_string()),
            }
        },
    );
}
