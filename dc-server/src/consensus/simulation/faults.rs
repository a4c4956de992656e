//! Generates the faults of a simulated cluster.

use std::fmt;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::lan::RETRANSMIT_TIMEOUT;
use super::{FOUNDERS, SLOTS};

/// The target of a fault.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Target {
    Leader,
    Server(usize),
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum What {
    /// Receives nothing from the others.
    Deaf,
    /// Its messages do not arrive.
    Mute,
    CutOff,
    /// Its messages do not arrive at one of the others.
    Unheard(usize),
    /// Clients only read from it, so that its log stays as it is.
    Unwritten,
    Paused,
    /// As `Paused`, and its clock stops.
    Suspended,
    Killed,
    /// At the end, it restarts with a copy of its disk from the beginning.
    RolledBack,
    SlowDisk,
    HandsOver,
    /// Dies and is replaced by a server with the same name and address and an empty disk.
    Replaced,
    /// Leaves gracefully, and returns.
    Leaves,
    /// A new server joins, and stays.
    Joins,
}

/// A fault and its duration.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Fault {
    pub(super) at: Duration,
    pub(super) lasts: Duration,
    pub(super) target: Target,
    pub(super) what: What,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:>6} ms: {:?} {:?} for {} ms",
            self.at.as_millis(),
            self.target,
            self.what,
            self.lasts.as_millis()
        )
    }
}

/// The faults of a seed, in order.
pub(super) fn plan(seed: u64, time: Duration) -> Vec<Fault> {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut faults = Vec::new();
    let mut at = Duration::from_millis(rng.random_range(0..1_000));
    while at < time {
        if rng.random_bool(0.15) {
            // One direction fails shortly before the other. Responses in flight arrive when it
            // heals.
            let lasts: u64 = rng.random_range(1_000..2_000);
            let apart: u64 = if rng.random_bool(0.5) {
                0
            } else {
                rng.random_range(0..1_000)
            };
            let fault = |at, lasts, what| Fault {
                at,
                lasts: Duration::from_millis(lasts),
                target: Target::Leader,
                what,
            };
            faults.push(fault(at, lasts, What::Deaf));
            at += Duration::from_millis(rng.random_range(1..10));
            faults.push(fault(at, lasts + apart, What::Mute));
        } else if rng.random_bool(0.1) {
            // The last entries of a leader reach its followers, and their responses reach it only
            // after it was replaced. It hears again just before their third retransmission, so that
            // they may overtake the messages of its successor.
            let lasts = 7 * RETRANSMIT_TIMEOUT;
            for (what, lasts) in [
                (What::Deaf, lasts),
                (What::Unwritten, 2 * lasts),
                (What::Mute, 2 * lasts),
            ] {
                faults.push(Fault {
                    at,
                    lasts,
                    target: Target::Leader,
                    what,
                });
                at += Duration::from_millis(rng.random_range(3..10));
            }
            at += lasts;
        } else {
            // Some last so long that connections are closed and a server counts as dead.
            let longest = if rng.random_bool(0.1) { 15_000 } else { 3_000 };
            let lasts = Duration::from_millis(rng.random_range(20..longest));
            let server = rng.random_range(0..SLOTS);
            let target = if rng.random_bool(0.6) {
                Target::Leader
            } else {
                Target::Server(server)
            };
            let (target, what) = match rng.random_range(0..15) {
                0 | 1 => (target, What::Deaf),
                2 | 3 => (target, What::Mute),
                4 => (target, What::CutOff),
                5 => (target, What::Unheard(rng.random_range(1..FOUNDERS))),
                6 => (target, What::Paused),
                7 => (target, What::Suspended),
                8 => (target, What::Killed),
                9 => (target, What::RolledBack),
                10 => (target, What::SlowDisk),
                11 => (target, What::HandsOver),
                12 => (target, What::Replaced),
                13 => (target, What::Leaves),
                _ => (
                    Target::Server(rng.random_range(FOUNDERS..SLOTS)),
                    What::Joins,
                ),
            };
            faults.push(Fault {
                at,
                lasts,
                target,
                what,
            });
        }
        at += Duration::from_millis(rng.random_range(10..2_500));
    }
    faults
}
