//! The disk space of a server under writes, and the cost of the audit log.

use std::time::{Duration, Instant};

use causeway_testkit::harness::pace_until;
use causeway_testkit::table::Table;
use causeway_testkit::usage;
use serde_json::json;
use tokio::runtime::Runtime;

use crate::subject::Datacenter;
use causeway_testkit::client::{put_all, puts};

const KEYS: usize = 25_000;
const VALUE_BYTES: usize = 4000;
const PASSES: usize = 5;

/// Writes 100 MB of keys several times, so that the leader takes snapshots and trims its log.
pub fn disk(runtime: &Runtime, table: &mut Table, datacenter: &Datacenter) {
    let leader = datacenter.leader();
    let key = |n: usize| {
        (
            format!("/v1/kv/disk/{}", n % KEYS),
            vec![(n / KEYS) as u8; VALUE_BYTES],
        )
    };
    let (mut disk, mut memory) = (0.0_f64, 0.0_f64);
    std::thread::scope(|scope| {
        let load = scope.spawn(|| runtime.block_on(put_all(leader.http, 64, PASSES * KEYS, key)));
        while !load.is_finished() {
            disk = disk.max(usage::disk_mb(&leader.dir.join("data")));
            memory = memory.max(usage::rss_kb(&[leader.pid()]) / 1024.0);
            pace_until(Instant::now() + Duration::from_millis(50));
        }
    });
    for (name, peak) in [("disk space", disk), ("memory", memory)] {
        let row = format!("peak {name} of the leader with 100 MB of keys");
        table.add(&row, "MB", false, datacenter.kind(), peak);
    }
}

/// Alternates writes between a datacenter with an audit log and one without.
pub fn audit(runtime: &Runtime, table: &mut Table, rounds: usize) {
    let mut both = ["with", "without"].map(|name| (name, Datacenter::causeway(name, 1)));
    for node in both[0].1.nodes() {
        node.edit_config(|config| config["audit"] = json!({"path": node.dir.join("audit.json")}));
    }
    for (_, datacenter) in &mut both {
        datacenter.start();
    }

    let key = |n: usize| {
        (
            format!("/v1/kv/bench/{}", n % 1000),
            n.to_string().into_bytes(),
        )
    };
    for (name, datacenter) in both.iter().cycle().take(2 * rounds) {
        let port = datacenter.leader().http;
        let (rate, _) = runtime.block_on(puts(port, 64, Duration::from_secs(4), key));
        let row = format!("KV put, 64 clients, {name} an audit log");
        table.add(&row, "puts/s", true, datacenter.kind(), rate);
    }
}
