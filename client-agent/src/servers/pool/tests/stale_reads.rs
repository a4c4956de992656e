//! Tests of stale reads at a node whose own server lacks what another one has answered.

use std::time::Duration;

use causeway_proto::in_process::{Attempt, Progress};
use causeway_proto::member::tag;
use causeway_proto::meta::{Consistency, Meta};
use causeway_proto::{catalog, health, kv};
use http_body_util::StreamBody;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::servers::floor::Floor;

const OLD: Duration = Duration::MAX;
const RECENT: Duration = Duration::from_millis(500);

/// A server that answers each call with its index.
struct Server {
    progress: Mutex<Progress>,
    is_silent: AtomicBool,
}

impl Server {
    fn new(index: u64) -> Arc<Self> {
        Arc::new(Self {
            progress: Mutex::new(Progress { index, age: OLD }),
            is_silent: AtomicBool::new(false),
        })
    }

    fn set(&self, index: u64, age: Duration) {
        *self.progress.lock() = Progress { index, age };
    }

    fn channel(self: &Arc<Self>) -> Channel {
        let server = self.clone();
        Channel::from_fn(move |_| {
            let server = server.clone();
            async move {
                if server.is_silent.load(Ordering::SeqCst) {
                    std::future::pending::<()>().await;
                }
                // An empty message, which as a status means that there is no leader.
                let trailers = http::HeaderMap::from_iter([(Status::GRPC_STATUS, 0.into())]);
                let body = Full::new(Bytes::from_static(&[0; 5]))
                    .with_trailers(async { Some(Ok(trailers)) });
                let mut response = Response::new(Body::new(body));
                response
                    .headers_mut()
                    .insert(meta::INDEX, server.progress().index.into());
                Ok(response)
            }
        })
    }
}

impl InProcess for Server {
    fn progress(&self) -> Progress {
        *self.progress.lock()
    }

    fn kv_get(&self, _: &Meta, _: &str) -> Attempt<'_, (Option<Arc<kv::Entry>>, ResponseMeta)> {
        Box::pin(async { None })
    }

    fn service_health(
        &self,
        _: &Meta,
        _: &health::ServiceHealthRequest,
    ) -> Attempt<'_, (health::ServiceHealthReply, ResponseMeta)> {
        Box::pin(async { None })
    }

    fn kv_apply(
        &self,
        _: &Meta,
        _: &kv::ApplyRequest,
    ) -> Attempt<'_, Result<kv::ApplyReply, Status>> {
        Box::pin(async { None })
    }

    fn register(
        &self,
        _: &Meta,
        _: &catalog::RegisterRequest,
    ) -> Attempt<'_, Result<catalog::WriteReply, Status>> {
        Box::pin(async { None })
    }
}

/// The node `s1`, whose server has index 5 while `s2` has index 9.
struct Node {
    own: Arc<Server>,
    other: Arc<Server>,
    servers: Servers,
    members: watch::Sender<Members>,
}

impl Node {
    fn new() -> Self {
        let (own, other) = (Server::new(5), Server::new(9));
        let (members, receiver) = watch::channel(members(2));
        let channels = [own.channel(), other.channel()];
        let dial = move |addr: SocketAddr| channels[usize::from(addr.port() - 8301)].clone();
        let stop = CancellationToken::new();
        let servers = Servers::with_dial(receiver, dial, "dc1".into(), Some(own.channel()), stop);
        servers.set_own("s1", own.clone());
        Self {
            own,
            other,
            servers,
            members,
        }
    }

    async fn read_as(&self, consistency: Consistency, datacenter: Option<&str>) -> u64 {
        let mut request = request(READ);
        let meta = Meta {
            consistency,
            datacenter: datacenter.map(str::to_owned),
            ..Meta::default()
        };
        meta.write(request.headers_mut());
        let response = self.servers.channel().call(request).await.unwrap();
        ResponseMeta::read(response.headers()).index
    }

    async fn read(&self) -> u64 {
        self.read_as(Consistency::Stale, None).await
    }

    /// Makes a read that the other server answers, because the own one is slow.
    async fn read_elsewhere(&self) -> u64 {
        self.own.is_silent.store(true, Ordering::SeqCst);
        let index = self.read().await;
        self.own.is_silent.store(false, Ordering::SeqCst);
        assert_eq!(index, self.other.progress().index);
        index
    }
}

#[tokio::test(start_paused = true)]
async fn they_return_once_the_own_server_has_caught_up() {
    let node = Node::new();
    node.read_elsewhere().await;
    let start = Instant::now();
    assert!(node.servers.in_process().is_none());
    assert_eq!(node.read().await, 9);
    assert_eq!(node.read_as(Consistency::Stale, Some("dc1")).await, 9);
    // The own server only forwards these.
    assert_eq!(node.read_as(Consistency::Stale, Some("dc2")).await, 5);
    assert_eq!(node.read_as(Consistency::Default, None).await, 5);

    node.own.set(9, OLD);
    node.other.set(12, OLD);
    assert!(node.servers.in_process().is_some());
    assert_eq!((node.read().await, start.elapsed()), (9, Duration::ZERO));
}

#[tokio::test(start_paused = true)]
async fn they_wait_for_an_own_server_that_is_close() {
    for (index, age, expected) in [(10, RECENT, 10), (5, OLD, 12)] {
        let node = Node::new();
        node.read_elsewhere().await;
        node.own.set(5, RECENT);
        node.other.set(12, RECENT);
        let mut read = std::pin::pin!(node.read());
        assert_eq!(read.as_mut().now_or_never(), None);
        node.own.set(index, age);
        assert_eq!(read.await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn an_index_from_another_log_does_not_keep_them_away() {
    let node = Node::new();
    node.other.set(u64::MAX, RECENT);
    node.own.set(5, RECENT);
    node.read_elsewhere().await;
    let start = Instant::now();
    assert_eq!(node.read().await, 5);
    assert!((RECENT..2 * RECENT).contains(&start.elapsed()));
}

#[tokio::test(start_paused = true)]
async fn only_one_waits_for_another_server_that_falls_silent() {
    let node = Node::new();
    node.read_elsewhere().await;
    node.other.is_silent.store(true, Ordering::SeqCst);
    let start = Instant::now();
    for _ in 0..3 {
        assert_eq!(
            (node.read().await, start.elapsed()),
            (5, choose::HEDGE_DELAY)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn impatient_ones_get_the_old_data_while_the_other_server_is_silent() {
    let node = Node::new();
    node.read_elsewhere().await;
    node.members.send_modify(|members| {
        Arc::make_mut(members)[0]
            .tags
            .insert(tag::BEHIND.into(), "1".into());
    });
    let mut ticks = tokio::time::interval(RECENT);
    // Several reviews find no leader.
    for _ in 0..60 {
        ticks.tick().await;
        assert_eq!(node.read().await, 9);
    }
    for (is_silent, expected) in [(true, 5), (false, 9)] {
        node.other.is_silent.store(is_silent, Ordering::SeqCst);
        let end = Instant::now() + TEST_TIMEOUT;
        while tokio::time::timeout(RECENT, node.read()).await != Ok(expected) {
            assert!(ticks.tick().await < end, "no read returns {expected}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn another_datacenter_does_not_keep_its_view_at_a_server_that_has_lost_the_others() {
    const SNAPSHOT_FRAMES: usize = 100;
    let endless = Channel::from_fn(|_| async {
        let frame = Ok::<_, Status>(Bytes::from_static(b"row"));
        let snapshot = futures::stream::repeat(frame).take(SNAPSHOT_FRAMES);
        let frames = snapshot.chain(futures::stream::pending());
        let frames = frames.map(|frame| frame.map(hyper::body::Frame::data));
        Ok(Response::new(Body::new(StreamBody::new(frames))))
    });
    let unreachable = Fakes::all(|_| Err(TransportError::unsent("no route")));
    let (servers, members) = unreachable.servers(2, Some(endless));
    servers.set_own("s1", Server::new(5));
    members.send_modify(|members| {
        let members = Arc::make_mut(members);
        members[0].tags.insert(tag::BEHIND.into(), "1".into());
        members[1].tags.insert(tag::GATEWAY.into(), "1".into());
    });
    let subscribe = async |headers: &[http::HeaderName]| {
        let mut request = request("/causeway.view.v1.Views/Subscribe");
        for name in headers {
            request.headers_mut().insert(name, 1.into());
        }
        servers.channel().call(request).await
    };
    let mut ticks = tokio::time::interval(RECENT);
    let end = Instant::now() + TEST_TIMEOUT;
    while reason(subscribe(&[meta::FROM, meta::HAS_ALTERNATIVE]).await) != Some(Reason::Draining) {
        assert!(ticks.tick().await < end, "the view is not sent elsewhere");
    }

    // The process's own views have nowhere else to go.
    for (headers, must_end) in [(&[meta::FROM][..], true), (&[], false)] {
        let view = subscribe(headers).await.unwrap();
        assert_eq!(Status::from_header_map(view.headers()).map(drop), None);
        let mut body = view.into_body();
        // A thin line takes most of a minute for the snapshot.
        for _ in 0..SNAPSHOT_FRAMES {
            tokio::time::sleep(RECENT).await;
            assert!(body.frame().await.is_some(), "the snapshot is cut");
        }
        let ended = tokio::time::timeout(Duration::from_secs(60), body.collect()).await;
        assert_eq!(ended.is_ok(), must_end, "{headers:?}");
    }
}

#[test]
fn a_third_server_takes_over_with_newer_data_or_from_a_silent_one() {
    let now = Instant::now();
    let floor = |n, index| Floor::new(([10, 0, 0, n], 8300).into(), index, now);
    let mut before = floor(2, 9);
    assert_eq!(before.raised(floor(3, 7)), floor(2, 9));
    assert_eq!(before.raised(floor(3, 10)), floor(3, 10));
    before.is_silent = true;
    assert_eq!(before.raised(floor(3, 7)), floor(3, 9));
}

#[tokio::test(start_paused = true)]
async fn they_never_go_back_while_the_other_server_answers() {
    for seed in 0..50 {
        let mut rng = StdRng::seed_from_u64(seed);
        let node = Node::new();
        let (mut own, mut other, mut last) = (5, 9, 0);
        for _ in 0..40 {
            other += rng.random_range(0..3);
            own = other.min(own + rng.random_range(0..4));
            node.own.set(own, OLD);
            node.other.set(other, RECENT);
            let index = match (rng.random_range(0..4), node.servers.in_process()) {
                (0, _) => node.read_elsewhere().await,
                (1, Some(server)) => server.progress().index,
                _ => node.read().await,
            };
            assert!(index >= last, "seed {seed}: {index} after {last}");
            last = index;
        }
    }
}
