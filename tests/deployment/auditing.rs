//! An operator finds who changed what, and limits who connects, as the manual says.

use std::fs;
use std::io::{ErrorKind, Read};
use std::net::TcpStream;

use causeway_testkit::deployment::{Deployment, Machine, Options, printed, succeeded};
use causeway_testkit::harness::{TEST_TIMEOUT, wait, wait_for_log};
use causeway_testkit::manual::code_block;
use serde_json::{Value, json};

use crate::ageing::await_words;
use crate::health::SmallDisk;

const VALUE: &str = "a-confidential-value";
const PUBLIC_KEY: &str = "-----BEGIN PUBLIC KEY-----
MFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAEXVfzFVYga13ctj18ycVWvsFpY6mt
yajCt/VnryR0UEWje5+mWozW1SbFLKhPC7I+G2FuWcxunOvhUGTcBhGFFw==
-----END PUBLIC KEY-----";
const WEB: &str = "web.service.dc3.consul";

/// A code block about the audit log, with the machine's own directory.
fn log_block(machine: &Machine, name: &str) -> String {
    let directory = machine.home.join("audit");
    code_block(name).replace("/var/log/causeway", directory.to_str().unwrap())
}

fn start(name: &str) -> Deployment {
    let prepare = |machine: &Machine| {
        fs::write(
            machine.config_dir.join("audit.hcl"),
            log_block(machine, "audit-config"),
        )
        .unwrap();
    };
    Deployment::start_with(
        name,
        &Options {
            prepare: &prepare,
            ..Options::default()
        },
    )
}

/// The complete lines of the audit logs of all machines in a datacenter.
fn audit_log(deployment: &Deployment, datacenter: &str) -> String {
    let machines = deployment
        .machines
        .iter()
        .filter(|it| it.datacenter == datacenter);
    let files = machines
        .filter_map(|it| fs::read_dir(it.home.join("audit")).ok())
        .flatten();
    files
        .map(|file| {
            let mut text = fs::read_to_string(file.unwrap().path()).unwrap();
            text.truncate(text.rfind('\n').map_or(0, |end| end + 1));
            text
        })
        .collect()
}

/// Waits for a line that has all of these texts.
fn await_line(deployment: &Deployment, datacenter: &str, texts: &[&str]) -> Value {
    wait(&format!("{texts:?} in the audit log"), TEST_TIMEOUT, || {
        let log = audit_log(deployment, datacenter);
        let line = log
            .lines()
            .find(|line| texts.iter().all(|text| line.contains(text)));
        line.map(|line| line.parse().unwrap())
            .ok_or_else(|| log.clone())
    })
}

fn put(machine: &Machine, path: &str, token: &str, body: &str) -> String {
    wait(path, TEST_TIMEOUT, || machine.put(path, token, body).ok()).text()
}

fn get(machine: &Machine, path: &str, token: &str) -> Value {
    wait(path, TEST_TIMEOUT, || machine.get(path, token).json())
}

fn run(machine: &Machine, script: &str) -> String {
    wait(script, TEST_TIMEOUT, || machine.shell(script))
}

#[test]
fn the_journal_and_the_audit_log_name_the_author_of_each_change() {
    let deployment = start("auditing");
    find_who_changed_a_key(&deployment);
    find_administrative_changes(&deployment);
    find_refusals(&deployment);
    hide_authors_from_other_datacenters(&deployment);
    lose_lines_and_recover(&deployment);

    let tokens = get(
        deployment.server("dc1"),
        "/v1/acl/tokens",
        &deployment.token("dc1"),
    );
    let secrets = tokens
        .as_array()
        .unwrap()
        .iter()
        .map(|token| token["SecretID"].as_str().unwrap());
    let logs = ["dc1", "dc2", "dc3"]
        .map(|name| audit_log(&deployment, name))
        .concat();
    for secret in secrets
        .filter(|it| *it != "anonymous")
        .chain([VALUE, "derived:", "key_prefix"])
    {
        assert!(!logs.contains(secret), "{secret} is in:\n{logs}");
    }
}

fn find_who_changed_a_key(deployment: &Deployment) {
    let token = deployment.create_token(r#"key_prefix "shop/" { policy = "write" }"#);
    let operator = deployment.server("dc1");
    let changes = code_block("audit-changes");
    // The leader, its followers, an agent and other datacenters each have their own path to Raft.
    for writer in &deployment.machines {
        put(
            writer,
            "/v1/kv/shop/price?dc=dc1",
            &token.secret,
            &format!("{VALUE} {}", writer.name),
        );
        let found = run(operator, &changes);
        let source = format!(" via {} in {}\n", writer.name, writer.datacenter);
        assert!(
            found.contains(&format!("by {} from 127.", token.accessor)) && found.ends_with(&source),
            "{found}"
        );
        await_line(
            deployment,
            "dc1",
            &["\"ok\"", "kv.set", &token.accessor, &writer.name],
        );
    }
    let described = run(
        operator,
        &format!(
            "ACCESSOR_ID={}\n{}",
            token.accessor,
            code_block("audit-read-token")
        ),
    );
    assert!(described.contains(&token.policy_id), "{described}");
    let servers = deployment.servers("dc1");
    assert!(
        servers
            .iter()
            .any(|server| server.shell(&log_block(server, "audit-search")).is_ok())
    );
    assert!(run(operator, "causeway changes -kind=key").ends_with("changed   key shop/price\n"));

    put(operator, "/v1/kv/shop/price?cas=1", &token.secret, VALUE);
    await_line(deployment, "dc1", &["kv.cas", "\"failed\""]);

    let before = run(operator, &changes);
    let leader = deployment.leader("dc1");
    leader.kill();
    leader.start();
    assert_eq!(run(operator, &changes), before);
}

fn find_administrative_changes(deployment: &Deployment) {
    let (operator, root) = (deployment.server("dc1"), &deployment.token("dc1"));
    let own = get(operator, "/v1/acl/token/self", root);
    let accessor = own["AccessorID"].as_str().unwrap();
    let deleted = deployment.create_token("").accessor;
    run(
        operator,
        &format!("causeway acl token delete -id {deleted}"),
    );
    // dc2 forwards this write to the primary.
    let entry = json!({ "Kind": "service-defaults", "Name": "shop", "Meta": { "a": VALUE } });
    put(
        deployment.agent("dc2"),
        "/v1/config",
        root,
        &entry.to_string(),
    );
    run(operator, "causeway federation drain -for 1h dc3");
    run(operator, "causeway federation drain -undo dc3");

    let changes = run(operator, "causeway changes -authors -limit=0");
    for (change, node, logged) in [
        (
            &*format!("removed   token {deleted}"),
            "dc1-server-1",
            "delete token",
        ),
        ("added     service-defaults shop", "dc2-agent", "config.set"),
        ("added     drain of dc3", "dc1-server-1", "drain.set"),
        ("removed   drain of dc3", "dc1-server-1", "drain.end"),
    ] {
        let is_it = |line: &str| {
            [change, accessor, node]
                .iter()
                .all(|text| line.contains(text))
        };
        assert!(changes.lines().any(is_it), "{change} is not in:\n{changes}");
        await_line(deployment, "dc1", &[logged, accessor, node, "\"ok\""]);
    }
    await_line(deployment, "dc3", &["config.set", "\"Internal\":true"]);

    put(
        deployment.agent("dc2"),
        "/v1/agent/maintenance?enable=false",
        root,
        "",
    );
    await_line(
        deployment,
        "dc2",
        &["PUT /v1/agent/maintenance", accessor, "\"ok\""],
    );
    put(operator, "/v1/event/fire/deploy?dc=dc2", root, VALUE);
    await_line(deployment, "dc2", &["event deploy", accessor, "\"ok\""]);
}

fn find_refusals(deployment: &Deployment) {
    let reader = deployment.create_token(r#"key_prefix "shop/" { policy = "read" }"#);
    let agent = deployment.agent("dc1");
    let txn = r#"[{"KV": {"Verb": "delete", "Key": "shop/price"}}]"#;
    for (method, path, body, operation) in [
        ("PUT", "/v1/kv/shop/price", VALUE, "Kv/Apply"),
        ("GET", "/v1/kv/other", "", "Kv/Get"),
        ("PUT", "/v1/txn", txn, "Txn/Apply"),
        ("PUT", "/v1/agent/reload", "", "/v1/agent/reload"),
        (
            "PUT",
            "/v1/agent/service/register",
            r#"{"Name": "a"}"#,
            "/v1/agent/service/register",
        ),
    ] {
        wait(path, TEST_TIMEOUT, || {
            match agent.http(method, path, &reader.secret, body) {
                answer if matches!(answer.code, 403 | 409) => Ok(()),
                answer => Err(answer.text()),
            }
        });
        let line = await_line(
            deployment,
            "dc1",
            &["\"denied\"", operation, &reader.accessor],
        );
        assert_eq!(line["Author"]["Node"], agent.name, "{line}");
        if path.ends_with("register") {
            assert_eq!(line["Objects"], json!(["a"]), "{line}");
        }
    }

    let journal = get(agent, "/v1/changes?all", &reader.secret);
    let changes = journal["Changes"].as_array().unwrap();
    assert!(
        changes.len() == 1 && changes[0].get("Author").is_none(),
        "{journal}"
    );
    let output = printed(&agent.cli_as(&reader.secret, &["changes", "-authors"]));
    assert!(output.contains("the token needs acl:read"), "{output}");
}

fn hide_authors_from_other_datacenters(deployment: &Deployment) {
    let (caller, owner, root) = (
        deployment.agent("dc2"),
        deployment.server("dc3"),
        &deployment.token("dc1"),
    );
    put(caller, "/v1/kv/relayed?dc=dc3", root, VALUE);
    for (methods, authors, node) in [
        (["status"], "hidden", Value::Null),
        (["acl"], "shown", json!("dc2-agent")),
    ] {
        let exports = json!([{ "to": "*", "kv": ["*"] }, { "to": "*", "methods": methods }]);
        owner.write_config("exports.json", &json!({ "exports": exports }));
        owner.run(&["reload"]);
        let journal = get(caller, "/v1/changes?kind=key&dc=dc3", root);
        assert_eq!(journal["Authors"], authors);
        assert_eq!(journal["Changes"][0]["Key"], "relayed");
        assert_eq!(journal["Changes"][0]["Author"]["Node"], node);
    }
    assert_eq!(caller.put("/v1/kv/relayed?dc=dc3", root, "").code, 403);
    await_line(
        deployment,
        "dc3",
        &["\"denied\"", "writing keys", "dc2-agent"],
    );
}

/// A file in place of the directory makes every write of the log fail, also for root.
fn lose_lines_and_recover(deployment: &Deployment) {
    let (server, token) = (deployment.server("dc2"), &deployment.token("dc2"));
    let (directory, moved) = (server.home.join("audit"), server.home.join("moved"));
    fs::rename(&directory, &moved).unwrap();
    fs::write(&directory, "").unwrap();
    fs::remove_dir_all(moved).unwrap();
    put(server, "/v1/kv/unlogged", token, "");
    wait_for_log("the audit log is losing lines", || server.log());
    let metrics = server
        .get("/v1/agent/metrics?format=prometheus", token)
        .text();
    let lost = metrics
        .lines()
        .find(|line| line.starts_with("causeway_audit_lost_lines_total"));
    assert!(lost.is_some_and(|line| !line.ends_with(" 0")), "{metrics}");

    fs::remove_file(directory).unwrap();
    put(server, "/v1/kv/logged", token, "");
    await_line(deployment, "dc2", &["key logged"]);
    assert!(await_line(deployment, "dc2", &["\"lost\""])["Lines"].as_u64() > Some(0));
}

#[test]
fn the_api_lists_the_later_kinds_only_on_request() {
    let deployment = Deployment::shared();
    for (query, is_listed) in [("", false), ("?all", true), ("?kind=acl", true)] {
        let journal = get(
            deployment.agent("dc1"),
            &format!("/v1/changes{query}"),
            &deployment.token("dc1"),
        );
        assert_eq!(
            journal.to_string().contains(r#""Kind":"acl""#),
            is_listed,
            "{query:?}"
        );
    }
}

#[test]
fn failed_logins_and_deletions_are_logged_as_requested_and_without_secrets() {
    let deployment = start("audit-requests");
    log_failures_without_their_secrets(&deployment);
    log_a_deletion_of_all_keys_as_requested(&deployment);
    log_conditions_that_the_leader_checks(&deployment);
    log_the_results_of_rotations(&deployment);
}

/// For these failures, the leader writes another command to the Raft log, or none.
fn log_conditions_that_the_leader_checks(deployment: &Deployment) {
    let (agent, root) = (deployment.agent("dc1"), &deployment.token("dc1"));
    let [holder, ended, rival] = [(); 3].map(|()| {
        let settings = r#"{"LockDelay": "60s", "Checks": []}"#;
        let created: Value = put(agent, "/v1/session/create", root, settings)
            .parse()
            .unwrap();
        created["ID"].as_str().unwrap().to_owned()
    });
    let acquire = |key, session| put(agent, &format!("/v1/kv/{key}?acquire={session}"), root, "");
    assert_eq!(acquire("held", &holder).trim(), "true");
    assert_eq!(acquire("delayed", &ended).trim(), "true");
    put(agent, &format!("/v1/session/destroy/{ended}"), root, "");

    for key in ["delayed", "held"] {
        assert_eq!(acquire(key, &rival).trim(), "false");
        let txn = json!([{"KV": {"Verb": "lock", "Key": key, "Session": rival}}]);
        assert_eq!(agent.put("/v1/txn", root, &txn.to_string()).code, 409);
    }
    let path = "/v1/config/service-defaults/shop?cas=1";
    assert_eq!(agent.http("DELETE", path, root, "").json().unwrap(), false);

    // The lines are written in order, so the others precede this one.
    put(agent, "/v1/kv/last", root, "");
    await_line(deployment, "dc1", &["key last"]);
    let log = audit_log(deployment, "dc1");
    let missing = [
        ("kv.lock", "key delayed"),
        ("kv.lock", "key held"),
        ("txn", "lock key delayed"),
        ("txn", "lock key held"),
        ("config.delete-cas", "service-defaults shop"),
    ]
    .map(|(operation, object)| {
        format!(r#""failed","Operation":"{operation}","Objects":["{object}"]"#)
    })
    .into_iter()
    .filter(|line| !log.contains(line));
    assert_eq!(Vec::from_iter(missing), [""; 0], "{log}");
}

/// The datacenter that rotates logs the result, although the operator's agent is in another one.
fn log_the_results_of_rotations(deployment: &Deployment) {
    let operator = deployment.server("dc1");
    let rotate = "causeway federation rotate gossip -datacenter dc3 -timeout 0s";
    let logged = |outcome| {
        await_line(
            deployment,
            "dc3",
            &["Keyrings/Rotate", outcome, &operator.name],
        )
    };
    run(operator, rotate);
    logged("\"ok\"");

    deployment.agent("dc3").kill();
    await_words(operator, rotate, "dc3-agent");
    logged("\"failed\"");
}

fn log_failures_without_their_secrets(deployment: &Deployment) {
    let (agent, root) = (deployment.agent("dc1"), &deployment.token("dc1"));
    let method =
        json!({ "Name": "ci", "Type": "jwt", "Config": { "JWTValidationPubKeys": [PUBLIC_KEY] } });
    put(agent, "/v1/acl/auth-method", root, &method.to_string());
    for (caller, method) in [(agent, "ci"), (deployment.server("dc1"), "unknown")] {
        let login = json!({ "AuthMethod": method, "BearerToken": VALUE }).to_string();
        assert_ne!(caller.http("POST", "/v1/acl/login", "", &login).code, 200);
        await_line(
            deployment,
            "dc1",
            &["Acl/Login", "\"denied\"", &caller.name],
        );
    }
    assert_eq!(agent.put("/v1/kv/a", VALUE, VALUE).code, 403);
    await_line(deployment, "dc1", &["Kv/Apply", "ACL not found"]);
    agent.put(
        &format!("/v1/agent/token/{VALUE}"),
        root,
        r#"{"Token": "agent"}"#,
    );
    await_line(deployment, "dc1", &["/v1/agent/token/", "\"failed\""]);
    let log = audit_log(deployment, "dc1");
    assert!(!log.contains(VALUE), "{log}");
}

/// The leader replaces these deletions by thousands of others, to spare the federation's state.
fn log_a_deletion_of_all_keys_as_requested(deployment: &Deployment) {
    let (agent, root) = (deployment.agent("dc1"), &deployment.token("dc1"));
    put(
        agent,
        "/v1/txn",
        root,
        r#"[{"KV": {"Verb": "delete-tree", "Key": "c"}}]"#,
    );
    let line = await_line(deployment, "dc1", &["delete-tree key c"]);
    assert_eq!(line["Objects"], json!(["delete-tree key c"]));
    agent
        .http("DELETE", "/v1/kv/?recurse", root, "")
        .ok()
        .unwrap();
    await_line(
        deployment,
        "dc1",
        &["kv.delete-tree", "\"ok\"", &agent.name],
    );
}

#[test]
#[ignore = "needs root"]
fn the_audit_log_survives_a_cut_restarts_and_a_full_disk() {
    let deployment = start("audit-faults");
    let (caller, server, root) = (
        deployment.agent("dc2"),
        deployment.server("dc3"),
        &deployment.token("dc1"),
    );
    deployment.cut("dc3");
    assert_eq!(caller.put("/v1/kv/during?dc=dc3", root, VALUE).code, 500);
    put(server, "/v1/kv/local", root, VALUE);
    await_line(&deployment, "dc3", &["key local", "\"ok\""]);
    deployment.heal("dc3");
    put(caller, "/v1/kv/after?dc=dc3", root, VALUE);
    await_line(&deployment, "dc3", &["key after", "\"ok\"", &caller.name]);
    // The write may still arrive after the cut.
    wait("the log to agree with the data", TEST_TIMEOUT, || {
        let is_stored = server.get("/v1/kv/during", root).code == 200;
        let log = audit_log(&deployment, "dc3") + &audit_log(&deployment, "dc2");
        assert!(!log.contains(VALUE) && !log.contains(root), "{log}");
        (log.contains("key during") == is_stored)
            .then_some(())
            .ok_or(log)
    });

    server.write_config("rotation.json", &json!({ "log_rotate_max_files": 1 }));
    for _ in 0..2 {
        server.kill();
        server.start();
    }
    assert!(
        audit_log(&deployment, "dc3").contains("key after"),
        "restarts deleted the history"
    );

    server.kill();
    let directory = server.home.join("audit");
    let _disk = SmallDisk::mount(&directory);
    let filler = directory.join("filler");
    fs::write(&filler, vec![0; 60 << 10]).unwrap();
    server.start();
    // The disk fills up in the middle of a line.
    for number in 0..30 {
        put(server, &format!("/v1/kv/{number}"), root, VALUE);
    }
    wait_for_log("the audit log is losing lines", || server.log());
    fs::remove_file(filler).unwrap();
    put(server, "/v1/kv/recovered", root, VALUE);
    await_line(&deployment, "dc3", &["key recovered"]);
    await_line(&deployment, "dc3", &["\"lost\""]);
    for line in audit_log(&deployment, "dc3").lines() {
        assert!(line.parse::<Value>().is_ok(), "{line}");
    }
}

/// Exports `web` of dc3, which dc2 reaches through a relay, only to these nodes.
fn export_to(deployment: &Deployment, nodes: &str) {
    let server = deployment.server("dc3");
    let block = code_block("export-to-nodes").replace("app-*", nodes);
    server.write_config("exports.json", &json!({}));
    fs::write(server.config_dir.join("exports.hcl"), block).unwrap();
    server.run(&["reload"]);
}

fn await_connection(caller: &Machine) {
    assert_eq!(
        wait("a connection", TEST_TIMEOUT, || caller.connect(WEB)),
        "dc3-agent"
    );
}

fn await_refusal(deployment: &Deployment, caller: &Machine, reason: &str) {
    wait(reason, TEST_TIMEOUT, || {
        let is_refused = caller.connect(WEB).is_err();
        let listed = succeeded(&caller.cli_as(&deployment.token("dc1"), &["reach", "list"]))?;
        (is_refused && listed.contains(reason))
            .then_some(())
            .ok_or(listed)
    });
}

#[test]
#[ignore = "needs root"]
fn only_listed_nodes_that_prove_their_name_connect() {
    let deployment = start("from-nodes");
    let (listed, other) = (deployment.agent("dc2"), deployment.server("dc2"));
    await_connection(other);
    let address = other.resolve(WEB).unwrap();
    let mut open = other.within(|| TcpStream::connect(address)).unwrap();
    wait("both connections in the log", TEST_TIMEOUT, || {
        let log = audit_log(&deployment, "dc3");
        (log.matches("\"instance ").count() >= 2)
            .then_some(())
            .ok_or(log)
    });

    export_to(&deployment, "dc2-a*");
    open.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    assert_eq!(
        open.read(&mut [0]).unwrap_err().kind(),
        ErrorKind::ConnectionReset
    );
    await_refusal(&deployment, other, "is not one of them");
    await_connection(listed);
    for (outcome, caller) in [("\"ok\"", listed), ("\"denied\"", other)] {
        let line = await_line(
            &deployment,
            "dc3",
            &["\"connection\"", outcome, &caller.name],
        );
        assert_eq!(line["Author"]["Node"], caller.name);
    }

    let token = deployment.create_token(r#"node "another" { policy = "write" }"#);
    let body = json!({ "Token": token.secret }).to_string();
    put(
        listed,
        "/v1/agent/token/agent",
        &deployment.token("dc1"),
        &body,
    );
    await_refusal(&deployment, listed, "has not proven its name");
}
