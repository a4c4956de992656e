//! consul-template and envconsul write services and keys to files and variables, and follow
//! changes; envconsul's requests are tested as well.

use std::fs;
use std::path::Path;
use std::process::Command;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use causeway_testkit::harness::{Node, TEST_TIMEOUT, http, wait};
use causeway_testkit::subject::Subject;
use serde_json::{Value, json};

use crate::tools::{Daemon, need};

fn register(agent: &Node, id: &str, port: u16, tags: &[&str]) {
    let body = json!({
        "ID": id, "Name": "shop", "Address": "10.7.0.1", "Port": port, "Tags": tags,
        "Check": {"CheckID": id, "TTL": "600s", "Status": "passing"},
    });
    assert_eq!(
        agent
            .put("/v1/agent/service/register", &body.to_string())
            .code,
        200
    );
}

fn becomes(file: &Path, expected: &str) {
    wait(
        &format!("{} to say {expected:?}", file.display()),
        TEST_TIMEOUT,
        || {
            let text = fs::read_to_string(file).map_err(|e| e.to_string())?;
            if text.trim() == expected {
                Ok(())
            } else {
                Err(text)
            }
        },
    );
}

const TEMPLATE: &str = r#"{{ range service "live.shop" }}{{ .Address }}:{{ .Port }} {{ end }}{{ keyOrDefault "app/color" "none" }} {{ range ls "app" }}{{ .Key }}{{ end }}"#;

#[test]
#[ignore = "needs clients"]
fn a_template_follows_services_and_keys() {
    let [program] = need(
        "consul-template",
        ["consul-template"],
        "go install github.com/hashicorp/consul-template",
    );
    let subject = Subject::start("consul-template");
    let agent = subject.node("agent");
    let dir = &subject.federation.dir.0;
    let source = dir.join("shop.ctmpl");
    let made = dir.join("shop.conf");
    fs::write(&source, TEMPLATE).unwrap();
    register(agent, "a", 81, &["live"]);
    let mut command = Command::new(program);
    command.arg(format!("-consul-addr=127.0.0.1:{}", agent.http));
    command.arg(format!("-template={}:{}", source.display(), made.display()));
    let _running = Daemon::start(command, &dir.join("consul-template.log"));
    becomes(&made, "10.7.0.1:81 none");

    register(agent, "b", 82, &["live"]);
    register(agent, "c", 83, &["spare"]);
    assert_eq!(agent.put("/v1/kv/app/color", "red").code, 200);
    becomes(&made, "10.7.0.1:81 10.7.0.1:82 red color");
    assert_eq!(agent.put("/v1/agent/check/fail/a", "").code, 200);
    becomes(&made, "10.7.0.1:82 red color");
}

#[test]
#[ignore = "needs clients"]
fn a_program_is_started_anew_with_changed_keys() {
    let [program] = need(
        "envconsul",
        ["envconsul"],
        "go install github.com/hashicorp/envconsul",
    );
    let subject = Subject::start("envconsul");
    let agent = subject.node("agent");
    let dir = &subject.federation.dir.0;
    let output_file = dir.join("said");
    assert_eq!(agent.put("/v1/kv/shop/color", "red").code, 200);
    let mut command = Command::new(program);
    command
        .arg(format!("-consul-addr=127.0.0.1:{}", agent.http))
        .args(["-prefix=shop", "-upcase", "-no-prefix"]);
    // envconsul passes its arguments to a shell as one string.
    let script = dir.join("shop.sh");
    fs::write(
        &script,
        format!("echo $COLOR > {}; exec sleep 600", output_file.display()),
    )
    .unwrap();
    command.arg("/bin/sh").arg(script);
    let _running = Daemon::start(command, &dir.join("envconsul.log"));
    becomes(&output_file, "red");
    assert_eq!(agent.put("/v1/kv/shop/color", "blue").code, 200);
    becomes(&output_file, "blue");
}

/// Variables that envconsul derives from the keys below `shop`, after their next change, from any
/// server.
fn environment(agent: &Node, index: &mut u64) -> Result<Vec<String>, String> {
    let answer = agent.get(&format!(
        "/v1/kv/shop?recurse=&stale=&wait=5m&index={index}"
    ));
    let keys = if answer.code == 404 {
        json!([])
    } else {
        answer.json()?
    };
    *index = answer.index();
    let variable = |row: &Value| {
        let name = row["Key"]
            .as_str()?
            .strip_prefix("shop")?
            .trim_start_matches('/')
            .replace('/', "_")
            .to_uppercase();
        let value = STANDARD
            .decode(row["Value"].as_str().unwrap_or_default())
            .ok()?;
        Some(format!("{name}={}", String::from_utf8(value).ok()?))
    };
    let found = keys.as_array().ok_or("no list")?.iter().map(variable);
    found
        .collect::<Option<_>>()
        .ok_or_else(|| format!("it cannot be read: {keys}"))
}

#[test]
fn envconsul_reads_keys_as_variables() {
    let subject = Subject::start("envconsul-reads");
    let agent = subject.node("agent");
    let mut index = 0;
    let mut becomes = |expected: &[&str]| {
        wait(&format!("the variables {expected:?}"), TEST_TIMEOUT, || {
            let found = environment(agent, &mut index)?;
            if found == expected {
                Ok(())
            } else {
                Err(format!("{found:?}"))
            }
        });
    };
    // Waits from the start, before any key exists.
    becomes(&[]);
    for (key, value) in [
        ("shop/db/host", "ten"),
        ("shop/color", "red"),
        ("other/color", "none"),
    ] {
        assert_eq!(agent.put(&format!("/v1/kv/{key}"), value).code, 200);
    }
    becomes(&["COLOR=red", "DB_HOST=ten"]);
    assert_eq!(agent.put("/v1/kv/shop/color", "dark\nblue").code, 200);
    becomes(&["COLOR=dark\nblue", "DB_HOST=ten"]);
    assert_eq!(
        http::request(agent.http, "DELETE", "/v1/kv/shop/db?recurse", b"").code,
        200
    );
    becomes(&["COLOR=dark\nblue"]);
}
