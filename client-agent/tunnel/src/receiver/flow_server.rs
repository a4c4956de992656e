//! The service's end of a flow: accepts flows from other datacenters, as far as `exports` allow it.
#![allow(clippy::disallowed_methods, reason = "reads the clock")]

mod delivery;

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use causeway_agent::views::Views;
use causeway_proto::channel::{Channel, Request, Response};
use causeway_proto::member::Members;
use causeway_proto::meta::{Meta, direct_caller};
use causeway_proto::rejection::Reason;
use causeway_proto::tunnel;
use causeway_util::tasks::Tasks;
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, interval, sleep, timeout, timeout_at};
use tokio_util::future::FutureExt;
use tokio_util::sync::CancellationToken;

use self::delivery::Unserved;
use super::connector::{
    Attempts, ConnectError, Connector, Instance, InstanceConnection, PortRule, RegisteredService,
};
use super::destination::{Basis, in_networks};
use super::early_bytes::EarlyBytes;
use super::exports_cache::{EXPORTS_MAX_AGE, ExportsCache};
use super::picker::node_of;
use crate::audit;
use crate::carrier::INITIAL_RECEIVE_WINDOW;
use crate::carrier::datagrams::{self, Local};
use crate::carrier::flow_task::{FlowTask, NextStream, ReplacementStream, StreamSource};
use crate::carrier::limits::FileBudget;
use crate::carrier::memory_budget::Budgets;
use crate::carrier::metrics::{Metrics, Side};
use crate::carrier::outcome::Outcome;
use crate::carrier::recency::LastUse;
use crate::carrier::stream::{Incoming, TunnelStream, outgoing};
use crate::flow::Flow;
use crate::frame::{FlowId, Frame, Position, Receipt, Refusal, Target};
use crate::gateway::registered_agents::FlowAgents;
use crate::host::{Host, Kind};

/// The metrics of a service end after this time without a connection.
const METRICS_IDLE_TIME: Duration = Duration::from_secs(24 * 3600);
/// Timeout for the first frame of a stream.
const FIRST_FRAME_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for flows to find another stream after their gateway's certificate was revoked.
const REVOCATION_GRACE_PERIOD: Duration = Duration::from_secs(2);
/// Maximum number of concurrent flows from one datacenter, to all services together.
const MAX_FLOWS_PER_DATACENTER: usize = 20_000;
/// Maximum size of the names of gateways in a receipt. The caller repeats them in a first frame, whose
/// size is limited.
const MAX_GATEWAY_NAMES_BYTES: usize = 512;

const ISOLATED: http::HeaderName = http::HeaderName::from_static(tunnel::ISOLATED);

/// The sender of a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    /// Another datacenter, so this gateway chooses the node.
    Link,
    /// A gateway of this datacenter, which has chosen this node.
    Gateway,
    /// A gateway of this datacenter, which has not reached the node of its choice.
    Sibling,
}

/// A flow from another datacenter that ends here.
struct ServedFlow {
    /// The calling node, if its gateway vouches for the name.
    caller: Option<String>,
    service: String,
    /// The rule that allows its port.
    port: PortRule,
    /// Why its address is allowed; `None`: it is not connected yet.
    basis: Option<Basis>,
    /// Boxed, since a queue allocates room for 32 items at once.
    arrivals: mpsc::Sender<Box<ReplacementStream>>,
    withdrawn: CancellationToken,
    is_connected: Arc<AtomicBool>,
}

/// Dependencies of [`TunnelServer`].
#[derive(Clone)]
pub struct TunnelServerParts {
    /// Name of this node.
    pub node: String,
    /// Views of the services in this datacenter.
    pub views: Views,
    /// Channel to the servers, which report the exports.
    pub servers: Channel,
    /// Members of this datacenter.
    pub members: watch::Receiver<Members>,
    /// Services in this agent's registry.
    pub registered: RegisteredService,
    /// The open files that connections may use.
    pub files: FileBudget,
}

/// Accepts flows from other datacenters for services of this one.
pub(super) struct FlowServer {
    pub(super) node: String,
    views: Views,
    members: watch::Receiver<Members>,
    pub(super) exports: Arc<ExportsCache>,
    connector: Connector,
    /// At a gateway: the registered agents.
    agents: FlowAgents,
    /// By calling datacenter, so that no other one can resume them.
    flows: Mutex<BTreeMap<String, HashMap<FlowId, ServedFlow>>>,
    early_bytes: Mutex<EarlyBytes>,
    metrics: Mutex<BTreeMap<(String, String), Arc<Metrics>>>,
    budgets: Budgets,
    started: Instant,
    pub(super) is_gateway: AtomicBool,
    pub(super) tasks: Tasks,
    pub(super) stop: CancellationToken,
}

/// Accepts flows from other datacenters. Cheap to clone.
///
/// Each node starts one, and then calls [`TunnelServer::register_with_gateways`]. A gateway also
/// passes the streams of its links to [`TunnelServer::channel`].
///
/// It owns the connections to instances, which end with the token given to [`TunnelServer::start`].
/// Only the datacenter that opened a flow can resume it. While the servers cannot report the
/// exports, running flows continue, and the last known exports decide about new ones.
#[derive(Clone)]
pub struct TunnelServer(Arc<FlowServer>);

impl std::fmt::Debug for TunnelServer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("TunnelServer")
    }
}

impl TunnelServer {
    /// Starts without flows.
    pub fn start(parts: TunnelServerParts, stop: CancellationToken) -> Self {
        let TunnelServerParts {
            node,
            views,
            servers,
            members,
            registered,
            files,
        } = parts;
        let exports = Arc::new(ExportsCache::new(servers));
        let services = Self(Arc::new(FlowServer {
            connector: Connector::new(
                node.clone(),
                views.clone(),
                exports.clone(),
                members.clone(),
                registered,
                files,
            ),
            node,
            views,
            members,
            exports,
            agents: FlowAgents::default(),
            flows: Mutex::default(),
            early_bytes: Mutex::default(),
            metrics: Mutex::default(),
            budgets: Budgets::default(),
            started: Instant::now(),
            is_gateway: AtomicBool::new(false),
            tasks: Tasks::new(),
            stop,
        }));
        services.0.tasks.spawn(services.0.clone().enforce_exports());
        services.0.tasks.close();
        services
    }

    pub(super) fn server(&self) -> &Arc<FlowServer> {
        &self.0
    }

    /// Datacenters and services with metrics.
    #[cfg(test)]
    pub(crate) fn counted(&self) -> Vec<(String, String)> {
        self.0.metrics.lock().keys().cloned().collect()
    }

    /// Channel for the streams that a gateway in this process accepted: see [`tunnel`].
    pub fn channel(&self) -> Channel {
        let inner = self.0.clone();
        inner.is_gateway.store(true, Ordering::Relaxed);
        Channel::from_fn(move |request| {
            let inner = inner.clone();
            async move {
                if request.uri().path() == tunnel::EXPORTS {
                    return Ok(Box::pin(inner.exports.relay(request)).await);
                }
                Ok(inner.handle_request(request))
            }
        })
    }
}

impl FlowServer {
    fn handle_request(self: &Arc<Self>, request: Request) -> Response {
        match request.uri().path() {
            tunnel::ATTACH => {
                let members = self.members.borrow().clone();
                return self
                    .agents
                    .attach(&request, self.views.datacenter(), &members);
            }
            tunnel::TAKE => {
                return self
                    .agents
                    .hand_out(request, &self.tasks, self.stop.clone());
            }
            _ => {}
        }

        let Some(from) = Meta::read(request.headers())
            .from
            .map(|from| direct_caller(&from).to_lowercase())
        else {
            return Reason::Invalid
                .status("flows come from other datacenters")
                .into_http();
        };
        if request.uri().path() == tunnel::END {
            let inner = self.clone();
            let ended = async move { inner.end_lost(&from, Origin::Link).await };
            self.tasks
                .spawn(ended.with_cancellation_token_owned(self.stop.clone()));
            return Response::default();
        }

        let is_isolated = self.views.is_isolated();
        let marked = |mut response: Response| {
            if is_isolated {
                response
                    .headers_mut()
                    .insert(ISOLATED, http::HeaderValue::from_static("1"));
            }
            response
        };
        if is_isolated && request.headers().contains_key(tunnel::HAS_ALTERNATIVE) {
            let text = format!(
                "the gateway {} reaches no leader of its datacenter",
                self.node
            );
            return marked(tunnel::unsent(Reason::Unreachable.status(text)).into_http());
        }

        let caller = tunnel::caller(request.headers()).map(str::to_owned);
        let (out, body) = outgoing();
        let stream = TunnelStream {
            out,
            incoming: Incoming::from_body(request.into_body()),
        };
        let inner = self.clone();
        let stop = self.stop.clone();
        self.tasks.spawn(async move {
            stop.run_until_cancelled(Box::pin(inner.serve(from, stream, Origin::Link, caller)))
                .await
        });
        marked(Response::new(body))
    }

    /// Ends those flows of a datacenter that still have no stream after a grace period. A new
    /// stream needs a gateway with a valid certificate. A gateway also tells its agents.
    pub(super) async fn end_lost(&self, from: &str, origin: Origin) {
        let notices = self.agents.end_lost(from, origin != Origin::Link);
        tokio::join!(notices, sleep(REVOCATION_GRACE_PERIOD));
        for served in self
            .flows
            .lock()
            .get(from)
            .into_iter()
            .flat_map(HashMap::values)
        {
            if !served.is_connected.load(Ordering::Relaxed) {
                served.withdrawn.cancel();
            }
        }
    }

    /// Serves a stream that another datacenter opened. `caller`: the node for which the gateway at
    /// the other end of the link vouches.
    pub(super) async fn serve(
        self: Arc<Self>,
        from: String,
        mut stream: TunnelStream,
        origin: Origin,
        caller: Option<String>,
    ) {
        let Ok(Ok(mut first)) = timeout(FIRST_FRAME_TIMEOUT, stream.incoming.next()).await else {
            return tracing::debug!(from, "closed a stream that carries no flow");
        };
        if let (Frame::Open(_, target, _), Origin::Link) = (&mut first, origin) {
            target.is_vouched = caller.is_some_and(|name| name == target.from_node);
        }
        let (Frame::Open(id, _, at) | Frame::Resume(id, at, _)) = &first else {
            return;
        };
        // The first stream of a flow can arrive after a later one, and must not replace that.
        let is_first = matches!(&first, Frame::Open(_, it, _) if !it.early_holders.is_empty());
        if is_first && self.has_flow(&from, *id) {
            return;
        }
        let Some(ReplacementStream { stream, .. }) =
            self.hand_over(&from, *id, self.joining(stream, *at))
        else {
            return;
        };

        // A datacenter without any rights learns nothing about services.
        if !self.exports.may_connect(&from).await {
            let text = format!(
                "{} exports nothing to {from} with the operation {:?}",
                self.views.datacenter(),
                tunnel::CONNECT
            );
            if let Frame::Open(_, target, _) = &first {
                audit::refused(&from, target, Refusal::NotExported, &text);
            }
            self.metrics_of_refused(&from, "")
                .refuse(Refusal::NotExported.as_str(), text.clone());
            return refuse(stream, Refusal::NotExported, text).await;
        }

        self.deliver(&from, (stream, first), origin).await;
    }

    /// A stream whose other end is at this position, and waits for ours.
    fn joining(&self, stream: TunnelStream, at: Position) -> ReplacementStream {
        ReplacementStream {
            stream,
            at,
            announce_as: Some(self.node.clone()),
        }
    }

    fn has_flow(&self, from: &str, id: FlowId) -> bool {
        let flows = self.flows.lock();
        flows.get(from).is_some_and(|flows| flows.contains_key(&id))
    }

    /// Passes a stream to its flow. Returns the stream if there is no such flow.
    fn hand_over(
        &self,
        from: &str,
        id: FlowId,
        joined: ReplacementStream,
    ) -> Option<ReplacementStream> {
        let flows = self.flows.lock();
        let Some(served) = flows.get(from).and_then(|flows| flows.get(&id)) else {
            return Some(joined);
        };
        // If two are waiting already, this one is dropped, and the caller retries.
        let _ = served.arrivals.try_send(Box::new(joined));
        None
    }

    /// Connects to an instance, and runs the flow. `instead_of`: the node that the caller has to avoid
    /// if these attempts fail. With a `deadline`, the stream is returned if no instance accepts by then.
    #[expect(
        clippy::result_large_err,
        reason = "the error gives the stream back, and a box would cost an allocation"
    )]
    async fn start_flow(
        &self,
        from: String,
        id: FlowId,
        target: Target,
        (attempts, instead_of): (Result<Attempts, ConnectError>, Option<String>),
        joined: ReplacementStream,
        deadline: Option<Instant>,
    ) -> Result<(), Unserved> {
        let (arrivals, arriving) = mpsc::channel(2);
        let withdrawn = self.stop.child_token();
        let is_connected = Arc::new(AtomicBool::new(true));
        // Registered before anything is awaited, so that a retry finds the flow.
        let is_at_limit = {
            let mut flows = self.flows.lock();
            let flows = flows.entry(from.clone()).or_default();
            if let Some(served) = flows.get(&id) {
                // A retry of the caller, which came while the exports were read for the first
                // attempt.
                let _ = served.arrivals.try_send(Box::new(joined));
                return Ok(());
            }
            let is_at_limit = flows.len() >= MAX_FLOWS_PER_DATACENTER;
            if !is_at_limit {
                let service = target.service.clone();
                let withdrawn = withdrawn.clone();
                let is_connected = is_connected.clone();
                let served = ServedFlow {
                    caller: target.vouched_node().map(str::to_owned),
                    service,
                    port: PortRule::Registered,
                    basis: None,
                    arrivals,
                    withdrawn,
                    is_connected,
                };
                flows.insert(id, served);
            }
            is_at_limit
        };

        let displaced = CancellationToken::new();
        let opened = match attempts {
            _ if is_at_limit => {
                let text = format!(
                    "{from} has reached its limit of {MAX_FLOWS_PER_DATACENTER} connections"
                );
                Err(ConnectError::new(Refusal::Limit, text))
            }
            Ok(attempts) => {
                let connect =
                    Box::pin(self.connector.connect(&from, &target, attempts, &displaced));
                let Some(opened) = unless_unreached(deadline, connect).await else {
                    self.remove_flow(&from, id);
                    return Err((joined.stream, Frame::Open(id, target, joined.at)));
                };
                opened
            }
            Err(error) => Err(error),
        };
        match opened {
            Ok(InstanceConnection {
                socket,
                port,
                basis,
                instance: chosen,
                _reservation,
            }) => {
                let address = |found: std::io::Result<SocketAddr>| {
                    found.map(|a| a.to_string()).unwrap_or_default()
                };
                let (instance, seen_as) = match &socket {
                    Instance::Tcp(socket) => {
                        (address(socket.peer_addr()), address(socket.local_addr()))
                    }
                    Instance::Udp(it) => (it.instance.to_string(), address(it.socket.local_addr())),
                };
                let node = &target.from_node;
                let service = &target.service;
                tracing::debug!(from, node, service, instance, seen_as, "flow started");
                audit::connected(&from, &target, &instance);
                let metrics = self.metrics_of(&from, service);
                if let Some(served) = self
                    .flows
                    .lock()
                    .get_mut(&from)
                    .and_then(|flows| flows.get_mut(&id))
                {
                    served.port = port;
                    served.basis = Some(basis);
                }
                metrics.begin();
                let ended = match socket {
                    Instance::Tcp(socket) => {
                        let task = FlowTask {
                            flow: Flow::new(INITIAL_RECEIVE_WINDOW),
                            streams: Arrivals::new(arriving),
                            accepted: true,
                            started: Instant::now(),
                            withdrawn,
                            is_connected,
                            budget: self.budgets.for_datacenter(&from),
                        };
                        let receipt = self.receipt(&from, id, &target, node_of(&chosen));
                        self.run(task, socket, joined, receipt, &metrics).await
                    }
                    Instance::Udp(socket) => {
                        joined
                            .stream
                            .accept(None, self.node.clone(), Position::default());
                        let is_gone = || self.connector.is_gone(&from, &target, &chosen);
                        let exchange = datagrams::exchange(
                            joined.stream,
                            Local::Service(socket),
                            &metrics,
                            is_gone,
                        );
                        tokio::select! {
                            ended = exchange => ended,
                            () = withdrawn.cancelled() => Outcome::Withdrawn,
                            () = displaced.cancelled() => Outcome::Regular,
                        }
                    }
                };
                tracing::debug!(from, node, service, instance, seen_as, ?ended, "flow ended");
                metrics.end(&ended);
                self.remove_flow(&from, id);
            }
            Err(ConnectError { refusal, text, .. }) => {
                tracing::debug!(
                    from,
                    node = target.from_node,
                    service = target.service,
                    text,
                    "refused a flow"
                );
                audit::refused(&from, &target, refusal, &text);
                if !is_at_limit {
                    self.remove_flow(&from, id);
                }
                self.metrics_of_refused(&from, &target.service)
                    .refuse(refusal.as_str(), text.clone());
                if let (Some(node), Refusal::NoInstance(_)) = (instead_of, refusal) {
                    joined.stream.send_now(&Frame::Holder(node));
                }
                refuse(joined.stream, refusal, text).await;
            }
        }
        Ok(())
    }

    /// Decides whether this node takes the early bytes of a flow that it has connected to an instance
    /// on `instance_node`.
    fn receipt(&self, from: &str, id: FlowId, target: &Target, instance_node: &str) -> Receipt {
        let is_named = target.early_holders.iter().any(|node| self.is_own(node));
        let takes_early_bytes = is_named && self.early_bytes.lock().take(Instant::now(), from, id);

        let mut gateways = Vec::new();
        if self.is_gateway.load(Ordering::Relaxed) && !self.is_own(instance_node) {
            gateways.push(self.node.clone());
            gateways.extend(self.agents.siblings());
            while gateways.iter().map(String::len).sum::<usize>() > MAX_GATEWAY_NAMES_BYTES {
                gateways.pop();
            }
        }
        Receipt {
            takes_early_bytes,
            gateways,
        }
    }

    /// Accepts a TCP flow on its first stream, and runs it.
    async fn run(
        &self,
        mut task: FlowTask<Arrivals>,
        socket: TcpStream,
        joined: ReplacementStream,
        receipt: Receipt,
        metrics: &Metrics,
    ) -> Outcome {
        let ReplacementStream { mut stream, at, .. } = joined;
        if let Err(error) = task.flow.connected(at) {
            return Outcome::Lost(error.to_string());
        }
        if receipt.takes_early_bytes {
            stream.incoming.take_early_frames();
        }
        stream.accept(Some(receipt), self.node.clone(), task.flow.position());
        task.run(socket, stream, metrics).await
    }

    fn remove_flow(&self, from: &str, id: FlowId) {
        let mut flows = self.flows.lock();
        if let Some(entry) = flows.get_mut(from) {
            entry.remove(&id);
            if entry.is_empty() {
                flows.remove(from);
            }
        }
    }

    fn metrics_of(&self, from: &str, service: &str) -> Arc<Metrics> {
        let mut metrics = self.metrics.lock();
        if metrics.len() >= MAX_FLOWS_PER_DATACENTER {
            metrics.retain(|_, entry| Arc::strong_count(entry) > 1);
        }
        let service = service.to_lowercase();
        let new = || {
            Arc::new(Metrics::new(
                Side::Service,
                &Host::new(from, Kind::Service, &service),
            ))
        };
        metrics
            .entry((from.to_owned(), service.clone()))
            .or_insert_with(new)
            .clone()
    }

    /// Metrics for a refused flow. Its service is named only if there were flows to it before:
    /// callers can make up names, which must not create metrics.
    fn metrics_of_refused(&self, from: &str, service: &str) -> Arc<Metrics> {
        let known = self
            .metrics
            .lock()
            .get(&(from.to_owned(), service.to_lowercase()))
            .cloned();
        known.unwrap_or_else(|| self.metrics_of(from, ""))
    }

    fn is_own(&self, node: &str) -> bool {
        node.eq_ignore_ascii_case(&self.node)
    }

    /// Whether any flow ends here.
    pub(super) fn has_flows(&self) -> bool {
        self.flows.lock().values().any(|flows| !flows.is_empty())
    }

    /// Ends flows to services that are no longer exported, and metrics that nothing uses.
    async fn enforce_exports(self: Arc<Self>) {
        let mut tick = interval(EXPORTS_MAX_AGE);
        while self.stop.run_until_cancelled(tick.tick()).await.is_some() {
            self.metrics
                .lock()
                .retain(|_, it| Arc::strong_count(it) > 1 || !it.end_if_idle(METRICS_IDLE_TIME));
            self.early_bytes.lock().expire(Instant::now());
            // This keeps the view open while the gateway is idle, as a standby's usually is.
            if self.is_gateway.load(Ordering::Relaxed) {
                self.views.is_isolated();
            }
            let datacenters: Vec<String> = self.flows.lock().keys().cloned().collect();
            self.exports.evict(&datacenters);
            self.exports.review_outage().await;
            for from in datacenters {
                // Without an answer from the servers, allowed flows continue.
                let Ok(exports) = self.exports.get(&from, EXPORTS_MAX_AGE / 2).await else {
                    continue;
                };
                for served in self
                    .flows
                    .lock()
                    .get(&from)
                    .into_iter()
                    .flat_map(HashMap::values)
                {
                    let exports = exports.of_node(served.caller.as_deref());
                    let has_lost_network = matches!(served.basis, Some(Basis::Network(ip)) if !in_networks(&exports.networks(&served.service), ip));
                    if has_lost_network || !served.port.is_allowed(&exports, &served.service) {
                        served.withdrawn.cancel();
                    }
                }
            }
        }
    }
}

/// The result of connecting. With a deadline, it is `None` if no instance has accepted by then.
async fn unless_unreached(
    deadline: Option<Instant>,
    connect: impl Future<Output = Result<InstanceConnection, ConnectError>>,
) -> Option<Result<InstanceConnection, ConnectError>> {
    let Some(deadline) = deadline else {
        return Some(connect.await);
    };
    match timeout_at(deadline, connect).await.ok()? {
        Err(error) if matches!(error.refusal, Refusal::NoInstance(_)) => None,
        result => Some(result),
    }
}

/// Sends the reason of a refusal, and waits briefly until the other end has closed.
async fn refuse(mut stream: TunnelStream, refusal: Refusal, text: String) {
    stream.send_now(&Frame::Refuse(refusal, text));
    drop(stream.out);
    let _ = timeout(FIRST_FRAME_TIMEOUT, async move {
        while stream.incoming.next().await.is_ok() {}
    })
    .await;
}

/// Streams opened by the other end.
struct Arrivals(Arc<tokio::sync::Mutex<mpsc::Receiver<Box<ReplacementStream>>>>);

impl Arrivals {
    fn new(arriving: mpsc::Receiver<Box<ReplacementStream>>) -> Self {
        Self(Arc::new(tokio::sync::Mutex::new(arriving)))
    }
}

impl StreamSource for Arrivals {
    fn next(&mut self, _at: Position, _accepted: bool, _used: &mut LastUse) -> NextStream {
        let arriving = self.0.clone();
        Box::pin(async move {
            match arriving.lock().await.recv().await {
                Some(joined) => Ok(*joined),
                // The flow was withdrawn, which its token reports.
                None => std::future::pending().await,
            }
        })
    }

    fn is_passive(&self) -> bool {
        true
    }
}
