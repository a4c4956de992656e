//! Describes what a restore changes. Pure.

use std::collections::BTreeMap;

use causeway_proto::acl::Token;
use causeway_proto::config::Entry;
use causeway_proto::name::is_reserved_key;
use causeway_proto::snapshot::{Summary, TableChange};

use super::tokens::holder;
use crate::store::state::{State, fold};

/// Upper bound on the items that each list names. It counts the rest.
const MAX_NAMES: usize = 1000;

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

fn shorten(mut all: impl Iterator<Item = String>) -> Vec<String> {
    let mut names: Vec<String> = all.by_ref().take(MAX_NAMES).collect();
    if let more @ 1.. = all.count() {
        names.push(format!("and {more} more"));
    }
    names
}

fn name_token(token: &Token) -> String {
    format!("{} {:.200}", token.accessor_id, token.description)
}

/// Names the selected tokens of a state.
fn name_tokens(state: &State, is_selected: impl Fn(&Token) -> bool) -> Vec<String> {
    let tokens = state.acl_tokens().filter(|token| is_selected(token));
    shorten(tokens.map(|token| name_token(token)))
}

/// A copy of a config entry without its indexes and its origin.
fn content(entry: &Entry) -> Entry {
    Entry {
        create_index: 0,
        modify_index: 0,
        origin: String::new(),
        ..entry.clone()
    }
}

/// Names the users' data that the snapshot has and the restored state lacks, because a secondary
/// keeps its replicas.
fn name_skipped(saved: &State, new: &State, now_ms: u64) -> Vec<String> {
    let tokens = saved.acl_tokens().filter(|token| {
        // A local token is missing only if its machine is locked out.
        !token.local
            && !saved.is_generated(token)
            && !(1..=now_ms).contains(&token.expiration_time_ms)
            && new.acl_token(&token.accessor_id).is_none()
            && holder(new, token).is_none()
    });
    // An item that was created again has its old name and a new ID.
    let policies = saved.acls.policies.values().filter(|policy| {
        new.acl_policy(&policy.id).is_none()
            && !new.acls.policy_names.contains_key(&fold(&policy.name))
    });
    let roles = saved.acls.roles.values().filter(|role| {
        new.acl_role(&role.id).is_none() && !new.acls.role_names.contains_key(&fold(&role.name))
    });
    let entries = saved
        .configs
        .iter()
        .filter(|(key, _)| !new.configs.contains_key(*key));
    let queries = saved.queries().0.into_iter().filter(|query| {
        !new.queries.contains_key(query.id.as_str())
            && (query.name.is_empty() || !new.query_names.contains_key(&fold(&query.name)))
    });
    let changed_policies = saved.acls.policies.values().filter(|old| {
        new.acl_policy(&old.id)
            .is_some_and(|policy| policy.rules != old.rules)
    });
    let changed_entries = saved.configs.iter().filter(|(key, old)| {
        new.configs
            .get(*key)
            .is_some_and(|entry| content(entry) != content(old))
    });
    let policies = policies.map(|policy| format!("policy {}", policy.name));
    let roles = roles.map(|role| format!("role {}", role.name));
    let entries =
        entries.map(|(_, entry)| format!("config entry {}/{:.200}", entry.kind, entry.name));
    let queries = queries.map(|query| format!("prepared query {} {:.200}", query.id, query.name));
    let tokens = tokens.map(|token| format!("token {}", name_token(token)));
    let changed_policies =
        changed_policies.map(|policy| format!("the earlier rules of policy {}", policy.name));
    let changed_entries = changed_entries.map(|(_, entry)| {
        format!(
            "the earlier content of config entry {}/{:.200}",
            entry.kind, entry.name
        )
    });
    let missing = policies
        .chain(roles)
        .chain(entries)
        .chain(queries)
        .chain(tokens);
    shorten(missing.chain(changed_policies).chain(changed_entries))
}

/// `drains`: the number of drains that return.
pub(super) fn summarize(
    live: &State,
    saved: &State,
    new: &State,
    drains: usize,
    now_ms: u64,
) -> Summary {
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
    tables.retain(|table| table.added + table.changed + table.removed > 0);
    // An outdated configuration may have created a token again that the snapshot knows as revoked.
    let was_revoked = |token: &Token| {
        new.is_generated(token) && holder(saved, token).is_none() && saved.was_configured(token)
    };
    Summary {
        tables,
        // Other datacenters still have their copies of the tokens that were never deleted.
        tokens_without_secrets: name_tokens(new, |token| {
            token.origin.is_empty() && token.secret_id.is_empty() && holder(live, token).is_none()
        }),
        revived_tokens: name_tokens(new, |token| {
            holder(live, token).is_none() || was_revoked(token)
        }),
        deleted_tokens: name_tokens(live, |token| holder(new, token).is_none()),
        holding_datacenters: Vec::new(),
        skipped_items: name_skipped(saved, new, now_ms),
    }
}
