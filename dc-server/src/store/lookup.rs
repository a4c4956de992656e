//! Finds nodes by address and checks by status, without a pass over the catalog.
//!
//! These indexes follow from the nodes' rows, so a snapshot does not contain them.

use std::net::IpAddr;
use std::sync::Arc;

use causeway_proto::catalog::{Check, Node, NodeInventory, Service};
use imbl::{OrdMap, OrdSet};

use super::health::CRITICAL;
use super::state::{Name, NodeRow, State};

/// Nearly all checks have this status, so an index of them would only cost memory.
pub(super) const PASSING: &str = "passing";

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Lookup {
    /// The number of times that a node and its services have an address, by address and node.
    addresses: OrdMap<(IpAddr, Name), u32>,
    /// The node and the ID of each check that does not pass, by status.
    failing: OrdMap<Name, OrdSet<(Name, Name)>>,
}

impl Lookup {
    pub(super) fn of(nodes: &OrdMap<Name, Arc<NodeRow>>) -> Self {
        let mut lookup = Self::default();
        for (node, row) in nodes {
            lookup.add_address(node, &row.node.address);
            for service in row.services() {
                lookup.add_address(node, &service.address);
            }
            for (id, check) in &row.checks {
                lookup.add_check(node, id, &check.status);
            }
        }
        lookup
    }

    /// Ignores an address that is empty or a host name.
    pub(super) fn add_address(&mut self, node: &Name, address: &str) {
        if let Ok(ip) = address.parse() {
            *self.addresses.entry((ip, Arc::clone(node))).or_default() += 1;
        }
    }

    pub(super) fn remove_address(&mut self, node: &Name, address: &str) {
        let Ok(ip) = address.parse() else {
            return;
        };
        let key = (ip, Arc::clone(node));
        match self.addresses.get_mut(&key) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(self.addresses.remove(&key)),
        }
    }

    pub(super) fn add_check(&mut self, node: &Name, id: &Name, status: &str) {
        if status != PASSING {
            let checks = self.failing.entry(status.into()).or_default();
            checks.insert((Arc::clone(node), Arc::clone(id)));
        }
    }

    pub(super) fn remove_check(&mut self, node: &Name, id: &Name, status: &str) {
        let Some(checks) = self.failing.get_mut(status) else {
            return;
        };
        checks.remove(&(Arc::clone(node), Arc::clone(id)));
        if checks.is_empty() {
            self.failing.remove(status);
        }
    }

    /// The node and the ID of each check with a status other than [`PASSING`], in that order.
    pub(super) fn checks(&self, status: &str) -> impl Iterator<Item = &(Name, Name)> + use<'_> {
        self.failing.get(status).into_iter().flatten()
    }
}

impl State {
    /// The nodes that have an address or an instance with it. They hold only what a reverse lookup
    /// needs: names, addresses, those instances, and the IDs of their critical checks.
    pub fn holders(&self, ip: IpAddr) -> Vec<NodeInventory> {
        let from = (ip, Name::default());
        let keys = self.lookup.addresses.range(from..).map(|(key, _)| key);
        let keys = keys.take_while(|(address, _)| *address == ip);
        let rows = keys.filter_map(|(_, node)| self.nodes.get(node));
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
