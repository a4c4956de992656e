//! Filters responses, including the events of views, by what the caller may read.

use std::pin::Pin;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use causeway_proto::access::Authorizer;
use causeway_proto::channel::Response;
use causeway_proto::meta::FILTERED;
use causeway_proto::rejection::Reason;
use http::{HeaderMap, HeaderValue};
use http_body::Frame;
use http_body_util::{BodyExt, Full, StreamBody};
use tonic::Status;
use tonic::body::Body;

use super::super::authorize::{self, ReplyFilter, VisibleInstances};
use super::super::{Credential, Identity};
use super::Acls;
use crate::access::frame::{put, take};

/// A response made here, from one message with its gRPC prefix.
pub(crate) fn answer(message: Bytes) -> Response {
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", HeaderValue::from_static("0"));
    let body = Full::new(message).with_trailers(async move { Some(Ok(trailers)) });
    let mut response = Response::new(Body::new(body.map_err(|never| match never {})));
    response.headers_mut().insert(
        http::header::CONTENT_TYPE,
        HeaderValue::from_static("application/grpc"),
    );
    response
}

/// Filters a complete response.
pub(crate) async fn filtered(
    response: Response,
    sees: ReplyFilter,
    identity: &Authorizer,
) -> Result<Response, Status> {
    let (mut parts, body) = response.into_parts();
    let whole = body.collect().await?;
    let trailers = whole.trailers().cloned();
    let mut buffer = BytesMut::from(whole.to_bytes().as_ref());
    let mut out = BytesMut::with_capacity(buffer.len());
    let mut left_out = false;
    while let Some(message) = take(&mut buffer)? {
        let (message, less) = authorize::filter_reply(sees, identity, message)?;
        left_out |= less;
        put(&mut out, &message);
    }
    if left_out {
        parts
            .headers
            .insert(FILTERED, HeaderValue::from_static("true"));
    }
    let body = Full::new(out.freeze()).with_trailers(async move { trailers.map(Ok) });
    Ok(Response::from_parts(parts, Body::new(body)))
}

struct FilteredStream {
    body: Body,
    buffer: BytesMut,
    sees: Option<ReplyFilter>,
    credential: VisibleInstances,
    identity: Arc<Identity>,
    lapse: Pin<Box<dyn Future<Output = ()> + Send>>,
    over: bool,
}

/// Filters a view. It ends when the token's rights change, so that the client subscribes again.
/// `token`: the presented token, and whether another datacenter presented it (see
/// [`Credential::new`]).
pub(crate) fn follow(
    response: Response,
    sees: Option<ReplyFilter>,
    identity: Arc<Identity>,
    (token, foreign): (Option<String>, bool),
    acls: Acls,
) -> Response {
    response.map(|body| {
        let was = identity.clone();
        let lapse = Box::pin(async move {
            acls.until_changed(Credential::new(token.as_deref(), foreign), &was)
                .await
        });
        let following = FilteredStream {
            body,
            buffer: BytesMut::new(),
            sees,
            credential: VisibleInstances::default(),
            identity,
            lapse,
            over: false,
        };
        Body::new(StreamBody::new(futures::stream::unfold(
            following,
            |mut following| async move {
                let frame = following.next().await?;
                Some((frame, following))
            },
        )))
    })
}

impl FilteredStream {
    async fn next(&mut self) -> Option<Result<Frame<Bytes>, Status>> {
        while !self.over {
            let frame = tokio::select! {
                biased;
                () = &mut self.lapse => return Some(self.end()),
                frame = self.body.frame() => frame?,
            };
            let data = match frame.map(Frame::into_data) {
                Ok(Ok(data)) => data,
                Ok(Err(other)) => return Some(Ok(other)),
                Err(status) => return Some(Err(status)),
            };
            let Some(sees) = self.sees else {
                return Some(Ok(Frame::data(data)));
            };
            self.buffer.extend_from_slice(&data);
            match self.messages(sees) {
                Ok(out) if out.is_empty() => {}
                Ok(out) => return Some(Ok(Frame::data(out))),
                Err(status) => return Some(Err(status)),
            }
        }
        None
    }

    fn messages(&mut self, sees: ReplyFilter) -> Result<Bytes, Status> {
        let mut out = BytesMut::new();
        while let Some(message) = take(&mut self.buffer)? {
            let identity = &self.identity.authorizer;
            let (seen, _) = match sees {
                ReplyFilter::View => self.credential.filter(identity, message)?,
                sees => authorize::filter_reply(sees, identity, message)?,
            };
            put(&mut out, &seen);
        }
        Ok(out.freeze())
    }

    /// An error that makes the client subscribe again.
    fn end(&mut self) -> Result<Frame<Bytes>, Status> {
        self.over = true;
        let mut trailers = HeaderMap::new();
        // Fails only for text that is invalid in a header.
        let _ = Reason::Draining
            .status("the permissions of the token changed; retry")
            .add_header(&mut trailers);
        Ok(Frame::trailers(trailers))
    }
}
