//! Dates the leader's calls by this server's clock.
#![allow(clippy::disallowed_methods, reason = "this file reads the clock")]

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use openraft::Instant as _;
use parking_lot::Mutex;

use super::{Call, Staleness};
use crate::consensus::types::Instant;

const NEVER: u64 = u64::MAX;

/// When this server last heard from its leader, and as of when its data is complete.
#[derive(Debug)]
pub(in crate::consensus) struct LeaderContact {
    start: Instant,
    /// Total time for which the machine was suspended, in milliseconds: `start` does not count it.
    suspended_ms: fn() -> u64,
    suspended_before: u64,
    /// Arrival of the last call, in milliseconds since the start; [`NEVER`] if none.
    last_call: AtomicU64,
    /// The time as of which this server's data is complete, likewise.
    current_at: AtomicU64,
    /// The latest call whose date advanced. A leader dates its calls by its quorum's last response,
    /// so without a quorum they stand still.
    last_backed: Mutex<Option<Call>>,
    term: AtomicU64,
    /// Leaders of earlier terms have begun to transfer leadership.
    awaited_from: AtomicU64,
    staleness: Mutex<Staleness>,
}

impl LeaderContact {
    /// No contact yet.
    pub(in crate::consensus) fn new(suspended_ms: fn() -> u64) -> Self {
        let never = || AtomicU64::new(NEVER);
        Self {
            start: Instant::now(),
            suspended_ms,
            suspended_before: suspended_ms(),
            last_call: never(),
            current_at: never(),
            last_backed: Mutex::default(),
            term: AtomicU64::default(),
            awaited_from: AtomicU64::default(),
            staleness: Mutex::default(),
        }
    }

    /// Milliseconds since the start, suspensions of the machine included.
    pub(in crate::consensus) fn now(&self) -> u64 {
        u64::try_from(self.elapsed().as_millis()).unwrap_or(NEVER - 1)
    }

    fn elapsed(&self) -> Duration {
        let suspended = (self.suspended_ms)().saturating_sub(self.suspended_before);
        self.start
            .elapsed()
            .saturating_add(Duration::from_millis(suspended))
    }

    /// Records a call of the leader after which `applied` is the last applied index.
    pub(in crate::consensus) fn record_call(&self, call: Call, applied: u64) {
        // Entries are recorded once they are on disk, so heartbeats that came later may have been
        // recorded before.
        let later = |at| (at == NEVER || at < call.came).then_some(call.came);
        let _ = self
            .last_call
            .try_update(Ordering::Relaxed, Ordering::Relaxed, later);
        self.term.fetch_max(call.leader.0, Ordering::Relaxed);
        {
            let mut backed = self.last_backed.lock();
            // Release 0.1.0 does not date its calls.
            if call.sent == 0
                || backed
                    .as_ref()
                    .is_none_or(|last| last.leader != call.leader || last.sent < call.sent)
            {
                *backed = Some(call);
            }
        }
        let current_at = self.staleness.lock().record_call(call, applied);
        self.current_at
            .store(current_at.unwrap_or(NEVER), Ordering::Relaxed);
    }

    /// Records that the leader of this term transfers leadership: it sends no more heartbeats,
    /// whether or not its successor takes over.
    pub(in crate::consensus) fn leader_leaves(&self, term: u64) {
        self.awaited_from
            .fetch_max(term.saturating_add(1), Ordering::Relaxed);
    }

    /// Whether the last known leader is transferring leadership.
    pub(in crate::consensus) fn is_leader_leaving(&self) -> bool {
        self.term.load(Ordering::Relaxed) < self.awaited_from.load(Ordering::Relaxed)
    }

    pub(in crate::consensus) fn uptime(&self) -> Duration {
        self.start.elapsed()
    }

    /// Time since the last call; [`Duration::MAX`] if there was none.
    pub(in crate::consensus) fn silence(&self) -> Duration {
        self.since(&self.last_call)
    }

    /// Time since the last call of a leader that had a quorum; [`Duration::MAX`] if there was none.
    pub(in crate::consensus) fn quorum_silence(&self) -> Duration {
        let came = self.last_backed.lock().as_ref().map(|call| call.came);
        came.map_or(Duration::MAX, |came| {
            self.elapsed().saturating_sub(Duration::from_millis(came))
        })
    }

    /// Time since this server's data was complete; [`Duration::MAX`] if unknown.
    pub(in crate::consensus) fn staleness(&self) -> Duration {
        self.since(&self.current_at)
    }

    fn since(&self, at: &AtomicU64) -> Duration {
        match at.load(Ordering::Relaxed) {
            NEVER => Duration::MAX,
            at => self.elapsed().saturating_sub(Duration::from_millis(at)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The clock that dates the data stops meanwhile.
    #[tokio::test]
    async fn data_ages_while_the_machine_is_suspended() {
        static SUSPENDED_MS: AtomicU64 = AtomicU64::new(5000);
        let contact = LeaderContact::new(|| SUSPENDED_MS.load(Ordering::Relaxed));
        contact.record_call(
            Call {
                leader: (1, 1),
                sent: 0,
                came: contact.now(),
                committed: Some(7),
            },
            7,
        );
        let hours = Duration::from_secs(7200);
        assert!(contact.staleness() < hours && contact.silence() < hours);
        SUSPENDED_MS.fetch_add(7_200_000, Ordering::Relaxed);
        assert!(contact.staleness() >= hours && contact.silence() >= hours);
    }

    #[tokio::test]
    async fn entries_that_waited_for_the_disk_do_not_hide_later_heartbeats() {
        const HOUR_MS: u64 = 3_600_000;
        static SUSPENDED_MS: AtomicU64 = AtomicU64::new(0);
        let contact = LeaderContact::new(|| SUSPENDED_MS.load(Ordering::Relaxed));
        SUSPENDED_MS.store(2 * HOUR_MS, Ordering::Relaxed);
        for came in [2 * HOUR_MS, HOUR_MS] {
            contact.record_call(
                Call {
                    leader: (1, 1),
                    sent: 0,
                    came,
                    committed: None,
                },
                0,
            );
        }
        assert!(contact.silence() < Duration::from_millis(HOUR_MS));
    }

    #[tokio::test]
    async fn calls_of_a_leader_without_a_quorum_do_not_count_as_leadership() {
        const HOUR_MS: u64 = 3_600_000;
        static SUSPENDED_MS: AtomicU64 = AtomicU64::new(0);
        let hour = Duration::from_millis(HOUR_MS);
        let contact = LeaderContact::new(|| SUSPENDED_MS.load(Ordering::Relaxed));
        let hear = |term, sent| {
            contact.record_call(
                Call {
                    leader: (term, 1),
                    sent,
                    came: contact.now(),
                    committed: None,
                },
                0,
            )
        };
        assert_eq!(contact.quorum_silence(), Duration::MAX);

        hear(1, 500);
        SUSPENDED_MS.store(HOUR_MS, Ordering::Relaxed);
        hear(1, 500);
        assert!(contact.silence() < hour && contact.quorum_silence() >= hour);

        // The next leader has a clock of its own.
        hear(2, 7);
        assert!(contact.quorum_silence() < hour);
    }

    #[tokio::test]
    async fn who_hands_over_is_not_awaited_and_the_next_leader_is() {
        let contact = LeaderContact::new(|| 0);
        let call = |term| Call {
            leader: (term, 1),
            sent: 0,
            came: 0,
            committed: None,
        };
        contact.record_call(call(3), 0);
        assert!(!contact.is_leader_leaving());
        contact.leader_leaves(3);
        contact.record_call(call(3), 0);
        assert!(
            contact.is_leader_leaving(),
            "what was still on its way says nothing else"
        );
        contact.record_call(call(4), 0);
        assert!(!contact.is_leader_leaving());
    }
}
