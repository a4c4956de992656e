//! Filters responses, including the events of views, by what the caller may read.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use causeway_proto::access::{Authorizer, Kind};
use causeway_proto::channel::Response;
use causeway_proto::meta::FILTERED;
use causeway_proto::rejection::Reason;
use http::{HeaderMap, HeaderValue};
use http_body::Frame;
use http_body_util::{BodyExt, Full, StreamBody};
use tonic::Status;
use tonic::body::Body;

use super::super::Identity;
use super::super::authorize::{self, ReplyFilter, VisibleInstances};
use super::Acls;
use super::lease::Lease;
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
    lease: Arc<Lease>,
    over: bool,
}

/// Filters a view. It ends when the token's rights change, so that the client subscribes again.
/// `token`: the presented token, and whether another datacenter presented it (see
/// [`super::Credential::new`]).
pub(crate) fn follow(
    response: Response,
    sees: Option<ReplyFilter>,
    identity: Arc<Identity>,
    token: (Option<String>, bool),
    acls: &Acls,
) -> Response {
    // The usual token for DNS sees every event, so nothing is decoded or remembered for it.
    let rights = &identity.authorizer;
    let sees_all = rights.can_read_all(Kind::Node) && rights.can_read_all(Kind::Service);
    response.map(|body| {
        let following = Box::new(FilteredStream {
            body,
            buffer: BytesMut::new(),
            sees: sees.filter(|sees| !(sees_all && *sees == ReplyFilter::View)),
            credential: VisibleInstances::default(),
            lease: Lease::of(acls, token, identity),
            over: false,
        });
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
                () = self.lease.lapsed.cancelled() => return Some(self.end()),
                frame = self.body.frame() => frame?,
            };
            let data = match frame.map(Frame::into_data) {
                Ok(Ok(data)) => data,
                Ok(Err(other)) => return Some(Ok(other)),
                Err(status) => return Some(Err(status)),
            };
            if !self.lease.holds() {
                return Some(self.end());
            }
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
            let identity = &self.lease.identity.authorizer;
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
