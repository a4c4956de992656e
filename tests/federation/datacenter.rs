//! A simulated datacenter: machines that gossip, and three servers with the product's store on a
//! model of Raft.
//!
//! This file has the state, the clock and the event queue. Each job has a module:
//!
//! | module | job |
//! |---|---|
//! | [`lan`] | carries messages between machines, and drives gossip |
//! | [`replication`] | drives Raft, and checks the log and the stores |
//! | [`membership`] | bootstraps the cluster, and keeps voters and catalog in line with gossip |
//! | [`clients`], [`locks`] | send requests, and check the responses |
//! | [`token_copies`], [`join_tokens`] | serve other datacenters |
//! | [`faults`] | injects faults, and judges the recovery |
//!
//! A machine is identified by its slot, `at`, which a replacement inherits together with the
//! address.

mod clients;
mod faults;
mod join_tokens;
mod lan;
mod locks;
mod membership;
mod replication;
mod token_copies;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use causeway_gateway::federation::join::Refusal;
use causeway_gossip::Timing;
use causeway_gossip::machine::Machine;
use causeway_gossip::retry_join::{JoinSchedule, MAX_RETRY_DELAY};
use causeway_gossip::wire::Id;
use causeway_proto::acl::Token;
use causeway_proto::command::Command;
use causeway_proto::member::tag;
use causeway_server::access::acl::clock::Clock;
use causeway_server::consensus::staleness::Staleness;
use causeway_server::feature;
use causeway_server::leader::expiry::Expiry;
use causeway_server::store::{State, Store, Topic, Watch};
use causeway_testkit::raft_model::{Envelope, Flaw, Image, Raft};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use self::locks::Lock;
use self::membership::LeaderTerm;
use crate::joining::Request;
use crate::trace::Trace;

/// The first machines of a datacenter are its servers.
pub(crate) const SERVER_COUNT: usize = 3;
/// Then its gateway, and an agent or second gateway.
pub(crate) const GATEWAY: usize = SERVER_COUNT;
pub(crate) const AGENT: usize = SERVER_COUNT + 1;
pub(crate) const HOST_COUNT: usize = SERVER_COUNT + 2;
/// Machines that run the gateways, in order.
pub(crate) const GATEWAYS: [usize; 2] = [GATEWAY, AGENT];
/// The service that is registered repeatedly, each time with another port.
pub(crate) const SERVICE: &str = "web";
/// TTL of sessions.
const SESSION_TTL: Duration = Duration::from_secs(3);
/// Shortest life of a session after a request that creates or renews it: twice the TTL, as in
/// Consul. It does not count from the response, which may be delayed for any time.
const MIN_SESSION_LIFETIME: Duration = SESSION_TTL.saturating_mul(2);
/// Concurrent sessions.
const MAX_SESSIONS: usize = 2;
/// Placeholder for the key of a write that creates a token.
const NEW_TOKEN_KEY: &str = "made";
/// Beyond this number the oldest token is deleted.
const MAX_TOKENS: usize = 3;
/// Keys that all clients write and read.
const KEYS: [&str; 3] = ["key/0", "key/1", "key/2"];
/// Origin of the wall clocks, Unix milliseconds.
const EPOCH_MS: u64 = 1_767_225_600_000;
/// Upper bound of a leader's fastest message, as the servers assume it.
const MIN_NETWORK_DELAY: Duration = Duration::from_millis(10);
/// Interval at which a server checks for other servers.
const MEMBERSHIP_INTERVAL: Duration = Duration::from_millis(500);

enum Payload {
    Gossip(Vec<u8>),
    ByTcp(Vec<u8>),
    /// Full state exchange over TCP, with the expected name of the peer.
    Exchange(Option<String>),
    /// Between servers, by their IDs.
    Raft(usize, usize, Envelope<Command>),
}

enum DatacenterEvent {
    Arrive {
        from: usize,
        to: usize,
        payload: Payload,
    },
    Synced {
        at: usize,
        incarnation: u64,
        write: u64,
    },
    Start(usize),
    Join {
        at: usize,
        incarnation: u64,
    },
    /// A server checks for other servers.
    CheckMembership(usize),
    /// A server bootstraps a cluster with these voters.
    StartCluster {
        at: usize,
        incarnation: u64,
        voters: BTreeSet<usize>,
    },
    /// Ends one cut in this direction.
    Heal(usize, usize),
    EndStorm,
    /// A client sends a request.
    ClientRequest,
}

struct Server {
    raft: Raft<Command>,
    store: Store,
    /// The leader's record of the other servers.
    leader_term: Option<LeaderTerm>,
    staleness: Staleness,
    /// Timers of sessions, and the term in which this server runs them.
    expiry: Expiry,
    expiry_term: Option<u64>,
    /// The last entry that told it of a lock delay.
    delayed_by: Option<u64>,
    /// The clock by which tokens expire, and those that have expired.
    clock: Clock,
    expired: BTreeSet<u64>,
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
    Tokens(TokenRequest),
    /// The record of a join token that was presented to the gateway.
    Join(Request),
}

/// Request for tokens by the leader of a datacenter in its term.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct TokenRequest {
    pub(crate) datacenter: usize,
    leader: (usize, u64),
    number: u64,
}

/// Identity of a machine, independent of its process.
#[derive(Debug, Clone)]
struct Identity {
    name: String,
    /// Raft ID of a server. Its replacement has another one.
    raft: usize,
}

struct Host {
    identity: Identity,
    /// Number of starts.
    incarnation: u64,
    up: bool,
    /// Paused until this time.
    paused: Duration,
    /// Offset of its wall clock, milliseconds.
    clock_offset: i64,
    gossip: Machine,
    /// Its `retry_join` has the addresses of all servers.
    joins: JoinSchedule,
    /// Whether its member list changed since its gateway was informed.
    members_changed: bool,
    server: Option<Server>,
}

/// The machines of one datacenter, the messages between them, and what its clients have observed.
pub(crate) struct Datacenter {
    number: usize,
    name: String,
    /// Origin of the simulated clock.
    start: Instant,
    now: Duration,
    rng: StdRng,
    hosts: Vec<Host>,
    queue: BTreeMap<(Duration, u64), DatacenterEvent>,
    sequence: u64,
    /// Cached time of the next event.
    next: Cell<Option<Duration>>,
    /// Arrival of the last message between two servers. Connections keep the order, so a late
    /// message delays those behind it.
    arrives: BTreeMap<(usize, usize), Duration>,
    /// Blocked directions, with the number of faults that block them.
    cut: BTreeMap<(usize, usize), u32>,
    /// Number of active packet storms.
    storms: u32,
    /// Addresses at which others dial each of its gateways; `""`: none.
    gateways: Vec<String>,
    /// Log length that triggers compaction.
    max_log_entries: usize,
    /// The newest index of each key that a client has seen.
    known: BTreeMap<String, u64>,
    /// The newest index that a client has seen, by time.
    acknowledged: Vec<(Duration, u64)>,
    /// Acknowledged registrations by time, and the port and health of each applied one by index.
    registered: Vec<(Duration, u64)>,
    instances: BTreeMap<u64, (i32, bool)>,
    /// Until when the check of the service fails.
    failing_until: Duration,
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
    lists: Vec<(TokenRequest, Vec<Token>)>,
    /// This datacenter's last request for the tokens of the first one.
    token_request: Option<TokenRequest>,
    /// Join tokens handed out, the response that each was exchanged for, and responses ready to
    /// send.
    offers: Vec<u64>,
    redeemed: BTreeMap<u64, Vec<u8>>,
    answers: Vec<(Request, Result<Vec<u8>, Refusal>)>,
    /// Terms of the applied entries, by index.
    log: BTreeMap<u64, u64>,
    /// Indexes of the keys, by the last entry in the store.
    states: BTreeMap<u64, [u64; KEYS.len()]>,
    leaders: BTreeMap<u64, usize>,
    request_count: u64,
    /// The first request after the last fault, and whether such a write was acknowledged.
    healed: Option<u64>,
    served: bool,
    flaw: Option<Flaw>,
    trace: Trace,
}

fn index_of(state: &State, key: &str) -> u64 {
    state.kv_get(key).0.map_or(0, |entry| entry.modify_index)
}

impl Datacenter {
    /// `gateways`: addresses at which others dial each of them.
    pub(crate) fn new(
        (seed, number): (u64, usize),
        gateways: Vec<String>,
        start: Instant,
        flaw: Option<Flaw>,
        trace: Trace,
    ) -> Self {
        let mut rng = StdRng::seed_from_u64(seed.wrapping_mul(31).wrapping_add(number as u64));
        let max_log_entries = rng.random_range(10..80);
        let mut datacenter = Self {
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
            max_log_entries,
            known: BTreeMap::new(),
            acknowledged: Vec::new(),
            registered: Vec::new(),
            instances: BTreeMap::new(),
            failing_until: Duration::ZERO,
            written: BTreeSet::new(),
            sessions: BTreeMap::new(),
            lock: Lock::default(),
            tokens: Vec::new(),
            gone: Vec::new(),
            deleted: BTreeSet::new(),
            lists: Vec::new(),
            token_request: None,
            offers: Vec::new(),
            redeemed: BTreeMap::new(),
            answers: Vec::new(),
            log: BTreeMap::new(),
            states: BTreeMap::new(),
            leaders: BTreeMap::new(),
            request_count: 0,
            healed: None,
            served: false,
            flaw,
            trace,
        };

        for at in 0..HOST_COUNT {
            let identity = Identity {
                name: datacenter.name_of(at),
                raft: at,
            };
            let gossip = datacenter.gossip(at, &identity, 0);
            let server =
                (at < SERVER_COUNT).then(|| datacenter.server(&identity, Image::default()));
            let paused = Duration::ZERO;
            let joins = JoinSchedule::new(MAX_RETRY_DELAY, 0);
            datacenter.hosts.push(Host {
                identity,
                incarnation: 0,
                up: true,
                paused,
                clock_offset: 0,
                gossip,
                joins,
                members_changed: true,
                server,
            });
            datacenter.push(Duration::ZERO, DatacenterEvent::Join { at, incarnation: 0 });
            if at < SERVER_COUNT {
                datacenter.push(
                    Duration::from_millis(100),
                    DatacenterEvent::CheckMembership(at),
                );
            }
        }
        datacenter.push(Duration::from_secs(1), DatacenterEvent::ClientRequest);
        datacenter
    }

    fn event(&self, text: std::fmt::Arguments<'_>) {
        self.trace
            .event(self.now, format_args!("{}: {text}", self.name));
    }

    fn detail(&self, text: std::fmt::Arguments<'_>) {
        self.trace
            .detail(self.now, format_args!("{}: {text}", self.name));
    }

    /// Unix milliseconds on a wall clock with this offset.
    fn wall(&self, clock_offset: i64) -> u64 {
        (EPOCH_MS + self.now.as_millis() as u64).saturating_add_signed(clock_offset)
    }

    /// Unix milliseconds on a machine's wall clock.
    fn wall_ms(&self, at: usize) -> u64 {
        self.wall(self.hosts[at].clock_offset)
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

    /// Starts a machine's gossip; `clock_offset`: offset of its wall clock, milliseconds.
    fn gossip(&mut self, at: usize, identity: &Identity, clock_offset: i64) -> Machine {
        let role = if at < SERVER_COUNT { "consul" } else { "node" };
        let mut tags = vec![
            (tag::DC, self.name.clone()),
            (tag::ID, identity.name.clone()),
            (tag::ROLE, role.to_owned()),
        ];
        if at < SERVER_COUNT {
            let raft = identity.raft.to_string();
            let expect = SERVER_COUNT.to_string();
            tags.extend([
                (tag::PORT, "8300".to_owned()),
                (tag::RAFT, raft),
                (tag::EXPECT, expect),
                (tag::FEATURE_LEVEL, feature::KNOWN.to_string()),
            ]);
        }
        if let Some((_, address)) = GATEWAYS
            .iter()
            .zip(&self.gateways)
            .find(|(gateway, _)| **gateway == at)
        {
            tags.extend([
                (tag::GATEWAY, "8443".to_owned()),
                (tag::GATEWAY_WAN, address.clone()),
            ]);
        }
        let tags = tags
            .into_iter()
            .map(|(tag, value)| (tag.to_owned(), value))
            .collect();
        let id = Id {
            name: identity.name.as_str().into(),
            generation: self.wall(clock_offset),
            addr: self.address(at),
        };
        Machine::new(id, tags, Timing::default(), self.rng.random(), self.now)
    }

    /// Starts a server from its disk.
    fn server(&mut self, identity: &Identity, disk: Image<Command>) -> Server {
        let store = Store::of(&self.name);
        if disk.base.index > 0 {
            store
                .restore(&mut disk.base.state.as_slice())
                .expect("a server reads its own snapshot");
        }
        let raft = Raft::new(identity.raft, disk, self.now, self.rng.random()).with(self.flaw);
        let watch = store.watch(&[Topic::Key(KEYS[0].into())]);
        let seen = index_of(&store.state(), KEYS[0]);
        Server {
            raft,
            store,
            leader_term: None,
            staleness: Staleness::default(),
            expiry: Expiry::default(),
            expiry_term: None,
            delayed_by: None,
            clock: Clock::default(),
            expired: BTreeSet::new(),
            current: None,
            watch,
            seen,
            writes: BTreeMap::new(),
            joins: BTreeMap::new(),
            reads: BTreeMap::new(),
        }
    }

    fn push(&mut self, after: Duration, what: DatacenterEvent) {
        self.next.set(None);
        self.sequence += 1;
        self.queue.insert((self.now + after, self.sequence), what);
    }

    fn random_delay(&mut self, from: u64, to: u64) -> Duration {
        Duration::from_micros(self.rng.random_range(from..to))
    }

    pub(crate) fn runs(&self, at: usize) -> bool {
        self.hosts[at].up && self.hosts[at].paused <= self.now
    }

    /// Number of the machine's current or last start.
    pub(crate) fn incarnation(&self, at: usize) -> u64 {
        self.hosts[at].incarnation
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Name of the machine in this slot.
    pub(crate) fn machine(&self, at: usize) -> &str {
        &self.hosts[at].identity.name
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
        let Some(server) = &self.hosts[at].server else {
            return Duration::MAX;
        };
        let since = |ms| self.now.saturating_sub(Duration::from_millis(ms)) + MIN_NETWORK_DELAY;
        server
            .raft
            .since_quorum_contact(self.now)
            .unwrap_or_else(|| server.current.map_or(Duration::MAX, since))
    }

    /// The newest registration acknowledged before this time.
    pub(crate) fn registered_before(&self, then: Duration) -> u64 {
        let before = self.registered.partition_point(|(at, _)| *at < then);
        before
            .checked_sub(1)
            .map_or(0, |last| self.registered[last].1)
    }

    /// Ports of the service as of this index.
    pub(crate) fn ports_at(&self, index: u64) -> Vec<i32> {
        self.instances
            .range(..=index)
            .next_back()
            .map(|(_, (port, _))| *port)
            .into_iter()
            .collect()
    }

    /// Whether the service had a healthy instance as of this index.
    pub(crate) fn is_healthy_at(&self, index: u64) -> bool {
        self.instances
            .range(..=index)
            .next_back()
            .is_some_and(|(_, (_, is_healthy))| *is_healthy)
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
        let raft = host
            .server
            .as_ref()
            .map_or(Duration::MAX, |server| server.raft.wakeup());
        host.gossip.next_wakeup().min(raft).max(host.paused)
    }

    /// Time of the next event.
    pub(crate) fn next_wakeup(&self) -> Duration {
        let next = self.next.get().unwrap_or_else(|| {
            let event = self
                .queue
                .first_key_value()
                .map_or(Duration::MAX, |((at, _), _)| *at);
            (0..HOST_COUNT)
                .map(|at| self.wakeup(at))
                .fold(event, Duration::min)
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
        let is_due = self
            .queue
            .first_key_value()
            .is_some_and(|((at, _), _)| *at <= now);
        if is_due && let Some((_, what)) = self.queue.pop_first() {
            return self.handle_event(what);
        }
        let Some(at) = (0..HOST_COUNT).find(|at| self.wakeup(*at) <= now) else {
            return;
        };
        if self.hosts[at].gossip.next_wakeup() <= now {
            self.hosts[at].gossip.handle_timeout(now);
            self.drive_gossip(at);
        }
        let random = self.rng.random();
        if let Some(server) = &mut self.hosts[at].server {
            server.raft.tick(now, random);
            self.drive_raft(at);
            self.expire_sessions(at);
        }
    }

    fn handle_event(&mut self, what: DatacenterEvent) {
        match what {
            DatacenterEvent::Arrive { from, to, payload } => self.arrive(from, to, payload),
            DatacenterEvent::Synced {
                at,
                incarnation,
                write,
            } => {
                if self.hosts[at].incarnation != incarnation || !self.hosts[at].up {
                    return;
                }
                if !self.runs(at) {
                    let rest = self.hosts[at].paused - self.now;
                    return self.push(
                        rest,
                        DatacenterEvent::Synced {
                            at,
                            incarnation,
                            write,
                        },
                    );
                }
                if let Some(server) = &mut self.hosts[at].server {
                    server.raft.synced(write);
                    self.drive_raft(at);
                }
            }
            DatacenterEvent::Start(at) => self.start(at),
            DatacenterEvent::Join { at, incarnation } => self.join(at, incarnation),
            DatacenterEvent::CheckMembership(at) => {
                self.check_membership(at);
                self.push(MEMBERSHIP_INTERVAL, DatacenterEvent::CheckMembership(at));
            }
            DatacenterEvent::StartCluster {
                at,
                incarnation,
                voters,
            } => {
                if !self.runs(at) && self.hosts[at].up {
                    let rest = self.hosts[at].paused - self.now;
                    return self.push(
                        rest,
                        DatacenterEvent::StartCluster {
                            at,
                            incarnation,
                            voters,
                        },
                    );
                }
                self.start_cluster(at, incarnation, voters);
            }
            DatacenterEvent::Heal(from, to) => {
                if let Some(faults) = self.cut.get_mut(&(from, to)) {
                    *faults -= 1;
                    if *faults == 0 {
                        self.cut.remove(&(from, to));
                    }
                }
            }
            DatacenterEvent::EndStorm => self.storms = self.storms.saturating_sub(1),
            DatacenterEvent::ClientRequest => {
                if !self.served {
                    self.send_request();
                    let delay = self.random_delay(5_000, 120_000);
                    self.push(delay, DatacenterEvent::ClientRequest);
                }
            }
        }
    }
}
