//! A WAN federation of the real Consul moves by the manual, while its programs keep running.

use std::collections::BTreeSet;
use std::fs;
use std::sync::atomic::Ordering::SeqCst;
use std::thread;
use std::time::Instant;

use causeway_testkit::harness::{self, StopOnDrop, TEST_TIMEOUT, wait};
use serde_json::json;

use crate::acls::{create_token, secret};
use crate::load::Load;
use crate::machine::{Machine, column};
use crate::patroni::Patroni;
use crate::site::{APP, ROOT, Site, size};
use crate::watchers::Watchers;

/// Each of these has two instances.
const NAMES: [&str; 2] = ["web.service.dc1.consul", "web.service.dc2.consul"];

/// The program under `consul lock`. It keeps a file locked for as long as it runs, and ends with its parent.
const JOB: &str = r#"exec 9>../job.lock
flock -n 9 || echo overlap >>../holders
echo "$1" >>../holders
exec tail --pid=$PPID -f /dev/null"#;

/// Starts `consul lock` beside an agent.
fn compete(site: &Site, agent: usize, name: &str) -> Machine {
    let program = Machine::new(&site.dir.0, name, site.agents[agent].address);
    program.write("job", &JOB);
    program.start(&format!(
        "{} lock -http-addr {} -token {APP} -shell=false job bash job {name}",
        harness::consul(),
        program.at(8500)
    ));
    program
}

/// Waits until these programs have got the lock, each after the end of the one before.
fn expect_holders(site: &Site, expected: &[&str]) {
    let holders = wait("the next holder", TEST_TIMEOUT, || {
        let text = fs::read_to_string(site.dir.0.join("holders")).unwrap_or_default();
        if text.lines().count() >= expected.len() {
            Ok(text)
        } else {
            Err(text)
        }
    });
    assert_eq!(Vec::from_iter(holders.lines()), expected);
}

fn assert_nothing_lost(site: &Site, load: &Load<'_>) {
    let agent = &site.agents[0];
    let keys = agent.get("/v1/kv/?keys", APP);
    let keys = BTreeSet::from_iter(column(&keys, ""));
    let written = load.written.lock().unwrap();
    assert!(written.iter().any(|key| key.starts_with("remote/")));
    assert_eq!(
        written.iter().find(|key| !keys.contains(key.as_str())),
        None
    );
    let counted = load.counted.lock().unwrap().last().copied();
    assert!(agent.get("/v1/kv/counter", APP)[0]["Flags"].as_u64() >= counted);
    println!(
        "{}: {} writes, {} lookups",
        site.datacenter,
        written.len(),
        load.queries.load(SeqCst)
    );
}

#[test]
#[ignore = "needs clients and Consul"]
fn a_wan_federation_moves_under_load() {
    let began = Instant::now();
    let sites = Site::wan_federation("move-wan", &size(1, 2));
    let [dc1, dc2] = &sites;
    let loads = sites.each_ref().map(|site| Load::new(&site.agents));
    let step = |name: &str| {
        println!("{:4} s: {name}", began.elapsed().as_secs());
        for load in &loads {
            assert_eq!(load.violations.lock().unwrap().first().cloned(), None);
            name.clone_into(&mut load.step.lock().unwrap());
        }
    };
    let switch = |dc: usize, at| loads[dc].switching(at, |it| sites[dc].switch(it, "TERM"));

    step("the start of the programs");
    let [half_way, at_the_end] = [(); 2].map(|()| create_token(&dc1.old[0], false));
    let local = create_token(&dc2.old[0], true);
    dc1.old[0].put(
        "/v1/config",
        ROOT,
        &json!({"Kind": "service-resolver", "Name": "db"}),
    );
    for (site, load) in sites.iter().zip(&loads) {
        site.old[0].put("/v1/kv/counter", ROOT, &"");
        site.old[0]
            .http(
                "POST",
                "/v1/query",
                ROOT,
                r#"{"Name":"near","Service":{"Service":"web"}}"#,
            )
            .ok()
            .unwrap();
        for (at, name) in (0..2).flat_map(|at| NAMES.map(|name| (at, name))) {
            wait(name, TEST_TIMEOUT, || load.look_up(at, name));
        }
        site.prepare_consul();
    }
    let patroni = Patroni::start([&dc1.agents[1], &dc1.agents[0]]);

    thread::scope(|scope| {
        let _stop = loads.each_ref().map(|load| StopOnDrop(&load.stop));
        for (load, own, other) in [(&loads[0], dc1, dc2), (&loads[1], dc2, dc1)] {
            for at in 0..2 {
                scope.spawn(move || load.query_names(at, &NAMES));
                scope.spawn(move || load.write_keys(at));
                scope.spawn(move || load.take_turns(at));
            }
            scope.spawn(move || load.write_from(&other.agents[1], own.datacenter));
        }
        scope.spawn(|| patroni.work(&loads[0]));

        step("the start of both moves");
        dc2.expect_refusal("start", "Run `causeway move start` there first");
        for site in &sites {
            site.step("start");
            site.wait_for_good_status();
        }

        step("the switch of Patroni's standby in dc1");
        switch(0, 0);
        patroni.switch_over();

        step("the loss of a lock among 3,000 watched keys");
        let watchers = Watchers::start(&dc1.agents[0], 3000);
        let _first = compete(dc1, 0, "first");
        expect_holders(dc1, &["first"]);
        let _second = compete(dc1, 1, "second");
        let lock = dc1.old[0].get("/v1/kv/job/.lock", APP);
        dc1.old[0].put(
            &format!(
                "/v1/session/destroy/{}",
                lock[0]["Session"].as_str().unwrap()
            ),
            APP,
            &"",
        );
        expect_holders(dc1, &["first", "second"]);
        watchers.assert_blocked();

        step("the switch of the lock's holder in dc1");
        let _third = compete(dc1, 0, "third");
        switch(0, 1);
        dc1.expect_refusal("finish", "dc2: 2, such as agent1");

        step("a revocation in Consul");
        for site in &sites {
            site.new[0].get("/v1/kv/counter", secret(&half_way));
        }
        dc1.old[0].delete_acl("token", ROOT, &half_way);
        for site in &sites {
            site.new[0].wait_until_denied(secret(&half_way));
        }

        step("the switch of dc2");
        switch(1, 0);
        switch(1, 1);
        sites.iter().for_each(Site::wait_for_good_status);
        loads.iter().for_each(Load::wait_for_progress);
        expect_holders(dc1, &["first", "second", "third"]);
        let _fourth = compete(dc1, 1, "fourth");

        step("the finish of both moves, with a revocation in between");
        dc1.step("finish");
        dc1.agents[1].delete_acl("token", ROOT, &at_the_end);
        dc2.new[0].wait_until_denied(secret(&at_the_end));
        dc2.step("finish");
        watchers.assert_woken();

        step("the end of Consul's servers");
        dc2.stop_consul();
        dc1.stop_consul();
        loads.iter().for_each(Load::wait_for_progress);
        expect_holders(dc1, &["first", "second", "third"]);
    });

    step("the results");
    for (site, load) in sites.iter().zip(&loads) {
        site.command("causeway snapshot save moved.snap").unwrap();
        assert_nothing_lost(site, load);
        for token in [&half_way, &at_the_end] {
            assert_eq!(
                site.agents[1]
                    .http("GET", "/v1/kv/counter", secret(token), "")
                    .code,
                403
            );
        }
    }
    dc2.agents[0].get("/v1/kv/counter", secret(&local));
    println!("{} rows of PostgreSQL", patroni.verify());
}
