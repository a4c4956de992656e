//! Accepts connections of programs at virtual addresses and carries them to the other datacenter.
#![allow(
    clippy::disallowed_methods,
    reason = "reads the clock and draws random numbers"
)]

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use causeway_proto::channel::Channel;
use socket2::TcpKeepalive;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::dial::{Dial, Path};
use super::entrance::Entrance;
use super::holders::{Drawn, draw};
use super::{ACCEPT_RETRY_DELAY, Inner, MAX_FLOWS, MAX_FLOWS_PER_HOST};
use crate::carrier::INITIAL_RECEIVE_WINDOW;
use crate::carrier::flow_task::{FlowTask, OPEN_TIMEOUT};
use crate::carrier::limits::FileUse;
use crate::carrier::metrics::Metrics;
use crate::carrier::program::{reset, set_socket_options};
use crate::carrier::stream::TunnelStream;
use crate::flow::Flow;
use crate::frame::{FlowId, Frame, Miss, Refusal, Target};
use crate::host::{Host, Kind};

/// Minimum time between two waits for the rules.
const MIN_RULES_INTERVAL: Duration = Duration::from_millis(50);
/// Finds programs on other machines that have gone without a word.
const PROGRAM_KEEPALIVE: TcpKeepalive = TcpKeepalive::new().with_time(Duration::from_secs(60));

/// Accepts the connections of one listener.
pub(super) struct AcceptLoop {
    pub(super) inner: Arc<Inner>,
    pub(super) host: Arc<Host>,
    pub(super) port: u16,
    pub(super) path: Arc<Path>,
    pub(super) metrics: Arc<Metrics>,
}

impl AcceptLoop {
    pub(super) async fn run(self, listener: TcpListener) {
        let this = Arc::new(self);
        loop {
            match causeway_rpc::serve::accept(&listener).await {
                Ok((socket, _)) => this.clone().spawn_flow(socket),
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection to another datacenter");
                    sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    }

    /// Carries a connection unless the limits are reached.
    pub(super) fn spawn_flow(self: Arc<Self>, socket: TcpStream) {
        set_socket_options(&socket, &PROGRAM_KEEPALIVE);
        let Some(place) =
            self.inner
                .flows
                .try_reserve(self.host.clone(), 1, MAX_FLOWS_PER_HOST, MAX_FLOWS)
        else {
            let text = format!(
                "this agent carries {MAX_FLOWS_PER_HOST} connections to it, or {MAX_FLOWS} in all"
            );
            self.metrics.refuse("limit", text);
            return reset(socket);
        };
        let file = match self.inner.parts.files.reserve(FileUse::Outgoing) {
            Ok(file) => file,
            Err(error) => {
                self.metrics.refuse("limit", error.to_string());
                return reset(socket);
            }
        };
        let tasks = self.inner.tasks.clone();
        tasks.spawn(async move {
            self.run_flow(socket).await;
            drop((place, file));
        });
    }

    /// Waits until the agent knows its rules. Nodes have none.
    async fn wait_for_rules(&self) {
        let resolver = &self.inner.parts.resolver;
        let mut next = Instant::now();
        while self.host.kind == Kind::Service && resolver.awaits_rules() {
            sleep_until(next).await;
            next = Instant::now() + MIN_RULES_INTERVAL;
            resolver.wait_for_rules().await;
        }
    }

    /// The target of a new flow, and the gateway for it. `None`: refused and counted. The wait for
    /// the rules is part of the time that the flow has from `started` on.
    pub(super) async fn target(
        &self,
        program: Option<SocketAddr>,
        udp: bool,
        started: Instant,
    ) -> Option<(Channel, Target)> {
        let parts = &self.inner.parts;
        let host = &self.host;
        // Without the rules there is no destination, and its error says so.
        let known = timeout_at(started + OPEN_TIMEOUT, self.wait_for_rules());
        self.inner.stop.run_until_cancelled(known).await;
        let target = match self.inner.destination(host, self.port, udp) {
            Some(Ok(destination)) => destination,
            Some(Err(error)) => {
                self.metrics.refuse(
                    Refusal::NoInstance(Miss::Untried).as_str(),
                    error.to_string(),
                );
                return None;
            }
            None => {
                self.metrics.refuse(
                    "not-exported",
                    format!("port {} is not exported any more", self.port),
                );
                return None;
            }
        };
        let Some(channel) = (parts.gateways)().into_iter().next() else {
            self.metrics.refuse(
                "no-gateway",
                "this datacenter has no gateway that answers".to_owned(),
            );
            return None;
        };
        let target = Target {
            from_port: program.map_or(0, |addr| u32::from(addr.port())),
            ..target
        };
        Some((channel, target))
    }

    /// The node at which a new flow will probably end, if this agent knows the instances.
    fn draw_node(&self, target: &Target) -> Option<Drawn> {
        let selected = {
            let state = self.inner.state.lock();
            state.hosts.get(&*self.host)?.selected.clone()
        };
        let evaluated = selected.and_then(|selected| selected.evaluated());
        let instances = evaluated
            .as_ref()
            .map_or(&[][..], |evaluated| &evaluated.drawable);
        draw(instances, target, &mut rand::rng())
    }

    async fn run_flow(&self, socket: TcpStream) {
        let parts = &self.inner.parts;
        let host = &self.host;
        let program = socket.peer_addr().ok();
        let started = Instant::now();
        let Some((channel, mut target)) = self.target(program, false, started).await else {
            return reset(socket);
        };
        let drawn = self.draw_node(&target);
        let early_holders = self
            .path
            .early_holders(&target.service, drawn.as_ref(), started);
        let expects_agent = drawn.as_ref().is_some_and(|drawn| drawn.has_agent);
        target.drawn_node = drawn.map(|drawn| drawn.node).unwrap_or_default();

        let mut flow = Flow::new(INITIAL_RECEIVE_WINDOW);
        let id = FlowId(rand::random());
        let first_target = Target {
            early_holders: early_holders.clone(),
            ..target.clone()
        };
        let first = Frame::Open(id, first_target, flow.open());
        let stream = TunnelStream::open(&channel, &host.datacenter, &target.service, &first);
        let datacenter = host.datacenter.as_str().into();
        let path = self.path.clone();
        let gateways = parts.gateways.clone();
        let streams = Dial {
            gateways,
            datacenter,
            path,
            id,
            target,
            holder: Arc::default(),
            possible_holders: early_holders,
            expects_agent,
            entrance: Some(Arc::new(Entrance::new(&self.inner, host, self.port))),
            started,
            refused: Vec::new(),
        };
        self.metrics.begin();

        let program = program.map(|addr| addr.to_string()).unwrap_or_default();
        tracing::debug!(%host, port = self.port, program, "flow started");
        let withdrawn = self.inner.stop.child_token();
        let end = FlowTask {
            flow,
            streams,
            accepted: false,
            started,
            withdrawn,
            is_connected: Arc::default(),
            budget: self.inner.budgets.for_datacenter(&host.datacenter),
        };
        let ended = Box::pin(end.run(socket, stream, &self.metrics)).await;
        tracing::debug!(%host, port = self.port, program, ?ended, "flow ended");
        self.metrics.end(&ended);
    }
}
