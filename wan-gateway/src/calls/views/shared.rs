//! The state that the task of a topic shares with its subscribers.

use std::time::{Duration, Instant};

use causeway_rpc::view::Update;
use causeway_rpc::view::standing::Pulse;
use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::Status;

use super::freshness::Freshness;
use super::topic::Topic;

/// A shared topic and its subscribers.
pub(super) struct Shared {
    pub(super) topic: Mutex<Topic>,
    /// Sent after each update, and at the end.
    pub(super) changed: watch::Sender<()>,
    /// Whether subscribers get a stream or a refusal; `None`: they wait.
    pub(super) outcome: watch::Sender<Option<Result<(), Status>>>,
    pub(super) subscribers: watch::Sender<usize>,
    /// Changed under the lock of the topic. `None`: there is no content.
    freshness: Mutex<Option<Freshness>>,
    /// Set, under the same lock, while a heartbeat stands.
    pulse: Mutex<Option<Pulse>>,
}

impl Shared {
    pub(super) fn new() -> Self {
        Self {
            topic: Mutex::default(),
            changed: watch::Sender::new(()),
            outcome: watch::Sender::new(None),
            subscribers: watch::Sender::new(0),
            freshness: Mutex::default(),
            pulse: Mutex::default(),
        }
    }

    /// Lets the subscribers have their responses. Only the first call has an effect.
    pub(super) fn respond(&self, outcome: Result<(), Status>) {
        self.outcome.send_if_modified(|known| {
            let is_first = known.is_none();
            known.get_or_insert(outcome);
            is_first
        });
    }

    /// The pulse of the bundle that confirms the content, while a heartbeat stands.
    pub(super) fn pulse(&self) -> Option<Pulse> {
        self.pulse.lock().clone()
    }

    /// The last confirmation of the content; `None`: there is no content.
    pub(super) fn freshness(&self) -> Option<Freshness> {
        let mut last = (*self.freshness.lock())?;
        if let Some(pulse) = self.pulse() {
            last.confirmed = pulse.last();
        }
        Some(last)
    }

    /// Applies an update of the remote stream, and returns the memory of the topic.
    pub(super) fn update(&self, now: Instant, update: Update) -> Result<usize, Status> {
        self.apply(now, update, None)
    }

    /// Leaves the confirmation of the content to a bundle, until the next update.
    pub(super) fn stand(&self, pulse: Pulse, lag: Duration) {
        // A heartbeat cannot fail.
        let _ = self.apply(pulse.last(), Update::Standing(lag), Some(pulse));
    }

    /// Ends that, because the stream is no longer read.
    pub(super) fn lapse(&self, now: Instant) {
        if let Some(pulse) = self.pulse() {
            let age = now.saturating_duration_since(pulse.last());
            let _ = self.update(now, Update::Lapsed(age));
        }
    }

    fn apply(&self, now: Instant, update: Update, pulse: Option<Pulse>) -> Result<usize, Status> {
        let mut topic = self.topic.lock();
        let mut freshness = self.freshness.lock();
        let earlier = freshness.unwrap_or(Freshness {
            confirmed: now,
            last_contact: Duration::ZERO,
        });
        let (confirmed, last_contact) = match &update {
            Update::Partial => return Ok(topic.bytes()),
            Update::Snapshot(_, lag) | Update::Heartbeat(lag) | Update::Standing(lag) => {
                (now, *lag)
            }
            Update::Delta(_) => (now, earlier.last_contact),
            Update::Lapsed(age) => (
                now.checked_sub(*age).unwrap_or(earlier.confirmed),
                earlier.last_contact,
            ),
        };
        topic.take(update)?;
        *freshness = Some(Freshness {
            confirmed,
            last_contact,
        });
        *self.pulse.lock() = pulse;
        self.changed.send_replace(());
        Ok(topic.bytes())
    }

    /// Tells the subscribers that the view is waiting for the link, and how old it is.
    pub(super) fn report_wait(&self, now: Instant) {
        self.respond(Ok(()));
        let mut topic = self.topic.lock();
        let lag = match *self.freshness.lock() {
            // The old stream is still read while a better one is awaited.
            _ if self.pulse().is_some() => None,
            Some(last) => last
                .age(now)
                .map(|age| age.saturating_add(last.last_contact)),
            None => Some(Duration::ZERO),
        };
        if let Some(lag) = lag {
            // A heartbeat cannot fail.
            let _ = topic.take(Update::Heartbeat(lag));
            self.changed.send_replace(());
        }
    }

    pub(super) fn finish(&self, status: Status) {
        self.topic.lock().finish(status.clone());
        self.respond(Err(status));
        self.changed.send_replace(());
    }
}
