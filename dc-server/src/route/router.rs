//! Drives calls: admits each one, decides who answers it, and retries until it has a response.
//!
//! The [parent module](super) describes the states of a call, the invariants and the timeouts. This
//! module has the retry loop, and its submodules have the steps:
//!
//! * `admission` takes slots, and limits the bytes of requests and of unread responses.
//! * `reserved` keeps agents and other datacenters away from the keys of the federation's state.
//! * `authorize` applies `exports` and ACLs, proves leadership and calls the local services.
//! * `replication` recognises the calls of replication and promotions, which need no method in `exports`.
//! * `filter` leaves out the rows that the caller does not want.
//! * `audit` names the author of a call, and records refusals.
//! * `forward` sends a call to the leader or through a gateway.
//! * `call` has the data of a call, and classifies the result of an attempt.
//!
//! An attempt ends in one of three ways. `Attempt::Answer` ends the call, even if the response is
//! an error. `Attempt::Retry` means that nothing was changed. `Attempt::InDoubt` means that a write
//! may have been applied. The router keeps that status and returns it if the retries end for lack
//! of a leader, of time or of capacity, since those errors would suggest that nothing was written.
#![allow(
    clippy::disallowed_methods,
    reason = "this file reads the clock for deadlines and draws jitter"
)]

mod admission;
mod audit;
mod authorize;
mod body;
mod call;
mod filter;
mod forward;
mod replica;
mod replication;
mod reserved;

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use causeway_proto::access::{DerivedToken, NOT_FOUND};
use causeway_proto::channel::{Channel, Request, Response, TransportError};
use causeway_proto::meta::{IdempotencyKey, Meta, Source, direct_caller, grpc_timeout};
use causeway_proto::method::{Kind, Method, find};
use causeway_proto::peer::Peer;
use causeway_proto::rejection::{NO_LEADER, Reason};
use causeway_proto::trace;
use causeway_rpc::view::{Digests, HAVE};
use causeway_util::clock::millis;
use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, timeout_at};
use tonic::Status;
use tracing::Instrument;

pub use self::admission::Limits;
use self::admission::{BODY_TIMEOUT, REMOTE_SHARE};
use self::body::{compact, encoded, hold_until_sent};
use self::call::{Attempt, Call, is_in_doubt, is_retryable, timed_out};
use super::bundles::Bundles;
use super::catch_up;
use super::client_limits::{ClientLimits, Sender, client_address};
use super::decide::{Caller, Proof, Route, ServerState, deadline, decide, is_long};
use super::large::executor::LargeReads;
use super::large::is_large;
use super::remote_limits::RemoteLimits;
use crate::access::acl::Acls;
use crate::access::exports::enforcer::Exports;
use crate::access::frame;
use crate::access::neighbour::Neighbour;
use crate::audit::with_author;
use crate::consensus::Consensus;
use crate::consensus::node::leadership;
use crate::continuity::Continuity;
use crate::gateways::Gateways;
use crate::gateways::conditional::Replicas;
use crate::heartbeat::MayBundle;
use crate::store::{KeyedWrite, RequestDigest, Store};

/// Interval at which [`Router::idle`] checks for calls in flight.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Range of the time for which a held call waits for a change of leadership before it is retried
/// anyway, in milliseconds.
const HOLD_INTERVAL_MS: Range<u64> = 80..160;
/// Range of the delay after that wait, in milliseconds, so that held calls do not retry all at
/// once.
const RETRY_JITTER_MS: Range<u64> = 5..25;

/// The layer in front of a server's services.
///
/// Every encoded call enters through [`Self::channel`], and the services rely on its decisions about
/// limits, leadership, `exports` and tokens. The router has no task: a call runs in that of its
/// caller, and keeps its slots until the response is sent or dropped. The calls of
/// `server/in_process.rs` use [`Self::admits`] and [`Self::write`] instead of the channel.
pub struct Router {
    consensus: Arc<Consensus>,
    services: Channel,
    gateways: Gateways,
    datacenter: String,
    tls: bool,
    limits: Limits,
    /// Slots of short calls to this datacenter.
    calls: Arc<Semaphore>,
    /// Slots of blocking queries and streams to this datacenter.
    waits: Arc<Semaphore>,
    bundles: Bundles,
    remote: RemoteLimits,
    large: LargeReads,
    clients: ClientLimits,
    draining: watch::Receiver<bool>,
    exports: Exports,
    replicas: Replicas,
    continuity: Arc<Continuity>,
    store: Arc<Store>,
    acls: Option<Acls>,
}

pub(crate) enum WriteOutcome<T> {
    /// Applied, or refused for good.
    Done(Result<T, Status>),
    /// Outcome unknown; [`Router::retry_channel`] retries with this idempotency key.
    Lost(IdempotencyKey, Status),
}

impl Router {
    /// A router in front of `services`.
    #[allow(
        clippy::too_many_arguments,
        reason = "built in one place, from parts that have nothing else in common"
    )]
    pub fn new(
        consensus: Arc<Consensus>,
        services: Channel,
        gateways: Gateways,
        datacenter: String,
        tls: bool,
        limits: Limits,
        draining: watch::Receiver<bool>,
        exports: Exports,
        continuity: Arc<Continuity>,
        acls: Option<Acls>,
        large_reads: Option<Handle>,
    ) -> Self {
        let calls = Arc::new(Semaphore::new(limits.calls));
        let waits = Arc::new(Semaphore::new(limits.waits));
        let remote = RemoteLimits::new(limits.calls / REMOTE_SHARE, limits.waits / REMOTE_SHARE);
        Self {
            consensus,
            services,
            gateways,
            datacenter,
            tls,
            limits,
            calls,
            waits,
            bundles: Bundles::new(),
            remote,
            large: LargeReads::new(large_reads),
            clients: ClientLimits::default(),
            draining,
            exports,
            replicas: Replicas::default(),
            store: Arc::clone(continuity.store()),
            continuity,
            acls,
        }
    }

    pub fn channel(self: Arc<Self>) -> Channel {
        self.retry_channel(None)
    }

    /// A channel for the retry of a write whose outcome is unknown. `doubt`: the error to return if
    /// the retry does not settle it.
    pub(crate) fn retry_channel(self: Arc<Self>, doubt: Option<Status>) -> Channel {
        let router = self;
        Channel::from_fn(move |request| {
            let router = router.clone();
            let doubt = doubt.clone();
            async move {
                match Box::pin(router.handle_traced(request, doubt)).await {
                    Ok(response) => Ok::<_, TransportError>(response),
                    Err(status) => Ok(status.into_http()),
                }
            }
        })
    }

    fn decide(&self, method: &Method, meta: &Meta, caller: Caller) -> Route {
        let here = ServerState {
            datacenter: &self.datacenter,
            leadership: self.consensus.leadership(),
            has_data: self.consensus.has_data(),
            draining: *self.draining.borrow(),
            tls: self.tls,
        };
        decide(method, meta, caller, &here)
    }

    /// Whether this process may answer its own read from the local store now. Decides and proves as
    /// [`Router::channel`] does. Takes no slot of [`Limits::calls`], since it holds nothing.
    pub async fn admits(&self, method: &Method, meta: &Meta) -> bool {
        if is_long(method, meta) {
            return false;
        }
        let proof = match self.decide(method, meta, Caller::Inside) {
            Route::Here(Proof::None) => return true,
            Route::Here(proof) => proof,
            _ => return false,
        };
        // No deadline: a caller waits for two ReadIndex rounds at most, which end earlier than any
        // call's deadline.
        self.consensus
            .make_current(proof == Proof::Quorum)
            .await
            .is_ok()
    }

    /// Applies a write of this process without the channel, if this server leads. `None`: nothing
    /// was done; use the channel. The caller has authorised the write.
    pub(crate) async fn write<Q: prost::Message, T, F: Future<Output = Result<T, Status>>>(
        &self,
        method: &Method,
        meta: &Meta,
        request: &Q,
        write: impl FnOnce(KeyedWrite) -> F,
    ) -> Option<WriteOutcome<T>> {
        if !matches!(self.decide(method, meta, Caller::Inside), Route::Here(_)) {
            return None;
        }
        // Only the channel records the writes that Consul applies during a move.
        if causeway_proto::audit::is_enabled() && self.store.state().is_moving() {
            return None;
        }

        let _slot = self.calls.try_acquire().ok()?;
        let start = Instant::now();
        let call = IdempotencyKey::new(rand::random());
        // The digest of the encoded request, since a retry with this key may come through the
        // channel.
        let digest = RequestDigest::of(method.path, &frame::body(request));
        let author = self.author(meta, None);
        match with_author(author, write(KeyedWrite::new(call, digest))).await {
            Err(status) if is_retryable(&status) => None,
            Err(status) if is_in_doubt(&status, true) => {
                Some(WriteOutcome::Lost(call.aged(start.elapsed()), status))
            }
            done => Some(WriteOutcome::Done(done)),
        }
    }

    /// Completes when no short call is in flight. Blocking queries and streams are not awaited:
    /// their clients retry them elsewhere.
    pub async fn idle(&self) {
        // Polled: waiting to acquire all slots would refuse new calls as overloaded instead of as
        // draining.
        while self.calls.available_permits() < self.limits.calls {
            tokio::time::sleep(IDLE_POLL_INTERVAL).await;
        }
    }

    /// Handles a call, in a tracing span if debug logs are on.
    async fn handle_traced(
        self: &Arc<Self>,
        mut request: Request,
        doubt: Option<Status>,
    ) -> Result<Response, Status> {
        // Calls among servers (Raft) are too frequent to be traced.
        if !tracing::enabled!(tracing::Level::DEBUG)
            || find(request.uri().path()).is_none_or(|m| m.kind == Kind::Servers)
        {
            return self.handle(request, doubt).await;
        }

        let start = Instant::now();

        let caller = Caller::of(request.extensions().get::<Peer>(), &self.datacenter);
        let trace = trace::renew(request.headers_mut(), rand::random(), rand::random());
        let method = request.uri().path();
        let trace_id = trace.id();
        let span_id = trace.span();
        let span =
            tracing::debug_span!("call", trace = %trace_id, span = %span_id, method, ?caller);

        let result = self.handle(request, doubt).instrument(span.clone()).await;

        let refused = match &result {
            Ok(response) => {
                Status::from_header_map(response.headers()).filter(|s| s.code() != tonic::Code::Ok)
            }
            Err(status) => Some(status.clone()),
        };
        let ms = millis(start.elapsed());
        span.in_scope(|| match refused {
            None => tracing::debug!(ms, "call answered"),
            Some(status) => {
                tracing::debug!(ms, code = ?status.code(), why = status.message(), "call refused")
            }
        });
        result
    }

    /// Admits a call, routes it, and ties its slots to the response.
    async fn handle(
        self: &Arc<Self>,
        request: Request,
        doubt: Option<Status>,
    ) -> Result<Response, Status> {
        // The services answer unknown methods.
        let Some(method) = find(request.uri().path()) else {
            return self.call_services(request).await;
        };
        let mut meta = Meta::read(request.headers());
        // The first party that sends a write gives it an idempotency key.
        if method.kind == Kind::Write && meta.idempotency_key.is_none() {
            meta.idempotency_key = Some(IdempotencyKey::new(rand::random()));
        }

        let caller = Caller::of(request.extensions().get::<Peer>(), &self.datacenter);
        let from = client_address(request.extensions().get::<Peer>(), caller);
        let from = from.filter(|from| self.tls || !self.is_server_address(*from));
        let is_recorded = method.kind == Kind::Write || causeway_proto::audit::is_enabled();
        if is_recorded && from.is_some() && meta.source.is_none() && meta.from.is_none() {
            meta.source = Some(Box::new(Source {
                address: from,
                node: String::new(),
            }));
        }
        let audited = |status: Status| {
            self.audit_error(method, &meta, &status);
            status
        };

        if method.kind == Kind::Servers {
            return match self.decide(method, &meta, caller) {
                Route::Here(_) => self.call_services(request).await,
                Route::Refuse(reason, text) => Err(audited(reason.status(text))),
                _ => {
                    Err(Reason::Invalid
                        .status("only the addressed server itself answers this call"))
                }
            };
        }

        // A derived token counts only if a trusted caller names the datacenter that presents it.
        let proven =
            !self.tls || matches!(caller, Caller::Gateway | Caller::Server | Caller::Inside);
        let remote_caller = if proven {
            Neighbour::of(request.headers())
        } else {
            None
        };
        if remote_caller.is_none()
            && meta
                .token
                .as_deref()
                .and_then(DerivedToken::parse)
                .is_some()
        {
            return Err(audited(Reason::Denied.status(NOT_FOUND)));
        }

        let mut sender = from.map_or(Sender::Own, |from| Sender::Address(from, None));
        // A call that another server forwarded was counted there.
        if let Some(from) = &meta.from
            && (matches!(caller, Caller::Gateway | Caller::Inside) || !self.tls)
        {
            self.exports.count(from)?;
            self.precheck_exports(method, from).map_err(audited)?;
            sender = Sender::Datacenter(direct_caller(from).to_ascii_lowercase(), None);
        }

        let slots = self.acquire_slots(method, &meta, &sender)?;
        let requested_timeout = grpc_timeout(request.headers());
        let start = Instant::now();
        let end = start + deadline(method, &meta, requested_timeout, self.limits.call);

        let (mut parts, body) = request.into_parts();
        if let Some(neighbour) = remote_caller {
            parts.extensions.insert(neighbour);
        }
        let arrival = timeout_at(
            end.min(start + BODY_TIMEOUT),
            self.read_body(body, &mut sender),
        );
        let body = compact(arrival.await.map_err(|_| timed_out())??);

        let mut place = None;
        let mut have = None;
        if method.kind == Kind::Stream {
            match self.decide(method, &meta, caller) {
                Route::Here(_) => {
                    if let Some(response) = self.bundles.release(&parts.headers) {
                        return Ok(response);
                    }
                    place = self
                        .bundles
                        .admit(&parts.headers, &meta, from)?
                        .map(Box::new);
                    if place.is_some() {
                        parts.extensions.insert(MayBundle);
                    }
                    have = parts.headers.get(HAVE).map(Digests::parse);
                }
                Route::Away(_) => {
                    place = self
                        .bundles
                        .admit_relayed(&mut parts.headers)?
                        .map(Box::new);
                }
                _ => {}
            }
        }

        let hold_until = end.min(start + self.limits.hold);
        let digest = (method.kind == Kind::Write).then(|| RequestDigest::of(method.path, &body));
        let call = Call {
            method,
            meta,
            caller,
            parts,
            body,
            digest,
            identity: None,
            start,
            deadline: end,
            hold_until,
        };
        // The refusal of another server arrives as a response, and is recorded there.
        let audit = |status: &Status| self.audit_error(method, &call.meta, status);
        self.check_reserved(&call).inspect_err(audit)?;

        let mut response = self.route(&call, doubt).await.inspect_err(audit)?;
        // The response of another datacenter passes in pieces, of which the first may be late.
        let is_here = call
            .meta
            .datacenter
            .as_deref()
            .is_none_or(|to| to == self.datacenter);
        if is_here
            && !matches!(sender, Sender::Own)
            && matches!(method.kind, Kind::Read | Kind::Local)
        {
            response = timeout_at(end, self.reserve_response(&sender, response))
                .await
                .map_err(|_| timed_out())??;
        }
        if let Some(have) = &have {
            let reserve = |bytes| self.clients.reserve_response(&sender, bytes);
            response = Box::pin(catch_up::shorten(response, have, reserve)).await?;
        }
        if let Some(place) = place {
            // Every view counts for its sender, but only a stream among the calls in flight.
            let (of_all, of_sender) = slots;
            let view = response.map(|body| hold_until_sent(body, of_sender));
            let response = self.bundles.join(*place, view);
            return Ok(response.map(|body| hold_until_sent(body, of_all)));
        }
        Ok(response.map(|body| hold_until_sent(body, slots)))
    }

    /// Routes a call. If a write is still in doubt when the retries end, the error says so.
    async fn route(
        self: &Arc<Self>,
        call: &Call,
        mut doubt: Option<Status>,
    ) -> Result<Response, Status> {
        let done = self.retry(call, &mut doubt).await;
        // The error that ended the retries says nothing of the first attempt.
        done.map_err(|status| match (doubt, Reason::from_status(&status)) {
            (
                Some(doubt),
                Reason::NoLeader | Reason::Deadline | Reason::Draining | Reason::Overloaded,
            ) => doubt,
            _ => status,
        })
    }

    /// Makes attempts until one has a response or fails for good.
    ///
    /// Each route is boxed, so that a blocking query holds the state of its own alone, and not room
    /// for the largest.
    async fn retry(
        self: &Arc<Self>,
        call: &Call,
        doubt: &mut Option<Status>,
    ) -> Result<Response, Status> {
        loop {
            let route = self.decide(call.method, &call.meta, call.caller);
            tracing::debug!(verdict = ?route, "call routed");
            let attempt = match route {
                Route::Refuse(reason, text) => return Err(reason.status(text)),
                Route::Away(to) => return Box::pin(self.forward_away(call, &to)).await,
                Route::Gateway => {
                    Box::pin(self.check_token(call)).await?;
                    return Box::pin(self.forward_to_gateway(call)).await;
                }
                Route::Here(proof) if is_large(call.method, &call.body, &self.store.state()) => {
                    Box::pin(self.answer_large(call, proof)).await?
                }
                Route::Here(proof) => self.answer(call, proof).await?,
                Route::Leader(leader) => Box::pin(self.forward_to_leader(call, leader)).await?,
                Route::Hold => Attempt::Retry,
            };

            match attempt {
                Attempt::Answer(response) => return Ok(response),
                Attempt::Retry => self.hold(call).await?,
                Attempt::InDoubt(status) => {
                    metrics::counter!("causeway_route_writes_repeated_total").increment(1);
                    *doubt = Some(status);
                    self.hold(call).await?;
                }
            }
        }
    }

    /// Waits for a change of leadership, or briefly.
    async fn hold(&self, call: &Call) -> Result<(), Status> {
        if Instant::now() >= call.hold_until {
            return Err(Reason::NoLeader.status(NO_LEADER));
        }

        let mut leadership_changes = self.consensus.leadership_changes();
        let before = self.consensus.leadership();
        let changed = async {
            while leadership(&leadership_changes.borrow_watched(), self.consensus.id()) == before {
                if leadership_changes.changed().await.is_err() {
                    std::future::pending::<()>().await;
                }
            }
        };

        let jitter = Duration::from_millis(rand::random_range(RETRY_JITTER_MS));
        let interval = Duration::from_millis(rand::random_range(HOLD_INTERVAL_MS));
        let _ = timeout_at(call.hold_until.min(Instant::now() + interval), changed).await;
        tokio::time::sleep_until(call.hold_until.min(Instant::now() + jitter)).await;
        Ok(())
    }

    /// Computes and encodes a large response on the threads for large reads.
    async fn answer_large(self: &Arc<Self>, call: &Call, proof: Proof) -> Result<Attempt, Status> {
        let long = is_long(call.method, &call.meta);
        let router = Arc::clone(self);
        let mut owned_call = call.clone();
        if !long {
            // Resolved before the read takes a thread, since the primary datacenter may be slow.
            owned_call.identity = timeout_at(call.deadline, self.identity(call))
                .await
                .map_err(|_| timed_out())?;
        }

        // Boxed, so that the futures of all other calls stay small.
        let read = Box::pin(async move {
            Ok(match router.answer(&owned_call, proof).await? {
                Attempt::Answer(response) => Attempt::Answer(encoded(response).await?),
                attempt => attempt,
            })
        });

        if long {
            return self.large.spawn(read).await;
        }
        self.large
            .run(
                call.deadline.saturating_duration_since(Instant::now()),
                read,
            )
            .await
    }

    async fn call_services(&self, request: Request) -> Result<Response, Status> {
        self.services
            .call(request)
            .await
            .map_err(|broken| Reason::Internal.status(broken.to_string()))
    }
}
