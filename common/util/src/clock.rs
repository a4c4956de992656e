//! Times and durations as the numbers that messages carry.
#![allow(clippy::disallowed_methods, reason = "watches the wall clock")]

use std::time::{Duration, SystemTime, UNIX_EPOCH};

pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

pub fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

/// The time since 1970; 0 for earlier times.
pub fn since_epoch(time: SystemTime) -> Duration {
    time.duration_since(UNIX_EPOCH).unwrap_or_default()
}

pub fn unix_ms(time: SystemTime) -> u64 {
    millis(since_epoch(time))
}

/// Sleeps for this time, or until the wall clock has moved as far in either direction, as it does
/// after a suspension or a correction.
pub async fn sleep_by_wall(time: Duration) {
    let start = SystemTime::now();
    let jump = async {
        while start.elapsed().unwrap_or_else(|back| back.duration()) < time {
            tokio::time::sleep(Duration::from_secs(3)).await;
        }
    };
    let _ = tokio::time::timeout(time, jump).await;
}
