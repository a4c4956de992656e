//! Publishes the table of routes, from which calls choose their link.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use tokio::sync::Semaphore;

use super::connections::Connections;
use super::context::{BATCH_DELAY, Context, MAX_ROUTES_INTERVAL};
use super::names::NameGuard;
use super::paths::Paths;
use super::records::Records;
use super::siblings::Siblings;
use crate::calls::relay::selection::Relays;
use crate::calls::routes::{self, Sources};
use crate::directory::Directory;
use crate::link::Links;

/// What the table of routes is built from.
pub(super) struct RouteSources<'a> {
    pub(super) connections: &'a mut Connections,
    pub(super) directory: &'a Directory,
    pub(super) names: &'a NameGuard,
    pub(super) paths: &'a Paths,
    pub(super) relays: &'a Relays,
    pub(super) siblings: &'a Siblings,
}

/// Builds the table of routes, and knows when that is due.
pub(super) struct RoutePublisher {
    context: Arc<Context>,
    /// The [`Records::routes_version`] that the table reflects, or `None` if something else has
    /// made it outdated.
    version: Option<u64>,
    next_at: Instant,
    /// The permits for calls to each datacenter, which outlive a table.
    permits: BTreeMap<String, Arc<Semaphore>>,
    /// The [`Links::untried`] datacenters of the table, for which calls wait.
    untried: BTreeSet<String>,
}

impl RoutePublisher {
    pub(super) fn new(context: Arc<Context>, now: Instant) -> Self {
        Self {
            context,
            version: None,
            next_at: now,
            permits: BTreeMap::new(),
            untried: BTreeSet::new(),
        }
    }

    /// Notes that the table needs to be rebuilt.
    pub(super) fn invalidate(&mut self) {
        self.version = None;
    }

    /// Has the table rebuilt in the next turn, because a call waits for it.
    pub(super) fn expedite(&mut self, now: Instant) {
        self.invalidate();
        self.next_at = now;
    }

    /// Invalidates the table if calls wait for a dial that has ended, so that they are released.
    pub(super) fn follow_dials(&mut self, links: &Links) {
        let mut awaited = links.used().filter(|(dc, _)| self.untried.contains(*dc));
        if awaited.any(|(dc, _)| links.untried().all(|other| other != dc)) {
            self.version = None;
        }
    }

    /// Notes that the table that is about to be published reflects all changes so far.
    pub(super) fn mark_current(&mut self, records: &Records) {
        self.version = Some(records.routes_version());
    }

    pub(super) fn is_outdated(&self, records: &Records) -> bool {
        self.version != Some(records.routes_version())
    }

    /// When the table may be rebuilt.
    pub(super) fn next_at(&self) -> Instant {
        self.next_at
    }

    /// Builds and publishes the table. The time since `started` counts as the cost of that.
    pub(super) fn publish(&mut self, now: Instant, started: Instant, sources: RouteSources<'_>) {
        let RouteSources {
            connections,
            directory,
            names,
            paths,
            relays,
            siblings,
        } = sources;
        let context = &self.context;

        let removed = context.removed.load_full();
        let mut known = directory.counted(&removed);
        siblings.reports().complete_names(&mut known);
        known.retain(|dc, _| !removed.contains(*dc));

        let up = connections.up_links();
        let suspected = connections.links.suspected();
        let redialled = connections.links.redialled(now);
        self.untried = connections.links.untried().map(str::to_owned).collect();
        let untried = self.untried.iter().map(|dc| (dc.as_str(), true));
        let promising: BTreeMap<String, bool> = untried
            .chain(relays.promising(now))
            .map(|(dc, is_sound)| (dc.to_owned(), is_sound))
            .collect();
        let sources = Sources {
            own: &context.config.datacenter,
            known: &known,
            up: &up,
            suspected: &suspected,
            redialled: &redialled,
            promising: &promising,
            link_requests: &context.events,
            direct: paths.direct.clone(),
            net: Arc::clone(&paths.topology),
            calls: context.config.limits.calls_out,
        };

        let mut routes = routes::build(sources, &mut self.permits);
        let is_eager = connections.links.size().keeps_all_in_use();
        let has_path = |dc: &str| {
            !is_eager && paths.table.contains_key(dc) && promising.get(dc) == Some(&true)
        };
        for (dc, names) in siblings.reports().preferred(has_path) {
            routes.set_siblings(
                dc,
                names
                    .into_iter()
                    .filter_map(|name| siblings.get(name))
                    .cloned()
                    .collect(),
            );
        }
        if !connections.links.size().is_full_mesh() {
            for (name, dc) in siblings.reports().direct_links() {
                if let Some(sibling) = siblings.get(name)
                    && directory.shares_links(&context.config.datacenter, name)
                {
                    routes.add_carrier(dc, Arc::clone(sibling));
                }
            }
        }
        for (id, active) in &connections.active {
            if connections.links.is_opening_on_demand(now, *id)
                && names.allows_early_calls(&active.link, directory)
            {
                routes.add_opening(Arc::clone(&active.link));
            }
        }
        routes.mark_unlinked(&context.routes.load(), now, has_path, |dc| {
            connections.links.await_link(now, dc)
        });
        context.routes.swap(Arc::new(routes)).retire();
        self.next_at = self
            .context
            .next_due(started, BATCH_DELAY, MAX_ROUTES_INTERVAL);
    }
}
