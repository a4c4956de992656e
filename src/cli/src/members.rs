//! `members`: lists the members of the datacenter, or with `-wan` of the federation.

use std::io::IsTerminal;
use std::process::ExitCode;

use serde_json::Value;

use super::args::{Command, Input, columns, flag, print_out};
use super::{client, federation};

/// The command.
pub static COMMAND: Command = Command {
    name: "members",
    operands: "",
    about: "List members of the datacenter",
    more: "",
    flags: &[
        flag("wan", "", "List gateways and servers of every datacenter."),
        flag("detailed", "", "Show all tags."),
        flag("status", "regexp", "Show only members with a matching status."),
        flag("filter", "expression", "Filter expression."),
        flag("segment", "name", "Rejected, except for _all; a feature of Consul Enterprise."),
    ],
    http: true,
    run,
};

fn run(input: &Input) -> ExitCode {
    client::run(input, "Error retrieving members", |api| {
        let wan = if input.on("wan") { "wan=1" } else { "" };
        let filter = client::escape(input.value("filter").unwrap_or_default(), false);
        let all = api.get(&format!("/v1/agent/members?{wan}&filter={filter}"))?;
        let pattern = input.value("status").unwrap_or(".*");
        let wanted = match regex::Regex::new(pattern) {
            Ok(wanted) => wanted,
            Err(e) => {
                eprintln!("Failed to compile status regexp: error parsing regexp: {e}");
                return Ok(ExitCode::FAILURE);
            }
        };
        let mut members: Vec<&Value> =
            all.as_array().into_iter().flatten().filter(|m| wanted.is_match(status(m))).collect();
        if members.is_empty() {
            return Ok(ExitCode::from(2));
        }
        // Sorted by segment, as in Consul, with servers first.
        members.sort_by_key(|m| (client::text(&m["Tags"], "role") != "consul", client::text(m, "Name")));
        let mut rows = Vec::new();
        if input.on("detailed") {
            rows.push(["Node", "Address", "Status", "Tags"].map(str::to_owned).to_vec());
            for m in members {
                let mut tags: Vec<String> = m["Tags"]
                    .as_object()
                    .into_iter()
                    .flatten()
                    .filter(|(k, _)| *k != "segment")
                    .map(|(k, v)| format!("{k}={}", v.as_str().unwrap_or_default()))
                    .chain([format!("segment={}", segment(m))])
                    .collect();
                tags.sort();
                rows.push(vec![client::text(m, "Name"), address(m), status(m).to_owned(), tags.join(",")]);
            }
        } else {
            rows.push(
                ["Node", "Address", "Status", "Type", "Build", "Protocol", "DC", "Segment"].map(str::to_owned).to_vec(),
            );
            for m in members {
                let tags = &m["Tags"];
                let kind = match client::text(tags, "role").as_str() {
                    "consul" => "server",
                    "gateway" => "gateway",
                    _ => "client",
                };
                let build = client::text(tags, "build").split(':').next().unwrap_or_default().to_owned();
                let row = [
                    client::text(m, "Name"),
                    address(m),
                    status(m).into(),
                    kind.into(),
                    build,
                    "2".into(),
                    client::text(tags, "dc"),
                    segment(m).into(),
                ];
                rows.push(row.to_vec());
            }
        }
        print_out(&columns(&rows));
        // Warns of known reasons why a datacenter is missing. Without the permission to read them, and for scripts, only the table is
        // printed: scripts may take other output for an error.
        if input.on("wan")
            && std::io::stderr().is_terminal()
            && let Ok(sites) = api.get("/v1/federation/sites")
        {
            federation::warn(sites.as_array().map_or(&[][..], Vec::as_slice));
        }
        Ok(ExitCode::SUCCESS)
    })
}

/// The segment, as Consul shows it: servers are in all segments, and there is only one.
fn segment(m: &Value) -> &'static str {
    if m["Tags"]["role"] == "consul" { "<all>" } else { "<default>" }
}

fn address(m: &Value) -> String {
    let (addr, port) = (client::text(m, "Addr"), client::text(m, "Port"));
    if addr.contains(':') { format!("[{addr}]:{port}") } else { format!("{addr}:{port}") }
}

fn status(m: &Value) -> &'static str {
    match m["Status"].as_u64() {
        Some(1) => "alive",
        Some(2) => "leaving",
        Some(3) => "left",
        Some(4) => "failed",
        _ => "none",
    }
}
