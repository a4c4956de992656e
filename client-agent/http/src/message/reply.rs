//! Responses of handlers: JSON or text with Consul's headers.

use std::io::{self, Write};
use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use causeway_proto::meta::{Consistency, ResponseMeta};
use causeway_util::clock::millis;
use flate2::Compression;
use flate2::write::GzEncoder;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use serde::Serialize;
use tokio::sync::{OnceCell, mpsc};

use super::failure::Failure;

/// The response of a handler.
#[derive(Debug)]
pub(crate) struct Reply {
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
    /// Lines that follow the body, if the response is a stream.
    pub(crate) lines: Option<mpsc::Receiver<Bytes>>,
    /// Ends the lines early; `None`: they end with their sender.
    pub(crate) until: Option<EndSignal>,
    /// The compressed body, if many clients share the response. The first client that accepts
    /// compression creates it.
    pub(crate) compressed: Option<Arc<OnceCell<Bytes>>>,
    /// See [`ResponseMeta::token_version`]. The client does not get it.
    pub(crate) token_version: Option<u64>,
}

/// Completes when a stream must end.
pub(crate) struct EndSignal(pub(crate) Pin<Box<dyn Future<Output = ()> + Send>>);

impl std::fmt::Debug for EndSignal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Until")
    }
}

pub(crate) const INDEX: HeaderName = HeaderName::from_static("x-consul-index");
const KNOWN_LEADER: HeaderName = HeaderName::from_static("x-consul-knownleader");
const LAST_CONTACT: HeaderName = HeaderName::from_static("x-consul-lastcontact");
/// Tells that access control removed results.
pub(crate) const FILTERED: HeaderName =
    HeaderName::from_static("x-consul-results-filtered-by-acls");
const EFFECTIVE: HeaderName = HeaderName::from_static("x-consul-effective-consistency");
/// Kind of blocking query: `blocking-query`, or `streaming` from a view.
pub(crate) const BACKEND: HeaderName = HeaderName::from_static("x-consul-query-backend");
/// Warning for operators, which the command line prints.
pub(crate) const NOTICE: HeaderName = HeaderName::from_static("x-causeway-notice");
const REASON: HeaderName = HeaderName::from_static("x-causeway-reason");

/// Capacity for the headers of a read, so that the map does not grow.
const HEADER_CAPACITY: usize = 12;

pub(crate) fn gzip(body: &[u8], level: Compression) -> io::Result<Bytes> {
    let mut encoder = GzEncoder::new(Vec::with_capacity(body.len() / 4), level);
    encoder.write_all(body)?;
    Ok(encoder.finish()?.into())
}

impl Reply {
    /// 200 without a body.
    pub(crate) fn empty() -> Self {
        let status = StatusCode::OK;
        let headers = HeaderMap::with_capacity(HEADER_CAPACITY);
        let body = Bytes::new();
        Self {
            status,
            headers,
            body,
            lines: None,
            until: None,
            compressed: None,
            token_version: None,
        }
    }

    /// Streams lines until the client disconnects.
    pub(crate) fn lines(lines: mpsc::Receiver<Bytes>) -> Self {
        Self {
            lines: Some(lines),
            ..Self::empty()
        }
    }

    /// A JSON response. `pretty` indents by four spaces, as Consul does.
    pub(crate) fn json<T: Serialize + ?Sized>(value: &T, pretty: bool) -> Result<Self, Failure> {
        let failed = |e: serde_json::Error| {
            Failure::internal(format!("the answer could not be rendered: {e}"))
        };
        let mut body = Vec::with_capacity(512);
        if pretty {
            let formatter = serde_json::ser::PrettyFormatter::with_indent(b"    ");
            value
                .serialize(&mut serde_json::Serializer::with_formatter(
                    &mut body, formatter,
                ))
                .map_err(failed)?;
            body.push(b'\n');
        } else {
            serde_json::to_writer(&mut body, value).map_err(failed)?;
        }
        let mut reply = Self {
            body: body.into(),
            ..Self::empty()
        };
        reply.headers.insert(
            header::CONTENT_TYPE,
            HeaderValue::from_static("application/json"),
        );
        Ok(reply)
    }

    /// Plain text.
    pub(crate) fn text(text: impl Into<String>) -> Self {
        let mut reply = Self {
            body: text.into().into_bytes().into(),
            ..Self::empty()
        };
        reply.headers.insert(
            header::CONTENT_TYPE,
            HeaderValue::from_static("text/plain; charset=utf-8"),
        );
        reply
    }

    pub(crate) fn status(mut self, status: StatusCode) -> Self {
        self.status = status;
        self
    }

    /// Adds a header. An invalid value is dropped.
    pub(crate) fn header(mut self, name: HeaderName, value: &str) -> Self {
        if let Ok(value) = HeaderValue::from_bytes(value.as_bytes()) {
            self.headers.insert(name, value);
        }
        self
    }

    /// Adds Consul's headers of a read. The index is never 0, since a client that blocks on 0 would
    /// loop without pause.
    pub(crate) fn meta(mut self, meta: &ResponseMeta) -> Self {
        self.headers
            .insert(INDEX, HeaderValue::from(meta.index.max(1)));
        self.headers
            .insert(BACKEND, HeaderValue::from_static("blocking-query"));
        self.token_version = meta.token_version;
        self.contact(meta)
    }

    /// Adds the headers about the leader, without those about the index.
    pub(crate) fn contact(mut self, meta: &ResponseMeta) -> Self {
        let millis = millis(meta.last_contact);
        self.headers.insert(
            KNOWN_LEADER,
            HeaderValue::from_static(if meta.known_leader { "true" } else { "false" }),
        );
        self.headers.insert(LAST_CONTACT, HeaderValue::from(millis));
        self.filtered(meta.filtered)
    }

    /// Adds Consul's header for results that access control removed, if there are any.
    pub(crate) fn filtered(mut self, left_out: bool) -> Self {
        if left_out {
            self.headers
                .insert(FILTERED, HeaderValue::from_static("true"));
        }
        self
    }

    /// Adds the reason why the requested datacenter did not answer itself.
    pub(crate) fn reason(mut self, reason: &'static str) -> Self {
        self.headers
            .insert(REASON, HeaderValue::from_static(reason));
        self
    }

    /// Changes the consistency to stale, on endpoints that report it.
    pub(crate) fn made_stale(self) -> Self {
        if self.headers.contains_key(EFFECTIVE) {
            self.effective(Consistency::Stale)
        } else {
            self
        }
    }

    /// Adds the consistency of the read, which some endpoints report.
    pub(crate) fn effective(mut self, consistency: Consistency) -> Self {
        let text = match consistency {
            Consistency::Default => "leader",
            Consistency::Consistent => "consistent",
            Consistency::Stale => "stale",
        };
        self.headers
            .insert(EFFECTIVE, HeaderValue::from_static(text));
        self
    }
}

/// A response without a stream, which many clients can share.
#[derive(Debug, Clone)]
pub(crate) struct BufferedReply {
    status: StatusCode,
    headers: HeaderMap,
    body: Bytes,
    compressed: Arc<OnceCell<Bytes>>,
}

impl BufferedReply {
    /// Size of the body in bytes.
    pub(crate) fn size(&self) -> usize {
        self.body.len()
    }

    /// Whether both have the same body.
    pub(crate) fn has_same_body(&self, other: &Self) -> bool {
        self.body == other.body
    }
}

impl Reply {
    /// A copy for other clients; `None`: the response is a stream.
    pub(crate) fn whole(&self) -> Option<BufferedReply> {
        let Self {
            status,
            headers,
            body,
            lines,
            ..
        } = self;
        if lines.is_some() {
            return None;
        }
        Some(BufferedReply {
            status: *status,
            headers: headers.clone(),
            body: body.clone(),
            compressed: Arc::default(),
        })
    }

    /// Whether the data is current, and not a stored response of an unreachable datacenter.
    pub(crate) fn is_current(&self) -> bool {
        !self.headers.contains_key(REASON)
            && self
                .headers
                .get(KNOWN_LEADER)
                .is_none_or(|known| known != "false")
    }

    /// The index of the data.
    pub(crate) fn index(&self) -> Option<u64> {
        self.headers.get(INDEX)?.to_str().ok()?.parse().ok()
    }
}

impl From<BufferedReply> for Reply {
    fn from(
        BufferedReply {
            status,
            headers,
            body,
            compressed,
        }: BufferedReply,
    ) -> Self {
        Self {
            status,
            headers,
            body,
            compressed: Some(compressed),
            ..Self::empty()
        }
    }
}

impl From<Failure> for Reply {
    fn from(failure: Failure) -> Self {
        let mut reply = Self::text(failure.text).status(failure.code);
        if failure.read {
            reply = reply.meta(&ResponseMeta::default());
        }
        if let Some(reason) = failure.reason {
            reply
                .headers
                .insert(REASON, HeaderValue::from_static(reason));
        }
        match failure.allow {
            Some(allow) => reply.header(header::ALLOW, &allow),
            None => reply,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_keeps_text_that_is_not_ascii() {
        let reply = Reply::empty().header(header::WARNING, "büro has left");
        assert_eq!(reply.headers[header::WARNING], "büro has left".as_bytes());
    }
}
