//! One call: its request for the next server, and the meaning of its responses.

use std::sync::Arc;

use bytes::Bytes;
use causeway_proto::channel::{Request, Response};
use causeway_proto::meta::{GRPC_TIMEOUT, Meta};
use causeway_proto::method::{Kind, Method};
use causeway_proto::rejection::{Interruption, Reason};
use http_body_util::Full;
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;

use crate::access::acl::Identity;
use crate::route::decide::{Caller, may_repeat};
use crate::store::RequestDigest;

/// A call, its deadlines, and what was resolved for it.
#[derive(Clone)]
pub(super) struct Call {
    pub(super) method: &'static Method,
    pub(super) meta: Meta,
    pub(super) caller: Caller,
    pub(super) parts: http::request::Parts,
    pub(super) body: Bytes,
    /// For writes only.
    pub(super) digest: Option<RequestDigest>,
    /// The token's identity or refusal, where it was resolved before the call was handled.
    pub(super) identity: Option<Result<Arc<Identity>, Status>>,
    /// When the call arrived.
    pub(super) start: Instant,
    /// When the response must have begun.
    pub(super) deadline: Instant,
    /// When the call stops waiting for a leader or a gateway.
    pub(super) hold_until: Instant,
}

/// Result of one attempt.
pub(super) enum Attempt {
    /// The response for the caller, which may be an error.
    Answer(Response),
    /// Nothing was changed, or the call may be repeated: retry with another leader, or in a moment.
    Retry,
    /// Outcome unknown: retry with the idempotency key, or answer this if there is no time left.
    InDoubt(Status),
}

impl Call {
    pub(super) fn request(&self, meta: &Meta) -> Request {
        let mut parts = self.parts.clone();
        let meta = Meta {
            idempotency_key: meta.idempotency_key.map(|id| id.aged(self.start.elapsed())),
            ..meta.clone()
        };
        meta.write(&mut parts.headers);
        if let Some(digest) = self.digest {
            parts.extensions.insert(digest);
        }
        Request::from_parts(parts, Body::new(Full::new(self.body.clone())))
    }

    /// The request to forward: one hop more, and the remaining time as its timeout.
    pub(super) fn next_hop(&self) -> Request {
        let meta = Meta {
            hops: self.meta.hops + 1,
            ..self.meta.clone()
        };
        let mut request = self.request(&meta);
        let left = self
            .deadline
            .saturating_duration_since(Instant::now())
            .as_millis()
            .min(99_999_999);
        // Streams have no deadline.
        if self.method.kind == Kind::Stream {
            request.headers_mut().remove(GRPC_TIMEOUT);
        } else if let Ok(value) = format!("{left}m").parse() {
            request.headers_mut().insert(GRPC_TIMEOUT, value);
        }
        request.extensions_mut().clear();
        request
    }
}

/// The reason of a response that is an error.
pub(super) fn refusal(response: &Response) -> Option<Reason> {
    let status = Status::from_header_map(response.headers())?;
    (status.code() != tonic::Code::Ok).then(|| Reason::from_status(&status))
}

/// Whether the call was refused without any effect, and another server, or this one later, would
/// accept it.
pub(super) fn is_retryable(status: &Status) -> bool {
    matches!(
        Reason::from_status(status),
        Reason::NoLeader | Reason::Draining
    )
}

/// Whether a write's outcome is unknown, and a retry with its idempotency key would settle it.
/// `here`: this server returned the status.
pub(super) fn is_in_doubt(status: &Status, here: bool) -> bool {
    match Interruption::from_status(status) {
        Some(Interruption::Deposed) => true,
        // This server is stopping and will not answer a retry.
        Some(Interruption::Stopped) => !here,
        None => false,
    }
}

/// Classifies a response of this server (`here`) or another.
pub(super) fn classify(call: &Call, response: Response, here: bool) -> Attempt {
    match Status::from_header_map(response.headers())
        .filter(|status| status.code() != tonic::Code::Ok)
    {
        Some(status) if is_retryable(&status) => Attempt::Retry,
        Some(status) if may_repeat(call.method, &call.meta) && is_in_doubt(&status, here) => {
            Attempt::InDoubt(status)
        }
        _ => Attempt::Answer(response),
    }
}

pub(super) fn timed_out() -> Status {
    Reason::Deadline.status("the deadline of the call passed")
}
