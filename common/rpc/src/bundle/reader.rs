//! Reads one bundle, and passes its events to the views. Its task ends with the last of them.

use std::collections::{BTreeSet, HashMap};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use causeway_proto::channel::Request;
use causeway_proto::meta::{DATACENTER, REASON};
use causeway_proto::rejection::Reason;
use causeway_proto::view::{Batch, Heartbeat};
use causeway_util::boot_clock;
use http::{Extensions, HeaderMap, Method, Uri};
use hyper::body::Frame;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;

use super::batches::{
    Batches, EVENT_OVERHEAD_BYTES, MAX_BYTES, STALL_TIMEOUT, ended, malformed, timed_out,
};
use super::delay::Delay;
use super::member::{Beat, Member, Share};
use super::{RELEASE, SUBSCRIBE, Target, Ticket, runs};
use crate::view::standing::{BROKEN_AFTER, MayStand, Pulse, STALE_AFTER};

/// A bundle whose batches wait longer is closed. Its views then catch up, which merges the changes
/// that the link was too slow for.
const MAX_DELAY: Duration = Duration::from_secs(5);
/// Added for each view: the time in which a line of 256 kbit/s carries its new subscription.
const DELAY_PER_VIEW: Duration = Duration::from_millis(10);
/// If batches arrive for this long without a heartbeat, the last one is repeated with its age. Quiet
/// views would otherwise time out behind a burst of changes.
const REPEAT_AFTER: Duration = Duration::from_millis(1500);

/// Longest ID of a bundle.
const MAX_ID_BYTES: usize = 64;
/// The shortest time between two searches for heartbeats that have lapsed.
const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// Time for which ended views are collected, and the most that one call releases.
const RELEASE_DELAY: Duration = Duration::from_millis(250);
const MAX_RELEASED: usize = 256;
/// Failed releases in a row, and views to release, beyond which the bundle is closed instead.
const MAX_RELEASE_FAILURES: u32 = 8;
const MAX_UNWANTED: usize = 65_536;

#[derive(Default)]
struct Members {
    views: HashMap<u64, Member>,
    /// Views that the server sends and nobody reads.
    unwanted: BTreeSet<u64>,
    /// No standing heartbeat lapses before this time; `None`: there is none.
    next_lapse: Option<Instant>,
}

impl Members {
    /// Ends the standing heartbeats that the bundle has not renewed.
    fn lapse_overdue(&mut self, now: Instant) {
        if self.next_lapse.is_some_and(|at| at <= now) {
            let next = self
                .views
                .values_mut()
                .filter_map(|member| member.lapse_if_overdue(now))
                .min();
            self.next_lapse = next.map(|at| at.max(now + MIN_CHECK_INTERVAL));
        }
    }
}

/// The client's end of a bundle.
pub(super) struct Bundle {
    id: String,
    /// The extensions of its response. Later calls carry them, so that they can take the same link.
    path: Extensions,
    members: Mutex<Members>,
    has_unwanted: Notify,
    /// See [`Pulse`].
    pulse: watch::Sender<std::time::Instant>,
    /// Cancelled under the lock of the members.
    closed: CancellationToken,
}

/// Starts to read a response that is a new bundle, and returns its first view.
pub(super) async fn start(
    target: &Arc<Target>,
    path: Extensions,
    body: Body,
    view: u64,
    may_stand: Option<MayStand>,
) -> Result<Seat, Status> {
    let mut batches = Batches::new(body);
    let id = batches.next().await?.id;
    if id.len() > MAX_ID_BYTES {
        return Err(malformed());
    }
    let bundle = Arc::new(Bundle {
        id,
        path,
        members: Mutex::default(),
        has_unwanted: Notify::new(),
        pulse: watch::Sender::new(boot_clock::now()),
        closed: CancellationToken::new(),
    });
    let seat = bundle.seat(view, may_stand).ok_or_else(ended)?;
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
        // Timers do not count a suspension of the machine.
        let silence = boot_clock::now().saturating_duration_since(*bundle.pulse.borrow());
        let (now, status) = (Instant::now(), Arc::new(status));
        for member in members.views.values_mut() {
            member.lapse(now, silence);
            member.end(Arc::clone(&status));
        }
    });
    Ok(seat)
}

impl Bundle {
    /// Prepares for the events of a view; `None`: the bundle is closed.
    pub(super) fn seat(self: &Arc<Self>, view: u64, may_stand: Option<MayStand>) -> Option<Seat> {
        let mut members = self.members.lock();
        if self.closed.is_cancelled() {
            return None;
        }
        members.views.insert(view, Member::new(may_stand));
        Some(Seat {
            bundle: Arc::clone(self),
            view,
        })
    }

    /// Awaits a step of the reader, and meanwhile keeps the time for the views that stand.
    async fn keeping_time<T>(&self, step: impl Future<Output = T>) -> Result<T, Status> {
        let mut step = pin!(step);
        loop {
            let before = boot_clock::now();
            let next_lapse = self.members.lock().next_lapse;
            let result = timeout_at(
                next_lapse.unwrap_or(Instant::now() + STALE_AFTER),
                &mut step,
            )
            .await;
            // The process was paused, so the batches that have waited for it may have any age.
            if boot_clock::now().saturating_duration_since(before) >= BROKEN_AFTER {
                return Err(timed_out());
            }
            match result {
                Ok(value) => return Ok(value),
                Err(_) => self.members.lock().lapse_overdue(Instant::now()),
            }
        }
    }

    /// Returns why the stream has ended.
    async fn read(&self, mut batches: Batches) -> Status {
        let budget = Arc::new(Semaphore::new(MAX_BYTES));
        let mut delay = Delay::default();
        // The last heartbeat with its time of sending and its exceptions, and when it was passed on.
        let mut last = (Heartbeat::default(), 0, Vec::new());
        let mut passed_at = Instant::now();
        loop {
            let mut batch = match self.keeping_time(batches.next()).await {
                Ok(Ok(batch)) => batch,
                Ok(Err(status)) | Err(status) => return status,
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
                batch.heartbeat = Some(Heartbeat {
                    last_contact_ms,
                    ..*beat
                });
                batch.behind.clone_from(behind);
                passed_at = Instant::now();
            }
            let beats = batch.heartbeat.map_or(0, |_| views);
            let bytes = batch.encoded_len() + (batch.parts.len() + beats) * EVENT_OVERHEAD_BYTES;
            let bytes = u32::try_from(bytes.min(MAX_BYTES)).unwrap_or(u32::MAX);
            let room = timeout(STALL_TIMEOUT, Arc::clone(&budget).acquire_many_owned(bytes));
            match self.keeping_time(room).await {
                Ok(Ok(Ok(share))) => self.deliver(batch, delay, &Arc::new(share)),
                Ok(_) => return ended(),
                Err(status) => return status,
            }
        }
    }

    fn deliver(&self, mut batch: Batch, delay: Duration, share: &Share) {
        let (now, mut members) = (Instant::now(), self.members.lock());
        for part in batch.parts {
            if let Some(text) = part.end {
                if let Some(member) = members.views.get_mut(&part.view) {
                    let mut status = Reason::Draining.status(text);
                    if !part.reason.is_empty()
                        && let Ok(reason) = part.reason.parse()
                    {
                        status.metadata_mut().as_mut().insert(REASON, reason);
                    }
                    member.lapse(now, Duration::ZERO);
                    member.end(Arc::new(status));
                }
            } else if let Some(member) = members.views.get_mut(&part.view) {
                member.pass(part.events.into(), share);
            } else {
                self.mark_unwanted(&mut members, part.view);
            }
        }
        if let Some(beat) = batch.heartbeat {
            let lag = Duration::from_millis(beat.last_contact_ms).saturating_add(delay);
            let beat = Beat::new(now, lag);
            if beat.may_stand() {
                self.pulse.send_replace(boot_clock::now());
                members.next_lapse.get_or_insert(now + STALE_AFTER);
            }
            let is_confirmed = runs::decode(&batch.confirmed);
            batch.behind.sort_unstable();
            for (view, member) in &mut members.views {
                if batch.behind.binary_search(view).is_err()
                    && (batch.confirmed.is_empty() || is_confirmed(*view))
                {
                    member.confirm(&beat, share);
                }
            }
        }
        // A stream that is always ready never lets the timer run.
        members.lapse_overdue(now);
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

/// One view of a bundle, as the body of its response. Dropping it ends the view.
pub(super) struct Seat {
    bundle: Arc<Bundle>,
    view: u64,
}

impl Seat {
    /// See [`Bundle::path`].
    pub(super) fn path(&self) -> Extensions {
        self.bundle.path.clone()
    }

    /// The pulse of its bundle.
    pub(super) fn pulse(&self) -> Pulse {
        Pulse::of(&self.bundle.pulse)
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
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let turn = ready!(tokio::task::coop::poll_proceed(cx));
        let next = self
            .bundle
            .members
            .lock()
            .views
            .get_mut(&self.view)
            .map(|member| member.poll_next(cx));
        let next = ready!(next.unwrap_or(Poll::Ready(None)));
        turn.made_progress();
        Poll::Ready(next.map(|item| match item {
            Ok(events) => Ok(Frame::data(events)),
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
        } else if member.is_some_and(|member| member.is_running()) {
            // A view that has not begun becomes unwanted with its first event, if there is one.
            self.bundle.mark_unwanted(&mut members, self.view);
        }
    }
}
