//! Row 29: the impact of denial-of-service floods on other clients, compared with a second process
//! that is not flooded, and the time to recover.

use std::net::TcpStream;
use std::time::{Duration, Instant};

use causeway_testkit::floods::{self, during};
use causeway_testkit::harness::target::Target;
use causeway_testkit::table::Table;
use serde_json::json;

fn p99(took: &[Duration]) -> f64 {
    took[took.len() * 99 / 100].as_secs_f64()
}

fn row(table: &mut Table, what: &str, flood: impl FnOnce(&Target) -> Vec<TcpStream>) {
    let [target, beside] = ["flooded", "beside"].map(|name| Target::start_with(name, &json!({})));
    let ((connections, seen), quiet) = during(&beside, || during(&target, || flood(&target)));
    let began = Instant::now();
    drop(connections);
    target.answers();
    let recovered = began.elapsed().as_secs_f64();
    let times = p99(&seen.took) / p99(&quiet.took);
    table.add(
        &format!("29 {what}: p99 of local DNS, goal 2"),
        "times a quiet one",
        false,
        "causeway",
        times,
    );
    table.add(
        &format!("29 {what}: all is answered, goal 1"),
        "s",
        false,
        "causeway",
        recovered,
    );
    table.add(
        &format!("29 {what}: more memory, goal 64"),
        "MiB",
        false,
        "causeway",
        seen.more_kib as f64 / 1024.0,
    );
}

/// `CONNECTIONS` is the number of idle connections.
pub fn rows(table: &mut Table) {
    let idle = std::env::var("CONNECTIONS")
        .ok()
        .and_then(|n| n.parse().ok())
        .unwrap_or(4000);
    row(table, "rapid reset", floods::rapid_reset);
    row(table, "headers without end", floods::endless_headers);
    row(table, "empty frames", floods::empty_frames);
    row(table, &format!("{idle} idle connections"), |target| {
        floods::idle_connections(target, idle)
    });
    row(table, "DNS with spoofed sources", |target| {
        floods::spoofed_questions(target);
        Vec::new()
    });
}
