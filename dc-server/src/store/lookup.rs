//! Finds nodes by address and checks by status, without a pass over the catalog.
//!
//! These indexes follow from the nodes' rows, so a snapshot does not contain them.

use std::net::IpAddr;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};

type Name = Arc<str>;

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

    /// The nodes that have an address, or an instance with it.
    pub(super) fn nodes_at(&self, ip: IpAddr) -> impl Iterator<Item = &Name> {
        let from_first = self.addresses.range((ip, Name::default())..);
        let keys = from_first.map(|(key, _)| key);
        keys.take_while(move |(address, _)| *address == ip)
            .map(|(_, node)| node)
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
