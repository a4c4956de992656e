#![allow(clippy::disallowed_methods, reason = "part of the gateway's one task")]
//! Exchanges gossip with other datacenters.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use causeway_proto::federation::v1::{Gateway, GatewayRecord, GossipFrame, Notice, Server, SignedRecord};
use causeway_proto::member::take_derived;
use causeway_util::clock::unix_ms;
use prost::Message;
use rustls_pki_types::UnixTime;

use super::{ControlLoop, GATHER, SAVE, certificate_time};
use crate::calls::relay::selection::cheaper;
use crate::directory::catalog_summary::ExportedSummary;
use crate::directory::{MAX_RECORDS, MergeResult, Source};
use crate::federation::signed_record;
use crate::federation::signed_record::{Fingerprint, RecordError};
use crate::gateway::control::gossip;
use crate::link::peer_limits::{Bound, MAX_GREETING, TokenBucket};
use crate::link::{ConnId, Event, State, connection as links, peer_limits};
use crate::transport::CloseCode;

/// Age at which our record is signed anew.
const RENEW: Duration = Duration::from_secs(6 * 3600);
/// Invalid records in one frame after which the rest is not read.
const FORGED: usize = 16;
/// Notices of removal in one frame.
pub(super) const NOTICES: usize = 512;
/// Shortest interval between recomputations of paths for changed round trips.
const WEIGH: Duration = Duration::from_millis(200);

impl ControlLoop {
    /// Sends our greeting, the first frame on a link. It holds nothing received from others, so that they cannot make it too long.
    pub(super) fn greet(&mut self, id: ConnId) {
        let frame = self.own_frame();
        if let Some(held) = self.held.get_mut(&id) {
            held.greeted = true;
            self.parts.tasks.spawn(links::send_gossip(Arc::clone(&held.link), vec![frame]));
        }
    }

    /// Sends the whole directory and all notices of removal, in pieces.
    pub(super) fn send_whole(&mut self, now: Instant, id: ConnId) {
        let notices = self.parts.removals.notices();
        let notices = notices.chunks(NOTICES).map(|some| self.notices_frame(some));
        let mut frames: Vec<GossipFrame> = notices.collect();
        if let Some(held) = self.held.get_mut(&id) {
            held.sync.whole(now);
            held.shown.clear();
        }
        let unsigned = self.directory.unsigned_to_forward();
        for piece in gossip::pieces(self.directory.gossiped()) {
            frames.push(self.signed_frame(id, piece, &unsigned));
        }
        if let Some(held) = self.held.get(&id) {
            self.parts.tasks.spawn(links::send_gossip(Arc::clone(&held.link), frames));
        }
    }

    /// A frame with our own record: plain for gateways of older releases, and signed.
    pub(super) fn own_frame(&mut self) -> GossipFrame {
        let own = self.directory.own().clone();
        let signed: Vec<SignedRecord> = self.signer.sign(&own).into_iter().collect();
        let by = signed.iter().map(|s| s.certificate.clone()).collect();
        GossipFrame { chains: self.signer.chains(&by), signed, name: self.own_name(), ..self.records_frame(vec![own]) }
    }

    /// Sends our record to all peers again, after our identity or its proof changed.
    pub(super) fn announce_own_record(&mut self) {
        let frame = self.own_frame();
        for held in self.held.values().filter(|held| held.greeted) {
            self.parts.tasks.spawn(links::send_gossip(Arc::clone(&held.link), vec![frame.clone()]));
        }
    }

    /// Puts records into a frame for this peer. If the peer signs its records, they go with their signatures, and without one only our own
    /// datacenter's and those in `unsigned`.
    fn signed_frame(
        &mut self,
        id: ConnId,
        sites: Vec<GatewayRecord>,
        unsigned: &BTreeSet<(String, String)>,
    ) -> GossipFrame {
        let Some(held) = self.held.get_mut(&id).filter(|held| held.signs) else { return self.records_frame(sites) };
        let own = self.directory.own();
        let proofs = sites.iter().flat_map(|site| &site.claims).filter_map(|claim| claim.proof.as_ref());
        let claims: BTreeSet<Fingerprint> = proofs.map(|proof| proof.certificate.clone()).collect();
        let (mut signed, mut plain) = (Vec::new(), Vec::new());
        for site in sites {
            let ours = site.datacenter == own.datacenter && site.gateway == own.gateway;
            let proof = if ours {
                self.signer.sign(own)
            } else {
                self.directory.proof(&site.datacenter, &site.gateway).cloned()
            };
            match proof {
                Some(proof) => signed.push(proof),
                None => plain.push(site),
            }
        }
        let key = |site: &GatewayRecord| (site.datacenter.clone(), site.gateway.clone());
        plain.retain(|site| site.datacenter == own.datacenter || unsigned.contains(&key(site)));
        let by = signed.iter().map(|s| &s.certificate).chain(&claims);
        let by: BTreeSet<Fingerprint> = by.filter(|by| !held.shown.contains(*by)).cloned().collect();
        let chains = if by.is_empty() { Vec::new() } else { self.signer.chains(&by) };
        held.shown.extend(by);
        GossipFrame { signed, chains, ..self.records_frame(plain) }
    }

    /// Time for new records, in Unix milliseconds.
    pub(super) fn record_ms(&self) -> u64 {
        let [written, _] = self.times_of_records();
        written
    }

    /// Time for new records, and a second one at which records of others may be valid too.
    pub(super) fn times_of_records(&self) -> [u64; 2] {
        let links = self.held.values().map(|held| &held.link);
        let skews = links.filter_map(|link| Some((link.datacenter.as_str(), link.skew_ms()?)));
        let written = self.held.values().filter_map(|held| held.writes_at);
        let now = |(ms, at): (u64, Instant)| ms.saturating_add(u64::try_from(at.elapsed().as_millis()).unwrap_or(0));
        let written = written.map(now).max();
        signed_record::times_of_records(unix_ms(SystemTime::now()), skews, written)
    }

    /// Extends the validity of our record and announces it, if that is due or `anyway`.
    pub(super) fn renew_record(&mut self, now: Instant, anyway: bool) {
        let record_ms = self.record_ms();
        let anyway = self.directory.renumber(record_ms) || anyway;
        let time = record_ms / 1000;
        let until = self.directory.own().until;
        // A validity beyond a whole life dates from before our clock was set back; peers refuse it.
        let fresh =
            until > time + (signed_record::LIFE - RENEW).as_secs() && until <= time + signed_record::LIFE.as_secs();
        if self.stopping || fresh && !anyway {
            return;
        }
        self.directory.renew(time + signed_record::LIFE.as_secs());
        self.directory_changed = now;
        self.queue_updates(now, None, vec![self.directory.own().clone()]);
        self.announce_own_record();
    }

    /// Verifies and merges signed records.
    fn take_signed(&mut self, now: Instant, id: ConnId, from: &str, frame: &mut GossipFrame) {
        let [our_ms, theirs] = self.times_of_records();
        let times = [our_ms, theirs].map(|ms| UnixTime::since_unix_epoch(Duration::from_millis(ms)));
        let (mut records, mut flaws, mut forged) = (Vec::new(), 0, 0);
        for signed in std::mem::take(&mut frame.signed).into_iter().take(MAX_RECORDS) {
            match self.signer.read(&signed, &times, |site| self.directory.needs(site, our_ms)) {
                Ok(Some(site)) => records.push((site, signed)),
                Ok(None) | Err(RecordError::Unknown) => {}
                Err(flaw @ (RecordError::Time | RecordError::Forged)) => {
                    flaws += 1;
                    forged += usize::from(flaw == RecordError::Forged);
                }
            }
            if flaws >= FORGED {
                break;
            }
        }
        if flaws > 0 {
            self.limit_exceeded(now, from, Bound::Signature);
        }
        self.charge_invalid_signatures(now, from, forged);
        let own = records.iter().find(|(site, _)| site.datacenter == from && site.gateway == frame.from_gateway);
        if let Some(identity) = own.map(|(site, _)| site.identity.clone())
            && !self.claim_name(now, id, &frame.from_gateway, &identity)
        {
            return;
        }
        let merged = self.directory.merge_signed(now, our_ms, records);
        self.after_merge(now, id, from, merged);
    }

    /// Charges invalid signatures to the datacenter that sent them: its next frame is read later.
    fn charge_invalid_signatures(&mut self, now: Instant, from: &str, signatures: usize) {
        if let Some(budget) = self.budgets.get(from).filter(|_| signatures > 0) {
            budget.charge_invalid_signatures(now, signatures);
        }
    }

    /// Acts on the result of a merge.
    fn after_merge(&mut self, now: Instant, id: ConnId, from: &str, merged: MergeResult) {
        if merged.refused > 0 {
            self.limit_exceeded(now, from, Bound::Record);
        }
        if merged.full > 0 {
            self.limit_exceeded(now, from, Bound::Records);
        }
        self.announce_merged(now, id, merged);
    }

    /// Saves and gossips the records that a merge changed. `id`: the link over which they arrived.
    pub(super) fn announce_merged(&mut self, now: Instant, id: ConnId, merged: MergeResult) {
        if merged.ways || merged.own {
            self.save_at.get_or_insert(now + SAVE);
            self.directory_changed = now;
            self.invalidate_topology();
        }
        let mut news = merged.news;
        news.retain(|site| self.directory.is_proven(&site.datacenter));
        if !news.is_empty() {
            self.queue_updates(now, Some(id), news);
        }
        if merged.own {
            self.queue_updates(now, None, vec![self.directory.own().clone()]);
        }
    }

    /// A frame of removal notices alone.
    pub(super) fn notices_frame(&self, notices: &[Notice]) -> GossipFrame {
        GossipFrame { notices: notices.to_vec(), ..self.records_frame(Vec::new()) }
    }

    pub(super) fn records_frame(&self, sites: Vec<GatewayRecord>) -> GossipFrame {
        GossipFrame {
            from_datacenter: self.parts.config.datacenter.clone(),
            from_gateway: self.parts.config.node_name.clone(),
            sent_unix_ms: unix_ms(SystemTime::now()),
            sites,
            ..GossipFrame::default()
        }
    }

    pub(super) fn receive_frame(&mut self, now: Instant, id: ConnId, mut frame: GossipFrame) {
        let Some(held) = self.held.get(&id) else { return };
        if frame.from_datacenter != held.link.datacenter || causeway_proto::name::node(&frame.from_gateway).is_err() {
            let (datacenter, says) = (&held.link.datacenter, &frame.from_datacenter);
            tracing::warn!(datacenter, says, "closed a link: the peer names another datacenter than its certificate");
            held.link.close(CloseCode::Identity);
            return;
        }
        let from = held.link.datacenter.clone();
        let allowance = self.allowances.entry(from.clone()).or_insert_with(|| TokenBucket::gossip(now));
        let length = frame.encoded_len();
        let greets = length <= MAX_GREETING && self.links.state(id) == State::Greeting;
        let cost = peer_limits::cost_of_frame(length, frame.sites.len() + frame.signed.len());
        if !allowance.take(now, cost) && !greets {
            return self.limit_exceeded(now, &from, Bound::Gossip);
        }
        if !frame.signed.is_empty()
            && let Some(held) = self.held.get_mut(&id)
        {
            held.signs = true;
        }
        let notices = self.parts.removals.take(&frame.notices);
        if notices.forged > 0 {
            self.limit_exceeded(now, &from, Bound::Signature);
        }
        if notices.news {
            let removals = Arc::clone(&self.parts.removals);
            // `apply_removals` announces the new notices; they apply at once, even if the disk fails.
            self.parts.tasks.spawn_blocking(move || removals.save_or_log());
        }
        let strange = self.signer.learn(std::mem::take(&mut frame.chains), certificate_time());
        self.charge_invalid_signatures(now, &from, notices.forged + strange);
        if let Some(name) = frame.name.take() {
            self.store_name_proof(id, name);
        }
        if let Some(own) = gossip::own(&frame) {
            let identity = own.identity.clone();
            if !self.claim_name(now, id, &frame.from_gateway, &identity) {
                return;
            }
        }
        // An update in a datagram may overtake the greeting, which holds the incarnation.
        if let Some(life) = gossip::life(&frame) {
            let greeting = self.links.state(id) == State::Greeting;
            self.links.handle(now, Event::Hello { conn: id, gateway: frame.from_gateway.clone(), life });
            if greeting && self.links.state(id) == State::Up {
                if self.held.get(&id).is_some_and(|held| !held.greeted) {
                    self.greet(id);
                }
                tracing::info!(datacenter = from, gateway = frame.from_gateway, link = id, "link established");
                // Save that the peer answered.
                self.save_at.get_or_insert(now + SAVE);
                if let Some(held) = self.held.get_mut(&id) {
                    held.link.allow_calls();
                    if let Some(budget) = self.budgets.get(&from) {
                        held.widen(budget, self.parts.config.limits.receive_window);
                    }
                }
                self.send_whole(now, id);
            }
        }
        let signs = self.held.get(&id).is_some_and(|held| held.signs);
        if !frame.signed.is_empty() {
            self.take_signed(now, id, &from, &mut frame);
        }
        // Records from a removed datacenter may return by way of others.
        let removed = self.parts.removed.load();
        frame.sites.retain(|site| !site.told_by.iter().any(|dc| removed.contains(dc)));
        let source = Source { datacenter: &from, unix_ms: self.record_ms(), signs };
        let merged = self.directory.merge(now, source, frame.sites);
        self.directory.linked(now, &from, &frame.from_gateway);
        self.after_merge(now, id, &from, merged);
    }

    /// Counts a datacenter's breach of a limit, and logs it once a minute.
    pub(super) fn limit_exceeded(&mut self, now: Instant, datacenter: &str, bound: Bound) {
        peer_limits::count(datacenter, bound);
        if self.log_limiter.due(now, &format!("{} {datacenter}", bound.as_str())) {
            tracing::warn!(
                datacenter,
                limit = bound.as_str(),
                refused = bound.subject(),
                "refused what another datacenter sent or requested beyond a limit; logged once a minute"
            );
        }
    }

    /// Queues updates for peers that do not receive them from their author.
    pub(super) fn queue_updates(&mut self, now: Instant, from: Option<ConnId>, news: Vec<GatewayRecord>) {
        self.changed = true;
        for site in news {
            self.pending_updates.insert((site.datacenter.clone(), site.gateway.clone()), (from, site));
        }
        self.updates_at.get_or_insert(now + GATHER);
    }

    /// Sends the queued updates.
    pub(super) fn send_updates(&mut self) {
        self.updates_at = None;
        let news = std::mem::take(&mut self.pending_updates);
        let mut frames: Vec<(ConnId, Vec<GatewayRecord>)> = Vec::new();
        for (id, held) in self.held.iter().filter(|(id, _)| self.links.state(**id) == State::Up) {
            let others: Vec<GatewayRecord> = news
                .values()
                .filter(|(from, _)| from.is_some_and(|from| from != *id))
                .map(|(_, s)| s.clone())
                .collect();
            let mut theirs = gossip::passed_on(&others, &held.link.datacenter);
            theirs.extend(news.values().filter(|(from, _)| from.is_none()).map(|(_, site)| site.clone()));
            frames.push((*id, theirs));
        }
        let is_signed = |(from, site): &(Option<ConnId>, GatewayRecord)| {
            from.is_none() || self.directory.proof(&site.datacenter, &site.gateway).is_some()
        };
        let unsigned =
            if news.values().all(is_signed) { BTreeSet::new() } else { self.directory.unsigned_to_forward() };
        for (id, theirs) in frames {
            for piece in gossip::pieces(theirs) {
                tracing::trace!(link = id, records = piece.len(), "sending updates");
                let frame = self.signed_frame(id, piece, &unsigned);
                let Some(link) = self.held.get(&id).map(|held| Arc::clone(&held.link)) else { continue };
                if frame.chains.is_empty() {
                    self.parts.tasks.spawn(links::send_update(link, frame));
                } else {
                    // Peers reject the records without these certificates, so they must arrive.
                    self.parts.tasks.spawn(links::send_gossip(link, vec![frame]));
                }
            }
        }
    }

    pub(super) fn record_round_trip(&mut self, now: Instant, id: ConnId, since: Option<Instant>) {
        let Some(rtt) = self.held.get(&id).map(|held| held.link.cost()) else { return };
        let known = self.links.up().find(|(up, ..)| *up == id).map(|(.., rtt)| rtt);
        let event = match since {
            Some(since) => Event::Acknowledged { conn: id, rtt, since },
            None => Event::Heard { conn: id, rtt },
        };
        self.links.handle(now, event);
        // Another path may be better now. Recomputed at intervals, since on a busy machine all round trips seem to change at once.
        let jumped = known.is_some_and(|known| !known.is_zero() && (cheaper(known, rtt) || cheaper(rtt, known)));
        if jumped && now >= self.weighed + WEIGH {
            self.weighed = now;
            self.cached_paths = None;
            self.refresh_own_record();
        }
    }

    pub(super) fn receive_probe(&mut self, now: Instant, id: ConnId, digest: u64, their_ms: u64, our_ms: u64) {
        let ours = self.directory.digest();
        let Some(held) = self.held.get_mut(&id) else { return };
        let half = i64::try_from(held.link.conn.rtt().as_millis() / 2).unwrap_or(0);
        let skew = their_ms.cast_signed().wrapping_add(half).wrapping_sub(our_ms.cast_signed());
        held.link.set_skew_ms(skew);
        let datacenter = &held.link.datacenter;
        if self.skew_warnings.due(now, datacenter, id, skew) {
            tracing::warn!(
                datacenter = %datacenter,
                clock_skew_ms = skew,
                "clocks of two datacenters differ: check NTP; it affects logs and certificates only"
            );
        }
        let rtt = held.link.conn.rtt();
        if held.sync.compare(now, digest == ours, self.directory_changed, rtt) {
            self.send_whole(now, id);
        }
    }

    /// Announces of our catalog and servers what others may know.
    pub(super) fn announce_catalog(&mut self, now: Instant, shown: ExportedSummary) {
        let shows_servers = shown != ExportedSummary::Nothing;
        if self.shows_servers != shows_servers {
            self.shows_servers = shows_servers;
            self.refresh_own_record();
        }
        let own = match shown {
            ExportedSummary::Summary(catalog) => Some(self.directory.catalog(catalog)),
            ExportedSummary::Servers | ExportedSummary::Nothing => self.directory.hide_catalog(),
        };
        self.queue_updates(now, None, own.into_iter().collect());
    }

    /// Updates our own record.
    pub(super) fn refresh_own_record(&mut self) {
        let members = Arc::clone(&self.parts.members.borrow_and_update());
        let shares = {
            let advertised = self.parts.advertised.load();
            let is_ours = |address: &str| advertised.iter().any(|ours| ours == address);
            // Also those that stopped just now: the connections that they forwarded break next.
            members.iter().any(|m| m.name != self.parts.config.node_name && m.gateway_wan().any(is_ours))
        };
        self.links.set_shares_address(shares);
        let alive = || members.iter().filter(|m| m.is_alive());
        self.servers = alive()
            .filter(|m| m.is_server())
            .map(|m| Server { name: m.name.clone(), address: m.rpc_addr().map_or_else(String::new, |a| a.to_string()) })
            .collect();
        let servers = if self.shows_servers { self.servers.clone() } else { Vec::new() };
        let colleagues = alive()
            .filter(|m| m.gateway_addr().is_some())
            .map(|m| Gateway { name: m.name.clone(), addresses: m.gateway_wan().map(str::to_owned).collect() })
            .collect();
        let neighbours = self.links.neighbours();
        let mut news = self.directory.update(servers, neighbours);
        news |= self.directory.set_colleagues(colleagues);
        let derives = self.copies_secrets == Some(false) && take_derived(&members);
        news |= self.directory.set_takes_derived(derives || !self.parts.knows_tokens);
        news |= self.directory.set_round_trips(Instant::now(), &self.round_trips());
        if news {
            self.directory_changed = Instant::now();
            self.invalidate_topology();
            self.queue_updates(Instant::now(), None, vec![self.directory.own().clone()]);
        }
    }
}
