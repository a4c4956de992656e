//! State machine of links: the life of connections from handshake to close, and repeated dialling of targets that are not linked.
//!
//! [`Links`] handles both, since each decision concerns both: a silent connection starts a dial in parallel, an accepted connection ends
//! one. Every state has a timer. `driver.rs` carries out the effects.

pub(crate) mod connection;
mod dial;
pub(crate) mod peer_limits;
#[cfg(test)]
mod simulation;
mod standby;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use dial::Dialing;
pub use dial::{Target, learnt_key};
use rand::rngs::StdRng;

use self::standby::Standby;
use crate::transport::{CloseCode, DelayedTransport, End, TransportKind};

/// Number of a connection, unique while this process runs.
pub type ConnId = u64;

/// Interval between probes of an established connection.
pub const PROBE_INTERVAL: Duration = Duration::from_millis(300);
/// Time to answer a probe, or three smoothed round trips if that is longer.
pub const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// Probe interval of a standby connection.
pub const STANDBY_PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// Probe interval of a relayed link with calls on it: if the relay dies, another path must be found within a second.
pub const RELAY_PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// [`PROBE_TIMEOUT`] of a relayed link.
pub const RELAY_PROBE_TIMEOUT: Duration = Duration::from_millis(300);
/// Missed probes in a row after which a connection is suspected and new calls avoid it.
pub const MISSES_TO_SUSPECT: u32 = 2;
/// Probe interval of a suspected connection, shorter so that it recovers sooner.
pub const SUSPECT_PROBE_INTERVAL: Duration = Duration::from_millis(200);
/// Time from suspicion to [`State::Lost`], when calls in flight fail. Counted from the first suspected connection to the same gateway. With
/// the second until suspicion, it outlasts a blackout of three seconds, the next probe and its round trip, on a busy machine too. If the
/// remote host reports the port closed, the link is closed at once (`link/connection.rs`). A lost connection may still recover until QUIC times out.
pub const SUSPECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Time to answer a probe, or two round trips, after the TCP connection to the same gateway broke.
pub const TCP_CLOSED_PROBE_TIMEOUT: Duration = Duration::from_millis(300);
/// Shortest delay before the next probe then: the first answer may have been sent before the gateway died.
const TCP_CLOSED_PROBE_DELAY: Duration = Duration::from_millis(50);
/// Time after which a lost connection is closed, if QUIC has not timed out.
pub const LOST_TIMEOUT: Duration = Duration::from_secs(10);
/// Timers that are later than this show that this process was paused: under load they are late by less.
const PROCESS_PAUSE_THRESHOLD: Duration = Duration::from_secs(1);
/// Timeout for the first gossip frame of the peer.
pub const GREETING_TIMEOUT: Duration = Duration::from_secs(5);
/// Time in which calls wait for a new link after one behind a shared address broke: when a load balancer or a gateway that forwards stops, all
/// TCP links through it break. Dials reach the gateway that died until the load balancer has noticed, so calls wait as long as for a silent link.
pub const REDIAL_TIMEOUT: Duration = Duration::from_secs(4);
/// Time after which a draining connection is closed, counted from the last sign of a transfer on it: bytes that were written may still be in
/// buffers along the way.
pub const DRAIN_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time after which it is closed whatever it carries.
pub const MAX_DRAIN_TIME: Duration = Duration::from_secs(600);

/// Concurrent dials to gateways known from gossip. Configured targets are not limited.
pub const MAX_DIALS: usize = 32;
/// Concurrent dials to one datacenter.
pub const MAX_DIALS_PER_DATACENTER: usize = 2;
/// Concurrent dials to gateways that never answered: gossip may have invented them, and they must not delay others.
pub const MAX_UNPROVEN_DIALS: usize = 16;

/// Two connections dialled at once may be greeted in a different order at each end. If they came within this time, the end that dialled
/// them decides which one stays.
const SIMULTANEOUS_DIAL_WINDOW: Duration = Duration::from_secs(3);

/// State of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum State {
    /// Established; calls may use it.
    Up,
    /// Waiting for the peer's first gossip frame, which names its gateway.
    Greeting,
    /// Closing: replaced, or the other gateway is stopping. Calls in flight may finish.
    Draining,
    /// Probes are unanswered; new calls avoid it.
    Suspected,
    /// Unanswered for too long: calls in flight fail.
    Lost,
    /// Closed.
    Closed,
}

impl State {
    /// Name in metrics and status.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Up => "up",
            Self::Greeting => "greeting",
            Self::Draining => "draining",
            Self::Suspected => "suspected",
            Self::Lost => "lost",
            Self::Closed => "closed",
        }
    }
}

/// Input of the state machine.
#[derive(Debug, Clone)]
pub enum Event {
    /// The full list of targets to keep linked.
    Targets(Vec<Target>),
    /// A dial failed.
    DialFailed {
        /// [`Target::key`].
        key: String,
        /// As in [`Effect::Dial`].
        attempt: u64,
        /// Cause, for operators.
        reason: String,
    },
    /// A handshake is done, and the peer's certificate belongs to a gateway of this datacenter.
    Connected {
        /// Its number.
        conn: ConnId,
        /// Target and attempt, if this end dialled.
        dialled: Option<(String, u64)>,
        /// Datacenter in the peer's certificate.
        datacenter: String,
        /// Its transport.
        kind: TransportKind,
    },
    /// The peer's first gossip frame arrived.
    // rename-later: Greeting
    Hello {
        /// The connection.
        conn: ConnId,
        /// Node name of the peer.
        gateway: String,
        /// Incarnation of the peer; 0: unknown.
        // rename-later: incarnation
        life: u64,
    },
    /// A call on the connection has waited for an answer longer than usual: probe it at once.
    Doubted {
        /// The connection.
        conn: ConnId,
    },
    /// The peer answered a probe.
    // rename-later: ProbeAnswered
    Heard {
        /// The connection.
        conn: ConnId,
        /// Smoothed round trip.
        rtt: Duration,
    },
    /// The peer acknowledged data. Connections are polled for that, so it may have happened a while ago.
    Acknowledged {
        /// The connection.
        conn: ConnId,
        /// Smoothed round trip.
        rtt: Duration,
        /// The previous poll: the acknowledgement came later.
        since: Instant,
    },
    /// The peer is stopping, or has replaced the connection.
    Drain {
        /// The connection.
        conn: ConnId,
    },
    /// The connection was closed.
    Closed {
        /// The connection.
        conn: ConnId,
        /// How it ended.
        end: End,
        /// Cause, for operators.
        reason: String,
    },
    /// A certificate was renewed after the handshake: replace the connection. Only for connections dialled from here.
    Renew {
        /// The connection.
        conn: ConnId,
    },
    /// Our certificate was renewed: peers that rejected the old one are dialled again soon.
    Renewed,
    /// A draining connection carries no more calls in either direction.
    Drained {
        /// The connection.
        conn: ConnId,
    },
    /// The connection moves far more bytes than probes and gossip do, as for a snapshot.
    Transferring {
        /// The connection.
        conn: ConnId,
    },
    /// A timer is due.
    Tick,
}

/// Output of the state machine, for the driver to carry out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// Dial these addresses, and report the result within the deadline.
    Dial {
        /// [`Target::key`].
        key: String,
        /// Number of the attempt, by which late results are ignored.
        attempt: u64,
        /// Addresses, `host:port`.
        addresses: Vec<String>,
        /// Datacenter that must answer; `None`: any.
        expect: Option<String>,
        /// Gateway that must answer, if several share an address; `None`: any.
        gateway: Option<String>,
        /// Transports to race, each with its delay.
        // rename-later: transports
        ways: Vec<DelayedTransport>,
        /// Timeout for the whole attempt.
        deadline: Duration,
    },
    /// A dial to this datacenter waits, since the limit for one datacenter is reached.
    Queued(String),
    /// Send a probe.
    Probe(ConnId),
    /// The state of a connection changed; precedes any [`Effect::Close`] that results.
    State(ConnId, State),
    /// Ask the peer for no new calls on this connection.
    // rename-later: SendDrain
    Farewell(ConnId),
    /// Close the connection.
    Close(ConnId, CloseCode),
}

#[derive(Debug)]
struct Conn {
    datacenter: String,
    kind: TransportKind,
    gateway: Option<String>,
    incarnation: u64,
    dialled: Option<String>,
    /// Attempt and expected gateway, if that is known.
    expected: Option<(u64, String)>,
    state: State,
    since: Instant,
    rtt: Duration,
    /// Last sign of life.
    last_heard: Instant,
    /// Since when the gateway is silent, if suspected.
    silent_since: Instant,
    /// When the unanswered probe was sent.
    probe_sent_at: Option<Instant>,
    misses: u32,
    next_probe: Instant,
    /// Whether calls used the connection lately; tracked for relayed links only.
    active: bool,
    /// When the TCP connection to the same gateway broke, if nothing sent since then has arrived: the gateway is likely dead.
    tcp_closed_at: Option<Instant>,
    /// To be replaced: a new connection is dialled before this one is drained.
    renew: bool,
    /// The peer sends no new calls on it.
    peer_is_draining: bool,
    /// Last sign of a transfer.
    transferred: Option<Instant>,
}

impl Conn {
    fn probe_timeout(&self) -> Duration {
        match self.state {
            State::Up if self.tcp_closed_at.is_some() => TCP_CLOSED_PROBE_TIMEOUT.max(self.rtt * 2),
            State::Suspected | State::Lost => SUSPECT_PROBE_INTERVAL,
            _ if self.kind == TransportKind::Relay => RELAY_PROBE_TIMEOUT.max(self.rtt * 3),
            _ => PROBE_TIMEOUT.max(self.rtt * 3),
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
        let probe = self.probe_sent_at.map_or(self.next_probe, |probe_sent_at| probe_sent_at + self.probe_timeout());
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

/// A standby connection to be dialled.
#[derive(Default)]
struct MissingLink {
    addresses: Vec<String>,
    /// Whether the other end is to dial first.
    peer_dials_first: bool,
    /// Whether QUIC is missing; else TCP.
    quic: bool,
}

/// The state machine.
#[derive(Debug)]
pub struct Links {
    own: String,
    /// Whether other gateways of our datacenter are dialled at our address.
    shares_address: bool,
    /// When a working link behind a shared address last broke, by datacenter.
    broken: BTreeMap<String, Instant>,
    conns: BTreeMap<ConnId, Conn>,
    dialings: BTreeMap<String, Dialing>,
    /// Standby dials, by datacenter and gateway.
    standbys: BTreeMap<(String, String), Standby>,
    /// Keys of targets that were linked before the last restart.
    remembered: BTreeSet<String>,
    effects: Vec<Effect>,
    rng: StdRng,
    attempts: u64,
}

impl Links {
    /// Starts without links. `own`: our datacenter.
    pub fn new(own: &str, rng: StdRng) -> Self {
        Self {
            own: own.to_owned(),
            shares_address: false,
            broken: BTreeMap::new(),
            conns: BTreeMap::new(),
            dialings: BTreeMap::new(),
            standbys: BTreeMap::new(),
            remembered: BTreeSet::new(),
            effects: Vec::new(),
            rng,
            attempts: 0,
        }
    }

    /// Sets whether other gateways of our datacenter are dialled at our address: any of them may have forwarded an accepted connection.
    pub fn set_shares_address(&mut self, shares: bool) {
        self.shares_address = shares;
    }

    /// Restores the result of [`Links::answered`] after a restart: these gateways are dialled as often as ones that answered.
    pub fn remember(&mut self, answered: BTreeSet<String>) {
        self.remembered = answered;
    }

    /// Keys of the gateways known from gossip that were ever linked.
    pub fn answered(&self) -> Vec<String> {
        let answered = self.dialings.values().filter(|d| d.target.learnt.is_some() && d.answered());
        answered.map(|d| d.target.key.clone()).collect()
    }

    /// Takes the pending effects, in order.
    pub fn effects(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.effects)
    }

    /// Established connections: number, datacenter, gateway, round trip.
    pub fn up(&self) -> impl Iterator<Item = (ConnId, &str, &str, Duration)> {
        self.conns
            .iter()
            .filter(|(_, c)| c.state == State::Up)
            .filter_map(|(id, c)| Some((*id, c.datacenter.as_str(), c.gateway.as_deref()?, c.rtt)))
    }

    /// State of a connection.
    pub fn state(&self, conn: ConnId) -> State {
        self.conns.get(&conn).map_or(State::Closed, |c| c.state)
    }

    /// Datacenters with an established direct link. Relayed links are left out, so that no relay path leads over another one.
    pub fn neighbours(&self) -> BTreeSet<String> {
        let direct = self.conns.values().filter(|c| c.state == State::Up && c.gateway.is_some() && !c.relayed());
        direct.map(|c| c.datacenter.clone()).collect()
    }

    /// Whether an established connection has missed a probe.
    pub fn silent(&self, conn: ConnId) -> bool {
        self.conns.get(&conn).is_some_and(|c| c.state == State::Up && c.misses > 0)
    }

    /// The peer's gateway, once it sent its greeting.
    pub fn gateway(&self, conn: ConnId) -> Option<&str> {
        self.conns.get(&conn)?.gateway.as_deref()
    }

    /// Sets whether a relayed link was used lately; an idle one is probed less often.
    pub fn set_active(&mut self, now: Instant, conn: ConnId, active: bool) {
        let Some(conn) = self.conns.get_mut(&conn) else { return };
        if active && !conn.active && conn.probe_sent_at.is_none() {
            conn.next_probe = conn.next_probe.min(now);
        }
        conn.active = active;
    }

    /// Datacenters with a suspected link.
    pub fn suspected(&self) -> BTreeSet<String> {
        self.conns.values().filter(|c| c.state == State::Suspected).map(|c| c.datacenter.clone()).collect()
    }

    /// Datacenters to which a link is dialled again ([`REDIAL_TIMEOUT`]), and until when to wait for it.
    pub fn redialled(&mut self, now: Instant) -> BTreeMap<String, Instant> {
        self.broken.retain(|_, at| now < *at + REDIAL_TIMEOUT);
        self.broken.iter().map(|(datacenter, at)| (datacenter.clone(), *at + REDIAL_TIMEOUT)).collect()
    }

    /// Last error of dialling a datacenter, or `""`.
    pub fn last_error(&self, datacenter: &str) -> &str {
        self.dialings
            .values()
            .filter(|w| w.datacenter() == Some(datacenter) && !w.error.is_empty())
            .max_by_key(|w| w.explained)
            .map_or("", |w| w.error.as_str())
    }

    /// Last error of dialling a configured address that never answered, or `""`. `is_placed`: whether a known gateway advertises it.
    pub fn unplaced_error(&self, is_placed: impl Fn(&str) -> bool) -> &str {
        self.dialings
            .values()
            .find(|w| w.datacenter().is_none() && !w.error.is_empty() && !is_placed(&w.target.key))
            .map_or("", |w| w.error.as_str())
    }

    /// Last error of dialling this target, or `""`.
    pub fn target_error(&self, key: &str) -> &str {
        self.dialings.get(key).map_or("", |w| w.error.as_str())
    }

    /// Last error of dialling this gateway or its standby connection, or `""`.
    pub fn gateway_error(&self, datacenter: &str, gateway: &str) -> &str {
        let identity = (datacenter.to_owned(), gateway.to_owned());
        let dialings = self.dialings.values().filter(|w| w.identity() == Some((datacenter, gateway)));
        let standby = self.standbys.get(&identity).map(|s| s.error.as_str());
        dialings.map(|w| w.error.as_str()).chain(standby).find(|e| !e.is_empty()).unwrap_or("")
    }

    /// When a connection entered its state.
    pub fn since(&self, conn: ConnId) -> Option<Instant> {
        self.conns.get(&conn).map(|c| c.since)
    }

    /// When the next [`Event::Tick`] is due.
    pub fn next_wakeup(&self) -> Option<Instant> {
        let standbys = self.standbys.values().map(Standby::due);
        self.conns.values().map(Conn::due).chain(self.dialings.values().filter_map(Dialing::due)).chain(standbys).min()
    }

    /// Processes an event.
    pub fn handle(&mut self, now: Instant, event: Event) {
        // What to dial depends on timers and states. Most events are answers to probes and timers for the next probe: with fifty
        // datacenters it would be expensive to check all targets for each.
        let routine = matches!(
            event,
            Event::Heard { .. } | Event::Acknowledged { .. } | Event::Doubted { .. } | Event::Transferring { .. }
        ) || matches!(event, Event::Tick) && !self.dials_due(now);
        let before = self.effects.len();

        match event {
            Event::Targets(targets) => self.set_targets(now, targets),
            Event::DialFailed { key, attempt, reason } => {
                for standby in self.standbys.values_mut() {
                    standby.ended(now, attempt, &reason, &mut self.rng);
                }
                if let Some(dialing) = self.dialings.get_mut(&key) {
                    dialing.failed(now, attempt, reason, &mut self.rng);
                }
            }
            Event::Connected { conn, dialled, datacenter, kind } => {
                self.on_connected(now, conn, dialled, datacenter, kind)
            }
            Event::Hello { conn, gateway, life: incarnation } => self.on_greeting(now, conn, gateway, incarnation),
            Event::Heard { conn, rtt } => self.on_sign_of_life(now, conn, rtt, now),
            Event::Acknowledged { conn, rtt, since } => self.on_sign_of_life(now, conn, rtt, since),
            Event::Doubted { conn } => {
                if let Some(conn) =
                    self.conns.get_mut(&conn).filter(|c| c.state == State::Up && c.probe_sent_at.is_none())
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
                let is_empty = |c: &Conn| c.transferred.is_none_or(|at| now >= at + DRAIN_IDLE_TIMEOUT);
                if self.conns.get(&conn).is_some_and(|c| c.state == State::Draining && is_empty(c)) {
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

        if !routine || self.effects.iter().skip(before).any(|e| !matches!(e, Effect::Probe(_))) {
            self.follow_peer_drains(now);
            self.schedule_dials(now);
        }
    }

    /// Whether a dial is due.
    fn dials_due(&self, now: Instant) -> bool {
        let mut due = self.dialings.values().filter_map(Dialing::due).chain(self.standbys.values().map(Standby::due));
        due.any(|due| due <= now)
    }

    /// Whether this end dialled the connection.
    pub fn dialled(&self, conn: ConnId) -> bool {
        self.conns.get(&conn).is_some_and(|c| c.dialled.is_some())
    }

    /// Drains links that have been replaced.
    fn drain_replaced(&mut self, now: Instant) {
        let up = |c: &&Conn| c.state == State::Up;
        let fresh: BTreeSet<(String, String, bool)> = self
            .conns
            .values()
            .filter(|c| up(c) && !c.renew)
            .filter_map(|c| Some((c.datacenter.clone(), c.gateway.clone()?, c.kind.is_quic())))
            .collect();
        let replaced = |c: &Conn| {
            c.gateway.as_ref().is_some_and(|g| fresh.contains(&(c.datacenter.clone(), g.clone(), c.kind.is_quic())))
        };

        let to_drain: Vec<ConnId> =
            self.conns.iter().filter(|(_, c)| up(c) && c.renew && replaced(c)).map(|(id, _)| *id).collect();
        for id in to_drain {
            self.set_state(now, id, State::Draining);
            self.effects.push(Effect::Farewell(id));
        }
    }

    /// Drains connections that the peer has given up. An unidentified connection may be the replacement: until its greeting arrives, the
    /// old one stays in use, as calls would find no link.
    fn follow_peer_drains(&mut self, now: Instant) {
        let awaits = |id: ConnId, old: &Conn| {
            self.conns.iter().any(|(other, c)| {
                *other != id
                    && c.state == State::Greeting
                    && c.datacenter == old.datacenter
                    && c.kind.class() == old.kind.class()
            })
        };
        let is_over = |id: ConnId, c: &Conn| c.peer_is_draining && c.state != State::Draining && !awaits(id, c);
        let to_drain: Vec<ConnId> = self.conns.iter().filter(|(id, c)| is_over(**id, c)).map(|(id, _)| *id).collect();
        for id in to_drain {
            self.set_state(now, id, State::Draining);
        }
    }

    fn set_state(&mut self, now: Instant, id: ConnId, state: State) {
        if let Some(conn) = self.conns.get_mut(&id) {
            conn.state = state;
            conn.since = now;
            self.effects.push(Effect::State(id, state));
        }
    }

    /// Suspects a connection. A standby is probed rarely, so its silence is noticed later than that of the main connection. If it was last
    /// heard before that one fell silent, both count as silent since the same time, and calls on either fail together.
    fn suspect(&mut self, now: Instant, id: ConnId) {
        self.set_state(now, id, State::Suspected);
        let Some(conn) = self.conns.get(&id) else { return };
        let beside = self.conns.values().filter(|c| {
            c.datacenter == conn.datacenter
                && c.gateway == conn.gateway
                && matches!(c.state, State::Suspected | State::Lost)
                && c.silent_since > conn.last_heard
        });
        let silent = beside.map(|c| c.silent_since).min().map_or(now, |since| since.min(now));
        if let Some(conn) = self.conns.get_mut(&id) {
            conn.silent_since = silent;
        }
    }

    fn drop_conn(&mut self, id: ConnId, code: CloseCode) {
        if self.conns.remove(&id).is_some() {
            self.effects.push(Effect::State(id, State::Closed));
            self.effects.push(Effect::Close(id, code));
        }
    }

    fn on_connected(
        &mut self,
        now: Instant,
        id: ConnId,
        dialled: Option<(String, u64)>,
        datacenter: String,
        kind: TransportKind,
    ) {
        if datacenter == self.own {
            if let Some((key, _)) = dialled
                && let Some(dialing) = self.dialings.get_mut(&key)
            {
                dialing.reached_own_datacenter(now, &mut self.rng);
            }
            self.effects.push(Effect::Close(id, CloseCode::OwnSite));
            return;
        }

        // The silent link recovered while we dialled: keep it, with its calls in flight.
        let identity = dialled.as_ref().and_then(|(key, _)| self.dialings.get(key)?.identity());
        let has_recovered = identity.is_some_and(|(dc, gateway)| {
            self.conns.values().any(|c| {
                c.state == State::Up
                    && !c.renew
                    && c.kind.is_quic() == kind.is_quic()
                    && c.datacenter == dc
                    && c.gateway.as_deref() == Some(gateway)
            })
        });
        if has_recovered {
            self.effects.push(Effect::Close(id, CloseCode::Superseded));
            return;
        }

        let expected = dialled.as_ref().and_then(|(key, attempt)| {
            let standby = self.standbys.iter().find(|(_, standby)| standby.is_attempt(*attempt));
            let discovered = self.dialings.get(key).and_then(|dialing| dialing.target.learnt.as_ref());
            Some((*attempt, discovered.or(standby.map(|(identity, _)| identity))?.1.clone()))
        });
        let dialled = dialled.map(|(key, attempt)| {
            if let Some(dialing) = self.dialings.get_mut(&key) {
                dialing.connected(now, attempt, kind);
            }
            key
        });

        self.conns.insert(
            id,
            Conn {
                datacenter,
                kind,
                gateway: None,
                incarnation: 0,
                dialled,
                expected,
                state: State::Greeting,
                since: now,
                rtt: Duration::ZERO,
                last_heard: now,
                silent_since: now,
                probe_sent_at: None,
                misses: 0,
                next_probe: if kind == TransportKind::Relay { now } else { now + PROBE_INTERVAL },
                active: kind == TransportKind::Relay,
                tcp_closed_at: None,
                renew: false,
                peer_is_draining: false,
                transferred: None,
            },
        );
    }

    fn on_greeting(&mut self, now: Instant, id: ConnId, gateway: String, incarnation: u64) {
        let Some(conn) = self.conns.get_mut(&id) else { return };
        if conn.state != State::Greeting {
            return;
        }

        // Behind a shared address, another gateway may answer than the one that was dialled.
        if let Some((attempt, _)) = conn.expected.take_if(|(_, expected)| *expected != gateway)
            && !self.on_other_gateway(now, id, attempt, &gateway)
        {
            return;
        }

        let Some(conn) = self.conns.get_mut(&id) else { return };
        conn.gateway = Some(gateway.clone());
        conn.incarnation = incarnation;
        let datacenter = conn.datacenter.clone();
        let dialled = conn.dialled.clone();
        let class = conn.kind.class();
        if let Some(dialing) = dialled.as_ref().and_then(|key| self.dialings.get_mut(key)) {
            dialing.set_identity(&datacenter, &gateway);
        }
        self.set_state(now, id, State::Up);

        // The newest connection replaces an older one dialled from the same end, and any that is silent. Two that were dialled from both
        // ends at once both stay: if each end chose one, both might be closed.
        let older: Vec<ConnId> = self
            .conns
            .iter()
            .filter(|(other, c)| {
                **other != id
                    && c.datacenter == datacenter
                    && c.gateway.as_deref() == Some(gateway.as_str())
                    // A TCP connection stands beside QUIC, and a relayed link beside both.
                    && c.kind.class() == class
                    && (c.dialled.is_some() == dialled.is_some() || matches!(c.state, State::Suspected | State::Lost))
                    && c.state != State::Draining
            })
            .map(|(other, _)| *other)
            .collect();

        for other in older {
            let works = |c: &&Conn| c.state == State::Up && c.incarnation == incarnation && life != 0;
            let Some(old) = self.conns.get(&other).filter(works) else {
                self.drop_conn(other, CloseCode::Superseded);
                continue;
            };
            // The old connection recovered during the dial, or two targets led to one gateway: its calls in flight may finish.
            if dialled.is_some() {
                self.set_state(now, other, State::Draining);
                self.effects.push(Effect::Farewell(other));
            } else if now.saturating_duration_since(old.since) >= SIMULTANEOUS_DIAL_WINDOW {
                self.set_state(now, other, State::Draining);
            }
        }

        self.drain_replaced(now);
    }

    /// Whether this end sends its greeting first. Not if several gateways share the dialled address: another one may answer that has a link
    /// already, and would replace it with this one.
    pub fn greets_first(&self, conn: ConnId) -> bool {
        let Some(conn) = self.conns.get(&conn) else { return false };
        let Some((_, expected)) = &conn.expected else { return true };
        !self.is_dialled_with_others(&conn.datacenter, expected)
    }

    /// Whether other gateways of the datacenter are dialled at an address of this one.
    fn is_dialled_with_others(&self, datacenter: &str, gateway: &str) -> bool {
        let there = || self.dialings.values().filter(|d| d.datacenter() == Some(datacenter));
        let is_it = |d: &&Dialing| d.identity().is_some_and(|(_, name)| name == gateway);
        let dialled: BTreeSet<&String> = there().filter(is_it).flat_map(|d| &d.target.addresses).collect();
        there().filter(|d| !is_it(d)).flat_map(|d| &d.target.addresses).any(|address| dialled.contains(address))
    }

    /// Whether packets of the connection may pass through another gateway behind the same address.
    pub fn may_be_forwarded(&self, conn: ConnId) -> bool {
        self.conns.get(&conn).is_some_and(|conn| self.is_behind_shared_address(conn))
    }

    /// As [`Links::may_be_forwarded`]. If it is TCP, it breaks with that gateway.
    fn is_behind_shared_address(&self, conn: &Conn) -> bool {
        match &conn.gateway {
            Some(gateway) if conn.dialled.is_some() => self.is_dialled_with_others(&conn.datacenter, gateway),
            _ => self.shares_address,
        }
    }

    /// Handles an answer from another gateway of the datacenter, which shares the address; the expected one is down, or of an older release
    /// that the others do not forward to. Returns whether to keep the connection: only if it is the first to the gateway that answered.
    fn on_other_gateway(&mut self, now: Instant, id: ConnId, attempt: u64, gateway: &str) -> bool {
        let Some(conn) = self.conns.get(&id) else { return false };
        let datacenter = conn.datacenter.clone();
        let class = conn.kind.class();

        if let Some(dialing) = conn.dialled.as_ref().and_then(|key| self.dialings.get_mut(key)) {
            dialing.other_gateway_answered(now, gateway, &mut self.rng);
        }
        for standby in self.standbys.values_mut() {
            standby.ended(now, attempt, "another gateway answered, which shares the address", &mut self.rng);
        }

        let linked = self.conns.iter().any(|(other, c)| {
            let same = c.datacenter == datacenter && c.gateway.as_deref() == Some(gateway) && c.kind.class() == class;
            *other != id && same && c.state == State::Up && !c.renew
        });
        if linked {
            self.drop_conn(id, CloseCode::Superseded);
        } else if let Some(conn) = self.conns.get_mut(&id) {
            conn.dialled = Some(learnt_key(&datacenter, gateway));
        }
        !linked
    }

    /// Whether the connection is a standby: not QUIC, while QUIC to the same gateway works.
    fn is_standby(&self, id: ConnId) -> bool {
        let Some(conn) = self.conns.get(&id).filter(|c| !c.kind.is_quic()) else { return false };
        self.conns.values().any(|c| {
            c.kind.is_quic() && c.state == State::Up && c.datacenter == conn.datacenter && c.gateway == conn.gateway
        })
    }

    /// Processes a sign of life that arrived between `since` and now.
    fn on_sign_of_life(&mut self, now: Instant, id: ConnId, rtt: Duration, since: Instant) {
        let standby = self.is_standby(id);
        let Some(conn) = self.conns.get_mut(&id) else { return };

        conn.rtt = rtt;
        conn.last_heard = now;
        let has_recovered = std::mem::take(&mut conn.misses) > 0;
        // Packets sent before the gateway died may arrive up to a round trip later. Anything after that proves that it lives, and normal
        // timeouts apply again.
        conn.tcp_closed_at = conn.tcp_closed_at.filter(|at| since < *at + TCP_CLOSED_PROBE_DELAY.max(rtt));

        // The outstanding probe counts as answered: schedule the next one.
        if conn.probe_sent_at.take().is_some() {
            let interval = match conn.relayed() {
                _ if conn.tcp_closed_at.is_some() => rtt.max(TCP_CLOSED_PROBE_DELAY),
                true if conn.active && !standby => RELAY_PROBE_INTERVAL,
                true => STANDBY_PROBE_INTERVAL,
                // After a silence the round trip has to be measured soon.
                false if standby && !has_recovered => STANDBY_PROBE_INTERVAL,
                false => PROBE_INTERVAL,
            };
            conn.next_probe = now + interval;
        }

        if matches!(conn.state, State::Suspected | State::Lost) {
            self.set_state(now, id, State::Up);
        }
    }

    fn on_closed(&mut self, now: Instant, id: ConnId, end: End, reason: String) {
        let Some(conn) = self.conns.remove(&id) else { return };
        self.effects.push(Effect::State(id, State::Closed));

        let was_greeted_over_tcp =
            matches!(conn.kind, TransportKind::Tcp | TransportKind::Proxy) && conn.gateway.is_some();
        let may_be_forwarded = self.is_behind_shared_address(&conn);
        if may_be_forwarded && conn.state == State::Up {
            self.broken.insert(conn.datacenter.clone(), now);
        }

        if end == End::Gone && was_greeted_over_tcp && conn.state != State::Draining && !may_be_forwarded {
            // The kernel of a killed gateway closes TCP at once; probe QUIC to confirm.
            for other in self.conns.values_mut().filter(|c| {
                c.datacenter == conn.datacenter
                    && c.gateway == conn.gateway
                    && c.incarnation == conn.incarnation
                    && c.kind.is_quic()
            }) {
                other.tcp_closed_at = Some(now);
                other.probe_sent_at = None;
                other.next_probe = now;
            }
        }

        if let Some(dialing) = conn.dialled.and_then(|key| self.dialings.get_mut(&key)) {
            dialing.ended(now, end, reason, &mut self.rng);
        }
    }

    /// Discounts a pause of this process, in which it read nothing: it is no silence of the peers.
    fn discount_pause(&mut self, now: Instant) {
        let late = self.conns.values().map(|conn| now.saturating_duration_since(conn.due())).max();
        let Some(late) = late.filter(|late| *late >= PROCESS_PAUSE_THRESHOLD) else { return };
        tracing::debug!(late_ms = late.as_millis(), "timers of links fired late");
        for conn in self.conns.values_mut() {
            // Operators are shown since when a connection is up, and no timer depends on it.
            let since = (conn.state != State::Up).then_some(&mut conn.since);
            let times = [&mut conn.last_heard, &mut conn.silent_since, &mut conn.next_probe];
            let optional = [&mut conn.probe_sent_at, &mut conn.tcp_closed_at, &mut conn.transferred];
            for at in times.into_iter().chain(since).chain(optional.into_iter().flatten()) {
                *at = (*at + late).min(now);
            }
        }
    }

    fn on_tick(&mut self, now: Instant) {
        self.discount_pause(now);

        let due: Vec<ConnId> = self.conns.iter().filter(|(_, c)| c.due() <= now).map(|(id, _)| *id).collect();
        for id in due {
            let Some(conn) = self.conns.get_mut(&id) else { continue };

            // Close the connection if its state has timed out.
            let age = now.saturating_duration_since(conn.since);
            match conn.state {
                State::Greeting if age >= GREETING_TIMEOUT => {
                    self.drop_conn(id, CloseCode::Silent);
                    continue;
                }
                State::Draining if now >= conn.drained_at() => {
                    self.drop_conn(id, CloseCode::Stopping);
                    continue;
                }
                State::Lost if age >= LOST_TIMEOUT => {
                    self.drop_conn(id, CloseCode::Silent);
                    continue;
                }
                _ => {}
            }

            // Count a probe that was not answered in time.
            if conn.probe_sent_at.is_some_and(|probe_sent_at| probe_sent_at + conn.probe_timeout() <= now) {
                conn.misses = conn.misses.saturating_add(1);
                conn.probe_sent_at = None;
                conn.next_probe = now;
                if conn.state == State::Up {
                    self.probe_others(now, id);
                }
            }

            let missed = self.conns.get(&id).is_some_and(|c| c.state == State::Up && c.misses > 0);
            let beside = missed && self.other_just_suspected(now, id);
            let awaits_dial = self.state(id) == State::Suspected && self.is_dialled_again(id);
            let Some(conn) = self.conns.get_mut(&id) else { continue };

            // Send the next probe.
            if conn.probe_sent_at.is_none() && conn.next_probe <= now {
                conn.probe_sent_at = Some(now);
                self.effects.push(Effect::Probe(id));
            }

            let tcp_closed_at = conn.tcp_closed_at.is_some();
            // The peer gets time to answer, counted from the break of the TCP connection: the network may just have recovered. QUIC's next
            // retransmission comes after at most as long as the silence lasted (RFC 9002, 6.2.1). A firewall that loses its state breaks
            // TCP, too: an end that can dial lets the first dial decide.
            let tcp_grace_is_over = !awaits_dial
                && conn.tcp_closed_at.is_some_and(|at| {
                    let silent = at.saturating_duration_since(conn.last_heard);
                    now >= at + TCP_CLOSED_PROBE_TIMEOUT.max(conn.rtt * 2).max(silent)
                });

            // Change the state if enough probes were missed.
            if conn.state == State::Greeting && conn.dialled.is_some() && conn.misses >= MISSES_TO_SUSPECT {
                // The handshake got through, but nothing after it: UDP is partly blocked.
                self.drop_conn(id, CloseCode::Silent);
            } else if conn.state == State::Up
                && (conn.misses >= MISSES_TO_SUSPECT || (tcp_closed_at || beside) && conn.misses > 0)
            {
                self.suspect(now, id);
                self.probe_others(now, id);
            } else if conn.state == State::Suspected
                && (now >= conn.silent_since + SUSPECT_TIMEOUT || tcp_grace_is_over && conn.misses > MISSES_TO_SUSPECT)
            {
                self.set_state(now, id, State::Lost);
            }
        }
    }

    /// Whether the gateway of this connection is being dialled, and no attempt has failed yet.
    fn is_dialled_again(&self, id: ConnId) -> bool {
        let to = self.conns.get(&id).and_then(|conn| Some((conn.datacenter.as_str(), conn.gateway.as_deref()?)));
        to.is_some() && self.dialings.values().any(|dialing| dialing.identity() == to && dialing.is_first_attempt())
    }

    /// Other connections to the same gateway; they are probed from the first missed probe on, since they may have to take over.
    fn others_to_gateway(&self, id: ConnId) -> impl Iterator<Item = ConnId> {
        let conn = self.conns.get(&id);
        self.conns.iter().filter_map(move |(other, c)| {
            let conn = conn?;
            let same = conn.gateway.is_some() && c.gateway == conn.gateway && c.datacenter == conn.datacenter;
            (*other != id && same).then_some(*other)
        })
    }

    fn probe_others(&mut self, now: Instant, id: ConnId) {
        for other in self.others_to_gateway(id).collect::<Vec<_>>() {
            if let Some(other) = self.conns.get_mut(&other).filter(|c| c.probe_sent_at.is_none()) {
                other.next_probe = other.next_probe.min(now);
            }
        }
    }

    /// Whether another connection to the same gateway was suspected just now. Then a single missed probe is no accident: the network is
    /// down. A long-standing suspicion says nothing about connections that worked since.
    fn other_just_suspected(&self, now: Instant, id: ConnId) -> bool {
        let mut beside = self.others_to_gateway(id).filter_map(|other| self.conns.get(&other));
        beside.any(|c| {
            let just_now = now.saturating_duration_since(c.since) < PROBE_TIMEOUT * 2;
            !c.relayed() && c.state == State::Suspected && just_now
        })
    }

    fn set_targets(&mut self, now: Instant, targets: Vec<Target>) {
        let keys: BTreeSet<String> = targets.iter().map(|t| t.key.clone()).collect();
        self.dialings.retain(|key, _| keys.contains(key));
        for target in targets {
            match self.dialings.get_mut(&target.key) {
                Some(dialing) => dialing.update(now, target),
                None => {
                    let answered = self.remembered.contains(&target.key);
                    self.dialings.insert(target.key.clone(), Dialing::new(now, target, answered, &mut self.rng));
                }
            }
        }
    }

    /// Starts the dials that are due, within the limits.
    fn schedule_dials(&mut self, now: Instant) {
        let mut ready = Vec::new();
        for (key, dialing) in &mut self.dialings {
            let direct = || self.conns.values().filter(|c| !c.relayed());
            let own = |c: &&Conn| c.dialled.as_ref() == Some(key) && matches!(c.state, State::Up | State::Greeting);
            let same = |c: &Conn| {
                let to = |(dc, gw): (&str, &str)| c.datacenter == dc && c.gateway.as_deref() == Some(gw);
                c.state == State::Up && !c.renew && dialing.identity().is_some_and(to)
            };
            // A connection to be replaced is dialled anew even while another one to the gateway is up.
            let linked =
                direct().filter(own).any(|c| !c.renew) || (direct().filter(own).count() == 0 && direct().any(same));
            if linked {
                dialing.set_connected(direct().filter(own).all(|c| c.state == State::Up));
                continue;
            }

            dialing.advance(now, &mut self.rng);
            if let Some((answered, since)) = dialing.ready(now) {
                ready.push((!answered, since, key.clone()));
            }
        }

        if !ready.is_empty() {
            // Gateways that answered before come first, then those that have waited longest.
            ready.sort();
            self.start_dials(now, ready.into_iter().map(|(.., key)| key));
        }
        self.dial_standbys(now);
    }

    /// Starts attempts in this order; those beyond a limit stay queued.
    fn start_dials(&mut self, now: Instant, ready: impl Iterator<Item = String>) {
        // Count the attempts in flight against each limit.
        let mut all = 0;
        let mut new = 0;
        let mut each = BTreeMap::<String, usize>::new();
        let mut new_addresses = BTreeMap::<String, usize>::new();
        for dialing in self.dialings.values() {
            let Some((datacenter, answered)) = dialing.attempt_in_flight() else { continue };
            *new_addresses.entry(datacenter.to_owned()).or_default() += dialing.new_addresses();
            all += 1;
            new += usize::from(!answered);
            *each.entry(datacenter.to_owned()).or_default() += 1;
        }

        for key in ready {
            let Some(dialing) = self.dialings.get_mut(&key) else { continue };
            if let Some((datacenter, _)) = dialing.target.learnt.clone() {
                let addresses = new_addresses.entry(datacenter.clone()).or_default();
                let there = each.entry(datacenter).or_default();
                let unproven_addresses = dialing.new_addresses();
                let is_full = *there >= MAX_DIALS_PER_DATACENTER
                    || unproven_addresses > 0 && *addresses + unproven_addresses > dial::MAX_UNPROVEN_ADDRESSES;
                let answered = dialing.ready(now).is_some_and(|(answered, _)| answered);
                if all >= MAX_DIALS || is_full || !answered && new >= MAX_UNPROVEN_DIALS {
                    if dialing.queue()
                        && is_full
                        && let Some(datacenter) = dialing.datacenter()
                    {
                        self.effects.push(Effect::Queued(datacenter.to_owned()));
                    }
                    continue;
                }

                all += 1;
                new += usize::from(!answered);
                *there += 1;
                *addresses += unproven_addresses;
            }

            dialing.start(now, &mut self.attempts);
            self.effects.push(dialing.effect());
        }
    }

    /// Dials a TCP standby beside QUIC, and QUIC to return to beside TCP.
    fn dial_standbys(&mut self, now: Instant) {
        let up: BTreeSet<(&str, &str, bool)> = self
            .conns
            .values()
            .filter(|c| !c.relayed() && c.state == State::Up && !c.renew)
            .filter_map(|c| Some((c.datacenter.as_str(), c.gateway.as_deref()?, c.kind.is_quic())))
            .collect();

        // Find the gateways that are linked over only one of QUIC and TCP.
        let mut missing: BTreeMap<(String, String), MissingLink> = BTreeMap::new();
        for dialing in self.dialings.values() {
            let Some((dc, gateway)) = dialing.identity() else { continue };
            let quic = match (up.contains(&(dc, gateway, true)), up.contains(&(dc, gateway, false))) {
                (true, false) => false,
                (false, true) => true,
                _ => continue,
            };
            let link = missing.entry((dc.to_owned(), gateway.to_owned())).or_default();
            link.quic = quic;
            link.addresses.extend(dialing.target.addresses.iter().cloned());
            link.peer_dials_first |= dialing.target.patient;
        }

        self.standbys.retain(|identity, standby| missing.get(identity).is_some_and(|link| link.quic == standby.quic));
        for (identity, MissingLink { addresses, peer_dials_first, quic }) in missing {
            let rng = &mut self.rng;
            let standby =
                self.standbys.entry(identity.clone()).or_insert_with(|| Standby::new(now, quic, peer_dials_first, rng));
            self.effects.extend(standby.start(now, &identity, addresses, &mut self.attempts, &mut self.rng));
        }
    }
}
