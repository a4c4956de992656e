//! Passes calls and subscriptions to siblings.
#![allow(clippy::disallowed_methods, reason = "calls siblings, under deadlines")]

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use causeway_proto::channel::{Request, Response};
use causeway_proto::meta::{IDEMPOTENCY_KEY, IdempotencyKey, Meta};
use causeway_proto::method::{Kind, RENEW};
use causeway_proto::rejection::{Reason, UNREACHABLE};
use http::request::Parts;
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use tonic::Status;
use tonic::body::Body;

use super::{Sibling, is_from_sibling};
use crate::calls::admission;

/// Timeout for receiving the body of a request.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);

/// Result of [`call`].
pub(crate) enum Routed {
    /// The response of a sibling, or an error.
    Answered(Response),
    /// The request is left to the links of this gateway.
    Unsent(Request),
}

/// Passes a call to siblings. `siblings_for` returns those to try for a datacenter; `own`: our
/// datacenter.
pub(crate) async fn call(
    siblings_for: impl FnOnce(&str) -> Vec<Arc<Sibling>>,
    own: &str,
    request_limit: usize,
    request: Request,
) -> Routed {
    let Some(target) = Meta::read(request.headers()).datacenter else {
        return Routed::Unsent(request);
    };
    let siblings = siblings_for(&target);
    if siblings.is_empty() || is_from_sibling(request.headers(), own) {
        return Routed::Unsent(request);
    }
    let Ok(class) = admission::class(request.uri().path()) else {
        return Routed::Unsent(request);
    };

    let (head, body) = request.into_parts();
    let call = match read_body(body, request_limit).await {
        Ok(body) => BufferedCall {
            head,
            body,
            began: Instant::now(),
        },
        Err(status) => return Routed::Answered(status.into_http()),
    };

    for sibling in siblings {
        if let Some(response) = attempt(&sibling, &call, class.kind == Kind::Write).await {
            metrics::counter!("causeway_gateway_sibling_calls_total", "datacenter" => target)
                .increment(1);
            return Routed::Answered(response);
        }
    }
    Routed::Unsent(call.request())
}

/// A call that can be sent more than once.
struct BufferedCall {
    head: Parts,
    body: Bytes,
    began: Instant,
}

impl BufferedCall {
    /// A copy of the request, with the current age of its idempotency key.
    fn request(&self) -> Request {
        let mut request =
            Request::from_parts(self.head.clone(), Body::new(Full::new(self.body.clone())));
        if let Some(key) = IdempotencyKey::from_headers(request.headers()) {
            request.headers_mut().insert(
                IDEMPOTENCY_KEY,
                key.aged(self.began.elapsed()).header_value(),
            );
        }
        request
    }
}

async fn read_body(body: Body, limit: usize) -> Result<Bytes, Status> {
    match tokio::time::timeout(BODY_TIMEOUT, Limited::new(body, limit).collect()).await {
        Ok(Ok(body)) => Ok(body.to_bytes()),
        Ok(Err(error)) if error.is::<LengthLimitError>() => Err(Reason::TooLarge.status(format!(
            "the request is too large to forward: {limit} bytes are allowed"
        ))),
        Ok(Err(error)) => Err(Status::cancelled(error.to_string())),
        Err(_) => Err(Reason::Deadline.status("the body of the request did not arrive in time")),
    }
}

/// Sends a call to one sibling. `None`: it had no effect there, and may take another path.
async fn attempt(sibling: &Sibling, call: &BufferedCall, is_write: bool) -> Option<Response> {
    let name = sibling.name.clone();
    let broken = move |error: &str| {
        let text = format!("{UNREACHABLE}: the connection to the gateway {name} failed ({error})");
        if is_write {
            Reason::OutcomeUnknown.status(format!("{text}; the write may or may not have happened"))
        } else {
            Reason::Unreachable.status(text)
        }
    };

    let response = match sibling.call(call.request()).await {
        Ok(response) => response,
        Err(error) if is_write && error.sent => return Some(broken(&error.text).into_http()),
        Err(error) => {
            tracing::debug!(gateway = sibling.name, %error, "cannot pass a call to another gateway of this datacenter");
            return None;
        }
    };

    let reason =
        Status::from_header_map(response.headers()).map(|status| Reason::from_status(&status));
    let is_unsent = match reason {
        // A datacenter without the CA key responds to a renewal with this reason.
        Some(Reason::NoPath) => call.head.uri.path() != RENEW,
        Some(Reason::Unreachable | Reason::Draining) => true,
        _ => false,
    };
    if is_unsent {
        return None;
    }
    Some(response.map(|body| Body::new(body.map_err(move |status| broken(status.message())))))
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use causeway_proto::channel::{Channel, TransportError};

    use super::*;

    const READ: &str = "/causeway.kv.v1.Kv/Get";
    const WRITE: &str = "/causeway.kv.v1.Kv/Apply";

    fn request(path: &str) -> Request {
        let mut request = http::Request::post(path)
            .body(Body::new(Full::new(Bytes::from("body"))))
            .unwrap();
        Meta {
            datacenter: Some("dc2".into()),
            ..Meta::default()
        }
        .write(request.headers_mut());
        request
    }

    fn failing(error: TransportError) -> Channel {
        Channel::from_fn(move |_| std::future::ready(Err(error.clone())))
    }

    /// The reason in the response; `None`: the request is left to our own links, with its whole
    /// body.
    async fn outcome(channels: &[Channel], request: Request) -> Option<Reason> {
        let siblings: Vec<_> = channels
            .iter()
            .map(|channel| Sibling::new("other", "dc1", || channel.clone()))
            .collect();
        match call(|_| siblings, "dc1", 1024, request).await {
            Routed::Answered(response) => Some(Reason::from_status(
                &Status::from_header_map(response.headers()).unwrap(),
            )),
            Routed::Unsent(request) => {
                assert_eq!(
                    request.into_body().collect().await.unwrap().to_bytes(),
                    "body"
                );
                None
            }
        }
    }

    #[tokio::test]
    async fn a_call_takes_the_next_path_only_if_it_had_no_effect() {
        let answering = |reason: Reason| Channel::closed(reason.status(""));
        for (path, first, expected) in [
            (READ, answering(Reason::Unreachable), Reason::NotFound),
            (READ, answering(Reason::Denied), Reason::Denied),
            (
                READ,
                failing(TransportError::in_flight("reset")),
                Reason::NotFound,
            ),
            (WRITE, answering(Reason::NoPath), Reason::NotFound),
            (
                WRITE,
                answering(Reason::OutcomeUnknown),
                Reason::OutcomeUnknown,
            ),
            (
                WRITE,
                failing(TransportError::unsent("refused")),
                Reason::NotFound,
            ),
            (
                WRITE,
                failing(TransportError::in_flight("reset")),
                Reason::OutcomeUnknown,
            ),
        ] {
            let siblings = [first, answering(Reason::NotFound)];
            assert_eq!(
                outcome(&siblings, request(path)).await,
                Some(expected),
                "{path}"
            );
        }
        assert_eq!(
            outcome(&[answering(Reason::Draining)], request(WRITE)).await,
            None
        );
    }

    #[tokio::test]
    async fn a_call_from_a_sibling_is_not_passed_on() {
        let received = Arc::new(Mutex::new(Vec::new()));
        let inbox = Arc::clone(&received);
        let siblings = [Channel::from_fn(move |request| {
            inbox.lock().unwrap().push(request);
            std::future::ready(Ok(Reason::NotFound.status("").into_http()))
        })];

        assert_eq!(
            outcome(&siblings, request(READ)).await,
            Some(Reason::NotFound)
        );
        let passed = received.lock().unwrap().pop().unwrap();
        assert!(
            !is_from_sibling(passed.headers(), "dc2"),
            "the mark is valid in one datacenter"
        );
        assert_eq!(outcome(&siblings, passed).await, None);
    }
}
