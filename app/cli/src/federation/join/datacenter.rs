//! Joins as a new datacenter: writes its directory, and separate settings for each role.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use causeway_config::plan::advertise::{self, Basis, Hints};
use causeway_config::plan::literal_addresses;
use causeway_gateway::Access;
use causeway_gateway::federation::join::{JoinGrant, Keys, Kind};
use serde_json::json;

use super::super::directory::{self, Datacenter, Secrets, Tokens, beside};
use super::super::{FederationError, write};
use super::{Caller, Machine, command_line};

/// Joins, and returns the instructions to print.
pub(super) fn join(machine: &Machine<'_>) -> Result<(String, JoinGrant), FederationError> {
    let servers = servers(machine)?;
    let config = machine.out.join("gateway.json");
    if machine.caller == Caller::Join && config.exists() {
        return Err(FederationError::Exists(config));
    }

    let (keys, granted) = machine.redeem()?;
    let secrets = Secrets::new(tokens(&granted))?;
    let mut datacenter = machine.datacenter(servers, &granted);
    if machine.servers.is_none() && datacenter.public.is_empty() {
        // The other datacenters need not reach the address that was chosen for this one's machines.
        let dialled = datacenter.listen.and_then(|listen| {
            let own = Some(listen.ip()).filter(|ip| !ip.is_unspecified());
            let outward = advertise::outward(&literal_addresses(&machine.token.addresses));
            let ip = own
                .or(outward.filter(IpAddr::is_ipv4))
                .or_else(|| advertise::outward(&[]))?;
            Some(SocketAddr::new(ip, listen.port()).to_string())
        });
        if let Some(address) = dialled
            && !datacenter.gateways().contains(&address)
        {
            datacenter.public.push(address);
        }
    }
    write_directory(&datacenter, machine, &keys, &granted, &secrets)?;

    let name = &machine.name;
    let access = match &granted.access {
        Some(access) if secrets.tokens.is_none() => token_instructions(name, access),
        _ => String::new(),
    };
    let out = machine.out.display();
    let issuer = &machine.token.issuer;
    let mut done = format!("{name} has joined the federation of {issuer}.");
    if machine.caller == Caller::Join {
        settle(machine, &keys, &granted, &secrets.gossip)?;
        done += &format!(
            " Start it, and use the command line there:\n\n\x20 causeway agent -config-dir \
             {out}/{name}\n\x20 . {out}/{name}/env\n\n{out}/{name}/agent is for machines without a \
             server. Configurations for a separate gateway or server are in {out}; they lack \
             data_dir,\nretry_join and tokens.\n"
        );
    }
    done += &format!(
        "\nOther datacenters may read and write all services and keys of {name} until \"exports\" is \
         set on its servers\n(`causeway federation exports`). Gossip uses a new key. If this \
         datacenter already has agents, set \"encrypt\" to their key.\n{access}",
    );
    Ok((done, granted))
}

/// The ACL tokens in the response.
fn tokens(granted: &JoinGrant) -> Option<Tokens> {
    let [operators, agent, replication] = granted.tokens.as_slice() else {
        return None;
    };
    let [operators, agent, replication] =
        [operators, agent, replication].map(|token| token.0.clone());
    Some(Tokens {
        operators,
        agent,
        replication,
    })
}

/// Writes the directory of the datacenter.
fn write_directory(
    datacenter: &Datacenter,
    machine: &Machine<'_>,
    keys: &Keys,
    granted: &JoinGrant,
    own: &Secrets,
) -> Result<(), FederationError> {
    let dir = Path::new(&datacenter.dir).join(&datacenter.name);
    for ((kind, key), certificate) in Kind::ALL.iter().zip(&keys.0).zip(&granted.certificates) {
        // Agents get their certificates from the servers.
        if *kind != Kind::Agent {
            let [cert, private] = datacenter.pair(kind.as_str());
            write(&dir.join(cert), certificate)?;
            write(&dir.join(private), &key.key_pem)?;
        }
    }
    for (file, pem) in datacenter
        .pair("cli")
        .iter()
        .zip(command_line(keys, granted).into_iter().flatten())
    {
        write(&dir.join(file), pem)?;
    }
    let mut settings = datacenter.config(own);
    datacenter.store_egress(&dir, &mut settings)?;
    if let Some(dir) = &machine.data_dir {
        settings["data_dir"] = json!(dir);
    }
    datacenter.write(&dir, &granted.authorities, own, &settings)
}

/// The servers' addresses, with the port of their gateways.
fn servers(machine: &Machine<'_>) -> Result<Vec<(String, u16)>, FederationError> {
    let port = machine
        .listen
        .parse()
        .map_or(443, |listen: std::net::SocketAddr| listen.port());
    match machine.servers {
        Some(text) => {
            let all = directory::addresses(text)
                .map_err(|e| FederationError::Usage(format!("-servers: {e}")))?;
            Ok(all.into_iter().map(|(host, _)| (host, port)).collect())
        }
        // Without any address, the agent reports that at its start.
        None => {
            let toward_hubs = Hints {
                members: literal_addresses(&machine.token.addresses),
                ..Hints::default()
            };
            let Some(mut choice) = advertise::find(&Hints::default()) else {
                return Ok(Vec::new());
            };
            // Among several private networks, one with a route of its own to the federation is the likeliest.
            if let Some(routed) = advertise::find(&toward_hubs)
                && routed.basis == Basis::Route
                && choice.basis == Basis::Guess
            {
                choice = routed;
            }
            if !choice.others.is_empty() {
                eprintln!(
                    "The machines of {} will reach this server at {}. It also has {}. To choose \
                     another address, replace that one in retry_join of server.json and \
                     agent/agent.json, or join with -servers.",
                    machine.name,
                    choice.ip,
                    choice.others.join(", ")
                );
            }
            Ok(vec![(choice.ip.to_string(), port)])
        }
    }
}

/// Instructions if access control is on and the response has no tokens: the new datacenter
/// may not read the tokens of others.
fn token_instructions(name: &str, access: &Access) -> String {
    let Access {
        primary,
        default_policy,
    } = access;
    let token = |purpose: &str, scope: &str, rules: &str| {
        format!(
            "  causeway acl policy create -name {name}-{purpose}{scope} -rules '{rules}'\n\x20 \
             causeway acl token create -description {name}-{purpose} -policy-name \
             {name}-{purpose}\n"
        )
    };
    let servers = token(
        "servers",
        &format!(" -valid-datacenter {name}"),
        directory::AGENT,
    );
    let copies = token("replication", "", causeway_proto::access::REPLICATION_RULES);
    format!(
        "\nAccess control is on, here too (default policy {default_policy}); {primary} keeps the \
         tokens, and made none for {name}. There:\n\n{servers}{copies}\nTheir SecretIDs go into \
         the configuration of {name}: \"acl\": {{ \"tokens\": {{ \"agent\": \"...\", \
         \"replication\": \"...\" }} }}.\n"
    )
}

/// Writes separate settings for each role.
fn settle(
    machine: &Machine<'_>,
    keys: &Keys,
    granted: &JoinGrant,
    gossip: &str,
) -> Result<(), FederationError> {
    let Machine {
        out,
        name,
        listen,
        token,
        ..
    } = machine;
    // The gateway's configuration is written last: its presence means that all files are complete.
    for ((kind, key), cert) in Kind::ALL
        .iter()
        .zip(&keys.0)
        .zip(&granted.certificates)
        .rev()
    {
        let dir = if *kind == Kind::Gateway {
            out.to_owned()
        } else {
            out.join(kind.as_str())
        };
        let [certificate, private] =
            ["", "-key"].map(|suffix| format!("{}{suffix}.pem", kind.as_str()));
        write(&dir.join("ca.pem"), &granted.authorities)?;
        write(&dir.join(&private), &key.key_pem)?;
        write(&dir.join(&certificate), cert)?;

        let mut config = json!({
            "datacenter": name, "ca_file": beside("ca.pem"), "cert_file": beside(&certificate), "key_file": beside(&private),
            "verify_incoming_rpc": true, "encrypt": gossip,
            "telemetry": crate::federation::directory::telemetry(),
        });
        if token.domain != "consul" {
            config["domain"] = json!(token.domain);
        }
        if let Some(Access {
            primary,
            default_policy,
        }) = &granted.access
        {
            config["primary_datacenter"] = json!(primary);
            config["acl"] = json!({ "enabled": true, "default_policy": default_policy });
        }

        if *kind == Kind::Gateway {
            config["gateway"] = json!({
                "listen": listen, "peers": granted.peers, "cert_file": config["cert_file"], "key_file": config["key_file"],
            });
            // The agent in this process uses an agent's certificate: servers do not forward a
            // gateway's calls to other datacenters.
            config["cert_file"] = json!(beside("agent/agent.pem"));
            config["key_file"] = json!(beside("agent/agent-key.pem"));
            machine
                .datacenter(Vec::new(), granted)
                .store_egress(&dir, &mut config)?;
            if !machine.public.is_empty() {
                config["gateway"]["advertise"] = json!(machine.public);
            }
            if let Some(dir) = &machine.data_dir {
                config["data_dir"] = json!(dir);
            }
        }
        write(
            &dir.join(format!("{}.json", kind.as_str())),
            &format!("{config:#}\n"),
        )?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_datacenter_that_came_without_tokens_is_told_of_two_with_what_each_needs() {
        let text = token_instructions(
            "dc3",
            &Access {
                primary: "dc1".to_owned(),
                default_policy: "deny".to_owned(),
            },
        );
        let rules = |purpose: &str| {
            text.lines()
                .find(|line| line.contains(&format!("create -name dc3-{purpose} ")))
                .unwrap()
        };
        assert!(
            rules("servers").contains("node_prefix") && !rules("servers").contains("acl = "),
            "{text}"
        );
        assert!(
            rules("replication").contains(causeway_proto::access::REPLICATION_RULES)
                && !rules("replication").contains("node"),
            "{text}"
        );
    }
}
