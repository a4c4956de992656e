//! Opens and closes relayed links, as the relay selection decides.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use rand::SeedableRng;
use rand::rngs::StdRng;

use super::connections::{ActiveLink, Connections};
use super::context::Context;
use super::effect::Effect;
use super::paths::{PathCache, Paths};
use super::records::Records;
use crate::calls::relay::selection::{Relay, RelayAction, Relays};
use crate::directory::{Directory, lists_neighbour};
use crate::link::connection::handle::Link;
use crate::link::connection::message::LinkMessage;
use crate::link::{ACTIVE_PERIOD, ConnId, Event, IDLE_TIMEOUT, Links, State};

/// A retired relayed link stays open for this long and two round trips, because a call may be on
/// its way.
const CLOSE_DELAY: Duration = Duration::from_millis(500);

/// The relay selection, and the means to carry out its actions.
pub(super) struct RelayedLinks {
    context: Arc<Context>,
    /// The state machine that chooses the relays.
    pub(super) selection: Relays,
    /// The paths that the selection has last seen.
    pub(super) tracked: Option<Arc<Paths>>,
}

impl RelayedLinks {
    pub(super) fn new(context: Arc<Context>) -> Self {
        Self {
            selection: Relays::new(
                &context.config.datacenter,
                StdRng::seed_from_u64(context.random()),
            ),
            tracked: None,
            context,
        }
    }

    /// In a large federation, tells the selection which datacenters need a relay, and which of them
    /// are in use.
    pub(super) fn track(&mut self, now: Instant, paths: &Arc<Paths>, links: &Links) {
        self.selection.set_size(links.size());
        if !links.size().keeps_all_in_use() {
            self.track_paths(now, paths);
            for (datacenter, at) in links.used() {
                self.selection.request(at, datacenter);
            }
        }
    }

    /// Passes only new paths to the selection, because their cost grows with the federation.
    fn track_paths(&mut self, now: Instant, paths: &Arc<Paths>) {
        let before = self.tracked.replace(Arc::clone(paths));
        if before.is_none_or(|before| !Arc::ptr_eq(&before, paths)) {
            self.selection.track(now, &paths.table);
        }
    }

    /// Opens and retires relayed links as needed.
    pub(super) fn advance(
        &mut self,
        now: Instant,
        connections: &mut Connections,
        records: &Records,
        cache: &mut PathCache,
    ) {
        if connections.is_stopping() {
            return;
        }
        let relayed = poll_usage(now, connections);
        close_drained(now, connections);

        let paths = cache.get(now, connections, records);
        let silent = silent_neighbours(now, &paths, &connections.links);
        self.track(now, &paths, &connections.links);
        self.track_paths(now, &paths);
        for action in self
            .selection
            .next_actions(now, &paths.table, &relayed, &silent)
        {
            match action {
                RelayAction::Dial {
                    target,
                    via,
                    attempt,
                    deadline,
                } => {
                    let link =
                        self.first_hop(&target, &via, &connections.links, &records.directory);
                    tracing::debug!(target, via, "dialling through another datacenter");
                    self.context.emit(Effect::DialRelayed {
                        link,
                        target,
                        via,
                        attempt,
                        deadline,
                    });
                }
                RelayAction::Retire(id) => {
                    let Some(active) = connections.active.get_mut(&id) else {
                        continue;
                    };
                    active.relay.retired = true;
                    tracing::debug!(
                        link = id,
                        datacenter = active.link.datacenter,
                        "relayed link no longer needed"
                    );
                    self.context.send(&active.link, [LinkMessage::Drain]);
                    connections.links.handle(now, Event::Drain { conn: id });
                }
            }
        }
    }

    /// The link to a relay. If its gateways share their spokes, a gateway that has a link to the
    /// target saves a hop.
    fn first_hop(
        &self,
        target: &str,
        via: &str,
        links: &Links,
        directory: &Directory,
    ) -> Option<Arc<Link>> {
        let has_target = |link: &Link| {
            let record = links
                .gateway(link.id)
                .and_then(|gateway| directory.record(via, gateway));
            !links.size().is_full_mesh()
                && !links.silent(link.id)
                && !link.is_doubted()
                && record.is_some_and(|record| lists_neighbour(record, target))
        };
        let routes = self.context.routes.load();
        routes
            .neighbour_among(via, has_target)
            .or_else(|| routes.neighbour(via))
    }
}

/// Updates the usage of the relayed links, and describes them for the relay selection.
fn poll_usage(now: Instant, connections: &mut Connections) -> Vec<Relay> {
    let mut relayed = Vec::new();
    for (id, active) in &mut connections.active {
        let link = &active.link;
        let Some(via) = link.conn.via() else { continue };

        let usage = &mut active.relay;
        let calls = link.calls.load(Ordering::Relaxed);
        if calls != usage.calls || link.busy.load(Ordering::Relaxed) > 0 {
            usage.calls = calls;
            usage.last_call_at = now;
        }
        let (sent, received) = link.traffic.rpc.read();
        if sent + received != usage.call_bytes {
            usage.call_bytes = sent + received;
            usage.last_traffic_at = now;
        }

        // In a large federation the use of the datacenter counts, and not the age of the link.
        let (is_active, idle) = if connections.links.size().keeps_all_in_use() {
            (
                now.saturating_duration_since(usage.last_call_at) < ACTIVE_PERIOD,
                now.saturating_duration_since(usage.last_traffic_at),
            )
        } else {
            let is_idle = connections.links.is_idle(now, &link.datacenter);
            (!is_idle, IDLE_TIMEOUT)
        };
        connections.links.set_active(now, *id, is_active);
        relayed.push(Relay {
            conn: *id,
            datacenter: link.datacenter.clone(),
            gateway: connections
                .links
                .gateway(*id)
                .unwrap_or_default()
                .to_owned(),
            via: via.to_owned(),
            ours: active.is_outbound,
            state: connections.links.state(*id),
            rtt: link.conn.measured(),
            idle,
            hops: usage.hops,
            silent: connections.links.silent(*id),
        });
    }
    relayed
}

/// Closes retired relayed links, and our own draining ones, once no call is in flight on them.
fn close_drained(now: Instant, connections: &mut Connections) {
    let links = &connections.links;
    let is_drained = |id: ConnId, active: &ActiveLink| {
        let link = &active.link;
        let is_idle = || {
            let delay = CLOSE_DELAY + link.conn.rtt() * 2;
            link.busy.load(Ordering::Relaxed) == 0
                && link.serving.load(Ordering::Relaxed) == 0
                && links
                    .since(id)
                    .is_some_and(|at| now.saturating_duration_since(at) >= delay)
        };
        let is_ours_to_close =
            link.conn.via().is_some() && (active.is_outbound || active.relay.retired);
        is_ours_to_close && links.state(id) == State::Draining && is_idle()
    };

    let drained: Vec<ConnId> = connections
        .active
        .iter()
        .filter(|(id, active)| is_drained(**id, active))
        .map(|(id, _)| *id)
        .collect();
    for id in drained {
        connections.links.handle(now, Event::Drained { conn: id });
    }
}

/// The neighbours that are late with a sign of life on each of their links. Idle ones are left
/// out, since no call needs a way around them.
fn silent_neighbours(now: Instant, paths: &Paths, links: &Links) -> BTreeSet<String> {
    let mut silent = BTreeMap::new();
    let in_use = paths
        .direct
        .iter()
        .filter(|(_, dc, _)| !links.is_idle(now, dc));
    for (id, datacenter, _) in in_use {
        *silent.entry(datacenter).or_insert(true) &= links.silent(*id);
    }
    silent
        .into_iter()
        .filter(|(_, is_silent)| *is_silent)
        .map(|(datacenter, _)| datacenter.clone())
        .collect()
}
