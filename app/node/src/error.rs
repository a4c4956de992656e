//! Errors of startup.

use std::net::SocketAddr;

use causeway_config::options::ConfigError;
use tokio::net::{TcpListener, TcpSocket};

use super::ports;
use crate::datadir;

/// Reason of a failed start, in one line: the file, key or port, and the remedy.
#[derive(Debug, thiserror::Error)]
pub(super) enum StartError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    DataDir(#[from] datadir::DataDirError),
    #[error(transparent)]
    Port(#[from] ports::PortError),
    #[error(transparent)]
    Certificates(#[from] causeway_certs::material::LoadError),
    #[error(transparent)]
    Gossip(#[from] causeway_gossip::StartError),
    #[error(transparent)]
    Server(#[from] causeway_server::server::StartError),
    #[error(transparent)]
    Registry(#[from] causeway_agent::registry::OpenError),
    #[error(transparent)]
    Checks(#[from] causeway_agent::checks::StartError),
    #[error(transparent)]
    Dns(#[from] causeway_dns::StartError),
    #[error(transparent)]
    Gateway(#[from] causeway_gateway::StartError),
    #[error("{what}: {source}")]
    Io {
        what: String,
        source: std::io::Error,
    },
}

/// Connections that may wait to be accepted; the system may allow fewer. A drain answers thousands of
/// watches, whose clients all connect again. The usual 128 left some without an answer for minutes.
const BACKLOG: u32 = 8192;

/// Listens on an address. `what`: name of the listener and its key, for the error.
pub(super) async fn bind(addr: SocketAddr, what: &str) -> Result<TcpListener, StartError> {
    let listen = || {
        let socket = match addr {
            SocketAddr::V4(_) => TcpSocket::new_v4(),
            SocketAddr::V6(_) => TcpSocket::new_v6(),
        }?;
        socket.set_reuseaddr(true)?;
        socket.bind(addr)?;
        socket.listen(BACKLOG)
    };
    listen().map_err(|source| StartError::Io {
        what: format!("cannot listen on {addr} for {what}"),
        source,
    })
}
