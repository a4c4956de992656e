//! Reads the body of a request, up to the limit of its endpoint.

use std::time::Duration;

use bytes::Bytes;
use http::request::Parts;
use http::{StatusCode, header};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::body::Body;
use tokio::time::timeout;

use super::endpoints::BodyLimit;
use crate::call::backend::BodyLimits;
use crate::message::failure::Failure;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Timeout for receiving a body.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);
/// A refused body is still read up to this size, so that the client reads the response instead of a
/// connection reset.
const MAX_DRAIN_BYTES: u64 = 8 * 1024 * 1024;
/// Maximum size of a snapshot archive.
const MAX_ARCHIVE_BYTES: usize = 256 << 20;

/// Body of a request as it arrives.
pub trait RequestBody: Body<Data = Bytes, Error: Into<BoxError>> + Send + Unpin {}

impl<B: Body<Data = Bytes, Error: Into<BoxError>> + Send + Unpin> RequestBody for B {}

pub(super) fn expected(parts: &Parts, body: &impl RequestBody) -> bool {
    !body.is_end_stream() || parts.headers.contains_key(header::CONTENT_LENGTH)
}

/// Size limit in bytes, and the option that Consul names in its refusal, if any.
fn limit(limits: &BodyLimits, kind: BodyLimit) -> (usize, Option<&'static str>) {
    match kind {
        BodyLimit::Kv => (limits.kv_max_value_size, Some("kv_max_value_size")),
        BodyLimit::Txn => (limits.txn_max_req_len, Some("txn_max_req_len")),
        BodyLimit::Archive => (MAX_ARCHIVE_BYTES, None),
        BodyLimit::Other => (limits.other, None),
    }
}

/// Consul's text for a body that is too large.
fn too_large(size: Option<u64>, max: usize, hint: Option<&str>) -> Failure {
    let size = size.map(|n| format!("({n} bytes)")).unwrap_or_default();
    let hint = hint
        .map(|h| format!(" See https://www.consul.io/docs/agent/options.html#{h}."))
        .unwrap_or_default();
    Failure::too_large(format!(
        "Request body{size} too large, max size: {max} bytes.{hint}"
    ))
}

/// Reads a body up to the limit of its endpoint.
pub(super) async fn read<B: RequestBody>(
    parts: &Parts,
    body: B,
    limits: &BodyLimits,
    kind: BodyLimit,
) -> Result<Bytes, Failure> {
    let (max, hint) = limit(limits, kind);
    let too_long = |n: &u64| usize::try_from(*n).map_or(true, |n| n > max);
    if let Some(size) = content_length(parts).filter(too_long) {
        discard(parts, body).await;
        return Err(too_large(Some(size), max, hint));
    }
    if body.is_end_stream() {
        return Ok(Bytes::new());
    }
    match timeout(BODY_TIMEOUT, Limited::new(body, max).collect()).await {
        Ok(Ok(collected)) => Ok(collected.to_bytes()),
        Ok(Err(error)) if error.is::<LengthLimitError>() => Err(too_large(None, max, hint)),
        Ok(Err(error)) => Err(Failure::bad(format!(
            "cannot read the request body: {error}"
        ))),
        Err(_) => Err(Failure::new(
            StatusCode::REQUEST_TIMEOUT,
            format!(
                "timed out reading the request body after {} s",
                BODY_TIMEOUT.as_secs()
            ),
        )),
    }
}

/// Reads and drops the body of a refused request if its length is known and small.
pub(super) async fn discard(parts: &Parts, mut body: impl RequestBody) {
    if !body.is_end_stream() && content_length(parts).is_some_and(|size| size <= MAX_DRAIN_BYTES) {
        let _ = timeout(BODY_TIMEOUT, async {
            while let Some(Ok(_)) = body.frame().await {}
        })
        .await;
    }
}

fn content_length(parts: &Parts) -> Option<u64> {
    parts
        .headers
        .get(header::CONTENT_LENGTH)
        .and_then(|v| v.to_str().ok())
        .and_then(|v| v.parse().ok())
}
