//! Works out which datacenters reach each other.

use std::collections::{BTreeMap, BTreeSet};

/// Each datacenter, with those that it has a direct link to.
pub type Links = BTreeMap<String, Vec<String>>;

/// The groups of datacenters that reach each other, directly or through relays.
pub fn groups<'a>(links: &'a Links, without: Option<&str>) -> Vec<BTreeSet<&'a str>> {
    let mut groups: Vec<BTreeSet<&str>> = Vec::new();
    let is_left = |name: &&String| Some(name.as_str()) != without && links.contains_key(*name);
    for (name, neighbours) in links.iter().filter(|(name, _)| is_left(name)) {
        let mut group: BTreeSet<&str> = neighbours
            .iter()
            .chain([name])
            .filter(is_left)
            .map(String::as_str)
            .collect();
        let (apart, touching): (Vec<_>, Vec<_>) = groups
            .into_iter()
            .partition(|other| other.is_disjoint(&group));
        group.extend(touching.into_iter().flatten());
        groups = apart;
        groups.push(group);
    }
    groups.sort();
    groups
}
