//! Views: live copies of catalog topics in the agent's memory, so that repeated lookups cost no
//! network, and still have an answer while a datacenter cannot be reached.
//!
//! A view holds one topic of one datacenter: the instances of a service, one node, or the names of
//! all services. A server sends it a snapshot, and then deltas and heartbeats on the same stream.
//!
//! ```text
//! server --events--> task of the view --publishes--> Slot in a Table <--reads-- Views <-- DNS, HTTP
//!                    with a view::Machine
//! ```
//!
//! | module | what it holds |
//! |---|---|
//! | [`view`] | the sans-I/O state machine of one view: its content, and how old that is |
//! | [`table`] | the published states |
//! | [`version`] | the versions by which caches notice a change, and by which waiting tasks are woken |
//! | [`subscriptions`] | [`Views`], and the tasks that run the machines of its views |
//! | [`observations`] | the agent's own knowledge, which corrects stale views of its datacenter |
//! | [`saved`] | copies of other datacenters' views in a file, for a restart during an outage |
//!
//! # The life of a view
//!
//! 1. **Opened.** The first lookup inserts a slot, adds the view's task, and waits for the
//!    snapshot. Concurrent lookups wait for the same slot. The first lookup of a service opens the
//!    list of names as well, which from then on answers for services that do not exist, without a
//!    stream for each.
//! 2. **Current.** Lookups read the slot, and never wait for the network.
//! 3. **Stale.** The stream is silent or down, or its server lags behind its leader. Readers get
//!    the last content with its age, while the task subscribes again if the stream is down.
//! 4. **Dropped.** The view was idle ([`Limits::idle`]), it was evicted from a full table, its
//!    subject does not exist, it failed for good, or the agent got another token. Stale views are
//!    not dropped as idle while they may be served, since they could not be fetched again. A view on
//!    which a failover decision or a blocking query rests is neither idle nor evicted. That of a
//!    remote service still ends once it is empty and the list of names lacks the service.
//!
//! # Guarantees
//!
//! - Content that is not known to be current comes with its age, which goes on counting while the
//!   process is paused or the machine is suspended.
//! - Content of another datacenter is never served beyond the stale limit ([`ViewError::TooOld`]).
//!   That of the agent's own datacenter has no such limit.
//! - A view that is opened after a write of this agent includes that write
//!   ([`Views::record_write`]).
//!
//! # Failures and timeouts
//!
//! A view with content retries with a backoff from 50 ms to 5 s. While a datacenter is unreachable
//! its views take turns, so that an outage costs the same for one view as for thousands. A view
//! fails for good, and its readers get the [`ViewError`], in these cases:
//!
//! | case | reason |
//! |---|---|
//! | the token is denied, or no longer valid | old content must not outlive the permission |
//! | the datacenter was removed | it will not answer again |
//! | no path to it, and no event for 60 s | it has probably left the federation |
//! | no content, and no path or unreachable | a lookup is waiting |
//! | no content after 2 s of other errors | the same, but a server may have been restarting |
//!
//! Such a failure is cached for 250 ms, and an absence for 1 s, so that a flood of lookups does not
//! become a flood of calls.

pub mod expiring_cache;
mod history;
mod node_services;
mod observations;
mod prepared;
mod reverse;
mod saved;
mod subscriptions;
mod table;
mod version;
pub mod view;

#[cfg(any(test, fuzzing, feature = "testing"))]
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
pub use observations::Observer;
pub use reverse::Owners;
pub use subscriptions::{Limits, Lookup, Views};
pub use table::LiveValue;
pub use version::{Inputs, ViewVersion};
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
    TooOld { dc: String, age: Duration },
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
    Other { reason: Reason, text: String },
}

impl ViewError {
    /// Maps the refusal of a call about this datacenter.
    fn of(dc: &str, status: &tonic::Status) -> Self {
        match Reason::from_status(status) {
            Reason::NoPath => Self::NoPath(dc.to_owned()),
            // Only our servers set this header. Without it, the code comes from the gRPC library: a
            // broken connection to a server, which may recover.
            Reason::Unreachable if status.metadata().contains_key("causeway-reason") => {
                Self::Unreachable(dc.to_owned())
            }
            Reason::Denied => Self::Denied,
            reason => Self::Other {
                reason,
                text: status.message().to_owned(),
            },
        }
    }

    /// Whether the datacenter may still answer: it was not reached in time, or a limit was reached.
    pub fn is_transient(&self) -> bool {
        let reasons = [
            Reason::Deadline,
            Reason::Draining,
            Reason::Unreachable,
            Reason::Overloaded,
        ];
        matches!(self, Self::Deadline)
            || matches!(self, Self::Other { reason, .. } if reasons.contains(reason))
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
    pub value: Arc<T>,
    /// The topic's index at the server that answered.
    pub index: u64,
    /// Staleness: time since the stream last confirmed the value. `None` while it is current.
    pub age: Option<Duration>,
    /// Why the stream is down; `None` while it is up.
    pub down: Option<Reason>,
}
