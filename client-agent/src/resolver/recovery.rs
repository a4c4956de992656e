//! Finds the last recovery of a target in the journal of its datacenter.
//!
//! The times of the checks are not enough: they also change with a warning, and during a rolling
//! restart in which some instance is always healthy.

use std::collections::BTreeMap;

use causeway_proto::journal::change::Change as What;
use causeway_proto::journal::{Action, Change};

use super::Target;
use crate::views::ServiceView;

/// A Unix time in milliseconds since which the target has certainly been healthy; `None`: it is not.
pub(crate) fn healthy_since(target: &Target, view: &ServiceView) -> Option<u64> {
    let times = target.select(view).filter_map(|one| {
        let checks = one.instance.checks.iter().map(|check| check.status_time_ms);
        checks
            .chain(
                one.instance
                    .service
                    .iter()
                    .map(|service| service.modify_time_ms),
            )
            .max()
    });
    times.min()
}

/// The instances of a target at some time.
#[derive(Default)]
struct Past<'a> {
    /// By node and ID: whether the instance is registered, and whether the target includes it.
    instances: BTreeMap<(&'a str, &'a str), (bool, bool)>,
    /// The status of each check, by its node and by the ID of its instance, if it has one.
    checks: BTreeMap<(&'a str, &'a str), BTreeMap<&'a str, &'a str>>,
}

impl<'a> Past<'a> {
    fn undo(&mut self, change: &'a Change) {
        match &change.change {
            Some(What::Health(details)) => {
                self.checks
                    .entry((&details.node, &details.service_id))
                    .or_default()
                    .insert(&details.check_id, &details.was);
            }
            Some(What::Registration(details)) => {
                // The journal has no tags, so an instance that is gone counts for every target.
                let instance = self
                    .instances
                    .entry((&details.node, &details.service_id))
                    .or_insert((true, true));
                instance.0 = details.action() != Action::Added;
            }
            _ => {}
        }
    }

    fn registered(&self) -> impl Iterator<Item = (&'a str, &'a str)> {
        self.instances
            .iter()
            .filter(|(_, state)| **state == (true, true))
            .map(|(key, _)| *key)
    }

    fn is_healthy(&self, only_passing: bool) -> bool {
        self.registered().any(|(node, id)| {
            let checks = [(node, ""), (node, id)].map(|key| self.checks.get(&key));
            !checks
                .into_iter()
                .flatten()
                .flat_map(BTreeMap::values)
                .any(|status| *status == "critical" || only_passing && *status == "warning")
        })
    }
}

/// The change that ended the last outage of a healthy target. The first start of a service is no
/// recovery. `changes` are those that may affect the service, oldest first.
pub(crate) fn last_recovery<'a>(
    target: &Target,
    view: &ServiceView,
    changes: &'a [Change],
) -> Option<&'a Change> {
    let mut past = Past::default();
    for one in &view.instances {
        let (node, service) = (one.node.as_ref()?, one.service.as_ref()?);
        let is_included = target
            .matcher
            .check_scope(&target.id.datacenter, one)
            .is_ok();
        past.instances
            .insert((&node.name, &service.id), (true, is_included));
        for check in &one.checks {
            past.checks
                .entry((&node.name, &check.service_id))
                .or_default()
                .insert(&check.id, &check.status);
        }
    }

    let mut recovery = None;
    for write in changes.chunk_by(|a, b| a.index == b.index).rev() {
        write.iter().rev().for_each(|change| past.undo(change));
        if !past.is_healthy(target.matcher.selector().only_passing) {
            recovery = recovery.or(write.first());
        } else if recovery.is_some() {
            return recovery;
        }
    }
    // The failure may be older than the journal.
    let existed = past.registered().next().is_some();
    recovery.filter(|_| existed)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use causeway_proto::journal::{HealthChange, RegistrationChange};

    use super::*;
    use crate::resolver::{Request, Rules};
    use crate::views::fake::instance;

    /// `a+` registers the instance `a`, and `a-` removes it. `a:critical` ends that status.
    fn change((text, index): (&str, u64)) -> Change {
        let (id, event) = text.split_at(1);
        let (node, service_id) = ("n1".to_owned(), id.to_owned());
        let what = match event.strip_prefix(':') {
            Some(was) => What::Health(HealthChange {
                node,
                service_id,
                was: was.into(),
                ..HealthChange::default()
            }),
            None => {
                let action = if event == "+" {
                    Action::Added
                } else {
                    Action::Removed
                };
                What::Registration(RegistrationChange {
                    node,
                    service_id,
                    action: action.into(),
                    ..RegistrationChange::default()
                })
            }
        };
        Change {
            index,
            change: Some(what),
            ..Change::default()
        }
    }

    #[test]
    fn only_the_end_of_an_outage_is_a_recovery() {
        let plan = Arc::new(Rules::unknown("dc1"))
            .plan(&Request::plain("web"))
            .unwrap();
        let view = ServiceView {
            instances: vec![Arc::new(instance("n1", "10.0.0.1", "a", "web", 80))],
        };
        for (history, expected) in [
            ("a+ a:passing a:critical", Some(2)),
            (
                "a:critical a:passing a:critical a:passing a:warning",
                Some(2),
            ),
            ("a:critical", Some(0)),
            ("b- a+", Some(1)),
            ("a+ b-", None),
            ("a+ a:critical", None),
            ("a:passing a:warning", None),
            ("a:passing a:critical b:passing b-", None),
        ] {
            let changes: Vec<_> = history.split(' ').zip(0..).map(change).collect();
            let found = last_recovery(&plan.first, &view, &changes);
            assert_eq!(found.map(|change| change.index), expected, "{history}");
        }
    }
}
