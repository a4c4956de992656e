//! Records the data of a release, and opens the recorded data of all releases.

use std::fs;
use std::io::Read;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use causeway_testkit::harness::{
    self, Federation, Node, NodeKind, TEST_TIMEOUT, http, printed, wait,
};
use flate2::read::GzDecoder;
use serde_json::{Value, json};

use super::{ROOT, await_level_4, fill, is_whole, web};

/// Nodes whose data is archived.
const ARCHIVED_NODES: [&str; 3] = ["dc1-server-1", "dc1-gateway", "dc1-agent"];
const CONSUL_ROOT: &str = "5ec2e700-0000-4000-8000-000000000001";
const SNAPSHOT: &str = "dc1-server-1/data/saved.snap";
/// Follows the version in the name of an archive whose datacenter has the first feature level.
const LEVEL_1: &str = "-level-1";

fn archive(release: &str) -> PathBuf {
    causeway_testkit::repository().join(format!("tests/upgrade/{release}.tar.gz"))
}

fn tar(mode: &str, release: &str, federation: &Federation) -> Command {
    let mut command = Command::new("tar");
    command
        .arg(mode)
        .arg(archive(release))
        .current_dir(&federation.dir.0);
    command
}

/// Whether an archive has a promotion, a drain and a move, which raise the feature level to 4.
fn has_operations(release: &str) -> bool {
    !["0.1.0", "0.2.0"].contains(&release) && !release.ends_with(LEVEL_1)
}

fn prepare(release: &str) -> Federation {
    let federation = super::prepare("recorded", 1);
    if has_operations(release) {
        // Only the promotion makes dc1 the primary.
        for node in &federation.nodes {
            node.edit_config(|config| {
                config["primary_datacenter"] = json!("dc2");
                config["acl"]["enable_token_replication"] = json!(true);
                config["acl"]["tokens"]["replication"] = json!(ROOT);
            });
        }
    }
    federation
}

fn read(agent: &Node, path: &str) -> Value {
    wait(path, TEST_TIMEOUT, || {
        agent.request("GET", path, ROOT, "").json()
    })
}

/// Runs a command of the earlier release in dc1 until it succeeds.
fn run(federation: &Federation, line: &str) {
    let address = format!("127.0.0.1:{}", federation.agent("dc1").http);
    wait(line, TEST_TIMEOUT, || {
        let output = Command::new(harness::earlier_release())
            .args(line.split(' '))
            .env("CONSUL_HTTP_ADDR", &address)
            .env("CONSUL_HTTP_TOKEN", ROOT)
            .output()
            .unwrap();
        println!("{line}: {}", printed(&output));
        output
            .status
            .success()
            .then_some(())
            .ok_or_else(|| output.status.to_string())
    });
}

/// Promotes dc1, moves a datacenter of Consul with a held lock into it, and drains dc2.
fn operate(federation: &Federation) {
    run(federation, "federation promote dc1");

    let mut consul = Node::new("consul", "dc1", NodeKind::Server, &federation.dir.0);
    let mut config = json!({
        "server": true, "bootstrap": true, "bind_addr": "127.0.0.1", "performance": {"raft_multiplier": 1},
        "primary_datacenter": "dc1", "acl": {"enabled": true, "default_policy": "allow", "tokens": {"master": CONSUL_ROOT}},
    });
    consul.set_identity(&mut config);
    config["ports"]["serf_wan"] = json!(-1);
    consul.write_config(&config);
    consul.start_consul(&harness::consul(), "warn");
    consul.wait_until_serving("");
    let flags = format!(
        "-from=http://127.0.0.1:{} -other-token={CONSUL_ROOT} -overwrite-shared",
        consul.http
    );
    run(federation, &format!("move start {flags}"));
    let session = wait("a session in Consul", TEST_TIMEOUT, || {
        let body = json!({"Name": "moved", "Node": "dc1-agent", "Checks": []});
        consul.put("/v1/session/create", &body.to_string()).json()
    });
    let lock = format!("/v1/kv/moved?acquire={}", session["ID"].as_str().unwrap());
    assert_eq!(consul.put(&lock, "1").json(), Ok(json!(true)));
    run(federation, &format!("move finish {flags}"));
    // The servers ask Consul for a minute.
    let timeout = Duration::from_secs(60) + TEST_TIMEOUT;
    wait("the end of Consul's lock delays", timeout, || {
        let status = read(federation.agent("dc1"), "/v1/operator/move");
        (status["Addresses"] == json!([]))
            .then_some(())
            .ok_or_else(|| status.to_string())
    });

    let drain =
        json!({"Datacenter": "dc2", "Service": "db", "Reason": "new disks", "Duration": "72h"});
    federation
        .agent("dc1")
        .request("PUT", "/v1/operator/drain", ROOT, &drain.to_string())
        .ok()
        .unwrap();
}

/// Asserts that the results of [`operate`] are there.
fn keeps_operations(agent: &Node) {
    // Only the primary accepts this write, and dc2 does not run.
    let entry = json!({"Kind": "service-defaults", "Name": "later"}).to_string();
    wait("a write at the primary", TEST_TIMEOUT, || {
        agent.request("PUT", "/v1/config", ROOT, &entry).ok()
    });

    assert_eq!(read(agent, "/v1/operator/move")["Phase"], "finished");
    let lock = read(agent, "/v1/kv/moved");
    let session = format!("/v1/session/info/{}", lock[0]["Session"].as_str().unwrap());
    assert_eq!(read(agent, &session)[0]["Name"], "moved");

    // A drain ends after three days at most, but stays in the store and in the journal.
    let saved = agent.request("GET", "/v1/snapshot", ROOT, "").ok().unwrap();
    let mut state = Vec::new();
    GzDecoder::new(&saved.body[..])
        .read_to_end(&mut state)
        .unwrap();
    assert!(String::from_utf8_lossy(&state).contains("new disks"));
    let changes = read(agent, "/v1/changes?kind=drain").to_string();
    assert!(
        changes.contains("dc2") && changes.contains("\"db\""),
        "{changes}"
    );
}

fn opens_whole(release: &str) {
    let mut federation = prepare(release);
    federation
        .nodes
        .retain(|node| ARCHIVED_NODES.contains(&node.name.as_str()));
    assert!(
        tar("-xzf", release, &federation)
            .status()
            .unwrap()
            .success()
    );
    federation.nodes.iter_mut().for_each(Node::start);
    federation.settle();
    let agent = federation.agent("dc1");
    let has_everything = || {
        web(agent, "dc1");
        is_whole(agent);
        if has_operations(release) {
            keeps_operations(agent);
        }
        await_level_4(agent);
    };
    has_everything();

    // The agent's and the gateway's own data.
    let service = read(agent, "/v1/agent/service/web");
    assert_eq!(
        (&service["Port"], &service["Tags"]),
        (&json!(80), &json!(["v1"]))
    );
    wait("the datacenter that does not run", TEST_TIMEOUT, || {
        let known = agent.get("/v1/catalog/datacenters").json()?;
        (known == json!(["dc1", "dc2"]))
            .then_some(())
            .ok_or_else(|| known.to_string())
    });

    let saved = fs::read(federation.dir.0.join(SNAPSHOT)).unwrap();
    assert_eq!(agent.put("/v1/kv/app/42", "later").code, 200);
    let token = [("X-Consul-Token", ROOT)];
    let restored = http::request_with(agent.http, "PUT", "/v1/snapshot", &token, &saved);
    assert_eq!(restored.code, 200, "{}", restored.text());
    has_everything();
}

#[test]
fn data_of_0_1_0_opens_whole() {
    opens_whole("0.1.0");
}

#[test]
fn data_of_0_2_0_opens_whole() {
    opens_whole("0.2.0");
}

#[test]
fn data_of_0_3_0_opens_whole_after_a_promotion_a_move_and_a_drain() {
    opens_whole("0.3.0");
}

#[test]
fn data_of_0_4_0_opens_whole_after_a_promotion_a_move_and_a_drain() {
    opens_whole("0.4.0");
}

#[test]
fn data_of_0_5_0_opens_whole_after_a_promotion_a_move_and_a_drain() {
    opens_whole("0.5.0");
}

#[test]
fn data_of_0_6_0_opens_whole_after_a_promotion_a_move_and_a_drain() {
    opens_whole("0.6.0");
}

#[test]
fn data_of_0_7_0_opens_whole_after_a_promotion_a_move_and_a_drain() {
    opens_whole("0.7.0");
}

#[test]
fn data_of_0_7_0_at_feature_level_1_opens_whole() {
    opens_whole("0.7.0-level-1");
}

/// Writes the archive of the release that `RELEASE` names, whose executable is `CAUSEWAY_OLD`. The
/// name may end with [`LEVEL_1`]. Otherwise, the move needs `CONSUL_BIN`. Nothing that the tests
/// expect of an archive may expire.
#[test]
#[ignore = "on request: writes the archive of a release"]
fn record_a_release() {
    let release = std::env::var("RELEASE").expect("RELEASE must be a version, such as 0.3.0");
    let mut federation = prepare(&release);
    for node in &mut federation.nodes {
        node.program = Some(harness::earlier_release());
        node.start();
    }
    federation.settle();
    if has_operations(&release) {
        operate(&federation);
    }
    fill(&federation);

    let agent = federation.agent("dc1");
    is_whole(agent);
    let saved = agent.request("GET", "/v1/snapshot", ROOT, "").ok().unwrap();
    let directory = federation.node("dc1-gateway").dir.join("data/wan-sites.pb");
    harness::wait_for_log("dc2-gateway", || {
        String::from_utf8_lossy(&fs::read(&directory).unwrap_or_default()).into_owned()
    });
    federation.nodes.iter_mut().for_each(Node::terminate);

    fs::write(federation.dir.0.join(SNAPSHOT), &saved.body).unwrap();
    let packed = tar("-czf", &release, &federation)
        .args(["--exclude=LOCK", "--exclude=spare.tmp"])
        .args(ARCHIVED_NODES.map(|name| format!("{name}/data")))
        .status();
    assert!(packed.unwrap().success());
}
