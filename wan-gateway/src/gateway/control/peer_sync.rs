//! Decides when to resend the whole directory to a peer, by the digests in its probes
//! (anti-entropy).

use std::time::{Duration, Instant};

/// Shortest interval between two whole directories over the same link.
const MIN_RESEND_INTERVAL: Duration = Duration::from_secs(1);
/// Most doublings of that interval. It doubles while resending does not help, as when one end keeps
/// records that the other refuses.
const MAX_DOUBLINGS: u32 = 6;
/// Time on top of a round trip before the peer's probes can reflect an update.
const PROPAGATION_MARGIN: Duration = Duration::from_millis(100);

/// State of synchronisation over one link.
#[derive(Debug, Default)]
pub struct PeerSync {
    /// When the whole directory was last sent.
    sent_at: Option<Instant>,
    /// Digests in a row that differed from ours; one may differ while an update is in flight.
    mismatches: u32,
    /// Directories sent in a row without the digests becoming equal.
    futile_resends: u32,
}

impl PeerSync {
    /// Notes that the whole directory is being sent.
    pub fn record_full_sync(&mut self, now: Instant) {
        self.sent_at = Some(now);
        self.mismatches = 0;
        self.futile_resends += 1;
    }

    /// Compares digests; returns whether to send the whole directory. `changed`: when our directory
    /// last changed.
    pub fn compare(&mut self, now: Instant, same: bool, changed: Instant, rtt: Duration) -> bool {
        if same {
            self.mismatches = 0;
            self.futile_resends = 0;
            return false;
        }
        self.mismatches = self.mismatches.saturating_add(1);
        let is_settled = now.saturating_duration_since(changed) > rtt + PROPAGATION_MARGIN;
        let delay = |sent| {
            let doublings = if changed > sent {
                0
            } else {
                self.futile_resends.saturating_sub(1).min(MAX_DOUBLINGS)
            };
            MIN_RESEND_INTERVAL * 2_u32.pow(doublings)
        };
        (self.mismatches >= 2 || is_settled)
            && self.sent_at.is_none_or(|sent| now >= sent + delay(sent))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[allow(clippy::disallowed_methods, reason = "an instant to count from")]
    fn a_directory_is_sent_again_once_updates_had_time_to_arrive() {
        let start = Instant::now();
        let at = |ms: u64| start + Duration::from_millis(ms);
        let rtt = Duration::from_millis(80);
        let mut sync = PeerSync::default();
        assert!(
            !sync.compare(at(100), false, at(0), rtt),
            "an update may be in flight"
        );
        assert!(sync.compare(at(150), false, at(0), rtt), "twice");
        sync.record_full_sync(at(150));
        assert!(
            !sync.compare(at(900), false, at(0), rtt),
            "not again so soon"
        );
        assert!(!sync.compare(at(1200), true, at(0), rtt));
        assert!(
            sync.compare(at(1300), false, at(0), rtt),
            "the last update had time to arrive"
        );
        // While resending does not help, the interval grows, until there is an update.
        let mut sent = 0;
        for ms in (1300..601_300).step_by(300) {
            if sync.compare(at(ms), false, at(0), rtt) {
                sync.record_full_sync(at(ms));
                sent += 1;
            }
        }
        assert!((8..=18).contains(&sent), "{sent} in ten minutes");
        sync.record_full_sync(at(601_300));
        assert!(
            !sync.compare(at(604_000), false, at(0), rtt)
                && sync.compare(at(604_000), false, at(603_000), rtt)
        );
    }
}
