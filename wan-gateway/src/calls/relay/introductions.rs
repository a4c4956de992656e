//! Selects datacenters known by hearsay only, to open a relayed link to them for proof.
//!
//! Gateways of the previous release do not sign records, and report the datacenters that they know,
//! so a peer may invent some. A datacenter counts only once a gateway of its own has confirmed it:
//! if it cannot be dialled, over a relayed link. A few are tried at a time, in turn, so that
//! invented ones do not delay real ones for long.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::{Duration, Instant};

/// Datacenters tried at a time.
const MAX_CONCURRENT_INTRODUCTIONS: usize = 16;
/// Time for each; longer than a relayed link takes to open or fail.
const INTRODUCTION_TIMEOUT: Duration = Duration::from_secs(8);

/// The state machine.
#[derive(Debug, Default)]
pub(crate) struct Introductions {
    /// Datacenters being tried, and until when.
    due: BTreeMap<String, Instant>,
    /// The last one whose turn began.
    last: String,
}

impl Introductions {
    /// Updates the datacenters that are known by hearsay only, and that a relay can reach.
    pub(crate) fn update(&mut self, now: Instant, strangers: &BTreeSet<String>) {
        self.due
            .retain(|datacenter, until| now < *until && strangers.contains(datacenter));
        let later =
            strangers.range::<str, _>((Bound::Excluded(self.last.as_str()), Bound::Unbounded));
        let next = later
            .chain(strangers)
            .filter(|datacenter| !self.due.contains_key(*datacenter));
        let next: Vec<&String> = next
            .take(MAX_CONCURRENT_INTRODUCTIONS.saturating_sub(self.due.len()))
            .collect();
        if let Some(last) = next.last() {
            self.last = (*last).clone();
        }
        self.due.extend(
            next.into_iter()
                .map(|datacenter| (datacenter.clone(), now + INTRODUCTION_TIMEOUT)),
        );
    }

    /// Datacenters being tried.
    pub(crate) fn due(&self) -> impl Iterator<Item = &str> {
        self.due.keys().map(String::as_str)
    }

    /// Whether this datacenter is being tried.
    pub(crate) fn is_due(&self, datacenter: &str) -> bool {
        self.due.contains_key(datacenter)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[allow(clippy::disallowed_methods, reason = "an instant to count from")]
    fn made_up_datacenters_leave_a_turn_to_each_real_one() {
        let now = Instant::now();
        let mut introductions = Introductions::default();
        let mut strangers: BTreeSet<String> = (0..200).map(|n| format!("made-up-{n:03}")).collect();
        let real: Vec<String> = ["a", "made-up-100-b", "z"].map(str::to_owned).into();
        strangers.extend(real.iter().cloned());
        let mut spoke = BTreeSet::new();
        // Each real one confirms itself as soon as it is tried.
        for second in 0..13 * INTRODUCTION_TIMEOUT.as_secs() {
            introductions.update(now + Duration::from_secs(second), &strangers);
            assert!(introductions.due().count() <= MAX_CONCURRENT_INTRODUCTIONS);
            spoke.extend(real.iter().filter(|dc| introductions.is_due(dc)).cloned());
            strangers.retain(|dc| !spoke.contains(dc));
        }
        assert_eq!(spoke.len(), real.len(), "{spoke:?}");
        introductions.update(now, &BTreeSet::new());
        assert_eq!(introductions.due().count(), 0);
    }
}
