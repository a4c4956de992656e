//! Answers a lookup: finds or makes its choice, and waits for the views that the first decision
//! needs.

use std::sync::Arc;
use std::time::Instant;

use futures::future::join_all;
use tokio::time::timeout_at;

use super::choice::Choice;
use super::choices::Choices;
use super::{FIRST_LOOKUP_TIMEOUT, Guard, Inner, REOPEN_DELAY, Resolver, Selection, has_instance};
use crate::resolver::machine::Machine;
use crate::resolver::{Place, Plan, Request, RuleError, Target};
use crate::views::{Inputs, LiveValue, Lookup, ServiceView, ViewError};

impl Resolver {
    /// The target for a request, if it is known from memory.
    pub fn cached_selection(
        &self,
        request: &Request,
        now: Instant,
    ) -> Result<Option<Selection>, RuleError> {
        if self.awaits_rules() {
            return Ok(None);
        }
        Ok(self.select(request, now, false)?.ok())
    }

    /// As [`Resolver::cached_selection`], but waits for the rules and for the first snapshots of
    /// the views until the deadline.
    pub async fn decide(
        &self,
        request: &Request,
        deadline: Instant,
    ) -> Result<Selection, RuleError> {
        self.require_rules(deadline).await?;
        let plan = match self.select(request, Instant::now(), false)? {
            Ok(selection) => return Ok(selection),
            Err(plan) => plan,
        };

        // Boxed to keep the future small: few requests wait here.
        Box::pin(self.0.open_views(&plan, deadline)).await;
        Box::pin(self.0.resume(plan, deadline)).await;
        self.select_known(request)
    }

    /// Selects from the views that have content now.
    pub(super) fn select_known(&self, request: &Request) -> Result<Selection, RuleError> {
        let selected = self.select(request, Instant::now(), true)?;
        Ok(selected.unwrap_or_else(|plan| Selection::first(plan, None)))
    }

    /// The inner error is the plan whose views must be opened first. `has_waited`: the caller has
    /// waited already, so missing content counts as unavailable.
    fn select(
        &self,
        request: &Request,
        now: Instant,
        has_waited: bool,
    ) -> Result<Result<Selection, Arc<Plan>>, RuleError> {
        let inner = &*self.0;
        let guard = Guard::of(&inner.rules_version);
        let rules_version = inner.rules_version.version();
        let rules = inner.rules.load();
        // A choice created just after new rules arrived may still hold the old ones.
        let is_current = |choice: &&Arc<Choice>| choice.plan.is_of(&rules);
        let found = inner
            .choices
            .read()
            .get(request)
            .filter(is_current)
            .cloned();
        if let Some(choice) = found {
            return Ok(Ok(inner.selection_of(&choice, now)));
        }

        let plan = Arc::new(rules.plan(request)?);
        if !plan.can_fail_over() {
            return Ok(Ok(Selection::first(plan, Some(guard))));
        }
        if request.place == Place::Any {
            inner.request_datacenters();
        }
        // Without a choice, whoever holds the selection waits for these.
        let mut inputs = Inputs::default();
        inputs.add_version(&inner.rules_version, rules_version);
        inputs.add(&inner.datacenters_version);
        match inner.exists_anywhere(&plan, has_waited, &mut inputs) {
            None => return Ok(Err(plan)),
            Some(false) => {
                return Ok(Ok(Selection {
                    inputs,
                    ..Selection::first(plan, None)
                }));
            }
            Some(true) if !has_waited && inner.may_have_just_recovered(&plan) => {
                return Ok(Err(plan));
            }
            Some(true) => {}
        }

        let (choice, is_kept) = inner.choice_for(plan, now);
        let mut selection = inner.selection_of(&choice, now);
        if !is_kept {
            // The follower does not follow it, so nothing would invalidate the guard.
            choice
                .decided
                .load()
                .inputs
                .iter()
                .for_each(|all| inputs.extend(all));
            (selection.guard, selection.inputs) = (None, inputs);
        }
        Ok(Ok(selection))
    }
}

impl Inner {
    /// Drops or replaces the choices that hold earlier rules, and invalidates their answers.
    pub(super) fn replace_outdated(&self, choices: &mut Choices, now: Instant) {
        let rules = self.rules.load_full();
        choices.update(&rules, |choice| {
            if choice.plan.is_of(&rules) {
                return true;
            }
            choice.retire();
            let Some(next) = choice.successor(&rules, self.started) else {
                return false;
            };
            next.view_version.touch(now);
            *choice = Arc::new(next);
            self.new_choices.push(choice.clone());
            true
        });
    }

    /// The choice of a plan, and whether the table has room for it.
    pub(super) fn choice_for(&self, plan: Arc<Plan>, now: Instant) -> (Arc<Choice>, bool) {
        let request = plan.request.clone();
        let mut choices = self.choices.write();
        self.replace_outdated(&mut choices, now);
        if let Some(choice) = choices.get(&request) {
            return (choice.clone(), true);
        }

        let shared = choices
            .of_service(&request.service)
            .next()
            .map(|other| other.shared.clone());
        let choice = Arc::new(Choice::new(plan, shared.unwrap_or_default(), self.started));
        let waiting = choices
            .of_service(&request.service)
            .filter(|other| other.plan.request.stands_for(&request))
            .map(|other| other.machine.lock().clone())
            .find(Machine::awaits_return);
        if let Some(machine) = waiting {
            *choice.machine.lock() = machine;
        }
        let is_kept = choices.make_room(&request, now);
        if is_kept {
            choice.view_version.touch(now);
            choices.insert(request, choice.clone());
            self.new_choices.push(choice.clone());
        }
        (choice, is_kept)
    }

    /// Whether any target of a plan has instances, healthy or not. `None`: the caller must wait for
    /// a view that the first decision needs.
    fn exists_anywhere(&self, plan: &Plan, has_waited: bool, inputs: &mut Inputs) -> Option<bool> {
        let mut content = |target: &Target| match self.track(target, inputs) {
            Lookup::Warm(live) => Some(Some(live)),
            Lookup::Cold if !has_waited => None,
            Lookup::Cold | Lookup::Failed(_) => {
                inputs.expire_at(Instant::now() + REOPEN_DELAY);
                Some(None)
            }
        };
        let first = content(&plan.first)?;
        if first
            .as_ref()
            .is_some_and(|live| plan.is_served_by_first(&live.value))
        {
            return Some(true);
        }

        let datacenters = self.datacenters.load();
        if plan.is_by_distance() && !datacenters.known && !has_waited {
            return None;
        }
        let is_registered = |view: Option<LiveValue<ServiceView>>| {
            view.is_some_and(|live| !live.value.instances.is_empty())
        };
        let mut exists = is_registered(first);
        for fallback in plan.fallbacks(&datacenters.list).0 {
            exists |= is_registered(content(&fallback.target)?);
        }
        Some(exists)
    }

    /// Waits for the views that the first decision of a plan needs.
    async fn open_views(&self, plan: &Plan, deadline: Instant) {
        let soon = || deadline.min(Instant::now() + FIRST_LOOKUP_TIMEOUT);
        let is_here = plan.first.id.datacenter == self.own;
        let first = self
            .live_view(&plan.first, if is_here { deadline } else { soon() })
            .await;
        // The views of fallbacks would only delay one that waits for its turn.
        let is_late =
            is_here && matches!(first, Err(ViewError::Deadline)) && self.views.hears(&self.own);
        if !is_late && !first.is_ok_and(|live| plan.is_served_by_first(&live.value)) {
            self.query_fallbacks(plan, soon()).await;
        }
    }

    pub(super) async fn wait_for_datacenters(&self, plan: &Plan, deadline: Instant) {
        if plan.is_by_distance() && !self.datacenters.load().known {
            let _ = timeout_at(deadline.into(), self.fetch_datacenters(0)).await;
        }
    }

    /// Waits for the first snapshots of the fallbacks. Returns whether one of them can take over:
    /// it has a suitable instance, or it neither answered nor refused.
    pub(super) async fn query_fallbacks(&self, plan: &Plan, deadline: Instant) -> bool {
        self.wait_for_datacenters(plan, deadline).await;
        let (fallbacks, _) = plan.fallbacks(&self.datacenters.load().list);
        let views = fallbacks
            .iter()
            .map(|fallback| self.live_view(&fallback.target, deadline));
        let views = join_all(views).await;
        let first = self.cached_view(&plan.first);
        let accepts_old = !first.is_some_and(|live| plan.has_last_resort_in(&live.value));
        fallbacks
            .iter()
            .zip(views)
            .any(|(fallback, view)| match view {
                Ok(live) => (live.up || accepts_old) && has_instance(&fallback.target, &live),
                Err(error) => error.is_transient(),
            })
    }
}
