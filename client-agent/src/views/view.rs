//! State machine of one view: applies the events of a stream to the content, and knows how old that
//! content is.
//!
//! [`Machine`] is sans-I/O. The view's task in [`super::subscriptions`] opens the stream, reads the
//! clock, runs the timers, and publishes [`Machine::state`] whenever a call returns
//! [`Effect::Publish`]. [`Content`] is what differs between the topics.
//!
//! # States
//!
//! | state | content | `up` | `behind` | readers get |
//! |---|---|---|---|---|
//! | empty | none | no | no | nothing yet |
//! | current | yes | yes | no | the content |
//! | behind | yes | yes | yes | the content with its age |
//! | down | yes | no | no | the content with its age, and the reason once there is one |
//!
//! | from | event | to |
//! |---|---|---|
//! | any | a snapshot is complete | current; behind if it is a gateway's copy or its server lags |
//! | current | [`Machine::silent`], or a heartbeat of a server that lags | behind |
//! | behind | a delta or heartbeat, unless the server lags | current |
//! | current, behind | [`Machine::broken`] | down |
//!
//! A machine starts empty, or down if it is [restored](Machine::restored) from a file. A snapshot
//! may span several events. It is assembled beside the content, which stays in use until the
//! snapshot is complete, and it is discarded if the stream breaks before that. An old snapshot
//! which says that the subject does not exist is ignored, since the subject may exist by now.
//!
//! A server that lags behind its leader says so in its response and its heartbeats. The content is
//! then as old as that server's data, and deltas change it without making it younger.
//!
//! # Invariants
//!
//! [`Machine::check_invariants`] asserts them.
//!
//! - Only a stream that has delivered a complete snapshot is up, and then it has no reason to be
//!   down.
//! - Only a stream that is up can be behind.
//! - Current content has a time of confirmation; without content there is no such time, and no
//!   absence.
//! - A partial snapshot belongs to an open stream.
//!
//! # Timeouts
//!
//! Servers send a heartbeat at least once a second. After [`STALE_THRESHOLD`] (2 s) one has been
//! missed, so the content no longer counts as current. After [`STREAM_TIMEOUT`] (4 s) the stream
//! counts as broken. The machine checks the latter for every event as well, because a process that
//! was paused reads old events before its timers run.
//!
//! While a heartbeat [stands](causeway_rpc::view::standing), the task has no timer. A lapse then
//! says how long ago the silence began.
//!
//! # Failures
//!
//! An event that cannot be used is a [`Violation`], and leaves the published content as it was. The
//! task then calls [`Machine::broken`], and subscribes again after a [`backoff`].

mod content;
mod names;
mod stored;

use std::time::{Duration, Instant};

use causeway_proto::rejection::Reason;
use causeway_proto::view::view_event::Change;
use causeway_proto::view::{HeartbeatKind, TopicKind, ViewEvent};
pub use causeway_rpc::view::standing::{
    BROKEN_AFTER as STREAM_TIMEOUT, STALE_AFTER as STALE_THRESHOLD,
};

pub use self::content::{Content, NodeContent, NodeView, ServiceContent, ServiceView};
pub use self::names::{NamesContent, NamesView};
pub use self::stored::Stored;

/// Heartbeats of a server without a leader all imply the same time of last contact, give or take
/// their time in flight.
const HEARTBEAT_TRANSIT_TOLERANCE: Duration = Duration::from_millis(500);
/// A server that does not know the age of its data sends a larger value.
const UNKNOWN_AGE_THRESHOLD: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

/// Why an event cannot be used. The stream must be opened again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    /// It was read [`STREAM_TIMEOUT`] after the previous one. A process that was paused reads such
    /// events before its timers run.
    #[error("the stream fell silent")]
    Late,
    /// A change of another topic.
    #[error("the stream carried a change of another topic; the server may be of another version")]
    Topic,
    /// A delta before any snapshot.
    #[error("the stream began without a snapshot; the server may be of another version")]
    NoSnapshot,
}

impl Violation {
    /// The reason to show while the stream is down.
    pub fn reason(self) -> Reason {
        match self {
            Self::Late => Reason::Unreachable,
            Self::Topic | Self::NoSnapshot => Reason::Internal,
        }
    }
}

/// Published state of a view.
#[derive(Debug)]
pub struct State<T> {
    /// The content; `None` before the first snapshot.
    pub value: Option<Stored<T>>,
    /// The topic's index at the server of the stream.
    pub index: u64,
    /// Whether ACLs have hidden a part of the content.
    pub filtered: bool,
    pub up: bool,
    /// Whether the stream is up but silent.
    pub behind: bool,
    /// When the stream last confirmed the content; updated only while it is down or silent.
    pub confirmed_at: Option<Instant>,
    /// Why the stream is down; `None` while it is up and before the first one.
    pub down: Option<Reason>,
}

impl<T> Clone for State<T> {
    fn clone(&self) -> Self {
        let Self {
            index,
            filtered,
            up,
            behind,
            confirmed_at: heard,
            down,
            ..
        } = *self;
        Self {
            value: self.value.clone(),
            index,
            filtered,
            up,
            behind,
            confirmed_at: heard,
            down,
        }
    }
}

impl<T> State<T> {
    /// Time since the stream last confirmed the content; `None` while it is current.
    pub fn age(&self, now: Instant) -> Option<Duration> {
        (!self.up || self.behind).then(|| age(now, self.confirmed_at))
    }
}

pub(super) fn age(now: Instant, confirmed_at: Option<Instant>) -> Duration {
    confirmed_at.map_or(Duration::MAX, |at| now.saturating_duration_since(at))
}

/// State machine of one view.
#[derive(Debug, Default)]
pub struct Machine<C> {
    /// The last complete snapshot with its deltas. It stays in use while a new snapshot arrives.
    content: Option<C>,
    /// The snapshot that is arriving.
    partial_snapshot: Option<C>,
    index: u64,
    /// Whether ACLs have hidden a part of the content, and of the snapshot that is arriving.
    filtered: bool,
    snapshot_filtered: bool,
    up: bool,
    behind: bool,
    confirmed_at: Option<Instant>,
    down: Option<Reason>,
    is_absent: bool,
    /// Age of the snapshot that the stream starts with.
    snapshot_age: Duration,
    /// When the stream was opened or last sent an event.
    last_event: Option<Instant>,
    /// While the server of the stream says that it lags behind its leader: the time as of which its
    /// data is complete.
    lags_since: Option<Instant>,
}

/// The time as of which the data of a server is complete, if it reported a staleness of `contact`
/// at `now` and that is too much to count as current. `unknown`: in its place, if the server cannot
/// tell.
fn lags_since(now: Instant, contact: Duration, unknown: Instant) -> Option<Instant> {
    (contact > STALE_THRESHOLD).then(|| {
        now.checked_sub(contact)
            .filter(|_| contact < UNKNOWN_AGE_THRESHOLD)
            .unwrap_or(unknown)
    })
}

/// Whether to publish a new state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// Nothing changed for readers.
    Quiet,
    /// Publish [`Machine::state`].
    Publish,
}

impl<C: Content> Machine<C> {
    /// A view without content.
    pub fn new() -> Self {
        Self {
            content: None,
            partial_snapshot: None,
            index: 0,
            filtered: false,
            snapshot_filtered: false,
            up: false,
            behind: false,
            confirmed_at: None,
            down: None,
            is_absent: false,
            snapshot_age: Duration::ZERO,
            last_event: None,
            lags_since: None,
        }
    }

    /// A view with saved content, which was last confirmed at `confirmed_at`.
    pub fn restored(event: ViewEvent, confirmed_at: Instant) -> Self {
        let mut content = C::default();
        let whole = event
            .change
            .is_some_and(|change| content.apply(change))
            .then_some(content);
        Self {
            index: event.index,
            confirmed_at: whole.is_some().then_some(confirmed_at),
            content: whole,
            ..Self::new()
        }
    }

    /// A stream was opened. It starts with a snapshot of this age, from a server that reported a
    /// staleness of `contact` then.
    pub fn opened(&mut self, now: Instant, age: Duration, contact: Duration) {
        let then = now.checked_sub(age).unwrap_or(now);
        self.snapshot_age = age;
        self.last_event = Some(now);
        self.lags_since = lags_since(then, contact, then);
    }

    /// A standing heartbeat has confirmed the content until this time.
    pub fn stood_until(&mut self, time: Instant) {
        if self.up && !self.behind {
            self.confirmed_at = self.confirmed_at.max(Some(time));
        }
        self.last_event = self.last_event.map(|last| last.max(time));
    }

    /// When the stream last showed that it is alive; `None`: it is not open.
    pub fn last_event(&self) -> Option<Instant> {
        self.last_event
    }

    /// A standing heartbeat has ended, and was last renewed `age` ago.
    fn lapse(&mut self, now: Instant, age: Duration) -> Result<Effect, Violation> {
        // The process may have been paused since that age was measured.
        let then = now
            .checked_sub(age)
            .min(self.last_event)
            .ok_or(Violation::Late)?;
        self.last_event = Some(then);
        if self.up && !self.behind {
            self.confirmed_at = Some(then);
        }
        Ok(
            match now.saturating_duration_since(then) >= STALE_THRESHOLD {
                true => self.silent(),
                false => Effect::Quiet,
            },
        )
    }

    /// Handles one event of the stream.
    pub fn handle(&mut self, now: Instant, event: ViewEvent) -> Result<Effect, Violation> {
        if let Some(Change::Heartbeat(beat)) = &event.change
            && beat.kind() == HeartbeatKind::Lapsed
        {
            return self.lapse(now, Duration::from_millis(beat.last_contact_ms));
        }
        // The event may have arrived at any time since the previous one, so it does not prove that
        // the content is current.
        if self
            .last_event
            .is_some_and(|last| now.saturating_duration_since(last) >= STREAM_TIMEOUT)
        {
            return Err(Violation::Late);
        }
        self.last_event = Some(now);
        if event.reset {
            self.partial_snapshot = Some(C::default());
            self.snapshot_filtered = false;
        }
        self.snapshot_filtered |= event.filtered;

        let target = match (&mut self.partial_snapshot, &mut self.content) {
            (Some(partial_snapshot), _) => partial_snapshot,
            (None, Some(whole)) if self.up => whole,
            _ => return Err(Violation::NoSnapshot),
        };
        let changed = match event.change {
            None => false,
            Some(Change::Heartbeat(beat)) => {
                let contact = Duration::from_millis(beat.last_contact_ms);
                self.lags_since = lags_since(now, contact, self.confirmed_at.unwrap_or(now));
                false
            }
            Some(change) => {
                if !target.apply(change) {
                    return Err(Violation::Topic);
                }
                true
            }
        };

        if self.partial_snapshot.is_some() {
            if !event.complete {
                return Ok(Effect::Quiet);
            }
            let age = std::mem::take(&mut self.snapshot_age);
            let whole = self.partial_snapshot.take();
            let is_absent = whole.as_ref().is_some_and(C::is_absent);
            // An old snapshot cannot prove that the subject does not exist now.
            if is_absent && !age.is_zero() {
                return Ok(Effect::Quiet);
            }

            self.content = whole;
            self.index = event.index;
            self.filtered = self.snapshot_filtered;
            self.up = true;
            self.behind = !age.is_zero() || self.lags_since.is_some();
            self.confirmed_at = self.lags_since.or(now.checked_sub(age));
            self.down = None;
            self.is_absent = is_absent;
            return Ok(Effect::Publish);
        }

        // The changes of a restore have a lower index, by which blocking queries notice it.
        if changed || event.index > self.index {
            self.index = event.index;
        }
        self.filtered |= event.filtered;
        // A server that catches up sends changes of long ago. Only a heartbeat says that it is
        // current again.
        if let Some(then) = self.lags_since {
            let age_changed = self.mark_lagging(then);
            return Ok(if changed || age_changed {
                Effect::Publish
            } else {
                Effect::Quiet
            });
        }

        // Only complete content gets here: a partial snapshot does not confirm what is served
        // meanwhile.
        self.confirmed_at = Some(now);
        // The view of a remote node has heartbeats of its own, which a deleted node must not cost.
        self.is_absent |=
            C::KIND == TopicKind::Node && self.content.as_ref().is_some_and(C::is_absent);
        let was_behind = std::mem::take(&mut self.behind);
        Ok(if changed || was_behind {
            Effect::Publish
        } else {
            Effect::Quiet
        })
    }

    /// The stream was silent for [`STALE_THRESHOLD`].
    pub fn silent(&mut self) -> Effect {
        let was_current = self.up && !self.behind;
        self.behind |= self.up;
        if was_current {
            Effect::Publish
        } else {
            Effect::Quiet
        }
    }

    /// The content is complete only as of this time, like the data of its server. Returns whether
    /// that changes its age for readers.
    fn mark_lagging(&mut self, then: Instant) -> bool {
        let is_known = self.confirmed_at.is_some_and(|confirmed_at| {
            confirmed_at
                .max(then)
                .duration_since(confirmed_at.min(then))
                < HEARTBEAT_TRANSIT_TOLERANCE
        });
        if self.behind && is_known {
            return false;
        }
        self.behind = true;
        self.confirmed_at = Some(then);
        true
    }

    /// The stream ended, was silent for [`STREAM_TIMEOUT`], or could not be opened.
    pub fn broken(&mut self, reason: Reason) -> Effect {
        self.partial_snapshot = None;
        self.last_event = None;
        let was_up = std::mem::take(&mut self.up);
        self.behind = false;
        let before = self.down.replace(reason);
        if was_up || (self.has_content() && before != Some(reason)) {
            Effect::Publish
        } else {
            Effect::Quiet
        }
    }

    /// Whether the stream has said that the subject does not exist, so that the stream can be
    /// closed.
    pub fn is_absent(&self) -> bool {
        self.is_absent && self.is_empty()
    }

    /// Whether the stream is up, and its content is empty.
    pub fn is_empty(&self) -> bool {
        self.up && self.content.as_ref().is_some_and(C::is_absent)
    }

    /// Whether the content is current, and no snapshot is arriving.
    pub fn is_steady(&self) -> bool {
        self.up && !self.behind && self.partial_snapshot.is_none()
    }

    /// Whether there is content to serve.
    pub fn has_content(&self) -> bool {
        self.content.is_some()
    }

    /// Maximum age of content that may replace the current one; `None`: nothing may. Copies of one
    /// stream differ by less than [`STALE_THRESHOLD`].
    pub fn max_replacement_age(&self, now: Instant) -> Option<Duration> {
        if !self.has_content() {
            return Some(Duration::MAX);
        }
        now.saturating_duration_since(self.confirmed_at?)
            .checked_sub(STALE_THRESHOLD)
    }

    pub fn state(&self) -> State<C::Value> {
        State {
            value: self.content.as_ref().map(C::value),
            index: self.index,
            filtered: self.filtered,
            up: self.up,
            behind: self.behind,
            confirmed_at: self.confirmed_at,
            down: self.down,
        }
    }

    /// Panics if an invariant of this module does not hold. For simulations and tests; the product
    /// never calls it.
    pub fn check_invariants(&self) {
        if self.up {
            assert!(
                self.has_content(),
                "the stream is up without a complete snapshot"
            );
            assert_eq!(
                self.down, None,
                "the stream is up, but has a reason to be down"
            );
            assert!(
                self.behind || self.confirmed_at.is_some(),
                "the content is current, but was never confirmed"
            );
        } else {
            assert!(!self.behind, "a stream that is down counts as behind");
        }

        if !self.has_content() {
            assert_eq!(
                self.confirmed_at, None,
                "a view without content has a time of confirmation"
            );
            assert!(
                !self.is_absent,
                "the subject counts as absent without a snapshot"
            );
        }
        assert!(
            self.partial_snapshot.is_none() || self.last_event.is_some(),
            "a partial snapshot outlived its stream"
        );
    }
}

/// Delay before retry `attempt` (from 1): doubles from 50 ms to 5 s, with jitter down to half of it
/// (`jitter` in 0..=1).
pub fn backoff(attempt: u32, jitter: f64) -> Duration {
    causeway_util::backoff::delay(
        Duration::from_millis(50),
        Duration::from_secs(5),
        attempt,
        jitter,
    )
}

#[cfg(test)]
mod tests;
