//! Whatever changes an answer reaches the programs that follow it, and costs no more than the change.

use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind};

use causeway_testkit::company::READS_CATALOG;
use causeway_testkit::deployment::{Deployment, Machine};
use causeway_testkit::harness::http::Answer;
use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use hickory_proto::rr::RecordType;
use serde_json::{Value, json};

use super::callers::{rows, start, until};
use super::{register, set_status};

/// Watches from the response `last` on, as a program does that ignores any response without a higher
/// index, until the list has these rows.
fn follow(
    host: &Machine,
    path: &str,
    mut last: Answer,
    expected: &str,
    change: impl FnOnce(),
) -> Answer {
    let next = || {
        let seconds = TEST_TIMEOUT.as_secs() + 1;
        let began = std::time::Instant::now();
        let answer = host.get(
            &format!("{path}&index={}&wait={seconds}s", last.index()),
            "",
        );
        assert!(
            began.elapsed() < TEST_TIMEOUT,
            "{path} was not woken for {expected:?}"
        );
        if answer.index() > last.index() {
            last = answer;
        }
        let found = rows(&last)?;
        (found == expected).then(|| last.clone()).ok_or(found)
    };
    std::thread::scope(|scope| {
        let watcher = scope.spawn(|| wait(expected, TEST_TIMEOUT, next));
        change();
        watcher.join().unwrap()
    })
}

fn catalog(deployment: &Deployment, datacenter: &str, verb: &str, body: &Value) {
    let (path, token) = (format!("/v1/catalog/{verb}"), deployment.token(datacenter));
    wait(&path, TEST_TIMEOUT, || {
        deployment
            .agent(datacenter)
            .put(&path, &token, &body.to_string())
            .ok()
    });
}

fn a_node_that_changes_its_case_leaves_no_address_behind(deployment: &Deployment) {
    for (node, port) in [("CASE-1", 1), ("case-1", 2)] {
        let body = json!({"Node": node, "Address": "192.0.2.1", "Service": {"Service": "case", "Port": port}});
        catalog(deployment, "dc1", "register", &body);
        for agent in ["dc1", "dc2"].map(|datacenter| deployment.agent(datacenter)) {
            until([port], || {
                Ok(agent
                    .dig("case.service.dc1.consul", RecordType::SRV)?
                    .ports())
            });
        }
    }
}

fn a_deleted_node_is_forgotten(deployment: &Deployment) {
    let (host, node) = (
        deployment.agent("dc1"),
        json!({"Node": "brief", "Address": "192.0.2.1"}),
    );
    let is_listed = || {
        let names = host
            .get("/v1/internal/reach", &deployment.token("dc1"))
            .ok()?;
        Ok(names.text().contains("brief"))
    };
    catalog(deployment, "dc2", "register", &node);
    until(1, || {
        Ok(host
            .dig("brief.node.dc2.consul", RecordType::A)?
            .answers
            .len())
    });
    until(true, is_listed);
    catalog(deployment, "dc2", "deregister", &node);
    until(false, is_listed);
}

fn a_list_without_passing_comes_from_views_during_a_drain(deployment: &Deployment) {
    const PADDING_BYTES: u64 = 100_000;
    let host = deployment.agent("dc1");
    for (datacenter, number) in (0..10).flat_map(|number| [("dc1", number), ("dc2", number)]) {
        let tags = ["x".repeat(PADDING_BYTES as usize / 10)];
        let service = json!({"Service": "db", "Port": super::PORT, "Tags": tags});
        let body =
            json!({"Node": format!("large-{number}"), "Address": "192.0.2.1", "Service": service});
        catalog(deployment, datacenter, "register", &body);
    }
    let received = || host.space.as_ref().unwrap().bytes("eth0")[0];
    // On a busy machine a view may be late, and the servers answer instead.
    wait(
        "a response that costs less than either list",
        TEST_TIMEOUT,
        || {
            let index = host.get("/v1/health/service/db", "").index();
            let before = received();
            let answer = host.get(
                &format!("/v1/health/service/db?index={index}&wait=10ms"),
                "",
            );
            match (rows(&answer)?.split(' ').count(), received() - before) {
                (22, ..PADDING_BYTES) => Ok(()),
                other => Err(format!("rows and bytes: {other:?}")),
            }
        },
    );
}

fn a_changed_export_moves_a_watcher(deployment: &Deployment) {
    let (host, source) = (deployment.agent("dc1"), deployment.server("dc2"));
    let path = "/v1/health/service/private?passing";
    let mut last = host.get(path, "");
    for (exported, expected) in [("private", "private-dc2"), ("lock", "private-dc1")] {
        last = follow(host, path, last, expected, || {
            source.edit_config("exports.json", |config| {
                config["exports"]["services"][2] = json!(exported)
            });
            source.signal("HUP");
        });
    }
}

fn a_stale_read_with_any_token_survives_a_restart_but_no_revocation(deployment: &Deployment) {
    let host = deployment.agent("dc1");
    let [kept, revoked, other] = [(); 3].map(|()| deployment.create_token(READS_CATALOG));
    let paths = [
        "health/service/web",
        "catalog/node/dc3-agent",
        "catalog/services",
    ];
    let read = |token: &str| {
        let answers = paths.map(|path| host.get(&format!("/v1/{path}?dc=dc3&stale"), token));
        answers.map(|answer| answer.json().ok())
    };
    let [before, _] = [&kept, &revoked].map(|token| {
        wait("all responses", TEST_TIMEOUT, || {
            let all = read(&token.secret);
            (!all.contains(&None))
                .then_some(all)
                .ok_or_else(String::new)
        })
    });

    deployment.server("dc3").kill();
    host.terminate();
    deployment
        .server("dc1")
        .run(&["acl", "token", "delete", "-id", &revoked.accessor]);
    host.start();
    until(before, || Ok(read(&kept.secret)));
    for token in [&revoked, &other] {
        assert_eq!(read(&token.secret), [None, None, None]);
    }
    let saved = fs::read(host.config_dir.join("data/remote-views")).unwrap();
    assert!(!String::from_utf8_lossy(&saved).contains(&kept.secret));
}

fn a_correction_without_a_leader_and_its_end_raise_the_index(deployment: &Deployment) {
    let (host, servers) = (deployment.agent("dc1"), deployment.servers("dc1"));
    let path = "/v1/health/service/alone?passing&stale&dc=dc1";
    register(deployment, host, "alone", "passing", json!({"ID": "alone"}));
    until("alone", || rows(&host.get(path, "")));
    let mut last = host.get(path, "");
    servers[1..].iter().for_each(|server| server.kill());
    for (status, expected) in [("fail", ""), ("pass", "alone")] {
        last = follow(host, path, last, expected, || {
            set_status(deployment, host, "alone", status)
        });
    }
}

#[test]
#[ignore = "needs root"]
fn content_and_index_change_together() {
    let (deployment, _program) = start();
    deployment
        .server("dc1")
        .run(&["federation", "drain", "dc1"]);
    let steps = [
        a_node_that_changes_its_case_leaves_no_address_behind,
        a_deleted_node_is_forgotten,
        a_list_without_passing_comes_from_views_during_a_drain,
        a_changed_export_moves_a_watcher,
        a_stale_read_with_any_token_survives_a_restart_but_no_revocation,
        a_correction_without_a_leader_and_its_end_raise_the_index,
    ];
    // The steps share only the deployment, so each reports its own failure.
    let passed = steps.map(|step| catch_unwind(AssertUnwindSafe(|| step(&deployment))).is_ok());
    assert_eq!(passed, [true; 6]);
}
