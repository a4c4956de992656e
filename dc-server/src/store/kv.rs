//! Keys and values, their locks and their tombstones.

use std::sync::Arc;

use causeway_proto::journal::change::Change as JournalChange;
use causeway_proto::journal::{Action, KeyChange};
use causeway_proto::kv::{ApplyRequest, Entry, Verb};
use causeway_proto::name::{IMPORT_PREFIX, is_reserved_key};

use super::Topic;
use super::state::{Name, Refusal, State, Writer};

/// Longest key, bytes.
pub const MAX_KEY_BYTES: usize = 4096;

impl State {
    /// An entry, and the index for a blocking query: the entry's own or, if there is none, the
    /// table's.
    pub fn kv_get(&self, key: &str) -> (Option<Arc<Entry>>, u64) {
        match self.kv.get(key).filter(|_| !is_reserved_key(key)) {
            Some(entry) => (Some(Arc::clone(entry)), entry.modify_index),
            None => (None, self.kv_table_index()),
        }
    }

    /// The entries with a prefix, by key, and the index of the last change among them.
    pub fn kv_list(&self, prefix: &str) -> (Vec<Arc<Entry>>, u64) {
        let entries: Vec<_> = self
            .listed(prefix)
            .map(|(_, entry)| Arc::clone(entry))
            .collect();
        let newest = entries.iter().map(|entry| entry.modify_index).max();
        let index = self.prefix_index(prefix, newest);
        (entries, index)
    }

    /// The keys with a prefix, each cut after the first separator behind the prefix, without
    /// duplicates.
    pub fn kv_keys(&self, prefix: &str, separator: &str) -> (Vec<String>, u64) {
        let mut newest = None;
        let mut keys = Vec::<String>::new();
        for (key, entry) in self.listed(prefix) {
            newest = newest.max(Some(entry.modify_index));
            let rest = key.get(prefix.len()..).unwrap_or_default();
            let cut = if separator.is_empty() {
                None
            } else {
                rest.find(separator)
            };
            let key = cut
                .and_then(|at| key.get(..prefix.len() + at + separator.len()))
                .unwrap_or(key);
            // The keys are sorted, so duplicates are adjacent.
            if keys.last().is_none_or(|last| last != key) {
                keys.push(key.to_owned());
            }
        }
        let index = self.prefix_index(prefix, newest);
        (keys, index)
    }

    /// The topic that wakes a blocking query for a missing key; `None`: the key exists.
    pub fn key_parent(&self, key: &str) -> Option<Topic> {
        (!self.kv.contains_key(key)).then(|| Topic::Prefix(self.longest_shared_prefix(key).into()))
    }

    /// The topic that wakes a blocking query for a prefix without keys; `None`: it has keys.
    pub fn prefix_parent(&self, prefix: &str) -> Option<Topic> {
        let shared = self.longest_shared_prefix(prefix);
        (shared.len() < prefix.len()).then(|| Topic::Prefix(shared.into()))
    }

    /// The longest prefix that this string shares with any key. A search in Consul's radix tree
    /// ends at the node of this prefix, and a change below that node wakes the blocking query.
    fn longest_shared_prefix<'a>(&self, requested: &'a str) -> &'a str {
        use std::ops::Bound::{Excluded, Included, Unbounded};
        let before = self
            .kv
            .range::<_, str>((Unbounded, Excluded(requested)))
            .next_back();
        let after = self
            .kv
            .range::<_, str>((Included(requested), Unbounded))
            .next();
        let shared = |key: &Name| {
            key.bytes()
                .zip(requested.bytes())
                .take_while(|(a, b)| a == b)
                .count()
        };
        let mut length = before
            .into_iter()
            .chain(after)
            .map(|(key, _)| shared(key))
            .max()
            .unwrap_or_default();
        while !requested.is_char_boundary(length) {
            length -= 1;
        }
        requested.get(..length).unwrap_or_default()
    }

    /// The entries that users see in a list of this prefix.
    fn listed<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = (&'a Name, &'a Arc<Entry>)> {
        let hides_imports = !prefix.starts_with(IMPORT_PREFIX);
        let is_hidden = move |key: &str| {
            is_reserved_key(key) || hides_imports && key.starts_with(IMPORT_PREFIX)
        };
        self.kv_with_prefix(prefix)
            .filter(move |(key, _)| !is_hidden(key))
    }

    /// The entries with a prefix, including hidden ones.
    pub(crate) fn kv_with_prefix<'a>(
        &'a self,
        prefix: &'a str,
    ) -> impl Iterator<Item = (&'a Name, &'a Arc<Entry>)> {
        self.kv
            .range::<_, str>(from(prefix))
            .take_while(move |(key, _)| key.starts_with(prefix))
    }

    fn kv_table_index(&self) -> u64 {
        self.indexes.kv.max(self.indexes.tombstones).max(1)
    }

    /// Index of a prefix by Consul's rule: the newest entry or tombstone below it, or the table's
    /// index if there are none.
    pub(super) fn prefix_index(&self, prefix: &str, newest: Option<u64>) -> u64 {
        if prefix.is_empty() {
            return self.kv_table_index();
        }
        let under = |tombstones: &imbl::OrdMap<Name, u64>| {
            let below = tombstones
                .range::<_, str>(from(prefix))
                .take_while(|(key, _)| key.starts_with(prefix));
            below.map(|(_, index)| *index).max()
        };
        let mut newest = newest.max(under(&self.tombstones)).max(under(&self.trees));
        // A deleted tree that includes this prefix. Consul does not consider these, so its index
        // can go back.
        if !self.trees.is_empty() {
            for (at, _) in prefix.char_indices() {
                newest = newest.max(
                    prefix
                        .get(..at)
                        .and_then(|tree| self.trees.get(tree))
                        .copied(),
                );
            }
        }
        newest.unwrap_or_else(|| self.kv_table_index())
    }
}

fn from(prefix: &str) -> (std::ops::Bound<&str>, std::ops::Bound<&str>) {
    (
        std::ops::Bound::Included(prefix),
        std::ops::Bound::Unbounded,
    )
}

impl Writer<'_> {
    /// Applies an operation; `false`: its condition did not hold.
    pub(super) fn kv_apply(&mut self, verb: Verb, request: &ApplyRequest) -> Result<bool, Refusal> {
        if is_reserved_key(&request.key) && self.state.has_federation_table() {
            return self.federation_apply(verb, request);
        }
        let entry = Entry {
            key: request.key.clone(),
            value: request.value.clone(),
            flags: request.flags,
            session: request.session.clone(),
            ..Entry::default()
        };

        match verb {
            Verb::Set => {
                self.kv_set(entry);
                Ok(true)
            }
            Verb::Cas => Ok(self.kv_cas(entry, request.index)),
            Verb::Lock => self.kv_lock(entry),
            Verb::Unlock => self.kv_unlock(entry),
            Verb::Delete => {
                self.kv_delete(&request.key);
                Ok(true)
            }
            Verb::DeleteCas => Ok(self.kv_delete_cas(&request.key, request.index)),
            Verb::DeleteTree => {
                self.kv_delete_tree(&request.key);
                Ok(true)
            }
            Verb::Unspecified => Err(Refusal::Verb),
        }
    }

    /// A plain write keeps the lock's holder but, as in Consul, not its lock index.
    pub(super) fn kv_set(&mut self, mut entry: Entry) {
        entry.session = self
            .state
            .kv
            .get(entry.key.as_str())
            .map_or_else(String::new, |old| old.session.clone());
        self.kv_put(entry);
    }

    fn kv_put(&mut self, mut entry: Entry) {
        let key: Name = entry.key.as_str().into();
        let old = self.state.kv.get(&key).cloned();
        if let Some(old) = &old {
            (entry.create_index, entry.modify_index) = (old.create_index, old.modify_index);
            entry.modify_time_ms = old.modify_time_ms;
            if **old == entry {
                return;
            }
        } else {
            entry.create_index = self.index;
        }

        (entry.modify_index, entry.modify_time_ms) = (self.index, self.time_ms);
        self.note_key(
            if old.is_some() {
                Action::Changed
            } else {
                Action::Added
            },
            &key,
        );
        let holder = old.as_ref().map_or("", |old| old.session.as_str());
        if holder != entry.session {
            self.unindex_lock(holder, &key);
            if !entry.session.is_empty() {
                let mut keys = self
                    .state
                    .locks
                    .get(entry.session.as_str())
                    .cloned()
                    .unwrap_or_default();
                keys.insert(Arc::clone(&key));
                self.state.locks.insert(entry.session.as_str().into(), keys);
            }
        }

        self.state.kv.insert(Arc::clone(&key), Arc::new(entry));
        self.state.indexes.kv = self.index;
        self.touched.keys.insert(key);
    }

    fn note_key(&mut self, action: Action, key: &str) {
        self.record_change(JournalChange::Key(KeyChange {
            action: action.into(),
            key: key.to_owned(),
        }));
    }

    pub(super) fn kv_cas(&mut self, entry: Entry, index: u64) -> bool {
        let current = self
            .state
            .kv
            .get(entry.key.as_str())
            .map_or(0, |old| old.modify_index);
        if current != index {
            return false;
        }
        self.kv_set(entry);
        true
    }

    pub(super) fn kv_lock(&mut self, mut entry: Entry) -> Result<bool, Refusal> {
        if entry.session.is_empty() {
            return Err(Refusal::MissingSession);
        }
        if entry.session.len() != 36 {
            return Err(Refusal::SessionId);
        }
        if !self.state.sessions.contains_key(entry.session.as_str()) {
            return Err(Refusal::InvalidSession(entry.session));
        }
        entry.lock_index = match self.state.kv.get(entry.key.as_str()) {
            None => 1,
            Some(old) if old.session == entry.session => old.lock_index,
            Some(old) if old.session.is_empty() => old.lock_index.saturating_add(1),
            Some(_) => return Ok(false),
        };
        self.kv_put(entry);
        Ok(true)
    }

    pub(super) fn kv_unlock(&mut self, mut entry: Entry) -> Result<bool, Refusal> {
        if entry.session.is_empty() {
            return Err(Refusal::MissingSession);
        }
        let Some(old) = self
            .state
            .kv
            .get(entry.key.as_str())
            .filter(|old| old.session == entry.session)
        else {
            return Ok(false);
        };
        entry.lock_index = old.lock_index;
        entry.session.clear();
        self.kv_put(entry);
        Ok(true)
    }

    /// Releases the lock of a destroyed session and keeps the value.
    pub(super) fn kv_release(&mut self, key: &str) {
        if let Some(old) = self.state.kv.get(key) {
            let mut entry = Entry::clone(old);
            entry.session.clear();
            self.kv_put(entry);
        }
    }

    pub(super) fn kv_delete(&mut self, key: &str) {
        if self.kv_remove(key) {
            self.state.tombstones.insert(key.into(), self.index);
            self.state.indexes.tombstones = self.index;
        }
    }

    fn kv_remove(&mut self, key: &str) -> bool {
        let Some(old) = self.state.kv.remove(key) else {
            return false;
        };
        let name: Name = key.into();
        self.unindex_lock(&old.session, &name);
        self.note_key(Action::Removed, &name);
        self.state.indexes.kv = self.index;
        self.touched.keys.insert(name);
        true
    }

    /// Also succeeds if the key does not exist, as in Consul.
    pub(super) fn kv_delete_cas(&mut self, key: &str, index: u64) -> bool {
        match self.state.kv.get(key) {
            Some(old) if old.modify_index != index => false,
            _ => {
                self.kv_delete(key);
                true
            }
        }
    }

    pub(super) fn kv_delete_tree(&mut self, prefix: &str) {
        let keys: Vec<Name> = self
            .state
            .kv_with_prefix(prefix)
            .map(|(key, _)| Arc::clone(key))
            .collect();
        for key in &keys {
            self.kv_remove(key);
        }
        if !keys.is_empty() {
            self.state.trees.insert(prefix.into(), self.index);
            self.state.indexes.tombstones = self.index;
        }
    }

    /// Removes tombstones up to an index. The table's index stays, so that no prefix returns a
    /// lower index than before.
    pub(super) fn reap(&mut self, through: u64) {
        for table in [&mut self.state.tombstones, &mut self.state.trees] {
            let old: Vec<Name> = table
                .iter()
                .filter(|(_, i)| **i <= through)
                .map(|(k, _)| Arc::clone(k))
                .collect();
            for key in old {
                table.remove(&key);
            }
        }
    }

    pub(super) fn unindex_lock(&mut self, session: &str, key: &Name) {
        if session.is_empty() {
            return;
        }
        if let Some(mut keys) = self.state.locks.get(session).cloned() {
            keys.remove(key);
            if keys.is_empty() {
                self.state.locks.remove(session);
            } else {
                self.state.locks.insert(session.into(), keys);
            }
        }
    }
}
