//! Decodes the stream of a bundle into batches.

use std::time::Duration;

use bytes::{Buf, BytesMut};
use causeway_proto::rejection::{Reason, UNREACHABLE};
use causeway_proto::view::Batch;
use http_body_util::BodyExt;
use prost::Message;
use tokio::time::timeout;
use tonic::Status;
use tonic::body::Body;

use crate::view::PREFIX_BYTES;

/// Largest batch, and the most that views may leave unread.
pub(super) const MAX_BYTES: usize = 17 << 20;
/// Bytes that an unread event counts beyond its length.
pub(super) const EVENT_OVERHEAD_BYTES: usize = 64;
/// Timeout for the stream, for views to read, and for a release.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) fn malformed() -> Status {
    Reason::Internal.status("cannot read a stream of views; its server may run another version")
}

pub(super) fn ended() -> Status {
    Reason::Draining.status("the stream of views has ended; subscribe again")
}

pub(super) fn timed_out() -> Status {
    Reason::Unreachable.status(format!("{UNREACHABLE}: the view stream timed out"))
}

/// The fields of a message, without their content. An empty part takes two bytes, but thirty times
/// as much once it is decoded, so parts are counted first.
#[derive(Message)]
struct Outline {
    #[prost(message, repeated, tag = "2")]
    parts: Vec<()>,
}

pub(super) struct Batches {
    body: Body,
    buffer: BytesMut,
}

impl Batches {
    pub(super) fn new(body: Body) -> Self {
        Self {
            body,
            buffer: BytesMut::new(),
        }
    }

    pub(super) async fn next(&mut self) -> Result<Batch, Status> {
        loop {
            if let Some(mut prefix) = self.buffer.get(..PREFIX_BYTES) {
                let (flag, length) = (prefix.get_u8(), prefix.get_u32() as usize);
                if flag != 0 || length > MAX_BYTES {
                    return Err(malformed());
                }
                if let Some(message) = self.buffer.get(PREFIX_BYTES..PREFIX_BYTES + length) {
                    let batch = Outline::decode(message)
                        .ok()
                        .filter(|outline| outline.parts.len() <= MAX_BYTES / EVENT_OVERHEAD_BYTES)
                        .and_then(|_| Batch::decode(message).ok());
                    self.buffer.advance(PREFIX_BYTES + length);
                    if self.buffer.is_empty() {
                        self.buffer = BytesMut::new();
                    }
                    return batch.ok_or_else(malformed);
                }
            }
            let frame = timeout(STALL_TIMEOUT, self.body.frame())
                .await
                .map_err(|_| timed_out())?;
            match frame.ok_or_else(ended)??.into_data() {
                Ok(data) => self.buffer.extend_from_slice(&data),
                Err(frame) => {
                    let status = frame.trailers_ref().and_then(Status::from_header_map);
                    let status = status.filter(|status| status.code() != tonic::Code::Ok);
                    return Err(status.unwrap_or_else(ended));
                }
            }
        }
    }
}
