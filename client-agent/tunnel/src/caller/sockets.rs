//! Binds ports of this machine, and finds out whether other programs use them.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use tokio::net::{TcpListener, TcpSocket, UdpSocket};

use crate::address;

pub(super) const LISTEN_BACKLOG: u32 = 1024;

pub(super) fn bind_udp(address: Ipv4Addr, port: u16) -> std::io::Result<UdpSocket> {
    let socket = std::net::UdpSocket::bind((address, port))?;
    socket.set_nonblocking(true)?;
    UdpSocket::from_std(socket)
}

/// Binds a port without listening yet, so that a program that starts at the same moment can still
/// take it.
pub(super) fn open(address: impl Into<IpAddr>, port: u16) -> std::io::Result<TcpSocket> {
    let at = SocketAddr::new(address.into(), port);
    let socket = if at.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        TcpSocket::new_v6()?
    };
    // Needed after a restart, while old connections are in TIME_WAIT.
    socket.set_reuseaddr(true)?;
    socket.bind(at)?;
    Ok(socket)
}

pub(super) fn bind(address: Ipv4Addr, port: u16) -> std::io::Result<TcpListener> {
    open(address, port)?.listen(LISTEN_BACKLOG)
}

/// Whether a program listens on this port of an address.
pub(super) fn is_used(address: Ipv4Addr, port: u16) -> bool {
    open(address, port).is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
}

/// Whether a program listens on this port of all addresses.
pub(super) fn is_used_everywhere(port: u16) -> bool {
    is_used(address::PROBE_ADDRESS, port)
}
