//! The simulated network between gateways, and its clock.

mod checks;
mod faults;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::{Duration, Instant};

use causeway_gateway::link::{ConnId, Effect, Event};
use causeway_gateway::transport::{CloseCode, DelayedTransport, End, TransportKind};
use causeway_proto::federation::v1::{GatewayRecord, GossipFrame};
use prost::Message;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::station::{Inventory, Plan, SimGateway, SimLink};

/// Idle timeout of QUIC.
const IDLE_TIMEOUT: Duration = Duration::from_secs(6);
/// Shortest retransmission timeout of QUIC and TCP.
const MIN_RETRANSMISSION_TIMEOUT: Duration = Duration::from_millis(30);
/// Times at which handshake packets are sent.
const HANDSHAKE_FLIGHTS_MS: [u64; 4] = [0, 300, 900, 2100];
/// Bytes of a probe, of the payload of a full packet, of the headers of IP, UDP and QUIC, and of
/// what each end sends in a handshake.
const PROBE_BYTES: usize = 18;
const PACKET_BYTES: usize = 1150;
const HEADER_BYTES: usize = 60;
const HANDSHAKE_BYTES: usize = 3000;
/// Initial wall clock: 2026, in Unix milliseconds.
const EPOCH_MS: i64 = 1_767_225_600_000;

/// Largest error of a wall clock, in milliseconds. Two of them may differ by an hour, as for
/// certificates; records need part of that.
pub const MAX_CLOCK_ERROR_MS: i64 = 25 * 60_000;

/// Content of a packet.
#[derive(Debug, Clone)]
enum Payload {
    Frame(Rc<GossipFrame>),
    Inventory(Rc<Inventory>),
    Probe(u64),
    Pong,
    Drain,
    Gone(Option<CloseCode>),
}

impl Payload {
    fn bytes(&self) -> usize {
        match self {
            Self::Frame(frame) => frame.encoded_len(),
            Self::Inventory(inventory) => inventory.items.len() * 8,
            Self::Probe(_) | Self::Pong | Self::Drain | Self::Gone(_) => PROBE_BYTES,
        }
    }
}

/// What a gateway has spent. Acknowledgements of the transport are not counted, nor the bytes of
/// signatures.
#[derive(Debug, Clone, Copy, Default)]
pub struct Cost {
    /// Packets sent, and their bytes with all headers.
    pub packets: usize,
    pub bytes: usize,
    /// Attempts to dial.
    pub dials: usize,
    /// New versions of records, of which a real gateway verifies the signature.
    pub records: usize,
}

impl Cost {
    fn add(&mut self, bytes: usize) {
        let packets = bytes.div_ceil(PACKET_BYTES).max(1);
        self.packets += packets;
        self.bytes += bytes + packets * HEADER_BYTES;
    }
}

#[derive(Debug)]
enum SimEvent {
    /// A handshake reaches the other end.
    Handshake {
        from: usize,
        incarnation: u32,
        key: String,
        attempt: u64,
        to: usize,
        kind: TransportKind,
    },
    /// A dial ends at the dialling gateway.
    Dialled {
        at: usize,
        incarnation: u32,
        key: String,
        attempt: u64,
        wire: Option<usize>,
    },
    /// A packet is sent reliably; `times`: retransmissions so far.
    Send {
        wire: usize,
        to: usize,
        load: Payload,
        times: u32,
    },
    /// A packet arrives.
    Arrive {
        wire: usize,
        to: usize,
        load: Payload,
    },
    /// QUIC probes for an acknowledgement, with two packets.
    Ping {
        wire: usize,
        from: usize,
        chain: u64,
        times: u32,
    },
    /// An acknowledgement arrives.
    Acked {
        wire: usize,
        to: usize,
    },
    /// A fault ends.
    Heal {
        a: usize,
        b: usize,
    },
    Unblock {
        a: usize,
        b: usize,
    },
    Calm,
    Revive(usize),
    /// A pause may be over.
    Resume(usize),
}

#[derive(Debug)]
struct WireEnd {
    station: usize,
    incarnation: u32,
    conn: Option<ConnId>,
    last_heard: Instant,
    chain: u64,
    pinging: bool,
}

#[derive(Debug)]
struct Wire {
    kind: TransportKind,
    ends: [WireEnd; 2],
}

/// Data for checking invariants.
#[derive(Debug, Default)]
struct Invariants {
    /// The first seen content of each record's version, which must never change.
    first_seen: BTreeMap<(String, String, u64, u64), GatewayRecord>,
    /// The newest version of each record that each incarnation of a gateway received.
    taken: BTreeMap<(usize, u32, String, String), (u64, u64)>,
}

pub struct World {
    pub seed: u64,
    pub now: Instant,
    pub start: Instant,
    pub rng: StdRng,
    pub gateways: Vec<SimGateway>,
    pub loss: f64,
    /// Probability that an update arrives twice.
    pub twice: f64,
    /// One-way delays.
    pub delays: Vec<Vec<Duration>>,
    /// Pairs of gateways between which nothing passes, by direction.
    cut: BTreeMap<(usize, usize), u32>,
    no_udp: BTreeMap<(usize, usize), u32>,
    walls: BTreeSet<(usize, usize)>,
    /// Gateways of removed datacenters.
    pub removed: BTreeSet<usize>,
    /// Gateways of datacenters that have not joined yet.
    pub outside: BTreeSet<usize>,
    /// Until when each process is paused, and the events that wait for it.
    paused: Vec<(Instant, Vec<SimEvent>)>,
    storm: u32,
    wires: Vec<Wire>,
    queue: BTreeMap<(Instant, u64), SimEvent>,
    wakes: Vec<Option<Instant>>,
    /// Time of the next check for idle connections, and the number of checks.
    next_idle_check: Instant,
    idle_checks: u32,
    sequence: u64,
    invariants: Invariants,
    /// What each gateway has spent so far.
    pub costs: Vec<Cost>,
    /// Number of events so far.
    pub count: u64,
    /// How often tables alone would have sent a call back.
    pub turned: u64,
}

fn pair(a: usize, b: usize) -> (usize, usize) {
    (a.min(b), a.max(b))
}

impl World {
    pub fn new(seed: u64, plans: Vec<Plan>, walls: BTreeSet<(usize, usize)>) -> Self {
        #[allow(clippy::disallowed_methods, reason = "an instant to count from")]
        let start = Instant::now();
        let mut rng = StdRng::seed_from_u64(seed);
        let n = plans.len();
        let mut delays = vec![vec![Duration::ZERO; n]; n];
        for (a, b) in (0..n).flat_map(|a| (0..a).map(move |b| (a, b))) {
            let delay = Duration::from_millis(rng.random_range(5..75));
            delays[a][b] = delay;
            delays[b][a] = delay;
        }

        let gateways: Vec<SimGateway> = plans
            .into_iter()
            .enumerate()
            .map(|(i, plan)| {
                let skew = if rng.random_bool(0.2) {
                    rng.random_range(-MAX_CLOCK_ERROR_MS..MAX_CLOCK_ERROR_MS)
                } else {
                    0
                };
                let wall = EPOCH_MS + skew + i64::try_from(i).unwrap();
                let mut station = SimGateway::new(plan, start, wall, 1, rng.random(), Vec::new());
                station.clock = skew;
                station
            })
            .collect();

        Self {
            seed,
            now: start,
            start,
            rng,
            wakes: vec![Some(start); gateways.len()],
            paused: gateways.iter().map(|_| (start, Vec::new())).collect(),
            costs: vec![Cost::default(); gateways.len()],
            gateways,
            loss: 0.02,
            twice: 0.01,
            delays,
            cut: BTreeMap::new(),
            no_udp: BTreeMap::new(),
            walls,
            removed: BTreeSet::new(),
            outside: BTreeSet::new(),
            storm: 0,
            wires: Vec::new(),
            queue: BTreeMap::new(),
            next_idle_check: start,
            idle_checks: 0,
            sequence: 0,
            invariants: Invariants::default(),
            count: 0,
            turned: 0,
        }
    }

    /// Has all gateways sign their records. Call it before the start.
    pub fn sign_records(&mut self) {
        self.gateways.iter_mut().for_each(SimGateway::sign_records);
    }

    pub fn at(&self) -> String {
        format!(
            "seed {} at {:.3} s",
            self.seed,
            (self.now - self.start).as_secs_f64()
        )
    }

    fn schedule(&mut self, at: Instant, what: SimEvent) {
        self.sequence += 1;
        self.queue.insert((at.max(self.now), self.sequence), what);
    }

    fn open(&self, a: usize, b: usize, kind: TransportKind) -> bool {
        let between = pair(a, b);
        let cut = self.walls.contains(&between) || self.cut.contains_key(&(a, b));
        let dropped = kind.is_quic() && self.no_udp.contains_key(&between);
        !cut && !dropped
    }

    /// Whether a handshake passes.
    fn open_both_ways(&self, a: usize, b: usize, kind: TransportKind) -> bool {
        self.open(a, b, kind) && self.open(b, a, kind)
    }

    /// Whether a client at one gateway would get an answer from the other without a link.
    #[allow(dead_code, reason = "for tests/federation")]
    pub fn can_dial(&self, from: usize, to: usize) -> bool {
        self.runs(to) && self.open_both_ways(from, to, TransportKind::Tcp)
    }

    /// Whether two gateways have a connection.
    #[allow(dead_code, reason = "for the streams of tests/federation")]
    pub fn is_linked(&self, a: usize, b: usize) -> bool {
        let leads = |link: &SimLink| self.wires[link.wire].ends[1 - link.end].station == b;
        self.gateways[a].alive
            && self.gateways[b].alive
            && self.gateways[a].connections.values().any(leads)
    }

    /// Number of QUIC connections that were ever made.
    pub fn quic_connections_made(&self) -> usize {
        self.wires.iter().filter(|wire| wire.kind.is_quic()).count()
    }

    /// Number of QUIC connections that are open at a gateway.
    pub fn quic_connections_at(&self, i: usize) -> usize {
        self.gateways[i]
            .connections
            .values()
            .filter(|link| self.wires[link.wire].kind.is_quic())
            .count()
    }

    /// Whether a gateway's process is running.
    pub fn runs(&self, i: usize) -> bool {
        self.gateways[i].alive && self.paused[i].0 <= self.now
    }

    /// Whether data on a connection between two gateways passes, and is read.
    #[allow(dead_code, reason = "for the streams of tests/federation")]
    pub fn passes(&self, from: usize, to: usize) -> bool {
        if !self.runs(from) || !self.runs(to) {
            return false;
        }
        let leads = |link: &&SimLink| self.wires[link.wire].ends[1 - link.end].station == to;
        let mut between = self.gateways[from].connections.values().filter(leads);
        between.any(|link| self.open(from, to, self.wires[link.wire].kind))
    }

    fn lost(&mut self) -> bool {
        let loss = if self.storm > 0 { 0.3 } else { self.loss };
        loss > 0.0 && self.rng.random_bool(loss)
    }

    fn delay(&mut self, a: usize, b: usize) -> Duration {
        self.delays[a][b].mul_f64(self.rng.random_range(1.0..1.15))
    }

    /// The other gateway on a wire, this one, and the transport.
    fn route(&self, wire: usize, to: usize) -> (usize, usize, TransportKind) {
        let w = &self.wires[wire];
        (w.ends[1 - to].station, w.ends[to].station, w.kind)
    }

    /// The connection at an end, if it is open in the incarnation that made it.
    fn conn(&self, wire: usize, end: usize) -> Option<(usize, ConnId)> {
        let e = &self.wires[wire].ends[end];
        let station = &self.gateways[e.station];
        let conn = e.conn?;
        (station.alive
            && station.incarnation == e.incarnation
            && station.connections.contains_key(&conn))
        .then_some((e.station, conn))
    }

    /// The gateway that answers at this address. If several share it, any may receive the packets,
    /// and forwards them while it knows the right one.
    fn gateway_at(&mut self, address: &str, expected: Option<&str>) -> usize {
        let first: usize = address.parse().unwrap();
        let shares = |(i, it): &(usize, &SimGateway)| {
            *i == first || it.plan.addresses.iter().any(|at| at == address)
        };
        let all: Vec<usize> = self
            .gateways
            .iter()
            .enumerate()
            .filter(shares)
            .map(|(i, _)| i)
            .collect();
        if all.len() < 2 {
            return first;
        }
        let any = all[self.rng.random_range(0..all.len())];
        let knows = self.runs(any) && self.rng.random_bool(0.9);
        let expected = all
            .into_iter()
            .find(|i| expected.is_some_and(|name| self.gateways[*i].plan.gateway == name));
        expected.filter(|i| knows && self.runs(*i)).unwrap_or(any)
    }

    fn dial(
        &mut self,
        i: usize,
        (key, attempt): (String, u64),
        (addresses, expect, expected): (&[String], Option<&str>, Option<&str>),
        transports: &[DelayedTransport],
        deadline: Duration,
    ) {
        let incarnation = self.gateways[i].incarnation;
        self.costs[i].dials += 1;
        self.costs[i].add(PACKET_BYTES);
        let mut best: Option<(Duration, usize, TransportKind)> = None;
        for transport in transports.iter().filter(|t| t.kind != TransportKind::Proxy) {
            for address in addresses {
                let to = self.gateway_at(address, expected);
                let fits = expect.is_none_or(|dc| self.gateways[to].plan.datacenter == dc);
                if !fits || !self.gateways[to].alive || !self.open_both_ways(i, to, transport.kind)
                {
                    continue;
                }
                for flight in HANDSHAKE_FLIGHTS_MS {
                    if self.lost() || self.lost() {
                        continue;
                    }
                    let time = transport.after
                        + Duration::from_millis(flight)
                        + self.delays[i][to].mul_f64(3.0);
                    if time < deadline && best.is_none_or(|b| time < b.0) {
                        best = Some((time, to, transport.kind));
                    }
                    break;
                }
            }
        }

        let now = self.now;
        match best {
            Some((time, to, kind)) => self.schedule(
                now + time,
                SimEvent::Handshake {
                    from: i,
                    incarnation,
                    key,
                    attempt,
                    to,
                    kind,
                },
            ),
            None => self.schedule(
                now + deadline,
                SimEvent::Dialled {
                    at: i,
                    incarnation,
                    key,
                    attempt,
                    wire: None,
                },
            ),
        }
    }

    fn connected(&mut self, wire: usize, end: usize, dialled: Option<(String, u64)>) {
        let (other, at, kind) = self.route(wire, end);
        let now = self.now;
        self.costs[at].add(HANDSHAKE_BYTES);
        let datacenter = self.gateways[other].plan.datacenter.clone();
        let rtt = self.delays[other][at] * 2;
        if self.gateways[at].membership.removed().contains(&datacenter) {
            if let Some((key, attempt)) = dialled {
                let reason = "its datacenter was removed".to_owned();
                self.gateways[at].links.handle(
                    now,
                    Event::DialFailed {
                        key,
                        attempt,
                        reason,
                    },
                );
            }
            return self.send(wire, 1 - end, Payload::Gone(Some(CloseCode::Removed)), 0);
        }

        let station = &mut self.gateways[at];
        let conn = station.next;
        station.next += 1;
        self.wires[wire].ends[end].conn = Some(conn);
        self.wires[wire].ends[end].last_heard = now;
        let sync = causeway_gateway::gateway::control::peer_sync::PeerSync::default();
        station.connections.insert(
            conn,
            SimLink {
                wire,
                end,
                datacenter: datacenter.clone(),
                sync,
                rtt,
            },
        );
        station.links.handle(
            now,
            Event::Connected {
                conn,
                dialled,
                datacenter,
                kind,
            },
        );
        if station.links.state(conn) == causeway_gateway::link::State::Closed {
            station.connections.remove(&conn);
            return;
        }
        station.greet(conn);
    }

    /// Sends a packet with retransmissions.
    fn send(&mut self, wire: usize, to: usize, load: Payload, times: u32) {
        let (from, at, kind) = self.route(wire, to);
        self.costs[from].add(load.bytes());
        let lost = self.lost();
        if self.open(from, at, kind) && !lost {
            let when = self.now + self.delay(from, at);
            self.schedule(when, SimEvent::Arrive { wire, to, load });
        } else if times < 5 {
            let delay = (self.delays[from][at] * 3 + MIN_RETRANSMISSION_TIMEOUT) * 2_u32.pow(times);
            self.schedule(
                self.now + delay,
                SimEvent::Send {
                    wire,
                    to,
                    load,
                    times: times + 1,
                },
            );
        }
    }

    /// Sends a packet once.
    fn send_once(&mut self, wire: usize, to: usize, load: Payload) {
        let (from, at, kind) = self.route(wire, to);
        self.costs[from].add(load.bytes());
        if !self.open(from, at, kind) || self.lost() {
            return;
        }
        if matches!(load, Payload::Frame(_)) && self.rng.random_bool(self.twice) {
            let when = self.now + self.delay(from, at) * 2;
            self.schedule(
                when,
                SimEvent::Arrive {
                    wire,
                    to,
                    load: load.clone(),
                },
            );
        }
        let when = self.now + self.delay(from, at);
        self.schedule(when, SimEvent::Arrive { wire, to, load });
    }

    fn probe(&mut self, wire: usize, end: usize, digest: u64) {
        let (from, at, kind) = self.route(wire, 1 - end);
        if !kind.is_quic() {
            return self.send(wire, 1 - end, Payload::Probe(digest), 0);
        }
        self.send_once(wire, 1 - end, Payload::Probe(digest));
        let e = &mut self.wires[wire].ends[end];
        if !e.pinging {
            e.pinging = true;
            let chain = e.chain;
            let delay = self.delays[from][at] * 2 + MIN_RETRANSMISSION_TIMEOUT;
            self.schedule(
                self.now + delay,
                SimEvent::Ping {
                    wire,
                    from: end,
                    chain,
                    times: 0,
                },
            );
        }
    }

    fn on_sign_of_life(&mut self, wire: usize, end: usize) {
        let e = &mut self.wires[wire].ends[end];
        e.last_heard = self.now;
        e.chain += 1;
        e.pinging = false;
        let (other, at, _) = self.route(wire, end);
        let rtt = self.delays[other][at] * 2;
        if let Some((i, conn)) = self.conn(wire, end) {
            self.gateways[i]
                .links
                .handle(self.now, Event::ProbeAnswered { conn, rtt });
            self.settle(i);
        }
    }

    fn arrive(&mut self, wire: usize, to: usize, load: Payload) {
        let now = self.now;
        let (_, at, kind) = self.route(wire, to);
        self.wires[wire].ends[to].last_heard = now;
        let Some((i, conn)) = self.conn(wire, to) else {
            // A restarted gateway answers with a reset, one that closed the connection repeats
            // that, and a dead one is silent.
            let here = &self.gateways[at];
            let reset = here.incarnation != self.wires[wire].ends[to].incarnation;
            let known = reset || self.wires[wire].ends[to].conn.is_some();
            if here.alive && known && !matches!(load, Payload::Gone(_)) {
                self.send_once(wire, 1 - to, Payload::Gone(None));
            }
            return;
        };
        match load {
            Payload::Frame(frame) => {
                let updates = self.gateways[i].frame(now, conn, &frame);
                self.costs[i].records += updates.len();
                self.check_updates(i, updates);
            }
            Payload::Inventory(inventory) => self.gateways[i].inventory(now, conn, &inventory),
            Payload::Probe(digest) => {
                self.gateways[i].probed(now, conn, digest);
                if kind.is_quic() {
                    self.send_once(wire, 1 - to, Payload::Pong);
                } else {
                    self.send(wire, 1 - to, Payload::Pong, 0);
                }
            }
            Payload::Pong => return self.on_sign_of_life(wire, to),
            Payload::Drain => self.gateways[i].links.handle(now, Event::Drain { conn }),
            Payload::Gone(code) => {
                self.gateways[i].connections.remove(&conn);
                let end = match code {
                    Some(CloseCode::Superseded) => End::Superseded,
                    Some(CloseCode::Removed) => End::Refused,
                    _ => End::Gone,
                };
                self.gateways[i].links.handle(
                    now,
                    Event::Closed {
                        conn,
                        end,
                        reason: "gone".into(),
                    },
                );
            }
        }
        self.settle(i);
    }

    /// Carries out the effects of a gateway.
    pub fn settle(&mut self, i: usize) {
        if self.gateways[i].alive && !self.runs(i) {
            self.wakes[i] = None;
            return;
        }

        loop {
            let now = self.now;
            let station = &mut self.gateways[i];
            station.settle(now);
            let effects = std::mem::take(&mut station.effects);
            let frames = std::mem::take(&mut station.out);
            let inventories = std::mem::take(&mut station.inventories);
            if effects.is_empty() && frames.is_empty() && inventories.is_empty() {
                break;
            }

            for (conn, inventory) in inventories {
                if let Some(link) = self.gateways[i].connections.get(&conn) {
                    let load = Payload::Inventory(Rc::new(inventory));
                    self.send(link.wire, 1 - link.end, load, 0);
                }
            }

            for frame in frames {
                let station = &self.gateways[i];
                let Some(link) = station.connections.get(&frame.conn) else {
                    continue;
                };
                let wire = link.wire;
                let to = 1 - link.end;
                let load = Payload::Frame(Rc::new(station.frame_of(frame.records)));
                if frame.reliable || !self.wires[wire].kind.is_quic() {
                    self.send(wire, to, load, 0);
                } else {
                    self.send_once(wire, to, load);
                }
            }

            for effect in effects {
                match effect {
                    Effect::Dial {
                        key,
                        attempt,
                        addresses,
                        expect,
                        gateway,
                        transports,
                        deadline,
                    } => {
                        let target = (addresses.as_slice(), expect.as_deref(), gateway.as_deref());
                        self.dial(i, (key, attempt), target, &transports, deadline);
                    }
                    Effect::Probe(conn) => {
                        let digest = self.gateways[i].digest();
                        if let Some(link) = self.gateways[i].connections.get(&conn) {
                            let wire = link.wire;
                            let end = link.end;
                            self.probe(wire, end, digest);
                        }
                    }
                    Effect::Close(conn, code) => {
                        if let Some(link) = self.gateways[i].connections.remove(&conn) {
                            self.send(link.wire, 1 - link.end, Payload::Gone(Some(code)), 0);
                        }
                    }
                    // The other end learns of a replacement when the link is closed.
                    Effect::SendDrain(_) | Effect::Queued(_) | Effect::State(..) => {}
                }
            }
        }
        self.wakes[i] = self.gateways[i]
            .next_wakeup()
            .filter(|_| self.gateways[i].alive);
    }

    /// The gateway whose process must run for this event.
    fn needs(&self, what: &SimEvent) -> Option<usize> {
        match what {
            SimEvent::Dialled { at, .. } => Some(*at),
            SimEvent::Arrive { wire, to, .. } | SimEvent::Acked { wire, to } => {
                Some(self.wires[*wire].ends[*to].station)
            }
            // TCP retransmissions are done by the kernel.
            SimEvent::Send { wire, to, .. } if self.wires[*wire].kind.is_quic() => {
                Some(self.wires[*wire].ends[1 - *to].station)
            }
            SimEvent::Ping { wire, from, .. } => Some(self.wires[*wire].ends[*from].station),
            _ => None,
        }
    }

    fn happen(&mut self, what: SimEvent) {
        if let Some(i) = self
            .needs(&what)
            .filter(|i| self.gateways[*i].alive && !self.runs(*i))
        {
            return self.paused[i].1.push(what);
        }
        match what {
            SimEvent::Handshake {
                from,
                incarnation,
                key,
                attempt,
                to,
                kind,
            } => {
                let there =
                    self.gateways[from].alive && self.gateways[from].incarnation == incarnation;
                // A paused gateway answers too late.
                if !there || !self.runs(to) || !self.open_both_ways(from, to, kind) {
                    let when = self.now + Duration::from_secs(1);
                    return self.schedule(
                        when,
                        SimEvent::Dialled {
                            at: from,
                            incarnation,
                            key,
                            attempt,
                            wire: None,
                        },
                    );
                }
                let wire = self.wires.len();
                let end = |station: usize, incarnation: u32| WireEnd {
                    station,
                    incarnation,
                    conn: None,
                    last_heard: self.now,
                    chain: 0,
                    pinging: false,
                };
                let ends = [
                    end(from, incarnation),
                    end(to, self.gateways[to].incarnation),
                ];
                self.wires.push(Wire { kind, ends });
                // The dialling end completes the handshake first.
                let when = self.now + Duration::from_millis(1);
                self.connected(wire, 1, None);
                self.settle(to);
                self.schedule(
                    when,
                    SimEvent::Dialled {
                        at: from,
                        incarnation,
                        key,
                        attempt,
                        wire: Some(wire),
                    },
                );
            }
            SimEvent::Dialled {
                at,
                incarnation,
                key,
                attempt,
                wire,
            } => {
                if !self.gateways[at].alive || self.gateways[at].incarnation != incarnation {
                    return;
                }
                match wire {
                    Some(wire) => self.connected(wire, 0, Some((key, attempt))),
                    None => {
                        let reason = "no answer".to_owned();
                        self.gateways[at].links.handle(
                            self.now,
                            Event::DialFailed {
                                key,
                                attempt,
                                reason,
                            },
                        );
                    }
                }
                self.settle(at);
            }
            SimEvent::Send {
                wire,
                to,
                load,
                times,
            } => {
                let gone = matches!(load, Payload::Gone(_) | Payload::Drain);
                if gone || self.conn(wire, 1 - to).is_some() {
                    self.send(wire, to, load, times);
                }
            }
            SimEvent::Arrive { wire, to, load } => {
                let (from, at, kind) = self.route(wire, to);
                if self.open(from, at, kind) {
                    self.arrive(wire, to, load);
                }
            }
            SimEvent::Ping {
                wire,
                from,
                chain,
                times,
            } => {
                let e = &self.wires[wire].ends[from];
                if !e.pinging || e.chain != chain || self.conn(wire, from).is_none() {
                    return;
                }
                let (a, b, kind) = self.route(wire, 1 - from);
                let through = (0..2).any(|_| !self.lost() && !self.lost());
                if through && self.open(a, b, kind) {
                    let when = self.now.max(self.paused[b].0) + self.delays[a][b] * 2;
                    if self.conn(wire, 1 - from).is_some() {
                        self.schedule(when, SimEvent::Acked { wire, to: from });
                    } else if self.gateways[b].alive {
                        self.schedule(
                            when,
                            SimEvent::Arrive {
                                wire,
                                to: from,
                                load: Payload::Gone(None),
                            },
                        );
                    }
                }
                if times < 6 {
                    let delay =
                        (self.delays[a][b] * 2 + MIN_RETRANSMISSION_TIMEOUT) * 2_u32.pow(times + 1);
                    self.schedule(
                        self.now + delay,
                        SimEvent::Ping {
                            wire,
                            from,
                            chain,
                            times: times + 1,
                        },
                    );
                }
            }
            SimEvent::Acked { wire, to } => {
                let (from, at, kind) = self.route(wire, to);
                if self.open(from, at, kind) {
                    self.on_sign_of_life(wire, to);
                }
            }
            SimEvent::Heal { a, b } => drop_one(&mut self.cut, (a, b)),
            SimEvent::Unblock { a, b } => drop_one(&mut self.no_udp, pair(a, b)),
            SimEvent::Calm => self.storm = self.storm.saturating_sub(1),
            SimEvent::Revive(i) => {
                self.revive(i);
                self.settle(i);
            }
            SimEvent::Resume(i) => self.resume(i),
        }
    }

    /// Closes idle connections, as the transports do.
    fn idle(&mut self) {
        for i in 0..self.gateways.len() {
            // A resumed process reads waiting packets first.
            if !self.runs(i) || !self.paused[i].1.is_empty() {
                continue;
            }
            let silent: Vec<ConnId> = self.gateways[i]
                .connections
                .iter()
                .filter(|(_, h)| {
                    self.now - self.wires[h.wire].ends[h.end].last_heard > IDLE_TIMEOUT
                })
                .map(|(id, _)| *id)
                .collect();
            for conn in &silent {
                self.gateways[i].connections.remove(conn);
                let event = Event::Closed {
                    conn: *conn,
                    end: End::Gone,
                    reason: "timed out".into(),
                };
                self.gateways[i].links.handle(self.now, event);
            }
            if !silent.is_empty() {
                self.settle(i);
            }
        }
    }

    /// Runs the simulation for this time; calls `each` every quarter of a second, and ends early if
    /// that returns `true`.
    pub fn run(&mut self, time: Duration, each: impl FnMut(&mut Self) -> bool) -> bool {
        self.next_idle_check = self.now;
        self.idle_checks = 0;
        self.go_on(self.now + time, each)
    }

    /// Runs up to this time without resetting the interval of `each`, for callers with events of
    /// their own.
    pub fn go_on(&mut self, until: Instant, mut each: impl FnMut(&mut Self) -> bool) -> bool {
        loop {
            let timer = self.wakes.iter().flatten().min().copied();
            let event = self.queue.first_key_value().map(|((at, _), _)| *at);
            let next = [timer, event, Some(self.next_idle_check)]
                .into_iter()
                .flatten()
                .min()
                .unwrap_or(until);
            if next >= until {
                self.now = until;
                return false;
            }
            self.now = self.now.max(next);
            self.count += 1;
            if self.next_idle_check <= self.now {
                self.next_idle_check = self.now + Duration::from_millis(250);
                self.idle();
                self.idle_checks += 1;
                if self.idle_checks.is_multiple_of(4) {
                    for i in 0..self.gateways.len() {
                        if self.runs(i) {
                            self.gateways[i].measure(self.now);
                            self.settle(i);
                        }
                    }
                }
                if each(self) {
                    return true;
                }
            }

            while let Some(entry) = self.queue.first_entry() {
                if entry.key().0 > self.now {
                    break;
                }
                self.count += 1;
                let what = entry.remove();
                self.happen(what);
            }
            for i in 0..self.gateways.len() {
                if self.wakes[i].is_some_and(|at| at <= self.now) {
                    self.settle(i);
                }
            }
        }
    }
}

fn drop_one(map: &mut BTreeMap<(usize, usize), u32>, key: (usize, usize)) {
    if let Some(n) = map.get_mut(&key) {
        *n -= 1;
        if *n == 0 {
            map.remove(&key);
        }
    }
}
