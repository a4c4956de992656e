//! Remembers two facts about other servers that openraft takes for granted.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use super::types::LogId;

/// The lease of a server with `raft_multiplier = 1`, which every release promises at least.
pub(super) const SHORTEST_LEASE_MS: u64 = 400;
/// The most followers that are remembered. Replaced ones would add up otherwise.
const MAX_FOLLOWERS: usize = 256;

/// What the other servers have told this one.
#[derive(Debug, Default)]
pub(super) struct Promises {
    /// The time for which each follower refuses its vote after it has heard from us.
    leases_ms: Mutex<BTreeMap<u64, u64>>,
    /// The least of these; 0 before the first reply.
    shortest_ms: AtomicU64,
    /// The last entry that any leader has called committed.
    committed: Mutex<Option<LogId>>,
}

impl Promises {
    /// Records a follower's lease. Call it before openraft learns of the reply.
    pub(super) fn record_lease(&self, follower: u64, lease_ms: u64) {
        let lease_ms = lease_ms.max(SHORTEST_LEASE_MS);
        let mut leases = self.leases_ms.lock();
        if leases.insert(follower, lease_ms) != Some(lease_ms) {
            let shortest = leases.values().copied().min().unwrap_or(lease_ms);
            self.shortest_ms.store(shortest, Ordering::SeqCst);
            if leases.len() > MAX_FOLLOWERS {
                *leases = BTreeMap::from([(0, shortest)]);
            }
        }
    }

    /// The lease of a leader, which must not outlast what any follower has promised.
    pub(super) fn lease(&self, own: Duration) -> Duration {
        match self.shortest_ms.load(Ordering::SeqCst) {
            0 => own,
            ms => own.min(Duration::from_millis(ms)),
        }
    }

    pub(super) fn record_commit(&self, committed: Option<LogId>) {
        let mut known = self.committed.lock();
        *known = committed.max(*known);
    }

    /// Whether a candidate whose log ends here lacks a committed entry.
    ///
    /// Raft relies on a voter's own log to refuse such a candidate. A disk that was rolled back has
    /// lost entries that it acknowledged, so until it has them again, this takes their place.
    pub(super) fn rules_out(&self, last: Option<LogId>) -> bool {
        last < *self.committed.lock()
    }
}
