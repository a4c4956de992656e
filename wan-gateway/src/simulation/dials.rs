//! A model of the race between the handshakes of a dial.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use rand::RngExt;

use super::World;
use super::network::PACKET_BYTES;
use crate::link::connection::handle::LinkEvent;
use crate::transport::TransportKind;
use crate::transport::dialler::DialledTransport;
use crate::transport::fault::{DialError, Fault};
use crate::transport::happy_eyeballs::race::DialTarget;

/// Bytes that each end sends in a handshake.
pub(super) const HANDSHAKE_BYTES: usize = 3000;

/// The target and the number of an attempt, until its first result takes them.
type Attempt = Rc<RefCell<Option<(String, u64)>>>;

impl World {
    /// Whether a client at one gateway would get an answer from the other without a link.
    pub fn can_dial(&self, from: usize, to: usize) -> bool {
        self.runs(to)
            && self.is_open(from, to, TransportKind::Tcp)
            && self.is_open(to, from, TransportKind::Tcp)
    }

    /// The gateway that answers at this address. If several share it, any may receive the packets,
    /// and forwards them while it knows the right one.
    fn gateway_at(&mut self, address: &String, expected: Option<&String>) -> usize {
        let first: usize = address.parse().unwrap();
        let shares = |i: &usize| *i == first || self.gateways[*i].plan.addresses.contains(address);
        let all: Vec<usize> = (0..self.gateways.len()).filter(shares).collect();
        let any = all[self.rng.random_range(0..all.len())];
        let knows = self.runs(any) && self.rng.random_bool(0.9);
        let expected = all
            .into_iter()
            .find(|i| expected == Some(&self.gateways[*i].plan.gateway));
        expected.filter(|i| knows && self.runs(*i)).unwrap_or(any)
    }

    pub(super) fn dial(&mut self, from: usize, key: String, attempt: u64, target: &DialTarget) {
        let process = self.process(from);
        let pending: Attempt = Rc::new(RefCell::new(Some((key, attempt))));
        self.costs[from].dials += 1;
        self.costs[from].add(PACKET_BYTES);

        for transport in &target.transports {
            let kind = transport.kind;
            // When the first packet is sent and repeated, and how often a handshake crosses.
            let (sent_at_ms, crossings) = match kind {
                TransportKind::Quic => (&[0, 300, 900, 2100][..], 3),
                TransportKind::Tcp => (&[0, 1000, 3000][..], 5),
                _ => continue,
            };
            for address in &target.addresses {
                let to = self.gateway_at(address, target.gateway.as_ref());
                if target
                    .expect
                    .as_ref()
                    .is_some_and(|name| *name != self.gateways[to].plan.datacenter)
                {
                    continue;
                }
                for ms in sent_at_ms {
                    let delay = transport.after + Duration::from_millis(*ms);
                    let pending = Rc::clone(&pending);
                    self.after_in(process, delay, move |world| {
                        if pending.borrow().is_some()
                            && world.gateways[to].alive
                            && world.gets_through(from, to, kind)
                        {
                            world.after_in(
                                process,
                                world.delays[from][to] * crossings,
                                move |world| world.shake_hands(from, to, kind, &pending),
                            );
                        }
                    });
                }
            }
        }

        self.after_in(process, target.deadline, move |world| {
            if let Some((key, attempt)) = pending.take() {
                let result = Err(DialError::new(Fault::Silent, "no answer"));
                world.event(
                    from,
                    LinkEvent::Dialled {
                        key,
                        attempt,
                        result,
                    },
                );
            }
        });
    }

    fn shake_hands(&mut self, from: usize, to: usize, kind: TransportKind, pending: &Attempt) {
        let succeeds = |_: &mut _| self.runs(to) && self.gets_through(to, from, kind);
        let Some((key, attempt)) = pending.borrow_mut().take_if(succeeds) else {
            return;
        };

        self.costs[from].add(HANDSHAKE_BYTES);
        self.costs[to].add(HANDSHAKE_BYTES);
        let end = self.connect(from, to, kind);
        let [transport, accepted] =
            [end, end ^ 1].map(|end| self.transport(end, None, self.delays[from][to] * 2));
        let result = Ok(DialledTransport {
            transport,
            route: None,
            reason: String::new(),
        });
        self.event(
            from,
            LinkEvent::Dialled {
                key,
                attempt,
                result,
            },
        );
        self.event(to, LinkEvent::Accepted(accepted));
    }
}
