//! The tokens on which a federation's machines and operators depend. Pure.
//!
//! Their secrets are in configuration files, which may be older or newer than the servers' data. To
//! tell which, the leader notes a hash of each configured secret once its token exists. A noted
//! secret without a token has been revoked, and one that was never noted is new.

use std::collections::BTreeSet;

use causeway_proto::access::DerivedToken;
use causeway_proto::acl::Token;
use causeway_proto::command::Command;
use prost::Message;

use super::state::State;

/// Description of the token of `acl.tokens.initial_management`.
pub(crate) const FIRST_TOKEN: &str = "Initial Management Token";
/// Name of the [`NotedSecrets`] in the federation's state.
pub(super) const NOTED_SECRETS: &str = "noted-secrets";
/// Upper bound on the hashes; the oldest are forgotten.
const MAX_NOTED: usize = 16_384;

/// A secret in a server's configuration, and the description that a generated token of it has.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct ConfiguredSecret {
    pub(crate) name: String,
    pub(crate) secret: String,
}

#[derive(Clone, PartialEq, Message)]
struct NotedSecrets {
    #[prost(fixed64, repeated, tag = "1")]
    hashes: Vec<u64>,
}

/// A hash that reveals nothing of its input.
pub(super) fn hash(bytes: &[u8]) -> u128 {
    let digest = ring::digest::digest(&ring::digest::SHA256, bytes);
    digest
        .as_ref()
        .iter()
        .take(16)
        .fold(0, |all, byte| all << 8 | u128::from(*byte))
}

impl State {
    fn noted(&self) -> NotedSecrets {
        self.fact(NOTED_SECRETS).unwrap_or_default()
    }

    fn hash_secret(&self, secret: &str) -> u64 {
        hash(DerivedToken::new(secret, self.datacenter()).as_bytes()) as u64
    }

    /// Whether a token's secret has been in the configuration of a leader.
    pub(super) fn was_configured(&self, token: &Token) -> bool {
        self.acls
            .key(token)
            .is_some_and(|key| self.noted().hashes.contains(&(hash(key.as_bytes()) as u64)))
    }

    /// Whether a configured secret has no token, and never had one.
    pub(crate) fn is_new_secret(&self, secret: &str) -> bool {
        self.acl_by_secret(secret).is_none()
            && !self.noted().hashes.contains(&self.hash_secret(secret))
    }

    /// The command that notes those secrets whose tokens exist; `None`: all of them are noted.
    pub(crate) fn note_secrets(&self, configured: &[ConfiguredSecret]) -> Option<Command> {
        let mut noted = self.noted();
        let existing = configured
            .iter()
            .filter(|it| self.acl_by_secret(&it.secret).is_some());
        let mut new: BTreeSet<u64> = existing.map(|it| self.hash_secret(&it.secret)).collect();
        for hash in &noted.hashes {
            new.remove(hash);
        }
        if new.is_empty() {
            return None;
        }
        noted.hashes.extend(new);
        noted
            .hashes
            .drain(..noted.hashes.len().saturating_sub(MAX_NOTED));
        Some(self.write_fact(NOTED_SECRETS, &noted))
    }

    /// Whether `federation create`, `join` or `rotate tokens` made a token. These commands give a
    /// token the name of its policy as its description, and find it by that.
    pub(super) fn is_generated(&self, token: &Token) -> bool {
        let name = token
            .description
            .split(", replaced by ")
            .next()
            .unwrap_or_default();
        let has_role = matches!(
            name.rsplit_once('-'),
            Some((_, "operators" | "servers" | "replication"))
        );
        let mut policies = token
            .policies
            .iter()
            .filter_map(|link| self.acl_policy(&link.id));
        name == FIRST_TOKEN || (has_role && policies.any(|policy| policy.name == name))
    }
}
