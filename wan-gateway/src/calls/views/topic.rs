//! The content of a remote topic, its latest changes, and the positions of its subscribers. Has no
//! clock and no tasks.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use causeway_proto::view::HeartbeatKind;
use causeway_rpc::view::{Content, Digests, Event, EventError, Update};
use tonic::Status;

use super::freshness::STALE_AFTER;

/// Changes are kept up to the size of the content, within these bounds. A subscriber that is further
/// behind gets a snapshot.
const MIN_LOG_BYTES: usize = 4 << 10;
const MAX_LOG_BYTES: usize = 64 << 10;

/// Position of a subscriber.
#[derive(Debug, Clone, Default)]
pub struct Position {
    /// The number of the next change; 0: the subscriber has no content.
    next: u64,
    /// Whether the headers of its response have given the age of its first snapshot.
    knows_age: bool,
    /// The events that come first, and the shared snapshot that they keep in memory.
    queued: VecDeque<Bytes>,
    snapshot: Option<Arc<Vec<Bytes>>>,
    beats: u64,
    /// Whether the subscriber understands standing heartbeats.
    may_stand: bool,
}

impl Position {
    /// Whether the subscriber needs a heartbeat of its own for each one of the bundle.
    pub(super) fn needs_every_beat(&self) -> bool {
        !self.may_stand
    }

    /// Makes the topic's last heartbeat due again.
    pub(super) fn repeat_beat(&mut self) {
        self.beats = self.beats.saturating_sub(1);
    }
}

/// Next item for a subscriber.
#[derive(Debug)]
pub enum Next {
    /// An event with its gRPC prefix.
    Event(Bytes),
    /// Nothing new.
    Wait,
    /// The view has ended.
    End(Status),
}

/// The state of a topic.
#[derive(Debug, Default)]
pub struct Topic {
    content: Option<Arc<Content>>,
    /// Its encoded events, while a subscriber is reading them.
    snapshot: Weak<Vec<Bytes>>,
    /// The latest changes, and the number of the first of them.
    log: VecDeque<Bytes>,
    first: u64,
    log_bytes: usize,
    /// The age that the last heartbeat has reported, and the number of heartbeats.
    lag: Duration,
    beats: u64,
    /// Set if the last update was a standing heartbeat, or its lapse.
    standing: Option<(HeartbeatKind, Duration)>,
    end: Option<Status>,
}

impl Topic {
    /// Applies the next update. Before the first snapshot, a heartbeat only keeps the subscribers
    /// waiting.
    pub fn take(&mut self, update: Update) -> Result<(), EventError> {
        self.standing = match update {
            Update::Partial => self.standing,
            Update::Standing(lag) => Some((HeartbeatKind::Standing, lag)),
            Update::Lapsed(age) => Some((HeartbeatKind::Lapsed, age)),
            _ => None,
        };
        match update {
            Update::Partial => {}
            Update::Lapsed(_) => self.beats += 1,
            Update::Heartbeat(lag) | Update::Standing(lag) => {
                self.lag = lag;
                self.beats += 1;
            }
            Update::Snapshot(content, lag) => {
                self.lag = lag;
                // Only a heartbeat ends the age that an earlier one has reported.
                self.beats += u64::from(self.content.is_some());
                if self.content.as_deref() != Some(&content) {
                    self.content = Some(Arc::new(content));
                    self.snapshot = Weak::new();
                    self.first += self.log.len() as u64 + 1;
                    (self.log, self.log_bytes) = Default::default();
                }
            }
            Update::Delta(event) => {
                // A change that fails takes the content with it.
                let mut content = self.content.take().ok_or(EventError::NoSnapshot)?;
                let bytes = event.to_bytes();
                Arc::make_mut(&mut content).apply(event)?;
                while self.log_bytes > content.bytes().clamp(MIN_LOG_BYTES, MAX_LOG_BYTES)
                    && let Some(oldest) = self.log.pop_front()
                {
                    self.log_bytes -= oldest.len();
                    self.first += 1;
                }
                self.log_bytes += bytes.len();
                self.log.push_back(bytes);
                self.content = Some(content);
                self.snapshot = Weak::new();
            }
        }
        Ok(())
    }

    /// Ends the view for all subscribers.
    pub fn finish(&mut self, status: Status) {
        self.end.get_or_insert(status);
    }

    /// The content, once a snapshot is complete.
    pub fn content(&self) -> Option<Arc<Content>> {
        self.content.clone()
    }

    /// Memory of the content and the changes, in bytes.
    pub fn bytes(&self) -> usize {
        self.content.as_deref().map_or(0, Content::bytes) + self.log_bytes
    }

    /// Position of a new subscriber: before the snapshot, after the last heartbeat unless that stands.
    pub fn subscribe(&self, may_stand: bool) -> Position {
        let stands = matches!(self.standing, Some((HeartbeatKind::Standing, _)));
        Position {
            knows_age: self.content.is_some(),
            beats: self.beats - u64::from(stands && may_stand),
            may_stand,
            ..Position::default()
        }
    }

    /// Returns the next item at a position. All content is returned before the end.
    pub fn next(&mut self, position: &mut Position) -> Next {
        if position.queued.is_empty() {
            position.snapshot = None;
            if position.next < self.first {
                self.queue_snapshot(position);
            }
        }
        if let Some(event) = position.queued.pop_front() {
            return Next::Event(event);
        }
        let offset = position.next.checked_sub(self.first);
        if let Some(change) = offset.and_then(|at| self.log.get(usize::try_from(at).ok()?)) {
            position.next += 1;
            return Next::Event(change.clone());
        }
        let is_due = std::mem::replace(&mut position.beats, self.beats) != self.beats;
        let event = match (self.standing, &self.end) {
            (Some((kind, age)), _) if is_due && position.may_stand => {
                Event::heartbeat_of(kind, age)
            }
            (_, Some(status)) => return Next::End(status.clone()),
            // Other subscribers notice the silence by themselves.
            (Some((HeartbeatKind::Lapsed, _)), _) => return Next::Wait,
            _ if !is_due => return Next::Wait,
            _ if self.content.is_some() => Event::heartbeat(self.lag),
            _ => Event::start(),
        };
        Next::Event(event.to_bytes())
    }

    fn queue_snapshot(&mut self, position: &mut Position) {
        let Some(content) = &self.content else { return };
        let encode = || Arc::new(content.snapshot(&Digests::default()).collect());
        let events: Arc<Vec<Bytes>> = self.snapshot.upgrade().unwrap_or_else(encode);
        self.snapshot = Arc::downgrade(&events);

        // Readers take a snapshot for current, unless a heartbeat within it says otherwise.
        if !std::mem::take(&mut position.knows_age) && self.lag > STALE_AFTER {
            let notice = [Event::start(), Event::heartbeat(self.lag)];
            position.queued.extend(notice.iter().map(Event::to_bytes));
        }
        position.queued.extend(events.iter().cloned());
        position.snapshot = Some(events);
        position.next = self.first + self.log.len() as u64;
    }
}

#[cfg(test)]
mod tests {
    use causeway_proto::view::view_event::Change;
    use causeway_proto::view::{NamesChange, ViewEvent};
    use causeway_rpc::view::Decoder;
    use prost::Message;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    /// Adds one long name, and removes another.
    fn change(added: u32, removed: u32) -> Event {
        let [upsert, remove] = [added, removed].map(|n| vec![format!("{n:20000}")]);
        let event = ViewEvent {
            change: Some(Change::Names(NamesChange { upsert, remove })),
            ..ViewEvent::default()
        };
        Event::decode(&*event.encode_to_vec()).unwrap()
    }

    #[derive(Default)]
    struct Reader {
        position: Position,
        decoder: Decoder,
        content: Content,
    }

    impl Reader {
        fn read(&mut self, topic: &mut Topic) -> Option<Update> {
            let Next::Event(bytes) = topic.next(&mut self.position) else {
                return None;
            };
            self.decoder.push(&bytes);
            let update = self.decoder.take().unwrap().unwrap();
            match update.clone() {
                Update::Snapshot(content, _) => self.content = content,
                Update::Delta(event) => self.content.apply(event).unwrap(),
                _ => {}
            }
            Some(update)
        }
    }

    #[test]
    fn a_subscriber_waits_learns_the_age_and_gets_no_snapshot_twice() {
        let (mut topic, mut reader) = (Topic::default(), Reader::default());
        let mut after = |update| {
            topic.take(update).unwrap();
            std::iter::from_fn(|| reader.read(&mut topic)).collect::<Vec<_>>()
        };
        let snapshot = |age| Update::Snapshot(Content::default(), Duration::from_secs(age));
        assert_eq!(after(Update::Heartbeat(Duration::ZERO)), [Update::Partial]);
        assert_eq!(after(snapshot(30)).last(), Some(&snapshot(30)));
        assert_eq!(after(snapshot(0)), [Update::Heartbeat(Duration::ZERO)]);
    }

    #[test]
    fn a_standing_heartbeat_reaches_a_late_subscriber_and_lapses_before_the_end() {
        let (lag, age) = (Duration::ZERO, Duration::from_secs(3));
        let snapshot = Update::Snapshot(Content::default(), lag);
        for (may_stand, beats) in [
            (true, vec![Update::Standing(lag), Update::Lapsed(age)]),
            (false, vec![]),
        ] {
            let mut topic = Topic::default();
            topic.take(snapshot.clone()).unwrap();
            topic.take(Update::Standing(lag)).unwrap();
            let mut reader = Reader {
                position: topic.subscribe(may_stand),
                ..Reader::default()
            };
            let mut read = Vec::from_iter(std::iter::from_fn(|| reader.read(&mut topic)));
            topic.take(Update::Lapsed(age)).unwrap();
            topic.finish(Status::unavailable("gone"));
            read.extend(std::iter::from_fn(|| reader.read(&mut topic)));
            assert_eq!(read, [vec![snapshot.clone()], beats].concat());
        }
    }

    #[test]
    fn subscribers_of_any_speed_end_with_the_same_content() {
        for seed in 0..50 {
            let mut rng = StdRng::seed_from_u64(seed);
            let (mut topic, mut truth) = (Topic::default(), Content::default());
            let mut readers = vec![Reader::default()];
            for step in 0..rng.random_range(1..120) {
                let event = change(rng.random_range(0..16), rng.random_range(0..16));
                truth.apply(event.clone()).unwrap();
                let update = if step == 0 || rng.random_bool(0.1) {
                    Update::Snapshot(truth.clone(), Duration::ZERO)
                } else {
                    Update::Delta(event)
                };
                topic.take(update).unwrap();
                assert!(topic.bytes() < truth.bytes() + 2 * MAX_LOG_BYTES);

                if rng.random_bool(0.05) {
                    let position = topic.subscribe(false);
                    readers.push(Reader {
                        position,
                        ..Reader::default()
                    });
                }
                for reader in &mut readers {
                    for _ in 0..rng.random_range(0..3) {
                        reader.read(&mut topic);
                    }
                }
            }

            topic.finish(Status::unavailable("gone"));
            for reader in &mut readers {
                while reader.read(&mut topic).is_some() {}
                assert!(reader.content == truth, "seed {seed}");
                assert!(matches!(topic.next(&mut reader.position), Next::End(_)));
            }
        }
    }
}
