//! Changes of ACLs during a move from the mock of Consul.

use serde_json::{Value, json};

use crate::machine::{Machine, column, until};
use crate::site::{APP, ROOT, Site, size};

pub(crate) fn secret(token: &Value) -> &str {
    token["SecretID"].as_str().unwrap()
}

/// Creates a token with the policy of programs.
pub(crate) fn create_token(at: &Machine, is_local: bool) -> Value {
    at.put(
        "/v1/acl/token",
        ROOT,
        &json!({"Local": is_local, "Policies": [{"Name": "app"}]}),
    )
}

/// Starts the move, and changes ACLs in Consul. It runs against the real Consul, too.
pub(crate) fn check_changes(site: &Site) {
    let (old, new) = (&site.old[0], &site.new[0]);
    let create = |kind: &str, body: &Value| old.put(&format!("/v1/acl/{kind}"), ROOT, body);
    let rules = json!({"Name": "keys", "Rules": r#"key_prefix "" { policy = "write" }"#});
    let link = json!({"Policies": [{"Name": "keys"}]});
    let policy = create("policy", &rules);
    let role = create(
        "role",
        &json!({"Name": "team", "Policies": [{"Name": "app"}]}),
    );
    let by_policy = create("token", &link);
    let by_role = create("token", &json!({"Roles": [{"Name": "team"}]}));
    let plain = create_token(old, false);
    site.step("start");

    for (kind, item, token) in [
        ("token", &plain, &plain),
        ("role", &role, &by_role),
        ("policy", &policy, &by_policy),
    ] {
        new.put("/v1/kv/any", secret(token), &"1");
        old.delete_acl(kind, ROOT, item);
        new.wait_until_denied(secret(token));
    }
    site.wait_for_good_status();

    // A new policy takes the name of the deleted one.
    create("policy", &rules);
    create(
        &format!("token/{}", by_policy["AccessorID"].as_str().unwrap()),
        &link,
    );
    old.put(
        "/v1/config",
        ROOT,
        &json!({"Kind": "service-resolver", "Name": "web"}),
    );
    old.http(
        "POST",
        "/v1/query",
        ROOT,
        r#"{"Name":"near","Service":{"Service":"web"}}"#,
    )
    .ok()
    .unwrap();
    for name in [
        "out of date: token",
        "policy keys",
        "service-resolver/web",
        "prepared query near",
    ] {
        site.wait_for_warning(name);
    }
    site.step("start");
    site.wait_for_good_status();
    new.put("/v1/kv/any", secret(&by_policy), &"1");

    // A policy stays while one of Causeway's own tokens has it.
    let user = new.put("/v1/acl/token", ROOT, &link);
    old.delete_acl("policy", ROOT, &old.get("/v1/acl/policy/name/keys", ROOT));
    site.wait_for_warning("still valid in Causeway: policy keys");
    new.delete_acl("token", ROOT, &user);
    new.wait_until_denied(secret(&by_policy));

    assert_eq!(new.http("GET", "/v1/kv/any", secret(&plain), "").code, 403);
}

#[test]
fn deletions_are_followed_and_other_changes_are_reported() {
    let site = Site::with_mock("move-follow", &size(1, 0));
    let (old, new) = (&site.old[0], &site.new[0]);
    let late = create_token(old, false);
    check_changes(&site);
    let own = create_token(new, false);

    for (code, body, warning) in [
        (403, "Permission denied", "Permission denied"),
        (404, "no route", "no route"),
        (200, "[]", "hides part of /v1/acl/tokens"),
    ] {
        site.mock().answer("GET /v1/acl/tokens", code, body);
        site.wait_for_warning(warning);
    }
    // Servers that were wiped have a complete list with a low index.
    site.mock().answer(
        "GET /v1/acl/tokens",
        200,
        r#"[{"AccessorID":"00000000-0000-0000-0000-000000000002"}]"#,
    );
    site.wait_for_warning("Consul has older data");
    site.mock().stop_answering();
    // The permission to write all keys does not decide which tokens are deleted.
    assert_eq!(
        new.http("PUT", "/v1/kv/causeway/import/manifest/9", APP, "")
            .code,
        403
    );

    let forged = json!([{"KV": {"Verb": "set", "Key": "causeway/import/manifest/9"}}]);
    assert!(
        new.http("PUT", "/v1/txn", APP, &forged.to_string())
            .text()
            .contains("acl:write")
    );

    site.step("finish");
    old.delete_acl("token", ROOT, &late);
    site.wait_for_warning("still valid in Causeway");
    for token in [&own, &late] {
        assert_eq!(new.http("GET", "/v1/kv/any", secret(token), "").code, 200);
    }
}

#[test]
fn the_old_replicas_of_a_secondary_bring_nothing_back() {
    let site = Site::in_federation("move-replica", &size(1, 0));
    let (old, new) = (&site.old[0], &site.new[0]);
    // Since dc0 has moved, Consul's global tokens were revoked there. This policy is its own.
    let rules = r#"key_prefix "" { policy = "read" }"#;
    site.at_primary(&format!(
        "causeway acl policy create -name app -rules '{rules}'"
    ))
    .unwrap();
    until(new, "/v1/acl/policies", &site.token(), |all| {
        column(all, "/Name").contains(&"app")
    });
    site.mock().name_primary("dc0");
    let local = create_token(old, true);
    old.put("/v1/kv/any", APP, &"1");
    site.expect_refusal("start", "it refers to app of the policies");
    let path = format!(
        "/v1/acl/policy/{}",
        local["Policies"][0]["ID"].as_str().unwrap()
    );
    old.put(&path, ROOT, &json!({"Name": "app", "Rules": rules}));

    site.step("start");
    assert_eq!(new.http("GET", "/v1/acl/token/self", APP, "").code, 403);
    assert_eq!(new.get("/v1/kv/any?raw", secret(&local)), 1);
    assert_eq!(new.http("PUT", "/v1/kv/any", secret(&local), "").code, 403);
    site.wait_for_good_status();
    old.delete_acl("token", ROOT, &local);
    new.wait_until_denied(secret(&local));

    site.step("finish");
    old.put("/v1/catalog/deregister", ROOT, &json!({"Node": "new1"}));
    site.at_primary("causeway kv put causeway/import/from/dc0/0")
        .unwrap();
    site.command("causeway import $consul -overwrite-shared")
        .unwrap();
    assert_eq!(new.http("GET", "/v1/acl/token/self", APP, "").code, 403);
}

#[test]
fn permissions_stay_valid_in_all_of_consuls_datacenters() {
    let site = Site::in_federation("move-scope", &size(1, 0));
    site.mock()
        .answer("GET /v1/catalog/datacenters", 200, r#"["dc1","dc0"]"#);
    site.step("start");
    let primary = site.primary.as_ref().unwrap();
    assert_eq!(primary.http("PUT", "/v1/kv/any", APP, "").code, 200);
}
