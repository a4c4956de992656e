//! Computes an upper bound on a follower's staleness. Pure, and public for `tests/federation`,
//! whose servers have a model of Raft.

pub(super) mod tracker;

/// Milliseconds for which the lowest latency of a leader's calls is remembered: clocks drift apart.
const LATENCY_WINDOW_MS: u64 = 30_000;
/// Number of a leader's first calls that only serve to measure its latency.
const CALIBRATION_CALLS: u32 = 3;
/// Calls within this many milliseconds count as one in that measurement: calls that queued up for a
/// paused or disconnected server arrive together, and are all late. So do calls that are dated
/// within this time: a leader without a quorum dates all at the time when it last had one.
const MIN_CALL_SPACING_MS: u64 = 25;

/// An AppendEntries call of the leader.
#[derive(Debug, Clone, Copy)]
pub struct Call {
    /// Term and Raft ID of the leader.
    pub leader: (u64, u64),
    /// Time of sending by the leader's clock; 0: not stated.
    pub sent: u64,
    /// Time of arrival by this server's clock.
    pub came: u64,
    /// The leader's commit index. `None` until it has committed an entry of its own term: a new
    /// leader's commit index may be lower than what its predecessor acknowledged.
    pub committed: Option<u64>,
}

/// Tracks the leader's commit index, and when this follower had caught up with it. Times are
/// milliseconds of monotonic clocks, which need not agree.
#[derive(Debug, Default)]
pub struct Staleness {
    /// A commit index that the store has not reached yet, and the time at which the leader had it.
    ahead: Option<(u64, u64)>,
    /// The store has everything that was committed at this time.
    at: Option<u64>,
    leader: (u64, u64),
    /// Number of calls from this leader, counted at most once each [`MIN_CALL_SPACING_MS`], and the
    /// arrival and date of the last one counted.
    calls: u32,
    counted: (u64, u64),
    /// The smallest difference of the two clocks in the calls of this period of
    /// [`LATENCY_WINDOW_MS`] and the one before: that of the fastest calls.
    fastest: [Option<i128>; 2],
    since: u64,
}

impl Staleness {
    /// Records a call after which the store has `applied`, and returns the time as of which the
    /// store is complete, if known.
    ///
    /// Hearing the leader proves nothing by itself. A server that was away hears it at once but may
    /// have much to fetch, and the first call after a link was repaired may have been sent before
    /// it broke.
    pub fn record_call(&mut self, call: Call, applied: u64) -> Option<u64> {
        if let Some((_, then)) = self.ahead.filter(|(index, _)| *index <= applied) {
            self.at = self.at.max(Some(then));
            self.ahead = None;
        }
        let (Some(at), Some(committed)) = (self.sent(call), call.committed) else {
            return self.at;
        };
        if committed <= applied {
            self.at = self.at.max(Some(at));
        } else if self.ahead.is_none() {
            self.ahead = Some((committed, at));
        }
        self.at
    }

    /// Time of sending by this server's clock: the arrival, minus the delay compared with the
    /// fastest call.
    fn sent(&mut self, call: Call) -> Option<u64> {
        if call.sent == 0 {
            return Some(call.came);
        }
        if self.leader != call.leader {
            *self = Self {
                ahead: self.ahead,
                at: self.at,
                leader: call.leader,
                since: call.came,
                ..Self::default()
            };
        }

        let difference = i128::from(call.came) - i128::from(call.sent);
        // A much faster call shows that all before it were late or backdated: they measured
        // nothing.
        if self.calls <= CALIBRATION_CALLS
            && self.fastest[0]
                .is_some_and(|fastest| fastest - difference >= i128::from(MIN_CALL_SPACING_MS))
        {
            self.calls = 0;
        }

        let apart = call
            .came
            .saturating_sub(self.counted.0)
            .min(call.sent.saturating_sub(self.counted.1));
        if self.calls == 0 || apart >= MIN_CALL_SPACING_MS {
            (self.calls, self.counted) = (self.calls.saturating_add(1), (call.came, call.sent));
            if call.came.saturating_sub(self.since) >= LATENCY_WINDOW_MS {
                (self.fastest, self.since) = ([None, self.fastest[0]], call.came);
            }
        }

        let own = self.fastest[0].map_or(difference, |fastest| fastest.min(difference));
        self.fastest[0] = Some(own);
        let fastest = self.fastest[1].map_or(own, |before| before.min(own));
        let delay = u64::try_from(difference - fastest).unwrap_or(u64::MAX);
        (self.calls > CALIBRATION_CALLS).then(|| call.came.saturating_sub(delay))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AHEAD: u64 = 5000;

    /// A call that took `delay` and arrived at `came`; the leader's clock is ahead.
    fn call(came: u64, delay: u64, committed: u64) -> Call {
        Call {
            leader: (1, 7),
            sent: came - delay + AHEAD,
            came,
            committed: Some(committed),
        }
    }

    /// A follower that has heard its leader often enough.
    fn known() -> Staleness {
        let mut fresh = Staleness::default();
        for came in [1, 26, 51] {
            assert_eq!(
                fresh.record_call(call(came, 1, 0), 0),
                None,
                "of how fast the way is nobody knows yet"
            );
        }
        fresh
    }

    #[test]
    fn who_is_up_to_date_is_as_fresh_as_the_call() {
        let mut fresh = known();
        assert_eq!(fresh.record_call(call(100, 1, 7), 7), Some(100));
        assert_eq!(fresh.record_call(call(200, 1, 7), 9), Some(200));
        // The leader does not state when it sent the call.
        assert_eq!(
            fresh.record_call(
                Call {
                    sent: 0,
                    ..call(300, 1, 7)
                },
                9
            ),
            Some(300)
        );
    }

    /// Under load the store always lags a little: it reaches the commit index of one call by one of
    /// the next.
    #[test]
    fn who_is_a_little_behind_is_as_fresh_as_a_call_before() {
        let mut fresh = known();
        assert_eq!(fresh.record_call(call(100, 1, 10), 9), None);
        assert_eq!(fresh.record_call(call(200, 1, 20), 15), Some(100));
        assert_eq!(fresh.record_call(call(300, 1, 30), 25), Some(200));
    }

    /// Away until 1000, then hears the leader every 100 ms while it fetches the missing entries.
    #[test]
    fn who_catches_up_is_as_old_as_what_it_has() {
        let mut fresh = known();
        assert_eq!(fresh.record_call(call(100, 1, 5), 5), Some(100));
        for (at, applied) in [(1000, 5), (1100, 40), (1200, 80)] {
            assert_eq!(
                fresh.record_call(call(at, 1, 100 + at), applied),
                Some(100),
                "{at}"
            );
        }
        assert_eq!(
            fresh.record_call(call(1300, 1, 1400), 1399),
            Some(1000),
            "all that was committed when it came back"
        );
        assert_eq!(fresh.record_call(call(1400, 1, 1400), 1400), Some(1400));
    }

    /// Messages in flight when the link broke arrive after its repair, and say nothing about the
    /// present.
    #[test]
    fn a_call_that_was_long_under_way_is_as_old_as_it_is() {
        let mut fresh = known();
        assert_eq!(fresh.record_call(call(100, 1, 5), 5), Some(100));
        assert_eq!(fresh.record_call(call(3000, 2801, 5), 5), Some(200));
        assert_eq!(fresh.record_call(call(3100, 1, 5), 5), Some(3100));
        // Another leader has another clock.
        let other = |came| Call {
            leader: (2, 8),
            sent: came + 99_000,
            ..call(came, 1, 5)
        };
        for came in [3200, 3300, 3400] {
            assert_eq!(fresh.record_call(other(came), 5), Some(3100));
        }
        assert_eq!(fresh.record_call(other(3500), 5), Some(3500));
    }

    /// A resumed server receives all at once what a new leader sent meanwhile.
    #[test]
    fn calls_that_waited_together_do_not_say_how_fast_the_way_is() {
        let mut fresh = Staleness::default();
        for sent in 0..10 {
            assert_eq!(
                fresh.record_call(call(2000 + sent, 2000 - 100 * sent, 5), 5),
                None
            );
        }
        for came in [2100, 2200, 2300] {
            assert_eq!(fresh.record_call(call(came, 1, 5), 5), None);
        }
        assert_eq!(fresh.record_call(call(2400, 1, 5), 5), Some(2400));
    }

    /// A leader that gets late answers dates each call at a later quorum, all of them long ago.
    #[test]
    fn backdated_calls_do_not_say_how_fast_the_way_is() {
        let mut fresh = Staleness::default();
        for (came, delay) in [(2000, 1600), (2030, 1000), (2800, 660), (3100, 900)] {
            assert_eq!(fresh.record_call(call(came, delay, 5), 5), None, "{came}");
        }
    }

    /// It lost its quorum at 100, and the others may have another leader since. The follower
    /// started before or after that.
    #[test]
    fn a_leader_without_a_quorum_makes_nobody_fresh() {
        let mut early = known();
        let mut late = Staleness::default();
        assert_eq!(early.record_call(call(100, 1, 5), 5), Some(100));
        let end = 10 * LATENCY_WINDOW_MS;
        for came in (1000..end).step_by(100) {
            let call = call(came, came - 99, 5);
            assert_eq!(
                (early.record_call(call, 5), late.record_call(call, 5)),
                (Some(100), None),
                "{came}"
            );
        }
        // It has a quorum again.
        for came in [end, end + 100, end + 200] {
            let call = call(came, 1, 5);
            assert_eq!(
                (early.record_call(call, 5), late.record_call(call, 5)),
                (Some(came), None)
            );
        }
        assert_eq!(late.record_call(call(end + 300, 1, 5), 5), Some(end + 300));
    }

    #[test]
    fn a_leader_that_was_just_elected_says_nothing() {
        let mut fresh = known();
        assert_eq!(
            fresh.record_call(
                Call {
                    committed: None,
                    ..call(100, 1, 0)
                },
                5
            ),
            None
        );
        assert_eq!(fresh.record_call(call(200, 1, 5), 5), Some(200));
    }

    /// One second of drift a minute, for an hour.
    #[test]
    fn clocks_that_drift_apart_make_nobody_old() {
        let mut fresh = known();
        let mut worst = 0;
        for came in (100..3_600_000_u64).step_by(100) {
            let sent = AHEAD + came - came / 60;
            let at = fresh
                .record_call(
                    Call {
                        leader: (1, 7),
                        sent,
                        came,
                        committed: Some(5),
                    },
                    5,
                )
                .unwrap();
            worst = worst.max(came - at);
        }
        assert!(worst <= 1100, "{worst}");
    }
}
