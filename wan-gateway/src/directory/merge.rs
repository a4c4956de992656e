//! Decides which record of a gateway counts.
//!
//! Only a datacenter can speak for itself, so an [`Entry`] holds a record of one of the three kinds
//! of [`Origin`]. What a third datacenter says without the author's signature never gets here. No
//! datacenter can therefore invent another one, declare it as left, or redirect its links.
//!
//! The record with the higher [`rank`] wins. A record whose incarnation lies more than an hour in
//! the future ranks lowest, so that a wrong clock cannot block later updates.

use std::collections::BTreeSet;
use std::time::Instant;

use causeway_proto::federation::v1::{GatewayRecord, SignedRecord};

/// How far in the future an incarnation may lie, in milliseconds. Certificates tolerate as much
/// clock skew.
const MAX_INCARNATION_LEAD_MS: u64 = 3_600_000;

/// Whether an incarnation can be the start time of a gateway.
pub(super) fn is_plausible(incarnation: u64, unix_ms: u64) -> bool {
    incarnation <= unix_ms.saturating_add(MAX_INCARNATION_LEAD_MS)
}

/// Order of the records of one gateway: by version, then by catalog. Records from the future rank
/// lowest, so that no number is too high to be replaced.
pub(super) fn rank(record: &GatewayRecord, unix_ms: u64) -> (bool, u64, u64, u64) {
    (
        is_plausible(record.incarnation, unix_ms),
        record.incarnation,
        record.version,
        record.catalog.map_or(0, |catalog| catalog.number),
    )
}

/// Why a record is believed.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Origin {
    /// A gateway of its datacenter signed it. Only such a record is forwarded.
    Signed(SignedRecord),
    /// It came over a link to its datacenter. The record in a greeting has no better origin if
    /// the two clocks disagree so much that its signature has expired here.
    Link,
    /// It was believed once, but its certificate has expired, or its signature was not saved. Its
    /// datacenter is still dialled, and shown as unreachable instead of being forgotten.
    Remembered,
}

/// The record of one gateway, with its origin.
#[derive(Debug, Clone)]
pub(super) struct Entry {
    pub(super) record: GatewayRecord,
    origin: Origin,
    /// When it was last updated or linked.
    pub(super) alive: Instant,
}

/// Effect of a received record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RecordChange {
    /// Nothing new.
    No,
    /// Changes the catalog summary only.
    CatalogSummary,
    /// Changes more than that.
    Yes,
}

impl Entry {
    pub(super) fn new(now: Instant, record: GatewayRecord, origin: Origin) -> Self {
        Self {
            record,
            origin,
            alive: now,
        }
    }

    /// Merges another record of the same gateway.
    pub(super) fn merge(
        &mut self,
        now: Instant,
        unix_ms: u64,
        record: GatewayRecord,
        origin: Origin,
    ) -> RecordChange {
        let is_signed = matches!(origin, Origin::Signed(_));
        let wins = if is_signed {
            self.needs(&record, unix_ms)
        } else {
            rank(&record, unix_ms) > rank(&self.record, unix_ms)
        };
        if !wins {
            return RecordChange::No;
        }

        let is_same_version = record.incarnation == self.record.incarnation
            && record.version == self.record.version
            && record.until == self.record.until
            && record.left == self.record.left;
        let change = if is_same_version && is_signed == self.proof().is_some() {
            RecordChange::CatalogSummary
        } else {
            RecordChange::Yes
        };
        *self = Self::new(now, record, origin);
        change
    }

    /// Whether this record would replace ours if its signature is good.
    pub(super) fn needs(&self, record: &GatewayRecord, unix_ms: u64) -> bool {
        let theirs = rank(record, unix_ms);
        let ours = rank(&self.record, unix_ms);
        match self.origin {
            Origin::Signed(_) => theirs > ours,
            // The signature of the same record makes it one that can be forwarded.
            Origin::Link => theirs >= ours,
            // Nobody else can get ours, so the gateways agree only if we take theirs.
            Origin::Remembered => true,
        }
    }

    /// The record's signature.
    pub(super) fn proof(&self) -> Option<&SignedRecord> {
        match &self.origin {
            Origin::Signed(proof) => Some(proof),
            Origin::Link | Origin::Remembered => None,
        }
    }

    /// Whether the record counts as evidence in a dispute about a name.
    pub(super) fn is_evidence(&self) -> bool {
        self.origin != Origin::Remembered && !self.record.left
    }

    /// Drops the signature if one of these expired certificates made it; returns whether it did.
    pub(super) fn distrust(&mut self, certificates: &BTreeSet<Vec<u8>>) -> bool {
        let has_expired = self
            .proof()
            .is_some_and(|proof| certificates.contains(&proof.certificate));
        if has_expired {
            self.origin = Origin::Remembered;
        }
        has_expired
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "an instant to count from")]
mod tests {
    use causeway_proto::federation::v1::CatalogSummary;

    use super::*;

    const NOW: u64 = 1_800_000_000_000;

    fn record(incarnation: u64, version: u64) -> GatewayRecord {
        GatewayRecord {
            datacenter: "b".into(),
            gateway: "g".into(),
            incarnation,
            version,
            ..GatewayRecord::default()
        }
    }

    fn signed() -> Origin {
        Origin::Signed(SignedRecord::default())
    }

    #[test]
    fn the_higher_rank_wins_and_a_signature_decides_the_rest() {
        let now = Instant::now();
        // The entry has version 2. The last column is the lowest version that replaces it.
        for (ours, theirs, lowest) in [
            (signed(), signed(), 3),
            (signed(), Origin::Link, 3),
            (signed(), Origin::Remembered, 3),
            (Origin::Link, signed(), 2),
            (Origin::Link, Origin::Link, 3),
            (Origin::Remembered, signed(), 1),
            (Origin::Remembered, Origin::Link, 3),
        ] {
            for version in 1..=3 {
                let mut entry = Entry::new(now, record(NOW, 2), ours.clone());
                let change = entry.merge(now, NOW, record(NOW, version), theirs.clone());
                let expected = if version >= lowest {
                    (RecordChange::Yes, version, &theirs)
                } else {
                    (RecordChange::No, 2, &ours)
                };
                assert_eq!(
                    (change, entry.record.version, &entry.origin),
                    expected,
                    "{ours:?} meets version {version} from {theirs:?}"
                );
            }
        }
    }

    #[test]
    fn no_number_is_so_high_that_nothing_replaces_it() {
        let now = Instant::now();
        for origin in [Origin::Link, signed()] {
            let highest = record(u64::MAX, u64::MAX);
            let mut entry = Entry::new(now, highest.clone(), origin.clone());
            let change = entry.merge(now, NOW, record(NOW, 1), origin.clone());
            assert_eq!(change, RecordChange::Yes);
            assert_eq!(entry.merge(now, NOW, highest, origin), RecordChange::No);
            assert_eq!(entry.record, record(NOW, 1));
        }
    }

    #[test]
    fn a_new_catalog_alone_is_a_lesser_change() {
        let now = Instant::now();
        let reported = |number| GatewayRecord {
            catalog: Some(CatalogSummary {
                number,
                index: number,
                ..CatalogSummary::default()
            }),
            ..record(NOW, 1)
        };
        let mut entry = Entry::new(now, reported(1), signed());
        let change = entry.merge(now, NOW, reported(2), signed());
        assert_eq!(change, RecordChange::CatalogSummary);
        let change = entry.merge(now, NOW, reported(1), signed());
        assert_eq!(change, RecordChange::No);
        assert_eq!(entry.record, reported(2));
    }
}
