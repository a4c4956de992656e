//! Joins as a machine with a client agent, or repairs the directory of one that has joined.

mod files;
mod servers;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use causeway_certs::in_force;
use causeway_config::options::{Settings, table as t};
use causeway_config::plan::sources::Sources;
use causeway_config::plan::{host_name, own_directory};
use causeway_gateway::Access;
use causeway_node::machine::calls::{Applicant, Grant};
use causeway_node::machine::{KEY_FILE, read_key};
use causeway_proto::join_token::Token;
use causeway_proto::machines;
use serde_json::{Value, json};

use self::servers::Servers;
use super::super::directory::{Datacenter, Secrets};
use super::super::{FederationError, disk};
use super::{Caller, Joined};
use crate::args::Input;

const CONFIG_FILE: &str = "agent.json";

fn refuse<T>(text: String) -> Result<T, FederationError> {
    Err(FederationError::Usage(text))
}

/// The text of a file as the agent reads it; `None`: there is no such file.
fn read(path: &Path) -> Result<Option<String>, FederationError> {
    match in_force::read(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some).map_err(disk(path)),
    }
}

/// Checks that the directory is free for this datacenter, and returns the name of the machine.
fn node_name(
    input: &Input,
    token: &Token,
    out: &Path,
    there: &Settings,
) -> Result<String, FederationError> {
    let out = out.display();
    if there.bool(&t::SERVER) || there.is_set(&t::GATEWAY_CERT_FILE) {
        return refuse(format!(
            "{out} has the configuration of a server or a gateway, and the token is for a client \
             agent: choose another directory with -out"
        ));
    }
    if let Some(other) = there.optional_string(&t::DATACENTER).filter(|name| {
        there.is_set(&t::DATACENTER) && !name.eq_ignore_ascii_case(&token.datacenter)
    }) {
        return refuse(format!(
            "{out} has the configuration of the datacenter {other}, and the token is for {}: use \
             another token or directory",
            token.datacenter
        ));
    }
    Ok(
        match (input.value("node"), there.optional_string(&t::NODE_NAME)) {
            (Some(named), Some(configured)) if named != configured => {
                return refuse(format!(
                    "{out} has the node_name {configured:?}: leave out -node, or change that and \
                     empty the data directory except for rotated-secrets"
                ));
            }
            (Some(named), _) => named.to_owned(),
            (None, Some(configured)) => configured,
            (None, None) if !machines::is_pattern(&token.node) => token.node.clone(),
            // The identity in an ACL token has neither dots nor capitals.
            (None, None) => host_name()
                .split('.')
                .next()
                .unwrap_or_default()
                .to_lowercase(),
        },
    )
}

/// The content of `agent.json`. An existing one keeps all but its secrets, and servers that are all gone.
fn config(
    existing: Option<&Value>,
    there: &Settings,
    datacenter: &Datacenter,
    node: &str,
    grant: &Grant,
    addresses: &[String],
) -> Value {
    let reply = &grant.reply;
    let mut config = datacenter.agent(&Secrets {
        gossip: reply.gossip_key.clone(),
        tokens: None,
    });
    // A default must not override another file of the directory.
    for (key, def) in [
        ("data_dir", &t::DATA_DIR),
        ("verify_incoming", &t::VERIFY_INCOMING),
        ("telemetry", &t::TELEMETRY_PROMETHEUS_RETENTION_TIME),
    ] {
        if there.is_set(def)
            && let Some(all) = config.as_object_mut()
        {
            all.remove(key);
        }
    }
    for (key, value) in existing.and_then(Value::as_object).into_iter().flatten() {
        config[key] = value.clone();
    }
    // Until the agent has seen a server, only this tells it where to ask after a rotation.
    let port = grant.server.port();
    if i64::from(port) != there.integer(&t::PORTS_SERVER)
        && !there.is_set(&t::PORTS_SERVER)
        && !config["ports"].is_array()
    {
        config["ports"]["server"] = port.into();
    }
    config["node_name"] = node.into();
    config["encrypt"] = reply.gossip_key.clone().into();
    for purpose in ["agent", "config_file_service_registration"] {
        config["acl"]["tokens"][purpose] = machines::acl_secret(&grant.machine_key).into();
    }

    let is_gone = |entry: &Value| {
        entry.as_str().is_some_and(|text| {
            text.parse::<SocketAddr>().is_ok() && !reply.servers.iter().any(|server| server == text)
        })
    };
    if config["retry_join"]
        .as_array()
        .is_some_and(|all| all.iter().all(is_gone))
    {
        // A name outlives the servers that it leads to now.
        let port = reply
            .servers
            .first()
            .and_then(|server| server.rsplit_once(':'));
        let names = addresses
            .iter()
            .filter(|address| address.parse::<SocketAddr>().is_err());
        let names = names
            .filter_map(|address| Some(format!("{}:{}", address.rsplit_once(':')?.0, port?.1)));
        config["retry_join"] = json!(Vec::from_iter(names.chain(reply.servers.iter().cloned())));
    }
    config
}

/// The agent prefers its keyring file to `encrypt`, so one without the current key must go.
fn outdated_keyring(
    data_dir: Option<PathBuf>,
    gossip_key: &str,
) -> Result<Option<PathBuf>, FederationError> {
    let Some(path) = data_dir.map(|data| data.join("serf/local.keyring")) else {
        return Ok(None);
    };
    match std::fs::read_to_string(&path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(disk(&path)(error)),
        Ok(keys) if keys.contains(gossip_key) => Ok(None),
        Ok(_) => Ok(Some(path)),
    }
}

pub(super) fn check_flags(input: &Input) -> Result<(), FederationError> {
    let mut names = input.all_flags().map(|(name, _)| name);
    match names.find(|name| !["out", "join-token-file", "node", "servers"].contains(name)) {
        Some(flag) => refuse(format!("-{flag} does not apply to a token for machines")),
        None => Ok(()),
    }
}

pub(super) fn join(
    input: &Input,
    token: &Token,
    caller: Caller,
) -> Result<Joined, FederationError> {
    check_flags(input)?;
    let name = &token.datacenter;
    let out = input
        .value("out")
        .map_or_else(|| format!("federation-{name}").into(), PathBuf::from);
    let out = std::path::absolute(&out).map_err(disk(&out))?;
    if out.is_file() {
        return refuse(format!("-out {}: name a directory", out.display()));
    }
    let sources = Sources {
        paths: if out.is_dir() {
            vec![out.clone()]
        } else {
            Vec::new()
        },
        partial: true,
        ..Sources::default()
    };
    let there = sources
        .settings()
        .map_err(|error| FederationError::Usage(error.to_string()))?;
    let node = node_name(input, token, &out, &there)?;
    let data_dir = match sources.read_as_node() {
        Ok(plan) => plan.data_dir,
        // The agent's flags may complete the files.
        Err(_) => there
            .optional_string(&t::DATA_DIR)
            .map(|path| own_directory(path.into())),
    };
    let existing = read(&out.join(CONFIG_FILE))?.map(|text| serde_json::from_str::<Value>(&text));
    let existing = existing
        .transpose()
        .map_err(|error| disk(&out.join(CONFIG_FILE))(error.into()))?;
    if existing
        .as_ref()
        .is_some_and(|config| config["acl"].is_array() || config["acl"]["tokens"].is_array())
    {
        return refuse(format!(
            "{CONFIG_FILE} has acl or its tokens as a list: write them as objects"
        ));
    }
    let held = read_key(&out).map_err(disk(&out.join(KEY_FILE)))?;

    let mut datacenter = Datacenter {
        name: name.clone(),
        domain: token.domain.clone(),
        ..Datacenter::default()
    };
    let trusted = read(&out.join(datacenter.ca()))?.unwrap_or_default();

    let servers = Servers::new(token, input.value("servers"));
    let applicant = Applicant {
        datacenter: name,
        domain: &token.domain,
        node: &node,
        held: &held,
        trusted: &trusted,
        token: Some((token, rand::random())),
    };
    let grant = servers.join(&applicant)?;

    let default_policy = if grant.reply.default_allow {
        "allow"
    } else {
        "deny"
    }
    .to_owned();
    datacenter.access = Some(Access {
        primary: String::new(),
        default_policy,
    });
    let config = config(
        existing.as_ref(),
        &there,
        &datacenter,
        &node,
        &grant,
        &servers.addresses,
    );
    let blocks = |text: &str| {
        std::collections::BTreeSet::from_iter(in_force::secrets(text).map(in_force::fingerprint))
    };
    let mut changes = Vec::new();
    if blocks(&trusted) != blocks(&grant.authorities) {
        changes.push((out.join(datacenter.ca()), Some(grant.authorities.clone())));
    }
    if held != grant.machine_key {
        changes.push((
            out.join(KEY_FILE),
            Some(STANDARD.encode(&grant.machine_key) + "\n"),
        ));
    }
    if existing.as_ref() != Some(&config) {
        changes.push((out.join(CONFIG_FILE), Some(format!("{config:#}\n"))));
    }
    changes.extend(outdated_keyring(data_dir, &grant.reply.gossip_key)?.map(|path| (path, None)));
    files::protect(&out.join(CONFIG_FILE), held.is_empty())?;
    files::change(&out, &changes, || match held == grant.machine_key {
        true => Ok(()),
        false => servers.confirm(&applicant, &grant),
    })?;
    warn_of_other_files(&sources, &config);

    let services = match grant.reply.services.as_slice() {
        [] => "no service".to_owned(),
        all => all.join(", "),
    };
    let text = match (&existing, changes.is_empty()) {
        (None, _) if caller == Caller::Setup => {
            format!("{node} has joined {name}, and may register {services}.\n")
        }
        (None, _) => format!(
            "{node} has joined {name}, and may register {services}. Start the service, or \
             run:\n\n  causeway agent -config-dir {}\n",
            out.display()
        ),
        (Some(_), true) if grant.reply.added_services => {
            format!("{node} may now register {services}.\n")
        }
        (Some(_), true) => format!(
            "{node} has joined {name} already, and may register {services}. Nothing has changed.\n"
        ),
        (Some(_), false) => {
            let paths = Vec::from_iter(changes.iter().map(|(path, _)| path.display().to_string()));
            format!(
                "{node} has the current settings of {name}, and may register {services}. A running \
                 agent takes them up by itself. \
                 These files have changed:\n  {}\n",
                paths.join("\n  ")
            )
        }
    };
    Ok(Joined {
        text,
        has_changed: !changes.is_empty() || grant.reply.added_services,
    })
}

/// The agent reads all files of the directory, and a later one wins.
fn warn_of_other_files(sources: &Sources, config: &Value) {
    let Ok(settings) = sources.settings() else {
        return;
    };
    for (key, def, value) in [
        ("encrypt", &t::ENCRYPT, &config["encrypt"]),
        (
            "acl.tokens.agent",
            &t::ACL_TOKENS_AGENT,
            &config["acl"]["tokens"]["agent"],
        ),
    ] {
        if settings
            .optional_string(def)
            .is_some_and(|found| *value != found)
        {
            eprintln!(
                "Warning: another file of the directory overrides {key} of {CONFIG_FILE}: remove \
                 that key there."
            );
        }
    }
}
