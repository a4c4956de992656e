//! `catalog datacenters | nodes | services`.

use std::collections::BTreeMap;
use std::process::ExitCode;

use serde_json::Value;

use super::args::{Command, Input, NAMESPACE, columns, flag, is_terminal, names, print_out};
use super::client::{self, escape, text};

/// `catalog datacenters`.
pub static DATACENTERS: Command = Command {
    name: "catalog datacenters",
    operands: "",
    about: "List datacenters, nearest first",
    more: "",
    flags: &[],
    http: true,
    run: datacenters,
};
/// `catalog nodes`.
pub static NODES: Command = Command {
    name: "catalog nodes",
    operands: "",
    about: "List nodes",
    more: "",
    flags: &[
        flag("changes", "", "Show when each node changed last; with -service, when its instance did."),
        flag("detailed", "", "Show addresses and metadata."),
        flag("filter", "expression", "Filter expression."),
        flag("near", "node", "Sort by round-trip time from this node."),
        flag("node-meta", "key=value", "List only nodes with this metadata; repeatable."),
        flag("service", "name", "List only nodes with this service."),
    ],
    http: true,
    run: nodes,
};
/// `catalog services`.
pub static SERVICES: Command = Command {
    name: "catalog services",
    operands: "",
    about: "List services",
    more: "",
    flags: &[
        flag("changes", "", "Show when the registration of each service changed last."),
        flag("filter", "expression", "Filter expression."),
        flag("node", "id or name", "List only services on this node."),
        flag("node-meta", "key=value", "List only services on nodes with this metadata; repeatable."),
        flag("tags", "", "Show tags."),
        NAMESPACE,
    ],
    http: true,
    run: services,
};

fn datacenters(input: &Input) -> ExitCode {
    if !input.operands.is_empty() {
        return too_many(input);
    }
    client::run(input, "Error listing datacenters", |api| {
        let found = api.get("/v1/catalog/datacenters")?;
        print_out(&names(found.as_array().into_iter().flatten().filter_map(Value::as_str), is_terminal()));
        Ok(ExitCode::SUCCESS)
    })
}

fn too_many(input: &Input) -> ExitCode {
    eprintln!("Too many arguments (expected 0, got {})", input.operands.len());
    ExitCode::FAILURE
}

fn meta_query(input: &Input) -> String {
    input
        .values("node-meta")
        .iter()
        .map(|m| format!("&node-meta={}", escape(&m.replacen('=', ":", 1), false)))
        .collect()
}

fn nodes(input: &Input) -> ExitCode {
    if !input.operands.is_empty() {
        return too_many(input);
    }
    client::run(input, "Error listing nodes", |api| {
        let mut query = meta_query(input);
        for name in ["near", "filter"] {
            if let Some(v) = input.value(name) {
                query.push_str(&format!("&{name}={}", escape(v, false)));
            }
        }
        let path = match input.value("service") {
            Some(service) => format!("/v1/catalog/service/{}?{query}", escape(service, false)),
            None => format!("/v1/catalog/nodes?{query}"),
        };
        let found = api.get(&path)?;
        let found: Vec<&Value> = found.as_array().into_iter().flatten().collect();
        if found.is_empty() {
            eprintln!("No nodes match the given query - try expanding your search.");
            return Ok(ExitCode::SUCCESS);
        }
        let (detailed, changes) = (input.on("detailed"), input.on("changes"));
        let mut rows = vec![["Node", "ID", "Address", "DC"].map(str::to_owned).to_vec()];
        if detailed {
            rows[0].extend(["TaggedAddresses".to_owned(), "Meta".to_owned()]);
        }
        if changes {
            rows[0].push("Changed".to_owned());
        }
        for node in found {
            let id = text(node, "ID");
            let id = if detailed { id } else { id.split('-').next().unwrap_or_default().to_owned() };
            let mut row = vec![text(node, "Node"), id, text(node, "Address"), text(node, "Datacenter")];
            if detailed {
                row.push(pairs(&node["TaggedAddresses"]));
                row.push(pairs(if node["NodeMeta"].is_object() { &node["NodeMeta"] } else { &node["Meta"] }));
            }
            if changes {
                row.push(text(node, "ModifyTime"));
            }
            rows.push(row);
        }
        if input.value("near").is_none() {
            rows[1..].sort();
        }
        print_out(&columns(&rows));
        Ok(ExitCode::SUCCESS)
    })
}

fn pairs(map: &Value) -> String {
    let mut pairs: Vec<String> =
        map.as_object().into_iter().flatten().map(|(k, v)| format!("{k}={}", v.as_str().unwrap_or_default())).collect();
    pairs.sort();
    pairs.join(", ")
}

/// The later of two times.
fn later(a: &str, b: &str) -> String {
    // Without the Z, times with a fraction sort after the full second.
    let order = |time: &str| time.trim_end_matches('Z').to_owned();
    if order(a) < order(b) { b.to_owned() } else { a.to_owned() }
}

fn services(input: &Input) -> ExitCode {
    if !input.operands.is_empty() {
        return too_many(input);
    }
    client::run(input, "Error listing services", |api| {
        // Name, tags, and time of the last change.
        let mut found: Vec<(String, Vec<String>, String)> = Vec::new();
        let tags =
            |v: &Value| v.as_array().into_iter().flatten().filter_map(|t| t.as_str().map(str::to_owned)).collect();
        let changes = input.on("changes");
        let filter = escape(input.value("filter").unwrap_or_default(), false);
        if let Some(node) = input.value("node") {
            let answer = api.get(&format!("/v1/catalog/node/{}?filter={filter}", escape(node, false)))?;
            for service in answer["Services"].as_object().into_iter().flatten().map(|(_, s)| s) {
                found.push((text(service, "Service"), tags(&service["Tags"]), text(service, "ModifyTime")));
            }
        } else {
            let answer = api.get(&format!("/v1/catalog/services?filter={filter}{}", meta_query(input)))?;
            // That list has no times.
            let counted = if changes { api.get("/v1/health/services")? } else { Value::Null };
            let counted = counted.as_array().into_iter().flatten();
            let times: BTreeMap<String, String> =
                counted.map(|service| (text(service, "Name"), text(service, "ModifyTime"))).collect();
            for (name, v) in answer.as_object().into_iter().flatten() {
                found.push((name.clone(), tags(v), times.get(name).cloned().unwrap_or_default()));
            }
        }
        if found.is_empty() {
            eprintln!("No services match the given query - try expanding your search.");
            return Ok(ExitCode::SUCCESS);
        }
        found.sort();
        // A node may have several instances of a service.
        found.dedup_by(|next, kept| {
            let same = next.0 == kept.0;
            if same {
                kept.1.append(&mut next.1);
                kept.2 = later(&kept.2, &next.2);
            }
            same
        });
        let rows: Vec<Vec<String>> = found
            .into_iter()
            .map(|(name, mut tags, time)| {
                let mut row = vec![name];
                if input.on("tags") {
                    tags.sort();
                    tags.dedup();
                    row.push(tags.join(","));
                }
                if changes {
                    row.push(time);
                }
                row
            })
            .collect();
        print_out(&columns(&rows));
        Ok(ExitCode::SUCCESS)
    })
}
