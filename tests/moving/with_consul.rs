//! Moves from the real Consul, with ACLs and TLS. `--nocapture` prints the figures.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::thread;
use std::time::{Duration, Instant};

use causeway_testkit::harness::{StopOnDrop, TEST_TIMEOUT, poll_delay, wait};
use serde_json::{Value, json};

use crate::load::Load;
use crate::locks;
use crate::machine::{Machine, column, until};
use crate::site::{APP, ROOT, Site, Size, block};
use crate::vault::Vault;

fn write_many_keys(server: &Machine, count: usize) {
    let set = |n: &usize| json!({"KV": {"Verb": "set", "Key": format!("many/{n}"), "Value": "dmFsdWUh".repeat(16)}});
    for batch in (0..count).collect::<Vec<_>>().chunks(64) {
        server.put("/v1/txn", ROOT, &batch.iter().map(set).collect::<Value>());
    }
}

/// Kills the leader of these servers, runs `meanwhile`, and starts that server again.
fn kill_leader(servers: &[Machine], meanwhile: impl FnOnce()) {
    let leader = Site::leader(servers);
    leader.stop("KILL");
    meanwhile();
    Site::leader(servers);
    leader.restart();
    until(leader, "/v1/operator/autopilot/health", ROOT, |health| {
        health["FailureTolerance"] == 1
    });
}

/// Kills a command once it has printed this text, together with both leaders.
fn kill_all_during(site: &Site, verb: &str, text: &str) {
    let mut command = site.begin(verb);
    let mut lines = BufReader::new(command.stdout.take().unwrap()).lines();
    let has_begun = lines.any(|line| line.unwrap().contains(text));
    command.kill().unwrap();
    let output = command.wait_with_output().unwrap();
    assert!(has_begun, "{output:?}");
    kill_leader(&site.new, || kill_leader(&site.old, || {}));
}

#[test]
#[ignore = "needs clients and Consul"]
fn a_datacenter_moves_under_load_while_leaders_are_killed() {
    let size = Size {
        old_servers: 3,
        new_servers: 3,
        agents: 5,
    };
    let site = Site::with_consul("move-consul", &size);
    let agents = &site.agents;
    site.old[0].put("/v1/kv/counter", ROOT, &"");
    write_many_keys(&site.old[0], 2000);
    let vault = Vault::start([&agents[0], &agents[4]]);
    site.prepare_consul();
    let load = Load::new(agents);
    let began = Instant::now();
    let step = |name: &str| {
        println!("{:4} s: {name}", began.elapsed().as_secs());
        name.clone_into(&mut load.step.lock().unwrap());
    };

    thread::scope(|scope| {
        let _stop = StopOnDrop(&load.stop);
        for at in 0..agents.len() {
            // DNS answers once the agent has found a server.
            load.switching(at, |_| {});
        }
        for at in 0..agents.len() {
            let load = &load;
            scope.spawn(move || load.query_dns(at));
            scope.spawn(move || load.write_keys(at));
            scope.spawn(move || load.take_turns(at));
        }
        scope.spawn(|| vault.work(&load));
        load.keep_lock(&agents[4]);
        load.wait_for_progress();

        step("the start, with the command and both leaders killed");
        kill_all_during(&site, "start", "Starting the mirror");
        site.step("start");

        step("the switch of two machines, one of them after a crash of Consul");
        load.switching(0, |it| site.switch(it, "TERM"));
        load.keep_lock(&agents[0]);
        load.switching(1, |it| site.switch(it, "KILL"));
        load.wait_for_progress();

        step("a switch with the new leader killed");
        load.switching(2, |it| {
            it.signal("TERM");
            kill_leader(&site.new, || {});
            site.switch(it, "KILL");
        });
        step("a switch with Consul's leader killed");
        load.switching(3, |it| {
            it.signal("TERM");
            kill_leader(&site.old, || {});
            site.switch(it, "KILL");
        });
        load.wait_for_progress();

        step("one machine going back");
        load.switching(1, |it| site.switch_back(it, "TERM"));
        load.wait_for_progress();
        let refused = site.command(&Site::line("finish")).unwrap_err();
        assert!(
            refused.contains("Consul agents still run on agent"),
            "{refused}"
        );

        step("the switch of the last machines");
        load.switching(1, |it| site.switch(it, "TERM"));
        load.end_keeping(&agents[4]);
        load.switching(4, |it| site.switch(it, "TERM"));
        load.wait_for_progress();
        println!("{}", site.command("causeway move status").unwrap());

        step("the finish, with the command and both leaders killed");
        kill_all_during(&site, "finish", "Taking over");
        println!("{}", site.step("finish"));
        load.wait_for_progress();

        step("the end of Consul's servers");
        site.stop_consul();
        load.wait_for_progress();
        load.end_keeping(&agents[0]);
    });

    let keys = agents[0].get("/v1/kv/?keys", APP);
    let keys: BTreeSet<&str> = column(&keys, "").into_iter().collect();
    let (written, counted) = (load.written.lock().unwrap(), load.counted.lock().unwrap());
    let lost: Vec<_> = written
        .iter()
        .filter(|key| !keys.contains(key.as_str()))
        .collect();
    let held: usize = load.held.iter().map(|count| count.load(SeqCst)).sum();
    println!(
        "{} writes, {} increments, {held} turns with the lock, {} secrets of Vault, {} DNS queries",
        written.len(),
        counted.len(),
        vault.written.lock().unwrap().len(),
        load.queries.load(SeqCst),
    );
    assert!(lost.is_empty(), "{lost:?}");
    assert_eq!(
        keys.iter().filter(|key| key.starts_with("many/")).count(),
        2000
    );
    assert!(agents[0].get("/v1/kv/counter", APP)[0]["Flags"].as_u64() >= counted.last().copied());
    vault.verify();
    assert_eq!(*load.violations.lock().unwrap(), Vec::<String>::new());
}

#[test]
#[ignore = "needs clients and Consul"]
fn a_finish_with_10000_keys_keeps_vault_active_and_lock_delays_running() {
    let size = Size {
        old_servers: 1,
        new_servers: 3,
        agents: 1,
    };
    let site = Site::with_consul("move-hold", &size);
    let agent = &site.agents[0];
    write_many_keys(&site.old[0], 10_000);
    let check = json!({"Name": "up", "Status": "passing", "ServiceID": "db", "Definition": {"TCP": "192.0.2.1:1", "Interval": "10s"}});
    let external =
        json!({"Node": "db", "Address": "192.0.2.1", "Service": {"Service": "db"}, "Check": check});
    site.old[0].put("/v1/catalog/register", ROOT, &external);
    site.step("start");
    site.switch(agent, "TERM");
    let vault = Vault::start([agent, &site.new[0]]);
    let active_since = vault.active_since();

    let [ended, next] = [(); 2].map(|()| agent.session(APP, &json!({"LockDelay": "60s"})));
    assert!(agent.acquire("delayed", APP, &ended));
    agent.put(&format!("/v1/session/destroy/{ended}"), APP, &"");
    let stop = AtomicBool::new(false);
    let (output, slowest) = thread::scope(|scope| {
        let stopper = StopOnDrop(&stop);
        let writer = scope.spawn(|| {
            let mut slowest = Duration::ZERO;
            while !stop.load(SeqCst) {
                let began = Instant::now();
                agent.put("/v1/kv/beat", APP, &"");
                slowest = slowest.max(began.elapsed());
                poll_delay();
            }
            slowest
        });
        let output = site.step("finish");
        drop(stopper);
        (output, writer.join().unwrap())
    });
    let held = output
        .lines()
        .find(|line| line.contains("held for"))
        .unwrap();
    println!("10,000 keys: {held} The slowest write of a client took {slowest:?}.");

    assert!(!agent.acquire("delayed", APP, &next));
    assert!(agent.acquire("free", APP, &next));
    site.old[0].stop("KILL");
    assert_eq!(
        agent
            .get("/v1/kv/many/?keys", APP)
            .as_array()
            .unwrap()
            .len(),
        10_000
    );
    assert_eq!(
        agent.get("/v1/health/checks/db", APP)[0]["Definition"]["Interval"],
        "10s"
    );
    assert_eq!(vault.active_since(), active_since);
}

/// Registers 50 services with a check on each of 50 nodes, whose names have this prefix.
fn register_many_services(server: &Machine, prefix: &str, token: &str) {
    for node in (0..50).map(|n| format!("{prefix}{n}")) {
        let mut ops =
            vec![json!({"Node": {"Verb": "set", "Node": {"Node": node, "Address": "192.0.2.1"}}})];
        for name in (0..50).map(|n| format!("{node}-{n}")) {
            let service = json!({"ID": name, "Service": name, "Port": 80, "Weights": {"Passing": 1, "Warning": 1}});
            let check = json!({"Node": node, "CheckID": name, "Name": name, "ServiceID": name, "Status": "passing"});
            ops.push(json!({"Service": {"Verb": "set", "Node": node, "Service": service}}));
            ops.push(json!({"Check": {"Verb": "set", "Check": check}}));
        }
        for batch in ops.chunks(64) {
            server.put("/v1/txn", token, &json!(batch));
        }
    }
}

const SMALLEST: Size = Size {
    old_servers: 1,
    new_servers: 1,
    agents: 1,
};

#[test]
#[ignore = "needs Consul"]
fn a_catalog_of_5000_services_is_mirrored_and_taken_over() {
    let site = Site::with_consul("move-large", &SMALLEST);
    let (old, new) = (&site.old[0], &site.new[0]);
    register_many_services(old, "theirs", ROOT);
    register_many_services(new, "ours", &site.token());
    // The two others are `consul` and `web`.
    let count = |at: &Machine| {
        at.get("/v1/catalog/services", ROOT)
            .as_object()
            .unwrap()
            .len()
            - 2
    };

    let began = Instant::now();
    site.step("start");
    println!("5,000 services: `move start` took {:?}.", began.elapsed());
    assert_eq!([count(old), count(new)], [5000; 2]);
    site.switch(&site.agents[0], "TERM");

    let mirror_check = |from: &Machine, to: &Machine, node: &str, output: &str| {
        let check = json!({"Name": "probe", "Status": "passing", "Output": output});
        let body = json!({"Node": node, "Address": "192.0.2.1", "Check": check});
        from.put("/v1/catalog/register", ROOT, &body);
        let began = Instant::now();
        until(to, &format!("/v1/health/node/{node}"), ROOT, |checks| {
            column(checks, "/Output").contains(&output)
        });
        println!("A change reached {} in {:?}.", to.name, began.elapsed());
    };
    mirror_check(new, old, "ours0", "changed");
    // A whole comparison lies between two changes, and must not write what Consul has already.
    wait("a comparison without writes", TEST_TIMEOUT, || {
        let last_index = || -> u64 {
            let raft = &old.get("/v1/agent/self", ROOT)["Stats"]["raft"];
            raft["last_log_index"].as_str().unwrap().parse().unwrap()
        };
        let before = last_index();
        mirror_check(old, new, "theirs0", "first");
        mirror_check(old, new, "theirs0", "second");
        match last_index() - before {
            2 => Ok(()),
            writes => Err(format!("Consul had {writes} writes")),
        }
    });

    println!("{}", site.step("finish"));
    assert_eq!(count(new), 5000);
}

#[test]
#[ignore = "needs Consul"]
fn forwarded_acquisitions_never_skip_consuls_lock_delay() {
    let site = Site::with_consul("move-locks", &SMALLEST);
    let (old, agent) = (&site.old[0], &site.agents[0]);
    let skipped = locks::count_skipped_delays(old, agent, "alone");
    println!(
        "Consul alone skipped {skipped} of {} lock delays.",
        locks::TRIALS
    );
    site.step("start");
    site.switch(agent, "TERM");
    assert_eq!(locks::count_skipped_delays(old, agent, "forwarded"), 0);
    locks::compare_responses(old, agent);
}

#[test]
#[ignore = "needs Consul"]
fn a_datacenter_goes_back_after_the_finish() {
    let site = Site::with_consul("move-undo", &SMALLEST);
    let (old, agent) = (&site.old[0], &site.agents[0]);
    for key in ["changed", "deleted"] {
        agent.put(&format!("/v1/kv/{key}"), APP, &"1");
    }
    site.step("start");
    site.switch(agent, "TERM");
    site.step("finish");
    for key in ["changed", "new"] {
        agent.put(&format!("/v1/kv/{key}"), APP, &"2");
    }
    assert_eq!(agent.http("DELETE", "/v1/kv/deleted", APP, "").code, 200);

    let step = block("move-back").replace("10.1.0.1", &old.address.to_string());
    site.command(step.lines().last().unwrap()).unwrap();
    agent.stop("TERM");
    site.new[0].stop("KILL");
    site.start_consul_on(agent);
    assert_eq!(agent.get("/v1/kv/?keys", APP), json!(["changed", "new"]));
    assert_eq!(agent.get("/v1/kv/changed?raw", APP), 2);
    until(old, "/v1/health/node/agent1", ROOT, |checks| {
        column(checks, "/CheckID") == ["serfHealth", "service:web"]
    });
    site.wait_for_instances(agent);
}

#[test]
#[ignore = "needs Consul"]
fn a_datacenter_without_acls_moves() {
    Site::with_consul("move-real-open", &SMALLEST).move_without_acls();
}

#[test]
#[ignore = "needs clients and Consul"]
fn vault_issues_and_revokes_tokens_during_and_after_a_move() {
    let site = Site::with_consul("move-secrets", &SMALLEST);
    let agent = &site.agents[0];
    site.step("start");
    site.switch(agent, "TERM");
    let vault = Vault::start([agent, &site.new[0]]);
    vault.enable_consul_secrets(agent);
    let during = vault.issue_token();
    site.step("finish");

    for lease in [during, vault.issue_token()] {
        let token = lease["data"]["token"].as_str().unwrap();
        agent.put("/v1/kv/leased", token, &"1");
        assert_eq!(agent.http("PUT", "/v1/kv/secret/key", token, "").code, 403);
        vault.revoke(&lease);
        agent.wait_until_denied(token);
    }
}

#[test]
#[ignore = "needs Consul"]
fn changes_of_acls_are_followed_or_reported() {
    crate::acls::check_changes(&Site::with_consul("move-real-acls", &SMALLEST));
}
