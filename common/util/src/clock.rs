//! Unix time in milliseconds, as messages carry it.
#![allow(clippy::disallowed_methods, reason = "watches the wall clock")]

use std::time::{SystemTime, UNIX_EPOCH};

/// Milliseconds since 1970; 0 for earlier times.
pub fn unix_ms(time: SystemTime) -> u64 {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// Sleeps for this time, or until the wall clock has moved as far in either direction, as it does
/// after a suspension or a correction.
pub async fn sleep_by_wall(time: std::time::Duration) {
    let start = SystemTime::now();
    let jump = async {
        while start.elapsed().unwrap_or_else(|back| back.duration()) < time {
            tokio::time::sleep(std::time::Duration::from_secs(3)).await;
        }
    };
    let _ = tokio::time::timeout(time, jump).await;
}
