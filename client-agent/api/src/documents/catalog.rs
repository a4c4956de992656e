//! Documents of the catalog, health and prepared queries, and their conversion to messages.
//! [`crate::render`] writes most of them.

use std::collections::BTreeMap;

use causeway_proto::catalog;
pub use causeway_proto::catalog::{Locality, ServiceAddress, ServicePort, Weights};
use serde::Deserialize;

use super::nullable;
use crate::service_ports;

/// A node: an entry of `/v1/catalog/nodes`.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Node {
    /// The node ID; empty for an external node without one.
    #[serde(rename = "ID")]
    pub id: String,
    /// The name of the node.
    pub node: String,
    /// The address.
    pub address: String,
    /// The name of the datacenter.
    pub datacenter: String,
    /// Further addresses by name, such as `lan` and `wan`.
    #[serde(deserialize_with = "nullable")]
    pub tagged_addresses: BTreeMap<String, String>,
    /// The metadata.
    #[serde(deserialize_with = "nullable")]
    pub meta: BTreeMap<String, String>,
    /// The region and zone, if they are known.
    pub locality: Option<Locality>,
    /// The Raft index at which it was created.
    pub create_index: u64,
    /// The Raft index of its last change.
    pub modify_index: u64,
    /// The time of its last change in RFC 3339; empty if it is unknown, as it always is in Consul.
    pub modify_time: String,
}

/// An instance of a service.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Service {
    /// The kind; empty for a plain service.
    pub kind: String,
    /// The ID, which is unique on its node.
    #[serde(rename = "ID")]
    pub id: String,
    /// The name of the service.
    pub service: String,
    /// The tags.
    #[serde(deserialize_with = "nullable")]
    pub tags: Vec<String>,
    /// The address; empty means that of the node.
    pub address: String,
    /// The port.
    pub port: i32,
    /// The named ports of a service that has several.
    #[serde(deserialize_with = "nullable")]
    pub ports: Vec<ServicePort>,
    /// Further addresses by name, such as `lan` and `wan`.
    #[serde(deserialize_with = "nullable")]
    pub tagged_addresses: BTreeMap<String, ServiceAddress>,
    /// The metadata.
    #[serde(deserialize_with = "nullable")]
    pub meta: BTreeMap<String, String>,
    /// The weights in DNS responses.
    pub weights: Option<Weights>,
    /// Whether others than its agent may change the tags.
    pub enable_tag_override: bool,
    /// The region and zone, if they are known.
    pub locality: Option<Locality>,
    /// The Raft index at which it was created.
    pub create_index: u64,
    /// The Raft index of its last change.
    pub modify_index: u64,
    /// The time of its last change in RFC 3339; empty if it is unknown, as it always is in Consul.
    pub modify_time: String,
}

/// A health check in the catalog or of an agent.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Check {
    /// The name of the node.
    pub node: String,
    /// The ID, which is unique on its node.
    #[serde(rename = "CheckID")]
    pub check_id: String,
    /// The name.
    pub name: String,
    /// `passing`, `warning` or `critical`.
    pub status: String,
    /// Notes for people, such as the reason for maintenance.
    pub notes: String,
    /// The output of its last run.
    pub output: String,
    /// The ID of the service instance; empty if it concerns the node.
    #[serde(rename = "ServiceID")]
    pub service_id: String,
    /// The name of the service; empty if it concerns the node.
    pub service_name: String,
    /// The tags of the service instance.
    #[serde(deserialize_with = "nullable")]
    pub service_tags: Vec<String>,
    /// What the check does, such as `http` or `ttl`.
    #[serde(rename = "Type")]
    pub kind: String,
    /// The Raft index at which it was created.
    pub create_index: u64,
    /// The Raft index of its last change.
    pub modify_index: u64,
}

/// An entry of `/v1/health/service`.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceHealth {
    /// The node of the instance.
    #[serde(deserialize_with = "nullable")]
    pub node: Node,
    /// The instance.
    #[serde(deserialize_with = "nullable")]
    pub service: Service,
    /// The checks of the instance and of its node.
    #[serde(deserialize_with = "nullable")]
    pub checks: Vec<Check>,
}

/// An entry of `/v1/catalog/service`, which combines the fields of a node and a service.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceNode {
    /// The node ID.
    #[serde(rename = "ID")]
    pub id: String,
    /// The name of the node.
    pub node: String,
    /// The address of the node.
    pub address: String,
    /// The name of the datacenter.
    pub datacenter: String,
    /// Further addresses of the node.
    #[serde(deserialize_with = "nullable")]
    pub tagged_addresses: BTreeMap<String, String>,
    /// The metadata of the node.
    #[serde(deserialize_with = "nullable")]
    pub node_meta: BTreeMap<String, String>,
    /// [`Service::kind`].
    pub service_kind: String,
    /// [`Service::id`].
    #[serde(rename = "ServiceID")]
    pub service_id: String,
    /// [`Service::service`].
    pub service_name: String,
    /// [`Service::tags`].
    #[serde(deserialize_with = "nullable")]
    pub service_tags: Vec<String>,
    /// [`Service::address`].
    pub service_address: String,
    /// [`Service::port`].
    pub service_port: i32,
    /// [`Service::ports`].
    #[serde(deserialize_with = "nullable")]
    pub service_ports: Vec<ServicePort>,
    /// [`Service::tagged_addresses`].
    #[serde(deserialize_with = "nullable")]
    pub service_tagged_addresses: BTreeMap<String, ServiceAddress>,
    /// [`Service::meta`].
    #[serde(deserialize_with = "nullable")]
    pub service_meta: BTreeMap<String, String>,
    /// [`Service::weights`].
    pub service_weights: Option<Weights>,
    /// [`Service::enable_tag_override`].
    pub service_enable_tag_override: bool,
    /// [`Service::locality`].
    pub service_locality: Option<Locality>,
    /// The Raft index at which it was created.
    pub create_index: u64,
    /// The Raft index of its last change.
    pub modify_index: u64,
    /// The time of its last change in RFC 3339; empty if it is unknown, as it always is in Consul.
    pub modify_time: String,
}

/// The response of `/v1/catalog/node`.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeServices {
    /// The node, if it exists.
    pub node: Option<Node>,
    /// Its service instances by ID.
    #[serde(deserialize_with = "nullable")]
    pub services: BTreeMap<String, Service>,
}

/// An entry of `/v1/internal/ui/nodes`.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeInventory {
    /// The node.
    #[serde(flatten)]
    pub node: Node,
    /// Its service instances.
    #[serde(deserialize_with = "nullable")]
    pub services: Vec<Service>,
    /// Its checks.
    #[serde(deserialize_with = "nullable")]
    pub checks: Vec<Check>,
}

/// The response of `/v1/query/…/execute`.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct QueryResult {
    /// The name of the service.
    pub service: String,
    /// The matching instances.
    #[serde(deserialize_with = "nullable")]
    pub nodes: Vec<ServiceHealth>,
    /// The DNS settings of the query.
    #[serde(rename = "DNS", deserialize_with = "nullable")]
    pub dns: QueryDns,
    /// The datacenter that the instances are in.
    pub datacenter: String,
    /// The number of other datacenters that were queried.
    pub failovers: i64,
}

/// The DNS settings of a prepared query.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct QueryDns {
    /// The TTL of records as a duration; empty means the default.
    #[serde(rename = "TTL")]
    pub ttl: String,
}

/// An entry of `/v1/health/services`, which Consul does not have.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceSummary {
    /// The name of the service.
    pub name: String,
    /// The time of the last change of its registrations in RFC 3339; empty if it is unknown.
    pub modify_time: String,
}

/// An entry of `/v1/health/services?brief`.
#[derive(Debug, Clone, Default, PartialEq, serde::Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ServiceTally {
    /// The name of the service.
    pub name: String,
    /// The number of instances whose checks all pass.
    pub passing: u32,
    /// The number of instances whose worst check has a warning.
    pub warning: u32,
    /// The number of the other instances.
    pub critical: u32,
    /// Whether a healthy instance sets `causeway-stay-local`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stays_local: bool,
    /// The value of `causeway-peers`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub peers: String,
}

/// An entry of `/v1/exported-services` or `/v1/imported-services`.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PeerService {
    /// The name of the service.
    pub service: String,
}

/// The name of a config entry. Its other fields depend on its kind.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ConfigEntryName {
    /// The name.
    pub name: String,
}

impl From<Node> for catalog::Node {
    fn from(node: Node) -> Self {
        Self {
            id: node.id,
            name: node.node,
            address: node.address,
            tagged_addresses: node.tagged_addresses,
            meta: node.meta,
            locality: node.locality.map(Box::new),
            create_index: node.create_index,
            modify_index: node.modify_index,
            modify_time_ms: 0,
        }
    }
}

impl From<Service> for catalog::Service {
    fn from(service: Service) -> Self {
        let ports = service.ports;
        Self {
            id: service.id,
            name: service.service,
            tags: service.tags,
            address: service.address,
            port: service_ports::default_port(service.port, &ports).unwrap_or(service.port),
            ports,
            tagged_addresses: service.tagged_addresses,
            meta: service.meta,
            weights: service.weights,
            enable_tag_override: service.enable_tag_override,
            kind: service.kind,
            socket_path: String::new(),
            locality: service.locality.map(Box::new),
            create_index: service.create_index,
            modify_index: service.modify_index,
            modify_time_ms: 0,
        }
    }
}

impl From<Check> for catalog::Check {
    fn from(check: Check) -> Self {
        Self {
            node: check.node,
            id: check.check_id,
            name: check.name,
            status: check.status,
            notes: check.notes,
            output: check.output,
            service_id: check.service_id,
            service_name: check.service_name,
            service_tags: check.service_tags,
            r#type: check.kind,
            // Only needed by the agent that runs the check.
            definition: None,
            create_index: check.create_index,
            modify_index: check.modify_index,
            modify_time_ms: 0,
            status_time_ms: 0,
        }
    }
}

impl From<ServiceHealth> for catalog::ServiceHealth {
    fn from(entry: ServiceHealth) -> Self {
        Self {
            node: Some(entry.node.into()),
            service: Some(entry.service.into()),
            checks: entry.checks.into_iter().map(Into::into).collect(),
        }
    }
}

impl From<ServiceNode> for catalog::ServiceNode {
    fn from(entry: ServiceNode) -> Self {
        let node = Node {
            id: entry.id,
            node: entry.node,
            address: entry.address,
            tagged_addresses: entry.tagged_addresses,
            meta: entry.node_meta,
            ..Node::default()
        };

        let service = Service {
            kind: entry.service_kind,
            id: entry.service_id,
            service: entry.service_name,
            tags: entry.service_tags,
            address: entry.service_address,
            port: entry.service_port,
            ports: entry.service_ports,
            tagged_addresses: entry.service_tagged_addresses,
            meta: entry.service_meta,
            weights: entry.service_weights,
            enable_tag_override: entry.service_enable_tag_override,
            locality: entry.service_locality,
            create_index: entry.create_index,
            modify_index: entry.modify_index,
            modify_time: entry.modify_time,
        };

        Self {
            node: Some(node.into()),
            service: Some(service.into()),
        }
    }
}

impl From<NodeInventory> for catalog::NodeInventory {
    fn from(entry: NodeInventory) -> Self {
        Self {
            node: Some(entry.node.into()),
            services: entry.services.into_iter().map(Into::into).collect(),
            checks: entry.checks.into_iter().map(Into::into).collect(),
        }
    }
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
        let instance: catalog::ServiceHealth =
            serde_json::from_str::<ServiceHealth>(text).unwrap().into();
        let node = instance.node.unwrap();
        let service = instance.service.unwrap();
        assert_eq!(
            (node.name.as_str(), node.address.as_str(), node.modify_index),
            ("n1", "10.0.0.1", 6)
        );
        assert_eq!(
            (service.name.as_str(), service.port, service.modify_index),
            ("web", 80, 8)
        );
        assert_eq!(
            service.weights,
            Some(catalog::Weights {
                passing: 2,
                warning: 1
            })
        );
        assert_eq!(
            service.tagged_addresses["wan"],
            catalog::ServiceAddress {
                address: "192.0.2.1".into(),
                port: 81
            }
        );
        assert_eq!(
            (
                instance.checks[0].id.as_str(),
                instance.checks[0].status.as_str()
            ),
            ("serfHealth", "passing")
        );
    }
}
