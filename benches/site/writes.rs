//! Rows 9 to 12 of the printed table: latency and throughput of writes, and the latency of
//! blocking queries.

use std::process::Command;
use std::time::{Duration, Instant};

use causeway_testkit::harness::wait;
use causeway_testkit::table::{Table, quantile};
use causeway_testkit::usage;
use tokio::runtime::Runtime;

use crate::etcd::Etcd;
use crate::subject::Datacenter;
use crate::{quorum, setting};
use causeway_testkit::client::{Conn, put_all, puts};

fn key(n: usize) -> (String, Vec<u8>) {
    (format!("/v1/kv/bench/{n}"), vec![b'v'; 256])
}

/// Rows 9 and 10.
pub fn rows(
    runtime: &Runtime,
    table: &mut Table,
    datacenters: &[Datacenter],
    etcd: Option<&Etcd>,
    rounds: usize,
) {
    let alone = "9 KV put, one client, p50";
    let time = Duration::from_secs(4);
    for _ in 0..rounds {
        table.add(alone, "ms", false, "floor", quorum::latency());
        for clients in [1, 64, 256] {
            let mut measure = |name: &str, pids: &[u32], load: &dyn Fn() -> (f64, Vec<f64>)| {
                let (((rate, times), cpu), busy) = usage::busy(|| usage::measured(pids, load));
                let row = if clients == 1 {
                    "9 KV put, one client"
                } else {
                    &format!("10 KV put, {clients} clients")
                };
                if clients == 1 {
                    table.add(alone, "ms", false, name, quantile(&times, 0.5));
                } else {
                    table.add(row, "puts/s", true, name, rate);
                }
                table.add(
                    &format!("{row}: CPU of all servers for one"),
                    "ms",
                    false,
                    name,
                    cpu * 1e3 / times.len() as f64,
                );
                table.add(
                    &format!("{row}: the cores are busy"),
                    "%",
                    false,
                    name,
                    busy,
                );
            };
            for datacenter in datacenters {
                let port = datacenter.leader().http;
                measure(datacenter.kind(), &datacenter.server_pids(), &|| {
                    runtime.block_on(puts(port, clients, time, key))
                });
            }
            if let Some(etcd) = etcd {
                measure("etcd", &etcd.pids(), &|| etcd.puts(runtime, clients, time));
            }
        }
    }
}

/// Counts the calls of fsync and fdatasync by a process during a load.
fn counted(pid: u32, load: impl FnOnce() -> (f64, Vec<f64>)) -> Option<(f64, Vec<f64>)> {
    let perf = Command::new("perf")
        .args([
            "stat",
            "-x,",
            "-e",
            "syscalls:sys_enter_fdatasync,syscalls:sys_enter_fsync",
            "-p",
            &pid.to_string(),
        ])
        .stderr(std::process::Stdio::piped())
        .stdout(std::process::Stdio::null())
        .spawn()
        .ok()?;
    let times = load().1;
    let _ = Command::new("kill")
        .args(["-INT", &perf.id().to_string()])
        .status();
    let out = perf.wait_with_output().ok()?;
    let text = String::from_utf8_lossy(&out.stderr).into_owned();
    let counts: Vec<f64> = text
        .lines()
        .filter_map(|l| l.split(',').next()?.parse().ok())
        .collect();
    (!counts.is_empty()).then(|| (counts.iter().sum(), times))
}

/// Row 11.
pub fn syncs(
    runtime: &Runtime,
    table: &mut Table,
    datacenters: &[Datacenter],
    etcd: Option<&Etcd>,
) {
    let time = Duration::from_secs(5);
    let row = "11 fdatasync calls a write, 64 clients, at the leader";
    for datacenter in datacenters {
        let leader = datacenter.leader();
        if let Some((count, times)) = counted(leader.pid(), || {
            runtime.block_on(puts(leader.http, 64, time, key))
        }) {
            table.add(
                row,
                "calls",
                false,
                datacenter.kind(),
                count / times.len() as f64,
            );
        }
    }
    if let Some(etcd) = etcd {
        // Any member will do instead of the leader, as each syncs the same entries.
        if let Some((count, times)) = counted(etcd.pids()[0], || etcd.puts(runtime, 64, time)) {
            table.add(row, "calls", false, "etcd", count / times.len() as f64);
        }
    }
}

/// The size of the state of a datacenter in production: this number of keys with 1 KiB each.
const STATE_KEYS: usize = 100_000;

fn fill(runtime: &Runtime, datacenter: &Datacenter) {
    let next = |n: usize| (format!("/v1/kv/state/{n}"), vec![b's'; 1024]);
    runtime.block_on(put_all(datacenter.leader().http, 32, STATE_KEYS, next));
}

/// Row 11 after many writes: compares a datacenter that has the state and has processed many writes
/// with a new one. They are measured in turn, so that other load on the machine affects both.
pub fn history(
    runtime: &Runtime,
    table: &mut Table,
    old: &Datacenter,
    new: &Datacenter,
    rounds: usize,
) {
    fill(runtime, old);
    let size = 128 * 1024;
    let megabytes = setting("HISTORY_MB", 4096);
    let big = move |n: usize| (format!("/v1/kv/history/{}", n % 64), vec![b'h'; size]);
    runtime.block_on(put_all(
        old.leader().http,
        8,
        megabytes * 1024 * 1024 / size,
        big,
    ));
    // Flush the disk cache, so that it does not slow down the first measurement.
    std::process::Command::new("sync").status().expect("sync");
    for _ in 0..rounds {
        for (datacenter, name) in [(old, "with a history"), (new, "new")] {
            // Use a limited set of keys, so that the state of the new datacenter remains small.
            let few = |n: usize| key(n % 1000);
            let (rate, times) = runtime.block_on(puts(
                datacenter.leader().http,
                64,
                Duration::from_secs(4),
                few,
            ));
            let row = format!("11 KV put, 64 clients, a site {name}");
            table.add(
                &format!("{row}: p99"),
                "ms",
                false,
                datacenter.kind(),
                quantile(&times, 0.99),
            );
            table.add(&row, "puts/s", true, datacenter.kind(), rate);
        }
    }
}

/// The impact of snapshots on writers: the highest latency for 16 clients, first in normal
/// operation, then while a server without data receives a snapshot of [`STATE_KEYS`] keys.
pub fn stall(runtime: &Runtime, table: &mut Table, datacenter: &mut Datacenter) {
    fill(runtime, datacenter);
    let port = datacenter.leader().http;
    let kind = datacenter.kind();
    let longest = move |runtime: &Runtime| {
        let few = |n: usize| key(n % 1000);
        let times = runtime
            .block_on(puts(port, 16, Duration::from_secs(12), few))
            .1;
        times.into_iter().fold(0.0, f64::max)
    };
    table.add(
        "longest write of 16 clients in 12 s",
        "ms",
        false,
        kind,
        longest(runtime),
    );
    let writers = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        longest(&runtime)
    });
    let name = datacenter.follower().name.clone();
    datacenter.renew(&name);
    wait(
        "the server to have all again",
        Duration::from_secs(60),
        || {
            let has = datacenter
                .nodes()
                .iter()
                .find(|n| n.name == name)
                .unwrap()
                .get(&format!("/v1/kv/state/{}?stale", STATE_KEYS - 1));
            if has.code == 200 {
                Ok(())
            } else {
                Err(has.text())
            }
        },
    );
    let during = writers.join().unwrap();
    table.add(
        "the same, while a snapshot of 100,000 keys is taken and sent",
        "ms",
        false,
        kind,
        during,
    );
}

/// Row 12.
pub fn change(runtime: &Runtime, table: &mut Table, datacenters: &[Datacenter], rounds: usize) {
    for _ in 0..rounds {
        for datacenter in datacenters {
            let leader = datacenter.leader().http;
            let follower = datacenter.follower().http;
            let kv = |n: usize| ("/v1/kv/changes".to_owned(), n.to_string().into_bytes());
            let health = |n: usize| {
                let body = serde_json::json!({
                    "Node": "changing", "Address": "10.0.0.1",
                    "Service": {"ID": "changing", "Service": "changing", "Port": 1 + n % 60_000},
                });
                (
                    "/v1/catalog/register".to_owned(),
                    body.to_string().into_bytes(),
                )
            };
            let by_key = runtime.block_on(changes(leader, follower, "/v1/kv/changes", kv));
            let by_health = runtime.block_on(changes(
                leader,
                follower,
                "/v1/health/service/changing",
                health,
            ));
            for (what, (written, noticed)) in [("KV", by_key), ("health", by_health)] {
                let row = format!("12 a change to a waiting reader at another server, {what}");
                table.add(
                    &format!("{row}, p50"),
                    "ms",
                    false,
                    datacenter.kind(),
                    quantile(&noticed, 0.5),
                );
                table.add(
                    &format!("{row}, p99"),
                    "ms",
                    false,
                    datacenter.kind(),
                    quantile(&noticed, 0.99),
                );
                table.add(
                    &format!("{row}: the write alone, p50"),
                    "ms",
                    false,
                    datacenter.kind(),
                    quantile(&written, 0.5),
                );
            }
        }
    }
}

/// The latencies from sending a write until it is acknowledged, and until a blocking query at
/// another server returns it, in ms, two hundred times.
async fn changes(
    leader: u16,
    follower: u16,
    path: &str,
    next: impl Fn(usize) -> (String, Vec<u8>),
) -> (Vec<f64>, Vec<f64>) {
    let mut writer = Conn::open(leader).await.expect("a connection");
    let mut reader = Conn::open(follower).await.expect("a connection");
    let mut write = async |n: usize| {
        let (path, body) = next(n);
        let answer = writer.call("PUT", &path, &body).await.expect("an answer");
        assert_eq!(answer.code, 200);
    };
    write(0).await;
    let mut index = 0;
    let mut writes = Vec::new();
    let mut times = Vec::new();

    for n in 1..=200 {
        while index == 0 {
            index = reader
                .call("GET", path, b"")
                .await
                .expect("an answer")
                .index;
        }
        let waiting = format!("{path}?index={index}&wait=60s");
        let noticed = async {
            let answer = reader.call("GET", &waiting, b"").await.expect("an answer");
            (answer.index, Instant::now())
        };
        let changed = async {
            // Give the blocking query time to reach the server before the write.
            tokio::time::sleep(Duration::from_millis(5)).await;
            let at = Instant::now();
            write(n).await;
            writes.push(at.elapsed().as_secs_f64() * 1e3);
            at
        };
        let ((new, noticed), at) = tokio::join!(noticed, changed);
        times.push(noticed.duration_since(at).as_secs_f64() * 1e3);
        index = new;
    }
    (writes, times)
}
