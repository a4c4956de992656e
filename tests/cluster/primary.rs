//! The primary datacenter, which keeps tokens and policies, and its move to another one.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

use causeway_testkit::harness::{
    Federation, Node, NodeKind, StopOnDrop, TEST_TIMEOUT, causeway, http, poll_delay, printed, wait,
};
use serde_json::{Value, json};

use super::acl::{get, text, token, two_datacenters};

/// The primary datacenter as a node reports it, with the whole response.
fn primary(node: &Node, root: &str) -> Result<(String, Value), String> {
    let report = get(node, "/v1/acl/replication", root).json()?;
    // Before any move, the primary gives Consul's response, which does not name it.
    let named = report["PrimaryDatacenter"].as_str().unwrap_or(&node.dc);
    Ok((named.to_owned(), report))
}

fn move_to(node: &Node, root: &str, to: &str, more: &[&str]) -> (bool, String) {
    let done = Command::new(causeway())
        .args([
            "acl",
            "primary",
            "move",
            "-http-addr",
            &format!("127.0.0.1:{}", node.http),
            "-token",
            root,
            "-to",
            to,
        ])
        .args(more)
        .output()
        .unwrap();
    (done.status.success(), printed(&done))
}

/// The primary moves to the other datacenter and back while tokens are created and deleted.
/// Afterwards both datacenters have exactly the acknowledged tokens. A move that fails changes
/// nothing.
#[test]
fn the_primary_is_moved_by_a_command_and_nothing_is_lost() {
    let (mut federation, root) = two_datacenters("primary", "extend-cache");
    let agents = ["dc1", "dc2"].map(|dc| federation.agent(dc).http);
    let one = federation.agent("dc1");
    let two = federation.agent("dc2");
    let (_, reader) = token(
        one,
        &root,
        "reader",
        "operator = \"write\" acl = \"read\"",
        &json!({}),
    );
    wait("the copy", TEST_TIMEOUT, || {
        get(two, "/v1/agent/members", &reader).ok().map(drop)
    });

    for (to, reason) in [("dc9", "dc9"), ("", "-to")] {
        let (done, report) = move_to(one, &root, to, &[]);
        assert!(!done && report.contains(reason), "{report}");
    }
    let (done, report) = move_to(one, &reader, "dc2", &[]);
    assert!(!done && report.contains("Permission denied"), "{report}");
    assert!(move_to(one, &root, "dc1", &[]).0, "where it is already");
    assert_eq!(primary(two, &root).unwrap().0, "dc1");

    // Writes at both datacenters continuously during the moves.
    let stop = std::sync::atomic::AtomicBool::new(false);
    let kept_at = [(); 2].map(|()| std::sync::atomic::AtomicUsize::new(0));
    let made: Vec<(BTreeMap<String, String>, Vec<String>)> = std::thread::scope(|scope| {
        let writers: Vec<_> = (0..2_usize)
            .map(|datacenter| {
                let stop = &stop;
                let root = &root;
                let kept_here = &kept_at[datacenter];
                scope.spawn(move || {
                    let mut surviving = BTreeMap::new();
                    let mut gone = Vec::new();
                    for n in 0_usize.. {
                        if stop.load(std::sync::atomic::Ordering::Relaxed) {
                            break;
                        }
                        poll_delay();
                        let body =
                            json!({ "Description": format!("of {datacenter}: {n}"), "Policies": [] }).to_string();
                        let headers = [("X-Consul-Token", root.as_str())];
                        let put = |method, path: &str, body: &str| {
                            http::request_with(agents[datacenter], method, path, &headers, body.as_bytes())
                        };
                        let Ok(it) = put("PUT", "/v1/acl/token", &body).json() else { continue };
                        let id = text(&it, "AccessorID");
                        let secret = text(&it, "SecretID");
                        if n % 3 == 0 && put("DELETE", &format!("/v1/acl/token/{id}"), "").code == 200 {
                            gone.push(id);
                        } else if n % 3 != 0 {
                            surviving.insert(id, secret);
                            kept_here.store(surviving.len(), std::sync::atomic::Ordering::Relaxed);
                        }
                    }
                    (surviving, gone)
                })
            })
            .collect();
        let ends = StopOnDrop(&stop);
        let moved = |to: &str, at: &Node| {
            let report = wait(
                &format!("the move to {to}"),
                TEST_TIMEOUT,
                || match move_to(at, &root, to, &[]) {
                    (true, report) if report.contains("primary datacenter now") => Ok(report),
                    (_, report) => Err(report),
                },
            );
            assert!(
                report.contains(&format!("{to} is the primary datacenter now"))
                    && !report.contains("primary_datacenter"),
                "{report}"
            );
        };
        moved("dc2", one);
        wait("both to know", TEST_TIMEOUT, || {
            match (primary(one, &root)?.0, primary(two, &root)?.0) {
                (a, b) if a == "dc2" && b == "dc2" => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
        // Requested at the other datacenter, too.
        moved("dc1", one);
        moved("dc2", two);
        wait(
            "tokens that were made at both datacenters",
            TEST_TIMEOUT,
            || {
                let surviving = kept_at
                    .each_ref()
                    .map(|surviving| surviving.load(std::sync::atomic::Ordering::Relaxed));
                if surviving.contains(&0) {
                    Err(format!("{surviving:?}"))
                } else {
                    Ok(())
                }
            },
        );
        drop(ends);
        writers
            .into_iter()
            .map(|writer| writer.join().unwrap())
            .collect()
    });
    let counts: Vec<_> = made
        .iter()
        .map(|(surviving, gone)| (surviving.len(), gone.len()))
        .collect();
    println!("kept and deleted at each datacenter: {counts:?}");
    let ids = |node: &Node| -> Result<Vec<String>, String> {
        let all = get(node, "/v1/acl/tokens", &root).json()?;
        Ok(all
            .as_array()
            .unwrap()
            .iter()
            .map(|it| text(it, "AccessorID"))
            .collect())
    };
    wait("the same at both", TEST_TIMEOUT, || {
        let mut here = ids(one)?;
        let mut there = ids(two)?;
        here.sort();
        there.sort();
        let missing = made
            .iter()
            .flat_map(|(surviving, _)| surviving.keys())
            .filter(|id| !here.contains(id))
            .count();
        let left = made
            .iter()
            .flat_map(|(_, gone)| gone)
            .filter(|id| here.contains(id))
            .count();
        match here == there && missing + left == 0 {
            true => Ok(()),
            false => Err(format!(
                "{} and {}; {missing} are missing, {left} came back",
                here.len(),
                there.len()
            )),
        }
    });

    // Replication starts a new term with each move.
    let report = wait("replication to run", TEST_TIMEOUT, || {
        let report = primary(one, &root)?.1;
        let is = (
            &report["SourceDatacenter"],
            &report["Running"],
            &report["PrimaryTerm"],
        );
        if is == (&json!("dc2"), &json!(true), &json!(3)) {
            Ok(report)
        } else {
            Err(report.to_string())
        }
    });
    assert!(report["LagMilliseconds"].is_u64(), "{report}");
    wait("the lag among the metrics", TEST_TIMEOUT, || {
        let metrics = get(
            federation.node("dc1-server-1"),
            "/v1/agent/metrics?format=prometheus",
            &root,
        )
        .ok()?
        .text();
        if metrics.contains("causeway_acl_replication_lag_seconds") {
            Ok(())
        } else {
            Err("none".to_owned())
        }
    });

    // No datacenter accepts a second bootstrap.
    for node in [one, two] {
        assert_ne!(node.request("PUT", "/v1/acl/bootstrap", "", "").code, 200);
    }

    // The move outlives a restart, with configuration files that still name dc1.
    for node in &mut federation.nodes {
        node.kill();
        node.start();
    }
    let one = federation.agent("dc1");
    let two = federation.agent("dc2");
    wait("both after a restart", TEST_TIMEOUT, || {
        match (primary(one, &root)?.0, primary(two, &root)?.0) {
            (a, b) if a == "dc2" && b == "dc2" => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });

    let (_, late) = token(
        one,
        &root,
        "late",
        "key_prefix \"\" { policy = \"write\" }",
        &json!({}),
    );
    wait("a token of dc1, made at the primary", TEST_TIMEOUT, || {
        two.request("PUT", "/v1/kv/a", &late, "1").ok().map(drop)
    });

    // While the primary is down, only `-force` moves it. The former primary follows after it has
    // been told to.
    for node in federation.nodes.iter_mut().filter(|node| node.dc == "dc2") {
        node.kill();
    }
    let one = federation.agent("dc1");
    let (done, report) = move_to(one, &root, "dc1", &[]);
    assert!(!done, "{report}");
    assert_eq!(primary(one, &root).unwrap().0, "dc2", "nothing was changed");

    let body = json!({ "Description": "alone" }).to_string();
    assert_ne!(one.request("PUT", "/v1/acl/token", &root, &body).code, 200);
    let (done, report) = move_to(one, &root, "dc1", &["-force"]);
    assert!(
        done && report.contains("dc1 is the primary datacenter now (move 4)"),
        "{report}"
    );
    assert_eq!(one.request("PUT", "/v1/acl/token", &root, &body).code, 200);
    for node in federation.nodes.iter_mut().filter(|node| node.dc == "dc2") {
        node.start();
    }
    let one = federation.agent("dc1");
    let two = federation.agent("dc2");
    wait("dc2 to be told", TEST_TIMEOUT, || {
        match move_to(two, &root, "dc1", &["-force"]) {
            (true, _) => Ok(()),
            (false, report) => Err(report),
        }
    });
    wait("dc2 to follow", TEST_TIMEOUT, || {
        let there = get(two, "/v1/acl/tokens", &root).json()?.to_string();
        if there.contains("\"alone\"") {
            Ok(())
        } else {
            Err("not copied".into())
        }
    });
    assert_eq!(primary(one, &root).unwrap().0, "dc1");
}

/// A handover moves config entries and prepared queries while they are written, with access control
/// and without. No acknowledged write is lost, and the third datacenter follows.
#[test]
fn a_handover_moves_config_entries_and_queries() {
    std::thread::scope(|scope| {
        scope.spawn(|| hand_over("handover-open", ""));
        hand_over("handover-acl", ROOT);
    });
}

const ROOT: &str = "5e0b7a52-6d1c-4f0e-9a53-0d7a4b1f2c3d";

/// Three datacenters that are not started yet. `root`: the management token; empty: no ACLs.
fn three_datacenters(name: &str, root: &str) -> Federation {
    let federation = Federation::prepare(name, 3, 1);
    federation.configure(|node| match root {
        // Without tokens, only an export lets another datacenter move the primary.
        "" if node.role == NodeKind::Server => json!({ "primary_datacenter": "dc1", "exports": [
            { "to": "*", "services": ["*"], "kv": ["*"], "operations": ["read", "write"] },
            { "to": "*", "methods": ["acl", "config", "status"], "operations": ["read", "write"] },
        ] }),
        "" => json!({ "primary_datacenter": "dc1" }),
        _ => json!({ "primary_datacenter": "dc1", "acl": {
            "enabled": true, "default_policy": "deny",
            "tokens": { "initial_management": root, "agent": root, "replication": root },
        } }),
    });
    federation
}

fn promote(node: &Node, root: &str, args: &[&str]) -> Result<String, String> {
    promote_with_code(node, root, args, 0)
}

/// The output of the command; an error unless it exits with this code.
fn promote_with_code(node: &Node, root: &str, args: &[&str], code: i32) -> Result<String, String> {
    let address = format!("127.0.0.1:{}", node.http);
    let done = Command::new(causeway())
        .args([
            "federation",
            "promote",
            "-http-addr",
            &address,
            "-token",
            root,
        ])
        .args(args)
        .output()
        .unwrap();
    if done.status.code() == Some(code) {
        Ok(printed(&done))
    } else {
        Err(printed(&done))
    }
}

/// Waits until a list has exactly the entries with these names.
fn await_names(node: &Node, root: &str, path: &str, names: &BTreeSet<String>) {
    wait(&format!("{path} in {}", node.dc), TEST_TIMEOUT, || {
        let all = get(node, path, root).json()?;
        let found: BTreeSet<String> = all
            .as_array()
            .unwrap()
            .iter()
            .map(|it| text(it, "Name"))
            .collect();
        (found == *names)
            .then_some(())
            .ok_or_else(|| format!("{found:?} instead of {names:?}"))
    });
}

fn hand_over(name: &str, root: &str) {
    const RULES: &str = "/v1/config/service-resolver";
    let mut federation = three_datacenters(name, root);
    federation.nodes.iter_mut().for_each(Node::start);
    let all = ["dc1", "dc2", "dc3"].map(|dc| federation.agent(dc));
    let [one, two, three] = all;
    let query =
        |name: &str| json!({ "Name": name, "Service": { "Service": "consul" } }).to_string();
    let made = wait("a query", TEST_TIMEOUT, || {
        one.request("POST", "/v1/query", root, &query("old")).json()
    });
    for node in all {
        await_names(node, root, "/v1/query", &["old".to_owned()].into());
    }

    let stop = std::sync::atomic::AtomicBool::new(false);
    let port = one.http;
    let mut rules: BTreeSet<String> = std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let mut written = BTreeSet::new();
            while !stop.load(std::sync::atomic::Ordering::Relaxed) {
                let name = format!("web-{}", written.len());
                let rule = json!({ "Kind": "service-resolver", "Name": name }).to_string();
                wait("a rule", TEST_TIMEOUT, || {
                    http::request_with(
                        port,
                        "PUT",
                        "/v1/config",
                        &[("X-Consul-Token", root)],
                        rule.as_bytes(),
                    )
                    .ok()
                });
                written.insert(name);
                poll_delay();
            }
            written
        });
        let ends = StopOnDrop(&stop);
        wait("the handover", TEST_TIMEOUT, || {
            let report = promote(three, root, &["dc2"])?;
            report
                .contains("dc2 is the primary datacenter now (move 1)")
                .then_some(())
                .ok_or(report)
        });
        drop(ends);
        writer.join().unwrap()
    });
    for node in all {
        await_names(node, root, RULES, &rules);
    }

    // dc2 owns what dc1 wrote: its deletions reach everybody.
    let path = format!("/v1/query/{}", text(&made, "ID"));
    let refused = one.request("DELETE", &path, root, "");
    assert!(
        refused.text().contains("copied from dc2"),
        "{}",
        refused.text()
    );
    two.request("DELETE", &path, root, "").ok().unwrap();
    two.request("POST", "/v1/query", root, &query("new"))
        .ok()
        .unwrap();
    let first = rules.pop_first().unwrap();
    two.request("DELETE", &format!("{RULES}/{first}"), root, "")
        .ok()
        .unwrap();
    for node in all {
        await_names(node, root, "/v1/query", &["new".to_owned()].into());
        await_names(node, root, RULES, &rules);
    }

    // The new primary is lost in its turn.
    federation
        .nodes
        .iter_mut()
        .filter(|node| node.dc == "dc2")
        .for_each(Node::kill);
    let [one, three] = ["dc1", "dc3"].map(|dc| federation.agent(dc));
    wait("the promotion by force", TEST_TIMEOUT, || {
        promote(one, root, &["-force", "dc3"])
    });
    let rule = json!({ "Kind": "service-resolver", "Name": "last" }).to_string();
    one.request("PUT", "/v1/config", root, &rule).ok().unwrap();
    rules.insert("last".to_owned());
    for node in [one, three] {
        await_names(node, root, RULES, &rules);
        await_names(node, root, "/v1/query", &["new".to_owned()].into());
    }
}
