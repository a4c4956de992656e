//! The tunnel's sockets, tasks and timers. [`Tunnel`], in this file, follows the exports of other
//! datacenters and decides which of their services and nodes get a virtual address.
//!
//! | role | modules |
//! |---|---|
//! | calling agent | [`reconcile`], [`redirect`], [`names_file`], [`accept_loop`], [`dial`] |
//! | calling gateway | [`admission`], [`permits`] |
//! | receiving gateway | [`flow_server`], [`registered_agents`], [`tickets`] |
//! | receiving agent | [`flow_server`], [`register_with_gateways`], [`connector`], [`exports`] |
//! | both ends | [`flow_task`], [`datagrams`], [`tunnel_stream`], [`memory_budget`] |
#![allow(
    clippy::disallowed_methods,
    reason = "listens, connects, reads the clock and draws random numbers"
)]

mod accept_loop;
mod admission;
mod connector;
mod datagrams;
mod dial;
mod dial_queue;
mod exports;
mod flow_server;
mod flow_task;
mod memory_budget;
mod metrics;
mod names_file;
mod outcome;
mod permits;
mod reconcile;
mod redirect;
mod register_with_gateways;
mod registered_agents;
#[cfg(test)]
mod tests;
mod tickets;
mod tunnel_stream;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use accept_loop::AcceptLoop;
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
pub use connector::RegisteredService;
pub use dial::Gateways;
use dial::Path;
pub use flow_server::{TunnelServer, TunnelServerParts};
use futures::StreamExt;
use memory_budget::Budgets;
use parking_lot::Mutex;
use tokio::sync::{OnceCell, watch};
use tokio::time::{Instant, interval, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

pub use self::metrics::Counts;
use self::metrics::{Metrics, Side};
use super::claims::Claims;
use super::flow::INITIAL_WINDOW;
use super::grants::Grants;
use super::host::{Host, Kind};
use super::{address, instances};
use crate::views::{ViewVersion, Views};

/// Names of the services on this node; `None`: of all nodes, at a gateway.
pub type LocalServices = Arc<dyn Fn() -> Option<Vec<String>> + Send + Sync>;
/// Registered ports of services on this machine, with their addresses.
pub type LocalPorts = BTreeMap<u16, Vec<IpAddr>>;
/// The gateways of this datacenter in other processes, by name.
pub type GatewaysByName = Arc<dyn Fn() -> Vec<(String, Channel)> + Send + Sync>;

/// Initial receive window, in bytes.
const INITIAL_RECEIVE_WINDOW: u64 = 2 * INITIAL_WINDOW;
/// Interval at which listeners are reconciled with health and exports.
const RECONCILE_INTERVAL: Duration = Duration::from_millis(500);
/// Interval at which a datacenter's exports are read again. It grows while the datacenter exports
/// nothing.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// Upper limit of that interval.
const MAX_REFRESH_INTERVAL: Duration = Duration::from_secs(60);
/// Timeout for reading a datacenter's exports. The first DNS query waits for it.
const EXPORTS_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of remote names to listen for.
const MAX_HOSTS: usize = 4096;
/// Maximum number of concurrent requests about names of one datacenter.
const MAX_CONCURRENT_REFRESHES: usize = 16;
/// Maximum size of a datacenter's exports, in bytes. Each lookup of a name searches them.
const MAX_EXPORTS_BYTES: usize = 256 << 10;
/// Maximum number of concurrent connections in all.
const MAX_FLOWS: usize = 20_000;
/// Maximum number of concurrent connections to one service or node.
const MAX_FLOWS_PER_HOST: usize = 10_000;
/// Delay after a failed accept, usually caused by a lack of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Dependencies of [`Tunnel`].
#[derive(Clone)]
pub struct TunnelParts {
    /// Views of remote services.
    pub views: Views,
    /// Channel to the servers, which forward to other datacenters.
    pub channel: Channel,
    /// The gateways of this datacenter.
    pub gateways: Gateways,
    /// Name of this node.
    pub node: String,
    /// Datacenters with a route from this machine, in lower case. Their names keep their real
    /// addresses.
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

/// The datacenter does not answer, so it is unknown whether the service or node can be connected
/// to.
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
    was_queried: AtomicBool,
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
    /// Whether the datacenter ever reported its exports. Until then, its names keep their real
    /// addresses.
    has_answered: bool,
    refresh_at: Instant,
    /// Consecutive answers without exports.
    empty_answers: u32,
    /// Held during a request, so that there is only one at a time.
    request_lock: Arc<tokio::sync::Mutex<()>>,
    path: Arc<Path>,
}

impl Datacenter {
    fn new(refresh_at: Instant) -> Self {
        Self {
            grants: None,
            has_answered: false,
            refresh_at,
            empty_answers: 0,
            request_lock: Arc::default(),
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
    is_advertised: bool,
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
            is_advertised: false,
            has_many_ports: false,
            beside: BTreeSet::new(),
            metrics: Arc::new(Metrics::new(Side::Caller, host)),
        }
    }

    /// Ports that accept no connections, with the reason.
    fn failures(&self) -> Vec<(u16, String)> {
        let failed = self
            .failed
            .iter()
            .chain(&self.udp.failed)
            .map(|(port, reason)| (*port, reason.clone()));
        let text = |port, other| {
            format!(
                "{other} has the same address, {}:{port}; rename one of them",
                self.address
            )
        };
        failed
            .chain(
                self.taken
                    .iter()
                    .map(|(port, other)| (*port, text(port, other))),
            )
            .collect()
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
    parts: TunnelParts,
    state: Mutex<State>,
    published: ArcSwap<NameTable>,
    /// Invalidated when any [`Addressing`] changes.
    view_version: Arc<ViewVersion>,
    flows: Arc<Quotas<Arc<Host>>>,
    budgets: Budgets,
    /// Whether a firewall rule redirects all virtual addresses to one listener.
    redirected: watch::Sender<bool>,
    redirect_rule_detected: OnceCell<()>,
    /// Names in the file; `None`: not read yet.
    saved: tokio::sync::Mutex<Option<SavedContent<Vec<Host>>>>,
    tasks: Tasks,
    stop: CancellationToken,
}

/// Connections to services and nodes of other datacenters. Cheap to clone.
#[derive(Clone)]
pub struct Tunnel(Arc<Inner>);

impl std::fmt::Debug for Tunnel {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Tunnel")
    }
}

impl Tunnel {
    /// Starts with the names from the last run. Call it inside the runtime for the flows.
    /// Everything ends with `stop`.
    pub fn start(parts: TunnelParts, stop: CancellationToken) -> Self {
        let inner = Arc::new(Inner {
            parts,
            state: Mutex::default(),
            published: ArcSwap::default(),
            view_version: Arc::new(ViewVersion::new(std::time::Instant::now())),
            flows: Arc::default(),
            budgets: Budgets::default(),
            redirected: watch::Sender::new(false),
            redirect_rule_detected: OnceCell::new(),
            saved: tokio::sync::Mutex::default(),
            tasks: Tasks::new(),
            stop,
        });
        inner.tasks.spawn(inner.clone().run());
        inner.tasks.close();
        Self(inner)
    }

    /// How to address a service or node, if known. Names are in lower case.
    pub fn cached_addressing(
        &self,
        datacenter: &str,
        kind: Kind,
        name: &str,
    ) -> Option<Addressing> {
        if self.has_route(datacenter) {
            Some(Addressing::Direct)
        } else {
            self.0.cached_addressing(datacenter, kind, name)
        }
    }

    fn has_route(&self, datacenter: &str) -> bool {
        self.0
            .parts
            .routed
            .iter()
            .any(|routed| routed == datacenter)
    }

    /// Changes whenever a result of [`Tunnel::cached_addressing`] may have changed.
    pub fn view_version(&self) -> &Arc<ViewVersion> {
        &self.0.view_version
    }

    /// Decides how to address a service or node: reads its datacenter's exports and starts to
    /// listen.
    pub async fn decide(&self, host: &Host, deadline: std::time::Instant) -> Addressing {
        if self.has_route(&host.datacenter) {
            Addressing::Direct
        } else {
            self.0.decide(host, deadline).await
        }
    }

    /// The virtual address of a service or node, even if there is a route; `None`: it cannot be
    /// connected to.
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
            ports: of
                .ports
                .keys()
                .filter(|port| !of.failed.contains_key(port))
                .copied()
                .collect(),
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
    fn cached_addressing(&self, datacenter: &str, kind: Kind, name: &str) -> Option<Addressing> {
        let published = self.published.load();
        let remote_names = published.get(datacenter)?;
        if !remote_names.was_queried.load(Ordering::Relaxed) {
            remote_names.was_queried.store(true, Ordering::Relaxed);
        }
        let may_be_exported = match kind {
            Kind::Service => remote_names.grants.allow(name),
            // Decided by the services on the node.
            Kind::Node => !remote_names.grants.is_empty(),
        };
        match remote_names.addressings(kind).get(name) {
            Some(addressing) => Some(*addressing),
            None if may_be_exported => None,
            None => Some(Addressing::Direct),
        }
    }

    async fn decide(self: &Arc<Self>, host: &Host, deadline: std::time::Instant) -> Addressing {
        let known = || self.cached_addressing(&host.datacenter, host.kind, &host.name);
        if let Some(addressing) = known() {
            return addressing;
        }

        let first = deadline.min(std::time::Instant::now() + EXPORTS_TIMEOUT);
        if timeout_at(first.into(), self.read_exports(&host.datacenter, false))
            .await
            .is_err()
        {
            // Remembers the failure, so that the next lookups do not wait for a silent datacenter.
            self.record_exports(&host.datacenter, None);
        }
        if known().is_none() {
            self.detect_redirect_rule().await;
            let registered = match host.kind {
                Kind::Service => {
                    // The view tells the ports to listen on.
                    let _ = self
                        .parts
                        .views
                        .live_service(&host.datacenter, &host.name, first)
                        .await;
                    None
                }
                Kind::Node => Some(
                    self.registered_services(host, first)
                        .await
                        .unwrap_or_default(),
                ),
            };
            self.listen(host, registered);
        }
        known().unwrap_or(Addressing::Direct)
    }

    /// Whether the datacenter's own answer decided this.
    fn is_decided(&self, host: &Host) -> bool {
        self.state
            .lock()
            .datacenters
            .get(&host.datacenter)
            .is_some_and(|of| of.has_answered)
            && self
                .cached_addressing(&host.datacenter, host.kind, &host.name)
                .is_some()
    }

    /// Reads a datacenter's exports; `again`: even if they are known.
    async fn read_exports(&self, datacenter: &str, again: bool) {
        let request_lock = {
            let mut state = self.state.lock();
            let new = || Datacenter::new(Instant::now() + REFRESH_INTERVAL);
            state
                .datacenters
                .entry(datacenter.to_owned())
                .or_insert_with(new)
                .request_lock
                .clone()
        };
        let _one = request_lock.lock().await;
        if !again
            && self
                .state
                .lock()
                .datacenters
                .get(datacenter)
                .is_some_and(|of| of.grants.is_some())
        {
            return;
        }

        let meta = Meta {
            datacenter: Some(datacenter.to_owned()),
            ..Meta::default()
        };
        let mut client = StatusClient::new(self.parts.channel.clone())
            .max_decoding_message_size(MAX_EXPORTS_BYTES);
        match client
            .exports(meta.request(ExportsRequest::default()))
            .await
        {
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
        let Some(of) = state.datacenters.get_mut(datacenter) else {
            return;
        };
        of.has_answered |= grants.is_some();
        let exports = grants
            .as_ref()
            .or(of.grants.as_deref())
            .is_some_and(|grants| !grants.is_empty());
        // A datacenter that never answered is asked at the shortest interval.
        of.empty_answers = if exports || !of.has_answered {
            0
        } else {
            of.empty_answers.saturating_add(1)
        };
        of.refresh_at = Instant::now()
            + backoff::delay_without_jitter(
                REFRESH_INTERVAL,
                MAX_REFRESH_INTERVAL,
                of.empty_answers,
            );
        match grants {
            Some(grants) => of.grants = Some(Arc::new(grants)),
            None => drop(of.grants.get_or_insert_default()),
        }
        self.publish(&state);
    }

    /// The services on a node; `None`: its datacenter does not answer.
    async fn registered_services(
        &self,
        host: &Host,
        deadline: std::time::Instant,
    ) -> Option<Vec<ServicePorts>> {
        match self
            .parts
            .views
            .node_services(&host.datacenter, &host.name, deadline)
            .await
        {
            Ok(services) => {
                let of = |service| instances::registered_ports(service).collect();
                Some(
                    services
                        .iter()
                        .map(|service| (service.name.to_lowercase().into(), of(service)))
                        .collect(),
                )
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
            let Some(grants) = of.grants.clone() else {
                continue;
            };
            let addressings = |kind| {
                let hosts = state
                    .hosts
                    .iter()
                    .filter(|(host, _)| host.datacenter == *name && host.kind == kind);
                hosts
                    .filter_map(|(host, of)| Some((host.name.clone(), of.addressing?)))
                    .collect()
            };
            let services = addressings(Kind::Service);
            let nodes = addressings(Kind::Node);
            let names = DatacenterNames {
                grants,
                was_queried: AtomicBool::new(true),
                services,
                nodes,
            };
            published.insert(name.clone(), Arc::new(names));
        }

        let before = self.published.load();
        let same = |(name, remote_names): (&String, &Arc<DatacenterNames>)| {
            before.get(name).is_some_and(|old| {
                old.grants == remote_names.grants
                    && old.services == remote_names.services
                    && old.nodes == remote_names.nodes
            })
        };
        if published.len() != before.len() || !published.iter().all(same) {
            self.published.store(Arc::new(published));
            self.view_version.invalidate();
        }
    }

    /// Starts to listen for a service or node, as far as it is exported.
    fn listen(self: &Arc<Self>, host: &Host, registered: Option<Vec<ServicePorts>>) {
        let mut state = self.state.lock();
        if !state.hosts.contains_key(host) && state.hosts.len() >= MAX_HOSTS {
            return;
        }
        let remote = state
            .hosts
            .entry(host.clone())
            .or_insert_with(|| RemoteHost::new(host));
        if registered.is_some() {
            remote.registered = registered;
        }
        let _ = self.reconcile(&mut state, host, &(self.parts.local_ports)());
        self.publish(&state);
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
        let Some(path) = self.parts.names_file.clone() else {
            return Vec::new();
        };
        let hosts = tokio::task::spawn_blocking(move || names_file::read(&path))
            .await
            .unwrap_or_default();
        if hosts.is_empty() {
            return hosts;
        }
        self.detect_redirect_rule().await;
        let mut state = self.state.lock();
        for host in &hosts {
            let new = || Datacenter::new(Instant::now());
            state
                .datacenters
                .entry(host.datacenter.clone())
                .or_insert_with(new);
            state
                .hosts
                .entry(host.clone())
                .or_insert_with(|| RemoteHost::new(host))
                .is_advertised = true;
            state.claims.restore(address::of(host), host);
        }
        hosts
    }

    /// Keeps listeners and exports current.
    async fn run(self: Arc<Self>) {
        let saved = self.restore().await;
        *self.saved.lock().await = Some(SavedContent::new(saved));
        let mut tick = interval(RECONCILE_INTERVAL);
        while self.stop.run_until_cancelled(tick.tick()).await.is_some() {
            let now = Instant::now();
            let due: Vec<String> = {
                let mut state = self.state.lock();
                let hosts: Vec<_> = state.hosts.keys().cloned().collect();
                // Counts instead of stopping at the first change, since all have to be reconciled.
                let local = if hosts.is_empty() {
                    LocalPorts::new()
                } else {
                    (self.parts.local_ports)()
                };
                if hosts
                    .iter()
                    .filter(|host| self.reconcile(&mut state, host, &local))
                    .count()
                    > 0
                {
                    self.publish(&state);
                }
                let published = self.published.load();
                let used = |name: &String| {
                    let was_queried = published.get(name).is_some_and(|remote_names| {
                        remote_names.was_queried.swap(false, Ordering::Relaxed)
                    });
                    was_queried || hosts.iter().any(|host| host.datacenter == *name)
                };
                let mut due = Vec::new();
                for (name, of) in state
                    .datacenters
                    .iter_mut()
                    .filter(|(_, of)| now >= of.refresh_at)
                {
                    of.refresh_at = now + REFRESH_INTERVAL;
                    if used(name) {
                        due.push(name.clone());
                    }
                }
                due
            };

            for datacenter in due {
                let inner = self.clone();
                self.tasks.spawn(async move {
                    timeout(EXPORTS_TIMEOUT * 5, inner.refresh(&datacenter)).await
                });
            }
            self.save().await;
        }
    }

    /// Writes the file of names if they changed, and again after a failure.
    async fn save(&self) {
        let Some(path) = self.parts.names_file.clone() else {
            return;
        };
        // Held during the write, so that the newest names are written last.
        let mut saved = self.saved.lock().await;
        let used = self.advertised_hosts();
        let Some(saved) = saved
            .as_mut()
            .filter(|saved| saved.is_due(Instant::now().into_std(), &used))
        else {
            return;
        };
        let write = move || {
            let written = names_file::write(&path, &used);
            (path, used, written)
        };
        // Fails only when the runtime shuts down.
        let Ok((path, used, written)) = tokio::task::spawn_blocking(write).await else {
            return;
        };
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
    fn advertised_hosts(&self) -> Vec<Host> {
        self.state
            .lock()
            .hosts
            .iter()
            .filter(|(_, of)| of.is_advertised)
            .map(|(host, _)| host.clone())
            .collect()
    }

    /// Reads a datacenter's exports again, and the services of its nodes, which no view follows.
    async fn refresh(self: &Arc<Self>, datacenter: &str) {
        self.read_exports(datacenter, true).await;
        let hosts: Vec<Host> = self
            .state
            .lock()
            .hosts
            .keys()
            .filter(|host| host.datacenter == datacenter)
            .cloned()
            .collect();
        let deadline = std::time::Instant::now() + EXPORTS_TIMEOUT * 2;
        let refreshes = futures::stream::iter(hosts).for_each_concurrent(
            MAX_CONCURRENT_REFRESHES,
            |host| async move {
                match host.kind {
                    Kind::Service => {
                        // Reopens a lost view. The next reconciliation uses its content.
                        let _ = self
                            .parts
                            .views
                            .live_service(&host.datacenter, &host.name, deadline)
                            .await;
                    }
                    Kind::Node => {
                        if let Some(registered) = self.registered_services(&host, deadline).await {
                            self.listen(&host, Some(registered));
                        }
                    }
                }
            },
        );
        refreshes.await;
    }
}
