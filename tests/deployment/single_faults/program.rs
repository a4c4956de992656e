//! The caller's program. Ten times a second, it looks up `web` and sends a numbered request there.

use std::fmt;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use causeway_testkit::deployment::Machine;
use causeway_testkit::harness::{TEST_TIMEOUT, pace_until, wait};

use super::activity::Activity;
use super::lookup::{self, Balancer, Lookup};
use super::protocol::{self, Ledger, Response};
use super::shape::{Caller, Datacenter, Host, Protocol, Servers, Shape};

/// The number of consecutive requests that show a lasting state, and not a lucky moment.
pub(super) const STREAK: usize = 20;
pub(super) const INTERVAL: Duration = Duration::from_millis(100);
/// The timeout for each step of a request.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The same for TCP in the small shapes. It outlasts a full line, a full backlog, and the time in which
/// Causeway gives up one instance or stream and tries another.
const LONG_TIMEOUT: Duration = Duration::from_secs(8);

#[derive(Debug, Clone)]
pub(super) struct Request {
    number: u64,
    pub(super) began: Instant,
    pub(super) ended: Instant,
    lookup: Lookup,
    endpoint: Option<SocketAddr>,
    pub(super) response: Response,
    /// The number of times that instances have executed it so far.
    pub(super) executions: u32,
}

impl Request {
    /// The datacenter whose instance responded. The names of decoys begin differently.
    pub(super) fn served_by(&self) -> Option<Datacenter> {
        let Response::From(name) = &self.response else {
            return None;
        };
        let mut all = Datacenter::ALL.into_iter();
        all.find(|datacenter| name.starts_with(datacenter.name()))
    }

    pub(super) fn arrived_in(&self, datacenters: &[Datacenter]) -> bool {
        self.served_by().is_some_and(|it| datacenters.contains(&it))
    }

    /// Whether an instance responded, and not a decoy.
    pub(super) fn succeeded(&self) -> bool {
        self.served_by().is_some()
    }

    pub(super) fn check_arrival(&self, datacenter: Datacenter) -> Result<(), String> {
        if self.arrived_in(&[datacenter]) {
            Ok(())
        } else {
            Err(self.to_string())
        }
    }
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(endpoint) = self.endpoint else {
            return match &self.lookup {
                Lookup::Found(_) => f.write_str("the lookup had no address"),
                Lookup::Failed(error) => write!(f, "the lookup failed: {error}"),
            };
        };
        match &self.response {
            Response::From(name) => write!(f, "{endpoint} led to {name}"),
            Response::Incomplete => write!(f, "{endpoint} ended before its response"),
            Response::Failed(error) => write!(f, "{endpoint} failed: {error}"),
        }
    }
}

/// The place to which the name led before a fault.
pub(super) struct Usual {
    pub(super) endpoints: Vec<SocketAddr>,
    datacenter: Option<Datacenter>,
}

impl Usual {
    /// Whether a lookup led elsewhere. It may lack some of the usual instances.
    pub(super) fn is_left_by(&self, request: &Request) -> bool {
        let Lookup::Found(endpoints) = &request.lookup else {
            return false;
        };
        let is_kept = if endpoints.is_empty() {
            self.datacenter.is_none()
        } else {
            endpoints.iter().any(|it| self.endpoints.contains(it))
        };
        !is_kept || request.succeeded() && request.served_by() != self.datacenter
    }
}

/// Sends numbered requests from the network namespace of the current thread.
#[derive(Clone)]
pub(super) struct Client {
    pub(super) shape: Shape,
    pub(super) ledger: Arc<Ledger>,
}

impl Client {
    /// Asks the local agent for a name by DNS, and sends a request there.
    pub(super) fn request(&self, name: &str) -> Request {
        self.request_after(|| lookup::by_dns(Ipv4Addr::LOCALHOST, name, self.shape.ports))
    }

    pub(super) fn send(&self, endpoint: SocketAddr) -> Response {
        self.send_large(endpoint, 0)
    }

    pub(super) fn send_large(&self, endpoint: SocketAddr, padding: usize) -> Response {
        self.exchange(endpoint, self.ledger.next_number(), padding)
    }

    fn request_after(&self, look_up: impl FnOnce() -> Lookup) -> Request {
        let (began, number) = (Instant::now(), self.ledger.next_number());
        let lookup = look_up();
        let mut in_turn = lookup.endpoints().iter().copied().cycle();
        let endpoint = in_turn.nth(number as usize % lookup.endpoints().len().max(1));
        let response = match endpoint {
            Some(endpoint) => self.exchange(endpoint, number, 0),
            None => Response::Failed("it had no address".to_owned()),
        };
        Request {
            number,
            began,
            ended: Instant::now(),
            lookup,
            endpoint,
            response,
            executions: self.ledger.executions(number),
        }
    }

    fn exchange(&self, endpoint: SocketAddr, number: u64, padding: usize) -> Response {
        let is_patient = self.shape.servers == Servers::One && self.shape.protocol != Protocol::Udp;
        let timeout = if is_patient { LONG_TIMEOUT } else { TIMEOUT };
        let request = format!("{number} {}\n", "x".repeat(padding));
        protocol::exchange(self.shape.protocol, endpoint, &request, timeout)
    }
}

/// The running program. Each request has its own thread, so one that hangs delays no other.
pub(super) struct Program {
    shared: Arc<Shared>,
    _sender: Activity,
}

struct Shared {
    client: Client,
    balancer: Option<Balancer>,
    /// The requests in the order in which they began. Those in flight are `None`.
    requests: Mutex<Vec<Option<Request>>>,
}

impl Shared {
    fn send_until(&self, is_stopped: &AtomicBool) {
        std::thread::scope(|scope| {
            while !is_stopped.load(Ordering::SeqCst) {
                let due = Instant::now() + INTERVAL;
                let mut requests = self.requests.lock().unwrap();
                let position = requests.len();
                requests.push(None);
                drop(requests);
                scope.spawn(move || {
                    let request = self.client.request_after(|| self.look_up());
                    self.requests.lock().unwrap()[position] = Some(request);
                });
                pace_until(due);
            }
        });
    }

    fn look_up(&self) -> Lookup {
        if let Some(balancer) = &self.balancer {
            return balancer.rows();
        }
        let shape = self.client.shape;
        let agent = match shape.caller {
            Caller::RemoteDns => shape.address(Host::CALLER),
            Caller::LocalDns | Caller::Balancer => Ipv4Addr::LOCALHOST,
        };
        lookup::by_dns(agent, "web.service.consul", shape.ports)
    }
}

impl Program {
    pub(super) fn start(machine: &Machine, client: Client) -> Self {
        let has_balancer = client.shape.caller == Caller::Balancer;
        let shared = Arc::new(Shared {
            client,
            balancer: has_balancer.then(|| Balancer::start(machine)),
            requests: Mutex::default(),
        });
        let sender = Arc::clone(&shared);
        Self {
            shared,
            _sender: Activity::start(machine, move |is_stopped| sender.send_until(is_stopped)),
        }
    }

    /// The number of requests that have begun, which is also the position of the next one.
    pub(super) fn sent(&self) -> usize {
        self.shared.requests.lock().unwrap().len()
    }

    /// The requests from this position on, up to the first that is still in flight.
    pub(super) fn finished_since(&self, first: usize) -> Vec<Request> {
        let requests = self.shared.requests.lock().unwrap();
        let mut finished = Vec::from_iter(requests[first..].iter().map_while(Clone::clone));
        drop(requests);
        // A copy of a request may arrive after its response.
        for request in &mut finished {
            request.executions = self.shared.client.ledger.executions(request.number);
        }
        finished
    }

    /// The requests from this position on that have finished, even if earlier ones have not.
    pub(super) fn all_finished_since(&self, first: usize) -> Vec<Request> {
        let requests = self.shared.requests.lock().unwrap();
        requests[first..].iter().flatten().cloned().collect()
    }

    /// The place to which the latest requests went.
    pub(super) fn usual(&self) -> Usual {
        let requests = self.finished_since(0);
        let latest = &requests[requests.len().saturating_sub(STREAK)..];
        let mut endpoints = Vec::from_iter(latest.iter().flat_map(|it| it.lookup.endpoints()));
        endpoints.sort_unstable();
        endpoints.dedup();
        Usual {
            endpoints: endpoints.into_iter().copied().collect(),
            datacenter: latest.iter().rev().find_map(Request::served_by),
        }
    }

    /// Waits until this many further requests have begun.
    pub(super) fn await_requests(&self, count: usize) {
        let goal = self.sent() + count;
        let within = TEST_TIMEOUT + 2 * INTERVAL * count as u32;
        wait("further requests", within, || match self.sent() {
            sent if sent >= goal => Ok(()),
            sent => Err(format!("{sent} of {goal} have begun")),
        });
    }
}
