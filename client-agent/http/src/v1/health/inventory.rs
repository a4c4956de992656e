//! Keeps the local instances in a list without `passing` while another target answers.
//!
//! Monitoring must go on seeing them. Load balancers read the same list and filter it by health, so
//! the healthy ones among them are shown as in maintenance.

use std::collections::HashSet;

use causeway_agent::resolver::runtime::Selection;
use causeway_agent::resolver::{Place, TargetId};
use causeway_agent::views::Lookup;
use causeway_proto::catalog::{Check, ServiceHealth};
use causeway_proto::meta::Consistency;
use serde_json::Value;

use super::streamed::MIN_WAIT;
use super::{Listing, Role, query_target};
use crate::call::Call;
use crate::message::failure::Failure;
use crate::message::params::Options;
use crate::message::reply::{FILTERED, Reply};

/// Whether the list needs the local instances in addition to the target's.
pub(super) fn applies(selection: &Selection) -> bool {
    let plan = &selection.plan;
    selection.is_fallback
        && plan.request.place == Place::Default
        && !plan.request.matcher.selector().only_passing
        && plan.is_own(&plan.first.id.datacenter)
}

/// A local instance as it is listed while `target` answers.
pub(super) fn bypassed(instance: &ServiceHealth, target: &TargetId) -> ServiceHealth {
    let mut instance = instance.clone();
    // Clients rank maintenance above a failure, which must stay visible.
    if let (Some(node), Some(service)) = (&instance.node, &instance.service)
        && instance
            .checks
            .iter()
            .all(|check| check.status != "critical")
    {
        instance.checks.push(Check {
            node: node.name.clone(),
            id: format!("_service_maintenance:{}:steering", service.id),
            name: "Traffic Steering".to_owned(),
            status: "critical".to_owned(),
            notes: format!("This agent sends the lookups to {target}."),
            service_id: service.id.clone(),
            service_name: service.name.clone(),
            service_tags: service.tags.clone(),
            r#type: "maintenance".to_owned(),
            ..Check::default()
        });
    }
    instance
}

/// Lists the instances of the target, and then the local ones. Returns the list with the target's
/// index, and the local index. The client gets the sum of both
/// indexes, so a blocking query returns when either part changes.
pub(super) async fn query(
    call: &Call<'_>,
    selection: &Selection,
    options: Options,
) -> Result<(Listing, u64), Failure> {
    let known = options.meta.min_index;
    let after = |index| {
        let mut options = options.clone();
        options.meta.min_index = index;
        options.cached &= known == 0;
        // A blocking query that is due at once takes its instances from a view.
        if known > 0 && index == 0 {
            (options.meta.min_index, options.meta.wait) = (1, Some(MIN_WAIT));
        }
        options
    };
    let first = selection.with_target(&selection.plan.first);
    // For a service that does not exist, a view has another index than the servers.
    let id = &first.target.id;
    let view = call
        .ctx
        .resolver
        .as_ref()
        .map(|resolver| resolver.views().cached_service(&id.datacenter, &id.service));
    let is_absent =
        matches!(view, Some(Lookup::Warm(live)) if live.up && live.value.instances.is_empty());
    let read_target = |index| {
        Box::pin(query_target(
            call,
            selection,
            after(index),
            Role::Replaceable,
        ))
    };
    let read_local = |index| {
        let mut options = after(index);
        options.meta.datacenter = None;
        options.cached &= !is_absent;
        // A failover must work while this datacenter has no leader.
        if options.meta.consistency == Consistency::Default {
            options.meta.consistency = Consistency::Stale;
        }
        Box::pin(query_target(
            call,
            &first,
            options,
            Role::Bypassed(&selection.target.id),
        ))
    };
    let index = |part: &Listing| part.reply.index().unwrap_or(1);

    let (mut target, mut local) = tokio::try_join!(read_target(0), read_local(0))?;
    if known > 0 && index(&target).saturating_add(index(&local)) <= known {
        tokio::select! {
            changed = read_target(index(&target)) => target = changed?,
            changed = read_local(index(&local)) => local = changed?,
        }
    }

    let rows_of = |reply: &Reply| {
        serde_json::from_slice::<Vec<Value>>(&reply.body)
            .map_err(|error| Failure::internal(format!("the lists could not be joined: {error}")))
    };
    // Two subsets of one service may overlap.
    let key = |row: &Value| {
        [
            &row["Node"]["Datacenter"],
            &row["Node"]["Node"],
            &row["Service"]["ID"],
        ]
        .map(Value::to_string)
    };
    let mut rows = rows_of(&target.reply)?;
    let listed: HashSet<_> = rows.iter().map(key).collect();
    rows.extend(
        rows_of(&local.reply)?
            .into_iter()
            .filter(|row| !listed.contains(&key(row))),
    );

    target.corrections = local.corrections;
    target.reply.body = call.json(&rows)?.body;
    if let Some(filtered) = local.reply.headers.get(FILTERED) {
        target.reply.headers.insert(FILTERED, filtered.clone());
    }
    Ok((target, index(&local)))
}
