//! Tests servers in one process, connected by real sockets.
#![allow(
    clippy::disallowed_methods,
    reason = "tests start tasks and read clocks"
)]

mod acl;
mod feature_level;
mod limits;
mod stale_reads;
mod watching;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use causeway_proto::catalog::ListNodesRequest;
use causeway_proto::catalog::catalog_client::CatalogClient;
use causeway_proto::channel::{Channel, Request, TransportError};
use causeway_proto::health::ServiceHealthRequest;
use causeway_proto::kv::kv_client::KvClient;
use causeway_proto::kv::{ApplyRequest, GetRequest, Verb};
use causeway_proto::member::{Member, MemberStatus, Members, tag};
use causeway_proto::meta::{Consistency, Meta, ResponseMeta};
use causeway_proto::operator::RemovePeerRequest;
use causeway_proto::operator::operator_client::OperatorClient;
use causeway_proto::peer::Role;
use causeway_proto::rejection::Reason;
use causeway_proto::session::sessions_client::SessionsClient;
use causeway_proto::session::{CreateRequest, RenewRequest, Session};
use causeway_rpc::dial::{CONNECT_TIMEOUT, Dialer, Timeouts};
use causeway_rpc::serve;
use causeway_rpc::serve::serve;
use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::sync::{oneshot, watch};

use crate::{Dependencies, Server, ServerConfig, TEST_TIMEOUT, feature};

/// After this time a leader without a quorum has no lease.
const LEASE_EXPIRY: Duration = Duration::from_secs(2);

struct Running {
    server: Server,
    addr: SocketAddr,
    stop: oneshot::Sender<()>,
    listener: tokio::task::JoinHandle<()>,
}

/// A datacenter whose servers can be killed and restarted.
struct Datacenter {
    dirs: Vec<Arc<TempDir>>,
    running: BTreeMap<usize, Running>,
    members: watch::Sender<Members>,
    list: Mutex<BTreeMap<usize, Member>>,
    tune: fn(&mut ServerConfig),
}

/// For clients of a server, with the timeouts that a busy machine needs.
fn client() -> Dialer {
    Dialer::with_timeouts(
        None,
        "dc1",
        "consul",
        Timeouts {
            connect: TEST_TIMEOUT,
            ping: TEST_TIMEOUT,
        },
    )
}

fn uuid(i: usize) -> String {
    format!("0000000{i}-0000-0000-0000-000000000000")
}

impl Datacenter {
    fn new(count: usize, tune: fn(&mut ServerConfig)) -> Self {
        Self {
            dirs: (0..count)
                .map(|_| Arc::new(TempDir::new().unwrap()))
                .collect(),
            running: BTreeMap::new(),
            members: watch::Sender::new(Members::default()),
            list: Mutex::default(),
            tune,
        }
    }

    async fn start(&mut self, i: usize, expect: usize) {
        let member = self
            .start_at("127.0.0.1:0".parse().unwrap(), i, expect)
            .await;
        self.list.lock().insert(i, member);
        self.publish();
    }

    /// Starts a server without announcing it by gossip, and returns its member.
    async fn start_at(&mut self, addr: SocketAddr, i: usize, expect: usize) -> Member {
        let listener = TcpListener::bind(addr).await.unwrap();
        let addr = listener.local_addr().unwrap();
        let mut config = ServerConfig::new(
            &format!("s{i}"),
            &uuid(i),
            "dc1",
            self.dirs[i].path().to_owned(),
            addr,
        );
        config.bootstrap_expect = expect;
        config.log.segment_bytes = 256 << 10;

        // Elections on a busy machine take long: wait as long as a call may take.
        config.limits.hold = TEST_TIMEOUT;
        (self.tune)(&mut config);
        let world = Dependencies {
            members: self.members.subscribe(),
            dialer: Dialer::new(None, "dc1", "consul"),
            tried_joining: None,
            local_gateway: None,
            events: None,
            keyring: None,
            large_reads: None,
        };

        self.wait_unlocked(i).await;
        let server = Server::start(config, world).await.unwrap();
        let (stop, stopped) = oneshot::channel();
        let channel = server.channel();
        let raft_id = server.raft_id();
        let listener = tokio::spawn(serve(
            listener,
            None,
            channel,
            serve::Limits::default(),
            async {
                let _ = stopped.await;
            },
        ));
        self.running.insert(
            i,
            Running {
                server,
                addr,
                stop,
                listener,
            },
        );

        let tags = [
            (tag::ROLE, "consul".to_owned()),
            (tag::PORT, addr.port().to_string()),
            (tag::ID, uuid(i)),
            (tag::EXPECT, expect.to_string()),
            (tag::RAFT, raft_id.to_string()),
            (tag::FEATURE_LEVEL, feature::KNOWN.to_string()),
        ];
        let tags = tags.into_iter().map(|(k, v)| (k.to_owned(), v)).collect();
        Member {
            name: format!("s{i}"),
            addr,
            tags,
            status: MemberStatus::Alive,
        }
    }

    /// A killed server keeps its directory locked until its calls have ended.
    async fn wait_unlocked(&self, i: usize) {
        if let Ok(lock) = std::fs::File::open(self.dirs[i].path().join("raft/LOCK")) {
            until("the directory to be free", || lock.try_lock().ok()).await;
        }
    }

    fn publish(&self) {
        self.members
            .send_replace(Arc::new(self.list.lock().values().cloned().collect()));
    }

    fn mark(&self, i: usize, status: MemberStatus) {
        self.list.lock().get_mut(&i).unwrap().status = status;
        self.publish();
    }

    async fn kill(&mut self, i: usize) {
        let running = self.running.remove(&i).unwrap();
        running.listener.abort();
        drop(running.stop);
        running.server.kill().await;
    }

    async fn stop(&mut self, i: usize) {
        let running = self.running.remove(&i).unwrap();
        running.server.stop().await;
        let _ = running.stop.send(());
    }

    fn leader(&self) -> Option<usize> {
        self.running
            .iter()
            .find(|(_, r)| r.server.status().is_leader)
            .map(|(i, _)| *i)
    }

    async fn wait_leader(&self) -> usize {
        until("a leader", || self.leader()).await
    }

    fn follower(&self) -> usize {
        let leader = self.leader();
        *self.running.keys().find(|i| Some(**i) != leader).unwrap()
    }

    /// A client of server `i` over a socket.
    fn client(&self, i: usize) -> KvClient<causeway_proto::channel::Channel> {
        KvClient::new(client().channel(self.running[&i].addr, Role::Server))
    }

    async fn put(&self, i: usize, key: &str, value: &str) -> Result<(), tonic::Status> {
        let request = ApplyRequest {
            verb: Verb::Set.into(),
            key: key.into(),
            value: value.into(),
            ..ApplyRequest::default()
        };
        self.client(i)
            .apply(request)
            .await
            .map(|r| assert!(r.into_inner().done))
    }

    async fn get(
        &self,
        i: usize,
        key: &str,
        consistency: Consistency,
    ) -> Result<Option<String>, tonic::Status> {
        let meta = Meta {
            consistency,
            ..Meta::default()
        };
        let reply = self
            .client(i)
            .get(meta.request(GetRequest { key: key.into() }))
            .await?;
        Ok(reply
            .into_inner()
            .entry
            .map(|e| String::from_utf8(e.value.to_vec()).unwrap()))
    }
}

async fn until<T>(what: &str, mut probe: impl FnMut() -> Option<T>) -> T {
    let end = Instant::now() + TEST_TIMEOUT;
    loop {
        if let Some(found) = probe() {
            return found;
        }
        assert!(Instant::now() < end, "waited too long for {what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Otherwise `consul.service.consul` names it, and rotations later leave it out.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_stays_down_after_a_restart_of_all_is_marked_as_failed() {
    let mut datacenter = Datacenter::new(3, |_| {});
    for i in 0..3 {
        datacenter.start(i, 3).await;
    }
    let has_status = |datacenter: &Datacenter, status: &str| {
        let state = datacenter.running[&0].server.store().state();
        let is_found = state.node("s2")?.checks().any(|it| it.status == status);
        is_found.then_some(())
    };
    until("its entry", || has_status(&datacenter, "passing")).await;
    let second = datacenter.running[&1].server.consensus();
    until("a second copy", || second.has_data().then_some(())).await;

    for i in 0..3 {
        datacenter.kill(i).await;
    }
    datacenter.list.lock().clear();
    datacenter.publish();
    for i in 0..2 {
        datacenter.start(i, 3).await;
    }
    until("its failure", || has_status(&datacenter, "critical")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_servers_survive_the_leader_and_a_restart_of_all() {
    let mut datacenter = Datacenter::new(3, |_| {});
    for i in 0..3 {
        datacenter.start(i, 3).await;
    }
    let leader = datacenter.wait_leader().await;
    let follower = datacenter.follower();
    datacenter.put(follower, "a", "1").await.unwrap();
    for i in 0..3 {
        for consistency in [Consistency::Default, Consistency::Consistent] {
            assert_eq!(
                datacenter
                    .get(i, "a", consistency)
                    .await
                    .unwrap()
                    .as_deref(),
                Some("1"),
                "{i} {consistency:?}"
            );
        }
    }
    // The servers are registered in the catalog.
    until("serfHealth of all", || {
        let state = datacenter.running[&leader].server.store().state();
        (0..3)
            .all(|i| {
                state
                    .node(&format!("s{i}"))
                    .is_some_and(|n| n.checks().any(|c| c.status == "passing"))
            })
            .then_some(())
    })
    .await;

    datacenter.kill(leader).await;
    let died = Instant::now();
    let follower = *datacenter.running.keys().next().unwrap();
    loop {
        match datacenter.put(follower, "b", "2").await {
            Ok(()) => break,
            Err(status) => assert!(died.elapsed() < TEST_TIMEOUT, "{status:?}"),
        }
    }
    println!(
        "first acknowledged write {:?} after the leader died",
        died.elapsed()
    );
    assert_eq!(
        datacenter
            .get(follower, "a", Consistency::Default)
            .await
            .unwrap()
            .as_deref(),
        Some("1")
    );

    // The dead server returns with another address; then all stop and restart.
    datacenter.start(leader, 3).await;
    until("the restarted server to catch up", || {
        datacenter.running[&leader]
            .server
            .store()
            .state()
            .kv_get("b")
            .0
            .map(|_| ())
    })
    .await;
    for i in 0..3 {
        datacenter.kill(i).await;
    }
    for i in 0..3 {
        datacenter.start(i, 3).await;
    }
    for i in 0..3 {
        assert_eq!(
            datacenter
                .get(i, "b", Consistency::Default)
                .await
                .unwrap()
                .as_deref(),
            Some("2"),
            "{i}"
        );
    }

    // An operator removes two servers at once, though Raft makes one change at a time.
    let leader = datacenter.wait_leader().await;
    let remove = |i: &usize| {
        let mut operator =
            OperatorClient::new(client().channel(datacenter.running[&leader].addr, Role::Server));
        let request = RemovePeerRequest {
            id: uuid(*i),
            ..RemovePeerRequest::default()
        };
        async move { operator.remove_peer(request).await }
    };
    let followers = datacenter.running.keys().filter(|i| **i != leader);
    for removed in futures::future::join_all(followers.map(remove)).await {
        removed.unwrap();
    }
}

/// A leader whose lease expires briefly continues to lead. Changes of members during that time
/// reach the catalog soon afterwards, not only with the next full pass.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_writes_what_it_could_not_while_it_was_not_heard() {
    let mut datacenter = Datacenter::new(2, |c| c.limits.hold = Duration::from_millis(300));
    for i in 0..2 {
        datacenter.start(i, 2).await;
    }

    let leader = datacenter.wait_leader().await;
    let in_catalog = |datacenter: &Datacenter, name: &str| {
        let state = datacenter.running[&leader].server.store().state();
        state
            .node(name)
            .is_some_and(|n| n.checks().any(|c| c.status == "passing"))
            .then_some(())
    };
    until("both in the catalog", || {
        in_catalog(&datacenter, "s0").and(in_catalog(&datacenter, "s1"))
    })
    .await;

    let other = 1 - leader;
    let addr = datacenter.running[&other].addr;
    datacenter.kill(other).await;
    until("the lease to lapse", || {
        let consensus = datacenter.running[&leader].server.consensus();
        (consensus.age(consensus.leadership()) >= consensus.lease()).then_some(())
    })
    .await;

    let addr_of_newcomer = "127.0.0.1:1".parse().unwrap();
    let status = MemberStatus::Alive;
    let newcomer = Member {
        name: "newcomer".to_owned(),
        addr: addr_of_newcomer,
        tags: BTreeMap::default(),
        status,
    };
    datacenter.list.lock().insert(2, newcomer);
    datacenter.publish();

    // This comes after the leader's own write, and is refused like that.
    let refused = datacenter.put(leader, "alone", "1").await.unwrap_err();
    assert_eq!(
        Reason::from_status(&refused),
        Reason::NoLeader,
        "{refused:?}"
    );
    // With its old address: gossip has no change that would trigger the leader.
    datacenter.start_at(addr, other, 2).await;
    until("the newcomer in the catalog", || {
        in_catalog(&datacenter, "newcomer")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fresh_server_gets_a_snapshot_and_then_votes() {
    let mut datacenter = Datacenter::new(2, |c| {
        c.snapshot_threshold = 50;
        c.snapshot_interval = Duration::ZERO;
        c.trailing_logs = 5;
    });
    datacenter.start(0, 1).await;
    datacenter.wait_leader().await;
    for i in 0..300 {
        datacenter.put(0, &format!("k{i}"), "v").await.unwrap();
    }

    datacenter.start(1, 0).await;
    until("the newcomer to have everything", || {
        datacenter.running[&1]
            .server
            .store()
            .state()
            .kv_get("k299")
            .0
            .map(|_| ())
    })
    .await;
    until("the newcomer to vote", || {
        (datacenter.running[&0]
            .server
            .consensus()
            .membership()
            .voter_ids()
            .count()
            == 2)
            .then_some(())
    })
    .await;

    let snapshots = std::fs::read_dir(datacenter.dirs[1].path().join("raft/snapshots"))
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|end| end == "snap"))
        .count();
    assert!(snapshots >= 1, "it came by the log alone");
    assert_eq!(
        datacenter
            .get(1, "k7", Consistency::Consistent)
            .await
            .unwrap()
            .as_deref(),
        Some("v")
    );
    datacenter.put(1, "after", "x").await.unwrap();
    // It leaves, and the other server continues alone.
    datacenter.mark(1, MemberStatus::Left);
    datacenter.running[&1].server.leave().await;
    datacenter.stop(1).await;
    datacenter.put(0, "alone", "y").await.unwrap();
    until("the leaver to be out", || {
        (datacenter.running[&0]
            .server
            .consensus()
            .membership()
            .nodes()
            .count()
            == 1)
            .then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_by_a_follower_survive_the_leader_and_are_done_once() {
    let mut datacenter = Datacenter::new(3, |_| {});
    for i in 0..3 {
        datacenter.start(i, 3).await;
    }

    let leader = datacenter.wait_leader().await;
    until("all to be voters", || {
        let voters = datacenter.running[&leader]
            .server
            .consensus()
            .membership()
            .voter_ids()
            .count();
        (voters == 3).then_some(())
    })
    .await;

    let stop = Arc::new(AtomicBool::new(false));
    let written = Arc::new(AtomicUsize::new(0));
    let writers: Vec<_> = (0..16)
        .map(|w| {
            let mut client = datacenter.client(datacenter.follower());
            let stop = stop.clone();
            let written = written.clone();
            tokio::spawn(async move {
                for n in 0.. {
                    if stop.load(Ordering::SeqCst) {
                        return;
                    }
                    // Create only: applied again, it would be refused.
                    let key = format!("{w}/{n}");
                    let request = ApplyRequest {
                        verb: Verb::Cas.into(),
                        key,
                        ..ApplyRequest::default()
                    };
                    let reply = client.apply(request).await.unwrap();
                    assert!(reply.into_inner().done, "{w}/{n} was done twice");
                    written.fetch_add(1, Ordering::SeqCst);
                }
            })
        })
        .collect();

    until("writes", || {
        (written.load(Ordering::SeqCst) > 200).then_some(())
    })
    .await;
    datacenter.kill(leader).await;
    let new = datacenter.wait_leader().await;
    let before = written.load(Ordering::SeqCst);
    until("writes by the new leader", || {
        (written.load(Ordering::SeqCst) > before + 200).then_some(())
    })
    .await;
    stop.store(true, Ordering::SeqCst);
    for writer in writers {
        writer.await.unwrap();
    }
    let keys = datacenter.running[&new]
        .server
        .store()
        .state()
        .kv_list("")
        .0
        .len();
    assert_eq!(keys, written.load(Ordering::SeqCst));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_stops_hands_over() {
    let mut datacenter = Datacenter::new(3, |_| {});
    for i in 0..3 {
        datacenter.start(i, 3).await;
    }
    let leader = datacenter.wait_leader().await;
    datacenter.put(leader, "a", "1").await.unwrap();
    let before = Instant::now();
    datacenter.stop(leader).await;
    let follower = datacenter.follower();
    datacenter.put(follower, "b", "2").await.unwrap();
    println!(
        "write {:?} after the leader was told to stop",
        before.elapsed()
    );
    assert_eq!(
        datacenter
            .get(follower, "a", Consistency::Consistent)
            .await
            .unwrap()
            .as_deref(),
        Some("1")
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_directory_serves_one_process() {
    let mut datacenter = Datacenter::new(1, |_| {});
    datacenter.start(0, 1).await;
    let config = ServerConfig::new(
        "s0",
        &uuid(0),
        "dc1",
        datacenter.dirs[0].path().to_owned(),
        "127.0.0.1:1".parse().unwrap(),
    );
    let world = || Dependencies {
        members: datacenter.members.subscribe(),
        dialer: Dialer::new(None, "dc1", "consul"),
        tried_joining: None,
        local_gateway: None,
        events: None,
        keyring: None,
        large_reads: None,
    };
    let error = Server::start(config.clone(), world()).await.err().unwrap();
    assert!(
        error
            .to_string()
            .contains("another process uses this data directory"),
        "{error}"
    );
    let world2 = world();
    datacenter.kill(0).await;
    datacenter.wait_unlocked(0).await;
    let other = ServerConfig {
        node_uuid: uuid(5),
        ..config
    };
    let error = Server::start(other, world2).await.err().unwrap();
    assert!(error.to_string().contains("node-id"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_datacenter_without_a_gateway_is_no_path() {
    let mut datacenter = Datacenter::new(1, |_| {});
    datacenter.start(0, 1).await;
    datacenter.wait_leader().await;
    let meta = Meta {
        datacenter: Some("dc9".into()),
        ..Meta::default()
    };
    let refused = datacenter
        .client(0)
        .get(meta.request(GetRequest { key: "a".into() }))
        .await
        .unwrap_err();
    assert_eq!(
        (Reason::from_status(&refused), refused.message()),
        (Reason::NoPath, "No path to datacenter")
    );
}

/// It is paused, or its machine is busy: connecting to it times out.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_only_gateway_may_be_silent_for_a_while() {
    let dir = TempDir::new().unwrap();
    let config = ServerConfig::new(
        "s0",
        &uuid(0),
        "dc1",
        dir.path().to_owned(),
        "127.0.0.1:1".parse().unwrap(),
    );
    let received = Arc::new(AtomicUsize::new(0));
    let count = received.clone();
    let gateway = Channel::from_fn(move |_| {
        let turn = count.fetch_add(1, Ordering::SeqCst);
        async move {
            if turn == 0 {
                tokio::time::sleep(CONNECT_TIMEOUT).await;
            }
            match turn {
                0 => Err(TransportError::in_flight("no answer")),
                1 => Ok(Reason::NotFound.status("from there").into_http()),
                _ => Err(TransportError::unsent("connection refused")),
            }
        }
    });

    let members = watch::Sender::new(Members::default());
    let world = Dependencies {
        members: members.subscribe(),
        dialer: Dialer::new(None, "dc1", "consul"),
        tried_joining: None,
        local_gateway: Some(gateway),
        events: None,
        keyring: None,
        large_reads: None,
    };

    let server = Server::start(config, world).await.unwrap();
    let meta = Meta {
        datacenter: Some("dc9".into()),
        ..Meta::default()
    };
    // The second call finds that it is gone.
    for (reason, calls) in [(Reason::NotFound, 2), (Reason::Unreachable, 3)] {
        let request = meta.request(ApplyRequest {
            verb: Verb::Set.into(),
            key: "a".into(),
            ..ApplyRequest::default()
        });
        let refused = KvClient::new(server.channel())
            .apply(request)
            .await
            .unwrap_err();
        assert_eq!(
            (
                Reason::from_status(&refused),
                received.load(Ordering::SeqCst)
            ),
            (reason, calls),
            "{refused:?}"
        );
    }
    server.kill().await;
}

/// At a lost server's address there may be a new one, which must neither vote nor acknowledge for
/// the old one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_lost_its_log_has_another_name() {
    let mut datacenter =
        Datacenter::new(3, |c| c.autopilot.server_stabilization_time_ns = 1_000_000);
    for i in 0..3 {
        datacenter.start(i, 3).await;
    }
    let leader = datacenter.wait_leader().await;
    until("all to be voters", || {
        (datacenter.running[&leader]
            .server
            .consensus()
            .membership()
            .voter_ids()
            .count()
            == 3)
            .then_some(())
    })
    .await;
    datacenter.put(leader, "a", "1").await.unwrap();
    let lost = datacenter.follower();
    let before = datacenter.running[&lost].server.raft_id();
    datacenter.kill(lost).await;
    datacenter.start(lost, 3).await;
    assert_eq!(
        datacenter.running[&lost].server.raft_id(),
        before,
        "the name stays with the directory"
    );

    // A part of the log is not enough, and is left unchanged.
    let dir = datacenter.dirs[lost].path().join("raft");
    for part in ["wal", "owner"] {
        datacenter.kill(lost).await;
        datacenter.wait_unlocked(lost).await;
        let aside = dir.with_extension("aside");
        std::fs::rename(dir.join(part), &aside).unwrap();
        let config = ServerConfig::new(
            "s",
            &uuid(lost),
            "dc1",
            datacenter.dirs[lost].path().to_owned(),
            "127.0.0.1:1".parse().unwrap(),
        );
        let world = Dependencies {
            members: datacenter.members.subscribe(),
            dialer: Dialer::new(None, "dc1", "consul"),
            tried_joining: None,
            local_gateway: None,
            events: None,
            keyring: None,
            large_reads: None,
        };
        let error = Server::start(config, world)
            .await
            .err()
            .unwrap()
            .to_string();
        assert!(
            error.contains(&format!("({part}) is missing")) && error.contains("must not vote"),
            "{error}"
        );
        let _ = std::fs::remove_dir_all(dir.join(part));
        std::fs::rename(&aside, dir.join(part)).unwrap();
        datacenter.start(lost, 3).await;
    }

    datacenter.kill(lost).await;
    datacenter.wait_unlocked(lost).await;
    std::fs::remove_dir_all(&dir).unwrap();
    datacenter.start(lost, 3).await;
    let after = datacenter.running[&lost].server.raft_id();
    assert_ne!(after, before);
    let channel = client().channel(datacenter.running[&lost].addr, Role::Server);
    let mut raft = causeway_proto::raft::raft_client::RaftClient::new(channel);
    let leader_id = Some(causeway_proto::raft::LeaderId {
        term: 1000,
        node: 1,
    });
    let vote = Some(causeway_proto::raft::Vote {
        leader: leader_id,
        committed: false,
    });
    let request = causeway_proto::raft::VoteRequest {
        vote,
        to: before,
        ..Default::default()
    };
    let refused = raft.vote(request).await.unwrap_err();
    assert!(
        Reason::from_status(&refused) == Reason::Denied && refused.message().contains("was meant"),
        "{refused:?}"
    );
    until("it to vote under its new name", || {
        let leader = &datacenter.running[&datacenter.leader()?];
        leader
            .server
            .consensus()
            .membership()
            .voter_ids()
            .any(|id| id == after)
            .then_some(())
    })
    .await;
    assert_eq!(
        datacenter
            .get(lost, "a", Consistency::Stale)
            .await
            .unwrap()
            .as_deref(),
        Some("1")
    );
}

/// The successor is elected at once, so the old leader's lease is void, even if the transfer fails.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_offered_its_place_has_no_lease() {
    let mut datacenter = Datacenter::new(3, |_| {});
    for i in 0..3 {
        datacenter.start(i, 3).await;
    }
    let leader = datacenter.wait_leader().await;
    let consensus = datacenter.running[&leader].server.consensus().clone();
    let heir = datacenter.follower();
    let heir_id = datacenter.running[&heir].server.raft_id();
    until("all to be voters", || {
        (consensus.membership().voter_ids().count() == 3).then_some(())
    })
    .await;
    until("a lease", || consensus.is_current().then_some(())).await;
    datacenter.kill(heir).await;
    let term = consensus.term();
    let handed = consensus
        .transfer_leadership(Some(heir_id), Duration::from_millis(20))
        .await;
    // Once the leader knows that it does not respond, no transfer is attempted.
    let offered = !handed.is_err_and(|error| error.to_string().contains("does not answer"));
    let leased = consensus.is_current() && consensus.term() == term;
    assert!(
        !offered || !leased,
        "a read by the lease, while another may lead"
    );
}

/// Each blocking query at a leader watches for the end of its leadership. Unrelated writes must not
/// wake it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn whoever_waits_does_not_wake_for_what_others_write() {
    let mut datacenter = Datacenter::new(1, |_| {});
    datacenter.start(0, 1).await;
    datacenter.wait_leader().await;
    datacenter.put(0, "mine", "1").await.unwrap();
    let index = datacenter.running[&0]
        .server
        .store()
        .state()
        .kv_get("mine")
        .1;
    let meta = Meta {
        min_index: index,
        wait: Some(Duration::from_secs(60)),
        ..Meta::default()
    };
    let mut client = KvClient::new(datacenter.running[&0].server.channel());
    let woken = Arc::new(AtomicUsize::new(0));
    let count = woken.clone();

    // A separate task, which nothing else wakes.
    let waiting = tokio::spawn(async move {
        let mut answer = Box::pin(client.get(meta.request(GetRequest { key: "mine".into() })));
        std::future::poll_fn(|cx| {
            count.fetch_add(1, Ordering::SeqCst);
            answer.as_mut().poll(cx)
        })
        .await
    });

    until("the read to wait", || {
        (woken.load(Ordering::SeqCst) > 0).then_some(())
    })
    .await;
    for n in 0..100 {
        datacenter.put(0, &format!("other-{n}"), "1").await.unwrap();
    }

    let idle = woken.load(Ordering::SeqCst);
    datacenter.put(0, "mine", "2").await.unwrap();
    assert_eq!(
        waiting
            .await
            .unwrap()
            .unwrap()
            .into_inner()
            .entry
            .unwrap()
            .value,
        b"2"
    );
    assert!(idle < 20, "it woke {idle} times in 100 writes of others");
}
