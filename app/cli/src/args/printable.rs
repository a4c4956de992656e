//! Escapes untrusted text for terminals, where control characters could move the cursor, change
//! colours or forge lines.

use std::borrow::Cow;
use std::fmt::Write as _;

/// Escapes control and bidirectional characters (`\x1b`), except tabs and the ends of lines, those
/// of Windows among them.
pub fn printable(text: &str) -> Cow<'_, str> {
    escaped(text, |c| matches!(c, '\n' | '\t'))
}

/// As [`printable`], for a table cell, which has one line.
pub fn cell(text: &str) -> Cow<'_, str> {
    escaped(text, |_| false)
}

/// The first of many names, and the number of the others.
pub fn some_of(names: &[String]) -> String {
    const SHOWN: usize = 20;

    let mut text = cell(&names[..names.len().min(SHOWN)].join(", ")).into_owned();
    if names.len() > SHOWN {
        let _ = write!(text, " and {} more", names.len() - SHOWN);
    }
    text
}

fn escaped(text: &str, stays: impl Fn(char) -> bool) -> Cow<'_, str> {
    let steers = |c: char| (c.is_control() && !stays(c)) || turns(c);
    if !text.contains(steers) {
        return Cow::Borrowed(text);
    }
    let mut out = String::with_capacity(text.len() + 16);
    let mut chars = text.chars().peekable();
    while let Some(c) = chars.next() {
        let ends_line = c == '\r' && stays('\n') && chars.peek() == Some(&'\n');
        let _ = match c {
            c if ends_line || !steers(c) => write!(out, "{c}"),
            c if c.is_ascii() => write!(out, "\\x{:02x}", u32::from(c)),
            c => write!(out, "\\u{{{:x}}}", u32::from(c)),
        };
    }
    Cow::Owned(out)
}

/// Control characters of the bidirectional algorithm (UAX #9), which can change the displayed order
/// of text.
fn turns(c: char) -> bool {
    matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_of_others_steers_no_terminal() {
        let evil = "a\x1b[2Kb\u{9b}1m\u{202e}c\r\n\tSuccess";
        assert_eq!(
            printable(evil),
            "a\\x1b[2Kb\\u{9b}1m\\u{202e}c\r\n\tSuccess"
        );
        assert_eq!(printable("Failed\rSuccess\r"), "Failed\\x0dSuccess\\x0d");
        assert_eq!(
            cell(evil),
            "a\\x1b[2Kb\\u{9b}1m\\u{202e}c\\x0d\\x0a\\x09Success"
        );
        for plain in ["", "web", "Größe 大 🙂"] {
            assert!(matches!(printable(plain), Cow::Borrowed(text) if text == plain));
        }
        let rows = [vec![
            "name\x1b]0;title\x07".to_owned(),
            "x\nvm.dc1  alive".to_owned(),
        ]];
        assert_eq!(
            crate::args::columns(&rows),
            "name\\x1b]0;title\\x07  x\\x0avm.dc1  alive\n"
        );
    }
}
