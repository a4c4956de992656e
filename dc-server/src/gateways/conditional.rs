//! Conditional reads, which keep replication from transferring unchanged data again.
//!
//! A replica repeats its blocking query every few seconds, to know that its copy is current. It
//! sends the digest of the last response, its *base*. The source omits a response with the same
//! digest, and sends another one as a delta if it remembers the outline of the base. Without deltas,
//! the traffic of one new token would grow with the square of the number of datacenters, because
//! each datacenter has its own tokens and replicates those of all.
//!
//! A response that breaks off is not lost either. The next request has the length and the digest of
//! the part that has arrived, and a source whose response still begins with that part sends the rest.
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
use futures::TryFutureExt as _;
use http::{HeaderMap, HeaderName, HeaderValue};
use http_body_util::{BodyExt as _, BodyStream, Full, StreamBody};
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
/// In a request: the length of an incomplete body that the caller has, `;`, and its digest. In a
/// response: the body continues that one.
const RESUME: HeaderName = HeaderName::from_static("causeway-resume");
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

/// The responses that a repeated read has received.
#[derive(Clone, Default)]
struct Received {
    known: Option<Known>,
    /// The start of a body that broke off.
    partial: Bytes,
}

/// The value of [`RESUME`] for the start of a body.
fn describe(partial: &[u8]) -> Option<HeaderValue> {
    let digest = digest_to_remember(partial)?;
    format!("{};{}", partial.len(), digest.to_str().ok()?)
        .try_into()
        .ok()
}

/// The number of bytes at the start of a body that the caller has.
fn resumed_bytes(request: &HeaderMap, body: &[u8]) -> Option<usize> {
    let header = request.get(RESUME)?;
    let length = header.to_str().ok()?.split_once(';')?.0.parse().ok()?;
    (describe(body.get(..length)?)? == header).then_some(length)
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
        if let Some(length) = resumed_bytes(request, &message) {
            parts.headers.insert(RESUME, HeaderValue::from(1));
            message = message.slice(length..);
        }
        Ok(Response::from_parts(parts, body(message, trailers)))
    }
}

impl Gateways {
    /// Returns these gateways with a memory for one repeated read. Callers always get the complete
    /// response.
    pub(crate) fn for_repeated_read(&self) -> Self {
        let last = Arc::new(Mutex::new(Received::default()));
        self.with(move |channel| {
            let last = Arc::clone(&last);
            Channel::from_fn(move |request| read(channel.clone(), Arc::clone(&last), request))
        })
    }
}

/// Returns the headers at once, so that the caller knows that the response has begun.
async fn read(
    channel: Channel,
    last: Arc<Mutex<Received>>,
    mut request: Request,
) -> Result<Response, TransportError> {
    let before = last.lock().clone();
    let base = before
        .known
        .as_ref()
        .map_or(NO_BASE, |known| known.digest.clone());
    request.headers_mut().insert(BASE, base);
    if let Some(partial) = describe(&before.partial) {
        request.headers_mut().insert(RESUME, partial);
    }

    let response = channel.call(request).await?;
    if response.headers().contains_key(Status::GRPC_STATUS) {
        return Ok(response);
    }
    let headers = response.headers().clone();
    Ok(response.map(|sent| {
        let whole = complete(last, before, headers, sent).map_ok(BodyStream::new);
        Body::new(StreamBody::new(whole.try_flatten_stream()))
    }))
}

/// Appends a body to `bytes`, and returns its trailers.
async fn receive(mut body: Body, bytes: &mut Vec<u8>) -> Result<Option<HeaderMap>, Status> {
    while let Some(frame) = body.frame().await.transpose()? {
        match frame.into_data() {
            Ok(data) if bytes.len() + data.len() > MAX_MESSAGE_BYTES => {
                return Err(Reason::Refused.status(format!(
                    "the data to replicate exceeds {} MB: split it, or replicate less",
                    MAX_MESSAGE_BYTES >> 20
                )));
            }
            Ok(data) => bytes.extend_from_slice(&data),
            Err(frame) => {
                let trailers = frame.into_trailers().ok();
                let status = trailers.as_ref().and_then(Status::from_header_map);
                let error = status.filter(|status| status.code() != tonic::Code::Ok);
                return error.map_or(Ok(trailers), Err);
            }
        }
    }
    Ok(None)
}

/// Receives a response, and adds the parts that the source has left out.
async fn complete(
    last: Arc<Mutex<Received>>,
    before: Received,
    headers: HeaderMap,
    sent: Body,
) -> Result<Body, Status> {
    let mut bytes = Vec::new();
    if headers.contains_key(RESUME) {
        bytes.extend_from_slice(&before.partial);
    }
    let received = receive(sent, &mut bytes).await;
    bytes.shrink_to_fit();
    let mut message = Bytes::from(bytes);
    let trailers = received.inspect_err(|_| last.lock().partial = message.clone())?;

    let base = before.known.map(|known| known.message).unwrap_or_default();
    if headers.contains_key(UNCHANGED) {
        last.lock().partial = Bytes::new();
        return Ok(body(base, trailers));
    }

    let expected = headers.get(DELTA);
    if expected.is_some() {
        message = delta::apply(&base, &message, MAX_MESSAGE_BYTES).unwrap_or_default();
    }
    let digest = digest_to_remember(&message);
    if expected.is_some() && expected != digest.as_ref() {
        *last.lock() = Received::default();
        let text = "the changes that the source sent do not fit the last response; the next \
                    attempt fetches all data";
        return Err(Reason::Internal.status(text));
    }
    if let Some(digest) = digest {
        let message = message.clone();
        *last.lock() = Received {
            known: Some(Known { digest, message }),
            partial: Bytes::new(),
        };
    }
    Ok(body(message, trailers))
}

#[cfg(test)]
mod tests;
