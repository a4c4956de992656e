//! Remembers which `service-resolver` entries changed lately, so that agents get only those.
//!
//! A version is a hash of the entries, so it means the same at every server, and after a restore.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use causeway_proto::config::{EntriesReply, Entry, EntryChanges};
use prost::Message;

use crate::store::State;

const KIND: &str = "service-resolver";
/// Changed names that are remembered. An agent that is further behind gets all entries.
const MAX_NAMES: usize = 1024;

/// The entries as they were last read, and the changes that led to them.
#[derive(Debug, Default)]
pub(crate) struct ResolverChanges {
    /// The indexes of the table and of the last restore.
    read_at: (u64, u64),
    entries: BTreeMap<String, Arc<Entry>>,
    /// The sum of the entries' hashes.
    version: u64,
    /// Changed names, each with the version before its change.
    log: VecDeque<(u64, String)>,
}

fn hash(entry: Option<&Arc<Entry>>) -> u64 {
    entry.map_or(0, |entry| {
        let mut hasher = DefaultHasher::new();
        entry.encode_to_vec().hash(&mut hasher);
        hasher.finish()
    })
}

impl ResolverChanges {
    /// The entries for an agent that has the version `known`, and the index of the table.
    pub(super) fn since(&mut self, state: &State, known: u64) -> (EntriesReply, u64) {
        let index = state.configs(KIND, "*").1;
        let now = (index, state.restored_at());
        if std::mem::replace(&mut self.read_at, now) != now {
            self.update(state);
        }

        let mut reply = EntriesReply {
            version: self.version,
            ..EntriesReply::default()
        };
        let start = match known {
            0 => None,
            _ if known == self.version => Some(self.log.len()),
            _ => self.log.iter().rposition(|(before, _)| *before == known),
        };
        let Some(start) = start else {
            let all = state.configs(KIND, "").0;
            reply.entries = all.iter().map(|entry| Entry::clone(entry)).collect();
            return (reply, index);
        };
        let names: BTreeSet<_> = self.log.range(start..).map(|(_, name)| name).collect();
        let changed = names.iter().filter_map(|name| self.entries.get(*name));
        reply.entries = changed.map(|entry| Entry::clone(entry)).collect();
        reply.changes = Some(EntryChanges {
            names: names.into_iter().cloned().collect(),
        });
        (reply, index)
    }

    fn update(&mut self, state: &State) {
        let all = state.configs(KIND, "").0.into_iter();
        let new: BTreeMap<_, _> = all.map(|entry| (entry.name.clone(), entry)).collect();
        let removed = self.entries.keys().filter(|name| !new.contains_key(*name));
        for name in removed.chain(new.keys()) {
            let (before, after) = (self.entries.get(name), new.get(name));
            if before != after {
                if self.log.len() == MAX_NAMES {
                    self.log.pop_front();
                }
                self.log.push_back((self.version, name.clone()));
                self.version = self
                    .version
                    .wrapping_sub(hash(before))
                    .wrapping_add(hash(after));
            }
        }
        self.entries = new;
    }
}
