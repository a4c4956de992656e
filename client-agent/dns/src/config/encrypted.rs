//! Configuration of encrypted DNS listeners.

use std::net::{IpAddr, SocketAddr};

use causeway_util::network::Network;

/// Encrypted listeners; none by default.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Encrypted {
    /// TCP addresses of DNS over TLS.
    pub tls: Vec<SocketAddr>,
    /// TCP addresses of DNS over HTTPS.
    pub https: Vec<SocketAddr>,
    /// UDP addresses of DNS over QUIC.
    pub quic: Vec<SocketAddr>,
    /// Networks that may send queries; empty: all. A reload may change them.
    pub allow_from: Vec<Network>,
}

impl Encrypted {
    /// Whether a client may send queries.
    pub fn admits(&self, client: IpAddr) -> bool {
        let client = client.to_canonical();
        self.allow_from.is_empty()
            || self
                .allow_from
                .iter()
                .any(|network| network.contains(&client))
    }

    /// Whether no listener is configured.
    pub fn is_off(&self) -> bool {
        self.tls.is_empty() && self.https.is_empty() && self.quic.is_empty()
    }
}
