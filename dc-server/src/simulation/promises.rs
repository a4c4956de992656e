//! The invariants of every log entry, and the trace of a run.
//!
//! * Replication removes nothing, unless an operator deleted it, or chose a state without it by a
//!   restore, a promotion or an acceptance. A handover chooses the state of the old primary.
//! * No entry undoes a promotion or a drain.
//! * No restore locks the operators out, or undoes a rotation that its datacenter knows of.
//!
//! The judge keeps its own records, and does not read the positions on which the product relies.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::disk::{Disk, Item, PREFIX, Past};
use super::runtime::elapsed_ms;
use super::{ADMIN, Dc, FOUNDER, NAMES};
use crate::store::State;

fn items(state: &State) -> BTreeSet<Item> {
    let mut all = Vec::from_iter(state.acl_tokens().map(|it| Item::token(&it.accessor_id)));
    all.extend(
        state
            .configs("", "")
            .0
            .iter()
            .map(|it| Item::Entry(it.name.clone())),
    );
    all.extend(
        state
            .queries()
            .0
            .iter()
            .map(|it| Item::Query(it.name.clone())),
    );
    all.extend(
        state
            .kv_with_prefix(PREFIX)
            .map(|(_, it)| Item::Key(it.key.clone())),
    );
    all.into_iter().collect()
}

/// The datacenter that a state takes for the primary.
pub(super) fn primary_of(state: &State) -> Dc {
    state.promoted().map_or(FOUNDER, |record| {
        NAMES
            .iter()
            .position(|name| *name == record.datacenter)
            .unwrap()
    })
}

/// An operator's choice of a state, which gives up the items that it lacks.
struct Choice {
    kept: Arc<BTreeSet<Item>>,
    covers_keys: bool,
    covers_the_rest: bool,
}

#[derive(Default)]
pub(super) struct Judge {
    pub(super) trace: Vec<String>,
    violation: Option<String>,
    choices: Vec<Choice>,
    /// The choices that came before each item, and so cannot give it up.
    written_after: BTreeMap<Item, BTreeSet<usize>>,
    /// The choices from which the last handover to each datacenter descends.
    inherited: [BTreeSet<usize>; 3],
    /// The items that an operator tried to delete.
    pub(super) deleted: BTreeSet<Item>,
    /// The tokens of which a restore has told the operator that nobody can replicate them.
    pub(super) without_secrets: BTreeSet<Item>,
    /// The running commands that promote each datacenter.
    pub(super) promoting: [usize; 3],
    /// The replication secrets that the servers use, and those that a rotation has revoked.
    pub(super) in_use: [String; 3],
    pub(super) replaced: Vec<String>,
    /// The datacenters whose disks were wiped or rolled back.
    pub(super) damaged: BTreeSet<Dc>,
    /// The drains that each datacenter has acknowledged.
    pub(super) drained: [BTreeSet<Dc>; 3],
}

impl Judge {
    pub(super) fn note(&mut self, event: String) {
        if self.violation.is_none() {
            self.trace.push(format!("{:>6} ms {event}", elapsed_ms()));
        }
    }

    pub(super) fn fail(&mut self, violation: String) {
        self.violation.get_or_insert(violation);
    }

    /// The first violation, and what led to it.
    pub(super) fn failure(&self) -> Option<String> {
        Some(format!(
            "{}\n{}",
            self.violation.as_ref()?,
            self.trace.join("\n")
        ))
    }

    /// Records that an operator has chosen this disk's data.
    pub(super) fn choose(&mut self, past: &mut Past, covers_keys: bool, covers_the_rest: bool) {
        past.choices.insert(self.choices.len());
        self.choices.push(Choice {
            kept: Arc::clone(&past.items),
            covers_keys,
            covers_the_rest,
        });
    }

    pub(super) fn is_given_up(&self, item: &Item) -> bool {
        let gives_up = |(number, choice): (usize, &Choice)| {
            let is_covered = if item.is_key() {
                choice.covers_keys
            } else {
                choice.covers_the_rest
            };
            let is_later = self
                .written_after
                .get(item)
                .is_some_and(|earlier| earlier.contains(&number));
            is_covered && !is_later && !choice.kept.contains(item)
        };
        self.deleted.contains(item) || self.choices.iter().enumerate().any(gives_up)
    }

    /// Checks the entry that has led from the state `before` to that of the disk.
    pub(super) fn check_entry(&mut self, before: &State, disk: &mut Disk) {
        let (dc, after) = (disk.dc, Arc::clone(&disk.state));
        let is_restore = after.restored_at() != before.restored_at();
        let old = std::mem::replace(&mut disk.past.items, Arc::new(items(&after)));
        if old != disk.past.items {
            self.check_items(&old, disk, is_restore);
        }

        if is_restore || after.history().accepted != before.history().accepted {
            self.choose(&mut disk.past, dc == FOUNDER, primary_of(&after) == dc);
        }
        if is_restore {
            self.check_credentials(dc, before, &after);
        } else if after.primary_term() > before.primary_term() {
            self.note_promotion(before, disk);
        }
        if after.primary_term() < before.primary_term()
            || after.drains(0).len() < before.drains(0).len()
        {
            self.fail(format!("{} undid a promotion or a drain", NAMES[dc]));
        }
    }

    fn check_items(&mut self, old: &BTreeSet<Item>, disk: &Disk, is_restore: bool) {
        let (name, new) = (NAMES[disk.dc], &disk.past.items);
        let added = Vec::from_iter(new.difference(old));
        let removed = Vec::from_iter(old.difference(new));
        self.note(format!("  {name} adds {added:?} and removes {removed:?}"));
        for item in added {
            self.written_after
                .entry(item.clone())
                .or_insert_with(|| disk.past.choices.clone());
        }
        if let Some(item) = removed
            .iter()
            .find(|item| !is_restore && !self.is_given_up(item))
        {
            self.fail(format!("{name} lost {item:?}, which no operator gave up"));
        }
    }

    fn note_promotion(&mut self, before: &State, disk: &mut Disk) {
        let (dc, to) = (disk.dc, primary_of(&disk.state));
        let record = disk.state.promoted().unwrap();
        self.note(format!(
            "  {} follows {} in term {}",
            NAMES[dc], NAMES[to], record.term
        ));
        if record.forced {
            if to == dc && self.promoting[dc] > 0 {
                self.choose(&mut disk.past, false, true);
            }
        } else if to == dc {
            disk.past.choices.extend(&self.inherited[dc]);
        } else if primary_of(before) == dc && self.promoting[to] > 0 {
            self.choose(&mut disk.past, false, true);
            self.inherited[to].clone_from(&disk.past.choices);
        }
    }

    fn check_credentials(&mut self, dc: Dc, before: &State, after: &State) {
        let validity =
            |secret: &str| [before, after].map(|state| state.acl_by_secret(secret).is_some());
        if validity(ADMIN) == [true, false] {
            self.fail(format!(
                "a restore locked the operators out of {}",
                NAMES[dc]
            ));
        }
        // After a loss of data, the manual has operators repeat the rotations since the snapshot.
        let is_undone = self
            .in_use
            .iter()
            .any(|secret| validity(secret) == [true, false])
            || self
                .replaced
                .iter()
                .any(|secret| validity(secret) == [false, true]);
        if is_undone && !self.damaged.contains(&dc) {
            self.fail(format!("a restore undid a rotation in {}", NAMES[dc]));
        }
    }
}
