//! Orders the writes of ACL replication so that the store accepts each of them. Pure.
//!
//! Names of policies and roles, and secrets of tokens, are unique after every single write. The
//! primary datacenter may have passed them from one item to another in any number of steps, of
//! which a secondary one only sees the result.

use std::collections::{BTreeMap, BTreeSet};

use causeway_proto::access::DerivedToken;
use causeway_proto::acl::item::Item as AclItem;
use causeway_proto::acl::{Change, Item, Kind, Ref, Token};

use crate::feature;
use crate::store::{State, acl_reference};

/// Maximum number of items that an error message names.
const MAX_ITEMS_IN_ERROR: usize = 5;

/// The writes that make the copies equal to the primary's items.
#[derive(Debug, Default)]
pub struct CopyPlan {
    delete: Vec<Ref>,
    /// Written first: items whose present name another one needs, with their new content and a
    /// temporary name. Deleting them instead would suspend their rules, including those that deny.
    renamed: Vec<Item>,
    set: Vec<Item>,
    /// Descriptions of the tokens that are not copied, since a local token has their accessor ID or
    /// their secret.
    conflicts: Vec<String>,
}

impl CopyPlan {
    /// Orders the result of [`super::copies::changes`] for this state.
    pub fn new(state: &State, delete: Vec<Ref>, changed: Vec<Item>) -> Self {
        let mut plan = Self {
            delete,
            ..Self::default()
        };
        let mut in_the_way = BTreeSet::new();
        for item in changed {
            if let Some(AclItem::Token(token)) = &item.item
                && let Some(local) = conflicting_local_token(state, token)
            {
                plan.conflicts
                    .push(format!("token {} (local token {local})", token.accessor_id));
                // An earlier copy with another secret must not stay valid.
                if state
                    .acl_token(&token.accessor_id)
                    .is_some_and(|old| !old.local)
                {
                    plan.delete.push(acl_reference(&item));
                }
                continue;
            }
            in_the_way.extend(holder(state, &item).filter(|holder| *holder != key(&item)));
            plan.set.push(item);
        }

        // Holders that are not among the changed items are deleted anyway.
        let changed: BTreeMap<_, _> = plan.set.iter().map(|item| (key(item), item)).collect();
        for item in in_the_way
            .iter()
            .filter_map(|holder| changed.get(holder).copied())
        {
            let mut renamed = item.clone();
            match &mut renamed.item {
                Some(AclItem::Policy(policy)) => policy.name = temporary_name(&policy.id),
                Some(AclItem::Role(role)) => role.name = temporary_name(&role.id),
                _ => {
                    plan.delete.push(acl_reference(item));
                    continue;
                }
            }
            plan.renamed.push(renamed);
        }

        // The log may refuse these until its feature level is raised, which must not hold up the
        // others.
        plan.set.sort_by_key(feature::needs_feature_level_3);
        plan
    }

    /// Number of items to write or delete.
    pub fn len(&self) -> usize {
        self.delete.len() + self.set.len()
    }

    /// Whether there is nothing to write or delete.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The log entries, with at most `size` items each. The deletions are part of the first one, so
    /// that a plan of that size is atomic.
    pub fn batches(&self, size: usize) -> Vec<Change> {
        let items: Vec<&Item> = self.renamed.iter().chain(&self.set).collect();
        let mut batches: Vec<Change> = items
            .chunks(size)
            .map(|items| copied(Vec::new(), items.iter().copied().cloned().collect()))
            .collect();
        match batches.first_mut() {
            Some(first) => first.delete.clone_from(&self.delete),
            None if self.delete.is_empty() => {}
            None => batches.push(copied(self.delete.clone(), Vec::new())),
        }
        batches
    }

    /// One log entry for the deletions and one for each item, so that an item that is refused holds
    /// up no other.
    pub fn single_writes(&self) -> Vec<Change> {
        let deletions = (!self.delete.is_empty()).then(|| copied(self.delete.clone(), Vec::new()));
        let items = self
            .renamed
            .iter()
            .chain(&self.set)
            .map(|item| copied(Vec::new(), vec![item.clone()]));
        deletions.into_iter().chain(items).collect()
    }

    /// Names the items that are still to be written or deleted.
    pub fn describe_writes(&self) -> String {
        let deleted = self
            .delete
            .iter()
            .map(|target| format!("the deletion of {} {}", noun(target.kind()), target.id));
        let written = self.set.iter().map(|item| match &item.item {
            Some(AclItem::Policy(policy)) => format!("policy {:?}", policy.name),
            Some(AclItem::Role(role)) => format!("role {:?}", role.name),
            _ => format!("token {}", acl_reference(item).id),
        });
        list(&deleted.chain(written).collect::<Vec<_>>())
    }

    /// Names the tokens that conflict with local ones; `None`: there are none.
    pub fn describe_conflicts(&self) -> Option<String> {
        (!self.conflicts.is_empty()).then(|| list(&self.conflicts))
    }
}

fn copied(delete: Vec<Ref>, set: Vec<Item>) -> Change {
    Change {
        delete,
        set,
        copied: true,
        ..Change::default()
    }
}

fn key(item: &Item) -> (Kind, String) {
    let target = acl_reference(item);
    (target.kind(), target.id)
}

/// A name that no other item has: valid ones contain no spaces.
fn temporary_name(id: &str) -> String {
    format!("{id} (being renamed)")
}

/// The item that has the name or the secret of this one now, which may be itself.
fn holder(state: &State, item: &Item) -> Option<(Kind, String)> {
    let named = |kind, name: &str| state.acl(kind, "", name).0.as_ref().map(key);
    match item.item.as_ref()? {
        AclItem::Policy(policy) => named(Kind::Policy, &policy.name),
        AclItem::Role(role) => named(Kind::Role, &role.name),
        AclItem::Token(token) => {
            with_same_secret(state, token).map(|other| (Kind::Token, other.accessor_id.clone()))
        }
        AclItem::AuthMethod(_) | AclItem::BindingRule(_) => None,
    }
}

fn with_same_secret<'a>(state: &'a State, token: &Token) -> Option<&'a Token> {
    let found = match token.secret_id.as_str() {
        "" => state.acl_by_derived(&DerivedToken::from_bytes(&token.derived)?),
        secret => state.acl_by_secret(secret),
    };
    found.map(|token| &**token)
}

/// The accessor ID of a local token that has this token's accessor ID or secret. It exists nowhere
/// else, so it is never overwritten.
fn conflicting_local_token<'a>(state: &'a State, token: &Token) -> Option<&'a str> {
    let same_accessor = state.acl_token(&token.accessor_id).map(|token| &**token);
    let mut others = same_accessor
        .into_iter()
        .chain(with_same_secret(state, token));
    others
        .find(|other| other.local)
        .map(|local| local.accessor_id.as_str())
}

fn noun(kind: Kind) -> &'static str {
    match kind {
        Kind::Policy => "policy",
        Kind::Role => "role",
        _ => "token",
    }
}

fn list(items: &[String]) -> String {
    let (named, others) = items.split_at(items.len().min(MAX_ITEMS_IN_ERROR));
    match others.len() {
        0 => named.join(", "),
        count => format!("{} and {count} more", named.join(", ")),
    }
}
