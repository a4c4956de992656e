//! Selects the records to gossip to each peer, and describes the federation to the link state
//! machine.

use std::collections::BTreeSet;

use causeway_proto::federation::v1::{GatewayRecord, GossipFrame};
use prost::Message;

use crate::directory::path::Table;
use crate::directory::{Directory, NameStatus, lists_neighbour};
use crate::link::{FederationSize, PathSummary, Reachable, Target, discovered_key};

/// Approximate bytes of records in one frame, which has to pass a thin line within its timeout.
const MAX_CHUNK_BYTES: usize = 32 << 10;
/// Most links in a path that makes a direct link unnecessary. Relays allow a few more, and choose
/// their next hop by themselves.
const MAX_DETOUR_HOPS: u32 = 4;

/// Splits records into chunks, each for a frame of its own.
pub(crate) fn chunks(records: Vec<GatewayRecord>) -> Vec<Vec<GatewayRecord>> {
    let mut chunks: Vec<Vec<GatewayRecord>> = Vec::new();
    let mut room = 0_usize;
    for record in records {
        let length = record.encoded_len();
        match chunks.last_mut() {
            Some(chunk) if length <= room => chunk.push(record),
            _ => {
                room = MAX_CHUNK_BYTES;
                chunks.push(vec![record]);
            }
        }
        room = room.saturating_sub(length);
    }
    chunks
}

/// Incarnation of the peer, if the frame holds its own record.
pub(super) fn sender_incarnation(frame: &GossipFrame) -> Option<u64> {
    own(frame).map(|s| s.incarnation)
}

/// The peer's own record, if the frame holds it.
pub(crate) fn own(frame: &GossipFrame) -> Option<&GatewayRecord> {
    frame
        .records
        .iter()
        .find(|s| s.datacenter == frame.from_datacenter && s.gateway == frame.from_gateway)
}

/// Whether this datacenter does not receive a record from its author.
pub(super) fn needs_forwarding(record: &GatewayRecord, datacenter: &str) -> bool {
    record.datacenter != datacenter && !lists_neighbour(record, datacenter)
}

/// Targets to dial: configured peers, and gateways discovered by gossip. `own`: datacenter and
/// gateway; `dialable`: whether others can dial us.
pub(super) fn targets(
    own: (&str, &str),
    dialable: bool,
    peers: &[String],
    directory: &Directory,
    removed: &BTreeSet<String>,
) -> Vec<Target> {
    let configured = peers.iter().map(|address| Target {
        key: address.clone(),
        addresses: vec![address.clone()],
        ..Target::default()
    });

    let discovered = directory
        .dialable()
        .filter(|found| !removed.contains(found.datacenter))
        .map(|found| Target {
            key: discovered_key(found.datacenter, found.gateway),
            discovered: Some((found.datacenter.to_owned(), found.gateway.to_owned())),
            // Both ends learn of each other at once; the one with the greater name waits for the
            // other to dial, unless only it can dial.
            peer_dials_first: own > (found.datacenter, found.gateway) && dialable,
            addresses: found.addresses,
            seen: found.seen,
            shares_links: directory.shares_links(found.datacenter, found.gateway),
        });
    configured.chain(discovered).collect()
}

/// The size of the federation, without the datacenters that left or were removed.
pub(super) fn size(directory: &Directory, removed: &BTreeSet<String>) -> FederationSize {
    let others = directory.counted(removed).into_values();
    FederationSize(others.filter(|known| *known == NameStatus::Yes).count() + 1)
}

/// What the link state machine needs to know of a table of paths.
pub(super) fn reachable(table: &Table) -> Reachable {
    let reach = table.iter().filter_map(|(datacenter, routes)| {
        let cost = routes.first()?.cost;
        let has_detour = routes
            .iter()
            .any(|route| (2..=MAX_DETOUR_HOPS).contains(&route.hops));
        Some((datacenter.clone(), PathSummary { cost, has_detour }))
    });
    reach.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_directory_is_sent_in_chunks() {
        let records: Vec<GatewayRecord> = (0..300)
            .map(|n| GatewayRecord {
                datacenter: format!("dc{n}"),
                neighbours: vec!["x".repeat(60); 60],
                ..GatewayRecord::default()
            })
            .collect();
        let sent = chunks(records.clone());
        assert!((35..45).contains(&sent.len()), "{}", sent.len());
        for chunk in &sent {
            assert!(
                GossipFrame {
                    records: chunk.clone(),
                    ..GossipFrame::default()
                }
                .encoded_len()
                    <= MAX_CHUNK_BYTES + 1024
            );
        }
        assert_eq!(sent.concat(), records);
        assert!(chunks(Vec::new()).is_empty());
    }

    #[test]
    fn a_record_is_not_forwarded_to_neighbours_of_its_author() {
        let record = |dc: &str, near: &[&str]| GatewayRecord {
            datacenter: dc.into(),
            neighbours: near.iter().map(|n| (*n).to_owned()).collect(),
            ..GatewayRecord::default()
        };
        let records = [record("a", &["b"]), record("b", &[]), record("c", &["a"])];
        assert_eq!(
            records.map(|record| needs_forwarding(&record, "b")),
            [false, false, true]
        );
    }
}
