//! Dials one target until it is linked, with exponential backoff.

use std::time::{Duration, Instant};

use causeway_util::backoff;
use rand::RngExt;
use rand::rngs::StdRng;

use super::event::{Effect, Target};
use super::timeouts::GREETING_TIMEOUT;
use crate::transport::address::dial_timeout;
use crate::transport::{DelayedTransport, End, TransportKind};

/// Backoff after the first failure; doubles up to [`MAX_BACKOFF`].
const MIN_BACKOFF: Duration = Duration::from_millis(100);
/// Longest backoff in a recent outage, so that a healed link is up again within a second.
const MAX_BACKOFF: Duration = Duration::from_millis(250);
/// Age at which an outage counts as old.
const OLD_OUTAGE_AGE: Duration = Duration::from_secs(3600);
/// Longest backoff in an old outage.
const MAX_OLD_OUTAGE_BACKOFF: Duration = Duration::from_secs(5);
/// Backoff after the peer closed the connection in favour of another.
const SUPERSEDED_BACKOFF: Duration = Duration::from_secs(5);
/// Backoff after a gateway of our own datacenter answered.
const OWN_DATACENTER_BACKOFF: Duration = Duration::from_secs(60);
/// Backoff after the peer refused our datacenter as removed; longest backoff while it closes each
/// new connection.
const REFUSED_BACKOFF: Duration = Duration::from_secs(10);
/// Longest backoff after the peer rejected our certificate. A renewed certificate ends it.
const MAX_DISTRUSTED_BACKOFF: Duration = Duration::from_secs(60);
/// First and longest backoff after another gateway answered that shares the address.
const MIN_SHARED_ADDRESS_BACKOFF: Duration = Duration::from_secs(5);
const MAX_SHARED_ADDRESS_BACKOFF: Duration = Duration::from_secs(300);
/// Shortest and longest backoff for gateways known from gossip that never answered, and may be
/// invented. Between these, the backoff is a quarter of the time without an answer.
const MIN_UNPROVEN_BACKOFF: Duration = Duration::from_secs(1);
const MAX_UNPROVEN_BACKOFF: Duration = Duration::from_secs(300);
/// Timeout for an attempt. Every fourth one has [`LONG_DIAL_TIMEOUT`], for lossy links with a round
/// trip of a second.
const DIAL_TIMEOUT: Duration = Duration::from_millis(1500);
const LONG_DIAL_TIMEOUT: Duration = Duration::from_secs(4);
/// Delay of the first dial at the end with the greater name, so that two datacenters that learn of
/// each other do not both dial.
const PEER_DIALS_FIRST_DELAY: Duration = Duration::from_millis(300);
/// Time after its deadline when an attempt without a result counts as failed.
const DIAL_RESULT_GRACE: Duration = Duration::from_secs(2);

/// Addresses that are dialled at a time for the gateways of one datacenter that never answered, and
/// may be invented.
pub(super) const MAX_UNPROVEN_ADDRESSES: usize = 4;

/// Head start of QUIC over TCP.
const TCP_DIAL_DELAY: Duration = Duration::from_millis(300);
/// Interval at which each transport is restarted within an attempt during an outage. QUIC resends
/// its first packet only after 0.3, 0.9 and 2.1 s, TCP after 1 and 3 s; a link that heals in
/// between would have to wait for the next.
const TRANSPORT_RESTART_INTERVAL: Duration = Duration::from_millis(1200);
/// TCP's second start, between its first one and the kernel's first retransmission.
const TCP_RESTART_DELAY: Duration = Duration::from_millis(500);
/// Head start of QUIC and TCP over a proxy, unless the last attempt failed.
const PROXY_DIAL_DELAY: Duration = Duration::from_millis(500);
/// A connection that ends sooner may have been refused, which over TCP looks like a reset.
const SHORT_LIVED: Duration = Duration::from_secs(1);
/// The number of such connections in a row that are still replaced at once.
const SHORT_LIVED_TOLERATED: u32 = 5;
/// The longest backoff after more of them.
const MAX_SHORT_LIVED_BACKOFF: Duration = Duration::from_secs(5);

/// State of a dial.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DialState {
    /// Linked; nothing to do.
    Linked,
    /// Not linked, and not wanted.
    Dormant,
    /// Waiting until the next attempt.
    Backoff(Instant),
    /// An attempt is in flight.
    Attempt { number: u64, until: Instant },
}

/// A target and the progress of dialling it.
#[derive(Debug)]
pub(super) struct Dialing {
    pub(super) target: Target,
    state: DialState,
    failures: u32,
    outage: Option<Instant>,
    /// When to try again if the target has never answered, and nothing depends on it.
    slow_retry_at: Instant,
    /// Whether the handshake is done but the peer has sent no greeting: it may still refuse us.
    greeting: bool,
    /// Datacenter and gateway that answered at a configured address.
    found: Option<(String, String)>,
    /// Last error; empty once linked.
    pub(super) error: String,
    /// Whether that is the peer's own reason for refusing us.
    pub(super) explained: bool,
    /// Whether the peer rejected our certificate at its last answer.
    distrusted: bool,
    deadline: Duration,
    /// Transport that last connected.
    last_transport: Option<TransportKind>,
    connected_at: Instant,
    /// How many connections in a row were [`SHORT_LIVED`].
    short_lived: u32,
    /// Whether the target was ever linked.
    answered: bool,
    /// Whether a due attempt waits for others to end.
    queued: bool,
    /// How often in a row another gateway answered that shares the address.
    answered_by_others: u32,
    /// Whether one attempt is to be made although the target is not wanted.
    is_visit_due: bool,
    /// Random delay on top of the current backoff.
    spread: Option<Duration>,
    /// Whether a delay was ruled out since the target was last linked.
    is_urgent: bool,
    /// Whether it was dormant, and its first attempt since then has no result yet.
    has_just_woken: bool,
    /// Whether other gateways of its datacenter are dialled in its place.
    pub(super) is_spare: bool,
}

fn jitter(rng: &mut StdRng, delay: Duration) -> Duration {
    delay.mul_f64(rng.random_range(0.5..1.0))
}

impl Dialing {
    pub(super) fn new(now: Instant, target: Target, answered: bool, rng: &mut StdRng) -> Self {
        let first = if target.peer_dials_first {
            PEER_DIALS_FIRST_DELAY
        } else {
            Duration::ZERO
        };
        let state = DialState::Backoff(now + first + jitter(rng, Duration::from_millis(20)));
        Self {
            target,
            state,
            failures: 0,
            outage: None,
            slow_retry_at: now,
            greeting: false,
            found: None,
            error: String::new(),
            explained: false,
            distrusted: false,
            deadline: DIAL_TIMEOUT,
            last_transport: None,
            connected_at: now,
            short_lived: 0,
            answered,
            queued: false,
            answered_by_others: 0,
            is_visit_due: false,
            spread: None,
            is_urgent: false,
            has_just_woken: false,
            is_spare: false,
        }
    }

    /// Updates the target. New addresses, or a report that it is alive again, bring the next
    /// attempt forward: other gateways behind its address may have answered in its place for long.
    pub(super) fn update(&mut self, now: Instant, target: Target) {
        if self.target.addresses != target.addresses || target.seen && !self.target.seen {
            self.answered_by_others = 0;
            if !self.answered {
                self.failures = 0;
                self.outage = None;
            }
            if let DialState::Backoff(until) = &mut self.state {
                *until = (*until).min(now + MIN_UNPROVEN_BACKOFF);
            }
        }
        self.target = target;
    }

    /// Datacenter of the attempt in flight, and whether the gateway ever answered; `None` without
    /// an attempt, and for configured targets.
    pub(super) fn attempt_in_flight(&self) -> Option<(&str, bool)> {
        let (datacenter, _) = self.target.discovered.as_ref()?;
        matches!(self.state, DialState::Attempt { .. })
            .then_some((datacenter.as_str(), self.answered))
    }

    /// If an attempt is due: whether the gateway ever answered, and since when it is due.
    pub(super) fn ready(&self, now: Instant) -> Option<(bool, Instant)> {
        let until = self.backoff_end().filter(|until| *until <= now)?;
        Some((self.answered, until))
    }

    fn backoff_end(&self) -> Option<Instant> {
        match self.state {
            DialState::Backoff(until) => Some(until + self.spread.unwrap_or_default()),
            _ => None,
        }
    }

    /// Asks for one attempt, although the target is not wanted.
    pub(super) fn visit(&mut self) {
        self.is_visit_due = self.is_dormant();
    }

    pub(super) fn is_dormant(&self) -> bool {
        self.state == DialState::Dormant
    }

    /// Notes that a visit was answered. The target wakes again at once if it is wanted by now.
    pub(super) fn end_visit(&mut self) {
        self.set_connected(true);
        self.state = DialState::Dormant;
    }

    /// Whether a call would wake it, or its first attempt since it woke has no result yet.
    pub(super) fn is_untried(&self) -> bool {
        !self.is_spare && (self.is_dormant() || self.has_just_woken)
    }

    /// Whether the target has never answered, and another attempt is not worth its cost yet.
    pub(super) fn is_unpromising(&self, now: Instant) -> bool {
        !self.answered && now < self.slow_retry_at
    }

    /// Whether the last attempt did not reach this gateway.
    pub(super) fn is_failing(&self) -> bool {
        self.failures > 0 || self.answered_by_others > 0
    }

    /// Stops dialling a target that is not wanted, once its attempt has ended, or starts again.
    pub(super) fn set_wanted(&mut self, now: Instant, is_wanted: bool) {
        match (self.state, is_wanted || self.is_visit_due) {
            (DialState::Dormant, true) => {
                self.state = DialState::Backoff(now);
                self.has_just_woken = true;
            }
            (DialState::Backoff(_), false) => {
                self.state = DialState::Dormant;
                self.queued = false;
            }
            _ => {}
        }
    }

    /// Delays the next attempt by a random part of `spread`, if the target has answered before.
    /// Zero rules out such delays until it is linked again: a link that broke while it was in use
    /// must return quickly, however long the outage lasts.
    pub(super) fn spread_over(&mut self, spread: Duration, rng: &mut StdRng) {
        self.is_urgent |= spread.is_zero();
        if self.is_urgent || !self.answered || self.backoff_end().is_none() {
            self.spread = None;
        } else if self.spread.is_none() {
            self.spread = Some(spread.mul_f64(rng.random()));
        }
    }

    /// Whether the first attempt since the target was linked is due or in flight, up to the peer's
    /// greeting.
    pub(super) fn is_first_attempt(&self) -> bool {
        self.failures == 0
            && !self.is_dormant()
            && (self.state != DialState::Linked || self.greeting)
    }

    /// Whether the target was ever linked.
    pub(super) fn answered(&self) -> bool {
        self.answered
    }

    /// Queues the attempt until another one ends, since a limit is reached. Returns whether it was
    /// not queued before.
    pub(super) fn queue(&mut self) -> bool {
        !std::mem::replace(&mut self.queued, true)
    }

    /// Datacenter and gateway, where known.
    pub(super) fn identity(&self) -> Option<(&str, &str)> {
        self.target
            .discovered
            .as_ref()
            .or(self.found.as_ref())
            .map(|(dc, gw)| (dc.as_str(), gw.as_str()))
    }

    pub(super) fn datacenter(&self) -> Option<&str> {
        self.identity().map(|(dc, _)| dc)
    }

    /// When its next timer is due.
    pub(super) fn due(&self) -> Option<Instant> {
        match self.state {
            DialState::Attempt { until, .. } => Some(until),
            _ => self.backoff_end().filter(|_| !self.queued),
        }
    }

    /// Notes that there is a connection; `up`: it is established.
    pub(super) fn set_connected(&mut self, up: bool) {
        // An attempt in flight ends by itself; its connection replaces an older one of the same
        // direction.
        self.state = DialState::Linked;
        self.greeting = !up;
        self.is_visit_due = false;
        if !up {
            return;
        }
        self.answered = true;
        self.has_just_woken = false;
        self.is_urgent = false;
        self.answered_by_others = 0;
        self.failures = 0;
        self.outage = None;
        self.distrusted = false;
        self.set_error(String::new());
    }

    /// Notes that our certificate was renewed.
    pub(super) fn certificate_renewed(&mut self, now: Instant, rng: &mut StdRng) {
        if std::mem::take(&mut self.distrusted) {
            self.failures = 0;
            if matches!(self.state, DialState::Backoff(_)) {
                self.back_off(now, MIN_BACKOFF, rng);
            }
        }
    }

    /// Advances to `now`, while the target is not linked.
    pub(super) fn advance(&mut self, now: Instant, rng: &mut StdRng) {
        match self.state {
            // The link was lost: dial at once, but not all datacenters in the same millisecond.
            DialState::Linked => self.back_off(now, MIN_BACKOFF, rng),
            DialState::Attempt { until, number } if now >= until => {
                self.failed(now, number, "no answer from the dialler".to_owned(), rng);
            }
            DialState::Attempt { .. } | DialState::Backoff(_) | DialState::Dormant => {}
        }
    }

    /// Starts an attempt.
    pub(super) fn start(&mut self, now: Instant, attempts: &mut u64) {
        *attempts += 1;
        self.queued = false;
        self.is_visit_due = false;
        self.spread = None;
        let usual = if self.failures % 4 == 3 {
            LONG_DIAL_TIMEOUT
        } else {
            DIAL_TIMEOUT
        };
        self.deadline = dial_timeout(&self.target.addresses, usual);
        self.state = DialState::Attempt {
            number: *attempts,
            until: now + self.deadline + DIAL_RESULT_GRACE,
        };
    }

    pub(super) fn effect(&self) -> Effect {
        let attempt = if let DialState::Attempt { number, .. } = self.state {
            number
        } else {
            0
        };
        Effect::Dial {
            key: self.target.key.clone(),
            attempt,
            addresses: self.addresses(),
            expect: self.target.discovered.as_ref().map(|(dc, _)| dc.clone()),
            gateway: self
                .target
                .discovered
                .as_ref()
                .map(|(_, gateway)| gateway.clone()),
            transports: self.transports(),
            deadline: self.deadline,
        }
    }

    /// Whether the target is only known from gossip, and may be invented.
    fn is_unproven(&self) -> bool {
        self.target.discovered.is_some() && !self.answered
    }

    /// The addresses of the next attempt, or of the one in flight. Those of an unproven target take
    /// turns.
    fn addresses(&self) -> Vec<String> {
        let all = &self.target.addresses;
        if !self.is_unproven() || all.len() <= MAX_UNPROVEN_ADDRESSES {
            return all.clone();
        }
        let first = (self.failures as usize % all.len()) * MAX_UNPROVEN_ADDRESSES % all.len();
        all.iter()
            .cycle()
            .skip(first)
            .take(MAX_UNPROVEN_ADDRESSES)
            .cloned()
            .collect()
    }

    /// The part of [`MAX_UNPROVEN_ADDRESSES`] that an attempt takes.
    pub(super) fn new_addresses(&self) -> usize {
        if self.is_unproven() {
            self.target.addresses.len().min(MAX_UNPROVEN_ADDRESSES)
        } else {
            0
        }
    }

    /// Transports to race. QUIC has a head start, unless another one connected last or the last
    /// attempt failed.
    fn transports(&self) -> Vec<DelayedTransport> {
        let delayed = |kind, after| DelayedTransport { kind, after };
        let (tcp, proxy) = match self.last_transport {
            _ if self.failures > 0 => (Duration::ZERO, Duration::ZERO),
            Some(TransportKind::WebSocket) => (Duration::ZERO, Duration::ZERO),
            Some(TransportKind::Tcp) => (Duration::ZERO, PROXY_DIAL_DELAY),
            Some(TransportKind::Proxy) => (TCP_DIAL_DELAY, Duration::ZERO),
            Some(TransportKind::Quic | TransportKind::Relay) | None => {
                (TCP_DIAL_DELAY, PROXY_DIAL_DELAY)
            }
        };

        let mut transports = vec![
            delayed(TransportKind::Quic, Duration::ZERO),
            delayed(TransportKind::Tcp, tcp),
            delayed(TransportKind::Proxy, proxy),
        ];

        if self.failures > 0 {
            let mut again = |kind, first: Duration| {
                let times = (0..)
                    .map(|n| first + TRANSPORT_RESTART_INTERVAL * n)
                    .take_while(|after| *after < self.deadline);
                transports.extend(times.map(|after| delayed(kind, after)));
            };
            again(TransportKind::Quic, TRANSPORT_RESTART_INTERVAL);
            again(TransportKind::Tcp, TCP_RESTART_DELAY);
        }
        transports
    }

    fn back_off(&mut self, now: Instant, delay: Duration, rng: &mut StdRng) {
        self.queued = false;
        self.has_just_woken = false;
        self.state = DialState::Backoff(now + jitter(rng, delay));
    }

    pub(super) fn failed(&mut self, now: Instant, attempt: u64, reason: String, rng: &mut StdRng) {
        let DialState::Attempt { number, .. } = self.state else {
            return;
        };
        if number != attempt {
            return;
        }
        let outage = *self.outage.get_or_insert(now);
        let silent = now.saturating_duration_since(outage);
        let slow = (silent / 4).clamp(MIN_UNPROVEN_BACKOFF, MAX_UNPROVEN_BACKOFF);
        self.slow_retry_at = now + slow;
        let max = match silent {
            _ if self.is_unproven() => slow,
            _ if silent < OLD_OUTAGE_AGE => MAX_BACKOFF,
            _ => MAX_OLD_OUTAGE_BACKOFF,
        };
        self.set_error(reason);
        self.retry_later(now, max, rng);
    }

    fn set_error(&mut self, reason: String) {
        self.error = reason;
        self.explained = false;
    }

    /// Retries after a growing backoff.
    fn retry_later(&mut self, now: Instant, max: Duration, rng: &mut StdRng) {
        self.failures = self.failures.saturating_add(1);
        self.back_off(
            now,
            backoff::delay_without_jitter(MIN_BACKOFF, max, self.failures),
            rng,
        );
    }

    /// Notes that the handshake is done; the peer's greeting must follow.
    pub(super) fn connected(&mut self, now: Instant, attempt: u64, kind: TransportKind) {
        self.last_transport = Some(kind);
        self.connected_at = now;
        if let DialState::Attempt { number, until } = &mut self.state
            && *number == attempt
        {
            *until = now + GREETING_TIMEOUT + DIAL_RESULT_GRACE;
        }
    }

    pub(super) fn set_identity(&mut self, datacenter: &str, gateway: &str) {
        self.found = Some((datacenter.to_owned(), gateway.to_owned()));
    }

    /// Another gateway answered, which shares the address. It serves the datacenter as well, so the
    /// next attempt can wait.
    pub(super) fn other_gateway_answered(&mut self, now: Instant, gateway: &str, rng: &mut StdRng) {
        self.set_error(format!("{gateway} answered, which shares the address"));
        self.answered_by_others = self.answered_by_others.saturating_add(1);
        self.back_off(
            now,
            backoff::delay_without_jitter(
                MIN_SHARED_ADDRESS_BACKOFF,
                MAX_SHARED_ADDRESS_BACKOFF,
                self.answered_by_others,
            ),
            rng,
        );
    }

    pub(super) fn reached_own_datacenter(&mut self, now: Instant, rng: &mut StdRng) {
        self.set_error("answered by a gateway of our own datacenter".to_owned());
        self.back_off(now, OWN_DATACENTER_BACKOFF, rng);
    }

    fn replace_link(&mut self, now: Instant, rng: &mut StdRng) {
        self.short_lived = match now < self.connected_at + SHORT_LIVED {
            true => self.short_lived.saturating_add(1),
            false => 0,
        };
        let excess = self.short_lived.saturating_sub(SHORT_LIVED_TOLERATED);
        let delay = backoff::delay_without_jitter(MIN_BACKOFF, MAX_SHORT_LIVED_BACKOFF, excess);
        self.back_off(now, delay, rng);
    }

    pub(super) fn ended(&mut self, now: Instant, end: End, reason: String, rng: &mut StdRng) {
        if matches!(self.state, DialState::Attempt { .. }) {
            return;
        }
        self.distrusted |= matches!(end, End::Distrusted | End::Untimely);

        // TLS over TCP reports only that a certificate was refused. QUIC reports the reason, which
        // is kept.
        let is_refused =
            matches!(end, End::Gone | End::Distrusted | End::Untimely) && self.greeting;
        let explains = is_refused && self.last_transport.is_some_and(TransportKind::is_quic);
        if explains || !(is_refused && self.explained) {
            self.error = reason;
            self.explained = explains;
        }

        match end {
            // The peer refused us after the handshake: in TLS 1.3 the client finishes before the
            // server has checked its certificate. Over TCP this may look like a broken connection.
            End::Distrusted | End::Untimely => self.retry_later(now, MAX_DISTRUSTED_BACKOFF, rng),
            End::Gone if self.greeting && self.distrusted => {
                self.retry_later(now, MAX_DISTRUSTED_BACKOFF, rng)
            }
            End::Gone | End::Silent if self.greeting => self.retry_later(now, REFUSED_BACKOFF, rng),
            End::Gone | End::Silent => self.replace_link(now, rng),
            End::Superseded => self.back_off(now, SUPERSEDED_BACKOFF, rng),
            End::OwnSite => self.back_off(now, OWN_DATACENTER_BACKOFF, rng),
            End::Refused | End::NameTaken | End::Cloned => self.back_off(now, REFUSED_BACKOFF, rng),
        }
    }
}
