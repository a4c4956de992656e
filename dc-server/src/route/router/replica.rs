//! Answers the reads of other datacenters' replicas, unless they must [hold](crate::continuity).

use causeway_proto::meta::{Consistency, direct_caller};

use tokio::time::timeout_at;
use tonic::Status;

use super::Router;
use super::call::{Attempt, Call, timed_out};
use crate::continuity::{founding, read_header};
use crate::route::decide::Proof;
use crate::store::history::{Position, Progress};

impl Router {
    /// Answers another datacenter's read, and checks the position that a replica sends with it.
    pub(super) async fn with_position(
        &self,
        call: &Call,
        from: &str,
        proof: Proof,
    ) -> Result<Attempt, Status> {
        let is_current_read = call.meta.consistency != Consistency::Stale;
        let Some(progress) =
            read_header::<Progress>(&call.parts.headers).filter(|_| is_current_read)
        else {
            return Box::pin(self.with_token(call, proof)).await;
        };
        let from = direct_caller(from).to_ascii_lowercase();
        let raft_term = self.consensus.term();
        let current = timeout_at(call.deadline, self.consensus.make_current(false)).await;
        if current.map_err(|_| timed_out())?.is_err() {
            return Ok(Attempt::Retry);
        }

        let has_epoch = || async {
            let propose = |command| async move { self.consensus.propose(&command).await };
            self.consensus.term() == raft_term
                && matches!(
                    timeout_at(
                        call.deadline,
                        Box::pin(self.continuity.keep_epoch(raft_term, propose))
                    )
                    .await,
                    Ok(Ok(()))
                )
        };

        let read = async {
            Ok(match Box::pin(self.with_token(call, proof)).await? {
                Attempt::Answer(response) => Some(response),
                Attempt::Retry | Attempt::InDoubt(_) => None,
            })
        };
        let answer = self
            .continuity
            .answer(&from, call.method.path, &progress, has_epoch, read);
        let Some(mut response) = Box::pin(answer).await? else {
            return Ok(Attempt::Retry);
        };
        // Only a list that the caller may read has a position.
        if read_header::<Position>(response.headers()).is_some() {
            let command = founding::witness(
                &self.store.state(),
                &from,
                &call.parts.headers,
                response.headers_mut(),
            );
            if let Some(command) = command {
                // After a failure, the next read writes it.
                let _ = timeout_at(call.deadline, Box::pin(self.consensus.propose(&command))).await;
            }
        }
        Ok(Attempt::Answer(response))
    }
}
