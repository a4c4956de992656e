//! Serves calls that arrive over a link.
#![allow(
    clippy::disallowed_methods,
    reason = "serves streams of links, under deadlines"
)]

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use causeway_proto::channel::{Channel, Request};
use causeway_proto::frame;
use causeway_proto::frame::Item;
use causeway_proto::method::Kind;
use causeway_proto::peer::Peer;
use causeway_proto::rejection::{self, Reason};
use causeway_proto::trace;
use causeway_rpc::bundle;
use causeway_rpc::transfer::MAX_TRANSFER_TIME;
use causeway_util::clock::millis;
use causeway_util::tasks::Tasks;
use http::{HeaderMap, HeaderValue};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;
use tracing::Instrument;

use super::check;
use crate::calls::admission::Class;
use crate::calls::stream::{Incoming, Outgoing};
use crate::calls::tunnel::connections::Tunnel;
use crate::calls::{admission, relay};
use crate::link::connection::handle::{INITIAL_MAX_STREAMS, Link};
use crate::link::peer_limits::PeerBudget;
use crate::transport::DisconnectReason;
use crate::transport::connection::{RecvHalf, SendHalf};
use crate::transport::traffic::{Traffic, Urgency};

/// Time added to the caller's deadline at this end.
const DEADLINE_GRACE: Duration = Duration::from_millis(500);
/// Concurrent calls from the peer, once it uses the initial limit.
const MAX_STREAMS: u32 = 8192;
/// Streams accepted before the task yields. Otherwise calls of other datacenters queue behind all
/// streams that a limit kept waiting.
const STREAMS_PER_YIELD: u32 = 16;
/// Timeout for the head of a call.
const HEAD_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves the calls of one link.
#[derive(Clone)]
pub(crate) struct CallHandler {
    pub(crate) own: Arc<str>,
    pub(crate) servers: Channel,
    pub(crate) peer: Peer,
    /// Datacenter of the peer.
    pub(crate) from: Arc<str>,
    /// Resources that it uses at this gateway, over all its links.
    pub(crate) budget: Arc<PeerBudget>,
    pub(crate) request_limit: usize,
    /// The value of [`bundle::LINK`]. Servers limit the views in bundles, which are not seen here.
    pub(crate) bundle_link: Option<HeaderValue>,
    /// Serves flows that have no connection of their own.
    pub(crate) flows: Tunnel,
    /// Serves relayed streams; `None` on a relayed link, which carries calls only.
    pub(crate) relay: Option<relay::streams::RelayHandler>,
    pub(crate) traffic: Arc<Traffic>,
}

/// Counts a call from the peer until it is dropped.
struct ServedCall(Arc<Link>);

impl ServedCall {
    fn new(link: &Arc<Link>) -> Self {
        link.serving.fetch_add(1, Ordering::Relaxed);
        Self(Arc::clone(link))
    }
}

impl Drop for ServedCall {
    fn drop(&mut self) {
        self.0.serving.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Delays a datacenter that exceeds its share. No timer is used for a delay of zero.
async fn sleep_unless_zero(time: Duration) {
    if !time.is_zero() {
        tokio::time::sleep(time).await;
    }
}

/// Serves the calls of a link until it is closed, and returns why it was.
pub(crate) async fn calls(link: Arc<Link>, handler: CallHandler, tasks: Tasks) -> DisconnectReason {
    let mut busy = false;
    let mut accepted = 0_u32;
    loop {
        accepted = accepted.wrapping_add(1);
        if accepted.is_multiple_of(STREAMS_PER_YIELD) {
            tokio::task::yield_now().await;
        }
        sleep_unless_zero(handler.budget.refusal_delay(Instant::now().into_std())).await;

        match link.conn.accept_bi().await {
            Ok((send, recv)) => {
                let serving = ServedCall::new(&link);
                let handler = handler.clone();
                if !busy && link.serving.load(Ordering::Relaxed) >= INITIAL_MAX_STREAMS as usize / 2
                {
                    busy = true;
                    link.conn.allow_streams(MAX_STREAMS);
                }
                let permit = handler.budget.stream(Instant::now().into_std());
                // Limited by the peer's streams; ends with the connection.
                tasks.spawn(async move {
                    // A second datacenter with the same name may call before it is refused.
                    if !serving.0.is_accepted().await {
                        // This resets the stream, so the caller may try another link.
                        return drop(Outgoing::new(send, 0, handler.traffic));
                    }
                    match permit {
                        Ok(_permit) => serve(handler, send, recv).await,
                        Err(status) => {
                            refuse(Outgoing::new(send, 0, handler.traffic), &status).await
                        }
                    }
                    drop(serving);
                });
            }
            Err(error) => return error,
        }
    }
}

/// Serves one call until it ends or is cancelled.
async fn serve(handler: CallHandler, send: SendHalf, recv: RecvHalf) {
    let mut incoming = Incoming::new(recv, Arc::clone(&handler.traffic));
    let out = Outgoing::new(send, 0, Arc::clone(&handler.traffic));
    let Ok(Ok(Some(Item::Head {
        path, mut headers, ..
    }))) = tokio::time::timeout(HEAD_TIMEOUT, incoming.next()).await
    else {
        metrics::counter!("causeway_gateway_garbage_total", "datacenter" => handler.from.to_string()).increment(1);
        tracing::debug!(datacenter = %handler.from, "closed a stream that carries no call");
        return;
    };
    if path == relay::PATH
        && let Some(relay) = handler.relay
    {
        return Box::pin(relay::streams::serve(relay, &headers, incoming, out)).await;
    }
    // For replication, the caller alone keeps the link open. A primary would otherwise dial all
    // datacenters back.
    let urgency = Urgency::of(&headers);
    let _open = (urgency == Urgency::Foreground).then(|| handler.traffic.open_call(urgency));
    if path == causeway_proto::tunnel::OPEN {
        return handler
            .flows
            .serve(&handler.from, &headers, incoming, out)
            .await;
    }

    let class = match check(&handler.own, &handler.from, &path, &mut headers) {
        Ok(class) => class,
        Err(status) => return refuse(out, &status).await,
    };
    if let (Kind::Stream, Some(link)) = (class.kind, &handler.bundle_link) {
        headers.insert(bundle::LINK, link.clone());
    }
    let _permit = match handler
        .budget
        .call(Instant::now().into_std(), class.kind == Kind::Stream)
    {
        Ok(permit) => permit,
        Err(status) => return refuse(out, &status).await,
    };

    // The calling gateway enforces the same deadline, and informs its caller; this is for one that
    // does not. It ends later, since a reset before that would look like a broken link.
    let until = admission::time_limit(class.kind, &headers)
        .map(|limit| Instant::now() + limit + DEADLINE_GRACE);
    let mut request = match frame::request(path, headers) {
        Ok(head) => head.map(|()| body(incoming, handler.request_limit)),
        Err(error) => return refuse(out, &Reason::Invalid.status(error.to_string())).await,
    };
    request.extensions_mut().insert(handler.peer.clone());
    metrics::counter!("causeway_gateway_calls_in_total", "datacenter" => handler.from.to_string())
        .increment(1);

    let has_begun = AtomicBool::new(false);
    let late = async {
        match until {
            Some(until) => tokio::time::sleep_until(until).await,
            None => std::future::pending().await,
        }
        if class.kind == Kind::Read && has_begun.load(Ordering::Relaxed) {
            tokio::time::sleep(MAX_TRANSFER_TIME).await;
        }
    };

    let cancelled = out.cancelled();
    let mut span = tracing::Span::none();
    if tracing::enabled!(tracing::Level::DEBUG) {
        let trace = trace::renew(request.headers_mut(), rand::random(), rand::random());
        let id = trace.id();
        let own = trace.span();
        let method = request.uri().path();
        span =
            tracing::debug_span!("accept", trace = %id, span = %own, method, from = %handler.from);
        span.in_scope(|| tracing::debug!("call from another datacenter"));
    }

    let start = Instant::now();
    let how = tokio::select! {
        // Dropping the call cancels it at the server.
        () = cancelled => "cancelled by the caller",
        () = late => "timed out",
        () = Box::pin(answer(&handler, request, out, class, &has_begun)).instrument(span.clone()) => "answered",
    };

    let ms = millis(start.elapsed());
    span.in_scope(|| tracing::debug!(ms, how, "call from another datacenter ended"));
}

/// Sets `has_begun` once a server has responded.
async fn answer(
    handler: &CallHandler,
    request: Request,
    out: Outgoing,
    class: Class,
    has_begun: &AtomicBool,
) {
    let mut out = out.with_priority(class.priority);
    let response = match handler.servers.call(request).await {
        Ok(response) => response,
        Err(broken) => {
            tracing::debug!(datacenter = %handler.from, why = %broken, "no local server answered a call from another datacenter");
            let status = match class.kind {
                Kind::Write => Reason::OutcomeUnknown.status(format!(
                    "{}; the write may or may not have happened",
                    rejection::UNREACHABLE
                )),
                _ => Reason::Unreachable.status(rejection::UNREACHABLE),
            };
            return refuse(out, &status).await;
        }
    };
    let (parts, body) = response.into_parts();
    let mut body = pin!(body);
    has_begun.store(true, Ordering::Relaxed);
    // A bundle has the changes and the heartbeats of many views, and no large snapshots.
    if parts
        .headers
        .get(bundle::BUNDLE)
        .is_none_or(|place| place != bundle::NEW)
    {
        out.yield_if_large();
    }
    let Ok(head) = frame::answer_head(parts.status, &parts.headers) else {
        return refuse(
            out,
            &Reason::Internal.status("the response headers are too long to forward"),
        )
        .await;
    };

    // The head is sent with the first piece of the body, if that is available.
    let mut chunks = vec![head];
    loop {
        let frame = {
            let next = body.frame();
            let mut next = pin!(next);
            match futures::poll!(next.as_mut()) {
                std::task::Poll::Ready(frame) => frame,
                std::task::Poll::Pending => {
                    if !chunks.is_empty() {
                        if out.write(&mut std::mem::take(&mut chunks)).await.is_err() {
                            return;
                        }
                        if class.kind == Kind::Stream {
                            sleep_unless_zero(handler.budget.view_delay(Instant::now().into_std()))
                                .await;
                        }
                    }
                    next.await
                }
            }
        };
        let last = match frame {
            None => true,
            Some(Err(status)) => {
                chunks.extend(trailers(&status));
                true
            }
            Some(Ok(frame)) => match frame.into_data() {
                Ok(data) => {
                    chunks.extend(frame::data(data));
                    false
                }
                Err(frame) => {
                    if let Ok(trailers) = frame.into_trailers() {
                        chunks.extend(frame::trailers(&trailers).ok());
                    }
                    true
                }
            },
        };

        let full = chunks.iter().map(bytes::Bytes::len).sum::<usize>() >= 64 << 10;
        if (last || full)
            && !chunks.is_empty()
            && out.write(&mut std::mem::take(&mut chunks)).await.is_err()
        {
            return;
        }
        if last {
            return out.finish();
        }
    }
}

fn trailers(status: &Status) -> Option<bytes::Bytes> {
    let mut headers = HeaderMap::new();
    status.add_header(&mut headers).ok()?;
    frame::trailers(&headers).ok()
}

/// Streams the request body, up to the limit.
fn body(incoming: Incoming, limit: usize) -> Body {
    let stream = futures::stream::unfold(Some((incoming, limit)), |state| async move {
        let (mut incoming, allowed) = state?;
        match incoming.next().await {
            Ok(Some(Item::Data(data))) => match allowed.checked_sub(data.len()) {
                Some(left) => Some((Ok(Frame::data(data)), Some((incoming, left)))),
                None => Some((
                    Err(Reason::TooLarge.status("the request is too large to forward")),
                    None,
                )),
            },
            Ok(_) => None,
            Err(cut) => Some((Err(Status::cancelled(cut.to_string())), None)),
        }
    });
    Body::new(StreamBody::new(stream))
}

async fn refuse(mut out: Outgoing, status: &Status) {
    let response = status.clone().into_http::<()>();
    let Ok(head) = frame::answer_head(response.status(), response.headers()) else {
        return;
    };
    // A refusal is small; if it cannot be written, the link is lost.
    if tokio::time::timeout(HEAD_TIMEOUT, out.write(&mut [head]))
        .await
        .is_ok_and(|w| w.is_ok())
    {
        out.finish();
    }
}
