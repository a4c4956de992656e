//! Access control of a server: resolves tokens and checks their permissions.
//!
//! [`authorize`] has the permission of each method. [`resolver`] checks it for every call that is
//! answered here, from this process, agents, other servers and other datacenters alike. Tokens are
//! looked up in this server's own store; a secondary datacenter asks the primary about unknown
//! ones. While the primary is unreachable, tokens never seen before are refused (Consul 1.8.7
//! accepts them), and `acl.down_policy` decides about cached ones.

pub mod authorize;
pub mod clock;
pub(crate) mod confinement;
pub mod copies;
pub mod copy_plan;
pub mod credential;
pub mod outbound;
pub mod primary;
pub mod resolver;
pub mod write;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use causeway_proto::access::{Authorizer, DefaultPolicy, RuleError, Secret, Tokens, compile};
use causeway_proto::acl::{
    NodeIdentity, Policy, ResolveReply, ServiceIdentity, TemplatedPolicy, Token,
};
pub use credential::Credential;
pub use resolver::Acls;

use crate::access::login::remote_keys::Proxy;
use crate::store::State;

/// How cached tokens are treated while the primary datacenter is unreachable (`acl.down_policy`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DownPolicy {
    /// They stay valid (`extend-cache`, `async-cache`, and `allow`, which does not allow unknown
    /// tokens here).
    Extend,
    /// They are refused once their TTL has expired.
    Deny,
}

/// A token in the configuration, with its own policy (`acl.initial_tokens`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InitialToken {
    /// Name of the policy, and description of the token.
    pub name: String,
    /// Its secret.
    pub secret: Secret,
    /// Rules of the policy.
    pub rules: String,
    /// Datacenters in which the policy applies; empty: all.
    pub datacenters: Vec<String>,
}

/// The tokens of `acl.initial_tokens` in the current configuration.
pub type InitialTokens = Arc<arc_swap::ArcSwap<Vec<InitialToken>>>;

/// Settings of access control.
#[derive(Debug, Clone)]
pub struct Settings {
    /// Policy if no rule matches.
    pub default: DefaultPolicy,
    /// How cached tokens are treated while the primary is unreachable.
    pub down: DownPolicy,
    /// How long the primary's answers are cached.
    pub ttl: Duration,
    /// Whether listing keys needs the `list` permission (`acl.enable_key_list_policy`).
    pub key_list: bool,
    /// The first token, if the configuration sets it (`acl.tokens.initial_management`).
    pub initial_management: InitialManagement,
    /// Created together with the first token, and never again. Reloads update them.
    pub initial_tokens: InitialTokens,
    /// The datacenters whose replicas of tokens have their secrets (`acl.standby_datacenters`).
    pub standbys: Vec<String>,
    /// File that permits another bootstrap: it contains the index of the last one.
    pub reset_file: Option<PathBuf>,
    /// Tokens for replication.
    pub tokens: Tokens,
    /// Proxy for fetching the keys of auth methods.
    pub proxy: Proxy,
}

/// The secret of the first token in the current configuration. Reloads update it, so that a
/// replaced token is not created again.
#[derive(Clone, Debug, Default)]
pub struct InitialManagement(Arc<ArcSwapOption<Secret>>);

impl InitialManagement {
    /// The secret; `None`: not configured.
    pub fn get(&self) -> Option<Arc<Secret>> {
        self.0.load_full()
    }

    /// Replaces it.
    pub fn set(&self, secret: Option<String>) {
        self.0.store(secret.map(|secret| Arc::new(Secret(secret))));
    }
}

/// Identity and permissions of a token.
#[derive(Debug)]
pub struct Identity {
    /// The token's accessor ID.
    pub accessor: String,
    /// Whether the token is valid only in its own datacenter.
    pub local: bool,
    /// Expiry, Unix time in milliseconds; 0: never.
    pub expires_ms: u64,
    /// The expiry in the primary's answer, which no change of the wall clock postpones.
    pub deadline: Option<tokio::time::Instant>,
    /// Its permissions.
    pub authorizer: Arc<Authorizer>,
    /// Its permissions in the calls of replication, if it has more there.
    pub replicator: Option<Arc<Authorizer>>,
    /// The primary's answer; `None`: the token is in this store.
    pub primary_reply: Option<Arc<ResolveReply>>,
}

impl Identity {
    /// Whether this is the same token with the same permissions.
    pub fn is(&self, other: &Self) -> bool {
        self.accessor == other.accessor
            && self.authorizer == other.authorizer
            && self.replicator == other.replicator
    }
}

/// Policies and identities of a token and its roles.
#[derive(Debug, Default)]
pub struct Holdings {
    /// Policies, including those made from templated ones.
    pub policies: Vec<Arc<Policy>>,
    /// Service identities.
    pub services: Vec<ServiceIdentity>,
    /// Node identities.
    pub nodes: Vec<NodeIdentity>,
}

/// Collects the policies and identities of a token. Deleted items grant nothing.
pub fn holdings(state: &State, token: &Token) -> Holdings {
    let roles = token
        .roles
        .iter()
        .filter_map(|link| state.acl_role(&link.id));
    let mut out = Holdings {
        services: token.service_identities.clone(),
        nodes: token.node_identities.clone(),
        ..Holdings::default()
    };
    let mut templated: Vec<&TemplatedPolicy> = token.templated_policies.iter().collect();
    let mut links: Vec<&str> = token.policies.iter().map(|link| link.id.as_str()).collect();
    for role in roles {
        links.extend(role.policies.iter().map(|link| link.id.as_str()));
        out.services.extend(role.service_identities.iter().cloned());
        out.nodes.extend(role.node_identities.iter().cloned());
        templated.extend(&role.templated_policies);
    }
    links.sort_unstable();
    links.dedup();
    out.policies = links
        .into_iter()
        .filter_map(|id| state.acl_policy(id))
        .cloned()
        .collect();
    out.policies.extend(
        templated
            .into_iter()
            .filter_map(|templated| templated.policy().ok())
            .map(Arc::new),
    );
    out
}

/// A token's policies and identities as agents get them, without the time that it has left.
pub fn describe(state: &State, identity: &Identity, default: DefaultPolicy) -> ResolveReply {
    let mut reply = match &identity.primary_reply {
        Some(reply) => ResolveReply::clone(reply),
        None => describe_stored(state, identity),
    };
    reply.expires_in_ms = 0;
    reply.default_allow = default == DefaultPolicy::Allow;
    reply.enabled = true;
    reply
}

fn describe_stored(state: &State, identity: &Identity) -> ResolveReply {
    let mut reply = ResolveReply {
        accessor_id: identity.accessor.clone(),
        local: identity.local,
        ..ResolveReply::default()
    };
    let Some(token) = state.acl_token(&identity.accessor) else {
        return reply;
    };
    let grants = holdings(state, token);
    reply.service_identities = grants.services;
    reply.node_identities = grants.nodes;
    for policy in &grants.policies {
        reply.policies.push(Policy::clone(policy));
    }
    reply.modify_index = token.modify_index;
    for link in &token.roles {
        if let Some(role) = state.acl_role(&link.id) {
            reply.modify_index = reply.modify_index.max(role.modify_index);
        }
    }
    reply
}

/// Compiles [`Identity::authorizer`] and [`Identity::replicator`].
fn authorizers<'a>(
    all: Vec<&'a Policy>,
    accessor: &str,
    compile: impl Fn(Vec<&'a Policy>) -> Result<Authorizer, RuleError>,
) -> Result<(Arc<Authorizer>, Option<Arc<Authorizer>>), RuleError> {
    let build = |policies| compile(policies).map(|rules| Arc::new(rules.with_accessor(accessor)));
    let mut general = all.clone();
    general.retain(|policy| !confinement::is_confined(policy));
    let replicator = if general.len() < all.len() {
        Some(build(all)?)
    } else {
        None
    };
    Ok((build(general)?, replicator))
}

/// The identity of a token in this store.
pub fn identify(
    state: &State,
    token: &Token,
    datacenter: &str,
    default: DefaultPolicy,
) -> Result<Identity, RuleError> {
    let grants = holdings(state, token);
    let policies = grants.policies.iter().map(AsRef::as_ref).collect();
    let (authorizer, replicator) = authorizers(policies, &token.accessor_id, |policies| {
        compile(
            datacenter,
            policies,
            &grants.services,
            &grants.nodes,
            default,
        )
    })?;
    Ok(Identity {
        accessor: token.accessor_id.clone(),
        local: token.local,
        expires_ms: token.expiration_time_ms,
        deadline: None,
        authorizer,
        replicator,
        primary_reply: None,
    })
}

/// The identity of a token by the primary's answer.
pub fn identify_remote(
    reply: ResolveReply,
    (now_ms, now): (u64, tokio::time::Instant),
    datacenter: &str,
    default: DefaultPolicy,
) -> Result<Identity, RuleError> {
    let policies = reply.policies.iter().collect();
    let (authorizer, replicator) = authorizers(policies, &reply.accessor_id, |policies| {
        compile(
            datacenter,
            policies,
            &reply.service_identities,
            &reply.node_identities,
            default,
        )
    })?;
    let expires_ms = if reply.expires_in_ms == 0 {
        0
    } else {
        now_ms.saturating_add(reply.expires_in_ms)
    };
    let deadline = if expires_ms == 0 {
        None
    } else {
        now.checked_add(Duration::from_millis(reply.expires_in_ms))
    };
    Ok(Identity {
        accessor: reply.accessor_id.clone(),
        local: reply.local,
        expires_ms,
        deadline,
        authorizer,
        replicator,
        primary_reply: Some(Arc::new(reply)),
    })
}
