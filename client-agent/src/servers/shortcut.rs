//! Lets a busy agent send its calls straight to the leader, instead of through a follower.
//!
//! A follower names the leader in the response to each call that it has forwarded. The agent asks
//! that server itself only after a probe has reached it, and only while it keeps answering. In every
//! other case the call goes to the agent's usual server, which knows of elections.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;

/// An agent is busy if this many of its calls are forwarded within [`BUSY_PERIOD`]. The others stay
/// with one connection, so that the leader does not need one for every agent of the datacenter.
pub(super) const BUSY_CALLS: u32 = 100;
const BUSY_PERIOD: Duration = Duration::from_secs(10);
/// The time for which an answer of the leader counts. No election ends sooner after a leader has
/// gone silent, so a follower would have sent the call to the same server.
pub(super) const EVIDENCE_TIME: Duration = Duration::from_millis(500);

/// What the agent knows of the leader.
#[derive(Debug, Default)]
pub(super) struct Shortcut {
    leader: Option<Leader>,
}

#[derive(Debug)]
struct Leader {
    address: SocketAddr,
    /// The time of its last answer, with or without a follower in between.
    answered_at: Instant,
    /// Whether a probe has reached it, and no call has failed since.
    is_reachable: bool,
    period_began: Instant,
    forwarded_in_period: u32,
}

impl Shortcut {
    /// The server that a call for the leader should ask first.
    pub(super) fn target(&self, now: Instant) -> Option<SocketAddr> {
        let leader = self.leader.as_ref()?;
        let is_recent = now.duration_since(leader.answered_at) < EVIDENCE_TIME;
        (leader.is_reachable && is_recent).then_some(leader.address)
    }

    /// The leader that a follower has named last.
    pub(super) fn named(&self) -> Option<SocketAddr> {
        self.leader.as_ref().map(|leader| leader.address)
    }

    /// Records that a follower has passed on an answer of this leader. Returns whether a probe is
    /// due, which happens once in a period at most.
    pub(super) fn on_forwarded(&mut self, address: SocketAddr, now: Instant) -> bool {
        self.leader.take_if(|known| known.address != address);
        let leader = self.leader.get_or_insert(Leader {
            address,
            answered_at: now,
            is_reachable: false,
            period_began: now,
            forwarded_in_period: 0,
        });
        leader.answered_at = now;
        if now.duration_since(leader.period_began) >= BUSY_PERIOD {
            leader.period_began = now;
            leader.forwarded_in_period = 0;
        }
        leader.forwarded_in_period = leader.forwarded_in_period.saturating_add(1);
        !leader.is_reachable && leader.forwarded_in_period == BUSY_CALLS
    }

    /// Records that a server has itself answered a call that needs the leader.
    pub(super) fn on_answer(&mut self, server: SocketAddr, now: Instant) {
        if let Some(leader) = self.leader_at(server) {
            leader.answered_at = now;
        }
    }

    /// Records the result of a probe, or the failure of a call.
    pub(super) fn set_reachable(&mut self, server: SocketAddr, is_reachable: bool) {
        if let Some(leader) = self.leader_at(server) {
            leader.is_reachable = is_reachable;
        }
    }

    fn leader_at(&mut self, server: SocketAddr) -> Option<&mut Leader> {
        self.leader.as_mut().filter(|known| known.address == server)
    }
}
