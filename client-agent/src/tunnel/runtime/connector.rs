//! Selects and connects to an instance for a flow of another datacenter, as far as `exports` allow
//! it.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

use causeway_proto::catalog::{Service, ServiceHealth};
use causeway_proto::member::Members;
use causeway_proto::tunnel;
use causeway_util::network::Network;
use causeway_util::quota::{QuotaGuard, Quotas};
use causeway_util::rate::{Bucket, Rate};
use parking_lot::Mutex;
use rand::seq::SliceRandom;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpSocket, TcpStream, UdpSocket, lookup_host};
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, timeout};

use super::exports::{EXPORTS_MAX_AGE, Exports};
use crate::tunnel::destination::{Basis, DestinationError, Surroundings};
use crate::tunnel::frame::{Refusal, Target};
use crate::tunnel::grants::Grants;
use crate::tunnel::host::{Host, Kind};
use crate::tunnel::instances::{Endpoint, endpoint, is_healthy, listens_at};
use crate::tunnel::{address, proxy_header};
use crate::views::Views;

/// Timeout of a connection attempt.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of instances that are tried for one flow.
const MAX_ATTEMPTS: usize = 3;
/// Maximum number of concurrent name lookups, since each takes a thread of the system's resolver.
const MAX_CONCURRENT_LOOKUPS: usize = 16;
/// Timeout for the first view of a service.
const VIEW_TIMEOUT: Duration = Duration::from_secs(2);

/// Addresses for documentation, which no machine has.
const UNASSIGNED_V4: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 253);
const UNASSIGNED_V6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 0xfffd);
/// Rate of warnings about refused addresses. Callers decide how often there is a reason for one.
const WARNING_RATE: Rate = Rate {
    per_second: 0.1,
    burst: 10,
};

/// Looks up a service in this agent's registry by its ID.
pub type RegisteredService = Arc<dyn Fn(&str) -> Option<Service> + Send + Sync>;

/// Key of a flow quota: datacenter, service, and the caller's node (empty: all nodes together).
type Client = (String, String, String);
/// Reason of a failed connection, with a text for the caller's operator.
type ConnectError = (Refusal, String);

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
    fn of(grants: &Grants, service: &str, target: &Target) -> Option<Self> {
        let port = u16::try_from(target.port).ok().filter(|port| *port > 0)?;
        match target.udp {
            true => Some(Self::Udp(port)).filter(|rule| rule.is_allowed(grants, service)),
            false if grants.ports(service).contains(&port) => Some(Self::Further(port)),
            false => Some(Self::Registered),
        }
    }

    /// Whether the rule still allows connections.
    pub(super) fn is_allowed(self, grants: &Grants, service: &str) -> bool {
        grants.allow(service)
            && match self {
                Self::Registered => true,
                Self::Further(port) => grants.ports(service).contains(&port),
                Self::Udp(port) => grants.udp_ports(service).contains(&port),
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
    Udp(UdpSocket),
}

/// A connection to an instance, and the quotas that it holds.
pub(super) struct InstanceConnection {
    pub(super) socket: Instance,
    pub(super) port: PortRule,
    /// Why its address is allowed.
    pub(super) basis: Basis,
    pub(super) _quotas: [QuotaGuard<Client>; 2],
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
    exports: Arc<Exports>,
    members: watch::Receiver<Members>,
    registered: RegisteredService,
    warnings: Mutex<Bucket>,
    quotas: Arc<Quotas<Client>>,
    rates: Mutex<Rates>,
    lookups: Semaphore,
}

impl Connector {
    /// `node`: name of this node.
    pub(super) fn new(
        node: String,
        views: Views,
        exports: Arc<Exports>,
        members: watch::Receiver<Members>,
        registered: RegisteredService,
    ) -> Self {
        let quotas = Arc::default();
        let rates = Mutex::default();
        let warnings = Mutex::new(Bucket::new(WARNING_RATE));
        Self {
            node,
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

    /// Connects to an instance of the service if that is allowed.
    pub(super) async fn connect(
        &self,
        from: &str,
        target: &Target,
    ) -> Result<InstanceConnection, ConnectError> {
        let name = target.service.to_lowercase();
        let grants = self
            .exports
            .grants(from, EXPORTS_MAX_AGE)
            .await
            .map_err(|error| (Refusal::Other, error.to_string()))?;
        let port = PortRule::of(&grants, &name, target)
            .filter(|_| grants.allow(&name))
            .ok_or_else(|| {
                let kind = if target.udp { "UDP port" } else { "port" };
                let text = format!(
                    "{name}, {kind} {}, is not exported to {from} with the operation {:?}",
                    target.port,
                    tunnel::CONNECT
                );
                (Refusal::NotExported, text)
            })?;

        let quotas = self.reserve_quotas(from, &name, target, &grants)?;
        let found = self.instances(&name, target, port).await?;
        let mut last = match target.node.as_str() {
            "" => format!("no healthy instance of {name} at port {}", target.port),
            node => format!(
                "{name} is not registered on {node} with port {}",
                target.port
            ),
        };
        let wants_header = port == PortRule::Registered && grants.proxy_protocol(&name);
        let networks = grants.networks(&name);
        let mut tries = 0;

        for (instance, endpoint) in found {
            let tried = async {
                let (at, basis) = self.resolve(&instance, &endpoint, &networks).await?;
                if target.udp {
                    return Ok((Instance::Udp(connect_udp(at, from, target).await?), basis));
                }
                let mut socket = connect_tcp(at, from, target).await?;
                if wants_header {
                    let port = u16::try_from(target.from_port).unwrap_or(0);
                    let caller = SocketAddrV4::new(address_of(from, target), port);
                    socket.write_all(&proxy_header::encode(caller, at)).await?;
                }
                Ok::<_, AttemptError>((Instance::Tcp(socket), basis))
            };
            let tried = timeout(CONNECT_TIMEOUT, tried).await;

            // A refused IP address takes no time, and must not keep the allowed instances from
            // being tried.
            let is_free = matches!(tried, Ok(Err(AttemptError::Refused(_))))
                && endpoint.host.parse::<IpAddr>().is_ok();
            tries += usize::from(!is_free);
            last = match tried {
                Ok(Ok((socket, basis))) => {
                    return Ok(InstanceConnection {
                        socket,
                        port,
                        basis,
                        _quotas: quotas,
                    });
                }
                Ok(Err(error)) => format!("{name} at {}:{}: {error}", endpoint.host, endpoint.port),
                Err(_) => format!("{name} at {}:{}: no answer", endpoint.host, endpoint.port),
            };
            if tries == MAX_ATTEMPTS {
                break;
            }
        }
        Err((Refusal::NoInstance, last))
    }

    /// The instances where the flow may end, in the order to try them.
    async fn instances(
        &self,
        name: &str,
        target: &Target,
        port: PortRule,
    ) -> Result<Vec<(Arc<ServiceHealth>, Endpoint)>, ConnectError> {
        let deadline = (Instant::now() + VIEW_TIMEOUT).into_std();
        let live = self
            .views
            .live_service(self.views.datacenter(), name, deadline)
            .await;
        let view = live
            .map_err(|error| (Refusal::Other, error.to_string()))?
            .value;
        let is_on = |i: &ServiceHealth, node: &str| {
            i.node
                .as_ref()
                .is_some_and(|on| on.name.eq_ignore_ascii_case(node))
        };
        // A node requested by name may be unhealthy: its cluster may still be starting it.
        let is_eligible = |instance: &&Arc<ServiceHealth>| match target.node.as_str() {
            "" => is_healthy(instance),
            node => is_on(instance, node),
        };
        let at_port = |instance: &Arc<ServiceHealth>| {
            let port = match port {
                PortRule::Registered => listens_at(instance, target.port)?,
                PortRule::Further(port) | PortRule::Udp(port) => port,
            };
            Some((
                instance.clone(),
                Endpoint {
                    port,
                    ..endpoint(instance)?
                },
            ))
        };

        let mut found: Vec<_> = view
            .instances
            .iter()
            .filter(is_eligible)
            .filter_map(at_port)
            .collect();
        // If this agent was chosen for an instance on its node, it connects to that one.
        if found
            .iter()
            .any(|(instance, _)| is_on(instance, &self.node))
        {
            found.retain(|(instance, _)| is_on(instance, &self.node));
        }
        found.shuffle(&mut rand::rng());
        Ok(found)
    }

    /// The first address of an instance to which connections may lead. The caller connects to this
    /// very address, so that a second lookup of a host name cannot change it.
    async fn resolve(
        &self,
        instance: &ServiceHealth,
        endpoint: &Endpoint,
        networks: &[Network],
    ) -> Result<(SocketAddr, Basis), AttemptError> {
        let _place = self.lookups.acquire().await.map_err(io::Error::other)?;
        let addresses = lookup_host((endpoint.host.as_str(), endpoint.port)).await?;

        let members = self.members.borrow().clone();
        let registered = instance
            .service
            .as_ref()
            .and_then(|service| (self.registered)(&service.id));
        let around = Surroundings {
            node: &self.node,
            members: &members,
            registered: registered.as_ref(),
            networks,
        };
        let mut refusal = DestinationError::Unconfirmed;
        for to in addresses.map(|to| SocketAddr::new(to.ip().to_canonical(), to.port())) {
            match around.check(instance, to, is_local(to)) {
                Ok(basis) => return Ok((to, basis)),
                Err(error) => refusal = error,
            }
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

    /// Reserves a flow in the caller's quotas.
    fn reserve_quotas(
        &self,
        from: &str,
        service: &str,
        target: &Target,
        grants: &Grants,
    ) -> Result<[QuotaGuard<Client>; 2], ConnectError> {
        let limits = grants.limits(service);
        if !self.rates.lock().take(from, service, limits.rate) {
            let text = format!(
                "{from} has reached its limit of {} new connections a second to {service}",
                limits.rate
            );
            return Err((Refusal::Limit, text));
        }
        let take = |node: &str, max_flows: usize| {
            let client = (from.to_owned(), service.to_owned(), node.to_lowercase());
            let caller = if node.is_empty() {
                from.to_owned()
            } else {
                format!("{node} of {from}")
            };
            let full = || {
                (
                    Refusal::Limit,
                    format!(
                        "{caller} has reached its limit of {max_flows} connections to {service}"
                    ),
                )
            };
            self.quotas
                .try_reserve(client, 1, max_flows, usize::MAX)
                .ok_or_else(full)
        };
        Ok([
            take("", limits.flows)?,
            take(&target.from_node, limits.flows_per_client)?,
        ])
    }
}

/// The virtual address of the caller's node.
fn address_of(from: &str, target: &Target) -> Ipv4Addr {
    address::of(&Host::new(from, Kind::Node, &target.from_node))
}

/// The unspecified address of the same family, with any port.
fn any_address(to: SocketAddr) -> SocketAddr {
    match to {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    }
}

/// Whether an address belongs to this machine. Nothing is sent to it.
fn is_local(to: SocketAddr) -> bool {
    let can_bind = |ip: IpAddr| std::net::UdpSocket::bind((ip, 0)).is_ok();
    let is_own_source = || {
        let socket = std::net::UdpSocket::bind(any_address(to))?;
        socket.connect(to)?;
        socket.local_addr().map(|source| source.ip() == to.ip())
    };
    // Only local addresses can be bound, unless the machine allows it for all (`ip_nonlocal_bind`).
    // Then the kernel's choice of a source address tells, which misses only the secondary addresses
    // of an interface.
    let unassigned = if to.is_ipv4() {
        IpAddr::from(UNASSIGNED_V4)
    } else {
        IpAddr::from(UNASSIGNED_V6)
    };
    to.ip().is_loopback()
        || (can_bind(to.ip()) && (!can_bind(unassigned) || is_own_source().unwrap_or(false)))
}

/// Source address for a connection. A service on this machine sees the virtual address of the
/// caller's node, where it can connect back, and does not mistake a remote caller for a local one.
fn source_address(to: SocketAddr, from: &str, target: &Target) -> Option<SocketAddr> {
    (cfg!(target_os = "linux") && to.is_ipv4() && is_local(to))
        .then(|| (address_of(from, target), 0).into())
}

async fn connect_tcp(to: SocketAddr, from: &str, target: &Target) -> io::Result<TcpStream> {
    let Some(source) = source_address(to, from, target) else {
        return TcpStream::connect(to).await;
    };
    let socket = TcpSocket::new_v4()?;
    socket.bind(source)?;
    socket.connect(to).await
}

async fn connect_udp(to: SocketAddr, from: &str, target: &Target) -> io::Result<UdpSocket> {
    let socket =
        UdpSocket::bind(source_address(to, from, target).unwrap_or(any_address(to))).await?;
    socket.connect(to).await?;
    Ok(socket)
}
