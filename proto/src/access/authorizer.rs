//! Authorizes requests by a set of rules.

use std::collections::BTreeMap;

use super::rules::{Access, Kind, Ruleset};

/// Applies where no rule matches (`acl.default_policy`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum DefaultPolicy {
    /// Allows everything except the access control itself and snapshots.
    Allow,
    /// Denies everything.
    Deny,
}

/// Rules of a service identity: write its own service, and discover others.
pub fn service_identity(name: &str) -> Ruleset {
    let mut rules = Ruleset::default();
    rules.add_rule(Kind::Service, false, name, Access::Write);
    rules.add_rule(
        Kind::Service,
        false,
        &format!("{name}-sidecar-proxy"),
        Access::Write,
    );
    rules.add_rule(Kind::Service, true, "", Access::Read);
    rules.add_rule(Kind::Node, true, "", Access::Read);
    rules
}

/// Rules of a node identity: register the node, and discover services.
pub fn node_identity(name: &str) -> Ruleset {
    let mut rules = Ruleset::default();
    rules.add_rule(Kind::Node, false, name, Access::Write);
    rules.add_rule(Kind::Service, true, "", Access::Read);
    rules
}

/// Rules of one kind, indexed for lookups.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct RuleIndex {
    exact: BTreeMap<String, Access>,
    prefix: BTreeMap<String, Access>,
    /// Distinct lengths of the prefixes, longest first: a lookup costs one map access for each.
    lengths: Vec<usize>,
    /// The names and prefixes that have capital letters, each after its lower case.
    capitalised: Vec<(String, String)>,
}

impl RuleIndex {
    fn rule(&self, name: &str) -> Option<Access> {
        self.exact
            .get(name)
            .copied()
            .or_else(|| self.longest_prefix_rule(name))
    }

    fn longest_prefix_rule(&self, name: &str) -> Option<Access> {
        self.lengths
            .iter()
            .find_map(|len| self.prefix.get(name.get(..*len)?).copied())
    }
}

/// Permissions of a token.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Authorizer {
    /// Accessor ID for error messages; empty: unknown.
    accessor: String,
    acl: Option<Access>,
    keyring: Option<Access>,
    operator: Option<Access>,
    names: BTreeMap<Kind, RuleIndex>,
    default: DefaultPolicy,
    everything: bool,
}

const KINDS: [Kind; 7] = [
    Kind::Agent,
    Kind::Event,
    Kind::Key,
    Kind::Node,
    Kind::Query,
    Kind::Service,
    Kind::Session,
];

impl Authorizer {
    /// Decides by these rules, and by the default where none matches.
    pub fn new(rules: &Ruleset, default: DefaultPolicy) -> Self {
        let kinds = rules.exact.keys().chain(rules.prefix.keys());
        let names = kinds.map(|kind| {
            let exact = rules.exact.get(kind).cloned().unwrap_or_default();
            let prefix = rules.prefix.get(kind).cloned().unwrap_or_default();
            let mut lengths: Vec<usize> = prefix.keys().map(String::len).collect();
            lengths.sort_unstable_by(|a, b| b.cmp(a));
            lengths.dedup();
            let spellings = exact.keys().chain(prefix.keys());
            let spellings = spellings.map(|name| (name.to_lowercase(), name.clone()));
            let capitalised = spellings.filter(|(lower, name)| lower != name).collect();
            (
                *kind,
                RuleIndex {
                    exact,
                    prefix,
                    lengths,
                    capitalised,
                },
            )
        });

        let is_writable = |access: Option<Access>| access == Some(Access::Write);
        Self {
            accessor: String::new(),
            acl: rules.acl,
            keyring: rules.keyring,
            operator: rules.operator,
            names: names.collect(),
            default,
            everything: is_writable(rules.acl)
                && is_writable(rules.keyring)
                && is_writable(rules.operator)
                && KINDS
                    .into_iter()
                    .all(|kind| is_writable(rules.everything(kind))),
        }
    }

    /// Adds the accessor ID of the token, for error messages.
    #[must_use]
    pub fn with_accessor(self, accessor: &str) -> Self {
        Self {
            accessor: accessor.to_owned(),
            ..self
        }
    }

    pub(super) fn accessor(&self) -> &str {
        &self.accessor
    }

    /// Whether everything is allowed, so that callers can skip further checks.
    pub fn allows_everything(&self) -> bool {
        self.everything
    }

    fn allows_by_default(&self) -> bool {
        self.default == DefaultPolicy::Allow
    }

    pub(super) fn allows_name(&self, kind: Kind, name: &str, needed: Access) -> bool {
        let rule = self.names.get(&kind).and_then(|names| names.rule(name));
        rule.map_or_else(|| self.allows_by_default(), |access| access.grants(needed))
    }

    /// Whether every name of this kind may be read.
    pub fn can_read_all(&self, kind: Kind) -> bool {
        let Some(names) = self.names.get(&kind) else {
            return self.allows_by_default();
        };
        let covers_all = self.allows_by_default() || names.prefix.contains_key("");
        covers_all
            && names
                .exact
                .values()
                .chain(names.prefix.values())
                .all(|access| access.grants(Access::Read))
    }

    /// As [`Self::can_read_all`], whatever the default policy is.
    pub fn has_rule_for_all(&self, kind: Kind) -> bool {
        let names = self.names.get(&kind);
        names.is_some_and(|names| names.prefix.contains_key("")) && self.can_read_all(kind)
    }

    /// Whether this name may be read, whatever the default policy is.
    pub fn has_rule_for(&self, kind: Kind, name: &str) -> bool {
        let rule = self.names.get(&kind).and_then(|names| names.rule(name));
        rule.is_some_and(|access| access.grants(Access::Read))
    }

    /// Tokens, policies and roles. Never allowed by default.
    pub fn acl(&self, needed: Access) -> bool {
        self.acl.is_some_and(|access| access.grants(needed))
    }

    /// Saving and restoring snapshots.
    pub fn snapshot(&self) -> bool {
        self.acl(Access::Write)
    }

    /// The gossip keys.
    pub fn keyring(&self, needed: Access) -> bool {
        self.keyring
            .map_or_else(|| self.allows_by_default(), |access| access.grants(needed))
    }

    /// Management of the servers.
    pub fn operator(&self, needed: Access) -> bool {
        self.operator
            .map_or_else(|| self.allows_by_default(), |access| access.grants(needed))
    }

    pub fn agent(&self, node: &str, needed: Access) -> bool {
        self.allows_name(Kind::Agent, node, needed)
    }

    /// Events of this name.
    pub fn event(&self, name: &str, needed: Access) -> bool {
        self.allows_name(Kind::Event, name, needed)
    }

    pub fn key(&self, key: &str, needed: Access) -> bool {
        self.allows_name(Kind::Key, key, needed)
    }

    /// Whether all keys with this prefix may be written: the rule that applies to the prefix grants
    /// it, and no rule below refuses it.
    pub fn can_write_tree(&self, prefix: &str) -> bool {
        let Some(names) = self.names.get(&Kind::Key) else {
            return self.allows_by_default();
        };
        let below = |rules: &BTreeMap<String, Access>| {
            let found = rules
                .range(prefix.to_owned()..)
                .take_while(|(name, _)| name.starts_with(prefix));
            found
                .into_iter()
                .any(|(_, access)| *access != Access::Write)
        };
        // Consul refuses if any rule for a shorter prefix refuses, not only the longest one.
        let mut ancestors = names
            .lengths
            .iter()
            .filter_map(|len| names.prefix.get(prefix.get(..*len)?));
        if below(&names.exact) || below(&names.prefix) {
            return false;
        }
        match ancestors.next() {
            Some(access) => {
                *access == Access::Write && ancestors.all(|access| *access == Access::Write)
            }
            None => self.allows_by_default(),
        }
    }

    pub fn node(&self, name: &str, needed: Access) -> bool {
        self.allows_name(Kind::Node, name, needed)
    }

    /// Prepared queries of this name.
    pub fn query(&self, name: &str, needed: Access) -> bool {
        self.allows_name(Kind::Query, name, needed)
    }

    pub fn service(&self, name: &str, needed: Access) -> bool {
        self.allows_name(Kind::Service, name, needed)
    }

    /// Whether a service may be read, of which only the lower-case name is known. If rules spell that
    /// name with capitals, it is probably registered so, and those spellings decide. Each instance must
    /// still be checked by its registered name.
    pub fn reads_service_as_spelt(&self, lower: &str) -> bool {
        let rules = self.names.get(&Kind::Service).into_iter();
        let mut spellings = rules
            .flat_map(|rules| rules.capitalised.iter().map(move |name| (rules, name)))
            .filter_map(|(rules, (start, spelt))| {
                let rest = lower.strip_prefix(start)?;
                (rest.is_empty() || rules.prefix.contains_key(spelt))
                    .then(|| format!("{spelt}{rest}"))
            })
            .peekable();
        match spellings.peek() {
            Some(_) => spellings.all(|name| self.service(&name, Access::Read)),
            None => self.service(lower, Access::Read),
        }
    }

    /// Sessions of this node.
    pub fn session(&self, node: &str, needed: Access) -> bool {
        self.allows_name(Kind::Session, node, needed)
    }

    /// Intentions of a service. Without a rule of their own they may be read by tokens that may
    /// read the service.
    pub fn intention(&self, service: &str, needed: Access) -> bool {
        let rule = self
            .names
            .get(&Kind::Intention)
            .and_then(|names| names.rule(service));
        match rule {
            Some(access) => access.grants(needed),
            None => {
                let service_rule = self
                    .names
                    .get(&Kind::Service)
                    .and_then(|names| names.rule(service));
                match service_rule {
                    Some(Access::Read | Access::Write) => needed == Access::Read,
                    Some(_) => false,
                    None => self.allows_by_default(),
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Access::{Deny, List, Read, Write};
    use super::*;

    fn of(text: &str, default: DefaultPolicy) -> Authorizer {
        Authorizer::new(&Ruleset::parse(text).unwrap(), default)
    }

    fn deny(text: &str) -> Authorizer {
        of(text, DefaultPolicy::Deny)
    }

    #[test]
    fn rules_with_capitals_decide_for_a_name_in_lower_case() {
        let token = deny(
            r#"service_prefix "s" { policy = "read" } service "Secret" { policy = "deny" }
               service "Billing" { policy = "read" } service_prefix "Team-" { policy = "read" }"#,
        );
        let names = [
            "shop", "secret", "secrets", "billing", "billings", "team-a", "web",
        ];
        assert_eq!(
            names.map(|name| token.reads_service_as_spelt(name)),
            [true, false, true, true, false, true, false]
        );
    }

    #[test]
    fn the_exact_rule_goes_first_then_the_longest_prefix_then_the_default() {
        let a = deny(
            "key_prefix \"\" { policy = \"read\" } key_prefix \"a/\" { policy = \"write\" } key_prefix \"a/b/\" { policy = \"deny\" } \
             key \"a/b/c\" { policy = \"list\" }",
        );
        for (key, read, list, write) in [
            ("", true, false, false),
            ("x", true, false, false),
            ("a", true, false, false),
            ("a/", true, true, true),
            ("a/x", true, true, true),
            ("a/b", true, true, true),
            ("a/b/", false, false, false),
            ("a/b/x", false, false, false),
            ("a/b/c", true, true, false),
            ("a/b/cd", false, false, false),
            ("a/\u{e9}", true, true, true),
        ] {
            assert_eq!(
                (a.key(key, Read), a.key(key, List), a.key(key, Write)),
                (read, list, write),
                "{key:?}"
            );
            assert!(!a.key(key, Deny));
        }
        assert!(!a.node("n", Read));
        assert!(of("", DefaultPolicy::Allow).node("n", Write));
        assert!(
            !of(
                "node_prefix \"n\" { policy = \"read\" }",
                DefaultPolicy::Allow
            )
            .node("n1", Write)
        );
    }

    /// A prefix that ends inside a character of a name does not match it, and does not hide a
    /// shorter one.
    #[test]
    fn prefixes_are_compared_by_characters() {
        let a = deny(
            "service_prefix \"\u{e9}a\" { policy = \"deny\" } service_prefix \"\" { policy = \"read\" }",
        );
        assert!(a.service("\u{20ac}", Read));
    }

    #[test]
    fn the_access_control_itself_is_never_open_by_default() {
        let open = of("", DefaultPolicy::Allow);
        assert!(!open.acl(Read) && !open.acl(Write) && !open.snapshot());
        assert!(
            open.operator(Write)
                && open.keyring(Write)
                && open.agent("n", Write)
                && open.event("e", Write)
        );
        assert!(!open.allows_everything());
        let reads = deny("acl = \"read\"");
        assert!(reads.acl(Read) && !reads.acl(Write) && !reads.snapshot());
        assert!(deny("acl = \"write\"").snapshot());
        let all = deny(super::super::GLOBAL_MANAGEMENT);
        assert!(
            all.allows_everything() && all.acl(Write) && all.keyring(Write) && all.operator(Write)
        );
        let nearly = format!(
            "{}\nkey \"secret\" {{ policy = \"deny\" }}",
            super::super::GLOBAL_MANAGEMENT
        );
        assert!(!deny(&nearly).allows_everything() && !deny(&nearly).key("secret", Read));
        let none = deny("");
        assert!(
            !none.operator(Read)
                && !none.keyring(Read)
                && !none.query("q", Read)
                && !none.session("n", Read)
        );
    }

    #[test]
    fn a_tree_is_deleted_only_where_all_of_it_may_be_written() {
        let writes = "key_prefix \"a/\" { policy = \"write\" }";
        for (text, prefix, allowed) in [
            (writes, "a/", true),
            (writes, "a/b", true),
            (writes, "a", false),
            (writes, "", false),
            (
                "key_prefix \"a/\" { policy = \"write\" } key \"a/b/c\" { policy = \"read\" }",
                "a/",
                false,
            ),
            (
                "key_prefix \"a/\" { policy = \"write\" } key \"a/b/c\" { policy = \"read\" }",
                "a/x",
                true,
            ),
            (
                "key_prefix \"a/\" { policy = \"write\" } key_prefix \"a/b/\" { policy = \"deny\" }",
                "a/b/",
                false,
            ),
            (
                "key_prefix \"a/\" { policy = \"read\" } key_prefix \"a/b/\" { policy = \"write\" }",
                "a/b/",
                false,
            ),
            ("key \"a/\" { policy = \"write\" }", "a/", false),
            ("key_prefix \"\" { policy = \"write\" }", "", true),
        ] {
            assert_eq!(
                deny(text).can_write_tree(prefix),
                allowed,
                "{text} {prefix}"
            );
        }
        assert!(of("", DefaultPolicy::Allow).can_write_tree(""));
        assert!(!of("key \"a\" { policy = \"read\" }", DefaultPolicy::Allow).can_write_tree(""));
        assert!(of("key \"a\" { policy = \"write\" }", DefaultPolicy::Allow).can_write_tree(""));
    }

    #[test]
    fn identities() {
        let web = Authorizer::new(&service_identity("web"), DefaultPolicy::Deny);
        assert!(
            web.service("web", Write)
                && web.service("web-sidecar-proxy", Write)
                && web.service("db", Read)
        );
        assert!(
            !web.service("db", Write)
                && web.node("n", Read)
                && !web.node("n", Write)
                && !web.key("k", Read)
        );
        let node = Authorizer::new(&node_identity("n1"), DefaultPolicy::Deny);
        assert!(node.node("n1", Write) && !node.node("n10", Read) && node.service("db", Read));
        assert!(!node.service("db", Write));
    }

    #[test]
    fn intentions_follow_the_service_to_read_at_most() {
        let a = deny(
            "service \"web\" { policy = \"write\" } service \"db\" { policy = \"read\" intentions = \"write\" }",
        );
        assert!(a.intention("web", Read) && !a.intention("web", Write));
        assert!(a.intention("db", Write) && !a.intention("x", Read));
    }
}
