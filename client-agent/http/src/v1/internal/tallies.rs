//! `/v1/health/services?brief`: the numbers of each service's instances, by health.

use std::collections::BTreeMap;

use causeway_api::documents::catalog::ServiceTally;
use causeway_proto::catalog::catalog_client::CatalogClient;
use causeway_proto::catalog::{InventoryReply, InventoryRequest, Tally};

use crate::call::{Call, read};
use crate::message::failure::Failure;
use crate::message::reply::Reply;

/// Servers send the instances instead of counts if the token may see only some of them.
fn tallies(reply: InventoryReply) -> BTreeMap<String, Tally> {
    if let Some(counts) = reply.counts {
        return counts
            .services
            .into_iter()
            .map(|count| (count.name, count.tally.unwrap_or_default()))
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
    all
}

pub(crate) async fn list(call: &Call<'_>) -> Result<Reply, Failure> {
    let mut options = call.options()?;
    if options.filter.is_some() {
        return Err(Failure::bad(
            "brief and filter cannot be combined; leave one out",
        ));
    }
    let request = InventoryRequest {
        counts: true,
        brief: true,
        ..InventoryRequest::default()
    };
    let (reply, answer) = read!(call, &mut options, CatalogClient<_>, inventory, request)?;
    Ok(render(call, reply)?.meta(&answer))
}

pub(crate) fn render(call: &Call<'_>, reply: InventoryReply) -> Result<Reply, Failure> {
    let document = |(name, tally): (String, Tally)| ServiceTally {
        name,
        passing: tally.passing,
        warning: tally.warning,
        critical: tally.critical,
        stays_local: tally.stays_local,
        peers: tally.peers,
    };
    call.json(&Vec::from_iter(tallies(reply).into_iter().map(document)))
}
