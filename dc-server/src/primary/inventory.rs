//! Lists the items that the primary shares with all datacenters, and compares such lists. Pure.

use std::collections::{BTreeMap, BTreeSet};

use causeway_proto::acl::item::Item as AclItem;
use causeway_proto::acl::{DescribeReply, Difference, Fingerprint, Link, SharedItem};
use causeway_proto::config::Entry;
use causeway_proto::query::PreparedQuery;
use prost::Message;

use crate::store::credentials::FIRST_TOKEN;
use crate::store::{State, fold};

const CONFIG_ENTRY: &str = "config entry";
const QUERY: &str = "prepared query";

/// A shared item in this datacenter.
pub(crate) struct StoredItem {
    pub(crate) item: SharedItem,
    /// Whether it was replicated from another datacenter.
    is_copy: bool,
    /// Its content without secrets, for the log.
    pub(crate) content: String,
}

fn hash(bytes: &[u8]) -> u64 {
    let digest = ring::digest::digest(&ring::digest::SHA256, bytes);
    digest
        .as_ref()
        .iter()
        .take(8)
        .fold(0, |all, byte| all << 8 | u64::from(*byte))
}

/// `plain`: the item without the fields that differ between an original and its copies.
fn stored_item(
    kind: &str,
    id: &str,
    name: String,
    plain: &impl Message,
    origin: &str,
    content: String,
) -> StoredItem {
    let fingerprint = Fingerprint {
        key: hash(format!("{kind}/{id}").as_bytes()),
        content: hash(&plain.encode_to_vec()),
    };
    StoredItem {
        item: SharedItem {
            kind: kind.to_owned(),
            name,
            fingerprint: Some(fingerprint),
            ..SharedItem::default()
        },
        is_copy: !origin.is_empty(),
        content,
    }
}

/// Clears the names of links, which depend on the time of the copy, and returns their IDs.
fn unnamed(links: &mut [Link]) -> Vec<String> {
    links.iter_mut().for_each(|link| link.name.clear());
    links.iter().map(|link| link.id.clone()).collect()
}

fn of_acl(item: AclItem) -> Option<StoredItem> {
    Some(match item {
        AclItem::Token(mut token) if !token.local => {
            let origin = std::mem::take(&mut token.origin);
            (token.secret_id, token.derived) = Default::default();
            (token.create_index, token.modify_index) = (0, 0);
            let content = format!(
                "policies {:?}, roles {:?}",
                unnamed(&mut token.policies),
                unnamed(&mut token.roles)
            );
            let name = format!("{} {}", token.accessor_id, token.description)
                .trim_end()
                .to_owned();
            stored_item("token", &token.accessor_id, name, &token, &origin, content)
        }
        AclItem::Policy(mut policy) => {
            let origin = std::mem::take(&mut policy.origin);
            (policy.create_index, policy.modify_index) = (0, 0);
            stored_item(
                "policy",
                &policy.id,
                policy.name.clone(),
                &policy,
                &origin,
                policy.rules.clone(),
            )
        }
        AclItem::Role(mut role) => {
            let origin = std::mem::take(&mut role.origin);
            (role.create_index, role.modify_index) = (0, 0);
            let content = format!("policies {:?}", unnamed(&mut role.policies));
            stored_item("role", &role.id, role.name.clone(), &role, &origin, content)
        }
        AclItem::Token(_) | AclItem::AuthMethod(_) | AclItem::BindingRule(_) => return None,
    })
}

fn of_entry(entry: &Entry) -> StoredItem {
    let plain = Entry {
        origin: String::new(),
        create_index: 0,
        modify_index: 0,
        ..entry.clone()
    };
    let name = format!("{}/{}", entry.kind, entry.name);
    let content = format!("{:?}", entry.resolver);
    stored_item(
        CONFIG_ENTRY,
        &fold(&name),
        name,
        &plain,
        &entry.origin,
        content,
    )
}

fn of_query(query: &PreparedQuery) -> StoredItem {
    let plain = PreparedQuery {
        name: query.name.clone(),
        template: query.template.clone(),
        service: query.service.clone(),
        dns_ttl: query.dns_ttl.clone(),
        ..PreparedQuery::default()
    };
    // The ID of a query without a name is a secret.
    let name = match (query.name.as_str(), &query.service) {
        ("", Some(lookup)) => format!("without a name, for the service {}", lookup.service),
        (name, _) => name.to_owned(),
    };
    stored_item(
        QUERY,
        &query.id,
        name,
        &plain,
        &query.origin,
        format!("{:?}", query.service),
    )
}

/// All shared items of a state.
pub(crate) fn list(state: &State) -> Vec<StoredItem> {
    let mut all: Vec<StoredItem> = state
        .acl_items()
        .filter_map(|item| of_acl(item.item?))
        .collect();
    all.extend(state.configs("", "").0.iter().map(|entry| of_entry(entry)));
    all.extend(state.queries().0.iter().map(|query| of_query(query)));
    all
}

/// The keys of the items that the first primary has created from its configuration, and that nobody
/// has changed since. It creates them in one log entry with the first token.
pub(crate) fn bootstrapped(state: &State) -> BTreeSet<u64> {
    let first = state.acl_tokens().find(|it| it.description == FIRST_TOKEN);
    let index = first
        .map(|token| token.create_index)
        .filter(|index| *index == state.acl_bootstrap() && state.acl_primary().is_none());
    let items = state.acl_items().filter_map(|item| item.item);
    let unchanged = items.filter(|item| match item {
        AclItem::Token(token) => Some(token.modify_index) == index,
        AclItem::Policy(policy) => Some(policy.modify_index) == index,
        _ => false,
    });
    unchanged
        .filter_map(|item| Some(key(&of_acl(item)?.item)))
        .collect()
}

/// The items of a state, for a comparison by another datacenter.
pub(crate) fn describe(state: &State, is_primary: bool) -> DescribeReply {
    let (items, local): (Vec<_>, Vec<_>) = list(state)
        .into_iter()
        .partition(|stored| is_primary || stored.is_copy);
    let listed = |all: Vec<StoredItem>| all.into_iter().map(|stored| stored.item).collect();
    DescribeReply {
        items: listed(items),
        local_items: listed(local),
        ..DescribeReply::default()
    }
}

/// The key of an item.
pub(crate) fn key(item: &SharedItem) -> u64 {
    item.fingerprint.unwrap_or_default().key
}

/// The fingerprints of items.
pub(crate) fn fingerprints<'a>(
    items: impl IntoIterator<Item = &'a SharedItem>,
) -> Vec<Fingerprint> {
    items
        .into_iter()
        .filter_map(|item| item.fingerprint)
        .collect()
}

/// The items of `datacenter` that a new primary with `baseline` lacks or has in another form, and
/// those that only the new primary has. The latter have no name; [`name_deleted`] adds it.
pub(crate) fn differences(
    datacenter: &str,
    items: &[SharedItem],
    baseline: &[Fingerprint],
) -> Vec<SharedItem> {
    let contents: BTreeMap<u64, u64> = baseline.iter().map(|it| (it.key, it.content)).collect();
    let marked = |item: SharedItem, difference: Difference| SharedItem {
        difference: difference.into(),
        datacenter: datacenter.to_owned(),
        ..item
    };
    let written = items
        .iter()
        .filter_map(|item| match contents.get(&key(item)) {
            None => Some(marked(item.clone(), Difference::Added)),
            Some(content) if *content == item.fingerprint.unwrap_or_default().content => None,
            Some(_) => Some(marked(item.clone(), Difference::Changed)),
        });
    let keys: BTreeSet<u64> = items.iter().map(key).collect();
    let deleted = baseline
        .iter()
        .filter(|it| !keys.contains(&it.key))
        .map(|it| {
            marked(
                SharedItem {
                    fingerprint: Some(*it),
                    ..SharedItem::default()
                },
                Difference::Deleted,
            )
        });
    written.chain(deleted).collect()
}

/// Names the deleted items by the new primary's items. One that the new primary no longer has is
/// left out, since its deletion is not lost.
pub(crate) fn name_deleted(differences: &mut Vec<SharedItem>, primary: &[SharedItem]) {
    let by_key: BTreeMap<u64, &SharedItem> = primary.iter().map(|item| (key(item), item)).collect();
    differences.retain_mut(|item| {
        if item.difference() != Difference::Deleted {
            return true;
        }
        let Some(known) = by_key.get(&key(item)) else {
            return false;
        };
        (item.kind, item.name) = (known.kind.clone(), known.name.clone());
        true
    });
}

/// What a promotion of the datacenter with `target` would undo in the one with `other`. `has_acls`:
/// whether the latter has access control.
pub(crate) fn losses(
    datacenter: &str,
    other: &DescribeReply,
    has_acls: bool,
    target: &DescribeReply,
) -> Vec<SharedItem> {
    let baseline = fingerprints(target.items.iter().chain(&target.local_items));
    let mut all = differences(datacenter, &other.items, &baseline);
    name_deleted(&mut all, &target.items);
    // A datacenter lacks a query by design if it has one of that name, or replicates none.
    all.retain(|item| {
        item.difference() != Difference::Deleted
            || item.kind == CONFIG_ENTRY
            || (has_acls && item.kind != QUERY)
    });
    all
}

/// The items of a primary that the `target` of a handover lacks, and that the handover would delete
/// or revert everywhere. Only items that are the same `before` and `now` count, since later writes
/// are still being replicated. `has_acls`, `copies_queries`: what the target replicates.
pub(crate) fn lacking(
    before: &DescribeReply,
    now: &DescribeReply,
    target: &DescribeReply,
    has_acls: bool,
    copies_queries: bool,
) -> Vec<SharedItem> {
    let contents = |reply: &DescribeReply| -> BTreeMap<u64, u64> {
        fingerprints(reply.items.iter().chain(&reply.local_items))
            .iter()
            .map(|it| (it.key, it.content))
            .collect()
    };
    let (earlier, theirs) = (contents(before), contents(target));
    let is_lacking = |item: &&SharedItem| {
        let Fingerprint { key, content } = item.fingerprint.unwrap_or_default();
        earlier.get(&key) == Some(&content)
            && match item.kind.as_str() {
                CONFIG_ENTRY => theirs.get(&key) != Some(&content),
                QUERY => copies_queries && theirs.get(&key) != Some(&content),
                // ACL replication reports outdated copies itself, but not tokens that it skips.
                _ => has_acls && !theirs.contains_key(&key),
            }
    };
    // After a move by release 0.2.0, the originals of tokens are listed as local items.
    let of_acls = now
        .local_items
        .iter()
        .filter(|item| item.kind != CONFIG_ENTRY && item.kind != QUERY);
    now.items
        .iter()
        .chain(of_acls)
        .filter(is_lacking)
        .cloned()
        .collect()
}

#[cfg(test)]
mod tests {
    use causeway_proto::acl::Token;

    use super::*;

    fn entry(name: &str, other: &str) -> SharedItem {
        of_entry(&Entry {
            kind: "k".into(),
            name: name.into(),
            other: other.into(),
            ..Entry::default()
        })
        .item
    }

    #[test]
    fn a_copy_equals_its_original() {
        let original = Token {
            accessor_id: "a".into(),
            secret_id: "secret".into(),
            modify_index: 7,
            ..Token::default()
        };
        let copy = Token {
            accessor_id: "a".into(),
            derived: vec![1],
            origin: "dc1".into(),
            ..Token::default()
        };
        let [original, copy] =
            [original, copy].map(|token| of_acl(AclItem::Token(token)).unwrap().item);
        assert_eq!(original, copy);
    }

    #[test]
    fn losses_are_additions_changes_and_deletions() {
        let target = DescribeReply {
            items: vec![
                entry("same", ""),
                entry("changed", "1"),
                entry("deleted", ""),
            ],
            local_items: vec![entry("local", "")],
            ..DescribeReply::default()
        };
        let other = DescribeReply {
            items: vec![entry("same", ""), entry("changed", "2"), entry("added", "")],
            local_items: vec![entry("stays", "")],
            ..DescribeReply::default()
        };
        let found = losses("dc3", &other, true, &target);
        let found: Vec<_> = found
            .iter()
            .map(|item| (item.name.as_str(), item.difference()))
            .collect();
        assert_eq!(
            found,
            [
                ("k/changed", Difference::Changed),
                ("k/added", Difference::Added),
                ("k/deleted", Difference::Deleted)
            ]
        );
    }

    #[test]
    fn a_handover_waits_for_all_but_the_latest_writes() {
        let token = Token {
            accessor_id: "skipped".into(),
            ..Token::default()
        };
        let query = PreparedQuery {
            id: "q".into(),
            name: "hidden".into(),
            ..PreparedQuery::default()
        };
        let listed = |items: Vec<SharedItem>| DescribeReply {
            items,
            ..DescribeReply::default()
        };
        let before = listed(vec![
            entry("same", ""),
            entry("stale", "2"),
            of_acl(AclItem::Token(token)).unwrap().item,
            of_query(&query).item,
            entry("deleted since", ""),
        ]);
        let mut now = before.clone();
        now.items.pop();
        now.items.push(entry("added since", ""));
        let target = listed(vec![entry("same", ""), entry("stale", "1")]);
        let names = |replicates: bool| -> Vec<String> {
            lacking(&before, &now, &target, replicates, replicates)
                .into_iter()
                .map(|item| item.name)
                .collect()
        };
        assert_eq!(names(true), ["k/stale", "skipped", "hidden"]);
        assert_eq!(names(false), ["k/stale"]);
    }
}
