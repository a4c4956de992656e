//! Two datacenters: queries across them, and their behaviour when processes are killed.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use causeway_testkit::harness::{
    Federation, Node, NodeKind, TEST_TIMEOUT, causeway, http, pace_until, wait,
};
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use serde_json::{Value, json};

/// HTTP server for health checks: 200, or 503 while unhealthy.
struct Backend {
    port: u16,
    healthy: Arc<AtomicBool>,
}

impl Backend {
    fn start() -> Self {
        let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
        let port = listener.local_addr().unwrap().port();
        let healthy = Arc::new(AtomicBool::new(true));
        let state = healthy.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let Ok(mut stream) = stream else { return };
                let mut buffer = [0u8; 1024];
                let _ = stream.read(&mut buffer);
                let status = if state.load(Ordering::Relaxed) {
                    "200 OK"
                } else {
                    "503 Service Unavailable"
                };
                let _ = write!(
                    stream,
                    "HTTP/1.1 {status}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
                );
            }
        });
        Self { port, healthy }
    }

    fn register(&self, agent: &causeway_testkit::harness::Node, id: &str, name: &str) {
        let body = format!(
            r#"{{"ID":"{id}","Name":"{name}","Tags":["t-{id}"],"Address":"127.0.0.1","Port":{},"Check":{{"HTTP":"http://127.0.0.1:{}/","Interval":"1s","Timeout":"60s"}}}}"#,
            self.port, self.port
        );
        agent.put("/v1/agent/service/register", &body).ok().unwrap();
    }
}

fn srv_ports(agent: &causeway_testkit::harness::Node, name: &str) -> Result<Vec<u16>, String> {
    Ok(agent.dig(name, RecordType::SRV)?.ports())
}

fn wait_ports(
    what: &str,
    agent: &causeway_testkit::harness::Node,
    name: &str,
    expected: &[u16],
    within: Duration,
) {
    let mut expected = expected.to_vec();
    expected.sort_unstable();
    wait(what, within, || match srv_ports(agent, name)? {
        found if found == expected => Ok(()),
        found => Err(format!("{found:?} instead of {expected:?}")),
    });
}

/// DNS and HTTP find services of both datacenters from both, and follow checks and failed agents.
#[test]
fn answers_across_datacenters_follow_health() {
    let mut federation = Federation::start("answers", 2, 1);
    let one = Backend::start();
    let two = Backend::start();
    let here = Backend::start();
    one.register(federation.agent("dc2"), "web-1", "web");
    two.register(federation.agent("dc2"), "web-2", "web");
    here.register(federation.agent("dc1"), "web-1", "web");

    let dc1 = federation.agent("dc1");
    wait_ports(
        "the remote service by DNS",
        dc1,
        "web.service.dc2.consul.",
        &[one.port, two.port],
        TEST_TIMEOUT,
    );
    wait_ports(
        "the local service by DNS",
        dc1,
        "web.service.consul.",
        &[here.port],
        TEST_TIMEOUT,
    );
    wait_ports(
        "the other way round",
        federation.agent("dc2"),
        "web.service.dc1.consul.",
        &[here.port],
        TEST_TIMEOUT,
    );
    wait_ports(
        "by tag",
        dc1,
        "t-web-2.web.service.dc2.consul.",
        &[two.port],
        TEST_TIMEOUT,
    );
    let node = dc1.lookup("dc2-agent.node.dc2.consul.", RecordType::A);
    assert_eq!(node.answers.len(), 1, "{node:?}");
    assert_eq!(
        dc1.lookup("nothing.service.dc2.consul.", RecordType::A)
            .code,
        ResponseCode::NXDomain
    );
    assert_eq!(
        dc1.lookup("web.service.dc9.consul.", RecordType::A).code,
        ResponseCode::NXDomain
    );

    let remote = dc1
        .get("/v1/health/service/web?dc=dc2&passing")
        .json()
        .unwrap();
    assert_eq!(remote.as_array().unwrap().len(), 2, "{remote}");
    assert_eq!(
        dc1.get("/v1/catalog/datacenters").json().unwrap(),
        serde_json::json!(["dc1", "dc2"])
    );
    let unknown = dc1.get("/v1/health/service/web?dc=dc9");
    assert_eq!(
        (unknown.code, unknown.text().as_str()),
        (500, "No path to datacenter")
    );

    // KV requests with `dc` use the other datacenter's store.
    assert_eq!(dc1.put("/v1/kv/where?dc=dc2", "there").text(), "true");
    assert_eq!(
        federation.agent("dc2").get("/v1/kv/where?raw").text(),
        "there"
    );
    assert_eq!(dc1.get("/v1/kv/where?raw").code, 404);
    assert_eq!(dc1.get("/v1/kv/where?raw&dc=dc2").text(), "there");

    // A blocking query on the other datacenter returns on a change there.
    let index = dc1.get("/v1/health/service/web?dc=dc2&passing").index();
    let port = dc1.http;
    let waiter = std::thread::spawn(move || {
        http::request(
            port,
            "GET",
            &format!("/v1/health/service/web?dc=dc2&passing&index={index}&wait=10m"),
            b"",
        )
    });

    // A failing check removes the instance from DNS and `?passing`, locally and remotely.
    one.healthy.store(false, Ordering::Relaxed);
    wait_ports(
        "the failed instance to go from remote DNS",
        dc1,
        "web.service.dc2.consul.",
        &[two.port],
        TEST_TIMEOUT,
    );
    let woken = waiter.join().unwrap();
    assert!(
        woken.index() > index,
        "woken at {} from {index}",
        woken.index()
    );
    wait(
        "the failed instance to go from ?passing",
        TEST_TIMEOUT,
        || {
            let found = dc1
                .get("/v1/health/service/web?dc=dc2&passing")
                .json()?
                .as_array()
                .map_or(0, Vec::len);
            if found == 1 {
                Ok(())
            } else {
                Err(format!("{found} instances"))
            }
        },
    );

    one.healthy.store(true, Ordering::Relaxed);
    wait_ports(
        "it to come back",
        dc1,
        "web.service.dc2.consul.",
        &[one.port, two.port],
        TEST_TIMEOUT,
    );

    // A killed agent's services are removed.
    federation.node_mut("dc2-agent").kill();
    let dc1 = federation.agent("dc1");
    wait_ports(
        "a killed agent's services to go",
        dc1,
        "web.service.dc2.consul.",
        &[],
        TEST_TIMEOUT,
    );
    federation.node_mut("dc2-agent").start();
    let dc1 = federation.agent("dc1");
    wait_ports(
        "them to come back with it",
        dc1,
        "web.service.dc2.consul.",
        &[one.port, two.port],
        TEST_TIMEOUT,
    );
}

/// A follower and then the leader of each datacenter are killed: local and remote reads continue,
/// and so do writes.
#[test]
fn killed_servers_cost_no_answers() {
    let mut federation = Federation::start("servers", 2, 3);
    let backend = Backend::start();
    backend.register(federation.agent("dc2"), "web-1", "web");
    wait_ports(
        "the service",
        federation.agent("dc1"),
        "web.service.dc2.consul.",
        &[backend.port],
        TEST_TIMEOUT,
    );

    for dc in ["dc1", "dc2"] {
        let leader = federation.leader(dc);
        let follower = federation
            .nodes
            .iter()
            .find(|n| n.dc == dc && n.role == NodeKind::Server && n.name != leader)
            .map(|n| n.name.clone())
            .unwrap();
        federation.node_mut(&follower).kill();
        let agent = federation.agent(dc);
        wait(
            "reads and writes with a follower killed",
            TEST_TIMEOUT,
            || {
                agent.put("/v1/kv/a", "1").ok()?;
                agent.get("/v1/kv/a?raw").ok()?;
                agent.get("/v1/kv/a?raw&consistent").ok().map(|_| ())
            },
        );
        assert_eq!(
            srv_ports(federation.agent("dc1"), "web.service.dc2.consul.").unwrap(),
            [backend.port]
        );
        federation.node_mut(&follower).start();
        wait("the follower back among the voters", TEST_TIMEOUT, || {
            let raft = federation
                .agent(dc)
                .get("/v1/operator/raft/configuration")
                .json()?;
            let voters = raft["Servers"]
                .as_array()
                .map_or(0, |s| s.iter().filter(|s| s["Voter"] == true).count());
            if voters == 3 {
                Ok(())
            } else {
                Err(format!("{voters} voters"))
            }
        });
        // Without the leader, DNS continues from the view, and writes resume after an election.
        let leader = federation.leader(dc);
        federation.node_mut(&leader).kill();
        assert_eq!(
            srv_ports(federation.agent("dc1"), "web.service.dc2.consul.").unwrap(),
            [backend.port]
        );
        let agent = federation.agent(dc);
        wait(
            "the next write with the leader killed",
            TEST_TIMEOUT,
            || agent.put("/v1/kv/b", "2").ok().map(|_| ()),
        );
        // A stale read may reach a server that does not have the write yet.
        wait("a stale read of it", TEST_TIMEOUT, || {
            agent.get("/v1/kv/b?raw&stale").ok().map(|_| ())
        });
        let other = if dc == "dc1" { "dc2" } else { "dc1" };
        wait(
            "the other datacenter still asks this one",
            TEST_TIMEOUT,
            || {
                federation
                    .agent(other)
                    .get(&format!("/v1/kv/b?raw&dc={dc}"))
                    .ok()
                    .map(|_| ())
            },
        );
        federation.node_mut(&leader).start();
        federation.settle();
    }
}

/// Each side's gateway is killed and restarted: remote reads recover without intervention.
/// Meanwhile DNS answers from the view, and current reads fail with a clear reason.
#[test]
fn a_gateway_comes_back_by_itself() {
    let mut federation = Federation::start("gateway", 2, 1);
    let backend = Backend::start();
    backend.register(federation.agent("dc2"), "web-1", "web");
    wait_ports(
        "the service",
        federation.agent("dc1"),
        "web.service.dc2.consul.",
        &[backend.port],
        TEST_TIMEOUT,
    );

    for victim in ["dc1-gateway", "dc2-gateway"] {
        federation.node_mut(victim).kill();
        let dc1 = federation.agent("dc1");
        assert_eq!(
            srv_ports(dc1, "web.service.dc2.consul.").unwrap(),
            [backend.port],
            "DNS goes on from the view"
        );
        wait("a current read to fail clearly", TEST_TIMEOUT, || {
            let answer = dc1.get("/v1/kv/x?dc=dc2");
            let clear = answer
                .text()
                .starts_with("Remote DC has no server currently reachable");
            if answer.code == 500 && clear {
                Ok(())
            } else {
                Err(format!("{} {}", answer.code, answer.text()))
            }
        });
        assert_eq!(
            srv_ports(dc1, "web.service.dc2.consul.").unwrap(),
            [backend.port]
        );
        federation.node_mut(victim).start();
        let dc1 = federation.agent("dc1");
        wait("the gateway's own HTTP", TEST_TIMEOUT, || {
            federation
                .node(victim)
                .get("/v1/agent/self")
                .ok()
                .map(|_| ())
        });
        wait("remote answers to come back", TEST_TIMEOUT, || {
            let answer = dc1.get("/v1/health/service/web?dc=dc2&passing").json()?;
            if answer.as_array().is_some_and(|a| a.len() == 1) {
                Ok(())
            } else {
                Err(answer.to_string())
            }
        });
        wait("the other direction", TEST_TIMEOUT, || {
            federation
                .agent("dc2")
                .get("/v1/catalog/nodes?dc=dc1")
                .ok()
                .map(|_| ())
        });
    }
}

/// A datacenter as a gateway sees it: its state and its number of gateways.
fn seen(federation: &Federation, by: &str, datacenter: &str) -> Result<(String, usize), String> {
    let datacenters = federation.node(by).get("/v1/federation/sites").json()?;
    let dc = datacenters
        .as_array()
        .into_iter()
        .flatten()
        .find(|dc| dc["Datacenter"] == datacenter);
    let dc = dc.ok_or_else(|| format!("no {datacenter} in {datacenters}"))?;
    Ok((
        dc["State"].as_str().unwrap_or_default().to_owned(),
        dc["Gateways"].as_array().map_or(0, Vec::len),
    ))
}

/// With the default of `leave_on_terminate`: an upgrade of the only gateway must not remove its
/// datacenter.
#[test]
fn a_datacenter_whose_only_gateway_restarts_is_unreachable_and_not_gone() {
    let mut federation = Federation::prepare("restarts", 2, 1);
    for node in federation
        .nodes
        .iter()
        .filter(|node| node.role == NodeKind::Gateway)
    {
        let mut config = node.config();
        config.as_object_mut().unwrap().remove("leave_on_terminate");
        node.write_config(&config);
    }

    federation.nodes.iter_mut().for_each(Node::start);
    federation.settle();
    let backend = Backend::start();
    backend.register(federation.agent("dc2"), "web-1", "web");
    let name = "web.service.dc2.consul.";
    wait_ports(
        "the service",
        federation.agent("dc1"),
        name,
        &[backend.port],
        TEST_TIMEOUT,
    );

    let becomes = |federation: &Federation, state: &str, gateways: usize| {
        wait(
            &format!("dc2 to be {state} with {gateways} gateways"),
            TEST_TIMEOUT,
            || match seen(federation, "dc1-gateway", "dc2")? {
                now if now == (state.to_owned(), gateways) => Ok(()),
                now => Err(format!("{now:?}")),
            },
        );
    };

    federation.node_mut("dc2-gateway").terminate();
    becomes(&federation, "unreachable", 1);
    wait_ports(
        "its last known answer",
        federation.agent("dc1"),
        name,
        &[backend.port],
        TEST_TIMEOUT,
    );
    wait("the refusal of what must be current", TEST_TIMEOUT, || {
        let read = federation.agent("dc1").get("/v1/kv/there?dc=dc2");
        if read
            .text()
            .contains("Remote DC has no server currently reachable")
        {
            Ok(())
        } else {
            Err(read.text())
        }
    });

    federation.node_mut("dc2-gateway").start();
    becomes(&federation, "linked", 1);

    // A second gateway leaves.
    federation.add_gateway("dc2");
    federation.node_mut("dc2-gateway-2").start();
    becomes(&federation, "linked", 2);
    wait("the second gateway to know the first", TEST_TIMEOUT, || {
        let members = federation
            .node("dc2-gateway-2")
            .get("/v1/agent/members")
            .json()?;
        let mut alive = members
            .as_array()
            .into_iter()
            .flatten()
            .filter(|member| member["Status"] == 1);
        if alive.any(|member| member["Name"] == "dc2-gateway") {
            Ok(())
        } else {
            Err(members.to_string())
        }
    });
    federation.node_mut("dc2-gateway-2").terminate();
    becomes(&federation, "linked", 1);
}

/// `federation gateway remove`: the other datacenters would otherwise keep the record of a dead
/// gateway for days.
#[test]
fn the_record_of_a_gateway_that_is_gone_is_removed() {
    let mut federation = Federation::prepare("removed-gateway", 2, 1);
    federation.add_gateway("dc1");
    let peers = ["dc1-gateway", "dc1-gateway-2"]
        .map(|name| format!("127.0.0.1:{}", federation.node(name).wan));
    federation.configure(|node| match node.name.as_str() {
        "dc2-gateway" => {
            json!({"gateway": {"listen": format!("127.0.0.1:{}", node.wan), "lan_port": node.lan, "peers": peers}})
        }
        _ => json!({}),
    });
    federation.nodes.iter_mut().for_each(Node::start);
    federation.settle();
    let known = |federation: &Federation, expected: &[&str]| {
        wait("dc2 to know the gateways", TEST_TIMEOUT, || {
            let datacenters = federation
                .node("dc2-gateway")
                .get("/v1/federation/sites")
                .ok()?
                .json()?;
            let dc1 = datacenters
                .as_array()
                .into_iter()
                .flatten()
                .find(|dc| dc["Datacenter"] == "dc1");
            let gateways = dc1
                .map_or(&Value::Null, |dc| &dc["Gateways"])
                .as_array()
                .into_iter()
                .flatten();
            let mut names: Vec<_> = gateways
                .filter_map(|gateway| gateway["Name"].as_str())
                .collect();
            names.sort_unstable();
            if names == expected {
                Ok(())
            } else {
                Err(format!("{names:?}"))
            }
        });
    };
    known(&federation, &["dc1-gateway", "dc1-gateway-2"]);

    let remove = |federation: &Federation, name: &str| {
        let addr = format!(
            "-http-addr=127.0.0.1:{}",
            federation.node("dc1-gateway").http
        );
        let command = Command::new(causeway())
            .args(["federation", "gateway", "remove", &addr, name])
            .output()
            .unwrap();
        let output = String::from_utf8(command.stdout).unwrap()
            + &String::from_utf8(command.stderr).unwrap();
        (command.status.success(), output)
    };
    let (done, output) = remove(&federation, "dc1-gateway-2");
    assert!(
        !done && output.contains("the gateway dc1-gateway-2 is alive: stop it first"),
        "{output}"
    );

    let unknown = federation
        .node("dc1-gateway")
        .put("/v1/federation/gateway/remove/dc1-gateway-3", "");
    assert_eq!(
        (
            unknown.code,
            unknown.text().contains("gateway dc1-gateway-3")
        ),
        (404, true),
        "{}",
        unknown.text()
    );

    federation.node_mut("dc1-gateway-2").kill();
    wait(
        "its death to be known, and its record to be removed",
        TEST_TIMEOUT,
        || {
            let (done, output) = remove(&federation, "dc1-gateway-2");
            if done { Ok(()) } else { Err(output) }
        },
    );
    known(&federation, &["dc1-gateway"]);
}

/// Durability: clients write through every node while one and then all servers are killed. Every
/// acknowledged write is there afterwards.
#[test]
fn no_acknowledged_write_is_lost() {
    let mut federation = Federation::start_quietly("durable", 1, 3);
    let stop = Arc::new(AtomicBool::new(false));
    let acknowledged = Arc::new(AtomicU64::new(0));
    let ports: Vec<u16> = federation.nodes.iter().map(|n| n.http).collect();
    let writers: Vec<_> = ports
        .iter()
        .enumerate()
        .map(|(w, port)| {
            let stop = stop.clone();
            let acknowledged = acknowledged.clone();
            let port = *port;
            std::thread::spawn(move || {
                let mut done = Vec::new();
                let mut i = 0u64;
                while !stop.load(Ordering::Relaxed) {
                    i += 1;
                    let began = Instant::now();
                    let answer = http::request(
                        port,
                        "PUT",
                        &format!("/v1/kv/w{w}/{i}"),
                        i.to_string().as_bytes(),
                    );
                    if answer.code == 200 && answer.text() == "true" {
                        done.push(i);
                        acknowledged.fetch_add(1, Ordering::Relaxed);
                    }
                    // Keeps writes in flight, but leaves the processor to the servers.
                    pace_until(began + Duration::from_millis(8));
                }
                (w, done)
            })
        })
        .collect();
    let progress = |what: &str, more: u64| {
        let from = acknowledged.load(Ordering::Relaxed);
        wait(what, TEST_TIMEOUT, || {
            match acknowledged.load(Ordering::Relaxed) - from {
                n if n >= more => Ok(()),
                n => Err(format!("{n} writes")),
            }
        });
    };
    progress("writes before any fault", 50);
    let leader = federation.leader("dc1");
    federation.node_mut(&leader).kill();
    progress("writes with the leader killed", 50);
    federation.node_mut(&leader).start();
    progress("writes with it back", 50);
    let servers: Vec<String> = federation
        .nodes
        .iter()
        .filter(|n| n.role == NodeKind::Server)
        .map(|n| n.name.clone())
        .collect();
    for server in &servers {
        federation.node_mut(server).kill();
    }
    for server in &servers {
        federation.node_mut(server).start();
    }
    progress("writes after all servers were killed", 50);
    stop.store(true, Ordering::Relaxed);
    let mut total = 0;

    for writer in writers {
        let (w, done) = writer.join().unwrap();
        let stored = wait("all keys of a writer", TEST_TIMEOUT, || {
            federation
                .agent("dc1")
                .get(&format!("/v1/kv/w{w}/?keys&consistent"))
                .json()
        });
        let stored: std::collections::BTreeSet<&str> = stored
            .as_array()
            .unwrap()
            .iter()
            .filter_map(|k| k.as_str())
            .collect();
        for i in &done {
            assert!(
                stored.contains(format!("w{w}/{i}").as_str()),
                "acknowledged write w{w}/{i} is lost"
            );
        }
        total += done.len();
    }
    println!("{total} acknowledged writes, none lost");
    assert!(total >= 200);
}

#[test]
fn a_config_write_for_a_secondary_is_sent_back_to_the_primary() {
    const ROOT: &str = "6a1253d2-1785-24fd-91c2-f8e78c745511";
    let mut federation = Federation::prepare("config-elsewhere", 2, 1);
    federation.configure(|_| {
        let tokens = json!({"master": ROOT, "agent": ROOT, "replication": ROOT, "default": ROOT});
        json!({"primary_datacenter": "dc1", "acl": {
            "enabled": true, "default_policy": "deny", "tokens": tokens,
        }})
    });
    federation.nodes.iter_mut().for_each(Node::start);
    federation.settle();
    let entry = json!({"Kind": "service-resolver", "Name": "web"}).to_string();
    federation
        .agent("dc2")
        .put("/v1/config", &entry)
        .ok()
        .unwrap();

    let refusal = federation
        .agent("dc1")
        .put("/v1/config?dc=dc2", &entry)
        .text();
    assert!(
        refusal.contains("written in the primary datacenter dc1"),
        "{refusal}"
    );
}
