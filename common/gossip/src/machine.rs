//! State machine of gossip: SWIM with Lifeguard. No sockets, no clock, no random source of its own.
//!
//! Time is a [`Duration`] since a moment that the runtime chooses. The runtime passes in packets,
//! received states and the time, and executes the [`Effect`]s.
//!
//! Every second a member probes another one. If that does not answer, not through three others and
//! not over TCP either, it is suspected, and all members are told. A suspect that does not refute
//! this in time is down. Updates spread with probes and in rounds of gossip. Beyond the papers:
//! - **Ring and random order alternate**, so each member is probed at least every other second.
//!   With random order alone, one in a hundred would go unprobed for five seconds.
//! - **Local health**: if our own timers are late, this process was starved or frozen. The lost
//!   time does not count: all timers move by it, and for a while we are slower to accuse others.
//! - **Suspects are notified** over UDP and TCP, instead of leaving it to chance whether they learn
//!   of it in time.
//! - **Silent is not dead**: if a suspect's host refuses the connection, the process is gone, and
//!   the suspect is dead at once. A paused machine is as silent as one without power, so silence
//!   gets the whole time, however many members confirm it. A member that has announced a restart
//!   gets more.
//! - **Failed is not left**: a record marked as `leaving` makes the difference, and a `down` update
//!   carries it.
//! - **Exchange of the whole state** with a random member now and then, and with failed ones, which
//!   heals partitions. There, an unproven `down` from the other side does not count; the member in
//!   doubt is asked to renew its identity.
//!
//! The cost of a packet, or of a change of one member, does not depend on the number of members.
//!
//! # Invariants
//!
//! [`Machine::check_invariants`] asserts them.
//!
//! - The table is sorted, counts its active members correctly, and does not contain this node.
//! - Our record belongs to our current generation.
//! - Every suspicion is about the generation that the table has as suspect.
//! - Exactly the members that are down have a time at which they went down.
//! - A node that takes part in gossip has a probe scheduled if, and only if, it knows an active
//!   member.

mod apply;
mod exchange;
mod listing;
mod measure;
mod probe;

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use causeway_proto::vivaldi::Vivaldi;
use listing::MemberTimes;
use probe::{Probe, Suspicion};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::broadcast::BroadcastQueue;
use super::envelope::OVERHEAD;
use super::event::{Event, EventHistory, FireError};
use super::intents::Intents;
use super::table::Table;
use super::wire::{
    Claim, Header, Id, Item, MAX_MEMBERS, Message, Packet, Record, State, Update, WireError, sender,
};

/// The tag of a member that stops and is expected back. Earlier releases forward and ignore it.
pub(crate) const RESTARTING_TAG: &str = "restarting";
/// Largest datagram accepted, in bytes, envelope included.
pub const MAX_RECEIVED_PACKET_BYTES: usize = 1400;
/// Largest datagram sent. With the IPv6 and UDP headers it has 1280 bytes, which every path
/// carries, tunnels included.
pub const MAX_SENT_PACKET_BYTES: usize = 1232;
/// As [`MAX_SENT_PACKET_BYTES`], without the envelope.
const MAX_PAYLOAD_BYTES: usize = MAX_SENT_PACKET_BYTES - OVERHEAD;
/// How long a member without a known record stays hidden, so that clients do not see it without
/// tags.
const RECORD_GRACE_PERIOD: Duration = Duration::from_secs(5);
/// Time without a record after which the member is asked for its state.
const RECORD_REQUEST_DELAY: Duration = Duration::from_secs(2);
/// How long members that left are listed.
const LEFT_MEMBER_RETENTION: Duration = Duration::from_secs(24 * 3600);
/// Interval of attempts to reach a failed member, before jitter.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(10);
/// Interval of state exchanges, before jitter and scaling with the number of members.
const EXCHANGE_INTERVAL: Duration = Duration::from_secs(30);
/// Interval of housekeeping.
const TICK_INTERVAL: Duration = Duration::from_millis(500);
/// Time without late timers after which the health score improves by one.
const HEALTH_RECOVERY_INTERVAL: Duration = Duration::from_secs(10);
/// Interval of clean-ups of the intents. Records that are dropped before their member appeared are
/// requested again.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(60);
/// Size of the table above which members that are down are evicted.
const EVICTION_THRESHOLD: usize = (MAX_MEMBERS - MAX_MEMBERS / 8) as usize;
/// Minimum interval of gossip rounds, whatever is configured.
const MIN_GOSSIP_INTERVAL: Duration = Duration::from_millis(1);
/// Worst local health score. Timeouts are multiplied by the score plus one.
const MAX_HEALTH: u32 = 3;

/// Timing of the protocol.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Timing {
    /// Interval of probes.
    pub probe_interval: Duration,
    /// Time after which a probe falls back to indirect probes and TCP; less than `probe_interval`.
    pub probe_timeout: Duration,
    /// Interval of gossip rounds.
    pub gossip_interval: Duration,
    /// Number of members that get updates in a round.
    pub gossip_nodes: usize,
    /// Time for a suspect to refute its failure, in probe intervals.
    pub suspicion_mult: u32,
    /// Transmissions of an update, as a multiple of the logarithm of the number of members.
    pub retransmit_mult: u32,
    /// How long failed members are listed and contacted again.
    pub reconnect_timeout: Duration,
    /// Whether to measure round trip times for network coordinates.
    pub coordinates: bool,
    /// Whether to use Lifeguard: local health, and notification of suspects. Off only in
    /// simulations that measure its benefit.
    pub lifeguard: bool,
}

impl Default for Timing {
    /// Consul's defaults for a LAN.
    fn default() -> Self {
        Self {
            probe_interval: Duration::from_secs(1),
            probe_timeout: Duration::from_millis(500),
            gossip_interval: Duration::from_millis(200),
            gossip_nodes: 3,
            suspicion_mult: 4,
            retransmit_mult: 4,
            reconnect_timeout: Duration::from_secs(72 * 3600),
            coordinates: true,
            lifeguard: true,
        }
    }
}

/// An effect for the runtime to execute.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// Send a packet over UDP.
    Send {
        /// Destination.
        to: SocketAddr,
        /// The packet without envelope.
        packet: Vec<u8>,
    },
    /// Send a packet over TCP and pass the responses to [`Machine::handle_packet`].
    ByTcp {
        /// Destination.
        to: SocketAddr,
        /// The packet without envelope.
        packet: Vec<u8>,
    },
    /// Exchange states with a node.
    Exchange {
        /// Address of the node.
        with: SocketAddr,
        /// Required name of the node. The address of a failed member may belong to another node by
        /// now, even of another cluster.
        expect: Option<String>,
    },
    /// The result of [`Machine::member`] changed for this name.
    Changed(Arc<str>),
    /// A user event from this node or another one. Each is delivered once.
    Event(Arc<Event>),
}

/// Decision on a node that wants to exchange states.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StateOffer {
    /// Exchange states.
    Welcome,
    /// This node has left gossip.
    Gone,
    /// It uses the name of this node.
    Ours(Claim),
    /// It belongs to this other datacenter.
    Foreign(String),
    /// It has the node ID of this live member, which has another name.
    SameId {
        /// The ID.
        id: String,
        /// The member with this ID.
        owner: String,
    },
    /// The name belongs to this member. Check there whether it is alive.
    Ask(Id),
}

/// Why a member cannot be forced to leave.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ForceLeaveError {
    /// Consul's wording.
    #[error("agent: No node found with name '{0}'")]
    Unknown(String),
    /// It is this node.
    #[error("{0} is this node; use `causeway leave`")]
    Itself(String),
    /// Gossip has stopped.
    #[error("gossip has stopped: the agent is shutting down")]
    Stopped,
}

/// The state machine of gossip.
///
/// Its owner passes each packet to [`Machine::handle_packet`], and calls
/// [`Machine::handle_timeout`] at [`Machine::next_wakeup`]. After changing the machine, the owner
/// carries out what [`Machine::poll_effect`] returns, and reads the wakeup again. A late timeout
/// counts as a pause of this process.
pub struct Machine {
    timing: Timing,
    rng: SmallRng,
    id: Arc<Id>,
    incarnation: u16,
    started: u64,
    record: Arc<Record>,
    /// Highest generation of our name that others reported and that is not ours.
    rival: Option<u64>,
    table: Table,
    /// Only of members that are down or lack a record. Ordered, so that simulations are
    /// reproducible.
    since: BTreeMap<Arc<str>, MemberTimes>,
    intents: Intents,
    event_history: EventHistory,
    /// Updates about whether members are alive.
    liveness_updates: BroadcastQueue,
    /// All other items.
    items: BroadcastQueue,
    /// Whether the next packet reserves more room for items, which would otherwise wait for minutes
    /// behind many updates.
    items_first: bool,
    /// The last probe.
    probe: Option<Probe>,
    number: u8,
    /// Whether the next probe goes to our successor in the ring instead of a random member.
    ring_next: bool,
    suspects: BTreeMap<Arc<str>, Suspicion>,
    /// Time of the next probe and of the next gossip round; never without other members.
    probe_at: Duration,
    gossip_at: Duration,
    tick_at: Duration,
    exchange_at: Duration,
    reconnect_at: Duration,
    /// When the list changes through time alone.
    list_at: Duration,
    /// Time of the next clean-up.
    clean_at: Duration,
    /// Earliest time of the next exchange that makes up for updates missed while others listed us
    /// as failed.
    caught_up: Duration,
    health: u32,
    /// When the health score may improve by one.
    calm_at: Duration,
    /// Our coordinate; `None` if disabled.
    vivaldi: Option<Vivaldi>,
    /// Whether the coordinate changed since it was last read.
    moved: bool,
    /// We announced that we are down. From then on, reports that we are down are not refuted.
    departed: bool,
    silent: bool,
    effects: VecDeque<Effect>,
}

impl Machine {
    /// A node that knows only itself. `generation` must exceed that of any earlier run under this
    /// name on this machine, such as milliseconds since 1970.
    pub fn new(
        id: Id,
        tags: BTreeMap<String, String>,
        timing: Timing,
        seed: u64,
        now: Duration,
    ) -> Self {
        let generation = id.generation;
        let record = Record {
            name: Arc::clone(&id.name),
            generation,
            version: generation,
            leaving: false,
            tags: Arc::new(tags),
        };
        let mut machine = Self {
            rng: SmallRng::seed_from_u64(seed),
            id: Arc::new(id),
            incarnation: 0,
            started: generation,
            record: Arc::new(record),
            rival: None,
            table: Table::default(),
            since: BTreeMap::new(),
            intents: Intents::default(),
            event_history: EventHistory::default(),
            liveness_updates: BroadcastQueue::default(),
            items: BroadcastQueue::default(),
            items_first: false,
            probe: None,
            number: 0,
            ring_next: false,
            suspects: BTreeMap::new(),
            probe_at: Duration::MAX,
            gossip_at: Duration::MAX,
            tick_at: now + TICK_INTERVAL,
            exchange_at: now,
            reconnect_at: now,
            list_at: Duration::MAX,
            clean_at: now + CLEANUP_INTERVAL,
            caught_up: now,
            health: 0,
            calm_at: now,
            vivaldi: timing.coordinates.then(Vivaldi::default),
            moved: true,
            departed: false,
            silent: false,
            effects: VecDeque::new(),
            timing,
        };

        machine.exchange_at = now + machine.jittered(EXCHANGE_INTERVAL);
        machine.reconnect_at = now + machine.jittered(RECONNECT_INTERVAL);
        machine.announce_self();
        machine
    }

    /// Our current identity.
    pub fn id(&self) -> &Id {
        &self.id
    }

    /// Our claim to our name.
    pub fn claim(&self) -> Claim {
        Claim {
            id: self.id().clone(),
            started: self.started,
        }
    }

    /// Number of other members that are not down.
    pub fn active(&self) -> usize {
        self.table.active_count()
    }

    /// Local health score. 0: timers are on time; up to 3: this process gets too little CPU time.
    pub fn health(&self) -> u32 {
        self.health
    }

    /// Number of updates with transmissions left.
    pub fn backlog(&self) -> usize {
        self.liveness_updates.len() + self.items.len()
    }

    /// Whether we left, or gave up our name.
    pub fn is_silent(&self) -> bool {
        self.silent || self.departed
    }

    /// The next effect to execute.
    pub fn poll_effect(&mut self) -> Option<Effect> {
        let next = self.effects.pop_front();
        // Joining thousands of members queues thousands of effects once. Release that memory.
        if next.is_none() && self.effects.capacity() > 1024 {
            self.effects = VecDeque::new();
        }
        next
    }

    /// Latest time for the next call of [`Self::handle_timeout`].
    pub fn next_wakeup(&self) -> Duration {
        self.next_protocol_timer()
            .min(self.tick_at)
            .min(self.exchange_at)
            .min(self.reconnect_at)
    }

    /// Handles a packet, without envelope. Invalid packets are refused.
    pub fn handle_packet(&mut self, now: Duration, packet: &[u8]) -> Result<(), WireError> {
        if self.is_silent() {
            return Ok(());
        }
        let Packet {
            header,
            updates,
            items,
        } = Packet::decode(packet)?;
        let Header {
            message,
            from,
            incarnation,
            to,
        } = header;
        if from.name == self.id.name {
            return Err(WireError::Bad("sender: it has our name"));
        }

        if to != *self.id {
            if message == Message::Dead
                && to.name == self.id.name
                && to.generation > self.id.generation
            {
                // They have a later generation of ours as dead: our clock was set back, and no
                // member told us when we joined.
                self.renew_above(now, to.generation);
                return Ok(());
            }
            // Addressed to the previous node at this address, or to an earlier generation of ours.
            // In the second case the member missed an update and would take our silence for a
            // failure.
            let member = || {
                self.table
                    .get(&from.name)
                    .is_some_and(|entry| entry.id.addr == from.addr)
            };
            if to.name == self.id.name && self.id.beats(&to) && member() {
                self.send(&from, Message::Gossip);
            }
            return Ok(());
        }

        let from = Arc::new(from);
        let sender_alive = Update {
            id: Arc::clone(&from),
            incarnation,
            state: State::Alive,
            left: false,
        };
        if !self.apply(now, &sender_alive, Duration::ZERO, true) {
            // We have the sender as dead, so its other updates may be outdated. Each side may have
            // the other as dead.
            if message == Message::Dead {
                self.refute_death(now);
                self.catch_up(now, &from);
            }
            // With a lower generation than the one we know, it would work its way up one by one,
            // notifying all members each time. A sender missing from the table found no room in it.
            if let Some(known_generation) =
                self.table.get(&from.name).map(|entry| entry.id.generation)
            {
                let to = Id {
                    generation: from.generation.max(known_generation),
                    ..(*from).clone()
                };
                self.send(&to, Message::Dead);
            }
            return Ok(());
        }

        for update in &updates {
            self.apply(now, update, Duration::ZERO, true);
        }
        let mut place = None;
        for item in items {
            match item {
                Item::Place(there) => place = Some(there),
                item => self.apply_item(now, item),
            }
        }

        match message {
            Message::Ping(number) => self.send(&from, Message::Ack(number)),
            Message::Ack(number) => self.answered(now, &from, number, place),
            Message::PingFor(target, number) => {
                self.send(&target, Message::PingOf((*from).clone(), number))
            }
            Message::PingOf(origin, number) => self.send(&from, Message::AckTo(origin, number)),
            Message::AckTo(origin, number) => {
                self.send(&origin, Message::AckOf((*from).clone(), number))
            }
            Message::AckOf(target, number) => self.acknowledged_indirectly(&target, number),
            Message::Gossip => {}
            Message::Dead => {
                self.refute_death(now);
                self.catch_up(now, &from);
            }
        }
        Ok(())
    }

    /// Handles a packet that came over TCP. Responses to its sender are returned instead of sent
    /// over UDP.
    pub fn handle_packet_by_tcp(
        &mut self,
        now: Duration,
        packet: &[u8],
    ) -> Result<Vec<Vec<u8>>, WireError> {
        let from = sender(packet).ok_or(WireError::Short)?;
        let before = self.effects.len();
        self.handle_packet(now, packet)?;
        let mut answers = Vec::new();
        for effect in self.effects.split_off(before.min(self.effects.len())) {
            match effect {
                Effect::Send { to, packet } if to == from.addr => answers.push(packet),
                other => self.effects.push_back(other),
            }
        }
        Ok(answers)
    }

    /// Runs all timers that are due.
    pub fn handle_timeout(&mut self, now: Duration) {
        if self.is_silent() {
            self.tick_at = now + TICK_INTERVAL;
            self.exchange_at = now + EXCHANGE_INTERVAL;
            self.reconnect_at = now + RECONNECT_INTERVAL;
            self.probe_at = Duration::MAX;
            self.gossip_at = Duration::MAX;
            self.probe = None;
            self.suspects.clear();
            return;
        }

        self.discount_pauses(now);
        self.probe_indirectly(now);
        if self.probe_at <= now {
            self.probe_at = now + self.scaled_by_health(self.timing.probe_interval);
            self.probe_next(now);
        }
        self.end_suspicions(now);
        if self.gossip_at <= now {
            self.gossip_at = now + self.timing.gossip_interval.max(MIN_GOSSIP_INTERVAL);
            if self.backlog() > 0 {
                self.gossip();
            }
            // A machine that wakes just in time has only a few rounds left to refute it.
            if self.timing.lifeguard {
                self.notify_suspects();
            }
        }

        if self.tick_at <= now {
            self.tick_at = now + TICK_INTERVAL;
            self.tick(now);
        }
        if self.exchange_at <= now {
            let scale = (self.active() as f64 / 32.0).max(1.0).log2() + 1.0;
            self.exchange_at = now + self.jittered(EXCHANGE_INTERVAL.mul_f64(scale));
            if let Some(with) = self.table.sample(&mut self.rng, 1, None).pop() {
                self.effects.push_back(Effect::Exchange {
                    with: with.addr,
                    expect: None,
                });
            }
        }

        if self.reconnect_at <= now {
            self.reconnect_at = now + self.jittered(RECONNECT_INTERVAL);
            self.reconnect_failed_member();
        }
    }

    /// Changes our tags and announces them.
    pub fn set_tags(&mut self, tags: BTreeMap<String, String>) {
        if *self.record.tags != tags {
            self.change_record(|record| record.tags = Arc::new(tags));
            self.gossip();
        }
    }

    /// Changes our address. This takes a new generation, which supersedes the old address.
    pub fn move_to(&mut self, now: Duration, addr: SocketAddr) {
        if self.id.addr != addr && !self.is_silent() {
            self.id = Arc::new(Id {
                addr,
                ..self.id().clone()
            });
            self.renew_above(now, self.id.generation);
        }
    }

    /// Announces that we are about to leave.
    pub fn begin_leave(&mut self) {
        self.change_record(|record| record.leaving = true);
        self.gossip();
    }

    /// Declares ourselves down. [`Self::gossip`] tells further members, until [`Self::silence`].
    pub fn leave(&mut self) {
        self.departed = true;
        let gone = Update {
            state: State::Down,
            left: true,
            ..self.alive_update()
        };
        self.broadcast_update(&gone);
        self.gossip();
    }

    /// Stops sending and handling packets.
    pub fn silence(&mut self, now: Duration) {
        self.silent = true;
        self.list_all(now);
    }

    /// Runs a round of gossip, scheduled or not.
    pub fn gossip(&mut self) {
        for to in self
            .table
            .sample(&mut self.rng, self.timing.gossip_nodes.max(1), None)
        {
            self.send(&to, Message::Gossip);
        }
    }

    /// Sends an event to all live members, including this node. Events are deduplicated by their
    /// ID.
    pub fn fire(&mut self, now: Duration, mut event: Event) -> Result<(), FireError> {
        if self.is_silent() {
            return Err(FireError::Stopped);
        }
        event.ltime = self.event_history.next();
        event.check_size()?;
        self.apply_item(now, Item::Event(event));
        self.gossip();
        Ok(())
    }

    /// Marks a failed member as left; with `prune` it is removed from the list at once. Has no
    /// effect on a live member.
    pub fn force_leave(
        &mut self,
        now: Duration,
        name: &str,
        prune: bool,
    ) -> Result<(), ForceLeaveError> {
        if *name == *self.id.name {
            return Err(ForceLeaveError::Itself(name.to_owned()));
        }
        let known = self
            .table
            .get(name)
            .ok_or_else(|| ForceLeaveError::Unknown(name.to_owned()))?;
        if !known.is_active() {
            let name = Arc::clone(&known.id.name);
            let generation = known.id.generation;
            self.apply_item(
                now,
                Item::Forced {
                    name,
                    generation,
                    prune,
                },
            );
            self.gossip();
        }
        Ok(())
    }

    /// Panics if an invariant of this module does not hold. For simulations and tests; the product
    /// never calls it. Its cost grows with the number of members.
    pub fn check_invariants(&self) {
        self.table.check_invariants();
        assert!(
            self.table.get(&self.id.name).is_none(),
            "this node is in its own table"
        );
        assert_eq!(
            self.record.generation, self.id.generation,
            "our record is of another generation"
        );
        assert!(
            self.health <= MAX_HEALTH,
            "the health score {} is out of range",
            self.health
        );

        self.check_suspects();
        self.check_down_times();

        if !self.is_silent() {
            let active = self.active();
            assert_eq!(
                self.probe_at != Duration::MAX,
                active > 0,
                "the probe timer is wrong for {active} members"
            );
        }
    }

    fn tick(&mut self, now: Duration) {
        if self.health > 0 && self.calm_at <= now {
            self.health -= 1;
            self.calm_at = now + HEALTH_RECOVERY_INTERVAL;
        }
        self.event_history.tick();
        if let Some(rival) = self
            .rival
            .take()
            .filter(|rival| *rival >= self.id.generation)
        {
            self.renew_above(now, rival);
        }
        if self.list_at <= now {
            self.refresh_listing(now);
        }
        if self.clean_at <= now {
            self.clean_at = now + CLEANUP_INTERVAL;
            self.clean(now);
        }
    }

    /// Removes members that failed long ago, and what is stored about unknown names.
    fn clean(&mut self, now: Duration) {
        let limit = self.timing.reconnect_timeout.max(CLEANUP_INTERVAL);
        let gone =
            |since: &MemberTimes| since.down.is_some_and(|at| now.saturating_sub(at) > limit);
        let table = &mut self.table;
        self.since.retain(|name, since| {
            let stays = !gone(since);
            if !stays {
                table.remove(name);
            }
            stays
        });

        // Makes room for new members: those that have been down for longest are evicted first.
        let excess = self.table.iter().len().saturating_sub(EVICTION_THRESHOLD);
        if excess > 0 {
            let down = self
                .since
                .iter()
                .filter_map(|(name, since)| Some((since.down?, Arc::clone(name))));
            let mut down: Vec<_> = down.collect();
            down.sort_unstable();
            for (_, name) in down.iter().take(excess) {
                self.since.remove(name);
                self.table.remove(name);
                self.effects.push_back(Effect::Changed(Arc::clone(name)));
            }
        }

        let table = &self.table;
        self.intents.retain(|name| table.find(name).is_some());
        if let Some(vivaldi) = &mut self.vivaldi {
            vivaldi.retain(|name| table.find(name).is_some());
        }
    }

    /// Queues a packet for a member.
    fn send(&mut self, to: &Id, message: Message) {
        let place = matches!(message, Message::Ack(_))
            .then(|| self.vivaldi.as_ref().map(|v| v.coordinate().clone()));
        let mut packet = self.packet(to, message, None);
        if let Some(place) = place.flatten() {
            measure::add_place(&mut packet, &place);
        }
        self.effects.push_back(Effect::Send {
            to: to.addr,
            packet,
        });
    }

    /// A packet filled with updates. `first`: an update that it contains in any case.
    fn packet(&mut self, to: &Id, message: Message, first: Option<&Update>) -> Vec<u8> {
        let dead = message == Message::Dead;
        let header = Header {
            message,
            from: self.id().clone(),
            incarnation: self.incarnation,
            to: to.clone(),
        };
        let mut packet = header.encode();
        if dead {
            return packet;
        }
        let tally = packet.len();
        packet.extend_from_slice(&[0, 0]);
        packet.extend(first.into_iter().flat_map(Update::encode));
        self.items_first = !self.items_first && !self.items.is_empty();
        let room = if self.items_first {
            MAX_PAYLOAD_BYTES / 4
        } else {
            MAX_PAYLOAD_BYTES
        };
        let count = u16::from(first.is_some()) + self.liveness_updates.fill(&mut packet, room);
        if let Some(at) = packet.get_mut(tally..tally + 2) {
            at.copy_from_slice(&count.to_be_bytes());
        }
        self.items.fill(&mut packet, MAX_PAYLOAD_BYTES);
        packet
    }

    /// Number of times that each member transmits an update.
    fn transmissions(&self) -> u8 {
        // If each of n members transmits an update t times, a share of e^-t misses it. The plain
        // logarithm would leave out one in a thousand now and then.
        let log = ((self.active() + 2) as f64).log10().ceil() + 1.0;
        (f64::from(self.timing.retransmit_mult) * log).clamp(1.0, 255.0) as u8
    }

    fn jittered(&mut self, interval: Duration) -> Duration {
        interval.mul_f64(self.rng.random_range(0.75..1.25))
    }
}
