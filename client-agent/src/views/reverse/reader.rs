//! Asks a server who has an address, and caches the answer briefly.
#![allow(clippy::disallowed_methods, reason = "reads the clock")]

use std::net::IpAddr;
use std::time::{Duration, Instant};

use causeway_proto::catalog::InventoryRequest;
use causeway_proto::catalog::catalog_client::CatalogClient;
use causeway_proto::channel::Channel;
use causeway_proto::meta::Meta;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::{Index, Owners};
use crate::views::ViewError;
use crate::views::expiring_cache::ExpiringCache;

/// How long the owners of an address are cached, and for how many addresses.
const OWNERS_TTL: Duration = Duration::from_secs(1);
const MAX_CACHED: usize = 4096;
/// A server of 0.7.0 answers with its whole catalog, which then serves all lookups for this time.
const CATALOG_TTL: Duration = Duration::from_secs(5);
const MAX_CATALOG_BYTES: usize = 256 << 20;
/// Further lookups wait, and may then find their answer in the cache.
const MAX_CONCURRENT_CALLS: usize = 4;

/// Access to the catalog of the agent's own datacenter.
pub(in crate::views) struct Catalog<'a> {
    pub(in crate::views) channel: Channel,
    pub(in crate::views) meta: Meta,
    pub(in crate::views) datacenter: &'a str,
}

pub(in crate::views) struct Reverse {
    owners: Mutex<ExpiringCache<Owners>>,
    /// The last whole catalog, with the time at which it expires.
    whole: Mutex<Option<(Instant, Index)>>,
    calls: Semaphore,
}

impl Default for Reverse {
    fn default() -> Self {
        Self {
            owners: Mutex::new(ExpiringCache::new(MAX_CACHED)),
            whole: Mutex::default(),
            calls: Semaphore::new(MAX_CONCURRENT_CALLS),
        }
    }
}

impl Reverse {
    fn cached(&self, ip: IpAddr, address: &str) -> Option<Owners> {
        let now = Instant::now();
        let mut whole = self.whole.lock();
        whole.take_if(|(until, _)| *until <= now);
        match &*whole {
            Some((_, index)) => Some(index.owners(ip)),
            None => self.owners.lock().get(now, address),
        }
    }

    pub(in crate::views) async fn reverse_lookup(
        &self,
        ip: IpAddr,
        catalog: &Catalog<'_>,
    ) -> Result<Owners, ViewError> {
        let address = ip.to_string();
        if let Some(owners) = self.cached(ip, &address) {
            return Ok(owners);
        }
        let _turn = self.calls.acquire().await;
        if let Some(owners) = self.cached(ip, &address) {
            return Ok(owners);
        }

        let request = InventoryRequest {
            address: address.clone(),
            ..InventoryRequest::default()
        };
        let reply = CatalogClient::new(catalog.channel.clone())
            .max_decoding_message_size(MAX_CATALOG_BYTES)
            .inventory(catalog.meta.request(request))
            .await
            .map_err(|status| ViewError::of(catalog.datacenter, &status))?
            .into_inner();
        let index = Index::of(reply.nodes);
        let owners = index.owners(ip);
        let now = Instant::now();
        if reply.is_by_address {
            let mut cache = self.owners.lock();
            cache.insert(now, &address, owners.clone(), OWNERS_TTL);
        } else {
            *self.whole.lock() = Some((now + CATALOG_TTL, index));
        }
        Ok(owners)
    }
}
