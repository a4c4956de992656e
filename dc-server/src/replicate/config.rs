//! Replicates config entries from the primary datacenter.
//!
//! The primary is authoritative. Writes are forwarded to it. The leaders of the other
//! datacenters follow it, and keep their replica while it is unreachable. Without a primary each
//! datacenter has its own entries.

pub(crate) mod replicator;

use std::collections::HashMap;
use std::sync::Arc;

use causeway_proto::command::{Command, command};
use causeway_proto::config::{ApplyRequest, Entry, Verb};

use crate::store::{fold, same_config};

fn command(verb: Verb, entry: Entry) -> Command {
    let request = ApplyRequest {
        verb: verb.into(),
        entry: Some(entry),
        ..ApplyRequest::default()
    };
    Command {
        call: None,
        command: Some(command::Command::Config(request)),
    }
}

fn key(entry: &Entry) -> (&str, Arc<str>) {
    (&entry.kind, fold(&entry.name))
}

fn by_key<'a>(entries: impl Iterator<Item = &'a Entry>) -> HashMap<(&'a str, Arc<str>), &'a Entry> {
    entries.map(|entry| (key(entry), entry)).collect()
}

/// Commands that make the replica equal to the primary. Entries written here before there was a
/// primary stay while the primary has none with the same name.
pub(crate) fn changes(primary: &str, ours: &[Arc<Entry>], theirs: &[Entry]) -> Vec<Command> {
    let originals = by_key(theirs.iter());
    let gone = ours
        .iter()
        .filter(|our| !our.origin.is_empty() && !originals.contains_key(&key(our)));
    let gone = gone.map(|our| command(Verb::Delete, Entry::clone(our)));

    let copies = by_key(ours.iter().map(AsRef::as_ref));
    let there = |their: &Entry| {
        copies
            .get(&key(their))
            .is_some_and(|our| our.origin == primary && same_config(our, their))
    };
    let new = theirs.iter().filter(|their| !there(their));
    let copy = |their: &Entry| Entry {
        origin: primary.to_owned(),
        ..their.clone()
    };
    gone.chain(new.map(|their| command(Verb::Set, copy(their))))
        .collect()
}

/// Entries written here: those that differ from the primary's and are replaced, and those that
/// stay.
pub(crate) fn local_entries<'a>(
    ours: &'a [Arc<Entry>],
    theirs: &[Entry],
) -> (Vec<&'a Entry>, Vec<&'a Entry>) {
    let own = || {
        ours.iter()
            .map(AsRef::as_ref)
            .filter(|our: &&Entry| our.origin.is_empty())
    };
    let originals = by_key(theirs.iter());
    let replaced = own().filter(|our| {
        originals
            .get(&key(our))
            .is_some_and(|their| !same_config(our, their))
    });
    (
        replaced.collect(),
        own()
            .filter(|our| !originals.contains_key(&key(our)))
            .collect(),
    )
}

/// Commands for entries of the configuration files that do not exist yet. They never replace a
/// later write.
pub(crate) fn missing(ours: &[Arc<Entry>], desired: &[Entry]) -> Vec<Command> {
    let existing = by_key(ours.iter().map(AsRef::as_ref));
    let new = desired
        .iter()
        .filter(|entry| !existing.contains_key(&key(entry)));
    new.map(|entry| {
        let request = ApplyRequest {
            verb: Verb::Cas.into(),
            entry: Some(entry.clone()),
            ..ApplyRequest::default()
        };
        Command {
            call: None,
            command: Some(command::Command::Config(request)),
        }
    })
    .collect()
}

#[cfg(test)]
mod tests {
    use causeway_proto::config::{Failover, ServiceResolver};
    use causeway_proto::kinds;

    use super::*;

    fn entry(name: &str, dcs: &[&str], nearest: bool) -> Entry {
        let datacenters = dcs.iter().map(|dc| (*dc).to_owned()).collect();
        let resolver = ServiceResolver {
            failover: Some(Failover {
                datacenters,
                nearest,
            }),
            ..ServiceResolver::default()
        };
        Entry {
            kind: kinds::SERVICE_RESOLVER.into(),
            name: name.into(),
            resolver: Some(resolver),
            create_index: 1,
            modify_index: 1,
            ..Entry::default()
        }
    }

    /// Whatever two datacenters contain, the changes make their entries equal; after that there are
    /// no changes.
    #[test]
    fn copies_become_the_same() {
        use rand::{RngExt, SeedableRng};
        for seed in 0..200_u64 {
            let mut rng = rand::rngs::SmallRng::seed_from_u64(seed);
            let store = crate::store::Store::new();
            let mut some = || -> Vec<Entry> {
                let names = ["a", "b", "c", "d", "*"];
                names
                    .iter()
                    .filter_map(|name| {
                        let dc = format!("dc{}", rng.random_range(2..4));
                        rng.random_bool(0.6).then(|| entry(name, &[&dc], false))
                    })
                    .collect()
            };

            let mut index = 0;
            for _ in 0..4 {
                let theirs = some();
                for command in changes("dc1", &store.state().configs("", "").0, &theirs) {
                    index += 1;
                    assert!(store.apply(index, &command).outcome.done);
                }
                let ours = store.state().configs("", "").0;
                assert_eq!(ours.len(), theirs.len(), "seed {seed}");
                assert_eq!(changes("dc1", &ours, &theirs), [], "seed {seed}");
            }
        }
    }

    /// A datacenter that gets a primary for the first time: its own entries are not deleted, and
    /// replaced ones are reported before.
    #[test]
    fn own_entries_stay_where_the_primary_has_none() {
        let store = crate::store::Store::new();
        for (index, own) in [
            entry("web", &["dc3"], false),
            entry("db", &[], true),
            entry("same", &[], true),
        ]
        .iter()
        .enumerate()
        {
            store.apply(index as u64 + 1, &command(Verb::Set, own.clone()));
        }

        let names = |all: Vec<&Entry>| all.iter().map(|e| e.name.clone()).collect::<Vec<_>>();
        let ours = || store.state().configs("", "").0;
        let theirs = [
            entry("web", &["dc2"], false),
            entry("api", &[], true),
            entry("Same", &[], true),
        ];
        let before = ours();
        let (replaced, stay) = local_entries(&before, &theirs);
        assert_eq!(
            (names(replaced), names(stay)),
            (vec!["same".into(), "web".into()], vec!["db".into()])
        );

        let mut index = 9;
        let mut follow = |theirs: &[Entry]| {
            for command in changes("dc1", &ours(), theirs) {
                index += 1;
                assert!(store.apply(index, &command).outcome.done);
            }
            assert_eq!(changes("dc1", &ours(), theirs), []);
            ours()
                .iter()
                .map(|e| (e.name.clone(), e.origin.clone()))
                .collect::<Vec<_>>()
        };

        let pair = |name: &str, origin: &str| (name.to_owned(), origin.to_owned());
        assert_eq!(
            follow(&theirs),
            [
                pair("api", "dc1"),
                pair("db", ""),
                pair("Same", "dc1"),
                pair("web", "dc1")
            ]
        );
        // A copy is deleted with its original.
        assert_eq!(follow(&theirs[..1]), [pair("db", ""), pair("web", "dc1")]);
        assert_eq!(follow(&[]), [pair("db", "")]);
    }

    #[test]
    fn files_only_add() {
        let ours = [Arc::new(entry("web", &["dc3"], false))];
        let desired = [entry("WEB", &["dc2"], false), entry("db", &[], true)];
        let commands = missing(&ours, &desired);
        assert_eq!(commands.len(), 1);
    }
}
