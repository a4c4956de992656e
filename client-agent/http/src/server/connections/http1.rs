//! Serves one connection of HTTP/1.
//!
//! hyper keeps 16 kB of buffers for a connection, and a load balancer may have thousands that only wait.
//! So hyper has the connection only while there is something to parse or to send. A blocking query
//! takes the socket back. When its response is ready, hyper reads a short head in place of the request,
//! and answers that with the response.

use std::convert::Infallible;
use std::future::{pending, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Instant;

use bytes::Bytes;
use causeway_rpc::serve::Prefixed;
use causeway_rpc::stream::AnyStream;
use http::{HeaderValue, Method, Request, Response, header};
use hyper::body::{Body, Incoming};
use hyper::server::conn::http1::Builder;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Sleep, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::debug;

use super::{Limits, refuse};
use crate::message::body::ResponseBody;
use crate::router::api::Api;
use crate::server::first_request;
use crate::server::slow_client::{Progress, ServingGuard, TrackedIo};

/// A connection that hyper does not have.
struct Socket {
    io: AnyStream,
    /// What hyper will read before anything more from the client.
    unread: Vec<u8>,
}

/// Serves one connection until it ends or `stop` is cancelled. Buffers are allocated with the first
/// request: an idle or slow client costs one kilobyte, not twenty.
pub(super) async fn serve(
    mut io: AnyStream,
    api: Api,
    limits: Arc<Limits>,
    stop: CancellationToken,
) {
    let max_bytes = limits.head_bytes();
    let first = tokio::select! {
        first = timeout(limits.header_timeout, first_request::first(&mut io, max_bytes)) => first,
        () = stop.cancelled() => return,
    };
    match first {
        Ok(Ok(first)) if first.is_empty() => {}
        Ok(Ok(first)) => match first_request::refusal(&first, max_bytes) {
            Some(answer) => refuse(io, answer).await,
            None => {
                let socket = Socket {
                    io,
                    unread: first.into(),
                };
                let drained = async {
                    stop.cancelled().await;
                    Box::pin(sleep(limits.drain)).await;
                };
                tokio::select! {
                    biased;
                    () = Box::pin(requests(socket, &api, &limits, &stop)) => {}
                    () = drained => {}
                }
            }
        },
        Ok(Err(error)) => debug!(%error, "connection ended"),
        Err(_) => debug!("closed a connection: the first request timed out"),
    }
}

async fn requests(mut socket: Socket, api: &Api, limits: &Arc<Limits>, stop: &CancellationToken) {
    let mut due = None;
    while let Some((mut taken, query)) =
        Box::pin(until_blocking_query(socket, due.take(), api, limits, stop)).await
    {
        let mut head = short_head(&query);
        due = tokio::select! {
            biased;
            response = api.answer(*query) => Some(Box::new(response)),
            () = taken.closed() => return,
        };
        if stop.is_cancelled() {
            head.extend(b"Connection: close\r\n");
        }
        taken.unread = [&head, &b"\r\n"[..], &taken.unread].concat();
        socket = taken;
    }
}

impl Socket {
    /// Completes when the client has disconnected. As in hyper, that goes unnoticed once it has begun
    /// to send its next request.
    async fn closed(&mut self) {
        // TLS may still hold the end of the last response.
        if self.io.flush().await.is_err() {
            return;
        }
        if self.unread.is_empty() {
            let Ok(byte) = self.io.read_u8().await else {
                return;
            };
            self.unread.push(byte);
        }
        pending().await
    }
}

/// The lines of a head on which it depends how hyper frames the response, and whether it keeps the
/// connection.
fn short_head(query: &Request<Incoming>) -> Vec<u8> {
    let mut head = format!("GET / {:?}\r\n", query.version()).into_bytes();
    for value in query.headers().get_all(header::CONNECTION) {
        head.extend([b"Connection:", value.as_bytes(), b"\r\n"].concat());
    }
    head
}

fn is_blocking_query(request: &Request<Incoming>) -> bool {
    request.method() == Method::GET
        && request.body().is_end_stream()
        && (request.uri().query()).is_some_and(|query| query.contains("index="))
}

/// Lets hyper serve requests, the first of them with `due` if that is set. Returns the first blocking
/// query; `None`: the connection has ended.
async fn until_blocking_query(
    socket: Socket,
    due: Option<Box<Response<ResponseBody>>>,
    api: &Api,
    limits: &Arc<Limits>,
    stop: &CancellationToken,
) -> Option<(Socket, Box<Request<Incoming>>)> {
    let progress = &Arc::new(Progress::default());
    let mut timeouts = Timeouts::new(Arc::clone(progress), Arc::clone(limits));
    let io = TrackedIo {
        io: Prefixed::new(Bytes::from(socket.unread), socket.io),
        progress: Arc::clone(progress),
    };

    let (due, query) = (&Mutex::new(due), &Mutex::new(None));
    let service = service_fn(move |request: Request<Incoming>| {
        let under_way = ServingGuard::start(progress);
        let due = due.lock().take();
        async move {
            let answer = match due {
                Some(response) => *response,
                None if is_blocking_query(&request) => {
                    *query.lock() = Some(detached(request));
                    pending().await
                }
                None => api.answer(request).await,
            };
            Ok::<_, Infallible>(answer.map(|body| body.on_connection(under_way, stop)))
        }
    });

    // `Timeouts` covers heads.
    let mut connection = Builder::new()
        .header_read_timeout(None)
        // Writes `X-Consul-Index` as Go does, for scripts that grep for it.
        .title_case_headers(true)
        .max_buf_size(limits.head_bytes())
        .serve_connection(TokioIo::new(io), service);

    // hyper has tried to send all earlier responses whenever its poll returns.
    let is_sent = || !progress.full.load(Ordering::Acquire);
    let take_query = |_: &mut Context<'_>| {
        let query = query.lock().take_if(|_| is_sent());
        query.map_or(Poll::Pending, Poll::Ready)
    };
    let mut is_stopping = false;
    let query = loop {
        tokio::select! {
            // In this order: what the connection did decides whether the client is late.
            biased;
            ended = &mut connection => {
                if let Err(error) = ended {
                    debug!(%error, "connection ended");
                }
                return None;
            }
            query = poll_fn(take_query) => break query,
            () = poll_fn(|cx| timeouts.poll_timeout(cx)) => {
                debug!(head = timeouts.seen.1, "closed a connection: the client is too slow");
                return None;
            }
            () = stop.cancelled(), if !is_stopping => {
                is_stopping = true;
                Pin::new(&mut connection).graceful_shutdown();
            }
        }
    };

    let parts = connection.into_parts();
    let (rest, io) = parts.io.into_inner().io.into_parts();
    let unread = [parts.read_buf, rest].concat();
    Some((Socket { io, unread }, query))
}

/// Copies a head out of hyper's read buffer, which it would keep alive.
fn detached(mut request: Request<Incoming>) -> Box<Request<Incoming>> {
    if let Ok(uri) = request.uri().to_string().parse() {
        *request.uri_mut() = uri;
    }
    for value in request.headers_mut().values_mut() {
        if let Ok(copy) = HeaderValue::from_bytes(value.as_bytes()) {
            *value = copy;
        }
    }
    Box::new(request)
}

/// Enforces the timeouts of a connection. Heads must arrive within their timeout. The idle timeout
/// between requests is longer, so that clients can pool connections.
struct Timeouts {
    progress: Arc<Progress>,
    limits: Arc<Limits>,
    /// State at the last poll: steps, whether part of a head had arrived, and whether the client
    /// had unread data.
    seen: (usize, bool, bool),
    /// Deadline of the next step; `None`: not set yet.
    until: Option<Instant>,
    /// Fires at `until` or earlier. It is reset only if it would fire too late or has fired, and
    /// not for each request.
    timer: Pin<Box<Sleep>>,
}

impl Timeouts {
    fn new(progress: Arc<Progress>, limits: Arc<Limits>) -> Self {
        let timer = Box::pin(sleep(limits.header_timeout));
        Self {
            progress,
            limits,
            seen: (0, true, false),
            until: None,
            timer,
        }
    }

    /// Completes when the client has exceeded a timeout. Must be polled after each poll of the
    /// connection.
    fn poll_timeout(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let full = self.progress.full.load(Ordering::Acquire);
        if self.progress.serving.load(Ordering::Acquire) && !full {
            return Poll::Pending;
        }

        let steps = self.progress.steps.load(Ordering::Acquire);
        // The timeout for the first head begins with the connection.
        let head = steps == 0 || self.progress.head.load(Ordering::Acquire);
        if self.seen != (steps, head, full) {
            self.seen = (steps, head, full);
            self.until = None;
        }

        let limit = match (full, head) {
            (true, _) => self.limits.answer_timeout,
            (false, true) => self.limits.header_timeout,
            (false, false) => self.limits.idle_timeout,
        };
        let until = (*self.until.get_or_insert_with(|| Instant::now() + limit)).into();
        if self.timer.deadline() > until {
            self.timer.as_mut().reset(until);
        }

        while self.timer.as_mut().poll(cx).is_ready() {
            if self.timer.deadline() >= until {
                return Poll::Ready(());
            }
            self.timer.as_mut().reset(until);
        }
        Poll::Pending
    }
}
