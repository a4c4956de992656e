//! The directory: records of all gateways of all datacenters, exchanged by gossip.
//!
//! Each gateway publishes one record about itself, with its addresses, servers and neighbours.
//! Gateways forward the records that they receive, so that a datacenter learns of others without a
//! link to them, dials them, and finds relay paths ([`path`]).
//!
//! [`Directory`] is sans-IO: the caller passes the time, and sends what it returns. The gateway's
//! control loop verifies signatures, calls [`Directory::merge_signed`] for each gossip frame, and
//! forwards the updates in the [`MergeResult`] with their signatures. Updates may be lost. So
//! probes carry the [`Directory::digest`], and peers whose digests keep differing exchange a
//! [`Directory::inventory`], and then the records that the other lacks (anti-entropy).
//!
//! # Merging a record
//!
//! 1. A record is ignored unless a gateway of its datacenter signed it, or it came over a link to
//!    that datacenter. Only a signed one is forwarded, so its signature is saved with it.
//! 2. A malformed record is rejected, and lists that are too long are truncated.
//! 3. A record about this gateway is never stored. If it would win over our current one, as after a
//!    clock was set back, we raise our incarnation above it and announce that.
//! 4. A record is ignored if another datacenter is the rightful holder of its datacenter's name.
//! 5. The record is merged into the entry of its gateway, where the higher (incarnation, version)
//!    wins. The module `merge` has the exceptions.
//!
//! # Limits and expiry
//!
//! A peer may be faulty or hostile, so everything that it can add has a limit: [`MAX_RECORDS`] in
//! all, and [`MAX_GATEWAYS`] for each datacenter. What is rejected is counted in the result, and
//! does not fail the rest of the frame.
//!
//! The directory does not detect failures; links do. A record is dropped when the validity that it
//! states has ended. An unsigned one is also dropped after [`UNSIGNED_RECORD_TTL`] without an
//! update or a link, or after a day if its gateway left: until then this tombstone keeps late
//! gossip from restoring the gateway.
//!
//! # Invariants
//!
//! [`Directory::check_invariants`] asserts these:
//!
//! - Each entry is stored under the datacenter and gateway of its record, and none is about this
//!   gateway.
//! - There are at most [`MAX_RECORDS`] entries, and [`MAX_GATEWAYS`] for each datacenter.
//! - The record that we announce has the incarnation and version of our complete record.
//! - The cached digest is that of the current records.

pub(crate) mod catalog_summary;
mod hashed_neighbours;
mod inventory;
mod merge;
mod names;
pub mod path;
pub(crate) mod persistence;
mod queries;
mod rtt_damping;
mod siblings;
mod skew;
mod status;
#[cfg(test)]
mod tests;
mod validate;

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use causeway_proto::federation::v1::{
    CatalogSummary, Gateway, GatewayRecord, Server, SignedRecord,
};
use causeway_proto::previous_release;
pub use skew::SkewWarnings;

pub use self::hashed_neighbours::lists_neighbour;
use self::merge::{Entry, Origin, RecordChange, rank};
pub use self::names::MAX_CLAIM_BYTES;
pub use self::queries::{Anomalies, Dialable};
use self::rtt_damping::RttDamping;
pub use self::rtt_damping::is_significant_change;
pub use self::siblings::SiblingReports;
pub use self::status::{LinkView, Status, index};
pub use self::validate::MAX_RECORD_BYTES;
use self::validate::{MAX_ADDRESS_BYTES, MAX_COLLEAGUES, MAX_LIST_ENTRIES, checked, fit_own};

/// Time after which a record is dropped if it was neither updated nor linked.
pub const UNSIGNED_RECORD_TTL: Duration = Duration::from_secs(72 * 3600);
/// Time for which the record of a gateway that left is kept, so that late gossip does not restore
/// it.
pub const TOMBSTONE_TTL: Duration = Duration::from_secs(24 * 3600);
/// Records in total; further ones are rejected.
pub const MAX_RECORDS: usize = 4096;
/// Gateways of one datacenter; beyond that, the one silent for longest is evicted.
pub const MAX_GATEWAYS: usize = 32;
/// So many neighbours fit into a record by name.
const FEW_NEIGHBOURS: usize = 16;
/// Incarnations that start within so many milliseconds never raise themselves to the same number.
const INCARNATION_SPREAD_MS: u64 = 1 << 16;
/// How often a process outranks its gateway's record from a datacenter of another identity. That is
/// usually our own from before a loss of data. If it is a running copy, both would go on for ever.
const MAX_OUTRANKED_STRANGERS: u8 = 3;

/// Status of a datacenter's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NameStatus {
    /// Unknown.
    No,
    /// Known.
    Yes,
    /// All its gateways left on purpose.
    Left,
}

/// Result of merging a gossip frame.
#[derive(Debug, Default, PartialEq)]
pub struct MergeResult {
    /// New or updated records, to be forwarded if they are signed.
    pub updates: Vec<GatewayRecord>,
    /// Whether anything but catalogs changed.
    pub topology_changed: bool,
    /// Whether our own record was raised above an old one, and must be announced.
    pub own: bool,
    /// Rejected records: malformed, or longer than [`MAX_RECORD_BYTES`].
    pub refused: usize,
    /// Records rejected or truncated because of a limit.
    pub full: usize,
}

/// The directory of a gateway. Records have datacenter and gateway as their key.
#[derive(Debug)]
pub struct Directory {
    /// Our own record with complete lists.
    whole: GatewayRecord,
    /// Our own record, truncated to [`MAX_RECORD_BYTES`].
    own: GatewayRecord,
    /// Initial incarnation; unique to this process.
    birth: u64,
    /// Counts up to [`MAX_OUTRANKED_STRANGERS`].
    outranked_strangers: u8,
    /// Limits gossip of round trips.
    rtt_damping: RttDamping,
    records: BTreeMap<(String, String), Entry>,
    /// The members, which count even without a record, each with whether its gateways have left.
    roster: BTreeMap<String, bool>,
    /// Identities of the linked datacenters, by name.
    linked_with: BTreeMap<String, u32>,
    /// Identity of the rightful holder of each disputed name.
    holders: BTreeMap<String, String>,
    /// See [`Directory::digest`]; cleared when a record changes.
    digest: OnceCell<u64>,
}

impl Directory {
    /// `incarnation`: higher than that of any earlier process of this gateway (its start in Unix
    /// milliseconds).
    pub fn new(datacenter: &str, gateway: &str, incarnation: u64, addresses: Vec<String>) -> Self {
        let own = GatewayRecord {
            datacenter: datacenter.to_owned(),
            gateway: gateway.to_owned(),
            incarnation,
            version: 1,
            gateways: vec![Gateway {
                name: gateway.to_owned(),
                addresses,
            }],
            takes_derived: previous_release::TAKES_DERIVED,
            ..GatewayRecord::default()
        };

        let mut directory = Self {
            whole: own.clone(),
            own,
            rtt_damping: RttDamping::default(),
            birth: incarnation,
            outranked_strangers: 0,
            records: BTreeMap::new(),
            roster: BTreeMap::new(),
            linked_with: BTreeMap::new(),
            holders: BTreeMap::new(),
            digest: OnceCell::new(),
        };
        directory.rebuild_own();
        directory
    }

    /// Rebuilds the truncated record from the complete one.
    fn rebuild_own(&mut self) {
        self.own = fit_own(self.whole.clone()).unwrap_or_else(|| {
            // The configured addresses alone are too long: keep the first ones.
            let mut gateways = self.whole.gateways.clone();
            gateways.truncate(1);
            gateways.iter_mut().for_each(|g| {
                g.addresses
                    .truncate(MAX_RECORD_BYTES / (2 * MAX_ADDRESS_BYTES))
            });
            GatewayRecord {
                gateways,
                servers: Vec::new(),
                neighbours: Vec::new(),
                neighbour_rtt_us: Vec::new(),
                neighbour_identities: Vec::new(),
                claims: Vec::new(),
                ..self.whole.clone()
            }
        });
        self.digest.take();
    }

    /// Rebuilds it with a new version.
    fn raise_version(&mut self) {
        self.whole.version += 1;
        self.rebuild_own();
    }

    /// Announces that this gateway relays no links.
    pub fn disable_relay(&mut self) {
        self.whole.no_relay = true;
        self.rebuild_own();
    }

    /// Sets the members that count even without a record; returns whether they changed.
    pub fn set_roster(&mut self, names: BTreeMap<String, bool>) -> bool {
        std::mem::replace(&mut self.roster, names) != self.roster
    }

    /// Our own record.
    pub fn own(&self) -> &GatewayRecord {
        &self.own
    }

    /// Updates servers and neighbours in our record; returns whether it changed.
    pub fn update(&mut self, servers: Vec<Server>, neighbours: BTreeSet<String>) -> bool {
        let neighbours = self.in_announced_order(neighbours);
        let servers: Vec<Server> = servers.into_iter().take(MAX_LIST_ENTRIES).collect();
        let whole = &mut self.whole;
        if whole.left || whole.servers == servers && whole.neighbours == neighbours {
            return false;
        }
        whole.servers = servers;
        whole.neighbours = neighbours;
        whole.neighbour_rtt_us = self.rtt_damping.aligned(&whole.neighbours);
        self.whole.neighbour_identities = self.identities_of(&self.whole.neighbours);
        self.raise_version();
        true
    }

    /// Orders neighbours for our record, in which the last ones may become hashes. A datacenter
    /// comes first if its hash is ambiguous, if others need its identity to settle a dispute about
    /// its name, or if it is a hub that may omit the round trip too.
    fn in_announced_order(&self, neighbours: BTreeSet<String>) -> Vec<String> {
        let mut neighbours: Vec<String> = neighbours.into_iter().collect();
        if neighbours.len() > FEW_NEIGHBOURS {
            let names = self.names_by_hash();
            let contradicted = self.contradicted_neighbours();
            neighbours.sort_by_cached_key(|name| {
                !names.is_ambiguous(name)
                    && !contradicted.contains(name)
                    && self.of(name).all(|r| r.hashed_neighbours.is_empty())
            });
        }
        neighbours
    }

    /// Number of neighbours for which our record has no room, even as hashes.
    pub fn unannounced_neighbours(&self) -> usize {
        let announced = self.own.neighbours.len() + self.own.hashed_neighbours.len();
        self.whole.neighbours.len().saturating_sub(announced)
    }

    /// Updates our advertised addresses; returns whether they changed.
    pub fn set_addresses(&mut self, addresses: Vec<String>) -> bool {
        let own = self
            .whole
            .gateways
            .first_mut()
            .filter(|own| own.addresses != addresses);
        let Some(own) = own else { return false };
        own.addresses = addresses;
        self.raise_version();
        true
    }

    /// Sets the identity of our datacenter; returns whether it changed.
    pub fn set_identity(&mut self, identity: String) -> bool {
        if self.whole.left || self.whole.identity == identity {
            return false;
        }
        self.whole.identity = identity;
        self.raise_version();
        true
    }

    /// Sets whether this gateway can use the links of its siblings; returns whether that changed.
    pub fn set_shares_links(&mut self, shares: bool) -> bool {
        let is_changed = !self.whole.left && self.whole.shares_links != shares;
        if is_changed {
            self.whole.shares_links = shares;
            self.raise_version();
        }
        is_changed
    }

    /// Updates the other gateways of our datacenter, so that peers of one gateway learn of all;
    /// returns whether they changed.
    pub fn set_colleagues(&mut self, mut others: Vec<Gateway>) -> bool {
        others.retain(|g| g.name != self.whole.gateway && !g.addresses.is_empty());
        others.sort_by(|a, b| a.name.cmp(&b.name));
        others.truncate(MAX_COLLEAGUES);
        if self.whole.left || self.whole.gateways.iter().skip(1).eq(&others) {
            return false;
        }
        self.whole.gateways.truncate(1);
        self.whole.gateways.extend(others);
        self.raise_version();
        true
    }

    /// Updates the round trips to our neighbours; returns whether one changed enough to announce
    /// it. Call after [`Directory::update`].
    pub fn set_round_trips(&mut self, now: Instant, rtts: &BTreeMap<String, Duration>) -> bool {
        if self.whole.left || !self.rtt_damping.set_round_trips(now, rtts) {
            return false;
        }
        let rtts_us = self.rtt_damping.aligned(&self.whole.neighbours);
        if rtts_us == self.whole.neighbour_rtt_us {
            return false;
        }
        self.whole.neighbour_rtt_us = rtts_us;
        self.raise_version();
        true
    }

    /// Updates the catalog summary, and returns the record to announce; the caller limits the rate.
    /// The version stays the same: catalogs change all the time, and directories would always
    /// differ.
    pub fn catalog(&mut self, catalog: CatalogSummary) -> GatewayRecord {
        let number = self.whole.catalog.map_or(0, |c| c.number) + 1;
        self.whole.catalog = Some(CatalogSummary { number, ..catalog });
        self.rebuild_own();
        self.own.clone()
    }

    /// Resets the incarnation of our record to this time, in Unix milliseconds, if it lies so far
    /// in the future that peers prefer an older record. Returns whether it did.
    pub fn renumber(&mut self, unix_ms: u64) -> bool {
        if self::merge::is_plausible(self.whole.incarnation, unix_ms) {
            return false;
        }
        self.whole.incarnation = unix_ms;
        self.whole.version = 1;
        self.rebuild_own();
        true
    }

    /// Removes the catalog summary; returns the record to announce, if there was one.
    pub fn hide_catalog(&mut self) -> Option<GatewayRecord> {
        self.whole.catalog.take()?;
        self.raise_version();
        Some(self.own.clone())
    }

    /// Sets until when our record is valid, in Unix seconds; it has to be announced.
    pub fn renew(&mut self, until: u64) {
        self.whole.until = until;
        self.raise_version();
    }

    /// Marks our record as left.
    pub fn leave(&mut self) {
        self.whole.left = true;
        self.whole.neighbours.clear();
        self.whole.neighbour_rtt_us.clear();
        self.whole.neighbour_identities.clear();
        self.whole.claims.clear();
        self.raise_version();
    }

    /// Restores saved records after a restart. Those with a valid signature should come first,
    /// through [`Directory::merge_signed`].
    pub fn restore(
        &mut self,
        now: Instant,
        unix_ms: u64,
        saved: Vec<GatewayRecord>,
    ) -> MergeResult {
        let mut merged = MergeResult::default();
        for record in saved {
            self.apply(now, unix_ms, record, Origin::Remembered, &mut merged);
        }
        merged
    }

    /// Merges records without signatures that came over a link to the datacenter `peer`. Those of
    /// other datacenters are ignored.
    pub fn merge_unsigned(
        &mut self,
        now: Instant,
        unix_ms: u64,
        peer: &str,
        records: Vec<GatewayRecord>,
    ) -> MergeResult {
        let mut merged = MergeResult {
            full: records.len().saturating_sub(MAX_RECORDS),
            ..MergeResult::default()
        };
        for record in records.into_iter().take(MAX_RECORDS) {
            // A peer that prefers an old record about us shows which number we have to exceed.
            if record.datacenter == peer || self.is_about_us(&record) {
                self.apply(now, unix_ms, record, Origin::Link, &mut merged);
            }
        }
        merged
    }

    /// Merges records that were signed by gateways of their own datacenters, whoever forwarded
    /// them.
    pub fn merge_signed(
        &mut self,
        now: Instant,
        unix_ms: u64,
        records: Vec<(GatewayRecord, SignedRecord)>,
    ) -> MergeResult {
        let mut merged = MergeResult::default();
        for (record, proof) in records {
            self.apply(now, unix_ms, record, Origin::Signed(proof), &mut merged);
        }
        merged
    }

    /// Whether a signed record would change anything, so that its signature must be checked.
    pub fn needs(&self, record: &GatewayRecord, unix_ms: u64) -> bool {
        let entry = self
            .records
            .get(&(record.datacenter.clone(), record.gateway.clone()));
        entry.is_none_or(|entry| entry.needs(record, unix_ms))
    }

    /// Incarnation of a gateway's newest record; `None`: unknown, or it left.
    pub fn incarnation(&self, datacenter: &str, gateway: &str) -> Option<u64> {
        let entry = self
            .records
            .get(&(datacenter.to_owned(), gateway.to_owned()))?;
        (!entry.record.left).then_some(entry.record.incarnation)
    }

    /// Signature of a gateway's newest record.
    pub fn proof(&self, datacenter: &str, gateway: &str) -> Option<&SignedRecord> {
        self.records
            .get(&(datacenter.to_owned(), gateway.to_owned()))?
            .proof()
    }

    /// Drops the signatures that these expired certificates made; returns whether there were
    /// any. Their datacenters stay known, so that they are shown as unreachable, and dialled.
    pub fn distrust(&mut self, certificates: &BTreeSet<Vec<u8>>) -> bool {
        let mut any = false;
        for entry in self.records.values_mut() {
            any |= entry.distrust(certificates);
        }
        self.digest.take();
        any
    }

    fn is_about_us(&self, record: &GatewayRecord) -> bool {
        record.datacenter == self.own.datacenter && record.gateway == self.own.gateway
    }

    fn apply(
        &mut self,
        now: Instant,
        unix_ms: u64,
        record: GatewayRecord,
        from: Origin,
        merged: &mut MergeResult,
    ) {
        let Some(record) = checked(record) else {
            merged.refused += 1;
            return;
        };
        if self.is_about_us(&record) {
            merged.own |= self.reassert(&record, unix_ms);
            return;
        }
        if self.is_of_another(&record) {
            return;
        }

        let key = (record.datacenter.clone(), record.gateway.clone());
        if let Some(entry) = self.records.get_mut(&key) {
            let change = entry.merge(now, unix_ms, record, from);
            if change == RecordChange::Yes {
                merged.topology_changed = true;
                self.digest.take();
            }
            if change != RecordChange::No {
                merged.updates.push(entry.record.clone());
            }
            return;
        }

        if !self.make_room(&record.datacenter) {
            merged.full += 1;
            return;
        }
        merged.updates.push(record.clone());
        merged.topology_changed = true;
        self.records.insert(key, Entry::new(now, record, from));
        self.digest.take();
    }

    /// Handles a received record about this gateway: from an earlier process, or from a clock that
    /// was set back. Our current record must win everywhere. Returns whether it was raised for
    /// that.
    fn reassert(&mut self, record: &GatewayRecord, unix_ms: u64) -> bool {
        let is_stranger = self.is_of_another(record);
        if is_stranger && self.outranked_strangers == MAX_OUTRANKED_STRANGERS {
            return false;
        }

        let theirs = rank(record, unix_ms);
        let ours = rank(&self.own, unix_ms);
        let same = order(record) == order(&self.own);
        let differs = || {
            // The catalog summary changes within a version.
            let with_our_catalog = GatewayRecord {
                catalog: self.own.catalog,
                ..record.clone()
            };
            with_our_catalog != self.own
        };
        if same && !differs() || !same && theirs < ours {
            return false;
        }

        // Two incarnations that receive the same old record must not announce different data under
        // the same number.
        let raised = record
            .incarnation
            .saturating_add(1 + self.birth % INCARNATION_SPREAD_MS);
        if !self::merge::is_plausible(raised, unix_ms) {
            // Peers would reject such a number: the record was forged to silence us.
            return false;
        }
        self.outranked_strangers += u8::from(is_stranger);
        self.whole.incarnation = raised;
        self.whole.version = 1;
        self.rebuild_own();
        true
    }

    /// Makes room for another gateway of a datacenter; returns whether there is any. A datacenter
    /// that has its share loses the gateway that was silent for longest, and no other loses one.
    fn make_room(&mut self, datacenter: &str) -> bool {
        if self.records_of(datacenter).count() < MAX_GATEWAYS {
            return self.records.len() < MAX_RECORDS;
        }
        let oldest = self.records_of(datacenter).min_by_key(|entry| entry.alive);
        if let Some(gateway) = oldest.map(|entry| entry.record.gateway.clone()) {
            self.records.remove(&(datacenter.to_owned(), gateway));
        }
        true
    }

    /// Notes that this gateway is linked.
    pub fn linked(&mut self, now: Instant, datacenter: &str, gateway: &str) {
        if let Some(entry) = self
            .records
            .get_mut(&(datacenter.to_owned(), gateway.to_owned()))
        {
            entry.alive = now;
        }
    }

    /// Drops expired records, and unsigned ones that were not updated for too long; returns whether
    /// there were any. `expired`: whether a time in Unix seconds has passed.
    pub fn expire(&mut self, now: Instant, expired: impl Fn(u64) -> bool) -> bool {
        let before = self.records.len();
        self.records.retain(|_, r| {
            let keep = if r.record.left {
                TOMBSTONE_TTL
            } else {
                UNSIGNED_RECORD_TTL
            };
            let is_fresh = r.proof().is_some() || now.saturating_duration_since(r.alive) < keep;
            is_fresh && !expired(r.record.until)
        });
        let any = before != self.records.len();
        if any {
            self.digest.take();
        }
        any
    }

    /// All records, our own first.
    pub fn all_records(&self) -> Vec<GatewayRecord> {
        std::iter::once(self.own.clone())
            .chain(self.records.values().map(|entry| entry.record.clone()))
            .collect()
    }

    /// Equal for directories with the same records, in whatever order these arrived.
    ///
    /// It leaves out the records without a signature, which no peer can get from us.
    pub fn digest(&self) -> u64 {
        *self.digest.get_or_init(|| self.compute_digest())
    }

    fn compute_digest(&self) -> u64 {
        let others = self.signed_entries().map(|entry| &entry.record);
        let all = std::iter::once(&self.own).chain(others);
        all.fold(0, |sum, record| sum ^ fingerprint(record))
    }

    /// Checks the invariants of the module comment. Simulations call it after every change; the
    /// product never does.
    ///
    /// # Panics
    ///
    /// If an invariant is violated.
    pub fn check_invariants(&self) {
        let mut gateways = BTreeMap::<&str, usize>::new();
        for ((datacenter, gateway), entry) in &self.records {
            let is_about = |record: &GatewayRecord| {
                record.datacenter == *datacenter && record.gateway == *gateway
            };
            assert!(
                is_about(&entry.record),
                "{datacenter}/{gateway} holds {entry:?}"
            );
            assert!(
                !is_about(&self.own),
                "a received record about this gateway is stored: {entry:?}"
            );
            *gateways.entry(datacenter).or_default() += 1;
        }

        assert!(
            self.records.len() <= MAX_RECORDS,
            "the directory has {} records",
            self.records.len()
        );
        for (datacenter, count) in gateways {
            assert!(count <= MAX_GATEWAYS, "{datacenter} has {count} gateways");
        }

        assert_eq!(
            order(&self.own),
            order(&self.whole),
            "the announced record is outdated"
        );
        if let Some(cached) = self.digest.get() {
            assert_eq!(
                *cached,
                self.compute_digest(),
                "the cached digest is outdated"
            );
        }
    }
}

fn order(record: &GatewayRecord) -> (u64, u64) {
    (record.incarnation, record.version)
}

/// FNV-1a hash of what identifies a record's state, mixed so that a fold by exclusive or
/// distinguishes sets.
fn fingerprint(record: &GatewayRecord) -> u64 {
    let mut hash: u64 = 0xcbf2_9ce4_8422_2325;
    let mut eat = |bytes: &[u8]| {
        for byte in bytes {
            hash = (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
        }
    };
    eat(record.datacenter.as_bytes());
    eat(&[0]);
    eat(record.gateway.as_bytes());
    eat(&[0]);
    eat(&record.incarnation.to_be_bytes());
    eat(&record.version.to_be_bytes());
    hash ^ (hash >> 29)
}
