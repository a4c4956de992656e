//! Exports of this datacenter by importing datacenter, read from the servers and cached briefly.
#![allow(clippy::disallowed_methods, reason = "reads the clock")]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use causeway_proto::channel::Channel;
use causeway_proto::meta::Meta;
use causeway_proto::status::ExportsRequest;
use causeway_proto::status::status_client::StatusClient;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::{Instant, timeout};

use crate::exports::Exports;

/// Maximum age of cached exports for a new flow, and the interval of checks of running flows.
pub(super) const EXPORTS_MAX_AGE: Duration = Duration::from_secs(2);
/// Time after which unused entries are evicted.
const CACHE_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout of a request to the servers.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Why the exports are unknown.
#[derive(Debug, thiserror::Error)]
pub(super) enum ExportsError {
    #[error("cannot read the exports from the servers")]
    Timeout,
    #[error("cannot read the exports from the servers: {}", .0.message())]
    Failed(tonic::Status),
}

/// Rights of a datacenter as reported by the servers.
struct CachedExports {
    at: Instant,
    exports: Arc<Exports>,
}

/// The exports of this datacenter, by importing datacenter.
pub(super) struct ExportsCache {
    servers: Channel,
    cached: Mutex<BTreeMap<String, CachedExports>>,
}

impl ExportsCache {
    /// `servers`: where to read the exports.
    pub(super) fn new(servers: Channel) -> Self {
        Self {
            servers,
            cached: Mutex::default(),
        }
    }

    fn cached(&self) -> MutexGuard<'_, BTreeMap<String, CachedExports>> {
        self.cached.lock()
    }

    /// The services that another datacenter may connect to. `age`: maximum age of a cached entry.
    pub(super) async fn get(
        &self,
        from: &str,
        age: Duration,
    ) -> Result<Arc<Exports>, ExportsError> {
        if let Some(cached) = self
            .cached()
            .get(from)
            .filter(|cached| cached.at.elapsed() < age)
        {
            return Ok(cached.exports.clone());
        }
        let at = Instant::now();
        let meta = Meta {
            from: Some(from.to_owned()).filter(|from| !from.is_empty()),
            ..Meta::default()
        };
        let mut client = StatusClient::new(self.servers.clone());
        let response = timeout(
            REQUEST_TIMEOUT,
            client.exports(meta.request(ExportsRequest::default())),
        )
        .await;
        let reply = response
            .map_err(|_| ExportsError::Timeout)?
            .map_err(ExportsError::Failed)?;
        let exports = Arc::new(Exports::of(reply.get_ref()));
        self.cached().insert(
            from.to_owned(),
            CachedExports {
                at,
                exports: exports.clone(),
            },
        );
        Ok(exports)
    }

    /// Whether a datacenter may connect to anything. Without an answer from the servers this is
    /// assumed, so that allowed flows continue.
    pub(super) async fn may_connect(&self, from: &str) -> bool {
        let known = self
            .cached()
            .get(from)
            .is_some_and(|cached| !cached.exports.is_empty());
        known
            || !self
                .get(from, EXPORTS_MAX_AGE)
                .await
                .is_ok_and(|exports| exports.is_empty())
    }

    /// Evicts entries that were not used lately, except for these datacenters.
    pub(super) fn evict(&self, used: &[String]) {
        self.cached()
            .retain(|from, cached| used.contains(from) || cached.at.elapsed() < CACHE_IDLE_TIMEOUT);
    }
}
