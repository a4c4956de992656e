//! Errors of the filter language ([`causeway_util::filter`]) as responses.

pub(crate) use causeway_util::filter::{Filter, FilterError};

use super::failure::Failure;

impl From<FilterError> for Failure {
    fn from(error: FilterError) -> Self {
        Self::internal(format!(
            "Failed to create boolean expression evaluator: {error}"
        ))
    }
}

#[cfg(test)]
mod tests {
    use causeway_api::filter_fields::{NODE, SERVICE, SERVICE_HEALTH};
    use causeway_util::filter::MAX_PATTERNS;
    use serde_json::{Value, json};

    use super::*;

    fn entry() -> Value {
        json!({
            "Node": {"ID": "7f", "Node": "s1", "Address": "127.0.0.1", "Datacenter": "dc1",
                     "TaggedAddresses": {"lan": "127.0.0.1"}, "Meta": {"env": "prod", "a b": "1"}},
            "Service": {"ID": "w", "Service": "web", "Tags": ["v1", "blue"], "Port": 80, "Meta": null,
                        "EnableTagOverride": true, "TaggedAddresses": {"wan": {"Address": "1.2.3.4", "Port": 9}}},
            "Checks": [{"CheckID": "a", "Status": "passing"}, {"CheckID": "b", "Status": "critical"}],
        })
    }

    #[test]
    fn expressions() {
        for (text, holds) in [
            ("Node.Node == s1", true),
            ("Node.Node==s1", true),
            ("Node.Node != s1", false),
            ("Node.Node==`s1`", true),
            (" Node.Node == \"s1\" ", true),
            ("not Node.Node == s1", false),
            ("not not Node.Node == s1", true),
            ("(Node.Node==s1)", true),
            ("not (Node.Node==s1 and Service.Port==81)", true),
            ("Node.Meta.env == prod", true),
            ("Node.Meta[\"a b\"] == \"1\"", true),
            ("Node.Meta.none == x", false),
            ("Node.Meta.none != x", true),
            ("Node.Meta contains env", true),
            ("env in Node.Meta", true),
            ("\"x y\" not in Node.Meta", true),
            ("Service.Meta is empty", true),
            ("Service.Tags is not empty", true),
            ("v1 in Service.Tags", true),
            ("\"v\" in Service.Tags", false),
            ("Service.Tags not contains green", true),
            ("Service.Port == 80", true),
            ("Service.Port != 80", false),
            ("Service.EnableTagOverride == true", true),
            ("Service.TaggedAddresses.wan.Port == 9", true),
            ("Node.Node contains s", true),
            ("1 in Node.Node", true),
            ("Node.ID matches \"^[0-9a-f-]+$\"", true),
            ("Node.ID not matches `^x\\d`", true),
            ("Checks.Status == critical", true),
            ("Checks.Status == warning", false),
            ("Checks is not empty", true),
            (
                "Node.Node == s2 or Service.Service == web and Service.Port == 80",
                true,
            ),
            (
                "(Node.Node == s1 or Service.Service == web) and Service.Port == 81",
                false,
            ),
            ("Node.Address == \"127.0.0.1\"", true),
        ] {
            let filter = Filter::parse(text).unwrap_or_else(|e| panic!("{text}: {e}"));
            filter
                .check(&SERVICE_HEALTH)
                .unwrap_or_else(|e| panic!("{text}: {e}"));
            assert_eq!(filter.matches(&entry()), holds, "{text}");
        }
    }

    #[test]
    fn refusals() {
        let refuse = |text: &str| {
            Filter::parse(text)
                .and_then(|f| f.check(&NODE))
                .map(|()| format!("{text} passed"))
                .unwrap_err()
                .to_string()
        };
        for (text, reason) in [
            (
                "Node==",
                "1:7 (6): no match found, expected: \"-\", \"0\", \"\\\"\", \"`\", [ \\t\\r\\n], [1-9] or [a-zA-Z]",
            ),
            (
                "Node",
                "1:5 (4): no match found, expected: \"!=\", \".\", \"==\", \"[\", [ \\t\\r\\n] or [a-zA-Z0-9_]",
            ),
            (
                "Meta.a==b and",
                "1:14 (13): no match found, expected: [ \\t\\r\\n]",
            ),
            (
                "Node == \"a\" b",
                "1:13 (12): no match found, expected: \"and\", \"or\", [ \\t\\r\\n] or EOF",
            ),
            ("Foo==a", "Selector \"Foo\" is not valid"),
            ("Meta.x.y == 2", "Selector \"Meta.x.y\" is not valid"),
            ("node == s1", "Selector \"node\" is not valid"),
            ("Node in s1", "Selector \"s1\" is not valid"),
            (
                "Node is empty",
                "Invalid match operator \"Is Empty\" for selector \"Node\"",
            ),
            (
                "Node matches \"[\"",
                "Failed to compile regular expression \"[\"",
            ),
            ("!Node==s1", "1:1 (0)"),
            ("(Node==s1", "expected: \")\""),
            ("", "1:1 (0)"),
            ("Meta[x] == 1", "1:6 (5)"),
        ] {
            let text = refuse(text);
            assert!(text.contains(reason), "{text}");
        }
        let port = Filter::parse("Port == abc")
            .unwrap()
            .check(&SERVICE)
            .unwrap_err();
        assert!(matches!(port, FilterError::Coerce { .. }));
    }

    #[test]
    fn depth_and_length_are_bounded() {
        assert_eq!(
            Filter::parse(&"(".repeat(7_000)).unwrap_err(),
            FilterError::TooDeep
        );
        assert_eq!(
            Filter::parse(&"not ".repeat(1_000)).unwrap_err(),
            FilterError::TooDeep
        );
        assert_eq!(
            Filter::parse(&"x".repeat(10_000)).unwrap_err(),
            FilterError::TooLong
        );
        let long = vec!["Node == s1"; 500].join(" or ");
        assert!(Filter::parse(&long).is_ok());
        let patterns = |n| vec!["Node matches `[a-z]{60}`"; n].join(" or ");
        assert!(Filter::parse(&patterns(MAX_PATTERNS)).is_ok());
        assert_eq!(
            Filter::parse(&patterns(MAX_PATTERNS + 1)).unwrap_err(),
            FilterError::TooManyPatterns
        );
    }

    /// Patterns that take a backtracking engine exponential time. Here the time is at most
    /// proportional to the length of the pattern times that of the text.
    #[test]
    #[allow(clippy::disallowed_methods, reason = "measures")]
    fn no_pattern_takes_exponential_time() {
        // Of the processor, where the system tells it: the time of the day depends on what else
        // runs.
        let used = || {
            let text = std::fs::read_to_string("/proc/thread-self/schedstat").ok()?;
            text.split(' ')
                .next()?
                .parse()
                .ok()
                .map(std::time::Duration::from_nanos)
        };
        let text = format!("{}!", "a".repeat(20_000));
        let mut entry = entry();
        entry["Node"]["Node"] = json!(text);
        for pattern in [
            "(a+)+$",
            "(a|aa)+$",
            "(a*)*b",
            "^(([a-z])+.)+[A-Z]([a-z])+$",
            "(.*)*(.*)*(.*)*x",
        ] {
            let began = std::time::Instant::now();
            let before = used();
            let filter = Filter::parse(&format!("Node.Node matches `{pattern}`")).unwrap();
            assert!(!filter.matches(&entry), "{pattern}");
            let took = used()
                .zip(before)
                .map_or_else(|| began.elapsed(), |(now, before)| now - before);
            assert!(
                took < std::time::Duration::from_secs(10),
                "{pattern}: {took:?}"
            );
        }
        for bomb in [
            "(a{1000}){1000}",
            r"\pL{5000}",
            &"(a)".repeat(500),
            "((((a{30}){30}){30}){30}){30}",
        ] {
            let refused = Filter::parse(&format!("Node.Node matches `{bomb}`"));
            assert!(matches!(refused, Err(FilterError::Regex { .. })), "{bomb}");
        }
    }

    #[test]
    #[allow(clippy::disallowed_methods, reason = "a seeded source")]
    fn garbage_never_panics() {
        use rand::{RngExt, SeedableRng};
        let words = [
            "Node", "==", "!=", " ", "(", ")", "not", "and", "or", "\"", "`", "in", "is", "empty",
            "é", "[", "]", ".", "5", "matches",
        ];
        let mut rng = rand::rngs::StdRng::seed_from_u64(7);
        for _ in 0..50_000 {
            let text: String = (0..rng.random_range(0..12))
                .map(|_| words[rng.random_range(0..words.len())])
                .collect();
            if let Ok(filter) = Filter::parse(&text) {
                let _ = filter.check(&NODE);
                filter.matches(&entry());
            }
        }
    }

    #[test]
    fn classes_are_ascii_as_in_consul() {
        for (pattern, name, is_match) in [
            (r"^\w+-\d\s\S\W\D$", "a_1-2 é.x", true),
            (r"^[\w.-]+$", "a-b.c", true),
            (r"^[^\d]$", "1", false),
            (r"^\\w$", r"\w", true),
            (r"\w", "é", false),
            (r"\d", "٣", false),
            (r"\ba\Bb", "éab", true),
        ] {
            let filter = Filter::parse(&format!("Name matches `{pattern}`")).unwrap();
            assert_eq!(
                filter.matches(&json!({"Name": name})),
                is_match,
                "{pattern}"
            );
        }
    }
}
