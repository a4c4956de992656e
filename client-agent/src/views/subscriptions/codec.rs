//! Subscribes with small buffers. Those of the generated client take 8 kB for each of thousands of
//! streams, most of which carry only heartbeats.

use causeway_proto::channel::Channel;
use causeway_proto::view::{SubscribeRequest, ViewEvent};
use http::uri::PathAndQuery;
use tonic::client::Grpc;
use tonic::codec::{BufferSettings, Codec};
use tonic::{Request, Response, Status, Streaming};
use tonic_prost::{ProstDecoder, ProstEncoder};

use crate::views::MAX_MESSAGE_BYTES;

/// The first size of a buffer, and the size at which it is passed on.
const BUFFER_BYTES: usize = 64;

struct SmallBuffers;

impl Codec for SmallBuffers {
    type Encode = SubscribeRequest;
    type Decode = ViewEvent;
    type Encoder = ProstEncoder<SubscribeRequest>;
    type Decoder = ProstDecoder<ViewEvent>;

    fn encoder(&mut self) -> Self::Encoder {
        ProstEncoder::new(BufferSettings::new(BUFFER_BYTES, BUFFER_BYTES))
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstDecoder::new(BufferSettings::new(BUFFER_BYTES, BUFFER_BYTES))
    }
}

/// Calls `Views/Subscribe`.
pub(super) async fn subscribe(
    channel: Channel,
    request: Request<SubscribeRequest>,
) -> Result<Response<Streaming<ViewEvent>>, Status> {
    let mut client = Grpc::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
    let ready = client.ready().await;
    ready.map_err(|error| Status::unknown(error.to_string()))?;
    let path = PathAndQuery::from_static("/causeway.view.v1.Views/Subscribe");
    client.server_streaming(request, path, SmallBuffers).await
}
