//! Failover rules of config entries, parsed.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use causeway_proto::config::{Entry, Imports};
use causeway_proto::imports::is_imported;
use causeway_util::duration;

use super::KnownDatacenter;

/// Default time for which a preferred datacenter must be healthy before it answers again.
pub const DEFAULT_HYSTERESIS: Duration = Duration::from_secs(10);
/// The servers' own service. It belongs to its datacenter, and the entry for all services does not
/// apply to it.
const SERVERS_SERVICE: &str = "consul";
/// Maximum number of other datacenters considered for a service.
const MAX_CANDIDATES: usize = 8;

/// Order of the datacenters for failover.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Order {
    /// No failover.
    Nowhere,
    /// In the listed order.
    Listed(Vec<String>),
    /// By round trip time; `Some`: only among these.
    Nearest(Option<Vec<String>>),
}

/// Failover rule of one service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Definition {
    /// The other datacenters that may answer.
    pub order: Order,
    /// Time for which a preferred datacenter must be healthy before it answers again.
    pub hysteresis: Duration,
    /// Whether instances with warnings count as unhealthy.
    pub only_passing: bool,
}

impl Definition {
    fn of(entry: &Entry) -> Self {
        let resolver = entry.resolver.clone().unwrap_or_default();
        let order = match resolver.failover {
            None => Order::Nowhere,
            Some(f) if f.nearest => {
                Order::Nearest((!f.datacenters.is_empty()).then_some(f.datacenters))
            }
            Some(f) => Order::Listed(f.datacenters),
        };
        Self {
            order,
            // An entry from a newer server may have a format that this release cannot parse.
            hysteresis: Some(&resolver.hysteresis)
                .filter(|t| !t.is_empty())
                .and_then(|t| duration::parse(t).ok())
                .unwrap_or(DEFAULT_HYSTERESIS),
            only_passing: resolver.only_passing,
        }
    }

    /// The rule for the datacenter `any`: the nearest one, starting with the own.
    pub fn any() -> Self {
        Self {
            order: Order::Nearest(None),
            hysteresis: Duration::ZERO,
            only_passing: false,
        }
    }

    /// The other datacenters, each with its cost (lower is preferred) and whether it is reachable.
    /// `datacenters`: the known datacenters. `takes`: whether one may answer for the service.
    pub fn candidates(
        &self,
        datacenters: &[KnownDatacenter],
        own: &str,
        takes: impl Fn(&str) -> bool,
    ) -> Vec<(Arc<str>, u64, bool)> {
        let linked = |dc: &str| {
            datacenters
                .iter()
                .find(|s| &*s.datacenter == dc)
                .is_none_or(|s| s.linked)
        };
        let mut out: Vec<(Arc<str>, u64, bool)> = match &self.order {
            Order::Nowhere => Vec::new(),
            Order::Listed(list) => {
                let places = list.iter().zip(0_u64..);
                places
                    .map(|(dc, place)| (Arc::from(dc.as_str()), place, linked(dc)))
                    .collect()
            }
            Order::Nearest(only) => datacenters
                .iter()
                .filter(|s| {
                    only.as_ref()
                        .is_none_or(|only| only.iter().any(|dc| **dc == *s.datacenter))
                })
                .map(|s| (s.datacenter.clone(), s.rtt_us.unwrap_or(u64::MAX), s.linked))
                .collect(),
        };

        out.retain(|(dc, ..)| **dc != *own && takes(dc));
        if matches!(self.order, Order::Nearest(_)) {
            out.sort_by_key(|(_, cost, linked)| (!linked, *cost));
        }
        out.truncate(MAX_CANDIDATES);
        out
    }

    /// Whether costs are round trip times, which fluctuate.
    pub fn is_measured(&self) -> bool {
        matches!(self.order, Order::Nearest(_))
    }
}

/// Failover rules of all services.
#[derive(Debug, Default, PartialEq)]
pub struct Definitions {
    by_name: HashMap<Box<str>, Arc<Definition>>,
    for_all: Option<Arc<Definition>>,
    imports: Option<Imports>,
}

impl Definitions {
    /// Parses the servers' entries; `imports`: what may be taken from other datacenters.
    pub fn of(entries: &[Entry], imports: Option<Imports>) -> Self {
        let mut out = Self {
            imports,
            ..Self::default()
        };
        for entry in entries.iter().filter(|e| e.kind == "service-resolver") {
            let definition = Arc::new(Definition::of(entry));
            if entry.name == "*" {
                out.for_all = Some(definition);
            } else {
                out.by_name
                    .insert(entry.name.to_lowercase().into(), definition);
            }
        }
        out
    }

    /// The rule for a service (name in lower case); `None`: no failover.
    pub fn find(&self, name: &str) -> Option<&Arc<Definition>> {
        let for_all = self.for_all.as_ref().filter(|_| name != SERVERS_SERVICE);
        self.by_name
            .get(name)
            .or(for_all)
            .filter(|d| d.order != Order::Nowhere)
    }

    /// Services with a rule of their own.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.by_name
            .iter()
            .filter(|(_, d)| d.order != Order::Nowhere)
            .map(|(name, _)| &**name)
    }

    /// Whether a datacenter may answer for a service of this one.
    pub fn is_imported(&self, datacenter: &str, service: &str) -> bool {
        is_imported(self.imports.as_ref(), datacenter, service)
    }

    /// Whether there are no rules.
    pub fn is_empty(&self) -> bool {
        self.by_name.is_empty() && self.for_all.is_none()
    }
}

#[cfg(test)]
mod tests {
    use causeway_proto::config::{Failover, ServiceResolver};

    use super::*;

    fn entry(name: &str, failover: Option<Failover>, hysteresis: &str) -> Entry {
        let resolver = ServiceResolver {
            failover,
            hysteresis: hysteresis.into(),
            ..ServiceResolver::default()
        };
        Entry {
            kind: "service-resolver".into(),
            name: name.into(),
            resolver: Some(resolver),
            create_index: 1,
            modify_index: 1,
            ..Entry::default()
        }
    }

    fn failover(dcs: &[&str], nearest: bool) -> Option<Failover> {
        Some(Failover {
            datacenters: dcs.iter().map(|dc| (*dc).to_owned()).collect(),
            nearest,
        })
    }

    fn site(dc: &str, rtt_us: Option<u64>, linked: bool) -> KnownDatacenter {
        KnownDatacenter {
            datacenter: dc.into(),
            rtt_us,
            linked,
        }
    }

    #[test]
    fn own_entry_else_the_one_for_all() {
        let all = Definitions::of(
            &[
                entry("Web", failover(&["dc2"], false), "3s"),
                entry("*", failover(&[], true), ""),
                entry("db", None, ""),
            ],
            None,
        );
        assert_eq!(all.find("web").unwrap().hysteresis, Duration::from_secs(3));
        assert_eq!(all.find("other").unwrap().hysteresis, DEFAULT_HYSTERESIS);
        assert_eq!(
            all.find("db"),
            None,
            "an entry without failover keeps its service here"
        );
        assert_eq!(all.find("consul"), None);
        assert!(Definitions::default().is_empty() && Definitions::default().find("web").is_none());
    }

    #[test]
    fn candidates_by_list_or_by_round_trip() {
        let datacenters = [
            site("dc1", Some(0), true),
            site("far", Some(80_000), true),
            site("near", Some(2_000), true),
            site("new", None, true),
            site("cut", Some(1_000), false),
            site("stranger", Some(1), true),
        ];
        let names = |d: &Definition, own: &str| {
            d.candidates(&datacenters, own, |dc| dc != "stranger")
                .iter()
                .map(|(dc, ..)| dc.to_string())
                .collect::<Vec<_>>()
        };

        let of = |f| Definition::of(&entry("web", f, ""));
        assert_eq!(
            names(&of(failover(&[], true)), "dc1"),
            ["near", "far", "new", "cut"]
        );
        assert_eq!(
            names(&of(failover(&["far", "cut"], true)), "dc1"),
            ["far", "cut"]
        );
        assert_eq!(
            names(&of(failover(&["far", "dc1", "unheard"], false)), "dc1"),
            ["far", "unheard"]
        );
        assert_eq!(
            names(&of(failover(&["far", "dc1"], false)), "far"),
            ["dc1"],
            "one entry serves all sites"
        );
        assert_eq!(
            names(&Definition::any(), "near"),
            ["dc1", "far", "new", "cut"]
        );
    }
}
