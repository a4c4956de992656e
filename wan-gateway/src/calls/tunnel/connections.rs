//! Connections of the tunnel between two gateways, and the streams of flows on them.
#![allow(
    clippy::disallowed_methods,
    reason = "dials, serves streams under deadlines, and owns their tasks"
)]

mod liveness;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use causeway_certs::signed_statement::verify_gateway;
use causeway_proto::channel::{Channel, Request, Response, TransportError};
use causeway_proto::federation::{OpenFlows, open_flows};
use causeway_proto::frame::{self, Item};
use causeway_proto::meta::Meta;
use causeway_proto::rejection::{NO_PATH, Reason, limit_reached};
use causeway_proto::tunnel;
use causeway_util::quota::Quotas;
use causeway_util::tasks::Tasks;
use futures::future::{BoxFuture, join_all};
use http::{HeaderMap, HeaderValue, StatusCode};
use parking_lot::{Mutex, MutexGuard};
use rustls_pki_types::UnixTime;
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, Sleep, interval, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;

use self::liveness::{LIVENESS_INTERVAL, SILENCE_TIMEOUT, Silence, is_dead};
use super::avoided::{Avoided, PathId};
use super::pass;
use crate::calls::relay::streams::PRIORITY;
use crate::calls::routes::Routes;
use crate::calls::siblings::{Sibling, is_from_sibling};
use crate::calls::stream::{Incoming, Outgoing};
use crate::config::Config;
use crate::directory::NameStatus;
use crate::link::connection::handle::Link;
use crate::link::peer_limits::{self, Bound, SlowedAddresses};
use crate::link::{State, connection as links};
use crate::transport::connection::{RecvHalf, SendHalf, Transport};
use crate::transport::dialler::Dialler;
use crate::transport::fault::DialError;
use crate::transport::happy_eyeballs::race::DialTarget;
use crate::transport::quic::socket::io::Socket;
use crate::transport::quic::socket::{are_far, is_bulk};
use crate::transport::traffic::{Traffic, Urgency};
use crate::transport::{CloseCode, DelayedTransport, SendError, TransportKind};

/// Timeout for a dial. Agents wait for an answer a little longer, in which flows may begin over a
/// link.
const DIAL_TIMEOUT: Duration = Duration::from_millis(2500);
/// Timeout for the other end's dial.
const PEER_DIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// Head start of QUIC over TCP beyond two round trips; a lost first packet is retransmitted in that
/// time.
const TCP_DIAL_DELAY: Duration = Duration::from_millis(500);
/// After an outage, the race of a dial is won by chance. So until a link over TCP has this age, it is no
/// evidence against UDP.
const SETTLED_LINK_AGE: Duration = Duration::from_secs(5);
/// Timeout for opening a stream, and for writing a response head.
const OPEN_STREAM_TIMEOUT: Duration = Duration::from_secs(2);
/// Connections from one datacenter.
const MAX_CONNECTIONS: usize = 16;
/// Pending dials requested by one datacenter: one for each of its gateways.
const MAX_REQUESTED_DIALS: usize = 16;
/// TCP connections to one datacenter. Several, since a lost packet blocks all flows on its
/// connection.
const MAX_TCP_CONNECTIONS: usize = 4;
/// Initial and highest limit of concurrent streams; quinn allocates a table entry for each in
/// advance.
const INITIAL_MAX_STREAMS: usize = 1024;
const MAX_STREAMS: usize = 32_768;
/// Delay after a refused stream, for each connection of its datacenter.
const REFUSAL_DELAY: Duration = Duration::from_millis(1);
/// Flow control window of a connection, in bytes.
const WIDE_WINDOW_BYTES: u32 = 64 << 20;
/// Connections of one datacenter with large windows, over UDP and over TCP each. Further ones keep
/// the initial window.
const MAX_WIDE_CONNECTIONS: usize = 4;
/// Interval at which certificates are checked for expiry.
const CERTIFICATE_CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// Time for which flows use links after no connection could be established.
const REDIAL_DELAY: Duration = Duration::from_secs(30);
/// Longest time for which the start of a frame waits for its rest.
const PARTIAL_FRAME_TIMEOUT: Duration = Duration::from_millis(50);
/// Timeout for a peer to confirm that it opens no more streams on a connection.
const CLOSING_TIMEOUT: Duration = Duration::from_secs(1);
/// The time after that in which its last flows can reach their instances and get a response.
const CLOSING_GRACE_PERIOD: Duration = Duration::from_millis(250);

/// Dependencies of the tunnel.
pub(crate) struct Parts {
    pub(crate) config: Arc<Config>,
    pub(crate) dialler: Dialler,
    pub(crate) udp: Arc<Socket>,
    pub(crate) routes: Arc<ArcSwap<Routes>>,
    pub(crate) removed: Arc<ArcSwap<BTreeSet<String>>>,
    /// Client addresses slowed down for having too many connections.
    pub(crate) slowed: Arc<SlowedAddresses>,
    /// Serves flows from other datacenters; `None`: they are refused.
    pub(crate) services: Option<Channel>,
    pub(crate) tasks: Tasks,
    pub(crate) stop: CancellationToken,
}

/// Why no connection for flows was established. Flows then use the link.
#[derive(Debug, thiserror::Error)]
enum ConnectError {
    #[error("the last dial failed")]
    RecentFailure,
    /// Beyond a proxy or a relay, only the probes of a link notice that the path is dead.
    #[error("the link is over {}", .0.as_str())]
    IndirectLink(TransportKind),
    #[error("the other gateway, which must dial, does not")]
    PeerDidNotDial,
    #[error(transparent)]
    Dial(#[from] DialError),
    #[error("{0} was removed from the federation")]
    Removed(String),
    #[error("{0} has {max} connections for flows", max = MAX_CONNECTIONS)]
    TooManyConnections(String),
}

/// A connection that carries flows.
struct Connection {
    number: u64,
    transport: Transport,
    datacenter: String,
    /// Whether we dialled it for one of several gateways behind an address. Another one may have to
    /// forward it, so our own flows avoid it.
    is_detour: bool,
    /// Limit on streams of its datacenter.
    stream_permits: Arc<Semaphore>,
    /// Streams of the peer, and ours.
    serving: AtomicUsize,
    busy: AtomicUsize,
    /// Whether the peer has said that it stops, or has fallen silent.
    is_closing: AtomicBool,
    traffic: Arc<Traffic>,
}

impl Connection {
    fn takes_new_flows(&self) -> bool {
        self.transport.is_open() && !self.is_closing.load(Ordering::Relaxed)
    }

    /// Closes the connection once it has been silent for too long, for a caller that expects a response.
    /// TCP does not notice a frozen gateway, whose kernel still acknowledges everything.
    async fn close_if_silent(&self) {
        let mut silence = Silence::new(Instant::now());
        let limit = SILENCE_TIMEOUT + 2 * self.transport.rtt();
        while silence.measure(Instant::now(), self.transport.progress()) <= limit {
            sleep(LIVENESS_INTERVAL).await;
        }
        // Closing takes a moment, and the caller opens its next stream at once.
        self.is_closing.store(true, Ordering::Relaxed);
        self.transport.close(CloseCode::Silent);
    }

    /// Asks the peer for no more streams, and waits until it has ended the stream of that request.
    async fn announce_closing(&self) -> Option<()> {
        let head = frame::request_head(tunnel::CLOSING, &HeaderMap::new()).ok()?;
        let (send, recv) = self.transport.open_bi().await.ok()?;
        let mut out = Outgoing::new(send, PRIORITY, Arc::clone(&self.traffic));
        out.write(&mut [head]).await.ok()?;
        let mut answer = Incoming::new(recv, Arc::clone(&self.traffic));
        answer.next().await.ok().map(drop)
    }
}

#[derive(Default)]
struct Peer {
    connections: Vec<Arc<Connection>>,
    /// Limit on its streams.
    stream_permits: Option<Arc<Semaphore>>,
    /// Held while dialling: one dial at a time.
    dialling: Arc<tokio::sync::Mutex<()>>,
    arrived: Arc<Notify>,
    /// Until when flows use links, after a failed dial.
    over_links: Option<Instant>,
    /// When UDP may be tried again beside TCP connections.
    udp_at: Option<Instant>,
    avoided: Avoided,
}

impl Peer {
    /// The best connection, if there are at least `enough`. Over QUIC a single one will do, unless
    /// all [`MAX_CONNECTIONS`] are wanted. Only then do detours count.
    fn best(&self, enough: usize) -> Option<Arc<Connection>> {
        let counts = |c: &&Arc<Connection>| {
            c.takes_new_flows() && (!c.is_detour || enough == MAX_CONNECTIONS)
        };
        let up = || self.connections.iter().filter(counts);
        let cost = |c: &&Arc<Connection>| match c.transport.kind() {
            TransportKind::Quic => (0, 0, c.transport.rtt()),
            _ => (1, c.busy.load(Ordering::Relaxed), c.transport.rtt()),
        };
        let will_do =
            |best: &&Arc<Connection>| best.transport.kind().is_quic() && enough < MAX_CONNECTIONS;
        up().min_by_key(cost)
            .filter(|best| will_do(best) || up().count() >= enough)
            .cloned()
    }

    /// How many connections are enough, if one is to be dialled now beside a link of this kind.
    /// `is_busy`: whether the best one, over TCP, carries flows.
    fn desired_connections(
        &mut self,
        now: Instant,
        link: TransportKind,
        is_busy: bool,
    ) -> Option<usize> {
        let enough = match link {
            TransportKind::Quic => MAX_CONNECTIONS,
            _ if is_busy => MAX_TCP_CONNECTIONS,
            _ => return None,
        };
        if self.dialling.try_lock().is_err() || self.best(enough).is_some() {
            return None;
        }
        if enough == MAX_CONNECTIONS {
            if self.udp_at.is_some_and(|at| now < at) {
                return None;
            }
            self.udp_at = Some(now + REDIAL_DELAY);
        }
        Some(enough)
    }
}

struct Inner {
    parts: Parts,
    peers: Mutex<BTreeMap<String, Peer>>,
    /// Pending dials requested by other datacenters.
    requested_dials: Arc<Quotas<String>>,
    connections_made: AtomicU64,
    /// The flows of this datacenter's agents, by their datacenter and service.
    open_flows: Arc<Quotas<(String, String)>>,
}

/// The gateway's part of the tunnel; cheap to clone.
#[derive(Clone)]
pub(crate) struct Tunnel(Arc<Inner>);

impl std::fmt::Debug for Tunnel {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Tunnel")
    }
}

/// The connection or link for a flow's stream.
enum FlowPath {
    Own(Arc<Connection>),
    Link(Arc<Link>),
}

/// The next hop of a flow's stream.
enum Hop {
    Out(FlowPath),
    Sibling(Arc<Sibling>),
}

impl Hop {
    fn id(&self) -> PathId {
        match self {
            Self::Out(FlowPath::Own(connection)) => PathId::Connection(connection.number),
            Self::Out(FlowPath::Link(link)) => PathId::Link(link.id),
            Self::Sibling(sibling) => PathId::Sibling(sibling.name.clone()),
        }
    }
}

impl FlowPath {
    async fn open(&self) -> Result<(SendHalf, RecvHalf, Arc<Traffic>), SendError> {
        let (transport, traffic) = match self {
            Self::Own(connection) => (&connection.transport, &connection.traffic),
            Self::Link(link) => (&link.conn, &link.traffic),
        };
        let (send, recv) = transport.open_bi().await?;
        Ok((send, recv, Arc::clone(traffic)))
    }

    /// Completes if a response will not come. Links and QUIC have probes that show it.
    async fn unanswered(&self) {
        match self {
            Self::Own(it) if !it.transport.kind().is_quic() => it.close_if_silent().await,
            Self::Own(_) | Self::Link(_) => std::future::pending().await,
        }
    }

    /// Completes once flows must leave the path. A connection of their own is closed instead.
    fn abandoned(&self, routes: &Arc<ArcSwap<Routes>>) -> BoxFuture<'static, ()> {
        match self {
            Self::Own(_) => Box::pin(std::future::pending()),
            Self::Link(link) => {
                let link = Arc::clone(link);
                let routes = Arc::clone(routes);
                Box::pin(async move { replaceable(&link, &routes).await })
            }
        }
    }
}

/// Completes once a link is lost, or is silent while another one to its datacenter answers.
async fn replaceable(link: &Link, routes: &ArcSwap<Routes>) {
    let mut state = link.watch();
    loop {
        // An error means that the link is closed.
        let is_closed = state.wait_for(|s| *s >= State::Suspected).await.is_err();
        if is_closed || link.state() >= State::Lost {
            return;
        }
        let table = routes.load_full();
        if table.pick(&link.datacenter, &[link.id]).is_some() {
            return;
        }
        tokio::select! {
            _ = state.changed() => {}
            () = table.replaced() => {}
        }
    }
}

/// Counts a flow of ours on its connection until it is dropped.
struct ActiveFlow(Option<Arc<Connection>>);

impl ActiveFlow {
    fn new(path: &FlowPath) -> Self {
        let FlowPath::Own(connection) = path else {
            return Self(None);
        };
        connection.busy.fetch_add(1, Ordering::Relaxed);
        Self(Some(Arc::clone(connection)))
    }
}

impl Drop for ActiveFlow {
    fn drop(&mut self) {
        if let Some(connection) = &self.0 {
            connection.busy.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

impl Tunnel {
    pub(crate) fn new(parts: Parts) -> Self {
        Self(Arc::new(Inner {
            parts,
            peers: Mutex::default(),
            requested_dials: Arc::default(),
            connections_made: AtomicU64::new(0),
            open_flows: Arc::default(),
        }))
    }

    /// Opens a flow to another datacenter, for an agent of our own.
    pub(crate) async fn call(&self, request: Request) -> Response {
        Box::pin(self.0.open(request))
            .await
            .unwrap_or_else(Status::into_http)
    }

    /// Lets the flows that are on their way to this gateway arrive before it stops. Their callers
    /// could not ask it afterwards whether it has delivered their first bytes.
    pub(crate) async fn drain(&self) {
        let connections: Vec<Arc<Connection>> = {
            let peers = self.0.peers();
            let all = peers.values().flat_map(|peer| &peer.connections);
            all.cloned().collect()
        };
        let announcements = join_all(connections.iter().map(|open| open.announce_closing()));
        let _ = timeout(CLOSING_TIMEOUT, announcements).await;
        if connections
            .iter()
            .any(|connection| connection.serving.load(Ordering::Relaxed) > 0)
        {
            sleep(CLOSING_GRACE_PERIOD).await;
        }
    }

    /// Forwards messages of our agents that end flows.
    pub(crate) async fn end_here(&self, request: Request) -> Result<Response, TransportError> {
        match &self.0.parts.services {
            Some(services) => services.call(request).await,
            None => Ok(Reason::Refused
                .status("this gateway does not accept flows")
                .into_http()),
        }
    }

    /// The flows that agents of this datacenter have open through this gateway.
    pub(crate) fn open_flows(&self) -> OpenFlows {
        let count = |((datacenter, service), open)| open_flows::Count {
            datacenter,
            service,
            open: open as u64,
        };
        let all = self.0.open_flows.by_holder().into_iter();
        OpenFlows {
            counts: all.map(count).collect(),
        }
    }

    /// The datacenters that have flows on connections of their own.
    pub(crate) fn datacenters_in_use(&self) -> Vec<String> {
        let has_flows = |c: &Arc<Connection>| {
            c.busy.load(Ordering::Relaxed) + c.serving.load(Ordering::Relaxed) > 0
        };
        let peers = self.0.peers();
        let in_use = peers
            .iter()
            .filter(|(_, peer)| peer.connections.iter().any(has_flows));
        in_use.map(|(datacenter, _)| datacenter.clone()).collect()
    }

    /// Adds an accepted connection.
    pub(crate) fn accepted(&self, transport: Transport) {
        let identities = self.0.parts.dialler.tls.identities(&transport.chain());
        let datacenter = self.0.parts.dialler.tls.datacenter_of(&identities);
        match datacenter.filter(|dc| *dc != self.0.parts.config.datacenter) {
            Some(datacenter) => drop(self.0.add_connection(transport, datacenter, false)),
            None => transport.close(CloseCode::Identity),
        }
    }

    /// Closes the connections of a datacenter whose name belongs to another one, and ends its
    /// flows.
    pub(crate) fn cut_off(&self, datacenter: &str) {
        for connection in self
            .0
            .peers()
            .get(datacenter)
            .into_iter()
            .flat_map(|peer| &peer.connections)
        {
            connection.transport.close(CloseCode::NameTaken);
        }
        let inner = Arc::clone(&self.0);
        let datacenter = datacenter.to_owned();
        self.0
            .parts
            .tasks
            .spawn(async move { inner.end_flows(&datacenter).await });
    }

    /// Dials a connection for flows beside a link that we dialled, at the peer's request.
    pub(crate) fn dial_for(&self, link: Arc<Link>, gateway: Option<String>) {
        let Some(quota) = self.0.requested_dials.try_reserve(
            link.datacenter.clone(),
            1,
            MAX_REQUESTED_DIALS,
            usize::MAX,
        ) else {
            return peer_limits::count(&link.datacenter, Bound::Dials);
        };
        let inner = Arc::clone(&self.0);
        let stop = self.0.parts.stop.clone();
        self.0.parts.tasks.spawn(async move {
            let connecting = Box::pin(inner.connection_beside(&link, MAX_CONNECTIONS, gateway));
            if let Some(Err(reason)) = stop.run_until_cancelled(connecting).await {
                tracing::debug!(
                    datacenter = link.datacenter,
                    why = reason.to_string(),
                    "cannot connect for flows"
                );
                stop.run_until_cancelled(links::decline_tunnel_connection(Arc::clone(&link)))
                    .await;
            }
            drop(quota);
        });
    }

    /// Ends the flows of a datacenter whose gateway is no longer trusted, unless they find another
    /// connection.
    pub(crate) fn end_untrusted(&self, datacenter: &str) {
        let inner = Arc::clone(&self.0);
        let stop = self.0.parts.stop.clone();
        let datacenter = datacenter.to_owned();
        self.0
            .parts
            .tasks
            .spawn(async move { stop.run_until_cancelled(inner.end_flows(&datacenter)).await });
    }

    /// Serves a flow that arrives over a link, for lack of another connection.
    pub(crate) async fn serve(
        &self,
        from: &str,
        headers: &HeaderMap,
        incoming: Incoming,
        out: Outgoing,
    ) {
        Box::pin(
            self.0
                .serve(from, headers, incoming, out.with_priority(PRIORITY)),
        )
        .await;
    }
}

impl Inner {
    fn peers(&self) -> MutexGuard<'_, BTreeMap<String, Peer>> {
        self.peers.lock()
    }

    async fn open(self: &Arc<Self>, request: Request) -> Result<Response, Status> {
        let (parts, body) = request.into_parts();
        let own = &self.parts.config.datacenter;
        let target = Meta::read(&parts.headers)
            .datacenter
            .filter(|target| target != own);
        let target =
            target.ok_or_else(|| Reason::Invalid.status("flows go to other datacenters only"))?;
        let mut headers = HeaderMap::new();
        Meta {
            datacenter: Some(target.clone()),
            ..Meta::default()
        }
        .write(&mut headers);
        tunnel::copy_caller(&parts.headers, &mut headers);

        let is_passed_on = is_from_sibling(&parts.headers, own);
        let (hop, has_alternative) = self
            .select_hop(&target, is_passed_on)
            .await
            .map_err(tunnel::unsent)?;
        if (has_alternative || is_passed_on) && parts.headers.contains_key(tunnel::HAS_ALTERNATIVE)
        {
            headers.insert(tunnel::HAS_ALTERNATIVE, HeaderValue::from_static("1"));
        }
        let id = hop.id();
        let mut response = match hop {
            Hop::Out(path) => self.send(&target, path, &headers, body).await?,
            Hop::Sibling(sibling) => sibling
                .open_stream(tunnel::OPEN, headers, body)
                .await
                .map_err(|error| match error.sent {
                    true => no_path(&target, error.text),
                    false => tunnel::unsent(no_path(&target, error.text)),
                })?,
        };
        if !is_passed_on {
            let service = parts
                .headers
                .get(tunnel::SERVICE)
                .map(HeaderValue::as_bytes);
            let service = String::from_utf8_lossy(service.unwrap_or_default()).to_lowercase();
            let key = (target.clone(), service);
            let counted = self.open_flows.try_reserve(key, 1, usize::MAX, usize::MAX);
            response = response.map(|body| pass::holding(body, counted));
        }
        let is_isolated = response.headers().contains_key(tunnel::ISOLATED);
        let mut peers = self.peers();
        if is_isolated || peers.contains_key(&target) {
            let avoided = &mut peers.entry(target).or_default().avoided;
            avoided.record(Instant::now(), id, is_isolated);
        }
        // A sibling need not avoid this gateway while it has other paths.
        if has_alternative {
            response.headers_mut().remove(tunnel::ISOLATED);
        }
        Ok(response)
    }

    /// The next hop of a new stream, and whether another one is left to try if it leads to an isolated
    /// gateway. `is_passed_on`: whether a sibling has sent the stream.
    async fn select_hop(
        self: &Arc<Self>,
        datacenter: &str,
        is_passed_on: bool,
    ) -> Result<(Hop, bool), Status> {
        let usual = if let Some(sibling) = self.sibling_for(datacenter)
            && !is_passed_on
        {
            // A link of our own saves later flows a hop, and outlives the sibling.
            let routes = self.parts.routes.load();
            routes.request_link(datacenter, Urgency::Foreground);
            Hop::Sibling(sibling)
        } else {
            Hop::Out(self.select_path(datacenter).await?)
        };
        let routes = self.parts.routes.load();
        let peers = self.peers();
        let now = Instant::now();
        let (links, siblings) = routes.ways(datacenter);
        let links = links.iter().filter(|link| link.state() == State::Up);
        let siblings = if is_passed_on { &[][..] } else { siblings };
        let siblings = siblings.iter();
        let peer = match peers.get(datacenter) {
            Some(peer) if !peer.avoided.is_empty() => peer,
            _ => return Ok((usual, links.count() + siblings.len() > 1)),
        };

        let own = peer.connections.iter();
        let others = own
            .filter(|connection| connection.takes_new_flows())
            .map(|connection| Hop::Out(FlowPath::Own(Arc::clone(connection))))
            .chain(links.map(|link| Hop::Out(FlowPath::Link(Arc::clone(link)))))
            .chain(siblings.map(|sibling| Hop::Sibling(Arc::clone(sibling))));
        let is_welcome = |hop: &Hop| !peer.avoided.has(now, &hop.id());
        let mut others = others.filter(is_welcome);
        if is_welcome(&usual) {
            return Ok((usual, true));
        }
        match others.next() {
            Some(other) => Ok((other, true)),
            None => Ok((usual, false)),
        }
    }

    /// Opens a stream to another datacenter.
    async fn send(
        &self,
        datacenter: &str,
        path: FlowPath,
        headers: &HeaderMap,
        body: Body,
    ) -> Result<Response, Status> {
        let unreachable = |reason: String| no_path(datacenter, reason);
        let unsent = |reason: String| tunnel::unsent(unreachable(reason));
        let head = frame::request_head(tunnel::OPEN, headers)
            .map_err(|e| Reason::Invalid.status(e.to_string()))?;
        let busy = ActiveFlow::new(&path);
        let (send, recv, traffic) = timeout(OPEN_STREAM_TIMEOUT, path.open())
            .await
            .map_err(|_| unsent("the other gateway allows no more streams".to_owned()))?
            .map_err(|e| unsent(e.to_string()))?;

        let open = traffic.open_call(Urgency::Foreground);
        let mut out = Outgoing::new(send, PRIORITY, Arc::clone(&traffic));
        out.write(&mut [head])
            .await
            .map_err(|e| unsent(e.to_string()))?;
        let cancelled = out.cancelled();
        let stop = self.parts.stop.clone();
        let abandoned = path.abandoned(&self.parts.routes);
        self.parts.tasks.spawn(async move {
            tokio::select! {
                () = pass::write(body, out) => {}
                () = cancelled => {}
                () = abandoned => {}
                () = stop.cancelled() => {}
            }
            drop((busy, open));
        });

        let mut incoming = Incoming::new(recv, traffic);
        let mut abandoned = path.abandoned(&self.parts.routes);
        let head = tokio::select! {
            head = incoming.next() => head,
            () = &mut abandoned => return Err(unreachable(pass::SILENT.to_owned())),
            () = path.unanswered() => return Err(unreachable("its gateway is silent".to_owned())),
        };
        match head {
            Ok(Some(Item::Head {
                status, headers, ..
            })) => {
                let mut response = Response::new(pass::body(incoming, abandoned, hold));
                *response.status_mut() =
                    StatusCode::from_u16(status).unwrap_or(StatusCode::BAD_GATEWAY);
                *response.headers_mut() = headers;
                Ok(response)
            }
            Ok(_) => Err(unreachable("its gateway did not answer".to_owned())),
            Err(cut) => Err(unreachable(cut.to_string())),
        }
    }

    /// The gateway of our datacenter that carries new flows to a datacenter, if this one has
    /// neither a connection nor a link.
    fn sibling_for(&self, datacenter: &str) -> Option<Arc<Sibling>> {
        let sibling = Arc::clone(self.parts.routes.load().siblings(datacenter).first()?);
        if self.best_connection(datacenter, 1).is_some() {
            return None;
        }
        Some(sibling)
    }

    fn best_connection(&self, datacenter: &str, enough: usize) -> Option<Arc<Connection>> {
        self.peers().get(datacenter)?.best(enough)
    }

    /// Opens another connection if the best one uses TCP, and is busy or UDP works again.
    fn relieve(self: &Arc<Self>, connection: &Connection) {
        let datacenter = &connection.datacenter;
        if connection.transport.kind().is_quic() {
            return;
        }
        let Some(link) = self.parts.routes.load().pick(datacenter, &[]) else {
            return;
        };
        let is_busy = connection.busy.load(Ordering::Relaxed) > 0;
        let desired =
            |peer: &mut Peer| peer.desired_connections(Instant::now(), link.conn.kind(), is_busy);
        let Some(enough) = self.peers().get_mut(datacenter).and_then(desired) else {
            return;
        };
        let inner = Arc::clone(self);
        let stop = self.parts.stop.clone();
        self.parts.tasks.spawn(async move {
            // An error leaves the flows on the existing one.
            let _ = stop
                .run_until_cancelled(Box::pin(inner.connection_beside(&link, enough, None)))
                .await;
        });
    }

    /// Selects the connection or link for a new flow.
    async fn select_path(self: &Arc<Self>, datacenter: &str) -> Result<FlowPath, Status> {
        loop {
            if let Some(connection) = self.best_connection(datacenter, 1) {
                self.relieve(&connection);
                return Ok(FlowPath::Own(connection));
            }
            let link = self.link(datacenter).await?;
            if self.uses_links(datacenter) {
                return Ok(FlowPath::Link(link));
            }
            let connected = tokio::select! {
                connected = Box::pin(self.connection_beside(&link, 1, None)) => connected,
                // The next one is dialled beside the link that answers.
                () = replaceable(&link, &self.parts.routes) => continue,
            };
            return Ok(match connected {
                Ok(connection) => FlowPath::Own(connection),
                Err(reason) => {
                    tracing::debug!(datacenter, why = reason.to_string(), "flows use the link");
                    FlowPath::Link(link)
                }
            });
        }
    }

    /// Whether new flows use links, since the last dial failed.
    fn uses_links(&self, datacenter: &str) -> bool {
        let over_links = self
            .peers()
            .get(datacenter)
            .and_then(|peer| peer.over_links);
        over_links.is_some_and(|until| Instant::now() < until)
    }

    /// Waits for a link to the datacenter, if one may come up shortly.
    async fn link(&self, datacenter: &str) -> Result<Arc<Link>, Status> {
        let found = async {
            loop {
                let table = self.parts.routes.load_full();
                if table.known(datacenter) != NameStatus::Yes {
                    return Err(Reason::NoPath.status(NO_PATH));
                }
                if let Some(link) = table.pick(datacenter, &[]) {
                    return Ok(link);
                }
                table.request_link(datacenter, Urgency::Foreground);
                if !table.may_be_linked_soon(datacenter) {
                    return Err(table.unreachable(std::time::Instant::now(), datacenter));
                }
                table.replaced().await;
            }
        };
        let late =
            || Reason::Unreachable.status(format!("the links to {datacenter} do not answer"));
        timeout(DIAL_TIMEOUT, found).await.map_err(|_| late())?
    }

    /// Returns a connection for flows between the gateways of this link. Unless there are `enough`,
    /// the end that can dial opens another one.
    ///
    /// `gateway` is the peer that has asked for it. For our own flows, any gateway behind the link's
    /// address will do.
    async fn connection_beside(
        self: &Arc<Self>,
        link: &Arc<Link>,
        enough: usize,
        gateway: Option<String>,
    ) -> Result<Arc<Connection>, ConnectError> {
        let datacenter = &link.datacenter;
        let (dialling, arrived) = {
            let mut peers = self.peers();
            let peer = peers.entry(datacenter.clone()).or_default();
            (Arc::clone(&peer.dialling), Arc::clone(&peer.arrived))
        };
        let _one = dialling.lock().await;
        if let Some(connection) = self.best_connection(datacenter, enough) {
            return Ok(connection);
        }
        // Flows that waited for a dial that failed do not repeat it one after the other.
        if enough == 1 && self.uses_links(datacenter) {
            return Err(ConnectError::RecentFailure);
        }
        let connected = self.connect_beside(link, gateway, &arrived).await;
        if connected.is_err() && enough == 1 {
            self.peers()
                .entry(datacenter.clone())
                .or_default()
                .over_links = Some(Instant::now() + REDIAL_DELAY);
        }
        connected
    }

    /// Dials a connection beside this link, or has the other end dial it.
    async fn connect_beside(
        self: &Arc<Self>,
        link: &Arc<Link>,
        gateway: Option<String>,
        arrived: &Notify,
    ) -> Result<Arc<Connection>, ConnectError> {
        let datacenter = &link.datacenter;
        let kind = link.conn.kind();
        if !matches!(kind, TransportKind::Quic | TransportKind::Tcp) {
            return Err(ConnectError::IndirectLink(kind));
        }
        if let Some(route) = &link.route {
            let delayed = |kind, after| DelayedTransport { kind, after };
            let head_start = link.conn.rtt() * 2 + TCP_DIAL_DELAY;
            let transports =
                transports_beside(kind, link.age(Instant::now().into_std()), head_start);
            let mut target = DialTarget {
                addresses: vec![route.address.to_string()],
                at: Some(route.via),
                expect: Some(datacenter.clone()),
                gateway,
                transports,
                deadline: DIAL_TIMEOUT,
                ..DialTarget::default()
            };
            let mut transport = Box::pin(self.parts.dialler.dial_flows(&target)).await?;
            // At the end of a blackout, the timers of retransmissions decide the race. That is no evidence
            // against UDP, and over TCP one lost packet would hold up all flows for as long as they last.
            let current = self.parts.routes.load().pick(datacenter, &[]);
            let expects_udp = kind.is_quic()
                || current.is_some_and(|link| link.conn.kind() == TransportKind::Quic);
            if expects_udp && !transport.kind().is_quic() {
                target.transports = vec![delayed(TransportKind::Quic, Duration::ZERO)];
                target.deadline = head_start;
                if let Ok(quic) = Box::pin(self.parts.dialler.dial_flows(&target)).await {
                    std::mem::replace(&mut transport, quic).close(CloseCode::Superseded);
                }
            }
            let is_detour = target.gateway.is_some() && link.shares_address();
            return self.add_connection(transport, datacenter.clone(), is_detour);
        }

        let arrival = arrived.notified();
        let declined = link.flows_declined.notified();
        let request = async {
            links::request_tunnel_connection(Arc::clone(link), &self.parts.config.node_name).await;
            tokio::select! {
                () = arrival => {}
                () = declined => {}
            }
        };
        let _ = timeout(PEER_DIAL_TIMEOUT, request).await;
        self.best_connection(datacenter, 1)
            .ok_or(ConnectError::PeerDidNotDial)
    }

    /// Adds a connection, and serves its streams.
    fn add_connection(
        self: &Arc<Self>,
        transport: Transport,
        datacenter: String,
        is_detour: bool,
    ) -> Result<Arc<Connection>, ConnectError> {
        if self.parts.removed.load().contains(&datacenter) {
            transport.close(CloseCode::Removed);
            return Err(ConnectError::Removed(datacenter));
        }
        transport.allow_streams(u32::try_from(INITIAL_MAX_STREAMS).unwrap_or(u32::MAX));
        let stream_permits = {
            let mut peers = self.peers();
            let stream_permits = &mut peers.entry(datacenter.clone()).or_default().stream_permits;
            Arc::clone(stream_permits.get_or_insert_with(|| {
                Arc::new(Semaphore::new(self.parts.config.limits.flow_streams))
            }))
        };

        let connection = Arc::new(Connection {
            number: self.connections_made.fetch_add(1, Ordering::Relaxed),
            transport,
            datacenter: datacenter.clone(),
            is_detour,
            stream_permits,
            serving: AtomicUsize::new(0),
            busy: AtomicUsize::new(0),
            is_closing: AtomicBool::new(false),
            traffic: Arc::default(),
        });

        {
            let mut peers = self.peers();
            let peer = peers.entry(datacenter.clone()).or_default();
            if peer.connections.len() >= MAX_CONNECTIONS {
                connection.transport.close(CloseCode::Full);
                if connection.transport.dialled().is_none() {
                    self.parts.slowed.refused(
                        Instant::now().into_std(),
                        connection.transport.remote().ip(),
                    );
                }
                peer_limits::count(&datacenter, Bound::FlowLinks);
                return Err(ConnectError::TooManyConnections(datacenter));
            }
            peer.connections.push(Arc::clone(&connection));
            self.widen(peer);
            peer.over_links = None;
            peer.arrived.notify_waiters();
        }

        let transport = connection.transport.kind().as_str();
        let remote = connection.transport.remote();
        tracing::info!(datacenter, transport, %remote, "flow connection established");
        let inner = Arc::clone(self);
        let served = Arc::clone(&connection);
        let began = Instant::now();
        self.parts.tasks.spawn(async move {
            let code = tokio::select! {
                () = inner.accept(&served) => CloseCode::Silent,
                code = inner.watch(&served) => code,
                () = inner.parts.dialler.tls.material().wait_until_revoked(&served.transport.chain()) => CloseCode::Distrusted,
                () = inner.parts.stop.cancelled() => CloseCode::Stopping,
            };
            served.transport.close(code);
            let reason = match code {
                CloseCode::Silent => "the other end closed it or stopped answering",
                CloseCode::Distrusted => "its certificate is no longer trusted",
                CloseCode::Removed => "its datacenter was removed",
                _ => "this gateway closed it",
            };
            tracing::info!(datacenter = served.datacenter, reason, "flow connection closed");
            if let Some(peer) = inner.peers().get_mut(&served.datacenter) {
                peer.connections.retain(|other| !Arc::ptr_eq(other, &served));
                inner.widen(peer);
                // A gateway with too many connections refuses another one after the handshake.
                if served.transport.dialled().is_some() && began.elapsed() < OPEN_STREAM_TIMEOUT {
                    peer.over_links = Some(Instant::now() + REDIAL_DELAY);
                }
            }
            if matches!(code, CloseCode::Removed | CloseCode::Distrusted) {
                inner.end_flows(&served.datacenter).await;
            }
        });
        Ok(connection)
    }

    /// Widens the windows of the connections that may have large ones.
    fn widen(&self, peer: &Peer) {
        let is_quic = |connection: &Arc<Connection>| connection.transport.kind().is_quic();
        let kinds: Vec<bool> = peer.connections.iter().map(is_quic).collect();
        for (connection, _) in peer
            .connections
            .iter()
            .zip(wide(&kinds))
            .filter(|(_, wide)| *wide)
        {
            connection.transport.widen(if is_quic(connection) {
                WIDE_WINDOW_BYTES
            } else {
                self.parts.config.limits.receive_window
            });
        }
    }

    /// Serves streams until the connection is closed.
    async fn accept(self: &Arc<Self>, connection: &Arc<Connection>) {
        let mut allowed = INITIAL_MAX_STREAMS;
        while let Ok((send, recv)) = connection.transport.accept_bi().await {
            if connection.serving.fetch_add(1, Ordering::Relaxed) >= allowed / 2
                && allowed < MAX_STREAMS
            {
                allowed = (allowed * 4).min(MAX_STREAMS);
                connection
                    .transport
                    .allow_streams(u32::try_from(allowed).unwrap_or(u32::MAX));
            }
            let inner = Arc::clone(self);
            let connection = Arc::clone(connection);
            let stop = self.parts.stop.clone();
            let permit = Arc::clone(&connection.stream_permits).try_acquire_owned();
            if permit.is_err() {
                // Immediate retries after refusals would keep this gateway busy.
                let connections = self
                    .peers()
                    .get(&connection.datacenter)
                    .map_or(1, |peer| peer.connections.len());
                sleep(refusal_delay(connections)).await;
            }

            // Limited by the peer's streams; ends with the connection.
            self.parts.tasks.spawn(async move {
                let mut incoming = Incoming::new(recv, Arc::clone(&connection.traffic));
                let out = Outgoing::new(send, PRIORITY, Arc::clone(&connection.traffic));
                let work = async {
                    if permit.is_err() {
                        let datacenter = &connection.datacenter;
                        peer_limits::count(datacenter, Bound::FlowStreams);
                        let refused =
                            limit_reached(datacenter, Bound::FlowStreams.as_str(), "gateway");
                        return inner.answer(refused.into_http(), out).await;
                    }
                    let Ok(Ok(Some(Item::Head { path, headers, .. }))) =
                        timeout(OPEN_STREAM_TIMEOUT, incoming.next()).await
                    else {
                        return;
                    };
                    if path == tunnel::CLOSING {
                        connection.is_closing.store(true, Ordering::Relaxed);
                    } else if path == tunnel::OPEN {
                        inner
                            .serve(&connection.datacenter, &headers, incoming, out)
                            .await;
                    }
                };
                let _ = stop.run_until_cancelled(Box::pin(work)).await;
                connection.serving.fetch_sub(1, Ordering::Relaxed);
            });
        }
    }

    /// Completes when the connection must be closed.
    async fn watch(&self, connection: &Connection) -> CloseCode {
        let mut tick = interval(LIVENESS_INTERVAL);
        let mut own = Silence::new(Instant::now());
        let mut pings = Silence::new(Instant::now());
        let mut links = Silence::new(Instant::now());
        let mut review_at = Instant::now() + CERTIFICATE_CHECK_INTERVAL;
        let mut packets = 0;
        let material = self.parts.dialler.tls.material();
        let own_certificate = material.certificate_der();

        loop {
            tick.tick().await;
            let now = Instant::now();
            // For TCP the kernel detects this.
            if connection.transport.kind().is_quic() {
                let routes = self.parts.routes.load();
                let datacenter = &connection.datacenter;
                let before = std::mem::replace(&mut packets, connection.transport.packets());
                if is_bulk(packets - before, LIVENESS_INTERVAL)
                    && are_far(routes.round_trips_over_udp())
                {
                    self.parts.udp.moderate(LIVENESS_INTERVAL * 2);
                }
                let silence = own.measure(now, connection.transport.progress());
                let without_ping = pings.measure(now, connection.transport.pings());
                let without_udp = links.measure(now, routes.progress_without_udp(datacenter));
                let only_tcp = routes.answer_without_udp(datacenter).then_some(without_udp);
                if is_dead(silence, without_ping, connection.transport.rtt(), only_tcp) {
                    return CloseCode::Silent;
                }
            }

            if self.parts.removed.load().contains(&connection.datacenter) {
                return CloseCode::Removed;
            }
            // Its flows continue over a new one. They would end if the peer stopped trusting the old CA first.
            if material.certificate_der() != own_certificate {
                return CloseCode::Superseded;
            }
            if now >= review_at {
                review_at = now + CERTIFICATE_CHECK_INTERVAL;
                let chain = connection.transport.chain();
                if verify_gateway(material, &chain, &connection.datacenter, UnixTime::now())
                    .is_err()
                {
                    return CloseCode::Distrusted;
                }
            }
        }
    }

    /// Ends the flows of a datacenter that find no other connection, for which its gateways need a
    /// valid certificate.
    async fn end_flows(&self, datacenter: &str) {
        let Some(services) = &self.parts.services else {
            return;
        };
        let mut request = Request::new(Body::empty());
        *request.uri_mut() = http::Uri::from_static(tunnel::END);
        Meta {
            from: Some(datacenter.to_owned()),
            ..Meta::default()
        }
        .write(request.headers_mut());
        // Fails when this process stops, which ends all flows.
        let _ = services.call(request).await;
    }

    /// Serves a flow from another datacenter, through our agents.
    async fn serve(&self, from: &str, headers: &HeaderMap, incoming: Incoming, out: Outgoing) {
        let own = &self.parts.config.datacenter;
        let refused = match (Meta::read(headers).datacenter, &self.parts.services) {
            (Some(target), Some(services)) if target == *own => {
                // The caller abandons a silent link.
                let mut request =
                    Request::new(pass::body(incoming, Box::pin(std::future::pending()), hold));
                *request.uri_mut() = http::Uri::from_static(tunnel::OPEN);
                // The caller is the datacenter in the certificate, regardless of the headers.
                Meta {
                    from: Some(from.to_owned()),
                    ..Meta::default()
                }
                .write(request.headers_mut());
                tunnel::copy_caller(headers, request.headers_mut());
                if let Some(value) = headers.get(tunnel::HAS_ALTERNATIVE) {
                    request
                        .headers_mut()
                        .insert(tunnel::HAS_ALTERNATIVE, value.clone());
                }
                match services.call(request).await {
                    Ok(response) => return self.answer(response, out).await,
                    Err(broken) => Reason::Unreachable.status(broken.text),
                }
            }
            (Some(target), Some(_)) => {
                Reason::NoPath.status(format!("a flow for {target} reached a gateway of {own}"))
            }
            (_, _) => Reason::Refused.status(format!("{own} does not accept flows")),
        };
        self.answer(refused.into_http(), out).await;
    }

    async fn answer(&self, response: Response, mut out: Outgoing) {
        let (parts, body) = response.into_parts();
        let Ok(head) = frame::answer_head(parts.status, &parts.headers) else {
            return;
        };
        if !timeout(OPEN_STREAM_TIMEOUT, out.write(&mut [head]))
            .await
            .is_ok_and(|written| written.is_ok())
        {
            return;
        }
        let cancelled = out.cancelled();
        tokio::select! {
            () = pass::write(body, out) => {}
            () = cancelled => {}
        }
    }
}

/// The transports to race beside a link of this kind and age. Gateways listen at the same port for both.
fn transports_beside(
    link: TransportKind,
    age: Duration,
    head_start: Duration,
) -> Vec<DelayedTransport> {
    let delayed = |kind, after| DelayedTransport { kind, after };
    let quic = delayed(TransportKind::Quic, Duration::ZERO);
    if link.is_quic() {
        return vec![quic, delayed(TransportKind::Tcp, head_start)];
    }
    let tcp = delayed(TransportKind::Tcp, Duration::ZERO);
    // The handshake of QUIC is a round trip shorter, and blocked UDP delays nothing.
    if age < SETTLED_LINK_AGE {
        return vec![quic, tcp];
    }
    vec![tcp]
}

fn no_path(datacenter: &str, reason: String) -> Status {
    Reason::Unreachable.status(format!("no path to {datacenter}: {reason}"))
}

/// Completes after [`PARTIAL_FRAME_TIMEOUT`].
fn hold() -> Sleep {
    sleep(PARTIAL_FRAME_TIMEOUT)
}

/// Delay after a refused stream: with more connections, a datacenter is refused no more streams in
/// a second.
fn refusal_delay(connections: usize) -> Duration {
    REFUSAL_DELAY * u32::try_from(connections.max(1)).unwrap_or(u32::MAX)
}

/// Which connections may have large windows; the oldest first. `are_quic`: whether each one uses
/// QUIC.
fn wide(are_quic: &[bool]) -> Vec<bool> {
    let mut remaining = [MAX_WIDE_CONNECTIONS; 2];
    let is_wide = |is_quic: &bool| {
        let left = &mut remaining[usize::from(*is_quic)];
        let has = *left > 0;
        *left = left.saturating_sub(1);
        has
    };
    are_quic.iter().map(is_wide).collect()
}

#[cfg(test)]
mod tests;
