//! Exponential backoff with jitter.

use std::time::Duration;

/// The pause after this many failures (from 1): doubled each time up to `longest`, then multiplied by a factor from 0.5 to 1 that
/// `chance` (from 0 to 1) selects, so that clients that failed together do not retry together.
pub fn pause(first: Duration, longest: Duration, failures: u32, chance: f64) -> Duration {
    doubled(first, longest, failures).mul_f64(0.5 + chance.clamp(0.0, 1.0) / 2.0)
}

/// [`pause`] without jitter, for callers that add their own.
pub fn doubled(first: Duration, longest: Duration, failures: u32) -> Duration {
    first.saturating_mul(1 << failures.saturating_sub(1).min(30)).min(longest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_the_longest() {
        let (ms, of) = (Duration::from_millis, |failures, chance| {
            pause(Duration::from_millis(100), Duration::from_secs(5), failures, chance)
        });
        assert_eq!([0, 1, 2, 6, 7, u32::MAX].map(|n| of(n, 1.0)), [100, 100, 200, 3200, 5000, 5000].map(ms));
        assert_eq!((of(2, 0.0), of(2, 0.5)), (ms(100), ms(150)));
        assert_eq!(doubled(ms(100), ms(250), 3), ms(250));
    }
}
