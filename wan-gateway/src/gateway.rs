//! A gateway as a whole: its dependencies and its interface.

pub(crate) mod control;
mod handshakes;
mod runtime;

use std::net::SocketAddr;
use std::sync::Arc;

use causeway_certs::material::Material;
use causeway_proto::channel::Channel;
use causeway_proto::member::Members;
pub use runtime::Gateway;
use tokio::sync::watch;

/// Dependencies of a gateway.
#[derive(Debug, Clone)]
pub struct Dependencies {
    /// Certificate, key and authorities of this gateway.
    pub material: Arc<Material>,
    /// The servers of this datacenter; takes the calls that come from other datacenters.
    pub servers: Channel,
    /// Members of this datacenter from LAN gossip; its servers are announced to other datacenters.
    pub members: watch::Receiver<Members>,
}

/// Optional parts of a gateway: the authority, and state shared with the other gateways of its
/// datacenter.
#[derive(Debug, Clone, Default)]
pub struct Extras {
    /// Issues certificates to new datacenters and signs removals.
    pub authority: Option<Arc<causeway_certs::authority::Authority>>,
    /// State shared by the datacenter's gateways; `None`: this gateway shares nothing.
    pub shared_state: Option<crate::federation::shared_state::SharedState>,
    /// Takes the flows that arrive through the tunnel (see `causeway_proto::tunnel`). Without it,
    /// they are refused.
    pub services: Option<Channel>,
}

/// Why a gateway does not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The UDP socket cannot be opened.
    #[error("cannot open UDP {}: {source}; choose another address for the gateway or stop what uses it", addr.map_or_else(|| "[::]:0".to_owned(), |a| a.to_string()))]
    Bind {
        /// Address; `None`: any port.
        addr: Option<SocketAddr>,
        /// Cause.
        #[source]
        source: std::io::Error,
    },
    /// The list of removed datacenters cannot be read.
    #[error(
        "{path} cannot be read: {source}; it lists the datacenters that were removed from the \
         federation: restore it, or delete it to readmit them all"
    )]
    Removed {
        /// Path of the file.
        path: std::path::PathBuf,
        /// Cause.
        #[source]
        source: std::io::Error,
    },
    /// The TCP socket cannot be opened.
    #[error(
        "cannot open TCP {addr}: {source}; choose another address for the gateway or stop what \
         uses it"
    )]
    BindTcp {
        /// Address.
        addr: SocketAddr,
        /// Cause.
        #[source]
        source: std::io::Error,
    },
    /// The certificates cannot be used for QUIC.
    #[error("cannot use the certificates for links: {0}")]
    Tls(String),
    /// A name is not allowed.
    #[error(transparent)]
    Name(#[from] causeway_proto::name::NameError),
}
