//! Evaluates a filter on rows that are not rendered, so that a server can leave out those that
//! cannot match. A row may not know how a field will be rendered, so there are three results.

use std::collections::BTreeMap;

use super::{Expr, Filter, Match, Op};
use crate::boolean;

/// An entry of a list.
pub trait Row {
    /// Applies a comparison to the field at this path; `None`: only the rendered entry can tell.
    fn compare(&self, path: &[String], comparison: Comparison<'_>) -> Option<bool>;
}

/// An operator with its value. Each method has the result of the same field in JSON.
#[derive(Debug, Clone, Copy)]
pub struct Comparison<'a>(&'a Match);

impl Comparison<'_> {
    /// Compares a text.
    pub fn text(self, text: &str) -> Option<bool> {
        let Match {
            op, value, regex, ..
        } = self.0;
        let is_match = match op {
            Op::Equal | Op::NotEqual => text == value,
            Op::In | Op::NotIn => text.contains(value),
            Op::Matches | Op::NotMatches => regex.as_ref()?.is_match(text),
            Op::Empty | Op::NotEmpty => return None,
        };
        Some(is_match != op.is_negated())
    }

    /// Compares a number.
    pub fn number(self, number: i32) -> Option<bool> {
        self.equality(self.0.value.parse::<i64>().ok()? == i64::from(number))
    }

    /// Compares a boolean.
    pub fn flag(self, flag: bool) -> Option<bool> {
        self.equality(boolean::parse(&self.0.value)? == flag)
    }

    /// Compares a list of texts.
    pub fn list(self, list: &[String]) -> Option<bool> {
        self.collection(list.is_empty(), || list.contains(&self.0.value))
    }

    /// Compares a map, or its entry at the rest of the path.
    pub fn map(self, map: &BTreeMap<String, String>, rest: &[String]) -> Option<bool> {
        match rest {
            [] => self.collection(map.is_empty(), || map.contains_key(&self.0.value)),
            [key] => map
                .get(key)
                .map_or(Some(self.0.matches_missing()), |text| self.text(text)),
            _ => None,
        }
    }

    /// Compares a field of several rows, of which one must match.
    pub fn any<'r, R: Row + 'r>(
        self,
        rows: impl IntoIterator<Item = &'r R>,
        path: &[String],
    ) -> Option<bool> {
        let mut results = rows
            .into_iter()
            .map(|row| row.compare(path, self))
            .peekable();
        // An empty list may be rendered as `null`.
        results.peek()?;
        decide(results, true)
    }

    fn equality(self, is_equal: bool) -> Option<bool> {
        matches!(self.0.op, Op::Equal | Op::NotEqual).then(|| is_equal != self.0.op.is_negated())
    }

    fn collection(self, is_empty: bool, contains: impl FnOnce() -> bool) -> Option<bool> {
        let is_match = match self.0.op {
            Op::In | Op::NotIn => contains(),
            Op::Empty | Op::NotEmpty => is_empty,
            _ => return None,
        };
        Some(is_match != self.0.op.is_negated())
    }
}

/// Combines results of which a single `decisive` one settles the whole.
fn decide(results: impl Iterator<Item = Option<bool>>, decisive: bool) -> Option<bool> {
    let mut whole = Some(!decisive);
    for result in results {
        if result == Some(decisive) {
            return result;
        }
        whole = whole.and(result);
    }
    whole
}

impl Expr {
    fn evaluate(&self, row: &impl Row) -> Option<bool> {
        match self {
            Self::And(all) => decide(all.iter().map(|it| it.evaluate(row)), false),
            Self::Or(any) => decide(any.iter().map(|it| it.evaluate(row)), true),
            Self::Not(inner) => inner.evaluate(row).map(|holds| !holds),
            Self::Match(it) => row.compare(&it.path, Comparison(it)),
        }
    }
}

impl Filter {
    /// Whether a row may match once it is rendered.
    pub fn may_match(&self, row: &impl Row) -> bool {
        self.0.evaluate(row) != Some(false)
    }
}
