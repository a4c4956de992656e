//! A datacenter that can only dial out, with the WAN emulator before its hub: no read fails while
//! the hub's gateways stop or its address changes. `tests/namespaces/double_nat.rs` has the faults
//! of the network. `wan-gateway/benches/outages` and `benches/links` measure the latencies.

use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use causeway_testkit::harness::{
    Federation, Node, TEST_TIMEOUT, http, is_borrowed, pace_until, run_cli, signal, wait,
};
use causeway_testkit::wan::Wan;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

const RTT: Duration = Duration::from_millis(80);

fn runtime() -> Runtime {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap()
}

/// Starts a WAN emulator with this round trip in front of a gateway.
fn before(runtime: &Runtime, gateway: &Node) -> Wan {
    let wan = runtime.block_on(Wan::to(port_of(gateway)));
    wan.delay(RTT / 2, Duration::ZERO);
    wan
}

/// `federation status` of a gateway.
fn status(gateway: &Node) -> Value {
    let addr = format!("-http-addr=127.0.0.1:{}", gateway.http);
    serde_json::from_slice(&run_cli(&["federation", "status", "-format=json", &addr]).stdout)
        .unwrap_or_default()
}

/// The path by which a gateway reaches a datacenter over a link of its own.
fn path(gateway: &Node, datacenter: &str) -> String {
    let federation = gateway
        .get("/v1/internal/federation")
        .json()
        .unwrap_or_default();
    let found = federation["Sites"]
        .as_array()
        .and_then(|s| s.iter().find(|s| s["Datacenter"] == datacenter).cloned());
    found
        .filter(|s| !is_borrowed(s))
        .map_or_else(String::new, |s| {
            s["Path"].as_str().unwrap_or_default().to_owned()
        })
}

/// Clients that read other datacenters over HTTP. Each waits for its response before the next read,
/// so that a slow machine is not overloaded.
struct Load {
    stop: Arc<AtomicBool>,
    every: Duration,
    answered: Arc<AtomicUsize>,
    clients: Vec<JoinHandle<Vec<String>>>,
}

impl Load {
    const CLIENTS: u32 = 8;

    /// `from`: ports of agents, each with the datacenter to read from. `every`: pause between two
    /// reads of all clients together.
    fn start(from: &[(u16, &str)], every: Duration) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let answered = Arc::<AtomicUsize>::default();
        let begun = Instant::now();
        let clients = (0..Self::CLIENTS)
            .zip(from.iter().cycle())
            .map(|(client, (port, dc))| {
                let stop = Arc::clone(&stop);
                let answered = Arc::clone(&answered);
                let port = *port;
                let path = format!("/v1/kv/load?raw&dc={dc}");
                std::thread::spawn(move || {
                    let mut failed = Vec::new();
                    let mut due = begun + every * client;
                    while !stop.load(Ordering::SeqCst) {
                        pace_until(due);
                        let at = begun.elapsed();
                        let answer = http::request(port, "GET", &path, b"");
                        answered.fetch_add(1, Ordering::SeqCst);
                        if answer.text() != "there" {
                            failed.push(format!(
                                "{path} at {at:?}: {} {}",
                                answer.code,
                                answer.text()
                            ));
                        }
                        due = Instant::now().max(due + every * Self::CLIENTS);
                    }
                    failed
                })
            });
        let clients = clients.collect();
        Self {
            stop,
            every,
            answered,
            clients,
        }
    }

    /// Waits until as many more reads are answered as are sent in this time.
    fn goes_on_for(&self, time: Duration) {
        let more = usize::try_from(time.as_millis() / self.every.as_millis()).unwrap();
        let expected = self.answered.load(Ordering::SeqCst) + more;
        wait("answers", TEST_TIMEOUT, || {
            match self.answered.load(Ordering::SeqCst) {
                n if n >= expected => Ok(()),
                n => Err(format!("{n} of {expected}")),
            }
        });
    }

    /// Stops the load and asserts that no read failed.
    fn unharmed(self, what: &str) {
        self.stop.store(true, Ordering::SeqCst);
        let failed: Vec<String> = self
            .clients
            .into_iter()
            .flat_map(|client| client.join().unwrap())
            .collect();
        assert!(failed.is_empty(), "{what}: {failed:#?}");
    }
}

/// Starts two datacenters of a server, a gateway and an agent each, except dc2's gateway, which
/// dials out through the emulator.
fn spoke(name: &str, runtime: &Runtime) -> (Federation, Wan) {
    spoke_with(name, runtime, |_| {})
}

/// As [`spoke`], with a change of the block `gateway` of dc1.
fn spoke_with(name: &str, runtime: &Runtime, more: impl FnOnce(&mut Value)) -> (Federation, Wan) {
    let mut federation = Federation::prepare(name, 2, 1);
    federation.extend_rpc_timeouts();
    let wan = before(runtime, federation.node("dc1-gateway"));
    let addr = wan.addr.to_string();
    federation.node("dc1-gateway").edit_config(|c| {
        c["gateway"]["advertise"] = json!([addr]);
        more(&mut c["gateway"]);
    });
    federation.node("dc2-gateway").edit_config(|c| {
        c["gateway"]["peers"] = json!([addr]);
        c["gateway"]["listen"] = json!("none");
    });
    for node in federation
        .nodes
        .iter_mut()
        .filter(|n| n.name != "dc2-gateway")
    {
        node.start();
    }
    for dc in ["dc1", "dc2"] {
        wait("a write", TEST_TIMEOUT, || {
            federation
                .agent(dc)
                .put("/v1/kv/load", "there")
                .ok()
                .map(|_| ())
        });
    }
    (federation, wan)
}

/// Two gateways of dc1 behind one public address, whose load balancer sends everything to the
/// first.
const BEHIND_ONE: [&str; 2] = ["dc1-gateway", "dc1-gateway-2"];

fn both_linked(federation: &Federation, transport: &str) {
    for name in BEHIND_ONE {
        wait(&format!("a link to {name}"), TEST_TIMEOUT, || {
            match path(federation.node(name), "dc2") {
                path if path == transport => Ok(()),
                path => Err(path),
            }
        });
    }
}

/// Starts [`BEHIND_ONE`] with this `gateway.drain_time`, and reads in both directions.
fn behind_one_address(name: &str, runtime: &Runtime, drain_time: &str) -> (Federation, Wan, Load) {
    let (mut federation, wan) = spoke_with(name, runtime, |gateway| {
        gateway["drain_time"] = json!(drain_time)
    });
    federation.add_gateway("dc1");
    federation.node_mut("dc1-gateway-2").start();
    federation.node_mut("dc2-gateway").start();
    both_linked(&federation, "quic");
    let both = [("dc1", "dc2"), ("dc2", "dc1")].map(|(from, to)| (federation.agent(from).http, to));
    for (port, dc) in both {
        wait("an answer", TEST_TIMEOUT, || {
            http::request(port, "GET", &format!("/v1/kv/load?raw&dc={dc}"), b"")
                .ok()
                .map(|_| ())
        });
    }
    (
        federation,
        wan,
        Load::start(&both, Duration::from_millis(40)),
    )
}

fn port_of(gateway: &Node) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], gateway.wan))
}

/// The gateways stop at once and start in turn, as for an upgrade. The load balancer notices a
/// second late that one is down.
#[test]
fn gateways_behind_one_address_restarted_in_turn_fail_no_read() {
    let runtime = runtime();
    let (mut federation, wan, load) = behind_one_address("in-turn", &runtime, "0s");
    for (stops, stays) in [(0, 1), (1, 0)] {
        load.goes_on_for(Duration::from_millis(500));
        federation.node_mut(BEHIND_ONE[stops]).terminate();
        pace_until(Instant::now() + Duration::from_secs(1));
        wan.set_target(port_of(federation.node(BEHIND_ONE[stays])));
        federation.node_mut(BEHIND_ONE[stops]).start();
        both_linked(&federation, "quic");
    }
    load.goes_on_for(Duration::from_millis(500));
    load.unharmed("both gateways restarted in turn");
}

/// Without UDP all links lead through the gateway that the load balancer chose, and break with it.
/// The first dial still reaches that one.
#[test]
fn a_gateway_killed_behind_one_address_fails_no_read_over_tcp() {
    let runtime = runtime();
    let (mut federation, wan, load) = behind_one_address("tcp-only", &runtime, "0s");
    wan.block_udp(true);
    both_linked(&federation, "tcp");
    let dials = wan.tcp_connections();
    federation.node_mut(BEHIND_ONE[0]).kill();
    wait("a dial to each", TEST_TIMEOUT, || {
        if wan.tcp_connections() >= dials + 2 {
            Ok(())
        } else {
            Err("none".into())
        }
    });
    wan.set_target(port_of(federation.node(BEHIND_ONE[1])));
    load.goes_on_for(Duration::from_secs(2));
    load.unharmed("the gateway that carried all links killed");
}

/// However long the load balancer takes to notice, reads are answered through the gateway that was
/// told to stop.
#[test]
fn a_gateway_that_stops_fails_health_checks_first_and_goes_on_forwarding() {
    let runtime = runtime();
    let (mut federation, wan, load) = behind_one_address("lame", &runtime, "1h");
    let [stops, stays] = BEHIND_ONE.map(|name| federation.node(name));
    signal(stops.child.as_ref().unwrap(), "TERM");
    wait(
        "the health check to fail",
        TEST_TIMEOUT,
        || match TcpStream::connect(port_of(stops)) {
            Ok(_) => Err("it accepts connections".into()),
            Err(_) => Ok(()),
        },
    );
    load.goes_on_for(Duration::from_secs(2));
    both_linked(&federation, "quic");
    wan.set_target(port_of(stays));
    load.goes_on_for(Duration::from_secs(1));
    // The second signal.
    federation.node_mut(BEHIND_ONE[0]).terminate();
    load.goes_on_for(Duration::from_secs(1));
    load.unharmed("a gateway stopped");
}

/// The public address changes: the operators announce the new one, then the old one leads nowhere.
/// The other datacenter can only dial out, and its configuration still has the old one.
#[test]
fn a_changed_public_address_fails_no_read() {
    let runtime = runtime();
    let (mut federation, old) = spoke("moves", &runtime);
    federation.node_mut("dc2-gateway").start();
    let gateway = federation.node("dc1-gateway");
    let new = before(&runtime, gateway);
    let both = [("dc1", "dc2"), ("dc2", "dc1")].map(|(from, to)| (federation.agent(from).http, to));
    for (port, dc) in both {
        wait("an answer", TEST_TIMEOUT, || {
            http::request(port, "GET", &format!("/v1/kv/load?raw&dc={dc}"), b"")
                .ok()
                .map(|_| ())
        });
    }
    let load = Load::start(&both, Duration::from_millis(40));
    load.goes_on_for(Duration::from_millis(500));
    gateway.edit_config(|config| config["gateway"]["advertise"] = json!([new.addr.to_string()]));
    gateway.put("/v1/agent/reload", "").ok().unwrap();
    wait(
        "dc2 to know the new address",
        TEST_TIMEOUT,
        || match status(federation.node("dc2-gateway")).to_string() {
            text if text.contains(&new.addr.to_string()) => Ok(()),
            text => Err(text),
        },
    );
    old.blackout(true);
    wait("a link by the new address", TEST_TIMEOUT, || {
        if new.handshakes() > 0 {
            Ok(())
        } else {
            Err("no dial".into())
        }
    });
    load.goes_on_for(Duration::from_secs(2));
    load.unharmed("the public address changed");
}
