//! The list of a health query: the instances of the selected target, and in a list without `passing`
//! the local ones that it replaces.
//!
//! Monitoring must go on seeing the latter. Load balancers read the same list and filter it by
//! health, so the healthy ones among them are shown as in maintenance.

use std::collections::HashSet;
use std::time::Instant;

use causeway_agent::resolver::runtime::{Reader, Resolver, Selection};
use causeway_agent::resolver::{Place, Plan, Target, TargetId, UNRESOLVED};
use causeway_api::filter_fields;
use causeway_api::render::{Rendering, ServiceHealthJson};
use causeway_proto::catalog::{Check, ServiceHealth};
use causeway_proto::health::ServiceHealthRequest;
use causeway_proto::meta::Consistency;
use causeway_tunnel::Demand;
use causeway_tunnel::host::Host;

use crate::call::Call;
use crate::call::view::{Found, Read, now};
use crate::message::failure::Failure;
use crate::message::params::Options;
use crate::message::reply::Reply;

/// One request, whichever target answers it.
pub(super) struct Query<'a> {
    pub(super) call: &'a Call<'a>,
    reader: Option<&'a Reader>,
    pub(super) options: Options,
    /// The end of its wait.
    pub(super) end: Instant,
}

/// The instances of a response.
pub(super) struct Listing {
    pub(super) serving: Found,
    /// The local instances while another target answers.
    bypassed: Option<Found>,
    /// Whether the response has the headers of a cached one.
    is_cached: bool,
}

impl Listing {
    /// The sum of the indexes of its parts, so that a blocking query returns when either changes.
    pub(super) fn index(&self) -> u64 {
        // Without instances, views and servers have different indexes.
        let local = self
            .bypassed
            .iter()
            .filter(|local| !local.instances.is_empty());
        let local = local.map(|local| local.answer.index).sum();
        self.serving.answer.index.max(1).saturating_add(local)
    }

    /// The fingerprint of the agent's corrections, or 0.
    pub(super) fn corrections(&self) -> u64 {
        self.bypassed.as_ref().unwrap_or(&self.serving).corrections
    }
}

/// Whether the list needs the local instances in addition to the target's.
fn has_two_parts(selection: &Selection) -> bool {
    let plan = &selection.plan;
    selection.is_fallback
        && plan.request.place == Place::Default
        && !plan.request.matcher.selector().only_passing
        && plan.is_own(&plan.first.id.datacenter)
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

/// Whether the rules, and not the client, have chosen another datacenter.
fn is_chosen(plan: &Plan, target: &Target) -> bool {
    !matches!(plan.request.place, Place::Datacenter(_)) && !plan.is_own(&target.id.datacenter)
}

impl<'a> Query<'a> {
    pub(super) fn new(call: &'a Call<'a>, reader: Option<&'a Reader>, options: Options) -> Self {
        let mut end = now();
        if options.meta.min_index > 0 {
            end += options.meta.wait_time(0.0);
        }
        Self {
            call,
            reader,
            options,
            end,
        }
    }

    pub(super) fn is_watch(&self) -> bool {
        self.options.meta.min_index > 0
    }

    /// The read of a target. `known`: the index to wait on, or 0.
    fn read_of(&self, plan: &Plan, target: &Target, known: u64, corrections: u64) -> Read<'a> {
        let call = self.call;
        let is_chosen = is_chosen(plan, target);
        let mut options = self.options.clone();
        options.meta.min_index = known;
        if !matches!(plan.request.place, Place::Datacenter(_)) {
            options.meta.datacenter = is_chosen.then(|| target.id.datacenter.to_string());
        }
        let request = ServiceHealthRequest {
            // Consul, behind a gateway, may need the spelling of the request.
            service: match target.id.service == plan.request.service {
                true => call.rest.clone(),
                false => target.id.service.to_string(),
            },
            tags: call.params.all("tag").map(str::to_owned).collect(),
            node_meta: target.matcher.selector().node_meta.clone(),
            near: call.near(),
        };
        Read {
            call,
            reader: self.reader,
            request,
            options,
            is_watch: self.is_watch(),
            is_chosen,
            corrections: if is_chosen { 0 } else { corrections },
        }
    }

    /// The read of the first target while another one should answer.
    fn local_read(&self, plan: &Plan, known: u64, corrections: u64) -> Read<'a> {
        let mut read = self.read_of(plan, &plan.first, known, corrections);
        read.is_chosen = true;
        // A failover must work while this datacenter has no leader.
        if read.options.meta.consistency == Consistency::Default {
            read.options.meta.consistency = Consistency::Stale;
        }
        read
    }

    /// Reads the list of a selection. If the client has it, with the index `known` and with these
    /// corrections, this waits for a change.
    pub(super) async fn read(
        &self,
        selection: &Selection,
        known: u64,
        corrections: u64,
    ) -> Result<Listing, Failure> {
        let is_consistent = self.options.meta.consistency == Consistency::Consistent;
        let is_cached =
            self.options.cached || selection.is_fallback && known == 0 && !is_consistent;
        let Selection { plan, target, .. } = selection;
        if has_two_parts(selection) {
            // Boxed to keep the future of other requests small.
            return Box::pin(self.read_both(selection, (known, corrections), is_cached)).await;
        }
        let mut read = self.read_of(plan, target, known, corrections);
        // A failover keeps a view of its target, also of one in this datacenter.
        read.is_chosen |= selection.is_fallback;
        Ok(Listing {
            serving: read.instances(self.end).await?,
            bypassed: None,
            is_cached,
        })
    }

    async fn read_both(
        &self,
        selection: &Selection,
        (known, corrections): (u64, u64),
        is_cached: bool,
    ) -> Result<Listing, Failure> {
        let Selection { plan, target, .. } = selection;
        let serving = |index, corrections| {
            let mut read = self.read_of(plan, target, index, corrections);
            read.is_chosen = true;
            Box::pin(read.instances(self.end))
        };
        let local = |index| {
            Box::pin(
                self.local_read(plan, index, corrections)
                    .instances(self.end),
            )
        };
        let (found, bypassed) = tokio::try_join!(serving(0, 0), local(0))?;
        let mut local_index = bypassed.answer.index;
        let mut both = Listing {
            serving: found,
            bypassed: Some(bypassed),
            is_cached,
        };
        while both.index() == known && both.corrections() == corrections {
            let changed = serving(both.serving.answer.index.max(1), both.serving.corrections);
            tokio::select! {
                changed = changed => return Ok(Listing { serving: changed?, ..both }),
                changed = local(local_index.max(1)) => {
                    // Without local instances, any change of the catalog may have ended that wait.
                    let index = both.bypassed.insert(changed?).answer.index;
                    if std::mem::replace(&mut local_index, index) == index || now() >= self.end {
                        break;
                    }
                }
            }
        }
        Ok(both)
    }

    /// The local instances, in place of the failure of a datacenter that the client has not named.
    /// Many programs abandon their whole refresh after one error.
    pub(super) async fn instead_of(
        &self,
        selection: &Selection,
        failure: Failure,
    ) -> Result<Listing, Failure> {
        let Selection { plan, target, .. } = selection;
        // A redirect has no local list, and an empty one would say that the service is gone.
        let is_excused = is_chosen(plan, target)
            && plan.is_own(&plan.first.id.datacenter)
            && self.options.meta.consistency != Consistency::Consistent
            && failure.reason.is_some();
        if !is_excused {
            return Err(failure);
        }
        // The local servers check the token again.
        let local = self.local_read(plan, 0, 0).instances(self.end).await?;
        Ok(Listing {
            serving: Found {
                reason: failure.reason,
                ..local
            },
            bypassed: None,
            is_cached: self.options.cached,
        })
    }

    /// The response. Unhealthy instances are included unless the request has `passing`.
    pub(super) async fn render(
        &self,
        selection: &Selection,
        listing: &Listing,
    ) -> Result<Reply, Failure> {
        let Selection { plan, target, .. } = selection;
        let rows = listed(plan, target, &listing.serving);
        let mut local = Vec::new();
        if let Some(found) = &listing.bypassed {
            // Two subsets of one service may overlap.
            let is_local = plan.is_own(&target.id.datacenter);
            let served: HashSet<_> = rows
                .iter()
                .filter(|_| is_local)
                .map(|row| identity(row))
                .collect();
            let others = listed(plan, &plan.first, found).into_iter();
            let others = others.filter(|row| !served.contains(&identity(row)));
            local.extend(others.map(|row| bypassed(row, &target.id)));
        }

        let call = self.call;
        let here = Rendering {
            datacenter: &call.ctx.info.datacenter,
            translate: false,
            virtual_address: None,
        };
        let mut there = match plan.request.place {
            Place::Datacenter(_) => call.rendering(&self.options.meta),
            _ if plan.is_own(&target.id.datacenter) => here,
            _ => Rendering {
                datacenter: &target.id.datacenter,
                translate: call.ctx.translate_wan_addrs,
                virtual_address: None,
            },
        };
        let datacenter = &*target.id.datacenter;
        if let Some(tunnel) = call.tunnel_to(datacenter) {
            // The tunnel does not listen for instances that connections leave out.
            let only_passing = *target.named_subset != *UNRESOLVED
                && call
                    .ctx
                    .resolver
                    .as_ref()
                    .is_some_and(Resolver::dns_only_passing);
            let matcher = target.matcher.clone().with_only_passing(only_passing);
            let healthy = rows
                .iter()
                .copied()
                .filter(|entry| matcher.check(datacenter, entry).is_ok());
            let demand = Demand::of(healthy, listing.serving.is_current());
            let host = Host::of_target(target, plan.request.matcher.selector().clone());
            there.virtual_address = call.virtual_address(tunnel, &host, &demand).await;
        }

        let rows = rows
            .iter()
            .filter_map(|row| ServiceHealthJson::new(row, there));
        let rows = rows.chain(
            local
                .iter()
                .filter_map(|row| ServiceHealthJson::new(row, here)),
        );
        let list = call.list(
            rows,
            self.options.filter.as_ref(),
            &filter_fields::SERVICE_HEALTH,
        )?;
        let hides_local = listing
            .bypassed
            .as_ref()
            .is_some_and(|local| local.answer.filtered);
        Ok(listing
            .serving
            .headed(list, listing.is_cached)
            .filtered(hides_local))
    }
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
fn listed<'a>(plan: &Plan, target: &Target, found: &'a Found) -> Vec<&'a ServiceHealth> {
    let all = found.instances.iter().map(|entry| &**entry);
    let named = plan.request.matcher.selector();
    // A list with failing instances is for monitoring, and stays whole.
    let area = named
        .only_passing
        .then(|| plan.area(target, all.clone()))
        .flatten();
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
