//! Health checks, and services joined with them.

use std::collections::BTreeMap;
use std::sync::Arc;

use causeway_proto::catalog::Check;
use causeway_proto::journal::HealthChange;
use causeway_proto::journal::change::Change as JournalChange;

use super::Topic;
use super::journal::shorten;
use super::lookup::PASSING;
use super::state::{Instance, Name, Refusal, State, Writer, fold, has_meta};

pub(super) const CRITICAL: &str = "critical";
const WARNING: &str = "warning";

/// Whether the journal records that a check with this status is added or removed. Maintenance mode
/// is such a check.
fn is_recorded(status: &str) -> bool {
    matches!(status, CRITICAL | WARNING)
}

/// Filter by the status of checks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CheckStatus {
    /// Every check.
    Any,
    /// Checks with exactly this status.
    Is(String),
}

impl CheckStatus {
    /// Parses "any" or a status. An unknown status matches nothing, as in Consul.
    pub fn parse(text: &str) -> Self {
        if text == "any" {
            Self::Any
        } else {
            Self::Is(text.to_owned())
        }
    }

    /// The topic that wakes a query of such checks.
    pub fn topic(&self) -> Topic {
        match self {
            Self::Any => Topic::Checks,
            Self::Is(status) => Topic::Status(status.as_str().into()),
        }
    }

    fn matches(&self, check: &Check) -> bool {
        match self {
            Self::Any => true,
            Self::Is(status) => check.status == *status,
        }
    }
}

impl State {
    /// Instances of a service with their nodes and checks; parameters as in
    /// [`State::service_nodes`].
    pub fn service_health(
        &self,
        name: &str,
        tags: &[String],
        meta: &BTreeMap<String, String>,
    ) -> (Vec<Arc<Instance>>, u64) {
        (
            self.matching(name, tags, meta).cloned().collect(),
            self.service_index(name),
        )
    }

    /// Checks of a node and its services, by check ID.
    pub fn node_checks(&self, node: &str) -> (Vec<Arc<Check>>, u64) {
        let checks = self
            .node_or_id(node)
            .into_iter()
            .flat_map(|row| row.checks.values().cloned())
            .collect();
        (checks, self.indexes.checks.max(1))
    }

    /// Checks of a service's instances, without those of their nodes.
    pub fn service_checks(
        &self,
        name: &str,
        meta: &BTreeMap<String, String>,
    ) -> (Vec<Arc<Check>>, u64) {
        let mut checks = Vec::new();
        for (node, id) in self
            .service(name)
            .into_iter()
            .flat_map(|row| row.instances.keys())
        {
            if let Some(row) = self.nodes.get(node).filter(|row| has_meta(&row.node, meta)) {
                checks.extend(row.checks_of(id).cloned());
            }
        }
        (checks, self.service_index(name))
    }

    /// Whether more than so many checks may have a status. Passing ones are not counted.
    pub fn may_have_more_checks(&self, status: &CheckStatus, limit: usize) -> bool {
        match status {
            CheckStatus::Is(status) if status != PASSING => {
                self.lookup.checks(status).nth(limit).is_some()
            }
            _ => true,
        }
    }

    /// Checks with a status, by node and check ID.
    pub fn checks_in_state(
        &self,
        status: &CheckStatus,
        meta: &BTreeMap<String, String>,
    ) -> (Vec<Arc<Check>>, u64) {
        let mut checks = Vec::new();
        if let CheckStatus::Is(status) = status
            && status != PASSING
        {
            for (node, id) in self.lookup.checks(status) {
                if let Some(row) = self.nodes.get(node).filter(|row| has_meta(&row.node, meta)) {
                    checks.extend(row.checks.get(id).cloned());
                }
            }
        } else {
            for row in self.nodes.values().filter(|row| has_meta(&row.node, meta)) {
                checks.extend(row.checks().filter(|check| status.matches(check)).cloned());
            }
        }
        let index = if meta.is_empty() {
            self.indexes.checks
        } else {
            self.indexes.checks.max(self.indexes.nodes)
        };
        (checks, index.max(1))
    }
}

impl Writer<'_> {
    pub(super) fn ensure_check(&mut self, node: &str, check: &Check) -> Result<(), Refusal> {
        let key = fold(node);
        let row = self.state.nodes.get(&key).ok_or(Refusal::MissingNode)?;
        if check.id.is_empty() {
            return Err(Refusal::CheckWithoutId);
        }

        let id: Name = check.id.as_str().into();
        let existing = row.checks.get(&id).cloned();
        let mut new = check.clone();
        new.node = row.node.name.clone();
        if !new.service_id.is_empty() {
            let service = row
                .services
                .get(new.service_id.as_str())
                .ok_or(Refusal::MissingService)?;
            new.service_name = service.name.clone();
            new.service_tags = service.tags.clone();
        }
        if let Some(old) = &existing {
            new.create_index = old.create_index;
            new.modify_index = old.modify_index;
            new.modify_time_ms = old.modify_time_ms;
            new.status_time_ms = old.status_time_ms;
        } else {
            new.create_index = self.index;
            new.status_time_ms = self.time_ms;
        }

        let critical = new.status == CRITICAL;
        if existing.as_ref().is_none_or(|old| **old != new) {
            new.modify_index = self.index;
            new.modify_time_ms = self.time_ms;
            let was = existing.as_ref().map(|old| old.status.as_str());
            if was.map_or_else(|| is_recorded(&new.status), |was| was != new.status) {
                new.status_time_ms = self.time_ms;
                self.note_health(&new, was.unwrap_or_default(), &new.status);
            }
            self.put_check(&key, &id, existing.as_deref(), new);
        }

        if critical {
            self.end_sessions_of(&key, &id);
        }
        Ok(())
    }

    /// Records a check's change of status in the journal. An empty status means that the check did
    /// not exist, or no longer does.
    fn note_health(&mut self, check: &Check, was: &str, status: &str) {
        self.record_change(JournalChange::Health(HealthChange {
            node: check.node.clone(),
            check_id: check.id.clone(),
            check_name: shorten(&check.name),
            service_id: check.service_id.clone(),
            service_name: check.service_name.clone(),
            was: was.to_owned(),
            status: status.to_owned(),
            output: shorten(&check.output),
        }));
    }

    fn put_check(&mut self, key: &Name, id: &Name, old: Option<&Check>, new: Check) {
        let Some(row) = self.state.nodes.get_mut(key) else {
            return;
        };
        let row = Arc::make_mut(row);
        if let Some(old) = old.filter(|old| old.service_id != new.service_id) {
            row.unlink_check(&old.service_id, id);
        }
        let service = new.service_id.clone();
        if let Some(old) = old {
            self.state.lookup.remove_check(key, id, &old.status);
            self.touched.statuses.insert(old.status.as_str().into());
        }
        self.state.lookup.add_check(key, id, &new.status);
        self.touched.statuses.insert(new.status.as_str().into());
        row.link_check(&service, id);
        row.checks.insert(Arc::clone(id), Arc::new(new));
        if let Some(old) = old.filter(|old| old.service_id != service) {
            self.check_changed(key, &old.service_id);
        }
        self.check_changed(key, &service);
    }

    pub(super) fn delete_check(&mut self, node: &str, check_id: &str) -> bool {
        let key = fold(node);
        let Some(row) = self.state.nodes.get_mut(&key) else {
            return false;
        };
        let Some(check) = row.checks.get(check_id).cloned() else {
            return false;
        };
        let row = Arc::make_mut(row);
        let id: Name = check_id.into();
        row.checks.remove(&id);
        row.unlink_check(&check.service_id, &id);
        self.state.lookup.remove_check(&key, &id, &check.status);
        self.touched.statuses.insert(check.status.as_str().into());
        if is_recorded(&check.status) {
            self.note_health(&check, &check.status, "");
        }
        self.check_changed(&key, &check.service_id);
        self.end_sessions_of(&key, &id);
        true
    }

    fn check_changed(&mut self, key: &Name, service_id: &str) {
        self.state.indexes.checks = self.index;
        self.touched.checks = true;
        self.touched.nodes.insert(Arc::clone(key));
        if service_id.is_empty() {
            self.mark_services_dirty(key);
        } else {
            self.dirty.insert((Arc::clone(key), service_id.into()));
        }
    }
}
