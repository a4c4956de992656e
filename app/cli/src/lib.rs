//! The command line: one file or directory for each subcommand. Most commands are clients of an
//! agent's HTTP API.
#![allow(clippy::disallowed_methods, reason = "commands read files and clocks")]
#![allow(
    unreachable_pub,
    reason = "pub marks what a module offers to the others"
)]

mod acl;
mod agent;
mod args;
mod backup;
mod catalog;
mod changes;
mod client;
mod config;
mod debug;
mod dev;
mod event;
mod exec;
mod export_config;
mod federation;
mod health;
mod import;
mod info;
mod keygen;
mod keyring;
mod kubernetes;
mod kv;
mod lock;
mod man;
mod members;
mod membership;
mod monitor;
mod move_check;
mod moving;
mod operator;
mod peering;
mod reach;
mod reference;
mod resolve;
mod rtt;
mod services;
mod setup;
mod snapshot;
mod spelling;
mod tls;
mod troubleshoot;
mod unsupported;
mod validate;
mod version;
mod watch;

use std::process::ExitCode;

use causeway_config::options::closest_match;

use self::acl::{login, templates, translate};
use self::args::{Command, Input, Outcome, UsageError, completion, fail, print_out, report};
use self::federation::{create, exports, join, primary, rotate};

/// All commands, in the order of the help.
pub static COMMANDS: &[&Command] = &[
    &login::METHOD_CREATE,
    &login::METHOD_DELETE,
    &login::METHOD_LIST,
    &login::METHOD_READ,
    &login::METHOD_UPDATE,
    &login::RULE_CREATE,
    &login::RULE_DELETE,
    &login::RULE_LIST,
    &login::RULE_READ,
    &login::RULE_UPDATE,
    &acl::BOOTSTRAP,
    &acl::POLICY_CREATE,
    &acl::POLICY_DELETE,
    &acl::POLICY_LIST,
    &acl::POLICY_READ,
    &acl::POLICY_UPDATE,
    &primary::MOVE,
    &acl::ROLE_CREATE,
    &acl::ROLE_DELETE,
    &acl::ROLE_LIST,
    &acl::ROLE_READ,
    &acl::ROLE_UPDATE,
    &acl::SET_AGENT_TOKEN,
    &acl::TOKEN_CLONE,
    &acl::TOKEN_CREATE,
    &acl::TOKEN_DELETE,
    &acl::TOKEN_LIST,
    &acl::TOKEN_READ,
    &acl::TOKEN_UPDATE,
    &templates::LIST,
    &templates::PREVIEW,
    &templates::READ,
    &translate::COMMAND,
    &agent::COMMAND,
    &catalog::DATACENTERS,
    &catalog::NODES,
    &catalog::SERVICES,
    &changes::COMMAND,
    &config::DELETE,
    &config::LIST,
    &config::READ,
    &config::WRITE,
    &unsupported::CONNECT,
    &debug::COMMAND,
    &dev::COMMAND,
    &event::COMMAND,
    &exec::COMMAND,
    &export_config::COMMAND,
    &primary::ACCEPT,
    &create::CREATE,
    &federation::DOCTOR,
    &federation::drain::DRAIN,
    &exports::EXPORTS,
    &federation::GATEWAY,
    &join::JOIN,
    &federation::LIST,
    &rotate::lock_out::LOCK_OUT,
    &primary::PRIMARY,
    &primary::PROMOTE,
    &federation::quorum::QUORUM,
    &federation::REMOVE,
    &rotate::ROTATE,
    &federation::STATUS,
    &federation::TOKEN,
    &federation::what_if::WHAT_IF,
    &federation::WHY,
    &membership::FORCE_LEAVE,
    &health::COMMAND,
    &import::COMMAND,
    &info::COMMAND,
    &unsupported::INTENTION,
    &membership::JOIN,
    &keygen::COMMAND,
    &keyring::COMMAND,
    &kubernetes::check::COMMAND,
    &kubernetes::init::COMMAND,
    &kubernetes::ready::COMMAND,
    &kubernetes::sync::COMMAND,
    &kv::DELETE,
    &kv::EXPORT,
    &kv::GET,
    &kv::IMPORT,
    &kv::PUT,
    &exports::REPLICATION,
    &membership::LEAVE,
    &lock::COMMAND,
    &login::LOGIN,
    &login::LOGOUT,
    &services::MAINT,
    &members::COMMAND,
    &monitor::COMMAND,
    &moving::ABORT,
    &move_check::COMMAND,
    &moving::FINISH,
    &moving::START,
    &moving::STATUS,
    &operator::AUTOPILOT_GET,
    &operator::AUTOPILOT_SET,
    &operator::AUTOPILOT_STATE,
    &operator::FEATURE_LEVEL,
    &operator::JOBS,
    &operator::LIST_PEERS,
    &operator::REMOVE_PEER,
    &operator::TRANSFER_LEADER,
    &operator::USAGE,
    &unsupported::PEERING_DELETE,
    &unsupported::PEERING_ESTABLISH,
    &unsupported::PEERING_TOKEN,
    &peering::LIST,
    &peering::READ,
    &reach::DISABLE,
    &reach::ENABLE,
    &reach::LIST,
    &reference::CONFIG,
    &reference::COMMANDS_PAGE,
    &reference::DNS,
    &reference::HTTP,
    &reference::METRICS,
    &man::COMMAND,
    &membership::RELOAD,
    &resolve::COMMAND,
    &rtt::COMMAND,
    &unsupported::RESOURCE,
    &services::DEREGISTER,
    &unsupported::EXPORT,
    &peering::EXPORTED,
    &peering::IMPORTED,
    &services::REGISTER,
    &setup::COMMAND,
    &snapshot::DECODE,
    &snapshot::INSPECT,
    &snapshot::RESTORE,
    &snapshot::SAVE,
    &tls::CA_CREATE,
    &tls::CERT_CREATE,
    &tls::CERT_REVOKE,
    &troubleshoot::PORTS,
    &unsupported::PROXY,
    &unsupported::UPSTREAMS,
    &validate::COMMAND,
    &version::COMMAND,
    &watch::COMMAND,
];

/// Finds and runs the command. Exit codes are Consul's: 0 success, 1 failure or invalid usage, 2 a
/// negative result (where a command documents it), 127 unknown command.
pub fn main(args: &[String]) -> ExitCode {
    if let Some(code) = lock::guard::serve().or_else(|| completion::answer(COMMANDS)) {
        return code;
    }

    let first = args.first().map(String::as_str).unwrap_or_default();
    match first {
        "-autocomplete-install" | "--autocomplete-install" if args.len() == 1 => {
            return completion::install(true);
        }
        "-autocomplete-uninstall" | "--autocomplete-uninstall" if args.len() == 1 => {
            return completion::install(false);
        }
        "help"
            if args
                .get(1)
                .is_some_and(|word| word != "help" && !word.starts_with('-')) =>
        {
            return main(&help_arguments(&args[1..]));
        }
        "" | "help" | "-h" | "-help" | "--help" => {
            print_out(&args::overview(COMMANDS));
            return if first.is_empty() {
                ExitCode::from(127)
            } else {
                ExitCode::SUCCESS
            };
        }
        "-v" | "-version" | "--version" => {
            return report((version::COMMAND.run)(&Input::default()));
        }
        _ => {}
    }

    let named = |words: usize| args.get(..words).map(|words| words.join(" "));
    let found = (1..=3_usize).rev().find_map(|words| {
        let name = named(words)?;
        COMMANDS
            .iter()
            .find(|c| c.name == name)
            .map(|c| (*c, words))
    });
    let Some((command, words)) = found else {
        let is_family = |name: &String| {
            COMMANDS
                .iter()
                .any(|c| c.name.starts_with(&format!("{name} ")))
        };
        if let Some(family) = (1..=2).rev().filter_map(named).find(is_family) {
            let text = args::family(COMMANDS, &family);
            if args
                .iter()
                .any(|a| matches!(a.as_str(), "-h" | "-help" | "--help" | "--h"))
            {
                print_out(&text);
                return ExitCode::SUCCESS;
            }
            // An error, as in Consul: the command is incomplete.
            let word = args.get(family.split(' ').count());
            eprint!(
                "{text}{}",
                word.map(|word| unknown(&family, word)).unwrap_or_default()
            );
            return ExitCode::FAILURE;
        }
        eprint!("{}{}", args::overview(COMMANDS), unknown("", first));
        return ExitCode::from(127);
    };

    report(run(command, &args[words..]))
}

fn run(command: &Command, args: &[String]) -> Outcome {
    match args::parse(&|name| command.find_flag(name), command.rest, args) {
        Ok(mut input) => {
            command.check_durations(&input)?;
            command
                .check_unused_flags(&input, || own_datacenter(&input))
                .map_err(|unused| unused.to_string())?;
            input.commands = COMMANDS;
            (command.run)(&input)
        }
        Err(UsageError::Help) => {
            print_out(&args::help(command));
            Ok(ExitCode::SUCCESS)
        }
        Err(UsageError::Unknown(name)) => {
            let near = closest_match(&name, command.flag_names().into_iter());
            let hint = near
                .map(|n| format!(" (did you mean -{n}?)"))
                .unwrap_or_default();
            fail(&format!(
                "flag provided but not defined: -{}{hint}\n`causeway {} -help` lists the flags.",
                args::beginning(&name),
                command.name
            ))
        }
        Err(UsageError::NoBoolean { name, value }) => fail(&format!(
            "invalid boolean value {value:?} for -{name}: parse error"
        )),
        Err(UsageError::NoValue(name)) => fail(&format!("flag needs an argument: -{name}")),
    }
}

/// The arguments that ask for the help of the command in `words`. Its operands are dropped, since
/// `exec` and `lock` would run them with `-help` as an argument.
fn help_arguments(words: &[String]) -> Vec<String> {
    let is_command = |count: &usize| {
        COMMANDS
            .iter()
            .any(|command| command.name == words[..*count].join(" "))
    };
    let most = words.len().min(3);
    let count = (1..=most).rev().find(is_command).unwrap_or(most);
    [&words[..count], &["-help".to_owned()]].concat()
}

/// The last line of the help after a word that is no command of a family, where it is seen.
fn unknown(family: &str, word: &str) -> String {
    let known = args::next_words(COMMANDS.iter().copied(), family);
    let hint =
        closest_match(word, known.into_iter()).map(|near| format!("; did you mean {near:?}?"));
    format!(
        "\nUnknown command {:?}{}\n",
        args::beginning(word),
        hint.unwrap_or_default()
    )
}

/// The datacenter of the agent that the flags select; `None`: the agent does not answer, or the
/// token may not read it.
fn own_datacenter(input: &Input) -> Option<String> {
    Some(
        client::Api::new(input)
            .ok()?
            .agent_config()
            .ok()?
            .datacenter,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_refused_where_they_are_none() {
        for (name, flag, value, taken) in [
            ("acl token create", "expires-ttl", "1h", true),
            ("acl token create", "expires-ttl", "", false),
            ("acl token create", "expires-ttl", "3600", false),
            ("acl auth-method create", "max-token-ttl", "", false),
            ("federation token", "expires", "", false),
        ] {
            let command = COMMANDS
                .iter()
                .find(|command| command.name == name)
                .unwrap();
            let checked = command.check_durations(&args::Input::of(&[(flag, value)], &[]));
            let refused = format!("invalid value {value:?} for flag -{flag}: parse error");
            assert_eq!(checked, if taken { Ok(()) } else { Err(refused) }, "{name}");
        }
    }

    #[test]
    fn the_overview_fits_a_screen_and_names_only_what_exists() {
        let text = args::overview(COMMANDS);
        assert!(
            text.lines().count() <= 24 && text.lines().all(|line| line.len() < 80),
            "{text}"
        );
        let mut words = args::next_words(COMMANDS.iter().copied(), "");
        let mut described = text.lines().skip(3).take_while(|line| !line.is_empty());
        assert!(described.all(|line| words.contains(line.split_whitespace().next().unwrap())));
        words.retain(|word| !text.split_whitespace().any(|shown| shown == *word));
        assert_eq!(Vec::from_iter(words), ["connect", "intention", "resource"]);
    }

    #[test]
    fn every_command_has_help() {
        for command in COMMANDS {
            assert!(
                args::help(command).contains(command.about),
                "{}",
                command.name
            );
        }
    }
}
