//! Counts and logs the connections that any listener drops at a limit.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Instant;

use parking_lot::Mutex;

use crate::serve::LogThrottle;

/// Name of the limit on all connections of a listener, which is a share of the process's open
/// files.
pub const OPEN_FILES: &str = "open files";

/// When each limit of each listener was last logged.
static LOGGED: Mutex<BTreeMap<(&str, &str), Instant>> = Mutex::new(BTreeMap::new());

/// Reports a connection that was refused or closed at a limit. `limit` is the name of the setting,
/// where there is one. Every connection is counted; each limit of a listener is logged once a
/// minute.
pub fn dropped_at_limit(listener: &'static str, limit: &'static str, client: Option<IpAddr>) {
    metrics::counter!("causeway_connections_dropped_total", "listener" => listener, "limit" => limit).increment(1);

    let now = Instant::now();
    let mut logged = LOGGED.lock();
    if logged
        .get(&(listener, limit))
        .is_some_and(|last| now.saturating_duration_since(*last) < LogThrottle::INTERVAL)
    {
        return;
    }
    logged.insert((listener, limit), now);
    drop(logged);

    let client = client.map(tracing::field::display);
    tracing::warn!(
        listener,
        limit,
        client,
        "dropped a connection at a limit; this is logged once a minute"
    );
}
