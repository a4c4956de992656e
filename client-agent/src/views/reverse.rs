//! Reverse lookups, from address to name. They are rare, so they read the catalog instead of
//! keeping a view.

mod reader;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::net::IpAddr;

use causeway_proto::catalog::{Check, Node, ServiceNode};
pub(super) use reader::{Catalog, Reverse};

/// Nodes and services with a given address. Failed ones are left out if a live one has it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Owners {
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

/// A node or an instance that has an address.
#[derive(Debug)]
pub(super) struct Holder {
    /// The name of the node or of the service.
    name: String,
    node: String,
    /// The ID of the instance; empty for a node.
    instance: String,
}

/// Holders by address.
pub(super) type Index = HashMap<IpAddr, Vec<Holder>>;

/// Failed nodes and instances, by node. The empty ID stands for the node itself.
#[derive(Debug, Default)]
pub(super) struct Failed(HashMap<String, HashSet<String>>);

impl Failed {
    /// A node has failed if gossip has lost it, and an instance if it has a critical check.
    pub(super) fn of(critical: Vec<Check>) -> Self {
        let mut failed = Self::default();
        for check in critical {
            if !check.service_id.is_empty() || check.id == "serfHealth" {
                failed
                    .0
                    .entry(check.node)
                    .or_default()
                    .insert(check.service_id);
            }
        }
        failed
    }

    fn has(&self, holder: &Holder) -> bool {
        let ids = self.0.get(&holder.node);
        ids.is_some_and(|ids| ids.contains("") || ids.contains(&holder.instance))
    }
}

/// The names of those that have this address, except for the failed ones.
pub(super) fn names(index: &Index, ip: IpAddr, failed: &Failed) -> Vec<String> {
    let holders = index.get(&ip).into_iter().flatten();
    let names = holders.filter(|one| !failed.has(one)).map(|one| &one.name);
    BTreeSet::from_iter(names).into_iter().cloned().collect()
}

/// Nodes by address.
pub(super) fn nodes(nodes: Vec<Node>) -> Index {
    let mut by_ip = Index::new();
    for node in nodes {
        if let Ok(ip) = node.address.parse() {
            by_ip.entry(ip).or_default().push(Holder {
                name: node.name.clone(),
                node: node.name,
                instance: String::new(),
            });
        }
    }
    by_ip
}

/// Adds the instances of a service that have their own address.
pub(super) fn add(by_ip: &mut Index, instances: Vec<ServiceNode>) {
    for ServiceNode { node, service } in instances {
        if let (Some(node), Some(service)) = (node, service)
            && let Ok(ip) = service.address.parse()
        {
            by_ip.entry(ip).or_default().push(Holder {
                name: service.name,
                node: node.name,
                instance: service.id,
            });
        }
    }
}
