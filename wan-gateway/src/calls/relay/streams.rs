//! Opens, forwards and accepts the streams of relayed links.
#![allow(
    clippy::disallowed_methods,
    reason = "moves bytes of relayed links, shakes hands inside them"
)]

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use bytes::{Bytes, BytesMut};
use causeway_proto::channel::{Request, Response};
use causeway_proto::frame;
use causeway_proto::frame::{FrameError, Item};
use causeway_proto::rejection::Reason;
use futures::{FutureExt, StreamExt};
use http::{HeaderMap, StatusCode};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use rustls_pki_types::ServerName;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, ReadHalf, WriteHalf};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio_rustls::{TlsAcceptor, TlsConnector};
use tonic::Status;
use tonic::body::Body;

use super::pace::Pace;
use super::{PATH, Refusal, RelayDecision, RelayRequest};
use crate::calls::routes::Routes;
use crate::calls::siblings::Sibling;
use crate::calls::stream::{Incoming, Outgoing};
use crate::config::Config;
use crate::link::State;
use crate::link::connection::handle::{Link, LinkEvent};
use crate::link::peer_limits::PeerBudget;
use crate::transport::connection::{Tcp, TcpPeer, Transport};
use crate::transport::dialler::{Dialler, TcpContext};
use crate::transport::fault::{DialError, Fault};
use crate::transport::tls::{RELAY_ALPN, Tls};
use crate::transport::traffic::Traffic;
use crate::transport::{SendError, TransportKind};

/// Stream priority of relayed data and of flows, below that of calls. QUIC sends a lower priority only
/// when no higher one has data, so all streams that can fill a line must have the same.
pub(crate) const PRIORITY: i32 = crate::transport::BULK_PRIORITY;
/// Timeout for opening a stream on the next link, and for sending the request.
const OPEN_STREAM_TIMEOUT: Duration = Duration::from_secs(1);
/// Time without progress after which a relayed stream is closed.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for the TLS handshake inside an accepted stream.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Buffer between TLS and the stream in each direction, in bytes.
const PIPE_BUFFER_BYTES: usize = 64 << 10;
/// Most bytes written to the stream at once.
const MAX_CHUNK_BYTES: usize = 32 << 10;

/// Accepts and forwards the relayed streams of one direct link.
#[derive(Clone)]
pub(crate) struct RelayHandler {
    pub(crate) config: Arc<Config>,
    pub(crate) tls: Tls,
    pub(crate) context: TcpContext,
    pub(crate) events: mpsc::Sender<LinkEvent>,
    pub(crate) routes: Arc<ArcSwap<Routes>>,
    pub(crate) removed: Arc<ArcSwap<BTreeSet<String>>>,
    /// Datacenter and address of the peer.
    pub(crate) from: Arc<str>,
    pub(crate) remote: SocketAddr,
    /// Resources that it uses at this gateway, over all its links.
    pub(crate) budget: Arc<PeerBudget>,
}

/// Serves a request for a relayed link.
pub(crate) async fn serve(
    handler: RelayHandler,
    headers: &HeaderMap,
    incoming: Incoming,
    out: Outgoing,
) {
    let out = out.with_priority(PRIORITY);
    match admit(&handler, headers) {
        Ok((RelayDecision::Ours, permit)) => accept(handler, incoming, out, permit).await,
        Ok((RelayDecision::Onward(relay_request), permit)) => {
            Box::pin(forward(handler, relay_request, incoming, out, permit)).await
        }
        Err(refusal) => {
            tracing::debug!(from = %handler.from, %refusal, "refused a relayed link");
            metrics::counter!("causeway_gateway_relays_refused_total", "from" => handler.from.to_string()).increment(1);
            refuse(out, &refusal.status()).await;
        }
    }
}

fn admit(
    handler: &RelayHandler,
    headers: &HeaderMap,
) -> Result<(RelayDecision, OwnedSemaphorePermit), Refusal> {
    let relay_request = RelayRequest::read(headers)?;
    relay_request.check_members(&handler.removed.load())?;
    let own = &handler.config.datacenter;
    let verdict = relay_request.decide(own, &handler.from, handler.config.relay)?;
    let permit = handler
        .budget
        .relay(Instant::now())
        .map_err(|status| Refusal::Full(status.message().to_owned()))?;
    Ok((verdict, permit))
}

async fn refuse(mut out: Outgoing, status: &Status) {
    let response = status.clone().into_http::<()>();
    let Ok(head) = frame::answer_head(response.status(), response.headers()) else {
        return;
    };
    if tokio::time::timeout(OPEN_STREAM_TIMEOUT, out.write(&mut [head]))
        .await
        .is_ok_and(|w| w.is_ok())
    {
        out.finish();
    }
}

/// Forwards a stream to the next hop, and copies data until an end closes it or a link breaks.
async fn forward(
    handler: RelayHandler,
    relay_request: RelayRequest,
    incoming: Incoming,
    out: Outgoing,
    _permit: OwnedSemaphorePermit,
) {
    let (next, sibling) = handler
        .routes
        .load()
        .onward(&relay_request.target, &relay_request.passed);
    let Some(link) = next else {
        if let Some(sibling) = sibling {
            return Box::pin(pass_to_sibling(
                &handler,
                &sibling,
                relay_request,
                incoming,
                out,
            ))
            .await;
        }
        let refusal = Refusal::NoPath {
            own: handler.config.datacenter.clone(),
            target: relay_request.target,
        };
        tracing::debug!(from = %handler.from, %refusal, "refused a relayed link");
        return refuse(out, &refusal.status()).await;
    };
    let (onward, back) =
        match tokio::time::timeout(OPEN_STREAM_TIMEOUT, open(&link, &relay_request)).await {
            Ok(Ok(opened)) => opened,
            _ => {
                let refusal = Refusal::NoPath {
                    own: handler.config.datacenter.clone(),
                    target: relay_request.target,
                };
                return refuse(out, &refusal.status()).await;
            }
        };

    tracing::debug!(from = %handler.from, via = link.datacenter, target = relay_request.target, "relaying a link");
    let count = |from: &str, to: &str| metrics::counter!("causeway_gateway_relayed_bytes_total", "from" => from.to_owned(), "to" => to.to_owned());
    let there = count(&handler.from, &link.datacenter);
    let here = count(&link.datacenter, &handler.from);
    let mut state = link.watch();
    let note = use_counter(&[incoming.traffic(), &link.traffic]);

    tokio::select! {
        () = copy(&handler.budget, incoming, onward, |n| { there.increment(n as u64); link.traffic.relay.sent(n); note(n); }) => {}
        () = copy(&handler.budget, back, out, |n| { here.increment(n as u64); link.traffic.relay.received(n); note(n); }) => {}
        // Dropping the streams informs both ends.
        _ = state.wait_for(|s| *s >= State::Lost) => {}
        () = handler.context.stop.cancelled() => {}
    }
}

/// Returns a function that counts the bytes of a relayed link, and tells the links that carry it
/// while it is in use.
fn use_counter(carriers: &[&Arc<Traffic>]) -> impl Fn(usize) + Clone + Send + Sync + use<> {
    let carriers: Vec<Arc<Traffic>> = carriers.iter().copied().cloned().collect();
    let pace = Arc::new(Pace::new(Instant::now()));
    move |size| {
        if pace.count(Instant::now(), size) {
            for traffic in &carriers {
                traffic.note_relayed_use();
            }
        }
    }
}

/// Copies data in one direction, decoding only its frames. Ends after [`STALL_TIMEOUT`] without
/// progress, so that a slow reader does not take up the flow control window of the link before.
/// Both directions count towards the neighbour that requested the link.
async fn copy(budget: &PeerBudget, mut from: Incoming, mut to: Outgoing, count: impl Fn(usize)) {
    let mut next = None;
    loop {
        let item = match next.take() {
            Some(item) => item,
            None => from.next().await,
        };
        let written = match item {
            Ok(Some(Item::Data(data))) => {
                // QUIC delivers one packet at a time; all that have arrived are written at once.
                let mut size = data.len();
                let mut chunks = frame::data(data);
                while size < MAX_CHUNK_BYTES {
                    match from.next().now_or_never() {
                        Some(Ok(Some(Item::Data(more)))) => {
                            size += more.len();
                            chunks.extend(frame::data(more));
                        }
                        other => {
                            next = other;
                            break;
                        }
                    }
                }
                count(size);
                sleep_unless_zero(budget.relay_delay(Instant::now(), size)).await;
                match tokio::time::timeout(STALL_TIMEOUT, to.write(&mut chunks)).await {
                    Ok(written) => written,
                    Err(_) => return,
                }
            }
            Ok(Some(Item::Head {
                status, headers, ..
            })) => {
                let status = StatusCode::from_u16(status).unwrap_or(StatusCode::BAD_GATEWAY);
                match frame::answer_head(status, &headers) {
                    Ok(head) => to.write(&mut [head]).await,
                    Err(_) => return,
                }
            }
            Ok(Some(Item::Trailers(_)) | None) => return to.finish(),
            Err(_) => return,
        };
        if written.is_err() {
            return;
        }
    }
}

/// Passes a stream to another gateway of our datacenter, which has the link to the next hop: see
/// [`forward_for_sibling`].
async fn pass_to_sibling(
    handler: &RelayHandler,
    sibling: &Sibling,
    relay_request: RelayRequest,
    incoming: Incoming,
    mut out: Outgoing,
) {
    let Ok(headers) = relay_request.headers() else {
        return refuse(out, &Refusal::Malformed.status()).await;
    };
    let budget = Arc::clone(&handler.budget);
    let note = use_counter(&[incoming.traffic()]);
    let delay = move |size: usize| {
        note(size);
        budget.relay_delay(Instant::now(), size)
    };

    let opened = sibling.open_stream(
        PATH,
        headers,
        into_body(incoming, std::future::pending(), delay.clone()),
    );
    let Ok(Ok(response)) = tokio::time::timeout(HANDSHAKE_TIMEOUT, opened).await else {
        let refusal = Refusal::NoPath {
            own: handler.config.datacenter.clone(),
            target: relay_request.target,
        };
        return refuse(out, &refusal.status()).await;
    };

    let (response, body) = response.into_parts();
    let Ok(head) = frame::answer_head(response.status, &response.headers) else {
        return;
    };
    if tokio::time::timeout(OPEN_STREAM_TIMEOUT, out.write(&mut [head]))
        .await
        .is_ok_and(|written| written.is_ok())
    {
        tracing::debug!(from = %handler.from, gateway = sibling.name, target = relay_request.target, "relaying a link through another gateway");
        handler
            .context
            .stop
            .run_until_cancelled(Box::pin(write_body(body, out, delay)))
            .await;
    }
}

/// Forwards a stream that another gateway of our datacenter has admitted. That one applies the
/// limits of the neighbour.
pub(crate) async fn forward_for_sibling(
    config: &Config,
    routes: &ArcSwap<Routes>,
    context: &TcpContext,
    request: Request,
) -> Result<Response, Status> {
    let relay_request =
        RelayRequest::read(request.headers()).map_err(|refusal| refusal.status())?;
    if !config.relay {
        return Err(Refusal::Closed(config.datacenter.clone()).status());
    }
    let no_path = || {
        Refusal::NoPath {
            own: config.datacenter.clone(),
            target: relay_request.target.clone(),
        }
        .status()
    };
    let link = routes
        .load()
        .next(&relay_request.target, &relay_request.passed)
        .ok_or_else(no_path)?;
    let Ok(Ok((onward, mut back))) =
        tokio::time::timeout(OPEN_STREAM_TIMEOUT, open(&link, &relay_request)).await
    else {
        return Err(no_path());
    };

    let traffic = Arc::clone(&link.traffic);
    let stop = context.stop.clone();
    let lost = is_lost(&link);
    let note_sent = use_counter(&[&link.traffic]);
    let note_received = note_sent.clone();
    let sending = write_body(request.into_body(), onward, move |size| {
        traffic.relay.sent(size);
        note_sent(size);
        Duration::ZERO
    });
    context.tasks.spawn(async move {
        tokio::select! {
            () = Box::pin(sending) => {}
            () = lost => {}
            () = stop.cancelled() => {}
        }
    });

    let Ok(Ok(Some(Item::Head { headers, .. }))) =
        tokio::time::timeout(HANDSHAKE_TIMEOUT, back.next()).await
    else {
        return Err(no_path());
    };
    let traffic = Arc::clone(&link.traffic);
    let mut response = Response::new(into_body(back, is_lost(&link), move |size| {
        traffic.relay.received(size);
        note_received(size);
        Duration::ZERO
    }));
    *response.headers_mut() = headers;
    Ok(response)
}

/// Completes when a link is lost or closed.
fn is_lost(link: &Link) -> impl Future<Output = ()> + Send + use<> {
    let mut state = link.watch();
    async move {
        // An error means that the link is closed.
        let _ = state.wait_for(|state| *state >= State::Lost).await;
    }
}

/// Turns the data of a stream into a body that ends with `until` at the latest. `delay` gets the
/// size of each piece, and says how long to hold it back.
fn into_body(
    incoming: Incoming,
    until: impl Future<Output = ()> + Send + 'static,
    delay: impl Fn(usize) -> Duration + Send + 'static,
) -> Body {
    let chunks = futures::stream::unfold(Some((incoming, delay)), |state| async move {
        let (mut incoming, delay) = state?;
        match incoming.next().await {
            Ok(Some(Item::Data(data))) => {
                sleep_unless_zero(delay(data.len())).await;
                Some((Ok(Frame::data(data)), Some((incoming, delay))))
            }
            Ok(_) => None,
            Err(error) => Some((Err(Reason::Unreachable.status(error.to_string())), None)),
        }
    });
    Body::new(StreamBody::new(chunks.take_until(until)))
}

/// Writes a body to a stream, which is reset after an error or [`STALL_TIMEOUT`] without progress.
/// `delay`: see [`into_body`].
async fn write_body(mut body: Body, mut out: Outgoing, delay: impl Fn(usize) -> Duration + Send) {
    while let Some(chunk) = body.frame().await {
        let Ok(Ok(data)) = chunk.map(Frame::into_data) else {
            return;
        };
        sleep_unless_zero(delay(data.len())).await;
        if !tokio::time::timeout(STALL_TIMEOUT, out.write(&mut frame::data(data)))
            .await
            .is_ok_and(|written| written.is_ok())
        {
            return;
        }
    }
    out.finish();
}

/// Waits for this time; no timer is used for zero.
async fn sleep_unless_zero(time: Duration) {
    if !time.is_zero() {
        tokio::time::sleep(time).await;
    }
}

/// Explains why the handshake of an incoming relayed link failed.
#[derive(Debug, thiserror::Error)]
enum AcceptError {
    #[error(transparent)]
    Tls(std::io::Error),
    #[error("the peer is not a gateway")]
    NotGateway,
    #[error(transparent)]
    Streams(h2::Error),
}

/// Error while requesting a relayed link from a neighbour.
#[derive(Debug, thiserror::Error)]
enum OpenError {
    #[error(transparent)]
    Encode(#[from] FrameError),
    #[error(transparent)]
    Stream(#[from] SendError),
    #[error(transparent)]
    Write(#[from] std::io::Error),
}

/// Opens a stream to a neighbour, and sends the request for a relayed link on it.
async fn open(
    link: &Link,
    relay_request: &RelayRequest,
) -> Result<(Outgoing, Incoming), OpenError> {
    let head = relay_request.head()?;
    let (send, recv) = link.conn.open_bi().await?;
    // Counted as relayed traffic by the caller, and not as calls.
    let apart = Arc::new(link.traffic.open_relayed_stream());
    let mut out = Outgoing::new(send, PRIORITY, Arc::clone(&apart));
    out.write(&mut [head]).await?;
    Ok((out, Incoming::new(recv, apart)))
}

/// Accepts a relayed link at its target; the TLS handshake inside identifies the requester.
async fn accept(
    handler: RelayHandler,
    incoming: Incoming,
    mut out: Outgoing,
    permit: OwnedSemaphorePermit,
) {
    let Ok(head) = frame::answer_head(StatusCode::OK, &HeaderMap::new()) else {
        return;
    };
    if !tokio::time::timeout(OPEN_STREAM_TIMEOUT, out.write(&mut [head]))
        .await
        .is_ok_and(|w| w.is_ok())
    {
        return;
    }
    let RelayHandler {
        tls,
        context,
        events,
        from,
        remote,
        ..
    } = handler;
    let io = pipe(incoming, out, Arc::default(), Some(permit), &context);
    let began = Instant::now();
    let work = async {
        let stream = TlsAcceptor::from(tls.relay_server())
            .accept(io)
            .await
            .map_err(AcceptError::Tls)?;
        let (_, session) = stream.get_ref();
        if session.alpn_protocol() != Some(RELAY_ALPN) {
            return Err(AcceptError::NotGateway);
        }
        let chain = session.peer_certificates().unwrap_or_default().to_vec();
        let via = Some(Arc::clone(&from));
        let handshake_time = Some(began.elapsed());
        let peer = TcpPeer {
            remote,
            kind: TransportKind::Relay,
            via,
            dialler: false,
            handshake_time,
            chain,
        };
        Tcp::start(
            stream,
            peer,
            &context.settings,
            &context.tasks,
            &context.stop,
        )
        .await
        .map_err(AcceptError::Streams)
    };

    let result = tokio::select! {
        () = context.stop.cancelled() => return,
        result = tokio::time::timeout(HANDSHAKE_TIMEOUT, Box::pin(work)) => result,
    };
    match result {
        Ok(Ok(tcp)) => {
            // Fails when the gateway stops.
            let _ = events
                .send(LinkEvent::Accepted(Transport::Tcp(Box::new(tcp))))
                .await;
        }
        Ok(Err(error)) => {
            metrics::counter!("causeway_gateway_handshakes_refused_total").increment(1);
            tracing::debug!(via = %from, error = error.to_string(), "TLS handshake of a relayed link failed");
        }
        Err(_) => tracing::debug!(via = %from, "TLS handshake of a relayed link timed out"),
    }
}

/// Opens a relayed link to `target` through the neighbour at the other end of `link`. `own`: our
/// datacenter.
pub(crate) async fn dial(
    dialler: &Dialler,
    own: &str,
    link: &Link,
    target: &str,
) -> Result<Transport, DialError> {
    let relay_request = RelayRequest {
        target: target.to_owned(),
        passed: vec![own.to_owned()],
    };
    let began = Instant::now();
    let (out, incoming) = open(link, &relay_request).await.map_err(DialError::other)?;
    let refused: Arc<OnceLock<String>> = Arc::default();
    let io = pipe(incoming, out, Arc::clone(&refused), None, &dialler.context);
    let name = ServerName::try_from(format!(
        "gateway.{target}.{}",
        dialler.context.settings.domain
    ))
    .map_err(DialError::other)?;
    let connector = TlsConnector::from(dialler.tls.relay_client(target));
    let stream = connector
        .connect(name, io)
        .await
        .map_err(|error| match refused.get() {
            Some(reason) => DialError::new(Fault::Other, reason.as_str()),
            None => DialError::other(error),
        })?;
    let (_, session) = stream.get_ref();
    if session.alpn_protocol() != Some(RELAY_ALPN) {
        return Err(DialError::new(
            Fault::Protocol,
            "the server at this address is not a gateway",
        ));
    }

    let chain = session.peer_certificates().unwrap_or_default().to_vec();
    let peer = TcpPeer {
        remote: link.conn.remote(),
        kind: TransportKind::Relay,
        via: Some(link.datacenter.as_str().into()),
        dialler: true,
        handshake_time: Some(began.elapsed()),
        chain,
    };

    let context = &dialler.context;
    Tcp::start(
        stream,
        peer,
        &context.settings,
        &context.tasks,
        &context.stop,
    )
    .await
    .map(|tcp| Transport::Tcp(Box::new(tcp)))
    .map_err(DialError::other)
}

/// A byte stream inside the frames of a call. `refused` receives the reason of a refusal.
fn pipe(
    incoming: Incoming,
    out: Outgoing,
    refused: Arc<OnceLock<String>>,
    permit: Option<OwnedSemaphorePermit>,
    context: &TcpContext,
) -> DuplexStream {
    let (near, far) = tokio::io::duplex(PIPE_BUFFER_BYTES);
    let (read, write) = tokio::io::split(far);
    let stop = context.stop.clone();
    context.tasks.spawn(async move {
        // Held while the stream is open.
        let _permit = permit;
        tokio::select! {
            () = inward(incoming, write, &refused) => {}
            () = outward(read, out) => {}
            () = stop.cancelled() => {}
        }
    });
    near
}

async fn inward(
    mut incoming: Incoming,
    mut write: WriteHalf<DuplexStream>,
    refused: &OnceLock<String>,
) {
    loop {
        match incoming.next().await {
            Ok(Some(Item::Data(data))) => {
                if write.write_all(&data).await.is_err() {
                    return;
                }
            }
            Ok(Some(Item::Head { headers, .. })) => {
                if let Some(status) =
                    Status::from_header_map(&headers).filter(|s| s.code() != tonic::Code::Ok)
                {
                    let _ = refused.set(status.message().to_owned());
                    return;
                }
            }
            Ok(Some(Item::Trailers(_)) | None) | Err(_) => return,
        }
    }
}

async fn outward(mut read: ReadHalf<DuplexStream>, mut out: Outgoing) {
    let mut buffer = BytesMut::with_capacity(MAX_CHUNK_BYTES);
    loop {
        match read.read_buf(&mut buffer).await {
            Ok(1..) => {
                let chunk: Bytes = buffer.split().freeze();
                buffer.reserve(MAX_CHUNK_BYTES);
                if out.write(&mut frame::data(chunk)).await.is_err() {
                    return;
                }
            }
            Ok(0) => return out.finish(),
            Err(_) => return,
        }
    }
}
