//! The state of one kind of lookup, and the step that takes it from one decision to the next.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use causeway_proto::rejection::Reason;
use parking_lot::Mutex;

use super::{Guard, Inner, Selection, has_instance};
use crate::resolver::machine::Machine;
use crate::resolver::{
    self, Assessment, Plan, Rules, Snapshot, Split, Steering, Target, TargetId, trusted_age,
};
use crate::views::{Inputs, Lookup, ViewError, ViewVersion};

/// The time after which a serving target without a view counts as failed, unless it is local
/// and the servers send other views.
const MAX_VIEW_WAIT: Duration = Duration::from_secs(15);

/// The target that answers, with everything that could change it.
#[derive(Debug, Clone)]
pub(super) struct Decision {
    pub(super) target: Arc<Target>,
    pub(super) is_fallback: bool,
    pub(super) split: Option<Arc<Split>>,
    pub(super) steering: Option<Arc<Steering>>,
    change_count: u64,
    /// `None`: nothing was decided under these rules yet.
    pub(super) inputs: Option<Inputs>,
    pub(super) considered: Vec<Assessment>,
    /// The targets whose views had no content.
    pub(super) unknown: Vec<Arc<Target>>,
    /// Since when the view of the serving target has been awaited.
    awaited_since: Option<Instant>,
}

impl Decision {
    fn lacks_own_view(&self) -> bool {
        self.unknown.iter().any(|one| one.id == self.target.id)
    }

    fn holds(&self, now: Instant) -> bool {
        self.inputs.as_ref().is_some_and(|all| all.are_current(now))
    }
}

pub(super) struct Choice {
    pub(super) plan: Arc<Plan>,
    pub(super) machine: Mutex<Machine<TargetId>>,
    /// The last fallback that a choice of this service moved to, shared by all of them.
    pub(super) shared: Arc<Mutex<Option<TargetId>>>,
    pub(super) decided: ArcSwap<Decision>,
    /// The version behind the [`Guard`]s of cached answers. It also has the time of the last use.
    pub(super) view_version: Arc<ViewVersion>,
    /// The version that blocking queries hold, and wait for.
    pub(super) moves: Arc<ViewVersion>,
    /// An input of every decision, which makes the follower decide again.
    pub(super) control: Arc<ViewVersion>,
    /// The targets whose views are being opened, or were a moment ago.
    pub(super) opening: Mutex<Vec<TargetId>>,
    /// Whether a program of this machine has made such a lookup.
    pub(super) has_local_caller: Arc<AtomicBool>,
    is_retired: AtomicBool,
}

impl Choice {
    pub(super) fn new(
        plan: Arc<Plan>,
        shared: Arc<Mutex<Option<TargetId>>>,
        started: Instant,
    ) -> Self {
        let undecided = Decision {
            target: plan.first.clone(),
            is_fallback: false,
            split: None,
            steering: None,
            change_count: plan.first_epoch(),
            inputs: None,
            considered: Vec::new(),
            unknown: Vec::new(),
            awaited_since: None,
        };
        let version = || Arc::new(ViewVersion::new(started));
        Self {
            plan,
            machine: Mutex::default(),
            shared,
            decided: ArcSwap::from_pointee(undecided),
            view_version: version(),
            moves: version(),
            control: version(),
            opening: Mutex::default(),
            has_local_caller: Arc::default(),
            is_retired: AtomicBool::new(false),
        }
    }

    /// Ends a choice that has left the table. Its cached answers end at once, and the follower wakes
    /// its blocking queries at a pace that the agent can bear.
    pub(super) fn retire(&self) {
        self.is_retired.store(true, Ordering::SeqCst);
        self.view_version.invalidate();
        self.control.invalidate();
    }

    pub(super) fn is_retired(&self) -> bool {
        self.is_retired.load(Ordering::SeqCst)
    }

    /// The same choice under new rules, if the change does not concern it. Another service's entry
    /// or a drain elsewhere must not cut its hysteresis short.
    pub(super) fn successor(&self, rules: &Arc<Rules>, started: Instant) -> Option<Self> {
        let plan = rules.plan(&self.plan.request).ok();
        let plan = Arc::new(plan.filter(|plan| plan.fails_over_like(&self.plan))?);
        let machine = self.machine.lock();
        let decided = self.decided.load();
        let is_affected =
            |target: &Arc<Target>| plan.kept_percent(target) != self.plan.kept_percent(target);
        if is_affected(&plan.first) || is_affected(&decided.target) {
            return None;
        }

        let mut next = Self::new(plan, self.shared.clone(), started);
        next.has_local_caller = self.has_local_caller.clone();
        *next.machine.lock() = machine.clone();
        next.decided.store(Arc::new(Decision {
            change_count: next.plan.first_epoch(),
            inputs: None,
            unknown: Vec::new(),
            awaited_since: None,
            ..Decision::clone(&decided)
        }));
        Some(next)
    }
}

impl Inner {
    /// The current decision of a choice, for a lookup.
    pub(super) fn selection_of(&self, choice: &Choice, now: Instant) -> Selection {
        choice.view_version.touch(now);
        self.update_decision(choice, now);
        // Both are read before the target, so that any later change invalidates them.
        let guard = Guard::of(&choice.view_version);
        let mut inputs = Inputs::default();
        inputs.add(&choice.moves);
        let is_retired = choice.is_retired();
        if is_retired {
            inputs.expire_at(now);
        }
        let decided = choice.decided.load();
        Selection {
            target: decided.target.clone(),
            is_fallback: decided.is_fallback,
            plan: choice.plan.clone(),
            guard: (!is_retired).then_some(guard),
            change_count: Some(decided.change_count),
            split: decided.split.clone(),
            steering: decided.steering.clone(),
            has_local_caller: Some(choice.has_local_caller.clone()),
            inputs,
        }
    }

    /// Decides again if an input has changed, or a view had no content.
    pub(super) fn update_decision(&self, choice: &Choice, now: Instant) {
        let is_current = |last: &Decision| last.unknown.is_empty() && last.holds(now);
        if is_current(&choice.decided.load()) {
            return;
        }

        let mut machine = choice.machine.lock();
        let last = choice.decided.load_full();
        let mut inputs = Inputs::default();
        inputs.add(&choice.control);
        inputs.add(&self.links_version);
        let distances = self.datacenters_version.version();
        if self.awaits_view(&last, now) {
            // The follower tries to open that view, and decides again after each attempt.
            let mut held = Decision::clone(&last);
            held.inputs = Some(inputs);
            held.awaited_since.get_or_insert(now);
            if !held.lacks_own_view() {
                held.unknown.push(held.target.clone());
            }
            return choice.decided.store(Arc::new(held));
        }
        machine.share(choice.shared.lock().clone());
        // A healthy service is not moved to a later target because its view has arrived first.
        let mut can_wait = false;
        let mut is_waiting = false;
        let mut has_failure = false;
        let view = |target: &Target| {
            let live = match self.track(target, &mut inputs) {
                _ if is_waiting && target.id != last.target.id => return None,
                Lookup::Warm(live) => live,
                Lookup::Cold => {
                    is_waiting |= can_wait && self.views.hears(&target.id.datacenter);
                    return None;
                }
                Lookup::Failed(_) => return None,
            };
            can_wait |= last.split.is_none()
                && target.id == choice.plan.first.id
                && has_instance(target, &live);
            let version = self.failures.version(&target.id.service);
            if !choice.plan.is_own(&target.id.datacenter) && !inputs.holds(version) {
                inputs.add(version);
            }
            let is_failing = self.failures.reason(target).is_some();
            has_failure |= is_failing;
            let limit = trusted_age(has_failure);
            let trusted_for = live.age(now).map(|age| limit.saturating_sub(age));
            if let Some(left) = trusted_for.filter(|left| !left.is_zero()) {
                inputs.expire_at(now + left);
            }
            Some(Snapshot {
                view: live.value,
                is_current: trusted_for != Some(Duration::ZERO),
                is_failing,
            })
        };
        let resolution = resolver::resolve(
            &choice.plan,
            &self.datacenters.load().list,
            &mut machine,
            now,
            view,
        );

        let at_point = resolution
            .split
            .at(self.point_for(&choice.plan.request.service))
            .cloned();
        let mut split = None;
        if at_point.is_some() {
            split = Some(Arc::new(resolution.split));
        }
        let target = at_point.unwrap_or(resolution.target);
        let is_fallback = target.id != choice.plan.first.id;
        let steering = resolution.steering.map(Arc::new);
        let is_steered_anew = !Steering::are_alike(steering.as_deref(), last.steering.as_deref());
        // Callers that cannot follow a move may get another target, although the decision keeps its own.
        let moves_some = is_steered_anew
            && steering
                .iter()
                .chain(&last.steering)
                .any(|one| one.is_voluntary);
        let has_moved = last.target.id != target.id;
        let change_count = last.change_count + u64::from(has_moved || moves_some);
        let considered = resolution.considered.iter();
        let unknown = considered.filter(|one| one.availability.is_none());
        let unknown: Vec<_> = unknown.map(|one| one.target.clone()).collect();
        let has_other_views = unknown.len() != last.unknown.len();
        if resolution.rests_on_distances {
            inputs.add_version(&self.datacenters_version, distances);
        }
        if let Some(at) = resolution.wakeup {
            inputs.expire_at(at);
        }
        // The wait for a view ends when the view arrives, or when another target is chosen.
        let mut awaited_since = last.awaited_since;
        if awaited_since.is_some() && (has_moved || self.cached_view(&target).is_some()) {
            awaited_since = None;
        }
        choice.decided.store(Arc::new(Decision {
            target: target.clone(),
            is_fallback,
            split,
            steering,
            change_count,
            inputs: Some(inputs),
            considered: resolution.considered,
            unknown,
            awaited_since,
        }));

        // The follower still waits for the inputs of the last decision.
        if has_other_views && last.holds(now) {
            choice.control.invalidate();
        }
        if has_moved && is_fallback {
            *choice.shared.lock() = Some(target.id.clone());
        }
        if has_moved || moves_some {
            self.last_epoch.fetch_max(change_count, Ordering::AcqRel);
        }
        if has_moved || is_steered_anew {
            choice.view_version.invalidate();
            choice.moves.invalidate();
        }
        if has_moved {
            let service = &choice.plan.request.service;
            let datacenter = &*target.id.datacenter;
            if datacenter == &*last.target.id.datacenter {
                tracing::info!(%service, to = %target.id, "service failed over to another service or subset");
            } else {
                tracing::info!(%service, datacenter, "service failed over to another datacenter");
            }
            metrics::counter!("causeway_failover_changes").increment(1);
        }
    }

    /// Whether nothing is known of the serving target, which is no reason to leave it. If its view
    /// cannot be opened, a failure follows.
    fn awaits_view(&self, decision: &Decision, now: Instant) -> bool {
        let is_here = decision.target.id.datacenter == self.own;
        let has_answered = decision.awaited_since.is_some()
            || decision.inputs.is_some() && !decision.lacks_own_view();
        let may_arrive = || {
            decision
                .awaited_since
                .is_none_or(|at| now < at + MAX_VIEW_WAIT)
                || is_here && self.views.hears(&self.own)
        };
        match self.lookup(&decision.target) {
            // Another datacenter that has never answered may be cut off.
            _ if !is_here && !has_answered => false,
            Lookup::Warm(_) => false,
            Lookup::Cold => may_arrive(),
            Lookup::Failed(ViewError::Deadline) => is_here && may_arrive(),
            Lookup::Failed(error) => error.reason() == Reason::Overloaded && may_arrive(),
        }
    }

    /// This agent's point in the split of a service, between 0 and 1.
    fn point_for(&self, service: &str) -> f64 {
        let mut hasher = DefaultHasher::new();
        (&*self.node, service).hash(&mut hasher);
        f64::from(hasher.finish() as u32) / (f64::from(u32::MAX) + 1.0)
    }
}
