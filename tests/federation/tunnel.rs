//! Connections of a program to one in another datacenter, one after the other: the product's two
//! ends of a flow, over the links of the simulated gateways. A flow resumes on any path; no fault
//! lasts until an agent would give it up.
//!
//! The agents' listeners and tasks, and the gateways' admission and forwarding, are models.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use causeway_gateway_testkit::world::World;
use causeway_tunnel::flow::{Flow, INITIAL_WINDOW};
use causeway_tunnel::frame::{Decoder, Frame};
use rand::RngExt;
use rand::rngs::StdRng;

use crate::datacenter::{AGENT, Datacenter};
use crate::route::Route;
use crate::trace::Trace;

/// Most bytes that a program writes: usually, and at times, so that windows fill.
const MAX_TRANSFER_BYTES: u64 = 1500;
const MAX_BULK_TRANSFER_BYTES: u64 = 4 * INITIAL_WINDOW;
/// It takes about this many steps for them.
const STEPS_PER_TRANSFER: u64 = 20;
/// A path that passes nothing for this long is given up.
const PATH_IDLE_TIMEOUT: Duration = Duration::from_secs(3);

/// The byte that a program sends at this offset.
fn pattern(offset: u64) -> u8 {
    (offset.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 56) as u8
}

/// A program, and its agent's end of the flow.
struct End {
    datacenter: usize,
    /// Which start of the agent has it.
    incarnation: u64,
    flow: Flow,
    length: u64,
    written: u64,
    read: u64,
    /// Bytes on their way to it, with the time at which they were sent.
    in_flight: VecDeque<(Duration, Bytes)>,
    decoder: Decoder,
}

impl End {
    fn new(datacenter: usize, datacenters: &[Datacenter], rng: &mut StdRng) -> Self {
        let max_length = if rng.random_bool(0.02) {
            MAX_BULK_TRANSFER_BYTES
        } else {
            MAX_TRANSFER_BYTES
        };
        let incarnation = datacenters[datacenter].incarnation(AGENT);
        let flow = Flow::new(INITIAL_WINDOW);
        let length = rng.random_range(0..max_length);
        Self {
            datacenter,
            incarnation,
            flow,
            length,
            written: 0,
            read: 0,
            in_flight: VecDeque::new(),
            decoder: Decoder::default(),
        }
    }

    /// Takes the frames that were sent before this time. The last of them may arrive in part.
    fn receive(&mut self, before: Duration, rng: &mut StdRng) {
        while let Some((_, waiting)) = self
            .in_flight
            .front_mut()
            .filter(|(sent, _)| *sent <= before)
        {
            let size = if rng.random_bool(0.2) {
                rng.random_range(0..=waiting.len())
            } else {
                waiting.len()
            };
            let mut bytes = waiting.split_to(size);
            let is_all = waiting.is_empty();
            while let Some(frame) = self
                .decoder
                .next(&mut bytes)
                .expect("an end reads what the other one sends")
            {
                self.flow.receive(frame).unwrap_or_else(|reason| {
                    panic!("a connection at dc{}: {reason}", self.datacenter)
                });
            }
            if !is_all {
                return;
            }
            self.in_flight.pop_front();
        }
    }

    /// The program writes a chunk, and reads what has arrived. Returns the frames to send.
    fn run(&mut self, rng: &mut StdRng) -> Bytes {
        let size = rng
            .random_range(1..=1 + 2 * self.length / STEPS_PER_TRANSFER)
            .min(self.length - self.written)
            .min(self.flow.send_capacity() as u64);
        self.flow
            .push((self.written..self.written + size).map(pattern).collect());
        self.written += size;
        if self.written == self.length {
            self.flow.finish();
        }
        let before = self.read;

        for byte in self.flow.inbox().flatten() {
            let datacenter = self.datacenter;
            let offset = self.read;
            assert_eq!(
                *byte,
                pattern(offset),
                "a program in dc{datacenter} reads another byte than was written at {offset}"
            );
            self.read += 1;
        }

        self.flow.consume((self.read - before) as usize);
        let mut frames = BytesMut::new();
        self.flow.write_frames(&mut frames, usize::MAX, true);
        frames.freeze()
    }
}

/// The connections between the agents of two datacenters.
pub(crate) struct Tunnel {
    between: [usize; 2],
    ends: Option<[End; 2]>,
    /// The path, and when it last passed data both ways.
    route: Option<(Route, Duration)>,
    /// When the last connection ended that was carried whole.
    carried: Duration,
    trace: Trace,
}

impl Tunnel {
    /// Connections from the agent of the first datacenter to that of the second.
    pub(crate) fn new(between: [usize; 2], trace: Trace) -> Self {
        Self {
            between,
            ends: None,
            route: None,
            carried: Duration::ZERO,
            trace,
        }
    }

    /// Advances by one step.
    pub(crate) fn step(&mut self, now: Duration, datacenters: &[Datacenter], wan: &mut World) {
        if self
            .ends
            .iter()
            .flatten()
            .any(|end| end.incarnation != datacenters[end.datacenter].incarnation(AGENT))
        {
            // The flow was lost with an agent's memory.
            (self.ends, self.route) = (None, None);
        }
        if self.route.as_ref().is_some_and(|(route, last_received)| {
            !route.is_intact(datacenters, wan) || now > *last_received + PATH_IDLE_TIMEOUT
        }) {
            self.trace.event(
                now,
                format_args!("a connection between {:?} loses its path", self.between),
            );
            self.route = None;
            for end in self.ends.iter_mut().flatten() {
                end.flow.disconnected();
                (end.in_flight, end.decoder) = Default::default();
            }
        }

        if self.route.is_none() {
            self.connect(now, datacenters, wan);
        }
        let Some(ends) = &mut self.ends else { return };
        if let Some((route, last_received)) = &mut self.route {
            let passes = [
                route.passes_in(datacenters, wan),
                route.passes_out(datacenters, wan),
            ];
            for (end, _) in ends.iter_mut().zip(passes).filter(|(_, passes)| *passes) {
                end.receive(now.saturating_sub(route.delay(wan)), &mut wan.rng);
            }
            if passes == [true; 2] {
                *last_received = now;
            }
        }

        for i in (0..2).filter(|i| datacenters[self.between[*i]].runs(AGENT)) {
            let frames = ends[i].run(&mut wan.rng);
            if !frames.is_empty() {
                ends[1 - i].in_flight.push_back((now, frames));
            }
        }

        if ends.iter().all(|end| end.flow.is_over()) {
            let read = [ends[0].read, ends[1].read];
            let written = [ends[1].length, ends[0].length];
            assert_eq!(
                read, written,
                "a connection between {:?} ends without all that was written",
                self.between
            );
            (self.ends, self.route, self.carried) = (None, None, now);
        }
    }

    /// Resumes the flow, or opens the next one, if there is a path.
    fn connect(&mut self, now: Duration, datacenters: &[Datacenter], wan: &mut World) {
        let random = wan.rng.random();
        let route = Route::find(
            self.between[0],
            (self.between[1], AGENT),
            datacenters,
            wan,
            random,
        );
        let Some(route) = route.filter(|route| {
            route.passes_out(datacenters, wan) && route.passes_in(datacenters, wan)
        }) else {
            return;
        };
        self.route = Some((route, now));
        let positions = match &mut self.ends {
            // An end that is done forgets the flow, though its last acknowledgement may be lost.
            Some(ends) if ends.iter().any(|end| end.flow.is_over()) => {
                for end in ends.iter_mut().filter(|end| !end.flow.is_over()) {
                    assert!(
                        end.flow.peer_forgot(),
                        "a connection at dc{} is reset after its regular end",
                        end.datacenter
                    );
                }
                return;
            }
            Some(ends) => ends.each_mut().map(|end| end.flow.position()),
            None => {
                let [near, far] = self.ends.insert(
                    self.between
                        .map(|datacenter| End::new(datacenter, datacenters, &mut wan.rng)),
                );
                far.flow.connected(near.flow.open()).expect("a flow opens");
                return near
                    .flow
                    .receive(Frame::Ack(far.flow.position()))
                    .expect("a flow is accepted");
            }
        };
        for (end, other) in self
            .ends
            .iter_mut()
            .flatten()
            .zip(positions.into_iter().rev())
        {
            end.flow.connected(other).unwrap_or_else(|reason| {
                panic!("a connection at dc{} resumes: {reason}", end.datacenter)
            });
        }
    }

    /// Why connections do not work again yet; `healed`: when the faults ended.
    pub(crate) fn unrecovered(&self, healed: Duration, wan: &World) -> Option<String> {
        let are_members = self
            .between
            .iter()
            .all(|datacenter| !wan.removed.contains(datacenter));
        (are_members && self.carried < healed)
            .then(|| format!("no connection between {:?} has ended", self.between))
    }
}
