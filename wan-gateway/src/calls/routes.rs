//! Routing table for calls, replaced as a whole after changes, and read without locks.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use causeway_proto::rejection::{Reason, UNREACHABLE};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::calls::siblings::Sibling;
use crate::directory::path::{DirectLink, Topology};
use crate::directory::{NameStatus, path};
use crate::link::connection::handle::{Link, LinkEvent};
use crate::link::{ConnId, State};
use crate::transport::TransportKind;
use crate::transport::traffic::Urgency;

/// Links to a datacenter, and its status.
#[derive(Debug)]
pub(crate) struct Route {
    pub(crate) known: NameStatus,
    /// Established links to it.
    pub(crate) links: Vec<Arc<Link>>,
    /// Links that were dialled on demand, and await the greeting of their peer.
    opening: Vec<Arc<Link>>,
    /// Other gateways of our datacenter that have a link to it, the best one first. If we have no
    /// path to it, also those that would open one.
    pub(crate) siblings: Vec<Arc<Sibling>>,
    /// In a federation that shares spokes among gateways: the siblings with a direct link to it.
    carriers: Vec<Arc<Sibling>>,
    /// Whether a link may work again or come up shortly.
    pub(crate) may_recover: bool,
    /// Until when to wait for a link that is dialled again.
    pub(crate) redial_until: Option<Instant>,
    /// Limit on calls in flight to it.
    pub(crate) permits: Arc<Semaphore>,
    /// Since when there is no link to it; `None`: there is one.
    pub(crate) unlinked_since: Option<Instant>,
    /// Whether a link was requested with this table, for each [`Urgency`].
    is_requested: [AtomicBool; 2],
}

/// Routes by datacenter, and the data from which relay paths are computed.
///
/// The control loop builds a table, publishes it, and then calls [`Routes::retire`] on the one
/// before. A published table never changes, but the states of its links do. A call that finds no
/// link with [`Routes::pick`] asks [`Routes::wait_for_link`] whether one may come. If so, it calls
/// [`Routes::request_link`], waits for [`Routes::replaced`], and starts over with the new table.
#[derive(Debug, Default)]
pub(crate) struct Routes {
    own: String,
    by_datacenter: HashMap<String, Route>,
    /// Limit on calls in flight to one datacenter.
    calls: usize,
    /// Established direct links: connection, datacenter, round trip.
    direct: Vec<(ConnId, String, Duration)>,
    net: Arc<Topology>,
    /// Receives requests for links on demand.
    link_requests: Option<mpsc::Sender<LinkEvent>>,
    /// Cancelled when a newer table is published.
    replaced: CancellationToken,
}

impl Routes {
    pub(crate) fn known(&self, datacenter: &str) -> NameStatus {
        self.by_datacenter
            .get(datacenter)
            .map_or(NameStatus::No, |r| r.known)
    }

    /// A watch leaves room for writes, views and replication.
    pub(crate) fn permit(&self, datacenter: &str, is_watch: bool) -> Option<OwnedSemaphorePermit> {
        let permits = &self.by_datacenter.get(datacenter)?.permits;
        if is_watch && permits.available_permits() <= self.calls / 8 {
            return None;
        }
        Arc::clone(permits).try_acquire_owned().ok()
    }

    /// Calls in flight to a datacenter.
    pub(crate) fn in_flight(&self, datacenter: &str) -> usize {
        self.by_datacenter.get(datacenter).map_or(0, |route| {
            self.calls.saturating_sub(route.permits.available_permits())
        })
    }

    /// Whether a datacenter without a link may have one shortly.
    pub(crate) fn may_be_linked_soon(&self, datacenter: &str) -> bool {
        // A link may have been suspected after this table was built; callers learn of that before
        // the next one is published.
        self.by_datacenter
            .get(datacenter)
            .is_some_and(|r| r.may_recover || r.links.iter().any(|l| l.state() == State::Suspected))
    }

    /// How long to wait for a newer table with a link to a datacenter that has none; `None`: not at
    /// all.
    pub(crate) fn wait_for_link(&self, now: Instant, datacenter: &str) -> Option<Duration> {
        if self.may_be_linked_soon(datacenter) {
            return Some(Duration::MAX);
        }
        let left = self
            .by_datacenter
            .get(datacenter)?
            .redial_until?
            .saturating_duration_since(now);
        Some(left).filter(|left| !left.is_zero())
    }

    /// Whether a datacenter has no link, but a path on which no dial has failed.
    pub(crate) fn is_on_demand(&self, datacenter: &str) -> bool {
        self.by_datacenter.get(datacenter).is_some_and(|route| {
            route.links.is_empty() && route.siblings.is_empty() && route.unlinked_since.is_none()
        })
    }

    /// Requests a link to a datacenter that has none, once for each table.
    pub(crate) fn request_link(&self, datacenter: &str, urgency: Urgency) {
        if let Some(link_requests) = &self.link_requests
            && let Some(route) = self.by_datacenter.get(datacenter)
            && !route.is_requested[urgency as usize].swap(true, Ordering::Relaxed)
        {
            // If the queue is full, callers ask again with the next table.
            let _ =
                link_requests.try_send(LinkEvent::LinkRequested(datacenter.to_owned(), urgency));
        }
    }

    /// Looks up a link of this datacenter.
    pub(crate) fn link(&self, datacenter: &str, id: ConnId) -> Option<Arc<Link>> {
        self.by_datacenter
            .get(datacenter)?
            .links
            .iter()
            .find(|l| l.id == id)
            .cloned()
    }

    /// Completes when a newer table is published.
    pub(crate) async fn replaced(&self) {
        self.replaced.cancelled().await;
    }

    /// Wakes tasks that wait for a newer table.
    pub(crate) fn retire(&self) {
        self.replaced.cancel();
    }

    /// Error for a known datacenter without a usable link: Consul's text, followed by details.
    pub(crate) fn unreachable(&self, now: Instant, datacenter: &str) -> Status {
        let text = match self
            .by_datacenter
            .get(datacenter)
            .and_then(|r| r.unlinked_since)
        {
            Some(unlinked_since) => {
                let seconds = now.saturating_duration_since(unlinked_since).as_secs();
                format!("{UNREACHABLE}: no link to {datacenter} for {seconds} s")
            }
            None => format!("{UNREACHABLE}: the links to {datacenter} do not answer"),
        };
        Reason::Unreachable.status(text)
    }

    /// Records since when datacenters have no link, based on the previous table. The time in which
    /// one `has_path` for a link on demand does not count.
    ///
    /// `note_lost_path` is told of one that has just lost that path, and says until when calls wait.
    pub(crate) fn mark_unlinked(
        &mut self,
        before: &Self,
        now: Instant,
        has_path: impl Fn(&str) -> bool,
        mut note_lost_path: impl FnMut(&str) -> Instant,
    ) {
        for (datacenter, route) in &mut self.by_datacenter {
            let earlier = before
                .by_datacenter
                .get(datacenter)
                .and_then(|r| r.unlinked_since);
            route.unlinked_since =
                (route.links.is_empty() && route.siblings.is_empty() && !has_path(datacenter))
                    .then(|| earlier.unwrap_or(now));

            if route.unlinked_since.is_some() && before.is_on_demand(datacenter) {
                route
                    .redial_until
                    .get_or_insert_with(|| note_lost_path(datacenter));
            }
        }
    }

    /// Sets the siblings that have a link to a known datacenter.
    pub(crate) fn set_siblings(&mut self, datacenter: &str, siblings: Vec<Arc<Sibling>>) {
        if let Some(route) = self.by_datacenter.get_mut(datacenter) {
            route.siblings = siblings;
        }
    }

    /// Adds a sibling that has a direct link to a known datacenter, and that relays for us.
    pub(crate) fn add_carrier(&mut self, datacenter: &str, sibling: Arc<Sibling>) {
        if let Some(route) = self.by_datacenter.get_mut(datacenter) {
            route.carriers.push(sibling);
        }
    }

    /// The sibling for a relayed stream to a spoke that has dialled other gateways of our
    /// datacenter. That way is shorter than any path through another datacenter.
    pub(crate) fn carrier(&self, target: &str) -> Option<Arc<Sibling>> {
        let carriers = self.by_datacenter.get(target)?.carriers.iter();
        let best = carriers.min_by_key(|sibling| sibling.unanswered_streams())?;
        self.neighbour(target).is_none().then(|| Arc::clone(best))
    }

    /// Number of other datacenters.
    pub(crate) fn datacenters(&self) -> usize {
        self.by_datacenter.len()
    }

    /// The siblings to try for a datacenter; none while a link of our own is up.
    pub(crate) fn siblings(&self, datacenter: &str) -> &[Arc<Sibling>] {
        let route = self
            .by_datacenter
            .get(datacenter)
            .filter(|route| route.links.iter().all(|link| link.state() != State::Up));
        route.map_or(&[][..], |route| route.siblings.as_slice())
    }

    /// All links to a datacenter, and all siblings that have one.
    pub(crate) fn ways(&self, datacenter: &str) -> (&[Arc<Link>], &[Arc<Sibling>]) {
        let route = self.by_datacenter.get(datacenter);
        route.map_or((&[], &[]), |route| (&route.links, &route.siblings))
    }

    /// The link on which a relayed stream goes on, and the sibling that takes it if there is none.
    pub(crate) fn onward(
        &self,
        target: &str,
        passed: &[String],
    ) -> (Option<Arc<Link>>, Option<Arc<Sibling>>) {
        if let Some(carrier) = self.carrier(target) {
            return (None, Some(carrier));
        }
        let route = self.by_datacenter.get(target);
        (
            self.next(target, passed),
            route.and_then(|route| route.siblings.first().cloned()),
        )
    }

    /// Selects the link for the next call, other than those tried.
    pub(crate) fn pick(&self, datacenter: &str, tried: &[ConnId]) -> Option<Arc<Link>> {
        pick(
            self.by_datacenter
                .get(datacenter)?
                .links
                .iter()
                .filter(|l| !tried.contains(&l.id)),
        )
    }

    /// Adds a link to a known datacenter that awaits the greeting of its peer.
    pub(crate) fn add_opening(&mut self, link: Arc<Link>) {
        if let Some(route) = self.by_datacenter.get_mut(&link.datacenter) {
            route.opening.push(link);
        }
    }

    /// Selects such a link, other than those tried, and reserves `bytes` on it. A call that can be
    /// repeated may be sent on it a round trip early.
    pub(crate) fn pick_opening(
        &self,
        datacenter: &str,
        tried: &[ConnId],
        bytes: usize,
    ) -> Option<Arc<Link>> {
        let opening = self.by_datacenter.get(datacenter)?.opening.iter();
        opening
            .filter(|link| link.state() == State::Greeting && !tried.contains(&link.id))
            .find(|link| link.reserve_early(bytes))
            .cloned()
    }

    /// Whether links to a datacenter answer, but none over UDP.
    pub(crate) fn answer_without_udp(&self, datacenter: &str) -> bool {
        let links = self
            .by_datacenter
            .get(datacenter)
            .into_iter()
            .flat_map(|route| &route.links);
        let mut up = links.filter(|link| link.state() == State::Up).peekable();
        up.peek().is_some() && up.all(|link| !link.conn.kind().is_quic())
    }

    /// A counter that grows while links to a datacenter receive something without UDP.
    pub(crate) fn progress_without_udp(&self, datacenter: &str) -> u64 {
        let links = self
            .by_datacenter
            .get(datacenter)
            .into_iter()
            .flat_map(|route| &route.links);
        links
            .filter(|link| !link.conn.kind().is_quic())
            .map(|link| link.conn.progress())
            .sum()
    }

    /// The round trips of all links that use the UDP socket directly.
    pub(crate) fn round_trips_over_udp(&self) -> impl Iterator<Item = Duration> {
        let links = self.by_datacenter.values().flat_map(|route| &route.links);
        links
            .filter(|link| link.conn.kind().is_quic())
            .map(|link| link.conn.rtt())
    }

    /// Selects a direct link to a neighbour.
    pub(crate) fn neighbour(&self, datacenter: &str) -> Option<Arc<Link>> {
        self.neighbour_among(datacenter, |_| true)
    }

    /// As [`Routes::neighbour`], among the links that meet a condition.
    pub(crate) fn neighbour_among(
        &self,
        datacenter: &str,
        is_eligible: impl Fn(&Link) -> bool,
    ) -> Option<Arc<Link>> {
        pick(
            self.by_datacenter
                .get(datacenter)?
                .links
                .iter()
                .filter(|l| l.conn.kind() != TransportKind::Relay && is_eligible(l)),
        )
    }

    /// Selects the next link for a relayed stream to `target`; never to a datacenter that it
    /// passed.
    pub(crate) fn next(&self, target: &str, passed: &[String]) -> Option<Arc<Link>> {
        // A direct link precedes all other paths, and a hub nearly always has one.
        if let Some(link) = self.neighbour(target)
            && passed.iter().all(|datacenter| datacenter != target)
        {
            return Some(link);
        }

        let direct: Vec<DirectLink<'_>> = self
            .direct
            .iter()
            .map(|(conn, dc, rtt)| DirectLink {
                conn: *conn,
                datacenter: dc,
                rtt: *rtt,
            })
            .collect();
        let routes = self.net.paths(&self.own, &direct, passed);
        routes
            .get(target)?
            .iter()
            .find_map(|route| self.neighbour(&route.via))
    }
}

fn pick<'a>(links: impl Iterator<Item = &'a Arc<Link>>) -> Option<Arc<Link>> {
    let mut usable: Vec<&Arc<Link>> = links.filter(|l| l.state() == State::Up).collect();
    // Doubtful links are a last resort.
    if usable.iter().any(|l| !l.is_doubted()) {
        usable.retain(|l| !l.is_doubted());
    }
    // Prefer QUIC, then TCP, then relayed links.
    let class = usable.iter().map(|l| l.conn.kind().class()).min()?;
    usable.retain(|l| l.conn.kind().class() == class);
    let position = match usable.as_slice() {
        [] | [_] => 0,
        several => path::pick(
            several
                .iter()
                .map(|l| (l.conn.rtt(), l.busy.load(Ordering::Relaxed))),
        )?,
    };
    usable.get(position).map(|l| Arc::clone(l))
}

/// Input for the routing table.
pub(crate) struct Sources<'a> {
    pub(crate) own: &'a str,
    pub(crate) known: &'a BTreeMap<&'a str, NameStatus>,
    /// Established links, relayed ones included.
    pub(crate) up: &'a [Arc<Link>],
    /// Datacenters with a suspected link.
    pub(crate) suspected: &'a BTreeSet<String>,
    /// Datacenters to which a link is dialled again, and until when to wait for it.
    pub(crate) redialled: &'a BTreeMap<String, Instant>,
    /// Datacenters to which a relayed link or a first direct one is being dialled, or would be on
    /// demand; and whether no dial has failed.
    pub(crate) promising: &'a BTreeMap<String, bool>,
    /// Receives requests for links on demand.
    pub(crate) link_requests: &'a mpsc::Sender<LinkEvent>,
    pub(crate) direct: Vec<(ConnId, String, Duration)>,
    pub(crate) net: Arc<Topology>,
    /// Limit on calls in flight to one datacenter.
    pub(crate) calls: usize,
}

/// Builds the table. `permits` are shared by all tables, so that calls in flight stay counted.
pub(crate) fn build(from: Sources<'_>, permits: &mut BTreeMap<String, Arc<Semaphore>>) -> Routes {
    let mut names: BTreeMap<&str, NameStatus> = from.known.clone();
    for datacenter in from.suspected {
        names.entry(datacenter).or_insert(NameStatus::Yes);
    }

    // Linked before its record arrived, or despite it: a datacenter that left has no working link.
    names.extend(
        from.up
            .iter()
            .map(|link| (link.datacenter.as_str(), NameStatus::Yes)),
    );
    permits.retain(|name, _| names.contains_key(name.as_str()));
    let mut by_datacenter = HashMap::with_capacity(names.len());

    let mut up = HashMap::<&str, Vec<Arc<Link>>>::new();
    for link in from.up {
        up.entry(&link.datacenter)
            .or_default()
            .push(Arc::clone(link));
    }

    for (name, known) in names {
        let links = up.remove(name).unwrap_or_default();
        let permits = permits
            .entry(name.to_owned())
            .or_insert_with(|| Arc::new(Semaphore::new(from.calls)));
        let may_recover = from.suspected.contains(name) || from.promising.contains_key(name);
        let redial_until = from.redialled.get(name).copied();
        let permits = Arc::clone(permits);
        let route = Route {
            known,
            links,
            opening: Vec::new(),
            siblings: Vec::new(),
            carriers: Vec::new(),
            may_recover,
            redial_until,
            permits,
            unlinked_since: None,
            is_requested: Default::default(),
        };
        by_datacenter.insert(name.to_owned(), route);
    }
    Routes {
        own: from.own.to_owned(),
        by_datacenter,
        calls: from.calls,
        direct: from.direct,
        net: from.net,
        link_requests: Some(from.link_requests.clone()),
        replaced: CancellationToken::new(),
    }
}
