//! Reads the logs of running processes.
//!
//! A node hands its lines to a thread, so a line can reach the file after the response that
//! followed it. A test that read the file at once would miss the line on a busy machine, or would
//! wrongly find that a secret is absent.

use std::fs;
use std::path::Path;

use super::{TEST_TIMEOUT, wait};

/// Reads a log with every line that the process `pid` has logged before this call.
pub(crate) fn read(file: &Path, pid: Option<u32>) -> String {
    let threads = pid.and_then(|pid| fs::read_dir(format!("/proc/{pid}/task")).ok());
    for thread in threads.into_iter().flatten().flatten() {
        // The writer sleeps only when its queue is empty. R is running, and D waits for the disk.
        wait(
            "the end of a log's queue",
            TEST_TIMEOUT,
            || match fs::read_to_string(thread.path().join("stat")) {
                Ok(stat) if stat.contains("(log) R") || stat.contains("(log) D") => Err(stat),
                _ => Ok(()),
            },
        );
    }
    fs::read_to_string(file).unwrap_or_default()
}

/// Waits until a log contains `text`; `log` reads it.
pub fn wait_for_log(text: &str, log: impl Fn() -> String) {
    wait(
        &format!("`{text}` in the log"),
        TEST_TIMEOUT,
        || match log() {
            log if log.contains(text) => Ok(()),
            log => Err(log),
        },
    );
}
