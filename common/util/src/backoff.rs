//! Exponential backoff with jitter.

use std::time::Duration;

/// The delay after the failure of this attempt (counted from 1): `base`, doubled each time up to
/// `max`, then multiplied by a factor from 0.5 to 1 that `jitter` (from 0 to 1) selects, so that
/// clients that failed together do not retry together.
pub fn delay(base: Duration, max: Duration, attempt: u32, jitter: f64) -> Duration {
    delay_without_jitter(base, max, attempt).mul_f64(0.5 + jitter.clamp(0.0, 1.0) / 2.0)
}

/// [`delay`] without jitter, for callers that add their own.
pub fn delay_without_jitter(base: Duration, max: Duration, attempt: u32) -> Duration {
    base.saturating_mul(1 << attempt.saturating_sub(1).min(30))
        .min(max)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_the_longest() {
        let (ms, pause_for) = (Duration::from_millis, |attempt, jitter| {
            delay(
                Duration::from_millis(100),
                Duration::from_secs(5),
                attempt,
                jitter,
            )
        });
        assert_eq!(
            [0, 1, 2, 6, 7, u32::MAX].map(|n| pause_for(n, 1.0)),
            [100, 100, 200, 3200, 5000, 5000].map(ms)
        );
        assert_eq!((pause_for(2, 0.0), pause_for(2, 0.5)), (ms(100), ms(150)));
        assert_eq!(delay_without_jitter(ms(100), ms(250), 3), ms(250));
    }
}
