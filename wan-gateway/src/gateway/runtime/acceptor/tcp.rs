//! Accepts TCP connections: TLS from other gateways, and WebSockets from a reverse proxy.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use causeway_certs::tls_config::join::JOIN_ALPN;
use causeway_rpc::serve::Prefixed;
use causeway_util::quota::Quotas;
use http::StatusCode;
use socket2::SockRef;
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::sync::CancellationToken;

use super::refusal::{LINGER_TIME, Lingering, Refusal};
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

/// Concurrent TCP connections forwarded to other gateways, for links and for flows each. One client
/// address may have a quarter.
const MAX_FORWARDED_CONNECTIONS: usize = 1024;
/// Delay after a failure to accept, most likely for lack of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The TLS alert `decode_error`, from which the dialler learns of a PROXY header.
const DECODE_ERROR: &[u8] = &[21, 3, 3, 0, 2, 2, 50];

/// What the connections of the listener share.
struct Port {
    acceptor: Acceptor,
    tls: TlsAcceptor,
    in_flight: Arc<Handshakes>,
    lingering: Lingering,
    /// Connections forwarded to gateways that share our address, by client address. Those for flows
    /// count separately, so that they cannot keep links out.
    forwarded_links: Arc<Quotas<IpAddr>>,
    forwarded_flows: Arc<Quotas<IpAddr>>,
}

/// Where a connection goes once its first bytes are accepted.
enum Next {
    /// To the TLS handshake of this gateway.
    Handshake(TransportKind, HandshakeSlot),
    /// To another gateway of our datacenter, at this address.
    Sibling { to: SocketAddr, carries_flows: bool },
}

impl Acceptor {
    /// Accepts TCP connections until `listening` is cancelled.
    pub(in crate::gateway::runtime) async fn tcp(
        self,
        listener: TcpListener,
        listening: CancellationToken,
    ) {
        let port = Arc::new(Port {
            forwarded_links: Arc::default(),
            forwarded_flows: Arc::default(),
            // Limited by address: a client that sends nothing must not keep others out. The limit
            // allows for fifty datacenters that dial again and again from behind one address.
            in_flight: Handshakes::new(
                self.handshakes.saturating_mul(3),
                self.handshakes.saturating_mul(4),
            ),
            tls: TlsAcceptor::from(self.tls.tcp_server()),
            lingering: Lingering::new(),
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
            let slot = port.slot(from);
            // Only a request of a reverse proxy is worth waiting for beyond the limit.
            let excess = match slot {
                Some(_) => None,
                None if port.accepts_websockets() && is_near(from) => {
                    match Arc::clone(&port.lingering.0).try_acquire_owned() {
                        Ok(permit) => Some(permit),
                        Err(_) => continue,
                    }
                }
                None => continue,
            };
            tune(&SockRef::from(&stream));
            let (port, stop) = (Arc::clone(&port), context.stop.clone());
            context.tasks.spawn(async move {
                let _excess = excess;
                stop.run_until_cancelled(Box::pin(port.serve(stream, from, slot)))
                    .await
            });
        }
    }
}

/// Whether a caller may be a reverse proxy of our datacenter.
fn is_near(from: SocketAddr) -> bool {
    is_private(from.ip()) || from.ip().to_canonical().is_loopback()
}

impl Port {
    fn slot(&self, from: SocketAddr) -> Option<HandshakeSlot> {
        self.in_flight
            .take(Instant::now(), from.ip(), CancellationToken::new())
    }

    fn accepts_websockets(&self) -> bool {
        let advertised = self.acceptor.packet_forwarding.advertised.load();
        advertised.iter().any(|it| is_websocket(it))
    }

    /// Serves a connection, or tells its caller why not. Without a slot, it is over the limit.
    async fn serve(
        &self,
        mut socket: TcpStream,
        mut from: SocketAddr,
        slot: Option<HandshakeSlot>,
    ) {
        let mut first = BytesMut::new();
        let next = match slot {
            Some(slot) => self.route(&mut socket, &mut first, &mut from, slot).await,
            None => {
                let _ = timeout(LINGER_TIME, socket.read_buf(&mut first)).await;
                Err(Refusal::over_limit())
            }
        };
        let first = first.freeze();
        let mut stream: Box<dyn ByteStream> = Box::new(Prefixed::new(first.clone(), socket));
        let refusal = match next {
            Ok(Next::Sibling { to, carries_flows }) => {
                match self.forward(&mut stream, from, to, carries_flows).await {
                    Ok(()) => return,
                    Err(refusal) => refusal,
                }
            }
            Ok(Next::Handshake(kind, slot)) => {
                match self.prepare(&mut stream, from, kind, &slot).await {
                    Ok(()) => return Box::pin(self.link(stream, from, kind, slot)).await,
                    Err(refusal) => refusal,
                }
            }
            Err(refusal) => refusal,
        };
        refusal.log(from);
        if Preface::begins_request(&first) {
            self.lingering.close_with(stream, &refusal.response()).await;
        } else if Preface::parse(&first) == Some(Preface::ProxyProtocol) {
            self.lingering.close_with(stream, DECODE_ERROR).await;
        }
    }

    /// Reads the first bytes into `first`, and sets `from` to the caller behind a reverse proxy.
    async fn route(
        &self,
        socket: &mut TcpStream,
        first: &mut BytesMut,
        from: &mut SocketAddr,
        mut slot: HandshakeSlot,
    ) -> Result<Next, Refusal> {
        let (kind, gateway, carries_flows) = match step(&slot, Preface::read(socket, first)).await?
        {
            Preface::Tls { .. } if Preface::begins_request(first) => {
                let reason = "the request is invalid, or has too many headers";
                return Err(Refusal::new(StatusCode::BAD_REQUEST, reason));
            }
            Preface::Tls {
                gateway,
                carries_flows,
            } => {
                if carries_flows {
                    tune_for_flows(&SockRef::from(&*socket));
                }
                (TransportKind::Tcp, gateway, carries_flows)
            }
            Preface::ProxyProtocol => {
                let reason = "gateways do not speak the PROXY protocol";
                return Err(Refusal::new(StatusCode::BAD_REQUEST, reason));
            }
            Preface::Http { .. } if !self.accepts_websockets() => {
                let reason = "gateway.advertise has no wss:// address";
                return Err(Refusal::new(websocket::NOT_ADVERTISED, reason));
            }
            Preface::Http {
                is_upgrade: false, ..
            } => {
                let reason = "this Causeway gateway accepts only WebSockets";
                return Err(Refusal::new(websocket::NO_UPGRADE, reason));
            }
            Preface::Http {
                gateway, client, ..
            } => {
                // All callers have the address of the reverse proxy, so one could use up the limits
                // of all. The address grants nothing.
                if let Some(client) = client.filter(|_| is_near(*from)) {
                    from.set_ip(client);
                    drop(slot);
                    slot = self.slot(*from).ok_or_else(Refusal::over_limit)?;
                }
                (TransportKind::WebSocket, gateway, false)
            }
        };
        let sibling = gateway.and_then(|id| self.acceptor.packet_forwarding.address(id));
        Ok(match sibling {
            Some(to) => Next::Sibling { to, carries_flows },
            None => Next::Handshake(kind, slot),
        })
    }

    /// Waits for the caller's turn, and answers its request for a WebSocket.
    async fn prepare(
        &self,
        stream: &mut Box<dyn ByteStream>,
        from: SocketAddr,
        kind: TransportKind,
        slot: &HandshakeSlot,
    ) -> Result<(), Refusal> {
        let turn = slot.run(self.acceptor.wait_for_turn(from.ip())).await;
        turn.ok_or_else(Refusal::over_limit)?;
        if kind == TransportKind::WebSocket {
            step(slot, Box::pin(websocket::accept(stream))).await?;
        }
        Ok(())
    }

    /// Does the TLS handshake, and hands the connection on.
    async fn link(
        &self,
        mut stream: Box<dyn ByteStream>,
        from: SocketAddr,
        kind: TransportKind,
        slot: HandshakeSlot,
    ) {
        if kind == TransportKind::WebSocket {
            stream = websocket::accepted(stream).await;
        }
        let stream = match step(&slot, Box::pin(self.tls.accept(stream))).await {
            Ok(stream) => Box::new(stream),
            Err(refusal) => return refusal.log(from),
        };
        drop(slot);
        if let Err(error) = Box::pin(self.dispatch(stream, from, kind)).await {
            log_failed_handshake(from, &error.to_string());
        }
    }

    /// Forwards a connection to another gateway of our datacenter, undecoded.
    async fn forward(
        &self,
        stream: &mut Box<dyn ByteStream>,
        from: SocketAddr,
        to: SocketAddr,
        carries_flows: bool,
    ) -> Result<(), Refusal> {
        let forwarded = match carries_flows {
            true => &self.forwarded_flows,
            false => &self.forwarded_links,
        };
        let share = forwarded.try_reserve(
            from.ip().to_canonical(),
            1,
            MAX_FORWARDED_CONNECTIONS / 4,
            MAX_FORWARDED_CONNECTIONS,
        );
        let _share = share.ok_or_else(Refusal::over_limit)?;
        let Ok(Ok(mut sibling)) = timeout(HANDSHAKE_TIMEOUT, connect(to)).await else {
            let reason = "the gateway that the request names does not answer";
            return Err(Refusal::new(StatusCode::BAD_GATEWAY, reason));
        };
        if carries_flows {
            tune_for_flows(&SockRef::from(&sibling));
        }
        if let Err(error) = tokio::io::copy_bidirectional(stream, &mut sibling).await {
            tracing::debug!(%from, %to, %error, "forwarded connection closed");
        }
        Ok(())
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
    work: impl Future<Output = io::Result<T>>,
) -> Result<T, Refusal> {
    match slot.run(timeout(HANDSHAKE_TIMEOUT, work)).await {
        Some(Ok(Ok(done))) => Ok(done),
        Some(Ok(Err(error))) => Err(Refusal::new(StatusCode::BAD_REQUEST, error.to_string())),
        Some(Err(_)) => Err(Refusal::new(
            StatusCode::REQUEST_TIMEOUT,
            "the handshake timed out",
        )),
        None => Err(Refusal::over_limit()),
    }
}
