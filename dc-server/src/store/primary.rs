//! Effects of a new primary datacenter on config entries and prepared queries.
//!
//! They change their owner in the log entry that records the move, and later writes that were
//! decided for the previous owner are refused. So no acknowledged write falls between two
//! primaries.

use causeway_proto::acl::{Change, PrimaryRecord};
use causeway_proto::config::Entry;
use causeway_proto::query::PreparedQuery;

use super::state::{Refusal, State, Writer};

impl State {
    /// The record of the primary, if it governs config entries and prepared queries.
    pub fn promoted(&self) -> Option<&PrimaryRecord> {
        self.acl_primary()
            .map(AsRef::as_ref)
            .filter(|record| record.governs_all)
    }

    /// The term of the primary, which each move increments.
    pub(crate) fn primary_term(&self) -> u64 {
        self.acl_primary().map_or(0, |record| record.term)
    }

    /// Makes the config entries, and perhaps the prepared queries, replicas of a datacenter. The
    /// empty name makes them originals.
    pub(super) fn set_origins(&mut self, origin: &str, with_queries: bool) {
        for entry in self.configs("", "").0 {
            self.link_config(Entry {
                origin: origin.to_owned(),
                ..Entry::clone(&entry)
            });
        }
        for query in self.queries().0.iter().filter(|_| with_queries) {
            self.unlink_query(query);
            self.link_query(PreparedQuery {
                origin: origin.to_owned(),
                ..PreparedQuery::clone(query)
            });
        }
    }

    /// Whether a record replaces the stored one. Release 0.2.0 stores a record without
    /// `governs_all`, so the complete one of the same term replaces that.
    pub fn is_superseded_by(&self, record: &PrimaryRecord) -> bool {
        let rank = |record: &PrimaryRecord| (record.term, record.governs_all);
        rank(record) > self.acl_primary().map_or((0, true), |own| rank(own))
    }
}

impl Writer<'_> {
    /// Makes the copies originals if this datacenter takes over, and the originals copies if it
    /// gives up the role.
    pub(super) fn change_owner(&mut self, record: &PrimaryRecord, change: &Change) {
        if !record.governs_all || !(change.taken || change.yields) {
            return;
        }
        let origin = if change.taken { "" } else { &record.datacenter };

        let with_queries = change.taken || !change.keeps_queries;
        self.state.set_origins(origin, with_queries);
        self.state.indexes.configs = self.index;
        self.touched.configs = true;

        if with_queries {
            self.state.indexes.queries = self.index;
            self.touched.queries = true;
        }
    }

    /// Refuses to write an original after another datacenter was promoted.
    pub(super) fn may_write_original(&self) -> Result<(), Refusal> {
        match self.state.promoted() {
            Some(record) if record.datacenter != self.state.datacenter() => Err(Refusal::Acl(
                format!("{} is the primary datacenter now; retry", record.datacenter),
            )),
            _ => Ok(()),
        }
    }

    /// Refuses to write a copy after this datacenter was promoted.
    pub(super) fn may_write_copy(&self) -> Result<(), Refusal> {
        match self.state.promoted() {
            Some(record) if record.datacenter == self.state.datacenter() => Err(Refusal::Acl(
                "this datacenter is the primary now, and keeps no copies".to_owned(),
            )),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use causeway_proto::command::{Command, command};
    use causeway_proto::{config, query};

    use super::super::Store;
    use super::*;

    /// Applies a command, and returns the refusal.
    fn apply(store: &Store, command: command::Command) -> String {
        let index = store.state().index() + 1;
        let command = Command {
            call: None,
            command: Some(command),
        };
        store.apply(index, &command).outcome.error
    }

    fn entry(store: &Store, verb: config::Verb, origin: &str) -> String {
        let entry = Entry {
            kind: "service-resolver".into(),
            name: "web".into(),
            origin: origin.into(),
            ..Entry::default()
        };
        let request = config::ApplyRequest {
            verb: verb.into(),
            entry: Some(entry),
            ..Default::default()
        };
        apply(store, command::Command::Config(request))
    }

    fn query(store: &Store, verb: query::Verb, origin: &str) -> String {
        let query = PreparedQuery {
            id: "q".into(),
            origin: origin.into(),
            ..PreparedQuery::default()
        };
        apply(
            store,
            command::Command::Query(query::ApplyRequest {
                verb: verb.into(),
                query: Some(query),
            }),
        )
    }

    fn promote(store: &Store, governs_all: bool) -> String {
        let record = PrimaryRecord {
            term: 1,
            datacenter: "dc2".into(),
            governs_all,
            ..PrimaryRecord::default()
        };
        let taken = store.state().datacenter() == "dc2";
        let change = Change {
            primary_record: Some(record),
            taken,
            yields: !taken,
            ..Change::default()
        };
        apply(store, command::Command::Acl(change))
    }

    fn origins(store: &Store) -> [String; 2] {
        let state = store.state();
        [
            state.configs("", "").0[0].origin.clone(),
            state.queries().0[0].origin.clone(),
        ]
    }

    #[test]
    fn the_old_primary_keeps_copies_and_refuses_late_writes() {
        let store = Store::of("dc1");
        assert_eq!(entry(&store, config::Verb::Set, ""), "");
        assert_eq!(query(&store, query::Verb::Create, ""), "");
        assert_eq!(promote(&store, true), "");
        assert_eq!(origins(&store), ["dc2", "dc2"]);
        for verb in [config::Verb::Set, config::Verb::Delete] {
            assert!(entry(&store, verb, "").contains("dc2 is the primary"));
        }
        for verb in [query::Verb::Update, query::Verb::Delete] {
            assert!(query(&store, verb, "").contains("dc2 is the primary"));
        }
        assert_eq!(query(&store, query::Verb::Delete, "dc2"), "");
        assert_eq!(entry(&store, config::Verb::Delete, "dc2"), "");
    }

    #[test]
    fn the_new_primary_owns_its_copies_and_refuses_late_replication() {
        let store = Store::of("dc2");
        assert_eq!(entry(&store, config::Verb::Set, "dc1"), "");
        assert_eq!(query(&store, query::Verb::Create, "dc1"), "");
        assert_eq!(promote(&store, false), "");
        assert_eq!(
            origins(&store),
            ["dc1", "dc1"],
            "a record of release 0.2.0 moves only ACLs"
        );
        assert_eq!(promote(&store, true), "");
        assert_ne!(promote(&store, true), "");
        assert_ne!(entry(&store, config::Verb::Delete, "dc1"), "");
        assert_ne!(query(&store, query::Verb::Delete, "dc1"), "");
        assert_eq!(origins(&store), ["", ""]);
    }
}
