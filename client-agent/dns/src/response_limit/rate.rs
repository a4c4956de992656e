//! Rate limit for each client network, in one lock-free table of fixed size for all workers.
//!
//! Each slot holds the time until which its allowance is used up: the "theoretical arrival time" of
//! the generic cell rate algorithm (ITU-T I.371), updated by compare-and-swap. Each network has two
//! slots, selected by a keyed hash, and exceeds its rate only if both are used up. Networks that
//! share both slots share an allowance. A network at its limit retries over TCP, so an unlucky one
//! loses a round trip and no response.

use std::hash::Hasher;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use siphasher::sip::SipHasher13;

/// Number of slots in each of the two rows, a power of two: 128 KiB in total.
const SLOTS_PER_ROW: usize = 8192;
/// Burst: the allowance of this time may be used at once.
const BURST_WINDOW: Duration = Duration::from_secs(1);

/// The table of slots.
pub struct Rates {
    rows: [Box<[AtomicU64]>; 2],
    key: (u64, u64),
}

impl std::fmt::Debug for Rates {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Rates").finish_non_exhaustive()
    }
}

impl Rates {
    /// Creates an empty table. `key`: random, so that attackers cannot target another network's
    /// slots.
    pub fn new(key: (u64, u64)) -> Self {
        let row = || {
            std::iter::repeat_with(AtomicU64::default)
                .take(SLOTS_PER_ROW)
                .collect()
        };
        Self {
            rows: [row(), row()],
            key,
        }
    }

    /// Uses one response of a network's allowance; `false`: it is used up. `now`: time since any
    /// fixed origin; `rate`: responses per second, 0 for unlimited.
    pub fn take(&self, client: IpAddr, now: Duration, rate: u32) -> bool {
        let Some(step) = 1_000_000_000_u64.checked_div(u64::from(rate)) else {
            return true;
        };
        let mut hasher = SipHasher13::new_with_keys(self.key.0, self.key.1);
        hasher.write_u64(network(client));
        let hash = hasher.finish();
        let now = u64::try_from(now.as_nanos()).unwrap_or(u64::MAX);
        let mut left = false;
        for (row, hash) in self.rows.iter().zip([hash, hash >> 32]) {
            let slot = usize::try_from(hash % SLOTS_PER_ROW as u64)
                .ok()
                .and_then(|at| row.get(at));
            // Both are updated, since either may be shared.
            left |= slot.is_some_and(|slot| spend(slot, now, step.max(1)));
        }
        left
    }
}

/// Updates one slot; `false`: its allowance is used up.
fn spend(slot: &AtomicU64, now: u64, step: u64) -> bool {
    let burst_end = now.saturating_add(u64::try_from(BURST_WINDOW.as_nanos()).unwrap_or(u64::MAX));
    let next =
        |until: u64| Some(until.max(now).saturating_add(step)).filter(|next| *next <= burst_end);
    // No other memory depends on it.
    slot.try_update(Ordering::Relaxed, Ordering::Relaxed, next)
        .is_ok()
}

/// The network of an address: its /24, or /56 for IPv6. A client that controls one address there
/// may control all.
fn network(ip: IpAddr) -> u64 {
    match ip.to_canonical() {
        IpAddr::V4(v4) => 1 << 56 | u64::from(u32::from(v4) >> 8),
        IpAddr::V6(v6) => u64::try_from(u128::from(v6) >> 72).unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn a_network_has_its_rate_and_a_second_of_it_at_once() {
        let rates = Rates::new((1, 2));
        let at = Duration::from_millis;
        // All addresses of a network share its rate.
        let passed = |now: Duration| {
            (0..=255)
                .filter(|n| rates.take(IpAddr::from([192, 0, 2, *n]), now, 100))
                .count()
        };
        assert_eq!(passed(at(0)), 100);
        assert_eq!(passed(at(0)), 0);
        assert_eq!(passed(at(500)), 50);
        assert_eq!(
            passed(at(100_000)),
            100,
            "no more than that, however long the rest was"
        );
        assert!(rates.take(ip("192.0.3.1"), at(0), 100), "its neighbour");
        assert!(
            (0..10_000).all(|_| rates.take(ip("192.0.2.1"), at(100_000), 0)),
            "no bound"
        );
        assert!(
            rates.take(ip("198.51.100.1"), at(0), u32::MAX),
            "more than one a nanosecond"
        );
    }

    #[test]
    fn networks() {
        for (a, b, same) in [
            ("192.0.2.1", "192.0.2.255", true),
            ("192.0.2.1", "192.0.3.1", false),
            ("::ffff:192.0.2.7", "192.0.2.1", true),
            ("2001:db8:0:0::1", "2001:db8:0:ff::2", true),
            ("2001:db8:0:0::1", "2001:db8:0:100::1", false),
            ("::1", "0.0.0.1", false),
        ] {
            assert_eq!(network(ip(a)) == network(ip(b)), same, "{a} {b}");
        }
    }

    /// A flood from 100 networks leaves other networks their allowance.
    #[test]
    fn a_flood_hits_those_it_comes_from() {
        let rates = Rates::new((7, 7));
        for n in 0..=99 {
            while rates.take(IpAddr::from([10, 0, n, 1]), Duration::ZERO, 20) {}
        }
        let hit = (0..=255_u8)
            .flat_map(|a| (0..=15_u8).map(move |b| IpAddr::from([172, b, a, 1])))
            .filter(|ip| !rates.take(*ip, Duration::ZERO, 1_000_000))
            .count();
        assert!(hit <= 4, "{hit} of 4096");
    }
}
