//! The HTTP API and the commands behave as Consul's do, and name what has no effect.

mod blocking;
mod https;
mod self_signed;
mod streamed;

use std::fs;

use causeway_testkit::deployment::{Deployment, printed, succeeded};
use causeway_testkit::harness::wait_for_log;
use serde_json::{Value, json};

#[test]
fn writes_without_effect_say_so_in_the_response_the_output_and_the_log() {
    let deployment = Deployment::shared();
    let agent = deployment.agent("dc1");
    let token = deployment.token("dc1");

    let splitter =
        json!({ "Kind": "service-splitter", "Name": "api-idle", "Splits": [{ "Weight": 100 }] });
    let resolver = json!({ "Kind": "service-resolver", "Name": "api-idle", "LoadBalancer": { "Policy": "random" } });
    let service = json!({ "Name": "api-idle", "Connect": { "Native": true } });
    for (path, body, response, notice) in [
        (
            "/v1/config",
            splitter,
            "true",
            "service-splitter entries are stored, but have no effect",
        ),
        ("/v1/config", resolver, "true", "LoadBalancer has no effect"),
        (
            "/v1/agent/service/register",
            service,
            "",
            "Connect has no effect",
        ),
    ] {
        let answer = agent.put(path, &token, &body.to_string()).ok().unwrap();
        assert_eq!(answer.text().trim(), response);
        assert!(
            answer
                .header("x-causeway-notice")
                .is_some_and(|text| text.contains(notice)),
            "{:?}",
            answer.headers
        );
        wait_for_log(notice, || agent.log());
    }

    let effective = json!({ "Kind": "service-resolver", "Name": "api-idle", "Failover": { "*": { "Nearest": true } } });
    assert_eq!(
        agent
            .put("/v1/config", &token, &effective.to_string())
            .ok()
            .unwrap()
            .header("x-causeway-notice"),
        None
    );

    let intentions = json!({ "Kind": "service-intentions", "Name": "api-idle", "Sources": [{ "Name": "*", "Action": "deny" }] });
    fs::write(agent.home.join("intentions.json"), intentions.to_string()).unwrap();
    let output = agent.cli_as(&token, &["config", "write", "intentions.json"]);
    assert_eq!(
        succeeded(&output).unwrap(),
        "Config entry written: service-intentions/api-idle\n"
    );
    assert!(
        printed(&output).contains("neither allows nor denies any connection"),
        "{}",
        printed(&output)
    );
}

#[test]
fn commands_refuse_flags_that_they_would_not_honour() {
    let deployment = Deployment::shared();
    let server = deployment.server("dc1");

    for (command, flag) in [
        ("maint -datacenter dc2 -disable", "-datacenter dc2"),
        (
            "services register -datacenter dc2 -name api-misplaced",
            "-datacenter dc2",
        ),
        ("members -datacenter dc2", "-datacenter dc2"),
        ("federation list -datacenter dc2", "-datacenter dc2"),
        ("info -stale", "-stale"),
        ("kv put -modify-index 7 api/unconditional value", "-cas"),
    ] {
        let refusal =
            succeeded(&server.cli(&command.split(' ').collect::<Vec<_>>())).expect_err(command);
        assert!(refusal.contains(flag), "{command}: {refusal}");
    }
    assert_eq!(
        server
            .get("/v1/agent/service/api-misplaced", &deployment.token("dc1"))
            .code,
        404
    );

    assert!(
        server
            .run(&["members", "-datacenter", "dc1"])
            .contains("dc1-agent"),
        "its own datacenter is accepted"
    );
    assert!(
        server
            .run(&["catalog", "services", "-datacenter", "dc2", "-stale"])
            .contains("web")
    );
    assert!(!server.run(&["maint", "-help"]).contains("-datacenter"));
}

#[test]
fn requests_of_later_consuls_get_their_answers() {
    let deployment = Deployment::shared();
    let agent = deployment.agent("dc1");
    let token = deployment.token("dc1");

    let transaction = |count: usize| {
        let operations: Vec<Value> = (0..count)
            .map(|n| json!({ "KV": { "Verb": "set", "Key": format!("api/txn/{n}") } }))
            .collect();
        agent
            .put("/v1/txn", &token, &json!(operations).to_string())
            .code
    };
    assert_eq!([transaction(128), transaction(129)], [200, 413]);

    let absent = agent.get("/v1/acl/policy/name/api-absent", &token);
    assert_eq!(
        (absent.code, absent.text().contains("ACL not found")),
        (404, true)
    );
    assert_eq!(agent.get("/v1/acl/policy/name/api-absent", "").code, 403);

    let targets = json!([{ "Peer": "dc2", "Datacenter": "dc3" }]);
    let service = json!({ "Service": "web", "Failover": { "Targets": targets } });
    let query = json!({ "Name": "api-peer", "Service": service });
    agent
        .http("POST", "/v1/query", &token, &query.to_string())
        .ok()
        .unwrap();
    let stored: Value = agent
        .get("/v1/query/api-peer/explain", &token)
        .json()
        .unwrap();
    assert_eq!(
        stored["Query"]["Service"]["Failover"]["Targets"][0]["Peer"],
        "dc2"
    );

    let refusal = agent.put("/v1/operator/autopilot/configuration?dc=dc2", &token, "{}");
    assert!(
        refusal.text().contains(r#"methods = ["operator"]"#),
        "{}",
        refusal.text()
    );
}

#[test]
fn files_of_other_tools_and_editors_are_read() {
    let deployment = Deployment::shared();
    let agent = deployment.agent("dc1");

    fs::write(
        agent.home.join("later.hcl"),
        "performance { enable_xds_load_balancing = true }\n",
    )
    .unwrap();
    fs::write(
        agent.home.join("null.json"),
        r#"{"node_meta": {"rack": null}}"#,
    )
    .unwrap();
    let output = agent.cli(&["validate", "later.hcl", "null.json"]);
    assert!(
        output.status.success() && printed(&output).contains("enable_xds_load_balancing"),
        "{}",
        printed(&output)
    );

    let token = deployment
        .create_token("# For the shop\rkey_prefix \"api/cr/\" {\r  policy = \"write\"\r}\r");
    deployment
        .server("dc1")
        .put("/v1/kv/api/cr/a", &token.secret, "1")
        .ok()
        .unwrap();
}
