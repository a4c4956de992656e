//! The manifest of a move: Consul's items as they were copied, with the IDs of their copies.
//!
//! The leader compares it with Consul's lists. It deletes the copies of deleted ACL items, and shows
//! every other difference in `move status`.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use causeway_proto::access::ANONYMOUS;
use causeway_proto::acl::Kind as AclKind;
use causeway_proto::consul::MANIFEST_PREFIX;
use causeway_proto::kinds::SERVICE_RESOLVER;
use causeway_proto::moving::{ConsulItem, ItemCopy, Manifest};
use prost::Message;

use super::end::End;
use super::error::ImportError;
use super::item::{Items, Kind};
use super::record::Record;
use crate::client::{escape, text};

/// Items in one key, of about 130 bytes each.
const ITEMS_PER_KEY: usize = 512;

const ACL_KINDS: [(Kind, AclKind); 5] = [
    (Kind::Policy, AclKind::Policy),
    (Kind::Role, AclKind::Role),
    (Kind::AuthMethod, AclKind::AuthMethod),
    (Kind::BindingRule, AclKind::BindingRule),
    (Kind::Token, AclKind::Token),
];

fn acl_kind(item: &ConsulItem) -> Option<Kind> {
    let found = ACL_KINDS.iter().find(|(_, kind)| *kind == item.kind());
    found.map(|(kind, _)| *kind)
}

/// The stored manifest, and the items of the next one.
pub(super) struct Update {
    stored_keys: BTreeSet<String>,
    old: Vec<ConsulItem>,
    new: Vec<ConsulItem>,
}

impl Update {
    /// Loads the stored manifest. `originals`: Consul's items, before they are adapted.
    pub(super) fn begin(
        own: &End<'_>,
        originals: &BTreeMap<Kind, Items>,
    ) -> Result<Self, ImportError> {
        let (mut stored_keys, mut old) = (BTreeSet::new(), Vec::new());
        for stored in own.list(&format!("/v1/kv/{MANIFEST_PREFIX}?recurse"))? {
            let key = text(&stored, "Key");
            let bytes = STANDARD.decode(text(&stored, "Value")).ok();
            let part = bytes.and_then(|bytes| Manifest::decode(bytes.as_slice()).ok());
            old.extend(
                part.ok_or_else(|| ImportError::DamagedRecord(key.clone()))?
                    .items,
            );
            stored_keys.insert(key);
        }

        let mut new = Vec::new();
        for (kind, items) in originals {
            let acl = ACL_KINDS.iter().find(|(own, _)| own == kind);
            // The other config entries have no effect.
            let watched = items.iter().filter(|(_, item)| {
                *kind != Kind::ConfigEntry || item.body["Kind"] == SERVICE_RESOLVER
            });
            new.extend(watched.map(|(key, item)| ConsulItem {
                kind: acl.map_or(AclKind::Unspecified, |(_, kind)| *kind).into(),
                id: match kind {
                    Kind::AuthMethod | Kind::Query => item.create_index.to_string(),
                    _ => item.id.clone(),
                },
                name: key.clone(),
                index: item.index,
                is_shared: item.is_shared(*kind),
                copy: None,
            }));
        }
        Ok(Self {
            stored_keys,
            old,
            new,
        })
    }

    /// Enters the leader's deletions in the record, where they would count as those of an operator.
    pub(super) fn note_deletions(
        &self,
        record: &mut Record,
        originals: &BTreeMap<Kind, Items>,
        existing: &BTreeMap<Kind, Items>,
    ) {
        let in_consul = BTreeSet::from_iter(self.new.iter().map(|item| (item.kind, &item.id)));
        let copied = || {
            self.old
                .iter()
                .filter_map(|item| Some((acl_kind(item)?, item, item.copy.as_ref()?)))
        };
        for (kind, item, _) in copied() {
            // A new item may take the name. A token stays in the record, so that it never returns.
            if kind != Kind::Token
                && !in_consul.contains(&(item.kind, &item.id))
                && !existing[&kind].contains_key(&item.name)
            {
                record.deleted(kind, &item.name);
            }
        }

        // Tokens and roles have lost their links to the deleted items.
        for (kind, item, copy) in copied() {
            let is_deleted_here = |(kind, key): &(Kind, String)| {
                record.get(*kind, key).is_some() && !existing[kind].contains_key(key)
            };
            if let Some(shown) = existing[&kind].get(&item.name)
                && shown.index == copy.index
                && !originals[&kind]
                    .get(&item.name)
                    .is_some_and(|original| original.references().iter().any(is_deleted_here))
            {
                record.shifted(kind, &item.name, &shown.version);
            }
        }
    }

    /// Adds the copies to the new items. Unless the copy `is_complete`, everything that has changed
    /// in Consul stays out of date.
    pub(super) fn add_copies(
        &mut self,
        record: &Record,
        existing: &BTreeMap<Kind, Items>,
        is_complete: bool,
    ) {
        let mut old = BTreeMap::from_iter(
            self.old
                .drain(..)
                .map(|item| ((item.kind, item.id.clone()), item)),
        );
        for item in &mut self.new {
            let before = old
                .remove(&(item.kind, item.id.clone()))
                .unwrap_or_default();
            if !is_complete {
                item.index = before.index;
            }
            let Some(kind) = acl_kind(item).filter(|_| item.id != ANONYMOUS) else {
                continue;
            };
            let written = record.get(kind, &item.name);
            let copy = existing[&kind].get(&item.name).map(|copy| ItemCopy {
                id: copy.id.clone(),
                index: if written.is_none_or(|written| written.destination == copy.version) {
                    copy.index
                } else {
                    0
                },
            });
            item.copy = match written {
                Some(_) => Some(copy.unwrap_or_default()),
                // The accessor ID shows that it is the same token, whoever has copied it.
                None => copy.filter(|_| kind == Kind::Token),
            };
        }

        // An item that took the name of a deleted one has taken its copy, too.
        let names = BTreeSet::from_iter(self.new.iter().map(|item| (item.kind, &item.name)));
        let has_copy = |item: &ConsulItem| {
            item.copy.is_some()
                && acl_kind(item).is_some_and(|kind| existing[&kind].contains_key(&item.name))
        };
        old.retain(|_, item| {
            (!is_complete || has_copy(item)) && !names.contains(&(item.kind, &item.name))
        });
        self.new.extend(old.into_values());
    }

    /// Replaces the stored manifest with `head` and the new items.
    pub(super) fn save(mut self, own: &End<'_>, head: Manifest) -> Result<(), ImportError> {
        let parts = self.new.chunks(ITEMS_PER_KEY).map(|items| Manifest {
            items: items.to_vec(),
            ..Manifest::default()
        });
        for (number, part) in std::iter::once(head).chain(parts).enumerate() {
            let key = format!("{MANIFEST_PREFIX}{number}");
            own.api
                .put(&format!("/v1/kv/{key}"), part.encode_to_vec())?;
            self.stored_keys.remove(&key);
        }
        for key in &self.stored_keys {
            own.api
                .request("DELETE", &format!("/v1/kv/{}", escape(key, true)), "")?
                .ok()?;
        }
        Ok(())
    }
}
