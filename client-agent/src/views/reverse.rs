//! Reverse lookups, from address to name. They are rare, so they read the catalog instead of
//! keeping a view.

mod reader;

use std::collections::HashMap;
use std::net::IpAddr;

use causeway_proto::catalog::{Node, ServiceNode};
pub(super) use reader::{Catalog, Reverse};

/// Nodes and services with a given address.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Owners {
    /// Names of nodes.
    pub nodes: Vec<String>,
    /// Names of services; empty if a node has the address.
    pub services: Vec<String>,
}

impl Owners {
    /// Whether nothing has the address.
    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty() && self.services.is_empty()
    }
}

/// Names by address.
pub(super) type Index = HashMap<IpAddr, Vec<String>>;

/// Nodes by address.
pub(super) fn nodes(nodes: Vec<Node>) -> Index {
    let mut by_ip = Index::new();
    for node in nodes {
        if let Ok(ip) = node.address.parse() {
            by_ip.entry(ip).or_default().push(node.name);
        }
    }
    by_ip
}

/// Adds the instances of a service that have their own address.
pub(super) fn add(by_ip: &mut Index, instances: &[ServiceNode]) {
    for service in instances.iter().filter_map(|i| i.service.as_ref()) {
        if let Ok(ip) = service.address.parse() {
            let names = by_ip.entry(ip).or_default();
            if !names.contains(&service.name) {
                names.push(service.name.clone());
            }
        }
    }
}
