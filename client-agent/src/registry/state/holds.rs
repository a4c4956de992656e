//! Keeps a service out of DNS while the agent cannot vouch for it, and lists the faults of the
//! registrations.
//!
//! A hold is a check that is always critical, like maintenance. So lookups fail over, `health`
//! shows the reason, and the service keeps its other checks.

use std::sync::Arc;
use std::time::Instant;

use causeway_api::definition::{CheckDefinition, CheckKind, Source, Status};
use causeway_api::values;

use super::{
    Effect, LocalCheck, NODE_MAINTENANCE, RegisterError, SERVICE_MAINTENANCE_PREFIX, State,
};
use crate::registry::layout::{self, Subdirectory};

/// Begins the ID of the hold for a damaged check. The name of that check's file follows, and then
/// the ID of the service.
const DAMAGED_PREFIX: &str = "_damaged:";
/// The number of a service's checks whose generated IDs are compared with a damaged file's name.
const MAX_GENERATED_IDS: usize = 16;

/// The faults of an agent's registrations.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Faults {
    /// A service is held for a mistake in the configuration files.
    pub is_withheld: bool,
    /// A service or the node is held for a saved check that is damaged or cannot run.
    pub is_held: bool,
    /// A saved registration is not in effect, or has a value without effect.
    pub has_unusable: bool,
    /// Another registration has taken the last check of a service.
    pub has_lost_check: bool,
}

/// A saved check that may not run.
pub(in crate::registry) struct RefusedCheck {
    pub(in crate::registry) check: CheckDefinition,
    pub(in crate::registry) error: RegisterError,
}

/// The name of the damaged file for which the check with this ID is a hold.
fn damaged_file(id: &str) -> Option<&str> {
    let (name, _) = id.strip_prefix(DAMAGED_PREFIX)?.split_once(':')?;
    Some(name)
}

fn hold(id: String, service_id: &str, notes: String) -> CheckDefinition {
    CheckDefinition {
        id,
        name: "Withheld from DNS".to_owned(),
        notes,
        service_id: service_id.to_owned(),
        kind: CheckKind::Maintenance,
        ..CheckDefinition::default()
    }
}

/// The hold for a service that has a mistake in the configuration files. It does not quote the
/// mistake, which may name a service that the reader may not see.
pub fn withholding(service_id: &str) -> CheckDefinition {
    let notes = "The agent's files have a mistake that concerns this service. `causeway validate` \
                 names it";
    let id = format!("_withheld:{service_id}");
    hold(id, service_id, notes.to_owned())
}

fn is_hold(check: &LocalCheck) -> bool {
    let id = &check.check.id;
    matches!(check.definition.kind, CheckKind::Maintenance)
        && id != NODE_MAINTENANCE
        && !id.starts_with(SERVICE_MAINTENANCE_PREFIX)
}

/// The IDs that the agent itself gives to the checks of a service.
fn generated_ids(service_id: &str) -> impl Iterator<Item = String> {
    let numbered = (1..=MAX_GENERATED_IDS).map(move |n| format!("service:{service_id}:{n}"));
    numbered.chain([
        format!("service:{service_id}"),
        format!("{SERVICE_MAINTENANCE_PREFIX}{service_id}"),
    ])
}

impl State {
    pub fn faults(&self) -> Faults {
        let holds = || self.local.checks.values().filter(|check| is_hold(check));
        let services = || self.local.services.values();
        let mut saved = services().filter(|service| service.source == Source::Api);
        Faults {
            is_withheld: holds().any(|check| check.source == Source::Config),
            is_held: holds().any(|check| check.source == Source::Api),
            has_unusable: !self.skipped.is_empty()
                || saved.any(|local| values::catalog_service(&local.service).is_err()),
            has_lost_check: services().any(|service| !service.lost_check.is_empty()),
        }
    }

    fn is_checked(&self, service_id: &str) -> bool {
        let mut checks = self.local.checks_of(service_id);
        checks.any(|check| !matches!(check.definition.kind, CheckKind::Maintenance))
    }

    /// Puts a hold in the place of a saved check that may not run, if nothing else checks its service.
    /// Its file stays, in case the policy changes again.
    pub(in crate::registry) fn hold_for_refused(&mut self, refused: RefusedCheck, now: Instant) {
        let RefusedCheck { check, error } = refused;
        let is_alone = self.local.services.contains_key(&check.service_id)
            && !self.is_checked(&check.service_id);
        // The configuration may have replaced the check.
        let file = (Subdirectory::Checks, layout::name(&check.id));
        if !is_alone || !self.skipped.remove(&file) {
            return;
        }
        let notes = format!("This check cannot run: {error}");
        let definition = CheckDefinition {
            token: check.token,
            ..hold(check.id, &check.service_id, notes)
        };
        self.put_check(definition, Source::Api, now, &mut Vec::new());
        self.local.version += 1;
    }

    /// Ends the holds for a service's refused checks, because a new registration says what it needs.
    pub(super) fn release_refused(&mut self, service_id: &str, effects: &mut Vec<Effect>) {
        let is_refused = |check: &&Arc<LocalCheck>| {
            is_hold(check) && check.source == Source::Api && damaged_file(&check.check.id).is_none()
        };
        let refused = self.local.checks_of(service_id).filter(is_refused);
        for id in Vec::from_iter(refused.map(|check| check.check.id.clone())) {
            self.drop_check(&id, effects);
        }
    }

    /// The IDs of the services to which the check with this file may belong. An empty one stands for the
    /// node. `owner`: the ID that other data suggests.
    fn possible_owners(&self, name: &str, owner: Option<&str>) -> Vec<String> {
        let has_this_file = |id: &str| layout::name(id) == name;
        if has_this_file(NODE_MAINTENANCE) {
            return vec![String::new()];
        }
        let ids = || self.local.services.keys();
        let by_name = ids().find(|service| generated_ids(service).any(|id| has_this_file(&id)));
        if let Some(owner) = by_name.map(String::as_str).or(owner) {
            let exists = owner.is_empty() || self.local.services.contains_key(owner);
            if !exists {
                return Vec::new();
            }
            return vec![owner.to_owned()];
        }
        // One file must not take a whole machine out of DNS, and the others are still checked.
        ids().filter(|id| !self.is_checked(id)).cloned().collect()
    }

    /// Holds the service of the check whose file of this name is damaged.
    pub(in crate::registry) fn hold_for_damaged(
        &mut self,
        name: &str,
        owner: Option<&str>,
        now: Instant,
    ) -> Vec<Effect> {
        let mut effects = Vec::new();
        // A configuration file has replaced the check.
        if self.has_check_with_file(name) {
            return effects;
        }
        let notes = format!(
            "A saved check or maintenance is damaged. Register it again, or delete \
             checks/{name}.damaged in the agent's data directory and reload"
        );
        for service_id in self.possible_owners(name, owner) {
            let id = format!("{DAMAGED_PREFIX}{name}:{service_id}");
            let service = self.local.services.get(&service_id);
            let definition = CheckDefinition {
                token: service
                    .map(|service| service.token.clone())
                    .unwrap_or_default(),
                ..hold(id, &service_id, notes.clone())
            };
            self.put_check(definition, Source::Api, now, &mut effects);
            self.local.version += 1;
        }
        effects
    }

    fn has_check_with_file(&self, name: &str) -> bool {
        self.local.checks.keys().any(|id| layout::name(id) == name)
    }

    /// Makes the check critical whose saved result of this name is damaged. Otherwise an initial
    /// status of "passing" would apply again.
    pub(in crate::registry) fn doubt_result(&mut self, name: &str, now: Instant) -> Vec<Effect> {
        let mut ids = self.local.checks.keys();
        let Some(id) = ids.find(|id| layout::name(id) == name).cloned() else {
            return Vec::new();
        };
        let _ = self.set_status(&id, Status::Critical, "Its saved result is damaged", now);
        Vec::from_iter(self.local.checks.get(&id).cloned().map(Effect::WriteState))
    }

    /// Ends the fault of the saved check with this ID, because it has been registered or removed.
    /// Returns whether it had one.
    pub(super) fn supersede_saved(&mut self, id: &str, effects: &mut Vec<Effect>) -> bool {
        let name = layout::name(id);
        let following = self.local.checks.range(format!("{DAMAGED_PREFIX}{name}")..);
        let ids = following.map(|(id, _)| id.clone());
        let holds = Vec::from_iter(ids.take_while(|id| damaged_file(id) == Some(&name)));
        for hold in &holds {
            self.drop_check(hold, effects);
        }
        self.skipped.remove(&(Subdirectory::Checks, name)) || !holds.is_empty()
    }

    /// Ends the faults whose files the operator has deleted, or another release has written anew.
    /// `exists`: whether a file is there, under its name or set aside.
    pub(in crate::registry) fn forget_deleted(
        &mut self,
        exists: impl Fn(Subdirectory, &str) -> bool,
    ) -> Vec<Effect> {
        self.skipped.retain(|(place, name)| exists(*place, name));
        let is_deleted = |id: &&String| {
            damaged_file(id).is_some_and(|name| {
                !exists(Subdirectory::Checks, name) || self.has_check_with_file(name)
            })
        };
        let released = Vec::from_iter(self.local.checks.keys().filter(is_deleted).cloned());
        let effects = released.iter().filter_map(|id| self.remove_check(id));
        effects.flatten().collect()
    }
}
