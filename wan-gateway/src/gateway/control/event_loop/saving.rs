#![allow(
    clippy::disallowed_methods,
    reason = "starts the threads that write files"
)]
//! Saves a file of the control loop: one write at a time, and again after a failure.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Instant;

use causeway_util::files::SaveRetries;
use futures::FutureExt as _;
use tokio::task::JoinHandle;

/// State of one file.
#[derive(Debug)]
pub(super) struct SavedFile {
    is_outdated: bool,
    /// The write in progress; returns whether it succeeded.
    writing: Option<JoinHandle<bool>>,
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
            let Some(result) = writing.now_or_never() else {
                return false;
            };
            self.writing = None;
            // There is no result if the runtime shuts down.
            let saved = result.unwrap_or(true);
            self.is_outdated |= !saved;
            self.retries.record(now, saved);
        }
        self.is_outdated && self.retries.is_due(now)
    }

    /// Writes the file on a thread that may block. `log` gets the first error in a row.
    pub(super) fn write(
        &mut self,
        write: impl FnOnce() -> io::Result<()> + Send + 'static,
        log: impl FnOnce(&io::Error) + Send + 'static,
    ) {
        self.is_outdated = false;
        let is_logged = self.retries.is_failing();
        self.writing = Some(tokio::task::spawn_blocking(move || {
            // The panic itself is in the log already, without the file.
            let panicked = |_| {
                Err(io::Error::other(
                    "a defect: the thread that writes it panicked",
                ))
            };
            let written = catch_unwind(AssertUnwindSafe(write)).unwrap_or_else(panicked);
            if let Err(error) = &written
                && !is_logged
            {
                log(error);
            }
            written.is_ok()
        }));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn a_failed_write_is_repeated_and_logged_once() {
        let mut file = SavedFile::new(true);
        let logged = Arc::new(AtomicU32::new(0));
        let start = Instant::now();
        let mut now = start;
        let writes: [fn() -> io::Result<()>; 3] = [
            || panic!("a defect"),
            || Err(io::Error::other("the disk is full")),
            || Ok(()),
        ];
        for write in writes {
            assert!(file.is_due(now));
            let counter = Arc::clone(&logged);
            let log = move |_: &io::Error| {
                counter.fetch_add(1, Ordering::SeqCst);
            };
            file.write(write, log);
            while !file.writing.as_ref().unwrap().is_finished() {
                tokio::task::yield_now().await;
            }
            assert!(!file.is_due(now), "it pauses first");
            now += Duration::from_secs(60);
        }
        assert!(!file.is_due(now), "it was saved");
        assert_eq!(logged.load(Ordering::SeqCst), 1);
    }
}
