//! Rotation of gossip keys among running agents, without an outage: members stay alive and events
//! are delivered throughout.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use causeway_testkit::harness::{self, Federation, Node, NodeKind, TEST_TIMEOUT, http, wait};
use serde_json::{Value, json};

const PATH: &str = "/v1/operator/keyring";

fn keygen() -> String {
    let out = Command::new(harness::causeway())
        .arg("keygen")
        .output()
        .unwrap();
    String::from_utf8(out.stdout).unwrap().trim().to_owned()
}

fn change(node: &Node, method: &str, key: &str) -> http::Answer {
    http::request(
        node.http,
        method,
        PATH,
        json!({ "Key": key }).to_string().as_bytes(),
    )
}

/// For one datacenter: members with each key, members that encrypt with each key, and all members.
fn keys(node: &Node, path: &str) -> (BTreeMap<String, u64>, BTreeMap<String, u64>, u64) {
    let pools = node.get(path).json().unwrap();
    let pool = &pools[0];
    let counts = |key: &str| {
        let all = pool[key].as_object().cloned().unwrap_or_default();
        all.into_iter()
            .map(|(key, count)| (key, count.as_u64().unwrap()))
            .collect()
    };
    (
        counts("Keys"),
        counts("PrimaryKeys"),
        pool["NumNodes"].as_u64().unwrap(),
    )
}

fn counts(pairs: &[(&str, u64)]) -> BTreeMap<String, u64> {
    pairs
        .iter()
        .map(|(key, count)| ((*key).to_owned(), *count))
        .collect()
}

/// Waits until `probe` returns `expected`. A member that does not answer within two seconds is
/// reported as failed; operators retry, which is idempotent.
fn becomes<T: PartialEq + std::fmt::Debug>(what: &str, expected: &T, probe: impl Fn() -> T) {
    wait(what, TEST_TIMEOUT, || match probe() {
        found if found == *expected => Ok(()),
        found => Err(format!("{found:?}")),
    });
}

/// Limit on fired events, below the 256 that agents remember.
const EVENTS: usize = 200;

/// Fires events and checks the member lists of all agents until stopped. Returns the number of
/// events, and all failures.
fn busy(ports: Vec<u16>, stop: Arc<AtomicBool>) -> std::thread::JoinHandle<(usize, Vec<String>)> {
    std::thread::spawn(move || {
        let mut fired = 0;
        let mut amiss = Vec::new();
        while !stop.load(Ordering::Relaxed) {
            let began = Instant::now();
            if fired < EVENTS {
                let from = ports[fired % ports.len()];
                let answer =
                    http::request(from, "PUT", &format!("/v1/event/fire/during-{fired}"), b"");
                if answer.code != 200 {
                    amiss.push(format!("event {fired}: {} {}", answer.code, answer.text()));
                }
                fired += 1;
            }
            for port in &ports {
                let members = http::request(*port, "GET", "/v1/agent/members", b"").json();
                let alive = members
                    .as_ref()
                    .ok()
                    .and_then(Value::as_array)
                    .map(|all| all.iter().filter(|m| m["Status"] == 1).count());
                if alive != Some(ports.len()) {
                    amiss.push(format!("members at {port}: {members:?}"));
                }
            }
            harness::pace_until(began + Duration::from_millis(50));
        }
        (fired, amiss)
    })
}

#[test]
fn keys_change_without_an_outage() {
    let mut federation = Federation::start("keyring", 1, 2);
    let ports: Vec<u16> = federation.nodes.iter().map(|n| n.http).collect();
    let agent = federation.agent("dc1");
    let config = agent.config();
    let old = config["encrypt"].as_str().unwrap().to_owned();
    let new = keygen();
    becomes(
        "the key",
        &(counts(&[(&old, 3)]), counts(&[(&old, 3)]), 3),
        || keys(agent, PATH),
    );

    // Refusals, with Consul's texts for each node.
    let all = |text: &str| {
        let mut names: Vec<_> = federation.nodes.iter().map(|n| n.name.as_str()).collect();
        names.sort_unstable();
        let lines: String = names
            .iter()
            .map(|name| format!("\t* {name}: {text}\n"))
            .collect();
        format!("4 errors occurred:\n\t* dc1 (LAN) error: 3/3 nodes reported failure\n{lines}\n")
    };
    for (method, key, text) in [
        (
            "PUT",
            new.as_str(),
            all("Requested key is not in the keyring"),
        ),
        (
            "DELETE",
            old.as_str(),
            all("Removing the primary key is not allowed"),
        ),
        ("POST", "abcd", all("key size must be 16, 24 or 32 bytes")),
        (
            "POST",
            "abc",
            "1 error occurred:\n\t* dc1 (LAN) error: illegal base64 data at input byte 0\n\n"
                .to_owned(),
        ),
    ] {
        becomes(
            &format!("the refusal of {method} {key}"),
            &(500, text.trim().to_owned()),
            || {
                let answer = change(agent, method, key);
                (answer.code, answer.text().trim().to_owned())
            },
        );
    }

    let short = change(agent, "POST", "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA");
    assert!(
        short.code == 500 && short.text().contains("AES-192"),
        "{}",
        short.text()
    );
    becomes("a key that is not there to be gone already", &200, || {
        change(agent, "DELETE", &new).code
    });

    // Under load: install, use, remove.
    let stop = Arc::new(AtomicBool::new(false));
    let load = busy(ports.clone(), stop.clone());
    let installing = format!("keyring -install={new}");
    let installed = (
        Some(0),
        "==> Installing new gossip encryption key...\n".to_owned(),
    );
    for times in ["once", "a second time, which changes nothing"] {
        becomes(&format!("the installation, {times}"), &installed, || {
            agent.cli_line(&installing)
        });
    }
    becomes(
        "both keys",
        &(counts(&[(&old, 3), (&new, 3)]), counts(&[(&old, 3)]), 3),
        || keys(agent, PATH),
    );
    let used = (
        Some(0),
        "==> Changing primary gossip encryption key...\n".to_owned(),
    );
    becomes("the new key's use", &used, || {
        agent.cli_line(&format!("keyring -relay-factor 2 -use {new}"))
    });
    becomes("its use by all", &counts(&[(&new, 3)]), || {
        keys(agent, PATH).1
    });
    let removed = (
        Some(0),
        "==> Removing gossip encryption key...\n".to_owned(),
    );
    becomes("the old key's removal", &removed, || {
        agent.cli_line(&format!("keyring -remove {old}"))
    });
    let listed =
        format!("==> Gathering installed encryption keys...\n\ndc1 (LAN):\n  {new} [3/3]\n");
    becomes("the list", &(Some(0), listed), || {
        agent.cli_line("keyring -list")
    });

    // Gossip with the new key only.
    let last = http::request(ports[0], "PUT", "/v1/event/fire/last", b"");
    assert_eq!(last.code, 200);
    for port in &ports {
        wait("the last event", TEST_TIMEOUT, || {
            match http::request(*port, "GET", "/v1/event/list?name=last", b"").json()? {
                Value::Array(list) if list.len() == 1 => Ok(()),
                other => Err(other.to_string()),
            }
        });
    }

    stop.store(true, Ordering::Relaxed);
    let (fired, amiss) = load.join().unwrap();
    assert_eq!(amiss, Vec::<String>::new());
    println!("{fired} events fired while the key changed");
    for port in &ports {
        wait("every event at every agent", TEST_TIMEOUT, || {
            let list = http::request(*port, "GET", "/v1/event/list", b"").json()?;
            let received = list.as_array().into_iter().flatten();
            let received = received
                .filter(|e| e["Name"].as_str().is_some_and(|n| n.starts_with("during-")))
                .count();
            if received == fired {
                Ok(())
            } else {
                Err(format!("{received} of {fired}"))
            }
        });
    }

    // The keyring file has mode 0600 and is used at the next start. No key is logged.
    for node in &mut federation.nodes {
        let path = node.dir.join("data/serf/local.keyring");
        assert_eq!(
            fs::read_to_string(&path).unwrap(),
            format!("[\n  \"{new}\"\n]")
        );
        assert_eq!(
            fs::metadata(&path).unwrap().permissions().mode() & 0o777,
            0o600
        );
        assert!(
            !node.log().contains(&old) && !node.log().contains(&new),
            "a key in the log of {}",
            node.name
        );
    }

    let server = federation.node_mut("dc1-server-2");
    server.terminate();
    server.start();
    federation.settle();
    let agent = federation.agent("dc1");
    becomes(
        "all three to have the key",
        &(counts(&[(&new, 3)]), counts(&[(&new, 3)]), 3),
        || keys(agent, PATH),
    );
    let log = federation.node("dc1-server-2").log();
    assert!(
        log.contains("is not among the keys of the keyring file") && !log.contains(&old),
        "{log}"
    );
}

#[test]
fn who_does_not_answer_is_named() {
    let mut federation = Federation::prepare("keyring-part", 2, 1);
    // Slow probes, so that a dead member counts as alive for a while.
    let slow = json!({"probe_interval": "60s", "probe_timeout": "30s"});
    let exports = json!([
        {"to": "*", "services": ["*"], "kv": ["*"]},
        {"to": "*", "methods": ["keyring"], "operations": ["read", "write"]},
    ]);
    federation.configure(|node| match node.role {
        // Each datacenter exports the keyring to the other (see
        // `ruling_is_refused_to_other_sites`).
        NodeKind::Server => {
            json!({ "gossip_lan": slow, "disable_keyring_file": true, "exports": exports })
        }
        _ => json!({ "gossip_lan": slow, "disable_keyring_file": true }),
    });
    for node in &mut federation.nodes {
        node.start();
    }
    federation.settle();
    becomes("both datacenters, each with its own key", &2, || {
        whole(federation.agent("dc1"))
    });
    assert!(
        !federation
            .agent("dc1")
            .dir
            .join("data/serf/local.keyring")
            .exists()
    );

    federation.node_mut("dc2-gateway").kill();
    let agent = federation.agent("dc1");
    wait("the list to be of one datacenter", TEST_TIMEOUT, || {
        let pools = list(agent);
        let gone = pools
            .iter()
            .find(|p| p["Datacenter"] == "dc2")
            .and_then(|p| p["Error"].as_str());
        if gone.is_some() {
            Ok(())
        } else {
            Err(format!("{pools:?}"))
        }
    });

    federation.node_mut("dc1-gateway").kill();
    let agent = federation.agent("dc1");
    let own = wait("the two that answer", TEST_TIMEOUT, || {
        let own = list(agent)
            .into_iter()
            .find(|p| p["Datacenter"] == "dc1")
            .ok_or("no dc1")?;
        if own["Error"] == "2/3 nodes reported success" {
            Ok(own)
        } else {
            Err(own.to_string())
        }
    });
    assert!(
        own["Messages"]["dc1-gateway"]
            .as_str()
            .unwrap()
            .contains("connection refused"),
        "{own}"
    );
    assert_eq!(
        own["Keys"]
            .as_object()
            .unwrap()
            .values()
            .collect::<Vec<_>>(),
        [2]
    );
    wait("the command to name it", TEST_TIMEOUT, || {
        match agent.cli_line("keyring -list -local-only -relay-factor=3") {
            (Some(1), text)
                if text.contains("[2/3]") && text.contains("dc1-gateway: no answer") =>
            {
                Ok(())
            }
            other => Err(format!("{other:?}")),
        }
    });

    // A change that missed a member fails and names the member.
    let answer = change(agent, "POST", &keygen());
    assert!(
        answer.code == 500 && answer.text().contains("dc1-gateway: no answer"),
        "{}",
        answer.text()
    );
}

/// `keyring -rotate` for all datacenters: each gets its own key. While a member is down its
/// datacenter keeps the old key in use; the same command continues later.
#[test]
fn each_datacenter_gets_a_key_of_its_own_and_a_stopped_change_goes_on() {
    let mut federation = Federation::prepare("rotate", 2, 1);
    let exports = json!([
        {"to": "*", "services": ["*"], "kv": ["*"]},
        {"to": "*", "methods": ["keyring"], "operations": ["read", "write"]},
    ]);
    federation.configure(|node| {
        if node.role == NodeKind::Server {
            json!({ "exports": exports })
        } else {
            json!({})
        }
    });
    federation.nodes.iter_mut().for_each(Node::start);
    federation.settle();
    let used = |federation: &Federation| -> BTreeMap<String, Vec<String>> {
        let keys = |pool: &Value| pool["Keys"].as_object().unwrap().keys().cloned().collect();
        let pools = list(federation.agent("dc1"));
        pools
            .iter()
            .map(|pool| (pool["Datacenter"].as_str().unwrap().to_owned(), keys(pool)))
            .collect()
    };
    becomes("both datacenters", &2, || whole(federation.agent("dc1")));
    let before = used(&federation);

    federation.node_mut("dc2-agent").kill();
    wait("dc2 to miss its agent", TEST_TIMEOUT, || {
        let checks = federation
            .agent("dc1")
            .get("/v1/health/state/critical?dc=dc2")
            .json()?;
        let down = checks
            .as_array()
            .into_iter()
            .flatten()
            .any(|check| check["Node"] == "dc2-agent");
        if down {
            Ok(())
        } else {
            Err(checks.to_string())
        }
    });

    let ports = |federation: &Federation, dc: &str| -> Vec<u16> {
        federation
            .nodes
            .iter()
            .filter(|n| n.dc == dc && n.child.is_some())
            .map(|n| n.http)
            .collect()
    };
    let stop = Arc::new(AtomicBool::new(false));
    let load = busy(ports(&federation, "dc1"), stop.clone());
    let file = federation.dir.0.join("new-keys.json");
    let rotate = format!(
        "keyring -datacenter dc1 -datacenter dc2 -rotate {}",
        file.display()
    );
    let all = |dc: &str| format!("{dc}: all 3 members use the new key, and have no other");
    wait(
        "dc1 to have its new key, and dc2 to say what is missing",
        TEST_TIMEOUT,
        || {
            let (code, text) = federation.agent("dc1").cli_line(&rotate);
            let waits = text.contains("dc2: not done")
                && text.contains("could not come back without it: dc2-agent.");
            if code == Some(1) && text.contains(&all("dc1")) && waits {
                Ok(())
            } else {
                Err(text)
            }
        },
    );

    let keys: BTreeMap<String, String> = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
    let half = used(&federation);
    assert_eq!(half["dc1"], [keys["dc1"].clone()]);
    assert!(
        half["dc2"].len() == 2 && half["dc2"].contains(&before["dc2"][0]),
        "{half:?}"
    );

    // The member returns with the old key, and the rotation completes.
    federation.node_mut("dc2-agent").start();
    federation.settle();
    wait("dc2 to have its agent", TEST_TIMEOUT, || {
        let checks = federation
            .agent("dc1")
            .get("/v1/health/state/critical?dc=dc2")
            .json()?;
        if checks == json!([]) {
            Ok(())
        } else {
            Err(checks.to_string())
        }
    });
    wait(
        "dc2 to have its new key",
        TEST_TIMEOUT,
        || match federation.agent("dc1").cli_line(&rotate) {
            (Some(0), text) if text.contains(&all("dc2")) => Ok(()),
            (_, text) => Err(text),
        },
    );

    let after = used(&federation);
    assert_eq!(
        (&after["dc1"], &after["dc2"]),
        (&vec![keys["dc1"].clone()], &vec![keys["dc2"].clone()])
    );
    assert_ne!(keys["dc1"], keys["dc2"]);
    stop.store(true, Ordering::Relaxed);
    assert_eq!(
        load.join().unwrap().1,
        Vec::<String>::new(),
        "nobody in dc1 noticed"
    );
    federation.settle();
}

fn list(node: &Node) -> Vec<Value> {
    node.get(PATH)
        .json()
        .unwrap()
        .as_array()
        .cloned()
        .unwrap_or_default()
}

/// Number of datacenters in which all members answered.
fn whole(node: &Node) -> usize {
    list(node)
        .iter()
        .filter(|pool| pool["Error"].as_str().unwrap_or_default().is_empty())
        .count()
}

#[test]
fn a_start_with_an_old_key_does_not_override_the_corrected_one() {
    let mut federation = Federation::start("keyring-old", 1, 1);
    let name = federation.agent("dc1").name.clone();
    let agent = federation.node_mut(&name);
    let file = agent.dir.join("data/serf/local.keyring");
    let (current, old) = (agent.config()["encrypt"].clone(), json!(keygen()));

    agent.kill();
    fs::remove_dir_all(agent.dir.join("data/serf")).unwrap();
    agent.edit_config(|config| config["encrypt"] = old.clone());
    agent.start();
    harness::wait_for_log("the members have another gossip key", || agent.log());
    agent.kill();
    agent.edit_config(|config| config["encrypt"] = current);
    agent.start();
    wait("the agent to join", TEST_TIMEOUT, || {
        agent.get("/v1/catalog/nodes").ok()
    });

    // A file with a key that the configuration lacks is kept, and the repeated warning names it.
    agent.kill();
    fs::write(&file, json!([old]).to_string()).unwrap();
    agent.start();
    harness::wait_for_log(&format!("delete {}", file.display()), || agent.log());
    assert!(file.exists());
}
