//! Freshness of the content of a remote topic. Pure.

use std::time::{Duration, Instant};

pub(super) use causeway_rpc::view::standing::{BROKEN_AFTER as HEARTBEAT_TIMEOUT, STALE_AFTER};

/// The last confirmation of a topic's content.
#[derive(Debug, Clone, Copy)]
pub(super) struct Freshness {
    /// When a stream last confirmed the content.
    pub(super) confirmed: Instant,
    /// Staleness that the server of that stream had reported by then.
    pub(super) last_contact: Duration,
}

impl Freshness {
    /// Time since the content was confirmed; `None` while it is current.
    pub(super) fn age(&self, now: Instant) -> Option<Duration> {
        Some(now.saturating_duration_since(self.confirmed)).filter(|age| *age >= STALE_AFTER)
    }
}
