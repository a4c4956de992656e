//! Rows 3 to 5 of the printed table: DNS over TCP, large services, and overload.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use causeway_testkit::harness::wait;
use causeway_testkit::load::{self, DnsperfResult, Knot, dnsperf};
use causeway_testkit::table::{Table, quantile};
use causeway_testkit::usage;
use serde_json::json;
use tokio::runtime::Runtime;

use crate::paced::{self, Echo};
use crate::subject::Datacenter;
use causeway_testkit::client::put_all;

/// Instances of the large service.
const LARGE_SERVICE_INSTANCES: usize = 5_000;

/// The same names as [`Knot::names`].
fn names() -> Vec<String> {
    (0..20)
        .map(|i| format!("bench-{i}.service.consul"))
        .collect()
}

/// Registers twenty services with ten instances each, and one with five thousand.
pub fn fill(runtime: &Runtime, datacenter: &Datacenter) {
    let port = datacenter.leader().http;
    let one = |service: String, node: usize, address: String| {
        let body = json!({
            "Node": format!("ext-{node}"), "Address": "10.200.0.1", "SkipNodeUpdate": node >= 100_000,
            "Service": {"ID": format!("{service}-{node}"), "Service": service, "Address": address, "Port": 80},
        });
        (
            "/v1/catalog/register".to_owned(),
            body.to_string().into_bytes(),
        )
    };
    runtime.block_on(put_all(port, 16, 200, move |n| {
        one(
            format!("bench-{}", n / 10),
            n % 10,
            format!("10.{}.0.{}", n / 10, n % 10),
        )
    }));
    runtime.block_on(put_all(port, 16, LARGE_SERVICE_INSTANCES, move |n| {
        one(
            "large".to_owned(),
            n % 100,
            format!("10.100.{}.{}", n / 250, n % 250),
        )
        .with_id(n)
    }));
    let agent = datacenter.agent();
    for name in names()
        .iter()
        .map(String::as_str)
        .chain(["large.service.consul"])
    {
        wait(name, Duration::from_secs(30), || {
            let reply = agent.dig(&format!("{name}."), hickory_proto::rr::RecordType::A)?;
            if reply.answers.is_empty() {
                Err(format!("{reply:?}"))
            } else {
                Ok(())
            }
        });
    }
}

/// Assigns a unique ID to each instance of the large service, as a hundred of them share a node.
trait WithId {
    fn with_id(self, n: usize) -> Self;
}

impl WithId for (String, Vec<u8>) {
    fn with_id(self, n: usize) -> Self {
        let mut body: serde_json::Value = serde_json::from_slice(&self.1).unwrap();
        body["Service"]["ID"] = json!(format!("large-{n}"));
        (self.0, body.to_string().into_bytes())
    }
}

/// Rows 3 and 5.
pub fn rows(table: &mut Table, datacenters: &[Datacenter], rounds: usize) {
    let knot = Knot::start();
    let queries_of =
        |kind: &str| -> Vec<String> { names().iter().map(|n| format!("{n} {kind}")).collect() };
    let large = vec!["large.service.consul A".to_owned()];
    for _ in 0..rounds {
        for datacenter in datacenters {
            let agent = datacenter.agent();
            let mut measure = |row: &str, questions: &[String], options: &[&str]| {
                dnsperf(agent.dns, questions, 1, options);
                let (DnsperfResult { rate, lost, .. }, cpu) =
                    usage::measured(&[agent.pid()], || dnsperf(agent.dns, questions, 5, options));
                table.add(
                    row,
                    "answers per CPU-second",
                    true,
                    datacenter.kind(),
                    rate * 5.0 / cpu,
                );
                table.add(
                    &format!("{row}: lost"),
                    "questions",
                    false,
                    datacenter.kind(),
                    lost,
                );
                rate * 5.0 / cpu
            };
            measure(
                "3 DNS SRV of 10 targets, EDNS, client agent",
                &queries_of("SRV"),
                &["-e"],
            );
            measure(
                "3 DNS A over TCP, client agent",
                &queries_of("A"),
                &["-m", "tcp"],
            );
            // Few concurrent queries, because Consul takes 0.1 s for each: with a hundred, all of
            // them would time out.
            let few = ["-q", "4"];
            let ten = measure("5 DNS A of 10 instances", &queries_of("A"), &few);
            let many = measure("5 DNS A of 5,000 instances", &large, &few);
            table.add(
                "5 cost of 5,000 instances over that of 10",
                "times",
                false,
                datacenter.kind(),
                ten / many,
            );
            let times: Vec<f64> = (0..50)
                .map(|_| whole(agent.dns, "large.service.consul"))
                .collect();
            table.add(
                "5 5,000 instances over TCP, as many as fit",
                "ms",
                false,
                datacenter.kind(),
                quantile(&times, 0.5),
            );
        }
        if let Some(knot) = &knot {
            let questions: Vec<String> = knot.names().iter().map(|n| format!("{n} A")).collect();
            let (rate, cpu) = usage::measured(&[knot.pid()], || {
                dnsperf(knot.port, &questions, 5, &["-m", "tcp"]).rate
            });
            table.add(
                "3 DNS A over TCP, client agent",
                "answers per CPU-second",
                true,
                "knot",
                rate * 5.0 / cpu,
            );
        }
    }
}

/// The latency of a single query over a new TCP connection, in ms.
fn whole(port: u16, name: &str) -> f64 {
    let mut question = vec![0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        question.push(u8::try_from(label.len()).unwrap());
        question.extend_from_slice(label.as_bytes());
    }
    question.extend_from_slice(&[0, 0, 1, 0, 1]);
    let began = Instant::now();
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    stream.set_nodelay(true).unwrap();
    stream
        .write_all(&u16::try_from(question.len()).unwrap().to_be_bytes())
        .unwrap();
    stream.write_all(&question).unwrap();
    let mut length = [0; 2];
    stream.read_exact(&mut length).unwrap();
    let mut answer = vec![0; usize::from(u16::from_be_bytes(length))];
    stream.read_exact(&mut answer).unwrap();
    let took = began.elapsed().as_secs_f64() * 1e3;
    let count = u16::from_be_bytes([answer[6], answer[7]]);
    assert!(count > 10, "{count} records");
    took
}

/// A CPU limit for a process, by a cgroup that is removed on drop.
struct Share(PathBuf);

impl Share {
    /// Returns `None` without permission, or without cgroups version 1.
    fn of(pid: u32, percent: u32) -> Option<Self> {
        let dir = PathBuf::from(format!("/sys/fs/cgroup/cpu/causeway-bench-{pid}"));
        fs::create_dir(&dir).ok()?;
        let share = Self(dir);
        let set = |file: &str, value: u32| fs::write(share.0.join(file), value.to_string()).ok();
        set("cpu.cfs_period_us", 10_000)?;
        set("cpu.cfs_quota_us", 100 * percent)?;
        set("cgroup.procs", pid)?;
        Some(share)
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        // Move the processes back to the root cgroup.
        for pid in fs::read_to_string(self.0.join("cgroup.procs"))
            .unwrap_or_default()
            .lines()
        {
            let _ = fs::write("/sys/fs/cgroup/cpu/cgroup.procs", pid);
        }
        let _ = fs::remove_dir(&self.0);
    }
}

/// Row 4.
pub fn overload(table: &mut Table, datacenters: &[Datacenter]) {
    let names = names();
    let time = Duration::from_secs(5);
    for datacenter in datacenters {
        let agent = datacenter.agent();
        // Half of the maximum rate, limited to what the load generator can sustain.
        let half = (load::dns(agent.dns, &names, 3) / 2.0).min(40_000.0);
        let echo = Echo::start();
        let bare = quantile(
            &paced::send_queries(echo.port, &names, half, time).times,
            0.99,
        );
        let ours = paced::send_queries(agent.dns, &names, half, time);
        table.add(
            "4 DNS at half the greatest rate, p99",
            "ms",
            false,
            datacenter.kind(),
            quantile(&ours.times, 0.99),
        );
        table.add(
            "4 the same over that of a UDP echo",
            "times",
            false,
            datacenter.kind(),
            quantile(&ours.times, 0.99) / bare,
        );
        drop(echo);
        let Some(_share) = Share::of(agent.pid(), 15) else {
            println!("no share of a core can be set here: the overload of row 4 is left out");
            continue;
        };
        let max_rate = load::dns(agent.dns, &names, 5);
        let over = paced::send_queries(agent.dns, &names, 3.0 * max_rate, Duration::from_secs(10));
        let good = over.good(Duration::from_secs(2)) / max_rate;
        println!(
            "  {} greatest {max_rate:.0}/s of 15 % of a core, offered {:.0}/s",
            datacenter.kind(),
            over.offered
        );
        table.add(
            "4 goodput at 3 times the greatest rate",
            "of the greatest",
            true,
            datacenter.kind(),
            good,
        );
        table.add(
            "4 the oldest answer then",
            "ms",
            false,
            datacenter.kind(),
            quantile(&over.times, 1.0),
        );
        table.add(
            "4 p99 of the answers then",
            "ms",
            false,
            datacenter.kind(),
            quantile(&over.times, 0.99),
        );
    }
}
