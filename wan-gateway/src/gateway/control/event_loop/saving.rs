//! Decides when a file is saved: one write at a time, and again after a failure.

use std::time::Instant;

use causeway_util::files::SaveRetries;
use tokio::sync::oneshot::{self, error::TryRecvError};

use super::effect::{Effect, File};

/// State of one file.
#[derive(Debug)]
pub(super) struct SavedFile {
    is_outdated: bool,
    /// Says whether the write in progress succeeded.
    writing: Option<oneshot::Receiver<bool>>,
    retries: SaveRetries,
}

impl SavedFile {
    pub(super) fn new(is_outdated: bool) -> Self {
        Self {
            is_outdated,
            writing: None,
            retries: SaveRetries::default(),
        }
    }

    /// Records that the content changed.
    pub(super) fn mark_outdated(&mut self) {
        self.is_outdated = true;
    }

    /// Whether to write the file now: it is out of date, no write is in progress, and the delay
    /// after a failed one is over.
    pub(super) fn is_due(&mut self, now: Instant) -> bool {
        if let Some(writing) = &mut self.writing {
            let saved = match writing.try_recv() {
                Err(TryRecvError::Empty) => return false,
                // A thread that panics gives no result.
                result => result.unwrap_or(false),
            };
            self.writing = None;
            self.is_outdated |= !saved;
            self.retries.record(now, saved);
        }
        self.is_outdated && self.retries.is_due(now)
    }

    /// Returns the effect that writes the file.
    pub(super) fn write(&mut self, file: File) -> Effect {
        let (done, writing) = oneshot::channel();
        self.is_outdated = false;
        self.writing = Some(writing);
        Effect::Save {
            file,
            is_retry: self.retries.is_failing(),
            done,
        }
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "an instant to count from")]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_failed_write_is_repeated_and_logged_once() {
        let mut file = SavedFile::new(true);
        let mut now = Instant::now();
        for (attempt, result) in [None, Some(false), Some(true)].into_iter().enumerate() {
            assert!(file.is_due(now));
            let Effect::Save { is_retry, done, .. } = file.write(File::Names(Default::default()))
            else {
                panic!("nothing is saved")
            };
            assert_eq!(is_retry, attempt > 0);
            assert!(!file.is_due(now), "a write is in progress");
            match result {
                Some(result) => done.send(result).unwrap(),
                None => drop(done),
            }
            assert!(!file.is_due(now), "it pauses first");
            now += Duration::from_secs(60);
        }
        assert!(!file.is_due(now), "it was saved");
    }
}
