//! The link state machine: which gateways to dial, and which connections calls may use.
//!
//! A *link* is a connection to a gateway of another datacenter. Two gateways usually have one over
//! QUIC, and a *standby* over TCP that takes over if UDP fails. A link may also be relayed by other
//! datacenters; `calls::relay` dials those, and this machine watches them like any other. [`Links`]
//! decides about both dials and connections, since each depends on the other: a silent connection
//! starts a dial, and an accepted connection makes one unnecessary.
//!
//! There are three *transport classes*, which calls prefer in this order: QUIC, TCP (directly or
//! through a proxy), and relays.
//!
//! The machine is sans-IO: it has no socket and reads no clock. The gateway's control loop passes
//! each [`Event`] with the current time to [`Links::handle`], carries out the [`Effect`]s that
//! [`Links::effects`] returns, and sends [`Event::Tick`] at [`Links::next_wakeup`]. The module
//! `connection` runs the real connections. The gateway simulation drives the same machine in
//! virtual time.
//!
//! # States of a connection
//!
//! ```text
//! handshake --> Greeting --> Up <--> Suspected --> Lost --> Closed
//!                            | ^                    |         ^
//!                            | +--------------------+         |
//!                            +----------> Draining -----------+
//! ```
//!
//! The diagram leaves out that Draining and Closed can follow any other state.
//!
//! Every connection is probed. A *sign of life* is the answer to a probe, or an acknowledgement of
//! data.
//!
//! - **Greeting.** The certificate has proved the peer's datacenter. The peer's first gossip frame,
//!   its *greeting*, names its gateway and makes the connection Up. It is closed after
//!   [`GREETING_TIMEOUT`] (5 s), or after two missed probes if this end dialled. A relayed link
//!   in a large federation may miss five.
//! - **Up.** This is the only state in which new calls use the connection. It becomes Suspected
//!   after two missed probes in a row.
//! - **Suspected.** New calls avoid the connection, calls in flight go on waiting, and the gateway
//!   is dialled again unless another direct link to it is Up. A sign of life makes the connection
//!   Up. After [`SUSPECT_TIMEOUT`] (3 s) it is Lost.
//! - **Lost.** Calls in flight fail. A sign of life still makes the connection Up. After
//!   [`LOST_TIMEOUT`] (10 s) it is closed.
//! - **Draining.** A newer connection has replaced this one, or the peer has asked for no new
//!   calls, which it may do in any state. Calls in flight may finish. The connection is closed once
//!   it is empty, after [`DRAIN_IDLE_TIMEOUT`] (10 s) without a bulk transfer, or after
//!   [`MAX_DRAIN_TIME`] (10 min). It never becomes Up again.
//! - **Closed.** The machine forgets the connection. This also happens in any state when the
//!   transport reports the end.
//!
//! A probe is sent [`PROBE_INTERVAL`] (300 ms) after the last answer, and is missed after
//! [`PROBE_TIMEOUT`] (500 ms) or three round trips, whichever is longer. So a silent link is
//! Suspected after 1.3 s, and Lost after 4.3 s. That outlasts a blackout of three seconds, yet a
//! call with a deadline of five seconds learns the cause. Standbys and idle relayed links are
//! probed less often, and busy relayed links more often. A probe of a relayed link is missed after
//! 300 ms, and a Suspected connection is probed every 200 ms. A connection can be Lost sooner if
//! another one to the same gateway fell silent first, since its 3 s count from that moment.
//!
//! # Idle datacenters
//!
//! All of the above holds in a small federation, and for the datacenters that are in use in a large
//! one. The module `demand` decides which those are, and which of the others are dialled at all. A
//! link to an idle datacenter gets no new standby, and keeps an existing one until [`IDLE_TIMEOUT`]
//! (5 min) after the last call. The end that dialled the link sends a probe every
//! [`IDLE_PROBE_INTERVAL`] (900 ms), and the other end probes only when that one is overdue, so a
//! silent link is Suspected after about 2 s. The end that dialled a link drains it when it is no
//! longer wanted, provided that another path exists.
//!
//! # States of a target
//!
//! A [`Target`] is a configured address, or a gateway that is known from gossip.
//!
//! ```text
//! Backoff --> Attempt --> Linked --> Backoff     (the link is suspected or closed)
//!                +-----------------> Backoff     (the attempt fails)
//! ```
//!
//! An attempt races all transports. The backoff stays below 250 ms during the first hour of an
//! outage, so that a healed link is back within a second, and below 5 s afterwards. It is longer if
//! the peer refused us, and for an *unproven* gateway: one that has never answered, and that gossip
//! may have invented. Once only one of QUIC and TCP is Up to a gateway, the other is dialled as a
//! standby. A target that is not wanted is Dormant instead of in Backoff.
//!
//! # Failures
//!
//! - **The network fails.** A missed probe has the other connections to that gateway probed at
//!   once. Right after a direct one has become Suspected, one missed probe is enough for the
//!   others.
//! - **The peer's process dies.** Its kernel closes TCP at once. QUIC is then probed with a shorter
//!   timeout, is Suspected after one missed probe, and can be Lost sooner. That does not apply
//!   behind a shared address, where a load balancer may have closed TCP.
//! - **This process is paused.** If timers fire a second late or more, the delay is not counted as
//!   silence of the peers. In a large federation, a shorter delay lengthens the probe timeout: for
//!   some seconds on idle links, and for the late probe alone on links in use.
//! - **Two connections lead to one gateway.** A new one replaces an older one of the same transport
//!   class that was dialled from the same end, and any of that class that is silent. The old one
//!   drains if it still works, and is closed otherwise. If both ends dialled at once, both
//!   connections stay: if each end chose one, both might be closed.
//! - **A certificate is renewed.** The end that dialled opens a new connection first, and then
//!   drains the old one.
//! - **A dial reports late or never.** Attempts are numbered, so a late failure is ignored, and an
//!   attempt without a result counts as failed soon after its deadline.
//!
//! # Invariants
//!
//! [`Links::check_invariants`] asserts these:
//!
//! - No connection is kept that is Closed, or that leads to our own datacenter.
//! - A connection knows the peer's gateway if it is Up, Suspected or Lost, and does not while it is
//!   Greeting.
//! - A visit never leaves Greeting, unless the peer drains it.
//! - A connection that is Suspected or Lost has missed a probe since its last sign of life.
//! - Only a connection that this end dialled expects a certain gateway, or is due for renewal.
//! - Of the connections that this end dialled to a gateway in one transport class, at most one is
//!   Up, Suspected or Lost.
//! - Attempts to gateways known from gossip stay within [`MAX_DIALS`], [`MAX_DIALS_PER_DATACENTER`]
//!   and [`MAX_UNPROVEN_DIALS`].
//!
//! # Files
//!
//! `event` has the input and output, `lifecycle` opens, replaces and closes connections, and
//! `liveness` probes them. `scheduler` starts dials, whose backoff is in `dial` and `standby`.
//! `idle` applies the decisions of `demand`, and `sharing` chooses among the gateways of a hub.

pub(crate) mod connection;
mod demand;
mod dial;
mod event;
mod idle;
mod lifecycle;
mod liveness;
pub(crate) mod peer_limits;
mod queries;
mod scheduler;
mod sharing;
mod size;
mod standby;
#[cfg(test)]
mod tests;
mod timeouts;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use rand::rngs::StdRng;

use self::demand::Demand;
pub use self::demand::{
    ACTIVE_PERIOD, Distance, IDLE_TIMEOUT, PathSummary, Reachable, STANDING_LINKS,
};
use self::dial::Dialing;
pub use self::event::{Effect, Event, State, Target, discovered_key};
pub use self::scheduler::{MAX_DIALS, MAX_DIALS_PER_DATACENTER, MAX_UNPROVEN_DIALS};
pub use self::sharing::GATEWAYS_PER_DATACENTER;
pub use self::size::FederationSize;
use self::standby::Standby;
pub use self::timeouts::{
    DRAIN_IDLE_TIMEOUT, FIRST_LINK_TIMEOUT, GREETING_TIMEOUT, IDLE_PROBE_INTERVAL, LOST_TIMEOUT,
    MAX_DRAIN_TIME, MISSES_TO_SUSPECT, PROBE_INTERVAL, PROBE_TIMEOUT, REDIAL_TIMEOUT,
    RELAY_PROBE_INTERVAL, RELAY_PROBE_TIMEOUT, STANDBY_PROBE_INTERVAL, SUSPECT_PROBE_INTERVAL,
    SUSPECT_TIMEOUT, TCP_CLOSED_PROBE_TIMEOUT,
};
use crate::transport::{CloseCode, TransportKind};

/// Number of a connection, unique while this process runs.
pub type ConnId = u64;

/// What the state machine knows of an open connection.
#[derive(Debug)]
struct Conn {
    datacenter: String,
    kind: TransportKind,
    /// Node name of the peer, from its greeting.
    gateway: Option<String>,
    /// Incarnation of the peer; 0: unknown.
    incarnation: u64,
    /// Key of the target, if this end dialled.
    dialled: Option<String>,
    /// Attempt and expected gateway, if that is known.
    expected: Option<(u64, String)>,
    state: State,
    /// When it entered its state.
    since: Instant,
    rtt: Duration,
    /// Last sign of life.
    last_heard: Instant,
    /// Since when the gateway is silent, if suspected.
    silent_since: Instant,
    /// When the unanswered probe was sent.
    probe_sent_at: Option<Instant>,
    /// Probes missed in a row.
    misses: u32,
    next_probe: Instant,
    /// Whether calls used the connection lately; tracked for relayed links only.
    active: bool,
    /// When the TCP connection to the same gateway broke, if nothing sent since then has arrived:
    /// the gateway is likely dead.
    tcp_closed_at: Option<Instant>,
    /// To be replaced: a new connection is dialled before this one is drained.
    renew: bool,
    /// The peer sends no new calls on it.
    peer_is_draining: bool,
    /// Last sign of a transfer.
    transferred: Option<Instant>,
    /// Whether its datacenter is idle.
    is_idle: bool,
    /// Whether it carries relayed links, or calls of the peer.
    has_streams: bool,
    /// Whether it only measures the round trip.
    is_visit: bool,
    /// When the peer's last probe arrived.
    probed_at: Instant,
    /// Extra time for the answer to the outstanding probe.
    patience: Duration,
    /// Until when it stays open even if it is not needed.
    keep_until: Instant,
}

impl Conn {
    fn probe_timeout(&self) -> Duration {
        match self.state {
            State::Up if self.tcp_closed_at.is_some() => TCP_CLOSED_PROBE_TIMEOUT.max(self.rtt * 2),
            State::Suspected | State::Lost => SUSPECT_PROBE_INTERVAL,
            _ if self.kind == TransportKind::Relay => {
                RELAY_PROBE_TIMEOUT.max(self.rtt * 3) + self.patience
            }
            _ => PROBE_TIMEOUT.max(self.rtt * 3) + self.patience,
        }
    }

    /// Whether the connection is relayed; a relayed link does not replace a direct one.
    fn relayed(&self) -> bool {
        self.kind == TransportKind::Relay
    }

    /// When it is closed, if it is draining.
    fn drained_at(&self) -> Instant {
        let last = self.transferred.map_or(self.since, |at| at.max(self.since));
        (last + DRAIN_IDLE_TIMEOUT).min(self.since + MAX_DRAIN_TIME)
    }

    /// When its next timer is due.
    fn due(&self) -> Instant {
        let probe = self.probe_sent_at.map_or(self.next_probe, |probe_sent_at| {
            probe_sent_at + self.probe_timeout()
        });
        let state = match self.state {
            State::Greeting => Some(self.since + GREETING_TIMEOUT),
            State::Draining => Some(self.drained_at()),
            State::Suspected => Some(self.silent_since + SUSPECT_TIMEOUT),
            State::Lost => Some(self.since + LOST_TIMEOUT),
            State::Up | State::Closed => None,
        };
        state.map_or(probe, |limit| probe.min(limit))
    }
}

/// The state machine.
#[derive(Debug)]
pub struct Links {
    /// Our datacenter.
    own: String,
    /// Whether other gateways of our datacenter are dialled at our address.
    shares_address: bool,
    /// When a working link behind a shared address last broke, by datacenter.
    broken: BTreeMap<String, Instant>,
    /// See [`Links::await_first_link`]; the time of the first call, by datacenter.
    first_calls: BTreeMap<String, Instant>,
    /// See [`Links::has_failed`].
    failed: BTreeSet<String>,
    conns: BTreeMap<ConnId, Conn>,
    /// The progress of dialling each target, by its key.
    dialings: BTreeMap<String, Dialing>,
    /// Standby dials, by datacenter and gateway.
    standbys: BTreeMap<(String, String), Standby>,
    /// Keys of targets that were linked before the last restart.
    remembered: BTreeSet<String>,
    demand: Demand,
    /// By how much timers have fired late recently, and when that was last updated.
    lag: Option<(Duration, Instant)>,
    effects: Vec<Effect>,
    rng: StdRng,
    /// Number of the latest dial attempt.
    attempts: u64,
}

impl Links {
    /// Starts without links. `own`: our datacenter.
    pub fn new(own: &str, rng: StdRng) -> Self {
        Self {
            own: own.to_owned(),
            shares_address: false,
            broken: BTreeMap::new(),
            first_calls: BTreeMap::new(),
            failed: BTreeSet::new(),
            conns: BTreeMap::new(),
            dialings: BTreeMap::new(),
            standbys: BTreeMap::new(),
            remembered: BTreeSet::new(),
            demand: Demand::default(),
            lag: None,
            effects: Vec::new(),
            rng,
            attempts: 0,
        }
    }

    /// Sets whether other gateways of our datacenter are dialled at our address: any of them may
    /// have forwarded an accepted connection.
    pub fn set_shares_address(&mut self, shares: bool) {
        self.shares_address = shares;
    }

    /// Restores the result of [`Links::answered`] after a restart: these gateways are dialled as
    /// often as ones that answered.
    pub fn remember(&mut self, answered: BTreeSet<String>) {
        self.remembered = answered;
    }

    /// Takes the pending effects, in order.
    pub fn effects(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.effects)
    }

    /// When the next [`Event::Tick`] is due.
    pub fn next_wakeup(&self) -> Option<Instant> {
        let standbys = self.standbys.values().map(Standby::due);
        self.conns
            .values()
            .map(Conn::due)
            .chain(self.dialings.values().filter_map(Dialing::due))
            .chain(standbys)
            .min()
    }

    /// Processes an event.
    pub fn handle(&mut self, now: Instant, event: Event) {
        // What to dial depends on timers and states. Most events are answers to probes and timers
        // for the next probe: with fifty datacenters it would be expensive to check all targets for
        // each.
        let routine = matches!(
            event,
            Event::ProbeAnswered { .. }
                | Event::Acknowledged { .. }
                | Event::Probed { .. }
                | Event::Doubted { .. }
                | Event::Transferring { .. }
        ) || matches!(event, Event::Tick) && !self.dials_due(now);
        let before = self.effects.len();

        match event {
            Event::Targets(targets) => self.set_targets(now, targets),
            Event::DialFailed {
                key,
                attempt,
                reason,
            } => {
                for standby in self.standbys.values_mut() {
                    standby.ended(now, attempt, &reason, &mut self.rng);
                }
                if let Some(dialing) = self.dialings.get_mut(&key) {
                    dialing.failed(now, attempt, reason, &mut self.rng);
                }
            }
            Event::Connected {
                conn,
                dialled,
                datacenter,
                kind,
            } => self.on_connected(now, conn, dialled, datacenter, kind),
            Event::Greeting {
                conn,
                gateway,
                incarnation,
            } => self.on_greeting(now, conn, gateway, incarnation),
            Event::ProbeAnswered { conn, rtt } => self.on_probe_answered(now, conn, rtt),
            Event::Probed { conn } => self.on_probed(now, conn),
            Event::Acknowledged { conn, rtt, since } => self.on_sign_of_life(now, conn, rtt, since),
            Event::Doubted { conn } => {
                if let Some(conn) = self
                    .conns
                    .get_mut(&conn)
                    .filter(|c| c.state == State::Up && c.probe_sent_at.is_none())
                {
                    conn.next_probe = conn.next_probe.min(now);
                }
            }
            Event::Drain { conn } => {
                if let Some(conn) = self.conns.get_mut(&conn) {
                    conn.peer_is_draining = true;
                }
            }
            Event::Drained { conn } => {
                // A response that was written may not have arrived yet.
                let is_empty = |c: &Conn| {
                    c.transferred
                        .is_none_or(|at| now >= at + DRAIN_IDLE_TIMEOUT)
                };
                if self
                    .conns
                    .get(&conn)
                    .is_some_and(|c| c.state == State::Draining && is_empty(c))
                {
                    self.drop_conn(conn, CloseCode::Superseded);
                }
            }
            Event::Transferring { conn } => {
                if let Some(conn) = self.conns.get_mut(&conn) {
                    conn.transferred = Some(now);
                }
            }
            Event::Closed { conn, end, reason } => self.on_closed(now, conn, end, reason),
            Event::Renew { conn } => {
                if let Some(conn) = self.conns.get_mut(&conn).filter(|c| c.dialled.is_some()) {
                    conn.renew = true;
                }
                self.drain_replaced(now);
            }
            Event::Renewed => {
                for dialing in self.dialings.values_mut() {
                    dialing.certificate_renewed(now, &mut self.rng);
                }
            }
            Event::Tick => self.on_tick(now),
        }

        if !routine
            || self
                .effects
                .iter()
                .skip(before)
                .any(|e| !matches!(e, Effect::Probe(_)))
        {
            self.follow_peer_drains(now);
            self.schedule_dials(now);
        }
    }

    fn set_state(&mut self, now: Instant, id: ConnId, state: State) {
        if let Some(conn) = self.conns.get_mut(&id) {
            conn.state = state;
            conn.since = now;
            if state == State::Up {
                self.failed.remove(&conn.datacenter);
            } else if state == State::Suspected && !conn.relayed() {
                self.failed.insert(conn.datacenter.clone());
            }
            self.effects.push(Effect::State(id, state));
        }
    }

    fn drop_conn(&mut self, id: ConnId, code: CloseCode) {
        if self.conns.remove(&id).is_some() {
            self.effects.push(Effect::State(id, State::Closed));
            self.effects.push(Effect::Close(id, code));
        }
    }

    /// Checks the invariants of the module comment. Simulations call it after every step; the
    /// product never does.
    ///
    /// # Panics
    ///
    /// If an invariant is violated.
    pub fn check_invariants(&self) {
        self.demand.check_invariants();
        let mut dialled_links = BTreeSet::new();
        for (id, conn) in &self.conns {
            assert_ne!(
                conn.datacenter, self.own,
                "connection {id} leads to our own datacenter"
            );
            assert_ne!(
                conn.state,
                State::Closed,
                "connection {id} is kept although it is closed"
            );

            let is_silent = matches!(conn.state, State::Suspected | State::Lost);
            let is_established = is_silent || conn.state == State::Up;
            if conn.state != State::Draining {
                assert_eq!(
                    conn.gateway.is_some(),
                    is_established,
                    "the state contradicts the greeting: {conn:?}"
                );
            }
            assert!(
                !(conn.is_visit && is_established),
                "a visit became a link: {conn:?}"
            );
            assert!(
                !is_silent || conn.misses > 0,
                "suspected without a missed probe: {conn:?}"
            );

            if conn.dialled.is_none() {
                assert!(
                    conn.expected.is_none() && !conn.renew,
                    "accepted, but treated as dialled: {conn:?}"
                );
            } else if is_established {
                let is_first =
                    dialled_links.insert((&conn.datacenter, &conn.gateway, conn.kind.class()));
                assert!(
                    is_first,
                    "a second dialled link of one class to a gateway: {conn:?}"
                );
            }
        }

        let attempts: Vec<(&str, bool)> = self
            .dialings
            .values()
            .filter_map(Dialing::attempt_in_flight)
            .collect();
        let unproven = attempts.iter().filter(|(_, answered)| !answered).count();
        assert!(attempts.len() <= MAX_DIALS, "too many dials: {attempts:?}");
        assert!(
            unproven <= MAX_UNPROVEN_DIALS,
            "too many dials to unproven gateways: {attempts:?}"
        );
        for (datacenter, _) in &attempts {
            let count = attempts
                .iter()
                .filter(|(other, _)| other == datacenter)
                .count();
            assert!(
                count <= MAX_DIALS_PER_DATACENTER,
                "{count} dials to {datacenter}"
            );
        }
    }
}
