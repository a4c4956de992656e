//! One federation whose spokes are behind two NATs each: they join, and reads go on through a
//! series of network faults.

use std::fs;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use causeway_testkit::disturbance::assert_timely;
use causeway_testkit::harness::http::Answer;
use causeway_testkit::harness::{
    Federation, Node, NodeKind, TEST_TIMEOUT, causeway, http, is_borrowed, poll_delay, printed,
    read_expanded_config, wait,
};
use causeway_testkit::lab::{Lab, Space, enter};
use causeway_testkit::manual::code_block;
use hickory_proto::rr::RecordType;
use serde_json::{Value, json};

const ONE_WAY_DELAY: Duration = Duration::from_millis(40);
/// Keys to read: a value that fits one packet, and one that needs many.
const SMALL: &str = "small";
const BIG: &str = "big";

fn value(key: &str) -> String {
    if key == BIG {
        "0123456789".repeat(20_000)
    } else {
        "there".to_owned()
    }
}

fn right(key: &str, answer: &Answer) -> Result<(), String> {
    if answer.code == 200 && answer.body == value(key).as_bytes() {
        return Ok(());
    }
    let text: String = answer.text().chars().take(200).collect();
    Err(format!("{} {text}", answer.code))
}

/// Prints a duration and its target.
fn show(what: &str, took: Duration, goal: Duration) {
    println!("{what}: {took:?} (goal: {goal:?})");
}

/// Keeps the load running for this time.
fn pass(time: Duration) {
    let end = Instant::now() + time;
    while Instant::now() < end {
        poll_delay();
    }
}

/// The path to another datacenter in a response of `/v1/federation/sites`, if the gateway has a
/// link of its own.
fn path_in(datacenters: &Answer, other: &str) -> Result<String, String> {
    let datacenters = datacenters.json()?;
    let datacenter = datacenters
        .as_array()
        .and_then(|s| s.iter().find(|s| s["Datacenter"] == other));
    Ok(datacenter
        .filter(|s| !is_borrowed(s))
        .and_then(|s| s["Path"].as_str())
        .unwrap_or_default()
        .to_owned())
}

/// The hub dc1 and the spokes dc2 and dc3. Each spoke runs a server and a gateway with the
/// configuration that `federation join` wrote.
struct World {
    // First, so that the processes end before their namespaces are deleted.
    federation: Federation,
    lab: Lab,
    /// Join token of each datacenter that joined.
    tokens: Vec<(String, String)>,
}

impl World {
    fn new() -> Self {
        let begun = Instant::now();
        let lab = Lab::new(2, ONE_WAY_DELAY);
        println!("the namespaces took {:?}", begun.elapsed());
        let federation = Federation::prepare("namespaces", 3, 1);
        let certs = federation.dir.0.join("certs");
        let gateway = federation.node("dc1-gateway");
        let mut config = gateway.config();
        config["gateway"]["listen"] = json!(Lab::HUB);
        config["gateway"]["ca_key_file"] = json!(certs.join("consul-agent-ca-key.pem"));
        gateway.write_config(&config);
        let mut world = Self {
            federation,
            lab,
            tokens: Vec::new(),
        };
        for part in ["server-1", "gateway", "agent"] {
            world.start(&format!("dc1-{part}"));
        }
        world.fill("dc1-agent");
        world
    }

    fn space(&self, node: &str) -> &Space {
        match &node[..3] {
            "dc1" => &self.lab.hub,
            "dc2" => &self.lab.spokes[0].datacenter,
            _ => &self.lab.spokes[1].datacenter,
        }
    }

    fn start(&mut self, node: &str) {
        let space = match &node[..3] {
            "dc1" => &self.lab.hub,
            "dc2" => &self.lab.spokes[0].datacenter,
            _ => &self.lab.spokes[1].datacenter,
        };
        let node = self.federation.node_mut(node);
        space.within(|| node.start());
    }

    fn get(&self, node: &str, path: &str) -> Answer {
        let at = self.federation.node(node);
        self.space(node).within(|| at.get(path))
    }

    /// Writes the keys, once the datacenter has a leader.
    fn fill(&self, node: &str) {
        let at = self.federation.node(node);
        for key in [SMALL, BIG] {
            let path = format!("/v1/kv/{key}");
            wait(&format!("{node} to write"), TEST_TIMEOUT, || {
                self.space(node)
                    .within(|| at.put(&path, &value(key)))
                    .ok()
                    .map(|_| ())
            });
        }
    }

    fn command(&self, node: &str, args: &[&str]) -> String {
        let mut command = Command::new(causeway());
        command.args(args).env_remove("CONSUL_HTTP_ADDR");
        let out = self.space(node).within(|| command.output()).unwrap();
        assert!(out.status.success(), "{args:?}: {}", printed(&out));
        printed(&out).trim().to_owned()
    }

    /// The path by which a datacenter's gateway reaches another datacenter.
    fn path(&self, dc: &str, other: &str) -> Result<String, String> {
        path_in(
            &self.get(&format!("{dc}-gateway"), "/v1/federation/sites"),
            other,
        )
    }

    fn await_path(&self, dc: &str, other: &str, path: &str) {
        wait(
            &format!("{dc} to reach {other} by {path}"),
            TEST_TIMEOUT,
            || match self.path(dc, other)? {
                found if found == path => Ok(()),
                found => Err(found),
            },
        );
    }

    /// Measures in the background when the path from dc2 to dc1 is QUIC again.
    fn back_on_quic(&self) -> JoinHandle<Result<Duration, String>> {
        let begun = Instant::now();
        let space = self.space("dc2").name.clone();
        let port = self.federation.node("dc2-gateway").http;
        std::thread::spawn(move || {
            enter(&space);
            loop {
                let datacenters = http::request(port, "GET", "/v1/federation/sites", b"");
                match path_in(&datacenters, "dc1") {
                    Ok(path) if path == "quic" => return Ok(begun.elapsed()),
                    other if begun.elapsed() > TEST_TIMEOUT => {
                        return Err(format!("still {other:?}"));
                    }
                    _ => poll_delay(),
                }
            }
        })
    }

    /// The node that receives the requests in each datacenter.
    fn queried_node(dc: &str) -> String {
        if dc == "dc1" {
            "dc1-agent".to_owned()
        } else {
            format!("{dc}-server-1")
        }
    }

    fn read(&self, from: &str, to: &str, key: &str) -> Result<(), String> {
        right(
            key,
            &self.get(
                &Self::queried_node(from),
                &format!("/v1/kv/{key}?raw&dc={to}"),
            ),
        )
    }

    /// Waits until both datacenters read from each other over HTTP and DNS.
    fn await_both_ways(&self, one: &str, other: &str) {
        for (from, to) in [(one, other), (other, one)] {
            wait(&format!("{from} to read at {to}"), TEST_TIMEOUT, || {
                self.read(from, to, SMALL)
            });
            let queried_node = Self::queried_node(from);
            let at = self.federation.node(&queried_node);
            let name = format!("{to}-server-1.node.{to}.consul.");
            wait(
                &format!("{from} to resolve names of {to}"),
                TEST_TIMEOUT,
                || match self
                    .space(&queried_node)
                    .within(|| at.dig(&name, RecordType::A))?
                    .answers
                    .len()
                {
                    1 => Ok(()),
                    n => Err(format!("{n} answers")),
                },
            );
        }
    }

    /// Joins a new datacenter and waits until both sides read from each other. Returns the time
    /// since `federation join`, and since the gateway's start. `one_after_another`: starts the
    /// gateway only after the server has a leader.
    fn join(&mut self, dc: &str, one_after_another: bool) -> (Duration, Duration) {
        let hub = format!(
            "-http-addr=127.0.0.1:{}",
            self.federation.node("dc1-gateway").http
        );
        let token = self.command(
            "dc1",
            &[
                "federation",
                "token",
                "create",
                &hub,
                "--datacenter",
                dc,
                "-format=json",
            ],
        );
        let token: Value =
            serde_json::from_str(token.lines().collect::<String>().as_str()).unwrap();
        let token = token["Token"].as_str().unwrap();
        self.tokens.push((dc.to_owned(), token.to_owned()));
        let out = self.federation.dir.0.join(format!("{dc}-joined"));
        let begun = Instant::now();
        let joined = self.command(
            dc,
            &[
                "federation",
                "join",
                token,
                &format!("-out={}", out.display()),
            ],
        );
        println!(
            "{dc}: `federation join` took {:?}: {}",
            begun.elapsed(),
            joined.lines().last().unwrap_or_default()
        );

        let serf = self.federation.node(&format!("{dc}-server-1")).serf;
        for (part, written) in [
            ("server-1", "server/server.json"),
            ("gateway", "gateway.json"),
        ] {
            let name = format!("{dc}-{part}");
            let node = self.federation.node(&name);
            let mut config = read_expanded_config(&out.join(written));
            let own = json!({
                "node_name": name, "data_dir": node.dir.join("data"), "bind_addr": "127.0.0.1",
                "client_addr": "127.0.0.1", "retry_join": [format!("127.0.0.1:{serf}")], "leave_on_terminate": false,
                "ports": {"serf_lan": node.serf, "http": node.http, "dns": node.dns, "server": node.rpc},
                "limits": {"http_max_conns_per_client": 1000},
            });
            config
                .as_object_mut()
                .unwrap()
                .extend(own.as_object().unwrap().clone());
            if part == "gateway" {
                assert_eq!(config["gateway"]["listen"], "none", "{config}");
                config["gateway"]["lan_port"] = json!(node.lan);
            } else {
                config["server"] = json!(true);
                config["bootstrap_expect"] = json!(1);
            }
            node.write_config(&config);
        }

        self.start(&format!("{dc}-server-1"));
        if one_after_another {
            self.fill(&format!("{dc}-server-1"));
        }
        let gateway = Instant::now();
        self.start(&format!("{dc}-gateway"));
        if !one_after_another {
            self.fill(&format!("{dc}-server-1"));
        }
        self.await_both_ways("dc1", dc);
        (begun.elapsed(), gateway.elapsed())
    }

    /// Reads every 40 ms, alternately from each of the two datacenters, and within the first one as
    /// a control.
    fn load(&self, one: &str, other: &str) -> Load {
        let stop = Arc::new(AtomicBool::new(false));
        let every = Duration::from_millis(40);
        let threads = [
            (one, other, Duration::ZERO),
            (other, one, every),
            (one, one, every),
        ];
        let threads = threads.map(|(from, to, first)| {
            let from = Self::queried_node(from);
            let space = self.space(&from).name.clone();
            let port = self.federation.node(&from).http;
            let path = format!("/v1/kv/{SMALL}?raw&dc={to}");
            let stop = Arc::clone(&stop);
            std::thread::spawn(move || reads(&space, port, &path, first, every * 2, &stop))
        });
        Load { stop, threads }
    }

    /// Handshakes that the hub's gateway refused.
    fn refused_handshakes(&self) -> f64 {
        let metrics = self
            .get("dc1-gateway", "/v1/agent/metrics?format=prometheus")
            .text();
        let lines = metrics
            .lines()
            .filter(|l| l.starts_with("causeway_gateway_handshakes_refused_total"));
        lines
            .filter_map(|l| l.rsplit(' ').next()?.parse::<f64>().ok())
            .sum()
    }

    /// Asserts that all traffic used port 443.
    fn only_one_port(&self) {
        for (n, spoke) in self.lab.spokes.iter().enumerate() {
            assert_eq!(
                spoke.refused(),
                0,
                "dc{} tried something other than port 443",
                n + 2
            );
        }
        assert_eq!(
            self.lab.hub.counted("other"),
            0,
            "the hub heard or said something on another port than 443"
        );
    }
}

/// Sends reads at a steady rate, without waiting for earlier responses.
fn reads(
    space: &str,
    port: u16,
    path: &str,
    first: Duration,
    every: Duration,
    stop: &AtomicBool,
) -> (Vec<Duration>, Vec<String>) {
    // Threads that this one starts inherit the namespace.
    enter(space);
    let begun = Instant::now();
    let mut calls = Vec::new();
    for n in 0_u32.. {
        pass((first + every * n).saturating_sub(begun.elapsed()));
        if stop.load(Ordering::SeqCst) {
            break;
        }
        let path = path.to_owned();
        calls.push(std::thread::spawn(move || {
            let start = Instant::now();
            let outcome = right(SMALL, &http::request(port, "GET", &path, b""));
            let took = start.elapsed();
            (
                took,
                outcome.err().map(|e| {
                    format!(
                        "{path} at {:?} for {took:?}: {e}",
                        start.duration_since(begun)
                    )
                }),
            )
        }));
    }
    let (took, failed): (Vec<_>, Vec<_>) =
        calls.into_iter().map(|call| call.join().unwrap()).unzip();
    (took, failed.into_iter().flatten().collect())
}

struct Load {
    stop: Arc<AtomicBool>,
    /// Reads of both datacenters from each other, then the control.
    threads: [JoinHandle<(Vec<Duration>, Vec<String>)>; 3],
}

impl Load {
    /// Stops the load, asserts that no read failed, and returns the longest latency.
    fn unharmed(self, what: &str) -> Duration {
        self.stop.store(true, Ordering::SeqCst);
        let [there, back, mut control] = self.threads.map(|thread| thread.join().unwrap());
        let mut took = [there.0, back.0].concat();
        let failed = [there.1, back.1, control.1].concat();
        took.sort();
        control.0.sort();
        let n = took.len();
        let p50 = took[n / 2];
        let p99 = took[n * 99 / 100];
        let worst = took[n - 1];
        println!(
            "{what}: {n} reads, {} failed (target: 0), p50 {p50:?}, p99 {p99:?}",
            failed.len()
        );
        // No link is involved in the control. Where three quarters of it took this long, the
        // machine is overloaded, and gateways rightly time out links.
        let busy = control.0[control.0.len() / 4] > 4 * ONE_WAY_DELAY;
        assert_timely(failed.is_empty(), busy, format_args!("{what}: {failed:#?}"));
        worst
    }
}

pub(crate) fn run() {
    let begun = Instant::now();
    let mut world = World::new();
    let seconds = Duration::from_secs;

    let (all, started) = world.join("dc2", false);
    show(
        "both ways by API and DNS, from `federation join` on, with all of the datacenter's starts",
        all,
        seconds(1),
    );
    println!("of it since the datacenter's server and gateway were started: {started:?}");
    world.await_path("dc2", "dc1", "quic");
    world.only_one_port();
    println!(
        "{} packets of UDP to port 443 of the hub, none to another",
        world.lab.hub.counted("quic")
    );

    survives_the_end_of_udp(&mut world);
    let dead = Instant::now();
    joins_without_udp(&mut world);
    // Long enough that the gateway gives up the QUIC connection and has to dial another.
    pass(seconds(13).saturating_sub(dead.elapsed()));
    world.lab.spokes[0].block_udp(false);
    let back = world.back_on_quic();
    asks_through_the_hub(&mut world);
    let back = back.join().unwrap().unwrap();
    show("back on UDP after it was restored", back, seconds(30));
    survives_rebinding(&mut world);
    survives_a_blackout(&mut world);
    refuses_tokens_and_certificates(&mut world);
    survives_killed_gateways(&mut world);
    shares_one_address(&mut world);
    passes_a_black_hole(&mut world);

    world.only_one_port();
    counts_what_it_says(&world);
    println!("all took {:?}", begun.elapsed());
}

/// UDP is blocked during a session, TCP takes over. UDP stays blocked.
fn survives_the_end_of_udp(world: &mut World) {
    for (dc, other) in [("dc1", "dc2"), ("dc2", "dc1")] {
        wait(
            &format!("a TCP link of {dc} that stands by"),
            TEST_TIMEOUT,
            || {
                let shown = world
                    .get(&format!("{dc}-gateway"), "/v1/internal/federation")
                    .json()?;
                let mut datacenters = shown["Sites"].as_array().into_iter().flatten();
                let links = datacenters
                    .find(|datacenter| datacenter["Datacenter"] == other)
                    .and_then(|datacenter| datacenter["Links"].as_array());
                let up = |link: &Value| link["Transport"] == "tcp" && link["State"] == "up";
                if links.is_some_and(|links| links.iter().any(up)) {
                    Ok(())
                } else {
                    Err(shown.to_string())
                }
            },
        );
    }
    let load = world.load("dc1", "dc2");
    pass(Duration::from_millis(600));
    world.lab.spokes[0].block_udp(true);
    let dead = Instant::now();
    world.await_path("dc2", "dc1", "tcp");
    show(
        "UDP dead, declared bad",
        dead.elapsed(),
        Duration::from_secs(2),
    );
    pass(Duration::from_millis(600));
    let worst = load.unharmed("UDP dies in mid-session");
    show("the worst read", worst, Duration::from_millis(2500));
}

/// UDP is blocked before the datacenter dials for the first time.
fn joins_without_udp(world: &mut World) {
    world.lab.spokes[1].block_udp(true);
    let (_, linking) = world.join("dc3", true);
    world.await_path("dc3", "dc1", "tcp");
    let goal = Duration::from_secs(1) + 6 * ONE_WAY_DELAY;
    show(
        "without UDP, both ways by API and DNS, from the gateway's start on",
        linking,
        goal,
    );
}

/// dc2 and dc3 reach each other only through the hub.
fn asks_through_the_hub(world: &mut World) {
    let begun = Instant::now();
    world.await_both_ways("dc2", "dc3");
    println!(
        "dc2 and dc3 ask each other by API and DNS, {:?} after both were linked",
        begun.elapsed()
    );
    let median = |from: &str, to: &str| {
        let mut took: Vec<Duration> = (0..11)
            .map(|_| {
                let start = Instant::now();
                world.read(from, to, SMALL).unwrap();
                start.elapsed()
            })
            .collect();
        took.sort();
        took[5]
    };
    let first = median("dc2", "dc1");
    let second = median("dc3", "dc1");
    let whole = median("dc2", "dc3");
    println!("dc2 to dc3 in {whole:?}; {first:?} + {second:?} to the hub");
    world.await_path("dc2", "dc3", "relay via dc1");
    // The requests themselves take time as well, as those to the hub show.
    let more = whole.saturating_sub(first + 2 * ONE_WAY_DELAY);
    show(
        "what the way through the hub adds to two round trips",
        more,
        Duration::from_millis(5),
    );
}

/// Both NATs lose their state three times; each connection continues from another port.
fn survives_rebinding(world: &mut World) {
    let load = world.load("dc1", "dc2");
    for _ in 0..3 {
        pass(Duration::from_millis(800));
        let callers = world.lab.callers();
        world.lab.spokes[0].rebind();
        wait(
            "the hub to hear another port",
            TEST_TIMEOUT,
            || match world.lab.callers() {
                now if now > callers => Ok(()),
                now => Err(format!("{now} callers")),
            },
        );
    }
    pass(Duration::from_millis(800));
    let worst = load.unharmed("both NATs forget, three times");
    show("the worst read", worst, Duration::from_millis(500));
    world.await_path("dc2", "dc1", "quic");
}

/// All packets are dropped for 3 s.
fn survives_a_blackout(world: &mut World) {
    let load = world.load("dc1", "dc2");
    pass(Duration::from_millis(600));
    world.lab.spokes[0].blackout(true);
    pass(Duration::from_secs(3));
    world.lab.spokes[0].blackout(false);
    pass(Duration::from_secs(3));
    let worst = load.unharmed("blackout of 3 s");
    show("the worst read", worst, Duration::from_secs(5));
}

/// Refuses a used and an altered join token, a gateway with the certificate of another datacenter,
/// and one of another authority.
fn refuses_tokens_and_certificates(world: &mut World) {
    let out = world.federation.dir.0.join("again");
    for (dc, token) in &world.tokens {
        let mut altered = token.clone().into_bytes();
        let middle = altered.len() / 2;
        altered[middle] = if altered[middle] == b'A' { b'B' } else { b'A' };
        let altered = String::from_utf8(altered).unwrap();
        for (token, words) in [
            (token, "the token was used"),
            (&altered, "incomplete or altered"),
        ] {
            let mut command = Command::new(causeway());
            command.args([
                "federation",
                "join",
                token,
                &format!("-out={}", out.display()),
            ]);
            let outcome = world.space(dc).within(|| command.output()).unwrap();
            assert!(
                !outcome.status.success() && printed(&outcome).contains(words),
                "{dc}: {}",
                printed(&outcome)
            );
            assert!(!out.exists(), "{} was left behind", out.display());
        }
    }

    println!("tokens used a second time, or altered, joined nothing");

    let dir = world.federation.dir.0.clone();
    let foreign = dir.join("foreign");
    fs::create_dir_all(&foreign).unwrap();
    for args in [
        &["tls", "ca", "create"][..],
        &["tls", "cert", "create", "-gateway", "-dc", "dc2"],
    ] {
        let out = Command::new(causeway())
            .args(args)
            .current_dir(&foreign)
            .output()
            .unwrap();
        assert!(out.status.success(), "{}", printed(&out));
    }

    let base = world.federation.node("dc2-gateway").config();
    // `liar` has the certificate of dc2 and claims to be dc4; `stranger` has one of another
    // authority and claims to be dc2.
    for (name, dc) in [("liar", "dc4"), ("stranger", "dc2")] {
        let mut impostor = Node::new(name, dc, NodeKind::Gateway, &dir);
        let mut config = base.clone();
        config["node_name"] = json!(name);
        config["datacenter"] = json!(dc);
        config["data_dir"] = json!(impostor.dir.join("data"));
        config["retry_join"] = json!([]);
        config["ports"] = json!({"serf_lan": impostor.serf, "http": impostor.http, "dns": impostor.dns, "server": impostor.rpc});
        config["gateway"]["lan_port"] = json!(impostor.lan);
        if name == "stranger" {
            let file = |name: &str| json!(foreign.join(name));
            let own = json!({
                "ca_file": file("consul-agent-ca.pem"), "cert_file": file("dc2-gateway-consul-0.pem"),
                "key_file": file("dc2-gateway-consul-0-key.pem"),
            });
            let gateway = config["gateway"].as_object_mut().unwrap();
            gateway.retain(|key, _| !own.as_object().unwrap().contains_key(key));
            config
                .as_object_mut()
                .unwrap()
                .extend(own.as_object().unwrap().clone());
        }
        impostor.write_config(&config);
        let before = world.refused_handshakes();
        world.lab.spokes[0].datacenter.within(|| impostor.start());
        // The impostor either refuses to start or keeps dialling.
        wait(&format!("{name} to try"), TEST_TIMEOUT, || {
            let over = impostor
                .child
                .as_mut()
                .is_some_and(|c| c.try_wait().unwrap().is_some());
            let refused = world.refused_handshakes() - before;
            if over || refused >= 3.0 {
                Ok(())
            } else {
                Err(format!("{refused} handshakes were refused"))
            }
        });
        let seen = world.get("dc1-gateway", "/v1/federation/sites").text();
        assert!(
            seen.contains("dc2-gateway") && !seen.contains(name) && !seen.contains("dc4"),
            "{seen}"
        );
        let unknown = world.get("dc1-agent", "/v1/catalog/nodes?dc=dc4");
        assert_eq!(
            (unknown.code, unknown.text().as_str()),
            (500, "No path to datacenter")
        );
        println!("{name} was not let in");
    }
    world.read("dc1", "dc2", SMALL).unwrap();
}

/// The hub has two gateways. Each in turn is killed, so the one that carries the reads is, too.
fn survives_killed_gateways(world: &mut World) {
    let first = world.federation.node("dc1-gateway");
    let mut config = first.config();
    let second = Node::new(
        "dc1-second",
        "dc1",
        NodeKind::Gateway,
        &world.federation.dir.0,
    );
    second.set_identity(&mut config);
    config["retry_join"] = json!([format!(
        "127.0.0.1:{}",
        world.federation.node("dc1-server-1").serf
    )]);
    config["gateway"] = json!({"listen": Lab::SECOND_GATEWAY, "lan_port": second.lan});
    second.write_config(&config);
    world.federation.nodes.push(second);
    world.start("dc1-second");
    let both = ["dc1-second", "dc1-gateway"];

    for killed in both {
        // Also wait for the gateway that was killed before, since it has to take over.
        for (gateway, dc) in both
            .into_iter()
            .flat_map(|gateway| [(gateway, "dc2"), (gateway, "dc3")])
        {
            wait(
                &format!("{dc} to be linked to {gateway}"),
                TEST_TIMEOUT,
                || {
                    let linked = world.get(gateway, "/v1/federation/sites");
                    match path_in(&linked, dc)?.as_str() {
                        "quic" | "tcp" => Ok(()),
                        path => Err(format!("by {path:?}: {}", linked.text())),
                    }
                },
            );
        }
        let load = world.load("dc1", "dc2");
        pass(Duration::from_millis(1500));
        world.federation.node_mut(killed).kill();
        pass(Duration::from_millis(2500));
        let worst = load.unharmed(&format!("{killed} killed with kill -9"));
        let more = worst.saturating_sub(2 * ONE_WAY_DELAY);
        show(
            "the worst read beyond its round trip",
            more,
            4 * ONE_WAY_DELAY,
        );
        world.start(killed);
        world.await_path("dc2", "dc1", "quic");
    }
    // Restores the former state for the next tests.
    world.federation.node_mut("dc1-second").kill();
}

/// The hub's gateways behind one address. The load balancer selects one by the source address.
const SHARING: [(&str, &str); 3] = [
    ("dc1-gateway", "10.9.0.1"),
    ("dc1-second", "10.9.0.2"),
    ("dc1-third", "10.9.0.3"),
];

/// Configures the load balancer of docs/layouts.md with these gateways, as its health checks
/// would, and flushes its connections.
fn balance(world: &World, to: &[&str]) {
    let rules = code_block("balancer-nftables");
    let all = "mod 3 map { 0 : 10.1.0.1, 1 : 10.1.0.2, 2 : 10.1.0.3 }";
    assert!(
        rules.contains(all) && rules.contains("daddr 198.51.100.2 "),
        "{rules}"
    );
    let map: Vec<String> = to
        .iter()
        .enumerate()
        .map(|(n, addr)| format!("{n} : {addr}"))
        .collect();
    let rules = rules.replace(
        all,
        &format!("mod {} map {{ {} }}", to.len(), map.join(", ")),
    );
    world.lab.hub.nft(&format!(
        "table ip gateways\ndelete table ip gateways\n{rules}"
    ));
    world.lab.hub.flush_conntrack();
}

/// Three gateways share one address. Each is linked to, and each in turn is killed and restarted.
fn shares_one_address(world: &mut World) {
    let third = Node::new(
        "dc1-third",
        "dc1",
        NodeKind::Gateway,
        &world.federation.dir.0,
    );
    let mut config = world.federation.node("dc1-second").config();
    third.set_identity(&mut config);
    config["gateway"]["lan_port"] = json!(third.lan);
    third.write_config(&config);
    world.federation.nodes.push(third);
    world.federation.node_mut("dc1-gateway").kill();
    for (name, address) in SHARING {
        world.lab.hub.ip(&format!("addr add {address}/32 dev lo"));
        let node = world.federation.node(name);
        let mut config = node.config();
        config["gateway"]["listen"] = json!(format!("{address}:443"));
        config["gateway"]["advertise"] = json!([Lab::HUB]);
        node.write_config(&config);
    }

    let all = SHARING.map(|(_, address)| address);
    balance(world, &all);
    for (name, _) in SHARING {
        world.start(name);
    }
    let linked = |world: &World, name: &str| {
        for dc in ["dc2", "dc3"] {
            wait(
                &format!("{dc} to be linked to {name}"),
                TEST_TIMEOUT,
                || match path_in(&world.get(name, "/v1/federation/sites"), dc)?.as_str() {
                    "quic" | "tcp" => Ok(()),
                    path => Err(format!("by {path:?}")),
                },
            );
        }
    };
    for (name, _) in SHARING {
        linked(world, name);
    }
    let links = |world: &World| {
        world
            .federation
            .node("dc2-gateway")
            .log()
            .matches("link established")
            .count()
    };

    for (name, address) in SHARING {
        // TCP connections break when the load balancer loses its state, and are dialled again. Wait
        // until that is over.
        wait("no new links", TEST_TIMEOUT, || {
            let before = links(world);
            pass(Duration::from_millis(1500));
            match links(world) - before {
                0 => Ok(()),
                n => Err(format!("{n} in 1.5 s")),
            }
        });
        let load = world.load("dc1", "dc2");
        pass(Duration::from_millis(500));
        world.federation.node_mut(name).kill();
        pass(Duration::from_millis(500));
        let others: Vec<&str> = all
            .iter()
            .copied()
            .filter(|other| *other != address)
            .collect();
        balance(world, &others);
        pass(Duration::from_millis(2500));
        let worst = load.unharmed(&format!(
            "{name}, one of three behind one address, killed with kill -9"
        ));
        println!("the worst read: {worst:?}");
        world.start(name);
        balance(world, &all);
        linked(world, name);
    }

    // Restores the former state for the next tests.
    for (name, _) in SHARING {
        world.federation.node_mut(name).kill();
    }
    world.lab.hub.nft("delete table ip gateways");
    world.lab.hub.flush_conntrack();
    let node = world.federation.node("dc1-gateway");
    node.edit_config(|config| config["gateway"]["listen"] = json!(Lab::HUB));
    world.start("dc1-gateway");
    world.await_path("dc2", "dc1", "quic");
}

/// MTU black hole: packets of more than 1280 bytes are silently dropped, for QUIC (dc2) and for TCP
/// (dc3).
fn passes_a_black_hole(world: &mut World) {
    for spoke in &world.lab.spokes {
        spoke.black_hole(1280);
    }
    nothing_large_passes(world);
    for dc in ["dc2", "dc3"] {
        let gateway = format!("{dc}-gateway");
        world.federation.node_mut(&gateway).kill();
        world.start(&gateway);
    }

    for (dc, path) in [("dc2", "quic"), ("dc3", "tcp")] {
        world.await_path(dc, "dc1", path);
        let mut worst = Duration::ZERO;
        for (from, to) in [("dc1", dc), (dc, "dc1")] {
            wait("an answer", TEST_TIMEOUT, || world.read(from, to, SMALL));
            for n in 0..5 {
                let start = Instant::now();
                let outcome = world.read(from, to, BIG);
                assert!(
                    outcome.is_ok(),
                    "{path}, {from} to {to}, read {n}: {outcome:?}"
                );
                worst = worst.max(start.elapsed());
            }
        }
        assert!(
            path == "tcp" || world.lab.spokes[0].nats[0].too_large() > 0,
            "nothing was too large"
        );
        println!(
            "MTU 1280 and no ICMP, {path}: 10 reads of 200 KB, 0 failed, worst {worst:?} (target: works)"
        );
    }
}

/// Control: a plain TCP connection stalls in the black hole.
fn nothing_large_passes(world: &World) {
    let listener = world
        .lab
        .inet
        .within(|| TcpListener::bind("203.0.1.1:443"))
        .unwrap();
    let near = world.lab.spokes[0]
        .datacenter
        .within(|| TcpStream::connect("203.0.1.1:443"))
        .unwrap();
    let (mut far, _) = listener.accept().unwrap();
    far.write_all(&[b'.'; 10_000]).unwrap();
    near.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
    let got = (&near).read(&mut [0; 10_000]);
    assert!(got.is_err(), "{got:?} bytes came through");
}

/// Control: the counters that stayed at 0 do count.
fn counts_what_it_says(world: &World) {
    let stray = |space: &Space| {
        space
            .within(|| {
                UdpSocket::bind("0.0.0.0:0")
                    .unwrap()
                    .send_to(b"?", "198.51.100.2:8300")
            })
            .unwrap();
    };
    let spoke = &world.lab.spokes[0];
    stray(&spoke.datacenter);
    wait("the firewall to count", TEST_TIMEOUT, || {
        if spoke.refused() == 1 {
            Ok(())
        } else {
            Err(spoke.refused().to_string())
        }
    });
    stray(&world.lab.inet);
    wait("the hub to count", TEST_TIMEOUT, || {
        match world.lab.hub.counted("other") {
            1 => Ok(()),
            n => Err(n.to_string()),
        }
    });
}
