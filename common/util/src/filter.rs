//! Consul's filter language (`?filter=Node.Meta.env == "prod" and "web" in Service.Tags`): parsing,
//! validation of selectors, and evaluation on rendered JSON. Errors are worded like go-bexpr's.

mod row;

use regex::Regex;
use serde_json::Value;

use self::Shape::{Bool, Fields, Int, List, Map, Text};
pub use self::row::{Comparison, Row};
use crate::boolean;
use crate::pattern::Budget;

/// Maximum length of an expression, in bytes.
const MAX_EXPRESSION_BYTES: usize = 8 * 1024;
/// Maximum nesting of `not` and parentheses.
const MAX_DEPTH: u32 = 64;

/// Maximum number of regular expressions in one expression.
pub const MAX_PATTERNS: usize = 32;

/// Type of a field that selectors may refer to.
#[derive(Debug, Clone, Copy)]
pub enum Shape {
    /// A text.
    Text,
    /// A whole number.
    Int,
    /// True or false.
    Bool,
    /// A list.
    List(&'static Shape),
    /// A map with arbitrary keys.
    Map(&'static Shape),
    /// A struct: its fields by name.
    Fields(&'static [(&'static str, Shape)]),
}

/// Reason of a rejected expression. The text does not repeat the expression; the caller adds it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FilterError {
    #[error("1:{} ({offset}): no match found, expected: {expected}", offset + 1)]
    Syntax {
        offset: usize,
        expected: &'static str,
    },
    #[error("Selector {0:?} is not valid")]
    Selector(String),
    #[error("Invalid match operator {operator:?} for selector {selector:?}")]
    Operator {
        operator: &'static str,
        selector: String,
    },
    #[error("Failed to compile regular expression {text:?}: {reason}")]
    Regex { text: String, reason: String },
    #[error("{text:?} is no {expected} for selector {selector:?}")]
    Coerce {
        text: String,
        expected: &'static str,
        selector: String,
    },
    #[error("the expression is longer than {MAX_EXPRESSION_BYTES} bytes")]
    TooLong,
    #[error("there are more than {MAX_PATTERNS} regular expressions")]
    TooManyPatterns,
    #[error("the expression is nested more than {MAX_DEPTH} deep")]
    TooDeep,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Op {
    Equal,
    NotEqual,
    In,
    NotIn,
    Empty,
    NotEmpty,
    Matches,
    NotMatches,
}

impl Op {
    fn name(self) -> &'static str {
        match self {
            Self::Equal => "Equal",
            Self::NotEqual => "Not Equal",
            Self::In => "In",
            Self::NotIn => "Not In",
            Self::Empty => "Is Empty",
            Self::NotEmpty => "Is Not Empty",
            Self::Matches => "Matches",
            Self::NotMatches => "Not Matches",
        }
    }

    fn is_negated(self) -> bool {
        matches!(
            self,
            Self::NotEqual | Self::NotIn | Self::NotEmpty | Self::NotMatches
        )
    }
}

#[derive(Debug, Clone)]
struct Match {
    path: Vec<String>,
    op: Op,
    value: String,
    regex: Option<Regex>,
}

#[derive(Debug, Clone)]
enum Expr {
    And(Vec<Expr>),
    Or(Vec<Expr>),
    Not(Box<Expr>),
    Match(Match),
}

/// A parsed expression.
#[derive(Debug, Clone)]
pub struct Filter(Expr);

impl Filter {
    /// Parses an expression.
    pub fn parse(text: &str) -> Result<Self, FilterError> {
        Self::parse_within(text, &mut Budget::default())
    }

    /// Parses one of several expressions whose patterns share a budget.
    pub fn parse_within(text: &str, budget: &mut Budget) -> Result<Self, FilterError> {
        if text.len() > MAX_EXPRESSION_BYTES {
            return Err(FilterError::TooLong);
        }
        let mut parser = Parser {
            text,
            offset: 0,
            patterns: 0,
            budget,
        };
        parser.skip_space();
        let expr = parser.or(0)?;
        parser.skip_space();
        if parser.offset < text.len() {
            return Err(parser.syntax_error("\"and\", \"or\", [ \\t\\r\\n] or EOF"));
        }
        Ok(Self(expr))
    }

    /// Validates selectors and their operators against the type of the entries.
    pub fn check(&self, shape: &Shape) -> Result<(), FilterError> {
        self.0.check(shape)
    }

    /// Whether a rendered entry matches.
    pub fn matches(&self, entry: &Value) -> bool {
        self.0.matches(entry)
    }
}

impl Expr {
    fn check(&self, shape: &Shape) -> Result<(), FilterError> {
        match self {
            Self::And(all) | Self::Or(all) => all.iter().try_for_each(|e| e.check(shape)),
            Self::Not(expr) => expr.check(shape),
            Self::Match(m) => m.check(shape),
        }
    }

    fn matches(&self, entry: &Value) -> bool {
        match self {
            Self::And(all) => all.iter().all(|e| e.matches(entry)),
            Self::Or(any) => any.iter().any(|e| e.matches(entry)),
            Self::Not(expr) => !expr.matches(entry),
            Self::Match(m) => m.matches_path(Some(entry), &m.path),
        }
    }
}

impl Match {
    fn selector(&self) -> String {
        self.path.join(".")
    }

    fn check(&self, shape: &Shape) -> Result<(), FilterError> {
        let mut shape = *shape;
        for (depth, name) in self.path.iter().enumerate() {
            // Names the path up to the first unknown field.
            let unknown_field = || FilterError::Selector(self.path[..=depth].join("."));
            while let List(inner @ Fields(_)) = shape {
                shape = *inner;
            }
            shape = match shape {
                Fields(fields) => match fields.iter().find(|(n, _)| n == name) {
                    Some((_, inner)) => *inner,
                    None => return Err(unknown_field()),
                },
                Map(inner) => *inner,
                _ => return Err(unknown_field()),
            };
        }

        let is_supported = match shape {
            Text => !matches!(self.op, Op::Empty | Op::NotEmpty),
            Int | Bool => matches!(self.op, Op::Equal | Op::NotEqual),
            Map(_) | List(Text) => matches!(self.op, Op::In | Op::NotIn | Op::Empty | Op::NotEmpty),
            List(_) => matches!(self.op, Op::Empty | Op::NotEmpty),
            Fields(_) => false,
        };
        if !is_supported {
            return Err(FilterError::Operator {
                operator: self.op.name(),
                selector: self.selector(),
            });
        }

        let coerce = |expected| FilterError::Coerce {
            text: self.value.clone(),
            expected,
            selector: self.selector(),
        };
        match shape {
            Int if self.value.parse::<i64>().is_err() => Err(coerce("number")),
            Bool if boolean::parse(&self.value).is_none() => Err(coerce("boolean")),
            _ => Ok(()),
        }
    }

    /// Follows the path. A list matches if one of its entries does; a missing key counts as not
    /// equal and as empty.
    fn matches_path(&self, value: Option<&Value>, path: &[String]) -> bool {
        match (value, path.split_first()) {
            (Some(Value::Array(entries)), Some(_)) => {
                entries.iter().any(|e| self.matches_path(Some(e), path))
            }
            (Some(Value::Object(fields)), Some((name, rest))) => {
                self.matches_path(fields.get(name), rest)
            }
            (Some(_) | None, Some(_)) => self.matches_missing(),
            (None, None) => self.matches_missing(),
            (Some(value), None) => self.matches_value(value),
        }
    }

    fn matches_missing(&self) -> bool {
        matches!(
            self.op,
            Op::NotEqual | Op::NotIn | Op::Empty | Op::NotMatches
        )
    }

    fn matches_value(&self, value: &Value) -> bool {
        let is_match = match self.op {
            Op::Equal | Op::NotEqual => match value {
                Value::String(s) => *s == self.value,
                Value::Number(n) => self.value.parse::<i64>().ok() == n.as_i64(),
                Value::Bool(b) => boolean::parse(&self.value) == Some(*b),
                _ => false,
            },
            Op::In | Op::NotIn => match value {
                Value::String(s) => s.contains(&self.value),
                Value::Array(entries) => entries.iter().any(|e| e.as_str() == Some(&self.value)),
                Value::Object(fields) => fields.contains_key(&self.value),
                _ => false,
            },
            Op::Empty | Op::NotEmpty => match value {
                Value::Array(entries) => entries.is_empty(),
                Value::Object(fields) => fields.is_empty(),
                Value::String(s) => s.is_empty(),
                _ => true,
            },
            Op::Matches | Op::NotMatches => value
                .as_str()
                .is_some_and(|s| self.regex.as_ref().is_some_and(|r| r.is_match(s))),
        };
        is_match != self.op.is_negated()
    }
}

struct Parser<'a> {
    text: &'a str,
    offset: usize,
    /// Regular expressions so far.
    patterns: usize,
    budget: &'a mut Budget,
}

impl<'a> Parser<'a> {
    fn rest(&self) -> &'a str {
        self.text.get(self.offset..).unwrap_or_default()
    }

    fn build(&mut self, path: Vec<String>, op: Op, value: String) -> Result<Match, FilterError> {
        let mut regex = None;
        if matches!(op, Op::Matches | Op::NotMatches) {
            self.patterns += 1;
            if self.patterns > MAX_PATTERNS {
                return Err(FilterError::TooManyPatterns);
            }
            let compiled = self.budget.compile(&value);
            regex = Some(compiled.map_err(|error| FilterError::Regex {
                text: value.clone(),
                reason: error.to_string(),
            })?);
        }
        Ok(Match {
            path,
            op,
            value,
            regex,
        })
    }

    fn syntax_error(&self, expected: &'static str) -> FilterError {
        FilterError::Syntax {
            offset: self.offset,
            expected,
        }
    }

    /// Skips white space, and returns whether there was any.
    fn skip_space(&mut self) -> bool {
        let rest = self.rest();
        let trimmed = rest.trim_start_matches([' ', '\t', '\r', '\n']);
        self.offset += rest.len() - trimmed.len();
        trimmed.len() < rest.len()
    }

    fn take(&mut self, token: &str) -> bool {
        let found = self.rest().starts_with(token);
        if found {
            self.offset += token.len();
        }
        found
    }

    /// Takes words, each preceded by white space and followed by white space, a parenthesis or the
    /// end. Takes nothing if one is missing.
    fn take_words(&mut self, words: &[&str]) -> bool {
        let start = self.offset;
        for word in words {
            let spaced = self.skip_space();
            let ends = self.rest().strip_prefix(word).is_some_and(|rest| {
                rest.is_empty() || rest.starts_with([' ', '\t', '\r', '\n', '(', ')'])
            });
            if !spaced || !ends {
                self.offset = start;
                return false;
            }
            self.offset += word.len();
        }
        true
    }

    fn or(&mut self, depth: u32) -> Result<Expr, FilterError> {
        let mut any = vec![self.and(depth)?];
        while self.take_words(&["or"]) {
            self.require_space()?;
            any.push(self.and(depth)?);
        }
        Ok(if any.len() == 1 {
            any.remove(0)
        } else {
            Expr::Or(any)
        })
    }

    fn and(&mut self, depth: u32) -> Result<Expr, FilterError> {
        let mut all = vec![self.not(depth)?];
        while self.take_words(&["and"]) {
            self.require_space()?;
            all.push(self.not(depth)?);
        }
        Ok(if all.len() == 1 {
            all.remove(0)
        } else {
            Expr::And(all)
        })
    }

    fn require_space(&mut self) -> Result<(), FilterError> {
        if self.skip_space() || self.rest().starts_with('(') {
            Ok(())
        } else {
            Err(self.syntax_error("[ \\t\\r\\n]"))
        }
    }

    fn not(&mut self, depth: u32) -> Result<Expr, FilterError> {
        if depth >= MAX_DEPTH {
            return Err(FilterError::TooDeep);
        }

        if self
            .rest()
            .strip_prefix("not")
            .is_some_and(|r| r.starts_with([' ', '\t', '\r', '\n', '(']))
        {
            self.offset += 3;
            self.skip_space();
            return Ok(Expr::Not(Box::new(self.not(depth + 1)?)));
        }

        if self.take("(") {
            self.skip_space();
            let expr = self.or(depth + 1)?;
            self.skip_space();
            return if self.take(")") {
                Ok(expr)
            } else {
                Err(self.syntax_error("\")\", \"and\", \"or\" or [ \\t\\r\\n]"))
            };
        }

        self.comparison().map(Expr::Match)
    }

    fn comparison(&mut self) -> Result<Match, FilterError> {
        let start = self.offset;
        if let Some(path) = self.selector()? {
            if let Some(op) = self.infix() {
                self.skip_space();
                let value = self.value()?;
                return self.build(path, op, value);
            }
            if self.take_words(&["is", "empty"]) {
                return self.build(path, Op::Empty, String::new());
            }
            if self.take_words(&["is", "not", "empty"]) {
                return self.build(path, Op::NotEmpty, String::new());
            }
            self.offset = start;
        }

        let value = self.value()?;
        let op = if self.take_words(&["in"]) {
            Op::In
        } else if self.take_words(&["not", "in"]) {
            Op::NotIn
        } else {
            return Err(
                self.syntax_error("\"!=\", \".\", \"==\", \"[\", [ \\t\\r\\n] or [a-zA-Z0-9_]")
            );
        };

        self.skip_space();
        match self.selector()? {
            Some(path) => self.build(path, op, value),
            None => Err(self.syntax_error("[a-zA-Z]")),
        }
    }

    /// Parses an operator that is followed by a value.
    fn infix(&mut self) -> Option<Op> {
        let start = self.offset;
        self.skip_space();
        for (token, op) in [("==", Op::Equal), ("!=", Op::NotEqual)] {
            if self.take(token) {
                return Some(op);
            }
        }
        self.offset = start;
        [
            (&["contains"] as &[&str], Op::In),
            (&["not", "contains"], Op::NotIn),
            (&["matches"], Op::Matches),
            (&["not", "matches"], Op::NotMatches),
        ]
        .into_iter()
        .find_map(|(words, op)| self.take_words(words).then_some(op))
    }

    fn identifier(&mut self) -> Option<&'a str> {
        let rest = self.rest();
        let len = rest
            .find(|c: char| !(c.is_ascii_alphanumeric() || c == '_'))
            .unwrap_or(rest.len());
        let name = rest.get(..len)?;
        if !name.starts_with(|c: char| c.is_ascii_alphabetic()) {
            return None;
        }
        self.offset += len;
        Some(name)
    }

    /// Parses `Name.Name["any text"]`; `None` if there is no selector here.
    fn selector(&mut self) -> Result<Option<Vec<String>>, FilterError> {
        let Some(first) = self.identifier() else {
            return Ok(None);
        };
        let mut path = vec![first.to_owned()];
        loop {
            if self.take(".") {
                match self.identifier() {
                    Some(name) => path.push(name.to_owned()),
                    None => return Err(self.syntax_error("[a-zA-Z]")),
                }
            } else if self.take("[") {
                self.skip_space();
                match self.quoted()? {
                    Some(text) => path.push(text),
                    None => return Err(self.syntax_error("\"\\\"\", \"`\" or [ \\t\\r\\n]")),
                }
                self.skip_space();
                if !self.take("]") {
                    return Err(self.syntax_error("\"]\" or [ \\t\\r\\n]"));
                }
            } else {
                return Ok(Some(path));
            }
        }
    }

    /// Parses a string in quotes or backquotes; `None` if there is none here.
    fn quoted(&mut self) -> Result<Option<String>, FilterError> {
        let rest = self.rest();
        if let Some(inner) = rest.strip_prefix('`') {
            let Some(len) = inner.find('`') else {
                return Err(self.syntax_error("\"`\""));
            };
            self.offset += len + 2;
            return Ok(inner.get(..len).map(str::to_owned));
        }

        let Some(inner) = rest.strip_prefix('"') else {
            return Ok(None);
        };
        let mut out = String::new();
        let mut chars = inner.char_indices();
        while let Some((i, c)) = chars.next() {
            match c {
                '"' => {
                    self.offset += i + 2;
                    return Ok(Some(out));
                }
                '\\' => match chars.next() {
                    Some((_, 'n')) => out.push('\n'),
                    Some((_, 't')) => out.push('\t'),
                    Some((_, 'r')) => out.push('\r'),
                    Some((_, c @ ('"' | '\\'))) => out.push(c),
                    // Kept as they are for regular expressions; Go would refuse them.
                    Some((_, c)) => out.extend(['\\', c]),
                    None => break,
                },
                c => out.push(c),
            }
        }
        Err(self.syntax_error("\"\\\"\""))
    }

    /// Parses a word, a number or a string.
    fn value(&mut self) -> Result<String, FilterError> {
        if let Some(text) = self.quoted()? {
            return Ok(text);
        }
        if let Some(path) = self.selector()? {
            return Ok(path.join("."));
        }
        let rest = self.rest();
        let len = rest
            .find(|c: char| !(c.is_ascii_digit() || c == '-' || c == '.'))
            .unwrap_or(rest.len());
        let number = rest.get(..len).unwrap_or_default();
        if number.parse::<f64>().is_err() {
            return Err(
                self.syntax_error("\"-\", \"0\", \"\\\"\", \"`\", [ \\t\\r\\n], [1-9] or [a-zA-Z]")
            );
        }
        self.offset += len;
        Ok(number.to_owned())
    }
}

#[cfg(test)]
mod property_tests;
