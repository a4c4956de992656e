//! Forwards calls to other datacenters: one stream each, with an undecoded body.
//!
//! A call is retried or hedged over another link where that is safe.
#![allow(
    clippy::disallowed_methods,
    reason = "makes calls over links, under deadlines"
)]

use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use causeway_proto::channel::{Request, Response};
use causeway_proto::frame;
use causeway_proto::frame::{FrameError, Item};
use causeway_proto::meta::{IDEMPOTENCY_KEY, IdempotencyKey, Meta};
use causeway_proto::method::Kind;
use causeway_proto::rejection::{self, Reason};
use causeway_proto::trace;
use causeway_rpc::transfer::{MAX_SILENCE, MAX_TRANSFER_TIME, PROGRESS_INTERVAL, is_stalled};
use causeway_util::clock::millis;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use http::HeaderMap;
use http_body::{Body as _, Frame};
use http_body_util::{BodyExt, StreamBody};
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;
use tracing::Instrument;

use crate::calls::admission;
use crate::calls::admission::Class;
use crate::calls::routes::Routes;
use crate::calls::stream::{Incoming, Outgoing, StreamError};
use crate::directory::NameStatus;
use crate::link::connection::handle::Link;
use crate::link::{ConnId, State};
use crate::transport::traffic::{OpenCall, Urgency};

/// Request bodies up to this size, in bytes, are buffered until the response begins, so that the
/// call can be retried.
const MAX_BUFFERED_BYTES: usize = 8 << 20;
/// Timeout for opening a stream; with thousands of calls in flight the peer's limit may be reached.
const OPEN_STREAM_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for the routing table that follows the break of a link. It normally comes at once, but
/// later on a busy machine.
const NEXT_TABLE_TIMEOUT: Duration = Duration::from_secs(1);
/// Links that carry one call at the same time.
const MAX_PARALLEL_ATTEMPTS: usize = 4;
/// Links tried for one call. Each remote gateway has two, and behind a load balancer those of all
/// gateways can break together, so the limit must leave attempts for the link that is dialled next.
const MAX_ATTEMPTS: usize = 32;
/// Time beyond a round trip (but at least half of one) without an acknowledgement or response,
/// after which a link is doubtful or a response late. A healthy link acknowledges within a round
/// trip and some 25 ms.
const HEDGE_DELAY: Duration = Duration::from_millis(40);
/// Largest request body that is hedged, in bytes.
const MAX_HEDGED_BYTES: usize = 16 << 10;
/// If a call waited this long for a link, its refusal is delayed at random: by up to
/// [`REFUSAL_DELAY_PER_CALL`] for each call in flight to the datacenter, and [`MAX_REFUSAL_DELAY`]
/// at most.
const LONG_WAIT_THRESHOLD: Duration = Duration::from_secs(1);
const REFUSAL_DELAY_PER_CALL: Duration = Duration::from_millis(2);
const MAX_REFUSAL_DELAY: Duration = Duration::from_secs(1);
/// Responses up to this size, in bytes, are read completely before they are returned.
const MAX_READ_AHEAD_BYTES: usize = 256 << 10;
/// A link that is still receiving after this time is slow, and its response is returned as it is.
const READ_AHEAD_TIME: Duration = Duration::from_millis(750);

/// State of the link that carries a response, as an extension of it. Readers of long streams move
/// to another link when this one drains.
#[derive(Clone)]
pub(crate) struct LinkState(pub(crate) watch::Receiver<State>);

/// The link of a view's response. A request with this extension prefers that link to its equals,
/// since only that one leads to the bundle.
#[derive(Clone, Copy)]
struct Via(ConnId);

/// Marks a request of a burst, as an extension of it. Copies on other links would wait for the same
/// line, so it is hedged only when its link is suspected.
#[derive(Clone, Copy)]
pub(crate) struct OneOfMany;

/// Result of a failed call over one link.
enum Failure {
    /// Nothing was sent: any call may be retried, with this rest of its body.
    Unsent(ConnId, String, Option<Body>),
    /// The link failed before the response: the call may have been executed.
    Broken(ConnId, String),
    /// Refused by this gateway.
    Status(Status),
}

/// Forwards a call, and returns the response or an error. Never hangs: a datacenter without a link
/// is refused at once or when its dial on demand fails, and one with silent links when they are
/// given up.
pub(crate) async fn call(
    routes: &arc_swap::ArcSwap<Routes>,
    own: &str,
    request_limit: usize,
    mut request: Request,
) -> Response {
    if !tracing::enabled!(tracing::Level::DEBUG) {
        return attempt_all(routes, own, request_limit, request)
            .await
            .unwrap_or_else(Status::into_http);
    }

    let start = Instant::now();
    let trace = trace::renew(request.headers_mut(), rand::random(), rand::random());
    let to = Meta::read(request.headers()).datacenter.unwrap_or_default();
    let span = tracing::debug_span!(
        "forward",
        trace = %trace.id(),
        span = %trace.span(),
        method = request.uri().path(),
        to
    );

    let result = attempt_all(routes, own, request_limit, request)
        .instrument(span.clone())
        .await;
    let ms = millis(start.elapsed());
    span.in_scope(|| match &result {
        Ok(_) => tracing::debug!(ms, "forwarded call answered"),
        Err(status) => tracing::debug!(ms, code = ?status.code(), why = status.message(), "cannot forward a call"),
    });
    result.unwrap_or_else(Status::into_http)
}

async fn attempt_all(
    routes: &arc_swap::ArcSwap<Routes>,
    own: &str,
    request_limit: usize,
    request: Request,
) -> Result<Response, Status> {
    let (parts, body) = request.into_parts();
    let class = admission::class(parts.uri.path())?;
    let meta = Meta::read(&parts.headers);
    let target = meta.datacenter.as_deref().unwrap_or(own);
    if target == own {
        return Err(Reason::Invalid
            .status("this call is for the gateway's own datacenter: send it to a server"));
    }
    admission::hops(&meta)?;
    let urgency = Urgency::of(&parts.headers);

    let until =
        admission::time_limit(class.kind, &parts.headers).map(|limit| Instant::now() + limit);
    let permit = {
        let table = routes.load();
        match table.known(target) {
            NameStatus::No | NameStatus::Left => {
                return Err(Reason::NoPath.status(rejection::NO_PATH));
            }
            NameStatus::Yes => {}
        }
        let is_watch = meta.min_index > 0 && urgency == Urgency::Foreground;
        table.permit(target, is_watch).ok_or_else(|| {
            // The label `why` has been in use since the first release.
            let labels = [
                ("datacenter", target.to_owned()),
                ("limit", "calls_out".to_owned()),
                ("why", "overloaded".to_owned()),
            ];
            metrics::counter!("causeway_gateway_refused_total", &labels).increment(1);
            Reason::Overloaded.status(format!(
                "{target} has reached the limit \"calls_out\" of this gateway: too many calls to \
                 {target} are in flight"
            ))
        })?
    };

    {
        let table = routes.load();
        let now = std::time::Instant::now();
        if table.pick(target, &[]).is_none() && table.wait_for_link(now, target).is_none() {
            // Later calls may find a link: an idle datacenter is not dialled otherwise.
            table.request_link(target, urgency);
            return Err(table.unreachable(now, target));
        }
    }

    // The servers recognise a retried write by this key.
    let idempotency_key = (class.kind == Kind::Write).then(|| {
        meta.idempotency_key
            .unwrap_or_else(|| IdempotencyKey::new(rand::random()))
    });
    let keyed = idempotency_key.map(|idempotency_key| (idempotency_key, Instant::now()));
    let head = frame::request_head(parts.uri.path(), &parts.headers)
        .map_err(|error| Reason::TooLarge.status(error.to_string()))?;
    let (buffered_body, rest) = within(until, buffer_body(body))
        .await
        .ok_or_else(|| deadline_exceeded(target))??;
    let body_size = buffered_body.iter().map(Bytes::len).sum::<usize>();
    if body_size > request_limit {
        return Err(Reason::TooLarge.status(format!(
            "the request is too large to forward: {request_limit} bytes are allowed"
        )));
    }

    let is_patient = meta.min_index > 0 || parts.extensions.get::<OneOfMany>().is_some();
    let sent = AtomicUsize::new(0);
    let response_begun = Arc::default();
    let call = OutboundCall {
        target,
        parts: &parts,
        keyed,
        sent,
        buffered_body,
        size: head.len() + body_size,
        request_limit,
        class,
        urgency,
        is_patient,
        response_begun,
    };

    let first = Box::pin(first_response(routes, &call, rest));
    let started = Instant::now();
    let outcome = match within(until, first).await {
        Some(outcome) => outcome,
        None => Err(deadline_exceeded(target)),
    };
    if outcome
        .as_ref()
        .is_err_and(|status| Reason::from_status(status) == Reason::Unreachable)
        && started.elapsed() >= LONG_WAIT_THRESHOLD
    {
        // All calls that waited for a link fail at once. Spread them, so that local calls are not
        // delayed by hundreds of refusals.
        let crowd = REFUSAL_DELAY_PER_CALL
            * u32::try_from(routes.load().in_flight(target)).unwrap_or(u32::MAX);
        let delay = crowd
            .min(MAX_REFUSAL_DELAY)
            .mul_f64(rand::random_range(0.0..1.0));
        let _ = within(until, tokio::time::sleep(delay)).await;
    }

    let mut answer = outcome.map_err(|status| call.or_uncertain(status))?;
    answer.until = until;
    if class.kind == Kind::Read {
        answer.progress = Some(Progress {
            began: Instant::now(),
            heard: Instant::now(),
            own_bytes: 0,
            link_bytes: answer.link_bytes(),
        });
        answer.until = Some(Instant::now() + PROGRESS_INTERVAL);
    }
    answer.permit = Some(permit);
    let via = Via(answer.in_flight.link.id);
    let mut response = answer.into_response();
    if class.kind == Kind::Stream {
        response.extensions_mut().insert(via);
    }
    Ok(response)
}

/// A call to be forwarded.
struct OutboundCall<'a> {
    target: &'a str,
    parts: &'a http::request::Parts,
    /// Idempotency key of a write, and when the write arrived.
    keyed: Option<(IdempotencyKey, Instant)>,
    /// Number of links on which a write was sent and not refused.
    sent: AtomicUsize,
    buffered_body: Vec<Bytes>,
    /// The bytes of the head and the buffered body.
    size: usize,
    request_limit: usize,
    class: Class,
    urgency: Urgency,
    /// Whether a late response is normal: for a blocking query, and for [`OneOfMany`].
    is_patient: bool,
    response_begun: Arc<AtomicBool>,
}

impl OutboundCall<'_> {
    /// For calls that may be hedged when late: whether the response has begun. Large requests are
    /// not sent twice.
    fn late_response(&self) -> Option<Arc<AtomicBool>> {
        (!self.is_patient && self.size <= MAX_HEDGED_BYTES)
            .then(|| Arc::clone(&self.response_begun))
    }
}

impl OutboundCall<'_> {
    /// Encodes the head, with the current age of the idempotency key.
    fn head(&self, has_alternative: bool) -> Result<Bytes, FrameError> {
        let mut headers = std::borrow::Cow::Borrowed(&self.parts.headers);
        if let Some((key, since)) = self.keyed {
            headers
                .to_mut()
                .insert(IDEMPOTENCY_KEY, key.aged(since.elapsed()).header_value());
        }
        if has_alternative {
            headers
                .to_mut()
                .insert(causeway_proto::meta::HAS_ALTERNATIVE, 1_u16.into());
        }
        frame::request_head(self.parts.uri.path(), &headers)
    }

    /// Turns an error into an uncertain outcome if the write was sent, and may have been executed.
    fn or_uncertain(&self, status: Status) -> Status {
        let silent = matches!(
            Reason::from_status(&status),
            Reason::Unreachable | Reason::Deadline
        );
        if !silent || self.sent.load(Ordering::Relaxed) == 0 {
            return status;
        }
        uncertain_outcome(&status)
    }
}

/// Error for a write that may have been executed.
fn uncertain_outcome(reason: &Status) -> Status {
    Reason::OutcomeUnknown.status(format!(
        "{}; the write may or may not have happened",
        reason.message()
    ))
}

/// Returns the first response from any link. An idempotent call is hedged over another link as soon
/// as its link falls silent. While all links are silent and none is known to be dead, it waits.
async fn first_response(
    routes: &arc_swap::ArcSwap<Routes>,
    call: &OutboundCall<'_>,
    mut rest: Option<Body>,
) -> Result<ForwardedResponse, Status> {
    let repeatable = (call.class.repeatable || call.keyed.is_some()) && rest.is_none();
    let target = call.target;
    let unreachable = || routes.load().unreachable(std::time::Instant::now(), target);
    let mut attempts_in_flight = FuturesUnordered::new();
    let mut tried = Vec::new();
    // A gateway with old data refuses a call that has alternatives. If they fail, it is asked again.
    let mut last_resort = None;
    let mut attempts = 0;
    let mut last_failure = Instant::now();
    let mut hedge_trigger: Pin<Box<dyn Future<Output = ()> + Send>> =
        Box::pin(std::future::pending());

    loop {
        if attempts_in_flight.is_empty() {
            if attempts >= MAX_ATTEMPTS {
                return Err(unreachable());
            }
            let table = routes.load_full();
            let opening = || table.pick_opening(target, &tried, repeatable.then_some(call.size)?);
            let again = || table.link(target, last_resort.take()?);
            let Some(link) = table.pick(target, &tried).or_else(opening).or_else(again) else {
                let Some(wait) = table.wait_for_link(std::time::Instant::now(), target) else {
                    // A link that broke just now may still be in this table: the next one says
                    // whether to wait for another.
                    let may_be_old = tried.iter().any(|id| table.link(target, *id).is_some());
                    if may_be_old
                        && tokio::time::timeout_at(
                            last_failure + NEXT_TABLE_TIMEOUT,
                            table.replaced(),
                        )
                        .await
                        .is_ok()
                    {
                        continue;
                    }
                    return Err(unreachable());
                };
                table.request_link(target, call.urgency);
                // If it times out, the next round finds no reason to wait.
                let _ = tokio::time::timeout(wait, table.replaced()).await;
                tried.clear();
                continue;
            };
            let via = call.parts.extensions.get::<Via>().filter(|_| attempts == 0);
            let is_equal = |other: &Arc<Link>| {
                other.state() == State::Up
                    && !other.is_doubted()
                    && other.conn.kind().class() == link.conn.kind().class()
            };
            let preferred = via
                .and_then(|Via(id)| table.link(target, *id))
                .filter(is_equal);
            let link = preferred.unwrap_or(link);
            tried.push(link.id);
            attempts += 1;
            hedge_trigger = Box::pin(should_hedge(
                Arc::clone(&link),
                call.is_patient,
                call.late_response(),
            ));
            let has_alternative =
                repeatable && attempts < MAX_ATTEMPTS && table.pick(target, &tried).is_some();
            attempts_in_flight.push(attempt(link, call, rest.take(), has_alternative));
        }

        // The links of two silent gateways would otherwise leave no room for the last resort.
        let has_room = attempts_in_flight.len() < MAX_PARALLEL_ATTEMPTS || last_resort.is_some();
        let may_hedge = repeatable && attempts < MAX_ATTEMPTS && has_room;
        let failure = tokio::select! {
            Some(result) = attempts_in_flight.next() => match result {
                Ok(answer) => {
                    let Some(refusal) = answer.refusal() else { return Ok(answer) };
                    let before = call.sent.fetch_sub(usize::from(call.keyed.is_some()), Ordering::Relaxed);
                    let may_work_elsewhere = Reason::from_status(&refusal) == Reason::Draining;
                    let link = answer.in_flight.link.id;
                    let is_first_refusal = tried.iter().filter(|id| **id == link).count() == 1;
                    if may_work_elsewhere && is_first_refusal {
                        last_resort = Some(link);
                    }
                    if !attempts_in_flight.is_empty() {
                        // The same call is in flight on another link, and may succeed there. But that
                        // link may be silent, so the next one takes the place of this one.
                        if may_work_elsewhere {
                            hedge_trigger = Box::pin(std::future::ready(()));
                        }
                        continue;
                    }
                    if may_work_elsewhere && repeatable && routes.load().pick(target, &tried).is_some() {
                        continue;
                    }
                    // The write was also sent on a link that broke, so its outcome is unknown.
                    return if before > 1 { Err(uncertain_outcome(&refusal)) } else { Ok(answer) };
                }
                Err(failure) => failure,
            },
            () = &mut hedge_trigger, if may_hedge => {
                let table = routes.load_full();
                let again = || table.link(target, last_resort.take()?);
                match table.pick(target, &tried).or_else(again) {
                    Some(link) => {
                        tracing::debug!(datacenter = target, link = link.id, "hedging a call on another link");
                        metrics::counter!("causeway_gateway_calls_hedged_total", "datacenter" => target.to_owned())
                            .increment(1);
                        tried.push(link.id);
                        attempts += 1;
                        hedge_trigger = Box::pin(should_hedge(Arc::clone(&link), call.is_patient, call.late_response()));
                        let has_alternative = attempts < MAX_ATTEMPTS && table.pick(target, &tried).is_some();
                        attempts_in_flight.push(attempt(link, call, None, has_alternative));
                    }
                    // Hedge later: when there is another link, or this one works again.
                    None => {
                        let last = tried.last().and_then(|id| table.link(target, *id));
                        let is_patient = call.is_patient;
                        let late = call.late_response();
                        hedge_trigger = Box::pin(async move {
                            table.replaced().await;
                            // If the link is still silent, it may have been replaced, and nothing
                            // will suspect it any more. If it works again, the request or response
                            // may have been lost, which QUIC notices late.
                            if let Some(link) = last.filter(|link| !link.is_doubted()) {
                                should_hedge(link, is_patient, late).await;
                            }
                        });
                    }
                }
                continue;
            }
        };

        last_failure = Instant::now();
        let (link, reason, again) = match failure {
            Failure::Unsent(link, reason, body) => {
                rest = body;
                (link, reason, true)
            }
            Failure::Broken(link, reason) => (link, reason, repeatable),
            Failure::Status(status) => return Err(status),
        };

        tracing::debug!(
            datacenter = target,
            link,
            again,
            why = reason,
            "a link gave no answer to a call"
        );
        metrics::counter!("causeway_gateway_call_failures_total", "datacenter" => target.to_owned()).increment(1);
        if !again {
            return Err(unreachable());
        }
    }
}

/// Completes when the call should be hedged: the link may be broken, or the response is late
/// (`late`) and there is credit. `is_patient`: only when the link is suspected.
async fn should_hedge(link: Arc<Link>, is_patient: bool, late: Option<Arc<AtomicBool>>) {
    let mut state = link.watch();
    let suspected = at_least(&mut state, State::Suspected);
    if is_patient {
        return suspected.await;
    }
    let doubted = link.doubted.notified();
    let before = link.conn.progress();
    let silence = async {
        let rtt = link.conn.rtt();
        tokio::time::sleep((rtt * 3 / 2).max(rtt + HEDGE_DELAY)).await;
        if link.conn.progress() == before {
            link.doubt(before);
        } else if late.is_none_or(|response_begun| response_begun.load(Ordering::Relaxed))
            || !link.take_hedge()
        {
            // The link works. Either the other datacenter is slow, or the response was lost, which
            // QUIC detects by timers only if nothing follows it.
            std::future::pending::<()>().await;
        }
    };

    tokio::select! {
        () = suspected => {}
        () = doubted => {}
        () = silence => {}
    }
}

fn deadline_exceeded(target: &str) -> Status {
    Reason::Deadline.status(format!("no answer from {target} before the deadline"))
}

async fn within<T>(until: Option<Instant>, future: impl Future<Output = T>) -> Option<T> {
    match until {
        Some(until) => tokio::time::timeout_at(until, future).await.ok(),
        None => Some(future.await),
    }
}

/// Buffers a request body up to [`MAX_BUFFERED_BYTES`]; returns the rest of a longer one.
async fn buffer_body(mut body: Body) -> Result<(Vec<Bytes>, Option<Body>), Status> {
    let mut buffered_body = Vec::new();
    let mut size = 0;
    while !body.is_end_stream() {
        match body.frame().await {
            None => break,
            Some(Err(status)) => return Err(status),
            Some(Ok(frame)) => {
                if let Ok(data) = frame.into_data() {
                    size += data.len();
                    buffered_body.push(data);
                }
            }
        }
        if size > MAX_BUFFERED_BYTES {
            return Ok((buffered_body, Some(body)));
        }
    }
    Ok((buffered_body, None))
}

/// Sends the buffered part of a request, then the rest.
async fn send(mut out: Outgoing, mut first: Vec<Bytes>, rest: Option<Body>, mut allowed: usize) {
    if out.write(&mut first).await.is_err() {
        return;
    }
    if let Some(mut body) = rest {
        while let Some(frame) = body.frame().await {
            let Ok(frame) = frame else { return };
            let Ok(data) = frame.into_data() else {
                continue;
            };
            let Some(left) = allowed.checked_sub(data.len()) else {
                return;
            };
            allowed = left;
            if out.write(&mut frame::data(data)).await.is_err() {
                return;
            }
        }
    }
    out.finish();
}

async fn at_least(state: &mut watch::Receiver<State>, level: State) {
    // An error means that the link is closed.
    let _ = state.wait_for(|s| *s >= level).await;
}

async fn attempt(
    link: Arc<Link>,
    call: &OutboundCall<'_>,
    rest: Option<Body>,
    has_alternative: bool,
) -> Result<ForwardedResponse, Failure> {
    let mut state = link.watch();
    let opened = tokio::select! {
        opened = tokio::time::timeout(OPEN_STREAM_TIMEOUT, link.conn.open_bi()) => opened,
        () = at_least(&mut state, State::Suspected) => {
            return Err(Failure::Unsent(link.id, "link suspected".to_owned(), rest));
        }
    };
    let (out, incoming) = match opened {
        Err(_) => {
            return Err(Failure::Unsent(
                link.id,
                "cannot open a stream".to_owned(),
                rest,
            ));
        }
        Ok(Err(error)) => return Err(Failure::Unsent(link.id, error.to_string(), rest)),
        Ok(Ok((out, incoming))) => {
            let traffic = &link.traffic;
            (
                Outgoing::new(out, call.class.priority, Arc::clone(traffic)),
                Incoming::new(incoming, Arc::clone(traffic)),
            )
        }
    };

    let head = call
        .head(has_alternative)
        .map_err(|error| Failure::Status(Reason::TooLarge.status(error.to_string())))?;
    call.sent
        .fetch_add(usize::from(call.keyed.is_some()), Ordering::Relaxed);
    let mut first = vec![head];
    first.extend(
        call.buffered_body
            .iter()
            .flat_map(|chunk| frame::data(chunk.clone())),
    );
    let size: usize = call.buffered_body.iter().map(Bytes::len).sum();
    let sending = send(out, first, rest, call.request_limit.saturating_sub(size));
    let id = link.id;
    let mut answer = ForwardedResponse {
        incoming,
        sending: Some(Box::pin(sending)),
        state,
        until: None,
        progress: None,
        permit: None,
        stage: Stage::Head,
        head: None,
        ready: VecDeque::new(),
        in_flight: InFlightCall::new(Arc::clone(&link), call.urgency),
    };

    let broken = |reason| match reason {
        ResponseError::Link(reason) => Failure::Broken(id, reason),
        ResponseError::Frame(reason) => Failure::Status(Reason::Internal.status(reason)),
    };
    let head = answer.next_item().await.map_err(broken)?;
    // The call may have been sent before the greeting.
    if !link.is_accepted().await {
        let reason = "the link was not established".to_owned();
        return Err(Failure::Broken(id, reason));
    }
    call.response_begun.store(true, Ordering::Relaxed);

    match head {
        Some(Item::Head {
            status, headers, ..
        }) => {
            let status = http::StatusCode::from_u16(status).map_err(|_| {
                Failure::Status(
                    Reason::Internal.status("the other gateway sent an impossible HTTP status"),
                )
            })?;
            answer.stage = if headers.contains_key(Status::GRPC_STATUS) {
                Stage::Over
            } else {
                Stage::Body
            };
            answer.head = Some((status, headers));
        }
        _ => {
            return Err(Failure::Status(
                Reason::Internal.status("the other gateway sent no response headers"),
            ));
        }
    }

    // Short responses are read completely first, so that the call can still be retried without the
    // caller noticing.
    let mut size = 0;
    let mut is_slow = std::pin::pin!(still_receives(&link));
    while call.class.kind != Kind::Stream
        && answer.stage != Stage::Over
        && size < MAX_READ_AHEAD_BYTES
    {
        let item = tokio::select! {
            biased;
            item = answer.next_item() => item.map_err(broken)?,
            () = &mut is_slow, if call.class.kind == Kind::Read => break,
        };
        match item {
            Some(Item::Data(data)) => {
                size += data.len();
                answer.ready.push_back(Item::Data(data));
            }
            Some(item) => {
                answer.ready.push_back(item);
                break;
            }
            None => return Err(Failure::Broken(id, "the response is incomplete".to_owned())),
        }
    }
    Ok(answer)
}

/// Counts a call as in flight on its link until it is dropped.
struct InFlightCall {
    link: Arc<Link>,
    _open: OpenCall,
}

impl InFlightCall {
    fn new(link: Arc<Link>, urgency: Urgency) -> Self {
        link.busy.fetch_add(1, Ordering::Relaxed);
        let open = link.traffic.open_call(urgency);
        link.count_call(urgency);
        Self { link, _open: open }
    }
}

impl Drop for InFlightCall {
    fn drop(&mut self) {
        self.link.busy.fetch_sub(1, Ordering::Relaxed);
    }
}

enum ResponseError {
    Link(String),
    Frame(String),
}

#[derive(PartialEq)]
enum Stage {
    Head,
    Body,
    /// The status was in the head or has been returned.
    Over,
}

/// The progress of a read whose response has begun; see [`causeway_rpc::transfer`].
struct Progress {
    began: Instant,
    /// When its last bytes arrived.
    heard: Instant,
    /// The bytes of this response since the last check.
    own_bytes: u64,
    /// The bytes that its link had received at that check.
    link_bytes: u64,
}

/// Completes when a link turns out to be slow instead of broken. A broken one must not have begun
/// the caller's response, so that another link can still answer.
async fn still_receives(link: &Link) {
    tokio::time::sleep(READ_AHEAD_TIME).await;
    let (_, before) = link.traffic.rpc.read();
    while link.traffic.rpc.read().1 == before {
        tokio::time::sleep(READ_AHEAD_TIME / 3).await;
    }
}

/// A response in progress. Dropping it early cancels the call at the other datacenter.
struct ForwardedResponse {
    incoming: Incoming,
    sending: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
    state: watch::Receiver<State>,
    /// The deadline, or for a read the next check of its progress.
    until: Option<Instant>,
    progress: Option<Progress>,
    permit: Option<OwnedSemaphorePermit>,
    stage: Stage,
    head: Option<(http::StatusCode, HeaderMap)>,
    /// Items received in advance.
    ready: VecDeque<Item>,
    in_flight: InFlightCall,
}

impl ForwardedResponse {
    /// Error of the other datacenter if it did not execute the call: overloaded, or no server
    /// available.
    fn refusal(&self) -> Option<Status> {
        let (_, headers) = self.head.as_ref().filter(|_| self.stage == Stage::Over)?;
        let away = |status: &Status| {
            matches!(
                Reason::from_status(status),
                Reason::Overloaded | Reason::Unreachable | Reason::Draining
            )
        };
        Status::from_header_map(headers).filter(away)
    }

    /// Reads the next item, while the request may still be being sent.
    async fn next_item(&mut self) -> Result<Option<Item>, ResponseError> {
        let Self {
            incoming,
            sending,
            state,
            ..
        } = self;
        loop {
            let sent = async {
                match sending.as_mut() {
                    Some(sending) => sending.await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                item = incoming.next() => return item.map_err(|cut| match cut {
                    StreamError::Reset | StreamError::Link(_) => ResponseError::Link(cut.to_string()),
                    StreamError::Frame(_) => ResponseError::Frame(cut.to_string()),
                }),
                () = sent => *sending = None,
                () = at_least(state, State::Lost) => return Err(ResponseError::Link("link lost".to_owned())),
            }
        }
    }

    fn link_bytes(&self) -> u64 {
        self.in_flight.link.traffic.rpc.read().1
    }

    /// Reads the next item; `None`: the deadline has passed, or a read has stalled.
    async fn next_in_time(&mut self) -> Option<Result<Option<Item>, ResponseError>> {
        loop {
            if let Some(item) = within(self.until, self.next_item()).await {
                if let (Ok(Some(Item::Data(data))), Some(progress)) = (&item, &mut self.progress) {
                    progress.own_bytes += data.len() as u64;
                    progress.heard = Instant::now();
                }
                return Some(item);
            }
            let link_bytes = self.link_bytes();
            let progress = self.progress.as_mut()?;
            if is_stalled(progress.own_bytes, link_bytes - progress.link_bytes)
                || progress.heard.elapsed() > MAX_SILENCE
                || progress.began.elapsed() > MAX_TRANSFER_TIME
            {
                return None;
            }
            (progress.own_bytes, progress.link_bytes) = (0, link_bytes);
            self.until = Some(Instant::now() + PROGRESS_INTERVAL);
        }
    }

    async fn next_frame(mut self) -> Option<(Result<Frame<Bytes>, Status>, Self)> {
        let next = match self.ready.pop_front() {
            Some(item) => Some(Ok(Some(item))),
            None => self.next_in_time().await,
        };
        let frame = match next {
            None => error_trailers(&deadline_exceeded("the other datacenter")),
            Some(Ok(Some(Item::Data(data)))) => return Some((Ok(Frame::data(data)), self)),
            Some(Ok(Some(Item::Trailers(trailers)))) => Frame::trailers(trailers),
            Some(Ok(None)) if self.stage == Stage::Over => return None,
            Some(Ok(None)) => {
                error_trailers(&Reason::Unreachable.status("the response is incomplete"))
            }
            Some(Ok(Some(Item::Head { .. }))) => {
                error_trailers(&Reason::Internal.status("the response has two heads"))
            }
            Some(Err(ResponseError::Link(reason))) => {
                error_trailers(&Reason::Unreachable.status(reason))
            }
            Some(Err(ResponseError::Frame(reason))) => {
                error_trailers(&Reason::Internal.status(reason))
            }
        };
        self.stage = Stage::Over;
        Some((Ok(frame), self))
    }

    fn into_response(mut self) -> Response {
        let (status, headers) = self.head.take().unwrap_or_default();
        let over = self.stage == Stage::Over;
        let link = LinkState(self.state.clone());
        let stream = futures::stream::unfold(Some(self), |answer| async move {
            let answer = answer?;
            let (frame, answer) = Box::pin(answer.next_frame()).await?;
            // Trailers are the last frame.
            let more = answer.stage != Stage::Over;
            Some((frame, more.then_some(answer)))
        });
        let body = if over {
            Body::empty()
        } else {
            Body::new(StreamBody::new(stream))
        };
        let mut response = http::Response::new(body);
        *response.status_mut() = status;
        *response.headers_mut() = headers;
        response.extensions_mut().insert(link);
        response
    }
}

/// Trailers with an error, for a response that has begun.
fn error_trailers(status: &Status) -> Frame<Bytes> {
    let mut trailers = HeaderMap::new();
    // Fails only for a message that is not valid in a header; gRPC then reports a missing status,
    // which is an error too.
    let _ = status.add_header(&mut trailers);
    Frame::trailers(trailers)
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use causeway_proto::meta::{DATACENTER, HAS_ALTERNATIVE};
    use tokio::time::timeout;

    use super::*;
    use crate::calls::testing::{link, table};
    use crate::link::connection::handle::MAX_EARLY_BYTES;
    use crate::transport::TransportKind;
    use crate::transport::connection::Transport;

    /// In virtual time, this passes only when all tasks wait.
    const MOMENT: Duration = Duration::from_millis(10);

    #[tokio::test(start_paused = true)]
    async fn only_a_small_call_precedes_the_greeting_and_its_response_waits_for_it() {
        for (method, size, outcome) in [
            ("Get", 0, State::Up),
            ("Get", 0, State::Draining),
            ("Apply", 0, State::Up),
            ("Apply", 0, State::Draining),
            ("Apply", MAX_EARLY_BYTES, State::Up),
        ] {
            let (near, far) = link(1, TransportKind::Relay).await;
            let far = Transport::Tcp(Box::new(far));
            let mut routes = table(&[], &[("dc2".to_owned(), true)].into());
            routes.add_opening(Arc::clone(&near));
            let routes = arc_swap::ArcSwap::from_pointee(routes);
            let request = http::Request::post(format!("/causeway.kv.v1.Kv/{method}"));
            let body = Body::new(http_body_util::Full::new(Bytes::from(vec![0; size])));
            let request = request.header(DATACENTER, "dc2").body(body);
            let mut response = pin!(call(&routes, "dc1", usize::MAX, request.unwrap()));

            assert!(timeout(MOMENT, &mut response).await.is_err());
            let arrived = timeout(MOMENT, far.accept_bi()).await;
            assert_eq!(arrived.is_ok(), size == 0);
            let Ok(Ok((send, _request))) = arrived else {
                continue;
            };
            let answer = Status::not_found("").into_http::<()>();
            let head = frame::answer_head(answer.status(), answer.headers()).unwrap();
            let mut out = Outgoing::new(send, 0, Arc::default());
            out.write(&mut [head]).await.unwrap();
            out.finish();
            assert!(timeout(MOMENT, &mut response).await.is_err());

            near.set_state(outcome);
            let is_answered = timeout(MOMENT, &mut response).await.is_ok();
            assert_eq!(is_answered, outcome == State::Up);
        }
    }

    /// The gateway at the other end of a link.
    #[derive(Clone, Copy)]
    enum Far {
        Silent,
        /// It has only old data, and so refuses a call that has an alternative.
        Stranded,
        Current,
    }

    /// The answer to a read whose attempts meet these gateways, over this many links.
    async fn answer_from(link_count: u64, gateways: &[Far]) -> String {
        let (mut links, mut far_ends) = (Vec::new(), Vec::new());
        for id in 1..=link_count {
            let (near, far) = link(id, TransportKind::Tcp).await;
            near.set_state(State::Up);
            links.push(near);
            far_ends.push(Transport::Tcp(Box::new(far)));
        }
        let routes = table(&links, &[("dc2".to_owned(), true)].into());
        let routes = arc_swap::ArcSwap::from_pointee(routes);
        let request = http::Request::post("/causeway.kv.v1.Kv/Get").header(DATACENTER, "dc2");
        let request = request.body(Body::empty()).unwrap();

        let respond = async {
            let mut unanswered = Vec::new();
            for gateway in gateways {
                let arrivals = far_ends.iter().map(|far| Box::pin(far.accept_bi()));
                let (stream, number, _) = futures::future::select_all(arrivals).await;
                let (send, receive) = stream.unwrap();
                let mut incoming = Incoming::new(receive, Arc::default());
                let Ok(Some(Item::Head { headers, .. })) = incoming.next().await else {
                    panic!("the request has no head");
                };
                let status = match gateway {
                    Far::Silent => {
                        links[number].set_state(State::Suspected);
                        unanswered.push((send, incoming));
                        continue;
                    }
                    Far::Stranded if headers.contains_key(HAS_ALTERNATIVE) => {
                        Reason::Draining.status("refused")
                    }
                    Far::Stranded => Status::not_found("old"),
                    Far::Current => Status::not_found("current"),
                };
                let answer = status.into_http::<()>();
                let head = frame::answer_head(answer.status(), answer.headers()).unwrap();
                let mut out = Outgoing::new(send, 0, Arc::default());
                out.write(&mut [head]).await.unwrap();
                out.finish();
            }
            std::future::pending().await
        };
        let response: Response = tokio::select! {
            response = call(&routes, "dc1", usize::MAX, request) => response,
            never = respond => never,
        };
        let status = Status::from_header_map(response.headers()).unwrap();
        status.message().to_owned()
    }

    #[tokio::test(start_paused = true)]
    async fn a_hedged_call_passes_gateways_that_have_only_old_data() {
        let gateways = [Far::Silent, Far::Stranded, Far::Stranded, Far::Current];
        assert_eq!(answer_from(4, &gateways).await, "current");
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_returns_to_old_data_if_all_other_links_are_silent() {
        // Three gateways have two links each.
        let mut gateways = vec![Far::Silent, Far::Stranded, Far::Stranded];
        gateways.extend([Far::Silent, Far::Silent, Far::Silent, Far::Stranded]);
        assert_eq!(answer_from(6, &gateways).await, "old");
    }

    #[tokio::test(start_paused = true)]
    async fn a_read_outlasts_its_deadline_unless_it_drips_and_a_write_does_not() {
        for (method, bytes_per_second, arrives) in [
            ("List", 8000, true),
            ("List", 10, false),
            ("Apply", 8000, false),
        ] {
            let (near, far) = link(1, TransportKind::Relay).await;
            let far = Transport::Tcp(Box::new(far));
            near.set_state(State::Up);
            let routes = table(&[near], &[("dc2".to_owned(), true)].into());
            let routes = arc_swap::ArcSwap::from_pointee(routes);
            let request = http::Request::post(format!("/causeway.kv.v1.Kv/{method}"))
                .header(DATACENTER, "dc2")
                .header("grpc-timeout", "10S")
                .body(Body::empty());

            let respond = async {
                let (send, _request) = far.accept_bi().await.unwrap();
                let mut out = Outgoing::new(send, 0, Arc::default());
                let head = frame::answer_head(http::StatusCode::OK, &HeaderMap::new());
                out.write(&mut [head.unwrap()]).await?;
                for _ in 0..100 {
                    tokio::time::sleep(Duration::from_secs(1)).await;
                    out.write(&mut frame::data(vec![0; bytes_per_second].into()))
                        .await?;
                }
                out.finish();
                std::io::Result::Ok(())
            };
            let receive = async {
                let response = call(&routes, "dc1", usize::MAX, request.unwrap()).await;
                response
                    .into_body()
                    .collect()
                    .await
                    .unwrap()
                    .to_bytes()
                    .len()
            };
            let (_, received) = tokio::join!(respond, receive);
            assert_eq!(
                received == 100 * bytes_per_second,
                arrives,
                "{method} {received}"
            );
        }
    }
}
