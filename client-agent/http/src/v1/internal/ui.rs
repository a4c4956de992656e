//! `/v1/internal/ui/*` and other endpoints of Consul's web UI and tools: summaries of the catalog,
//! each from a single read.

use std::collections::{BTreeMap, BTreeSet};

use causeway_api::filter_fields;
use causeway_api::filter_fields::Shape;
use causeway_api::render::{CheckJson, Rendering, Seq, ServiceHealthJson, ServiceJson};
use causeway_proto::catalog::catalog_client::CatalogClient;
use causeway_proto::catalog::{
    Check, InventoryRequest, Node, NodeInventory, Service, ServiceCount, ServiceHealth,
};
use causeway_proto::meta::ResponseMeta;
use causeway_util::time::TimeText;
use serde::{Serialize, Serializer};

use crate::call::{Call, read};
use crate::message::failure::Failure;
use crate::message::params::Options;
use crate::message::reply::Reply;

/// The catalog at one moment.
struct Catalog {
    nodes: Vec<NodeInventory>,
    answer: ResponseMeta,
}

/// Reads all nodes, or the one with this name, with their services and checks.
async fn catalog(call: &Call<'_>, options: &mut Options, node: &str) -> Result<Catalog, Failure> {
    let request = InventoryRequest {
        node: node.to_owned(),
        counts: false,
        ..InventoryRequest::default()
    };
    let (reply, answer) = read!(call, options, CatalogClient<_>, inventory, request)?;
    // The store always sets it.
    let nodes = reply
        .nodes
        .into_iter()
        .filter(|node| node.node.is_some())
        .collect();
    Ok(Catalog { nodes, answer })
}

/// A node with its services and checks.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct UiNode<'a> {
    #[serde(rename = "ID")]
    id: &'a str,
    node: &'a str,
    address: &'a str,
    tagged_addresses: Option<&'a BTreeMap<String, String>>,
    meta: Option<&'a BTreeMap<String, String>>,
    services: Vec<ServiceJson<'a>>,
    checks: Vec<CheckJson<'a>>,
}

fn ui_node<'a>(all: &'a NodeInventory, rendering: Rendering<'a>) -> Option<UiNode<'a>> {
    let node = all.node.as_ref()?;
    Some(UiNode {
        id: &node.id,
        node: &node.name,
        address: &node.address,
        tagged_addresses: Some(&node.tagged_addresses).filter(|map| !map.is_empty()),
        meta: Some(&node.meta).filter(|map| !map.is_empty()),
        services: all
            .services
            .iter()
            .map(|service| ServiceJson {
                service,
                rendering,
                tags_null: true,
            })
            .collect(),
        checks: all
            .checks
            .iter()
            .map(|check| CheckJson {
                check,
                tags_null: true,
            })
            .collect(),
    })
}

const UI_NODE: Shape = Shape::Fields(&[
    ("ID", Shape::Text),
    ("Node", Shape::Text),
    ("Address", Shape::Text),
    ("TaggedAddresses", Shape::Map(&Shape::Text)),
    ("Meta", Shape::Map(&Shape::Text)),
    ("Services", Shape::List(&filter_fields::SERVICE)),
    ("Checks", Shape::List(&filter_fields::CHECK)),
]);

pub(crate) async fn nodes(call: &Call<'_>) -> Result<Reply, Failure> {
    let mut options = call.options()?;
    let catalog = catalog(call, &mut options, "").await?;
    let rendering = call.rendering(&options.meta);
    let entries = catalog
        .nodes
        .iter()
        .filter_map(|node| ui_node(node, rendering));
    Ok(call
        .list(entries, options.filter.as_ref(), &UI_NODE)?
        .meta(&catalog.answer))
}

pub(crate) async fn node(call: &Call<'_>) -> Result<Reply, Failure> {
    let mut options = call.options()?;
    let name = call.named("Missing node name")?;
    let catalog = catalog(call, &mut options, name).await?;
    let rendering = call.rendering(&options.meta);
    match catalog
        .nodes
        .first()
        .and_then(|node| ui_node(node, rendering))
    {
        Some(node) => Ok(call.json(&node)?.meta(&catalog.answer)),
        None => Ok(Reply::empty().status(http::StatusCode::NOT_FOUND)),
    }
}

/// A service with its checks counted by status.
#[derive(Debug, Default, Serialize, PartialEq)]
#[serde(rename_all = "PascalCase")]
struct Summary<'a> {
    #[serde(skip_serializing_if = "str::is_empty")]
    kind: &'a str,
    name: &'a str,
    #[serde(serialize_with = "null_if_none")]
    tags: BTreeSet<&'a str>,
    nodes: BTreeSet<&'a str>,
    instance_count: u32,
    checks_passing: u32,
    checks_warning: u32,
    checks_critical: u32,
    #[serde(serialize_with = "null_if_none")]
    external_sources: BTreeSet<&'a str>,
    gateway_config: Nothing,
    /// When the registration of an instance changed last.
    #[serde(skip_serializing_if = "Option::is_none")]
    modify_time: Option<Time>,
}

/// Unix milliseconds, serialized as a date.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Time(u64);

impl Time {
    /// `None`: 0, which is an unknown time.
    fn of(ms: u64) -> Option<Self> {
        (ms > 0).then_some(Self(ms))
    }
}

impl Serialize for Time {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        TimeText::from_unix_nanos(self.0.saturating_mul(1_000_000))
            .as_str()
            .serialize(s)
    }
}

impl<'a> Summary<'a> {
    /// From counts that the servers made.
    fn of(count: &'a ServiceCount) -> Self {
        let names = |names: &'a [String]| names.iter().map(String::as_str).collect();
        Self {
            kind: &count.kind,
            name: &count.name,
            tags: names(&count.tags),
            nodes: names(&count.nodes),
            instance_count: count.instances,
            checks_passing: count.passing,
            checks_warning: count.warning,
            checks_critical: count.critical,
            external_sources: names(&count.external_sources),
            gateway_config: Nothing {},
            modify_time: Time::of(count.modify_time_ms),
        }
    }
}

/// Serialized as `{}`.
#[derive(Debug, Default, Serialize, PartialEq)]
struct Nothing {}

fn null_if_none<S: Serializer>(values: &BTreeSet<&str>, s: S) -> Result<S::Ok, S::Error> {
    if values.is_empty() {
        s.serialize_none()
    } else {
        values.serialize(s)
    }
}

/// Selects instances, with their checks.
type InstanceFilter<'a> = dyn Fn(&Node, &Service, &[&Check]) -> Result<bool, Failure> + 'a;

/// As in Consul, each check of an instance counts, including those of its node.
fn summaries<'a>(
    catalog: &'a Catalog,
    selection: &InstanceFilter<'_>,
) -> Result<Vec<Summary<'a>>, Failure> {
    let mut all: BTreeMap<&str, Summary<'_>> = BTreeMap::new();
    for on in &catalog.nodes {
        let Some(node) = &on.node else { continue };
        for service in &on.services {
            let bears =
                |check: &&Check| check.service_id.is_empty() || check.service_id == service.id;
            let checks: Vec<&Check> = on.checks.iter().filter(bears).collect();
            if !selection(node, service, &checks)? {
                continue;
            }
            let summary = all.entry(&service.name).or_default();
            summary.name = &service.name;
            summary.kind = &service.kind;
            summary.instance_count += 1;
            summary.modify_time = summary.modify_time.max(Time::of(service.modify_time_ms));
            summary.nodes.insert(&node.name);
            summary.tags.extend(service.tags.iter().map(String::as_str));
            summary
                .external_sources
                .extend(service.meta.get("external-source").map(String::as_str));
            for check in checks {
                match check.status.as_str() {
                    "passing" => summary.checks_passing += 1,
                    "warning" => summary.checks_warning += 1,
                    _ => summary.checks_critical += 1,
                }
            }
        }
    }
    Ok(all.into_values().collect())
}

pub(crate) async fn services(call: &Call<'_>) -> Result<Reply, Failure> {
    if call.params.flag("brief")? {
        return super::tallies::list(call).await;
    }
    let mut options = call.options()?;
    if let Some(filter) = &options.filter {
        filter.check(&filter_fields::SERVICE_HEALTH)?;
    }
    // Filters need the instances. So do counts for a token that may not read all of them, which the
    // servers do not make.
    let request = InventoryRequest {
        node: String::new(),
        counts: options.filter.is_none(),
        ..InventoryRequest::default()
    };
    let (reply, answer) = read!(call, &mut options, CatalogClient<_>, inventory, request)?;
    if let Some(counts) = &reply.counts {
        return Ok(call
            .json(&Seq(counts.services.iter().map(Summary::of)))?
            .meta(&answer));
    }
    let catalog = Catalog {
        nodes: reply.nodes,
        answer,
    };
    let rendering = call.rendering(&options.meta);
    // As on `health/service`, a filter selects instances.
    let all = summaries(&catalog, &|node, service, checks| {
        let Some(filter) = &options.filter else {
            return Ok(true);
        };
        let checks = checks.iter().map(|check| (*check).clone()).collect();
        let entry = ServiceHealth {
            node: Some(node.clone()),
            service: Some(service.clone()),
            checks,
        };
        let shown = serde_json::to_value(ServiceHealthJson::new(&entry, rendering));
        Ok(filter.matches(&shown.map_err(|e| Failure::internal(e.to_string()))?))
    })?;
    Ok(call.json(&all)?.meta(&catalog.answer))
}

/// Numbers of items by status.
#[derive(Debug, Default, Serialize, PartialEq)]
#[serde(rename_all = "PascalCase")]
struct Health {
    total: usize,
    passing: usize,
    warning: usize,
    critical: usize,
}

impl Health {
    fn add<'a>(&mut self, statuses: impl Iterator<Item = &'a str>) {
        let worst = statuses
            .map(|s| {
                ["passing", "warning"]
                    .iter()
                    .position(|known| *known == s)
                    .unwrap_or(2)
            })
            .max();
        self.total += 1;
        match worst.unwrap_or(0) {
            0 => self.passing += 1,
            1 => self.warning += 1,
            _ => self.critical += 1,
        }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct NamedHealth<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    name: Option<&'a str>,
    #[serde(flatten)]
    health: Health,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Overview<'a> {
    nodes: [NamedHealth<'a>; 1],
    services: Vec<NamedHealth<'a>>,
    checks: Vec<NamedHealth<'a>>,
}

/// Counts nodes, instances by service, and checks by name, each by status. Newer than Consul 1.8.7.
fn counted(catalog: &Catalog) -> Overview<'_> {
    let mut nodes = Health::default();
    let mut services: BTreeMap<&str, Health> = BTreeMap::new();
    let mut checks: BTreeMap<&str, Health> = BTreeMap::new();
    for on in &catalog.nodes {
        let statuses = |service: &str| {
            let service = service.to_owned();
            on.checks
                .iter()
                .filter(move |check| check.service_id.is_empty() || check.service_id == service)
                .map(|check| check.status.as_str())
        };
        nodes.add(statuses(""));
        for service in &on.services {
            services
                .entry(&service.name)
                .or_default()
                .add(statuses(&service.id));
        }
        for check in &on.checks {
            checks
                .entry(&check.name)
                .or_default()
                .add(std::iter::once(check.status.as_str()));
        }
    }
    fn named(all: BTreeMap<&str, Health>) -> Vec<NamedHealth<'_>> {
        all.into_iter()
            .map(|(name, health)| NamedHealth {
                name: Some(name),
                health,
            })
            .collect()
    }
    Overview {
        nodes: [NamedHealth {
            name: None,
            health: nodes,
        }],
        services: named(services),
        checks: named(checks),
    }
}

pub(crate) async fn overview(call: &Call<'_>) -> Result<Reply, Failure> {
    let mut options = call.options()?;
    let catalog = catalog(call, &mut options, "").await?;
    Ok(call.json(&counted(&catalog))?.meta(&catalog.answer))
}

fn nothing_federated(call: &Call<'_>, empty: &impl Serialize) -> Result<Reply, Failure> {
    crate::message::params::token(&call.params, call.headers)?;
    let answer = ResponseMeta {
        index: 1,
        known_leader: true,
        ..ResponseMeta::default()
    };
    Ok(call.json(empty)?.meta(&answer))
}

/// Causeway has no mesh gateways. `federation list` and `/v1/federation/sites` show the
/// datacenters.
pub(crate) fn federation_states(call: &Call<'_>) -> Result<Reply, Failure> {
    nothing_federated(call, &Seq(std::iter::empty::<()>()))
}

pub(crate) fn mesh_gateways(call: &Call<'_>) -> Result<Reply, Failure> {
    nothing_federated(call, &Nothing {})
}

pub(crate) fn federation_state(call: &Call<'_>) -> Result<Reply, Failure> {
    call.named("Missing datacenter name")?;
    Ok(Reply::empty().status(http::StatusCode::NOT_FOUND))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(node: &str, service: &str, status: &str) -> Check {
        let node = node.into();
        let service_id = service.into();
        Check {
            node,
            service_id,
            name: "c".into(),
            status: status.into(),
            ..Check::default()
        }
    }

    #[test]
    fn services_are_summed_up() {
        let service = |id: &str, tag: &str| Service {
            id: id.into(),
            name: "web".into(),
            tags: vec![tag.into()],
            modify_time_ms: if id == "2" { 1_000 } else { 0 },
            ..Service::default()
        };
        let node = |name: &str| Node {
            name: name.into(),
            ..Node::default()
        };
        let on = |name: &str, services: &[Service], checks: &[Check]| NodeInventory {
            node: Some(node(name)),
            services: services.to_vec(),
            checks: checks.to_vec(),
        };
        let of_a = [check("a", "", "passing"), check("a", "1", "warning")];
        let nodes = vec![
            on("a", &[service("1", "x"), service("2", "y")], &of_a),
            on("b", &[service("1", "x")], &[check("b", "1", "critical")]),
        ];
        let catalog = Catalog {
            nodes,
            answer: ResponseMeta::default(),
        };
        let all = summaries(&catalog, &|_, _, _| Ok(true)).unwrap();
        assert_eq!(all.len(), 1);
        assert!(
            summaries(&catalog, &|node, _, _| Ok(node.name == "c"))
                .unwrap()
                .is_empty()
        );
        let web = &all[0];
        assert_eq!(
            (web.instance_count, web.nodes.len(), web.tags.len()),
            (3, 2, 2)
        );
        assert_eq!(
            (web.checks_passing, web.checks_warning, web.checks_critical),
            (2, 1, 1)
        );
        assert_eq!(
            serde_json::to_value(web).unwrap()["ModifyTime"],
            "1970-01-01T00:00:01Z"
        );
        let overview = counted(&catalog);
        assert_eq!(
            overview.nodes[0].health,
            Health {
                total: 2,
                passing: 2,
                warning: 0,
                critical: 0
            }
        );
        assert_eq!(
            overview.services[0].health,
            Health {
                total: 3,
                passing: 1,
                warning: 1,
                critical: 1
            }
        );
        let json = serde_json::to_value(&overview).unwrap();
        assert_eq!(json["Checks"][0]["Total"], 3);
    }
}
