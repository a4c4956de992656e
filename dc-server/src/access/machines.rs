//! Decides which machines may join, and when their ACL tokens end. Pure.
//!
//! The records of join tokens lie among the facts of the federation, so a restore does not undo a
//! revocation. A joined machine has nothing but a local ACL token, which its accessor ID marks. That
//! token has an expiry exactly while the machine is missing from the catalog.

pub(crate) mod entrance;
pub(crate) mod revocation;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use causeway_proto::acl::item::Item as AclItem;
use causeway_proto::acl::{
    Change, Item, JoinRequest, Kind, MachineToken, NodeIdentity, Ref, ServiceIdentity, Token,
};
use causeway_proto::command::command::Command;
use causeway_proto::kv::{ApplyRequest, Verb};
use causeway_proto::machines::{self as proofs, SECRET_BYTES};
use causeway_proto::member::{Member, tag};
use causeway_proto::rejection::Reason;
use prost::Message;
use tonic::Status;

use super::names::is_plain_name;
use crate::store::SERF_CHECK;
use crate::store::machines::{LOCK_OUT, ended, stored};
pub(crate) use crate::store::machines::{PREFIX, token_of};
use crate::store::{NodeRow, State};

const DAY_MS: u64 = 86_400_000;
/// How long the ACL token of a machine that is gone stays valid.
const GRACE_MS: u64 = 7 * DAY_MS;
/// How long a machine that has joined with a pattern keeps its name, although its agent has not started.
const RESERVATION_MS: u64 = 10 * 60_000;
/// The description of a machine's ACL token has the first words until the machine has written its files.
const JOINING: &str = "which is joining with";
const JOINED: &str = "which joined with";
const LIVE_NODE: &str = "a live node";
const MAX_LIFETIME_MS: u64 = 366 * DAY_MS;
const MAX_JOIN_TOKENS: usize = 10_000;
/// The number of local ACL tokens from which no further machine joins.
const MAX_LOCAL_TOKENS: usize = 100_000;
const MAX_SERVICES: usize = 64;
const MAX_NAME_BYTES: usize = 128;
const NAME_RULE: &str =
    "use up to 128 lower-case letters, digits, \"-\" and \"_\", with a letter or digit at each end";

/// What a machine needs from the process of a server.
pub struct AgentSecrets {
    /// The domain of the federation.
    pub domain: String,
    /// The trusted CAs and their revocation lists, as PEM.
    pub authorities: String,
    /// The gossip key in base64; empty: gossip is not encrypted.
    pub gossip_key: String,
    /// The lifetime of an agent's certificate.
    pub certificate_ttl: Duration,
}

/// Returns the current ones; `None`: gossip has not started yet.
pub type ReadSecrets = Box<dyn Fn() -> Option<AgentSecrets> + Send + Sync>;
/// It is set if the server issues certificates to agents.
pub(crate) type SecretsSource = Arc<OnceLock<ReadSecrets>>;

/// The stored join tokens, with those that have expired.
pub(crate) fn records(state: &State) -> impl Iterator<Item = MachineToken> + use<> {
    stored(state, "").filter(|record| !record.id.starts_with(LOCK_OUT))
}

/// The command that adds or replaces a record. From feature level 4 on, these keys accept no plain write.
fn store(state: &State, record: &MachineToken) -> Command {
    let key = format!("{PREFIX}{}", record.id);
    let old = state.federation_get(&key).0;
    Command::Kv(ApplyRequest {
        verb: Verb::Cas.into(),
        index: old.map_or(0, |old| old.modify_index),
        key,
        value: record.encode_to_vec(),
        ..ApplyRequest::default()
    })
}

/// The join token with this ID, unless it has expired.
pub(crate) fn record(state: &State, id: &str, now_ms: u64) -> Option<MachineToken> {
    let entry = state.federation_get(&format!("{PREFIX}{id}")).0?;
    MachineToken::decode(entry.value.as_slice())
        .ok()
        .filter(|record| now_ms < record.expires_ms && !id.starts_with(LOCK_OUT))
}

/// Checks a new join token, and returns the command that stores it.
pub(crate) fn create(state: &State, record: &MachineToken) -> Result<Command, Status> {
    let refuse = |text: String| Err(Reason::Invalid.status(text));
    if !is_plain_name(&record.node.replacen('*', "a", 1), MAX_NAME_BYTES) {
        return refuse(format!(
            "{:?} is no name for a node: {NAME_RULE}. A pattern has one \"*\"",
            record.node
        ));
    }
    if let Some(name) = record
        .services
        .iter()
        .find(|name| !is_plain_name(name, MAX_NAME_BYTES))
    {
        return refuse(format!("{name:?} is no name for a service: {NAME_RULE}"));
    }
    if record.services.len() > MAX_SERVICES {
        return refuse(format!(
            "a join token names at most {MAX_SERVICES} services"
        ));
    }
    if !(1..=MAX_LIFETIME_MS).contains(&record.expires_ms.saturating_sub(record.created_ms)) {
        return refuse(format!(
            "a join token for machines needs a validity of at most {}h",
            MAX_LIFETIME_MS / 3_600_000
        ));
    }
    if state.federation_list(PREFIX).0.len() >= MAX_JOIN_TOKENS {
        return Err(Reason::Refused.status(format!(
            "there are {MAX_JOIN_TOKENS} join tokens for machines: revoke some, or use one with a \
             pattern"
        )));
    }
    Ok(store(state, record))
}

/// The command that deletes a join token; `None`: there is none with this ID.
pub(crate) fn revoke(state: &State, id: &str) -> Option<Command> {
    let entry = state.federation_get(&format!("{PREFIX}{id}")).0?;
    Some(Command::Kv(ApplyRequest {
        verb: Verb::DeleteCas.into(),
        key: entry.key.clone(),
        index: entry.modify_index,
        ..ApplyRequest::default()
    }))
}

/// The names and ACL tokens of all joined machines.
pub(crate) fn joined(state: &State) -> impl Iterator<Item = (&str, &Arc<Token>)> {
    state
        .acl_tokens()
        .filter(|token| token.local)
        .filter_map(|token| {
            let mut nodes = token
                .node_identities
                .iter()
                .map(|identity| identity.node_name.as_str());
            Some((
                nodes.find(|node| {
                    proofs::acl_accessor(state.datacenter(), node) == token.accessor_id
                })?,
                token,
            ))
        })
}

fn deletion(token: &Token) -> Ref {
    Ref {
        kind: Kind::Token.into(),
        id: token.accessor_id.clone(),
    }
}

fn item(token: Token) -> Item {
    Item {
        item: Some(AclItem::Token(token)),
    }
}

fn has_failed(node: &NodeRow) -> bool {
    node.checks()
        .any(|check| check.id == SERF_CHECK && check.status == "critical")
}

/// Why a new machine cannot have this name.
fn obstacle(state: &State, members: &[Member], node: &str) -> Option<&'static str> {
    let named = || {
        members
            .iter()
            .filter(|member| member.name.eq_ignore_ascii_case(node))
    };
    let row = state.node(node);
    if named().any(|member| member.is_server() || member.gateway_addr().is_some())
        || row.is_some_and(|row| row.services().any(|service| service.name == "consul"))
    {
        return Some("a server or a gateway");
    }
    // An external node has no such check, and counts as live.
    let is_live = row.is_some_and(|row| !has_failed(row));
    (is_live || named().any(Member::is_alive)).then_some(LIVE_NODE)
}

/// The ID of the join token with which a machine has joined.
fn origin(token: &Token) -> &str {
    token.description.rsplit(' ').next().unwrap_or_default()
}

/// The description of a token whose machine is known to have its key.
fn confirmed(token: &Token) -> String {
    token.description.replacen(JOINING, JOINED, 1)
}

/// Whether a machine has just written the files for this token, and its agent is still to start.
fn is_reserved(state: &State, node: &str, token: &Token, now_ms: u64) -> bool {
    let created_ms = token.create_time_ns / 1_000_000;
    let has_run = match state.node(node) {
        // An older failure is that of a machine which had the name before.
        Some(row) => row
            .checks()
            .any(|check| check.id == SERF_CHECK && check.status_time_ms > created_ms),
        None => token.expiration_time_ms != created_ms + GRACE_MS,
    };
    !has_run && now_ms < created_ms + RESERVATION_MS && !token.description.contains(JOINING)
}

/// The outcome of a join.
#[derive(Debug)]
pub(crate) struct Admission {
    /// The machine's ACL token afterwards.
    pub(crate) token: Token,
    pub(crate) added_services: bool,
    /// They are written in this order. A repeated request has the same effect.
    pub(crate) commands: Vec<Command>,
}

/// Admits a machine by its own key, or else by a join token.
///
/// The machine returns with its key once its files are written. Only that uses up a token for one name, or
/// reserves the name against others of a pattern. Until then, each attempt replaces the ACL token of the
/// one before.
pub(crate) fn join(
    state: &State,
    members: &[Member],
    request: &JoinRequest,
    now_ms: u64,
) -> Result<Admission, Status> {
    let node = &request.node;
    if !is_plain_name(node, MAX_NAME_BYTES) {
        return Err(Reason::Invalid.status(format!(
            "the name of this machine does not fit into an ACL token: {NAME_RULE}, and pass it \
             with -node"
        )));
    }
    let deny = |text: String| Err(Reason::Denied.status(text));
    let secret = &request.token_secret;
    let record = record(state, &proofs::token_id(secret), now_ms)
        .filter(|record| record.hash == proofs::token_hash(secret));
    let grant = record
        .as_ref()
        .filter(|record| proofs::admits(&record.node, node));
    let earlier = token_of(state, node);
    let holder = state.acl_by_secret(&proofs::acl_secret(&request.machine_key));
    let own = earlier
        .filter(|token| holder.is_some_and(|holder| holder.accessor_id == token.accessor_id))
        .filter(|token| !ended(state)(token));

    let mut change = Change::default();
    let mut token = match (own, &record) {
        (Some(own), _) => Token {
            description: confirmed(own),
            ..Token::clone(own)
        },
        (None, None) => {
            return deny(
                "the join token was used or revoked, or has expired: create another one".to_owned(),
            );
        }
        (None, Some(record)) if grant.is_none() => {
            return deny(format!(
                "the join token is for {:?}, and this machine is {node:?}: pass -node, or use \
                 another token",
                record.node
            ));
        }
        (None, Some(record))
            if proofs::is_pattern(&record.node) && revocation::is_locked_out(state, node) =>
        {
            return deny(format!(
                "{node} is locked out. If the machine has been rebuilt, run `causeway federation \
                 token create -node {node} -readmit` on a server"
            ));
        }
        (None, Some(_)) if request.new_machine_key.len() != SECRET_BYTES => {
            return deny(format!(
                "another machine has just joined as {node:?}: give each machine a name of its own"
            ));
        }
        (None, Some(record)) => {
            let mark = proofs::mark(&request.machine_key);
            let is_itself = members.iter().any(|member| {
                member.name == *node && member.is_alive() && member.tag(tag::MACHINE) == mark
            });
            if let Some(holder) = obstacle(state, members, node)
                && (!is_itself || holder != LIVE_NODE)
            {
                return deny(format!(
                    "{node:?} is the name of {holder}: pass another one with -node, or stop that \
                     node's agent first, also if it runs on this machine"
                ));
            }
            if !is_itself
                && proofs::is_pattern(&record.node)
                && earlier.is_some_and(|token| is_reserved(state, node, token, now_ms))
            {
                return deny(format!(
                    "another machine has just joined as {node:?}: give each machine a name of its \
                     own. If that one is gone, use a join token for this name alone, or wait up \
                     to {} minutes",
                    RESERVATION_MS / 60_000
                ));
            }
            if earlier.is_none()
                && state.acl_tokens().filter(|token| token.local).count() >= MAX_LOCAL_TOKENS
            {
                return Err(Reason::Refused.status(format!(
                    "the datacenter has {MAX_LOCAL_TOKENS} local ACL tokens: delete those of \
                     machines that are gone"
                )));
            }
            change.delete.extend(earlier.map(|token| deletion(token)));
            Token {
                accessor_id: proofs::acl_accessor(state.datacenter(), node),
                secret_id: proofs::acl_secret(&request.new_machine_key),
                description: format!("Machine {node}, {JOINING} the token {}", record.id),
                node_identities: vec![NodeIdentity {
                    node_name: node.clone(),
                    datacenter: state.datacenter().to_owned(),
                }],
                local: true,
                create_time_ns: now_ms * 1_000_000,
                expiration_time_ms: now_ms + GRACE_MS,
                ..Token::default()
            }
        }
    };

    let before = token.service_identities.len();
    for name in grant.iter().flat_map(|record| &record.services) {
        if !token
            .service_identities
            .iter()
            .any(|identity| identity.service_name == *name)
        {
            token.service_identities.push(ServiceIdentity {
                service_name: name.clone(),
                datacenters: Vec::new(),
            });
        }
    }
    let added_services = own.is_some() && token.service_identities.len() > before;
    let mut commands = Vec::new();
    if own.is_none_or(|own| **own != token) {
        change.set.push(item(token.clone()));
        commands.push(Command::Acl(change));
    }
    let used = grant.filter(|record| own.is_some() && !proofs::is_pattern(&record.node));
    commands.extend(used.and_then(|record| revoke(state, &record.id)));
    Ok(Admission {
        token,
        added_services,
        commands,
    })
}

/// The commands that start and stop the expiry of machines' ACL tokens, delete those that have outlived a
/// lock-out because it was interrupted or an earlier release has restored them, and delete spent join tokens.
pub(crate) fn upkeep(state: &State, now_ms: u64) -> Vec<Command> {
    const MAX_TOKENS_PER_CHANGE: usize = 256;

    let is_ended = ended(state);
    let (revived, others): (Vec<_>, Vec<_>) = joined(state).partition(|(_, token)| is_ended(token));
    let expiries = others.into_iter().filter_map(|(node, token)| {
        let row = state.node(node);
        let expiration_time_ms = match (row, token.expiration_time_ms) {
            (None, 0) => now_ms + GRACE_MS,
            (Some(_), end) if end > now_ms => 0,
            (_, end) => end,
        };
        // The command of release 0.6.0 does not return with the key after a join with a pattern.
        let confirms =
            token.description.contains(JOINING) && row.is_some_and(|row| !has_failed(row));
        if !confirms && expiration_time_ms == token.expiration_time_ms {
            return None;
        }
        let mut token = Token::clone(token);
        token.expiration_time_ms = expiration_time_ms;
        if confirms {
            token.description = confirmed(&token);
        }
        Some(item(token))
    });
    let set = Vec::from_iter(expiries.take(MAX_TOKENS_PER_CHANGE));
    let revived = revived.iter().take(MAX_TOKENS_PER_CHANGE);
    let delete = Vec::from_iter(revived.map(|(_, token)| deletion(token)));
    let mut commands = Vec::new();
    if !set.is_empty() || !delete.is_empty() {
        commands.push(Command::Acl(Change {
            set,
            delete,
            ..Change::default()
        }));
    }

    // A machine that has started has used its token, even if it never said so.
    let has_started = |record: &MachineToken| {
        state.node(&record.node).is_some_and(|row| !has_failed(row))
            && token_of(state, &record.node).is_some_and(|token| origin(token) == record.id)
    };
    let spent =
        stored(state, "").filter(|record| record.expires_ms <= now_ms || has_started(record));
    commands.extend(spent.filter_map(|record| revoke(state, &record.id)));
    commands
}

#[cfg(test)]
mod tests;
