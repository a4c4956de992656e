//! Writes the difference between the cluster and the catalog.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::catalog::{Catalog, CatalogError, Change, MAX_CHANGES, Registered};
use crate::instances::{Desired, Instance, OWN_SERVICE};
use crate::mirror::Knowledge;

/// The interval at which the node is read again, to repair what others changed.
pub(crate) const REREAD_INTERVAL: Duration = Duration::from_secs(60);
/// The number of problems that the sync's check lists, and the characters of each. Together they
/// stay below the 4 KB of a check's output.
const MAX_PROBLEMS: usize = 10;
const MAX_PROBLEM_LENGTH: usize = 350;

/// The state of the sync between its rounds.
#[derive(Debug, Default)]
pub struct Reconciler {
    /// The content of the node, and the time at which it was read.
    known: Option<(Registered, Instant)>,
    /// The services that the servers refused since then, with the reasons.
    refused: BTreeMap<String, String>,
}

impl Reconciler {
    /// Forgets the content of the node, because another sync may write it.
    pub fn forget(&mut self) {
        *self = Self::default();
    }

    /// Makes the catalog agree with what is known of the cluster.
    pub fn reconcile(
        &mut self,
        knowledge: Knowledge,
        catalog: &mut dyn Catalog,
        now: Instant,
    ) -> Result<(), CatalogError> {
        if knowledge == Knowledge::Pending {
            return Ok(());
        }
        // After a failure nothing is known, since a write may have been applied without a response.
        let (mut registered, read_at) = match self.known.take() {
            Some(known) if now.saturating_duration_since(known.1) < REREAD_INTERVAL => known,
            _ => {
                self.refused.clear();
                (catalog.read()?, now)
            }
        };
        let mut round = Round {
            catalog,
            registered: &mut registered,
            refused: &mut self.refused,
        };
        match knowledge {
            Knowledge::Current(desired) => round.converge(desired)?,
            // The instances keep their status. Clients that ask for passing instances would
            // otherwise find none, although the pods still run.
            Knowledge::Stale(reason) => {
                let text = format!(
                    "The instances of this node are stale, because the API server of Kubernetes \
                     cannot be watched: {reason}"
                );
                round.report(true, "critical", &[text])?;
            }
            Knowledge::Pending => {}
        }
        self.known = Some((registered, read_at));
        Ok(())
    }
}

/// One round of writes.
struct Round<'a> {
    catalog: &'a mut dyn Catalog,
    registered: &'a mut Registered,
    refused: &'a mut BTreeMap<String, String>,
}

impl Round<'_> {
    fn converge(&mut self, mut desired: Desired) -> Result<(), CatalogError> {
        desired.assign_names(&self.registered.own);
        let (instances, mut problems) = (desired.instances, desired.problems);
        if self.registered.is_stale.is_none() {
            // The node is incomplete until the end of this round.
            self.apply(&[Change::Node { is_stale: true }])?;
        }

        let own = &self.registered.own;
        let is_gone = |id: &&String| *id != OWN_SERVICE && !instances.contains_key(*id);
        let gone = Vec::from_iter(own.keys().filter(is_gone).cloned());
        let mut changes = Vec::new();
        let is_desired = |name: &String| instances.values().any(|found| found.name == *name);
        self.refused.retain(|name, _| is_desired(name));
        for (id, instance) in instances {
            if self.registered.foreign.contains(&id) {
                problems.push(format!(
                    "{id} is not synced: another program has registered that ID; deregister it."
                ));
            } else if own.get(&id) != Some(&instance) {
                changes.push(Change::Put(id, instance));
            }
        }
        // Deletions come last, so that a service whose pods are replaced is never empty.
        changes.extend(gone.into_iter().map(Change::Delete));
        for batch in changes.chunks(MAX_CHANGES) {
            self.apply_what_is_accepted(batch)?;
        }
        self.update_health_of_refused(&changes)?;

        let refused = self.refused.iter();
        problems.extend(refused.map(|(name, reason)| format!("{name} is not synced: {reason}.")));
        let stale = Vec::from_iter(desired.gaps.iter().filter_map(|(namespace, gap)| {
            let reason = gap.reason()?;
            Some(format!(
                "The instances of the namespace {namespace} are stale. Remove it from \
                 sync.namespaces if it is gone, and run `helm upgrade`. It cannot be watched: \
                 {reason}"
            ))
        }));
        if !stale.is_empty() {
            self.report(true, "critical", &[stale, problems].concat())
        } else if !desired.gaps.is_empty() {
            // The check keeps its status until the outcome is known.
            Ok(())
        } else if problems.is_empty() {
            let text = "All marked Services are synced.".to_owned();
            self.report(false, "passing", &[text])
        } else {
            self.report(false, "warning", &problems)
        }
    }

    /// Applies a batch. If the servers refuse it, its halves are tried, so that one invalid Service
    /// does not hold up the others.
    fn apply_what_is_accepted(&mut self, batch: &[Change]) -> Result<(), CatalogError> {
        let is_refused = |change: &&Change| matches!(change, Change::Put(_, instance) if self.refused.contains_key(&instance.name));
        let batch = Vec::from_iter(batch.iter().filter(|change| !is_refused(change)).cloned());
        match (self.apply(&batch), batch.as_slice()) {
            (Err(error @ CatalogError::Refused(_)), [Change::Put(_, instance)]) => {
                self.refused
                    .insert(instance.name.clone(), error.to_string());
                Ok(())
            }
            (Err(CatalogError::Refused(_)), [_, _, ..]) => {
                let (first, second) = batch.split_at(batch.len() / 2);
                self.apply_what_is_accepted(first)?;
                self.apply_what_is_accepted(second)
            }
            (result, _) => result,
        }
    }

    /// An instance whose new definition was refused keeps its old one, but must not go on passing
    /// when its pod fails.
    fn update_health_of_refused(&mut self, changes: &[Change]) -> Result<(), CatalogError> {
        let updates = Vec::from_iter(changes.iter().filter_map(|change| {
            let Change::Put(id, wanted) = change else {
                return None;
            };
            let old = self.registered.own.get(id);
            let mut instance = old.filter(|old| old.status != wanted.status)?.clone();
            instance.status.clone_from(&wanted.status);
            instance.output.clone_from(&wanted.output);
            Some(Change::Put(id.clone(), instance))
        }));
        for batch in updates.chunks(MAX_CHANGES) {
            match self.apply(batch) {
                // The sync's check already names these services.
                Ok(()) | Err(CatalogError::Refused(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Sets the node's mark and the sync's own check, and logs a change of them.
    fn report(
        &mut self,
        is_stale: bool,
        status: &str,
        lines: &[String],
    ) -> Result<(), CatalogError> {
        let shorten = |line: &String| String::from_iter(line.chars().take(MAX_PROBLEM_LENGTH));
        let mut shown = Vec::from_iter(lines.iter().take(MAX_PROBLEMS).map(shorten));
        if lines.len() > MAX_PROBLEMS {
            shown.push(format!(
                "There are {} more problems.",
                lines.len() - MAX_PROBLEMS
            ));
        }
        let own = Instance {
            status: status.to_owned(),
            output: shown.join("\n"),
            ..Instance::of(OWN_SERVICE)
        };

        let mut changes = Vec::new();
        if self.registered.is_stale != Some(is_stale) {
            changes.push(Change::Node { is_stale });
        }
        if self.registered.own.get(OWN_SERVICE) != Some(&own) {
            tracing::info!(status, output = own.output, "the state of the sync changed");
            changes.push(Change::Put(OWN_SERVICE.to_owned(), own));
        }
        self.apply(&changes)
    }

    fn apply(&mut self, changes: &[Change]) -> Result<(), CatalogError> {
        if !changes.is_empty() {
            self.catalog.apply(changes)?;
        }
        for change in changes {
            self.registered.record(change);
        }
        Ok(())
    }
}
