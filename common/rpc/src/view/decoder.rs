//! Reads the stream of one view, and assembles its snapshots.

use std::sync::Arc;
use std::time::Duration;

use causeway_proto::view::HeartbeatKind;

use super::content::Content;
use super::event::{Event, EventError, Splitter};

/// The meaning of one event.
#[derive(Debug, Clone, PartialEq)]
pub enum Update {
    /// A snapshot is still arriving. Until it is complete, not even a heartbeat confirms anything.
    Partial,
    /// A snapshot is complete. The duration is the age that a heartbeat within it has reported.
    Snapshot(Content, Duration),
    /// The content has changed.
    Delta(Event),
    /// The content equals that of a source whose data is this old.
    Heartbeat(Duration),
    /// The same, until the next update.
    Standing(Duration),
    /// A standing heartbeat has ended. The content was last confirmed this long ago.
    Lapsed(Duration),
}

/// Decodes one stream.
#[derive(Debug, Default)]
pub struct Decoder {
    splitter: Splitter,
    /// The copy that the subscription has described. Only the first snapshot may refer to it.
    base: Option<Arc<Content>>,
    partial: Option<Content>,
    lag: Duration,
    has_snapshot: bool,
}

impl Decoder {
    /// A decoder for a subscription that had the digests of this copy.
    pub fn new(base: Option<Arc<Content>>) -> Self {
        Self {
            base,
            ..Self::default()
        }
    }

    /// Adds bytes of any length.
    pub fn push(&mut self, bytes: &[u8]) {
        self.splitter.push(bytes);
    }

    /// The memory of incomplete events and snapshots.
    pub fn bytes(&self) -> usize {
        self.splitter.bytes() + self.partial.as_ref().map_or(0, Content::bytes)
    }

    /// Decodes the next event; `None`: more bytes are needed.
    pub fn take(&mut self) -> Result<Option<Update>, EventError> {
        let Some(bytes) = self.splitter.take()? else {
            return Ok(None);
        };
        let event = Event::from_bytes(&bytes)?;
        if event.reset {
            self.partial = Some(match self.base.take() {
                _ if event.kept.is_empty() => Content::default(),
                Some(base) => base.kept(&event.kept),
                None => return Err(EventError::NoSnapshot),
            });
        }

        let Some(mut content) = self.partial.take() else {
            return match event.beat() {
                _ if !self.has_snapshot => Err(EventError::NoSnapshot),
                Some((HeartbeatKind::Once, lag)) => Ok(Some(Update::Heartbeat(lag))),
                Some((HeartbeatKind::Standing, lag)) => Ok(Some(Update::Standing(lag))),
                Some((HeartbeatKind::Lapsed, age)) => Ok(Some(Update::Lapsed(age))),
                None => Ok(Some(Update::Delta(event))),
            };
        };
        self.lag = event.beat().map_or(self.lag, |(_, lag)| lag);
        let is_complete = event.complete;
        content.apply(event)?;
        if !is_complete {
            self.partial = Some(content);
            return Ok(Some(Update::Partial));
        }
        self.has_snapshot = true;
        let lag = std::mem::take(&mut self.lag);
        Ok(Some(Update::Snapshot(content, lag)))
    }
}
