//! A client agent goes on with what it has in memory.

use std::fs;

use causeway_testkit::deployment::{Deployment, Options};
use causeway_testkit::harness::{TEST_TIMEOUT, wait, wait_for_log};
use serde_json::json;

#[test]
fn a_client_needs_neither_its_disk_nor_the_rules_of_an_empty_primary() {
    let deployment = Deployment::on_loopback("sick-client", &[1, 1]);
    let (server, client) = (deployment.server("dc1"), deployment.agent("dc1"));
    let (first, second) = (server.address, deployment.server("dc2").address);
    let options = &Options::default();
    deployment.create(
        &format!("causeway federation create dc1={first}:8443 dc2={second}:8443"),
        options,
    );
    deployment.start_agents(options);

    // Not even root can replace a directory by a file.
    let log = client.log();
    let (_, rest) = log
        .split_once("received a certificate from the servers file=")
        .unwrap();
    let certificate = rest.lines().next().unwrap();
    client.kill();
    fs::remove_file(certificate).unwrap();
    fs::create_dir(certificate).unwrap();
    client.start();
    wait_for_log("using it from memory", || client.log());

    let rule = json!({ "Kind": "service-resolver", "Name": "alias", "Redirect": { "Service": "web", "Datacenter": "dc2" } });
    let root = deployment.token("dc1");
    wait("a write", TEST_TIMEOUT, || {
        client.put("/v1/config", &root, &rule.to_string()).ok()
    });
    let lookup = || client.resolve("alias.service.consul");
    wait("the rule", TEST_TIMEOUT, lookup);

    server.kill();
    fs::remove_dir_all(server.config_dir.join("data")).unwrap();
    wait_for_log("cannot read the failover rules", || client.log());
    let read_again = || {
        client
            .log()
            .matches("the failover rules can be read again")
            .count()
    };
    let before = read_again();
    server.start();
    wait("the empty primary's rules", TEST_TIMEOUT, || {
        (read_again() > before)
            .then_some(())
            .ok_or_else(|| client.log())
    });
    crate::verdict::await_finding(server, &root, "hold", "failure");
    wait("the rule", TEST_TIMEOUT, lookup);
}
