//! Receive window of a flow: the bytes that an end accepts ahead of its program. It is twice what
//! the program consumes in a round trip, as for TCP receive buffers in Linux.
//!
//! While the window limits the other end, this doubles it each time. Once the path is the limit,
//! the window stays, since more data would only queue in gateways. A lost packet delays those
//! behind it, which then arrive together; so a path with packet loss gets the larger window that it
//! needs.

use std::time::Duration;

/// An earlier limit of the window, and when it was announced.
#[derive(Debug)]
struct WindowUpdate {
    old_limit: u64,
    /// Set at the first call of [`WindowTuning::desired_window`] after the announcement.
    at: Option<Duration>,
    /// Whether the other end had to wait for the announcement. Set by the first byte beyond the old
    /// limit.
    waited: Option<bool>,
}

/// Measures the program's rate and the round trip to size the window.
#[derive(Debug, Default)]
pub(super) struct WindowTuning {
    pending_update: Option<WindowUpdate>,
    /// Offset at which the other end last had to wait.
    blocked_at: Option<u64>,
    /// Shortest time from an announcement to the first byte that depended on it.
    round_trip: Option<Duration>,
    /// Bytes consumed by the program at the start of the current round trip, and its start time.
    began: Option<(u64, Duration)>,
    /// Whether the other end has had to wait since then.
    was_blocked: bool,
}

impl WindowTuning {
    /// The other end may now send beyond this offset.
    pub(super) fn on_limit_raised(&mut self, old_limit: u64) {
        self.pending_update.get_or_insert(WindowUpdate {
            old_limit,
            at: None,
            waited: None,
        });
    }

    /// The other end has used up its window at this offset.
    pub(super) fn on_blocked(&mut self, at: u64) {
        self.blocked_at = Some(at);
        self.was_blocked = true;
    }

    /// Bytes up to this offset have arrived.
    pub(super) fn on_received(&mut self, end: u64) {
        if let Some(update) = self
            .pending_update
            .as_mut()
            .filter(|update| update.old_limit < end)
        {
            update
                .waited
                .get_or_insert(self.blocked_at == Some(update.old_limit));
        }
    }

    /// The window that would increase throughput; 0: no change. `consumed`: bytes consumed by the
    /// program so far; `now`: time since a fixed moment.
    pub(super) fn desired_window(&mut self, now: Duration, consumed: u64) -> u64 {
        if let Some(update) = &mut self.pending_update {
            let at = *update.at.get_or_insert(now);
            if let Some(waited) = update.waited {
                let took = now.saturating_sub(at);
                if waited && !took.is_zero() {
                    self.round_trip =
                        Some(self.round_trip.map_or(took, |shortest| shortest.min(took)));
                }
                self.pending_update = None;
            }
        }
        let Some(round_trip) = self.round_trip else {
            return 0;
        };
        let (before, began) = *self.began.get_or_insert((consumed, now));
        if now.saturating_sub(began) < round_trip {
            return 0;
        }
        self.began = Some((consumed, now));
        if std::mem::take(&mut self.was_blocked) {
            2 * consumed.saturating_sub(before)
        } else {
            0
        }
    }
}
