//! Starts Raft on its files, reports the leader, proposes writes, and makes reads current.
#![allow(
    clippy::disallowed_methods,
    reason = "this file starts Raft and owns the lock of its directory"
)]

mod files;
mod standing;
mod transfer;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use causeway_proto::command;
use causeway_proto::rejection::{Interruption, NO_LEADER, Reason};
use causeway_util::boot_clock::suspended_ms;
use causeway_util::clock::{millis, since_epoch};
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{ClientWriteError, Fatal, RaftError};
use openraft::metrics::RaftServerMetrics;
use openraft::storage::RaftLogStorage;
use openraft::type_config::alias::{AsyncRuntimeOf, WatchReceiverOf};
use openraft::{
    AsyncRuntime as _, Config, Instant as _, LinearizerOption, Raft, RaftMetrics, ReadPolicy,
    ServerState, SnapshotPolicy,
};
use tokio::sync::{Mutex, mpsc, oneshot, watch};
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use self::files::{Files, open_files};
pub use self::standing::Standing;
use self::standing::StandingState;
pub use self::transfer::TransferError;
use super::election_timeout::{ElectionTimeout, LATENESS_PROBE_INTERVAL};
use super::log::Options;
use super::log_time::LogTime;
use super::machine::Machine;
use super::machine::storage::{Applied, Hook};
use super::network::{Addresses, Channels, Moment, Network};
use super::promises::{Promises, SHORTEST_LEASE_MS};
use super::read_index_batch::ReadIndexBatch;
use super::recovery::peers_file::recover;
use super::service::{Follower, RaftService};
use super::staleness::tracker::LeaderContact;
use super::suspension::Suspension;
use super::types::{Command, Instant, Peer, StoredMembership, Types};
use super::{Fault, OpenError};
use crate::audit;
use crate::feature::{self, Levels};
use crate::store::Store;

/// Heartbeat interval, milliseconds, before the multiplier.
const HEARTBEAT_INTERVAL_MS: u64 = 100;
/// Shortest election timeout, milliseconds, before the multiplier. openraft waits for the lease
/// (the longest election timeout) plus a random time of this range, so an election begins 600 to
/// 800 ms after the last heartbeat.
const MIN_ELECTION_TIMEOUT_MS: u64 = 220;
/// Longest election timeout, milliseconds, before the multiplier; also the leader's lease.
const MAX_ELECTION_TIMEOUT_MS: u64 = SHORTEST_LEASE_MS;
/// Shortest silence after which a leader is no longer reported. It is longer than an election, so
/// that a busy machine raises no alert.
const MIN_LEADER_EXPIRY: Duration = Duration::from_secs(2);
/// Largest `raft_multiplier`, as in Consul.
const MAX_MULTIPLIER: u32 = 10;

#[derive(Debug, Clone)]
pub struct Settings {
    /// The node's UUID.
    pub uuid: String,
    /// Directory of log and snapshots.
    pub dir: PathBuf,
    /// Factor for all of Raft's times, 1 to 10.
    pub multiplier: u32,
    /// Entries between snapshots.
    pub snapshot_threshold: u64,
    /// Time between snapshots, unless many entries are written.
    pub snapshot_interval: Duration,
    /// Entries kept in the log after a snapshot, for followers that lag behind.
    pub trailing_logs: u64,
    pub log: Options,
}

/// The leader, as this server knows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Leadership {
    /// This server, in this term.
    Here(u64),
    /// Another server, with this Raft ID.
    There(u64),
    /// No leader, or none known.
    Unknown,
}

/// This server cannot prove that it leads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("this server is not the leader, or has lost its lease")]
pub struct NotLeading;

/// Why the Raft configuration was not created or changed.
#[derive(Debug, thiserror::Error)]
pub enum MembershipError {
    /// The new server could not apply the log.
    #[error("{node} knows feature level {supported}, and needs {required}: upgrade it")]
    FeatureLevel {
        /// The name of the server.
        node: String,
        /// The highest level that it supports.
        supported: u32,
        /// The level of the datacenter.
        required: u32,
    },
    /// This server does not lead, or no quorum confirmed the change in time.
    #[error("{NO_QUORUM}")]
    NoQuorum,
    /// openraft refused the change, or has stopped.
    #[error(transparent)]
    Raft(Box<dyn std::error::Error + Send + Sync>),
}

impl From<RaftError<Types, ClientWriteError<Types>>> for MembershipError {
    fn from(error: RaftError<Types, ClientWriteError<Types>>) -> Self {
        match error {
            RaftError::APIError(ClientWriteError::ForwardToLeader(_)) => Self::NoQuorum,
            error => Self::Raft(error.into()),
        }
    }
}

/// Reports changes of leadership.
pub type LeadershipWatch = WatchReceiverOf<Types, RaftServerMetrics<Types>>;

/// Receives the proof of leadership for one read.
type ProofWaiter = oneshot::Sender<Result<(), NotLeading>>;

/// Reads that may wait for a proof of leadership.
const MAX_PROOF_WAITERS: usize = 65_536;
/// Upper bound on the latency of a leader's fastest message. Followers date all others relative to
/// it, as if it had taken no time.
const MAX_BASE_LATENCY: Duration = Duration::from_millis(10);
/// Timeout for confirming leadership with a quorum.
const READ_INDEX_TIMEOUT: Duration = Duration::from_secs(1);

/// Confirms leadership with a quorum for all waiting reads (ReadIndex, Raft dissertation section
/// 6.4). Reads that arrive during a round share the next one: it begins after they arrived, so it
/// proves to each of them that the store has every write acknowledged before. A thousand readers
/// cost as much as one.
async fn confirm_leadership(
    raft: Raft<Types, Machine>,
    mut proof_requests: mpsc::Receiver<ProofWaiter>,
) {
    let mut proof_waiters = Vec::new();
    let mut rounds = ReadIndexBatch::default();
    while proof_requests
        .recv_many(&mut proof_waiters, MAX_PROOF_WAITERS)
        .await
        > 0
    {
        if let Some(until) = rounds.gather(proof_waiters.len()) {
            let all = async {
                while rounds.gather(proof_waiters.len()).is_some()
                    && proof_requests
                        .recv_many(&mut proof_waiters, MAX_PROOF_WAITERS)
                        .await
                        > 0
                {}
            };
            let _ = tokio::time::timeout_at(until.into(), all).await;
        }
        let began = tokio::time::Instant::now();
        let round = tokio::time::timeout(
            READ_INDEX_TIMEOUT,
            raft.ensure_linearizable(LinearizerOption::from(ReadPolicy::ReadIndex)),
        );
        let proof = if matches!(round.await, Ok(Ok(_))) {
            Ok(())
        } else {
            Err(NotLeading)
        };
        rounds.ended(began.into_std(), proof_waiters.len(), proof_requests.len());
        for waiter in proof_waiters.drain(..) {
            // Fails if the reader gave up.
            let _ = waiter.send(proof);
        }
    }
}

/// Raft of one server, which all its parts share.
///
/// [`Self::open`] starts it, and [`Self::stop`] ends it. In between, the owner serves
/// [`Self::service`] to the other servers, and runs [`Self::settle`] and then
/// [`Self::extend_election_timeout`]. A server with a log does not vote before it has settled.
///
/// [`Self::propose`] returns once its command is in this server's store. A proposal that was dropped
/// or interrupted may still be applied. [`Self::leadership`] only says where to send a call, and
/// [`Self::make_current`] proves that a read here misses no acknowledged write.
pub struct Consensus {
    id: u64,
    /// The last term in which this leader began to transfer leadership.
    transferring: AtomicU64,
    raft: Raft<Types, Machine>,
    files: Option<Files>,
    network: Network,
    store: Arc<Store>,
    levels: Levels,
    /// The last feature level that was proposed, with its term; its proposer may have given up
    /// before it was applied. Locked while the level is raised and while a server is added, since
    /// each depends on the other.
    proposed_level: Mutex<(u64, u32)>,
    metrics: WatchReceiverOf<Types, RaftMetrics<Types>>,
    changes: LeadershipWatch,
    applied: Arc<Applied>,
    contact: Arc<LeaderContact>,
    /// The time for which this server refuses its vote after it has heard from a leader.
    lease: Duration,
    promises: Arc<Promises>,
    standing: StandingState,
    /// Reads that wait for a proof of leadership; see [`confirm_leadership`].
    proof_waiters: mpsc::Sender<ProofWaiter>,
    _rounds: AbortOnDropHandle<()>,
    snapshots: PathBuf,
    quiet: watch::Sender<bool>,
    stopping: watch::Sender<bool>,
    /// Once it is set, this server refuses the messages of other servers.
    fault: watch::Sender<Option<Fault>>,
    started: Instant,
    clock: Arc<SuspendedClock>,
    log_time: parking_lot::Mutex<LogTime>,
}

/// The parts on which a server's Raft runs.
pub(super) struct Parts<L> {
    pub(super) id: u64,
    pub(super) log: L,
    pub(super) machine: Machine,
    /// The store behind `machine`.
    pub(super) store: Arc<Store>,
    /// `None`: `log` is not on files.
    pub(super) files: Option<Files>,
    /// Total time for which the machine was suspended since boot, milliseconds.
    pub(super) suspended_ms: fn() -> u64,
}

/// Why a change of the Raft configuration failed, where Raft names no other leader.
pub(crate) const NO_QUORUM: &str =
    "most servers did not answer in time, or another server leads now";
/// Error for a write that Raft took for a membership change, which no caller makes here.
const NO_CHANGE: &str = "write refused: it would change the voting servers";

/// Records the duration of a write, in milliseconds, under Consul's metric names.
fn record_write(command: &command::Command, took: Duration, done: bool) {
    use command::command::Command as C;
    let ms = took.as_secs_f64() * 1e3;
    let name = match &command.command {
        Some(C::Register(_)) => "consul_catalog_register",
        Some(C::Deregister(_)) => "consul_catalog_deregister",
        Some(C::Kv(_)) => "consul_kvs_apply",
        Some(C::SessionCreate(_) | C::SessionDestroy(_)) => "consul_session_apply",
        Some(C::Txn(_)) => "consul_txn_apply",
        Some(C::Query(_)) => "consul_prepared_query_apply",
        _ => "",
    };
    if !name.is_empty() {
        metrics::histogram!(name).record(ms);
    }
    if done {
        metrics::counter!("consul_raft_apply").increment(1);
        metrics::histogram!("consul_raft_commitTime").record(ms);
    }
}

impl Consensus {
    /// Locks the directory, loads its data into the store and starts Raft.
    pub async fn open(
        settings: Settings,
        store: Arc<Store>,
        channels: Channels,
        addresses: Addresses,
        hook: Hook,
    ) -> Result<Self, OpenError> {
        let dir = settings.dir.clone();
        let uuid = settings.uuid.clone();
        let log_options = settings.log.clone();
        let interval = settings.snapshot_interval;
        let filled = store.clone();
        let open_machine =
            move |dir: &Path, purged| Machine::open(dir, purged, filled, hook, interval);
        let files =
            tokio::task::spawn_blocking(move || open_files(&dir, &uuid, log_options, open_machine));
        let (lock, id, mut log, mut machine) = files.await.map_err(|e| OpenError::Raft {
            dir: settings.dir.clone(),
            reason: e.to_string(),
        })??;
        if let Err(error) = recover(&settings.dir, &mut log, &mut machine, id, &settings.uuid).await
        {
            log.close().await;
            return Err(error);
        }
        let files = Some(Files {
            log: log.clone(),
            _lock: lock,
        });
        Self::start(
            settings,
            Parts {
                id,
                log,
                machine,
                store,
                files,
                suspended_ms,
            },
            channels,
            addresses,
        )
        .await
    }

    /// Starts Raft on an open log and state machine.
    pub(super) async fn start<L: RaftLogStorage<Types>>(
        settings: Settings,
        parts: Parts<L>,
        channels: Channels,
        addresses: Addresses,
    ) -> Result<Self, OpenError> {
        let Parts {
            id,
            log,
            machine,
            store,
            files,
            suspended_ms,
        } = parts;
        let raft_error = |reason: String| OpenError::Raft {
            dir: settings.dir.clone(),
            reason,
        };
        let applied = machine.last_applied();
        let config = config(&settings).map_err(|error| raft_error(error.to_string()))?;
        let lease = Duration::from_millis(config.election_timeout_max);
        let contact = Arc::new(LeaderContact::new(suspended_ms));
        let clock = Arc::new(SuspendedClock::new(suspended_ms));
        let now = Arc::clone(&contact);
        let acks = Arc::clone(&clock);
        let own = Arc::new(OnceLock::<WatchReceiverOf<Types, RaftMetrics<Types>>>::new());
        let leader = Arc::clone(&own);
        let acknowledged = Arc::clone(&applied);
        let promises = Arc::<Promises>::default();
        let promised = Arc::clone(&promises);

        // A leader dates its messages at the time a quorum last heard it. So a follower that is cut
        // off together with it does not take them for current.
        let sent = move || {
            let silence = leader.get().map_or(Duration::ZERO, |own| {
                quorum_silence(&own.borrow_watched(), promised.lease(lease), &acks)
            });
            // Read before the applied index: that may rise meanwhile, but must not be lower than at
            // this time.
            let ms = now.now().saturating_sub(millis(silence)) + 1;
            Moment {
                ms,
                applied: acknowledged.index(),
            }
        };

        let network = Network::new(channels, addresses, Arc::new(sent), Arc::clone(&promises));
        let raft = Raft::new(id, Arc::new(config), network.clone(), log, machine)
            .await
            .map_err(|e| OpenError::Raft {
                dir: settings.dir.clone(),
                reason: e.to_string(),
            })?;
        let _ = own.set(raft.metrics());
        let (proof_waiters, proof_requests) = mpsc::channel(MAX_PROOF_WAITERS);
        let rounds = AbortOnDropHandle::new(AsyncRuntimeOf::<Types>::spawn(confirm_leadership(
            raft.clone(),
            proof_requests,
        )));

        // A server that promised a leader its vote for the length of a lease forgets that when it
        // restarts. So a server with a history neither votes nor stands for election until every
        // promise it can have made has expired: its candidacy is a vote, too. An only voter has
        // promised nothing.
        let (quiet, _) = watch::channel(raft.is_initialized().await.unwrap_or(true));
        let alone = raft
            .metrics()
            .borrow_watched()
            .membership_config
            .voter_ids()
            .all(|voter| voter == id);
        raft.runtime_config().elect(alone || !*quiet.borrow());

        let consensus = Self {
            id,
            transferring: AtomicU64::new(0),
            metrics: raft.metrics(),
            changes: raft.server_metrics(),
            raft,
            files,
            network,
            store,
            levels: Levels::default(),
            proposed_level: Mutex::new((0, feature::FIRST)),
            applied,
            contact,
            lease,
            promises,
            standing: StandingState::default(),
            proof_waiters,
            _rounds: rounds,
            snapshots: settings.dir.join("snapshots"),
            quiet,
            stopping: watch::channel(false).0,
            fault: watch::Sender::default(),
            started: Instant::now(),
            clock,
            log_time: parking_lot::Mutex::default(),
        };
        Ok(consensus)
    }

    /// Ends the period after a start in which this server neither votes nor stands for election.
    /// Run it beside the server.
    pub async fn settle(&self) {
        AsyncRuntimeOf::<Types>::sleep(self.lease).await;
        let _ = self.quiet.send_replace(false);
        self.raft.runtime_config().elect(true);
    }

    /// Extends the election timeout while this process itself runs late, and reviews the standing.
    /// Run it beside the server, after [`Consensus::settle`].
    pub async fn extend_election_timeout(&self) {
        let mut timeout = ElectionTimeout::default();
        let mut led = None;
        loop {
            if self.rest_while_alone().await {
                led = Some(self.started.elapsed());
            }
            let slept = self.started.elapsed();
            AsyncRuntimeOf::<Types>::sleep(LATENESS_PROBE_INTERVAL).await;
            let now = self.started.elapsed();
            timeout.record(now, now.saturating_sub(slept + LATENESS_PROBE_INTERVAL));

            self.standing.review(self.standing());
            let silence = match self.leadership() {
                Leadership::Here(_) => {
                    led = Some(now);
                    Duration::ZERO
                }
                // The chosen successor may fail to take over.
                Leadership::There(_) | Leadership::Unknown if self.is_leader_leaving() => {
                    Duration::MAX
                }
                // A deposed leader has not heard from another one for a long time.
                Leadership::There(_) | Leadership::Unknown => self
                    .contact
                    .silence()
                    .min(led.map_or(Duration::MAX, |led| now - led)),
            };
            let extension = timeout.extension();
            self.raft
                .runtime_config()
                .elect(extension.is_zero() || silence > self.lease + extension);
        }
    }

    /// Stops Raft's ticks, which serve elections and heartbeats, for as long as this server leads a
    /// cluster without other servers. Returns whether it did.
    async fn rest_while_alone(&self) -> bool {
        let mut changes = self.leadership_changes();
        let mut has_rested = false;
        while leads_alone(&changes.borrow_watched(), self.id) {
            has_rested = true;
            self.standing.review(Standing::Current);
            self.raft.runtime_config().tick(false);
            if changes.changed().await.is_err() {
                // Raft has stopped.
                return std::future::pending().await;
            }
        }
        self.raft.runtime_config().tick(true);
        has_rested
    }

    /// Whether the last known leader is transferring leadership, so that waiting for it is in vain.
    pub(super) fn is_leader_leaving(&self) -> bool {
        self.contact.is_leader_leaving()
    }

    /// Completes with the reason when Raft cannot continue in this process.
    pub async fn broken(&self) -> Fault {
        // They end with Raft, as its metrics do, but do not change with each tick.
        let mut changes = self.leadership_changes();
        let mut faults = self.fault.subscribe();
        tokio::select! {
            _ = faults.wait_for(Option::is_some) => {}
            () = async { while changes.changed().await.is_ok() {} } => {}
        }
        if let Some(fault) = self.fault.borrow().clone() {
            return fault;
        }
        Fault::Raft(match &self.metrics.borrow_watched().running_state {
            Err(reason) => reason.to_string(),
            Ok(()) => "Raft stopped without an error; see the log".to_owned(),
        })
    }

    /// Stops serving, and completes [`Self::broken`].
    pub(crate) fn fail(&self, fault: Fault) {
        self.stopping.send_replace(true);
        self.fault.send_replace(Some(fault));
    }

    /// The `Raft` service of this server.
    pub fn service(&self) -> RaftService {
        let follower = Follower {
            raft: self.raft.clone(),
            contact: self.contact.clone(),
            applied: self.applied.clone(),
            promises: self.promises.clone(),
            lease: self.lease,
            fault: self.fault.clone(),
        };
        RaftService::new(follower, self.snapshots.clone(), self.quiet.subscribe())
    }

    /// openraft's handle.
    pub fn raft(&self) -> &Raft<Types, Machine> {
        &self.raft
    }

    /// This server's Raft ID.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Connections to the other servers.
    pub fn network(&self) -> &Network {
        &self.network
    }

    /// Reports changes of leadership, and little else: for waiting. Read it with [`leadership`].
    pub fn leadership_changes(&self) -> LeadershipWatch {
        self.changes.clone()
    }

    /// Raft's metrics, which change several times for each write: for reading, not for waiting.
    pub fn metrics(&self) -> WatchReceiverOf<Types, RaftMetrics<Types>> {
        self.metrics.clone()
    }

    /// The last elected leader, to which calls are routed. It may be long dead: report
    /// [`Consensus::live_leadership`] instead.
    pub fn leadership(&self) -> Leadership {
        leadership(&self.changes.borrow_watched(), self.id)
    }

    /// The leader, if it was recently in contact with this server and with a quorum.
    ///
    /// Raft itself never forgets a leader: with pre-vote a follower stays a follower, and a leader
    /// without a quorum is not deposed.
    pub fn live_leadership(&self) -> Leadership {
        let elected = self.leadership();
        let silence = match elected {
            Leadership::Here(_) => {
                let metrics = self.metrics.borrow_watched();
                let is_only_voter = metrics
                    .membership_config
                    .get_joint_config()
                    .iter()
                    .flatten()
                    .all(|id| *id == self.id);
                match metrics.last_quorum_acked.as_ref() {
                    _ if is_only_voter => Duration::ZERO,
                    Some(at) => self.clock.since(|| at.elapsed()).0,
                    None => Duration::MAX,
                }
            }
            Leadership::There(_) => self.contact.quorum_silence(),
            Leadership::Unknown => Duration::MAX,
        };
        if silence < leader_expiry(self.lease) {
            elected
        } else {
            Leadership::Unknown
        }
    }

    /// The Raft ID of the [live leader](Consensus::live_leadership).
    pub fn live_leader(&self) -> Option<u64> {
        match self.live_leadership() {
            Leadership::Here(_) => Some(self.id),
            Leadership::There(id) => Some(id),
            Leadership::Unknown => None,
        }
    }

    /// Completes when this server is not the leader, or has had no quorum for some seconds. A leader
    /// that is cut off never hears of its successor.
    pub async fn deposed(&self) {
        let mut changes = self.leadership_changes();
        let mut stays_behind = self.stays_behind();
        while matches!(
            leadership(&changes.borrow_watched(), self.id),
            Leadership::Here(_)
        ) {
            tokio::select! {
                changed = changes.changed() => if changed.is_err() { return },
                Ok(()) = stays_behind.changed() => if *stays_behind.borrow() { return },
            }
        }
    }

    /// Raft's current term.
    pub fn term(&self) -> u64 {
        self.metrics.borrow_watched().current_term
    }

    /// The RPC address of the [live leader](Consensus::live_leadership).
    pub fn leader_address(&self) -> Option<SocketAddr> {
        let leader = self.live_leader()?;
        let metrics = self.metrics.borrow_watched();
        self.network
            .address(leader, metrics.membership_config.get_node(&leader))
    }

    /// Voters and learners in effect now.
    pub fn membership(&self) -> Arc<StoredMembership> {
        self.metrics.borrow_watched().membership_config.clone()
    }

    /// Time since this server heard from its leader; zero on the leader. `leadership`: from
    /// [`Consensus::leadership`].
    pub fn last_contact(&self, leadership: Leadership) -> Duration {
        if matches!(leadership, Leadership::Here(_)) {
            Duration::ZERO
        } else {
            self.contact.silence()
        }
    }

    /// Staleness: this server has everything that was committed this long ago. [`Duration::MAX`] if
    /// unknown, as after a start. `leadership`: from [`Consensus::leadership`].
    pub fn age(&self, leadership: Leadership) -> Duration {
        if let Leadership::Here(term) = leadership
            && self.applied.term() == term
        {
            let metrics = self.metrics.borrow_watched();
            // Not `voter_ids`, which builds a set for each read.
            if metrics
                .membership_config
                .get_joint_config()
                .iter()
                .flatten()
                .all(|id| *id == self.id)
            {
                return Duration::ZERO;
            }
            if let Some(acknowledged_at) = metrics.last_quorum_acked.as_ref() {
                // The new leader does not wait for the lease to expire.
                let is_transferring =
                    self.transferring.load(Ordering::SeqCst) == metrics.current_term;
                return if is_transferring {
                    self.clock.since(|| acknowledged_at.elapsed()).0
                } else {
                    quorum_silence(&metrics, self.promises.lease(self.lease), &self.clock)
                };
            }
        }
        self.contact.staleness().saturating_add(MAX_BASE_LATENCY)
    }

    /// Whether this server was ever part of a cluster.
    pub async fn is_initialized(&self) -> bool {
        self.raft.is_initialized().await.unwrap_or(true)
    }

    /// Founds a cluster of these voters. Fails if this server already belongs to one.
    pub async fn initialize(&self, voters: BTreeMap<u64, Peer>) -> Result<(), MembershipError> {
        self.raft
            .initialize(voters)
            .await
            .map_err(|error| MembershipError::Raft(error.into()))
    }

    /// Whether a read of the local store is current by the lease alone.
    pub fn is_current(&self) -> bool {
        !*self.stopping.borrow() && self.lease_holds()
    }

    /// Returns once a read of the local store is current, so that it sees every write acknowledged
    /// before the call. `quorum`: confirm it with a quorum; otherwise a valid lease suffices. Takes
    /// two rounds at most.
    pub async fn make_current(&self, quorum: bool) -> Result<(), NotLeading> {
        if !quorum && self.is_current() {
            return Ok(());
        }
        if *self.stopping.borrow() {
            return Err(NotLeading);
        }
        let (done, proven) = oneshot::channel();
        // A full queue counts as no proof: the caller retries in a moment.
        self.proof_waiters.try_send(done).map_err(|_| NotLeading)?;
        proven.await.unwrap_or(Err(NotLeading))
    }

    /// Whether this leader's lease is valid and its store has every write that earlier leaders
    /// acknowledged: it has applied an entry of its own term, and applies its own writes before it
    /// acknowledges them.
    fn lease_holds(&self) -> bool {
        let metrics = self.metrics.borrow_watched();
        if metrics.state != ServerState::Leader || self.applied.term() != metrics.current_term {
            return false;
        }
        // The new leader does not wait for the lease to expire, and the others vote for it at once.
        if self.transferring.load(Ordering::SeqCst) == metrics.current_term {
            return false;
        }
        let voters = metrics.membership_config.membership().get_joint_config();
        if !voters.iter().all(|set| set.contains(&self.id)) {
            return false;
        }
        if voters.iter().all(|set| set.len() == 1) {
            return true;
        }
        let Some(acknowledged_at) = metrics.last_quorum_acked.as_ref() else {
            return false;
        };
        let (ago, was_suspended) = self.clock.since(|| acknowledged_at.elapsed());
        // A tenth shorter than the followers' promise, for clocks that run at different speeds.
        !was_suspended && ago < self.promises.lease(self.lease).mul_f64(0.9)
    }

    /// Simulates that the machine has just resumed.
    #[cfg(test)]
    pub(super) fn pretend_suspension(&self) {
        self.clock
            .suspension
            .resumed(u64::MAX / 2, millis(self.clock.started.elapsed()));
    }

    /// Milliseconds since this leader's last call of this function, for the time that the log
    /// itself carries.
    pub fn elapsed_ms(&self) -> u64 {
        let term = self.term();
        let mut time = self.log_time.lock();
        time.advance(term, millis(self.started.elapsed()))
    }

    /// The feature levels that the servers support, to be kept up to date.
    pub fn levels(&self) -> &Levels {
        &self.levels
    }

    /// The feature level that a server must support to belong to this datacenter.
    pub fn feature_level(&self) -> u32 {
        self.store.state().feature_level()
    }

    /// Raises the datacenter's feature level, if every live server supports it.
    pub async fn raise_feature_level(&self, level: u32) -> Result<(), Status> {
        if level <= self.feature_level() {
            return Ok(());
        }
        let mut proposed = self.proposed_level.lock().await;
        // Another task may have raised it meanwhile.
        if level <= self.feature_level() {
            return Ok(());
        }
        let Leadership::Here(term) = self.leadership() else {
            return Err(Reason::NoLeader.status(NO_LEADER));
        };
        let membership = self.membership();
        let servers = membership
            .nodes()
            .map(|(id, peer)| (*id, peer.node.as_str()));
        let objections = feature::objections(level, self.id, servers, &self.levels.load());
        if !objections.is_empty() {
            let reason = objections.join("; ");
            return Err(Reason::Refused.status(format!(
                "this needs feature level {level} of all servers, and {reason}"
            )));
        }
        tracing::info!(level, "raising the feature level");
        *proposed = (term, level);
        self.write(&feature::raise(level)).await.map(drop)
    }

    /// Adds a server as a learner. Fails if it could not apply the log; the error is for our own
    /// log.
    pub async fn add_learner(&self, id: u64, peer: Peer) -> Result<(), MembershipError> {
        let proposed = self.proposed_level.lock().await;
        let raising = if proposed.0 == self.term() {
            proposed.1
        } else {
            feature::FIRST
        };
        let required = raising.max(self.feature_level());
        let supported = self
            .levels
            .load()
            .get(&id)
            .copied()
            .unwrap_or(feature::FIRST);
        if supported < required {
            return Err(MembershipError::FeatureLevel {
                node: peer.node,
                supported,
                required,
            });
        }
        self.raft.add_learner(id, peer, false).await?;
        Ok(())
    }

    /// Proposes a command and returns once it is applied here. Refused if a server of this
    /// datacenter does not support it.
    pub async fn propose(&self, command: &command::Command) -> Result<command::Outcome, Status> {
        self.raise_feature_level(feature::needed(command)).await?;
        self.write(command).await
    }

    async fn write(&self, command: &command::Command) -> Result<command::Outcome, Status> {
        if *self.stopping.borrow() {
            return Err(Reason::Draining.status("this server is shutting down"));
        }
        let began = std::time::Instant::now();
        let unix = since_epoch(std::time::SystemTime::now());
        let author = audit::current_author();
        let pending = audit::begin(command.command.as_ref(), &author, &self.store);
        let stamp = command::Stamp {
            time_ms: millis(unix),
            author: Some(author),
        };
        let written = self.raft.client_write(Command::new(command, &stamp)).await;
        record_write(command, began.elapsed(), written.is_ok());
        match written {
            Ok(written) => {
                audit::finish(pending, &written.data.0);
                Ok(written.data.0)
            }
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_))) => {
                pending.discard();
                Err(Reason::NoLeader.status(NO_LEADER))
            }
            Err(RaftError::APIError(ClientWriteError::LogEntryDiscarded(_))) => {
                Err(Interruption::Deposed.status())
            }
            Err(RaftError::Fatal(fatal)) => {
                if fatal != Fatal::Stopped {
                    tracing::error!(error = %fatal, "Raft stopped while a write was in flight");
                }
                Err(Interruption::Stopped.status())
            }
            Err(RaftError::APIError(
                ClientWriteError::ChangeMembershipError(_)
                | ClientWriteError::PreconditionFailed(_),
            )) => Err(Reason::Internal.status(NO_CHANGE)),
        }
    }

    /// Length of a leader's lease, from the moment a quorum heard it.
    pub fn lease(&self) -> Duration {
        self.lease
    }

    /// The other voters that responded to this leader within a lease.
    pub(super) fn responsive_voters(&self) -> BTreeSet<u64> {
        let metrics = self.metrics.borrow_watched();
        let heartbeat = metrics.heartbeat.as_ref();
        let answers = |id: &u64| {
            let acknowledged_at = heartbeat
                .and_then(|all| all.iter().find(|(follower_id, _)| *follower_id == id))
                .and_then(|(_, acknowledged_at)| acknowledged_at.as_ref());
            *id != self.id
                && acknowledged_at
                    .is_some_and(|acknowledged_at| acknowledged_at.elapsed() < self.lease)
        };
        metrics
            .membership_config
            .voter_ids()
            .filter(answers)
            .collect()
    }

    /// The last log index of a server. `None`: only the leader knows that of others.
    pub fn last_index_of(&self, id: u64) -> Option<u64> {
        let metrics = self.metrics.borrow_watched();
        match id == self.id {
            true => metrics.last_log_index,
            false => metrics
                .replication
                .as_ref()?
                .get(&id)?
                .as_ref()
                .map(|at| at.index),
        }
    }

    /// Stops Raft and syncs the log.
    pub async fn stop(&self) {
        let _ = self.stopping.send_replace(true);
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(%error, "Raft did not shut down cleanly");
        }
        if let Some(files) = &self.files {
            files.log.close().await;
        }
    }
}

/// The silence after which a leader counts as gone.
fn leader_expiry(lease: Duration) -> Duration {
    MIN_LEADER_EXPIRY.max(2 * lease)
}

/// Measures times that may include suspensions of the machine.
struct SuspendedClock {
    started: Instant,
    suspension: Suspension,
    suspended_ms: fn() -> u64,
}

impl SuspendedClock {
    fn new(suspended_ms: fn() -> u64) -> Self {
        Self {
            started: Instant::now(),
            suspension: Suspension::new(suspended_ms()),
            suspended_ms,
        }
    }

    /// The time since a moment, of which `elapsed` counts what the machine was not suspended, and
    /// whether it was. The time is an upper bound then.
    fn since(&self, elapsed: impl FnOnce() -> Duration) -> (Duration, bool) {
        // Read before the clock that stops, so that a pause in between counts.
        let total = (self.suspended_ms)();
        let now = millis(self.started.elapsed());
        let ago = elapsed();
        let at = millis(self.started.elapsed().saturating_sub(ago));
        let hidden = self.suspension.hidden_since(at, total, now);
        (
            ago.saturating_add(Duration::from_millis(hidden.unwrap_or_default())),
            hidden.is_some(),
        )
    }
}

/// Time since a quorum last heard this leader; zero within the lease, when nobody else can lead. A
/// leader that was paused or cut off is the last to learn that it was deposed.
fn quorum_silence(
    metrics: &RaftMetrics<Types>,
    lease: Duration,
    clock: &SuspendedClock,
) -> Duration {
    let silence = metrics
        .last_quorum_acked
        .as_ref()
        .map(|at| clock.since(|| at.elapsed()).0);
    silence
        .filter(|silence| *silence >= lease)
        .unwrap_or_default()
}

/// The leader according to these metrics. An elected server leads once its log says so.
pub fn leadership(turn: &RaftServerMetrics<Types>, own: u64) -> Leadership {
    match turn.current_leader {
        Some(leader)
            if leader == own && turn.state == ServerState::Leader && turn.vote.committed =>
        {
            Leadership::Here(turn.vote.leader_id.term)
        }
        Some(leader) if leader != own => Leadership::There(leader),
        _ => Leadership::Unknown,
    }
}

/// Whether this server leads, and no other belongs to the cluster or is being removed from it.
fn leads_alone(turn: &RaftServerMetrics<Types>, own: u64) -> bool {
    let memberships = [&turn.membership_config, &turn.committed_membership_config];
    matches!(leadership(turn, own), Leadership::Here(_))
        && memberships
            .iter()
            .all(|membership| membership.nodes().all(|(id, _)| *id == own))
}

fn config(settings: &Settings) -> Result<Config, openraft::ConfigError> {
    let stretch = u64::from(settings.multiplier.clamp(1, MAX_MULTIPLIER));
    Config {
        cluster_name: "causeway".into(),
        heartbeat_interval: HEARTBEAT_INTERVAL_MS * stretch,
        election_timeout_min: MIN_ELECTION_TIMEOUT_MS * stretch,
        election_timeout_max: MAX_ELECTION_TIMEOUT_MS * stretch,
        install_snapshot_timeout: 600_000,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(settings.snapshot_threshold.max(1)),
        max_in_snapshot_log_to_keep: settings.trailing_logs,
        replication_lag_threshold: settings
            .snapshot_threshold
            .saturating_add(settings.trailing_logs)
            .max(1),
        enable_pre_vote: Some(true),
        // A follower whose disk was rolled back gets its entries again. That alone does not make its
        // vote safe: see `Promises::rules_out`.
        allow_log_reversion: Some(true),
        // After a restart a leader must be elected like any other server: its lease may have
        // expired.
        enable_leader_restore: Some(false),
        // Enabled once it is known whether this server has a history.
        enable_elect: false,
        ..Config::default()
    }
    .validate()
}
