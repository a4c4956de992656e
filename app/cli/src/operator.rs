//! `operator raft`, `operator autopilot`, `operator feature-level`, `operator jobs`. Texts and exit
//! codes are Consul's.

use std::process::ExitCode;

use causeway_api::documents::operator::{
    AutopilotConfig, AutopilotState, FeatureLevels, JobReport, RaftConfiguration, Usage,
};
use causeway_util::{boolean, duration};
use serde_json::Value;

use super::args::printable::cell;
use super::args::{Command, FORMAT, Input, Outcome, Rest, columns, fail, flag, print_out};
use super::client::{self, ApiError, document, escape};

/// `operator raft list-peers`.
pub static LIST_PEERS: Command = Command {
    name: "operator raft list-peers",
    operands: "",
    rest: Rest::Flags,
    about: "List the Raft peers",
    more: "",
    flags: &[],
    http: true,
    run: list_peers,
};
/// `operator raft remove-peer`.
pub static REMOVE_PEER: Command = Command {
    name: "operator raft remove-peer",
    operands: "",
    rest: Rest::Flags,
    about: "Remove a server from the Raft configuration",
    more: "For a server that is gone for good. A live server is added again after a minute: let \
           it leave, or use force-leave. Rejected if\nthe live servers would not be a majority of \
           those that remain.",
    flags: &[
        flag("address", "string", "RPC address of the server."),
        flag("id", "string", "Node ID of the server."),
    ],
    http: true,
    run: remove_peer,
};
/// `operator raft transfer-leader`.
pub static TRANSFER_LEADER: Command = Command {
    name: "operator raft transfer-leader",
    operands: "",
    rest: Rest::Flags,
    about: "Transfer leadership to another server",
    more: "",
    flags: &[flag(
        "id",
        "string",
        "Node ID of the new leader. Default: the most up-to-date server.",
    )],
    http: true,
    run: transfer_leader,
};
/// `operator autopilot get-config`.
pub static AUTOPILOT_GET: Command = Command {
    name: "operator autopilot get-config",
    operands: "",
    rest: Rest::Flags,
    about: "Show the autopilot configuration",
    more: "",
    flags: &[],
    http: true,
    run: get_config,
};
/// `operator autopilot set-config`.
pub static AUTOPILOT_SET: Command = Command {
    name: "operator autopilot set-config",
    operands: "",
    rest: Rest::Flags,
    about: "Change the autopilot configuration",
    more: "Settings without a flag stay as they are.",
    flags: &[
        flag(
            "cleanup-dead-servers",
            "true|false",
            "Remove failed servers once others have replaced them.",
        ),
        flag(
            "disable-upgrade-migration",
            "true|false",
            "Stored, without effect.",
        ),
        flag(
            "last-contact-threshold",
            "200ms",
            "Maximum time since a healthy server heard from the leader.",
        ),
        flag(
            "max-trailing-logs",
            "number",
            "Maximum number of log entries that a healthy server may lag behind.",
        ),
        flag(
            "min-quorum",
            "number",
            "Minimum number of voters; failed servers are not removed below it.",
        ),
        flag("redundancy-zone-tag", "string", "Stored, without effect."),
        flag(
            "server-stabilization-time",
            "10s",
            "Time for which a new server must be healthy before it votes.",
        ),
        flag("upgrade-version-tag", "string", "Stored, without effect."),
    ],
    http: true,
    run: set_config,
};
/// `operator autopilot state`.
pub static AUTOPILOT_STATE: Command = Command {
    name: "operator autopilot state",
    operands: "",
    rest: Rest::Flags,
    about: "Show the health of servers",
    more: "",
    flags: &[FORMAT],
    http: true,
    run: state,
};

/// `operator feature-level`.
pub static FEATURE_LEVEL: Command = Command {
    name: "operator feature-level",
    operands: "",
    rest: Rest::Flags,
    about: "Show or raise the feature level of the datacenter",
    more: "The level names the newest kind of data in the Raft log. The leader raises it to 4 by \
           itself, unless a live server lacks that level.",
    flags: &[
        flag(
            "raise",
            "",
            "Raise it to the highest level of the leader's release, or name the servers that \
             prevent that.",
        ),
        FORMAT,
    ],
    http: true,
    run: feature_level,
};
/// `operator jobs`.
pub static JOBS: Command = Command {
    name: "operator jobs",
    operands: "",
    rest: Rest::Flags,
    about: "List background jobs of an agent",
    more: "Jobs of the leader are idle on other agents. Queue: waiting items of the maximum.",
    flags: &[FORMAT],
    http: true,
    run: jobs,
};

/// `operator usage instances`.
pub static USAGE: Command = Command {
    name: "operator usage instances",
    operands: "",
    rest: Rest::Flags,
    about: "Show the number of services and instances",
    more: "",
    flags: &[
        flag("all-datacenters", "", "Show all datacenters."),
        flag(
            "billable",
            "",
            "Show the instances that Consul Enterprise bills for.",
        ),
        flag(
            "connect",
            "",
            "Show the instances of the service mesh: none.",
        ),
    ],
    http: true,
    run: usage,
};

fn usage(input: &Input) -> Outcome {
    client::run(input, "Error fetching usage information", |api| {
        let all = if input.bool("all-datacenters") {
            "?global"
        } else {
            ""
        };
        let found: Usage = api.read(&format!("/v1/operator/usage{all}"))?;
        if input.bool("connect") {
            print_out("No Connect enabled service instances: Causeway has no service mesh\n");
            return Ok(ExitCode::SUCCESS);
        }

        let billable = input.bool("billable");
        let title = if billable {
            "Billable Service Instances"
        } else {
            "Service instances"
        };
        let mut rows = vec![
            ["Datacenter", "Services", title]
                .map(str::to_owned)
                .to_vec(),
        ];
        let mut total = [0, 0];
        for (datacenter, usage) in &found.usage {
            let counts = [
                usage.services,
                if billable {
                    usage.billable_service_instances
                } else {
                    usage.service_instances
                },
            ];
            rows.push(vec![
                datacenter.clone(),
                counts[0].to_string(),
                counts[1].to_string(),
            ]);
            total = [total[0] + counts[0], total[1] + counts[1]];
        }
        if rows.len() > 2 {
            rows.push(vec![
                "Total".to_owned(),
                total[0].to_string(),
                total[1].to_string(),
            ]);
        }
        print_out(&columns(&rows));
        Ok(ExitCode::SUCCESS)
    })
}

const CONFIG: &str = "/v1/operator/autopilot/configuration";
const LEVEL: &str = "/v1/operator/feature-level";

fn jobs(input: &Input) -> Outcome {
    client::run(input, "Error listing jobs", |api| {
        let found = api.get("/v1/operator/jobs")?;
        if input.value("format") == Some("json") {
            print_out(&format!("{found:#}\n"));
            return Ok(ExitCode::SUCCESS);
        }

        let mut rows = vec![
            [
                "Job",
                "State",
                "Runs",
                "Failures",
                "Last run",
                "Queue",
                "Last error",
            ]
            .map(str::to_owned)
            .to_vec(),
        ];
        for job in document::<Vec<JobReport>>(&found)? {
            let ago = |ms: u64| format!("{:.1}s ago", ms as f64 / 1000.0);
            let queue = match (job.queue, job.bound) {
                (0, 0) => "-".to_owned(),
                (queue, 0) => queue.to_string(),
                (queue, bound) => format!("{queue}/{bound}"),
            };
            let error = job
                .last_error_ms
                .map(|ms| format!("{}: {}", ago(ms), job.last_error));
            rows.push(vec![
                job.name,
                job.state,
                job.runs.to_string(),
                job.failures.to_string(),
                job.last_run_ms.map_or_else(|| "never".to_owned(), ago),
                queue,
                error.unwrap_or_else(|| "-".to_owned()),
            ]);
        }
        print_out(&columns(&rows));
        Ok(ExitCode::SUCCESS)
    })
}

fn feature_level(input: &Input) -> Outcome {
    client::run(input, "Error asking for the feature level", |api| {
        if input.bool("raise") {
            api.put(LEVEL, "")?;
        }
        let found = api.get(LEVEL)?;
        if input.value("format") == Some("json") {
            print_out(&format!("{found:#}\n"));
            return Ok(ExitCode::SUCCESS);
        }

        let levels: FeatureLevels = document(&found)?;
        let mut rows = vec![
            ["Node", "ID", "Address", "Knows"]
                .map(str::to_owned)
                .to_vec(),
        ];
        for server in levels.servers {
            rows.push(vec![
                server.name,
                server.id,
                server.address,
                server.feature_level.to_string(),
            ]);
        }
        print_out(&format!(
            "Feature level: {}\n\n{}",
            levels.feature_level,
            columns(&rows)
        ));
        Ok(ExitCode::SUCCESS)
    })
}

fn list_peers(input: &Input) -> Outcome {
    client::run(input, "Error getting peers", |api| {
        let configuration: RaftConfiguration = api.read("/v1/operator/raft/configuration")?;
        let mut rows = vec![
            ["Node", "ID", "Address", "State", "Voter", "RaftProtocol"]
                .map(str::to_owned)
                .to_vec(),
        ];
        for server in configuration.servers {
            let state = if server.leader { "leader" } else { "follower" };
            rows.push(vec![
                server.node,
                server.id,
                server.address,
                state.to_owned(),
                server.voter.to_string(),
                server.protocol_version,
            ]);
        }
        print_out(&columns(&rows));
        Ok(ExitCode::SUCCESS)
    })
}

fn remove_peer(input: &Input) -> Outcome {
    let flag_value = |flag: &str| input.value(flag).filter(|v| !v.is_empty());
    let (what, value) = match (flag_value("id"), flag_value("address")) {
        (None, None) => {
            return fail(
                "Error removing peer: an address or id is required for the peer to remove",
            );
        }
        (Some(_), Some(_)) => {
            return fail("Error removing peer: cannot give both an address and id");
        }
        (Some(id), None) => ("id", id),
        (None, Some(address)) => ("address", address),
    };
    client::run(input, "Error removing peer", |api| {
        api.request(
            "DELETE",
            &format!("/v1/operator/raft/peer?{what}={}", escape(value, false)),
            "",
        )?
        .ok()?;
        print_out(&format!("Removed peer with {what} {value:?}\n"));
        Ok(ExitCode::SUCCESS)
    })
}

fn transfer_leader(input: &Input) -> Outcome {
    let id = input
        .value("id")
        .map_or(String::new(), |id| format!("?id={}", escape(id, false)));
    client::run(input, "Error transfering leadership", |api| {
        api.request(
            "POST",
            &format!("/v1/operator/raft/transfer-leader{id}"),
            "",
        )?
        .ok()?;
        print_out("Success\n");
        Ok(ExitCode::SUCCESS)
    })
}

fn get_config(input: &Input) -> Outcome {
    client::run(input, "Error querying Autopilot configuration", |api| {
        let config: AutopilotConfig = api.read(CONFIG)?;
        let settings = [
            (
                "CleanupDeadServers",
                config.cleanup_dead_servers.to_string(),
            ),
            ("LastContactThreshold", config.last_contact_threshold),
            ("MaxTrailingLogs", config.max_trailing_logs.to_string()),
            ("MinQuorum", config.min_quorum.to_string()),
            ("ServerStabilizationTime", config.server_stabilization_time),
            (
                "RedundancyZoneTag",
                format!("{:?}", config.redundancy_zone_tag),
            ),
            (
                "DisableUpgradeMigration",
                config.disable_upgrade_migration.to_string(),
            ),
            (
                "UpgradeVersionTag",
                format!("{:?}", config.upgrade_version_tag),
            ),
        ];
        print_out(
            &settings
                .map(|(name, value)| format!("{name} = {value}\n"))
                .concat(),
        );
        Ok(ExitCode::SUCCESS)
    })
}

/// Converts a flag to a field of the API.
fn change(flag: &str, value: &str) -> Result<(&'static str, Value), String> {
    let bad = |reason: &str| {
        format!("Failed to parse args: invalid value {value:?} for flag -{flag}: {reason}")
    };
    let yes_no = || {
        let wrong = || {
            bad(&format!(
                "strconv.ParseBool: parsing {value:?}: invalid syntax"
            ))
        };
        boolean::parse(value).map(Value::Bool).ok_or_else(wrong)
    };
    let number = || {
        value
            .parse::<u32>()
            .map(Value::from)
            .map_err(|_| bad("a number is wanted"))
    };
    let time = || {
        duration::parse(value)
            .map(|_| Value::from(value))
            .map_err(|e| bad(&e.to_string()))
    };
    Ok(match flag {
        "cleanup-dead-servers" => ("CleanupDeadServers", yes_no()?),
        "disable-upgrade-migration" => ("DisableUpgradeMigration", yes_no()?),
        "last-contact-threshold" => ("LastContactThreshold", time()?),
        "max-trailing-logs" => ("MaxTrailingLogs", number()?),
        "min-quorum" => ("MinQuorum", number()?),
        "redundancy-zone-tag" => ("RedundancyZoneTag", value.into()),
        "server-stabilization-time" => ("ServerStabilizationTime", time()?),
        _ => ("UpgradeVersionTag", value.into()),
    })
}

fn set_config(input: &Input) -> Outcome {
    let changes = AUTOPILOT_SET
        .flags
        .iter()
        .filter_map(|f| Some(change(f.name, input.value(f.name)?)));
    let changes = changes.collect::<Result<Vec<_>, _>>()?;
    client::run(input, "Error setting Autopilot configuration", |api| {
        let mut config = api.get(CONFIG)?;
        let index = document::<AutopilotConfig>(&config)?.modify_index;
        for (key, value) in changes {
            config[key] = value;
        }
        let done = api.put(&format!("{CONFIG}?cas={index}"), config.to_string())?;
        if done.trim_ascii() != b"true" {
            return fail("Configuration could not be atomically updated, please try again");
        }
        print_out("Configuration updated!\n");
        Ok(ExitCode::SUCCESS)
    })
}

fn format_state(state: &AutopilotState) -> String {
    let mut out = String::new();
    for (title, value) in [
        ("Healthy:", &state.healthy.to_string()),
        ("Failure Tolerance:", &state.failure_tolerance.to_string()),
        (
            "Optimistic Failure Tolerance:",
            &state.optimistic_failure_tolerance.to_string(),
        ),
        ("Leader:", &state.leader),
    ] {
        out.push_str(&format!("{title:<30}{}\n", cell(value)));
    }

    out.push_str("Voters:\n");
    for id in &state.voters {
        out.push_str(&format!("   {}\n", cell(id)));
    }

    out.push_str("Servers:\n");
    for (id, server) in &state.servers {
        out.push_str(&format!("   {}\n", cell(id)));
        for (title, value) in [
            ("Name:", &server.name),
            ("Address:", &server.address),
            ("Version:", &server.version),
            ("Status:", &server.status),
            ("Node Type:", &server.node_type),
            ("Node Status:", &server.node_status),
            ("Healthy:", &server.healthy.to_string()),
            ("Last Contact:", &server.last_contact),
            ("Last Term:", &server.last_term.to_string()),
            ("Last Index:", &server.last_index.to_string()),
        ] {
            out.push_str(&format!("      {title:<17}{}\n", cell(value)));
        }
    }
    out
}

fn state(input: &Input) -> Outcome {
    let json = match input.value("format") {
        None | Some("pretty") => false,
        Some("json") => true,
        Some(other) => return fail(&format!("Invalid output format {other:?}: pretty or json")),
    };
    client::run(input, "Error querying Autopilot state", |api| {
        let state = api.get("/v1/operator/autopilot/state")?;
        let text = if json {
            let text = serde_json::to_string_pretty(&state)
                .map_err(|e| ApiError::Unreadable(e.to_string()))?;
            format!("{text}\n")
        } else {
            format_state(&document(&state)?)
        };
        print_out(&text);
        Ok(ExitCode::SUCCESS)
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// The servers may be those of another datacenter.
    #[test]
    fn names_of_servers_steer_no_terminal() {
        let evil = "evil\u{1b}[2K\nServers:";
        let state =
            json!({ "Leader": evil, "Voters": [evil], "Servers": { evil: { "Name": evil } } });
        let text = format_state(&document(&state).unwrap());
        assert_eq!(
            text.matches("evil\\x1b[2K\\x0aServers:\n").count(),
            4,
            "{text:?}"
        );
        assert!(!text.contains('\u{1b}'), "{text:?}");
    }

    #[test]
    fn flags_become_fields() {
        assert_eq!(change("min-quorum", "3"), Ok(("MinQuorum", 3.into())));
        assert_eq!(
            change("cleanup-dead-servers", "false"),
            Ok(("CleanupDeadServers", false.into()))
        );
        let refused = change("last-contact-threshold", "x").unwrap_err();
        assert!(
            refused.ends_with("for flag -last-contact-threshold: time: invalid duration \"x\""),
            "{refused}"
        );
    }
}
