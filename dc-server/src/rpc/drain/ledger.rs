//! One server's memory of drains: their ends by a clock that never steps, and the orders that wait
//! for a leader.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use causeway_proto::config::Drain;
use causeway_proto::drain::{MAX_DRAINS, MAX_DURATION};
use causeway_proto::operator::SetDrainRequest;
use causeway_util::clock::millis;
use http::HeaderMap;

/// Smallest step of the clock after which the stored end of a drain is corrected.
const MIN_STEP_MS: u64 = 10_000;

/// A reading of both clocks.
#[derive(Clone, Copy)]
pub(super) struct Now {
    pub(super) steady: Instant,
    pub(super) unix_ms: u64,
}

impl Now {
    fn after(self, ms: u64) -> Instant {
        self.steady + Duration::from_millis(ms).min(MAX_DURATION)
    }

    fn left_of(self, drain: Drain, end: Instant) -> Drain {
        let left = end.saturating_duration_since(self.steady);
        Drain {
            remaining_ms: millis(left),
            ..drain
        }
    }
}

/// The datacenter and the service of a drain.
type Key = (String, String);

fn key(drain: &Drain) -> Key {
    (drain.datacenter.clone(), drain.service.clone())
}

/// An order that is not in the log yet. Once its time is over, it ends the stored drain.
struct HeldOrder {
    drain: Drain,
    stamp: u64,
    end: Instant,
    /// The headers of the operator's call, which include a token.
    headers: HeaderMap,
}

#[derive(Default)]
pub(super) struct Ledger {
    /// The end of each stored drain, fixed when this server first saw its Unix time.
    ends: BTreeMap<(Key, u64), Instant>,
    held: BTreeMap<Key, HeldOrder>,
    /// The stamps of the last orders that were written. They keep late copies from applying again.
    settled: BTreeMap<Key, u64>,
}

impl Ledger {
    fn timed(&mut self, drain: Drain, now: Now) -> Drain {
        let by_clock = now.after(drain.until_ms.saturating_sub(now.unix_ms));
        let end = *self
            .ends
            .entry((key(&drain), drain.until_ms))
            .or_insert(by_clock);
        now.left_of(drain, end)
    }

    /// The drains in effect. Held orders go before the `stored` drains.
    pub(super) fn active(&mut self, mut stored: Vec<Drain>, now: Now) -> Vec<Drain> {
        stored.retain(|drain| !self.held.contains_key(&key(drain)));
        let mut all: Vec<_> = stored
            .into_iter()
            .map(|drain| self.timed(drain, now))
            .collect();
        all.extend(
            self.held
                .values()
                .map(|held| now.left_of(held.drain.clone(), held.end)),
        );
        all.retain(|drain| drain.remaining_ms > 0);
        all
    }

    /// The stored drains whose Unix time has become wrong, each with the time that it has left.
    pub(super) fn mistimed(&mut self, stored: Vec<Drain>, now: Now) -> Vec<Drain> {
        self.ends
            .retain(|(_, until_ms), _| stored.iter().any(|drain| drain.until_ms == *until_ms));
        let is_off = |drain: &Drain| {
            drain
                .until_ms
                .saturating_sub(now.unix_ms)
                .abs_diff(drain.remaining_ms)
                >= MIN_STEP_MS
        };
        stored
            .into_iter()
            .map(|drain| self.timed(drain, now))
            .filter(is_off)
            .collect()
    }

    /// The place of an order among those for its drain. A copy from another server brings its own;
    /// `None`: this server has seen that order or a later one, and has nothing left to do for it.
    pub(super) fn stamp(
        &self,
        drain: &Drain,
        copied: Option<u64>,
        is_held: bool,
        now: Now,
    ) -> Option<u64> {
        let key = key(drain);
        let held = self.held.get(&key).map_or(0, |held| held.stamp);
        let settled = self.settled.get(&key).copied().unwrap_or(0);
        match copied {
            None => Some(now.unix_ms.max(held.max(settled).saturating_add(1))),
            Some(stamp) => (stamp > settled && (stamp > held || !is_held)).then_some(stamp),
        }
    }

    /// Whether this server knows the stamp of a written order for this drain.
    pub(super) fn has_settled(&self, drain: &Drain) -> bool {
        self.settled.contains_key(&key(drain))
    }

    /// Holds an order. Returns whether there was room for it.
    pub(super) fn hold(&mut self, drain: &Drain, stamp: u64, headers: HeaderMap, now: Now) -> bool {
        let has_room = self.held.len() < MAX_DRAINS || self.held.contains_key(&key(drain));
        if has_room && self.stamp(drain, Some(stamp), true, now).is_some() {
            let held = HeldOrder {
                drain: drain.clone(),
                stamp,
                end: now.after(drain.remaining_ms),
                headers,
            };
            self.held.insert(key(drain), held);
        }
        has_room
    }

    /// Records that a leader has dealt with an order.
    pub(super) fn settle(&mut self, drain: &Drain, stamp: u64) {
        let key = key(drain);
        self.held
            .retain(|other, held| *other != key || held.stamp > stamp);
        let settled = self.settled.entry(key).or_default();
        *settled = stamp.max(*settled);
        if self.settled.len() > 2 * MAX_DRAINS {
            let oldest = self.settled.values().min().copied();
            self.settled.retain(|_, stamp| Some(*stamp) != oldest);
        }
    }

    /// The calls that pass the held orders on.
    pub(super) fn held(&self, now: Now) -> Vec<(SetDrainRequest, HeaderMap)> {
        let call = |held: &HeldOrder| {
            let drain = Some(now.left_of(held.drain.clone(), held.end));
            (
                SetDrainRequest {
                    drain,
                    now_ms: held.stamp,
                },
                held.headers.clone(),
            )
        };
        self.held.values().map(call).collect()
    }

    /// A number that is equal on servers that hold the same orders.
    pub(super) fn held_version(&self) -> u64 {
        self.held
            .values()
            .map(|held| held.stamp)
            .fold(0, u64::wrapping_add)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOON: u64 = 43_200_000;

    fn drain(remaining_ms: u64, until_ms: u64) -> Drain {
        Drain {
            remaining_ms,
            until_ms,
            ..Drain::default()
        }
    }

    fn left(drains: Vec<Drain>) -> Vec<u64> {
        drains.into_iter().map(|drain| drain.remaining_ms).collect()
    }

    #[test]
    fn a_step_of_the_clock_does_not_change_the_length_of_a_drain() {
        let began = Instant::now();
        let at = |seconds, unix_ms| Now {
            steady: began + Duration::from_secs(seconds),
            unix_ms,
        };
        let stored = || vec![drain(0, NOON + 20_000)];
        for stepped in [NOON - 1_800_000, NOON + 1_800_000] {
            let mut ledger = Ledger::default();
            assert!(ledger.mistimed(stored(), at(0, NOON)).is_empty());
            assert_eq!(left(ledger.active(stored(), at(5, stepped))), [15_000]);
            assert_eq!(left(ledger.mistimed(stored(), at(5, stepped))), [15_000]);
            assert!(ledger.active(stored(), at(20, stepped)).is_empty());
        }
    }

    #[test]
    fn the_last_order_wins_however_late_its_copies_arrive() {
        let now = Now {
            steady: Instant::now(),
            unix_ms: NOON,
        };
        let (start, undo) = (drain(5000, 0), drain(0, 0));
        let stored = || vec![drain(0, NOON + 9000)];
        let mut ledger = Ledger::default();
        ledger.hold(&start, NOON, HeaderMap::new(), now);
        assert_eq!(left(ledger.active(stored(), now)), [5000]);

        let later = ledger.stamp(&undo, None, true, now).unwrap();
        ledger.hold(&undo, later, HeaderMap::new(), now);
        ledger.hold(&start, NOON, HeaderMap::new(), now);
        ledger.settle(&start, NOON);
        assert!(ledger.active(stored(), now).is_empty());

        assert_eq!(
            ledger.stamp(&undo, Some(later), false, now),
            Some(later),
            "a leader writes what it holds"
        );
        ledger.settle(&undo, later);
        assert_eq!(ledger.stamp(&start, Some(NOON), false, now), None);
        assert_eq!(ledger.held_version(), 0);
    }
}
