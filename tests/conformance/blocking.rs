//! Blocking queries, locks and session expiry.

use std::thread::{JoinHandle, spawn};
use std::time::{Duration, Instant};

use causeway_testkit::harness::http::{self, Answer};
use causeway_testkit::harness::{Node, TEST_TIMEOUT, wait};
use causeway_testkit::subject::Subject;
use serde_json::{Value, json};

/// A blocking query in progress: the response, and when it arrived.
struct Waiting(JoinHandle<(Answer, Instant)>);

impl Waiting {
    fn start(node: &Node, path: &str) -> Self {
        let port = node.http;
        let path = path.to_owned();
        Self(spawn(move || {
            (http::request(port, "GET", &path, b""), Instant::now())
        }))
    }

    fn over(&self) -> bool {
        self.0.is_finished()
    }

    fn end(self) -> (Answer, Instant) {
        self.0.join().unwrap()
    }
}

/// Runs all tests concurrently, in one cluster but with different names.
pub fn run(subject: &Subject) {
    type Test = fn(&Subject);
    let tests: [(&str, Test); 8] = [
        ("an index never goes back and is never 0", indexes),
        ("a query wakes with its key only", keys_wake_alone),
        (
            "a service query wakes with its service only",
            services_wake_alone,
        ),
        ("a query ends after its wait", waits_end),
        ("a missing key can be waited for", absent_key),
        ("a lock is handed on", locks),
        ("lock delay", lock_delay),
        (
            "sessions end with their checks and their time",
            sessions_end,
        ),
    ];
    std::thread::scope(|scope| {
        let running: Vec<_> = tests
            .iter()
            .map(|(name, test)| (name, scope.spawn(move || test(subject))))
            .collect();
        let failed: Vec<&str> = running
            .into_iter()
            .filter_map(|(n, t)| t.join().err().map(|_| *n))
            .collect();
        assert!(failed.is_empty(), "failed: {failed:?}");
    });
}

fn indexes(subject: &Subject) {
    let agent = subject.node("agent");
    for path in [
        "/v1/kv/nothing/here",
        "/v1/kv/nothing/?recurse",
        "/v1/kv/nothing/?keys",
        "/v1/catalog/nodes",
        "/v1/catalog/services",
        "/v1/catalog/service/nothing",
        "/v1/catalog/node/nothing",
        "/v1/health/service/nothing",
        "/v1/health/checks/nothing",
        "/v1/health/node/nothing",
        "/v1/health/state/any",
        "/v1/session/list",
        "/v1/session/node/nothing",
        "/v1/session/info/6a1f2f7c-8e39-4a0b-b9b5-d7a1c1a2f3e4",
    ] {
        let answer = agent.get(path);
        assert!(answer.index() > 0, "{path}: {answer:?}");
        for name in ["x-consul-knownleader", "x-consul-lastcontact"] {
            assert!(
                answer.header(name).is_some(),
                "{path} has no {name}: {:?}",
                answer.headers
            );
        }
    }
}

fn keys_wake_alone(subject: &Subject) {
    let agent = subject.node("agent");
    agent.put("/v1/kv/wake/a", "1").ok().unwrap();
    let index = agent.get("/v1/kv/wake/a").index();
    let one = Waiting::start(agent, &format!("/v1/kv/wake/a?index={index}&wait=10m"));
    let tree = Waiting::start(
        agent,
        &format!("/v1/kv/wake/?recurse&index={index}&wait=10m"),
    );

    // Other keys, one of which has the watched key as a prefix.
    for key in ["other", "wak", "wake/ab"] {
        agent.put(&format!("/v1/kv/{key}"), "x").ok().unwrap();
    }
    let (woken, _) = tree.end();
    assert!(woken.index() > index, "the tree has a new key");

    let tree = Waiting::start(
        agent,
        &format!("/v1/kv/wake/?recurse&index={}&wait=10m", woken.index()),
    );
    assert!(!one.over(), "woken by another key");
    agent.put("/v1/kv/wake/a", "2").ok().unwrap();
    let (answer, _) = one.end();
    assert!(answer.index() > index);
    assert_eq!(answer.json().unwrap()[0]["Value"], json!("Mg=="));

    // Deleting a key wakes queries for its prefix.
    let (woken, _) = tree.end();
    let tree = Waiting::start(
        agent,
        &format!("/v1/kv/wake/?keys&index={}&wait=10m", woken.index()),
    );
    http::request(agent.http, "DELETE", "/v1/kv/wake/ab", b"")
        .ok()
        .unwrap();
    let (deleted, _) = tree.end();
    assert!(deleted.index() > woken.index());
    assert_eq!(deleted.json().unwrap(), json!(["wake/a"]));
}

fn register(agent: &Node, name: &str, id: &str) {
    register_at(agent, name, id, 1);
}

/// Registers an instance with a passing check, and waits until the servers list it as healthy.
fn register_at(agent: &Node, name: &str, id: &str, port: u16) {
    let body =
        json!({"Name": name, "ID": id, "Port": port, "Check": {"TTL": "10m", "Status": "passing"}});
    agent
        .put("/v1/agent/service/register", &body.to_string())
        .ok()
        .unwrap();
    wait("the registration", TEST_TIMEOUT, || {
        let found = agent
            .get(&format!("/v1/health/service/{name}?passing"))
            .json()?;
        if found
            .as_array()
            .is_some_and(|f| f.iter().any(|s| s["Service"]["ID"] == id))
        {
            Ok(())
        } else {
            Err(found.to_string())
        }
    });
}

fn services_wake_alone(subject: &Subject) {
    let agent = subject.node("agent");
    register(agent, "watched", "watched-1");
    let settled = |path: &str| {
        let mut last = 0;
        wait("the index to rest", TEST_TIMEOUT, || {
            let index = agent.get(path).index();
            if std::mem::replace(&mut last, index) == index {
                Ok(index)
            } else {
                Err(index.to_string())
            }
        })
    };
    for path in [
        "/v1/health/service/watched?passing",
        "/v1/catalog/service/watched",
        "/v1/health/checks/watched",
    ] {
        let index = settled(path);
        let join = if path.contains('?') { '&' } else { '?' };
        let waiting = Waiting::start(agent, &format!("{path}{join}index={index}&wait=10m"));
        let other = format!("unrelated-{}", path.len());
        register(agent, &other, &other);
        agent
            .put(&format!("/v1/agent/service/deregister/{other}"), "")
            .ok()
            .unwrap();
        wait("the other to go", TEST_TIMEOUT, || {
            let found = agent.get(&format!("/v1/catalog/service/{other}")).json()?;
            if found == json!([]) {
                Ok(())
            } else {
                Err(found.to_string())
            }
        });
        // Consul gives a list of checks the index of all checks, so there another service's check
        // may end the query.
        let has_shared_index = subject.consul && path.contains("/checks/");
        assert!(
            has_shared_index || !waiting.over(),
            "{path} was woken by another service"
        );

        // The catalog's response has no checks, so only a change of the instance itself wakes that
        // query.
        if path.contains("catalog") {
            register_at(agent, "watched", "watched-1", 2);
        } else {
            agent
                .put("/v1/agent/check/warn/service:watched-1?note=woken", "")
                .ok()
                .unwrap();
        }
        let (answer, _) = waiting.end();
        assert!(answer.index() > index, "{path}");

        agent
            .put("/v1/agent/check/pass/service:watched-1", "")
            .ok()
            .unwrap();
        wait("it to pass again", TEST_TIMEOUT, || {
            let found = agent.get("/v1/health/service/watched?passing").json()?;
            if found.as_array().is_some_and(|f| f.len() == 1) {
                Ok(())
            } else {
                Err(found.to_string())
            }
        });
    }

    // Registering the first instance and deregistering the last wake the query, too.
    let index = settled("/v1/health/service/newcomer");
    let waiting = Waiting::start(
        agent,
        &format!("/v1/health/service/newcomer?index={index}&wait=10m"),
    );
    register(agent, "newcomer", "newcomer-1");
    let (answer, _) = waiting.end();
    assert!(answer.index() > index);

    let index = settled("/v1/health/service/newcomer");
    let waiting = Waiting::start(
        agent,
        &format!("/v1/health/service/newcomer?index={index}&wait=10m"),
    );
    agent
        .put("/v1/agent/service/deregister/newcomer-1", "")
        .ok()
        .unwrap();
    let (mut answer, _) = waiting.end();
    assert!(answer.index() > index, "{} after {index}", answer.index());

    // An earlier change may have woken the query.
    while answer.json().unwrap() != json!([]) {
        let path = format!(
            "/v1/health/service/newcomer?index={}&wait=10m",
            answer.index()
        );
        answer = Waiting::start(agent, &path).end().0;
    }
}

fn waits_end(subject: &Subject) {
    let agent = subject.node("agent");
    agent.put("/v1/kv/quiet", "1").ok().unwrap();
    let index = agent.get("/v1/kv/quiet").index();
    let began = Instant::now();
    let answer = agent.get(&format!("/v1/kv/quiet?index={index}&wait=1s"));
    let took = began.elapsed();
    assert_eq!(answer.index(), index);
    assert!(took >= Duration::from_millis(950), "{took:?}");
    // Without an index, or with an old one, the query returns at once.
    for path in [
        "/v1/kv/quiet?wait=10m",
        "/v1/kv/quiet?index=1&wait=10m",
        "/v1/kv/quiet?index=0&wait=10m",
    ] {
        agent.get(path).ok().unwrap();
    }
}

fn absent_key(subject: &Subject) {
    let agent = subject.node("agent");
    let missing = agent.get("/v1/kv/absent/key");
    assert_eq!((missing.code, missing.text().as_str()), (404, ""));
    let waiting = Waiting::start(
        agent,
        &format!("/v1/kv/absent/key?index={}&wait=10m", missing.index()),
    );
    agent.put("/v1/kv/absent/key", "now").ok().unwrap();
    let (answer, _) = wait_for(waiting, |index| {
        agent_wait(agent, "/v1/kv/absent/key", index)
    });
    assert_eq!(answer.json().unwrap()[0]["Value"], json!("bm93"));
    let waiting = Waiting::start(
        agent,
        &format!("/v1/kv/absent/key?index={}&wait=10m", answer.index()),
    );
    http::request(agent.http, "DELETE", "/v1/kv/absent/key", b"")
        .ok()
        .unwrap();
    let (gone, _) = waiting.end();
    assert_eq!(gone.code, 404);
    assert!(gone.index() > answer.index());
}

fn agent_wait(agent: &Node, path: &str, index: u64) -> Waiting {
    Waiting::start(agent, &format!("{path}?index={index}&wait=10m"))
}

/// Repeats the query while the key does not exist: other changes may wake a blocking query for a
/// missing key.
fn wait_for(mut waiting: Waiting, again: impl Fn(u64) -> Waiting) -> (Answer, Instant) {
    for _ in 0..100 {
        let (answer, at) = waiting.end();
        if answer.code != 404 {
            return (answer, at);
        }
        waiting = again(answer.index());
    }
    panic!("still nothing after 100 answers");
}

fn session(agent: &Node, body: &Value) -> String {
    let answer = agent.put("/v1/session/create", &body.to_string());
    answer.json().unwrap()["ID"].as_str().unwrap().to_owned()
}

fn locks(subject: &Subject) {
    let agent = subject.node("agent");
    let one = session(agent, &json!({"LockDelay": "0s"}));
    let two = session(agent, &json!({"LockDelay": "0s"}));
    let put = |path: String| agent.put(&path, "v").text();
    assert_eq!(put(format!("/v1/kv/lead?acquire={one}")), "true");
    assert_eq!(put(format!("/v1/kv/lead?acquire={two}")), "false");
    let locked = agent.get("/v1/kv/lead");
    assert_eq!(locked.json().unwrap()[0]["Session"], json!(one));
    let waiting = Waiting::start(
        agent,
        &format!("/v1/kv/lead?index={}&wait=10m", locked.index()),
    );
    assert_eq!(put(format!("/v1/kv/lead?release={two}")), "false");
    assert_eq!(put(format!("/v1/kv/lead?release={one}")), "true");
    let (free, _) = waiting.end();
    let free = free.json().unwrap();
    assert_eq!(
        (free[0].get("Session"), &free[0]["LockIndex"]),
        (None, &json!(1))
    );
    assert_eq!(put(format!("/v1/kv/lead?acquire={two}")), "true");
    assert_eq!(
        agent.get("/v1/kv/lead").json().unwrap()[0]["LockIndex"],
        json!(2)
    );
}

fn lock_delay(subject: &Subject) {
    let agent = subject.node("agent");
    let one = session(agent, &json!({"LockDelay": "2s"}));
    let two = session(agent, &json!({"LockDelay": "0s"}));
    assert_eq!(
        agent
            .put(&format!("/v1/kv/delayed?acquire={one}"), "v")
            .text(),
        "true"
    );
    let began = Instant::now();
    agent
        .put(&format!("/v1/session/destroy/{one}"), "")
        .ok()
        .unwrap();
    let early = agent
        .put(&format!("/v1/kv/delayed?acquire={two}"), "v")
        .text();
    assert!(
        early == "false" || began.elapsed() >= Duration::from_secs(2),
        "acquired within the delay"
    );
    wait("the delay to pass", TEST_TIMEOUT, || {
        match agent
            .put(&format!("/v1/kv/delayed?acquire={two}"), "v")
            .text()
        {
            text if text == "true" => Ok(()),
            text => Err(text),
        }
    });
    assert!(
        began.elapsed() >= Duration::from_millis(1900),
        "{:?}",
        began.elapsed()
    );
}

fn sessions_end(subject: &Subject) {
    let agent = subject.node("agent");
    // Invalidated by a critical check. The keys that the session held are deleted, which wakes
    // blocking queries.
    register(agent, "guarded", "guarded-1");
    let body = json!({"Checks": ["serfHealth", "service:guarded-1"], "Behavior": "delete", "LockDelay": "0s"});
    let tied = session(agent, &body);
    assert_eq!(
        agent
            .put(&format!("/v1/kv/tied?acquire={tied}"), "v")
            .text(),
        "true"
    );

    let locked = agent.get("/v1/kv/tied");
    let waiting = Waiting::start(
        agent,
        &format!("/v1/kv/tied?index={}&wait=10m", locked.index()),
    );
    agent
        .put("/v1/agent/check/fail/service:guarded-1", "")
        .ok()
        .unwrap();
    let (gone, _) = waiting.end();
    assert_eq!(gone.code, 404);
    assert_eq!(
        agent
            .get(&format!("/v1/session/info/{tied}"))
            .json()
            .unwrap(),
        json!([])
    );
    assert_eq!(
        agent.put(&format!("/v1/session/renew/{tied}"), "").code,
        404
    );

    // Invalidated by its TTL, but not before. The TTL counts from the creation, however late this
    // machine acquires the lock.
    let began = Instant::now();
    let short = session(agent, &json!({"TTL": "10s", "LockDelay": "0s"}));
    assert_eq!(
        agent
            .put(&format!("/v1/kv/timed?acquire={short}"), "v")
            .text(),
        "true"
    );
    wait("the session to end", TEST_TIMEOUT, || {
        match agent.get(&format!("/v1/session/info/{short}")).text() {
            text if text.trim() == "[]" => Ok(()),
            text => Err(text),
        }
    });
    assert!(
        began.elapsed() >= Duration::from_secs(10),
        "ended after {:?}",
        began.elapsed()
    );
    let freed = agent.get("/v1/kv/timed").json().unwrap();
    assert_eq!(freed[0].get("Session"), None, "released, not deleted");
}
