//! The measurements of docs/benchmarks.md, for Causeway and, if `CONSUL_BIN` is set, Consul, in
//! alternating rounds.
//!
//! `CONSUL_BIN=/path/to/consul cargo bench --bench figures [-- ROW ...]`; rows: dns http cold
//! failover start memory filter elsewhere floods. Requires dnsperf and wrk; Knot is included if it is
//! installed. `ROUNDS=5` sets the number of rounds, of which medians are printed, and
//! `CONNECTIONS=10000` the number of idle connections for `floods`, which needs `ulimit -n 20000`.
#![allow(clippy::disallowed_methods, reason = "a benchmark touches the world")]
#![allow(unreachable_pub, reason = "a benchmark is a crate of its own")]

mod elsewhere;
mod flooded;
mod names;
mod reads;
mod subject;

use std::time::{Duration, Instant};

use causeway_testkit::harness::wait;
use causeway_testkit::table::{Table, median, quantile};
use causeway_testkit::{bare, load, usage};
use hickory_proto::rr::RecordType;
use subject::Subject;

/// Leaders that are killed for row 15.
const KILLS: usize = 20;

fn main() {
    bare::serve_if_selected();
    let selected: Vec<String> = std::env::args()
        .skip(1)
        .filter(|a| !a.starts_with('-'))
        .collect();
    let on = |row: &str| selected.is_empty() || selected.iter().any(|w| w == row);
    let rounds: usize = std::env::var("ROUNDS")
        .ok()
        .and_then(|r| r.parse().ok())
        .unwrap_or(5);
    let consul = std::env::var("CONSUL_BIN").ok();
    if consul.is_none() {
        println!("CONSUL_BIN is not set: the peer's columns stay empty");
    }
    for tool in ["dnsperf", "wrk"] {
        assert!(
            load::have(tool),
            "{tool} is missing: apt-get install dnsperf wrk"
        );
    }
    let mut table = Table::new(&["causeway", "consul", "knot", "floor"]);
    let make = |round: usize| -> Vec<Subject> {
        let mut subjects = vec![Subject::causeway(&format!("bench-{round}"))];
        if let Some(bin) = &consul {
            subjects.push(Subject::consul(bin, &format!("bench-consul-{round}")));
        }
        subjects
    };

    if on("start") {
        for round in 0..rounds {
            for mut subject in make(round) {
                let took = subject.start();
                table.add(
                    "18 start to a leader in both sites, linked",
                    "s",
                    false,
                    subject.kind(),
                    took.as_secs_f64(),
                );
            }
        }
    }

    let mut subjects = make(99);
    for subject in &mut subjects {
        subject.start();
        subject.fill();
    }
    if on("dns") {
        names::rows(&mut table, &subjects, rounds);
    }
    if on("http") {
        reads::rows(&mut table, &subjects, rounds);
    }

    if on("cold") {
        for subject in &subjects {
            let agent = subject.agent("dc1");
            let mut times = Vec::new();
            for i in 0..60 {
                let began = Instant::now();
                let reply = agent.dig(&format!("cold-{i}.service.dc2.consul."), RecordType::A);
                if reply.is_ok_and(|r| r.answers.len() == 1) {
                    times.push(began.elapsed().as_secs_f64() * 1e3);
                }
            }
            times.sort_by(f64::total_cmp);
            assert!(
                times.len() >= 55,
                "{} of 60 cold queries were answered",
                times.len()
            );
            table.add(
                "7 first remote query of a name, p50 (round trip ~0)",
                "ms",
                false,
                subject.kind(),
                median(&times),
            );
            let p99 = times[times.len() * 99 / 100];
            table.add(
                "7 first remote query of a name, p99 (round trip ~0)",
                "ms",
                false,
                subject.kind(),
                p99,
            );
        }
    }

    if on("elsewhere") {
        elsewhere::rows(&mut table, &subjects[0], rounds);
    }
    if on("floods") {
        flooded::rows(&mut table);
    }
    if on("memory") {
        for subject in &subjects {
            let mb = |pid: u32| usage::rss_kb(&[pid]) / 1024.0;
            table.add(
                "memory of a client agent after this",
                "MB",
                false,
                subject.kind(),
                mb(subject.agent("dc1").pid()),
            );
            table.add(
                "memory of the leader after this",
                "MB",
                false,
                subject.kind(),
                mb(subject.leader("dc1").pid()),
            );
        }
    }

    if on("filter") {
        reads::filtered(&mut table, &subjects, rounds);
    }

    if on("failover") {
        for subject in &mut subjects {
            let mut times = Vec::new();
            for _ in 0..KILLS {
                let leader = subject.leader("dc1").name.clone();
                subject.node_mut(&leader).kill();
                let began = Instant::now();
                let agent = subject.agent("dc1");
                let took = wait(
                    "a write after the leader's death",
                    Duration::from_secs(30),
                    || {
                        agent
                            .put("/v1/kv/failover", "x")
                            .ok()
                            .map(|_| began.elapsed())
                    },
                );
                times.push(took.as_secs_f64());
                subject.restart(&leader);
            }
            for (name, share) in [("median", 0.5), ("worst", 1.0)] {
                let row =
                    format!("15 leader killed to the next write acknowledged, {name} of {KILLS}");
                table.add(&row, "s", false, subject.kind(), quantile(&times, share));
            }
        }
    }
    table.print();
}
