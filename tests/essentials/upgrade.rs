//! Upgrades from earlier releases to this one, and back. Each archive in `tests/upgrade` has data
//! stored by one release: the data directories of a server, a gateway and an agent with a snapshot,
//! or all directories of a generated federation.
//! The rolling upgrade needs the release's executable: `CAUSEWAY_OLD=/path/to/it`.

mod federation;
mod recorded;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use causeway_testkit::harness::{self, Federation, Node, NodeKind, TEST_TIMEOUT, http, wait};
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use serde_json::{Value, json};

/// A management token.
const ROOT: &str = "e95b599e-166e-7d80-08ad-aee76e7ddf19";
const SECRET: &str = "7a1c0f7e-52d5-4b0c-8f0b-6a3e9d2c1b40";

/// Prepares two datacenters with ACLs that allow by default, so that there are tokens to keep.
fn prepare(name: &str, servers: usize) -> Federation {
    let federation = Federation::prepare(name, 2, servers);
    federation.configure(|node| {
        let mut more = json!({
            "primary_datacenter": "dc1",
            "acl": {
                "enabled": true, "default_policy": "allow", "enable_token_persistence": true, "tokens": {"master": ROOT},
            },
        });
        if node.role == NodeKind::Server {
            more["raft_snapshot_threshold"] = 30.into();
            more["raft_snapshot_interval"] = "0s".into();
            more["autopilot"] = json!({"server_stabilization_time": "1s"});
        }
        more
    });
    federation
}

/// Stores something of every kind that nodes persist.
fn fill(federation: &Federation) {
    let agent = federation.agent("dc1");
    let write = |method: &str, path: &str, body: Value| {
        let body = body
            .as_str()
            .map_or_else(|| body.to_string(), str::to_owned);
        wait(path, TEST_TIMEOUT, || {
            agent
                .request(method, path, ROOT, &body)
                .ok()?
                .json()
                .or(Ok(Value::Null))
        })
    };
    for n in 0..50 {
        write(
            "PUT",
            &format!("/v1/kv/app/{n:02}?flags={n}"),
            json!(format!("value {n}")),
        );
    }
    write("DELETE", "/v1/kv/app/49", json!(""));
    let session = write(
        "PUT",
        "/v1/session/create",
        json!({"Name": "holder", "Checks": []}),
    );
    let session = session["ID"].as_str().unwrap();
    write(
        "PUT",
        &format!("/v1/kv/lock?acquire={session}"),
        json!("held"),
    );
    write(
        "PUT",
        "/v1/acl/policy",
        json!({"Name": "ops", "Rules": "key_prefix \"\" { policy = \"read\" }"}),
    );
    write(
        "PUT",
        "/v1/acl/token",
        json!({"SecretID": SECRET, "Policies": [{"Name": "ops"}]}),
    );
    write(
        "POST",
        "/v1/query",
        json!({"Name": "nearest", "Service": {"Service": "web", "Failover": {"NearestN": 2}}}),
    );
    write(
        "PUT",
        "/v1/config",
        json!({"Kind": "service-resolver", "Name": "web", "Failover": {"*": {"Datacenters": ["dc2"]}}}),
    );
    write("PUT", "/v1/agent/token/agent", json!({"Token": SECRET}));
    // The recorded result must not expire.
    let check = json!({"CheckID": "up", "TTL": "876000h"});
    write(
        "PUT",
        "/v1/agent/service/register",
        json!({"Name": "web", "Port": 80, "Tags": ["v1"], "Check": check}),
    );
    write("PUT", "/v1/agent/check/pass/up", json!(""));
    web(agent, "dc1");
}

/// Waits until DNS reports `web` as healthy.
fn web(at: &Node, dc: &str) {
    wait(&format!("web in {dc}"), TEST_TIMEOUT, || {
        let reply = at.dig(&format!("web.service.{dc}.consul"), RecordType::SRV)?;
        if reply.answers.len() == 1 {
            Ok(())
        } else {
            Err(format!("{:?}", reply.answers))
        }
    });
}

/// Asserts that everything stored by [`fill`] is there.
fn is_whole(agent: &Node) {
    let read = |path: &str| {
        wait(path, TEST_TIMEOUT, || {
            agent.request("GET", path, "", "").json()
        })
    };
    assert_eq!(read("/v1/kv/app/?keys").as_array().map(Vec::len), Some(49));
    let key = &read("/v1/kv/app/42")[0];
    assert_eq!(
        (key["Flags"].as_u64(), key["Value"].as_str()),
        (Some(42), Some("dmFsdWUgNDI="))
    );
    let holder = read("/v1/kv/lock")[0]["Session"].clone();
    assert_eq!(
        read(&format!("/v1/session/info/{}", holder.as_str().unwrap()))[0]["Name"],
        "holder"
    );
    let own = agent
        .request("GET", "/v1/acl/token/self", SECRET, "")
        .json()
        .unwrap();
    assert_eq!(own["Policies"][0]["Name"], "ops");
    assert_eq!(
        agent.request("PUT", "/v1/kv/app/new", SECRET, "1").code,
        403,
        "its rules hold"
    );
    let found = read("/v1/query/nearest/execute");
    assert_eq!(
        (
            found["Service"].as_str(),
            found["Nodes"].as_array().map(Vec::len)
        ),
        (Some("web"), Some(1))
    );
    assert_eq!(
        read("/v1/config/service-resolver/web")["Failover"]["*"]["Datacenters"][0],
        "dc2"
    );
}

/// Waits until the leader has raised the feature level.
fn await_level_4(agent: &Node) {
    wait("feature level 4", TEST_TIMEOUT, || {
        let levels = agent.get("/v1/operator/feature-level").json()?;
        if levels["FeatureLevel"] == 4 {
            return Ok(());
        }
        Err(levels.to_string())
    });
}

/// What clients of an agent observed.
#[derive(Default)]
struct LoadResult {
    written: usize,
    read: usize,
    failed: Vec<String>,
}

/// Clients that write keys, read them back, and resolve names of both datacenters.
struct Load {
    stop: Arc<AtomicBool>,
    seen: Arc<Mutex<LoadResult>>,
    threads: Vec<std::thread::JoinHandle<()>>,
}

impl Load {
    fn start(name: &str, home: &Node, abroad: &Node) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let seen = Arc::new(Mutex::new(LoadResult::default()));
        let here = home.http;
        let there = abroad.http;
        let dns = home.dns;
        let clients = (0..3).map(|client| {
            let stop = Arc::clone(&stop);
            let seen = Arc::clone(&seen);
            let name = name.to_owned();
            std::thread::spawn(move || {
                for n in 0.. {
                    if stop.load(Ordering::SeqCst) {
                        return;
                    }
                    let began = Instant::now();
                    let key = format!("/v1/kv/load/{name}/{client}/{n}");
                    let put = || http::request(here, "PUT", &key, b"x");
                    let mut failed = Vec::new();
                    // A write whose response is lost may be retried once. Reads must not fail.
                    if put().code != 200 {
                        let again = put();
                        failed.extend(
                            (again.code != 200).then(|| format!("PUT {key}: {}", again.text())),
                        );
                    }
                    for (port, path) in [
                        (here, format!("{key}?raw")),
                        (there, format!("{key}?raw&dc=dc1")),
                    ] {
                        let got = http::request(port, "GET", &path, b"");
                        failed.extend(
                            (got.text() != "x")
                                .then(|| format!("GET {path}: {} {}", got.code, got.text())),
                        );
                    }
                    for dc in ["dc1", "dc2"] {
                        let reply = harness::dns::query(
                            dns,
                            &format!("web.service.{dc}.consul"),
                            RecordType::SRV,
                        );
                        let good = reply
                            .as_ref()
                            .is_ok_and(|r| r.code == ResponseCode::NoError && r.answers.len() == 1);
                        failed.extend((!good).then(|| format!("web in {dc}: {reply:?}")));
                    }
                    let mut seen = seen.lock().unwrap();
                    (seen.written, seen.read) = (seen.written + 1, seen.read + 4);
                    seen.failed.extend(failed);
                    drop(seen);
                    harness::pace_until(began + Duration::from_millis(50));
                }
            })
        });
        let threads = clients.collect();
        Self {
            stop,
            seen,
            threads,
        }
    }

    fn goes_on(&self) {
        let expected = self.seen.lock().unwrap().written + 30;
        wait("the load to go on", TEST_TIMEOUT, || {
            match self.seen.lock().unwrap().written {
                n if n >= expected => Ok(()),
                n => Err(format!("{n} of {expected}")),
            }
        });
    }

    /// Stops the load, and asserts that no read failed and no acknowledged write is lost.
    fn end(self, name: &str, at: &Node) {
        self.stop.store(true, Ordering::SeqCst);
        self.threads
            .into_iter()
            .for_each(|thread| thread.join().unwrap());
        let seen = self.seen.lock().unwrap();
        println!(
            "{name}: {} writes, {} reads, {} failed",
            seen.written,
            seen.read,
            seen.failed.len()
        );
        assert!(
            seen.failed.is_empty(),
            "{} failed: {:#?}",
            seen.failed.len(),
            &seen.failed[..seen.failed.len().min(5)]
        );
        let keys = at
            .get(&format!("/v1/kv/load/{name}/?keys&consistent"))
            .json()
            .unwrap();
        assert_eq!(
            keys.as_array().map(Vec::len),
            Some(seen.written),
            "an acknowledged write is lost"
        );
    }
}

/// Waits until the datacenter has this many healthy voters that have caught up.
fn well(at: &Node, servers: usize) {
    wait("healthy voters", TEST_TIMEOUT, || {
        let answer = at.get("/v1/operator/autopilot/health");
        let health: Value = serde_json::from_str(&answer.text()).map_err(|e| e.to_string())?;
        let all = health["Servers"].as_array().into_iter().flatten();
        let count = all
            .filter(|server| server["Voter"] == true && server["Healthy"] == true)
            .count();
        if count == servers {
            Ok(())
        } else {
            Err(health.to_string())
        }
    });
}

/// Waits until a gateway has a link of its own, so that the other one may stop.
fn linked(gateway: &Node) {
    wait("a link", TEST_TIMEOUT, || {
        let links = gateway.get("/v1/internal/federation").json()?;
        let borrows = links["Sites"]
            .as_array()
            .into_iter()
            .flatten()
            .any(harness::is_borrowed);
        if links.to_string().contains("\"up\"") && !borrows {
            Ok(())
        } else {
            Err(links.to_string())
        }
    });
}

#[test]
#[ignore = "needs an earlier release"]
fn the_level_of_old_data_is_raised_while_a_server_is_down() {
    let mut federation = prepare("raise", 3);
    for node in &mut federation.nodes {
        node.program = Some(harness::earlier_release());
        node.start();
    }
    federation.settle();
    fill(&federation);
    let agent = federation.agent("dc1");
    well(agent, 3);
    let levels = agent.get("/v1/operator/feature-level").json().unwrap();
    assert_eq!(levels["FeatureLevel"], 1);

    let servers = ["dc1-server-1", "dc1-server-2", "dc1-server-3"];
    for name in servers {
        federation.node_mut(name).kill();
    }
    for name in &servers[..2] {
        let server = federation.node_mut(name);
        server.program = None;
        server.start();
    }
    await_level_4(federation.agent("dc1"));
    is_whole(federation.agent("dc1"));

    // The last server still runs the previous release.
    federation.node_mut(servers[2]).start();
    well(federation.agent("dc1"), 3);
    is_whole(federation.node(servers[2]));
}

#[test]
#[ignore = "needs an earlier release"]
fn nodes_are_upgraded_one_by_one_and_back_under_load() {
    let program = harness::earlier_release();
    let mut federation = prepare("upgrade", 3);
    // dc1 has a second gateway, so that one can restart; dc2 has one server.
    federation
        .nodes
        .retain(|node| !matches!(node.name.as_str(), "dc2-server-2" | "dc2-server-3"));
    federation.add_gateway("dc1");
    let peers = ["dc1-gateway", "dc1-gateway-2"]
        .map(|name| format!("127.0.0.1:{}", federation.node(name).wan));
    federation.configure(|node| match node.name.as_str() {
        "dc2-server-1" => json!({"bootstrap_expect": 1}),
        "dc2-gateway" => {
            json!({"gateway": {"listen": format!("127.0.0.1:{}", node.wan), "lan_port": node.lan, "peers": peers}})
        }
        _ => json!({}),
    });
    federation
        .nodes
        .iter_mut()
        .for_each(|node| node.program = Some(program.clone()));
    federation.nodes.iter_mut().for_each(Node::start);
    federation.settle();
    fill(&federation);
    let dc2 = federation.agent("dc2");
    assert_eq!(
        dc2.put(
            "/v1/agent/service/register",
            r#"{"Name": "web", "Port": 81}"#
        )
        .code,
        200
    );

    web(federation.agent("dc1"), "dc2");

    for (name, program) in [("up", None), ("back", Some(program))] {
        let load = Load::start(name, federation.agent("dc1"), federation.agent("dc2"));
        load.goes_on();
        let mut left = vec!["dc1-server-1", "dc1-server-2", "dc1-server-3"];
        let replace = |federation: &mut Federation, name: &str| {
            let node = federation.node_mut(name);
            node.terminate();
            node.program.clone_from(&program);
            node.start();
        };
        while !left.is_empty() {
            // The leader last, as the manual recommends.
            let leader = federation.leader("dc1");
            let at = left.iter().position(|name| *name != leader).unwrap_or(0);
            replace(&mut federation, left.remove(at));
            well(federation.agent("dc1"), 3);
            load.goes_on();
        }
        for gateway in ["dc1-gateway", "dc1-gateway-2"] {
            replace(&mut federation, gateway);
            linked(federation.node(gateway));
            load.goes_on();
        }
        load.end(name, federation.agent("dc1"));
        // The other datacenter has no second server or gateway that could take the load.
        for node in ["dc2-server-1", "dc2-gateway"] {
            replace(&mut federation, node);
        }
        federation.settle();
        // The clients of an agent have to wait for it. All others keep finding its services.
        let name = &format!("{name}-agents");
        let home = federation.node("dc1-server-1");
        let abroad = federation.node("dc2-server-1");
        web(home, "dc2");
        let load = Load::start(name, home, abroad);
        for agent in ["dc2-agent", "dc1-agent"] {
            replace(&mut federation, agent);
            federation.node(agent).wait_until_serving(ROOT);
            load.goes_on();
        }
        load.end(name, federation.agent("dc1"));
        federation.settle();
        let agent = federation.agent("dc1");
        web(agent, "dc1");
        web(agent, "dc2");
        is_whole(agent);
        await_level_4(agent);
    }
}
