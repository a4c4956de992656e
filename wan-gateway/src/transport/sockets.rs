//! Opens and tunes the TCP sockets of links, and probes UDP ports.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};

/// TCP segment size for an MTU of 1280 bytes or less, so that links work where ICMP is dropped.
const TCP_SEGMENT_BYTES: u32 = 1160;
/// Time without an acknowledgement after which the kernel closes a connection.
#[cfg(target_os = "linux")]
const USER_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval of TCP keepalives.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// Unsent bytes of flows in the kernel. It would hold megabytes, and a small message of another
/// flow would wait behind them.
#[cfg(target_os = "linux")]
const MAX_UNSENT_BYTES: u32 = 128 << 10;
/// Backlog of the listening socket.
const LISTEN_BACKLOG: u32 = 256;

/// The bytes below the TLS of a link: a TCP connection, or a WebSocket.
pub(crate) trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for S {}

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
fn without_mapping(addr: SocketAddr) -> SocketAddr {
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
}
