//! The costs of commands and of a restart. They include the processes that are started for them.

use std::process::Command;

use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use causeway_testkit::table::Table;
use causeway_testkit::usage;
use serde_json::json;

use crate::UNIT;
use crate::subject::Subject;

const STARTS: usize = 200;
const IMPORTED_KEYS: usize = 500;

pub fn measure(table: &mut Table, subjects: &mut [Subject<'_>]) {
    for subject in subjects {
        let costs = [
            ("kv get, with the command's start", kv_get(subject)),
            ("kv import, for each key", kv_import(subject)),
            ("Restart a server", restart(subject)),
        ];
        for (name, cost) in costs {
            let row = format!("{name} ({})", subject.size);
            table.add(&row, UNIT, false, subject.column, cost);
        }
    }
}

/// Runs a command `times` times. Returns the CPU time of one run and of the nodes' work for it.
fn cost_of_command(subject: &Subject<'_>, args: &[&str], times: usize) -> f64 {
    let mut command = Command::new(subject.product.executable());
    let address = format!("127.0.0.1:{}", subject.agent().http);
    command.args(args).env("CONSUL_HTTP_ADDR", address);

    let before = usage::cpu_of_ended_children();
    let of_nodes = subject.cost(times, || {
        for _ in 0..times {
            let output = command.output().unwrap();
            assert!(output.status.success(), "{args:?}: {output:?}");
        }
    });
    of_nodes + (usage::cpu_of_ended_children() - before) * 1e6 / times as f64
}

fn kv_get(subject: &Subject<'_>) -> f64 {
    cost_of_command(subject, &["kv", "get", "keys/0"], STARTS)
}

fn kv_import(subject: &Subject<'_>) -> f64 {
    let entry = |key| json!({"key": format!("keys/{key}"), "flags": 0, "value": "dmFs".repeat(32)});
    let entries = Vec::from_iter((0..IMPORTED_KEYS).map(entry));
    let file = subject.federation.dir.0.join("import.json");
    std::fs::write(&file, json!(entries).to_string()).unwrap();
    let source = format!("@{}", file.display());
    cost_of_command(subject, &["kv", "import", &source], 1) / IMPORTED_KEYS as f64
}

/// The CPU time of a server from its start after a crash until it answers a read as the leader.
fn restart(subject: &mut Subject<'_>) -> f64 {
    let server = subject.federation.node_mut("dc1-server-1");
    server.kill();
    subject.product.launch(server);
    let read = "/v1/kv/keys/0?consistent";
    wait("a read at the server", TEST_TIMEOUT, || {
        server.get(read).ok()
    });
    let cost = usage::cpu(&[server.pid()]) * 1e6;

    wait("a read at the agent", TEST_TIMEOUT, || {
        subject.agent().get(read).ok()
    });
    cost
}
