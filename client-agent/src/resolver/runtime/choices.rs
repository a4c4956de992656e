//! The table of choices. A drain replaces all of them at once, so adding one reads only those of
//! its service.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use super::choice::Choice;
use crate::resolver::{Request, Rules};

/// Maximum number of choices.
pub(super) const MAX_CHOICES: usize = 16_384;
/// Maximum number of those that have a filter, which clients can vary without end.
pub(super) const MAX_FILTERED_CHOICES: usize = 512;

/// The choices for one token.
#[derive(Default)]
pub(super) struct Choices {
    /// The keys are boxed, because a table has room for four and most hold one.
    by_service: HashMap<Arc<str>, HashMap<Box<Request>, Arc<Choice>>>,
    len: usize,
    /// The rules that all choices are known to hold.
    rules: Option<Arc<Rules>>,
}

impl Choices {
    pub(super) fn get(&self, request: &Request) -> Option<&Arc<Choice>> {
        self.by_service.get(&request.service)?.get(request)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&Request, &Arc<Choice>)> {
        self.by_service
            .values()
            .flatten()
            .map(|(request, choice)| (&**request, choice))
    }

    pub(super) fn of_service(&self, service: &str) -> impl Iterator<Item = &Arc<Choice>> {
        self.by_service
            .get(service)
            .into_iter()
            .flat_map(HashMap::values)
    }

    pub(super) fn insert(&mut self, request: Request, choice: Arc<Choice>) {
        self.rules.take_if(|rules| !choice.plan.is_of(rules));
        let others = self.by_service.entry(request.service.clone()).or_default();
        self.len += usize::from(others.insert(Box::new(request), choice).is_none());
    }

    /// Retires a choice, and removes it unless its request has a newer one.
    pub(super) fn remove(&mut self, choice: &Arc<Choice>) {
        choice.retire();
        let request = &choice.plan.request;
        if self
            .get(request)
            .is_some_and(|stored| Arc::ptr_eq(stored, choice))
            && let Some(others) = self.by_service.get_mut(&request.service)
        {
            others.remove(request);
            if others.is_empty() {
                self.by_service.remove(&request.service);
            }
            self.len -= 1;
        }
    }

    /// Lets `renew` replace or drop each choice, unless all hold these rules already.
    pub(super) fn update(
        &mut self,
        rules: &Arc<Rules>,
        mut renew: impl FnMut(&mut Arc<Choice>) -> bool,
    ) {
        let earlier = self.rules.replace(Arc::clone(rules));
        if earlier.is_some_and(|earlier| Arc::ptr_eq(&earlier, rules)) {
            return;
        }
        self.by_service.retain(|_, choices| {
            choices.retain(|_, choice| renew(choice));
            !choices.is_empty()
        });
        self.len = self.iter().count();
    }

    /// Drops the least recently used choice that nobody waits for, if the table is full. Returns
    /// whether there is room for the request. One with a filter never displaces one without.
    pub(super) fn make_room(&mut self, request: &Request, now: Instant) -> bool {
        let has_filter = |request: &Request| request.matcher.selector().has_filters();
        let rivals = || {
            self.iter()
                .filter(|(other, _)| has_filter(other) || !has_filter(request))
        };
        let is_full = self.len >= MAX_CHOICES
            || has_filter(request) && rivals().count() >= MAX_FILTERED_CHOICES;
        if !is_full {
            return true;
        }

        crate::limits::reached(
            "decisions",
            "some lookups are decided anew each time, which costs more",
        );
        let oldest = rivals()
            .filter(|(_, choice)| !choice.moves.is_pinned())
            .max_by_key(|(_, choice)| choice.view_version.idle_time(now))
            .map(|(_, choice)| choice.clone());
        oldest.inspect(|choice| self.remove(choice)).is_some()
    }

    #[cfg(any(test, fuzzing, feature = "testing"))]
    pub(super) fn check_invariants(&self) {
        assert_eq!(self.len, self.iter().count());
        assert!(
            self.len <= MAX_CHOICES,
            "{} choices exceed the limit",
            self.len
        );
    }
}
