//! Answers the reads of other datacenters' replicas, unless they must [hold](crate::continuity).

use causeway_proto::meta::{Consistency, direct_caller};

use tokio::time::timeout_at;
use tonic::Status;

use super::Router;
use super::call::{Attempt, Call, refusal, timed_out};
use crate::continuity::{read_header, write_header};
use crate::route::decide::Proof;
use crate::store::history::Progress;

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
        let is_list = match call.method.path {
            "/causeway.acl.v1.Acl/List"
            | "/causeway.config.v1.Config/List"
            | "/causeway.query.v1.Queries/List" => true,
            path => path == "/causeway.kv.v1.Kv/List" && progress.term.is_none(),
        };
        if !is_list {
            self.continuity.may_vouch(&progress)?;
            return Box::pin(self.with_token(call, proof)).await;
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

        // This comes before the token is checked, which an empty datacenter may not know.
        if let Err(hold) = self.continuity.admit(&from, &progress) {
            // The refusal may have ended the current epoch.
            if self.store.state().history().epoch().is_some() && !has_epoch().await {
                return Ok(Attempt::Retry);
            }
            return Err(hold);
        }

        let mut response = match Box::pin(self.with_token(call, proof)).await? {
            Attempt::Answer(response) if refusal(&response).is_none() => response,
            other => return Ok(other),
        };
        if !has_epoch().await {
            return Ok(Attempt::Retry);
        }
        write_header(
            response.headers_mut(),
            &self.continuity.admit(&from, &progress)?,
        );
        Ok(Attempt::Answer(response))
    }
}
