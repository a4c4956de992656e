//! Checks of a machine without an agent, which consul-esm runs as `docs/containers.md` says.

use std::fs;

use causeway_testkit::deployment::{Daemon, Deployment};
use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use causeway_testkit::manual::code_block;
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use serde_json::{Value, json};

#[test]
#[ignore = "on request: as root, with the path of consul-esm in CONSUL_ESM_BIN"]
fn consul_esm_checks_an_external_service() {
    let esm = std::env::var_os("CONSUL_ESM_BIN").expect("CONSUL_ESM_BIN must name consul-esm");
    let deployment = Deployment::start("esm");
    deployment.namespaces();
    let token = deployment.create_token(&code_block("esm-policy")).secret;
    let (agent, host) = (deployment.agent("dc2"), deployment.server("dc2"));

    let address = host.listen("billing");
    let registration = code_block("esm-service")
        .replace("8080", &address.port().to_string())
        .replace("10.2.8.5", &address.ip().to_string());
    let mut registration: Value = serde_json::from_str(&registration).unwrap();
    registration["Checks"][0]["Definition"]["Interval"] = json!("1s");
    let answer = agent.put("/v1/catalog/register", &token, &registration.to_string());
    assert_eq!(answer.code, 200, "{}", answer.text());

    let config = json!({ "ping_type": "socket", "node_probe_interval": "1s" });
    fs::write(agent.home.join("esm.json"), config.to_string()).unwrap();
    let start = |log: &str| {
        let mut command = agent.command(&esm);
        command.args(["-config-file", "esm.json"]);
        command.env("CONSUL_HTTP_TOKEN", &token);
        Daemon::start(agent, command, log)
    };
    let await_remote_dns = |expected: ResponseCode| {
        wait(&format!("{expected} in dc3"), TEST_TIMEOUT, || {
            let name = "billing.service.dc2.consul";
            match deployment.agent("dc3").dig(name, RecordType::A)? {
                reply if reply.code == expected => Ok(()),
                reply => Err(format!("{reply:?}")),
            }
        });
    };
    let await_length = |path: &str, expected: usize| {
        wait(path, TEST_TIMEOUT, || {
            match agent.get(path, &token).json()? {
                Value::Array(list) if list.len() == expected => Ok(()),
                other => Err(other.to_string()),
            }
        });
    };

    await_remote_dns(ResponseCode::NXDomain);
    let first = start("esm-1.log");
    await_remote_dns(ResponseCode::NoError);
    // The pings give the node a second check, and a coordinate.
    await_length("/v1/health/node/billing-1", 2);
    await_length("/v1/coordinate/node/billing-1", 1);
    host.set_healthy("billing", false);
    await_remote_dns(ResponseCode::NXDomain);

    // Another instance takes the checks over.
    let _second = start("esm-2.log");
    await_length("/v1/catalog/service/consul-esm", 2);
    drop(first);
    host.set_healthy("billing", true);
    await_remote_dns(ResponseCode::NoError);
}

#[test]
fn the_definition_of_a_check_stays_in_its_datacenter() {
    let deployment = Deployment::start("definitions");
    let (home, token) = (deployment.server("dc2"), &deployment.token("dc1"));
    let definition = json!({ "Header": { "Authorization": ["hunter2"] } });
    let registration = json!({
        "Node": "billing-1", "Address": home.address, "Service": { "Service": "billing" },
        "Check": { "Name": "external", "Status": "passing", "ServiceID": "billing", "Definition": definition },
    });
    home.put("/v1/catalog/register", token, &registration.to_string())
        .ok()
        .unwrap();
    let query = r#"{"Name": "billing", "Service": {"Service": "billing"}}"#;
    home.http("POST", "/v1/query", token, query).ok().unwrap();

    let get =
        r#"[{"Check": {"Verb": "get", "Check": {"Node": "billing-1", "CheckID": "external"}}}]"#;
    for (method, path, body) in [
        ("GET", "health/service/billing?", ""),
        ("GET", "health/service/billing?cached&", ""),
        ("GET", "health/checks/billing?", ""),
        ("GET", "health/node/billing-1?", ""),
        ("GET", "health/state/any?", ""),
        ("GET", "internal/ui/node/billing-1?", ""),
        ("GET", "query/billing/execute?", ""),
        ("PUT", "txn?", get),
    ] {
        for from in ["dc2", "dc1"] {
            let text = wait(path, TEST_TIMEOUT, || {
                let text = deployment
                    .agent(from)
                    .http(method, &format!("/v1/{path}dc=dc2"), token, body)
                    .ok()?
                    .text();
                if text.contains("external") {
                    Ok(text)
                } else {
                    Err(text)
                }
            });
            assert_eq!(
                text.contains("hunter2"),
                from == "dc2",
                "{path} from {from}: {text}"
            );
        }
    }
}
