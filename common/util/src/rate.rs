//! Rate limit by token bucket, like Go's `rate.Limiter`, which Consul uses.

use std::time::{Duration, Instant};

/// Parameters of a rate limit.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Rate {
    /// Calls a second; infinite: unlimited.
    pub per_second: f64,
    /// Size of the bucket: calls that may come at once.
    pub burst: u32,
}

impl Rate {
    /// From Consul's settings, where a negative rate means unlimited.
    pub fn new(per_second: f64, burst: u32) -> Self {
        Self {
            per_second: if per_second < 0.0 {
                f64::INFINITY
            } else {
                per_second
            },
            burst,
        }
    }
}

/// A token bucket.
#[derive(Debug)]
pub struct Bucket {
    rate: Rate,
    tokens: f64,
    refilled_at: Option<Instant>,
}

impl Bucket {
    /// A full bucket.
    pub fn new(rate: Rate) -> Self {
        Self {
            rate,
            tokens: f64::from(rate.burst),
            refilled_at: None,
        }
    }

    /// Changes the rate; tokens remain, up to the new size of the bucket.
    pub fn set_rate(&mut self, rate: Rate) {
        self.tokens = self.tokens.min(f64::from(rate.burst));
        self.rate = rate;
    }

    /// Takes a token; `false`: none is left.
    pub fn try_acquire(&mut self, now: Instant) -> bool {
        if self.rate.per_second.is_infinite() {
            return true;
        }
        let elapsed = self.refilled_at.map_or(Duration::ZERO, |refilled_at| {
            now.saturating_duration_since(refilled_at)
        });
        self.refilled_at = Some(now);
        let filled = self.tokens + elapsed.as_secs_f64() * self.rate.per_second;
        self.tokens = filled.min(f64::from(self.rate.burst));
        if self.tokens < 1.0 {
            return false;
        }
        self.tokens -= 1.0;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[allow(clippy::disallowed_methods, reason = "any instant does")]
    fn as_many_as_the_rate_and_a_burst() {
        let start = Instant::now();
        let mut bucket = Bucket::new(Rate::new(10.0, 3));
        let let_through =
            |bucket: &mut Bucket, ms| bucket.try_acquire(start + Duration::from_millis(ms));
        assert_eq!((0..5).filter(|_| let_through(&mut bucket, 0)).count(), 3);
        assert!(!let_through(&mut bucket, 90) && let_through(&mut bucket, 110));
        assert_eq!(
            (0..9).filter(|_| let_through(&mut bucket, 60_000)).count(),
            3,
            "rest is not saved up beyond the burst"
        );
        bucket.set_rate(Rate::new(-1.0, 1));
        assert!((0..1000).all(|_| let_through(&mut bucket, 60_000)));
        bucket.set_rate(Rate::new(0.0, 1));
        assert_eq!(
            (0..9).filter(|_| let_through(&mut bucket, 120_000)).count(),
            0,
            "what was taken stays taken"
        );
    }
}
