//! A Spring Cloud Consul application registers itself, discovers others and follows a setting while
//! it runs.

use std::process::Command;
use std::time::Duration;

use causeway_testkit::harness::{TEST_TIMEOUT, free_port, http, wait};
use causeway_testkit::subject::Subject;
use serde_json::{Value, json};

use crate::tools::{self, Daemon, need};

/// Timeout of the application's start.
const START_TIMEOUT: Duration = Duration::from_secs(600);

#[test]
#[ignore = "needs clients"]
fn an_application_registers_itself_and_follows_its_settings() {
    let [java] = need(
        "Spring Cloud Consul",
        ["java"],
        "apt-get install default-jdk maven",
    );
    let jar = tools::clients_dir().join("spring/shop.jar");
    if !jar.is_file() {
        tools::missing(
            "Spring Cloud Consul",
            "mvn package in tests/clients/scripts/spring, or .ci/clients",
        );
    }
    let subject = Subject::start("spring");
    let agent = subject.node("agent");
    let port = free_port();
    let mut command = Command::new(java);
    command
        .args(["-Xmx256m", "-XX:TieredStopAtLevel=1", "-jar"])
        .arg(jar)
        .args([
            "--spring.application.name=shop".to_owned(),
            "--spring.config.import=consul:".to_owned(),
            format!("--spring.cloud.consul.port={}", agent.http),
            "--spring.cloud.consul.host=127.0.0.1".to_owned(),
            "--spring.cloud.consul.discovery.ip-address=127.0.0.1".to_owned(),
            "--spring.cloud.consul.discovery.prefer-ip-address=true".to_owned(),
            "--spring.cloud.consul.discovery.health-check-interval=1s".to_owned(),
            "--server.address=127.0.0.1".to_owned(),
            format!("--server.port={port}"),
        ]);
    let _running = Daemon::start(command, &subject.federation.dir.0.join("spring.log"));
    wait(
        "the application among the healthy ones",
        START_TIMEOUT,
        || {
            let found = agent.get("/v1/health/service/shop?passing").json()?;
            let ports: Vec<&Value> = found
                .as_array()
                .into_iter()
                .flatten()
                .map(|row| &row["Service"]["Port"])
                .collect();
            if ports == [&json!(port)] {
                Ok(())
            } else {
                Err(found.to_string())
            }
        },
    );

    let becomes = |path: &str, expected: &str| {
        wait(&format!("{path} to say {expected}"), TEST_TIMEOUT, || {
            let output = http::request(port, "GET", path, b"").ok()?.text();
            if output == expected {
                Ok(())
            } else {
                Err(output)
            }
        });
    };
    becomes("/color", "none");

    // Including the first change, before which the key did not exist.
    for color in ["red", "blue"] {
        assert_eq!(agent.put("/v1/kv/config/shop/color", color).code, 200);
        becomes("/color", color);
    }
    let other = json!({"Name": "till", "Address": "127.0.0.1", "Port": 4711}).to_string();
    assert_eq!(agent.put("/v1/agent/service/register", &other).code, 200);
    becomes("/ports/till", "[4711]");
}
