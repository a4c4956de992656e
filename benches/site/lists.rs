//! Concurrent requests for lists of a large catalog.

use std::time::Instant;

use causeway_testkit::table::{Table, quantile};
use serde_json::json;
use tokio::runtime::Runtime;

use crate::setting;
use crate::subject::Datacenter;
use causeway_testkit::client::{Conn, at_once, put_all};

/// Concurrent clients.
const CLIENTS: usize = 50;

/// All endpoints that list a whole table.
const PATHS: [&str; 7] = [
    "/v1/internal/ui/services",
    "/v1/internal/ui/nodes",
    "/v1/internal/ui/catalog-overview",
    "/v1/catalog/services",
    "/v1/catalog/nodes",
    "/v1/health/state/any",
    "/v1/health/state/critical",
];

fn term(datacenter: &Datacenter) -> f64 {
    let own = datacenter
        .leader()
        .get("/v1/agent/self")
        .json()
        .expect("the leader's own state");
    own["Stats"]["raft"]["term"]
        .as_str()
        .and_then(|term| term.parse().ok())
        .expect("a term")
}

/// Measures the latency of the slowest client, the number of successful responses, and the number
/// of elections meanwhile.
pub fn rows(runtime: &Runtime, table: &mut Table, datacenter: &Datacenter) {
    let services = setting("SERVICES", 5_000);
    let instances = services * 3;
    let nodes = (instances / 75).max(1);
    runtime.block_on(put_all(datacenter.leader().http, 64, instances, move |n| {
        let body = json!({
            "Node": format!("node-{}", n % nodes), "Address": format!("10.{}.{}.1", n % nodes / 250, n % nodes % 250),
            "SkipNodeUpdate": n >= nodes,
            "Service": {"ID": format!("s-{n}"), "Service": format!("service-{}", n % services), "Port": 1 + n % 60_000, "Tags": ["v1"]},
            "Check": {"CheckID": format!("c-{n}"), "Name": "alive", "Status": "passing", "ServiceID": format!("s-{n}")},
        });
        ("/v1/catalog/register".to_owned(), body.to_string().into_bytes())
    }));
    let port = datacenter.agent().http;

    for path in PATHS {
        let before = term(datacenter);
        let (_, times) = runtime.block_on(at_once(CLIENTS, |_| async move {
            let mut conn = Conn::open(port).await.expect("a connection");
            let began = Instant::now();
            let answer = conn.call("GET", path, b"").await;
            let answered = answer.is_ok_and(|answer| answer.code == 200);
            answered
                .then(|| began.elapsed().as_secs_f64())
                .into_iter()
                .collect()
        }));
        let row = format!("{CLIENTS} times {path} of {services} services at once");
        table.add(
            &format!("{row}: answered"),
            "",
            true,
            datacenter.kind(),
            times.len() as f64,
        );
        if !times.is_empty() {
            table.add(
                &format!("{row}: the last"),
                "s",
                false,
                datacenter.kind(),
                quantile(&times, 1.0),
            );
        }
        table.add(
            &format!("{row}: elections"),
            "",
            false,
            datacenter.kind(),
            term(datacenter) - before,
        );
    }
}
