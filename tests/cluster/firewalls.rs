//! Datacenters behind firewalls, with the WAN emulator between them: they join, and no read fails
//! during network faults. `wan-gateway/benches/outages` and `benches/links` measure the latencies.

use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use causeway_testkit::harness::{
    Federation, Node, NodeKind, TEST_TIMEOUT, causeway, http, is_borrowed, pace_until, printed,
    run_cli, signal, wait,
};
use causeway_testkit::wan::Wan;
use hickory_proto::rr::RecordType;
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

/// A datacenter that can only dial out joins with a token, serves requests over the connection that
/// it dialled, and stays linked through lost NAT state, a blackout of 3 s and blocked UDP.
#[test]
fn an_outbound_only_datacenter_joins_and_stays_linked() {
    let mut federation = Federation::prepare("outbound", 2, 1);
    federation.extend_rpc_timeouts();
    let runtime = runtime();
    let dir = federation.dir.0.clone();
    let wan = before(&runtime, federation.node("dc1-gateway"));
    let certs = dir.join("certs");
    federation.node("dc1-gateway").edit_config(|config| {
        config["gateway"]["advertise"] = json!([wan.addr.to_string()]);
        config["gateway"]["ca_key_file"] = json!(certs.join("consul-agent-ca-key.pem"));
    });
    for node in federation.nodes.iter_mut().filter(|n| n.dc == "dc1") {
        node.start();
    }
    wait("dc1", TEST_TIMEOUT, || {
        let nodes = federation
            .agent("dc1")
            .get("/v1/catalog/nodes")
            .ok()?
            .json()?;
        if nodes.as_array().is_some_and(|n| n.len() == 3) {
            Ok(())
        } else {
            Err(nodes.to_string())
        }
    });
    wait("a write", TEST_TIMEOUT, || {
        federation
            .agent("dc1")
            .put("/v1/kv/load", "there")
            .ok()
            .map(|_| ())
    });

    federation.node("dc1-gateway").wait_until_serving("");

    let addr = format!(
        "-http-addr=127.0.0.1:{}",
        federation.node("dc1-gateway").http
    );
    let created = run_cli(&[
        "federation",
        "token",
        "create",
        &addr,
        "--datacenter",
        "dc2",
    ]);
    let token = String::from_utf8(created.stdout.clone())
        .unwrap()
        .trim()
        .to_owned();
    assert!(created.status.success(), "{}", printed(&created));
    let out = dir.join("joined");
    let joined = run_cli(&[
        "federation",
        "join",
        &token,
        &format!("-out={}", out.display()),
    ]);
    assert!(joined.status.success(), "{}", printed(&joined));

    let again = run_cli(&[
        "federation",
        "join",
        &token,
        &format!("-out={}", dir.join("again").display()),
    ]);
    assert!(
        !again.status.success() && printed(&again).contains("the token was used"),
        "{}",
        printed(&again)
    );

    // dc2 runs with the configuration that `federation join` wrote.
    let serf = federation.node("dc2-server-1").serf;
    let server = federation.node_mut("dc2-server-1");
    let limits = json!({"rpc_client_timeout": "120s"});
    let alone = json!({"server": true, "bootstrap_expect": 1, "limits": limits});
    server.start_joined(&out.join("server/server.json"), serf, &alone);
    wait("dc2 to have a leader", TEST_TIMEOUT, || {
        federation
            .node("dc2-server-1")
            .put("/v1/kv/load", "there")
            .ok()
            .map(|_| ())
    });

    let gateway = federation.node_mut("dc2-gateway");
    let only_out =
        json!({"gateway": {"lan_port": gateway.lan, "listen": "none"}, "limits": limits});
    gateway.start_joined(&out.join("gateway.json"), serf, &only_out);
    let here = federation.agent("dc1");
    let there = federation.node("dc2-server-1");
    let answers = |node: &Node, dc: &str| {
        let answer = node.get(&format!("/v1/kv/load?raw&dc={dc}"));
        if answer.text() == "there" {
            Ok(())
        } else {
            Err(format!("{} {}", answer.code, answer.text()))
        }
    };
    wait("dc2 to be asked", TEST_TIMEOUT, || answers(here, "dc2"));
    wait("dc2 to ask", TEST_TIMEOUT, || answers(there, "dc1"));

    for (node, name) in [
        (here, "dc2-server-1.node.dc2.consul."),
        (there, "dc1-agent.node.dc1.consul."),
    ] {
        wait("DNS of the other datacenter", TEST_TIMEOUT, || {
            match node.dig(name, RecordType::A)?.answers.len() {
                1 => Ok(()),
                n => Err(format!("{n} answers for {name}")),
            }
        });
    }

    let both = [(here.http, "dc2"), (there.http, "dc1")];
    let every = Duration::from_millis(40);
    // The link has been used, so that its round trip is measured, and a standby exists.
    wait("a TCP link that stands by", TEST_TIMEOUT, || {
        if wan.tcp_connections() > 0 {
            Ok(())
        } else {
            Err("none".into())
        }
    });
    let load = Load::start(&both, every);
    load.goes_on_for(Duration::from_secs(1));

    // The connection survives each time. If a gateway was starved of processor time, its peer dials
    // again; then try once more.
    for _ in 0..3 {
        wait(
            "the connection to outlive a change of its port",
            TEST_TIMEOUT,
            || {
                load.goes_on_for(Duration::from_millis(600));
                let before = wan.handshakes();
                wan.rebind();
                load.goes_on_for(Duration::from_millis(600));
                let more = wan.handshakes() - before;
                if more == 0 {
                    Ok(())
                } else {
                    Err(format!("{more} connections were begun"))
                }
            },
        );
    }

    load.unharmed("rebinding, three times");

    let load = Load::start(&both, every);
    load.goes_on_for(Duration::from_millis(500));
    wan.blackout(true);
    pace_until(Instant::now() + Duration::from_secs(3));
    wan.blackout(false);
    load.goes_on_for(Duration::from_secs(4));
    load.unharmed("blackout of 3 s");

    let load = Load::start(&both, every);
    load.goes_on_for(Duration::from_millis(500));
    wan.block_udp(true);
    wait("TCP", TEST_TIMEOUT, || {
        match path(federation.node("dc2-gateway"), "dc1") {
            p if p == "tcp" => Ok(()),
            p => Err(p),
        }
    });

    load.goes_on_for(Duration::from_millis(500));
    load.unharmed("UDP dies in mid-session");
    wan.block_udp(false);
    wait("QUIC again", TEST_TIMEOUT, || {
        match path(federation.node("dc2-gateway"), "dc1") {
            p if p == "quic" => Ok(()),
            p => Err(p),
        }
    });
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

/// UDP is blocked before the first dial. Gateways with a certificate of another datacenter or
/// authority are refused.
#[test]
fn datacenters_link_without_udp_and_refuse_impostors() {
    let runtime = runtime();
    let (mut federation, wan) = spoke("blocked", &runtime);
    wan.block_udp(true);
    federation.node_mut("dc2-gateway").start();
    for (from, to) in [("dc1", "dc2"), ("dc2", "dc1")] {
        wait("an answer", TEST_TIMEOUT, || {
            let answer = federation
                .agent(from)
                .get(&format!("/v1/kv/load?raw&dc={to}"));
            if answer.text() == "there" {
                Ok(())
            } else {
                Err(format!("{} {}", answer.code, answer.text()))
            }
        });
    }

    for (gateway, to) in [("dc2-gateway", "dc1"), ("dc1-gateway", "dc2")] {
        wait("TCP to be shown", TEST_TIMEOUT, || {
            match path(federation.node(gateway), to) {
                p if p == "tcp" => Ok(()),
                p => Err(p),
            }
        });
    }

    wan.block_udp(false);

    // `liar` has the certificate of dc2 and claims to be dc3; `stranger` has one of another
    // authority and claims to be dc2.
    let dir = federation.dir.0.clone();
    let foreign = dir.join("foreign");
    fs::create_dir_all(&foreign).unwrap();
    for args in [
        &["tls", "ca", "create"][..],
        &["tls", "cert", "create", "-gateway", "-dc", "dc2"],
    ] {
        assert!(
            Command::new(causeway())
                .args(args)
                .current_dir(&foreign)
                .status()
                .unwrap()
                .success()
        );
    }
    let base = federation.node("dc2-gateway").config();
    for (name, dc, certs) in [
        ("liar", "dc3", dir.join("certs")),
        ("stranger", "dc2", foreign),
    ] {
        let mut impostor = Node::new(name, dc, NodeKind::Gateway, &dir);
        let mut config = base.clone();
        config["node_name"] = json!(name);
        config["datacenter"] = json!(dc);
        config["data_dir"] = json!(impostor.dir.join("data"));
        config["retry_join"] = json!([]);
        config["ports"] = json!({"serf_lan": impostor.serf, "http": impostor.http, "dns": impostor.dns, "server": impostor.rpc});
        config["gateway"]["lan_port"] = json!(impostor.lan);
        config["ca_file"] = json!(certs.join("consul-agent-ca.pem"));
        config["cert_file"] = json!(certs.join("dc2-gateway-consul-0.pem"));
        config["key_file"] = json!(certs.join("dc2-gateway-consul-0-key.pem"));
        impostor.write_config(&config);
        let dials = wan.handshakes();
        impostor.start();
        // The impostor either refuses to start or keeps dialling.
        wait("the impostor to try", TEST_TIMEOUT, || {
            let over = impostor
                .child
                .as_mut()
                .is_some_and(|c| c.try_wait().unwrap().is_some());
            if over || wan.handshakes() >= dials + 3 {
                Ok(over)
            } else {
                Err(format!("{}", wan.handshakes()))
            }
        });
        let seen = status(federation.node("dc1-gateway")).to_string();
        assert!(
            seen.contains("dc2-gateway") && !seen.contains(name) && !seen.contains("dc3"),
            "{seen}"
        );
        let unknown = federation.agent("dc1").get("/v1/catalog/nodes?dc=dc3");
        assert_eq!(
            (unknown.code, unknown.text().as_str()),
            (500, "No path to datacenter")
        );
        println!("{name} was not let in");
    }
    let answer = federation.agent("dc1").get("/v1/kv/load?raw&dc=dc2");
    assert_eq!(answer.text(), "there");
}

/// One of the remote datacenter's two gateways is killed.
#[test]
fn one_of_two_gateways_killed_fails_no_read() {
    let runtime = runtime();
    let (mut federation, wan) = spoke("two", &runtime);
    // A second gateway of dc1, behind a WAN emulator of its own.
    let second = Node::new("dc1-second", "dc1", NodeKind::Gateway, &federation.dir.0);
    let other = before(&runtime, &second);
    let mut config = federation.node("dc1-gateway").config();
    second.set_identity(&mut config);
    config["retry_join"] = json!([format!(
        "127.0.0.1:{}",
        federation.node("dc1-server-1").serf
    )]);
    config["gateway"] = json!({
        "listen": format!("127.0.0.1:{}", second.wan), "lan_port": second.lan, "advertise": [other.addr.to_string()],
    });
    second.write_config(&config);
    federation.nodes.push(second);
    federation.node_mut("dc1-second").start();
    federation.node_mut("dc2-gateway").start();
    wait("links to both", TEST_TIMEOUT, || {
        // dc2 learns of the second gateway from the first.
        if other.tcp_connections() > 0 && wan.tcp_connections() > 0 {
            Ok(())
        } else {
            Err("not yet".into())
        }
    });

    let there = federation.agent("dc2").http;
    wait("an answer", TEST_TIMEOUT, || {
        match http::request(there, "GET", "/v1/kv/load?raw&dc=dc1", b"").text() {
            t if t == "there" => Ok(()),
            t => Err(t),
        }
    });
    let load = Load::start(&[(there, "dc1")], Duration::from_millis(25));
    load.goes_on_for(Duration::from_millis(1700));
    federation.node_mut("dc1-second").kill();
    load.goes_on_for(Duration::from_millis(2500));
    load.unharmed("one of two gateways killed with kill -9");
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
