//! Heartbeats of views, which either a view's own stream sends, or its bundle.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, Interval, MissedTickBehavior};

/// Interval of the heartbeats of a view that is in no bundle.
pub(crate) const INTERVAL: Duration = Duration::from_secs(1);
/// Heartbeats fall on multiples of this time, so that those of many streams share their wake-ups.
const GRID: Duration = Duration::from_millis(50);

/// Marks a subscription whose heartbeats a bundle can send.
#[derive(Clone, Copy)]
pub(crate) struct MayBundle;

/// Returns the time since the server's data was complete. It marks a response that leaves its
/// heartbeats to a bundle.
#[derive(Clone)]
pub(crate) struct Staleness(pub(crate) Arc<dyn Fn() -> Duration + Send + Sync>);

/// A timer on the grid that starts at `origin`. It first ticks within one interval.
pub(crate) fn timer(origin: Instant, now: Instant, interval: Duration) -> Interval {
    let beyond = u64::try_from((now - origin).as_nanos() % GRID.as_nanos()).unwrap_or_default();
    let mut timer =
        tokio::time::interval_at(now + interval - Duration::from_nanos(beyond), interval);
    timer.set_missed_tick_behavior(MissedTickBehavior::Skip);
    timer
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn heartbeats_of_many_streams_come_together_and_in_time() {
        let interval = Duration::from_secs(1);
        let origin = tokio::time::interval(interval).tick().await;
        let mut moments = BTreeSet::new();
        for opened in (0..200).map(|ms| origin + Duration::from_millis(ms)) {
            let beat = timer(origin, opened, interval).tick().await;
            assert!(beat <= opened + interval);
            moments.insert(beat);
        }
        assert_eq!(moments.len(), 4, "one for every 50 ms");
    }
}
