//! Entry point of the HTTP API for listeners and watches: trace, metrics and unread response bytes
//! of each request.
#![allow(
    clippy::disallowed_methods,
    reason = "the clock and chance of requests"
)]

use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use causeway_proto::trace::Trace;
use causeway_util::clock::millis;
use causeway_util::response_budget::ResponseBudget;
use futures::future::BoxFuture;
use http::{HeaderMap, Method, Request, Response, StatusCode};
use http_body_util::Full;
use metrics::{Counter, Histogram};
use tracing::{Instrument, debug};

use super::dispatch::{self, Head, Shared};
use super::endpoints::{self, TABLE};
use super::large_reads::LargeReads;
use super::request_body::RequestBody;
use super::response;
use crate::call::backend::Context;
use crate::call::coalesce::in_flight::Coalescer;
use crate::message::body::ResponseBody;
use crate::message::failure::Failure;
use crate::message::reply::Reply;

/// The HTTP API.
///
/// It has no sockets. The server takes a handle for each connection with [`Api::of`], which records
/// the client's address, and passes each request to [`Api::answer`]. Every failure becomes a
/// response. All handles share the coalesced reads, the last answers and the budget for unread
/// responses.
#[derive(Clone)]
pub struct Api {
    shared: Arc<Shared>,
    meters: Arc<Meters>,
    /// Address of the client; `None`: a process of this machine, by a UNIX socket.
    from: Option<IpAddr>,
    unread: Arc<ResponseBudget>,
}

/// The trace in the headers, or a new one.
fn trace(headers: &HeaderMap) -> Trace {
    Trace::from_headers(headers).unwrap_or_else(|| Trace::new(rand::random(), rand::random()))
}

impl Api {
    pub fn new(context: Context) -> Self {
        let shared = Shared {
            large: LargeReads::new(context.large_reads.clone()),
            context: Arc::new(context),
            coalescer: Coalescer::default(),
            peers: Default::default(),
            archives: Arc::default(),
        };
        Self {
            shared: Arc::new(shared),
            meters: Arc::new(Meters::new()),
            from: None,
            unread: Arc::default(),
        }
    }

    /// Clients in blocking queries.
    #[cfg(test)]
    pub(crate) fn waiting(&self) -> u64 {
        self.shared.coalescer.joined()
    }

    /// A handle for the requests of one connection.
    pub(crate) fn of(&self, from: Option<IpAddr>) -> Self {
        Self {
            from,
            ..self.clone()
        }
    }

    /// Reserves budget for the bytes that the client has yet to read; refuses with 429 if there is
    /// none.
    fn reserve(&self, response: Response<ResponseBody>) -> Response<ResponseBody> {
        let (parts, body) = response.into_parts();
        match body.map_whole(|bytes| self.unread.reserve(self.from, bytes)) {
            Some(body) => Response::from_parts(parts, body),
            None => {
                let text =
                    "too many unread response bytes: read the pending responses, then retry\n";
                let mut refused = Response::new(ResponseBody::whole(text));
                *refused.status_mut() = StatusCode::TOO_MANY_REQUESTS;
                refused
            }
        }
    }

    /// Answers a request of this process that has no body. The future is boxed, so that the
    /// caller's crate does not compile the router again.
    pub fn answer_own(&self, request: Request<()>) -> BoxFuture<'_, Response<ResponseBody>> {
        Box::pin(self.answer(request.map(|()| Full::<Bytes>::default())))
    }

    /// Answers one request.
    pub async fn answer<B: RequestBody>(&self, request: Request<B>) -> Response<ResponseBody> {
        let now = Instant::now();
        let (parts, body) = request.into_parts();
        let path = parts.uri.path();
        let from = self.from;
        let found = endpoints::find(path);
        let trace = trace(&parts.headers);
        let head = |trace| Head {
            parts: &parts,
            found,
            from,
            now,
            trace,
        };

        let refused = |failure: Failure| {
            debug!(code = failure.code.as_u16(), text = %failure.text, "request refused");
            Reply::from(failure)
        };
        let reply = if tracing::enabled!(tracing::Level::DEBUG) {
            let trace = trace.child(rand::random());
            let id = trace.id();
            let own = trace.span();
            // The query is left out, since it may carry a token.
            let span = tracing::debug_span!("http", trace = %id, span = %own, method = %parts.method, path);
            let answer = dispatch::answer(&self.shared, head(trace), body)
                .instrument(span.clone())
                .await;
            span.in_scope(|| {
                let reply = answer.unwrap_or_else(refused);
                debug!(
                    code = reply.status.as_u16(),
                    ms = millis(now.elapsed()),
                    "request answered"
                );
                reply
            })
        } else {
            dispatch::answer(&self.shared, head(trace), body)
                .await
                .unwrap_or_else(refused)
        };

        self.meters.count(
            found.map(|found| found.row),
            &parts.method,
            reply.status,
            now.elapsed(),
        );
        self.reserve(response::of(&self.shared.context, &parts.headers, reply).await)
    }
}

/// Request counts and durations, by endpoint, method and class of status code. Handles are cached:
/// looking one up costs as much as reading a key.
struct Meters(Vec<OnceLock<(Counter, Histogram)>>);

/// Method labels. Bounded, whatever methods clients send.
const METHODS: [&str; 7] = ["GET", "PUT", "POST", "DELETE", "HEAD", "OPTIONS", "other"];
const CLASSES: [&str; 4] = ["2xx", "3xx", "4xx", "5xx"];

impl Meters {
    fn new() -> Self {
        let kinds = (TABLE.len() + 1) * METHODS.len() * CLASSES.len();
        Self(std::iter::repeat_with(OnceLock::new).take(kinds).collect())
    }

    fn count(&self, row: Option<usize>, method: &Method, status: StatusCode, took: Duration) {
        let method = METHODS
            .iter()
            .position(|m| *m == method.as_str())
            .unwrap_or(METHODS.len() - 1);
        let class = usize::from(status.as_u16() / 100).clamp(2, 5) - 2;
        let path = row.unwrap_or(TABLE.len());
        let Some(kind) = self
            .0
            .get((path * METHODS.len() + method) * CLASSES.len() + class)
        else {
            return;
        };
        let (requests, seconds) = kind.get_or_init(|| {
            let labels = [
                ("method", METHODS.get(method).copied().unwrap_or("other")),
                (
                    "path",
                    TABLE.get(path).map_or("other", |endpoint| endpoint.path),
                ),
                ("code", CLASSES.get(class).copied().unwrap_or("5xx")),
            ];
            (
                metrics::counter!("consul_http_requests", &labels),
                metrics::histogram!("consul_http_request_seconds", &labels),
            )
        });
        requests.increment(1);
        seconds.record(took.as_secs_f64());
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    #[test]
    fn traces_are_kept_or_made() {
        let mut headers = HeaderMap::new();
        let made = trace(&headers);
        assert_ne!(made.id(), trace(&headers).id());
        for (text, kept) in [
            (
                "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
                true,
            ),
            (
                "00-00000000000000000000000000000000-b7ad6b7169203331-01",
                false,
            ),
            ("garbage", false),
            (
                "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331",
                false,
            ),
        ] {
            headers.insert("traceparent", HeaderValue::from_static(text));
            assert_eq!(trace(&headers).to_string() == text, kept, "{text}");
        }
    }
}
