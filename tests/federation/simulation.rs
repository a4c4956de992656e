//! Datacenters and the links between them, on one simulated clock.

use std::collections::BTreeSet;
use std::time::Duration;

use causeway_gateway_testkit::world::{Plan, World};
use causeway_testkit::raft_model::Flaw;
use rand::RngExt;

use crate::datacenter::{Datacenter, GATEWAYS, HOST_COUNT, SERVER_COUNT};
use crate::failover::Failover;
use crate::faults::{Direction, Fault, FaultKind};
use crate::newcomer::Newcomer;
use crate::subscriber::{STEP_INTERVAL, Subscriber};
use crate::tokens::PRIMARY;
use crate::trace::Trace;
use crate::tunnel::Tunnel;

/// After the last fault, everything must have recovered within this time. Gossip retries failed
/// members every ten seconds.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// Time without faults at the start, in which all nodes find each other.
pub(crate) const WARM_UP_TIME: Duration = Duration::from_secs(3);
/// Interval at which other datacenters replicate the tokens of the first.
const TOKEN_COPY_INTERVAL: Duration = Duration::from_millis(500);
/// Interval at which recovery is checked.
const RECOVERY_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Time from the last fault's start until all faults end.
const LAST_FAULT_DURATION: Duration = Duration::from_secs(1);

/// Number of datacenters for a seed.
pub(crate) fn datacenter_count(seed: u64) -> usize {
    2 + usize::from(seed.is_multiple_of(3))
}

/// Gateways of a datacenter, each with the machine that it runs on.
pub(crate) fn gateways(
    wan: &World,
    datacenter: usize,
    datacenters: usize,
) -> impl Iterator<Item = (usize, usize)> + use<> {
    (datacenter..wan.gateways.len())
        .step_by(datacenters)
        .zip(GATEWAYS)
}

/// Cuts these machines off from those.
fn partition(
    datacenter: &mut Datacenter,
    these: &[usize],
    those: &[usize],
    direction: Direction,
    duration: Duration,
) {
    if direction != Direction::Out {
        datacenter.cut(those, these, duration);
    }
    if direction != Direction::In {
        datacenter.cut(these, those, duration);
    }
}

pub(crate) struct Federation {
    wan: World,
    datacenters: Vec<Datacenter>,
    /// For the agent of each datacenter: its views of the service in all of them, its failover, and
    /// its connections to the next one.
    subscribers: Vec<Subscriber>,
    failovers: Vec<Failover>,
    tunnels: Vec<Tunnel>,
    next_agent_step: Duration,
    /// Next replication of tokens.
    next_token_copy: Duration,
    /// The datacenter that joins while others already run.
    newcomer: Option<Newcomer>,
    now: Duration,
    trace: Trace,
}

impl Federation {
    pub(crate) fn new(seed: u64, flaw: Option<Flaw>, trace: &Trace) -> Self {
        // Topologies: with even seeds only the first datacenter accepts dials, so that the others
        // reach each other through it. With some each datacenter has two gateways, of which the
        // others know the first one's address; they may share one address.
        let is_hub = seed.is_multiple_of(2);
        let has_two = seed / 4 % 2 == 1;
        let shares = seed / 8 % 2 == 1;
        let datacenters = datacenter_count(seed);
        let addresses = |gateway: usize| match gateway % datacenters {
            datacenter if datacenter > 0 && is_hub => Vec::new(),
            datacenter if shares => vec![datacenter.to_string()],
            _ => vec![gateway.to_string()],
        };
        let plan = |gateway: usize| {
            let i = gateway % datacenters;
            let at = GATEWAYS[gateway / datacenters];
            Plan {
                datacenter: format!("dc{i}"),
                gateway: format!("dc{i}-{at}"),
                peers: (0..i)
                    .filter(|peer| *peer == 0 || !is_hub)
                    .map(|peer| peer.to_string())
                    .collect(),
                addresses: addresses(gateway),
                rebuilds: 0,
            }
        };
        let all = if has_two {
            2 * datacenters
        } else {
            datacenters
        };
        let mut wan = World::new(seed, (0..all).map(plan).collect(), BTreeSet::new());
        let newcomer = (seed % 5 == 4).then(|| {
            gateways(&wan, datacenters - 1, datacenters)
                .for_each(|(gateway, _)| wan.leave_outside(gateway));
            Newcomer::new(
                datacenters - 1,
                WARM_UP_TIME + Duration::from_millis(wan.rng.random_range(0..5000)),
            )
        });
        let datacenter = |i: usize| {
            let dialled = (i..all)
                .step_by(datacenters)
                .map(|gateway| addresses(gateway).concat())
                .collect();
            Datacenter::new((seed, i), dialled, wan.start, flaw, trace.clone())
        };
        let mut federation = Self {
            datacenters: (0..datacenters).map(datacenter).collect(),
            wan,
            subscribers: (0..datacenters * datacenters)
                .map(|n| Subscriber::new(n / datacenters, n % datacenters))
                .collect(),
            failovers: (0..datacenters)
                .map(|i| Failover::new(seed, i, datacenters, trace.clone()))
                .collect(),
            tunnels: (0..datacenters)
                .map(|i| Tunnel::new([i, (i + 1) % datacenters], trace.clone()))
                .collect(),
            next_agent_step: Duration::ZERO,
            next_token_copy: Duration::ZERO,
            newcomer,
            now: Duration::ZERO,
            trace: trace.clone(),
        };
        (0..datacenters).for_each(|i| federation.connect(i));
        federation
    }

    /// Gateways of a datacenter, each with the machine that it runs on.
    fn gateways(&self, i: usize) -> impl Iterator<Item = (usize, usize)> + use<> {
        gateways(&self.wan, i, self.datacenters.len())
    }

    /// Applies the state of a datacenter's machines to its gateways: a gateway starts and stops
    /// with its machine, and announces the servers and gateways that the machine knows by gossip.
    fn connect(&mut self, i: usize) {
        if self.wan.outside.contains(&i) {
            return;
        }
        for (gateway, at) in self.gateways(i) {
            let is_up = self.datacenters[i].is_up(at);
            let machine = self.datacenters[i].machine(at);
            if is_up != self.wan.gateways[gateway].alive {
                if is_up {
                    if machine != self.wan.gateways[gateway].plan.gateway {
                        self.wan.replace(gateway, machine);
                    }
                    self.wan.revive(gateway);
                } else {
                    self.wan.kill(gateway, None);
                }
            }
            if self.wan.runs(gateway)
                && let Some(members) = self.datacenters[i].take_member_update(at)
            {
                self.wan.set_members(gateway, members);
            }
        }
    }

    /// Whether a call from one datacenter reaches another and is answered. Tries the gateways one
    /// after the other.
    fn reaches(&mut self, from: usize, to: &str) -> bool {
        self.gateways(from).any(|(gateway, _)| {
            let (path, arrives) = self.wan.follow(gateway, to);
            arrives
                && path
                    .windows(2)
                    .all(|hop| self.wan.passes(hop[0], hop[1]) && self.wan.passes(hop[1], hop[0]))
        })
    }

    /// Advances by one step of the agents. Returns the time, the first agent's views, and the world.
    pub(crate) fn step(&mut self) -> (Duration, &[Subscriber], &[Datacenter], &mut World) {
        self.advance_to(self.now + STEP_INTERVAL);
        let views = &self.subscribers[..self.datacenters.len()];
        (self.now, views, &self.datacenters, &mut self.wan)
    }

    /// Advances the simulation to this time.
    fn advance_to(&mut self, until: Duration) {
        loop {
            let next = self
                .datacenters
                .iter()
                .map(Datacenter::next_wakeup)
                .enumerate()
                .min_by_key(|(_, at)| *at);
            let (i, next) = next.unwrap_or((0, Duration::MAX));
            let at = next.min(until).min(self.next_agent_step).max(self.now);
            let then = self.wan.start + at;
            self.wan.go_on(then, |wan| {
                wan.check_circles();
                wan.check_removed();
                false
            });
            self.now = at;
            self.datacenters
                .iter_mut()
                .for_each(|datacenter| datacenter.set_time(at));
            if self.next_agent_step <= at {
                self.next_agent_step = at + STEP_INTERVAL;
                for subscriber in &mut self.subscribers {
                    let random = self.wan.rng.random();
                    subscriber.step(
                        (self.wan.start, at),
                        &self.datacenters,
                        &mut self.wan,
                        random,
                    );
                }
                for (failover, views) in self
                    .failovers
                    .iter_mut()
                    .zip(self.subscribers.chunks(self.datacenters.len()))
                {
                    failover.step(
                        (self.wan.start, at),
                        views,
                        &self.datacenters,
                        &mut self.wan,
                    );
                }
                self.tunnels
                    .iter_mut()
                    .for_each(|tunnel| tunnel.step(at, &self.datacenters, &mut self.wan));
                self.copy_tokens();
                self.admit_newcomer();
                continue;
            }
            if next >= until {
                return;
            }
            self.datacenters[i].step();
            self.connect(i);
        }
    }

    /// Every other datacenter requests the tokens of the first one and receives them.
    fn copy_tokens(&mut self) {
        for (token_request, list) in self.datacenters[0].lists() {
            if self.reaches(token_request.datacenter, PRIMARY) {
                self.datacenters[token_request.datacenter].copy(&token_request, list);
            }
        }
        if self.next_token_copy <= self.now {
            self.next_token_copy = self.now + TOKEN_COPY_INTERVAL;
            for i in 1..self.datacenters.len() {
                if self.reaches(i, PRIMARY)
                    && let Some(token_request) = self.datacenters[i].token_request()
                {
                    self.datacenters[0].request_tokens(token_request);
                }
            }
        }
    }

    /// The new datacenter presents its token to the gateway of the first one.
    fn admit_newcomer(&mut self) {
        let Some(newcomer) = &mut self.newcomer else {
            return;
        };
        // The request or its response may be lost.
        let reaches = self.wan.can_dial(newcomer.number, 0) && self.wan.rng.random_bool(0.7);
        let thief_is_faster = self.wan.rng.random_bool(0.2);
        if newcomer.step(self.now, &mut self.datacenters[0], reaches, thief_is_faster) {
            let i = newcomer.number;
            self.newcomer = None;
            self.trace.event(self.now, format_args!("dc{i} joins"));
            let gateways: Vec<usize> = self.gateways(i).map(|(gateway, _)| gateway).collect();
            self.wan
                .outside
                .retain(|outside| !gateways.contains(outside));
            self.connect(i);
        }
    }

    /// Injects these faults over this time, then ends all of them.
    pub(crate) fn inject_faults(&mut self, faults: &[Fault], time: Duration) {
        for fault in faults {
            self.advance_to(fault.at);
            self.inject(*fault);
        }
        // The same time for any faults, so that later events do not depend on them.
        self.advance_to(WARM_UP_TIME + time + LAST_FAULT_DURATION);
        self.trace.event(self.now, "all faults end");
        for i in 0..self.datacenters.len() {
            self.datacenters[i].heal();
            self.connect(i);
        }
        self.wan.heal_all();
    }

    /// Injects a fault now, whatever its start.
    pub(crate) fn inject(&mut self, fault: Fault) {
        self.trace.event(self.now, format_args!("fault: {fault}"));
        let Fault {
            duration,
            datacenter: i,
            what,
            ..
        } = fault;
        let gateways: Vec<(usize, usize)> = self.gateways(i).collect();
        let on = |host: usize| {
            gateways
                .iter()
                .find(|(_, at)| *at == host)
                .map(|(gateway, _)| *gateway)
        };
        let datacenter = &mut self.datacenters[i];
        match what {
            FaultKind::Partition(side, direction) => {
                let (these, those): (Vec<usize>, Vec<usize>) =
                    (0..HOST_COUNT).partition(|host| (side >> host) & 1 == 1);
                partition(datacenter, &these, &those, direction, duration);
            }
            FaultKind::PairCut(one, other, direction) => {
                partition(datacenter, &[one], &[other], direction, duration)
            }
            FaultKind::ServiceFailure => datacenter.fail_service(duration),
            FaultKind::Storm => datacenter.storm(duration),
            FaultKind::Paused(host) => {
                datacenter.pause(host, duration);
                if let Some(gateway) = on(host) {
                    self.wan.pause(gateway, duration);
                }
            }
            FaultKind::Killed(host) => datacenter.kill(host, duration),
            FaultKind::Replaced(host) => datacenter.replace(host, duration),
            FaultKind::Clock(host, ahead) => {
                datacenter.set_clock(host, ahead);
                if let Some(gateway) = on(host) {
                    self.wan.gateways[gateway].set_clock(ahead);
                }
            }
            FaultKind::Unlinked(other, direction) => {
                for (other, _) in self.gateways(other) {
                    gateways
                        .iter()
                        .for_each(|(gateway, _)| self.unlink(*gateway, other, direction, duration));
                }
            }
            FaultKind::NoUdp(other) => {
                for (other, _) in self.gateways(other) {
                    gateways
                        .iter()
                        .for_each(|(gateway, _)| self.wan.block_udp(*gateway, other, duration));
                }
            }
            FaultKind::Isolated(host) => {
                let alone = gateways
                    .iter()
                    .filter(|(_, at)| host.is_none_or(|host| host == *at));
                for (gateway, _) in alone {
                    let others = (0..self.wan.gateways.len())
                        .filter(|other| !gateways.iter().any(|(own, _)| own == other));
                    others.for_each(|other| self.wan.cut(*gateway, other, duration));
                }
            }
            FaultKind::WanStorm => self.wan.storm(duration),
            // The first datacenter has the CA key.
            FaultKind::Removed if self.wan.runs(0) && !self.wan.outside.contains(&i) => {
                self.wan.remove(i, 0)
            }
            FaultKind::Removed => {}
        }
        self.connect(i);
    }

    fn unlink(&mut self, gateway: usize, other: usize, direction: Direction, duration: Duration) {
        if direction != Direction::Out {
            self.wan.cut_one_way(other, gateway, duration);
        }
        if direction != Direction::In {
            self.wan.cut_one_way(gateway, other, duration);
        }
    }

    /// Waits until everything has recovered, and returns the simulated time.
    pub(crate) fn settle(&mut self) -> Duration {
        let healed = self.now;
        loop {
            self.advance_to(self.now + RECOVERY_POLL_INTERVAL);
            let Some(reason) = self.unrecovered(healed) else {
                return self.now;
            };
            assert!(
                self.now < healed + RECOVERY_TIMEOUT,
                "{RECOVERY_TIMEOUT:?} after the last fault {reason}"
            );
        }
    }

    fn unrecovered(&mut self, healed: Duration) -> Option<String> {
        if let Some(i) = self.wan.outside.first() {
            return Some(format!("dc{i} has not joined"));
        }
        if let Some(reason) = self.datacenters.iter().find_map(Datacenter::unrecovered) {
            return Some(reason);
        }
        let gone = self.datacenters[0].gone();
        let members = (0..self.datacenters.len()).filter(|i| !self.wan.removed.contains(i));
        let open = members
            .filter_map(|i| Some((i, self.datacenters[i].still_open(gone)?)))
            .next();
        let open = open.map(|(i, token)| format!("token {token} is gone, and opens dc{i}"));
        let valid = self.datacenters[0].valid();
        let open = open.or_else(|| {
            let mut members = (0..self.datacenters.len()).filter(|i| !self.wan.removed.contains(i));
            let (i, token) =
                members.find_map(|i| Some((i, self.datacenters[i].unknown(valid)?)))?;
            Some(format!("dc{i} does not know token {token}"))
        });
        let unknown = |wan: &World| {
            let short = wan
                .gateways
                .iter()
                .find(|gateway| gateway.directory().own().servers.len() != SERVER_COUNT)?;
            let name = &short.plan.datacenter;
            Some(format!(
                "the gateway of {name} tells of {} servers",
                short.directory().own().servers.len()
            ))
        };
        let now = self.wan.start + self.now;
        let removed = &self.wan.removed;
        let members = self
            .subscribers
            .iter()
            .filter(|subscriber| subscriber.between().iter().all(|i| !removed.contains(i)));
        let open = open.or_else(|| {
            members
                .map(|subscriber| subscriber.unrecovered(now, &self.datacenters))
                .find_map(|reason| reason)
        });
        let open = open.or_else(|| {
            self.failovers
                .iter()
                .find_map(|it| it.unrecovered(&self.datacenters, &self.wan))
        });
        let open = open.or_else(|| {
            self.tunnels
                .iter()
                .find_map(|it| it.unrecovered(healed, &self.wan))
        });
        open.or_else(|| unknown(&self.wan))
            .or_else(|| self.wan.unsettled())
    }
}
