//! Findings of `doctor` on single points of failure. Their verdict is `NOTE`: nothing is broken,
//! and a small federation may accept them.

use std::collections::{BTreeMap, BTreeSet};

use causeway_proto::federation::{GatewayRecord, GatewayState, GatewayStatus};
use causeway_proto::findings::Kind;
use causeway_proto::verdict::{Finding, Severity};

/// The direct links of each datacenter.
type Links<'a> = BTreeMap<&'a str, BTreeSet<&'a str>>;

/// `only_holder`: the datacenter that alone has the CA key.
pub(super) fn findings(
    own: &str,
    known: &[GatewayStatus],
    only_holder: Option<&str>,
) -> Vec<Finding> {
    let members = known
        .iter()
        .filter(|status| status.local || status.state() != GatewayState::Left);
    let members: Vec<&GatewayRecord> = members
        .filter_map(|status| status.record.as_ref())
        .collect();
    if members.len() < 2 {
        return Vec::new();
    }
    let note = |kind, subject: &str, found: String, advice: &str| {
        Finding::new(kind, Severity::Note, subject, found)
            .advises(advice)
            .found_at(own)
    };

    let mut notes = Vec::new();
    notes.extend(only_holder.map(|holder| {
        note(
            Kind::SingleCaKey,
            holder,
            format!(
                "only {holder} has the CA key: without it no certificate is renewed and no \
                 datacenter joins"
            ),
            "keep a copy of the key outside all datacenters, or set \"gateway.ca_key_file\" in a \
             second datacenter that you trust as much",
        )
    }));
    let links = links(&members);
    notes.extend(links.keys().filter(|name| is_hub(&links, name)).map(|hub| {
        note(
            Kind::SingleHub,
            hub,
            format!("other datacenters reach each other only through {hub}"),
            "let the gateways of a second datacenter accept links, at an address that the others \
             reach (\"gateway.listen\", \"gateway.advertise\")",
        )
    }));
    let alone = members
        .iter()
        .find(|record| record.datacenter == own && record.gateways.len() == 1);
    notes.extend(alone.map(|_| {
        note(
            Kind::SingleGateway,
            own,
            format!("{own} has one gateway, and is cut off while that is down"),
            &format!("add another: `causeway federation token create -gateway -datacenter {own}`"),
        )
    }));
    notes
}

/// Advertised addresses do not show who can be dialled, so the links that exist are used.
fn links<'a>(members: &[&'a GatewayRecord]) -> Links<'a> {
    let names: BTreeSet<&str> = members
        .iter()
        .map(|record| record.datacenter.as_str())
        .collect();
    let mut links = Links::new();
    for record in members {
        for neighbour in record
            .neighbours
            .iter()
            .filter(|name| names.contains(name.as_str()))
        {
            links
                .entry(&record.datacenter)
                .or_default()
                .insert(neighbour);
            links
                .entry(neighbour)
                .or_default()
                .insert(&record.datacenter);
        }
    }
    links
}

/// Whether some neighbours of a datacenter have no path to each other without it.
fn is_hub(links: &Links<'_>, hub: &str) -> bool {
    let neighbours = |name: &str| links.get(name).into_iter().flatten().copied();
    let mut reached = BTreeSet::from([hub]);
    let mut pending: Vec<&str> = neighbours(hub).take(1).collect();
    let mut missing: BTreeSet<&str> = neighbours(hub).filter(|name| *name != hub).collect();
    while !missing.is_empty()
        && let Some(name) = pending.pop()
    {
        if reached.insert(name) {
            missing.remove(name);
            pending.extend(neighbours(name));
        }
    }
    !missing.is_empty()
}
