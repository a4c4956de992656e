//! Subsets, redirects and failover to other services, and the command that explains them.

use std::net::Ipv4Addr;

use causeway_testkit::deployment::{Deployment, printed};
use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use causeway_testkit::manual::code_block;
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use serde_json::json;

use super::{Responder, ask_by_tcp, await_instance, register, set_status, write_resolver};

/// Starts `shop` in versions 1 and 2, and `sorry`, on the agent of dc2.
fn populate(deployment: &Deployment) -> Vec<Responder> {
    let machine = deployment.agent("dc2");
    let start = |(service, id, host): (&str, &str, u8)| {
        let address = Ipv4Addr::new(127, 0, 0, host);
        let fields = json!({"ID": id, "Address": address, "Tags": [id], "Meta": {"version": id.trim_start_matches('v')}});
        register(deployment, machine, service, "passing", fields);
        Responder::start(machine, address, id)
    };
    [
        ("shop", "v1", 11),
        ("shop", "v2", 12),
        ("sorry", "sorry", 13),
    ]
    .map(start)
    .into()
}

#[test]
#[ignore = "needs root"]
fn names_and_watchers_follow_subsets_redirects_and_other_services() {
    let deployment = super::start("routing");
    let _responders = populate(&deployment);
    let caller = deployment.agent("dc3");
    let operator = deployment.server("dc3");
    let example = &code_block("resolver-subsets");
    std::fs::write(operator.home.join("shop.hcl"), example).unwrap();
    let written = operator.cli_as(&deployment.token("dc1"), &["config", "write", "shop.hcl"]);
    assert!(
        written.status.success() && written.stderr.is_empty(),
        "{}",
        printed(&written)
    );
    write_resolver(
        &deployment,
        json!({"Name": "store", "Redirect": {"Service": "shop", "Datacenter": "dc2"}}),
    );

    await_instance(caller, "v2.subset.shop.service.dc2.consul", "v2");
    let address = await_instance(caller, "store.service.consul", "v1");
    let ids = |path: &str| {
        let answer = caller.get(path, "");
        let list = answer.json().unwrap();
        let ids: Vec<&str> = list
            .as_array()
            .unwrap()
            .iter()
            .map(|entry| entry["Service"]["ID"].as_str().unwrap())
            .collect();
        (ids.join(" "), answer.index())
    };
    let (listed, index) = ids("/v1/health/service/store?passing");
    assert_eq!(listed, "v1");
    assert_eq!(ids("/v1/health/service/shop?dc=dc2&subset=*").0, "v1 v2");

    // A watcher and a program that has kept the address both follow a new default.
    std::thread::scope(|scope| {
        let watcher = scope.spawn(|| {
            ids(&format!(
                "/v1/health/service/store?passing&index={index}&wait=50s"
            ))
        });
        let mut entry = deployment
            .server("dc1")
            .get("/v1/config/service-resolver/shop", &deployment.token("dc1"))
            .json()
            .unwrap();
        entry["DefaultSubset"] = "v2".into();
        write_resolver(&deployment, entry);
        let (listed, next_index) = watcher.join().unwrap();
        assert_eq!(listed, "v2");
        assert!(next_index > index, "some clients wait for a higher index");
    });
    assert_eq!(ask_by_tcp(caller, address).unwrap(), "v2");

    set_status(&deployment, deployment.agent("dc2"), "v2", "fail");
    await_instance(caller, "store.service.consul", "v1");
    set_status(&deployment, deployment.agent("dc2"), "v1", "fail");
    let address = await_instance(caller, "store.service.consul", "sorry");
    assert_eq!(ids("/v1/health/service/store?passing").0, "sorry");

    let explained = caller.cli_as(
        &deployment.token("dc1"),
        &["resolve", "store.service.consul"],
    );
    let text = printed(&explained);
    assert!(explained.status.success(), "{text}");
    for part in [
        "redirected to shop in dc2",
        "shop (subset v2) in dc2, current: 0 of 2",
        "its check \"service:v2\" is critical",
        "does not match the filter Service.Meta.version == 2",
        "=> sorry in dc2",
        &format!("gets {address}, which leads through the gateways"),
    ] {
        assert!(text.contains(part), "{part:?} is not in:\n{text}");
    }
    let token = deployment.create_token(r#"operator = "read" service_prefix "s" { policy = "read" } service "sorry" { policy = "deny" }"#);
    let refused = printed(&caller.cli_as(&token.secret, &["resolve", "store"]));
    assert!(refused.contains("service:read on \"sorry\""), "{refused}");
    let token =
        deployment.create_token(r#"operator = "read" service_prefix "" { policy = "read" }"#);
    let explain = |query: &str| {
        caller.get(
            &format!("/v1/internal/resolve/shop?dc=dc2{query}"),
            &token.secret,
        )
    };
    wait("the new token", TEST_TIMEOUT, || explain("").ok());
    let refused = explain("&filter=Node.Node+matches+a").text();
    assert!(refused.contains("node:read on all nodes"), "{refused}");

    write_resolver(
        &deployment,
        json!({"Name": "shop", "Redirect": {"Service": "store"}}),
    );
    wait("the loop to be reported", TEST_TIMEOUT, || {
        match caller.dig("store.service.consul", RecordType::A)?.code {
            ResponseCode::ServFail => Ok(()),
            code => Err(code.to_string()),
        }
    });
    assert!(
        caller
            .get("/v1/health/service/store", "")
            .text()
            .contains("form a loop")
    );

    let explained = caller.cli_as(&deployment.token("dc1"), &["resolve", "store"]);
    assert_eq!(explained.status.code(), Some(2), "{}", printed(&explained));
    let ignored = caller.get("/v1/catalog/service/shop?subset=v1", "").text();
    assert!(ignored.contains("does not know it"), "{ignored}");

    // An index from the time of the redirect must not make a watcher miss the redirect's end.
    write_resolver(&deployment, json!({"Name": "store"}));
    wait("the end of the redirect", TEST_TIMEOUT, || {
        caller.get("/v1/health/service/store", "").ok()
    });
    let (listed, next_index) = ids(&format!("/v1/health/service/store?index={index}&wait=10m"));
    assert!(
        listed.is_empty() && next_index > index,
        "{listed} at {next_index}"
    );
}
