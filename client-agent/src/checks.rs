//! Health checks: schedule, execution, results.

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

use crate::registry::Status;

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
