//! Splits a view's stream into events, and reads heartbeats and whether an event begins or
//! completes a snapshot; the rest is not decoded.

use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use causeway_proto::view::Heartbeat;
use prost::Message;

/// Length of gRPC's message prefix: a flag and a length.
pub const PREFIX: usize = 5;
/// Largest event in bytes, as for agents.
const MAX_EVENT_BYTES: usize = 16 << 20;

/// Error of a stream that cannot be shared.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// A compressed message, which was not requested.
    #[error("the other datacenter sent an unexpected compressed event")]
    Compressed,
    /// An event exceeds the limit.
    #[error("the other datacenter sent an event of {0} bytes; at most 16 MiB are allowed")]
    Large(usize),
    /// An invalid event.
    #[error("cannot decode a view event of the other datacenter; it may run another version")]
    Garbage,
    /// A change before the first snapshot.
    #[error("the other datacenter started a view without a snapshot; it may run another version")]
    NoSnapshot,
}

/// The fields of `causeway.view.v1.ViewEvent` that sharing needs.
#[derive(Clone, PartialEq, Message)]
struct EventHeader {
    #[prost(bool, tag = "2")]
    reset: bool,
    #[prost(bool, tag = "3")]
    complete: bool,
    #[prost(message, optional, tag = "7")]
    heartbeat: Option<Heartbeat>,
}

/// Role of an event in its stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EventFlags {
    /// Begins a snapshot.
    pub reset: bool,
    /// Completes the snapshot.
    pub complete: bool,
    /// Is a heartbeat, with the staleness that its server reports.
    pub heartbeat: Option<Duration>,
}

/// An event as received, with its prefix, in a buffer of its own.
#[derive(Debug, Clone)]
pub struct Event {
    /// Its role.
    pub mark: EventFlags,
    /// Its bytes.
    pub bytes: Bytes,
}

/// Returns the event with another value of `complete`. The field is appended, since in protobuf the
/// last value of a repeated field wins ("Last One Wins").
pub fn with_complete(event: &Bytes, complete: bool) -> Bytes {
    /// Field 3 as a varint.
    const COMPLETE: u8 = 3 << 3;
    let message = event.get(PREFIX..).unwrap_or_default();
    let mut out = BytesMut::with_capacity(event.len() + 2);
    out.put_u8(0);
    // At most `MAX_EVENT_BYTES` + 2.
    out.put_u32(u32::try_from(message.len() + 2).unwrap_or(u32::MAX));
    out.put_slice(message);
    out.put_slice(&[COMPLETE, u8::from(complete)]);
    out.freeze()
}

/// Splits a stream's bytes into events.
#[derive(Debug, Default)]
pub struct Splitter(BytesMut);

impl Splitter {
    /// Adds bytes of any length.
    pub fn push(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }

    /// Returns the next complete event.
    pub fn take(&mut self) -> Result<Option<Event>, WireError> {
        let Some((flag, mut len)) = self
            .0
            .split_first_chunk::<1>()
            .and_then(|(f, r)| Some((f, r.get(..4)?)))
        else {
            return Ok(None);
        };
        if *flag != [0] {
            return Err(WireError::Compressed);
        }
        let len = usize::try_from(len.get_u32()).unwrap_or(usize::MAX);
        if len > MAX_EVENT_BYTES {
            return Err(WireError::Large(len));
        }
        if self.0.len() < PREFIX + len {
            return Ok(None);
        }

        // Copied, since a slice would keep the whole receive buffer alive.
        let bytes = Bytes::copy_from_slice(&self.0.split_to(PREFIX + len));
        if self.0.is_empty() {
            self.0 = BytesMut::new();
        }
        let outline = EventHeader::decode(bytes.slice(PREFIX..)).map_err(|_| WireError::Garbage)?;
        let heartbeat = outline
            .heartbeat
            .map(|beat| Duration::from_millis(beat.last_contact_ms));
        let mark = EventFlags {
            reset: outline.reset,
            complete: outline.complete,
            heartbeat,
        };
        Ok(Some(Event { mark, bytes }))
    }
}

#[cfg(test)]
mod tests {
    use causeway_proto::view::view_event::Change;
    use causeway_proto::view::{NamesChange, ViewEvent};

    use super::*;

    fn framed(event: &ViewEvent) -> Vec<u8> {
        let body = event.encode_to_vec();
        let mut out = vec![0];
        out.extend_from_slice(&u32::try_from(body.len()).unwrap().to_be_bytes());
        out.extend_from_slice(&body);
        out
    }

    #[test]
    fn marks_are_those_of_the_schema_however_the_bytes_are_cut() {
        let names = |reset, complete| ViewEvent {
            index: 7,
            reset,
            complete,
            change: Some(Change::Names(NamesChange {
                upsert: vec!["web".into()],
                remove: vec![],
            })),
        };

        let beat = ViewEvent {
            change: Some(Change::Heartbeat(Heartbeat { last_contact_ms: 0 })),
            ..names(false, false)
        };
        let events = [
            names(true, false),
            names(false, true),
            beat,
            names(false, true),
        ];
        let bytes: Vec<u8> = events.iter().flat_map(framed).collect();
        for cut in [1, 2, 5, 7, bytes.len()] {
            let mut splitter = Splitter::default();
            let mut seen = Vec::new();
            for chunk in bytes.chunks(cut) {
                splitter.push(chunk);
                while let Some(event) = splitter.take().unwrap() {
                    seen.push((
                        event.mark.reset,
                        event.mark.complete,
                        event.mark.heartbeat.is_some(),
                    ));
                }
            }
            let want = [
                (true, false, false),
                (false, true, false),
                (false, false, true),
                (false, true, false),
            ];
            assert_eq!(seen, want, "cut {cut}");
        }
    }

    #[test]
    fn what_an_event_says_of_the_snapshot_can_be_changed_and_nothing_else() {
        let change = Change::Names(NamesChange {
            upsert: vec!["web".into()],
            remove: vec![],
        });
        for (original, expected) in [(true, false), (false, true), (true, true), (false, false)] {
            let event = |complete| ViewEvent {
                index: 7,
                reset: true,
                complete,
                change: Some(change.clone()),
            };
            let mut splitter = Splitter::default();
            splitter.push(&with_complete(&framed(&event(original)).into(), expected));
            let got = splitter.take().unwrap().unwrap();
            assert_eq!(got.mark.complete, expected);
            assert_eq!(
                ViewEvent::decode(got.bytes.slice(PREFIX..)).unwrap(),
                event(expected)
            );
        }
    }

    #[test]
    fn what_is_no_event_is_an_error() {
        let next = |bytes: &[u8]| {
            let mut splitter = Splitter::default();
            splitter.push(bytes);
            splitter.take().map(|e| e.is_some())
        };
        assert_eq!(next(&[0, 0, 0]), Ok(false));
        assert_eq!(next(&[1, 0, 0, 0, 0]), Err(WireError::Compressed));
        assert_eq!(
            next(&[0, 0xff, 0, 0, 0]),
            Err(WireError::Large(0xff00_0000))
        );
        assert_eq!(next(&[0, 0, 0, 0, 2, 0xff, 0xff]), Err(WireError::Garbage));
    }
}
