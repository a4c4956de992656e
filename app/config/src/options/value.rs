//! Converts values of files and flags to an option's type.

use std::time::Duration;

use causeway_util::{boolean, duration as go};
use serde_json::{Number, Value};

use super::def::Kind;

/// Reason why a value does not fit its option. The text continues the name of the key or flag.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ValueError {
    #[error("must be {}, not {found}", expected.as_str())]
    Type { expected: Kind, found: String },
    #[error("must be true or false, not {0:?}")]
    Boolean(String),
    #[error("must be a whole number, not {0:?}")]
    Integer(String),
    #[error("{0} is not a whole number")]
    Fraction(Number),
    #[error("{0:?} is not a duration; write it as \"10s\", \"500ms\" or \"1h30m\"")]
    Duration(String),
    #[error("is {0} without a unit; write \"{0}s\" for seconds")]
    NoUnit(Number),
    #[error("is one text, and a list is wanted: write {0}")]
    SeveralInOne(Value),
    #[error("the value of {0:?} must be text")]
    MapValue(String),
    #[error("must be key:value, not {0:?}")]
    Pair(String),
    #[error("cannot be given as a flag")]
    NotAFlag,
}

/// Checks the type of a value from a file, and normalises it (durations to nanoseconds, lists to
/// arrays).
pub fn check(kind: Kind, value: &Value) -> Result<Value, ValueError> {
    match (kind, value) {
        (Kind::Raw, v) => Ok(v.clone()),
        (Kind::Text, Value::String(_)) | (Kind::Flag, Value::Bool(_)) => Ok(value.clone()),
        (Kind::Text, Value::Number(n)) => Ok(Value::String(n.to_string())),
        (Kind::Flag, Value::String(s)) => from_text(Kind::Flag, s),
        (Kind::Number, Value::Number(n)) => to_integer(n)
            .map(Value::from)
            .ok_or_else(|| ValueError::Fraction(n.clone())),
        (Kind::Number, Value::String(s)) => from_text(Kind::Number, s),
        (Kind::Duration, Value::Number(n)) => match to_integer(n) {
            Some(ns) if ns == 0 || ns >= MIN_DURATION_NANOS => Ok(Value::from(ns)),
            _ => Err(ValueError::NoUnit(n.clone())),
        },
        (Kind::Duration, Value::String(s)) => from_text(Kind::Duration, s),
        (Kind::List, Value::String(text)) if !holds_several(text) => {
            Ok(Value::Array(vec![value.clone()]))
        }
        // The words of such an entry belong together.
        (Kind::List, Value::String(text))
            if text.starts_with("exec=") || text.contains("provider=") =>
        {
            Err(ValueError::SeveralInOne(Value::from([text.as_str()])))
        }
        (Kind::List, Value::String(text)) => {
            let items: Vec<&str> = text
                .split([',', ' ', '\t', '\n'])
                .filter(|item| !item.is_empty())
                .collect();
            Err(ValueError::SeveralInOne(Value::from(items)))
        }
        (Kind::List, Value::Array(items)) if items.iter().all(Value::is_string) => {
            Ok(value.clone())
        }
        (Kind::Map, Value::Object(map)) => {
            let mut out = serde_json::Map::new();
            for (k, v) in map {
                let text = match v {
                    Value::Null => continue,
                    Value::String(s) => s.clone(),
                    Value::Number(n) => n.to_string(),
                    Value::Bool(b) => b.to_string(),
                    _ => return Err(ValueError::MapValue(k.clone())),
                };
                out.insert(k.clone(), Value::String(text));
            }
            Ok(Value::Object(out))
        }
        // A single HCL block is parsed as a list of one object.
        (Kind::Map, Value::Array(items)) if items.len() == 1 => check(Kind::Map, &items[0]),
        (kind, v) => Err(ValueError::Type {
            expected: kind,
            found: describe(v),
        }),
    }
}

/// Minimum for durations given as numbers: a millisecond. Smaller ones are most likely in another
/// unit.
const MIN_DURATION_NANOS: i64 = 1_000_000;

/// An integer, written with or without a decimal point.
fn to_integer(n: &Number) -> Option<i64> {
    #[allow(
        clippy::cast_possible_truncation,
        reason = "checked: beyond 2^53 a float does not say which number it is"
    )]
    let of_float = || {
        n.as_f64()
            .filter(|n| n.fract() == 0.0 && n.abs() < 9e15)
            .map(|n| n as i64)
    };
    n.as_i64().or_else(of_float)
}

/// Whether a string looks like several items: it has commas or spaces outside of address templates.
fn holds_several(text: &str) -> bool {
    let mut plain = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once("{{") {
        plain.push_str(before);
        rest = after.split_once("}}").map_or("", |(_, after)| after);
    }
    plain.push_str(rest);
    plain
        .trim()
        .contains(|c: char| c == ',' || c.is_whitespace())
}

/// Names a value without any text in it, which may be a secret.
fn describe(v: &Value) -> String {
    match v {
        Value::String(_) => "text".to_owned(),
        Value::Array(_) => "this list".to_owned(),
        Value::Object(_) => "a block".to_owned(),
        plain => plain.to_string(),
    }
}

/// Parses the text of a flag or default.
pub fn from_text(kind: Kind, text: &str) -> Result<Value, ValueError> {
    match kind {
        Kind::Text => Ok(Value::String(text.to_owned())),
        Kind::Flag => boolean::parse(text)
            .map(Value::Bool)
            .ok_or_else(|| ValueError::Boolean(text.to_owned())),
        Kind::Number => text
            .trim()
            .parse::<i64>()
            .map(Value::from)
            .map_err(|_| ValueError::Integer(text.to_owned())),
        Kind::Duration => {
            duration(text).map(|d| Value::from(u64::try_from(d.as_nanos()).unwrap_or(u64::MAX)))
        }
        Kind::List => Ok(Value::Array(vec![Value::String(text.to_owned())])),
        Kind::Map => match text.split_once(':') {
            Some((k, v)) => Ok(serde_json::json!({ k: v })),
            None => Err(ValueError::Pair(text.to_owned())),
        },
        Kind::Raw => Err(ValueError::NotAFlag),
    }
}

/// Parses a duration in Go's notation: `"300ms"`, `"1.5h"`, `"2h45m"`; `"0"`.
pub fn duration(text: &str) -> Result<Duration, ValueError> {
    go::parse(text).map_err(|_| ValueError::Duration(text.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations() {
        for (text, ms) in [
            ("10s", 10_000),
            ("500ms", 500),
            ("1h30m", 5_400_000),
            ("1.5s", 1500),
            ("0", 0),
            ("+2m", 120_000),
        ] {
            assert_eq!(duration(text), Ok(Duration::from_millis(ms)), "{text}");
        }
        for bad in ["", "10", "s", "10x", "-1s", "1s2", "9999999999h"] {
            assert!(duration(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn types() {
        assert_eq!(
            check(Kind::List, &Value::from("a")),
            Ok(serde_json::json!(["a"]))
        );
        assert_eq!(
            check(Kind::Map, &serde_json::json!([{"a": 1}])),
            Ok(serde_json::json!({"a": "1"}))
        );
        assert_eq!(
            check(Kind::Map, &serde_json::json!({"rack": null})),
            Ok(serde_json::json!({}))
        );
        assert!(check(Kind::Number, &Value::from("x")).is_err());
        assert!(check(Kind::Number, &serde_json::json!(1.5)).is_err());
        assert!(check(Kind::Flag, &Value::from(3)).is_err());
        assert!(check(Kind::Text, &serde_json::json!(["a"])).is_err());
        assert_eq!(
            check(Kind::Number, &serde_json::json!(8500.0)),
            Ok(Value::from(8500))
        );
    }

    #[test]
    fn durations_have_a_unit() {
        for (number, expected) in [
            (serde_json::json!(0), Ok(0)),
            (serde_json::json!(1_000_000_000), Ok(1_000_000_000)),
            (
                serde_json::json!(30),
                Err("is 30 without a unit; write \"30s\" for seconds"),
            ),
            (
                serde_json::json!(1.5),
                Err("is 1.5 without a unit; write \"1.5s\" for seconds"),
            ),
            (
                serde_json::json!(-5),
                Err("is -5 without a unit; write \"-5s\" for seconds"),
            ),
        ] {
            let expected = expected.map(Value::from).map_err(str::to_owned);
            assert_eq!(
                check(Kind::Duration, &number).map_err(|e| e.to_string()),
                expected,
                "{number}"
            );
        }
    }

    #[test]
    fn one_text_is_a_list_of_one_and_never_of_several() {
        for (text, expected) in [
            ("a", None),
            ("10.0.0.1:8301", None),
            ("{{ GetInterfaceIP \"eth0\" }}", None),
            ("a,b", Some(r#"["a","b"]"#)),
            ("10.0.0.1, 10.0.0.2", Some(r#"["10.0.0.1","10.0.0.2"]"#)),
            ("/bin/echo hello", Some(r#"["/bin/echo","hello"]"#)),
        ] {
            let expected = match expected {
                None => Ok(serde_json::json!([text])),
                Some(list) => Err(format!("is one text, and a list is wanted: write {list}")),
            };
            assert_eq!(
                check(Kind::List, &Value::from(text)).map_err(|e| e.to_string()),
                expected,
                "{text}"
            );
        }
    }
}
