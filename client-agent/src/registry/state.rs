//! State of the registry. Pure, and cheap to copy. Each change returns its effects on disk.

pub(super) mod holds;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use causeway_api::definition::{
    CheckDefinition, CheckKind, DEFAULT_OUTPUT_MAX_SIZE, Secret, ServiceAddress, ServiceDefinition,
    Source, Status,
};
use causeway_proto::catalog;
use imbl::OrdMap;

use super::layout::{self, Subdirectory};
use super::policy::Policy;
use super::validate;

/// ID of the check that puts the node into maintenance.
pub const NODE_MAINTENANCE: &str = "_node_maintenance";
/// Prefix of the IDs of checks that put a service into maintenance.
pub const SERVICE_MAINTENANCE_PREFIX: &str = "_service_maintenance:";
/// Output of an expired TTL check.
const TTL_EXPIRED_OUTPUT: &str = "TTL expired";
/// Minimum interval of a check.
const MIN_INTERVAL: Duration = Duration::from_secs(1);

/// Why a registration was refused. Users see the text.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RegisterError {
    /// The definition is invalid (HTTP 400).
    #[error("{0}")]
    Invalid(String),
    /// The definition is not allowed (HTTP 500).
    #[error("{0}")]
    Refused(String),
    /// It is registered, but could not be written to the data directory (HTTP 500).
    #[error(
        "registered, but it will not survive a restart: {0}; free space in the data directory and \
         register again"
    )]
    Disk(String),
}

/// Why a check or service could not be changed. Users see the text.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    /// Not a TTL check, or unknown (HTTP 500).
    #[error("CheckID {0:?} does not have associated TTL")]
    NoTtl(String),
    /// Unknown service (HTTP 404).
    #[error("No service registered with ID {0:?}")]
    NoService(String),
    /// Unknown check (HTTP 404).
    #[error("No check registered with ID {0:?}")]
    NoCheck(String),
    /// A check with a TTL or of maintenance, or one that follows a service of this agent (HTTP
    /// 400).
    #[error("CheckID {0:?} is not run by this agent: it is told its status")]
    NotRun(String),
    /// A run takes too long to wait for it (HTTP 500).
    #[error("CheckID {0:?} still runs; its result will be in the catalog")]
    Running(String),
    /// The change is in effect, but could not be written to the data directory (HTTP 500).
    #[error(
        "changed, but the change will not survive a restart: {0}; free space in the data \
         directory and try again"
    )]
    Disk(String),
}

/// A service of this agent.
#[derive(Debug, Clone, PartialEq)]
pub struct LocalService {
    /// The service as registered in the catalog.
    pub service: catalog::Service,
    /// Its ACL secret.
    pub token: Secret,
    /// Origin of the definition.
    pub source: Source,
    /// The ID of its last check, if another registration has taken that; otherwise empty.
    pub lost_check: String,
}

/// A check of this agent, with its state.
#[derive(Debug, Clone, PartialEq)]
pub struct LocalCheck {
    /// The definition with all defaults filled in. Shared until it changes.
    pub definition: Arc<CheckDefinition>,
    /// The check as registered in the catalog.
    pub check: catalog::Check,
    /// Its status, the same as in `check`.
    pub status: Status,
    /// ACL secret; for a service's check that of the service.
    pub token: Secret,
    /// Origin of the definition.
    pub source: Source,
    /// For a TTL check with a running TTL: when it expires.
    pub ttl_deadline: Option<Instant>,
    /// Since when it has been critical.
    pub critical_since: Option<Instant>,
    /// Whether it is critical because its TTL expired, as its output says.
    pub is_expired: bool,
}

#[cfg(any(test, feature = "testing"))]
impl LocalCheck {
    /// A check with only the fields for the catalog.
    pub fn of(check: catalog::Check) -> Self {
        Self {
            definition: Arc::default(),
            check,
            status: Status::default(),
            token: Secret::default(),
            source: Source::Api,
            ttl_deadline: None,
            critical_since: None,
            is_expired: false,
        }
    }
}

/// All registrations at one moment.
#[derive(Debug, Clone, Default)]
pub struct Local {
    /// Services by ID.
    pub services: OrdMap<String, Arc<LocalService>>,
    /// Checks by ID.
    pub checks: OrdMap<String, Arc<LocalCheck>>,
    /// Increases with every change that affects the catalog.
    pub version: u64,
    /// Increases when checks are added, removed or redefined.
    pub definitions: u64,
}

impl Local {
    /// The checks of a service, by ID.
    pub fn checks_of<'a>(
        &'a self,
        service_id: &'a str,
    ) -> impl Iterator<Item = &'a Arc<LocalCheck>> {
        self.checks
            .values()
            .filter(move |c| c.check.service_id == service_id)
    }
}

/// An effect on disk.
#[derive(Debug, Clone, PartialEq)]
pub enum Effect {
    /// Write a service.
    WriteService(Arc<LocalService>),
    /// Remove a service's file.
    RemoveService(String),
    /// Write a check.
    WriteCheck(Arc<LocalCheck>),
    /// Remove a check's file.
    RemoveCheck(String),
    /// Write the status of a check.
    WriteState(Arc<LocalCheck>),
    /// Remove the saved status of a check.
    RemoveState(String),
}

/// Last result of a check, saved for a restart.
#[derive(Debug, Clone, PartialEq)]
pub struct SavedState {
    /// ID of the check.
    pub check_id: String,
    /// Its status.
    pub status: Status,
    /// Its output.
    pub output: String,
    /// Remaining time of a TTL check.
    pub left: Duration,
    /// Whether its TTL had expired, as its output says.
    pub is_expired: bool,
}

/// The registrations and their rules.
#[derive(Debug, Default, Clone)]
pub struct State {
    node: String,
    policy: Policy,
    discard_output: bool,
    local: Local,
    /// Saved statuses of checks that a configuration file has yet to define.
    unclaimed: BTreeMap<String, SavedState>,
    /// Whether the node has been out of DNS since the statuses were saved.
    pub(super) was_away: bool,
    /// The checks whose status this process has saved.
    pub(super) saved: BTreeSet<String>,
    /// The names of the files that are intact, but could not be loaded.
    pub(super) skipped: BTreeSet<(Subdirectory, String)>,
}

impl State {
    /// An empty registry.
    pub fn new(node: String, policy: Policy) -> Self {
        Self {
            node,
            policy,
            discard_output: false,
            was_away: false,
            saved: BTreeSet::new(),
            skipped: BTreeSet::new(),
            local: Local::default(),
            unclaimed: BTreeMap::new(),
        }
    }

    /// The current registrations.
    pub fn local(&self) -> &Local {
        &self.local
    }

    /// Registers a service with its checks, or replaces it.
    pub fn add_service(
        &mut self,
        mut definition: ServiceDefinition,
        source: Source,
        replace_existing_checks: bool,
        now: Instant,
    ) -> Result<Vec<Effect>, RegisterError> {
        validate::service(&definition)
            .map_err(|error| RegisterError::Invalid(error.to_string()))?;
        definition.complete();
        let checks = std::mem::take(&mut definition.checks);
        for check in &checks {
            if let Some(text) = self.policy.refuses(check, source) {
                return Err(RegisterError::Refused(text.to_owned()));
            }
        }

        let mut effects = Vec::new();
        let token = definition.token.clone();
        let id = definition.id.clone();
        let local = Arc::new(LocalService {
            service: as_catalog(definition),
            token: token.clone(),
            source,
            lost_check: String::new(),
        });
        self.skipped
            .remove(&(Subdirectory::Services, layout::name(&id)));
        let before = self.local.services.insert(id.clone(), local.clone());
        match source {
            Source::Api => effects.push(Effect::WriteService(local.clone())),
            Source::Config if before.is_some_and(|b| b.source == Source::Api) => {
                effects.push(Effect::RemoveService(id.clone()));
            }
            Source::Config => {}
        }

        if source == Source::Api {
            self.release_refused(&id, &mut effects);
        }
        let mut registered_ids = Vec::with_capacity(checks.len());
        for mut check in checks {
            check.token = token.clone();
            registered_ids.push(check.id.clone());
            self.put_check(check, source, now, &mut effects);
        }
        if replace_existing_checks {
            let gone: Vec<_> = self
                .local
                .checks_of(&id)
                .map(|c| c.check.id.clone())
                .filter(|c| !registered_ids.contains(c))
                .collect();
            for check in gone {
                self.drop_check(&check, &mut effects);
            }
        }

        self.label_checks(&local);
        self.local.version += 1;
        Ok(effects)
    }

    /// Restores a saved service, with its [`LocalService::lost_check`].
    pub(super) fn restore_service(
        &mut self,
        definition: ServiceDefinition,
        lost_check: String,
        now: Instant,
    ) -> Result<(), RegisterError> {
        let id = definition.id.clone();
        self.add_service(definition, Source::Api, false, now)?;
        self.set_lost_check(&id, &lost_check, &mut Vec::new());
        Ok(())
    }

    fn set_lost_check(&mut self, service_id: &str, check_id: &str, effects: &mut Vec<Effect>) {
        let service = self.local.services.get(service_id);
        let Some(before) = service.filter(|service| service.lost_check != check_id) else {
            return;
        };
        if !check_id.is_empty() {
            tracing::warn!(
                service = service_id,
                check = check_id,
                "another registration has taken the last check of a service, which now stays in DNS when it is down; give each check its own ID"
            );
        }
        let service = Arc::new(LocalService {
            lost_check: check_id.to_owned(),
            ..(**before).clone()
        });
        if service.source == Source::Api {
            effects.push(Effect::WriteService(service.clone()));
        }
        self.local.services.insert(service_id.to_owned(), service);
    }

    /// Notes which service has a check again, and which has lost its last one to this new check.
    fn follow_move(
        &mut self,
        before: Option<&LocalCheck>,
        new: &LocalCheck,
        effects: &mut Vec<Effect>,
    ) {
        let is_real = |check: &LocalCheck| !matches!(check.definition.kind, CheckKind::Maintenance);
        if is_real(new) {
            self.set_lost_check(&new.check.service_id, "", effects);
        }
        // The files may move a check on purpose, and a repeated ID in them is reported as such.
        let is_in_files = |check: &LocalCheck| check.source == Source::Config;
        let Some(before) = before.filter(|before| !(is_in_files(before) && is_in_files(new)))
        else {
            return;
        };
        let former = &before.check.service_id;
        if *former != new.check.service_id
            && !self.local.checks_of(former).any(|check| is_real(check))
        {
            self.set_lost_check(former, &new.check.id, effects);
        }
    }

    /// Copies the service's name and tags to its checks, including those registered separately or
    /// earlier.
    fn label_checks(&mut self, owner: &LocalService) {
        let name = &owner.service.name;
        let tags = &owner.service.tags;
        let other =
            |c: &&Arc<LocalCheck>| c.check.service_name != *name || c.check.service_tags != *tags;
        let stale: Vec<_> = self
            .local
            .checks_of(&owner.service.id)
            .filter(other)
            .cloned()
            .collect();
        for check in stale {
            let mut check = (*check).clone();
            check.check.service_name.clone_from(name);
            check.check.service_tags.clone_from(tags);
            self.local
                .checks
                .insert(check.check.id.clone(), Arc::new(check));
        }
    }

    /// Removes a service with its checks. `None`: there was none, which is not an error, as in
    /// Consul 1.8.
    pub fn remove_service(&mut self, id: &str) -> Option<Vec<Effect>> {
        let before = self.local.services.remove(id)?;
        let mut effects = Vec::new();
        if before.source == Source::Api {
            effects.push(Effect::RemoveService(id.to_owned()));
        }
        let checks: Vec<_> = self
            .local
            .checks_of(id)
            .map(|c| c.check.id.clone())
            .collect();
        for check in checks {
            self.drop_check(&check, &mut effects);
        }
        self.local.version += 1;
        Some(effects)
    }

    /// Registers a check of the node, or of a registered service.
    pub fn add_check(
        &mut self,
        mut definition: CheckDefinition,
        source: Source,
        now: Instant,
    ) -> Result<Vec<Effect>, RegisterError> {
        if definition.name.is_empty() {
            return Err(RegisterError::Invalid("Missing check name".into()));
        }
        validate::check(&definition).map_err(|error| RegisterError::Invalid(error.to_string()))?;
        if let Some(text) = self.policy.refuses(&definition, source) {
            return Err(RegisterError::Refused(text.to_owned()));
        }

        if !definition.service_id.is_empty() {
            let Some(service) = self.local.services.get(&definition.service_id) else {
                return Err(RegisterError::Refused(format!(
                    "ServiceID {:?} does not exist",
                    definition.service_id
                )));
            };
            if definition.token.get().is_none() {
                definition.token = service.token.clone();
            }
        }

        if definition.id.is_empty() {
            definition.id.clone_from(&definition.name);
        }
        let mut effects = Vec::new();
        self.put_check(definition, source, now, &mut effects);
        self.local.version += 1;
        Ok(effects)
    }

    /// Restores a saved check. As [`State::add_check`], but accepts maintenance, and a service that
    /// a configuration file has yet to define.
    pub fn restore_check(
        &mut self,
        definition: CheckDefinition,
        now: Instant,
    ) -> Result<(), RegisterError> {
        validate::check(&definition).map_err(|error| RegisterError::Invalid(error.to_string()))?;
        if let Some(text) = self.policy.refuses(&definition, Source::Api) {
            return Err(RegisterError::Refused(text.to_owned()));
        }
        self.put_check(definition, Source::Api, now, &mut Vec::new());
        self.local.version += 1;
        Ok(())
    }

    /// Removes checks without a service. Call it after loading the configuration.
    pub fn drop_orphans(&mut self) -> Vec<Effect> {
        let orphans: Vec<_> = self
            .local
            .checks
            .values()
            .filter(|c| {
                !c.check.service_id.is_empty()
                    && !self.local.services.contains_key(&c.check.service_id)
            })
            .map(|c| c.check.id.clone())
            .collect();
        let mut effects = Vec::new();
        for id in orphans {
            self.drop_check(&id, &mut effects);
            self.local.version += 1;
        }
        effects
    }

    /// Removes a check. `None`: there was none, which is not an error, as in Consul 1.8.
    pub fn remove_check(&mut self, id: &str) -> Option<Vec<Effect>> {
        let mut effects = Vec::new();
        if self.supersede_saved(id, &mut effects) {
            effects.push(Effect::RemoveCheck(id.to_owned()));
        } else {
            self.local.checks.get(id)?;
        }
        self.drop_check(id, &mut effects);
        self.local.version += 1;
        Some(effects)
    }

    /// Updates a TTL check. The flag says whether the catalog is affected.
    pub fn update_ttl(
        &mut self,
        id: &str,
        status: Status,
        output: &str,
        now: Instant,
    ) -> Result<(bool, Effect), ChangeError> {
        let Some(before) = self
            .local
            .checks
            .get(id)
            .filter(|c| matches!(c.definition.kind, CheckKind::Ttl))
        else {
            return Err(ChangeError::NoTtl(id.to_owned()));
        };
        let mut check = (**before).clone();
        let output = self.retained_output(bounded(
            output,
            output_limit(&check.definition, self.policy.output_max_size),
        ));
        let changed = set(&mut check, status, output, now);
        check.ttl_deadline = now.checked_add(check.definition.ttl);
        let check = Arc::new(check);
        self.local.checks.insert(id.to_owned(), check.clone());
        self.local.version += u64::from(changed);
        Ok((changed, Effect::WriteState(check)))
    }

    /// Restores the status of a check, now or as soon as the check is defined. It takes precedence
    /// over the initial status, so a quick restart does not change the health of a service.
    pub fn restore_state(&mut self, saved: &SavedState, now: Instant) {
        let Some(before) = self.local.checks.get(&saved.check_id) else {
            self.unclaimed.insert(saved.check_id.clone(), saved.clone());
            return;
        };
        if matches!(before.definition.kind, CheckKind::Maintenance) {
            return;
        }
        let mut check = (**before).clone();
        set(&mut check, saved.status, saved.output.clone(), now);
        check.is_expired = saved.is_expired;
        if matches!(check.definition.kind, CheckKind::Ttl) {
            // The clock may have been set back, so the remaining time is limited to the TTL.
            check.ttl_deadline = now.checked_add(saved.left.min(check.definition.ttl));
            if saved.left.is_zero() {
                expire(&mut check, self.discard_output, now);
            }
        } else if self.was_away && saved.status != Status::Critical {
            let output =
                self.retained_output("The check has not run since the agent returned".to_owned());
            set(&mut check, Status::Critical, output, now);
        }
        self.local
            .checks
            .insert(saved.check_id.clone(), Arc::new(check));
        self.local.version += 1;
    }

    /// Sets whether the output of checks is discarded (`discard_check_output`). Their status is
    /// kept.
    pub fn set_discard_output(&mut self, on: bool) {
        self.discard_output = on;
    }

    fn retained_output(&self, output: String) -> String {
        if self.discard_output {
            String::new()
        } else {
            output
        }
    }

    /// Makes a TTL check critical if it has expired; otherwise returns its deadline.
    pub fn expire_ttl(&mut self, id: &str, now: Instant) -> Option<Instant> {
        let before = self.local.checks.get(id)?;
        if !matches!(before.definition.kind, CheckKind::Ttl) {
            return None;
        }
        let deadline = before.ttl_deadline?;
        if deadline > now {
            return Some(deadline);
        }
        let mut check = (**before).clone();
        expire(&mut check, self.discard_output, now);
        self.local.checks.insert(id.to_owned(), Arc::new(check));
        self.local.version += 1;
        None
    }

    /// Records the result of a check. Returns whether anything changed.
    pub fn set_status(
        &mut self,
        id: &str,
        status: Status,
        output: &str,
        now: Instant,
    ) -> Result<bool, ChangeError> {
        let before = self
            .local
            .checks
            .get(id)
            .ok_or_else(|| ChangeError::NoCheck(id.to_owned()))?;
        let output = if self.discard_output { "" } else { output };
        if before.status == status && before.check.output == output {
            return Ok(false);
        }
        let mut check = (**before).clone();
        set(&mut check, status, output.to_owned(), now);
        self.local.checks.insert(id.to_owned(), Arc::new(check));
        self.local.version += 1;
        Ok(true)
    }

    /// Enables or disables maintenance of a service or (with `None`) of the node.
    pub fn set_maintenance(
        &mut self,
        service: Option<&str>,
        enable: bool,
        reason: &str,
        mut token: Secret,
        now: Instant,
    ) -> Result<Vec<Effect>, ChangeError> {
        let (id, name, what) = match service {
            None => (NODE_MAINTENANCE.to_owned(), "Node Maintenance Mode", "node"),
            Some(service) => {
                let Some(owner) = self.local.services.get(service) else {
                    return Err(ChangeError::NoService(service.to_owned()));
                };
                if token.get().is_none() {
                    token = owner.token.clone();
                }
                (
                    format!("{SERVICE_MAINTENANCE_PREFIX}{service}"),
                    "Service Maintenance Mode",
                    "service",
                )
            }
        };

        if !enable {
            return Ok(self.remove_check(&id).unwrap_or_default());
        }
        if self.local.checks.contains_key(&id) {
            return Ok(Vec::new());
        }

        let notes = if reason.is_empty() {
            format!(
                "Maintenance mode is enabled for this {what}, but no reason was provided. This is \
                 a default message."
            )
        } else {
            reason.to_owned()
        };

        let mut effects = Vec::new();
        let definition = CheckDefinition {
            id,
            name: name.to_owned(),
            notes,
            service_id: service.unwrap_or_default().to_owned(),
            kind: CheckKind::Maintenance,
            token,
            ..CheckDefinition::default()
        };
        self.put_check(definition, Source::Api, now, &mut effects);
        self.local.version += 1;
        Ok(effects)
    }

    /// Adopts tags that others changed in the catalog (`enable_tag_override`).
    pub fn adopt_tags(&mut self, id: &str, tags: Vec<String>) -> Option<Vec<Effect>> {
        let before = self
            .local
            .services
            .get(id)
            .filter(|s| s.service.enable_tag_override && s.service.tags != tags)?;
        let mut service = (**before).clone();
        service.service.tags = tags;
        let service = Arc::new(service);
        self.local.services.insert(id.to_owned(), service.clone());
        self.label_checks(&service);
        self.local.version += 1;
        Some(if service.source == Source::Api {
            vec![Effect::WriteService(service)]
        } else {
            Vec::new()
        })
    }

    /// Removes registrations from configuration files that are not in these lists. Call it after
    /// reading the files again. `check_ids` includes the checks in service definitions.
    pub fn retain_config(&mut self, service_ids: &[String], check_ids: &[String]) -> Vec<Effect> {
        let mut effects = Vec::new();
        let gone: Vec<_> = self
            .local
            .services
            .iter()
            .filter(|(id, s)| s.source == Source::Config && !service_ids.contains(id))
            .map(|(id, _)| id.clone())
            .collect();
        for id in gone {
            effects.extend(self.remove_service(&id).unwrap_or_default());
        }

        let gone: Vec<_> = self
            .local
            .checks
            .iter()
            .filter(|(id, c)| c.source == Source::Config && !check_ids.contains(id))
            .map(|(id, _)| id.clone())
            .collect();
        for id in gone {
            effects.extend(self.remove_check(&id).unwrap_or_default());
        }

        // Saved statuses of checks that no file defines any more.
        effects.extend(
            std::mem::take(&mut self.unclaimed)
                .into_keys()
                .map(Effect::RemoveState),
        );
        effects
    }

    fn put_check(
        &mut self,
        mut definition: CheckDefinition,
        source: Source,
        now: Instant,
        effects: &mut Vec<Effect>,
    ) {
        if !definition.interval.is_zero() {
            definition.interval = definition.interval.max(MIN_INTERVAL);
        }
        let service = self.local.services.get(&definition.service_id);
        let before = self.local.checks.get(&definition.id).cloned();
        // A check that is registered again keeps its status and output.
        let (status, output) = match &before {
            Some(b) => (b.status, b.check.output.clone()),
            None => (definition.status.unwrap_or_default(), String::new()),
        };
        let check = catalog::Check {
            node: self.node.clone(),
            id: definition.id.clone(),
            name: definition.name.clone(),
            status: status.as_str().to_owned(),
            notes: definition.notes.clone(),
            output,
            service_id: definition.service_id.clone(),
            service_name: service.map(|s| s.service.name.clone()).unwrap_or_default(),
            service_tags: service.map(|s| s.service.tags.clone()).unwrap_or_default(),
            r#type: definition.kind.type_name().to_owned(),
            definition: None,
            create_index: 0,
            modify_index: 0,
            modify_time_ms: 0,
            status_time_ms: 0,
        };

        // The TTL starts with the registration, whatever the initial status is.
        let ttl_deadline = match (&definition.kind, &before) {
            (CheckKind::Ttl, _) => now.checked_add(definition.ttl),
            _ => None,
        };
        let same = before.as_ref().filter(|b| *b.definition == definition);
        let shared = same.map_or_else(|| Arc::new(definition.clone()), |b| b.definition.clone());
        if same.is_none() {
            self.local.definitions += 1;
        }

        let critical_since = match status {
            Status::Critical => before.as_ref().and_then(|b| b.critical_since).or(Some(now)),
            Status::Passing | Status::Warning => None,
        };
        let local = Arc::new(LocalCheck {
            token: definition.token.clone(),
            definition: shared,
            check,
            status,
            source,
            ttl_deadline,
            critical_since,
            is_expired: before.as_ref().is_some_and(|b| b.is_expired),
        });

        match source {
            Source::Api => effects.push(Effect::WriteCheck(local.clone())),
            Source::Config if before.as_ref().is_some_and(|b| b.source == Source::Api) => {
                effects.push(Effect::RemoveCheck(local.check.id.clone()));
            }
            Source::Config => {}
        }

        let id = local.check.id.clone();
        self.local.checks.insert(id.clone(), local.clone());
        self.follow_move(before.as_deref(), &local, effects);
        if self.supersede_saved(&id, effects) && source == Source::Config {
            effects.push(Effect::RemoveCheck(id.clone()));
        }
        if let Some(saved) = self.unclaimed.remove(&id) {
            self.restore_state(&saved, now);
        }
    }

    fn drop_check(&mut self, id: &str, effects: &mut Vec<Effect>) {
        self.saved.remove(id);
        let Some(before) = self.local.checks.remove(id) else {
            return;
        };
        if before.source == Source::Api {
            effects.push(Effect::RemoveCheck(id.to_owned()));
        }
        if !matches!(before.definition.kind, CheckKind::Maintenance) {
            effects.push(Effect::RemoveState(id.to_owned()));
        }
        self.local.definitions += 1;
    }
}

/// Limit of a check's stored output in bytes. `max_bytes`: the agent's own limit (0:
/// [`DEFAULT_OUTPUT_MAX_SIZE`]).
pub fn output_limit(definition: &CheckDefinition, max_bytes: usize) -> usize {
    let max_bytes = if max_bytes == 0 {
        DEFAULT_OUTPUT_MAX_SIZE
    } else {
        max_bytes
    };
    if definition.output_max_size == 0 {
        max_bytes
    } else {
        definition.output_max_size.min(max_bytes)
    }
}

/// Truncates output to its last `limit` bytes, with a note, as Consul does.
pub fn bounded(output: &str, limit: usize) -> String {
    if output.len() <= limit {
        return output.to_owned();
    }
    let mut from = output.len() - limit;
    while !output.is_char_boundary(from) {
        from += 1;
    }
    format!(
        "Captured {} of {} bytes\n...\n{}",
        limit,
        output.len(),
        output.get(from..).unwrap_or_default()
    )
}

/// Expires a TTL check. If it had expired before it was registered again or restored, its output
/// does not change.
fn expire(check: &mut LocalCheck, discard_output: bool, now: Instant) {
    check.ttl_deadline = None;
    if check.is_expired {
        return;
    }
    let output = match check.check.output.as_str() {
        _ if discard_output => String::new(),
        "" => TTL_EXPIRED_OUTPUT.to_owned(),
        last => format!("{TTL_EXPIRED_OUTPUT} (last output before timeout follows): {last}"),
    };
    set(check, Status::Critical, output, now);
    check.is_expired = true;
}

fn set(check: &mut LocalCheck, status: Status, output: String, now: Instant) -> bool {
    let changed = check.status != status || check.check.output != output;
    if check.status != status {
        status.as_str().clone_into(&mut check.check.status);
        check.status = status;
    }
    check.check.output = output;
    check.is_expired = false;
    check.critical_since = match status {
        Status::Critical => check.critical_since.or(Some(now)),
        Status::Passing | Status::Warning => None,
    };
    changed
}

fn as_catalog(definition: ServiceDefinition) -> catalog::Service {
    let mut tagged = definition.tagged_addresses;
    // Consul adds the address families of a service with an IP address.
    let families: &[&str] = match definition.address.parse::<IpAddr>() {
        Ok(IpAddr::V4(_)) => &["lan_ipv4", "wan_ipv4"],
        Ok(IpAddr::V6(_)) => &["lan_ipv6", "wan_ipv6"],
        Err(_) => &[],
    };
    for family in families {
        tagged
            .entry((*family).to_owned())
            .or_insert_with(|| ServiceAddress {
                address: definition.address.clone(),
                port: definition.port,
            });
    }

    let weights = definition.weights.unwrap_or_default();
    catalog::Service {
        id: definition.id,
        name: definition.name,
        tags: definition.tags,
        address: definition.address,
        port: definition.port,
        ports: definition.ports,
        tagged_addresses: tagged,
        meta: definition.meta,
        weights: Some(catalog::Weights {
            passing: weights.passing,
            warning: weights.warning,
        }),
        enable_tag_override: definition.enable_tag_override,
        kind: definition.kind,
        socket_path: definition.socket_path,
        locality: definition.locality.map(Box::new),
        create_index: 0,
        modify_index: 0,
        modify_time_ms: 0,
    }
}

#[cfg(test)]
mod tests;
