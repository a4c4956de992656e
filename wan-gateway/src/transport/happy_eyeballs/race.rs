//! Races the transports and addresses of a gateway, with staggered starts (Happy Eyeballs).
#![allow(clippy::disallowed_methods, reason = "dials, resolves names")]

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use causeway_util::tasks::Tasks;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use quinn::crypto::rustls::QuicClientConfig;
use rustls_pki_types::ServerName;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};
use tokio::sync::Semaphore;
use tokio_rustls::TlsConnector;
use tokio_util::sync::CancellationToken;

use super::super::connection::{Tcp, TcpPeer, Transport};
use super::super::proxy::{MAX_RESPONSE_BYTES, Proxy};
use super::super::{DelayedTransport, TransportKind};
use super::Guard;
use super::fault::{DialError, Fault};
use crate::transport::qlog::writer::Qlog;
use crate::transport::tls::{TCP_ALPN, Tls};
use crate::transport::{Settings, quic};

/// TCP segment size for an MTU of 1280 bytes or less, so that links work where ICMP is dropped.
const TCP_SEGMENT_BYTES: u32 = 1160;
/// Time without an acknowledgement after which the kernel closes a connection.
#[cfg(target_os = "linux")]
const USER_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay between dials of several addresses of one target.
const CONNECTION_ATTEMPT_DELAY: Duration = Duration::from_millis(150);
/// Most addresses dialled for one target.
const MAX_DIALLED_ADDRESSES: usize = 8;
/// Interval of TCP keepalives.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// Unsent bytes of flows in the kernel. It would hold megabytes, and a small message of another
/// flow would wait behind them.
#[cfg(target_os = "linux")]
const MAX_UNSENT_BYTES: u32 = 128 << 10;
/// Backlog of the listening socket.
const LISTEN_BACKLOG: u32 = 256;

/// Configures a TCP socket for a link.
pub(crate) fn tune(socket: &SockRef<'_>) {
    // Optional: links work without these options too.
    let _ = socket.set_tcp_nodelay(true);
    let _ = socket.set_tcp_mss(TCP_SEGMENT_BYTES);
    #[cfg(target_os = "linux")]
    let _ = socket.set_tcp_user_timeout(Some(USER_TIMEOUT));
}

/// Configures a TCP socket for flows, which have no probes: keepalives detect a dead peer or an
/// expired NAT mapping. BBR, if available, keeps the rate under random loss.
pub(crate) fn tune_for_flows(socket: &SockRef<'_>) {
    let keep_alive = TcpKeepalive::new()
        .with_time(KEEP_ALIVE_INTERVAL)
        .with_interval(KEEP_ALIVE_INTERVAL)
        .with_retries(3);
    let _ = socket.set_tcp_keepalive(&keep_alive);
    #[cfg(target_os = "linux")]
    let _ = socket.set_tcp_congestion(b"bbr");
    #[cfg(target_os = "linux")]
    let _ = socket.set_tcp_notsent_lowat(MAX_UNSENT_BYTES);
}

/// Opens the listening TCP socket.
pub(crate) fn listen(addr: SocketAddr) -> std::io::Result<TcpListener> {
    let socket = if addr.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        TcpSocket::new_v6()?
    };
    if addr.is_ipv6() && addr.ip().is_unspecified() {
        SockRef::from(&socket).set_only_v6(false)?;
    }
    socket.set_reuseaddr(true)?;
    tune(&SockRef::from(&socket));
    socket.bind(addr)?;
    socket.listen(LISTEN_BACKLOG)
}

/// Dependencies of TCP transports.
#[derive(Clone, Debug)]
pub(crate) struct TcpContext {
    pub(crate) settings: Arc<Settings>,
    pub(crate) tasks: Tasks,
    pub(crate) stop: CancellationToken,
}

/// A gateway to dial, and the transports to race.
pub(crate) struct DialTarget {
    pub(crate) addresses: Vec<String>,
    /// Datacenter that must answer; `None`: any.
    pub(crate) expect: Option<String>,
    /// Gateway that must answer, if several share an address; `None`: any.
    pub(crate) gateway: Option<String>,
    pub(crate) transports: Vec<DelayedTransport>,
    pub(crate) deadline: Duration,
}

/// Dials gateways.
#[derive(Clone, Debug)]
pub(crate) struct Dialler {
    pub(crate) endpoint: quinn::Endpoint,
    pub(crate) tls: Tls,
    pub(crate) context: TcpContext,
    pub(crate) qlog: Qlog,
    pub(crate) guard: Arc<Guard>,
}

/// A dialled connection.
#[derive(Debug)]
pub(crate) struct DialledTransport {
    pub(crate) transport: Transport,
    /// How it won the race, for operators.
    pub(crate) reason: String,
}

/// State of a race.
#[derive(Default)]
struct Progress {
    /// Last error of each transport.
    errors: Mutex<BTreeMap<TransportKind, DialError>>,
    /// Whether a TCP connection was accepted but nothing has answered on it.
    mute: AtomicBool,
}

type Try<'a> = futures::future::BoxFuture<'a, (TransportKind, Result<Transport, DialError>)>;

impl Dialler {
    /// Races all transports to all addresses of a target; returns the first connection.
    pub(crate) async fn dial(&self, target: &DialTarget) -> Result<DialledTransport, DialError> {
        let mut failed: BTreeMap<&'static str, DialError> = BTreeMap::new();
        let started = Instant::now();
        let progress = Progress::default();
        let result =
            tokio::time::timeout(target.deadline, self.race(target, &mut failed, &progress)).await;
        let errors = progress.errors.into_inner();
        if let Ok(Some(transport)) = result {
            let errors = errors
                .into_iter()
                .map(|(kind, error)| (kind, error.text))
                .collect();
            let proxy = self.context.settings.proxy.is_some();
            let transports: Vec<DelayedTransport> = target
                .transports
                .iter()
                .filter(|t| t.kind != TransportKind::Proxy || proxy)
                .copied()
                .collect();
            let reason = super::origin(
                transport.kind(),
                &transports,
                started.elapsed(),
                &errors,
                "",
            );
            return Ok(DialledTransport { transport, reason });
        }

        for delayed in target
            .transports
            .iter()
            .filter(|t| t.kind != TransportKind::Proxy || self.context.settings.proxy.is_some())
        {
            failed.entry(delayed.kind.as_str()).or_insert_with(|| {
                let at = target.addresses.join(", ");
                let within = target.deadline;
                if let Some(error) = errors.get(&delayed.kind) {
                    // This transport failed while another one was still silent.
                    error.clone()
                } else if delayed.kind == TransportKind::Tcp
                    && progress.mute.load(Ordering::Relaxed)
                {
                    DialError::new(
                        Fault::Mute,
                        format!("{at}: connected, but no gateway answered within {within:?}"),
                    )
                } else {
                    DialError::new(Fault::Silent, format!("{at}: no answer within {within:?}"))
                }
            });
        }
        Err(super::summary(&failed))
    }

    async fn race(
        &self,
        target: &DialTarget,
        failed: &mut BTreeMap<&'static str, DialError>,
        progress: &Progress,
    ) -> Option<Transport> {
        // Over TCP, SNI names the wanted gateway; the certificate is checked for the datacenter
        // only.
        let domain = &self.context.settings.domain;
        let name = match (&target.expect, &target.gateway) {
            (Some(dc), Some(gateway)) => {
                let own = format!("{gateway}.gateway.{dc}.{domain}");
                if ServerName::try_from(own.as_str()).is_ok() {
                    own
                } else {
                    format!("gateway.{dc}.{domain}")
                }
            }
            (Some(dc), None) => format!("gateway.{dc}.{domain}"),
            (None, _) => format!("gateway.{domain}"),
        };

        let expect = target.expect.as_deref();
        let mut tries: FuturesUnordered<Try<'_>> = FuturesUnordered::new();
        if let Some(proxy) = &self.context.settings.proxy
            && let Some(delayed) = target
                .transports
                .iter()
                .find(|t| t.kind == TransportKind::Proxy)
        {
            let may = |a: &String| self.guard.is_configured(a) || self.guard.allows_by_proxy(a);
            let served = target
                .addresses
                .iter()
                .filter(|a| proxy.serves(a) && may(a))
                .take(MAX_DIALLED_ADDRESSES);
            for (i, address) in served.enumerate() {
                let after =
                    delayed.after + CONNECTION_ATTEMPT_DELAY * u32::try_from(i).unwrap_or(u32::MAX);
                let name = name.clone();
                tries.push(Box::pin(async move {
                    tokio::time::sleep(after).await;
                    (
                        TransportKind::Proxy,
                        self.connect_by_proxy(proxy, address, expect, name).await,
                    )
                }));
            }
        }

        tries.push(Box::pin(async move {
            let direct = Box::pin(self.direct(target, name, progress)).await;
            direct.map_or_else(
                |(kind, reason)| (kind, Err(reason)),
                |transport| (transport.kind(), Ok(transport)),
            )
        }));
        while let Some((kind, result)) = tries.next().await {
            match result {
                Ok(transport) => return Some(transport),
                Err(reason) => {
                    failed.insert(kind.as_str(), reason);
                }
            }
        }
        None
    }

    /// Dials all resolved addresses over QUIC and TCP.
    async fn direct(
        &self,
        target: &DialTarget,
        name: String,
        progress: &Progress,
    ) -> Result<Transport, (TransportKind, DialError)> {
        let first = target
            .transports
            .first()
            .map_or(TransportKind::Quic, |t| t.kind);
        let mut last = (first, DialError::new(Fault::Name, "no address"));
        let mut resolved: Vec<SocketAddr> = Vec::new();
        for address in &target.addresses {
            let mut found = match address.parse::<SocketAddr>() {
                Ok(addr) => vec![addr],
                Err(_) => match resolve(address.clone()).await {
                    Ok(found) => found,
                    Err(error) => {
                        last = (
                            first,
                            DialError::new(Fault::Name, format!("{address}: {error}")),
                        );
                        continue;
                    }
                },
            };
            if !self.guard.is_configured(address) {
                found.retain(|addr| self.guard.allows(*addr));
                if found.is_empty() {
                    let text = format!(
                        "{address}: skipped: a peer advertised it, and it is an address of this machine"
                    );
                    last = (first, DialError::new(Fault::Other, text));
                }
            }
            resolved.extend(found);
        }

        let mut seen = BTreeSet::new();
        resolved.retain(|addr| seen.insert(*addr));
        resolved.truncate(MAX_DIALLED_ADDRESSES);
        let mut tries: FuturesUnordered<Try<'_>> = FuturesUnordered::new();

        for delayed in target
            .transports
            .iter()
            .filter(|t| t.kind != TransportKind::Proxy)
        {
            for (i, addr) in resolved.iter().copied().enumerate() {
                let after =
                    delayed.after + CONNECTION_ATTEMPT_DELAY * u32::try_from(i).unwrap_or(u32::MAX);
                let kind = delayed.kind;
                let name = name.clone();
                let expect = target.expect.as_deref();
                tries.push(Box::pin(async move {
                    tokio::time::sleep(after).await;
                    let result = match kind {
                        TransportKind::Quic => {
                            self.quic(addr, expect, target.gateway.as_deref(), &name)
                                .await
                        }
                        _ => self.tcp(addr, expect, name, &progress.mute).await,
                    };
                    (kind, result.map_err(|error| error.about(addr)))
                }));
            }
        }

        let mut errors: BTreeMap<TransportKind, DialError> = BTreeMap::new();
        while let Some((kind, result)) = tries.next().await {
            match result {
                Ok(transport) => return Ok(transport),
                Err(reason) => {
                    progress.errors.lock().insert(kind, reason.clone());
                    errors.insert(kind, reason);
                }
            }
        }

        // `progress` has the errors of the other transports.
        Err(errors.pop_first().unwrap_or(last))
    }

    async fn quic(
        &self,
        addr: SocketAddr,
        expect: Option<&str>,
        gateway: Option<&str>,
        name: &str,
    ) -> Result<Transport, DialError> {
        let crypto =
            QuicClientConfig::try_from(self.tls.client(expect)).map_err(DialError::other)?;
        let mut client = quinn::ClientConfig::new(Arc::new(crypto));
        let trace = self.qlog.open(true, addr).await;
        client.transport_config(quic::endpoint::connection(&self.context.settings, trace));
        if let Some(gateway) = gateway {
            quic::endpoint::address_gateway(&mut client, gateway);
        }
        let connecting = self
            .endpoint
            .connect_with(client, addr, name)
            .map_err(DialError::other)?;
        Ok(Transport::Quic(connecting.await?))
    }

    async fn tcp(
        &self,
        addr: SocketAddr,
        expect: Option<&str>,
        name: String,
        mute: &AtomicBool,
    ) -> Result<Transport, DialError> {
        let stream = connect(addr).await?;
        mute.store(true, Ordering::Relaxed);
        let result = self
            .handshake(stream, addr, TransportKind::Tcp, expect, name)
            .await;
        mute.store(false, Ordering::Relaxed);
        result
    }

    async fn connect_by_proxy(
        &self,
        proxy: &Proxy,
        target: &str,
        expect: Option<&str>,
        name: String,
    ) -> Result<Transport, DialError> {
        let (stream, addr) = connect_through_proxy(proxy, target).await?;
        self.handshake(stream, addr, TransportKind::Proxy, expect, name)
            .await
            .map_err(|error| error.about(target))
    }

    async fn handshake(
        &self,
        stream: TcpStream,
        remote: SocketAddr,
        kind: TransportKind,
        expect: Option<&str>,
        name: String,
    ) -> Result<Transport, DialError> {
        let name = ServerName::try_from(name).map_err(DialError::other)?;
        let connector = TlsConnector::from(self.tls.tcp_client(expect));
        let stream = connector.connect(name, stream).await?;
        let (_, session) = stream.get_ref();
        if session.alpn_protocol() != Some(TCP_ALPN) {
            return Err(DialError::new(
                Fault::Protocol,
                "the server at this address is not a gateway",
            ));
        }
        let chain = session.peer_certificates().unwrap_or_default().to_vec();
        let peer = TcpPeer {
            remote,
            kind,
            via: None,
            dialler: true,
            handshake_time: None,
            chain,
        };
        let context = &self.context;
        Tcp::start(
            stream,
            peer,
            &context.settings,
            &context.tasks,
            &context.stop,
        )
        .await
        .map(|tcp| Transport::Tcp(Box::new(tcp)))
        .map_err(DialError::other)
    }
}

pub(crate) async fn connect(addr: SocketAddr) -> std::io::Result<TcpStream> {
    let socket = if addr.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        TcpSocket::new_v6()?
    };
    tune(&SockRef::from(&socket));
    socket.connect(addr).await
}

/// Unmaps an IPv4 address, which a dual-stack socket reports as IPv6.
pub(crate) fn without_mapping(addr: SocketAddr) -> SocketAddr {
    match addr.ip().to_canonical() {
        IpAddr::V4(ip) => (ip, addr.port()).into(),
        IpAddr::V6(_) => addr,
    }
}

/// Whether the host answers that this UDP port is closed. No answer proves nothing, as the network
/// may be down. QUIC's own socket does not receive such errors, since it is not connected.
pub(crate) async fn nobody_listens(addr: SocketAddr, within: Duration) -> bool {
    let addr = without_mapping(addr);
    let any: SocketAddr = if addr.is_ipv4() {
        (Ipv4Addr::UNSPECIFIED, 0).into()
    } else {
        (Ipv6Addr::UNSPECIFIED, 0).into()
    };
    let probe = async {
        let socket = UdpSocket::bind(any).await?;
        socket.connect(addr).await?;
        // Not a QUIC packet: a listening gateway drops it.
        socket.send(&[0]).await?;
        socket.recv(&mut [0; 16]).await
    };
    // An unreachable network or host gives other errors, which do not prove that the process is
    // gone.
    let answer: std::io::Result<usize> = match tokio::time::timeout(within, probe).await {
        Ok(answer) => answer,
        Err(_) => return false,
    };
    answer.is_err_and(|e| {
        matches!(
            e.kind(),
            ErrorKind::ConnectionRefused | ErrorKind::ConnectionReset
        )
    })
}

/// Resolves `host:port`, with a limit on concurrent lookups. The system's resolver blocks a thread
/// until it times out, even if the caller is gone: without the limit, a dead resolver could use up
/// the threads for disk access.
async fn resolve(name: String) -> std::io::Result<Vec<SocketAddr>> {
    static LOOKUPS: Semaphore = Semaphore::const_new(16);
    let permit = LOOKUPS.acquire().await.map_err(std::io::Error::other)?;
    let work = async move {
        let found = tokio::net::lookup_host(name).await.map(Iterator::collect);
        drop(permit);
        found
    };
    // Ends with the lookup, which cannot be cancelled.
    tokio::spawn(work).await.map_err(std::io::Error::other)?
}

impl Proxy {
    /// Connects to `host:port` through the proxy.
    pub async fn connect(&self, target: &str) -> std::io::Result<TcpStream> {
        connect_through_proxy(self, target)
            .await
            .map(|(stream, _)| stream)
            .map_err(std::io::Error::other)
    }
}

/// Connects to the first address that answers, with staggered starts, since several proxies often
/// share a name.
async fn first_to_answer<T, F>(
    addrs: &[SocketAddr],
    dial: impl Fn(SocketAddr) -> F,
) -> std::io::Result<(T, SocketAddr)>
where
    F: Future<Output = std::io::Result<T>>,
{
    let dialled = (0..)
        .zip(addrs.iter().take(MAX_DIALLED_ADDRESSES))
        .map(|(i, addr)| {
            let dialled = dial(*addr);
            async move {
                tokio::time::sleep(CONNECTION_ATTEMPT_DELAY * i).await;
                (dialled.await, *addr)
            }
        });
    let mut dialled: FuturesUnordered<_> = dialled.collect();
    let mut failed = std::io::Error::new(ErrorKind::NotFound, "no address");
    while let Some((result, addr)) = dialled.next().await {
        match result {
            Ok(stream) => return Ok((stream, addr)),
            Err(error) => failed = error,
        }
    }
    Err(failed)
}

/// Connects to `host:port` through a proxy, with HTTP CONNECT; also returns the proxy's address.
pub(crate) async fn connect_through_proxy(
    proxy: &Proxy,
    target: &str,
) -> Result<(TcpStream, SocketAddr), DialError> {
    let at = |error: std::io::Error| {
        DialError::from(error).about(format!("the proxy {}", proxy.address()))
    };
    let request = proxy
        .request(target)
        .ok_or_else(|| DialError::new(Fault::Name, format!("{target:?} is no address")))?;
    let addrs = resolve(proxy.address().to_owned()).await.map_err(at)?;
    let (mut stream, addr) = first_to_answer(&addrs, connect).await.map_err(at)?;
    stream.write_all(request.as_bytes()).await.map_err(at)?;
    let mut answer = Vec::new();
    // Byte by byte: TLS begins directly after the head.
    while !answer.ends_with(b"\r\n\r\n") && answer.len() < MAX_RESPONSE_BYTES {
        match stream.read_u8().await {
            Ok(byte) => answer.push(byte),
            Err(_) if !answer.is_empty() => break,
            Err(error) => return Err(at(error)),
        }
    }
    proxy
        .judge(&String::from_utf8_lossy(&answer))
        .map_err(|error| error.about(target))?;
    Ok((stream, addr))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_port_where_nobody_listens_says_so_and_one_where_somebody_does_says_nothing() {
        let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let port = socket.local_addr().unwrap();
        let within = Duration::from_millis(200);
        assert!(!nobody_listens(port, within).await);
        drop(socket);
        assert!(nobody_listens(port, within).await);
    }

    #[tokio::test]
    async fn one_of_several_proxies_that_is_down_keeps_nobody_from_the_others() {
        let [silent, refuses, answers] =
            [1, 2, 3].map(|n| SocketAddr::from(([192, 0, 2, n], 3128)));
        let dial = move |addr| async move {
            match addr {
                _ if addr == silent => std::future::pending().await,
                _ if addr == refuses => Err(std::io::Error::from(ErrorKind::ConnectionRefused)),
                _ => Ok("connected"),
            }
        };
        let reached = first_to_answer(&[silent, refuses, answers], dial).await;
        assert_eq!(reached.unwrap(), ("connected", answers));
        assert_eq!(
            first_to_answer(&[refuses], dial).await.unwrap_err().kind(),
            ErrorKind::ConnectionRefused
        );
    }
}
