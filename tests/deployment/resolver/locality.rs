//! `PrioritizeByLocality` keeps lookups in the zone of the agent that is asked.

use causeway_testkit::deployment::{Deployment, Machine, Options, printed};
use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use hickory_proto::rr::RecordType;
use serde_json::json;

use super::{register, set_status, write_resolver};

#[test]
fn dns_and_passing_lists_stay_in_the_zone_while_it_is_healthy() {
    let prepare = |machine: &Machine| {
        machine.write_config(
            "zone.json",
            &json!({ "locality": { "region": "eu", "zone": "a" } }),
        );
    };
    let deployment = Deployment::start_with(
        "locality",
        &Options {
            prepare: &prepare,
            ..Options::default()
        },
    );
    let agent = deployment.agent("dc2");
    // The first instance has the locality of its node.
    let localities = [
        json!(null),
        json!({ "Region": "eu", "Zone": "b" }),
        json!({ "Region": "us", "Zone": "a" }),
    ];
    for (number, locality) in (1..).zip(localities) {
        let fields = json!({ "ID": format!("db-{number}"), "Address": format!("192.0.2.{number}"), "Locality": locality });
        register(&deployment, agent, "db", "passing", fields);
    }

    let await_numbers = |name: &str, query: &str, expected: &[u8]| {
        wait(
            &format!("{name} and {query} to have {expected:?}"),
            TEST_TIMEOUT,
            || {
                let records = format!("{:?}", agent.dig(name, RecordType::A)?.answers);
                let list = agent
                    .get(&format!("/v1/health/service/db?{query}"), "")
                    .ok()?
                    .text();
                for text in [records, list] {
                    let found =
                        (1..=3).filter(|number| text.contains(&format!("192.0.2.{number}")));
                    if !found.eq(expected.iter().copied()) {
                        return Err(text);
                    }
                }
                Ok(())
            },
        );
    };
    await_numbers("db.service.consul", "passing", &[1, 2, 3]);
    let path = "/v1/health/service/db?passing";
    let index = agent.get(path, "").index();
    write_resolver(
        &deployment,
        json!({ "Name": "db", "PrioritizeByLocality": { "Mode": "failover" } }),
    );
    let changed = agent.get(&format!("{path}&index={index}&wait=2m"), "");
    assert_ne!(changed.index(), index, "a watcher must notice the rule");
    await_numbers("db.service.consul", "passing", &[1]);
    await_numbers("db.service.dc2.consul", "", &[1, 2, 3]);
    let explanation =
        printed(&agent.cli_as(&deployment.token("dc2"), &["resolve", "db.service.consul"]));
    assert!(explanation.contains("the zone \"a\""), "{explanation}");

    for (id, status, expected) in [
        ("db-1", "fail", 2),
        ("db-2", "fail", 3),
        ("db-1", "pass", 1),
    ] {
        set_status(&deployment, agent, id, status);
        await_numbers("db.service.consul", "passing", &[expected]);
    }
}
