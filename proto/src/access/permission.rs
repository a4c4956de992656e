//! Permissions that requests need, and errors that name the missing one.

use super::rules::{Access, Kind};
use super::{ANONYMOUS, Authorizer, DENIED};

/// A permission that rules can grant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Permission<'a> {
    /// On tokens, policies and roles.
    Acl(Access),
    /// On the gossip keys.
    Keyring(Access),
    /// On the servers.
    Operator(Access),
    /// On one resource of a kind, by name.
    Of(Kind, &'a str, Access),
    /// Write access to all keys with this prefix.
    KeyTree(&'a str),
}

impl Permission<'_> {
    /// Resource and access in terms of the rule language, and the name (empty: none).
    fn rule_terms(&self) -> (&'static str, Access, &str) {
        match *self {
            Self::Acl(access) => ("acl", access, ""),
            Self::Keyring(access) => ("keyring", access, ""),
            Self::Operator(access) => ("operator", access, ""),
            Self::Of(kind, name, access) => (kind.as_str(), access, name),
            Self::KeyTree(prefix) => ("key", Access::Write, prefix),
        }
    }
}

impl Authorizer {
    /// Whether the token has a permission.
    pub fn allows(&self, needed: Permission<'_>) -> bool {
        match needed {
            Permission::Acl(access) => self.acl(access),
            Permission::Keyring(access) => self.keyring(access),
            Permission::Operator(access) => self.operator(access),
            Permission::Of(Kind::Intention, name, access) => self.intention(name, access),
            Permission::Of(kind, name, access) => self.allows_name(kind, name, access),
            Permission::KeyTree(prefix) => self.can_write_tree(prefix),
        }
    }

    /// Error for a request whose token lacks a permission: [`DENIED`] and the missing permission,
    /// worded as in Consul from 1.12 on.
    pub fn refusal(&self, needed: Permission<'_>) -> String {
        let (resource, access, name) = needed.rule_terms();
        let (token, hint) = match self.accessor() {
            "" => ("provided token".to_owned(), ""),
            ANONYMOUS => (
                "anonymous token".to_owned(),
                ". The anonymous token is used implicitly when a request does not specify a token.",
            ),
            accessor => (format!("token with AccessorID '{accessor}'"), ""),
        };
        let on = if name.is_empty() {
            String::new()
        } else {
            format!(" on {name:?}")
        };
        format!(
            "{DENIED}: {token} lacks permission '{resource}:{}'{on}{hint}",
            access.as_str()
        )
    }
}

#[cfg(test)]
mod tests {
    use super::super::{DefaultPolicy, Ruleset};
    use super::*;

    #[test]
    fn refusals_name_the_missing_permission() {
        let authorizer_for = |accessor: &str| {
            let rules = Ruleset::parse(
                "service \"web\" { policy = \"read\" } key_prefix \"a\" { policy = \"write\" }",
            );
            Authorizer::new(&rules.unwrap(), DefaultPolicy::Deny).with_accessor(accessor)
        };
        let write = Permission::Of(Kind::Service, "web", Access::Write);
        for (accessor, needed, text) in [
            (
                "7f",
                write,
                "token with AccessorID '7f' lacks permission 'service:write' on \"web\"",
            ),
            (
                "",
                Permission::Acl(Access::Read),
                "provided token lacks permission 'acl:read'",
            ),
            (
                "7f",
                Permission::KeyTree("b"),
                "token with AccessorID '7f' lacks permission 'key:write' on \"b\"",
            ),
            (
                ANONYMOUS,
                Permission::Operator(Access::Write),
                "anonymous token lacks permission 'operator:write'. The anonymous token is used implicitly when a request does not specify a token.",
            ),
        ] {
            assert!(!authorizer_for(accessor).allows(needed));
            assert_eq!(
                authorizer_for(accessor).refusal(needed),
                format!("{DENIED}: {text}")
            );
        }
        assert!(authorizer_for("").allows(Permission::KeyTree("a")));
        assert!(authorizer_for("").allows(Permission::Of(Kind::Service, "web", Access::Read)));
    }
}
