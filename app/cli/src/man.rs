//! `reference man`: generates the manual page `causeway(1)` from the definitions of commands.

use std::process::ExitCode;

use causeway_config::options::reference as options;
use causeway_config::version;

use super::args::{Command, Flag, HTTP_FLAGS, Input, Rest, print_out};

/// The command.
pub static COMMAND: Command = Command {
    name: "reference man",
    operands: "",
    rest: Rest::Flags,
    about: "Print the manual page causeway(1)",
    more: "For packages: `causeway reference man > causeway.1`.",
    flags: &[],
    http: false,
    run: |input: &Input| {
        print_out(&page(input.commands));
        Ok(ExitCode::SUCCESS)
    },
};

const INTRODUCTION: &str = "\
Service discovery for many datacenters behind many firewalls. The command
.B agent
runs a node: a server, a gateway, or the agent of a machine with services. The others ask an \
                            agent, by its HTTP API.
.PP
Flags have one dash or two, and come before the operands. They exit with 0 where it was done, 1 \
                            where it failed, and 127 where there is
no such command.
.SH FILES
.TP
.I /etc/causeway
Configuration of the service, in JSON or HCL.
.B causeway validate /etc/causeway
checks it,
.B causeway reference config
prints every key.
.TP
.I /var/lib/causeway
What a node keeps.
";

/// Generates the page.
fn page(commands: &[&Command]) -> String {
    let mut page = format!(
        ".TH CAUSEWAY 1 \"\" \"Causeway {}\" \"Causeway\"\n.SH NAME\ncauseway \\- service \
         discovery for many datacenters\n.SH SYNOPSIS\n.B causeway\n.I command\n[options] \
         [operands]\n.SH DESCRIPTION\n{INTRODUCTION}.SH COMMANDS\n",
        version::CAUSEWAY
    );
    for command in commands {
        page.push_str(&section(command));
    }
    page.push_str(".SH HTTP API OPTIONS\nOf every command that asks an agent.\n");
    HTTP_FLAGS
        .iter()
        .for_each(|flag| page.push_str(&paragraph(&shown(flag), flag.doc)));
    page
}

fn section(command: &Command) -> String {
    let operands = if command.operands.is_empty() {
        String::new()
    } else {
        format!(" {}", command.operands)
    };
    let mut out = format!(
        ".SS {}{}\n{}\n",
        text(command.name),
        text(&operands),
        text(command.about)
    );
    if !command.more.is_empty() {
        out.push_str(&format!(".PP\n.nf\n{}\n.fi\n", text(command.more)));
    }
    command
        .flags
        .iter()
        .for_each(|flag| out.push_str(&paragraph(&shown(flag), flag.doc)));
    if command.takes_options() {
        options::help()
            .iter()
            .for_each(|(name, doc)| out.push_str(&paragraph(name, doc)));
    }
    out
}

/// Formats a flag as in the help.
fn shown(flag: &Flag) -> String {
    if flag.value.is_empty() {
        format!("-{}", flag.name)
    } else {
        format!("-{}=<{}>", flag.name, flag.value)
    }
}

fn paragraph(name: &str, doc: &str) -> String {
    format!(".TP\n.B {}\n{}\n", text(name), text(doc))
}

/// Escapes text for roff, where backslashes start escapes, leading dots and apostrophes are
/// requests, and plain hyphens are not minus signs.
fn text(text: &str) -> String {
    let line = |line: &str| {
        let escaped = line.replace('\\', "\\e").replace('-', "\\-");
        if escaped.starts_with(['.', '\'']) {
            format!("\\&{escaped}")
        } else {
            escaped
        }
    };
    text.lines().map(line).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::COMMANDS;

    #[test]
    fn text_holds_no_requests() {
        assert_eq!(text("a\\b\n.SH x\n'y -z"), "a\\eb\n\\&.SH x\n\\&'y \\-z");
    }

    #[test]
    fn page_has_every_command_with_its_flags() {
        let page = page(COMMANDS);
        for command in COMMANDS {
            let found = page
                .split("\n.SS ")
                .find(|section| section.starts_with(&text(command.name)));
            let section = found.unwrap_or_else(|| panic!("{} is missing", command.name));
            for flag in command.flags {
                assert!(
                    section.contains(&text(&shown(flag))),
                    "{} -{}",
                    command.name,
                    flag.name
                );
            }
        }
        let requests = [
            ".TH", ".SH", ".SS", ".TP", ".PP", ".B ", ".I ", ".nf", ".fi",
        ];
        for line in page.lines().filter(|line| line.starts_with(['.', '\''])) {
            assert!(
                requests.iter().any(|request| line.starts_with(request)),
                "{line}"
            );
        }
    }
}
