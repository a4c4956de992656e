//! Retries of failed saves: when, and which failures are logged.

use std::time::{Duration, Instant};

use crate::backoff;

/// Delay after the first failure; it doubles with each further one.
const INITIAL_RETRY_DELAY: Duration = Duration::from_secs(5);
/// Maximum delay between attempts.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(300);

/// Failures in a row to save a file.
#[derive(Debug, Default)]
pub struct SaveRetries {
    failures: u32,
    retry_at: Option<Instant>,
}

impl SaveRetries {
    /// Whether a save may start: none has failed, or the delay after the last failure is over.
    pub fn is_due(&self, now: Instant) -> bool {
        self.retry_at.is_none_or(|retry_at| now >= retry_at)
    }

    /// When the delay after the last failure ends; `None`: the last save succeeded.
    pub fn due_at(&self) -> Option<Instant> {
        self.retry_at
    }

    /// Whether the last save failed. Only the first failure in a row is to be logged.
    pub fn is_failing(&self) -> bool {
        self.failures > 0
    }

    /// Records the result of a save.
    pub fn record(&mut self, now: Instant, saved: bool) {
        self.failures = if saved {
            0
        } else {
            self.failures.saturating_add(1)
        };
        self.retry_at = self.is_failing().then(|| {
            now + backoff::delay_without_jitter(INITIAL_RETRY_DELAY, MAX_RETRY_DELAY, self.failures)
        });
    }
}

/// The content of a file that is saved whenever it changes.
#[derive(Debug, Default)]
pub struct SavedContent<T> {
    content: T,
    retries: SaveRetries,
}

impl<T: PartialEq> SavedContent<T> {
    /// The file has this content.
    pub fn new(content: T) -> Self {
        Self {
            content,
            retries: SaveRetries::default(),
        }
    }

    /// Whether to save this content now.
    pub fn is_due(&self, now: Instant, content: &T) -> bool {
        self.is_outdated(content) && self.retries.is_due(now)
    }

    /// Whether the file has another content.
    pub fn is_outdated(&self, content: &T) -> bool {
        self.content != *content
    }

    /// See [`SaveRetries::is_failing`].
    pub fn is_failing(&self) -> bool {
        self.retries.is_failing()
    }

    /// Records the result of saving this content.
    pub fn record(&mut self, now: Instant, content: T, saved: bool) {
        if saved {
            self.content = content;
        }
        self.retries.record(now, saved);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[allow(clippy::disallowed_methods, reason = "an instant to count from")]
    fn failed_saves_are_repeated_ever_less_often_without_a_change() {
        let start = Instant::now();
        let mut saved = SavedContent::new("old");
        let mut tries = Vec::new();
        for second in 0..1000 {
            let now = start + Duration::from_secs(second);
            if saved.is_due(now, &"new") {
                assert_eq!(
                    saved.is_failing(),
                    second > 0,
                    "only the first failure is logged"
                );
                tries.push(second);
                saved.record(now, "new", false);
            }
        }
        assert_eq!(tries, [0, 5, 15, 35, 75, 155, 315, 615, 915]);
        let later = start + Duration::from_secs(2000);
        assert!(saved.is_due(later, &"new") && !saved.is_due(later, &"old"));
        saved.record(later, "new", true);
        assert!(
            !saved.is_failing() && !saved.is_due(later, &"new") && saved.is_due(later, &"newer")
        );
    }
}
