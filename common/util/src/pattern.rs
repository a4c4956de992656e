//! Compiles the regular expressions of users within a budget of memory.
//!
//! A limit for each pattern is not enough, because one input may have thousands of them.

use regex::{Regex, RegexBuilder};

/// The least that a pattern costs, in bytes.
const MIN_PATTERN_BYTES: usize = 4 << 10;
/// Maximum compiled size of one pattern, in bytes.
const MAX_PATTERN_BYTES: usize = 1 << 20;
/// Maximum cost of all patterns of one input, in bytes.
const BUDGET_BYTES: usize = 4 << 20;

/// Why a pattern is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PatternError {
    /// It is malformed, or too large by itself.
    #[error("{0}")]
    Invalid(String),
    /// The budget is used up.
    #[error(
        "the regular expressions need more than {} MiB together; use fewer patterns, groups or repetitions",
        BUDGET_BYTES >> 20
    )]
    OverBudget,
}

/// The bytes that the patterns of one input may still take.
#[derive(Debug)]
pub struct Budget(usize);

impl Default for Budget {
    fn default() -> Self {
        Self(BUDGET_BYTES)
    }
}

impl Budget {
    /// Compiles a pattern. A refused one is charged as well, which bounds the time for an input.
    pub fn compile(&mut self, pattern: &str) -> Result<Regex, PatternError> {
        let pattern = with_ascii_classes(pattern);
        // The library does not report a size, so this looks for the lowest limit that suffices.
        let mut size = MIN_PATTERN_BYTES;
        self.charge(size)?;
        loop {
            let built = RegexBuilder::new(&pattern)
                .size_limit(size)
                .dfa_size_limit(4 * size)
                .build();
            match built {
                Ok(regex) => {
                    // A search may keep the position of every group in every state.
                    self.charge(size.saturating_mul(regex.captures_len() - 1))?;
                    return Ok(regex);
                }
                Err(regex::Error::CompiledTooBig(_)) if size < MAX_PATTERN_BYTES => {
                    self.charge(size)?;
                    size *= 2;
                }
                Err(error) => {
                    // The last line has the reason; those before it mark the position.
                    let text = error.to_string();
                    let reason = text.lines().last().unwrap_or_default().trim();
                    return Err(PatternError::Invalid(reason.to_owned()));
                }
            }
        }
    }

    fn charge(&mut self, bytes: usize) -> Result<(), PatternError> {
        let left = self.0.checked_sub(bytes);
        self.0 = left.unwrap_or(0);
        left.map(drop).ok_or(PatternError::OverBudget)
    }
}

/// Confines `\d`, `\s`, `\w` and `\b` to ASCII, as Go does. Unicode's `\w` takes 50 KB each time.
fn with_ascii_classes(pattern: &str) -> String {
    let mut out = String::with_capacity(pattern.len());
    let mut chars = pattern.chars();
    while let Some(c) = chars.next() {
        if c != '\\' {
            out.push(c);
            continue;
        }
        // Classes can be nested, so these are valid inside brackets too.
        match chars.next() {
            Some('d') => out.push_str("[0-9]"),
            Some('D') => out.push_str("[^0-9]"),
            Some('s') => out.push_str(r"[\t\n\f\r\x20]"),
            Some('S') => out.push_str(r"[^\t\n\f\r\x20]"),
            Some('w') => out.push_str("[0-9A-Za-z_]"),
            Some('W') => out.push_str("[^0-9A-Za-z_]"),
            Some('b') if !chars.as_str().starts_with('{') => out.push_str(r"(?-u:\b)"),
            Some('B') => out.push_str(r"(?-u:\B)"),
            other => out.extend([c].into_iter().chain(other)),
        }
    }
    out
}
