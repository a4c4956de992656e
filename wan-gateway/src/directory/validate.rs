//! Validates gateway records, and limits their size.

use causeway_proto::federation::v1::GatewayRecord;
use causeway_proto::name;
use prost::Message;

use super::hashed_neighbours;
use super::names::{MAX_CLAIM_BYTES, MAX_CLAIMS, MAX_CONTESTED};

/// Largest encoded record in bytes. At least 50 neighbours fit by name, or 1,400 as hashes.
pub const MAX_RECORD_BYTES: usize = 4096;
const MAX_ADDRESSES: usize = 16;
/// Servers and neighbours read from a record.
pub(super) const MAX_LIST_ENTRIES: usize = 1024;
/// Longest address: a DNS name, a colon and a port.
pub(super) const MAX_ADDRESS_BYTES: usize = 262;

/// Other gateways of its datacenter in a gateway's record.
pub(super) const MAX_COLLEAGUES: usize = MAX_ADDRESSES - 1;

fn address(text: &str) -> bool {
    !text.is_empty()
        && text.len() <= MAX_ADDRESS_BYTES
        && text.bytes().all(|b| b.is_ascii_graphic())
}

/// Checks a record from a peer: names and addresses must be well-formed, and it must fit into
/// [`MAX_RECORD_BYTES`]. `None`: rejected.
///
/// Lists that are too long are truncated, as by their author. Servers with malformed names are left
/// out, since their own datacenter may allow them.
pub(super) fn checked(mut record: GatewayRecord) -> Option<GatewayRecord> {
    let datacenter = |text: &String| name::own_datacenter(text).is_ok_and(|name| name == *text);
    let well_formed = datacenter(&record.datacenter)
        && name::node(&record.gateway).is_ok()
        && record.gateways.len() <= MAX_ADDRESSES
        && record.gateways.iter().all(|g| {
            name::node(&g.name).is_ok()
                && g.addresses.len() <= MAX_ADDRESSES
                && g.addresses.iter().all(|a| address(a))
        })
        && record.servers.len() <= MAX_LIST_ENTRIES
        && record.neighbours.len() <= MAX_LIST_ENTRIES
        && record.neighbours.iter().all(datacenter)
        && record.neighbour_rtt_us.len() <= record.neighbours.len()
        && record.neighbour_identities.len() <= record.neighbours.len()
        && record.hashed_neighbours.len() <= MAX_RECORD_BYTES
        && record.contested.len() <= MAX_CONTESTED
        && record.contested.iter().all(datacenter)
        && record.claims.len() <= MAX_CLAIMS
        && record
            .claims
            .iter()
            .all(|claim| claim.encoded_len() <= MAX_CLAIM_BYTES);
    if !well_formed {
        return None;
    }
    record
        .servers
        .retain(|s| name::node(&s.name).is_ok() && (s.address.is_empty() || address(&s.address)));
    fit(record, |_, _| {})
}

/// Shortens our own record. Hashes stand for the neighbours whose names do not fit.
pub(super) fn fit_own(record: GatewayRecord) -> Option<GatewayRecord> {
    fit(record, hashed_neighbours::add)
}

/// Truncates the lists of servers and neighbours until the record fits; `None`: it is too long
/// without them. `on_cut` receives the names that are removed.
fn fit(
    mut record: GatewayRecord,
    on_cut: fn(&mut GatewayRecord, &[String]),
) -> Option<GatewayRecord> {
    while record.encoded_len() > MAX_RECORD_BYTES || record.neighbours.len() > MAX_LIST_ENTRIES {
        // By an eighth at a time: few steps, little loss.
        let shorter = |len: usize| len - len.div_ceil(8);
        let hashes = record.hashed_neighbours.len();
        if record.servers.len() > record.neighbours.len() + hashes {
            record.servers.truncate(shorter(record.servers.len()));
        } else if !record.neighbours.is_empty() {
            let cut = record
                .neighbours
                .split_off(shorter(record.neighbours.len()));
            on_cut(&mut record, &cut);
            record.neighbour_rtt_us.truncate(record.neighbours.len());
            record
                .neighbour_identities
                .truncate(record.neighbours.len());
        } else if hashes > 0 {
            record.hashed_neighbours.truncate(shorter(hashes));
        } else {
            return None;
        }
    }
    Some(record)
}

#[cfg(test)]
mod tests {
    use causeway_proto::federation::v1::{Gateway, NameClaim, Server, SignedRecord};

    use super::*;

    fn gateway_record() -> GatewayRecord {
        GatewayRecord {
            datacenter: "b".into(),
            gateway: "g".into(),
            incarnation: 1,
            version: 1,
            ..GatewayRecord::default()
        }
    }

    fn long_claim() -> NameClaim {
        NameClaim {
            since: 1,
            proof: Some(SignedRecord {
                record: vec![0; MAX_CLAIM_BYTES],
                ..SignedRecord::default()
            }),
        }
    }

    #[test]
    fn a_record_that_is_not_well_formed_is_refused() {
        let gateway = |name: &str, addresses: Vec<String>| Gateway {
            name: name.into(),
            addresses,
        };
        let bad = [
            GatewayRecord {
                datacenter: String::new(),
                ..gateway_record()
            },
            GatewayRecord {
                datacenter: "B".into(),
                ..gateway_record()
            },
            GatewayRecord {
                gateway: String::new(),
                ..gateway_record()
            },
            GatewayRecord {
                gateway: "g/x".into(),
                ..gateway_record()
            },
            GatewayRecord {
                gateways: vec![gateway("g", vec!["a:1".into(); 100])],
                ..gateway_record()
            },
            GatewayRecord {
                gateways: vec![gateway("g", vec!["a\n:1".into()])],
                ..gateway_record()
            },
            GatewayRecord {
                gateways: vec![gateway("\u{1b}[31m", vec![])],
                ..gateway_record()
            },
            GatewayRecord {
                neighbours: vec!["x".repeat(65)],
                ..gateway_record()
            },
            GatewayRecord {
                neighbour_rtt_us: vec![1],
                ..gateway_record()
            },
            GatewayRecord {
                neighbour_identities: vec![1],
                ..gateway_record()
            },
            GatewayRecord {
                contested: vec!["a\nb".into()],
                ..gateway_record()
            },
            GatewayRecord {
                claims: vec![NameClaim::default(); 5],
                ..gateway_record()
            },
            GatewayRecord {
                claims: vec![long_claim()],
                ..gateway_record()
            },
            // Too long even without servers and neighbours.
            GatewayRecord {
                gateways: vec![gateway("g", vec!["a".repeat(262); 16]); 2],
                ..gateway_record()
            },
        ];
        for record in bad {
            assert_eq!(checked(record.clone()), None, "{record:?}");
        }
        assert_eq!(checked(gateway_record()), Some(gateway_record()));
    }

    #[test]
    fn servers_with_malformed_names_are_left_out() {
        let server = |name: &str| Server {
            name: name.into(),
            address: "10.0.0.1:8300".into(),
        };
        let reported = GatewayRecord {
            servers: vec![server(&"s".repeat(3 << 20)), server("s1"), server("a\nb")],
            ..gateway_record()
        };
        assert_eq!(checked(reported).unwrap().servers, [server("s1")]);
    }

    #[test]
    fn long_lists_are_shortened_until_the_record_fits() {
        let neighbours: Vec<String> = (0..1000).map(|n| format!("datacenter-{n}")).collect();
        let long = GatewayRecord {
            neighbour_rtt_us: vec![80_000; 1000],
            neighbours,
            ..gateway_record()
        };
        let short = checked(long.clone()).unwrap();
        assert!(
            (MAX_RECORD_BYTES * 3 / 4..=MAX_RECORD_BYTES).contains(&short.encoded_len()),
            "{}",
            short.encoded_len()
        );
        assert!(long.neighbours.starts_with(&short.neighbours));
        assert_eq!(short.neighbours.len(), short.neighbour_rtt_us.len());
        // Truncating it again changes nothing, so that all gateways hold the same record.
        assert_eq!(checked(short.clone()), Some(short));
    }
}
