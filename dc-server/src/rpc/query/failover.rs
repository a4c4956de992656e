//! Selects the datacenters for a failover, and the timeout of each.

use std::time::Duration;

use causeway_proto::query::Failover;

/// Longest timeout for one datacenter.
const DATACENTER_TIMEOUT: Duration = Duration::from_secs(2);
/// Upper bound on the datacenters that one execution asks.
const MAX_FAILOVER_DATACENTERS: usize = 64;

/// The datacenters to ask, in order and without duplicates: the nearest ones, then the listed ones.
/// `known`: the others by distance; `None`: unknown, so all listed ones may exist.
pub(crate) fn candidates(failover: &Failover, known: Option<&[String]>, own: &str) -> Vec<String> {
    let nearest = usize::try_from(failover.nearest_n).unwrap_or(0);
    let nearest = known.unwrap_or_default().iter().take(nearest);
    let named = failover.datacenters.iter().flat_map(|list| &list.values);
    // A peer is a datacenter. As in Consul, it takes precedence in a target with both.
    let targets = failover.targets.iter().map(|target| {
        if target.peer.is_empty() {
            &target.datacenter
        } else {
            &target.peer
        }
    });
    let exists = |dc: &&String| **dc != own && known.is_none_or(|known| known.contains(dc));
    let mut all: Vec<String> = Vec::new();
    for dc in nearest.chain(named.chain(targets).filter(exists)) {
        if !all.contains(dc) && all.len() < MAX_FAILOVER_DATACENTERS {
            all.push(dc.clone());
        }
    }
    all
}

/// Timeout for the next datacenter: half of the remaining time, so that the following ones get a
/// turn.
pub(crate) fn time_for(left: Duration, is_last: bool) -> Duration {
    DATACENTER_TIMEOUT.min(if is_last { left } else { left / 2 })
}
