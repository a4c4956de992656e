//! Decides when and how to synchronise the directory with a peer: on a new link, and when the
//! digests in its probes differ from ours (anti-entropy).
//!
//! A gateway sends an inventory, which the peer answers with the missing records, and with its
//! own inventory if it lacks some itself. Digests also differ while updates wait in the queue of a
//! thin line, which whole directories would keep full. Only a new gateway of a small federation gets
//! the whole directory at once.

use std::time::{Duration, Instant};

use crate::link::FederationSize;

/// Shortest interval between two whole directories over the same link.
const MIN_RESEND_INTERVAL: Duration = Duration::from_secs(1);
/// Most doublings of that interval. It doubles while resending does not help, as when one end keeps
/// records that the other refuses.
const MAX_DOUBLINGS: u32 = 6;
/// Time on top of a round trip before the peer's probes can reflect an update.
const PROPAGATION_MARGIN: Duration = Duration::from_millis(100);
/// In a large federation some update is in flight most of the time, so digests often differ without
/// a loss. The shortest interval grows by this for each datacenter, up to the maximum.
const RESEND_INTERVAL_PER_DATACENTER: Duration = Duration::from_millis(100);
const MAX_SCALED_INTERVAL: Duration = Duration::from_secs(30);
/// The shortest interval in round trips, which grow on a full line.
const RESEND_ROUND_TRIPS: u32 = 6;
/// Time after our inventory in which that of the peer is taken to have crossed it.
const INVENTORY_CROSSING_TIME: Duration = Duration::from_secs(5);

/// What to send to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Resync {
    /// The whole directory.
    Directory,
    /// Our inventory.
    Inventory,
}

impl Resync {
    /// What to send on a link that has just been established. `is_known`: whether the directory
    /// has a record of the peer's process already.
    pub(super) fn at_greeting(size: FederationSize, is_known: bool) -> Self {
        if size.gossips_eagerly() && !is_known {
            Self::Directory
        } else {
            Self::Inventory
        }
    }
}

/// What a probe shows of the peer.
#[derive(Debug, Clone, Copy)]
pub(super) struct PeerProbe {
    /// Whether its digest equals ours.
    pub(super) is_same: bool,
    /// Round trip of the link.
    pub(super) rtt: Duration,
}

/// State of synchronisation over one link.
#[derive(Debug, Default)]
pub(super) struct PeerSync {
    /// When the whole directory or an inventory was last sent.
    sent_at: Option<Instant>,
    inventory_sent_at: Option<Instant>,
    /// When an inventory of the peer was last answered.
    answered_at: Option<Instant>,
    /// Digests in a row that differed from ours; one may differ while an update is in flight.
    mismatches: u32,
    /// Directories sent in a row without the digests becoming equal.
    futile_resends: u32,
}

impl PeerSync {
    /// Notes that our inventory is being sent.
    pub(super) fn record_inventory(&mut self, now: Instant) {
        self.inventory_sent_at = Some(now);
        self.record_sync(now);
    }

    /// Notes that the whole directory or our inventory is being sent.
    pub(super) fn record_sync(&mut self, now: Instant) {
        self.sent_at = Some(now);
        self.mismatches = 0;
        self.futile_resends += 1;
    }

    /// Whether to answer an inventory of the peer. An answer may hold the whole directory, so
    /// there is at most one in a second.
    pub(super) fn take_answer(&mut self, now: Instant) -> bool {
        let is_allowed = self
            .answered_at
            .is_none_or(|at| now >= at + MIN_RESEND_INTERVAL);
        if is_allowed {
            self.answered_at = Some(now);
        }
        is_allowed
    }

    /// Whether we sent our inventory so recently that it need not follow that of the peer.
    pub(super) fn has_just_sent_inventory(&self, now: Instant) -> bool {
        self.inventory_sent_at
            .is_some_and(|at| now < at + INVENTORY_CROSSING_TIME)
    }

    /// Whether to send our inventory after a probe of the peer. `changed`: when our directory last
    /// changed.
    pub(super) fn is_due(
        &mut self,
        now: Instant,
        probe: PeerProbe,
        changed: Instant,
        size: FederationSize,
    ) -> bool {
        let differs = self.compare(now, probe.is_same, changed, probe.rtt);
        let interval = size
            .times(RESEND_INTERVAL_PER_DATACENTER, MAX_SCALED_INTERVAL)
            .max(probe.rtt * RESEND_ROUND_TRIPS);
        differs && self.sent_at.is_none_or(|at| now >= at + interval)
    }

    /// Compares digests; returns whether an update seems to be lost.
    fn compare(&mut self, now: Instant, same: bool, changed: Instant, rtt: Duration) -> bool {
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
    fn a_full_line_of_a_small_federation_gets_few_inventories_and_no_directory() {
        let (start, size) = (Instant::now(), FederationSize(4));
        assert_eq!(Resync::at_greeting(size, true), Resync::Inventory);
        let probe = PeerProbe {
            is_same: false,
            rtt: Duration::from_secs(1),
        };
        let mut sync = PeerSync::default();
        let mut sent = 0;
        for second in 0..20 {
            let now = start + Duration::from_secs(second);
            if sync.is_due(now, probe, now, size) {
                sync.record_inventory(now);
                sent += 1;
            }
        }
        assert_eq!(sent, 4);
    }

    #[test]
    #[allow(clippy::disallowed_methods, reason = "an instant to count from")]
    fn a_large_federation_gets_inventories_seldom() {
        let start = Instant::now();
        let mut sync = PeerSync::default();
        sync.record_inventory(start);
        let probe = PeerProbe {
            is_same: false,
            rtt: Duration::ZERO,
        };
        let mut sent = Vec::new();
        // The directory changes all the time.
        for ms in (300..12_000).step_by(300) {
            let now = start + Duration::from_millis(ms);
            if sync.is_due(now, probe, now, FederationSize(50)) {
                sync.record_inventory(now);
                sent.push(ms);
            }
        }
        assert_eq!(sent, [5100, 10_200]);
    }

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
        sync.record_sync(at(150));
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
                sync.record_sync(at(ms));
                sent += 1;
            }
        }
        assert!((8..=18).contains(&sent), "{sent} in ten minutes");
        sync.record_sync(at(601_300));
        assert!(
            !sync.compare(at(604_000), false, at(0), rtt)
                && sync.compare(at(604_000), false, at(603_000), rtt)
        );
    }
}
