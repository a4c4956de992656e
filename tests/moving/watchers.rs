//! Blocking queries during a move, and at its end.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;

use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use causeway_testkit::usage::raise_file_limit;
use serde_json::{Value, json};

use crate::machine::Machine;
use crate::site::{APP, ROOT, Site, size};

/// Many blocking queries, each of a key of its own.
pub(crate) struct Watchers<'a> {
    agent: &'a Machine,
    queries: Vec<TcpStream>,
}

/// Sets all keys to a value in Base64.
fn write_all(agent: &Machine, count: usize, value: &str) {
    let set =
        |n: &usize| json!({"KV": {"Verb": "set", "Key": format!("watched/{n}"), "Value": value}});
    for batch in Vec::from_iter(0..count).chunks(64) {
        agent.put("/v1/txn", APP, &batch.iter().map(set).collect::<Value>());
    }
}

impl<'a> Watchers<'a> {
    pub(crate) fn start(agent: &'a Machine, count: usize) -> Self {
        raise_file_limit();
        write_all(agent, count, "b2xk");
        let mut watchers = Self {
            agent,
            queries: Vec::new(),
        };
        for batch in Vec::from_iter(0..count).chunks(16) {
            // One transaction has written the whole batch. The read also paces the new queries.
            let found = agent.get(&format!("/v1/kv/watched/{}", batch[0]), APP);
            let index = found[0]["ModifyIndex"].as_u64().unwrap();
            let watch = |n| ask(agent, &format!("watched/{n}?raw"), index);
            watchers.queries.extend(batch.iter().map(watch));
        }
        watchers
    }

    /// Checks that no query has a response yet.
    pub(crate) fn assert_blocked(&self) {
        for query in &self.queries {
            query.set_nonblocking(true).unwrap();
            assert_eq!(
                query.peek(&mut [0]).map_err(|error| error.kind()),
                Err(ErrorKind::WouldBlock)
            );
            query.set_nonblocking(false).unwrap();
        }
    }

    /// Changes all keys, and checks that this is the first response of every watcher.
    pub(crate) fn assert_woken(self) {
        write_all(self.agent, self.queries.len(), "bmV3");
        for (n, query) in self.queries.into_iter().enumerate() {
            let response = receive(query);
            assert!(response.ends_with("new"), "{n}: {response}");
        }
    }
}

fn ask(agent: &Machine, target: &str, index: u64) -> TcpStream {
    let mut stream = TcpStream::connect(agent.at(8500)).unwrap();
    let request = format!(
        "GET /v1/kv/{target}&index={index}&wait=10m HTTP/1.1\r\nHost: {}\r\nConnection: close\r\nX-Consul-Token: {APP}\r\n\r\n",
        agent.address
    );
    stream.write_all(request.as_bytes()).unwrap();
    stream
}

fn receive(mut query: TcpStream) -> String {
    let mut response = String::new();
    query.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    query.read_to_string(&mut response).unwrap();
    response
}

/// The number of calls that a server has handled.
fn calls(server: &Machine) -> usize {
    let metrics = server.http("GET", "/v1/agent/metrics?format=prometheus", ROOT, "");
    let text = metrics.ok().unwrap().text();
    let mut lines = text.lines();
    let count = lines.find_map(|line| line.strip_prefix("consul_rpc_request "));
    count.unwrap().parse().unwrap()
}

#[test]
fn the_takeover_reports_missed_changes_and_leaves_unchanged_keys_waiting() {
    const COUNT: usize = 512;
    let site = Site::with_mock("move-watchers", &size(1, 1));
    let (old, agent) = (&site.old[0], &site.agents[0]);
    let path = |key: &str| format!("/v1/kv/missed/{key}");
    for key in ["restored", "changed", "deleted", "tree/gone", "tree/kept"] {
        old.put(&path(key), APP, &"old");
    }
    site.step("start");
    site.switch(agent, "TERM");
    site.wait_for_good_status();
    let watchers = Watchers::start(agent, COUNT);

    // These queries hear of no change from Consul. One is ahead of its key, as after a restore.
    site.mock().answer("GET /v1/kv/missed/", 404, "");
    let missed = [
        ("restored", "raw", 1, "\r\n\r\nold"),
        ("changed", "raw", 0, "\r\n\r\nnew"),
        ("created", "raw", 0, "\r\n\r\nnew"),
        ("deleted", "raw", 0, "HTTP/1.1 404"),
        ("tree/", "keys", 0, r#"["missed/tree/kept"]"#),
    ]
    .map(|(key, parameter, ahead, expected)| {
        let target = format!("{key}?{parameter}");
        let index = old.http("GET", &path(&target), APP, "").index();
        let query = ask(agent, &format!("missed/{target}"), index + ahead);
        wait("the query", TEST_TIMEOUT, || {
            let count = site.mock().count(&format!("GET {}?", path(key)));
            (count > 0).then_some(()).ok_or_else(String::new)
        });
        (query, expected)
    });
    for key in ["changed", "created"] {
        old.put(&path(key), APP, &"new");
    }
    for key in ["deleted", "tree/gone"] {
        old.http("DELETE", &path(key), APP, "").ok().unwrap();
    }

    let before = calls(&site.new[0]);
    site.step("finish");
    for (query, expected) in missed {
        let response = receive(query);
        assert!(response.contains(expected), "{response}");
    }
    watchers.assert_woken();
    // An agent hides a response without a change from its client, and asks again.
    let added = calls(&site.new[0]) - before;
    assert!(added < COUNT, "the queries were repeated: {added} calls");
}
