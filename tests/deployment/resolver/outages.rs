//! Watches and lookups keep their answers while a datacenter, or the agent's own servers, are down.

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use causeway_testkit::company::READS_CATALOG;
use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use hickory_proto::rr::RecordType;
use serde_json::json;

use super::callers::{rows, until};
use super::own_tokens::Stage;
use super::write_resolver;

const BILLING: &str = "health/service/Billing?passing";
const IDLE: [&str; 2] = [
    "health/service/idle?dc=dc2&stale",
    "catalog/service/idle?dc=dc2&stale",
];
const CACHED_NAMES: &str = "catalog/services?dc=dc2&cached";

/// The number of instances that a blocking query returns, with the index of a read before it.
fn watch(stage: &Stage, path: &str, token: &str) -> Result<usize, String> {
    let index = stage.get(path, token).ok()?.index();
    let list = stage.get(&format!("{path}&index={index}&wait=100ms"), token);
    Ok(list.json()?.as_array().unwrap().len())
}

fn a_watch_whose_token_hides_the_fallback_gets_an_empty_list(stage: &Stage) {
    let policy = json!({"Name": "here", "Rules": READS_CATALOG, "Datacenters": ["dc1"]});
    stage.write("dc1", "/v1/acl/policy", &policy);
    let anonymous = "/v1/acl/token/00000000-0000-0000-0000-000000000002";
    stage.write("dc1", anonymous, &json!({"Policies": [{"Name": "here"}]}));
    stage.set("dc1", "late", "critical");
    until(2, || watch(stage, "health/service/late?stale", ""));
    let path = "health/service/late?passing";
    assert_eq!(watch(stage, path, ""), Ok(0));

    stage.set("dc2", "late", "passing");
    until(2, || watch(stage, path, &stage.dns.secret));
    for _ in 0..5 {
        assert_eq!(watch(stage, path, ""), Ok(0));
    }
}

fn every_index_has_at_most_14_digits(stage: &Stage) {
    let token = &stage.dns.secret;
    // Each change of the rules begins a new turn.
    for seconds in 0..70 {
        let entry = json!({"Name": "alias", "Listed": true, "Hysteresis": format!("{seconds}s"),
            "Failover": {"*": {"Service": "db"}}});
        write_resolver(&stage.deployment, entry);
        let names = "catalog/services?index=1";
        wait("the alias", TEST_TIMEOUT, || {
            let list = stage.get(names, token).json()?;
            list.get("alias").map(drop).ok_or(list.to_string())
        });
    }
    let management = stage.deployment.token("dc1");
    let agent = stage.deployment.agent("dc1");
    agent
        .put("/v1/event/fire/deploy", &management, "")
        .ok()
        .unwrap();
    for path in [
        "catalog/services?",
        "health/service/alias?passing",
        "event/list?",
    ] {
        let index = stage.get(path, &management).index();
        assert!(index < 100_000_000_000_000, "{path}: {index}");
        // Release 0.6.0 sent longer ones, and Lua rounds them.
        for held in ["181419418583052", "1.8141941858305e%2B14"] {
            let answer = stage.get(&format!("{path}&index={held}&wait=10m"), &management);
            assert!(answer.ok().unwrap().index() < 100_000_000_000_000);
        }
    }
}

fn lists_db(stage: &Stage) -> Result<bool, String> {
    let names = stage.get(CACHED_NAMES, &stage.dns.secret).json()?;
    Ok(names.get("db").is_some())
}

fn export(stage: &Stage, services: &[&str]) {
    let server = stage.deployment.server("dc2");
    let exports = json!({"exports": [{"to": "*", "services": services}]});
    server.write_config("exports.json", &exports);
    server.run(&["reload"]);
}

fn a_cached_list_follows_the_exports(stage: &Stage) {
    let sees_db = || {
        let names = stage.get("catalog/services?dc=dc2", &stage.dns.secret);
        Ok(names.json()?.get("db").is_some())
    };
    until(true, || lists_db(stage));
    for _ in 0..3 {
        for (services, is_listed) in [(&["Billing"][..], false), (&["*"], true)] {
            export(stage, services);
            until(is_listed, sees_db);
            // The cache refreshes an unchanged list after 30 seconds, which must not be needed.
            wait("the cached list", Duration::from_secs(25), || {
                (lists_db(stage)? == is_listed)
                    .then_some(())
                    .ok_or_else(String::new)
            });
        }
    }
}

fn rules_apply_to_the_registered_name_during_an_outage(stage: &Stage) {
    let token = |rule: &str| {
        let rules = format!(r#"node_prefix "" {{ policy = "read" }} {rule}"#);
        stage.deployment.create_token(&rules).secret
    };
    let ids = |token: &str| rows(&stage.get(BILLING, token));
    until("Billing-a-dc2 Billing-b-dc2", || ids(&stage.dns.secret));
    let allowed = token(r#"service "Billing" { policy = "read" }"#);
    until("Billing-a-dc2 Billing-b-dc2", || ids(&allowed));
    for rule in [
        r#"service_prefix "" { policy = "read" } service "Billing" { policy = "deny" }"#,
        r#"service "billing" { policy = "read" }"#,
    ] {
        let denied = token(rule);
        until("", || ids(&denied));
        assert_eq!(watch(stage, BILLING, &denied), Ok(0), "{rule}");
    }
}

fn a_service_without_instances_can_be_watched_during_an_outage(stage: &Stage) {
    for path in IDLE {
        until(0, || watch(stage, path, &stage.dns.secret));
        for _ in 0..20 {
            assert_eq!(watch(stage, path, &stage.dns.secret), Ok(0), "{path}");
        }
    }
}

fn the_catalog_of_another_datacenter_can_be_watched_without_servers(stage: &Stage) {
    let path = "catalog/service/db?dc=dc2&stale";
    until(true, || {
        let error = stage.get("catalog/nodes", &stage.dns.secret).text();
        Ok(error.contains("No known Consul servers"))
    });
    until(2, || watch(stage, path, &stage.dns.secret));
}

fn dns_spreads_the_load_without_servers(stage: &Stage) {
    let agent = stage.deployment.agent("dc1");
    let first = || {
        let reply = agent.dig("db.service.dc2.consul", RecordType::SRV)?;
        Ok::<_, String>(reply.answers.first().ok_or("no record")?.to_string())
    };
    let firsts = BTreeSet::from_iter((0..40).map(|_| first().unwrap()));
    assert_eq!(firsts.len(), 2, "{firsts:?}");
}

#[test]
fn watches_and_lookups_go_on_through_outages() {
    let stage = Stage::start("outages");
    let mut failed = 0;
    // The steps share only the deployment, so each reports its own failure.
    let mut run = |steps: &[fn(&Stage)]| {
        for step in steps {
            failed += usize::from(catch_unwind(AssertUnwindSafe(|| step(&stage))).is_err());
        }
    };
    let (agent, token) = (stage.deployment.agent("dc1"), &stage.dns.secret);
    stage.set("dc2", "Billing", "passing");
    run(&[
        a_watch_whose_token_hides_the_fallback_gets_an_empty_list,
        every_index_has_at_most_14_digits,
        a_cached_list_follows_the_exports,
    ]);

    export(&stage, &["*"]);
    for name in ["billing.service.consul", "db.service.dc2.consul"] {
        until(2, || Ok(agent.dig(name, RecordType::SRV)?.answers.len()));
    }
    for path in IDLE {
        until(0, || watch(&stage, path, token));
    }
    stage.deployment.server("dc2").kill();
    until("a-dc2 b-dc2 view unreachable", || {
        Ok(stage.describe("health/service/db?dc=dc2&stale", token))
    });
    run(&[
        rules_apply_to_the_registered_name_during_an_outage,
        a_service_without_instances_can_be_watched_during_an_outage,
    ]);

    stage.deployment.server("dc1").kill();
    run(&[
        the_catalog_of_another_datacenter_can_be_watched_without_servers,
        dns_spreads_the_load_without_servers,
    ]);
    assert_eq!(failed, 0);
}
