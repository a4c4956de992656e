//! Events of views whose items stay encoded, so that fields of later releases pass unchanged.

use std::io::Read;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use causeway_proto::rejection::Reason;
use causeway_proto::view::{Heartbeat, HeartbeatKind};
use causeway_util::clock::millis;
use flate2::Compression;
use flate2::bufread::{DeflateDecoder, DeflateEncoder};
use prost::{Message, Oneof};
use tonic::Status;

/// Bytes of gRPC's prefix: a flag for compression, and a length.
pub const PREFIX_BYTES: usize = 5;
/// The largest event, as for agents.
const MAX_EVENT_BYTES: usize = 16 << 20;
/// The most items in one event. An empty item takes two bytes, but far more once it is decoded.
const MAX_ITEMS: usize = 1 << 18;
/// The factor by which an event may grow when it is expanded. The sender pads one that would grow
/// more, so that a few bytes cannot cause much work.
const MAX_EXPANSION: usize = 64;
/// Higher levels take twice as long, and save little on catalogs.
const COMPRESSION: Compression = Compression::new(3);

/// The reason why a stream of events cannot be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum EventError {
    /// An event exceeds a limit.
    #[error("the other datacenter sent a view event that is too large; at most 16 MiB are allowed")]
    Large,
    #[error("cannot decode a view event of the other datacenter; it may run another version")]
    Malformed,
    /// An event refers to content that the subscriber does not have.
    #[error("the other datacenter started a view without a snapshot; it may run another version")]
    NoSnapshot,
}

impl From<EventError> for Status {
    fn from(error: EventError) -> Self {
        Reason::Internal.status(error.to_string())
    }
}

/// A `causeway.view.v1.ViewEvent`.
#[derive(Clone, PartialEq, Message)]
pub struct Event {
    #[prost(uint64, tag = "1")]
    pub(super) index: u64,
    #[prost(bool, tag = "2")]
    pub(super) reset: bool,
    #[prost(bool, tag = "3")]
    pub(super) complete: bool,
    #[prost(oneof = "Change", tags = "4, 5, 6, 7")]
    pub(super) change: Option<Change>,
    /// With `reset`: one byte for each bucket of the subscriber's copy, which is 1 if it stays.
    #[prost(bytes = "vec", tag = "8")]
    pub(super) kept: Vec<u8>,
    #[prost(bool, tag = "9")]
    pub(super) filtered: bool,
}

#[derive(Clone, PartialEq, Oneof)]
pub(super) enum Change {
    #[prost(message, tag = "4")]
    Instances(Items),
    #[prost(message, tag = "5")]
    Names(Items),
    #[prost(message, tag = "6")]
    Node(Items),
    #[prost(message, tag = "7")]
    Heartbeat(Heartbeat),
}

/// The changes of all three topics have this form.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Items {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    pub(super) upsert: Vec<Bytes>,
    #[prost(bytes = "bytes", repeated, tag = "2")]
    pub(super) remove: Vec<Bytes>,
}

/// Counts the fields of a message and of the messages in it, without allocating memory.
fn count_fields(mut message: &[u8], depth: usize) -> Option<usize> {
    let mut count = 0;
    while !message.is_empty() {
        let key = prost::decode_length_delimiter(&mut message).ok()?;
        let length = match key & 7 {
            0 => message.iter().position(|byte| *byte < 0x80)? + 1,
            1 => 8,
            2 => prost::decode_length_delimiter(&mut message).ok()?,
            5 => 4,
            _ => return None,
        };
        let field = message.split_off(..length)?;
        count += match key >> 3 {
            4..=6 if depth > 0 => count_fields(field, depth - 1)?,
            _ => 1,
        };
    }
    Some(count)
}

impl Event {
    /// A heartbeat of a source whose data is this old. It never lowers a reader's index, so it has
    /// none.
    pub fn heartbeat(lag: Duration) -> Self {
        Self::heartbeat_of(HeartbeatKind::Once, lag)
    }

    pub fn heartbeat_of(kind: HeartbeatKind, lag: Duration) -> Self {
        let last_contact_ms = millis(lag);
        Self {
            change: Some(Change::Heartbeat(Heartbeat {
                last_contact_ms,
                kind: kind.into(),
            })),
            ..Self::default()
        }
    }

    /// The empty start of a snapshot. It keeps a stream alive, and confirms nothing.
    pub fn start() -> Self {
        Self {
            reset: true,
            ..Self::default()
        }
    }

    /// The kind of heartbeat that this is, if it is one, and the age that it reports.
    pub fn beat(&self) -> Option<(HeartbeatKind, Duration)> {
        match &self.change {
            Some(Change::Heartbeat(beat)) => {
                Some((beat.kind(), Duration::from_millis(beat.last_contact_ms)))
            }
            _ => None,
        }
    }

    /// Encodes the event with its prefix.
    pub fn to_bytes(&self) -> Bytes {
        prefixed(false, &self.encode_to_vec())
    }

    /// Decodes a message of [`Splitter::take`].
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, EventError> {
        let mut expanded = Vec::new();
        let message = match bytes.split_first_chunk::<PREFIX_BYTES>() {
            Some(([0, ..], message)) => message,
            Some(([1, ..], message)) => {
                let limit = MAX_EVENT_BYTES.min(message.len() * MAX_EXPANSION);
                DeflateDecoder::new(message)
                    .take(limit as u64 + 1)
                    .read_to_end(&mut expanded)
                    .map_err(|_| EventError::Malformed)?;
                if expanded.len() > limit {
                    return Err(EventError::Large);
                }
                &expanded
            }
            _ => return Err(EventError::Malformed),
        };
        if count_fields(message, 1).ok_or(EventError::Malformed)? > MAX_ITEMS {
            return Err(EventError::Large);
        }
        Self::decode(message).map_err(|_| EventError::Malformed)
    }
}

fn prefixed(is_compressed: bool, message: &[u8]) -> Bytes {
    let length = u32::try_from(message.len()).unwrap_or(u32::MAX);
    [
        &[u8::from(is_compressed)][..],
        &length.to_be_bytes(),
        message,
    ]
    .concat()
    .into()
}

/// Compresses one event that has its prefix.
pub fn compressed(event: Bytes) -> Bytes {
    let message = event.get(PREFIX_BYTES..).unwrap_or_default();
    let mut packed = Vec::new();
    if DeflateEncoder::new(message, COMPRESSION)
        .read_to_end(&mut packed)
        .is_err()
    {
        return event;
    }
    packed.resize(packed.len().max(message.len().div_ceil(MAX_EXPANSION)), 0);
    prefixed(true, &packed)
}

/// Splits the bytes of a stream into events.
#[derive(Debug, Default)]
pub struct Splitter(BytesMut);

impl Splitter {
    /// Adds bytes of any length.
    pub fn push(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }

    pub(super) fn bytes(&self) -> usize {
        self.0.len()
    }

    /// Returns the next whole event, with its prefix.
    pub fn take(&mut self) -> Result<Option<Bytes>, EventError> {
        let Some(mut length) = self.0.get(1..PREFIX_BYTES) else {
            return Ok(None);
        };
        let length = length.get_u32() as usize;
        if length > MAX_EVENT_BYTES {
            return Err(EventError::Large);
        }
        if self.0.len() < PREFIX_BYTES + length {
            return Ok(None);
        }
        let event = self.0.split_to(PREFIX_BYTES + length).freeze();
        if self.0.is_empty() {
            // An idle view must not keep the buffer of its snapshot.
            self.0 = BytesMut::new();
        }
        Ok(Some(event))
    }
}
