#![allow(clippy::disallowed_methods, reason = "the gateway's one task: reads the clock and does what the machines say")]
//! The control loop: feeds the state machines events, carries out their effects, publishes routes.

mod names;
mod publish;
mod relays;
mod releases;
mod saving;
mod siblings;
mod site_gossip;
mod trust;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime};

use arc_swap::ArcSwap;
use causeway_proto::channel::Channel;
use causeway_proto::federation::v1::{GatewayRecord, NameClaim, Server, SignedRecord, SiteStatus};
use causeway_proto::member::Members;
use causeway_proto::peer::Peer;
use causeway_util::clock::unix_ms;
use causeway_util::tasks::Tasks;
use quinn::{Endpoint, VarInt};
use rustls_pki_types::UnixTime;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use self::saving::SavedFile;
use super::gossip;
use super::log_limiter::LogLimiter;
use super::peer_sync::PeerSync;
use super::sibling_report::SiblingReport;
use crate::calls::accept::handler::{CallHandler, calls};
use crate::calls::credentials::Releases;
use crate::calls::relay;
use crate::calls::relay::introductions::Introductions;
use crate::calls::relay::outages::Outages;
use crate::calls::relay::selection::Relays;
use crate::calls::routes::Routes;
use crate::calls::siblings::Sibling;
use crate::calls::tunnel::connections::Flows;
use crate::config::Config;
use crate::diagnostics::doctor;
use crate::diagnostics::doctor::probes::Doctor;
use crate::diagnostics::link_status::{LinkMetrics, MeasuredGateways, TransportHistory};
use crate::directory::catalog_summary::ExportedSummary;
use crate::directory::persistence::SavedRecords;
use crate::directory::{Anomalies, Directory, SiblingReports, SkewWarnings, Status, TOMBSTONE, path};
use crate::federation::identity::{Answers, Contests, Disputes, LastLinked, Names, Presence, UnprovenClaims};
use crate::federation::membership::GatewayError;
use crate::federation::membership::persistence::RemovedDatacenters;
use crate::federation::signed_record::{Fingerprint, RecordSigner};
use crate::link::connection::beside_calls;
use crate::link::connection::handle::{Link, LinkEvent};
use crate::link::connection::message::{Question, Report};
use crate::link::peer_limits::{
    Bound, EXAMINE_EVERY, LINKS_EACH, LimitSettings, MAX_MET, PeerBudget, SlowedAddresses, TokenBucket,
};
use crate::link::{ConnId, Effect, Event, Links, State, Target, connection as links, peer_limits};
use crate::transport::connection::Transport;
use crate::transport::happy_eyeballs::race::{DialTarget, DialledTransport, Dialler};
use crate::transport::tls::Tls;
use crate::transport::{CloseCode, End, TransportKind, happy_eyeballs};

/// Longest pause between two looks at the connections.
const LOOK: Duration = Duration::from_millis(250);
/// Interval at which round trips, statuses and metrics are published.
const PUBLISH: Duration = Duration::from_secs(1);
/// Delay before changes are written to disk, so that several are written together.
const SAVE: Duration = Duration::from_secs(2);
/// Interval at which certificates of peers are checked again for expiry.
const REVIEW: Duration = Duration::from_secs(3);
/// Requests for connectivity checks in flight.
const QUESTIONS: usize = 64;
/// Delay before updates are forwarded and published, so that many datacenters that appear at once are announced together.
const GATHER: Duration = Duration::from_millis(20);
/// Longest pause between two turns of the loop.
const REST: Duration = Duration::from_millis(50);
/// Shortest interval between publications of the datacenters' status.
const SHOW: Duration = Duration::from_millis(100);
/// Events applied before their effects are carried out.
const BATCH: usize = 256;
/// Bytes in a second from which on a link carries a transfer; probes take a tenth of that.
const TRANSFER: u64 = 8 << 10;
/// Records from which on any turn of the loop may take a millisecond, however short the one before it was.
const MANY_RECORDS: usize = 256;

/// A request of [`super::Gateway`] to the control loop.
pub(crate) enum Command {
    /// Announce that we stop; `done` once no call is in flight.
    Drain { leave: bool, done: oneshot::Sender<()> },
    /// Request a connectivity check from a gateway of that datacenter.
    Examine { datacenter: String, done: oneshot::Sender<Report> },
    /// Return the addresses with which links were established, by datacenter.
    Met { done: oneshot::Sender<BTreeMap<String, BTreeSet<IpAddr>>> },
    /// Remove a gateway of ours that is gone from the directory of every datacenter.
    RemoveGateway { name: String, done: oneshot::Sender<Result<(), GatewayError>> },
    /// Announce a change of [`Parts::advertised`].
    Moved,
    /// Announce the summary of our servers' catalog.
    Catalog(ExportedSummary),
    /// Announce the identity of our datacenter.
    Identity(String),
    /// Disputed names, as claimed by the other gateways of our datacenter.
    Claims(Vec<GatewayRecord>),
    /// Whether our servers replicate ACL tokens with their secrets.
    CopiesSecrets(bool),
    /// Return our report for a sibling that has the records of this digest.
    Report { known_digest: u64, done: oneshot::Sender<SiblingReport> },
    /// A sibling sent its report.
    SiblingReported(Arc<Sibling>, SiblingReport),
    /// A query for the report of a sibling failed.
    SiblingFailed { name: String, error: String },
}

/// Dependencies of the control loop.
pub(crate) struct Parts {
    pub(crate) config: Arc<Config>,
    /// Addresses for other datacenters to dial; [`Command::Moved`] reports a change.
    pub(crate) advertised: Arc<ArcSwap<Vec<String>>>,
    pub(crate) tls: Tls,
    pub(crate) servers: Channel,
    pub(crate) members: watch::Receiver<Members>,
    pub(crate) endpoint: Endpoint,
    pub(crate) dialler: Dialler,
    pub(crate) routes: Arc<ArcSwap<Routes>>,
    pub(crate) sites: watch::Sender<Arc<Vec<SiteStatus>>>,
    /// For the doctor.
    pub(crate) anomalies: Arc<ArcSwap<Anomalies>>,
    pub(crate) events: mpsc::Sender<LinkEvent>,
    pub(crate) tasks: Tasks,
    pub(crate) stop: CancellationToken,
    /// Client addresses slowed down for having too many links.
    pub(crate) slowed: Arc<SlowedAddresses>,
    pub(crate) known: SavedRecords,
    /// The identity that holds each datacenter name.
    pub(crate) names: Names,
    /// This gateway's claims of disputed names, for the others of its datacenter.
    pub(crate) claims: watch::Sender<Vec<NameClaim>>,
    /// Known releases of other datacenters.
    pub(crate) releases: Releases,
    /// Whether our datacenter has servers that know ACL tokens; one that runs Consul has none.
    pub(crate) knows_tokens: bool,
    /// Datacenters that receive ACL tokens themselves.
    pub(crate) secrets: Arc<ArcSwap<BTreeSet<String>>>,
    /// Datacenters removed from the federation.
    pub(crate) removed: Arc<ArcSwap<BTreeSet<String>>>,
    /// The signed notices of those removals.
    pub(crate) removals: Arc<RemovedDatacenters>,
    pub(crate) flows: Flows,
}

/// A link and its state in the control loop.
struct ActiveLink {
    link: Arc<Link>,
    sync: PeerSync,
    /// Whether our greeting was sent.
    greeted: bool,
    /// Whether the peer signs its records, and so accepts signed ones.
    signs: bool,
    /// Certificates that the peer was sent to verify signatures.
    shown: BTreeSet<Fingerprint>,
    /// Identity of the peer's datacenter, as its gateway claims.
    identity: String,
    /// Identity that the peer proved, with the proof.
    name: Option<(String, SignedRecord)>,
    /// The peer's clock when it signed that proof, in Unix milliseconds, and when the proof arrived.
    writes_at: Option<(u64, Instant)>,
    /// Whether we dialled it.
    ours: bool,
    /// Why this transport was used, for operators.
    origin: String,
    born: Instant,
    /// The peer's address at the last look, and how often it has changed.
    remote: (SocketAddr, u64),
    /// Updated once a second.
    metrics: LinkMetrics,
    /// Number of calls at the last look, and when it last changed.
    calls: (u64, Instant),
    /// Bytes of calls in both directions, and when they last grew.
    used: (u64, Instant),
    /// Bytes of the connection in both directions, up to a second ago.
    bytes: u64,
    /// Whether this gateway retired the relayed link.
    retired: bool,
    /// Number of links in the path of a relayed link that we dialled.
    hops: Option<u32>,
    /// Permit for a large window, of which each datacenter has a few.
    wide: Option<OwnedSemaphorePermit>,
}

impl ActiveLink {
    /// Widens the flow control window to so many bytes, if the datacenter has a permit left.
    fn widen(&mut self, budget: &PeerBudget, bytes: u32) {
        if self.wide.is_none() {
            self.wide = budget.wide_link();
            if self.wide.is_some() {
                self.link.conn.widen(bytes);
            }
        }
    }
}

/// Established direct links, the graph of links between other datacenters, and the paths computed from both.
struct Paths {
    direct: Vec<(ConnId, String, Duration)>,
    net: Arc<path::Topology>,
    table: path::Table,
}

/// Our clock, as certificates are checked by it.
fn certificate_time() -> UnixTime {
    UnixTime::now()
}

pub(crate) struct ControlLoop {
    parts: Parts,
    directory: Directory,
    signer: RecordSigner,
    links: Links,
    held: BTreeMap<ConnId, ActiveLink>,
    /// Accepted links before their first gossip frame; nothing was sent on them.
    newcomers: BTreeSet<ConnId>,
    next_conn: ConnId,
    permits: BTreeMap<String, Arc<Semaphore>>,
    /// Resources that each datacenter uses at this gateway.
    budgets: BTreeMap<String, Arc<PeerBudget>>,
    relays: Relays,
    /// Datacenters known by hearsay only, to which a relayed link is to be opened for proof.
    introductions: Introductions,
    outages: Outages,
    /// The other gateways of our datacenter that answer, by node name.
    siblings: BTreeMap<String, Arc<Sibling>>,
    sibling_reports: SiblingReports,
    /// The published status without what siblings report.
    own_status: Vec<SiteStatus>,
    status: Status,
    skew_warnings: SkewWarnings,
    targets: Vec<Target>,
    publish_at: Instant,
    save_at: Option<Instant>,
    directory_file: SavedFile,
    draining: Option<oneshot::Sender<()>>,
    /// Sending of final messages, still in flight.
    farewells: Vec<JoinHandle<()>>,
    stopping: bool,
    changed: bool,
    /// Whether the status of the datacenters has changed since its publication, and when it may be published again.
    status_changed: bool,
    status_at: Instant,
    /// When paths were last recomputed because a round trip had changed.
    weighed: Instant,
    /// When connections were last asked for acknowledged packets.
    polled_at: Instant,
    /// When the table of routes may be rebuilt.
    routes_at: Instant,
    /// Updates to send, each with the link that it came over; `None`: our own.
    pending_updates: BTreeMap<(String, String), (Option<ConnId>, GatewayRecord)>,
    /// When to send them.
    updates_at: Option<Instant>,
    /// When the directory last changed; distinguishes updates in flight from lost ones.
    directory_changed: Instant,
    /// The graph in which paths are searched, whether the directory has changed since, and when the graph may be rebuilt.
    cached_topology: Arc<path::Topology>,
    topology_changed: bool,
    topology_at: Instant,
    /// Paths to other datacenters, and until when they are valid unless something changes.
    cached_paths: Option<(Instant, Arc<Paths>)>,
    /// When they may be recomputed after a change of the directory.
    paths_at: Instant,
    /// Limits repeated log lines to one a minute.
    log_limiter: LogLimiter,
    /// When certificates of peers are checked again.
    review_at: Instant,
    /// The certificate that our links were established with.
    shown: Vec<u8>,
    /// Present and former transports of the calls to each gateway.
    transports: TransportHistory,
    /// Gateways that have metrics of their own.
    measured: MeasuredGateways,
    /// Datacenter, gateway and transport of the links that were up a second ago.
    carried: BTreeSet<(String, String, TransportKind)>,
    /// Connectivity checks requested from other datacenters, by nonce.
    examined: BTreeMap<u64, (ConnId, oneshot::Sender<Report>)>,
    /// Rate limits for gossip, by datacenter.
    allowances: BTreeMap<String, TokenBucket>,
    /// When each datacenter last requested a connectivity check.
    examining: BTreeMap<String, Instant>,
    /// Addresses with which links were established, by datacenter.
    peer_addresses: BTreeMap<String, BTreeSet<IpAddr>>,
    /// Names claimed by two datacenters, as shown to operators.
    name_conflicts: BTreeMap<String, names::Conflict>,
    /// Proven disputes of names, with the first holder of each.
    contests: Contests,
    /// Names withheld from a datacenter on the word of others, without proof.
    unproven_claims: UnprovenClaims,
    /// Expiry of the last proof of our name that was sent, and the answers in it.
    name_told: (u64, Vec<u32>),
    /// Questions of others that we sign while our name is disputed.
    answers: Answers,
    /// Names reported lately as disputed.
    disputes: Disputes,
    /// Holders of disputed names that proved to be alive, whatever the clocks say.
    presence: Presence,
    /// Whether a holder has still to prove that.
    in_doubt: bool,
    /// Names reported as disputed: gateways that know a holder publish its proof.
    disputed: BTreeSet<String>,
    /// Claims of disputed names by the other gateways of our datacenter.
    claims_of_colleagues: Vec<GatewayRecord>,
    /// When the holder of each name was last linked.
    name_holders: LastLinked,
    /// When claims of names are reviewed again.
    names_at: Instant,
    names_file: SavedFile,
    /// Warnings about datacenters, for operators.
    warnings: BTreeMap<String, releases::Warning>,
    /// Our servers, and whether to announce them: not before the servers have allowed it.
    servers: Vec<Server>,
    shows_servers: bool,
    /// Whether our servers replicate ACL tokens with their secrets; `None`: not known yet.
    copies_secrets: Option<bool>,
    /// File of [`Parts::releases`]. Written at the first start too: a restart would take later datacenters for earlier ones.
    releases_file: SavedFile,
}

/// Longest interval between rebuilds of routes and paths, however long they take: calls need them.
const ROUTES_WITHIN: Duration = Duration::from_secs(2);
/// Longest interval between publications of the datacenters' status.
const SHOWN_WITHIN: Duration = Duration::from_secs(10);

/// When something whose computation began at `begun` may be computed again: after `least`, and late enough that it takes a tenth of our
/// time at most, but within `most`.
fn next_due(begun: Instant, least: Duration, most: Duration) -> Instant {
    begun + least.max((begun.elapsed() * 10).min(most))
}

/// Pause after a turn that took so long. With very many datacenters, each with updates, the loop would take a whole core and delay calls.
/// Events that arrive meanwhile are applied together.
fn pause_after(took: Duration) -> Duration {
    // Timers are no finer than this; with a few datacenters a turn takes a tenth of it.
    if took < Duration::from_millis(1) { Duration::ZERO } else { (took * 3).min(REST) }
}

impl ControlLoop {
    pub(crate) fn new(mut parts: Parts) -> Self {
        let now = Instant::now();
        let config = &parts.config;
        let mut directory = Directory::new(
            &config.datacenter,
            &config.node_name,
            unix_ms(SystemTime::now()),
            parts.advertised.load().to_vec(),
        );
        if !config.relay {
            directory.disable_relay();
        }
        let restored = directory.restore(now, unix_ms(SystemTime::now()), std::mem::take(&mut parts.known.sites));
        // A removal is saved at once, the directory later.
        let outdated = directory.forget_hearsay_from(&parts.removed.load());
        // Rewrite the file without the records that were refused.
        let heal = outdated || restored.refused + restored.full + parts.known.skipped > 0;
        let signer = RecordSigner::new(parts.tls.clone());
        let mut links = Links::new(&config.datacenter, rand::make_rng());
        links.remember(std::mem::take(&mut parts.known.linked));
        Self {
            directory,
            signer,
            links,
            held: BTreeMap::new(),
            newcomers: BTreeSet::new(),
            next_conn: 1,
            permits: BTreeMap::new(),
            budgets: BTreeMap::new(),
            relays: Relays::new(&config.datacenter, rand::make_rng()),
            introductions: Introductions::default(),
            outages: Outages::default(),
            siblings: BTreeMap::new(),
            sibling_reports: SiblingReports::default(),
            own_status: Vec::new(),
            status: Status::default(),
            skew_warnings: SkewWarnings::default(),
            targets: Vec::new(),
            publish_at: now,
            save_at: heal.then(|| now + SAVE),
            directory_file: SavedFile::new(false),
            draining: None,
            farewells: Vec::new(),
            stopping: false,
            changed: true,
            status_changed: true,
            status_at: now,
            weighed: now,
            polled_at: now,
            routes_at: now,
            pending_updates: BTreeMap::new(),
            updates_at: None,
            directory_changed: now,
            cached_topology: Arc::default(),
            topology_changed: true,
            topology_at: now,
            cached_paths: None,
            paths_at: now,
            log_limiter: LogLimiter::default(),
            review_at: now + REVIEW,
            shown: parts.tls.material().shown(),
            transports: TransportHistory::default(),
            measured: MeasuredGateways::default(),
            carried: BTreeSet::new(),
            examined: BTreeMap::new(),
            allowances: BTreeMap::new(),
            examining: BTreeMap::new(),
            peer_addresses: BTreeMap::new(),
            name_conflicts: BTreeMap::new(),
            contests: Contests::default(),
            unproven_claims: UnprovenClaims::default(),
            name_told: (0, Vec::new()),
            answers: Answers::default(),
            disputes: Disputes::default(),
            presence: Presence::default(),
            in_doubt: false,
            disputed: BTreeSet::new(),
            claims_of_colleagues: Vec::new(),
            name_holders: LastLinked::new(now, &parts.names),
            names_at: now,
            names_file: SavedFile::new(false),
            warnings: BTreeMap::new(),
            servers: Vec::new(),
            shows_servers: false,
            copies_secrets: None,
            releases_file: SavedFile::new(true),
            parts,
        }
    }

    pub(crate) async fn run(mut self, mut events: mpsc::Receiver<LinkEvent>, mut commands: mpsc::Receiver<Command>) {
        self.renew_record(Instant::now(), true);
        self.refresh_own_record();
        let stop = self.parts.stop.clone();
        let mut removals = self.parts.removals.changes();
        let mut certificates = self.parts.tls.material().changes();
        let mut qlog = self.parts.dialler.qlog.changes();
        let mut members_open = true;
        let mut commands_open = true;
        let (mut may_be_long, mut applied) = (false, Duration::ZERO);
        loop {
            let begun = Instant::now();
            beside_calls(may_be_long, || self.advance());
            let rest = pause_after(begun.elapsed());
            may_be_long = !pause_after(begun.elapsed() + applied).is_zero() || self.directory.size() >= MANY_RECORDS;
            applied = Duration::ZERO;
            if !rest.is_zero() && stop.run_until_cancelled(tokio::time::sleep(rest)).await.is_none() {
                break;
            }
            let wake = self.next_wakeup();
            tokio::select! {
                () = stop.cancelled() => break,
                event = events.recv() => {
                    let begun = Instant::now();
                    beside_calls(may_be_long, || {
                        let rest = std::iter::from_fn(|| events.try_recv().ok());
                        event.into_iter().chain(rest.take(BATCH)).for_each(|event| self.apply_event(event));
                    });
                    applied = begun.elapsed();
                }
                changed = self.parts.members.changed(), if members_open => {
                    members_open = changed.is_ok();
                    self.review_siblings();
                    self.refresh_own_record();
                }
                command = commands.recv(), if commands_open => match command {
                    Some(Command::Drain { leave, done }) => self.drain(leave, done),
                    Some(Command::Examine { datacenter, done }) => self.request_examination(datacenter, done),
                    Some(Command::Met { done }) => {
                        // The requester may have gone.
                        let _ = done.send(self.peer_addresses.clone());
                    }
                    Some(Command::RemoveGateway { name, done }) => {
                        // The requester may have gone.
                        let _ = done.send(self.remove_gateway(Instant::now(), &name));
                    }
                    Some(Command::Catalog(shown)) => self.announce_catalog(Instant::now(), shown),
                    Some(Command::Moved) => {
                        if self.directory.set_addresses(self.parts.advertised.load().to_vec()) {
                            self.directory_changed = Instant::now();
                            self.queue_updates(Instant::now(), None, vec![self.directory.own().clone()]);
                        }
                        self.refresh_own_record();
                    }
                    Some(Command::Identity(identity)) => {
                        if self.directory.set_identity(identity) {
                            self.directory_changed = Instant::now();
                            self.queue_updates(Instant::now(), None, vec![self.directory.own().clone()]);
                            self.announce_own_record();
                        }
                    }
                    Some(Command::Claims(claims)) => {
                        self.claims_of_colleagues = claims;
                        self.names_at = Instant::now();
                    }
                    Some(Command::CopiesSecrets(with)) => {
                        self.copies_secrets = Some(with);
                        self.refresh_own_record();
                    }
                    Some(Command::Report { known_digest, done }) => {
                        // The requester may have gone.
                        let _ = done.send(self.report(known_digest));
                    }
                    Some(Command::SiblingReported(sibling, report)) => {
                        let is_long = report.records.len() >= MANY_RECORDS;
                        beside_calls(is_long, || self.receive_report(Instant::now(), sibling, report));
                    }
                    Some(Command::SiblingFailed { name, error }) => self.sibling_failed(&name, &error),
                    None => commands_open = false,
                },
                // The senders live as long as this loop.
                Ok(()) = removals.changed() => self.apply_removals(),
                Ok(()) = certificates.changed() => self.certificates_changed(),
                Ok(()) = qlog.changed() => self.qlog_changed(),
                () = tokio::time::sleep_until(wake.into()) => {}
            }
        }
        for held in self.held.values() {
            held.link.set_state(State::Closed);
        }
        self.parts.endpoint.close(VarInt::from_u32(CloseCode::Stopping as u32), b"");
    }

    fn next_wakeup(&self) -> Instant {
        let mut wake = self.publish_at;
        if !self.held.is_empty() {
            wake = wake.min(Instant::now() + LOOK);
        }
        if self.draining.is_some() {
            wake = wake.min(Instant::now() + Duration::from_millis(10));
        }
        if self.changed {
            wake = wake.min(self.routes_at);
        }
        if self.status_changed && !self.changed {
            wake = wake.min(self.status_at);
        }
        if let Some(due) = self.updates_at {
            wake = wake.min(due);
        }
        // Overdue events are handled by the next `settle`.
        if let Some(due) = self.relays.next_wakeup(Instant::now()) {
            wake = wake.min(due);
        }
        self.links.next_wakeup().map_or(wake, |due| wake.min(due)).max(Instant::now())
    }

    /// Applies an event of a connection or dial.
    fn apply_event(&mut self, event: LinkEvent) {
        let now = Instant::now();
        match event {
            LinkEvent::Dialled { key, attempt, result: Ok(DialledTransport { transport, mut reason }) } => {
                let before = self.links.target_error(&key);
                if !before.is_empty() {
                    reason.push_str(&format!("; the dial before: {before}"));
                }
                self.connected(now, transport, Some((key, attempt)), reason, None);
            }
            LinkEvent::Dialled { key, attempt, result: Err(reason) } => {
                tracing::debug!(target = key, why = reason, "cannot dial a gateway");
                self.links.handle(now, Event::DialFailed { key, attempt, reason });
            }
            LinkEvent::Accepted(conn) => {
                let reason = happy_eyeballs::accepted(conn.kind());
                self.connected(now, conn, None, reason, None);
            }
            LinkEvent::Relayed { target, attempt, result: Ok(conn) } => {
                let hops = self.relays.connected(&target, attempt);
                let reason = match self.links.last_error(&target) {
                    "" => "no direct link works".to_owned(),
                    reason => format!("no direct link works: {reason}"),
                };
                self.connected(now, conn, Some((format!("relay/{target}"), attempt)), reason, hops);
            }
            LinkEvent::Relayed { target, attempt, result: Err(reason) } => {
                tracing::debug!(target, why = reason, "cannot relay a link");
                self.relays.failed(now, &target, attempt, reason);
                // Release the calls that wait for this link.
                self.changed = true;
            }
            LinkEvent::Wanted(target) => self.relays.request(now, &target),
            LinkEvent::Frame(id, frame) => self.receive_frame(now, id, frame),
            LinkEvent::Answered(id) => self.record_round_trip(now, id, None),
            LinkEvent::Doubted(id) => self.links.handle(now, Event::Doubted { conn: id }),
            LinkEvent::Probed { conn, digest, their_ms, our_ms } => {
                self.receive_probe(now, conn, digest, their_ms, our_ms)
            }
            LinkEvent::Renew(id) => {
                let budget = self.held.get(&id).and_then(|held| self.budgets.get(&held.link.datacenter));
                if budget.is_some_and(|budget| budget.take_renewal(now)) {
                    self.links.handle(now, Event::Renew { conn: id });
                }
            }
            LinkEvent::Examine(id, question) => self.answer_examination(now, id, question),
            LinkEvent::Report(id, report) => {
                if self.examined.get(&report.nonce).is_some_and(|(asked, _)| *asked == id)
                    && let Some((_, done)) = self.examined.remove(&report.nonce)
                {
                    // The requester may have gone.
                    let _ = done.send(report);
                }
            }
            LinkEvent::Flows(id) => {
                if let Some(held) = self.held.get(&id) {
                    self.parts.flows.dial_for(Arc::clone(&held.link));
                }
            }
            LinkEvent::Refused(id, bound) => {
                if let Some(datacenter) = self.held.get(&id).map(|held| held.link.datacenter.clone()) {
                    self.limit_exceeded(now, &datacenter, bound);
                }
            }
            LinkEvent::Drain(id) => self.links.handle(now, Event::Drain { conn: id }),
            LinkEvent::Closed(id, error) => {
                if let Some(held) = self.held.remove(&id) {
                    held.link.set_state(State::Closed);
                    if let Some(gateway) = self.links.gateway(id) {
                        let kind = held.link.conn.kind();
                        let reason = format!("{}: {}", kind.as_str(), error.reason);
                        self.transports.ended(&held.link.datacenter, gateway, kind, reason);
                    }
                    if error.end == End::NameTaken {
                        self.refused_for_name(now, &held.link.datacenter);
                    }
                    // A connection that never worked is dialled over and over: limit the log.
                    let about = format!("closed {} {:?}", held.link.datacenter, error.end);
                    let works = self.links.gateway(id).is_some();
                    if let Some(via) = held.link.conn.via().filter(|_| held.ours && !works) {
                        self.relays.refused(now, &held.link.datacenter, via, error.reason.clone());
                        // Release the calls that wait for this link.
                        self.changed = true;
                    }
                    let is_distrust = matches!(error.end, End::Distrusted | End::Untimely);
                    let repeated = !works || is_distrust || matches!(error.end, End::Refused | End::NameTaken);
                    if !repeated || self.log_limiter.due(now, &about) {
                        let datacenter = &held.link.datacenter;
                        if is_distrust {
                            let end = self.parts.tls.material().not_after();
                            let end =
                                doctor::valid_until(end, SystemTime::now()).filter(|_| error.end == End::Untimely);
                            let to_do = doctor::rejected_certificate(&self.parts.config.datacenter, end.as_deref());
                            tracing::warn!(datacenter, %error, to_do, "another datacenter rejects our certificate");
                        } else {
                            tracing::info!(datacenter, link = id, %error, "link closed");
                        }
                    }
                }
                self.links.handle(now, Event::Closed { conn: id, end: error.end, reason: error.reason });
            }
        }
    }

    /// Registers a new connection. `hops`: number of links in the path of a relayed one that we dialled.
    fn connected(
        &mut self,
        now: Instant,
        conn: Transport,
        dialled: Option<(String, u64)>,
        origin: String,
        hops: Option<u32>,
    ) {
        let identities = self.parts.tls.identities(&conn.chain());
        let config = Arc::clone(&self.parts.config);
        let from = conn.remote();
        let kind = conn.kind();
        if self.stopping {
            conn.close(CloseCode::Stopping);
            return;
        }
        let Some(datacenter) = self.parts.tls.datacenter_of(&identities) else {
            if self.log_limiter.due(now, &format!("stranger {}", from.ip())) {
                tracing::warn!(%from, domain = config.domain, "refused a peer: its certificate names no gateway of this federation");
            }
            conn.close(CloseCode::Identity);
            if let Some((key, attempt)) = dialled {
                let reason = format!("{from} shows a certificate that names no gateway of {}", config.domain);
                self.links.handle(now, Event::DialFailed { key, attempt, reason });
            }
            return;
        };
        if self.parts.removed.load().contains(&datacenter) {
            if self.log_limiter.due(now, &format!("removed {datacenter}")) {
                tracing::info!(%from, datacenter, "refused a gateway of a removed datacenter; logged once a minute");
            }
            conn.close(CloseCode::Removed);
            if let Some((key, attempt)) = dialled {
                let reason = format!("{datacenter} was removed from the federation");
                self.links.handle(now, Event::DialFailed { key, attempt, reason });
            }
            return;
        }
        let theirs = self.held.values().filter(|h| h.link.datacenter == datacenter).count();
        // The last tenth is reserved for datacenters without a link.
        let room = config.limits.connections - if theirs > 0 { config.limits.connections / 10 } else { 0 };
        if theirs >= LINKS_EACH || self.held.len() >= room {
            conn.close(CloseCode::Full);
            if theirs >= LINKS_EACH && dialled.is_none() && kind != TransportKind::Relay {
                self.parts.slowed.refused(now, from.ip());
            }
            if let Some((key, attempt)) = dialled {
                // Without a failed attempt it would be dialled again at once.
                let reason = "this gateway has as many links as it may have".to_owned();
                match conn.via() {
                    Some(via) => self.relays.refused(now, &datacenter, via, reason),
                    None => self.links.handle(now, Event::DialFailed { key, attempt, reason }),
                }
            }
            return self.limit_exceeded(now, &datacenter, Bound::Links);
        }
        if matches!(kind, TransportKind::Quic | TransportKind::Tcp) {
            let met = self.peer_addresses.entry(datacenter.clone()).or_default();
            if met.len() < MAX_MET {
                met.insert(from.ip().to_canonical());
            }
        }
        let id = self.next_conn;
        self.next_conn += 1;
        let budget = self.budgets.entry(datacenter.clone());
        let budget = Arc::clone(budget.or_insert_with(|| {
            let limits = &config.limits;
            let parts = LimitSettings {
                streams: limits.streams_in,
                calls: limits.calls_in,
                views: limits.views_in,
                relays: limits.relayed,
                relayed_rate: limits.relayed_rate,
            };
            Arc::new(PeerBudget::new(now, &datacenter, parts))
        }));
        let relay = (kind != TransportKind::Relay).then(|| relay::streams::RelayHandler {
            config: Arc::clone(&config),
            tls: self.parts.tls.clone(),
            context: self.parts.dialler.context.clone(),
            events: self.parts.events.clone(),
            routes: Arc::clone(&self.parts.routes),
            removed: Arc::clone(&self.parts.removed),
            from: datacenter.as_str().into(),
            remote: from,
            budget: Arc::clone(&budget),
        });
        let link = Arc::new(Link::new(id, datacenter.clone(), conn, self.parts.events.clone()));
        let handler = CallHandler {
            own: config.datacenter.as_str().into(),
            servers: self.parts.servers.clone(),
            peer: Peer {
                addr: Some(SocketAddr::new(from.ip().to_canonical(), from.port())),
                identities,
                verified: true,
            },
            from: datacenter.as_str().into(),
            budget: Arc::clone(&budget),
            request_limit: config.limits.request_bytes,
            flows: self.parts.flows.clone(),
            relay,
            traffic: Arc::clone(&link.traffic),
            secrets: Arc::clone(&self.parts.secrets),
        };
        let ours = dialled.is_some();
        let held = ActiveLink {
            metrics: LinkMetrics::read(&link, 0),
            link: Arc::clone(&link),
            sync: PeerSync::default(),
            greeted: false,
            signs: false,
            shown: BTreeSet::new(),
            identity: String::new(),
            name: None,
            writes_at: None,
            ours,
            origin,
            born: now,
            remote: (from, 0),
            calls: (0, now),
            used: (0, now),
            bytes: link.conn.bytes(),
            retired: false,
            hops,
            wide: None,
        };
        self.held.insert(id, held);
        self.links.handle(now, Event::Connected { conn: id, dialled, datacenter: datacenter.clone(), kind });
        if self.links.state(id) == State::Closed {
            // A gateway of our own datacenter; the close is among the effects.
            return;
        }
        if !ours {
            self.newcomers.insert(id);
        }
        let tasks = self.parts.tasks.clone();
        let calls = calls(Arc::clone(&link), handler, tasks);
        self.parts.tasks.spawn(links::run(link, budget, calls, self.parts.events.clone()));
        if self.links.greets_first(id) {
            self.greet(id);
        }
    }

    /// Requests a connectivity check from a gateway of that datacenter.
    fn request_examination(&mut self, datacenter: String, done: oneshot::Sender<Report>) {
        self.examined.retain(|_, (_, done)| !done.is_closed());
        let up = self.links.up().find(|(_, dc, _, _)| *dc == datacenter).map(|(id, ..)| id);
        // Dropping `done` reports that there is no link for the request.
        let Some(id) = up.filter(|_| self.examined.len() < QUESTIONS) else { return };
        let Some(held) = self.held.get(&id) else { return };
        let question = Question { nonce: rand::random() };
        self.examined.insert(question.nonce, (id, done));
        self.parts.tasks.spawn(links::send_question(Arc::clone(&held.link), question));
    }

    /// Checks the connectivity to the datacenter that requests it, and sends it a report.
    fn answer_examination(&mut self, now: Instant, id: ConnId, question: Question) {
        let Some(held) = self.held.get(&id) else { return };
        let (link, datacenter) = (Arc::clone(&held.link), held.link.datacenter.clone());
        self.examining.retain(|_, asked| now.saturating_duration_since(*asked) < EXAMINE_EVERY);
        if self.examining.contains_key(&datacenter) {
            let reason = "a gateway of your datacenter asked within the last minute; ask again in a minute";
            self.parts.tasks.spawn(links::send_report(link, Report::refused(question.nonce, reason)));
            if let Some(budget) = self.budgets.get(&datacenter) {
                budget.charge_refused_check(now);
            }
            return self.limit_exceeded(now, &datacenter, Bound::Examine);
        }
        self.examining.insert(datacenter.clone(), now);
        let met = self.peer_addresses.get_key_value(&datacenter).map(|(name, met)| (name.clone(), met.clone()));
        let doctor = Doctor {
            config: Arc::clone(&self.parts.config),
            dialler: self.parts.dialler.clone(),
            material: Arc::clone(self.parts.tls.material()),
            sites: self.parts.sites.subscribe(),
            anomalies: self.parts.anomalies.load_full(),
            removed: self.parts.removed.load_full(),
            met: met.into_iter().collect(),
        };
        let stop = self.parts.stop.clone();
        self.parts.tasks.spawn(async move {
            let work = async {
                let found = Box::pin(doctor.examine_for(&datacenter)).await;
                links::send_report(link, Report::of(question.nonce, found)).await;
            };
            stop.run_until_cancelled(Box::pin(work)).await;
        });
    }

    fn drain(&mut self, leave: bool, done: oneshot::Sender<()>) {
        if leave {
            self.directory.renew(self.record_ms() / 1000 + TOMBSTONE.as_secs());
            self.directory.leave();
        }
        let last = leave.then(|| self.own_frame());
        self.farewells = self
            .held
            .values()
            .map(|held| self.parts.tasks.spawn(links::drain(Arc::clone(&held.link), last.clone())))
            .collect();
        self.links.handle(Instant::now(), Event::Targets(Vec::new()));
        self.targets.clear();
        self.stopping = true;
        self.draining = Some(done);
    }

    fn update_targets(&mut self, now: Instant) {
        if self.stopping {
            return;
        }
        let config = &self.parts.config;
        let own = (config.datacenter.as_str(), config.node_name.as_str());
        let targets = gossip::targets(
            own,
            !self.parts.advertised.load().is_empty(),
            &config.peers,
            &self.directory,
            &self.parts.removed.load(),
        );
        if targets != self.targets {
            self.targets.clone_from(&targets);
            self.links.handle(now, Event::Targets(targets));
        }
    }

    /// Advances the state machines to the present, carries out their effects, publishes changes.
    fn advance(&mut self) {
        let now = Instant::now();
        let since = std::mem::replace(&mut self.polled_at, now);
        let alive: Vec<ConnId> = self.held.iter().filter(|(_, h)| h.link.acknowledged()).map(|(id, _)| *id).collect();
        for id in alive {
            self.record_round_trip(now, id, Some(since));
        }
        self.note_transfers(now);
        if self.cached_paths.as_ref().is_none_or(|(until, _)| now >= *until) {
            self.update_targets(now);
        }
        self.links.handle(now, Event::Tick);
        self.effects(now);
        self.manage_relays(now);
        self.effects(now);
        if now >= self.publish_at {
            self.publish_at = now + PUBLISH;
            self.every_second(now);
        }
        if self.updates_at.is_some_and(|at| now >= at) {
            self.send_updates();
        }
        if self.changed && now >= self.routes_at {
            self.publish(now);
        }
        // Never ahead of the routes: a datacenter shown as linked can be called.
        if self.status_changed && !self.changed && now >= self.status_at {
            self.publish_status(now);
        }
        if self.save_at.is_some_and(|at| now >= at) {
            self.save(now);
        }
        if self.draining.is_some()
            && self.farewells.iter().all(JoinHandle::is_finished)
            && self.held.values().all(|h| h.link.busy.load(Ordering::Relaxed) == 0)
            && self.budgets.values().all(|budget| budget.is_idle())
            && let Some(done) = self.draining.take()
        {
            // The requester may have stopped waiting.
            let _ = done.send(());
        }
    }

    /// Reports links that carry a transfer: once a second, and at each turn for those that are about to be closed.
    fn note_transfers(&mut self, now: Instant) {
        let is_due = now >= self.publish_at;
        for (id, held) in self.held.iter_mut().filter(|(_, held)| is_due || held.link.state() == State::Draining) {
            let bytes = held.link.conn.bytes();
            if bytes.saturating_sub(held.bytes) >= TRANSFER {
                self.links.handle(now, Event::Transferring { conn: *id });
            }
            if is_due {
                held.bytes = bytes;
            }
        }
    }

    fn effects(&mut self, now: Instant) {
        let (mut linked, mut after) = (false, Vec::new());
        let digest = self.directory.digest();
        for effect in self.links.effects() {
            match effect {
                Effect::Dial { key, attempt, addresses, expect, gateway, ways, deadline } => {
                    self.dial(key, attempt, DialTarget { addresses, expect, gateway, ways, deadline });
                }
                // The datacenter is not at fault: if all its gateways are gone, there are many to dial.
                Effect::Queued(datacenter) => peer_limits::count(&datacenter, Bound::Dials),
                Effect::Probe(id) => {
                    if let Some(held) = self.held.get(&id) {
                        held.link.probe(digest);
                    }
                }
                Effect::State(id, state) => {
                    // The end of a link that was never used changes no path.
                    linked |= !(self.newcomers.remove(&id) && state == State::Closed);
                    if let Some(held) = self.held.get(&id) {
                        tracing::debug!(
                            link = id,
                            datacenter = held.link.datacenter,
                            state = state.as_str(),
                            "link state changed"
                        );
                        let left = match state {
                            State::Suspected => "no answer to probes",
                            State::Draining => "closing: replaced by another link, or the other gateway is stopping",
                            _ => "",
                        };
                        if let Some(gateway) = self.links.gateway(id).filter(|_| !left.is_empty()) {
                            let kind = held.link.conn.kind();
                            let reason = format!("{}: {left}", kind.as_str());
                            self.transports.ended(&held.link.datacenter, gateway, kind, reason);
                        }
                        held.link.set_shares_address(self.links.may_be_forwarded(id));
                        // Calls are told of the end only when the table of routes no longer has the link.
                        if state < State::Draining {
                            held.link.set_state(state);
                        } else {
                            after.push((id, state));
                        }
                    }
                }
                Effect::Farewell(id) => {
                    if let Some(held) = self.held.get(&id) {
                        self.parts.tasks.spawn(links::send_drain(Arc::clone(&held.link)));
                    }
                }
                Effect::Close(id, code) => {
                    if let Some(held) = self.held.get(&id) {
                        after.push((id, State::Closed));
                        tracing::debug!(link = id, datacenter = held.link.datacenter, ?code, "closing a link");
                        let link = Arc::clone(&held.link);
                        link.set_state(State::Closed);
                        link.close(code);
                    }
                }
            }
        }
        if linked {
            self.cached_paths = None;
            self.publish(now);
            // Links that come or go are published at once, unless the last publication took longer than a busy machine explains.
            self.status_changed = true;
            if self.status_at <= now + SHOW * 10 {
                self.publish_status(now);
            }
            self.refresh_own_record();
        }
        for (id, state) in after {
            if state == State::Closed {
                if let Some(held) = self.held.remove(&id) {
                    held.link.set_state(state);
                }
            } else if let Some(held) = self.held.get(&id) {
                held.link.set_state(state);
            }
        }
    }

    fn dial(&self, key: String, attempt: u64, aim: DialTarget) {
        let (dialler, events, stop) = (self.parts.dialler.clone(), self.parts.events.clone(), self.parts.stop.clone());
        self.parts.tasks.spawn(async move {
            let work = Box::pin(dialler.dial(&aim));
            let result = tokio::select! {
                () = stop.cancelled() => return,
                result = work => result.map_err(|error| error.text),
            };
            // Fails when the gateway stops.
            let _ = events.send(LinkEvent::Dialled { key, attempt, result }).await;
        });
    }
}
