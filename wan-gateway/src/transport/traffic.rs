//! Counts the bytes that cross a link, by class, and the calls that use it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use causeway_proto::meta::BACKGROUND;
use http::HeaderMap;

/// The demands that a call makes on its link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Urgency {
    /// A user or a program waits, so the link is in use.
    Foreground,
    /// Replication needs the link to stay open, but lets it be idle.
    Background,
}

impl Urgency {
    pub(crate) fn of(headers: &HeaderMap) -> Self {
        if headers.contains_key(BACKGROUND) {
            Self::Background
        } else {
            Self::Foreground
        }
    }
}

/// Bytes of one class, in both directions: bodies and frames, without the overhead of QUIC, TLS and
/// IP.
#[derive(Debug, Default)]
pub(crate) struct Meter {
    sent: AtomicU64,
    received: AtomicU64,
}

impl Meter {
    pub(crate) fn sent(&self, bytes: usize) {
        self.sent.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub(crate) fn received(&self, bytes: usize) {
        self.received.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Total bytes sent and received.
    pub(crate) fn read(&self) -> (u64, u64) {
        (
            self.sent.load(Ordering::Relaxed),
            self.received.load(Ordering::Relaxed),
        )
    }
}

/// Bytes that crossed one link.
#[derive(Debug, Default)]
pub(crate) struct Traffic {
    /// Calls between the two datacenters.
    pub(crate) rpc: Meter,
    /// Gossip and probes.
    pub(crate) gossip: Meter,
    /// Relayed links of other datacenters.
    pub(crate) relay: Meter,
    /// Open calls and flows, by their [`Urgency`]. Relayed links do not count.
    open_calls: [AtomicUsize; 2],
    /// Whether one has ended since [`Traffic::take_use`].
    was_used: [AtomicBool; 2],
    /// Whether a relayed link was in use since [`Traffic::take_relayed_use`].
    was_relayed_link_used: AtomicBool,
    /// Shared with each open relayed stream that this end began.
    relayed_streams: Arc<()>,
}

impl Traffic {
    /// Separate counters for a relayed stream on this link, which is open while they exist.
    pub(crate) fn open_relayed_stream(&self) -> Self {
        Self {
            relayed_streams: Arc::clone(&self.relayed_streams),
            ..Self::default()
        }
    }

    /// Whether a relayed stream is open that this end began.
    pub(crate) fn has_relayed_streams(&self) -> bool {
        Arc::strong_count(&self.relayed_streams) > 1
    }

    /// Notes that the link carries a relayed link of others that is in use.
    pub(crate) fn note_relayed_use(&self) {
        self.was_relayed_link_used.store(true, Ordering::Relaxed);
    }

    /// Whether that was noted since the last call of this function.
    pub(crate) fn take_relayed_use(&self) -> bool {
        self.was_relayed_link_used.swap(false, Ordering::Relaxed)
    }

    /// Counts a call or a flow until the result is dropped.
    pub(crate) fn open_call(self: &Arc<Self>, urgency: Urgency) -> OpenCall {
        self.open_calls[urgency as usize].fetch_add(1, Ordering::Relaxed);
        OpenCall(Arc::clone(self), urgency)
    }

    /// Whether a call or a flow was open at any time since the last call of this function.
    pub(crate) fn take_use(&self, urgency: Urgency) -> bool {
        (self.open_calls[urgency as usize].load(Ordering::Acquire) > 0)
            | self.was_used[urgency as usize].swap(false, Ordering::Relaxed)
    }
}

/// A call or a flow that counts as open.
#[derive(Debug)]
pub(crate) struct OpenCall(Arc<Traffic>, Urgency);

impl Drop for OpenCall {
    fn drop(&mut self) {
        self.0.was_used[self.1 as usize].store(true, Ordering::Relaxed);
        self.0.open_calls[self.1 as usize].fetch_sub(1, Ordering::Release);
    }
}
