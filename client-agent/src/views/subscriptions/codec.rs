//! Reads the events of a view. tonic's stream would keep the buffer of the snapshot for as long as the
//! view is open, which takes more memory than its content.

use std::future::poll_fn;
use std::task::{Context, Poll, ready};

use bytes::{BufMut, Bytes};
use causeway_proto::channel::Channel;
use causeway_proto::rejection::Reason;
use causeway_proto::view::{SubscribeRequest, ViewEvent};
use causeway_rpc::view::{PREFIX_BYTES, Splitter};
use futures::FutureExt;
use http::{HeaderMap, HeaderValue, Method, Uri, Version, header};
use http_body_util::{BodyExt, Full};
use prost::Message;
use tonic::body::Body;
use tonic::metadata::MetadataMap;
use tonic::{Code, Request, Response, Status};

pub(super) struct Events {
    body: Body,
    splitter: Splitter,
}

fn check_status(headers: &HeaderMap) -> Result<(), Status> {
    let error = Status::from_header_map(headers).filter(|status| status.code() != Code::Ok);
    error.map_or(Ok(()), Err)
}

impl Events {
    /// The next event; `None`: the stream has ended. Cancel-safe.
    pub(super) async fn message(&mut self) -> Result<Option<ViewEvent>, Status> {
        poll_fn(|cx| self.poll_message(cx)).await
    }

    pub(super) fn poll_message(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<ViewEvent>, Status>> {
        loop {
            if let Some(event) = self.splitter.take()? {
                let event = ViewEvent::decode(event.slice(PREFIX_BYTES..));
                let event = event.map_err(|error| Status::internal(error.to_string()));
                return Poll::Ready(event.map(Some));
            }
            let Some(frame) = ready!(self.body.frame().poll_unpin(cx)).transpose()? else {
                return Poll::Ready(Ok(None));
            };
            match frame.into_data() {
                Ok(data) => self.splitter.push(&data),
                Err(frame) => frame.trailers_ref().map_or(Ok(()), check_status)?,
            }
        }
    }
}

/// Calls `Views/Subscribe`.
pub(super) async fn subscribe(
    channel: Channel,
    request: Request<SubscribeRequest>,
) -> Result<Response<Events>, Status> {
    let (metadata, extensions, message) = request.into_parts();
    let message = message.encode_to_vec();
    let mut bytes = vec![0];
    bytes.put_u32(u32::try_from(message.len()).unwrap_or(u32::MAX));
    bytes.extend(message);
    let (mut head, body) =
        http::Request::new(Body::new(Full::new(Bytes::from(bytes)))).into_parts();
    (head.method, head.version) = (Method::POST, Version::HTTP_2);
    head.uri = Uri::from_static("/causeway.view.v1.Views/Subscribe");
    (head.headers, head.extensions) = (metadata.into_headers(), extensions);
    head.headers
        .insert(header::TE, HeaderValue::from_static("trailers"));
    head.headers.insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("application/grpc"),
    );

    let response = channel.call(http::Request::from_parts(head, body)).await;
    let (head, body) = response
        .map_err(|error| Reason::Unreachable.status(error.text))?
        .into_parts();
    check_status(&head.headers)?;
    let events = Events {
        body,
        splitter: Splitter::default(),
    };
    Ok(Response::from_parts(
        MetadataMap::from_headers(head.headers),
        events,
        head.extensions,
    ))
}
