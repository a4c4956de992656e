//! Inspects what Consul's servers store. Paths and fields are those of Consul's API, from 1.8 on.

use std::collections::BTreeMap;

use causeway_api::config_entry::{config_entry, effect};
use causeway_config::options::table::LIMITS_KV_MAX_VALUE_SIZE;
use causeway_node::MAX_KEY_BYTES;
use causeway_proto::access::{ANONYMOUS, GLOBAL_MANAGEMENT_ID, Ruleset};
use causeway_proto::kinds::WITHOUT_EFFECT;
use causeway_proto::name::{IMPORT_PREFIX, is_reserved_key};
use causeway_util::{hcl, uuid};
use serde_json::Value;

use super::federation::others;
use super::findings::{Findings, Topic};
use crate::client::{ApiError, text};
use crate::import::end::End;
use crate::import::error::ImportError;
use crate::import::item::{Kind, list};
use crate::import::permissions::translate_legacy;
use crate::import::read::{NOT_A_UUID, read, secret};

/// The types of auth methods that Causeway's servers accept.
const AUTH_METHOD_TYPES: [&str; 2] = ["jwt", "kubernetes"];

/// The errors with which Consul lists a feature that is switched off.
const DISABLED: [&str; 2] = ["Connect must be enabled", "peering must be enabled"];

/// `nodes`: the entries of `/v1/internal/ui/nodes`.
pub(super) fn inspect(
    consul: &End<'_>,
    nodes: &[Value],
    findings: &mut Findings,
) -> Result<(), ImportError> {
    findings.extend(Topic::Mesh, mesh_services(nodes));
    for step in [
        later_features,
        config_entries,
        queries,
        permissions,
        tokens,
        keys,
    ] {
        step(consul, findings)?;
    }
    findings.extend(Topic::OtherDatacenters, others(consul)?);
    Ok(())
}

/// The proxies, the gateways and the services that speak the mesh's protocol themselves.
fn mesh_services(nodes: &[Value]) -> impl Iterator<Item = String> {
    let services = nodes.iter().flat_map(|node| list(&node["Services"]));
    services.filter_map(|service| {
        let role = match text(service, "Kind").as_str() {
            "" | "typical" if service["Connect"]["Native"] == true => "native".to_owned(),
            "" | "typical" => return None,
            kind => kind.to_owned(),
        };
        Some(format!("service {} ({role})", text(service, "Service")))
    })
}

/// Lists a feature that this release or edition may lack, or that may be switched off.
fn optional_list(
    consul: &End<'_>,
    path: &str,
    findings: &mut Findings,
) -> Result<Vec<Value>, ImportError> {
    match consul.list(path) {
        Err(ImportError::Api(ApiError::Refused { code, body }))
            if code == 404 || DISABLED.iter().any(|error| body.contains(error)) =>
        {
            Ok(Vec::new())
        }
        Err(ImportError::Api(ApiError::Refused { code: 403, body })) => {
            findings.add(Topic::Unreadable, format!("{path}: {}", body.trim()));
            Ok(Vec::new())
        }
        listed => listed,
    }
}

/// Namespaces, partitions, peerings and intentions.
fn later_features(consul: &End<'_>, findings: &mut Findings) -> Result<(), ImportError> {
    for kind in ["namespace", "partition"] {
        for item in optional_list(consul, &format!("/v1/{kind}s"), findings)? {
            if item["Name"] != "default" {
                findings.add(Topic::Tenancy, format!("{kind} {}", text(&item, "Name")));
            }
        }
    }
    for peering in optional_list(consul, "/v1/peerings", findings)? {
        findings.add(Topic::Peerings, text(&peering, "Name"));
    }
    for intention in optional_list(consul, "/v1/connect/intentions", findings)? {
        let [source, destination] =
            ["SourceName", "DestinationName"].map(|end| text(&intention, end));
        findings.add(
            Topic::MeshSettings,
            format!("intention from {source} to {destination}"),
        );
    }

    // The proof that the token sees everything does not cover the rules for the mesh.
    if let Some(token) = &consul.token
        && (!token.roles.is_empty()
            || token
                .policies
                .iter()
                .any(|link| link.id != GLOBAL_MANAGEMENT_ID))
    {
        findings.add(
            Topic::Unreadable,
            "intentions and config entries of the service mesh",
        );
    }
    Ok(())
}

fn config_entries(consul: &End<'_>, findings: &mut Findings) -> Result<(), ImportError> {
    for entry in read(consul, Kind::ConfigEntry)?.into_values() {
        let name = format!("config entry {}", entry.name);
        let parsed = config_entry(&entry.body);
        match parsed.and_then(|entry| effect::check(&entry, &consul.datacenter).map(|()| entry)) {
            Err(error) => {
                let reason = error.0.split_whitespace().collect::<Vec<_>>().join(" ");
                findings.add(Topic::Refused, format!("{name}: {reason}"));
            }
            Ok(entry) if WITHOUT_EFFECT.contains(&entry.kind.as_str()) => {
                findings.add(Topic::MeshSettings, name)
            }
            Ok(_) => {}
        }
    }
    Ok(())
}

fn queries(consul: &End<'_>, findings: &mut Findings) -> Result<(), ImportError> {
    for query in read(consul, Kind::Query)?.into_values() {
        if query.body["Service"]["Connect"] == true {
            findings.add(Topic::Mesh, format!("prepared query {}", query.name));
        }
    }
    Ok(())
}

/// Whether a policy has blocks of Consul Enterprise, which Causeway accepts and ignores.
fn has_tenancy_rules(rules: &str) -> bool {
    let members = hcl::parse_rules(rules).unwrap_or_default();
    let mut blocks = members.iter().filter_map(|member| member.keys.first());
    blocks.any(|block| ["namespace", "partition"].contains(&block.trim_end_matches("_prefix")))
}

/// Policies and auth methods.
fn permissions(consul: &End<'_>, findings: &mut Findings) -> Result<(), ImportError> {
    for policy in read(consul, Kind::Policy)?.into_values() {
        let rules = text(&policy.body, "Rules");
        if let Err(error) = Ruleset::parse(&rules) {
            findings.add(Topic::Refused, format!("policy {}: {error}", policy.name));
        } else if has_tenancy_rules(&rules) {
            findings.add(
                Topic::Tenancy,
                format!(
                    "policy {}: its rules inside of namespaces and partitions would grant and \
                     deny nothing",
                    policy.name
                ),
            );
        } else if let Some(flaw) = Ruleset::flaw(&rules) {
            let policy = format!("policy {}: {flaw}", policy.name);
            findings.add(Topic::IneffectiveRules, policy);
        }
    }
    for method in read(consul, Kind::AuthMethod)?.into_values() {
        let kind = text(&method.body, "Type");
        if AUTH_METHOD_TYPES.contains(&kind.as_str()) {
            findings.add(Topic::Logins, method.name);
        } else {
            findings.add(
                Topic::Refused,
                format!(
                    "auth method {}: Causeway does not have the type {kind}",
                    method.name
                ),
            );
        }
    }
    Ok(())
}

fn tokens(consul: &End<'_>, findings: &mut Findings) -> Result<(), ImportError> {
    for token in read(consul, Kind::Token)?.into_values() {
        let legacy_rules = token.body["Rules"].as_str();
        let refusal = match secret(consul, &token)? {
            Err(reason) => Some(reason.to_owned()),
            Ok(secret) if token.id != ANONYMOUS && !uuid::is_valid(&secret) => {
                Some(NOT_A_UUID.to_owned())
            }
            Ok(_) => legacy_rules.and_then(|rules| translate_legacy(rules).err()),
        };
        let name = format!("token {} {:?}", token.id, text(&token.body, "Description"));
        match refusal {
            Some(reason) => findings.add(Topic::Refused, format!("{name}: {reason}")),
            None if legacy_rules.is_some() => findings.add(Topic::LegacyTokens, name),
            None => {}
        }
    }
    Ok(())
}

/// Keys and sessions.
fn keys(consul: &End<'_>, findings: &mut Findings) -> Result<(), ImportError> {
    for key in consul
        .list("/v1/kv/causeway/?keys")?
        .iter()
        .filter_map(Value::as_str)
    {
        if is_reserved_key(key) || key.starts_with(IMPORT_PREFIX) {
            findings.add(
                Topic::Refused,
                format!("key {key}: Causeway uses this prefix itself"),
            );
        }
    }

    let max_value: usize = LIMITS_KV_MAX_VALUE_SIZE.default.parse().unwrap_or(0);
    for key in read(consul, Kind::Key)?.into_values() {
        if key.id.len() > MAX_KEY_BYTES {
            let start: String = key.id.chars().take(100).collect();
            findings.add(
                Topic::Refused,
                format!(
                    "key {start}...: its name has {} bytes, and the limit is {MAX_KEY_BYTES}",
                    key.id.len()
                ),
            );
        }
        // The value is in Base64.
        let size = text(&key.body, "Value").trim_end_matches('=').len() * 3 / 4;
        if size > max_value {
            findings.add(Topic::LargeValues, format!("key {}: {size} bytes", key.id));
        }
    }

    let mut sessions: BTreeMap<String, usize> = BTreeMap::new();
    for session in consul.list("/v1/session/list")? {
        let name = format!(
            "{:?} on node {}",
            text(&session, "Name"),
            text(&session, "Node")
        );
        *sessions.entry(name).or_default() += 1;
    }
    findings.extend(
        Topic::Sessions,
        sessions
            .into_iter()
            .map(|(name, count)| format!("{name}: {count}")),
    );
    Ok(())
}
