//! The table from which DNS and HTTP learn how to address remote names, without a lock.

use std::collections::{BTreeSet, HashMap};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use causeway_proto::catalog::ServiceHealth;

use crate::exports::Exports;
use crate::host::{Host, Kind};
use crate::instances;

/// How to address a remote service or node.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Addressing {
    /// At its address in the catalog, as in Consul.
    Direct,
    /// At this virtual address, which accepts connections.
    Virtual(Ipv4Addr),
    /// At this listener, which is offered to a client on another machine.
    Listener(SocketAddrV4),
    /// At no address, for this reason. The one in the catalog may be another machine's here.
    Unavailable(Arc<str>),
    /// At no address, until the datacenter reports its exports. The text says so.
    Unknown(Arc<str>),
}

impl Addressing {
    /// The virtual address, if there is one.
    pub fn virtual_address(&self) -> Option<Ipv4Addr> {
        match self {
            Self::Virtual(address) => Some(*address),
            Self::Direct | Self::Listener(_) | Self::Unavailable(_) | Self::Unknown(_) => None,
        }
    }
}

/// The needs of the answer that an address is wanted for.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Demand {
    /// The ports of the instances in the answer. It is empty for a node.
    pub ports: BTreeSet<u16>,
    /// Whether the datacenter confirms the answer now, so that it can be asked for its exports.
    pub is_current: bool,
}

impl Demand {
    /// The demand of an answer with these healthy instances.
    pub fn of<'a>(
        instances: impl IntoIterator<Item = &'a ServiceHealth>,
        is_current: bool,
    ) -> Self {
        Self {
            ports: instances::ports(instances),
            is_current,
        }
    }
}

/// The decision for one name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Decided {
    pub(super) addressing: Addressing,
    /// The ports of the instances that it was made for.
    pub(super) ports: BTreeSet<u16>,
}

/// Remote names by datacenter. It is replaced as a whole.
pub(super) type NameTable = HashMap<String, Arc<DatacenterNames>>;

#[derive(Debug, Default)]
pub(super) struct DatacenterNames {
    /// `None`: the datacenter has never reported its exports.
    pub(super) exports: Option<Arc<Exports>>,
    /// Whether programs have had virtual addresses for it, in this run or an earlier one.
    pub(super) was_tunnelled: bool,
    pub(super) hosts: imbl::HashMap<Host, Decided>,
    /// Whether a name of the datacenter was looked up since the last check.
    pub(super) was_queried: AtomicBool,
}

/// The result for a datacenter whose exports are not known.
pub(super) fn exports_unknown(datacenter: &str) -> Addressing {
    let reason = format!("{datacenter} has not reported its exports to this agent yet");
    Addressing::Unknown(reason.into())
}

impl DatacenterNames {
    /// Whether both lead to the same results.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        self.exports == other.exports
            && self.was_tunnelled == other.was_tunnelled
            && self.hosts == other.hosts
    }

    fn mark_queried(&self) {
        if !self.was_queried.load(Ordering::Relaxed) {
            self.was_queried.store(true, Ordering::Relaxed);
        }
    }

    /// The exports, for a lookup.
    pub(super) fn exports(&self) -> Option<Arc<Exports>> {
        self.mark_queried();
        self.exports.clone()
    }

    /// `None`: the agent must ask the datacenter, or listen on further ports, first.
    pub(super) fn addressing(&self, host: &Host, demand: &Demand) -> Option<Addressing> {
        self.mark_queried();
        let Some(exports) = &self.exports else {
            // Old addresses keep a routed datacenter usable while only its gateways are cut off.
            let during_outage = if self.was_tunnelled {
                exports_unknown(&host.datacenter)
            } else {
                Addressing::Direct
            };
            return (!demand.is_current).then_some(during_outage);
        };
        let may_connect = match host.kind {
            Kind::Service => exports.allow(&host.name) && !demand.ports.is_empty(),
            // The services on the node decide.
            Kind::Node => !exports.is_empty(),
        };
        if !may_connect {
            return Some(Addressing::Direct);
        }

        let decided = self.hosts.get(host)?;
        demand
            .ports
            .is_subset(&decided.ports)
            .then(|| decided.addressing.clone())
    }
}
