//! `snapshot restore`: through an agent, as a dry run, or into an empty data directory.

use std::io::ErrorKind;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use causeway_api::archive;
use causeway_api::documents::snapshot::RestoreSummary;
use causeway_certs::in_force::{COPY_DIRECTORY, LEDGER_FILE};
use causeway_proto::name::STARTUP_SNAPSHOT_FILE;
use causeway_util::files;

use super::{describe, origin, read};
use crate::args::printable::cell;
use crate::args::{Input, Outcome, columns, fail, is_terminal, print_out};
use crate::client;

/// Time in which a person can stop the restore of a wrong file. A question would hold up scripts.
const PAUSE: Duration = Duration::from_secs(15);

/// What an empty data directory may hold. A new volume has `lost+found`, an operator may choose
/// another snapshot, and the other two may have the only copies of the current secrets.
const ALLOWED_WHEN_EMPTY: [&str; 4] = [
    "lost+found",
    STARTUP_SNAPSHOT_FILE,
    LEDGER_FILE,
    COPY_DIRECTORY,
];

pub(super) fn run(input: &Input) -> Outcome {
    let bytes = read(input)?;
    let is_dry_run = input.bool("dry-run");
    let is_forced = input.bool("force");
    if let Some(directory) = input.value("data-dir") {
        if directory.is_empty() || is_dry_run || is_forced || input.value("datacenter").is_some() {
            return fail(
                "-data-dir needs a path, and does not go with -dry-run, -force or -datacenter",
            );
        }
        return match prepare(Path::new(directory), &bytes) {
            Ok(origin) => {
                print_out(&format!(
                    "{origin}\nPrepared {directory}. Start this server, and the datacenter's \
                     other servers with data directories that are empty except for \
                     {LEDGER_FILE}.\n"
                ));
                eprintln!(
                    "A secondary then takes its global tokens and rules from the primary again. \
                     `causeway changes` lists those that this removes or changes."
                );
                Ok(ExitCode::SUCCESS)
            }
            Err(reason) => fail(&format!("Error preparing {directory}: {reason}")),
        };
    }

    client::run(input, "Error restoring snapshot", |api| {
        warn_of_other_origin(input, api, &bytes)?;
        if is_dry_run {
            let answer = api.request(
                "PUT",
                &format!("/v1/snapshot/dry-run?force={is_forced}"),
                bytes,
            )?;
            let effect: RestoreSummary = answer.document()?;
            print_out(&match summary(&effect) {
                changes if changes.is_empty() => {
                    "Nothing was changed. A restore would change nothing either.\n".to_owned()
                }
                changes => {
                    format!("Nothing was changed. A restore would make these changes:\n{changes}")
                }
            });
            print_out(&skipped(&effect));
            if !effect.holding_datacenters.is_empty() {
                print_out(&format!(
                    "{} To see what they have, run `causeway federation accept`. If this is the \
                     primary, `causeway federation promote -force` in another datacenter keeps \
                     its tokens and rules.\n",
                    holding(&effect)
                ));
            }
            return Ok(ExitCode::SUCCESS);
        }

        let body = api
            .request(
                "PUT",
                &format!("/v1/snapshot?summary&force={is_forced}"),
                bytes,
            )?
            .ok()?;
        // Programs compare the standard output with Consul's. Earlier releases send no summary.
        print_out("Restored snapshot\n");
        if let Ok(effect) = serde_json::from_slice::<RestoreSummary>(&body) {
            eprint!("{}{}", summary(&effect), skipped(&effect));
            if !effect.holding_datacenters.is_empty() {
                eprintln!("{}", holding(&effect));
            }
        }
        Ok(ExitCode::SUCCESS)
    })
}

/// Servers accept another datacenter's snapshot unless they belong to a federation, since programs
/// copy production into test clusters. The restore itself reports a damaged file or a missing agent.
fn warn_of_other_origin(
    input: &Input,
    api: &client::Api,
    bytes: &[u8],
) -> Result<(), client::ApiError> {
    let Ok((meta, state)) = archive::unpack_ours(bytes) else {
        return Ok(());
    };
    let [(_, saved_in), ..] = origin(&meta, &state);
    let named = input.value("datacenter").filter(|name| !name.is_empty());
    let target = named
        .map(str::to_owned)
        .or_else(|| Some(api.agent_config().ok()?.datacenter));
    if let Some(target) = target
        && !saved_in.is_empty()
        && !saved_in.eq_ignore_ascii_case(&target)
    {
        eprintln!(
            "Warning: this snapshot has the data of {}, and not of {}.",
            cell(&saved_in),
            cell(&target)
        );
        if is_terminal() && !input.bool("dry-run") && !input.bool("force") {
            // Nobody should wait for a refusal. Agents of early releases have no dry run.
            let trial = api.request("PUT", "/v1/snapshot/dry-run", bytes.to_vec())?;
            if trial.code != 404 {
                trial.ok()?;
            }
            eprintln!(
                "It replaces all data of {} in {} s. Press Ctrl-C to keep that data.",
                cell(&target),
                PAUSE.as_secs()
            );
            api.block_on(async { tokio::time::sleep(PAUSE).await });
        }
    }
    Ok(())
}

/// Warns of the losses in other datacenters, which the table of changes cannot show.
fn holding(summary: &RestoreSummary) -> String {
    format!(
        "\nWarning: the replicas in {} hold data that this datacenter has lost. When they follow \
         the snapshot, they lose the tokens, rules and replicated keys that were written after it.",
        cell(&summary.holding_datacenters.join(", "))
    )
}

fn summary(summary: &RestoreSummary) -> String {
    if summary.changes.is_empty() {
        return String::new();
    }
    let mut rows = vec![
        ["Data", "Added", "Changed", "Removed"]
            .map(str::to_owned)
            .to_vec(),
    ];
    rows.extend(summary.changes.iter().map(|change| {
        vec![
            change.kind.clone(),
            change.added.to_string(),
            change.changed.to_string(),
            change.removed.to_string(),
        ]
    }));
    let revived = "These tokens become valid. Delete again those that you had revoked:";
    [
        columns(&rows),
        list(revived, &summary.revived_tokens),
        list(
            "The snapshot lacks the secrets of these, so a datacenter without a copy accepts them \
             only while it reaches this one. Replace those that you need:",
            &summary.tokens_without_secrets,
        ),
        list("These tokens stop working:", &summary.deleted_tokens),
    ]
    .concat()
}

fn skipped(summary: &RestoreSummary) -> String {
    list(
        "A secondary keeps its replicas, which lack some items of the snapshot. If those were \
         deleted on purpose, or the primary still has them, do nothing. Otherwise create them \
         again.\nYou can also restore the primary, or promote a former primary and restore it, \
         but that undoes all later changes to global tokens and rules in every datacenter.\nThese \
         items stay missing:",
        &summary.skipped_items,
    )
}

fn list(heading: &str, items: &[String]) -> String {
    if items.is_empty() {
        return String::new();
    }
    let rows: Vec<_> = items.iter().map(|item| vec![item.clone()]).collect();
    format!("\n{heading}\n{}", columns(&rows))
}

/// Puts the state where a server finds it at its next start, and describes its origin.
pub(crate) fn prepare(directory: &Path, bytes: &[u8]) -> Result<String, String> {
    let (meta, state) = archive::unpack_ours(bytes).map_err(|error| error.to_string())?;
    match std::fs::read_dir(directory) {
        Ok(entries) => {
            let mut names = entries.flatten().map(|entry| entry.file_name());
            if let Some(name) =
                names.find(|name| ALLOWED_WHEN_EMPTY.iter().all(|allowed| name != allowed))
            {
                return Err(format!(
                    "it is not empty (it has {name:?}), and nothing was changed. Check that this \
                     is the server's data_dir, and not its configuration directory. If the \
                     datacenter runs, restore without -data-dir. Otherwise stop the server, and \
                     move everything but {LEDGER_FILE} out of the directory"
                ));
            }
        }
        Err(error) if error.kind() == ErrorKind::NotFound => eprintln!(
            "{} does not exist, and is created. Check that it is the server's data_dir.",
            directory.display()
        ),
        Err(error) => return Err(error.to_string()),
    }

    let written = std::fs::create_dir_all(directory).and_then(|()| {
        files::replace(
            &directory.join(STARTUP_SNAPSHOT_FILE),
            &state,
            files::PRIVATE,
        )
    });
    written.map_err(|error| error.to_string())?;
    Ok(describe(&origin(&meta, &state)))
}
