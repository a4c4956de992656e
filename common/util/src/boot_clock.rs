//! Time that counts suspensions of the machine. The clock of [`std::time::Instant`] and of timers
//! stops meanwhile, so data that it dates seems current when the machine resumes.
//!
//! Reads the clocks: Linux has one that counts suspensions and one that does not. On other systems
//! none is noticed.
#![allow(clippy::disallowed_methods, reason = "this file reads the clocks")]

use std::sync::LazyLock;
use std::time::{Duration, Instant};

#[cfg(target_os = "linux")]
use rustix::time::{ClockId, clock_gettime};

use crate::clock::millis;

/// The time by a clock that goes on while the machine is suspended. It is ahead of [`Instant::now`]
/// by the suspensions since the first call, so it dates data, and sets no deadlines.
pub fn now() -> Instant {
    static ORIGIN: LazyLock<Option<(Duration, Instant)>> =
        LazyLock::new(|| Some((since_boot()?, Instant::now())));
    let counted =
        ORIGIN.and_then(|(before, origin)| Some(origin + since_boot()?.saturating_sub(before)));
    counted.unwrap_or_else(Instant::now)
}

/// Total time for which the machine was suspended since boot, milliseconds.
pub fn suspended_ms() -> u64 {
    // Read in this order, so that a pause in between is not taken for a suspension.
    let suspended = since_boot()
        .zip(awake())
        .map(|(all, awake)| all.saturating_sub(awake));
    millis(suspended.unwrap_or_default())
}

#[cfg(target_os = "linux")]
fn since_boot() -> Option<Duration> {
    clock_gettime(ClockId::Boottime).try_into().ok()
}

#[cfg(target_os = "linux")]
fn awake() -> Option<Duration> {
    clock_gettime(ClockId::Monotonic).try_into().ok()
}

#[cfg(not(target_os = "linux"))]
fn since_boot() -> Option<Duration> {
    None
}

#[cfg(not(target_os = "linux"))]
fn awake() -> Option<Duration> {
    None
}
