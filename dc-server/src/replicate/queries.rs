//! Replicates the prepared queries of the primary datacenter. Pure.
//!
//! A copy keeps its ID and has no session; it is deleted with its original. Queries written here
//! take precedence: a query whose name is taken is not copied, and a copy is replaced by a query
//! that is written here.

pub(crate) mod replicator;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use causeway_proto::access::DerivedToken;
use causeway_proto::command::{Command, command};
use causeway_proto::query::{ApplyRequest, PreparedQuery, Verb};

use crate::store::fold;
use crate::store::query::is_template;

fn command(verb: Verb, query: PreparedQuery) -> Command {
    let request = ApplyRequest {
        verb: verb.into(),
        query: Some(query),
    };
    Command {
        call: None,
        command: Some(command::Command::Query(request)),
    }
}

fn is_copy(query: &PreparedQuery) -> bool {
    !query.origin.is_empty()
}

/// The name that a query occupies; `None`: it is found only by its ID.
fn name(query: &PreparedQuery) -> Option<Arc<str>> {
    (!query.name.is_empty() || is_template(query)).then(|| fold(&query.name))
}

/// Replaces a query's token by the key derived from it for this datacenter.
fn derive(query: &mut PreparedQuery, own: &str) {
    if !query.token.is_empty() && DerivedToken::parse(&query.token).is_none() {
        query.token = DerivedToken::new(&query.token, own).to_text();
    }
}

/// Stands for a token whose secret the primary does not have. No datacenter accepts it.
fn unknown_token() -> String {
    DerivedToken::new("", "").to_text()
}

/// Prepares a query for the datacenter `to`. `known`: all datacenters. A query that this datacenter
/// took over at its promotion has a key that was derived for this datacenter, and must not leave
/// it.
pub(crate) fn prepare_copy(query: &mut PreparedQuery, to: &str, known: &[String]) {
    if DerivedToken::parse(&query.token).is_some() {
        query.token = unknown_token();
    }
    lend(query, to, known);
    derive(query, to);
}

/// Whether [`prepare_copy`] needs the list of all datacenters for this query.
pub(crate) fn lends_to_all(query: &PreparedQuery) -> bool {
    let failover = query.service.as_ref().and_then(|s| s.failover.as_ref());
    !query.token.is_empty() && failover.is_some_and(|failover| failover.nearest_n > 0)
}

/// Keeps the token of the existing copy if the primary does not know the query's token.
fn keep_known_token(query: &mut PreparedQuery, ours: Option<&PreparedQuery>) {
    if let Some(ours) = ours.filter(|ours| !ours.token.is_empty() && query.token == unknown_token())
    {
        query.token.clone_from(&ours.token);
        query.lent.clone_from(&ours.lent);
    }
}

/// Adds to a copy for the datacenter `to` the secrets that it may present to other datacenters on
/// failover, derived from the query's token. `known`: all datacenters. Call it before [`derive`].
fn lend(query: &mut PreparedQuery, to: &str, known: &[String]) {
    query.lent.clear();
    if query.token.is_empty() || DerivedToken::parse(&query.token).is_some() {
        return;
    }
    let Some(failover) = query
        .service
        .as_ref()
        .and_then(|service| service.failover.as_ref())
    else {
        return;
    };
    let named = failover.datacenters.iter().flat_map(|list| &list.values);
    let targets = failover.targets.iter().map(|target| &target.datacenter);
    let nearest = known.iter().filter(|_| failover.nearest_n > 0);
    let others = named
        .chain(targets)
        .chain(nearest)
        .map(|datacenter| datacenter.to_ascii_lowercase());
    let lent =
        others.filter(|datacenter| !datacenter.is_empty() && !datacenter.eq_ignore_ascii_case(to));
    query.lent = lent
        .map(|datacenter| {
            let lent = DerivedToken::new(&query.token, &datacenter)
                .for_prepared_queries_of(to)
                .as_bytes()
                .to_vec();
            (datacenter, lent)
        })
        .collect();
}

/// Commands that update the copies. Deletions come first, to free their names.
pub(crate) fn changes(
    primary: &str,
    ours: &[Arc<PreparedQuery>],
    theirs: &[PreparedQuery],
) -> Vec<Command> {
    let own = || ours.iter().filter(|query| !is_copy(query));
    let (ids, names): (BTreeSet<&str>, BTreeSet<_>) = (
        own().map(|q| q.id.as_str()).collect(),
        own().filter_map(|q| name(q)).collect(),
    );
    // Copies of copies are not replicated: in a loop they would outlive their original.
    let theirs = theirs
        .iter()
        .filter(|their| !is_copy(their) && !their.id.is_empty());
    let free = theirs.filter(|their| {
        !ids.contains(their.id.as_str()) && name(their).is_none_or(|n| !names.contains(&n))
    });
    let desired: Vec<PreparedQuery> = free
        .map(|their| PreparedQuery {
            origin: primary.to_owned(),
            session: String::new(),
            create_index: 0,
            modify_index: 0,
            ..their.clone()
        })
        .collect();

    let same = |our: &PreparedQuery, want: &PreparedQuery| {
        *want
            == PreparedQuery {
                create_index: 0,
                modify_index: 0,
                ..our.clone()
            }
    };
    let copies = || ours.iter().filter(|query| is_copy(query));
    let existing: BTreeMap<_, _> = copies().map(|our| (&our.id, our)).collect();
    let wanted: BTreeMap<_, _> = desired.iter().map(|want| (&want.id, want)).collect();
    // A copy that changes its name is deleted first, since two copies may swap their names.
    let stays = |our: &PreparedQuery| {
        wanted
            .get(&our.id)
            .is_some_and(|want| name(want) == name(our))
    };
    let gone = copies()
        .filter(|our| !stays(our))
        .map(|our| command(Verb::Delete, PreparedQuery::clone(our)));
    let new = desired
        .iter()
        .filter(|want| !existing.get(&want.id).is_some_and(|our| same(our, want)));
    gone.chain(new.map(|want| command(Verb::Create, want.clone())))
        .collect()
}

#[cfg(test)]
mod tests {
    use causeway_proto::query::{Failover, ServiceQuery};
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::store::Store;

    fn query(id: u32, name: &str, ttl: &str) -> PreparedQuery {
        let id = format!("{id:08}-0000-0000-0000-000000000000");
        PreparedQuery {
            id,
            name: name.into(),
            dns_ttl: ttl.into(),
            ..PreparedQuery::default()
        }
    }

    /// Whatever is written at both ends, the copies equal the primary's queries, except for names
    /// that are taken here. Queries written here are never changed.
    #[test]
    fn copies_become_the_same_and_own_ones_win() {
        for seed in 0..200_u64 {
            let mut rng = SmallRng::seed_from_u64(seed);
            let here = Store::new();
            let there = Store::new();
            let mut index = 0;

            for _ in 0..30 {
                let name = ["a", "A", "b", "c", "", "d"][rng.random_range(0..6)];
                let (store, id) = if rng.random_bool(0.3) {
                    (&here, 100)
                } else {
                    (&there, 0)
                };
                let query = query(
                    id + rng.random_range(0..6),
                    name,
                    ["1s", "2s"][rng.random_range(0..2)],
                );
                let verb = if rng.random_bool(0.3) {
                    Verb::Delete
                } else {
                    Verb::Create
                };
                index += 1;

                // Some writes are refused.
                let refused = !store
                    .apply(index, &command(verb, query.clone()))
                    .outcome
                    .error
                    .is_empty();
                let own = |q: &PreparedQuery| !is_copy(q);
                if !refused && verb == Verb::Create {
                    assert!(
                        store
                            .state()
                            .queries()
                            .0
                            .iter()
                            .any(|q| own(q) && q.id == query.id),
                        "seed {seed}"
                    );
                }
                if rng.random_bool(0.6) {
                    continue;
                }

                let theirs: Vec<_> = there
                    .state()
                    .queries()
                    .0
                    .iter()
                    .map(|q| PreparedQuery::clone(q))
                    .collect();
                let before: Vec<_> = here
                    .state()
                    .queries()
                    .0
                    .into_iter()
                    .filter(|q| own(q))
                    .collect();
                for command in changes("dc1", &here.state().queries().0, &theirs) {
                    index += 1;
                    let outcome = here.apply(index, &command).outcome;
                    assert_eq!(outcome.error, "", "seed {seed}: {command:?}");
                }

                let all = here.state().queries().0;
                assert_eq!(changes("dc1", &all, &theirs), [], "seed {seed}");
                let after: Vec<_> = all.iter().filter(|q| own(q)).cloned().collect();
                assert_eq!(after, before, "seed {seed}");
                for their in &theirs {
                    let found = here.state().resolve_query(if their.name.is_empty() {
                        &their.id
                    } else {
                        &their.name
                    });
                    let found =
                        found.unwrap_or_else(|| panic!("seed {seed}: {their:?} is not found"));
                    assert!(own(&found) || found.dns_ttl == their.dns_ttl, "seed {seed}");
                }
            }
        }
    }

    #[test]
    fn a_copy_has_nothing_that_is_worth_anything_elsewhere() {
        let datacenters = causeway_proto::catalog::StringList {
            values: vec!["dc3".into(), "DC2".into()],
        };
        let failover = Failover {
            datacenters: Some(datacenters),
            ..Failover::default()
        };
        let with_failover = |failover| ServiceQuery {
            failover: Some(failover),
            ..ServiceQuery::default()
        };
        let mut copy = PreparedQuery {
            token: "secret".into(),
            service: Some(with_failover(failover)),
            ..query(1, "a", "")
        };
        let known = ["dc2", "dc3", "dc4"].map(str::to_owned);
        lend(&mut copy, "dc2", &known);
        let lent = |dc: &str| {
            (
                dc.to_owned(),
                DerivedToken::new("secret", dc)
                    .for_prepared_queries_of("dc2")
                    .as_bytes()
                    .to_vec(),
            )
        };
        assert_eq!(copy.lent, [lent("dc3")].into());
        copy.service = Some(with_failover(Failover {
            nearest_n: 1,
            ..Failover::default()
        }));
        lend(&mut copy, "dc2", &known);
        assert_eq!(copy.lent, [lent("dc3"), lent("dc4")].into());
        derive(&mut copy, "dc2");
        assert_eq!(copy.token, DerivedToken::new("secret", "dc2").to_text());
        lend(&mut copy, "dc5", &known);
        assert!(copy.lent.is_empty(), "nobody lends what was lent");
    }

    #[test]
    fn a_promoted_primary_keeps_its_key_and_others_keep_theirs() {
        let copy_at = |datacenter| PreparedQuery {
            token: DerivedToken::new("secret", datacenter).to_text(),
            ..query(1, "a", "")
        };
        let mut sent = copy_at("dc2");
        prepare_copy(&mut sent, "dc3", &[]);
        keep_known_token(&mut sent, None);
        assert_eq!(sent.token, unknown_token());
        keep_known_token(&mut sent, Some(&copy_at("dc3")));
        assert_eq!(sent, copy_at("dc3"));
    }

    #[test]
    fn names_that_change_hands() {
        let store = Store::new();
        let mut index = 0;
        let mut follow = |theirs: &[PreparedQuery]| {
            for command in changes("dc1", &store.state().queries().0, theirs) {
                index += 1;
                assert_eq!(store.apply(index, &command).outcome.error, "");
            }
            store
                .state()
                .queries()
                .0
                .iter()
                .map(|q| (q.name.clone(), q.dns_ttl.clone()))
                .collect::<Vec<_>>()
        };
        let pair = |name: &str, ttl: &str| (name.to_owned(), ttl.to_owned());
        follow(&[query(1, "a", "1s"), query(2, "b", "2s")]);
        assert_eq!(
            follow(&[query(1, "b", "1s"), query(2, "a", "2s")]),
            [pair("b", "1s"), pair("a", "2s")]
        );
        // Copies of another datacenter are not copied again.
        assert_eq!(
            follow(&[PreparedQuery {
                origin: "dc3".into(),
                ..query(3, "c", "")
            }]),
            []
        );
    }
}
