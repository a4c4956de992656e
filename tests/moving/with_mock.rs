//! Moves from a mock of Consul, with interruptions at the moments that matter.

use std::thread;

use causeway_testkit::harness::{TEST_TIMEOUT, dns, printed, wait};
use hickory_proto::rr::RecordType;
use serde_json::json;

use crate::locks;
use crate::machine::{Machine, column, run, until};
use crate::mock::Mock;
use crate::site::{APP, DNS_RULES, ROOT, Site, size};

const MOVE: &str = "/v1/operator/move";
/// The request with which the servers read all keys.
const ALL_KEYS: &str = "GET /v1/kv/?&recurse";

#[test]
fn keys_sessions_and_locks_have_one_owner_throughout() {
    let site = Site::with_mock("move", &size(1, 2));
    let (old, [first, second]) = (&site.old[0], &site.agents[..]) else {
        panic!()
    };
    old.put("/v1/kv/secret/key?flags=7", ROOT, &"hidden");
    old.put("/v1/kv/tree/gone", ROOT, &"1");
    old.put("/v1/kv/tree/kept", ROOT, &"1");
    let external = |port| json!({"Node": "db", "Address": "192.0.2.1", "Service": {"Service": "db", "Port": port}});
    old.put("/v1/catalog/register", ROOT, &external(1));
    let holder = second.session(APP, &json!({"LockDelay": "0s"}));
    assert!(second.acquire("leader", APP, &holder));

    site.step("start");
    site.wait_for_instances(&site.new[0]);
    site.switch(first, "TERM");

    // The lock of a Consul machine binds a switched one, and writes reach Consul.
    let rival = first.session(APP, &json!({"TTL": "1h"}));
    assert!(!first.acquire("leader", APP, &rival));
    first.put("/v1/kv/order", APP, &"1");
    first.put(
        "/v1/txn",
        APP,
        &json!([{"KV": {"Verb": "set", "Key": "in/txn", "Value": "Mg=="}}]),
    );
    assert_eq!(second.get("/v1/kv/order?raw", APP), 1);
    assert_eq!(second.get("/v1/kv/in/txn?raw", APP), 2);
    first.put("/v1/catalog/register", ROOT, &external(2));
    assert_eq!(old.get("/v1/catalog/service/db", ROOT)[0]["ServicePort"], 2);
    let mixed = json!([{"KV": {"Verb": "set", "Key": "a"}}, {"Node": {"Verb": "get", "Node": {"Node": "db"}}}]);
    let refused = first.http("PUT", "/v1/txn", ROOT, &mixed.to_string());
    assert!(refused.text().contains("split it"), "{}", refused.text());

    // Callers do not get the permissions of the move's token.
    assert_eq!(first.http("GET", "/v1/kv/secret/key", APP, "").code, 403);
    assert!(
        !first
            .get("/v1/kv/?keys", APP)
            .to_string()
            .contains("secret")
    );
    for verb in ["renew", "destroy"] {
        let path = format!("/v1/session/{verb}/{holder}");
        assert_eq!(first.http("PUT", &path, "", "").code, 403, "{verb}");
    }
    assert_eq!(
        first.http("PUT", MOVE, APP, r#"{"Action":"finish"}"#).code,
        403
    );
    assert!(!first.get(MOVE, ROOT).to_string().contains(ROOT));

    let refused = site.command(&Site::line("finish")).unwrap_err();
    assert!(refused.contains("still run on agent2"), "{refused}");
    site.switch(second, "TERM");
    assert!(first.acquire("leader", APP, &rival));

    let ended = second.session(APP, &json!({"LockDelay": "60s", "Behavior": "delete"}));
    assert!(second.acquire("delayed", APP, &ended));
    let tree = first.http("GET", "/v1/kv/tree/?recurse", APP, "").index();
    assert_eq!(first.http("DELETE", "/v1/kv/tree/gone", APP, "").code, 200);
    let leader = first.get("/v1/kv/leader", APP);
    let blocked = format!("/v1/kv/leader?index={}&wait=5m", leader[0]["ModifyIndex"]);

    thread::scope(|scope| {
        let watcher = scope.spawn(|| until(second, &blocked, APP, |it| it[0]["Session"].is_null()));
        wait("the blocking query", TEST_TIMEOUT, || {
            let count = site.mock().count("GET /v1/kv/leader?&index=");
            (count > 0).then_some(()).ok_or_else(String::new)
        });
        second.put(&format!("/v1/session/destroy/{ended}"), APP, &"");
        let keys = old.get("/v1/kv/?recurse", ROOT);
        assert!(site.step("finish").contains("Writes were held for"));

        let next = second.session(APP, &json!({}));
        assert!(
            !second.acquire("delayed", APP, &next),
            "Consul's lock delay was lost"
        );
        let fields = [
            "Key",
            "Value",
            "Flags",
            "Session",
            "LockIndex",
            "CreateIndex",
            "ModifyIndex",
        ];
        let [before, after] = [keys, first.get("/v1/kv/?recurse", ROOT)].map(|list| {
            let entries = list.as_array().unwrap().iter();
            entries
                .map(|it| fields.map(|field| it[field].clone()))
                .collect::<Vec<_>>()
        });
        assert_eq!(before, after);
        assert!(second.acquire("free", APP, &next));

        old.stop("KILL");
        assert!(!second.acquire("leader", APP, &next));
        let renewed = first.put(&format!("/v1/session/renew/{rival}"), APP, &"");
        assert_eq!(renewed[0]["NodeChecks"], json!(["serfHealth"]));
        assert!(first.http("GET", "/v1/kv/tree/?recurse", APP, "").index() > tree);
        first.put(&format!("/v1/kv/leader?release={rival}"), APP, &"");
        watcher.join().unwrap();
    });
    assert!(
        first.get("/v1/kv/leader", APP)[0]["ModifyIndex"].as_u64()
            > leader[0]["ModifyIndex"].as_u64()
    );

    let nodes = first.get("/v1/catalog/nodes", ROOT);
    assert_eq!(column(&nodes, "/Node"), ["agent1", "agent2", "db", "new1"]);
    assert!(!nodes.to_string().contains("causeway-mirror"), "{nodes}");
    assert_eq!(
        first.get("/v1/catalog/service/db", ROOT)[0]["ServicePort"],
        2
    );
    assert!(site.step("finish").contains("is finished"));
    assert!(
        site.command("causeway move abort")
            .unwrap_err()
            .contains("import -to")
    );
}

#[test]
fn a_machine_and_then_a_datacenter_of_a_federation_go_back() {
    let site = Site::in_federation("move-back", &size(1, 1));
    let (old, new, agent) = (&site.old[0], &site.new[0], &site.agents[0]);
    new.put("/v1/kv/own", &site.token(), &"1");
    wait("the refusal", TEST_TIMEOUT, || {
        match site.command(&Site::line("start")) {
            Err(text) if text.contains("keys or sessions of its own") => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    assert_eq!(
        new.http("DELETE", "/v1/kv/own", &site.token(), "").code,
        200
    );

    site.step("start");
    site.switch(agent, "TERM");
    agent.put("/v1/kv/order", APP, &"1");
    let root = std::fs::read_to_string(site.dir.0.join("dc0/token")).unwrap();
    let primary = site.primary.as_ref().unwrap();
    assert_eq!(primary.get("/v1/kv/order?raw&dc=dc1", root.trim()), 1);
    let refused = site.command("causeway move abort").unwrap_err();
    assert!(
        refused.contains("still run Causeway") && refused.contains("agent1"),
        "{refused}"
    );

    // A token that is deleted in Consul must not live on.
    let token = old.put(
        "/v1/acl/token",
        ROOT,
        &json!({"Policies": [{"Name": "app"}]}),
    );
    let read = || {
        agent.http(
            "GET",
            "/v1/kv/order",
            token["SecretID"].as_str().unwrap(),
            "",
        )
    };
    site.step("start");
    wait("the new token", TEST_TIMEOUT, || read().ok());
    let path = format!("/v1/acl/token/{}", token["AccessorID"].as_str().unwrap());
    assert_eq!(old.http("DELETE", &path, ROOT, "").code, 200);
    // These servers cannot write in their primary.
    site.wait_for_warning("still valid in Causeway: token");
    site.step("start");
    wait("its end", TEST_TIMEOUT, || {
        (read().code == 403).then_some(()).ok_or_else(String::new)
    });
    site.wait_for_good_status();

    site.switch_back(agent, "TERM");
    assert_eq!(agent.get("/v1/kv/order?raw", APP), 1);
    site.command("causeway move abort").unwrap();
    assert_eq!(
        column(&old.get("/v1/catalog/nodes", ROOT), "/Node"),
        ["agent1", "old1"]
    );
    assert_eq!(
        column(&new.get("/v1/catalog/nodes", ROOT), "/Node"),
        ["new1"]
    );
    assert_eq!(new.http("GET", "/v1/kv/order", ROOT, "").code, 404);
}

#[test]
fn a_finish_that_fails_or_is_killed_loses_nothing() {
    let site = Site::with_mock("move-kill", &size(3, 0));
    site.old[0].put("/v1/kv/before", ROOT, &"1");
    site.step("start");

    site.mock().hide_keys(true);
    wait("the refusal", TEST_TIMEOUT, || {
        match site.command(&Site::line("finish")) {
            Err(text) if text.contains("hides data") => Ok(()),
            Err(text) => Err(text),
            Ok(text) => panic!("it finished without the keys: {text}"),
        }
    });
    site.mock().hide_keys(false);

    // The leader and the command die while writes are held.
    let (first_copy, last_copy) = (site.mock().delay(ALL_KEYS), site.mock().delay(ALL_KEYS));
    let mut command = site.begin("finish");
    first_copy.wait_for_request();
    let (leader, follower) = (Site::leader(&site.new), site.console());
    follower.put("/v1/kv/while-copying", APP, &"1");
    drop(first_copy);
    last_copy.wait_for_request();
    command.kill().unwrap();
    command.wait().unwrap();
    leader.stop("KILL");

    follower.put("/v1/kv/after-the-kill", APP, &"1");
    until(follower, MOVE, ROOT, |status| {
        status["Phase"] != "finishing"
    });
    site.step("finish");
    site.old[0].stop("KILL");
    let keys = follower.get("/v1/kv/?keys", ROOT);
    assert_eq!(keys, json!(["after-the-kill", "before", "while-copying"]));
}

#[test]
fn a_finish_waits_for_the_writes_that_are_on_their_way() {
    let site = Site::with_mock("move-wait", &size(1, 0));
    let new = &site.new[0];
    site.step("start");

    let (slow, first_copy) = (
        site.mock().delay("PUT /v1/kv/slow"),
        site.mock().delay(ALL_KEYS),
    );
    let command = site.begin("finish");
    first_copy.wait_for_request();
    let answer = thread::scope(|scope| {
        let writer = scope.spawn(|| new.http("PUT", "/v1/kv/slow", APP, "1"));
        slow.wait_for_request();
        drop(first_copy);
        let output = printed(&command.wait_with_output().unwrap());
        assert!(output.contains("writes were resumed"), "{output}");
        drop(slow);
        writer.join().unwrap()
    });

    // On a busy machine the write may have timed out, and may still arrive.
    site.old[0].get("/v1/kv/slow", ROOT);
    site.step("finish");
    assert_eq!(new.get("/v1/kv/slow?raw", APP), 1, "{answer:?}");
}

#[test]
fn a_deposed_leader_acknowledges_no_write_that_missed_the_takeover() {
    let site = Site::with_mock("move-deposed", &size(3, 0));
    site.step("start");
    let (leader, follower) = (Site::leader(&site.new), site.console());
    let finish = site.prepared(&Site::line("finish"));

    let late = site.mock().delay("PUT /v1/kv/late");
    let answer = thread::scope(|scope| {
        let writer = scope.spawn(|| leader.http("PUT", "/v1/kv/late", APP, "1"));
        late.wait_for_request();
        leader.signal("STOP");
        until(follower, "/v1/status/leader", "", |it| {
            *it != "" && *it != json!(leader.at(8300))
        });
        wait("the finish", TEST_TIMEOUT, &finish);
        drop(late);
        site.old[0].get("/v1/kv/late", ROOT);
        leader.signal("CONT");
        writer.join().unwrap()
    });

    assert_eq!(follower.http("GET", "/v1/kv/late", APP, "").code, 404);
    assert_eq!(answer.code, 500, "{}", answer.text());
    assert_eq!(site.mock().count("PUT /v1/kv/late"), 1);
}

#[test]
fn a_write_reaches_consul_once_although_its_leader_dies() {
    let site = Site::with_mock("move-once", &size(3, 0));
    site.step("start");
    let (leader, follower) = (Site::leader(&site.new), site.console());

    let first = site.mock().delay("PUT /v1/kv/once");
    let answer = thread::scope(|scope| {
        let writer = scope.spawn(|| follower.http("PUT", "/v1/kv/once?cas=0", APP, "1"));
        first.wait_for_request();
        leader.stop("KILL");
        drop(first);
        writer.join().unwrap()
    });

    // A second attempt would answer `false`, although the client's write has happened.
    assert_eq!(site.mock().count("PUT /v1/kv/once"), 1);
    assert_eq!(answer.code, 500, "{}", answer.text());
    assert_eq!(follower.get("/v1/kv/once?raw", APP), 1);
}

#[test]
fn the_audit_log_has_the_results_of_the_writes_that_consul_applies() {
    let site = Site::with_mock("move-audit", &size(1, 0));
    let server = &site.new[0];
    let audit = json!({"audit": {"path": server.home.join("audit.json")}});
    server.write("dc1/audit.json", &audit);
    server.stop("KILL");
    server.restart();
    site.wait_for_good_status();
    site.step("start");

    for (outcome, index, code) in [("ok", 0, 200), ("failed", 1, 409)] {
        let path = format!("/v1/kv/single/{outcome}?cas={index}");
        assert_eq!(server.put(&path, APP, &"1"), outcome == "ok");
        let txn = json!([{"KV": {"Verb": "cas", "Key": format!("txn/{outcome}"), "Index": index}}]);
        let answer = server.http("PUT", "/v1/txn", APP, &txn.to_string());
        assert_eq!(answer.code, code, "{}", answer.text());

        for prefix in ["single", "txn"] {
            let search = format!("grep -h '/Apply.*key {prefix}/{outcome}.*}}$' audit-*.json");
            let line = wait(&search, TEST_TIMEOUT, || run(&server.home, &search));
            assert!(
                line.contains(&format!(r#""Outcome":"{outcome}""#)),
                "{line}"
            );
        }
    }
}

/// Waits until a name has this many addresses.
fn wait_for_addresses(at: &Machine, name: &str, count: usize) {
    wait(name, TEST_TIMEOUT, || {
        match dns::query_at(at.at(8600), name, RecordType::A, TEST_TIMEOUT) {
            Ok(reply) if reply.answers.len() == count => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
}

#[test]
fn a_datacenter_joins_a_federation_and_finishes_by_force() {
    let site = Site::in_federation("move-join", &size(1, 1));
    let (old, agent, primary) = (
        &site.old[0],
        &site.agents[0],
        site.primary.as_ref().unwrap(),
    );
    let root = std::fs::read_to_string(site.dir.0.join("dc0/token")).unwrap();
    let root = root.trim();

    // A mistaken address must not get its tokens into the federation.
    let line = format!(
        "{} -http-addr http://{}",
        Site::line("start"),
        primary.at(8500)
    );
    let refused = site
        .command(&format!("env -u CONSUL_HTTP_SSL {line}"))
        .unwrap_err();
    assert!(refused.contains("Nothing was copied"), "{refused}");
    assert_eq!(primary.http("GET", "/v1/acl/token/self", APP, "").code, 403);

    site.step("start");
    let has_web = |found: &serde_json::Value| column(found, "/Node/Node") == ["agent1"];
    until(
        primary,
        "/v1/health/service/web?passing&dc=dc1",
        root,
        has_web,
    );
    site.switch(agent, "TERM");
    let session = agent.session(APP, &json!({}));
    assert!(agent.acquire("leader", APP, &session));
    primary.put("/v1/kv/remote?dc=dc1", root, &"1");
    assert_eq!(old.get("/v1/kv/remote?raw", APP), 1);

    // The flag gives up the services of Consul's servers, but never their sessions.
    old.put(
        "/v1/agent/service/register",
        ROOT,
        &json!({"Name": "backup"}),
    );
    wait_for_addresses(agent, "backup.service.consul", 1);
    let refused = site.command(&Site::line("finish")).unwrap_err();
    assert!(refused.contains("old1 have services"), "{refused}");
    let forced = format!("{} -force", Site::line("finish"));
    let on_server = old.session(ROOT, &json!({}));
    let refused = site.command(&forced).unwrap_err();
    assert!(
        refused.contains("sessions on Consul's servers"),
        "{refused}"
    );
    old.put(&format!("/v1/session/destroy/{on_server}"), ROOT, &"");
    wait("the finish", TEST_TIMEOUT, || site.command(&forced));

    old.stop("KILL");
    wait_for_addresses(agent, "backup.service.consul", 0);
    until(
        primary,
        "/v1/health/service/web?passing&dc=dc1",
        root,
        has_web,
    );
    assert_eq!(
        primary.get("/v1/kv/leader?dc=dc1", root)[0]["Session"],
        session
    );
    assert_eq!(agent.get("/v1/kv/remote?raw", APP), 1);
    assert_eq!(primary.http("PUT", "/v1/kv/theirs", APP, "").code, 403);
}

#[test]
fn mirrored_nodes_are_marked_and_keep_their_health_while_the_mirror_is_cut() {
    let site = Site::with_mock("move-cut", &size(1, 2));
    let switched = &site.agents[0];
    site.step("start");
    site.switch(switched, "TERM");

    site.mock().cut(true);
    let marks = "/v1/health/state/any?filter=CheckID==mirrorOutdated";
    until(switched, marks, ROOT, |checks| {
        column(checks, "/Node") == ["agent2", "old1"]
    });
    wait_for_addresses(switched, "web.service.consul", 2);
    site.wait_for_instances(switched);
    let status = site.command("causeway move status").unwrap_err();
    assert!(status.contains("NOT current"), "{status}");
    assert!(switched.http("GET", "/v1/kv/any", APP, "").code >= 500);

    site.mock().cut(false);
    until(switched, marks, ROOT, |checks| *checks == json!([]));
}

#[test]
fn a_snapshot_has_no_way_to_consul() {
    let site = Site::with_mock("move-snapshot", &size(1, 0));
    let (old, new) = (&site.old[0], &site.new[0]);
    old.put("/v1/kv/key", APP, &"1");
    site.step("start");
    site.command("causeway snapshot save during.snap").unwrap();
    let archive = std::fs::File::open(site.dir.0.join("during.snap")).unwrap();
    let mut saved = Vec::new();
    std::io::copy(&mut flate2::read::MultiGzDecoder::new(archive), &mut saved).unwrap();
    let saved = String::from_utf8_lossy(&saved);
    assert!(saved.contains("old1") && !saved.contains(&site.mock().url));

    until(old, "/v1/catalog/node/new1", ROOT, |it| !it.is_null());
    site.mock().cut(true);
    site.command("causeway move abort -force").unwrap();
    let nodes = [new, old].map(|at| at.get("/v1/catalog/nodes", ROOT));
    assert_eq!(column(&nodes[0], "/Node"), ["new1"]);
    assert_eq!(column(&nodes[1], "/Node"), ["new1", "old1"]);
    site.mock().cut(false);

    // The restored servers neither use Consul nor open a second KV store.
    let restore = "causeway snapshot restore during.snap";
    site.command(restore).unwrap();
    let remedy = "repeat `causeway move start`";
    let refused = new.http("PUT", "/v1/kv/key", APP, "2").text();
    assert!(refused.contains(remedy), "{refused}");
    until(new, MOVE, ROOT, |it| {
        it["Error"].to_string().contains(remedy)
    });

    site.step("start");
    site.step("finish");
    let refused = site.command(restore).unwrap_err();
    assert!(refused.contains("lacks the keys"), "{refused}");
    assert_eq!(new.get("/v1/kv/key?raw", APP), 1);
}

#[test]
fn every_server_of_consul_forgets_a_switched_machine() {
    let site = Site::with_mock("move-prune", &size(1, 1));
    let second = Mock::start(site.old[0].at(8500));
    site.mock()
        .list_member(json!({"Name": "old2", "Status": 1, "Tags": {"role": "consul"}}));
    let refused = site.command(&Site::line("start")).unwrap_err();
    assert!(refused.contains("one -from for each"), "{refused}");

    let start = format!("{} -from {}", Site::line("start"), second.url);
    wait("the start", TEST_TIMEOUT, || site.command(&start));
    site.switch(&site.agents[0], "TERM");

    // One server has missed the gossip. As the leader, it would remove the node every minute.
    for server in [&second, site.mock()] {
        let prunings = || server.count("PUT /v1/agent/force-leave/agent1?prune");
        let before = prunings();
        server.list_member(json!({"Name": "agent1", "Status": 3}));
        wait("the pruning", TEST_TIMEOUT, || {
            (prunings() > before).then_some(()).ok_or_else(String::new)
        });
    }
}

#[test]
fn no_acquisition_skips_a_lock_delay() {
    let site = Site::with_mock("move-delay", &size(1, 0));
    // The server behind the mock runs Causeway.
    let (old, new) = (&site.old[0], &site.new[0]);
    assert_eq!(locks::count_skipped_delays(old, old, "own"), 0);
    site.step("start");
    locks::compare_responses(old, new);

    // A forwarded acquisition is repeated if its key changes after it was read.
    let session = new.session(APP, &json!({}));
    let (before, delay) = (
        site.mock().count("PUT /v1/txn"),
        site.mock().delay("PUT /v1/txn"),
    );
    thread::scope(|scope| {
        let acquisition = scope.spawn(|| new.acquire("changing", APP, &session));
        delay.wait_for_request();
        old.put("/v1/kv/changing", APP, &"");
        drop(delay);
        assert!(acquisition.join().unwrap());
    });
    assert!(site.mock().count("PUT /v1/txn") >= before + 2);
}

#[test]
fn a_finish_undoes_no_revocation_and_consul_is_watched_afterwards() {
    let site = Site::with_mock("move-revoked", &size(1, 0));
    let (old, new) = (&site.old[0], &site.new[0]);
    let start = format!(
        "{} -valid-datacenter dc1 -valid-datacenter dc7",
        Site::line("start")
    );
    wait("the start", TEST_TIMEOUT, || site.command(&start));
    let accessor = &new.get("/v1/acl/token/self", APP)["AccessorID"];
    site.command(&format!("causeway acl token delete -id {accessor}"))
        .unwrap();
    site.command(r#"causeway acl policy update -name agent -rules 'operator = "read"'"#)
        .unwrap();

    site.wait_for_warning(&format!(
        "in Causeway only: token {}, policy agent;",
        accessor.as_str().unwrap()
    ));
    site.step("finish");
    assert_eq!(new.http("GET", "/v1/acl/token/self", APP, "").code, 403);
    let policy = |name: &str| new.get(&format!("/v1/acl/policy/name/{name}"), &site.token());
    assert_eq!(policy("agent")["Rules"], r#"operator = "read""#);
    assert_eq!(policy("dns")["Datacenters"], json!(["dc1", "dc7"]));

    site.command("causeway move status").unwrap();
    assert!(old.acquire("leader", ROOT, &old.session(ROOT, &json!({}))));
    wait("the warnings", TEST_TIMEOUT, || {
        match site.command("causeway move status") {
            Err(text) if text.contains("new sessions of old1") && text.contains("only: leader") => {
                Ok(())
            }
            other => Err(format!("{other:?}")),
        }
    });
}

#[test]
fn a_datacenter_without_acls_moves() {
    Site::with_mock("move-open", &size(1, 1)).move_without_acls();
}

#[test]
fn a_switched_machine_that_cannot_register_is_reported() {
    let site = Site::with_mock("move-missing", &size(1, 1));
    let agent = &site.agents[0];
    site.step("start");
    // This token may not write the node.
    agent.write(
        "agent/token.json",
        &json!({"acl": {"tokens": {"agent": APP}}}),
    );
    agent.stop("TERM");
    site.start_causeway_on(agent);
    site.wait_for_warning("not registered in the catalog: agent1");

    agent.write("agent/token.json", &json!({}));
    site.switch(agent, "TERM");
    site.wait_for_good_status();
}

#[test]
fn consul_gets_only_valid_metadata_and_its_status_503_reaches_the_client() {
    let site = Site::with_mock("move-later", &size(1, 0));
    let (old, new) = (&site.old[0], &site.new[0]);
    let meta = json!({"app.version": "1", "consul-a": "1", "long": "x".repeat(513), "team": "a"});
    let external =
        json!({"Node": "db", "Address": "192.0.2.1", "Service": {"Service": "db", "Meta": meta}});
    new.put("/v1/catalog/register", &site.token(), &external);
    site.step("start");
    let stored = |at: &Machine| at.get("/v1/catalog/service/db", ROOT)[0]["ServiceMeta"].clone();
    assert_eq!([old, new].map(stored), [json!({"team": "a"}), meta]);

    site.mock()
        .answer("PUT /v1/kv/", 503, "rate limit exceeded");
    assert_eq!(new.http("PUT", "/v1/kv/key", APP, "1").code, 503);
}

#[test]
fn the_wrong_order_in_a_wan_federation_is_refused() {
    let site = Site::with_mock("move-order", &size(1, 0));
    site.mock().name_primary("dc9");
    site.expect_refusal("start", "Run `causeway move start` there first");
    site.mock().name_primary("dc1");
    site.mock()
        .answer("GET /v1/catalog/datacenters", 200, r#"["dc1","dc9"]"#);
    site.expect_refusal("start", "new servers or a gateway first");

    let insist = |verb| {
        wait(verb, TEST_TIMEOUT, || {
            site.command(&format!("{} -ignore-blockers", Site::line(verb)))
        })
    };
    insist("start");
    site.expect_refusal("finish", "dc9: its agents are unknown");
    insist("finish");
}

#[test]
fn a_datacenter_behind_a_gateway_keeps_its_names_until_its_servers_have_data() {
    const WEB: &str = "web.service.dc1.consul";
    let site = Site::stopped("move-gateway", &size(1, 1), true, true);
    let primary = site.primary.as_ref().unwrap();
    site.start_primary();
    site.start_consul();
    let root = std::fs::read_to_string(site.dir.0.join("dc0/token")).unwrap();
    primary.put(
        "/v1/acl/policy",
        root.trim(),
        &json!({"Name": "names", "Rules": DNS_RULES}),
    );
    site.at_primary("causeway acl token update -id anonymous -policy-name names; causeway tls cert create -gateway -dc dc1").unwrap();

    let [a, b, c, _] = primary.address.octets();
    let gateway = Machine::new(&site.dir.0, "gateway", [a, b, c, 101].into());
    let config = json!({
        "datacenter": "dc1", "primary_datacenter": "dc0", "node_name": "gateway", "data_dir": "data",
        "bind_addr": gateway.address, "client_addr": gateway.address, "ca_file": "../consul-agent-ca.pem",
        "cert_file": "../dc1-gateway-consul-0.pem", "key_file": "../dc1-gateway-consul-0-key.pem",
        "gateway": {"listen": "none", "peers": [primary.at(8443)], "consul": site.mock().url, "consul_token": ROOT},
    });
    gateway.write("gateway.json", &config);
    gateway.start("causeway agent -config-file gateway.json");
    wait_for_addresses(primary, WEB, 1);
    for flag in ["", "-undo"] {
        let output = site
            .at_primary(&format!("causeway federation drain {flag} dc0"))
            .unwrap();
        assert!(output.contains("dc1: runs Consul"), "{output}");
    }

    let refused = site
        .at_primary("causeway federation token create -datacenter dc1")
        .unwrap_err();
    assert!(refused.contains("`causeway leave`"), "{refused}");
    let assert_resolves = || {
        let reply = dns::query_at(primary.at(8600), WEB, RecordType::A, TEST_TIMEOUT).unwrap();
        assert_eq!(reply.answers.len(), 1, "{reply:?}");
    };
    run(
        &site.dir.0,
        &format!("causeway leave -http-addr {}", gateway.at(8500)),
    )
    .unwrap();
    site.create_new_servers();
    assert_resolves();
    site.start_new_servers();
    let path = "/v1/health/service/web?dc=dc1";
    wait("the refusal of the new servers", TEST_TIMEOUT, || {
        assert_resolves();
        let answer = primary.http("GET", path, "", "");
        assert_ne!(answer.json(), Ok(json!([])));
        answer
            .text()
            .contains("no data yet")
            .then_some(())
            .ok_or(answer.text())
    });

    site.step("start");
    assert_resolves();
    until(primary, path, "", |found| {
        column(found, "/Node/Node") == ["agent1"]
    });
}
