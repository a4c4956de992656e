//! Services of another datacenter that come and go, as preview environments do.

use causeway_testkit::deployment::{Deployment, Machine};
use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use serde_json::json;

/// The most operations of one transaction.
const BATCH: usize = 50;

/// The sum of a metric's series on some machines.
fn total(machines: &[&Machine], token: &str, metric: &str) -> Result<f64, String> {
    let mut sum = 0.0;
    for machine in machines {
        let text = machine
            .get("/v1/agent/metrics?format=prometheus", token)
            .ok()?
            .text();
        let series = text
            .lines()
            .filter(|line| line.split([' ', '{']).next() == Some(metric));
        sum += series
            .filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok())
            .sum::<f64>();
    }
    Ok(sum)
}

/// Lets services come and go in dc2, each after a lookup by DNS in dc1.
fn come_and_go(rounds: usize, at_once: usize) {
    let deployment = Deployment::start("churn");
    let (caller, owner) = (deployment.agent("dc1"), deployment.agent("dc2"));
    let token = deployment.token("dc1");
    let put = |path, body: serde_json::Value| {
        wait(path, TEST_TIMEOUT, || {
            owner.put(path, &token, &body.to_string()).ok()
        });
    };
    let views = || total(&deployment.servers("dc1"), &token, "causeway_gateway_views");
    let await_views = |is_expected: &dyn Fn(f64) -> bool| {
        wait("the gateways' views", TEST_TIMEOUT, || {
            let count = views()?;
            is_expected(count)
                .then_some(())
                .ok_or(format!("{count} views"))
        });
    };

    for round in 0..rounds {
        let node = format!("previews-{round}");
        put(
            "/v1/catalog/register",
            json!({"Node": node, "Address": "192.0.2.1"}),
        );
        let names = Vec::from_iter((0..at_once).map(|number| format!("preview-{round}-{number}")));
        for batch in names.chunks(BATCH) {
            let set = |name| json!({"Service": {"Verb": "set", "Node": node, "Service": {"ID": name, "Service": name, "Port": 18080}}});
            put("/v1/txn", batch.iter().map(set).collect());
        }
        for name in &names {
            let name = format!("{name}.service.dc2.consul");
            let address = wait(&name, TEST_TIMEOUT, || caller.resolve(&name));
            assert!(address.ip().is_loopback(), "{name} has no virtual address");
        }
        await_views(&|count| count >= at_once as f64);
        put("/v1/catalog/deregister", json!({"Node": node}));
        println!("{} services have come and gone", (round + 1) * at_once);
    }
    // The lists of names and the deployment's own services remain.
    await_views(&|count| count < 20.0);
    wait("a connection", TEST_TIMEOUT, || {
        caller.connect("web.service.dc2.consul")
    });
}

#[test]
fn deleted_services_give_up_their_views() {
    come_and_go(2, BATCH);
}

/// That is more than the views that one datacenter may follow, and than the names of one agent.
#[test]
#[ignore = "on request: .ci/nightly company"]
fn a_gateway_that_has_seen_twenty_thousand_services_answers_for_a_new_one() {
    come_and_go(41, 500);
}
