//! Serves the `Raft` calls of the other servers. `route` authorises the callers.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use causeway_proto::raft as wire;
use causeway_proto::raft::raft_server::Raft as Service;
use causeway_proto::rejection::Reason;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _};
use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, TransferLeaderRequest, VoteRequest,
};
use openraft::type_config::alias::SnapshotOf;
use tokio::sync::{mpsc, oneshot, watch};
use tonic::{Request, Response, Status, Streaming};

use super::fault::{Fault, contradicts};
use super::machine::storage::{Applied, Incoming};
use super::machine::{Machine, SnapshotFile, file};
use super::promises::Promises;
use super::staleness::Call;
use super::staleness::tracker::LeaderContact;
use super::types::{
    Entry, LogId, MessageError, SnapshotMeta, Types, Vote, entry_in, log_id_opt, log_id_out,
    vote_in, vote_out,
};

/// The `Raft` service.
pub struct RaftService {
    follower: Arc<Follower>,
    snapshots: Arc<PathBuf>,
    /// While true, this server gives no vote: see [`super::node`].
    quiet: watch::Receiver<bool>,
}

/// Accepts a leader's entries.
pub(super) struct Follower {
    pub(super) raft: openraft::Raft<Types, Machine>,
    pub(super) contact: Arc<LeaderContact>,
    pub(super) applied: Arc<Applied>,
    pub(super) promises: Arc<Promises>,
    pub(super) lease: Duration,
    pub(super) fault: watch::Sender<Option<Fault>>,
}

/// Messages of one stream that may wait for the disk: more than a leader has in flight.
const MAX_QUEUED_APPENDS: usize = 8;

impl RaftService {
    /// The service of this Raft. `snapshots`: directory in which it receives snapshots.
    pub(super) fn new(
        follower: Follower,
        snapshots: PathBuf,
        quiet: watch::Receiver<bool>,
    ) -> Self {
        Self {
            follower: Arc::new(follower),
            snapshots: Arc::new(snapshots),
            quiet,
        }
    }
}

impl Follower {
    /// Rejects messages for another Raft ID. A server that lost its log has a new ID at the same
    /// address, and must neither acknowledge nor vote for the old one. After a fault, it rejects all.
    fn check_addressee(&self, to: u64) -> Result<(), Status> {
        if let Some(fault) = &*self.fault.borrow() {
            return Err(Reason::Draining.status(fault.to_string()));
        }
        let own = *self.raft.node_id();
        if to == 0 || to == own {
            return Ok(());
        }
        Err(Reason::Denied.status(format!(
            "this is the server with Raft identity {own}, and {to} was meant"
        )))
    }

    /// Refuses a leader that our configuration does not name, while our own is in charge. It leads
    /// another cluster, and runs a release that adds servers without asking for their history.
    fn check_sender(&self, vote: Option<&wire::Vote>) -> Result<(), Status> {
        let sender = vote.and_then(|vote| vote.leader).unwrap_or_default().node;
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let members = &metrics.membership_config;
        if sender == metrics.vote.leader_id.node_id || members.get_node(&sender).is_some() {
            return Ok(());
        }
        let silence = match metrics.last_quorum_acked.as_ref() {
            _ if members.voter_ids().eq([metrics.id]) => Duration::ZERO,
            Some(at) => at.elapsed(),
            // After a start, our own leader gets the time to call first.
            None => self.contact.quorum_silence().min(self.contact.uptime()),
        };
        if silence < 4 * self.lease {
            return Err(Reason::Denied.status("this server belongs to another cluster"));
        }
        Ok(())
    }

    /// Stops this server if a position in a leader's log contradicts a committed entry. openraft
    /// would skip the leader's entries up to that one, and the store would mix two histories.
    async fn check_history(
        &self,
        sender: Vote,
        mut positions: impl Iterator<Item = LogId>,
    ) -> Result<(), Status> {
        let committed = {
            let metrics = self.raft.data_metrics();
            let metrics = metrics.borrow_watched();
            metrics.local_committed.max(metrics.last_applied)
        };
        let Some(committed) = committed else {
            return Ok(());
        };
        let Some(theirs) = positions.find(|id| contradicts(*id, committed)) else {
            return Ok(());
        };
        // A deposed leader may lack committed entries, and Raft refuses it. The metrics may not
        // have the latest vote yet.
        let vote = self.raft.with_raft_state(|state| *state.vote_ref());
        if sender.leader_id < Box::pin(vote).await.map_err(internal)?.leader_id {
            return Ok(());
        }
        let fault = Fault::Contradicted { committed, theirs };
        let status = Reason::Draining.status(fault.to_string());
        self.fault.send_replace(Some(fault));
        Err(status)
    }

    /// Decodes a message. The returned [`Call`] is to be recorded once Raft has accepted the
    /// message.
    async fn read(
        &self,
        request: wire::AppendRequest,
    ) -> Result<(Call, AppendEntriesRequest<Types>), Status> {
        let came = self.contact.now();
        self.check_addressee(request.to)?;
        self.check_sender(request.vote.as_ref())?;
        let leader = request
            .vote
            .as_ref()
            .and_then(|vote| vote.leader)
            .unwrap_or_default();
        let committed = committed(&request, leader.term);
        let call = Call {
            leader: (leader.term, leader.node),
            sent: request.sent_ms,
            came,
            committed,
        };
        let rpc = AppendEntriesRequest {
            vote: vote_in(request.vote.as_ref()).map_err(malformed)?,
            prev_log_id: log_id_opt(request.prev.as_ref()).map_err(malformed)?,
            entries: request
                .entries
                .into_iter()
                .map(entry_in)
                .collect::<Result<_, _>>()
                .map_err(malformed)?,
            leader_commit: log_id_opt(request.commit.as_ref()).map_err(malformed)?,
        };
        let entries = rpc.entries.iter().map(|entry: &Entry| entry.log_id);
        let positions = entries.chain(rpc.prev_log_id).chain(rpc.leader_commit);
        self.check_history(rpc.vote, positions).await?;
        self.promises.record_commit(rpc.leader_commit);
        Ok((call, rpc))
    }

    fn reply(&self, call: Call, answer: AppendResult<Types>) -> wire::AppendReply {
        use wire::append_reply::Outcome;
        let (outcome, vote) = match answer {
            Ok(_) => (Outcome::Success, None),
            Err(AppendError::Conflict { .. }) => (Outcome::Conflict, None),
            Err(AppendError::HigherVote(vote)) => (Outcome::HigherVote, Some(vote)),
        };
        if outcome != Outcome::HigherVote {
            self.contact.record_call(call, self.applied.index());
        }
        wire::AppendReply {
            outcome: outcome.into(),
            matching: None,
            lease_ms: u64::try_from(self.lease.as_millis()).unwrap_or_default(),
            vote: vote.as_ref().map(vote_out),
        }
    }

    async fn append(&self, request: wire::AppendRequest) -> Result<wire::AppendReply, Status> {
        let (call, rpc) = self.read(request).await?;
        Ok(self.reply(call, self.raft.append_entries(rpc).await.map_err(internal)?))
    }

    /// Processes a stream's messages in order, without waiting for the disk in between. Ends with
    /// the first rejected one.
    fn appends<S>(
        self: Arc<Self>,
        messages: S,
    ) -> BoxStream<'static, Result<wire::AppendReply, Status>>
    where
        S: Stream<Item = Result<wire::AppendRequest, Status>> + Send + Unpin + 'static,
    {
        let (calls, taken) = mpsc::channel(MAX_QUEUED_APPENDS);
        let (broken, error) = oneshot::channel();
        let reader = Arc::clone(&self);
        let input = futures::stream::unfold(
            (messages, calls, broken),
            move |(mut messages, calls, broken)| {
                let reader = Arc::clone(&reader);
                async move {
                    let read = match messages.next().await? {
                        Ok(message) => reader.read(message).await,
                        Err(status) => Err(status),
                    };
                    match read {
                        Ok((call, rpc)) => {
                            calls.send(call).await.ok()?;
                            Some((rpc, (messages, calls, broken)))
                        }
                        Err(status) => {
                            let _ = broken.send(status);
                            None
                        }
                    }
                }
            },
        );

        let answers = self.raft.stream_append(input).boxed();
        let replies = futures::stream::unfold(Some((answers, taken, error)), move |state| {
            let follower = Arc::clone(&self);
            async move {
                let (mut answers, mut taken, error) = state?;
                match answers.next().await {
                    Some(Ok(answer)) => {
                        let goes_on = answer.is_ok();
                        let reply = follower.reply(taken.recv().await?, answer);
                        Some((Ok(reply), goes_on.then_some((answers, taken, error))))
                    }
                    Some(Err(fatal)) => Some((Err(internal(fatal)), None)),
                    // The stream has ended, or a message was invalid.
                    None => Some((Err(error.await.ok()?), None)),
                }
            }
        });
        replies.boxed()
    }
}

impl RaftService {
    async fn receive(
        &self,
        mut stream: Streaming<wire::SnapshotPiece>,
    ) -> Result<(wire::SnapshotHead, SnapshotMeta, SnapshotFile), Status> {
        use wire::snapshot_piece::Piece;
        let first = stream.message().await?.and_then(|p| p.piece);
        let Some(Piece::Head(head)) = first else {
            return Err(malformed(MessageError("a snapshot without its head")));
        };
        self.follower.check_addressee(head.to)?;
        self.follower.check_sender(head.vote.as_ref())?;
        let meta = file::meta(&head).map_err(malformed)?;
        let sender = vote_in(head.vote.as_ref()).map_err(malformed)?;
        self.follower
            .check_history(sender, meta.last_log_id.into_iter())
            .await?;
        let mut incoming = Incoming::begin(self.snapshots.clone(), meta.clone(), head.size)
            .await
            .map_err(internal)?;
        while let Some(message) = stream.message().await? {
            let Some(Piece::Data(bytes)) = message.piece else {
                return Err(malformed(MessageError("a snapshot with two heads")));
            };
            incoming = incoming.write_chunk(bytes).await.map_err(internal)?;
        }
        let snapshot = incoming.finish().await.map_err(internal)?;
        Ok((head, meta, snapshot))
    }
}

fn malformed(error: MessageError) -> Status {
    Reason::Invalid.status(error.to_string())
}

fn internal(error: impl std::fmt::Display) -> Status {
    Reason::Internal.status(error.to_string())
}

#[tonic::async_trait]
impl Service for RaftService {
    async fn append(
        &self,
        request: Request<wire::AppendRequest>,
    ) -> Result<Response<wire::AppendReply>, Status> {
        Ok(Response::new(
            self.follower.append(request.into_inner()).await?,
        ))
    }

    type AppendsStream = BoxStream<'static, Result<wire::AppendReply, Status>>;

    async fn appends(
        &self,
        request: Request<Streaming<wire::AppendRequest>>,
    ) -> Result<Response<Self::AppendsStream>, Status> {
        let mut turns = self.follower.raft.server_metrics();
        let replies = Arc::clone(&self.follower).appends(request.into_inner());
        // A leader keeps its stream open: when Raft stops, end it from this side.
        let stopped = async move { while turns.changed().await.is_ok() {} };
        Ok(Response::new(replies.take_until(stopped).boxed()))
    }

    async fn vote(
        &self,
        request: Request<wire::VoteRequest>,
    ) -> Result<Response<wire::VoteReply>, Status> {
        let request = request.into_inner();
        self.follower.check_addressee(request.to)?;
        if *self.quiet.borrow() {
            return Err(
                Reason::Draining.status("this server has just started and does not vote yet")
            );
        }
        let raft = &self.follower.raft;
        let vote = vote_in(request.vote.as_ref()).map_err(malformed)?;
        // A transfer overrides only the lease of the leader that ordered it.
        let leadership_transfer_from = match &request.transfer_from {
            Some(from) => Some(vote_in(Some(from)).map_err(malformed)?),
            None => None,
        };
        let rpc = VoteRequest {
            vote,
            last_log_id: log_id_opt(request.last_log.as_ref()).map_err(malformed)?,
            leadership_transfer_from,
        };
        // If our own log has the entry, Raft refuses by itself, and tells the candidate more.
        let promises = &self.follower.promises;
        if promises.rules_out(rpc.last_log_id)
            && promises.rules_out(raft.data_metrics().borrow_watched().last_log)
        {
            return Err(Reason::Draining.status("the candidate lacks committed entries"));
        }
        let answer = if request.pre_vote {
            raft.pre_vote(rpc).await
        } else {
            raft.vote(rpc).await
        };
        let answer = answer.map_err(internal)?;
        Ok(Response::new(wire::VoteReply {
            vote: Some(vote_out(&answer.vote)),
            granted: answer.vote_granted,
            last_log: answer.last_log_id.as_ref().map(log_id_out),
        }))
    }

    async fn snapshot(
        &self,
        request: Request<Streaming<wire::SnapshotPiece>>,
    ) -> Result<Response<wire::SnapshotReply>, Status> {
        let (head, meta, snapshot) = self.receive(request.into_inner()).await?;
        let vote = vote_in(head.vote.as_ref()).map_err(malformed)?;
        let snapshot = SnapshotOf::<Types, _> { meta, snapshot };
        let answer = self
            .follower
            .raft
            .install_full_snapshot(vote, snapshot)
            .await
            .map_err(internal)?;
        Ok(Response::new(wire::SnapshotReply {
            vote: Some(vote_out(&answer.vote)),
        }))
    }

    async fn transfer(
        &self,
        request: Request<wire::TransferRequest>,
    ) -> Result<Response<wire::TransferReply>, Status> {
        let request = request.into_inner();
        let from = vote_in(request.from.as_ref()).map_err(malformed)?;
        let last = log_id_opt(request.last_log.as_ref()).map_err(malformed)?;
        self.follower.contact.leader_leaves(from.leader_id.term);
        let rpc = TransferLeaderRequest::new(from, request.to, last);
        match self
            .follower
            .raft
            .handle_transfer_leader(rpc)
            .await
            .map_err(internal)?
        {
            Ok(()) => Ok(Response::new(wire::TransferReply {})),
            Err(refused) => Err(Reason::Refused.status(refused.to_string())),
        }
    }
}

/// The leader's commit index when it sent a message; `None`: it has not committed an entry of its
/// own term yet. The applied index counts, too: a heartbeat that waited behind another one carries
/// an old commit index.
fn committed(request: &wire::AppendRequest, term: u64) -> Option<u64> {
    let own = request
        .commit
        .as_ref()
        .filter(|id| id.leader.is_some_and(|leader| leader.term == term))?;
    Some(own.index.max(request.applied))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heartbeat_with_an_old_commit_index_does_not_make_a_follower_fresh() {
        let request = |term, index, applied| {
            let commit = Some(wire::LogId {
                leader: Some(wire::LeaderId { term, node: 1 }),
                index,
            });
            wire::AppendRequest {
                commit,
                applied,
                ..wire::AppendRequest::default()
            }
        };
        assert_eq!(committed(&request(3, 7, 9), 3), Some(9));
        // From release 0.1.0, which does not send its applied index; and from a leader that has
        // committed nothing in its own term yet.
        assert_eq!(
            [
                committed(&request(3, 7, 0), 3),
                committed(&request(2, 7, 9), 3)
            ],
            [Some(7), None]
        );
    }
}
