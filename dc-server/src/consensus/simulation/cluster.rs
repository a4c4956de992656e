//! The simulated servers, and the faults injected into them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use causeway_proto::channel::Channel;
use causeway_proto::member::MemberStatus;
use causeway_proto::raft::raft_server::RaftServer;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::disk::{self, Disk};
use super::faults::{Fault, Target, What};
use super::history::History;
use super::lan::{Lan, Listener};
use super::membership::{self, Gossip};
use super::runtime::{self, Process, between};
use super::steps::Recorder;
use super::{FOUNDERS, SLOTS};
use crate::consensus::log::Options;
use crate::consensus::machine::Machine;
use crate::consensus::network::{Addresses, Channels};
use crate::consensus::node::{Consensus, Leadership, Parts, Settings};
use crate::store::Store;

/// A running server.
#[derive(Clone)]
pub(super) struct Member {
    pub(super) process: Arc<Process>,
    pub(super) consensus: Arc<Consensus>,
    pub(super) store: Arc<Store>,
    pub(super) log: disk::Log,
    /// Number of acknowledged writes that were already looked up in its store.
    pub(super) looked: Arc<Mutex<usize>>,
}

/// A place for a server. Its address stays when the server is replaced.
struct Slot {
    /// Raft ID of the server, which is lost with its disk.
    id: u64,
    disk: Arc<Disk>,
    /// Speed of its clock.
    speed: f64,
    /// Number of starts. Each has its own directory, which no task of an earlier start writes to.
    starts: u32,
    /// Whether it has a server, which may be down.
    taken: bool,
    backup: Option<Backup>,
}

/// An earlier state of a server's disk.
struct Backup {
    disk: Disk,
    snapshots: tempfile::TempDir,
    configured_at: Option<crate::consensus::types::LogId>,
}

/// Entries between a server's snapshots, and entries kept after one.
struct Snapshots {
    every: u64,
    behind: u64,
}

pub(super) struct Cluster {
    lan: Arc<Lan>,
    gossip: Gossip,
    slots: Vec<Slot>,
    members: Vec<Option<Member>>,
    snapshots: Snapshots,
    /// Raft ID of the next server.
    next: u64,
    dir: PathBuf,
    began: Instant,
    recorder: Option<Recorder>,
    pub(super) history: History,
    /// The `raft_multiplier` for the next start of each server.
    pub(super) multipliers: [u32; SLOTS],
}

impl Cluster {
    /// Founds a cluster; its snapshots are below this directory.
    pub(super) async fn found(dir: &Path, recorder: Option<&Recorder>) -> Self {
        // Drift in parts per million, of a synchronised clock or of a broken one.
        let drift = if between(0, 4) == 0 { 40_000 } else { 500 };
        let slot = |i: usize| Slot {
            id: i as u64 + 1,
            disk: Arc::default(),
            speed: 1.0 + (between(0, 2 * drift) as f64 - drift as f64) / 1e6,
            starts: 0,
            taken: false,
            backup: None,
        };

        let mut cluster = Self {
            lan: Arc::default(),
            gossip: Gossip::default(),
            slots: (0..SLOTS).map(slot).collect(),
            members: vec![None; SLOTS],
            snapshots: Snapshots {
                every: between(20, 300),
                behind: between(0, 100),
            },
            multipliers: [1; SLOTS],
            next: SLOTS as u64 + 1,
            dir: dir.to_owned(),
            began: Instant::now(),
            recorder: recorder.cloned(),
            history: History::new(drift == 500),
        };

        for i in 0..FOUNDERS {
            cluster.slots[i].taken = true;
            cluster.start(i).await;
        }

        let voters = (0..FOUNDERS)
            .map(|i| (cluster.slots[i].id, membership::peer(i)))
            .collect();
        if let Some(first) = cluster.members[0].clone() {
            first
                .process
                .spawn(async move { first.consensus.initialize(voters).await })
                .await
                .unwrap()
                .unwrap();
        }
        cluster
    }

    /// Sets the longest duration of a sync.
    pub(super) fn slow_disk(&self, i: usize, ms: u64) {
        self.slots[i].disk.slowest_ms.store(ms, Ordering::Relaxed);
    }

    /// Directory of a server since its last start.
    fn home(&self, i: usize) -> PathBuf {
        self.dir.join(format!("{i}-{}", self.slots[i].starts))
    }

    /// Starts a server from its disk.
    async fn start(&mut self, i: usize) {
        if !self.slots[i].taken || self.members[i].is_some() {
            return;
        }
        let dir = self.home(i);
        let slot = &self.slots[i];
        let process = Process::new(slot.speed);
        let log = disk::Log::open(Arc::clone(&slot.disk), &process);
        let store = Arc::new(Store::new());
        let machine = Machine::open(
            &dir.join("snapshots"),
            log.purged(),
            Arc::clone(&store),
            Arc::new(|_| {}),
            Duration::ZERO,
        );
        let machine = match machine {
            Ok(machine) if log.has_committed(machine.applied()) => machine,
            Ok(_) => {
                return self
                    .history
                    .violate(format!("server {i} has lost what was committed"));
            }
            Err(error) => {
                return self
                    .history
                    .violate(format!("server {i} does not start: {error}"));
            }
        };
        let settings = Settings {
            uuid: String::new(),
            dir,
            multiplier: self.multipliers[i],
            snapshot_threshold: self.snapshots.every,
            snapshot_interval: Duration::ZERO,
            trailing_logs: self.snapshots.behind,
            log: Options::default(),
        };

        let lan = Arc::clone(&self.lan);
        let own = Arc::clone(&process);
        let channels: Channels = Arc::new(move |to| lan.channel(i, &own, to));
        let parts = Parts {
            id: slot.id,
            log: log.clone(),
            machine,
            store: Arc::clone(&store),
            files: None,
            suspended_ms: runtime::suspended_ms,
        };

        let started = process.spawn(Consensus::start(
            settings,
            parts,
            channels,
            Addresses::default(),
        ));
        let consensus = Arc::new(started.await.unwrap().unwrap());
        let settling = Arc::clone(&consensus);
        process.spawn(async move { settling.settle().await });
        process.spawn(membership::keep(
            Arc::clone(&consensus),
            self.gossip.clone(),
        ));
        let mut channel = Channel::new(RaftServer::new(consensus.service()));
        if let Some(recorder) = &self.recorder {
            channel = recorder.channel(&log, &consensus, channel);
        }

        self.lan.listen(
            i,
            Some(Listener {
                process: Arc::clone(&process),
                channel,
            }),
        );
        self.gossip.tell(slot.id, i, MemberStatus::Alive);
        self.members[i] = Some(Member {
            process,
            consensus,
            store,
            log,
            looked: Arc::default(),
        });
        self.history.set_members(self.members.clone());
    }

    /// Kills a server: its disk keeps what was synced.
    pub(super) fn kill(&mut self, i: usize) {
        let Some(member) = self.members[i].take() else {
            return;
        };
        self.lan.listen(i, None);
        member.process.kill();
        self.slots[i].disk.crash();
        self.gossip.tell(self.slots[i].id, i, MemberStatus::Failed);
        self.history.set_members(self.members.clone());
        let before = self.home(i).join("snapshots");
        self.slots[i].starts += 1;
        let after = self.home(i).join("snapshots");
        link_snapshots(&before, &after);
    }

    /// Copies a server's disk, as a snapshot of its virtual machine does.
    fn back_up(&mut self, i: usize) -> Option<Backup> {
        let configured_at = *self.members[i].as_ref()?.consensus.membership().log_id();
        let snapshots = tempfile::tempdir_in(&self.dir).unwrap();
        link_snapshots(&self.home(i).join("snapshots"), snapshots.path());
        Some(Backup {
            disk: self.slots[i].disk.copy(),
            snapshots,
            configured_at,
        })
    }

    /// Restarts a server with the copy of its disk, if it has one.
    pub(super) async fn roll_back(&mut self, i: usize) {
        self.kill(i);
        if let Some(backup) = self.slots[i].backup.take() {
            self.slots[i].disk = Arc::new(backup.disk);
            self.slots[i].starts += 1;
            link_snapshots(backup.snapshots.path(), &self.home(i).join("snapshots"));
        }
        self.start(i).await;
    }

    /// Kills a server, and tells whether it is the only one that a rollback takes anything from. No
    /// protocol survives the loss of the only copy that a majority can reach.
    async fn is_safe_to_roll_back(&mut self, i: usize) -> bool {
        let (Some(all), Some(member)) = (self.all(), self.members[i].clone()) else {
            return false;
        };
        let term = member.consensus.term();
        let last = member.consensus.last_index_of(self.slots[i].id);
        self.kill(i);
        tokio::time::sleep(Duration::from_secs(2)).await;
        let backup = self.slots[i].backup.as_ref();
        all.iter().filter(|(j, _)| *j != i).all(|(_, other)| {
            let is_same_cluster =
                backup.is_some_and(|it| it.configured_at == *other.consensus.membership().log_id());
            is_same_cluster
                && other.consensus.term() >= term
                && Some(other.store.state().index()) > last
        })
    }

    /// Destroys a server and its disk; its successor is a new server.
    fn lose(&mut self, i: usize) {
        self.kill(i);
        let slot = &mut self.slots[i];
        (slot.id, slot.disk, slot.starts) = (self.next, Arc::default(), slot.starts + 1);
        slot.backup = None;
        self.next += 1;
    }

    /// All servers that should run; `None` if one of them is down.
    fn all(&self) -> Option<Vec<(usize, Member)>> {
        let taken = (0..SLOTS).filter(|i| self.slots[*i].taken);
        taken.map(|i| Some((i, self.members[i].clone()?))).collect()
    }

    /// Explains how the voters differ from the servers that should run.
    fn outsider(&self, all: &[(usize, Member)]) -> Option<String> {
        let servers: BTreeSet<u64> = all.iter().map(|(i, _)| self.slots[*i].id).collect();
        all.iter().find_map(|(i, member)| {
            let membership = member.consensus.membership();
            let voters = membership.membership().get_joint_config();
            (*voters != [servers.clone()])
                .then(|| format!("to server {i} {voters:?} vote, and there are {servers:?}"))
        })
    }

    /// Explains why the cluster has not recovered yet.
    pub(super) fn disagreement(&self) -> Option<String> {
        let Some(all) = self.all() else {
            return Some("a server is down".to_owned());
        };
        self.outsider(&all)
            .or_else(|| self.history.disagreement(&all))
    }

    /// The slot of the server to which a fault applies now.
    pub(super) fn find(&self, target: Target) -> usize {
        let leads = |i: &usize| {
            let member = self.members[*i].as_ref();
            member
                .is_some_and(|member| matches!(member.consensus.leadership(), Leadership::Here(_)))
        };
        match target {
            Target::Leader => (0..SLOTS).find(leads).unwrap_or_default(),
            Target::Server(i) => i,
        }
    }

    pub(super) async fn begin(&mut self, i: usize, what: What) {
        let from = move |j| (j, i);
        let to = move |j| (i, j);
        let others = (0..SLOTS).filter(move |j| *j != i);
        let member = self.members[i].clone();

        match what {
            What::Deaf => self.lan.cut(others.map(from)),
            What::Mute => self.lan.cut(others.map(to)),
            What::CutOff => self.lan.cut(others.flat_map(|j| [from(j), to(j)])),
            What::Unheard(by) => self.lan.cut([to((i + by) % SLOTS)]),
            What::Unwritten => self.history.set_written(i, false),
            What::Killed => self.kill(i),
            // The model of Raft that the recorder compares with has no such fault.
            What::RolledBack => {
                self.slots[i].backup = self.back_up(i).filter(|_| self.recorder.is_none())
            }
            What::SlowDisk => self.slow_disk(i, 400),
            What::Paused => member.iter().for_each(|member| member.process.pause()),
            What::Suspended => member.iter().for_each(|member| member.process.suspend()),
            What::HandsOver => {
                if let Some(Member {
                    process, consensus, ..
                }) = member
                {
                    process.spawn(async move {
                        consensus
                            .transfer_leadership(None, Duration::from_secs(1))
                            .await
                    });
                }
            }
            // A disk may be lost only while another voter is sure to have every acknowledged write.
            What::Replaced => {
                if self.all().is_some_and(|all| self.outsider(&all).is_none()) {
                    self.lose(i);
                }
            }
            What::Leaves => {
                if let Some(Member {
                    process, consensus, ..
                }) = member
                {
                    self.gossip.tell(self.slots[i].id, i, MemberStatus::Left);
                    process.spawn(async move { consensus.step_down(Duration::from_secs(1)).await });
                }
            }
            What::Joins => {
                self.slots[i].taken = true;
                self.start(i).await;
            }
        }
    }

    pub(super) async fn end(&mut self, i: usize, what: What) {
        let from = move |j| (j, i);
        let to = move |j| (i, j);
        let others = (0..SLOTS).filter(move |j| *j != i);
        match what {
            What::Deaf => self.lan.heal(others.map(from)),
            What::Mute => self.lan.heal(others.map(to)),
            What::CutOff => self.lan.heal(others.flat_map(|j| [from(j), to(j)])),
            What::Unheard(by) => self.lan.heal([to((i + by) % SLOTS)]),
            What::Unwritten => self.history.set_written(i, true),
            What::Killed | What::Replaced => self.start(i).await,
            What::SlowDisk => self.slow_disk(i, 3),
            What::Paused | What::Suspended => self.members[i]
                .iter()
                .for_each(|member| member.process.resume()),
            What::Leaves => {
                self.kill(i);
                self.start(i).await;
            }
            What::RolledBack => {
                if !self.is_safe_to_roll_back(i).await {
                    self.slots[i].backup = None;
                }
                self.roll_back(i).await;
            }
            What::HandsOver | What::Joins => {}
        }
    }

    /// Injects the faults, each for its duration.
    pub(super) async fn suffer(&mut self, faults: &[Fault]) {
        let mut ends: BTreeMap<(Instant, usize), (usize, What)> = BTreeMap::new();
        for (n, fault) in faults.iter().enumerate() {
            let at = self.began + fault.at;
            self.end_until(&mut ends, at).await;
            tokio::time::sleep_until(at).await;
            if self.history.violation().is_some() {
                break;
            }
            let i = self.find(fault.target);
            self.history.note(format_args!(
                "server {i}: {:?} for {} ms",
                fault.what,
                fault.lasts.as_millis()
            ));
            self.begin(i, fault.what).await;
            ends.insert((at + fault.lasts, n), (i, fault.what));
        }
        let last = ends.last_key_value().map_or(self.began, |((at, _), _)| *at);
        self.end_until(&mut ends, last).await;
    }

    async fn end_until(
        &mut self,
        ends: &mut BTreeMap<(Instant, usize), (usize, What)>,
        until: Instant,
    ) {
        while let Some(((at, n), (i, what))) = ends.pop_first() {
            if at > until {
                ends.insert((at, n), (i, what));
                return;
            }
            tokio::time::sleep_until(at).await;
            self.history
                .note(format_args!("server {i}: no longer {what:?}"));
            self.end(i, what).await;
        }
    }
}

fn link_snapshots(before: &Path, after: &Path) {
    std::fs::create_dir_all(after).unwrap();
    for snapshot in std::fs::read_dir(before)
        .unwrap()
        .map(|entry| entry.unwrap().path())
    {
        if snapshot
            .extension()
            .is_some_and(|extension| extension == "snap")
        {
            // One that is being deleted is not the newest.
            let _ = std::fs::hard_link(&snapshot, after.join(snapshot.file_name().unwrap()));
        }
    }
}
