#![allow(clippy::disallowed_methods, reason = "part of the gateway's one task")]
//! Keeps datacenter names unique: refuses a second datacenter with the same name.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use causeway_proto::federation::v1::{GatewayRecord, GossipFrame, NameClaim, SignedRecord, SiteState, SiteStatus};
use causeway_util::clock::unix_ms;
use prost::Message;
use rustls_pki_types::UnixTime;

use super::{ControlLoop, SAVE};
use crate::diagnostics::doctor::RENAME;
use crate::directory::MAX_CLAIM;
use crate::federation::identity::{self, Claim, Holder};
use crate::federation::signed_record::{RecordError, is_timely};
use crate::link::{ConnId, State, connection as links};
use crate::transport::CloseCode;

/// How long a refused datacenter is shown after its last attempt; it retries every few seconds.
const SHOWN: Duration = Duration::from_secs(300);
/// Interval at which claims of names are reviewed, normally and while a name is disputed. Conflicts are shown for a little longer.
const LOOK: Duration = Duration::from_secs(5);
const LOOK_DISPUTED: Duration = Duration::from_secs(1);
/// In place of the time since when a refused datacenter is known: the linked one was known before.
const REFUSED: u64 = u64::MAX;

/// A name claimed by two datacenters.
pub(super) struct Conflict {
    until: Instant,
    /// For operators.
    pub(super) text: String,
    /// Whether this gateway refused one of them.
    refused: bool,
    /// Proof of identity of the refused one.
    proof: Option<SignedRecord>,
}

/// Whether a proof is short enough for a claim, which also holds a number.
fn fits_into_claim(proof: &SignedRecord) -> bool {
    proof.encoded_len() + 16 <= MAX_CLAIM
}

/// A record with as many answers as fit into a claim, from the first one on. `signed`: another record signed with the same key.
fn answering(name: GatewayRecord, answers: &[u32], signed: &SignedRecord) -> GatewayRecord {
    let mut site = GatewayRecord { answers: answers.to_vec(), ..name };
    // ECDSA signatures vary by a few bytes.
    let signature = vec![0; signed.signature.len() + 4];
    let mut proof = SignedRecord { site: site.encode_to_vec(), signature, ..signed.clone() };
    while !fits_into_claim(&proof) && site.answers.pop().is_some() {
        proof.site = site.encode_to_vec();
    }
    site
}

/// Whether a datacenter is linked, so that its gossip is up to date.
fn is_linked(sites: &[SiteStatus], datacenter: &str) -> bool {
    let named = |status: &&SiteStatus| status.site.as_ref().is_some_and(|site| site.datacenter == datacenter);
    sites.iter().find(named).is_some_and(|status| status.state() == SiteState::Linked)
}

impl ControlLoop {
    /// Signs name and identity of our datacenter, as a proof that others can forward; the peer checks it in [`ControlLoop::store_name_proof`].
    pub(super) fn own_name(&mut self) -> Option<SignedRecord> {
        let GatewayRecord { datacenter, gateway, identity, .. } = self.directory.own().clone();
        if identity.is_empty() {
            return None;
        }
        let until = identity::proven_until(self.record_ms() / 1000);
        let name = GatewayRecord { datacenter, gateway, identity, until, ..GatewayRecord::default() };
        // Any other record shows the length of our signatures. This one is needed anyway.
        let signed = self.signer.sign(self.directory.own())?;
        self.signer.sign(&answering(name, self.answers.given(), &signed))
    }

    /// Sends a new proof of our name if the last one is due for renewal.
    pub(super) fn renew_name(&mut self) {
        let told = (identity::proven_until(self.record_ms() / 1000), self.answers.given().to_vec());
        if self.name_told == told {
            return;
        }
        self.name_told = told;
        let Some(name) = self.own_name() else { return };
        let frame = GossipFrame { name: Some(name), ..self.records_frame(Vec::new()) };
        for held in self.held.values().filter(|held| held.greeted && held.signs) {
            self.parts.tasks.spawn(links::send_gossip(Arc::clone(&held.link), vec![frame.clone()]));
        }
    }

    fn record_time(&self) -> UnixTime {
        UnixTime::since_unix_epoch(Duration::from_millis(self.record_ms()))
    }

    /// Stores a peer's proof of identity. A linked peer is alive, whatever its clock says, so the proof may be of any time.
    pub(super) fn store_name_proof(&mut self, id: ConnId, proof: SignedRecord) {
        let Some(held) = self.held.get_mut(&id) else { return };
        if !fits_into_claim(&proof) {
            return;
        }
        if let Ok(site) = self.signer.read_of_any_time(&proof)
            && site.datacenter == held.link.datacenter
        {
            held.writes_at = Some((identity::proven_at(site.until).saturating_mul(1000), Instant::now()));
            held.name = Some((site.identity, proof));
        }
    }

    /// Registers the identity that a peer claims for its datacenter; `false`: its name is taken and the link closed.
    pub(super) fn claim_name(&mut self, now: Instant, id: ConnId, gateway: &str, identity: &str) -> bool {
        let Some(held) = self.held.get_mut(&id) else { return false };
        let before = std::mem::replace(&mut held.identity, identity.to_owned());
        let datacenter = held.link.datacenter.clone();
        let works = |id: &ConnId| matches!(self.links.state(*id), State::Up | State::Suspected);
        let others = self
            .held
            .iter()
            .filter(|(other, held)| **other != id && held.link.datacenter == datacenter && works(other));
        // The holder itself may have another identity now, if its state was restored from a backup.
        let holder = self.parts.names.holder(&datacenter).filter(|holder| *holder != before);
        let holder = holder.filter(|_| self.name_holders.is_expected(now, &datacenter)).map(str::to_owned);
        let linked = others.map(|(_, held)| held.identity.as_str()).chain(holder.as_deref());
        let sites = self.parts.sites.borrow().clone();
        let elsewhere: Vec<(&str, &str)> = match self.contests.first(&datacenter) {
            Some(first) => vec![(first.identity.as_str(), first.by.as_str())],
            None => self.directory.linked_elsewhere(&datacenter).filter(|(_, by)| is_linked(&sites, by)).collect(),
        };
        let is_told = self.contests.first(&datacenter).is_none()
            && !identity.is_empty()
            // Hearsay never takes a name from its holder.
            && self.parts.names.holder(&datacenter) != Some(identity)
            && elsewhere.iter().any(|(there, _)| *there != identity);
        let elsewhere = if is_told && !self.unproven_claims.counts(now, &datacenter) { Vec::new() } else { elsewhere };
        let there = elsewhere.iter().map(|(identity, _)| *identity);
        match self.parts.names.claim(&datacenter, identity, linked, there, unix_ms(SystemTime::now())) {
            Claim::Known => {}
            Claim::New => self.names_file.outdated(),
            Claim::Taken => {
                let by = elsewhere.iter().find(|(there, _)| *there != identity).map(|(_, by)| (*by).to_owned());
                self.refuse_name(now, id, gateway, by.as_deref());
                return false;
            }
        }
        if before != identity {
            self.announce_names(now);
        }
        true
    }

    /// Closes a link to a datacenter whose name is taken. `by`: the datacenter linked with the holder, if we are not.
    fn refuse_name(&mut self, now: Instant, id: ConnId, gateway: &str, by: Option<&str>) {
        let Some(held) = self.held.get(&id) else { return };
        let datacenter = held.link.datacenter.clone();
        let gateway = whereabouts(gateway, held.link.conn.remote(), held.link.conn.via());
        let by = by.map_or_else(String::new, |by| format!(" with {by}"));
        let text = format!(
            "two datacenters answer to the name {datacenter}: the gateway {gateway} is refused while the other one is linked{by}. {RENAME}"
        );
        let proof = held.name.as_ref().filter(|(identity, _)| *identity == held.identity).map(|(_, proof)| proof);
        // The datacenter signs the same statement anew at each attempt; only a changed statement is announced.
        let known = self.name_conflicts.get(&datacenter).and_then(|known| known.proof.as_ref());
        let same = |known: &&SignedRecord| proof.is_some_and(|proof| proof.site == known.site);
        let proof = known.filter(same).or(proof).cloned();
        held.link.close(CloseCode::NameTaken);
        self.conflict(now, datacenter, Conflict { until: now + SHOWN, text, refused: true, proof });
    }

    /// Records that another datacenter refuses us because of our name.
    pub(super) fn refused_for_name(&mut self, now: Instant, datacenter: &str) {
        let own = self.parts.config.datacenter.clone();
        let text =
            format!("{datacenter} refuses this datacenter: another one answers to the name {own} there. {RENAME}");
        self.conflict(now, own, Conflict { until: now + SHOWN, text, refused: false, proof: None });
    }

    fn conflict(&mut self, now: Instant, name: String, conflict: Conflict) {
        if self.log_limiter.due(now, &format!("name {name}")) {
            tracing::warn!(datacenter = name, conflict = %conflict.text, "two datacenters have the same name");
        }
        let told = conflict.refused;
        self.name_conflicts.insert(name, conflict);
        self.status_changed = true;
        if told {
            self.announce_names(now);
        }
    }

    /// Announces linked datacenters, refused names, and proofs of who holds the disputed ones.
    fn announce_names(&mut self, now: Instant) {
        let mut linked = BTreeMap::new();
        let mut proofs: BTreeMap<&str, &SignedRecord> = BTreeMap::new();
        for held in self.held.values() {
            // A datacenter that is being refused holds no name.
            let datacenter = &held.link.datacenter;
            if let Some(identity) = self.parts.names.holder(datacenter).filter(|holder| *holder == held.identity) {
                linked.insert(datacenter.clone(), identity.to_owned());
                let proof = held.name.as_ref().filter(|(proven, _)| proven == identity);
                proofs.extend(proof.map(|(_, proof)| (datacenter.as_str(), proof)));
            }
        }
        let refused: BTreeMap<&str, &Conflict> = self
            .name_conflicts
            .iter()
            .filter(|(_, conflict)| conflict.refused)
            .map(|(name, told)| (name.as_str(), told))
            .collect();
        let mut names: Vec<&str> = refused.keys().copied().chain(self.disputed.iter().map(String::as_str)).collect();
        // There is room for few claims: proven disputes come first.
        names.sort_by_key(|name| (!self.contests.is_contested(name), *name));
        names.dedup();
        let claims = names.into_iter().flat_map(|name| {
            let known = proofs.get(name).map(|proof| (self.parts.names.since(name), *proof));
            let other = refused.get(name).and_then(|conflict| conflict.proof.as_ref()).map(|proof| (REFUSED, proof));
            known.into_iter().chain(other)
        });
        let claims: Vec<NameClaim> =
            claims.map(|(since, proof)| NameClaim { since, proof: Some(proof.clone()) }).collect();
        self.parts.claims.send_if_modified(|known| {
            let is_news = *known != claims;
            known.clone_from(&claims);
            is_news
        });
        let refused = refused.into_keys().map(str::to_owned).collect();
        let question = self.presence.question(now, self.in_doubt, rand::random());
        if self.directory.set_name_claims(&linked, refused, claims, question) {
            self.directory_changed = now;
            self.queue_updates(now, None, vec![self.directory.own().clone()]);
        }
    }

    /// Holders of disputed names, as far as proven. Marks those whose proof is too old, or made by a wrong clock, as to be asked for a
    /// fresh signature.
    fn proven_holders(
        &mut self,
        now: Instant,
        is_current: impl Fn(&GatewayRecord) -> bool,
        is_alive: impl Fn(&str) -> bool,
    ) -> BTreeMap<String, Vec<Holder>> {
        let time = self.record_time();
        let mut found: BTreeMap<String, Vec<Holder>> = BTreeMap::new();
        // Many gateways show the same proof.
        let mut read: BTreeMap<(&[u8], &[u8]), GatewayRecord> = BTreeMap::new();
        let mut liars = BTreeSet::new();
        self.in_doubt = false;
        let own = self.parts.config.datacenter.as_str();
        let colleagues = self.claims_of_colleagues.iter().filter(|of| is_alive(&of.gateway)).flat_map(|of| &of.claims);
        for (by, claim) in self.directory.claims(is_current).chain(colleagues.map(|claim| (own, claim))) {
            let Some(proof) = claim.proof.as_ref().filter(|_| !liars.contains(by)) else { continue };
            let site = match read.entry((proof.site.as_slice(), proof.certificate.as_slice())) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(new) => match self.signer.read_of_any_time(proof) {
                    Ok(site) => new.insert(site),
                    Err(RecordError::Unknown) => continue,
                    Err(RecordError::Time | RecordError::Forged) => {
                        liars.insert(by);
                        continue;
                    }
                },
            };
            if site.datacenter != by && !site.identity.is_empty() {
                let answers = self.presence.is_shown(now, &site.identity, &site.answers);
                // A datacenter linked here is alive.
                let is_there = by == own || identity::is_there(site.until, time.as_secs());
                self.in_doubt |= !is_there && self.presence.is_in_doubt(now, &site.identity);
                if !is_there && !answers && !is_timely(site, time) {
                    // An old proof may be a replay.
                    continue;
                }
                let is_there = is_there || answers;
                let (since, identity, by) = (claim.since, site.identity.clone(), by.to_owned());
                let holder = Holder { since, identity, by, is_there };
                found.entry(site.datacenter.clone()).or_default().push(holder);
            }
        }
        found
    }

    /// Reviews disputed names. Of two datacenters with one name, linked here or elsewhere, cuts off the one that was known later.
    fn review_disputes(&mut self, now: Instant) {
        let own = self.parts.config.datacenter.clone();
        let (sites, members) = (self.parts.sites.borrow().clone(), Arc::clone(&self.parts.members.borrow()));
        let identity = self.directory.own().identity.clone();
        let is_alive = |gateway: &str| members.iter().any(|m| m.name == gateway && m.is_alive());
        let is_current = |site: &GatewayRecord| {
            if site.datacenter != own {
                return is_linked(&sites, &site.datacenter);
            }
            site.identity == identity && is_alive(&site.gateway)
        };
        let disputed = self.directory.disputed(is_current);
        let is_quiet = disputed.is_empty();
        // Nothing can be said of names unknown here.
        let known = disputed.into_iter().filter(|name| *name == own || self.parts.names.holder(name).is_some());
        self.disputed = self.disputes.update(now, known);
        let holders = self.proven_holders(now, is_current, is_alive);
        self.contests.update(now, holders);
        self.disputed.extend(self.contests.all().map(|(name, _)| name.to_owned()));
        let asked = if self.disputed.contains(&own) { self.directory.questions(is_current) } else { Vec::new() };
        self.answers.update(now, asked);
        self.renew_name();
        self.names_at = now + if is_quiet && self.disputed.is_empty() { LOOK } else { LOOK_DISPUTED };
        self.announce_names(now);
        let others = self.contests.all().filter(|(name, _)| *name != own);
        let first: BTreeMap<String, Holder> =
            others.filter_map(|(name, _)| Some((name.to_owned(), self.contests.first(name)?.clone()))).collect();
        let identities = first.iter().map(|(name, first)| (name.clone(), first.identity.clone()));
        if self.directory.assign_names(identities.collect()) {
            self.directory_changed = now;
            self.invalidate_topology();
            self.save_at.get_or_insert(now + SAVE);
        }
        self.cut_off(now, &own, &first);
        let found: Vec<(String, String)> = self
            .contests
            .all()
            .map(|(name, holders)| {
                // For our own name, only gateways that met the other holder have something to report.
                let holders = holders.iter().filter(|holder| name != own || holder.identity != identity);
                let by: BTreeSet<&str> = holders.map(|holder| holder.by.as_str()).collect();
                let by = Vec::from_iter(by).join(" and ");
                let text = if name == own {
                    format!("another datacenter answers to the name {own} of this one, as seen from {by}. {RENAME}")
                } else {
                    format!("two datacenters answer to the name {name}, as seen from {by}. {RENAME}")
                };
                (name.to_owned(), text)
            })
            .collect();
        let is_ours = self.contests.first(&own).is_some_and(|first| first.identity == identity);
        for (name, text) in found {
            // A conflict seen by this gateway itself is more precise. But once our name is known to be ours, nobody refuses us any longer.
            let is_over = is_ours && name == own;
            if is_over || self.name_conflicts.get(&name).is_none_or(|known| known.until <= now + 2 * LOOK) {
                self.conflict(now, name, Conflict { until: now + 2 * LOOK, text, refused: false, proof: None });
            }
        }
    }

    /// Cuts off datacenters that are linked here under a name that another one held first.
    fn cut_off(&mut self, now: Instant, own: &str, first: &BTreeMap<String, Holder>) {
        let is_second = |datacenter: &str, identity: &str| {
            !identity.is_empty() && self.contests.is_second(datacenter, identity, own)
        };
        let second = self.held.iter().filter(|(_, held)| is_second(&held.link.datacenter, &held.identity));
        let second: Vec<(ConnId, String)> = second.map(|(id, held)| (*id, held.link.datacenter.clone())).collect();
        for (id, datacenter) in second {
            let Some(first) = first.get(&datacenter) else { continue };
            self.parts.names.assign(&datacenter, &first.identity, unix_ms(SystemTime::now()));
            self.names_file.outdated();
            let gateway = self.links.gateway(id).unwrap_or_default().to_owned();
            self.refuse_name(now, id, &gateway, Some(&first.by));
            self.parts.flows.cut_off(&datacenter);
        }
    }

    /// Removes conflicts that are over, and saves who holds which name.
    pub(super) fn review_names(&mut self, now: Instant) {
        let before = self.name_conflicts.len();
        self.name_conflicts.retain(|_, conflict| now < conflict.until);
        if self.name_conflicts.len() != before {
            self.announce_names(now);
        }
        for (_, held) in self.held.iter().filter(|(id, _)| self.links.state(**id) == State::Up) {
            let datacenter = &held.link.datacenter;
            if self.parts.names.holder(datacenter).is_some_and(|holder| holder == held.identity) {
                self.name_holders.linked(now, datacenter);
            }
        }
        if now >= self.names_at {
            self.review_disputes(now);
        }
        let Some(dir) = self.parts.config.data_dir.clone() else { return };
        if self.names_file.is_due(now) {
            let (names, path) = (self.parts.names.clone(), dir.clone());
            self.names_file.write(
                move || identity::persistence::save(&dir, &names),
                move |error| {
                    tracing::warn!(path = %path.display(), %error, "cannot save which datacenter owns which name; retrying");
                },
            );
        }
    }
}

/// Describes a gateway and its address. `remote`: peer address of the connection; for a relayed link that of the neighbour `via`.
fn whereabouts(gateway: &str, remote: SocketAddr, via: Option<&str>) -> String {
    match via {
        Some(via) => format!("{gateway}, which is reached through {via} ({remote}),"),
        None => format!("{gateway} at {remote}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn as_many_questions_are_answered_as_a_signature_leaves_room_for() {
        let name = GatewayRecord {
            datacenter: "frankfurt-1".into(),
            gateway: "gateway-1.frankfurt.example".into(),
            identity: "0123456789abcdef0123456789abcdef".into(),
            until: 1_800_000_000,
            ..GatewayRecord::default()
        };
        let asked: Vec<u32> = (0..32).map(|n| u32::MAX - n).collect();
        // Signatures of a P-256 key, and of RSA keys with 2048 and 4096 bits.
        let [all, some, none] = [72, 256, 512].map(|length| {
            let signed = SignedRecord {
                site: vec![0; 900],
                certificate: vec![0; 32],
                scheme: 0x0804,
                signature: vec![0; length],
            };
            let site = answering(name.clone(), &asked, &signed);
            assert!(fits_into_claim(&SignedRecord { site: site.encode_to_vec(), ..signed }) || site == name);
            site.answers
        });
        assert_eq!((all.as_slice(), none.len()), (asked.as_slice(), 0));
        assert!((16..32).contains(&some.len()) && asked.starts_with(&some), "{some:?}");
    }

    #[test]
    fn the_address_of_who_passes_a_link_on_is_not_taken_for_the_gateways() {
        let remote = "198.51.100.1:443".parse().unwrap();
        assert_eq!(whereabouts("gw", remote, None), "gw at 198.51.100.1:443");
        let relayed = "gw, which is reached through dc1 (198.51.100.1:443),";
        assert_eq!(whereabouts("gw", remote, Some("dc1")), relayed);
    }
}
