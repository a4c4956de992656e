//! The tunnel's sockets, tasks and timers. [`Tunnel`], in this file, follows the exports of other
//! datacenters and decides which of their services and nodes get a virtual address.
//!
//! | role | modules |
//! |---|---|
//! | calling agent | [`names`], [`selected`], [`eviction`], [`reconcile`], [`redirect`], [`names_file`], [`peers`], [`offers`], [`accept_loop`], [`dial`], [`ways`] |
//! | calling gateway | [`admission`], [`permits`] |
//! | receiving gateway | [`flow_server`], [`registered_agents`], [`tickets`] |
//! | receiving agent | [`flow_server`], [`register_with_gateways`], [`connector`], [`picker`], [`sockets`], [`exports`] |
//! | both ends | [`flow_task`], [`program`], [`datagrams`], [`tunnel_stream`], [`limits`], [`memory_budget`] |
#![allow(
    clippy::disallowed_methods,
    reason = "listens, connects, reads the clock and draws random numbers"
)]

mod accept_loop;
mod admission;
mod audit;
mod connector;
mod datagrams;
mod dial;
mod dial_queue;
mod eviction;
mod exports;
mod exports_file;
mod flow_server;
mod flow_task;
mod limits;
mod memory_budget;
mod metrics;
mod names;
mod names_file;
mod offers;
mod outcome;
mod peers;
mod permits;
mod picker;
mod program;
mod reconcile;
mod redirect;
mod register_with_gateways;
mod registered_agents;
mod selected;
mod sockets;
#[cfg(test)]
mod tests;
mod tickets;
mod tunnel_stream;
mod vouching;
mod ways;

use std::collections::{BTreeMap, BTreeSet};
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
use causeway_proto::query::ExecuteReply;
use causeway_proto::rejection::Reason;
use causeway_proto::selector::Selector;
use causeway_proto::status::ExportsRequest;
use causeway_proto::status::status_client::StatusClient;
use causeway_util::backoff;
use causeway_util::files::SavedContent;
use causeway_util::quota::Quotas;
use causeway_util::tasks::Tasks;
pub use connector::RegisteredService;
pub use dial::Gateways;
use dial::Path;
use eviction::Usage;
pub use flow_server::{TunnelServer, TunnelServerParts};
use futures::StreamExt;
pub use limits::FileBudget;
use limits::{FileGuard, Sessions};
use memory_budget::Budgets;
pub use names::{Addressing, Demand};
use names::{DatacenterNames, Decided, NameTable, exports_unknown};
pub use offers::Offer;
use parking_lot::Mutex;
use selected::{Selected, SelectionError};
use tokio::sync::{OnceCell, watch};
use tokio::time::{Instant, interval, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
pub use vouching::{naming_caller, vouching};
pub use ways::{Asker, Family, Prospect};

use self::exports_file::{Exports, ExportsFile};
pub use self::metrics::Counts;
use self::metrics::{Metrics, Side};
use super::claims::Claims;
use super::flow::INITIAL_WINDOW;
use super::grants::Grants;
use super::host::{Host, Kind};
use super::{address, instances};
use crate::failover::Failover;
use crate::resolver::{Matcher, UNRESOLVED};
use crate::views::{LiveValue, ServiceView, ViewVersion, Views};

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
/// Maximum number of selections by tag, filter or subset besides them. Clients can make these up,
/// so one that is not in use makes room for a new one.
const MAX_SELECTIONS: usize = 1024;
/// Interval at which a datacenter is asked for its exports until it has answered once.
const FIRST_EXPORTS_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for the agent's view to get the instances that a server has just returned.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(500);
/// Time for which a service counts as captured by the firewall rule after its last connection.
const CAPTURED_TTL: Duration = Duration::from_secs(300);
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
    /// The rules that apply to their names.
    pub failover: Failover,
    /// The open files that connections may use.
    pub files: FileBudget,
    /// Channel to the servers, which forward to other datacenters.
    pub channel: Channel,
    /// The gateways of this datacenter.
    pub gateways: Gateways,
    /// Name of this node.
    pub node: String,
    /// Datacenters with a route from this machine, in lower case. Their names keep their real
    /// addresses.
    pub routed: Vec<String>,
    /// The services that it offers to other machines.
    pub offers: Vec<Arc<Offer>>,
    /// File that preserves the names used by programs across restarts; `None`: not saved.
    pub names_file: Option<PathBuf>,
    /// Ports to keep free for services of this machine.
    pub local_ports: Arc<dyn Fn() -> LocalPorts + Send + Sync>,
}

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
    /// Ports without a listener, with the reason. Port 0 stands for all.
    pub failed: Vec<(u16, String)>,
    /// Metrics of its flows.
    pub counts: Counts,
}

/// A datacenter with names that were looked up.
struct Datacenter {
    /// `None`: the datacenter has never reported them.
    grants: Option<Arc<Grants>>,
    /// Whether a request for them has ended, with or without an answer.
    was_asked: bool,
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
            was_asked: false,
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

/// The service of a connection, and the conditions on its instance.
type Destination = (Arc<str>, Option<Selector>);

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
    /// The ports that are exported in addition to the service's own.
    further: BTreeSet<u16>,
    /// The instances behind a service's name; `None` for a node.
    selected: Option<Arc<Selected>>,
    /// The files that a selection has reserved for its listeners.
    files: Vec<FileGuard>,
    /// `None`: undecided.
    decided: Option<Decided>,
    usage: Usage,
    /// Whether programs may have learnt the virtual address.
    is_advertised: bool,
    /// Whether the firewall rule leaves its address out, and when that was found.
    exception: Option<(bool, Instant)>,
    /// Why no port is listened on, if that is a fault.
    obstacle: Option<String>,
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
            further: BTreeSet::new(),
            selected: (host.kind == Kind::Service).then(|| Arc::new(Selected::new(host))),
            files: Vec::new(),
            decided: None,
            usage: Usage::new(Instant::now()),
            is_advertised: false,
            exception: None,
            obstacle: None,
            beside: BTreeSet::new(),
            metrics: Arc::new(Metrics::new(Side::Caller, host)),
        }
    }

    /// Ports that accept no connections, with the reason.
    fn failures(&self, host: &Host) -> Vec<(u16, String)> {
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
        let obstacle = self
            .obstacle
            .iter()
            .map(|reason| (0, format!("cannot connect to {host}: {reason}")));
        obstacle
            .chain(failed)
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
    /// Local services whose connections the firewall rule took, with the time of the last one.
    captured: BTreeMap<SocketAddrV4, Instant>,
}

struct Inner {
    parts: TunnelParts,
    state: Mutex<State>,
    published: ArcSwap<NameTable>,
    /// Invalidated when any [`Addressing`] changes.
    view_version: Arc<ViewVersion>,
    flows: Arc<Quotas<Arc<Host>>>,
    sessions: Sessions<Arc<Host>>,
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
            sessions: Sessions::default(),
            budgets: Budgets::default(),
            redirected: watch::Sender::new(false),
            redirect_rule_detected: OnceCell::new(),
            saved: tokio::sync::Mutex::default(),
            tasks: Tasks::new(),
            stop,
        });
        inner.tasks.spawn(inner.clone().run());
        let tunnel = Self(inner);
        tunnel.start_offers();
        tunnel.0.tasks.close();
        tunnel
    }

    /// How to address a service or node, if that is known from memory.
    pub fn cached_addressing(&self, host: &Host, demand: &Demand) -> Option<Addressing> {
        if self.has_route(&host.datacenter) {
            Some(Addressing::Direct)
        } else {
            self.0.cached_addressing(host, demand)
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
    pub async fn decide(
        &self,
        host: &Host,
        demand: &Demand,
        deadline: std::time::Instant,
    ) -> Addressing {
        if self.has_route(&host.datacenter) {
            Addressing::Direct
        } else {
            self.0.decide(host, demand, deadline).await
        }
    }

    /// As [`Tunnel::decide`], but even for a datacenter to which this machine has a route.
    pub async fn decide_without_route(
        &self,
        host: &Host,
        demand: &Demand,
        deadline: std::time::Instant,
    ) -> Addressing {
        self.0.decide(host, demand, deadline).await
    }

    /// As [`Tunnel::decide`], for an answer without health: the agent's view tells which of the
    /// instances that `matcher` selects are healthy.
    pub async fn decide_by_view(
        &self,
        host: &Host,
        matcher: &Matcher,
        deadline: std::time::Instant,
    ) -> Addressing {
        if self.has_route(&host.datacenter) {
            return Addressing::Direct;
        }
        // The view is not opened for a service that cannot be connected to.
        let soon = || deadline.min(std::time::Instant::now() + EXPORTS_TIMEOUT);
        let grants = self.0.await_exports(&host.datacenter, soon(), false).await;
        if !grants.is_some_and(|grants| grants.allow(&host.name)) {
            return Addressing::Direct;
        }

        match self
            .0
            .parts
            .views
            .live_service(&host.datacenter, &host.name, soon())
            .await
        {
            Ok(live) => {
                let selected = matcher.select(&host.datacenter, &live.value);
                let demand = Demand::of(selected.map(|one| &**one.instance), live.up);
                self.0.decide(host, &demand, deadline).await
            }
            Err(error) => Addressing::Unavailable(error.to_string().into()),
        }
    }

    /// As [`Tunnel::decide`], for the result of a prepared query. Its own conditions apply, and no
    /// `service-resolver`.
    pub async fn decide_for_query(
        &self,
        result: &ExecuteReply,
        deadline: std::time::Instant,
    ) -> Addressing {
        let demand = Demand::of(&result.instances, true);
        if demand.ports.is_empty() {
            return Addressing::Direct;
        }
        if let Some(query) = &result.query {
            let host = Host::selection(
                &result.datacenter,
                &result.service,
                UNRESOLVED,
                query.into(),
            );
            return self.decide(&host, &demand, deadline).await;
        }

        let plain = Host::new(&result.datacenter, Kind::Service, &result.service);
        match self.decide(&plain, &demand, deadline).await {
            Addressing::Virtual(_) => Addressing::Unavailable(
                "the server that ran the query is of an earlier release, and does not report its conditions; upgrade it".into(),
            ),
            other => other,
        }
    }

    /// Services of this machine whose connections the firewall rule has taken lately.
    pub fn captured(&self) -> Vec<SocketAddrV4> {
        let mut state = self.0.state.lock();
        let is_redirected = *self.0.redirected.borrow();
        state
            .captured
            .retain(|_, at| is_redirected && at.elapsed() < CAPTURED_TTL);
        state.captured.keys().copied().collect()
    }

    /// All remote names with listeners. A subset that was deleted is no fault, unless the
    /// configuration offers it. Its address works again if it is defined before it expires.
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
            failed: of.failures(host),
            udp_ports: of.udp.listeners.keys().copied().collect(),
            counts: of.metrics.read(),
        };
        let unless_retired = |(host, of): (&Host, &RemoteHost)| {
            let mut status = listed((host, of));
            let evaluated = of
                .selected
                .as_ref()
                .and_then(|selected| selected.evaluated());
            let is_retired = host
                .scope
                .as_ref()
                .is_some_and(|scope| !scope.subset.is_empty())
                && evaluated.is_some_and(|evaluated| evaluated.meaning.is_retired())
                && !self.is_offered(host);
            if is_retired {
                status.failed.clear();
            }
            (!is_retired || status.counts.open > 0).then_some(status)
        };
        state.hosts.iter().filter_map(unless_retired).collect()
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
    fn cached_addressing(&self, host: &Host, demand: &Demand) -> Option<Addressing> {
        self.published
            .load()
            .get(&host.datacenter)?
            .addressing(host, demand)
    }

    async fn decide(
        self: &Arc<Self>,
        host: &Host,
        demand: &Demand,
        deadline: std::time::Instant,
    ) -> Addressing {
        match self.cached_addressing(host, demand) {
            Some(addressing) => addressing,
            // Boxed to keep the future small: only the first lookup of a name waits.
            None => Box::pin(self.decide_anew(host, demand, deadline)).await,
        }
    }

    async fn decide_anew(
        self: &Arc<Self>,
        host: &Host,
        demand: &Demand,
        deadline: std::time::Instant,
    ) -> Addressing {
        // A datacenter that answers lookups is worth a longer wait than one that may be cut off.
        let soon = || {
            let wait = if demand.is_current {
                3 * EXPORTS_TIMEOUT
            } else {
                EXPORTS_TIMEOUT
            };
            deadline.min(std::time::Instant::now() + wait)
        };
        let grants = self
            .await_exports(&host.datacenter, soon(), demand.is_current)
            .await;
        if let Some(addressing) = self.cached_addressing(host, demand) {
            return addressing;
        }
        if grants.is_none() {
            return exports_unknown(&host.datacenter);
        }

        let unavailable = |reason: &str| {
            Addressing::Unavailable(format!("cannot connect to {host}: {reason}").into())
        };
        if let Some(scope) = &host.scope
            && let Err(error) = scope.selector.check_limits()
        {
            return unavailable(&error.to_string());
        }
        self.detect_redirect_rule().await;
        let registered = match host.kind {
            Kind::Service => {
                // The view tells the ports to listen on.
                let _ = self
                    .parts
                    .views
                    .live_service(&host.datacenter, &host.name, soon())
                    .await;
                None
            }
            Kind::Node => self.registered_services(host, soon()).await,
        };
        if !self.listen(host, registered) {
            return unavailable("this agent listens for too many names already");
        }

        if host.kind == Kind::Service && self.cached_addressing(host, demand).is_none() {
            // The answer may be a server's, and newer than the view.
            let has_ports =
                |live: &LiveValue<ServiceView>| self.selects_ports(host, &live.value, demand);
            let caught_up =
                self.parts
                    .views
                    .wait_for_service(&host.datacenter, &host.name, has_ports);
            let _ = timeout(CATCH_UP_TIMEOUT, caught_up).await;
            self.listen(host, None);
        }
        self.cached_addressing(host, demand).unwrap_or_else(|| {
            unavailable("this agent cannot read its ports; check the link, and that the agent's DNS token may read it")
        })
    }

    /// A datacenter's exports. If they are not known, it is asked, unless that has failed before
    /// and `retries` is not set.
    async fn await_exports(
        &self,
        datacenter: &str,
        deadline: std::time::Instant,
        retries: bool,
    ) -> Option<Arc<Grants>> {
        let known = || {
            self.published
                .load()
                .get(datacenter)
                .map(|names| names.grants())
        };
        if let Some(grants) = known().filter(|grants| grants.is_some() || !retries) {
            return grants;
        }
        if timeout_at(deadline.into(), self.read_exports(datacenter, false))
            .await
            .is_err()
        {
            // Remembers the failure, so that the next lookups do not wait for a silent datacenter.
            self.record_exports(datacenter, None);
        }
        known().flatten()
    }

    /// Whether the instances that a name selects from a view have all the ports of an answer.
    fn selects_ports(&self, host: &Host, view: &Arc<ServiceView>, demand: &Demand) -> bool {
        self.selected(host).is_none_or(|selected| {
            let ports = selected.meaning(&self.parts.failover).ports(view);
            demand.ports.is_subset(&ports)
        })
    }

    /// The instances behind the name of a service, for use without the lock.
    fn selected(&self, host: &Host) -> Option<Arc<Selected>> {
        self.state.lock().hosts.get(host)?.selected.clone()
    }

    /// Finds the ports of a service's name for the next reconciliation. It must be called without
    /// the lock.
    fn evaluate(&self, host: &Host) {
        if let Some(selected) = self.selected(host) {
            selected.evaluate(&self.parts.failover, &self.parts.views);
        }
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
                // Release 0.1.0 and datacenters that run Consul know no exports.
                let is_refusal = status.code() == tonic::Code::Unimplemented
                    || matches!(
                        Reason::from_status(&status),
                        Reason::Refused | Reason::Denied | Reason::Invalid | Reason::NotFound
                    );
                let is_first = self
                    .state
                    .lock()
                    .datacenters
                    .get(datacenter)
                    .is_some_and(|of| of.grants.is_none());
                self.record_exports(datacenter, (is_refusal && is_first).then(Grants::default));
            }
        }
    }

    /// Records a datacenter's exports; `None`: no answer, so the last ones remain valid.
    fn record_exports(&self, datacenter: &str, grants: Option<Grants>) {
        let mut state = self.state.lock();
        let Some(of) = state.datacenters.get_mut(datacenter) else {
            return;
        };
        of.was_asked = true;
        if let Some(grants) = grants {
            of.grants = Some(Arc::new(grants));
        }
        let is_empty = of.grants.as_ref().is_some_and(|grants| grants.is_empty());
        of.empty_answers = if is_empty {
            of.empty_answers.saturating_add(1)
        } else {
            0
        };
        let interval = match of.grants {
            None => FIRST_EXPORTS_INTERVAL,
            Some(_) => backoff::delay_without_jitter(
                REFRESH_INTERVAL,
                MAX_REFRESH_INTERVAL,
                of.empty_answers,
            ),
        };
        of.refresh_at = Instant::now() + interval;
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
        let mut published = NameTable::new();
        for (name, of) in state.datacenters.iter().filter(|(_, of)| of.was_asked) {
            let hosts = || {
                state
                    .hosts
                    .iter()
                    .filter(|(host, _)| host.datacenter == *name)
            };
            let names = DatacenterNames {
                grants: of.grants.clone(),
                was_tunnelled: hosts().any(|(_, of)| of.is_advertised),
                hosts: hosts()
                    .filter(|(_, of)| !of.usage.needs_renewal)
                    .filter_map(|(host, of)| Some((host.clone(), of.decided.clone()?)))
                    .collect(),
                was_queried: AtomicBool::new(true),
            };
            published.insert(name.clone(), Arc::new(names));
        }

        let before = self.published.load();
        let same = |(name, names): (&String, &Arc<DatacenterNames>)| {
            before.get(name).is_some_and(|old| old.is_same(names))
        };
        if published.len() != before.len() || !published.iter().all(same) {
            self.published.store(Arc::new(published));
            self.view_version.invalidate();
        }
    }

    /// Starts to listen for a service or node, as far as it is exported. Returns `false` if there
    /// are too many names.
    fn listen(self: &Arc<Self>, host: &Host, registered: Option<Vec<ServicePorts>>) -> bool {
        {
            let mut state = self.state.lock();
            let is_new = !state.hosts.contains_key(host);
            if is_new && !state.make_room(host) {
                return false;
            }
            let remote = state
                .hosts
                .entry(host.clone())
                .or_insert_with(|| RemoteHost::new(host));
            if registered.is_some() {
                remote.registered = registered;
            }
            // A selection may have been dropped for a new one, and must not be given out any more.
            if remote.usage.renew(Instant::now()) || is_new {
                self.publish(&state);
            }
        }

        self.evaluate(host);
        let mut state = self.state.lock();
        if self.reconcile(&mut state, host, &(self.parts.local_ports)()) {
            self.publish(&state);
        }
        true
    }

    /// The exported service that a port belongs to, and the selector for its connections. `None`:
    /// the port is not exported.
    fn destination(
        &self,
        host: &Host,
        port: u16,
        udp: bool,
    ) -> Option<Result<Destination, SelectionError>> {
        let (grants, service, selected) = {
            let state = self.state.lock();
            let grants = state.datacenters.get(&host.datacenter)?.grants.clone()?;
            let of = state.hosts.get(host)?;
            let ports = if udp { &of.udp.ports } else { &of.ports };
            (grants, ports.get(&port)?.clone(), of.selected.clone())
        };
        let Some(selected) = selected else {
            return Some(Ok((service, None)));
        };

        let meaning = selected.meaning(&self.parts.failover);
        Some(meaning.selector(&grants).map(|selector| {
            let selector = (*selector != Selector::default()).then(|| selector.clone());
            (meaning.service.clone(), selector)
        }))
    }

    /// The accept loop for a virtual address and port, if that accepts connections.
    fn accepting_at(self: &Arc<Self>, at: SocketAddrV4) -> Option<Arc<AcceptLoop>> {
        let state = self.state.lock();
        let mut hosts = state.hosts.iter().filter(|(_, of)| of.address == *at.ip());
        let (host, _) = hosts.find(|(_, of)| of.ports.contains_key(&at.port()))?;
        self.accept_loop(&state, host, at.port())
    }

    fn accept_loop(
        self: &Arc<Self>,
        state: &State,
        host: &Host,
        port: u16,
    ) -> Option<Arc<AcceptLoop>> {
        Some(Arc::new(AcceptLoop {
            inner: self.clone(),
            host: Arc::new(host.clone()),
            port,
            path: state.datacenters.get(&host.datacenter)?.path.clone(),
            metrics: state.hosts.get(host)?.metrics.clone(),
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
            let remote = state
                .hosts
                .entry(host.clone())
                .or_insert_with(|| RemoteHost::new(host));
            remote.is_advertised = true;
            remote.usage.is_restored = true;
            state.claims.restore(address::of(host), host);
        }
        hosts
    }

    /// Keeps listeners and exports current.
    async fn run(self: Arc<Self>) {
        let saved = self.restore().await;
        *self.saved.lock().await = Some(SavedContent::new(saved));
        let mut exports_file = self.restore_exports().await;
        let mut tick = interval(RECONCILE_INTERVAL);
        while self.stop.run_until_cancelled(tick.tick()).await.is_some() {
            let hosts: Vec<_> = self.state.lock().hosts.keys().cloned().collect();
            for host in &hosts {
                self.evaluate(host);
                tokio::task::coop::consume_budget().await;
            }

            let now = Instant::now();
            let due: Vec<String> = {
                let mut state = self.state.lock();
                let local = if hosts.is_empty() {
                    LocalPorts::new()
                } else {
                    (self.parts.local_ports)()
                };
                let mut has_changed = state.expire_selections(now);
                for host in &hosts {
                    has_changed |= self.reconcile(&mut state, host, &local);
                }
                if has_changed {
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
            if let Some(file) = &mut exports_file {
                file.save(self.exports_in_use()).await;
            }
        }
    }

    /// Applies the saved exports of the restored names, until their datacenters answer.
    async fn restore_exports(&self) -> Option<ExportsFile> {
        let path = self
            .parts
            .names_file
            .as_ref()?
            .with_file_name("remote-exports");
        let (file, exports) = ExportsFile::open(path).await;
        let mut state = self.state.lock();
        for (name, grants) in exports {
            if let Some(of) = state.datacenters.get_mut(&name) {
                of.grants.get_or_insert(grants);
                of.was_asked = true;
            }
        }
        self.publish(&state);
        Some(file)
    }

    /// The exports of the datacenters for which programs may have virtual addresses.
    fn exports_in_use(&self) -> Exports {
        let state = self.state.lock();
        let advertised = state.hosts.iter().filter(|(_, of)| of.is_advertised);
        let names: BTreeSet<&String> = advertised.map(|(host, _)| &host.datacenter).collect();
        let with_grants =
            |name: &String| Some((name.clone(), state.datacenters.get(name)?.grants.clone()?));
        names.into_iter().filter_map(with_grants).collect()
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
                match self.selected(&host) {
                    Some(selected) => {
                        // Reopens a lost view. The next reconciliation uses its content.
                        let service = selected.meaning(&self.parts.failover).service.clone();
                        let _ = self
                            .parts
                            .views
                            .live_service(&host.datacenter, &service, deadline)
                            .await;
                    }
                    None if host.kind == Kind::Node => {
                        if let Some(registered) = self.registered_services(&host, deadline).await {
                            self.listen(&host, Some(registered));
                        }
                    }
                    // The selection has expired.
                    None => {}
                }
            },
        );
        refreshes.await;
    }
}
