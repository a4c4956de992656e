//! TCP checks. The runner enforces the timeout.

use super::Outcome;
use super::error::ConnectError;
use super::tls::Tls;
use crate::registry::{CheckTls, Status};

/// Passing if the connection succeeds and, if configured, the TLS handshake.
pub(super) async fn run(address: &str, with: &CheckTls, tls: &Tls) -> Outcome {
    let result = match super::address::connect(address).await {
        Err(error) => Err(ConnectError::dial(address, error)),
        Ok(_) if !with.enabled => Ok(()),
        Ok(tcp) => match tls.server_name(&with.server_name, address) {
            Err(error) => Err(error.into()),
            Ok(name) => {
                let result = tls
                    .connector(with.skip_verify, false)
                    .connect(name, tcp)
                    .await;
                result.map(|_| ()).map_err(ConnectError::Handshake)
            }
        },
    };
    match result {
        Ok(()) => Outcome::new(Status::Passing, format!("TCP connect {address}: Success")),
        Err(error) => Outcome::critical(error.to_string()),
    }
}

/// Error of a connection that timed out, in Go's wording.
pub(super) fn dial_timeout(address: &str) -> String {
    format!("dial tcp {address}: i/o timeout")
}
