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
use causeway_proto::meta::{GRPC_TIMEOUT, LAST_CONTACT, LAST_KNOWN, Meta, ResponseMeta};
use causeway_proto::rejection::{Reason, UNREACHABLE};
use causeway_proto::trace::TRACEPARENT;
use causeway_util::tasks::Tasks;
use futures::future::BoxFuture;
use http::{HeaderMap, HeaderValue};
use http_body::Frame;
use http_body_util::{BodyExt, Full, Limited, StreamBody};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;

use super::freshness::{Freshness, HEARTBEAT_TIMEOUT, is_late};
use super::last_known::LastKnown;
use super::token::{self, TokenVersion};
use super::topic::{Next, Position, Topic};
use super::wire::Splitter;
use super::{ViewKey, wire};
use crate::calls::admission;
use crate::calls::forward::LinkState;
use crate::link::State;
use crate::link::peer_limits::{self, Bound};

/// Largest subscription request, in bytes.
const MAX_REQUEST_BYTES: usize = 64 << 10;
/// Timeout for receiving it.
const REQUEST_BODY_TIMEOUT: Duration = Duration::from_secs(5);
/// Requests for a remote stream whose responses may be late before that is an error.
const MAX_OPEN_ATTEMPTS: usize = 2;
/// Timeout for reopening a broken stream before subscribers are told.
const REOPEN_TIMEOUT: Duration = Duration::from_secs(2);
/// A stream that breaks within this time of its start is not reopened at once.
const MIN_STABLE_STREAM_AGE: Duration = Duration::from_secs(1);
/// How long a remote stream is kept without subscribers, so that one who returns at once finds it.
const LINGER_TIME: Duration = Duration::from_secs(1);
/// Interval between requests of a new snapshot for a long log.
const SNAPSHOT_REFRESH_INTERVAL: Duration = Duration::from_secs(5);

/// Divisor of the memory limit: share of the views of one datacenter, and of ended views.
const MEMORY_SHARE_DIVISOR: usize = 4;

/// Limits on shared views.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Bounds {
    pub(crate) topics: usize,
    pub(crate) subscribers: usize,
    pub(crate) bytes: usize,
}

/// Memory for views, in bytes: for each datacenter, and in total.
#[derive(Debug, Default)]
struct ViewMemory {
    all: usize,
    each: HashMap<String, usize>,
}

impl ViewMemory {
    /// Updates the size of a view; returns an error if a limit is exceeded.
    fn change(
        &mut self,
        datacenter: &str,
        before: usize,
        now: usize,
        max: usize,
    ) -> Option<Status> {
        let each = self.each.entry(datacenter.to_owned()).or_default();
        *each = *each - before + now;
        self.all = self.all - before + now;
        let part = max / MEMORY_SHARE_DIVISOR;
        if *each > part {
            let limit = Bound::ViewBytes.as_str();
            return Some(Reason::Overloaded.status(format!(
                "{datacenter} has reached the limit {limit:?} of this gateway: views of {datacenter} take up the {} MiB that one datacenter may have",
                part >> 20
            )));
        }
        if *each == 0 {
            self.each.remove(datacenter);
        }
        (self.all > max).then(|| {
            Reason::Overloaded.status(format!(
                "views of other datacenters take up the {} MiB allowed",
                max >> 20
            ))
        })
    }
}

type Head = Result<HeaderMap, Status>;

/// A shared topic and its subscribers.
struct Shared {
    topic: Mutex<Topic>,
    /// Incremented after each event, and at the end.
    changed: watch::Sender<u64>,
    /// Headers of the remote response, or its error.
    head: watch::Sender<Option<Head>>,
    subscribers: watch::Sender<usize>,
    freshness: Mutex<Freshness>,
}

impl Shared {
    fn new(now: Instant) -> Self {
        Self {
            topic: Mutex::default(),
            changed: watch::Sender::new(0),
            head: watch::Sender::new(None),
            subscribers: watch::Sender::new(0),
            freshness: Mutex::new(Freshness::new(now, Duration::ZERO)),
        }
    }

    fn topic(&self) -> MutexGuard<'_, Topic> {
        self.topic.lock()
    }

    /// Another remote stream continues the topic, after a response with these headers.
    fn reopened(&self, now: Instant, headers: &HeaderMap) {
        self.topic().reopened();
        self.freshness
            .lock()
            .reopened(now, ResponseMeta::read(headers).last_contact);
    }

    fn finish(&self, status: Status) {
        self.topic().finish(status.clone());
        self.head.send_if_modified(|head| {
            let first = head.is_none();
            head.get_or_insert(Err(status));
            first
        });
        self.changed.send_modify(|n| *n += 1);
    }
}

struct Inner {
    /// Calls to other datacenters.
    away: Channel,
    /// The servers of this datacenter, which resolve tokens; `None`: access control is off.
    servers: Option<Channel>,
    topics: Mutex<HashMap<ViewKey, Arc<Shared>>>,
    subscribers: AtomicUsize,
    bytes: Mutex<ViewMemory>,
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

fn subscription_request(head: &http::request::Parts, request_body: &Bytes) -> Request {
    let mut request = http::Request::new(Body::new(Full::new(request_body.clone())));
    *request.method_mut() = head.method.clone();
    *request.uri_mut() = head.uri.clone();
    *request.version_mut() = head.version;
    *request.headers_mut() = head.headers.clone();
    // The deadline of one subscriber does not apply to all.
    request.headers_mut().remove(GRPC_TIMEOUT);
    // Nor does the staleness that it accepts.
    request.headers_mut().remove(LAST_KNOWN);
    request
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
        let (head, body) = request.into_parts();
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

        let mut head_changes = subscription.shared.head.subscribe();
        let answer = match head_changes.wait_for(Option::is_some).await {
            Ok(head) => head.clone().unwrap_or_else(|| Err(stopping())),
            Err(_) => Err(stopping()),
        };
        let (subscription, mut headers, end) = match answer {
            Ok(mut headers) => {
                if let Some(age) = subscription.shared.freshness.lock().age(inner.now()) {
                    headers.insert(LAST_KNOWN, in_ms(age));
                }
                (subscription, headers, None)
            }
            Err(status) => {
                let (subscription, headers) = inner
                    .recall(content_with, &status)
                    .ok_or_else(|| status.clone())?;
                (subscription, headers, Some(status))
            }
        };

        let changed = subscription.shared.changed.subscribe();
        let position = subscription.shared.topic().subscribe();
        // In place of the heartbeats before that position, and of what the server reported to the
        // first subscriber.
        headers.insert(
            LAST_CONTACT,
            in_ms(subscription.shared.freshness.lock().last_contact),
        );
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

/// Age as a header value.
fn in_ms(age: Duration) -> HeaderValue {
    HeaderValue::from(u64::try_from(age.as_millis()).unwrap_or(u64::MAX))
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
                        .or_insert_with(|| Arc::new(Shared::new(self.now()))),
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
    ) -> Option<(Subscription, HeaderMap)> {
        let (key, max) =
            content_with.filter(|_| Reason::from_status(reason) == Reason::Unreachable)?;
        let (shared, age) = self.last_known.lock().recall(&key, self.now(), max)?;
        let mut headers = shared.head.borrow().clone()?.ok()?;
        // At least a millisecond, since 0 would mean current.
        headers.insert(LAST_KNOWN, in_ms(age.max(Duration::from_millis(1))));
        self.subscribers.fetch_add(1, Ordering::Relaxed);
        shared.subscribers.send_modify(|n| *n += 1);
        Some((
            Subscription {
                inner: Arc::clone(self),
                shared,
            },
            headers,
        ))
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
            if tokio::time::timeout(LINGER_TIME, subscribers.wait_for(|n| *n > 0))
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
    changed: watch::Receiver<u64>,
    /// Final status for this subscriber, in place of the view's own.
    end: Option<Status>,
}

impl Subscriber {
    async fn next(&mut self) -> Result<Bytes, Status> {
        loop {
            self.changed.mark_unchanged();
            let next = self.subscription.shared.topic().next(&mut self.position);
            match next {
                Next::Event {
                    bytes,
                    complete: None,
                } => return Ok(bytes),
                Next::Event {
                    bytes,
                    complete: Some(complete),
                } => return Ok(wire::with_complete(&bytes, complete)),
                Next::End(status) => return Err(self.end.take().unwrap_or(status)),
                Next::Wait => {}
            }
            if self.changed.changed().await.is_err() {
                return Err(stopping());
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
    let mut memory = ByteCount {
        inner: &inner,
        datacenter: &key.datacenter,
        bytes: 0,
    };
    let status = tokio::select! {
        biased;
        () = inner.stop.cancelled() => stopping(),
        () = inner.until_unused(&key, &shared) => stopping(),
        status = Box::pin(follow_stream(&inner, &shared, &mut memory, head, request_body)) => status,
    };
    tracing::debug!(
        datacenter = key.datacenter,
        why = status.message(),
        "view of another datacenter ended"
    );

    match Reason::from_status(&status) {
        // It could not be told later whether such a token was deleted or changed.
        _ if key.version == TokenVersion::Unknown => {}
        Reason::Unreachable | Reason::Draining | Reason::Deadline
            if shared.topic().has_content() =>
        {
            let confirmed_at = shared.freshness.lock().confirmed;
            inner.last_known.lock().insert(
                key.clone(),
                Arc::clone(&shared),
                memory.bytes,
                confirmed_at,
            );
        }
        Reason::Denied | Reason::NoPath => inner.last_known.lock().forget(&key),
        _ => {}
    }

    inner.remove(&key, &shared);
    shared.finish(status);
}

/// Counts the memory of a topic until it is dropped.
struct ByteCount<'a> {
    inner: &'a Inner,
    datacenter: &'a str,
    bytes: usize,
}

impl ByteCount<'_> {
    /// Updates the size; returns an error if a limit is exceeded.
    fn set(&mut self, bytes: usize) -> Result<(), Status> {
        let before = std::mem::replace(&mut self.bytes, bytes);
        let over =
            self.inner
                .bytes
                .lock()
                .change(self.datacenter, before, bytes, self.inner.bounds.bytes);
        over.map_or(Ok(()), |status| {
            peer_limits::count(self.datacenter, Bound::ViewBytes);
            Err(status)
        })
    }
}

impl Drop for ByteCount<'_> {
    fn drop(&mut self) {
        if self.bytes > 0 {
            self.inner
                .bytes
                .lock()
                .change(self.datacenter, self.bytes, 0, usize::MAX);
        }
    }
}

/// Follows the remote stream to its end; returns the status for all subscribers.
async fn follow_stream(
    inner: &Inner,
    shared: &Shared,
    memory: &mut ByteCount<'_>,
    head: http::request::Parts,
    request_body: Bytes,
) -> Status {
    let mut stream = match open(inner, &head, &request_body).await {
        Ok((headers, stream)) => {
            // The response may have taken long, but its content is current.
            *shared.freshness.lock() =
                Freshness::new(inner.now(), ResponseMeta::read(&headers).last_contact);
            shared.head.send_replace(Some(Ok(headers)));
            stream
        }
        Err(status) => return status,
    };

    // Later requests do not belong to the first subscriber's trace.
    let mut later = head;
    later.headers.remove(TRACEPARENT);
    let mut link = stream.link.take();
    let mut opened = inner.now();
    let mut refresh: Option<BoxFuture<'_, Result<(HeaderMap, Remote), Status>>> = None;
    let mut not_before = opened;

    loop {
        let leaves = async {
            if let Some(LinkState(state)) = link.as_mut()
                && state.wait_for(|s| *s == State::Draining).await.is_ok()
            {
                return;
            }
            // The view uses no link, or a lost one, which the stream reports too.
            std::future::pending().await
        };

        let renewed = async {
            match refresh.as_mut() {
                Some(refresh) => refresh.await,
                None => std::future::pending().await,
            }
        };

        let event = tokio::select! {
            renewed = renewed => {
                refresh = None;
                if let Ok((headers, renewed)) = renewed {
                    stream = renewed;
                    opened = inner.now();
                    link = stream.link.take();
                    not_before = opened;
                    shared.reopened(opened, &headers);
                }
                continue;
            }
            () = leaves => {
                // The link is draining: the view moves to another one before it is closed,
                // unnoticed by subscribers.
                link = None;
                refresh = Some(Box::pin(open(inner, &later, &request_body)));
                continue;
            }
            event = tokio::time::timeout(HEARTBEAT_TIMEOUT, stream.next()) => event,
        };

        let now = inner.now();
        let is_late = is_late(shared.freshness.lock().last_event, now);
        let broken = match event {
            Ok(Ok(event)) if !is_late => {
                let heartbeat = event.mark.heartbeat;
                let mut topic = shared.topic();
                if let Err(error) = topic.take(event) {
                    return Reason::Internal.status(error.to_string());
                }
                shared
                    .freshness
                    .lock()
                    .record_event(now, heartbeat, !topic.is_renewing());
                let bytes = topic.bytes();
                let long = topic.is_long();
                let too_long = topic.is_too_long();
                drop(topic);
                shared.changed.send_modify(|n| *n += 1);
                if let Err(status) = memory.set(bytes) {
                    return status;
                }
                if too_long {
                    return Reason::Draining
                        .status("the view changes faster than it can be sent; subscribe again");
                }
                if long && refresh.is_none() && now >= not_before {
                    not_before = now + SNAPSHOT_REFRESH_INTERVAL;
                    refresh = Some(Box::pin(open(inner, &later, &request_body)));
                }
                continue;
            }
            Ok(Err(status)) => status,
            Ok(Ok(_)) | Err(_) => {
                Reason::Unreachable.status(format!("{UNREACHABLE}: the view stream timed out"))
            }
        };

        // Another link or server may continue the view, unnoticed by subscribers.
        if now.saturating_duration_since(opened) < MIN_STABLE_STREAM_AGE {
            return broken;
        }
        refresh = None;

        match tokio::time::timeout(REOPEN_TIMEOUT, open(inner, &later, &request_body)).await {
            Ok(Ok((headers, again))) => {
                tracing::debug!(
                    why = broken.message(),
                    "view of another datacenter failed; resubscribing"
                );
                metrics::counter!("causeway_gateway_view_reopened_total").increment(1);
                stream = again;
                opened = inner.now();
                link = stream.link.take();
                shared.reopened(opened, &headers);
            }
            Ok(Err(status)) => return status,
            Err(_) => return broken,
        }
    }
}

/// A remote stream of events.
struct Remote {
    body: Body,
    splitter: Splitter,
    /// State of the link that carries it.
    link: Option<LinkState>,
}

impl Remote {
    /// Reads the next event, or the error that ended the stream. Cancel-safe.
    async fn next(&mut self) -> Result<super::wire::Event, Status> {
        loop {
            match self.splitter.take() {
                Ok(Some(event)) => return Ok(event),
                Ok(None) => {}
                Err(error) => return Err(Reason::Internal.status(error.to_string())),
            }
            let ended = || Reason::Unreachable.status(format!("{UNREACHABLE}: it ended the view"));
            match self.body.frame().await {
                None => return Err(ended()),
                Some(Err(status)) => return Err(status),
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => self.splitter.push(&data),
                    Err(frame) => {
                        let trailers = frame.into_trailers().unwrap_or_default();
                        let status = Status::from_header_map(&trailers)
                            .filter(|s| s.code() != tonic::Code::Ok);
                        return Err(status.unwrap_or_else(ended));
                    }
                },
            }
        }
    }
}

/// Opens a remote stream. A late response is not used, since the snapshot behind it may be as old
/// as the request.
async fn open(
    inner: &Inner,
    head: &http::request::Parts,
    request_body: &Bytes,
) -> Result<(HeaderMap, Remote), Status> {
    for _ in 0..MAX_OPEN_ATTEMPTS {
        let requested_at = inner.now();
        let opened = open_once(&inner.away, subscription_request(head, request_body)).await?;
        if !is_late(requested_at, inner.now()) {
            return Ok(opened);
        }
    }
    Err(Reason::Deadline
        .status("the other datacenter responds too slowly for a view; subscribe again"))
}

async fn open_once(away: &Channel, request: Request) -> Result<(HeaderMap, Remote), Status> {
    let response = away
        .call(request)
        .await
        .map_err(|broken| Reason::Unreachable.status(broken.to_string()))?;
    if let Some(status) = Status::from_header_map(response.headers()) {
        return Err(status);
    }
    let (mut parts, body) = response.into_parts();
    let link = parts.extensions.remove::<LinkState>();
    Ok((
        parts.headers,
        Remote {
            body,
            splitter: Splitter::default(),
            link,
        },
    ))
}

#[cfg(test)]
mod tests;
