//! Converts JSON of Consul's API to our messages.

use std::collections::BTreeMap;

use causeway_api::service_ports;
use causeway_proto::catalog::{self, Locality, ServiceAddress, Weights};
use causeway_proto::kv;
use serde::{Deserialize, Deserializer};

/// Treats `null` as absent.
fn nullable<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(from: D) -> Result<T, D::Error> {
    Option::deserialize(from).map(Option::unwrap_or_default)
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Address {
    address: String,
    port: i32,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct WeightsJson {
    passing: i32,
    warning: i32,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct LocalityJson {
    region: String,
    zone: String,
}

fn locality(of: Option<LocalityJson>) -> Option<Box<Locality>> {
    of.map(|LocalityJson { region, zone }| Box::new(Locality { region, zone }))
}

fn addresses(all: BTreeMap<String, Address>) -> BTreeMap<String, ServiceAddress> {
    all.into_iter().map(|(name, Address { address, port })| (name, ServiceAddress { address, port })).collect()
}

fn weights(of: Option<WeightsJson>) -> Option<Weights> {
    of.map(|WeightsJson { passing, warning }| Weights { passing, warning })
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Node {
    #[serde(rename = "ID")]
    id: String,
    node: String,
    address: String,
    #[serde(deserialize_with = "nullable")]
    tagged_addresses: BTreeMap<String, String>,
    #[serde(deserialize_with = "nullable")]
    meta: BTreeMap<String, String>,
    locality: Option<LocalityJson>,
    create_index: u64,
    modify_index: u64,
}

impl From<Node> for catalog::Node {
    fn from(n: Node) -> Self {
        Self {
            id: n.id,
            name: n.node,
            address: n.address,
            tagged_addresses: n.tagged_addresses.into_iter().collect(),
            meta: n.meta.into_iter().collect(),
            locality: locality(n.locality),
            create_index: n.create_index,
            modify_index: n.modify_index,
            modify_time_ms: 0,
        }
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ServicePort {
    name: String,
    port: i32,
    default: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Service {
    kind: String,
    #[serde(rename = "ID")]
    id: String,
    service: String,
    #[serde(deserialize_with = "nullable")]
    tags: Vec<String>,
    address: String,
    port: i32,
    #[serde(deserialize_with = "nullable")]
    ports: Vec<ServicePort>,
    #[serde(deserialize_with = "nullable")]
    tagged_addresses: BTreeMap<String, Address>,
    #[serde(deserialize_with = "nullable")]
    meta: BTreeMap<String, String>,
    weights: Option<WeightsJson>,
    enable_tag_override: bool,
    locality: Option<LocalityJson>,
    create_index: u64,
    modify_index: u64,
}

impl From<Service> for catalog::Service {
    fn from(s: Service) -> Self {
        let port = |p: ServicePort| catalog::ServicePort { name: p.name, port: p.port, default: p.default };
        let ports: Vec<_> = s.ports.into_iter().map(port).collect();
        Self {
            id: s.id,
            name: s.service,
            tags: s.tags,
            address: s.address,
            port: service_ports::default_port(s.port, &ports).unwrap_or(s.port),
            ports,
            tagged_addresses: addresses(s.tagged_addresses).into_iter().collect(),
            meta: s.meta.into_iter().collect(),
            weights: weights(s.weights),
            enable_tag_override: s.enable_tag_override,
            kind: s.kind,
            socket_path: String::new(),
            locality: locality(s.locality),
            create_index: s.create_index,
            modify_index: s.modify_index,
            modify_time_ms: 0,
        }
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Check {
    node: String,
    #[serde(rename = "CheckID")]
    check_id: String,
    name: String,
    status: String,
    notes: String,
    output: String,
    #[serde(rename = "ServiceID")]
    service_id: String,
    service_name: String,
    #[serde(deserialize_with = "nullable")]
    service_tags: Vec<String>,
    #[serde(rename = "Type")]
    kind: String,
    create_index: u64,
    modify_index: u64,
}

impl From<Check> for catalog::Check {
    fn from(c: Check) -> Self {
        Self {
            node: c.node,
            id: c.check_id,
            name: c.name,
            status: c.status,
            notes: c.notes,
            output: c.output,
            service_id: c.service_id,
            service_name: c.service_name,
            service_tags: c.service_tags,
            r#type: c.kind,
            // Only needed by the agent that runs the check.
            definition: None,
            create_index: c.create_index,
            modify_index: c.modify_index,
            modify_time_ms: 0,
            status_time_ms: 0,
        }
    }
}

/// An entry of `/v1/health/service`.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Instance {
    node: Node,
    service: Service,
    #[serde(deserialize_with = "nullable")]
    checks: Vec<Check>,
}

impl From<Instance> for catalog::ServiceHealth {
    fn from(i: Instance) -> Self {
        Self {
            node: Some(i.node.into()),
            service: Some(i.service.into()),
            checks: i.checks.into_iter().map(Into::into).collect(),
        }
    }
}

/// An entry of `/v1/catalog/service`, which combines node and service.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Row {
    #[serde(rename = "ID")]
    id: String,
    node: String,
    address: String,
    #[serde(deserialize_with = "nullable")]
    tagged_addresses: BTreeMap<String, String>,
    #[serde(deserialize_with = "nullable")]
    node_meta: BTreeMap<String, String>,
    service_kind: String,
    #[serde(rename = "ServiceID")]
    service_id: String,
    service_name: String,
    #[serde(deserialize_with = "nullable")]
    service_tags: Vec<String>,
    service_address: String,
    service_port: i32,
    #[serde(deserialize_with = "nullable")]
    service_ports: Vec<ServicePort>,
    #[serde(deserialize_with = "nullable")]
    service_tagged_addresses: BTreeMap<String, Address>,
    #[serde(deserialize_with = "nullable")]
    service_meta: BTreeMap<String, String>,
    service_weights: Option<WeightsJson>,
    service_enable_tag_override: bool,
    service_locality: Option<LocalityJson>,
    create_index: u64,
    modify_index: u64,
}

impl From<Row> for catalog::ServiceNode {
    fn from(r: Row) -> Self {
        let node = Node {
            id: r.id,
            node: r.node,
            address: r.address,
            tagged_addresses: r.tagged_addresses,
            meta: r.node_meta,
            ..Node::default()
        };
        let service = Service {
            kind: r.service_kind,
            id: r.service_id,
            service: r.service_name,
            tags: r.service_tags,
            address: r.service_address,
            port: r.service_port,
            ports: r.service_ports,
            tagged_addresses: r.service_tagged_addresses,
            meta: r.service_meta,
            weights: r.service_weights,
            enable_tag_override: r.service_enable_tag_override,
            locality: r.service_locality,
            create_index: r.create_index,
            modify_index: r.modify_index,
        };
        Self { node: Some(node.into()), service: Some(service.into()) }
    }
}

/// Response of `/v1/catalog/node`.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct NodeServices {
    pub(super) node: Option<Node>,
    #[serde(deserialize_with = "nullable")]
    pub(super) services: BTreeMap<String, Service>,
}

/// An entry of `/v1/internal/ui/nodes`.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Inventory {
    #[serde(flatten)]
    node: Node,
    #[serde(deserialize_with = "nullable")]
    services: Vec<Service>,
    #[serde(deserialize_with = "nullable")]
    checks: Vec<Check>,
}

impl From<Inventory> for catalog::NodeInventory {
    fn from(i: Inventory) -> Self {
        Self {
            node: Some(i.node.into()),
            services: i.services.into_iter().map(Into::into).collect(),
            checks: i.checks.into_iter().map(Into::into).collect(),
        }
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Entry {
    key: String,
    #[serde(deserialize_with = "nullable")]
    value: String,
    flags: u64,
    lock_index: u64,
    session: String,
    create_index: u64,
    modify_index: u64,
}

impl TryFrom<Entry> for kv::Entry {
    type Error = base64::DecodeError;

    fn try_from(e: Entry) -> Result<Self, Self::Error> {
        use base64::Engine as _;
        Ok(Self {
            value: base64::engine::general_purpose::STANDARD.decode(&e.value)?,
            key: e.key,
            flags: e.flags,
            lock_index: e.lock_index,
            session: e.session,
            create_index: e.create_index,
            modify_index: e.modify_index,
            modify_time_ms: 0,
        })
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Dns {
    #[serde(rename = "TTL")]
    pub(super) ttl: String,
}

/// Response of `/v1/query/…/execute`.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct QueryResult {
    pub(super) service: String,
    #[serde(deserialize_with = "nullable")]
    pub(super) nodes: Vec<Instance>,
    #[serde(rename = "DNS")]
    pub(super) dns: Dns,
    pub(super) datacenter: String,
    pub(super) failovers: i64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instance_as_consul_1_8_7_shows_it() {
        let text = r#"{
            "Node": {"ID": "adf4238a-882b-9ddc-4a9d-5b6758e4159e", "Node": "n1", "Address": "10.0.0.1", "Datacenter": "dc3",
                "TaggedAddresses": {"lan": "10.0.0.1", "wan": "10.0.0.1"}, "Meta": null, "CreateIndex": 5, "ModifyIndex": 6},
            "Service": {"ID": "web-1", "Service": "web", "Tags": null, "Address": "", "Meta": {"a": "b"}, "Port": 80,
                "Weights": {"Passing": 2, "Warning": 1}, "EnableTagOverride": false,
                "TaggedAddresses": {"wan": {"Address": "192.0.2.1", "Port": 81}},
                "Proxy": {"MeshGateway": {}, "Expose": {}}, "Connect": {}, "CreateIndex": 7, "ModifyIndex": 8},
            "Checks": [{"Node": "n1", "CheckID": "serfHealth", "Name": "Serf Health Status", "Status": "passing", "Notes": "",
                "Output": "Agent alive and reachable", "ServiceID": "", "ServiceName": "", "ServiceTags": [], "Type": "",
                "Definition": {}, "CreateIndex": 5, "ModifyIndex": 5}]
        }"#;
        let instance: catalog::ServiceHealth = serde_json::from_str::<Instance>(text).unwrap().into();
        let (node, service) = (instance.node.unwrap(), instance.service.unwrap());
        assert_eq!((node.name.as_str(), node.address.as_str(), node.modify_index), ("n1", "10.0.0.1", 6));
        assert_eq!((service.name.as_str(), service.port, service.modify_index), ("web", 80, 8));
        assert_eq!(service.weights, Some(Weights { passing: 2, warning: 1 }));
        assert_eq!(service.tagged_addresses["wan"], ServiceAddress { address: "192.0.2.1".into(), port: 81 });
        assert_eq!((instance.checks[0].id.as_str(), instance.checks[0].status.as_str()), ("serfHealth", "passing"));
    }
}
