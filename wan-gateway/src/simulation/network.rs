//! A model of the connections between gateways.
//!
//! Messages arrive in order. Whatever was lost arrives with the next transmission that gets through.
//! The datagrams of QUIC may be lost or overtake each other. QUIC discards duplicates, so there are none.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use causeway_util::clock::unix_ms;
use rand::RngExt;

use super::relays::Stream;
use super::{Process, Step, World};
use crate::link::connection::handle::{Link, LinkEvent};
use crate::link::connection::{read_datagram, read_message};
use crate::link::peer_limits::PeerBudget;
use crate::transport::connection::Transport;
use crate::transport::fault::{DialError, Fault};
use crate::transport::simulated::{Action, Simulated};
use crate::transport::{DisconnectReason, TransportKind};

/// Idle timeout of QUIC. It stands for the timeout of TCP too.
const IDLE_TIMEOUT: Duration = Duration::from_secs(6);
/// Time on top of a round trip after which a packet counts as lost.
const RETRANSMISSION_MARGIN: Duration = Duration::from_millis(30);
/// Bytes of the payload of a full packet, and of the headers of IP, UDP and QUIC.
pub(super) const PACKET_BYTES: usize = 1150;
const HEADER_BYTES: usize = 60;

/// What a gateway has spent. Acknowledgements of the transport are not counted.
#[derive(Debug, Clone, Copy, Default)]
pub struct Cost {
    /// Packets sent, and their bytes with all headers.
    pub packets: usize,
    pub bytes: usize,
    /// Attempts to dial.
    pub dials: usize,
    /// New versions of records, each with a signature to verify.
    pub records: usize,
}

impl Cost {
    pub(super) fn add(&mut self, bytes: usize) {
        let packets = bytes.div_ceil(PACKET_BYTES).max(1);
        self.packets += packets;
        self.bytes += bytes + packets * HEADER_BYTES;
    }
}

pub(super) enum Payload {
    Message(Vec<u8>),
    Datagram(Bytes),
    /// So many bytes of a stream, and what their receiver does with them.
    Stream(usize, Step),
    Closed(DisconnectReason),
}

impl Payload {
    /// A few bytes of a stream.
    pub(super) fn signal(step: impl FnOnce(&mut World) + 'static) -> Self {
        Self::Stream(1, Box::new(step))
    }

    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Message(bytes) => bytes.len(),
            Self::Datagram(bytes) => bytes.len(),
            Self::Stream(bytes, _) => *bytes,
            Self::Closed(_) => 1,
        }
    }
}

/// One end of a connection. The number of the other one differs in the lowest bit.
pub(super) struct End {
    pub(super) process: Process,
    pub(super) kind: TransportKind,
    /// Its link, from the admission to the end.
    pub(super) served: Option<(Arc<Link>, Arc<PeerBudget>)>,
    /// The answer to the peer's packets, once it is closed.
    pub(super) closed: Option<DisconnectReason>,
    /// At the dialler of a relayed link: the streams that carry it.
    pub(super) path: Vec<Stream>,
    /// There too: the target and the number of the dial, until that has a result.
    pub(super) attempt: Option<(String, u64)>,
    /// The relayed links that this connection carries, by the end of their dialler.
    pub(super) carried: Vec<usize>,
    unsent: Vec<Payload>,
    /// When the last reliable transmission arrives, which the next one does not overtake.
    arrives_at: Instant,
    heard_at: Instant,
    /// When the peer's budget allows its next message to be read.
    read_at: Instant,
    /// When the oldest probe was sent that QUIC has no acknowledgement for.
    unacknowledged: Option<Instant>,
}

fn simulated(link: &Link) -> &Simulated {
    let Transport::Simulated(end) = &link.conn else {
        panic!("a real connection in the simulation")
    };
    end
}

pub(super) fn end_of(link: &Link) -> usize {
    simulated(link).end
}

impl World {
    pub(super) fn is_open(&self, from: usize, to: usize, kind: TransportKind) -> bool {
        let pair = (from.min(to), from.max(to));
        let lasts = |until: Option<&Instant>| until.is_some_and(|until| self.now < *until);
        !(self.walls.contains(&pair)
            || lasts(self.cut.get(&(from, to)))
            || kind.is_quic() && lasts(self.no_udp.get(&pair)))
    }

    /// Draws whether one packet arrives.
    pub(super) fn gets_through(&mut self, from: usize, to: usize, kind: TransportKind) -> bool {
        let loss = if self.now < self.storm_until {
            0.3
        } else {
            self.loss
        };
        self.is_open(from, to, kind) && !(loss > 0.0 && self.rng.random_bool(loss))
    }

    /// The gateway at an end, that at the other one, and their transport.
    pub(super) fn between(&self, end: usize) -> (usize, usize, TransportKind) {
        (
            self.ends[end].process.0,
            self.ends[end ^ 1].process.0,
            self.ends[end].kind,
        )
    }

    /// The link at an end, while that is open.
    pub(super) fn link(&self, end: usize) -> Option<Arc<Link>> {
        let (link, _) = self.ends[end].served.as_ref()?;
        self.exists(self.ends[end].process)
            .then(|| Arc::clone(link))
    }

    /// Makes a connection, and returns the end of the dialler.
    pub(super) fn connect(&mut self, from: usize, to: usize, kind: TransportKind) -> usize {
        for i in [from, to] {
            self.ends.push(End {
                process: self.process(i),
                kind,
                served: None,
                closed: None,
                path: Vec::new(),
                attempt: None,
                carried: Vec::new(),
                unsent: Vec::new(),
                arrives_at: self.now,
                heard_at: self.now,
                read_at: self.now,
                unacknowledged: None,
            });
        }
        self.ends.len() - 2
    }

    /// The handle that the gateway at an end gets.
    pub(super) fn transport(&self, end: usize, via: Option<String>, rtt: Duration) -> Transport {
        let (_, peer, kind) = self.between(end);
        Transport::Simulated(Box::new(Simulated {
            end,
            kind,
            via,
            remote: SocketAddr::from((Ipv4Addr::from(0x0a00_0000 + peer as u32), 443)),
            chain: self.gateways[peer].context.pki.chain(),
            rtt,
            progress: 0.into(),
            actions: Arc::clone(&self.actions),
        }))
    }

    pub(super) fn act(&mut self, end: usize, action: Action) {
        if self.ends[end].closed.is_some() {
            return;
        }
        let is_quic = self.ends[end].kind.is_quic();
        match action {
            Action::Datagram(bytes) if is_quic => self.send_once(end, Payload::Datagram(bytes)),
            Action::Datagram(bytes) => self.send(end, Payload::Datagram(bytes)),
            Action::ProbeSent if is_quic && self.ends[end].unacknowledged.is_none() => {
                self.ends[end].unacknowledged = Some(self.now);
                self.ping_later(end, self.now, 0);
            }
            Action::ProbeSent => {}
            Action::Close(code) => {
                let reason = DisconnectReason::by_peer(code as u64);
                if is_quic {
                    self.ends[end].unsent.clear();
                }
                self.send(end, Payload::Closed(reason.clone()));
                self.ends[end].closed = Some(reason);
                self.close(end, DisconnectReason::gone("closed"));
            }
        }
    }

    /// Closes one end, and tells its gateway why.
    pub(super) fn close(&mut self, end: usize, reason: DisconnectReason) {
        let process = self.ends[end].process;
        self.ends[end]
            .closed
            .get_or_insert_with(|| DisconnectReason::gone("reset"));
        if let Some((link, _)) = self.ends[end].served.take() {
            self.gateways[process.0].ends.remove(&end);
            self.after_in(process, Duration::ZERO, move |world| {
                world.event(process.0, LinkEvent::Closed(link.id, reason))
            });
        } else if let Some((target, attempt)) = self.ends[end].attempt.take() {
            let result = Err(DialError::new(Fault::Other, reason.reason));
            self.after_in(process, Duration::ZERO, move |world| {
                world.event(
                    process.0,
                    LinkEvent::Relayed {
                        target,
                        attempt,
                        result,
                    },
                )
            });
        }
        self.break_streams(end);
    }

    fn delay(&mut self, from: usize, to: usize) -> Duration {
        self.delays[from][to].mul_f64(self.rng.random_range(1.0..1.15))
    }

    fn retransmission_timeout(&self, end: usize, retries: u32) -> Duration {
        let (from, to, _) = self.between(end);
        (self.delays[from][to] * 2 + RETRANSMISSION_MARGIN) * (1 << retries.min(8))
    }

    /// Sends reliably from an end.
    pub(super) fn send(&mut self, end: usize, payload: Payload) {
        if self.ends[end].closed.is_some() {
            return;
        }
        if self.ends[end].kind == TransportKind::Relay {
            return self.send_relayed(end, payload);
        }

        self.costs[self.ends[end].process.0].add(payload.bytes());
        self.ends[end].unsent.push(payload);
        self.transmit(end);
        if self.ends[end].unsent.len() == 1 {
            self.retransmit_later(end, 0);
        }
    }

    fn transmit(&mut self, end: usize) {
        let (from, to, kind) = self.between(end);
        if self.ends[end].unsent.is_empty() || !self.gets_through(from, to, kind) {
            return;
        }

        let delay = self
            .delay(from, to)
            .max(self.ends[end].arrives_at - self.now);
        self.ends[end].arrives_at = self.now + delay;
        for payload in std::mem::take(&mut self.ends[end].unsent) {
            self.after(delay, move |world| world.arrive(end ^ 1, payload));
        }
    }

    fn retransmit_later(&mut self, end: usize, retries: u32) {
        self.after_in(
            self.ends[end].process,
            self.retransmission_timeout(end, retries),
            move |world| {
                world.transmit(end);
                if !world.ends[end].unsent.is_empty() && world.ends[end].closed.is_none() {
                    world.retransmit_later(end, retries + 1);
                }
            },
        );
    }

    fn send_once(&mut self, end: usize, payload: Payload) {
        let (from, to, kind) = self.between(end);
        self.costs[from].add(payload.bytes());
        if self.gets_through(from, to, kind) {
            let delay = self.delay(from, to);
            self.after(delay, move |world| world.arrive(end ^ 1, payload));
        }
    }

    /// QUIC asks for an overdue acknowledgement with two packets (RFC 9002, 6.2.4).
    fn ping_later(&mut self, end: usize, since: Instant, retries: u32) {
        self.after_in(
            self.ends[end].process,
            self.retransmission_timeout(end, retries),
            move |world| {
                if world.ends[end].unacknowledged != Some(since) || world.link(end).is_none() {
                    return;
                }
                for _ in 0..2 {
                    let ack = Payload::signal(move |world| world.acknowledge(end));
                    world.send_once(
                        end,
                        Payload::signal(move |world| world.send_once(end ^ 1, ack)),
                    );
                }
                world.ping_later(end, since, retries + 1);
            },
        );
    }

    fn acknowledge(&mut self, end: usize) {
        if let Some(link) = self.link(end) {
            simulated(&link).progress.fetch_add(1, Ordering::Relaxed);
            self.ends[end].unacknowledged = None;
            self.transmit(end);
        }
    }

    pub(super) fn arrive(&mut self, end: usize, payload: Payload) {
        let (i, _, kind) = self.between(end);
        if !self.runs(i) {
            return self.run_in(
                self.process(i),
                Box::new(move |world| world.arrive(end, payload)),
            );
        }
        if let Payload::Closed(reason) = payload {
            return self.close(end, reason);
        }
        let Some(link) = self.link(end) else {
            // A gateway that has closed the connection repeats that, and a restarted one resets it.
            if kind != TransportKind::Relay {
                let reason = self.ends[end]
                    .closed
                    .clone()
                    .unwrap_or_else(|| DisconnectReason::gone("reset"));
                self.send_once(end, Payload::Closed(reason));
            }
            return;
        };

        self.ends[end].heard_at = self.now;
        if !kind.is_quic() {
            simulated(&link).progress.fetch_add(1, Ordering::Relaxed);
        }
        match payload {
            Payload::Message(bytes) => self.read(end, bytes),
            Payload::Datagram(bytes) => {
                let wall = unix_ms(self.gateways[i].context.clock.wall());
                let event = read_datagram(&link, &bytes, self.now, wall).unwrap();
                if matches!(event, LinkEvent::Answered { .. }) {
                    self.acknowledge(end);
                }
                self.event(i, event);
            }
            Payload::Stream(_, step) => step(self),
            Payload::Closed(_) => {}
        }
    }

    fn read(&mut self, end: usize, bytes: Vec<u8>) {
        let End {
            process, read_at, ..
        } = self.ends[end];
        if self.now < read_at {
            return self.after_in(process, read_at - self.now, move |world| {
                world.read(end, bytes)
            });
        }
        if let Some((link, budget)) = &self.ends[end].served {
            let (event, cost) = read_message(link, &bytes);
            self.ends[end].read_at = self.now + budget.gossip(self.now, cost);
            self.event(process.0, event.unwrap());
        }
    }

    /// Closes the direct connections on which a gateway has heard nothing for too long.
    pub(super) fn time_out(&mut self, i: usize) {
        for end in self.gateways[i].ends.clone() {
            if self.ends[end].kind != TransportKind::Relay
                && self.now > self.ends[end].heard_at + IDLE_TIMEOUT
            {
                let reason = match self.ends[end].kind {
                    TransportKind::Quic => DisconnectReason::gone("timed out"),
                    _ => DisconnectReason::failed(std::io::ErrorKind::TimedOut.into()),
                };
                self.close(end, reason);
            }
        }
    }

    /// The transports of the direct connections that one gateway has to another.
    fn transports(&self, from: usize, to: usize) -> impl Iterator<Item = TransportKind> {
        let all = self.gateways[from]
            .ends
            .iter()
            .map(|end| self.between(*end));
        all.filter_map(move |(_, peer, kind)| {
            (peer == to && kind != TransportKind::Relay).then_some(kind)
        })
    }

    /// Whether two gateways have a direct connection.
    pub fn is_linked(&self, a: usize, b: usize) -> bool {
        self.gateways[a].alive && self.gateways[b].alive && self.transports(a, b).next().is_some()
    }

    /// Whether data on a direct connection between two gateways passes, and is read.
    pub fn passes(&self, from: usize, to: usize) -> bool {
        self.runs(from)
            && self.runs(to)
            && self
                .transports(from, to)
                .any(|kind| self.is_open(from, to, kind))
    }

    /// Number of QUIC connections that were ever made.
    pub fn quic_connections_made(&self) -> usize {
        self.ends.iter().filter(|end| end.kind.is_quic()).count() / 2
    }

    /// Number of QUIC connections that are open at a gateway.
    pub fn quic_connections_at(&self, i: usize) -> usize {
        self.gateways[i]
            .ends
            .iter()
            .filter(|end| self.ends[**end].kind.is_quic())
            .count()
    }
}
