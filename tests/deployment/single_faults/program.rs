//! The caller's program. Ten times a second, it looks up `web` by DNS and sends a request there.

use std::fmt;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use causeway_testkit::deployment::Machine;
use causeway_testkit::harness::{TEST_TIMEOUT, dns, pace_until, wait};
use causeway_testkit::lab;
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::{RData, RecordType};

use super::topology::Host;

/// The port of all instances and decoys.
pub(super) const PORT: u16 = 8080;
/// The number of consecutive requests that show a lasting state, and not a lucky moment.
pub(super) const STREAK: usize = 20;
const INTERVAL: Duration = Duration::from_millis(100);
/// The timeout for each step of a request: the lookup, the connection and the response.
const TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Lookup {
    Address(Ipv4Addr),
    /// The agent responded without an address.
    Empty(ResponseCode),
    /// The agent did not respond.
    Failed(String),
}

#[derive(Debug, Clone)]
pub(super) struct Request {
    pub(super) began: Instant,
    pub(super) ended: Instant,
    pub(super) lookup: Lookup,
    /// The name of the machine that responded, or the error.
    pub(super) response: Result<String, String>,
}

impl Request {
    /// Sends a request from the network namespace of the current thread.
    fn send(name: &str) -> Self {
        let began = Instant::now();
        let agent = (Ipv4Addr::LOCALHOST, 8600).into();
        let lookup = match dns::query_at(agent, name, RecordType::A, TIMEOUT) {
            Ok(reply) => match reply.answers.first() {
                Some(RData::A(address)) => Lookup::Address(address.0),
                _ => Lookup::Empty(reply.code),
            },
            Err(error) => Lookup::Failed(error),
        };
        let response = match lookup {
            Lookup::Address(address) => fetch(address).map_err(|error| error.to_string()),
            _ => Err("it had no address".to_owned()),
        };
        Self {
            began,
            ended: Instant::now(),
            lookup,
            response,
        }
    }

    /// Whether one of these machines responded.
    pub(super) fn arrived_at(&self, hosts: &[Host]) -> bool {
        let responded = |name: &String| hosts.iter().any(|host| host.to_string() == *name);
        self.response.as_ref().is_ok_and(responded)
    }

    /// Whether an instance responded, and not a decoy.
    pub(super) fn succeeded(&self) -> bool {
        self.arrived_at(&Host::WITH_INSTANCE)
    }

    pub(super) fn check_arrival(&self, host: Host) -> Result<(), String> {
        if self.arrived_at(&[host]) {
            Ok(())
        } else {
            Err(self.to_string())
        }
    }

    /// Whether the agent responded with anything but this address.
    pub(super) fn moved_from(&self, usual: Ipv4Addr) -> bool {
        !matches!(self.lookup, Lookup::Failed(_)) && self.lookup != Lookup::Address(usual)
    }
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.lookup, &self.response) {
            (Lookup::Address(address), Ok(name)) => write!(f, "{address} led to {name}"),
            (Lookup::Address(address), Err(error)) => write!(f, "{address} failed: {error}"),
            (Lookup::Empty(code), _) => write!(f, "the lookup had no address: {code}"),
            (Lookup::Failed(error), _) => write!(f, "the lookup failed: {error}"),
        }
    }
}

/// Returns the name with which the server at an address responds.
fn fetch(address: Ipv4Addr) -> std::io::Result<String> {
    let mut stream = TcpStream::connect_timeout(&(address, PORT).into(), TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    // A server writes its response in pieces, so a fault can cut the name short.
    match response.split_once("\r\n\r\n") {
        Some((head, name)) if head.ends_with(&format!("Content-Length: {}", name.len())) => {
            Ok(name.to_owned())
        }
        _ => Err(std::io::ErrorKind::UnexpectedEof.into()),
    }
}

/// Sends one request to a name.
pub(super) fn request_once(machine: &Machine, name: &str) -> Request {
    machine.within(|| Request::send(name))
}

/// The running program. Each request has its own thread, so one that hangs delays no other.
pub(super) struct Program {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Default)]
struct Shared {
    /// The requests in the order in which they began. Those in flight are `None`.
    requests: Mutex<Vec<Option<Request>>>,
    is_stopped: AtomicBool,
}

impl Shared {
    fn send_until_stopped(&self) {
        std::thread::scope(|scope| {
            while !self.is_stopped.load(Ordering::SeqCst) {
                let due = Instant::now() + INTERVAL;
                let mut requests = self.requests.lock().unwrap();
                let number = requests.len();
                requests.push(None);
                drop(requests);
                scope.spawn(move || {
                    let request = Request::send("web.service.consul");
                    self.requests.lock().unwrap()[number] = Some(request);
                });
                pace_until(due);
            }
        });
    }
}

impl Program {
    pub(super) fn start(machine: &Machine) -> Self {
        let shared = Arc::new(Shared::default());
        let space = machine.space.as_ref().unwrap().name.clone();
        let sender = Arc::clone(&shared);
        let thread = std::thread::spawn(move || {
            lab::enter(&space);
            sender.send_until_stopped();
        });
        Self {
            shared,
            thread: Some(thread),
        }
    }

    /// The number of requests that have begun, which is also the number of the next one.
    pub(super) fn sent(&self) -> usize {
        self.shared.requests.lock().unwrap().len()
    }

    /// The requests from this number on, up to the first that is still in flight.
    pub(super) fn finished_since(&self, first: usize) -> Vec<Request> {
        let requests = self.shared.requests.lock().unwrap();
        requests[first..].iter().map_while(Clone::clone).collect()
    }

    /// The address that the name had at last.
    pub(super) fn latest_address(&self) -> Ipv4Addr {
        let address = |request: &Request| match request.lookup {
            Lookup::Address(address) => Some(address),
            _ => None,
        };
        let requests = self.finished_since(0);
        requests.iter().rev().find_map(address).unwrap()
    }

    /// Waits until the latest requests, all from this number on, have arrived at one machine.
    pub(super) fn await_streak(&self, first: usize, host: Host) {
        wait(&format!("requests at {host}"), TEST_TIMEOUT, || {
            let requests = self.finished_since(first);
            let latest = requests.last_chunk::<STREAK>();
            let latest = latest.ok_or("too few requests have finished")?;
            latest.iter().try_for_each(|it| it.check_arrival(host))
        });
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        self.shared.is_stopped.store(true, Ordering::SeqCst);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}
