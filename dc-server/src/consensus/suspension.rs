//! Corrects durations for suspensions of the machine. Pure.
//!
//! The clock that measures a lease stops while the machine is suspended. So a leader that resumes
//! would trust a lease that expired long ago, though another server leads, and take its data for
//! current.

use std::sync::atomic::{AtomicU64, Ordering};

/// Shorter suspensions are covered by the margin between a leader's lease and its followers'
/// promise.
const MIN_SUSPENSION_MS: u64 = 10;

/// When the machine last resumed.
#[derive(Debug)]
pub(super) struct Suspension {
    /// Total when this process started.
    first_ms: u64,
    total_ms: AtomicU64,
    resumed_ms: AtomicU64,
}

impl Suspension {
    /// `total_ms`: time for which the machine was suspended so far.
    pub(super) fn new(total_ms: u64) -> Self {
        Self {
            first_ms: total_ms,
            total_ms: AtomicU64::new(total_ms),
            resumed_ms: AtomicU64::new(0),
        }
    }

    /// The time after which a follower must have been asked for its response to count; 0: any time.
    /// `now_ms` and the result are of the clock that stops while the machine is suspended.
    pub(super) fn resumed(&self, total_ms: u64, now_ms: u64) -> u64 {
        if total_ms
            > self
                .total_ms
                .load(Ordering::SeqCst)
                .saturating_add(MIN_SUSPENSION_MS)
        {
            // In this order, so that a thread that sees the new total also sees the new time.
            self.resumed_ms.fetch_max(now_ms, Ordering::SeqCst);
            self.total_ms.fetch_max(total_ms, Ordering::SeqCst);
        }
        self.resumed_ms.load(Ordering::SeqCst)
    }

    /// Upper bound of the time for which the machine was suspended since `at_ms` of that clock;
    /// `None`: it was not.
    pub(super) fn hidden_since(&self, at_ms: u64, total_ms: u64, now_ms: u64) -> Option<u64> {
        let resumed = self.resumed(total_ms, now_ms);
        (resumed > 0 && at_ms <= resumed).then(|| total_ms.saturating_sub(self.first_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_came_after_the_last_suspension_counts() {
        let suspension = Suspension::new(5_000);
        assert_eq!(suspension.resumed(5_000, 100), 0);
        assert_eq!(suspension.resumed(5_000 + MIN_SUSPENSION_MS, 200), 0);
        assert_eq!(suspension.resumed(65_000, 300), 300);
        assert_eq!(suspension.resumed(65_000, 400), 300);
        assert_eq!(suspension.resumed(66_000, 500), 500);
        assert_eq!(
            suspension.resumed(65_000, 600),
            500,
            "read a little earlier than another"
        );
        assert_eq!(suspension.hidden_since(499, 66_000, 700), Some(61_000));
        assert_eq!(suspension.hidden_since(501, 66_000, 700), None);
    }
}
