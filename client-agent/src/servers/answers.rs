//! Limits the memory for responses in flight from each other datacenter, against responses that
//! never end.

use std::sync::Arc;

use causeway_proto::channel::{MAX_MESSAGE_BYTES, Request, Response};
use causeway_proto::meta::{DATACENTER, FROM};
use causeway_proto::method::{Kind, find};
use causeway_proto::rejection::limit_reached;
use causeway_util::quota::RequestBytes;
use http_body_util::{BodyExt, StreamBody};
use tonic::body::Body;

/// Bytes of incomplete responses, of one datacenter and of all. Servers send no message longer than
/// [`MAX_MESSAGE`].
const MAX_BYTES_PER_DATACENTER: usize = 4 * MAX_MESSAGE_BYTES;
const MAX_TOTAL_BYTES: usize = 8 * MAX_MESSAGE_BYTES;

/// Name of the limit in refusals and metrics.
const LIMIT_NAME: &str = "answer_bytes";

/// Its response has many messages, whose sum the caller limits.
const SNAPSHOT_SAVE_PATH: &str = "/causeway.snapshot.v1.Snapshots/Save";

/// Bytes of the responses in flight.
#[derive(Debug)]
pub(super) struct AnswerBytes(Arc<RequestBytes<String>>);

impl Default for AnswerBytes {
    fn default() -> Self {
        Self(Arc::new(RequestBytes::new(
            MAX_BYTES_PER_DATACENTER,
            MAX_TOTAL_BYTES,
        )))
    }
}

/// The other datacenter that answers a call with a single message; `own` is the agent's. Views have
/// no end, and gateways limit them.
pub(super) fn sender(request: &Request, own: &str) -> Option<String> {
    let path = request.uri().path();
    let is_one =
        path != SNAPSHOT_SAVE_PATH && find(path).is_none_or(|method| method.kind != Kind::Stream);
    let headers = request.headers();
    let to = headers
        .get(DATACENTER)
        .filter(|_| is_one && !headers.contains_key(FROM))?
        .to_str()
        .ok()?;
    (!to.eq_ignore_ascii_case(own)).then(|| to.to_ascii_lowercase())
}

impl AnswerBytes {
    /// Counts a response until it is complete or dropped. It ends with an error when its datacenter
    /// exceeds the limit.
    pub(super) fn count(&self, datacenter: String, answer: Response) -> Response {
        let bytes = Arc::clone(&self.0);
        answer.map(|body| {
            let counted = futures::stream::unfold(Some((body, 0, None)), move |state| {
                let bytes = Arc::clone(&bytes);
                let datacenter = datacenter.clone();
                async move {
                    let (mut body, size, mut quota) = state?;
                    let frame = match body.frame().await? {
                        Ok(frame) => frame,
                        Err(error) => return Some((Err(error), None)),
                    };
                    let size = size + frame.data_ref().map_or(0, |data| data.len());
                    if bytes.grow(&datacenter, size, &mut quota) {
                        return Some((Ok(frame), Some((body, size, quota))));
                    }
                    let labels = [
                        ("datacenter", datacenter.clone()),
                        ("limit", LIMIT_NAME.to_owned()),
                    ];
                    metrics::counter!("causeway_agent_refused_total", &labels).increment(1);
                    Some((Err(limit_reached(&datacenter, LIMIT_NAME, "agent")), None))
                }
            });
            Body::new(StreamBody::new(counted))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A snapshot may be larger than the limit for all responses.
    #[test]
    fn snapshots_and_views_are_not_counted() {
        let from = |path: &'static str| {
            let mut request = Request::new(Body::empty());
            *request.uri_mut() = http::Uri::from_static(path);
            request
                .headers_mut()
                .insert(DATACENTER, http::HeaderValue::from_static("DC2"));
            [sender(&request, "dc1"), sender(&request, "dc2")]
        };
        assert_eq!(
            from("/causeway.kv.v1.Kv/List"),
            [Some("dc2".to_owned()), None]
        );
        for path in [SNAPSHOT_SAVE_PATH, "/causeway.view.v1.Views/Subscribe"] {
            assert!(find(path).is_some());
            assert_eq!(from(path), [None, None], "{path}");
        }
    }
}
