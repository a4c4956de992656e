//! Lets blocking queries wait for a change of the decision.

use std::time::{Duration, Instant};

use causeway_proto::rejection::Reason;
use tokio::time::timeout_at;

use super::{FIRST_LOOKUP_TIMEOUT, Resolver, Selection, has_instance};
use crate::resolver::{Plan, RuleError, Steering};
use crate::views::{Inputs, Lookup, ViewError};

/// Delay before a datacenter that did not answer is asked again while a client waits for failover.
const SETTLE_RETRY_DELAY: Duration = Duration::from_millis(250);

/// Why a fallback that may have instances has not taken over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Obstacle {
    /// A view is on its way from a datacenter that answers.
    Arriving,
    /// Its view cannot be opened.
    Unread(Reason),
}

impl Resolver {
    /// Completes when the decision changes, because another target takes over or the rules change.
    /// It also completes when the alternatives change, from which a caller may have got its target.
    pub async fn wait_for_change(&self, selection: &Selection) {
        let steering = selection.steering.as_deref();
        let has_alternatives =
            |next: &Selection| Steering::are_alike(next.steering.as_deref(), steering);
        self.wait_while(selection, has_alternatives).await;
    }

    /// Waits while the decision is that of `selection`, and meets a condition.
    async fn wait_while(&self, selection: &Selection, condition: impl Fn(&Selection) -> bool) {
        if !selection.plan.can_fail_over() {
            return self.wait_for_other_plan(&selection.plan).await;
        }
        selection.inputs.changed().await;
        // A selection without a choice is woken by every change of its views.
        while selection.plan.is_of(&self.rules()) {
            let deadline = Instant::now() + FIRST_LOOKUP_TIMEOUT;
            let next = Box::pin(self.decide(&selection.plan.request, deadline)).await;
            let is_same = |next: &Selection| {
                next.change_count == selection.change_count && condition(next)
                    // Without a choice, there is no count.
                    && (next.change_count.is_some() || next.target.id == selection.target.id)
            };
            let Some(Selection { inputs, .. }) = next.ok().filter(is_same) else {
                return;
            };
            inputs.changed().await;
        }
    }

    async fn wait_for_other_plan(&self, plan: &Plan) {
        let mut rules_state = self.0.rules_state.subscribe();
        let is_same = |now: Plan| {
            now.first == plan.first
                && now.is_routed == plan.is_routed
                && now.prioritizes_by_locality == plan.prioritizes_by_locality
                && !now.can_fail_over()
        };
        loop {
            let rules = self.rules();
            if !plan.is_of(&rules) && !rules.plan(&plan.request).is_ok_and(is_same) {
                return;
            }
            // The sender is part of `self`, so this does not fail.
            let _ = rules_state.changed().await;
        }
    }

    /// Call this after the servers of the selected target returned no suitable instance, as of
    /// `index`. Waits until another target takes over, or until it is certain that none does: the
    /// agent's view lags behind the servers, and others may not have answered yet. After the
    /// deadline, returns the decision so far.
    pub async fn settle(
        &self,
        selection: &Selection,
        index: u64,
        deadline: Instant,
    ) -> Result<Selection, RuleError> {
        let waits = async {
            tokio::select! {
                // One datacenter may take over before all have answered.
                () = self.wait_while(selection, |_| true) => {}
                () = self.follow_up(selection, index, deadline) => {}
            }
        };
        let _ = timeout_at(deadline.into(), waits).await;
        self.decide(&selection.plan.request, deadline).await
    }

    /// Whether the selected target has a suitable instance again, in a view that is newer than
    /// `index`.
    pub fn is_back(&self, selection: &Selection, index: u64) -> bool {
        let target = &selection.target;
        let view = self.0.cached_view(target);
        view.is_some_and(|live| live.index > index && has_instance(target, &live))
    }

    /// What keeps the fallbacks from taking over; `None`: all have answered. A refusal is an answer.
    pub fn obstacle(&self, selection: &Selection) -> Option<Obstacle> {
        let inner = &*self.0;
        let (fallbacks, _) = selection.plan.fallbacks(&inner.datacenters.load().list);
        let is_held = inner.cached_view(&selection.target).is_none();
        let targets = fallbacks.iter().map(|one| &one.target);
        let all = targets.filter_map(|target| match inner.lookup(target) {
            Lookup::Warm(live) => {
                (is_held && has_instance(target, &live)).then_some(Obstacle::Arriving)
            }
            Lookup::Cold if inner.views.hears(&target.id.datacenter) => Some(Obstacle::Arriving),
            Lookup::Cold => Some(Obstacle::Unread(Reason::Unreachable)),
            Lookup::Failed(ViewError::Denied) => None,
            Lookup::Failed(error) => Some(Obstacle::Unread(error.reason())),
        });
        all.min_by_key(|obstacle| *obstacle != Obstacle::Arriving)
    }

    /// The refusal, if a limit keeps the agent from reading a fallback. An empty answer would then deny a
    /// service that may exist.
    pub fn limit(&self, selection: &Selection) -> Option<ViewError> {
        let inner = &*self.0;
        let (fallbacks, _) = selection.plan.fallbacks(&inner.datacenters.load().list);
        fallbacks.iter().find_map(|one| {
            let refusal = inner.views.limit(&one.target.id.datacenter)?;
            let is_known = matches!(
                inner.lookup(&one.target),
                Lookup::Warm(_) | Lookup::Failed(ViewError::Denied)
            );
            (!is_known).then_some(refusal)
        })
    }

    async fn follow_up(&self, selection: &Selection, index: u64, deadline: Instant) {
        let inner = &*self.0;
        let Selection { target, plan, .. } = selection;
        while plan.can_fail_over() {
            let mut inputs = Inputs::default();
            let may_move = match inner.track(target, &mut inputs) {
                // With a view as new as the response, the instance is back, or the client's token
                // hides it.
                Lookup::Warm(live) if has_instance(target, &live) => live.index < index,
                _ => {
                    inputs.expire_at(Instant::now() + SETTLE_RETRY_DELAY);
                    // The first target can take over from any other.
                    selection.is_fallback || inner.query_fallbacks(plan, deadline).await
                }
            };

            let is_unchanged =
                |next: Selection| next.target.id == target.id && next.plan.can_fail_over();
            if !may_move
                || !self
                    .decide(&plan.request, deadline)
                    .await
                    .is_ok_and(is_unchanged)
            {
                return;
            }
            inputs.changed().await;
        }
    }
}
