//! `federation`: creates, joins, inspects and maintains a federation of datacenters.

mod access;
mod company_ca;
pub(crate) mod create;
pub(crate) mod directory;
pub(crate) mod drain;
pub(crate) mod exports;
pub(crate) mod join;
pub mod links;
mod machine_tokens;
pub(crate) mod primary;
pub(crate) mod quorum;
pub(crate) mod rotate;
pub(crate) mod what_if;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use causeway_api::documents::federation::{
    DatacenterStatus, DoctorRow, FederationStatus, JoinToken, MembershipChange,
};
use causeway_config::plan::sources::Sources;
use causeway_gateway::federation::join::JoinError;
use causeway_util::{files, time};
use serde_json::{Value, json};

use self::access::TokenPlan;
use super::args::printable::{cell, printable};
use super::args::{Command, FORMAT, Input, Outcome, Rest, columns, fail, flag, print_out};
use super::client::{self, ApiError, document};

/// `federation token`.
pub static TOKEN: Command = Command {
    name: "federation token",
    operands: "create | list | revoke ID",
    rest: Rest::Flags,
    about: "Create a join token for a machine or a new datacenter, or list and revoke those for machines",
    more: "Redeem the token with `causeway setup`. With -node, it adds machines to this datacenter, and the caller needs acl:write.\nA token for one name \
           works once, and one for a pattern until it expires.\nWith -datacenter, it adds a datacenter and works once. Run the command on a gateway that has the CA key\n(\"gateway.ca_key_file\"). With access \
           control, the caller needs operator:write and acl:write.",
    flags: &[
        flag(
            "node",
            "name",
            "Name of the machine, or a pattern with one *, such as 'web-*'.",
        ),
        flag(
            "service",
            "name",
            "With -node: a service that the machine may register; repeatable.",
        ),
        flag(
            "readmit",
            "",
            "With -node: let a machine join again that was locked out, after it has been rebuilt.",
        ),
        flag(
            "all",
            "",
            "For revoke: revoke all join tokens for machines in all datacenters, replace the CA for auto_encrypt, and delete the ACL tokens of joined machines that are not running.",
        ),
        flag(
            "datacenter",
            "name",
            "Name of the new datacenter. For revoke: the datacenter that has the token.",
        ),
        flag(
            "gateway",
            "",
            "The datacenter exists: the token is for another gateway of it.",
        ),
        flag(
            "renew",
            "",
            "The datacenter exists: the token is for new certificates of its machines.",
        ),
        flag(
            "forgotten",
            "",
            "With -gateway or -renew: the datacenter exists, although it is unknown here.",
        ),
        flag(
            "expires",
            "duration",
            "Validity of the token: at most 168h, or 8784h with -node. Default: 15m.",
        ),
        flag(
            "address",
            "host:port",
            "Address to connect to for joining; repeatable. Default: those that the \
             gateway advertises, or with -node those of the servers.",
        ),
        FORMAT,
    ],
    http: true,
    run: token,
};
/// `federation list`.
pub static LIST: Command = Command {
    name: "federation list",
    operands: "",
    rest: Rest::Flags,
    about: "List the datacenters of the federation",
    more: "",
    flags: &[FORMAT],
    http: true,
    run: list,
};
/// `federation status`.
pub static STATUS: Command = Command {
    name: "federation status",
    operands: "",
    rest: Rest::Flags,
    about: "Show the path, round-trip time, clock skew and last error of each datacenter",
    more: "Links are those of the gateway that answers, or of another gateway of its datacenter \
           where it has none. Unknown values are shown\nas \"-\", such as packet loss of TCP. \
           -format=json prints all fields.",
    flags: &[
        flag(
            "detailed",
            "",
            "Show every link: transport and reason, loss, MTU, migrations, fallbacks, bytes per \
             class.",
        ),
        FORMAT,
    ],
    http: true,
    run: status,
};
/// `federation why`.
pub static WHY: Command = Command {
    name: "federation why",
    operands: "DATACENTER",
    rest: Rest::Flags,
    about: "Explain how a datacenter is reached, or why it is not",
    more: "",
    flags: &[FORMAT],
    http: true,
    run: explain,
};
/// `federation remove`.
pub static REMOVE: Command = Command {
    name: "federation remove",
    operands: "DATACENTER",
    rest: Rest::Flags,
    about: "Remove a datacenter: reject its certificates and close its links; run it on a gateway",
    more: "It needs the CA key (\"gateway.ca_key_file\"), applies to all gateways of all \
           datacenters, and deletes the ACL tokens\nthat were made for the datacenter; -undo \
           creates others. It survives restarts.\nExit code 2 if the ACL tokens could not be \
           changed for another reason than a lack of permission.",
    flags: &[
        flag(
            "local",
            "",
            "On a gateway without the CA key: only this gateway refuses the datacenter, until you \
             run -undo on this gateway.",
        ),
        flag(
            "force",
            "",
            "Remove the datacenter even if it is the current primary.",
        ),
        flag(
            "undo",
            "",
            "Readmit the datacenter. Only certificates issued from then on are accepted.",
        ),
        flag(
            "old-certificates",
            "",
            "With -undo, also where that was done before: accept those from before the removal, \
             too. For a removal by mistake.",
        ),
    ],
    http: true,
    run: remove,
};
/// `federation gateway`.
pub static GATEWAY: Command = Command {
    name: "federation gateway",
    operands: "remove NAME",
    rest: Rest::Flags,
    about: "Remove the record of a retired gateway; run it on another gateway of its datacenter",
    more: "Without this, other datacenters try to connect to the gateway for up to 72 hours.",
    flags: &[],
    http: true,
    run: gateway,
};
/// `federation doctor`.
pub static DOCTOR: Command = Command {
    name: "federation doctor",
    operands: "[DATACENTER]",
    rest: Rest::Flags,
    about: "Check DNS, UDP, TCP, proxy, MTU, certificates and clocks at both ends",
    more: "The other end checks, too, if there is a link. Exit code 2 if a check fails. Changes \
           nothing.",
    flags: &[
        flag("json", "", "Print JSON."),
        FORMAT,
        flag(
            "config-dir",
            "dir",
            "Without a running agent, check the paths to gateway.peers with the configuration and \
             certificate of a gateway in this directory.",
        ),
    ],
    http: true,
    run: doctor,
};

fn wants_json(input: &Input) -> bool {
    input.value("format") == Some("json") || input.bool("json")
}

fn print_json(value: &Value) {
    print_out(&format!("{value:#}\n"));
}

fn token(input: &Input) -> Outcome {
    if let Some(outcome) = machine_tokens::run(input) {
        return outcome;
    }
    let named = match input.operands.as_slice() {
        [word] if word == "create" => input.value("datacenter"),
        // Accepts `-renew dc3`.
        [word, name] if word == "create" && input.value("datacenter").is_none() => {
            Some(name.as_str())
        }
        _ => {
            return fail(
                "Usage: causeway federation token create --datacenter NAME | create -node NAME | list | revoke ID",
            );
        }
    };
    let datacenter = named.ok_or("Missing --datacenter: the name of the datacenter that the token is for. For a machine, pass -node")?;
    let datacenter = causeway_proto::name::own_datacenter(datacenter)
        .map_err(|error| format!("Error creating the token: {error}"))?;

    let purpose = match (input.bool("gateway"), input.bool("renew")) {
        (false, false) => "",
        (true, false) => "gateway",
        (false, true) => "renewal",
        (true, true) => {
            return fail(
                "A token is for another gateway or for new certificates: -gateway or -renew",
            );
        }
    };
    if input.bool("forgotten") && purpose.is_empty() {
        return fail("-forgotten goes with -gateway or -renew");
    }

    client::run(input, "Error creating the token", |api| {
        let without = |error: client::ApiError| {
            if !error.is_denied() {
                eprintln!(
                    "The ACL tokens for {datacenter} could not be created. Run the command again \
                     when this datacenter and the primary answer"
                );
                return Err(error);
            }
            eprintln!(
                "{datacenter} gets no ACL tokens with this join token: {error}. `federation join` \
                 will print the commands that create them"
            );
            Ok(())
        };
        let request_token = |own: &[&str]| {
            let body = json!({
                "Datacenter": datacenter,
                "Expires": input.value("expires").unwrap_or_default(),
                "Addresses": input.values("address"),
                "For": purpose,
                "Forgotten": input.bool("forgotten"),
                "Tokens": own,
            });
            let answer = api.put("/v1/federation/token?dc=", body.to_string())?;
            serde_json::from_slice::<Value>(&answer)
                .map_err(|e| client::ApiError::Unreadable(e.to_string()))
        };

        let plan = || match purpose {
            "renewal" => Ok(None),
            _ => TokenPlan::new(api, &datacenter, purpose == "gateway"),
        };
        let own = match plan() {
            // Servers that have just started refuse a token that they do not know yet. Only once
            // the gateway has accepted the token does a refusal mean a lack of permission.
            Err(error) if error.is_denied() => {
                request_token(&[])?;
                plan().or_else(|error| without(error).map(|()| None))?
            }
            own => own?,
        };

        // The join token first, since the gateway may refuse it: then no ACL tokens are created.
        let mut made = request_token(&own.as_ref().map(TokenPlan::secrets).unwrap_or_default())?;
        if let Some(Err(error)) = own.map(|own| own.make(api)) {
            without(error)?;
            // Replaces the first join token, which contains them and was never printed.
            made = request_token(&[])?;
        }

        if wants_json(input) {
            print_json(&made);
            return Ok(ExitCode::SUCCESS);
        }
        print_out(&format!("{}\n", document::<JoinToken>(&made)?.token));
        // The empty `dc=` overrides the query of `-datacenter`.
        if purpose.is_empty() {
            eprintln!(
                "Access granted to {datacenter} in this datacenter: {}",
                granted_access(api, "/v1/internal/exports?dc=", &datacenter)
            );
        }
        Ok(ExitCode::SUCCESS)
    })
}

/// Describes what the exports at `path` grant to a datacenter, or why that is not known.
fn granted_access(api: &client::Api, path: &str, grantee: &str) -> String {
    match api.read(path) {
        Ok(granted) => exports::summary(&granted, grantee),
        Err(error) => format!("not known: {error}"),
    }
}

/// The path of the list of datacenters.
const DATACENTERS_PATH: &str = "/v1/federation/sites";

fn or_dash(text: &str) -> String {
    if text.is_empty() { "-" } else { text }.to_owned()
}

/// Reason why a datacenter is unreachable.
fn last_error(status: &DatacenterStatus) -> &str {
    let gateways = &status.gateways;
    if !status.last_error.is_empty() {
        &status.last_error
    } else if !gateways.is_empty() && gateways.iter().all(|gateway| gateway.addresses.is_empty()) {
        "its gateways only connect outbound, and have not reconnected"
    } else {
        "no reason is known yet"
    }
}

fn path(status: &DatacenterStatus) -> String {
    if status.local {
        "here".to_owned()
    } else {
        or_dash(&status.path)
    }
}

/// Prints warnings to standard error, since programs parse the table.
pub(super) fn warn<'a>(datacenters: impl IntoIterator<Item = &'a DatacenterStatus>) {
    for warning in datacenters.into_iter().flat_map(|status| &status.warnings) {
        eprintln!("Warning: {}", printable(warning));
    }
}

fn list(input: &Input) -> Outcome {
    client::run(input, "Error listing the datacenters", |api| {
        let response = api.get(DATACENTERS_PATH)?;
        if wants_json(input) {
            print_json(&response);
            return Ok(ExitCode::SUCCESS);
        }

        let datacenters: Vec<DatacenterStatus> = document(&response)?;
        let granted = api.read("/v1/internal/exports").ok();
        let head = [
            "Datacenter",
            "State",
            "Path",
            "RTT",
            "Gateways",
            "Access granted",
        ];
        let mut rows = vec![head.map(str::to_owned).to_vec()];
        for status in &datacenters {
            let gateways: Vec<&str> = status
                .gateways
                .iter()
                .map(|gateway| gateway.name.as_str())
                .collect();
            rows.push(vec![
                status.datacenter.clone(),
                status.state.clone(),
                path(status),
                links::milliseconds(status.rtt_us),
                or_dash(&gateways.join(",")),
                match &granted {
                    _ if status.local => "-".to_owned(),
                    Some(granted) => exports::summary(granted, &status.datacenter),
                    None => "unknown".to_owned(),
                },
            ]);
        }

        print_out(&columns(&rows));
        warn(&datacenters);
        Ok(ExitCode::SUCCESS)
    })
}

fn status(input: &Input) -> Outcome {
    client::run(input, "Error asking for the datacenters", |api| {
        let response = api.get("/v1/internal/federation")?;
        if wants_json(input) {
            print_json(if input.bool("detailed") {
                &response
            } else {
                &response["Sites"]
            });
            return Ok(ExitCode::SUCCESS);
        }

        let federation: FederationStatus = document(&response)?;
        let datacenters = || {
            federation
                .datacenters
                .iter()
                .map(|datacenter| &datacenter.status)
        };
        let head = [
            "Datacenter",
            "State",
            "Since",
            "Path",
            "RTT",
            "Skew",
            "Services",
            "Index",
            "Last error",
        ];
        let mut rows = vec![head.map(str::to_owned).to_vec()];
        rows.extend(datacenters().map(status_row));
        print_out(&columns(&rows));

        // The local datacenter carries the error of a peer whose datacenter is not known.
        for status in datacenters().filter(|status| status.local && !status.last_error.is_empty()) {
            eprintln!(
                "Warning: an address in gateway.peers has never answered: {}",
                printable(&status.last_error)
            );
        }
        if input.bool("detailed") {
            let gateway = or_dash(&federation.gateway);
            print_out(&format!(
                "\nLinks of the gateway {gateway}:\n{}",
                links::tables(&federation.datacenters)
            ));
        }
        warn(datacenters());
        Ok(ExitCode::SUCCESS)
    })
}

fn status_row(status: &DatacenterStatus) -> Vec<String> {
    let dash = || "-".to_owned();
    let catalog = status.catalogue.as_ref();
    vec![
        status.datacenter.clone(),
        status.state.clone(),
        links::age(status.since_ms),
        path(status),
        links::milliseconds(status.rtt_us),
        if status.local {
            dash()
        } else {
            format!("{} ms", status.clock_skew_ms)
        },
        catalog.map_or_else(dash, |catalog| catalog.services.to_string()),
        catalog.map_or_else(dash, |catalog| catalog.index.to_string()),
        if status.local {
            dash()
        } else {
            or_dash(&status.last_error)
        },
    ]
}

/// Runs `federation why`.
fn explain(input: &Input) -> Outcome {
    let [name] = input.operands.as_slice() else {
        return fail("Usage: causeway federation why DATACENTER");
    };
    client::run(input, "Error asking for the datacenter", |api| {
        let response = api.get(DATACENTERS_PATH)?;
        let datacenters: Vec<DatacenterStatus> = document(&response)?;
        let Some(position) = datacenters
            .iter()
            .position(|status| status.datacenter.eq_ignore_ascii_case(name))
        else {
            let known: Vec<&str> = datacenters
                .iter()
                .map(|status| status.datacenter.as_str())
                .collect();
            return fail(&format!(
                "No path to datacenter {name}: it is unknown or was removed (see `causeway \
                 federation doctor {name}`). Known: {}",
                known.join(", ")
            ));
        };
        if wants_json(input) {
            print_json(&response[position]);
            return Ok(ExitCode::SUCCESS);
        }

        let status = &datacenters[position];
        let mut text = describe_paths(name, status);
        if !status.local {
            let permissions = |path: &str, grantee: &str| granted_access(api, path, grantee);
            text.push_str(&format!(
                "  its access to this datacenter: {}\n",
                permissions("/v1/internal/exports", name)
            ));
            let own = datacenters
                .iter()
                .find(|status| status.local)
                .map_or("", |own| &own.datacenter);
            let there = format!("/v1/internal/exports?dc={}", client::escape(name, false));
            text.push_str(&format!(
                "  this datacenter's access to it: {}\n",
                permissions(&there, own)
            ));
        }

        let is_unreachable = status.state == "unreachable";
        if is_unreachable {
            text.push_str(&format!("  next: causeway federation doctor {name}\n"));
        }
        print_out(&printable(&text));
        Ok(if is_unreachable {
            ExitCode::from(2)
        } else {
            ExitCode::SUCCESS
        })
    })
}

/// Describes how a datacenter is reached, and which other paths were considered.
fn describe_paths(name: &str, status: &DatacenterStatus) -> String {
    let since = links::age(status.since_ms);
    let headline = match (status.local, status.state.as_str()) {
        (true, _) => format!("{name} is this datacenter"),
        (_, "linked") => {
            format!(
                "{name} is reached by {} in {}, for {since}",
                path(status),
                links::milliseconds(status.rtt_us)
            )
        }
        (_, "left") => format!("{name} left gracefully {since} ago"),
        _ => format!(
            "{name} has not been reached for {since}: {}",
            last_error(status)
        ),
    };

    let addresses: Vec<&str> = status
        .gateways
        .iter()
        .flat_map(|gateway| &gateway.addresses)
        .map(String::as_str)
        .collect();
    let addresses = if addresses.is_empty() {
        "no advertised address (outbound only)".to_owned()
    } else {
        addresses.join(", ")
    };
    let neighbours = or_dash(&status.neighbours.join(", "));
    let mut text =
        format!("{headline}\n  its gateways: {addresses}\n  it has links to: {neighbours}\n");

    if !status.candidates.is_empty() {
        let rows = status.candidates.iter().map(|candidate| {
            let mark = if candidate.chosen { "  *" } else { "   " };
            vec![
                format!("{mark} {}", candidate.path),
                links::milliseconds(candidate.rtt_us),
                candidate.reason.clone(),
            ]
        });
        text.push_str("  paths considered:\n");
        text.push_str(&columns(&rows.collect::<Vec<_>>()));
    }
    text
}

fn remove(input: &Input) -> Outcome {
    let [name] = input.operands.as_slice() else {
        return fail(
            "Usage: causeway federation remove [[-force] [-local] | -undo [-old-certificates]] DATACENTER",
        );
    };
    let undo = input.bool("undo");
    let old = input.bool("old-certificates");
    if old && !undo {
        return fail("-old-certificates goes with -undo");
    }
    let local = input.bool("local");
    if local && undo {
        return fail(
            "-undo needs no -local: run it on the gateway that has removed the datacenter",
        );
    }

    client::run(input, "Error changing the federation", |api| {
        let verb = if undo { "readmit" } else { "remove" };
        let which = match (!undo && input.bool("force"), local) {
            _ if old => "?old-certificates",
            (true, true) => "?force&local",
            (true, false) => "?force",
            (false, true) => "?local",
            (false, false) => "",
        };
        let answer = api.put(
            &format!(
                "/v1/federation/{verb}/{}{which}",
                client::escape(name, false)
            ),
            "",
        )?;
        let answer: MembershipChange = serde_json::from_slice(&answer).unwrap_or_default();

        let done = if undo {
            "is admitted again"
        } else {
            "is removed"
        };
        let everywhere = answer.everywhere;
        let scope = if everywhere {
            "from the federation; all gateways of all datacenters learn it from each other"
        } else {
            "at this gateway alone, which does not have the CA key (\"gateway.ca_key_file\")"
        };
        let scope = if undo {
            scope.replacen("from the federation", "to the federation", 1)
        } else {
            scope.to_owned()
        };
        print_out(&format!("{name} {done} {scope}\n"));

        let tokens = match (everywhere, undo) {
            // For the other gateways it is still a member, and needs its tokens.
            (false, false) if local => {
                eprintln!(
                    "All other gateways still accept {name}, and its ACL tokens stay valid. Only \
                     `causeway federation remove -undo {name}` on this gateway takes this back"
                );
                Ok(())
            }
            // A gateway of release 0.7.0 without the CA key does this unasked.
            (false, false) => {
                eprintln!(
                    "All other gateways still accept {name}, and its ACL tokens stay valid. Run \
                     the command on a gateway that has the CA key"
                );
                return Ok(ExitCode::from(2));
            }
            (false, true) => Ok(()),
            (true, true) => readmit_tokens(api, name),
            (true, false) => remove_tokens(api, name),
        };

        let since = answer
            .issued_after
            .map(|seconds| time::format(seconds.saturating_mul(1_000_000_000)));
        let renew = format!("causeway federation token create -renew -datacenter {name}");
        match since {
            _ if !undo => {}
            None => eprintln!(
                "Its old certificates are accepted again. If one of its keys was stolen, revoke \
                 them: causeway tls cert revoke"
            ),
            Some(since) if old => eprintln!(
                "Certificates that it got before {since} stay refused: it was removed and \
                 readmitted without them then, too. Make others: {renew}"
            ),
            Some(since) => eprintln!(
                "Certificates that it got before {since} are refused. Make others: {renew}\nFor a \
                 new datacenter of this name instead: causeway federation token create \
                 -datacenter {name}\nIf the removal was a mistake, accept the old ones again: \
                 causeway federation remove -undo -old-certificates {name}"
            ),
        }
        Ok(match tokens {
            Err(error) if !error.is_denied() => ExitCode::from(2),
            _ => ExitCode::SUCCESS,
        })
    })
}

/// Deletes the tokens that were created for a datacenter, and reports it.
fn remove_tokens(api: &client::Api, name: &str) -> Result<(), client::ApiError> {
    let deleted = access::delete(api, &name.to_ascii_lowercase());
    match &deleted {
        Ok(0) => {}
        Ok(count) => print_out(&format!(
            "Deleted {count} ACL tokens that were made for it\n"
        )),
        Err(error) => eprintln!(
            "ACL tokens that were made for it may still be valid: {error}. Run the command again, \
             with a token that may write ACLs"
        ),
    }
    deleted.map(drop)
}

/// Creates new tokens for a readmitted datacenter, and prints where to configure them.
fn readmit_tokens(api: &client::Api, name: &str) -> Result<(), client::ApiError> {
    let renewed = access::renew(api, &name.to_ascii_lowercase());
    match &renewed {
        Ok(None) => {}
        Ok(Some(tokens)) => print_out(&format!(
            "Its ACL tokens were deleted. Put these new tokens into the configuration of its \
             servers, and run `causeway reload`:\n\n\x20 \"acl\": {{ \"tokens\": {{ \"agent\": \
             \"{}\", \"replication\": \"{}\" }} }}\n\nFor its operators (the file token): {}\n",
            tokens.agent, tokens.replication, tokens.operators
        )),
        Err(error) => eprintln!(
            "New ACL tokens for it could not be created: {error}. Where you may write ACLs, \
             create tokens with the policies {name}-servers and {name}-replication, for \
             \"acl.tokens.agent\" and \"acl.tokens.replication\" in the configuration of its \
             servers"
        ),
    }
    renewed.map(drop)
}

fn gateway(input: &Input) -> Outcome {
    let [verb, name] = input.operands.as_slice() else {
        return fail("Usage: causeway federation gateway remove NAME");
    };
    if verb != "remove" {
        return fail("Usage: causeway federation gateway remove NAME");
    }
    client::run(input, "Error removing the gateway", |api| {
        api.put(
            &format!(
                "/v1/federation/gateway/remove/{}",
                client::escape(name, false)
            ),
            "",
        )?;
        print_out(&format!(
            "The record of {name} is removed; the other datacenters learn it from each other\n"
        ));
        Ok(ExitCode::SUCCESS)
    })
}

fn doctor(input: &Input) -> Outcome {
    let name = input
        .operands
        .first()
        .map(String::as_str)
        .unwrap_or_default();
    if let Some(dir) = input.value("config-dir") {
        if !name.is_empty() {
            return fail("With -config-dir, gateway.peers are checked: leave out the datacenter");
        }
        let plan = Sources {
            paths: vec![dir.into()],
            partial: true,
            ..Sources::default()
        }
        .read();
        return match plan
            .map_err(|e| e.to_string())
            .and_then(|plan| causeway_node::examine_peers(&plan).map_err(|e| e.to_string()))
            .map(|found| Vec::from_iter(found.into_iter().map(DoctorRow::from)))
        {
            Ok(found) => report(input, &json!(found)),
            Err(error) => fail(&format!("Cannot check {dir}: {error}")),
        };
    }
    let mut is_shut_out = false;
    let code = client::run(input, "Error asking the gateway", |api| {
        let found = api.get(&format!(
            "/v1/federation/doctor/{}",
            client::escape(name, false)
        ));
        is_shut_out = matches!(
            found,
            Err(ApiError::Unreachable { .. } | ApiError::Refused { code: 403, .. })
        );
        report(input, &found?)
    });
    if is_shut_out {
        eprintln!(
            "A datacenter knows no token before its first link. On a gateway's machine, `causeway \
             federation doctor -config-dir DIR` needs neither a token nor an agent."
        );
    }
    code
}

/// Prints findings; the exit code says whether a check failed.
fn report(input: &Input, found: &Value) -> Outcome {
    let all: Vec<DoctorRow> = document(found)?;
    if wants_json(input) {
        print_json(found);
    } else {
        print_out(&checkup(&all));
    }
    Ok(if all.iter().any(|finding| finding.verdict == "FAIL") {
        ExitCode::from(2)
    } else {
        ExitCode::SUCCESS
    })
}

/// Formats findings, grouped by the datacenter that made them.
fn checkup(all: &[DoctorRow]) -> String {
    let is_request =
        |finding: &&DoctorRow| finding.check == causeway_proto::findings::Kind::Request.name();
    let (mut requests, all): (Vec<_>, Vec<_>) = all.iter().partition(is_request);
    let mut ends: Vec<&str> = Vec::new();
    for finding in &all {
        let at = finding.at.as_str();
        if !ends.contains(&at) {
            ends.push(at);
        }
    }

    let mut out = String::new();
    for (i, end) in ends.iter().enumerate() {
        let side = if i == 0 { "this end" } else { "the far end" };
        out.push_str(&format!("At {} ({side}):\n", cell(end)));
        let mut rows = Vec::new();
        let mut printed = BTreeSet::new();
        for finding in all.iter().filter(|finding| finding.at == *end) {
            rows.push(
                [
                    &finding.verdict,
                    &finding.check,
                    &finding.subject,
                    &finding.found,
                ]
                .map(String::clone)
                .to_vec(),
            );
            let advice = finding.advice.as_str();
            if !advice.is_empty() {
                let text = if printed.contains(&advice) {
                    "-> as above".to_owned()
                } else {
                    format!("-> {advice}")
                };
                rows.push(vec![String::new(), String::new(), String::new(), text]);
                printed.insert(advice);
            }
        }
        out.push_str(&columns(&rows));
        out.push('\n');
    }

    // Gateways behind one address need one rule.
    let mut asked = BTreeSet::new();
    requests.retain(|request| asked.insert(&request.subject));
    if !requests.is_empty() {
        out.push_str("If the other gateway runs, send this to your network team:\n");
        out.extend(
            requests
                .iter()
                .map(|request| format!("  {}\n\n", cell(&request.found))),
        );
    }

    // The summary is last, since a terminal shows the end of a long text.
    let count = |verdict: &str| {
        all.iter()
            .filter(|finding| finding.verdict == verdict)
            .count()
    };
    out.push_str(&match (count("FAIL"), count("WARN")) {
        (0, 0) => "No check failed\n".to_owned(),
        (0, _) => {
            "No check failed, but there are warnings: see the advice below each WARN\n".to_owned()
        }
        (failed, _) => format!(
            "{failed} of {} checks failed: see the advice below each FAIL\n",
            all.len()
        ),
    });
    out
}

/// Error of `federation create` and `federation join`.
#[derive(Debug, thiserror::Error)]
pub(super) enum FederationError {
    #[error(transparent)]
    Join(#[from] JoinError),
    #[error("{} already exists: this machine has joined; or choose another directory with -out", .0.display())]
    Exists(PathBuf),
    #[error("{path}: {source}")]
    Disk {
        path: String,
        source: std::io::Error,
    },
    #[error("{0}")]
    Usage(String),
}

pub(super) fn disk(path: &Path) -> impl FnOnce(std::io::Error) -> FederationError {
    let path = path.display().to_string();
    move |source| FederationError::Disk { path, source }
}

/// Replaces an existing file. Keeps its permissions, and a symbolic link to it.
fn rewrite(path: &Path, text: &str) -> Result<(), FederationError> {
    let target = std::fs::canonicalize(path).map_err(disk(path))?;
    files::update(&target, text).map_err(disk(path))
}

/// Writes a file durably that only its owner may read.
pub(super) fn write(path: &Path, text: &str) -> Result<(), FederationError> {
    files::replace(path, text, files::PRIVATE).map_err(disk(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_datacenter_that_is_not_reached_has_a_reason_or_none_yet() {
        let reason =
            |text: &str| last_error(&document(&json!({ "LastError": text })).unwrap()).to_owned();
        assert_eq!(
            [reason("timed out"), reason("")],
            ["timed out", "no reason is known yet"]
        );
    }

    /// One remedy for three gateways of a datacenter that refuse us.
    #[test]
    fn the_doctor_says_what_to_do_once() {
        let finding = |at: &str, subject: &str| {
            document(
                &json!({ "At": at, "Verdict": "FAIL", "Subject": subject, "Advice": "renew it" }),
            )
            .unwrap()
        };
        let printed = checkup(&[
            finding("dc1", "a:1"),
            finding("dc1", "b:1"),
            finding("dc2\u{7}", "a:1"),
        ]);
        assert_eq!(
            (
                printed.matches("-> renew it").count(),
                printed.matches("-> as above").count()
            ),
            (2, 1),
            "{printed}"
        );
        assert!(printed.contains("At dc2\\x07 (the far end)"), "{printed}");
    }
}
