//! Selects the instances that a query returns.

use std::sync::Arc;

use causeway_proto::query::ServiceQuery;
use rand::RngExt;
use rand::seq::SliceRandom;

use crate::store::Instance;

/// Matching instances in random order.
pub(crate) fn select(
    query: &ServiceQuery,
    mut instances: Vec<Arc<Instance>>,
    rng: &mut impl RngExt,
) -> Vec<Arc<Instance>> {
    instances.retain(|instance| matches_query(query, instance));
    instances.shuffle(rng);
    instances
}

/// Positions searched for the node's own instance, which is never further down after sorting by
/// distance.
const OWN_INSTANCE_SEARCH_DEPTH: usize = 10;

/// Moves an instance on the node itself to the front, as Consul does.
pub(crate) fn prefer_local_instance(instances: &mut [Arc<Instance>], node: &str) {
    let own = |i: &Arc<Instance>| i.node.name.eq_ignore_ascii_case(node);
    if let Some(at) = instances
        .iter()
        .take(OWN_INSTANCE_SEARCH_DEPTH)
        .position(own)
    {
        instances.swap(0, at);
    }
}

/// Keeps at most `max` instances; 0 or less: all.
pub(crate) fn limit(instances: &mut Vec<Arc<Instance>>, max: i64) {
    if let Ok(max @ 1..) = usize::try_from(max) {
        instances.truncate(max);
    }
}

fn matches_query(query: &ServiceQuery, instance: &Instance) -> bool {
    let Instance { node, service, .. } = instance;
    let ignored = |id: &str| {
        query
            .ignore_check_ids
            .as_ref()
            .is_some_and(|list| list.values.iter().any(|i| i == id))
    };
    let healthy =
        |status: &str| status == "passing" || (!query.only_passing && status != "critical");
    let has_tag = |tag: &str| service.tags.iter().any(|t| t.eq_ignore_ascii_case(tag));
    let fits = |tag: &String| match tag.strip_prefix('!') {
        Some(tag) => !has_tag(tag),
        None => has_tag(tag),
    };
    instance
        .checks
        .iter()
        .all(|check| ignored(&check.id) || healthy(&check.status))
        && query
            .node_meta
            .iter()
            .flat_map(|map| &map.values)
            .all(|(k, v)| node.meta.get(k) == Some(v))
        && query
            .service_meta
            .iter()
            .flat_map(|map| &map.values)
            .all(|(k, v)| service.meta.get(k) == Some(v))
        && query.tags.iter().flat_map(|list| &list.values).all(fits)
}
