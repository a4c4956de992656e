//! Describes what a restore changes. Pure.

use std::collections::BTreeMap;

use causeway_proto::acl::Token;
use causeway_proto::name::is_reserved_key;
use causeway_proto::snapshot::{Summary, TableChange};

use super::tokens::holder;
use crate::store::state::State;

/// Upper bound on the tokens that each list names. The table counts all of them.
const MAX_NAMED_TOKENS: usize = 1000;

fn compare<K: Ord, V: PartialEq>(
    table: &str,
    [before, after]: [impl IntoIterator<Item = (K, V)>; 2],
) -> TableChange {
    let mut left: BTreeMap<K, V> = before.into_iter().collect();
    let mut change = TableChange {
        table: table.to_owned(),
        ..TableChange::default()
    };
    for (key, new) in after {
        match left.remove(&key) {
            Some(old) => change.changed += u64::from(old != new),
            None => change.added += 1,
        }
    }
    change.removed = left.len() as u64;
    change
}

/// Names the selected tokens of a state.
fn name_tokens(state: &State, is_selected: impl Fn(&Token) -> bool) -> Vec<String> {
    let mut tokens = state.acl_tokens().filter(|token| is_selected(token));
    let named = tokens.by_ref().take(MAX_NAMED_TOKENS);
    let mut names: Vec<String> = named
        .map(|token| format!("{} {:.200}", token.accessor_id, token.description))
        .collect();
    if let more @ 1.. = tokens.count() {
        names.push(format!("and {more} more"));
    }
    names
}

/// `drains`: the number of drains that return.
pub(super) fn summarize(live: &State, saved: &State, new: &State, drains: usize) -> Summary {
    let both = [live, new];
    let mut tables = vec![
        compare(
            "keys",
            both.map(|state| state.kv.iter().filter(|(key, _)| !is_reserved_key(key))),
        ),
        compare(
            "nodes",
            both.map(|state| state.nodes.iter().map(|(name, row)| (name, &row.node))),
        ),
        compare(
            "service instances",
            both.map(|state| {
                state
                    .services
                    .values()
                    .flat_map(|row| &row.instances)
                    .map(|(id, instance)| (id, &instance.service))
            }),
        ),
        compare("sessions", both.map(|state| &state.sessions)),
        compare("config entries", both.map(|state| &state.configs)),
        compare("prepared queries", both.map(|state| &state.queries)),
        compare("tokens", both.map(|state| &state.acls.tokens)),
        compare("policies", both.map(|state| &state.acls.policies)),
        compare("roles", both.map(|state| &state.acls.roles)),
        compare("auth methods", both.map(|state| &state.acls.methods)),
        compare("binding rules", both.map(|state| &state.acls.rules)),
        TableChange {
            table: "drains".to_owned(),
            added: drains as u64,
            ..TableChange::default()
        },
    ];
    tables.retain(|it| it.added + it.changed + it.removed > 0);
    // An outdated configuration may have created a token again that the snapshot knows as revoked.
    let was_revoked = |token: &Token| {
        new.is_generated(token) && holder(saved, token).is_none() && saved.was_configured(token)
    };
    Summary {
        tables,
        revived_tokens: name_tokens(new, |token| {
            holder(live, token).is_none() || was_revoked(token)
        }),
        deleted_tokens: name_tokens(live, |token| holder(new, token).is_none()),
        holding_datacenters: Vec::new(),
    }
}
