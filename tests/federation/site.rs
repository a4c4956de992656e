//! A simulated datacenter: machines that gossip, and three servers with the product's store on a model of Raft.

mod clients;
mod locks;
mod servers;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use causeway_gateway::federation::join::Refusal;
use causeway_gossip::Timing;
use causeway_gossip::machine::{Effect as GossipEffect, Machine, StateOffer};
use causeway_gossip::retry_join::{JoinSchedule, LONGEST_PAUSE};
use causeway_gossip::wire::Id;
use causeway_proto::acl::Token;
use causeway_proto::catalog::{Check, Node, RegisterRequest, Service};
use causeway_proto::command::Command;
use causeway_proto::command::command::Command as Kind;
use causeway_proto::federation::v1::{Gateway, Server as Listed};
use causeway_proto::kv::{ApplyRequest, Verb};
use causeway_proto::member::{Member, tag};
use causeway_proto::session::Session;
use causeway_server::access::acl::clock::Clock;
use causeway_server::consensus::staleness::{Call, Staleness};
use causeway_server::feature;
use causeway_server::leader::expiry::Expiry;
use causeway_server::store::{Event, State, Store, Topic, Watch};
use causeway_testkit::raft_model::{Effect, Entry, Envelope, Flaw, Image, Raft, Snapshot};
use futures::FutureExt;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use self::locks::{DELAY, LOCK, Lock};
use self::servers::Turn;
use crate::joining::Request;
use crate::tokens;
use crate::trace::Trace;

/// The first machines of a datacenter are its servers.
pub(crate) const SERVERS: usize = 3;
/// Then its gateway, and an agent or second gateway.
pub(crate) const GATEWAY: usize = SERVERS;
pub(crate) const AGENT: usize = SERVERS + 1;
pub(crate) const HOSTS: usize = SERVERS + 2;
/// Machines that run the gateways, in order.
pub(crate) const GATEWAYS: [usize; 2] = [GATEWAY, AGENT];
/// The service that is registered repeatedly, each time with another port.
pub(crate) const SERVICE: &str = "web";
/// TTL of sessions.
const TTL: Duration = Duration::from_secs(3);
/// Shortest life of a session after a request that creates or renews it: twice the TTL, as in Consul. It does not count from the response,
/// which may be delayed for any time.
const LIFE: Duration = TTL.saturating_mul(2);
/// Concurrent sessions.
const SESSIONS: usize = 2;
/// Placeholder for the key of a write that creates a token.
const MADE: &str = "made";
/// Beyond this number the oldest token is deleted.
const TOKENS: usize = 3;
/// Keys that all clients write and read.
const KEYS: [&str; 3] = ["key/0", "key/1", "key/2"];
/// Origin of the wall clocks, Unix milliseconds.
const EPOCH_MS: u64 = 1_767_225_600_000;
/// Upper bound of a leader's fastest message, as the servers assume it.
const SHORTEST_DELAY: Duration = Duration::from_millis(10);
/// Interval at which a server checks for other servers.
const LOOK_EVERY: Duration = Duration::from_millis(500);

enum Load {
    Gossip(Vec<u8>),
    ByTcp(Vec<u8>),
    /// Full state exchange over TCP, with the expected name of the peer.
    Exchange(Option<String>),
    /// Between servers, by their IDs.
    Raft(usize, usize, Envelope<Command>),
}

enum SiteEvent {
    Arrive {
        from: usize,
        to: usize,
        load: Load,
    },
    Synced {
        at: usize,
        life: u64,
        write: u64,
    },
    Start(usize),
    Join {
        at: usize,
        life: u64,
    },
    /// A server checks for other servers.
    Look(usize),
    /// A server bootstraps a cluster with these voters.
    Found {
        at: usize,
        life: u64,
        voters: BTreeSet<usize>,
    },
    /// Ends one cut in this direction.
    Heal(usize, usize),
    Calm,
    /// A client sends a request.
    Ask,
}

struct Server {
    raft: Raft<Command>,
    store: Store,
    /// The leader's record of the other servers.
    turn: Option<Turn>,
    fresh: Staleness,
    /// Timers of sessions, and the term in which this server runs them.
    expiry: Expiry,
    keeps: Option<u64>,
    /// The last entry that told it of a lock delay.
    delayed_by: Option<u64>,
    /// The clock by which tokens expire, and those that have expired.
    clock: Clock,
    over: BTreeSet<u64>,
    /// It has everything that was acknowledged up to this time, milliseconds.
    current: Option<u64>,
    /// Watches the first key, which was last changed by entry `seen`.
    watch: Watch,
    seen: u64,
    /// Pending writes by entry: term, key and time of the request.
    writes: BTreeMap<u64, (u64, String, Duration)>,
    /// Pending responses to join requests by entry: term, request and response.
    joins: BTreeMap<u64, (u64, Request, Vec<u8>)>,
    reads: BTreeMap<u64, Read>,
}

/// A read that waits for a quorum.
struct Read {
    began: Duration,
    /// Tokens deleted before it began.
    gone: usize,
    what: ReadKind,
}

enum ReadKind {
    /// A key, and the newest index that a client had seen before.
    Key(String, u64),
    /// Renews a session at a proven leader.
    Renewal(String),
    /// The holder of the lock, for this session.
    Lock(String),
    /// All tokens, for the leader of another datacenter.
    Tokens(Copier),
    /// The record of a join token that was presented to the gateway.
    Join(Request),
}

/// Request for tokens by the leader of a datacenter in its term.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Copier {
    pub(crate) site: usize,
    leader: (usize, u64),
    number: u64,
    /// Whether it accepts derived tokens instead of secrets.
    derived: bool,
}

/// Identity of a machine, independent of its process.
#[derive(Debug, Clone)]
struct Identity {
    name: String,
    /// Raft ID of a server. Its replacement has another one.
    raft: usize,
    /// The feature level that its release supports.
    knows: u32,
}

struct Host {
    is: Identity,
    /// Number of starts.
    life: u64,
    up: bool,
    /// Paused until this time.
    paused: Duration,
    /// Offset of its wall clock, milliseconds.
    ahead: i64,
    gossip: Machine,
    /// Its `retry_join` has the addresses of all servers.
    joins: JoinSchedule,
    /// Whether its member list changed since its gateway was informed.
    has_news: bool,
    server: Option<Server>,
}

/// See the module.
pub(crate) struct Site {
    number: usize,
    name: String,
    /// Origin of the simulated clock.
    start: Instant,
    now: Duration,
    rng: StdRng,
    hosts: Vec<Host>,
    queue: BTreeMap<(Duration, u64), SiteEvent>,
    sequence: u64,
    /// Cached time of the next event.
    next: Cell<Option<Duration>>,
    /// Arrival of the last message between two servers. Connections keep the order, so a late message delays those behind it.
    arrives: BTreeMap<(usize, usize), Duration>,
    /// Blocked directions, with the number of faults that block them.
    cut: BTreeMap<(usize, usize), u32>,
    /// Number of active packet storms.
    storms: u32,
    /// Addresses at which others dial each of its gateways; `""`: none.
    gateways: Vec<String>,
    /// Whether its servers started with the first release.
    was_old: bool,
    /// Log length that triggers compaction.
    shorten: usize,
    /// The newest index of each key that a client has seen.
    known: BTreeMap<String, u64>,
    /// The newest index that a client has seen, by time.
    acknowledged: Vec<(Duration, u64)>,
    /// Acknowledged registrations by time, and the port and health of each applied one by index.
    registered: Vec<(Duration, u64)>,
    instances: BTreeMap<u64, (i32, bool)>,
    /// Until when the check of the service fails.
    ill: Duration,
    /// Keys that were written once and acknowledged.
    written: BTreeSet<String>,
    /// Sessions, with the time at which their last confirmed renewal was requested.
    sessions: BTreeMap<String, Duration>,
    lock: Lock,
    /// Existing tokens, and deleted ones, as acknowledged.
    tokens: Vec<u64>,
    gone: Vec<u64>,
    /// Accessor IDs of the tokens, or copies, that the log has deleted.
    deleted: BTreeSet<String>,
    /// Lists of tokens that are ready for other datacenters.
    lists: Vec<(Copier, Vec<Token>)>,
    /// This datacenter's last request for the tokens of the first one.
    copier: Option<Copier>,
    /// Join tokens handed out, the response that each was exchanged for, and responses ready to send.
    offers: Vec<u64>,
    bought: BTreeMap<u64, Vec<u8>>,
    answers: Vec<(Request, Result<Vec<u8>, Refusal>)>,
    /// Terms of the applied entries, by index.
    log: BTreeMap<u64, u64>,
    /// Indexes of the keys, by the last entry in the store.
    states: BTreeMap<u64, [u64; KEYS.len()]>,
    leaders: BTreeMap<u64, usize>,
    asked: u64,
    /// The first request after the last fault, and whether such a write was acknowledged.
    healed: Option<u64>,
    served: bool,
    flaw: Option<Flaw>,
    trace: Trace,
}

fn set(key: &str, number: u64) -> Kind {
    let value = number.to_string().into();
    Kind::Kv(ApplyRequest { verb: Verb::Set.into(), key: key.to_owned(), value, ..ApplyRequest::default() })
}

fn register(number: u64, is_healthy: bool) -> Kind {
    let node = Node { name: "alpha".into(), address: "10.0.0.1".into(), ..Node::default() };
    let port = i32::try_from(number).unwrap_or(i32::MAX);
    let service = Service { id: SERVICE.into(), name: SERVICE.into(), port, ..Service::default() };
    let status = if is_healthy { "passing" } else { "critical" }.into();
    let checks = vec![Check { id: SERVICE.into(), service_id: SERVICE.into(), status, ..Check::default() }];
    Kind::Register(RegisterRequest { node: Some(node), service: Some(service), checks, ..RegisterRequest::default() })
}

fn uuid(number: u64) -> String {
    format!("{number:08}-0000-4000-8000-000000000000")
}

/// Whether the owner of this session renews it.
fn is_kept(id: &str) -> bool {
    id.as_bytes()[7].is_multiple_of(2)
}

fn begin(number: u64) -> Kind {
    let (ttl_ms, lock_delay_ms) = (TTL.as_millis() as u64, DELAY.as_millis() as u64);
    let session = Session { id: uuid(number), node: "alpha".into(), ttl_ms, lock_delay_ms, ..Session::default() };
    Kind::SessionCreate(session)
}

fn index_of(state: &State, key: &str) -> u64 {
    state.kv_get(key).0.map_or(0, |entry| entry.modify_index)
}

impl Site {
    /// `gateways`: addresses at which others dial each of them.
    pub(crate) fn new(
        (seed, number): (u64, usize),
        gateways: Vec<String>,
        start: Instant,
        flaw: Option<Flaw>,
        trace: Trace,
    ) -> Self {
        let mut rng = StdRng::seed_from_u64(seed.wrapping_mul(31).wrapping_add(number as u64));
        let shorten = rng.random_range(10..80);
        let mut site = Self {
            number,
            name: format!("dc{number}"),
            start,
            now: Duration::ZERO,
            rng,
            hosts: Vec::new(),
            queue: BTreeMap::new(),
            sequence: 0,
            next: Cell::new(None),
            arrives: BTreeMap::new(),
            cut: BTreeMap::new(),
            storms: 0,
            gateways,
            was_old: seed % 4 == 1 && !(seed / 4 + number as u64).is_multiple_of(3),
            shorten,
            known: BTreeMap::new(),
            acknowledged: Vec::new(),
            registered: Vec::new(),
            instances: BTreeMap::new(),
            ill: Duration::ZERO,
            written: BTreeSet::new(),
            sessions: BTreeMap::new(),
            lock: Lock::default(),
            tokens: Vec::new(),
            gone: Vec::new(),
            deleted: BTreeSet::new(),
            lists: Vec::new(),
            copier: None,
            offers: Vec::new(),
            bought: BTreeMap::new(),
            answers: Vec::new(),
            log: BTreeMap::new(),
            states: BTreeMap::new(),
            leaders: BTreeMap::new(),
            asked: 0,
            healed: None,
            served: false,
            flaw,
            trace,
        };
        for at in 0..HOSTS {
            let knows = if site.was_old { feature::FIRST } else { feature::KNOWN };
            let is = Identity { name: site.name_of(at), raft: at, knows };
            let gossip = site.gossip(at, &is, 0);
            let server = (at < SERVERS).then(|| site.server(&is, 0, Image::default()));
            let paused = Duration::ZERO;
            let joins = JoinSchedule::new(LONGEST_PAUSE, 0);
            site.hosts.push(Host { is, life: 0, up: true, paused, ahead: 0, gossip, joins, has_news: true, server });
            site.push(Duration::ZERO, SiteEvent::Join { at, life: 0 });
            if at < SERVERS {
                site.push(Duration::from_millis(100), SiteEvent::Look(at));
            }
        }
        site.push(Duration::from_secs(1), SiteEvent::Ask);
        site
    }

    fn event(&self, text: std::fmt::Arguments<'_>) {
        self.trace.event(self.now, format_args!("{}: {text}", self.name));
    }

    fn detail(&self, text: std::fmt::Arguments<'_>) {
        self.trace.detail(self.now, format_args!("{}: {text}", self.name));
    }

    /// Unix milliseconds on a wall clock with this offset.
    fn wall(&self, ahead: i64) -> u64 {
        (EPOCH_MS + self.now.as_millis() as u64).saturating_add_signed(ahead)
    }

    /// Unix milliseconds on a machine's wall clock.
    fn wall_ms(&self, at: usize) -> u64 {
        self.wall(self.hosts[at].ahead)
    }

    fn address(&self, at: usize) -> SocketAddr {
        SocketAddr::from(([10, self.number as u8, 0, at as u8], 8301))
    }

    /// The machine at an address.
    fn host(address: SocketAddr) -> usize {
        match address {
            SocketAddr::V4(address) => usize::from(address.ip().octets()[3]),
            SocketAddr::V6(address) => panic!("nobody is at {address}"),
        }
    }

    /// Starts a machine's gossip; `ahead`: offset of its wall clock, milliseconds.
    fn gossip(&mut self, at: usize, is: &Identity, ahead: i64) -> Machine {
        let role = if at < SERVERS { "consul" } else { "node" };
        let mut tags = vec![(tag::DC, self.name.clone()), (tag::ID, is.name.clone()), (tag::ROLE, role.to_owned())];
        if at < SERVERS {
            let (raft, expect) = (is.raft.to_string(), SERVERS.to_string());
            tags.extend([(tag::PORT, "8300".to_owned()), (tag::RAFT, raft), (tag::EXPECT, expect)]);
            if is.knows > feature::FIRST {
                tags.push((tag::FEATURE_LEVEL, is.knows.to_string()));
            }
        }
        if let Some((_, address)) = GATEWAYS.iter().zip(&self.gateways).find(|(gateway, _)| **gateway == at) {
            tags.extend([(tag::GATEWAY, "8443".to_owned()), (tag::GATEWAY_WAN, address.clone())]);
        }
        let tags = tags.into_iter().map(|(tag, value)| (tag.to_owned(), value)).collect();
        let id = Id { name: is.name.as_str().into(), generation: self.wall(ahead), addr: self.address(at) };
        Machine::new(id, tags, Timing::default(), self.rng.random(), self.now)
    }

    /// Starts a server from its disk; `ahead`: offset of its wall clock, milliseconds.
    fn server(&mut self, is: &Identity, ahead: i64, disk: Image<Command>) -> Server {
        let store = Store::of(&self.name);
        if disk.base.index > 0 {
            store.restore(&mut disk.base.state.as_slice()).expect("a server reads its own snapshot");
        }
        let raft = Raft::new(is.raft, disk, self.now, self.rng.random()).with(self.flaw);
        let watch = store.watch(&[Topic::Key(KEYS[0].into())]);
        let seen = index_of(&store.state(), KEYS[0]);
        Server {
            raft,
            store,
            turn: None,
            fresh: Staleness::default(),
            expiry: Expiry::default(),
            keeps: None,
            delayed_by: None,
            clock: Clock::new(self.wall(ahead) * 1_000_000, self.start + self.now),
            over: BTreeSet::new(),
            current: None,
            watch,
            seen,
            writes: BTreeMap::new(),
            joins: BTreeMap::new(),
            reads: BTreeMap::new(),
        }
    }

    fn push(&mut self, after: Duration, what: SiteEvent) {
        self.next.set(None);
        self.sequence += 1;
        self.queue.insert((self.now + after, self.sequence), what);
    }

    fn between(&mut self, from: u64, to: u64) -> Duration {
        Duration::from_micros(self.rng.random_range(from..to))
    }

    pub(crate) fn runs(&self, at: usize) -> bool {
        self.hosts[at].up && self.hosts[at].paused <= self.now
    }

    /// Number of the machine's current or last start.
    pub(crate) fn life(&self, at: usize) -> u64 {
        self.hosts[at].life
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Name of the machine in this slot.
    pub(crate) fn machine(&self, at: usize) -> &str {
        &self.hosts[at].is.name
    }

    pub(crate) fn store(&self, at: usize) -> Option<&Store> {
        self.hosts[at].server.as_ref().map(|server| &server.store)
    }

    /// Whether messages get from one machine to the other, and both run.
    pub(crate) fn passes(&self, from: usize, to: usize) -> bool {
        self.runs(from) && self.runs(to) && self.is_open(from, to)
    }

    /// Staleness that a server reports, as `Consensus::age` computes it.
    pub(crate) fn contact(&self, at: usize) -> Duration {
        let Some(server) = &self.hosts[at].server else { return Duration::MAX };
        let since = |ms| self.now.saturating_sub(Duration::from_millis(ms)) + SHORTEST_DELAY;
        server.raft.unheard(self.now).unwrap_or_else(|| server.current.map_or(Duration::MAX, since))
    }

    /// The newest registration acknowledged before this time.
    pub(crate) fn registered_before(&self, then: Duration) -> u64 {
        let before = self.registered.partition_point(|(at, _)| *at < then);
        before.checked_sub(1).map_or(0, |last| self.registered[last].1)
    }

    /// Ports of the service as of this index.
    pub(crate) fn ports_at(&self, index: u64) -> Vec<i32> {
        self.instances.range(..=index).next_back().map(|(_, (port, _))| *port).into_iter().collect()
    }

    /// Whether the service had a healthy instance as of this index.
    pub(crate) fn is_healthy_at(&self, index: u64) -> bool {
        self.instances.range(..=index).next_back().is_some_and(|(_, (_, is_healthy))| *is_healthy)
    }

    pub(crate) fn is_up(&self, at: usize) -> bool {
        self.hosts[at].up
    }

    fn is_open(&self, from: usize, to: usize) -> bool {
        !self.cut.contains_key(&(from, to))
    }

    fn wakeup(&self, at: usize) -> Duration {
        let host = &self.hosts[at];
        if !host.up {
            return Duration::MAX;
        }
        let raft = host.server.as_ref().map_or(Duration::MAX, |server| server.raft.wakeup());
        host.gossip.next_wakeup().min(raft).max(host.paused)
    }

    /// Time of the next event.
    pub(crate) fn next_wakeup(&self) -> Duration {
        let next = self.next.get().unwrap_or_else(|| {
            let event = self.queue.first_key_value().map_or(Duration::MAX, |((at, _), _)| *at);
            (0..HOSTS).map(|at| self.wakeup(at)).fold(event, Duration::min)
        });
        self.next.set(Some(next));
        next
    }

    /// Sets the clock.
    pub(crate) fn set_time(&mut self, now: Duration) {
        self.now = now;
    }

    /// Processes one event that is due.
    pub(crate) fn step(&mut self) {
        let now = self.now;
        self.next.set(None);
        let is_due = self.queue.first_key_value().is_some_and(|((at, _), _)| *at <= now);
        if is_due && let Some((_, what)) = self.queue.pop_first() {
            return self.happen(what);
        }
        let Some(at) = (0..HOSTS).find(|at| self.wakeup(*at) <= now) else { return };
        if self.hosts[at].gossip.next_wakeup() <= now {
            self.hosts[at].gossip.handle_timeout(now);
            self.say(at);
        }
        let chance = self.rng.random();
        if let Some(server) = &mut self.hosts[at].server {
            server.raft.tick(now, chance);
            self.serve(at);
            self.keep_sessions(at);
        }
    }

    /// Sends a message that may be lost, delayed or duplicated.
    fn send(&mut self, from: usize, to: usize, load: Load) {
        if !self.is_open(from, to) {
            return;
        }
        let (loss, late) = if self.storms > 0 { (0.2, 0.1) } else { (0.005, 0.005) };
        // Followers derive a leader's clock offset from its fastest messages, so few of these are late. After the faults none is: a new
        // server votes only after ten seconds of health.
        let late = match &load {
            Load::Raft(..) if self.healed.is_some() => 0.0,
            Load::Raft(..) => 0.005,
            _ => late,
        };
        let delay = if self.rng.random_bool(late) { self.between(2_000, 1_500_000) } else { self.between(100, 2_000) };
        let is_lost = self.rng.random_bool(loss);
        match &load {
            Load::Gossip(_) | Load::Raft(..) if is_lost => return,
            Load::Gossip(packet) if self.rng.random_bool(0.01) => {
                let again = Load::Gossip(packet.clone());
                let later = delay + self.between(100, 500_000);
                self.push(later, SiteEvent::Arrive { from, to, load: again });
            }
            Load::Raft(..) => {
                let last = self.arrives.entry((from, to)).or_default();
                if *last <= self.now {
                    *last = self.now + delay;
                }
                let delay = *last - self.now;
                return self.push(delay, SiteEvent::Arrive { from, to, load });
            }
            Load::Gossip(_) | Load::ByTcp(_) | Load::Exchange(_) => {}
        }
        self.push(delay, SiteEvent::Arrive { from, to, load });
    }

    /// Executes the effects of a machine's gossip.
    fn say(&mut self, at: usize) {
        while let Some(effect) = self.hosts[at].gossip.poll_effect() {
            match effect {
                GossipEffect::Send { to, packet } => self.send(at, Self::host(to), Load::Gossip(packet)),
                GossipEffect::ByTcp { to, packet } => self.send(at, Self::host(to), Load::ByTcp(packet)),
                GossipEffect::Exchange { with, expect } => self.send(at, Self::host(with), Load::Exchange(expect)),
                GossipEffect::Changed(_) => self.hosts[at].has_news = true,
                GossipEffect::Event(_) => {}
            }
        }
    }

    fn happen(&mut self, what: SiteEvent) {
        match what {
            SiteEvent::Arrive { from, to, load } => self.arrive(from, to, load),
            SiteEvent::Synced { at, life, write } => {
                if self.hosts[at].life != life || !self.hosts[at].up {
                    return;
                }
                if !self.runs(at) {
                    let rest = self.hosts[at].paused - self.now;
                    return self.push(rest, SiteEvent::Synced { at, life, write });
                }
                if let Some(server) = &mut self.hosts[at].server {
                    server.raft.synced(write);
                    self.serve(at);
                }
            }
            SiteEvent::Start(at) => self.start(at),
            SiteEvent::Join { at, life } => self.join(at, life),
            SiteEvent::Look(at) => {
                self.look_around(at);
                self.push(LOOK_EVERY, SiteEvent::Look(at));
            }
            SiteEvent::Found { at, life, voters } => {
                if !self.runs(at) && self.hosts[at].up {
                    let rest = self.hosts[at].paused - self.now;
                    return self.push(rest, SiteEvent::Found { at, life, voters });
                }
                self.found(at, life, voters);
            }
            SiteEvent::Heal(from, to) => {
                if let Some(faults) = self.cut.get_mut(&(from, to)) {
                    *faults -= 1;
                    if *faults == 0 {
                        self.cut.remove(&(from, to));
                    }
                }
            }
            SiteEvent::Calm => self.storms = self.storms.saturating_sub(1),
            SiteEvent::Ask => {
                if !self.served {
                    self.ask();
                    let pause = self.between(5_000, 120_000);
                    self.push(pause, SiteEvent::Ask);
                }
            }
        }
    }

    fn arrive(&mut self, from: usize, to: usize, load: Load) {
        let (now, address) = (self.now, self.address(to));
        if self.hosts[to].up && !self.runs(to) {
            if matches!(load, Load::ByTcp(_)) && self.runs(from) {
                // The kernel accepts connections for a paused process.
                self.hosts[from].gossip.listening(now, address);
                return self.say(from);
            }
            // Messages wait for it, too.
            let rest = self.hosts[to].paused - now;
            return self.push(rest, SiteEvent::Arrive { from, to, load });
        }
        if !self.hosts[to].up {
            if matches!(load, Load::ByTcp(_)) && self.runs(from) && self.is_open(to, from) {
                self.hosts[from].gossip.refused(now, address);
                self.say(from);
            }
            return;
        }
        match load {
            Load::Gossip(packet) => {
                // A packet that was delayed for long may be refused.
                let _ = self.hosts[to].gossip.handle_packet(now, &packet);
                self.say(to);
            }
            Load::ByTcp(packet) => {
                let answers = self.hosts[to].gossip.handle_packet_by_tcp(now, &packet).unwrap_or_default();
                self.say(to);
                if self.runs(from) && self.is_open(to, from) {
                    for answer in answers {
                        let _ = self.hosts[from].gossip.handle_packet(now, &answer);
                    }
                    self.say(from);
                }
            }
            Load::Exchange(expect) => {
                if expect.is_none_or(|name| name == *self.hosts[to].gossip.id().name) {
                    self.exchange(from, to);
                }
            }
            Load::Raft(sender, whom, letter) => {
                let chance = self.rng.random();
                // A replacement may have the receiver's slot.
                if let Some(server) = self.hosts[to].server.as_mut().filter(|server| server.raft.id() == whom) {
                    server.raft.handle(now, sender, letter, chance);
                    self.serve(to);
                }
            }
        }
    }

    /// A machine contacts addresses of its `retry_join`.
    fn join(&mut self, at: usize, life: u64) {
        if self.hosts[at].life != life || !self.hosts[at].up {
            return;
        }
        if !self.runs(at) {
            let rest = self.hosts[at].paused - self.now;
            return self.push(rest, SiteEvent::Join { at, life });
        }
        let servers: Vec<SocketAddr> = (0..SERVERS).map(|to| self.address(to)).collect();
        let members = self.hosts[at].gossip.members();
        let targets = self.hosts[at].joins.targets(&servers, &members);
        let answered = targets.iter().filter(|to| self.exchange(at, Self::host(**to))).count();
        let has_joined = answered > 0 || targets.is_empty();
        let (members, chance) = (self.hosts[at].gossip.members(), self.rng.random());
        let pause = self.hosts[at].joins.pause(has_joined, &members, chance);
        self.push(pause.expect("attempts are unlimited"), SiteEvent::Join { at, life });
    }

    /// Two machines exchange their full state over a connection. Returns whether the second one answered.
    fn exchange(&mut self, from: usize, to: usize) -> bool {
        let now = self.now;
        if !self.runs(from) || !self.runs(to) || !self.is_open(from, to) || !self.is_open(to, from) {
            return false;
        }
        // A machine whose name was known with a later generation takes a higher one and announces it.
        for _ in 0..3 {
            let theirs = self.hosts[from].gossip.snapshot(now);
            if self.hosts[to].gossip.judge(&theirs) != StateOffer::Welcome {
                return false;
            }
            self.hosts[to].gossip.merge(now, &theirs);
            let ours = self.hosts[to].gossip.snapshot(now);
            self.hosts[from].gossip.merge(now, &ours);
            self.say(to);
            self.say(from);
            if *self.hosts[from].gossip.id() == theirs.from {
                break;
            }
        }
        true
    }

    /// Executes the effects of a server's Raft.
    fn serve(&mut self, at: usize) {
        self.next.set(None);
        let life = self.hosts[at].life;
        loop {
            let Some(server) = &self.hosts[at].server else { return };
            let id = server.raft.id();
            if server.raft.leads() {
                let term = server.raft.term();
                match self.leaders.get(&term) {
                    Some(leader) => assert_eq!(*leader, id, "{}: two servers lead in term {term}", self.name),
                    None => {
                        self.leaders.insert(term, id);
                        self.event(format_args!("server {at} leads in term {term}"));
                    }
                }
            }
            let effects = self.hosts[at].server.as_mut().map_or_else(Vec::new, |server| server.raft.effects());
            if effects.is_empty() {
                return;
            }
            for effect in effects {
                match effect {
                    Effect::Send(to, letter) => self.send(at, to % HOSTS, Load::Raft(id, to, letter)),
                    Effect::Sync(write) => {
                        let slow = self.rng.random_bool(0.01);
                        let time = if slow { self.between(5_000, 200_000) } else { self.between(100, 2_000) };
                        self.push(time, SiteEvent::Synced { at, life, write });
                    }
                    Effect::Apply(index, entry) => self.apply(at, index, &entry),
                    Effect::Restore(snapshot) => self.restore(at, &snapshot),
                    Effect::Readable(number) => self.read(at, number),
                    Effect::Heard { leader, sent, committed } => self.heard(at, leader, sent, committed),
                }
            }
        }
    }

    fn apply(&mut self, at: usize, index: u64, entry: &Entry<Command>) {
        let is_first = !self.log.contains_key(&index);
        let term = *self.log.entry(index).or_insert(entry.term);
        assert_eq!(term, entry.term, "{}: server {at} applied another entry {index}", self.name);
        let knows = self.hosts[at].is.knows;
        let Some(server) = &mut self.hosts[at].server else { return };
        let outcome = match &entry.command {
            Some(command) => {
                let needed = feature::needed(command);
                assert!(
                    needed <= knows,
                    "{}: server {at} knows level {knows}, and entry {index} needs {needed}",
                    self.name
                );
                let applied = server.store.apply(index, command);
                for event in applied.events {
                    match &event {
                        Event::SessionDestroyed { id } if is_first => {
                            self.lock.ended(id, index, self.now);
                            let since = self.sessions.remove(id).map_or(LIFE, |asked| self.now - asked);
                            let name = &self.name;
                            assert!(since >= LIFE, "{name}: session {id} ends {since:?} after it was renewed");
                        }
                        Event::LockDelay { .. } => server.delayed_by = Some(index),
                        _ => {}
                    }
                    server.expiry.note(self.start + self.now, event);
                }
                if let Some(Kind::Kv(request)) = &command.command
                    && request.key == LOCK
                    && is_first
                    && applied.outcome.done
                {
                    self.lock.written(request);
                }
                Some(applied.outcome)
            }
            None => {
                server.store.advance(index);
                None
            }
        };
        let write = server.writes.remove(&index).filter(|(term, ..)| *term == entry.term);
        let join = server.joins.remove(&index).filter(|(term, ..)| *term == entry.term);
        if let Some(Kind::Register(request)) = entry.command.as_ref().and_then(|command| command.command.as_ref())
            && let Some(service) = request.service.as_ref().filter(|service| service.name == SERVICE)
        {
            let is_healthy = request.checks.iter().all(|check| check.status == "passing");
            self.instances.insert(index, (service.port, is_healthy));
        }
        if let Some(Kind::Acl(change)) = entry.command.as_ref().and_then(|command| command.command.as_ref())
            && is_first
        {
            let returned = tokens::set(change).find(|token| self.deleted.contains(*token));
            assert_eq!(returned, None, "{}: entry {index} brings back a token that was deleted here", self.name);
            self.deleted.extend(change.delete.iter().map(|of| of.id.clone()));
        }
        if let Some(outcome) = outcome {
            if let Some((_, key, began)) = write {
                self.wrote(at, key, began, &outcome);
            }
            if let Some((_, request, answer)) = join.filter(|_| outcome.done) {
                self.answer_to_join(request, answer);
            }
        }
        self.look(at);
        let Some(server) = &mut self.hosts[at].server else { return };
        if server.raft.kept() > self.shorten && server.raft.applied() == index {
            let mut state = Vec::new();
            Store::write_snapshot(&server.store.state(), &mut state).expect("memory takes a snapshot");
            server.raft.shorten(state);
        }
    }

    fn restore(&mut self, at: usize, snapshot: &Snapshot) {
        self.event(format_args!("server {at} was given a snapshot up to {}", snapshot.index));
        if let Some(server) = &self.hosts[at].server {
            server.store.restore(&mut snapshot.state.as_slice()).expect("a server reads the leader's snapshot");
            let (level, knows) = (server.store.state().feature_level(), self.hosts[at].is.knows);
            assert!(
                level <= knows,
                "{}: server {at} knows level {knows}, and was given a snapshot of {level}",
                self.name
            );
            self.look(at);
        }
    }

    /// Checks a store's invariants after each change.
    fn look(&mut self, at: usize) {
        let Some(server) = &mut self.hosts[at].server else { return };
        let state = server.store.state();
        let own = KEYS.map(|key| index_of(&state, key));
        if own[0] != server.seen {
            let told = server.watch.changed().now_or_never().is_some();
            assert!(told, "{}: whoever waits at server {at} had to be told of the change of {}", self.name, KEYS[0]);
            server.watch = server.store.watch(&[Topic::Key(KEYS[0].into())]);
            server.seen = own[0];
        }
        let applied = state.index();
        let others = self.states.entry(applied).or_insert(own);
        assert_eq!(*others, own, "{}: server {at} has other keys than another after entry {applied}", self.name);
    }

    /// A follower heard its leader, and reports up to which time it has everything acknowledged.
    fn heard(&mut self, at: usize, (term, leader): (u64, usize), sent: Duration, committed: Option<u64>) {
        let ms = |time: Duration| time.as_millis() as u64 + 1;
        let Some(server) = &mut self.hosts[at].server else { return };
        let call = Call { leader: (term, leader as u64), sent: ms(sent), came: ms(self.now), committed };
        server.current = server.fresh.heard(call, server.raft.applied());
        let Some(fresh) = server.current else { return };
        let then = Duration::from_millis(fresh).saturating_sub(SHORTEST_DELAY);
        let before = self.acknowledged.partition_point(|(at, _)| *at < then);
        let newest = before.checked_sub(1).map_or(0, |last| self.acknowledged[last].1);
        let has = server.store.state().index();
        assert!(
            has >= newest,
            "{}: server {at} says that it has all up to {then:?}, and has {has}; {newest} was acknowledged before that",
            self.name
        );
    }

    // Faults.

    /// Blocks messages from the first machines to the second ones.
    pub(crate) fn cut(&mut self, from: &[usize], to: &[usize], time: Duration) {
        for (from, to) in from.iter().flat_map(|from| to.iter().map(move |to| (*from, *to))).filter(|(a, b)| a != b) {
            *self.cut.entry((from, to)).or_default() += 1;
            self.push(time, SiteEvent::Heal(from, to));
        }
    }

    /// Makes the check of the service fail, as the next registrations say.
    pub(crate) fn sicken(&mut self, time: Duration) {
        self.ill = self.ill.max(self.now + time);
    }

    pub(crate) fn storm(&mut self, time: Duration) {
        self.storms += 1;
        self.push(time, SiteEvent::Calm);
    }

    pub(crate) fn pause(&mut self, at: usize, time: Duration) {
        self.next.set(None);
        let host = &mut self.hosts[at];
        host.paused = host.paused.max(self.now + time);
    }

    /// Sets the offset of a machine's wall clock.
    pub(crate) fn set_clock(&mut self, at: usize, ahead: i64) {
        self.hosts[at].ahead = ahead;
    }

    /// Kills a machine and restarts it later. Its disk keeps a part of the unsynced writes.
    pub(crate) fn kill(&mut self, at: usize, time: Duration) {
        if !self.hosts[at].up {
            return;
        }
        self.hosts[at].up = false;
        self.push(time, SiteEvent::Start(at));
    }

    /// Loses a machine and gives its slot and address to another one later. Servers are lost only while the others can do without them.
    pub(crate) fn replace(&mut self, at: usize, time: Duration) {
        if !self.hosts[at].up || (at < SERVERS && !self.can_lose_a_server()) {
            return;
        }
        let raft = self.hosts[at].is.raft + HOSTS;
        let name = self.name_of(raft);
        let host = &mut self.hosts[at];
        (host.is.name, host.is.raft, host.server) = (name, raft, None);
        self.kill(at, time);
    }

    /// Restarts a machine with the current release, if it has the first one.
    pub(crate) fn upgrade(&mut self, at: usize, time: Duration) {
        if self.hosts[at].up && self.hosts[at].is.knows < feature::KNOWN {
            self.hosts[at].is.knows = feature::KNOWN;
            self.kill(at, time);
        }
    }

    fn start(&mut self, at: usize) {
        if self.hosts[at].up {
            return;
        }
        let (is, ahead) = (self.hosts[at].is.clone(), self.hosts[at].ahead);
        let gossip = self.gossip(at, &is, ahead);
        let chance = self.rng.random();
        let disk = self.hosts[at].server.take().map_or_else(Image::default, |server| server.raft.crash(chance));
        let server = (at < SERVERS).then(|| self.server(&is, ahead, disk));
        let host = &mut self.hosts[at];
        (host.gossip, host.has_news, host.server, host.up, host.paused) = (gossip, true, server, true, self.now);
        host.joins = JoinSchedule::new(LONGEST_PAUSE, 0);
        host.life += 1;
        let life = host.life;
        self.event(format_args!("{} starts", is.name));
        self.push(Duration::ZERO, SiteEvent::Join { at, life });
    }

    /// Ends all faults.
    pub(crate) fn heal(&mut self) {
        let now = self.now;
        self.next.set(None);
        self.queue.retain(|_, what| !matches!(what, SiteEvent::Heal(..) | SiteEvent::Calm | SiteEvent::Start(_)));
        self.cut.clear();
        self.storms = 0;
        for at in 0..HOSTS {
            self.hosts[at].paused = self.hosts[at].paused.min(now);
            self.start(at);
        }
        self.healed = Some(self.asked + 1);
    }

    /// Servers and gateways as a machine knows them, if that changed.
    pub(crate) fn news(&mut self, at: usize) -> Option<(Vec<Listed>, Vec<Gateway>)> {
        if !std::mem::take(&mut self.hosts[at].has_news) {
            return None;
        }
        let mut members = self.hosts[at].gossip.members();
        members.retain(Member::is_alive);
        let address = |address: Option<SocketAddr>| address.map_or_else(String::new, |address| address.to_string());
        let servers = members.iter().filter(|member| member.is_server());
        let servers = servers.map(|member| Listed { name: member.name.clone(), address: address(member.rpc_addr()) });
        let gateways = members.iter().filter(|member| member.gateway_addr().is_some());
        let gateways = gateways.map(|member| Gateway {
            name: member.name.clone(),
            addresses: member.gateway_wan().map(str::to_owned).collect(),
        });
        Some((servers.collect(), gateways.collect()))
    }

    /// Why the datacenter has not recovered yet.
    pub(crate) fn unsettled(&self) -> Option<String> {
        let name = &self.name;
        if !self.served {
            return Some(format!("{name} takes no writes"));
        }
        // The cheap check first, since this runs repeatedly.
        if let Some(at) = self.hosts.iter().position(|host| host.gossip.active() != HOSTS - 1) {
            return Some(format!("at {name}-{at} {} of {HOSTS} members answer", self.hosts[at].gossip.active() + 1));
        }
        for (at, host) in self.hosts.iter().enumerate() {
            let members = host.gossip.members();
            let alive = members.iter().filter(|member| member.is_alive()).count();
            if alive != HOSTS {
                return Some(format!("at {name}-{at} {alive} of {HOSTS} members are alive"));
            }
        }
        if let Some(reason) = self.lacks() {
            return Some(reason);
        }
        let servers: Vec<&Server> = self.hosts.iter().filter_map(|host| host.server.as_ref()).collect();
        let entries = |server: &Server| server.store.state().kv_list("").0;
        let first = entries(servers[0]);
        if let Some(at) = (1..SERVERS).find(|at| entries(servers[*at]) != first) {
            return Some(format!("servers 0 and {at} of {name} have different keys"));
        }
        let lost = self.written.iter().find(|key| index_of(&servers[0].store.state(), key) == 0);
        lost.map(|key| format!("{name} has lost {key}, which was acknowledged"))
    }
}
