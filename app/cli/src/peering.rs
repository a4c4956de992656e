//! `peering list | read`, `services exported-services | imported-services`: shows linked
//! datacenters in the terms of Consul's cluster peering.

use std::process::ExitCode;

use causeway_api::documents::catalog::PeerService;
use causeway_api::documents::federation::Peering;
use serde_json::Value;

use super::args::{Command, FORMAT, Input, Outcome, Rest, columns, flag, print_out};
use super::client::{self, document, escape};

/// `peering list`.
pub static LIST: Command = Command {
    name: "peering list",
    operands: "",
    rest: Rest::Flags,
    about: "List linked datacenters as peers",
    more: "Links are made by `causeway federation`.",
    flags: &[FORMAT],
    http: true,
    run: list,
};
/// `peering read`.
pub static READ: Command = Command {
    name: "peering read",
    operands: "",
    rest: Rest::Flags,
    about: "Show a linked datacenter as a peer",
    more: "Links are made by `causeway federation`.",
    flags: &[flag("name", "string", "Name of the datacenter."), FORMAT],
    http: true,
    run: read,
};

/// `services exported-services`.
pub static EXPORTED: Command = Command {
    name: "services exported-services",
    operands: "",
    rest: Rest::Flags,
    about: "List services that config entries export to peers",
    more: "There are none: linked datacenters read what `causeway federation exports` shows.",
    flags: &[FORMAT],
    http: true,
    run: |input| services(input, "exported"),
};
/// `services imported-services`.
pub static IMPORTED: Command = Command {
    name: "services imported-services",
    operands: "",
    rest: Rest::Flags,
    about: "List services that peers export to this datacenter by config entries",
    more: "There are none: services of a linked datacenter are read with -datacenter.",
    flags: &[FORMAT],
    http: true,
    run: |input| services(input, "imported"),
};

fn services(input: &Input, which: &str) -> Outcome {
    client::run(input, &format!("Error reading {which} services"), |api| {
        let found = api.get(&format!("/v1/{which}-services"))?;
        let names = document::<Vec<PeerService>>(&found)?
            .into_iter()
            .map(|entry| format!("{}\n", entry.service));
        let text = match (input.value("format"), names.collect::<String>()) {
            (Some("json"), _) => format!("{found:#}\n"),
            (_, names) if names.is_empty() => format!("No {which} services found\n"),
            (_, names) => names,
        };
        print_out(&text);
        Ok(ExitCode::SUCCESS)
    })
}

fn print(input: &Input, found: &Value, peers: Vec<Peering>) -> Outcome {
    if input.value("format") == Some("json") {
        print_out(&format!("{found:#}\n"));
        return Ok(ExitCode::SUCCESS);
    }
    let mut rows = vec![["Name", "State", "Addresses"].map(str::to_owned).to_vec()];
    for peer in peers {
        rows.push(vec![
            peer.name,
            peer.state,
            peer.peer_server_addresses.join(", "),
        ]);
    }
    print_out(&columns(&rows));
    Ok(ExitCode::SUCCESS)
}

fn list(input: &Input) -> Outcome {
    client::run(input, "Error listing peerings", |api| {
        let found = api.get("/v1/peerings")?;
        let peers: Vec<Peering> = document(&found)?;
        if peers.is_empty() {
            print_out("There are no peering connections.\n");
            return Ok(ExitCode::SUCCESS);
        }
        print(input, &found, peers)
    })
}

fn read(input: &Input) -> Outcome {
    let name = input
        .value("name")
        .filter(|name| !name.is_empty())
        .ok_or("Missing the required -name flag")?;
    client::run(input, "Error reading peering", |api| {
        let found = api.get(&format!("/v1/peering/{}", escape(name, false)))?;
        print(input, &found, vec![document(&found)?])
    })
}
