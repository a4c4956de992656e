//! The service's end of a flow: accepts flows from other datacenters, as far as `exports` allow it.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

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

use super::super::destination::{Basis, in_networks};
use super::super::flow::Flow;
use super::super::frame::{FlowId, Frame, Position, Refusal, Target};
use super::super::host::{Host, Kind};
use super::super::instances::healthy;
use super::INITIAL_RECEIVE_WINDOW;
use super::connector::{Connector, Instance, InstanceConnection, PortRule, RegisteredService};
use super::datagrams::{self, Local};
use super::dial_queue::LastUse;
use super::exports::{EXPORTS_MAX_AGE, Exports};
use super::flow_task::{Channels, FlowTask, NextChannel, ReplacementChannel, set_socket_options};
use super::memory_budget::Budgets;
use super::metrics::{Metrics, Side};
use super::outcome::Outcome;
use super::registered_agents::FlowAgents;
use super::tunnel_stream::{Incoming, TunnelStream, outgoing};
use crate::views::Views;

/// Timeout for the first frame of a channel.
const FIRST_FRAME_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for the view from which the agent for a flow is chosen.
const VIEW_TIMEOUT: Duration = Duration::from_millis(500);
/// Time for flows to find another channel after their gateway's certificate was revoked.
const REVOCATION_GRACE_PERIOD: Duration = Duration::from_secs(2);
/// Time after a start in which agents may register.
const REGISTRATION_GRACE_PERIOD: Duration = Duration::from_secs(30);
/// Maximum number of concurrent flows from one datacenter, to all services together.
const MAX_FLOWS_PER_DATACENTER: usize = 20_000;

/// A flow from another datacenter that ends here.
struct ServedFlow {
    service: String,
    /// The rule that allows its port.
    port: PortRule,
    /// Why its address is allowed; `None`: it is not connected yet.
    basis: Option<Basis>,
    /// Boxed, since a queue allocates room for 32 items at once.
    arrivals: mpsc::Sender<Box<ReplacementChannel>>,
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
}

/// Accepts flows from other datacenters for services of this one.
pub(super) struct FlowServer {
    pub(super) node: String,
    views: Views,
    members: watch::Receiver<Members>,
    pub(super) exports: Arc<Exports>,
    connector: Connector,
    /// At a gateway: the registered agents.
    agents: FlowAgents,
    /// By calling datacenter, so that no other one can resume them.
    flows: Mutex<BTreeMap<String, HashMap<FlowId, ServedFlow>>>,
    metrics: Mutex<BTreeMap<(String, String), Arc<Metrics>>>,
    budgets: Budgets,
    started: Instant,
    pub(super) tasks: Tasks,
    pub(super) stop: CancellationToken,
}

/// Accepts flows from other datacenters. Cheap to clone.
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
        } = parts;
        let exports = Arc::new(Exports::new(servers));
        let services = Self(Arc::new(FlowServer {
            connector: Connector::new(
                node.clone(),
                views.clone(),
                exports.clone(),
                members.clone(),
                registered,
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
    pub(super) fn counted(&self) -> Vec<(String, String)> {
        self.0.metrics.lock().keys().cloned().collect()
    }

    /// Channel for the streams that a gateway in this process accepted: see [`tunnel`].
    pub fn channel(&self) -> Channel {
        let inner = self.0.clone();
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

        let (out, body) = outgoing();
        let tunnel_stream = TunnelStream {
            out,
            incoming: Incoming::from_body(request.into_body()),
        };
        let inner = self.clone();
        let stop = self.stop.clone();
        self.tasks.spawn(async move {
            stop.run_until_cancelled(Box::pin(inner.serve(from, tunnel_stream)))
                .await
        });
        Response::new(body)
    }

    /// Ends those flows of a datacenter that still have no channel after a grace period. A new
    /// channel needs a gateway with a valid certificate.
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

    /// Serves a stream that another datacenter opened.
    pub(super) async fn serve(self: Arc<Self>, from: String, mut tunnel_stream: TunnelStream) {
        let Ok(Ok(first)) = timeout(FIRST_FRAME_TIMEOUT, tunnel_stream.incoming.next()).await
        else {
            return tracing::debug!(from, "closed a stream that carries no flow");
        };
        let (Frame::Open(id, _, at) | Frame::Resume(id, at, _)) = &first else {
            return;
        };
        let announce_as = Some(self.node.clone());
        let Some(ReplacementChannel {
            tunnel_stream,
            at,
            announce_as,
        }) = self.hand_over(
            &from,
            *id,
            ReplacementChannel {
                tunnel_stream,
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
            self.metrics_of_refused(&from, "")
                .refuse(Refusal::NotExported.as_str(), text.clone());
            return refuse(tunnel_stream, Refusal::NotExported, text).await;
        }

        let node = match &first {
            Frame::Open(_, target, _) => self
                .agents
                .choose_agent(Box::pin(self.nodes_of(&from, target)).await),
            Frame::Resume(_, _, holder) => Some(holder.clone()),
            _ => None,
        };
        let (tunnel_stream, first) =
            match node.filter(|node| !node.eq_ignore_ascii_case(&self.node)) {
                None => (tunnel_stream, first),
                Some(node) => match self
                    .agents
                    .pass_on(&node, &from, tunnel_stream, first)
                    .await
                {
                    Ok(()) => return,
                    Err(back) => back,
                },
            };

        match first {
            Frame::Open(id, target, _) => {
                self.start_flow(
                    from,
                    id,
                    target,
                    ReplacementChannel {
                        tunnel_stream,
                        at,
                        announce_as,
                    },
                )
                .await
            }
            // The agent has not registered with this gateway yet. The caller retries.
            Frame::Resume(_, _, holder)
                if !holder.eq_ignore_ascii_case(&self.node) && self.is_expected(&holder) => {}
            _ => {
                let text = "the flow has ended, or its process was restarted";
                refuse(tunnel_stream, Refusal::Unknown, text.to_owned()).await;
            }
        }
    }

    /// Whether the agent of this node may register soon. For a node that never did, the answer must
    /// not reveal whether it exists.
    fn is_expected(&self, node: &str) -> bool {
        self.is_alive(node)
            && (self.agents.was_registered(node)
                || self.started.elapsed() < REGISTRATION_GRACE_PERIOD)
    }

    /// Whether gossip lists a live node of this name.
    fn is_alive(&self, node: &str) -> bool {
        self.members
            .borrow()
            .iter()
            .any(|m| m.is_alive() && m.name.eq_ignore_ascii_case(node))
    }

    /// Nodes where the flow may end. The first flow to a service waits for its view, since some
    /// addresses are only allowed for the agent beside the instance.
    async fn nodes_of(&self, from: &str, target: &Target) -> Vec<String> {
        if !target.node.is_empty() {
            return vec![target.node.clone()];
        }
        let here = self.views.datacenter();
        let name = target.service.to_lowercase();
        let is_cold = self.views.peek_service(here, &name).is_none();
        if is_cold
            && self
                .exports
                .grants(from, EXPORTS_MAX_AGE)
                .await
                .is_ok_and(|grants| grants.allow(&name))
        {
            // If this fails, the attempt to connect reports why.
            let _ = self
                .views
                .live_service(here, &name, (Instant::now() + VIEW_TIMEOUT).into_std())
                .await;
        }

        let view = self.views.peek_service(here, &name);
        let view = view.as_deref().into_iter();
        view.flat_map(healthy)
            .filter_map(|i| i.node.as_ref())
            .map(|node| node.name.clone())
            .collect()
    }

    /// Passes a channel to its flow. Returns the channel if there is no such flow.
    fn hand_over(
        &self,
        from: &str,
        id: FlowId,
        joined: ReplacementChannel,
    ) -> Option<ReplacementChannel> {
        let flows = self.flows.lock();
        let Some(served) = flows.get(from).and_then(|flows| flows.get(&id)) else {
            return Some(joined);
        };
        // If two are waiting already, this one is dropped, and the caller retries.
        let _ = served.arrivals.try_send(Box::new(joined));
        None
    }

    async fn start_flow(
        self: Arc<Self>,
        from: String,
        id: FlowId,
        target: Target,
        joined: ReplacementChannel,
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

        let opened = match is_at_limit {
            true => Err((
                Refusal::Limit,
                format!("{from} has reached its limit of {MAX_FLOWS_PER_DATACENTER} connections"),
            )),
            false => Box::pin(self.connector.connect(&from, &target)).await,
        };
        match opened {
            Ok(InstanceConnection {
                socket,
                port,
                basis,
                _quotas,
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
                        let channels = Arrivals::new(arriving);
                        self.run(
                            &from,
                            socket,
                            joined,
                            channels,
                            (withdrawn, is_connected),
                            &metrics,
                        )
                        .await
                    }
                    Instance::Udp(socket) => {
                        joined
                            .tunnel_stream
                            .accept(self.node.clone(), Position::default());
                        let exchange = datagrams::exchange(
                            joined.tunnel_stream,
                            Local::Service(socket),
                            &metrics,
                        );
                        withdrawn
                            .run_until_cancelled(exchange)
                            .await
                            .unwrap_or(Outcome::Withdrawn)
                    }
                };
                tracing::debug!(from, node, service, instance, seen_as, ?ended, "flow ended");
                metrics.end(&ended);
                self.remove_flow(&from, id);
            }
            Err((refusal, text)) => {
                tracing::debug!(
                    from,
                    node = target.from_node,
                    service = target.service,
                    text,
                    "refused a flow"
                );
                if !is_at_limit {
                    self.remove_flow(&from, id);
                }
                self.metrics_of_refused(&from, &target.service)
                    .refuse(refusal.as_str(), text.clone());
                refuse(joined.tunnel_stream, refusal, text).await;
            }
        }
    }

    async fn run(
        &self,
        from: &str,
        socket: TcpStream,
        joined: ReplacementChannel,
        channels: Arrivals,
        (withdrawn, is_connected): (CancellationToken, Arc<AtomicBool>),
        metrics: &Metrics,
    ) -> Outcome {
        set_socket_options(&socket);
        let mut flow = Flow::new(INITIAL_RECEIVE_WINDOW);
        if let Err(error) = flow.connected(joined.at) {
            return Outcome::Lost(error.to_string());
        }
        joined
            .tunnel_stream
            .accept(self.node.clone(), flow.position());
        let budget = self.budgets.for_datacenter(from);
        FlowTask {
            flow,
            channels,
            accepted: true,
            withdrawn,
            is_connected,
            budget,
        }
        .run(socket, joined.tunnel_stream, metrics)
        .await
    }

    fn remove_flow(&self, from: &str, id: FlowId) {
        let mut flows = self.flows.lock();
        if let Some(of) = flows.get_mut(from) {
            of.remove(&id);
            if of.is_empty() {
                flows.remove(from);
            }
        }
    }

    fn metrics_of(&self, from: &str, service: &str) -> Arc<Metrics> {
        let mut metrics = self.metrics.lock();
        if metrics.len() >= MAX_FLOWS_PER_DATACENTER {
            metrics.retain(|_, of| Arc::strong_count(of) > 1);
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

    /// Ends flows to services that are no longer exported.
    async fn enforce_exports(self: Arc<Self>) {
        let mut tick = interval(EXPORTS_MAX_AGE);
        while self.stop.run_until_cancelled(tick.tick()).await.is_some() {
            let datacenters: Vec<String> = self.flows.lock().keys().cloned().collect();
            self.exports.evict(&datacenters);
            for from in datacenters {
                // Without an answer from the servers, allowed flows continue.
                let Ok(grants) = self.exports.grants(&from, EXPORTS_MAX_AGE / 2).await else {
                    continue;
                };
                for served in self
                    .flows
                    .lock()
                    .get(&from)
                    .into_iter()
                    .flat_map(HashMap::values)
                {
                    let has_lost_network = matches!(served.basis, Some(Basis::Network(ip)) if !in_networks(&grants.networks(&served.service), ip));
                    if has_lost_network || !served.port.is_allowed(&grants, &served.service) {
                        served.withdrawn.cancel();
                    }
                }
            }
        }
    }
}

/// Sends the reason of a refusal, and waits briefly until the other end has closed.
async fn refuse(mut tunnel_stream: TunnelStream, refusal: Refusal, text: String) {
    tunnel_stream.send_now(&Frame::Refuse(refusal, text));
    drop(tunnel_stream.out);
    let _ = timeout(FIRST_FRAME_TIMEOUT, async move {
        while tunnel_stream.incoming.next().await.is_ok() {}
    })
    .await;
}

/// Channels opened by the other end.
struct Arrivals(Arc<tokio::sync::Mutex<mpsc::Receiver<Box<ReplacementChannel>>>>);

impl Arrivals {
    fn new(arriving: mpsc::Receiver<Box<ReplacementChannel>>) -> Self {
        Self(Arc::new(tokio::sync::Mutex::new(arriving)))
    }
}

impl Channels for Arrivals {
    fn next(&mut self, _at: Position, _accepted: bool, _used: &mut LastUse) -> NextChannel {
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
