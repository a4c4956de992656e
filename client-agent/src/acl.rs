//! Access control for data of this agent: services, members and events. The servers check all other
//! requests.

mod cache;
mod permissions;

use std::sync::Arc;
use std::time::Duration;

pub use cache::Acls;
use causeway_proto::access::{
    Access, Authorizer, DefaultPolicy, Kind, NOT_BOOTSTRAPPED, Ruleset, Tokens,
};
use causeway_proto::rejection::Reason;
pub use permissions::{Authorizers, Permissions, TokenState};

/// Handling of cached tokens while no server answers (`acl.down_policy`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DownPolicy {
    /// They remain valid.
    Extend,
    /// They are refused once their cache entry has expired.
    Deny,
}

/// Settings of access control.
#[derive(Debug, Clone)]
pub struct Settings {
    /// Local datacenter.
    pub datacenter: String,
    /// Node name of this agent, for the recovery token.
    pub node: String,
    /// Handling of cached tokens while no server answers.
    pub down: DownPolicy,
    /// Validity of cache entries (`acl.token_ttl`).
    pub ttl: Duration,
    /// The agent's tokens.
    pub tokens: Tokens,
}

/// Identity and rights of a token.
#[derive(Debug, PartialEq, Eq)]
pub struct TokenIdentity {
    /// Accessor ID; empty: the recovery token.
    pub accessor: String,
    /// Whether the token is valid in this datacenter only.
    pub local: bool,
    /// Rights of the token.
    pub authorizer: Authorizer,
}

/// Why a token cannot be resolved.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AclError {
    /// The token does not exist.
    #[error("ACL not found")]
    NotFound,
    /// The token does not exist, since access control has not been bootstrapped.
    #[error("{NOT_BOOTSTRAPPED}")]
    NotBootstrapped,
    /// No server answered, and the token is not cached. Contains reason and text, since another
    /// token would not help.
    #[error("{1}")]
    Unanswered(Reason, String),
    /// The servers have no access control.
    #[error("ACL support disabled")]
    Disabled,
}

/// Identity of the recovery token, which may only administer this agent.
fn recovery(node: &str) -> Arc<TokenIdentity> {
    let mut rules = Ruleset::default();
    rules.add_rule(Kind::Agent, false, node, Access::Write);
    rules.add_rule(Kind::Node, true, "", Access::Read);
    let authorizer = Authorizer::new(&rules, DefaultPolicy::Deny);
    Arc::new(TokenIdentity {
        accessor: String::new(),
        local: true,
        authorizer,
    })
}
