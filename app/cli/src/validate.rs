//! `validate`: checks whether an agent would start with configuration files.

use std::path::PathBuf;
use std::process::ExitCode;

use causeway_config::options::{ConfigError, table as t};
use causeway_config::plan::Plan;
use causeway_config::plan::exports::replication_note;
use causeway_config::plan::sources::Sources;

use super::agent::{CONFIG_FORMAT, config_format};
use super::args::{Command, Input, Outcome, Rest, fail, flag, print_out};

const SCRIPTS: &str = "enable-local-script-checks";

pub static COMMAND: Command = Command {
    name: "validate",
    operands: "FILE_OR_DIRECTORY ...",
    rest: Rest::Flags,
    about: "Validate configuration files and directories",
    more: "Files that set data_dir count as an agent's whole configuration, so they must enable the \
           script checks that they define.\nFor other files, that is only a warning.",
    flags: &[
        flag("quiet", "", "Print nothing if the configuration is valid."),
        CONFIG_FORMAT,
        flag(
            SCRIPTS,
            "",
            "The agent gets this flag, or -enable-script-checks.",
        ),
    ],
    http: false,
    run,
};

fn run(input: &Input) -> Outcome {
    if input.operands.is_empty() {
        return fail("Must specify at least one config file or directory");
    }

    match check_for_start(input) {
        Ok((plan, warnings)) => {
            if !input.bool("quiet") {
                for warning in warnings {
                    eprintln!("warning: {warning}");
                }
                if let Some(note) = replication_note(&plan.settings, &plan.sharing.exports) {
                    eprintln!("note: {note}");
                }
                print_out("Configuration is valid!\n");
            }
            Ok(ExitCode::SUCCESS)
        }
        Err(e) => fail(&format!("Config validation failed: {e}")),
    }
}

/// As [`check`], but also fails for script checks that would stop a start.
fn check_for_start(input: &Input) -> Result<(Plan, Vec<String>), ConfigError> {
    let (plan, warnings) = check(input)?;
    // Without `data_dir`, the agent has further files or flags, which may enable scripts too.
    if sources(input)?.settings()?.is_set(&t::DATA_DIR) {
        causeway_node::check_scripts(&plan)?;
    }
    Ok((plan, warnings))
}

fn sources(input: &Input) -> Result<Sources, ConfigError> {
    let mut flags = Vec::new();
    if input.bool(SCRIPTS) {
        flags.push((SCRIPTS, "true".to_owned()));
    }
    Ok(Sources {
        paths: input.operands.iter().map(PathBuf::from).collect(),
        format: config_format(input)?,
        flags,
        // `data_dir` is often set by a flag.
        partial: true,
        ..Sources::default()
    })
}

/// Checks the files and directories that the operands name, as the configuration of one agent.
/// Returns its plan and the warnings.
pub(super) fn check(input: &Input) -> Result<(Plan, Vec<String>), ConfigError> {
    let mut plan = sources(input)?.read_as_node()?;
    let mut warnings = causeway_node::check(&plan)?;
    warnings.extend(causeway_node::check_machine(&mut plan)?);
    for path in &input.operands {
        if is_without_configuration(path) && input.value("config-format").is_none() {
            warnings.push(format!(
                "{path} has no .json or .hcl file, and its subdirectories are not read"
            ));
        }
    }
    Ok((plan, warnings))
}

fn is_without_configuration(directory: &str) -> bool {
    std::fs::read_dir(directory).is_ok_and(|entries| {
        let mut paths = entries.flatten().map(|entry| entry.path());
        !paths.any(|path| {
            path.extension()
                .is_some_and(|end| end == "json" || end == "hcl")
        })
    })
}
