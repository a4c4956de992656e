//! Blocking queries wait as Consul's do, also across the restore of a snapshot.

use std::time::{Duration, Instant};
use std::{fs, thread};

use causeway_testkit::deployment::{Deployment, Machine, succeeded};
use causeway_testkit::harness::http::Answer;
use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use serde_json::json;

/// Asserts that a query with this index is held for its whole wait time.
fn assert_waits(machine: &Machine, token: &str, path: &str, index: u64, seconds: u64) {
    let began = Instant::now();
    let answer = machine.get(&format!("{path}&index={index}&wait={seconds}s"), token);
    let what = format!(
        "{path} on {}: {} {}",
        machine.name,
        answer.code,
        answer.text()
    );
    assert_eq!(answer.code, 200, "{what}");
    assert!(
        began.elapsed() >= Duration::from_millis(seconds * 1000 - 100),
        "after {:?}: {what}",
        began.elapsed()
    );
}

/// The response to a query with this index, while `change` is repeated. The query's own wait time
/// is longer than any test's.
fn woken_by(machine: &Machine, token: &str, path: &str, index: u64, change: impl Fn()) -> Answer {
    thread::scope(|scope| {
        let query = scope.spawn(|| machine.get(&format!("{path}&index={index}&wait=10m"), token));
        wait("the query to wake", TEST_TIMEOUT, || {
            change();
            query
                .is_finished()
                .then_some(())
                .ok_or_else(|| format!("{path} still waits"))
        });
        query.join().unwrap().ok().unwrap()
    })
}

#[test]
fn a_query_with_a_higher_index_waits_on_every_path() {
    let deployment = Deployment::shared();
    let agent = deployment.agent("dc1");
    let token = &deployment.token("dc1");
    agent.put("/v1/kv/api/wait/a", token, "1").ok().unwrap();
    agent.put("/v1/kv/api/wait/b", token, "1").ok().unwrap();
    let later = agent.get("/v1/kv/api/wait/b", token).index();
    assert_waits(agent, token, "/v1/kv/api/wait/a?", later, 1);

    thread::scope(|scope| {
        for machine in [agent, deployment.machine("dc1-server-2")] {
            for path in [
                "/v1/kv/api/wait/a?stale",
                "/v1/kv/api/wait/?recurse&consistent",
                "/v1/catalog/nodes?",
                "/v1/catalog/services?cached",
                "/v1/health/service/web?",
                "/v1/health/service/web?cached",
                "/v1/health/service/web?dc=dc2&stale",
                "/v1/catalog/service/web?dc=dc3",
                "/v1/session/list?",
                "/v1/config/service-resolver?",
                "/v1/acl/policies?",
                "/v1/query?",
                "/v1/changes?",
            ] {
                // Equal queries share a call; the end of the shorter one must not end the longer
                // one.
                for seconds in [1, 3] {
                    scope.spawn(move || {
                        assert_waits(machine, token, path, later + 1_000_000, seconds)
                    });
                }
            }
        }
    });

    let write = || {
        drop(agent.put(
            "/v1/kv/api/wait/a?flags=7",
            token,
            &format!("{:?}", Instant::now()),
        ))
    };
    assert!(woken_by(agent, token, "/v1/kv/api/wait/a?", later, write).index() > later);
}

/// A client that keeps its highest index sees `web` fail over and come back, and then waits again.
fn follow_a_failover(deployment: &Deployment, token: &str) {
    let agent = deployment.agent("dc1");
    let path = "/v1/health/service/web?passing";
    let resolver = json!({ "Kind": "service-resolver", "Name": "web", "Hysteresis": "1s", "Failover": { "*": { "Datacenters": ["dc2"] } } });
    agent
        .put("/v1/config", token, &resolver.to_string())
        .ok()
        .unwrap();

    let mut highest = agent.get(path, token).index();
    for (healthy, node) in [(false, "dc2-agent"), (true, "dc1-agent")] {
        agent.set_healthy("web", healthy);
        wait(node, TEST_TIMEOUT, || {
            let answer = agent.get(&format!("{path}&index={highest}&wait=10m"), token);
            highest = highest.max(answer.index());
            (answer.json()?[0]["Node"]["Node"] == node)
                .then_some(())
                .ok_or_else(|| answer.text())
        });
    }
    assert_waits(agent, token, path, highest, 2);
}

#[test]
fn clients_follow_a_restore_and_a_failover_and_a_wiped_server_registers_itself() {
    let deployment = Deployment::start("restore");
    let server = deployment.server("dc3");
    let agent = deployment.agent("dc3");
    let token = &deployment.token("dc1");
    let put = |value: &str| drop(server.put("/v1/kv/k", token, value).ok().unwrap());
    let change = || put(&format!("{:?}", Instant::now()));
    let restore = || {
        wait("the restore", TEST_TIMEOUT, || {
            succeeded(&server.cli(&["snapshot", "restore", "saved.snap"]))
        })
    };

    put("saved");
    server.run(&["snapshot", "save", "saved.snap"]);
    put("lost");
    let before = server.get("/v1/kv/k", token).index();
    let path = format!("/v1/kv/k?raw&index={before}&wait=10m");
    let woken = thread::scope(|scope| {
        let query = scope.spawn(|| agent.get(&path, token));
        restore();
        query.join().unwrap()
    });
    assert_eq!(woken.text(), "saved");
    assert_eq!(
        agent.get(&path, token).text(),
        "saved",
        "a client that was between two queries"
    );

    // A client that keeps its highest index neither spins nor misses the next change.
    let highest = woken.index().max(before);
    assert_waits(agent, token, "/v1/kv/k?raw", highest, 1);
    put("later");
    assert_eq!(
        woken_by(agent, token, "/v1/kv/k?raw", highest, || {}).text(),
        "later"
    );

    follow_a_failover(&deployment, token);

    server.kill();
    fs::remove_dir_all(server.config_dir.join("data")).unwrap();
    server.start();
    restore();
    wait("the server's own node", TEST_TIMEOUT, || {
        let id = server.get("/v1/agent/self", token).json()?["Config"]["NodeID"].clone();
        let node = server.get("/v1/catalog/node/dc3-server-1", token).json()?;
        let is_current =
            node["Node"]["ID"] == id && node["Services"]["consul"]["Service"] == json!("consul");
        is_current.then_some(()).ok_or_else(|| node.to_string())
    });

    // The rebuilt log is far behind the indexes that clients have.
    assert_ne!(
        woken_by(server, token, "/v1/kv/k?raw", highest + 1_000_000, change).text(),
        "saved"
    );
}
