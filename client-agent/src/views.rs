//! Views: live copies of catalog topics in the agent's memory, so that repeated lookups cost no network.
//!
//! A view is subscribed at its first use, kept current by deltas that a server pushes, and dropped when it is idle. While its
//! stream is down, readers get its last content with its age.

pub mod expiring_cache;
mod node_services;
mod prepared;
mod reverse;
mod saved;
mod subscriptions;
mod table;
pub mod view;

#[cfg(any(test, fuzzing, feature = "testing"))]
#[allow(missing_docs, reason = "test code")]
pub mod fake;
#[cfg(test)]
mod outage_tests;
#[cfg(test)]
mod revocation_tests;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use causeway_proto::rejection::Reason;
pub use reverse::Owners;
pub use subscriptions::{Limits, Lookup, Views};
pub use table::{LiveValue, ViewVersion};
pub use view::{NamesView, NodeView, ServiceView, State};

/// Largest message accepted from a server, in bytes.
const MAX_MESSAGE_BYTES: usize = 16 << 20;

/// Why a lookup has no answer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ViewError {
    /// The datacenter was never known, or left the federation.
    #[error("no path to datacenter {0}: check its name, or join it to the federation")]
    NoPath(String),
    /// The datacenter is known and cannot be reached now.
    #[error("datacenter {0} is unreachable: check the gateways of both datacenters")]
    Unreachable(String),
    /// The last content is older than `federation.stale_if_unreachable` allows.
    #[error(
        "datacenter {dc} cannot be reached, and what is known of it is {} s old, more than stale_if_unreachable allows",
        age.as_secs()
    )]
    TooOld {
        /// The datacenter.
        dc: String,
        /// Age of the content.
        age: Duration,
    },
    /// The agent's token does not allow the read.
    #[error("permission denied: give the agent's token service:read and node:read")]
    Denied,
    /// No first snapshot came within the deadline.
    #[error("timed out; retry, and check the servers if it persists")]
    Deadline,
    /// The agent is shutting down.
    #[error("the agent is shutting down; use another agent")]
    Stopped,
    /// Any other refusal by a server.
    #[error("{text}")]
    Other {
        /// Reason of the refusal.
        reason: Reason,
        /// Text of the refusal.
        text: String,
    },
}

impl ViewError {
    /// Maps the refusal of a call about this datacenter.
    fn of(dc: &str, status: &tonic::Status) -> Self {
        match Reason::of(status) {
            Reason::NoPath => Self::NoPath(dc.to_owned()),
            // Only our servers set this header. Without it, the code comes from the gRPC library: a broken connection to a
            // server, which may recover.
            Reason::Unreachable if status.metadata().contains_key("causeway-reason") => {
                Self::Unreachable(dc.to_owned())
            }
            Reason::Denied => Self::Denied,
            reason => Self::Other { reason, text: status.message().to_owned() },
        }
    }

    /// Whether the datacenter may still answer: it was not reached in time, which is no refusal.
    pub fn is_transient(&self) -> bool {
        let reasons = [Reason::Deadline, Reason::Draining, Reason::Unreachable];
        matches!(self, Self::Deadline) || matches!(self, Self::Other { reason, .. } if reasons.contains(reason))
    }

    /// Reason for the HTTP response.
    pub fn reason(&self) -> Reason {
        match self {
            Self::NoPath(_) => Reason::NoPath,
            Self::Unreachable(_) | Self::TooOld { .. } => Reason::Unreachable,
            Self::Denied => Reason::Denied,
            Self::Deadline => Reason::Deadline,
            Self::Stopped => Reason::Draining,
            Self::Other { reason, .. } => *reason,
        }
    }
}

/// The content of a view, with its age.
#[derive(Debug)]
pub struct ViewValue<T> {
    /// The value.
    pub value: Arc<T>,
    /// The topic's index at the server that answered.
    pub index: u64,
    /// Staleness: time since the stream last confirmed the value. `None` while it is current.
    pub age: Option<Duration>,
    /// Why the stream is down; `None` while it is up.
    pub down: Option<Reason>,
}
