//! Binds the sockets of listeners.

use std::io;
use std::net::SocketAddr;

use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::TcpListener;

use super::StartError;
use crate::server::udp::AnswerSocket;

pub(super) fn failed(
    addr: SocketAddr,
    transport: &'static str,
    key: &'static str,
) -> impl Fn(io::Error) -> StartError {
    move |source| StartError::Listen {
        addr,
        transport,
        key,
        source,
    }
}

/// Binds TCP and UDP to the same port. For UDP, each worker has a socket if the system can share a
/// port, else there is one.
pub(super) fn both(
    addr: SocketAddr,
    workers: usize,
) -> Result<(TcpListener, Vec<AnswerSocket>), StartError> {
    let failed = |transport| failed(addr, transport, "ports.dns");
    // A port that is free for TCP may be in use for UDP. With port 0, another one is tried.
    let mut tries = if addr.port() == 0 { 16 } else { 1 };
    loop {
        tries -= 1;
        let listener = tcp(addr).map_err(failed("TCP"))?;
        let at = listener.local_addr().map_err(failed("TCP"))?;
        // First binds without sharing, so that another process on the port is detected.
        match udp(at, false) {
            Ok(first) => return Ok((listener, shared(first, workers).map_err(failed("UDP"))?)),
            Err(error) if tries > 0 && error.kind() == io::ErrorKind::AddrInUse => {}
            Err(error) => return Err(failed("UDP")(error)),
        }
    }
}

/// `first` and further sockets on its port. It stays bound meanwhile, so that nobody else can take
/// the port.
fn shared(first: std::net::UdpSocket, workers: usize) -> io::Result<Vec<AnswerSocket>> {
    let at = first.local_addr()?;
    let further = if cfg!(target_os = "linux") {
        workers.saturating_sub(1)
    } else {
        0
    };
    #[cfg(target_os = "linux")]
    socket2::SockRef::from(&first).set_reuse_port(further > 0)?;
    let all = std::iter::once(Ok(first)).chain((0..further).map(|_| udp(at, true)));
    all.map(|socket| AnswerSocket::new(socket?)).collect()
}

pub(super) fn tcp(addr: SocketAddr) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(addr), Type::STREAM, Some(Protocol::TCP))?;
    #[cfg(unix)]
    socket.set_reuse_address(true)?;
    all_families(&socket, addr)?;
    socket.set_nonblocking(true)?;
    socket.bind(&addr.into())?;
    socket.listen(1024)?;
    TcpListener::from_std(socket.into())
}

pub(super) fn udp(addr: SocketAddr, share: bool) -> io::Result<std::net::UdpSocket> {
    let socket = Socket::new(Domain::for_address(addr), Type::DGRAM, Some(Protocol::UDP))?;
    #[cfg(target_os = "linux")]
    if share {
        socket.set_reuse_port(true)?;
    }
    #[cfg(not(target_os = "linux"))]
    let _ = share;
    all_families(&socket, addr)?;
    // Larger buffers absorb bursts. The system may grant less.
    let _ = socket.set_recv_buffer_size(4 << 20);
    let _ = socket.set_send_buffer_size(4 << 20);
    socket.set_nonblocking(true)?;
    socket.bind(&addr.into())?;
    Ok(socket.into())
}

/// Makes `::` include IPv4, regardless of the system's default.
fn all_families(socket: &Socket, addr: SocketAddr) -> io::Result<()> {
    if addr.is_ipv6() {
        socket.set_only_v6(false)
    } else {
        Ok(())
    }
}
