//! Gives the rows of a health list addresses of their own, where the service's address could lead a
//! program to another kind of instance than it has chosen.
#![allow(clippy::disallowed_methods, reason = "reads the clock")]

use std::collections::{BTreeSet, HashMap};
use std::net::Ipv4Addr;
use std::time::Instant;

use causeway_agent::views::Inputs;
use causeway_proto::catalog::ServiceHealth;
use causeway_proto::selector::{Selector, normalized};
use futures::future::join_all;

use super::name::Name;
use super::{Demand, Tunnel};
use crate::host::{Host, Row};
use crate::instances;

fn node_of(row: &ServiceHealth) -> String {
    let node = row.node.as_ref();
    node.map(|node| node.name.to_ascii_lowercase())
        .unwrap_or_default()
}

fn tags_of(row: &ServiceHealth) -> Vec<String> {
    let tags = row.service.iter().flat_map(|service| &service.tags);
    normalized(tags.map(String::as_str))
}

/// The metadata of a row's service. The node's metadata is left out: if a lookup selects by it, every
/// instance of the selection has it.
fn metadata(row: &ServiceHealth) -> impl Iterator<Item = (&String, &String)> {
    row.service.iter().flat_map(|service| &service.meta)
}

/// What the agent can offer for one row of a list.
#[derive(Debug, Clone, Copy, Default)]
pub struct RowAddress {
    /// `None`: it has none to give.
    pub address: Option<Ipv4Addr>,
    /// Whether a trial has shown that the instance refuses connections.
    pub is_refusing: bool,
}

/// What the address of each row stands for; `None`: no address can lead to that row alone.
fn describe(host: &Host, rows: &[(&ServiceHealth, bool)]) -> Vec<Option<Row>> {
    let tags = rows
        .iter()
        .map(|(row, _)| BTreeSet::from_iter(tags_of(row)));
    let common = tags.reduce(|a, b| &a & &b).unwrap_or_default();
    let places = |row: &ServiceHealth| {
        let node = node_of(row);
        instances::ports([row])
            .into_iter()
            .map(move |port| (node.clone(), port))
    };
    let mut users = HashMap::<(String, u16), usize>::new();
    for place in rows.iter().flat_map(|(row, _)| places(row)) {
        *users.entry(place).or_default() += 1;
    }

    // Metadata may say what a row is for, so no other instance stands in for one that differs in it.
    let has_one_metadata = rows
        .windows(2)
        .all(|two| metadata(two[0].0).eq(metadata(two[1].0)));
    let mut described = Vec::with_capacity(rows.len());
    for &(row, is_exact) in rows {
        let is_exact = is_exact || !has_one_metadata;
        let mut tags = tags_of(row);
        tags.retain(|tag| !is_exact && !common.contains(tag));
        // A successor is asked for by these tags, together with the conditions of the lookup.
        let own = host.scope.as_ref().map(|scope| scope.selector.clone());
        let mut selector: Selector = own.unwrap_or_default();
        selector.tags.extend(tags.iter().cloned());
        let is_distinct = places(row).all(|place| users.get(&place) == Some(&1));
        if is_distinct && selector.check_limits().is_ok() {
            described.push(Some(Row {
                node: node_of(row),
                tags,
                is_exact,
            }));
        } else {
            described.push(None);
        }
    }
    described
}

/// Whether a row has an instance, or may have one.
fn exists(remote: &Name) -> bool {
    remote
        .life
        .decided()
        .is_none_or(|decided| !decided.ports.is_empty())
}

impl Tunnel {
    /// An address for each row of a selection, once the agent listens at it. Each row comes with
    /// [`Row::is_exact`].
    pub async fn row_addresses(
        &self,
        host: &Host,
        rows: &[(&ServiceHealth, bool)],
        deadline: Instant,
    ) -> Vec<RowAddress> {
        let refusing = BTreeSet::from_iter(self.refusing_rows(host));
        let decide = async |(row, (instance, _)): (Option<Row>, &(&ServiceHealth, bool))| {
            let Some(row) = row else {
                return RowAddress::default();
            };
            let demand = Demand::of([*instance], false);
            let mut ports = demand.ports.iter();
            let is_refusing = ports.any(|port| refusing.contains(&(row.clone(), *port)));
            let addressing = self
                .decide(&host.with_row(Some(row)), &demand, deadline)
                .await;
            RowAddress {
                address: addressing.virtual_address(),
                is_refusing,
            }
        };
        join_all(describe(host, rows).into_iter().zip(rows).map(decide)).await
    }

    /// The rows of a selection that refuse connections, each with its port.
    pub fn refusing_rows(&self, host: &Host) -> Vec<(Row, u16)> {
        self.0.outliers.refusing_rows(host)
    }

    /// As [`Tunnel::track`], for the rows of a selection that have an instance.
    pub(super) fn track_rows(&self, host: &Host, inputs: &mut Inputs) {
        let mut state = self.0.state.lock();
        let following = state.hosts.range_mut(host.with_row(Some(Row::default()))..);
        for (_, remote) in following.take_while(|(other, _)| other.with_row(None) == *host) {
            if exists(remote) {
                remote.watch(&self.0.parts.files, tokio::time::Instant::now());
                inputs.add(&remote.version);
            }
        }
    }

    /// The rows of a selection that lack their usual address, each with the one that it has instead.
    /// This can change while the instances stay the same.
    pub fn displaced_rows(&self, host: &Host) -> Vec<(Host, Option<Ipv4Addr>)> {
        let state = self.0.state.lock();
        let following = state.hosts.range(host.with_row(Some(Row::default()))..);
        let rows = following.take_while(|(other, _)| other.with_row(None) == *host);
        let mut displaced = Vec::new();
        for (row, remote) in rows {
            let decided = remote.life.decided();
            let address = decided.and_then(|decided| decided.addressing.virtual_address());
            if exists(remote) && (address.is_none() || remote.salt > 0) {
                displaced.push((row.clone(), address));
            }
        }
        displaced
    }
}

#[cfg(test)]
mod tests {
    use causeway_agent::views::fake::instance;

    use super::*;
    use crate::host::Kind;

    #[test]
    fn a_row_is_its_node_and_the_tags_that_set_it_apart() {
        let rows = [
            ("A", 5432, "pg Primary", false),
            ("b", 5432, "pg replica", true),
            ("c", 5432, "pg", false),
            ("c", 5433, "pg", false),
            // Two containers on one node, which only their own addresses tell apart.
            ("d", 5432, "pg", false),
            ("d", 5432, "pg late", false),
        ]
        .map(|(node, port, tags, is_exact)| {
            let mut row = instance(node, "10.0.0.1", "pg", "pg", port);
            row.service.as_mut().unwrap().tags = tags.split(' ').map(str::to_owned).collect();
            (row, is_exact)
        });
        let rows = Vec::from_iter(rows.iter().map(|(row, is_exact)| (row, *is_exact)));
        let host = Host::new("dc2", Kind::Service, "pg");
        let described = describe(&host, &rows).into_iter();
        let described = Vec::from_iter(described.map(|row| host.with_row(row).describe_scope()));
        assert_eq!(
            described,
            ["node a as primary", "node b", "node c", "node c", "", ""]
        );

        let mut marked = rows[0].0.clone();
        marked.node.as_mut().unwrap().meta = [("rack".into(), "a".into())].into();
        let described = describe(&host, &[(&marked, false), rows[2]]);
        assert!(described.into_iter().all(|row| !row.unwrap().is_exact));
        marked.service.as_mut().unwrap().meta = [("role".into(), "writer".into())].into();
        let described = describe(&host, &[(&marked, false), rows[2]]);
        assert!(described.into_iter().all(|row| row.unwrap().is_exact));
    }
}
