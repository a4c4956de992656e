//! Standby connections: TCP beside QUIC, or QUIC to return to beside TCP.

use std::time::{Duration, Instant};

use causeway_util::backoff;
use rand::RngExt;
use rand::rngs::StdRng;

use super::Effect;
use crate::transport::{DelayedTransport, TransportKind};

/// Time from QUIC being up to the dial of TCP.
const STANDBY_AFTER: Duration = Duration::from_secs(1);
/// Extra delay at the end with the greater name, so that not both dial.
const PATIENT: Duration = Duration::from_secs(2);
/// First and longest pause between dials in a recent outage; QUIC is back within 30 s of recovery.
const PAUSE_MIN: Duration = Duration::from_secs(10);
const PAUSE_MAX: Duration = Duration::from_secs(25);
/// Age at which an outage counts as old.
const OLD: Duration = Duration::from_secs(3600);
/// Longest pause in an old outage.
const PAUSE_OLD: Duration = Duration::from_secs(600);
/// Timeout for a dial.
const ATTEMPT: Duration = Duration::from_secs(4);
/// Time after its deadline when a dial without a result counts as failed.
const SLACK: Duration = Duration::from_secs(2);
/// Head start of TCP over a proxy.
const BEFORE_PROXY: Duration = Duration::from_millis(300);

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
    pub(super) fn new(now: Instant, quic: bool, patient: bool, rng: &mut StdRng) -> Self {
        let wait = if quic { PAUSE_MIN } else { STANDBY_AFTER };
        let wait = wait + if patient { PATIENT } else { Duration::ZERO };
        let next = now + wait.mul_f64(rng.random_range(0.8..1.0));
        Self { quic, since: now, next, failures: 0, attempt: None, error: String::new() }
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
        self.next = now + ATTEMPT + SLACK;

        let way = |kind, after| DelayedTransport { kind, after };
        let ways = if self.quic {
            vec![way(TransportKind::Quic, Duration::ZERO)]
        } else {
            vec![way(TransportKind::Tcp, Duration::ZERO), way(TransportKind::Proxy, BEFORE_PROXY)]
        };

        let (datacenter, gateway) = identity;
        Some(Effect::Dial {
            key: format!("second/{datacenter}/{gateway}"),
            attempt: *attempts,
            addresses,
            expect: Some(datacenter.clone()),
            gateway: Some(gateway.clone()),
            ways,
            deadline: ATTEMPT,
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
        let longest = if now.saturating_duration_since(self.since) < OLD { PAUSE_MAX } else { PAUSE_OLD };
        self.next = now + backoff::doubled(PAUSE_MIN, longest, self.failures).mul_f64(rng.random_range(0.8..1.0));
    }
}
