//! Findings of `doctor` on single points of failure. Nothing is broken yet, and a small federation
//! may accept them.

use std::collections::{BTreeMap, BTreeSet};

use causeway_proto::federation::{GatewayRecord, GatewayState, GatewayStatus};
use causeway_proto::findings::Kind;
use causeway_proto::member::Member;
use causeway_proto::verdict::{Finding, Severity};

/// The direct links of each datacenter.
type Links<'a> = BTreeMap<&'a str, BTreeSet<&'a str>>;

/// `lan`: the members of this datacenter. `only_holder`: the datacenter that alone has the CA key.
pub(super) fn findings(
    own: &str,
    known: &[GatewayStatus],
    lan: &[Member],
    only_holder: Option<&str>,
) -> Vec<Finding> {
    let members = records(known, |state| state != GatewayState::Left);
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
    // The record lists a dead gateway until it is removed.
    let living = lan
        .iter()
        .filter(|it| it.is_alive() && it.gateway_addr().is_some())
        .count();
    let alone = members
        .iter()
        .find(|record| record.datacenter == own && (record.gateways.len() == 1 || living == 1));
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

/// Warns of each datacenter that reaches the standby only through the primary.
pub(super) fn without_standby(
    own: &str,
    known: &[GatewayStatus],
    primary: &str,
    standby: &str,
) -> Vec<Finding> {
    let links = links(&records(known, |state| state == GatewayState::Linked));
    if !links.contains_key(primary) || !links.contains_key(standby) {
        return Vec::new();
    }
    let reached = reached(&links, standby, primary);
    let others = links.keys().filter(|name| !reached.contains(*name));
    let findings = others.map(|name| {
        let found = format!("{name} reaches the standby {standby} only through {primary}, and would be alone after its loss");
        Finding::new(Kind::StandbyPath, Severity::Warning, name, found)
            .advises(format!(
                "give {standby} an address that {name} can dial, such as a wss:// one, and add it to \"gateway.peers\" in {name}"
            ))
            .found_at(own)
    });
    findings.collect()
}

/// The records of this datacenter, and of the others that are in a suitable state.
fn records(known: &[GatewayStatus], suits: fn(GatewayState) -> bool) -> Vec<&GatewayRecord> {
    let statuses = known
        .iter()
        .filter(|status| status.local || suits(status.state()));
    statuses
        .filter_map(|status| status.record.as_ref())
        .collect()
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
    let mut neighbours = links
        .get(hub)
        .into_iter()
        .flatten()
        .filter(|name| **name != hub);
    // The only neighbour of a spoke needs no search.
    let Some(first) = neighbours
        .next()
        .filter(|_| neighbours.clone().next().is_some())
    else {
        return false;
    };
    let reached = reached(links, first, hub);
    neighbours.any(|name| !reached.contains(name))
}

/// The datacenter `lost`, and those that have a path to `start` without it.
fn reached<'a>(links: &Links<'a>, start: &'a str, lost: &'a str) -> BTreeSet<&'a str> {
    let mut reached = BTreeSet::from([lost]);
    let mut pending = vec![start];
    while let Some(name) = pending.pop() {
        if reached.insert(name) {
            pending.extend(links.get(name).into_iter().flatten());
        }
    }
    reached
}
