//! Routers that derive their routes from service tags: fabio itself, if installed, and the requests
//! of fabio and Traefik.

use std::collections::BTreeSet;
use std::process::Command;

use causeway_testkit::harness::{Node, TEST_TIMEOUT, free_port, http, wait};
use causeway_testkit::subject::Subject;
use serde_json::{Value, json};

use crate::tools::{Daemon, need};

fn register(agent: &Node, id: &str, port: u16, tags: &[&str]) {
    let body = json!({
        "ID": id, "Name": "shop", "Address": "127.0.0.1", "Port": port, "Tags": tags,
        "Check": {"CheckID": id, "TTL": "600s", "Status": "passing"},
    });
    assert_eq!(
        agent
            .put("/v1/agent/service/register", &body.to_string())
            .code,
        200
    );
}

#[test]
#[ignore = "needs clients"]
fn fabio_routes_by_tags() {
    let [fabio] = need("fabio", ["fabio"], "go install github.com/fabiolb/fabio");
    let subject = Subject::start("fabio");
    let agent = subject.node("agent");
    let proxy = free_port();
    let ui = free_port();
    let mut command = Command::new(fabio);

    // fabio requires this flag to run as root.
    command.arg("-insecure");
    command
        .arg("-registry.consul.addr")
        .arg(format!("127.0.0.1:{}", agent.http));
    command
        .arg("-registry.consul.register.addr")
        .arg(format!("127.0.0.1:{ui}"));
    command
        .arg("-proxy.addr")
        .arg(format!("127.0.0.1:{proxy}"))
        .arg("-ui.addr")
        .arg(format!("127.0.0.1:{ui}"));
    let _running = Daemon::start(command, &subject.federation.dir.0.join("fabio.log"));

    // The agent itself is the backend: its response shows that the route works.
    register(
        agent,
        "api",
        agent.http,
        &["urlprefix-/v1/status", "urlprefix-/shop strip=/shop", "v1"],
    );
    let becomes = |path: &str, code: u16| {
        wait(&format!("{path} to answer {code}"), TEST_TIMEOUT, || {
            let answer = http::request(proxy, "GET", path, b"");
            if answer.code == code {
                Ok(())
            } else {
                Err(format!("{}: {}", answer.code, answer.text()))
            }
        });
    };
    becomes("/v1/status/leader", 200);
    becomes("/shop/v1/status/leader", 200);
    becomes("/v1/agent/self", 404);
    assert_eq!(agent.put("/v1/agent/check/fail/api", "").code, 200);
    becomes("/v1/status/leader", 404);
}

/// One round of fabio: waits for a change of any check, then reads the tags of passing services.
fn routes(agent: &Node, index: &mut u64) -> Result<Vec<String>, String> {
    let answer = agent.get(&format!("/v1/health/state/any?index={index}&wait=5m"));
    let checks = answer.json()?;
    *index = answer.index();
    let checks = checks.as_array().ok_or("no list")?;
    let tags = |row: &Value| -> Vec<String> {
        let tags = row["ServiceTags"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_str);
        tags.filter_map(|tag| tag.strip_prefix("urlprefix-"))
            .map(str::to_owned)
            .collect()
    };
    let in_maintenance = |check: &Value| {
        let id = format!(
            "_service_maintenance:{}",
            check["ServiceID"].as_str().unwrap_or_default()
        );
        checks
            .iter()
            .any(|other| other["Node"] == check["Node"] && other["CheckID"] == json!(id))
    };
    let passing: Vec<&Value> = checks
        .iter()
        .filter(|check| {
            check["Status"] == "passing" && !tags(check).is_empty() && !in_maintenance(check)
        })
        .collect();
    let names: BTreeSet<&str> = passing
        .iter()
        .filter_map(|check| check["ServiceName"].as_str())
        .collect();
    let mut routes = Vec::new();

    for name in names {
        let instances = agent.get(&format!("/v1/catalog/service/{name}")).json()?;
        for row in instances.as_array().into_iter().flatten() {
            if passing
                .iter()
                .any(|check| check["Node"] == row["Node"] && check["ServiceID"] == row["ServiceID"])
            {
                routes.extend(
                    tags(row)
                        .into_iter()
                        .map(|tag| format!("{tag} to {}", row["ServicePort"])),
                );
            }
        }
    }
    routes.sort();
    Ok(routes)
}

#[test]
fn fabio_reads_routes_from_checks_and_tags() {
    let subject = Subject::start("fabio-reads");
    let agent = subject.node("agent");
    let mut index = 0;
    let mut becomes = |expected: &[&str]| {
        wait(&format!("the routes {expected:?}"), TEST_TIMEOUT, || {
            let found = routes(agent, &mut index)?;
            if found == expected {
                Ok(())
            } else {
                Err(format!("{found:?}"))
            }
        });
    };
    register(
        agent,
        "api",
        81,
        &[
            "urlprefix-/shop strip=/shop",
            "urlprefix-shop.example/",
            "v1",
        ],
    );
    register(agent, "two", 82, &["urlprefix-:1234 proto=tcp"]);
    register(agent, "plain", 83, &["v1"]);
    becomes(&[
        "/shop strip=/shop to 81",
        ":1234 proto=tcp to 82",
        "shop.example/ to 81",
    ]);
    assert_eq!(agent.put("/v1/agent/check/fail/api", "").code, 200);
    becomes(&[":1234 proto=tcp to 82"]);
    assert_eq!(
        agent
            .put(
                "/v1/agent/service/maintenance/two?enable=true&reason=upgrade",
                ""
            )
            .code,
        200
    );
    becomes(&[]);
    assert_eq!(
        agent
            .put("/v1/agent/service/maintenance/two?enable=false", "")
            .code,
        200
    );
    // The check takes the tags of the service with which it is registered.
    register(agent, "two", 82, &["urlprefix-/two"]);
    becomes(&["/two to 82"]);
}

/// Traefik lists services with their tags, then reads the instances of each, from the cache or any
/// server. Its rules contain backquotes, brackets and non-ASCII characters.
#[test]
fn traefik_finds_its_rules_as_they_were_written() {
    let subject = Subject::start("traefik");
    let agent = subject.node("agent");
    let rule = "traefik.http.routers.shop.rule=Host(`shop.example`) && (PathPrefix(`/a`) || Query(`q`, `ä=1`))";
    register(agent, "one", 81, &["traefik.enable=true", rule]);
    register(agent, "two", 82, &["traefik.enable=false"]);
    wait(
        "the rule among the tags of all services",
        TEST_TIMEOUT,
        || {
            let names = agent.get("/v1/catalog/services?stale=&cached=").json()?;
            let tags = names["shop"].as_array().ok_or("no shop")?;
            if tags.contains(&json!(rule)) {
                Ok(())
            } else {
                Err(format!("{tags:?}"))
            }
        },
    );
    for mode in ["stale=", "consistent=", "cached=", ""] {
        let found = agent
            .get(&format!(
                "/v1/health/service/shop?tag=traefik.enable%3Dtrue&{mode}"
            ))
            .json()
            .unwrap();
        let found: Vec<(&Value, &Value)> = found
            .as_array()
            .unwrap()
            .iter()
            .map(|row| (&row["Service"]["Port"], &row["Service"]["Tags"][1]))
            .collect();
        assert_eq!(found, [(&json!(81), &json!(rule))], "{mode}");
    }
}
