//! Lets blocking queries wait for a change of the decision.

use std::sync::Arc;
use std::time::{Duration, Instant};

use causeway_proto::rejection::Reason;
use tokio::time::{sleep, timeout_at};

use super::{FIRST_LOOKUP_TIMEOUT, Resolver, Selection, has_instance};
use crate::resolver::{Plan, RuleError};
use crate::views::{LiveValue, Lookup, ServiceView};

/// Interval at which a lookup without a choice is decided again while a client waits.
const DECISION_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Delay before a datacenter that did not answer is asked again while a client waits for failover.
const SETTLE_RETRY_DELAY: Duration = Duration::from_millis(50);

impl Resolver {
    /// Completes when the decision changes, because another target takes over or the rules change.
    pub async fn wait_for_change(&self, selection: &Selection) {
        if let (Some(changes), Some(count)) = (&selection.changes, selection.change_count) {
            // Fails if the choice was dropped; the caller then decides again.
            let _ = changes.clone().wait_for(|now| *now != count).await;
        } else if selection.plan.can_fail_over() {
            self.poll_for_change(selection).await;
        } else {
            self.wait_for_other_plan(&selection.plan).await;
        }
    }

    /// No choice is kept for a service that exists nowhere, or while the table is full, so this
    /// decides again and again.
    async fn poll_for_change(&self, selection: &Selection) {
        loop {
            sleep(DECISION_POLL_INTERVAL).await;
            let next = self
                .decide(
                    &selection.plan.request,
                    Instant::now() + FIRST_LOOKUP_TIMEOUT,
                )
                .await;
            let is_same = |next: Selection| {
                next.change_count == selection.change_count && next.target.id == selection.target.id
            };
            if !next.is_ok_and(is_same) {
                return;
            }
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
                () = self.wait_for_change(selection) => {}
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

    /// The datacenter of a fallback that may have instances, but cannot take over yet: a view is
    /// still arriving, or was refused for a limit.
    pub fn unread_fallback(&self, selection: &Selection) -> Option<Arc<str>> {
        let inner = &*self.0;
        let (fallbacks, _) = selection.plan.fallbacks(&inner.datacenters.load().list);
        let is_held = inner.cached_view(&selection.target).is_none();
        let mut targets = fallbacks.iter().map(|one| &one.target);
        let unread = targets.find(|target| match inner.lookup(target) {
            Lookup::Warm(live) => is_held && has_instance(target, &live),
            Lookup::Cold => inner.views.hears(&target.id.datacenter),
            Lookup::Failed(error) => error.reason() == Reason::Overloaded,
        })?;
        Some(unread.id.datacenter.clone())
    }

    async fn follow_up(&self, selection: &Selection, index: u64, deadline: Instant) {
        let inner = &*self.0;
        let Selection { target, plan, .. } = selection;
        let is_up_to_date =
            |live: &LiveValue<ServiceView>| live.index >= index || !has_instance(target, live);
        while plan.can_fail_over() {
            inner
                .views
                .wait_for_service(&target.id.datacenter, &target.id.service, is_up_to_date)
                .await;
            let may_move = match inner
                .cached_view(target)
                .filter(|live| has_instance(target, live))
            {
                // With a view as new as the response, the instance is back, or the client's token
                // hides it.
                Some(live) => live.index < index,
                // The first target can take over from any other.
                None => selection.is_fallback || inner.query_fallbacks(plan, deadline).await,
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
            sleep(SETTLE_RETRY_DELAY).await;
        }
    }
}
