//! Merges the tokens, policies and roles of a snapshot with the current ones. Pure.

use std::sync::Arc;

use causeway_proto::access::GLOBAL_MANAGEMENT_ID;
use causeway_proto::acl::item::Item as AclItem;
use causeway_proto::acl::{Item, Link, Policy, Role, Token};
use causeway_util::uuid::v4_from_bits;

use crate::store::acl::{self, reference};
use crate::store::credentials::{ConfiguredSecret, FIRST_TOKEN, hash};
use crate::store::state::{State, fold};

/// The treatment of [generated](State::is_generated) and configured tokens in the primary.
pub(super) struct Rules<'a> {
    /// Whether the current ones stay.
    pub(super) keeps_live: bool,
    /// Whether those of the snapshot are outdated.
    pub(super) drops_saved: bool,
    /// Whether the configuration may know of a rotation that both states have missed.
    pub(super) replaces: bool,
    /// Whether that also holds for the first token. A test cluster with a first token of its own
    /// must go on accepting that of the snapshot.
    pub(super) replaces_first: bool,
    pub(super) secrets: &'a [ConfiguredSecret],
    /// Accessor ID of the token that asks for the restore.
    pub(super) caller: &'a str,
}

/// The generated tokens of a state.
pub(super) fn generated(state: &State) -> Vec<Arc<Token>> {
    state
        .acl_tokens()
        .filter(|token| state.is_generated(token))
        .cloned()
        .collect()
}

/// The items that the primary shares, with this origin.
fn shared(state: &State, origin: &str) -> Vec<Item> {
    let with_origin = |mut item: Item| {
        origin.clone_into(match item.item.as_mut()? {
            AclItem::Token(token) if !token.local => &mut token.origin,
            AclItem::Policy(policy) => &mut policy.origin,
            AclItem::Role(role) => &mut role.origin,
            _ => return None,
        });
        Some(item)
    };
    state.acl_items().filter_map(with_origin).collect()
}

/// In a secondary datacenter, keeps the current replicas if there are any.
pub(super) fn merge_replicas(new: &mut State, live: &State, primary: &str) {
    let mut items = shared(new, primary);
    if live.acl_policy(GLOBAL_MANAGEMENT_ID).is_some() {
        for item in &items {
            new.unlink_acl(&reference(item));
        }
        items = shared(live, primary);
    }
    for item in items {
        match item.item {
            Some(AclItem::Token(token)) => insert(new, token),
            _ => new.link_acl(item),
        }
    }
}

/// In the primary, restores users' tokens and keeps those that the federation runs on.
pub(super) fn merge_originals(new: &mut State, live: &State, rules: &Rules<'_>) {
    let saved = new.clone();
    for item in shared(&saved, "") {
        match item.item {
            Some(AclItem::Token(token)) => insert(new, with_secret(token, live)),
            _ => new.link_acl(item),
        }
    }
    if rules.drops_saved {
        generated(&saved)
            .iter()
            .filter(|token| holder(live, token).is_none())
            .for_each(|token| remove(new, token));
    }
    let keep =
        |new: &mut State, token: &Token| carry(new, live, with_secret(token.clone(), &saved));
    if rules.keeps_live {
        let configured = rules
            .secrets
            .iter()
            .filter_map(|it| live.acl_by_secret(&it.secret));
        generated(live)
            .iter()
            .chain(configured)
            .for_each(|token| keep(new, token));
    }

    let own_prefix = format!("{}-", live.datacenter());
    for configured in rules.secrets {
        let is_first = configured.name == FIRST_TOKEN;
        if rules.replaces && (rules.replaces_first || !is_first) {
            apply_rotation(new, configured);
        }
        // Tokens of other datacenters that the snapshot lacks may have been deleted with them.
        if (is_first || configured.name.starts_with(&own_prefix))
            && new.is_new_secret(&configured.secret)
            && let Some(token) = live.acl_by_secret(&configured.secret)
        {
            keep(new, token);
        }
    }
    if let Some(token) = live
        .acl_token(rules.caller)
        .filter(|token| live.is_generated(token))
        && holder(new, token).is_none()
    {
        keep(new, token);
    }

    // The snapshot of a secondary has tokens but no bootstrap, which anybody could then repeat.
    let manages = |token: &Arc<Token>| {
        token
            .policies
            .iter()
            .any(|link| link.id == GLOBAL_MANAGEMENT_ID)
    };
    if new.indexes.acl_bootstrap == 0 && new.acl_tokens().any(manages) {
        new.indexes.acl_bootstrap = new.index;
    }
}

/// Gives a generated token the secret that the configuration has for it, unless that was revoked.
fn apply_rotation(new: &mut State, ConfiguredSecret { name, secret }: &ConfiguredSecret) {
    let is_new = new.is_new_secret(secret);
    let current = new.acl_by_secret(secret).cloned();
    // The leader creates a missing first token by itself, beside the one that it replaced.
    if !(is_new || (name == FIRST_TOKEN && current.is_some())) {
        return;
    }
    let is_earlier = |token: &&Arc<Token>| {
        token.description == *name && new.is_generated(token) && Some(*token) != current.as_ref()
    };
    let earlier: Vec<_> = new.acl_tokens().filter(is_earlier).cloned().collect();
    for token in &earlier {
        // Gateways that joined later have their own tokens of the same name.
        if new.was_configured(token) {
            remove(new, token);
        }
    }
    if let Some(model) = earlier.first().filter(|_| is_new) {
        let accessor_id = v4_from_bits(hash(format!("successor {secret}").as_bytes()));
        insert(
            new,
            Token {
                accessor_id,
                secret_id: secret.clone(),
                derived: Vec::new(),
                ..Token::clone(model)
            },
        );
    }
}

/// Completes a replica of a token from the same token in another state.
fn with_secret(mut token: Token, other: &State) -> Token {
    if let Some(same) = other
        .acl_token(&token.accessor_id)
        .filter(|same| token.secret_id.is_empty() && !same.secret_id.is_empty())
    {
        token.secret_id.clone_from(&same.secret_id);
        token.derived.clear();
    }
    token
}

/// Copies a current token into the restored state, with the policies and roles that it needs.
fn carry(new: &mut State, live: &State, mut token: Token) {
    carry_policies(new, live, &mut token.policies, &token.description);
    for link in &mut token.roles {
        let Some(role) = live
            .acl_role(&link.id)
            .filter(|_| new.acl_role(&link.id).is_none())
        else {
            continue;
        };
        if let Some(id) = new.acls.role_names.get(&fold(&role.name)) {
            link.id = id.to_string();
            continue;
        }
        let mut role = Role {
            origin: String::new(),
            ..Role::clone(role)
        };
        carry_policies(new, live, &mut role.policies, "");
        new.link_acl(acl::role(role));
    }
    token.origin.clear();
    insert(new, token);
}

/// The policy with the name `own` belongs to its token, and keeps its current rules. The others are
/// users' data, and are copied only if the snapshot has no such policy.
fn carry_policies(new: &mut State, live: &State, links: &mut [Link], own: &str) {
    for link in links {
        let Some(policy) = live.acl_policy(&link.id) else {
            continue;
        };
        let is_own = policy.name == own;
        if let Some(id) = new.acls.policy_names.get(&fold(&policy.name))
            && (is_own || new.acl_policy(&link.id).is_none())
        {
            link.id = id.to_string();
        }
        if is_own || new.acl_policy(&link.id).is_none() {
            new.link_acl(acl::policy(Policy {
                id: link.id.clone(),
                origin: String::new(),
                ..Policy::clone(policy)
            }));
        }
    }
}

/// The token of a state that has the same secret.
pub(super) fn holder(state: &State, token: &Token) -> Option<Arc<Token>> {
    state.acl_by_derived(&state.acls.key(token)?).cloned()
}

fn insert(new: &mut State, token: Token) {
    if let Some(other) = holder(new, &token) {
        remove(new, &other);
    }
    new.link_acl(acl::token(token));
}

fn remove(new: &mut State, token: &Token) {
    new.unlink_acl(&reference(&acl::token(token.clone())));
}
