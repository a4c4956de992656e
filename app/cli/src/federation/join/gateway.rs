//! Joins as another gateway of an existing datacenter. It needs the servers' addresses and gossip
//! key from the settings of another machine, since the issuer of the token does not have them.

use std::path::Path;

use causeway_config::options::{Settings, table as t};
use causeway_gateway::Access;
use causeway_gateway::federation::join::{JoinGrant, Kind};
use causeway_util::files;
use serde_json::{Value, json};

use super::super::directory::{self, Datacenter, beside};
use super::super::{FederationError, disk, write};
use super::{Caller, Machine};

/// Settings of another machine in the datacenter.
#[derive(Debug, Default, PartialEq)]
struct Neighbour {
    /// Gossip key; empty: not encrypted.
    gossip: String,
    /// Addresses to join.
    servers: Vec<String>,
    /// ACL token; may be empty.
    token: String,
}

impl Neighbour {
    fn read(machine: &Machine<'_>, path: Option<&Path>) -> Result<Self, FederationError> {
        let name = &machine.name;
        let Some(path) = path else {
            return Err(FederationError::Usage(format!(
                "the token is for another gateway of {name}, which joins the servers there with \
                 their gossip key. Copy the directory \"agent\" from one of those servers to this \
                 machine, and repeat the command with -settings agent. The token was not used"
            )));
        };
        let mut settings = Settings::default();
        settings
            .read(path, None)
            .map_err(|e| FederationError::Usage(format!("-settings: {e}")))?;
        Self::of(&settings, name, machine.servers).map_err(|reason| {
            FederationError::Usage(format!("-settings {}: {reason}", path.display()))
        })
    }

    /// `servers`: value of the flag.
    fn of(settings: &Settings, name: &str, servers: Option<&str>) -> Result<Self, String> {
        let other = settings
            .string_or_default(&t::DATACENTER)
            .to_ascii_lowercase();
        if other != name {
            return Err(format!(
                "these are settings of {other}, and the token is for {name}"
            ));
        }
        let servers = match servers {
            Some(text) => directory::addresses(text)?
                .into_iter()
                .map(|(host, _)| host)
                .collect(),
            None => [&t::RETRY_JOIN, &t::START_JOIN]
                .into_iter()
                .flat_map(|def| settings.list(def))
                .collect::<Vec<_>>(),
        };
        if servers.is_empty() {
            return Err(format!(
                "no servers are named there (\"retry_join\"): add -servers with the addresses of \
                 those of {name}"
            ));
        }
        Ok(Self {
            gossip: settings.string(&t::ENCRYPT),
            servers,
            token: settings.string(&t::ACL_TOKENS_AGENT),
        })
    }
}

/// Refuses `-settings` if the join could not use it.
pub(super) fn check(machine: &Machine<'_>, settings: Option<&Path>) -> Result<(), FederationError> {
    Neighbour::read(machine, settings).map(drop)
}

/// Joins, and returns the instructions to print.
pub(super) fn join(
    machine: &Machine<'_>,
    settings: Option<&Path>,
) -> Result<(String, JoinGrant), FederationError> {
    let neighbour = Neighbour::read(machine, settings)?;
    let dir = machine.out.join(&machine.name);
    let there = ["gateway.json", "server.json"]
        .map(|file| dir.join(file))
        .into_iter()
        .find(|file| file.exists());
    if let Some(there) = there {
        return Err(FederationError::Exists(there));
    }

    let (keys, granted) = machine.redeem()?;
    let datacenter = machine.datacenter(Vec::new(), &granted);
    let mut pairs: Vec<[String; 2]> = Vec::new();
    for ((kind, key), certificate) in Kind::ALL.iter().zip(&keys.0).zip(&granted.certificates) {
        let kind = match kind {
            Kind::Gateway => "gateway",
            Kind::Agent => "client",
            // A gateway alone runs no server.
            Kind::Server => continue,
        };
        let pair = datacenter.pair(kind);
        write(&dir.join(&pair[0]), certificate)?;
        write(&dir.join(&pair[1]), &key.key_pem)?;
        pairs.push(pair.map(|file| beside(&file)));
    }

    write(&dir.join(datacenter.ca()), &granted.authorities)?;
    if let Some(unit) = datacenter.unit() {
        let path = dir.join("causeway.service");
        files::replace(&path, unit, files::PUBLIC).map_err(disk(&path))?;
    }

    let data = match &machine.data_dir {
        Some(dir) => std::path::absolute(dir)
            .map_err(disk(dir))?
            .display()
            .to_string(),
        None => beside("data"),
    };
    let token = granted
        .tokens
        .first()
        .map_or(neighbour.token.as_str(), |token| token.0.as_str());
    let mut config = config(&datacenter, &neighbour, token);
    config["ca_file"] = json!(beside(&datacenter.ca()));
    config["data_dir"] = json!(data);
    if let [[gateway, gateway_key], [client, client_key]] = pairs.as_slice() {
        config["gateway"]["cert_file"] = json!(gateway);
        config["gateway"]["key_file"] = json!(gateway_key);
        // The agent in this process uses an agent's certificate: servers do not forward a gateway's
        // calls to other datacenters.
        config["cert_file"] = json!(client);
        config["key_file"] = json!(client_key);
    }
    datacenter.store_egress(&dir, &mut config)?;
    let file = dir.join("gateway.json");
    write(&file, &format!("{config:#}\n"))?;

    let name = &machine.name;
    let servers = neighbour.servers.join(", ");
    let access = if granted.access.is_some() && token.is_empty() {
        token_instructions(name, &file)
    } else {
        String::new()
    };
    let start = match machine.caller {
        Caller::Join => format!(
            " Start it:\n\n  causeway agent -config-dir {}\n\n",
            dir.display()
        ),
        Caller::Setup => " ".to_owned(),
    };
    let done = format!(
        "This machine can be another gateway of {name}.{start}It joins {servers}.\n{access}"
    );
    Ok((done, granted))
}

/// Settings of the gateway, without file paths.
fn config(datacenter: &Datacenter, neighbour: &Neighbour, token: &str) -> Value {
    let mut config = json!({
        "datacenter": datacenter.name, "retry_join": neighbour.servers, "verify_incoming_rpc": true,
        "telemetry": crate::federation::directory::telemetry(),
        "gateway": {
            "listen": datacenter.listen.map_or_else(|| "none".to_owned(), |listen| listen.to_string()), "peers": datacenter.peers,
        },
    });
    if !neighbour.gossip.is_empty() {
        config["encrypt"] = json!(neighbour.gossip);
    }
    if datacenter.domain != "consul" {
        config["domain"] = json!(datacenter.domain);
    }
    if let Some(Access {
        primary,
        default_policy,
    }) = &datacenter.access
    {
        config["primary_datacenter"] = json!(primary);
        config["acl"] = json!({ "enabled": true, "default_policy": default_policy, "tokens": { "agent": token } });
    }
    if !datacenter.public.is_empty() {
        config["gateway"]["advertise"] = json!(datacenter.gateways());
    }
    config
}

/// Instructions for creating an ACL token if the response had none.
fn token_instructions(name: &str, file: &Path) -> String {
    format!(
        "\nIt needs an ACL token, and none came with the join token. Where you may write \
         ACLs:\n\n\x20 causeway acl token create -description {name}-servers -policy-name \
         {name}-servers\n\nIts SecretID goes into {}: \"acl\": {{ \"tokens\": {{ \"agent\": \
         \"...\" }} }}. If there is no such policy, create it first:\n\n\x20 causeway acl policy \
         create -name {name}-servers -valid-datacenter {name} -rules '{}'\n\n",
        file.display(),
        directory::AGENT
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(text: &str) -> Settings {
        let mut settings = Settings::default();
        settings.read_text("x.json", text, false).unwrap();
        settings
    }

    #[test]
    fn what_it_needs_is_read_from_a_neighbour() {
        let neighbour = |text: &str, servers| Neighbour::of(&settings(text), "dc3", servers);
        let whole = r#"{"datacenter": "dc3", "encrypt": "key", "retry_join": ["10.3.0.1"], "acl": {"tokens": {"agent": "t"}}}"#;
        let found = neighbour(whole, None).unwrap();
        assert_eq!(
            (found.gossip.as_str(), found.servers, found.token.as_str()),
            ("key", vec!["10.3.0.1".to_owned()], "t")
        );
        assert_eq!(
            neighbour(whole, Some("10.3.0.7,s.example"))
                .unwrap()
                .servers,
            ["10.3.0.7", "s.example"]
        );
        // A single server names no others.
        let alone = r#"{"datacenter": "dc3", "server": true}"#;
        assert!(neighbour(alone, None).unwrap_err().contains("-servers"));
        assert_eq!(
            neighbour(alone, Some("10.3.0.1")).unwrap().servers,
            ["10.3.0.1"]
        );
        assert!(
            neighbour(r#"{"datacenter": "dc2", "retry_join": ["a"]}"#, None)
                .unwrap_err()
                .contains("settings of dc2")
        );
    }

    /// An agent starts with these settings, as a gateway and never as a server.
    #[test]
    fn its_settings_join_the_servers_that_there_are() {
        let access = Some(Access {
            primary: "dc1".to_owned(),
            default_policy: "deny".to_owned(),
        });
        let listen = "0.0.0.0:443".parse().ok();
        let datacenter = Datacenter {
            name: "dc3".to_owned(),
            domain: "consul".to_owned(),
            listen,
            access,
            ..Datacenter::default()
        };
        let gossip = "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s=".to_owned();
        let neighbour = Neighbour {
            gossip: gossip.clone(),
            servers: vec!["10.3.0.1".to_owned()],
            token: String::new(),
        };
        let token = "9f2b7c1e-0000-4000-8000-000000000001";
        let mut config = config(&datacenter, &neighbour, token);
        assert_eq!(
            (&config["encrypt"], &config["acl"]["tokens"]["agent"]),
            (&json!(gossip), &json!(token))
        );
        for pair in [["cert_file", "key_file"], ["ca_file", "data_dir"]] {
            pair.iter()
                .for_each(|key| config[*key] = json!(format!("/x/{key}")));
        }
        (
            config["gateway"]["cert_file"],
            config["gateway"]["key_file"],
        ) = (json!("/x/cert"), json!("/x/key"));
        config["advertise_addr"] = json!("10.3.0.2");
        let plan = causeway_config::plan::plan(&settings(&config.to_string()))
            .unwrap_or_else(|e| panic!("{e}: {config}"));
        assert!(!plan.server && plan.gateway.is_some() && plan.datacenter == "dc3");
    }
}
