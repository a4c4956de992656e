//! Merges the views of a bundle into one stream, at a cost that follows their events.
//!
//! Nothing is queued here. Events are taken from a view only when the connection has room, so a slow
//! reader falls behind at the publisher, which replaces its backlog by a snapshot.

use std::collections::{BTreeSet, HashMap};
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use bytes::Bytes;
use causeway_proto::meta::REASON;
use causeway_proto::view::{Batch, Heartbeat, Part};
use causeway_util::clock::millis;
use causeway_util::quota::QuotaGuard;
use futures::task::AtomicWaker;
use http_body::{Body as _, Frame};
use parking_lot::Mutex;
use prost::Message;
use tokio::task::coop::unconstrained;
use tokio::time::{Instant, Interval};
use tonic::Status;
use tonic::body::Body;

use super::Registration;
use super::confirmations::Confirmations;
use crate::access::frame;
use crate::heartbeat::Staleness;

/// A batch takes no further events beyond this size.
const BATCH_BYTES: usize = 64 << 10;

/// The events of a view, and its share of the limit on views.
type View = (Body, QuotaGuard<Option<String>>);

/// The views that may have an event. A heartbeat confirms all others, which is why this is not left
/// to a `SelectAll`: that does not tell which of its streams have been woken.
#[derive(Default)]
struct Woken {
    views: Mutex<BTreeSet<u64>>,
    stream: AtomicWaker,
}

struct ViewWaker(u64, Arc<Woken>);

impl Wake for ViewWaker {
    fn wake(self: Arc<Self>) {
        self.1.views.lock().insert(self.0);
        self.1.stream.wake();
    }
}

/// The source of a bundle's heartbeats.
pub(super) enum Beats {
    /// This server publishes the views.
    Own {
        timer: Interval,
        staleness: Staleness,
        /// On a link, each batch has the time since this moment.
        origin: Option<Instant>,
    },
    /// Other datacenters publish them.
    Relayed(Confirmations),
}

/// The server's end of a bundle.
pub(super) struct Bundle {
    /// `None`: the stream has ended.
    views: Mutex<Option<HashMap<u64, (View, Waker)>>>,
    woken: Arc<Woken>,
}

impl Bundle {
    pub(super) fn new() -> Self {
        Self {
            views: Mutex::new(Some(HashMap::new())),
            woken: Arc::default(),
        }
    }

    /// Adds a view, or gives it back if the stream has ended. A call that was sent twice replaces
    /// its first view, and starts again with a snapshot.
    pub(super) fn add(&self, number: u64, view: View) -> Option<View> {
        let mut views = self.views.lock();
        let Some(views) = views.as_mut() else {
            return Some(view);
        };
        let waker = Waker::from(Arc::new(ViewWaker(number, Arc::clone(&self.woken))));
        views.insert(number, (view, waker.clone()));
        waker.wake();
        None
    }

    pub(super) fn remove(&self, numbers: &[u64]) {
        if let Some(views) = self.views.lock().as_mut() {
            for number in numbers {
                views.remove(number);
                self.woken.views.lock().remove(number);
            }
        }
        self.woken.stream.wake();
    }

    /// The stream of batches. It ends with the last view.
    pub(super) fn stream(
        self: Arc<Self>,
        id: String,
        beats: Beats,
        registration: Registration,
    ) -> Body {
        Body::new(Batches {
            bundle: self,
            id: Some(id),
            turn: 0,
            beats,
            _registration: registration,
        })
    }
}

struct Batches {
    bundle: Arc<Bundle>,
    /// Taken by the first batch.
    id: Option<String>,
    /// Views take turns in the order of their numbers, from this one.
    turn: u64,
    beats: Beats,
    _registration: Registration,
}

impl Batches {
    fn poll_batch(&mut self, cx: &mut Context<'_>) -> Poll<Option<Batch>> {
        let mut batch = Batch::default();
        if let Some(id) = self.id.take() {
            return Poll::Ready(Some(Batch { id, ..batch }));
        }
        let woken = &self.bundle.woken;
        woken.stream.register(cx.waker());
        let mut all = self.bundle.views.lock();
        let Some(views) = all.as_mut().filter(|views| !views.is_empty()) else {
            *all = None;
            return Poll::Ready(None);
        };

        let mut bytes = 0;
        while bytes < BATCH_BYTES {
            let number = {
                let mut woken = woken.views.lock();
                let Some(&number) = woken.range(self.turn..).next().or(woken.first()) else {
                    break;
                };
                woken.remove(&number);
                number
            };
            self.turn = number.wrapping_add(1);
            let Some(((events, _), waker)) = views.get_mut(&number) else {
                continue;
            };
            let Poll::Ready(frame) = Pin::new(events).poll_frame(&mut Context::from_waker(waker))
            else {
                continue;
            };
            let part = part(number, frame);
            if part.end.is_some() {
                views.remove(&number);
            } else {
                woken.views.lock().insert(number);
            }
            if let Beats::Relayed(confirmations) = &mut self.beats
                && confirmations.absorb(&part)
            {
                continue;
            }
            bytes += part.encoded_len();
            batch.parts.push(part);
        }

        match &mut self.beats {
            Beats::Own {
                timer,
                staleness,
                origin,
            } => {
                if timer.poll_tick(cx).is_ready() {
                    let last_contact_ms = millis((staleness.0)());
                    batch.heartbeat = Some(Heartbeat {
                        last_contact_ms,
                        ..Heartbeat::default()
                    });
                    batch.behind = woken.views.lock().iter().copied().collect();
                }
                batch.sent_ms = origin.map_or(0, |origin| 1 + millis(origin.elapsed()));
            }
            Beats::Relayed(confirmations) => {
                let behind = || woken.views.lock().clone();
                confirmations.poll_into(cx, &mut batch, |view| views.contains_key(view), behind);
            }
        }
        if batch.parts.is_empty() && batch.heartbeat.is_none() {
            return Poll::Pending;
        }
        Poll::Ready(Some(batch))
    }
}

fn part(view: u64, frame: Option<Result<Frame<Bytes>, Status>>) -> Part {
    let status = match frame.map(|frame| frame.map(Frame::into_data)) {
        Some(Ok(Ok(events))) => {
            return Part {
                view,
                events: events.into(),
                ..Part::default()
            };
        }
        Some(Ok(Err(other))) => other.trailers_ref().and_then(Status::from_header_map),
        Some(Err(status)) => Some(status),
        None => None,
    };
    let text = status
        .as_ref()
        .map_or("the view has ended; retry", Status::message);
    let reason = status
        .as_ref()
        .and_then(|status| status.metadata().get(REASON.as_str())?.to_str().ok());
    Part {
        view,
        events: Vec::new(),
        end: Some(text.to_owned()),
        reason: reason.unwrap_or_default().to_owned(),
    }
}

impl http_body::Body for Batches {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        // Once the task's budget is used up, a view with events would seem to have none.
        let batch = pin!(unconstrained(poll_fn(|cx| self.poll_batch(cx)))).poll(cx);
        batch.map(|batch| Some(Ok(Frame::data(frame::body(&batch?)))))
    }
}

impl Drop for Batches {
    fn drop(&mut self) {
        *self.bundle.views.lock() = None;
    }
}
