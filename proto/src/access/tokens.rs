//! Tokens that an agent or server uses for its own requests, and for callers without one.

use std::sync::Arc;

use parking_lot::RwLock;

/// Secret of a token; empty: none. `Debug` hides it.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Secret(pub String);

impl Secret {
    /// The secret; `None` if empty.
    pub fn get(&self) -> Option<&str> {
        (!self.0.is_empty()).then_some(self.0.as_str())
    }

    /// Whether a text can be sent as a token in a header.
    pub fn is_valid(text: &str) -> bool {
        text.bytes().all(|b| (0x21..0x7f).contains(&b))
    }
}

impl From<&str> for Secret {
    fn from(text: &str) -> Self {
        Self(text.to_owned())
    }
}

impl From<String> for Secret {
    fn from(text: String) -> Self {
        Self(text)
    }
}

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(if self.0.is_empty() {
            "none"
        } else {
            "(hidden)"
        })
    }
}

/// Use of one of the agent's tokens (`acl.tokens.*`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TokenKind {
    /// For callers without a token, and for DNS if that has none of its own.
    Default,
    /// For the agent's own requests, such as the registration of its node.
    Agent,
    /// Accepted by this agent while no server is reachable.
    Recovery,
    /// For replication from other datacenters.
    Replication,
    /// For DNS.
    Dns,
    /// For services and checks in configuration files that name no token.
    ConfigFiles,
}

impl TokenKind {
    /// All uses.
    pub const ALL: [Self; 6] = [
        Self::Default,
        Self::Agent,
        Self::Recovery,
        Self::Replication,
        Self::Dns,
        Self::ConfigFiles,
    ];

    /// Names in `/v1/agent/token/`; the second one is that of later versions of Consul.
    pub fn names(self) -> [&'static str; 2] {
        match self {
            Self::Default => ["default", "acl_token"],
            Self::Agent => ["agent", "acl_agent_token"],
            Self::Recovery => ["agent_master", "agent_recovery"],
            Self::Replication => ["replication", "acl_replication_token"],
            Self::Dns => ["dns", "acl_dns_token"],
            Self::ConfigFiles => [
                "config_file_service_registration",
                "config_file_registration",
            ],
        }
    }

    /// Parses a name of `/v1/agent/token/`.
    pub fn parse(name: &str) -> Option<Self> {
        match name {
            "acl_agent_master_token" => Some(Self::Recovery),
            name => Self::ALL
                .into_iter()
                .find(|kind| kind.names().contains(&name)),
        }
    }

    fn index(self) -> usize {
        self as usize
    }
}

/// A token, and whether it was set over HTTP.
type TokenEntry = Option<(Arc<str>, bool)>;

/// The configured tokens. Clones share them.
#[derive(Clone, Default)]
pub struct Tokens(Arc<RwLock<[TokenEntry; 6]>>);

impl std::fmt::Debug for Tokens {
    /// Never shows a secret.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Tokens")
    }
}

impl Tokens {
    fn entry(&self, kind: TokenKind) -> TokenEntry {
        self.0.read().get(kind.index()).cloned().flatten()
    }

    /// The token; `None`: not configured.
    pub fn get(&self, kind: TokenKind) -> Option<Arc<str>> {
        self.entry(kind).map(|(secret, _)| secret)
    }

    /// The token if it was set over HTTP. Only those are persisted, so that removing a token from
    /// the files takes effect.
    pub fn get_if_set_over_http(&self, kind: TokenKind) -> Option<Arc<str>> {
        self.entry(kind)
            .filter(|(_, is_from_http)| *is_from_http)
            .map(|(secret, _)| secret)
    }

    /// The token for the agent's own requests: its own, else the default one.
    pub fn agent(&self) -> Option<Arc<str>> {
        self.get(TokenKind::Agent)
            .or_else(|| self.get(TokenKind::Default))
    }

    /// The token for DNS and views: their own, else the default one.
    pub fn dns(&self) -> Option<Arc<str>> {
        self.get(TokenKind::Dns)
            .or_else(|| self.get(TokenKind::Default))
    }

    /// Sets a token from the configuration files; empty: removes it. Returns whether it changed.
    pub fn set(&self, kind: TokenKind, secret: &str) -> bool {
        self.put(kind, secret, false)
    }

    /// Sets a token from an HTTP request. Returns whether it changed.
    pub fn set_from_http(&self, kind: TokenKind, secret: &str) -> bool {
        self.put(kind, secret, true)
    }

    fn put(&self, kind: TokenKind, secret: &str, is_from_http: bool) -> bool {
        let mut all = self.0.write();
        let Some(entry) = all.get_mut(kind.index()) else {
            return false;
        };
        let changed = entry.as_ref().map_or("", |(old, _)| old) != secret;
        *entry = (!secret.is_empty()).then(|| (secret.into(), is_from_http));
        changed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_has_its_place_and_its_names() {
        let tokens = Tokens::default();
        for kind in TokenKind::ALL {
            tokens.set(kind, kind.names()[0]);
            assert_eq!(TokenKind::parse(kind.names()[0]), Some(kind));
            assert_eq!(TokenKind::parse(kind.names()[1]), Some(kind));
        }
        assert_eq!(
            TokenKind::parse("acl_agent_master_token"),
            Some(TokenKind::Recovery)
        );
        assert_eq!(TokenKind::parse("x"), None);
        for kind in TokenKind::ALL {
            assert_eq!(tokens.get(kind).as_deref(), Some(kind.names()[0]));
        }
        assert_eq!(tokens.agent().as_deref(), Some("agent"));
        tokens.set(TokenKind::Agent, "");
        assert_eq!(tokens.agent().as_deref(), Some("default"));
        assert_eq!(format!("{tokens:?}"), "Tokens");
        assert!(
            tokens.set_from_http(TokenKind::Agent, "told")
                && !tokens.set(TokenKind::Default, "default")
        );
        assert_eq!(
            (
                tokens.get_if_set_over_http(TokenKind::Agent).as_deref(),
                tokens.get_if_set_over_http(TokenKind::Default)
            ),
            (Some("told"), None)
        );
        assert!(
            !tokens.set(TokenKind::Agent, "told"),
            "the same, by a file now"
        );
        assert_eq!(tokens.get_if_set_over_http(TokenKind::Agent), None);
    }
}
