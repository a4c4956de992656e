//! Expiry of sessions, and lock delays of keys. Pure.

use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

use crate::store::Event;

/// A session expires after this many times its TTL without a renewal, as in Consul.
const TTL_MULTIPLIER: u32 = 2;
/// Interval at which the end of an expired session is proposed again.
const DESTROY_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Expired lock delays are removed when the table has grown by this many.
const SWEEP_THRESHOLD: usize = 1024;

/// Timer of a session with a TTL.
#[derive(Debug, Clone, Copy)]
struct Timer {
    ttl: Duration,
    /// When it expires, or its end is proposed again.
    at: Instant,
    /// Its end was proposed and may be in the log, so it cannot be renewed any more.
    ending: bool,
}

/// Result of renewing a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Renewal {
    /// Its TTL starts again.
    Lives,
    /// It has no timer: it has no TTL or is unknown, or this server does not lead.
    Untimed,
    /// Too late: its end was proposed.
    Ending,
}

/// Timers of sessions (only on the leader) and lock delays (on every server, so that a new leader
/// has them).
#[derive(Debug, Default)]
pub struct Expiry {
    leading: bool,
    sessions: HashMap<String, Timer>,
    queue: BTreeSet<(Instant, String)>,
    delays: HashMap<String, Instant>,
    sweep_at: usize,
}

impl Expiry {
    /// Number of sessions with a TTL, for metrics; only the leader knows it.
    pub fn timed(&self) -> f64 {
        f64::from(u32::try_from(self.sessions.len()).unwrap_or(u32::MAX))
    }

    /// This server became the leader. All TTLs start again, since renewals may have been lost with
    /// the previous leader.
    pub fn lead(&mut self, now: Instant, sessions: impl IntoIterator<Item = (String, u64)>) {
        self.follow();
        self.leading = true;
        for (id, ttl_ms) in sessions {
            self.created(now, id, ttl_ms);
        }
    }

    /// This server lost leadership.
    pub fn follow(&mut self) {
        self.leading = false;
        self.sessions.clear();
        self.queue.clear();
    }

    /// Applies an event of a committed command.
    pub fn apply_event(&mut self, now: Instant, event: Event) {
        match event {
            Event::LockDelay { key, delay_ms } => {
                self.delays
                    .insert(key, now + Duration::from_millis(delay_ms));
                if self.delays.len() > self.sweep_at + SWEEP_THRESHOLD {
                    self.delays.retain(|_, until| *until > now);
                    self.sweep_at = self.delays.len();
                }
            }
            Event::SessionCreated { id, ttl_ms } if self.leading => self.created(now, id, ttl_ms),
            Event::SessionCreated { .. } => {}
            Event::SessionDestroyed { id } => {
                if let Some(timer) = self.sessions.remove(&id) {
                    self.queue.remove(&(timer.at, id));
                }
            }
        }
    }

    fn created(&mut self, now: Instant, id: String, ttl_ms: u64) {
        if ttl_ms > 0 {
            let ttl = Duration::from_millis(ttl_ms);
            self.set(
                id,
                Timer {
                    ttl,
                    at: now + ttl * TTL_MULTIPLIER,
                    ending: false,
                },
            );
        }
    }

    fn set(&mut self, id: String, timer: Timer) {
        if let Some(before) = self.sessions.insert(id.clone(), timer) {
            self.queue.remove(&(before.at, id.clone()));
        }
        self.queue.insert((timer.at, id));
    }

    /// Renews a session. Not if its end was proposed: that may already be in the log, and the
    /// client would lose a session that was just confirmed.
    pub fn renew(&mut self, now: Instant, id: &str) -> Renewal {
        match self.sessions.get(id).copied() {
            None => Renewal::Untimed,
            Some(Timer { ending: true, .. }) => Renewal::Ending,
            Some(timer) => {
                self.set(
                    id.to_owned(),
                    Timer {
                        at: now + timer.ttl * TTL_MULTIPLIER,
                        ..timer
                    },
                );
                Renewal::Lives
            }
        }
    }

    /// Expired sessions to destroy, at most `limit`; they can no longer be renewed. Each is
    /// returned again after [`DESTROY_RETRY_INTERVAL`], unless its end is committed meanwhile.
    pub fn due(&mut self, now: Instant, limit: usize) -> Vec<String> {
        let due: Vec<_> = self
            .queue
            .iter()
            .take_while(|(at, _)| *at <= now)
            .take(limit)
            .map(|(_, id)| id.clone())
            .collect();
        for id in &due {
            let ttl = self
                .sessions
                .get(id)
                .map_or(Duration::ZERO, |timer| timer.ttl);
            self.set(
                id.clone(),
                Timer {
                    ttl,
                    at: now + DESTROY_RETRY_INTERVAL,
                    ending: true,
                },
            );
        }
        due
    }

    /// When the next session expires.
    pub fn next_wakeup(&self) -> Option<Instant> {
        self.queue.first().map(|(at, _)| *at)
    }

    /// Whether the key has a lock delay, and cannot be locked yet.
    pub fn is_delayed(&self, now: Instant, key: &str) -> bool {
        self.delays.get(key).is_some_and(|until| *until > now)
    }
}

#[cfg(test)]
#[allow(
    clippy::disallowed_methods,
    reason = "a test needs some instant to count from"
)]
mod tests {
    use super::*;

    fn created(id: &str, ttl_ms: u64) -> Event {
        Event::SessionCreated {
            id: id.into(),
            ttl_ms,
        }
    }

    const S: Duration = Duration::from_secs(1);

    #[test]
    fn sessions_live_twice_their_ttl() {
        let t0 = Instant::now();
        let mut expiry = Expiry::default();
        expiry.lead(t0, [("a".to_owned(), 10_000), ("forever".to_owned(), 0)]);
        expiry.apply_event(t0 + S, created("b", 10_000));
        assert_eq!(expiry.next_wakeup(), Some(t0 + 20 * S));
        assert!(expiry.due(t0 + 19 * S, 10).is_empty());
        assert_eq!(expiry.renew(t0 + 19 * S, "a"), Renewal::Lives);
        assert_eq!(expiry.due(t0 + 21 * S, 10), ["b"]);
        // Returned again, in case its end could not be written.
        assert!(expiry.due(t0 + 21 * S, 10).is_empty());
        assert_eq!(expiry.due(t0 + 22 * S, 10), ["b"]);
        expiry.apply_event(t0 + 22 * S, Event::SessionDestroyed { id: "b".into() });
        assert_eq!(expiry.due(t0 + 30 * S, 10), Vec::<String>::new());
        assert_eq!(expiry.due(t0 + 39 * S, 10), ["a"]);
        assert_eq!(
            [expiry.renew(t0, "forever"), expiry.renew(t0, "b")],
            [Renewal::Untimed; 2]
        );
    }

    /// Its end may be in the log already: the client would lose the locks of a session that was
    /// just confirmed.
    #[test]
    fn a_session_whose_end_is_proposed_is_not_renewed() {
        let t0 = Instant::now();
        let mut expiry = Expiry::default();
        expiry.lead(t0, [("a".to_owned(), 10_000)]);
        // At the last moment, which is still in time.
        assert_eq!(expiry.renew(t0 + 20 * S, "a"), Renewal::Lives);
        assert_eq!(expiry.due(t0 + 40 * S, 10), ["a"]);
        assert_eq!(expiry.renew(t0 + 40 * S, "a"), Renewal::Ending);
        // That renewed nothing: its end is proposed again.
        assert_eq!(expiry.due(t0 + 41 * S, 10), ["a"]);
        assert_eq!(expiry.renew(t0 + 41 * S, "a"), Renewal::Ending);
        // A new leader has applied all entries of the previous one, so a session that still exists
        // has not ended.
        expiry.lead(t0 + 42 * S, [("a".to_owned(), 10_000)]);
        assert_eq!(expiry.renew(t0 + 43 * S, "a"), Renewal::Lives);
        expiry.apply_event(t0 + 44 * S, Event::SessionDestroyed { id: "a".into() });
        assert_eq!(expiry.renew(t0 + 44 * S, "a"), Renewal::Untimed);
    }

    #[test]
    fn only_the_leader_keeps_timers_and_a_new_one_starts_them_anew() {
        let t0 = Instant::now();
        let mut expiry = Expiry::default();
        expiry.apply_event(t0, created("a", 1000));
        assert_eq!(expiry.next_wakeup(), None);
        expiry.lead(t0 + 5 * S, [("a".to_owned(), 1000)]);
        assert_eq!(expiry.next_wakeup(), Some(t0 + 7 * S));
        expiry.follow();
        assert_eq!(expiry.due(t0 + 100 * S, 10), Vec::<String>::new());
    }

    #[test]
    fn many_due_come_in_turns() {
        let t0 = Instant::now();
        let mut expiry = Expiry::default();
        expiry.lead(t0, (0..10).map(|i| (i.to_string(), 1)));
        assert_eq!(expiry.due(t0 + S, 4).len(), 4);
        assert_eq!(expiry.due(t0 + S, 4).len(), 4);
        assert_eq!(expiry.due(t0 + S, 4).len(), 2);
    }

    #[test]
    fn lock_delays_pass_and_are_swept() {
        let t0 = Instant::now();
        let mut expiry = Expiry::default();
        expiry.apply_event(
            t0,
            Event::LockDelay {
                key: "k".into(),
                delay_ms: 15_000,
            },
        );
        assert!(
            expiry.is_delayed(t0 + 14 * S, "k")
                && !expiry.is_delayed(t0 + 15 * S, "k")
                && !expiry.is_delayed(t0, "l")
        );
        expiry.follow();
        assert!(expiry.is_delayed(t0, "k"));
        for i in 0..5 * SWEEP_THRESHOLD {
            expiry.apply_event(
                t0 + 20 * S + S * i as u32,
                Event::LockDelay {
                    key: i.to_string(),
                    delay_ms: 1,
                },
            );
        }
        assert!(expiry.delays.len() <= 2 * SWEEP_THRESHOLD + 1);
    }
}
