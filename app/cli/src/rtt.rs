//! `rtt`: estimates the round trip between two nodes from their network coordinates. Texts and exit
//! codes are Consul's.

use std::process::ExitCode;

use causeway_api::documents::coordinate::{DatacenterCoordinates, NodeCoordinate};
use causeway_proto::coordinate::Coordinate;
use causeway_proto::vivaldi;

use super::args::{Command, Input, Outcome, Rest, fail, flag, help, print_out};
use super::client::{self, Api, ApiError};

pub static COMMAND: Command = Command {
    name: "rtt",
    operands: "node1 [node2]",
    rest: Rest::Flags,
    about: "Estimate the round-trip time between nodes",
    more: "Nodes are named as in `causeway members`; without the second one, it is the node of \
           this agent. With -wan, they are servers with\ntheir datacenter (myserver.dc1), and the \
           time is that between the gateways.",
    flags: &[flag("wan", "", "Estimate between datacenters.")],
    http: true,
    run,
};

/// The name, segment and coordinate of each node that has a coordinate.
fn entries(nodes: Vec<NodeCoordinate>) -> Vec<(String, String, Coordinate)> {
    let entry = |node: NodeCoordinate| {
        let coordinate = node.coord.filter(|coordinate| !coordinate.vec.is_empty())?;
        Some((node.node, node.segment, coordinate.into()))
    };
    nodes.into_iter().filter_map(entry).collect()
}

/// Selects comparable coordinates of two nodes, which must have the same segment.
fn pair(
    all: &[(String, String, Coordinate)],
    nodes: &[String; 2],
) -> Result<(Coordinate, Coordinate), String> {
    let entries_of = |node: &String| all.iter().filter(|e| e.0 == *node).collect::<Vec<_>>();
    let [a, b] = nodes.each_ref().map(entries_of);
    for (found, node) in [(&a, &nodes[0]), (&b, &nodes[1])] {
        if found.is_empty() {
            return Err(format!("Could not find a coordinate for node {node:?}"));
        }
    }
    let common = a
        .iter()
        .find_map(|x| Some((x, b.iter().find(|y| y.1 == x.1)?)));
    let (x, y) = common
        .ok_or_else(|| format!("{:?} and {:?} are in no common segment", nodes[0], nodes[1]))?;
    Ok((x.2.clone(), y.2.clone()))
}

/// Splits `name.datacenter` at the last dot.
fn split(node: &str) -> Option<(&str, &str)> {
    node.rsplit_once('.')
        .filter(|(name, dc)| !name.is_empty() && !dc.is_empty())
}

/// Reads the [`entries`] of the nodes of this datacenter, or of the servers of all (`wan`).
fn read_coordinates(api: &Api, wan: bool) -> Result<Vec<(String, String, Coordinate)>, ApiError> {
    if !wan {
        return Ok(entries(api.read("/v1/coordinate/nodes")?));
    }

    let mut servers = Vec::new();
    for entry in api.read::<Vec<DatacenterCoordinates>>("/v1/coordinate/datacenters")? {
        for server in entry.coordinates {
            servers.push(NodeCoordinate {
                node: format!("{}.{}", server.node, entry.datacenter),
                ..server
            });
        }
    }
    Ok(entries(servers))
}

fn run(input: &Input) -> Outcome {
    let wan = input.bool("wan");
    if !(1..=2).contains(&input.operands.len()) {
        eprint!(
            "One or two node names must be specified\n\n{}",
            help(&COMMAND)
        );
        return Ok(ExitCode::FAILURE);
    }
    if wan && input.operands.iter().any(|node| split(node).is_none()) {
        return fail("Node names must be specified as <node name>.<datacenter> with -wan");
    }
    client::run(input, "Error connecting to Consul agent", |api| {
        let first = input.operands.first().cloned().unwrap_or_default();
        let second = match input.operands.get(1) {
            Some(second) => second.clone(),
            None => match api.agent_config() {
                Ok(own) if wan => format!("{}.{}", own.node_name, own.datacenter),
                Ok(own) => own.node_name,
                Err(error) => return fail(&format!("Unable to look up agent info: {error}")),
            },
        };

        let all = read_coordinates(api, wan)
            .map_err(|error| format!("Error getting coordinates: {error}"))?;
        let nodes = [first, second];
        let (a, b) = pair(&all, &nodes)?;
        let seconds =
            vivaldi::distance(&a, &b).ok_or("the two coordinates have different dimensions")?;
        let [first, second] = nodes;
        let space = if wan { "WAN" } else { "LAN" };
        let ms = seconds * 1000.0;
        print_out(&format!(
            "Estimated {first} <-> {second} rtt: {ms:.3} ms (using {space} coordinates)\n"
        ));
        Ok(ExitCode::SUCCESS)
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn two_of_one_segment() {
        let coord = |x: f64| json!({"Vec": [x, 0], "Error": 1.5, "Adjustment": 0, "Height": 0.001});
        let entry = |node: &str, segment: &str, x| json!({"Node": node, "Segment": segment, "Coord": coord(x)});
        let nodes = json!([
            entry("a", "", 0.1),
            entry("a", "s", 0.5),
            entry("b", "s", 0.9),
            entry("c", "t", 0.0)
        ]);
        let all = entries(client::document(&nodes).unwrap());
        let name = |a: &str, b: &str| [a.to_owned(), b.to_owned()];
        let (a, b) = pair(&all, &name("a", "b")).unwrap();
        assert!((vivaldi::distance(&a, &b).unwrap() - 0.402).abs() < 1e-9);
        assert_eq!(
            pair(&all, &name("a", "x")).unwrap_err(),
            "Could not find a coordinate for node \"x\""
        );
        assert!(
            pair(&all, &name("a", "c"))
                .unwrap_err()
                .contains("no common segment")
        );
        assert_eq!(split("a.b.dc1"), Some(("a.b", "dc1")));
        assert_eq!([split("a"), split("a."), split(".dc1")], [None, None, None]);
    }
}
