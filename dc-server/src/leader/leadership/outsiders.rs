//! Asks the servers outside the Raft configuration where they belong.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use causeway_proto::member::MemberStatus;
use causeway_proto::status::status_client::StatusClient;
use causeway_proto::status::{RaftConfigurationReply, RaftConfigurationRequest};
use causeway_util::clock::unix_ms;
use causeway_util::duration;
use futures::future::join_all;
use tokio::time::timeout;

use super::Leader;
use crate::leader::peers::Candidate;
use crate::leader::peers::admission::{self, Obstacle, Outsider};
use crate::leader::peers::membership::configuration;

/// The servers of a quorum are in several datacenters, so a first call can take some round trips.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

impl Leader {
    /// A server's own Raft configuration. If its Raft ID differs from the one in gossip, it has lost
    /// its data and was restarted; its answer does not count until gossip has the new ID.
    pub(super) async fn configuration_at(
        &self,
        server: &Candidate,
    ) -> Option<RaftConfigurationReply> {
        let channel = self
            .consensus
            .network()
            .channel_at(server.peer.address.parse().ok()?);
        let mut client = StatusClient::new(channel);
        let reply = timeout(
            ANSWER_TIMEOUT,
            client.raft_configuration(RaftConfigurationRequest {}),
        );
        let reply = reply.await.ok()?.ok()?.into_inner();
        (reply.own_id == 0 || reply.own_id == server.id).then_some(reply)
    }

    /// Returns the servers that may be added, and reports the others.
    pub(super) async fn review_outsiders(&self) -> BTreeSet<u64> {
        let (mut servers, ours) = (self.servers(), configuration(&self.consensus));
        let voters = ours.voters.len();
        let most = self.pilot.most_voters.fetch_max(voters, Ordering::Relaxed);
        let replaced = admission::replaced(&servers, &ours, most.max(voters));
        if !replaced.is_empty() && self.autopilot().cleanup_dead_servers {
            self.pilot.replaced.send_replace(replaced);
        }

        servers.retain(|it| it.status == MemberStatus::Alive && !ours.peers.contains_key(&it.id));
        let answers = join_all(servers.iter().map(|it| self.configuration_at(it))).await;
        for (server, answer) in servers.iter().zip(&answers) {
            if let Some(theirs) = answer {
                Box::pin(self.yield_to(server, theirs)).await;
            }
        }

        let mut outsiders = self.pilot.outsiders.lock();
        let before = std::mem::take(&mut *outsiders);
        let mut admitted = BTreeSet::new();
        let obstacles = admission::obstacles(&ours, &answers);
        for ((server, answer), obstacle) in servers.into_iter().zip(answers).zip(obstacles) {
            let Some(obstacle) = obstacle else {
                admitted.insert(server.id);
                continue;
            };
            let mut outsider = Outsider {
                name: server.peer.node,
                obstacle,
                evidence: String::new(),
            };
            if let (Obstacle::Foreign, Some(theirs)) = (obstacle, answer) {
                let last = theirs.servers.iter().map(|it| it.last_index).max();
                outsider.evidence = format!(
                    "its cluster has {}; this one has {}",
                    size_and_age(theirs.servers.len(), last.unwrap_or(0), theirs.began_ms),
                    size_and_age(
                        ours.peers.len(),
                        ours.last,
                        self.past.began_ms().unwrap_or(0)
                    ),
                );
                let is_same =
                    |old: &Outsider| old.name == outsider.name && old.obstacle == obstacle;
                if !before.iter().any(is_same) {
                    tracing::error!(
                        server = outsider.name,
                        "refused a server: it has the data of another cluster; `causeway health` says what to do"
                    );
                }
            }
            outsiders.push(outsider);
        }
        admitted
    }
}

/// Describes a cluster. A server may have joined long after the first ones, so its own age is a
/// lower bound. `began_ms` is 0 for data that an earlier release created.
fn size_and_age(servers: usize, last_index: u64, began_ms: u64) -> String {
    let seconds = unix_ms(SystemTime::now()).saturating_sub(began_ms) / 1000;
    let age = match began_ms {
        0 => "an unknown age".to_owned(),
        _ => format!(
            "an age of at least {}",
            duration::format(Duration::from_secs(seconds))
        ),
    };
    let plural = if servers == 1 { "" } else { "s" };
    format!("{servers} server{plural}, {last_index} log entries and {age}")
}
