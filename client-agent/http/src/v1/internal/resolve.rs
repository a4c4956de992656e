//! `/v1/internal/resolve/SERVICE`: explains which instances stand behind a name, as this agent's
//! DNS decides it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use causeway_agent::resolver::runtime::{Explanation, Pool, Resolver, Selection};
use causeway_agent::resolver::{Availability, Place, Request, Target, TargetId, Way};
use causeway_agent::views::{LiveValue, ServiceView};
use causeway_api::documents::resolve::{ConsideredInstance, ConsideredTarget, Resolution};
use causeway_api::wan_address::{node_address, service_address};
use causeway_proto::access::Access;
use causeway_proto::catalog::ServiceHealth;
use causeway_proto::drain::STAY_LOCAL_KEY;
use causeway_proto::selector::Selector;
use causeway_tunnel::Remote;
use causeway_tunnel::{Addressing, Demand};
use causeway_util::clock::millis;
use futures::future::{join_all, try_join_all};
use parking_lot::Mutex;

use super::sight::Sight;
use crate::call::Call;
use crate::message::failure::Failure;
use crate::message::reply::Reply;
use crate::v1::health;

/// Timeout for the views and for the virtual address.
const EXPLAIN_TIMEOUT: Duration = Duration::from_secs(5);
const NO_EXPORT: &str = "no export with \"connect\" admits this machine, and federation.routed_datacenters declares no route";

pub(crate) async fn explain(call: &Call<'_>) -> Result<Reply, Failure> {
    let Some(resolver) = &call.ctx.resolver else {
        return Err(Failure::not_found(
            "this node resolves no names; ask another agent",
        ));
    };
    let mut request = health::request(call, &call.options()?)?;
    let named = request.matcher.selector().clone();
    request.matcher = request
        .matcher
        .with_only_passing(resolver.dns_only_passing());

    let deadline = resolver.deadline(EXPLAIN_TIMEOUT);
    require_read(call, &request.service)?;
    let mut explanation = match resolver.explain(&request, deadline).await {
        Ok(explanation) => explanation,
        Err(error) => {
            return call.json(&Resolution {
                error: error.to_string(),
                ..Resolution::default()
            });
        }
    };
    for (target, _) in &explanation.targets {
        require_read(call, &target.id.service)?;
    }

    let sights = explanation.targets.iter().map(|(target, view)| async move {
        let Ok(live) = view else {
            return Ok(Sight::Nodes(BTreeSet::new()));
        };
        Sight::of(call, resolver, &target.id, live).await
    });
    let sights = Box::pin(try_join_all(sights)).await?;
    let mut seen = explanation.targets.iter().zip(&sights);
    let is_filtered =
        seen.any(|((_, view), sight)| view.as_ref().is_ok_and(|live| !sight.is_whole(&live.value)));

    // Counts and the choice would show which hidden instances satisfy a condition.
    if named.is_narrow() && is_filtered {
        let text = "Permission denied: to explain a lookup with a tag or a filter, the token \
                    needs node:read on all nodes of the service";
        return Err(Failure::new(http::StatusCode::FORBIDDEN, text));
    }

    let decided = explanation.selection.target.id.clone();
    let unusable = Mutex::new(BTreeMap::new());
    let assumed = Mutex::new(BTreeSet::new());
    let way = async |to: Selection| {
        let way = health::steering::way(call, resolver, call.local_asker(), to.clone()).await;
        if way == Way::Assumed {
            assumed.lock().insert(to.target.id.clone());
        }
        if !way.is_usable() {
            let reason = why_unusable(call, resolver, &to).await;
            unusable.lock().insert(to.target.id.clone(), reason);
        }
        way
    };
    explanation.selection = explanation.selection.for_caller(&way).await;
    if explanation.selection.is_chosen() && explanation.selection.steering.is_none() {
        Box::pin(way(explanation.selection.clone())).await;
    }
    let mut unusable = unusable.into_inner();
    // No lookup has needed the way to a standby yet, but an operator wants to know it.
    let tunnel = if call.ctx.translate_wan_addrs {
        None
    } else {
        call.ctx.tunnel.as_ref()
    };
    let unexported = explanation.targets.iter().map(|(target, view)| async move {
        let is_up = view.as_ref().is_ok_and(|live| live.up);
        if !is_up || !tunnel?.lacks_export(target).await {
            return None;
        }
        Some((target.id.clone(), NO_EXPORT.to_owned()))
    });
    unusable.extend(Box::pin(join_all(unexported)).await.into_iter().flatten());

    let now = resolver.deadline(Duration::ZERO);
    let mut resolution = Resolution {
        rules: describe_rules(&explanation, &request, resolver),
        targets: describe_targets(call, resolver, (&explanation, &unusable), &sights, now),
        skipped: explanation
            .skipped
            .iter()
            .map(ToString::to_string)
            .collect(),
        ..Resolution::default()
    };
    let selection = &explanation.selection;
    if selection.target.id != decided {
        resolution.rules.push(format!(
            "This machine has no known way to {decided}, so its lookups do not move there."
        ));
    }
    if assumed.into_inner().contains(&selection.target.id) {
        resolution.rules.push(format!(
            "A route to {} is assumed, because it exports nothing with \"connect\". \
             federation.routed_datacenters declares one.",
            selection.target.id.datacenter
        ));
    }
    if let Some((_, Ok(first))) = explanation.targets.first()
        && selection.plan.stays_local(&first.value)
    {
        resolution.rules.push(format!(
            "A healthy instance has {STAY_LOCAL_KEY}, so the lookups stay here."
        ));
    }
    let mut targets = explanation.targets.iter().zip(&sights);
    match targets.find(|((target, _), _)| target.id == selection.target.id) {
        Some(((target, _), Sight::Nothing)) => resolution.error = hidden(target),
        Some(((_, Ok(live)), sight)) => {
            add_addresses(call, resolver, &mut resolution, selection, (live, sight)).await
        }
        Some(((_, Err(error)), _)) => resolution.error = error.to_string(),
        None => resolution.error = "the rules have just changed; ask again".to_owned(),
    }
    Ok(call.json(&resolution)?.filtered(is_filtered))
}

fn hidden(target: &Target) -> String {
    format!(
        "its instances are hidden, because the token needs service:read and node:read in {}",
        target.id.datacenter
    )
}

/// The reason why a program of this machine cannot use a target.
async fn why_unusable(call: &Call<'_>, resolver: &Resolver, to: &Selection) -> String {
    let id = &to.target.id;
    let view = resolver
        .views()
        .peek_service(&id.datacenter, &id.service)
        .unwrap_or_default();
    let asker = call.local_asker();
    let addressing = health::steering::addressing(call, asker, to, &view, true).await;
    let addressing = addressing.unwrap_or(Addressing::Direct);
    if let Some(Err(overlap)) = asker.without_neighbours(to, &view, &addressing) {
        return overlap.to_string();
    }
    match addressing {
        Addressing::Unavailable(reason) | Addressing::Unknown(reason) => {
            format!("this machine has no address for them ({reason})")
        }
        _ => NO_EXPORT.to_owned(),
    }
}

pub(super) fn require_read(call: &Call<'_>, service: &str) -> Result<(), Failure> {
    if call.may(|token| token.service(service, Access::Read)) {
        return Ok(());
    }
    let text = format!("Permission denied: the token needs service:read on {service:?}");
    Err(Failure::new(http::StatusCode::FORBIDDEN, text))
}

fn describe_rules(
    explanation: &Explanation,
    request: &Request,
    resolver: &Resolver,
) -> Vec<String> {
    let plan = &explanation.selection.plan;
    let first = &plan.first;
    let mut rules: Vec<String> = plan
        .entries
        .iter()
        .map(|name| format!("The service-resolver {name:?} applies."))
        .collect();
    if !explanation.has_current_rules {
        rules.push(
            "This agent could not read the rules from its servers yet; only those that it saved \
             before apply."
                .to_owned(),
        );
    } else if rules.is_empty() {
        rules.push("No service-resolver applies.".to_owned());
    }

    let is_moved =
        request.place == Place::Default && *first.id.datacenter != *resolver.datacenter();
    if is_moved || first.id.service != request.service {
        rules.push(format!(
            "The lookup is redirected to {} in {}.",
            first.id.service, first.id.datacenter
        ));
    }
    if first.named_subset.is_empty() && !first.id.subset.is_empty() {
        rules.push(format!("The default subset is {}.", first.id.subset));
    }
    if *first.matcher.selector() != Selector::default() {
        rules.push(format!(
            "Instances must satisfy: {}.",
            first.matcher.selector()
        ));
    }

    if !plan.shares().is_empty() {
        let shares: Vec<String> = plan
            .shares()
            .iter()
            .map(|(datacenter, share)| format!("{datacenter} = {share}"))
            .collect();
        rules.push(format!(
            "Shares divide the lookups: {}. The share of a drained, unhealthy or unreachable \
             datacenter goes to the others.",
            shares.join(", ")
        ));
    }

    let order = if plan.is_by_distance() {
        "by round-trip time"
    } else {
        "in the listed order"
    };
    rules.push(match request.place {
        Place::Datacenter(_) => {
            "The lookup names its datacenter, so it never fails over.".to_owned()
        }
        Place::Any => "The nearest datacenter with a healthy instance answers.".to_owned(),
        Place::Default if plan.has_only_shares() => {
            "No failover rule names further targets.".to_owned()
        }
        Place::Default if !plan.shares().is_empty() => {
            format!("If no datacenter with a share is healthy, the lookup fails over {order}.")
        }
        Place::Default if plan.can_fail_over() => {
            format!(
                "It fails over {order}, and returns after {:?} of health.",
                plan.hysteresis
            )
        }
        Place::Default => "It does not fail over.".to_owned(),
    });

    for (target, _) in &explanation.targets {
        if let Some(kept) = plan.kept_percent(target) {
            rules.push(format!(
                "{} is drained, and keeps {kept}% of its lookups.",
                target.id
            ));
        }
    }
    if let Some(split) = &explanation.selection.split {
        let parts = split
            .parts()
            .iter()
            .map(|(target, part)| format!("{:.0}% to {}", part * 100.0, target.id));
        let parts = parts.collect::<Vec<_>>().join(", ");
        rules.push(format!(
            "DNS divides the lookups: {parts}. The marked target answers this agent's HTTP API."
        ));
    }
    rules
}

fn describe_targets(
    call: &Call<'_>,
    resolver: &Resolver,
    (explanation, unusable): (&Explanation, &BTreeMap<TargetId, String>),
    sights: &[Sight],
    now: Instant,
) -> Vec<ConsideredTarget> {
    let chosen_id = &explanation.selection.target.id;
    let mut is_after_chosen = false;
    let mut described = Vec::new();
    for ((target, view), sight) in explanation.targets.iter().zip(sights) {
        let chosen = target.id == *chosen_id;
        let named = ConsideredTarget {
            datacenter: target.id.datacenter.to_string(),
            service: target.id.service.to_string(),
            subset: target.id.subset.to_string(),
            chosen,
            ..ConsideredTarget::default()
        };
        if let Sight::Nothing = sight {
            described.push(ConsideredTarget {
                reason: hidden(target),
                ..named
            });
            is_after_chosen |= chosen;
            continue;
        }
        let instances = view.iter().flat_map(|live| &live.value.instances);
        let (visible, unseen): (Vec<_>, Vec<_>) =
            instances.partition(|instance| sight.shows(instance));
        let age = view
            .as_ref()
            .ok()
            .map(|live| live.age(now).unwrap_or_default());
        let tunnel = call.ctx.tunnel.as_ref();
        let trial = tunnel.and_then(|tunnel| tunnel.until_trial(&Pool::of(target)));
        let mut reason = match view {
            Ok(live) => {
                let fault = obstacle(resolver, explanation, target, live, sight);
                let wait = match explanation.waits_until.get(&target.id) {
                    Some(end) if trial.is_none() => end.checked_duration_since(now),
                    _ => None,
                };
                let state = TargetState {
                    qualified: target.select(&live.value).count(),
                    registered: live.value.instances.len(),
                    standing: standing(&explanation.selection, target, is_after_chosen),
                    obstacle: fault.or(unusable.get(&target.id).cloned().map(Obstacle::Other)),
                    wait,
                };
                state.describe()
            }
            Err(error) => format!("its instances are not known: {error}"),
        };
        if let Some(wait) = trial {
            reason.push_str(&next_trial(wait));
        }
        described.push(ConsideredTarget {
            reason,
            age_ms: age.map(millis),
            instances: visible
                .into_iter()
                .map(|instance| describe_instance(call, target, instance))
                .collect(),
            hidden: unseen.len(),
            ..named
        });
        is_after_chosen |= chosen;
    }
    described
}

/// The part that a target has in the decision.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Standing {
    Chosen,
    Drained,
    /// DNS divides the lookups among several targets.
    Split,
    /// It comes after the chosen target in the order of preference.
    Standby,
    /// It comes before the chosen target in the order of preference.
    Preferred,
}

/// What counts against a target although some of its instances may qualify.
enum Obstacle {
    Probation,
    /// An obstacle without a known end, as a clause.
    Other(String),
}

/// The facts behind the remark on a target whose instances are known.
struct TargetState {
    qualified: usize,
    registered: usize,
    standing: Standing,
    obstacle: Option<Obstacle>,
    /// The time until its hysteresis or its probation ends.
    wait: Option<Duration>,
}

impl TargetState {
    fn describe(&self) -> String {
        if self.registered == 0 {
            return "no instance is registered, or the agent's DNS token may read none".to_owned();
        }
        let found = format!(
            "{} of {} instances qualify",
            self.qualified, self.registered
        );
        if self.qualified == 0 {
            return found;
        }

        // A timer can run while the remark is about something else, as when this machine stays with
        // the first target because it cannot use the others. So the clause may only follow the
        // words "probation" and "hysteresis".
        let ends = match self.wait {
            Some(wait) => format!(", which ends in {} s", whole_seconds(wait)),
            None => String::new(),
        };
        if let Some(obstacle) = &self.obstacle {
            let obstacle = match obstacle {
                Obstacle::Probation => {
                    format!("the path to them has failed repeatedly, and is on probation{ends}")
                }
                Obstacle::Other(clause) => clause.clone(),
            };
            if self.standing == Standing::Chosen {
                return format!("{found}; {obstacle}, and nothing better is known");
            }
            return format!("{found}, but {obstacle}");
        }
        match self.standing {
            Standing::Chosen | Standing::Split => found,
            Standing::Drained => format!("{found}, but it is drained"),
            Standing::Standby => format!("{found}; it stands by"),
            Standing::Preferred => format!(
                "{found}; it takes over once it has been healthy and clearly better for the \
                 hysteresis{ends}"
            ),
        }
    }
}

fn whole_seconds(time: Duration) -> u128 {
    time.as_millis().div_ceil(1000)
}

/// The clause that says when the agent tries a target whose connections fail.
fn next_trial(wait: Duration) -> String {
    if wait.is_zero() {
        return "; the agent is trying it again".to_owned();
    }
    format!("; the agent tries it again in {} s", whole_seconds(wait))
}

fn standing(selection: &Selection, target: &Target, is_after_chosen: bool) -> Standing {
    if target.id == selection.target.id {
        Standing::Chosen
    } else if selection.plan.kept_percent(target).is_some() {
        Standing::Drained
    } else if selection.split.is_some() {
        Standing::Split
    } else if is_after_chosen {
        Standing::Standby
    } else {
        Standing::Preferred
    }
}

/// The fault of the path to a target, or of its servers.
fn obstacle(
    resolver: &Resolver,
    explanation: &Explanation,
    target: &Target,
    live: &LiveValue<ServiceView>,
    sight: &Sight,
) -> Option<Obstacle> {
    let assessed = explanation
        .considered
        .iter()
        .find(|one| one.target.id == target.id);
    let availability = assessed.and_then(|one| one.availability);
    let clause = match (resolver.failure(target), availability) {
        // The error may have the address of an instance.
        (Some(_), _) if !sight.is_whole(&live.value) => "connections to them fail".to_owned(),
        (Some(error), _) => format!("connections to them fail ({error})"),
        (_, Some(Availability::Recovering)) => return Some(Obstacle::Probation),
        _ if !live.up => "its servers cannot be reached".to_owned(),
        (_, Some(Availability::Old)) => {
            "its servers have no leader, or cannot be reached".to_owned()
        }
        _ => return None,
    };
    Some(Obstacle::Other(clause))
}

/// The address and port that DNS gives for an instance without the tunnel.
fn endpoint(call: &Call<'_>, target: &Target, instance: &ServiceHealth) -> Option<String> {
    let translate =
        call.ctx.translate_wan_addrs && *target.id.datacenter != *call.ctx.info.datacenter;
    let (own, port) = service_address(instance.service.as_ref()?, translate);
    let host = if own.is_empty() {
        node_address(instance.node.as_ref()?, translate)
    } else {
        own
    };
    Some(if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    })
}

fn describe_instance(
    call: &Call<'_>,
    target: &Target,
    instance: &ServiceHealth,
) -> ConsideredInstance {
    let verdict = target.matcher.check(&target.id.datacenter, instance);
    ConsideredInstance {
        node: instance
            .node
            .as_ref()
            .map(|node| node.name.clone())
            .unwrap_or_default(),
        id: instance
            .service
            .as_ref()
            .map(|service| service.id.clone())
            .unwrap_or_default(),
        address: endpoint(call, target, instance).unwrap_or_default(),
        weight: verdict.unwrap_or(0),
        left_out: verdict
            .err()
            .map(|reason| reason.to_string())
            .unwrap_or_default(),
    }
}

async fn add_addresses(
    call: &Call<'_>,
    resolver: &Resolver,
    resolution: &mut Resolution,
    selection: &Selection,
    (live, sight): (&LiveValue<ServiceView>, &Sight),
) {
    let now = resolver.deadline(Duration::ZERO);
    let deadline = resolver.deadline(EXPLAIN_TIMEOUT);
    let target = &selection.target;
    let matcher = selection.plan.answer_matcher(target, &live.value);
    resolution.rules.extend(matcher.exception());
    let selected: Vec<&ServiceHealth> = matcher
        .select(&target.id.datacenter, &live.value)
        .map(|one| &**one.instance)
        .collect();
    if selected.is_empty() {
        resolution.error = "no instance qualifies".to_owned();
        return;
    }

    let demand = Demand::of(selected.iter().copied(), live.age(now).is_none());
    let remote = call
        .local_asker()
        .service(selection, &live.value, demand.is_current);
    let addressing = Remote::decide(remote, deadline).await;
    match addressing {
        Addressing::Direct => {
            let asker = call.local_asker();
            asker.read_local_view(selection, &live.value).await;
            let usable = asker.without_neighbours(selection, &live.value, &addressing);
            let usable = match usable.transpose() {
                Ok(usable) => usable.map_or_else(|| live.value.clone(), Into::into),
                Err(overlap) => return resolution.error = overlap.to_string(),
            };
            let visible = matcher
                .select(&target.id.datacenter, &usable)
                .map(|one| &**one.instance)
                .filter(|instance| sight.shows(instance));
            let addresses: BTreeSet<String> = visible
                .filter_map(|instance| endpoint(call, target, instance))
                .collect();
            resolution.addresses = addresses.into_iter().collect();
        }
        Addressing::Virtual(address) => {
            resolution.is_virtual = true;
            resolution.addresses = demand
                .ports
                .iter()
                .map(|port| format!("{address}:{port}"))
                .collect();
        }
        Addressing::Listener(address) => resolution.addresses = vec![address.to_string()],
        Addressing::Unavailable(reason) | Addressing::Unknown(reason) => {
            resolution.error = reason.to_string()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A healthy target with a running timer.
    fn waiting(standing: Standing, obstacle: Option<Obstacle>) -> TargetState {
        TargetState {
            qualified: 1,
            registered: 1,
            standing,
            obstacle,
            wait: Some(Duration::from_millis(4200)),
        }
    }

    #[test]
    fn a_remark_that_names_no_wait_has_no_end() {
        for (standing, expected) in [
            (Standing::Chosen, "1 of 1 instances qualify"),
            (Standing::Split, "1 of 1 instances qualify"),
            (
                Standing::Drained,
                "1 of 1 instances qualify, but it is drained",
            ),
            (Standing::Standby, "1 of 1 instances qualify; it stands by"),
        ] {
            assert_eq!(waiting(standing, None).describe(), expected);
        }

        let unusable = Obstacle::Other("it has no route".to_owned());
        assert_eq!(
            waiting(Standing::Preferred, Some(unusable)).describe(),
            "1 of 1 instances qualify, but it has no route"
        );

        let mut state = waiting(Standing::Preferred, Some(Obstacle::Probation));
        state.qualified = 0;
        assert_eq!(state.describe(), "0 of 1 instances qualify");
        state.registered = 0;
        assert!(state.describe().ends_with("may read none"));
    }

    #[test]
    fn the_end_of_a_wait_follows_its_name() {
        assert_eq!(
            waiting(Standing::Preferred, None).describe(),
            "1 of 1 instances qualify; it takes over once it has been healthy and clearly better \
             for the hysteresis, which ends in 5 s"
        );
        assert_eq!(
            waiting(Standing::Preferred, Some(Obstacle::Probation)).describe(),
            "1 of 1 instances qualify, but the path to them has failed repeatedly, and is on \
             probation, which ends in 5 s"
        );
        assert_eq!(
            waiting(Standing::Chosen, Some(Obstacle::Probation)).describe(),
            "1 of 1 instances qualify; the path to them has failed repeatedly, and is on \
             probation, which ends in 5 s, and nothing better is known"
        );

        let mut state = waiting(Standing::Preferred, None);
        state.wait = None;
        assert!(state.describe().ends_with("for the hysteresis"));
    }
}
