//! Accepts connections and serves them within their limits.
#![allow(
    clippy::disallowed_methods,
    reason = "the sockets, clock and tasks of HTTP connections"
)]

mod http1;
mod http2;

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use causeway_certs::material::Material;
use causeway_certs::tls_config::HTTP2_ALPN;
use causeway_rpc::serve::{OPEN_FILES, dropped_at_limit};
use causeway_util::bound::Bound;
use causeway_util::quota::{QuotaGuard, Quotas};
use futures::future::BoxFuture;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UnixListener};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use super::stream_limits::{PER_CLIENT, StreamLimits};
use crate::router::api::Api;

/// Limits of listeners.
#[derive(Debug, Clone)]
pub struct Limits {
    /// Connections per client address (`limits.http_max_conns_per_client`). More are refused with 429.
    pub max_connections_per_client: Bound,
    /// Connections of each listener.
    pub max_connections: usize,
    /// Timeout for the head of a request, from its first byte; for the first request, from the
    /// start of the connection.
    pub header_timeout: Duration,
    /// Timeout between requests.
    pub idle_timeout: Duration,
    /// Timeout for a client that does not read its response.
    pub answer_timeout: Duration,
    /// Timeout of TLS handshakes (`limits.https_handshake_timeout`).
    pub handshake_timeout: Duration,
    /// Maximum size of a request's head, in bytes.
    pub max_header_bytes: usize,
    /// Time for requests in flight when the agent stops.
    pub drain: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            max_connections_per_client: 200.into(),
            max_connections: 16_384,
            header_timeout: Duration::from_secs(10),
            idle_timeout: Duration::from_secs(300),
            answer_timeout: Duration::from_secs(30),
            handshake_timeout: Duration::from_secs(5),
            max_header_bytes: 64 * 1024,
            drain: Duration::from_millis(700),
        }
    }
}

impl Limits {
    /// Maximum size of a head. hyper's buffer has at least 8 KiB.
    fn head_bytes(&self) -> usize {
        self.max_header_bytes.max(8192)
    }
}

/// TLS of HTTPS listeners.
#[derive(Clone)]
pub struct Tls {
    /// Returns the configuration for the next connection.
    pub current: Arc<dyn Fn() -> Arc<ServerConfig> + Send + Sync>,
    /// Reports revoked client certificates.
    pub material: Arc<Material>,
}

/// A socket that accepts HTTP connections.
pub enum Listener {
    /// Without encryption.
    Tcp(TcpListener),
    /// A UNIX socket.
    Unix(UnixListener),
    Tls(TcpListener, Tls),
}

impl std::fmt::Debug for Listener {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Tcp(listener) => write!(f, "Tcp({:?})", listener.local_addr()),
            Self::Unix(listener) => write!(f, "Unix({:?})", listener.local_addr()),
            Self::Tls(listener, _) => write!(f, "Tls({:?})", listener.local_addr()),
        }
    }
}

/// Connections reserved for clients of this machine, beyond the limit.
const RESERVED_LOCAL_CONNECTIONS: usize = 256;
/// Pause after a failed accept, such as at the limit of open files.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Connections per client address; `None`: a UNIX socket.
type Slots = Quotas<Option<IpAddr>>;

/// Takes a slot for a connection, which is released when the guard is dropped; `None`: a limit is
/// reached.
fn admit(
    slots: &Arc<Slots>,
    ip: Option<IpAddr>,
    limits: &Limits,
) -> Option<QuotaGuard<Option<IpAddr>>> {
    // Clients of this machine still get in when others use up the limit.
    let own = if ip.is_none_or(|ip| ip.is_loopback()) {
        RESERVED_LOCAL_CONNECTIONS
    } else {
        0
    };
    let each = ip.map_or(usize::MAX, |_| limits.max_connections_per_client.get());
    slots.try_reserve(ip, 1, each, limits.max_connections.saturating_add(own))
}

/// Refusal of a client with too many connections.
const CLIENT_LIMIT: &[u8] =
    b"HTTP/1.1 429 Too Many Requests\r\nContent-Type: text/plain\r\nConnection: close\r\n\r\n\
    Your IP is issuing too many concurrent connections, please rate limit your calls\n";

/// Refusal at the limit of all clients together.
const TOTAL_LIMIT: &[u8] = b"HTTP/1.1 429 Too Many Requests\r\nContent-Type: text/plain\r\nConnection: close\r\n\r\n\
    This agent has as many connections as its limit of open files allows: try again later, or ask another agent\n";

/// Sends a refusal and closes the connection.
async fn refuse<I: AsyncWrite + Unpin>(mut io: I, answer: &[u8]) {
    let _ = timeout(Duration::from_millis(100), async {
        io.write_all(answer).await?;
        io.shutdown().await
    })
    .await;
}

/// Accepts on all listeners until `stop`. Returns when all connections have ended, `limits.drain`
/// later at most.
///
/// Boxed, so that it is compiled with this crate and not again with each program that calls it.
pub fn serve(
    listeners: Vec<Listener>,
    api: Api,
    limits: Limits,
    stop: CancellationToken,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let limits = Arc::new(limits);
        let mut loops = JoinSet::new();
        for listener in listeners {
            loops.spawn(accept(
                listener,
                api.clone(),
                Arc::clone(&limits),
                stop.clone(),
            ));
        }
        while loops.join_next().await.is_some() {}
    })
}

async fn accept(listener: Listener, api: Api, limits: Arc<Limits>, stop: CancellationToken) {
    let slots = Arc::new(Slots::default());
    let streams = StreamLimits::new(
        limits.max_connections_per_client.clone(),
        limits.max_connections,
    );
    let name = if matches!(listener, Listener::Tls(..)) {
        "https"
    } else {
        "http"
    };
    let mut connections = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            accepted = accept_one(&listener) => accepted,
            Some(_) = connections.join_next(), if !connections.is_empty() => continue,
            () = stop.cancelled() => break,
        };
        let (stream, ip) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                warn!(%error, "cannot accept HTTP connections; check the limit of open files");
                sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };
        let slot = admit(&slots, ip, &limits);
        let (refusal, limit) = if slots.total() >= limits.max_connections {
            (TOTAL_LIMIT, OPEN_FILES)
        } else {
            (CLIENT_LIMIT, PER_CLIENT)
        };
        if slot.is_none() {
            dropped_at_limit(name, limit, ip);
        }

        let api = api.of(ip);
        let limits = Arc::clone(&limits);
        let streams = streams.clone();
        let stop = stop.clone();
        connections.spawn(async move {
            match (stream, slot) {
                (Stream::Tcp(stream), None) => refuse(stream, refusal).await,
                (Stream::Unix(stream), None) => refuse(stream, refusal).await,
                // A response would need a handshake, which costs more than the connection.
                (Stream::Tls(..), None) => {}
                (Stream::Tcp(stream), Some(_slot)) => {
                    http1::serve(Box::new(stream), api, limits, stop).await
                }
                (Stream::Unix(stream), Some(_slot)) => {
                    http1::serve(Box::new(stream), api, limits, stop).await
                }
                // Boxed, or the task of every connection would have room for it: 10 kB.
                (Stream::Tls(stream, tls), Some(_slot)) => {
                    Box::pin(https(stream, tls, ip, api, limits, streams, stop)).await
                }
            }
        });
    }
    drop(listener);
    while connections.join_next().await.is_some() {}
}

/// Serves one connection over TLS, until the client's certificate is revoked at the latest.
async fn https(
    stream: TcpStream,
    tls: Tls,
    ip: Option<IpAddr>,
    api: Api,
    limits: Arc<Limits>,
    streams: StreamLimits,
    stop: CancellationToken,
) {
    let acceptor = TlsAcceptor::from((tls.current)());
    let stream = tokio::select! {
        stream = timeout(limits.handshake_timeout, acceptor.accept(stream)) => stream,
        () = stop.cancelled() => return,
    };
    match stream {
        Ok(Ok(stream)) => {
            let revoked = tls
                .material
                .wait_until_revoked(stream.get_ref().1.peer_certificates().unwrap_or_default());
            let served = async {
                if stream.get_ref().1.alpn_protocol() == Some(HTTP2_ALPN) {
                    Box::pin(http2::serve(
                        Box::new(stream),
                        ip,
                        api,
                        limits,
                        streams,
                        stop,
                    ))
                    .await;
                } else {
                    http1::serve(Box::new(stream), api, limits, stop).await;
                }
            };
            tokio::select! {
                () = served => {}
                () = revoked => warn!(ip = ip.map(tracing::field::display), "closed an HTTPS connection: its client certificate is revoked"),
            }
        }
        Ok(Err(error)) => debug!(%error, "TLS handshake failed"),
        Err(_) => dropped_at_limit("https", "limits.https_handshake_timeout", ip),
    }
}

enum Stream {
    Tcp(TcpStream),
    Unix(tokio::net::UnixStream),
    Tls(TcpStream, Tls),
}

async fn accept_one(listener: &Listener) -> io::Result<(Stream, Option<IpAddr>)> {
    Ok(match listener {
        Listener::Tcp(listener) => {
            let (stream, ip) = accept_tcp(listener).await?;
            (Stream::Tcp(stream), Some(ip))
        }
        Listener::Unix(listener) => (Stream::Unix(listener.accept().await?.0), None),
        Listener::Tls(listener, tls) => {
            let (stream, ip) = accept_tcp(listener).await?;
            (Stream::Tls(stream, tls.clone()), Some(ip))
        }
    })
}

async fn accept_tcp(listener: &TcpListener) -> io::Result<(TcpStream, IpAddr)> {
    let (stream, addr) = causeway_rpc::serve::accept(listener).await?;
    // Small responses are sent at once.
    let _ = stream.set_nodelay(true);
    Ok((stream, addr.ip().to_canonical()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_are_counted_and_given_back() {
        let limits = Limits {
            max_connections_per_client: 2.into(),
            max_connections: 3,
            ..Limits::default()
        };
        let slots: Arc<Slots> = Arc::default();
        let a = IpAddr::from([10, 0, 0, 1]);
        let b = IpAddr::from([10, 0, 0, 2]);
        let one = admit(&slots, Some(a), &limits).unwrap();
        let _two = admit(&slots, Some(a), &limits).unwrap();
        assert!(admit(&slots, Some(a), &limits).is_none());
        let _three = admit(&slots, Some(b), &limits).unwrap();
        assert!(admit(&slots, Some(b), &limits).is_none());
        assert!(
            admit(&slots, Some([127, 0, 0, 1].into()), &limits).is_some()
                && admit(&slots, None, &limits).is_some()
        );
        drop(one);
        assert!(admit(&slots, Some(a), &limits).is_some());
        assert_eq!(slots.total(), 2);
    }
}
