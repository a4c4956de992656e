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
//! # Failures
//!
//! An event that cannot be used is a [`Violation`], and leaves the published content as it was. The
//! task then calls [`Machine::broken`], and subscribes again after a [`backoff`].

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use causeway_proto::catalog::{Node, ServiceHealth};
use causeway_proto::rejection::Reason;
use causeway_proto::view::view_event::Change;
use causeway_proto::view::{NamesChange, NodeChange, ServiceHealthChange, TopicKind, ViewEvent};

/// A stream that is silent for this long counts as broken. Servers send a heartbeat at least once a
/// second.
pub const STREAM_TIMEOUT: Duration = Duration::from_secs(4);
/// A stream that is silent for this long is not broken yet, but its content no longer counts as
/// current.
pub const STALE_THRESHOLD: Duration = Duration::from_secs(2);
/// Heartbeats of a server without a leader all imply the same time of last contact, give or take
/// their time in flight.
const HEARTBEAT_TRANSIT_TOLERANCE: Duration = Duration::from_millis(500);
/// A server that does not know the age of its data sends a larger value.
const UNKNOWN_AGE_THRESHOLD: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

/// The instances of one service with their nodes and checks.
#[derive(Debug, Default, Clone)]
pub struct ServiceView {
    /// Sorted by node name in lower case, then service ID.
    pub instances: Vec<Arc<ServiceHealth>>,
}

/// One node.
#[derive(Debug, Default, Clone)]
pub struct NodeView {
    /// `None`: the node does not exist.
    pub node: Option<Arc<Node>>,
}

/// The names of all services of a datacenter.
#[derive(Debug, Default, Clone)]
pub struct NamesView {
    by_lower: HashMap<Box<str>, Arc<str>>,
}

impl NamesView {
    /// The name as it was registered. Case is ignored, as in Consul.
    pub fn find(&self, lower: &str) -> Option<&Arc<str>> {
        self.by_lower.get(lower)
    }

    /// All names, in no particular order.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<str>> {
        self.by_lower.values()
    }

    /// Number of names.
    pub fn len(&self) -> usize {
        self.by_lower.len()
    }

    /// Whether the list is empty.
    pub fn is_empty(&self) -> bool {
        self.by_lower.is_empty()
    }
}

/// Content of a view: how changes apply to it, and the value that readers get.
pub trait Content: Default + Clone + Send + 'static {
    /// The value for readers.
    type Value: Send + Sync + 'static;
    /// The topic of the stream.
    const KIND: TopicKind;
    /// Applies one change. `false`: the change belongs to another topic.
    fn apply(&mut self, change: Change) -> bool;
    /// The current value for readers.
    fn value(&self) -> Self::Value;
    /// Whether the subject does not exist, so that its stream can be closed.
    fn is_absent(&self) -> bool;
    /// The change that turns empty content into this value.
    fn to_snapshot(value: &Self::Value) -> Change;
}

/// Content of a service's view, by node name and service ID. The catalog ignores the case of the
/// former.
#[derive(Debug, Default, Clone)]
pub struct ServiceContent(BTreeMap<(String, String), Arc<ServiceHealth>>);

impl Content for ServiceContent {
    type Value = ServiceView;
    const KIND: TopicKind = TopicKind::ServiceHealth;

    fn apply(&mut self, change: Change) -> bool {
        let Change::ServiceHealth(change) = change else {
            return false;
        };
        for gone in change.remove {
            self.0.remove(&(gone.node.to_lowercase(), gone.service_id));
        }
        for mut instance in change.upsert {
            // Decoding leaves room for four checks, which takes more memory than all the rest.
            instance.checks.shrink_to_fit();
            let node = instance
                .node
                .as_ref()
                .map(|n| n.name.to_lowercase())
                .unwrap_or_default();
            let id = instance
                .service
                .as_ref()
                .map(|s| s.id.clone())
                .unwrap_or_default();
            self.0.insert((node, id), Arc::new(instance));
        }
        true
    }

    fn value(&self) -> ServiceView {
        ServiceView {
            instances: self.0.values().cloned().collect(),
        }
    }

    fn is_absent(&self) -> bool {
        self.0.is_empty()
    }

    fn to_snapshot(value: &ServiceView) -> Change {
        let upsert = value
            .instances
            .iter()
            .map(|instance| ServiceHealth::clone(instance))
            .collect();
        Change::ServiceHealth(ServiceHealthChange {
            upsert,
            remove: Vec::new(),
        })
    }
}

/// Content of a node's view.
#[derive(Debug, Default, Clone)]
pub struct NodeContent(Option<Arc<Node>>);

impl Content for NodeContent {
    type Value = NodeView;
    const KIND: TopicKind = TopicKind::Node;

    fn apply(&mut self, change: Change) -> bool {
        let Change::Node(change) = change else {
            return false;
        };
        self.0 = change.node.map(Arc::new);
        true
    }

    fn value(&self) -> NodeView {
        NodeView {
            node: self.0.clone(),
        }
    }

    fn is_absent(&self) -> bool {
        self.0.is_none()
    }

    fn to_snapshot(value: &NodeView) -> Change {
        Change::Node(NodeChange {
            node: value.node.as_deref().cloned(),
        })
    }
}

/// Content of the view of all service names, by the name in lower case.
#[derive(Debug, Default, Clone)]
pub struct NamesContent(BTreeMap<Box<str>, Arc<str>>);

impl Content for NamesContent {
    type Value = NamesView;
    const KIND: TopicKind = TopicKind::ServiceNames;

    fn apply(&mut self, change: Change) -> bool {
        let Change::Names(change) = change else {
            return false;
        };
        for gone in change.remove {
            let lower = gone.to_lowercase();
            if self
                .0
                .get(lower.as_str())
                .is_some_and(|registered| **registered == *gone)
            {
                self.0.remove(lower.as_str());
            }
        }
        for name in change.upsert {
            self.0.insert(name.to_lowercase().into(), name.into());
        }
        true
    }

    fn value(&self) -> NamesView {
        NamesView {
            by_lower: self.0.iter().map(|(k, v)| (k.clone(), v.clone())).collect(),
        }
    }

    fn is_absent(&self) -> bool {
        false
    }

    fn to_snapshot(value: &NamesView) -> Change {
        Change::Names(NamesChange {
            upsert: value.iter().map(|name| name.to_string()).collect(),
            remove: Vec::new(),
        })
    }
}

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
    pub value: Option<Arc<T>>,
    /// The topic's index at the server of the stream.
    pub index: u64,
    /// Whether the stream is up.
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
            up,
            behind,
            confirmed_at: heard,
            down,
            ..
        } = *self;
        Self {
            value: self.value.clone(),
            index,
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

    /// Handles one event of the stream.
    pub fn handle(&mut self, now: Instant, event: ViewEvent) -> Result<Effect, Violation> {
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
        }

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
            self.up = true;
            self.behind = !age.is_zero() || self.lags_since.is_some();
            self.confirmed_at = self.lags_since.or(now.checked_sub(age));
            self.down = None;
            self.is_absent = is_absent;
            return Ok(Effect::Publish);
        }

        self.index = self.index.max(event.index);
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
        self.is_absent && self.up && self.content.as_ref().is_some_and(C::is_absent)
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

    /// The state to publish.
    pub fn state(&self) -> State<C::Value> {
        State {
            value: self
                .content
                .as_ref()
                .map(|content| Arc::new(content.value())),
            index: self.index,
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
