//! Starts one federation, and measures it at rest, at its first calls and after a restart of its
//! hub.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use causeway_certs::material::{Files, Material};
use causeway_certs::tls_command::{CertOptions, Kind, create_cert};
use causeway_gateway_testkit::crowd::Crowd;
use causeway_testkit::harness::{Dir, Federation, Node, NodeKind, consul, pace_until, wait};
use causeway_testkit::table::{median, quantile};
use causeway_testkit::usage;
use serde_json::json;

pub const HEADER: &str = "\
| shape | datacenters | all know all, s | % of a core (hub) | MB (hub) | packets a second | kB a second | first call: median, slowest; later, ms | first calls that failed | hub restart, s | list; doctor; metrics at the hub, s (kB) |
|---|---|---|---|---|---|---|---|---|---|---|";
/// Time in which the idle federation is measured.
const WINDOW: Duration = Duration::from_secs(15);
/// Time for all datacenters to know or to answer each other.
const TIMEOUT: Duration = Duration::from_secs(120);
/// Pairs of datacenters that call each other.
const PAIRS: usize = 20;
/// The real datacenters of the shape `crowd`: the hub, and as many as its doctor checks.
const REAL_IN_CROWD: usize = 33;

/// The management token of the shape `replicating`.
const TOKEN: &str = "4f6d1c52-8a0e-4b37-9d21-6c5e7a90b3f8";

fn causeway(mut federation: Federation, are_reachable: bool) -> Federation {
    let hub = format!("127.0.0.1:{}", federation.nodes[0].wan);
    federation.one_process_each(|node| match format!("127.0.0.1:{}", node.wan) {
        own if own == hub => json!({"listen": own}),
        own if are_reachable => json!({"listen": own, "peers": [hub]}),
        _ => json!({"listen": "none", "peers": [hub]}),
    });
    federation
}

/// The hub's two additional gateways are the last nodes.
fn replicating(mut federation: Federation) -> Federation {
    let tokens = json!({"master": TOKEN, "replication": TOKEN, "default": TOKEN});
    let acl = json!({"enabled": true, "default_policy": "deny", "enable_token_replication": true, "tokens": tokens});
    federation.configure(|_| json!({"primary_datacenter": "dc1", "acl": acl}));
    federation.add_gateway("dc1");
    let is_sibling = |node: &mut Node| node.name.starts_with("dc1-gateway");
    let siblings: Vec<Node> = federation.nodes.extract_if(.., is_sibling).collect();
    let mut federation = causeway(federation, false);
    federation.nodes.extend(siblings);
    federation
}

/// The name and the certificate of a minimal spoke.
fn minimal_spoke(certs: &Path, number: usize) -> (String, Arc<Material>) {
    let name = format!("spoke{number}");
    let options = CertOptions {
        datacenter: name.clone(),
        ..CertOptions::new(Kind::Gateway)
    };
    create_cert(certs, &options).unwrap();
    let file = |end: &str| Some(certs.join(format!("{name}-gateway-consul-0{end}.pem")));
    let files = Files {
        ca: vec![certs.join("consul-agent-ca.pem")],
        cert: file(""),
        key: file("-key"),
    };
    (name, Material::load(files, "consul").unwrap())
}

/// Waits until a node shows this many datacenters as linked, its own included.
fn wait_for_links(node: &Node, count: usize) {
    wait("all datacenters are linked", TIMEOUT, || {
        let (_, list) = node.cli_line("federation list");
        let linked = list
            .lines()
            .filter(|line| line.contains(" linked "))
            .count();
        (linked >= count).then_some(()).ok_or(format!("{linked}"))
    });
}

/// The time and the output size of the tools that cover all datacenters.
fn tools(hub: &Node) -> String {
    let timed = |tool: &dyn Fn() -> String| {
        let began = Instant::now();
        let kilobytes = tool().len() / 1000;
        format!("{:.2} ({kilobytes})", began.elapsed().as_secs_f64())
    };
    let command = |line: &str| {
        let (code, text) = hub.cli_line(line);
        assert_eq!(code, Some(0), "{line}: {text}");
        text
    };
    [
        timed(&|| command("federation list")),
        timed(&|| command("federation doctor")),
        timed(&|| {
            hub.get("/v1/agent/metrics?format=prometheus")
                .ok()
                .unwrap()
                .text()
        }),
    ]
    .join("; ")
}

fn consul_servers(count: usize) -> Federation {
    let dir = Dir::new("idle-consul");
    let server = |n| {
        Node::new(
            &format!("dc{n}-server-1"),
            &format!("dc{n}"),
            NodeKind::Server,
            &dir.0,
        )
    };
    let nodes: Vec<Node> = (1..=count).map(server).collect();
    for node in &nodes {
        node.write_config(&json!({
            "node_name": node.name, "datacenter": node.dc, "data_dir": node.dir.join("data"), "bind_addr": "127.0.0.1",
            "server": true, "bootstrap_expect": 1,
            "retry_join_wan": [format!("127.0.0.1:{}", nodes[0].wan)], "retry_interval_wan": "250ms",
            "ports": {"serf_lan": node.serf, "serf_wan": node.wan, "http": node.http, "dns": node.dns, "server": node.rpc, "grpc": -1},
        }));
    }
    Federation { nodes, dir }
}

/// Bytes and packets that have crossed the loopback of this thread's namespace.
fn loopback() -> [f64; 2] {
    let devices = std::fs::read_to_string("/proc/thread-self/net/dev").unwrap();
    let line = devices.lines().find_map(|l| l.trim().strip_prefix("lo:"));
    let mut counters = line.unwrap().split_whitespace();
    [(); 2].map(|()| counters.next().unwrap().parse().unwrap())
}

fn read(caller: &Node, callee: &Node) -> Result<(), String> {
    let path = format!("/v1/catalog/nodes?dc={}", callee.dc);
    caller.get(&path).ok().map(drop)
}

/// Pairs of datacenters other than the hub, `distance` apart.
fn pairs(nodes: &[Node], distance: usize) -> impl Iterator<Item = (&Node, &Node)> {
    let spokes = &nodes[1..];
    let callers = (0..spokes.len()).step_by(spokes.len().div_ceil(PAIRS));
    callers.map(move |i| (&spokes[i], &spokes[(i + distance) % spokes.len()]))
}

/// The processor time, memory and traffic of the idle federation, as cells of the table.
fn at_rest(nodes: &[Node], count: usize) -> String {
    let pids: Vec<u32> = nodes.iter().map(Node::pid).collect();
    let (hub, spokes) = pids.split_at(1);
    let before = loopback();
    let (((), hub_seconds), spoke_seconds) = usage::measured(spokes, || {
        usage::measured(hub, || pace_until(Instant::now() + WINDOW))
    });
    let after = loopback();

    let percent = |seconds: f64| 100.0 * seconds / WINDOW.as_secs_f64();
    let megabytes = |pids: &[u32]| {
        let all = pids.iter().map(|pid| usage::status_kb(*pid, "RssAnon"));
        all.sum::<f64>() / 1024.0 / pids.len() as f64
    };
    let each = |i: usize| (after[i] - before[i]) / WINDOW.as_secs_f64() / count as f64;
    format!(
        "{:.2} ({:.1}) | {:.1} ({:.0}) | {:.1} | {:.2}",
        percent(spoke_seconds) / spokes.len() as f64,
        percent(hub_seconds),
        megabytes(spokes),
        megabytes(hub),
        each(1),
        each(0) / 1000.0
    )
}

/// The times of the first and the second call of each spoke to the next one, and how many first calls
/// failed, as cells of the table. No call is repeated.
fn first_calls(nodes: &[Node]) -> String {
    let spokes = &nodes[1..];
    let (mut first, mut later, mut failed) = (Vec::new(), Vec::new(), 0);
    for (caller, callee) in spokes.iter().zip(spokes.iter().cycle().skip(1)) {
        let timed = |times: &mut Vec<f64>| {
            let began = Instant::now();
            let result = read(caller, callee);
            let ms = began.elapsed().as_secs_f64() * 1000.0;
            times.push(ms);
            result.inspect_err(|error| {
                eprintln!(
                    "{} calls {}, after {ms:.0} ms: {error}",
                    caller.dc, callee.dc
                )
            })
        };
        failed += usize::from(timed(&mut first).is_err());
        timed(&mut later).ok();
    }
    format!(
        "{:.1}, {:.0}; {:.1} | {failed} of {}",
        median(&first),
        quantile(&first, 1.0),
        median(&later),
        first.len()
    )
}

/// The time after the start in which the gateways finish the work that they do only once.
fn settling_seconds(shape: &str, count: u64) -> u64 {
    20 + match shape {
        _ if count <= 12 => 0,
        "consul" => 40,
        // Standby links that were opened during the start close after five minutes.
        "replicating" => 310,
        // A gateway visits each datacenter that it can dial, one in two seconds.
        "reachable" => 40 + 2 * count,
        // A gateway observes its round trips for this long, and corrects those of the busy start.
        _ => count.min(300),
    }
}

/// Lets the hub run whenever it has work, as it would on a machine of its own. Otherwise the kernel
/// gives it no more time than each busy spoke, although it carries the traffic of all of them.
fn raise_priority(hub: &Node) {
    for thread in std::fs::read_dir(format!("/proc/{}/task", hub.pid())).unwrap() {
        let thread = thread.unwrap();
        let mut renice = Command::new("renice");
        let output = renice
            .args(["-n", "-15", "-p"])
            .arg(thread.file_name())
            .output()
            .unwrap();
        assert!(
            output.status.success() || !thread.path().exists(),
            "{output:?}"
        );
    }
}

/// Prints the row of one federation.
pub fn measure(shape: &str, count: usize) {
    let real = if shape == "crowd" {
        count.min(REAL_IN_CROWD)
    } else {
        count
    };
    let prepare = || Federation::prepare("idle", real, 1);
    let mut federation = match shape {
        "hub" | "crowd" => causeway(prepare(), false),
        "reachable" => causeway(prepare(), true),
        "replicating" => replicating(prepare()),
        "consul" => consul_servers(count),
        _ => panic!("unknown shape {shape}: use hub, crowd, reachable, replicating or consul"),
    };
    let start = |node: &mut Node| match shape {
        "consul" => node.start_consul(&consul(), "err"),
        _ => {
            node.start_quietly();
            if node.dc == "dc1" {
                raise_priority(node);
            }
        }
    };
    let certs = federation.dir.0.join("certs");
    let minimal = (real..count).map(|n| minimal_spoke(&certs, n)).collect();

    let began = Instant::now();
    std::thread::scope(|scope| {
        for node in &mut federation.nodes {
            scope.spawn(move || start(node));
        }
    });
    let nodes = &mut federation.nodes[..real];
    let crowd = Crowd::start(minimal, "dc1", ([127, 0, 0, 1], nodes[0].wan).into());
    for node in nodes.iter() {
        wait("all datacenters are known", TIMEOUT, || {
            let known = node.get("/v1/catalog/datacenters").json()?;
            let known = known.as_array().map_or(0, Vec::len);
            (known == count).then_some(()).ok_or(format!("{known}"))
        });
    }
    let known = began.elapsed().as_secs_f64();

    for n in (0..100).filter(|_| shape == "replicating") {
        let failover = json!({"*": {"Datacenters": ["dc1", "dc2"]}});
        let entry = json!({"Kind": "service-resolver", "Name": format!("service-{n}"), "Failover": failover});
        wait("a config entry", TIMEOUT, || {
            nodes[0].put("/v1/config", &entry.to_string()).ok()
        });
    }

    let default = || settling_seconds(shape, count as u64);
    let settle = std::env::var("SETTLE").map_or_else(|_| default(), |s| s.parse().unwrap());
    pace_until(Instant::now() + Duration::from_secs(settle));
    // If a later step times out, the figures so far are not lost.
    print!(
        "| {shape} | {count} | {known:.1} | {} | ",
        at_rest(nodes, count)
    );
    std::io::Write::flush(&mut std::io::stdout()).unwrap();

    print!("{} | ", first_calls(nodes));

    nodes[0].kill();
    let began = Instant::now();
    start(&mut nodes[0]);
    for (caller, callee) in pairs(nodes, real / 2) {
        wait("the hub answers", TIMEOUT, || read(caller, &nodes[0]));
        wait("a spoke answers", TIMEOUT, || read(caller, callee));
    }
    if shape != "consul" {
        wait_for_links(&nodes[0], count);
    }
    print!("{:.1} | ", began.elapsed().as_secs_f64());
    std::io::Write::flush(&mut std::io::stdout()).unwrap();
    match shape {
        "consul" => println!("|"),
        _ => println!("{} |", tools(&nodes[0])),
    }
    if real < count {
        let extra = crowd.connections().saturating_sub(2 * (count - real));
        eprintln!(
            "{shape}:{count}: the minimal spokes lost {extra} links while the hub was running"
        );
    }
}
