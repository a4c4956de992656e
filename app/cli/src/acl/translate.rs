//! `acl translate-rules`: converts rules from before Consul 1.4, where all names were prefixes, to
//! the current language.

use std::process::ExitCode;

use causeway_proto::access::{RuleError, Ruleset};
use causeway_util::hcl;

use super::{LEGACY_FLAG_DOC, read_rules};
use crate::args::{Command, Input, Outcome, Rest, fail, print_out, rejected_flag};

/// `acl translate-rules`.
pub static COMMAND: Command = Command {
    name: "acl translate-rules",
    operands: "RULES",
    rest: Rest::Flags,
    about: "Translate ACL rules from before Consul 1.4",
    more: "RULES is the text of the rules, @FILE, or - for standard input. Needs no agent.",
    flags: &[
        rejected_flag("token-accessor", "", LEGACY_FLAG_DOC),
        rejected_flag("token-secret", "", LEGACY_FLAG_DOC),
    ],
    http: true,
    run,
};

/// Consul's error; tokens have no rules of their own.
pub(crate) const NO_RULES: &str = "Token is not a legacy token with rules";
/// Blocks whose names were prefixes.
const KINDS: [&str; 7] = [
    "agent", "event", "key", "node", "query", "service", "session",
];

fn run(input: &Input) -> Outcome {
    let [rules] = input.operands.as_slice() else {
        return fail("Error! Missing TRANSLATE argument");
    };
    if input.bool("token-accessor") || input.bool("token-secret") {
        return fail(NO_RULES);
    }
    match read_rules(rules) {
        Ok(text) => match Ruleset::prepare(&text) {
            Ok(text) => {
                print_out(&translated(&text));
                Ok(ExitCode::SUCCESS)
            }
            Err(e) => fail(&format!("Error translating rules: {e}")),
        },
        Err(e) => fail(&format!("Error loading rules: {e}")),
    }
}

/// The reason why the rules of a legacy token have no translation.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LegacyError {
    #[error(transparent)]
    Invalid(#[from] RuleError),
    #[error("{0:?} has no effect in legacy rules, but would have one in a policy")]
    Ignored(String),
}

/// Translates the rules of a legacy token into those of a policy that grants the same.
pub(crate) fn legacy_rules(text: &str) -> Result<String, LegacyError> {
    let text = &Ruleset::with_lower_case_keywords(text)?;
    let members = hcl::parse_rules(text).map_err(RuleError::from)?;
    let mut blocks = members.iter().filter_map(|member| member.keys.first());
    if let Some(block) = blocks.find(|block| *block == "acl" || block.ends_with("_prefix")) {
        return Err(LegacyError::Ignored(block.clone()));
    }

    let rules = translated(text);
    Ruleset::parse(&rules)?;
    Ok(rules)
}

/// Appends `_prefix` to the names of blocks, in HCL or JSON.
fn translated(text: &str) -> String {
    let is_json = text.trim_start().starts_with('{');
    let mut out = String::new();
    let mut rest = text;
    let mut depth = 0_usize;

    while let Some(first) = rest.chars().next() {
        let length = match first {
            '"' => string(rest),
            '#' => rest.find('\n').unwrap_or(rest.len()),
            '/' if rest.starts_with("//") => rest.find('\n').unwrap_or(rest.len()),
            '/' if rest.starts_with("/*") => rest[2..].find("*/").map_or(rest.len(), |at| at + 4),
            c if c.is_alphanumeric() || c == '_' => rest
                .find(|c: char| !(c.is_alphanumeric() || c == '_' || c == '-'))
                .unwrap_or(rest.len()),
            c => {
                depth = match c {
                    '{' => depth + 1,
                    '}' => depth.saturating_sub(1),
                    _ => depth,
                };
                c.len_utf8()
            }
        };

        let (token, after) = rest.split_at(length);
        if is_json && depth == 1 && KINDS.contains(&token.trim_matches('"')) {
            out.push_str(&format!("\"{}_prefix\"", token.trim_matches('"')));
        } else if depth == 0 && KINDS.contains(&token) {
            out.push_str(&format!("{token}_prefix"));
        } else {
            out.push_str(token);
        }
        rest = after;
    }
    out
}

/// Length in bytes of the string at the start, including its quotes.
fn string(text: &str) -> usize {
    let mut escaped = false;
    for (at, c) in text.char_indices().skip(1) {
        match c {
            _ if escaped => escaped = false,
            '\\' => escaped = true,
            '"' => return at + 1,
            _ => {}
        }
    }
    text.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kinds_become_beginnings_and_nothing_else_changes() {
        let old = "# key of all\nkey \"\" { policy = \"read\" }\nservice \"key { \\\" \" {\n  policy = \"write\" // key\n}\n/*/ node */ node \"a\" { policy = \"deny\" }\noperator = \"read\"\nkeyring = \"write\"\n";
        let new = "# key of all\nkey_prefix \"\" { policy = \"read\" }\nservice_prefix \"key { \\\" \" {\n  policy = \"write\" // key\n}\n/*/ node */ node_prefix \"a\" { policy = \"deny\" }\noperator = \"read\"\nkeyring = \"write\"\n";
        assert_eq!(translated(old), new);
        assert_eq!(translated(new), new);
    }

    #[test]
    fn legacy_rules_grant_the_same_as_before_or_are_refused() {
        let json = r#"{"key": {"node": {"policy": "read"}}, "operator": "read"}"#;
        assert_eq!(
            legacy_rules(json).unwrap(),
            json.replace("\"key\"", "\"key_prefix\"")
        );
        assert_eq!(
            legacy_rules(r#"Key "secret/" { policy = "deny" }"#).unwrap(),
            r#"key_prefix "secret/" { policy = "deny" }"#
        );
        for ignored in [
            "ACL = \"write\"",
            "acl = \"write\"",
            "key_prefix \"\" { policy = \"write\" }",
        ] {
            assert!(
                matches!(legacy_rules(ignored), Err(LegacyError::Ignored(_))),
                "{ignored}"
            );
        }
    }
}
