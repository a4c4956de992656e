//! A stand-in for the HTTP API of a recent Consul agent, with the shapes of Consul 1.22's
//! responses.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use causeway_testkit::deployment::Machine;
use causeway_testkit::harness::TEST_TIMEOUT;
use serde_json::{Value, json};

pub(super) const MANAGEMENT: &str = "00000000-0000-0000-0000-000000000001";
/// The ID of the read-only policy, and the accessor ID of the anonymous token.
pub(super) const BUILT_IN: &str = "00000000-0000-0000-0000-000000000002";

#[derive(Default)]
struct State {
    /// Responses by path.
    responses: BTreeMap<String, Value>,
    /// The path whose response says that it was filtered.
    filtered: String,
    /// The status and the text of errors, by path.
    errors: BTreeMap<String, (&'static str, String)>,
    /// The methods of all requests.
    methods: BTreeSet<String>,
}

pub(super) struct MockConsul {
    pub(super) url: String,
    state: Arc<Mutex<State>>,
    listener: TcpStream,
}

impl MockConsul {
    /// Starts an empty datacenter on a machine. Every token has the policy `global-management`.
    pub(super) fn start(machine: &Machine, datacenter: &str) -> Self {
        machine.within(|| Self::start_here(datacenter))
    }

    /// As [`MockConsul::start`], in the network of the calling thread.
    pub(super) fn start_here(datacenter: &str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mock = Self {
            url: format!("http://{}", listener.local_addr().unwrap()),
            state: Arc::default(),
            listener: OwnedFd::from(listener.try_clone().unwrap()).into(),
        };
        let state = Arc::clone(&mock.state);
        std::thread::spawn(move || {
            while let Ok((stream, _)) = listener.accept() {
                let state = Arc::clone(&state);
                std::thread::spawn(move || respond(&stream, &state));
            }
        });

        mock.set(
            "/v1/agent/self",
            json!({"Config": {"Datacenter": datacenter, "Revision": "79cb4d9a"}}),
        );
        mock.set(
            "/v1/acl/token/self",
            json!({"Policies": [{"ID": MANAGEMENT, "Name": "global-management"}]}),
        );
        let built_in = json!([
            {"ID": MANAGEMENT, "Name": "global-management"},
            {"ID": BUILT_IN, "Name": "builtin/global-read-only"},
        ]);
        mock.set("/v1/acl/policies", built_in);
        mock
    }

    pub(super) fn set(&self, path: &str, response: Value) {
        self.state
            .lock()
            .unwrap()
            .responses
            .insert(path.to_owned(), response);
    }

    /// Adds an ACL item to its list, and serves it under its ID.
    pub(super) fn add(&self, list: &str, path: &str, item: Value) {
        let responses = &mut self.state.lock().unwrap().responses;
        responses
            .entry(list.to_owned())
            .or_insert(json!([]))
            .as_array_mut()
            .unwrap()
            .push(item.clone());
        responses.insert(path.to_owned(), item);
    }

    /// Answers a path with an error, such as `403 Forbidden`.
    pub(super) fn refuse(&self, path: &str, status: &'static str, text: &str) {
        let errors = &mut self.state.lock().unwrap().errors;
        errors.insert(path.to_owned(), (status, text.to_owned()));
    }

    pub(super) fn methods(&self) -> Vec<String> {
        self.state.lock().unwrap().methods.iter().cloned().collect()
    }

    pub(super) fn filter(&self, path: &str) {
        path.clone_into(&mut self.state.lock().unwrap().filtered);
    }
}

impl Drop for MockConsul {
    /// Shutting a listening socket down ends the thread that waits in `accept`.
    fn drop(&mut self) {
        let _ = self.listener.shutdown(Shutdown::Both);
    }
}

fn respond(mut stream: &TcpStream, state: &Mutex<State>) -> std::io::Result<()> {
    stream.set_read_timeout(Some(TEST_TIMEOUT))?;
    let head: Vec<String> = BufReader::new(stream)
        .lines()
        .map_while(Result::ok)
        .take_while(|line| !line.is_empty())
        .collect();
    let target = head
        .first()
        .and_then(|line| line.split(' ').nth(1))
        .unwrap_or_default();
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    if query.contains("index=") {
        // A blocking query ends after a second, or when its client leaves.
        stream.set_read_timeout(Some(Duration::from_secs(1)))?;
        let _ = stream.read(&mut [0]);
    }

    let mut state = state.lock().unwrap();
    let method = head.first().and_then(|line| line.split(' ').next());
    state.methods.extend(method.map(str::to_owned));
    let (status, body) = match state.responses.get(path) {
        _ if state.errors.contains_key(path) => state.errors[path].clone(),
        Some(response) => ("200 OK", response.to_string()),
        None if path.starts_with("/v1/kv/") => ("404 Not Found", String::new()),
        None => ("200 OK", "[]".to_owned()),
    };
    let filtered = if state.filtered == path {
        "X-Consul-Results-Filtered-By-ACLs: true\r\n"
    } else {
        ""
    };
    let head = format!(
        "HTTP/1.1 {status}\r\nConnection: close\r\nX-Consul-Index: 7\r\nX-Consul-KnownLeader: true\r\n{filtered}"
    );
    write!(stream, "{head}Content-Length: {}\r\n\r\n{body}", body.len())
}
