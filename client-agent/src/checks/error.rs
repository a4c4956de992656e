//! Errors of checks that use the network. Their texts become the output of the check, and follow
//! Go's where Consul has one.

use std::io;

use tokio_rustls::rustls::pki_types::InvalidDnsNameError;

/// A name that cannot be verified in a certificate.
#[derive(Debug, thiserror::Error)]
#[error("{name:?}: {source}")]
pub(super) struct ServerNameError {
    pub(super) name: String,
    pub(super) source: InvalidDnsNameError,
}

/// Why there is no connection to the target of a check.
#[derive(Debug, thiserror::Error)]
pub(super) enum ConnectError {
    #[error("{}", dial_error(.address, .source))]
    Dial { address: String, source: io::Error },
    #[error(transparent)]
    ServerName(#[from] ServerNameError),
    #[error("tls: {0}")]
    Handshake(io::Error),
}

impl ConnectError {
    pub(super) fn dial(address: &str, source: io::Error) -> Self {
        Self::Dial {
            address: address.to_owned(),
            source,
        }
    }
}

/// Error of a failed connection, in Go's wording.
fn dial_error(address: &str, error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::ConnectionRefused => {
            format!("dial tcp {address}: connect: connection refused")
        }
        _ => format!("dial tcp {address}: {error}"),
    }
}
