//! Splits a zone file into entries and tokens (RFC 1035, section 5.1), and defines the errors of
//! its lines.
//!
//! The lexer works on bytes, so comments and quoted strings may have any encoding that extends
//! ASCII.

/// An error in a zone file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LineError {
    /// Number of the line, from 1.
    pub line: usize,
    /// What is wrong there.
    pub problem: Problem,
}

/// What is wrong with a line of a zone file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Problem {
    /// The file is not in the format of zone files.
    #[error("{0}")]
    Syntax(&'static str),
    /// A field is absent.
    #[error("the entry lacks {0}")]
    MissingField(&'static str),
    /// A field has a wrong value.
    #[error("{text:?} is not {expected}")]
    InvalidField {
        /// The field as written.
        text: String,
        /// What it should be.
        expected: &'static str,
    },
    /// The entry continues after its last field.
    #[error("unexpected {0:?} after the last field; comments begin with ;")]
    SurplusField(String),
    /// The entry uses a directive, class or record type that the agent does not implement.
    #[error("{name} is not supported; {hint}")]
    Unsupported {
        /// The directive, class or type.
        name: String,
        /// What is supported instead.
        hint: &'static str,
    },
    /// The record is well-formed, but is not allowed in this zone.
    #[error("{name} {reason}")]
    InvalidRecord {
        /// The name that is at fault.
        name: String,
        /// The rule that it breaks.
        reason: &'static str,
    },
    /// hickory rejects the record's data.
    #[error("invalid record data: {0}")]
    InvalidData(String),
}

impl Problem {
    pub(super) fn at(self, line: usize) -> LineError {
        LineError {
            line,
            problem: self,
        }
    }
}

/// A word or a quoted string.
#[derive(Debug, Clone, Copy)]
pub(super) struct Token<'a> {
    /// The text with its escapes, but without enclosing quotes.
    pub(super) text: &'a [u8],
    pub(super) line: usize,
}

impl Token<'_> {
    pub(super) fn to_text(self) -> String {
        String::from_utf8_lossy(self.text).into_owned()
    }

    /// The error that this token is not what was expected.
    pub(super) fn invalid(self, expected: &'static str) -> LineError {
        Problem::InvalidField {
            text: self.to_text(),
            expected,
        }
        .at(self.line)
    }
}

/// A record or directive: one line, or several if they are in parentheses.
#[derive(Debug)]
pub(super) struct Entry<'a> {
    /// The line on which the entry begins.
    pub(super) line: usize,
    /// Whether that line begins with a blank, so that the record has the owner of the previous one.
    pub(super) indented: bool,
    /// The tokens; at least one.
    pub(super) tokens: Vec<Token<'a>>,
}

/// A position in a zone file.
pub(super) struct Lexer<'a> {
    rest: &'a [u8],
    line: usize,
}

impl<'a> Lexer<'a> {
    pub(super) fn new(text: &'a [u8]) -> Result<Self, LineError> {
        if matches!(
            text,
            [0xff, 0xfe, ..] | [0xfe, 0xff, ..] | [0, ..] | [_, 0, ..]
        ) {
            return Err(
                Problem::Syntax("the file is UTF-16 or binary: save it as UTF-8 text").at(1),
            );
        }
        Ok(Self {
            rest: text.strip_prefix(b"\xef\xbb\xbf").unwrap_or(text),
            line: 1,
        })
    }

    /// Reads the next entry; `None`: the file has ended.
    pub(super) fn next_entry(&mut self) -> Result<Option<Entry<'a>>, LineError> {
        while let Some(first) = self.rest.first() {
            let line = self.line;
            let indented = matches!(first, b' ' | b'\t');
            let tokens = self.logical_line()?;
            if !tokens.is_empty() {
                return Ok(Some(Entry {
                    line,
                    indented,
                    tokens,
                }));
            }
        }
        Ok(None)
    }

    /// Reads the tokens up to the next line end outside of parentheses.
    fn logical_line(&mut self) -> Result<Vec<Token<'a>>, LineError> {
        let mut tokens = Vec::new();
        // The line of the open parenthesis.
        let mut opened_at = None;

        while let Some(&byte) = self.rest.first() {
            match byte {
                b' ' | b'\t' => self.skip(1),
                b';' => self.skip(
                    self.rest
                        .iter()
                        .take_while(|byte| !is_line_end(**byte))
                        .count(),
                ),
                b'\r' | b'\n' => {
                    self.skip(if self.rest.starts_with(b"\r\n") { 2 } else { 1 });
                    self.line += 1;
                    if opened_at.is_none() {
                        break;
                    }
                }
                b'(' if opened_at.is_some() => break,
                b'(' => {
                    opened_at = Some(self.line);
                    self.skip(1);
                }
                b')' => {
                    opened_at
                        .take()
                        .ok_or_else(|| self.error("this ) closes no ("))?;
                    self.skip(1);
                }
                b'"' => {
                    let end = self.closing_quote(0)?;
                    tokens.push(Token {
                        text: &self.rest[1..end],
                        line: self.line,
                    });
                    self.skip(end + 1);
                }
                _ => {
                    let end = self.word_end()?;
                    tokens.push(Token {
                        text: &self.rest[..end],
                        line: self.line,
                    });
                    self.skip(end);
                }
            }
        }

        match opened_at {
            Some(line) => Err(Problem::Syntax("this ( is not closed").at(line)),
            None => Ok(tokens),
        }
    }

    /// The length of the word at the current position, whose first byte is not a delimiter.
    fn word_end(&self) -> Result<usize, LineError> {
        let mut end = 0;
        loop {
            match &self.rest[end..] {
                // A parameter such as `alpn="h2,h3"` is one word.
                [b'=', b'"', ..] => end = self.closing_quote(end + 1)? + 1,
                [b'\\', b' '..=b'~', ..] => end += 2,
                [] | [b' ' | b'\t' | b'\r' | b'\n' | b';' | b'(' | b')' | b'"', ..] => {
                    return Ok(end);
                }
                [b'!'..=b'~', ..] => end += 1,
                _ => {
                    return Err(self.error(
                        "a character outside of quotes is not printable ASCII: use plain quotes \
                         and spaces, and write international names in Punycode (xn--)",
                    ));
                }
            }
        }
    }

    /// The offset of the quote that closes the one at `opening`.
    fn closing_quote(&self, opening: usize) -> Result<usize, LineError> {
        let mut end = opening + 1;
        loop {
            match &self.rest[end..] {
                [b'"', ..] => return Ok(end),
                [b'\\', escaped, ..] if !is_line_end(*escaped) => end += 2,
                [byte, ..] if !is_line_end(*byte) => end += 1,
                _ => return Err(self.error("a quoted string is not closed on its line")),
            }
        }
    }

    fn skip(&mut self, bytes: usize) {
        self.rest = &self.rest[bytes..];
    }

    fn error(&self, text: &'static str) -> LineError {
        Problem::Syntax(text).at(self.line)
    }
}

fn is_line_end(byte: u8) -> bool {
    matches!(byte, b'\r' | b'\n')
}
