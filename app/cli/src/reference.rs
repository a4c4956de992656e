//! `reference config | commands | http | dns | metrics`: generates the reference pages.

use std::collections::BTreeMap;
use std::process::ExitCode;

use causeway_config::options::reference as options;

use super::args::{Command, Flag, HTTP_FLAGS, Input, Rest, print_out};

/// `reference config`.
pub static CONFIG: Command = Command {
    name: "reference config",
    operands: "",
    rest: Rest::Flags,
    about: "Print the reference of configuration keys",
    more: "",
    flags: &[],
    http: false,
    run: |_: &Input| {
        print_out(&options::page());
        Ok(ExitCode::SUCCESS)
    },
};

/// `reference commands`.
pub static COMMANDS_PAGE: Command = Command {
    name: "reference commands",
    operands: "",
    rest: Rest::Flags,
    about: "Print the reference of commands",
    more: "",
    flags: &[],
    http: false,
    run: |input: &Input| {
        print_out(&page(input.commands));
        Ok(ExitCode::SUCCESS)
    },
};

/// `reference metrics`.
pub static METRICS: Command = Command {
    name: "reference metrics",
    operands: "",
    rest: Rest::Flags,
    about: "Print the reference of metrics",
    more: "",
    flags: &[],
    http: false,
    run: |_: &Input| {
        print_out(&causeway_agent::metrics::catalog::page());
        Ok(ExitCode::SUCCESS)
    },
};

/// `reference http`.
pub static HTTP: Command = Command {
    name: "reference http",
    operands: "",
    rest: Rest::Flags,
    about: "Print the reference of the HTTP API",
    more: "",
    flags: &[],
    http: false,
    run: |_: &Input| {
        print_out(&causeway_http::router::reference::page());
        Ok(ExitCode::SUCCESS)
    },
};

/// `reference dns`.
pub static DNS: Command = Command {
    name: "reference dns",
    operands: "",
    rest: Rest::Flags,
    about: "Print the reference of DNS",
    more: "",
    flags: &[],
    http: false,
    run: |_: &Input| {
        print_out(&dns_page());
        Ok(ExitCode::SUCCESS)
    },
};

/// Generates the page on DNS: names, response codes and options.
fn dns_page() -> String {
    let is_dns = |key: &str| {
        key.starts_with("dns_config.")
            || matches!(
                key,
                "domain" | "alt_domain" | "recursors" | "recursor" | "addresses.dns" | "ports.dns"
            )
    };
    let rows = options::rows(|def| is_dns(def.key));
    format!("{}\n## Keys\n\n{rows}", causeway_dns::reference())
}

/// Generates the page on all commands, in Markdown. Common options and rejected ones are listed once.
fn page(commands: &[&Command]) -> String {
    let mut page = String::from(
        "# Commands\n\nMade from the command table by `causeway reference commands`; do not \
         edit.\n\nOptions have one dash or two, and their value behind `=` or a space. Exit \
         codes: 0 success, 1 failure, 2 as described, 127 unknown command.\n\n## HTTP \
         options\n\nOptions of all commands that ask an agent, marked with * below.\n\n",
    );
    page.push_str(&table(HTTP_FLAGS));
    page.push_str(&rejected_options(commands));
    for command in commands {
        let http = if command.http { " *" } else { "" };
        let operands = if command.operands.is_empty() {
            String::new()
        } else {
            format!(" {}", command.operands)
        };
        page.push_str(&format!(
            "\n## `causeway {}{operands}`{http}\n\n{}.\n",
            command.name, command.about
        ));
        if !command.more.is_empty() {
            page.push_str(&format!("\n```text\n{}\n```\n", command.more));
        }
        let accepted = Vec::from_iter(command.flags.iter().filter(|flag| !flag.is_rejected));
        if !accepted.is_empty() {
            page.push_str(&format!("\n{}", table(accepted)));
        }
        if command.takes_options() {
            page.push_str(
                "\nEvery [configuration key](config.md) with a flag is an option, too.\n",
            );
        }
    }
    page
}

/// The section that lists each rejected option once, with the commands that have it.
fn rejected_options(commands: &[&Command]) -> String {
    let mut commands_by_row: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    let mut clients = Vec::new();
    for command in commands {
        if command.http {
            clients.push(command.name);
        }
        for flag in command.flags.iter().filter(|flag| flag.is_rejected) {
            commands_by_row
                .entry(row(flag))
                .or_default()
                .push(command.name);
        }
    }

    let mut section = String::from(
        "\n## Rejected options\n\nThese options of Consul only give an error. The sections below \
         leave them out.\n\n| option | description | commands |\n|---|---|---|\n",
    );
    for (cells, names) in commands_by_row {
        let concerned = if names == clients {
            "All that ask an agent".to_owned()
        } else {
            format!("`{}`", names.join("`, `"))
        };
        section.push_str(&format!("{cells} {concerned} |\n"));
    }
    section
}

/// Formats options as a Markdown table.
fn table<'a>(flags: impl IntoIterator<Item = &'a Flag>) -> String {
    let mut table = String::from("| option | description |\n|---|---|\n");
    for flag in flags {
        table.push_str(&row(flag));
        table.push('\n');
    }
    table
}

/// The name and the description of an option, as cells of a Markdown table.
fn row(flag: &Flag) -> String {
    let value = if flag.value.is_empty() {
        String::new()
    } else {
        format!("={}", flag.value.replace('|', "\\|"))
    };
    let doc = flag.doc.replace('|', "\\|");
    format!("| `-{}{value}` | {doc} |", flag.name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pages_in_the_repository_are_current() {
        let pages = [
            ("commands", page(crate::COMMANDS)),
            ("config", options::page()),
            ("dns", dns_page()),
            ("http", causeway_http::router::reference::page()),
            ("metrics", causeway_agent::metrics::catalog::page()),
        ];
        for (name, page) in pages {
            let path = format!(
                "{}/../../docs/reference/{name}.md",
                env!("CARGO_MANIFEST_DIR")
            );
            let stored = std::fs::read_to_string(&path).unwrap_or_default();
            assert!(
                stored == page,
                "docs/reference/{name}.md is old: causeway reference {name} > \
                 docs/reference/{name}.md"
            );
        }
    }

    #[test]
    fn a_rejected_option_is_listed_once_with_its_commands() {
        use crate::{kv, membership};

        const NAMESPACE: &str =
            "| `-namespace=name` | Rejected; a feature of Consul Enterprise (CONSUL_NAMESPACE). |";
        let cases: [(&[&Command], &str); 2] = [
            (&[&kv::GET, &kv::EXPORT, &DNS], "All that ask an agent"),
            (
                &[&kv::GET, &kv::EXPORT, &membership::JOIN],
                "`kv get`, `kv export`",
            ),
        ];
        for (commands, concerned) in cases {
            let text = page(commands);
            let rows = Vec::from_iter(text.lines().filter(|line| line.contains("-namespace")));
            assert_eq!(rows, [format!("{NAMESPACE} {concerned} |")]);
            assert!(text.contains("| `-recurse` |"), "{text}");
            assert!(!text.contains("| description |\n|---|---|\n\n"), "{text}");
        }
    }
}
