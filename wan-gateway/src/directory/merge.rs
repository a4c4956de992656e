//! Merging of the records of one gateway: its own record, and what other datacenters report of it.
//!
//! A record is trusted (*first-hand*) if its gateway signed it, whoever forwarded it, or if it came
//! over a link to its own datacenter, which the certificate proves. Gateways of older releases do
//! not sign: others may add to their records (*hearsay*), but remove nothing. So no datacenter can
//! declare another one as left, or redirect its links.
//!
//! An [`Entry`] is sans-IO, and only the directory changes it. It keeps the *newest* record, which
//! is forwarded and counts for the digest, and the *combined* record, which is used for dials and
//! paths.
//!
//! # States of an entry
//!
//! | state | newest record | combined record |
//! |---|---|---|
//! | hearsay | hearsay | the newest |
//! | first-hand | first-hand, without a signature | the newest |
//! | extended | hearsay | the last first-hand one, with the newest added |
//! | signed | signed | the newest |
//!
//! Records are ordered by [`rank`]. A first-hand record is ignored unless it outranks the last
//! first-hand one, or brings the signature of the same one. Hearsay is ignored unless it outranks
//! the newest record. A record that is not ignored has this effect:
//!
//! - A signed record makes the entry *signed*, even if hearsay had a higher rank.
//! - An unsigned first-hand record makes it *first-hand*, or *extended* if hearsay still outranks
//!   the record.
//! - Hearsay makes a *first-hand* entry *extended*, and never changes a *signed* one.
//!
//! # Failures
//!
//! - A record whose incarnation lies more than an hour in the future ranks lowest, so that a wrong
//!   clock or a forged number cannot block later updates.
//! - When the certificate of a signature expires, the entry becomes *hearsay* with an empty name as
//!   its source. That name records that the datacenter was once confirmed.
//! - When a datacenter that forwarded the newest record is removed from the federation, an
//!   *extended* entry becomes *first-hand* again, and a *hearsay* entry is dropped.
//!
//! # Invariants
//!
//! - A signed entry has no sources, and only an entry with sources keeps a separate first-hand
//!   record.
//! - The combined record is the one that the table names.
//! - Hearsay never marks a gateway as left whose first-hand record is kept and says otherwise.

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::time::Instant;

use causeway_proto::federation::v1::{CatalogSummary, Gateway, GatewayRecord, SignedRecord};

/// How far in the future an incarnation may lie, in milliseconds. Certificates tolerate as much
/// clock skew.
const MAX_INCARNATION_LEAD_MS: u64 = 3_600_000;
/// Addresses of one gateway.
const MAX_ADDRESSES: usize = 16;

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
        number(record),
    )
}

/// Number of the catalog summary.
fn number(record: &GatewayRecord) -> u64 {
    record.catalog.map_or(0, |c: CatalogSummary| c.number)
}

/// Origin of a record.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Origin {
    /// Signed by a gateway of its own datacenter.
    Signed(SignedRecord),
    /// Received over a link from a gateway of its own datacenter.
    Own,
    /// Forwarded by these datacenters.
    Others(Vec<String>),
}

impl Origin {
    fn parts(self) -> (Vec<String>, Option<SignedRecord>) {
        match self {
            Self::Signed(proof) => (Vec::new(), Some(proof)),
            Self::Own => (Vec::new(), None),
            Self::Others(sources) => (sources, None),
        }
    }
}

/// The record of one gateway, with its origin.
#[derive(Debug, Clone)]
pub(super) struct Entry {
    /// The newest record.
    newest: GatewayRecord,
    /// Datacenters that forwarded it; empty: received from its own datacenter.
    sources: Vec<String>,
    /// The gateway's signature of the newest record.
    proof: Option<SignedRecord>,
    /// The last record from its own datacenter, if the newest came from another one.
    own: Option<GatewayRecord>,
    /// The combined record that is used.
    pub(super) combined: GatewayRecord,
    /// When it was last updated or linked.
    pub(super) alive: Instant,
}

/// Effect of a received record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RecordChange {
    /// Nothing new.
    No,
    /// Changes the combined record here, but is nothing new to others.
    Here,
    /// Changes the catalog summary only.
    CatalogSummary,
    /// Changes more than that.
    Yes,
}

impl Entry {
    pub(super) fn new(now: Instant, record: GatewayRecord, from: Origin) -> Self {
        let (sources, proof) = from.parts();
        Self {
            newest: record.clone(),
            sources,
            proof,
            own: None,
            combined: record,
            alive: now,
        }
    }

    /// Merges another record of the same gateway.
    pub(super) fn merge(
        &mut self,
        now: Instant,
        unix_ms: u64,
        record: GatewayRecord,
        from: Origin,
    ) -> RecordChange {
        let (sources, proof) = from.parts();
        let rank = |record: &GatewayRecord| rank(record, unix_ms);
        // All that the digest depends on, besides the signature.
        let state = |it: &GatewayRecord| (it.incarnation, it.version, it.until, it.left);
        let first_hand = sources.is_empty();

        // A first-hand record competes with the last first-hand one, and hearsay with the newest of
        // all.
        let own = if self.sources.is_empty() {
            Some(&self.newest)
        } else {
            self.own.as_ref()
        };
        let known = if first_hand { own } else { Some(&self.newest) };
        // A signature that arrives after the record makes it one that can be forwarded.
        let proves = proof.is_some() && self.proof.is_none();
        if known.is_some_and(|known| {
            rank(&record) < rank(known) || rank(&record) == rank(known) && !proves
        }) {
            return RecordChange::No;
        }

        // Hearsay never changes a signed record.
        if !first_hand && self.proof.is_some() {
            return RecordChange::No;
        }

        let change = match rank(&record).cmp(&rank(&self.newest)) {
            // Signed: unsigned reports no longer matter.
            Ordering::Less | Ordering::Equal if proof.is_some() => {
                self.newest = record;
                self.sources = sources;
                self.own = None;
                RecordChange::Here
            }
            // From its own datacenter, while others report a newer one.
            Ordering::Less => {
                self.own = Some(record);
                RecordChange::Here
            }
            // Confirms what others reported before.
            Ordering::Equal => {
                self.newest = record;
                self.sources = sources;
                self.own = None;
                RecordChange::Here
            }
            Ordering::Greater => {
                let catalog = state(&record) == state(&self.newest)
                    && proof.is_some() == self.proof.is_some();
                let spoke = self.is_confirmed();
                let before = std::mem::replace(&mut self.newest, record);
                if first_hand {
                    self.own = None;
                } else if self.sources.is_empty() {
                    self.own = Some(before);
                }
                self.sources = sources;
                if spoke && !self.is_confirmed() {
                    // Its own record is not kept (`distrust`, files of older releases), but the
                    // fact that there was one is.
                    self.sources.push(String::new());
                }
                if catalog {
                    RecordChange::CatalogSummary
                } else {
                    RecordChange::Yes
                }
            }
        };

        // The signature belongs to the newest record.
        if change != RecordChange::Here || self.own.is_none() {
            self.proof = proof;
        }
        self.combined = self.own.as_ref().map_or_else(
            || self.newest.clone(),
            |own| with_reports(own, &self.newest),
        );
        self.alive = now;
        change
    }

    /// Signature of the newest record.
    pub(super) fn proof(&self) -> Option<&SignedRecord> {
        self.proof.as_ref()
    }

    /// If one of these expired certificates signed the newest record, treats it as hearsay until
    /// the gateway signs again. Returns whether it did.
    pub(super) fn distrust(&mut self, certificates: &BTreeSet<Vec<u8>>) -> bool {
        let signed = self
            .proof
            .take_if(|proof| certificates.contains(&proof.certificate))
            .is_some();
        if signed {
            self.sources = vec![String::new()];
        }
        signed
    }

    /// Whether a signed record would change anything.
    pub(super) fn needs(&self, record: &GatewayRecord, unix_ms: u64) -> bool {
        let own = if self.sources.is_empty() {
            Some(&self.newest)
        } else {
            self.own.as_ref()
        };
        let new = rank(record, unix_ms);
        let known = own.map(|own| rank(own, unix_ms));
        known.is_none_or(|known| new > known || new == known && self.proof.is_none())
    }

    /// The newest record.
    pub(super) fn newest(&self) -> &GatewayRecord {
        &self.newest
    }

    /// Datacenters that forwarded it; empty: received from its own datacenter.
    pub(super) fn sources(&self) -> &[String] {
        &self.sources
    }

    /// The newest record, as it is forwarded.
    pub(super) fn outgoing(&self) -> GatewayRecord {
        GatewayRecord {
            told_by: self.sources.clone(),
            ..self.newest.clone()
        }
    }

    /// The records to save; the last source is the gateway's own datacenter if that sent them.
    pub(super) fn saved(&self) -> impl Iterator<Item = GatewayRecord> {
        let own = |record: &GatewayRecord| GatewayRecord {
            told_by: vec![record.datacenter.clone()],
            ..record.clone()
        };
        let newest = if self.sources.is_empty() {
            own(&self.newest)
        } else {
            self.outgoing()
        };
        self.own.as_ref().map(own).into_iter().chain([newest])
    }

    /// The datacenter that last forwarded it, if its own datacenter never confirmed it.
    pub(super) fn sole_source(&self) -> Option<&str> {
        self.own
            .is_none()
            .then(|| self.sources.last().map(String::as_str))
            .flatten()
    }

    /// Whether its own datacenter ever confirmed it.
    pub(super) fn is_confirmed(&self) -> bool {
        self.sole_source().is_none_or(str::is_empty)
    }

    /// Removes what these datacenters told or forwarded; returns whether anything is left.
    pub(super) fn forget(&mut self, removed: &BTreeSet<String>) -> bool {
        if !self.sources.iter().any(|dc| removed.contains(dc)) {
            return true;
        }
        let Some(own) = self.own.take() else {
            return false;
        };
        self.newest = own.clone();
        self.sources = Vec::new();
        self.combined = own;
        true
    }

    /// Panics if an invariant of the module comment is violated.
    pub(super) fn check_invariants(&self) {
        assert!(
            self.proof.is_none() || self.sources.is_empty(),
            "a signed record counts as hearsay: {self:?}"
        );

        let Some(own) = &self.own else {
            return assert_eq!(
                self.combined, self.newest,
                "the record in use is not the newest"
            );
        };
        assert!(
            !self.sources.is_empty(),
            "two first-hand records are kept: {self:?}"
        );
        assert_eq!(
            self.combined,
            with_reports(own, &self.newest),
            "the record in use is outdated"
        );
        assert!(
            own.left || !self.combined.left,
            "hearsay made a gateway leave: {self:?}"
        );
    }
}

/// Adds reports of others to a gateway's own record.
fn with_reports(own: &GatewayRecord, reported: &GatewayRecord) -> GatewayRecord {
    let mut record = own.clone();
    // It may have returned.
    record.left &= reported.left;
    let known: BTreeSet<&String> = own.neighbours.iter().collect();
    record.neighbour_rtt_us.resize(record.neighbours.len(), 0);
    for (i, neighbour) in reported
        .neighbours
        .iter()
        .enumerate()
        .filter(|(_, n)| !known.contains(n))
    {
        record.neighbours.push(neighbour.clone());
        record
            .neighbour_rtt_us
            .push(reported.neighbour_rtt_us.get(i).copied().unwrap_or(0));
    }

    for Gateway { name, addresses } in &reported.gateways {
        match record.gateways.iter_mut().find(|g| g.name == *name) {
            Some(gateway) => {
                let new = addresses
                    .iter()
                    .filter(|a| !gateway.addresses.contains(a))
                    .cloned()
                    .collect::<Vec<_>>();
                gateway.addresses.extend(new);
                gateway.addresses.truncate(MAX_ADDRESSES);
            }
            None => record.gateways.push(Gateway {
                name: name.clone(),
                addresses: addresses.clone(),
            }),
        }
    }

    record.catalog = reported.catalog.or(own.catalog);
    record
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "an instant to count from")]
mod tests {
    use super::*;

    const NOW: u64 = 1_800_000_000_000;

    fn gateway_record(incarnation: u64, version: u64) -> GatewayRecord {
        let gateways = vec![Gateway {
            name: "g".into(),
            addresses: vec![format!("10.0.0.{version}:443")],
        }];
        let neighbours = vec![format!("n{version}")];
        GatewayRecord {
            datacenter: "b".into(),
            gateway: "g".into(),
            incarnation,
            version,
            gateways,
            neighbours,
            ..GatewayRecord::default()
        }
    }

    fn others() -> Origin {
        Origin::Others(vec!["c".to_owned()])
    }

    #[test]
    fn others_add_to_what_a_gateway_says_and_take_nothing_back() {
        let now = Instant::now();
        let mut entry = Entry::new(now, gateway_record(NOW, 1), Origin::Own);
        let reported = GatewayRecord {
            left: true,
            ..gateway_record(NOW + 1, 2)
        };
        assert_eq!(
            entry.merge(now, NOW, reported.clone(), others()),
            RecordChange::Yes
        );
        assert_eq!((entry.combined.left, entry.newest().left), (false, true));
        assert_eq!(entry.combined.neighbours, ["n1", "n2"]);
        assert_eq!(
            entry.combined.gateways[0].addresses,
            ["10.0.0.1:443", "10.0.0.2:443"]
        );
        assert_eq!(entry.merge(now, NOW, reported, others()), RecordChange::No);

        // The same after a restart.
        let mut again: Option<Entry> = None;
        for mut record in entry.saved() {
            let sources = std::mem::take(&mut record.told_by);
            let from = if sources == ["b"] {
                Origin::Own
            } else {
                Origin::Others(sources)
            };
            match &mut again {
                Some(entry) => assert_eq!(entry.merge(now, NOW, record, from), RecordChange::Yes),
                None => again = Some(Entry::new(now, record, from)),
            }
        }
        assert_eq!(again.unwrap().combined, entry.combined);

        // Its own record counts, although another one has a higher number. Once it is the newest,
        // it alone counts.
        assert_eq!(
            entry.merge(now, NOW, gateway_record(NOW, 3), Origin::Own),
            RecordChange::Here
        );
        assert_eq!(entry.combined.neighbours, ["n3", "n2"]);
        assert_eq!(
            entry.merge(now, NOW, gateway_record(NOW + 2, 4), Origin::Own),
            RecordChange::Yes
        );
        assert_eq!(entry.combined, gateway_record(NOW + 2, 4));

        // Also once the datacenters that reported more are removed.
        entry.merge(now, NOW, gateway_record(NOW + 3, 5), others());
        assert!(
            entry.forget(&BTreeSet::from(["x".to_owned()])) && entry.combined.neighbours.len() == 2
        );
        assert!(
            entry.forget(&BTreeSet::from(["c".to_owned()]))
                && entry.combined == gateway_record(NOW + 2, 4)
        );

        let mut second_hand = Entry::new(now, gateway_record(NOW, 1), others());
        assert!(
            second_hand.sole_source() == Some("c")
                && !second_hand.forget(&BTreeSet::from(["c".to_owned()]))
        );
    }

    #[test]
    fn no_number_is_so_high_that_nothing_replaces_it() {
        let now = Instant::now();
        for from in [Origin::Own, others()] {
            let mut entry = Entry::new(now, gateway_record(u64::MAX, u64::MAX), from.clone());
            assert_eq!(
                entry.merge(now, NOW, gateway_record(NOW, 1), from.clone()),
                RecordChange::Yes
            );
            assert_eq!(
                entry.merge(now, NOW, gateway_record(u64::MAX, u64::MAX), from),
                RecordChange::No
            );
            assert_eq!(entry.combined, gateway_record(NOW, 1));
        }
    }

    #[test]
    fn what_a_gateway_signed_counts_whatever_others_tell() {
        let now = Instant::now();
        let signed = |n| {
            Origin::Signed(SignedRecord {
                signature: vec![n],
                ..SignedRecord::default()
            })
        };
        let mut entry = Entry::new(now, gateway_record(NOW + 9, 9), others());
        assert!(entry.needs(&gateway_record(NOW, 1), NOW));
        assert_eq!(
            entry.merge(now, NOW, gateway_record(NOW, 1), signed(1)),
            RecordChange::Here
        );
        assert_eq!(
            (&entry.combined, entry.newest()),
            (&gateway_record(NOW, 1), &gateway_record(NOW, 1))
        );
        assert_eq!(
            entry.merge(now, NOW, gateway_record(NOW + 9, 9), others()),
            RecordChange::No
        );
        assert_eq!(
            entry.merge(now, NOW, gateway_record(NOW, 1), signed(2)),
            RecordChange::No
        );
        assert!(
            !entry.needs(&gateway_record(NOW, 1), NOW) && entry.needs(&gateway_record(NOW, 2), NOW)
        );
        assert_eq!(
            entry.merge(now, NOW, gateway_record(NOW, 2), signed(3)),
            RecordChange::Yes
        );
        assert_eq!(entry.proof().unwrap().signature, [3]);
        // It is downgraded to a release that does not sign, and says so itself; then it signs the
        // same record.
        assert_eq!(
            entry.merge(now, NOW, gateway_record(NOW, 3), Origin::Own),
            RecordChange::Yes
        );
        assert!(entry.proof().is_none() && entry.needs(&gateway_record(NOW, 3), NOW));
        assert_eq!(
            entry.merge(now, NOW, gateway_record(NOW, 3), signed(4)),
            RecordChange::Here
        );
        assert_eq!(
            (entry.proof().unwrap().signature.as_slice(), &entry.combined),
            (&[4][..], &gateway_record(NOW, 3))
        );
        // Its certificate expires: it stays known, and its next signed record counts.
        assert!(entry.distrust(&BTreeSet::from([Vec::new()])) && entry.proof().is_none());
        assert!(
            entry.combined == gateway_record(NOW, 3) && entry.needs(&gateway_record(NOW, 1), NOW)
        );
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
            ..gateway_record(NOW, 1)
        };
        let mut entry = Entry::new(now, reported(1), Origin::Own);
        assert_eq!(
            entry.merge(now, NOW, reported(2), others()),
            RecordChange::CatalogSummary
        );
        assert_eq!(
            entry.merge(now, NOW, reported(2), Origin::Own),
            RecordChange::Here
        );
        assert_eq!(
            entry.merge(now, NOW, reported(1), others()),
            RecordChange::No
        );
        assert_eq!(entry.combined, reported(2));
    }
}
