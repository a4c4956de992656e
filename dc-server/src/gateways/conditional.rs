//! Conditional reads, which keep replication from transferring unchanged data again.
//!
//! A replica repeats its blocking query every few seconds, to know that its copy is current. It
//! sends the digest of the last response, its *base*. The source omits a response with the same
//! digest, and sends another one as a delta if it remembers the outline of the base. Without deltas,
//! the traffic of one new token would grow with the square of the number of datacenters, because
//! each datacenter has its own tokens and replicates those of all.
//!
//! An equal index would not be enough: the response also depends on `exports`, on the token and on
//! the list of datacenters. Servers of earlier releases ignore the digest and send everything.

mod delta;
mod outlines;

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use bytes::Bytes;
use causeway_proto::channel::{Channel, MAX_MESSAGE_BYTES, Request, Response, TransportError};
use causeway_proto::rejection::Reason;
use http::{HeaderMap, HeaderName, HeaderValue};
use http_body_util::{BodyExt as _, Full, Limited};
use parking_lot::Mutex;
use tonic::Status;
use tonic::body::Body;

use self::delta::Outline;
use self::outlines::Outlines;
use super::Gateways;

/// In a request: the digest of the response that the caller has, or [`NO_BASE`].
const BASE: HeaderName = HeaderName::from_static("causeway-base");
const NO_BASE: HeaderValue = HeaderValue::from_static("none");
/// In a response: the body is a delta, and this is the digest of the message that it encodes.
const DELTA: HeaderName = HeaderName::from_static("causeway-delta");
/// In a response: the message is omitted. A gRPC client that overlooks this header fails for lack
/// of a message, so it cannot mistake the response for an empty list.
const UNCHANGED: HeaderName = HeaderName::from_static("causeway-unchanged");
const DIGEST_BYTES: usize = 16;
/// Smaller messages are not worth a digest. They do not displace a remembered list either, so the
/// list of ACLs outlasts the short replies that confirm it.
const MIN_REMEMBERED_BYTES: usize = 512;

/// The last complete message of a repeated read.
#[derive(Clone)]
struct Known {
    digest: HeaderValue,
    message: Bytes,
}

/// The digest of a message that is long enough to become the base.
fn digest_to_remember(message: &[u8]) -> Option<HeaderValue> {
    if message.len() < MIN_REMEMBERED_BYTES {
        return None;
    }
    let hash = ring::digest::digest(&ring::digest::SHA256, message);
    let text = STANDARD_NO_PAD.encode(hash.as_ref().get(..DIGEST_BYTES)?);
    text.try_into().ok()
}

fn body(message: Bytes, trailers: Option<HeaderMap>) -> Body {
    Body::new(Full::new(message).with_trailers(async move { trailers.map(Ok) }))
}

/// What this server knows of the responses that replicas have.
#[derive(Default)]
pub(crate) struct Replicas(Mutex<Outlines>);

impl Replicas {
    /// Leaves out the parts of an authorised and filtered response that the caller already has.
    pub(crate) async fn shorten(
        &self,
        datacenter: &str,
        request: &HeaderMap,
        response: Response,
    ) -> Result<Response, Status> {
        let Some(base) = request.get(BASE) else {
            return Ok(response);
        };
        let (mut parts, whole) = response.into_parts();
        let whole = whole.collect().await?;
        let trailers = whole.trailers().cloned();
        let mut message = whole.to_bytes();

        if let Some(digest) = digest_to_remember(&message) {
            let key = (datacenter.to_owned(), digest.clone());
            let base = (datacenter.to_owned(), base.clone());
            let known = self.0.lock().confirm(&base);
            if key == base {
                // Another server may have sent the base.
                if known.is_none() {
                    let outline = Outline::of(&message);
                    self.0.lock().insert(key, outline, None);
                }
                parts.headers.insert(UNCHANGED, HeaderValue::from(1));
                message = Bytes::new();
            } else {
                let outline = Outline::of(&message);
                if let Some(delta) = known.and_then(|base| delta::encode(&base, &message, &outline))
                {
                    parts.headers.insert(DELTA, digest);
                    message = delta;
                }
                self.0.lock().insert(key, outline, Some(base));
            }
        }
        Ok(Response::from_parts(parts, body(message, trailers)))
    }
}

impl Gateways {
    /// Returns these gateways with a memory for one repeated read. Callers always get the complete
    /// response.
    pub(crate) fn for_repeated_read(&self) -> Self {
        let last = Arc::new(Mutex::new(None));
        self.with(move |channel| {
            let last = Arc::clone(&last);
            Channel::from_fn(move |request| read(channel.clone(), Arc::clone(&last), request))
        })
    }
}

async fn read(
    channel: Channel,
    last: Arc<Mutex<Option<Known>>>,
    mut request: Request,
) -> Result<Response, TransportError> {
    let known = last.lock().clone();
    let base = known.as_ref().map_or(NO_BASE, |known| known.digest.clone());
    request.headers_mut().insert(BASE, base);

    let (parts, whole) = channel.call(request).await?.into_parts();
    let limited = Limited::new(whole, MAX_MESSAGE_BYTES);
    let whole = match limited.collect().await {
        Ok(whole) => whole,
        Err(error) => {
            let too_large = |_| {
                Reason::Refused.status(format!(
                    "the data to replicate exceeds {} MB: split it, or replicate less",
                    MAX_MESSAGE_BYTES >> 20
                ))
            };
            let status = error.downcast().map_or_else(too_large, |status| *status);
            return Ok(status.into_http());
        }
    };

    let trailers = whole.trailers().cloned();
    let mut message = whole.to_bytes();
    let base = known.map(|known| known.message).unwrap_or_default();
    if parts.headers.contains_key(UNCHANGED) {
        return Ok(Response::from_parts(parts, body(base, trailers)));
    }

    let expected = parts.headers.get(DELTA);
    if expected.is_some() {
        message = delta::apply(&base, &message, MAX_MESSAGE_BYTES).unwrap_or_default();
    }
    let digest = digest_to_remember(&message);
    if expected.is_some() && expected != digest.as_ref() {
        *last.lock() = None;
        let text = "the changes that the source sent do not fit the last response; the next attempt fetches all data";
        return Ok(Reason::Internal.status(text).into_http());
    }
    if let Some(digest) = digest {
        let message = message.clone();
        *last.lock() = Some(Known { digest, message });
    }
    Ok(Response::from_parts(parts, body(message, trailers)))
}

#[cfg(test)]
mod tests;
