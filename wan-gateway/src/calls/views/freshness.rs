//! Freshness of the content of a remote topic. Pure.

use std::time::{Duration, Instant};

/// Silence after which a remote stream counts as broken; the remote server sends a heartbeat every
/// second.
pub(super) const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(4);
/// Silence after which the content no longer counts as current.
pub(super) const STALE_AFTER: Duration = Duration::from_secs(2);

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
