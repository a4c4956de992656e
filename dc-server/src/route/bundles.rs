//! Admits views to bundles, whose protocol [`causeway_rpc::bundle`] describes. A view joins its
//! bundle after it was authorised, and with its filters, so a bundle grants nothing.
#![allow(
    clippy::disallowed_methods,
    reason = "reads the clock, and draws the IDs of bundles"
)]

mod confirmations;
mod stream;

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use causeway_proto::channel::Response;
use causeway_proto::meta::{Meta, direct_caller};
use causeway_proto::rejection::Reason;
use causeway_rpc::bundle::{
    ALONE, BUNDLE, LINK, NEW, RELAY, RELEASE, RETRY_AFTER, Ticket, crowded,
};
use causeway_rpc::view::standing::MAY_STAND;
use causeway_util::quota::{QuotaGuard, Quotas};
use http::{HeaderMap, HeaderValue};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;

use self::confirmations::{Confirmations, whole_events};
use self::stream::{Beats, Bundle};
use super::client_limits::refused;
use crate::heartbeat::{self, Staleness};

/// Views in all bundles of a server.
const MAX_VIEWS: usize = 1 << 20;
/// Agents that may start a bundle in one second. After a restart, all of them would otherwise ask
/// for all their views at once, time out, and ask again.
const MAX_ARRIVALS: usize = 256;
/// The same while more than [`BUSY_TASKS`] wait for a thread, as on a slow machine.
const MAX_BUSY_ARRIVALS: usize = 8;
const BUSY_TASKS: usize = 256;
/// Range of the time after which the others return, in milliseconds.
const RETRY_AFTER_MS: Range<u64> = 1000..5000;
/// Interval of heartbeats. It is below that of the clients' pings, which then need not be sent.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(900);

/// Stands for the link of a bundle whose views come from other datacenters.
const RELAYED: HeaderValue = HeaderValue::from_static("relayed");

/// The open bundles by ID, with the link that each uses.
type Open = Arc<Mutex<HashMap<String, (Option<HeaderValue>, Arc<Bundle>)>>>;

/// The bundles of a server.
pub(super) struct Bundles {
    open: Open,
    /// The views of each other datacenter; `None`: of this one.
    views: Arc<Quotas<Option<String>>>,
    /// The start of the current second, and the agents that have arrived in it.
    arrivals: Mutex<(Instant, HashSet<IpAddr>)>,
    began: Instant,
}

/// The right of a view to join a bundle.
pub(super) struct Place {
    view: u64,
    link: Option<HeaderValue>,
    /// `None`: it starts a new one.
    bundle: Option<(HeaderValue, Arc<Bundle>)>,
    quota: QuotaGuard<Option<String>>,
}

impl Place {
    /// Whether the view's events come from a gateway.
    fn is_relayed(&self) -> bool {
        self.link == Some(RELAYED)
    }
}

/// Removes a bundle when its stream is dropped.
struct Registration(Open, String);

impl Drop for Registration {
    fn drop(&mut self) {
        self.0.lock().remove(&self.1);
    }
}

impl Bundles {
    pub(super) fn new() -> Self {
        let began = Instant::now();
        Self {
            open: Open::default(),
            views: Arc::default(),
            arrivals: Mutex::new((began, HashSet::new())),
            began,
        }
    }

    /// Answers a call that ends views; `None`: it is a subscription. The bundle's ID is all the
    /// authority that this needs, since a revoked token must be able to leave too.
    pub(super) fn release(&self, headers: &HeaderMap) -> Option<Response> {
        let ticket = Ticket::parse(headers.get(RELEASE)?)?;
        let found = self.open.lock().get(ticket.bundles.first()?).cloned();
        let Some((_, bundle)) = found else {
            let text = "this server does not have that stream of views; close it instead";
            return Some(Reason::NotFound.status(text).into_http());
        };
        bundle.remove(&ticket.views);
        let mut response = Status::ok("").into_http();
        response.headers_mut().insert(RELEASE, HeaderValue::from(1));
        Some(response)
    }

    /// Admits a subscription; `None`: its client reads no bundles. `agent`: the address of a client
    /// in this datacenter.
    pub(super) fn admit(
        &self,
        headers: &HeaderMap,
        meta: &Meta,
        agent: Option<IpAddr>,
    ) -> Result<Option<Place>, Status> {
        let ticket = headers.get(BUNDLE).and_then(Ticket::parse);
        let from = meta
            .from
            .as_deref()
            .map(|from| direct_caller(from).to_ascii_lowercase());
        let link = headers.get(LINK).filter(|_| from.is_some());
        // A gateway of an earlier release names no link, and limits views by counting streams.
        let limit = match &from {
            None => Some(MAX_VIEWS),
            Some(_) => link.and_then(|link| link.to_str().ok()?.split_once(';')?.0.parse().ok()),
        };
        let (Some(ticket), Some(limit)) = (ticket, limit) else {
            return Ok(None);
        };
        self.place(ticket, link, (from, limit), agent)
    }

    /// Admits an agent's subscription that goes on to another datacenter.
    pub(super) fn admit_relayed(&self, headers: &mut HeaderMap) -> Result<Option<Place>, Status> {
        let place = match headers.remove(RELAY).as_ref().and_then(Ticket::parse) {
            Some(ticket) => self.place(ticket, Some(&RELAYED), (None, MAX_VIEWS), None)?,
            None => None,
        };
        match place {
            Some(_) => headers.insert(MAY_STAND, HeaderValue::from(1)),
            None => headers.remove(MAY_STAND),
        };
        Ok(place)
    }

    /// Finds the bundle of a view, and counts the view towards the limit of its datacenter.
    fn place(
        &self,
        Ticket { views, bundles }: Ticket,
        link: Option<&HeaderValue>,
        (from, limit): (Option<String>, usize),
        agent: Option<IpAddr>,
    ) -> Result<Option<Place>, Status> {
        let &[view] = views.as_slice() else {
            return Ok(None);
        };

        let bundle = bundles.into_iter().find_map(|id| {
            let open = self.open.lock();
            let (_, bundle) = open.get(&id).filter(|(over, _)| over.as_ref() == link)?;
            Some((HeaderValue::try_from(id).ok()?, Arc::clone(bundle)))
        });
        if let (None, None, Some(agent)) = (&bundle, &from, agent) {
            self.arrive(agent)?;
        }
        let quota = self.views.try_reserve(from.clone(), 1, limit, MAX_VIEWS);
        let quota = quota.ok_or_else(|| match &from {
            Some(from) => refused(from, "views"),
            None => Reason::Overloaded.status(format!(
                "this server has reached its limit of {MAX_VIEWS} views; add servers, or retry later"
            )),
        })?;
        Ok(Some(Place {
            view,
            link: link.cloned(),
            bundle,
            quota,
        }))
    }

    /// Counts addresses, so that no single one can keep the others out.
    fn arrive(&self, agent: IpAddr) -> Result<(), Status> {
        let (since, agents) = &mut *self.arrivals.lock();
        if since.elapsed() >= Duration::from_secs(1) {
            *since = Instant::now();
            agents.clear();
        }
        let is_busy = Handle::current().metrics().global_queue_depth() > BUSY_TASKS;
        let max = if is_busy {
            MAX_BUSY_ARRIVALS
        } else {
            MAX_ARRIVALS
        };
        if agents.len() < max || agents.contains(&agent) {
            agents.insert(agent);
            return Ok(());
        }
        let mut status = crowded();
        let wait = HeaderValue::from(rand::random_range(RETRY_AFTER_MS));
        status.metadata_mut().as_mut().insert(RETRY_AFTER, wait);
        Err(status)
    }

    /// Moves the events of a response to its bundle, and returns what the client gets in its place.
    pub(super) fn join(&self, place: Place, response: Response) -> Response {
        let (mut parts, events) = response.into_parts();
        if parts.headers.contains_key(Status::GRPC_STATUS) {
            return Response::from_parts(parts, events);
        }
        let staleness = parts.extensions.remove::<Staleness>();
        let events = if place.is_relayed() {
            whole_events(events)
        } else if staleness.is_some() {
            events
        } else {
            parts
                .headers
                .insert(BUNDLE, HeaderValue::from_static(ALONE));
            return Response::from_parts(parts, events);
        };
        let mut view = (events, place.quota);
        if let Some((id, bundle)) = place.bundle {
            let Some(refused) = bundle.add(place.view, view) else {
                parts.headers.insert(BUNDLE, id);
                parts
                    .headers
                    .insert(Status::GRPC_STATUS, HeaderValue::from(0));
                return Response::from_parts(parts, Body::empty());
            };
            view = refused;
        }

        let beats = match staleness {
            Some(staleness) => Beats::Own {
                timer: heartbeat::timer(self.began, Instant::now(), HEARTBEAT_INTERVAL),
                staleness,
                origin: place.link.is_some().then(Instant::now),
            },
            None => Beats::Relayed(Confirmations::default()),
        };
        let id = format!("{:032x}", rand::random::<u128>());
        let bundle = Arc::new(Bundle::new());
        bundle.add(place.view, view);
        self.open
            .lock()
            .insert(id.clone(), (place.link, Arc::clone(&bundle)));
        let registration = Registration(Arc::clone(&self.open), id.clone());
        parts.headers.insert(BUNDLE, HeaderValue::from_static(NEW));
        Response::from_parts(parts, bundle.stream(id, beats, registration))
    }
}
