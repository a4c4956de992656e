//! Transfers leadership, before a server stops or at an operator's request.

use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::Fatal;

use super::{Consensus, Leadership, leadership};
use crate::consensus::types::Types;

/// Why leadership was not transferred. The texts are for the operator.
#[derive(Debug, thiserror::Error)]
pub enum TransferError {
    /// No other voter responds.
    #[error("cannot find peer: there is no other voter that answers")]
    NoSuccessor,
    /// The chosen server is this one.
    #[error("cannot transfer leadership to itself")]
    ToItself,
    /// The chosen server is not a voter.
    #[error("cannot transfer leadership to a server that does not vote")]
    NotVoter,
    /// The chosen server does not respond.
    #[error("cannot transfer leadership to a server that does not answer")]
    Unresponsive,
    /// A third server won the election.
    #[error("another server was elected meanwhile")]
    OtherElected,
    /// This server stopped during the transfer.
    #[error("the server stopped")]
    Stopped,
    /// The chosen server did not become the leader in time.
    #[error("leadership transfer timeout: the other server did not take over in time")]
    Timeout,
    /// openraft has stopped.
    #[error(transparent)]
    Raft(Box<Fatal<Types>>),
}

impl Consensus {
    /// Transfers leadership to another voter if this server leads, and waits up to `timeout`.
    pub async fn step_down(&self, timeout: Duration) {
        let _ = self.stopping.send_replace(true);
        let Leadership::Here(_) = self.leadership() else {
            return;
        };
        let Some(successor) = self.successor() else {
            return;
        };
        let mut changes = self.leadership_changes();
        self.transferring.store(self.term(), Ordering::SeqCst);
        if self
            .raft
            .trigger()
            .transfer_leader(successor)
            .await
            .is_err()
        {
            return;
        }
        let gone = async {
            while leadership(&changes.borrow_watched(), self.id)
                == Leadership::Here(self.applied.term())
            {
                if changes.changed().await.is_err() {
                    return;
                }
            }
        };
        if tokio::time::timeout(timeout, gone).await.is_err() {
            tracing::warn!(
                "transferring leadership timed out; the other servers will elect a leader"
            );
        }
    }

    /// Transfers leadership to this voter, or to the most up-to-date one that responds, and waits
    /// until it leads. This server continues as a follower.
    pub async fn transfer_leadership(
        &self,
        successor: Option<u64>,
        timeout: Duration,
    ) -> Result<(), TransferError> {
        let Some(successor) = successor.or_else(|| self.successor()) else {
            return Err(TransferError::NoSuccessor);
        };
        let mut changes = self.leadership_changes();
        {
            let now = changes.borrow_watched();
            if successor == self.id {
                return Err(TransferError::ToItself);
            }
            if !now.membership_config.voter_ids().any(|id| id == successor) {
                return Err(TransferError::NotVoter);
            }
            if !self.responsive_voters().contains(&successor) {
                return Err(TransferError::Unresponsive);
            }
        }

        self.transferring.store(self.term(), Ordering::SeqCst);
        self.raft
            .trigger()
            .transfer_leader(successor)
            .await
            .map_err(|fatal| TransferError::Raft(Box::new(fatal)))?;
        let there = async {
            loop {
                match leadership(&changes.borrow_watched(), self.id) {
                    Leadership::There(leader) if leader == successor => return Ok(()),
                    Leadership::There(_) => return Err(TransferError::OtherElected),
                    Leadership::Here(_) | Leadership::Unknown => {}
                }
                if changes.changed().await.is_err() {
                    return Err(TransferError::Stopped);
                }
            }
        };
        tokio::time::timeout(timeout, there)
            .await
            .unwrap_or(Err(TransferError::Timeout))
    }

    /// The most up-to-date voter that responds.
    fn successor(&self) -> Option<u64> {
        let voters = self.responsive_voters();
        let metrics = self.metrics.borrow_watched();
        let replication = metrics.replication.as_ref()?;
        replication
            .iter()
            .filter(|(id, _)| voters.contains(id))
            .max_by_key(|(_, at)| at.as_ref().map(|at| at.index))
            .map(|(id, _)| *id)
    }
}
