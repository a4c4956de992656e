//! Monitors the servers' health, and removes servers or transfers leadership for operators.
#![allow(
    clippy::disallowed_methods,
    reason = "this file reads the clocks and asks other servers"
)]

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::{Duration, Instant, SystemTime};

use causeway_proto::jobs::{self, Job};
use causeway_proto::member::{Members, tag};
use causeway_proto::operator::{Autopilot, HealthReply, RemovePeerRequest};
use causeway_proto::rejection::{NO_LEADER, Reason};
use causeway_proto::status::StatsRequest;
use causeway_proto::status::status_client::StatusClient;
use causeway_util::clock::{millis, since_epoch};
use openraft::ChangeMembers;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::ChangeMembershipError::InProgress;
use openraft::errors::{ClientWriteError, RaftError};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::{HealthHistory, LeaderState, ObservedServer, Report, stabilization};
use crate::consensus::{Consensus, Leadership, Standing};
use crate::leader::peers::admission::Outsider;
use crate::leader::peers::{self, Candidate};

/// Interval at which the servers are polled.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for a server's answer; a server that misses it is unhealthy.
const POLL_TIMEOUT: Duration = Duration::from_millis(800);
/// Time for which a live server that an operator removed is not added again, as in Consul.
const REJOIN_DELAY: Duration = Duration::from_secs(60);
/// Timeout for changes of the membership or of the leader.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);
/// Retry interval while another membership change is in progress.
const CHANGE_RETRY_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Default)]
struct PilotState {
    history: HealthHistory,
    shown: HealthReply,
    /// When this server became the leader.
    leads: Option<Instant>,
    removed: HashMap<u64, Instant>,
}

impl PilotState {
    /// Resets the state for a new leader. Removed servers stay removed: an operator may have been
    /// served between the election and this call.
    fn begin(&mut self, now: Instant) {
        let removed = std::mem::take(&mut self.removed);
        *self = Self {
            leads: Some(now),
            removed,
            ..Self::default()
        };
    }
}

/// Consul's autopilot metrics, for one term as the leader.
struct HealthGauges {
    healthy: metrics::Gauge,
    failure_tolerance: metrics::Gauge,
}

impl HealthGauges {
    fn new() -> Self {
        let gauges = Self {
            healthy: metrics::gauge!("consul_autopilot_healthy"),
            failure_tolerance: metrics::gauge!("consul_autopilot_failure_tolerance"),
        };
        gauges.set_unknown();
        gauges
    }

    fn set(&self, health: &HealthReply) {
        self.healthy.set(if health.healthy { 1.0 } else { 0.0 });
        self.failure_tolerance
            .set(f64::from(health.failure_tolerance));
    }

    fn set_unknown(&self) {
        self.healthy.set(f64::NAN);
        self.failure_tolerance.set(f64::NAN);
    }
}

/// A former leader does not know the values, and its last ones would mislead an alert.
impl Drop for HealthGauges {
    fn drop(&mut self) {
        self.set_unknown();
    }
}

/// The leader's view of the servers' health, shared by its duties and the services.
pub struct Pilot {
    consensus: Arc<Consensus>,
    members: watch::Receiver<Members>,
    datacenter: String,
    state: Mutex<PilotState>,
    /// Held while an operator's removal is in progress.
    removal: tokio::sync::Mutex<()>,
    job: Job,
    /// The living servers that the leader has not added, each with the reason.
    pub(crate) outsiders: Mutex<Vec<Outsider>>,
    /// The reason why this server has no cluster yet, unless it has found one to join.
    pub(crate) awaited: Mutex<Option<peers::bootstrap::Awaited>>,
    /// See [`admission::replaced`](peers::admission::replaced).
    pub(crate) replaced: watch::Sender<Vec<String>>,
    pub(crate) most_voters: AtomicUsize,
}

impl Pilot {
    /// Monitors the servers of this datacenter.
    pub fn new(
        consensus: Arc<Consensus>,
        members: watch::Receiver<Members>,
        datacenter: String,
    ) -> Self {
        let job = jobs::job("autopilot", "looks how the servers are (the leader)", 0);
        Self {
            consensus,
            members,
            datacenter,
            state: Mutex::default(),
            removal: Default::default(),
            job,
            outsiders: Mutex::default(),
            awaited: Mutex::default(),
            replaced: watch::Sender::default(),
            most_voters: AtomicUsize::new(0),
        }
    }

    fn state(&self) -> MutexGuard<'_, PilotState> {
        self.state.lock()
    }

    fn servers(&self) -> Vec<Candidate> {
        peers::servers(&self.members.borrow(), &self.datacenter)
    }

    /// Polls the servers for as long as this one leads. `rules`: returns the current configuration.
    pub async fn watch(&self, rules: impl Fn() -> Autopilot) {
        self.state().begin(Instant::now());
        let _turn = self.job.begin();
        let gauges = HealthGauges::new();
        let mut beat = tokio::time::interval(POLL_INTERVAL);
        beat.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);

        loop {
            beat.tick().await;
            let seen = self.poll().await;
            self.job.record_success(Instant::now());
            let (term, last) = {
                let metrics = self.consensus.metrics();
                let metrics = metrics.borrow_watched();
                (metrics.current_term, metrics.last_log_index.unwrap_or(0))
            };
            let unix = since_epoch(SystemTime::now());
            let leader = LeaderState {
                id: self.consensus.id(),
                term,
                // The other servers cannot have reported entries written since they were asked.
                last: seen
                    .iter()
                    .find(|s| s.id == self.consensus.id())
                    .and_then(|s| s.report)
                    .map_or(last, |r| r.last),
                lease: self.consensus.lease(),
                unix_ms: millis(unix),
            };
            let mut state = self.state();
            state.shown = state
                .history
                .record_health(Instant::now(), leader, &rules(), &seen);
            gauges.set(&state.shown);
        }
    }

    /// Polls every server of the Raft configuration.
    async fn poll(&self) -> Vec<ObservedServer> {
        let membership = self.consensus.membership();
        let voters: BTreeSet<u64> = membership.voter_ids().collect();
        let gossip: HashMap<u64, Candidate> =
            self.servers().into_iter().map(|s| (s.id, s)).collect();
        // The tag is `1.8.7:revision`, as in Consul.
        let version = |build: &str| build.split(':').next().unwrap_or_default().to_owned();
        let versions: HashMap<String, String> = self
            .members
            .borrow()
            .iter()
            .map(|m| (m.name.clone(), version(m.tag(tag::BUILD))))
            .collect();

        // Read before the servers are asked, so that an up-to-date one has at least this entry.
        let own = {
            let is_current = self.consensus.standing() == Standing::Current;
            let metrics = self.consensus.metrics();
            let metrics = metrics.borrow_watched();
            Report {
                last_contact: Duration::ZERO,
                is_current,
                term: metrics.current_term,
                last: metrics.last_log_index.unwrap_or(0),
            }
        };

        let all = membership.nodes().map(|(id, peer)| {
            let (id, peer, status) = (*id, peer.clone(), gossip.get(id).map(|s| s.status));
            let voter = voters.contains(&id);
            let version = versions.get(&peer.node).cloned().unwrap_or_default();
            let feature_level = gossip.get(&id).map_or(0, |server| server.feature_level);
            async move {
                let report = if id == self.consensus.id() {
                    Some(own)
                } else {
                    timeout(POLL_TIMEOUT, self.fetch_report(id, &peer))
                        .await
                        .ok()
                        .flatten()
                };
                ObservedServer {
                    id,
                    peer,
                    status,
                    version,
                    feature_level,
                    voter,
                    report,
                }
            }
        });
        futures::future::join_all(all).await
    }

    async fn fetch_report(&self, id: u64, peer: &crate::consensus::types::Peer) -> Option<Report> {
        let channel = self.consensus.network().channel(id, Some(peer))?;
        let reply = StatusClient::new(channel)
            .stats(StatsRequest {})
            .await
            .ok()?
            .into_inner();
        let number = |name: &str| reply.raft.get(name)?.parse().ok();
        Some(Report {
            is_current: !reply.is_behind,
            last_contact: Duration::from_micros(reply.last_contact_us),
            term: number("term")?,
            last: number("last_log_index")?,
        })
    }

    /// The result of the last poll.
    pub fn health(&self) -> HealthReply {
        self.state().shown.clone()
    }

    /// Servers healthy for long enough to vote, and those that an operator removed recently.
    pub fn eligibility(&self, rules: &Autopilot) -> (BTreeSet<u64>, BTreeSet<u64>) {
        let now = Instant::now();
        let mut state = self.state();
        state
            .removed
            .retain(|_, at| now.saturating_duration_since(*at) < REJOIN_DELAY);
        let led_for = state
            .leads
            .map_or(Duration::ZERO, |at| now.saturating_duration_since(at));
        (
            state.history.stable(now, stabilization(rules, led_for)),
            state.removed.keys().copied().collect(),
        )
    }

    /// Removes a server from the Raft configuration. A leader that is to be removed transfers
    /// leadership first; its successor removes it.
    pub async fn remove(&self, request: &RemovePeerRequest) -> Result<(), Status> {
        let (what, requested) = if request.id.is_empty() {
            ("address", &request.address)
        } else {
            ("id", &request.id)
        };
        // One at a time: whether a live majority remains depends on earlier removals.
        let _turn = self.removal.lock().await;
        let membership = self.consensus.membership();
        let found = membership
            .nodes()
            .find(|(_, peer)| {
                if what == "id" {
                    peer.uuid == *requested
                } else {
                    peer.address == *requested
                }
            })
            .map(|(id, peer)| (*id, peer.clone()));
        let Some((id, peer)) = found else {
            return Err(Reason::Refused.status(format!(
                "{what} {requested:?} was not found in the Raft configuration"
            )));
        };

        // The target configuration, if a change is in progress.
        let mut left: BTreeSet<u64> = membership
            .get_joint_config()
            .last()
            .cloned()
            .unwrap_or_default();
        let votes = left.remove(&id);
        let gossip = self.servers();
        let lives = |id: &u64| {
            *id == self.consensus.id()
                || gossip
                    .iter()
                    .any(|s| s.id == *id && s.status == causeway_proto::member::MemberStatus::Alive)
        };
        if votes && left.iter().filter(|id| lives(id)).count() * 2 <= left.len() {
            return Err(Reason::Refused.status(format!(
                "{what} {requested:?} cannot be removed: of the servers that remain, no majority is alive"
            )));
        }

        if id == self.consensus.id() {
            self.consensus
                .transfer_leadership(None, CHANGE_TIMEOUT)
                .await
                .map_err(|error| Reason::Refused.status(error.to_string()))?;
            return Err(Reason::NoLeader.status(NO_LEADER));
        }

        tracing::info!(
            server = peer.node,
            id = peer.uuid,
            "an operator removed a server from the Raft configuration"
        );
        // Set before the change, so that the leader's duties do not add the server again.
        self.state().removed.insert(id, Instant::now());
        let one = BTreeSet::from([id]);
        let change = if votes {
            ChangeMembers::RemoveVoters(one)
        } else {
            ChangeMembers::RemoveNodes(one)
        };
        let changed = async {
            loop {
                match self
                    .consensus
                    .raft()
                    .change_membership(change.clone(), false)
                    .await
                {
                    // Raft makes one change at a time, and the previous one is not yet committed:
                    // retry.
                    Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(
                        InProgress(_),
                    ))) => {
                        sleep(CHANGE_RETRY_INTERVAL).await;
                    }
                    done => return done,
                }
            }
        };

        match timeout(CHANGE_TIMEOUT, changed).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(error)) => Err(Reason::Refused.status(error.to_string())),
            Err(_) => Err(Reason::OutcomeUnknown
                .status("the change was not confirmed in time; look at the list of peers")),
        }
    }

    /// Transfers leadership to the server with this UUID or, if that is empty, to the most
    /// up-to-date one.
    pub async fn transfer(&self, uuid: &str) -> Result<(), Status> {
        if !matches!(self.consensus.leadership(), Leadership::Here(_)) {
            return Err(Reason::NoLeader.status(NO_LEADER));
        }
        let membership = self.consensus.membership();
        let successor = match uuid {
            "" => None,
            _ => {
                let found = membership
                    .nodes()
                    .find(|(_, peer)| peer.uuid == uuid)
                    .map(|(id, _)| *id);
                let unknown = || {
                    Reason::Refused.status(format!("could not find address for server id {uuid}"))
                };
                Some(found.ok_or_else(unknown)?)
            }
        };
        self.consensus
            .transfer_leadership(successor, CHANGE_TIMEOUT)
            .await
            .map_err(|error| Reason::Refused.status(error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_was_taken_out_before_the_duties_began_stays_out() {
        let now = Instant::now();
        let mut state = PilotState::default();
        state.removed.insert(7, now);
        state.begin(now);
        assert_eq!(
            (
                state.leads,
                state.removed.keys().copied().collect::<Vec<_>>()
            ),
            (Some(now), vec![7])
        );
    }
}
