//! Accepts QUIC and TCP connections. Those of other gateways become links or carry the tunnel;
//! those of joining datacenters go to the join service. ALPN tells them apart.
#![allow(
    clippy::disallowed_methods,
    reason = "accepts connections, under deadlines"
)]

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use causeway_certs::tls_config::join::JOIN_ALPN;
use causeway_util::quota::Quotas;
use quinn::Endpoint;
use socket2::SockRef;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;

use super::packet_forwarding::PacketForwarding;
use crate::calls::tunnel::connections::Tunnel;
use crate::federation::join::service as join;
use crate::federation::join::service::JoinService;
use crate::gateway::handshakes::Handshakes;
use crate::link::connection::handle::LinkEvent;
use crate::link::peer_limits::SlowedAddresses;
use crate::transport::connection::{Tcp, TcpPeer, Transport};
use crate::transport::happy_eyeballs::race::{TcpContext, connect, tune, tune_for_flows};
use crate::transport::qlog::writer::Qlog;
use crate::transport::tls::{FLOWS_ALPN, LAN_ALPN, TCP_ALPN, Tls};
use crate::transport::{TransportKind, quic};

/// Timeout for a handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest ClientHello that is read, in bytes.
const MAX_CLIENT_HELLO_BYTES: usize = 4096;
/// Concurrent TCP connections forwarded to other gateways; one client address may have a quarter.
const MAX_FORWARDED_CONNECTIONS: usize = 1024;
/// Delay after a failure to accept, most likely for lack of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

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
    /// TCP connections forwarded to gateways that share our address, by client address.
    pub(super) forwarded: Arc<Quotas<IpAddr>>,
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

                match slot.run(Box::pin(handshake)).await {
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

    /// Accepts TCP connections until `listening` is cancelled.
    pub(super) async fn tcp(self, listener: TcpListener, listening: CancellationToken) {
        // Limited by address: a client that sends nothing must not keep others out. The limit
        // allows for fifty datacenters that dial again and again from behind one address.
        let handshakes = self.handshakes;
        let in_flight = Handshakes::new(handshakes.saturating_mul(3), handshakes.saturating_mul(4));
        let tls = TlsAcceptor::from(self.tls.tcp_server());
        let acceptor = Arc::new(self);

        loop {
            let accepted = tokio::select! {
                () = listening.cancelled() => return,
                accepted = causeway_rpc::serve::accept(&listener) => accepted,
            };
            let (stream, from) = match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a TCP connection");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    continue;
                }
            };
            let Some(slot) = in_flight.take(
                Instant::now(),
                from.ip(),
                acceptor.context.stop.child_token(),
            ) else {
                continue;
            };

            tune(&SockRef::from(&stream));
            let acceptor = Arc::clone(&acceptor);
            let tls = tls.clone();
            let tasks = acceptor.context.tasks.clone();
            let stop = acceptor.context.stop.clone();
            tasks.spawn(async move {
                let handshake = async {
                    if acceptor.packet_forwarding.any()
                        && let Some(addr) =
                            tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.lan_target(&stream))
                                .await?
                    {
                        return Ok(Ok(AcceptedConnection::ForSibling(stream, addr)));
                    }
                    acceptor.wait_for_turn(from.ip()).await;
                    tokio::time::timeout(
                        HANDSHAKE_TIMEOUT,
                        acceptor.handshake_tcp(&tls, stream, from),
                    )
                    .await
                };

                match slot.run(Box::pin(handshake)).await {
                    Some(Ok(Ok(AcceptedConnection::Link(tcp)))) => {
                        // Fails when the gateway stops.
                        let _ = acceptor
                            .events
                            .send(LinkEvent::Accepted(Transport::Tcp(tcp)))
                            .await;
                    }
                    Some(Ok(Ok(AcceptedConnection::Tunnel(tcp)))) => {
                        acceptor.tunnel.accepted(Transport::Tcp(tcp))
                    }
                    Some(Ok(Ok(AcceptedConnection::Join(service, stream)))) => {
                        stop.run_until_cancelled(Box::pin(join::serve_stream(
                            service, *stream, from,
                        )))
                        .await;
                    }
                    Some(Ok(Ok(AcceptedConnection::ForSibling(stream, addr)))) => {
                        acceptor.forward(stream, from, addr).await
                    }
                    Some(Ok(Err(error))) => log_failed_handshake(from, &error.to_string()),
                    Some(Err(_)) => tracing::debug!(%from, "TLS handshake timed out"),
                    None => {}
                }
            });
        }
    }

    /// LAN address of the gateway that the client names by SNI, if that is another one behind our
    /// address. Only peeks: the handshake is still to be done.
    async fn lan_target(&self, stream: &TcpStream) -> Option<SocketAddr> {
        let mut hello = vec![0; MAX_CLIENT_HELLO_BYTES];
        let length = stream.peek(&mut hello).await.ok()?;
        let mut reader = rustls::server::Acceptor::default();
        reader.read_tls(&mut hello.get(..length)?).ok()?;
        // A ClientHello in several segments is treated as ours; if it was not, the client notices
        // and retries.
        let accepted = reader.accept().ok()??;
        let hello = accepted.client_hello();
        let (gateway, _) = hello.server_name()?.split_once(".gateway.")?;
        self.packet_forwarding.address(gateway)
    }

    /// Forwards a connection to another gateway of our datacenter, undecoded.
    async fn forward(&self, mut stream: TcpStream, from: SocketAddr, to: SocketAddr) {
        let Some(_share) = self.forwarded.try_reserve(
            from.ip().to_canonical(),
            1,
            MAX_FORWARDED_CONNECTIONS / 4,
            MAX_FORWARDED_CONNECTIONS,
        ) else {
            return;
        };
        let work = async {
            let mut sibling = tokio::time::timeout(HANDSHAKE_TIMEOUT, connect(to))
                .await
                .map_err(std::io::Error::other)??;
            tokio::io::copy_bidirectional(&mut stream, &mut sibling).await
        };
        if let Some(Err(error)) = self.context.stop.run_until_cancelled(Box::pin(work)).await {
            tracing::debug!(%from, %to, %error, "forwarded connection closed");
        }
    }

    async fn handshake_tcp(
        &self,
        tls: &TlsAcceptor,
        stream: TcpStream,
        from: SocketAddr,
    ) -> Result<AcceptedConnection, HandshakeError> {
        let stream = tls.accept(stream).await?;
        let (_, session) = stream.get_ref();
        let carries_tunnel = session.alpn_protocol() == Some(FLOWS_ALPN);
        match (session.alpn_protocol(), &self.join) {
            (Some(TCP_ALPN), _) => {}
            (Some(FLOWS_ALPN), _) => tune_for_flows(&SockRef::from(stream.get_ref().0)),
            (Some(JOIN_ALPN), Some(service)) => {
                return Ok(AcceptedConnection::Join(
                    Arc::clone(service),
                    Box::new(stream),
                ));
            }
            _ => return Err(HandshakeError::NotGateway),
        }

        let chain = session.peer_certificates().unwrap_or_default().to_vec();
        let peer = TcpPeer {
            remote: from,
            kind: TransportKind::Tcp,
            via: None,
            dialler: false,
            handshake_time: None,
            chain,
        };
        let TcpContext {
            settings,
            tasks,
            stop,
        } = &self.context;
        let tcp = Tcp::start(stream, peer, settings, tasks, stop).await;
        let tcp = Box::new(tcp.map_err(|error| HandshakeError::Streams(error.into()))?);
        Ok(if carries_tunnel {
            AcceptedConnection::Tunnel(tcp)
        } else {
            AcceptedConnection::Link(tcp)
        })
    }
}

/// Why the handshake of an accepted TCP connection failed.
#[derive(Debug, thiserror::Error)]
enum HandshakeError {
    #[error(transparent)]
    Tls(#[from] std::io::Error),
    #[error("the client is not a gateway")]
    NotGateway,
    /// TLS succeeded, but the streams on top of it could not be set up.
    #[error(transparent)]
    Streams(Box<dyn std::error::Error + Send + Sync>),
}

/// An accepted TCP connection, by its purpose.
enum AcceptedConnection {
    /// For another gateway behind our address, and its LAN address.
    ForSibling(TcpStream, SocketAddr),
    Link(Box<Tcp>),
    Tunnel(Box<Tcp>),
    Join(
        Arc<JoinService>,
        Box<tokio_rustls::server::TlsStream<TcpStream>>,
    ),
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
