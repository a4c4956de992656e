//! Reads and changes the Raft configuration.

use std::collections::{BTreeMap, BTreeSet};

use openraft::ChangeMembers;
use openraft::async_runtime::watch::WatchReceiver as _;

use super::{Change, Configuration};
use crate::consensus::Consensus;
use crate::consensus::node::MembershipError;

/// The Raft configuration as this server knows it.
pub fn configuration(consensus: &Consensus) -> Configuration {
    let metrics = consensus.metrics();
    let metrics = metrics.borrow_watched();
    let membership = metrics.membership_config.membership();
    Configuration {
        voters: membership.voter_ids().collect(),
        is_joint: membership.get_joint_config().len() > 1,
        peers: membership
            .nodes()
            .map(|(id, peer)| (*id, peer.clone()))
            .collect(),
        matched: metrics
            .replication
            .iter()
            .flatten()
            .filter_map(|(id, at)| Some((*id, at.as_ref()?.index)))
            .collect(),
        last: metrics.last_log_index.unwrap_or(0),
    }
}

/// Makes one change, on the leader. The error is for the log.
pub async fn change(consensus: &Consensus, change: Change) -> Result<(), MembershipError> {
    let raft = consensus.raft();
    let one = |id| BTreeSet::from([id]);
    let done = match change {
        Change::AddLearner(id, peer) => return consensus.add_learner(id, peer).await,
        Change::Promote(id) => {
            raft.change_membership(ChangeMembers::AddVoterIds(one(id)), true)
                .await
        }
        Change::Update(id, peer) => {
            raft.change_membership(ChangeMembers::SetNodes(BTreeMap::from([(id, peer)])), true)
                .await
        }
        Change::Remove(id) if configuration(consensus).voters.contains(&id) => {
            raft.change_membership(ChangeMembers::RemoveVoters(one(id)), false)
                .await
        }
        Change::Remove(id) => {
            raft.change_membership(ChangeMembers::RemoveNodes(one(id)), false)
                .await
        }
        // To the new voters, as openraft's own second step; back to the old ones if the change
        // would remove this leader.
        Change::Finish => {
            raft.change_membership(ChangeMembers::AddVoterIds(one(consensus.id())), false)
                .await
        }
    };
    done.map(drop).map_err(MembershipError::from)
}
