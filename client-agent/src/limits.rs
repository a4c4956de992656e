//! Tells the operator that a limit has kept this agent from following a service.
#![allow(
    clippy::disallowed_methods,
    reason = "reads the clock to limit its log"
)]

use std::time::{Duration, Instant};

use parking_lot::Mutex;

const LOG_INTERVAL: Duration = Duration::from_secs(60);

static LOGGED: Mutex<Vec<(&str, Instant)>> = Mutex::new(Vec::new());

/// A limit that was reached within the last minute or two.
pub fn recent() -> Option<&'static str> {
    let (limit, at) = *LOGGED.lock().last()?;
    (at.elapsed() < 2 * LOG_INTERVAL).then_some(limit)
}

/// Counts a limit that was reached, and logs it once a minute.
pub fn reached(limit: &'static str, detail: &str) {
    metrics::counter!("causeway_agent_limit_reached_total", "limit" => limit).increment(1);
    let mut logged = LOGGED.lock();
    logged.retain(|(_, at)| at.elapsed() < LOG_INTERVAL);
    if logged.iter().all(|(other, _)| *other != limit) {
        logged.push((limit, Instant::now()));
        tracing::warn!(
            limit,
            detail,
            "a limit on lookups was reached; logged once a minute"
        );
    }
}
