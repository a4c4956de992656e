//! Every kind of token gets what it is granted, and nothing once it is revoked.

use std::time::Duration;

use hickory_proto::rr::RecordType;
use serde_json::{Value, json};

use crate::fixture::{Deployment, Machine, Token};
use crate::harness::wait;

/// Timeout for a change to take effect everywhere.
const EFFECT: Duration = Duration::from_secs(60);

fn expect(holds: bool, otherwise: impl std::fmt::Debug) -> Result<(), String> {
    if holds { Ok(()) } else { Err(format!("{otherwise:?}")) }
}

/// Writes to the primary datacenter with the management token.
fn write(deployment: &Deployment, method: &str, path: &str, body: &Value) -> Value {
    let body = if body.is_null() { String::new() } else { body.to_string() };
    deployment.server("dc1").http(method, path, &deployment.token("dc1"), &body).json().unwrap()
}

/// Changes some fields of a token's policy.
fn edit_policy(deployment: &Deployment, token: &Token, changes: &Value) {
    let path = format!("/v1/acl/policy/{}", token.policy_id);
    let old = write(deployment, "GET", &path, &Value::Null);
    let mut policy = json!({ "Name": old["Name"], "Rules": old["Rules"] });
    policy.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
    write(deployment, "PUT", &path, &policy);
}

#[test]
fn replication_catches_up_after_policies_exchanged_their_names() {
    let deployment = Deployment::start("renamed-policies");
    let (management, second) = (deployment.token("dc1"), deployment.server("dc2"));
    let rules = r#"key_prefix "" { policy = "write" }"#;
    let [blue, green] = ["blue", "green"].map(|name| {
        let token = deployment.create_token(rules);
        edit_policy(&deployment, &token, &json!({ "Name": name }));
        wait("the name in dc2", EFFECT, || second.get(&format!("/v1/acl/policy/name/{name}"), &management).ok());
        token
    });
    let secret = "7d1c9f00-0000-4000-8000-00000000000a";
    let local = json!({ "Local": true, "SecretID": secret }).to_string();
    let local = second.put("/v1/acl/token", &management, &local).json().unwrap();
    second.put("/v1/kv/a", &blue.secret, "1").ok().unwrap();

    second.kill();
    edit_policy(&deployment, &blue, &json!({ "Name": "spare" }));
    edit_policy(&deployment, &green, &json!({ "Name": "blue" }));
    edit_policy(&deployment, &blue, &json!({ "Name": "green", "Rules": "" }));
    let twin = write(&deployment, "PUT", "/v1/acl/token", &json!({ "SecretID": secret }));
    second.start();

    wait("the withdrawn permission to end in dc2", EFFECT, || {
        let answer = second.put("/v1/kv/a", &blue.secret, "2");
        expect(answer.code == 403, answer.text())
    });
    assert_eq!(second.get("/v1/acl/policy/name/blue", &management).json().unwrap()["ID"], green.policy_id.as_str());

    // Only the token with a local token's secret is left out, and both are named until one is deleted.
    let [twin, local] = [&twin, &local].map(|token| token["AccessorID"].as_str().unwrap());
    let named = format!("token {twin} (local token {local})");
    wait("the conflict in the status and the log", EFFECT, || {
        let status = second.get("/v1/acl/replication", &management).text();
        expect(status.contains(&named) && second.log().contains(&named), &status)
    });
    second.http("DELETE", &format!("/v1/acl/token/{local}"), &management, "").ok().unwrap();
    wait("the last token", EFFECT, || {
        let tokens = second.get("/v1/acl/tokens", &management).text();
        expect(tokens.contains(twin), &tokens)
    });
}

#[test]
fn no_endpoint_of_a_server_honours_a_deleted_or_emptied_policy() {
    let deployment = Deployment::shared();
    let paths = ["/v1/operator/raft/configuration", "/v1/agent/self", "/v1/agent/metrics"];
    for is_deleted in [true, false] {
        let token = deployment
            .create_token(r#"operator = "read" agent_prefix "" { policy = "read" } key "x" { policy = "read" }"#);
        let servers = [deployment.servers("dc1"), deployment.servers("dc2")].concat();
        for server in &servers {
            assert_eq!(paths.map(|path| server.get(path, &token.secret).code), [200; 3], "{}", server.name);
        }

        if is_deleted {
            write(&deployment, "DELETE", &format!("/v1/acl/policy/{}", token.policy_id), &Value::Null);
        } else {
            edit_policy(&deployment, &token, &json!({ "Rules": "" }));
        }
        for server in &servers {
            wait("the change to reach this server's store", EFFECT, || {
                let answer = server.get("/v1/kv/x?stale", &token.secret);
                expect(answer.code == 403, answer.code)
            });
            assert_eq!(paths.map(|path| server.get(path, &token.secret).code), [403; 3], "{}", server.name);
        }
    }
}

const READ_CATALOG: &str = r#"service_prefix "" { policy = "read" } node_prefix "" { policy = "read" }"#;
const ANONYMOUS: &str = "/v1/acl/token/00000000-0000-0000-0000-000000000002";
const STALE_READ: &str = "/v1/health/service/web?dc=dc3&stale";

/// Whether an agent gives out `web` of dc3 by HTTP and by DNS, with its default token.
fn serves_dc3(machine: &Machine) -> [bool; 2] {
    let by_dns = machine.dig("web.service.dc3.consul", RecordType::SRV).unwrap();
    [machine.get(STALE_READ, "").text().contains("dc3-agent"), !by_dns.answers.is_empty()]
}

fn wait_until_served(machine: &Machine, is_served: bool) {
    wait(&format!("{} to serve dc3: {is_served}", machine.name), EFFECT, || {
        let found = serves_dc3(machine);
        expect(found == [is_served; 2], found)
    });
}

/// Restarts an agent without its saved views, so that only a gateway can have a copy.
fn restart_without_copies(machine: &Machine) {
    machine.terminate();
    assert_eq!(machine.shell("find . -name remote-views -print -delete").unwrap().lines().count(), 1);
    machine.start();
}

#[test]
fn revoked_permissions_read_no_copies_of_a_datacenter_that_is_cut_off() {
    let deployment = Deployment::start("revoked-copies");
    let (anonymous, server, agent) = (deployment.agent("dc1"), deployment.server("dc2"), deployment.agent("dc2"));
    let [default, shrinks, stays] = [(); 3].map(|()| deployment.create_token(READ_CATALOG));
    let body = json!({ "Token": default.secret }).to_string();
    server.put("/v1/agent/token/default", &deployment.token("dc1"), &body).ok().unwrap();
    agent.terminate();
    agent.edit_config("agent.json", |config| config["acl"]["tokens"]["default"] = json!(default.secret));
    agent.start();
    [anonymous, server, agent].into_iter().for_each(|machine| wait_until_served(machine, true));
    let reads = |token: &Token| agent.get(STALE_READ, &token.secret).text().contains("dc3-agent");
    wait("the reads of clients", EFFECT, || expect(reads(&shrinks) && reads(&stays), "no instance"));

    // As long as the tokens are valid, the agents' copies are served.
    deployment.server("dc3").kill();
    for machine in [anonymous, server, agent] {
        wait("dc3 to be unreachable", EFFECT, || {
            let answer = machine.get(STALE_READ, "");
            expect(answer.header("x-causeway-reason") == Some("unreachable"), answer.text())
        });
        wait_until_served(machine, true);
    }

    // A client's token keeps its permissions in dc2 and loses those in the others. The agent has it in its cache.
    wait("the last response", EFFECT, || {
        let answer = agent.get(STALE_READ, &shrinks.secret);
        expect(answer.code == 200 && answer.header("x-causeway-reason") == Some("unreachable"), answer.text())
    });
    edit_policy(&deployment, &shrinks, &json!({ "Datacenters": ["dc2"] }));
    wait("the change in dc2", EFFECT, || {
        let policy = server.get(&format!("/v1/acl/policy/{}", shrinks.policy_id), &deployment.token("dc1")).json()?;
        expect(policy["Datacenters"] == json!(["dc2"]), &policy)
    });
    assert!(!reads(&shrinks));
    wait("the last response for an unchanged token", EFFECT, || expect(reads(&stays), "no instance"));

    // The gateway has a copy for an agent that has none.
    restart_without_copies(agent);
    wait_until_served(agent, true);
    agent.terminate();

    // A deleted token: in memory, on disk and at the gateway.
    write(&deployment, "DELETE", &format!("/v1/acl/token/{}", default.accessor), &Value::Null);
    wait_until_served(server, false);
    agent.start();
    assert_eq!(serves_dc3(agent), [false; 2], "from disk, before the agent has found its servers");
    wait("the servers", EFFECT, || agent.get("/v1/catalog/nodes", &stays.secret).ok());
    assert_eq!(serves_dc3(agent), [false; 2], "from disk");
    restart_without_copies(agent);
    wait("the servers", EFFECT, || agent.get("/v1/catalog/nodes", &stays.secret).ok());
    assert_eq!(serves_dc3(agent), [false; 2], "from the gateway");

    // The anonymous token loses its policy.
    write(&deployment, "PUT", ANONYMOUS, &json!({ "Policies": [] }));
    wait_until_served(anonymous, false);
    restart_without_copies(anonymous);
    wait("the servers", EFFECT, || anonymous.get("/v1/catalog/nodes", &stays.secret).ok());
    assert_eq!(serves_dc3(anonymous), [false; 2], "from the gateway");
}
