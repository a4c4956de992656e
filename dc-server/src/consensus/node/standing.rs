//! Decides how far a server's data can be trusted. Routing, agents, autopilot and the verdict all
//! use this answer.
//!
//! | Standing | Stale reads and views | Agents | Autopilot |
//! |---|---|---|---|
//! | Empty | forwarded or refused | ask another server | unhealthy |
//! | Behind | answered, with their age | move to a current server, if there is one | unhealthy |
//! | Current | answered | stay | healthy, unless its own rules object |

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::sync::watch;

use super::Consensus;

/// The reviews in a row, 100 ms apart, after which a server tells agents that it is behind. They
/// are counted, and not timed, so that a process that was paused can first catch up.
const REVIEWS_BEFORE_NOTICE: u32 = 20;

/// How far a server's data can be trusted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing {
    /// It has never had the data of its datacenter.
    Empty,
    /// It has the data, but may have missed writes for longer than an election takes.
    Behind,
    /// It has all but the latest writes.
    Current,
}

#[derive(Default)]
pub(super) struct StandingState {
    has_data: AtomicBool,
    awaits_restore: AtomicBool,
    bad_reviews: AtomicU32,
    stays_behind: watch::Sender<bool>,
}

impl StandingState {
    pub(super) fn review(&self, standing: Standing) {
        let bad = match standing {
            Standing::Current => 0,
            _ => self.bad_reviews.load(Ordering::Relaxed).saturating_add(1),
        };
        self.bad_reviews.store(bad, Ordering::Relaxed);
        let now = bad >= REVIEWS_BEFORE_NOTICE;
        self.stays_behind
            .send_if_modified(|was| std::mem::replace(was, now) != now);
    }
}

impl Consensus {
    /// The standing of this server.
    pub fn standing(&self) -> Standing {
        if !self.has_data() {
            Standing::Empty
        } else if self.age(self.leadership()) < super::leader_expiry(self.lease) {
            Standing::Current
        } else {
            Standing::Behind
        }
    }

    /// Whether its standing is not [`Standing::Empty`]. The log names a server only after all data
    /// that existed when it joined, so this holds once it has applied an entry that names it.
    pub fn has_data(&self) -> bool {
        let known = &self.standing.has_data;
        if !known.load(Ordering::Relaxed) {
            let changes = self.changes.borrow_watched();
            let committed = &changes.committed_membership_config;
            let is_applied = committed
                .log_id()
                .is_some_and(|at| at.index.max(1) <= self.applied.index());
            known.fetch_or(
                is_applied && committed.get_node(&self.id).is_some(),
                Ordering::Relaxed,
            );
        }
        known.load(Ordering::Relaxed) && !self.standing.awaits_restore.load(Ordering::Relaxed)
    }

    /// Sets whether the data is still in a snapshot that this server is to restore.
    pub(crate) fn set_awaits_restore(&self, awaits: bool) {
        self.standing
            .awaits_restore
            .store(awaits, Ordering::Relaxed);
    }

    /// Tells whether this server has not been current for some seconds.
    pub fn stays_behind(&self) -> watch::Receiver<bool> {
        self.standing.stays_behind.subscribe()
    }
}
