//! Turns a stream of entries into single calls, so that a recorder sees each as a step.

use causeway_proto::channel::Channel;
use causeway_proto::raft as wire;
use causeway_proto::raft::raft_client::RaftClient;
use causeway_proto::raft::raft_server::{Raft, RaftServer};
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use tonic::{Request, Response, Status, Streaming};

/// A channel that passes each message of a stream of entries on as a call, and all else unchanged.
pub(super) fn without_streams(server: Channel) -> Channel {
    let splitter = Channel::new(RaftServer::new(Splitter(server.clone())));
    Channel::from_fn(move |request: causeway_proto::channel::Request| {
        let channel = if request.uri().path().ends_with("/Appends") {
            splitter.clone()
        } else {
            server.clone()
        };
        async move { channel.call(request).await }
    })
}

struct Splitter(Channel);

#[tonic::async_trait]
impl Raft for Splitter {
    type AppendsStream = BoxStream<'static, Result<wire::AppendReply, Status>>;

    async fn appends(
        &self,
        request: Request<Streaming<wire::AppendRequest>>,
    ) -> Result<Response<Self::AppendsStream>, Status> {
        let server = self.0.clone();
        let (metadata, extensions, messages) = request.into_parts();
        let replies = messages.and_then(move |message| {
            let mut client = RaftClient::new(server.clone());
            let call = Request::from_parts(metadata.clone(), extensions.clone(), message);
            async move { client.append(call).await.map(Response::into_inner) }
        });
        Ok(Response::new(replies.boxed()))
    }

    async fn append(
        &self,
        _: Request<wire::AppendRequest>,
    ) -> Result<Response<wire::AppendReply>, Status> {
        Err(Status::internal("only streams come here"))
    }

    async fn vote(
        &self,
        _: Request<wire::VoteRequest>,
    ) -> Result<Response<wire::VoteReply>, Status> {
        Err(Status::internal("only streams come here"))
    }

    async fn snapshot(
        &self,
        _: Request<Streaming<wire::SnapshotPiece>>,
    ) -> Result<Response<wire::SnapshotReply>, Status> {
        Err(Status::internal("only streams of entries come here"))
    }

    async fn transfer(
        &self,
        _: Request<wire::TransferRequest>,
    ) -> Result<Response<wire::TransferReply>, Status> {
        Err(Status::internal("only streams come here"))
    }
}
