//! Listens for the peers of this agent's services without waiting for a lookup.
//!
//! The members of a cluster store each other's virtual addresses and never look them up. So a
//! service names the datacenters of its peers in its metadata, under [`PEERS_KEY`].

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use futures::future::join_all;

use super::{Addressing, Demand, Tunnel};
use crate::registry::Registry;
use crate::resolver::Matcher;
use crate::tunnel::host::{Host, Kind};

/// The key of a service's metadata that lists datacenters, separated by commas.
pub const PEERS_KEY: &str = "causeway-peers";
/// Maximum number of peers of all services of an agent.
const MAX_PEERS: usize = 64;
/// Time between two attempts, and the timeout of one.
const INTERVAL: Duration = Duration::from_secs(2);
/// Time for which attempts may fail before that is logged. They do while the agent starts.
const FAILURE_LOG_DELAY: Duration = Duration::from_secs(10);

/// The names that the services of a registry ask for, without those in the datacenter `own`.
fn peers(registry: &Registry, own: &str) -> BTreeSet<Host> {
    let mut peers = BTreeSet::new();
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
        peers.extend(others.map(|datacenter| Host::new(datacenter, Kind::Service, &service.name)));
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
            let attempts = peers.iter().take(MAX_PEERS).map(|host| async move {
                self.listen_for(host)
                    .await
                    .err()
                    .map(|reason| (Some(host.clone()), reason.into_string()))
            });
            let mut failures: Vec<_> = join_all(attempts).await.into_iter().flatten().collect();
            if peers.len() > MAX_PEERS {
                failures.push((
                    None,
                    format!("the services of this agent name more than {MAX_PEERS} peers"),
                ));
            }

            logged.retain(|host| failures.iter().any(|(failed, _)| failed == host));
            if failures.is_empty() {
                failing_since = None;
            } else if failing_since.get_or_insert_with(Instant::now).elapsed() >= FAILURE_LOG_DELAY
            {
                for (host, reason) in failures {
                    let peer = host.as_ref().map(Host::to_string);
                    if logged.insert(host) {
                        tracing::warn!(
                            peer,
                            reason,
                            "cannot listen for a peer of a service; retrying"
                        );
                    }
                }
            }

            if peers.is_empty() && changes.changed().await.is_err() {
                return;
            }
            tokio::time::sleep(INTERVAL).await;
        }
    }

    /// Listens for a service, even if this machine has a route to its datacenter. The error is the
    /// reason for the log.
    async fn listen_for(&self, host: &Host) -> Result<(), Box<str>> {
        let deadline = Instant::now() + INTERVAL;
        let live = self
            .0
            .parts
            .views
            .live_service(&host.datacenter, &host.name, deadline)
            .await;
        let live = live.map_err(|error| error.to_string())?;
        let matcher = Matcher::default();
        let healthy = matcher.select(&host.datacenter, &live.value);
        let demand = Demand::of(healthy.map(|one| &**one.instance), live.up);
        if demand.ports.is_empty() {
            return Err("it has no healthy instance, or this agent's DNS token may not read the service and its node".into());
        }
        match self.decide_without_route(host, &demand, deadline).await {
            Addressing::Virtual(_) => Ok(()),
            Addressing::Direct => Err("its datacenter does not export it with \"connect\"".into()),
            Addressing::Unavailable(reason) | Addressing::Unknown(reason) => Err((*reason).into()),
        }
    }
}
