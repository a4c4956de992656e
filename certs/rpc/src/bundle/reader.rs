//! Reads one bundle, and passes its events to the views. Its task ends with the last of them.

use std::collections::{BTreeSet, HashMap};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use causeway_proto::channel::Request;
use causeway_proto::meta::{DATACENTER, REASON};
use causeway_proto::rejection::{Reason, UNREACHABLE};
use causeway_proto::view::{Batch, Heartbeat};
use http::{Extensions, HeaderMap, Method, Uri};
use http_body_util::BodyExt;
use hyper::body::Frame;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;

use super::delay::Delay;
use super::{RELEASE, SUBSCRIBE, Target, Ticket, runs};
use crate::view::{Event, PREFIX_BYTES};

/// A bundle whose batches wait longer is closed. Its views then catch up, which merges the changes
/// that the link was too slow for.
const MAX_DELAY: Duration = Duration::from_secs(5);
/// Added for each view: the time in which a line of 256 kbit/s carries its new subscription.
const DELAY_PER_VIEW: Duration = Duration::from_millis(10);
/// If batches arrive for this long without a heartbeat, the last one is repeated with its age. Quiet
/// views would otherwise time out behind a burst of changes.
const REPEAT_AFTER: Duration = Duration::from_millis(1500);
/// Largest batch, and the most that views may leave unread.
const MAX_BYTES: usize = 17 << 20;
/// Bytes that an unread event counts beyond its length.
const EVENT_OVERHEAD_BYTES: usize = 64;
/// Longest ID of a bundle.
const MAX_ID_BYTES: usize = 64;
/// Timeout for the stream, for views to read, and for a release. Views time out earlier.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for which ended views are collected, and the most that one call releases.
const RELEASE_DELAY: Duration = Duration::from_millis(250);
const MAX_RELEASED: usize = 256;
/// Failed releases in a row, and views to release, beyond which the bundle is closed instead.
const MAX_RELEASE_FAILURES: u32 = 8;
const MAX_UNWANTED: usize = 65_536;

pub(super) fn malformed() -> Status {
    Reason::Internal.status("cannot read a stream of views; its server may run another version")
}

fn ended() -> Status {
    Reason::Draining.status("the stream of views has ended; subscribe again")
}

/// Events with their share of [`MAX_BYTES`], or the end of a view.
type Item = Result<(Bytes, Arc<OwnedSemaphorePermit>), Box<Status>>;

struct Member {
    events: mpsc::UnboundedSender<Item>,
    /// Whether an event has arrived. Earlier heartbeats say nothing about this view.
    has_begun: bool,
}

#[derive(Default)]
struct Members {
    views: HashMap<u64, Member>,
    /// Views that the server sends and nobody reads.
    unwanted: BTreeSet<u64>,
}

/// The client's end of a bundle.
pub(super) struct Bundle {
    id: String,
    /// The extensions of its response. Later calls carry them, so that they can take the same link.
    path: Extensions,
    members: Mutex<Members>,
    has_unwanted: Notify,
    /// Cancelled under the lock of the members.
    closed: CancellationToken,
}

/// Starts to read a response that is a new bundle, and returns its first view.
pub(super) async fn start(
    target: &Arc<Target>,
    path: Extensions,
    body: Body,
    view: u64,
) -> Result<Seat, Status> {
    let mut batches = Batches {
        body,
        buffer: BytesMut::new(),
    };
    let id = batches.next().await?.id;
    if id.len() > MAX_ID_BYTES {
        return Err(malformed());
    }
    let bundle = Arc::new(Bundle {
        id,
        path,
        members: Mutex::default(),
        has_unwanted: Notify::new(),
        closed: CancellationToken::new(),
    });
    let seat = bundle.seat(view).ok_or_else(ended)?;
    target.bundles.lock().push(Arc::clone(&bundle));
    let target = Arc::clone(target);
    tokio::spawn(async move {
        let status = tokio::select! {
            () = bundle.closed.cancelled() => ended(),
            () = bundle.release_unwanted(&target) => ended(),
            status = bundle.read(batches) => status,
        };
        target
            .bundles
            .lock()
            .retain(|open| !Arc::ptr_eq(open, &bundle));
        let mut members = bundle.members.lock();
        bundle.closed.cancel();
        for (_, member) in members.views.drain() {
            let _ = member.events.send(Err(Box::new(status.clone())));
        }
    });
    Ok(seat)
}

impl Bundle {
    /// Prepares for the events of a view; `None`: the bundle is closed.
    pub(super) fn seat(self: &Arc<Self>, view: u64) -> Option<Seat> {
        let mut members = self.members.lock();
        if self.closed.is_cancelled() {
            return None;
        }
        let (sender, events) = mpsc::unbounded_channel();
        let member = Member {
            events: sender,
            has_begun: false,
        };
        members.views.insert(view, member);
        Some(Seat {
            bundle: Arc::clone(self),
            view,
            events,
        })
    }

    /// Returns why the stream has ended.
    async fn read(&self, mut batches: Batches) -> Status {
        let budget = Arc::new(Semaphore::new(MAX_BYTES));
        let mut delay = Delay::default();
        // The last heartbeat with its time of sending and its exceptions, and when it was passed on.
        let mut last = (Heartbeat::default(), 0, Vec::new());
        let mut passed_at = Instant::now();
        loop {
            let mut batch = match batches.next().await {
                Ok(batch) => batch,
                Err(status) => return status,
            };
            let delay = delay.measure(Instant::now(), batch.sent_ms);
            let views = self.members.lock().views.len();
            if delay > MAX_DELAY + DELAY_PER_VIEW * u32::try_from(views).unwrap_or(u32::MAX) {
                return ended();
            }
            if let Some(beat) = batch.heartbeat {
                last = (beat, batch.sent_ms, batch.behind.clone());
                passed_at = Instant::now();
            } else if batch.sent_ms > 0 && passed_at.elapsed() >= REPEAT_AFTER {
                let (beat, sent_ms, behind) = &last;
                let age_ms = batch.sent_ms.saturating_sub(*sent_ms);
                let last_contact_ms = beat.last_contact_ms.saturating_add(age_ms);
                batch.heartbeat = Some(Heartbeat { last_contact_ms });
                batch.behind.clone_from(behind);
                passed_at = Instant::now();
            }
            let beats = batch.heartbeat.map_or(0, |_| views);
            let bytes = batch.encoded_len() + (batch.parts.len() + beats) * EVENT_OVERHEAD_BYTES;
            let bytes = u32::try_from(bytes.min(MAX_BYTES)).unwrap_or(u32::MAX);
            match timeout(STALL_TIMEOUT, Arc::clone(&budget).acquire_many_owned(bytes)).await {
                Ok(Ok(share)) => self.deliver(batch, delay, &Arc::new(share)),
                _ => return ended(),
            }
        }
    }

    fn deliver(&self, mut batch: Batch, delay: Duration, share: &Arc<OwnedSemaphorePermit>) {
        let mut members = self.members.lock();
        // Sending cannot fail: a seat removes its member before it drops the receiver.
        for part in batch.parts {
            if let Some(text) = part.end {
                if let Some(member) = members.views.remove(&part.view) {
                    let mut status = Reason::Draining.status(text);
                    if !part.reason.is_empty()
                        && let Ok(reason) = part.reason.parse()
                    {
                        status.metadata_mut().as_mut().insert(REASON, reason);
                    }
                    let _ = member.events.send(Err(Box::new(status)));
                }
            } else if let Some(member) = members.views.get_mut(&part.view) {
                member.has_begun = true;
                let _ = member
                    .events
                    .send(Ok((part.events.into(), Arc::clone(share))));
            } else {
                self.mark_unwanted(&mut members, part.view);
            }
        }
        if let Some(beat) = batch.heartbeat {
            let lag = Duration::from_millis(beat.last_contact_ms).saturating_add(delay);
            let beat = Event::heartbeat(lag).to_bytes();
            let is_confirmed = runs::decode(&batch.confirmed);
            batch.behind.sort_unstable();
            for (view, member) in &members.views {
                if member.has_begun
                    && batch.behind.binary_search(view).is_err()
                    && (batch.confirmed.is_empty() || is_confirmed(*view))
                {
                    let _ = member.events.send(Ok((beat.clone(), Arc::clone(share))));
                }
            }
        }
    }

    fn mark_unwanted(&self, members: &mut Members, view: u64) {
        if members.unwanted.len() >= MAX_UNWANTED {
            return self.closed.cancel();
        }
        members.unwanted.insert(view);
        self.has_unwanted.notify_one();
    }

    /// Ends unwanted views at the server. Returns if calls no longer reach that server.
    async fn release_unwanted(&self, target: &Target) {
        let mut failures = 0;
        while failures < MAX_RELEASE_FAILURES {
            while self.members.lock().unwanted.is_empty() {
                self.has_unwanted.notified().await;
            }
            sleep(RELEASE_DELAY * (1 + failures)).await;
            let views = {
                let members = self.members.lock();
                members
                    .unwanted
                    .iter()
                    .take(MAX_RELEASED)
                    .copied()
                    .collect()
            };
            let ticket = Ticket {
                views,
                bundles: vec![self.id.clone()],
            };
            let mut request = Request::new(Body::empty());
            *request.method_mut() = Method::POST;
            *request.extensions_mut() = self.path.clone();
            *request.uri_mut() = Uri::from_static(SUBSCRIBE);
            request.headers_mut().insert(RELEASE, ticket.to_header());
            if let Some(datacenter) = &target.datacenter {
                request.headers_mut().insert(DATACENTER, datacenter.clone());
            }
            match timeout(STALL_TIMEOUT, target.channel.call(request)).await {
                Ok(Ok(response)) if response.headers().contains_key(RELEASE) => {
                    failures = 0;
                    let is_left = |view: &u64| ticket.views.binary_search(view).is_err();
                    self.members.lock().unwanted.retain(is_left);
                }
                _ => failures += 1,
            }
        }
    }
}

/// The fields of a message, without their content. An empty part takes two bytes, but thirty times
/// as much once it is decoded, so parts are counted first.
#[derive(Message)]
struct Outline {
    #[prost(message, repeated, tag = "2")]
    parts: Vec<()>,
}

struct Batches {
    body: Body,
    buffer: BytesMut,
}

impl Batches {
    async fn next(&mut self) -> Result<Batch, Status> {
        loop {
            if let Some(mut prefix) = self.buffer.get(..PREFIX_BYTES) {
                let (flag, length) = (prefix.get_u8(), prefix.get_u32() as usize);
                if flag != 0 || length > MAX_BYTES {
                    return Err(malformed());
                }
                if let Some(message) = self.buffer.get(PREFIX_BYTES..PREFIX_BYTES + length) {
                    let batch = Outline::decode(message)
                        .ok()
                        .filter(|outline| outline.parts.len() <= MAX_BYTES / EVENT_OVERHEAD_BYTES)
                        .and_then(|_| Batch::decode(message).ok());
                    self.buffer.advance(PREFIX_BYTES + length);
                    if self.buffer.is_empty() {
                        self.buffer = BytesMut::new();
                    }
                    return batch.ok_or_else(malformed);
                }
            }
            let frame = timeout(STALL_TIMEOUT, self.body.frame())
                .await
                .map_err(|_| {
                    Reason::Unreachable.status(format!("{UNREACHABLE}: the view stream timed out"))
                })?;
            match frame.ok_or_else(ended)??.into_data() {
                Ok(data) => self.buffer.extend_from_slice(&data),
                Err(frame) => {
                    let status = frame.trailers_ref().and_then(Status::from_header_map);
                    let status = status.filter(|status| status.code() != tonic::Code::Ok);
                    return Err(status.unwrap_or_else(ended));
                }
            }
        }
    }
}

/// One view of a bundle, as the body of its response. Dropping it ends the view.
pub(super) struct Seat {
    bundle: Arc<Bundle>,
    view: u64,
    events: mpsc::UnboundedReceiver<Item>,
}

impl Seat {
    /// See [`Bundle::path`].
    pub(super) fn path(&self) -> Extensions {
        self.bundle.path.clone()
    }

    /// The ID of its bundle.
    pub(super) fn bundle(&self) -> &str {
        &self.bundle.id
    }
}

impl hyper::body::Body for Seat {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        Poll::Ready(ready!(self.events.poll_recv(cx)).map(|item| match item {
            Ok((events, _share)) => Ok(Frame::data(events)),
            Err(status) => {
                let mut trailers = HeaderMap::new();
                status.add_header(&mut trailers)?;
                Ok(Frame::trailers(trailers))
            }
        }))
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        let mut members = self.bundle.members.lock();
        let member = members.views.remove(&self.view);
        if members.views.is_empty() {
            self.bundle.closed.cancel();
        } else if member.is_some_and(|member| member.has_begun) {
            // A view that has not begun becomes unwanted with its first event, if there is one.
            self.bundle.mark_unwanted(&mut members, self.view);
        }
    }
}
