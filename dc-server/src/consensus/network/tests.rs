//! Tests the stream of entries with a follower that delays its responses.

use std::sync::atomic::{AtomicUsize, Ordering};

use causeway_proto::raft::raft_server::{Raft, RaftServer};
use futures::StreamExt as _;

use openraft::EntryPayload;
use openraft::vote::RaftLeaderId as _;
use tonic::{Request, Response, Streaming};

use super::*;
use crate::consensus::types::{Entry, LeaderId, LogId};

/// Messages that it awaits before it answers the first.
struct Follower {
    together: usize,
    calls: Arc<AtomicUsize>,
}

fn taken() -> wire::AppendReply {
    wire::AppendReply {
        outcome: wire::append_reply::Outcome::Success.into(),
        ..wire::AppendReply::default()
    }
}

#[tonic::async_trait]
impl Raft for Follower {
    type AppendsStream = BoxStream<'static, Result<wire::AppendReply, Status>>;

    async fn append(
        &self,
        _: Request<wire::AppendRequest>,
    ) -> Result<Response<wire::AppendReply>, Status> {
        self.calls.fetch_add(1, Ordering::SeqCst);
        Ok(Response::new(taken()))
    }

    async fn appends(
        &self,
        request: Request<Streaming<wire::AppendRequest>>,
    ) -> Result<Response<Self::AppendsStream>, Status> {
        let answers = request
            .into_inner()
            .chunks(self.together)
            .flat_map(|chunk| {
                futures::stream::iter(chunk.into_iter().map(|message| message.map(|_| taken())))
            });
        Ok(Response::new(answers.boxed()))
    }

    async fn vote(
        &self,
        _: Request<wire::VoteRequest>,
    ) -> Result<Response<wire::VoteReply>, Status> {
        Err(Status::internal("not asked"))
    }

    async fn snapshot(
        &self,
        _: Request<Streaming<wire::SnapshotPiece>>,
    ) -> Result<Response<wire::SnapshotReply>, Status> {
        Err(Status::internal("not asked"))
    }

    async fn transfer(
        &self,
        _: Request<wire::TransferRequest>,
    ) -> Result<Response<wire::TransferReply>, Status> {
        Err(Status::internal("not asked"))
    }
}

fn id(index: u64) -> LogId {
    LogId {
        leader_id: LeaderId::new(1, 1),
        index,
    }
}

/// A message with the entry after this index.
fn message(prev: u64) -> AppendEntriesRequest<Types> {
    AppendEntriesRequest {
        vote: Vote::new_committed(1, 1),
        prev_log_id: Some(id(prev)),
        entries: vec![Entry {
            log_id: id(prev + 1),
            payload: EntryPayload::Blank,
        }],
        leader_commit: None,
    }
}

async fn link(together: usize) -> (Link, Arc<AtomicUsize>) {
    let calls = Arc::new(AtomicUsize::new(0));
    let channel = Channel::new(RaftServer::new(Follower {
        together,
        calls: calls.clone(),
    }));
    let mut network = Network::new(
        Arc::new(move |_| channel.clone()),
        Addresses::default(),
        Arc::new(|| Moment { ms: 1, applied: 0 }),
        Arc::default(),
    );
    let peer = Peer {
        address: "127.0.0.1:1".into(),
        ..Peer::default()
    };
    (network.new_client(2, &peer).await, calls)
}

/// Sends two messages and returns the responses, each awaited for `within`. The stream stays open,
/// as a leader's does.
async fn two(
    link: &mut Link,
    within: Duration,
) -> Result<Vec<openraft::raft::AppendResult<Types>>, RPCError<Types>> {
    let input = futures::stream::iter([message(3), message(4)]).chain(futures::stream::pending());
    let answers = async {
        let answers = link.stream_append(input, RPCOption::new(within)).await?;
        answers
            .take(2)
            .collect::<Vec<_>>()
            .await
            .into_iter()
            .collect()
    };
    tokio::time::timeout(crate::TEST_TIMEOUT * 2, answers)
        .await
        .expect("an end in time")
}

#[tokio::test]
async fn a_message_does_not_wait_for_the_answer_to_the_one_before() {
    let (mut link, calls) = link(2).await;
    assert_eq!(
        two(&mut link, crate::TEST_TIMEOUT).await.unwrap(),
        [Ok(Some(id(4))), Ok(Some(id(5)))]
    );
    assert_eq!(
        calls.load(Ordering::SeqCst),
        0,
        "none was a call of its own"
    );
}

#[tokio::test]
async fn a_follower_that_says_nothing_ends_the_stream() {
    // It awaits a third message, which is never sent.
    let (mut link, _) = link(3).await;
    let error = two(&mut link, Duration::from_millis(100))
        .await
        .unwrap_err();
    assert!(error.to_string().contains("did not answer in"), "{error}");
}

/// A large store on a slow disk takes long to install; after a timeout the leader would send all of
/// it again.
#[tokio::test]
async fn a_follower_may_take_longer_to_install_a_snapshot_than_to_take_a_piece() {
    let chunk_timeout = Duration::from_millis(20);
    let long = Duration::from_secs(600);
    let (moved, progress) = watch::channel(());
    moved.send(()).unwrap();
    let mut installing = Box::pin(stalled(progress, chunk_timeout, long));
    assert!(futures::poll!(&mut installing).is_pending());
    drop(moved);
    assert!(
        tokio::time::timeout(chunk_timeout * 10, installing)
            .await
            .is_err(),
        "it has ten minutes"
    );
    let (_moved, progress) = watch::channel(());
    tokio::time::timeout(crate::TEST_TIMEOUT, stalled(progress, chunk_timeout, long))
        .await
        .expect("it takes nothing");
}
