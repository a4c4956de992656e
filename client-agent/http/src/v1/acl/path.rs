//! Parses paths below `/v1/acl/`, with their methods.
//!
//! They share one row of the table of endpoints, and thus one label in metrics and one line on the
//! reference page.

use causeway_proto::acl::Kind;

use crate::message::methods::{GET, GET_PUT_DELETE, Methods, POST, PUT};
use crate::message::params;

/// A request below `/v1/acl/`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AclRequest<'a> {
    Bootstrap,
    Replication,
    /// Moves the role of the primary datacenter.
    Primary,
    Own,
    Clone(&'a str),
    /// Creates an item.
    New(Kind),
    All(Kind),
    One(Kind, &'a str),
    Named(Kind, &'a str),
    Login,
    Logout,
    /// An endpoint of Consul before 1.4.
    Gone,
}

fn kind(word: &str) -> Option<(Kind, bool)> {
    Some(match word {
        "token" => (Kind::Token, false),
        "tokens" => (Kind::Token, true),
        "policy" => (Kind::Policy, false),
        "policies" => (Kind::Policy, true),
        "role" => (Kind::Role, false),
        "roles" => (Kind::Role, true),
        "auth-method" => (Kind::AuthMethod, false),
        "auth-methods" => (Kind::AuthMethod, true),
        "binding-rule" => (Kind::BindingRule, false),
        "binding-rules" => (Kind::BindingRule, true),
        _ => return None,
    })
}

/// The request behind a path, and its methods; `None`: no such path.
pub(super) fn find(rest: &str) -> Option<(AclRequest<'_>, Methods)> {
    let (first, tail) = rest
        .split_once('/')
        .map_or((rest, None), |(first, tail)| (first, Some(tail)));
    Some(match (first, tail) {
        ("bootstrap", None) => (AclRequest::Bootstrap, PUT),
        ("login", None) => (AclRequest::Login, POST),
        ("logout", None) => (AclRequest::Logout, POST),
        ("replication", None) => (AclRequest::Replication, GET),
        ("primary", None) => (AclRequest::Primary, PUT),
        ("create" | "update", None) | ("destroy" | "clone", Some(_)) => (AclRequest::Gone, PUT),
        ("list", None) | ("info", Some(_)) => (AclRequest::Gone, GET),
        ("rules", Some("translate")) => (AclRequest::Gone, POST),
        ("rules", Some(tail)) if tail.starts_with("translate/") => (AclRequest::Gone, GET),
        ("token", Some("self")) => (AclRequest::Own, GET),
        ("token", Some(tail)) if tail.ends_with("/clone") => (
            AclRequest::Clone(tail.strip_suffix("/clone")?),
            GET_PUT_DELETE,
        ),
        (word, tail) => match (kind(word)?, tail) {
            ((kind, true), None) => (AclRequest::All(kind), GET),
            ((kind, false), None) => (AclRequest::New(kind), PUT),
            ((kind @ (Kind::Policy | Kind::Role), false), Some(tail))
                if tail.starts_with("name/") =>
            {
                (AclRequest::Named(kind, tail.strip_prefix("name/")?), GET)
            }
            ((kind, false), Some(id)) => (AclRequest::One(kind, id), GET_PUT_DELETE),
            _ => return None,
        },
    })
}

/// Methods of a path, still escaped; `None`: no such path.
pub(crate) fn methods(rest: &str) -> Option<Methods> {
    find(&params::unescape(rest, false)?).map(|(_, methods)| methods)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths() {
        for (path, expected) in [
            ("bootstrap", AclRequest::Bootstrap),
            ("token/self", AclRequest::Own),
            ("token/x/clone", AclRequest::Clone("x")),
            ("token/x", AclRequest::One(Kind::Token, "x")),
            ("token", AclRequest::New(Kind::Token)),
            ("tokens", AclRequest::All(Kind::Token)),
            ("policy/name/a", AclRequest::Named(Kind::Policy, "a")),
            ("policy/x", AclRequest::One(Kind::Policy, "x")),
            ("role/name/a", AclRequest::Named(Kind::Role, "a")),
            ("roles", AclRequest::All(Kind::Role)),
            ("create", AclRequest::Gone),
            ("rules/translate/x", AclRequest::Gone),
            ("login", AclRequest::Login),
            ("auth-method/x", AclRequest::One(Kind::AuthMethod, "x")),
            (
                "auth-method/name/x",
                AclRequest::One(Kind::AuthMethod, "name/x"),
            ),
            ("binding-rules", AclRequest::All(Kind::BindingRule)),
        ] {
            assert_eq!(find(path).map(|(route, _)| route), Some(expected), "{path}");
        }
        for path in ["", "nope", "tokens/x", "bootstrap/x", "self", "policies/x"] {
            assert_eq!(find(path), None, "{path}");
        }
    }
    /// Recorded from Consul 1.8.7.
    #[test]
    fn methods_are_those_of_consul() {
        for (expected, paths) in [
            (
                "PUT",
                &[
                    "bootstrap",
                    "auth-method",
                    "binding-rule",
                    "create",
                    "update",
                    "primary",
                    "destroy/x",
                    "clone/x",
                    "token",
                    "policy",
                    "role",
                ][..],
            ),
            ("POST", &["login", "logout", "rules/translate"][..]),
            (
                "GET",
                &[
                    "replication",
                    "auth-methods",
                    "binding-rules",
                    "list",
                    "info/x",
                    "rules/translate/x",
                    "token/self",
                    "tokens",
                    "policy/name/x",
                    "policies",
                    "role/name/x",
                    "roles",
                ][..],
            ),
            (
                "GET,PUT,DELETE",
                &[
                    "auth-method/",
                    "auth-method/x",
                    "binding-rule/x",
                    "token/",
                    "token/x",
                    "token/x/clone",
                    "policy/",
                    "policy/x",
                    "role/",
                    "role/x",
                    "token/self/x",
                ][..],
            ),
        ] {
            for path in paths {
                let found: Vec<_> = methods(path).unwrap().to_vec();
                assert_eq!(found.join(","), expected, "{path}");
            }
        }
        // Escapes make no difference.
        assert_eq!(methods("token/se%6cf"), methods("token/self"));
        assert_eq!(methods("nope"), None);
    }
}
