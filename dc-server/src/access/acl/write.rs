//! Validates changes of access control: names, rules, links and expiry. Refusals have Consul's
//! texts. Pure.

use std::time::Duration;

use causeway_proto::access::{
    ANONYMOUS, GLOBAL_MANAGEMENT, GLOBAL_MANAGEMENT_ID, GLOBAL_READ_ONLY_ID, RuleError, Ruleset,
    Template, TemplateError,
};
use causeway_proto::acl::item::Item as AclItem;
use causeway_proto::acl::{
    AuthMethod, BindingRule, Item, Kind, Link, NodeIdentity, Policy, Role, ServiceIdentity,
    TemplatedPolicy, Token,
};
use causeway_util::clock::millis;
use causeway_util::duration;
use causeway_util::uuid::is_valid as is_uuid;

use super::InitialToken;
use crate::access::login::bind;
use crate::access::login::bind::BindError;
use crate::access::login::claims::Claims;
use crate::access::login::config::{Config, ConfigError};
use crate::access::names::{is_name, is_plain_name, is_policy_name};
use crate::store::State;

/// Why a change was refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WriteError {
    /// With Consul's text.
    #[error("{0}")]
    Refused(String),
    #[error(transparent)]
    Rules(#[from] RuleError),
    /// Invalid configuration of an auth method.
    #[error("Invalid Auth Method: {0}")]
    Method(#[from] ConfigError),
    /// Invalid binding rule.
    #[error(transparent)]
    Binding(#[from] BindError),
    /// Invalid templated policy.
    #[error(transparent)]
    Templated(#[from] TemplateError),
}

/// Shortest and longest TTL of a token (Consul's `acl_token_min_expiration_ttl` and `_max_`).
const TTL: std::ops::RangeInclusive<Duration> =
    Duration::from_secs(60)..=Duration::from_secs(86_400);
/// Longest name of a token, bytes.
const MAX_NAME_BYTES: usize = 256;
/// Prefix of the UUIDs of built-in items.
const RESERVED: &str = "00000000-0000-0000-0000-0000000000";

fn refuse<T>(text: impl Into<String>) -> Result<T, WriteError> {
    Err(WriteError::Refused(text.into()))
}

/// Generated values for a new item.
#[derive(Debug)]
pub struct ItemSeed {
    pub id: String,
    /// A token's secret.
    pub secret: String,
    /// Unix time, nanoseconds.
    pub now_ns: u64,
}

/// Validates and completes an item for the log. `again`: the write is a retry, so an item that it
/// created is no conflict.
pub fn prepare(
    state: &State,
    item: Item,
    create: bool,
    drawn: ItemSeed,
    again: bool,
) -> Result<Item, WriteError> {
    let prepared = match item.item {
        Some(AclItem::Token(token)) => {
            AclItem::Token(prepare_token(state, token, create, drawn, again)?)
        }
        Some(AclItem::Policy(policy)) => {
            AclItem::Policy(prepare_policy(state, policy, create, drawn)?)
        }
        Some(AclItem::Role(role)) => AclItem::Role(prepare_role(state, role, create, drawn)?),
        Some(AclItem::AuthMethod(method)) => AclItem::AuthMethod(prepare_method(state, method)?),
        Some(AclItem::BindingRule(rule)) => {
            AclItem::BindingRule(prepare_rule(state, rule, create, drawn)?)
        }
        None => return refuse("an item is missing"),
    };
    Ok(Item {
        item: Some(prepared),
    })
}

fn existing_item<T>(
    state: &State,
    kind: Kind,
    id: &str,
    extract: impl Fn(AclItem) -> Option<T>,
) -> Option<T> {
    state
        .acl(kind, id, "")
        .0
        .and_then(|item| item.item)
        .and_then(extract)
}

fn prepare_policy(
    state: &State,
    mut policy: Policy,
    create: bool,
    drawn: ItemSeed,
) -> Result<Policy, WriteError> {
    policy.origin.clear();
    if create {
        policy.id = drawn.id;
    } else {
        let extract = |item| {
            if let AclItem::Policy(policy) = item {
                Some(policy)
            } else {
                None
            }
        };
        if existing_item(state, Kind::Policy, &policy.id, extract).is_none() {
            return refuse(format!("cannot find policy {}", policy.id));
        }
    }

    if policy.name.is_empty() {
        return refuse("Invalid Policy: no Name is set");
    }
    if !is_policy_name(&policy.name) {
        return refuse(
            "Invalid Policy: invalid Name. Only alphanumeric characters, '-' and '_' are allowed",
        );
    }

    if let Some((name, rules)) = built_in(&policy.id) {
        if !policy.datacenters.is_empty() {
            return refuse(format!(
                "Changing the Datacenters of the builtin {name} policy is not permitted"
            ));
        }
        if policy.rules != rules {
            return refuse(format!(
                "Changing the Rules for the builtin {name} policy is not permitted"
            ));
        }
    }

    for dc in &mut policy.datacenters {
        *dc = dc.to_lowercase();
    }
    Ruleset::parse(&policy.rules)?;
    Ok(policy)
}

fn prepare_role(
    state: &State,
    mut role: Role,
    create: bool,
    drawn: ItemSeed,
) -> Result<Role, WriteError> {
    role.origin.clear();
    if create {
        role.id = drawn.id;
    } else {
        let extract = |item| {
            if let AclItem::Role(role) = item {
                Some(role)
            } else {
                None
            }
        };
        if existing_item(state, Kind::Role, &role.id, extract).is_none() {
            return refuse(format!("cannot find role {}", role.id));
        }
    }
    if role.name.is_empty() {
        return refuse("Invalid Role: no Name is set");
    }
    if !is_name(&role.name, 256) {
        return refuse(
            "Invalid Role: invalid Name. Only alphanumeric characters, '-' and '_' are allowed",
        );
    }
    links(state, Kind::Policy, &mut role.policies)?;
    identities(
        &mut role.service_identities,
        &mut role.node_identities,
        "role",
    )?;
    templated(&mut role.templated_policies)?;
    Ok(role)
}

/// Does not check whether remote keys can be fetched.
fn prepare_method(state: &State, mut method: AuthMethod) -> Result<AuthMethod, WriteError> {
    if method.name.is_empty() {
        return refuse("Invalid Auth Method: no Name is set");
    }
    if !is_name(&method.name, 128) {
        return refuse(
            "Invalid Auth Method: invalid Name. Only alphanumeric characters, '-' and '_' are \
             allowed",
        );
    }

    if let Some(old) = state.acl_method(&method.name) {
        if method.r#type.is_empty() {
            method.r#type.clone_from(&old.r#type);
        } else if method.r#type != old.r#type {
            return refuse("the Type field of an Auth Method is immutable");
        }
    }

    match method.r#type.as_str() {
        "jwt" | "kubernetes" => {}
        _ => return refuse("Invalid Auth Method: Type should be one of: [jwt kubernetes]"),
    }

    if method.max_token_ttl_ns != 0 {
        let ttl = Duration::from_nanos(method.max_token_ttl_ns.unsigned_abs());
        let sign = if method.max_token_ttl_ns < 0 { "-" } else { "" };
        let was = format!("{sign}{}", duration::format(ttl));
        if !sign.is_empty() || ttl < *TTL.start() {
            return refuse(format!(
                "MaxTokenTTL {was} cannot be less than {}",
                duration::format(*TTL.start())
            ));
        }
        if ttl > *TTL.end() {
            return refuse(format!(
                "MaxTokenTTL {was} cannot be more than {}",
                duration::format(*TTL.end())
            ));
        }
    }

    if !matches!(method.token_locality.as_str(), "" | "local" | "global") {
        return refuse("Invalid Auth Method: TokenLocality should be one of 'local' or 'global'");
    }
    let config = Config::of(&method)?;
    bind::token_name(&method, &config, &Claims::default()).map_err(|error| {
        WriteError::Refused(format!(
            "Invalid Auth Method: invalid TokenNameFormat: {error}"
        ))
    })?;
    Ok(method)
}

fn prepare_rule(
    state: &State,
    mut rule: BindingRule,
    create: bool,
    drawn: ItemSeed,
) -> Result<BindingRule, WriteError> {
    if create {
        rule.id = drawn.id;
    } else {
        if !is_uuid(&rule.id) {
            return refuse("Binding Rule ID invalid UUID");
        }
        let extract = |item| {
            if let AclItem::BindingRule(rule) = item {
                Some(rule)
            } else {
                None
            }
        };
        let Some(old) = existing_item(state, Kind::BindingRule, &rule.id, extract) else {
            return refuse(format!("cannot find binding rule {}", rule.id));
        };
        if rule.auth_method.is_empty() {
            rule.auth_method = old.auth_method;
        } else if !rule.auth_method.eq_ignore_ascii_case(&old.auth_method) {
            return refuse("the AuthMethod field of an Binding Rule is immutable");
        }
    }

    if rule.auth_method.is_empty() {
        return refuse("Invalid Binding Rule: no AuthMethod is set");
    }
    let Some(method) = state.acl_method(&rule.auth_method) else {
        return refuse(format!(
            "cannot find auth method with name {:?}",
            rule.auth_method
        ));
    };
    rule.auth_method.clone_from(&method.name);
    bind::check(&rule, &Config::of(method)?)?;
    Ok(rule)
}

/// Validates and completes a token that a login created.
pub fn prepare_login(state: &State, token: Token, drawn: ItemSeed) -> Result<Token, WriteError> {
    let auth_method = token.auth_method.clone();
    let plain = Token {
        auth_method: String::new(),
        ..token
    };
    Ok(Token {
        auth_method,
        ..prepare_token(state, plain, true, drawn, true)?
    })
}

/// Whether a new token may have the secret chosen by its creator. `again`: see [`prepare`].
pub fn may_be_secret(state: &State, secret: &str, again: bool) -> Result<(), WriteError> {
    if !is_uuid(secret) {
        return refuse("Invalid Token: SecretID is not a valid UUID");
    }
    if secret.starts_with(RESERVED) {
        return refuse(format!(
            "Invalid Token: UUIDs with the prefix {RESERVED:?} are reserved"
        ));
    }
    if state.acl_by_secret(secret).is_some() && !again {
        return refuse("Invalid Token: SecretID is already in use");
    }
    Ok(())
}

fn prepare_token(
    state: &State,
    mut token: Token,
    create: bool,
    drawn: ItemSeed,
    again: bool,
) -> Result<Token, WriteError> {
    token.origin.clear();
    token.derived.clear();
    let before = |id: &str| state.acl_token(id);
    if !token.accessor_id.is_empty() && !is_uuid(&token.accessor_id) {
        return refuse(
            "Failed acl token lookup by accessor: failed acl token lookup: index error: UUID must \
             be 36 characters",
        );
    }

    if create {
        if token.accessor_id.is_empty() {
            token.accessor_id = drawn.id;
        } else if token.accessor_id.starts_with(RESERVED) {
            return refuse(format!(
                "Invalid Token: UUIDs with the prefix {RESERVED:?} are reserved"
            ));
        } else if before(&token.accessor_id).is_some() && !again {
            return refuse("Invalid Token: AccessorID is already in use");
        }
        if token.secret_id.is_empty() {
            token.secret_id = drawn.secret;
        } else {
            may_be_secret(state, &token.secret_id, again)?;
        }
        if !token.auth_method.is_empty() {
            return refuse("AuthMethod field is disallowed outside of Login");
        }
        token.create_time_ns = drawn.now_ns;
        expiry(&mut token, drawn.now_ns / 1_000_000)?;
    } else {
        let Some(old) = before(&token.accessor_id) else {
            return refuse(format!("Cannot find token {:?}", token.accessor_id));
        };
        let provided_secret = std::mem::take(&mut token.secret_id);
        if !provided_secret.is_empty()
            && state
                .acl_by_secret(&provided_secret)
                .is_none_or(|holder| holder.accessor_id != old.accessor_id)
        {
            return refuse("Changing a tokens SecretID is not permitted");
        }
        if token.local != old.local {
            return refuse(format!("cannot toggle local mode of {}", token.accessor_id));
        }
        if token.expiration_ttl_ns != 0
            || token.expiration_time_ms != 0 && token.expiration_time_ms != old.expiration_time_ms
        {
            return refuse(format!(
                "Cannot change expiration time of {}",
                token.accessor_id
            ));
        }
        if !token.auth_method.is_empty() && token.auth_method != old.auth_method {
            return refuse(format!("Cannot change AuthMethod of {}", token.accessor_id));
        }
        token.secret_id.clone_from(&old.secret_id);
        // Copied here before this datacenter became the primary by force.
        token.derived.clone_from(&old.derived);
        token.create_time_ns = old.create_time_ns;
        token.expiration_time_ms = old.expiration_time_ms;
        token.auth_method.clone_from(&old.auth_method);
    }

    links(state, Kind::Policy, &mut token.policies)?;
    links(state, Kind::Role, &mut token.roles)?;
    identities(
        &mut token.service_identities,
        &mut token.node_identities,
        "token",
    )?;
    if let Some(identity) = token
        .service_identities
        .iter()
        .find(|i| token.local && !i.datacenters.is_empty())
    {
        return refuse(format!(
            "Service identity {:?} cannot specify a list of datacenters on a local token",
            identity.service_name
        ));
    }

    templated(&mut token.templated_policies)?;
    if let Some(templated) = token
        .templated_policies
        .iter()
        .find(|templated| token.local && !templated.datacenters.is_empty())
    {
        return refuse(format!(
            "Templated Policy {:?} cannot specify a list of datacenters on a local token",
            templated.template
        ));
    }

    if token.name.len() > MAX_NAME_BYTES {
        return refuse(format!(
            "Invalid Token: Name has more than {MAX_NAME_BYTES} bytes"
        ));
    }
    Ok(token)
}

/// Replaces template IDs by names, and removes duplicates.
fn templated(all: &mut Vec<TemplatedPolicy>) -> Result<(), WriteError> {
    for templated in all.iter_mut() {
        Template::find(&templated.template)?
            .name
            .clone_into(&mut templated.template);
        templated.policy()?;
        templated
            .datacenters
            .iter_mut()
            .for_each(|dc| *dc = dc.to_lowercase());
    }
    let mut seen = std::collections::HashSet::new();
    all.retain(|templated| {
        seen.insert((
            templated.template.clone(),
            templated.name.clone(),
            templated.datacenters.clone(),
        ))
    });
    Ok(())
}

fn expiry(token: &mut Token, now_ms: u64) -> Result<(), WriteError> {
    let ttl = Duration::from_nanos(std::mem::take(&mut token.expiration_ttl_ns));
    let left = match (ttl.is_zero(), token.expiration_time_ms) {
        (true, 0) => return Ok(()),
        (false, 1..) => {
            return refuse("Token Expiration TTL and Expiration Time cannot both be set");
        }
        (false, 0) => {
            token.expiration_time_ms = now_ms.saturating_add(millis(ttl));
            ttl
        }
        (true, at) => Duration::from_millis(at.saturating_sub(now_ms)),
    };
    if left.is_zero() {
        return refuse("ExpirationTime cannot be before CreateTime");
    }

    let was = duration::format(left);
    if left < *TTL.start() {
        let least = duration::format(*TTL.start());
        return refuse(format!(
            "ExpirationTime cannot be less than {least} in the future (was {was})"
        ));
    }
    if left > *TTL.end() {
        let max_ttl = duration::format(*TTL.end());
        return refuse(format!(
            "ExpirationTime cannot be more than {max_ttl} in the future (was {was})"
        ));
    }
    Ok(())
}

/// Resolves links by name to IDs, and removes duplicates.
fn links(state: &State, kind: Kind, links: &mut Vec<Link>) -> Result<(), WriteError> {
    let what = if kind == Kind::Role { "role" } else { "policy" };
    for link in links.iter_mut() {
        if link.id.is_empty() {
            let found = match state.acl(kind, "", &link.name).0 {
                Some(found) if !link.name.is_empty() => found,
                _ => return refuse(format!("No such ACL {what} with name {:?}", link.name)),
            };
            link.id = crate::store::acl_reference(&found).id;
        } else if link.id.len() != 36 {
            return refuse(format!(
                "Error looking up {what} for id {:?}: failed acl {what} lookup: index error: UUID \
                 must be 36 characters",
                link.id
            ));
        }
        link.name.clear();
    }
    let mut seen = std::collections::BTreeSet::new();
    links.retain(|link| seen.insert(link.id.clone()));
    Ok(())
}

fn identities(
    services: &mut [ServiceIdentity],
    nodes: &mut [NodeIdentity],
    owner_kind: &str,
) -> Result<(), WriteError> {
    for identity in services {
        if identity.service_name.is_empty() {
            return refuse(format!(
                "Service identity is missing the service name field on this {owner_kind}"
            ));
        }
        if !is_plain_name(&identity.service_name, 256) {
            return refuse(format!(
                "Service identity {:?} has an invalid name. Only alphanumeric characters, '-' and \
                 '_' are allowed",
                identity.service_name
            ));
        }
        identity
            .datacenters
            .iter_mut()
            .for_each(|dc| *dc = dc.to_lowercase());
    }

    for identity in nodes {
        if identity.node_name.is_empty() {
            return refuse(format!(
                "Node identity is missing the node name field on this {owner_kind}"
            ));
        }
        if identity.datacenter.is_empty() {
            return refuse(format!(
                "Node identity is missing the datacenter field on this {owner_kind}"
            ));
        }
        if !is_plain_name(&identity.node_name, 256) {
            return refuse(format!(
                "Node identity has an invalid name. Only lowercase alphanumeric characters, '-' \
                 and '_' are allowed on this {owner_kind}"
            ));
        }
        identity.datacenter = identity.datacenter.to_lowercase();
    }
    Ok(())
}

/// Whether an item may be deleted. `caller`: accessor ID of the caller's token.
pub fn may_delete(kind: Kind, id: &str, caller: &str) -> Result<(), WriteError> {
    match kind {
        Kind::Token if !is_uuid(id) => refuse("Accessor ID is missing or an invalid UUID"),
        Kind::Token if id == ANONYMOUS => {
            refuse("Delete operation not permitted on the anonymous token")
        }
        Kind::Token if id == caller => {
            refuse("Deletion of the request's authorization token is not permitted")
        }
        Kind::Policy if id.len() != 36 => {
            refuse("failed acl policy lookup: index error: UUID must be 36 characters")
        }
        Kind::Policy => match built_in(id) {
            Some((name, _)) => refuse(format!(
                "Delete operation not permitted on the builtin {name} policy"
            )),
            None => Ok(()),
        },
        Kind::Role if id.len() != 36 => {
            refuse("failed acl role lookup: index error: UUID must be 36 characters")
        }
        Kind::BindingRule if id.len() != 36 => {
            refuse("failed acl binding rule lookup: index error: UUID must be 36 characters")
        }
        Kind::AuthMethod if id.is_empty() => refuse("Invalid Auth Method: no Name is set"),
        Kind::Unspecified => refuse("nothing of this kind can be deleted"),
        _ => Ok(()),
    }
}

/// Whether a caller may delete its own token: one created by a login or, with `any`, any other
/// except the anonymous token, which many callers share.
pub fn may_log_out(token: &Token, any: bool) -> bool {
    !token.auth_method.is_empty() || any && token.accessor_id != ANONYMOUS
}

/// Name of the built-in policy that grants read access to everything.
pub const GLOBAL_READ_ONLY: &str = "global-read-only";

/// Name and rules of a built-in policy.
fn built_in(id: &str) -> Option<(&'static str, String)> {
    match id {
        GLOBAL_MANAGEMENT_ID => Some(("global-management", GLOBAL_MANAGEMENT.to_owned())),
        GLOBAL_READ_ONLY_ID => Some((GLOBAL_READ_ONLY, GLOBAL_MANAGEMENT.replace("write", "read"))),
        _ => None,
    }
}

fn built_in_policy(id: &str, description: &str) -> Item {
    let (name, rules) = built_in(id).unwrap_or_default();
    let id = id.to_owned();
    let name = name.to_owned();
    let description = description.to_owned();
    Item {
        item: Some(AclItem::Policy(Policy {
            id,
            name,
            description,
            rules,
            ..Policy::default()
        })),
    }
}

/// The built-in policy that grants access to everything.
pub fn global_management() -> Item {
    built_in_policy(
        GLOBAL_MANAGEMENT_ID,
        "Builtin Policy that grants unlimited access",
    )
}

/// The built-in policy that grants read access to everything.
pub fn global_read_only() -> Item {
    built_in_policy(
        GLOBAL_READ_ONLY_ID,
        "Builtin Policy that grants unlimited read access",
    )
}

fn anonymous_token(now_ns: u64) -> Token {
    Token {
        accessor_id: ANONYMOUS.to_owned(),
        secret_id: causeway_proto::access::ANONYMOUS_SECRET.to_owned(),
        description: "Anonymous Token".to_owned(),
        create_time_ns: now_ns,
        ..Token::default()
    }
}

/// The token of callers without one.
pub fn anonymous(now_ns: u64) -> Item {
    Item {
        item: Some(AclItem::Token(anonymous_token(now_ns))),
    }
}

/// A token with all permissions.
pub fn management(accessor: String, secret: String, description: &str, now_ns: u64) -> Item {
    Item {
        item: Some(AclItem::Token(Token {
            accessor_id: accessor,
            secret_id: secret,
            description: description.to_owned(),
            policies: vec![Link {
                id: GLOBAL_MANAGEMENT_ID.to_owned(),
                name: String::new(),
            }],
            create_time_ns: now_ns,
            ..Token::default()
        })),
    }
}

/// A token of the configuration and its policy, with these IDs.
pub fn initial(
    token: &InitialToken,
    policy_id: String,
    accessor: String,
    now_ns: u64,
) -> [Item; 2] {
    let link = Link {
        id: policy_id.clone(),
        name: String::new(),
    };
    let policy = Policy {
        id: policy_id,
        name: token.name.clone(),
        rules: token.rules.clone(),
        datacenters: token.datacenters.clone(),
        ..Policy::default()
    };
    let mut token = Token {
        accessor_id: accessor,
        secret_id: token.secret.0.clone(),
        description: token.name.clone(),
        create_time_ns: now_ns,
        ..Token::default()
    };
    if token.secret_id == causeway_proto::access::ANONYMOUS_SECRET {
        token = anonymous_token(now_ns);
    }
    token.policies.push(link);
    [AclItem::Policy(policy), AclItem::Token(token)].map(|item| Item { item: Some(item) })
}

#[cfg(test)]
mod tests {
    use causeway_proto::acl::Change;
    use causeway_proto::command::{Command, command};

    use super::*;
    use crate::store::Store;

    fn drawn() -> ItemSeed {
        ItemSeed {
            id: "aaaaaaaa-0000-0000-0000-000000000001".into(),
            secret: "bbbbbbbb-0000-0000-0000-000000000001".into(),
            now_ns: 1_000_000_000_000_000_000,
        }
    }

    fn store() -> Store {
        let store = Store::new();
        let policy = Policy {
            id: "11111111-1111-1111-1111-111111111111".into(),
            name: "kv".into(),
            ..Policy::default()
        };
        let token = Token {
            accessor_id: "22222222-1111-1111-1111-111111111111".into(),
            secret_id: "33333333-1111-1111-1111-111111111111".into(),
            local: true,
            ..Token::default()
        };
        let set = vec![
            Item {
                item: Some(AclItem::Policy(policy)),
            },
            Item {
                item: Some(AclItem::Token(token)),
            },
            global_management(),
            anonymous(1),
        ];
        let change = Change {
            set,
            ..Change::default()
        };
        store.apply(
            5,
            &Command {
                call: None,
                command: Some(command::Command::Acl(change)),
            },
        );
        store
    }

    fn of_token(token: Token, create: bool) -> Result<Token, String> {
        let item = Item {
            item: Some(AclItem::Token(token)),
        };
        match prepare(&store().state(), item, create, drawn(), false)
            .map_err(|e| e.to_string())?
            .item
        {
            Some(AclItem::Token(token)) => Ok(token),
            _ => Err("no token".into()),
        }
    }

    /// Compared with Consul 1.8.7.
    #[test]
    fn tokens_are_refused_in_consuls_words() {
        let link = |name: &str| {
            vec![Link {
                name: name.into(),
                ..Link::default()
            }]
        };
        let existing = "22222222-1111-1111-1111-111111111111";
        let t = Token::default;
        for (token, create, text) in [
            (
                Token {
                    policies: link("nope"),
                    ..t()
                },
                true,
                "No such ACL policy with name \"nope\"",
            ),
            (
                Token {
                    policies: link(""),
                    ..t()
                },
                true,
                "No such ACL policy with name \"\"",
            ),
            (
                Token {
                    roles: link("nope"),
                    ..t()
                },
                true,
                "No such ACL role with name \"nope\"",
            ),
            (
                Token {
                    expiration_ttl_ns: 1_000_000_000,
                    ..t()
                },
                true,
                "ExpirationTime cannot be less than 1m0s in the future (was 1s)",
            ),
            (
                Token {
                    expiration_ttl_ns: 3600,
                    ..t()
                },
                true,
                "ExpirationTime cannot be less than 1m0s in the future (was 3.6µs)",
            ),
            (
                Token {
                    expiration_ttl_ns: 172_800_000_000_000,
                    ..t()
                },
                true,
                "ExpirationTime cannot be more than 24h0m0s in the future (was 48h0m0s)",
            ),
            (
                Token {
                    expiration_ttl_ns: 3_600_000_000_000,
                    expiration_time_ms: 9,
                    ..t()
                },
                true,
                "Token Expiration TTL and Expiration Time cannot both be set",
            ),
            (
                Token {
                    accessor_id: existing.into(),
                    ..t()
                },
                true,
                "Invalid Token: AccessorID is already in use",
            ),
            (
                Token {
                    secret_id: "33333333-1111-1111-1111-111111111111".into(),
                    ..t()
                },
                true,
                "Invalid Token: SecretID is already in use",
            ),
            (
                Token {
                    secret_id: "00000000-0000-0000-0000-000000000009".into(),
                    ..t()
                },
                true,
                "Invalid Token: UUIDs with the prefix \"00000000-0000-0000-0000-0000000000\" are \
                 reserved",
            ),
            (
                Token {
                    secret_id: "nouuid".into(),
                    ..t()
                },
                true,
                "Invalid Token: SecretID is not a valid UUID",
            ),
            (
                Token {
                    accessor_id: existing.into(),
                    ..t()
                },
                false,
                "cannot toggle local mode of 22222222-1111-1111-1111-111111111111",
            ),
            (
                Token {
                    accessor_id: existing.into(),
                    local: true,
                    secret_id: "44444444-1111-1111-1111-111111111111".into(),
                    ..t()
                },
                false,
                "Changing a tokens SecretID is not permitted",
            ),
            (
                Token {
                    accessor_id: existing.into(),
                    local: true,
                    expiration_time_ms: 7,
                    ..t()
                },
                false,
                "Cannot change expiration time of 22222222-1111-1111-1111-111111111111",
            ),
            (
                Token {
                    accessor_id: existing.into(),
                    local: true,
                    auth_method: "x".into(),
                    ..t()
                },
                false,
                "Cannot change AuthMethod of 22222222-1111-1111-1111-111111111111",
            ),
            (
                Token {
                    local: true,
                    service_identities: vec![ServiceIdentity {
                        service_name: "web".into(),
                        datacenters: vec!["dc1".into()],
                    }],
                    ..t()
                },
                true,
                "Service identity \"web\" cannot specify a list of datacenters on a local token",
            ),
        ] {
            assert_eq!(
                of_token(token.clone(), create),
                Err(text.to_owned()),
                "{token:?}"
            );
        }

        let made = of_token(
            Token {
                policies: link("KV"),
                expiration_ttl_ns: 3_600_000_000_000,
                ..t()
            },
            true,
        )
        .unwrap();
        assert_eq!(
            (made.accessor_id, made.secret_id),
            (drawn().id, drawn().secret)
        );
        assert_eq!(made.policies[0].id, "11111111-1111-1111-1111-111111111111");
        assert_eq!(
            (made.expiration_time_ms, made.expiration_ttl_ns),
            (1_000_003_600_000, 0)
        );
        let updated = of_token(
            Token {
                accessor_id: existing.into(),
                local: true,
                ..t()
            },
            false,
        )
        .unwrap();
        assert_eq!(updated.secret_id, "33333333-1111-1111-1111-111111111111");
    }

    #[test]
    fn policies_and_roles_are_refused_in_consuls_words() {
        let state = store().state();
        let try_write = |item, create| {
            prepare(&state, Item { item: Some(item) }, create, drawn(), false)
                .map_err(|e| e.to_string())
        };
        let policy = |id: &str, name: &str, rules: &str| {
            AclItem::Policy(Policy {
                id: id.into(),
                name: name.into(),
                rules: rules.into(),
                ..Policy::default()
            })
        };

        for (item, create, text) in [
            (policy("", "", ""), true, "Invalid Policy: no Name is set"),
            (
                policy("", "bad name", ""),
                true,
                "Invalid Policy: invalid Name. Only alphanumeric characters, '-' and '_' are \
                 allowed",
            ),
            (
                policy("11111111-1111-1111-1111-111111111112", "z", ""),
                false,
                "cannot find policy 11111111-1111-1111-1111-111111111112",
            ),
            (
                policy(GLOBAL_MANAGEMENT_ID, "gm", ""),
                false,
                "Changing the Rules for the builtin global-management policy is not permitted",
            ),
            (
                AclItem::Role(Role::default()),
                true,
                "Invalid Role: no Name is set",
            ),
            (
                AclItem::Role(Role {
                    name: "r".into(),
                    service_identities: vec![ServiceIdentity::default()],
                    ..Role::default()
                }),
                true,
                "Service identity is missing the service name field on this role",
            ),
            (
                AclItem::Role(Role {
                    name: "r".into(),
                    service_identities: vec![ServiceIdentity {
                        service_name: "WEB!".into(),
                        datacenters: vec![],
                    }],
                    ..Role::default()
                }),
                true,
                "Service identity \"WEB!\" has an invalid name. Only alphanumeric characters, '-' \
                 and '_' are allowed",
            ),
            (
                AclItem::Role(Role {
                    name: "r".into(),
                    node_identities: vec![NodeIdentity {
                        node_name: "n1".into(),
                        ..NodeIdentity::default()
                    }],
                    ..Role::default()
                }),
                true,
                "Node identity is missing the datacenter field on this role",
            ),
        ] {
            assert_eq!(
                try_write(item.clone(), create),
                Err(text.to_owned()),
                "{item:?}"
            );
        }
        assert!(try_write(policy("", "x", "key \"\" { policy = \"reed\" }"), true).is_err());
        assert!(
            try_write(
                policy(GLOBAL_MANAGEMENT_ID, "all", GLOBAL_MANAGEMENT),
                false
            )
            .is_ok()
        );
    }

    #[test]
    fn deletions() {
        let text = |kind, id| {
            may_delete(kind, id, "22222222-1111-1111-1111-111111111111").map_err(|e| e.to_string())
        };
        assert!(
            text(Kind::Token, ANONYMOUS).is_err()
                && text(Kind::Policy, GLOBAL_MANAGEMENT_ID).is_err()
        );
        assert!(
            text(Kind::Token, "22222222-1111-1111-1111-111111111111")
                .unwrap_err()
                .contains("authorization token")
        );
        assert!(
            text(Kind::Token, "x").is_err()
                && text(Kind::Role, "x").is_err()
                && text(Kind::Unspecified, "x").is_err()
        );
        assert_eq!(
            text(Kind::Token, "22222222-1111-1111-1111-111111111112"),
            Ok(())
        );
    }

    #[test]
    fn whoever_shows_no_token_deletes_none() {
        let Some(AclItem::Token(anonymous)) = anonymous(1).item else {
            panic!("no token")
        };
        assert!(!may_log_out(&anonymous, false) && !may_log_out(&anonymous, true));
        let own = Token {
            accessor_id: "22222222-1111-1111-1111-111111111111".into(),
            ..Token::default()
        };
        assert!(!may_log_out(&own, false) && may_log_out(&own, true));
        assert!(may_log_out(
            &Token {
                auth_method: "jwt".into(),
                ..own
            },
            false
        ));
    }
}
