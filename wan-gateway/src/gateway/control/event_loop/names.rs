//! Keeps datacenter names unique: refuses a second datacenter with the same name.
//!
//! [`crate::federation::identity`] explains the protocol and holds its rules. This part applies
//! them to links and records.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use causeway_proto::federation::v1::{
    GatewayRecord, GatewayState, GatewayStatus, NameClaim, SignedRecord,
};
use rustls_pki_types::UnixTime;
use tokio::sync::watch;

use super::connections::{ActiveLink, Connections};
use super::context::Context;
use super::effect::{Effect, File};
use super::name_proof::fits_into_claim;
use super::records::Records;
use super::saving::SavedFile;
use crate::diagnostics::doctor::{CLONE_ADVICE, RENAME_ADVICE, WAIT_ADVICE};
use crate::directory::Directory;
use crate::federation::identity::{
    self, Claim, Contests, Disputes, Holder, LastLinked, Names, Presence, REFUSED_SINCE,
    UnprovenClaims,
};
use crate::federation::signed_record::{RecordError, RecordSigner, fingerprint, is_timely};
use crate::link::connection::handle::Link;
use crate::link::{ConnId, State};
use crate::transport::CloseCode;

/// How long a refused datacenter is shown after its last attempt. It retries every few seconds.
const REFUSAL_DISPLAY_TIME: Duration = Duration::from_secs(60);
/// How long a clone is shown after its last attempt. It retries about every ten seconds.
const CLONE_DISPLAY_TIME: Duration = Duration::from_secs(30);
/// Interval at which claims of names are reviewed. The conflicts that a review finds are shown for
/// twice as long.
const REVIEW_INTERVAL: Duration = Duration::from_secs(5);
/// That interval while a name is disputed.
const DISPUTE_REVIEW_INTERVAL: Duration = Duration::from_secs(1);

/// A name claimed by two datacenters.
struct Conflict {
    /// When it is no longer shown.
    until: Instant,
    /// The description for operators.
    text: String,
    /// Whether this gateway refused one of them.
    refused: bool,
    /// Proof of identity of the refused one.
    proof: Option<SignedRecord>,
    /// The event that ends it early. A rebuilt datacenter is refused only for a moment.
    ends_with: Option<Acceptance>,
}

/// The acceptance of a datacenter that was refused.
enum Acceptance {
    /// The name has another holder than this one, which it had at the refusal.
    InPlaceOf(Option<String>),
    /// A link with this datacenter, opened after its refusal at this time, has lasted.
    By(String, Instant),
}

impl Acceptance {
    fn has_happened(&self, now: Instant, holder: Option<&str>, connections: &Connections) -> bool {
        match self {
            Self::InPlaceOf(earlier) => holder != earlier.as_deref(),
            Self::By(datacenter, refused_at) => connections.active.iter().any(|(id, active)| {
                active.link.datacenter == *datacenter
                    && connections.links.state(*id) == State::Up
                    && active.opened_at > *refused_at
                    && now > active.opened_at + REVIEW_INTERVAL
            }),
        }
    }
}

/// Who holds each datacenter name, and which names are disputed.
pub(super) struct NameGuard {
    context: Arc<Context>,
    /// The identity that holds each name, and the file of that.
    holders: Names,
    file: SavedFile,
    /// When the holder of each name was last linked.
    last_linked: LastLinked,
    /// Names claimed by two datacenters, as shown to operators.
    conflicts: BTreeMap<String, Conflict>,
    conflicts_version: u64,
    /// Proven disputes of names, with the first holder of each.
    contests: Contests,
    /// Names withheld from a datacenter on the word of others, without proof.
    unproven_claims: UnprovenClaims,
    /// Names reported lately as disputed.
    disputes: Disputes,
    /// Those names and the contested ones. Gateways that know a holder publish its proof.
    disputed: BTreeSet<String>,
    /// Holders of disputed names that proved to be alive, whatever the clocks say.
    presence: Presence,
    /// Whether a holder has still to prove that.
    in_doubt: bool,
    /// This gateway's claims of disputed names, for its siblings, and theirs.
    own_claims: watch::Sender<Vec<NameClaim>>,
    sibling_claims: Vec<GatewayRecord>,
    /// When claims of names are reviewed again.
    review_at: Instant,
    /// Whether peers have claimed identities that the next review has to announce.
    has_new_identities: bool,
}

/// The datacenters that are linked, so that their gossip is up to date.
fn linked_datacenters(statuses: &[GatewayStatus]) -> impl Iterator<Item = &str> {
    let linked = statuses
        .iter()
        .filter(|status| status.state() == GatewayState::Linked);
    linked.filter_map(|status| Some(status.record.as_ref()?.datacenter.as_str()))
}

/// Stores a peer's proof of identity. A linked peer is alive, whatever its clock says, so the proof
/// may be of any time.
pub(super) fn store_proof(
    now: Instant,
    id: ConnId,
    proof: SignedRecord,
    connections: &mut Connections,
    signer: &RecordSigner,
) {
    let Some(active) = connections.active.get_mut(&id) else {
        return;
    };
    if !fits_into_claim(&proof) {
        return;
    }
    if let Ok(record) = signer.read_ignoring_time(&proof)
        && record.datacenter == active.link.datacenter
    {
        active.gossip.peer_clock =
            Some((identity::proven_at(record.until).saturating_mul(1000), now));
        active.gossip.proven_identity = Some((record.identity, proof));
    }
}

/// The peer's proof of the identity that it claims, if it sent one.
fn proof_of_claim(active: &ActiveLink) -> Option<&SignedRecord> {
    let (proven, proof) = active.gossip.proven_identity.as_ref()?;
    (*proven == active.gossip.claimed_identity).then_some(proof)
}

impl NameGuard {
    pub(super) fn new(
        context: Arc<Context>,
        now: Instant,
        holders: Names,
        own_claims: watch::Sender<Vec<NameClaim>>,
    ) -> Self {
        Self {
            context,
            last_linked: LastLinked::new(now, &holders),
            holders,
            file: SavedFile::new(false),
            conflicts: BTreeMap::new(),
            conflicts_version: 0,
            contests: Contests::default(),
            unproven_claims: UnprovenClaims::default(),
            disputes: Disputes::default(),
            disputed: BTreeSet::new(),
            presence: Presence::default(),
            in_doubt: false,
            own_claims,
            sibling_claims: Vec::new(),
            review_at: now,
            has_new_identities: false,
        }
    }

    /// The names that two datacenters claim, each with its description for operators.
    pub(super) fn conflicts(&self) -> impl Iterator<Item = (&str, &str)> {
        self.conflicts
            .iter()
            .map(|(name, conflict)| (name.as_str(), conflict.text.as_str()))
    }

    /// Whether calls may be sent on a link ahead of the greeting. The peer's certificate must have
    /// signed a record as the holder of its name, and nobody may dispute either end's name.
    pub(super) fn allows_early_calls(&self, link: &Link, directory: &Directory) -> bool {
        let name = &link.datacenter;
        let certificate = link.conn.chain().first().map(|leaf| fingerprint(leaf));
        let identity = certificate.and_then(|leaf| directory.early_callee(name, &leaf));
        identity.is_some_and(|identity| self.holders.holder(name).is_none_or(|h| h == identity))
            && [name, &self.context.config.datacenter]
                .iter()
                .all(|name| !self.disputed.contains(*name) && !self.conflicts.contains_key(*name))
    }

    /// A number that grows whenever a conflict is recorded or ends.
    pub(super) fn conflicts_version(&self) -> u64 {
        self.conflicts_version
    }

    /// Replaces the claims of our siblings, and makes a review due.
    pub(super) fn set_sibling_claims(&mut self, now: Instant, claims: Vec<GatewayRecord>) {
        self.sibling_claims = claims;
        self.review_at = now;
    }

    /// Registers the identity that a peer claims for its datacenter. If another one holds the name,
    /// closes the link and returns `false`.
    pub(super) fn check_claim(
        &mut self,
        now: Instant,
        id: ConnId,
        gateway: &str,
        identity: &str,
        connections: &mut Connections,
        records: &mut Records,
    ) -> bool {
        let Some(active) = connections.active.get_mut(&id) else {
            return false;
        };
        let previous = std::mem::replace(&mut active.gossip.claimed_identity, identity.to_owned());
        let datacenter = active.link.datacenter.clone();

        let is_established =
            |id: &ConnId| matches!(connections.links.state(*id), State::Up | State::Suspected);
        let others = connections.active.iter().filter(|(other, active)| {
            **other != id && active.link.datacenter == datacenter && is_established(other)
        });
        // The holder itself may have another identity now, if its state was restored from a backup.
        let holder = self
            .holders
            .holder(&datacenter)
            .filter(|holder| *holder != previous);
        let holder = holder
            .filter(|_| self.last_linked.is_expected(now, &datacenter))
            .map(str::to_owned);
        let linked_here = others
            .map(|(_, active)| active.gossip.claimed_identity.as_str())
            .chain(holder.as_deref());

        // Each entry is an identity with this name, and the datacenter that is linked with it.
        let statuses = self.context.statuses.borrow().clone();
        let mut elsewhere: Vec<(&str, &str)> = match self.contests.first(&datacenter) {
            Some(first) => vec![(first.identity.as_str(), first.by.as_str())],
            None => records
                .directory
                .linked_elsewhere(&datacenter)
                .filter(|(_, by)| linked_datacenters(&statuses).any(|name| name == *by))
                .collect(),
        };
        let is_hearsay = self.contests.first(&datacenter).is_none()
            && !identity.is_empty()
            // Hearsay never takes a name from its holder.
            && self.holders.holder(&datacenter) != Some(identity)
            && elsewhere.iter().any(|(other, _)| *other != identity);
        if is_hearsay && !self.unproven_claims.counts(now, &datacenter) {
            elsewhere.clear();
        }

        let linked_elsewhere = elsewhere.iter().map(|(identity, _)| *identity);
        match self.holders.claim(
            &datacenter,
            identity,
            linked_here,
            linked_elsewhere,
            self.context.unix_ms(),
        ) {
            Claim::Known => {}
            Claim::New => self.file.mark_outdated(),
            Claim::Taken => {
                let by = elsewhere
                    .iter()
                    .find(|(other, _)| *other != identity)
                    .map(|(_, by)| (*by).to_owned());
                self.refuse(now, id, gateway, by.as_deref(), connections, records);
                return false;
            }
        }

        self.has_new_identities |= previous != identity;
        true
    }

    /// Closes a link to a datacenter whose name is taken. `by` is the datacenter that is linked
    /// with the holder, if we are not.
    fn refuse(
        &mut self,
        now: Instant,
        id: ConnId,
        gateway: &str,
        by: Option<&str>,
        connections: &Connections,
        records: &mut Records,
    ) {
        let Some(active) = connections.active.get(&id) else {
            return;
        };
        let datacenter = active.link.datacenter.clone();
        let gateway = describe_gateway(gateway, active.link.conn.remote(), active.link.conn.via());
        let is_holder_linked = by.is_some()
            || connections.active.iter().any(|(id, other)| {
                self.holders.holder(&datacenter) == Some(other.gossip.claimed_identity.as_str())
                    && connections.links.state(*id) == State::Up
            });
        let by = by.map_or_else(String::new, |by| format!(" with {by}"));
        let text = match is_holder_linked {
            true => format!(
                "two datacenters answer to the name {datacenter}: the gateway {gateway} is \
                 refused while the other one is linked{by}. {RENAME_ADVICE}"
            ),
            false => format!(
                "{datacenter} has a new identity, as after the loss of its data: the gateway \
                 {gateway} is refused in case the earlier one returns. {WAIT_ADVICE}"
            ),
        };

        // The datacenter signs the same statement anew at each attempt. Only a changed statement is
        // announced.
        let proof = proof_of_claim(active);
        let known = self
            .conflicts
            .get(&datacenter)
            .and_then(|known| known.proof.as_ref());
        let is_same =
            |known: &&SignedRecord| proof.is_some_and(|proof| proof.record == known.record);
        let proof = known.filter(is_same).or(proof).cloned();

        active.link.close(CloseCode::NameTaken);
        let conflict = Conflict {
            until: now + REFUSAL_DISPLAY_TIME,
            text,
            refused: true,
            ends_with: Some(Acceptance::InPlaceOf(
                self.holders.holder(&datacenter).map(str::to_owned),
            )),
            proof,
        };
        self.record_conflict(now, datacenter, conflict);
        self.announce(now, connections, records);
    }

    /// Records that another datacenter refuses us because of our name.
    pub(super) fn record_own_refusal(&mut self, now: Instant, datacenter: &str) {
        let own = self.context.config.datacenter.clone();
        let text = format!(
            "{datacenter} refuses this datacenter: another one answers to the name {own} there. \
             {RENAME_ADVICE}"
        );
        let conflict = Conflict {
            until: now + REFUSAL_DISPLAY_TIME,
            text,
            refused: false,
            proof: None,
            ends_with: Some(Acceptance::By(datacenter.to_owned(), now)),
        };
        self.record_conflict(now, own, conflict);
    }

    /// Records that two processes claim one gateway of a datacenter. A conflict between two whole
    /// datacenters says more, so it stays.
    pub(super) fn record_clone(&mut self, now: Instant, datacenter: &str, found: &str) {
        let text = format!("{found}. {CLONE_ADVICE}");
        if self.context.may_log(now, &format!("clone {datacenter}")) {
            tracing::warn!(datacenter, conflict = %text, "two processes claim to be the same gateway");
        }
        let until = now + CLONE_DISPLAY_TIME;
        if self
            .conflicts
            .get(datacenter)
            .is_none_or(|known| known.until <= until)
        {
            let conflict = Conflict {
                until,
                text,
                refused: false,
                proof: None,
                ends_with: None,
            };
            self.conflicts.insert(datacenter.to_owned(), conflict);
            self.conflicts_version += 1;
        }
    }

    fn record_conflict(&mut self, now: Instant, name: String, conflict: Conflict) {
        if self.context.may_log(now, &format!("name {name}")) {
            tracing::warn!(datacenter = name, conflict = %conflict.text, "two datacenters have the same name");
        }
        self.conflicts.insert(name, conflict);
        self.conflicts_version += 1;
    }

    /// Announces linked datacenters, refused names, and proofs of who holds the disputed ones.
    fn announce(&mut self, now: Instant, connections: &Connections, records: &mut Records) {
        let mut linked = BTreeMap::new();
        let mut proofs: BTreeMap<&str, &SignedRecord> = BTreeMap::new();
        for active in connections.active.values() {
            // A datacenter that is being refused holds no name.
            let datacenter = &active.link.datacenter;
            let holder = self.holders.holder(datacenter);
            if let Some(identity) =
                holder.filter(|holder| *holder == active.gossip.claimed_identity)
            {
                linked.insert(datacenter.clone(), identity.to_owned());
                proofs.extend(proof_of_claim(active).map(|proof| (datacenter.as_str(), proof)));
            }
        }

        let refused: BTreeMap<&str, &Conflict> = self
            .conflicts
            .iter()
            .filter(|(_, conflict)| conflict.refused)
            .map(|(name, conflict)| (name.as_str(), conflict))
            .collect();
        let mut names: Vec<&str> = refused
            .keys()
            .copied()
            .chain(self.disputed.iter().map(String::as_str))
            .collect();
        // There is room for few claims, so proven disputes come first.
        names.sort_by_key(|name| (!self.contests.is_contested(name), *name));
        names.dedup();

        let claims = names.into_iter().flat_map(|name| {
            let holder = proofs
                .get(name)
                .map(|proof| (self.holders.since(name), *proof));
            let rival = refused
                .get(name)
                .and_then(|conflict| conflict.proof.as_ref());
            holder
                .into_iter()
                .chain(rival.map(|proof| (REFUSED_SINCE, proof)))
        });
        let claims: Vec<NameClaim> = claims
            .map(|(since, proof)| NameClaim {
                since,
                proof: Some(proof.clone()),
            })
            .collect();
        self.own_claims.send_if_modified(|published| {
            let is_modified = *published != claims;
            published.clone_from(&claims);
            is_modified
        });

        let refused = refused.into_keys().map(str::to_owned).collect();
        let question = self
            .presence
            .question(now, self.in_doubt, self.context.random() as u32);
        if records
            .directory
            .set_name_claims(&linked, refused, claims, question)
        {
            records.own_record_changed(now);
        }
    }

    /// The holders of disputed names, as far as they are proven at `time`. If a proof is too old,
    /// or was made by a wrong clock, notes that its holder must be asked for a fresh signature.
    fn proven_holders(
        &mut self,
        now: Instant,
        time: UnixTime,
        records: &Records,
        is_current: impl Fn(&GatewayRecord) -> bool,
        is_alive: impl Fn(&str) -> bool,
    ) -> BTreeMap<String, Vec<Holder>> {
        let mut holders: BTreeMap<String, Vec<Holder>> = BTreeMap::new();
        // Many gateways show the same proof, which is verified once.
        let mut verified: BTreeMap<(&[u8], &[u8]), GatewayRecord> = BTreeMap::new();
        let mut liars = BTreeSet::new();
        self.in_doubt = false;

        let own = self.context.config.datacenter.as_str();
        let siblings = self
            .sibling_claims
            .iter()
            .filter(|sibling| is_alive(&sibling.gateway));
        let sibling_claims = siblings
            .flat_map(|sibling| &sibling.claims)
            .map(|claim| (own, claim));
        for (by, claim) in records.directory.claims(is_current).chain(sibling_claims) {
            let Some(proof) = claim.proof.as_ref().filter(|_| !liars.contains(by)) else {
                continue;
            };
            let record =
                match verified.entry((proof.record.as_slice(), proof.certificate.as_slice())) {
                    Entry::Occupied(known) => known.into_mut(),
                    Entry::Vacant(new) => match records.signer.read_ignoring_time(proof) {
                        Ok(record) => new.insert(record),
                        Err(RecordError::Unknown) => continue,
                        Err(RecordError::Time | RecordError::Forged) => {
                            liars.insert(by);
                            continue;
                        }
                    },
                };
            if record.datacenter == by || record.identity.is_empty() {
                continue;
            }

            let has_answered =
                self.presence
                    .has_answered_recently(now, &record.identity, &record.answers);
            // A datacenter that is linked with ours is alive.
            let is_recent = by == own || identity::is_alive_by_proof(record.until, time.as_secs());
            self.in_doubt |= !is_recent && self.presence.is_in_doubt(now, &record.identity);
            if !is_recent && !has_answered && !is_timely(record, time) {
                // An old proof may be a replay.
                continue;
            }

            holders
                .entry(record.datacenter.clone())
                .or_default()
                .push(Holder {
                    since: claim.since,
                    identity: record.identity.clone(),
                    by: by.to_owned(),
                    is_alive_by_proof: is_recent || has_answered,
                });
        }
        holders
    }

    /// Reviews disputed names. Of two datacenters with one name, linked here or elsewhere, cuts off
    /// the one that was known later.
    fn review_disputes(&mut self, now: Instant, connections: &Connections, records: &mut Records) {
        let own = self.context.config.datacenter.clone();
        let statuses = self.context.statuses.borrow().clone();
        let members = Arc::clone(&self.context.members.borrow());
        let identity = records.directory.own().identity.clone();
        let is_alive = |gateway: &str| {
            members
                .iter()
                .any(|member| member.name == gateway && member.is_alive())
        };
        let linked: BTreeSet<&str> = linked_datacenters(&statuses).collect();
        let is_current = |record: &GatewayRecord| {
            if record.datacenter != own {
                return linked.contains(record.datacenter.as_str());
            }
            record.identity == identity && is_alive(&record.gateway)
        };

        let reported = records.directory.disputed(is_current);
        let is_quiet = reported.is_empty();
        // We can say nothing about names that are unknown here.
        let known = reported
            .into_iter()
            .filter(|name| *name == own || self.holders.holder(name).is_some());
        self.disputed = self.disputes.update(now, known);
        let time = UnixTime::since_unix_epoch(Duration::from_millis(connections.signing_time_ms()));
        let holders = self.proven_holders(now, time, records, is_current, is_alive);
        self.contests.update(now, holders);
        self.disputed
            .extend(self.contests.all().map(|(name, _)| name.to_owned()));

        let questions = if self.disputed.contains(&own) {
            records.directory.questions(is_current)
        } else {
            Vec::new()
        };
        records.name_proof.answer(now, questions);
        records.renew_name_proof(connections);
        self.review_at = now
            + if is_quiet && self.disputed.is_empty() {
                REVIEW_INTERVAL
            } else {
                DISPUTE_REVIEW_INTERVAL
            };
        self.announce(now, connections, records);

        let others = self.contests.all().filter(|(name, _)| *name != own);
        let first: BTreeMap<String, Holder> = others
            .filter_map(|(name, _)| Some((name.to_owned(), self.contests.first(name)?.clone())))
            .collect();
        let identities = first
            .iter()
            .map(|(name, first)| (name.clone(), first.identity.clone()));
        if records.directory.assign_names(identities.collect()) {
            records.other_records_changed(now);
        }
        self.cut_off(now, &own, &first, connections, records);
        self.record_contests(now, &own, &identity);
    }

    /// Shows the contested names to operators as conflicts. `own` and `identity` are those of our
    /// datacenter.
    fn record_contests(&mut self, now: Instant, own: &str, identity: &str) {
        let descriptions: Vec<(String, String)> = self
            .contests
            .all()
            .map(|(name, holders)| {
                // For our own name, only gateways that met the other holder have something to
                // report.
                let holders = holders
                    .iter()
                    .filter(|holder| name != own || holder.identity != identity);
                let by: BTreeSet<&str> = holders.map(|holder| holder.by.as_str()).collect();
                let by = Vec::from_iter(by).join(" and ");
                let text = if name == own {
                    format!(
                        "another datacenter answers to the name {own} of this one, as seen from \
                         {by}. {RENAME_ADVICE}"
                    )
                } else {
                    format!(
                        "two datacenters answer to the name {name}, as seen from {by}. \
                         {RENAME_ADVICE}"
                    )
                };
                (name.to_owned(), text)
            })
            .collect();

        let is_ours = self
            .contests
            .first(own)
            .is_some_and(|first| first.identity == identity);
        let until = now + 2 * REVIEW_INTERVAL;
        for (name, text) in descriptions {
            // A conflict seen by this gateway itself is more precise. But once our name is known to
            // be ours, nobody refuses us any longer.
            let is_over = is_ours && name == own;
            if is_over
                || self
                    .conflicts
                    .get(&name)
                    .is_none_or(|known| known.until <= until)
            {
                self.record_conflict(
                    now,
                    name,
                    Conflict {
                        until,
                        text,
                        refused: false,
                        proof: None,
                        ends_with: None,
                    },
                );
            }
        }
    }

    /// Cuts off datacenters that are linked here under a name that another one held first.
    fn cut_off(
        &mut self,
        now: Instant,
        own: &str,
        first: &BTreeMap<String, Holder>,
        connections: &Connections,
        records: &mut Records,
    ) {
        for (id, active) in &connections.active {
            let datacenter = &active.link.datacenter;
            let identity = &active.gossip.claimed_identity;
            let is_second =
                !identity.is_empty() && self.contests.is_second(datacenter, identity, own);
            let Some(first) = first.get(datacenter).filter(|_| is_second) else {
                continue;
            };

            self.holders
                .assign(datacenter, &first.identity, self.context.unix_ms());
            self.file.mark_outdated();
            let gateway = connections.links.gateway(*id).unwrap_or_default();
            self.refuse(now, *id, gateway, Some(&first.by), connections, records);
            self.context.emit(Effect::EndFlows(datacenter.clone()));
        }
    }

    /// Removes conflicts that are over, reviews disputes if that is due, and saves who holds which
    /// name.
    pub(super) fn review(
        &mut self,
        now: Instant,
        connections: &Connections,
        records: &mut Records,
    ) {
        let before = self.conflicts.len();
        self.conflicts.retain(|name, conflict| {
            let is_over =
                |it: &Acceptance| it.has_happened(now, self.holders.holder(name), connections);
            now < conflict.until && !conflict.ends_with.as_ref().is_some_and(is_over)
        });
        self.conflicts_version += u64::from(self.conflicts.len() != before);
        if std::mem::take(&mut self.has_new_identities) || self.conflicts.len() != before {
            self.announce(now, connections, records);
        }

        for (_, active) in connections
            .active
            .iter()
            .filter(|(id, _)| connections.links.state(**id) == State::Up)
        {
            let datacenter = &active.link.datacenter;
            if self
                .holders
                .holder(datacenter)
                .is_some_and(|holder| holder == active.gossip.claimed_identity)
            {
                self.last_linked.linked(now, datacenter);
            }
        }

        if now >= self.review_at {
            self.review_disputes(now, connections, records);
        }

        if self.file.is_due(now) {
            self.context
                .emit(self.file.write(File::Names(self.holders.clone())));
        }
    }
}

/// Describes a gateway and its address. `remote` is the peer address of the connection, which for a
/// relayed link is that of `via`.
pub(super) fn describe_gateway(gateway: &str, remote: SocketAddr, via: Option<&str>) -> String {
    match via {
        Some(via) => format!("{gateway}, which is reached through {via} ({remote}),"),
        None => format!("{gateway} at {remote}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_address_of_a_relay_is_not_shown_as_that_of_the_gateway() {
        let remote = "198.51.100.1:443".parse().unwrap();
        assert_eq!(
            describe_gateway("gw", remote, None),
            "gw at 198.51.100.1:443"
        );
        let relayed = "gw, which is reached through dc1 (198.51.100.1:443),";
        assert_eq!(describe_gateway("gw", remote, Some("dc1")), relayed);
    }
}
