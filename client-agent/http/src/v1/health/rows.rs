//! Turns the list of a health query into the rows of its response.
//!
//! Monitoring must go on seeing the local instances while another target answers. Load balancers read
//! the same list and filter it by health, so the healthy ones among them are shown as in maintenance.

use std::borrow::Cow;
use std::collections::HashSet;

use causeway_agent::resolver::runtime::Resolver;
use causeway_agent::resolver::runtime::Selection;
use causeway_agent::resolver::{Place, Plan, Target, TargetId, UNRESOLVED};
use causeway_agent::views::ServiceView;
use causeway_api::filter_fields;
use causeway_api::render::{Rendering, Seq, ServiceHealthJson};
use causeway_proto::catalog::{Check, ServiceHealth};
use causeway_tunnel::Addressing;

use super::listing::{Listing, Query};
use super::steering::{address_fingerprint, addressing};
use crate::call::addresses::{Addresses, NO_ADDRESS};
use crate::call::view::Found;
use crate::message::failure::Failure;
use crate::message::reply::Reply;

impl Query<'_> {
    /// The response, with the fingerprint of its addressing if that decides the rows' addresses.
    /// Unhealthy instances are included unless the request has `passing`.
    pub(super) async fn render(
        &self,
        selection: &Selection,
        listing: &Listing,
    ) -> Result<(Reply, Option<u64>), Failure> {
        let Selection { plan, target, .. } = selection;
        let call = self.call;
        let serving = &listing.serving;
        let is_remote = !plan.is_own(&target.id.datacenter);
        let mut offered = None;
        let mut usable = None;
        if is_remote {
            let view = ServiceView {
                instances: serving.instances.clone(),
            };
            offered = addressing(call, call.asker(), selection, &view, serving.is_current()).await;
            let addressing = offered.as_ref().unwrap_or(&Addressing::Direct);
            call.asker().read_local_view(selection, &view).await;
            usable = call
                .asker()
                .without_neighbours(selection, &view, addressing);
        }
        let there = Addresses {
            datacenter: match plan.request.place {
                Place::Datacenter(_) => call.rendering(&self.options.meta).datacenter,
                Place::Default | Place::Any => &target.id.datacenter,
            },
            addressing: offered.clone().unwrap_or(Addressing::Direct),
            is_chosen: selection.is_chosen(),
            translates: is_remote && call.ctx.translate_wan_addrs,
            is_inventory: *plan.request.subset == *UNRESOLVED,
            members: &call.ctx.members.members(),
        };
        let here = Rendering {
            datacenter: &call.ctx.info.datacenter,
            translate: false,
            virtual_address: None,
        };

        let mut found = listed(plan, target, serving);
        let overlaps = matches!(usable, Some(Err(_)));
        if let Some(rest) = usable.map(Result::unwrap_or_default) {
            let kept = HashSet::<_>::from_iter(rest.instances.iter().map(|row| identity(row)));
            found.retain(|row| kept.contains(&identity(row)));
        }
        let mut local = Vec::new();
        if let Some(bypassed_ones) = &listing.bypassed {
            // Two subsets of one service may overlap.
            let served: HashSet<_> = if is_remote {
                HashSet::new()
            } else {
                found.iter().map(|row| identity(row)).collect()
            };
            let others = listed(plan, &plan.first, bypassed_ones).into_iter();
            let others = others.filter(|row| !served.contains(&identity(row)));
            local.extend(others.map(|row| bypassed(row, &target.id)));
        }
        if let Some(filter) = &self.options.filter {
            filter.check(&filter_fields::SERVICE_HEALTH)?;
            let passes = |row: &ServiceHealth, rendering| {
                filter.matches(&serde_json::json!(ServiceHealthJson::new(row, rendering)))
            };
            found.retain(|row| passes(row, there.of_catalog()));
            local.retain(|row| passes(row, here));
        }

        if there.is_chosen
            && there.addressing.virtual_address().is_some()
            && call
                .ctx
                .resolver
                .as_ref()
                .is_some_and(Resolver::dns_only_passing)
        {
            // Connections leave out instances with a warning, so nothing listens at their ports.
            let strict = target.matcher.clone().with_only_passing(true);
            found.retain(|row| !target.admits(row) || strict.check(there.datacenter, row).is_ok());
        }
        let host = is_remote.then(|| call.asker().host(selection));
        let whole = (host, !serving.answer.filtered);
        let mut rows = there
            .apply_all(call, whole, &found, |row| target.admits(row))
            .await;

        if is_remote && !local.is_empty() {
            let taken: HashSet<_> = local.iter().flat_map(identifiers).collect();
            for (row, _) in &mut rows {
                while identifiers(row).iter().any(|one| taken.contains(one))
                    && row.service.is_some()
                {
                    qualify(row.to_mut(), there.datacenter);
                }
            }
        }
        rows.extend(local.into_iter().map(|row| (Cow::Owned(row), here)));

        let list = call.json(&Seq(rows
            .iter()
            .filter_map(|(row, rendering)| ServiceHealthJson::new(row, *rendering))))?;
        let hides_local = listing
            .bypassed
            .as_ref()
            .is_some_and(|local| local.answer.filtered);
        let mut reply = serving
            .headed(list, listing.is_cached)
            .filtered(hides_local);
        if (there.is_lacking() || overlaps) && serving.reason.is_none() {
            reply = reply.reason(NO_ADDRESS);
        }
        let decides = there.is_chosen || there.translates && !there.is_inventory;
        if !is_remote || !decides {
            return Ok((reply, None));
        }
        Ok((reply, address_fingerprint(call, selection, offered)))
    }
}

/// The pairs by which clients tell rows apart: the service's ID with the node's name, or with the
/// node's ID, which may be empty.
fn identifiers(row: &ServiceHealth) -> [(Option<&str>, Option<&str>); 2] {
    let (name, service) = identity(row);
    [
        (name, service),
        (row.node.as_ref().map(|node| node.id.as_str()), service),
    ]
}

/// Adds the datacenter to the ID of an instance.
fn qualify(row: &mut ServiceHealth, datacenter: &str) {
    let of_checks = row
        .checks
        .iter_mut()
        .map(|check| &mut check.service_id)
        .filter(|id| !id.is_empty());
    for id in of_checks.chain(row.service.as_mut().map(|service| &mut service.id)) {
        *id = format!("{id}@{datacenter}");
    }
}

/// A local instance as it is listed while `target` answers.
fn bypassed(instance: &ServiceHealth, target: &TargetId) -> ServiceHealth {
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

fn identity(row: &ServiceHealth) -> (Option<&str>, Option<&str>) {
    let node = row.node.as_ref().map(|node| node.name.as_str());
    (
        node,
        row.service.as_ref().map(|service| service.id.as_str()),
    )
}

/// The instances of a target that belong in the list. The request's own filter is applied to them as
/// they are rendered.
pub(super) fn listed<'a>(plan: &Plan, target: &Target, found: &'a Found) -> Vec<&'a ServiceHealth> {
    let all = found.instances.iter().map(|entry| &**entry);
    let named = plan.request.matcher.selector();
    // A list with failing instances is for monitoring, and stays whole.
    let area = if named.only_passing {
        plan.area(target, all.clone())
    } else {
        None
    };
    let is_listed = |entry: &&ServiceHealth| {
        let is_near = area.as_ref().is_none_or(|area| area.contains(entry));
        let is_in_subset = target.id.subset.is_empty()
            || target
                .matcher
                .check_scope(&target.id.datacenter, entry)
                .is_ok();
        let is_passing = |service| named.check_health(service, &entry.checks).is_ok();
        is_in_subset
            && is_near
            && (!named.only_passing || entry.service.as_ref().is_some_and(is_passing))
    };
    all.filter(is_listed).collect()
}
