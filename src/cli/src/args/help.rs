//! Generates help for all commands, for a family, and for a single one.

use causeway_config::options::reference as options;

use super::{Command, Flag, HTTP_FLAGS};

/// Shortens an unknown flag for an error message: it may be a secret that was meant as a value.
pub fn beginning(word: &str) -> String {
    let line = word.lines().next().unwrap_or_default();
    let short: String = line.chars().take(30).collect();
    if short.len() == word.len() {
        short
    } else {
        format!("{short}…")
    }
}

/// Names and descriptions, in columns.
fn list<'a>(rows: impl Iterator<Item = (&'a str, &'a str)> + Clone) -> String {
    let width = rows.clone().map(|(name, _)| name.len()).max().unwrap_or(0);
    rows.map(|(name, about)| format!("    {name:<width$}  {about}\n"))
        .collect()
}

/// The list of commands.
pub fn overview(commands: &[&Command]) -> String {
    let mut out = String::from(
        "Usage: causeway [-version] [-help] <command> [<args>]\n\nAvailable commands are:\n",
    );
    out.push_str(&list(
        commands.iter().map(|command| (command.name, command.about)),
    ));
    out.push_str("\n`causeway <command> -help` says more of each; `causeway -autocomplete-install` has the shells complete them.\n");
    out
}

/// The commands of a family, such as `kv`.
pub fn family(commands: &[&Command], first: &str) -> String {
    let family = format!("{first} ");
    let mut out =
        format!("Usage: causeway {first} <subcommand> [options] [args]\n\nSubcommands:\n");
    out.push_str(&list(
        commands
            .iter()
            .filter_map(|c| Some((c.name.strip_prefix(&family)?, c.about))),
    ));
    out
}

/// A command's help.
pub fn help(command: &Command) -> String {
    let mut out = format!(
        "Usage: causeway {} [options] {}\n\n  {}\n",
        command.name, command.operands, command.about
    );
    if !command.more.is_empty() {
        out.push('\n');
        for line in command.more.lines() {
            out.push_str(&format!("  {line}\n"));
        }
    }

    let mut section = |title: &str, flags: Vec<(String, String)>| {
        if !flags.is_empty() {
            out.push_str(&format!("\n{title}\n\n"));
            for (name, doc) in flags {
                out.push_str(&format!("  {name}\n      {doc}\n"));
            }
        }
    };
    let show = |f: &Flag| {
        let name = if f.value.is_empty() {
            format!("-{}", f.name)
        } else {
            format!("-{}=<{}>", f.name, f.value)
        };
        (name, f.doc.to_owned())
    };

    section("Command options", command.flags.iter().map(show).collect());
    if command.takes_options() {
        section(
            "Configuration options (each has a key in the files, too)",
            options::help(),
        );
    }
    if command.http {
        section(
            "HTTP API options",
            HTTP_FLAGS
                .iter()
                .filter(|flag| command.offers(flag.name))
                .map(show)
                .collect(),
        );
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_names_keep_the_columns() {
        assert_eq!(
            list([("kv", "a"), ("operator raft list-peers", "b")].into_iter()),
            format!(
                "    kv{}a\n    operator raft list-peers  b\n",
                " ".repeat(24)
            )
        );
    }
}
