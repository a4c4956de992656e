//! Monotonic wall clock for the expiry of tokens. Pure.
//!
//! Setting the clock back must not revive expired tokens. While the clock is behind, time passes at
//! its normal speed.

use std::time::{Duration, Instant};

/// The last time returned.
#[derive(Debug, Clone, Copy)]
pub struct Clock {
    /// Unix time, nanoseconds.
    reported_ns: u64,
    at: Instant,
}

impl Clock {
    /// Starts with the system clock.
    pub fn new(wall_ns: u64, now: Instant) -> Self {
        Self {
            reported_ns: wall_ns,
            at: now,
        }
    }

    /// Unix time in nanoseconds: the system clock or, if that was set back, the time it would show.
    pub fn unix_ns(&mut self, wall_ns: u64, now: Instant) -> u64 {
        let passed = now.saturating_duration_since(self.at);
        let projected_ns = self
            .reported_ns
            .saturating_add(u64::try_from(passed.as_nanos()).unwrap_or(u64::MAX));
        // A difference below one percent means that the clock is being slewed (corrected
        // gradually).
        let slewed = Duration::from_nanos(projected_ns.saturating_sub(wall_ns)) < passed / 100;
        self.reported_ns = if slewed {
            wall_ns.max(self.reported_ns)
        } else {
            wall_ns.max(projected_ns)
        };
        self.at = now;
        self.reported_ns
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::disallowed_methods, reason = "any instant does")]

    use super::*;

    const S: u64 = 1_000_000_000;

    #[test]
    fn time_goes_on_while_the_clock_was_set_back() {
        let start = Instant::now();
        let at = |s: u64| start + Duration::from_secs(s);
        let mut clock = Clock::new(1000 * S, start);
        assert_eq!(clock.unix_ns(1010 * S, at(10)), 1010 * S);
        // An hour back: a token that expires at 1020 still does so on time.
        assert_eq!(clock.unix_ns(10 * S, at(15)), 1015 * S);
        assert_eq!(clock.unix_ns(16 * S, at(21)), 1021 * S);
        // Corrected, and ahead.
        assert_eq!(clock.unix_ns(1030 * S, at(30)), 1030 * S);
        assert_eq!(clock.unix_ns(5000 * S, at(31)), 5000 * S);
        assert_eq!(
            clock.unix_ns(1032 * S, at(32)),
            5001 * S,
            "what was told holds"
        );
    }

    #[test]
    fn a_clock_that_is_slowed_down_is_followed() {
        let start = Instant::now();
        let mut clock = Clock::new(0, start);
        let mut last = 0;
        for s in 1..1000 {
            let now = clock.unix_ns(s * (S - S / 1000), start + Duration::from_secs(s));
            assert!(now >= last && now <= s * S, "{s}: {now}");
            last = now;
        }
        assert_eq!(last, 999 * (S - S / 1000));
    }
}
