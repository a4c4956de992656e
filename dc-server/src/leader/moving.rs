//! The leader's duty during a move from Consul: mirrors the catalog, and takes over keys and
//! sessions.
//!
//! The phase is in the log, so a new leader continues where the previous one stopped.
//! [`crate::moving`] says why no write is lost, and [`mirror`] decides what is copied.
#![allow(
    clippy::disallowed_methods,
    reason = "this file paces the mirror, and measures the hold"
)]

mod follow;
mod mirror;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use causeway_proto::catalog::{DeregisterRequest, NodeInventory};
use causeway_proto::command::{Command, command};
use causeway_proto::consul::{ConsulCatalog, ConsulServers, MIRRORED_SERF_HEALTH, Sessions};
use causeway_proto::jobs::Job;
use causeway_proto::kv::Entry;
use causeway_proto::member::MemberStatus;
use causeway_proto::meta::{Consistency, Meta};
use causeway_proto::moving::change::Change;
use causeway_proto::moving::{self, End, Keys, Mirror, Move, Phase, TakeOver, Transition};
use causeway_proto::rejection::Reason;
use causeway_proto::session::Session;
use futures::StreamExt as _;
use prost::Message;
use tokio::time::timeout;
use tonic::Status;

use self::mirror::{Plan, Push};
use crate::access::acl::Acls;
use crate::consensus::Consensus;
use crate::moving::late::Baseline;
use crate::moving::{Mover, Progress, some_of, unmirror_checks};
use crate::store::{MAX_LOCK_DELAY_MS, Store, Topic, is_own_key};

/// The shortest pause between two comparisons of the catalogs.
const MIN_PAUSE: Duration = Duration::from_millis(200);
/// The longest one. Between these, the pause is three times as long as the comparison took.
const MAX_PAUSE: Duration = Duration::from_secs(5);
/// The time after which an attempt to finish is given up, so that writes go on. It is shorter than
/// the timeout of a call.
const MAX_HOLD: Duration = Duration::from_secs(5);
/// The time without Consul's catalog after which the copies of its nodes are marked. It is longer
/// than an election among Consul's servers.
const MAX_CUT: Duration = Duration::from_secs(30);
/// The time without a response after which Consul counts as stopped, once the move is finished.
const GONE_AFTER: Duration = Duration::from_secs(60);
/// The size at which a log entry with copies is full.
const BATCH_BYTES: usize = 512 << 10;
/// Nodes that are written to Consul at a time.
const CONCURRENT_NODES: usize = 4;

/// The duty of one leader.
pub(super) struct Duty<'a> {
    pub(super) mover: &'a Mover,
    pub(super) consensus: &'a Consensus,
    pub(super) store: &'a Store,
    pub(super) job: &'a Job,
    pub(super) acls: Option<&'a Acls>,
}

impl Duty<'_> {
    /// Runs until it is dropped.
    pub(super) async fn run(self) {
        *self.mover.progress.lock() = Progress::default();
        futures::future::join(self.advance(), Box::pin(self.follow_copies())).await;
    }

    async fn advance(&self) {
        let mut watch = self.store.watch(&[Topic::Configs]);
        loop {
            let record = self.store.state().moving().cloned();
            let is_over = |it: &Move| it.phase() == Phase::Finished && it.source.is_none();
            let Some(record) = record.filter(|it| !is_over(it)) else {
                watch.changed().await;
                continue;
            };

            let began = Instant::now();
            let result = Box::pin(self.step(&record)).await;
            let error = result.err().map(|status| status.message().to_owned());
            match &error {
                None => self.job.record_success(Instant::now()),
                Some(error) => self.job.record_failure(Instant::now(), error),
            }
            let error = error.unwrap_or_default();
            let before = std::mem::replace(&mut self.mover.progress.lock().error, error.clone());
            if before.is_empty() && !error.is_empty() {
                tracing::warn!(error, "a step of the move from Consul failed; retrying");
            }

            let pause = (began.elapsed() * 3).clamp(MIN_PAUSE, MAX_PAUSE);
            let _ = timeout(pause, watch.changed()).await;
        }
    }

    async fn step(&self, record: &Move) -> Result<(), Status> {
        let end = Change::End(End { from: record.phase });
        match record.phase() {
            Phase::None => Ok(()),
            Phase::Mirroring => self.mirror().await,
            Phase::Copying => {
                let Err(status) = self.finish(record.force).await else {
                    return Ok(());
                };
                let failure = status.message();
                tracing::warn!(failure, "cannot finish the move from Consul");
                // If a takeover is still on its way, it comes first and this is refused.
                match self.store.state().move_phase() {
                    from @ (Phase::Copying | Phase::Holding) => {
                        self.enter(from, Phase::Mirroring, false, failure).await
                    }
                    _ => Ok(()),
                }
            }
            // An attempt was interrupted. Writes go on while the next one is prepared.
            Phase::Holding => {
                self.enter(Phase::Holding, Phase::Copying, record.force, "")
                    .await
            }
            Phase::Finished => {
                let delays = async {
                    tokio::time::sleep(Duration::from_millis(MAX_LOCK_DELAY_MS)).await;
                    let command = self.store.state().end_move_delays();
                    self.consensus.propose(&command).await?;
                    Ok::<_, Status>(())
                };
                let watched = async {
                    self.watch_until_gone().await;
                    Ok(())
                };
                futures::future::try_join(delays, watched).await?;
                self.propose(end).await
            }
            Phase::Aborting => {
                let consul = self.mover.consul(&self.store.state())?;
                let there = consul.catalog().await?;
                let plan = mirror::plan(&[], &BTreeSet::new(), &there);
                if !plan.pushes.is_empty() {
                    // The next step sees whether they are gone.
                    return push(&*consul, plan.pushes).await;
                }
                self.propose(end).await?;
                *self.mover.progress.lock() = Progress::default();
                Ok(())
            }
        }
    }

    /// Reports the uses of Consul after the takeover, until it no longer responds.
    async fn watch_until_gone(&self) {
        let mut seen_at = Instant::now();
        while seen_at.elapsed() < GONE_AFTER {
            let began = Instant::now();
            match self.find_late_uses().await {
                Ok(()) => seen_at = Instant::now(),
                Err(status) if Reason::from_status(&status) == Reason::Unreachable => {}
                // A restore has removed the way to Consul.
                Err(_) if self.mover.consul(&self.store.state()).is_err() => break,
                Err(status) => {
                    seen_at = Instant::now();
                    let cause = status.message();
                    self.mover.progress.lock().late_uses = vec![format!(
                        "Consul still runs, but cannot be watched ({cause}); stop its servers"
                    )];
                }
            }
            tokio::time::sleep((began.elapsed() * 10).clamp(MAX_PAUSE, MAX_CUT)).await;
        }
        let mut progress = self.mover.progress.lock();
        (progress.baseline, progress.late_uses) = (None, Vec::new());
    }

    async fn find_late_uses(&self) -> Result<(), Status> {
        let consul = self.mover.consul(&self.store.state())?;
        let (entries, sessions, _) = keys_and_sessions(&*consul).await?;
        let members = consul.catalog().await?.members;

        let mut progress = self.mover.progress.lock();
        let baseline = progress
            .baseline
            .get_or_insert_with(|| Arc::new(Baseline::new(&entries, &sessions)));
        let uses = baseline.uses(&entries, &sessions, &members);
        if !uses.is_empty() && uses != progress.late_uses {
            tracing::error!(
                uses = uses.join(". "),
                "Consul was used after the move was finished"
            );
        }
        progress.late_uses = uses;
        Ok(())
    }

    async fn write(&self, command: command::Command) -> Result<(), Status> {
        let command = Command {
            call: None,
            command: Some(command),
        };
        match self.consensus.propose(&command).await?.error {
            error if error.is_empty() => Ok(()),
            error => Err(Reason::Refused.status(error)),
        }
    }

    async fn propose(&self, change: Change) -> Result<(), Status> {
        let change = Some(change);
        self.write(command::Command::Moving(moving::Change { change }))
            .await
    }

    async fn enter(
        &self,
        from: Phase,
        to: Phase,
        force: bool,
        failure: &str,
    ) -> Result<(), Status> {
        self.propose(Change::Transition(Transition {
            from: from.into(),
            to: to.into(),
            force,
            failure: failure.to_owned(),
        }))
        .await
    }

    /// Compares both catalogs once, and writes the differences.
    async fn mirror(&self) -> Result<(), Status> {
        let began = Instant::now();
        let read = async {
            let consul = self.mover.consul(&self.store.state())?;
            Ok::<_, Status>((consul.catalog().await?, consul))
        };
        let (there, consul) = match read.await {
            Ok(read) => read,
            Err(status) => {
                let since = *self.mover.progress.lock().cut_since.get_or_insert(began);
                if since.elapsed() >= MAX_CUT {
                    self.mark_outdated().await?;
                }
                return Err(status);
            }
        };
        let pushes = self.pull(&there).await?;
        // A deposed leader's catalog is outdated.
        let current = self.consensus.make_current(false).await;
        current.map_err(|_| Reason::NoLeader.status("this server no longer leads"))?;
        push(&*consul, pushes).await?;
        self.mover.progress.lock().mirrored_at = Some(began);
        Ok(())
    }

    /// Marks the copies of Consul's nodes. The next comparison removes the mark.
    async fn mark_outdated(&self) -> Result<(), Status> {
        let rows = self.store.state().inventory("").0;
        let copies = rows.iter().filter(|row| row.is_mirrored());
        let marked = copies.filter_map(|row| mirror::outdated(row.to_inventory()));
        for nodes in batches(marked.collect()) {
            tracing::warn!(
                nodes = nodes.len(),
                "cannot read Consul's catalog; marking the health of its nodes as outdated"
            );
            self.propose(Change::Mirror(Mirror {
                nodes,
                ..Mirror::default()
            }))
            .await?;
        }
        Ok(())
    }

    /// Copies Consul's nodes, and returns the writes that Consul needs.
    async fn pull(&self, there: &ConsulCatalog) -> Result<Vec<Vec<Push>>, Status> {
        {
            let mut progress = self.mover.progress.lock();
            progress.cut_since = None;
            progress.consul_members.clone_from(&there.members);
            progress.obstacles = mirror::obstacles(there, false);
        }
        let state = self.store.state();
        let rows = state.inventory("").0;
        let here: Vec<NodeInventory> = rows.iter().map(|row| row.to_inventory()).collect();
        let alive = self.mover.machines(&state).into_iter();
        let alive = alive.filter(|it| it.status == MemberStatus::Alive.as_str());
        let alive = alive.map(|it| it.name.to_lowercase()).collect();
        let Plan {
            copies,
            removed,
            adopted,
            pushes,
        } = mirror::plan(&here, &alive, there);

        let mirror = |nodes, removed| {
            self.propose(Change::Mirror(Mirror {
                nodes,
                removed,
                consul_index: there.index,
            }))
        };
        for nodes in batches(copies) {
            mirror(nodes, Vec::new()).await?;
        }
        if !removed.is_empty() || there.index > self.store.state().index() {
            mirror(Vec::new(), removed).await?;
        }
        for node in adopted {
            self.write(command::Command::Deregister(DeregisterRequest {
                node,
                check_id: MIRRORED_SERF_HEALTH.to_owned(),
                ..DeregisterRequest::default()
            }))
            .await?;
        }
        Ok(pushes)
    }

    /// Copies everything while writes go on, then holds them, copies what has changed, and takes
    /// over.
    async fn finish(&self, force: bool) -> Result<(), Status> {
        let consul = self.mover.consul(&self.store.state())?;
        consul.verify().await?;
        let meta = Meta::default();
        let (sessions, _) = consul.sessions(&meta, Sessions::All).await?;
        let there = consul.catalog().await?;
        check_obstacles(&there, &sessions, force)?;
        self.pull(&there).await?;
        // Locks still change hands, so this copy need not agree with the sessions.
        self.copy_keys(consul.list(&meta, "").await?.0).await?;

        let began = Instant::now();
        self.mover.progress.lock().holding_since = Some(began);
        let hold = async {
            let _gate = self.mover.gate.write().await;
            self.enter(Phase::Copying, Phase::Holding, force, "")
                .await?;
            let take_over = self.copy(&*consul, force).await?;
            self.propose(Change::TakeOver(take_over)).await
        };
        let result = timeout(MAX_HOLD, hold).await;
        let held = began.elapsed();
        {
            let mut progress = self.mover.progress.lock();
            progress.holding_since = None;
            progress.held = matches!(result, Ok(Ok(()))).then_some(held);
        }
        result.map_err(|_| {
            let seconds = MAX_HOLD.as_secs();
            Reason::Deadline.status(format!(
                "the last copy took more than {seconds} s, so writes were resumed; try again when \
                 the servers are less busy"
            ))
        })??;

        tracing::info!(?held, "took over the keys and sessions of Consul");
        Ok(())
    }

    /// Brings the copies of Consul's nodes and keys up to date, and returns the rest of its state.
    async fn copy(&self, consul: &dyn ConsulServers, force: bool) -> Result<TakeOver, Status> {
        let ((entries, mut sessions, index), there) =
            futures::future::try_join(keys_and_sessions(consul), consul.catalog()).await?;
        check_obstacles(&there, &sessions, force)?;
        self.pull(&there).await?;
        self.mover.progress.lock().baseline = Some(Arc::new(Baseline::new(&entries, &sessions)));
        sessions.iter_mut().for_each(unmirror_checks);
        Ok(TakeOver {
            sessions,
            locks: self.copy_keys(entries).await?,
            consul_index: index.max(there.index),
        })
    }

    /// Makes the copies equal to these entries, and returns the session of each locked key.
    async fn copy_keys(&self, entries: Vec<Entry>) -> Result<BTreeMap<String, String>, Status> {
        let state = self.store.state();
        let mut copies: BTreeMap<&str, &Entry> = state
            .user_entries()
            .map(|entry| (entry.key.as_str(), &**entry))
            .collect();
        let mut locks = BTreeMap::new();
        let mut changed = Vec::new();
        for mut entry in entries.into_iter().filter(|it| !is_own_key(&it.key)) {
            if !entry.session.is_empty() {
                locks.insert(entry.key.clone(), std::mem::take(&mut entry.session));
            }
            if copies.remove(entry.key.as_str()) != Some(&entry) {
                changed.push(entry);
            }
        }
        let removed: Vec<String> = copies.into_keys().map(str::to_owned).collect();

        for entries in batches(changed) {
            let removed = Vec::new();
            self.propose(Change::Keys(Keys { entries, removed }))
                .await?;
        }
        for removed in batches(removed) {
            let entries = Vec::new();
            self.propose(Change::Keys(Keys { entries, removed }))
                .await?;
        }
        Ok(locks)
    }
}

fn check_obstacles(there: &ConsulCatalog, sessions: &[Session], force: bool) -> Result<(), Status> {
    let mut obstacles = mirror::obstacles(there, force);
    obstacles.extend(mirror::sessions_on_servers(there, sessions));
    if obstacles.is_empty() {
        Ok(())
    } else {
        Err(Reason::Refused.status(obstacles.join(". ")))
    }
}

/// Reads all keys, then all sessions, and the higher of their indexes.
///
/// During a hold the only change is that sessions end. If one ends between the two reads, its keys
/// still name it and their state is outdated, so both are read again.
async fn keys_and_sessions(
    consul: &dyn ConsulServers,
) -> Result<(Vec<Entry>, Vec<Session>, u64), Status> {
    const ATTEMPTS: usize = 5;
    let meta = Meta {
        consistency: Consistency::Consistent,
        ..Meta::default()
    };
    let mut orphans = None;
    for _ in 0..ATTEMPTS {
        let (entries, of_keys) = consul.list(&meta, "").await?;
        let (sessions, of_sessions) = consul.sessions(&meta, Sessions::All).await?;
        let ids: BTreeSet<&str> = sessions.iter().map(|it| it.id.as_str()).collect();
        let is_orphan = |it: &&Entry| !it.session.is_empty() && !ids.contains(&*it.session);
        orphans = some_of(entries.iter().filter(is_orphan).map(|it| &*it.key));
        if orphans.is_none() {
            return Ok((entries, sessions, of_keys.index.max(of_sessions.index)));
        }
    }
    Err(Reason::Refused.status(format!(
        "sessions kept ending while the keys were read, at last those that held {}; try again",
        orphans.unwrap_or_default()
    )))
}

/// Writes to Consul. A node that Consul refuses does not keep the others from being written.
async fn push(consul: &dyn ConsulServers, nodes: Vec<Vec<Push>>) -> Result<(), Status> {
    let one = |pushes: Vec<Push>| async move {
        for push in &pushes {
            match push {
                Push::Register(request) => consul.register(request).await,
                Push::Deregister(request) => consul.deregister(request).await,
                Push::Remove(node) => consul.remove_node(node).await,
                Push::Prune(member) => consul.prune(member).await,
            }
            .map_err(|status| {
                let (node, cause) = (push.node(), status.message());
                Reason::Refused.status(format!("cannot write the node {node} to Consul: {cause}"))
            })?;
        }
        Ok(())
    };
    let results = futures::stream::iter(nodes).map(one);
    let results: Vec<_> = results.buffer_unordered(CONCURRENT_NODES).collect().await;
    results.into_iter().collect()
}

/// Divides items among log entries.
fn batches<T: Message>(items: Vec<T>) -> Vec<Vec<T>> {
    let mut batches: Vec<Vec<T>> = Vec::new();
    let mut bytes = 0;
    for item in items {
        let size = item.encoded_len();
        match batches.last_mut() {
            Some(batch) if bytes + size <= BATCH_BYTES => {
                bytes += size;
                batch.push(item);
            }
            _ => {
                bytes = size;
                batches.push(vec![item]);
            }
        }
    }
    batches
}
