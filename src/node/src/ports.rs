//! Checks that ports are free before anything is written, so that a start fails early and names the
//! key of a taken port.

use std::net::{SocketAddr, TcpListener, UdpSocket};

use causeway_config::plan::Plan;
use causeway_config::plan::ports::{Protocol, Socket};

/// A port is not available.
#[derive(Debug, thiserror::Error)]
#[error(
    "{addr} ({proto}) is not available: {source}; stop the process that uses it, or set {key:?}"
)]
pub struct PortError {
    addr: SocketAddr,
    proto: &'static str,
    key: &'static str,
    source: std::io::Error,
}

/// Binds and releases every address that the plan listens on.
pub fn probe(plan: &Plan) -> Result<(), PortError> {
    plan.sockets().into_iter().try_for_each(
        |Socket {
             key,
             addr,
             protocol,
         }| {
            let (proto, bound) = match protocol {
                Protocol::Tcp => ("TCP", TcpListener::bind(addr).map(drop)),
                Protocol::Udp => ("UDP", UdpSocket::bind(addr).map(drop)),
            };
            bound.map_err(|source| PortError {
                addr,
                proto,
                key,
                source,
            })
        },
    )
}
