//! Model of the lock that sessions of a simulated datacenter take in turn: its holder according to
//! the log, as a reference for the store.

use std::time::Duration;

use causeway_proto::kv::{ApplyRequest, Verb};

/// The lock's key.
pub(super) const LOCK_KEY: &str = "lock";
/// Lock delay after a holder's session ended, since the holder may not know yet.
pub(super) const LOCK_DELAY: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct Lock {
    /// The session that holds it.
    holder: Option<String>,
    /// The entry that ended a holder's session, and when it was first applied, until the lock is
    /// acquired again.
    lost: Option<(u64, Duration)>,
}

impl Lock {
    /// Records a successful write of the lock when it is first applied.
    pub(super) fn written(&mut self, request: &ApplyRequest) {
        let session = &request.session;
        if request.verb == i32::from(Verb::Lock) {
            let free = self.holder.as_ref().is_none_or(|holder| holder == session);
            assert!(
                free,
                "session {session} gets the lock that {:?} has",
                self.holder
            );
            self.holder = Some(session.clone());
        } else {
            assert_eq!(
                self.holder.as_ref(),
                Some(session),
                "the lock is given back by who does not have it"
            );
            self.holder = None;
        }
        self.lost = None;
    }

    /// Records the end of a session when it is first applied.
    pub(super) fn ended(&mut self, session: &str, index: u64, now: Duration) {
        if self.holder.as_deref() == Some(session) {
            (self.holder, self.lost) = (None, Some((index, now)));
        }
    }

    /// Earliest time at which a server that learned of the delay from this entry may grant the
    /// lock. A server that restored a snapshot knows of no delay.
    pub(super) fn free_at(&self, delayed_by: Option<u64>) -> Duration {
        let lost = self.lost.filter(|(index, _)| Some(*index) == delayed_by);
        lost.map_or(Duration::ZERO, |(_, since)| since + LOCK_DELAY)
    }
}
