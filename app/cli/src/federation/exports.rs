//! `federation exports` and `kv replication`: shows permissions between datacenters, and the state
//! of replicated keys.

use std::collections::BTreeSet;
use std::process::ExitCode;

use causeway_api::documents::exports::{Export, Exports, Replica};
use causeway_proto::imports::matches_datacenter;
use causeway_proto::status::PendingChange;

use crate::args::printable::printable;
use crate::args::{Command, FORMAT, Input, Outcome, Rest, columns, print_out};
use crate::client;

/// `federation exports`.
pub static EXPORTS: Command = Command {
    name: "federation exports",
    operands: "",
    rest: Rest::Flags,
    about: "Show which requests other datacenters may send here; with -datacenter, which ones \
            this one may send there",
    more: "Configured by \"exports\" on the servers (`causeway reference config`). A change applies \
           once all live voters have\nloaded it. Until then, the command says which servers it waits for.",
    flags: &[FORMAT],
    http: true,
    run: exports,
};
/// `kv replication`.
pub static REPLICATION: Command = Command {
    name: "kv replication",
    operands: "",
    rest: Rest::Flags,
    about: "Show key prefixes that are replicated from other datacenters, and their lag",
    more: "Configured by \"kv_replication\" on the servers. Exit code 2 if a replica is not in \
           sync.",
    flags: &[FORMAT],
    http: true,
    run: replication,
};

/// Method families that must be granted by name.
const ADMINISTRATIVE_METHODS: [&str; 4] = ["acl", "keyring", "operator", "snapshot"];
/// Permissions while no exports are set: granted and denied.
const OPEN: &str = "all data";
const CLOSED: &str = "no administration (keyring, operator, snapshot, exec)";

fn describe(export: &Export) -> String {
    let grants = describe_grants(export);
    match (export.withholds_replication, grants.as_str()) {
        (false, _) => grants,
        (true, "nothing") => "no replication".to_owned(),
        (true, _) => format!("{grants}, no replication"),
    }
}

fn describe_grants(export: &Export) -> String {
    let mut resources = Vec::new();
    for (names, kind) in [(&export.services, "services"), (&export.kv, "keys")] {
        match names.as_slice() {
            [] => {}
            all if all.iter().any(|name| name == "*") => resources.push(format!("all {kind}")),
            some => resources.push(format!("{kind} {}", some.join(" "))),
        }
    }
    if export.sessions {
        resources.push("sessions".to_owned());
    }

    let Export {
        methods, networks, ..
    } = export;
    let operations = export.operations.join("+");
    if resources.is_empty() {
        let granted: Vec<&str> = methods
            .iter()
            .map(String::as_str)
            .filter(|method| ADMINISTRATIVE_METHODS.contains(method))
            .collect();
        return if granted.is_empty() {
            "nothing".to_owned()
        } else {
            format!("{operations} {}", granted.join(", "))
        };
    }

    let mut text = format!("{operations} {}", resources.join(", "));
    if !methods.is_empty() {
        text.push_str(&format!(" by {}", methods.join(" ")));
    }
    if export.rate > 0 {
        text.push_str(&format!(", {} calls a second", export.rate));
    }
    let udp_ports = export.udp_ports.iter().map(|port| format!("{port}/udp"));
    let ports: Vec<String> = export
        .ports
        .iter()
        .map(u32::to_string)
        .chain(udp_ports)
        .collect();
    if !ports.is_empty() {
        text.push_str(&format!(", ports {} of their nodes", ports.join(" ")));
    }
    if !networks.is_empty() {
        text.push_str(&format!(", also in {}", networks.join(" ")));
    }
    if !export.from_nodes.is_empty() {
        text.push_str(&format!(", only from {}", export.from_nodes.join(" ")));
    }
    if export.listeners {
        text.push_str(", also through listeners");
    }
    for (limit, scope) in [
        (export.flows, "datacenter"),
        (export.flows_per_client, "node"),
    ] {
        if limit > 0 {
            text.push_str(&format!(", {limit} connections of one {scope}"));
        }
    }
    text
}

/// Describes the permissions of a datacenter; `exports`: response of `/v1/internal/exports`.
pub fn summary(exports: &Exports, datacenter: &str) -> String {
    let concerned = exports
        .rules
        .iter()
        .filter(|rule| matches_datacenter(&rule.to, datacenter));
    let mut grants: Vec<String> = concerned
        .map(describe)
        .filter(|grant| grant != "nothing")
        .collect();
    if exports.open {
        grants.insert(0, OPEN.to_owned());
    }
    if grants.is_empty() {
        "nothing".to_owned()
    } else {
        grants.join("; ")
    }
}

fn table(exports: &Exports) -> String {
    if exports.open && exports.rules.is_empty() {
        return format!("every linked datacenter: {OPEN}, {CLOSED}, since no exports are set\n");
    }
    let mut rows = vec![["To", "May"].map(str::to_owned).to_vec()];
    if exports.open {
        rows.push(vec!["*".to_owned(), format!("{OPEN}, {CLOSED}")]);
    }
    for rule in &exports.rules {
        rows.push(vec![rule.to.clone(), describe(rule)]);
    }
    if rows.len() == 1 {
        rows.push(vec!["*".to_owned(), "nothing".to_owned()]);
    }
    columns(&rows)
}

fn describe_change(change: &PendingChange) -> String {
    let awaited = if change.awaited.is_empty() {
        "a leader to store them".to_owned()
    } else {
        change.awaited.join(", ")
    };
    let mut text = format!(
        "The files of {} have other exports or imports, which wait for {awaited}.",
        change.servers.join(", ")
    );
    if change.narrowed.is_empty() {
        text += " If those files are outdated, correct them instead.";
    } else {
        text += &format!(
            " Any grant that they withdraw has already ended on {}.",
            change.narrowed.join(", ")
        );
    }
    text
}

/// The values of `to` that fit no datacenter, as after a slip.
fn unknown_names<'a>(exports: &'a Exports, known: &[String]) -> BTreeSet<&'a str> {
    let names = exports.rules.iter().map(|rule| rule.to.as_str());
    names
        .filter(|name| {
            !known
                .iter()
                .any(|datacenter| matches_datacenter(name, datacenter))
        })
        .collect()
}

fn exports(input: &Input) -> Outcome {
    client::run(input, "Error asking for the exports", |api| {
        let found = api.get("/v1/internal/exports?pending")?;
        if input.value("format") == Some("json") {
            print_out(&format!("{found:#}\n"));
            return Ok(ExitCode::SUCCESS);
        }

        let exports: Exports = client::document(&found)?;
        print_out(&table(&exports));
        // Another datacenter's rules may name datacenters that are hidden from this one.
        if input.value("datacenter").is_none()
            && let Ok(known) = api.datacenters()
        {
            for name in unknown_names(&exports, &known) {
                eprintln!(
                    "Note: no datacenter matches {:?}, so its block has no effect yet.",
                    printable(name)
                );
            }
        }
        for change in &exports.pending {
            print_out(&format!("\n{}\n", printable(&describe_change(change))));
        }
        Ok(ExitCode::SUCCESS)
    })
}

fn replication(input: &Input) -> Outcome {
    client::run(input, "Error asking for the copies", |api| {
        let found = api.get("/v1/internal/replication")?;
        let replicas: Vec<Replica> = client::document(&found)?;
        let in_sync = replicas.iter().all(|replica| replica.state == "in-sync");
        if input.value("format") == Some("json") {
            print_out(&format!("{found:#}\n"));
        } else {
            let head = [
                "From", "Prefix", "Here", "State", "Lag", "Keys", "Index", "Error",
            ];
            let mut rows = vec![head.map(str::to_owned).to_vec()];
            for replica in replicas {
                let lag = replica.lag_ms.map_or("-".to_owned(), |ms| {
                    format!("{}.{} s", ms / 1000, ms % 1000 / 100)
                });
                let Replica {
                    from,
                    prefix,
                    to_prefix,
                    state,
                    keys,
                    index,
                    error,
                    ..
                } = replica;
                rows.push(vec![
                    from,
                    prefix,
                    to_prefix,
                    state,
                    lag,
                    keys.to_string(),
                    index.to_string(),
                    error,
                ]);
            }
            print_out(&columns(&rows));
        }
        Ok(if in_sync {
            ExitCode::SUCCESS
        } else {
            ExitCode::from(2)
        })
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_name_that_fits_no_datacenter_is_noted() {
        let rules = ["*", "partner-*", "partnr-a", "dc1"].map(|to| json!({ "To": to }));
        let exports: Exports = client::document(&json!({ "Rules": rules })).unwrap();
        let known = ["dc1", "partner-a"].map(str::to_owned);
        assert_eq!(unknown_names(&exports, &known), ["partnr-a"].into());
    }

    #[test]
    fn summaries() {
        let rule = |to: &str| json!({"To": to, "Services": ["web", "api*"], "KV": [], "Operations": ["read"], "Methods": []});
        let all = json!({"To": "*", "KV": ["*"], "Sessions": true, "Operations": ["read", "write"], "Methods": ["kv"], "Rate": 50});
        let exports = json!({"Open": false, "Rules": [rule("dc2"), all, {"To": "*", "Operations": ["read"]}]});
        let exports: Exports = client::document(&exports).unwrap();
        assert_eq!(
            summary(&exports, "DC2"),
            "read services web api*; read+write all keys, sessions by kv, 50 calls a second"
        );
        assert_eq!(
            summary(&exports, "dc3"),
            "read+write all keys, sessions by kv, 50 calls a second"
        );
        assert_eq!(
            summary(
                &client::document(&json!({"Open": false, "Rules": []})).unwrap(),
                "dc3"
            ),
            "nothing"
        );
        let galera = json!({"To": "dc2", "Services": ["db"], "Operations": ["connect"], "Ports": [4567], "Flows": 9});
        assert_eq!(
            describe(&client::document(&galera).unwrap()),
            "connect services db, ports 4567 of their nodes, 9 connections of one datacenter"
        );
        let connect = json!({"To": "*", "Services": ["db"], "Operations": ["connect"]});
        let open = summary(
            &client::document(&json!({"Open": true, "Rules": [connect]})).unwrap(),
            "dc3",
        );
        assert!(open == "all data; connect services db", "{open}");
    }
}
