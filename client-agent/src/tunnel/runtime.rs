#![allow(clippy::disallowed_methods, reason = "listens, connects, reads the clock and draws chances")]
//! Follows the exports of other datacenters, listens for their services and nodes, and carries connections to them.

mod accept;
mod admission;
mod attach;
mod connect;
mod datagrams;
mod dial;
mod end;
mod exports;
mod metrics;
mod names;
mod offer;
mod outcome;
mod permits;
mod redirect;
mod serve;
#[cfg(test)]
mod tests;
mod tickets;
mod tunnel_stream;
mod turns;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use accept::AcceptLoop;
pub use admission::{AdmissionParts, admitting};
use arc_swap::ArcSwap;
use causeway_proto::channel::Channel;
use causeway_proto::meta::Meta;
use causeway_proto::status::ExportsRequest;
use causeway_proto::status::status_client::StatusClient;
use causeway_util::backoff;
use causeway_util::files::SavedContent;
use causeway_util::quota::Quotas;
use causeway_util::tasks::Tasks;
pub use connect::RegisteredService;
pub use dial::Gateways;
use dial::Path;
use end::Budgets;
use futures::StreamExt;
use parking_lot::Mutex;
pub use serve::{Services, ServicesParts};
use tokio::net::{TcpListener, TcpSocket, UdpSocket};
use tokio::sync::{OnceCell, watch};
use tokio::time::{Instant, interval, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

pub use self::metrics::Counts;
use self::metrics::{Metrics, Side};
use super::claims::Claims;
use super::flow::FIRST_WINDOW;
use super::grants::Grants;
use super::host::{Host, Kind};
use super::listeners::UsedBy;
use super::{address, instances, listeners};
use crate::views::{Lookup, ViewVersion, Views};

/// Names of the services on this node; `None`: of all nodes, at a gateway.
pub type LocalServices = Arc<dyn Fn() -> Option<Vec<String>> + Send + Sync>;
/// Registered ports of services on this machine, with their addresses.
pub type LocalPorts = BTreeMap<u16, Vec<IpAddr>>;
/// The gateways of this datacenter in other processes, by name.
pub type GatewaysByName = Arc<dyn Fn() -> Vec<(String, Channel)> + Send + Sync>;

/// Initial receive window, in bytes.
const WINDOW: u64 = 2 * FIRST_WINDOW;
/// Interval at which listeners are reconciled with health and exports.
const LOOK: Duration = Duration::from_millis(500);
/// Interval at which a datacenter's exports are read again. It grows while the datacenter exports nothing.
const REFRESH: Duration = Duration::from_secs(5);
const MAX_REFRESH: Duration = Duration::from_secs(60);
/// Timeout for reading a datacenter's exports. The first DNS query waits for it.
const ASK: Duration = Duration::from_secs(1);
/// Maximum number of remote names to listen for.
const MAX_HOSTS: usize = 4096;
/// Maximum number of concurrent requests about names of one datacenter.
const ASKED_AT_ONCE: usize = 16;
/// Maximum size of a datacenter's exports, in bytes. Each lookup of a name searches them.
const MAX_EXPORTS: usize = 256 << 10;
/// Maximum number of concurrent connections: in all, and to one service or node.
const MAX_FLOWS: usize = 20_000;
const MAX_FLOWS_EACH: usize = 10_000;
/// How long to avoid a port that a local program used on all addresses, since the program may be restarting.
const LEFT_ALONE: Duration = Duration::from_secs(60);
/// Backlog of a listener.
const BACKLOG: u32 = 1024;
/// Pause after a failed accept, usually caused by a lack of file descriptors.
const PAUSE: Duration = Duration::from_millis(100);

/// Dependencies of [`Reach`].
#[derive(Clone)]
pub struct Parts {
    /// Views of remote services.
    pub views: Views,
    /// Channel to the servers, which forward to other datacenters.
    pub channel: Channel,
    /// The gateways of this datacenter.
    pub gateways: Gateways,
    /// Name of this node.
    pub node: String,
    /// Datacenters with a route from this machine, in lower case. Their names keep their real addresses.
    pub routed: Vec<String>,
    /// File that preserves the names used by programs across restarts; `None`: not saved.
    pub names_file: Option<PathBuf>,
    /// Ports to keep free for services of this machine.
    pub local_ports: Arc<dyn Fn() -> LocalPorts + Send + Sync>,
}

/// How to address a remote service or node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Addressing {
    /// At its address in the catalog, as in Consul.
    Direct,
    /// At this virtual address, where the agent listens.
    Virtual(Ipv4Addr),
}

/// The datacenter does not answer, so it is unknown whether the service or node can be connected to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UnknownTarget;

/// Listeners for a remote service or node, for operators.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListenerStatus {
    /// The service or node.
    pub host: Host,
    /// Its virtual address.
    pub address: Ipv4Addr,
    /// TCP ports with a listener.
    pub ports: Vec<u16>,
    /// UDP ports with a listener.
    pub udp_ports: Vec<u16>,
    /// Ports without a listener, with the reason.
    pub failed: Vec<(u16, String)>,
    /// Metrics of its flows.
    pub counts: Counts,
}

/// Remote names by datacenter, for DNS. Replaced as a whole and read without a lock.
type NameTable = HashMap<String, Arc<DatacenterNames>>;

#[derive(Debug, Default)]
struct DatacenterNames {
    grants: Arc<Grants>,
    /// Whether a name of the datacenter was looked up since the last check.
    asked: AtomicBool,
    services: HashMap<String, Addressing>,
    nodes: HashMap<String, Addressing>,
}

impl DatacenterNames {
    fn addressings(&self, kind: Kind) -> &HashMap<String, Addressing> {
        match kind {
            Kind::Service => &self.services,
            Kind::Node => &self.nodes,
        }
    }
}

/// A datacenter with names that were looked up.
struct Datacenter {
    /// `None`: not read yet.
    grants: Option<Arc<Grants>>,
    /// Whether the datacenter ever reported its exports. Until then, its names keep their real addresses.
    has_answered: bool,
    refresh_at: Instant,
    /// Consecutive answers without exports.
    empty_answers: u32,
    /// Held during a request, so that there is only one at a time.
    question: Arc<tokio::sync::Mutex<()>>,
    path: Arc<Path>,
}

impl Datacenter {
    fn new(refresh_at: Instant) -> Self {
        Self {
            grants: None,
            has_answered: false,
            refresh_at,
            empty_answers: 0,
            question: Arc::default(),
            path: Arc::default(),
        }
    }
}

struct Listener {
    /// Stops the listener, but not its flows.
    stop: CancellationToken,
}

/// Name (in lower case) and ports of a service on a node.
type ServicePorts = (Arc<str>, Vec<u16>);

/// Ports, each with the exported service that it belongs to.
type Ports = BTreeMap<u16, Arc<str>>;

/// Ports of a service or node that currently accept connections.
#[derive(Default)]
struct ConnectablePorts {
    ports: Ports,
    /// Ports exported in addition to the service's own.
    further: BTreeSet<u16>,
    udp: Ports,
}

impl ConnectablePorts {
    /// Removes the ports that another name with the same address has, and returns them. A service needs all its own ports.
    fn claim(&mut self, claims: &mut Claims, host: &Host, address: Ipv4Addr) -> BTreeMap<u16, Host> {
        let taken = claims.claim(address, host, self.ports.keys().chain(self.udp.keys()).copied().collect());
        let is_own = |port| self.ports.contains_key(port) && !self.further.contains(port);
        if host.kind == Kind::Service && taken.keys().any(is_own) {
            *self = Self::default();
        }
        self.ports.retain(|port, _| !taken.contains_key(port));
        self.udp.retain(|port, _| !taken.contains_key(port));
        taken
    }
}

#[derive(Default)]
struct UdpListeners {
    ports: Ports,
    listeners: BTreeMap<u16, Listener>,
    failed: BTreeMap<u16, String>,
}

/// A service or node to listen for.
struct RemoteHost {
    address: Ipv4Addr,
    listeners: BTreeMap<u16, Listener>,
    failed: BTreeMap<u16, String>,
    /// Ports that another name with the same address has.
    taken: BTreeMap<u16, Host>,
    /// Ports that accept connections, each with its exported service.
    ports: Ports,
    /// As above, for UDP.
    udp: UdpListeners,
    /// Services registered on a node, once known.
    registered: Option<Vec<ServicePorts>>,
    /// `None`: undecided.
    addressing: Option<Addressing>,
    /// Whether programs may have learnt the virtual address.
    is_told: bool,
    /// Whether it has too many ports to listen on.
    has_many_ports: bool,
    /// Ports on which local services run beside its listeners.
    beside: BTreeSet<u16>,
    metrics: Arc<Metrics>,
}

impl RemoteHost {
    fn new(host: &Host) -> Self {
        Self {
            address: address::of(host),
            listeners: BTreeMap::new(),
            failed: BTreeMap::new(),
            taken: BTreeMap::new(),
            ports: Ports::new(),
            udp: UdpListeners::default(),
            registered: None,
            addressing: None,
            is_told: false,
            has_many_ports: false,
            beside: BTreeSet::new(),
            metrics: Arc::new(Metrics::new(Side::Caller, host)),
        }
    }

    /// Ports that accept no connections, with the reason.
    fn failures(&self) -> Vec<(u16, String)> {
        let failed = self.failed.iter().chain(&self.udp.failed).map(|(port, reason)| (*port, reason.clone()));
        let text = |port, other| format!("{other} has the same address, {}:{port}; rename one of them", self.address);
        failed.chain(self.taken.iter().map(|(port, other)| (*port, text(port, other)))).collect()
    }
}

#[derive(Default)]
struct State {
    datacenters: BTreeMap<String, Datacenter>,
    hosts: BTreeMap<Host, RemoteHost>,
    claims: Claims,
    /// Ports that local programs used on all addresses, with the time they were last seen.
    in_use: BTreeMap<u16, Instant>,
}

struct Inner {
    parts: Parts,
    state: Mutex<State>,
    published: ArcSwap<NameTable>,
    /// Invalidated when any [`Addressing`] changes.
    view_version: Arc<ViewVersion>,
    flows: Arc<Quotas<Arc<Host>>>,
    budgets: Budgets,
    /// Whether a firewall rule redirects all virtual addresses to one listener.
    redirected: watch::Sender<bool>,
    rule_looked_for: OnceCell<()>,
    /// Names in the file; `None`: not read yet.
    saved: tokio::sync::Mutex<Option<SavedContent<Vec<Host>>>>,
    tasks: Tasks,
    stop: CancellationToken,
}

/// Connections to services and nodes of other datacenters. Cheap to clone.
#[derive(Clone)]
pub struct Reach(Arc<Inner>);

impl std::fmt::Debug for Reach {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Reach")
    }
}

impl Reach {
    /// Starts with the names from the last run. Call it inside the runtime for the flows. Everything ends with `stop`.
    pub fn start(parts: Parts, stop: CancellationToken) -> Self {
        let inner = Arc::new(Inner {
            parts,
            state: Mutex::default(),
            published: ArcSwap::default(),
            view_version: Arc::new(ViewVersion::new(std::time::Instant::now())),
            flows: Arc::default(),
            budgets: Budgets::default(),
            redirected: watch::Sender::new(false),
            rule_looked_for: OnceCell::new(),
            saved: tokio::sync::Mutex::default(),
            tasks: Tasks::new(),
            stop,
        });
        inner.tasks.spawn(inner.clone().run());
        inner.tasks.close();
        Self(inner)
    }

    /// How to address a service or node, if known. Names are in lower case.
    pub fn look(&self, datacenter: &str, kind: Kind, name: &str) -> Option<Addressing> {
        if self.has_route(datacenter) { Some(Addressing::Direct) } else { self.0.look(datacenter, kind, name) }
    }

    fn has_route(&self, datacenter: &str) -> bool {
        self.0.parts.routed.iter().any(|routed| routed == datacenter)
    }

    /// Changes whenever a result of [`Reach::look`] may have changed.
    pub fn view_version(&self) -> &Arc<ViewVersion> {
        &self.0.view_version
    }

    /// Decides how to address a service or node: reads its datacenter's exports and starts to listen.
    pub async fn decide(&self, host: &Host, deadline: std::time::Instant) -> Addressing {
        if self.has_route(&host.datacenter) { Addressing::Direct } else { self.0.decide(host, deadline).await }
    }

    /// The virtual address of a service or node, even if there is a route; `None`: it cannot be connected to.
    pub async fn virtual_address(
        &self,
        host: &Host,
        deadline: std::time::Instant,
    ) -> Result<Option<Ipv4Addr>, UnknownTarget> {
        match self.0.decide(host, deadline).await {
            Addressing::Virtual(address) => Ok(Some(address)),
            Addressing::Direct if self.0.is_decided(host) => Ok(None),
            Addressing::Direct => Err(UnknownTarget),
        }
    }

    /// All remote names with listeners.
    pub fn list(&self) -> Vec<ListenerStatus> {
        let state = self.0.state.lock();
        let listed = |(host, of): (&Host, &RemoteHost)| ListenerStatus {
            host: host.clone(),
            address: of.address,
            ports: of.ports.keys().filter(|port| !of.failed.contains_key(port)).copied().collect(),
            failed: of.failures(),
            udp_ports: of.udp.listeners.keys().copied().collect(),
            counts: of.metrics.read(),
        };
        state.hosts.iter().map(listed).collect()
    }

    /// Saves the names that programs have learnt since the last call.
    pub async fn save(&self) {
        self.0.save().await;
    }

    /// Resolves when the stop token is cancelled and every task has ended.
    pub async fn stopped(&self) {
        self.0.stop.cancelled().await;
        self.0.tasks.wait().await;
    }
}

impl Inner {
    fn look(&self, datacenter: &str, kind: Kind, name: &str) -> Option<Addressing> {
        let published = self.published.load();
        let site = published.get(datacenter)?;
        if !site.asked.load(Ordering::Relaxed) {
            site.asked.store(true, Ordering::Relaxed);
        }
        let may_be_exported = match kind {
            Kind::Service => site.grants.allow(name),
            // Decided by the services on the node.
            Kind::Node => !site.grants.is_empty(),
        };
        match site.addressings(kind).get(name) {
            Some(addressing) => Some(*addressing),
            None if may_be_exported => None,
            None => Some(Addressing::Direct),
        }
    }

    async fn decide(self: &Arc<Self>, host: &Host, deadline: std::time::Instant) -> Addressing {
        let look = || self.look(&host.datacenter, host.kind, &host.name);
        if let Some(addressing) = look() {
            return addressing;
        }
        let first = deadline.min(std::time::Instant::now() + ASK);
        if timeout_at(first.into(), self.read_exports(&host.datacenter, false)).await.is_err() {
            // Remembers the failure, so that the next lookups do not wait for a silent datacenter.
            self.record_exports(&host.datacenter, None);
        }
        if look().is_none() {
            self.look_for_rule().await;
            let registered = match host.kind {
                Kind::Service => {
                    // The view tells the ports to listen on.
                    let _ = self.parts.views.live_service(&host.datacenter, &host.name, first).await;
                    None
                }
                Kind::Node => Some(self.registered(host, first).await.unwrap_or_default()),
            };
            self.listen(host, registered);
        }
        look().unwrap_or(Addressing::Direct)
    }

    /// Whether the datacenter's own answer decided this.
    fn is_decided(&self, host: &Host) -> bool {
        self.state.lock().datacenters.get(&host.datacenter).is_some_and(|of| of.has_answered)
            && self.look(&host.datacenter, host.kind, &host.name).is_some()
    }

    /// Reads a datacenter's exports; `again`: even if they are known.
    async fn read_exports(&self, datacenter: &str, again: bool) {
        let question = {
            let mut state = self.state.lock();
            let new = || Datacenter::new(Instant::now() + REFRESH);
            state.datacenters.entry(datacenter.to_owned()).or_insert_with(new).question.clone()
        };
        let _one = question.lock().await;
        if !again && self.state.lock().datacenters.get(datacenter).is_some_and(|of| of.grants.is_some()) {
            return;
        }
        let meta = Meta { datacenter: Some(datacenter.to_owned()), ..Meta::default() };
        let mut client = StatusClient::new(self.parts.channel.clone()).max_decoding_message_size(MAX_EXPORTS);
        match client.exports(meta.request(ExportsRequest::default())).await {
            Ok(reply) => self.record_exports(datacenter, Some(Grants::of(reply.get_ref()))),
            Err(status) => {
                tracing::debug!(
                    datacenter,
                    why = status.message(),
                    "cannot list the services that a datacenter exports"
                );
                self.record_exports(datacenter, None);
            }
        }
    }

    /// Records a datacenter's exports; `None`: no answer, so the last ones remain valid.
    fn record_exports(&self, datacenter: &str, grants: Option<Grants>) {
        let mut state = self.state.lock();
        let Some(of) = state.datacenters.get_mut(datacenter) else { return };
        of.has_answered |= grants.is_some();
        let exports = grants.as_ref().or(of.grants.as_deref()).is_some_and(|grants| !grants.is_empty());
        // A datacenter that never answered is asked at the shortest interval.
        of.empty_answers = if exports || !of.has_answered { 0 } else { of.empty_answers.saturating_add(1) };
        of.refresh_at = Instant::now() + backoff::doubled(REFRESH, MAX_REFRESH, of.empty_answers);
        match grants {
            Some(grants) => of.grants = Some(Arc::new(grants)),
            None => drop(of.grants.get_or_insert_default()),
        }
        self.publish(&state);
    }

    /// The services on a node; `None`: its datacenter does not answer.
    async fn registered(&self, host: &Host, deadline: std::time::Instant) -> Option<Vec<ServicePorts>> {
        match self.parts.views.node_services(&host.datacenter, &host.name, deadline).await {
            Ok(services) => {
                let of = |service| instances::registered_ports(service).collect();
                Some(services.iter().map(|service| (service.name.to_lowercase().into(), of(service))).collect())
            }
            Err(error) => {
                tracing::debug!(%host, %error, "cannot list the services of a node");
                None
            }
        }
    }

    /// Publishes the names if anything changed.
    fn publish(&self, state: &State) {
        let mut published: NameTable = HashMap::new();
        for (name, of) in &state.datacenters {
            let Some(grants) = of.grants.clone() else { continue };
            let addressings = |kind| {
                let hosts = state.hosts.iter().filter(|(host, _)| host.datacenter == *name && host.kind == kind);
                hosts.filter_map(|(host, of)| Some((host.name.clone(), of.addressing?))).collect()
            };
            let (services, nodes) = (addressings(Kind::Service), addressings(Kind::Node));
            let names = DatacenterNames { grants, asked: AtomicBool::new(true), services, nodes };
            published.insert(name.clone(), Arc::new(names));
        }
        let before = self.published.load();
        let same = |(name, site): (&String, &Arc<DatacenterNames>)| {
            before.get(name).is_some_and(|old| {
                old.grants == site.grants && old.services == site.services && old.nodes == site.nodes
            })
        };
        if published.len() != before.len() || !published.iter().all(same) {
            self.published.store(Arc::new(published));
            self.view_version.beat();
        }
    }

    /// Starts to listen for a service or node, as far as it is exported.
    fn listen(self: &Arc<Self>, host: &Host, registered: Option<Vec<ServicePorts>>) {
        let mut state = self.state.lock();
        if !state.hosts.contains_key(host) && state.hosts.len() >= MAX_HOSTS {
            return;
        }
        let remote = state.hosts.entry(host.clone()).or_insert_with(|| RemoteHost::new(host));
        if registered.is_some() {
            remote.registered = registered;
        }
        let _ = self.reconcile(&mut state, host, &(self.parts.local_ports)());
        self.publish(&state);
    }

    /// The ports that accept connections; `None`: the datacenter cannot be asked.
    fn connectable_ports(&self, host: &Host, remote: &RemoteHost, grants: &Grants) -> Option<ConnectablePorts> {
        match host.kind {
            Kind::Service => {
                let own = match self.parts.views.look_service(&host.datacenter, &host.name) {
                    Lookup::Warm(live) if live.up => instances::ports(&live.value),
                    Lookup::Warm(_) | Lookup::Failed(_) | Lookup::Cold => return None,
                };
                if own.is_empty() || !grants.allow(&host.name) {
                    return Some(ConnectablePorts::default());
                }
                let further: BTreeSet<u16> = grants.ports(&host.name).difference(&own).copied().collect();
                let service: Arc<str> = host.name.as_str().into();
                let with_service =
                    |ports: BTreeSet<u16>| ports.into_iter().map(|port| (port, service.clone())).collect();
                let ports = with_service(own.union(&further).copied().collect());
                Some(ConnectablePorts { ports, further, udp: with_service(grants.udp_ports(&host.name)) })
            }
            Kind::Node => {
                let exported = remote.registered.as_ref()?.iter().filter(|(service, _)| grants.allow(service));
                let mut found = ConnectablePorts::default();
                for (service, own) in exported {
                    let all = grants.ports(service).into_iter().chain(own.iter().copied());
                    found.ports.extend(all.map(|port| (port, service.clone())));
                    found.udp.extend(grants.udp_ports(service).into_iter().map(|port| (port, service.clone())));
                }
                Some(found)
            }
        }
    }

    /// Opens and closes the listeners of a service or node according to its health and the exports. Returns whether its address
    /// changed.
    fn reconcile(self: &Arc<Self>, state: &mut State, host: &Host, local: &LocalPorts) -> bool {
        let Some((grants, path)) =
            state.datacenters.get(&host.datacenter).and_then(|of| Some((of.grants.clone()?, of.path.clone())))
        else {
            return false;
        };
        let Some(remote) = state.hosts.get_mut(host) else { return false };
        let found = self.connectable_ports(host, remote, &grants);
        if found.is_none() && remote.addressing.is_none() {
            return false;
        }
        let exported = match host.kind {
            Kind::Service => grants.allow(&host.name),
            Kind::Node => !grants.is_empty(),
        };
        let redirected = *self.redirected.borrow();
        // With a firewall rule, a single listener serves all TCP ports.
        let tcp = |found: &ConnectablePorts| if redirected { 0 } else { found.ports.len() };
        let has_many_ports = found.as_ref().is_some_and(|found| listeners::are_too_many(tcp(found), found.udp.len()));
        if has_many_ports && !remote.has_many_ports {
            tracing::warn!(%host, limit = listeners::MAX_PORTS, "not listening for a name with too many ports: it keeps its real address");
        }
        remote.has_many_ports = has_many_ports;
        let mut found = if has_many_ports { Some(ConnectablePorts::default()) } else { found };
        if let Some(found) = &mut found {
            let taken = found.claim(&mut state.claims, host, remote.address);
            if let Some((port, other)) = taken.first_key_value().filter(|_| remote.taken.is_empty()) {
                tracing::warn!(%host, %other, port, "two names have the same virtual address and port; rename one of them");
            }
            remote.taken = taken;
        }
        let listening: BTreeSet<u16> = remote.listeners.keys().copied().collect();
        // Without the rule, a listener could block a local program that needs the same port on all addresses.
        let all = found.iter().flat_map(|found| found.ports.keys().copied());
        let (reserved, free): (BTreeSet<u16>, BTreeSet<u16>) = all.partition(|port| {
            let by = if redirected { UsedBy::Nobody } else { used_by(local, *port) };
            listeners::is_reserved(*port, by, listening.contains(port), &mut remote.beside)
        });
        let change = listeners::change(&listening, exported && !redirected, found.is_some().then_some(&free));
        let mut further = BTreeSet::new();
        if let Some(found) = found {
            (remote.ports, further, remote.udp.ports) = (found.ports, found.further, found.udp);
        }
        if !exported {
            remote.ports.clear();
            remote.udp.ports.clear();
        }
        self.reconcile_udp(remote, host, &path);
        remote.failed.retain(|port, _| !redirected && remote.ports.contains_key(port));
        for port in reserved {
            let text = format!("port {port} is left to a service that is registered on this machine and does not run");
            if remote.failed.insert(port, text).is_none() {
                tracing::warn!(%host, port, "a service that is registered on this machine may start at this port; run `causeway reach enable`");
            }
        }
        for port in change.close {
            if let Some(listener) = remote.listeners.remove(&port) {
                tracing::debug!(%host, port, "stopped listening");
                listener.stop.cancel();
            }
        }
        for port in change.open {
            let now = Instant::now();
            let opened = match open(remote.address, port) {
                Ok(_) if state.in_use.get(&port).is_some_and(|seen| now < *seen + LEFT_ALONE) => {
                    let text = || format!("port {port} is left to a program of this machine that had it a moment ago");
                    remote.failed.entry(port).or_insert_with(text);
                    continue;
                }
                opened => opened.and_then(|socket| socket.listen(BACKLOG)),
            };
            match opened {
                Ok(socket) => {
                    tracing::debug!(%host, address = %remote.address, port, "listening");
                    remote.failed.remove(&port);
                    let stop = self.stop.child_token();
                    remote.listeners.insert(port, Listener { stop: stop.clone() });
                    let (inner, path, metrics) = (self.clone(), path.clone(), remote.metrics.clone());
                    let accepting = AcceptLoop { inner, host: Arc::new(host.clone()), port, path, metrics };
                    self.tasks.spawn(async move { stop.run_until_cancelled(accepting.run(socket)).await });
                }
                Err(error) => {
                    // A port that is taken only at this address, by another name or agent, does not concern other names.
                    if error.kind() == ErrorKind::AddrInUse && is_used_everywhere(port) {
                        state.in_use.insert(port, now);
                    }
                    let text = format!("cannot listen on {}:{port}: {error}", remote.address);
                    if remote.failed.insert(port, text).is_none() {
                        tracing::warn!(
                            %host, address = %remote.address, port, %error,
                            "cannot listen for a service or node of another datacenter; run `causeway reach enable`"
                        );
                    }
                }
            }
        }
        // A service needs all its own ports. A node is useful with any.
        let lacks = host.kind == Kind::Service && remote.failed.keys().any(|port| !further.contains(port));
        let works = if redirected { !remote.ports.is_empty() } else { !lacks && !remote.listeners.is_empty() };
        remote.is_told |= works;
        let addressing = Some(if works { Addressing::Virtual(remote.address) } else { Addressing::Direct });
        std::mem::replace(&mut remote.addressing, addressing) != addressing
    }

    /// As [`Inner::reconcile`], for UDP. A firewall rule cannot help there, since it would hide the destination of a datagram.
    fn reconcile_udp(self: &Arc<Self>, remote: &mut RemoteHost, host: &Host, path: &Arc<Path>) {
        let (address, UdpListeners { ports, listeners, failed }) = (remote.address, &mut remote.udp);
        listeners.retain(|port, listener| {
            let wanted = ports.contains_key(port);
            if !wanted {
                listener.stop.cancel();
            }
            wanted
        });
        failed.retain(|port, _| ports.contains_key(port));
        for port in ports.keys().filter(|port| !listeners.contains_key(port)).copied().collect::<Vec<u16>>() {
            match bind_udp(address, port) {
                Ok(socket) => {
                    failed.remove(&port);
                    let stop = self.stop.child_token();
                    listeners.insert(port, Listener { stop: stop.clone() });
                    let (inner, path, metrics) = (self.clone(), path.clone(), remote.metrics.clone());
                    let accepting = AcceptLoop { inner, host: Arc::new(host.clone()), port, path, metrics };
                    self.tasks.spawn(async move { stop.run_until_cancelled(accepting.run_udp(socket)).await });
                }
                Err(error) => {
                    let text = format!("cannot listen on {address}:{port}, UDP: {error}");
                    if failed.insert(port, text).is_none() {
                        tracing::warn!(%host, %address, port, %error, "cannot listen on a UDP port");
                    }
                }
            }
        }
    }

    /// The exported service that a port belongs to.
    fn service_at_port(&self, host: &Host, port: u16, udp: bool) -> Option<Arc<str>> {
        let state = self.state.lock();
        let of = state.hosts.get(host)?;
        let ports = if udp { &of.udp.ports } else { &of.ports };
        ports.get(&port).cloned()
    }

    /// The accept loop for a virtual address and port, if that accepts connections.
    fn accepting_at(self: &Arc<Self>, at: SocketAddrV4) -> Option<Arc<AcceptLoop>> {
        let state = self.state.lock();
        let mut hosts = state.hosts.iter().filter(|(_, of)| of.address == *at.ip());
        let (host, of) = hosts.find(|(_, of)| of.ports.contains_key(&at.port()))?;
        Some(Arc::new(AcceptLoop {
            inner: self.clone(),
            host: Arc::new(host.clone()),
            port: at.port(),
            path: state.datacenters.get(&host.datacenter)?.path.clone(),
            metrics: of.metrics.clone(),
        }))
    }

    /// Restores the names from the last run, and returns them.
    async fn restore(self: &Arc<Self>) -> Vec<Host> {
        let Some(path) = self.parts.names_file.clone() else { return Vec::new() };
        let hosts = tokio::task::spawn_blocking(move || names::read(&path)).await.unwrap_or_default();
        if hosts.is_empty() {
            return hosts;
        }
        self.look_for_rule().await;
        let mut state = self.state.lock();
        for host in &hosts {
            let new = || Datacenter::new(Instant::now());
            state.datacenters.entry(host.datacenter.clone()).or_insert_with(new);
            state.hosts.entry(host.clone()).or_insert_with(|| RemoteHost::new(host)).is_told = true;
            state.claims.restore(address::of(host), host);
        }
        hosts
    }

    /// Keeps listeners and exports current.
    async fn run(self: Arc<Self>) {
        let saved = self.restore().await;
        *self.saved.lock().await = Some(SavedContent::new(saved));
        let mut tick = interval(LOOK);
        while self.stop.run_until_cancelled(tick.tick()).await.is_some() {
            let now = Instant::now();
            let due: Vec<String> = {
                let mut state = self.state.lock();
                let hosts: Vec<_> = state.hosts.keys().cloned().collect();
                // Counts instead of stopping at the first change, since all have to be reconciled.
                let local = if hosts.is_empty() { LocalPorts::new() } else { (self.parts.local_ports)() };
                if hosts.iter().filter(|host| self.reconcile(&mut state, host, &local)).count() > 0 {
                    self.publish(&state);
                }
                let published = self.published.load();
                let used = |name: &String| {
                    let asked = published.get(name).is_some_and(|site| site.asked.swap(false, Ordering::Relaxed));
                    asked || hosts.iter().any(|host| host.datacenter == *name)
                };
                let mut due = Vec::new();
                for (name, of) in state.datacenters.iter_mut().filter(|(_, of)| now >= of.refresh_at) {
                    of.refresh_at = now + REFRESH;
                    if used(name) {
                        due.push(name.clone());
                    }
                }
                due
            };
            for datacenter in due {
                let inner = self.clone();
                self.tasks.spawn(async move { timeout(ASK * 5, inner.refresh(&datacenter)).await });
            }
            self.save().await;
        }
    }

    /// Writes the file of names if they changed, and again after a failure.
    async fn save(&self) {
        let Some(path) = self.parts.names_file.clone() else { return };
        // Held during the write, so that the newest names are written last.
        let mut saved = self.saved.lock().await;
        let used = self.used();
        let Some(saved) = saved.as_mut().filter(|saved| saved.is_due(Instant::now().into_std(), &used)) else { return };
        let write = move || {
            let written = names::write(&path, &used);
            (path, used, written)
        };
        // Fails only when the runtime shuts down.
        let Ok((path, used, written)) = tokio::task::spawn_blocking(write).await else { return };
        if let Err(error) = &written
            && !saved.is_failing()
        {
            tracing::warn!(
                file = %path.display(), %error,
                "cannot save the names that programs use in other datacenters; retrying"
            );
        }
        saved.record(Instant::now().into_std(), used, written.is_ok());
    }

    /// Names whose virtual addresses programs may have learnt.
    fn used(&self) -> Vec<Host> {
        self.state.lock().hosts.iter().filter(|(_, of)| of.is_told).map(|(host, _)| host.clone()).collect()
    }

    /// Reads a datacenter's exports again, and the services of its nodes, which no view follows.
    async fn refresh(self: &Arc<Self>, datacenter: &str) {
        self.read_exports(datacenter, true).await;
        let hosts: Vec<Host> =
            self.state.lock().hosts.keys().filter(|host| host.datacenter == datacenter).cloned().collect();
        let deadline = std::time::Instant::now() + ASK * 2;
        let asked = futures::stream::iter(hosts).for_each_concurrent(ASKED_AT_ONCE, |host| async move {
            match host.kind {
                Kind::Service => {
                    // Reopens a lost view. The next reconciliation uses its content.
                    let _ = self.parts.views.live_service(&host.datacenter, &host.name, deadline).await;
                }
                Kind::Node => {
                    if let Some(registered) = self.registered(&host, deadline).await {
                        self.listen(&host, Some(registered));
                    }
                }
            }
        });
        asked.await;
    }
}

fn bind_udp(address: Ipv4Addr, port: u16) -> std::io::Result<UdpSocket> {
    let socket = std::net::UdpSocket::bind((address, port))?;
    socket.set_nonblocking(true)?;
    UdpSocket::from_std(socket)
}

/// Binds a port without listening yet, so that a program that starts at the same moment can still take it.
fn open(address: impl Into<IpAddr>, port: u16) -> std::io::Result<TcpSocket> {
    let at = SocketAddr::new(address.into(), port);
    let socket = if at.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    // Needed after a restart, while old connections are in TIME_WAIT.
    socket.set_reuseaddr(true)?;
    socket.bind(at)?;
    Ok(socket)
}

fn bind(address: Ipv4Addr, port: u16) -> std::io::Result<TcpListener> {
    open(address, port)?.listen(BACKLOG)
}

/// Whether a program listens on this port of all addresses.
fn is_used_everywhere(port: u16) -> bool {
    open(address::PROBE, port).is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
}

/// The state of local services that are registered with this port.
fn used_by(local: &LocalPorts, port: u16) -> UsedBy {
    let mut by = UsedBy::Nobody;
    for ip in local.get(&port).into_iter().flatten() {
        match open(*ip, port) {
            Ok(_) => return UsedBy::Stopped,
            Err(error) if error.kind() == ErrorKind::AddrInUse => by = UsedBy::Running,
            // Usually not an address of this machine.
            Err(_) => {}
        }
    }
    by
}
