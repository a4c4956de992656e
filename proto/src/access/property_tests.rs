//! Properties of ACL rules: all notations mean the same, policies merge in any order, and the
//! authorizer agrees with a plain search.

use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::RngSeed;

use super::{Access, Authorizer, DefaultPolicy, Kind, Permission, Ruleset};

const KINDS: &[Kind] = &[
    Kind::Agent,
    Kind::Event,
    Kind::Key,
    Kind::Node,
    Kind::Query,
    Kind::Service,
    Kind::Session,
];
const ACCESSES: &[Access] = &[Access::Read, Access::List, Access::Write, Access::Deny];
const TOKENS: &[&str] = &[
    "key ",
    "key_prefix ",
    "service ",
    "acl ",
    "\"a\" ",
    "policy ",
    "intentions ",
    "\"read\" ",
    "\"list\" ",
    "\"\" ",
    "= ",
    ": ",
    "{",
    "}",
    "[",
    "]",
    ",",
    "7 ",
    "\"",
    "\\",
    "é",
    "{ policy = \"deny\" }",
];

/// Short names from few characters, so that they are often equal, or prefixes of each other.
const NAME: &str = "[ab/é\"\\\\]{0,3}";

#[derive(Debug, Clone)]
struct Rule {
    kind: Kind,
    is_prefix: bool,
    name: String,
    access: Access,
}

impl Rule {
    /// The name of the block, and the quoted name and access.
    fn words(&self) -> (String, String, String) {
        let block = format!(
            "{}{}",
            self.kind.as_str(),
            if self.is_prefix { "_prefix" } else { "" }
        );
        (
            block,
            format!("{:?}", self.name),
            format!("{:?}", self.access.as_str()),
        )
    }
}

fn rules(kinds: &'static [Kind]) -> impl Strategy<Value = Vec<Rule>> {
    let rule = (select(kinds), any::<bool>(), NAME, select(ACCESSES)).prop_map(
        |(kind, is_prefix, name, access)| {
            // Only keys can be listed.
            let access = if access == Access::List && kind != Kind::Key {
                Access::Read
            } else {
                access
            };
            Rule {
                kind,
                is_prefix,
                name,
                access,
            }
        },
    );
    prop::collection::vec(rule, 0..12)
}

fn ruleset(rules: &[Rule]) -> Ruleset {
    let mut ruleset = Ruleset::default();
    for rule in rules {
        ruleset.add_rule(rule.kind, rule.is_prefix, &rule.name, rule.access);
    }
    ruleset
}

/// The rules as HCL blocks, as HCL assignments, and as JSON.
fn notations(rules: &[Rule]) -> [String; 3] {
    let mut blocks = Vec::new();
    let mut assignments = Vec::new();
    let mut json = Vec::new();
    for (block, name, access) in rules.iter().map(Rule::words) {
        blocks.push(format!("{block} {name} {{ policy = {access} }}"));
        assignments.push(format!("{block} = {{ {name} = {{ policy = {access} }} }}"));
        json.push(format!(
            r#""{block}": [{{{name}: [{{"policy": {access}}}]}}]"#
        ));
    }
    [
        blocks.join("\n"),
        assignments.join(" "),
        format!("{{{}}}", json.join(", ")),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 2000,
        rng_seed: RngSeed::Fixed(19),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn every_notation_is_parsed_to_the_same_rules(rules in rules(KINDS)) {
        for text in notations(&rules) {
            prop_assert_eq!(Ruleset::parse(&text), Ok(ruleset(&rules)), "{}", text);
        }
    }

    #[test]
    fn policies_are_merged_in_any_order(first in rules(KINDS), second in rules(KINDS)) {
        let all = ruleset(&[first.clone(), second.clone()].concat());
        for (one, other) in [(&first, &second), (&second, &first)] {
            let mut merged = ruleset(one);
            merged.merge(&ruleset(other));
            prop_assert_eq!(&merged, &all);
        }
    }

    #[test]
    fn the_exact_rule_decides_or_else_the_longest_prefix(
        rules in rules(&[Kind::Key, Kind::Node]),
        name in NAME,
        needed in select(&ACCESSES[..3]),
        default in select(&[DefaultPolicy::Allow, DefaultPolicy::Deny][..]),
    ) {
        let applies = |rule: &&Rule| {
            rule.kind == Kind::Key && if rule.is_prefix { name.starts_with(&rule.name) } else { name == rule.name }
        };
        let decisive = rules.iter().filter(applies).max_by_key(|rule| (!rule.is_prefix, rule.name.len(), rule.access));
        let expected = decisive.map_or(default == DefaultPolicy::Allow, |rule| rule.access.grants(needed));

        let authorizer = Authorizer::new(&ruleset(&rules), default);
        prop_assert_eq!(authorizer.allows(Permission::Of(Kind::Key, &name, needed)), expected);
    }

    #[test]
    fn a_writable_tree_has_only_writable_keys(
        rules in rules(&[Kind::Key]),
        prefix in NAME,
        suffix in NAME,
        default in select(&[DefaultPolicy::Allow, DefaultPolicy::Deny][..]),
    ) {
        let authorizer = Authorizer::new(&ruleset(&rules), default);
        if authorizer.allows(Permission::KeyTree(&prefix)) {
            let key = prefix + &suffix;
            prop_assert!(authorizer.allows(Permission::Of(Kind::Key, &key, Access::Write)));
        }
    }

    #[test]
    fn no_text_causes_a_panic(tokens in prop::collection::vec(select(TOKENS), 0..12)) {
        let _ = Ruleset::parse(&tokens.concat());
    }
}
