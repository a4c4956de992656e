//! Effect of a datacenter at its limits on the others: calls between dc1 and dc2, 10 ms apart, at a
//! steady rate, while a third datacenter exhausts one limit of dc2's gateway after another.
//!
//! `cargo bench -p causeway-gateway --bench greedy [-- LIMIT
//! ...]`; limits have the names of `causeway_gateway_refused_total`. Prints medians of `ROUNDS=5` intervals of `SECONDS=2`.
//! All gateways share this machine's processors, so each round also measures the same calls while
//! an uninvolved gateway is flooded: what they lose then is the machine's part. The greedy
//! datacenter has threads of the lowest priority.
#![allow(
    clippy::disallowed_methods,
    dead_code,
    reason = "a benchmark touches the world"
)]

use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use causeway_gateway_testkit::greedy::{Greedy, LIMITS, LimitTarget, is_counted, limited, metrics};
use causeway_gateway_testkit::load::{Figures, Load, both, ms};
use causeway_gateway_testkit::rogue::{Rogue, Silent, eventually};
use causeway_gateway_testkit::support::{Federation, Plan, TestDatacenter};
use causeway_gateway_testkit::wan::Wan;
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinHandle;

/// Round trip between dc1 and dc2, as between two towns.
const ROUND_TRIP: Duration = Duration::from_millis(10);

/// Measures calls at a steady rate, both ways.
async fn watched(one: &TestDatacenter, two: &TestDatacenter, time: Duration) -> Figures {
    let load = Load::start(both(one, two), ms(5));
    tokio::time::sleep(time).await;
    let figures = load.end().await;
    figures.assert_no_failures();
    figures
}

/// Resident memory of this process in MB.
fn memory() -> f64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status
        .lines()
        .find(|line| line.starts_with("VmRSS"))
        .unwrap();
    line.split_whitespace()
        .nth(1)
        .unwrap()
        .parse::<f64>()
        .unwrap()
        / 1024.0
}

/// Runtime for the greedy datacenter, with threads at the lowest priority.
fn yielding() -> Runtime {
    let yields = || {
        let thread = std::fs::read_link("/proc/thread-self").unwrap();
        let set = Command::new("renice")
            .args(["-n", "19", "-p"])
            .arg(thread.file_name().unwrap())
            .output()
            .unwrap();
        assert!(
            set.status.success(),
            "renice: {}",
            String::from_utf8_lossy(&set.stderr)
        );
    };
    Builder::new_multi_thread()
        .worker_threads(1)
        .on_thread_start(yields)
        .enable_all()
        .build()
        .unwrap()
}

fn main() {
    let yielding = yielding();
    let runtime = Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(measure(&yielding));
}

/// A datacenter at one limit of a gateway, and one that receives what is relayed to it.
struct Neighbours {
    _greedy: Greedy,
    sink: JoinHandle<()>,
}

impl Drop for Neighbours {
    fn drop(&mut self) {
        self.sink.abort();
    }
}

impl Neighbours {
    /// Exhausts a limit of that gateway, and returns once it is reached.
    async fn at(
        limit: &'static str,
        name: &'static str,
        gateway: &TestDatacenter,
        silent: u16,
        federation: &Arc<Federation>,
        yielding: &Runtime,
    ) -> Self {
        let link = async {
            (
                Rogue::link(federation, name, gateway).await,
                Rogue::link(federation, "sink", gateway).await,
            )
        };
        let (rogue, sink) = tokio::task::block_in_place(|| yielding.block_on(link));
        let sink = yielding.spawn(async move {
            loop {
                tokio::time::sleep(ms(100)).await;
                // Frees the recorded bytes, which nothing reads.
                sink.rest.lock().unwrap().clear();
            }
        });

        let datacenter = if gateway.plan.config.datacenter == "dc2" {
            "dc2"
        } else {
            "dc4"
        };
        let prey = LimitTarget {
            federation: Arc::clone(federation),
            datacenter,
            gateway: gateway.addr(),
            agent: limited(gateway.channel(), datacenter),
            beyond: "sink",
            rogue: Arc::new(rogue),
            silent,
            at_once: 5000,
            pause: ms(1),
        };

        let greedy = {
            let _on_its_threads = yielding.enter();
            Greedy::at(limit, prey)
        };
        eventually(&format!("{name} reaches {limit}"), || {
            is_counted(name, limit)
        })
        .await;
        Self {
            _greedy: greedy,
            sink,
        }
    }
}

/// Two linked datacenters, with the network between them.
async fn pair(
    federation: &Federation,
    [one, two]: [&'static str; 2],
) -> (TestDatacenter, TestDatacenter, Wan) {
    // As many streams as an idle peer can hold open at a time, and fewer calls and views, so that
    // these limits are reached first.
    let limits = |config: &mut causeway_gateway::Config| {
        config.limits.streams_in = 1024;
        config.limits.flow_streams = 512;
        config.limits.calls_in = 512;
        config.limits.views_in = 512;
        config.limits.calls_out = 512;
        config.limits.view_bytes = 16 << 20;
    };
    // Only through the emulated network.
    let nowhere =
        |config: &mut causeway_gateway::Config| config.advertise = vec!["127.0.0.1:1".into()];
    let second = Plan {
        wrap: Some(limited),
        ..federation.datacenter(two)
    }
    .with(limits)
    .with(nowhere)
    .start()
    .await;
    let wan = Wan::to(second.addr()).await;
    wan.delay(ROUND_TRIP / 2, Duration::ZERO);
    let first = federation
        .datacenter(one)
        .outbound_only()
        .dials(&[wan.addr])
        .start()
        .await;
    first.linked(two).await;
    second.linked(one).await;
    (first, second, wan)
}

/// Median over the rounds.
fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

async fn measure(yielding: &Runtime) {
    metrics();
    let selected: Vec<String> = std::env::args()
        .skip(1)
        .filter(|arg| !arg.starts_with('-'))
        .collect();
    let number = |name: &str, default| {
        std::env::var(name)
            .ok()
            .and_then(|s| s.parse().ok())
            .unwrap_or(default)
    };
    let time = Duration::from_secs(number("SECONDS", 2));
    let rounds = number("ROUNDS", 5);
    println!(
        "{:<16} {:>10} {:>14} {:>10} {:>14} {:>10} {:>12}",
        "p99, ms; limit",
        "alone",
        "at another",
        "at dc2",
        "of at another",
        "of alone",
        "memory, MB"
    );

    // New names for each round: metrics tell which datacenter reached a limit, but not at which
    // gateway.
    let rogues: Vec<[&'static str; 2]> = (0..rounds)
        .map(|n| ["elsewhere", "greedy"].map(|name| &*format!("{name}-{n}").leak()))
        .collect();
    let names: Vec<&str> = ["dc1", "dc2", "dc3", "dc4", "sink"]
        .into_iter()
        .chain(rogues.concat())
        .collect();

    for limit in LIMITS
        .into_iter()
        .filter(|limit| selected.is_empty() || selected.iter().any(|name| name == limit))
    {
        let federation = Arc::new(Federation::new(&names));
        let (one, two, _wan) = pair(&federation, ["dc1", "dc2"]).await;
        let (_three, four, _their_wan) = pair(&federation, ["dc3", "dc4"]).await;
        let silent = Silent::start().await;
        let p99 = |figures: Figures| 1e3 * figures.percentile(99).as_secs_f64();
        let mut alone = vec![];
        let mut elsewhere = vec![];
        let mut during = vec![];
        let mut grown = vec![];

        for [other, greedy] in &rogues {
            alone.push(p99(watched(&one, &two, time).await));
            let rogue =
                Neighbours::at(limit, other, &four, silent.port, &federation, yielding).await;
            elsewhere.push(p99(watched(&one, &two, time).await));
            drop(rogue);
            let memory_before = memory();
            let rogue =
                Neighbours::at(limit, greedy, &two, silent.port, &federation, yielding).await;
            during.push(p99(watched(&one, &two, time).await));
            grown.push(memory() - memory_before);
            drop(rogue);
        }

        let [alone, elsewhere, during, grown] = [alone, elsewhere, during, grown].map(median);
        let times = [during / elsewhere, during / alone];
        println!(
            "{limit:<16} {alone:>10.2} {elsewhere:>14.2} {during:>10.2} {:>13.2}x {:>9.2}x {grown:>+12.0}",
            times[0], times[1]
        );
    }
}
