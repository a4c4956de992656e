//! Decides which servers of the gossip pool the leader may add, and which it has replaced. Pure.
//!
//! One agent can merge the pools of two clusters. Adding the other's server would then mix the logs,
//! because Raft takes equal positions for equal entries. Raft IDs are random and are lost with the
//! log, so configurations of different clusters never share an ID. That test needs no stored
//! identity, which restores, `peers.json` and earlier releases would have to agree on.

use causeway_proto::member::MemberStatus;
use causeway_proto::status::RaftConfigurationReply;

use super::{Candidate, Configuration};

/// The reason why a living server is not added.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Obstacle {
    /// It does not answer the leader.
    Silent,
    /// It has the log of another cluster.
    Foreign,
    /// It is empty, and the leader of another cluster might add it too.
    Contested,
}

/// Judges the answers of the servers outside the configuration, in their order.
pub fn obstacles(
    ours: &Configuration,
    answers: &[Option<RaftConfigurationReply>],
) -> Vec<Option<Obstacle>> {
    let is_foreign = |theirs: &RaftConfigurationReply| {
        let shares = |(id, peer): (&u64, &super::Peer)| match theirs.raft_ids.is_empty() {
            false => theirs.raft_ids.contains(id),
            true => theirs.servers.iter().any(|it| it.id == peer.uuid),
        };
        !theirs.servers.is_empty() && !ours.peers.iter().any(shares)
    };
    let mut foreign = answers.iter().flatten().filter(|theirs| is_foreign(theirs));
    let has_rival = foreign.any(|theirs| theirs.servers.iter().any(|it| it.leader));
    let judge = |answer: &Option<RaftConfigurationReply>| match answer {
        None => Some(Obstacle::Silent),
        Some(theirs) if is_foreign(theirs) => Some(Obstacle::Foreign),
        Some(theirs) => (has_rival && theirs.servers.is_empty()).then_some(Obstacle::Contested),
    };
    answers.iter().map(judge).collect()
}

/// The failed servers without which the cluster has its intended size again. Any other failed
/// server stays a failed member, so that its loss is not forgotten. `most_voters` is the
/// largest size that the leader has seen. An even size is a replacement under way.
pub fn replaced(servers: &[Candidate], ours: &Configuration, most_voters: usize) -> Vec<String> {
    let size = (most_voters.saturating_sub(1) | 1).max(3);
    let votes = |it: &&Candidate| it.status == MemberStatus::Alive && ours.voters.contains(&it.id);
    let voters = servers.iter().filter(votes).count();
    let is_replaced = |it: &&Candidate| {
        it.status == MemberStatus::Failed
            && !ours.peers.contains_key(&it.id)
            && voters >= it.expect.max(size)
    };
    servers
        .iter()
        .filter(is_replaced)
        .map(|it| it.peer.node.clone())
        .collect()
}

#[cfg(test)]
mod tests {
    use causeway_proto::status::RaftServer;

    use super::super::tests::{configuration_of, server};
    use super::Obstacle::{Contested, Foreign, Silent};
    use super::*;

    #[test]
    fn only_an_empty_server_or_a_former_member_is_added() {
        let answer = |ids: &[u64], leader| {
            let servers = ids.iter().map(|id| RaftServer {
                id: format!("u{id}"),
                leader,
                ..RaftServer::default()
            });
            Some(RaftConfigurationReply {
                servers: servers.collect(),
                raft_ids: ids.to_vec(),
                ..Default::default()
            })
        };
        let of_old_release = |ids| {
            answer(ids, false).map(|it| RaftConfigurationReply {
                raft_ids: Vec::new(),
                ..it
            })
        };
        let ours = configuration_of(&[1, 2], &[]);
        let all = [
            None,
            answer(&[], false),
            answer(&[2, 3], false),
            answer(&[7], false),
            of_old_release(&[2, 3]),
            of_old_release(&[7]),
        ];
        assert_eq!(
            obstacles(&ours, &all),
            [Some(Silent), None, None, Some(Foreign), None, Some(Foreign)]
        );
        assert_eq!(
            obstacles(&ours, &[answer(&[], false), answer(&[7], true)]),
            [Some(Contested), Some(Foreign)]
        );
    }

    #[test]
    fn a_removed_server_counts_as_replaced_once_another_votes() {
        let mut servers = [1, 2, 3, 4].map(|id| server(id, MemberStatus::Alive));
        servers[2].status = MemberStatus::Failed;
        assert!(replaced(&servers, &configuration_of(&[1, 2], &[4]), 4).is_empty());
        assert!(replaced(&servers, &configuration_of(&[1, 2, 3, 4], &[]), 4).is_empty());
        assert!(replaced(&servers, &configuration_of(&[1, 2, 4], &[]), 5).is_empty());
        assert_eq!(
            replaced(&servers, &configuration_of(&[1, 2, 4], &[]), 4),
            ["s3"]
        );
    }
}
