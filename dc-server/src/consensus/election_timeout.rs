//! Adapts the election timeout to a busy machine. Pure.
//!
//! On a busy machine timers and messages are late: a heartbeat is sent, read and answered by tasks
//! that all wait for a processor. A server that runs late itself would declare its leader dead too
//! early, and so would the next one: no leader would last.
//!
//! A process that paused once runs in time again: it only needs a moment to read what its leader
//! sent meanwhile. A leader that dies after that is replaced as fast as ever.

use std::time::Duration;

/// Interval between two measurements of this process's lateness.
pub(super) const LATENESS_PROBE_INTERVAL: Duration = Duration::from_millis(100);
/// Lateness that is normal on every machine.
const NORMAL_LATENESS: Duration = Duration::from_millis(50);
/// Tasks through which a heartbeat passes; each may be as late as this one.
const HEARTBEAT_TASKS: u32 = 10;
/// Upper bound on the extension. Calls that need a leader are held for 7 s (`rpc_hold_timeout`),
/// which must also cover the election.
const MAX_EXTENSION: Duration = Duration::from_secs(5);
/// How long repeated lateness is remembered, at least.
const REPEATED_LATENESS_WINDOW: Duration = Duration::from_secs(15);
/// How long a single late wake-up counts.
const SINGLE_LATENESS_WINDOW: Duration = Duration::from_secs(1);

/// Recent lateness of this process.
#[derive(Debug, Default)]
pub(super) struct ElectionTimeout {
    /// The two worst values of this period and of the one before, the worst first.
    now: [Duration; 2],
    before: [Duration; 2],
    /// Start of this period, since the start of the process.
    turned: Duration,
    /// The worst recent value, and until when it counts by itself.
    last: Duration,
    until: Duration,
}

impl ElectionTimeout {
    /// Records that a task that slept for [`LATENESS_PROBE_INTERVAL`] woke `late`. `now`: since the
    /// start.
    pub(super) fn record(&mut self, now: Duration, late: Duration) {
        if now.saturating_sub(self.turned) > REPEATED_LATENESS_WINDOW {
            (self.before, self.now, self.turned) = (self.now, Default::default(), now);
        }
        self.now = two_largest([self.now, [late, Duration::ZERO]]);
        if now > self.until {
            self.last = Duration::ZERO;
        }
        if late > NORMAL_LATENESS && late >= self.last {
            (self.last, self.until) = (late, now + SINGLE_LATENESS_WINDOW);
        }
    }

    /// Extension of the election timeout beyond the lease.
    pub(super) fn extension(&self) -> Duration {
        let [_, repeated] = two_largest([self.now, self.before]);
        (self.last.max(repeated).saturating_sub(NORMAL_LATENESS) * HEARTBEAT_TASKS)
            .min(MAX_EXTENSION)
    }
}

/// The two largest of four values, the largest first.
fn two_largest([[a, b], [c, d]]: [[Duration; 2]; 2]) -> [Duration; 2] {
    [a.max(c), a.min(c).max(b.max(d))]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn who_runs_in_time_waits_no_longer_than_it_has_to() {
        let mut timeout = ElectionTimeout::default();
        for look in 0..1000 {
            timeout.record(LATENESS_PROBE_INTERVAL * look, ms(u64::from(look % 50)));
            assert_eq!(timeout.extension(), Duration::ZERO);
        }
    }

    #[test]
    fn who_runs_late_waits_longer_and_no_longer_than_a_bound() {
        let mut timeout = ElectionTimeout::default();
        timeout.record(ms(100), ms(150));
        assert_eq!(timeout.extension(), ms(1000));
        timeout.record(ms(200), ms(0));
        assert_eq!(
            timeout.extension(),
            ms(1000),
            "what the leader sent meanwhile is still to be read"
        );
        timeout.record(ms(300), ms(60_000));
        assert_eq!(timeout.extension(), MAX_EXTENSION);
    }

    #[test]
    fn one_pause_is_forgotten_at_once_and_repeated_ones_are_not() {
        let mut timeout = ElectionTimeout::default();
        // Measurements without lateness, from `at` on.
        let in_time = |timeout: &mut ElectionTimeout, at: Duration, looks: u32| {
            (1..=looks).for_each(|look| timeout.record(at + LATENESS_PROBE_INTERVAL * look, ms(1)));
        };
        timeout.record(ms(1_000), ms(600));
        assert_eq!(timeout.extension(), MAX_EXTENSION);
        in_time(&mut timeout, ms(1_000), 11);
        assert_eq!(timeout.extension(), Duration::ZERO);
        timeout.record(ms(5_000), ms(150));
        in_time(&mut timeout, ms(5_000), 100);
        assert_eq!(
            timeout.extension(),
            ms(1_000),
            "there were two, and the lesser one is to be expected again"
        );
        in_time(&mut timeout, ms(15_000), 320);
        assert_eq!(timeout.extension(), Duration::ZERO);
    }
}
