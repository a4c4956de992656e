//! Accepts TCP connections: TLS from other gateways, and WebSockets from a reverse proxy.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use causeway_certs::tls_config::join::JOIN_ALPN;
use causeway_rpc::serve::Prefixed;
use socket2::SockRef;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::sync::CancellationToken;

use super::{Acceptor, HANDSHAKE_TIMEOUT, log_failed_handshake};
use crate::federation::join::service as join;
use crate::gateway::handshakes::{HandshakeSlot, Handshakes};
use crate::link::connection::handle::LinkEvent;
use crate::transport::address::is_websocket;
use crate::transport::connection::{Tcp, TcpPeer, Transport};
use crate::transport::dialler::TcpContext;
use crate::transport::happy_eyeballs::is_private;
use crate::transport::preface::Preface;
use crate::transport::sockets::{ByteStream, connect, tune, tune_for_flows};
use crate::transport::tls::FLOWS_ALPN;
use crate::transport::{TransportKind, websocket};

/// Concurrent TCP connections forwarded to other gateways; one client address may have a quarter.
const MAX_FORWARDED_CONNECTIONS: usize = 1024;
/// Delay after a failure to accept, most likely for lack of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The TLS alert `decode_error`, from which the dialler learns of a PROXY header.
const DECODE_ERROR: &[u8] = &[21, 3, 3, 0, 2, 2, 50];
/// The most bytes that are read of a refused connection.
const MAX_DISCARDED_BYTES: u64 = 32 << 10;

/// What the connections of the listener share.
struct Port {
    acceptor: Acceptor,
    tls: TlsAcceptor,
    in_flight: Arc<Handshakes>,
}

impl Acceptor {
    /// Accepts TCP connections until `listening` is cancelled.
    pub(in crate::gateway::runtime) async fn tcp(
        self,
        listener: TcpListener,
        listening: CancellationToken,
    ) {
        let port = Arc::new(Port {
            // Limited by address: a client that sends nothing must not keep others out. The limit
            // allows for fifty datacenters that dial again and again from behind one address.
            in_flight: Handshakes::new(
                self.handshakes.saturating_mul(3),
                self.handshakes.saturating_mul(4),
            ),
            tls: TlsAcceptor::from(self.tls.tcp_server()),
            acceptor: self,
        });
        let context = &port.acceptor.context;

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
            let Some(slot) = port.slot(from) else {
                continue;
            };
            tune(&SockRef::from(&stream));
            let (port, stop) = (Arc::clone(&port), context.stop.clone());
            context.tasks.spawn(async move {
                stop.run_until_cancelled(Box::pin(port.serve(stream, from, slot)))
                    .await
            });
        }
    }
}

impl Port {
    fn slot(&self, from: SocketAddr) -> Option<HandshakeSlot> {
        self.in_flight
            .take(Instant::now(), from.ip(), CancellationToken::new())
    }

    /// Serves a connection. Returns `None` if it was refused.
    async fn serve(
        &self,
        mut stream: TcpStream,
        mut from: SocketAddr,
        mut slot: HandshakeSlot,
    ) -> Option<()> {
        let siblings = &self.acceptor.packet_forwarding;
        let (preface, first) = step(&slot, from, Preface::read(&mut stream)).await?;
        let (kind, gateway) = match preface {
            Preface::Tls {
                gateway,
                carries_flows,
            } => {
                if carries_flows {
                    tune_for_flows(&SockRef::from(&stream));
                }
                (TransportKind::Tcp, gateway)
            }
            Preface::ProxyProtocol => {
                let reason = "gateways do not speak the PROXY protocol";
                return step(&slot, from, refuse(stream, DECODE_ERROR, reason)).await;
            }
            Preface::Http { .. }
                if !siblings.advertised.load().iter().any(|it| is_websocket(it)) =>
            {
                let reason = "gateway.advertise has no wss:// address";
                return step(
                    &slot,
                    from,
                    refuse_request(stream, websocket::NOT_ADVERTISED, reason),
                )
                .await;
            }
            Preface::Http {
                is_upgrade: false, ..
            } => {
                let reason = "this Causeway gateway accepts only WebSockets";
                return step(
                    &slot,
                    from,
                    refuse_request(stream, websocket::NO_UPGRADE, reason),
                )
                .await;
            }
            Preface::Http {
                gateway, client, ..
            } => {
                // All callers have the address of the reverse proxy, so one could use up the limits
                // of all. The address grants nothing.
                let is_near = is_private(from.ip()) || from.ip().to_canonical().is_loopback();
                if let Some(client) = client.filter(|_| is_near) {
                    from.set_ip(client);
                    drop(slot);
                    slot = self.slot(from)?;
                }
                (TransportKind::WebSocket, gateway)
            }
        };

        let mut stream: Box<dyn ByteStream> = Box::new(Prefixed::new(first, stream));
        if let Some(sibling) = gateway.and_then(|id| siblings.address(id)) {
            drop(slot);
            return self.forward(stream, from, sibling).await;
        }
        slot.run(self.acceptor.wait_for_turn(from.ip())).await?;
        let handshakes = Box::pin(async {
            if kind == TransportKind::WebSocket {
                stream = websocket::accept(stream).await?;
            }
            self.tls.accept(stream).await
        });
        let stream = step(&slot, from, handshakes).await?;
        drop(slot);
        let served = Box::pin(self.dispatch(Box::new(stream), from, kind)).await;
        served
            .map_err(|error| log_failed_handshake(from, &error.to_string()))
            .ok()
    }

    /// Forwards a connection to another gateway of our datacenter, undecoded.
    async fn forward(
        &self,
        mut stream: Box<dyn ByteStream>,
        from: SocketAddr,
        to: SocketAddr,
    ) -> Option<()> {
        let _share = self.acceptor.forwarded.try_reserve(
            from.ip().to_canonical(),
            1,
            MAX_FORWARDED_CONNECTIONS / 4,
            MAX_FORWARDED_CONNECTIONS,
        )?;
        let work = async {
            let mut sibling = timeout(HANDSHAKE_TIMEOUT, connect(to)).await??;
            tokio::io::copy_bidirectional(&mut stream, &mut sibling).await
        };
        if let Err(error) = work.await {
            tracing::debug!(%from, %to, %error, "forwarded connection closed");
        }
        Some(())
    }

    /// Hands a connection to the part of the gateway that speaks its protocol.
    async fn dispatch(
        &self,
        stream: Box<TlsStream<Box<dyn ByteStream>>>,
        from: SocketAddr,
        kind: TransportKind,
    ) -> io::Result<()> {
        let acceptor = &self.acceptor;
        let (_, session) = stream.get_ref();
        let carries_flows = match (session.alpn_protocol(), &acceptor.join) {
            (Some(JOIN_ALPN), Some(service)) => {
                join::serve_stream(Arc::clone(service), stream, from).await;
                return Ok(());
            }
            (Some(JOIN_ALPN) | None, _) => {
                return Err(io::Error::other("the client is not a gateway"));
            }
            (Some(protocol), _) => protocol == FLOWS_ALPN,
        };

        let peer = TcpPeer {
            remote: from,
            kind,
            via: None,
            dialler: false,
            handshake_time: None,
            chain: session.peer_certificates().unwrap_or_default().to_vec(),
        };
        let TcpContext {
            settings,
            tasks,
            stop,
        } = &acceptor.context;
        let tcp = Tcp::start(stream, peer, settings, tasks, stop).await;
        let transport = Transport::Tcp(Box::new(tcp.map_err(io::Error::other)?));
        if carries_flows {
            acceptor.tunnel.accepted(transport);
        } else {
            // Sending fails when the gateway stops.
            let _ = acceptor.events.send(LinkEvent::Accepted(transport)).await;
        }
        Ok(())
    }
}

/// Runs a step of a handshake, until it times out or loses its slot.
async fn step<T>(
    slot: &HandshakeSlot,
    from: SocketAddr,
    work: impl Future<Output = io::Result<T>>,
) -> Option<T> {
    match slot.run(timeout(HANDSHAKE_TIMEOUT, work)).await? {
        Ok(Ok(done)) => return Some(done),
        Ok(Err(error)) => log_failed_handshake(from, &error.to_string()),
        Err(_) => tracing::debug!(%from, "TLS handshake timed out"),
    }
    None
}

async fn refuse_request(
    stream: TcpStream,
    status: http::StatusCode,
    reason: &str,
) -> io::Result<()> {
    let response = format!(
        "HTTP/1.1 {status}\r\nConnection: close\r\nContent-Type: text/plain\r\nContent-Length: \
         {}\r\n\r\n{reason}",
        reason.len()
    );
    refuse(stream, response.as_bytes(), reason).await
}

/// Sends a response, and fails with the reason.
async fn refuse(mut stream: TcpStream, response: &[u8], reason: &str) -> io::Result<()> {
    stream.write_all(response).await?;
    stream.shutdown().await?;
    // Unread bytes would cause a reset, which may overtake the response.
    let _ = tokio::io::copy(
        &mut stream.take(MAX_DISCARDED_BYTES),
        &mut tokio::io::sink(),
    )
    .await;
    Err(io::Error::other(reason))
}
