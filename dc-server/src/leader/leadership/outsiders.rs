//! Asks the servers outside the Raft configuration where they belong.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use causeway_proto::member::MemberStatus;
use causeway_proto::status::status_client::StatusClient;
use causeway_proto::status::{RaftConfigurationReply, RaftConfigurationRequest};
use futures::future::join_all;
use tokio::time::timeout;

use super::Leader;
use crate::leader::peers::Candidate;
use crate::leader::peers::admission::{self, Obstacle};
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
        let mut outsiders = self.pilot.outsiders.lock();
        let before = std::mem::take(&mut *outsiders);
        let mut admitted = BTreeSet::new();
        for (server, obstacle) in servers
            .into_iter()
            .zip(admission::obstacles(&ours, &answers))
        {
            let Some(obstacle) = obstacle else {
                admitted.insert(server.id);
                continue;
            };
            let outsider = (server.peer.node, obstacle);
            if obstacle == Obstacle::Foreign && !before.contains(&outsider) {
                tracing::error!(
                    server = outsider.0,
                    "refused a server: it has the data of another cluster; `causeway health` says what to do"
                );
            }
            outsiders.push(outsider);
        }
        admitted
    }
}
