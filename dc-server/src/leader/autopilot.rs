//! Autopilot, as in Consul: judges the servers' health, which decides who votes and who is removed.
//! Pure; [`monitor`] polls them.

pub mod monitor;

use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

use causeway_proto::member::MemberStatus;
use causeway_proto::operator::{Autopilot, HealthReply, ServerHealth};

use crate::consensus::types::Peer;

/// A server's own report.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Report {
    /// Time since it heard from its leader.
    pub last_contact: Duration,
    /// Whether its [standing](crate::consensus::Standing) is current.
    pub is_current: bool,
    /// Its Raft term.
    pub term: u64,
    /// Index of its last log entry.
    pub last: u64,
}

/// A server of the Raft configuration, as the leader sees it.
#[derive(Debug, Clone)]
pub struct ObservedServer {
    /// Raft ID.
    pub id: u64,
    /// Name, UUID, address.
    pub peer: Peer,
    /// Gossip status; `None`: not a member.
    pub status: Option<MemberStatus>,
    /// Version of the executable.
    pub version: String,
    /// The highest feature level that it supports.
    pub feature_level: u32,
    /// Whether it is a voter.
    pub voter: bool,
    /// Its report; `None`: it did not answer.
    pub report: Option<Report>,
}

/// The leader's own state, with which the servers are compared.
#[derive(Debug, Clone, Copy)]
pub struct LeaderState {
    /// Raft ID.
    pub id: u64,
    /// Its term.
    pub term: u64,
    /// Index of its last log entry.
    pub last: u64,
    /// Length of its lease. An idle follower hears nothing between heartbeats, so shorter silences
    /// never count as unhealthy.
    pub lease: Duration,
    /// Unix time, milliseconds.
    pub unix_ms: u64,
}

/// Since when each server has been healthy or unhealthy.
#[derive(Debug, Default)]
pub struct HealthHistory {
    since: HashMap<u64, (bool, Instant, u64)>,
}

impl HealthHistory {
    /// Records the health of the servers, and reports it for operators.
    pub fn record_health(
        &mut self,
        now: Instant,
        leader: LeaderState,
        rules: &Autopilot,
        seen: &[ObservedServer],
    ) -> HealthReply {
        self.since.retain(|id, _| seen.iter().any(|s| s.id == *id));
        let threshold = Duration::from_nanos(rules.last_contact_threshold_ns).max(leader.lease);
        let servers: Vec<_> = seen
            .iter()
            .map(|s| {
                let healthy = s.status == Some(MemberStatus::Alive)
                    && s.report.is_some_and(|r| {
                        r.is_current
                            && r.last_contact <= threshold
                            && r.term == leader.term
                            && r.last.saturating_add(rules.max_trailing_logs) >= leader.last
                    });
                let since = self
                    .since
                    .entry(s.id)
                    .or_insert((healthy, now, leader.unix_ms));
                if since.0 != healthy {
                    *since = (healthy, now, leader.unix_ms);
                }
                ServerHealth {
                    id: s.peer.uuid.clone(),
                    name: s.peer.node.clone(),
                    address: s.peer.address.clone(),
                    serf_status: s.status.map_or("none", MemberStatus::as_str).to_owned(),
                    version: s.version.clone(),
                    leader: s.id == leader.id,
                    voter: s.voter,
                    healthy,
                    answered: s.report.is_some(),
                    last_contact_ns: s.report.map_or(0, |r| {
                        u64::try_from(r.last_contact.as_nanos()).unwrap_or(u64::MAX)
                    }),
                    last_term: s.report.map_or(0, |r| r.term),
                    last_index: s.report.map_or(0, |r| r.last),
                    stable_since_ms: since.2,
                    feature_level: s.feature_level,
                }
            })
            .collect();

        let voters = servers.iter().filter(|s| s.voter).count();
        let well = servers.iter().filter(|s| s.voter && s.healthy).count();
        HealthReply {
            healthy: servers.iter().all(|s| s.healthy),
            failure_tolerance: u32::try_from(well.saturating_sub(voters / 2 + 1))
                .unwrap_or(u32::MAX),
            servers,
            ..HealthReply::default()
        }
    }

    /// Servers that have been healthy for at least `time`.
    pub fn stable(&self, now: Instant, time: Duration) -> BTreeSet<u64> {
        let long = |since: &Instant| now.saturating_duration_since(*since) >= time;
        self.since
            .iter()
            .filter(|(_, (healthy, since, _))| *healthy && long(since))
            .map(|(id, _)| *id)
            .collect()
    }
}

/// How long a server must be healthy before it may vote. A leader that has led for a shorter time
/// cannot know, and does not wait: so a new cluster does not start with learners.
pub fn stabilization(rules: &Autopilot, led_for: Duration) -> Duration {
    let time = Duration::from_nanos(rules.server_stabilization_time_ns);
    if led_for < time.saturating_add(time / 10) {
        Duration::ZERO
    } else {
        time
    }
}

#[cfg(test)]
#[allow(
    clippy::disallowed_methods,
    reason = "a test needs some instant to count from"
)]
mod tests {
    use super::*;
    use crate::store::autopilot::defaults;

    fn leader() -> LeaderState {
        LeaderState {
            id: 1,
            term: 3,
            last: 1000,
            lease: Duration::from_millis(400),
            unix_ms: 7000,
        }
    }

    fn seen(id: u64) -> ObservedServer {
        ObservedServer {
            id,
            peer: Peer {
                node: format!("s{id}"),
                uuid: format!("u{id}"),
                address: format!("10.0.0.{id}:8300"),
            },
            status: Some(MemberStatus::Alive),
            version: "1.0.0".into(),
            feature_level: 2,
            voter: true,
            report: Some(Report {
                is_current: true,
                last_contact: Duration::from_millis(90),
                term: 3,
                last: 1000,
            }),
        }
    }

    fn report(change: impl Fn(&mut Report)) -> ObservedServer {
        let mut third = seen(3);
        change(third.report.as_mut().unwrap());
        third
    }

    #[test]
    fn who_is_healthy() {
        let healthy = |third: ObservedServer| {
            let reply = HealthHistory::default().record_health(
                Instant::now(),
                leader(),
                &defaults(),
                &[seen(1), seen(2), third],
            );
            assert_eq!(reply.healthy, reply.servers[2].healthy);
            (reply.healthy, reply.failure_tolerance)
        };
        assert_eq!(healthy(seen(3)), (true, 1));
        assert_eq!(healthy(report(|r| r.last = 750)), (true, 1));
        assert_eq!(healthy(report(|r| r.last = 749)), (false, 0));
        assert_eq!(healthy(report(|r| r.term = 2)), (false, 0));
        assert_eq!(healthy(report(|r| r.is_current = false)), (false, 0));
        assert_eq!(
            healthy(report(|r| r.last_contact = Duration::from_millis(400))),
            (true, 1)
        );
        assert_eq!(
            healthy(report(|r| r.last_contact = Duration::from_millis(401))),
            (false, 0)
        );
        assert_eq!(
            healthy(ObservedServer {
                report: None,
                ..seen(3)
            }),
            (false, 0)
        );
        assert_eq!(
            healthy(ObservedServer {
                status: Some(MemberStatus::Failed),
                ..seen(3)
            }),
            (false, 0)
        );
        assert_eq!(
            healthy(ObservedServer {
                status: None,
                ..seen(3)
            }),
            (false, 0)
        );
        // An unhealthy learner does not reduce the fault tolerance.
        assert_eq!(
            healthy(ObservedServer {
                voter: false,
                report: None,
                ..seen(3)
            }),
            (false, 0)
        );
        let four = [
            seen(1),
            seen(2),
            seen(4),
            ObservedServer {
                voter: false,
                report: None,
                ..seen(3)
            },
        ];
        assert_eq!(
            HealthHistory::default()
                .record_health(Instant::now(), leader(), &defaults(), &four)
                .failure_tolerance,
            1
        );
    }

    #[test]
    fn stable_since() {
        let now = Instant::now();
        let mut history = HealthHistory::default();
        let after = |s| now + Duration::from_secs(s);
        let stable = |history: &HealthHistory, s| {
            history
                .stable(after(s), Duration::from_secs(10))
                .into_iter()
                .collect::<Vec<_>>()
        };
        history.record_health(now, leader(), &defaults(), &[seen(1), seen(3)]);
        assert_eq!(stable(&history, 9), [] as [u64; 0]);
        assert_eq!(stable(&history, 10), [1, 3]);
        // After an unhealthy moment the time starts again.
        history.record_health(
            after(11),
            leader(),
            &defaults(),
            &[
                seen(1),
                ObservedServer {
                    report: None,
                    ..seen(3)
                },
            ],
        );
        assert_eq!(stable(&history, 30), [1]);
        let later = LeaderState {
            unix_ms: 19_000,
            ..leader()
        };
        let reply = history.record_health(after(12), later, &defaults(), &[seen(1), seen(3)]);
        assert_eq!(
            (
                reply.servers[0].stable_since_ms,
                reply.servers[1].stable_since_ms
            ),
            (7000, 19_000)
        );
        assert_eq!(stable(&history, 21), [1]);
        assert_eq!(stable(&history, 22), [1, 3]);
        // Former servers are forgotten.
        history.record_health(after(23), leader(), &defaults(), &[seen(1)]);
        assert_eq!(stable(&history, 40), [1]);
    }

    #[test]
    fn a_new_leader_does_not_wait() {
        let rules = defaults();
        assert_eq!(
            stabilization(&rules, Duration::from_secs(10)),
            Duration::ZERO
        );
        assert_eq!(
            stabilization(&rules, Duration::from_secs(11)),
            Duration::from_secs(10)
        );
    }
}
