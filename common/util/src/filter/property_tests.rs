//! Properties of the filter language: expressions mean what Boolean logic says, and no text causes
//! a panic.

use proptest::prelude::*;
use proptest::sample::select;
use serde_json::json;

use super::*;
use crate::testing::{cases, noise};

const SHAPE: Shape = Fields(&[
    ("Name", Text),
    ("Port", Int),
    ("Up", Bool),
    ("Tags", List(&Text)),
    ("Meta", Map(&Text)),
]);

/// Comparisons with every operator, and their results for [`entry`].
const COMPARISONS: &[(&str, bool)] = &[
    ("Name == web", true),
    ("Name!=`web`", false),
    ("Name contains e", true),
    ("Name not contains \"e\"", false),
    ("Name matches `^x`", false),
    ("Name not matches `^x`", true),
    ("Port == 80", true),
    ("Port == -80", false),
    ("Up != true", false),
    ("v1 in Tags", true),
    ("\"v2\" not in Tags", true),
    ("Tags is empty", false),
    ("Meta is not empty", true),
    ("Meta[\"env\"] == prod", true),
    ("Meta.missing == prod", false),
    ("Meta.missing != prod", true),
];

const TOKENS: &[&str] = &[
    "Name",
    "Port",
    "Tags",
    "Meta",
    "Name == a",
    " ",
    "\n",
    ".",
    "[",
    "]",
    "(",
    ")",
    "\"",
    "`",
    "\\",
    "==",
    "!=",
    " and ",
    " or ",
    "not ",
    " in ",
    " is ",
    "empty",
    " matches ",
    " contains ",
    "-",
    "1",
    "é",
];

fn entry() -> Value {
    json!({"Name": "web", "Port": 80, "Up": true, "Tags": ["v1"], "Meta": {"env": "prod"}})
}

/// How tightly the outermost operator of an expression binds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Precedence {
    Or,
    And,
    Not,
}

/// An expression, and its result for [`entry`].
#[derive(Debug, Clone)]
struct Sample {
    text: String,
    precedence: Precedence,
    result: bool,
}

impl Sample {
    /// The text as an operand, in parentheses only where it needs them.
    fn operand(&self, operator: Precedence) -> String {
        if self.precedence < operator {
            format!("({})", self.text)
        } else {
            self.text.clone()
        }
    }
}

fn samples() -> impl Strategy<Value = Sample> {
    let comparison = select(COMPARISONS).prop_map(|(text, result)| Sample {
        text: text.to_owned(),
        precedence: Precedence::Not,
        result,
    });
    comparison.prop_recursive(5, 24, 2, |inner| {
        let operators = select(&[Precedence::Or, Precedence::And, Precedence::Not][..]);
        (operators, inner.clone(), inner, "[ \t\r\n]{1,2}").prop_map(|(precedence, a, b, space)| {
            let [left, right] = [&a, &b].map(|sample| sample.operand(precedence));
            let (text, result) = match precedence {
                Precedence::Or => (
                    format!("{left}{space}or{space}{right}"),
                    a.result || b.result,
                ),
                Precedence::And => (
                    format!("{left}{space}and{space}{right}"),
                    a.result && b.result,
                ),
                Precedence::Not => (format!("not{space}{left}"), !a.result),
            };
            Sample {
                text,
                precedence,
                result,
            }
        })
    })
}

proptest! {
    #![proptest_config(cases(1000))]

    #[test]
    fn expressions_follow_boolean_logic_and_precedence(sample in samples()) {
        let filter = Filter::parse(&sample.text)?;
        prop_assert_eq!(filter.check(&SHAPE), Ok(()));
        prop_assert_eq!(filter.matches(&entry()), sample.result);
    }

    #[test]
    fn quoted_strings_keep_their_characters(name in "(?s).{0,12}") {
        let quoted = name.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
        let filter = Filter::parse(&format!("Name == \"{quoted}\""))?;
        let [same, longer] = [name.clone(), name + "x"].map(|name| json!({"Name": name}));
        prop_assert!(filter.matches(&same) && !filter.matches(&longer));
    }
}

proptest! {
    #![proptest_config(cases(10_000))]

    #[test]
    fn no_text_causes_a_panic(text in noise(TOKENS, 10)) {
        match Filter::parse(&text) {
            Ok(filter) => {
                let _ = filter.check(&SHAPE);
                let negated = Filter::parse(&format!("not ({text})"))?;
                prop_assert_eq!(negated.matches(&entry()), !filter.matches(&entry()));
            }
            Err(FilterError::Syntax { offset, .. }) => prop_assert!(text.is_char_boundary(offset)),
            Err(_) => {}
        }
    }
}
