//! Datacenters and the links between them, on one simulated clock.

use std::collections::BTreeSet;
use std::time::Duration;

use causeway_gateway_testkit::station::Plan;
use causeway_gateway_testkit::world::World;
use causeway_testkit::raft_model::Flaw;
use rand::RngExt;

use crate::failover::Failover;
use crate::faults::{Fault, FaultKind, Way};
use crate::follower::{Follower, STEP};
use crate::newcomer::Newcomer;
use crate::site::{GATEWAYS, HOSTS, SERVERS, Site};
use crate::tokens::PRIMARY;
use crate::trace::Trace;
use crate::tunnel::Tunnel;

/// After the last fault, everything must have recovered within this time. Gossip retries failed members every ten seconds.
const BOUND: Duration = Duration::from_secs(60);
/// Time without faults at the start, in which all nodes find each other.
pub(crate) const START: Duration = Duration::from_secs(3);
/// Interval at which other datacenters replicate the tokens of the first.
const COPY_EVERY: Duration = Duration::from_millis(500);
/// Interval at which recovery is checked.
const LOOK: Duration = Duration::from_millis(250);

/// Time from the last fault's start until all faults end.
const LAST: Duration = Duration::from_secs(1);

/// Number of datacenters for a seed.
pub(crate) fn sites(seed: u64) -> usize {
    2 + usize::from(seed.is_multiple_of(3))
}

/// Gateways of a datacenter, each with the machine that it runs on.
pub(crate) fn gateways(wan: &World, site: usize, sites: usize) -> impl Iterator<Item = (usize, usize)> + use<> {
    (site..wan.gateways.len()).step_by(sites).zip(GATEWAYS)
}

/// Cuts these machines off from those.
fn part(site: &mut Site, these: &[usize], those: &[usize], way: Way, lasts: Duration) {
    if way != Way::Out {
        site.cut(those, these, lasts);
    }
    if way != Way::In {
        site.cut(these, those, lasts);
    }
}

pub(crate) struct Federation {
    wan: World,
    sites: Vec<Site>,
    /// For the agent of each datacenter: its views of the service in all of them, its failover, and its connections to the next one.
    followers: Vec<Follower>,
    failovers: Vec<Failover>,
    tunnels: Vec<Tunnel>,
    followed: Duration,
    /// Next replication of tokens.
    copies_at: Duration,
    /// The datacenter that joins while others already run.
    newcomer: Option<Newcomer>,
    now: Duration,
    trace: Trace,
}

impl Federation {
    pub(crate) fn new(seed: u64, flaw: Option<Flaw>, trace: &Trace) -> Self {
        // Topologies: with even seeds only the first datacenter accepts dials, so that the others reach each other through it. With some
        // each datacenter has two gateways, of which the others know the first one's address; they may share one address.
        let (is_hub, has_two, shares) = (seed.is_multiple_of(2), seed / 4 % 2 == 1, seed / 8 % 2 == 1);
        let sites = sites(seed);
        let addresses = |gateway: usize| match gateway % sites {
            site if site > 0 && is_hub => Vec::new(),
            site if shares => vec![site.to_string()],
            _ => vec![gateway.to_string()],
        };
        let plan = |gateway: usize| {
            let (i, at) = (gateway % sites, GATEWAYS[gateway / sites]);
            Plan {
                datacenter: format!("dc{i}"),
                gateway: format!("dc{i}-{at}"),
                peers: (0..i).filter(|peer| *peer == 0 || !is_hub).map(|peer| peer.to_string()).collect(),
                addresses: addresses(gateway),
            }
        };
        let all = if has_two { 2 * sites } else { sites };
        let mut wan = World::new(seed, (0..all).map(plan).collect(), BTreeSet::new());
        let newcomer = (seed % 5 == 4).then(|| {
            gateways(&wan, sites - 1, sites).for_each(|(gateway, _)| wan.leave_outside(gateway));
            Newcomer::new(sites - 1, START + Duration::from_millis(wan.rng.random_range(0..5000)))
        });
        let site = |i: usize| {
            let dialled = (i..all).step_by(sites).map(|gateway| addresses(gateway).concat()).collect();
            Site::new((seed, i), dialled, wan.start, flaw, trace.clone())
        };
        let mut federation = Self {
            sites: (0..sites).map(site).collect(),
            wan,
            followers: (0..sites * sites).map(|n| Follower::new(n / sites, n % sites)).collect(),
            failovers: (0..sites).map(|i| Failover::new(seed, i, sites, trace.clone())).collect(),
            tunnels: (0..sites).map(|i| Tunnel::new([i, (i + 1) % sites], trace.clone())).collect(),
            followed: Duration::ZERO,
            copies_at: Duration::ZERO,
            newcomer,
            now: Duration::ZERO,
            trace: trace.clone(),
        };
        (0..sites).for_each(|i| federation.connect(i));
        federation
    }

    /// Gateways of a datacenter, each with the machine that it runs on.
    fn gateways(&self, i: usize) -> impl Iterator<Item = (usize, usize)> + use<> {
        gateways(&self.wan, i, self.sites.len())
    }

    /// Applies the state of a datacenter's machines to its gateways: a gateway starts and stops with its machine, and announces the servers
    /// and gateways that the machine knows by gossip.
    fn connect(&mut self, i: usize) {
        if self.wan.outside.contains(&i) {
            return;
        }
        for (gateway, at) in self.gateways(i) {
            let (is_up, machine) = (self.sites[i].is_up(at), self.sites[i].machine(at));
            if is_up != self.wan.gateways[gateway].alive {
                if is_up {
                    if machine != self.wan.gateways[gateway].plan.gateway {
                        self.wan.replace(gateway, machine);
                    }
                    self.wan.revive(gateway);
                    self.wan.settle(gateway);
                } else {
                    self.wan.kill(gateway, None);
                }
            }
            if self.wan.runs(gateway)
                && let Some((servers, gateways)) = self.sites[i].news(at)
            {
                let now = self.wan.now;
                self.wan.gateways[gateway].set_members(now, servers, gateways);
                self.wan.settle(gateway);
            }
        }
    }

    /// Whether a call from one datacenter reaches another and is answered. Tries the gateways one after the other.
    fn reaches(&mut self, from: usize, to: &str) -> bool {
        self.gateways(from).any(|(gateway, _)| {
            let (way, arrives) = self.wan.follow(gateway, to);
            arrives && way.windows(2).all(|hop| self.wan.passes(hop[0], hop[1]) && self.wan.passes(hop[1], hop[0]))
        })
    }

    /// Advances the simulation to this time.
    fn pass(&mut self, until: Duration) {
        loop {
            let next = self.sites.iter().map(Site::next_wakeup).enumerate().min_by_key(|(_, at)| *at);
            let (i, next) = next.unwrap_or((0, Duration::MAX));
            let at = next.min(until).min(self.followed).max(self.now);
            let then = self.wan.start + at;
            self.wan.go_on(then, |wan| {
                wan.check_circles();
                wan.check_removed();
                false
            });
            self.now = at;
            self.sites.iter_mut().for_each(|site| site.set_time(at));
            if self.followed <= at {
                self.followed = at + STEP;
                for follower in &mut self.followers {
                    let chance = self.wan.rng.random();
                    follower.step((self.wan.start, at), &self.sites, &mut self.wan, chance);
                }
                for (failover, views) in self.failovers.iter_mut().zip(self.followers.chunks(self.sites.len())) {
                    failover.step((self.wan.start, at), views, &self.sites, &mut self.wan);
                }
                self.tunnels.iter_mut().for_each(|tunnel| tunnel.step(at, &self.sites, &mut self.wan));
                self.copy_tokens();
                self.let_in();
                continue;
            }
            if next >= until {
                return;
            }
            self.sites[i].step();
            self.connect(i);
        }
    }

    /// Every other datacenter requests the tokens of the first one and receives them.
    fn copy_tokens(&mut self) {
        for (copier, list) in self.sites[0].lists() {
            if self.reaches(copier.site, PRIMARY) {
                self.sites[copier.site].copy(&copier, list);
            }
        }
        if self.copies_at <= self.now {
            self.copies_at = self.now + COPY_EVERY;
            for i in 1..self.sites.len() {
                if self.reaches(i, PRIMARY)
                    && let Some(copier) = self.sites[i].copier()
                {
                    self.sites[0].ask_for_tokens(copier);
                }
            }
        }
    }

    /// The new datacenter presents its token to the gateway of the first one.
    fn let_in(&mut self) {
        let Some(newcomer) = &mut self.newcomer else { return };
        // The request or its response may be lost.
        let reaches = self.wan.can_dial(newcomer.site, 0) && self.wan.rng.random_bool(0.7);
        let steals = self.wan.rng.random_bool(0.2);
        if newcomer.step(self.now, &mut self.sites[0], reaches, steals) {
            let i = newcomer.site;
            self.newcomer = None;
            self.trace.event(self.now, format_args!("dc{i} joins"));
            let gateways: Vec<usize> = self.gateways(i).map(|(gateway, _)| gateway).collect();
            self.wan.outside.retain(|outside| !gateways.contains(outside));
            self.connect(i);
        }
    }

    /// Injects these faults over this time, then ends all of them.
    pub(crate) fn suffer(&mut self, faults: &[Fault], time: Duration) {
        for fault in faults {
            self.pass(fault.at);
            self.trace.event(self.now, format_args!("fault: {fault}"));
            self.begin(*fault);
        }
        // The same time for any faults, so that later events do not depend on them.
        self.pass(START + time + LAST);
        self.trace.event(self.now, "all faults end");
        for i in 0..self.sites.len() {
            self.sites[i].heal();
            self.connect(i);
        }
        self.wan.heal_all();
    }

    fn begin(&mut self, Fault { lasts, site: i, what, .. }: Fault) {
        let gateways: Vec<(usize, usize)> = self.gateways(i).collect();
        let on = |host: usize| gateways.iter().find(|(_, at)| *at == host).map(|(gateway, _)| *gateway);
        let site = &mut self.sites[i];
        match what {
            FaultKind::Parted(side, way) => {
                let (these, those): (Vec<usize>, Vec<usize>) = (0..HOSTS).partition(|host| (side >> host) & 1 == 1);
                part(site, &these, &those, way, lasts);
            }
            FaultKind::Apart(one, other, way) => part(site, &[one], &[other], way, lasts),
            FaultKind::Ill => site.sicken(lasts),
            FaultKind::Storm => site.storm(lasts),
            FaultKind::Paused(host) => {
                site.pause(host, lasts);
                if let Some(gateway) = on(host) {
                    self.wan.pause(gateway, lasts);
                }
            }
            FaultKind::Killed(host) => site.kill(host, lasts),
            FaultKind::Replaced(host) => site.replace(host, lasts),
            FaultKind::Upgraded(host) => site.upgrade(host, lasts),
            FaultKind::Clock(host, ahead) => {
                site.set_clock(host, ahead);
                if let Some(gateway) = on(host) {
                    self.wan.gateways[gateway].clock = ahead;
                }
            }
            FaultKind::Unlinked(other, way) => {
                for (other, _) in self.gateways(other) {
                    gateways.iter().for_each(|(gateway, _)| self.unlink(*gateway, other, way, lasts));
                }
            }
            FaultKind::NoUdp(other) => {
                for (other, _) in self.gateways(other) {
                    gateways.iter().for_each(|(gateway, _)| self.wan.block_udp(*gateway, other, lasts));
                }
            }
            FaultKind::Alone(host) => {
                let alone = gateways.iter().filter(|(_, at)| host.is_none_or(|host| host == *at));
                for (gateway, _) in alone {
                    let others =
                        (0..self.wan.gateways.len()).filter(|other| !gateways.iter().any(|(own, _)| own == other));
                    others.for_each(|other| self.wan.cut(*gateway, other, lasts));
                }
            }
            FaultKind::WanStorm => self.wan.storm(lasts),
            // The first datacenter has the CA key.
            FaultKind::Removed if self.wan.runs(0) && !self.wan.outside.contains(&i) => self.wan.remove(i, 0),
            FaultKind::Removed => {}
        }
        self.connect(i);
    }

    fn unlink(&mut self, gateway: usize, other: usize, way: Way, lasts: Duration) {
        if way != Way::Out {
            self.wan.cut_one_way(other, gateway, lasts);
        }
        if way != Way::In {
            self.wan.cut_one_way(gateway, other, lasts);
        }
    }

    /// Waits until everything has recovered, and returns the simulated time.
    pub(crate) fn settle(&mut self) -> Duration {
        let healed = self.now;
        loop {
            self.pass(self.now + LOOK);
            let Some(reason) = self.unsettled(healed) else { return self.now };
            assert!(self.now < healed + BOUND, "{BOUND:?} after the last fault {reason}");
        }
    }

    fn unsettled(&mut self, healed: Duration) -> Option<String> {
        if let Some(i) = self.wan.outside.first() {
            return Some(format!("dc{i} has not joined"));
        }
        if let Some(reason) = self.sites.iter().find_map(Site::unsettled) {
            return Some(reason);
        }
        let gone = self.sites[0].gone();
        let members = (0..self.sites.len()).filter(|i| !self.wan.removed.contains(i));
        let open = members.filter_map(|i| Some((i, self.sites[i].still_open(gone)?))).next();
        let open = open.map(|(i, token)| format!("token {token} is gone, and opens dc{i}"));
        let valid = self.sites[0].valid();
        let open = open.or_else(|| {
            let mut members = (0..self.sites.len()).filter(|i| !self.wan.removed.contains(i));
            let (i, token) = members.find_map(|i| Some((i, self.sites[i].unknown(valid)?)))?;
            Some(format!("dc{i} does not know token {token}"))
        });
        let unknown = |wan: &World| {
            let short = wan.gateways.iter().find(|gateway| gateway.directory.own().servers.len() != SERVERS)?;
            let name = &short.plan.datacenter;
            Some(format!("the gateway of {name} tells of {} servers", short.directory.own().servers.len()))
        };
        let (now, removed) = (self.wan.start + self.now, &self.wan.removed);
        let members = self.followers.iter().filter(|follower| follower.between().iter().all(|i| !removed.contains(i)));
        let open =
            open.or_else(|| members.map(|follower| follower.unsettled(now, &self.sites)).find_map(|reason| reason));
        let open = open.or_else(|| self.failovers.iter().find_map(|it| it.unsettled(&self.sites, &self.wan)));
        let open = open.or_else(|| self.tunnels.iter().find_map(|it| it.unsettled(healed, &self.wan)));
        open.or_else(|| unknown(&self.wan)).or_else(|| self.wan.unsettled())
    }
}
