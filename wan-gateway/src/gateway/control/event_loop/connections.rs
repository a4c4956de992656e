//! The open connections of a gateway: admits them, and carries out the effects of the link state
//! machine on them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use causeway_proto::federation::v1::{GossipFrame, SignedRecord};
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use super::context::Context;
use super::effect::Effect;
use crate::calls::relay::selection::{Relays, cheaper};
use crate::diagnostics::doctor;
use crate::diagnostics::link_status::loss::RecentLoss;
use crate::diagnostics::link_status::{LinkMetrics, TransportHistory};
use crate::directory::Directory;
use crate::federation::signed_record::{self, Fingerprint};
use crate::gateway::control::gossip;
use crate::gateway::control::peer_sync::PeerSync;
use crate::link::connection::handle::Link;
use crate::link::connection::message::{Inventory, LinkMessage};
use crate::link::peer_limits::{
    Bound, LimitSettings, MAX_LINKS_PER_DATACENTER, MAX_PEER_ADDRESSES, PeerBudget,
};
use crate::link::{ConnId, Effect as LinkEffect, Event, Links, State, Target, peer_limits};
use crate::transport::connection::Transport;
use crate::transport::happy_eyeballs::race::{DialTarget, Route};
use crate::transport::traffic::Urgency;
use crate::transport::{CloseCode, DisconnectReason, End, TransportKind};

/// Bytes in a second from which a link counts as carrying a transfer. Probes take a tenth of that.
const MIN_TRANSFER_BYTES: u64 = 8 << 10;

/// A connection whose handshake is complete.
pub(super) struct NewConnection {
    pub(super) transport: Transport,
    /// The key of the target and the number of the attempt, if we dialled it.
    pub(super) dial: Option<(String, u64)>,
    pub(super) route: Option<Route>,
    /// Why this transport was used, for operators.
    pub(super) origin: String,
    /// Number of links in the path of a relayed connection that we dialled.
    pub(super) hops: Option<u32>,
}

/// A link and its state in the control loop.
pub(super) struct ActiveLink {
    pub(super) link: Arc<Link>,
    /// Whether we dialled it.
    pub(super) is_outbound: bool,
    /// Why this transport was used, for operators.
    pub(super) origin: String,
    pub(super) opened_at: Instant,
    /// Updated once a second.
    pub(super) metrics: LinkMetrics,
    loss: RecentLoss,
    pub(super) gossip: GossipState,
    pub(super) relay: RelayUsage,
    /// The peer's address at the last sample, and how often it has changed.
    remote: SocketAddr,
    address_changes: u64,
    /// Bytes of the connection in both directions, up to a second ago.
    bytes: u64,
    /// Permit for a large flow control window, of which each datacenter has a few.
    window_permit: Option<OwnedSemaphorePermit>,
    /// Bytes of relayed links in both directions, at the last poll.
    relayed_bytes: u64,
}

/// What the two ends of a link have exchanged by gossip.
#[derive(Default)]
pub(super) struct GossipState {
    pub(super) sync: PeerSync,
    /// Whether our greeting was sent.
    pub(super) greeted: bool,
    /// An inventory that overtook the peer's greeting.
    pub(super) early_inventory: Option<Inventory>,
    /// Certificates that we sent to the peer, with which it verifies signatures.
    pub(super) sent_certificates: BTreeSet<Fingerprint>,
    /// Identity of the peer's datacenter, as its gateway claims.
    pub(super) claimed_identity: String,
    /// Identity that the peer proved, with the proof.
    pub(super) proven_identity: Option<(String, SignedRecord)>,
    /// The peer's clock when it signed that proof, in Unix milliseconds, and when the proof
    /// arrived.
    pub(super) peer_clock: Option<(u64, Instant)>,
    /// The peer's process, unless it runs a release that does not name it.
    pub(super) process: Option<PeerProcess>,
}

/// The process at the other end of a link, as its first frame described it.
pub(super) struct PeerProcess {
    pub(super) id: u64,
    pub(super) gateway: String,
    /// The time from its first link with anybody to `seen_at`.
    pub(super) linked_for: Duration,
    pub(super) seen_at: Instant,
}

/// How a relayed link is used. It has no meaning for a direct link.
pub(super) struct RelayUsage {
    /// Number of calls at the last poll, and when a call was last seen.
    pub(super) calls: u64,
    pub(super) last_call_at: Instant,
    /// Bytes of calls in both directions, and when they last grew.
    pub(super) call_bytes: u64,
    pub(super) last_traffic_at: Instant,
    /// Whether this gateway retired the link.
    pub(super) retired: bool,
    /// Number of links in its path, if we dialled it.
    pub(super) hops: Option<u32>,
}

impl ActiveLink {
    fn new(
        now: Instant,
        link: Arc<Link>,
        is_outbound: bool,
        origin: String,
        hops: Option<u32>,
    ) -> Self {
        Self {
            is_outbound,
            origin,
            opened_at: now,
            metrics: LinkMetrics::read(&link, 0),
            loss: RecentLoss::new(now),
            gossip: GossipState::default(),
            relay: RelayUsage {
                calls: 0,
                last_call_at: now,
                call_bytes: 0,
                last_traffic_at: now,
                retired: false,
                hops,
            },
            remote: link.conn.remote(),
            address_changes: 0,
            bytes: link.conn.bytes(),
            window_permit: None,
            relayed_bytes: 0,
            link,
        }
    }

    /// Widens the flow control window to so many bytes, if the datacenter has a permit left.
    fn widen_window(&mut self, budget: &PeerBudget, bytes: u32) {
        if self.window_permit.is_none() {
            self.window_permit = budget.wide_link();
            if self.window_permit.is_some() {
                self.link.conn.widen(bytes);
            }
        }
    }
}

/// What remains to be done after [`Connections::run_effects`].
#[derive(Default)]
pub(super) struct EffectsOutcome {
    /// Whether a link changed its state in a way that may change paths.
    pub(super) links_changed: bool,
    /// States for [`Connections::apply_deferred_states`], once the table of routes no longer has
    /// these links.
    pub(super) deferred_states: Vec<(ConnId, State)>,
}

/// A shutdown that waits for calls to finish.
struct Drain {
    done: oneshot::Sender<()>,
    /// The receipts of the final messages that are still on their way.
    farewells: Vec<oneshot::Receiver<()>>,
}

/// The open connections, and the state machine that decides about them.
pub(super) struct Connections {
    context: Arc<Context>,
    /// The link state machine.
    pub(super) links: Links,
    pub(super) active: BTreeMap<ConnId, ActiveLink>,
    /// Accepted links before their first gossip frame, and visits. Nothing was sent on them.
    newcomers: BTreeSet<ConnId>,
    next_id: ConnId,
    /// Resources that each datacenter uses at this gateway.
    budgets: BTreeMap<String, Arc<PeerBudget>>,
    /// Addresses with which links were established, by datacenter.
    peer_addresses: BTreeMap<String, BTreeSet<IpAddr>>,
    /// The gateways to dial, as last passed to the state machine.
    targets: Vec<Target>,
    /// When the connections were last polled for acknowledged packets.
    polled_at: Instant,
    /// Whether a drain has begun. It stays set after the drain.
    is_stopping: bool,
    drain: Option<Drain>,
}

impl Connections {
    /// `linked_before` holds the keys of the targets that answered in an earlier run.
    pub(super) fn new(
        context: Arc<Context>,
        now: Instant,
        linked_before: BTreeSet<String>,
    ) -> Self {
        let mut links = Links::new(
            &context.config.datacenter,
            StdRng::seed_from_u64(context.random()),
        );
        links.remember(linked_before);
        Self {
            context,
            links,
            active: BTreeMap::new(),
            newcomers: BTreeSet::new(),
            next_id: 1,
            budgets: BTreeMap::new(),
            peer_addresses: BTreeMap::new(),
            targets: Vec::new(),
            polled_at: now,
            is_stopping: false,
            drain: None,
        }
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.is_stopping
    }

    /// Whether a drain waits for calls to finish.
    pub(super) fn is_draining(&self) -> bool {
        self.drain.is_some()
    }

    pub(super) fn budget(&self, datacenter: &str) -> Option<&Arc<PeerBudget>> {
        self.budgets.get(datacenter)
    }

    pub(super) fn peer_addresses(&self) -> &BTreeMap<String, BTreeSet<IpAddr>> {
        &self.peer_addresses
    }

    /// The established links.
    pub(super) fn up_links(&self) -> Vec<Arc<Link>> {
        self.links
            .up()
            .filter_map(|(id, ..)| self.active.get(&id).map(|active| Arc::clone(&active.link)))
            .collect()
    }

    /// The established direct links, each with its datacenter and round trip.
    pub(super) fn direct_links(&self) -> Vec<(ConnId, String, Duration)> {
        let kind = |id: &ConnId| self.active.get(id).map(|active| active.link.conn.kind());
        let up = self
            .links
            .up()
            .filter(|(id, ..)| kind(id).is_some_and(|kind| kind != TransportKind::Relay));
        up.map(|(id, datacenter, _, rtt)| (id, datacenter.to_owned(), rtt))
            .collect()
    }

    /// The round trip to each neighbour, on the link that calls take.
    pub(super) fn round_trips(&self) -> BTreeMap<String, Duration> {
        let mut best: BTreeMap<String, (TransportKind, Duration)> = BTreeMap::new();
        for (id, datacenter, _) in self.direct_links() {
            let Some(active) = self.active.get(&id) else {
                continue;
            };
            let rank = (active.link.conn.kind(), active.link.cost());
            best.entry(datacenter)
                .and_modify(|best| *best = rank.min(*best))
                .or_insert(rank);
        }
        best.into_iter()
            .map(|(datacenter, (_, rtt))| (datacenter, rtt))
            .collect()
    }

    /// The time to sign our records with, in Unix milliseconds.
    pub(super) fn signing_time_ms(&self) -> u64 {
        let [signing_time, _] = self.record_times_ms();
        signing_time
    }

    /// The time to sign our records with, and a second one for validating those of peers whose
    /// clocks differ.
    pub(super) fn record_times_ms(&self) -> [u64; 2] {
        let links = self.active.values().map(|active| &active.link);
        let skews = links.filter_map(|link| Some((link.datacenter.as_str(), link.skew_ms()?)));

        let peer_clocks = self
            .active
            .values()
            .filter_map(|active| active.gossip.peer_clock);
        let now = self.context.now();
        let advanced = |(ms, at): (u64, Instant)| {
            ms.saturating_add(u64::try_from(now.duration_since(at).as_millis()).unwrap_or(0))
        };
        let latest_peer_clock = peer_clocks.map(advanced).max();

        signed_record::record_times(self.context.unix_ms(), skews, latest_peer_clock)
    }

    /// Registers a new connection and has it served. Returns `None` if the connection is refused.
    pub(super) fn admit(
        &mut self,
        now: Instant,
        new: NewConnection,
        relays: &mut Relays,
    ) -> Option<ConnId> {
        if self.is_stopping {
            new.transport.close(CloseCode::Stopping);
            return None;
        }
        let datacenter = self.context.pki.named_datacenter(&new.transport.chain());
        let datacenter = self.check_membership(now, &new, datacenter)?;
        if !self.check_capacity(now, &new, &datacenter, relays) {
            return None;
        }

        let NewConnection {
            transport,
            dial,
            origin,
            hops,
            route,
        } = new;
        let from = transport.remote();
        let kind = transport.kind();
        if matches!(kind, TransportKind::Quic | TransportKind::Tcp) {
            let addresses = self.peer_addresses.entry(datacenter.clone()).or_default();
            if addresses.len() < MAX_PEER_ADDRESSES {
                addresses.insert(from.ip().to_canonical());
            }
        }

        let id = self.next_id;
        self.next_id += 1;
        let budget = self.budget_or_new(now, &datacenter);
        let mut link = Link::new(
            now,
            id,
            datacenter.clone(),
            transport,
            self.context.events.clone(),
        );
        link.route = route;
        let link = Arc::new(link);

        let is_outbound = dial.is_some();
        self.active.insert(
            id,
            ActiveLink::new(now, Arc::clone(&link), is_outbound, origin, hops),
        );
        self.links.handle(
            now,
            Event::Connected {
                conn: id,
                dialled: dial,
                datacenter,
                kind,
            },
        );
        if self.links.state(id) == State::Closed {
            // The peer is a gateway of our own datacenter. One of the effects closes the
            // connection.
            return None;
        }
        if !is_outbound || self.links.is_visit(id) {
            self.newcomers.insert(id);
        }

        self.context.emit(Effect::Serve(link, budget));
        Some(id)
    }

    /// Returns the datacenter that the peer's certificate names, if it belongs to the federation.
    /// Otherwise closes the connection.
    fn check_membership(
        &mut self,
        now: Instant,
        new: &NewConnection,
        datacenter: Option<String>,
    ) -> Option<String> {
        let context = &self.context;
        let from = new.transport.remote();
        let (code, reason) = match datacenter {
            None => {
                let domain = &context.config.domain;
                if context.may_log(now, &format!("stranger {}", from.ip())) {
                    tracing::warn!(%from, domain, "refused a peer: its certificate names no gateway of this federation");
                }
                (
                    CloseCode::Identity,
                    format!("{from} shows a certificate that names no gateway of {domain}"),
                )
            }
            Some(datacenter) if context.removed.load().contains(&datacenter) => {
                if context.may_log(now, &format!("removed {datacenter}")) {
                    tracing::info!(%from, datacenter, "refused a gateway of a removed datacenter; logged once a minute");
                }
                (
                    CloseCode::Removed,
                    format!("{datacenter} was removed from the federation"),
                )
            }
            Some(datacenter) => return Some(datacenter),
        };

        new.transport.close(code);
        if let Some((key, attempt)) = new.dial.clone() {
            self.links.handle(
                now,
                Event::DialFailed {
                    key,
                    attempt,
                    reason,
                },
            );
        }
        None
    }

    /// Whether there is room for another link with this datacenter. If not, closes the connection.
    fn check_capacity(
        &mut self,
        now: Instant,
        new: &NewConnection,
        datacenter: &str,
        relays: &mut Relays,
    ) -> bool {
        let theirs = self
            .active
            .values()
            .filter(|active| active.link.datacenter == datacenter)
            .count();
        // The last tenth is reserved for datacenters without a link.
        let limit = self.context.config.limits.connections;
        let capacity = limit - if theirs > 0 { limit / 10 } else { 0 };
        if theirs < MAX_LINKS_PER_DATACENTER && self.active.len() < capacity {
            return true;
        }

        let transport = &new.transport;
        let from = transport.remote();
        transport.close(CloseCode::Full);
        if theirs >= MAX_LINKS_PER_DATACENTER
            && new.dial.is_none()
            && transport.kind() != TransportKind::Relay
        {
            self.context.slowed.refused(now, from.ip());
        }

        if let Some((key, attempt)) = new.dial.clone() {
            // Without a failed attempt, the target would be dialled again at once.
            let reason = "this gateway has as many links as it may have".to_owned();
            match transport.via() {
                Some(via) => relays.refused(now, datacenter, via, reason),
                None => self.links.handle(
                    now,
                    Event::DialFailed {
                        key,
                        attempt,
                        reason,
                    },
                ),
            }
        }
        self.context.limit_exceeded(now, datacenter, Bound::Links);
        false
    }

    fn budget_or_new(&mut self, now: Instant, datacenter: &str) -> Arc<PeerBudget> {
        let limits = &self.context.config.limits;
        let budget = self
            .budgets
            .entry(datacenter.to_owned())
            .or_insert_with(|| {
                let settings = LimitSettings {
                    streams: limits.streams_in,
                    calls: limits.calls_in,
                    views: limits.views_in,
                    relays: limits.relayed,
                    relayed_rate: limits.relayed_rate,
                };
                Arc::new(PeerBudget::new(now, datacenter, settings))
            });
        Arc::clone(budget)
    }

    /// Lets calls use a link that has just been established.
    pub(super) fn allow_calls(&mut self, id: ConnId) {
        let Some(active) = self.active.get_mut(&id) else {
            return;
        };
        active.link.allow_calls();
        if let Some(budget) = self.budgets.get(&active.link.datacenter) {
            active.widen_window(budget, self.context.config.limits.receive_window);
        }
    }

    /// Logs the end of a connection, before the state machine learns of it.
    pub(super) fn log_closed(
        &self,
        now: Instant,
        id: ConnId,
        datacenter: &str,
        error: &DisconnectReason,
    ) {
        if error.end == End::Superseded && self.links.gateway(id).is_none() {
            tracing::debug!(
                datacenter,
                link = id,
                "closed a connection that did not become a link"
            );
            return;
        }

        // A connection that never worked is dialled over and over, so its end is logged once a
        // minute only.
        let is_distrust = matches!(error.end, End::Distrusted | End::Untimely);
        let will_repeat = self.links.gateway(id).is_none()
            || is_distrust
            || matches!(error.end, End::Refused | End::NameTaken | End::Cloned);
        if will_repeat
            && !self
                .context
                .may_log(now, &format!("closed {datacenter} {:?}", error.end))
        {
            return;
        }

        if is_distrust {
            let mut expiry = None;
            if error.end == End::Untimely {
                let not_after = self.context.pki.not_after();
                expiry = doctor::valid_until(not_after, self.context.clock.wall());
            }
            let to_do =
                doctor::rejected_certificate(&self.context.config.datacenter, expiry.as_deref());
            tracing::warn!(datacenter, %error, to_do, "another datacenter rejects our certificate");
        } else {
            tracing::info!(datacenter, link = id, %error, "link closed");
        }
    }

    /// Tells the state machine which datacenters are in use, and which links relay for others.
    pub(super) fn poll_use(&mut self, now: Instant, with_flows: &[String]) {
        for datacenter in with_flows {
            self.links.note_use(now, datacenter);
        }

        for active in self.active.values_mut() {
            let link = &active.link;
            if link.traffic.take_relayed_use() {
                self.links.note_relayed_use(now, &link.datacenter);
            }
            let has_streams =
                link.traffic.has_relayed_streams() || link.serving.load(Ordering::Relaxed) > 0;
            self.links.set_has_streams(link.id, has_streams);
            if link.traffic.take_use(Urgency::Background) {
                self.links.note_background_use(now, &link.datacenter);
            }
            if link.traffic.take_use(Urgency::Foreground) {
                self.links.note_use(now, &link.datacenter);
                // A relayed link is only as good as the link that carries it.
                if let Some(via) = link.conn.via() {
                    self.links.note_use(now, via);
                }
            }
            let is_idle = self.links.is_idle(now, &link.datacenter);
            link.is_idle.store(is_idle, Ordering::Relaxed);

            let (sent, received) = link.traffic.relay.read();
            let before = std::mem::replace(&mut active.relayed_bytes, sent + received);
            if before != active.relayed_bytes || link.serving.load(Ordering::Relaxed) > 0 {
                self.links.note_relaying(now, &link.datacenter);
            }
            if let Some(via) = link.conn.via() {
                self.links.note_relaying(now, via);
            }
        }
    }

    /// Whether the acknowledgements of any connection have to be polled.
    pub(super) fn needs_polling(&self) -> bool {
        self.active.keys().any(|id| !self.links.is_resting(*id))
    }

    /// Returns the time of the last poll, and the links on which packets were acknowledged since.
    pub(super) fn poll_acknowledgements(&mut self, now: Instant) -> (Instant, Vec<ConnId>) {
        let since = std::mem::replace(&mut self.polled_at, now);
        (
            since,
            self.active
                .iter()
                .filter(|(id, active)| !self.links.is_resting(**id) && active.link.acknowledged())
                .map(|(id, _)| *id)
                .collect(),
        )
    }

    /// Reports a sign of life to the state machine. Returns whether the round trip changed enough
    /// to affect the choice of paths.
    pub(super) fn record_round_trip(
        &mut self,
        now: Instant,
        id: ConnId,
        acknowledged_since: Option<Instant>,
    ) -> bool {
        let Some(rtt) = self.active.get(&id).map(|active| active.link.cost()) else {
            return false;
        };
        let previous = self.links.rtt(id);
        let event = match acknowledged_since {
            Some(since) => Event::Acknowledged {
                conn: id,
                rtt,
                since,
            },
            None => Event::ProbeAnswered { conn: id, rtt },
        };
        self.links.handle(now, event);
        let Some(previous) = previous else {
            return false;
        };
        if self.links.is_resting(id) || previous.is_zero() {
            return false;
        }
        cheaper(previous, rtt) || cheaper(rtt, previous)
    }

    /// Reports the links that carry a transfer: all of them at a tick, and at each turn those that
    /// are about to be closed.
    pub(super) fn report_transfers(&mut self, now: Instant, is_tick: bool) {
        let due = self
            .active
            .iter_mut()
            .filter(|(_, active)| is_tick || active.link.state() == State::Draining);
        for (id, active) in due {
            let bytes = active.link.conn.bytes();
            if bytes.saturating_sub(active.bytes) >= MIN_TRANSFER_BYTES {
                self.links.handle(now, Event::Transferring { conn: *id });
            }
            if is_tick {
                active.bytes = bytes;
            }
        }
    }

    /// Reads the address and the metrics of each connection, and widens the windows that are still
    /// narrow.
    pub(super) fn sample(&mut self, now: Instant) {
        for (id, active) in &mut self.active {
            // A replacement had to wait until the old link released its permit.
            if self.links.state(*id) == State::Up
                && let Some(budget) = self.budgets.get(&active.link.datacenter)
            {
                active.widen_window(budget, self.context.config.limits.receive_window);
            }

            let remote = active.link.conn.remote();
            if remote != active.remote {
                active.remote = remote;
                active.address_changes += 1;
            }
            active.metrics = LinkMetrics::read(&active.link, active.address_changes);
            let packets = active.metrics.packets;
            active.metrics.loss_percent =
                packets.and_then(|packets| active.loss.percent(now, packets));
        }

        let links = self.active.values().map(|active| &active.link);
        let in_use = links.filter(|link| !link.is_idle.load(Ordering::Relaxed));
        metrics::gauge!("causeway_gateway_links_in_use").set(in_use.count() as f64);
    }

    /// Passes the gateways to dial to the state machine, if they have changed.
    /// Returns whether they have changed.
    pub(super) fn update_targets(&mut self, now: Instant, directory: &Directory) -> bool {
        if self.is_stopping {
            return false;
        }

        let config = &self.context.config;
        let own = (config.datacenter.as_str(), config.node_name.as_str());
        let is_dialable = !self.context.advertised.load().is_empty();
        let removed = self.context.removed.load();
        self.links.set_size(gossip::size(directory, &removed));
        let targets = gossip::targets(own, is_dialable, &config.peers, directory, &removed);
        let have_changed = targets != self.targets;
        if have_changed {
            self.targets.clone_from(&targets);
            self.links.handle(now, Event::Targets(targets));
        }
        have_changed
    }

    /// Carries out the effects of the state machine. Probes carry `digest`, the digest of our
    /// directory.
    pub(super) fn run_effects(
        &mut self,
        digest: u64,
        transports: &mut TransportHistory,
    ) -> EffectsOutcome {
        let mut outcome = EffectsOutcome::default();
        for effect in self.links.effects() {
            match effect {
                LinkEffect::Dial {
                    key,
                    attempt,
                    addresses,
                    expect,
                    gateway,
                    transports,
                    deadline,
                } => {
                    let target = DialTarget {
                        addresses,
                        expect,
                        gateway,
                        transports,
                        deadline,
                        ..DialTarget::default()
                    };
                    self.context.emit(Effect::Dial {
                        key,
                        attempt,
                        target,
                    });
                }
                // The datacenter is not at fault: if all its gateways are gone, there are many to
                // dial.
                LinkEffect::Queued(datacenter) => peer_limits::count(&datacenter, Bound::Dials),
                LinkEffect::Probe(id) => {
                    if let Some(active) = self.active.get(&id) {
                        // What was acknowledged while the link rested does not answer this probe.
                        if active.link.is_idle.load(Ordering::Relaxed) {
                            active.link.acknowledged();
                        }
                        active
                            .link
                            .probe(self.context.now(), self.context.unix_ms(), digest);
                    }
                }
                LinkEffect::State(id, state) => {
                    self.apply_state(id, state, transports, &mut outcome)
                }
                LinkEffect::SendDrain(id) => {
                    if let Some(active) = self.active.get(&id) {
                        self.context.send(&active.link, [LinkMessage::Drain]);
                    }
                }
                LinkEffect::Close(id, code) => {
                    if let Some(active) = self.active.get(&id) {
                        outcome.deferred_states.push((id, State::Closed));
                        tracing::debug!(
                            link = id,
                            datacenter = active.link.datacenter,
                            ?code,
                            "closing a link"
                        );
                        active.link.set_state(State::Closed);
                        active.link.close(code);
                    }
                }
            }
        }
        outcome
    }

    fn apply_state(
        &mut self,
        id: ConnId,
        state: State,
        history: &mut TransportHistory,
        outcome: &mut EffectsOutcome,
    ) {
        // The end of a link that was never used changes no path.
        outcome.links_changed |= !(self.newcomers.remove(&id) && state == State::Closed);
        let Some(ActiveLink { link, .. }) = self.active.get(&id) else {
            return;
        };
        tracing::debug!(
            link = id,
            datacenter = link.datacenter,
            state = state.as_str(),
            "link state changed"
        );

        let reason = match state {
            State::Suspected => Some("no answer to probes"),
            State::Draining => {
                Some("closing: replaced by another link, or the other gateway is stopping")
            }
            _ => None,
        };
        if let Some((gateway, reason)) = self.links.gateway(id).zip(reason) {
            let kind = link.conn.kind();
            history.ended(
                &link.datacenter,
                gateway,
                kind,
                format!("{}: {reason}", kind.as_str()),
            );
            if self.links.is_released(id) {
                history.released(&link.datacenter, gateway);
            }
        }

        link.set_shares_address(self.links.may_be_forwarded(id));
        // Calls learn of the end only when the table of routes no longer has the link.
        if state < State::Draining {
            link.set_state(state);
        } else {
            outcome.deferred_states.push((id, state));
        }
    }

    /// Shows calls that these links are draining or closed, and forgets the closed ones.
    pub(super) fn apply_deferred_states(&mut self, states: Vec<(ConnId, State)>) {
        for (id, state) in states {
            if state == State::Closed {
                if let Some(active) = self.active.remove(&id) {
                    active.link.set_state(state);
                }
            } else if let Some(active) = self.active.get(&id) {
                active.link.set_state(state);
            }
        }
    }

    /// Replaces a link at the request of its peer, if the peer's budget allows it.
    pub(super) fn renew_on_request(&mut self, now: Instant, id: ConnId) {
        let budget = self
            .active
            .get(&id)
            .and_then(|active| self.budgets.get(&active.link.datacenter));
        if budget.is_some_and(|budget| budget.take_renewal(now)) {
            self.links.handle(now, Event::Renew { conn: id });
        }
    }

    /// Replaces the links whose transport matches. Calls finish on the old ones.
    pub(super) fn renew_links(&mut self, matches: impl Fn(TransportKind) -> bool) {
        let now = self.context.now();
        for (id, active) in self
            .active
            .iter()
            .filter(|(_, active)| matches(active.link.conn.kind()))
        {
            if self.links.dialled(*id) {
                self.links.handle(now, Event::Renew { conn: *id });
            } else {
                self.context.send(&active.link, [LinkMessage::Renew]);
            }
        }
    }

    /// Stops dialling, and asks all peers for no new calls. Each is sent `last_frame`, if there is
    /// one.
    pub(super) fn start_drain(
        &mut self,
        last_frame: Option<GossipFrame>,
        done: oneshot::Sender<()>,
    ) {
        let links = self.active.values().map(|active| Arc::clone(&active.link));
        let farewells = links
            .map(|link| {
                let (receipt, farewell) = oneshot::channel();
                let messages = last_frame.iter().cloned().map(LinkMessage::from);
                self.context.emit(Effect::Send {
                    link,
                    messages: messages.chain([LinkMessage::Drain]).collect(),
                    receipt: Some(receipt),
                });
                farewell
            })
            .collect();
        self.links
            .handle(self.context.now(), Event::Targets(Vec::new()));
        self.targets.clear();
        self.is_stopping = true;
        self.drain = Some(Drain { done, farewells });
    }

    /// Completes the drain once the final messages are sent and no call is in flight.
    pub(super) fn finish_drain_if_idle(&mut self) {
        let finished = self.drain.take_if(|drain| {
            drain
                .farewells
                .retain_mut(|farewell| farewell.try_recv() == Err(TryRecvError::Empty));
            drain.farewells.is_empty()
                && self
                    .active
                    .values()
                    .all(|active| active.link.busy.load(Ordering::Relaxed) == 0)
                && self.budgets.values().all(|budget| budget.is_idle())
        });
        if let Some(drain) = finished {
            // The requester may have stopped waiting.
            let _ = drain.done.send(());
        }
    }
}
