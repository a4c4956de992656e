//! `move start`, `status`, `finish` and `abort`: move a running datacenter from Consul.
//!
//! The servers do the work, and keep its state in their log, so a command can be interrupted and
//! repeated. The commands copy ACLs, queries and config entries with the code of [`super::import`].

use std::process::ExitCode;
use std::time::{Duration, Instant};

use causeway_api::documents::operator::{MovePhase, MoveStatus};
use serde_json::{Value, json};

use super::args::printable::cell;
use super::args::{
    Command, FORMAT, Flag, Input, Outcome, Rest, columns, fail, flag, pretty, print_out,
};
use super::client::{self, Api, ApiError};
use super::import::error::ImportError;
use super::import::{self, flags};
use super::move_check::{report_blockers, report_blockers_of_finish};

const PATH: &str = "/v1/operator/move";
/// The time for which a command waits for the servers.
const PATIENCE: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The age up to which the mirror counts as current. The leader compares the catalogs more often.
const CURRENT_MS: u64 = 10_000;

const FROM: Flag = flag(
    "from",
    "address",
    "HTTP API of a Consul server, such as https://10.0.0.1:8501. Repeat it for each server.",
);
const IGNORE_CONFLICTS: Flag = flag(
    "ignore-conflicts",
    "",
    "Continue although some tokens, policies, queries or config entries were not copied.",
);

/// The command `move start`.
pub static START: Command = Command {
    name: "move start",
    operands: "",
    rest: Rest::Flags,
    about: "Start the move of a running datacenter from Consul",
    more: "Copies Consul's ACLs, prepared queries and config entries. Then the servers mirror the \
           catalog in both directions, and forward\nkeys, sessions and transactions to Consul, so \
           that machines can be switched one by one. The servers store the token and the \
           TLS\nfiles for Consul until the move ends. Repeat the command to copy later changes, \
           or to replace addresses or credentials.\nBoth tokens need the policy \
           global-management. `causeway move abort` goes back.",
    flags: &[
        FROM,
        flags::TOKEN,
        flags::TOKEN_FILE,
        flags::CA_FILE,
        flags::CLIENT_CERT,
        flags::CLIENT_KEY,
        flags::SERVER_NAME,
        flags::OVERWRITE,
        flags::OVERWRITE_SHARED,
        flags::VALID_DATACENTER,
        IGNORE_CONFLICTS,
        flag(
            "ignore-blockers",
            "",
            "Start although `causeway move check` would report blockers, the default policies \
             differ, or Consul's other datacenters are not ready.",
        ),
    ],
    http: true,
    run: |input| run(input, "Error starting the move", start),
};

/// The command `move status`.
pub static STATUS: Command = Command {
    name: "move status",
    operands: "",
    rest: Rest::Flags,
    about: "Show the machines that still run Consul, and the state of the mirror",
    more: "Exit code 2: the mirror or a copy is not current, a switched machine is missing from \
           the catalog, or Consul was used after\nthe move was finished.",
    flags: &[FORMAT],
    http: true,
    run: |input| run(input, "Error reading the state of the move", status),
};

/// The command `move finish`.
pub static FINISH: Command = Command {
    name: "move finish",
    operands: "",
    rest: Rest::Flags,
    about: "Take over Consul's keys and sessions, and end the move",
    more: "Copies ACLs, prepared queries and config entries once more, so it takes the flags of \
           `causeway move start`. Then the servers hold\nwrites for a moment, take over keys with \
           their indexes and sessions with their IDs, and end the mirror. It is refused while \
           a\nConsul agent is left. Afterwards machines cannot go back one by one, and locks \
           cannot go back at all.",
    flags: &[
        FROM,
        flags::TOKEN,
        flags::TOKEN_FILE,
        flags::CA_FILE,
        flags::CLIENT_CERT,
        flags::CLIENT_KEY,
        flags::SERVER_NAME,
        flags::OVERWRITE,
        flags::OVERWRITE_SHARED,
        flags::VALID_DATACENTER,
        IGNORE_CONFLICTS,
        flag(
            "force",
            "",
            "Finish although services are registered on Consul's servers. They disappear.",
        ),
        flag(
            "ignore-blockers",
            "",
            "Finish although other datacenters of Consul's federation still have Consul agents, \
             or do not answer.",
        ),
    ],
    http: true,
    run: |input| run(input, "Error finishing the move", finish),
};

/// The command `move abort`.
pub static ABORT: Command = Command {
    name: "move abort",
    operands: "",
    rest: Rest::Flags,
    about: "End an unfinished move, and leave the datacenter with Consul",
    more: "Removes the mirrored nodes from both catalogs. Consul has all keys and sessions \
           already. It is refused until every switched\nmachine runs Consul again. Copied ACLs, \
           prepared queries and config entries stay.",
    flags: &[flag(
        "force",
        "",
        "Do not contact Consul, and leave the mirrored nodes in its catalog.",
    )],
    http: true,
    run: |input| run(input, "Error aborting the move", abort),
};

/// The reason why a command stopped.
#[derive(Debug, thiserror::Error)]
enum MoveError {
    #[error(transparent)]
    Api(#[from] ApiError),
    #[error(transparent)]
    Import(#[from] ImportError),
    #[error("name Consul's servers with -from")]
    NoSource,
    #[error("no move is in progress. Start one with `causeway move start`")]
    NoMove,
    #[error(
        "the move is already finished, being finished or being aborted. See `causeway move status`"
    )]
    TooLate,
    #[error(
        "some items were not copied, and their clients would fail. Resolve the conflicts above \
         and repeat the command, or add -ignore-conflicts"
    )]
    Conflicts,
    #[error(
        "something would stop working. Resolve the blockers above and repeat the command, or add \
         -ignore-blockers"
    )]
    Blockers,
    #[error("{0}. Consul still owns the keys and sessions, and the command can be repeated")]
    NotFinished(String),
    #[error("the servers are not done yet: {0}. They keep trying; see `causeway move status`")]
    Pending(String),
}

fn run(
    input: &Input,
    failed: &str,
    body: fn(&Input, &Api) -> Result<ExitCode, MoveError>,
) -> Outcome {
    client::run(input, failed, |api| {
        body(input, api).or_else(|error| fail(&format!("{failed}: {}", cell(&error.to_string()))))
    })
}

fn say(text: &str) {
    print_out(&format!("{text}\n"));
}

/// The first of Consul's servers that responds.
fn consul(input: &Input) -> Result<Api, MoveError> {
    let mut failure = MoveError::NoSource;
    for address in input.values("from") {
        let consul = flags::other(input, address)?;
        match consul.request("GET", "/v1/status/leader", "") {
            Ok(_) => return Ok(consul),
            Err(error) => failure = error.into(),
        }
    }
    Err(failure)
}

/// Copies what the servers do not mirror.
fn copy(input: &Input, api: &Api) -> Result<(), MoveError> {
    say("Copying ACLs, prepared queries and config entries");
    if import::for_move(input, api, &consul(input)?)? || input.bool("ignore-conflicts") {
        Ok(())
    } else {
        Err(MoveError::Conflicts)
    }
}

/// Reads the status until `done` accepts it. Reads that fail, as during an election, are repeated,
/// and each new problem is printed.
fn wait_for(api: &Api, done: impl Fn(&MoveStatus) -> bool) -> Result<MoveStatus, MoveError> {
    let deadline = Instant::now() + PATIENCE;
    let mut last = String::new();
    while Instant::now() < deadline {
        let problem = match api.read::<MoveStatus>(PATH) {
            Ok(status) if done(&status) => return Ok(status),
            Ok(status) => status.error,
            Err(error @ ApiError::Refused { code: 403, .. }) => return Err(error.into()),
            Err(error) => error.to_string(),
        };
        if !problem.is_empty() && problem != last {
            eprintln!("Still waiting: {}", cell(&problem));
            last = problem;
        }
        api.block_on(async { tokio::time::sleep(POLL_INTERVAL).await });
    }
    if last.is_empty() {
        last = format!("{} s have passed", PATIENCE.as_secs());
    }
    Err(MoveError::Pending(last))
}

fn is_current(status: &MoveStatus) -> bool {
    status.error.is_empty() && status.mirror_age_ms.is_some_and(|age| age <= CURRENT_MS)
}

fn start(input: &Input, api: &Api) -> Result<ExitCode, MoveError> {
    let phase = api.read::<MoveStatus>(PATH)?.phase;
    if !matches!(phase, MovePhase::None | MovePhase::Mirroring) {
        return Err(MoveError::TooLate);
    }
    let file = |flag: &Flag| flags::file(input, flag).map(Option::unwrap_or_default);
    let order = json!({
        "Action": "start", "Addresses": input.values("from"), "Token": flags::token(input)?.unwrap_or_default(),
        "CA": file(&flags::CA_FILE)?, "Cert": file(&flags::CLIENT_CERT)?, "Key": file(&flags::CLIENT_KEY)?,
        "ServerName": input.value(flags::SERVER_NAME.name).unwrap_or_default(),
    });

    // A running move must be able to replace its credentials, whatever has changed in Consul.
    if phase == MovePhase::None && !input.bool("ignore-blockers") {
        say("Checking Consul");
        if report_blockers(input, &consul(input)?, api)? {
            return Err(MoveError::Blockers);
        }
    }
    copy(input, api)?;
    say("Starting the mirror");
    api.put(PATH, order.to_string())?;
    let is_over = |status: &MoveStatus| status.phase != MovePhase::Mirroring;
    print_status(&wait_for(api, |it| is_current(it) || is_over(it))?);
    Ok(ExitCode::SUCCESS)
}

fn status(input: &Input, api: &Api) -> Result<ExitCode, MoveError> {
    let response: Value = api.get(PATH)?;
    let status: MoveStatus = client::document(&response)?;
    match input.value("format") {
        None | Some("pretty") => print_status(&status),
        Some("json") => say(&pretty(&response, b"    ")),
        Some(other) => {
            let text = format!("-format is {other:?}; it must be pretty or json");
            return Err(ApiError::Settings(text).into());
        }
    }
    let is_behind = status.phase == MovePhase::Mirroring && !is_current(&status);
    let is_still_used = status.phase == MovePhase::Finished && !status.obstacles.is_empty();
    Ok(ExitCode::from(
        if is_behind || is_still_used || !status.warnings.is_empty() {
            2
        } else {
            0
        },
    ))
}

fn finish(input: &Input, api: &Api) -> Result<ExitCode, MoveError> {
    match api.read::<MoveStatus>(PATH)?.phase {
        MovePhase::None | MovePhase::Aborting => return Err(MoveError::NoMove),
        MovePhase::Mirroring => {
            if !input.bool("ignore-blockers") && report_blockers_of_finish(&consul(input)?)? {
                return Err(MoveError::Blockers);
            }
            copy(input, api)?;
            let order = json!({"Action": "finish", "Force": input.bool("force")});
            api.put(PATH, order.to_string())?;
        }
        MovePhase::Finishing | MovePhase::Finished => {}
    }

    say("Taking over keys and sessions");
    let status = wait_for(api, |status| status.phase != MovePhase::Finishing)?;
    match status.phase {
        MovePhase::Finished => print_status(&status),
        MovePhase::Mirroring => return Err(MoveError::NotFinished(status.failure)),
        _ => return Err(MoveError::NoMove),
    }
    Ok(ExitCode::SUCCESS)
}

fn abort(input: &Input, api: &Api) -> Result<ExitCode, MoveError> {
    let order = json!({"Action": "abort", "Force": input.bool("force")});
    api.put(PATH, order.to_string())?;
    say("Removing the mirrored nodes");
    wait_for(api, |status| status.phase != MovePhase::Aborting)?;
    say("No move is in progress. Stop Causeway's servers, or run `causeway move start` again.");
    Ok(ExitCode::SUCCESS)
}

fn print_status(status: &MoveStatus) {
    match status.phase {
        MovePhase::None => say("No move from Consul is in progress."),
        MovePhase::Finished => print_finished(status),
        MovePhase::Aborting if status.error.is_empty() => say("The move is being aborted."),
        MovePhase::Aborting => say(&format!(
            "The move is being aborted, and has failed so far: {}\nIf Consul is gone, use \
             `causeway move abort -force`.",
            cell(&status.error)
        )),
        MovePhase::Finishing => say("The servers are taking over Consul's keys and sessions."),
        MovePhase::Mirroring => print_mirroring(status),
    }
}

fn print_finished(status: &MoveStatus) {
    say("The move is finished. Causeway owns the keys and sessions.");
    if let Some(ms) = status.held_ms {
        say(&format!("Writes were held for {ms} ms."));
    }
    for late in status.obstacles.iter().chain(&status.warnings) {
        say(&format!("WARNING: {}.", cell(late)));
    }
    say(if status.addresses.is_empty() {
        "Stop Consul's servers now, and keep their data. In a WAN federation, finish the other \
         datacenters first."
    } else {
        "Consul's servers are asked for their lock delays for one minute. Stop them when `causeway \
         move status` says so."
    });
    say(
        "To go back, stop all programs that use locks, and copy the data with `causeway import \
         -to`.",
    );
}

fn print_mirroring(status: &MoveStatus) {
    let addresses = status.addresses.join(", ");
    say(&format!(
        "Consul owns the keys and sessions: {}",
        cell(&addresses)
    ));
    say(&match status.mirror_age_ms {
        _ if is_current(status) => "The mirror is current.".to_owned(),
        Some(ms) => format!(
            "The mirror is NOT current: the catalogs last agreed {} s ago.",
            ms / 1000
        ),
        None => "The mirror is NOT current: this leader has not completed a comparison.".to_owned(),
    });
    if !status.error.is_empty() {
        say(&format!("Last error: {}", cell(&status.error)));
    }

    let mut machines: Vec<_> = status.machines.iter().collect();
    machines.sort_by_key(|it| (!it.runs_consul, it.server, &it.name));
    let mut rows = vec![
        ["Node", "Runs", "Type", "Status"]
            .map(str::to_owned)
            .to_vec(),
    ];
    for it in machines {
        let product = if it.runs_consul { "Consul" } else { "Causeway" };
        let kind = if it.server { "server" } else { "client" };
        rows.push(
            [&*it.name, product, kind, &*it.status]
                .map(str::to_owned)
                .to_vec(),
        );
    }
    print_out(&format!("\n{}\n", columns(&rows)));

    if !status.failure.is_empty() {
        say(&format!(
            "An earlier attempt to finish failed: {}.",
            cell(&status.failure)
        ));
    }
    for obstacle in &status.obstacles {
        say(&format!("{}.", cell(obstacle)));
    }
    for warning in &status.warnings {
        say(&format!("WARNING: {}.", cell(warning)));
    }
    if status.obstacles.is_empty() && status.warnings.is_empty() && is_current(status) {
        say("No Consul agent is left. Run `causeway move finish`.");
    }
    say(
        "To go back, stop Causeway and start Consul on each switched machine, and then run \
         `causeway move abort`.",
    );
}
