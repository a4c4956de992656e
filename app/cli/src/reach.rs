//! `reach list`, `enable` and `disable`: shows the services and nodes of other datacenters that are
//! reachable from this machine, and manages the firewall rule that redirects connections to the
//! agent.

mod listening;

use std::io::Write;
use std::net::IpAddr;
use std::process::{ExitCode, Stdio};

use causeway_api::documents::exports::TunnelHost;
use causeway_tunnel::address::{PROBE_ADDRESS, REDIRECT_PORT, is_virtual, network};
use causeway_util::network::{self, Network};

use super::args::printable::cell;
use super::args::{Command, FORMAT, Flag, Input, Outcome, Rest, columns, fail, flag, print_out};
use super::client;
use super::federation::links;

/// `reach list`.
pub static LIST: Command = Command {
    name: "reach list",
    operands: "",
    rest: Rest::Flags,
    about: "List services and nodes of other datacenters that programs on this machine connect to",
    more: "A datacenter exports a service with the operation \"connect\" (`causeway reference \
           config`, \"exports\"). A name is listed\nafter the first DNS query for it. Exit code 2 \
           if the agent cannot listen on a port.",
    flags: &[FORMAT],
    http: true,
    run: list,
};

const PRINT: Flag = flag("print", "", "Print the rule instead of applying it.");
/// `reach enable`.
pub static ENABLE: Command = Command {
    name: "reach enable",
    operands: "",
    rest: Rest::Flags,
    about: "Set the firewall rule that leads connections to services of other datacenters to the \
            agent",
    more: "Run it as root after each boot; needs nft. Without it, the agent listens at an address \
           of its own for each service. With it, ports\nbelow 1024 work, and programs may listen \
           at the same ports of all addresses (0.0.0.0). Agents notice it within seconds.",
    flags: &[
        PRINT,
        flag(
            "except",
            "NETWORK",
            "Leave this address or network in 127.64.0.0/10 to the programs of this machine. May \
             be given several times.",
        ),
        flag(
            "force",
            "",
            "Set the rule although programs listen in that network, such as an agent in another \
             container.",
        ),
    ],
    http: false,
    run: enable,
};
/// `reach disable`.
pub static DISABLE: Command = Command {
    name: "reach disable",
    operands: "",
    rest: Rest::Flags,
    about: "Remove the firewall rule of `reach enable`",
    more: "",
    flags: &[],
    http: false,
    run: disable,
};

const TABLE: &str = "causeway_reach";

fn rule(excepted: &[Network]) -> String {
    let exceptions: String = excepted
        .iter()
        .map(|network| format!("        ip daddr {} return\n", network.trunc()))
        .collect();
    format!(
        "table ip {TABLE} {{\n    chain output {{\n        type nat hook output priority -100; \
         policy accept;\n{exceptions}        ip daddr {} meta l4proto tcp redirect to \
         :{REDIRECT_PORT}\n    }}\n}}\n",
        network()
    )
}

fn enable(input: &Input) -> Outcome {
    let mut excepted = Vec::new();
    for text in input.values("except") {
        let parsed =
            network::parse(text).or_else(|| text.parse::<IpAddr>().ok().map(Network::from));
        match parsed.filter(|parsed| {
            matches!(parsed.network(), IpAddr::V4(ip) if is_virtual(ip)) && parsed.prefix_len() > 10
        }) {
            Some(parsed) if parsed.contains(&IpAddr::V4(PROBE_ADDRESS)) => {
                return fail(&format!(
                    "-except {text:?} contains {PROBE_ADDRESS}, at which agents look for the \
                     rule; name a smaller network"
                ));
            }
            Some(parsed) => excepted.push(parsed),
            None => {
                return fail(&format!(
                    "-except {text:?} is not an address or a network within {}",
                    network()
                ));
            }
        }
    }
    if input.bool("print") {
        print_out(&rule(&excepted));
        return Ok(ExitCode::SUCCESS);
    }

    let mut others = listening::of_other_programs();
    others.retain(|address| {
        !excepted
            .iter()
            .any(|network| network.contains(&IpAddr::V4(*address.ip())))
    });
    if let Some(first) = others.first()
        && !input.bool("force")
    {
        let addresses: Vec<String> = others.iter().map(ToString::to_string).collect();
        return fail(&format!(
            "The rule is not set, because it would cut off the programs that listen at {}. Leave \
             their addresses out, as with -except {}, or use -force if that is the agent",
            addresses.join(", "),
            first.ip()
        ));
    }
    // Declared first, since deleting a missing table fails.
    apply(&format!(
        "table ip {TABLE}\ndelete table ip {TABLE}\n{}",
        rule(&excepted)
    ))
}

fn disable(_input: &Input) -> Outcome {
    apply(&format!("table ip {TABLE}\ndelete table ip {TABLE}\n"))
}

/// Applies rules atomically with nft.
fn apply(rules: &str) -> Outcome {
    let fail = |reason: String| fail(&format!("Error setting the rule: {reason}"));
    let child = std::process::Command::new("nft")
        .args(["-f", "-"])
        .stdin(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn();
    let mut child = match child {
        Ok(child) => child,
        Err(e) => {
            return fail(format!(
                "nft cannot be run: {e}; install nftables, or add the rule that -print shows"
            ));
        }
    };
    if let Some(mut stdin) = child.stdin.take() {
        // If nft exits early, its own error tells the reason.
        let _ = stdin.write_all(rules.as_bytes());
    }
    match child.wait_with_output() {
        Ok(out) if out.status.success() => Ok(ExitCode::SUCCESS),
        Ok(out) => fail(format!(
            "nft: {} (this needs root)",
            String::from_utf8_lossy(&out.stderr).trim()
        )),
        Err(e) => fail(e.to_string()),
    }
}

fn list(input: &Input) -> Outcome {
    client::run(input, "Error asking for the services", |api| {
        let answer = api.request("GET", "/v1/internal/reach", "")?;
        if answer.is_filtered {
            eprintln!(
                "Some names are hidden, because the token lacks service:read or node:read for them."
            );
        }
        let found = answer.json()?;
        let hosts: Vec<TunnelHost> = client::document(&found)?;
        let failed = hosts.iter().any(|host| !host.failed.is_empty());
        if input.value("format") == Some("json") {
            print_out(&format!("{found:#}\n"));
        } else {
            print_out(&table(&hosts));
        }
        Ok(if failed {
            ExitCode::from(2)
        } else {
            ExitCode::SUCCESS
        })
    })
}

fn table(hosts: &[TunnelHost]) -> String {
    let head = [
        "Name", "Address", "Ports", "Open", "Total", "Refused", "Sent", "Received",
    ];
    let mut rows = vec![head.map(str::to_owned).to_vec()];
    let mut reasons = String::new();
    for host in hosts {
        let name = match host.node.as_str() {
            "" if !host.selection.is_empty() => format!(
                "{}.service.{} ({})",
                host.service, host.datacenter, host.selection
            ),
            "" => format!("{}.service.{}", host.service, host.datacenter),
            node => format!("{node}.node.{}", host.datacenter),
        };
        let mut ports: Vec<String> = host.ports.iter().map(u16::to_string).collect();
        ports.extend(host.udp_ports.iter().map(|port| format!("{port}/udp")));
        let ports = if ports.is_empty() {
            "-".to_owned()
        } else {
            ports.join(",")
        };

        let mut row = vec![name.clone(), host.address.clone(), ports];
        row.extend([host.open, host.total, host.refused].map(|count| count.to_string()));
        row.extend([host.sent, host.received].map(links::bytes));
        rows.push(row);

        let last_error = Some(&host.last_error).filter(|reason| !reason.is_empty());
        for reason in host.failed.iter().chain(last_error) {
            reasons.extend([&*cell(&format!("{name}: {reason}")), "\n"]);
        }
    }
    let table = columns(&rows);
    if reasons.is_empty() {
        table
    } else {
        format!("{table}\n{reasons}")
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_reason_stands_below_the_table() {
        let service = json!({
            "Datacenter": "dc2", "Service": "db", "Node": "", "Address": "127.79.46.247", "Ports": [], "UDPPorts": [514], "Failed": ["cannot listen"],
            "Open": 0, "Total": 3, "Refused": 1, "Sent": 12, "Received": 20_000, "LastError": "not exported\u{7}",
        });
        let mut node = service.clone();
        (node["Service"], node["Node"]) = ("".into(), "db-1".into());
        assert!(table(&[client::document(&node).unwrap()]).contains("\ndb-1.node.dc2 "));
        let text = table(&[client::document(&service).unwrap()]);
        let lines: Vec<&str> = text.lines().collect();
        assert!(
            lines[1].starts_with("db.service.dc2")
                && lines[1].contains("20k")
                && lines[1].contains(" 514/udp "),
            "{text}"
        );
        assert_eq!(
            lines[3..],
            [
                "db.service.dc2: cannot listen",
                "db.service.dc2: not exported\\x07"
            ]
        );
    }
}
