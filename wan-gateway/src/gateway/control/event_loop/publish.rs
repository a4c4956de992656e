#![allow(clippy::disallowed_methods, reason = "part of the gateway's one task")]
//! Publishes routes, status and metrics, and saves the directory.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use causeway_proto::federation::v1::{Candidate, LinkStatus, SiteStatus};

use super::{ActiveLink, ControlLoop, GATHER, ROUTES_WITHIN, SAVE, SHOW, SHOWN_WITHIN, certificate_time, next_due};
use crate::calls::relay::explain;
use crate::calls::relay::explain::{KnownPaths, LinkSummary};
use crate::calls::relay::outages::Reached;
use crate::calls::routes;
use crate::calls::routes::Sources;
use crate::diagnostics::link_status::{LinkMetrics, LinkSnapshot, collector as gauges};
use crate::directory::{LinkView, NameStatus, Status, path};
use crate::federation::signed_record;
use crate::link::connection::handle::Link;
use crate::link::{ConnId, State};
use crate::transport::TransportKind;

impl ControlLoop {
    pub(super) fn publish(&mut self, now: Instant) {
        let begun = Instant::now();
        self.changed = false;
        self.review_releases(now);
        self.review_names(now);
        self.record_transports(now);
        let own = self.parts.config.datacenter.clone();
        let removed = self.parts.removed.load_full();
        let ways = self.paths(now);
        let up: Vec<Arc<Link>> =
            self.links.up().filter_map(|(id, ..)| self.held.get(&id).map(|h| Arc::clone(&h.link))).collect();
        let mut known = self.directory.counted(&removed);
        self.sibling_reports.complete_names(&mut known);
        known.retain(|dc, _| !removed.contains(*dc));
        let (suspected, redialled) = (self.links.suspected(), self.links.redialled(now));
        let calls = self.parts.config.limits.calls_out;
        let promising: BTreeMap<String, bool> =
            self.relays.promising(now).map(|(dc, sound)| (dc.to_owned(), sound)).collect();
        let sources = Sources {
            own: &own,
            known: &known,
            up: &up,
            suspected: &suspected,
            redialled: &redialled,
            promising: &promising,
            link_requests: &self.parts.events,
            direct: ways.direct.clone(),
            net: Arc::clone(&ways.net),
            calls,
        };
        let mut routes = routes::build(sources, &mut self.permits);
        for (dc, names) in self.sibling_reports.linked() {
            routes.set_siblings(dc, names.into_iter().filter_map(|name| self.siblings.get(name)).cloned().collect());
        }
        routes.mark_unlinked(&self.parts.routes.load(), now);
        self.parts.routes.swap(Arc::new(routes)).retire();
        self.routes_at = next_due(begun, GATHER, ROUTES_WITHIN);
        self.status_changed = true;
        if now >= self.status_at {
            self.publish_status(now);
        }
    }

    /// Publishes the status of all datacenters, for operators and for servers that choose among them; less often than the routes, which
    /// calls need.
    pub(super) fn publish_status(&mut self, now: Instant) {
        let begun = Instant::now();
        self.status_changed = false;
        let own = self.parts.config.datacenter.clone();
        let removed = self.parts.removed.load_full();
        let ways = self.paths(now);
        let table = &ways.table;
        let up: Vec<Arc<Link>> =
            self.links.up().filter_map(|(id, ..)| self.held.get(&id).map(|h| Arc::clone(&h.link))).collect();
        let known = self.directory.counted(&removed);
        let mut grouped: BTreeMap<&str, Vec<(ConnId, &ActiveLink)>> = BTreeMap::new();
        for (id, held) in &self.held {
            grouped.entry(&held.link.datacenter).or_default().push((*id, held));
        }
        let neighbours = self.links.neighbours();
        let mut views: BTreeMap<String, LinkView> = BTreeMap::new();
        for dc in known.keys() {
            let links = grouped.get(dc).map_or(&[][..], Vec::as_slice);
            let seen: Vec<LinkSummary> = links.iter().map(|(id, held)| self.summary(*id, held)).collect();
            let links = self.link_statuses(now, dc, links, &seen);
            let refused = self.refuses_certificate(dc);
            let candidates = self.candidates(now, dc, (table, &neighbours), seen, refused.as_deref());
            let mut last_error = refused.unwrap_or_else(|| self.links.last_error(dc).to_owned());
            if last_error.is_empty() {
                last_error = self.relays.last_error(dc).unwrap_or_default().to_owned();
            }
            views.insert((*dc).to_owned(), LinkView { last_error, candidates, links, ..LinkView::default() });
        }
        let mut best: BTreeMap<&str, (TransportKind, Duration)> = BTreeMap::new();
        for link in &up {
            let mine = (link.conn.kind(), link.conn.rtt());
            if best.get(link.datacenter.as_str()).is_some_and(|other| *other <= mine) {
                continue;
            }
            best.insert(&link.datacenter, mine);
            let view = views.entry(link.datacenter.clone()).or_default();
            view.rtt = mine.1;
            view.skew_ms = link.skew_ms().unwrap_or(0);
            view.up = true;
            view.path = link.conn.path();
            view.last_error.clear();
        }
        // A datacenter that a relay can reach is linked when needed.
        let mut doubted = Vec::new();
        for (dc, _) in self.relays.promising(now).filter(|(dc, sound)| *sound && known.contains_key(dc)) {
            let Some(way) = table.get(dc).and_then(|ways| ways.first()) else { continue };
            let view = views.entry(dc.to_owned()).or_default();
            if !view.up && !self.outages.believes_path(dc) {
                doubted.push(dc.to_owned());
            } else if !view.up {
                (view.up, view.rtt, view.path) = (true, way.cost, format!("relay via {}, when asked for", way.via));
                view.last_error.clear();
            }
        }
        // No call may ask for a link to a datacenter that is shown as unreachable.
        doubted.iter().for_each(|dc| self.relays.request(now, dc));
        self.outages.record(views.iter().map(|(dc, view)| match view.up {
            true if neighbours.contains(dc) => (dc.as_str(), Reached::Directly),
            true => (dc.as_str(), Reached::ByRelay),
            false => (dc.as_str(), Reached::Not),
        }));
        for (dc, view) in &mut views {
            view.warnings = self.warnings_of(now, dc);
        }
        for (dc, conflict) in &self.name_conflicts {
            let view = views.entry(dc.clone()).or_default();
            view.name_taken.clone_from(&conflict.text);
            view.warnings.push(conflict.text.clone());
        }
        // The error of a configured peer that belongs to no known datacenter is kept with our own. An address that a known gateway
        // advertises is dialled for that one too, and has its error there.
        let is_placed =
            |peer: &str| self.directory.dialable().any(|found| found.addresses.iter().any(|address| address == peer));
        views.entry(own).or_default().last_error = self.links.unplaced_error(is_placed).to_owned();
        let is_member =
            |status: &SiteStatus| status.site.as_ref().is_none_or(|site| !removed.contains(&site.datacenter));
        let mut shown = Status::list(&self.directory, &views);
        shown.retain(is_member);
        self.own_status.clone_from(&shown);
        self.sibling_reports.complete_status(&mut shown);
        shown.retain(is_member);
        let mut shown = self.status.dated(now, shown);
        // Our own servers are shown even if other datacenters may not know them.
        for site in shown.iter_mut().filter(|status| status.local).filter_map(|status| status.site.as_mut()) {
            site.servers.clone_from(&self.servers);
        }
        self.parts.sites.send_replace(Arc::new(shown));
        self.status_at = next_due(begun, SHOW, SHOWN_WITHIN);
    }

    /// Records when calls to a gateway change to another transport.
    pub(super) fn record_transports(&mut self, now: Instant) {
        let mut gateways: BTreeMap<(&str, &str), Vec<(TransportKind, &str)>> = BTreeMap::new();
        for (id, held) in &self.held {
            let Some(gateway) = self.links.gateway(*id) else { continue };
            let up = gateways.entry((&held.link.datacenter, gateway)).or_default();
            if self.links.state(*id) == State::Up {
                up.push((held.link.conn.kind(), &held.origin));
            }
        }
        self.transports.set_linked(|datacenter, gateway| gateways.contains_key(&(datacenter, gateway)));
        for ((datacenter, gateway), up) in gateways {
            if let Some(change) = self.transports.record(now, datacenter, gateway, &up) {
                gauges::changed(datacenter, self.measured.name(datacenter, gateway), &change);
            }
        }
    }

    pub(super) fn summary(&self, id: ConnId, held: &ActiveLink) -> LinkSummary {
        LinkSummary {
            kind: held.link.conn.kind(),
            path: held.link.conn.path(),
            gateway: self.links.gateway(id).unwrap_or_default().to_owned(),
            via: held.link.conn.via().map(str::to_owned),
            state: self.links.state(id),
            rtt: held.link.conn.rtt(),
        }
    }

    /// Status of the links to a datacenter, with the one that takes calls first. `seen`: the same links.
    pub(super) fn link_statuses(
        &self,
        now: Instant,
        datacenter: &str,
        links: &[(ConnId, &ActiveLink)],
        seen: &[LinkSummary],
    ) -> Vec<LinkStatus> {
        let standings = explain::usage(seen);
        let mut out: Vec<LinkStatus> = Vec::with_capacity(links.len());
        for (((id, held), seen), standing) in links.iter().zip(seen).zip(standings) {
            let link = LinkSnapshot {
                id: *id,
                gateway: &seen.gateway,
                kind: seen.kind,
                via: seen.via.as_deref(),
                ours: held.ours,
                state: seen.state,
                since: self.links.since(*id).unwrap_or(now),
                born: held.born,
                origin: &held.origin,
                standing,
                last_error: self.links.gateway_error(datacenter, &seen.gateway),
                metrics: &held.metrics,
            };
            out.push(self.transports.status(now, datacenter, link));
        }
        out.sort_by_key(|l| !l.chosen);
        out
    }

    pub(super) fn candidates(
        &self,
        now: Instant,
        datacenter: &str,
        (table, neighbours): (&path::Table, &BTreeSet<String>),
        links: Vec<LinkSummary>,
        refused: Option<&str>,
    ) -> Vec<Candidate> {
        let ways = table.get(datacenter).map_or(&[][..], Vec::as_slice).iter().filter(|w| w.hops > 1);
        let error = |via: &str| self.relays.error(now, datacenter, via).map(str::to_owned);
        explain::candidates(&KnownPaths {
            links,
            ways: ways.map(|way| (way, error(&way.via))).collect(),
            neighbours: neighbours.iter().map(String::as_str).filter(|n| *n != datacenter).collect(),
            dialable: self.directory.can_dial(datacenter),
            refused,
            direct_error: self.links.last_error(datacenter),
        })
    }

    /// Updates metrics and states that need it once a second.
    pub(super) fn every_second(&mut self, now: Instant) {
        let up: Vec<(ConnId, String, String)> =
            self.links.up().map(|(id, dc, gateway, _)| (id, dc.to_owned(), gateway.to_owned())).collect();
        let through_siblings = self.sibling_reports.linked().into_keys();
        let linked: BTreeSet<&str> = up.iter().map(|(_, dc, _)| dc.as_str()).chain(through_siblings).collect();
        for dc in self.directory.proven() {
            let value = if linked.contains(dc) { 1.0 } else { 0.0 };
            metrics::gauge!("causeway_gateway_site_linked", "datacenter" => dc.to_owned()).set(value);
        }
        for (id, held) in &mut self.held {
            // A replacement had to wait until the old link released its permit.
            if self.links.state(*id) == State::Up
                && let Some(budget) = self.budgets.get(&held.link.datacenter)
            {
                held.widen(budget, self.parts.config.limits.receive_window);
            }
            let remote = held.link.conn.remote();
            if remote != held.remote.0 {
                held.remote = (remote, held.remote.1 + 1);
            }
            held.metrics = LinkMetrics::read(&held.link, held.remote.1);
        }
        for (id, dc, gateway) in &up {
            self.directory.linked(now, dc, gateway);
            if let Some(held) = self.held.get(id) {
                let gateway = self.measured.name(dc, gateway);
                gauges::gauges(dc, gateway, held.link.conn.kind(), &held.metrics);
            }
        }
        let kind = |id: &ConnId| self.held.get(id).map(|h| h.link.conn.kind());
        let measured = &mut self.measured;
        let carried = up
            .iter()
            .filter_map(|(id, dc, gateway)| Some((dc.clone(), measured.name(dc, gateway).to_owned(), kind(id)?)));
        let carried: BTreeSet<(String, String, TransportKind)> = carried.collect();
        for (dc, gateway, kind) in self.carried.difference(&carried) {
            gauges::up(dc, gateway, *kind, false);
        }
        for (dc, gateway, kind) in &carried {
            gauges::up(dc, gateway, *kind, true);
        }
        self.carried = carried;
        let is_linked = |dc: &str, gateway: &str| up.iter().any(|(_, d, g)| d == dc && g == gateway);
        self.parts.anomalies.store(Arc::new(self.directory.anomalies(is_linked)));
        self.transports.retain(|dc| self.directory.known(dc) != NameStatus::No);
        if !self.parts.removed.load().is_empty() {
            self.close_removed_links();
        }
        if now >= self.review_at {
            self.review();
        }
        self.renew_record(now, false);
        self.renew_name();
        let time = certificate_time();
        let agrees = signed_record::clock_agrees(self.held.values().filter_map(|held| held.link.skew_ms()));
        if self.directory.expire(now, |until| agrees && signed_record::expired(until, time)) {
            self.invalidate_topology();
            self.save_at.get_or_insert(now + SAVE);
        }
        // After a failure, or changes during a write.
        if self.directory_file.is_due(now) {
            self.save_at.get_or_insert(now + SAVE);
        }
        self.changed = true;
    }

    pub(super) fn save(&mut self, now: Instant) {
        self.save_at = None;
        let Some(dir) = self.parts.config.data_dir.clone() else { return };
        self.directory_file.outdated();
        // If not, `every_second` looks again.
        if self.directory_file.is_due(now) {
            let (sites, linked, path) = (self.directory.saved(), self.links.answered(), dir.clone());
            self.directory_file.write(
                move || crate::directory::persistence::save(&dir, sites, linked),
                move |error| {
                    tracing::warn!(path = %path.display(), %error, "cannot save the known datacenters; after a restart this gateway needs gateway.peers; retrying");
                },
            );
        }
    }
}
