//! The row of one view in a bundle: its unread events, and whether a heartbeat stands for it. Pure.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use causeway_proto::view::HeartbeatKind;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;
use tonic::Status;

use crate::view::Event;
use crate::view::standing::{MayStand, STALE_AFTER};

/// Counts the bytes of a batch until all its events are read.
pub(super) type Share = Arc<OwnedSemaphorePermit>;

/// Events, or the end of the view.
type Item = Result<Bytes, Arc<Status>>;

/// A heartbeat of the bundle, encoded once for all its views.
pub(super) struct Beat {
    at: Instant,
    once: Bytes,
    /// `None`: the data is old, and each view must follow its age.
    standing: Option<Bytes>,
}

impl Beat {
    pub(super) fn new(at: Instant, lag: Duration) -> Self {
        let encode = |kind| Event::heartbeat_of(kind, lag).to_bytes();
        Self {
            at,
            once: encode(HeartbeatKind::Once),
            standing: (lag <= STALE_AFTER).then(|| encode(HeartbeatKind::Standing)),
        }
    }

    pub(super) fn may_stand(&self) -> bool {
        self.standing.is_some()
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// No event has arrived, so heartbeats say nothing about this view.
    Awaited,
    /// The subscriber expects an event every second.
    Timed,
    /// The subscriber relies on the bundle, which last confirmed the view at this time.
    Standing(Instant),
    Ended,
}

pub(super) struct Member {
    phase: Phase,
    may_stand: bool,
    unread: VecDeque<(Item, Option<Share>)>,
    subscriber: Option<Waker>,
}

impl Member {
    pub(super) fn new(may_stand: Option<MayStand>) -> Self {
        Self {
            phase: Phase::Awaited,
            may_stand: may_stand.is_some(),
            unread: VecDeque::new(),
            subscriber: None,
        }
    }

    /// Whether the server is known to send this view.
    pub(super) fn is_running(&self) -> bool {
        matches!(self.phase, Phase::Timed | Phase::Standing(_))
    }

    fn send(&mut self, next: Phase, item: Item, share: Option<&Share>) {
        if self.phase == Phase::Ended {
            return;
        }
        self.phase = next;
        self.unread.push_back((item, share.cloned()));
        if let Some(subscriber) = self.subscriber.take() {
            subscriber.wake();
        }
    }

    pub(super) fn pass(&mut self, events: Bytes, share: &Share) {
        self.send(Phase::Timed, Ok(events), Some(share));
    }

    pub(super) fn confirm(&mut self, beat: &Beat, share: &Share) {
        match (self.phase, &beat.standing) {
            (Phase::Awaited, _) => {}
            (Phase::Standing(_), Some(_)) => self.phase = Phase::Standing(beat.at),
            (_, Some(standing)) if self.may_stand => {
                self.send(Phase::Standing(beat.at), Ok(standing.clone()), Some(share))
            }
            _ => self.pass(beat.once.clone(), share),
        }
    }

    /// Ends a standing heartbeat, with an age of at least `min_age`.
    pub(super) fn lapse(&mut self, now: Instant, min_age: Duration) {
        if let Phase::Standing(confirmed_at) = self.phase {
            let lapse = Event::heartbeat_of(HeartbeatKind::Lapsed, min_age.max(now - confirmed_at));
            self.send(Phase::Timed, Ok(lapse.to_bytes()), None);
        }
    }

    /// Returns the time until which a heartbeat still stands.
    pub(super) fn lapse_if_overdue(&mut self, now: Instant) -> Option<Instant> {
        match self.phase {
            Phase::Standing(at) if now < at + STALE_AFTER => return Some(at + STALE_AFTER),
            _ => self.lapse(now, Duration::ZERO),
        }
        None
    }

    pub(super) fn end(&mut self, status: Arc<Status>) {
        self.send(Phase::Ended, Err(status), None);
    }

    pub(super) fn poll_next(&mut self, cx: &Context<'_>) -> Poll<Option<Item>> {
        match self.unread.pop_front() {
            Some((item, _share)) => Poll::Ready(Some(item)),
            None if self.phase == Phase::Ended => Poll::Ready(None),
            None => {
                self.unread.shrink_to_fit();
                self.subscriber = Some(cx.waker().clone());
                Poll::Pending
            }
        }
    }
}
