//! State machine of one view: takes stream events, returns what to publish. No clock, no tasks.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use causeway_proto::catalog::{Node, ServiceHealth};
use causeway_proto::rejection::Reason;
use causeway_proto::view::view_event::Change;
use causeway_proto::view::{NamesChange, NodeChange, ServiceHealthChange, TopicKind, ViewEvent};

/// A stream that is silent for this long counts as broken. Servers send a heartbeat at least once a second.
// rename-later: STREAM_TIMEOUT
pub const SILENCE: Duration = Duration::from_secs(4);
/// A stream that is silent for this long is not broken yet, but its content no longer counts as current.
// rename-later: STALE_THRESHOLD
pub const BEHIND: Duration = Duration::from_secs(2);
/// Heartbeats of a server without a leader all imply the same time of last contact, give or take their time in flight.
const HEARTBEAT_TRANSIT_TOLERANCE: Duration = Duration::from_millis(500);
/// A server that does not know the age of its data sends a larger value.
const UNKNOWN_AGE_THRESHOLD: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

/// The instances of one service with their nodes and checks.
#[derive(Debug, Default, Clone)]
pub struct ServiceView {
    /// Sorted by node name, then service ID.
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

/// Content of a service's view, by node name and service ID.
#[derive(Debug, Default, Clone)]
pub struct ServiceContent(BTreeMap<(String, String), Arc<ServiceHealth>>);

impl Content for ServiceContent {
    type Value = ServiceView;
    const KIND: TopicKind = TopicKind::ServiceHealth;

    fn apply(&mut self, change: Change) -> bool {
        let Change::ServiceHealth(change) = change else { return false };
        for gone in change.remove {
            self.0.remove(&(gone.node, gone.service_id));
        }
        for instance in change.upsert {
            let node = instance.node.as_ref().map(|n| n.name.clone()).unwrap_or_default();
            let id = instance.service.as_ref().map(|s| s.id.clone()).unwrap_or_default();
            self.0.insert((node, id), Arc::new(instance));
        }
        true
    }

    fn value(&self) -> ServiceView {
        ServiceView { instances: self.0.values().cloned().collect() }
    }

    fn is_absent(&self) -> bool {
        self.0.is_empty()
    }

    fn to_snapshot(value: &ServiceView) -> Change {
        let upsert = value.instances.iter().map(|instance| ServiceHealth::clone(instance)).collect();
        Change::ServiceHealth(ServiceHealthChange { upsert, remove: Vec::new() })
    }
}

/// Content of a node's view.
#[derive(Debug, Default, Clone)]
pub struct NodeContent(Option<Arc<Node>>);

impl Content for NodeContent {
    type Value = NodeView;
    const KIND: TopicKind = TopicKind::Node;

    fn apply(&mut self, change: Change) -> bool {
        let Change::Node(change) = change else { return false };
        self.0 = change.node.map(Arc::new);
        true
    }

    fn value(&self) -> NodeView {
        NodeView { node: self.0.clone() }
    }

    fn is_absent(&self) -> bool {
        self.0.is_none()
    }

    fn to_snapshot(value: &NodeView) -> Change {
        Change::Node(NodeChange { node: value.node.as_deref().cloned() })
    }
}

/// Content of the view of all service names, by the name in lower case.
#[derive(Debug, Default, Clone)]
pub struct NamesContent(BTreeMap<Box<str>, Arc<str>>);

impl Content for NamesContent {
    type Value = NamesView;
    const KIND: TopicKind = TopicKind::ServiceNames;

    fn apply(&mut self, change: Change) -> bool {
        let Change::Names(change) = change else { return false };
        for gone in change.remove {
            let lower = gone.to_lowercase();
            if self.0.get(lower.as_str()).is_some_and(|registered| **registered == *gone) {
                self.0.remove(lower.as_str());
            }
        }
        for name in change.upsert {
            self.0.insert(name.to_lowercase().into(), name.into());
        }
        true
    }

    fn value(&self) -> NamesView {
        NamesView { by_lower: self.0.iter().map(|(k, v)| (k.clone(), v.clone())).collect() }
    }

    fn is_absent(&self) -> bool {
        false
    }

    fn to_snapshot(value: &NamesView) -> Change {
        Change::Names(NamesChange { upsert: value.iter().map(|name| name.to_string()).collect(), remove: Vec::new() })
    }
}

/// Why an event cannot be used. The stream must be opened again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    /// It was read [`SILENCE`] after the previous one. A process that was paused reads such events before its timers run.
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
    // rename-later: confirmed_at
    pub heard: Option<Instant>,
    /// Why the stream is down; `None` while it is up and before the first one.
    pub down: Option<Reason>,
}

impl<T> Clone for State<T> {
    fn clone(&self) -> Self {
        let Self { index, up, behind, heard, down, .. } = *self;
        Self { value: self.value.clone(), index, up, behind, heard, down }
    }
}

impl<T> State<T> {
    /// Time since the stream last confirmed the content; `None` while it is current.
    pub fn age(&self, now: Instant) -> Option<Duration> {
        (!self.up || self.behind).then(|| age(now, self.heard))
    }
}

pub(super) fn age(now: Instant, heard: Option<Instant>) -> Duration {
    heard.map_or(Duration::MAX, |at| now.saturating_duration_since(at))
}

/// State machine of one view.
#[derive(Debug, Default)]
pub struct Machine<C> {
    /// The last complete snapshot with its deltas. It stays in use while a new snapshot arrives.
    // rename: content
    whole: Option<C>,
    /// The snapshot that is arriving.
    partial_snapshot: Option<C>,
    index: u64,
    up: bool,
    behind: bool,
    // rename: confirmed_at
    heard: Option<Instant>,
    down: Option<Reason>,
    is_absent: bool,
    /// Age of the snapshot that the stream starts with.
    // rename: snapshot_age
    age: Duration,
    /// When the stream was opened or last sent an event.
    last_event: Option<Instant>,
    /// While the server of the stream says that it lags behind its leader: the time as of which its data is complete.
    lags_since: Option<Instant>,
}

/// The time as of which the data of a server is complete, if it reported a staleness of `contact` at `now` and that is too much to count as
/// current. `unknown`: in its place, if the server cannot tell.
fn lags_since(now: Instant, contact: Duration, unknown: Instant) -> Option<Instant> {
    (contact > BEHIND).then(|| now.checked_sub(contact).filter(|_| contact < UNKNOWN_AGE_THRESHOLD).unwrap_or(unknown))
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
            whole: None,
            partial_snapshot: None,
            index: 0,
            up: false,
            behind: false,
            heard: None,
            down: None,
            is_absent: false,
            age: Duration::ZERO,
            last_event: None,
            lags_since: None,
        }
    }

    /// A view with saved content, which was last confirmed at `heard`.
    pub fn restored(event: ViewEvent, heard: Instant) -> Self {
        let mut content = C::default();
        let whole = event.change.is_some_and(|change| content.apply(change)).then_some(content);
        Self { index: event.index, heard: whole.is_some().then_some(heard), whole, ..Self::new() }
    }

    /// A stream was opened. It starts with a snapshot of this age, from a server that reported a staleness of `contact` then.
    pub fn opened(&mut self, now: Instant, age: Duration, contact: Duration) {
        let then = now.checked_sub(age).unwrap_or(now);
        (self.age, self.last_event, self.lags_since) = (age, Some(now), lags_since(then, contact, then));
    }

    /// Handles one event of the stream.
    pub fn handle(&mut self, now: Instant, event: ViewEvent) -> Result<Effect, Violation> {
        // The event may have arrived at any time since the previous one, so it does not prove that the content is current.
        if self.last_event.is_some_and(|last| now.saturating_duration_since(last) >= SILENCE) {
            return Err(Violation::Late);
        }
        self.last_event = Some(now);
        if event.reset {
            self.partial_snapshot = Some(C::default());
        }
        let target = match (&mut self.partial_snapshot, &mut self.whole) {
            (Some(partial_snapshot), _) => partial_snapshot,
            (None, Some(whole)) if self.up => whole,
            _ => return Err(Violation::NoSnapshot),
        };
        let changed = match event.change {
            None => false,
            Some(Change::Heartbeat(beat)) => {
                let contact = Duration::from_millis(beat.last_contact_ms);
                self.lags_since = lags_since(now, contact, self.heard.unwrap_or(now));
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
            let age = std::mem::take(&mut self.age);
            let whole = self.partial_snapshot.take();
            let is_absent = whole.as_ref().is_some_and(C::is_absent);
            // An old snapshot cannot prove that the subject does not exist now.
            if is_absent && !age.is_zero() {
                return Ok(Effect::Quiet);
            }
            self.whole = whole;
            self.index = event.index;
            self.up = true;
            self.behind = !age.is_zero() || self.lags_since.is_some();
            self.heard = self.lags_since.or(now.checked_sub(age));
            self.down = None;
            self.is_absent = is_absent;
            return Ok(Effect::Publish);
        }
        self.index = self.index.max(event.index);
        // A server that catches up sends changes of long ago. Only a heartbeat says that it is current again.
        if let Some(then) = self.lags_since {
            let age_changed = self.lag(then);
            return Ok(if changed || age_changed { Effect::Publish } else { Effect::Quiet });
        }
        // Only complete content gets here: a partial snapshot does not confirm what is served meanwhile.
        self.heard = Some(now);
        let was_behind = std::mem::take(&mut self.behind);
        Ok(if changed || was_behind { Effect::Publish } else { Effect::Quiet })
    }

    /// The stream was silent for [`BEHIND`].
    pub fn silent(&mut self) -> Effect {
        let was_current = self.up && !self.behind;
        self.behind |= self.up;
        if was_current { Effect::Publish } else { Effect::Quiet }
    }

    /// The content is complete only as of this time, like the data of its server. Returns whether that is news for readers.
    // rename: mark_lagging
    fn lag(&mut self, then: Instant) -> bool {
        let is_known = self
            .heard
            .is_some_and(|heard| heard.max(then).duration_since(heard.min(then)) < HEARTBEAT_TRANSIT_TOLERANCE);
        if self.behind && is_known {
            return false;
        }
        (self.behind, self.heard) = (true, Some(then));
        true
    }

    /// The stream ended, was silent for [`SILENCE`], or could not be opened.
    pub fn broken(&mut self, reason: Reason) -> Effect {
        (self.partial_snapshot, self.last_event) = (None, None);
        let was_up = std::mem::take(&mut self.up);
        self.behind = false;
        let before = self.down.replace(reason);
        if was_up || (self.is_whole() && before != Some(reason)) { Effect::Publish } else { Effect::Quiet }
    }

    /// Whether the last snapshot said that the subject does not exist, so that the stream can be closed.
    pub fn is_absent(&self) -> bool {
        self.is_absent
    }

    /// Whether there is content to serve.
    // rename-later: has_content
    pub fn is_whole(&self) -> bool {
        self.whole.is_some()
    }

    /// Maximum age of content that may replace the current one; `None`: nothing may. Copies of one stream differ by less than
    /// [`BEHIND`].
    // rename: max_replacement_age
    pub fn replaceable(&self, now: Instant) -> Option<Duration> {
        if !self.is_whole() {
            return Some(Duration::MAX);
        }
        now.saturating_duration_since(self.heard?).checked_sub(BEHIND)
    }

    /// The state to publish.
    pub fn state(&self) -> State<C::Value> {
        State {
            value: self.whole.as_ref().map(|w| Arc::new(w.value())),
            index: self.index,
            up: self.up,
            behind: self.behind,
            heard: self.heard,
            down: self.down,
        }
    }
}

/// Pause before retry `attempt` (from 1): doubles from 50 ms to 5 s, with jitter down to half of it (`jitter` in 0..=1).
pub fn backoff(attempt: u32, jitter: f64) -> Duration {
    causeway_util::backoff::pause(Duration::from_millis(50), Duration::from_secs(5), attempt, jitter)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::disallowed_methods, reason = "a test's clock")]
    use causeway_proto::catalog::Service;
    use causeway_proto::view::{Heartbeat, InstanceKey, NamesChange, NodeChange, ServiceHealthChange};

    use super::*;

    fn instance(node: &str, id: &str, port: i32) -> ServiceHealth {
        ServiceHealth {
            node: Some(Node { name: node.into(), ..Node::default() }),
            service: Some(Service { id: id.into(), port, ..Service::default() }),
            checks: Vec::new(),
        }
    }
    fn event(index: u64, reset: bool, complete: bool, change: Change) -> ViewEvent {
        ViewEvent { index, reset, complete, change: Some(change) }
    }
    fn upsert(node: &str, port: i32) -> Change {
        Change::ServiceHealth(ServiceHealthChange { upsert: vec![instance(node, "w", port)], remove: vec![] })
    }
    fn ports(m: &Machine<ServiceContent>) -> Vec<i32> {
        let state = m.state();
        let Some(view) = state.value else { return vec![] };
        view.instances.iter().map(|i| i.service.as_ref().unwrap().port).collect()
    }

    #[test]
    fn snapshot_then_deltas() {
        let t = Instant::now();
        let mut m = Machine::<ServiceContent>::new();
        assert_eq!(m.handle(t, event(5, true, false, upsert("a", 1))), Ok(Effect::Quiet));
        assert!(!m.is_whole());
        assert_eq!(m.handle(t, event(5, false, true, upsert("b", 2))), Ok(Effect::Publish));
        assert_eq!(ports(&m), [1, 2]);
        assert_eq!(m.handle(t, event(6, false, false, upsert("a", 3))), Ok(Effect::Publish));
        let gone = InstanceKey { node: "b".into(), service_id: "w".into() };
        let remove = Change::ServiceHealth(ServiceHealthChange { upsert: vec![], remove: vec![gone] });
        assert_eq!(m.handle(t, event(7, false, false, remove)), Ok(Effect::Publish));
        assert_eq!((ports(&m), m.state().index), (vec![3], 7));
        assert_eq!(m.handle(t, event(9, false, false, Change::Heartbeat(Heartbeat::default()))), Ok(Effect::Quiet));
        assert_eq!(m.state().age(t), None);
    }

    #[test]
    fn old_content_stays_until_the_new_snapshot_is_whole() {
        let t = Instant::now();
        let mut m = Machine::<ServiceContent>::new();
        m.handle(t, event(5, true, true, upsert("a", 1))).unwrap();
        assert_eq!(m.broken(Reason::Unreachable), Effect::Publish);
        assert_eq!(m.broken(Reason::Unreachable), Effect::Quiet);
        assert_eq!(m.state().age(t + Duration::from_secs(7)), Some(Duration::from_secs(7)));
        assert_eq!(m.handle(t, event(1, true, false, upsert("b", 2))), Ok(Effect::Quiet));
        assert_eq!(ports(&m), [1]);
        assert!(!m.state().up);
        m.broken(Reason::Unreachable);
        // A partial snapshot is dropped with its stream.
        assert_eq!(m.handle(t, event(9, false, true, upsert("c", 3))), Err(Violation::NoSnapshot));
        m.handle(t, event(1, true, true, upsert("d", 4))).unwrap();
        assert_eq!((ports(&m), m.state().index), (vec![4], 1));
    }

    #[test]
    fn the_age_counts_from_what_was_last_heard() {
        let t = Instant::now();
        let at = |s| t + Duration::from_secs(s);
        let age = |m: &Machine<ServiceContent>, s| m.state().age(at(s)).map(|age| age.as_secs());
        let beat = || event(5, false, false, Change::Heartbeat(Heartbeat::default()));
        let mut m = Machine::<ServiceContent>::new();
        m.handle(t, event(5, true, true, upsert("a", 1))).unwrap();
        // Silent: not broken yet, but readers see an age.
        m.handle(at(3), beat()).unwrap();
        assert_eq!((m.silent(), m.silent()), (Effect::Publish, Effect::Quiet));
        assert!(m.state().up);
        assert_eq!((age(&m, 5), m.state().down), (Some(2), None));
        // Any event makes the content current again.
        assert_eq!((m.handle(at(6), beat()), age(&m, 7)), (Ok(Effect::Publish), None));
        // The server has lost its leader: the content is as old as the server's data.
        let cut_off = |ms| event(5, false, false, Change::Heartbeat(Heartbeat { last_contact_ms: ms }));
        assert_eq!((m.handle(at(7), cut_off(60_000)), age(&m, 8)), (Ok(Effect::Publish), Some(61)));
        assert_eq!((m.handle(at(8), cut_off(61_010)), age(&m, 8)), (Ok(Effect::Quiet), Some(61)));
        // Another server has newer data. A third does not know the age of its data: the known age stays.
        assert_eq!((m.handle(at(8), cut_off(2000 + 1)), age(&m, 8)), (Ok(Effect::Publish), Some(2)));
        assert_eq!((m.handle(at(8), cut_off(i64::MAX as u64 / 1_000_000)), age(&m, 8)), (Ok(Effect::Quiet), Some(2)));
        // Broken, long after the last event.
        m.silent();
        m.broken(Reason::Unreachable);
        assert_eq!((age(&m, 11), m.silent()), (Some(5), Effect::Quiet));
        // Neither failed attempts to reconnect nor a partial snapshot lower the age.
        m.broken(Reason::Unreachable);
        m.handle(at(20), event(6, true, false, upsert("b", 2))).unwrap();
        m.handle(at(21), beat()).unwrap();
        assert_eq!(m.broken(Reason::Draining), Effect::Publish);
        assert_eq!(age(&m, 31), Some(25));
        m.handle(at(40), event(6, true, true, upsert("b", 2))).unwrap();
        assert_eq!(age(&m, 41), None);
    }

    /// Content of an unreachable datacenter, as a gateway last had it.
    #[test]
    fn content_that_is_old_from_the_start_says_so() {
        let (t, old) = (Instant::now() + Duration::from_secs(3600), Duration::from_secs(60));
        let mut m = Machine::<ServiceContent>::new();
        m.opened(t, old, Duration::ZERO);
        assert_eq!(m.handle(t, event(5, true, true, upsert("a", 1))), Ok(Effect::Publish));
        assert_eq!((ports(&m), m.state().age(t)), (vec![1], Some(old)));
        m.broken(Reason::Unreachable);
        assert_eq!((m.state().age(t), m.state().down), (Some(old), Some(Reason::Unreachable)));
        // The next stream is current.
        m.opened(t, Duration::ZERO, Duration::ZERO);
        m.handle(t, event(6, true, true, upsert("a", 2))).unwrap();
        assert_eq!((ports(&m), m.state().age(t)), (vec![2], None));
        let mut m = Machine::<NodeContent>::new();
        m.opened(t, old, Duration::ZERO);
        assert_eq!(m.handle(t, event(5, true, true, Change::Node(NodeChange { node: None }))), Ok(Effect::Quiet));
        assert!(!m.is_whole() && !m.is_absent(), "there may be one now");
    }

    /// The first lookup is answered from the snapshot, before a heartbeat is read.
    #[test]
    fn a_snapshot_is_as_old_as_the_data_of_its_server() {
        let (t, seconds) = (Instant::now() + Duration::from_secs(3600), Duration::from_secs);
        for (age, contact, expected) in [(0, 1, None), (0, 60, Some(60)), (30, 60, Some(90)), (30, u64::MAX, Some(30))]
        {
            let mut m = Machine::<ServiceContent>::new();
            m.opened(t, seconds(age), seconds(contact));
            assert_eq!(m.handle(t, event(5, true, true, upsert("a", 1))), Ok(Effect::Publish));
            assert_eq!(m.state().age(t), expected.map(seconds), "{age} s, {contact} s");
        }
    }

    /// A server that was away applies what it missed step by step, and publishes each step.
    #[test]
    fn changes_from_a_server_that_catches_up_confirm_nothing() {
        let (t, old) = (Instant::now() + Duration::from_secs(3600), Duration::from_secs(60));
        let beat = |last_contact_ms| event(5, false, false, Change::Heartbeat(Heartbeat { last_contact_ms }));
        let mut m = Machine::<ServiceContent>::new();
        m.handle(t, event(5, true, true, upsert("a", 1))).unwrap();
        m.handle(t, beat(60_000)).unwrap();
        assert_eq!(m.handle(t, event(6, false, true, upsert("a", 2))), Ok(Effect::Publish));
        assert_eq!((ports(&m), m.state().age(t)), (vec![2], Some(old)));
        // A subscriber that is too slow for the changes gets a snapshot.
        assert_eq!(m.handle(t, event(7, true, true, upsert("a", 3))), Ok(Effect::Publish));
        assert_eq!((ports(&m), m.state().age(t)), (vec![3], Some(old)));
        assert_eq!(m.handle(t, beat(10)), Ok(Effect::Publish));
        assert_eq!(m.state().age(t), None);
    }

    /// A process that was paused first reads the events that arrived before and during the pause.
    #[test]
    fn events_that_waited_through_a_pause_confirm_nothing() {
        let t = Instant::now();
        let woken = t + Duration::from_secs(60);
        let mut m = Machine::<ServiceContent>::new();
        m.opened(t, Duration::ZERO, Duration::ZERO);
        assert_eq!(m.handle(woken, event(5, true, true, upsert("a", 1))), Err(Violation::Late));
        m.broken(Violation::Late.reason());
        assert!(!m.is_whole());
        m.opened(t, Duration::ZERO, Duration::ZERO);
        m.handle(t, event(5, true, true, upsert("a", 1))).unwrap();
        let beat = event(5, false, false, Change::Heartbeat(Heartbeat::default()));
        assert_eq!(m.handle(woken, beat), Err(Violation::Late));
        assert_eq!(m.broken(Violation::Late.reason()), Effect::Publish);
        assert_eq!((ports(&m), m.state().age(woken)), (vec![1], Some(Duration::from_secs(60))));
        // The next stream is current.
        m.opened(woken, Duration::ZERO, Duration::ZERO);
        m.handle(woken, event(6, true, true, upsert("a", 2))).unwrap();
        assert_eq!((ports(&m), m.state().age(woken)), (vec![2], None));
    }

    #[test]
    fn foreign_changes_and_missing_snapshots_are_refused() {
        let t = Instant::now();
        let mut m = Machine::<ServiceContent>::new();
        assert_eq!(m.handle(t, event(1, false, false, upsert("a", 1))), Err(Violation::NoSnapshot));
        let names = Change::Names(NamesChange::default());
        assert_eq!(m.handle(t, event(1, true, true, names)), Err(Violation::Topic));
    }

    #[test]
    fn names_ignore_case() {
        let t = Instant::now();
        let mut m = Machine::<NamesContent>::new();
        let names = |up: &[&str], down: &[&str]| {
            Change::Names(NamesChange {
                upsert: up.iter().map(|s| (*s).into()).collect(),
                remove: down.iter().map(|s| (*s).into()).collect(),
            })
        };
        m.handle(t, event(1, true, true, names(&["Web", "db"], &[]))).unwrap();
        let value = m.state().value.unwrap();
        assert_eq!(value.find("web").map(|n| &**n), Some("Web"));
        assert_eq!(value.find("nope"), None);
        m.handle(t, event(1, false, false, names(&[], &["Web"]))).unwrap();
        assert_eq!(m.state().value.unwrap().find("web"), None);
    }

    #[test]
    fn a_node_that_is_not_there_is_absent() {
        let t = Instant::now();
        let mut m = Machine::<NodeContent>::new();
        m.handle(t, event(1, true, true, Change::Node(NodeChange { node: None }))).unwrap();
        assert!(m.is_absent());
    }

    #[test]
    fn backoff_is_bounded() {
        assert_eq!(backoff(1, 1.0), Duration::from_millis(50));
        assert_eq!(backoff(1, 0.0), Duration::from_millis(25));
        assert_eq!(backoff(u32::MAX, 1.0), Duration::from_secs(5));
    }

    /// After any order of snapshots, deltas and breaks, the view has the content of a simple model.
    #[test]
    fn model() {
        use rand::{RngExt, SeedableRng};
        for seed in 0..200_u64 {
            let mut rng = rand::rngs::StdRng::seed_from_u64(seed);
            let t = Instant::now();
            let mut m = Machine::<ServiceContent>::new();
            let mut model: Option<BTreeMap<String, i32>> = None;
            let mut up = false;
            for step in 0..60 {
                match rng.random_range(0..10) {
                    0 => {
                        m.broken(Reason::Unreachable);
                        up = false;
                    }
                    1 => {
                        let mut new = BTreeMap::new();
                        let parts = rng.random_range(1..4);
                        for part in 0..parts {
                            let (node, port) = (format!("n{}", rng.random_range(0..5)), step * 10 + part);
                            new.insert(node.clone(), port);
                            m.handle(t, event(1, part == 0, part + 1 == parts, upsert(&node, port))).unwrap();
                        }
                        (model, up) = (Some(new), true);
                    }
                    _ if up => {
                        let node = format!("n{}", rng.random_range(0..5));
                        m.handle(t, event(1, false, false, upsert(&node, step))).unwrap();
                        model.as_mut().unwrap().insert(node, step);
                    }
                    _ => {}
                }
                let want: Vec<i32> = model.iter().flat_map(|m| m.values().copied()).collect();
                assert_eq!((ports(&m), m.state().up), (want, up), "seed {seed} step {step}");
            }
        }
    }
}
