//! Checks and applies the gossip that peers send.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use causeway_proto::federation::v1::GossipFrame;
use causeway_proto::previous_release;
use prost::Message;
use rustls_pki_types::UnixTime;

use super::clones::{self, CloneGuard};
use super::connections::Connections;
use super::context::Context;
use super::effect::Effect;
use super::names::{self, NameGuard};
use super::records::Records;
use crate::directory::{MAX_RECORDS, MergeResult, SkewWarnings};
use crate::federation::signed_record::RecordError;
use crate::gateway::control::gossip;
use crate::gateway::control::peer_sync::Resync;
use crate::link::peer_limits::{Bound, MAX_GREETING_BYTES, TokenBucket};
use crate::link::{ConnId, Event, State, peer_limits};
use crate::transport::CloseCode;

/// Number of invalid records in one frame after which the rest is not read.
const MAX_INVALID_RECORDS: usize = 16;

/// A frame whose sender has been checked against the certificate of its link.
struct Received {
    link: ConnId,
    datacenter: String,
    frame: GossipFrame,
}

/// The receiving end of gossip.
pub(super) struct GossipReceiver {
    context: Arc<Context>,
    /// The rate limit of each datacenter.
    rate_limits: BTreeMap<String, TokenBucket>,
    skew_warnings: SkewWarnings,
    clones: CloneGuard,
}

impl GossipReceiver {
    pub(super) fn new(context: Arc<Context>) -> Self {
        Self {
            clones: CloneGuard::new(Arc::clone(&context)),
            context,
            rate_limits: BTreeMap::new(),
            skew_warnings: SkewWarnings::default(),
        }
    }

    /// Applies a frame: first its notices of removal and certificates, then the peer's name and
    /// greeting, and last its records.
    pub(super) fn receive_frame(
        &mut self,
        now: Instant,
        id: ConnId,
        frame: GossipFrame,
        connections: &mut Connections,
        records: &mut Records,
        names: &mut NameGuard,
    ) {
        let Some(mut received) = self.admit(now, id, frame, connections) else {
            return;
        };
        self.apply_notices_and_chains(now, &mut received, connections, records);

        if let Some(proof) = received.frame.name.take() {
            names::store_proof(now, id, proof, connections, &records.signer);
        }
        if let Some(own) = gossip::own(&received.frame)
            && !names.check_claim(
                now,
                id,
                &received.frame.from_gateway,
                &own.identity,
                connections,
                records,
            )
        {
            return;
        }
        self.apply_unless_cloned(now, id, received.frame, connections, records, names);
    }

    /// Decides about the links that may be those of clones.
    pub(super) fn review_clones(
        &mut self,
        now: Instant,
        connections: &mut Connections,
        records: &mut Records,
        names: &mut NameGuard,
    ) {
        for (id, frame) in self.clones.review(now, connections, names) {
            self.apply_unless_cloned(now, id, frame, connections, records, names);
        }
    }

    /// Applies the greeting and the records of a frame whose sender has been checked.
    fn apply_unless_cloned(
        &mut self,
        now: Instant,
        id: ConnId,
        frame: GossipFrame,
        connections: &mut Connections,
        records: &mut Records,
        names: &mut NameGuard,
    ) {
        let Some(frame) = self.clones.admit(now, id, frame, connections) else {
            return;
        };
        let datacenter = frame.from_datacenter.clone();
        if frame.has_refused_clone {
            let config = &self.context.config;
            let found = format!(
                "the gateway {} has a clone, which {datacenter} refuses",
                config.node_name
            );
            names.record_clone(now, &config.datacenter, &found);
        }
        let mut received = Received {
            link: id,
            datacenter,
            frame,
        };
        apply_greeting(now, &received, connections, records);
        if connections.links.state(id) == State::Up {
            self.context.first_linked_at.lock().get_or_insert(now);
        }

        if !received.frame.signed.is_empty() {
            self.merge_signed(now, &mut received, connections, records, names);
        }

        let Received {
            datacenter, frame, ..
        } = received;
        let unix_ms = connections.signing_time_ms();
        let merged = records
            .directory
            .merge_unsigned(now, unix_ms, &datacenter, frame.records);
        records
            .directory
            .linked(now, &datacenter, &frame.from_gateway);
        self.report_refused(now, &datacenter, &merged);
        records.announce_merged(now, id, merged);
    }

    /// Checks the sender of a frame and its rate limit. Returns `None` if the frame is dropped.
    fn admit(
        &mut self,
        now: Instant,
        id: ConnId,
        frame: GossipFrame,
        connections: &mut Connections,
    ) -> Option<Received> {
        let active = connections.active.get_mut(&id)?;
        if frame.from_datacenter != active.link.datacenter
            || causeway_proto::name::node(&frame.from_gateway).is_err()
        {
            let datacenter = &active.link.datacenter;
            let says = &frame.from_datacenter;
            tracing::warn!(
                datacenter,
                says,
                "closed a link: the peer names another datacenter than its certificate"
            );
            active.link.close(CloseCode::Identity);
            return None;
        }

        let datacenter = active.link.datacenter.clone();
        let rate_limit = self
            .rate_limits
            .entry(datacenter.clone())
            .or_insert_with(|| TokenBucket::gossip(now));
        let length = frame.encoded_len();
        let is_greeting =
            length <= MAX_GREETING_BYTES && connections.links.state(id) == State::Greeting;
        let cost = peer_limits::cost_of_frame(length, frame.records.len() + frame.signed.len());
        if !rate_limit.take(now, cost) && !is_greeting {
            self.context.limit_exceeded(now, &datacenter, Bound::Gossip);
            return None;
        }

        Some(Received {
            link: id,
            datacenter,
            frame,
        })
    }

    /// Applies the notices of removal in a frame, and learns its certificates.
    fn apply_notices_and_chains(
        &self,
        now: Instant,
        received: &mut Received,
        connections: &Connections,
        records: &mut Records,
    ) {
        let notices = self.context.removals.apply_notices(&received.frame.notices);
        if notices.forged > 0 {
            self.context
                .limit_exceeded(now, &received.datacenter, Bound::Signature);
        }
        if notices.changed {
            // `Trust::apply_removals` announces the new notices. They apply at once, even if the
            // disk fails.
            self.context.emit(Effect::SaveRemovals);
        }

        let untrusted = records.signer.learn(
            std::mem::take(&mut received.frame.chains),
            self.context.certificate_time(),
        );
        charge_invalid_signatures(
            now,
            &received.datacenter,
            notices.forged + untrusted,
            connections,
        );
    }

    /// Verifies and merges the signed records of a frame.
    fn merge_signed(
        &self,
        now: Instant,
        received: &mut Received,
        connections: &mut Connections,
        records: &mut Records,
        names: &mut NameGuard,
    ) {
        let Received {
            link: id,
            datacenter,
            frame,
        } = received;
        let [our_ms, their_ms] = connections.record_times_ms();
        let times =
            [our_ms, their_ms].map(|ms| UnixTime::since_unix_epoch(Duration::from_millis(ms)));

        let mut verified = Vec::new();
        let mut invalid = 0;
        let mut forged = 0;
        for signed in std::mem::take(&mut frame.signed)
            .into_iter()
            .take(MAX_RECORDS)
        {
            match records.signer.read(&signed, &times, |record| {
                records.directory.needs(record, our_ms)
            }) {
                Ok(Some(record)) => verified.push((record, signed)),
                Ok(None) | Err(RecordError::Unknown) => {}
                Err(error @ (RecordError::Time | RecordError::Forged)) => {
                    invalid += 1;
                    forged += usize::from(error == RecordError::Forged);
                }
            }
            if invalid >= MAX_INVALID_RECORDS {
                break;
            }
        }
        if invalid > 0 {
            self.context
                .limit_exceeded(now, datacenter, Bound::Signature);
        }
        charge_invalid_signatures(now, datacenter, forged, connections);

        let gateway = &frame.from_gateway;
        let own = verified
            .iter()
            .find(|(record, _)| record.datacenter == *datacenter && record.gateway == *gateway);
        if let Some((own, _)) = own
            && !names.check_claim(now, *id, gateway, &own.identity, connections, records)
        {
            return;
        }

        let merged = records.directory.merge_signed(now, our_ms, verified);
        self.report_refused(now, datacenter, &merged);
        records.announce_merged(now, *id, merged);
    }

    /// Counts and logs that a merge refused records of this datacenter.
    fn report_refused(&self, now: Instant, datacenter: &str, merged: &MergeResult) {
        if merged.refused > 0 {
            self.context.limit_exceeded(now, datacenter, Bound::Record);
        }
        if merged.full > 0 {
            self.context.limit_exceeded(now, datacenter, Bound::Records);
        }
    }

    /// Records a peer's clock minus ours, in milliseconds. Warns of a large skew.
    pub(super) fn record_clock_skew(
        &mut self,
        now: Instant,
        id: ConnId,
        skew: i64,
        connections: &Connections,
    ) {
        let Some(active) = connections.active.get(&id) else {
            return;
        };
        active.link.set_skew_ms(skew);

        let datacenter = &active.link.datacenter;
        if self.skew_warnings.due(now, datacenter, id, skew) {
            tracing::warn!(
                datacenter = %datacenter,
                clock_skew_ms = skew,
                "clocks of two datacenters differ: check NTP; it affects logs and certificates only"
            );
        }
    }
}

/// Passes the peer's incarnation to the link state machine. If that establishes the link, sends our
/// greeting and our directory.
fn apply_greeting(
    now: Instant,
    received: &Received,
    connections: &mut Connections,
    records: &mut Records,
) {
    // An update in a datagram may overtake the greeting, which holds the incarnation.
    let Some(incarnation) = gossip::sender_incarnation(&received.frame) else {
        return;
    };
    let id = received.link;
    let gateway = &received.frame.from_gateway;
    let was_greeting = connections.links.state(id) == State::Greeting;
    if was_greeting && !connections.links.is_visit(id) {
        clones::dismiss_rivals(id, connections);
    }
    connections.links.handle(
        now,
        Event::Greeting {
            conn: id,
            gateway: gateway.clone(),
            incarnation,
        },
    );
    if !was_greeting || connections.links.state(id) != State::Up {
        return;
    }

    if connections
        .active
        .get(&id)
        .is_some_and(|active| !active.gossip.greeted)
    {
        records.greet(id, connections);
    }
    tracing::info!(
        datacenter = received.datacenter,
        gateway,
        release = previous_release::of_greeting(&received.frame),
        link = id,
        "link established"
    );
    // The file also says which peers have answered.
    records.schedule_save(now);
    connections.allow_calls(id);
    let known = records
        .directory
        .incarnation(&received.datacenter, &received.frame.from_gateway);
    let is_known = known.is_some() && known == gossip::sender_incarnation(&received.frame);
    let resync = Resync::at_greeting(connections.links.size(), is_known);
    records.synchronise(now, id, resync, connections);

    let active = connections.active.get_mut(&id);
    if let Some(inventory) = active.and_then(|active| active.gossip.early_inventory.take()) {
        records.answer_inventory(now, id, inventory, connections);
    }
}

/// Charges invalid signatures to the datacenter that sent them, so that its next frame is read
/// later.
fn charge_invalid_signatures(
    now: Instant,
    datacenter: &str,
    signatures: usize,
    connections: &Connections,
) {
    if signatures > 0
        && let Some(budget) = connections.budget(datacenter)
    {
        budget.charge_invalid_signatures(now, signatures);
    }
}
