//! Follows the members, keeps a connection to each server, and sends calls to them.
#![allow(
    clippy::disallowed_methods,
    reason = "the one file of this feature that touches tasks, clock and randomness"
)]

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arc_swap::ArcSwap;
use bytes::Bytes;
use causeway_proto::channel::{Channel, Request, Response, TransportError};
use causeway_proto::in_process::InProcess;
use causeway_proto::member::Members;
use causeway_proto::meta::{self, IdempotencyKey, ResponseMeta};
use causeway_proto::method::{self, Kind};
use causeway_proto::peer::Role;
use causeway_proto::rejection::{Reason, limit_reached};
use causeway_rpc::dial::{CONNECT_TIMEOUT, Dialer};
use causeway_util::clock::millis;
use causeway_util::quota::{QuotaGuard, RequestBytes};
use causeway_util::rate::{Bucket, Rate};
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep_until, timeout_at};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;

use super::answers::{self, AnswerBytes};
use super::choose::{self, MAX_ATTEMPTS, Order, Plan};
use super::laggards::{Laggards, has_leader};
use super::shortcut::Shortcut;

/// Largest request, in bytes. Requests are buffered for retries.
const MAX_REQUEST_BYTES: usize = 8 << 20;
/// Consul's text when gossip knows no server.
const NO_SERVERS: &str = "No known Consul servers";
/// Consul's text when this agent exceeds its `limits.rpc_rate`.
const RATE_EXCEEDED: &str = "RPC rate limit exceeded";

/// The servers of this datacenter.
#[derive(Clone)]
pub struct Servers {
    inner: Arc<Inner>,
}

struct Inner {
    rate: Mutex<Bucket>,
    /// Whether [`Inner::rate`] is finite; otherwise calls skip its lock.
    limited: AtomicBool,
    local: Option<Channel>,
    order: Mutex<Order>,
    laggards: Laggards,
    shortcut: Mutex<Shortcut>,
    /// Asks [`Inner::probe_leaders`] for a probe.
    probe_due: Notify,
    dial: Box<dyn Fn(SocketAddr) -> Channel + Send + Sync>,
    /// Requests in flight from other datacenters, which a gateway in this process forwards.
    foreign: RequestBytes<String>,
    /// Responses in flight from other datacenters.
    answers: AnswerBytes,
    datacenter: String,
    /// In order of preference; replaced as a whole at each change.
    channels: ArcSwap<Vec<(SocketAddr, Channel)>>,
}

impl std::fmt::Debug for Servers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Servers({:?})", self.addresses())
    }
}

impl Servers {
    /// Follows `members` until `stop`. `local`: the server in this process, which is preferred.
    pub fn new(
        members: watch::Receiver<Members>,
        dialer: Dialer,
        datacenter: String,
        local: Option<Channel>,
        stop: CancellationToken,
    ) -> Self {
        // The dialer's owner closes connections to removed servers, since others may use the
        // dialer, too.
        Self::with_dial(
            members,
            move |addr| dialer.channel(addr, Role::Server),
            datacenter,
            local,
            stop,
        )
    }

    fn with_dial(
        mut members: watch::Receiver<Members>,
        dial: impl Fn(SocketAddr) -> Channel + Send + Sync + 'static,
        datacenter: String,
        local: Option<Channel>,
        stop: CancellationToken,
    ) -> Self {
        let rate = Mutex::new(Bucket::new(Rate::new(-1.0, 0)));
        let limited = AtomicBool::new(false);
        let inner = Arc::new(Inner {
            rate,
            limited,
            local,
            order: Mutex::default(),
            laggards: Laggards::default(),
            shortcut: Mutex::default(),
            probe_due: Notify::new(),
            dial: Box::new(dial),
            foreign: RequestBytes::default(),
            answers: AnswerBytes::default(),
            datacenter: datacenter.clone(),
            channels: ArcSwap::default(),
        });

        let mut rng: StdRng = rand::make_rng();
        inner.update(&members.borrow_and_update(), &datacenter, &mut rng);
        let follower = inner.clone();
        // Ends with `stop`, or with the gossip that sends the members.
        tokio::spawn(async move {
            let leave = follower
                .laggards
                .follow(members.clone(), || follower.candidates(None, None));
            let update = async {
                while members.changed().await.is_ok() {
                    let now = members.borrow_and_update().clone();
                    follower.update(&now, &datacenter, &mut rng);
                }
            };
            tokio::select! {
                () = stop.cancelled() => {}
                _ = futures::future::join(update, leave) => {}
                () = follower.probe_leaders() => {}
            }
        });
        Self { inner }
    }

    /// Sets the name and fast path of the server in this process, so that it can be left like any other.
    pub fn set_own(&self, name: &str, server: Arc<dyn InProcess>) {
        self.inner
            .laggards
            .own
            .get_or_init(|| (name.to_owned(), server));
    }

    /// The fast path to the server in this process, unless [`Self::channel`] knows a better server.
    pub fn in_process(&self) -> Option<&dyn InProcess> {
        self.inner.laggards.preferred_own()
    }

    /// Sets the rate limit (`limits.rpc_rate`). Calls beyond it are refused with Consul's text.
    pub fn set_rate(&self, rate: Rate) {
        self.inner.rate.lock().set_rate(rate);
        self.inner
            .limited
            .store(rate.per_second.is_finite(), Ordering::Release);
    }

    /// The servers in order of preference, without the one in this process.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.inner
            .channels
            .load()
            .iter()
            .map(|(addr, _)| *addr)
            .collect()
    }

    /// A channel that sends each call to one of the servers.
    pub fn channel(&self) -> Channel {
        let inner = self.inner.clone();
        Channel::from_fn(move |request| {
            let inner = inner.clone();
            async move { inner.call(request).await }
        })
    }
}

impl Inner {
    fn update(&self, members: &Members, datacenter: &str, rng: &mut StdRng) {
        use causeway_proto::member::tag;
        let alive = members
            .iter()
            .filter(|m| m.is_alive() && m.is_server() && m.tag(tag::DC) == datacenter)
            .filter_map(causeway_proto::member::Member::rpc_addr)
            .collect();
        let mut order = self.order.lock();
        if order.update(alive, rng) {
            self.publish(&order);
        }
    }

    /// Finds out whether this agent reaches the leader, so that no call has to. It never returns.
    async fn probe_leaders(&self) {
        loop {
            self.probe_due.notified().await;
            let named = self.shortcut.lock().named();
            let servers = self.channels.load_full();
            if let Some((leader, channel)) = servers.iter().find(|(addr, _)| Some(*addr) == named) {
                let is_reachable = has_leader(channel.clone()).await == Some(true);
                self.shortcut.lock().set_reachable(*leader, is_reachable);
            }
        }
    }

    /// Learns from a server's response to a call for the leader.
    fn note_leader(&self, server: SocketAddr, response: &Response) {
        let now = Instant::now();
        if let Some(leader) = choose::named_leader(response.headers()) {
            if self.shortcut.lock().on_forwarded(leader, now) {
                self.probe_due.notify_one();
            }
        } else if !response.headers().contains_key(meta::REASON) {
            self.shortcut.lock().on_answer(server, now);
        }
    }

    fn broke(&self, server: SocketAddr) {
        self.shortcut.lock().set_reachable(server, false);
        let mut order = self.order.lock();
        if order.broke(server) {
            self.publish(&order);
        }
    }

    fn publish(&self, order: &Order) {
        let before = self.channels.load();
        let channel = |addr: &SocketAddr| {
            let known = before
                .iter()
                .find(|(known, _)| known == addr)
                .map(|(_, channel)| channel.clone());
            (*addr, known.unwrap_or_else(|| (self.dial)(*addr)))
        };
        self.channels
            .store(Arc::new(order.servers().iter().map(channel).collect()));
    }

    /// Whether the rate limit allows another call.
    fn may_call(&self) -> bool {
        if !self.limited.load(Ordering::Acquire) {
            return true;
        }
        self.rate.lock().try_acquire(Instant::now().into_std())
    }

    async fn call(&self, mut request: Request) -> Result<Response, TransportError> {
        if !self.may_call() {
            metrics::counter!("consul_client_rpc_exceeded").increment(1);
            return Ok(Reason::Overloaded.status(RATE_EXCEEDED).into_http());
        }
        if method::find(request.uri().path()).is_some_and(|m| m.kind == Kind::Write)
            && !request.headers().contains_key(meta::IDEMPOTENCY_KEY)
        {
            request.headers_mut().insert(
                meta::IDEMPOTENCY_KEY,
                IdempotencyKey::new(rand::random()).header_value(),
            );
        }

        if self.local.is_none() && self.channels.load().is_empty() {
            return Ok(Reason::NoLeader.status(NO_SERVERS).into_http());
        }
        let plan = choose::plan(request.uri(), request.headers());
        let sender = answers::sender(&request, &self.datacenter);
        let start = Instant::now();
        let deadline = start + plan.deadline;
        let attempt = async {
            let (parts, body) = request.into_parts();
            let from = parts
                .headers
                .get(meta::FROM)
                .map(|from| meta::direct_caller(from.to_str().unwrap_or("?")).to_owned());
            // Held until the response, since the request may be sent again.
            let mut quota = None;
            let body = match self.buffer_body(body, from.as_ref(), &mut quota).await? {
                Ok(body) => body,
                Err(refused) => return Ok(refused.into_http()),
            };
            let is_stale_read = choose::is_stale_read(plan, &parts.headers, &self.datacenter);
            // The server in this process forwards a call in as few steps as the agent could.
            let is_for_leader = self.local.is_none()
                && choose::is_for_leader(plan, &parts.headers, &self.datacenter);
            let template = Template {
                parts,
                body,
                start,
                is_stale_read,
                is_for_leader,
            };
            self.persist(&template, plan).await
        };

        match timeout_at(deadline, attempt).await {
            Ok(answer) => answer.map(|answer| match sender {
                Some(datacenter) => self.answers.count(datacenter, answer),
                None => answer,
            }),
            Err(_) => {
                let text = format!(
                    "no server answered within {} ms; check the servers of this datacenter",
                    plan.deadline.as_millis()
                );
                Ok(Reason::Deadline.status(text).into_http())
            }
        }
    }

    /// The servers to try for one call, in this order. `ahead` comes first, unless it is avoided.
    fn candidates(
        &self,
        kind: Option<Kind>,
        ahead: Option<SocketAddr>,
    ) -> Vec<(Option<SocketAddr>, Channel)> {
        let channels = self.channels.load();
        let local = self.local.iter().map(|channel| (None, channel.clone()));
        let others = channels
            .iter()
            .map(|(addr, channel)| (Some(*addr), channel.clone()));
        let mut all = Vec::from_iter(local.chain(others));
        // Probes and operators ask a server about itself.
        let is_about_itself = |key: &Option<_>| key.is_none() && kind == Some(Kind::Local);
        all.sort_by_cached_key(|(key, _)| {
            let is_avoided = self.laggards.is_avoided(*key) && !is_about_itself(key);
            (is_avoided, *key != ahead)
        });
        all
    }

    /// Tries all servers, and starts over while they are silent, since the only server of a
    /// datacenter may be paused for a moment. A server that is gone refuses the connection at once,
    /// and the call fails. The silence is limited for blocking reads as well: a client that watches
    /// a lock must learn that its state is unknown.
    async fn persist(&self, template: &Template, plan: Plan) -> Result<Response, TransportError> {
        let mut doubt = None;
        let mut silent_since = None;
        loop {
            let began = Instant::now();
            let answer = self.try_all(template, plan, &mut doubt).await;
            let may_repeat = answer
                .as_ref()
                .is_err_and(|broken| plan.repeatable || !broken.sent);
            let silent_for = silent_since.get_or_insert_with(Instant::now).elapsed();
            if !may_repeat
                || began.elapsed() < CONNECT_TIMEOUT
                || silent_for >= choose::DEFAULT_DEADLINE
            {
                return answer.map(|response| match doubt {
                    Some(reason)
                        if choose::leaves_doubt(template.parts.uri.path(), response.headers()) =>
                    {
                        let text = format!(
                            "the connection to a server failed while the write was under way \
                             ({reason}); it may or may not have happened"
                        );
                        Reason::OutcomeUnknown.status(text).into_http()
                    }
                    _ => response,
                });
            }
        }
    }

    /// Buffers a request and counts it against the datacenter it comes `from`. The inner error is
    /// the response to the caller.
    async fn buffer_body(
        &self,
        body: Body,
        from: Option<&String>,
        quota: &mut Option<QuotaGuard<String>>,
    ) -> Result<Result<Bytes, Status>, TransportError> {
        let mut body = Limited::new(body, MAX_REQUEST_BYTES);
        let mut chunks = Vec::new();
        let mut size = 0;
        while let Some(frame) = body.frame().await {
            let frame = match frame {
                Ok(frame) => frame,
                Err(error) if error.is::<LengthLimitError>() => {
                    return Ok(Err(
                        Reason::TooLarge.status("the request is larger than 8 MiB")
                    ));
                }
                Err(error) => {
                    return Err(TransportError::unsent(format!(
                        "the request could not be read: {error}"
                    )));
                }
            };
            let Ok(data) = frame.into_data() else {
                continue;
            };
            size += data.len();
            chunks.push(data);
            if let Some(from) = from.filter(|from| !self.foreign.grow(from, size, quota)) {
                let labels = [
                    ("datacenter", from.clone()),
                    ("limit", "request_bytes".to_owned()),
                ];
                metrics::counter!("causeway_gateway_refused_total", &labels).increment(1);
                return Ok(Err(limit_reached(from, "request_bytes", "gateway")));
            }
        }
        // Most requests are a single chunk, which needs no copy.
        Ok(Ok(<[Bytes; 1]>::try_from(chunks)
            .map_or_else(|chunks| chunks.concat().into(), |[one]| one)))
    }

    /// `doubt`: the first failure after which the request may have been executed.
    async fn try_all(
        &self,
        template: &Template,
        plan: Plan,
        doubt: &mut Option<String>,
    ) -> Result<Response, TransportError> {
        let ahead = match template.is_stale_read {
            true => self.laggards.server_ahead().await,
            false => None,
        };
        let first = match template.is_for_leader {
            true => self.shortcut.lock().target(Instant::now()),
            false => ahead,
        };
        let mut candidates = self.candidates(plan.kind, first);
        candidates.truncate(MAX_ATTEMPTS);
        let mut candidates = candidates.into_iter();
        let mut running: FuturesUnordered<BoxFuture<'static, Attempt>> = FuturesUnordered::new();
        let mut tried = Vec::with_capacity(MAX_ATTEMPTS);
        let mut last = Err(TransportError::unsent(NO_SERVERS));
        loop {
            if self.laggards.is_stranded()
                && doubt.is_none()
                && running.is_empty()
                && template.parts.headers.contains_key(meta::HAS_ALTERNATIVE)
            {
                return Ok(Reason::Draining
                    .status("No cluster leader is reachable from this gateway")
                    .into_http());
            }
            // A server may have been left while an attempt waited, and ours is listed twice.
            if !tried.is_empty() {
                candidates
                    .as_mut_slice()
                    .sort_by_cached_key(|(key, _)| self.laggards.is_avoided(*key));
            }
            if let Some((addr, channel)) = candidates.next() {
                tried.push(addr);
                let request = template.request();
                let is_stream = plan.kind == Some(Kind::Stream);
                running.push(if is_stream || plan.is_blocking {
                    let call = self.laggards.call(addr, channel, request, is_stream);
                    Box::pin(call.map(move |response| (addr, response)))
                } else {
                    Box::pin(async move { (addr, channel.call(request).await) })
                });
            }

            let hedge = match plan.hedge {
                Some(after) if candidates.len() > 0 => Some(Instant::now() + after),
                _ => None,
            };
            tokio::select! {
                biased;
                answer = running.next() => {
                    let Some((addr, mut answer)) = answer else { return last };
                    let again = match &answer {
                        Ok(response) => choose::is_draining(response.headers()),
                        Err(broken) => plan.repeatable || !broken.sent,
                    };
                    // The call counts as sent if any attempt was.
                    if let Err(broken) = &mut answer {
                        if broken.sent && doubt.is_none() {
                            *doubt = Some(broken.text.clone());
                        }
                        broken.sent = doubt.is_some();
                    }
                    if !again {
                        // The servers before this one are silent. The next call must not wait for
                        // them again.
                        for silent in tried.iter().take_while(|a| **a != addr).flatten() {
                            self.broke(*silent);
                        }
                        if let Some(passed) = ahead && addr != ahead {
                            self.laggards.set_silent(passed, true);
                        }
                        if let (Some(addr), Ok(response)) = (addr, &answer)
                            && template.is_stale_read
                        {
                            let index = ResponseMeta::read(response.headers()).index;
                            self.laggards.raise_floor(addr, index);
                        }
                        if let (Some(addr), Ok(response)) = (addr, &answer)
                            && template.is_for_leader
                        {
                            self.note_leader(addr, response);
                        }
                        return answer;
                    }
                    if let Some(addr) = addr {
                        self.broke(addr);
                    }
                    last = answer;
                }
                () = async { match hedge { Some(at) => sleep_until(at).await, None => std::future::pending().await } } => {}
            }
        }
    }
}

/// The server (`None`: the one in this process) and its result.
type Attempt = (Option<SocketAddr>, Result<Response, TransportError>);

/// A request that can be sent repeatedly.
struct Template {
    parts: http::request::Parts,
    body: Bytes,
    start: Instant,
    is_stale_read: bool,
    is_for_leader: bool,
}

impl Template {
    fn request(&self) -> Request {
        let mut request = Request::new(Body::new(Full::new(self.body.clone())));
        *request.method_mut() = self.parts.method.clone();
        *request.uri_mut() = self.parts.uri.clone();
        *request.version_mut() = self.parts.version;
        *request.headers_mut() = self.parts.headers.clone();
        *request.extensions_mut() = self.parts.extensions.clone();
        if let Some(call) = IdempotencyKey::from_headers(request.headers()) {
            request.headers_mut().insert(
                meta::IDEMPOTENCY_KEY,
                call.aged(self.start.elapsed()).header_value(),
            );
        }
        // A blocking query that moves to another server waits there only for the rest of its time.
        let waited = self.start.elapsed();
        if waited >= CONNECT_TIMEOUT && request.headers().contains_key(meta::INDEX) {
            let wait = meta::Meta::read(request.headers()).wait_time(0.0);
            let rest = millis(wait.saturating_sub(waited));
            request.headers_mut().insert(meta::WAIT, rest.max(1).into());
        }
        request
    }
}

#[cfg(test)]
mod tests;
