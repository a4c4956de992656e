//! The state that a datacenter's gateways share: its identity, join tokens, claims of names, and
//! removals. The servers keep their own facts beside it, such as the [history](super::history).
//!
//! Gateways address it as keys below [`FEDERATION_PREFIX`]. From [`feature::FEDERATION_TABLE`] on
//! it has a table of its own. Below that level it lies in the table of keys, where servers of
//! earlier releases expect it, and reads of users skip it.

use std::ops::Bound;
use std::sync::Arc;

use causeway_proto::command::{Command, command};
use causeway_proto::kv::{ApplyRequest, Entry, Verb};
use causeway_proto::name::FEDERATION_PREFIX;
use causeway_proto::status::SharingPolicy;
use imbl::OrdMap;
use prost::Message;

use super::state::{Name, Refusal, State, Writer};
use crate::feature;

/// The name of the fact with the datacenter's exports and imports.
pub(super) const SHARING: &str = "sharing";
/// Its key, which not even a gateway may use.
pub(crate) const SHARING_KEY: &str = "causeway/federation/sharing";

impl State {
    /// The entry with the exports and imports on which the servers have last agreed.
    pub(crate) fn sharing_entry(&self) -> Option<&Entry> {
        self.federation_entries().get(SHARING_KEY).map(Arc::as_ref)
    }

    /// The command that replaces it, unless it changes first.
    pub(crate) fn write_sharing(&self, policy: &SharingPolicy) -> Command {
        self.write_fact(SHARING, policy)
    }

    /// The table that has the federation's entries.
    fn federation_entries(&self) -> &OrdMap<Name, Arc<Entry>> {
        if self.has_federation_table() {
            &self.federation
        } else {
            &self.kv
        }
    }

    /// Whether the federation's state has left the table of keys.
    pub fn has_federation_table(&self) -> bool {
        self.feature_level() >= feature::FEDERATION_TABLE
    }

    /// The federation's entries with a prefix, which begins with [`FEDERATION_PREFIX`], and the
    /// index for a blocking query.
    pub fn federation_list(&self, prefix: &str) -> (Vec<Arc<Entry>>, u64) {
        let table = self.federation_entries();
        let from = table.range::<_, str>((Bound::Included(prefix), Bound::Unbounded));
        let entries: Vec<_> = from
            .take_while(|(key, _)| key.starts_with(prefix))
            .map(|(_, entry)| Arc::clone(entry))
            .collect();

        let index = match self.has_federation_table() {
            true => self.indexes.federation.max(1),
            false => {
                self.prefix_index(prefix, entries.iter().map(|entry| entry.modify_index).max())
            }
        };
        (entries, index)
    }

    /// An entry of the federation, and the index for a blocking query.
    pub fn federation_get(&self, key: &str) -> (Option<Arc<Entry>>, u64) {
        let (entries, index) = self.federation_list(key);
        (entries.into_iter().find(|entry| entry.key == key), index)
    }

    /// The entry with this name below the prefix.
    pub(super) fn fact_entry(&self, name: &str) -> Option<Arc<Entry>> {
        self.federation_get(&format!("{FEDERATION_PREFIX}{name}")).0
    }

    /// Decodes a record of the servers.
    pub(super) fn fact<M: Message + Default>(&self, name: &str) -> Option<M> {
        M::decode(self.fact_entry(name)?.value.as_slice()).ok()
    }

    /// The command that replaces such a record, unless it changes first.
    pub(super) fn write_fact(&self, name: &str, value: &impl Message) -> Command {
        let request = ApplyRequest {
            verb: Verb::Cas.into(),
            key: format!("{FEDERATION_PREFIX}{name}"),
            value: value.encode_to_vec(),
            index: self.fact_entry(name).map_or(0, |old| old.modify_index),
            ..ApplyRequest::default()
        };
        Command {
            call: None,
            command: Some(command::Command::Kv(request)),
        }
    }
}

impl Writer<'_> {
    /// Moves the federation's entries out of the table of keys, if the feature level allows it.
    /// They keep their indexes, so that a compare-and-swap which is under way still applies.
    pub(super) fn federation_migrate(&mut self) {
        if !self.state.has_federation_table() {
            return;
        }

        let found = self.state.kv_with_prefix(FEDERATION_PREFIX);
        let found: Vec<(Name, Arc<Entry>)> = found
            .map(|(key, entry)| (Arc::clone(key), Arc::clone(entry)))
            .collect();
        for (key, entry) in found {
            self.state.kv.remove(&key);
            // Earlier releases let users lock these keys.
            self.unindex_lock(&entry.session, &key);
            self.state.federation.insert(
                key,
                Arc::new(Entry {
                    session: String::new(),
                    ..Entry::clone(&entry)
                }),
            );
        }
        self.state.indexes.federation = self.index;
    }

    /// Applies a gateway's write to the federation's table; `false`: the entry has changed since
    /// the gateway read it.
    pub(super) fn federation_apply(
        &mut self,
        verb: Verb,
        request: &ApplyRequest,
    ) -> Result<bool, Refusal> {
        let key = Name::from(request.key.as_str());
        let old = self.state.federation.get(&key).cloned();
        let is_current = old.as_ref().map_or(0, |old| old.modify_index) == request.index;
        match verb {
            Verb::DeleteCas if old.is_none() => return Ok(true),
            Verb::Cas | Verb::DeleteCas if !is_current => return Ok(false),
            Verb::DeleteCas => {
                self.state.federation.remove(&key);
            }
            Verb::Cas => {
                let entry = Entry {
                    key: request.key.clone(),
                    value: request.value.clone(),
                    create_index: old.map_or(self.index, |old| old.create_index),
                    modify_index: self.index,
                    modify_time_ms: self.time_ms,
                    ..Entry::default()
                };
                self.state
                    .federation
                    .insert(Arc::clone(&key), Arc::new(entry));
            }
            _ => return Err(Refusal::Verb),
        }

        self.state.indexes.federation = self.index;
        self.touched.keys.insert(key);
        Ok(true)
    }
}
