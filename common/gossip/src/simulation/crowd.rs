//! Large simulation in virtual time: how soon the first and the last member detect a death, and how
//! often live members are declared dead; with packet loss, pauses, partitions and restarts, with
//! and without Lifeguard.
//!
//! Runs the machines of real agents, with encoded messages. A failure prints its seed.
//!
//! ```text
//! # Short, as part of `cargo test`:
//! cargo test -p causeway-gossip --lib crowd
//! # Long; it also takes SEED=n and ROWS=kill,pauses:
//! NODES=1000 SECONDS=120 cargo test --release -p causeway-gossip --lib crowd -- --nocapture
//! ```
//!
//! A single queue holds all events, and each machine is woken only when it needs to be, so idle
//! machines cost nothing. The cost for n members is n tables of n entries.
#![allow(
    clippy::disallowed_methods,
    reason = "how large a crowd is wanted is told by the environment"
)]

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use causeway_proto::member::MemberStatus;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::machine::{Effect, Machine, StateOffer, Timing};
use crate::wire::{Id, MemberSnapshot, Snapshot};

const fn s(n: u64) -> Duration {
    Duration::from_secs(n)
}

/// Datagrams that a kernel buffers for a process that does not read: 208 KiB with the overhead of
/// each.
const SOCKET_BUFFER: usize = 160;
/// Interval at which the pausing members pause.
const PAUSE_INTERVAL: Duration = s(10);
/// Length of a pause in milliseconds.
const PAUSE_MILLIS: std::ops::RangeInclusive<u64> = 1000..=5000;
/// Time until a restart is known to all members.
const RESTART_PROPAGATION_TIME: Duration = s(5);

/// Simulations of this size take minutes, and report their progress.
const LARGE_SIMULATION_MEMBERS: usize = 5000;

enum SimEventKind {
    Wake,
    Packet(Vec<u8>),
    ByTcp(u32, Vec<u8>),
    Exchange(SocketAddr, Option<String>),
    Pause,
    Resume,
    Restart,
}

struct SimEvent {
    at: Duration,
    order: u64,
    node: u32,
    what: SimEventKind,
}

impl PartialEq for SimEvent {
    fn eq(&self, other: &Self) -> bool {
        self.order == other.order
    }
}

impl Eq for SimEvent {}

impl PartialOrd for SimEvent {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for SimEvent {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.at, self.order).cmp(&(other.at, other.order))
    }
}

struct Node {
    /// `None`: the process is dead.
    machine: Option<Machine>,
    paused: bool,
    /// Whether it is one of the members that pause periodically.
    pauses: bool,
    /// Packets received while paused; read before the timers run.
    inbox: VecDeque<Vec<u8>>,
    /// Time of its next wake-up.
    wake: Duration,
    side: u8,
    generation: u64,
    /// Time of its start.
    began: Duration,
    /// How it lists the other members, by number.
    lists: Vec<MemberStatus>,
}

/// A death, and how it became known.
struct Death {
    at: Duration,
    first: Duration,
    last: Duration,
    known_by: usize,
}

/// Results of a run.
#[derive(Default)]
struct Metrics {
    /// Times from a death until the first and until the last member list it.
    first: Vec<Duration>,
    last: Vec<Duration>,
    /// Deaths that some members did not know at the end.
    unknown: usize,
    /// Members listed as failed although they were alive, running and reachable: by all observers,
    /// and by those that ran all the time.
    wrong: u64,
    wrong_by_healthy: u64,
    /// As `wrong`, for members that pause periodically.
    paused: u64,
    /// Time from the end of a partition until all members list all others.
    healed: Option<Duration>,
    node_hours: f64,
}

struct Crowd {
    seed: u64,
    rng: SmallRng,
    now: Duration,
    nodes: Vec<Node>,
    queue: BinaryHeap<Reverse<SimEvent>>,
    order: u64,
    loss: f64,
    /// Whether hosts refuse connections to dead processes.
    hosts_live: bool,
    /// Whether to count wrong failures. During a partition, each side is right from its point of
    /// view.
    judging: bool,
    lifeguard: bool,
    deaths: BTreeMap<u32, Death>,
    metrics: Metrics,
}

fn addr(n: u32) -> SocketAddr {
    let [_, b, c, d] = n.to_be_bytes();
    SocketAddr::from(([10, b, c, d], 8301))
}

fn number(addr: SocketAddr) -> u32 {
    match addr {
        SocketAddr::V4(v4) => u32::from_be_bytes(v4.ip().octets()) & 0x00ff_ffff,
        SocketAddr::V6(_) => u32::MAX,
    }
}

impl Crowd {
    /// Creates members that all know each other.
    fn new(seed: u64, nodes: u32, loss: f64, lifeguard: bool) -> Self {
        let mut crowd = Self {
            seed,
            rng: SmallRng::seed_from_u64(seed),
            now: Duration::ZERO,
            nodes: Vec::new(),
            queue: BinaryHeap::new(),
            order: 0,
            loss,
            hosts_live: true,
            judging: true,
            lifeguard,
            deaths: BTreeMap::new(),
            metrics: Metrics::default(),
        };

        let size = nodes as usize;
        for n in 0..nodes {
            // Agents start at different times, so their rounds are not synchronous.
            let machine = crowd.machine(n, 1000);
            crowd.nodes.push(Node {
                machine: Some(machine),
                paused: false,
                pauses: false,
                inbox: VecDeque::new(),
                wake: Duration::MAX,
                side: 0,
                generation: 1000,
                began: Duration::ZERO,
                lists: vec![MemberStatus::Alive; size],
            });
        }

        let each = crowd
            .nodes
            .iter()
            .filter_map(|node| Some(node.machine.as_ref()?.snapshot(Duration::ZERO)));
        let members: Vec<MemberSnapshot> = each.flat_map(|snapshot| snapshot.members).collect();
        let mut all = Snapshot {
            from: Id {
                name: "all".into(),
                generation: 1,
                addr: addr(1 << 20),
            },
            members,
            clock: 0,
            events: Vec::new(),
        };

        for n in 0..nodes {
            let at = Duration::from_micros(crowd.rng.random_range(0..1_000_000));
            all.from = (*all.members[(n as usize + 1) % size].id).clone();
            if let Some(machine) = &mut crowd.nodes[n as usize].machine {
                machine.merge(at, &all);
                while machine.poll_effect().is_some() {}
                if n == 0 {
                    // In a member's own order, so that the others insert them without moving
                    // entries.
                    all.members = machine.snapshot(at).members;
                }
            }
            crowd.schedule(n);
        }

        crowd.run(s(4));
        crowd.metrics = Metrics::default();
        crowd
    }

    fn machine(&mut self, n: u32, generation: u64) -> Machine {
        let id = Id {
            name: format!("n{n}").into(),
            generation,
            addr: addr(n),
        };
        let timing = Timing {
            coordinates: false,
            lifeguard: self.lifeguard,
            ..Timing::default()
        };
        Machine::new(id, BTreeMap::new(), timing, self.rng.random(), self.now)
    }

    fn push(&mut self, after: Duration, node: u32, what: SimEventKind) {
        self.order += 1;
        self.queue.push(Reverse(SimEvent {
            at: self.now + after,
            order: self.order,
            node,
            what,
        }));
    }

    fn runs(&self, n: u32) -> bool {
        self.nodes
            .get(n as usize)
            .is_some_and(|node| node.machine.is_some() && !node.paused)
    }

    /// Whether it has been running for a while. A member that restarted just now was rightly listed
    /// as failed.
    fn runs_long(&self, n: u32) -> bool {
        let node = &self.nodes[n as usize];
        node.machine.is_some()
            && (node.began.is_zero() || self.now - node.began >= RESTART_PROPAGATION_TIME)
    }

    fn near(&self, a: u32, b: u32) -> bool {
        self.nodes[a as usize].side == self.nodes[b as usize].side
    }

    /// Schedules the next wake-up of a machine.
    fn schedule(&mut self, n: u32) {
        let node = &mut self.nodes[n as usize];
        let Some(machine) = &node.machine else { return };
        let at = machine.next_wakeup().max(self.now);
        if at < node.wake {
            node.wake = at;
            let after = at - self.now;
            self.push(after, n, SimEventKind::Wake);
        }
    }

    /// Runs a machine and executes its effects.
    fn act<T>(&mut self, n: u32, work: impl FnOnce(&mut Machine, Duration) -> T) -> Option<T> {
        let now = self.now;
        let result = work(self.nodes[n as usize].machine.as_mut()?, now);
        let mut changed = Vec::new();
        while let Some(effect) = self.nodes[n as usize]
            .machine
            .as_mut()
            .and_then(Machine::poll_effect)
        {
            let delay = Duration::from_micros(self.rng.random_range(100..2000));
            match effect {
                Effect::Send { to, packet } => {
                    let to = number(to);
                    let there = self
                        .nodes
                        .get(to as usize)
                        .is_some_and(|node| node.machine.is_some());
                    if there && self.near(n, to) && !self.rng.random_bool(self.loss) {
                        self.push(delay, to, SimEventKind::Packet(packet));
                    }
                }
                Effect::ByTcp { to, packet } => {
                    self.push(3 * delay, number(to), SimEventKind::ByTcp(n, packet))
                }
                Effect::Exchange { with, expect } => {
                    self.push(3 * delay, n, SimEventKind::Exchange(with, expect))
                }
                Effect::Event(_) => {}
                Effect::Changed(name) => changed.push(name),
            }
        }

        changed.iter().for_each(|name| self.observe(n, name));
        self.schedule(n);
        Some(result)
    }

    /// Records how a node now lists another one.
    fn observe(&mut self, n: u32, name: &str) {
        let about = name.trim_start_matches('n').parse::<u32>().unwrap();
        let observer = &mut self.nodes[n as usize];
        let Some(status) = observer
            .machine
            .as_ref()
            .and_then(|machine| machine.listed(name))
        else {
            return;
        };
        let was = std::mem::replace(&mut observer.lists[about as usize], status);
        if status != MemberStatus::Failed || was == MemberStatus::Failed {
            return;
        }

        let healthy = !observer.pauses;
        if let Some(death) = self.deaths.get_mut(&about) {
            if death.known_by == 0 {
                death.first = self.now;
            }
            death.last = self.now;
            death.known_by += 1;
        } else if self.judging && self.near(n, about) && self.runs_long(about) {
            if self.nodes[about as usize].pauses {
                self.metrics.paused += 1;
            } else {
                self.metrics.wrong += 1;
                self.metrics.wrong_by_healthy += u64::from(healthy);
            }
        }
    }

    fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while let Some(Reverse(next)) = self.queue.peek()
            && next.at <= end
        {
            let Some(Reverse(next)) = self.queue.pop() else {
                break;
            };
            if self.nodes.len() >= LARGE_SIMULATION_MEMBERS
                && next.at.as_secs() > self.now.as_secs()
            {
                eprintln!("{} s of virtual time", next.at.as_secs());
            }
            self.now = self.now.max(next.at);
            self.happen(next.node, next.at, next.what);
        }
        self.now = end;
        self.metrics.node_hours += self.nodes.len() as f64 * time.as_secs_f64() / 3600.0;
    }

    fn happen(&mut self, n: u32, at: Duration, what: SimEventKind) {
        let node = &mut self.nodes[n as usize];
        match what {
            SimEventKind::Wake => {
                // An earlier wake-up was scheduled in between, or the machine is paused and wakes
                // at the end of the pause.
                if node.wake != at || node.paused {
                    return;
                }
                node.wake = Duration::MAX;
                self.act(n, Machine::handle_timeout);
            }
            SimEventKind::Packet(packet) => {
                if node.paused {
                    if node.inbox.len() < SOCKET_BUFFER {
                        node.inbox.push_back(packet);
                    }
                } else {
                    self.act(n, |machine, now| {
                        let _ = machine.handle_packet(now, &packet);
                    });
                }
            }
            SimEventKind::ByTcp(from, packet) => {
                if !self.runs(from) || !self.near(from, n) {
                } else if self.runs(n) {
                    let answers =
                        self.act(n, |machine, now| machine.handle_packet_by_tcp(now, &packet));
                    for answer in answers.and_then(Result::ok).unwrap_or_default() {
                        self.act(from, |machine, now| {
                            let _ = machine.handle_packet(now, &answer);
                        });
                    }
                } else if self.hosts_live && self.nodes[n as usize].machine.is_none() {
                    self.act(from, |machine, now| machine.refused(now, addr(n)));
                }
            }
            SimEventKind::Exchange(with, expect) => {
                let with = number(with);
                if expect.is_none_or(|name| name == format!("n{with}")) {
                    self.exchange(n, with);
                }
            }
            SimEventKind::Pause => {
                let pause = Duration::from_millis(self.rng.random_range(PAUSE_MILLIS));
                self.nodes[n as usize].paused = true;
                self.push(pause, n, SimEventKind::Resume);
                // Spreads the next pauses.
                self.push(PAUSE_INTERVAL, n, SimEventKind::Pause);
            }
            SimEventKind::Resume => {
                node.paused = false;
                node.wake = Duration::MAX;
                if !self.lifeguard {
                    // Plain SWIM does not check for late timers.
                    self.act(n, Machine::handle_timeout);
                }
                let node = &mut self.nodes[n as usize];
                for packet in std::mem::take(&mut node.inbox) {
                    self.act(n, |machine, now| {
                        let _ = machine.handle_packet(now, &packet);
                    });
                }
                self.act(n, Machine::handle_timeout);
            }
            SimEventKind::Restart => {
                node.generation += 1;
                node.began = at;
                let generation = node.generation;
                node.lists.fill(MemberStatus::Alive);
                let machine = self.machine(n, generation);
                self.nodes[n as usize].machine = Some(machine);
                self.nodes[n as usize].wake = Duration::MAX;
                let with = self.other(n);
                self.exchange(n, with);
            }
        }
    }

    /// A random running machine other than this one.
    fn other(&mut self, n: u32) -> u32 {
        loop {
            let with = self.rng.random_range(0..self.nodes.len() as u32);
            if with != n && self.runs(with) {
                return with;
            }
        }
    }

    fn exchange(&mut self, from: u32, to: u32) {
        if !self.runs(from) || !self.runs(to) || !self.near(from, to) {
            return;
        }
        let Some(sent) = self.act(from, |machine, now| machine.snapshot(now)) else {
            return;
        };
        let welcome = self.act(to, |machine, now| {
            if let StateOffer::Ask(holder) = machine.judge(&sent) {
                machine.release_name(now, &holder);
            }
            let welcome = machine.judge(&sent) == StateOffer::Welcome;
            welcome.then(|| {
                machine.merge(now, &sent);
                machine.snapshot(now)
            })
        });
        if let Some(back) = welcome.flatten() {
            self.act(from, |machine, now| machine.merge(now, &back));
        }
    }

    fn kill(&mut self, n: u32) {
        self.nodes[n as usize].machine = None;
        self.nodes[n as usize].inbox.clear();
        let death = Death {
            at: self.now,
            first: Duration::MAX,
            last: Duration::MAX,
            known_by: 0,
        };
        self.deaths.insert(n, death);
    }

    /// Kills members one after the other within this time, and waits until their deaths are known.
    fn deaths(&mut self, time: Duration) {
        let count = (time.as_secs() / 3).clamp(1, self.nodes.len() as u64 / 10);
        for _ in 0..count {
            let pause = time / u32::try_from(count).unwrap();
            let pause = pause.mul_f64(self.rng.random_range(0.5..1.5));
            self.run(pause);
            let victim = self.other(u32::MAX);
            self.kill(victim);
        }
        self.run(s(15));
        let living = self
            .nodes
            .iter()
            .filter(|node| node.machine.is_some())
            .count();
        for death in self.deaths.values() {
            // Members that died later need not know of it.
            if death.known_by < living {
                self.metrics.unknown += 1;
            } else {
                self.metrics.first.push(death.first - death.at);
                self.metrics.last.push(death.last - death.at);
            }
        }
    }

    fn pauses(&mut self, time: Duration) {
        for n in 0..self.nodes.len() as u32 / 4 {
            self.nodes[n as usize].pauses = true;
            let begin = Duration::from_micros(
                self.rng
                    .random_range(0..u64::try_from(PAUSE_INTERVAL.as_micros()).unwrap()),
            );
            self.push(begin, n, SimEventKind::Pause);
        }
        self.run(time);
    }

    /// Cuts off a part of the members and reconnects it: a third, or one in a thousand of a large
    /// simulation, where the updates would not fit into memory.
    fn partition(&mut self, time: Duration) {
        self.judging = false;
        let part = self.nodes.len()
            / if self.nodes.len() < LARGE_SIMULATION_MEMBERS {
                3
            } else {
                1000
            };
        self.nodes[..part].iter_mut().for_each(|node| node.side = 1);
        self.run(time);
        self.nodes[..part].iter_mut().for_each(|node| node.side = 0);
        let healed = self.now;
        while !self.whole() {
            assert!(
                self.now - healed < s(600),
                "seed {}: the sides did not find each other",
                self.seed
            );
            self.run(Duration::from_millis(500));
        }
        self.metrics.healed = Some(self.now - healed);
        self.judging = true;
        self.run(time);
    }

    fn whole(&self) -> bool {
        let all = |node: &Node| {
            node.lists
                .iter()
                .all(|status| *status == MemberStatus::Alive)
        };
        self.nodes.iter().all(all)
    }

    /// Restarts one in a thousand members, and at least one, each second.
    fn churn(&mut self, time: Duration) {
        let each = (self.nodes.len() / 1000).max(1);
        for _ in 0..time.as_secs() {
            for _ in 0..each {
                let n = self.other(u32::MAX);
                self.nodes[n as usize].machine = None;
                let away = Duration::from_millis(self.rng.random_range(300..1500));
                self.push(away, n, SimEventKind::Restart);
            }
            self.run(s(1));
        }
        // Neighbours may rightly have detected the restart as a failure.
        self.run(s(10));
    }
}

/// A row of the table of results.
struct Row {
    key: &'static str,
    what: &'static str,
    loss: f64,
    hosts_live: bool,
    lifeguard: bool,
    act: fn(&mut Crowd, Duration),
}

const ROWS: &[Row] = &[
    Row {
        key: "kill",
        what: "killed, 1 % loss",
        loss: 0.01,
        hosts_live: true,
        lifeguard: true,
        act: Crowd::deaths,
    },
    Row {
        key: "gone",
        what: "host gone, 1 % loss",
        loss: 0.01,
        hosts_live: false,
        lifeguard: true,
        act: Crowd::deaths,
    },
    Row {
        key: "loss",
        what: "host gone, 10 % loss",
        loss: 0.1,
        hosts_live: false,
        lifeguard: true,
        act: Crowd::deaths,
    },
    Row {
        key: "partition",
        what: "a part cut off",
        loss: 0.01,
        hosts_live: true,
        lifeguard: true,
        act: Crowd::partition,
    },
    Row {
        key: "churn",
        what: "restarts",
        loss: 0.01,
        hosts_live: true,
        lifeguard: true,
        act: Crowd::churn,
    },
    Row {
        key: "pauses",
        what: "a quarter pauses",
        loss: 0.01,
        hosts_live: true,
        lifeguard: true,
        act: Crowd::pauses,
    },
    Row {
        key: "pauses",
        what: "the same, no Lifeguard",
        loss: 0.01,
        hosts_live: true,
        lifeguard: false,
        act: Crowd::pauses,
    },
];

fn setting<T: std::str::FromStr>(name: &str, default: T) -> T {
    std::env::var(name)
        .ok()
        .and_then(|text| text.parse().ok())
        .unwrap_or(default)
}

fn range(times: &[Duration]) -> String {
    let mut times = times.to_vec();
    times.sort_unstable();
    match (times.get(times.len() / 2), times.last()) {
        (Some(median), Some(longest)) => {
            format!("{:.2} {:.2}", median.as_secs_f64(), longest.as_secs_f64())
        }
        _ => "-".to_owned(),
    }
}

#[test]
fn a_crowd_holds() {
    let nodes = setting("NODES", 60);
    let seconds = setting("SECONDS", 30);
    let seed = setting("SEED", 1);
    let selected: String = setting("ROWS", String::new());
    println!(
        "{nodes} nodes, {seconds} s each, SEED={seed}; times in s: median longest; false failures \
         per node-hour"
    );
    println!(
        "{:24} {:>12} {:>12} {:>8} {:>12} {:>12} {:>12} {:>8}",
        "", "first knows", "last knows", "healed", "of healthy", "by healthy", "of paused", "took"
    );

    let mut wrong = Vec::new();
    for row in ROWS
        .iter()
        .filter(|row| selected.is_empty() || selected.split(',').any(|key| key == row.key))
    {
        let began = Instant::now();
        let mut crowd = Crowd::new(seed, nodes, row.loss, row.lifeguard);
        crowd.hosts_live = row.hosts_live;
        assert!(crowd.whole(), "seed {seed}: not all know all at the start");
        (row.act)(&mut crowd, s(seconds));
        let metrics = &crowd.metrics;
        let rate = |count: u64| format!("{:.3}", count as f64 / metrics.node_hours);
        println!(
            "{:24} {:>12} {:>12} {:>8} {:>12} {:>12} {:>12} {:>7.1}s",
            row.what,
            range(&metrics.first),
            range(&metrics.last),
            metrics
                .healed
                .map_or("-".to_owned(), |t| format!("{:.1}", t.as_secs_f64())),
            rate(metrics.wrong),
            rate(metrics.wrong_by_healthy),
            rate(metrics.paused),
            began.elapsed().as_secs_f64(),
        );
        assert_eq!(
            metrics.unknown, 0,
            "seed {seed}, {}: deaths that not all heard of",
            row.what
        );
        wrong.push((row, metrics.wrong + metrics.paused));
    }

    for (row, wrong) in wrong.iter().filter(|(row, _)| row.key != "pauses") {
        assert_eq!(
            *wrong, 0,
            "seed {seed}, {}: who lived and ran was taken for dead",
            row.what
        );
    }
    let result_with = |lifeguard| {
        wrong
            .iter()
            .find(|(row, _)| row.key == "pauses" && row.lifeguard == lifeguard)
            .map(|w| w.1)
    };
    if let (Some(with), Some(without)) = (result_with(true), result_with(false)) {
        println!("false failures with Lifeguard {with}, without {without}");
        assert!(
            without >= 20 * with.max(1),
            "seed {seed}: {with} false failures with Lifeguard, {without} without"
        );
    }
}
