//! Listens for the peers of this agent's services without waiting for a lookup.
//!
//! The members of a cluster store each other's virtual addresses and never look them up. So a
//! service names the datacenters of its peers in its metadata, under [`PEERS_KEY`].
#![allow(clippy::disallowed_methods, reason = "reads the clock")]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use causeway_agent::registry::Registry;
use causeway_proto::selector::PEERS_KEY;
use futures::StreamExt;

use super::selected::Selected;
use super::{Addressing, Demand, Tunnel};
use crate::host::{Host, Kind};

/// Maximum number of peers of one service.
const MAX_PEERS: usize = 16;
/// Maximum number of concurrent attempts.
const MAX_CONCURRENT: usize = 64;
/// Time between two attempts, and the timeout of one.
pub(super) const INTERVAL: Duration = Duration::from_secs(2);
/// Time for which attempts may fail before that is logged. They do while the agent starts.
pub(super) const FAILURE_LOG_DELAY: Duration = Duration::from_secs(10);

/// The names that the services of a registry ask for, without those in the datacenter `own`. The
/// first one of a service that is beyond the limit has `false`.
fn peers(registry: &Registry, own: &str) -> BTreeMap<Host, bool> {
    let mut peers = BTreeMap::new();
    for service in registry
        .snapshot()
        .services
        .values()
        .map(|local| &local.service)
    {
        let listed = service
            .meta
            .get(PEERS_KEY)
            .into_iter()
            .flat_map(|list| list.split(','));
        let others = listed
            .map(str::trim)
            .filter(|name| !name.is_empty() && !name.eq_ignore_ascii_case(own));
        for (datacenter, number) in others.zip(0..=MAX_PEERS) {
            *peers
                .entry(Host::new(datacenter, Kind::Service, &service.name))
                .or_default() |= number < MAX_PEERS;
        }
    }
    peers
}

impl Tunnel {
    /// Keeps listening for the peers of the services in a registry, until the tunnel stops.
    pub fn listen_for_peers(&self, registry: Registry) {
        let tunnel = self.clone();
        let stop = self.0.stop.clone();
        self.0.tasks.spawn(async move {
            stop.run_until_cancelled(tunnel.follow_peers(&registry))
                .await
        });
    }

    async fn follow_peers(&self, registry: &Registry) {
        let mut changes = registry.changed();
        let mut logged = BTreeSet::new();
        let mut failing_since = None;
        loop {
            changes.mark_unchanged();
            let peers = peers(registry, self.0.parts.views.datacenter());
            let has_peers = !peers.is_empty();
            let attempts = futures::stream::iter(peers).map(|(host, is_allowed)| async move {
                let result = if is_allowed {
                    self.listen_for(&host).await
                } else {
                    Err(format!("{PEERS_KEY} names more than {MAX_PEERS} datacenters").into())
                };
                result.err().map(|reason| (host, reason))
            });
            let results: Vec<_> = attempts.buffer_unordered(MAX_CONCURRENT).collect().await;
            let failures: BTreeMap<_, _> = results.into_iter().flatten().collect();

            logged.retain(|host| failures.contains_key(host));
            if failures.is_empty() {
                failing_since = None;
            } else if failing_since.get_or_insert_with(Instant::now).elapsed() >= FAILURE_LOG_DELAY
            {
                for (host, reason) in failures {
                    if logged.insert(host.clone()) {
                        tracing::warn!(
                            peer = %host,
                            %reason,
                            "cannot listen for a peer of a service; retrying"
                        );
                    }
                }
            }

            if !has_peers && changes.changed().await.is_err() {
                return;
            }
            tokio::time::sleep(INTERVAL).await;
        }
    }

    /// Listens at the virtual address of a peer. The error is the reason for the log.
    async fn listen_for(&self, host: &Host) -> Result<(), Box<str>> {
        match self.follow(host).await? {
            Addressing::Virtual(_) | Addressing::Listener(_) => Ok(()),
            Addressing::Direct => Err("its datacenter does not export it with \"connect\"".into()),
            Addressing::Unavailable(reason) | Addressing::Unknown(reason) => Err((*reason).into()),
        }
    }

    /// Does what a lookup of a service does, even if this machine has a route to its datacenter.
    pub(super) async fn follow(&self, host: &Host) -> Result<Addressing, Box<str>> {
        let deadline = Instant::now() + INTERVAL;
        let parts = &self.0.parts;
        let selected = self
            .0
            .selected(host)
            .unwrap_or_else(|| Arc::new(Selected::new(host)));
        let planned = selected.planned(&parts.resolver);
        let live = parts
            .views
            .live_service(&host.datacenter, &planned.service, deadline)
            .await;
        let live = live.map_err(|error| error.to_string())?;
        let demand = Demand {
            ports: planned.ports(&live.value),
            is_current: live.up,
        };
        if demand.ports.is_empty() {
            return Err(
                "it has no healthy instance, or this agent's DNS token may not read the service \
                 and its node"
                    .into(),
            );
        }
        Ok(self.decide_without_route(host, &demand, deadline).await)
    }
}
