//! Reports on decisions for operators.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use futures::future::join_all;

use super::{FIRST_LOOKUP_TIMEOUT, Resolver, Selection};
use crate::resolver::machine::Machine;
use crate::resolver::{
    self, Assessment, KnownDatacenter, Plan, Request, RuleError, Snapshot, Steering, Target,
    TargetId, Way, trusted_age,
};
use crate::views::{LiveValue, ServiceView, ViewError};

/// Maximum number of services with a rule of their own that are checked for a report of failovers.
const MAX_REPORTED_SERVICES: usize = 1000;
/// Maximum number of services for which such a report opens views of other datacenters.
const MAX_OPENED_FOR_REPORT: usize = 32;

/// Services that are served from other datacenters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RemoteServices {
    pub found: Vec<(String, Arc<str>)>,
    /// Services that are unavailable here, and that were not looked for elsewhere yet.
    pub unchecked: Vec<String>,
}

/// The view of a target, or the reason why it has no content.
type TargetView = Result<LiveValue<ServiceView>, ViewError>;

/// A decision with everything that it rests on.
#[derive(Debug)]
pub struct Explanation {
    pub selection: Selection,
    /// The targets in the order of preference, each with its view.
    pub targets: Vec<(Arc<Target>, TargetView)>,
    /// The targets that the decision has considered.
    pub considered: Vec<Assessment>,
    /// When the hysteresis or the probation of a target ends.
    pub waits_until: BTreeMap<TargetId, Instant>,
    /// The reasons why further targets of the rule cannot be used.
    pub skipped: Vec<RuleError>,
    /// Whether the servers have sent the rules since the agent started.
    pub has_current_rules: bool,
}

/// The last decision for a lookup that can fail over.
#[derive(Debug)]
pub struct Followed<'a> {
    /// The lookup with its rule.
    pub plan: &'a Plan,
    /// The target that answers.
    pub target: &'a Arc<Target>,
    pub steering: Option<&'a Steering>,
    /// The targets that were considered, the first one first.
    pub considered: &'a [Assessment],
    /// Whether a program of this machine makes the lookup.
    pub has_local_caller: bool,
}

impl Resolver {
    /// Shows the decisions for all tokens. This neither decides anew, nor keeps a decision alive.
    pub fn for_each_followed(&self, mut visit: impl FnMut(Followed<'_>)) {
        for resolver in self.0.clients.resolvers().iter().chain([self]) {
            let choices = Vec::from_iter(resolver.0.choices.read().iter().map(|it| it.1.clone()));
            for choice in choices {
                let decided = choice.decided.load();
                visit(Followed {
                    plan: &choice.plan,
                    target: &decided.target,
                    steering: decided.steering.as_deref(),
                    considered: &decided.considered,
                    has_local_caller: choice.has_local_caller.load(Ordering::Relaxed),
                });
            }
        }
    }

    /// The other datacenters; `None`: no rule needs them, or no gateway has listed them yet.
    pub fn known_datacenters(&self) -> Option<Vec<KnownDatacenter>> {
        let datacenters = self.0.datacenters.load();
        datacenters.known.then(|| datacenters.list.clone())
    }

    /// Assesses all targets of a plan with their real instances, but keeps no decision.
    pub async fn assess(&self, plan: &Plan, deadline: Instant) -> Vec<Assessment> {
        let (inner, datacenters) = (&*self.0, self.0.datacenters.load_full());
        let is_cut_off = |target: &Target| {
            let mut all = datacenters.list.iter();
            all.any(|it| !it.linked && it.datacenter == target.id.datacenter)
        };
        let fallbacks = plan.fallbacks(&datacenters.list).0;
        let targets = fallbacks.iter().map(|it| &it.target).chain([&plan.first]);
        let reachable = targets.filter(|target| !is_cut_off(target));
        join_all(reachable.map(|target| inner.live_view(target, deadline))).await;

        let now = Instant::now();
        let snapshot = |target: &Target| match inner.cached_view(target) {
            Some(live) => {
                let is_current = live.age(now).is_none_or(|age| age < trusted_age(false));
                Some(Snapshot::of(live.value, is_current))
            }
            None => is_cut_off(target).then(|| Snapshot::of(Arc::default(), false)),
        };
        let machine = &mut Machine::default();
        resolver::resolve(plan, &datacenters.list, machine, now, snapshot).considered
    }

    /// Decides a request, and reads the views of all its targets.
    pub async fn explain(
        &self,
        request: &Request,
        deadline: Instant,
    ) -> Result<Explanation, RuleError> {
        let inner = &*self.0;
        let Selection { plan, target, .. } = self.decide(request, deadline).await?;
        let deadline = deadline.min(Instant::now() + 2 * FIRST_LOOKUP_TIMEOUT);
        inner.wait_for_datacenters(&plan, deadline).await;

        let (fallbacks, skipped) =
            plan.fallbacks_including(Some(&target.id), &inner.datacenters.load().list);
        let targets = std::iter::once(plan.first.clone())
            .chain(fallbacks.into_iter().map(|fallback| fallback.target));
        let with_view = async |target: Arc<Target>| {
            let view = inner.live_view(&target, deadline).await;
            (target, view)
        };
        let targets = join_all(targets.map(with_view)).await;
        // The views that were just opened may have changed the decision.
        let selection = self.select_known(request)?;
        let choice = inner.choices.read().get(request).cloned();
        let machine = choice.as_ref().map(|it| it.machine.lock().clone());
        let wait = |(target, _): &(Arc<Target>, _)| {
            let is_first = target.id == plan.first.id;
            let until = machine
                .as_ref()?
                .waits_until(&target.id, is_first, plan.hysteresis);
            Some((target.id.clone(), until?))
        };
        Ok(Explanation {
            selection,
            waits_until: targets.iter().filter_map(wait).collect(),
            considered: choice.map_or_else(Vec::new, |it| it.decided.load().considered.clone()),
            targets,
            skipped,
            has_current_rules: inner.rules_state.borrow().is_loaded(),
        })
    }

    /// Services that are currently served from other datacenters, among those with a rule of their
    /// own and those recently looked up by this agent.
    ///
    /// For services that were not looked up, this opens views of other datacenters, up to a limit.
    /// `way` is that of the programs on the agent's machine.
    pub async fn remote_services<F: Future<Output = Way>>(
        &self,
        deadline: Instant,
        way: impl Fn(Selection) -> F,
    ) -> RemoteServices {
        let inner = &*self.0;
        let mut known = BTreeSet::new();
        let mut names = BTreeSet::new();
        for (request, choice) in inner.choices.read().iter() {
            known.insert(request.service.to_string());
            if choice.decided.load().is_fallback {
                names.insert(request.service.to_string());
            }
        }

        let rules = self.rules();
        let is_away = async |name: String| {
            let plan = rules.plan(&Request::plain(&name)).ok()?;
            let first = &plan.first;
            // A service that cannot be read here is looked for elsewhere.
            let is_here = first.id.datacenter == inner.own
                && plan.kept_percent(first).is_none()
                && inner
                    .live_view(first, deadline)
                    .await
                    .is_ok_and(|live| super::has_instance(first, &live));
            (!is_here).then_some(name)
        };
        let defined: Vec<String> = rules
            .names()
            .take(MAX_REPORTED_SERVICES)
            .map(str::to_owned)
            .collect();
        names.extend(
            join_all(defined.into_iter().map(is_away))
                .await
                .into_iter()
                .flatten(),
        );
        {
            let mut opened = inner.opened.lock();
            opened.retain(|name| names.contains(name));
            for name in names.iter().filter(|name| !known.contains(*name)) {
                if opened.len() < MAX_OPENED_FOR_REPORT {
                    opened.insert(name.clone());
                }
            }
            known.extend(opened.iter().cloned());
        }

        let (to_decide, unchecked): (Vec<String>, Vec<String>) =
            names.into_iter().partition(|name| known.contains(name));
        let decide = async |name: String| {
            let selection = self.decide(&Request::plain(&name), deadline).await.ok()?;
            let selection = selection.for_caller(&way).await;
            let datacenter = selection.target.id.datacenter.clone();
            (datacenter != inner.own).then_some((name, datacenter))
        };
        let found = join_all(to_decide.into_iter().map(decide)).await;
        RemoteServices {
            found: found.into_iter().flatten().collect(),
            unchecked,
        }
    }
}
