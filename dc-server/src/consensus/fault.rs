//! The reasons for which a server stops by itself.

use super::types::LogId;

/// Why a server cannot continue.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Fault {
    /// Raft has stopped, usually after a failed disk write.
    #[error("{0}")]
    Raft(String),
    /// The other servers have lost committed entries, and have elected a leader without them.
    #[error(
        "the leader's log contradicts what this server has committed: the leader has entry {} \
         from term {}, and this server has committed up to entry {} from term {}",
        theirs.index, theirs.leader_id.term, committed.index, committed.leader_id.term
    )]
    Contradicted {
        /// The last entry that this server has committed.
        committed: LogId,
        /// A position in the leader's log.
        theirs: LogId,
    },
    /// This server founded a cluster with an empty disk, and has now met the one to which it belongs.
    #[error(
        "this server started empty and founded a new cluster, but {witness} belongs to an earlier \
         cluster that had a server at this address"
    )]
    LostItsData {
        /// A server of the earlier cluster.
        witness: String,
    },
}

impl Fault {
    /// What the operator should do.
    pub fn advice(&self) -> &'static str {
        match self {
            Self::Raft(_) => {
                "nothing that it acknowledged is lost: see that there is room in data_dir and \
                 that it can be written, then start it again"
            }
            Self::Contradicted { .. } => {
                "the other servers have lost acknowledged writes, probably because one started \
                 from an old disk, and this server may have the only copy: keep its data \
                 directory, and follow \"A server has writes that the leader lacks\" in \
                 docs/disasters.md"
            }
            Self::LostItsData { .. } => {
                "start it again: it then sets the new cluster's data aside, and joins the earlier \
                 cluster"
            }
        }
    }
}

/// Whether a log with the entry `theirs` cannot have the entry `committed`. The leaders of a log's
/// entries never decrease, so this needs no other entry of either log.
pub(super) fn contradicts(theirs: LogId, committed: LogId) -> bool {
    (theirs.index <= committed.index && theirs.leader_id > committed.leader_id)
        || (theirs.index >= committed.index && theirs.leader_id < committed.leader_id)
}

#[cfg(test)]
mod tests {
    use openraft::vote::RaftLeaderId as _;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::super::types::LeaderId;
    use super::*;

    /// Extends a log to 30 entries, whose leaders have this node's ID and rising terms.
    fn extended(mut log: Vec<LogId>, node: u64, rng: &mut StdRng) -> Vec<LogId> {
        let mut term = log.last().map_or(0, |last| last.leader_id.term) + 1;
        for index in log.len() as u64..30 {
            term += u64::from(rng.random_bool(0.2));
            let leader_id = LeaderId::new(term, node);
            log.push(LogId { leader_id, index });
        }
        log
    }

    #[test]
    fn a_log_contradicts_exactly_the_entries_that_it_lacks() {
        for seed in 0..200 {
            let mut rng = StdRng::seed_from_u64(seed);
            let ours = extended(Vec::new(), 1, &mut rng);
            let shared = rng.random_range(0..=ours.len());
            let theirs = extended(ours[..shared].to_vec(), 2, &mut rng);
            for committed in ours {
                let is_found = theirs.iter().any(|id| contradicts(*id, committed));
                assert_eq!(is_found, !theirs.contains(&committed), "seed {seed}");
            }
        }
    }
}
