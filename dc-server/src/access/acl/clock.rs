//! The time by which tokens expire, when the wall clock may be set back. Pure.
//!
//! A server cannot tell a correction from a mistake, so both get the same rules:
//!
//! | The token | expires |
//! |---|---|
//! | arrived after the clock was set back | by the wall clock |
//! | is older, and had expired | at once, so it stays expired |
//! | is older, and was dated in what is now the future | when its own lifetime has passed |
//! | is any other | by the wall clock |

use std::collections::VecDeque;
use std::time::Instant;

use causeway_proto::acl::Token;

/// The leader deletes expired tokens within seconds, so few setbacks matter.
const MAX_SETBACKS: usize = 64;

#[derive(Debug, Clone, Copy)]
struct Reading {
    wall_ms: u64,
    at: Instant,
    /// The index of the store at that moment.
    index: u64,
}

impl Reading {
    /// The time that an untouched clock would show.
    fn projected_ms(&self, now: Instant) -> u64 {
        let passed = now.saturating_duration_since(self.at).as_millis();
        self.wall_ms
            .saturating_add(passed.try_into().unwrap_or(u64::MAX))
    }
}

/// Remembers the moments at which the wall clock was set back.
#[derive(Debug, Default)]
pub struct Clock {
    last: Option<Reading>,
    /// The readings before and after each.
    setbacks: VecDeque<[Reading; 2]>,
}

impl Clock {
    /// Takes a reading of both clocks, and of the store's index.
    pub fn observe(&mut self, wall_ms: u64, at: Instant, index: u64) {
        let mut new = Reading { wall_ms, at, index };
        if let Some(last) = self.last {
            let projected_ms = last.projected_ms(at);
            // A smaller difference means that the clock is being slewed.
            let slack_ms = 1000 + (projected_ms - last.wall_ms) / 100;
            if wall_ms.saturating_add(slack_ms) < projected_ms {
                self.setbacks.push_front([last, new]);
                self.setbacks.truncate(MAX_SETBACKS);
            } else {
                new.wall_ms = wall_ms.max(last.wall_ms);
            }
            new.index = index.max(last.index);
        }
        self.last = Some(new);
    }

    /// Whether a token had expired at the last reading.
    pub fn has_expired(&self, token: &Token) -> bool {
        let Some(now) = self.last.filter(|_| token.expiration_time_ms > 0) else {
            return false;
        };
        let survived = self
            .setbacks
            .iter()
            .filter(|[before, _]| token.create_index <= before.index);
        let times = survived.map(|[before, after]| {
            let is_from_future = token.create_time_ns / 1_000_000 > after.wall_ms;
            before.projected_ms(if is_from_future { now.at } else { after.at })
        });
        token.expiration_time_ms <= times.fold(now.wall_ms, u64::max)
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "needs an instant to start from")]
mod tests {
    use std::time::Duration;

    use super::*;

    const MINUTE: u64 = 60_000;

    #[test]
    fn tokens_follow_a_corrected_clock_and_expired_ones_stay_expired() {
        let token = |create_index, created: u64, expires: u64| Token {
            create_index,
            create_time_ns: created * MINUTE * 1_000_000,
            expiration_time_ms: expires * MINUTE,
            ..Token::default()
        };
        let (expired, long, dated_ahead, new) = (
            token(1, 0, 60),
            token(2, 0, 200),
            token(3, 130, 140),
            token(4, 11, 71),
        );
        let start = Instant::now();
        let mut clock = Clock::default();
        // At minute 10, the clock is two hours ahead.
        clock.observe(130 * MINUTE, start, 3);
        for minute in 11..=200 {
            clock.observe(
                minute * MINUTE,
                start + Duration::from_millis((minute - 10) * MINUTE),
                4,
            );
            assert_eq!(
                [&expired, &dated_ahead, &new, &long].map(|token| clock.has_expired(token)),
                [true, minute >= 20, minute >= 71, minute >= 200],
                "{minute}"
            );
        }
    }
}
