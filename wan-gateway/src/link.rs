//! State machine of links: the life of connections from handshake to close, and repeated dialling of targets that are not linked.
//!
//! [`Links`] handles both, since each decision concerns both: a silent connection starts a dial in parallel, an accepted connection ends
//! one. Every state has a timer. `driver.rs` carries out the effects.

pub(crate) mod connection;
mod dial;
mod event;
mod lifecycle;
mod liveness;
pub(crate) mod peer_limits;
mod queries;
mod scheduler;
#[cfg(test)]
mod simulation;
mod standby;
#[cfg(test)]
mod tests;
mod timeouts;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use rand::rngs::StdRng;

use self::dial::Dialing;
pub use self::event::{Effect, Event, State, Target, learnt_key};
pub use self::scheduler::{MAX_DIALS, MAX_DIALS_PER_DATACENTER, MAX_UNPROVEN_DIALS};
use self::standby::Standby;
pub use self::timeouts::{
    DRAIN_IDLE_TIMEOUT, GREETING_TIMEOUT, LOST_TIMEOUT, MAX_DRAIN_TIME, MISSES_TO_SUSPECT, PROBE_INTERVAL,
    PROBE_TIMEOUT, REDIAL_TIMEOUT, RELAY_PROBE_INTERVAL, RELAY_PROBE_TIMEOUT, STANDBY_PROBE_INTERVAL,
    SUSPECT_PROBE_INTERVAL, SUSPECT_TIMEOUT, TCP_CLOSED_PROBE_TIMEOUT,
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

/// The state machine.
#[derive(Debug)]
pub struct Links {
    /// Our datacenter.
    own: String,
    /// Whether other gateways of our datacenter are dialled at our address.
    shares_address: bool,
    /// When a working link behind a shared address last broke, by datacenter.
    broken: BTreeMap<String, Instant>,
    conns: BTreeMap<ConnId, Conn>,
    /// The progress of dialling each target, by its key.
    dialings: BTreeMap<String, Dialing>,
    /// Standby dials, by datacenter and gateway.
    standbys: BTreeMap<(String, String), Standby>,
    /// Keys of targets that were linked before the last restart.
    remembered: BTreeSet<String>,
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

    /// Takes the pending effects, in order.
    pub fn effects(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.effects)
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

    fn set_state(&mut self, now: Instant, id: ConnId, state: State) {
        if let Some(conn) = self.conns.get_mut(&id) {
            conn.state = state;
            conn.since = now;
            self.effects.push(Effect::State(id, state));
        }
    }

    fn drop_conn(&mut self, id: ConnId, code: CloseCode) {
        if self.conns.remove(&id).is_some() {
            self.effects.push(Effect::State(id, State::Closed));
            self.effects.push(Effect::Close(id, code));
        }
    }
}
