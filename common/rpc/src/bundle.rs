//! Bundles: many views on one stream, with one heartbeat. This is the protocol and its client.
//!
//! Each view is still requested with a call of `Views/Subscribe`, so it is routed, limited and
//! authorised by itself. The call carries a [`Ticket`], and the response says in [`BUNDLE`] where
//! the events will arrive:
//!
//! | value | the events arrive |
//! |---|---|
//! | the ID of a bundle in the ticket | in that bundle; the response has no body |
//! | [`NEW`] | in this response, which is a new bundle: a stream of `Batch` messages |
//! | [`ALONE`], or none from an earlier release | in this response, with heartbeats of their own |
//!
//! So it does not matter which server a call reaches. [`bundled`] hides all of this: its callers
//! get an ordinary stream for each view, with a heartbeat whenever the bundle confirms that view.
//! With [`MayStand`], a quiet view gets only the first of those.
//!
//! An agent's views of another datacenter have a bundle of their own, which it requests with
//! [`RELAY`]. Its server only passes those views on, so it confirms exactly the ones whose own
//! heartbeats stand or have just arrived.
#![allow(
    clippy::disallowed_methods,
    reason = "reads the clock for a server's request to wait"
)]

mod batches;
mod delay;
mod member;
mod reader;
pub mod runs;

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use causeway_proto::channel::{Channel, Request, Response, TransportError};
use causeway_proto::meta::DATACENTER;
use causeway_proto::rejection::Reason;
use http::{HeaderName, HeaderValue};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep};
use tonic::Status;
use tonic::body::Body;

use self::reader::{Bundle, Seat};
use crate::view::standing::MayStand;
use crate::view::{Digests, HAVE};

/// The method whose streams are bundled.
pub const SUBSCRIBE: &str = "/causeway.view.v1.Views/Subscribe";
/// In a request: a [`Ticket`] with the one view to open. In a response: see the module.
pub const BUNDLE: HeaderName = HeaderName::from_static("causeway-bundle");
/// In place of [`BUNDLE`], in an agent's request for a view of another datacenter. A server of an
/// earlier release passes the header on, and the other datacenter must not take it for its own.
pub const RELAY: HeaderName = HeaderName::from_static("causeway-bundle-relay");
/// In a request: a [`Ticket`] with views to end, in place of a subscription. In a response: they
/// have ended.
pub const RELEASE: HeaderName = HeaderName::from_static("causeway-bundle-release");
/// Set by the gateway that accepts a subscription from another datacenter: the number of views that
/// the datacenter may have, `;`, and an ID of the link. A view joins only a bundle of its own link,
/// since any other may just have failed.
pub const LINK: HeaderName = HeaderName::from_static("causeway-bundle-link");
/// In a refusal: milliseconds for which the agent should not subscribe.
pub const RETRY_AFTER: HeaderName = HeaderName::from_static("causeway-bundle-retry-ms");
/// The response is a new bundle.
pub const NEW: &str = "new";
/// The server bundles views, but not this one.
pub const ALONE: &str = "alone";

/// Bundles that a ticket offers. There are several if calls take several paths.
const MAX_OFFERED: usize = 8;
/// Longest wait for the response to an earlier subscription.
const TURN_TIMEOUT: Duration = Duration::from_secs(1);
/// Upper bound on [`RETRY_AFTER`].
const MAX_RETRY_AFTER: Duration = Duration::from_secs(5);

/// Names views and bundles in a header.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ticket {
    /// The client's numbers of the views.
    pub views: Vec<u64>,
    /// The IDs of bundles. They are random, and only their reader knows them.
    pub bundles: Vec<String>,
}

impl Ticket {
    /// The value of the header.
    pub fn to_header(&self) -> HeaderValue {
        let views: Vec<_> = self.views.iter().map(u64::to_string).collect();
        HeaderValue::try_from(format!("{};{}", views.join(","), self.bundles.join(",")))
            .unwrap_or(HeaderValue::from_static(""))
    }

    /// Parses the header; `None`: it is malformed.
    pub fn parse(header: &HeaderValue) -> Option<Self> {
        let (views, bundles) = header.to_str().ok()?.split_once(';')?;
        let views = views.split(',').map(|view| view.parse().ok());
        let bundles = bundles.split_terminator(',').take(MAX_OFFERED);
        Some(Self {
            views: views.collect::<Option<_>>()?,
            bundles: bundles.map(str::to_owned).collect(),
        })
    }
}

/// The refusal of a server at which too many agents arrive at once.
pub fn crowded() -> Status {
    Reason::Overloaded.status("many agents are connecting to this server; retry in a few seconds")
}

/// The servers at the other end of a channel's bundles.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// Those of this datacenter, for an agent.
    Local,
    /// Those of other datacenters, for a gateway.
    Remote,
}

/// Wraps a channel, so that its views share streams. Other calls pass unchanged.
pub fn bundled(channel: Channel, scope: Scope) -> Channel {
    let client = Arc::new(Client {
        channel,
        scope,
        targets: Mutex::default(),
        held_until: Mutex::default(),
    });
    Channel::from_fn(move |request: Request| {
        let client = Arc::clone(&client);
        async move {
            if request.uri().path() != SUBSCRIBE {
                return client.channel.call(request).await;
            }
            Box::pin(client.subscribe(request)).await
        }
    })
}

struct Client {
    channel: Channel,
    scope: Scope,
    targets: Mutex<HashMap<Option<HeaderValue>, Weak<Target>>>,
    /// See [`RETRY_AFTER`].
    held_until: Mutex<Option<Instant>>,
}

/// A datacenter. It is remembered while it has a bundle or a subscription in flight.
struct Target {
    channel: Channel,
    /// The datacenter whose server has the bundles; `None`: this one.
    datacenter: Option<HeaderValue>,
    next_view: AtomicU64,
    /// The oldest comes first.
    bundles: Mutex<Vec<Arc<Bundle>>>,
    /// Subscriptions that go first. The rest of a burst waits for a response, or each of them would
    /// start a bundle.
    first: Semaphore,
    answered: watch::Sender<()>,
}

impl Client {
    fn target(&self, datacenter: Option<HeaderValue>) -> Arc<Target> {
        let mut targets = self.targets.lock();
        if let Some(target) = targets.get(&datacenter).and_then(Weak::upgrade) {
            return target;
        }
        targets.retain(|_, target| target.strong_count() > 0);
        let target = Arc::new(Target {
            channel: self.channel.clone(),
            datacenter: datacenter.clone().filter(|_| self.scope == Scope::Remote),
            next_view: AtomicU64::new(0),
            bundles: Mutex::default(),
            // A first lookup opens two views, and must cross a link only once.
            first: Semaphore::new(if datacenter.is_some() { 2 } else { 1 }),
            answered: watch::Sender::new(()),
        });
        targets.insert(datacenter, Arc::downgrade(&target));
        target
    }

    async fn subscribe(&self, mut request: Request) -> Result<Response, TransportError> {
        let target = self.target(request.headers().get(DATACENTER).cloned());
        let mut answered = target.answered.subscribe();
        let is_relayed = self.scope == Scope::Local && request.headers().contains_key(DATACENTER);
        let has_bundle = !target.bundles.lock().is_empty();
        let patience = match (self.scope, is_relayed, has_bundle) {
            (Scope::Local, true, true) => Some(Duration::ZERO),
            (Scope::Local, true, false) | (Scope::Remote, ..) => Some(TURN_TIMEOUT),
            (Scope::Local, false, true) => Some(TURN_TIMEOUT / 10),
            // A server that is slow to start a bundle must not get more calls. The agent's own
            // timeout ends that wait.
            (Scope::Local, false, false) => None,
        };
        let _turn = tokio::select! {
            biased;
            turn = target.first.acquire() => turn.ok(),
            _ = answered.changed() => None,
            () = sleep(patience.unwrap_or_default()), if patience.is_some() => None,
        };
        if !is_relayed && self.held_until.lock().is_some_and(|at| Instant::now() < at) {
            return Ok(crowded().into_http());
        }

        // The seats are taken first, since events may overtake the response.
        let view = target.next_view.fetch_add(1, Ordering::Relaxed);
        let may_stand = request.extensions_mut().remove::<MayStand>();
        let seats: Vec<Seat> = {
            let bundles = target.bundles.lock();
            let seats = bundles
                .iter()
                .rev()
                .filter_map(|bundle| bundle.seat(view, may_stand));
            seats.take(MAX_OFFERED).collect()
        };
        let ticket = Ticket {
            views: vec![view],
            bundles: seats.iter().map(|seat| seat.bundle().to_owned()).collect(),
        };
        let header = if is_relayed { RELAY } else { BUNDLE };
        request.headers_mut().insert(header, ticket.to_header());
        match request.extensions_mut().remove::<Digests>() {
            Some(digests) => request.headers_mut().insert(HAVE, digests.to_header()),
            None => request.headers_mut().remove(HAVE),
        };
        if let Some(newest) = seats.first() {
            request.extensions_mut().extend(newest.path());
        }

        let (mut parts, body) = self.channel.call(request).await?.into_parts();
        if let Some(wait) = parts.headers.get(RETRY_AFTER)
            && let Some(ms) = wait.to_str().ok().and_then(|ms| ms.parse().ok())
            && self.scope == Scope::Local
            && !is_relayed
        {
            let wait = Duration::from_millis(ms).min(MAX_RETRY_AFTER);
            *self.held_until.lock() = Some(Instant::now() + wait);
        }
        let seat = match parts.headers.remove(BUNDLE) {
            Some(place) if place == NEW => {
                reader::start(&target, parts.extensions.clone(), body, view, may_stand).await
            }
            Some(place) if place != ALONE => {
                parts.headers.remove(Status::GRPC_STATUS);
                let seat = seats.into_iter().find(|seat| place == seat.bundle());
                seat.ok_or_else(batches::malformed)
            }
            alone => {
                // The others go on taking turns until there is a bundle for them.
                if alone.is_none() || !seats.is_empty() {
                    target.answered.send_replace(());
                }
                return Ok(Response::from_parts(parts, body));
            }
        };
        target.answered.send_replace(());
        Ok(seat.map_or_else(Status::into_http, |seat| {
            parts.extensions.insert(seat.pulse());
            Response::from_parts(parts, Body::new(seat))
        }))
    }
}
