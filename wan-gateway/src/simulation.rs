//! Gateways in virtual time. One seed decides all that happens.
//!
//! Each gateway runs the product's whole control loop, with its links, directory, signed records,
//! names, clones, relays, siblings, trust, routes and status. Messages cross the network in their
//! real encoding. These modules stand in for what surrounds the loop:
//!
//! | module | is a model of |
//! |---|---|
//! | `network` | QUIC and TCP: delay, loss, retransmission and timeouts, but no congestion |
//! | `dials` | their handshakes, without proxies |
//! | `relays` | the streams that carry relayed links. The product chooses each hop |
//! | `keys` | certificates, which never expire, and signatures, which are checksums |
//! | `lan` | LAN gossip, the servers' shared removals, and the queries for siblings' reports |
//! | `calls` | a caller that waits for a link as the table of routes tells it |
//!
//! Computing takes no time, and disks never fail. Left out are flows, connectivity checks, calls ahead
//! of the greeting, closed ports, the limits on relays, gateways of earlier releases, and the claims
//! of disputed names that siblings share.

mod calls;
mod checks;
mod dials;
mod faults;
mod keys;
mod lan;
mod machine;
mod network;
mod relays;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

pub use self::machine::{Disk, Machine, Plan};
pub use self::network::Cost;
use self::network::{End, Payload, end_of};
use crate::gateway::control::event_loop::{Command, Effect};
use crate::link::connection::handle::LinkEvent;
use crate::transport::simulated::Actions;

/// Largest error of a wall clock, in milliseconds. Two of them may differ by an hour, as for
/// certificates; records need part of that.
pub const MAX_CLOCK_ERROR_MS: i64 = 25 * 60_000;
/// Interval at which timeouts, siblings and invariants are checked.
const SWEEP_INTERVAL: Duration = Duration::from_millis(250);
/// The resolution of tokio's timers.
const TIMER_RESOLUTION: Duration = Duration::from_millis(1);
/// The time for each record in which a large federation collects events for one turn.
const TURN_DELAY_PER_RECORD: Duration = Duration::from_micros(50);

/// Something that happens later.
type Step = Box<dyn FnOnce(&mut World)>;

/// One run of a gateway's process: the number of its machine, and how often that has started.
type Process = (usize, u32);

/// The gateways, the network between them, and the clock. Gateways go by their position.
pub struct World {
    pub seed: u64,
    pub now: Instant,
    pub start: Instant,
    pub rng: StdRng,
    pub gateways: Vec<Machine>,
    pub loss: f64,
    /// One-way delays.
    pub delays: Vec<Vec<Duration>>,
    /// Gateways of removed datacenters.
    pub removed: BTreeSet<usize>,
    /// Gateways of datacenters that have not joined yet.
    pub outside: BTreeSet<usize>,
    /// What each gateway has spent so far.
    pub costs: Vec<Cost>,
    /// Number of steps so far.
    pub count: u64,
    /// The copy of `now` that the gateways read.
    time: Arc<Mutex<Instant>>,
    /// Until when nothing passes from one gateway to another, and no UDP.
    cut: BTreeMap<(usize, usize), Instant>,
    no_udp: BTreeMap<(usize, usize), Instant>,
    walls: BTreeSet<(usize, usize)>,
    storm_until: Instant,
    /// The two ends of each connection, that of the dialler first.
    ends: Vec<End>,
    actions: Actions,
    queue: BTreeMap<(Instant, u64), Step>,
    sequence: u64,
    sweep_at: Instant,
    observed: checks::Observed,
}

impl World {
    /// Starts the gateways. Nothing ever passes between the pairs in `walls`.
    pub fn new(seed: u64, plans: Vec<Plan>, walls: BTreeSet<(usize, usize)>) -> Self {
        #[allow(clippy::disallowed_methods, reason = "an instant to count from")]
        let start = Instant::now();
        let mut world = Self {
            seed,
            now: start,
            start,
            rng: StdRng::seed_from_u64(seed),
            gateways: Vec::new(),
            loss: 0.02,
            delays: Vec::new(),
            removed: BTreeSet::new(),
            outside: BTreeSet::new(),
            costs: Vec::new(),
            count: 0,
            time: Arc::new(Mutex::new(start)),
            cut: BTreeMap::new(),
            no_udp: BTreeMap::new(),
            walls,
            storm_until: start,
            ends: Vec::new(),
            actions: Actions::default(),
            queue: BTreeMap::new(),
            sequence: 0,
            sweep_at: start,
            observed: checks::Observed::default(),
        };
        for plan in plans {
            world.add(plan, Disk::default());
        }
        world
    }

    /// Starts another machine, and returns its number.
    pub fn add(&mut self, plan: Plan, disk: Disk) -> usize {
        let mut own = Vec::new();
        for delays in &mut self.delays {
            let delay = Duration::from_millis(self.rng.random_range(5..75));
            delays.push(delay);
            own.push(delay);
        }
        own.push(Duration::ZERO);
        self.delays.push(own);
        self.costs.push(Cost::default());

        let error_ms = if self.rng.random_bool(0.2) {
            self.rng
                .random_range(-MAX_CLOCK_ERROR_MS..MAX_CLOCK_ERROR_MS)
        } else {
            0
        };
        let clock = machine::VirtualClock {
            start: self.start,
            time: Arc::clone(&self.time),
            error_ms: error_ms.into(),
        };
        self.gateways.push(Machine::start(
            plan,
            disk,
            Arc::new(clock),
            self.rng.random(),
        ));
        let i = self.gateways.len() - 1;
        self.wake_at(i, self.now);
        i
    }

    /// The seed and the time, for messages.
    pub fn at(&self) -> String {
        format!(
            "seed {} at {:.3} s",
            self.seed,
            (self.now - self.start).as_secs_f64()
        )
    }

    /// Whether a gateway's process is running.
    pub fn runs(&self, i: usize) -> bool {
        self.gateways[i].alive && self.gateways[i].paused_until <= self.now
    }

    fn process(&self, i: usize) -> Process {
        (i, self.gateways[i].restarts)
    }

    fn exists(&self, process: Process) -> bool {
        self.gateways[process.0].alive && self.process(process.0) == process
    }

    fn after(&mut self, delay: Duration, step: impl FnOnce(&mut Self) + 'static) {
        self.sequence += 1;
        self.queue
            .insert((self.now + delay, self.sequence), Box::new(step));
    }

    /// Schedules a step of a process. It waits while that is paused, and is lost if that ends.
    fn after_in(
        &mut self,
        process: Process,
        delay: Duration,
        step: impl FnOnce(&mut Self) + 'static,
    ) {
        self.after(delay, move |world| world.run_in(process, Box::new(step)));
    }

    fn run_in(&mut self, process: Process, step: Step) {
        match (self.exists(process), self.runs(process.0)) {
            (true, true) => step(self),
            (true, false) => self.gateways[process.0].postponed.push(step),
            (false, _) => {}
        }
    }

    fn wake_at(&mut self, i: usize, at: Instant) {
        if self.gateways[i].wakeup.replace(at) != Some(at) {
            self.after_in(self.process(i), at - self.now, move |world| {
                if world.gateways[i].wakeup.take_if(|due| *due == at).is_some() {
                    world.turn(i);
                }
            });
        }
    }

    fn request_turn(&mut self, i: usize) {
        let gateway = &self.gateways[i];
        let records =
            gateway.control.size() as u32 * u32::from(!gateway.links().size().is_full_mesh());
        let at = self.now + TURN_DELAY_PER_RECORD * records;
        if gateway.wakeup.is_none_or(|due| at < due) {
            self.wake_at(i, at);
        }
    }

    fn turn(&mut self, i: usize) {
        let control = &mut self.gateways[i].control;
        control.advance(&[]);
        control.check_invariants();
        let wakeup = control.next_wakeup().max(self.now + TIMER_RESOLUTION);
        self.wake_at(i, wakeup);
        self.carry_out(i);
    }

    fn event(&mut self, i: usize, event: LinkEvent) {
        if self.gateways[i].control.apply_event(event) {
            self.request_turn(i);
        }
        self.carry_out(i);
    }

    fn command(&mut self, i: usize, command: Command) {
        self.gateways[i].control.apply_command(command);
        self.request_turn(i);
        self.carry_out(i);
    }

    /// Carries out what a gateway has asked for, and passes it the input that waits.
    fn carry_out(&mut self, i: usize) {
        let actions = std::mem::take(&mut *self.actions.lock());
        for (end, action) in actions {
            self.act(end, action);
        }

        for effect in self.gateways[i].control.effects() {
            match effect {
                Effect::Dial {
                    key,
                    attempt,
                    target,
                } => self.dial(i, key, attempt, &target),
                Effect::DialRelayed {
                    link,
                    target,
                    attempt,
                    deadline,
                    ..
                } => self.dial_relayed(i, link, target, attempt, deadline),
                Effect::Serve(link, budget) => {
                    let end = end_of(&link);
                    self.gateways[i].ends.insert(end);
                    self.ends[end].served = Some((link, budget));
                }
                Effect::Send {
                    link,
                    messages,
                    receipt,
                } => {
                    for message in messages {
                        self.send(end_of(&link), Payload::Message(message.encode()));
                    }
                    if let Some(receipt) = receipt {
                        self.send(end_of(&link), Payload::signal(|_| drop(receipt)));
                    }
                }
                Effect::Save { file, done, .. } => {
                    self.gateways[i].disk.write(file);
                    done.send(true).unwrap();
                }
                Effect::SaveRemovals => self.gateways[i].save_removals(),
                Effect::Examine { .. }
                | Effect::DialTunnel(..)
                | Effect::EndFlows(_)
                | Effect::EndUntrustedFlows(_) => {}
            }
        }

        let gateway = &mut self.gateways[i];
        if gateway.removals.borrow_and_update().has_changed() {
            self.command(i, Command::RemovalsChanged);
        } else if let Ok(event) = gateway.events.try_recv() {
            self.event(i, event);
        }
    }

    /// Runs for this time. It calls `each` every quarter of a second, and ends early if that
    /// returns `true`.
    pub fn run(&mut self, time: Duration, each: impl FnMut(&mut Self) -> bool) -> bool {
        self.sweep_at = self.now;
        self.go_on(self.now + time, each)
    }

    /// Runs up to this time without resetting the interval of `each`, for callers with events of
    /// their own.
    pub fn go_on(&mut self, until: Instant, mut each: impl FnMut(&mut Self) -> bool) -> bool {
        loop {
            let step_at = self
                .queue
                .first_key_value()
                .map_or(until, |((at, _), _)| *at);
            self.now = step_at.min(self.sweep_at).min(until);
            *self.time.lock() = self.now;
            if self.now == until {
                return false;
            }

            if self.now == step_at {
                self.count += 1;
                self.queue.pop_first().unwrap().1(self);
                continue;
            }

            self.sweep_at = self.now + SWEEP_INTERVAL;
            if each(self) {
                return true;
            }
            for i in 0..self.gateways.len() {
                if self.runs(i) {
                    self.check_records(i);
                    self.time_out(i);
                    self.follow_siblings(i);
                }
            }
        }
    }
}
