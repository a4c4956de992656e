//! A mock of a recent Consul server. It passes each request to a server of Causeway, whose
//! responses `tests/conformance` compares with Consul's, and lets a test delay single requests.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};

use causeway_testkit::harness::{TEST_TIMEOUT, http};
use serde_json::Value;

/// A request that is to be delayed.
struct Trap {
    /// The start of its first line.
    start: String,
    arrived: Sender<()>,
    released: Receiver<()>,
}

#[derive(Default)]
struct State {
    traps: Vec<Trap>,
    /// The first lines of all requests.
    requests: Vec<String>,
    /// Whether lists of keys are empty, and say that they were filtered.
    hides_keys: bool,
    /// The start of a first line, and the status and the body with which such requests are answered.
    canned: Option<(&'static str, u16, &'static str)>,
    /// The primary datacenter that it names; `None`: that of the server.
    primary: Option<&'static str>,
    /// Whether requests get no response.
    is_cut: bool,
    /// A member that only this server lists, until it is told to prune it.
    member: Option<Value>,
}

pub(crate) struct Mock {
    pub(crate) url: String,
    state: Arc<Mutex<State>>,
    listener: TcpStream,
}

/// Keeps a request from reaching the server until it is dropped.
pub(crate) struct Delay {
    arrived: Receiver<()>,
    _release: Sender<()>,
}

impl Delay {
    pub(crate) fn wait_for_request(&self) {
        self.arrived.recv_timeout(TEST_TIMEOUT).unwrap();
    }
}

impl Mock {
    pub(crate) fn start(server: SocketAddr) -> Self {
        let listener = TcpListener::bind((server.ip(), 0)).unwrap();
        let mock = Self {
            url: format!("http://{}", listener.local_addr().unwrap()),
            state: Arc::default(),
            listener: OwnedFd::from(listener.try_clone().unwrap()).into(),
        };
        let state = Arc::clone(&mock.state);
        std::thread::spawn(move || {
            while let Ok((stream, _)) = listener.accept() {
                let state = Arc::clone(&state);
                std::thread::spawn(move || respond(&stream, server, &state));
            }
        });
        mock
    }

    /// Delays the next request whose first line starts like this, and that no other delay takes.
    pub(crate) fn delay(&self, start: &str) -> Delay {
        let ((arrival, arrived), (release, released)) = (channel(), channel());
        self.state.lock().unwrap().traps.push(Trap {
            start: start.to_owned(),
            arrived: arrival,
            released,
        });
        Delay {
            arrived,
            _release: release,
        }
    }

    /// The number of requests whose first line started like this.
    pub(crate) fn count(&self, start: &str) -> usize {
        let requests = &self.state.lock().unwrap().requests;
        requests.iter().filter(|it| it.starts_with(start)).count()
    }

    pub(crate) fn cut(&self, is_cut: bool) {
        self.state.lock().unwrap().is_cut = is_cut;
    }

    /// Answers the requests whose first line starts like this, in place of the server.
    pub(crate) fn answer(&self, start: &'static str, code: u16, body: &'static str) {
        self.state.lock().unwrap().canned = Some((start, code, body));
    }

    pub(crate) fn stop_answering(&self) {
        self.state.lock().unwrap().canned = None;
    }

    pub(crate) fn name_primary(&self, name: &'static str) {
        self.state.lock().unwrap().primary = Some(name);
    }

    pub(crate) fn list_member(&self, member: Value) {
        self.state.lock().unwrap().member = Some(member);
    }

    pub(crate) fn hide_keys(&self, hides: bool) {
        self.state.lock().unwrap().hides_keys = hides;
    }
}

impl Drop for Mock {
    /// Shutting a listening socket down ends the thread that waits in `accept`.
    fn drop(&mut self) {
        let _ = self.listener.shutdown(Shutdown::Both);
    }
}

fn respond(mut stream: &TcpStream, server: SocketAddr, state: &Mutex<State>) -> Option<()> {
    stream.set_read_timeout(Some(TEST_TIMEOUT)).ok()?;
    let mut reader = BufReader::new(stream);
    let lines = reader.by_ref().lines().map_while(Result::ok);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let header = |name: &str| {
        let mut headers = head.iter().filter_map(|line| line.split_once(": "));
        headers.find_map(|(key, value)| key.eq_ignore_ascii_case(name).then_some(value))
    };
    let mut body = vec![0; header("content-length").unwrap_or("0").parse().ok()?];
    reader.read_exact(&mut body).ok()?;

    let line = head.first()?;
    let (trap, hides_keys) = {
        let mut state = state.lock().unwrap();
        if state.is_cut {
            return None;
        }
        state.requests.push(line.clone());
        state.member.take_if(|member| {
            let name = member["Name"].as_str().unwrap();
            line.starts_with(&format!("PUT /v1/agent/force-leave/{name}?prune"))
        });
        let at = state
            .traps
            .iter()
            .position(|it| line.starts_with(&it.start));
        let trap = at.map(|at| state.traps.remove(at));
        (trap, state.hides_keys)
    };
    if let Some(trap) = trap {
        let _ = trap.arrived.send(());
        let _ = trap.released.recv_timeout(TEST_TIMEOUT);
    }

    let mut words = line.split(' ');
    let (method, target) = (words.next()?, words.next()?);
    let token = [("X-Consul-Token", header("x-consul-token").unwrap_or(""))];
    let canned = state.lock().unwrap().canned;
    let mut answer = match canned.filter(|(start, ..)| line.starts_with(start)) {
        Some((_, code, body)) => http::Answer {
            code,
            headers: Vec::new(),
            body: body.into(),
        },
        None => http::request_at(server, |it| it, method, target, &token, &body),
    };
    if target == "/v1/agent/self" {
        let mut agent = answer.json().ok()?;
        agent["Config"]["Revision"] = "79cb4d9a".into();
        if let Some(primary) = state.lock().unwrap().primary {
            agent["Config"]["PrimaryDatacenter"] = primary.into();
        }
        answer.body = agent.to_string().into();
    } else if target == "/v1/agent/members" {
        let mut members = answer.json().ok()?;
        members
            .as_array_mut()?
            .extend(state.lock().unwrap().member.clone());
        answer.body = members.to_string().into();
    } else if target.starts_with("/v1/agent/force-leave/") && answer.code == 500 {
        // An error for an unknown member would lead the client to the next server by accident.
        (answer.code, answer.body) = (200, Vec::new());
    } else if hides_keys && target.starts_with("/v1/kv/?&recurse") {
        (answer.code, answer.body) = (404, Vec::new());
        let filtered = "X-Consul-Results-Filtered-By-ACLs";
        answer.headers.push((filtered.into(), "true".into()));
    }

    let mut head = format!("HTTP/1.1 {} -\r\nConnection: close\r\n", answer.code);
    for (name, value) in &answer.headers {
        if name.to_lowercase().starts_with("x-consul-") {
            head += &format!("{name}: {value}\r\n");
        }
    }
    write!(
        stream,
        "{head}Content-Length: {}\r\n\r\n",
        answer.body.len()
    )
    .ok()?;
    stream.write_all(&answer.body).ok()
}
