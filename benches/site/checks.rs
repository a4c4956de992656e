//! Row 17b of the printed table: the cost of one change on an agent must not grow with its other
//! services.

use std::time::Duration;

use causeway_testkit::harness::wait;
use causeway_testkit::table::Table;
use causeway_testkit::usage;
use serde_json::json;
use tokio::runtime::Runtime;

use crate::subject::Datacenter;
use causeway_testkit::client::{Conn, put_all};

/// Changes of a check's status for one figure.
const CHANGES: usize = 500;

/// The agent's CPU time from a change of a check's status until the catalog has it, beside few
/// services and beside many.
pub fn rows(runtime: &Runtime, table: &mut Table, datacenter: &Datacenter) {
    let agent = datacenter.agent();
    let leader = datacenter.leader();
    let mut registered = 0;
    for services in [40, 4_000] {
        runtime.block_on(put_all(agent.http, 8, services - registered, move |n| {
            let body = json!({"Name": format!("s-{}", registered + n), "Check": {"TTL": "1h", "Status": "passing"}});
            ("/v1/agent/service/register".to_owned(), body.to_string().into_bytes())
        }));
        registered = services;
        wait(
            "all checks in the catalog",
            Duration::from_secs(300),
            || {
                let checks = leader
                    .get(&format!("/v1/health/node/{}", agent.name))
                    .json()?;
                let count = checks.as_array().map_or(0, Vec::len);
                if count > services {
                    Ok(())
                } else {
                    Err(format!("{count} checks"))
                }
            },
        );
        let ((), cpu) = usage::measured(&[agent.pid()], || {
            runtime.block_on(flap(agent.http, leader.http))
        });
        let row = format!("17b CPU of an agent with {services} services for a change of one check");
        table.add(
            &row,
            "ms",
            false,
            datacenter.kind(),
            cpu * 1e3 / CHANGES as f64,
        );
    }
}

async fn flap(agent: u16, leader: u16) {
    let mut writer = Conn::open(agent).await.expect("a connection");
    let mut reader = Conn::open(leader).await.expect("a connection");
    let path = "/v1/health/service/s-0";
    let mut index = reader
        .call("GET", path, b"")
        .await
        .expect("an answer")
        .index;
    for status in ["warn", "pass"].into_iter().cycle().take(CHANGES) {
        let written = writer
            .call("PUT", &format!("/v1/agent/check/{status}/service:s-0"), b"")
            .await;
        assert_eq!(written.expect("an answer").code, 200);
        let seen = reader
            .call("GET", &format!("{path}?index={index}&wait=60s"), b"")
            .await
            .expect("an answer")
            .index;
        assert_ne!(seen, index, "the change does not reach the catalog");
        index = seen;
    }
}
