//! Tells a relayed link that is in use from an idle one. A relay cannot read the link, so it goes
//! by the bytes.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Instant;

/// Seconds over which bytes are counted.
const WINDOW_SECONDS: u64 = 2;
/// Most bytes of an idle link within that time, in both directions. A probe and its answer take
/// about 100 bytes. The two ends of an idle link send 2 probes, and those of a link in use 16.
const MAX_IDLE_BYTES: usize = 700;

/// Counts the bytes of one relayed link.
#[derive(Debug)]
pub(crate) struct Pace {
    opened_at: Instant,
    window: AtomicU64,
    bytes: AtomicUsize,
}

impl Pace {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            opened_at: now,
            window: AtomicU64::new(0),
            bytes: AtomicUsize::new(0),
        }
    }

    /// Counts bytes, and returns whether they show that the link is in use. Those of the first
    /// window do not, since it holds the handshake.
    pub(crate) fn count(&self, now: Instant, size: usize) -> bool {
        let window = now.saturating_duration_since(self.opened_at).as_secs() / WINDOW_SECONDS;
        if self.window.swap(window, Ordering::Relaxed) != window {
            self.bytes.store(0, Ordering::Relaxed);
        }
        let before = self.bytes.fetch_add(size, Ordering::Relaxed);
        window > 0 && before.saturating_add(size) > MAX_IDLE_BYTES
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "an instant to count from")]
mod tests {
    use super::*;
    use crate::link::{RELAY_PROBE_INTERVAL, STANDBY_PROBE_INTERVAL};

    #[test]
    fn fast_probes_are_use_and_slow_ones_are_not() {
        for (interval, expected) in [
            (STANDBY_PROBE_INTERVAL, false),
            (RELAY_PROBE_INTERVAL, true),
        ] {
            let start = Instant::now();
            let pace = Pace::new(start);
            assert!(!pace.count(start, 5000), "the handshake");
            let is_in_use = (1..20).any(|n| pace.count(start + interval * n, 200));
            assert_eq!(is_in_use, expected);
        }
    }
}
