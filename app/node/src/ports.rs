//! Checks that ports are free before anything is written, so that a start fails early and names the
//! key to change.

use std::net::{SocketAddr, TcpListener, UdpSocket};

use causeway_config::plan::Plan;
use causeway_config::plan::ports::Protocol;
use causeway_util::listen;

/// A port is not available.
#[derive(Debug, thiserror::Error)]
#[error("{addr} ({proto}) is not available: {source}; {advice}")]
pub struct PortError {
    addr: SocketAddr,
    proto: &'static str,
    source: std::io::Error,
    advice: String,
}

/// Binds and releases every address that the plan listens on.
pub fn probe(plan: &Plan) -> Result<(), PortError> {
    plan.sockets().into_iter().try_for_each(|socket| {
        let addr = socket.addr;
        let (proto, bound) = match socket.protocol {
            Protocol::Tcp => ("TCP", TcpListener::bind(addr).map(drop)),
            Protocol::Udp => ("UDP", UdpSocket::bind(addr).map(drop)),
        };
        bound.map_err(|source| PortError {
            addr,
            proto,
            advice: listen::advice(&source, &format!("{:?}", socket.key), socket.address_keys()),
            source,
        })
    })
}
