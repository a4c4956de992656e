//! The fields of a `service-resolver` that choose instances: `Subsets`, `DefaultSubset`, `Redirect`
//! and `Failover`.
//!
//! They are stored as JSON among the entry's other fields, which servers of release 0.2.0 keep and
//! replicate unchanged. So they need no feature level. Only a failover to the same service in other
//! datacenters is stored in the typed field as well, where agents of that release find it.

use std::collections::BTreeMap;

use causeway_proto::config::{Entry, Failover};
use causeway_proto::name;
use causeway_util::filter::Filter;
use causeway_util::pattern::Budget;
use serde::Serialize;
use serde_json::Value;

use super::known;
use super::steering::{FromMeta, MinHealthy, parse_shares};
use crate::decode::{DecodeError, Fields};
use crate::filter_fields::SERVICE_HEALTH;

/// The key of the failover rule for all subsets that have none of their own.
pub const ANY_SUBSET: &str = "*";
/// Maximum length of a subset's filter, in bytes. Every connection carries it.
const MAX_FILTER_BYTES: usize = 1024;
/// Maximum number of subsets. The patterns in their filters share one [`Budget`].
const MAX_SUBSETS: usize = 64;
/// Maximum number of targets of one failover rule.
const MAX_TARGETS: usize = 64;
/// Maximum number of failover targets that agents follow for one lookup.
pub const MAX_FALLBACKS: usize = 8;

/// The routing of one entry. It serializes with Consul's names.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Routing {
    /// The subset for lookups that name none. If it is empty, they get all instances.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub default_subset: String,
    /// The subsets by name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub subsets: BTreeMap<String, Subset>,
    /// The target of all lookups.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub redirect: Option<Reference>,
    /// The failover rules, by subset or [`ANY_SUBSET`].
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub failover: BTreeMap<String, FailoverRule>,
    /// The parts of the lookups that datacenters get, by their names in lower case.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub shares: BTreeMap<String, u32>,
    /// Whether DNS returns failing instances if there is no healthy one.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub last_resort: bool,
    /// Whether the name stays in the list of services while only another target has instances.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub listed: bool,
    /// Whether agents prefer the instances in their own zone. The field is stored as it was
    /// written.
    #[serde(skip)]
    pub prioritizes_by_locality: bool,
}

/// A named part of a service's instances.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Subset {
    /// An expression as in `/v1/health/service`. If it is empty, all instances match.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub filter: String,
    /// Whether a warning excludes an instance.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub only_passing: bool,
}

/// A service, subset and datacenter. An empty field leaves that part of a lookup as it is.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Reference {
    /// The service.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub service: String,
    /// Its subset.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub service_subset: String,
    /// The datacenter.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub datacenter: String,
    /// The datacenter, as Consul's cluster peering names it.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub peer: String,
}

/// The targets that take over while a subset has no healthy instance.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct FailoverRule {
    /// The service and subset that are used in `datacenters`, and where a target names none.
    #[serde(flatten)]
    pub default: Reference,
    /// The datacenters, in order.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub datacenters: Vec<String>,
    /// Further targets, in order.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub targets: Vec<Reference>,
    /// Whether the round-trip time decides the order. Without a list, all datacenters count.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub nearest: bool,
    /// Below this, a target passes a part of its lookups on.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub min_healthy: Option<MinHealthy>,
    /// A setting for Consul's proxies, which is only stored.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub policy: Option<Value>,
}

/// The fields of a block, which HCL may represent as a list with one element.
fn block(value: &Value) -> Result<Fields<'_>, DecodeError> {
    match value {
        Value::Array(list) if list.len() == 1 => Fields::of(&list[0], true),
        value => Fields::of(value, true),
    }
}

const SUBSET_EXAMPLE: &str = r#"A subset is Subsets = { v1 = { Filter = "..." } }"#;
const FAILOVER_EXAMPLE: &str =
    r#"A failover of the whole service is Failover = { "*" = { Datacenters = [...] } }"#;

/// Parses a map of blocks, which HCL may represent as a list of maps.
fn blocks<T>(
    entry: &Fields<'_>,
    field: &str,
    example: &str,
    parse: impl Fn(&Fields<'_>) -> Result<T, DecodeError>,
) -> Result<BTreeMap<String, T>, DecodeError> {
    let maps = match entry.get(field) {
        None => &[],
        Some(Value::Array(list)) if !list.is_empty() => list.as_slice(),
        Some(value) => std::slice::from_ref(value),
    };

    let mut parsed = BTreeMap::new();
    for map in maps {
        let Value::Object(map) = map else {
            return Err(DecodeError(format!(
                "{field} must be an object whose keys name subsets"
            )));
        };
        for (key, value) in map {
            let first = value.get(0).unwrap_or(value);
            if !first.is_object() {
                return Err(DecodeError(format!(
                    "the keys of {field} name subsets, so {key:?} must be an object. {example}"
                )));
            }
            parsed.insert(key.clone(), parse(&block(value)?)?);
        }
    }
    Ok(parsed)
}

/// Parses the field `PrioritizeByLocality`.
pub(super) fn prioritizes_by_locality(entry: &Fields<'_>) -> Result<bool, DecodeError> {
    let Some(value) = entry.get("PrioritizeByLocality") else {
        return Ok(false);
    };
    let fields = block(value)?;
    known(&fields, &["Mode"])?;
    match fields.text("Mode")?.as_str() {
        "" | "none" => Ok(false),
        "failover" => Ok(true),
        mode => Err(DecodeError(format!(
            "PrioritizeByLocality.Mode must be \"failover\" or \"none\", not {mode:?}"
        ))),
    }
}

impl Subset {
    fn parse(fields: &Fields<'_>) -> Result<Self, DecodeError> {
        known(fields, &["Filter", "OnlyPassing"])?;
        Ok(Self {
            filter: fields.text("Filter")?,
            only_passing: fields.flag("OnlyPassing")?,
        })
    }

    fn validate(&self, name: &str, budget: &mut Budget) -> Result<(), DecodeError> {
        let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
        let is_label = (1..=63).contains(&name.len()) && name.trim_matches('-') == name;
        let problem = if !is_label || !name.chars().all(is_allowed) {
            "its name must be a DNS label of lower-case letters, digits and hyphens".to_owned()
        } else if self.filter.len() > MAX_FILTER_BYTES {
            format!("its filter is longer than {MAX_FILTER_BYTES} bytes")
        } else if self.filter.is_empty() {
            return Ok(());
        } else {
            match Filter::parse_within(&self.filter, budget)
                .and_then(|filter| filter.check(&SERVICE_HEALTH))
            {
                Ok(()) => return Ok(()),
                Err(error) => format!("its filter is not valid: {error}"),
            }
        };
        Err(DecodeError(format!(
            "Subset {name:?} is invalid: {problem}"
        )))
    }
}

impl Reference {
    /// `others`: the further fields that the block may have.
    fn parse(fields: &Fields<'_>, others: &[&str]) -> Result<Self, DecodeError> {
        known(
            fields,
            &[
                &["Service", "ServiceSubset", "Namespace", "Partition"],
                others,
            ]
            .concat(),
        )?;
        for field in ["Namespace", "Partition"] {
            if !matches!(fields.text(field)?.as_str(), "" | "default") {
                return Err(DecodeError(format!(
                    "{field} must be \"default\": Causeway has no namespaces or partitions"
                )));
            }
        }
        Ok(Self {
            service: fields.text("Service")?,
            service_subset: fields.text("ServiceSubset")?,
            datacenter: fields.text("Datacenter")?,
            peer: fields.text("Peer")?,
        })
    }

    fn parse_target(value: &Value) -> Result<Self, DecodeError> {
        Self::parse(&block(value)?, &["Datacenter", "Peer"])
    }

    /// The datacenter under either of its names, or an empty text.
    pub fn place(&self) -> &str {
        if self.datacenter.is_empty() {
            &self.peer
        } else {
            &self.datacenter
        }
    }

    /// Whether it names another service than this one.
    pub fn leaves(&self, service: &str) -> bool {
        !self.service.is_empty() && !self.service.eq_ignore_ascii_case(service)
    }
}

impl FailoverRule {
    fn parse(fields: &Fields<'_>) -> Result<Self, DecodeError> {
        let targets = fields.list("Targets")?.iter().map(Reference::parse_target);
        Ok(Self {
            default: Reference::parse(
                fields,
                &["Datacenters", "Nearest", "Targets", "MinHealthy", "Policy"],
            )?,
            datacenters: fields.texts("Datacenters")?,
            targets: targets.collect::<Result<_, _>>()?,
            nearest: fields.flag("Nearest")?,
            min_healthy: fields
                .get("MinHealthy")
                .map(MinHealthy::parse)
                .transpose()?,
            policy: fields.get("Policy").cloned(),
        })
    }

    /// The listed targets, in order. It is empty if the rule lists neither datacenters nor targets.
    pub fn listed(&self) -> Vec<Reference> {
        let in_datacenter = |name: &String| Reference {
            datacenter: name.clone(),
            ..self.default.clone()
        };
        let completed = |target: &Reference| match (&*target.service, &*target.service_subset) {
            ("", "") => in_datacenter(&target.place().to_owned()),
            ("", _) => Reference {
                service: self.default.service.clone(),
                ..target.clone()
            },
            _ => target.clone(),
        };
        let datacenters = self.datacenters.iter().map(in_datacenter);
        datacenters
            .chain(self.targets.iter().map(completed))
            .collect()
    }
}

impl Routing {
    /// Reads the fields of an entry, with names in any case.
    pub(super) fn parse(entry: &Fields<'_>) -> Result<Self, DecodeError> {
        Ok(Self {
            default_subset: entry.text("DefaultSubset")?,
            subsets: blocks(entry, "Subsets", SUBSET_EXAMPLE, Subset::parse)?,
            redirect: entry
                .get("Redirect")
                .map(Reference::parse_target)
                .transpose()?,
            failover: blocks(entry, "Failover", FAILOVER_EXAMPLE, FailoverRule::parse)?,
            shares: parse_shares(entry)?,
            last_resort: entry.flag("LastResort")?,
            listed: entry.flag("Listed")?,
            // Release 0.2.0 stored any value.
            prioritizes_by_locality: prioritizes_by_locality(entry).unwrap_or(false),
        })
    }

    /// Applies the keys of `Meta` that stand for fields. They win over the fields, which a client
    /// may have read from the previous version of the entry.
    pub(super) fn apply_meta(&mut self, entry: &Fields<'_>) -> Result<(), DecodeError> {
        let meta = FromMeta::parse(entry)?;
        if meta.min_healthy.is_some() && self.failover.is_empty() {
            return Err(DecodeError(
                "Meta: causeway-min-healthy needs a Failover".to_owned(),
            ));
        }
        for rule in self.failover.values_mut() {
            rule.min_healthy = meta.min_healthy.or(rule.min_healthy);
        }
        if let Some(shares) = meta.shares {
            self.shares = shares;
        }
        self.last_resort = meta.last_resort.unwrap_or(self.last_resort);
        self.listed = meta.listed.unwrap_or(self.listed);
        Ok(())
    }

    /// The routing of a stored entry. It fails for one that a later release wrote with new fields.
    pub fn of(entry: &Entry) -> Result<Self, DecodeError> {
        let mut routing = match entry.other.as_str() {
            "" => Self::default(),
            other => Self::parse(&Fields::of(&crate::decode::parse(other.as_bytes())?, true)?)?,
        };
        let typed = entry
            .resolver
            .as_ref()
            .and_then(|resolver| resolver.failover.clone());
        if let Some(Failover {
            datacenters,
            nearest,
        }) = typed
            && routing.failover.is_empty()
        {
            let rule = FailoverRule {
                datacenters,
                nearest,
                ..FailoverRule::default()
            };
            routing.failover.insert(ANY_SUBSET.to_owned(), rule);
        }
        Ok(routing)
    }

    /// Checks everything that does not depend on other entries. `service`: the entry's name.
    pub(super) fn validate(&self, service: &str) -> Result<(), DecodeError> {
        let refuse = |text: String| Err(DecodeError(text));
        if self.subsets.len() > MAX_SUBSETS {
            return refuse(format!("Subsets has more than {MAX_SUBSETS} entries"));
        }
        let mut budget = Budget::default();
        for (name, subset) in &self.subsets {
            subset.validate(name, &mut budget)?;
        }
        if !self.has_subset(&self.default_subset) {
            return refuse(format!(
                "DefaultSubset {:?} is not a valid subset",
                self.default_subset
            ));
        }

        if let Some(redirect) = &self.redirect {
            if *redirect == Reference::default() {
                return refuse("Redirect is empty".to_owned());
            }
            self.validate_reference("Redirect", redirect, service)?;
        }

        for (subset, rule) in &self.failover {
            let field = format!("Bad Failover[{subset:?}]");
            if subset != ANY_SUBSET && !self.subsets.contains_key(subset) {
                return refuse(format!(
                    "{field}: not a valid subset; \"*\" stands for the whole service"
                ));
            }
            // The servers check the typed form, with their own texts.
            if subset == ANY_SUBSET && self.typed_failover(service).is_some() {
                continue;
            }

            let listed = rule.listed();
            if listed.is_empty() && !rule.nearest && rule.default == Reference::default() {
                return refuse(format!(
                    "{field} one of Service, ServiceSubset, Targets, Datacenters or Nearest is required"
                ));
            }
            if listed.len() > MAX_TARGETS {
                return refuse(format!("{field} has more than {MAX_TARGETS} targets"));
            }
            for target in listed.iter().chain([&rule.default]) {
                self.validate_reference(&field, target, service)?;
            }
        }
        Ok(())
    }

    /// The redirect, and all targets of the failover rules.
    pub fn targets(&self) -> impl Iterator<Item = Reference> {
        let of_rule = |rule: &FailoverRule| rule.listed().into_iter().chain([rule.default.clone()]);
        let failovers = self.failover.values().flat_map(of_rule);
        failovers.chain(self.redirect.clone())
    }

    fn has_subset(&self, name: &str) -> bool {
        name.is_empty() || self.subsets.contains_key(name)
    }

    fn validate_reference(
        &self,
        field: &str,
        to: &Reference,
        service: &str,
    ) -> Result<(), DecodeError> {
        if !to.leaves(service) && !self.has_subset(&to.service_subset) {
            return Err(DecodeError(format!(
                "{field}.ServiceSubset {:?} is not a valid subset of {service:?}",
                to.service_subset
            )));
        }
        if !to.datacenter.is_empty() && !to.peer.is_empty() {
            return Err(DecodeError(format!(
                "{field} names a Datacenter and a Peer; keep one"
            )));
        }
        match to.place() {
            "" => Ok(()),
            place => name::own_datacenter(place)
                .map(drop)
                .map_err(|error| DecodeError(format!("{field}.Datacenter: {error}"))),
        }
    }

    /// The failover for all subsets, if it only leads to the same service in other datacenters.
    pub(super) fn typed_failover(&self, service: &str) -> Option<Failover> {
        let rule = self.failover.get(ANY_SUBSET)?;
        let listed = rule.listed();
        let is_same = |to: &Reference| !to.leaves(service) && to.service_subset.is_empty();
        let is_elsewhere = |to: &Reference| is_same(to) && !to.place().is_empty();
        let is_plain = is_same(&rule.default)
            && (rule.targets.is_empty() && rule.default == Reference::default()
                || !listed.is_empty() && listed.iter().all(is_elsewhere));
        if !is_plain {
            return None;
        }
        Some(Failover {
            datacenters: listed.iter().map(|to| to.place().to_owned()).collect(),
            nearest: rule.nearest,
        })
    }

    /// The fields that the typed form cannot hold, as JSON.
    pub(super) fn into_stored(mut self) -> serde_json::Map<String, Value> {
        let is_typed = |(subset, rule): (&String, &FailoverRule)| {
            subset == ANY_SUBSET
                && rule.default == Reference::default()
                && rule.targets.is_empty()
                && rule.min_healthy.is_none()
                && rule.policy.is_none()
        };
        if self.failover.iter().all(is_typed) {
            self.failover.clear();
        }
        match serde_json::to_value(self) {
            Ok(Value::Object(fields)) => fields,
            _ => serde_json::Map::new(),
        }
    }
}
