//! Freshness of the kept events of a remote topic. Pure.

use std::time::{Duration, Instant};

/// Silence after which a remote stream counts as broken; the remote server sends a heartbeat every
/// second.
pub(super) const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(4);
/// Silence after which the content no longer counts as current.
const STALE_AFTER: Duration = Duration::from_secs(2);

/// Whether something that is read `now` was awaited for too long to be used. It may have arrived at
/// any time since: a process that was paused reads what has waited for it before its timers run.
pub(super) fn is_late(awaited_since: Instant, now: Instant) -> bool {
    now.saturating_duration_since(awaited_since) >= HEARTBEAT_TIMEOUT
}

/// What the remote streams of a topic have confirmed.
#[derive(Debug, Clone, Copy)]
pub(super) struct Freshness {
    /// When the stream was opened or last sent an event.
    pub(super) last_event: Instant,
    /// When a stream last confirmed the content.
    pub(super) confirmed: Instant,
    /// Staleness that the server of that stream had reported by then.
    pub(super) last_contact: Duration,
    /// Staleness that the server of the newest stream last reported.
    reported: Duration,
}

impl Freshness {
    /// The first stream was opened, at a server that reports this staleness.
    pub(super) fn new(now: Instant, last_contact: Duration) -> Self {
        Self {
            last_event: now,
            confirmed: now,
            last_contact,
            reported: last_contact,
        }
    }

    /// Another stream was opened. The content stays as old as it is until that has sent its
    /// snapshot.
    pub(super) fn reopened(&mut self, now: Instant, last_contact: Duration) {
        self.last_event = now;
        self.reported = last_contact;
    }

    /// Records an event that is not late. `is_served`: subscribers get it, unlike a piece of a
    /// snapshot that is to replace the content.
    pub(super) fn record_event(
        &mut self,
        now: Instant,
        heartbeat: Option<Duration>,
        is_served: bool,
    ) {
        self.last_event = now;
        self.reported = heartbeat.unwrap_or(self.reported);
        if is_served {
            self.confirmed = now;
            self.last_contact = self.reported;
        }
    }

    /// Time since the content was confirmed; `None` while it is current.
    pub(super) fn age(&self, now: Instant) -> Option<Duration> {
        Some(now.saturating_duration_since(self.confirmed)).filter(|age| *age >= STALE_AFTER)
    }
}
