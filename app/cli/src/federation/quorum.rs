//! `federation quorum create`: prepares one Raft cluster with a member in each of several
//! datacenters, for locks that outlive a datacenter.
//!
//! A member is an ordinary server of a small datacenter that belongs to no federation. It listens
//! on loopback, and advertises the virtual address of a service that the agent on its machine
//! registers, so the gateways carry its Raft and gossip traffic like any program's. Nothing in the
//! federation depends on it.

mod files;
mod layout;

use std::path::Path;
use std::process::ExitCode;

use causeway_api::documents::acl::Policy;
use causeway_api::documents::federation::DatacenterStatus;
use causeway_proto::name;
use causeway_util::uuid;
use serde_json::json;

use self::files::{CLIENT_DIRECTORY, Quorum};
use super::{DATACENTERS_PATH, access};
use crate::args::{Command, Input, Outcome, Rest, fail, flag, print_out};
use crate::client::{self, Api, ApiError};

pub static QUORUM: Command = Command {
    name: "federation quorum",
    operands: "create DATACENTER... | replace OLD NEW",
    rest: Rest::Flags,
    about: "Create the configuration of a Raft cluster across three to seven datacenters, for \
            locks that outlive one",
    more: "It writes a directory with one member for each datacenter, and prints the steps that \
           start them. It is refused if the loss\nof one datacenter would end the quorum. It \
           needs operator:read and, with access control, acl:write in the primary.\n`replace` \
           writes that directory for a running quorum in which the datacenter NEW takes the place \
           of OLD.",
    flags: &[
        flag(
            "from",
            "dir",
            "With replace: the configuration directory of a member. Default: /etc/causeway/NAME.",
        ),
        flag(
            "name",
            "name",
            "Name of the quorum and of its directory. Default: global.",
        ),
        flag(
            "port",
            "number",
            "Port of the members' HTTPS API. Each member uses two of the following ports. \
             Default: 8510.",
        ),
        flag(
            "domain",
            "name",
            "DNS domain of the federation, for the members' certificates. Default: consul.",
        ),
    ],
    http: true,
    run,
};

fn parse(input: &Input) -> Result<Quorum, Box<str>> {
    let (is_new, members) = match input.operands.split_first() {
        Some((word, members)) if word == "create" => (true, members),
        Some((word, pair @ [_, _])) if word == "replace" => (false, pair),
        _ => {
            return Err(
                "Usage: causeway federation quorum create [options] dc1 dc2 dc3\n       causeway \
                 federation quorum replace [options] OLD NEW"
                    .into(),
            );
        }
    };
    let misplaced = if is_new { "from" } else { "port" };
    if input.value(misplaced).is_some() {
        return Err("-port goes with create, and -from with replace".into());
    }
    if input.value("datacenter").is_some() {
        return Err(
            "-datacenter has no meaning here: name the datacenters after \"create\"".into(),
        );
    }
    let checked = |text: &str| name::own_datacenter(text).map_err(|error| error.to_string());
    let members = members
        .iter()
        .map(|text| checked(text))
        .collect::<Result<Vec<_>, _>>()?;

    // The name becomes part of a service's name.
    let name = checked(input.value("name").unwrap_or("global"))?;
    if name.len() > 32 || name.contains('_') || name.ends_with('-') {
        return Err(
            format!("-name {name:?}: use up to 32 letters, digits and inner hyphens").into(),
        );
    }
    let domain = input
        .value("domain")
        .unwrap_or("consul")
        .trim_end_matches('.')
        .to_owned();
    if let (false, [old, new]) = (is_new, members.as_slice()) {
        let installed = format!("/etc/causeway/{name}");
        let from = Path::new(input.value("from").unwrap_or(&installed));
        let quorum = Quorum::read(from, domain).map_err(|error| {
            format!("Cannot read the quorum: {error}. Name a member's directory with -from")
        })?;
        return replace(quorum, old, new);
    }

    layout::check_members(&members).map_err(|error| error.to_string())?;
    let highest = i64::from(u16::MAX) - 2 * members.len() as i64;
    let port = Some(input.integer("port", 8510)?).filter(|port| (1024..=highest).contains(port));
    let port = port.and_then(|port| u16::try_from(port).ok());
    Ok(Quorum {
        port: port.ok_or_else(|| format!("-port: choose a number from 1024 to {highest}"))?,
        domain,
        existing: None,
        name,
        members,
    })
}

/// Gives the place of one member to another datacenter. The others keep their addresses and ports.
fn replace(mut quorum: Quorum, old: &str, new: &str) -> Result<Quorum, Box<str>> {
    let all = quorum.members.join(", ");
    let place = quorum.members.iter_mut().find(|member| *member == old);
    new.clone_into(place.ok_or_else(|| format!("{old} has no member; the members are in {all}"))?);
    layout::check_members(&quorum.members).map_err(|error| error.to_string())?;
    Ok(quorum)
}

/// Creates the tokens with which the members' machines register their services, and the policy
/// that lets agents find these. The secrets are added to `secrets` before they become valid.
/// Without access control, nothing is created.
fn create_tokens(api: &Api, quorum: &Quorum, secrets: &mut Vec<String>) -> Result<(), ApiError> {
    let policies: Vec<Policy> = match api.read("/v1/acl/policies") {
        // Consul's status if access control is off.
        Err(ApiError::Refused { code: 401, .. }) => return Ok(()),
        policies => policies?,
    };
    let services = [quorum.service(), quorum.peer_service()];
    if policies
        .iter()
        .all(|policy| policy.name != quorum.service())
    {
        let rules = services
            .iter()
            .map(|name| format!("service {name:?} {{ policy = \"read\" }}\n"));
        let rules = rules.collect::<String>() + "node_prefix \"\" { policy = \"read\" }\n";
        api.put(
            "/v1/acl/policy",
            json!({ "Name": quorum.service(), "Rules": rules }).to_string(),
        )?;
    }

    for member in &quorum.members {
        let secret = uuid::v4_from_bits(rand::random());
        let identities = [
            quorum.service(),
            quorum.peer_service(),
            quorum.health_service(),
        ]
        .map(|name| json!({ "ServiceName": name, "Datacenters": [member] }));
        let token = json!({ "SecretID": secret, "Description": format!("{} in {member}", quorum.service()), "ServiceIdentities": identities });
        secrets.push(secret);
        api.put("/v1/acl/token", token.to_string())?;
    }
    Ok(())
}

fn steps(quorum: &Quorum, has_access_control: bool) -> String {
    let (name, service) = (&quorum.name, quorum.service());
    let mut text = format!(
        "==> Created the directory {name}. For each DATACENTER of {}:\n",
        quorum.members.join(", ")
    );
    text += &format!(
        "    1. Copy {name}/DATACENTER/for-servers/{service}-servers.json into the configuration \
         directory of all its servers, and run `causeway reload` on them.\n    2. Choose a \
         machine with an agent. Copy {name}/DATACENTER/for-agent/{service}-agent.json into that \
         agent's configuration directory, and reload it.\n    3. Copy {name}/DATACENTER to that \
         machine as /etc/causeway/{name}, and run `causeway agent -config-dir \
         /etc/causeway/{name}` there.\n    Only their owner may read these files: give each copy \
         to the user that runs the agent.\n"
    );
    if quorum.existing.is_some() {
        return text
            + "==> Where a member runs already, copy over its files and leave it running. The \
               replaced member loses its vote once the new one has joined.\n";
    }
    if has_access_control {
        text += &format!(
            "==> The DNS tokens of these agents and of the gateways need the policy {service}, \
             unless they may read all services. A local token counts as the anonymous one, for \
             which you run:\n    causeway acl token update -id anonymous -merge-policies \
             -policy-name {service}\n"
        );
    }
    text + &format!(
        "==> Programs use https://{service}.service.{}:{}, with the certificate and token in \
         {name}/{CLIENT_DIRECTORY}.\n==> {name}/consul-agent-ca-key.pem makes certificates for \
         the quorum: keep it where nobody else gets it. Its certificates are valid for five \
         years.\n",
        quorum.domain, quorum.port
    )
}

fn run(input: &Input) -> Outcome {
    let quorum = parse(input).map_err(String::from)?;
    let directory = Path::new(&quorum.name);
    if directory.symlink_metadata().is_ok() {
        return fail(&format!(
            "{} exists already: remove it, choose another -name, or work in another directory",
            quorum.name
        ));
    }

    client::run(input, "Error creating the quorum", |api| {
        let datacenters: Vec<DatacenterStatus> = api.read(DATACENTERS_PATH)?;
        layout::check(&quorum.name, &quorum.members, datacenters)
            .map_err(|error| format!("Nothing was created: {error}"))?;

        let mut secrets = Vec::new();
        let forget = |secrets: &[String]| {
            access::forget(api, &Vec::from_iter(secrets.iter().map(String::as_str)))
        };
        if let Err(error) = create_tokens(api, &quorum, &mut secrets) {
            forget(&secrets);
            return Err(error.into());
        }
        if let Err(error) = quorum.write(directory, &secrets) {
            forget(&secrets);
            return fail(&format!(
                "Error writing the quorum's files: {error}. Remove {} before you try again",
                quorum.name
            ));
        }
        print_out(&steps(&quorum, !secrets.is_empty()));
        Ok(ExitCode::SUCCESS)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bad_arguments_are_refused_by_name() {
        let three = ["create", "dc1", "DC2", "dc3"];
        assert_eq!(
            parse(&Input::of(&[], &three)).ok().unwrap().members,
            ["dc1", "dc2", "dc3"]
        );
        for (flags, operands, named) in [
            (&[][..], &three[1..], "Usage"),
            (&[], &three[..3], "3 to 7"),
            (&[], &["create", "dc1", "dc2", "DC1"], "dc1 is named twice"),
            (&[], &["create", "dc1", "dc2", "../x"], "../x"),
            (&[], &["replace", "dc1"], "Usage"),
            (
                &[("from", "absent")],
                &["replace", "dc1", "dc4"],
                "absent/server.json",
            ),
            (&[("from", "absent")], &three, "-from"),
            (&[("name", "../x")], &three, "../x"),
            (&[("name", "a_b")], &three, "-name"),
            (&[("port", "65530")], &three, "-port"),
            (&[("port", "80")], &three, "-port"),
            (&[("datacenter", "dc1")], &three, "-datacenter"),
        ] {
            let refusal = parse(&Input::of(flags, operands)).err().unwrap();
            assert!(refusal.contains(named), "{flags:?} {operands:?}: {refusal}");
        }
    }
}
