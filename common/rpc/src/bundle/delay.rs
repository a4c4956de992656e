//! Measures how long the batches of a bundle wait in the queues of a link. Pure.

use std::time::Duration;

use tokio::time::Instant;

/// The clocks of two machines may differ in speed by one part in this many.
const DRIFT_DIVISOR: u32 = 50;

/// The time by which the last batch took longer than the quickest one.
#[derive(Default)]
pub(super) struct Delay {
    /// When the last batch arrived, and when it was sent by the server's clock.
    last: Option<(Instant, u64)>,
    delay: Duration,
}

impl Delay {
    /// Returns the delay of the next batch. It is zero for one without a time.
    pub(super) fn measure(&mut self, now: Instant, sent_ms: u64) -> Duration {
        if sent_ms > 0
            && let Some((arrived, earlier_ms)) = self.last.replace((now, sent_ms))
        {
            let here = now - arrived;
            let there = Duration::from_millis(sent_ms.saturating_sub(earlier_ms));
            self.delay = (self.delay + here - here / DRIFT_DIVISOR).saturating_sub(there);
        }
        self.delay
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_queue_is_a_delay_and_a_slower_clock_is_not() {
        let (start, mut delay) = (Instant::now(), Delay::default());
        let mut measure = |seconds, sent_ms| {
            let now = start + Duration::from_secs(seconds);
            delay.measure(now, sent_ms).as_millis()
        };
        assert!((1..=1000).all(|second| measure(second, second * 990) == 0));
        assert_eq!(measure(1005, 991_000), 3900);
        assert_eq!(measure(1005, 995_000), 0);
    }
}
