//! The LAN of a simulated datacenter, which loses, delays and duplicates messages, and the gossip
//! that runs over it.
//!
//! The state machine of gossip is the product's code. Its tasks and sockets are models.

use std::net::SocketAddr;

use causeway_gossip::machine::{Effect as GossipEffect, StateOffer};
use causeway_proto::member::Member;
use rand::RngExt;

use super::{Datacenter, DatacenterEvent, Payload, SERVER_COUNT};

impl Datacenter {
    /// Sends a message that may be lost, delayed or duplicated.
    pub(super) fn send(&mut self, from: usize, to: usize, payload: Payload) {
        if !self.is_open(from, to) {
            return;
        }
        let (loss, late) = if self.storms > 0 {
            (0.2, 0.1)
        } else {
            (0.005, 0.005)
        };

        // Followers derive a leader's clock offset from its fastest messages, so few of these are
        // late. After the faults none is: a new server votes only after ten seconds of health.
        let late = match &payload {
            Payload::Raft(..) if self.healed.is_some() => 0.0,
            Payload::Raft(..) => 0.005,
            _ => late,
        };
        let delay = if self.rng.random_bool(late) {
            self.random_delay(2_000, 1_500_000)
        } else {
            self.random_delay(100, 2_000)
        };
        let is_lost = self.rng.random_bool(loss);

        match &payload {
            Payload::Gossip(_) | Payload::Raft(..) if is_lost => return,
            Payload::Gossip(packet) if self.rng.random_bool(0.01) => {
                let again = Payload::Gossip(packet.clone());
                let later = delay + self.random_delay(100, 500_000);
                self.push(
                    later,
                    DatacenterEvent::Arrive {
                        from,
                        to,
                        payload: again,
                    },
                );
            }
            Payload::Raft(..) => {
                let last = self.arrives.entry((from, to)).or_default();
                if *last <= self.now {
                    *last = self.now + delay;
                }
                let delay = *last - self.now;
                return self.push(delay, DatacenterEvent::Arrive { from, to, payload });
            }
            Payload::Gossip(_) | Payload::ByTcp(_) | Payload::Exchange(_) => {}
        }
        self.push(delay, DatacenterEvent::Arrive { from, to, payload });
    }

    pub(super) fn arrive(&mut self, from: usize, to: usize, payload: Payload) {
        let now = self.now;
        let address = self.address(to);
        if self.hosts[to].up && !self.runs(to) {
            if matches!(payload, Payload::ByTcp(_)) && self.runs(from) {
                // The probe times out.
                return;
            }
            // Other messages wait for the paused process.
            let rest = self.hosts[to].paused - now;
            return self.push(rest, DatacenterEvent::Arrive { from, to, payload });
        }

        if !self.hosts[to].up {
            if matches!(payload, Payload::ByTcp(_)) && self.runs(from) && self.is_open(to, from) {
                self.hosts[from].gossip.refused(now, address);
                self.drive_gossip(from);
            }
            return;
        }

        match payload {
            Payload::Gossip(packet) => {
                // A packet that was delayed for long may be refused.
                let _ = self.hosts[to].gossip.handle_packet(now, &packet);
                self.drive_gossip(to);
            }
            Payload::ByTcp(packet) => {
                let answers = self.hosts[to]
                    .gossip
                    .handle_packet_by_tcp(now, &packet)
                    .unwrap_or_default();
                self.drive_gossip(to);
                if self.runs(from) && self.is_open(to, from) {
                    for answer in answers {
                        let _ = self.hosts[from].gossip.handle_packet(now, &answer);
                    }
                    self.drive_gossip(from);
                }
            }
            Payload::Exchange(expect) => {
                if expect.is_none_or(|name| name == *self.hosts[to].gossip.id().name) {
                    self.exchange(from, to);
                }
            }
            Payload::Raft(sender, receiver, envelope) => {
                let random = self.rng.random();
                // A replacement may have the receiver's slot.
                if let Some(server) = self.hosts[to]
                    .server
                    .as_mut()
                    .filter(|server| server.raft.id() == receiver)
                {
                    server.raft.handle(now, sender, envelope, random);
                    self.drive_raft(to);
                }
            }
        }
    }

    /// Executes the effects of a machine's gossip.
    pub(super) fn drive_gossip(&mut self, at: usize) {
        while let Some(effect) = self.hosts[at].gossip.poll_effect() {
            match effect {
                GossipEffect::Send { to, packet } => {
                    self.send(at, Self::host(to), Payload::Gossip(packet))
                }
                GossipEffect::ByTcp { to, packet } => {
                    self.send(at, Self::host(to), Payload::ByTcp(packet))
                }
                GossipEffect::Exchange { with, expect } => {
                    self.send(at, Self::host(with), Payload::Exchange(expect))
                }
                GossipEffect::Changed(_) => self.hosts[at].members_changed = true,
                GossipEffect::Event(_) => {}
            }
        }
    }

    /// A machine contacts addresses of its `retry_join`.
    pub(super) fn join(&mut self, at: usize, incarnation: u64) {
        if self.hosts[at].incarnation != incarnation || !self.hosts[at].up {
            return;
        }
        if !self.runs(at) {
            let rest = self.hosts[at].paused - self.now;
            return self.push(rest, DatacenterEvent::Join { at, incarnation });
        }
        let servers: Vec<SocketAddr> = (0..SERVER_COUNT).map(|to| self.address(to)).collect();
        let members = self.hosts[at].gossip.members();
        let targets = self.hosts[at].joins.targets(&servers, &members);
        let answered = targets
            .iter()
            .filter(|to| self.exchange(at, Self::host(**to)))
            .count();
        let has_joined = answered > 0 || targets.is_empty();
        let members = self.hosts[at].gossip.members();
        let random = self.rng.random();
        let delay = self.hosts[at]
            .joins
            .next_delay(has_joined, &members, random);
        self.push(
            delay.expect("attempts are unlimited"),
            DatacenterEvent::Join { at, incarnation },
        );
    }

    /// Two machines exchange their full state over a connection. Returns whether the second one
    /// answered.
    fn exchange(&mut self, from: usize, to: usize) -> bool {
        let now = self.now;
        if !self.runs(from) || !self.runs(to) || !self.is_open(from, to) || !self.is_open(to, from)
        {
            return false;
        }
        // A machine whose name was known with a later generation takes a higher one and announces
        // it.
        for _ in 0..3 {
            let theirs = self.hosts[from].gossip.snapshot(now);
            if self.hosts[to].gossip.judge(&theirs) != StateOffer::Welcome {
                return false;
            }
            self.hosts[to].gossip.merge(now, &theirs);
            let ours = self.hosts[to].gossip.snapshot(now);
            self.hosts[from].gossip.merge(now, &ours);
            self.drive_gossip(to);
            self.drive_gossip(from);
            if *self.hosts[from].gossip.id() == theirs.from {
                break;
            }
        }
        true
    }

    /// Servers and gateways as a machine knows them, if that changed.
    pub(crate) fn take_member_update(&mut self, at: usize) -> Option<Vec<Member>> {
        let host = &mut self.hosts[at];
        std::mem::take(&mut host.members_changed).then(|| host.gossip.members())
    }
}
