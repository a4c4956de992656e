//! Reads the text of a policy, and notices the parts of it that have no effect.
//!
//! A new policy is stored with its keywords in lower case, which every release reads alike. Up to
//! release 0.7.0, a keyword with capitals was stored as it came, and skipped. Such a rule denies
//! what it says, but never begins to grant something.

use causeway_util::hcl::{self, Member, Node};

use super::{Access, Kind, RuleError, Ruleset, add};

/// Maximum length of a policy, in bytes.
const MAX_POLICY_BYTES: usize = 512 << 10;
/// Keywords of later Consul versions for features that Causeway lacks, so that they decide nothing.
const LATER_SETTINGS: [&str; 2] = ["mesh", "peering"];
/// The same for blocks.
const LATER_BLOCKS: [&str; 2] = ["identity", "identity_prefix"];
const TENANCY_BLOCKS: [&str; 4] = [
    "namespace",
    "namespace_prefix",
    "partition",
    "partition_prefix",
];

/// A part of a policy that does not do what it says.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {keyword:?} {problem}")]
pub struct Flaw {
    line: usize,
    keyword: String,
    problem: Problem,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
enum Problem {
    #[error("is no keyword of the rules; correct or remove it")]
    Unknown,
    #[error("has no effect inside this rule; check its spelling, and the braces before it")]
    Nested,
    #[error("has no effect, nor have the rules in it; write them outside of the block")]
    Tenancy,
    #[error("is set twice with different values; keep one")]
    Repeated,
    #[error("is not written as a rule; check its value and its braces")]
    Malformed,
    #[error("is stored with capitals, so it grants nothing; write it in lower case")]
    Capitals,
}

/// A keyword as it is written.
#[derive(Clone, Copy)]
struct Word<'a> {
    text: &'a str,
    offset: usize,
}

impl<'a> Word<'a> {
    fn of(member: &'a Member) -> Self {
        Self {
            text: member.keys.first().map_or("", String::as_str),
            offset: member.offset,
        }
    }

    fn flaw(self, problem: Problem, policy: &str) -> Flaw {
        let before = policy.get(..self.offset).unwrap_or_default();
        Flaw {
            line: before.matches('\n').count() + 1,
            keyword: self.text.chars().take(64).collect(),
            problem,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Target<'a> {
    Acl,
    Keyring,
    Operator,
    Named {
        kind: Kind,
        is_prefix: bool,
        name: &'a str,
    },
}

impl Target<'_> {
    fn add_to(self, rules: &mut Ruleset, access: Access) {
        match self {
            Self::Acl => add(&mut rules.acl, access),
            Self::Keyring => add(&mut rules.keyring, access),
            Self::Operator => add(&mut rules.operator, access),
            Self::Named {
                kind,
                is_prefix,
                name,
            } => rules.add_rule(kind, is_prefix, name, access),
        }
    }
}

/// The keyword of a block with a name.
#[derive(Clone, Copy)]
struct Block {
    keyword: &'static str,
    kind: Kind,
    is_prefix: bool,
}

#[derive(Default)]
struct Reader<'a> {
    /// Whether keywords with capitals are skipped.
    is_case_sensitive: bool,
    rules: Vec<(Target<'a>, Access)>,
    /// The keywords with capitals that were read.
    capitals: Vec<Word<'a>>,
    /// The first part without effect.
    problem: Option<(Word<'a>, Problem)>,
}

impl<'a> Reader<'a> {
    fn is(&mut self, word: Word<'a>, keyword: &str) -> bool {
        if word.text == keyword {
            return true;
        }
        let is_match = !self.is_case_sensitive && word.text.eq_ignore_ascii_case(keyword);
        if is_match {
            self.capitals.push(word);
        }
        is_match
    }

    fn note(&mut self, word: Word<'a>, problem: Problem) {
        self.problem.get_or_insert((word, problem));
    }

    /// Reads a member of the top level.
    fn member(&mut self, member: &'a Member) -> Result<(), RuleError> {
        let word = Word::of(member);
        let names = member.keys.get(1..).unwrap_or_default();
        for (keyword, target) in [
            ("acl", Target::Acl),
            ("keyring", Target::Keyring),
            ("operator", Target::Operator),
        ] {
            if self.is(word, keyword) {
                return self.setting(keyword, target, &member.value);
            }
        }
        for (keyword, kind, is_prefix) in Kind::BLOCKS {
            if self.is(word, keyword) {
                let block = Block {
                    keyword,
                    kind,
                    is_prefix,
                };
                return self.block(block, names, &member.value);
            }
        }

        let is_among = |all: &[&str]| {
            all.iter()
                .any(|keyword| word.text.eq_ignore_ascii_case(keyword))
        };
        let problem = if is_among(&LATER_SETTINGS) {
            match member.value {
                Node::Text(_) => None,
                _ => Some((word, Problem::Malformed)),
            }
        } else if is_among(&LATER_BLOCKS) {
            // It is written like the rule of a service, and may hide a misplaced rule as well.
            let block = Block {
                keyword: "identity",
                kind: Kind::Service,
                is_prefix: false,
            };
            let mut unused = Self::default();
            let read = unused.block(block, names, &member.value);
            read.map_or(Some((word, Problem::Malformed)), |()| unused.problem)
        } else if is_among(&TENANCY_BLOCKS) {
            Some((word, Problem::Tenancy))
        } else {
            Some((word, Problem::Unknown))
        };
        self.problem = self.problem.or(problem);
        Ok(())
    }

    /// Reads a rule without a name, such as `operator = "read"`.
    fn setting(
        &mut self,
        keyword: &str,
        target: Target<'a>,
        value: &Node,
    ) -> Result<(), RuleError> {
        let Node::Text(text) = value else {
            return Err(RuleError::Setting(keyword.to_owned()));
        };
        // Empty counts as absent.
        if text.is_empty() {
            return Ok(());
        }
        let access = Access::parse(text, false).ok_or_else(|| RuleError::Access {
            block: keyword.to_owned(),
            name: String::new(),
            value: text.clone(),
            list: false,
        })?;
        self.rules.push((target, access));
        Ok(())
    }

    /// Reads a named block: `key "a" { policy = "read" }`, `key = { a = { ... } }`,
    /// `"key": { "a": { ... } }`, `"key": [ ... ]`.
    fn block(
        &mut self,
        block: Block,
        keys: &'a [String],
        value: &'a Node,
    ) -> Result<(), RuleError> {
        match (keys, value) {
            ([], Node::Object(members)) => members
                .iter()
                .try_for_each(|member| self.block(block, &member.keys, &member.value)),
            ([] | [_], Node::List(values)) => values
                .iter()
                .try_for_each(|value| self.block(block, keys, value)),
            ([name], Node::Object(members)) => self.rule(block, name, members),
            _ => Err(RuleError::Shape(block.keyword.to_owned())),
        }
    }

    /// Reads what is between the braces of a rule.
    fn rule(
        &mut self,
        block: Block,
        name: &'a str,
        members: &'a [Member],
    ) -> Result<(), RuleError> {
        let mut policy = None;
        let mut intentions = None;
        for member in members {
            let word = Word::of(member);
            let slot = match member.keys.len() {
                1 if self.is(word, "policy") => &mut policy,
                1 if block.kind == Kind::Service && self.is(word, "intentions") => &mut intentions,
                // Consul's controller for Kubernetes writes this.
                1 if block.kind == Kind::Service
                    && word.text == "intention"
                    && matches!(&member.value, Node::Text(text) if text == "read") =>
                {
                    &mut intentions
                }
                _ => {
                    self.note(word, Problem::Nested);
                    continue;
                }
            };
            // The last one counts, as in Consul.
            let earlier = slot.replace(&member.value);
            if earlier.is_some_and(|earlier| *earlier != member.value) {
                self.note(word, Problem::Repeated);
            }
        }

        let text = |value: Option<&'a Node>| match value {
            Some(Node::Text(text)) => Ok(text.as_str()),
            Some(_) => Err(RuleError::Shape(block.keyword.to_owned())),
            None => Ok(""),
        };
        let list = block.kind == Kind::Key;
        let read = |kind, text: &str| {
            let access = Access::parse(text, list).ok_or_else(|| RuleError::Access {
                block: block.keyword.to_owned(),
                name: name.to_owned(),
                value: text.to_owned(),
                list,
            })?;
            let target = Target::Named {
                kind,
                is_prefix: block.is_prefix,
                name,
            };
            Ok::<_, RuleError>((target, access))
        };
        self.rules.push(read(block.kind, text(policy)?)?);
        match text(intentions)? {
            "" => {}
            text => self.rules.push(read(Kind::Intention, text)?),
        }
        Ok(())
    }

    /// Reads a member of a stored policy. Only what every release refuses is an error.
    fn stored(member: &'a Member) -> Result<Self, RuleError> {
        let mut any_case = Self::default();
        let read = any_case.member(member);
        let Some(&capitals) = any_case.capitals.first() else {
            return read.map(|()| any_case);
        };

        let mut stored = Self {
            is_case_sensitive: true,
            ..Self::default()
        };
        stored.member(member)?;
        let is_denial = |(_, access): &(Target<'_>, Access)| *access == Access::Deny;
        let is_whole = any_case.rules == stored.rules || any_case.rules.iter().all(is_denial);
        if read.is_err() || !is_whole {
            any_case.note(capitals, Problem::Capitals);
        }
        stored.problem = any_case.problem;
        let denials = any_case.rules.into_iter().filter(is_denial);
        stored.rules.extend(denials);
        Ok(stored)
    }
}

fn members(text: &str) -> Result<Vec<Member>, RuleError> {
    if text.len() > MAX_POLICY_BYTES {
        return Err(RuleError::TooLarge);
    }
    Ok(hcl::parse_rules(text)?)
}

/// The rules of a stored policy, and its first flaw.
fn read(text: &str) -> Result<(Ruleset, Option<Flaw>), RuleError> {
    let members = members(text)?;
    let mut rules = Ruleset::default();
    let mut problem = None;
    for member in &members {
        let read = Reader::stored(member)?;
        problem = problem.or(read.problem);
        for (target, access) in read.rules {
            // The strongest one counts here, and the last one in Consul.
            let earlier = match target {
                Target::Acl => rules.acl,
                Target::Keyring => rules.keyring,
                Target::Operator => rules.operator,
                Target::Named { .. } => None,
            };
            if earlier.is_some_and(|earlier| earlier != access) {
                problem.get_or_insert((Word::of(member), Problem::Repeated));
            }
            target.add_to(&mut rules, access);
        }
    }
    let flaw = problem.map(|(word, problem)| word.flaw(problem, text));
    Ok((rules, flaw))
}

impl Ruleset {
    /// Parses a stored policy, without the parts that have no effect.
    pub fn parse(text: &str) -> Result<Self, RuleError> {
        read(text).map(|(rules, _)| rules)
    }

    /// The first part of a stored policy that has no effect. `None`, too, if it cannot be parsed.
    pub fn flaw(text: &str) -> Option<Flaw> {
        read(text).ok()?.1
    }

    /// The text to store for a policy whose keywords count in any case, as they do in Consul.
    pub fn with_lower_case_keywords(text: &str) -> Result<String, RuleError> {
        let members = members(text)?;
        let mut reader = Reader::default();
        for member in &members {
            // A misspelt `policy` leaves its rule without one, and is the better thing to name.
            reader.problem = None;
            reader
                .member(member)
                .map_err(|error| match reader.problem {
                    Some((word, problem)) => word.flaw(problem, text).into(),
                    None => error,
                })?;
        }
        let mut lower = text.to_owned();
        for Word { text, offset } in reader.capitals {
            let is_quoted = lower.as_bytes().get(offset) == Some(&b'"');
            let start = offset + usize::from(is_quoted);
            // A keyword that is written with escapes stays, and is a flaw.
            let written = lower.get_mut(start..start + text.len());
            if let Some(written) = written.filter(|written| **written == *text) {
                written.make_ascii_lowercase();
            }
        }
        Ok(lower)
    }

    /// The text to store for a new policy, all of which must take effect.
    pub fn prepare(text: &str) -> Result<String, RuleError> {
        let lower = Self::with_lower_case_keywords(text)?;
        match read(&lower)?.1 {
            Some(flaw) => Err(flaw.into()),
            None => Ok(lower),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const READ_ALL: &str = "key_prefix \"\" { policy = \"read\" }\n";
    const DENY: &str = r#"key_prefix "Secret/" { policy = "deny" }"#;

    #[test]
    fn the_rule_of_consuls_controller_is_accepted() {
        let rule = |value| format!(r#"service "x" {{ policy = "write" intention = "{value}" }}"#);
        assert_eq!(Ruleset::prepare(&rule("read")), Ok(rule("read")));
        assert!(Ruleset::prepare(&rule("deny")).is_err());
    }

    #[test]
    fn an_error_says_what_to_write() {
        for (rules, expected) in [
            (r#"operator { policy = "read" }"#, r#"operator = "read""#),
            ("\nkey \"a\" { polcy = \"read\" }", r#"line 2: "polcy""#),
        ] {
            let error = Ruleset::prepare(rules).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    fn after_read_all(text: &str) -> Ruleset {
        Ruleset::parse(&format!("{READ_ALL}{text}")).unwrap()
    }

    #[test]
    fn a_stored_denial_counts_in_any_case() {
        for text in [
            r#"Key_Prefix "Secret/" { policy = "deny" }"#,
            r#"KEY_PREFIX "Secret/" { Policy = "Deny" }"#,
            r#"key_prefix "Secret/" { policy = "read" Policy = "deny" }"#,
        ] {
            assert_eq!(after_read_all(text), after_read_all(DENY), "{text}");
        }
        assert_eq!(Ruleset::flaw(r#"Operator = "deny""#), None);
    }

    #[test]
    fn a_stored_rule_that_had_no_effect_loads_grants_nothing_and_is_a_flaw() {
        for (text, keyword, problem) in [
            (r#"Key "a" { policy = "write" }"#, "Key", Problem::Capitals),
            (r#"ACL = "write""#, "ACL", Problem::Capitals),
            (r#"Key "a" { policy = "no" }"#, "Key", Problem::Capitals),
            ("Operator { a = 1 }", "Operator", Problem::Capitals),
            (
                r#"key_prefx "a" { policy = "deny" }"#,
                "key_prefx",
                Problem::Unknown,
            ),
            (
                r#"namespace "default" { acl = "write" }"#,
                "namespace",
                Problem::Tenancy,
            ),
            (r#"mesh { acl = "write" }"#, "mesh", Problem::Malformed),
            (
                r#"identity "a" { policy = "read" acl = "deny" }"#,
                "acl",
                Problem::Nested,
            ),
            (
                r#"key_prefix "" { policy = "read" key "a" { policy = "deny" } }"#,
                "key",
                Problem::Nested,
            ),
            (
                r#"key_prefix "" { policy = "read" Policy = "write" }"#,
                "Policy",
                Problem::Repeated,
            ),
            (
                r#"key_prefix "" { policy = "deny" policy = "read" }"#,
                "policy",
                Problem::Repeated,
            ),
        ] {
            assert_eq!(after_read_all(text), after_read_all(""), "{text}");
            let expected = Flaw {
                line: 2,
                keyword: keyword.to_owned(),
                problem,
            };
            assert_eq!(Ruleset::flaw(&format!("{READ_ALL}{text}")), Some(expected));
        }
    }

    #[test]
    fn a_new_policy_changes_only_in_the_case_of_its_keywords() {
        for (written, stored) in [
            (
                "\u{feff}# Key\nKey \"Key\" { POLICY = \"Read\" } Operator = \"read\"",
                "\u{feff}# Key\nkey \"Key\" { policy = \"Read\" } operator = \"read\"",
            ),
            (
                r#"{"Service": {"Policy": {"Policy": "read", "Intentions": "read"}}}"#,
                r#"{"service": {"Policy": {"policy": "read", "intentions": "read"}}}"#,
            ),
        ] {
            assert_eq!(Ruleset::prepare(written).as_deref(), Ok(stored));
        }
        let later = r#"mesh = "write" Peering = "read" acl = "read" acl = "read"
            identity_prefix "" { policy = "write" intentions = "write" }
            key "a" { policy = "read" } key "a" { policy = "write" }"#;
        assert_eq!(Ruleset::prepare(later).as_deref(), Ok(later));
        for refused in [
            r#""\u004bey" "a" { policy = "read" }"#,
            r#"Key "a" { policy = "no" }"#,
            r#"acl = "write" acl = "read""#,
        ] {
            assert!(Ruleset::prepare(refused).is_err(), "{refused}");
        }
    }
}
