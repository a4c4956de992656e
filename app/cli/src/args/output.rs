//! Formats output of commands: columns, names and indented JSON.

use std::borrow::Cow;
use std::io::{IsTerminal as _, Write as _};

use super::printable::{cell, printable};

/// Formats columns as Consul does: separated by two spaces, without trailing spaces. Control
/// characters are escaped.
pub fn columns(rows: &[Vec<String>]) -> String {
    let rows: Vec<Vec<_>> = rows
        .iter()
        .map(|row| row.iter().map(|text| cell(text)).collect())
        .collect();
    let count = rows.iter().map(Vec::len).max().unwrap_or(0);
    let width = |i: usize| {
        rows.iter()
            .filter_map(|r| r.get(i))
            .map(|c| c.chars().count())
            .max()
            .unwrap_or(0)
    };
    let widths: Vec<usize> = (0..count).map(width).collect();
    let mut out = String::new();
    for row in &rows {
        let mut line = String::new();
        for (cell, width) in row.iter().zip(&widths) {
            line.push_str(&format!("{cell:<width$}  "));
        }
        out.push_str(line.trim_end());
        out.push('\n');
    }
    out
}

/// Formats JSON like Go, with this indent.
pub fn pretty(value: &serde_json::Value, indent: &[u8]) -> String {
    use serde::Serialize;
    let mut out = Vec::new();
    let formatter = serde_json::ser::PrettyFormatter::with_indent(indent);
    match value.serialize(&mut serde_json::Serializer::with_formatter(
        &mut out, formatter,
    )) {
        Ok(()) => String::from_utf8_lossy(&out).into_owned(),
        Err(_) => value.to_string(),
    }
}

/// Whether standard output is a terminal, which text from others must not control. Programs read
/// names and values unchanged.
pub fn is_terminal() -> bool {
    std::io::stdout().is_terminal()
}

/// Formats a name for a line of its own: escaped on a terminal.
pub fn name(text: &str, on_terminal: bool) -> Cow<'_, str> {
    if on_terminal {
        cell(text)
    } else {
        Cow::Borrowed(text)
    }
}

/// Formats a list of names, one on each line.
pub fn names<'a>(all: impl Iterator<Item = &'a str>, on_terminal: bool) -> String {
    all.map(|text| format!("{}\n", name(text, on_terminal)))
        .collect()
}

/// Prints to standard output; on a terminal, control characters are escaped.
pub fn print_out(text: &str) {
    let text = if is_terminal() {
        printable(text)
    } else {
        Cow::Borrowed(text)
    };
    write_out(text.as_bytes());
}

/// Writes to standard output, or ends the process. Only a closed pipe is no failure: a file that
/// lacks a part of the output may be a backup.
pub fn write_out(bytes: &[u8]) {
    let mut out = std::io::stdout().lock();
    match out.write_all(bytes).and_then(|()| out.flush()) {
        Ok(()) => {}
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => std::process::exit(0),
        Err(error) => {
            eprintln!("Error writing the output, which is incomplete: {error}");
            std::process::exit(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_have_no_trailing_space() {
        let rows = vec![
            vec!["Node".to_owned(), "ID".into()],
            vec!["n".into(), String::new()],
        ];
        assert_eq!(columns(&rows), "Node  ID\nn\n");
    }

    #[test]
    fn names_are_escaped_for_terminals_and_unchanged_for_programs() {
        let all = ["app/a", "app/\x1b[2J\napp/b"];
        assert_eq!(
            names(all.into_iter(), true),
            "app/a\napp/\\x1b[2J\\x0aapp/b\n"
        );
        assert_eq!(names(all.into_iter(), false), "app/a\napp/\x1b[2J\napp/b\n");
    }
}
