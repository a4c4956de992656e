//! `catalog datacenters | nodes | services`.

use std::collections::BTreeMap;
use std::process::ExitCode;

use causeway_api::documents::catalog::{Node, NodeServices, ServiceNode, ServiceSummary};

use super::args::{
    Command, Input, NAMESPACE, Outcome, Rest, columns, fail, flag, is_terminal, names, print_out,
};
use super::client::{self, escape};

/// `catalog datacenters`.
pub static DATACENTERS: Command = Command {
    name: "catalog datacenters",
    operands: "",
    rest: Rest::Flags,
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
    rest: Rest::Flags,
    about: "List nodes",
    more: "",
    flags: &[
        flag(
            "changes",
            "",
            "Show when each node changed last; with -service, when its instance did.",
        ),
        flag("detailed", "", "Show addresses and metadata."),
        flag("filter", "expression", "Filter expression."),
        flag("near", "node", "Sort by round-trip time from this node."),
        flag(
            "node-meta",
            "key=value",
            "List only nodes with this metadata; repeatable.",
        ),
        flag("service", "name", "List only nodes with this service."),
    ],
    http: true,
    run: nodes,
};
/// `catalog services`.
pub static SERVICES: Command = Command {
    name: "catalog services",
    operands: "",
    rest: Rest::Flags,
    about: "List services",
    more: "",
    flags: &[
        flag(
            "changes",
            "",
            "Show when the registration of each service changed last.",
        ),
        flag("filter", "expression", "Filter expression."),
        flag("node", "id or name", "List only services on this node."),
        flag(
            "node-meta",
            "key=value",
            "List only services on nodes with this metadata; repeatable.",
        ),
        flag("tags", "", "Show tags."),
        NAMESPACE,
    ],
    http: true,
    run: services,
};

fn datacenters(input: &Input) -> Outcome {
    if !input.operands.is_empty() {
        return too_many(input);
    }
    client::run(input, "Error listing datacenters", |api| {
        let datacenters: Vec<String> = api.read("/v1/catalog/datacenters")?;
        print_out(&names(
            datacenters.iter().map(String::as_str),
            is_terminal(),
        ));
        Ok(ExitCode::SUCCESS)
    })
}

fn too_many(input: &Input) -> Outcome {
    fail(&format!(
        "Too many arguments (expected 0, got {})",
        input.operands.len()
    ))
}

fn meta_query(input: &Input) -> String {
    input
        .values("node-meta")
        .iter()
        .map(|m| format!("&node-meta={}", escape(&m.replacen('=', ":", 1), false)))
        .collect()
}

fn nodes(input: &Input) -> Outcome {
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
        let found: Vec<Node> = match input.value("service") {
            Some(service) => {
                let path = format!("/v1/catalog/service/{}?{query}", escape(service, false));
                api.read::<Vec<ServiceNode>>(&path)?
                    .into_iter()
                    .map(node_of_instance)
                    .collect()
            }
            None => api.read(&format!("/v1/catalog/nodes?{query}"))?,
        };
        if found.is_empty() {
            eprintln!("No nodes match the given query - try expanding your search.");
            return Ok(ExitCode::SUCCESS);
        }

        let detailed = input.bool("detailed");
        let changes = input.bool("changes");
        let mut rows = vec![["Node", "ID", "Address", "DC"].map(str::to_owned).to_vec()];
        if detailed {
            rows[0].extend(["TaggedAddresses".to_owned(), "Meta".to_owned()]);
        }
        if changes {
            rows[0].push("Changed".to_owned());
        }

        for node in found {
            let id = if detailed {
                node.id
            } else {
                node.id.split('-').next().unwrap_or_default().to_owned()
            };
            let mut row = vec![node.node, id, node.address, node.datacenter];
            if detailed {
                row.push(pairs(&node.tagged_addresses));
                row.push(pairs(&node.meta));
            }
            if changes {
                row.push(node.modify_time);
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

/// The node of an instance, with the time of the instance's last change.
fn node_of_instance(instance: ServiceNode) -> Node {
    Node {
        id: instance.id,
        node: instance.node,
        address: instance.address,
        datacenter: instance.datacenter,
        tagged_addresses: instance.tagged_addresses,
        meta: instance.node_meta,
        modify_time: instance.modify_time,
        ..Node::default()
    }
}

fn pairs(map: &BTreeMap<String, String>) -> String {
    let mut pairs: Vec<String> = map
        .iter()
        .map(|(key, value)| format!("{key}={value}"))
        .collect();
    pairs.sort();
    pairs.join(", ")
}

/// The later of two times.
fn later(a: &str, b: &str) -> String {
    // Without the Z, times with a fraction sort after the full second.
    let order = |time: &str| time.trim_end_matches('Z').to_owned();
    if order(a) < order(b) {
        b.to_owned()
    } else {
        a.to_owned()
    }
}

fn services(input: &Input) -> Outcome {
    if !input.operands.is_empty() {
        return too_many(input);
    }
    client::run(input, "Error listing services", |api| {
        // Name, tags, and time of the last change.
        let mut found: Vec<(String, Vec<String>, String)> = Vec::new();
        let changes = input.bool("changes");
        let filter = escape(input.value("filter").unwrap_or_default(), false);
        if let Some(node) = input.value("node") {
            let path = format!("/v1/catalog/node/{}?filter={filter}", escape(node, false));
            for instance in api.read::<NodeServices>(&path)?.services.into_values() {
                found.push((instance.service, instance.tags, instance.modify_time));
            }
        } else {
            let path = format!("/v1/catalog/services?filter={filter}{}", meta_query(input));
            let services: BTreeMap<String, Option<Vec<String>>> = api.read(&path)?;
            // That list has no times.
            let summaries: Vec<ServiceSummary> = if changes {
                api.read("/v1/health/services")?
            } else {
                Vec::new()
            };
            let mut times: BTreeMap<String, String> = summaries
                .into_iter()
                .map(|service| (service.name, service.modify_time))
                .collect();
            for (name, tags) in services {
                let time = times.remove(&name).unwrap_or_default();
                found.push((name, tags.unwrap_or_default(), time));
            }
        }
        if found.is_empty() {
            eprintln!("No services match the given query - try expanding your search.");
            return Ok(ExitCode::SUCCESS);
        }

        found.sort();
        // A node may have several instances of a service.
        found.dedup_by(|next, first| {
            let same = next.0 == first.0;
            if same {
                first.1.append(&mut next.1);
                first.2 = later(&first.2, &next.2);
            }
            same
        });

        let rows: Vec<Vec<String>> = found
            .into_iter()
            .map(|(name, mut tags, time)| {
                let mut row = vec![name];
                if input.bool("tags") {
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
