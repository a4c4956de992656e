//! Thousands of blocking queries, each of a key of its own.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;

use causeway_testkit::harness::TEST_TIMEOUT;
use causeway_testkit::usage::raise_file_limit;
use serde_json::{Value, json};

use crate::machine::Machine;
use crate::site::APP;

const COUNT: usize = 3000;

pub(crate) struct Watchers<'a> {
    agent: &'a Machine,
    /// The index and the connection of each query.
    queries: Vec<(u64, TcpStream)>,
}

/// Sets all keys to a value in Base64.
fn write_all(agent: &Machine, value: &str) {
    let set =
        |n: &usize| json!({"KV": {"Verb": "set", "Key": format!("watched/{n}"), "Value": value}});
    for batch in Vec::from_iter(0..COUNT).chunks(64) {
        agent.put("/v1/txn", APP, &batch.iter().map(set).collect::<Value>());
    }
}

impl<'a> Watchers<'a> {
    pub(crate) fn start(agent: &'a Machine) -> Self {
        raise_file_limit();
        write_all(agent, "b2xk");
        let mut watchers = Self {
            agent,
            queries: Vec::new(),
        };
        for batch in Vec::from_iter(0..COUNT).chunks(16) {
            // One transaction has written the whole batch. The read also paces the new queries.
            let found = agent.get(&format!("/v1/kv/watched/{}", batch[0]), APP);
            let index = found[0]["ModifyIndex"].as_u64().unwrap();
            watchers
                .queries
                .extend(batch.iter().map(|n| (index, ask(agent, *n, index))));
        }
        watchers
    }

    /// Checks that no query has a response yet.
    pub(crate) fn assert_blocked(&self) {
        for (_, query) in &self.queries {
            query.set_nonblocking(true).unwrap();
            assert_eq!(
                query.peek(&mut [0]).map_err(|error| error.kind()),
                Err(ErrorKind::WouldBlock)
            );
            query.set_nonblocking(false).unwrap();
        }
    }

    /// Changes all keys, and checks that every watcher hears of it.
    pub(crate) fn assert_woken(self) {
        write_all(self.agent, "bmV3");
        for (n, (index, query)) in self.queries.into_iter().enumerate() {
            // The takeover ends a query without a change, and a client then repeats it.
            let mut response = receive(query);
            if response.ends_with("old") {
                response = receive(ask(self.agent, n, index));
            }
            assert!(response.ends_with("new"), "{n}: {response}");
        }
    }
}

fn ask(agent: &Machine, n: usize, index: u64) -> TcpStream {
    let mut stream = TcpStream::connect(agent.at(8500)).unwrap();
    let request = format!(
        "GET /v1/kv/watched/{n}?raw&index={index}&wait=10m HTTP/1.1\r\nHost: {}\r\nConnection: close\r\nX-Consul-Token: {APP}\r\n\r\n",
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
