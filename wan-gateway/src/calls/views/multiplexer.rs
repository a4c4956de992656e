//! Multiplexes remote views: one stream for all subscribers of a topic.
#![allow(
    clippy::disallowed_methods,
    reason = "owns the tasks that follow remote streams, under deadlines"
)]

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use causeway_proto::channel::{Channel, Request, Response};
use causeway_proto::meta::{LAST_CONTACT, LAST_KNOWN, Meta};
use causeway_proto::rejection::Reason;
use causeway_rpc::view::standing::{MAY_STAND, Pulse};
use causeway_util::clock::millis;
use causeway_util::tasks::Tasks;
use futures::future::OptionFuture;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue};
use http_body::Frame;
use http_body_util::{BodyExt, Full, Limited, StreamBody};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;

use super::ViewKey;
use super::follow::Follower;
use super::lane::Lanes;
use super::last_known::LastKnown;
use super::memory::{Account, MEMORY_SHARE_DIVISOR, ViewMemory};
use super::shared::Shared;
use super::token::{self, TokenVersion};
use super::topic::{Next, Position};
use crate::calls::admission;

/// Largest subscription request, in bytes.
const MAX_REQUEST_BYTES: usize = 64 << 10;
/// Timeout for receiving it.
const REQUEST_BODY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a remote stream is kept without subscribers, so that one who returns at once finds it.
const LINGER_TIME: Duration = Duration::from_secs(1);
/// The same before its first snapshot, whose progress the next attempt of a program should find.
const OPENING_LINGER_TIME: Duration = Duration::from_secs(10);

/// Limits on shared views.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Bounds {
    pub(crate) topics: usize,
    pub(crate) subscribers: usize,
    pub(crate) bytes: usize,
}

struct Inner {
    /// Calls to other datacenters.
    away: Channel,
    /// The servers of this datacenter, which resolve tokens; `None`: access control is off.
    servers: Option<Channel>,
    topics: Mutex<HashMap<ViewKey, Arc<Shared>>>,
    subscribers: AtomicUsize,
    bytes: Mutex<ViewMemory>,
    lanes: Lanes,
    last_known: Mutex<LastKnown<Arc<Shared>>>,
    bounds: Bounds,
    tasks: Tasks,
    stop: CancellationToken,
    /// Counts suspensions of the machine, unlike timers.
    clock: fn() -> Instant,
}

/// Shares views of other datacenters among subscribers; cheap to clone.
#[derive(Clone)]
pub(crate) struct ViewMultiplexer(Arc<Inner>);

impl std::fmt::Debug for ViewMultiplexer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ViewMultiplexer")
            .field("topics", &self.0.topics.lock().len())
            .finish_non_exhaustive()
    }
}

impl ViewMultiplexer {
    pub(crate) fn new(
        away: Channel,
        servers: Option<Channel>,
        bounds: Bounds,
        tasks: Tasks,
        stop: CancellationToken,
    ) -> Self {
        Self::with_clock(
            away,
            servers,
            bounds,
            tasks,
            stop,
            causeway_util::boot_clock::now,
        )
    }

    fn with_clock(
        away: Channel,
        servers: Option<Channel>,
        bounds: Bounds,
        tasks: Tasks,
        stop: CancellationToken,
        clock: fn() -> Instant,
    ) -> Self {
        Self(Arc::new(Inner {
            away,
            servers,
            topics: Mutex::default(),
            subscribers: AtomicUsize::new(0),
            bytes: Mutex::default(),
            lanes: Lanes::default(),
            last_known: Mutex::new(LastKnown::new(
                bounds.topics,
                bounds.bytes / MEMORY_SHARE_DIVISOR,
            )),
            bounds,
            tasks,
            stop,
            clock,
        }))
    }

    /// Subscribes to a view at another datacenter.
    pub(crate) async fn call(&self, request: Request) -> Response {
        self.subscribe(request)
            .await
            .unwrap_or_else(Status::into_http)
    }

    async fn subscribe(&self, request: Request) -> Result<Response, Status> {
        let inner = &self.0;
        let (mut head, body) = request.into_parts();
        let may_stand = head.headers.remove(MAY_STAND).is_some();
        let meta = Meta::read(&head.headers);
        admission::hops(&meta)?;
        let request_body = match tokio::time::timeout(
            REQUEST_BODY_TIMEOUT,
            Limited::new(body, MAX_REQUEST_BYTES).collect(),
        )
        .await
        {
            Ok(Ok(body)) => body.to_bytes(),
            Ok(Err(error)) => {
                return Err(Reason::TooLarge
                    .status(format!("cannot accept the request for a view: {error}")));
            }
            Err(_) => return Err(Reason::Deadline.status("the request for a view timed out")),
        };
        let alone = async |request_body: &Bytes| {
            let request =
                http::Request::from_parts(head.clone(), Body::new(Full::new(request_body.clone())));
            inner
                .away
                .call(request)
                .await
                .map_err(|broken| Reason::Internal.status(broken.to_string()))
        };
        let Some(mut key) = ViewKey::of(&meta, &request_body) else {
            return alone(&request_body).await;
        };
        if let Some(servers) = &inner.servers {
            key.version = Box::pin(token::resolve(servers, meta.token.as_deref())).await;
        }

        let Some((subscription, is_new)) = inner.subscribe(&key)? else {
            return alone(&request_body).await;
        };
        let content_with = meta.last_known.map(|max| (key.clone(), max));
        if is_new {
            let follow = follow(
                Arc::clone(inner),
                key,
                Arc::clone(&subscription.shared),
                head.clone(),
                request_body,
            );
            inner.tasks.spawn(follow);
        } else {
            tracing::debug!(
                datacenter = key.datacenter,
                trace = meta.trace.map(tracing::field::display),
                "joined an existing view stream"
            );
        }

        let mut outcomes = subscription.shared.outcome.subscribe();
        let outcome = outcomes
            .wait_for(Option::is_some)
            .await
            .ok()
            .and_then(|known| known.clone());
        let (subscription, end) = match outcome.ok_or_else(stopping)? {
            Ok(()) => (subscription, None),
            Err(status) => match inner.recall(content_with, &status) {
                Some(subscription) => (subscription, Some(status)),
                None => return Err(status),
            },
        };

        let changed = subscription.shared.changed.subscribe();
        let (position, freshness) = {
            let topic = subscription.shared.topic.lock();
            let freshness = subscription.shared.freshness();
            // After a pause of the process, a standing heartbeat may be about to lapse.
            let is_overdue = subscription.shared.pulse().is_some()
                && freshness.is_some_and(|last| last.age(inner.now()).is_some());
            (topic.subscribe(may_stand && !is_overdue), freshness)
        };
        let mut headers = HeaderMap::new();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        if let Some(freshness) = freshness {
            // In place of the heartbeats before that position.
            headers.insert(LAST_CONTACT, in_ms(freshness.last_contact));
            let now = inner.now();
            if end.is_some() || freshness.age(now).is_some() {
                // At least a millisecond, since 0 would mean current.
                let age = now.saturating_duration_since(freshness.confirmed);
                headers.insert(LAST_KNOWN, in_ms(age.max(Duration::from_millis(1))));
            }
        }
        let subscriber = Subscriber {
            subscription,
            position,
            changed,
            end,
        };
        let stream = futures::stream::unfold(Some(subscriber), |subscriber| async move {
            let mut subscriber = subscriber?;
            match subscriber.next().await {
                Ok(event) => Some((Ok::<_, Status>(Frame::data(event)), Some(subscriber))),
                Err(status) => {
                    let mut trailers = HeaderMap::new();
                    // Fails only for a text that is not valid in a header; gRPC treats a missing
                    // status as an error too.
                    let _ = status.add_header(&mut trailers);
                    Some((Ok(Frame::trailers(trailers)), None))
                }
            }
        });
        let mut response = http::Response::new(Body::new(StreamBody::new(stream)));
        *response.headers_mut() = headers;
        Ok(response)
    }
}

fn in_ms(age: Duration) -> HeaderValue {
    HeaderValue::from(millis(age))
}

fn stopping() -> Status {
    Reason::Draining.status("this gateway is shutting down; use another gateway")
}

impl Inner {
    fn now(&self) -> Instant {
        (self.clock)()
    }

    /// Subscribes to a topic; the flag tells whether a stream has to be started. `None`: the limit
    /// of topics is reached.
    fn subscribe(self: &Arc<Self>, key: &ViewKey) -> Result<Option<(Subscription, bool)>, Status> {
        if self.stop.is_cancelled() {
            return Err(stopping());
        }
        let mut topics = self.topics.lock();
        let (shared, is_new) = match topics.get(key) {
            Some(shared) => (Arc::clone(shared), false),
            None if topics.len() >= self.bounds.topics => return Ok(None),
            None => (
                Arc::clone(
                    topics
                        .entry(key.clone())
                        .or_insert_with(|| Arc::new(Shared::new())),
                ),
                true,
            ),
        };

        if self.subscribers.fetch_add(1, Ordering::Relaxed) >= self.bounds.subscribers {
            self.subscribers.fetch_sub(1, Ordering::Relaxed);
            if is_new {
                topics.remove(key);
            }
            return Err(Reason::Overloaded
                .status("too many views of other datacenters at this gateway; try again later"));
        }
        shared.subscribers.send_modify(|n| *n += 1);
        self.show(&topics);
        drop(topics);
        Ok(Some((
            Subscription {
                inner: Arc::clone(self),
                shared,
            },
            is_new,
        )))
    }

    /// Last content of a view that cannot be followed because of `reason`, if the subscriber
    /// accepts stale data.
    fn recall(
        self: &Arc<Self>,
        content_with: Option<(ViewKey, Duration)>,
        reason: &Status,
    ) -> Option<Subscription> {
        let (key, max) =
            content_with.filter(|_| Reason::from_status(reason) == Reason::Unreachable)?;
        let (shared, _) = self.last_known.lock().recall(&key, self.now(), max)?;
        self.subscribers.fetch_add(1, Ordering::Relaxed);
        shared.subscribers.send_modify(|n| *n += 1);
        Some(Subscription {
            inner: Arc::clone(self),
            shared,
        })
    }

    /// Keeps the content of a view that has ended.
    fn keep(&self, key: &ViewKey, shared: &Arc<Shared>) {
        let topic = shared.topic.lock();
        if let Some((content, freshness)) = topic.content().zip(shared.freshness()) {
            let bytes = if content.bytes() == 0 {
                0
            } else {
                topic.bytes()
            };
            self.last_known.lock().insert(
                key.clone(),
                Arc::clone(shared),
                bytes,
                freshness.confirmed,
            );
        }
    }

    fn remove(&self, key: &ViewKey, shared: &Arc<Shared>) {
        let mut topics = self.topics.lock();
        if topics
            .get(key)
            .is_some_and(|existing| Arc::ptr_eq(existing, shared))
        {
            topics.remove(key);
        }
        self.show(&topics);
    }

    fn show(&self, topics: &HashMap<ViewKey, Arc<Shared>>) {
        metrics::gauge!("causeway_gateway_views").set(topics.len() as f64);
        metrics::gauge!("causeway_gateway_view_subscribers")
            .set(self.subscribers.load(Ordering::Relaxed) as f64);
        metrics::gauge!("causeway_gateway_view_bytes").set(self.bytes.lock().all as f64);
    }

    /// Returns once the topic has had no subscribers for a while, after removing it from the table.
    async fn until_unused(&self, key: &ViewKey, shared: &Arc<Shared>) {
        let mut subscribers = shared.subscribers.subscribe();
        loop {
            // The sender lives as long as `shared`.
            let _ = subscribers.wait_for(|n| *n == 0).await;
            let has_content = shared.topic.lock().content().is_some();
            let linger = if has_content {
                LINGER_TIME
            } else {
                OPENING_LINGER_TIME
            };
            if tokio::time::timeout(linger, subscribers.wait_for(|n| *n > 0))
                .await
                .is_ok()
            {
                continue;
            }
            let mut topics = self.topics.lock();
            // New subscriptions are counted under the same lock.
            if *shared.subscribers.borrow() == 0 {
                topics.remove(key);
                self.show(&topics);
                return;
            }
        }
    }
}

/// Counts a subscriber until it is dropped.
struct Subscription {
    inner: Arc<Inner>,
    shared: Arc<Shared>,
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.inner.subscribers.fetch_sub(1, Ordering::Relaxed);
        self.shared.subscribers.send_modify(|n| *n -= 1);
    }
}

struct Subscriber {
    subscription: Subscription,
    position: Position,
    changed: watch::Receiver<()>,
    /// Final status for this subscriber, in place of the view's own.
    end: Option<Status>,
}

impl Subscriber {
    async fn next(&mut self) -> Result<Bytes, Status> {
        loop {
            self.changed.mark_unchanged();
            let next = self
                .subscription
                .shared
                .topic
                .lock()
                .next(&mut self.position);
            match next {
                Next::Event(bytes) => return Ok(bytes),
                Next::End(status) => return Err(self.end.take().unwrap_or(status)),
                Next::Wait => {}
            }
            let pulse = self
                .subscription
                .shared
                .pulse()
                .filter(|_| self.position.needs_every_beat());
            tokio::select! {
                biased;
                changed = self.changed.changed() => changed.map_err(|_| stopping())?,
                Some(()) = OptionFuture::from(pulse.map(Pulse::next)) => self.position.repeat_beat(),
            }
        }
    }
}

/// Follows a topic until it fails or has no subscribers.
async fn follow(
    inner: Arc<Inner>,
    key: ViewKey,
    shared: Arc<Shared>,
    head: http::request::Parts,
    request_body: Bytes,
) {
    let follower = Follower {
        away: &inner.away,
        shared: &shared,
        lane: inner.lanes.of(&key.datacenter),
        account: Account {
            memory: &inner.bytes,
            max: inner.bounds.bytes,
            datacenter: &key.datacenter,
        },
        clock: inner.clock,
        head: Mutex::new(head),
        body: request_body,
    };
    let earlier = inner
        .last_known
        .lock()
        .recall(&key, inner.now(), Duration::MAX);
    let base = earlier.and_then(|(earlier, _)| earlier.topic.lock().content());
    let status = tokio::select! {
        biased;
        () = inner.stop.cancelled() => stopping(),
        () = inner.until_unused(&key, &shared) => stopping(),
        Err(status) = Box::pin(follower.run(base)) => status,
    };
    shared.lapse(inner.now());
    tracing::debug!(
        datacenter = key.datacenter,
        why = status.message(),
        "view of another datacenter ended"
    );

    match Reason::from_status(&status) {
        // It could not be told later whether such a token was deleted or changed.
        _ if key.version == TokenVersion::Unknown => {}
        Reason::Unreachable | Reason::Draining | Reason::Deadline | Reason::Overloaded => {
            inner.keep(&key, &shared);
        }
        Reason::Denied | Reason::NoPath => inner.last_known.lock().forget(&key),
        _ => {}
    }

    inner.remove(&key, &shared);
    shared.finish(status);
}

#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;
