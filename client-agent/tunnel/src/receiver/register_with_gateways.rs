//! The agent's side of flows that end beside their services: registers with the gateways of its
//! datacenter and fetches the streams for its node. See [`crate::gateway::registered_agents`].
#![allow(clippy::disallowed_methods, reason = "reads the clock")]

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::BytesMut;
use causeway_proto::channel::Channel;
use causeway_proto::tunnel;
use http_body_util::BodyExt;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::future::FutureExt;
use tonic::body::Body;

use super::exports_cache;
use super::flow_server::{FlowServer, Origin, TunnelServer};
use super::gateways::{GatewaysByName, post};
use crate::carrier::stream::{Incoming, TunnelStream, outgoing, refusal};
use crate::gateway::registered_agents::DEPUTY;
use crate::gateway::tickets::{self, Ticket, hex};

/// Interval at which the agent looks for gateways to register with.
const GATEWAY_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Delay between attempts after a gateway disconnected. Flows wait for the registration once it has
/// restarted.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long these attempts go on.
const GATEWAY_RESTART_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum age of the exports from which the agent decides whether to register.
const MAX_EXPORTS_AGE: Duration = Duration::from_secs(15);
/// Timeout for registering with a gateway.
const REGISTER_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for fetching a stream.
const FETCH_TIMEOUT: Duration = Duration::from_secs(2);

/// Names of the services on this node; `None`: of all nodes, at a gateway.
pub type LocalServices = Arc<dyn Fn() -> Option<Vec<String>> + Send + Sync>;

impl TunnelServer {
    /// Registers this node for flows with the gateways of this datacenter.
    pub fn register_with_gateways(&self, local: LocalServices, gateways: GatewaysByName) {
        let server = self.server();
        server.exports.gateways.get_or_init(|| gateways.clone());
        server
            .tasks
            .spawn(server.clone().register_with_gateways(local, gateways));
    }
}

impl FlowServer {
    /// Registers with every gateway while a local service is exported with `connect`. Gateways
    /// register with each other as well, for the flows that end at them.
    async fn register_with_gateways(
        self: Arc<Self>,
        local: LocalServices,
        gateways: GatewaysByName,
    ) {
        let mut registrations: HashMap<String, tokio::task::JoinHandle<()>> = HashMap::new();
        while self
            .stop
            .run_until_cancelled(sleep(GATEWAY_POLL_INTERVAL))
            .await
            .is_some()
        {
            registrations.retain(|_, task| !task.is_finished());
            let names = local();
            // A flow outlives the registration of its service, and resumes through a gateway.
            if !self.exports_any(names.as_deref()).await && !self.has_flows() {
                registrations.drain().for_each(|(_, task)| task.abort());
                continue;
            }
            for (name, channel) in gateways() {
                let server = self.clone();
                registrations.entry(name).or_insert_with(|| {
                    self.tasks.spawn(async move {
                        let stop = server.stop.clone();
                        let _ = stop
                            .run_until_cancelled(server.stay_registered(&channel))
                            .await;
                    })
                });
            }
        }
    }

    /// Registers with a gateway, and again as soon as it has restarted.
    async fn stay_registered(self: &Arc<Self>, channel: &Channel) {
        let mut until = Instant::now();
        loop {
            if let Some(incoming) = self.register(channel).await {
                self.serve_tickets(channel, incoming).await;
                until = Instant::now() + GATEWAY_RESTART_TIMEOUT;
            }
            if Instant::now() >= until {
                return;
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Returns the stream of tickets, if the gateway accepts this node.
    async fn register(&self, channel: &Channel) -> Option<Body> {
        let mut request = post(tunnel::ATTACH, Body::empty());
        request.headers_mut().insert(
            tunnel::NODE,
            http::HeaderValue::from_bytes(self.node.as_bytes()).ok()?,
        );
        if self.is_gateway.load(Ordering::Relaxed) {
            let offer = http::HeaderValue::from_static("1");
            request.headers_mut().insert(DEPUTY, offer);
        }
        let response = timeout(REGISTER_TIMEOUT, channel.call(request))
            .await
            .ok()?
            .ok()?;
        if let Some(status) = refusal(response.headers()) {
            tracing::debug!(
                why = status.message(),
                "a gateway refused to register this agent for flows"
            );
            return None;
        }
        Some(response.into_body())
    }

    /// Serves the flows that a gateway has for this node, until the gateway disconnects.
    async fn serve_tickets(self: &Arc<Self>, channel: &Channel, mut incoming: Body) {
        let mut buffer = BytesMut::new();
        while let Some(Ok(frame)) = incoming.frame().await {
            let Ok(data) = frame.into_data() else {
                continue;
            };
            buffer.extend_from_slice(&data);
            while let Some((ticket, from)) = tickets::read(&mut buffer) {
                let server = self.clone();
                let channel = channel.clone();
                let stop = self.stop.clone();
                let fetch = async move {
                    match ticket {
                        tickets::END => server.end_lost(&from, Origin::Gateway).await,
                        ticket => server.fetch(&channel, ticket, from).await,
                    }
                };
                self.tasks.spawn(fetch.with_cancellation_token_owned(stop));
            }
        }
    }

    async fn fetch(self: Arc<Self>, channel: &Channel, ticket: Ticket, from: String) {
        let (out, body) = outgoing();
        let mut request = post(tunnel::TAKE, body);
        let Ok(value) = http::HeaderValue::try_from(hex(&ticket)) else {
            return;
        };
        request.headers_mut().insert(tunnel::TICKET, value);
        let Ok(Ok(response)) = timeout(FETCH_TIMEOUT, channel.call(request)).await else {
            return;
        };
        if refusal(response.headers()).is_none() {
            let origin = match response.headers().contains_key(DEPUTY) {
                true => Origin::Sibling,
                false => Origin::Gateway,
            };
            self.serve(
                from,
                TunnelStream {
                    out,
                    incoming: Incoming::from_body(response.into_body()),
                },
                origin,
                None,
            )
            .await;
        }
    }

    /// Whether another datacenter may connect to one of these services; `None`: to any service.
    async fn exports_any(&self, services: Option<&[String]>) -> bool {
        if services.is_some_and(<[String]>::is_empty) {
            return false;
        }
        let exports = self.exports.get(exports_cache::ALL, MAX_EXPORTS_AGE).await;
        exports.is_ok_and(|exports| match services {
            Some(services) => services.iter().any(|service| exports.allow(service)),
            None => !exports.is_empty(),
        })
    }
}
