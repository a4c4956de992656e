//! Rows 6 and 6b of the printed table: the cost of reads over HTTP.

use std::process::Command;

use causeway_testkit::bare::Bare;
use causeway_testkit::table::Table;
use causeway_testkit::usage;
use serde_json::json;

use crate::subject::Subject;

const SECONDS: u32 = 4;
const KEY: &str = "/v1/kv/bench";
const HEALTH: &str = "/v1/health/service/bench-1?passing";
const UNIT: &str = "requests per CPU-second";

/// Runs wrk with this number of connections; returns requests for each CPU-second of these
/// processes.
fn cost(pids: &[u32], port: u16, path: &str, connections: usize) -> f64 {
    let mut wrk = Command::new("wrk");
    wrk.args([
        "-t1",
        &format!("-c{connections}"),
        &format!("-d{SECONDS}s"),
        &format!("http://127.0.0.1:{port}{path}"),
    ]);
    let (out, cpu) = usage::measured(pids, || wrk.output().unwrap());
    let text = String::from_utf8_lossy(&out.stdout).into_owned();
    assert!(!text.contains("Non-2xx"), "{text}");
    let rate: Option<f64> = text
        .lines()
        .find_map(|l| l.trim().strip_prefix("Requests/sec:")?.trim().parse().ok());
    rate.unwrap_or_else(|| panic!("{text}")) * f64::from(SECONDS) / cpu
}

/// The cost of selecting one of 5,000 checks through an agent.
pub fn filtered(table: &mut Table, subjects: &[Subject], rounds: usize) {
    for subject in subjects {
        for node in 0..100 {
            let checks = (0..50).map(|id| json!({"CheckID": format!("c{node}x{id}"), "Name": "alive", "Status": "passing"}));
            let body = json!({"Node": format!("checked-{node}"), "Address": "192.0.2.1", "Checks": Vec::from_iter(checks)});
            subject
                .leader("dc1")
                .put("/v1/catalog/register", &body.to_string())
                .ok()
                .unwrap();
        }
    }
    for subject in subjects.iter().cycle().take(rounds * subjects.len()) {
        let agent = subject.agent("dc1");
        let mut pids = subject.server_pids("dc1");
        pids.push(agent.pid());
        // Equal reads at the same time would share a call.
        let figure = cost(
            &pids,
            agent.http,
            "/v1/health/state/any?filter=CheckID==c7x7",
            1,
        );
        table.add(
            "one of 5,000 checks by a filter, through an agent",
            UNIT,
            true,
            subject.kind(),
            figure,
        );
    }
}

/// Rows 6 and 6b. The first subject's response to a key read is that of the bare server.
pub fn rows(table: &mut Table, subjects: &[Subject], rounds: usize) {
    let row = |mode: &str| format!("6 GET KV, {mode}, at the leader");
    let bare = Bare::http(&subjects[0].leader("dc1").get(KEY));
    for _ in 0..rounds {
        table.add(
            &row("default"),
            UNIT,
            true,
            "floor",
            cost(&[bare.pid()], bare.addr.port(), KEY, 64),
        );
        for subject in subjects {
            let leader = subject.leader("dc1");
            let agent = subject.agent("dc1");
            let mut pids = subject.server_pids("dc1");
            for (mode, query) in [
                ("default", ""),
                ("stale", "?stale"),
                ("consistent", "?consistent"),
            ] {
                let figure = cost(&pids, leader.http, &format!("{KEY}{query}"), 64);
                table.add(&row(mode), UNIT, true, subject.kind(), figure);
            }
            pids.push(agent.pid());
            // Equal reads at the same time share a call, so one client costs more than its part of
            // many.
            for clients in [64, 1] {
                let row = format!(
                    "6b health of a service of 10, through an agent, {clients} equal at once"
                );
                let figure = cost(&pids, agent.http, &format!("{HEALTH}&stale"), clients);
                table.add(&row, UNIT, true, subject.kind(), figure);
            }
        }
    }
}
