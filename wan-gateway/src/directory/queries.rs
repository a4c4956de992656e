//! Queries over the records: which gateways to dial, which are linked, and what is contradictory.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use causeway_proto::federation::v1::{GatewayRecord, SignedRecord};

use super::hashed_neighbours::NamesByHash;
use super::merge::Entry;
use super::path::Graph;
use super::{Directory, MAX_COLLEAGUES, NameStatus};

impl Directory {
    /// Gateways of other datacenters to dial. Their own addresses come first, then those that
    /// another gateway of their datacenter reports, which helps to find one that moved while it was
    /// unreachable.
    pub fn dialable(&self) -> impl Iterator<Item = Dialable<'_>> {
        let all: Vec<&Entry> = self.others_records().collect();
        let mut found = Vec::new();
        for records in all.chunk_by(|one, next| one.record.datacenter == next.record.datacenter) {
            // Most datacenters of a large federation only dial out.
            let mut listed = records.iter().flat_map(|entry| &entry.record.gateways);
            if listed.all(|gateway| gateway.addresses.is_empty()) {
                continue;
            }

            // A gateway's own record comes last and takes precedence.
            let named = |own: bool| {
                let all = records.iter().flat_map(|entry| {
                    entry
                        .record
                        .gateways
                        .iter()
                        .map(move |listed| (&entry.record, listed))
                });
                all.filter(move |(record, listed)| (listed.name == record.gateway) == own)
            };
            let gateways = named(false)
                .chain(named(true))
                .map(|(_, listed)| (listed.name.as_str(), listed.addresses.as_slice()));
            for (gateway, own) in gateways.collect::<BTreeMap<_, _>>() {
                let others = records
                    .iter()
                    .filter(|entry| entry.record.gateway != gateway);
                let witness = others.max_by_key(|entry| entry.alive);
                let seen = witness.and_then(|other| {
                    other
                        .record
                        .gateways
                        .iter()
                        .find(|seen| seen.name == gateway)
                });
                let mut addresses = own.to_vec();
                let more = seen
                    .into_iter()
                    .flat_map(|seen| &seen.addresses)
                    .filter(|address| !own.contains(address));
                addresses.extend(more.cloned());
                let datacenter = records
                    .first()
                    .map_or("", |entry| entry.record.datacenter.as_str());
                found.push(Dialable {
                    datacenter,
                    gateway,
                    addresses,
                    seen: seen.is_some(),
                });
            }
        }
        found
            .into_iter()
            .filter(|found| !found.addresses.is_empty())
    }

    /// The record of another gateway.
    pub fn record(&self, datacenter: &str, gateway: &str) -> Option<&GatewayRecord> {
        self.of(datacenter).find(|record| record.gateway == gateway)
    }

    /// Whether another gateway announces that it uses the links of its siblings.
    pub fn shares_links(&self, datacenter: &str, gateway: &str) -> bool {
        self.record(datacenter, gateway)
            .is_some_and(|record| record.shares_links)
    }

    /// Whether this datacenter has a gateway with an address.
    pub fn can_dial(&self, datacenter: &str) -> bool {
        let others = self
            .of(datacenter)
            .filter(|s| s.datacenter != self.own.datacenter && !s.left);
        others
            .flat_map(|s| &s.gateways)
            .any(|g| !g.addresses.is_empty())
    }

    /// Records of this datacenter's gateways.
    pub(super) fn of(&self, datacenter: &str) -> impl Iterator<Item = &GatewayRecord> {
        self.records_of(datacenter).map(|entry| &entry.record)
    }

    pub(super) fn records_of(&self, datacenter: &str) -> impl Iterator<Item = &Entry> {
        let records = self.records.range((datacenter.to_owned(), String::new())..);
        records
            .map(|(_, entry)| entry)
            .take_while(move |entry| entry.record.datacenter == datacenter)
    }

    /// Records of other datacenters' gateways that did not leave.
    fn others_records(&self) -> impl Iterator<Item = &Entry> {
        self.records
            .values()
            .filter(|r| r.record.datacenter != self.own.datacenter && !r.record.left)
    }

    /// Status of a datacenter's name.
    pub fn known(&self, datacenter: &str) -> NameStatus {
        if datacenter == self.own.datacenter {
            return NameStatus::Yes;
        }
        self.of(datacenter).fold(NameStatus::No, |sum, s| {
            if sum == NameStatus::Yes || !s.left {
                NameStatus::Yes
            } else {
                NameStatus::Left
            }
        })
    }

    /// All other datacenters with their status.
    pub fn datacenters(&self) -> BTreeMap<&str, NameStatus> {
        self.records
            .values()
            .filter(|r| r.record.datacenter != self.own.datacenter)
            .fold(BTreeMap::new(), |mut map, r| {
                let known = map
                    .entry(r.record.datacenter.as_str())
                    .or_insert(NameStatus::Left);
                if !r.record.left {
                    *known = NameStatus::Yes;
                }
                map
            })
    }

    /// All other datacenters that were not removed, also the members without a record.
    pub fn counted(&self, removed: &BTreeSet<String>) -> BTreeMap<&str, NameStatus> {
        let mut counted = BTreeMap::from_iter(self.roster.iter().map(|(dc, has_left)| {
            (
                dc.as_str(),
                if *has_left {
                    NameStatus::Left
                } else {
                    NameStatus::Yes
                },
            )
        }));
        counted.extend(self.datacenters());
        counted.retain(|dc, _| *dc != self.own.datacenter && !removed.contains(*dc));
        counted
    }

    /// Number of records of other gateways.
    pub fn size(&self) -> usize {
        self.records.len()
    }

    /// The records to gossip: our own, and those that have a signature.
    pub fn gossiped(&self) -> Vec<GatewayRecord> {
        let others = self.signed_entries().map(|entry| entry.record.clone());
        std::iter::once(self.own.clone()).chain(others).collect()
    }

    pub(super) fn signed_entries(&self) -> impl Iterator<Item = &Entry> {
        self.records
            .values()
            .filter(|entry| entry.proof().is_some())
    }

    /// The signatures of other gateways' records.
    pub fn proofs(&self) -> impl Iterator<Item = &SignedRecord> {
        self.records.values().filter_map(Entry::proof)
    }

    pub(super) fn names_by_hash(&self) -> NamesByHash<'_> {
        let others = self.records.keys().map(|(dc, _)| dc.as_str());
        NamesByHash::new(others.chain([self.own.datacenter.as_str()]))
    }

    /// The neighbours that a record lists as hashes. Few records have any, so `names` is filled on
    /// first use.
    fn hashed_in<'a>(
        &'a self,
        record: &GatewayRecord,
        names: &OnceCell<NamesByHash<'a>>,
    ) -> Vec<&'a str> {
        if record.hashed_neighbours.is_empty() {
            return Vec::new();
        }
        names.get_or_init(|| self.names_by_hash()).resolve(record)
    }

    /// Neighbours that the gateways of each datacenter list by name.
    pub fn neighbours(&self) -> BTreeMap<String, BTreeSet<String>> {
        let mut map: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for record in std::iter::once(&self.own).chain(self.records.values().map(|r| &r.record)) {
            map.entry(record.datacenter.clone())
                .or_default()
                .extend(record.neighbours.iter().cloned());
        }
        map
    }

    /// Contradictions between the records of other datacenters, for diagnoses. `linked`: whether a
    /// gateway is linked.
    pub fn anomalies(&self, linked: impl Fn(&str, &str) -> bool) -> Anomalies {
        let mut found = Anomalies::default();
        for datacenter in self.datacenters().into_keys() {
            let all: Vec<&GatewayRecord> =
                self.of(datacenter).filter(|record| !record.left).collect();
            let linked: Vec<&&GatewayRecord> = all
                .iter()
                .filter(|record| linked(datacenter, &record.gateway))
                .collect();
            let alive: BTreeSet<&str> = linked
                .iter()
                .flat_map(|record| &record.gateways)
                .map(|g| g.name.as_str())
                .collect();
            let gone = all
                .iter()
                .filter(|record| !linked.is_empty() && !alive.contains(record.gateway.as_str()));
            found
                .retired
                .extend(gone.map(|record| (datacenter.to_owned(), record.gateway.clone())));
            let servers = |record: &GatewayRecord| {
                record
                    .servers
                    .iter()
                    .map(|s| s.name.clone())
                    .collect::<BTreeSet<_>>()
            };
            let apart = linked.iter().enumerate().any(|(i, one)| {
                let one = servers(one);
                let others = linked.iter().skip(i + 1).map(|other| servers(other));
                others
                    .into_iter()
                    .any(|other| !one.is_empty() && !other.is_empty() && one.is_disjoint(&other))
            });
            if apart {
                let describe = |record: &&&GatewayRecord| {
                    format!(
                        "{} ({})",
                        record.gateway,
                        servers(record).into_iter().collect::<Vec<_>>().join(" ")
                    )
                };
                let clusters: Vec<String> = linked.iter().map(describe).collect();
                found
                    .split
                    .insert(datacenter.to_owned(), clusters.join(", "));
            }
        }
        found
    }

    /// The graph of links with round trips, and the datacenters that do not relay, for the
    /// computation of paths.
    pub fn graph(&self) -> Graph {
        self.graph_of(|_| true)
    }

    /// As [`Directory::graph`], without the links of gateways that have failed. The record of such
    /// a gateway stays, and would promise paths to datacenters that have died since.
    pub fn graph_without_failed(&self) -> Graph {
        self.graph_of(|record| !self.has_failed(record))
    }

    /// Whether a sibling that this gateway lists as alive no longer lists it in turn. If neither
    /// lists the other, the records do not show which of them is outdated.
    fn has_failed(&self, record: &GatewayRecord) -> bool {
        let lists = |by: &GatewayRecord, name: &str| {
            let mut listed = by.gateways.iter();
            listed.any(|gateway| gateway.name == name && !gateway.addresses.is_empty())
        };
        let own = Some(&self.own).filter(|own| own.datacenter == record.datacenter);
        let mut siblings = self.of(&record.datacenter).chain(own);
        // Siblings list only gateways that have an address, and only so many.
        lists(record, &record.gateway)
            && siblings.any(|sibling| {
                !sibling.left
                    && sibling.gateways.len() <= MAX_COLLEAGUES
                    && lists(record, &sibling.gateway)
                    && !lists(sibling, &record.gateway)
            })
    }

    fn graph_of(&self, counts: impl Fn(&GatewayRecord) -> bool) -> Graph {
        let mut graph = Graph::default();
        let mut open = BTreeSet::new();
        let names = OnceCell::new();
        let others = self.records.values().map(|r| &r.record);
        for record in std::iter::once(&self.own).chain(others.filter(|record| counts(record))) {
            let edges = graph.edges.entry(record.datacenter.clone()).or_default();
            for (i, neighbour) in record.neighbours.iter().enumerate() {
                let rtt = record.neighbour_rtt_us.get(i).filter(|us| **us > 0);
                let rtt = rtt.map(|us| Duration::from_micros(u64::from(*us)));
                let edge = edges.entry(neighbour.clone()).or_insert(rtt);
                // The nearest of several gateways relays.
                *edge = match (*edge, rtt) {
                    (Some(one), Some(other)) => Some(one.min(other)),
                    (one, other) => one.or(other),
                };
            }
            for neighbour in self.hashed_in(record, &names) {
                edges.entry(neighbour.to_owned()).or_default();
            }
            if !record.left && !record.no_relay {
                open.insert(record.datacenter.clone());
            }
        }

        graph.closed = graph
            .edges
            .keys()
            .filter(|dc| !open.contains(*dc))
            .cloned()
            .collect();
        graph
    }

    /// Combines the records of a datacenter's gateways: all gateways and neighbours, and the newest
    /// servers.
    pub fn merged(&self, datacenter: &str) -> Option<GatewayRecord> {
        self.merged_with(datacenter, &OnceCell::new())
    }

    /// As [`Directory::merged`], with a table of hashes that many calls can share.
    pub(super) fn merged_with<'a>(
        &'a self,
        datacenter: &str,
        names: &OnceCell<NamesByHash<'a>>,
    ) -> Option<GatewayRecord> {
        let own = Some(&self.own).filter(|own| own.datacenter == datacenter);
        let mut all: Vec<&GatewayRecord> = own.into_iter().chain(self.of(datacenter)).collect();
        all.sort_by_key(|record| (!record.left, record.incarnation, record.version));
        let newest = *all.last()?;

        // A gateway has no identity until its servers have answered.
        let identity = all
            .iter()
            .rev()
            .map(|s| &s.identity)
            .find(|identity| !identity.is_empty());
        let all = self.identified(all);
        let newest = all.last().copied().unwrap_or(newest).clone();
        let mut neighbours = BTreeSet::new();
        let mut gateways = BTreeMap::new();
        for record in all.iter().filter(|s| !s.left || newest.left) {
            neighbours.extend(record.neighbours.iter().cloned());
            neighbours.extend(self.hashed_in(record, names).into_iter().map(str::to_owned));
            gateways.extend(record.gateways.iter().map(|g| (g.name.clone(), g.clone())));
        }
        Some(GatewayRecord {
            gateway: String::new(),
            neighbours: neighbours.into_iter().collect(),
            gateways: gateways.into_values().collect(),
            // All gateways of a datacenter poll the same servers, at different times.
            catalog: all
                .iter()
                .filter(|s| !s.left)
                .filter_map(|s| s.catalog)
                .max_by_key(|c| c.index),
            // These lists belong to each gateway's own neighbours.
            neighbour_rtt_us: Vec::new(),
            neighbour_identities: Vec::new(),
            hashed_neighbours: Vec::new(),
            claims: Vec::new(),
            identity: identity.cloned().unwrap_or_default(),
            ..newest
        })
    }

    /// Leaves out gateways that stopped before they knew their identity, if others have one: they
    /// may belong to another cluster that was refused this name.
    fn identified<'a>(&self, mut all: Vec<&'a GatewayRecord>) -> Vec<&'a GatewayRecord> {
        if all.iter().any(|s| !s.left && !s.identity.is_empty()) {
            all.retain(|s| !s.identity.is_empty() || self.is_about_us(s));
        }
        all
    }
}

/// Contradictions between records.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Anomalies {
    /// Datacenter and gateway that its linked colleagues no longer report as alive.
    pub retired: BTreeSet<(String, String)>,
    /// Datacenters whose gateways report different servers, with these: two clusters share a name.
    pub split: BTreeMap<String, String>,
}

/// A gateway of another datacenter with addresses to dial.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Dialable<'a> {
    /// Its datacenter.
    pub datacenter: &'a str,
    /// Its node name.
    pub gateway: &'a str,
    /// Addresses, `host:port`.
    pub addresses: Vec<String>,
    /// Whether another gateway of its datacenter reports it alive.
    pub seen: bool,
}
