//! The life of a remote name at the calling agent, as a state machine without I/O.
//!
//! A name begins as `Pending`, with its first lookup or when it is read from the file of names.
//!
//! | from | event | to |
//! |---|---|---|
//! | `Pending`, `Published` | [`Life::decide`]: its ports were reconciled | `Published` |
//! | `Pending`, `Published` | [`Life::age`]: no use for [`RENEWAL_INTERVAL`] | `Dormant` |
//! | `Dormant` | [`Life::decide`] | `Dormant`, with the new decision |
//! | `Dormant` | [`Life::renew`]: a lookup; or [`Life::age`] sees a connection | `Published`, or `Pending` without a decision |
//! | `Dormant` | [`Life::age`]: no use for [`UNUSED_TIMEOUT`] or [`IDLE_TIMEOUT`] more | forgotten |
//!
//! Only selections (names with a tag, filter or subset) age, since clients can make them up.
//! [`super::eviction`] may also forget one in any phase to make room, unless a connection
//! or a blocking query uses it.
//! Nodes and the plain names of services are forgotten only once they no longer exist.
//!
//! # Invariants
//!
//! - A decision is replaced, but never taken back. So a name keeps its answer while its datacenter
//!   cannot be asked.
//! - A name that has had its virtual address stays *advertised*, and is saved for the next run,
//!   until it is forgotten. Programs may have stored that address.
//! - A name with an open connection does not expire.

use std::time::Duration;

use tokio::time::Instant;

use super::published::Decided;
use crate::carrier::metrics::Counts;

/// Time for which lookups of a selection are answered from memory, where they leave no trace. After
/// that it is no longer published, so that the next lookup has to renew it.
pub(super) const RENEWAL_INTERVAL: Duration = Duration::from_secs(3600);
/// Time after that until a selection expires, if no program has ever connected to it.
pub(super) const UNUSED_TIMEOUT: Duration = Duration::from_secs(3600);
/// The same for one that has had connections, since programs may have stored its address.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(7 * 24 * 3600);

enum Phase {
    /// Its exports or its instances are not known yet, so it has no ports.
    Pending,
    /// Lookups get this decision from memory.
    Published(Decided),
    /// Its ports stay open, but a lookup has to renew it.
    Dormant(Option<Decided>),
}

impl Phase {
    fn new(decided: Option<Decided>, is_dormant: bool) -> Self {
        match decided {
            decided if is_dormant => Self::Dormant(decided),
            Some(decided) => Self::Published(decided),
            None => Self::Pending,
        }
    }
}

/// The effect of time on a name.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Aged {
    Unchanged,
    /// It has become dormant or has woken, so the names have to be published again.
    Changed,
    /// It has to be forgotten.
    Expired,
}

/// The phase of a name, and the use that programs make of it.
pub(super) struct Life {
    phase: Phase,
    /// The last lookup or connection that was noticed.
    used_at: Instant,
    /// The number of connections that had started by then.
    connections: u64,
    /// Whether it is from the last run, in which it may have had connections.
    is_restored: bool,
    is_advertised: bool,
}

impl Life {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            phase: Phase::Pending,
            used_at: now,
            connections: 0,
            is_restored: false,
            is_advertised: false,
        }
    }

    /// Records that the last run has saved the name. A lookup may have added it already.
    pub(super) fn restore(&mut self) {
        self.is_restored = true;
        self.is_advertised = true;
    }

    /// Records the result of a reconciliation. Returns whether it differs from the last one.
    pub(super) fn decide(&mut self, decided: Decided) -> bool {
        self.is_advertised |= decided.addressing.virtual_address().is_some();
        let has_changed = self.decided() != Some(&decided);
        self.phase = Phase::new(Some(decided), self.is_dormant());
        has_changed
    }

    /// Records a lookup. Returns whether the name has to be published again.
    pub(super) fn renew(&mut self, now: Instant) -> bool {
        self.used_at = now;
        self.set_dormant(false)
    }

    /// Records the time and the connections since the last call.
    pub(super) fn age(&mut self, counts: &Counts, now: Instant) -> Aged {
        if counts.open > 0 || counts.total != self.connections {
            self.used_at = now;
            self.connections = counts.total;
        }
        let timeout = match self.is_restored || self.connections > 0 {
            true => IDLE_TIMEOUT,
            false => UNUSED_TIMEOUT,
        };

        let dormant_at = self.used_at + RENEWAL_INTERVAL;
        if now >= dormant_at + timeout {
            Aged::Expired
        } else if self.set_dormant(now >= dormant_at) {
            Aged::Changed
        } else {
            Aged::Unchanged
        }
    }

    /// The last decision, even if lookups do not see it.
    pub(super) fn decided(&self) -> Option<&Decided> {
        match &self.phase {
            Phase::Pending => None,
            Phase::Published(decided) => Some(decided),
            Phase::Dormant(decided) => decided.as_ref(),
        }
    }

    /// The decision that lookups may use without renewing the name.
    pub(super) fn published(&self) -> Option<&Decided> {
        self.decided().filter(|_| !self.is_dormant())
    }

    /// Whether programs may have learnt the virtual address.
    pub(super) fn is_advertised(&self) -> bool {
        self.is_advertised
    }

    pub(super) fn used_at(&self) -> Instant {
        self.used_at
    }

    fn is_dormant(&self) -> bool {
        matches!(self.phase, Phase::Dormant(_))
    }

    /// Returns whether that changes the phase.
    fn set_dormant(&mut self, is_dormant: bool) -> bool {
        let changes = self.is_dormant() != is_dormant;
        if changes {
            self.phase = Phase::new(self.decided().cloned(), is_dormant);
        }
        changes
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "a test's clock")]
mod tests {
    use super::*;
    use crate::Addressing;

    const VIRTUAL: Addressing = Addressing::Virtual(std::net::Ipv4Addr::new(127, 64, 0, 1));
    const MOMENT: Duration = Duration::from_millis(1);

    fn decided(addressing: Addressing) -> Decided {
        Decided {
            addressing,
            ports: [80].into(),
        }
    }

    fn flows(open: u64, total: u64) -> Counts {
        Counts {
            open,
            total,
            ..Counts::default()
        }
    }

    #[test]
    fn a_name_stays_advertised_once_it_has_had_its_address() {
        let mut life = Life::new(Instant::now());
        assert_eq!(life.published(), None);
        for (addressing, has_changed, is_advertised) in [
            (Addressing::Direct, true, false),
            (VIRTUAL, true, true),
            (VIRTUAL, false, true),
            (Addressing::Direct, true, true),
        ] {
            assert_eq!(life.decide(decided(addressing.clone())), has_changed);
            assert_eq!(life.published(), Some(&decided(addressing)));
            assert_eq!(life.is_advertised(), is_advertised);
        }
    }

    #[test]
    fn a_lookup_or_a_connection_wakes_a_dormant_name_with_its_newest_decision() {
        let uses: [fn(&mut Life, Instant) -> bool; 2] = [Life::renew, |life, now| {
            life.age(&flows(0, 1), now) == Aged::Changed
        }];
        for wakes in uses {
            let mut life = Life::new(Instant::now());
            let now = life.used_at() + RENEWAL_INTERVAL;
            life.decide(decided(Addressing::Direct));
            assert_eq!(life.age(&flows(0, 0), now - MOMENT), Aged::Unchanged);
            assert_eq!(life.age(&flows(0, 0), now), Aged::Changed);
            life.decide(decided(VIRTUAL));
            assert_eq!(life.published(), None);

            assert!(wakes(&mut life, now));
            assert_eq!(life.published(), Some(&decided(VIRTUAL)));
            assert!(!wakes(&mut life, now), "it is awake already");
        }
    }

    #[test]
    fn a_name_that_programs_may_have_connected_to_expires_later() {
        for (is_restored, total, timeout) in [
            (false, 0, UNUSED_TIMEOUT),
            (false, 1, IDLE_TIMEOUT),
            (true, 0, IDLE_TIMEOUT),
        ] {
            let start = Instant::now();
            let mut life = Life::new(start);
            if is_restored {
                life.restore();
            }
            assert_eq!(life.is_advertised(), is_restored);

            let end = start + RENEWAL_INTERVAL + timeout;
            let aged = [start, end - MOMENT, end].map(|now| life.age(&flows(0, total), now));
            assert_eq!(aged, [Aged::Unchanged, Aged::Changed, Aged::Expired]);
        }
    }

    #[test]
    fn a_name_with_an_open_connection_does_not_age() {
        let start = Instant::now();
        let mut life = Life::new(start);
        for now in [start, start + 2 * IDLE_TIMEOUT] {
            assert_eq!(life.age(&flows(1, 1), now), Aged::Unchanged);
        }
    }
}
