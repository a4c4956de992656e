//! Publishes the status of all datacenters, for operators and for servers that choose among them.
//!
//! It is published less often than the routes, which calls need.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use causeway_proto::federation::v1::{Candidate, GatewayStatus, LinkStatus, Server};

use super::connections::{ActiveLink, Connections};
use super::context::Context;
use super::names::NameGuard;
use crate::calls::relay::explain::{self, KnownPaths, LinkSummary};
use crate::calls::relay::outages::{Outages, Reached};
use crate::calls::relay::selection::{Relays, cheaper};
use crate::diagnostics::link_status::{LinkSnapshot, TransportHistory};
use crate::directory::{Directory, LinkView, NameStatus, SiblingReports, Status, path};
use crate::gateway::control::status_pace::StatusPace;
use crate::link::{ConnId, FederationSize, Links};
use crate::transport::TransportKind;
use crate::transport::fault::DialError;
use crate::transport::path::relayed_path;

/// What the status is built from.
pub(super) struct StatusSources<'a> {
    pub(super) connections: &'a Connections,
    pub(super) directory: &'a Directory,
    pub(super) paths: &'a path::Table,
    pub(super) relays: &'a mut Relays,
    pub(super) names: &'a NameGuard,
    pub(super) sibling_reports: &'a SiblingReports,
    pub(super) transports: &'a TransportHistory,
    pub(super) own_servers: &'a [Server],
}

/// Builds the status, and knows when that is due.
pub(super) struct StatusPublisher {
    context: Arc<Context>,
    /// The [`NameGuard::conflicts_version`] that the status reflects, or `None` if something else
    /// has made it outdated.
    version: Option<u64>,
    pace: StatusPace,
    /// The established links, each with its datacenter.
    established: BTreeSet<(ConnId, String)>,
    /// Since when each datacenter has its state.
    status: Status,
    /// How each datacenter was last reached.
    outages: Outages,
    /// The status before the reports of siblings were added, if there were any.
    without_siblings: Option<Vec<GatewayStatus>>,
    /// The datacenters that are shown as linked without a link, each with the relay to it.
    on_demand: BTreeMap<String, String>,
    /// The datacenters that have refused ours as removed. A removed datacenter gets no notice, so
    /// this is all that it learns.
    removed_by: BTreeSet<String>,
    was_published: bool,
}

impl StatusPublisher {
    pub(super) fn new(context: Arc<Context>, now: Instant) -> Self {
        Self {
            context,
            version: None,
            pace: StatusPace::new(now),
            established: BTreeSet::new(),
            status: Status::default(),
            outages: Outages::default(),
            without_siblings: None,
            on_demand: BTreeMap::new(),
            removed_by: BTreeSet::new(),
            was_published: false,
        }
    }

    /// Notes that the status needs to be rebuilt.
    pub(super) fn invalidate(&mut self) {
        self.version = None;
    }

    /// Notes that a datacenter has closed a connection because ours was removed.
    pub(super) fn note_removal(&mut self, by: &str) {
        self.removed_by.insert(by.to_owned());
        self.invalidate();
    }

    pub(super) fn is_outdated(&self, names: &NameGuard) -> bool {
        self.version != Some(names.conflicts_version())
    }

    /// When the status may be rebuilt.
    pub(super) fn next_at(&self) -> Instant {
        self.pace.next_at()
    }

    /// Lets the status be rebuilt early if a link in use came or went. Failover and the routes of
    /// siblings depend on that.
    pub(super) fn follow_links(&mut self, now: Instant, links: &Links) {
        let up = links.up().map(|(id, dc, ..)| (id, dc.to_owned()));
        let before = std::mem::replace(&mut self.established, up.collect());
        let mut new = self.established.difference(&before);
        if new.any(|(_, dc)| self.removed_by.contains(dc)) {
            // A readmission counts for the others too, and one of them may never answer again.
            self.removed_by.clear();
        }
        let mut changed = before.symmetric_difference(&self.established);
        if links.size().keeps_all_in_use() || changed.any(|(_, dc)| !links.is_idle(now, dc)) {
            self.pace.expedite(now, links.size());
        }
    }

    /// Whether the status was published since the last call of this function.
    pub(super) fn take_published(&mut self) -> bool {
        std::mem::take(&mut self.was_published)
    }

    /// The datacenters that are linked when a call needs them.
    pub(super) fn on_demand(&self) -> impl Iterator<Item = &str> {
        self.on_demand.keys().map(String::as_str)
    }

    /// The published status without what siblings report.
    pub(super) fn without_siblings(&self) -> Vec<GatewayStatus> {
        let published = || self.context.statuses.borrow().to_vec();
        self.without_siblings.clone().unwrap_or_else(published)
    }

    /// Builds and publishes the status. The time since `started` counts as the cost of that.
    pub(super) fn publish(
        &mut self,
        now: Instant,
        started: Instant,
        mut sources: StatusSources<'_>,
    ) {
        self.version = Some(sources.names.conflicts_version());
        self.was_published = true;
        let removed = self.context.removed.load_full();
        let directory = sources.directory;
        let known = directory.counted(&removed);
        let neighbours = sources.connections.links.neighbours();

        let mut views = self.describe_links(now, &known, &neighbours, &sources);
        mark_linked(&mut views, sources.connections);
        self.mark_relayable(now, &mut views, &known, &mut sources);
        self.outages
            .record(views.iter().map(|(dc, view)| match view.up {
                true if neighbours.contains(dc) => (dc.as_str(), Reached::Directly),
                true => (dc.as_str(), Reached::ByRelay),
                false => (dc.as_str(), Reached::Not),
            }));
        self.add_warnings(&mut views, &sources);

        let is_member = |status: &GatewayStatus| {
            status
                .record
                .as_ref()
                .is_none_or(|record| !removed.contains(&record.datacenter))
        };
        let mut statuses = Status::list(directory, views);
        statuses.retain(is_member);
        if neighbours.is_empty() && !sources.connections.links.size().gossips_eagerly() {
            // Our record still lists the links that were lost last.
            let own = statuses.iter_mut().find(|status| status.local);
            if let Some(record) = own.and_then(|status| status.record.as_mut()) {
                record.neighbours.clear();
            }
        }
        self.without_siblings = if sources.sibling_reports.is_empty() {
            None
        } else {
            Some(statuses.clone())
        };
        sources.sibling_reports.complete_status(&mut statuses);
        statuses.retain(is_member);

        let mut statuses = self.status.dated(now, statuses);
        for status in &mut statuses {
            let record = status.record.as_ref();
            status.has_removed_us =
                record.is_some_and(|record| self.removed_by.contains(&record.datacenter));
        }
        // Our own servers are shown even if other datacenters may not know them.
        for record in statuses
            .iter_mut()
            .filter(|status| status.local)
            .filter_map(|status| status.record.as_mut())
        {
            record.servers = sources.own_servers.to_vec();
        }
        self.context.statuses.send_replace(Arc::new(statuses));
        self.pace.record(
            started,
            self.context.now() - started,
            sources.connections.links.size(),
        );
    }

    /// Describes the links, the candidate paths and the last error of each known datacenter.
    fn describe_links(
        &self,
        now: Instant,
        known: &BTreeMap<&str, NameStatus>,
        neighbours: &BTreeSet<String>,
        sources: &StatusSources<'_>,
    ) -> BTreeMap<String, LinkView> {
        let mut by_datacenter: BTreeMap<&str, Vec<(ConnId, &ActiveLink)>> = BTreeMap::new();
        for (id, active) in &sources.connections.active {
            by_datacenter
                .entry(&active.link.datacenter)
                .or_default()
                .push((*id, active));
        }

        let mut views = BTreeMap::new();
        for dc in known.keys() {
            let links = by_datacenter.get(dc).map_or(&[][..], Vec::as_slice);
            let summaries: Vec<LinkSummary> = links
                .iter()
                .map(|(id, active)| sources.summary(*id, active))
                .collect();
            let links = sources.link_statuses(now, dc, links, &summaries);
            let refusal = self.certificate_refusal(dc);
            let candidates = sources.candidates(now, dc, neighbours, summaries, refusal.as_deref());

            let mut last_error =
                refusal.unwrap_or_else(|| sources.connections.links.last_error(dc).to_owned());
            if last_error.is_empty() {
                last_error = sources.relays.last_error(dc).unwrap_or_default().to_owned();
            }
            views.insert(
                (*dc).to_owned(),
                LinkView {
                    last_error,
                    candidates,
                    links,
                    ..LinkView::default()
                },
            );
        }
        views
    }

    /// Why we refuse the certificate with which a datacenter dials us, or `None` if we accept it.
    fn certificate_refusal(&self, datacenter: &str) -> Option<String> {
        let reason = self
            .context
            .pki
            .refused_caller(datacenter, self.context.clock.wall())?;
        Some(DialError::from(std::io::Error::other(reason)).text)
    }

    /// Shows the datacenters that a relay can reach as up, since they are linked when a call needs
    /// them. One that answered a direct dial is shown with that round trip, which its calls will
    /// have.
    fn mark_relayable(
        &mut self,
        now: Instant,
        views: &mut BTreeMap<String, LinkView>,
        known: &BTreeMap<&str, NameStatus>,
        sources: &mut StatusSources<'_>,
    ) {
        let links = &sources.connections.links;
        let before = std::mem::take(&mut self.on_demand);
        let mut doubted = Vec::new();
        for (dc, _) in sources
            .relays
            .promising(now)
            .filter(|(dc, is_sound)| *is_sound && known.contains_key(dc))
        {
            let routes = sources.paths.get(dc).map_or(&[][..], Vec::as_slice);
            let Some(best) = routes.first() else {
                continue;
            };
            let view = views.entry(dc.to_owned()).or_default();
            if view.up {
                continue;
            }
            // Links to idle datacenters close without a fault, and all gateways would open one to
            // each after a restart of their hub.
            let is_harmless = links.is_idle(now, dc) && !links.has_failed(dc);
            if !self.outages.believes_path(dc) && !is_harmless {
                doubted.push(dc.to_owned());
                continue;
            }

            // The history would record each change between relays that are about as near.
            let route = routes
                .iter()
                .find(|route| before.get(dc) == Some(&route.via) && !cheaper(best.cost, route.cost))
                .unwrap_or(best);
            self.on_demand.insert(dc.to_owned(), route.via.clone());
            let (path, rtt) = match links.distance(dc) {
                Some(distance) if !links.is_wanted(dc) => {
                    (distance.kind.as_str().to_owned(), distance.rtt)
                }
                _ => (relayed_path(&route.via), route.cost),
            };
            view.up = true;
            view.rtt = rtt;
            view.path = format!("{path}, when asked for");
            view.last_error.clear();
        }

        // Possibly no call will request a link to a datacenter that is shown as unreachable, so it
        // is requested here.
        for datacenter in &doubted {
            sources.relays.request(now, datacenter);
        }
    }

    /// Adds the warnings about names, and the errors of configured peers.
    fn add_warnings(&self, views: &mut BTreeMap<String, LinkView>, sources: &StatusSources<'_>) {
        for (dc, conflict) in sources.names.conflicts() {
            let view = views.entry(dc.to_owned()).or_default();
            conflict.clone_into(&mut view.name_taken);
            view.warnings.push(conflict.to_owned());
        }

        // The error of a configured peer that belongs to no known datacenter is shown with our own.
        // An address that a known gateway advertises is dialled for that one too, and has its error
        // there.
        let is_advertised = |peer: &str| {
            sources
                .directory
                .dialable()
                .any(|gateway| gateway.addresses.iter().any(|address| address == peer))
        };
        let own = views
            .entry(self.context.config.datacenter.clone())
            .or_default();
        own.last_error = sources
            .connections
            .links
            .unplaced_error(is_advertised)
            .to_owned();
    }
}

/// Shows the datacenters with an established link as up, with the path and the round trip of their
/// best link.
fn mark_linked(views: &mut BTreeMap<String, LinkView>, connections: &Connections) {
    let up = connections.up_links();
    let mut best: BTreeMap<&str, (TransportKind, Duration)> = BTreeMap::new();
    for link in &up {
        let rtt = link.conn.rtt();
        let rank = (link.conn.kind(), rtt);
        if best
            .get(link.datacenter.as_str())
            .is_some_and(|other| *other <= rank)
        {
            continue;
        }
        best.insert(&link.datacenter, rank);

        let view = views.entry(link.datacenter.clone()).or_default();
        view.rtt = rtt;
        view.skew_ms = link.skew_ms().unwrap_or(0);
        view.up = true;
        view.path = link.conn.path();
        view.last_error.clear();
    }
}

impl StatusSources<'_> {
    fn summary(&self, id: ConnId, active: &ActiveLink) -> LinkSummary {
        let conn = &active.link.conn;
        LinkSummary {
            kind: conn.kind(),
            path: conn.path(),
            gateway: self
                .connections
                .links
                .gateway(id)
                .unwrap_or_default()
                .to_owned(),
            via: conn.via().map(str::to_owned),
            state: self.connections.links.state(id),
            rtt: conn.rtt(),
        }
    }

    /// The status of the links to a datacenter, with the one that takes calls first. `summaries`
    /// describes the same links.
    fn link_statuses(
        &self,
        now: Instant,
        datacenter: &str,
        links: &[(ConnId, &ActiveLink)],
        summaries: &[LinkSummary],
    ) -> Vec<LinkStatus> {
        let standings = explain::usage(summaries);
        let mut statuses: Vec<LinkStatus> = Vec::with_capacity(links.len());
        for (((id, active), summary), standing) in links.iter().zip(summaries).zip(standings) {
            let snapshot = LinkSnapshot {
                id: *id,
                gateway: &summary.gateway,
                kind: summary.kind,
                via: summary.via.as_deref(),
                ours: active.is_outbound,
                state: summary.state,
                since: self.connections.links.since(*id).unwrap_or(now),
                opened_at: active.opened_at,
                origin: &active.origin,
                standing,
                last_error: self
                    .connections
                    .links
                    .gateway_error(datacenter, &summary.gateway),
                metrics: &active.metrics,
            };
            statuses.push(self.transports.status(now, datacenter, snapshot));
        }

        statuses.sort_by_key(|status| !status.chosen);
        statuses
    }

    /// All paths to a datacenter, each with the reason why it is used or not.
    fn candidates(
        &self,
        now: Instant,
        datacenter: &str,
        neighbours: &BTreeSet<String>,
        links: Vec<LinkSummary>,
        refusal: Option<&str>,
    ) -> Vec<Candidate> {
        let relayed = self
            .paths
            .get(datacenter)
            .map_or(&[][..], Vec::as_slice)
            .iter()
            .filter(|route| route.hops > 1);
        let state = &self.connections.links;
        let error = |via: &str| self.relays.error(now, datacenter, via).map(str::to_owned);
        explain::candidates(&KnownPaths {
            links,
            routes: relayed.map(|route| (route, error(&route.via))).collect(),
            // A hub would list all its spokes as dead ends, for each of them.
            neighbours: neighbours
                .iter()
                .take_while(|_| FederationSize(neighbours.len()).is_full_mesh())
                .map(String::as_str)
                .filter(|name| *name != datacenter)
                .collect(),
            dialable: self.directory.can_dial(datacenter),
            refused: refusal,
            direct_error: state.last_error(datacenter),
            is_on_demand: state.is_idle(now, datacenter) && !neighbours.contains(datacenter),
            direct_rtt: match state.distance(datacenter) {
                Some(distance) if !state.is_wanted(datacenter) => distance.rtt,
                _ => Duration::ZERO,
            },
        })
    }
}
