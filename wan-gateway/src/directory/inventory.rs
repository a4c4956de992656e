//! Inventories: lists of hashes by which two gateways find the records that only one of them has.

use std::collections::BTreeSet;

use causeway_proto::federation::v1::GatewayRecord;

use super::{Directory, fingerprint};

/// A hash of all that makes a copy of a record worth sending. Unlike the digest it covers the
/// catalog summary, and whether the record is signed.
fn item(record: &GatewayRecord, is_signed: bool) -> u64 {
    let catalog = record.catalog.map_or(0, |catalog| catalog.number);
    fingerprint(record)
        .wrapping_add(catalog.wrapping_mul(2))
        .wrapping_add(u64::from(is_signed))
}

impl Directory {
    fn own_item(&self) -> u64 {
        // Our record is signed from the moment that it has an expiry.
        item(&self.own, self.own.until > 0)
    }

    /// A hash for each record that is gossiped.
    pub fn inventory(&self) -> BTreeSet<u64> {
        let others = self.signed_entries().map(|entry| item(&entry.record, true));
        others.chain([self.own_item()]).collect()
    }

    /// The gossiped records that a peer with this inventory lacks.
    pub fn missing_from(&self, inventory: &BTreeSet<u64>) -> Vec<GatewayRecord> {
        let mut missing = Vec::new();
        if !inventory.contains(&self.own_item()) {
            missing.push(self.own.clone());
        }
        for entry in self.signed_entries() {
            if !inventory.contains(&item(&entry.record, true)) {
                missing.push(entry.record.clone());
            }
        }
        missing
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "any instant")]
mod tests {
    use std::time::Instant;

    use causeway_proto::federation::v1::{CatalogSummary, SignedRecord};

    use super::*;

    #[test]
    fn only_what_differs_is_missing() {
        let now = Instant::now();
        let new = |name: &str| {
            let mut directory = Directory::new(name, "g", 1, Vec::new());
            directory.renew(100);
            directory
        };
        let (mut a, mut b, mut c) = (new("a"), new("b"), new("c"));
        let learn = |directory: &mut Directory, record: &GatewayRecord| {
            directory.merge_signed(now, 1, vec![(record.clone(), SignedRecord::default())]);
        };
        let missing = |from: &Directory, at: &Directory| -> Vec<String> {
            let records = from.missing_from(&at.inventory()).into_iter();
            records.map(|record| record.datacenter).collect()
        };

        learn(&mut a, c.own());
        assert_eq!(missing(&a, &b), ["a", "c"]);
        learn(&mut b, a.own());
        learn(&mut b, c.own());
        assert_eq!(missing(&a, &b), [""; 0]);

        learn(&mut a, &c.catalog(CatalogSummary::default()));
        assert_eq!(missing(&a, &b), ["c"], "a newer summary");

        let mut restarted = new("b");
        restarted.restore(now, 1, a.all_records());
        assert_eq!(missing(&a, &restarted), ["a", "c"], "the signatures");
    }
}
