//! Compares Consul's ACL items, prepared queries and failover rules with the manifest of the last
//! copy. Pure.

use std::collections::{BTreeMap, BTreeSet};

use causeway_proto::acl::item::Item;
use causeway_proto::acl::{Kind, Ref};
use causeway_proto::consul::{ConsulItems, MANIFEST_PREFIX};
use causeway_proto::kv::{ApplyRequest, Verb};
use causeway_proto::moving::{ConsulItem, Manifest};
use prost::Message;

use super::some_of;
use crate::store::State;

/// The state for which a comparison holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Basis {
    manifest_index: Option<u64>,
    is_moving: bool,
}

impl Basis {
    pub(crate) fn of(state: &State) -> Self {
        let parts = state.kv_with_prefix(MANIFEST_PREFIX);
        Self {
            manifest_index: parts.map(|(_, part)| part.modify_index).max(),
            is_moving: state.is_moving(),
        }
    }
}

/// The manifest; `None`: it is missing or damaged.
pub(crate) fn manifest(state: &State) -> Option<Manifest> {
    let mut whole: Option<Manifest> = None;
    for (_, part) in state.kv_with_prefix(MANIFEST_PREFIX) {
        whole
            .get_or_insert_default()
            .merge(part.value.as_slice())
            .ok()?;
    }
    whole
}

/// The index of the last change of an item's copy; `None`: there is no copy.
fn copy_index(state: &State, item: &ConsulItem) -> Option<u64> {
    let (copy, _) = state.acl(item.kind(), &item.copy.as_ref()?.id, "");
    Some(match copy?.item? {
        Item::Token(token) => token.modify_index,
        Item::Policy(policy) => policy.modify_index,
        Item::Role(role) => role.modify_index,
        Item::AuthMethod(method) => method.modify_index,
        Item::BindingRule(rule) => rule.modify_index,
    })
}

fn names(items: &[&ConsulItem]) -> Option<String> {
    let name = |item: &&ConsulItem| {
        let kind = match item.kind() {
            Kind::Token => "token",
            Kind::Policy => "policy",
            Kind::Role => "role",
            Kind::AuthMethod => "auth method",
            Kind::BindingRule => "binding rule",
            Kind::Unspecified if item.is_shared => "config entry",
            Kind::Unspecified => "prepared query",
        };
        format!("{kind} {}", item.name)
    };
    let names: Vec<String> = items.iter().map(name).collect();
    some_of(names.iter().map(String::as_str))
}

/// The items that differ between the products.
#[derive(Default)]
pub(crate) struct Differences<'a> {
    /// Consul has deleted these ACL items, and their copies still exist.
    revoked: Vec<&'a ConsulItem>,
    /// Consul lacks these because its data is older than the copy.
    lost: Vec<&'a ConsulItem>,
    /// Consul's other changes since the copy.
    outdated: Vec<&'a ConsulItem>,
    /// The copies of these were changed or deleted here.
    edited: Vec<&'a ConsulItem>,
}

impl<'a> Differences<'a> {
    /// `listed` must have been read after `manifest`, or a new item would count as deleted.
    pub(crate) fn new(state: &State, manifest: &'a Manifest, listed: &'a ConsulItems) -> Self {
        let by_id = |items: &'a [ConsulItem]| {
            BTreeMap::from_iter(
                items
                    .iter()
                    .map(|item| ((item.kind, item.id.as_str()), item)),
            )
        };
        let is_copied = |item: &ConsulItem| !(item.is_shared && manifest.skips_shared);
        // A deletion raises the index of its list. Servers that were wiped or restored have a lower one.
        let lost = BTreeSet::from_iter(&manifest.lost);
        let is_deletion = |gone: &ConsulItem| {
            let now = listed.indexes.get(&gone.kind()).copied().unwrap_or(0);
            now > gone.index
                && !lost.contains(&gone.id)
                && manifest
                    .items
                    .iter()
                    .all(|item| item.kind != gone.kind || item.index <= now)
        };
        let mut current = by_id(&listed.items);
        let mut found = Self::default();
        for (id, item) in by_id(&manifest.items) {
            let index = copy_index(state, item);
            match (current.remove(&id), &item.copy) {
                (None, Some(_)) if index.is_none() => {}
                (None, Some(_)) if is_deletion(item) => found.revoked.push(item),
                (None, Some(_)) => found.lost.push(item),
                _ if !is_copied(item) => {}
                (None, None) => found.outdated.push(item),
                (Some(now), _) if now.index != item.index => found.outdated.push(now),
                (Some(_), Some(copy)) if index != Some(copy.index) => found.edited.push(item),
                (Some(_), _) => {}
            }
        }
        found
            .outdated
            .extend(current.into_values().filter(|item| is_copied(item)));
        found
    }

    /// The write that records which items are lost, if that has changed. Consul's next write raises
    /// its index, after which they would look deleted. The next copy removes the record.
    pub(crate) fn record_losses(&self, manifest: &Manifest) -> Option<ApplyRequest> {
        let lost = Vec::from_iter(self.lost.iter().map(|item| item.id.clone()));
        (lost != manifest.lost).then(|| ApplyRequest {
            verb: Verb::Set.into(),
            key: format!("{MANIFEST_PREFIX}lost"),
            value: Manifest {
                lost,
                ..Manifest::default()
            }
            .encode_to_vec(),
            ..ApplyRequest::default()
        })
    }

    /// The copies that must be deleted. A policy or role stays while a token or role that did not come
    /// from Consul refers to it.
    pub(crate) fn revoked(&self, state: &State, manifest: &Manifest) -> Vec<Ref> {
        if self.revoked.is_empty() {
            return Vec::new();
        }
        let from_consul = BTreeSet::from_iter(
            manifest
                .items
                .iter()
                .map(|item| item.copy.as_ref().map_or(&item.id, |copy| &copy.id)),
        );
        let links = state.acl_items().flat_map(|item| match item.item {
            Some(Item::Token(token)) if !from_consul.contains(&token.accessor_id) => {
                [token.policies, token.roles].concat()
            }
            Some(Item::Role(role)) if !from_consul.contains(&role.id) => role.policies,
            _ => Vec::new(),
        });
        let in_use = BTreeSet::from_iter(links.map(|link| link.id));

        let copy = |item: &&ConsulItem| {
            Some(Ref {
                kind: item.kind,
                id: item.copy.as_ref()?.id.clone(),
            })
        };
        self.revoked
            .iter()
            .filter_map(copy)
            .filter(|copy| !in_use.contains(&copy.id))
            .collect()
    }

    /// Returns a sentence for each kind of difference. `is_moving`: Consul still owns the items.
    pub(crate) fn warnings(&self, is_moving: bool) -> Vec<String> {
        let remedy = if is_moving {
            "repeat `causeway move start`"
        } else {
            "make the same changes in Causeway"
        };
        let mut warnings = Vec::new();
        if let Some(names) = names(&self.revoked) {
            warnings.push(format!(
                "These were deleted in Consul, and are still valid in Causeway: {names}; delete \
                 them there, too"
            ));
        }
        if let Some(names) = names(&self.lost) {
            warnings.push(format!(
                "Consul has older data than at the last copy, and lacks {names}; restore its \
                 data, or delete these in Causeway"
            ));
        }
        if let Some(names) = names(&self.outdated) {
            warnings.push(format!(
                "These have changed in Consul, so their copies are out of date: {names}; {remedy}"
            ));
        }
        if let Some(names) = names(&self.edited).filter(|_| is_moving) {
            warnings.push(format!(
                "These were changed or deleted in Causeway only: {names}; do the same in Consul, \
                 and {remedy}"
            ));
        }
        warnings
    }
}

#[cfg(test)]
mod tests {
    use causeway_proto::acl::{Change, Policy};
    use causeway_proto::command::{Command, Stamp, command};
    use causeway_proto::moving::ItemCopy;

    use super::*;
    use crate::store::{Entry, Store};

    #[test]
    fn a_lost_item_stays_lost_when_the_index_of_consul_rises() {
        let policy = Policy {
            id: "p".into(),
            name: "p".into(),
            ..Policy::default()
        };
        let set = vec![causeway_proto::acl::Item {
            item: Some(Item::Policy(policy)),
        }];
        let command = Command {
            call: None,
            command: Some(command::Command::Acl(Change {
                set,
                ..Change::default()
            })),
        };
        let store = Store::of("dc1");
        store.apply_batch_after(&[(1, Entry::Command(command, Stamp::default()))], |_| ());
        let state = store.state();
        let item = ConsulItem {
            kind: Kind::Policy.into(),
            id: "p".into(),
            index: 50,
            copy: Some(ItemCopy {
                id: "p".into(),
                index: 1,
            }),
            ..ConsulItem::default()
        };
        let mut manifest = Manifest {
            items: vec![item],
            ..Manifest::default()
        };
        let [restored, written] = [40, 60].map(|index| ConsulItems {
            items: Vec::new(),
            indexes: [(Kind::Policy, index)].into(),
        });

        assert_eq!(
            Differences::new(&state, &manifest, &written).revoked.len(),
            1
        );
        let record = Differences::new(&state, &manifest, &restored)
            .record_losses(&manifest)
            .unwrap();
        manifest.merge(record.value.as_slice()).unwrap();
        let later = Differences::new(&state, &manifest, &written);
        assert_eq!((later.revoked.len(), later.lost.len()), (0, 1));
    }
}
