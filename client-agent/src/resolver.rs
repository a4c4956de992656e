//! The resolver: decides which instances stand behind a name. Only its [`runtime`] does I/O or
//! reads the clock.
//!
//! DNS, the HTTP API and connections all take the same three steps:
//!
//! 1. [`Rules::plan`] applies the `service-resolver` entries to a [`Request`]. It follows redirects
//!    and chooses the subset, which gives the first [`Target`] and its failover rule.
//! 2. [`resolve`] chooses between that target and its fallbacks, by their [`Availability`] and the
//!    earlier choices that a [`machine::Machine`] remembers. Drains, `MinHealthy` and `Shares` can
//!    divide the lookups between several of them ([`Split`]). A caller that cannot use the
//!    chosen target gets the next one that it can use ([`Steering`]).
//! 3. [`Target::select`] returns the target's instances with their weights, and [`Matcher::check`]
//!    says why another one is left out. In the agent's own datacenter, `PrioritizeByLocality` can
//!    confine them to an [`Area`].
//!
//! A connection takes the last step in the service's datacenter, with the target's
//! [`Selector`](causeway_proto::selector::Selector). A prepared query has its own conditions and
//! failover in place of an entry, and its server applies them as a selector as well.
//! [`runtime`] runs the second step whenever a view or a rule changes.

mod area;
mod availability;
pub mod machine;
mod matcher;
pub mod readiness;
pub(crate) mod recovery;
mod rules;
pub mod runtime;
mod split;
#[cfg(test)]
mod split_tests;
mod steering;
#[cfg(test)]
mod tests;

use std::fmt;
use std::sync::Arc;
use std::time::Instant;

use causeway_proto::catalog::ServiceHealth;

pub use self::area::Area;
pub use self::availability::{Assessment, Availability, Snapshot, trusted_age};
use self::machine::{Candidate, Machine};
pub use self::matcher::{Matcher, Weighted, order_by_weight};
pub use self::rules::{Fallback, Plan, RuleError, Rules};
pub use self::split::Split;
pub use self::steering::{Steering, Way};
use crate::views::ServiceView;

/// The subset that stands for a service's own instances, whatever its entry says.
pub const UNRESOLVED: &str = "*";
/// Number of fallbacks that are followed while the first target serves, so that failing over to
/// them costs no network.
const STANDBY_TARGETS: usize = 3;

/// A datacenter as known to the gateways.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KnownDatacenter {
    pub datacenter: Arc<str>,
    /// Round trip time in microseconds; `None`: not measured.
    pub rtt_us: Option<u64>,
    /// Whether it is reachable now.
    pub linked: bool,
}

/// The datacenter that a lookup asks for.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Place {
    /// The agent's own, unless the rules choose another.
    Default,
    /// The nearest one with a healthy instance.
    Any,
    /// This one, in lower case. Such a lookup never fails over.
    Datacenter(Arc<str>),
}

/// A lookup of a service.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Request {
    /// The service, in lower case.
    pub service: Arc<str>,
    /// The name of a subset, [`UNRESOLVED`], or empty for the default subset.
    pub subset: Arc<str>,
    pub place: Place,
    /// The lookup's own conditions.
    pub matcher: Matcher,
}

impl Request {
    /// A lookup with nothing but a name.
    pub fn plain(service: &str) -> Self {
        Self {
            service: service.to_lowercase().into(),
            subset: Arc::default(),
            place: Place::Default,
            matcher: Matcher::default(),
        }
    }

    /// Whether a new lookup joins this one's wait for the hysteresis: it asks for the same
    /// instances or for some of them, whatever it makes of warnings.
    pub(crate) fn stands_for(&self, new: &Self) -> bool {
        let strict = |request: &Self| request.matcher.clone().with_only_passing(true);
        (&self.service, &self.subset, &self.place) == (&new.service, &new.subset, &new.place)
            && (!self.matcher.selector().is_narrow() || strict(self) == strict(new))
    }
}

/// Identifies a target among those of one request.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct TargetId {
    /// The datacenter, in lower case.
    pub datacenter: Arc<str>,
    /// The service, in lower case.
    pub service: Arc<str>,
    /// The subset in effect, or empty for all instances.
    pub subset: Arc<str>,
}

impl fmt::Display for TargetId {
    /// Writes its DNS name without the domain.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.subset.is_empty() {
            write!(f, "{}.subset.", self.subset)?;
        }
        write!(f, "{}.service.{}", self.service, self.datacenter)
    }
}

/// Instances of one service in one datacenter that may answer a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Target {
    /// Its datacenter, service and subset.
    pub id: TargetId,
    /// The subset as the request or the rule names it. It is empty for the default subset, so that
    /// the target's virtual address follows a change of the default.
    pub named_subset: Arc<str>,
    /// The conditions of the request, the subset and the entry together.
    pub matcher: Matcher,
}

impl Target {
    /// The instances of a view that satisfy the conditions, with their weights.
    pub fn select<'a>(&'a self, view: &'a ServiceView) -> impl Iterator<Item = Weighted<'a>> {
        self.matcher.select(&self.id.datacenter, view)
    }

    /// Whether an instance satisfies the conditions.
    pub fn admits(&self, instance: &ServiceHealth) -> bool {
        self.matcher.check(&self.id.datacenter, instance).is_ok()
    }
}

/// The outcome of [`resolve`].
#[derive(Debug, Clone)]
pub struct Resolution {
    /// The target that answers.
    pub target: Arc<Target>,
    /// Whether that is not the plan's first target.
    pub is_fallback: bool,
    /// The division of the lookups. Unless it is empty, it applies in place of `target`.
    pub split: Split,
    /// Set if a caller that cannot use the target has an alternative.
    pub steering: Option<Steering>,
    /// The targets that were considered, the first one first.
    pub considered: Vec<Assessment>,
    /// When to resolve again even without a change.
    pub wakeup: Option<Instant>,
    /// Whether other round-trip times could change the target, or the fallbacks that are followed.
    pub rests_on_distances: bool,
}

/// Chooses the target that answers a request now.
///
/// `machine` holds the earlier choices for the same plan. `view` returns the content of a target's
/// view, and is called only for those that matter.
pub fn resolve(
    plan: &Plan,
    datacenters: &[KnownDatacenter],
    machine: &mut Machine<TargetId>,
    now: Instant,
    mut view: impl FnMut(&Target) -> Option<Snapshot>,
) -> Resolution {
    let first_view = view(&plan.first);
    let stays_local = first_view
        .as_ref()
        .is_some_and(|first| plan.stays_local(&first.view));
    let has_last_resort = first_view
        .as_ref()
        .is_some_and(|first| plan.has_last_resort_in(&first.view));
    let serving_before = machine.current().cloned();
    let mut probation_ends = Vec::new();
    let mut assess = |target: Arc<Target>, snapshot: Option<Snapshot>| {
        let snapshot = snapshot.as_ref();
        let mut one = availability::assess(plan, datacenters, target, snapshot, has_last_resort);
        let (probation, id) = (&mut machine.probation, &one.target.id);
        if let Some(availability) = one.availability
            && let Some(end) = probation.observe(now, plan.hysteresis, id, availability)
        {
            one.availability = Some(Availability::Recovering);
            probation_ends.push(end);
        }
        one
    };

    let first = assess(plan.first.clone(), first_view);
    let mut candidates = vec![Candidate {
        target: None,
        availability: first.availability.unwrap_or(Availability::No),
        cost: 0,
    }];
    let is_served = serving_before.is_none()
        && first.availability == Some(Availability::Yes)
        && first.strength >= 1.0
        && plan.total_shares() == 0.0;
    let limit = if stays_local {
        0
    } else if is_served {
        STANDBY_TARGETS
    } else {
        usize::MAX
    };
    let mut considered = vec![first];
    let (fallbacks, _) = plan.fallbacks_including(serving_before.as_ref(), datacenters);
    let rests_on_distances = plan.is_by_distance() && (!is_served || fallbacks.len() > limit);
    for Fallback { target, cost } in fallbacks.into_iter().take(limit) {
        let snapshot = view(&target);
        let one = assess(target, snapshot);
        candidates.push(Candidate {
            target: Some(one.target.id.clone()),
            availability: one.availability.unwrap_or(Availability::No),
            cost,
        });
        considered.push(one);
    }

    let wakeup = machine.step(now, plan.hysteresis, plan.is_by_distance(), &candidates);
    let wakeup = wakeup.into_iter().chain(probation_ends).min();
    let is_current = |one: &Assessment| Some(&one.target.id) == machine.current();
    let serving = considered.iter().position(is_current).unwrap_or(0);
    let is_strong = |(_, one): &(_, &Assessment)| {
        one.availability == Some(Availability::Yes) && one.strength >= 1.0
    };
    let strong = candidates
        .iter()
        .zip(&considered)
        .filter(is_strong)
        .map(|(candidate, _)| candidate);
    let spill = machine.spill_over(plan.is_by_distance(), strong);
    let spill = spill.and_then(|spill| candidates.iter().position(|one| one == spill));
    let split = Split::of(plan, &considered, serving, spill);
    Resolution {
        target: considered[serving].target.clone(),
        is_fallback: serving > 0,
        steering: Steering::of(plan, &considered, serving, &split),
        split,
        considered,
        wakeup,
        rests_on_distances,
    }
}
