//! Reverse lookups, from address to name. They are rare, so they ask a server instead of keeping a
//! view.

mod reader;

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;

use causeway_proto::catalog::NodeInventory;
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

/// The kinds of holders of an address. Only those of the first kind that exists are its owners.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    LiveNode,
    LiveInstance,
    FailedNode,
    FailedInstance,
}

/// The names of nodes and services by their address.
#[derive(Debug, Default)]
pub(super) struct Index(HashMap<IpAddr, BTreeSet<(Rank, String)>>);

impl Index {
    /// A node has failed if gossip has lost it, and an instance also if it has a critical check.
    pub(super) fn of(rows: Vec<NodeInventory>) -> Self {
        let mut index = Self::default();
        for row in rows {
            let mut is_lost = false;
            let mut failed = BTreeSet::new();
            for check in row.checks.iter().filter(|check| check.status == "critical") {
                is_lost |= check.id == "serfHealth" && check.service_id.is_empty();
                failed.insert(&check.service_id);
            }
            for service in row.services {
                let rank = if is_lost || failed.contains(&service.id) {
                    Rank::FailedInstance
                } else {
                    Rank::LiveInstance
                };
                index.add(&service.address, rank, service.name);
            }
            if let Some(node) = row.node {
                let rank = if is_lost {
                    Rank::FailedNode
                } else {
                    Rank::LiveNode
                };
                index.add(&node.address, rank, node.name);
            }
        }
        index
    }

    fn add(&mut self, address: &str, rank: Rank, name: String) {
        if let Ok(ip) = address.parse() {
            self.0.entry(ip).or_default().insert((rank, name));
        }
    }

    pub(super) fn owners(&self, ip: IpAddr) -> Owners {
        let mut owners = Owners::default();
        let mut best = None;
        for (rank, name) in self.0.get(&ip).into_iter().flatten() {
            if best.get_or_insert(rank) != &rank {
                break;
            }
            match rank {
                Rank::LiveNode | Rank::FailedNode => owners.nodes.push(name.clone()),
                Rank::LiveInstance | Rank::FailedInstance => owners.services.push(name.clone()),
            }
        }
        owners
    }
}
