//! Finds out whether Consul was used after the takeover. It still grants locks and accepts writes
//! then, which Causeway never sees. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};

use causeway_proto::kv::Entry;
use causeway_proto::member::MemberStatus;
use causeway_proto::moving::Machine;
use causeway_proto::session::Session;

use super::some_of;

/// The keys and sessions that Consul had at one time.
#[derive(Debug)]
pub(crate) struct Baseline {
    /// The fingerprint of each key, and whether it was locked.
    keys: BTreeMap<String, (u64, bool)>,
    sessions: BTreeSet<String>,
}

/// Covers what only a client changes. The indexes also change when an old session expires.
fn fingerprint(entry: &Entry) -> u64 {
    let mut hasher = DefaultHasher::new();
    (&entry.value, entry.flags, entry.lock_index).hash(&mut hasher);
    hasher.finish()
}

impl Baseline {
    pub(crate) fn new(entries: &[Entry], sessions: &[Session]) -> Self {
        let key = |entry: &Entry| {
            (
                entry.key.clone(),
                (fingerprint(entry), !entry.session.is_empty()),
            )
        };
        Self {
            keys: entries.iter().map(key).collect(),
            sessions: sessions.iter().map(|session| session.id.clone()).collect(),
        }
    }

    /// Returns a sentence for each kind of use since then.
    pub(crate) fn uses(
        &self,
        entries: &[Entry],
        sessions: &[Session],
        members: &[Machine],
    ) -> Vec<String> {
        let agents = members
            .iter()
            .filter(|it| !it.is_server && it.status == MemberStatus::Alive.as_str());
        let sessions = sessions.iter().filter(|it| !self.sessions.contains(&it.id));
        let written = entries.iter().filter(|entry| {
            self.keys
                .get(&entry.key)
                .is_none_or(|(old, _)| *old != fingerprint(entry))
        });
        let present = BTreeSet::from_iter(entries.iter().map(|entry| &entry.key));
        // A locked key may end with its session.
        let deleted = self
            .keys
            .iter()
            .filter(|(key, (_, was_locked))| !was_locked && !present.contains(key));

        let found = [
            some_of(agents.map(|it| &*it.name))
                .map(|names| format!("Consul agents run again on {names}; switch those machines")),
            some_of(sessions.map(|it| &*it.node)).map(|names| {
                format!(
                    "Consul has new sessions of {names}, so a lock may have a second holder; stop \
                     those programs"
                )
            }),
            some_of(
                written
                    .map(|it| &*it.key)
                    .chain(deleted.map(|(key, _)| key.as_str())),
            )
            .map(|names| {
                format!(
                    "These keys were changed in Consul only: {names}; repeat the writes in \
                     Causeway"
                )
            }),
        ];
        found.into_iter().flatten().collect()
    }
}
