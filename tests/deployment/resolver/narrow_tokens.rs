//! Failover works for a token that may read only some of the nodes.

use causeway_testkit::deployment::{Deployment, Options};
use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use serde_json::json;

#[test]
fn a_token_that_sees_no_local_instance_fails_over() {
    let deployment = Deployment::on_loopback("narrow-token", &[1, 1]);
    let [first, second] = ["dc1", "dc2"].map(|name| deployment.server(name).address);
    let create = format!("causeway federation create dc1={first}:8443 dc2={second}:8443");
    deployment.create(&create, &Options::default());
    deployment.start_agents(&Options::default());
    let (agent, root) = (deployment.agent("dc1"), deployment.token("dc1"));
    let narrow = deployment.create_token(
        r#"service_prefix "" { policy = "read" } node_prefix "dc2-" { policy = "read" }
           node_prefix "prod-" { policy = "read" }"#,
    );
    let rule = json!({ "Kind": "service-resolver", "Name": "web", "Failover": { "*": { "Datacenters": ["dc2"] } } });
    agent
        .put("/v1/config", &root, &rule.to_string())
        .ok()
        .unwrap();
    let await_node = |expected: &str| {
        wait(expected, TEST_TIMEOUT, || {
            let list = agent
                .get("/v1/health/service/web?passing", &narrow.secret)
                .json()?;
            (list[0]["Node"]["Node"] == expected)
                .then_some(())
                .ok_or(list.to_string())
        });
    };

    // As an application's token during a drain, and then as the DNS token.
    let server = deployment.server("dc1");
    server.run(&["federation", "drain", "-for", "1h", "dc1"]);
    await_node("dc2-agent");
    server.run(&["federation", "drain", "-undo", "dc1"]);
    agent.write_config(
        "dns.json",
        &json!({"acl": {"tokens": {"dns": narrow.secret}}}),
    );
    agent.kill();
    agent.start();
    await_node("dc2-agent");
    wait("dc2 by DNS", TEST_TIMEOUT, || {
        let found = agent.resolve("web.service.consul")?;
        let direct = agent.resolve("web.service.dc2.consul")?;
        (found == direct)
            .then_some(())
            .ok_or(format!("{found}, not {direct}"))
    });

    // The empty view notices an instance that the token can see.
    let visible = json!({"Node": "prod-1", "Address": "192.0.2.1", "Service": {"Service": "web", "Port": 80}});
    agent
        .put("/v1/catalog/register", &root, &visible.to_string())
        .ok()
        .unwrap();
    await_node("prod-1");
}
