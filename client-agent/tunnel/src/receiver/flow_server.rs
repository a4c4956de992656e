//! The service's end of a flow: accepts flows from other datacenters, as far as `exports` allow it.
#![allow(clippy::disallowed_methods, reason = "reads the clock")]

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
use tokio::time::{Instant, interval, sleep, timeout};
use tokio_util::future::FutureExt;
use tokio_util::sync::CancellationToken;

use super::connector::{
    Attempts, ConnectError, Connector, Instance, InstanceConnection, PortRule, RegisteredService,
};
use super::destination::{Basis, in_networks};
use super::exports_cache::{EXPORTS_MAX_AGE, ExportsCache};
use crate::audit;
use crate::carrier::INITIAL_RECEIVE_WINDOW;
use crate::carrier::datagrams::{self, Local};
use crate::carrier::flow_task::{
    FlowTask, NextStream, ReplacementStream, StreamSource, set_socket_options,
};
use crate::carrier::limits::FileBudget;
use crate::carrier::memory_budget::Budgets;
use crate::carrier::metrics::{Metrics, Side};
use crate::carrier::outcome::Outcome;
use crate::carrier::recency::LastUse;
use crate::carrier::stream::{Incoming, TunnelStream, outgoing};
use crate::flow::Flow;
use crate::frame::{FlowId, Frame, Position, Refusal, Target};
use crate::gateway::registered_agents::FlowAgents;
use crate::host::{Host, Kind};

/// Timeout for the first frame of a stream.
const FIRST_FRAME_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for flows to find another stream after their gateway's certificate was revoked.
const REVOCATION_GRACE_PERIOD: Duration = Duration::from_secs(2);
/// Time after a start in which agents may still register, and the servers may still be found.
const REGISTRATION_GRACE_PERIOD: Duration = Duration::from_secs(30);
/// Maximum number of concurrent flows from one datacenter, to all services together.
const MAX_FLOWS_PER_DATACENTER: usize = 20_000;

const ISOLATED: http::HeaderName = http::HeaderName::from_static(tunnel::ISOLATED);

/// The sender of a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    /// Another datacenter, so this gateway chooses the node.
    Link,
    /// A gateway of this datacenter, which has chosen this node.
    Gateway,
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
    metrics: Mutex<BTreeMap<(String, String), Arc<Metrics>>>,
    budgets: Budgets,
    started: Instant,
    is_gateway: AtomicBool,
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
/// exports, running flows continue and new ones are not accepted.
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

    /// The implementation.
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
            async move { Ok(inner.handle_request(request)) }
        })
    }
}

impl FlowServer {
    fn handle_request(self: &Arc<Self>, request: Request) -> Response {
        match request.uri().path() {
            tunnel::ATTACH => return self.agents.attach(&request, &self.members.borrow().clone()),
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
            let ended =
                async move { tokio::join!(inner.agents.end_lost(&from), inner.end_lost(&from)) };
            self.tasks
                .spawn(ended.with_cancellation_token_owned(self.stop.clone()));
            return Response::default();
        }

        let is_isolated = self.views.is_isolated();
        let marked = |mut response: Response| {
            let mark = is_isolated.then(|| http::HeaderValue::from_static("1"));
            response
                .headers_mut()
                .extend(mark.map(|mark| (ISOLATED, mark)));
            response
        };
        if is_isolated && request.headers().contains_key(tunnel::HAS_ALTERNATIVE) {
            let text = format!(
                "the gateway {} reaches no leader of its datacenter",
                self.node
            );
            return marked(Reason::Unreachable.status(text).into_http());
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
    /// stream needs a gateway with a valid certificate.
    pub(super) async fn end_lost(&self, from: &str) {
        sleep(REVOCATION_GRACE_PERIOD).await;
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
        let announce_as = Some(self.node.clone());
        let Some(ReplacementStream {
            stream,
            at,
            announce_as,
        }) = self.hand_over(
            &from,
            *id,
            ReplacementStream {
                stream,
                at: *at,
                announce_as,
            },
        )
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

        let mut attempts = None;
        let node = match &first {
            Frame::Open(_, target, _)
                if origin == Origin::Link && Box::pin(self.names_agent(&from, target)).await =>
            {
                Some(target.node.clone())
            }
            Frame::Open(_, target, _) => {
                let prepared =
                    attempts.insert(Box::pin(self.connector.prepare(&from, target)).await);
                match prepared
                    .as_ref()
                    .map(|attempts| attempts.candidates.first())
                {
                    // The caller retries when the stream ends without an answer.
                    Err(error) if error.is_transient && self.is_starting() => return,
                    Ok(Some(chosen)) if origin == Origin::Link => {
                        if chosen.has_agent() && !self.is_own(chosen.node()) {
                            self.agents.wait_for(chosen.node()).await;
                        }
                        Some(chosen.node().to_owned())
                    }
                    _ => None,
                }
            }
            Frame::Resume(_, _, holder) => Some(holder.clone()),
            _ => None,
        };
        let (stream, first) = match node.filter(|node| !self.is_own(node)) {
            None => (stream, first),
            Some(node) => match self.agents.pass_on(&node, &from, stream, first).await {
                Ok(()) => return,
                Err(back) => back,
            },
        };

        match first {
            Frame::Open(id, target, _) => {
                let mut attempts = match attempts {
                    Some(attempts) => attempts,
                    // The agent of the named node has not fetched the stream.
                    None => Box::pin(self.connector.prepare(&from, &target)).await,
                };
                let instead_of = attempts
                    .as_mut()
                    .ok()
                    .and_then(|attempts| self.keep_own_part(attempts, origin));
                let joined = ReplacementStream {
                    stream,
                    at,
                    announce_as,
                };
                self.start_flow(from, id, target, (attempts, instead_of), joined)
                    .await;
            }
            // The agent has not registered with this gateway yet. The caller retries.
            Frame::Resume(_, _, holder) if !self.is_own(&holder) && self.is_expected(&holder) => {}
            _ => {
                let text = "the flow has ended, or its process was restarted";
                refuse(stream, Refusal::Unknown, text.to_owned()).await;
            }
        }
    }

    /// Whether a flow names another node whose agent is registered. That agent checks the flow with
    /// its own view of the service, so this gateway needs none.
    async fn names_agent(&self, from: &str, target: &Target) -> bool {
        let node = &target.node;
        if node.is_empty() || self.is_own(node) {
            return false;
        }
        // The wait shows that the node exists, so it is only for services that are exported.
        if !self.agents.is_registered(node) && self.is_alive(node) {
            let exports = self.exports.get(from, EXPORTS_MAX_AGE).await;
            if exports.is_ok_and(|exports| exports.allow(&target.service.to_lowercase())) {
                self.agents.wait_for(node).await;
            }
        }
        self.agents.is_registered(node)
    }

    /// Leaves the instances that other agents should connect to out of the attempts of this node.
    /// If there are any, returns the node that the caller has to avoid in order to get to them.
    fn keep_own_part(&self, attempts: &mut Attempts, origin: Origin) -> Option<String> {
        let candidates = &mut attempts.candidates;
        let all = candidates.len();
        let node = match origin {
            Origin::Link => candidates.first()?.node().to_owned(),
            // If the gateway's view differs from this one, this agent connects to another node.
            Origin::Gateway => candidates
                .iter()
                .map(|one| one.node())
                .find(|node| self.is_own(node))?
                .to_owned(),
        };
        candidates.retain(|one| {
            one.node() == node || origin == Origin::Link && !self.agents.is_registered(one.node())
        });
        (candidates.len() < all).then_some(node)
    }

    fn is_own(&self, node: &str) -> bool {
        node.eq_ignore_ascii_case(&self.node)
    }

    /// Whether this process may not have met the other nodes of its datacenter yet.
    fn is_starting(&self) -> bool {
        self.started.elapsed() < REGISTRATION_GRACE_PERIOD
    }

    /// Whether the agent of this node may register soon. For a node that never did, the answer must
    /// not reveal whether it exists.
    fn is_expected(&self, node: &str) -> bool {
        match self.agents.was_registered(node) {
            true => self.is_alive(node),
            false => self.is_starting(),
        }
    }

    /// Whether gossip lists a live node of this name.
    fn is_alive(&self, node: &str) -> bool {
        self.members
            .borrow()
            .iter()
            .any(|m| m.is_alive() && m.name.eq_ignore_ascii_case(node))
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

    /// `instead_of`: the node that the caller has to avoid if these attempts fail.
    async fn start_flow(
        self: Arc<Self>,
        from: String,
        id: FlowId,
        target: Target,
        (attempts, instead_of): (Result<Attempts, ConnectError>, Option<String>),
        joined: ReplacementStream,
    ) {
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
                return;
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
                Box::pin(self.connector.connect(&from, &target, attempts, &displaced)).await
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
                    Instance::Udp(socket) => {
                        (address(socket.peer_addr()), address(socket.local_addr()))
                    }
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
                        let streams = Arrivals::new(arriving);
                        self.run(
                            &from,
                            socket,
                            joined,
                            streams,
                            (withdrawn, is_connected),
                            &metrics,
                        )
                        .await
                    }
                    Instance::Udp(socket) => {
                        joined.stream.accept(self.node.clone(), Position::default());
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
                if let Some(node) = instead_of.filter(|_| refusal == Refusal::NoInstance) {
                    joined.stream.send_now(&Frame::Holder(node));
                }
                refuse(joined.stream, refusal, text).await;
            }
        }
    }

    async fn run(
        &self,
        from: &str,
        socket: TcpStream,
        joined: ReplacementStream,
        streams: Arrivals,
        (withdrawn, is_connected): (CancellationToken, Arc<AtomicBool>),
        metrics: &Metrics,
    ) -> Outcome {
        set_socket_options(&socket);
        let mut flow = Flow::new(INITIAL_RECEIVE_WINDOW);
        if let Err(error) = flow.connected(joined.at) {
            return Outcome::Lost(error.to_string());
        }
        joined.stream.accept(self.node.clone(), flow.position());
        let budget = self.budgets.for_datacenter(from);
        FlowTask {
            flow,
            streams,
            accepted: true,
            started: Instant::now(),
            withdrawn,
            is_connected,
            budget,
        }
        .run(socket, joined.stream, metrics)
        .await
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

    /// Whether any flow ends here.
    pub(super) fn has_flows(&self) -> bool {
        self.flows.lock().values().any(|flows| !flows.is_empty())
    }

    /// Ends flows to services that are no longer exported.
    async fn enforce_exports(self: Arc<Self>) {
        let mut tick = interval(EXPORTS_MAX_AGE);
        while self.stop.run_until_cancelled(tick.tick()).await.is_some() {
            // This keeps the view open while the gateway is idle, as a standby's usually is.
            if self.is_gateway.load(Ordering::Relaxed) {
                self.views.is_isolated();
            }
            let datacenters: Vec<String> = self.flows.lock().keys().cloned().collect();
            self.exports.evict(&datacenters);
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
