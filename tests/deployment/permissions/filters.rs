//! Filters, drains and the verdict tell nothing about services that ACLs hide.

use causeway_testkit::deployment::{Deployment, Options};
use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use serde_json::json;

use crate::ageing::await_words;

/// Two datacenters, the failing services `web` and `hidden`, and a token that reads only the first.
fn start() -> (Deployment, String) {
    let deployment = Deployment::on_loopback("filters", &[1, 1]);
    let [one, two] = ["dc1", "dc2"].map(|name| deployment.server(name));
    let create = format!(
        "causeway federation create dc1={}:8443 dc2={}:8443",
        one.address, two.address
    );
    deployment.create(&create, &Options::default());
    for name in ["web", "hidden"] {
        let check = json!({"Name": name, "ServiceID": name, "Output": format!("of-{name}")});
        let body = json!({"Node": "n", "Address": "192.0.2.1", "Service": {"Service": name}, "Check": check});
        wait("a registration", TEST_TIMEOUT, || {
            one.put(
                "/v1/catalog/register",
                &deployment.token("dc1"),
                &body.to_string(),
            )
            .ok()
        });
    }
    let token = deployment.create_token(
        r#"service "web" { policy = "read" } node_prefix "" { policy = "read" } operator = "read""#,
    );
    (deployment, token.secret)
}

#[test]
fn a_hidden_service_shows_no_drain_and_is_no_fault_of_causeway() {
    let (deployment, token) = start();
    let server = deployment.server("dc1");
    for name in ["web", "hidden"] {
        let line = format!("causeway federation drain -service {name} -reason of-{name} dc2");
        wait(&line, TEST_TIMEOUT, || server.shell(&line));
    }
    for line in [
        "causeway federation drain",
        "causeway health -ignore-applications -format=json",
    ] {
        await_words(server, line, "of-hidden");
        let shown = wait(line, TEST_TIMEOUT, || {
            server.shell(&format!("{line} -token {token}"))
        });
        assert!(
            shown.contains("of-web") && !shown.contains("of-hidden"),
            "{shown}"
        );
    }
    let whole = server
        .shell(&format!("causeway health -token {token}"))
        .unwrap_err();
    assert!(whole.contains("a part of the verdict is hidden"), "{whole}");
}

#[test]
fn a_filter_has_no_effect_on_hidden_rows() {
    let (deployment, token) = start();
    for server in ["dc1", "dc2"].map(|name| deployment.server(name)) {
        for (output, count) in [("of-web", 1), ("of-hidden", 0), ("of-nothing", 0)] {
            let path = format!("/v1/health/state/any?dc=dc1&filter=Output==%22{output}%22");
            let answer = wait(&path, TEST_TIMEOUT, || server.get(&path, &token).ok());
            assert_eq!(
                answer.header("x-consul-results-filtered-by-acls"),
                Some("true"),
                "{path}"
            );
            assert_eq!(
                answer.json().unwrap().as_array().unwrap().len(),
                count,
                "{path}"
            );
        }
    }
}
