//! Standby connections: TCP beside QUIC, or QUIC to return to beside TCP.

use std::time::{Duration, Instant};

use causeway_util::backoff;
use rand::RngExt;
use rand::rngs::StdRng;

use super::Effect;
use crate::transport::address::dial_timeout;
use crate::transport::{DelayedTransport, TransportKind};

/// Time from QUIC being up to the dial of TCP.
const TCP_STANDBY_DELAY: Duration = Duration::from_secs(1);
/// Extra delay at the end with the greater name, so that not both dial.
const PEER_DIALS_FIRST_DELAY: Duration = Duration::from_secs(2);
/// First and longest backoff between dials in a recent outage; QUIC is back within 30 s of
/// recovery.
const MIN_BACKOFF: Duration = Duration::from_secs(10);
const MAX_BACKOFF: Duration = Duration::from_secs(25);
/// Age at which an outage counts as old.
const OLD_OUTAGE_AGE: Duration = Duration::from_secs(3600);
/// Longest backoff in an old outage.
const MAX_OLD_OUTAGE_BACKOFF: Duration = Duration::from_secs(600);
/// Timeout for a dial.
const DIAL_TIMEOUT: Duration = Duration::from_secs(4);
/// Time after its deadline when a dial without a result counts as failed.
const DIAL_RESULT_GRACE: Duration = Duration::from_secs(2);
/// Head start of TCP over a proxy.
const PROXY_DIAL_DELAY: Duration = Duration::from_millis(300);

/// A standby connection to be established.
#[derive(Debug)]
pub(super) struct Standby {
    /// Whether QUIC is missing; else TCP.
    pub(super) quic: bool,
    since: Instant,
    next: Instant,
    failures: u32,
    attempt: Option<u64>,
    /// Last error.
    pub(super) error: String,
}

impl Standby {
    pub(super) fn new(now: Instant, quic: bool, peer_dials_first: bool, rng: &mut StdRng) -> Self {
        let wait = if quic { MIN_BACKOFF } else { TCP_STANDBY_DELAY };
        let wait = wait
            + if peer_dials_first {
                PEER_DIALS_FIRST_DELAY
            } else {
                Duration::ZERO
            };
        let next = now + wait.mul_f64(rng.random_range(0.8..1.0));
        Self {
            quic,
            since: now,
            next,
            failures: 0,
            attempt: None,
            error: String::new(),
        }
    }

    /// Whether this is its dial in flight.
    pub(super) fn is_attempt(&self, attempt: u64) -> bool {
        self.attempt == Some(attempt)
    }

    /// When its next timer is due.
    pub(super) fn due(&self) -> Instant {
        self.next
    }

    /// Starts a dial if one is due.
    pub(super) fn start(
        &mut self,
        now: Instant,
        identity: &(String, String),
        addresses: Vec<String>,
        attempts: &mut u64,
        rng: &mut StdRng,
    ) -> Option<Effect> {
        if now < self.next {
            return None;
        }
        if let Some(attempt) = self.attempt {
            self.ended(now, attempt, "no answer from the dialler", rng);
            return None;
        }
        *attempts += 1;
        self.attempt = Some(*attempts);
        let deadline = dial_timeout(&addresses, DIAL_TIMEOUT);
        self.next = now + deadline + DIAL_RESULT_GRACE;

        let delayed = |kind, after| DelayedTransport { kind, after };
        let transports = if self.quic {
            vec![delayed(TransportKind::Quic, Duration::ZERO)]
        } else {
            vec![
                delayed(TransportKind::Tcp, Duration::ZERO),
                delayed(TransportKind::Proxy, PROXY_DIAL_DELAY),
            ]
        };

        let (datacenter, gateway) = identity;
        Some(Effect::Dial {
            key: format!("second/{datacenter}/{gateway}"),
            attempt: *attempts,
            addresses,
            expect: Some(datacenter.clone()),
            gateway: Some(gateway.clone()),
            transports,
            deadline,
        })
    }

    /// Handles the failure of a dial, if it was this one's.
    pub(super) fn ended(&mut self, now: Instant, attempt: u64, reason: &str, rng: &mut StdRng) {
        if self.attempt != Some(attempt) {
            return;
        }
        self.attempt = None;
        reason.clone_into(&mut self.error);
        self.failures = self.failures.saturating_add(1);
        let longest = if now.saturating_duration_since(self.since) < OLD_OUTAGE_AGE {
            MAX_BACKOFF
        } else {
            MAX_OLD_OUTAGE_BACKOFF
        };
        self.next = now
            + backoff::delay_without_jitter(MIN_BACKOFF, longest, self.failures)
                .mul_f64(rng.random_range(0.8..1.0));
    }
}
