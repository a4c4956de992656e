//! Moving from Consul never destroys data or widens permissions.

mod check;
mod member;
mod mock_consul;
mod takeover;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use causeway_testkit::deployment::{Deployment, printed};
use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use serde_json::{Value, json};

use self::mock_consul::{BUILT_IN, MANAGEMENT, MockConsul};

fn secret(number: u8) -> String {
    format!("5ec2e700-0000-4000-8000-0000000000{number:02}")
}

fn add_policy(consul: &MockConsul, name: &str, rules: &str) {
    let id = format!("id-of-{}", name.replace('/', "-"));
    consul.add(
        "/v1/acl/policies",
        &format!("/v1/acl/policy/{id}"),
        json!({"ID": id, "Name": name, "Rules": rules}),
    );
}

fn add_token(consul: &MockConsul, number: u8, mut token: Value) {
    let accessor = format!("acce5500-0000-4000-8000-0000000000{number:02}");
    (token["AccessorID"], token["SecretID"]) = (json!(accessor), json!(secret(number)));
    consul.add(
        "/v1/acl/tokens",
        &format!("/v1/acl/token/{accessor}"),
        token,
    );
}

fn key(name: &str, value: &str) -> Value {
    json!({"Key": name, "Value": STANDARD.encode(value), "Flags": 0, "ModifyIndex": 7})
}

/// Imports into dc3 with the token of dc1, and returns the exit code and the output.
fn import(deployment: &Deployment, consul: &MockConsul, flags: &[&str]) -> (Option<i32>, String) {
    let arguments = [
        &[
            "import",
            "-from",
            consul.url.as_str(),
            "-other-token",
            "any",
        ],
        flags,
    ]
    .concat();
    let output = deployment
        .server("dc3")
        .cli_as(&deployment.token("dc1"), &arguments);
    (output.status.code(), printed(&output))
}

#[test]
fn a_move_from_consul_loses_nothing_and_stays_in_its_datacenter() {
    let deployment = Deployment::start("import");
    let consul = MockConsul::start(deployment.server("dc3"), "dc3");

    a_recent_consul_is_copied_with_permissions_for_dc3_alone(&deployment, &consul);
    a_filtered_list_stops_the_import(&deployment, &consul);
    writes_of_switched_machines_stay(&deployment, &consul);
    the_policies_and_the_anonymous_token_of_the_federation_stay(&deployment, &consul);
    takeover::registrations_are_taken_over_with_their_tokens(&deployment);
}

fn a_recent_consul_is_copied_with_permissions_for_dc3_alone(
    deployment: &Deployment,
    consul: &MockConsul,
) {
    add_policy(
        consul,
        "team/app",
        r#"key_prefix "app/" { policy = "read" }"#,
    );
    add_token(
        consul,
        1,
        json!({"Policies": [{"ID": "id-of-team-app", "Name": "team/app"}]}),
    );
    add_token(
        consul,
        2,
        json!({"Policies": [{"ID": MANAGEMENT, "Name": "global-management"}]}),
    );
    add_token(
        consul,
        3,
        json!({"Policies": [{"ID": BUILT_IN, "Name": "builtin/global-read-only"}]}),
    );
    add_token(
        consul,
        4,
        json!({"Legacy": true, "Rules": r#"{"key": {"app/": {"policy": "read"}}}"#}),
    );
    add_token(
        consul,
        5,
        json!({"Local": true, "Policies": [{"ID": "id-of-team-app", "Name": "team/app"}]}),
    );
    let mut leader = key("app/leader", "me");
    leader["Session"] = json!("s");
    consul.set(
        "/v1/kv/",
        json!([
            key("app/version", "1"),
            key("app/old", "1"),
            key("app/done", "1"),
            leader
        ]),
    );
    consul.set(
        "/v1/session/list",
        json!([{"ID": "s", "Behavior": "delete"}]),
    );
    let resolver = json!({"Kind": "service-resolver", "Name": "db", "Hash": 81, "Partition": "default", "Failover": {"*": {"Datacenters": ["dc1"]}}});
    consul.set("/v1/config/service-resolver", json!([resolver]));
    let management = deployment.token("dc1");
    assert_eq!(
        deployment
            .server("dc2")
            .put("/v1/kv/app/version", &management, "of dc2")
            .code,
        200
    );

    for flags in [&[][..], &["-diff"]] {
        let (code, output) = import(deployment, consul, flags);
        assert_eq!(code, Some(0), "{output}");
    }

    let dc3 = deployment.server("dc3");
    assert_eq!(
        dc3.get("/v1/kv/app/?keys", &management).json(),
        Ok(json!(["app/done", "app/old", "app/version"]))
    );
    assert!(!dc3.run(&["kv", "export"]).contains("causeway/import"));
    assert_eq!(
        dc3.get("/v1/config/service-resolver/db", &management).code,
        200
    );
    assert_eq!(
        dc3.get("/v1/acl/policy/name/builtin/global-read-only", &management)
            .json()
            .unwrap()["ID"],
        BUILT_IN
    );
    for token in (1..=5).map(secret) {
        assert_eq!(
            dc3.get("/v1/kv/app/version?raw", &token).text(),
            "1",
            "{token}"
        );
        assert_eq!(
            dc3.get("/v1/kv/app/version?dc=dc2", &token).code,
            403,
            "{token}"
        );
    }
}

fn a_filtered_list_stops_the_import(deployment: &Deployment, consul: &MockConsul) {
    consul.set("/v1/kv/", json!([key("app/version", "2")]));
    consul.filter("/v1/catalog/nodes");
    let (code, output) = import(deployment, consul, &["-delete"]);
    assert!(
        code == Some(1) && output.contains("hides part of /v1/catalog/nodes"),
        "{code:?} {output}"
    );
    assert_eq!(
        deployment.server("dc3").run(&["kv", "get", "app/version"]),
        "1\n"
    );
    consul.filter("");
}

fn writes_of_switched_machines_stay(deployment: &Deployment, consul: &MockConsul) {
    let dc3 = deployment.server("dc3");
    dc3.run(&["kv", "put", "app/version", "3"]);
    dc3.run(&["kv", "put", "app/orders/1002", "paid"]);
    dc3.run(&["kv", "delete", "app/done"]);
    consul.set(
        "/v1/kv/",
        json!([
            key("app/version", "2"),
            key("app/done", "1"),
            key("app/new", "1")
        ]),
    );
    consul.set(
        "/v1/catalog/nodes",
        json!([{"Node": "dc3-agent", "Address": "192.0.2.9"}]),
    );
    let keys = || dc3.run(&["kv", "get", "-recurse", "app/"]);

    let (code, output) = import(deployment, consul, &["-delete"]);
    assert_eq!(code, Some(1), "{output}");
    for name in [
        "keys: app/version",
        "keys: app/orders/1002",
        "keys: app/done",
        "external services: dc3-agent",
    ] {
        assert!(
            output.contains(&format!("{name}: conflict")),
            "{name}: {output}"
        );
    }
    assert_eq!(keys(), "app/new:1\napp/orders/1002:paid\napp/version:3\n");

    consul.set("/v1/catalog/nodes", json!([]));
    let (code, output) = import(deployment, consul, &["-delete", "-overwrite"]);
    assert_eq!(code, Some(0), "{output}");
    assert_eq!(keys(), "app/done:1\napp/new:1\napp/version:2\n");
}

fn the_policies_and_the_anonymous_token_of_the_federation_stay(
    deployment: &Deployment,
    consul: &MockConsul,
) {
    let (dc1, management) = (deployment.server("dc1"), deployment.token("dc1"));
    let anonymous = format!("/v1/acl/token/{BUILT_IN}");
    let shared = || {
        ["/v1/acl/policy/name/dns", &anonymous]
            .map(|path| dc1.get(path, &management).json().unwrap())
    };
    let before = shared();
    add_policy(consul, "DNS", r#"key_prefix "" { policy = "read" }"#);
    add_token(
        consul,
        6,
        json!({"Policies": [{"ID": "id-of-DNS", "Name": "DNS"}]}),
    );
    let links = json!([{"ID": "id-of-team-app", "Name": "team/app"}]);
    consul.add(
        "/v1/acl/tokens",
        &anonymous,
        json!({"AccessorID": BUILT_IN, "SecretID": "anonymous", "Policies": links}),
    );

    // Both ends have an equal role, whose policy differs.
    dc1.run(&[
        "acl",
        "policy",
        "create",
        "-name",
        "ops",
        "-rules",
        r#"key_prefix "" { policy = "write" }"#,
    ]);
    dc1.run(&[
        "acl",
        "role",
        "create",
        "-name",
        "ops",
        "-policy-name",
        "ops",
    ]);
    wait("dc3 to know the role", TEST_TIMEOUT, || {
        deployment
            .server("dc3")
            .get("/v1/acl/role/name/ops", &management)
            .ok()
    });
    add_policy(consul, "ops", r#"key_prefix "" { policy = "read" }"#);
    let role = json!({"ID": "id-of-role", "Name": "ops", "Policies": [{"ID": "id-of-ops", "Name": "ops"}]});
    consul.set("/v1/acl/roles", json!([role]));
    add_token(
        consul,
        7,
        json!({"Roles": [{"ID": "id-of-role", "Name": "ops"}]}),
    );

    let (code, output) = import(deployment, consul, &["-overwrite"]);
    assert!(
        code == Some(1)
            && output.contains("DNS: conflict")
            && output.contains("anonymous token has"),
        "{code:?} {output}"
    );
    assert_eq!(shared(), before);
    assert_eq!(
        dc1.get("/v1/acl/token/self", &secret(6)).code,
        403,
        "it would have the federation's policy"
    );
    assert_eq!(
        dc1.get("/v1/acl/token/self", &secret(7)).code,
        403,
        "it would have it through the role"
    );

    consul.set("/v1/acl/roles", json!([]));

    // With the flag, the anonymous token gains permissions in dc3 and loses none.
    consul.set(
        "/v1/acl/policies",
        json!([{"ID": "id-of-team-app", "Name": "team/app"}]),
    );
    consul.set(
        "/v1/acl/tokens",
        json!([{"AccessorID": BUILT_IN, "Policies": links}]),
    );
    let (code, output) = import(deployment, consul, &["-overwrite-shared", "-delete"]);
    assert_eq!(code, Some(0), "{output}");
    wait("dc3 to answer without a token", TEST_TIMEOUT, || {
        deployment.server("dc3").get("/v1/kv/app/version", "").ok()
    });
    assert_eq!(
        deployment.server("dc2").get("/v1/kv/app/version", "").code,
        403
    );
    assert_eq!(
        dc1.get("/v1/catalog/service/web", "")
            .json()
            .unwrap()
            .as_array()
            .map(Vec::len),
        Some(1)
    );
    assert_eq!(
        dc1.get("/v1/acl/token/self", &secret(1)).code,
        403,
        "a token that Consul deleted is deleted"
    );
    assert_eq!(
        dc1.get("/v1/acl/token/self", &deployment.token("dc3")).code,
        200
    );
}
