//! Performs the leader's duties. Runs on every server, and acts only on the leader.
#![allow(
    clippy::disallowed_methods,
    reason = "this file reads the clock for the leader's timers"
)]

mod feature_level;
mod founding;
mod missing;
mod outsiders;
mod recovery;

use std::collections::{BTreeSet, HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use causeway_proto::command::{Command, Outcome, ReapTombstones, command};
use causeway_proto::config::Entry;
use causeway_proto::member::{Member, MemberStatus, Members};
use causeway_proto::operator::{Autopilot, SetAutopilotRequest};
use causeway_proto::rejection::Reason;
use causeway_proto::session::DestroyRequest;
use causeway_util::clock::unix_ms;
use futures::StreamExt;
use openraft::async_runtime::watch::WatchReceiver as _;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, watch};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use self::missing::Missing;
use super::agreement::Agreement;
use super::autopilot::monitor::Pilot;
use super::coordinates::PendingCoordinates;
use super::duties::Duties;
use super::expiry::{Expiry, Renewal};
use super::moving;
use super::peers::membership::configuration;
use super::peers::{self, Candidate, Rules, Tracker};
use super::reconcile::{self, CatalogNode, SERF_HEALTH};
use crate::access::signing;
use crate::consensus::network::Addresses;
use crate::consensus::node::{MembershipError, leadership};
use crate::consensus::past::Past;
use crate::consensus::types::Peer;
use crate::consensus::{Consensus, Leadership};
use crate::moving::Mover;
use crate::primary::Primary;
use crate::replicate::keys::Replicator;
use crate::restore::startup::StartupSnapshot;
use crate::restore::upload::Upload;
use crate::store::{Event, State, Store};

/// Interval of complete comparisons, in case an event was missed.
const RECONCILE_INTERVAL: Duration = Duration::from_secs(60);
/// Delay in which changes of members are gathered.
const COALESCE_DELAY: Duration = Duration::from_millis(50);
/// Writes in flight at a time.
const MAX_CONCURRENT_WRITES: usize = 64;
/// Timeout for the leader's own writes, including the time in which they are refused for lack of a
/// lease. The next pass retries them.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long tombstones are kept, so that watchers of a prefix see the deletion (Consul's
/// `TombstoneTTL`).
const TOMBSTONE_TTL: Duration = Duration::from_secs(15 * 60);
/// Resolution of that time (Consul's `TombstoneTTLGranularity`).
const TOMBSTONE_GRANULARITY: Duration = Duration::from_secs(30);

/// Timers of sessions and lock delays, shared with the state machine and the services.
#[derive(Debug, Default)]
pub struct Timers {
    expiry: Mutex<Expiry>,
    changed: Notify,
}

impl Timers {
    /// Applies the events of committed commands.
    pub fn apply_events(&self, events: Vec<Event>) {
        let now = Instant::now();
        let mut expiry = self.lock();
        for event in events {
            expiry.apply_event(now, event);
        }
        metrics::gauge!("consul_session_ttl_active").set(expiry.timed());
        drop(expiry);
        self.changed.notify_one();
    }

    /// Whether the key has a lock delay, and cannot be locked yet.
    pub fn is_delayed(&self, key: &str) -> bool {
        self.lock().is_delayed(Instant::now(), key)
    }

    /// Renews a session's TTL.
    pub fn renew(&self, id: &str) -> Renewal {
        self.lock().renew(Instant::now(), id)
    }

    fn lock(&self) -> MutexGuard<'_, Expiry> {
        self.expiry.lock()
    }
}

/// The leader's duties, and what they need.
///
/// Every server runs [`Self::run`] in one task. After each election that this server wins, it waits
/// for a current store, restores a pending snapshot, begins an epoch, and starts all duties. The loss
/// of the leadership drops them at any point, so each duty derives its work from the store anew.
pub struct Leader {
    /// Raft of this server.
    pub consensus: Arc<Consensus>,
    /// This server's store.
    pub store: Arc<Store>,
    /// Timers of sessions and locks.
    pub timers: Arc<Timers>,
    /// LAN members.
    pub members: watch::Receiver<Members>,
    /// Current addresses of the servers, updated by this task.
    pub addresses: Addresses,
    /// Own datacenter.
    pub datacenter: String,
    /// This server.
    pub own: Peer,
    /// Replicates keys from other datacenters.
    pub replicator: Replicator,
    /// Is cancelled once `members` has the results of the first attempts to join.
    pub tried_joining: Option<CancellationToken>,
    /// What this server remembers beside its log.
    pub(crate) past: Arc<Past>,
    /// Number of servers with which to bootstrap a cluster; 0: never.
    pub expect: usize,
    /// The role of the primary datacenter.
    pub primary: Arc<Primary>,
    /// Config entries from the configuration files.
    pub config_entries: Vec<Entry>,
    /// Whether sessions outlive the membership of their node.
    pub session_ttl_only: bool,
    /// Time after which a failed member is removed.
    pub reconnect_timeout: Duration,
    /// The servers' health.
    pub pilot: Arc<Pilot>,
    /// The servers' agreement on the exports and imports.
    pub agreement: Arc<Agreement>,
    /// Autopilot configuration to write if there is none yet.
    pub autopilot: Autopilot,
    /// Coordinates received from agents.
    pub(crate) coordinates: Arc<PendingCoordinates>,
    /// Interval at which coordinates are written.
    pub coordinate_period: Duration,
    /// Whether agents get certificates, which needs an authority.
    pub signs: bool,
    /// The move from Consul.
    pub(crate) mover: Arc<Mover>,
    /// Status of each duty, for operators.
    pub duties: Duties,
    /// The snapshot from which this datacenter starts, if it is empty.
    pub(crate) startup: Arc<StartupSnapshot>,
    /// The snapshot that an agent is sending.
    pub(crate) upload: Arc<Upload>,
}

impl Leader {
    /// Runs until stopped.
    pub async fn run(self, stop: CancellationToken) {
        let elections = async {
            self.consensus.settle().await;
            self.consensus.extend_election_timeout().await;
        };
        tokio::select! {
            () = stop.cancelled() => {}
            _ = futures::future::join4(self.upload.expire(), self.discard_unused_snapshot(), self.remember_servers(), self.agreement.follow()) => {}
            _ = futures::future::join4(elections, self.follow_addresses(), self.begin(), self.lead_when_elected()) => {}
        }
        self.timers.lock().follow();
    }

    fn servers(&self) -> Vec<Candidate> {
        peers::servers(&self.members.borrow(), &self.datacenter)
    }

    async fn follow_addresses(&self) {
        let mut members = self.members.clone();
        loop {
            let servers = peers::servers(&members.borrow_and_update(), &self.datacenter);
            let levels = servers
                .iter()
                .filter(|server| server.status == MemberStatus::Alive)
                .map(|server| (server.id, server.feature_level))
                .collect();
            self.consensus.levels().store(Arc::new(levels));
            let found: HashMap<_, _> = servers
                .into_iter()
                .filter(|s| s.status == MemberStatus::Alive)
                .filter_map(|s| Some((s.id, s.peer.address.parse().ok()?)))
                .collect();
            self.addresses.store(Arc::new(found));
            if members.changed().await.is_err() {
                return;
            }
        }
    }

    /// Performs the duties whenever this server leads.
    async fn lead_when_elected(&self) {
        let mut changes = self.consensus.leadership_changes();
        let own = self.consensus.id();
        loop {
            let now = leadership(&changes.borrow_watched(), own);
            let Leadership::Here(term) = now else {
                if changes.changed().await.is_err() {
                    return;
                }
                continue;
            };
            tracing::info!(term, "gained leadership");

            let mut watching = changes.clone();
            let deposed = async {
                while leadership(&watching.borrow_watched(), own) == Leadership::Here(term) {
                    watching.changed().await.ok()?;
                }
                tracing::info!(term, "lost leadership");
                Some(())
            };

            // After a fatal error, Raft's last report still names this server as the leader.
            let has_raft_stopped = tokio::select! {
                () = self.lead() => false,
                deposed = deposed => deposed.is_none(),
            };
            self.timers.lock().follow();
            if has_raft_stopped {
                return;
            }
        }
    }

    async fn lead(&self) {
        // Decide nothing from a store that lacks the previous leader's last writes.
        while self.consensus.make_current(true).await.is_err() {
            tokio::time::sleep(COALESCE_DELAY).await;
        }
        {
            // Sessions created meanwhile send their event after they are in the store, so each gets
            // its timer either here or there.
            let mut expiry = self.timers.lock();
            let sessions = self.store.state().sessions(None).0;
            expiry.lead(
                Instant::now(),
                sessions.iter().map(|s| (s.id.clone(), s.ttl_ms)),
            );
        }

        let missing = Missing::new(
            &self.store.state(),
            &configuration(&self.consensus),
            self.reconnect_timeout,
        );
        Box::pin(self.recover()).await;
        let d = &self.duties;
        let propose = |command| self.propose(command);
        let own = futures::future::join5(
            d.members.run(self.follow_members(missing)),
            d.servers.run(self.follow_servers()),
            d.sessions.run(self.expire()),
            d.tombstones.run(self.reap()),
            d.configs.run(
                self.primary
                    .keep_configs(&self.config_entries, &d.configs, propose),
            ),
        );

        let health = self.pilot.watch(|| self.autopilot());
        let duties = futures::future::join5(
            futures::future::join(self.raise_feature_level(), self.keep_autopilot()),
            self.keep_authority(),
            d.coordinates.run(self.write_coordinates()),
            d.acls.run(self.primary.keep_acls(&d.acls, propose)),
            d.primary.run(self.primary.keep_announcing(&d.primary)),
        );
        let queries = d
            .queries
            .run(self.primary.keep_queries(&d.queries, propose));
        let all = futures::future::join5(
            own,
            d.keys
                .run(self.replicator.run(&d.keys, |command| self.write(command))),
            queries,
            duties,
            health,
        );
        let moving = moving::Duty {
            mover: &self.mover,
            consensus: &self.consensus,
            store: &self.store,
            job: &d.moving,
            acls: self.primary.acls(),
        };
        let agreement = d.exports.run(self.agreement.keep_stored(&d.exports));
        futures::future::join3(
            Box::pin(all),
            d.moving.run(moving.run()),
            Box::pin(agreement),
        )
        .await;
    }

    async fn propose(&self, command: Command) {
        self.propose_until_leased(&command).await;
    }

    async fn write(&self, command: Command) -> Result<Outcome, Status> {
        self.consensus.propose(&command).await
    }

    /// Proposes a command, and retries while Raft refuses it for lack of a lease: a leader that was
    /// briefly unreachable still leads, so no other server writes this. `false`: no lease or no
    /// response within [`WRITE_TIMEOUT`].
    async fn propose_until_leased(&self, command: &Command) -> bool {
        let retried = async {
            loop {
                match self.consensus.propose(command).await {
                    Err(status) if Reason::from_status(&status) == Reason::NoLeader => {
                        tokio::time::sleep(COALESCE_DELAY).await
                    }
                    outcome => break outcome,
                }
            }
        };
        let (error, taken) = match timeout(WRITE_TIMEOUT, retried).await {
            Ok(Ok(outcome)) if outcome.error.is_empty() => return true,
            Ok(Ok(outcome)) => (outcome.error, true),
            Ok(Err(status)) => (status.message().to_owned(), true),
            Err(_) => ("it took too long".to_owned(), false),
        };
        tracing::warn!(
            error,
            "a leader task failed to write; retrying in the next round"
        );
        taken
    }

    /// Reconciles the catalog with gossip.
    async fn follow_members(&self, mut missing: Missing) {
        let mut grace = Box::pin(tokio::time::sleep(missing::GRACE));
        let mut is_grace_over = false;
        let mut members = self.members.clone();
        let mut passes = 0_u32;
        let mut full = tokio::time::interval(RECONCILE_INTERVAL);
        let mut before: Members = Members::default();
        let mut warned_of = HashSet::new();

        loop {
            tokio::select! {
                _ = full.tick() => passes = passes.saturating_add(1),
                () = &mut grace, if !is_grace_over => is_grace_over = true,
                changed = members.changed() => if changed.is_err() { return },
            }
            tokio::time::sleep(COALESCE_DELAY).await;
            let list = members.borrow_and_update().clone();
            warn_of_old_releases(&list, &mut warned_of);
            let state = self.store.state();
            let own = &self.own.node;
            // A machine that has gone back to Consul is still a failed or left member here.
            let is_back = |name: &str| state.node(name).is_some_and(|row| row.is_mirrored());
            let commands = list
                .iter()
                .filter(|m| m.is_alive() || !is_back(&m.name))
                .map(|m| reconcile::member(m, &list, catalog_node(&state, &m.name).as_ref(), own));
            let mut commands: Vec<_> = commands.filter(|commands| !commands.is_empty()).collect();

            // Members that gossip has just dropped were pruned, or have been gone for longer than
            // the reconnect timeout. If it dropped all others at once, this server itself was cut
            // off.
            if list.len() > 1 || before.len() == 2 {
                let there: HashSet<&str> = list.iter().map(|m| m.name.as_str()).collect();
                let gone = before.iter().filter(|m| !there.contains(m.name.as_str()));
                let gone: Vec<_> = gone.filter_map(|m| catalog_node(&state, &m.name)).collect();
                commands.extend(
                    reconcile::vanished(&list, &gone, own)
                        .into_iter()
                        .map(|command| vec![command]),
                );
            }

            // A server that has just started may not know all members yet, so others are not
            // removed before the second full pass; nor while gossip lacks any voter, which Raft
            // still reaches by address.
            let servers: HashSet<u64> = self.servers().iter().map(|server| server.id).collect();
            let voters = configuration(&self.consensus).voters;
            let seen = voters.iter().filter(|id| servers.contains(id)).count();
            missing.update(&list, &state, unix_ms(SystemTime::now()));
            if is_grace_over && 2 * seen > voters.len() {
                let nodes = missing
                    .names()
                    .iter()
                    .filter_map(|name| catalog_node(&state, name));
                commands.extend(
                    nodes.filter_map(|known| {
                        Some(vec![reconcile::failed(&known.node.name, &known)?])
                    }),
                );
            }
            if passes > 1 && seen == voters.len() {
                let nodes = state.nodes(&Default::default()).0;
                let all: Vec<_> = nodes
                    .iter()
                    .filter(|n| !missing.names().contains(&n.name.to_lowercase()))
                    .filter_map(|n| catalog_node(&state, &n.name))
                    .collect();
                commands.extend(
                    reconcile::vanished(&list, &all, own)
                        .into_iter()
                        .map(|command| vec![command]),
                );
            }

            if self.session_ttl_only {
                let with_sessions = |node: &str| {
                    let known = catalog_node(&state, node)?;
                    if state.sessions(Some(node)).0.is_empty() {
                        return None;
                    }
                    Some(known)
                };
                commands
                    .iter_mut()
                    .for_each(|commands| reconcile::spare_sessions(commands, with_sessions));
            }

            drop(state);
            // The commands for one member are written in order.
            let writes = futures::stream::iter(commands).map(|commands| async move {
                let mut all = true;
                for command in &commands {
                    all &= self.propose_until_leased(command).await;
                }
                all
            });

            let all = writes
                .buffer_unordered(MAX_CONCURRENT_WRITES)
                .fold(true, |all, taken| async move { all && taken })
                .await;
            if all {
                before = list;
                self.duties.members.record_success(Instant::now());
            } else {
                // Retry at once: [`WRITE_TIMEOUT`] has already passed.
                members.mark_changed();
                self.duties.members.record_failure(
                    Instant::now(),
                    "the catalog did not take all writes in time",
                );
            }
        }
    }

    /// Adapts the Raft configuration to the live servers.
    async fn follow_servers(&self) {
        let mut members = self.members.clone();
        let mut tracker = Tracker::default();
        let mut reported_outdated = BTreeSet::new();
        loop {
            let level = self.consensus.feature_level();
            for server in self
                .servers()
                .into_iter()
                .filter(|server| server.feature_level < level)
            {
                if reported_outdated.insert(server.id) {
                    tracing::error!(
                        server = server.peer.node,
                        knows = server.feature_level,
                        level,
                        "refused a server: it is too old for the log of this datacenter; upgrade it"
                    );
                }
            }

            let admitted = self.review_outsiders().await;
            let mut next = || {
                let servers = self.servers();
                let mut rules = self.rules();
                rules.held_out.extend(
                    servers
                        .iter()
                        .map(|server| server.id)
                        .filter(|id| !admitted.contains(id)),
                );
                let now_is = configuration(&self.consensus);
                tracker.next(
                    Instant::now(),
                    self.consensus.id(),
                    &servers,
                    &now_is,
                    &rules,
                )
            };
            while let Some(change) = next() {
                tracing::info!(
                    change = change.to_string(),
                    "changing the Raft configuration"
                );
                let changed = timeout(
                    WRITE_TIMEOUT,
                    peers::membership::change(&self.consensus, change),
                )
                .await;
                match changed.unwrap_or(Err(MembershipError::NoQuorum)) {
                    Ok(()) => self.duties.servers.record_success(Instant::now()),
                    Err(error) => {
                        let error = error.to_string();
                        self.duties.servers.record_failure(Instant::now(), &error);
                        tracing::warn!(error, "cannot change the Raft configuration; retrying");
                        break;
                    }
                }
            }
            let _ = timeout(Duration::from_secs(1), members.changed()).await;
            tokio::time::sleep(COALESCE_DELAY).await;
        }
    }

    /// The current autopilot configuration.
    fn autopilot(&self) -> Autopilot {
        self.store
            .state()
            .autopilot()
            .map_or_else(|| self.autopilot.clone(), |config| Autopilot::clone(config))
    }

    fn rules(&self) -> Rules {
        let config = self.autopilot();
        let (stable, held_out) = self.pilot.eligibility(&config);
        Rules {
            cleanup: config.cleanup_dead_servers,
            min_quorum: usize::try_from(config.min_quorum).unwrap_or(usize::MAX),
            max_trailing: config.max_trailing_logs,
            stable,
            held_out,
            feature_level: self.consensus.feature_level(),
        }
    }

    /// Writes this leader's autopilot configuration if there is none: at the first start, or after
    /// the restore of a state without one.
    async fn keep_autopilot(&self) {
        loop {
            if self.store.state().autopilot().is_none() {
                let request = SetAutopilotRequest {
                    config: Some(self.autopilot.clone()),
                    cas_index: Some(0),
                };
                self.propose(Command {
                    call: None,
                    command: Some(command::Command::Autopilot(request)),
                })
                .await;
            }
            tokio::time::sleep(RECONCILE_INTERVAL).await;
        }
    }

    /// Creates the authority that signs the agents' certificates, and replaces it in time.
    async fn keep_authority(&self) {
        if !self.signs {
            return;
        }
        loop {
            match signing::signer::replacement_ca(&self.store.state()) {
                Ok(Some(set)) => {
                    tracing::info!("creating the CA for agent certificates");
                    self.propose(Command {
                        call: None,
                        command: Some(command::Command::Authority(set)),
                    })
                    .await;
                }
                Ok(None) => {}
                Err(error) => tracing::error!(%error, "cannot use the CA for agent certificates"),
            }
            causeway_util::clock::sleep_by_wall(RECONCILE_INTERVAL).await;
        }
    }

    /// Writes the coordinates received since the last round. Without any, there is still a round
    /// each minute, which shows operators that this duty goes on.
    async fn write_coordinates(&self) {
        self.coordinates.clear();
        loop {
            tokio::time::sleep(self.coordinate_period).await;
            let _ = timeout(Duration::from_secs(60), self.coordinates.arrived()).await;
            let (batches, dropped) = self.coordinates.take();
            if dropped > 0 {
                tracing::warn!(
                    dropped,
                    "dropped network coordinates beyond the limit of a round; agents send them again"
                );
            }
            for batch in batches {
                self.propose(Command {
                    call: None,
                    command: Some(command::Command::Coordinates(batch)),
                })
                .await;
            }
            self.duties.coordinates.record_success(Instant::now());
        }
    }

    /// Destroys expired sessions.
    async fn expire(&self) {
        loop {
            let next = self.timers.lock().next_wakeup();
            let delay = next.map_or(Duration::from_secs(60), |at| {
                at.saturating_duration_since(Instant::now())
            });
            let _ = timeout(delay, self.timers.changed.notified()).await;
            let (due, timed) = {
                let mut timers = self.timers.lock();
                (
                    timers.due(Instant::now(), MAX_CONCURRENT_WRITES),
                    timers.timed(),
                )
            };
            self.duties.sessions.set_queue_len(timed as u64);
            futures::stream::iter(due)
                .for_each_concurrent(MAX_CONCURRENT_WRITES, |id| {
                    tracing::info!(session = id, "session expired");
                    self.propose(Command {
                        call: None,
                        command: Some(command::Command::SessionDestroy(DestroyRequest { id })),
                    })
                })
                .await;
            self.duties.sessions.record_success(Instant::now());
        }
    }

    /// Removes tombstones that are older than [`TOMBSTONE_TTL`].
    async fn reap(&self) {
        let mut marks: VecDeque<(Instant, u64)> = VecDeque::new();
        let mut step = tokio::time::interval(TOMBSTONE_GRANULARITY);
        loop {
            step.tick().await;
            let now = Instant::now();
            let index = self.store.state().index();
            if marks.back().is_none_or(|(_, last)| *last < index) {
                marks.push_back((now, index));
            }

            let mut through = None;
            while let Some((at, index)) = marks.front()
                && now.saturating_duration_since(*at) >= TOMBSTONE_TTL
            {
                through = Some(*index);
                marks.pop_front();
            }

            if let Some(through_index) = through {
                self.propose(Command {
                    call: None,
                    command: Some(command::Command::ReapTombstones(ReapTombstones {
                        through_index,
                    })),
                })
                .await;
            }
            self.duties.tombstones.record_success(now);
            self.duties.tombstones.set_queue_len(marks.len() as u64);
        }
    }
}

/// Logs each live member whose release is too old, once for as long as that lasts.
fn warn_of_old_releases(members: &[Member], warned_of: &mut HashSet<String>) {
    let before = std::mem::take(warned_of);
    for member in members.iter().filter(|member| member.is_alive()) {
        let Some(release) = member.unsupported_release() else {
            continue;
        };
        if !before.contains(&member.name) {
            tracing::warn!(
                member = member.name,
                release,
                "a member runs a release that does not work together with this one; upgrade it \
                 to 0.7.0 first"
            );
        }
        warned_of.insert(member.name.clone());
    }
}

/// A node's entry in the catalog.
fn catalog_node(state: &State, name: &str) -> Option<CatalogNode> {
    let row = state.node(name)?;
    Some(CatalogNode {
        node: causeway_proto::catalog::Node::clone(row.node()),
        serf: row
            .checks()
            .find(|c| c.id == SERF_HEALTH && c.service_id.is_empty())
            .map(|c| c.status.clone()),
        server: row
            .services()
            .find(|s| s.id == "consul")
            .map(|s| causeway_proto::catalog::Service::clone(s)),
    })
}
