//! Health checks: schedule, execution, results.

mod address;
pub mod alias;
mod docker;
mod error;
mod grpc;
mod h2ping;
pub(crate) mod http;
mod os_service;
pub mod reap;
mod runner;
pub mod schedule;
mod script;
mod tcp;
pub(crate) mod tls;
mod udp;

pub(crate) use runner::authorities;
pub use runner::{AgentTls, Checks, Settings, StagedTls, StartError, TlsInUse};

use crate::registry::{CheckKind, Status};

/// The reason for which such a check can never pass. It does not quote the target.
pub fn defect(kind: &CheckKind) -> Option<String> {
    let error = match kind {
        CheckKind::Http(check) => return Some(http::validate(check).err()?.to_string()),
        CheckKind::Grpc { address, tls } => {
            grpc::dialled(address.split('/').next()?, tls.enabled).err()
        }
        CheckKind::Tcp { address, .. }
        | CheckKind::Udp { address }
        | CheckKind::H2Ping { address, .. } => address::parse(address).err(),
        _ => None,
    };
    error.map(|error| error.to_string())
}

/// Result of a single run of a check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outcome {
    /// Resulting status.
    pub status: Status,
    /// Output for people.
    pub output: String,
}

impl Outcome {
    fn new(status: Status, output: impl Into<String>) -> Self {
        Self {
            status,
            output: output.into(),
        }
    }

    fn critical(output: impl Into<String>) -> Self {
        Self::new(Status::Critical, output)
    }
}
