//! Selects the instances that a query returns.

use std::sync::Arc;

use causeway_proto::query::ServiceQuery;
use causeway_proto::selector::Selector;
use rand::RngExt;
use rand::seq::SliceRandom;

use crate::store::Instance;

/// Matching instances in random order.
pub(crate) fn select(
    query: &ServiceQuery,
    mut instances: Vec<Arc<Instance>>,
    rng: &mut impl RngExt,
) -> Vec<Arc<Instance>> {
    let selector = Selector::from(query);
    instances.retain(|instance| {
        let checks = instance.checks.iter().map(|check| &**check);
        selector
            .check_labels(&instance.node, &instance.service)
            .is_ok()
            && selector.check_health(&instance.service, checks).is_ok()
    });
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
