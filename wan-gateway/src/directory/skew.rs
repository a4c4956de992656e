//! Limits warnings about clock skew.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Largest difference without a warning, in milliseconds.
const MAX_SKEW_MS: u64 = 5_000;
/// A probe that was delayed looks like a clock that is behind, but delays vary. So a difference
/// must stay within this many milliseconds for this time.
const MAX_SKEW_JITTER_MS: u64 = 500;
const MIN_SKEW_DURATION: Duration = Duration::from_secs(10);
/// Interval between warnings about one datacenter.
const WARNING_INTERVAL: Duration = Duration::from_secs(3600);

/// Remembers which datacenters were warned about.
#[derive(Debug, Default)]
pub struct SkewWarnings {
    warned_at: BTreeMap<String, Instant>,
    /// Differences that were not warned of yet, and since when they are measured. By link, since
    /// each gateway has its own clock.
    seen: BTreeMap<u64, (Instant, i64)>,
}

impl SkewWarnings {
    /// Whether to warn about a datacenter's clock now. `skew_ms`: its clock minus ours.
    pub fn due(&mut self, now: Instant, datacenter: &str, link: u64, skew_ms: i64) -> bool {
        if skew_ms.unsigned_abs() <= MAX_SKEW_MS {
            self.seen.remove(&link);
            return false;
        }

        // Forget old entries, so that datacenters that come and go take up no memory.
        self.warned_at
            .retain(|_, warned_at| now.saturating_duration_since(*warned_at) < WARNING_INTERVAL);
        self.seen
            .retain(|_, (since, _)| now.saturating_duration_since(*since) < MIN_SKEW_DURATION * 6);
        if self.warned_at.contains_key(datacenter) {
            return false;
        }
        let (since, first_ms) = self.seen.entry(link).or_insert((now, skew_ms));
        if first_ms.abs_diff(skew_ms) > MAX_SKEW_JITTER_MS {
            *since = now;
            *first_ms = skew_ms;
        }
        if now.saturating_duration_since(*since) < MIN_SKEW_DURATION {
            return false;
        }
        self.seen.remove(&link);
        self.warned_at.insert(datacenter.to_owned(), now);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `probes`: second, datacenter, measured difference, and whether a warning is due.
    #[allow(clippy::disallowed_methods, reason = "an instant to count from")]
    fn expect(probes: &[(u64, &str, i64, bool)]) {
        let start = Instant::now();
        let mut warnings = SkewWarnings::default();
        for &(second, datacenter, skew_ms, expected) in probes {
            let now = start + Duration::from_secs(second);
            assert!(
                !warnings.due(now, datacenter, 0, 0),
                "another gateway there has the right time"
            );
            let link = if datacenter == "dc2" { 2 } else { 3 };
            assert_eq!(
                warnings.due(now, datacenter, link, skew_ms),
                expected,
                "{datacenter} at {second} s"
            );
        }
    }

    #[test]
    fn a_datacenter_is_warned_of_once_an_hour() {
        expect(&[
            (0, "dc2", -1_900_000, false),
            (0, "dc3", i64::MIN, false),
            (10, "dc2", -1_900_300, true),
            (20, "dc3", i64::MIN, true),
            (3600, "dc2", 1_900_000, false),
            (3610, "dc2", 1_900_000, false),
            (3620, "dc2", 1_900_000, true),
        ]);
    }

    #[test]
    fn late_probes_are_no_difference_of_clocks() {
        expect(&[
            (0, "dc2", -19_000, false),
            (10, "dc2", -7_000, false),
            (15, "dc2", -5_000, false),
            (20, "dc2", -7_000, false),
            (30, "dc2", -12_000, false),
        ]);
    }
}
