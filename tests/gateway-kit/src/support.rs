//! Datacenters for tests. Each has a stub server and a gateway on a runtime of its own, so that a
//! test can kill it.

mod pulse;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU16, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use causeway_certs::material::{Files, Material};
use causeway_certs::tls_command::issue_for_dev;
use causeway_gateway::{Config, Congestion, Dependencies, Extras, Gateway, Limits, SharedState};
use causeway_proto::catalog::SummaryReply;
use causeway_proto::channel::{Channel, Request, Response};
use causeway_proto::federation::v1::{GatewayState, GatewayStatus};
use causeway_proto::member::Members;
use causeway_proto::meta;
use causeway_proto::peer::{Peer, Role};
use causeway_proto::rejection::Reason;
use http::{HeaderMap, HeaderValue};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
pub use pulse::{StallMonitor, has_stalled, longest_stall, repeat_if_stalled, repeat_on_threads};
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;

pub const GET: &str = "/causeway.kv.v1.Kv/Get";
pub const APPLY: &str = "/causeway.kv.v1.Kv/Apply";
pub const SUBSCRIBE: &str = "/causeway.view.v1.Views/Subscribe";
pub const SUMMARY: &str = "/causeway.catalog.v1.Catalog/Summary";
/// Method that the stub server never answers.
pub const NEVER: &str = "/causeway.kv.v1.Kv/List";

/// Deadline of every wait: it ends a test that hangs and measures no speed.
pub const TEST_TIMEOUT: Duration = Duration::from_secs(300);

/// A test's lock on this machine, shared or exclusive. [`Federation`] holds it.
pub struct Machine {
    alone: bool,
}

/// Number of tests that hold the lock, and number of tests that hold or await it exclusively.
static USE: Mutex<(usize, usize)> = Mutex::new((0, 0));
static ENDED: Condvar = Condvar::new();

impl Machine {
    /// Waits for the lock. Each test runs on its own thread and takes the lock once, however many
    /// federations it makes.
    fn take(alone: bool) -> Arc<Self> {
        thread_local!(static TAKEN: RefCell<Weak<Machine>> = const { RefCell::new(Weak::new()) });
        TAKEN.with_borrow_mut(|taken| {
            taken.upgrade().unwrap_or_else(|| {
                let mut now = USE.lock().unwrap();
                now.1 += usize::from(alone);
                now = ENDED
                    .wait_while(now, |now| if alone { now.0 > 0 } else { now.1 > 0 })
                    .unwrap();
                now.0 += 1;
                let machine = Arc::new(Self { alone });
                *taken = Arc::downgrade(&machine);
                machine
            })
        })
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        let mut now = USE.lock().unwrap();
        now.0 -= 1;
        now.1 -= usize::from(self.alone);
        ENDED.notify_all();
    }
}

/// Exclusive use of the machine, for tests that start many gateways and would disturb tests beside
/// them.
pub fn exclusive_machine() -> Arc<Machine> {
    Machine::take(true)
}

/// Returns a port that is free for UDP and TCP. It lies outside the ephemeral range, so that a
/// restarted gateway finds it free.
pub fn free_port(ip: IpAddr) -> u16 {
    // Below the ephemeral ports, above those of the tests of whole processes.
    const FIRST: u16 = 30_000;
    const COUNT: u16 = 2_768;
    static NEXT: AtomicU16 = AtomicU16::new(0);
    // Test processes that run in parallel start at different offsets.
    let begin = u16::try_from(std::process::id() % 40).unwrap() * 67;
    let mut ports = (0..COUNT)
        .map(|_| FIRST + NEXT.fetch_add(1, Ordering::Relaxed).wrapping_add(begin) % COUNT);
    let free = |port: &u16| causeway_testkit::harness::is_port_free((ip, *port).into());
    ports.find(free).expect("a free port")
}

/// Temporary directory, deleted when dropped.
pub struct Dir(
    pub PathBuf,
    #[allow(dead_code, reason = "deletes the directory when dropped")] tempfile::TempDir,
);

impl Dir {
    pub fn new() -> Self {
        let temporary = tempfile::tempdir().unwrap();
        Self(temporary.path().to_owned(), temporary)
    }
}

/// A certificate authority and the certificates of some datacenters.
pub struct Federation {
    pub dir: Dir,
    gateways: BTreeMap<String, Files>,
    servers: BTreeMap<String, Files>,
    pub machine: Arc<Machine>,
}

impl Federation {
    pub fn new(datacenters: &[&str]) -> Self {
        let machine = Machine::take(false);
        let dir = Dir::new();
        let issued = issue_for_dev(&dir.0, "consul", datacenters).unwrap();
        let gateways = issued
            .iter()
            .map(|f| (f.datacenter.clone(), f.gateway.clone()))
            .collect();
        let servers = issued
            .into_iter()
            .map(|f| (f.datacenter, f.server))
            .collect();
        Self {
            dir,
            gateways,
            servers,
            machine,
        }
    }

    pub fn material(&self, datacenter: &str) -> Arc<Material> {
        Material::load(self.gateways[datacenter].clone(), "consul").unwrap()
    }

    /// Certificate of a server, which gateways must refuse.
    pub fn server_material(&self, datacenter: &str) -> Arc<Material> {
        Material::load(self.servers[datacenter].clone(), "consul").unwrap()
    }

    /// Starts dc2 with an address that does not answer in its gossip, so that others reach it
    /// through an emulator or a proxy only.
    pub async fn hub(&self) -> TestDatacenter {
        self.datacenter("dc2")
            .with(|c| c.advertise = vec!["127.0.0.1:1".into()])
            .start()
            .await
    }

    pub fn datacenter(&self, datacenter: &str) -> Plan {
        Plan::new(datacenter, self.material(datacenter))
    }
}

/// Settings to start a datacenter with.
#[derive(Clone)]
pub struct Plan {
    pub config: Config,
    pub material: Arc<Material>,
    /// Servers of the datacenter, for several gateways in front of the same ones.
    pub toy: Option<Arc<StubServer>>,
    /// Wraps the channel to these servers, for the given datacenter.
    pub wrap: Option<fn(Channel, &str) -> Channel>,
    /// State that the gateways of the datacenter share, its identity included; `None`: no shared
    /// state.
    pub shared_state: Option<SharedState>,
}

impl Plan {
    pub fn new(datacenter: &str, material: Arc<Material>) -> Self {
        let config = Config {
            node_name: format!("gw-{datacenter}"),
            datacenter: datacenter.to_owned(),
            domain: "consul".to_owned(),
            listen: Some(SocketAddr::from(([127, 0, 0, 1], 0))),
            advertise: Vec::new(),
            peers: Vec::new(),
            data_dir: None,
            limits: Limits::default(),
            congestion: Congestion::Bbr,
            egress: Default::default(),
            transports: Default::default(),
            access: None,
            relay: true,
            qlog_dir: None,
        };
        Self {
            config,
            material,
            toy: None,
            wrap: None,
            shared_state: None,
        }
    }

    pub fn dials(mut self, peers: &[SocketAddr]) -> Self {
        self.config.peers = peers.iter().map(ToString::to_string).collect();
        self
    }

    /// Makes the gateway dial out only: it does not listen.
    pub fn outbound_only(mut self) -> Self {
        self.config.listen = None;
        self
    }

    pub fn with(mut self, change: impl FnOnce(&mut Config)) -> Self {
        change(&mut self.config);
        self
    }

    pub async fn start(&self) -> TestDatacenter {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let own = || {
            Arc::new(StubServer {
                datacenter: self.config.datacenter.clone(),
                ..StubServer::default()
            })
        };
        let toy = self.toy.clone().unwrap_or_else(own);
        let (members, watch) = watch::channel(Members::default());
        let servers = match self.wrap {
            Some(wrap) => wrap(channel(&toy), &self.config.datacenter),
            None => channel(&toy),
        };
        let world = Dependencies {
            material: Arc::clone(&self.material),
            servers,
            members: watch,
        };
        let mut config = self.config.clone();
        if let Some(any) = config.listen.as_mut().filter(|listen| listen.port() == 0) {
            any.set_port(free_port(any.ip()));
        }

        // Its own server, as tests count the calls that the datacenter's servers get.
        let services = own();
        let extras = Extras {
            shared_state: self.shared_state.clone(),
            services: Some(channel(&services)),
            ..Extras::default()
        };
        let gateway = runtime
            .spawn(async move {
                StallMonitor::start();
                Gateway::start_with(config, world, extras, CancellationToken::new()).await
            })
            .await
            .unwrap()
            .unwrap();

        let mut plan = self.clone();
        if let Some(listen) = &mut plan.config.listen {
            *listen = gateway.local_addr();
        }
        TestDatacenter {
            services,
            gateway: Some(gateway),
            runtime: Some(runtime),
            toy,
            members,
            plan,
        }
    }
}

/// A running datacenter.
pub struct TestDatacenter {
    /// Serves the flows that end at this gateway.
    pub services: Arc<StubServer>,
    pub gateway: Option<Gateway>,
    runtime: Option<Runtime>,
    pub toy: Arc<StubServer>,
    pub members: watch::Sender<Members>,
    /// Settings to start it again with, at the same address.
    pub plan: Plan,
}

impl TestDatacenter {
    pub fn gateway(&self) -> &Gateway {
        self.gateway.as_ref().unwrap()
    }

    pub fn addr(&self) -> SocketAddr {
        self.gateway().local_addr()
    }

    pub fn channel(&self) -> Channel {
        self.gateway().channel()
    }

    /// Runs a task that ends when the gateway is killed.
    pub fn spawn<T: Send + 'static>(&self, task: impl Future<Output = T> + Send + 'static) {
        self.runtime.as_ref().unwrap().spawn(task);
    }

    /// Has the gateway use the links of the other gateways among its members.
    pub fn use_siblings(&self) {
        let _runtime = self.runtime.as_ref().unwrap().enter();
        self.gateway().use_siblings(self.members.subscribe());
    }

    /// Ends the gateway as `kill -9` does: it sends nothing more.
    pub async fn kill(mut self) -> Plan {
        let runtime = self.runtime.take().unwrap();
        tokio::task::spawn_blocking(move || runtime.shutdown_timeout(TEST_TIMEOUT))
            .await
            .unwrap();
        drop(self.gateway.take());
        self.plan.clone()
    }

    /// Shuts the gateway down gracefully.
    pub async fn stop(mut self) -> Plan {
        self.gateway.take().unwrap().stop().await;
        self.plan.clone()
    }

    /// Transport or relay of the path to a datacenter; `""`: there is no path.
    pub fn path(&self, datacenter: &str) -> String {
        let datacenters = self.gateway().statuses();
        let datacenters = datacenters.borrow();
        let is_wanted = |s: &&GatewayStatus| {
            s.record
                .as_ref()
                .is_some_and(|s| s.datacenter == datacenter)
        };
        datacenters
            .iter()
            .find(is_wanted)
            .map_or_else(String::new, |s| s.path.clone())
    }

    /// Whether a link to this gateway is up over this transport.
    pub fn is_up(&self, gateway: &str, transport: &str) -> bool {
        let datacenters = self.gateway().statuses();
        let datacenters = datacenters.borrow();
        let mut links = datacenters.iter().flat_map(|datacenter| &datacenter.links);
        links.any(|link| {
            link.gateway == gateway && link.transport == transport && link.state == "up"
        })
    }

    pub async fn state(
        &self,
        datacenter: &str,
        expected: Option<GatewayState>,
        within: Duration,
    ) -> Vec<GatewayStatus> {
        let mut datacenters = self.gateway().statuses();
        let found = tokio::time::timeout(
            within,
            datacenters.wait_for(|datacenters| {
                let state = datacenters
                    .iter()
                    .find(|s| {
                        s.record
                            .as_ref()
                            .is_some_and(|s| s.datacenter == datacenter)
                    })
                    .map(GatewayStatus::state);
                state == expected
            }),
        )
        .await
        .map(|r| r.unwrap().as_ref().clone());
        found.unwrap_or_else(|_| {
            panic!(
                "{} never saw {datacenter} {expected:?}: {:#?}",
                self.plan.config.datacenter,
                self.gateway().statuses().borrow()
            )
        })
    }

    pub async fn linked(&self, datacenter: &str) -> Vec<GatewayStatus> {
        self.state(datacenter, Some(GatewayState::Linked), TEST_TIMEOUT)
            .await
    }
}

impl Drop for TestDatacenter {
    fn drop(&mut self) {
        drop(self.gateway.take());
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// Stub server, which records what it receives.
#[derive(Default)]
pub struct StubServer {
    pub datacenter: String,
    pub begun: AtomicUsize,
    /// Calls that were cancelled before the answer was complete.
    pub dropped: AtomicUsize,
    pub last_peer: std::sync::Mutex<Option<Peer>>,
    pub last_headers: std::sync::Mutex<HeaderMap>,
    /// Writes received, including retries.
    pub arrivals: AtomicUsize,
    /// Effects of the writes by idempotency key, as the servers' log keeps them.
    pub effects: std::sync::Mutex<BTreeMap<u128, String>>,
    /// Milliseconds between the effect of a write and its answer.
    pub slow_ms: AtomicU64,
    /// Whether the server leaves writes unanswered.
    pub mute: std::sync::atomic::AtomicBool,
    /// Summary of the server's catalog.
    pub catalog: watch::Sender<SummaryReply>,
}

/// Response with one message.
pub fn unary(message: &impl prost::Message) -> Response {
    let mut data = vec![0];
    data.extend_from_slice(&u32::try_from(message.encoded_len()).unwrap().to_be_bytes());
    message.encode(&mut data).unwrap();
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", HeaderValue::from_static("0"));
    let frames = vec![
        Ok::<_, tonic::Status>(Frame::data(data.into())),
        Ok(Frame::trailers(trailers)),
    ];
    let mut response =
        http::Response::new(Body::new(StreamBody::new(futures::stream::iter(frames))));
    response
        .headers_mut()
        .insert("content-type", HeaderValue::from_static("application/grpc"));
    response
}

struct Guard(Arc<StubServer>, bool);
impl Drop for Guard {
    fn drop(&mut self) {
        if !self.1 {
            self.0.dropped.fetch_add(1, Ordering::SeqCst);
        }
    }
}

pub fn channel(toy: &Arc<StubServer>) -> Channel {
    let toy = Arc::clone(toy);
    Channel::from_fn(move |request: Request| {
        let toy = Arc::clone(&toy);
        async move { Ok(toy_answer(toy, request).await) }
    })
}

async fn toy_answer(toy: Arc<StubServer>, request: Request) -> Response {
    if request.uri().path() == SUMMARY {
        // The gateway itself watches the catalog summary; tests do not count these calls.
        let asked = meta::Meta::read(request.headers());
        let mut changed = toy.catalog.subscribe();
        let summary = *changed
            .wait_for(|summary| summary.index > asked.min_index)
            .await
            .unwrap();
        return unary(&summary);
    }
    toy.begun.fetch_add(1, Ordering::SeqCst);

    let mut guard = Guard(Arc::clone(&toy), false);
    *toy.last_peer.lock().unwrap() = request.extensions().get::<Peer>().cloned();
    *toy.last_headers.lock().unwrap() = request.headers().clone();
    let path = request.uri().path().to_owned();
    let named = meta::IdempotencyKey::from_headers(request.headers()).map(|call| call.id);
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", HeaderValue::from_static("0"));

    let body = match path.as_str() {
        NEVER => std::future::pending().await,
        // Sends a number every few milliseconds, forever.
        SUBSCRIBE => {
            let ticks = futures::stream::unfold((0_u32, guard), |(n, guard)| async move {
                tokio::time::sleep(Duration::from_millis(if n < 3 { 0 } else { 5 })).await;
                Some((
                    Ok::<_, tonic::Status>(Frame::data(Bytes::copy_from_slice(&n.to_be_bytes()))),
                    (n + 1, guard),
                ))
            });
            Body::new(StreamBody::new(ticks))
        }
        _ => {
            let data = request
                .into_body()
                .collect()
                .await
                .map(http_body_util::Collected::to_bytes);
            let data = match data {
                Ok(data) => data,
                Err(status) => return status.into_http(),
            };
            if path == APPLY {
                toy.arrivals.fetch_add(1, Ordering::SeqCst);
                let mut effects = toy.effects.lock().unwrap();
                // A write without a key takes effect each time.
                let id = named.unwrap_or(effects.len() as u128);
                effects
                    .entry(id)
                    .or_insert_with(|| String::from_utf8_lossy(&data).into_owned());
            }
            if path == APPLY {
                tokio::time::sleep(Duration::from_millis(toy.slow_ms.load(Ordering::SeqCst))).await;
            }
            if path == APPLY && toy.mute.load(Ordering::SeqCst) {
                std::future::pending::<()>().await;
            }
            guard.1 = true;
            let frames = vec![
                Ok::<_, tonic::Status>(Frame::data(data)),
                Ok(Frame::trailers(trailers)),
            ];
            Body::new(StreamBody::new(futures::stream::iter(frames)))
        }
    };
    let mut response = http::Response::new(body);
    response
        .headers_mut()
        .insert("content-type", HeaderValue::from_static("application/grpc"));
    response.headers_mut().insert(
        "x-answered-by",
        HeaderValue::from_str(&toy.datacenter).unwrap(),
    );
    response
}

pub fn request(path: &str, datacenter: &str, body: impl Into<Bytes>) -> Request {
    let body = Body::new(http_body_util::Full::new(body.into()).map_err(|never| match never {}));
    let mut request = http::Request::post(path).body(body).unwrap();
    request
        .headers_mut()
        .insert(meta::DATACENTER, HeaderValue::from_str(datacenter).unwrap());
    request
}

/// Answering datacenter and body, or reason and text of the refusal.
pub type Answer = Result<(String, Bytes), (Reason, String)>;

pub async fn send_request(
    channel: &Channel,
    path: &str,
    datacenter: &str,
    body: impl Into<Bytes>,
) -> Answer {
    read(channel.call(request(path, datacenter, body)).await.unwrap()).await
}

pub async fn read(response: Response) -> Answer {
    let refused = |headers: &HeaderMap| {
        tonic::Status::from_header_map(headers)
            .filter(|s| s.code() != tonic::Code::Ok)
            .map(|s| (Reason::from_status(&s), s.message().to_owned()))
    };
    if let Some(refusal) = refused(response.headers()) {
        return Err(refusal);
    }
    let by = response
        .headers()
        .get("x-answered-by")
        .map_or("", |v| v.to_str().unwrap())
        .to_owned();
    let collected = response.into_body().collect().await.unwrap();
    if let Some(refusal) = collected.trailers().and_then(refused) {
        return Err(refusal);
    }
    assert!(
        collected
            .trailers()
            .is_some_and(|t| t.contains_key("grpc-status")),
        "no trailers came"
    );
    Ok((by, collected.to_bytes()))
}

/// Retries until the datacenter answers, and returns how long that took.
pub async fn answered(dc: &TestDatacenter, datacenter: &str) -> Duration {
    let started = Instant::now();
    loop {
        match send_request(&dc.channel(), GET, datacenter, "x").await {
            Ok((by, _)) => {
                assert_eq!(by, datacenter, "who answered");
                return started.elapsed();
            }
            Err(reason) => {
                assert!(
                    started.elapsed() < TEST_TIMEOUT,
                    "{datacenter} from {}: {reason:?}",
                    dc.plan.config.datacenter
                )
            }
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Waits until the condition holds.
pub async fn until(what: &str, mut so: impl FnMut() -> bool) {
    let end = Instant::now() + TEST_TIMEOUT;
    while !so() {
        assert!(Instant::now() < end, "not within {TEST_TIMEOUT:?}: {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Waits until a gateway has this address in its file, which it writes some time after a change.
pub async fn wait_for_saved_address(dir: &Path, address: SocketAddr) {
    let file = dir.join("wan-sites.pb");
    let address = address.to_string();
    let has = |bytes: Vec<u8>| {
        bytes
            .windows(address.len())
            .any(|text| text == address.as_bytes())
    };
    until("the address on disk", || {
        std::fs::read(&file).is_ok_and(has)
    })
    .await;
}

/// Waits until a hub is linked with this many datacenters.
pub async fn all_linked(hub: &TestDatacenter, count: usize) {
    let linked = |datacenters: &Arc<Vec<GatewayStatus>>| {
        datacenters
            .iter()
            .filter(|s| !s.local && s.state() == GatewayState::Linked)
            .count()
            == count
    };
    let mut datacenters = hub.gateway().statuses();
    drop(
        tokio::time::timeout(TEST_TIMEOUT, datacenters.wait_for(linked))
            .await
            .expect("not all are linked")
            .unwrap(),
    );
}

pub fn gateway_of(toy: &StubServer, datacenter: &str) -> bool {
    toy.last_peer
        .lock()
        .unwrap()
        .as_ref()
        .is_some_and(|p| p.verified && p.has_role(Role::Gateway, datacenter))
}

/// dc1 only dials out and is linked with dc2. Both gateways show the link.
pub async fn linked_pair() -> (Federation, TestDatacenter, TestDatacenter) {
    let federation = Federation::new(&["dc1", "dc2"]);
    let two = federation.datacenter("dc2").start().await;
    let one = federation
        .datacenter("dc1")
        .outbound_only()
        .dials(&[two.addr()])
        .start()
        .await;
    one.linked("dc2").await;
    two.linked("dc1").await;
    (federation, one, two)
}
