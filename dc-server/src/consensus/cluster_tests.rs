//! Three members in one process, over a network that can delay responses.
#![allow(clippy::disallowed_methods, reason = "tests start tasks")]

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use causeway_proto::channel::Channel;
use causeway_proto::command::command::Command;
use causeway_proto::command::{self, Outcome};
use causeway_proto::kv::{ApplyRequest, Verb};
use causeway_proto::raft as wire;
use causeway_proto::raft::raft_server::{Raft, RaftServer};
use futures::StreamExt as _;
use futures::stream::BoxStream;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::{LinearizerOption, ReadPolicy};
use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::sync::watch;
use tonic::{Request, Response, Status, Streaming};

use super::log::Options;
use super::network::{Addresses, Channels};
use super::node::{Consensus, Leadership, Settings};
use super::service::RaftService;
use super::types::{LogId, Peer, vote_out};
use crate::feature;
use crate::leader::peers::membership::{change, configuration};
use crate::leader::peers::{Change, Rules, Tracker};
use crate::store::Store;

/// Generous deadline: nothing here takes this long.
const TEST_TIMEOUT: Duration = Duration::from_secs(300);

/// What a member has received.
#[derive(Debug, Default)]
struct Seen {
    /// Highest index of an entry.
    entries: u64,
    /// Highest commit index.
    committed: u64,
    /// Candidates that asked for its vote or pre-vote.
    candidates: BTreeSet<u64>,
}

/// Stands in front of a member: requests always arrive, responses on the AppendEntries stream leave
/// when the test releases them.
#[derive(Clone)]
struct Gate {
    service: Arc<RaftService>,
    messages: Arc<AtomicUsize>,
    /// Responses of the stream that may leave.
    open: Arc<watch::Sender<usize>>,
    /// Whether responses to other calls may leave.
    calls: Arc<watch::Sender<bool>>,
    seen: Arc<watch::Sender<Seen>>,
}

impl Gate {
    fn new(service: RaftService) -> Self {
        Self {
            service: Arc::new(service),
            messages: Arc::default(),
            open: Arc::new(watch::Sender::new(usize::MAX)),
            calls: Arc::new(watch::Sender::new(true)),
            seen: Arc::default(),
        }
    }

    /// Holds back all further responses of the stream; `calls`: those to heartbeats, too.
    fn hold(&self, calls: bool) {
        self.open.send_replace(self.messages.load(Ordering::SeqCst));
        self.calls.send_replace(!calls);
    }

    /// Releases the responses to the first `count` messages of the stream.
    fn let_go(&self, count: usize) {
        self.open.send_replace(count);
    }

    fn let_all_go(&self) {
        self.open.send_replace(usize::MAX);
        self.calls.send_replace(true);
    }

    async fn has(&self, what: &str, is: impl FnMut(&Seen) -> bool) {
        let mut seen = self.seen.subscribe();
        let _ = soon(what, seen.wait_for(is)).await;
    }
}

#[tonic::async_trait]
impl Raft for Gate {
    type AppendsStream = BoxStream<'static, Result<wire::AppendReply, Status>>;

    async fn append(
        &self,
        request: Request<wire::AppendRequest>,
    ) -> Result<Response<wire::AppendReply>, Status> {
        let answer = self.service.append(request).await;
        let _ = self.calls.subscribe().wait_for(|open| *open).await;
        answer
    }

    async fn appends(
        &self,
        request: Request<Streaming<wire::AppendRequest>>,
    ) -> Result<Response<Self::AppendsStream>, Status> {
        let gate = self.clone();
        let answers = request.into_inner().map(move |message| {
            let (gate, number) = (gate.clone(), gate.messages.fetch_add(1, Ordering::SeqCst));
            async move {
                let message = message?;
                let entry = message
                    .entries
                    .last()
                    .and_then(|entry| entry.log_id.as_ref())
                    .map(|id| id.index);
                let commit = message.commit.as_ref().map(|id| id.index);
                gate.seen.send_modify(|seen| {
                    seen.entries = seen.entries.max(entry.unwrap_or_default());
                    seen.committed = seen.committed.max(commit.unwrap_or_default());
                });
                let answer = gate.service.append(Request::new(message)).await?;
                let _ = gate.open.subscribe().wait_for(|open| *open > number).await;
                Ok(answer.into_inner())
            }
        });
        Ok(Response::new(answers.buffered(8).boxed()))
    }

    async fn vote(
        &self,
        request: Request<wire::VoteRequest>,
    ) -> Result<Response<wire::VoteReply>, Status> {
        let candidate = request
            .get_ref()
            .vote
            .as_ref()
            .and_then(|vote| vote.leader)
            .map(|leader| leader.node);
        self.seen
            .send_modify(|seen| seen.candidates.extend(candidate));
        self.service.vote(request).await
    }

    async fn snapshot(
        &self,
        request: Request<Streaming<wire::SnapshotPiece>>,
    ) -> Result<Response<wire::SnapshotReply>, Status> {
        self.service.snapshot(request).await
    }

    async fn transfer(
        &self,
        request: Request<wire::TransferRequest>,
    ) -> Result<Response<wire::TransferReply>, Status> {
        self.service.transfer(request).await
    }
}

struct Member {
    consensus: Consensus,
    gate: Gate,
    dir: TempDir,
}

impl Member {
    async fn write(&self, key: &str) -> Result<Outcome, Status> {
        let request = ApplyRequest {
            verb: Verb::Set.into(),
            key: key.into(),
            ..ApplyRequest::default()
        };
        self.consensus
            .propose(&command::Command {
                call: None,
                command: Some(Command::Kv(request)),
            })
            .await
    }

    fn last_log(&self) -> u64 {
        self.consensus
            .metrics()
            .borrow_watched()
            .last_log_index
            .unwrap_or_default()
    }
}

/// Connections between the members.
#[derive(Clone, Default)]
struct Lan(Arc<Mutex<HashMap<SocketAddr, Channel>>>);

fn address(i: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], i + 1))
}

impl Lan {
    /// Starts a member, reachable for the others.
    async fn open(&self, i: u16, dir: TempDir, multiplier: u32) -> Member {
        let settings = Settings {
            uuid: format!("0000000{i}-0000-0000-0000-000000000000"),
            dir: dir.path().to_owned(),
            multiplier,
            snapshot_threshold: 10_000,
            snapshot_interval: Duration::from_secs(600),
            trailing_logs: 10_000,
            log: Options {
                segment_bytes: 64 << 10,
                memory_bytes: 1 << 20,
            },
        };
        let lan = self.clone();
        let others: Channels = Arc::new(move |to| {
            let channel = lan.0.lock().get(&to).cloned();
            channel.unwrap_or_else(|| Channel::closed(Status::unavailable("it is not there")))
        });
        let store = Arc::new(Store::new());
        let consensus = Consensus::open(
            settings,
            store,
            others,
            Addresses::default(),
            Arc::new(|_| {}),
        )
        .await
        .unwrap();
        let gate = Gate::new(consensus.service());
        self.0
            .lock()
            .insert(address(i), Channel::new(RaftServer::new(gate.clone())));
        Member {
            consensus,
            gate,
            dir,
        }
    }

    /// A leader and two followers that are up to date.
    async fn cluster(&self, multiplier: u32) -> [Member; 3] {
        let mut members = Vec::new();
        for i in 0..3 {
            members.push(self.open(i, TempDir::new().unwrap(), multiplier).await);
        }
        let peer = |i: u16| Peer {
            node: format!("s{i}"),
            uuid: String::new(),
            address: address(i).to_string(),
        };
        let voters: BTreeMap<u64, Peer> = (0..3)
            .zip(&members)
            .map(|(i, m)| (m.consensus.id(), peer(i)))
            .collect();
        // On a busy machine, another member could win the first election.
        let allow_candidates = |is_allowed| {
            for member in &members[1..] {
                member.consensus.raft().runtime_config().elect(is_allowed);
            }
        };
        allow_candidates(false);
        members[0].consensus.initialize(voters).await.unwrap();
        soon("a leader", async {
            while members[0].write("first").await.is_err() {}
        })
        .await;
        let last = members[0].last_log();
        for member in &members[1..] {
            member
                .gate
                .has("the first write", |seen| seen.committed >= last)
                .await;
        }
        // A gate sees a message before its member has stored it.
        let has_stored = |matched: &Option<LogId>| matched.is_some_and(|id| id.index >= last);
        let wait = members[0].consensus.raft().wait(Some(TEST_TIMEOUT));
        wait.metrics(
            |metrics| {
                let replication = metrics.replication.as_ref();
                replication.is_some_and(|members| members.values().all(has_stored))
            },
            "every member has stored the first write",
        )
        .await
        .unwrap();
        allow_candidates(true);
        members
            .try_into()
            .unwrap_or_else(|_| panic!("three members"))
    }
}

/// Multiplier of Raft's times in most tests here, so that heartbeats are in time on a busy machine.
const SLOW_MULTIPLIER: u32 = 10;

async fn soon<T>(what: &str, done: impl Future<Output = T>) -> T {
    tokio::time::timeout(TEST_TIMEOUT, done)
        .await
        .unwrap_or_else(|_| panic!("{what}: not in {TEST_TIMEOUT:?}"))
}

/// The response to an entry must not count for the message after it, which carries its commit.
/// Otherwise a leader that no longer reaches its followers would trust late responses, and serve
/// overwritten data.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_answer_vouches_for_its_own_message_alone() {
    soon("a commit by late answers", async {
        while !Box::pin(refuses_proof_by_late_answers()).await {}
    })
    .await;
}

/// Asserts that responses to earlier messages do not prove leadership. Returns whether a follower
/// responded to an entry while its commit was in flight. A message that times out prevents that.
async fn refuses_proof_by_late_answers() -> bool {
    let [leader, a, b] = Lan::default().cluster(SLOW_MULTIPLIER).await;
    let next = leader.last_log() + 1;
    a.gate.hold(true);
    b.gate.hold(true);
    let write = async { leader.write("second").await };
    let waited = async {
        for follower in [&a, &b] {
            follower
                .gate
                .has("the entry", |seen| seen.entries >= next)
                .await;
        }
        // Messages without entries may have come before the entry.
        let [sent_to_a, sent_to_b] = [&a, &b].map(|it| it.gate.messages.load(Ordering::SeqCst));
        // Requested after the entry was sent. Raft has received the request once it answers a later
        // one.
        let raft = leader.consensus.raft();
        let option =
            LinearizerOption::from(ReadPolicy::ReadIndex).with_wait_timeout(Duration::from_secs(3));
        let mut proof = Box::pin(raft.ensure_linearizable(option));
        assert!(futures::poll!(&mut proof).is_pending());
        raft.with_raft_state(|_| ()).await.unwrap();
        // One follower responds, which commits the entry, and the other learns of it. That one
        // responds to the entry only.
        b.gate.let_go(sent_to_b);
        let (was_committed, proof) = tokio::select! {
            biased;
            proof = &mut proof => (false, proof),
            () = a.gate.has("the commit position", |seen| seen.committed >= next) => {
                a.gate.let_go(sent_to_a);
                (true, proof.await)
            }
        };
        assert!(
            proof.is_err(),
            "nobody has answered what was sent after the question"
        );
        a.gate.let_all_go();
        b.gate.let_all_go();
        was_committed
    };

    let (written, was_committed) = futures::join!(write, waited);
    if was_committed {
        written.unwrap();
        while leader.consensus.make_current(true).await.is_err() {}
    }
    for member in [leader, a, b] {
        member.consensus.stop().await;
    }
    was_committed
}

/// openraft sends a heartbeat as a stream of one message, which is undocumented. The network relies
/// on it to recognise heartbeats.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_heartbeat_does_not_wait_behind_entries() {
    let [leader, a, b] = Lan::default().cluster(SLOW_MULTIPLIER).await;
    let next = leader.last_log() + 1;
    a.gate.hold(false);
    b.gate.hold(false);
    let write = async { leader.write("second").await };
    let proven = async {
        for follower in [&a, &b] {
            follower
                .gate
                .has("the entry", |seen| seen.entries >= next)
                .await;
        }
        let proof = async { while leader.consensus.make_current(true).await.is_err() {} };
        soon(
            "a proof by heartbeats while entries are not answered",
            proof,
        )
        .await;
        a.gate.let_all_go();
        b.gate.let_all_go();
    };
    let (written, ()) = futures::join!(write, proven);
    written.unwrap();
}

/// The clock of a lease stops while the machine is suspended, and another leader may be elected
/// meanwhile.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_machine_was_suspended_has_no_lease() {
    let [leader, a, b] = Lan::default().cluster(SLOW_MULTIPLIER).await;
    let leased = async {
        loop {
            a.gate.hold(true);
            b.gate.hold(true);
            if leader.consensus.is_current() {
                return;
            }
            a.gate.let_all_go();
            b.gate.let_all_go();
            let _ = leader.consensus.make_current(true).await;
        }
    };
    soon("a lease", leased).await;
    leader.consensus.pretend_suspension();
    assert!(!leader.consensus.is_current());
    a.gate.let_all_go();
    b.gate.let_all_go();
    soon("a new lease", async {
        while !leader.consensus.is_current() {
            tokio::task::yield_now().await
        }
    })
    .await;
}

/// It has forgotten its promise not to vote for a new leader, and its own candidacy would break
/// that promise.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_was_started_again_does_not_stand_for_election_at_once() {
    let lan = Lan::default();
    let [_leader, a, b] = lan.cluster(1).await;
    let Member {
        consensus,
        gate,
        dir,
    } = b;
    consensus.stop().await;
    drop((consensus, gate));
    // On a busy machine it may have asked before it stopped.
    a.gate.seen.send_modify(|seen| seen.candidates.clear());
    let b = lan.open(2, dir, 1).await;
    // Nobody reaches it, so it hears of no leader, but it reaches everyone.
    lan.0.lock().remove(&address(2));
    let id = b.consensus.id();
    let mut seen = a.gate.seen.subscribe();
    let many = b.consensus.lease() * 5;
    let waited =
        tokio::time::timeout(many, seen.wait_for(|seen| seen.candidates.contains(&id))).await;
    assert!(
        waited.is_err(),
        "it asked for a vote before its promises were over"
    );
    drop(waited);
    b.consensus.settle().await;
    a.gate
        .has("its request for a vote after that", |seen| {
            seen.candidates.contains(&id)
        })
        .await;
}

/// openraft reports how much of the log a server had even after that server died.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_is_handed_to_a_server_that_answers() {
    let [leader, a, b] = Lan::default().cluster(SLOW_MULTIPLIER).await;
    let silent = a.consensus.id();
    let is_responsive = async |expected: bool| {
        while leader.consensus.responsive_voters().contains(&silent) != expected {
            tokio::task::yield_now().await
        }
    };
    soon("its first answer", is_responsive(true)).await;
    a.gate.hold(true);
    soon("the leader's notice of its silence", is_responsive(false)).await;
    let refused = leader
        .consensus
        .transfer_leadership(Some(silent), TEST_TIMEOUT)
        .await
        .unwrap_err();
    assert!(refused.to_string().contains("does not answer"), "{refused}");
    leader
        .consensus
        .transfer_leadership(None, TEST_TIMEOUT)
        .await
        .unwrap();
    assert_eq!(
        leader.consensus.leadership(),
        Leadership::There(b.consensus.id())
    );
}

/// Otherwise both servers of the smaller set stay indispensable, while three are listed as voters.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_of_the_voters_that_was_given_up_halfway_is_finished() {
    let [leader, stays, leaves] = Lan::default().cluster(SLOW_MULTIPLIER).await;
    let voters = voters_after_half_a_removal(&leader, &stays, leaves.consensus.id()).await;
    assert_eq!(voters, [leader.consensus.id(), stays.consensus.id()].into());
}

/// The server that was to be removed may have been elected since. It must not remove itself without
/// handing over.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn half_a_removal_of_the_leader_is_taken_back() {
    let all = Lan::default().cluster(SLOW_MULTIPLIER).await;
    let voters = voters_after_half_a_removal(&all[0], &all[1], all[0].consensus.id()).await;
    assert_eq!(
        voters,
        all.iter().map(|member| member.consensus.id()).collect()
    );
}

/// Writes the joint configuration with which leaders up to release 0.3.0 begin to remove a voter,
/// and lets the leader's rules mend that.
async fn voters_after_half_a_removal(
    leader: &Member,
    stays: &Member,
    leaves: u64,
) -> BTreeSet<u64> {
    let consensus = &leader.consensus;
    let mut metrics = leader.consensus.metrics();
    let before = configuration(consensus);
    let mut remaining = before.voters.clone();
    remaining.remove(&leaves);
    let half = super::types::Membership::new(vec![before.voters, remaining], before.peers).unwrap();
    let removal = consensus
        .raft()
        .append_membership(half, openraft::EntryPayload::Blank, []);

    stays.gate.hold(false);
    let mut joint = async |expected: bool| {
        while configuration(consensus).is_joint != expected {
            metrics.changed().await.unwrap();
        }
    };
    tokio::select! {
        done = removal => panic!("without a quorum: {done:?}"),
        () = soon("a joint configuration", joint(true)) => {}
    }
    stays.gate.let_all_go();
    soon("a write", async {
        while leader.write("after it").await.is_err() {}
    })
    .await;

    let mut tracker = Tracker::default();
    let now = std::time::Instant::now();
    let mut next = |now| {
        tracker.next(
            now,
            consensus.id(),
            &[],
            &configuration(consensus),
            &Rules::default(),
        )
    };
    assert_eq!(next(now), None, "it may still be in progress");
    assert_eq!(next(now + TEST_TIMEOUT), Some(Change::Finish));
    change(consensus, Change::Finish).await.unwrap();
    soon("a uniform configuration", joint(false)).await;
    assert_eq!(next(now + TEST_TIMEOUT), None);
    configuration(consensus).voters
}

/// A check made before the level rises would admit a server that cannot read the log.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_feature_level_does_not_rise_while_an_earlier_release_is_taken_in() {
    let members = Lan::default().cluster(SLOW_MULTIPLIER).await;
    let leader = &members[0].consensus;
    let mut levels: HashMap<u64, u32> = members
        .iter()
        .map(|m| (m.consensus.id(), feature::KNOWN))
        .collect();
    levels.extend([(8, 1), (9, 2)]);
    leader.levels().store(Arc::new(levels));
    let peer = |i: u16| Peer {
        node: format!("s{i}"),
        uuid: String::new(),
        address: address(i).to_string(),
    };
    // Both start at once; the second sees the effect of the first.
    let (raised, added) = futures::join!(
        leader.raise_feature_level(2),
        leader.add_learner(8, peer(8))
    );
    raised.unwrap();
    assert_eq!(
        added.unwrap_err().to_string(),
        "s8 knows feature level 1, and needs 2: upgrade it"
    );
    let (added, raised) = futures::join!(
        leader.add_learner(9, peer(9)),
        leader.raise_feature_level(feature::KNOWN)
    );
    added.unwrap();
    let refused = raised.unwrap_err();
    assert!(
        refused.message().contains("s9 knows 2: upgrade it"),
        "{refused}"
    );
}

/// It sends no more heartbeats, and the chosen successor may fail to take over: waiting for it
/// would be in vain.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_hands_over_is_not_awaited() {
    let [leader, a, b] = Lan::default().cluster(SLOW_MULTIPLIER).await;
    assert!(!a.consensus.is_leader_leaving());
    let from = Some(vote_out(&leader.consensus.metrics().borrow_watched().vote));
    let request = wire::TransferRequest {
        from,
        to: b.consensus.id(),
        last_log: None,
    };
    a.gate.transfer(Request::new(request)).await.unwrap();
    assert!(a.consensus.is_leader_leaving());
}

/// Ticks serve elections and heartbeats, and would wake an idle server fifty times a second.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raft_ticks_only_while_there_are_other_servers() {
    let lan = Lan::default();
    let alone = lan.open(0, TempDir::new().unwrap(), 1).await;
    let peer = |i: u16| Peer {
        node: format!("s{i}"),
        uuid: String::new(),
        address: address(i).to_string(),
    };
    alone
        .consensus
        .initialize(BTreeMap::from([(alone.consensus.id(), peer(0))]))
        .await
        .unwrap();
    // They change with each tick.
    let mut metrics = alone.consensus.metrics();
    let grows = async {
        soon("a leader", async {
            while alone.write("first").await.is_err() {}
        })
        .await;
        let rests = async {
            while tokio::time::timeout(Duration::from_secs(1), metrics.changed())
                .await
                .is_ok()
            {}
        };
        soon("a second without a tick", rests).await;
        // That is longer than a lease. Nothing has aged.
        let leadership = alone.consensus.leadership();
        assert!(matches!(leadership, Leadership::Here(_)), "{leadership:?}");
        assert_eq!(alone.consensus.age(leadership), Duration::ZERO);
        assert!(alone.consensus.is_current());
        alone.consensus.make_current(true).await.unwrap();
        alone.write("second").await.unwrap();

        let other = lan.open(1, TempDir::new().unwrap(), 1).await;
        let id = other.consensus.id();
        alone
            .consensus
            .levels()
            .store(Arc::new(HashMap::from([(id, feature::KNOWN)])));
        alone.consensus.add_learner(id, peer(1)).await.unwrap();
        other
            .gate
            .has("the writes", |seen| seen.committed >= alone.last_log())
            .await;
        let ticks = async {
            for _ in 0..100 {
                metrics.changed().await.unwrap();
            }
        };
        soon("ticks", ticks).await;
    };

    tokio::select! {
        () = alone.consensus.extend_election_timeout() => {}
        () = grows => {}
    }
}
