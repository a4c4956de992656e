//! Hashes that stand for the neighbours whose names do not fit into a record.
//!
//! A hub sends its record to every spoke whenever one spoke comes or goes, so the record must not
//! grow with the federation. A hash takes two or three bytes. The reader finds the name among the
//! datacenters that it knows, and takes the round-trip time from the record of the other end.

use std::collections::{BTreeSet, HashMap};

use causeway_proto::federation::v1::GatewayRecord;
use causeway_util::hash::stable_hash;

/// The hash of a datacenter's name.
pub(super) fn hash(datacenter: &str) -> u32 {
    (stable_hash(&[datacenter]) >> 40) as u32
}

/// The hashes in a record.
pub(super) fn decode(record: &GatewayRecord) -> impl Iterator<Item = u32> {
    record.hashed_neighbours.iter().scan(0_u32, |sum, step| {
        *sum = sum.wrapping_add(*step);
        Some(*sum)
    })
}

/// Adds the hashes of these names to a record.
pub(super) fn add(record: &mut GatewayRecord, names: &[String]) {
    let added = names.iter().map(|name| hash(name));
    let hashes: BTreeSet<u32> = decode(record).chain(added).collect();
    let mut previous = 0;
    let step = |hash: u32| hash - std::mem::replace(&mut previous, hash);
    record.hashed_neighbours = hashes.into_iter().map(step).collect();
}

/// Whether a record lists this datacenter as a neighbour, by name or by hash.
pub fn lists_neighbour(record: &GatewayRecord, datacenter: &str) -> bool {
    let wanted = hash(datacenter);
    record.neighbours.iter().any(|name| name == datacenter)
        || decode(record).any(|hash| hash == wanted)
}

/// The known datacenters by their hashes.
pub(super) struct NamesByHash<'a>(HashMap<u32, BTreeSet<&'a str>>);

impl<'a> NamesByHash<'a> {
    pub(super) fn new(names: impl Iterator<Item = &'a str>) -> Self {
        let mut by_hash = HashMap::<u32, BTreeSet<&str>>::new();
        for name in names {
            by_hash.entry(hash(name)).or_default().insert(name);
        }
        Self(by_hash)
    }

    /// Whether another datacenter has the same hash as this one.
    pub(super) fn is_ambiguous(&self, datacenter: &str) -> bool {
        let mut names = self.0.get(&hash(datacenter)).into_iter().flatten();
        names.any(|name| *name != datacenter)
    }

    /// The names behind the hashes in a record.
    pub(super) fn resolve(&self, record: &GatewayRecord) -> Vec<&'a str> {
        let hashes: BTreeSet<u32> = decode(record).collect();
        let names = hashes.iter().filter_map(|hash| self.0.get(hash));
        names.flatten().copied().collect()
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "any instant")]
mod tests {
    use std::time::{Duration, Instant};

    use causeway_proto::federation::v1::SignedRecord;
    use prost::Message;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::super::path::{DirectLink, paths};
    use super::super::{Directory, MAX_RECORD_BYTES};
    use super::*;

    /// A directory with the records of these spokes, each of which reports a link to `hub`.
    fn knowing(own: &str, spokes: &BTreeSet<String>) -> Directory {
        let record = |name: &String| {
            let mut spoke = Directory::new(name, "g", 1, Vec::new());
            spoke.update(Vec::new(), ["hub".to_owned()].into());
            (spoke.own().clone(), SignedRecord::default())
        };
        let mut directory = Directory::new(own, "g", 1, Vec::new());
        directory.merge_signed(Instant::now(), 1, spokes.iter().map(record).collect());
        directory
    }

    /// Checks that another spoke finds paths to the linked spokes, and to no others.
    fn assert_paths(spokes: &BTreeSet<String>, linked: &BTreeSet<String>) {
        let mut hub = knowing("hub", spokes);
        hub.update(Vec::new(), linked.clone());
        assert!(hub.own().encoded_len() <= MAX_RECORD_BYTES);
        assert_eq!(hub.unannounced_neighbours(), 0);
        for name in spokes {
            assert_eq!(lists_neighbour(hub.own(), name), linked.contains(name));
        }

        let mut reader = knowing("reader", spokes);
        let signed = vec![(hub.own().clone(), SignedRecord::default())];
        reader.merge_signed(Instant::now(), 1, signed);
        let link = DirectLink {
            conn: 1,
            datacenter: "hub",
            rtt: Duration::ZERO,
        };
        let mut table = paths("reader", &[link], &reader.graph(), &[]);
        table.remove("hub");
        assert!(
            table.keys().eq(linked),
            "{} of {}",
            table.len(),
            linked.len()
        );
        assert!(reader.merged("hub").unwrap().neighbours.iter().eq(linked));
    }

    #[test]
    fn a_hub_announces_a_thousand_spokes_of_any_name() {
        for seed in 0..4 {
            let mut rng = StdRng::seed_from_u64(seed);
            let name = |n| format!("{}{n}", "s".repeat(rng.random_range(1..56)));
            let spokes: BTreeSet<String> = (0..1200).map(name).collect();
            let linked = spokes.iter().filter(|_| rng.random_bool(0.9));
            assert_paths(&spokes, &linked.cloned().collect());
        }
    }

    #[test]
    fn a_dead_spoke_is_not_mistaken_for_a_linked_one_with_the_same_hash() {
        let mut seen = HashMap::new();
        let (alive, dead) = (0..1_000_000)
            .map(|n| format!("z{n}"))
            .find_map(|name| Some((seen.insert(hash(&name), name.clone())?, name)))
            .unwrap();
        let linked: BTreeSet<String> = (0..900).map(|n| format!("s{n}")).chain([alive]).collect();
        assert_paths(&linked.iter().cloned().chain([dead]).collect(), &linked);
    }

    #[test]
    fn a_spoke_is_named_when_another_datacenter_claims_its_name() {
        let link = |directory: &mut Directory, names: &BTreeSet<String>, identity: &str| {
            let linked = names.iter().map(|name| (name.clone(), identity.to_owned()));
            directory.set_name_claims(&linked.collect(), Vec::new(), Vec::new(), 0);
            directory.update(Vec::new(), names.clone());
        };
        let spokes: BTreeSet<String> = (0..1000).map(|n| format!("s{n}")).collect();
        let twice = BTreeSet::from(["s999".to_owned()]);
        let mut other = Directory::new("other", "g", 1, Vec::new());
        link(&mut other, &twice, "second");

        let mut hub = knowing("hub", &spokes);
        hub.merge_signed(
            Instant::now(),
            1,
            vec![(other.own().clone(), SignedRecord::default())],
        );
        link(&mut hub, &spokes, "first");
        other.merge_signed(
            Instant::now(),
            1,
            vec![(hub.own().clone(), SignedRecord::default())],
        );
        assert_eq!(other.disputed(|_| true), twice);
    }

    #[test]
    fn hashes_are_limited() {
        let spokes: BTreeSet<String> = (0..3000).map(|n| format!("s{n}")).collect();
        let mut hub = Directory::new("hub", "g", 1, Vec::new());
        hub.update(Vec::new(), spokes.clone());
        assert!(hub.own().encoded_len() <= MAX_RECORD_BYTES);
        assert!((1..1500).contains(&hub.unannounced_neighbours()));
    }
}
