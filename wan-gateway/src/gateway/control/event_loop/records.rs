//! The records of all gateways: signs ours, sends records to peers, and saves the directory.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use causeway_proto::federation::v1::{GatewayRecord, GossipFrame, SignedRecord};
use causeway_proto::member::Member;

use super::connections::{ActiveLink, Connections, GossipState};
use super::context::Context;
use super::effect::File;
use super::name_proof::NameProof;
use super::saving::SavedFile;
use crate::directory::persistence::SavedRecords;
use crate::directory::{Directory, MAX_RECORDS, MergeResult, TOMBSTONE_TTL};
use crate::federation::membership::GatewayError;
use crate::federation::signed_record::{self, Fingerprint, RecordSigner};
use crate::gateway::control::gossip;
use crate::gateway::control::peer_sync::{PeerProbe, Resync};
use crate::gateway::control::update_queue::UpdateQueue;
use crate::link::connection::message::{Inventory, LinkMessage};
use crate::link::peer_limits::Bound;
use crate::link::{ConnId, State, connection};

/// Delay before changes are written to disk, so that several are written together.
const SAVE_DELAY: Duration = Duration::from_secs(2);
/// Age at which our record is signed anew.
const RENEWAL_AGE: Duration = Duration::from_secs(6 * 3600);

/// The directory, and all that follows from a change of it: updates for peers, and a new file.
pub(super) struct Records {
    context: Arc<Context>,
    pub(super) directory: Directory,
    pub(super) signer: RecordSigner,
    pub(super) name_proof: NameProof,
    /// When the directory last changed. It distinguishes updates in flight from lost ones.
    changed_at: Instant,
    updates: UpdateQueue,
    routes_version: u64,
    topology_version: u64,
    /// The file of the directory, and when to write it.
    file: SavedFile,
    save_at: Option<Instant>,
}

impl Records {
    pub(super) fn new(context: Arc<Context>, now: Instant, saved: SavedRecords) -> Self {
        let config = &context.config;
        let addresses = context.advertised.load().to_vec();
        let mut directory = Directory::new(
            &config.datacenter,
            &config.node_name,
            context.unix_ms(),
            addresses,
        );
        if !config.relay {
            directory.disable_relay();
        }

        // The certificates may have expired or been revoked since they were saved.
        let mut signer = RecordSigner::new(Arc::clone(&context.pki));
        let time = context.certificate_time();
        for chain in saved.chains {
            // One at a time, because `learn` gives up on a list with many invalid ones.
            signer.learn(vec![chain], time);
        }
        let mut verified = Vec::new();
        for signed in saved.signed {
            if let Ok(Some(record)) = signer.read(&signed, &[time], |_| true) {
                verified.push((record, signed));
            }
        }
        directory.merge_signed(now, context.unix_ms(), verified);
        let restored = directory.restore(now, context.unix_ms(), saved.records);
        // The file is rewritten without the records that were refused.
        let needs_rewrite = restored.refused + restored.full + saved.skipped > 0;

        Self {
            directory,
            signer,
            name_proof: NameProof::default(),
            changed_at: now,
            updates: UpdateQueue::default(),
            routes_version: 0,
            topology_version: 0,
            file: SavedFile::new(false),
            save_at: needs_rewrite.then(|| now + SAVE_DELAY),
            context,
        }
    }

    /// A number that grows whenever the table of routes needs to be rebuilt because of a record.
    pub(super) fn routes_version(&self) -> u64 {
        self.routes_version
    }

    /// A number that grows whenever the graph of datacenters needs to be rebuilt.
    pub(super) fn topology_version(&self) -> u64 {
        self.topology_version
    }

    /// Notes that the directory or the list of removed datacenters changed, so that paths are
    /// recomputed.
    pub(super) fn invalidate_topology(&mut self) {
        self.topology_version += 1;
    }

    /// Notes that the digest of the directory changed, so that peers have time to catch up before
    /// all records are sent again.
    pub(super) fn mark_changed(&mut self, now: Instant) {
        self.changed_at = now;
    }

    pub(super) fn schedule_save(&mut self, now: Instant) {
        self.save_at.get_or_insert(now + SAVE_DELAY);
    }

    /// Notes that records of other gateways changed, which affects the digest, the paths and the
    /// file.
    pub(super) fn other_records_changed(&mut self, now: Instant) {
        self.mark_changed(now);
        self.invalidate_topology();
        self.schedule_save(now);
    }

    /// Notes that our own record changed, and queues it for all peers.
    pub(super) fn own_record_changed(&mut self, now: Instant) {
        self.mark_changed(now);
        self.queue_updates(now, None, vec![self.directory.own().clone()]);
    }

    /// Saves and gossips the records that a merge changed. `source` is the link over which they
    /// arrived.
    pub(super) fn announce_merged(&mut self, now: Instant, source: ConnId, merged: MergeResult) {
        if merged.topology_changed || merged.own {
            self.other_records_changed(now);
        }

        if !merged.updates.is_empty() {
            self.queue_updates(now, Some(source), merged.updates);
        }
        if merged.own {
            self.queue_updates(now, None, vec![self.directory.own().clone()]);
        }
    }

    /// Queues records for the peers that do not receive them from their author. `source` is the
    /// link over which they arrived, if any.
    pub(super) fn queue_updates(
        &mut self,
        now: Instant,
        source: Option<ConnId>,
        records: Vec<GatewayRecord>,
    ) {
        self.routes_version += 1;
        self.updates.push(now, source, records);
    }

    pub(super) fn updates_due_at(&self) -> Option<Instant> {
        self.updates.due_at()
    }

    /// Sends the queued updates, once their delay is over.
    pub(super) fn send_updates_if_due(&mut self, now: Instant, connections: &mut Connections) {
        let size = connections.links.size();
        let Some(batch) = self.updates.take(now, size) else {
            return;
        };

        let Connections { active, links, .. } = connections;
        for (id, active) in active
            .iter_mut()
            .filter(|(id, _)| links.state(**id) == State::Up)
        {
            let has_sent = |source| links.share_gossip(source, *id);
            let records = batch.for_peer(&active.link.datacenter, has_sent);
            for chunk in gossip::chunks(records) {
                tracing::trace!(link = *id, records = chunk.len(), "sending updates");
                let frame = self.frame_for(&mut active.gossip, &chunk);
                if frame.signed.is_empty() {
                    continue;
                }
                // Peers reject the records without these certificates, so they must arrive. A large
                // federation compares digests too seldom to repair a loss in time.
                let may_be_lost = frame.chains.is_empty() && size.gossips_eagerly();
                let update = LinkMessage::from(frame);
                if !(may_be_lost && connection::send_as_datagram(&active.link, &update)) {
                    self.context.send(&active.link, [update]);
                }
            }
        }
    }

    /// Sends our greeting, the first frame on a link. It holds nothing received from others, so
    /// that they cannot make it too long.
    pub(super) fn greet(&mut self, id: ConnId, connections: &mut Connections) {
        let frame = self.own_frame(connections);
        if let Some(active) = connections.active.get_mut(&id) {
            active.gossip.greeted = true;
            self.context.send(&active.link, [frame]);
        }
    }

    /// Sends all notices of removal over a link, and the whole directory or our inventory.
    pub(super) fn synchronise(
        &mut self,
        now: Instant,
        id: ConnId,
        resync: Resync,
        connections: &mut Connections,
    ) {
        let Some(active) = connections.active.get_mut(&id) else {
            return;
        };
        let mut frames = self.context.notice_frames(&self.context.removals.notices());
        match resync {
            Resync::Directory => {
                active.gossip.sync.record_sync(now);
                frames.extend(self.frames_for(&mut active.gossip, self.directory.gossiped()));
            }
            Resync::Inventory => self.send_inventory(now, active, false),
        }
        self.context.send(&active.link, frames);
    }

    fn send_inventory(&self, now: Instant, active: &mut ActiveLink, is_reply: bool) {
        active.gossip.sync.record_inventory(now);
        let items = self.directory.inventory().into_iter().collect();
        let inventory = LinkMessage::Inventory(Inventory { items, is_reply });
        self.context.send(&active.link, [inventory]);
    }

    /// Sends the records that a peer lacks, and our inventory if it has records that we lack.
    pub(super) fn answer_inventory(
        &mut self,
        now: Instant,
        id: ConnId,
        inventory: Inventory,
        connections: &mut Connections,
    ) {
        let state = connections.links.state(id);
        let Some(active) = connections.active.get_mut(&id) else {
            return;
        };
        // A directory holds its own record besides those of others.
        if inventory.items.len() > MAX_RECORDS + 1 {
            return self
                .context
                .limit_exceeded(now, &active.link.datacenter, Bound::Records);
        }
        // Before the greeting, the peer's claim to its name has not been checked.
        if state == State::Greeting {
            active.gossip.early_inventory = Some(inventory);
            return;
        }
        // An inventory that comes too soon is repeated while the digests differ.
        if state != State::Up || !active.gossip.sync.take_answer(now) {
            return;
        }

        let theirs: BTreeSet<u64> = inventory.items.into_iter().collect();
        let mut frames = self.context.notice_frames(&self.context.removals.notices());
        frames.extend(self.frames_for(&mut active.gossip, self.directory.missing_from(&theirs)));
        self.context.send(&active.link, frames);

        if !inventory.is_reply
            && !active.gossip.sync.has_just_sent_inventory(now)
            && !theirs.is_subset(&self.directory.inventory())
        {
            self.send_inventory(now, active, true);
        }
    }

    /// Compares the digest in a peer's probe with ours, and synchronises the directories if an
    /// update seems to be lost.
    pub(super) fn compare_digest(
        &mut self,
        now: Instant,
        id: ConnId,
        digest: u64,
        connections: &mut Connections,
    ) {
        let size = connections.links.size();
        // A connection without a greeting may be a visit, which needs no records.
        let is_due = size.gossips_eagerly() || connections.links.state(id) == State::Up;
        if !is_due {
            return;
        }
        let Some(active) = connections.active.get_mut(&id) else {
            return;
        };
        let probe = PeerProbe {
            is_same: digest == self.directory.digest(),
            rtt: active.link.conn.rtt(),
        };
        if active.gossip.sync.is_due(now, probe, self.changed_at, size) {
            self.synchronise(now, id, Resync::Inventory, connections);
        }
    }

    /// Puts records into frames for a peer that may lack their certificates too.
    fn frames_for(
        &mut self,
        peer: &mut GossipState,
        records: Vec<GatewayRecord>,
    ) -> Vec<GossipFrame> {
        if records.is_empty() {
            return Vec::new();
        }
        peer.sent_certificates.clear();
        let chunks = gossip::chunks(records).into_iter();
        chunks.map(|chunk| self.frame_for(peer, &chunk)).collect()
    }

    /// Puts the signed form of records into a frame for a peer. A record without one is left out.
    fn frame_for(&mut self, peer: &mut GossipState, records: &[GatewayRecord]) -> GossipFrame {
        let own = self.directory.own();
        let proofs = records
            .iter()
            .flat_map(|record| &record.claims)
            .filter_map(|claim| claim.proof.as_ref());
        let claim_signers: BTreeSet<Fingerprint> =
            proofs.map(|proof| proof.certificate.clone()).collect();

        let mut signed = Vec::new();
        for record in records {
            let is_ours = record.datacenter == own.datacenter && record.gateway == own.gateway;
            let proof = if is_ours {
                self.signer.sign(own)
            } else {
                self.directory
                    .proof(&record.datacenter, &record.gateway)
                    .cloned()
            };
            signed.extend(proof);
        }

        let signers = signed
            .iter()
            .map(|record| &record.certificate)
            .chain(&claim_signers);
        let unsent: BTreeSet<Fingerprint> = signers
            .filter(|signer| !peer.sent_certificates.contains(*signer))
            .cloned()
            .collect();
        let chains = if unsent.is_empty() {
            Vec::new()
        } else {
            self.signer.chains(&unsent)
        };
        peer.sent_certificates.extend(unsent);

        GossipFrame {
            signed,
            chains,
            ..self.context.frame(Vec::new())
        }
    }

    /// A frame with the proof of our name and with our own record, both signed and plain. The
    /// plain one establishes the link, even if the peer's clock makes the signature invalid.
    fn own_frame(&mut self, connections: &Connections) -> GossipFrame {
        let own = self.directory.own().clone();
        let signed: Vec<SignedRecord> = self.signer.sign(&own).into_iter().collect();
        let chains = self.signer.chains(
            &signed
                .iter()
                .map(|record| record.certificate.clone())
                .collect(),
        );
        let name = self
            .name_proof
            .sign(&own, connections.signing_time_ms(), &mut self.signer);
        GossipFrame {
            chains,
            signed,
            name,
            release: env!("CARGO_PKG_VERSION").to_owned(),
            ..self.context.frame(vec![own])
        }
    }

    /// Sends our record to all peers again, after our identity or its proof changed.
    pub(super) fn broadcast_own_record(&mut self, connections: &Connections) {
        let frame = self.own_frame(connections);
        for active in connections
            .active
            .values()
            .filter(|active| active.gossip.greeted)
        {
            self.context.send(&active.link, [frame.clone()]);
        }
    }

    /// Extends the validity of our record and announces it, if that is due or `force` is set.
    pub(super) fn renew_own_record(
        &mut self,
        now: Instant,
        force: bool,
        connections: &Connections,
    ) {
        let time_ms = connections.signing_time_ms();
        let force = self.directory.renumber(time_ms) || force;
        let time = time_ms / 1000;
        let until = self.directory.own().until;
        // A validity beyond a whole lifetime dates from before our clock was set back, and peers
        // refuse it.
        let is_fresh = until > time + (signed_record::RECORD_LIFETIME - RENEWAL_AGE).as_secs()
            && until <= time + signed_record::RECORD_LIFETIME.as_secs();
        if connections.is_stopping() || is_fresh && !force {
            return;
        }

        self.directory
            .renew(time + signed_record::RECORD_LIFETIME.as_secs());
        self.own_record_changed(now);
        self.broadcast_own_record(connections);
    }

    /// Sends a new proof of our name if the last one is due for renewal.
    pub(super) fn renew_name_proof(&mut self, connections: &Connections) {
        let time_ms = connections.signing_time_ms();
        if !self.name_proof.take_renewal(time_ms) {
            return;
        }

        let Some(proof) = self
            .name_proof
            .sign(self.directory.own(), time_ms, &mut self.signer)
        else {
            return;
        };
        let frame = GossipFrame {
            name: Some(proof),
            ..self.context.frame(Vec::new())
        };
        for active in connections
            .active
            .values()
            .filter(|active| active.gossip.greeted)
        {
            self.context.send(&active.link, [frame.clone()]);
        }
    }

    /// Turns our record into a tombstone, and returns the frame that announces it.
    pub(super) fn leave(&mut self, connections: &Connections) -> GossipFrame {
        self.directory
            .renew(connections.signing_time_ms() / 1000 + TOMBSTONE_TTL.as_secs());
        self.directory.leave();
        self.own_frame(connections)
    }

    /// Signs that another gateway of our datacenter left, since that one no longer can.
    pub(super) fn remove_gateway(
        &mut self,
        now: Instant,
        name: &str,
        connections: &Connections,
    ) -> Result<(), GatewayError> {
        let config = &self.context.config;
        if name == config.node_name {
            return Err(GatewayError::Own(name.to_owned()));
        }
        let is_alive = |member: &Member| {
            member.name == name && member.is_alive() && member.gateway_addr().is_some()
        };
        if self.context.members.borrow().iter().any(is_alive) {
            return Err(GatewayError::Alive(name.to_owned()));
        }
        let incarnation = self.directory.incarnation(&config.datacenter, name);
        let incarnation = incarnation.ok_or_else(|| GatewayError::Unknown(name.to_owned()))?;

        let time_ms = connections.signing_time_ms();
        let tombstone = GatewayRecord {
            datacenter: config.datacenter.clone(),
            gateway: name.to_owned(),
            incarnation: time_ms.max(incarnation.saturating_add(1)),
            version: 1,
            left: true,
            until: time_ms / 1000 + TOMBSTONE_TTL.as_secs(),
            ..GatewayRecord::default()
        };
        let proof = self.signer.sign(&tombstone).ok_or(GatewayError::Unsigned)?;
        let merged = self
            .directory
            .merge_signed(now, time_ms, vec![(tombstone, proof)]);
        tracing::warn!(
            gateway = name,
            "removed the record of a gateway of this datacenter"
        );

        self.other_records_changed(now);
        self.queue_updates(now, None, merged.updates);
        Ok(())
    }

    /// Deletes the records that have expired. Signed validity periods count only while our clock
    /// agrees with those of the peers.
    pub(super) fn expire(&mut self, now: Instant, connections: &Connections) {
        let time = self.context.certificate_time();
        let skews = connections
            .active
            .values()
            .filter_map(|active| active.link.skew_ms());
        let clock_agrees = signed_record::clock_agrees(skews);
        if self.directory.expire(now, |until| {
            clock_agrees && signed_record::expired(until, time)
        }) {
            self.invalidate_topology();
            self.schedule_save(now);
        }
    }

    /// Schedules another save after a failed one, or after changes during a write.
    pub(super) fn retry_save(&mut self, now: Instant) {
        if self.file.is_due(now) {
            self.schedule_save(now);
        }
    }

    /// Saves the directory, once the delay of a scheduled save is over.
    pub(super) fn save_if_due(&mut self, now: Instant, connections: &Connections) {
        if self.save_at.take_if(|at| now >= *at).is_none() {
            return;
        }

        self.file.mark_outdated();
        // If the file cannot be written now, `retry_save` tries again.
        if self.file.is_due(now) {
            let signed: Vec<SignedRecord> = self.directory.proofs().cloned().collect();
            let signers = signed
                .iter()
                .map(|record| record.certificate.clone())
                .collect();
            let saved = SavedRecords {
                records: self.directory.all_records(),
                chains: self.signer.chains(&signers),
                signed,
                linked: connections.links.answered().into_iter().collect(),
                skipped: 0,
            };
            self.context.emit(self.file.write(File::Directory(saved)));
        }
    }
}
