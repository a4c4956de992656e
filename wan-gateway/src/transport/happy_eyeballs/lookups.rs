//! Resolves the names of gateways and proxies.
//!
//! A lookup outlives the dial that started it, because one silent name server makes it take longer
//! than any dial. Meanwhile, and while the name does not resolve, dials use its last addresses.
#![allow(
    clippy::disallowed_methods,
    reason = "resolves names in tasks of their own"
)]

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use lru::LruCache;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, timeout_at};

use super::MAX_REMEMBERED;
use crate::transport::fault::{DialError, Fault};

/// The shortest time between two lookups of one name.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(1);
/// The time for which a dial prefers a running lookup to the previous result.
const PATIENCE: Duration = Duration::from_millis(100);
/// The system's resolver blocks a thread until it times out. Without this limit, a dead resolver
/// could use up the threads for disk access.
static THREADS: Semaphore = Semaphore::const_new(16);

#[derive(Debug, Default)]
struct Entry {
    /// The last addresses that were found. The one that last connected comes first.
    addresses: Vec<SocketAddr>,
    /// The error of the last lookup.
    error: Option<String>,
    started: Option<Instant>,
    is_running: bool,
}

impl Entry {
    fn prefer(&mut self, good: Option<SocketAddr>) {
        self.addresses.sort_by_key(|addr| Some(*addr) != good);
    }

    fn finish(&mut self, result: io::Result<Vec<SocketAddr>>) {
        self.is_running = false;
        self.error = result.as_ref().err().map(io::Error::to_string);
        if let Ok(found) = result {
            let previous = std::mem::replace(&mut self.addresses, found);
            self.prefer(previous.first().copied());
        }
    }
}

/// The names that were looked up, as `host:port`.
#[derive(Debug)]
pub(crate) struct Lookups(Mutex<LruCache<String, watch::Sender<Entry>>>);

impl Default for Lookups {
    fn default() -> Self {
        // The cache must not evict by itself, because a running lookup has to stay.
        Self(Mutex::new(LruCache::unbounded()))
    }
}

impl Lookups {
    /// Returns at least one address. The caller sets the deadline for a first lookup.
    pub(crate) async fn resolve(&self, name: &str) -> Result<Vec<SocketAddr>, DialError> {
        if let Ok(addr) = name.parse() {
            return Ok(vec![addr]);
        }
        let owned = name.to_owned();
        let lookup = async move {
            let _thread = THREADS.acquire().await;
            Ok(tokio::net::lookup_host(owned).await?.collect())
        };
        self.resolve_by(name, lookup).await
    }

    async fn resolve_by(
        &self,
        name: &str,
        lookup: impl Future<Output = io::Result<Vec<SocketAddr>>> + Send + 'static,
    ) -> Result<Vec<SocketAddr>, DialError> {
        let entry = self.entry(name)?;
        let now = Instant::now();
        let is_due = entry.send_if_modified(|entry| {
            let is_due =
                !entry.is_running && entry.started.is_none_or(|at| now >= at + LOOKUP_INTERVAL);
            if is_due {
                entry.started = Some(now);
                entry.is_running = true;
            }
            is_due
        });
        let mut changes = entry.subscribe();
        if is_due {
            // The task ends with the lookup, which cannot be cancelled.
            tokio::spawn(async move {
                let result = lookup.await;
                entry.send_modify(|entry| entry.finish(result));
            });
        }

        let until = changes.borrow().started.unwrap_or(now) + PATIENCE;
        let _ = timeout_at(until, changes.wait_for(|entry| !entry.is_running)).await;
        let has_result = |entry: &Entry| {
            !entry.is_running || entry.error.is_some() || !entry.addresses.is_empty()
        };
        let _ = changes.wait_for(has_result).await;
        let entry = changes.borrow();
        if entry.addresses.is_empty() {
            return Err(DialError::new(
                Fault::Name,
                entry.error.as_deref().unwrap_or("no address"),
            ));
        }
        Ok(entry.addresses.clone())
    }

    fn entry(&self, name: &str) -> Result<watch::Sender<Entry>, DialError> {
        let mut names = self.0.lock();
        if names.len() >= MAX_REMEMBERED && !names.contains(name) {
            let oldest = names.iter().rfind(|(_, entry)| !entry.borrow().is_running);
            let busy = || DialError::new(Fault::Name, "too many lookups wait for the resolver");
            let oldest = oldest.ok_or_else(busy)?.0.clone();
            names.pop(&oldest);
        }
        Ok(names
            .get_or_insert_ref(name, watch::Sender::default)
            .clone())
    }

    /// Makes this address of a name the first to be dialled.
    pub(super) fn prefer(&self, name: &str, good: SocketAddr) {
        if let Some(entry) = self.0.lock().get(name) {
            entry.send_modify(|entry| entry.prefer(Some(good)));
        }
    }

    /// The error of the last lookup, which earlier addresses may have hidden.
    pub(crate) fn error(&self, name: &str) -> Option<String> {
        self.0.lock().get(name)?.borrow().error.clone()
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{advance, sleep, timeout};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_lookup_outlives_dials_and_its_addresses_outlive_the_name_server() {
        let [a, b, c] = [1, 2, 3].map(|host| SocketAddr::from(([192, 0, 2, host], 443)));
        let lookups = Lookups::default();
        let dial = async |seconds, found: Option<Vec<SocketAddr>>| {
            advance(LOOKUP_INTERVAL).await;
            let lookup = async move {
                sleep(Duration::from_secs(seconds)).await;
                found.ok_or_else(|| io::Error::other("down"))
            };
            timeout(
                Duration::from_secs(3),
                lookups.resolve_by("hub:443", lookup),
            )
            .await
            .ok()
        };
        assert_eq!(dial(5, Some(vec![a, b])).await, None);
        assert_eq!(dial(5, None).await, Some(Ok(vec![a, b])));

        lookups.prefer("hub:443", b);
        assert_eq!(dial(0, None).await, Some(Ok(vec![b, a])));
        assert_eq!(lookups.error("hub:443").unwrap(), "down");
        assert_eq!(dial(0, Some(vec![c, b])).await, Some(Ok(vec![b, c])));
        assert_eq!(dial(60, None).await, Some(Ok(vec![b, c])));
    }
}
