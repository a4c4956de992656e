//! Damps gossip of round trips: significant changes are announced at once, jitter is not.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Updates in a row that contain only round trips.
const UPDATE_BURST: u32 = 6;
/// Time until another one is allowed.
const REFILL_INTERVAL: Duration = Duration::from_secs(5);
/// Smallest change that is announced.
const MIN_RTT_CHANGE: Duration = Duration::from_millis(4);

/// The announced round trips, and a limit on updates.
#[derive(Debug, Default)]
pub(super) struct RttDamping {
    rtts: BTreeMap<String, Duration>,
    spent: u32,
    refilled: Option<Instant>,
}

/// Whether a round trip differs enough from the announced one to be announced.
pub fn is_significant_change(announced: Duration, now: Duration) -> bool {
    now.abs_diff(announced) > MIN_RTT_CHANGE.max(announced / 5)
}

impl RttDamping {
    /// Records measured round trips; returns whether to announce them.
    pub(super) fn set_round_trips(
        &mut self,
        now: Instant,
        rtts: &BTreeMap<String, Duration>,
    ) -> bool {
        let refilled = *self.refilled.get_or_insert(now);
        let more = u32::try_from(
            now.saturating_duration_since(refilled).as_millis() / REFILL_INTERVAL.as_millis(),
        )
        .unwrap_or(UPDATE_BURST);
        if more > 0 {
            self.spent = self.spent.saturating_sub(more);
            self.refilled = Some(now);
        }
        let fresh = rtts.keys().any(|dc| !self.rtts.contains_key(dc));
        let changed = rtts.iter().any(|(dc, rtt)| {
            self.rtts
                .get(dc)
                .is_some_and(|announced| is_significant_change(*announced, *rtt))
        });
        self.rtts.retain(|dc, _| rtts.contains_key(dc));
        if !fresh && (!changed || self.spent >= UPDATE_BURST) {
            return false;
        }
        if !fresh {
            self.spent += 1;
        }
        self.rtts.clone_from(rtts);
        true
    }

    /// Round trips in the order of `neighbours`, in microseconds; 0: unknown.
    pub(super) fn aligned(&self, neighbours: &[String]) -> Vec<u32> {
        let us = |dc: &String| {
            self.rtts.get(dc).map_or(0, |rtt| {
                u32::try_from(rtt.as_micros().max(1)).unwrap_or(u32::MAX)
            })
        };
        neighbours.iter().map(us).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rtts(ms: u64) -> BTreeMap<String, Duration> {
        BTreeMap::from([("b".to_owned(), Duration::from_millis(ms))])
    }

    #[test]
    #[allow(clippy::disallowed_methods, reason = "an instant to count from")]
    fn changes_are_told_jitter_is_not_and_flapping_only_for_a_while() {
        let mut now = Instant::now();
        let mut announced = RttDamping::default();
        assert!(
            announced.set_round_trips(now, &rtts(100)),
            "the first is always told"
        );
        assert!(!announced.set_round_trips(now, &rtts(115)));
        assert!(announced.set_round_trips(now, &rtts(130)));
        assert_eq!(announced.aligned(&["a".into(), "b".into()]), [0, 130_000]);
        let mut changed = 0;
        for i in 0..240 {
            now += Duration::from_millis(250);
            changed +=
                u32::from(announced.set_round_trips(now, &rtts(if i % 2 == 0 { 10 } else { 300 })));
        }
        assert!((12..=20).contains(&changed), "{changed} in a minute");
    }
}
