//! Computes and caches the paths to the other datacenters.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::connections::Connections;
use super::context::{Context, MAX_ROUTES_INTERVAL};
use super::records::Records;
use crate::directory::NameStatus;
use crate::directory::path::DirectLink;
use crate::directory::{Directory, path};
use crate::gateway::control::gossip;
use crate::link::{ConnId, FederationSize, Reachable};

/// How long paths are used while nothing changes. It is short enough for them to follow round
/// trips.
const PATHS_LIFETIME: Duration = Duration::from_millis(250);
/// That time for each datacenter of a large federation, and its maximum. The routes and the status
/// are rebuilt as often.
const LIFETIME_PER_DATACENTER: Duration = Duration::from_millis(100);
const MAX_PATHS_LIFETIME: Duration = Duration::from_secs(10);
/// Shortest interval between recomputations for changed round trips, all of which seem to change at
/// once on a busy machine.
const MIN_REWEIGH_INTERVAL: Duration = Duration::from_millis(200);
/// That interval for each datacenter of a large federation.
const REWEIGH_INTERVAL_PER_DATACENTER: Duration = Duration::from_millis(15);

/// Established direct links, the graph of links between other datacenters, and the paths computed
/// from both.
pub(super) struct Paths {
    pub(super) direct: Vec<(ConnId, String, Duration)>,
    pub(super) topology: Arc<path::Topology>,
    pub(super) table: path::Table,
    /// The table as the link state machine needs it.
    pub(super) reachable: Reachable,
}

struct CachedPaths {
    paths: Arc<Paths>,
    /// When they expire, unless [`Records::topology_version`] changes.
    until: Instant,
    /// When they expire in a large federation if a round trip changes.
    reweigh_at: Instant,
    topology_version: u64,
}

/// The current paths, and the graph in which they are searched.
pub(super) struct PathCache {
    context: Arc<Context>,
    cached: Option<CachedPaths>,
    generation: u64,
    /// When the paths may be recomputed after a change of the directory.
    recompute_at: Instant,
    /// When they were last discarded because a round trip had changed.
    reweighed_at: Instant,
    /// The graph, the [`Records::topology_version`] that it was built from, and when it may be
    /// rebuilt.
    topology: Arc<path::Topology>,
    topology_version: Option<u64>,
    rebuild_at: Instant,
}

impl PathCache {
    pub(super) fn new(context: Arc<Context>, now: Instant) -> Self {
        Self {
            context,
            cached: None,
            generation: 0,
            recompute_at: now,
            reweighed_at: now,
            topology: Arc::default(),
            topology_version: None,
            rebuild_at: now,
        }
    }

    /// Discards the paths if a direct link came or went. Relayed links are not part of any path.
    pub(super) fn follow_links(&mut self, connections: &Connections) {
        let current = connections.direct_links();
        self.cached.take_if(|cached| {
            let before = cached.paths.direct.iter().map(|(id, ..)| id);
            before.ne(current.iter().map(|(id, ..)| id))
        });
    }

    /// Lets the paths expire after a round trip changed. Returns whether to announce the round
    /// trips now, which a large federation does once a second instead.
    pub(super) fn follow_round_trip(&mut self, now: Instant, size: FederationSize) -> bool {
        if size.recomputes_eagerly() {
            let is_due = now >= self.reweighed_at + MIN_REWEIGH_INTERVAL;
            if is_due {
                self.reweighed_at = now;
                self.cached = None;
            }
            return is_due;
        }

        if let Some(cached) = &mut self.cached {
            cached.until = cached.until.min(cached.reweigh_at);
        }
        false
    }

    /// Whether [`PathCache::get`] would recompute the paths.
    pub(super) fn is_expired(&self, now: Instant, records: &Records) -> bool {
        self.unexpired(now, records).is_none()
    }

    /// A number that grows whenever the paths are recomputed.
    pub(super) fn generation(&self) -> u64 {
        self.generation
    }

    /// When the paths expire, or `None` if there are none.
    pub(super) fn expires_at(&self, records: &Records) -> Option<Instant> {
        let cached = self.cached.as_ref()?;
        Some(if cached.topology_version == records.topology_version() {
            cached.until
        } else {
            self.recompute_at
        })
    }

    fn unexpired(&self, now: Instant, records: &Records) -> Option<&Arc<Paths>> {
        let cached = self.cached.as_ref()?;
        if now >= self.expires_at(records)? {
            return None;
        }
        Some(&cached.paths)
    }

    /// The paths to other datacenters, which are recomputed if they have expired.
    pub(super) fn get(
        &mut self,
        now: Instant,
        connections: &Connections,
        records: &Records,
    ) -> Arc<Paths> {
        if let Some(paths) = self.unexpired(now, records) {
            return Arc::clone(paths);
        }

        let direct = connections.direct_links();
        let topology = self.refresh_topology(now, records);
        let started = self.context.now();
        let links: Vec<DirectLink<'_>> = direct
            .iter()
            .map(|(conn, dc, rtt)| DirectLink {
                conn: *conn,
                datacenter: dc,
                rtt: *rtt,
            })
            .collect();
        let mut table = topology.paths(&self.context.config.datacenter, &links, &[]);

        // A gateway can list any name as its neighbour. Only a record shows that it exists.
        table.retain(|dc, routes| {
            routes.iter().any(|route| route.hops == 1)
                || records.directory.known(dc) != NameStatus::No
        });

        let paths = Arc::new(Paths {
            direct,
            topology,
            reachable: gossip::reachable(&table),
            table,
        });
        self.generation += 1;
        let size = connections.links.size();
        let mut until = now
            + if size.recomputes_eagerly() {
                PATHS_LIFETIME
            } else {
                size.times(LIFETIME_PER_DATACENTER, MAX_PATHS_LIFETIME)
            };
        if self.is_topology_outdated(records) {
            until = until.min(self.rebuild_at);
        }
        self.recompute_at = self
            .context
            .next_due(started, Duration::ZERO, MAX_ROUTES_INTERVAL);
        // Round trips decide nothing if each datacenter has only one next hop.
        let has_choice = |routes: &Vec<path::Route>| {
            routes
                .iter()
                .zip(routes.iter().skip(1))
                .any(|(one, next)| one.via != next.via)
        };
        let reweigh_at = if paths.table.values().any(has_choice) {
            now + size.times(REWEIGH_INTERVAL_PER_DATACENTER, MAX_ROUTES_INTERVAL)
        } else {
            until
        };
        self.cached = Some(CachedPaths {
            reweigh_at: reweigh_at.max(self.recompute_at),
            paths: Arc::clone(&paths),
            until: until.max(self.recompute_at),
            topology_version: records.topology_version(),
        });
        paths
    }

    fn is_topology_outdated(&self, records: &Records) -> bool {
        self.topology_version != Some(records.topology_version())
    }

    /// Returns the graph, which is rebuilt after changes. Rebuilding takes a tenth of our time at
    /// most, however large the graph is and however often it changes.
    fn refresh_topology(&mut self, now: Instant, records: &Records) -> Arc<path::Topology> {
        if self.is_topology_outdated(records) && now >= self.rebuild_at {
            let started = self.context.now();
            self.topology = Arc::new(path::Topology::of(
                &self.graph_without_removed(&records.directory),
            ));
            self.topology_version = Some(records.topology_version());
            let elapsed = self.context.now() - started;
            self.rebuild_at = if elapsed < Duration::from_millis(1) {
                now
            } else {
                now + elapsed * 10
            };
        }
        Arc::clone(&self.topology)
    }

    fn graph_without_removed(&self, directory: &Directory) -> path::Graph {
        let removed = self.context.removed.load();
        // A small federation links all datacenters, and so tests each path that it believes.
        let mut graph = if gossip::size(directory, &removed).keeps_all_in_use() {
            directory.graph()
        } else {
            directory.graph_without_failed()
        };
        graph.edges.retain(|dc, _| !removed.contains(dc));
        for neighbours in graph.edges.values_mut() {
            neighbours.retain(|dc, _| !removed.contains(dc));
        }
        graph
    }
}
