//! Answers a reverse lookup: who has an address?

use std::net::IpAddr;

use causeway_proto::catalog::{Check, Node, NodeInventory, Service};

use super::health::CRITICAL;
use super::state::{NodeRow, State};

impl State {
    /// The nodes that have an address or an instance with it. They hold only what a reverse lookup
    /// needs: names, addresses, those instances, and the IDs of their critical checks.
    pub fn holders(&self, ip: IpAddr) -> Vec<NodeInventory> {
        let nodes = self.lookup.nodes_at(ip);
        let rows = nodes.filter_map(|node| self.nodes.get(node));
        rows.map(|row| holder(row, ip)).collect()
    }
}

fn holder(row: &NodeRow, ip: IpAddr) -> NodeInventory {
    let mut services = Vec::new();
    let mut checks = Vec::from_iter(row.checks_of(""));
    for service in row.services() {
        if service.address.parse() == Ok(ip) {
            checks.extend(row.checks_of(&service.id));
            services.push(Service {
                id: service.id.clone(),
                name: service.name.clone(),
                address: service.address.clone(),
                ..Service::default()
            });
        }
    }
    checks.retain(|check| check.status == CRITICAL);
    let checks = checks.into_iter().map(|check| Check {
        node: check.node.clone(),
        id: check.id.clone(),
        status: check.status.clone(),
        service_id: check.service_id.clone(),
        service_name: check.service_name.clone(),
        ..Check::default()
    });
    NodeInventory {
        node: Some(Node {
            name: row.node.name.clone(),
            address: row.node.address.clone(),
            ..Node::default()
        }),
        services,
        checks: checks.collect(),
    }
}
