//! Failover of a service name to the other datacenter, when the last local instance fails.

use std::time::Instant;

use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use causeway_testkit::table::Table;
use hickory_proto::rr::RecordType;
use serde_json::json;

use crate::subject::Subject;

pub fn rows(table: &mut Table, subject: &Subject, rounds: usize) {
    let here = subject.agent("dc1");
    for (dc, port) in [("dc1", 81), ("dc2", 82)] {
        let service =
            json!({"Name": "plain", "Port": port, "Check": {"TTL": "1h", "Status": "passing"}});
        subject
            .agent(dc)
            .put("/v1/agent/service/register", &service.to_string())
            .ok()
            .unwrap();
    }
    let entry = json!({
        "Kind": "service-resolver", "Name": "plain", "Failover": {"*": {"Datacenters": ["dc2"]}}, "Hysteresis": "0s",
    });
    here.put("/v1/config", &entry.to_string()).ok().unwrap();
    let answers = |port: u16| {
        wait(
            &format!("the instance at port {port}"),
            TEST_TIMEOUT,
            || match here.dig("plain.service.consul.", RecordType::SRV)?.ports() {
                ports if ports == [port] => Ok(()),
                ports => Err(format!("{ports:?}")),
            },
        );
    };

    for _ in 0..rounds {
        here.put("/v1/agent/check/pass/service:plain", "")
            .ok()
            .unwrap();
        answers(81);
        let began = Instant::now();
        here.put("/v1/agent/check/fail/service:plain", "")
            .ok()
            .unwrap();
        answers(82);
        let took = began.elapsed().as_secs_f64();
        table.add(
            "the last local instance fails: the other datacenter's, goal 2",
            "s",
            false,
            "causeway",
            took,
        );
    }
}
