//! Failover between datacenters: prepared queries, and plain names by service-resolver entries, are
//! answered from another datacenter, by HTTP and DNS. An unreachable datacenter is reported.

use std::time::{Duration, Instant};

use causeway_testkit::harness::{Federation, Node, NodeKind, TEST_TIMEOUT, http, printed, wait};
use causeway_testkit::wan::Wan;
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use serde_json::json;

use crate::relay::hub_and_spokes;

#[test]
fn a_prepared_query_goes_to_the_other_datacenter() {
    let mut federation = Federation::start("failover", 2, 1);
    let here = federation.agent("dc1");
    let there = federation.agent("dc2");
    there
        .put(
            "/v1/agent/service/register",
            r#"{"Name":"web","Address":"127.0.0.9","Port":81,"Tags":["a"]}"#,
        )
        .ok()
        .unwrap();
    let query = r#"{"Name":"geo","Service":{"Service":"web","Tags":["a","!b"],"Failover":{"NearestN":2}},"DNS":{"TTL":"7s"}}"#;
    let created = http::request(here.http, "POST", "/v1/query", query.as_bytes())
        .json()
        .unwrap();
    let id = created["ID"].as_str().unwrap().to_owned();

    // Healthy only in dc2: found by name and by ID, and the response names the datacenter.
    let found = wait("the instance at the other datacenter", TEST_TIMEOUT, || {
        let found = here.get("/v1/query/geo/execute").json()?;
        if found["Nodes"]
            .as_array()
            .is_some_and(|nodes| nodes.len() == 1)
        {
            Ok(found)
        } else {
            Err(found.to_string())
        }
    });
    assert_eq!(
        (&found["Datacenter"], &found["Failovers"]),
        (&json!("dc2"), &json!(1)),
        "{found}"
    );
    assert_eq!(found["Nodes"][0]["Node"]["Datacenter"], "dc2");

    // Each execution asks dc2, and skips it if it takes longer than two seconds.
    for (agent, path) in [
        (here, format!("/v1/query/{id}/execute")),
        (there, "/v1/query/geo/execute?dc=dc1".into()),
    ] {
        wait(&path, TEST_TIMEOUT, || match agent.get(&path).json()? {
            found if found["Datacenter"] == "dc2" => Ok(()),
            found => Err(found.to_string()),
        });
    }

    answers(here, "geo.query.consul.", &[81]);
    // The query does not exist in the other datacenter.
    assert_eq!(there.get("/v1/query/geo/execute").code, 404);

    // With a healthy local instance, this datacenter answers.
    here.put(
        "/v1/agent/service/register",
        r#"{"Name":"web","Port":82,"Tags":["a"]}"#,
    )
    .ok()
    .unwrap();
    wait("the instance of this datacenter", TEST_TIMEOUT, || {
        let found = here.get("/v1/query/geo/execute").json()?;
        if found["Datacenter"] == "dc1" && found["Failovers"] == 0 {
            Ok(())
        } else {
            Err(found.to_string())
        }
    });

    here.put("/v1/agent/service/deregister/web", "")
        .ok()
        .unwrap();
    assert_eq!(
        here.lookup("none.query.consul.", RecordType::A).code,
        ResponseCode::NXDomain
    );
    answers(here, "geo.query.consul.", &[81]);

    // The other datacenter is unreachable: the empty response has a reason, and DNS returns
    // SERVFAIL instead of NXDOMAIN.
    federation.node_mut("dc2-gateway").kill();
    let here = federation.agent("dc1");
    let cut = here.dig("geo.query.consul.", RecordType::SRV).unwrap();
    assert_eq!(cut.code, ResponseCode::ServFail, "{cut:?}");
    let empty = wait("the reason", TEST_TIMEOUT, || {
        match here.get("/v1/query/geo/execute").ok()? {
            empty if empty.header("x-causeway-reason") == Some("unreachable") => Ok(empty),
            other => Err(format!("{:?} {}", other.headers, other.text())),
        }
    });
    assert_eq!(empty.json().unwrap()["Nodes"], json!([]));
}

/// Registers `web` with a passing TTL check.
fn register(agent: &causeway_testkit::harness::Node, port: u16) {
    let body = format!(
        r#"{{"Name":"web","Address":"127.0.0.{}","Port":{port},"Tags":["v1"],"Check":{{"TTL":"600s","Status":"passing"}}}}"#,
        port - 70
    );
    agent.put("/v1/agent/service/register", &body).ok().unwrap();
}

fn set(agent: &causeway_testkit::harness::Node, verb: &str) {
    agent
        .put(&format!("/v1/agent/check/{verb}/service:web"), "")
        .ok()
        .unwrap();
}

/// Waits until a name resolves to these ports.
fn answers(agent: &causeway_testkit::harness::Node, name: &str, ports: &[u16]) {
    wait(&format!("{name} to answer {ports:?}"), TEST_TIMEOUT, || {
        let reply = agent.dig(name, RecordType::SRV)?;
        if reply.ports() == ports {
            Ok(())
        } else {
            Err(format!("{:?} {:?}", reply.code, reply.ports()))
        }
    });
}

/// A service-resolver entry written at dc2 reaches both datacenters through the primary dc1. A
/// plain name fails over when the last local instance fails, reports its datacenter, and fails back
/// after the hysteresis. Entries and known answers remain while the other datacenter is
/// unreachable.
#[test]
fn plain_names_fall_over_and_come_back() {
    const HYSTERESIS: Duration = Duration::from_secs(2);
    let mut federation = Federation::prepare("plain-failover", 2, 1);
    federation.configure(|_| json!({"primary_datacenter": "dc1"}));
    for node in &mut federation.nodes {
        node.start();
    }
    federation.settle();
    let here = federation.agent("dc1");
    let there = federation.agent("dc2");
    register(here, 81);
    register(there, 82);
    answers(here, "web.service.consul.", &[81]);
    answers(here, "web.service.dc2.consul.", &[82]);

    // Written at dc2: forwarded to the primary, and replicated back.
    let file = federation.dir.0.join("web.hcl");
    let text = "Kind = \"service-resolver\"\nName = \"web\"\nFailover = { \"*\" = { Nearest = true } }\nHysteresis = \"2s\"\n";
    std::fs::write(&file, text).unwrap();
    let written = there.try_cli(&["config", "write", file.to_str().unwrap()]);
    assert_eq!(
        written,
        (
            true,
            "Config entry written: service-resolver/web\n".to_owned()
        )
    );

    for agent in [here, there] {
        wait("the definition at both datacenters", TEST_TIMEOUT, || {
            let entry = agent.get("/v1/config/service-resolver/web").json()?;
            if entry["Failover"] == json!({"*": {"Nearest": true}}) {
                Ok(())
            } else {
                Err(entry.to_string())
            }
        });
    }

    // The age refers to a complete copy; single entries can be read slightly earlier.
    let copy = wait("the age of the copy", TEST_TIMEOUT, || {
        match there.get("/v1/config/service-resolver").ok()? {
            copy if copy.header("x-causeway-replication-age-ms").is_some() => Ok(copy),
            other => Err(format!("{other:?}")),
        }
    });
    assert_eq!(copy.header("x-causeway-primary"), Some("dc1"));
    assert_eq!(
        here.get("/v1/config/service-resolver")
            .header("x-causeway-primary"),
        None
    );

    // Once the agents have the entry, responses name their datacenter.
    for agent in [here, there] {
        wait("the definition at the agent", TEST_TIMEOUT, || match agent
            .get("/v1/health/service/web?passing")
            .header("x-causeway-datacenter")
        {
            Some(dc) if dc == agent.dc => Ok(()),
            other => Err(format!("{other:?}")),
        });
    }

    answers(here, "web.service.consul.", &[81]);
    // A blocking client is told of the failover, and never of an empty list: dc2 has an instance
    // all the time.
    let mut index = here.get("/v1/health/service/web?passing").index();
    let port = here.http;
    let end = Instant::now() + TEST_TIMEOUT;
    let blocked = std::thread::spawn(move || {
        loop {
            assert!(
                Instant::now() < end,
                "a blocking client is not told of the failover"
            );
            let path = format!("/v1/health/service/web?passing&index={index}&wait=1m");
            let response = http::request(port, "GET", &path, b"");
            let nodes = response.json().unwrap();
            assert_ne!(nodes, json!([]), "{response:?}");
            if response.header("x-causeway-datacenter") != Some("dc1") {
                return (
                    nodes,
                    response.header("x-causeway-datacenter").map(str::to_owned),
                );
            }
            index = response.index();
        }
    });
    set(here, "fail");
    answers(here, "web.service.consul.", &[82]);
    let (nodes, datacenter) = blocked.join().unwrap();
    assert_eq!(
        (&nodes[0]["Service"]["Port"], datacenter.as_deref()),
        (&json!(82), Some("dc2")),
        "{nodes}"
    );
    assert_eq!(nodes[0]["Node"]["Datacenter"], "dc2");

    for name in [
        "_web._tcp.service.consul.",
        "v1.web.service.consul.",
        "web.service.any.consul.",
    ] {
        answers(here, name, &[82]);
    }
    let txt = here.lookup("web.service.consul.", RecordType::TXT);
    assert_eq!(txt.answers[0].to_string(), "datacenter=dc2");
    let srv = here.lookup("web.service.consul.", RecordType::SRV);
    assert!(
        srv.answers[0].to_string().contains(".addr.dc2.consul."),
        "{srv:?}"
    );

    for query in [
        "",
        "?passing",
        "?cached&passing",
        "?dc=any&passing",
        "?stale&tag=v1",
        "?consistent",
    ] {
        let answer = here.get(&format!("/v1/health/service/web{query}"));
        let from = answer.header("x-causeway-datacenter").map(str::to_owned);
        assert_eq!(
            (
                &answer.json().unwrap()[0]["Service"]["Port"],
                from.as_deref()
            ),
            (&json!(82), Some("dc2")),
            "{query}"
        );
    }

    // Requests that name a datacenter do not fail over. A service that exists nowhere is NXDOMAIN.
    assert_eq!(
        here.lookup("web.service.dc1.consul.", RecordType::A).code,
        ResponseCode::NXDomain
    );
    assert_eq!(
        here.get("/v1/health/service/web?dc=dc1&passing")
            .json()
            .unwrap(),
        json!([])
    );
    for name in ["none.service.consul.", "none.service.any.consul."] {
        assert_eq!(
            here.lookup(name, RecordType::A).code,
            ResponseCode::NXDomain
        );
    }

    // Fails back after the hysteresis, not earlier.
    let began = Instant::now();
    set(here, "pass");
    answers(here, "web.service.dc1.consul.", &[81]);
    answers(here, "web.service.consul.", &[81]);
    let back = began.elapsed();
    assert!(back >= HYSTERESIS, "{back:?}");
    wait("the answer over HTTP", TEST_TIMEOUT, || {
        match here
            .get("/v1/health/service/web?passing")
            .header("x-causeway-datacenter")
        {
            Some("dc1") => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });

    // The primary is unreachable: both datacenters keep the entries, and a write at dc2 fails with
    // the reason.
    federation.node_mut("dc1-gateway").kill();
    let there = federation.agent("dc2");
    wait(
        "the refusal of a write without the primary",
        TEST_TIMEOUT,
        || {
            let refused =
                http::request(there.http, "DELETE", "/v1/config/service-resolver/web", b"");
            let text = refused.text();
            if refused.code == 500 && text.contains("primary datacenter \"dc1\"") {
                Ok(())
            } else {
                Err(text)
            }
        },
    );

    let listing = there.try_cli(&["config", "list", "-kind", "service-resolver"]);
    assert_eq!(listing, (true, "web\n".to_owned()));
    // The local instance fails while the other datacenter is unreachable: its last known instances
    // are used.
    set(there, "fail");
    answers(there, "web.service.consul.", &[81]);
}

/// The datacenter that serves a name is cut off, and the next one takes over. After its return and
/// the hysteresis it serves the name again.
#[test]
fn a_datacenter_that_is_cut_off_is_left_and_taken_up_again() {
    const HYSTERESIS: Duration = Duration::from_secs(1);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap();
    let mut cables = Vec::new();
    let federation = hub_and_spokes("cut-failover", |hub| {
        [(); 2].map(|()| {
            let wan = runtime.block_on(Wan::to(hub));
            wan.delay(Duration::from_millis(20), Duration::ZERO);
            cables.push(wan);
            cables[cables.len() - 1].addr
        })
    });
    let here = federation.agent("dc1");
    register(federation.agent("dc2"), 82);
    register(federation.agent("dc3"), 83);
    let file = federation.dir.0.join("web.json");
    let definition = json!({"Kind": "service-resolver", "Name": "web", "Hysteresis": "1s",
        "Failover": {"*": {"Datacenters": ["dc2", "dc3", "dc-4"]}}});
    std::fs::write(&file, definition.to_string()).unwrap();
    let written = here.try_cli(&["config", "write", file.to_str().unwrap()]);
    assert!(written.0, "{written:?}");
    assert!(written.1.contains("no datacenter \"dc-4\""), "{written:?}");

    answers(here, "web.service.consul.", &[82]);
    cables[0].blackout(true);
    answers(here, "web.service.consul.", &[83]);
    let began = Instant::now();
    cables[0].blackout(false);
    answers(here, "web.service.consul.", &[82]);
    assert!(began.elapsed() >= HYSTERESIS, "{:?}", began.elapsed());
}

#[test]
fn any_is_no_datacenter() {
    let dir = causeway_testkit::harness::Dir::new("any");
    let out = std::process::Command::new(causeway_testkit::harness::causeway())
        .args(["agent", "-datacenter", "any", "-data-dir"])
        .arg(&dir.0)
        .output()
        .unwrap();
    let text = printed(&out);
    assert!(
        !out.status.success() && text.contains("\"any\" is not allowed"),
        "{text}"
    );
}

/// A linked and healthy dc2 serves names of dc1 only as far as dc1's `imports` allow. Queries that
/// name dc2 are always answered.
#[test]
fn only_imported_datacenters_answer_for_a_service() {
    let mut federation = Federation::prepare("imports", 2, 1);
    let set_imports = |federation: &Federation, imports: serde_json::Value| {
        federation.configure(|node| match node.role {
            NodeKind::Server if node.dc == "dc1" => json!({ "imports": imports }),
            _ => json!({}),
        });
    };
    set_imports(&federation, json!([{"from": "dc2", "services": ["other"]}]));
    federation.nodes.iter_mut().for_each(Node::start);
    federation.settle();
    let here = federation.agent("dc1");
    let there = federation.agent("dc2");
    register(there, 82);
    let entry = r#"{"Kind":"service-resolver","Name":"web","Failover":{"*":{"Nearest":true}}}"#;
    here.put("/v1/config", entry).ok().unwrap();
    let query = r#"{"Name":"geo","Service":{"Service":"web","Failover":{"NearestN":2}}}"#;
    http::request(here.http, "POST", "/v1/query", query.as_bytes())
        .ok()
        .unwrap();
    answers(here, "web.service.dc2.consul.", &[82]);

    // The agent receives all entries together: once it uses this one, it would fail over for `web`
    // as well.
    here.put("/v1/config", &entry.replace("web", "marker"))
        .ok()
        .unwrap();
    here.put("/v1/agent/service/register", r#"{"Name":"marker"}"#)
        .ok()
        .unwrap();
    wait("the entries at the agent", TEST_TIMEOUT, || {
        let found = here.get("/v1/health/service/marker");
        found
            .header("x-causeway-datacenter")
            .map(drop)
            .ok_or_else(|| found.text())
    });

    let names = [
        "web.service.consul.",
        "web.service.any.consul.",
        "geo.query.consul.",
    ];
    for name in names {
        let reply = here.dig(name, RecordType::SRV).unwrap();
        assert_eq!(reply.ports(), [0_u16; 0], "{name}: {reply:?}");
    }

    set_imports(&federation, json!([{"from": "dc2", "services": ["we*"]}]));
    federation
        .node("dc1-server-1")
        .put("/v1/agent/reload", "")
        .ok()
        .unwrap();
    for name in names {
        answers(here, name, &[82]);
    }
    set_imports(&federation, json!([]));
    federation
        .node("dc1-server-1")
        .put("/v1/agent/reload", "")
        .ok()
        .unwrap();
    for name in names {
        answers(here, name, &[]);
    }
    answers(here, "web.service.dc2.consul.", &[82]);
}
