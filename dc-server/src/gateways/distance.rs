//! Network distances between datacenters, from round-trip times measured by gateways. Pure.

use std::collections::BTreeMap;

use causeway_proto::coordinate::{Datacenter, NodeCoordinate};
use causeway_proto::federation::{GatewayState, GatewayStatus};
use causeway_proto::vivaldi;

/// The other datacenters by distance: reachable ones first, then by round-trip time.
pub(crate) fn by_distance(mut datacenters: Vec<GatewayStatus>, own: &str) -> Vec<String> {
    datacenters.retain(|s| !s.local && s.state() != GatewayState::Left);
    // Unknown round-trip times come last.
    datacenters.sort_by_key(|s| {
        (
            s.state() != GatewayState::Linked,
            if s.rtt_us == 0 { u64::MAX } else { s.rtt_us },
        )
    });
    datacenters
        .into_iter()
        .filter_map(|s| Some(s.record?.datacenter))
        .filter(|dc| dc != own)
        .collect()
}

/// Network coordinates of all datacenters, computed from the measured round-trip times. `own`: this
/// datacenter, whose servers are passed in.
pub(crate) fn datacenter_coordinates(
    own: &str,
    own_servers: Vec<String>,
    known: &[GatewayStatus],
) -> Vec<Datacenter> {
    let mut names = BTreeMap::from([(own.to_owned(), own_servers)]);
    for status in known
        .iter()
        .filter(|s| s.state != i32::from(GatewayState::Left))
    {
        let Some(record) = status
            .record
            .as_ref()
            .filter(|record| record.datacenter != own && !record.left)
        else {
            continue;
        };
        names.insert(
            record.datacenter.clone(),
            record.servers.iter().map(|s| s.name.clone()).collect(),
        );
    }

    let at = |dc: &str| names.keys().position(|name| name == dc);
    let mut rtts = BTreeMap::<(usize, usize), u64>::new();
    // Both ends of a link report its round-trip time; the lower one contains less queueing.
    let mut note = |a: Option<usize>, b: Option<usize>, us: u64| {
        if let (Some(a), Some(b), 1..) = (a, b, us)
            && a != b
        {
            let shortest = rtts.entry((a.min(b), a.max(b))).or_insert(us);
            *shortest = (*shortest).min(us);
        }
    };

    for status in known {
        let Some(record) = &status.record else {
            continue;
        };
        note(at(own), at(&record.datacenter), status.rtt_us);
        for (neighbour, us) in record.neighbours.iter().zip(&record.neighbour_rtt_us) {
            note(at(&record.datacenter), at(neighbour), u64::from(*us));
        }
    }

    let rtts: Vec<_> = rtts
        .into_iter()
        .map(|((a, b), us)| (a, b, us as f64 / 1e6))
        .collect();
    let coords = vivaldi::embed(names.len(), &rtts);
    let datacenters = names
        .into_iter()
        .zip(coords)
        .map(|((datacenter, mut servers), coord)| {
            servers.sort();
            let server = |node| NodeCoordinate {
                node,
                segment: String::new(),
                coord: Some(coord.clone()),
            };
            Datacenter {
                datacenter,
                servers: servers.into_iter().map(server).collect(),
            }
        });
    datacenters.collect()
}

#[cfg(test)]
mod tests {
    use causeway_proto::federation;

    use super::*;

    #[test]
    fn linked_datacenters_come_first_by_round_trip() {
        let record = |dc: &str, rtt_us, state: GatewayState, local| GatewayStatus {
            record: Some(federation::GatewayRecord {
                datacenter: dc.into(),
                ..federation::GatewayRecord::default()
            }),
            rtt_us,
            state: state.into(),
            local,
            ..GatewayStatus::default()
        };
        let linked = GatewayState::Linked;
        let cut = GatewayState::Unreachable;
        let datacenters = vec![
            record("dc1", 0, linked, true),
            record("far", 90_000, linked, false),
            record("cut", 10, cut, false),
            record("new", 0, linked, false),
            record("near", 1000, linked, false),
            record("gone", 5, GatewayState::Left, false),
        ];
        let known = by_distance(datacenters, "dc1");
        assert_eq!(known, ["near", "far", "new", "cut"]);
    }

    fn status(datacenter: &str, rtt_us: u64, neighbours: &[(&str, u32)]) -> GatewayStatus {
        let record = federation::GatewayRecord {
            datacenter: datacenter.into(),
            servers: vec![federation::Server {
                name: format!("{datacenter}-s"),
                ..Default::default()
            }],
            neighbours: neighbours.iter().map(|n| n.0.to_owned()).collect(),
            neighbour_rtt_us: neighbours.iter().map(|n| n.1).collect(),
            ..federation::GatewayRecord::default()
        };
        GatewayStatus {
            record: Some(record),
            state: GatewayState::Linked.into(),
            rtt_us,
            ..GatewayStatus::default()
        }
    }

    #[test]
    fn sites_are_as_far_apart_as_was_measured() {
        let known = [
            status("dc1", 0, &[("dc2", 80_000)]),
            status("dc2", 80_000, &[("dc1", 81_000), ("dc3", 20_000)]),
            status("dc3", 70_000, &[]),
            GatewayStatus {
                state: GatewayState::Left.into(),
                ..status("dc4", 10_000, &[])
            },
        ];
        let datacenters = datacenter_coordinates("dc1", vec!["b".into(), "a".into()], &known);
        assert_eq!(
            datacenters
                .iter()
                .map(|s| s.datacenter.as_str())
                .collect::<Vec<_>>(),
            ["dc1", "dc2", "dc3"]
        );
        assert_eq!(
            datacenters[0]
                .servers
                .iter()
                .map(|s| s.node.as_str())
                .collect::<Vec<_>>(),
            ["a", "b"]
        );
        let coord = |n: usize| datacenters[n].servers[0].coord.clone().unwrap();
        for (a, b, rtt) in [(0, 1, 0.080), (0, 2, 0.070), (1, 2, 0.020)] {
            let found = vivaldi::distance(&coord(a), &coord(b)).unwrap();
            assert!(
                (found - rtt).abs() < rtt * 0.1,
                "{a} {b}: {found} instead of {rtt}"
            );
        }
        let alone = datacenter_coordinates("dc1", vec!["a".into()], &[]);
        assert_eq!(
            (alone.len(), &alone[0].servers[0].coord),
            (1, &Some(vivaldi::unknown()))
        );
    }
}
