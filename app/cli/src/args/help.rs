//! Generates help for all commands, for a family, and for a single one.

use std::collections::BTreeSet;

use causeway_config::options::reference as options;

use super::{Command, Flag, HTTP_FLAGS, Rest};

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

/// The commands that the overview describes, in its order. It only names the others.
const MAIN_COMMANDS: [(&str, &str); 12] = [
    ("dev", "Try it: run two datacenters on this machine"),
    (
        "federation",
        "Create, inspect, drain and repair a federation",
    ),
    ("agent", "Run an agent, a server or a gateway"),
    ("health", "Show what is failing in all datacenters"),
    ("members", "List the nodes of this datacenter"),
    ("catalog", "List datacenters, nodes and services"),
    ("resolve", "Explain which instances stand behind a name"),
    ("kv", "Read and write KV entries"),
    (
        "config",
        "Read and write config entries, such as failover rules",
    ),
    ("acl", "Manage tokens, policies, roles and auth methods"),
    ("operator", "Inspect and repair the Raft cluster"),
    ("snapshot", "Back up and restore a datacenter"),
];
/// Width of the overview, in characters.
const SCREEN_WIDTH: usize = 80;

/// The words that may follow `family`, which is empty for the first word of a command.
pub fn next_words<'a>(
    commands: impl IntoIterator<Item = &'a Command>,
    family: &str,
) -> BTreeSet<&'static str> {
    let prefix = if family.is_empty() {
        String::new()
    } else {
        format!("{family} ")
    };
    let rests = commands
        .into_iter()
        .filter_map(|command| command.name.strip_prefix(&prefix));
    rests.filter_map(|rest| rest.split(' ').next()).collect()
}

/// The top-level commands, on one screen. Those that only say that Causeway lacks them are left
/// out.
pub fn overview(commands: &[&Command]) -> String {
    let supported = commands
        .iter()
        .copied()
        .filter(|command| !matches!(command.rest, Rest::Refused));
    let mut others = next_words(supported, "");
    others.retain(|word| MAIN_COMMANDS.iter().all(|(main, _)| main != word));
    let mut lines: Vec<String> = Vec::new();
    for word in others {
        match lines
            .last_mut()
            .filter(|line| line.len() + word.len() + 2 < SCREEN_WIDTH)
        {
            Some(line) => *line += &format!("  {word}"),
            None => lines.push(format!("    {word}")),
        }
    }
    format!(
        "Usage: causeway [-version] [-help] <command> [<args>]\n\nAvailable commands \
         are:\n{}\nMore commands:\n{}\n\n`causeway help <command>` describes a command or lists \
         its subcommands.\n`causeway -autocomplete-install` sets up completion in your shell.\n",
        list(MAIN_COMMANDS.into_iter()),
        lines.join("\n")
    )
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
