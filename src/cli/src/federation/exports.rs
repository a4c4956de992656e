//! `federation exports` and `kv replication`: shows permissions between datacenters, and the state of replicated keys.

use std::process::ExitCode;

use serde_json::Value;

use crate::args::{Command, FORMAT, Input, columns, print_out};
use crate::client;

/// `federation exports`.
pub static EXPORTS: Command = Command {
    name: "federation exports",
    operands: "",
    about: "Show which requests other datacenters may send here; with -datacenter, which ones this one may send there",
    more: "Configured by \"exports\" on the servers (`causeway reference config`).",
    flags: &[FORMAT],
    http: true,
    run: exports,
};
/// `kv replication`.
pub static REPLICATION: Command = Command {
    name: "kv replication",
    operands: "",
    about: "Show key prefixes that are replicated from other datacenters, and their lag",
    more: "Configured by \"kv_replication\" on the servers. Exit code 2 if a replica is not in sync.",
    flags: &[FORMAT],
    http: true,
    run: replication,
};

/// Method families that must be granted by name.
const RULING: [&str; 4] = ["acl", "keyring", "operator", "snapshot"];
/// Permissions while no exports are set: granted and denied.
const OPEN: &str = "all data";
const CLOSED: &str = "no administration (keyring, operator, snapshot, exec)";

fn texts(value: &Value) -> Vec<&str> {
    value.as_array().into_iter().flatten().filter_map(Value::as_str).collect()
}

/// Describes a grant.
fn words(rule: &Value) -> String {
    let mut what = Vec::new();
    for (key, name) in [("Services", "services"), ("KV", "keys")] {
        let names = texts(&rule[key]);
        match names.as_slice() {
            [] => {}
            all if all.contains(&"*") => what.push(format!("all {name}")),
            some => what.push(format!("{name} {}", some.join(" "))),
        }
    }
    if rule["Sessions"] == true {
        what.push("sessions".to_owned());
    }
    let methods = texts(&rule["Methods"]);
    if what.is_empty() {
        let ruling: Vec<&str> = methods.into_iter().filter(|m| RULING.contains(m)).collect();
        let operations = texts(&rule["Operations"]).join("+");
        return if ruling.is_empty() { "nothing".to_owned() } else { format!("{operations} {}", ruling.join(", ")) };
    }
    let by = if methods.is_empty() { String::new() } else { format!(" by {}", methods.join(" ")) };
    let rate = rule["Rate"].as_u64().filter(|rate| *rate > 0);
    let rate = rate.map(|rate| format!(", {rate} calls a second")).unwrap_or_default();
    let ports: Vec<String> = rule["Ports"].as_array().into_iter().flatten().map(Value::to_string).collect();
    let udp = rule["UDPPorts"].as_array().into_iter().flatten().map(|port| format!("{port}/udp"));
    let ports: Vec<String> = ports.into_iter().chain(udp).collect();
    let ports = if ports.is_empty() { String::new() } else { format!(", ports {} of their nodes", ports.join(" ")) };
    let networks = texts(&rule["Networks"]).join(" ");
    let networks = if networks.is_empty() { networks } else { format!(", also in {networks}") };
    let most = |key: &str, of: &str| {
        let most = rule[key].as_u64().filter(|most| *most > 0);
        most.map(|most| format!(", {most} connections of one {of}")).unwrap_or_default()
    };
    let (flows, each) = (most("Flows", "datacenter"), most("FlowsPerClient", "node"));
    format!("{} {}{by}{rate}{ports}{networks}{flows}{each}", texts(&rule["Operations"]).join("+"), what.join(", "))
}

/// Describes the permissions of a datacenter; `exports`: response of `/v1/internal/exports`.
pub fn summary(exports: &Value, site: &str) -> String {
    let rules = exports["Rules"].as_array().into_iter().flatten();
    let concerned =
        rules.filter(|r| r["To"] == "*" || r["To"].as_str().is_some_and(|to| to.eq_ignore_ascii_case(site)));
    let mut grants: Vec<String> = concerned.map(words).filter(|w| w != "nothing").collect();
    if exports["Open"] == true {
        grants.insert(0, OPEN.to_owned());
    }
    if grants.is_empty() { "nothing".to_owned() } else { grants.join("; ") }
}

fn exports(input: &Input) -> ExitCode {
    client::run(input, "Error asking for the exports", |api| {
        let found = api.get("/v1/internal/exports")?;
        if input.value("format") == Some("json") {
            print_out(&format!("{found:#}\n"));
            return Ok(ExitCode::SUCCESS);
        }
        let open = found["Open"] == true;
        let connects = found["Rules"].as_array().is_some_and(|rules| !rules.is_empty());
        if open && !connects {
            print_out(&format!("every linked datacenter: {OPEN}, {CLOSED}, since no exports are set\n"));
            return Ok(ExitCode::SUCCESS);
        }
        let mut rows = vec![["To", "May"].map(str::to_owned).to_vec()];
        if open {
            rows.push(vec!["*".to_owned(), format!("{OPEN}, {CLOSED}")]);
        }
        for rule in found["Rules"].as_array().into_iter().flatten() {
            rows.push(vec![client::text(rule, "To"), words(rule)]);
        }
        if rows.len() == 1 {
            rows.push(vec!["*".to_owned(), "nothing".to_owned()]);
        }
        print_out(&columns(&rows));
        Ok(ExitCode::SUCCESS)
    })
}

fn replication(input: &Input) -> ExitCode {
    client::run(input, "Error asking for the copies", |api| {
        let found = api.get("/v1/internal/replication")?;
        let copies = found.as_array().cloned().unwrap_or_default();
        let well = copies.iter().all(|copy| copy["State"] == "in-sync");
        if input.value("format") == Some("json") {
            print_out(&format!("{found:#}\n"));
        } else {
            let head = ["From", "Prefix", "Here", "State", "Lag", "Keys", "Index", "Error"];
            let mut rows = vec![head.map(str::to_owned).to_vec()];
            for copy in &copies {
                let lag =
                    copy["LagMs"].as_u64().map_or("-".to_owned(), |ms| format!("{}.{} s", ms / 1000, ms % 1000 / 100));
                let mut row = ["From", "Prefix", "ToPrefix", "State"].map(|key| client::text(copy, key)).to_vec();
                row.extend([lag, client::text(copy, "Keys"), client::text(copy, "Index"), client::text(copy, "Error")]);
                rows.push(row);
            }
            print_out(&columns(&rows));
        }
        Ok(if well { ExitCode::SUCCESS } else { ExitCode::from(2) })
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn summaries() {
        let rule =
            |to: &str| json!({"To": to, "Services": ["web", "api*"], "KV": [], "Operations": ["read"], "Methods": []});
        let all = json!({"To": "*", "KV": ["*"], "Sessions": true, "Operations": ["read", "write"], "Methods": ["kv"], "Rate": 50});
        let exports = json!({"Open": false, "Rules": [rule("dc2"), all, {"To": "*", "Operations": ["read"]}]});
        assert_eq!(
            summary(&exports, "DC2"),
            "read services web api*; read+write all keys, sessions by kv, 50 calls a second"
        );
        assert_eq!(summary(&exports, "dc3"), "read+write all keys, sessions by kv, 50 calls a second");
        assert_eq!(summary(&json!({"Open": false, "Rules": []}), "dc3"), "nothing");
        let galera = json!({"To": "dc2", "Services": ["db"], "Operations": ["connect"], "Ports": [4567], "Flows": 9});
        assert_eq!(words(&galera), "connect services db, ports 4567 of their nodes, 9 connections of one datacenter");
        let connect = json!({"To": "*", "Services": ["db"], "Operations": ["connect"]});
        let open = summary(&json!({"Open": true, "Rules": [connect]}), "dc3");
        assert!(open == "all data; connect services db", "{open}");
    }
}
