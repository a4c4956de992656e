//! The last use of a flow, by which flows take turns to replace their streams.

use tokio::sync::watch;
use tokio::time::Instant;

/// When a flow last carried data.
pub(crate) struct LastUse {
    at: Instant,
    /// The bytes that it had carried by then.
    bytes: u64,
    /// Only while the flow waits for a stream, since it takes memory.
    watched: Option<watch::Sender<Instant>>,
}

impl LastUse {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            at: now,
            bytes: 0,
            watched: None,
        }
    }

    /// Records the bytes that the flow has carried so far.
    pub(crate) fn update(&mut self, now: Instant, bytes: u64) {
        self.watched.take_if(|watched| watched.is_closed());
        if bytes != self.bytes {
            self.at = now;
            self.bytes = bytes;
            if let Some(watched) = &self.watched {
                watched.send_replace(now);
            }
        }
    }

    pub(crate) fn watch(&mut self) -> watch::Receiver<Instant> {
        self.watched.insert(watch::Sender::new(self.at)).subscribe()
    }
}
