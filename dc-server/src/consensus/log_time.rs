//! Measures the time between two commands, which the log carries. Pure.
//!
//! The log's time must not run faster than a clock: records of retried writes are evicted by it
//! (see `store/dedup.rs`), and a write that seems younger than its evicted record would be applied
//! twice. A new leader does not know when its predecessor wrote the last command, so it counts from
//! its own first one.

/// The last command that this server wrote.
#[derive(Debug, Default)]
pub(super) struct LogTime {
    term: u64,
    last_ms: u64,
}

impl LogTime {
    /// Milliseconds since the previous command of this term; 0 for the first one. `now_ms`: of this
    /// server's monotonic clock.
    pub(super) fn advance(&mut self, term: u64, now_ms: u64) -> u64 {
        let elapsed = if self.term == term {
            now_ms.saturating_sub(self.last_ms)
        } else {
            0
        };
        (self.term, self.last_ms) = (term, now_ms);
        elapsed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_before_a_leaders_first_command_does_not_count() {
        let mut time = LogTime::default();
        let all = [
            (3, 90_000),
            (3, 90_020),
            (3, 90_020),
            (5, 200_000),
            (5, 200_300),
        ];
        assert_eq!(
            all.map(|(term, now_ms)| time.advance(term, now_ms)),
            [0, 20, 0, 0, 300]
        );
    }
}
