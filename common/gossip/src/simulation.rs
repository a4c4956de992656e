//! Simulation of many machines in virtual time: packet loss, partitions, pauses, restarts. A
//! failure prints its seed.

mod crowd;
mod events;
mod failures;
mod keys;
mod names;
mod one;
mod replay;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::SocketAddr;
use std::time::Duration;

use causeway_proto::member::MemberStatus::{self, Alive, Failed, Left};
use causeway_proto::vivaldi;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::machine::{Effect, ForceLeaveError, MAX_SENT_PACKET_BYTES, Machine, StateOffer, Timing};
use super::wire::Id;

fn timing() -> Timing {
    Timing::default()
}

const fn s(n: u64) -> Duration {
    Duration::from_secs(n)
}

enum Event {
    Packet(SocketAddr, Vec<u8>),
    ByTcp(SocketAddr, SocketAddr, Vec<u8>),
    Exchange(SocketAddr, SocketAddr, Option<String>),
}

struct World {
    seed: u64,
    rng: SmallRng,
    now: Duration,
    nodes: BTreeMap<SocketAddr, Machine>,
    paused: HashMap<SocketAddr, Duration>,
    events: BTreeMap<(Duration, u64), Event>,
    counter: u64,
    loss: f64,
    /// Whether hosts refuse TCP connections to dead processes. Hosts that are gone do not answer.
    hosts_live: bool,
    /// Partition of each address; only addresses of the same one communicate. Empty: no partition.
    sides: HashMap<SocketAddr, u8>,
    /// Hall of each address. Packets between halls take longer by `between_halls` each way.
    halls: HashMap<SocketAddr, u8>,
    between_halls: Duration,
    /// Whether only TCP works between halls.
    tcp_between_halls: bool,
    /// Members that UDP does not reach.
    udp_blocked: BTreeSet<SocketAddr>,
    /// Each time a member was listed as failed: time, observer, member.
    failures: Vec<(Duration, SocketAddr, String)>,
    was: HashMap<(SocketAddr, String), MemberStatus>,
    /// Names of the user events that each member received.
    received: BTreeMap<SocketAddr, Vec<String>>,
}

fn addr(n: u16) -> SocketAddr {
    SocketAddr::from(([10, 0, (n >> 8) as u8, n as u8], 8301))
}

impl World {
    fn new(seed: u64, loss: f64) -> Self {
        Self {
            seed,
            rng: SmallRng::seed_from_u64(seed),
            now: Duration::ZERO,
            nodes: BTreeMap::new(),
            paused: HashMap::new(),
            events: BTreeMap::new(),
            counter: 0,
            loss,
            hosts_live: false,
            sides: HashMap::new(),
            halls: HashMap::new(),
            between_halls: Duration::ZERO,
            tcp_between_halls: false,
            udp_blocked: BTreeSet::new(),
            failures: Vec::new(),
            was: HashMap::new(),
            received: BTreeMap::new(),
        }
    }

    fn start_at(&mut self, name: &str, at: SocketAddr, generation: u64) {
        let tags = [
            ("role".to_owned(), "node".to_owned()),
            ("at".to_owned(), at.to_string()),
        ]
        .into();
        let id = Id {
            name: name.into(),
            generation,
            addr: at,
        };
        let seed = self.rng.random();
        self.nodes
            .insert(at, Machine::new(id, tags, timing(), seed, self.now));
    }

    fn cluster(seed: u64, loss: f64, n: u16) -> Self {
        let mut world = Self::new(seed, loss);
        for i in 0..n {
            world.start_at(&format!("n{i}"), addr(i), 1000 + u64::from(i));
            if i > 0 {
                assert_eq!(world.exchange(addr(i), addr(0)), Ok(()));
            }
        }
        world.run(s(5));
        world
    }

    fn up(&self, at: SocketAddr) -> bool {
        self.nodes.contains_key(&at) && !self.paused.contains_key(&at)
    }

    fn talks(&self, a: SocketAddr, b: SocketAddr) -> bool {
        self.sides.get(&a) == self.sides.get(&b) && self.up(a) && self.up(b)
    }

    fn exchange(&mut self, from: SocketAddr, to: SocketAddr) -> Result<(), String> {
        for _ in 0..3 {
            if !self.talks(from, to) {
                return Err("unreachable".to_owned());
            }
            let now = self.now;
            let sent = self.nodes[&from].snapshot(now);

            for _ in 0..2 {
                match self.nodes[&to].judge(&sent) {
                    StateOffer::Welcome => break,
                    StateOffer::Foreign(datacenter) => return Err(datacenter),
                    StateOffer::SameId { owner, .. } => return Err(format!("the ID of {owner}")),
                    StateOffer::Gone => return Err("gone".to_owned()),
                    StateOffer::Ours(claim) => {
                        let node = self.nodes.get_mut(&from).unwrap();
                        if node.active() > 0 {
                            node.dispute(now, &claim);
                        }
                        return Err(format!("used by {}", claim.id.addr));
                    }
                    StateOffer::Ask(holder) => {
                        let lives = self.talks(to, holder.addr)
                            && self.nodes[&holder.addr].id().name == holder.name
                            && !self.nodes[&holder.addr].is_silent();
                        if lives {
                            let claim = self.nodes[&holder.addr].claim();
                            let node = self.nodes.get_mut(&from).unwrap();
                            if node.active() > 0 {
                                node.dispute(now, &claim);
                            }
                            return Err(format!("used by {}", holder.addr));
                        }
                        self.nodes.get_mut(&to).unwrap().release_name(now, &holder);
                    }
                }
            }

            let node = self.nodes.get_mut(&to).unwrap();
            node.merge(now, &sent);
            let back = node.snapshot(now);
            let node = self.nodes.get_mut(&from).unwrap();
            node.merge(now, &back);
            let same = *node.id() == sent.from;
            self.effects(to);
            self.effects(from);
            if same {
                return Ok(());
            }
        }
        Ok(())
    }

    fn push(&mut self, after: Duration, event: Event) {
        self.counter += 1;
        self.events.insert((self.now + after, self.counter), event);
    }

    /// Completes a step of the machine at this address: checks its invariants and executes its
    /// effects.
    fn effects(&mut self, at: SocketAddr) {
        if let Some(machine) = self.nodes.get(&at) {
            machine.check_invariants();
        }

        while let Some(effect) = self.nodes.get_mut(&at).and_then(Machine::poll_effect) {
            let delay = Duration::from_micros(self.rng.random_range(100..2000));
            match effect {
                Effect::Send { to, packet } => {
                    assert!(
                        packet.len() + super::envelope::OVERHEAD <= MAX_SENT_PACKET_BYTES,
                        "seed {}",
                        self.seed
                    );
                    let blocked = self.udp_blocked.contains(&to) || self.udp_blocked.contains(&at);
                    let apart = self.halls.get(&at) != self.halls.get(&to);
                    let blocked = blocked || (apart && self.tcp_between_halls);
                    let delay = if apart {
                        delay + self.between_halls
                    } else {
                        delay
                    };
                    if self.talks(at, to) && !blocked && !self.rng.random_bool(self.loss) {
                        self.push(delay, Event::Packet(to, packet));
                    }
                }
                Effect::ByTcp { to, packet } => self.push(3 * delay, Event::ByTcp(at, to, packet)),
                Effect::Exchange { with, expect } => {
                    self.push(3 * delay, Event::Exchange(at, with, expect))
                }
                Effect::Event(event) => self
                    .received
                    .entry(at)
                    .or_default()
                    .push(event.name.clone()),
                Effect::Changed(name) => {
                    if let Some(member) = self.nodes[&at].member(&name) {
                        let was = self.was.insert((at, member.name.clone()), member.status);
                        if member.status == Failed && was != Some(Failed) {
                            self.failures.push((self.now, at, member.name));
                        }
                    }
                }
            }
        }
    }

    fn run(&mut self, time: Duration) {
        let end = self.now + time;
        loop {
            let event = self.events.first_key_value().map(|((at, _), _)| *at);
            let wake = self
                .nodes
                .iter()
                .filter(|(at, _)| !self.paused.contains_key(at))
                .map(|(at, m)| (m.next_wakeup(), *at))
                .min();

            let resume = self.paused.iter().map(|(at, until)| (*until, *at)).min();
            let next = [event, wake.map(|w| w.0), resume.map(|r| r.0)]
                .into_iter()
                .flatten()
                .min()
                .unwrap_or(end);
            if next > end {
                self.now = end;
                return;
            }
            self.now = self.now.max(next);
            if resume.is_some_and(|r| r.0 <= self.now) {
                self.paused.remove(&resume.unwrap().1);
            } else if event.is_some_and(|e| e <= self.now) {
                let (_, event) = self.events.pop_first().unwrap();
                self.happen(event);
            } else if let Some((_, at)) = wake {
                let now = self.now;
                self.nodes.get_mut(&at).unwrap().handle_timeout(now);
                self.effects(at);
            }
        }
    }

    fn happen(&mut self, event: Event) {
        let now = self.now;
        match event {
            Event::Packet(to, packet) => {
                if let Some(until) = self.paused.get(&to) {
                    // The kernel buffers it. It is read on waking, before the timers run.
                    let after = *until - now;
                    self.push(after, Event::Packet(to, packet));
                } else if let Some(node) = self.nodes.get_mut(&to) {
                    let _ = node.handle_packet(now, &packet);
                    self.effects(to);
                }
            }
            Event::ByTcp(from, to, packet) => {
                if self.talks(from, to) {
                    let answers = self
                        .nodes
                        .get_mut(&to)
                        .unwrap()
                        .handle_packet_by_tcp(now, &packet);
                    self.effects(to);
                    for answer in answers.unwrap_or_default() {
                        let _ = self
                            .nodes
                            .get_mut(&from)
                            .unwrap()
                            .handle_packet(now, &answer);
                    }
                    self.effects(from);
                } else if self.hosts_live && !self.nodes.contains_key(&to) && self.up(from) {
                    self.nodes.get_mut(&from).unwrap().refused(now, to);
                    self.nodes[&from].check_invariants();
                }
            }
            Event::Exchange(from, to, expect) => {
                let there = self.nodes.get(&to).map(|m| m.id().name.to_string());
                if expect.is_none() || expect == there {
                    drop(self.exchange(from, to));
                }
            }
        }
    }

    fn status(&self, at: SocketAddr, name: &str) -> Option<MemberStatus> {
        self.nodes[&at].member(name).map(|m| m.status)
    }

    /// Runs until all nodes that are not paused list `name` with this status. Returns how long that
    /// took.
    fn until(&mut self, name: &str, status: Option<MemberStatus>, limit: Duration) -> Duration {
        let start = self.now;
        while self.now - start <= limit {
            let all = self
                .nodes
                .keys()
                .filter(|at| self.up(**at))
                .all(|at| self.status(*at, name) == status);
            if all {
                return self.now - start;
            }
            self.run(Duration::from_millis(50));
        }
        let views: Vec<_> = self
            .nodes
            .keys()
            .map(|at| (*at, self.status(*at, name)))
            .collect();
        panic!(
            "seed {}: {name} is not {status:?} everywhere within {limit:?}: {views:?}",
            self.seed
        );
    }

    fn assert_all_alive(&self) {
        for (at, node) in self.nodes.iter().filter(|(at, _)| self.up(**at)) {
            let odd: Vec<_> = node
                .members()
                .into_iter()
                .filter(|m| m.status != Alive)
                .collect();
            assert!(odd.is_empty(), "seed {}: at {at} {odd:?}", self.seed);
            assert_eq!(
                node.members().len(),
                self.nodes.len(),
                "seed {}: at {at}",
                self.seed
            );
            for member in node.members() {
                assert_eq!(
                    member.tag("at"),
                    member.addr.to_string(),
                    "seed {}: tags of {}",
                    self.seed,
                    member.name
                );
            }
        }
    }
}
