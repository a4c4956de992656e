//! Counts the bytes that cross a link, by class.

use std::sync::atomic::{AtomicU64, Ordering};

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
}
