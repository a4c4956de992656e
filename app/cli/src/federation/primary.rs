//! `federation promote`, its older name `acl primary move`, and `federation primary`: move and show
//! the role of the primary datacenter. `federation accept` ends a hold of replicas. Consul has no such
//! commands.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use causeway_api::documents::acl::{LostWrite, PrimaryMove, PrimaryStatus, PrimaryView};

use super::{or_dash, print_json, wants_json};
use crate::args::printable::printable;
use crate::args::{Command, FORMAT, Flag, Input, Outcome, Rest, columns, fail, flag, print_out};
use crate::client::{self, Api, ApiError, document, escape};

const PATH: &str = "/v1/federation/primary";
/// How long the command waits for the reachable datacenters to learn of a promotion.
const SPREAD_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

const FORCE: Flag = flag(
    "force",
    "",
    "Promote without a handover by the current primary, which is lost.",
);
const ACCEPT_LOSS: Flag = flag(
    "accept-loss",
    "",
    "With -force: promote although other datacenters have writes that the new primary lacks.",
);

const ACCEPT_SPLIT: Flag = flag(
    "accept-split",
    "",
    "With -force: promote although other datacenters will not accept the token, and so keep their \
     primary.",
);

/// `federation accept`.
pub static ACCEPT: Command = Command {
    name: "federation accept",
    operands: "",
    rest: Rest::Flags,
    about: "Make other datacenters replicate this one again, although it has lost data",
    more: "Replicas hold their data when their source returns empty or with an old disk. Run this \
           command in the source if you can\nneither restore it nor promote another datacenter. \
           Without -accept-loss, it only lists what the replicas would lose, and\nexits with 1. \
           Datacenters that are unreachable follow when they return.",
    flags: &[flag(
        "accept-loss",
        "",
        "Make the replicas follow, and lose what is listed.",
    )],
    http: true,
    run: accept,
};

/// `federation promote`.
pub static PROMOTE: Command = Command {
    name: "federation promote",
    operands: "DATACENTER",
    rest: Rest::Flags,
    about: "Make a datacenter the primary for tokens, policies, config entries and prepared \
            queries",
    more: "The current primary stops accepting writes, and the new one takes over once it has \
           replicated everything. With -force it takes\nover at once, unless another reachable \
           datacenter has writes that it lacks: the command lists those, and changes nothing.\nA \
           datacenter whose copies cannot be read stops it, too. If DATACENTER is the primary \
           already, this one follows it without a\ncomparison, and `federation primary` then \
           lists the writes that it dropped.\nThe move overrides primary_datacenter and needs no \
           restart. Unreachable datacenters follow when they return. With access\ncontrol, use a \
           token that has acl:write in all datacenters. Exit code 2 if the primary has moved, but \
           a datacenter that\nanswers does not follow it.",
    flags: &[FORCE, ACCEPT_LOSS, ACCEPT_SPLIT],
    http: true,
    run: |input| match input.operands.as_slice() {
        [to] => promote(input, to),
        _ => fail("Usage: causeway federation promote [-force] DATACENTER"),
    },
};

/// `acl primary move`.
pub static MOVE: Command = Command {
    name: "acl primary move",
    operands: "",
    rest: Rest::Flags,
    about: "Make a datacenter the primary; another name for `federation promote`",
    more: "",
    flags: &[
        flag("to", "datacenter", "New primary datacenter."),
        FORCE,
        ACCEPT_LOSS,
        ACCEPT_SPLIT,
    ],
    http: true,
    run: |input| match input.value("to").filter(|to| !to.is_empty()) {
        Some(to) => promote(input, to),
        None => fail("Must specify the -to parameter"),
    },
};

/// `federation primary`.
pub static PRIMARY: Command = Command {
    name: "federation primary",
    operands: "",
    rest: Rest::Flags,
    about: "Show the primary of each datacenter, and the writes that this datacenter lost when \
            another one was promoted",
    more: "The exit code is 2 if replicas hold, or if datacenters follow different primaries.",
    flags: &[FORMAT],
    http: true,
    run: show,
};

fn writes(all: &[LostWrite]) -> String {
    let head = ["Datacenter", "Change", "Kind", "Name"]
        .map(str::to_owned)
        .to_vec();
    let row = |it: &LostWrite| {
        [&it.datacenter, &it.change, &it.kind, &it.name]
            .map(String::clone)
            .to_vec()
    };
    columns(
        &[head]
            .into_iter()
            .chain(all.iter().map(row))
            .collect::<Vec<_>>(),
    )
}

/// What happens to an item when this change of it is undone.
fn undone(change: &str) -> &str {
    match change {
        "added" => "delete",
        "changed" => "overwrite",
        "deleted" => "create",
        other => other,
    }
}

/// The losses of an acceptance. An empty primary generates its tokens and policies again, and these
/// pairs of an addition and a deletion would bury the other losses in the table.
fn accepted_losses(all: &[LostWrite]) -> String {
    let mut by_name: BTreeMap<_, Vec<&LostWrite>> = BTreeMap::new();
    for write in all {
        let name = match write.name.split_once(' ') {
            Some((_accessor, description)) if write.kind == "token" => description,
            _ => &write.name,
        };
        by_name
            .entry((&write.datacenter, &write.kind, name))
            .or_default()
            .push(write);
    }

    let mut lost = Vec::new();
    let mut replaced = Vec::new();
    for ((_, kind, name), changes) in by_name {
        let has = |change: &str| changes.iter().any(|write| write.change == change);
        if changes.len() == 2 && has("added") && has("deleted") {
            replaced.push(format!("{kind} {name:?}"));
        } else {
            lost.extend(changes.into_iter().map(|write| LostWrite {
                change: undone(&write.change).to_owned(),
                ..write.clone()
            }));
        }
    }
    replaced.sort();
    replaced.dedup();
    if replaced.is_empty() {
        return writes(&lost);
    }
    format!(
        "{}These are deleted as well, but this datacenter has others of the same name, whose \
         rules or secrets may differ: {}.\n",
        writes(&lost),
        replaced.join(", ")
    )
}

fn views(all: &[PrimaryView]) -> String {
    let head = ["Datacenter", "Primary", "Move", "Problem"]
        .map(str::to_owned)
        .to_vec();
    let row = |view: &PrimaryView| {
        let term = if view.primary.is_empty() {
            String::new()
        } else {
            view.term.to_string()
        };
        let problem = if view.error.is_empty() {
            &view.problem
        } else {
            &view.error
        };
        [&view.datacenter, &view.primary, &term, problem]
            .map(|text| or_dash(text))
            .to_vec()
    };
    columns(
        &[head]
            .into_iter()
            .chain(all.iter().map(row))
            .collect::<Vec<_>>(),
    )
}

fn show(input: &Input) -> Outcome {
    client::run(input, "Error reading the primary datacenter", |api| {
        let response = api.get(PATH)?;
        let status: PrimaryStatus = document(&response)?;
        let is_well = status
            .datacenters
            .iter()
            .all(|view| view.problem.is_empty());
        let code = ExitCode::from(if is_well { 0 } else { 2 });
        if wants_json(input) {
            print_json(&response);
            return Ok(code);
        }
        print_out(&views(&status.datacenters));
        if !status.dropped.is_empty() {
            print_out(&format!(
                "\nThese writes were undone when this datacenter yielded to a new primary. Repeat \
                 those that you need; the leader's log has their content.\n{}",
                writes(&status.dropped)
            ));
        }
        Ok(code)
    })
}

/// Sends a change, and reports the datacenters that were not compared. Also returns whether the
/// change was refused because of its losses.
fn request_change(api: &Api, path: &str) -> Result<(PrimaryMove, bool), ApiError> {
    let mut answer = api.request("PUT", path, "")?;
    let is_refused = answer.code == 409;
    if is_refused {
        answer.code = 200;
    }
    let moved: PrimaryMove = answer.document()?;
    for PrimaryView {
        datacenter, error, ..
    } in &moved.not_compared
    {
        eprintln!(
            "{}",
            printable(&format!(
                "Writes that only {datacenter} has are unknown, and will be undone: {error}"
            ))
        );
    }
    Ok((moved, is_refused))
}

fn accept(input: &Input) -> Outcome {
    if !input.operands.is_empty() {
        return fail("Usage: causeway federation accept [-accept-loss]");
    }
    let switch = if input.bool("accept-loss") {
        "&accept-loss"
    } else {
        ""
    };
    client::run(input, "Error accepting this datacenter's data", |api| {
        let (accepted, is_refused) = request_change(api, &format!("{PATH}?accept-source{switch}"))?;
        if accepted.losses.is_empty() && accepted.not_compared.is_empty() {
            if is_refused {
                return fail(
                    "Nothing was changed. No replica would lose anything. To go on without the \
                     data that this datacenter has lost, add -accept-loss.",
                );
            }
            print_out("This datacenter goes on with the data that it has.\n");
            return Ok(ExitCode::SUCCESS);
        }
        let losses = accepted_losses(&accepted.losses);
        if is_refused {
            return fail(&format!(
                "Nothing was changed. To follow this datacenter, the replicas would make these \
                 changes:\n{losses}To let them, add -accept-loss."
            ));
        }
        print_out(&format!(
            "The replicas may follow this datacenter again, and then make these \
             changes:\n{losses}A datacenter follows only if its replication token exists here. \
             `causeway health` names those that do not.\n"
        ));
        Ok(ExitCode::SUCCESS)
    })
}

/// Exits with 2 if the primary has moved, but not for every datacenter that answers.
fn promote(input: &Input, to: &str) -> Outcome {
    let switches = match (input.bool("force"), input.bool("accept-loss")) {
        (true, true) => "&force&accept-loss",
        (true, false) => "&force",
        (false, false) => "",
        (false, true) => return fail("-accept-loss goes with -force: a handover loses nothing"),
    };
    let split = match (input.bool("force"), input.bool("accept-split")) {
        (true, true) => "&accept-split",
        (false, true) => return fail("-accept-split goes with -force"),
        (_, false) => "",
    };
    let path = format!("{PATH}?to={}{switches}{split}", escape(to, false));
    client::run(input, "Error moving the primary datacenter", |api| {
        let (moved, is_refused) = request_change(api, &path)?;
        if is_refused {
            return fail(&format!(
                "Nothing was changed. These datacenters differ from {to}, and its promotion would \
                 undo the differences:\n{}If {to} has the latest copy, as after a rollback of the \
                 others, add -accept-loss. Otherwise, promote the datacenter that has it.",
                writes(&moved.losses)
            ));
        }

        let PrimaryMove {
            datacenter: to,
            term,
            ..
        } = &moved;
        if !moved.done {
            print_out(&format!(
                "The move to {to} (move {term}) has begun and goes on by itself; `causeway \
                 federation primary` shows when it is done.\n"
            ));
            return Ok(ExitCode::SUCCESS);
        }
        print_out(&format!(
            "{to} is the primary datacenter now (move {term}).\n"
        ));
        if !moved.losses.is_empty() {
            print_out(&format!(
                "These differences are undone:\n{}",
                writes(&moved.losses)
            ));
        }
        if input.bool("force") {
            eprintln!(
                "A promotion does not move keys, catalog entries or local tokens. If the old \
                 primary has lost its own, run `causeway snapshot restore` there."
            );
        }
        let status = match spread(api, *term) {
            Ok(status) => status,
            Err(error) => {
                eprintln!("Cannot check which datacenters follow: {error}");
                return Ok(ExitCode::from(2));
            }
        };
        print_out(&views(&status.datacenters));

        let problems = problems(&status.datacenters, to, *term);
        for problem in &problems {
            eprintln!("{}", printable(problem));
        }
        Ok(ExitCode::from(if problems.is_empty() { 0 } else { 2 }))
    })
}

/// Says what to do about the datacenters that answer, and are not known to follow the move.
fn problems(views: &[PrimaryView], to: &str, term: u64) -> Vec<String> {
    let mut problems = Vec::new();
    let mut lagging = Vec::new();
    for view in views {
        let follows = view.primary == to && view.term >= term && view.error.is_empty();
        // A datacenter that does not answer is usually the lost one, and is told when it returns.
        let is_silent = view.primary.is_empty();
        if view.refuses {
            problems.push(format!(
                "{} may keep its old primary, because {}",
                view.datacenter, view.error
            ));
        } else if !follows && !is_silent {
            lagging.push(view.datacenter.as_str());
        }
    }
    if !lagging.is_empty() {
        problems.push(format!(
            "These datacenters do not follow {to}: {}. Remove the problem that the table names, \
             and repeat the command",
            lagging.join(", ")
        ));
    }
    problems
}

/// Waits until each datacenter knows of the move, or has a reason not to.
fn spread(api: &Api, term: u64) -> Result<PrimaryStatus, ApiError> {
    let began = Instant::now();
    loop {
        let mut status: PrimaryStatus = api.read(PATH)?;
        let is_settled = |view: &PrimaryView| view.term >= term || !view.error.is_empty();
        // An empty datacenter refuses the question until it has followed, and replicated the tokens.
        let may_change = |view: &PrimaryView| view.refuses || !is_settled(view);
        if !status.datacenters.iter().any(may_change) || began.elapsed() > SPREAD_TIMEOUT {
            for view in status
                .datacenters
                .iter_mut()
                .filter(|view| !is_settled(view))
            {
                "it does not follow yet; `causeway federation primary` in the new primary shows \
                 why"
                .clone_into(&mut view.error);
            }
            return Ok(status);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
