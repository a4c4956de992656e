//! Config entries as JSON with Consul's fields. A `service-resolver` is parsed; entries of the
//! service mesh are stored unchanged.

pub mod effect;
mod repeats;
pub mod routing;
pub mod steering;

use std::collections::BTreeMap;

use causeway_proto::config::{Entry, ServiceResolver};
use causeway_proto::kinds;
use serde::Serialize;
use serde_json::Value;

use self::routing::Routing;
use super::decode::{DecodeError, Fields};

const RESOLVER: &str = kinds::SERVICE_RESOLVER;
/// Refuses fields whose names are not in `names`.
fn known(f: &Fields<'_>, names: &[&str]) -> Result<(), DecodeError> {
    match f.unknown(names) {
        Some(key) => Err(DecodeError(format!(
            "1 error occurred:\n\t* invalid config key {key:?}\n\n"
        ))),
        None => f.once(names),
    }
}

/// Fields of a resolver that are stored as they were written.
const UNCHANGED_FIELDS: &[&str] = &[
    "Meta",
    "RequestTimeout",
    "LoadBalancer",
    "PrioritizeByLocality",
];

/// Parses a `service-resolver`.
fn resolver(f: &Fields<'_>) -> Result<Entry, DecodeError> {
    let own = ["ConnectTimeout", "Hysteresis", "OnlyPassing"];
    known(
        f,
        &[
            SEPARATE_FIELDS,
            &own,
            &kinds::ROUTING_FIELDS,
            UNCHANGED_FIELDS,
        ]
        .concat(),
    )?;

    repeats::refuse_lost_blocks(f)?;
    let name = f.text("Name")?;
    let mut routing = Routing::parse(f)?;
    routing.apply_meta(f)?;
    routing.validate(&name)?;
    routing::prioritizes_by_locality(f)?;
    let resolver = ServiceResolver {
        connect_timeout: f.text("ConnectTimeout")?,
        failover: routing.typed_failover(&name),
        hysteresis: f.text("Hysteresis")?,
        only_passing: f.flag("OnlyPassing")?,
    };

    let mut other = routing.into_stored();
    for field in UNCHANGED_FIELDS {
        other.extend(
            f.get(field)
                .map(|value| ((*field).to_owned(), value.clone())),
        );
    }
    if f.get("Meta").is_some_and(Value::is_array) {
        other.insert("Meta".to_owned(), repeats::meta(f).into());
    }
    Ok(Entry {
        kind: RESOLVER.to_owned(),
        name,
        resolver: Some(resolver),
        other: if other.is_empty() {
            String::new()
        } else {
            Value::Object(other).to_string()
        },
        ..Entry::default()
    })
}

/// Fields that are stored separately.
const SEPARATE_FIELDS: &[&str] = &["Kind", "Name", "CreateIndex", "ModifyIndex"];

/// An entry that is stored unchanged.
fn other(f: &Fields<'_>, value: &Value, kind: String) -> Result<Entry, DecodeError> {
    let Value::Object(all) = value else {
        return Err(DecodeError("a config entry is an object".to_owned()));
    };
    let head = |key: &str| {
        SEPARATE_FIELDS
            .iter()
            .any(|name| key.replace('_', "").eq_ignore_ascii_case(name))
    };
    let rest: serde_json::Map<_, _> = all
        .iter()
        .filter(|(key, _)| !head(key))
        .map(|(k, v)| (k.clone(), v.clone()))
        .collect();
    let name = match kind.as_str() {
        // These kinds have a single entry.
        "proxy-defaults" => "global".to_owned(),
        "mesh" => "mesh".to_owned(),
        _ => f.text("Name")?,
    };
    Ok(Entry {
        kind,
        name,
        other: Value::Object(rest).to_string(),
        ..Entry::default()
    })
}

/// Parses a config entry from JSON, or from HCL that was converted to JSON. Keys may have any case.
pub fn config_entry(value: &Value) -> Result<Entry, DecodeError> {
    let f = Fields::of(value, true)?;
    f.once(SEPARATE_FIELDS)?;
    let kind = f.text("Kind")?;
    if kind.is_empty() {
        return Err(DecodeError(
            "Payload does not contain a kind/Kind key at the top level".to_owned(),
        ));
    }
    if !kinds::is_known(&kind) {
        return Err(DecodeError(format!("invalid config entry kind: {kind}")));
    }
    if kind != RESOLVER {
        return other(&f, value, kind);
    }
    resolver(&f)
}

/// A `service-resolver` that has only fields that Causeway interprets.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct EntryJson<'a> {
    #[serde(skip_serializing_if = "str::is_empty")]
    connect_timeout: &'a str,
    kind: &'a str,
    name: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    failover: Option<BTreeMap<&'static str, FailoverJson<'a>>>,
    #[serde(skip_serializing_if = "str::is_empty")]
    hysteresis: &'a str,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    only_passing: bool,
    create_index: u64,
    modify_index: u64,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct FailoverJson<'a> {
    #[serde(skip_serializing_if = "<[String]>::is_empty")]
    datacenters: &'a [String],
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    nearest: bool,
}

/// A config entry as the API writes it.
#[derive(Serialize)]
#[serde(untagged)]
pub enum ConfigEntryJson<'a> {
    /// A resolver that has only fields that Causeway interprets.
    Resolver(EntryJson<'a>),
    /// An entry with fields that are returned as they were written.
    Other(Value),
}

/// Converts a config entry to the JSON of the API.
pub fn render(entry: &Entry) -> ConfigEntryJson<'_> {
    if entry.kind == RESOLVER {
        let resolver = render_resolver(entry);
        let Ok(rest) = serde_json::from_str::<serde_json::Map<_, _>>(&entry.other) else {
            return ConfigEntryJson::Resolver(resolver);
        };
        let mut all = serde_json::to_value(resolver).unwrap_or_default();
        if let Value::Object(all) = &mut all {
            all.extend(rest);
        }
        return ConfigEntryJson::Other(all);
    }
    let mut all = serde_json::Map::new();
    all.insert("Kind".to_owned(), entry.kind.as_str().into());
    all.insert("Name".to_owned(), entry.name.as_str().into());
    all.extend(serde_json::from_str::<serde_json::Map<_, _>>(&entry.other).unwrap_or_default());
    all.insert("CreateIndex".to_owned(), entry.create_index.into());
    all.insert("ModifyIndex".to_owned(), entry.modify_index.into());
    ConfigEntryJson::Other(Value::Object(all))
}

fn render_resolver(entry: &Entry) -> EntryJson<'_> {
    let resolver = entry.resolver.as_ref();
    let failover = resolver.and_then(|r| r.failover.as_ref());
    EntryJson {
        connect_timeout: resolver.map_or("", |r| &r.connect_timeout),
        kind: &entry.kind,
        name: &entry.name,
        failover: failover.map(|f| {
            BTreeMap::from([(
                "*",
                FailoverJson {
                    datacenters: &f.datacenters,
                    nearest: f.nearest,
                },
            )])
        }),
        hysteresis: resolver.map_or("", |r| &r.hysteresis),
        only_passing: resolver.is_some_and(|r| r.only_passing),
        create_index: entry.create_index,
        modify_index: entry.modify_index,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn there_and_back() {
        let value = json!({"Kind": RESOLVER, "Name": "web", "Failover": {"*": {"Datacenters": ["dc2", "dc3"]}},
            "Hysteresis": "5s", "OnlyPassing": true, "ConnectTimeout": "5s", "CreateIndex": 0, "ModifyIndex": 0});
        assert_eq!(
            serde_json::to_value(render(&config_entry(&value).unwrap())).unwrap(),
            value
        );
        let snake = json!({"kind": RESOLVER, "name": "web", "failover": {"*": [{"nearest": true}]}, "only_passing": true});
        let entry = config_entry(&snake).unwrap();
        let resolver = entry.resolver.unwrap();
        assert!(resolver.only_passing && resolver.failover.unwrap().nearest);
        let bare = json!({"Kind": RESOLVER, "Name": "web", "CreateIndex": 0, "ModifyIndex": 0});
        assert_eq!(
            serde_json::to_value(render(&config_entry(&bare).unwrap())).unwrap(),
            bare
        );
    }

    /// Current clients name datacenters or peers as targets, which are the same here.
    #[test]
    fn resolvers_of_later_consuls_come_back_as_they_were() {
        let value = json!({"Kind": RESOLVER, "Name": "web", "RequestTimeout": "10s", "LoadBalancer": {"Policy": "random"},
            "Failover": {"*": {"Targets": [{"Datacenter": "dc2"}, {"Peer": "dc3"}], "Policy": {"Mode": "sequential"}}},
            "Meta": {"owner": "tills"}, "CreateIndex": 0, "ModifyIndex": 0});
        let entry = config_entry(&value).unwrap();
        assert_eq!(serde_json::to_value(render(&entry)).unwrap(), value);
        assert_eq!(
            entry.resolver.unwrap().failover.unwrap().datacenters,
            ["dc2", "dc3"]
        );
    }

    #[test]
    fn routing_is_returned_with_consuls_names() {
        let written = json!({"kind": RESOLVER, "name": "web", "default_subset": "v1",
            "subsets": [{"v1": [{"filter": "Service.Meta.version == 1"}]}, {"v2": {"only_passing": true}}],
            "redirect": [{"datacenter": "dc2", "namespace": "default"}],
            "failover": {"v1": {"service_subset": "v2"}, "*": {"service": "sorry", "datacenters": ["dc3"]}}});
        let entry = config_entry(&written).unwrap();
        assert_eq!(
            serde_json::to_value(render(&entry)).unwrap(),
            json!({"Kind": RESOLVER, "Name": "web", "DefaultSubset": "v1",
                "Subsets": {"v1": {"Filter": "Service.Meta.version == 1"}, "v2": {"OnlyPassing": true}},
                "Redirect": {"Datacenter": "dc2"},
                "Failover": {"v1": {"ServiceSubset": "v2"}, "*": {"Service": "sorry", "Datacenters": ["dc3"]}},
                "CreateIndex": 0, "ModifyIndex": 0})
        );
        assert_eq!(
            entry.resolver.unwrap().failover,
            None,
            "an agent of release 0.2.0 would fail over to web in dc3"
        );
    }

    #[test]
    fn refused() {
        for (value, text) in [
            (json!({"Name": "web"}), "kind"),
            (
                json!({"Kind": "nope", "Name": "web"}),
                "invalid config entry kind: nope",
            ),
            (
                json!({"Kind": RESOLVER, "Name": "w", "Foo": 1}),
                "invalid config key \"Foo\"",
            ),
            (
                json!({"Kind": RESOLVER, "Name": "w", "DefaultSubset": "v1"}),
                "DefaultSubset \"v1\" is not a valid subset",
            ),
            (
                json!({"Kind": RESOLVER, "Name": "w", "Subsets": {"v1": {"Filter": "Service.Nope == 1"}}}),
                "Subset \"v1\" is invalid: its filter",
            ),
            (
                json!({"Kind": RESOLVER, "Name": "w", "Subsets": {"V.1": {}}}),
                "must be a DNS label",
            ),
            (
                json!({"Kind": RESOLVER, "Name": "w", "Redirect": {}}),
                "Redirect is empty",
            ),
            (
                json!({"Kind": RESOLVER, "Name": "w", "Redirect": {"Service": "x", "Namespace": "shop"}}),
                "no namespaces",
            ),
            (
                json!({"Kind": RESOLVER, "Name": "w", "Failover": {"v1": {}}}),
                "Bad Failover[\"v1\"]: not a valid subset",
            ),
            (
                json!({"Kind": RESOLVER, "Name": "w", "Failover": {"Datacenters": ["dc2"]}}),
                "the keys of Failover name subsets",
            ),
            (
                json!({"Kind": RESOLVER, "Name": "w", "Failover": {"*": {"ServiceSubset": "x"}}}),
                "ServiceSubset \"x\" is not a valid subset",
            ),
            (
                json!({"Kind": RESOLVER, "Name": "w", "Failover": []}),
                "Failover must be an object",
            ),
            (json!([]), "array"),
        ] {
            let error = config_entry(&value).unwrap_err().to_string();
            assert!(error.contains(text), "{error}");
        }
    }

    #[test]
    fn kinds_without_effect_are_kept_as_they_came() {
        let value = json!({"Kind": "service-defaults", "Name": "web", "Protocol": "http", "Expose": {"Paths": [1]}});
        let unchanged = serde_json::to_value(render(&config_entry(&value).unwrap())).unwrap();
        let mut expected = value;
        (expected["CreateIndex"], expected["ModifyIndex"]) = (0.into(), 0.into());
        assert_eq!(unchanged, expected);
        let again = config_entry(&unchanged).unwrap();
        assert_eq!(
            serde_json::to_value(render(&again)).unwrap(),
            expected,
            "what was read is written back the same"
        );
        assert_eq!(
            config_entry(&json!({"kind": "proxy-defaults", "config": {}}))
                .unwrap()
                .name,
            "global"
        );
    }
}
