//! Converts AppendEntries messages, their responses and transport errors between openraft and the
//! wire.

use std::sync::Arc;

use causeway_proto::raft as wire;
use openraft::errors::{NetworkError, RPCError, Unreachable};
use openraft::raft::{AppendEntriesRequest, AppendError};
use tonic::{Code, Status};

use super::types::{
    LogId, MessageError, Types, entry_out, log_id_opt, log_id_out, vote_in, vote_out,
};

/// The time as of which a leader's message is current.
#[derive(Debug, Clone, Copy)]
pub struct Moment {
    /// Milliseconds of the leader's clock, above 0.
    pub ms: u64,
    /// Index of the last entry that the leader had applied then, which covers all writes it had
    /// acknowledged.
    pub applied: u64,
}

/// Returns the [`Moment`] for a message that is sent now.
pub type Clock = Arc<dyn Fn() -> Moment + Send + Sync>;

/// Classifies a failed call: openraft backs off from unreachable servers.
pub(super) fn failure(status: &Status) -> RPCError<Types> {
    let text = format!("{:?}: {}", status.code(), status.message());
    match status.code() {
        Code::Unavailable | Code::PermissionDenied | Code::Unauthenticated => {
            Unreachable::from_string(text).into()
        }
        _ => NetworkError::from_string(text).into(),
    }
}

/// The error for an invalid message.
pub(super) fn malformed(error: MessageError) -> RPCError<Types> {
    NetworkError::new(&error).into()
}

/// Encodes a request. `to`: Raft ID of the follower.
pub(super) fn append_out(
    rpc: &AppendEntriesRequest<Types>,
    to: u64,
    sent: Moment,
) -> wire::AppendRequest {
    wire::AppendRequest {
        vote: Some(vote_out(&rpc.vote)),
        prev: rpc.prev_log_id.as_ref().map(log_id_out),
        entries: rpc.entries.iter().map(entry_out).collect(),
        commit: rpc.leader_commit.as_ref().map(log_id_out),
        to,
        sent_ms: sent.ms,
        applied: sent.applied,
    }
}

/// A response as openraft expects it.
pub(super) type AppendResult = Result<openraft::raft::AppendResult<Types>, RPCError<Types>>;

/// Log IDs between which an unanswered message lies.
pub(super) struct InFlight {
    prev: Option<LogId>,
    pub(super) last: Option<LogId>,
}

impl InFlight {
    pub(super) fn of(message: &AppendEntriesRequest<Types>) -> Self {
        let prev = message.prev_log_id;
        let last = message.entries.last().map(|entry| entry.log_id).or(prev);
        Self { prev, last }
    }
}

/// Decodes the response to a message.
pub(super) fn append_in(reply: &wire::AppendReply, message: &InFlight) -> AppendResult {
    Ok(match reply.outcome() {
        wire::append_reply::Outcome::Success => Ok(message.last),
        wire::append_reply::Outcome::Partial => {
            Ok(log_id_opt(reply.matching.as_ref()).map_err(malformed)?)
        }
        wire::append_reply::Outcome::Conflict => Err(AppendError::Conflict {
            // A message without a previous entry cannot conflict.
            log_id: message
                .prev
                .ok_or_else(|| malformed(MessageError("a conflict with nothing")))?,
            hint: None,
        }),
        wire::append_reply::Outcome::HigherVote => Err(AppendError::HigherVote(
            vote_in(reply.vote.as_ref()).map_err(malformed)?,
        )),
        wire::append_reply::Outcome::Unspecified => {
            return Err(malformed(MessageError("an append without an outcome")));
        }
    })
}
