//! Limits how often a log line about the same subject is repeated.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Shortest interval between two lines about one subject.
const MIN_LOG_INTERVAL: Duration = Duration::from_secs(60);
/// Subjects remembered; while there are as many, no new subject is logged.
const MAX_SUBJECTS: usize = 4096;

/// Allows one line a minute for each subject.
#[derive(Debug, Default)]
pub(crate) struct LogLimiter(BTreeMap<String, Instant>);

impl LogLimiter {
    /// Whether a line about this subject may be logged now.
    pub(crate) fn due(&mut self, now: Instant, subject: &str) -> bool {
        self.0
            .retain(|_, logged| now.saturating_duration_since(*logged) < MIN_LOG_INTERVAL);
        if self.0.len() >= MAX_SUBJECTS || self.0.contains_key(subject) {
            return false;
        }
        self.0.insert(subject.to_owned(), now);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[allow(clippy::disallowed_methods, reason = "an instant to count from")]
    fn one_line_a_minute_for_each_subject() {
        let now = Instant::now();
        let mut limiter = LogLimiter::default();
        assert!(
            limiter.due(now, "b")
                && !limiter.due(now + MIN_LOG_INTERVAL / 2, "b")
                && limiter.due(now, "c")
        );
        assert!(limiter.due(now + MIN_LOG_INTERVAL, "b"));
    }
}
