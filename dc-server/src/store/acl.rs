//! Tokens, policies, roles, auth methods and binding rules. Their content was validated before;
//! here only conflicts with other items are refused.
//!
//! Secrets are never compared. A token is looked up by the key derived from its secret for this
//! datacenter. So response times reveal nothing about a secret, and the same index finds tokens
//! that another datacenter derived, or that were copied here without their secrets.

use std::sync::Arc;

use causeway_proto::access::{DerivedToken, GLOBAL_READ_ONLY_ID};
use causeway_proto::acl::item::Item as AclItem;
use causeway_proto::acl::{
    AuthMethod, BindingRule, Bootstrap, Change, Item, Kind, Link, Policy, PrimaryRecord, Ref, Role,
    Token,
};
use causeway_proto::journal::change::Change as JournalChange;
use causeway_proto::journal::{Action, ItemChange};
use imbl::OrdMap;

use super::journal::shorten;
use super::state::{Acls, Name, Refusal, State, Writer, fold};

/// Whether two items have the same content, regardless of their indexes.
pub(crate) fn same(a: &Item, b: &Item) -> bool {
    content(a) == content(b)
}

/// A copy of an item without its indexes, and without the names in its links.
fn content(item: &Item) -> Item {
    let mut item = item.clone();
    match &mut item.item {
        Some(AclItem::Token(token)) => {
            token.create_index = 0;
            token.modify_index = 0;
            for link in token.policies.iter_mut().chain(&mut token.roles) {
                link.name.clear();
            }
        }
        Some(AclItem::Policy(policy)) => {
            policy.create_index = 0;
            policy.modify_index = 0;
        }
        Some(AclItem::Role(role)) => {
            role.create_index = 0;
            role.modify_index = 0;
            for link in &mut role.policies {
                link.name.clear();
            }
        }
        Some(AclItem::AuthMethod(method)) => {
            method.create_index = 0;
            method.modify_index = 0;
        }
        Some(AclItem::BindingRule(rule)) => {
            rule.create_index = 0;
            rule.modify_index = 0;
        }
        None => {}
    }
    item
}

/// The reference by which an item is named, here and in refusals.
pub(crate) fn reference(item: &Item) -> Ref {
    let (kind, id) = match &item.item {
        Some(AclItem::Token(token)) => (Kind::Token, token.accessor_id.as_str()),
        Some(AclItem::Policy(policy)) => (Kind::Policy, policy.id.as_str()),
        Some(AclItem::Role(role)) => (Kind::Role, role.id.as_str()),
        Some(AclItem::AuthMethod(method)) => (Kind::AuthMethod, method.name.as_str()),
        Some(AclItem::BindingRule(rule)) => (Kind::BindingRule, rule.id.as_str()),
        None => (Kind::Unspecified, ""),
    };
    Ref {
        kind: kind.into(),
        id: id.to_owned(),
    }
}

/// Names an item for the journal and the audit log.
pub(crate) fn change_of(action: Action, item: &Item) -> ItemChange {
    let (kind, id, name): (&str, &str, &str) = match &item.item {
        Some(AclItem::Token(token)) => ("token", &token.accessor_id, &token.name),
        Some(AclItem::Policy(policy)) => ("policy", &policy.id, &policy.name),
        Some(AclItem::Role(role)) => ("role", &role.id, &role.name),
        Some(AclItem::AuthMethod(method)) => ("auth-method", "", &method.name),
        Some(AclItem::BindingRule(rule)) => ("binding-rule", &rule.id, ""),
        None => ("", "", ""),
    };
    ItemChange {
        action: action.into(),
        r#type: kind.to_owned(),
        id: id.to_owned(),
        name: shorten(name),
    }
}

pub(super) fn token(token: Token) -> Item {
    Item {
        item: Some(AclItem::Token(token)),
    }
}
pub(super) fn policy(policy: Policy) -> Item {
    Item {
        item: Some(AclItem::Policy(policy)),
    }
}
pub(super) fn role(role: Role) -> Item {
    Item {
        item: Some(AclItem::Role(role)),
    }
}
fn method(method: AuthMethod) -> Item {
    Item {
        item: Some(AclItem::AuthMethod(method)),
    }
}
fn rule(rule: BindingRule) -> Item {
    Item {
        item: Some(AclItem::BindingRule(rule)),
    }
}

impl Acls {
    /// The lookup key of a token: derived from its secret, or copied with it. `None`: copied
    /// without either.
    pub(super) fn key(&self, token: &Token) -> Option<DerivedToken> {
        match token.secret_id.as_str() {
            "" => DerivedToken::from_bytes(&token.derived),
            secret => Some(DerivedToken::new(secret, &self.datacenter)),
        }
    }
}

impl State {
    /// The token with this secret, as written.
    pub fn acl_by_secret(&self, secret: &str) -> Option<&Arc<Token>> {
        self.acl_by_derived(&DerivedToken::new(secret, &self.acls.datacenter))
    }

    /// The token with this derived key, as written.
    pub fn acl_by_derived(&self, derived: &DerivedToken) -> Option<&Arc<Token>> {
        self.acls.tokens.get(self.acls.derived.get(derived)?)
    }

    /// A token by accessor ID, as written.
    pub fn acl_token(&self, accessor: &str) -> Option<&Arc<Token>> {
        self.acls.tokens.get(accessor)
    }

    /// All tokens, as written.
    pub fn acl_tokens(&self) -> impl Iterator<Item = &Arc<Token>> {
        self.acls.tokens.values()
    }

    /// All policies, as written.
    pub fn acl_policies(&self) -> impl Iterator<Item = &Arc<Policy>> {
        self.acls.policies.values()
    }

    /// A policy by ID, as written.
    pub fn acl_policy(&self, id: &str) -> Option<&Arc<Policy>> {
        self.acls.policies.get(id)
    }

    /// A role by ID, as written.
    pub fn acl_role(&self, id: &str) -> Option<&Arc<Role>> {
        self.acls.roles.get(id)
    }

    /// An auth method by name, case-insensitive.
    pub fn acl_method(&self, name: &str) -> Option<&Arc<AuthMethod>> {
        self.acls.methods.get(&fold(name))
    }

    /// The binding rules of an auth method, by ID.
    pub fn acl_rules_of(&self, method: &str) -> Vec<Arc<BindingRule>> {
        let is_of_method = |rule: &&Arc<BindingRule>| fold(&rule.auth_method) == fold(method);
        self.acls
            .rules
            .values()
            .filter(is_of_method)
            .cloned()
            .collect()
    }

    /// Links for display: with current names, without deleted items.
    fn policy_links(&self, links: &[Link]) -> Vec<Link> {
        let named = |link: &Link| {
            self.acls
                .policies
                .get(link.id.as_str())
                .map(|p| p.name.clone())
        };
        links
            .iter()
            .filter_map(|link| {
                Some(Link {
                    name: named(link)?,
                    id: link.id.clone(),
                })
            })
            .collect()
    }

    fn shown_token(&self, it: &Token) -> Token {
        let named = |link: &Link| {
            self.acls
                .roles
                .get(link.id.as_str())
                .map(|r| r.name.clone())
        };
        let roles = it.roles.iter().filter_map(|link| {
            Some(Link {
                name: named(link)?,
                id: link.id.clone(),
            })
        });
        // The derived key is only for the index.
        Token {
            policies: self.policy_links(&it.policies),
            roles: roles.collect(),
            derived: Vec::new(),
            ..it.clone()
        }
    }

    fn shown_role(&self, it: &Role) -> Role {
        Role {
            policies: self.policy_links(&it.policies),
            ..it.clone()
        }
    }

    /// An item by ID or, if that is empty, by name (case-insensitive), and the index of its table.
    pub fn acl(&self, kind: Kind, id: &str, name: &str) -> (Option<Item>, u64) {
        let tables = &self.acls;
        let find = |names: &OrdMap<Name, Name>| match id {
            "" => names.get(&fold(name)).cloned(),
            id => Some(Name::from(id)),
        };
        let item = match kind {
            Kind::Token => tables
                .tokens
                .get(id)
                .map(|stored| token(self.shown_token(stored))),
            // Consul's name for the policy that is listed here as `global-read-only`.
            Kind::Policy
                if id.is_empty() && name.eq_ignore_ascii_case("builtin/global-read-only") =>
            {
                tables
                    .policies
                    .get(GLOBAL_READ_ONLY_ID)
                    .map(|stored| policy(Policy::clone(stored)))
            }
            Kind::Policy => find(&tables.policy_names)
                .and_then(|id| tables.policies.get(&id))
                .map(|stored| policy(Policy::clone(stored))),
            Kind::Role => find(&tables.role_names)
                .and_then(|id| tables.roles.get(&id))
                .map(|stored| role(self.shown_role(stored))),
            Kind::AuthMethod => self
                .acl_method(id)
                .map(|stored| method(AuthMethod::clone(stored))),
            Kind::BindingRule => tables
                .rules
                .get(id)
                .map(|stored| rule(BindingRule::clone(stored))),
            Kind::Unspecified => None,
        };
        (item, self.acl_index(kind))
    }

    /// All items of a kind for display, by ID.
    pub fn acls(&self, kind: Kind) -> (Vec<Item>, u64) {
        let tables = &self.acls;
        let items = match kind {
            Kind::Token => tables
                .tokens
                .values()
                .map(|stored| token(self.shown_token(stored)))
                .collect(),
            Kind::Policy => tables
                .policies
                .values()
                .map(|stored| policy(Policy::clone(stored)))
                .collect(),
            Kind::Role => tables
                .roles
                .values()
                .map(|stored| role(self.shown_role(stored)))
                .collect(),
            Kind::AuthMethod => tables
                .methods
                .values()
                .map(|stored| method(AuthMethod::clone(stored)))
                .collect(),
            Kind::BindingRule => tables
                .rules
                .values()
                .map(|stored| rule(BindingRule::clone(stored)))
                .collect(),
            Kind::Unspecified => Vec::new(),
        };
        (items, self.acl_index(kind))
    }

    /// Index of the last change to a kind; unspecified: to any kind that affects the rights of
    /// tokens.
    pub fn acl_index(&self, kind: Kind) -> u64 {
        let i = &self.indexes;
        match kind {
            Kind::Token => i.acl_tokens,
            Kind::Policy => i.acl_policies,
            Kind::Role => i.acl_roles,
            Kind::AuthMethod => i.acl_methods,
            Kind::BindingRule => i.acl_rules,
            Kind::Unspecified => i.acl_tokens.max(i.acl_policies).max(i.acl_roles),
        }
        .max(1)
    }

    /// Whether the items that apply in all datacenters are the same as at this [`State::acl_index`].
    pub fn acl_shared_unchanged_since(&self, index: u64) -> bool {
        let i = &self.indexes;
        let shared = self
            .global_tokens_index()
            .max(i.acl_policies)
            .max(i.acl_roles);
        (shared.max(1)..=self.acl_index(Kind::Unspecified)).contains(&index)
    }

    /// An index after which no global token has changed.
    fn global_tokens_index(&self) -> u64 {
        match &self.acls.local_changes {
            Some(range) if *range.end() == self.indexes.acl_tokens => *range.start(),
            _ => self.indexes.acl_tokens,
        }
    }

    /// The primary datacenter, if it was ever moved; `None`: the configured one.
    pub fn acl_primary(&self) -> Option<&Arc<PrimaryRecord>> {
        self.acls.primary.as_ref()
    }

    /// Whether a change affects items that apply in all datacenters.
    pub fn acl_is_for_all(&self, change: &Change) -> bool {
        let local = |token: &Token| token.local;
        let set = change.set.iter().any(|item| match &item.item {
            Some(AclItem::Token(token)) => !local(token),
            Some(AclItem::AuthMethod(_) | AclItem::BindingRule(_)) => false,
            _ => true,
        });
        let holds = |target: &Ref| match target.kind() {
            Kind::Token => self
                .acls
                .tokens
                .get(target.id.as_str())
                .is_some_and(|token| !local(token)),
            Kind::Policy => self.acls.policies.contains_key(target.id.as_str()),
            Kind::Role => self.acls.roles.contains_key(target.id.as_str()),
            // Each datacenter has its own.
            Kind::AuthMethod | Kind::BindingRule | Kind::Unspecified => false,
        };
        set || change.delete.iter().any(holds)
    }

    /// Index of the last bootstrap; 0: none so far.
    pub fn acl_bootstrap(&self) -> u64 {
        self.indexes.acl_bootstrap
    }

    /// Expired tokens of this datacenter.
    pub fn acl_expired(&self, has_expired: impl Fn(&Token) -> bool) -> Vec<Ref> {
        let over = |it: &&Arc<Token>| {
            it.expiration_time_ms != 0 && has_expired(it) && it.origin.is_empty()
        };
        let to_reference = |it: &Arc<Token>| Ref {
            kind: Kind::Token.into(),
            id: it.accessor_id.clone(),
        };
        self.acls
            .tokens
            .values()
            .filter(over)
            .map(to_reference)
            .collect()
    }

    /// All items as written, for snapshots and copies.
    pub(crate) fn acl_items(&self) -> impl Iterator<Item = Item> {
        let tables = &self.acls;
        let policies = tables
            .policies
            .values()
            .map(|stored| policy(Policy::clone(stored)));
        let roles = tables
            .roles
            .values()
            .map(|stored| role(Role::clone(stored)));
        let methods = tables
            .methods
            .values()
            .map(|stored| method(AuthMethod::clone(stored)));
        let rules = tables
            .rules
            .values()
            .map(|stored| rule(BindingRule::clone(stored)));
        policies.chain(roles).chain(methods).chain(rules).chain(
            tables
                .tokens
                .values()
                .map(|stored| token(Token::clone(stored))),
        )
    }

    /// Inserts or replaces an item.
    pub(super) fn link_acl(&mut self, item: Item) {
        self.unlink_acl(&reference(&item));
        let tables = &mut self.acls;
        match item.item {
            Some(AclItem::Token(token)) => {
                let id = Name::from(token.accessor_id.as_str());
                if let Some(key) = tables.key(&token) {
                    tables.derived.insert(key, id.clone());
                }
                tables.tokens.insert(id, Arc::new(token));
            }
            Some(AclItem::Policy(policy)) => {
                let id = Name::from(policy.id.as_str());
                tables.policy_names.insert(fold(&policy.name), id.clone());
                tables.policies.insert(id, Arc::new(policy));
            }
            Some(AclItem::Role(role)) => {
                let id = Name::from(role.id.as_str());
                tables.role_names.insert(fold(&role.name), id.clone());
                tables.roles.insert(id, Arc::new(role));
            }
            Some(AclItem::AuthMethod(method)) => {
                tables.methods.insert(fold(&method.name), Arc::new(method));
            }
            Some(AclItem::BindingRule(rule)) => {
                tables
                    .rules
                    .insert(Name::from(rule.id.as_str()), Arc::new(rule));
            }
            None => {}
        }
    }

    /// Removes an item, and returns whether it existed.
    pub(super) fn unlink_acl(&mut self, target: &Ref) -> bool {
        let tables = &mut self.acls;
        match target.kind() {
            Kind::Token => {
                let Some(token) = tables.tokens.remove(target.id.as_str()) else {
                    return false;
                };
                if let Some(key) = tables.key(&token) {
                    tables.derived.remove(&key);
                }
            }
            Kind::Policy => {
                let Some(policy) = tables.policies.remove(target.id.as_str()) else {
                    return false;
                };
                tables.policy_names.remove(&fold(&policy.name));
            }
            Kind::Role => {
                let Some(role) = tables.roles.remove(target.id.as_str()) else {
                    return false;
                };
                tables.role_names.remove(&fold(&role.name));
            }
            Kind::AuthMethod => return tables.methods.remove(&fold(&target.id)).is_some(),
            Kind::BindingRule => return tables.rules.remove(target.id.as_str()).is_some(),
            Kind::Unspecified => return false,
        }
        true
    }
}

fn refused<T>(text: impl Into<String>) -> Result<T, Refusal> {
    Err(Refusal::Acl(text.into()))
}

impl Writer<'_> {
    /// Applies a change completely or not at all.
    pub(super) fn acl_apply(&mut self, change: &Change) -> Result<(), Refusal> {
        if let Some(bootstrap) = &change.bootstrap {
            self.may_bootstrap(bootstrap)?;
        }
        let term = self
            .state
            .acls
            .primary
            .as_ref()
            .map_or(0, |primary_record| primary_record.term);
        if change
            .primary_record
            .as_ref()
            .is_some_and(|record| !self.state.is_superseded_by(record))
        {
            return refused(
                "the primary datacenter was moved concurrently; check /v1/acl/replication",
            );
        }
        // The new primary has copied the state before its move: a later change would be in no copy.
        if change.term != term && self.state.acl_is_for_all(change) {
            return refused("the primary datacenter was moved concurrently; retry");
        }
        let before = (
            self.state.acls.clone(),
            self.state.indexes,
            self.touched.acls,
        );
        let journal = self.state.journal.clone();
        let done = self.acl_change(change);
        if done.is_err() {
            (self.state.acls, self.state.indexes, self.touched.acls) = before;
            self.state.journal = journal;
        }
        done
    }

    fn may_bootstrap(&self, bootstrap: &Bootstrap) -> Result<(), Refusal> {
        match (self.state.indexes.acl_bootstrap, bootstrap.reset_index) {
            (0, _) => Ok(()),
            (last, 0) => refused(format!(
                "ACL bootstrap no longer allowed (reset index: {last})"
            )),
            (last, requested) if last == requested => Ok(()),
            (last, requested) => refused(format!(
                "Invalid bootstrap reset index (specified {requested}, reset index: {last})"
            )),
        }
    }

    fn acl_change(&mut self, change: &Change) -> Result<(), Refusal> {
        for target in &change.delete {
            self.acl_delete(target);
            if target.kind() == Kind::AuthMethod {
                self.acl_delete_of_method(&target.id);
            }
        }

        for item in &change.set {
            self.acl_set(item.clone(), change.copied)?;
        }
        if change.bootstrap.is_some() {
            self.state.indexes.acl_bootstrap = self.index;
        }

        if let Some(primary_record) = &change.primary_record {
            if change.taken {
                self.adopt_copies();
            }
            self.change_owner(primary_record, change);
            let mut record = primary_record.clone();
            if record.dropped.is_empty()
                && let Some(old) = self.state.acl_primary()
            {
                record.dropped.clone_from(&old.dropped);
            }
            if self
                .state
                .acl_primary()
                .is_none_or(|old| old.term != record.term)
            {
                self.record_change(JournalChange::Acl(ItemChange {
                    action: Action::Changed.into(),
                    r#type: "primary".to_owned(),
                    id: String::new(),
                    name: record.datacenter.clone(),
                }));
            }
            self.state.acls.primary = Some(Arc::new(record));
            // Wakes the datacenters that copy these tables.
            for kind in [Kind::Token, Kind::Policy, Kind::Role] {
                self.acl_touch(kind);
            }
        }
        Ok(())
    }

    fn acl_delete(&mut self, target: &Ref) {
        if let (Some(item), _) = self.state.acl(target.kind(), &target.id, "") {
            self.record_change(JournalChange::Acl(change_of(Action::Removed, &item)));
        }
        let was_local = self
            .state
            .acl_token(&target.id)
            .is_some_and(|token| token.local);
        if self.state.unlink_acl(target) {
            self.acl_touch_item(target.kind(), &target.id, was_local);
        }
    }

    /// Deletes what depends on an auth method: its binding rules, and the tokens of logins in this
    /// datacenter.
    fn acl_delete_of_method(&mut self, name: &str) {
        let name = fold(name);
        let rules = self
            .state
            .acls
            .rules
            .values()
            .filter(|rule| fold(&rule.auth_method) == name);
        let by = |token: &&Arc<Token>| token.origin.is_empty() && !token.auth_method.is_empty();
        let tokens = self
            .state
            .acls
            .tokens
            .values()
            .filter(by)
            .filter(|token| fold(&token.auth_method) == name);
        let rules = rules.map(|rule| (Kind::BindingRule, rule.id.clone()));
        let all: Vec<_> = rules
            .chain(tokens.map(|token| (Kind::Token, token.accessor_id.clone())))
            .collect();
        for (kind, id) in all {
            self.acl_delete(&Ref {
                kind: kind.into(),
                id,
            });
        }
    }

    /// Makes copied items this datacenter's own, since it becomes the primary. It needs no
    /// bootstrap then.
    fn adopt_copies(&mut self) {
        let copies: Vec<Item> = self.state.acl_items().collect();
        for mut item in copies {
            match &mut item.item {
                Some(AclItem::Token(token)) => token.origin.clear(),
                Some(AclItem::Policy(policy)) => policy.origin.clear(),
                Some(AclItem::Role(role)) => role.origin.clear(),
                // These always belong to their own datacenter.
                Some(AclItem::AuthMethod(_) | AclItem::BindingRule(_)) | None => {}
            }
            self.state.link_acl(item);
        }
        if self.state.indexes.acl_bootstrap == 0 {
            self.state.indexes.acl_bootstrap = self.index;
        }
    }

    fn acl_set(&mut self, mut item: Item, copied: bool) -> Result<(), Refusal> {
        let target = reference(&item);
        let kind = target.kind();
        let index = self.index;
        let tables = &self.state.acls;
        let known = |link: &Link| tables.policies.contains_key(link.id.as_str());
        // A copy may arrive before the items that it refers to.
        let missing = |links: &[Link]| links.iter().find(|link| !copied && !known(link)).cloned();

        match &mut item.item {
            Some(AclItem::Token(token)) => {
                let owner = tables.key(token).and_then(|key| tables.derived.get(&key));
                if owner.is_some_and(|owner| **owner != *token.accessor_id) {
                    return refused("Invalid Token: SecretID is already in use");
                }
                if let Some(link) = missing(&token.policies) {
                    return refused(format!("No such policy with ID: {}", link.id));
                }
                let gone = |link: &&Link| !copied && !tables.roles.contains_key(link.id.as_str());
                if let Some(link) = token.roles.iter().find(gone) {
                    return refused(format!("No such role with ID: {}", link.id));
                }
                let old = tables.tokens.get(token.accessor_id.as_str());
                // The auth method was deleted during this login.
                let gone = !token.auth_method.is_empty()
                    && !tables.methods.contains_key(&fold(&token.auth_method));
                if gone && old.is_none() && !copied && token.origin.is_empty() {
                    return refused(format!("auth method {:?} was deleted", token.auth_method));
                }
                (token.create_index, token.modify_index) =
                    (old.map_or(index, |old| old.create_index), index);
            }
            Some(AclItem::Policy(policy)) => {
                let owner = tables.policy_names.get(&fold(&policy.name));
                if owner.is_some_and(|owner| **owner != *policy.id) {
                    return refused(format!(
                        "Invalid Policy: A Policy with Name {:?} already exists",
                        policy.name
                    ));
                }
                let old = tables.policies.get(policy.id.as_str());
                (policy.create_index, policy.modify_index) =
                    (old.map_or(index, |old| old.create_index), index);
            }
            Some(AclItem::Role(role)) => {
                let owner = tables.role_names.get(&fold(&role.name));
                if owner.is_some_and(|owner| **owner != *role.id) {
                    return refused(format!(
                        "Invalid Role: A Role with Name {:?} already exists",
                        role.name
                    ));
                }
                if let Some(link) = missing(&role.policies) {
                    return refused(format!("No such policy with ID: {}", link.id));
                }
                let old = tables.roles.get(role.id.as_str());
                (role.create_index, role.modify_index) =
                    (old.map_or(index, |old| old.create_index), index);
            }
            Some(AclItem::AuthMethod(method)) => {
                let old = tables.methods.get(&fold(&method.name));
                (method.create_index, method.modify_index) =
                    (old.map_or(index, |old| old.create_index), index);
            }
            Some(AclItem::BindingRule(rule)) => {
                if !tables.methods.contains_key(&fold(&rule.auth_method)) {
                    return refused(format!(
                        "cannot find auth method with name {:?}",
                        rule.auth_method
                    ));
                }
                let old = tables.rules.get(rule.id.as_str());
                (rule.create_index, rule.modify_index) =
                    (old.map_or(index, |old| old.create_index), index);
            }
            None => return refused("an item is missing"),
        }

        let action = match self.state.acl(kind, &target.id, "").0 {
            Some(_) => Action::Changed,
            None => Action::Added,
        };
        self.record_change(JournalChange::Acl(change_of(action, &item)));
        let is_local = matches!(&item.item, Some(AclItem::Token(token)) if token.local)
            && self.state.acl_token(&target.id).is_none_or(|old| old.local);
        self.state.link_acl(item);
        self.acl_touch_item(kind, &target.id, is_local);
        Ok(())
    }

    /// Tokens come and go with every login, so a change of one wakes only its own watchers.
    fn acl_touch_item(&mut self, kind: Kind, id: &str, is_local: bool) {
        if kind != Kind::Token {
            return self.acl_touch(kind);
        }
        self.state.acls.local_changes =
            is_local.then(|| self.state.global_tokens_index()..=self.index);
        self.state.indexes.acl_tokens = self.index;
        self.touched.tokens.insert(id.into());
    }

    fn acl_touch(&mut self, kind: Kind) {
        let i = &mut self.state.indexes;
        match kind {
            Kind::Token => i.acl_tokens = self.index,
            Kind::Policy => i.acl_policies = self.index,
            Kind::Role => i.acl_roles = self.index,
            Kind::AuthMethod => i.acl_methods = self.index,
            Kind::BindingRule => i.acl_rules = self.index,
            Kind::Unspecified => {}
        }
        self.touched.acls = true;
    }
}

#[cfg(test)]
mod tests {
    use causeway_proto::command::{Command, command};

    use super::super::Store;
    use super::*;

    fn a_token(accessor: &str, secret: &str, policies: &[&str]) -> Item {
        let policies = policies
            .iter()
            .map(|id| Link {
                id: (*id).into(),
                ..Link::default()
            })
            .collect();
        token(Token {
            accessor_id: accessor.into(),
            secret_id: secret.into(),
            policies,
            ..Token::default()
        })
    }

    fn a_policy(id: &str, name: &str) -> Item {
        policy(Policy {
            id: id.into(),
            name: name.into(),
            ..Policy::default()
        })
    }

    fn apply(store: &Store, index: u64, change: Change) -> String {
        store
            .apply(
                index,
                &Command {
                    call: None,
                    command: Some(command::Command::Acl(change)),
                },
            )
            .outcome
            .error
    }

    fn set(store: &Store, index: u64, items: &[Item]) -> String {
        apply(
            store,
            index,
            Change {
                set: items.to_vec(),
                ..Change::default()
            },
        )
    }

    fn delete(store: &Store, index: u64, kind: Kind, id: &str) -> String {
        let target = Ref {
            kind: kind.into(),
            id: id.into(),
        };
        apply(
            store,
            index,
            Change {
                delete: vec![target],
                ..Change::default()
            },
        )
    }

    #[test]
    fn a_token_is_found_by_its_secret_alone() {
        let store = Store::new();
        assert_eq!(
            set(
                &store,
                5,
                &[a_policy("p1", "One"), a_token("a1", "s1", &["p1"])]
            ),
            ""
        );
        let state = store.state();
        assert_eq!(state.acl_by_secret("s1").unwrap().accessor_id, "a1");
        assert!(state.acl_by_secret("a1").is_none() && state.acl_by_secret("").is_none());
        assert!(set(&store, 6, &[a_token("a2", "s1", &[])]).contains("already in use"));
        // The token gets another secret: the old one is invalid.
        assert_eq!(set(&store, 7, &[a_token("a1", "s2", &[])]), "");
        assert!(store.state().acl_by_secret("s1").is_none());
        assert_eq!(delete(&store, 8, Kind::Token, "a1"), "");
        assert!(store.state().acl_by_secret("s2").is_none());
        assert_eq!(store.state().acl_index(Kind::Token), 8);
    }

    #[test]
    fn links_show_todays_names_and_nothing_that_is_gone() {
        let store = Store::new();
        set(
            &store,
            5,
            &[
                a_policy("p1", "one"),
                a_policy("p2", "two"),
                a_token("a1", "s1", &["p1", "p2"]),
            ],
        );
        set(&store, 6, &[a_policy("p1", "uno")]);
        delete(&store, 7, Kind::Policy, "p2");
        let Some(Item {
            item: Some(AclItem::Token(token)),
        }) = store.state().acl(Kind::Token, "a1", "").0
        else {
            panic!()
        };
        assert_eq!(
            token.policies,
            [Link {
                id: "p1".into(),
                name: "uno".into()
            }]
        );
        assert!(store.state().acl(Kind::Policy, "", "UNO").0.is_some());
        assert!(store.state().acl(Kind::Policy, "", "one").0.is_none());
    }

    #[test]
    fn a_change_is_done_whole_or_not_at_all() {
        let store = Store::new();
        set(&store, 5, &[a_policy("p1", "one")]);
        let error = set(
            &store,
            6,
            &[a_policy("p2", "two"), a_token("a1", "s1", &["p9"])],
        );
        assert_eq!(error, "No such policy with ID: p9");
        assert!(
            store.state().acl_policy("p2").is_none() && store.state().acl_index(Kind::Policy) == 5
        );
        assert_eq!(
            set(&store, 7, &[a_policy("p2", "ONE")]),
            "Invalid Policy: A Policy with Name \"ONE\" already exists"
        );
    }

    #[test]
    fn a_bootstrap_is_done_once_and_again_by_its_index_only() {
        let store = Store::new();
        let bootstrap = |reset_index, n: u64| Change {
            bootstrap: Some(Bootstrap { reset_index }),
            set: vec![a_token(&format!("a{n}"), &format!("s{n}"), &[])],
            ..Change::default()
        };
        assert_eq!(apply(&store, 5, bootstrap(0, 5)), "");
        assert_eq!(
            apply(&store, 6, bootstrap(0, 6)),
            "ACL bootstrap no longer allowed (reset index: 5)"
        );
        assert_eq!(
            apply(&store, 7, bootstrap(4, 7)),
            "Invalid bootstrap reset index (specified 4, reset index: 5)"
        );
        assert!(
            store.state().acl_by_secret("s6").is_none()
                && store.state().acl_by_secret("s7").is_none()
        );
        assert_eq!(apply(&store, 8, bootstrap(5, 8)), "");
        assert_eq!(store.state().acl_bootstrap(), 8);
        assert!(
            store.state().acl_by_secret("s5").is_some()
                && store.state().acl_by_secret("s8").is_some()
        );
    }

    #[test]
    fn snapshots_hold_them() {
        let store = Store::new();
        set(
            &store,
            5,
            &[a_policy("p1", "one"), a_token("a1", "s1", &["p1"])],
        );
        let it = role(Role {
            id: "r1".into(),
            name: "role".into(),
            ..Role::default()
        });
        apply(
            &store,
            6,
            Change {
                set: vec![it],
                bootstrap: Some(Bootstrap::default()),
                ..Change::default()
            },
        );
        let mut bytes = Vec::new();
        Store::write_snapshot(&store.state(), &mut bytes).unwrap();
        let other = Store::new();
        other.restore(&mut bytes.as_slice()).unwrap();
        for kind in [Kind::Token, Kind::Policy, Kind::Role] {
            assert_eq!(other.state().acls(kind), store.state().acls(kind));
        }
        assert_eq!(other.state().acl_bootstrap(), 6);
        assert_eq!(other.state().acl_by_secret("s1").unwrap().accessor_id, "a1");
    }

    #[test]
    fn what_has_expired() {
        let store = Store::new();
        let with = |n: &str, at| match a_token(n, n, &[]).item {
            Some(AclItem::Token(it)) => token(Token {
                expiration_time_ms: at,
                ..it
            }),
            _ => unreachable!(),
        };
        set(
            &store,
            5,
            &[with("never", 0), with("soon", 100), with("late", 200)],
        );
        let expired: Vec<_> = store
            .state()
            .acl_expired(|token| token.expiration_time_ms <= 100)
            .into_iter()
            .map(|target| target.id)
            .collect();
        assert_eq!(expired, ["soon"]);
    }

    /// A change decided before the primary moved must not be written afterwards: it would be in no
    /// copy.
    #[test]
    fn a_moved_seat_ends_what_was_decided_before_it() {
        let store = Store::new();
        set(&store, 5, &[a_policy("p1", "one")]);
        let primary_record = |term, taken| Change {
            primary_record: Some(PrimaryRecord {
                term,
                datacenter: "dc2".into(),
                ..PrimaryRecord::default()
            }),
            taken,
            ..Change::default()
        };
        assert_eq!(apply(&store, 6, primary_record(1, false)), "");
        assert_eq!(
            store.state().acl_index(Kind::Unspecified),
            6,
            "whoever copies hears of it"
        );
        assert!(set(&store, 7, &[a_policy("p2", "two")]).contains("moved concurrently"));
        assert!(delete(&store, 8, Kind::Policy, "p1").contains("moved concurrently"));
        let local = token(Token {
            accessor_id: "l".into(),
            secret_id: "l".into(),
            local: true,
            ..Token::default()
        });
        assert_eq!(
            set(&store, 9, &[local]),
            "",
            "what holds here alone goes on"
        );
        let now = Change {
            set: vec![a_policy("p2", "two")],
            term: 1,
            ..Change::default()
        };
        assert_eq!(apply(&store, 10, now), "");
        assert!(apply(&store, 11, primary_record(1, false)).contains("moved concurrently; check"));
        let mut bytes = Vec::new();
        Store::write_snapshot(&store.state(), &mut bytes).unwrap();
        let other = Store::new();
        other.restore(&mut bytes.as_slice()).unwrap();
        assert_eq!(
            other
                .state()
                .acl_primary()
                .map(|primary_record| primary_record.term),
            Some(1)
        );
    }

    #[test]
    fn who_takes_the_seat_owns_what_it_copied_and_bootstraps_nothing() {
        let store = Store::new();
        let Some(AclItem::Token(it)) = a_token("a1", "s1", &[]).item else {
            unreachable!()
        };
        set(
            &store,
            5,
            &[token(Token {
                origin: "dc1".into(),
                expiration_time_ms: 9,
                ..it
            })],
        );
        assert!(
            store
                .state()
                .acl_expired(|token| token.expiration_time_ms <= 10)
                .is_empty(),
            "its owner sees to it"
        );
        let primary_record = Some(PrimaryRecord {
            term: 1,
            datacenter: "dc2".into(),
            ..PrimaryRecord::default()
        });
        assert_eq!(
            apply(
                &store,
                6,
                Change {
                    primary_record,
                    taken: true,
                    ..Change::default()
                }
            ),
            ""
        );
        assert_eq!(store.state().acl_by_secret("s1").unwrap().origin, "");
        assert_eq!(
            store
                .state()
                .acl_expired(|token| token.expiration_time_ms <= 10)
                .len(),
            1
        );
        let first = Change {
            bootstrap: Some(Bootstrap::default()),
            term: 1,
            ..Change::default()
        };
        assert!(apply(&store, 7, first).contains("no longer allowed"));
    }
}
