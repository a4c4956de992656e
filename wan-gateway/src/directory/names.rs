//! Detects datacenters that share a name. Each has an identity, and each gateway reports the
//! identities to which it is linked, so that two datacenters linked in different places are
//! detected too.

use std::collections::{BTreeMap, BTreeSet};

use causeway_proto::federation::v1::{GatewayRecord, NameClaim};

use super::Directory;
use super::merge::Entry;

/// Contested names in a gateway's record.
pub(super) const MAX_CONTESTED: usize = 8;
/// Claims in a gateway's record: two for each of two names.
pub(super) const MAX_CLAIMS: usize = 4;
/// Largest claim, in bytes.
pub const MAX_CLAIM_BYTES: usize = 512;
/// Questions answered by one proof; gateways that were answered stop asking for a while.
const MAX_ANSWERS: usize = 32;

/// Hash of an identity, as records contain it; 0: none.
fn short(identity: &str) -> u32 {
    if identity.is_empty() {
        return 0;
    }
    let digest = ring::digest::digest(&ring::digest::SHA256, identity.as_bytes());
    digest
        .as_ref()
        .first_chunk()
        .map_or(1, |bytes| u32::from_be_bytes(*bytes).max(1))
}

/// Hash of the identity of this name's datacenter to which a gateway is linked; 0: none, or
/// unknown.
fn linked_with(record: &GatewayRecord, name: &str) -> u32 {
    let at = record
        .neighbours
        .iter()
        .position(|neighbour| neighbour == name);
    at.and_then(|at| record.neighbour_identities.get(at))
        .copied()
        .unwrap_or(0)
}

impl Directory {
    /// Updates our record with the identities of linked datacenters, the names for which others are
    /// refused, claims of disputed names, and a question for their holders to sign. Returns whether
    /// it changed.
    pub fn set_name_claims(
        &mut self,
        linked: &BTreeMap<String, String>,
        mut contested: Vec<String>,
        mut claims: Vec<NameClaim>,
        question: u32,
    ) -> bool {
        contested.truncate(MAX_CONTESTED);
        claims.truncate(MAX_CLAIMS);
        // A gateway that has lost all its links announces the last ones for a while.
        if !linked.is_empty() || self.whole.neighbours.is_empty() {
            self.linked_with = linked
                .iter()
                .map(|(name, identity)| (name.clone(), short(identity)))
                .collect();
        }
        let identities = self.identities_of(&self.whole.neighbours);
        let whole = &mut self.whole;
        let same = whole.neighbour_identities == identities
            && whole.contested == contested
            && whole.claims == claims
            && whole.question == question;
        if whole.left || same {
            return false;
        }
        whole.neighbour_identities = identities;
        whole.contested = contested;
        whole.claims = claims;
        whole.question = question;
        self.raise_version();
        true
    }

    /// Sets the identity that holds each disputed name. Records of other identities are removed,
    /// and rejected from now on. Returns whether anything changed.
    pub fn assign_names(&mut self, holders: BTreeMap<String, String>) -> bool {
        if self.holders == holders {
            return false;
        }
        self.holders = holders;
        let strangers = self
            .records
            .iter()
            .filter(|(_, r)| self.is_of_another(&r.record));
        let strangers: Vec<_> = strangers.map(|(key, _)| key.clone()).collect();
        for key in &strangers {
            self.records.remove(key);
        }
        self.digest.take();
        true
    }

    /// Whether a record belongs to a datacenter that does not hold its name.
    pub(super) fn is_of_another(&self, record: &GatewayRecord) -> bool {
        let holder = if record.datacenter == self.own.datacenter {
            Some(&self.own.identity)
        } else {
            self.holders.get(&record.datacenter)
        };
        let Some(holder) = holder else {
            return false;
        };
        !holder.is_empty() && !record.identity.is_empty() && *holder != record.identity
    }

    /// Identity hashes in the order of `neighbours`.
    pub(super) fn identities_of(&self, neighbours: &[String]) -> Vec<u32> {
        if self.linked_with.is_empty() {
            return Vec::new();
        }
        neighbours
            .iter()
            .map(|name| self.linked_with.get(name).copied().unwrap_or(0))
            .collect()
    }

    /// The neighbours for whose names other gateways report another identity, or refuse one.
    pub(super) fn contradicted_neighbours(&self) -> BTreeSet<&String> {
        let differs = |(name, theirs): &(&String, &u32)| {
            **theirs != 0
                && self
                    .linked_with
                    .get(*name)
                    .is_some_and(|ours| ours != *theirs)
        };
        let reports = self.current(|_| true).flat_map(|record| {
            let linked = record.neighbours.iter().zip(&record.neighbour_identities);
            linked
                .filter(differs)
                .map(|(name, _)| name)
                .chain(&record.contested)
        });
        reports.collect()
    }

    /// Records confirmed by a datacenter's own gateways.
    fn first_hand(&self, datacenter: &str) -> impl Iterator<Item = &Entry> {
        self.records_of(datacenter).filter(|r| r.is_evidence())
    }

    /// The identity that a gateway has signed with this certificate, if calls may be sent to it
    /// ahead of the greeting. They may not if another identity is linked under that name.
    pub fn early_callee(&self, datacenter: &str, certificate: &[u8]) -> Option<&str> {
        let is_signer = |r: &&Entry| r.proof().is_some_and(|p| p.certificate == certificate);
        let record = &self.first_hand(datacenter).find(is_signer)?.record;
        let mut linked = self.linked_elsewhere(datacenter);
        let is_undisputed = linked.all(|(other, _)| other == record.identity);
        is_undisputed.then_some(&record.identity)
    }

    /// Identities of this name that signed a record and are linked to another datacenter, which
    /// confirms it; each with that datacenter.
    pub fn linked_elsewhere<'a>(
        &'a self,
        name: &'a str,
    ) -> impl Iterator<Item = (&'a str, &'a str)> {
        let signed = self
            .first_hand(name)
            .filter(|r| r.proof().is_some() && !r.record.identity.is_empty());
        signed.filter_map(move |entry| {
            let identity = entry.record.identity.as_str();
            let neighbours = &entry.record.neighbours;
            let says_so = |other: &&String| {
                **other != self.own.datacenter
                    && self
                        .first_hand(other)
                        .any(|r| linked_with(&r.record, name) == short(identity))
            };
            neighbours
                .iter()
                .find(says_so)
                .map(|other| (identity, other.as_str()))
        })
    }

    /// Our own record, and those confirmed by their own datacenters. `is_current`: whether a record
    /// is up to date.
    fn current(
        &self,
        is_current: impl Fn(&GatewayRecord) -> bool,
    ) -> impl Iterator<Item = &GatewayRecord> {
        let others = self
            .records
            .values()
            .filter(|r| r.is_evidence())
            .map(|r| &r.record);
        std::iter::once(&self.own).chain(others.filter(move |record| is_current(record)))
    }

    /// Names that seem to belong to several datacenters, and those for which a gateway refuses a
    /// datacenter. Gateways may report false neighbours, so this only triggers a request for
    /// proofs: see [`Directory::claims`].
    pub fn disputed(&self, is_current: impl Fn(&GatewayRecord) -> bool) -> BTreeSet<String> {
        let mut identities: BTreeMap<&str, BTreeSet<u32>> = BTreeMap::new();
        let mut disputed = BTreeSet::new();
        for record in self.current(is_current) {
            for (name, identity) in record
                .neighbours
                .iter()
                .zip(&record.neighbour_identities)
                .filter(|(_, id)| **id != 0)
            {
                identities.entry(name).or_default().insert(*identity);
            }
            disputed.extend(record.contested.iter().cloned());
        }
        if !self.own.identity.is_empty() {
            identities
                .entry(&self.own.datacenter)
                .or_default()
                .insert(short(&self.own.identity));
        }
        disputed.extend(
            identities
                .into_iter()
                .filter(|(_, claimants)| claimants.len() > 1)
                .map(|(name, _)| name.to_owned()),
        );
        disputed
    }

    /// Questions for the holders of disputed names to sign. There is room for few: the first
    /// gateway of each datacenter precedes the second of any, since a datacenter may have many, or
    /// invent them.
    pub fn questions(&self, is_current: impl Fn(&GatewayRecord) -> bool) -> Vec<u32> {
        let mut turns: BTreeMap<&str, usize> = BTreeMap::new();
        let mut questions = BTreeSet::new();
        for record in self
            .current(is_current)
            .filter(|record| record.question != 0)
        {
            let turn = turns.entry(&record.datacenter).or_default();
            *turn += 1;
            questions.insert((*turn, record.question));
        }
        questions
            .into_iter()
            .map(|(_, question)| question)
            .take(MAX_ANSWERS)
            .collect()
    }

    /// Claims of disputed names, each with the datacenter that reports it.
    pub fn claims(
        &self,
        is_current: impl Fn(&GatewayRecord) -> bool,
    ) -> impl Iterator<Item = (&str, &NameClaim)> {
        self.current(is_current).flat_map(|record| {
            record
                .claims
                .iter()
                .map(|claim| (record.datacenter.as_str(), claim))
        })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use causeway_proto::federation::v1::SignedRecord;

    use super::*;

    fn gateway_record(datacenter: &str, identity: &str, linked: &[(&str, &str)]) -> GatewayRecord {
        GatewayRecord {
            datacenter: datacenter.into(),
            gateway: format!("{datacenter}-{identity}"),
            incarnation: 1,
            version: 1,
            identity: identity.into(),
            neighbours: linked.iter().map(|(name, _)| (*name).to_owned()).collect(),
            neighbour_identities: linked.iter().map(|(_, identity)| short(identity)).collect(),
            ..GatewayRecord::default()
        }
    }

    #[test]
    #[allow(clippy::disallowed_methods, reason = "an instant to count from")]
    fn early_calls_need_a_gateway_that_signed_an_undisputed_identity() {
        let mut directory = Directory::new("dc4", "g", 1, vec![]);
        let records = [
            gateway_record("dc1", "x", &[("dc2", "one")]),
            gateway_record("dc2", "one", &[("dc1", "x")]),
            gateway_record("dc2", "two", &[]),
        ];
        let signed = records.map(|record| {
            let proof = SignedRecord {
                certificate: record.gateway.clone().into_bytes(),
                ..SignedRecord::default()
            };
            (record, proof)
        });
        directory.merge_signed(Instant::now(), 1, signed.into());

        let identities = ["dc2-one", "dc2-two", "dc2-unknown", "dc1-x"]
            .map(|certificate| directory.early_callee("dc2", certificate.as_bytes()));
        assert_eq!(identities, [Some("one"), None, None, None]);
    }

    #[test]
    #[allow(clippy::disallowed_methods, reason = "an instant to count from")]
    fn two_datacenters_of_one_name_are_noticed_wherever_they_are_linked() {
        let now = Instant::now();
        let mut directory = Directory::new("dc4", "g", 1, vec![]);
        let mut receive = |records: Vec<GatewayRecord>| {
            let signed = records
                .into_iter()
                .map(|record| (record, SignedRecord::default()))
                .collect();
            directory.merge_signed(now, 1, signed);
            let disputed = Vec::from_iter(directory.disputed(|record| record.datacenter != "gone"));
            let elsewhere: Vec<String> = directory
                .linked_elsewhere("dc2")
                .map(|(identity, by)| format!("{identity} {by}"))
                .collect();
            (disputed.join("; "), elsewhere.join("; "))
        };

        let quiet = (String::new(), String::new());
        assert_eq!(
            receive(vec![gateway_record("dc1", "x", &[("dc2", "one")])]),
            quiet,
            "dc2 did not say so"
        );
        let one = gateway_record("dc2", "one", &[("dc1", "x")]);
        assert_eq!(receive(vec![one]), (String::new(), "one dc1".into()));

        // A datacenter that is unreachable may report outdated links.
        assert_eq!(
            receive(vec![gateway_record("gone", "y", &[("dc2", "zero")])]).0,
            ""
        );
        let two = vec![
            gateway_record("dc3", "z", &[("dc2", "two")]),
            gateway_record("dc2", "two", &[("dc3", "z")]),
        ];
        assert_eq!(receive(two), ("dc2".into(), "one dc1; two dc3".into()));

        let refuses = GatewayRecord {
            contested: vec!["dc4".into()],
            ..gateway_record("dc5", "v", &[])
        };
        assert_eq!(receive(vec![refuses]).0, "dc2; dc4");
    }

    #[test]
    #[allow(clippy::disallowed_methods, reason = "an instant to count from")]
    fn records_of_a_datacenter_without_a_right_to_its_name_are_not_kept() {
        let now = Instant::now();
        let mut directory = Directory::new("dc4", "g", 1, vec![]);
        let receive = |directory: &mut Directory| {
            // Two clusters may also have gateways with the same name.
            let two = GatewayRecord {
                incarnation: 2,
                gateway: "dc2-one".into(),
                ..gateway_record("dc2", "two", &[])
            };
            let old = GatewayRecord {
                gateway: "old".into(),
                ..gateway_record("dc2", "", &[])
            };
            let all = [
                two,
                old,
                gateway_record("dc2", "one", &[]),
                gateway_record("dc3", "two", &[]),
            ];
            directory.merge_signed(
                now,
                1,
                all.map(|record| (record, SignedRecord::default())).into(),
            );
            let known = directory.all_records().into_iter().skip(1);
            known
                .map(|record| format!("{} {}", record.gateway, record.identity))
                .collect::<Vec<_>>()
        };
        assert_eq!(
            receive(&mut directory),
            ["dc2-one two", "old ", "dc3-two two"]
        );

        let holders = BTreeMap::from([("dc2".to_owned(), "one".to_owned())]);
        assert!(directory.assign_names(holders.clone()) && !directory.assign_names(holders));
        assert_eq!(
            directory.all_records().len(),
            3,
            "what the second said is gone"
        );
        assert_eq!(
            receive(&mut directory),
            ["dc2-one one", "old ", "dc3-two two"]
        );
        assert!(directory.assign_names(BTreeMap::new()));
        assert_eq!(
            receive(&mut directory),
            ["dc2-one two", "old ", "dc3-two two"]
        );

        // Records of another datacenter with our own name are rejected too.
        directory.set_identity("ours".into());
        let all = ["ours", "", "another"].map(|identity| {
            (
                gateway_record("dc4", identity, &[]),
                SignedRecord::default(),
            )
        });
        directory.merge_signed(now, 1, all.into());
        assert_eq!(
            directory
                .of("dc4")
                .map(|record| record.identity.as_str())
                .collect::<Vec<_>>(),
            ["", "ours"]
        );
    }

    #[test]
    #[allow(clippy::disallowed_methods, reason = "any instant")]
    fn a_datacenter_with_many_gateways_leaves_room_for_the_questions_of_others() {
        let mut directory = Directory::new("dc1", "g", 1, vec![]);
        let asks = |datacenter: &str, question: u32| {
            let record = GatewayRecord {
                question,
                ..gateway_record(datacenter, &question.to_string(), &[])
            };
            (record, SignedRecord::default())
        };
        let mut all: Vec<_> = (1..=32).map(|question| asks("dc2", question)).collect();
        all.push(asks("dc3", 99));
        directory.merge_signed(Instant::now(), 1, all);
        let request = directory.questions(|_| true);
        assert!(
            request.len() == MAX_ANSWERS && request.contains(&99),
            "{request:?}"
        );
    }

    #[test]
    #[allow(clippy::disallowed_methods, reason = "an instant to count from")]
    fn two_running_datacenters_of_one_name_stop_outranking_each_other() {
        let mut both = [(1, "one"), (2, "two")].map(|(start, identity)| {
            let mut directory = Directory::new("dc1", "g", start, vec![]);
            directory.set_identity(identity.into());
            directory
        });
        let raises = (0..20).filter(|turn| {
            let theirs = (both[1 - turn % 2].own().clone(), SignedRecord::default());
            both[turn % 2]
                .merge_signed(Instant::now(), 1, vec![theirs])
                .own
        });
        assert_eq!(Vec::from_iter(raises), [0, 1, 2, 3, 4, 5]);
    }

    #[test]
    fn a_gateway_tells_with_whom_it_is_linked() {
        let mut directory = Directory::new("dc1", "g", 1, vec![]);
        directory.update(vec![], ["dc2".to_owned(), "dc3".to_owned()].into());
        let linked = BTreeMap::from([("dc3".to_owned(), "three".to_owned())]);
        let mut hold = |question| directory.set_name_claims(&linked, vec![], vec![], question);
        assert_eq!([0, 0, 5, 5].map(&mut hold), [true, false, true, false]);
        assert_eq!(directory.questions(|_| true), [5]);
        assert_eq!(directory.own().neighbour_identities, [0, short("three")]);
        directory.update(vec![], ["dc3".to_owned()].into());
        assert_eq!(directory.own().neighbour_identities, [short("three")]);
        let claims = vec![
            NameClaim {
                since: 7,
                proof: None
            };
            MAX_CLAIMS + 1
        ];
        assert!(
            directory.set_name_claims(&linked, vec!["dc2".into()], claims, 0)
                && directory.own().contested == ["dc2"]
        );
        assert_eq!(
            directory
                .claims(|_| true)
                .map(|(by, claim)| (by, claim.since))
                .collect::<Vec<_>>(),
            [("dc1", 7); 4]
        );
    }
}
