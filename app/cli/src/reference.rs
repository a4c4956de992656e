//! `reference config | commands | http | dns | metrics`: generates the reference pages.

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

/// Generates the page on all commands, in Markdown. Common options are listed once.
fn page(commands: &[&Command]) -> String {
    let mut page = String::from(
        "# Commands\n\nMade from the command table by `causeway reference commands`; do not \
         edit.\n\nOptions have one dash or two, and their value behind `=` or a space. Exit \
         codes: 0 success, 1 failure, 2 as described, 127 unknown command.\n\n## HTTP \
         options\n\nOptions of all commands that ask an agent, marked with * below.\n\n",
    );
    page.push_str(&table(HTTP_FLAGS));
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
        if !command.flags.is_empty() {
            page.push_str(&format!("\n{}", table(command.flags)));
        }
        if command.takes_options() {
            page.push_str(
                "\nEvery [configuration key](config.md) with a flag is an option, too.\n",
            );
        }
    }
    page
}

/// Formats options as a Markdown table.
fn table(flags: &[Flag]) -> String {
    let mut table = String::from("| option | description |\n|---|---|\n");
    for flag in flags {
        let value = if flag.value.is_empty() {
            String::new()
        } else {
            format!("={}", flag.value)
        };
        let cell = |text: &str| text.replace('|', "\\|");
        table.push_str(&format!(
            "| `-{}{}` | {} |\n",
            flag.name,
            cell(&value),
            cell(flag.doc)
        ));
    }
    table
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
}
