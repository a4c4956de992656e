//! A simulated gateway: the real state machines, connected as in the control loop.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use causeway_gateway::directory::path::{DirectLink, Table};
use causeway_gateway::directory::{Directory, Source, path};
use causeway_gateway::federation::membership::Membership;
use causeway_gateway::gateway::control::gossip;
use causeway_gateway::gateway::control::link_announcer::LinkAnnouncer;
use causeway_gateway::gateway::control::peer_sync::{PeerProbe, PeerSync, Resync};
use causeway_gateway::gateway::control::update_queue::UpdateQueue;
use causeway_gateway::link::{ConnId, Effect, Event, Links, Reachable, State, Target};
use causeway_gateway::transport::{CloseCode, End};
use causeway_proto::federation::v1::{
    Gateway, GatewayRecord, GossipFrame, Notice, Server, SignedRecord,
};
use rand::SeedableRng;
use rand::rngs::StdRng;

/// As in the control loop.
const SAVE_DELAY: Duration = Duration::from_secs(2);

/// Configuration, which survives restarts.
#[derive(Debug, Clone)]
pub struct Plan {
    pub datacenter: String,
    pub gateway: String,
    /// Configured peers.
    pub peers: Vec<String>,
    /// Addresses for others to dial.
    pub addresses: Vec<String>,
}

/// A gateway's end of a connection.
#[derive(Debug)]
pub struct SimLink {
    pub wire: usize,
    pub end: usize,
    pub datacenter: String,
    pub sync: PeerSync,
    pub rtt: Duration,
}

/// A frame to send. Updates may be lost; greetings and whole directories are retransmitted.
#[derive(Debug)]
pub struct OutgoingFrame {
    pub conn: ConnId,
    pub records: Vec<GatewayRecord>,
    pub reliable: bool,
}

/// An inventory to send, with retransmissions.
#[derive(Debug, Clone)]
pub struct Inventory {
    pub items: BTreeSet<u64>,
    pub is_reply: bool,
}

#[derive(Debug)]
pub struct SimGateway {
    pub plan: Plan,
    pub links: Links,
    pub directory: Directory,
    pub alive: bool,
    pub incarnation: u32,
    pub next: ConnId,
    pub connections: BTreeMap<ConnId, SimLink>,
    pub disk: Vec<GatewayRecord>,
    /// Removed datacenters; saved on disk too.
    pub membership: Membership,
    /// Datacenters and gateways whose records were dropped or replaced by older ones, as a removed
    /// datacenter told them: others tell them again.
    pub forgotten: BTreeSet<(String, String)>,
    /// Frames to send.
    pub out: Vec<OutgoingFrame>,
    pub inventories: Vec<(ConnId, Inventory)>,
    /// Whether it takes every record as signed. Otherwise only its neighbours count for the size of
    /// the federation, as with gateways of release 0.1.0.
    pub signs: bool,
    /// Effects of the links, for the network to carry out.
    pub effects: Vec<Effect>,
    pub table: Table,
    /// The gateway's wall clock minus the simulation's time, in milliseconds.
    pub clock: i64,
    /// Start, by the simulation's time and by the gateway's wall clock.
    born: (Instant, i64),
    targets: Vec<Target>,
    servers: Vec<Server>,
    /// All gateways of its datacenter.
    colleagues: Vec<Gateway>,
    directory_changed: Instant,
    save_at: Option<Instant>,
    digest: Option<u64>,
    /// Whether targets and table must be recomputed.
    stale: bool,
    table_stale: bool,
    /// What the link state machine needs of the table, unless it must be recomputed.
    reachable: Option<Reachable>,
    announcer: LinkAnnouncer,
    /// The updates of a large federation. A small one sends them at once.
    updates: UpdateQueue,
}

impl SimGateway {
    pub fn new(
        plan: Plan,
        now: Instant,
        wall_ms: i64,
        restarts: u32,
        seed: u64,
        disk: Vec<GatewayRecord>,
    ) -> Self {
        let incarnation = u64::try_from(wall_ms).unwrap_or(0);
        let mut directory = Directory::new(
            &plan.datacenter,
            &plan.gateway,
            incarnation,
            plan.addresses.clone(),
        );
        directory.restore(now, incarnation, disk.clone());
        Self {
            links: Links::new(&plan.datacenter, StdRng::seed_from_u64(seed)),
            plan,
            directory,
            alive: true,
            incarnation: restarts,
            next: 1,
            connections: BTreeMap::new(),
            disk,
            membership: Membership::default(),
            forgotten: BTreeSet::new(),
            out: Vec::new(),
            inventories: Vec::new(),
            signs: false,
            effects: Vec::new(),
            table: Table::new(),
            clock: 0,
            born: (now, wall_ms),
            targets: Vec::new(),
            servers: Vec::new(),
            colleagues: Vec::new(),
            directory_changed: now,
            save_at: None,
            digest: None,
            stale: true,
            table_stale: true,
            reachable: None,
            announcer: LinkAnnouncer::default(),
            updates: UpdateQueue::default(),
        }
    }

    pub fn key(&self) -> (&str, &str) {
        (&self.plan.datacenter, &self.plan.gateway)
    }

    pub fn digest(&mut self) -> u64 {
        let directory = &self.directory;
        *self.digest.get_or_insert_with(|| directory.digest())
    }

    fn touched(&mut self) {
        self.digest = None;
        self.stale = true;
        self.table_stale = true;
        self.reachable = None;
    }

    /// Has the gateway sign its record, take those of others as signed, and offer to share links.
    pub fn sign_records(&mut self) {
        self.signs = true;
        self.directory.renew(u64::MAX);
        self.directory.set_shares_links(true);
        self.touched();
    }

    /// When [`SimGateway::settle`] is due.
    pub fn next_wakeup(&self) -> Option<Instant> {
        let times = [
            self.links.next_wakeup(),
            self.announcer.due_at(),
            self.updates.due_at(),
        ];
        times.into_iter().flatten().min()
    }

    pub fn frame_of(&self, records: Vec<GatewayRecord>) -> GossipFrame {
        GossipFrame {
            from_datacenter: self.plan.datacenter.clone(),
            from_gateway: self.plan.gateway.clone(),
            records,
            notices: self.membership.notices.clone(),
            ..GossipFrame::default()
        }
    }

    /// Sends the greeting on a new connection, unless the other end has to go first.
    pub fn greet(&mut self, conn: ConnId) {
        if !self.links.greets_first(conn) {
            return;
        }
        self.out.push(OutgoingFrame {
            conn,
            records: vec![self.directory.own().clone()],
            reliable: true,
        });
    }

    pub fn send_whole(&mut self, now: Instant, conn: ConnId) {
        let records = self.directory.all_records();
        if let Some(link) = self.connections.get_mut(&conn) {
            link.sync.record_full_sync(now);
            self.out.push(OutgoingFrame {
                conn,
                records,
                reliable: true,
            });
        }
    }

    fn synchronise(&mut self, now: Instant, conn: ConnId, resync: Resync) {
        match resync {
            Resync::Directory => self.send_whole(now, conn),
            Resync::Inventory => self.send_inventory(now, conn, false),
        }
    }

    fn send_inventory(&mut self, now: Instant, conn: ConnId, is_reply: bool) {
        if let Some(link) = self.connections.get_mut(&conn) {
            link.sync.record_inventory(now);
            let items = self.directory.inventory();
            self.inventories.push((conn, Inventory { items, is_reply }));
        }
    }

    /// Receives an inventory.
    pub fn inventory(&mut self, now: Instant, conn: ConnId, theirs: &Inventory) {
        let is_up = self.links.state(conn) == State::Up;
        let Some(link) = self.connections.get_mut(&conn).filter(|_| is_up) else {
            return;
        };
        if !link.sync.take_answer(now) {
            return;
        }
        let records = self.directory.missing_from(&theirs.items);
        if !records.is_empty() || !self.membership.notices.is_empty() {
            self.out.push(OutgoingFrame {
                conn,
                records,
                reliable: true,
            });
        }
        if !theirs.is_reply
            && !link.sync.has_just_sent_inventory(now)
            && !theirs.items.is_subset(&self.directory.inventory())
        {
            self.send_inventory(now, conn, true);
        }
    }

    fn announce_own_record(&mut self, now: Instant) {
        self.announce(now, None, vec![self.directory.own().clone()]);
    }

    /// Sends or queues changed records. `source` is the link over which they arrived, if any.
    fn announce(&mut self, now: Instant, source: Option<ConnId>, records: Vec<GatewayRecord>) {
        if !self.links.size().is_small() {
            return self.updates.push(now, source, records);
        }
        self.broadcast(false, |_, conn, datacenter| match source {
            None => records.clone(),
            Some(source) if source == conn => Vec::new(),
            Some(_) => gossip::records_to_forward(&records, datacenter),
        });
    }

    /// Sends each established link the records that `select` returns for it.
    fn broadcast(
        &mut self,
        reliable: bool,
        select: impl Fn(&Links, ConnId, &str) -> Vec<GatewayRecord>,
    ) {
        for (conn, datacenter, ..) in self.links.up() {
            let records = select(&self.links, conn, datacenter);
            if !records.is_empty() {
                self.out.push(OutgoingFrame {
                    conn,
                    records,
                    reliable,
                });
            }
        }
    }

    /// Applies notices of removal: closes links, drops hearsay from removed datacenters, and
    /// informs the others.
    pub fn apply_removals(&mut self, now: Instant, notices: &[Notice]) {
        let updates = notices
            .iter()
            .filter(|notice| self.membership.apply_notice(notice, |_| true))
            .count();
        if updates == 0 {
            return;
        }
        let removed = self.membership.removed();
        let shut = self
            .connections
            .iter()
            .filter(|(_, link)| removed.contains(&link.datacenter))
            .map(|(id, _)| *id);
        for conn in shut.collect::<Vec<_>>() {
            self.effects.push(Effect::Close(conn, CloseCode::Removed));
            self.links.handle(
                now,
                Event::Closed {
                    conn,
                    end: End::Gone,
                    reason: "its datacenter was removed".into(),
                },
            );
        }

        let versions = |directory: &Directory| -> BTreeSet<_> {
            directory
                .all_records()
                .into_iter()
                .map(|s| (s.datacenter, s.gateway, s.incarnation, s.version))
                .collect()
        };
        let before = versions(&self.directory);
        if self.directory.forget_hearsay_from(&removed) {
            self.directory_changed = now;
        }

        let now_known = versions(&self.directory);
        self.forgotten.extend(
            before
                .difference(&now_known)
                .map(|(dc, gateway, ..)| (dc.clone(), gateway.clone())),
        );
        self.touched();
        for id in self
            .connections
            .keys()
            .filter(|id| self.links.state(**id) == State::Up)
        {
            self.out.push(OutgoingFrame {
                conn: *id,
                records: Vec::new(),
                reliable: true,
            });
        }
    }

    /// Receives a frame; returns the new or updated records.
    pub fn frame(&mut self, now: Instant, conn: ConnId, frame: &GossipFrame) -> Vec<GatewayRecord> {
        if !self.connections.contains_key(&conn) {
            return Vec::new();
        }
        if let Some(incarnation) = gossip::sender_incarnation(frame) {
            let greeting = self.links.state(conn) == State::Greeting;
            self.links.handle(
                now,
                Event::Greeting {
                    conn,
                    gateway: frame.from_gateway.clone(),
                    incarnation,
                },
            );
            // If another gateway answered than was dialled, and has a link already, the connection
            // is dropped without sending anything.
            if greeting && self.links.state(conn) == State::Up {
                self.synchronise(now, conn, Resync::at_greeting(self.links.size()));
            }
        }

        self.apply_removals(now, &frame.notices);
        // Records from a removed datacenter may return by way of others.
        let removed = self.membership.removed();
        let mut records = frame.records.clone();
        records.retain(|record| !record.told_by.iter().any(|dc| removed.contains(dc)));
        let source = self.source(now, &frame.from_datacenter);
        let merged = if self.signs {
            let signed = records.into_iter().map(|r| (r, SignedRecord::default()));
            self.directory
                .merge_signed(now, source.unix_ms, signed.collect())
        } else {
            self.directory.merge(now, source, records)
        };
        self.directory
            .linked(now, &frame.from_datacenter, &frame.from_gateway);
        self.directory.check_invariants();
        if merged.topology_changed {
            self.touched();
            self.directory_changed = now;
            self.save_at.get_or_insert(now + SAVE_DELAY);
        }
        if !merged.updates.is_empty() {
            self.announce(now, Some(conn), merged.updates.clone());
        }

        if merged.own {
            self.touched();
            self.directory_changed = now;
            self.announce_own_record(now);
        }
        merged.updates
    }

    /// The source of a frame received at this time of our wall clock.
    fn source<'a>(&self, now: Instant, datacenter: &'a str) -> Source<'a> {
        let (since, then) = self.born;
        let wall = then + i64::try_from((now - since).as_millis()).unwrap_or(0);
        Source {
            datacenter,
            unix_ms: u64::try_from(wall).unwrap_or(0),
            signs: false,
        }
    }

    pub fn probed(&mut self, now: Instant, conn: ConnId, theirs: u64) {
        self.links.handle(now, Event::Probed { conn });
        let is_same = theirs == self.digest();
        let size = self.links.size();
        let is_due = size.is_small() || self.links.state(conn) == State::Up;
        let Some(link) = self.connections.get_mut(&conn).filter(|_| is_due) else {
            return;
        };
        let probe = PeerProbe {
            is_same,
            takes_inventories: true,
            rtt: link.rtt,
        };
        if let Some(resync) = link.sync.on_probe(now, probe, self.directory_changed, size) {
            self.synchronise(now, conn, resync);
        }
    }

    pub fn set_servers(&mut self, now: Instant, servers: Vec<Server>) {
        self.servers = servers;
        self.update_own_record(now);
    }

    /// Updates servers and gateways of its datacenter, as LAN gossip would.
    pub fn set_members(&mut self, now: Instant, servers: Vec<Server>, gateways: Vec<Gateway>) {
        self.colleagues = gateways;
        self.set_servers(now, servers);
    }

    fn update_own_record(&mut self, now: Instant) {
        let up = self
            .links
            .up()
            .filter_map(|(id, dc, _, _)| Some((dc.to_owned(), self.connections.get(&id)?.rtt)));
        let rtts = self.announcer.update(now, self.links.size(), up.collect());
        let mut updates = self
            .directory
            .update(self.servers.clone(), rtts.keys().cloned().collect());
        updates |= self.directory.set_colleagues(self.colleagues.clone());
        updates |= self.directory.set_round_trips(now, rtts);
        if updates {
            self.touched();
            self.directory_changed = now;
            self.announce_own_record(now);
        }
    }

    /// Advances the state machines; their output is in `effects` and `out`.
    pub fn settle(&mut self, now: Instant) {
        if self.stale {
            self.stale = false;
            self.directory.check_invariants();
            let own = (self.plan.datacenter.as_str(), self.plan.gateway.as_str());
            let dialable = !self.plan.addresses.is_empty();
            let removed = self.membership.removed();
            self.links.set_size(gossip::size(&self.directory, &removed));
            let targets =
                gossip::targets(own, dialable, &self.plan.peers, &self.directory, &removed);
            if targets != self.targets {
                self.targets.clone_from(&targets);
                self.links.handle(now, Event::Targets(targets));
            }
        }

        if self.links.next_wakeup().is_some_and(|due| due <= now) {
            self.links.handle(now, Event::Tick);
        }
        self.links.check_invariants();

        let effects = self.links.effects();
        if effects.iter().any(|e| matches!(e, Effect::State(..))) {
            self.table_stale = true;
            self.reachable = None;
            self.update_own_record(now);
        } else if self.announcer.due_at().is_some_and(|due| due <= now) {
            self.update_own_record(now);
        }

        if let Some(batch) = self.updates.take(now, self.links.size()) {
            self.broadcast(true, |links, conn, datacenter| {
                batch.for_peer(datacenter, |source| links.share_gossip(source, conn))
            });
        }

        for effect in effects {
            if let Effect::Close(id, _) = effect
                && !self.connections.contains_key(&id)
            {
                continue;
            }
            self.effects.push(effect);
        }
        if self.save_at.is_some_and(|at| at <= now) {
            self.save_at = None;
            self.disk = self.directory.saved();
        }
    }

    /// Paths to each datacenter.
    pub fn table(&mut self) -> &Table {
        if self.table_stale {
            self.table_stale = false;
            self.table = self.paths(&[]);
        }
        &self.table
    }

    /// The same without datacenters that were passed already (split horizon).
    pub fn paths(&self, passed: &[String]) -> Table {
        let up = self
            .links
            .up()
            .filter_map(|(id, dc, _, _)| Some((id, dc, self.connections.get(&id)?.rtt)));
        let direct: Vec<DirectLink<'_>> = up
            .map(|(conn, datacenter, rtt)| DirectLink {
                conn,
                datacenter,
                rtt,
            })
            .collect();
        let mut graph = self.directory.graph();
        let removed = self.membership.removed();
        graph
            .edges
            .retain(|datacenter, _| !removed.contains(datacenter));
        for near in graph.edges.values_mut() {
            near.retain(|datacenter, _| !removed.contains(datacenter));
        }
        path::paths(&self.plan.datacenter, &direct, &graph, passed)
    }

    /// Recomputes the table for changed round trips, and reviews which links are needed, as the
    /// control loop does once a second. A large federation keeps its table until a record changes.
    pub fn measure(&mut self, now: Instant) {
        self.table_stale |= self.links.size().is_small();
        self.update_own_record(now);
        // A small federation needs no paths for that, and they take long to compute.
        let reachable = match self.reachable.take() {
            Some(reachable) => reachable,
            None if self.links.size().is_small() => Reachable::new(),
            None => gossip::reachable(self.table()),
        };
        self.links.review(now, &reachable);
        self.reachable = Some(reachable);
    }
}
