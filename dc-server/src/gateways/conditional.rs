//! Conditional reads, which keep replication from transferring unchanged data again.
//!
//! A replica repeats its blocking query every few seconds, to know that its copy is current. It
//! sends the digest of the last response, and the source omits a response with the same digest.
//!
//! An equal index would not be enough: the response also depends on `exports`, on the token and on
//! the list of datacenters. Servers of earlier releases ignore the digest and send everything.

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

use super::Gateways;

/// In a request: the digest of the response that the caller has.
const KNOWN: HeaderName = HeaderName::from_static("causeway-known");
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

fn digest(message: &[u8]) -> Option<HeaderValue> {
    let hash = ring::digest::digest(&ring::digest::SHA256, message);
    let text = STANDARD_NO_PAD.encode(hash.as_ref().get(..DIGEST_BYTES)?);
    text.try_into().ok()
}

fn body(message: Bytes, trailers: Option<HeaderMap>) -> Body {
    Body::new(Full::new(message).with_trailers(async move { trailers.map(Ok) }))
}

/// Omits the message of an authorised and filtered response if the caller already has it.
pub(crate) async fn omit_if_known(
    request: &HeaderMap,
    response: Response,
) -> Result<Response, Status> {
    let Some(known) = request.get(KNOWN) else {
        return Ok(response);
    };
    let (mut parts, whole) = response.into_parts();
    let whole = whole.collect().await?;
    let trailers = whole.trailers().cloned();
    let mut message = whole.to_bytes();
    if digest(&message).as_ref() == Some(known) {
        parts.headers.insert(UNCHANGED, HeaderValue::from(1));
        message = Bytes::new();
    }
    Ok(Response::from_parts(parts, body(message, trailers)))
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
    if let Some(known) = &known {
        request.headers_mut().insert(KNOWN, known.digest.clone());
    }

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
    if let Some(known) = known.filter(|_| parts.headers.contains_key(UNCHANGED)) {
        message = known.message;
    } else if message.len() >= MIN_REMEMBERED_BYTES {
        let message = message.clone();
        *last.lock() = digest(&message).map(|digest| Known { digest, message });
    }
    Ok(Response::from_parts(parts, body(message, trailers)))
}

#[cfg(test)]
mod tests {
    use causeway_proto::kv::kv_client::KvClient;
    use causeway_proto::kv::{Entry, ListReply, ListRequest};
    use causeway_proto::member::Members;
    use causeway_proto::meta::Meta;
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};
    use tokio::sync::watch;

    use super::super::client::client;
    use super::*;
    use crate::access::acl::resolver::filter::answer;
    use crate::access::frame;

    #[derive(Clone, Default)]
    struct Source {
        reply: ListReply,
        is_earlier_release: bool,
        refuses: bool,
        has_omitted: bool,
    }

    async fn respond(
        source: Arc<Mutex<Source>>,
        request: Request,
    ) -> Result<Response, TransportError> {
        let now = source.lock().clone();
        if now.refuses {
            return Ok(Reason::Denied.status("no").into_http());
        }
        let mut response = answer(frame::body(&now.reply));
        if !now.is_earlier_release {
            let headers = request.into_parts().0.headers;
            response = omit_if_known(&headers, response).await.unwrap();
        }
        source.lock().has_omitted = response.headers().contains_key(UNCHANGED);
        Ok(response)
    }

    #[tokio::test]
    async fn a_reader_always_gets_the_current_data_and_only_changes_are_sent() {
        let source = Arc::new(Mutex::new(Source::default()));
        let shared = Arc::clone(&source);
        let gateways = Gateways {
            members: watch::Sender::new(Members::default()).subscribe(),
            dial: Arc::new(|_| Channel::closed(Status::unavailable("there is one gateway"))),
            local: Some(Channel::from_fn(move |request| {
                respond(Arc::clone(&shared), request)
            })),
        }
        .for_repeated_read();

        let mut rng = StdRng::seed_from_u64(1);
        let mut previous = None;
        for round in 0..500 {
            let entry = Entry {
                key: rng
                    .random_range(0..2)
                    .to_string()
                    .repeat(MIN_REMEMBERED_BYTES),
                ..Entry::default()
            };
            let now = Source {
                reply: ListReply {
                    entries: vec![entry; rng.random_range(0..3)],
                },
                is_earlier_release: rng.random_bool(0.2),
                refuses: rng.random_bool(0.2),
                has_omitted: false,
            };
            *source.lock() = now.clone();
            let result = gateways
                .call(
                    &Meta::default(),
                    crate::TEST_TIMEOUT,
                    ListRequest::default(),
                    client!(KvClient::list),
                )
                .await;
            if now.refuses {
                assert_eq!(Reason::from_status(&result.unwrap_err()), Reason::Denied);
                continue;
            }
            assert_eq!(result.unwrap().into_inner(), now.reply, "round {round}");
            let is_same = !now.reply.entries.is_empty()
                && previous.replace(now.reply.clone()) == Some(now.reply);
            assert_eq!(
                source.lock().has_omitted,
                is_same && !now.is_earlier_release,
                "round {round}"
            );
        }
    }
}
