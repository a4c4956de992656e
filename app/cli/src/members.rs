//! `members`: lists the members of the datacenter, or with `-wan` of the federation.

use std::io::IsTerminal;
use std::process::ExitCode;

use causeway_api::documents::agent::Member;
use causeway_api::documents::federation::DatacenterStatus;
use causeway_proto::member::{MemberStatus, tag};

use super::args::{Command, Input, Outcome, Rest, columns, fail, flag, print_out};
use super::{client, federation};

pub static COMMAND: Command = Command {
    name: "members",
    operands: "",
    rest: Rest::Flags,
    about: "List members of the datacenter",
    more: "",
    flags: &[
        flag("wan", "", "List gateways and servers of every datacenter."),
        flag("detailed", "", "Show all tags."),
        flag(
            "release",
            "",
            "Add a column with each member's release of Causeway. The Build column has the \
             version of Consul that it is compatible with.",
        ),
        flag(
            "status",
            "regexp",
            "Show only members with a matching status.",
        ),
        flag("filter", "expression", "Filter expression."),
        flag(
            "segment",
            "name",
            "Rejected, except for _all; a feature of Consul Enterprise.",
        ),
    ],
    http: true,
    run,
};

fn run(input: &Input) -> Outcome {
    client::run(input, "Error retrieving members", |api| {
        if input.bool("release") && input.bool("wan") {
            return fail(
                "-release cannot be combined with -wan, because other datacenters do not report \
                 their releases. Run `causeway members -release` in each datacenter.",
            );
        }
        let wan = if input.bool("wan") { "wan=1" } else { "" };
        let filter = client::escape(input.value("filter").unwrap_or_default(), false);
        let mut members: Vec<Member> =
            api.read(&format!("/v1/agent/members?{wan}&filter={filter}"))?;

        let pattern = input.value("status").unwrap_or(".*");
        let status_filter = regex::Regex::new(pattern)
            .map_err(|e| format!("Failed to compile status regexp: error parsing regexp: {e}"))?;
        members.retain(|member| status_filter.is_match(status(member)));
        if members.is_empty() {
            return Ok(ExitCode::from(2));
        }

        // Sorted by segment, as in Consul, with servers first.
        members.sort_by_key(|member| (!is_server(member), member.name.clone()));
        let mut rows = if input.bool("detailed") {
            detailed_table(&members)
        } else {
            table(&members)
        };
        if input.bool("release") {
            let cells = std::iter::once("Release").chain(members.iter().map(release));
            for (row, cell) in rows.iter_mut().zip(cells) {
                row.push(cell.to_owned());
            }
        }
        print_out(&columns(&rows));

        // Warns of known reasons why a datacenter is missing. Without the permission to read them,
        // and for scripts, only the table is printed: scripts may take other output for an error.
        if input.bool("wan")
            && std::io::stderr().is_terminal()
            && let Ok(datacenters) = api.read::<Vec<DatacenterStatus>>("/v1/federation/sites")
        {
            federation::warn(&datacenters);
        }
        Ok(ExitCode::SUCCESS)
    })
}

fn table(members: &[Member]) -> Vec<Vec<String>> {
    let head = [
        "Node", "Address", "Status", "Type", "Build", "Protocol", "DC", "Segment",
    ];
    let mut rows = vec![head.map(str::to_owned).to_vec()];
    for member in members {
        let kind = match member.tag(tag::ROLE) {
            "consul" => "server",
            "gateway" => "gateway",
            _ => "client",
        };
        let build = member.tag(tag::BUILD).split(':').next().unwrap_or_default();
        let address = address(member);
        let row: [&str; 8] = [
            &member.name,
            &address,
            status(member),
            kind,
            build,
            "2",
            member.tag(tag::DC),
            segment(member),
        ];
        rows.push(row.map(str::to_owned).to_vec());
    }
    rows
}

fn detailed_table(members: &[Member]) -> Vec<Vec<String>> {
    let mut rows = vec![
        ["Node", "Address", "Status", "Tags"]
            .map(str::to_owned)
            .to_vec(),
    ];
    for member in members {
        let others = member.tags.iter().filter(|(name, _)| *name != "segment");
        let mut tags: Vec<String> = others
            .map(|(name, value)| format!("{name}={value}"))
            .collect();
        tags.push(format!("segment={}", segment(member)));
        tags.sort();
        rows.push(vec![
            member.name.clone(),
            address(member),
            status(member).to_owned(),
            tags.join(","),
        ]);
    }
    rows
}

/// The release of Causeway, which takes the place of Consul's revision in the `build` tag.
fn release(member: &Member) -> &str {
    let parts = member.tag(tag::BUILD).split_once(":causeway-");
    parts.map_or("unknown", |(_, release)| release)
}

fn is_server(member: &Member) -> bool {
    member.tag(tag::ROLE) == "consul"
}

/// The segment, as Consul shows it: servers are in all segments, and there is only one.
fn segment(member: &Member) -> &'static str {
    if is_server(member) {
        "<all>"
    } else {
        "<default>"
    }
}

fn address(member: &Member) -> String {
    let Member { addr, port, .. } = member;
    if addr.contains(':') {
        format!("[{addr}]:{port}")
    } else {
        format!("{addr}:{port}")
    }
}

fn status(member: &Member) -> &'static str {
    member.status().map_or("none", MemberStatus::as_str)
}
