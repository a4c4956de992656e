//! Sends Raft's calls to the other servers.
//!
//! A follower receives entries on a stream that stays open, so messages are pipelined and none
//! costs a call. Heartbeats are separate calls, so that a follower with a slow disk still hears
//! them.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use causeway_proto::channel::Channel;
use causeway_proto::raft as wire;
use causeway_proto::raft::raft_client::RaftClient;
use futures::{Stream, TryFutureExt as _};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use openraft::type_config::alias::SnapshotOf;
use openraft::{RaftNetworkFactory, RaftNetworkV2};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::machine::storage::Outgoing;
use super::machine::{SnapshotFile, file};
use super::messages::{AppendResult, InFlight, append_in, append_out, failure, malformed};
pub use super::messages::{Clock, Moment};
use super::pipeline::{MAX_IN_FLIGHT, Pipeline};
use super::promises::Promises;
use super::types::{Peer, Types, Vote, log_id_opt, log_id_out, vote_in, vote_out};

/// Largest Raft message, bytes: an entry with the largest transaction, with room to spare.
pub const MAX_MESSAGE: usize = 72 << 20;
/// Bytes of a snapshot sent in one message.
const SNAPSHOT_CHUNK_BYTES: usize = 256 << 10;
/// Minimum timeout for entries: a follower waits for its disk, which may be slow without being
/// dead.
const MIN_APPEND_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for a follower to accept the next chunk of a snapshot.
const SNAPSHOT_CHUNK_TIMEOUT: Duration = Duration::from_secs(30);

/// Creates the channel to the server at an address.
pub type Channels = Arc<dyn Fn(SocketAddr) -> Channel + Send + Sync>;

/// Creates a [`Link`] to each server.
#[derive(Clone)]
pub struct Network {
    channels: Channels,
    addresses: Addresses,
    clock: Clock,
    promises: Arc<Promises>,
}

/// Current addresses of servers by Raft ID, from gossip, which is more recent than the Raft
/// configuration.
pub type Addresses = Arc<arc_swap::ArcSwap<HashMap<u64, SocketAddr>>>;

impl Network {
    /// A network that connects through these channels.
    pub(super) fn new(
        channels: Channels,
        addresses: Addresses,
        clock: Clock,
        promises: Arc<Promises>,
    ) -> Self {
        Self {
            channels,
            addresses,
            clock,
            promises,
        }
    }

    /// A server's address: from gossip, else from the Raft configuration.
    pub fn address(&self, id: u64, peer: Option<&Peer>) -> Option<SocketAddr> {
        self.addresses
            .load()
            .get(&id)
            .copied()
            .or_else(|| peer?.address.parse().ok())
    }

    /// The channel to a server.
    pub fn channel(&self, id: u64, peer: Option<&Peer>) -> Option<Channel> {
        Some((self.channels)(self.address(id, peer)?))
    }

    /// The channel to an address.
    pub fn channel_at(&self, address: SocketAddr) -> Channel {
        (self.channels)(address)
    }
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Link;

    async fn new_client(&mut self, target: u64, node: &Peer) -> Link {
        Link {
            target,
            peer: node.clone(),
            network: self.clone(),
        }
    }
}

/// The connection to one server.
pub struct Link {
    target: u64,
    peer: Peer,
    network: Network,
}

impl Link {
    /// Looks up the channel for each call: dialers share connections, and a server may have moved.
    fn client(&self) -> Result<RaftClient<Channel>, Unreachable<Types>> {
        let channel = self
            .network
            .channel(self.target, Some(&self.peer))
            .ok_or_else(|| {
                Unreachable::from_string(format!(
                    "server {} has no usable address ({:?})",
                    self.peer.node, self.peer.address
                ))
            })?;
        Ok(RaftClient::new(channel)
            .max_decoding_message_size(MAX_MESSAGE)
            .max_encoding_message_size(MAX_MESSAGE))
    }

    async fn call<T>(
        &self,
        deadline: Duration,
        call: impl Future<Output = Result<tonic::Response<T>, Status>>,
    ) -> Result<T, RPCError<Types>> {
        match tokio::time::timeout(deadline, call).await {
            Ok(Ok(answer)) => Ok(answer.into_inner()),
            Ok(Err(status)) => Err(failure(&status)),
            Err(_) => Err(self.silent(deadline)),
        }
    }

    /// Sends entries on a stream. Ends with the input, or with the first message that the follower
    /// rejects.
    async fn stream<S>(
        &self,
        input: S,
        deadline: Duration,
    ) -> Result<BoxStream<'static, AppendResult>, RPCError<Types>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    {
        let (requests, outgoing) = mpsc::channel(MAX_IN_FLIGHT);
        let mut client = self.client()?;
        let replies =
            match tokio::time::timeout(deadline, client.appends(ReceiverStream::new(outgoing)))
                .await
            {
                Ok(Ok(replies)) => replies.into_inner(),
                Ok(Err(status)) => return Err(failure(&status)),
                Err(_) => return Err(self.silent(deadline)),
            };
        let to = (self.target, self.peer.node.clone());
        Ok(Pipeline::new(
            input,
            requests,
            replies,
            to,
            self.network.clock.clone(),
            self.network.promises.clone(),
            deadline,
        )
        .answers())
    }

    fn silent(&self, deadline: Duration) -> RPCError<Types> {
        NetworkError::from_string(format!("{} did not answer in {deadline:?}", self.peer.node))
            .into()
    }

    async fn request_vote(
        &self,
        rpc: VoteRequest<Types>,
        pre_vote: bool,
        deadline: Duration,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        if self.network.promises.rules_out(rpc.last_log_id) {
            return Err(NetworkError::from_string("this server lacks committed entries").into());
        }
        let request = wire::VoteRequest {
            vote: Some(vote_out(&rpc.vote)),
            last_log: rpc.last_log_id.as_ref().map(log_id_out),
            pre_vote,
            transfer_from: rpc.leadership_transfer_from.as_ref().map(vote_out),
            to: self.target,
        };
        let mut client = self.client()?;
        let reply = self.call(deadline, client.vote(request)).await?;
        Ok(VoteResponse {
            vote: vote_in(reply.vote.as_ref()).map_err(malformed)?,
            vote_granted: reply.granted,
            last_log_id: log_id_opt(reply.last_log.as_ref()).map_err(malformed)?,
        })
    }
}

/// Completes when a follower accepts no chunk of a snapshot within `chunk_timeout`, or does not
/// confirm the installation within `install` after the last one. Installing takes as long as the
/// follower's disk needs; a dead follower is detected by its connection.
async fn stalled(mut progress: watch::Receiver<()>, chunk_timeout: Duration, install: Duration) {
    while let Ok(moved) = tokio::time::timeout(chunk_timeout, progress.changed()).await {
        if moved.is_err() {
            return tokio::time::sleep(install).await;
        }
    }
}

impl RaftNetworkV2<Types> for Link {
    type SnapshotData = SnapshotFile;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> AppendResult {
        let mut client = self.client()?;
        let deadline = if rpc.entries.is_empty() {
            option.hard_ttl()
        } else {
            option.hard_ttl().max(MIN_APPEND_TIMEOUT)
        };
        let request = append_out(&rpc, self.target, (self.network.clock)());
        let reply = self.call(deadline, client.append(request)).await?;
        self.network
            .promises
            .record_lease(self.target, reply.lease_ms);
        append_in(&reply, &InFlight::of(&rpc))
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, AppendResult>, RPCError<Types>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    {
        // A heartbeat is a stream of one message, and is sent as a call.
        if input.size_hint().1 == Some(1) {
            return stream_append_sequential(self, input, option);
        }
        Box::pin(async move {
            Ok(self
                .stream(input, option.hard_ttl().max(MIN_APPEND_TIMEOUT))
                .await? as BoxStream<'s, _>)
        })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.request_vote(rpc, false, option.hard_ttl()).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.request_vote(rpc, true, option.hard_ttl()).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: SnapshotOf<Types, SnapshotFile>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        use wire::snapshot_piece::Piece;
        let mut head = file::head(&snapshot.meta, Some(&vote), snapshot.snapshot.size);
        head.to = self.target;
        // At most two chunks are read ahead.
        let (chunks, stream) = mpsc::channel::<wire::SnapshotPiece>(2);
        let (moved, progress) = watch::channel(());
        let file = snapshot.snapshot;
        let reading = async move {
            let mut input = Outgoing::begin(file).await?;
            let mut next = Some(Piece::Head(head));
            while let Some(chunk) = next.take() {
                if chunks
                    .send(wire::SnapshotPiece { piece: Some(chunk) })
                    .await
                    .is_err()
                {
                    break;
                }
                let _ = moved.send(());
                let bytes;
                (input, bytes) = input.read_chunk(SNAPSHOT_CHUNK_BYTES).await?;
                next = (!bytes.is_empty()).then_some(Piece::Data(bytes));
            }
            Ok::<_, std::io::Error>(())
        };

        let reading = reading.map_err(|error| StreamingError::from(NetworkError::new(&error)));
        let mut client = self.client()?;
        let sending = client.snapshot(ReceiverStream::new(stream));
        let sending = sending.map_err(|status| StreamingError::from(failure(&status)));
        let (reply, ()) = tokio::select! {
            done = futures::future::try_join(sending, reading) => done?,
            closed = cancel => return Err(StreamingError::Closed(closed)),
            () = stalled(progress, SNAPSHOT_CHUNK_TIMEOUT, option.hard_ttl()) => {
                return Err(NetworkError::from_string(format!("{} stopped taking the snapshot", self.peer.node)).into());
            }
        };

        let reply = reply.into_inner();
        let vote = vote_in(reply.vote.as_ref()).map_err(|e| StreamingError::from(malformed(e)))?;
        Ok(SnapshotResponse::new(vote))
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        let request = wire::TransferRequest {
            from: Some(vote_out(req.from_leader())),
            to: *req.to_node_id(),
            last_log: req.last_log_id().map(log_id_out),
        };
        let mut client = self.client()?;
        self.call(option.hard_ttl(), client.transfer(request))
            .await?;
        Ok(Ok(()))
    }

    fn backoff(&self) -> Option<Backoff> {
        // Short, so that a restarted server is found well within an election timeout.
        Some(Backoff::new(
            [50, 100, 200, 200]
                .into_iter()
                .map(Duration::from_millis)
                .chain(std::iter::repeat(Duration::from_millis(300))),
        ))
    }
}

#[cfg(test)]
mod tests;
