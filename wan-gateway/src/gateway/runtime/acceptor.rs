//! Accepts QUIC and TCP connections. Those of other gateways become links or carry the tunnel;
//! those of joining datacenters go to the join service. ALPN tells them apart.
#![allow(
    clippy::disallowed_methods,
    reason = "accepts connections, under deadlines"
)]

mod refusal;
mod tcp;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use causeway_certs::tls_config::join::JOIN_ALPN;
use quinn::Endpoint;
use tokio::sync::mpsc;

use super::packet_forwarding::PacketForwarding;
use crate::calls::tunnel::connections::Tunnel;
use crate::federation::join::service as join;
use crate::federation::join::service::JoinService;
use crate::gateway::handshakes::Handshakes;
use crate::link::connection::handle::LinkEvent;
use crate::link::peer_limits::SlowedAddresses;
use crate::transport::connection::Transport;
use crate::transport::dialler::TcpContext;
use crate::transport::qlog::writer::Qlog;
use crate::transport::quic;
use crate::transport::tls::{FLOWS_ALPN, LAN_ALPN, Tls};

/// Timeout for a handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Accepts connections.
#[derive(Clone)]
pub(super) struct Acceptor {
    pub(super) tls: Tls,
    pub(super) context: TcpContext,
    pub(super) qlog: Qlog,
    /// Handshakes in flight before clients must prove their address; the limits are multiples of
    /// it.
    pub(super) handshakes: usize,
    pub(super) events: mpsc::Sender<LinkEvent>,
    /// Serves joining datacenters; `None`: TLS does not offer their protocol.
    pub(super) join: Option<Arc<JoinService>>,
    pub(super) tunnel: Tunnel,
    /// Gateways that share an address with this one.
    pub(super) packet_forwarding: PacketForwarding,
    /// Client addresses slowed down for having too many links.
    pub(super) slowed: Arc<SlowedAddresses>,
}

impl Acceptor {
    /// Accepts QUIC connections until stopped.
    pub(super) async fn quic(self, endpoint: Endpoint, server: quinn::ServerConfig) {
        let handshakes = self.handshakes;
        let acceptor = Arc::new(self);
        // Limited by address: a flood from one must not delay the links and calls of others.
        let in_flight = Handshakes::new(handshakes.saturating_mul(2), handshakes.saturating_mul(4));

        loop {
            let incoming = tokio::select! {
                () = acceptor.context.stop.cancelled() => return,
                incoming = endpoint.accept() => match incoming {
                    Some(incoming) => incoming,
                    None => return,
                },
            };

            if in_flight.count() >= handshakes
                && incoming.may_retry()
                && quic::lan::Via::may_retry(incoming.remote_address())
            {
                // Fails only if the address is proven already.
                let _ = incoming.retry();
                continue;
            }

            let from = quic::lan::client(incoming.remote_address());
            let Some(slot) = in_flight.take(
                Instant::now(),
                from.ip(),
                acceptor.context.stop.child_token(),
            ) else {
                // Refused at once, so that the client need not wait for a timeout; gateways retry.
                incoming.refuse();
                continue;
            };

            let acceptor = Arc::clone(&acceptor);
            let server = server.clone();
            let tasks = acceptor.context.tasks.clone();
            tasks.spawn(async move {
                let handshake = async {
                    acceptor.wait_for_turn(from.ip()).await;
                    tokio::time::timeout(
                        HANDSHAKE_TIMEOUT,
                        acceptor.handshake_quic(incoming, server),
                    )
                    .await
                };

                let result = slot.run(Box::pin(handshake)).await;
                drop(slot);
                match result {
                    Some(Ok(Ok(conn))) => acceptor.dispatch_quic(conn).await,
                    Some(Ok(Err(error))) => log_failed_handshake(from, &error.to_string()),
                    Some(Err(_)) => tracing::debug!(%from, "QUIC handshake timed out"),
                    None => {}
                }
            });
        }
    }

    /// Waits until this address may start a handshake.
    async fn wait_for_turn(&self, from: IpAddr) {
        let wait = self.slowed.delay(Instant::now(), from);
        if !wait.is_zero() {
            tokio::time::sleep(wait).await;
        }
    }

    /// Does a QUIC handshake, with a qlog trace if those are on.
    async fn handshake_quic(
        &self,
        incoming: quinn::Incoming,
        mut server: quinn::ServerConfig,
    ) -> Result<quinn::Connection, quinn::ConnectionError> {
        if !self.qlog.on() {
            return incoming.await;
        }
        let trace = self.qlog.open(false, incoming.remote_address()).await;
        server.transport_config(quic::endpoint::connection(&self.context.settings, trace));
        incoming.accept_with(Arc::new(server))?.await
    }

    async fn dispatch_quic(&self, conn: quinn::Connection) {
        match (protocol(&conn).as_deref(), self.join.clone()) {
            (Some(JOIN_ALPN), Some(service)) => {
                self.context
                    .stop
                    .run_until_cancelled(Box::pin(join::serve(service, conn)))
                    .await;
            }
            (Some(FLOWS_ALPN), _) => self.tunnel.accepted(Transport::Quic(conn)),
            (Some(LAN_ALPN), _) => {
                self.context
                    .stop
                    .run_until_cancelled(Box::pin(self.packet_forwarding.accepted(conn)))
                    .await;
            }
            // Fails when the gateway stops.
            _ => drop(
                self.events
                    .send(LinkEvent::Accepted(Transport::Quic(conn)))
                    .await,
            ),
        }
    }
}

/// The ALPN protocol of a QUIC connection.
fn protocol(conn: &quinn::Connection) -> Option<Vec<u8>> {
    conn.handshake_data()?
        .downcast::<quinn::crypto::rustls::HandshakeData>()
        .ok()?
        .protocol
}

fn log_failed_handshake(from: SocketAddr, error: &str) {
    metrics::counter!("causeway_gateway_handshakes_refused_total").increment(1);
    tracing::debug!(%from, error, "handshake failed");
}
