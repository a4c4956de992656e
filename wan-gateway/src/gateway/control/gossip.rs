//! Selects the records to gossip to each peer, and the gateways to dial.

use std::collections::BTreeSet;

use causeway_proto::federation::v1::{GatewayRecord, GossipFrame};
use prost::Message;

use crate::directory::Directory;
use crate::link::{Target, learnt_key};

/// Approximate bytes of records in one frame; far below the limit of gateways of any release.
const PIECE: usize = 256 << 10;

/// Splits records into chunks, each for a frame of its own.
pub(crate) fn pieces(sites: Vec<GatewayRecord>) -> Vec<Vec<GatewayRecord>> {
    let mut pieces: Vec<Vec<GatewayRecord>> = Vec::new();
    let mut room = 0_usize;
    for site in sites {
        let length = site.encoded_len();
        match pieces.last_mut() {
            Some(piece) if length <= room => piece.push(site),
            _ => {
                room = PIECE;
                pieces.push(vec![site]);
            }
        }
        room = room.saturating_sub(length);
    }
    pieces
}

/// Incarnation of the peer, if the frame holds its own record.
pub fn life(frame: &GossipFrame) -> Option<u64> {
    own(frame).map(|s| s.incarnation)
}

/// The peer's own record, if the frame holds it.
pub(crate) fn own(frame: &GossipFrame) -> Option<&GatewayRecord> {
    frame.sites.iter().find(|s| s.datacenter == frame.from_datacenter && s.gateway == frame.from_gateway)
}

/// Records to forward to this datacenter: those that it does not receive from their author.
pub fn passed_on(news: &[GatewayRecord], datacenter: &str) -> Vec<GatewayRecord> {
    let hears = |s: &&GatewayRecord| s.datacenter != datacenter && !s.neighbours.iter().any(|n| n == datacenter);
    news.iter().filter(hears).cloned().collect()
}

/// Targets to dial: configured peers, and gateways discovered by gossip. `own`: datacenter and gateway; `dialable`: whether others can dial
/// us.
pub fn targets(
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

    let learnt = directory.dialable().filter(|found| !removed.contains(found.datacenter)).map(|found| Target {
        key: learnt_key(found.datacenter, found.gateway),
        learnt: Some((found.datacenter.to_owned(), found.gateway.to_owned())),
        // Both ends learn of each other at once; the one with the greater name waits for the other to dial, unless only it can dial.
        patient: own > (found.datacenter, found.gateway) && dialable,
        addresses: found.addresses,
        seen: found.seen,
    });
    configured.chain(learnt).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_directory_is_sent_in_pieces() {
        let sites: Vec<GatewayRecord> = (0..300)
            .map(|n| GatewayRecord {
                datacenter: format!("dc{n}"),
                neighbours: vec!["x".repeat(60); 60],
                ..GatewayRecord::default()
            })
            .collect();
        let sent = pieces(sites.clone());
        assert!((5..10).contains(&sent.len()), "{}", sent.len());
        for piece in &sent {
            assert!(GossipFrame { sites: piece.clone(), ..GossipFrame::default() }.encoded_len() <= PIECE + 1024);
        }
        assert_eq!(sent.concat(), sites);
        assert!(pieces(Vec::new()).is_empty());
    }

    #[test]
    fn who_hears_it_from_the_author_is_not_told() {
        let site = |dc: &str, near: &[&str]| GatewayRecord {
            datacenter: dc.into(),
            neighbours: near.iter().map(|n| (*n).to_owned()).collect(),
            ..GatewayRecord::default()
        };
        let told = passed_on(&[site("a", &["b"]), site("b", &[]), site("c", &["a"])], "b");
        assert_eq!(told.iter().map(|s| s.datacenter.as_str()).collect::<Vec<_>>(), ["c"]);
    }
}
