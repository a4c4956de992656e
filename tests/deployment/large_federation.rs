//! A federation that opens links on demand: a hub with three gateways behind one address, and 21
//! spokes that only dial out.

use causeway_testkit::deployment::{
    Deployment, Machine, Options, PUBLIC, Uplink, printed, succeeded,
};
use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use serde_json::json;

use crate::manual::private;

const DATACENTERS: u8 = 22;

fn start(name: &str) -> Deployment {
    let mut deployment = Deployment::empty(name);
    deployment.add_datacenter("dc1", &private(1, 3), &Uplink::Forwarded(private(1, 3)));
    let mut command = format!(
        "causeway federation create -dial-out -public dc1={PUBLIC} dc1=10.1.0.1,10.1.0.2,10.1.0.3"
    );
    for n in 2..=DATACENTERS {
        deployment.add_datacenter(&format!("dc{n}"), &private(n, 1), &Uplink::DialsOut);
        command.push_str(&format!(" dc{n}=10.{n}.0.1"));
    }
    deployment.create(&command, &Options::default());
    deployment.publish();
    deployment
}

fn links_in_use(machine: &Machine, token: &str) -> Result<usize, String> {
    let text = machine
        .get("/v1/agent/metrics?format=prometheus", token)
        .ok()?
        .text();
    text.lines()
        .find_map(|line| {
            line.strip_prefix("causeway_gateway_links_in_use ")?
                .parse()
                .ok()
        })
        .ok_or(format!("{} does not have the metric", machine.name))
}

fn connects(caller: &Machine, name: &str, expected: &str) {
    wait(
        &format!("{name} to lead to {expected}"),
        TEST_TIMEOUT,
        || {
            let found = caller.connect(name)?;
            (found == expected).then_some(()).ok_or(found)
        },
    );
}

/// Starts the replication of a key to a spoke, and waits for the copy.
fn replicate_key(deployment: &Deployment, spoke: &Machine, token: &str) {
    wait("a write", TEST_TIMEOUT, || {
        deployment
            .server("dc1")
            .put("/v1/kv/shared/a", token, "v")
            .ok()
    });
    spoke.write_config(
        "keys.json",
        &json!({"kv_replication": {"from": "dc1", "prefix": "shared/", "token": token}}),
    );
    wait("a reload", TEST_TIMEOUT, || {
        spoke.put("/v1/agent/reload", token, "").ok()
    });
    wait("the copy", TEST_TIMEOUT, || {
        spoke.get("/v1/kv/shared/a", token).ok()
    });
}

#[test]
#[ignore = "needs root"]
fn spokes_fail_over_to_each_other_and_unused_ones_stay_idle() {
    let deployment = start("large");
    let token = &deployment.token("dc1");
    let unused = deployment.server("dc22");
    replicate_key(&deployment, unused, token);

    for datacenter in ["dc5", "dc6", "dc7"] {
        deployment.start_agent(datacenter, &Options::default());
    }
    let resolver = json!({"Kind": "service-resolver", "Name": "web", "Failover": {"*": {"Datacenters": ["dc6", "dc7"]}}});
    let query = json!({"Name": "any-web", "Service": {"Service": "web", "Failover": {"Datacenters": ["dc7"]}}});
    let hub = deployment.server("dc1");
    wait("a resolver", TEST_TIMEOUT, || {
        hub.put("/v1/config", token, &resolver.to_string()).ok()
    });
    hub.http("POST", "/v1/query", token, &query.to_string())
        .ok()
        .unwrap();

    let caller = deployment.agent("dc5");
    connects(caller, "web.service.consul", "dc5-agent");
    caller.set_healthy("web", false);
    connects(caller, "web.service.consul", "dc6-agent");
    connects(caller, "any-web.query.consul", "dc7-agent");
    wait("dc5 to use a link", TEST_TIMEOUT, || {
        let in_use = links_in_use(deployment.server("dc5"), token)?;
        (in_use > 0).then_some(()).ok_or("all are idle".to_owned())
    });

    // Only a holder of the CA key asks all datacenters whether they have it.
    for (examiner, expected) in [
        ("dc10", "run the doctor there"),
        ("dc1", "only dc1 has the CA key"),
    ] {
        wait(expected, TEST_TIMEOUT, || {
            let report =
                printed(
                    &deployment
                        .server(examiner)
                        .cli(&["federation", "doctor", "dc1"]),
                );
            report.contains(expected).then_some(()).ok_or(report)
        });
    }

    // After a promotion, the primary and the other datacenters keep checking on each other.
    wait("a promotion", TEST_TIMEOUT, || {
        succeeded(&hub.cli(&["federation", "promote", "dc2"]))
    });

    deployment.cut("dc6");
    connects(caller, "web.service.consul", "dc7-agent");
    deployment.heal("dc6");
    hub.kill();
    connects(caller, "web.service.dc6.consul", "dc6-agent");
    hub.start();

    wait("dc22 to follow the new primary", TEST_TIMEOUT, || {
        let status = unused.get("/v1/acl/replication", token).json()?;
        let follows = status["SourceDatacenter"] == "dc2" && status["Running"] == true;
        follows.then_some(()).ok_or(status.to_string())
    });
    wait("the links of dc22 to become idle", TEST_TIMEOUT, || {
        let in_use = links_in_use(unused, token)?;
        (in_use == 0)
            .then_some(())
            .ok_or(format!("{in_use} are in use"))
    });
}
