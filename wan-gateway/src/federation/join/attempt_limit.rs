//! Limits on join attempts.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

/// Failures after which an address is blocked.
const MAX_FAILURES: u32 = 10;
/// Time after which failures are forgotten.
const FAILURE_WINDOW: Duration = Duration::from_secs(60);
/// Addresses remembered.
const MAX_ADDRESSES: usize = 1024;

/// Counts failures by address. When it is full, new addresses are blocked too, since joining is
/// rare.
#[derive(Debug, Default)]
pub(crate) struct AttemptLimit(BTreeMap<IpAddr, (Instant, u32)>);

impl AttemptLimit {
    /// Whether an address may try again.
    pub(crate) fn allows(&mut self, now: Instant, from: IpAddr) -> bool {
        self.0
            .retain(|_, (since, _)| now.saturating_duration_since(*since) < FAILURE_WINDOW);
        match self.0.get(&from) {
            Some((_, failures)) => *failures < MAX_FAILURES,
            None => self.0.len() < MAX_ADDRESSES,
        }
    }

    /// Counts a failure.
    pub(crate) fn failed(&mut self, now: Instant, from: IpAddr) {
        if self.0.len() < MAX_ADDRESSES || self.0.contains_key(&from) {
            self.0.entry(from).or_insert((now, 0)).1 += 1;
        }
    }
}

/// Reason to turn a join request away before reading it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Throttled {
    /// The client's address failed too often.
    Address,
    /// The gateway is serving as many requests as it can.
    Gateway,
}

impl Throttled {
    /// Close code of QUIC connections.
    pub(crate) const fn code(self) -> u32 {
        match self {
            Self::Address => 0x4a,
            Self::Gateway => 0x4b,
        }
    }

    pub(crate) fn from_code(code: u64) -> Option<Self> {
        [Self::Address, Self::Gateway]
            .into_iter()
            .find(|reason| u64::from(reason.code()) == code)
    }

    pub(crate) const fn text(self) -> &'static str {
        match self {
            Self::Address => {
                "rate limited for a minute: too many failed attempts from this address"
            }
            Self::Gateway => {
                "the gateway is busy with other datacenters that join: try again in a minute"
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[allow(clippy::disallowed_methods, reason = "an instant to count from")]
    fn only_an_address_that_fails_often_is_blocked() {
        let now = Instant::now();
        let mut limit = AttemptLimit::default();
        let bad = IpAddr::from([192, 0, 2, 1]);
        let good = IpAddr::from([192, 0, 2, 2]);
        for _ in 0..MAX_FAILURES {
            assert!(limit.allows(now, bad));
            limit.failed(now, bad);
        }
        assert!(!limit.allows(now, bad) && limit.allows(now, good));
        assert!(limit.allows(now + FAILURE_WINDOW, bad));
    }
}
