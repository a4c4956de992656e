#![allow(clippy::disallowed_methods, reason = "part of the gateway's one task")]
//! Computes paths to the other datacenters; opens and closes relayed links.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::{ActiveLink, ControlLoop, LOOK, Paths, ROUTES_WITHIN, next_due};
use crate::calls::relay;
use crate::calls::relay::selection::{Relay, RelayAction};
use crate::directory::path;
use crate::directory::path::DirectLink;
use crate::link::connection::handle::LinkEvent;
use crate::link::{ConnId, Event, State, connection as links};
use crate::transport::TransportKind;

/// A relayed link with a call this recently is probed more often.
const LIVELY: Duration = Duration::from_secs(30);
/// A retired relayed link is closed once it carried nothing for this long and two round trips: a call may be on its way.
const QUIET: Duration = Duration::from_millis(500);

impl ControlLoop {
    /// Established direct links: connection, datacenter, round trip.
    pub(super) fn direct_links(&self) -> Vec<(ConnId, String, Duration)> {
        let kind = |id: &ConnId| self.held.get(id).map(|h| h.link.conn.kind());
        let up = self.links.up().filter(|(id, ..)| kind(id).is_some_and(|k| k != TransportKind::Relay));
        up.map(|(id, dc, _, rtt)| (id, dc.to_owned(), rtt)).collect()
    }

    /// Round trip to each neighbour, on the link that calls take.
    pub(super) fn round_trips(&self) -> BTreeMap<String, Duration> {
        let mut best: BTreeMap<String, (TransportKind, Duration)> = BTreeMap::new();
        for (id, dc, _) in self.direct_links() {
            let Some(held) = self.held.get(&id) else { continue };
            let mine = (held.link.conn.kind(), held.link.cost());
            best.entry(dc).and_modify(|b| *b = mine.min(*b)).or_insert(mine);
        }
        best.into_iter().map(|(dc, (_, rtt))| (dc, rtt)).collect()
    }

    /// Notes that the directory or the list of removed datacenters changed, so that paths are recomputed.
    pub(super) fn invalidate_topology(&mut self) {
        self.topology_changed = true;
        if let Some((until, _)) = &mut self.cached_paths {
            *until = self.paths_at;
        }
    }

    /// The graph in which paths are searched, rebuilt after changes. Rebuilding takes a tenth of our time at most, however large the graph
    /// is and however often it changes.
    fn topology(&mut self, now: Instant) -> Arc<path::Topology> {
        if self.topology_changed && now >= self.topology_at {
            let begun = Instant::now();
            self.cached_topology = Arc::new(path::Topology::of(&self.graph()));
            self.topology_changed = false;
            let took = begun.elapsed();
            self.topology_at = if took < Duration::from_millis(1) { now } else { now + took * 10 };
        }
        Arc::clone(&self.cached_topology)
    }

    /// The graph without removed datacenters.
    fn graph(&self) -> path::Graph {
        let removed = self.parts.removed.load();
        let mut graph = self.directory.graph();
        graph.edges.retain(|dc, _| !removed.contains(dc));
        for near in graph.edges.values_mut() {
            near.retain(|dc, _| !removed.contains(dc));
        }
        graph
    }

    /// Paths to other datacenters, recomputed after changes and often enough to follow round trips.
    pub(super) fn paths(&mut self, now: Instant) -> Arc<Paths> {
        if let Some((until, ways)) = self.cached_paths.as_ref()
            && now < *until
        {
            return Arc::clone(ways);
        }
        let (direct, net, begun) = (self.direct_links(), self.topology(now), Instant::now());
        let links: Vec<DirectLink<'_>> =
            direct.iter().map(|(conn, dc, rtt)| DirectLink { conn: *conn, datacenter: dc, rtt: *rtt }).collect();
        let mut table = net.paths(&self.parts.config.datacenter, &links, &[]);
        // Datacenters known by hearsay may be invented: only a few at a time have paths, so that real ones keep theirs.
        let is_far = |ways: &Vec<path::Route>| ways.iter().all(|way| way.hops > 1);
        let strangers = table.iter().filter(|(dc, ways)| is_far(ways) && !self.directory.is_proven(dc));
        let strangers: BTreeSet<String> = strangers.map(|(dc, _)| dc.clone()).collect();
        self.introductions.update(now, &strangers);
        table.retain(|dc, _| !strangers.contains(dc) || self.introductions.is_due(dc));
        let ways = Arc::new(Paths { direct, net, table });
        let until = if self.topology_changed { self.topology_at.min(now + LOOK) } else { now + LOOK };
        self.paths_at = next_due(begun, Duration::ZERO, ROUTES_WITHIN);
        self.cached_paths = Some((until.max(self.paths_at), Arc::clone(&ways)));
        ways
    }

    /// Neighbours that are late with a sign of life on each link.
    fn silent_neighbours(&self, ways: &Paths) -> BTreeSet<String> {
        let mut silent = BTreeMap::new();
        for (id, dc, _) in &ways.direct {
            *silent.entry(dc).or_insert(true) &= self.links.silent(*id);
        }
        silent.into_iter().filter(|(_, silent)| *silent).map(|(dc, _)| dc.clone()).collect()
    }

    /// Opens and retires relayed links as needed.
    pub(super) fn manage_relays(&mut self, now: Instant) {
        if self.stopping {
            return;
        }
        let mut links = Vec::new();
        for (id, held) in &mut self.held {
            let conn = &held.link.conn;
            let Some(via) = conn.via() else { continue };
            let calls = held.link.calls.load(Ordering::Relaxed);
            if calls != held.calls.0 || held.link.busy.load(Ordering::Relaxed) > 0 {
                held.calls = (calls, now);
            }
            let (sent, received) = held.link.traffic.rpc.read();
            if sent + received != held.used.0 {
                held.used = (sent + received, now);
            }
            self.links.set_active(now, *id, now.saturating_duration_since(held.calls.1) < LIVELY);
            links.push(Relay {
                conn: *id,
                datacenter: held.link.datacenter.clone(),
                via: via.to_owned(),
                ours: held.ours,
                state: self.links.state(*id),
                rtt: conn.measured(),
                idle: now.saturating_duration_since(held.used.1),
                hops: held.hops,
                silent: self.links.silent(*id),
            });
        }
        self.close_drained(now);
        let ways = self.paths(now);
        let silent = self.silent_neighbours(&ways);
        for datacenter in self.introductions.due() {
            self.relays.request(now, datacenter);
        }
        for todo in self.relays.next_actions(now, &ways.table, &links, &silent) {
            match todo {
                RelayAction::Dial { target, via, attempt, deadline } => self.dial_relay(target, via, attempt, deadline),
                RelayAction::Retire(id) => {
                    let Some(held) = self.held.get_mut(&id) else { continue };
                    held.retired = true;
                    tracing::debug!(link = id, datacenter = held.link.datacenter, "relayed link no longer needed");
                    self.parts.tasks.spawn(links::drain(Arc::clone(&held.link), None));
                    self.links.handle(now, Event::Drain { conn: id });
                }
            }
        }
    }

    /// Closes retired relayed links, and our own draining ones, once no call is in flight on them.
    pub(super) fn close_drained(&mut self, now: Instant) {
        let over = |(id, held): (&ConnId, &ActiveLink)| {
            let link = &held.link;
            let quiet = || {
                let rest = QUIET + link.conn.rtt() * 2;
                link.busy.load(Ordering::Relaxed) == 0
                    && link.serving.load(Ordering::Relaxed) == 0
                    && self.links.since(*id).is_some_and(|at| now.saturating_duration_since(at) >= rest)
            };
            let ours = link.conn.via().is_some() && (held.ours || held.retired);
            (ours && self.links.state(*id) == State::Draining && quiet()).then_some(*id)
        };
        let over: Vec<ConnId> = self.held.iter().filter_map(over).collect();
        for id in over {
            self.links.handle(now, Event::Drained { conn: id });
        }
    }

    pub(super) fn dial_relay(&self, target: String, via: String, attempt: u64, deadline: Duration) {
        let (dialler, events, stop) = (self.parts.dialler.clone(), self.parts.events.clone(), self.parts.stop.clone());
        tracing::debug!(target, via, "dialling through another datacenter");
        let own = self.parts.config.datacenter.clone();
        let link = self.parts.routes.load().neighbour(&via);
        self.parts.tasks.spawn(async move {
            let result = match link {
                None => Err(format!("no link to {via}")),
                Some(link) => {
                    let work =
                        tokio::time::timeout(deadline, Box::pin(relay::streams::dial(&dialler, &own, &link, &target)));
                    tokio::select! {
                        () = stop.cancelled() => return,
                        result = work => result.unwrap_or_else(|_| Err(format!("no answer within {deadline:?}"))),
                    }
                }
            };
            // Fails when the gateway stops.
            let _ = events.send(LinkEvent::Relayed { target, attempt, result }).await;
        });
    }
}
