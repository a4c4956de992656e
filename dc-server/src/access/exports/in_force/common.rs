//! Computes the connections and the imports that two policies both allow.
//!
//! Blocks add up, so that is the sum of what each pair of blocks has in common.

use causeway_proto::config::{Import, Imports};
use causeway_util::network::Network;

use crate::access::exports::policy::Connect;

/// The blocks for connections. Their limits and `proxy_protocol` are those of `stored`.
pub(super) fn connect(stored: &[Connect], files: &[Connect]) -> Vec<Connect> {
    of_pairs(stored, files, |stored, files| {
        let datacenter = pattern(&stored.datacenter, &files.datacenter)?.to_owned();
        let from_nodes = if files.from_nodes.is_empty() {
            stored.from_nodes.clone()
        } else if stored.from_nodes.is_empty() {
            files.from_nodes.clone()
        } else {
            patterns(&stored.from_nodes, &files.from_nodes)?
        };
        Some(Connect {
            datacenter,
            services: patterns(&stored.services, &files.services)?,
            ports: ports(&stored.ports, &files.ports),
            udp_ports: ports(&stored.udp_ports, &files.udp_ports),
            networks: of_pairs(&stored.networks, &files.networks, network),
            listeners: stored.listeners && files.listeners,
            from_nodes,
            ..stored.clone()
        })
    })
}

/// The imports; `None`: all datacenters may answer.
pub(super) fn imports(stored: Option<&Imports>, files: Option<&Imports>) -> Option<Imports> {
    let (Some(stored), Some(files)) = (stored, files) else {
        return stored.or(files).cloned();
    };
    let rules = of_pairs(&stored.rules, &files.rules, |stored, files| {
        Some(Import {
            from: pattern(&stored.from, &files.from)?.to_owned(),
            services: patterns(&stored.services, &files.services)?,
        })
    });
    Some(Imports { rules })
}

/// What each item of `stored` has in common with each one of `files`.
fn of_pairs<T: Clone + PartialEq>(
    stored: &[T],
    files: &[T],
    common: impl Fn(&T, &T) -> Option<T>,
) -> Vec<T> {
    let mut all = Vec::new();
    for item in stored {
        // Most items are unchanged, and their pairs would only repeat parts of them.
        if files.contains(item) {
            all.push(item.clone());
        } else {
            all.extend(files.iter().filter_map(|other| common(item, other)));
        }
    }
    all
}

/// The names that match both lists; `None`: there is none.
fn patterns(stored: &[String], files: &[String]) -> Option<Vec<String>> {
    let all = of_pairs(stored, files, |a, b| pattern(a, b).map(str::to_owned));
    (!all.is_empty()).then_some(all)
}

/// Of two names or prefixes, one includes the other, or they have nothing in common.
fn pattern<'a>(one: &'a str, other: &'a str) -> Option<&'a str> {
    if includes(one, other) {
        return Some(other);
    }
    includes(other, one).then_some(one)
}

fn includes(wide: &str, narrow: &str) -> bool {
    let (wide, narrow) = (wide.to_lowercase(), narrow.to_lowercase());
    match wide.strip_suffix('*') {
        Some(prefix) => narrow.starts_with(prefix),
        None => wide == narrow,
    }
}

fn network(one: &Network, other: &Network) -> Option<Network> {
    if one.contains(other) {
        return Some(*other);
    }
    other.contains(one).then_some(*one)
}

fn ports(stored: &[u16], files: &[u16]) -> Vec<u16> {
    Vec::from_iter(stored.iter().copied().filter(|port| files.contains(port)))
}
