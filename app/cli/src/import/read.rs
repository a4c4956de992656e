//! Reads the items of each kind from one end. Paths and fields are those of Consul's API, from 1.8
//! on.

use std::collections::{BTreeMap, BTreeSet};

use causeway_api::documents::acl::Token;
use causeway_consul::external::SOURCE;
use causeway_proto::access::{GLOBAL_MANAGEMENT_ID, GLOBAL_READ_ONLY_ID, HIDDEN, Ruleset};
use causeway_proto::kinds::{SERVICE_RESOLVER, WITHOUT_EFFECT};
use causeway_proto::name::{IMPORT_PREFIX, is_reserved_key};
use causeway_util::time;
use serde_json::{Value, json};

use super::end::End;
use super::error::ImportError;
use super::item::{Item, Items, Kind, by_name, digest, list, pick, without_unset};
use crate::client::{ApiError, escape, text};

/// Reads all items of a kind. Items that exist but are never copied are marked as protected.
pub(crate) fn read(at: &End<'_>, kind: Kind) -> Result<Items, ImportError> {
    let all = match kind {
        _ if kind.is_acl() && at.token.is_none() => Vec::new(),
        Kind::Policy => policies(at)?,
        Kind::Role => roles(at)?,
        Kind::AuthMethod => auth_methods(at)?,
        Kind::BindingRule => binding_rules(at)?,
        Kind::Token => tokens(at)?,
        Kind::Key => keys(at)?,
        Kind::Query => queries(at)?,
        Kind::ConfigEntry => config_entries(at)?,
        Kind::ExternalNode => nodes(at)?,
    };
    Ok(by_name(
        kind,
        all.into_iter()
            .filter(|item| !at.is_source || item.protected.is_none())
            .collect(),
    ))
}

fn is_built_in(policy: &Value) -> bool {
    policy["ID"] == GLOBAL_MANAGEMENT_ID || policy["ID"] == GLOBAL_READ_ONLY_ID
}

fn policies(at: &End<'_>) -> Result<Vec<Item>, ImportError> {
    let mut all = Vec::new();
    for listed in at.list("/v1/acl/policies")? {
        let name = text(&listed, "Name");
        let id = text(&listed, "ID");
        if is_built_in(&listed) {
            all.push(Item {
                protected: Some("a built-in policy has that name"),
                ..Item::new(name, id, json!({}))
            });
            continue;
        }
        let mut whole = at.api.get(&format!("/v1/acl/policy/{id}"))?;
        // Consul reads keywords in any case. A copy grants the same if it has them in lower case.
        if !at.is_causeway
            && let Some(Ok(rules)) = whole["Rules"]
                .as_str()
                .map(Ruleset::with_lower_case_keywords)
        {
            whole["Rules"] = rules.into();
        }
        all.push(
            Item::new(
                name,
                id,
                pick(&whole, &["Name", "Description", "Rules", "Datacenters"]),
            )
            .listed_as(&listed),
        );
    }
    Ok(all)
}

/// Fields of tokens and roles that grant permissions.
pub(super) const GRANTS: [&str; 5] = [
    "Policies",
    "Roles",
    "ServiceIdentities",
    "NodeIdentities",
    "TemplatedPolicies",
];

/// Selects the grants of a token or role, and further fields. Built-in policies are linked by ID,
/// since their names differ between the ends, and everything else by name, since its IDs do.
fn with_grants(value: &Value, fields: &[&str]) -> Value {
    let mut body = pick(value, &[fields, GRANTS.as_slice()].concat());
    for field in ["Policies", "Roles"] {
        let link = |link: &Value| {
            pick(
                link,
                if is_built_in(link) {
                    &["ID"]
                } else {
                    &["Name"]
                },
            )
        };
        let mut links: Vec<Value> = list(&body[field]).iter().map(link).collect();
        links.sort_by_key(Value::to_string);
        body[field] = links.into();
    }

    let templated = |policy: &Value| {
        pick(
            policy,
            &["TemplateName", "TemplateVariables", "Datacenters"],
        )
    };
    body["TemplatedPolicies"] = list(&body["TemplatedPolicies"])
        .iter()
        .map(templated)
        .collect();
    without_unset(&body)
}

fn roles(at: &End<'_>) -> Result<Vec<Item>, ImportError> {
    let read = |role: &Value| {
        Item::new(
            text(role, "Name"),
            text(role, "ID"),
            with_grants(role, &["Name", "Description"]),
        )
        .listed_as(role)
    };
    Ok(at.list("/v1/acl/roles")?.iter().map(read).collect())
}

fn auth_methods(at: &End<'_>) -> Result<Vec<Item>, ImportError> {
    let mut all = Vec::new();
    for method in at.list("/v1/acl/auth-methods")? {
        let name = text(&method, "Name");
        let mut whole = at
            .api
            .get(&format!("/v1/acl/auth-method/{}", escape(&name, false)))?;
        if whole["MaxTokenTTL"] == "0s" {
            whole["MaxTokenTTL"] = Value::Null;
        }
        let fields = [
            "Name",
            "Type",
            "DisplayName",
            "Description",
            "MaxTokenTTL",
            "TokenLocality",
            "TokenNameFormat",
            "Config",
        ];
        all.push(Item::new(name.clone(), name, pick(&whole, &fields)).listed_as(&method));
    }
    Ok(all)
}

fn binding_rules(at: &End<'_>) -> Result<Vec<Item>, ImportError> {
    let read = |rule: &Value| {
        // Binding rules have no names, so their contents identify them.
        let name = ["AuthMethod", "BindType", "BindName", "Selector"]
            .map(|field| text(rule, field))
            .join(" ");
        let body = pick(
            rule,
            &[
                "AuthMethod",
                "Description",
                "BindType",
                "BindName",
                "BindVars",
                "Selector",
            ],
        );
        Item::new(name.trim_end().to_owned(), text(rule, "ID"), body).listed_as(rule)
    };
    Ok(at.list("/v1/acl/binding-rules")?.iter().map(read).collect())
}

/// Omits the tokens of logins, whose owners log in again. A legacy token keeps its `Rules` here.
fn tokens(at: &End<'_>) -> Result<Vec<Item>, ImportError> {
    let mut all = Vec::new();
    for mut token in at.list("/v1/acl/tokens")? {
        let id = text(&token, "AccessorID");
        if !text(&token, "AuthMethod").is_empty() {
            continue;
        }
        if token["Legacy"] == true && !id.is_empty() {
            token = at.api.get(&format!("/v1/acl/token/{id}"))?;
        }

        let mut body = with_grants(
            &token,
            &[
                "AccessorID",
                "Description",
                "Local",
                "ExpirationTime",
                "Rules",
            ],
        );
        // Consul stores nanoseconds, Causeway milliseconds.
        if let Some(expiry) = time::parse(&text(&body, "ExpirationTime")) {
            body["ExpirationTime"] = time::format(expiry - expiry % 1_000_000).into();
        }
        all.push(Item::new(id.clone(), id, body).listed_as(&token));
    }
    Ok(all)
}

/// The reason why a token is not copied to a destination that does not have its secret yet.
pub(crate) const NOT_A_UUID: &str =
    "its secret is not a UUID. Give its clients a new token, and delete this one at the source";

/// Reads the secret of a token. The inner error is the reason why the token cannot be copied.
pub(crate) fn secret(
    at: &End<'_>,
    token: &Item,
) -> Result<Result<String, &'static str>, ImportError> {
    if token.id.is_empty() {
        return Ok(Err(
            "Consul has not given this legacy token an accessor ID yet",
        ));
    }
    let path = format!("/v1/acl/token/{}", token.id);
    let secret = at.api.read::<Token>(&path)?.secret_id;
    if !secret.is_empty() && secret != HIDDEN {
        return Ok(Ok(secret));
    }

    let mut own_policies = at.token.iter().flat_map(|own| &own.policies);
    if own_policies.any(|link| link.id == GLOBAL_MANAGEMENT_ID) {
        Ok(Err("the source does not have its secret"))
    } else {
        Err(at.hidden(&path))
    }
}

/// Omits Causeway's own keys, and at the source those that are deleted when their lock holder's
/// session ends.
fn keys(at: &End<'_>) -> Result<Vec<Item>, ImportError> {
    let entries = at.list("/v1/kv/?recurse")?;
    let is_locked = |entry: &Value| !text(entry, "Session").is_empty();
    let mut deleting = BTreeSet::new();
    if at.is_source && entries.iter().any(is_locked) {
        let sessions = at.list("/v1/session/list")?;
        deleting.extend(
            sessions
                .iter()
                .filter(|session| session["Behavior"] == "delete")
                .map(|session| text(session, "ID")),
        );
    }

    let mut all = Vec::new();
    for entry in &entries {
        let key = text(entry, "Key");
        if is_reserved_key(&key)
            || key.starts_with(IMPORT_PREFIX)
            || deleting.contains(&text(entry, "Session"))
        {
            continue;
        }
        let protected = if !at.is_source && is_locked(entry) {
            Some("a session holds its lock at the destination")
        } else {
            None
        };
        all.push(Item {
            index: entry["ModifyIndex"].as_u64().unwrap_or_default(),
            protected,
            ..Item::new(key.clone(), key, pick(entry, &["Value", "Flags"]))
        });
    }
    Ok(all)
}

/// Omits queries that end with a session, and replicas, which belong to the primary datacenter.
fn queries(at: &End<'_>) -> Result<Vec<Item>, ImportError> {
    let mut all = Vec::new();
    for query in at.list("/v1/query")? {
        if !text(&query, "Session").is_empty() || !text(&query, "CopiedFrom").is_empty() {
            continue;
        }
        if query["Token"] == HIDDEN {
            return Err(at.hidden("/v1/query"));
        }

        let body = pick(&query, &["Name", "Token", "Template", "Service", "DNS"]);
        // The ID of an unnamed query differs between the ends, and its contents may include a
        // secret.
        let name = match text(&query, "Name") {
            name if name.is_empty() => format!(
                "unnamed {} {}",
                text(&query["Service"], "Service"),
                digest(&body)
            ),
            name => name,
        };
        all.push(Item::new(name, text(&query, "ID"), body).listed_as(&query));
    }
    Ok(all)
}

/// Kinds of config entries in Consul 1.8, ordered so that references exist.
const CONFIG_KINDS: [&str; 7] = [
    "proxy-defaults",
    "service-defaults",
    "service-resolver",
    "service-splitter",
    "service-router",
    "ingress-gateway",
    "terminating-gateway",
];

/// Kinds of config entries that Consul's servers write for themselves.
const INTERNAL_KINDS: [&str; 2] = ["bound-api-gateway", "product-usage"];

/// Fields of a config entry that the servers generate.
const GENERATED: [&str; 5] = [
    "CreateIndex",
    "ModifyIndex",
    "Hash",
    "Namespace",
    "Partition",
];

/// The config entries of one kind; none if the agent does not know the kind.
fn entries_of(at: &End<'_>, kind: &str) -> Result<Vec<Value>, ImportError> {
    let read = |kind: &str| at.list(&format!("/v1/config/{kind}"));
    let is_refused = |read: &Result<Vec<Value>, ImportError>| {
        matches!(
            read,
            Err(ImportError::Api(ApiError::Refused {
                code: 400 | 500,
                ..
            }))
        )
    };
    let first = read(kind);
    if !is_refused(&first) || CONFIG_KINDS.contains(&kind) {
        return first;
    }

    // Consul refuses an unknown kind with the status of any other failure. It is unknown if it is
    // refused before and after a known one is read.
    read(SERVICE_RESOLVER)?;
    let second = read(kind);
    if is_refused(&second) {
        Ok(Vec::new())
    } else {
        second
    }
}

/// All kinds of config entries that are copied, ordered so that references exist.
pub(super) fn config_kinds() -> impl Iterator<Item = &'static str> {
    let later = WITHOUT_EFFECT
        .iter()
        .filter(|kind| !CONFIG_KINDS.contains(kind) && !INTERNAL_KINDS.contains(kind));
    CONFIG_KINDS.into_iter().chain(later.copied())
}

fn config_entries(at: &End<'_>) -> Result<Vec<Item>, ImportError> {
    let mut all = Vec::new();
    for kind in config_kinds() {
        for listed in entries_of(at, kind)? {
            let mut entry = listed.clone();
            if let Some(fields) = entry.as_object_mut() {
                fields.retain(|name, _| !GENERATED.contains(&name.as_str()));
            }
            let name = format!("{kind}/{}", text(&entry, "Name"));
            all.push(Item::new(name.clone(), name, without_unset(&entry)).listed_as(&listed));
        }
    }
    Ok(all)
}

/// The check of every node with an agent, maintained by gossip.
const AGENT: &str = "serfHealth";

const SERVICE_FIELDS: [&str; 13] = [
    "Kind",
    "ID",
    "Service",
    "Tags",
    "Address",
    "TaggedAddresses",
    "Meta",
    "Port",
    "Ports",
    "SocketPath",
    "Weights",
    "EnableTagOverride",
    "Locality",
];

/// External nodes with their services and checks. The nodes of agents, and those that a gateway
/// registers, are protected.
fn nodes(at: &End<'_>) -> Result<Vec<Item>, ImportError> {
    let nodes = at.list("/v1/catalog/nodes")?;
    let mut checks: BTreeMap<String, Vec<Value>> = BTreeMap::new();
    for check in at.list("/v1/health/state/any")? {
        checks
            .entry(text(&check, "Node").to_lowercase())
            .or_default()
            .push(check);
    }

    let mut all = Vec::new();
    for node in &nodes {
        let name = text(node, "Node");
        let checks = checks.remove(&name.to_lowercase()).unwrap_or_default();
        if checks.iter().any(|check| check["CheckID"] == AGENT)
            || node["Meta"][SOURCE.0] == SOURCE.1
        {
            let protected =
                Some("an agent or a gateway maintains a node of that name at the destination");
            all.push(Item {
                protected,
                ..Item::new(name.clone(), name, json!({}))
            });
            continue;
        }

        let found = at
            .api
            .get(&format!("/v1/catalog/node/{}", escape(&name, false)))?;
        let services = found["Services"].as_object().into_iter().flatten();
        let fields = [
            "CheckID",
            "Name",
            "Status",
            "Notes",
            "Output",
            "ServiceID",
            "Definition",
        ];
        let body = json!({
            "Node": pick(node, &["ID", "Node", "Address", "TaggedAddresses", "Meta", "Locality"]),
            "Services": services.map(|(_, service)| pick(service, &SERVICE_FIELDS)).collect::<Vec<_>>(),
            "Checks": checks.iter().map(|check| pick(check, &fields)).collect::<Vec<_>>(),
        });
        all.push(Item::new(name.clone(), name, body));
    }
    Ok(all)
}
