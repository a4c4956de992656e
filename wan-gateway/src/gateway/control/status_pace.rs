//! Limits how often the status is rebuilt, because its cost grows with the federation.

use std::time::{Duration, Instant};

use crate::link::FederationSize;

/// The interval between publications for each datacenter, and its bounds.
const INTERVAL_PER_DATACENTER: Duration = Duration::from_millis(5);
const MIN_INTERVAL: Duration = Duration::from_millis(100);
const MAX_INTERVAL: Duration = Duration::from_secs(1);
/// Publications may take a tenth of the time, but they are never further apart than this.
const MAX_COSTLY_INTERVAL: Duration = Duration::from_secs(10);
/// Changes of links in a row that are published without delay. A cut ends up to four connections:
/// QUIC and TCP to each of two gateways.
const BURST: u32 = 4;

/// Decides when the status may be published.
#[derive(Debug)]
pub(crate) struct StatusPace {
    next_at: Instant,
    /// When a whole [`BURST`] is available again.
    refilled_at: Instant,
}

fn interval(size: FederationSize) -> Duration {
    size.times(INTERVAL_PER_DATACENTER, MAX_INTERVAL)
        .max(MIN_INTERVAL)
}

impl StatusPace {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            next_at: now,
            refilled_at: now,
        }
    }

    /// When the next publication may start.
    pub(crate) fn next_at(&self) -> Instant {
        self.next_at
    }

    /// Records a publication that took `cost`.
    pub(crate) fn record(&mut self, started: Instant, cost: Duration, size: FederationSize) {
        self.next_at = started + (cost * 10).clamp(interval(size), MAX_COSTLY_INTERVAL);
    }

    /// Allows a publication now, because a link came or went. This has no effect if the last one
    /// was costly, or if the links of a large federation keep changing.
    pub(crate) fn expedite(&mut self, now: Instant, size: FederationSize) {
        if now >= self.next_at || self.next_at > now + MAX_INTERVAL {
            return;
        }
        if !size.recomputes_eagerly() {
            let refill = interval(size) * 2;
            let refilled_at = self.refilled_at.max(now) + refill;
            if refilled_at > now + refill * BURST {
                return;
            }
            self.refilled_at = refilled_at;
        }
        self.next_at = now;
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "an instant to count from")]
mod tests {
    use super::*;

    /// The times of the publications in milliseconds, if a link changes every 10 ms for 10 s.
    fn publications(datacenters: usize, cost_ms: u64) -> Vec<u64> {
        let start = Instant::now();
        let size = FederationSize(datacenters);
        let mut pace = StatusPace::new(start);
        let mut times = Vec::new();
        for ms in (0..10_000).step_by(10) {
            let now = start + Duration::from_millis(ms);
            pace.expedite(now, size);
            if now >= pace.next_at() {
                pace.record(now, Duration::from_millis(cost_ms), size);
                times.push(ms);
            }
        }
        times
    }

    #[test]
    fn a_large_federation_publishes_the_first_changes_at_once_and_later_ones_together() {
        let times = publications(500, 1);
        assert_eq!(times[..6], [0, 10, 20, 30, 40, 1040]);
        assert!(times.len() < 20, "{times:?}");
        assert!(times.windows(2).all(|pair| pair[1] - pair[0] <= 1000));
    }

    #[test]
    fn a_small_federation_publishes_every_change_unless_that_is_costly() {
        assert_eq!(publications(5, 1).len(), 1000);
        assert_eq!(publications(5, 500), [0, 4000, 8000]);
    }
}
