//! Decides which servers of the gossip pool the leader may add, and which it has replaced. Pure.
//!
//! One agent can merge the pools of two clusters. Adding the other's server would then mix the logs,
//! because Raft takes equal positions for equal entries. Raft IDs are random and are lost with the
//! log, so configurations of different clusters never share an ID. That test needs no stored
//! identity, which restores, `peers.json` and earlier releases would have to agree on.

use std::time::Duration;

use causeway_proto::member::MemberStatus;
use causeway_proto::status::RaftConfigurationReply;

use super::{Candidate, Configuration};

/// The age up to which a lone server gives up its cluster by itself. An older one may have been
/// rebuilt on purpose, and then the other cluster is the outdated one.
const MAX_ABANDONED_AGE: Duration = Duration::from_secs(3600);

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

/// A living server that the leader has not added.
#[derive(Debug, Clone)]
pub struct Outsider {
    /// Its node name.
    pub name: String,
    /// The reason.
    pub obstacle: Obstacle,
    /// The sizes and ages of both clusters, if it belongs to another one.
    pub evidence: String,
}

/// A leader that meets a server of another cluster.
#[derive(Debug, Clone, Copy)]
pub struct Founder<'a> {
    /// Its RPC address.
    pub address: &'a str,
    /// The time since it started with an empty disk, if that is known.
    pub age: Option<Duration>,
    /// Whether an operator has restored a snapshot in its cluster.
    pub is_restored: bool,
}

fn is_foreign(ours: &Configuration, theirs: &RaftConfigurationReply) -> bool {
    let shares = |(id, peer): (&u64, &super::Peer)| match theirs.raft_ids.is_empty() {
        false => theirs.raft_ids.contains(id),
        true => theirs.servers.iter().any(|it| it.id == peer.uuid),
    };
    !theirs.servers.is_empty() && !ours.peers.iter().any(shares)
}

/// Whether it is certain that a leader is a server of the other cluster that has lost its disk: it
/// is alone, its data is new, and that cluster has or had a server at its address.
pub fn has_lost_its_data(
    founder: &Founder<'_>,
    ours: &Configuration,
    theirs: &RaftConfigurationReply,
) -> bool {
    let present = theirs.servers.iter().map(|server| &server.address);
    let mut addresses = present.chain(&theirs.known_addresses);
    ours.peers.len() == 1
        && !founder.is_restored
        && founder.age.is_some_and(|age| age < MAX_ABANDONED_AGE)
        && is_foreign(ours, theirs)
        && addresses.any(|address| address == founder.address)
}

/// Judges the answers of the servers outside the configuration, in their order.
pub fn obstacles(
    ours: &Configuration,
    answers: &[Option<RaftConfigurationReply>],
) -> Vec<Option<Obstacle>> {
    let is_foreign = |theirs: &RaftConfigurationReply| is_foreign(ours, theirs);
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
    fn only_a_new_lone_server_at_a_known_address_has_lost_its_data() {
        let founder = Founder {
            address: "10.0.0.1:8300",
            age: Some(Duration::from_secs(20)),
            is_restored: false,
        };
        let cluster = |raft_id, present: &str, former: &str| RaftConfigurationReply {
            servers: vec![RaftServer {
                address: present.to_owned(),
                ..RaftServer::default()
            }],
            raft_ids: vec![raft_id],
            known_addresses: vec![former.to_owned()],
            ..Default::default()
        };
        let (alone, other) = (configuration_of(&[1], &[]), "10.0.0.9:8300");
        let old = cluster(7, founder.address, other);
        for (theirs, expected) in [
            (&old, true),
            (&cluster(7, other, founder.address), true),
            (&cluster(7, other, other), false),
            (&cluster(1, founder.address, other), false),
        ] {
            assert_eq!(has_lost_its_data(&founder, &alone, theirs), expected);
        }
        for (age, is_restored) in [
            (None, false),
            (Some(MAX_ABANDONED_AGE), false),
            (founder.age, true),
        ] {
            let founder = Founder {
                age,
                is_restored,
                ..founder
            };
            assert!(!has_lost_its_data(&founder, &alone, &old), "{founder:?}");
        }
        let grown = configuration_of(&[1], &[2]);
        assert!(!has_lost_its_data(&founder, &grown, &old));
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
