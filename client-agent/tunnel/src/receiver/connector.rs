//! Selects and connects to an instance for a flow of another datacenter, as far as `exports` allow
//! it.
#![allow(
    clippy::disallowed_methods,
    reason = "reads the clock and draws random numbers"
)]

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

use causeway_agent::resolver::order_by_weight;
use causeway_agent::views::{Lookup, ViewError, Views};
use causeway_proto::catalog::{Service, ServiceHealth};
use causeway_proto::member::Members;
use causeway_proto::tunnel;
use causeway_util::network::Network;
use causeway_util::quota::{QuotaGuard, Quotas};
use causeway_util::rate::{Bucket, Rate};
use futures::StreamExt;
use parking_lot::Mutex;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpStream, lookup_host};
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use super::destination::{Basis, DestinationError, Surroundings};
use super::exports_cache::{EXPORTS_MAX_AGE, ExportsCache};
use super::picker::{PickError, Picker, node_of};
use super::proxy_header;
use super::sockets::{Sockets, is_local};
use crate::address;
use crate::carrier::datagrams::ServiceSocket;
use crate::carrier::limits::{FileBudget, FileGuard, FileUse, SessionGuard, Sessions};
use crate::carrier::program::set_socket_options;
use crate::carrier::silence::INSTANCE_KEEPALIVE;
use crate::exports::Exports;
use crate::frame::{Miss, Refusal, Target};
use crate::host::{Host, Kind};
use crate::instances::{Endpoint, endpoint, has_agent, listens_at};

/// Timeout of a connection attempt.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of instances that are tried for one flow.
const MAX_ATTEMPTS: usize = 3;
/// Maximum number of concurrent name lookups, since each takes a thread of the system's resolver.
const MAX_CONCURRENT_LOOKUPS: usize = 16;
/// Timeout for the first view of a service.
const VIEW_TIMEOUT: Duration = Duration::from_secs(2);

/// Rate of warnings about refused addresses. Callers decide how often there is a reason for one.
const WARNING_RATE: Rate = Rate {
    per_second: 0.1,
    burst: 10,
};

/// Looks up a service in this agent's registry by its ID.
/// It comes with the services of other owners, whose ports it must not expose.
pub type RegisteredService = Arc<dyn Fn(&str) -> Option<(Service, Vec<Service>)> + Send + Sync>;

/// Key of a flow quota: datacenter, service, and the caller's node (empty: all nodes together).
type Client = (String, String, String);

/// Why a flow gets no connection.
#[derive(Debug)]
pub(super) struct ConnectError {
    pub(super) refusal: Refusal,
    /// The reason, for the caller's operator.
    pub(super) text: String,
    /// Whether this node only lacks an answer from its servers.
    pub(super) is_transient: bool,
}

impl ConnectError {
    pub(super) fn new(refusal: Refusal, text: String) -> Self {
        Self {
            refusal,
            text,
            is_transient: false,
        }
    }

    fn unlisted_node(from: &str, target: &Target) -> Self {
        let Target {
            service, from_node, ..
        } = target;
        let obstacle = if target.is_vouched {
            "is not one of them"
        } else {
            "has not proven its name: its agent token needs node:write"
        };
        let text = format!(
            "{service} is exported only to the nodes in \"from_nodes\", and {from_node} of {from} \
             {obstacle}"
        );
        Self::new(Refusal::NotExported, text)
    }

    fn unanswered(error: &impl ToString, is_transient: bool) -> Self {
        Self {
            refusal: Refusal::Other,
            text: error.to_string(),
            is_transient,
        }
    }
}

/// An instance where a flow may end.
pub(super) struct Candidate {
    pub(super) instance: Arc<ServiceHealth>,
    endpoint: Endpoint,
}

impl Candidate {
    pub(super) fn node(&self) -> &str {
        node_of(&self.instance)
    }

    pub(super) fn has_agent(&self) -> bool {
        has_agent(&self.instance)
    }
}

/// An allowed flow, with the instances to try in their order.
pub(super) struct Attempts {
    exports: Arc<Exports>,
    port: PortRule,
    /// The members when the flow arrived. It may wait for a crashed agent until gossip has noticed that,
    /// and must then still reach the instance.
    members: Members,
    pub(super) candidates: Vec<Candidate>,
}

/// Counts a flow against the limits until it is dropped.
#[allow(dead_code, reason = "the guards are only dropped")]
pub(super) enum Reservation {
    Tcp([QuotaGuard<Client>; 2], FileGuard),
    Udp([SessionGuard<Client>; 2]),
}

/// The rule that allows connections to a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PortRule {
    /// The port is the service's own.
    Registered,
    /// The port is exported with the service.
    Further(u16),
    /// The UDP port is exported with the service.
    Udp(u16),
}

impl PortRule {
    fn of(exports: &Exports, service: &str, target: &Target) -> Option<Self> {
        let port = u16::try_from(target.port).ok().filter(|port| *port > 0)?;
        match target.udp {
            true => Some(Self::Udp(port)).filter(|rule| rule.is_allowed(exports, service)),
            false if exports.ports(service).contains(&port) => Some(Self::Further(port)),
            false => Some(Self::Registered),
        }
    }

    /// Whether the rule still allows connections.
    pub(super) fn is_allowed(self, exports: &Exports, service: &str) -> bool {
        exports.allow(service)
            && match self {
                Self::Registered => true,
                Self::Further(port) => exports.ports(service).contains(&port),
                Self::Udp(port) => exports.udp_ports(service).contains(&port),
            }
    }
}

/// Maximum number of rate limiters.
const MAX_RATE_LIMITERS: usize = 4096;

/// Rate limiters for new connections, by datacenter and service.
#[derive(Default)]
struct Rates(HashMap<(String, String), Bucket>);

impl Rates {
    fn take(&mut self, from: &str, service: &str, rate: usize) -> bool {
        let Ok(burst) = u32::try_from(rate) else {
            return true;
        };
        let rate = Rate::new(f64::from(burst), burst);
        if self.0.len() >= MAX_RATE_LIMITERS {
            // Resets all limiters, which grants each a burst of one second.
            self.0.clear();
        }
        let bucket = self
            .0
            .entry((from.to_owned(), service.to_owned()))
            .or_insert_with(|| Bucket::new(rate));
        bucket.set_rate(rate);
        bucket.try_acquire(Instant::now().into_std())
    }
}

/// A socket connected to an instance.
pub(super) enum Instance {
    Tcp(TcpStream),
    Udp(ServiceSocket),
}

/// A connection to an instance, and the quotas that it holds.
pub(super) struct InstanceConnection {
    pub(super) socket: Instance,
    pub(super) port: PortRule,
    /// Why its address is allowed.
    pub(super) basis: Basis,
    pub(super) instance: Arc<ServiceHealth>,
    pub(super) _reservation: Reservation,
}

/// Why an attempt to connect to an instance failed.
#[derive(Debug, thiserror::Error)]
enum AttemptError {
    #[error(transparent)]
    Refused(#[from] DestinationError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Connects flows of other datacenters to instances of services.
pub(super) struct Connector {
    /// Name of this node.
    node: String,
    views: Views,
    exports: Arc<ExportsCache>,
    members: watch::Receiver<Members>,
    registered: RegisteredService,
    warnings: Mutex<Bucket>,
    quotas: Arc<Quotas<Client>>,
    /// UDP sessions by datacenter and service, and by the caller's node.
    sessions: [Sessions<Client>; 2],
    files: FileBudget,
    rates: Mutex<Rates>,
    picker: Picker,
    sockets: Sockets,
    lookups: Semaphore,
}

impl Connector {
    /// `node`: name of this node.
    pub(super) fn new(
        node: String,
        views: Views,
        exports: Arc<ExportsCache>,
        members: watch::Receiver<Members>,
        registered: RegisteredService,
        files: FileBudget,
    ) -> Self {
        let quotas = Arc::default();
        let rates = Mutex::default();
        let warnings = Mutex::new(Bucket::new(WARNING_RATE));
        Self {
            node,
            picker: Picker::new(views.datacenter()),
            sockets: Sockets::default(),
            sessions: Default::default(),
            files,
            views,
            exports,
            members,
            registered,
            warnings,
            quotas,
            rates,
            lookups: Semaphore::new(MAX_CONCURRENT_LOOKUPS),
        }
    }

    /// Checks a flow against the exports, and orders the instances that it selects by their weights.
    /// The caller has drawn by the same weights, so its choice comes first.
    pub(super) async fn prepare(
        &self,
        from: &str,
        target: &Target,
    ) -> Result<Attempts, ConnectError> {
        let name = target.service.to_lowercase();
        let exports = self.exports.get(from, EXPORTS_MAX_AGE).await;
        let exports = exports.map_err(|error| ConnectError::unanswered(&error, true))?;
        let is_exported = exports.allow(&name);
        let exports = exports.of_node(target.vouched_node());
        if is_exported && !exports.allow(&name) {
            return Err(ConnectError::unlisted_node(from, target));
        }
        let port = match PortRule::of(&exports, &name, target) {
            Some(port) if exports.allow(&name) => port,
            _ => {
                let kind = if target.udp { "UDP port" } else { "port" };
                let text = format!(
                    "{name}, {kind} {}, is not exported to {from} with the operation {:?}",
                    target.port,
                    tunnel::CONNECT
                );
                return Err(ConnectError::new(Refusal::NotExported, text));
            }
        };

        let deadline = (Instant::now() + VIEW_TIMEOUT).into_std();
        let live = self
            .views
            .live_service(self.views.datacenter(), &name, deadline)
            .await;
        let view = live
            .map_err(|error| ConnectError::unanswered(&error, error != ViewError::Denied))?
            .value;
        let picked = self
            .picker
            .pick(from, target, &view, Instant::now().into_std());
        let picked = picked.map_err(|error| {
            let refusal = match error {
                PickError::Filter(_) => Refusal::NoInstance(Miss::Untried),
                PickError::Limit(_) | PickError::Rate(_) => Refusal::Limit,
            };
            ConnectError::new(refusal, error.to_string())
        })?;

        // Instances on ports of their own do not listen at each other's.
        let is_registered = picked
            .iter()
            .any(|(one, _)| listens_at(one, target.port).is_some());
        let candidate = |(instance, weight): &(Arc<ServiceHealth>, u16)| {
            let port = match port {
                PortRule::Registered => listens_at(instance, target.port)?,
                PortRule::Udp(_) if is_registered => listens_at(instance, target.port)?,
                PortRule::Further(port) | PortRule::Udp(port) => port,
            };
            let endpoint = Endpoint {
                port,
                ..endpoint(instance)?
            };
            Some((
                Candidate {
                    instance: instance.clone(),
                    endpoint,
                },
                *weight,
            ))
        };
        let mut candidates = order_by_weight(picked.iter().filter_map(candidate), &mut rand::rng());
        candidates.retain(|one| {
            !target
                .avoided_nodes
                .iter()
                .any(|node| node.eq_ignore_ascii_case(one.node()))
        });
        let is_drawn = |node: &str| node.eq_ignore_ascii_case(&target.drawn_node);
        let is_eligible = picked
            .iter()
            .any(|(instance, weight)| *weight > 0 && is_drawn(node_of(instance)));
        let drawn = candidates.iter().position(|one| is_drawn(one.node()));
        if is_eligible && let Some(index) = drawn {
            let drawn = candidates.remove(index);
            if target.is_trial {
                candidates.retain(|one| is_drawn(one.node()));
            }
            candidates.insert(0, drawn);
        }
        Ok(Attempts {
            exports,
            port,
            members: self.members.borrow().clone(),
            candidates,
        })
    }

    /// Whether the view shows that the instance of a flow is no longer selected.
    pub(super) fn is_gone(&self, from: &str, target: &Target, instance: &ServiceHealth) -> bool {
        let name = target.service.to_lowercase();
        let Lookup::Warm(live) = self.views.cached_service(self.views.datacenter(), &name) else {
            return false;
        };
        let is_same = |other: &ServiceHealth| {
            node_of(other) == node_of(instance) && endpoint(other) == endpoint(instance)
        };
        let picked = self
            .picker
            .pick(from, target, &live.value, Instant::now().into_std());
        picked.is_ok_and(|picked| !picked.iter().any(|(other, _)| is_same(other)))
    }

    /// Connects to the first instance that accepts. `end` is cancelled when a UDP session has to
    /// make room for another.
    pub(super) async fn connect(
        &self,
        from: &str,
        target: &Target,
        attempts: Attempts,
        end: &CancellationToken,
    ) -> Result<InstanceConnection, ConnectError> {
        let Attempts {
            exports,
            port,
            members,
            candidates,
        } = attempts;
        let name = target.service.to_lowercase();
        let _reservation = self.reserve(from, &name, target, &exports, end)?;
        let conditions = target
            .selector
            .as_ref()
            .map(|selector| format!(" ({selector})"))
            .unwrap_or_default();
        let mut last = match target.node.as_str() {
            "" => format!(
                "no healthy instance of {name}{conditions} at port {}",
                target.port
            ),
            node => format!(
                "{name} is not registered on {node} with port {}",
                target.port
            ),
        };
        let wants_header = port == PortRule::Registered && exports.proxy_protocol(&name);
        let networks = exports.networks(&name);
        let mut tries = 0;
        let mut miss = Miss::Untried;

        let (networks, exports, members) = (&networks, &exports, &members);
        let attempt = |candidate: Candidate| async move {
            let Candidate { instance, endpoint } = &candidate;
            let tried = async {
                let mut error = AttemptError::Refused(DestinationError::Unconfirmed);
                for (at, basis) in self
                    .resolve(instance, endpoint, networks, exports, members)
                    .await?
                {
                    match self.open(at, from, target, wants_header).await {
                        Ok(socket) => return Ok((socket, basis)),
                        Err(failure) => error = failure.into(),
                    }
                }
                Err(error)
            };
            let tried = timeout(CONNECT_TIMEOUT, tried).await;
            (candidate, tried)
        };
        // A trial does not wait for one timeout after another.
        let at_once = if target.is_trial { MAX_ATTEMPTS } else { 1 };
        let attempts = futures::stream::iter(candidates).map(attempt);
        let mut results = attempts.buffer_unordered(at_once);

        while let Some((Candidate { instance, endpoint }, tried)) = results.next().await {
            // A refused IP address takes no time, and must not keep the allowed instances from
            // being tried.
            let is_free = matches!(tried, Ok(Err(AttemptError::Refused(_))))
                && endpoint.host.parse::<IpAddr>().is_ok();
            tries += usize::from(!is_free);
            miss = match &tried {
                Err(_) => Miss::Silent,
                Ok(Err(AttemptError::Io(it))) if it.kind() == io::ErrorKind::ConnectionRefused => {
                    Miss::Closed
                }
                Ok(_) => miss,
            };
            last = match tried {
                Ok(Ok((socket, basis))) => {
                    return Ok(InstanceConnection {
                        socket,
                        port,
                        basis,
                        instance,
                        _reservation,
                    });
                }
                Ok(Err(error)) => format!("{name} at {}:{}: {error}", endpoint.host, endpoint.port),
                Err(_) => format!("{name} at {}:{}: no answer", endpoint.host, endpoint.port),
            };
            if tries == MAX_ATTEMPTS {
                break;
            }
        }
        Err(ConnectError::new(Refusal::NoInstance(miss), last))
    }

    async fn open(
        &self,
        at: SocketAddr,
        from: &str,
        target: &Target,
        wants_header: bool,
    ) -> io::Result<Instance> {
        let caller = address::of(&Host::new(from, Kind::Node, &target.from_node));
        if target.udp {
            return Ok(Instance::Udp(self.sockets.connect_udp(at, caller).await?));
        }
        let mut socket = self.sockets.connect_tcp(at, caller).await?;
        set_socket_options(&socket, &INSTANCE_KEEPALIVE);
        if wants_header {
            let caller = SocketAddrV4::new(caller, u16::try_from(target.from_port).unwrap_or(0));
            socket.write_all(&proxy_header::encode(caller, at)).await?;
        }
        Ok(Instance::Tcp(socket))
    }

    /// The addresses of an instance to which connections may lead, IPv4 first. The caller connects
    /// to these very addresses, so that a second lookup of a host name cannot change them.
    async fn resolve(
        &self,
        instance: &ServiceHealth,
        endpoint: &Endpoint,
        networks: &[Network],
        exports: &Exports,
        members: &Members,
    ) -> Result<Vec<(SocketAddr, Basis)>, AttemptError> {
        let _place = self.lookups.acquire().await.map_err(io::Error::other)?;
        let addresses = lookup_host((endpoint.host.as_str(), endpoint.port)).await?;

        let registered = instance
            .service
            .as_ref()
            .and_then(|service| (self.registered)(&service.id));
        let (registered, closed) = registered.unzip();
        let mut closed = closed.unwrap_or_default();
        closed.retain(|other| !exports.allow(&other.name.to_lowercase()));
        let around = Surroundings {
            closed: &closed,
            node: &self.node,
            members,
            registered: registered.as_ref(),
            networks,
        };
        let mut refusal = DestinationError::Unconfirmed;
        let mut allowed = Vec::new();
        for to in addresses.map(|to| SocketAddr::new(to.ip().to_canonical(), to.port())) {
            match around.check(instance, to, is_local(to)) {
                Ok(basis) => allowed.push((to, basis)),
                Err(error) => refusal = error,
            }
        }
        if !allowed.is_empty() {
            allowed.sort_by_key(|(to, _)| to.is_ipv6());
            return Ok(allowed);
        }

        if self.warnings.lock().try_acquire(Instant::now().into_std()) {
            let service = instance
                .service
                .as_ref()
                .map(|service| service.name.as_str());
            let address = endpoint.host.as_str();
            let port = endpoint.port;
            tracing::warn!(service, address, port, why = %refusal, "refused to connect another datacenter to an instance");
        }
        Err(refusal.into())
    }

    /// Counts a flow against the caller's limits.
    fn reserve(
        &self,
        from: &str,
        service: &str,
        target: &Target,
        exports: &Exports,
        end: &CancellationToken,
    ) -> Result<Reservation, ConnectError> {
        let limits = exports.limits(service);
        let over_limit = |text| ConnectError::new(Refusal::Limit, text);
        if !self.rates.lock().take(from, service, limits.rate) {
            return Err(over_limit(format!(
                "{from} has reached its limit of {} new connections a second to {service}",
                limits.rate
            )));
        }

        let client = |node: &str| (from.to_owned(), service.to_owned(), node.to_lowercase());
        if target.udp {
            let [by_service, by_node] = &self.sessions;
            let of_node = by_node.admit(
                client(&target.from_node),
                limits.flows_per_client,
                usize::MAX,
                end.clone(),
            );
            let of_service = by_service.admit(
                client(""),
                limits.flows,
                self.files.max_served_sessions(),
                end.clone(),
            );
            return Ok(Reservation::Udp([of_node, of_service]));
        }

        let take = |node: &str, max_flows: usize| {
            let caller = if node.is_empty() {
                from.to_owned()
            } else {
                format!("{node} of {from}")
            };
            let full = || {
                over_limit(format!(
                    "{caller} has reached its limit of {max_flows} connections to {service}"
                ))
            };
            self.quotas
                .try_reserve(client(node), 1, max_flows, usize::MAX)
                .ok_or_else(full)
        };
        let quotas = [
            take("", limits.flows)?,
            take(&target.from_node, limits.flows_per_client)?,
        ];
        let file = self
            .files
            .reserve(FileUse::Incoming)
            .map_err(|error| over_limit(error.to_string()))?;
        Ok(Reservation::Tcp(quotas, file))
    }
}
