//! Bodies of requests and responses.

use bytes::Bytes;
use causeway_proto::channel::Response;
use futures::StreamExt;
use http_body::Frame;
use http_body_util::{BodyExt, BodyStream, StreamBody};
use tonic::Status;
use tonic::body::Body;

/// Puts a frame in front of the rest of a body.
pub(super) fn prepend_frame(first: Frame<Bytes>, rest: Body) -> Body {
    Body::new(StreamBody::new(
        futures::stream::iter([Ok(first)]).chain(BodyStream::new(rest)),
    ))
}

/// Encodes a response's message now; otherwise the connection's task would do it, in one piece.
pub(super) async fn encoded(response: Response) -> Result<Response, Status> {
    let (parts, mut body) = response.into_parts();
    let Some(first) = body.frame().await.transpose()? else {
        return Ok(Response::from_parts(parts, body));
    };
    Ok(Response::from_parts(parts, prepend_frame(first, body)))
}

/// Copies a small request: a blocking query may wait for minutes and must not keep the whole
/// receive buffer allocated.
pub(super) fn compact(body: Bytes) -> Bytes {
    if body.len() <= 1024 {
        Bytes::copy_from_slice(&body)
    } else {
        body
    }
}

/// Ties a value, such as the call's slots, to a body: dropped once the body is sent or dropped.
pub(super) fn hold_until_sent<T: Send + 'static>(body: Body, guard: T) -> Body {
    Body::new(body.map_frame(move |frame| {
        let _guard = &guard;
        frame
    }))
}
