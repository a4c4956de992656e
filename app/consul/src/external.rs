//! Registers services of other datacenters in Consul's catalog as external ones, so that its
//! clients find them there.
//!
//! Healthy instances are registered on separate nodes, marked by [`SOURCE`]; other entries are
//! never changed.

pub mod sync;

use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;

use causeway_proto::catalog::{self, ServiceHealth, Weights};
use causeway_proto::query::ServiceQuery;
use serde_json::{Value, json};

use super::health::matches_query;

/// Metadata of registered nodes, as `consul-k8s` and others mark theirs.
pub const SOURCE: (&str, &str) = ("external-source", "causeway");
/// Metadata key for the datacenter of a node.
const DATACENTER: &str = "causeway-datacenter";

/// A service of another datacenter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Remote {
    service: String,
    datacenter: String,
}

/// Error in the name of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("write it as DNS has it, without the domain: db.service.dc1")]
pub struct RemoteNameError;

impl FromStr for Remote {
    type Err = RemoteNameError;

    fn from_str(text: &str) -> Result<Self, RemoteNameError> {
        let (service, datacenter) = text.rsplit_once(".service.").ok_or(RemoteNameError)?;
        let datacenter =
            causeway_proto::name::datacenter(datacenter).map_err(|_| RemoteNameError)?;
        if service.is_empty() {
            Err(RemoteNameError)
        } else {
            Ok(Self {
                service: service.to_lowercase(),
                datacenter,
            })
        }
    }
}

/// An entry in Consul's catalog.
#[derive(Debug, Clone, PartialEq)]
struct Entry {
    datacenter: String,
    /// Address of the node.
    address: String,
    /// `None`: a node without services.
    service: Option<catalog::Service>,
}

/// Entries by node and service ID.
type Entries = BTreeMap<(String, String), Entry>;

/// The registered fields of a service.
fn registered_fields(service: &catalog::Service, address: &str, port: i32) -> catalog::Service {
    catalog::Service {
        id: service.id.clone(),
        name: service.name.clone(),
        tags: service.tags.clone(),
        address: address.to_owned(),
        port,
        meta: service.meta.clone(),
        // Consul's default.
        weights: Some(service.weights.unwrap_or(Weights {
            passing: 1,
            warning: 1,
        })),
        ..catalog::Service::default()
    }
}

/// The entry for an instance, with its addresses for other datacenters; `None`: it is unhealthy.
fn entry(datacenter: &str, instance: &ServiceHealth) -> Option<((String, String), Entry)> {
    let node = instance.node.as_ref()?;
    let service = instance.service.as_ref()?;
    if !matches_query(instance, &ServiceQuery::default()) {
        return None;
    }
    let address = node.tagged_addresses.get("wan").unwrap_or(&node.address);
    let (own, port) = match service.tagged_addresses.get("wan") {
        Some(wan) => (&wan.address, wan.port),
        None => (&service.address, service.port),
    };
    let key = (
        format!("causeway-{datacenter}-{}", node.name),
        service.id.clone(),
    );
    let service = Some(registered_fields(service, own, port));
    Some((
        key,
        Entry {
            datacenter: datacenter.to_owned(),
            address: address.clone(),
            service,
        },
    ))
}

/// Entries of a registered node and its services.
fn registered(node: &catalog::Node, services: &[catalog::Service]) -> Entries {
    let datacenter = node.meta.get(DATACENTER).cloned().unwrap_or_default();
    let entry = |service| Entry {
        datacenter: datacenter.clone(),
        address: node.address.clone(),
        service,
    };
    if services.is_empty() {
        return [((node.name.clone(), String::new()), entry(None))].into();
    }
    let one = |s: &catalog::Service| {
        (
            (node.name.clone(), s.id.clone()),
            entry(Some(registered_fields(s, &s.address, s.port))),
        )
    };
    services.iter().map(one).collect()
}

/// Requests (path and body) that bring the catalog to the wanted state.
fn changes(current: &Entries, desired: &Entries) -> Vec<(&'static str, Value)> {
    let nodes: BTreeSet<&str> = desired.keys().map(|(node, _)| node.as_str()).collect();
    let mut gone = BTreeSet::new();
    let mut changes = Vec::new();

    for (key, entry) in desired
        .iter()
        .filter(|(key, entry)| current.get(*key) != Some(*entry))
    {
        let Some(service) = &entry.service else {
            continue;
        };
        let weights = service.weights.unwrap_or_default();
        let body = json!({
            "Node": key.0, "Address": entry.address,
            "NodeMeta": {(SOURCE.0): SOURCE.1, (DATACENTER): entry.datacenter, "external-node": "true"},
            "Service": {
                "ID": service.id, "Service": service.name, "Tags": service.tags, "Address": service.address,
                "Port": service.port, "Meta": service.meta,
                "Weights": {"Passing": weights.passing, "Warning": weights.warning},
            },
        });
        changes.push(("/v1/catalog/register", body));
    }

    for (node, id) in current.keys().filter(|key| !desired.contains_key(*key)) {
        if !nodes.contains(node.as_str()) {
            // Removes the node with all its services.
            if gone.insert(node) {
                changes.push(("/v1/catalog/deregister", json!({"Node": node})));
            }
        } else if !id.is_empty() {
            changes.push((
                "/v1/catalog/deregister",
                json!({"Node": node, "ServiceID": id}),
            ));
        }
    }
    changes
}

#[cfg(test)]
mod tests {
    use causeway_proto::catalog::{Check, Node, Service, ServiceAddress};

    use super::*;

    fn instance(node: &str, id: &str, status: &str) -> ServiceHealth {
        let wan = ServiceAddress {
            address: "198.51.100.7".into(),
            port: 15432,
        };
        ServiceHealth {
            node: Some(Node {
                name: node.into(),
                address: "10.0.0.1".into(),
                ..Node::default()
            }),
            service: Some(Service {
                id: id.into(),
                name: "db".into(),
                port: 5432,
                tagged_addresses: [("wan".into(), wan)].into(),
                ..Service::default()
            }),
            checks: vec![Check {
                status: status.into(),
                ..Check::default()
            }],
        }
    }

    fn entries(instances: &[ServiceHealth]) -> Entries {
        instances
            .iter()
            .filter_map(|instance| entry("dc1", instance))
            .collect()
    }

    #[test]
    fn services_are_named_as_dns_names_them() {
        let remote = |service: &str| {
            Ok(Remote {
                service: service.into(),
                datacenter: "dc1".into(),
            })
        };
        assert_eq!("db.service.dc1".parse(), remote("db"));
        assert_eq!("A.b.service.DC1".parse(), remote("a.b"));
        for bad in [
            "db",
            "db.dc1",
            ".service.dc1",
            "db.service.",
            "db.service.dc1.consul",
        ] {
            assert_eq!(bad.parse::<Remote>(), Err(RemoteNameError), "{bad}");
        }
    }

    #[test]
    fn only_differences_are_written() {
        let both = entries(&[
            instance("a", "db-1", "passing"),
            instance("a", "db-2", "warning"),
        ]);
        let written = changes(&Entries::new(), &both);
        assert_eq!(written.len(), 2);
        let body = &written[0].1;
        assert_eq!(
            (
                &body["Node"],
                &body["Service"]["Address"],
                &body["Service"]["Port"]
            ),
            (
                &json!("causeway-dc1-a"),
                &json!("198.51.100.7"),
                &json!(15432)
            )
        );
        assert_eq!(changes(&both, &both), []);

        // As Consul returns it afterwards.
        let node = Node {
            name: "causeway-dc1-a".into(),
            address: "10.0.0.1".into(),
            meta: [(DATACENTER.to_owned(), "dc1".to_owned())].into(),
            ..Node::default()
        };
        let services: Vec<Service> = both
            .values()
            .filter_map(|entry| entry.service.clone())
            .map(|service| Service {
                create_index: 7,
                modify_index: 8,
                ..service
            })
            .collect();
        assert_eq!(registered(&node, &services), both);

        // An unhealthy instance, then no instances, then a node without services.
        let one = entries(&[
            instance("a", "db-1", "passing"),
            instance("a", "db-2", "critical"),
        ]);
        assert_eq!(
            changes(&both, &one),
            [(
                "/v1/catalog/deregister",
                json!({"Node": "causeway-dc1-a", "ServiceID": "db-2"})
            )]
        );
        let gone = [("/v1/catalog/deregister", json!({"Node": "causeway-dc1-a"}))];
        assert_eq!(changes(&both, &Entries::new()), gone);
        assert_eq!(changes(&registered(&node, &[]), &Entries::new()), gone);
    }
}
