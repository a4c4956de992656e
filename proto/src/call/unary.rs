//! Unary calls of generated clients and services (`build.rs` inserts them).
//!
//! tonic instantiates the whole call path for each pair of messages, an eighth of the agent crate's
//! code. Here only encoding and decoding are generic.

use std::future::{Future, ready};
use std::pin::Pin;

use bytes::Bytes;
use http::uri::PathAndQuery;
use prost::{EncodeError, Message};
use tonic::body::Body;
use tonic::client::{Grpc, GrpcService};
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::{Body as HttpBody, StdError};
use tonic::server::UnaryService;
use tonic::{Request, Response, Status};
use tonic_prost::ProstCodec;

/// Buffers start small and grow with the message. tonic's start at 8 KiB, which a blocking query
/// would hold for as long as it waits.
fn small_buffers() -> BufferSettings {
    // The second is tonic's default, and applies to streams only.
    BufferSettings::new(512, 32 << 10)
}

/// A type-erased message to send.
pub(crate) trait Outgoing: Send + Sync {
    fn put(&self, into: &mut EncodeBuf<'_>) -> Result<(), EncodeError>;
}

impl<M: Message> Outgoing for M {
    fn put(&self, into: &mut EncodeBuf<'_>) -> Result<(), EncodeError> {
        self.encode(into)
    }
}

/// Codec that encodes any message and returns received ones as bytes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct AnyMessage;

impl Codec for AnyMessage {
    type Encode = Box<dyn Outgoing>;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        *self
    }

    fn decoder(&mut self) -> Self {
        *self
    }
}

impl Encoder for AnyMessage {
    type Item = Box<dyn Outgoing>;
    type Error = Status;

    fn encode(&mut self, message: Self::Item, into: &mut EncodeBuf<'_>) -> Result<(), Status> {
        message
            .put(into)
            .map_err(|error| Status::internal(error.to_string()))
    }

    fn buffer_settings(&self) -> BufferSettings {
        small_buffers()
    }
}

impl Decoder for AnyMessage {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        use bytes::Buf as _;
        // Without a copy.
        Ok(Some(from.copy_to_bytes(from.remaining())))
    }

    fn buffer_settings(&self) -> BufferSettings {
        small_buffers()
    }
}

/// Decodes a message, with tonic's status for failures.
fn decode<M: Message + Default>(bytes: Bytes) -> Result<M, Status> {
    M::decode(bytes).map_err(|error| Status::internal(error.to_string()))
}

/// Makes a call. The codec only provides the types.
pub(crate) async fn client_call<T, Q, R>(
    client: &mut Grpc<T>,
    request: Request<Q>,
    path: PathAndQuery,
    _: ProstCodec<Q, R>,
) -> Result<Response<R>, Status>
where
    T: GrpcService<Body>,
    T::ResponseBody: HttpBody + Send + 'static,
    <T::ResponseBody as HttpBody>::Error: Into<StdError>,
    Q: Message + 'static,
    R: Message + Default,
{
    let request = request.map(|message| -> Box<dyn Outgoing> { Box::new(message) });
    let (metadata, reply, extensions) = client.unary(request, path, AnyMessage).await?.into_parts();
    Ok(Response::from_parts(metadata, decode(reply)?, extensions))
}

type ResponseFuture =
    Pin<Box<dyn Future<Output = Result<Response<Box<dyn Outgoing>>, Status>> + Send>>;

/// A type-erased method of a service.
pub(crate) struct Method(Box<dyn FnMut(Request<Bytes>) -> ResponseFuture + Send>);

impl UnaryService<Bytes> for Method {
    type Response = Box<dyn Outgoing>;
    type Future = ResponseFuture;

    fn call(&mut self, request: Request<Bytes>) -> ResponseFuture {
        (self.0)(request)
    }
}

/// Wraps a method of a generated service.
pub(crate) fn method<S, Q>(mut service: S) -> Method
where
    S: UnaryService<Q> + Send + 'static,
    S::Response: Message + 'static,
    S::Future: Send + 'static,
    Q: Message + Default,
{
    Method(Box::new(move |request| {
        let (metadata, extensions, bytes) = request.into_parts();
        let message = match decode(bytes) {
            Ok(message) => message,
            Err(status) => return Box::pin(ready(Err(status))),
        };
        let reply = service.call(Request::from_parts(metadata, extensions, message));
        Box::pin(async move {
            Ok(reply
                .await?
                .map(|message| -> Box<dyn Outgoing> { Box::new(message) }))
        })
    }))
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Poll, Waker};

    use tonic::Code;

    use super::*;
    use crate::channel::Channel;
    use crate::event::events_client::EventsClient;
    use crate::event::events_server::{Events, EventsServer};
    use crate::event::{Event, FireReply, FireRequest};

    /// Returns the request's metadata and event name as metadata, and refuses events without a
    /// name.
    struct Echo;

    #[tonic::async_trait]
    impl Events for Echo {
        async fn fire(&self, request: Request<FireRequest>) -> Result<Response<FireReply>, Status> {
            let mut reply = Response::new(FireReply::default());
            if let Some(value) = request.metadata().get("asked") {
                reply.metadata_mut().insert("asked", value.clone());
            }
            let name = request
                .into_inner()
                .event
                .map(|event| event.name)
                .unwrap_or_default();
            if name.is_empty() {
                return Err(Status::invalid_argument("it has no name"));
            }
            reply.metadata_mut().insert("name", name.parse().unwrap());
            Ok(reply)
        }
    }

    fn services() -> EventsServer<Echo> {
        EventsServer::new(Echo).max_decoding_message_size(1000)
    }

    /// Polls once: the test services never wait.
    fn now<F: Future>(work: F) -> F::Output {
        match std::pin::pin!(work).poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(done) => done,
            Poll::Pending => panic!("it waits"),
        }
    }

    fn fire(name: &str) -> Result<Response<FireReply>, Status> {
        let event = Event {
            name: name.to_owned(),
            ..Event::default()
        };
        let mut request = Request::new(FireRequest { event: Some(event) });
        request
            .metadata_mut()
            .insert("asked", "once".parse().unwrap());
        now(EventsClient::new(Channel::new(services())).fire(request))
    }

    #[test]
    fn messages_metadata_and_refusals_go_both_ways() {
        let reply = fire("deploy").unwrap();
        let values = ["asked", "name"].map(|key| {
            reply
                .metadata()
                .get(key)
                .unwrap()
                .to_str()
                .unwrap()
                .to_owned()
        });
        assert_eq!(values, ["once", "deploy"]);
        let refused = fire("").unwrap_err();
        assert_eq!(
            (refused.code(), refused.message()),
            (Code::InvalidArgument, "it has no name")
        );
    }

    #[test]
    fn messages_that_are_too_long_or_damaged_are_refused() {
        assert_eq!(
            fire(&"x".repeat(1001)).unwrap_err().code(),
            Code::OutOfRange
        );
        let request = http::Request::post("/causeway.event.v1.Events/Fire")
            .header("content-type", "application/grpc");
        // A byte that is no valid field tag.
        let request = request
            .body(Body::new("\0\0\0\0\u{1}\u{7}".to_owned()))
            .unwrap();
        let response = now(Channel::new(services()).call(request)).unwrap();
        assert_eq!(
            Status::from_header_map(response.headers()).map(|status| status.code()),
            Some(Code::Internal)
        );
    }
}
