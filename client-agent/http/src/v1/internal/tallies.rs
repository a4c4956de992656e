//! `/v1/health/services?brief`: the numbers of each service's instances, by health.

use std::collections::BTreeMap;

use causeway_api::documents::catalog::ServiceTally;
use causeway_proto::catalog::catalog_client::CatalogClient;
use causeway_proto::catalog::{InventoryReply, InventoryRequest, Tally};

use crate::call::{Call, read};
use crate::message::failure::Failure;
use crate::message::reply::Reply;

/// `None`: the counts are those of an earlier release.
fn tallies(reply: InventoryReply) -> Option<BTreeMap<String, Tally>> {
    if let Some(counts) = reply.counts {
        return counts
            .services
            .into_iter()
            .map(|count| Some((count.name, count.tally?)))
            .collect();
    }
    let mut all = BTreeMap::<String, Tally>::new();
    for node in &reply.nodes {
        for service in &node.services {
            let checks = node
                .checks
                .iter()
                .filter(|check| check.service_id.is_empty() || check.service_id == service.id);
            all.entry(service.name.clone())
                .or_default()
                .count(service, checks);
        }
    }
    Some(all)
}

pub(super) async fn list(call: &Call<'_>) -> Result<Reply, Failure> {
    let mut options = call.options()?;
    if options.filter.is_some() {
        return Err(Failure::bad(
            "brief and filter cannot be combined; leave one out",
        ));
    }
    let document = |(name, tally): (String, Tally)| ServiceTally {
        name,
        passing: tally.passing,
        warning: tally.warning,
        critical: tally.critical,
        stays_local: tally.stays_local,
        peers: tally.peers,
    };
    for counts in [true, false] {
        let request = InventoryRequest {
            counts,
            ..InventoryRequest::default()
        };
        let (reply, answer) = read!(call, &mut options, CatalogClient<_>, inventory, request)?;
        if let Some(all) = tallies(reply) {
            return Ok(call
                .json(&all.into_iter().map(document).collect::<Vec<_>>())?
                .meta(&answer));
        }
        options.meta.min_index = 0;
    }
    Err(Failure::internal(
        "the servers sent no instances to count; upgrade them",
    ))
}
