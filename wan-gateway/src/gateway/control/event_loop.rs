//! The control loop: the state machine that joins the links, gossip, names and relays of a gateway.
//!
//! The loop is sans-IO: it starts no task, waits for nothing, and is given its clock, randomness and
//! keys. [`LinkEvent`]s and [`Command`]s go in, and [`Effect`]s come out. It uses the handle of a
//! link directly only for what never waits: counters, datagrams and closing. The product runs it in
//! `runtime::control_task`, and the simulation runs the same code in virtual time.
//!
//! The loop also reads the members, removals and addresses in its [`Context`]. The owner reports each
//! change of those with a command, even one that the loop made. The loop publishes the routes and the
//! status there. Calls never pass through it: they only read the routes.
//!
//! A *large* federation has more than 12 datacenters. There the loop rebuilds paths, routes and the
//! status only after changes. In a small one it also rebuilds them every second.
//!
//! # Parts
//!
//! Each part owns its fields, and reaches another part only through an argument. [`ControlLoop`]
//! decides the order in which they run. A part imports only parts that are listed above it.
//!
//! | part | what it owns |
//! |---|---|
//! | [`Context`] | handles that all parts share: configuration, clock, keys, outputs |
//! | [`Connections`] | open connections, the link state machine, budgets of peers, draining |
//! | [`Records`] | the directory and its file, signatures, updates that wait to be sent |
//! | [`OwnRecord`] | what our record says about our servers, catalog and neighbours |
//! | [`NameGuard`] | the holder of each datacenter name, and disputes about names |
//! | [`GossipReceiver`] | rate limits and checks for the frames and probes of peers, and the refusal of clones |
//! | [`PathCache`] | the graph of datacenters, and the paths through it |
//! | [`RelayedLinks`] | the choice of relayed links to open and to retire |
//! | [`Siblings`] | the reports of the other gateways of our datacenter |
//! | [`Trust`] | checks of certificates after the handshake, and removals |
//! | [`Examinations`] | connectivity checks that we request or answer |
//! | [`Telemetry`] | the metrics of links, and the history of their transports |
//! | [`RoutePublisher`] | when the table of routes is rebuilt, and the permits for calls |
//! | [`StatusPublisher`] | when the status of the datacenters is rebuilt |
//!
//! No part calls a part that is listed below it. Instead, [`Records`] and [`NameGuard`] count their
//! changes, and the caches and publishers compare those counts with the ones that they last saw.
//!
//! # One turn
//!
//! [`ControlLoop::advance`] does all that is due, in this order:
//!
//! 1. It reports calls, acknowledgements, transfers and the gateways to dial to the link state
//!    machine, and follows its decisions. It also decides about links that may be those of clones.
//! 2. It opens and retires relayed links. If a link came or went in these two steps, it publishes
//!    the routes at once.
//! 3. Once a second, it updates metrics, checks certificates and renews or expires records.
//! 4. It sends queued updates. If the routes are outdated, it reviews names and publishes the routes.
//!    Then it publishes the status and saves the directory, each if that is due.
//! 5. It ends a drain if no call is in flight.
//!
//! The probes of healthy idle links and their answers start no turn: a hub gets one from each spoke
//! every second, and a turn goes through all links.
//!
//! Two orders matter to callers. The status is never ahead of the routes, so a datacenter that is
//! shown as linked can be called. And calls learn that a link is draining only after it has left
//! the table of routes.
//!
//! # Failures
//!
//! No failure ends the loop: each arrives as an event, a command or the result of a write. The
//! [link state machine](crate::link) decides when a link has failed and when to dial again, and
//! [`RelayedLinks`] looks for a way through other datacenters. A failed write of the directory is
//! repeated later.

mod clones;
mod connections;
mod context;
mod effect;
mod examinations;
mod gossip_receiver;
mod name_proof;
mod names;
mod own_record;
mod paths;
mod records;
mod relays;
mod routes;
mod saving;
mod siblings;
#[cfg(feature = "simulation")]
mod simulation;
mod status;
mod telemetry;
mod trust;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use causeway_proto::federation::v1::{GatewayRecord, NameClaim};
use tokio::sync::{oneshot, watch};

use self::connections::{Connections, NewConnection};
pub(crate) use self::context::{Clock, Context};
pub(crate) use self::effect::{Effect, File};
use self::examinations::Examinations;
use self::gossip_receiver::GossipReceiver;
use self::names::NameGuard;
use self::own_record::OwnRecord;
use self::paths::PathCache;
use self::records::Records;
use self::relays::RelayedLinks;
use self::routes::{RoutePublisher, RouteSources};
use self::siblings::Siblings;
use self::status::{StatusPublisher, StatusSources};
use self::telemetry::Telemetry;
use self::trust::Trust;
use super::sibling_report::SiblingReport;
use crate::calls::siblings::Sibling;
use crate::directory::catalog_summary::ExportedSummary;
use crate::directory::persistence::SavedRecords;
use crate::federation::identity::Names;
use crate::federation::membership::GatewayError;
use crate::link::connection::handle::LinkEvent;
use crate::link::connection::message::Report;
use crate::link::{ConnId, Event, State};
use crate::transport::dialler::DialledTransport;
use crate::transport::traffic::Urgency;
use crate::transport::{DisconnectReason, End, TransportKind, happy_eyeballs};

/// Longest interval between two polls of the open connections.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Interval at which the loop checks whether a drain is complete.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Interval at which round trips, statuses and metrics are published.
const TICK_INTERVAL: Duration = Duration::from_secs(1);

/// A request of [`crate::Gateway`] or of one of its tasks to the control loop.
pub(crate) enum Command {
    /// Stop dialling, ask all peers for no new calls, and signal `done` once no call is in flight.
    /// With `leave`, our record also becomes a tombstone.
    Drain {
        leave: bool,
        done: oneshot::Sender<()>,
    },
    /// Request a connectivity check from a gateway of that datacenter.
    Examine {
        datacenter: String,
        done: oneshot::Sender<Report>,
    },
    /// Open a link to this datacenter, as a call would.
    RequestLink(String),
    /// Return the addresses with which links were established, by datacenter.
    PeerAddresses {
        done: oneshot::Sender<BTreeMap<String, BTreeSet<IpAddr>>>,
    },
    /// Remove a gateway of ours that is gone from the directory of every datacenter.
    RemoveGateway {
        name: String,
        done: oneshot::Sender<Result<(), GatewayError>>,
    },
    /// Announce a change of [`Context::advertised`].
    AddressesChanged,
    /// Apply a change of [`Context::members`].
    MembersChanged,
    /// Apply a change of [`Context::removals`].
    RemovalsChanged,
    /// Apply a change of our certificate, or of the trusted authorities.
    CertificatesChanged,
    /// Replace the links over QUIC, so that they are traced from their handshake on.
    RenewQuicLinks,
    /// Announce the summary of our servers' catalog.
    Catalog(ExportedSummary),
    /// Announce the identity of our datacenter.
    Identity(String),
    /// All members, including those that are away, each with whether its gateways have left.
    Roster(BTreeMap<String, bool>),
    /// Disputed names, as claimed by the other gateways of our datacenter.
    Claims(Vec<GatewayRecord>),
    /// Return our report for a sibling that has the records of this digest.
    Report {
        known_digest: u64,
        done: oneshot::Sender<SiblingReport>,
    },
    SiblingReported(Arc<Sibling>, SiblingReport),
    /// A query for the report of a sibling failed.
    SiblingFailed {
        name: String,
        error: String,
        /// Whether the failures have lasted so long that a firewall is the likely cause.
        is_blocked: bool,
    },
}

/// What the control loop starts with besides its [`Context`]. Each field goes to one part.
pub(crate) struct InitialState {
    /// The directory that an earlier run saved.
    pub(crate) records: SavedRecords,
    /// The identity that holds each datacenter name.
    pub(crate) names: Names,
    /// Publishes this gateway's claims of disputed names to its siblings.
    pub(crate) claims: watch::Sender<Vec<NameClaim>>,
}

/// The parts of the control loop, which the module comment describes.
///
/// One owner repeats these steps, and carries out [`ControlLoop::effects`] after each call:
///
/// 1. It calls [`ControlLoop::advance`].
/// 2. It passes events to [`ControlLoop::apply_event`] until one asks for a turn, until it has
///    passed a command to [`ControlLoop::apply_command`], or until [`ControlLoop::next_wakeup`].
///
/// A turn may come late, and more input may precede it. [`ControlLoop::stop`] is the last call.
pub(crate) struct ControlLoop {
    context: Arc<Context>,
    connections: Connections,
    records: Records,
    own_record: OwnRecord,
    names: NameGuard,
    gossip: GossipReceiver,
    paths: PathCache,
    relays: RelayedLinks,
    siblings: Siblings,
    trust: Trust,
    examinations: Examinations,
    telemetry: Telemetry,
    routes: RoutePublisher,
    status: StatusPublisher,
    /// When [`ControlLoop::every_second`] runs next.
    tick_at: Instant,
    /// The [`PathCache::generation`] that the targets reflect, and the one of the routes.
    targets_generation: u64,
    routes_generation: u64,
}

impl ControlLoop {
    pub(crate) fn new(context: Arc<Context>, mut initial: InitialState) -> Self {
        let now = context.now();
        let shared = || Arc::clone(&context);
        let linked_before = std::mem::take(&mut initial.records.linked);

        let mut telemetry = Telemetry::default();
        telemetry.transports.without_quic = !context.config.transports.quic;
        let mut control = Self {
            records: Records::new(shared(), now, initial.records),
            connections: Connections::new(shared(), now, linked_before),
            own_record: OwnRecord::new(shared()),
            names: NameGuard::new(shared(), now, initial.names, initial.claims),
            gossip: GossipReceiver::new(shared()),
            paths: PathCache::new(shared(), now),
            relays: RelayedLinks::new(shared()),
            siblings: Siblings::new(shared()),
            trust: Trust::new(shared(), now),
            examinations: Examinations::new(shared()),
            telemetry,
            routes: RoutePublisher::new(shared(), now),
            status: StatusPublisher::new(shared(), now),
            tick_at: now,
            targets_generation: 0,
            routes_generation: 0,
            context,
        };
        control
            .records
            .renew_own_record(now, true, &control.connections);
        control.refresh_own_record();
        control
    }

    /// Takes the pending effects, in order.
    pub(crate) fn effects(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.context.effects.lock())
    }

    /// The number of records in the directory, with which the cost of a turn grows.
    pub(crate) fn size(&self) -> usize {
        self.records.directory.size()
    }

    /// Shows calls that all links are closed. The owner closes their connections.
    pub(crate) fn stop(self) {
        for active in self.connections.active.values() {
            active.link.set_state(State::Closed);
        }
    }

    /// When the next turn is due, unless something happens before.
    pub(crate) fn next_wakeup(&self) -> Instant {
        let now = self.context.now();
        let publication = if self.routes.is_outdated(&self.records) {
            Some(self.routes.next_at())
        } else if self.status.is_outdated(&self.names) {
            Some(self.status.next_at())
        } else {
            None
        };
        let mut poll = None;
        if self.connections.needs_polling() {
            poll = Some(now + POLL_INTERVAL);
        }
        let mut paths_expiry = None;
        if !self.connections.links.size().recomputes_eagerly() {
            paths_expiry = self.paths.expires_at(&self.records);
        }
        let mut drain_poll = None;
        if self.connections.is_draining() {
            drain_poll = Some(now + DRAIN_POLL_INTERVAL);
        }

        let deadlines = [
            poll,
            paths_expiry,
            self.own_record.links.due_at(),
            drain_poll,
            publication,
            self.records.updates_due_at(),
            self.relays.selection.next_wakeup(now),
            self.connections.links.next_wakeup(),
        ];
        deadlines
            .into_iter()
            .flatten()
            .fold(self.tick_at, Instant::min)
            .max(now)
    }

    pub(crate) fn apply_command(&mut self, command: Command) {
        let now = self.context.now();
        // An answer cannot be sent if the requester has gone, which is no error.
        match command {
            Command::Drain { leave, done } => {
                let last_frame = if leave {
                    Some(self.records.leave(&self.connections))
                } else {
                    None
                };
                self.connections.start_drain(last_frame, done);
            }
            Command::Examine { datacenter, done } => {
                self.examinations
                    .request(&datacenter, done, &self.connections)
            }
            Command::RequestLink(datacenter) => {
                self.request_link(now, &datacenter, Urgency::Foreground)
            }
            Command::PeerAddresses { done } => {
                let _ = done.send(self.connections.peer_addresses().clone());
            }
            Command::RemoveGateway { name, done } => {
                let _ = done.send(self.records.remove_gateway(now, &name, &self.connections));
            }
            Command::MembersChanged => {
                if self.siblings.apply_members() {
                    self.routes.invalidate();
                }
                self.refresh_own_record();
            }
            Command::RemovalsChanged => {
                self.trust
                    .apply_removals(&self.connections, &mut self.records);
                self.routes.invalidate();
            }
            Command::CertificatesChanged => self
                .trust
                .apply_certificates(&mut self.connections, &mut self.records),
            Command::RenewQuicLinks => self.connections.renew_links(TransportKind::is_quic),
            Command::Catalog(summary) => {
                self.own_record.announce_catalog(
                    now,
                    summary,
                    &mut self.connections,
                    &mut self.records,
                );
            }
            Command::AddressesChanged => {
                if self
                    .records
                    .directory
                    .set_addresses(self.context.advertised.load().to_vec())
                {
                    self.records.own_record_changed(now);
                }
                self.refresh_own_record();
            }
            Command::Identity(identity) => {
                if self.records.directory.set_identity(identity) {
                    self.records.own_record_changed(now);
                    self.records.broadcast_own_record(&self.connections);
                }
            }
            Command::Roster(names) => {
                if self.records.directory.set_roster(names) {
                    self.routes.invalidate();
                    self.status.invalidate();
                }
            }
            Command::Claims(claims) => self.names.set_sibling_claims(now, claims),
            Command::Report { known_digest, done } => {
                let statuses = self.status.without_siblings();
                let _ = done.send(self.siblings.own_report(
                    known_digest,
                    statuses,
                    &mut self.records,
                ));
            }
            Command::SiblingReported(sibling, report) => {
                if self
                    .siblings
                    .receive(now, sibling, report, &self.connections, &mut self.records)
                {
                    self.routes.invalidate();
                }
            }
            Command::SiblingFailed {
                name,
                error,
                is_blocked,
            } => {
                if self.siblings.suspend(&name, &error) {
                    self.routes.invalidate();
                }
                if is_blocked {
                    self.siblings.mark_blocked(name);
                }
            }
        }
    }

    /// Applies an event of a connection or of a dial. Returns whether it needs a turn.
    pub(crate) fn apply_event(&mut self, event: LinkEvent) -> bool {
        let needs_turn = self.needs_turn(&event);
        let now = self.context.now();
        match event {
            LinkEvent::Dialled {
                key,
                attempt,
                result:
                    Ok(DialledTransport {
                        transport,
                        route,
                        reason: mut origin,
                    }),
            } => {
                let last_error = self.connections.links.target_error(&key);
                if !last_error.is_empty() {
                    origin.push_str(&format!("; the dial before: {last_error}"));
                }
                self.connected(
                    now,
                    NewConnection {
                        transport,
                        dial: Some((key, attempt)),
                        route,
                        origin,
                        hops: None,
                    },
                );
            }
            LinkEvent::Dialled {
                key,
                attempt,
                result: Err(error),
            } => {
                let reason = error.text;
                tracing::debug!(target = key, why = reason, "cannot dial a gateway");
                self.connections.links.handle(
                    now,
                    Event::DialFailed {
                        key,
                        attempt,
                        reason,
                    },
                );
            }
            LinkEvent::Accepted(transport) => {
                let origin = happy_eyeballs::accepted(transport.kind());
                self.connected(
                    now,
                    NewConnection {
                        transport,
                        dial: None,
                        route: None,
                        origin,
                        hops: None,
                    },
                );
            }
            LinkEvent::Relayed {
                target,
                attempt,
                result: Ok(transport),
            } => {
                let hops = self.relays.selection.connected(&target, attempt);
                let origin = match self.connections.links.last_error(&target) {
                    "" => "no direct link works".to_owned(),
                    reason => format!("no direct link works: {reason}"),
                };
                let dial = Some((format!("relay/{target}"), attempt));
                self.connected(
                    now,
                    NewConnection {
                        transport,
                        dial,
                        route: None,
                        origin,
                        hops,
                    },
                );
            }
            LinkEvent::Relayed {
                target,
                attempt,
                result: Err(error),
            } => {
                let reason = error.text;
                tracing::debug!(target, why = reason, "cannot relay a link");
                self.relays.selection.failed(now, &target, attempt, reason);
                // New routes release the calls that wait for this link.
                self.routes.invalidate();
            }
            LinkEvent::LinkRequested(target, urgency) => self.request_link(now, &target, urgency),
            LinkEvent::Inventory(id, inventory) => {
                self.records
                    .answer_inventory(now, id, inventory, &mut self.connections);
            }
            LinkEvent::Frame(id, frame) => {
                self.gossip.receive_frame(
                    now,
                    id,
                    frame,
                    &mut self.connections,
                    &mut self.records,
                    &mut self.names,
                );
            }
            LinkEvent::Answered { conn: id, skew_ms } => {
                if let Some(skew_ms) = skew_ms {
                    self.gossip
                        .record_clock_skew(now, id, skew_ms, &self.connections);
                }
                self.record_round_trip(now, id, None);
            }
            LinkEvent::Doubted(id) => self
                .connections
                .links
                .handle(now, Event::Doubted { conn: id }),
            LinkEvent::Probed { conn: id, digest } => {
                self.connections
                    .links
                    .handle(now, Event::Probed { conn: id });
                self.records
                    .compare_digest(now, id, digest, &mut self.connections);
            }
            LinkEvent::Renew(id) => self.connections.renew_on_request(now, id),
            LinkEvent::Examine(id, question) => {
                self.examinations
                    .answer(now, id, question, &self.connections)
            }
            LinkEvent::Report(id, report) => self.examinations.receive_report(id, report),
            LinkEvent::TunnelRequested(id, gateway) => {
                if let Some(active) = self.connections.active.get(&id) {
                    self.context
                        .emit(Effect::DialTunnel(Arc::clone(&active.link), gateway));
                }
            }
            LinkEvent::Refused(id, bound) => {
                if let Some(active) = self.connections.active.get(&id) {
                    self.context
                        .limit_exceeded(now, &active.link.datacenter, bound);
                }
            }
            LinkEvent::Drain(id) => self
                .connections
                .links
                .handle(now, Event::Drain { conn: id }),
            LinkEvent::Closed(id, error) => self.disconnected(now, id, error),
        }
        needs_turn
    }

    /// Has a datacenter dialled, directly and through a relay. The first link takes the call.
    fn request_link(&mut self, now: Instant, datacenter: &str, urgency: Urgency) {
        let links = &mut self.connections.links;
        match urgency {
            Urgency::Foreground => {
                let is_awaited = links.awaits_first_link(now, datacenter);
                if is_awaited || self.context.routes.load().is_on_demand(datacenter) {
                    links.await_first_link(now, datacenter);
                }
                if is_awaited && links.is_idle(now, datacenter) {
                    // The current table ends the wait too early.
                    self.routes.expedite(now);
                }
                links.note_use(now, datacenter);
            }
            Urgency::Background => links.note_background_use(now, datacenter),
        }
        self.relays.selection.request(now, datacenter);
    }

    /// Whether an event can have an effect that the next turn has to carry out.
    fn needs_turn(&self, event: &LinkEvent) -> bool {
        match event {
            LinkEvent::Probed { conn, .. } | LinkEvent::Answered { conn, .. } => {
                !self.connections.links.is_idle_and_well(*conn)
            }
            _ => true,
        }
    }

    /// Registers a new connection, and greets the peer if it is our turn to.
    fn connected(&mut self, now: Instant, connection: NewConnection) {
        let relays = &mut self.relays.selection;
        let Some(id) = self.connections.admit(now, connection, relays) else {
            return;
        };
        if self.connections.links.greets_first(id) {
            self.records.greet(id, &mut self.connections);
        }
        if self.connections.links.is_opening_on_demand(now, id) {
            self.routes.expedite(now);
        }
    }

    /// Removes a connection that has ended, and informs the parts that its end concerns.
    fn disconnected(&mut self, now: Instant, id: ConnId, error: DisconnectReason) {
        if let Some(active) = self.connections.active.remove(&id) {
            let link = &active.link;
            link.set_state(State::Closed);

            let gateway = self.connections.links.gateway(id);
            if let Some(gateway) = gateway {
                let kind = link.conn.kind();
                let reason = format!("{}: {}", kind.as_str(), error.reason);
                self.telemetry
                    .transports
                    .ended(&link.datacenter, gateway, kind, reason);
            }

            if error.end == End::NameTaken {
                self.names.record_own_refusal(now, &link.datacenter);
            } else if error.end == End::Cloned {
                *self.context.first_linked_at.lock() = None;
                let config = &self.context.config;
                let found = format!(
                    "{} refuses this process as a clone: another one was linked first as the gateway {}",
                    link.datacenter, config.node_name
                );
                self.names.record_clone(now, &config.datacenter, &found);
            }

            let was_established = gateway.is_some();
            if let Some(via) = link.conn.via()
                && active.is_outbound
                && !was_established
            {
                self.relays
                    .selection
                    .refused(now, &link.datacenter, via, error.reason.clone());
                // New routes release the calls that wait for this link.
                self.routes.invalidate();
            }

            self.connections
                .log_closed(now, id, &link.datacenter, &error);
            if error.end == End::Refused {
                self.status.note_removal(&link.datacenter);
            }
        }

        self.connections.links.handle(
            now,
            Event::Closed {
                conn: id,
                end: error.end,
                reason: error.reason,
            },
        );
    }

    /// Records a sign of life on a link: the answer to a probe, or packets that were acknowledged
    /// since `acknowledged_since`.
    fn record_round_trip(&mut self, now: Instant, id: ConnId, acknowledged_since: Option<Instant>) {
        let has_jumped = self
            .connections
            .record_round_trip(now, id, acknowledged_since);
        // Another path may be better now.
        if has_jumped
            && self
                .paths
                .follow_round_trip(now, self.connections.links.size())
        {
            self.refresh_own_record();
        }
    }

    fn refresh_own_record(&mut self) {
        let now = self.context.now();
        if self
            .records
            .directory
            .set_shares_links(self.siblings.are_usable())
        {
            self.records.own_record_changed(now);
        }
        let is_sibling_linked = self.siblings.reports().direct_links().next().is_some();
        self.own_record
            .links
            .set_sibling_linked(now, is_sibling_linked);
        self.own_record
            .refresh(&mut self.connections, &mut self.records);
    }

    /// Advances the state machines to the present, follows their decisions and publishes the
    /// changes. `with_flows` names the datacenters with which the tunnel has open flows.
    pub(crate) fn advance(&mut self, with_flows: &[String]) {
        let now = self.context.now();
        let is_tick = now >= self.tick_at;

        self.connections.poll_use(now, with_flows);
        let (since, acknowledged) = self.connections.poll_acknowledgements(now);
        for id in acknowledged {
            self.record_round_trip(now, id, Some(since));
        }
        self.connections.report_transfers(now, is_tick);
        let generation = self.paths.generation();
        let are_paths_new =
            std::mem::replace(&mut self.targets_generation, generation) != generation;
        if (are_paths_new || self.paths.is_expired(now, &self.records))
            && self
                .connections
                .update_targets(now, &self.records.directory)
        {
            // The routes say which datacenters a call can have dialled.
            self.routes.invalidate();
        }
        if is_tick {
            let paths = self.paths.get(now, &self.connections, &self.records);
            self.connections.links.review(now, &paths.reachable);
        }
        self.connections.links.handle(now, Event::Tick);
        self.gossip.review_clones(
            now,
            &mut self.connections,
            &mut self.records,
            &mut self.names,
        );
        self.run_effects(now);

        self.relays
            .advance(now, &mut self.connections, &self.records, &mut self.paths);
        self.run_effects(now);

        if is_tick {
            self.tick_at = now + TICK_INTERVAL;
            self.every_second(now);
        }

        if self.own_record.links.due_at().is_some_and(|at| now >= at) {
            self.refresh_own_record();
        }
        if !self.connections.links.size().recomputes_eagerly() {
            self.follow_large_federation(now, is_tick);
        }

        self.records.send_updates_if_due(now, &mut self.connections);
        if self.routes.is_outdated(&self.records) && now >= self.routes.next_at() {
            self.publish_routes(now);
        }
        // The status is never ahead of the routes, so that a datacenter that is shown as linked can
        // be called.
        if self.status.is_outdated(&self.names)
            && !self.routes.is_outdated(&self.records)
            && now >= self.status.next_at()
        {
            self.publish_status(now);
        }
        self.records.save_if_due(now, &self.connections);

        self.connections.finish_drain_if_idle();
    }

    /// A large federation does not rebuild the routes every second, but whenever the paths are new.
    /// It observes round trips once a second instead of at each change.
    fn follow_large_federation(&mut self, now: Instant, is_tick: bool) {
        if is_tick {
            self.names.review(now, &self.connections, &mut self.records);
            self.refresh_own_record();
        }
        self.paths.get(now, &self.connections, &self.records);
        if self.routes_generation != self.paths.generation() {
            self.routes.invalidate();
        }
        self.routes.follow_dials(&self.connections.links);
    }

    /// Follows the decisions of the link state machine, and publishes the links that came or
    /// went.
    fn run_effects(&mut self, now: Instant) {
        let digest = self.records.directory.digest();
        let outcome = self
            .connections
            .run_effects(digest, &mut self.telemetry.transports);

        if outcome.links_changed {
            self.paths.follow_links(&self.connections);
            self.status.follow_links(now, &self.connections.links);
            self.publish_routes(now);
            self.refresh_own_record();
        }

        self.connections
            .apply_deferred_states(outcome.deferred_states);
    }

    /// Updates the metrics, and reviews all that expires.
    fn every_second(&mut self, now: Instant) {
        let up: Vec<(ConnId, String, String)> = self
            .connections
            .links
            .up()
            .map(|(id, dc, gateway, _)| (id, dc.to_owned(), gateway.to_owned()))
            .collect();

        // In a large federation, what follows from all records is reviewed only after a change.
        let is_eager = self.connections.links.size().recomputes_eagerly();
        let is_review_due = self.status.take_published() || is_eager;
        if is_review_due {
            let mut linked = Vec::from_iter(up.iter().map(|(_, dc, _)| dc.as_str()));
            linked.extend(self.siblings.reports().linked().into_keys());
            if !is_eager {
                linked.extend(self.status.on_demand());
            }
            self.telemetry.report_linked(
                &self.records.directory,
                &self.context.removed.load(),
                &linked.into_iter().collect(),
            );
        }
        self.connections.sample(now);
        for (_, datacenter, gateway) in &up {
            self.records.directory.linked(now, datacenter, gateway);
        }
        self.telemetry.report_links(now, &up, &self.connections);

        if is_review_due {
            let gateways: BTreeSet<(&str, &str)> = up
                .iter()
                .map(|(_, datacenter, gateway)| (datacenter.as_str(), gateway.as_str()))
                .collect();
            let is_linked =
                |datacenter: &str, gateway: &str| gateways.contains(&(datacenter, gateway));
            self.context
                .anomalies
                .store(Arc::new(self.records.directory.anomalies(is_linked)));
            self.telemetry.forget_unknown(&self.records.directory);
        }

        self.trust.review(now, &self.connections);
        self.records.renew_own_record(now, false, &self.connections);
        self.records.renew_name_proof(&self.connections);
        self.records.expire(now, &self.connections);
        self.records.retry_save(now);
        if is_eager {
            self.routes.invalidate();
        }
    }

    /// Publishes the table of routes, and the status too if that is due.
    fn publish_routes(&mut self, now: Instant) {
        let started = self.context.now();
        // The review of names may change our record, and so make the routes outdated again.
        self.routes.mark_current(&self.records);
        self.names.review(now, &self.connections, &mut self.records);
        self.telemetry.record_transports(now, &self.connections);

        let paths = self.paths.get(now, &self.connections, &self.records);
        self.routes_generation = self.paths.generation();
        self.relays.track(now, &paths, &self.connections.links);
        let sources = RouteSources {
            connections: &mut self.connections,
            directory: &self.records.directory,
            names: &self.names,
            paths: &paths,
            relays: &self.relays.selection,
            siblings: &self.siblings,
        };
        self.routes.publish(now, started, sources);

        self.status.invalidate();
        if now >= self.status.next_at() {
            self.publish_status(now);
        }
    }

    fn publish_status(&mut self, now: Instant) {
        let started = self.context.now();
        let paths = self.paths.get(now, &self.connections, &self.records);
        let sources = StatusSources {
            connections: &self.connections,
            directory: &self.records.directory,
            paths: &paths.table,
            relays: &mut self.relays.selection,
            names: &self.names,
            sibling_reports: self.siblings.reports(),
            transports: &self.telemetry.transports,
            own_servers: self.own_record.servers(),
        };
        self.status.publish(now, started, sources);
    }
}
