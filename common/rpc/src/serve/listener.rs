//! Server for gRPC: accepts connections, does the TLS handshake, and passes requests to a channel.
#![allow(
    clippy::disallowed_methods,
    reason = "this is the file that accepts sockets and starts tasks for them"
)]

pub(super) mod dropped;

use std::convert::Infallible;
use std::future::Future;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use causeway_certs::agents::SIGN_ALPN;
use causeway_certs::tls_config;
use causeway_proto::channel::{Channel, Response};
use causeway_proto::peer::Peer;
use causeway_proto::rejection::Reason;
use causeway_util::quota::QuotaGuard;
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::future::FutureExt;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::body::Body;

use self::dropped::{OPEN_FILES, dropped_at_limit};
use super::prefixed::Prefixed;
use super::{
    ConnectionCounts, Limits, LogThrottle, PREFACE, SIGNING_TIMEOUT, Tls, admit, is_tls,
    protocol_mismatch,
};
use crate::stream::{self, AnyStream, Controls, Socket};

/// Grace period for calls in flight after `stop`.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval of pings to a silent peer, and timeout for their responses.
const PING_INTERVAL: Duration = Duration::from_secs(10);
/// Delay after a failed accept (most likely for lack of file descriptors), so that the loop does
/// not spin.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);
/// Connections that all listeners accept in a row before they yield.
const ACCEPTS_PER_YIELD: usize = 4;
static ACCEPTED: AtomicUsize = AtomicUsize::new(0);
const MAX_HEADER_BYTES: u32 = 16 * 1024;
const STREAM_WINDOW_BYTES: u32 = 1024 * 1024;
const CONNECTION_WINDOW_BYTES: u32 = 4 * 1024 * 1024;
/// Limits for streams that a peer reset before they were processed, and for those reset for its
/// errors: a peer that exceeds them attacks (rapid reset, CVE-2023-44487), and its connection is
/// closed. An agent may cancel all the thousand calls of a connection at once, when they were hedged
/// or their clients time out together.
const MAX_PENDING_RESETS: usize = 1024;
const MAX_ERROR_RESETS: usize = 1024;

/// Accepts a connection. Under load it yields every few connections: tokio would accept 128 in a
/// row and delay DNS by milliseconds. Yielding after each one would be too slow: the kernel's queue
/// overflows, and clients retry after a second.
///
/// # Errors
///
/// Errors of the system, most likely for lack of file descriptors; callers must pause before they
/// retry.
pub async fn accept(listener: &TcpListener) -> io::Result<(TcpStream, SocketAddr)> {
    if ACCEPTED
        .fetch_add(1, Ordering::Relaxed)
        .is_multiple_of(ACCEPTS_PER_YIELD)
    {
        tokio::task::yield_now().await;
    }
    listener.accept().await
}

/// Accepts connections and passes each request to the channel, with a
/// [`causeway_proto::peer::Peer`] in its extensions, until `stop` completes. Then it asks peers to
/// leave (GOAWAY), and returns when calls in flight have ended, after 2 s at most.
///
/// Dropping the future closes all connections at once.
pub async fn serve(
    listener: TcpListener,
    tls: Option<Tls>,
    channel: Channel,
    limits: Limits,
    stop: impl Future<Output = ()> + Send,
) {
    let kill = CancellationToken::new();
    let _ends_all = kill.clone().drop_guard();
    let shared = Arc::new(Shared {
        tls: tls.map(|tls| {
            let config = tls_config::rpc_server_with(
                &tls.material,
                &tls.verify_incoming,
                tls.signing.is_some(),
            );
            (TlsAcceptor::from(config), tls)
        }),
        channel,
        limits,
        log_throttle: Mutex::default(),
        tasks: Tasks {
            tracker: TaskTracker::new(),
            kill: kill.clone(),
        },
        drain: CancellationToken::new(),
    });

    let counts = Arc::new(ConnectionCounts::default());
    let mut stop = pin!(stop);
    loop {
        let accepted = tokio::select! {
            biased;
            () = &mut stop => break,
            accepted = accept(&listener) => accepted,
        };

        match accepted {
            Ok((stream, addr)) => match admit(&counts, addr.ip(), &shared.limits) {
                Some(slot) => spawn_connection(shared.clone(), stream, addr, slot),
                None if counts.total() >= shared.limits.max_connections => {
                    dropped_at_limit("rpc", OPEN_FILES, Some(addr.ip()))
                }
                None => dropped_at_limit("rpc", "limits.rpc_max_conns_per_client", Some(addr.ip())),
            },
            Err(error) => {
                if shared.may_log(IpAddr::from([0, 0, 0, 0])) {
                    tracing::warn!(%error, "cannot accept connections");
                }
                tokio::select! {
                    () = &mut stop => break,
                    () = sleep(ACCEPT_RETRY_DELAY) => {}
                }
            }
        }
    }

    drop(listener);
    shared.drain.cancel();
    shared.tasks.tracker.close();
    if timeout(DRAIN_TIMEOUT, shared.tasks.tracker.wait())
        .await
        .is_err()
    {
        kill.cancel();
        // Cancelled tasks end at their next poll.
        let _ = timeout(Duration::from_millis(500), shared.tasks.tracker.wait()).await;
    }
}

/// Spawns a task for a connection. Not async itself, so that its code is compiled once here and not
/// in each program.
fn spawn_connection(
    shared: Arc<Shared>,
    stream: TcpStream,
    addr: SocketAddr,
    slot: QuotaGuard<IpAddr>,
) {
    let tasks = shared.tasks.clone();
    tasks.spawn(async move {
        shared.connection(stream, addr).await;
        drop(slot);
    });
}

/// Tasks of one listener: connections and calls.
#[derive(Clone)]
struct Tasks {
    tracker: TaskTracker,
    kill: CancellationToken,
}

impl Tasks {
    fn spawn<F: Future<Output: Send> + Send + 'static>(&self, task: F) {
        self.tracker
            .spawn(task.with_cancellation_token_owned(self.kill.clone()));
    }
}

impl<F: Future<Output: Send> + Send + 'static> hyper::rt::Executor<F> for Tasks {
    fn execute(&self, task: F) {
        self.spawn(task);
    }
}

struct Shared {
    tls: Option<(TlsAcceptor, Tls)>,
    channel: Channel,
    limits: Limits,
    log_throttle: Mutex<LogThrottle>,
    tasks: Tasks,
    drain: CancellationToken,
}

impl Shared {
    /// Serves a connection until it ends. Errors affect no other connection.
    async fn connection(&self, stream: TcpStream, addr: SocketAddr) {
        let outcome = tokio::select! {
            () = self.drain.cancelled() => return,
            outcome = timeout(self.limits.handshake_timeout, self.handshake(stream, addr)) => outcome,
        };
        match outcome {
            // Allocated only now (boxed), so that connections without a call hold little memory.
            Ok(Ok(Handshake::Plaintext(stream, controls, peer))) => {
                Box::pin(self.http2(Box::new(stream), controls, peer, &self.channel)).await
            }
            Ok(Ok(Handshake::Tls(stream, controls, peer))) => {
                let revoked = self.revoked(&stream);
                tokio::select! {
                    () = Box::pin(self.http2(stream, controls, peer, &self.channel)) => {}
                    () = revoked => if self.may_log(addr.ip()) {
                        tracing::warn!(peer = %addr, "closed a connection: the certificate of the peer is revoked");
                    },
                }
            }
            Ok(Ok(Handshake::Signing(stream, controls, peer, channel))) => {
                // An agent leaves when it has its certificate; others are cut off after the
                // timeout.
                let _ = timeout(
                    SIGNING_TIMEOUT,
                    Box::pin(self.http2(stream, controls, peer, &channel)),
                )
                .await;
            }
            Ok(Ok(Handshake::Closed)) => {}
            Ok(Err(error)) if self.may_log(addr.ip()) => {
                tracing::warn!(peer = %addr, %error, "refused a connection")
            }
            Ok(Err(_)) => {}
            Err(_) => dropped_at_limit("rpc", "limits.rpc_handshake_timeout", Some(addr.ip())),
        }
    }

    async fn handshake(
        &self,
        mut stream: TcpStream,
        addr: SocketAddr,
    ) -> Result<Handshake, HandshakeError> {
        stream.set_nodelay(true)?;
        let mut peer = Peer {
            addr: Some(addr),
            identities: Vec::new(),
            verified: false,
        };
        let Some((acceptor, tls)) = &self.tls else {
            if !read_preface(&mut stream, false).await? {
                return Ok(Handshake::Closed);
            }
            let (stream, controls) = stream::socket(stream);
            return Ok(Handshake::Plaintext(stream, controls, peer));
        };

        let mut first = [0; 4];
        let seen = stream.peek(&mut first).await?;
        match first.get(..seen) {
            // Closed without data: most likely a health check of the port.
            None | Some([]) => return Ok(Handshake::Closed),
            Some(first) if !is_tls(first) => {
                return Err(HandshakeError::Protocol(protocol_mismatch(first, true)));
            }
            Some(_) => {}
        }

        let (stream, controls) = stream::socket(stream);
        let mut stream = acceptor.accept(stream).await.map_err(HandshakeError::Tls)?;
        let signs = stream.get_ref().1.alpn_protocol() == Some(SIGN_ALPN);
        let signing = tls.signing.clone().filter(|_| signs);
        match stream.get_ref().1.peer_certificates() {
            Some(chain) => {
                peer.identities = tls_config::peer_identities(chain, tls.material.domain());
                peer.verified = true;
            }
            None if signing.is_none() && tls.verify_incoming.is_on() => {
                return Err(HandshakeError::NoCertificate);
            }
            None => {}
        }

        match (read_preface(&mut stream, true).await?, signing) {
            (false, _) => Ok(Handshake::Closed),
            (true, None) => Ok(Handshake::Tls(Box::new(stream), controls, peer)),
            (true, Some(channel)) => Ok(Handshake::Signing(
                Box::new(stream),
                controls,
                peer,
                channel,
            )),
        }
    }

    /// Completes when the peer's certificate is revoked.
    fn revoked(&self, stream: &TlsStream<Socket>) -> impl Future<Output = ()> + Send + use<> {
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        let revoked = self
            .tls
            .as_ref()
            .map(|(_, tls)| tls.material.wait_until_revoked(chain));
        async move {
            match revoked {
                Some(revoked) => revoked.await,
                None => std::future::pending().await,
            }
        }
    }

    async fn http2(&self, stream: AnyStream, controls: Controls, peer: Peer, channel: &Channel) {
        let peer = &peer;
        let service = service_fn(move |request: http::Request<Incoming>| {
            let channel = channel.clone();
            let peer = peer.clone();
            async move {
                let mut request = request.map(Body::new);
                request.extensions_mut().insert(peer);
                let response: Response = match channel.call(request).await {
                    Ok(response) => response,
                    Err(broken) => Reason::Unreachable.status(broken.text).into_http(),
                };
                Ok::<_, Infallible>(response)
            }
        });

        let mut connection = pin!(
            http2::Builder::new(self.tasks.clone())
                .timer(controls.timer)
                .max_concurrent_streams(self.limits.max_streams)
                .max_header_list_size(MAX_HEADER_BYTES)
                .initial_stream_window_size(STREAM_WINDOW_BYTES)
                .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
                .keep_alive_interval(PING_INTERVAL)
                .keep_alive_timeout(PING_INTERVAL)
                .max_pending_accept_reset_streams(MAX_PENDING_RESETS)
                .max_local_error_reset_streams(MAX_ERROR_RESETS)
                .serve_connection(
                    TokioIo::new(Prefixed::new(Bytes::from_static(PREFACE), stream)),
                    service
                )
        );

        let served = async {
            tokio::select! {
                result = connection.as_mut() => result,
                () = self.drain.cancelled() => {
                    connection.as_mut().graceful_shutdown();
                    connection.await
                }
            }
        };
        if let Err(error) = controls.batches.drive(served).await {
            tracing::debug!(?peer.addr, %error, "connection ended");
        }
    }

    /// Whether to log a warning about this peer: at most one a minute.
    fn may_log(&self, ip: IpAddr) -> bool {
        self.log_throttle.lock().allow(Instant::now(), ip)
    }
}

/// Reason why a connection was refused.
#[derive(Debug, thiserror::Error)]
enum HandshakeError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("the TLS handshake failed: {0}")]
    Tls(io::Error),
    /// The client speaks another protocol; the text says which, and what to change.
    #[error("{0}")]
    Protocol(&'static str),
    #[error("the client has no certificate; verify_incoming requires one")]
    NoCertificate,
    #[error("the client closed the connection during the handshake")]
    Closed,
}

/// Outcome of a handshake.
enum Handshake {
    Plaintext(Socket, Controls, Peer),
    Tls(Box<TlsStream<Socket>>, Controls, Peer),
    /// An agent without a certificate, which may only use this signing service.
    Signing(Box<TlsStream<Socket>>, Controls, Peer, Channel),
    /// The peer closed the connection without data.
    Closed,
}

/// Reads the HTTP/2 preface within the handshake timeout, so that silent peers cannot hold a
/// connection; `false`: closed without data. Reports a wrong protocol at the first differing byte,
/// since the peer may be waiting for a response.
async fn read_preface<S: AsyncRead + Unpin>(
    stream: &mut S,
    tls: bool,
) -> Result<bool, HandshakeError> {
    let mut first = [0; PREFACE.len()];
    let mut filled = 0;
    while let Some(rest) = first.get_mut(filled..).filter(|rest| !rest.is_empty()) {
        match stream.read(rest).await {
            Ok(0) if filled == 0 => return Ok(false),
            Ok(0) => return Err(HandshakeError::Closed),
            Ok(n) => filled += n,
            // After a TLS 1.3 handshake a client reports a rejected server certificate this way.
            Err(e) if e.kind() == io::ErrorKind::InvalidData => return Err(HandshakeError::Tls(e)),
            Err(e) => return Err(e.into()),
        }
        let seen = first.get(..filled).unwrap_or_default();
        if !PREFACE.starts_with(seen) {
            return Err(HandshakeError::Protocol(protocol_mismatch(seen, tls)));
        }
    }
    Ok(true)
}
