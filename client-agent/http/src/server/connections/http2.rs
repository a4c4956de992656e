//! Serves a connection of HTTP/2, on which one client has many requests in flight.

use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use bytes::Bytes;
use causeway_rpc::serve::dropped_at_limit;
use causeway_rpc::stream::AnyStream;
use futures::FutureExt;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use hyper::body::{Body, Incoming};
use hyper::rt::Executor;
use hyper::server::conn::http2::Builder;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::debug;

use super::Limits;
use crate::message::body::ResponseBody;
use crate::router::api::Api;
use crate::server::slow_client::{Progress, TrackedIo};
use crate::server::stream_limits::{STREAMS_PER_CONNECTION, StreamLimits, StreamSlot};

/// Spawns the tasks of streams. They end when the token is cancelled, which happens with the end of
/// their connection.
#[derive(Clone)]
struct StreamTasks(CancellationToken);

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for StreamTasks {
    fn execute(&self, stream: F) {
        tokio::spawn(self.0.clone().run_until_cancelled_owned(stream));
    }
}

/// Counts the requests of a connection.
#[derive(Default)]
struct Activity {
    /// All requests so far.
    requests: AtomicUsize,
    /// Requests whose response is not sent completely.
    open: AtomicUsize,
    /// Those of them whose response is ready.
    unsent: AtomicUsize,
}

/// A request, from its head until the last byte of its response is sent.
struct InFlight {
    activity: Arc<Activity>,
    /// The body of the response, once it is ready.
    response: Option<Bytes>,
    _slot: StreamSlot,
}

impl InFlight {
    fn begin(activity: Arc<Activity>, slot: StreamSlot) -> Self {
        activity.open.fetch_add(1, Ordering::Relaxed);
        Self {
            activity,
            response: None,
            _slot: slot,
        }
    }

    /// Ties the request to the bytes of its response, which h2 keeps until the client lets it send
    /// them.
    fn until_sent(mut self, response: Bytes) -> Bytes {
        self.activity.unsent.fetch_add(1, Ordering::Relaxed);
        self.response = Some(response);
        Bytes::from_owner(self)
    }
}

impl AsRef<[u8]> for InFlight {
    fn as_ref(&self) -> &[u8] {
        self.response.as_deref().unwrap_or_default()
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.activity.open.fetch_sub(1, Ordering::Relaxed);
        self.activity
            .unsent
            .fetch_sub(usize::from(self.response.is_some()), Ordering::Relaxed);
    }
}

/// Serves the streams of a connection until it ends, the client is idle or too slow, or `stop` is
/// cancelled.
pub(super) async fn serve(
    io: AnyStream,
    client: Option<IpAddr>,
    api: Api,
    limits: Arc<Limits>,
    streams: StreamLimits,
    stop: CancellationToken,
) {
    let activity = Arc::new(Activity::default());
    let progress = Arc::new(Progress::default());
    let counted = Arc::clone(&activity);
    let stopping = stop.clone();
    let service = service_fn(move |request: Request<Incoming>| {
        counted.requests.fetch_add(1, Ordering::Relaxed);
        let slot = streams.admit(client, request.body().size_hint().exact());
        let admitted = slot.map(|slot| InFlight::begin(Arc::clone(&counted), slot));
        let api = api.clone();
        let stopping = stopping.clone();
        async move {
            Ok::<_, Infallible>(match admitted {
                Ok(in_flight) => answer(&api, request, in_flight, &stopping).await,
                Err(limit) => refuse(limit, client),
            })
        }
        .boxed()
    });

    let ended = CancellationToken::new();
    let _ends_streams = ended.clone().drop_guard();
    let connection = Builder::new(StreamTasks(ended))
        .max_concurrent_streams(STREAMS_PER_CONNECTION)
        .max_header_list_size(u32::try_from(limits.head_bytes()).unwrap_or(u32::MAX))
        .serve_connection(
            TokioIo::new(TrackedIo {
                io,
                progress: Arc::clone(&progress),
            }),
            service,
        );
    tokio::pin!(connection);

    tokio::select! {
        result = connection.as_mut() => {
            if let Err(error) = result {
                debug!(%error, "connection ended");
            }
            return;
        }
        () = overdue(&activity, &progress, &limits) => debug!("closing a connection: the client is idle or too slow"),
        () = stop.cancelled() => {}
    }
    connection.as_mut().graceful_shutdown();
    let _ = timeout(limits.drain, connection).await;
}

async fn answer(
    api: &Api,
    mut request: Request<Incoming>,
    in_flight: InFlight,
    stop: &CancellationToken,
) -> Response<ResponseBody> {
    // HTTP/2 sends the host as `:authority`. The guard against DNS rebinding reads `Host`.
    if let Some(host) = request
        .uri()
        .authority()
        .and_then(|host| HeaderValue::from_str(host.as_str()).ok())
    {
        request.headers_mut().insert(header::HOST, host);
    }
    let is_head = request.method() == Method::HEAD;

    api.answer(request)
        .await
        .map(|body| match body.size_hint().exact() {
            // Unlike its HTTP/1 server, hyper's HTTP/2 server would send the body.
            _ if is_head => ResponseBody::whole(Bytes::new()),
            Some(_) => body
                .map_whole(|bytes| Some(in_flight.until_sent(bytes)))
                .unwrap_or_else(|| ResponseBody::whole(Bytes::new())),
            None => body.on_connection(in_flight, stop),
        })
}

fn refuse(limit: &'static str, client: Option<IpAddr>) -> Response<ResponseBody> {
    dropped_at_limit("https", limit, client);
    let text = format!("Too many concurrent requests ({limit}), please rate limit your calls\n");
    let mut response = Response::new(ResponseBody::whole(text));
    *response.status_mut() = StatusCode::TOO_MANY_REQUESTS;
    response
}

/// Completes when the client has exceeded a timeout: for its first request, between requests, or
/// for reading a response.
async fn overdue(activity: &Activity, progress: &Progress, limits: &Limits) {
    let interval = limits
        .header_timeout
        .min(limits.answer_timeout)
        .min(limits.idle_timeout)
        / 4;
    let mut requests = 0;
    let mut writes = 0;
    let mut idle_since = Instant::now();
    let mut stalled_since = Instant::now();
    loop {
        sleep(interval).await;
        let now = Instant::now();

        let requests_before =
            std::mem::replace(&mut requests, activity.requests.load(Ordering::Relaxed));
        if requests != requests_before || activity.open.load(Ordering::Relaxed) > 0 {
            idle_since = now;
        }
        let writes_before = std::mem::replace(&mut writes, progress.steps.load(Ordering::Acquire));
        let has_unsent =
            activity.unsent.load(Ordering::Relaxed) > 0 || progress.full.load(Ordering::Acquire);
        if writes != writes_before || !has_unsent {
            stalled_since = now;
        }

        let idle_timeout = if requests == 0 {
            limits.header_timeout
        } else {
            limits.idle_timeout
        };
        if now - idle_since >= idle_timeout || now - stalled_since >= limits.answer_timeout {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use http_body_util::Empty;
    use hyper::client::conn::http2::Builder;
    use hyper_util::rt::TokioExecutor;

    use super::*;
    use crate::testing::{Servers, context};

    /// Makes one request with this flow control window, never reads the response's body, and waits
    /// until the server closes.
    async fn closes(window: u32, limits: Limits) {
        let (near, far) = tokio::io::duplex(1 << 16);
        let api = Api::new(context(&Servers::new()).0);
        let streams = StreamLimits::new(1.into(), 1);
        let server = tokio::spawn(serve(
            Box::new(far),
            None,
            api,
            Arc::new(limits),
            streams,
            CancellationToken::new(),
        ));

        let mut client = Builder::new(TokioExecutor::new());
        let (mut sender, connection) = client
            .initial_stream_window_size(window)
            .handshake(TokioIo::new(near))
            .await
            .unwrap();
        tokio::spawn(connection);
        let request = Request::get("https://localhost/")
            .body(Empty::<Bytes>::new())
            .unwrap();
        let response = sender.send_request(request).await.unwrap();
        assert_eq!(response.status(), StatusCode::OK);

        timeout(crate::TEST_TIMEOUT, server)
            .await
            .expect("the connection is closed")
            .unwrap();
    }

    #[tokio::test]
    async fn idle_clients_and_those_that_do_not_read_are_disconnected() {
        let short = Duration::from_millis(100);
        let long = Duration::from_secs(3600);
        let patient = Limits {
            header_timeout: long,
            idle_timeout: long,
            answer_timeout: long,
            ..Limits::default()
        };
        closes(
            65_535,
            Limits {
                idle_timeout: short,
                ..patient.clone()
            },
        )
        .await;
        closes(
            1,
            Limits {
                answer_timeout: short,
                ..patient
            },
        )
        .await;
    }
}
