//! User events: size limits, encoding, deduplication.
//!
//! Every live agent receives an event once: it retransmits the event when it first receives it, as
//! with all gossip. At most the latest [`MAX_RETRANSMITTED_EVENTS`] events are retransmitted at a
//! time. A node remembers the IDs of the last [`MAX_REMEMBERED_IDS`] events. An event with an older
//! Lamport time than all of these never counts as new, so that a node which was frozen cannot
//! revive old events.
//!
//! With enough packet loss a member misses an event, so state exchanges contain those of the last
//! minutes.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;

/// Maximum number of events in retransmission. A new one replaces the oldest.
pub const MAX_RETRANSMITTED_EVENTS: u64 = 256;
/// Number of event IDs remembered.
pub const MAX_REMEMBERED_IDS: usize = 4096;
/// Number of the machine's ticks (half a second each) for which an event is part of state
/// exchanges.
const EXCHANGE_RETENTION_TICKS: u64 = 600;
/// Maximum number of received events that wait for the runtime.
const MAX_WAITING_EVENTS: usize = 1024;
/// Lamport times further ahead than this are rejected as invalid.
const MAX_LAMPORT_LEAP: u64 = 1 << 32;
/// Consul's limit on the size of an event, in bytes of its own encoding.
const MAX_EVENT_BYTES: usize = 512;
/// Consul's prefix of event names on the wire.
const NAME_PREFIX_BYTES: usize = "consul:event:".len();

/// A user event.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Event {
    /// UUID.
    pub id: u128,
    /// Name, chosen by the user.
    pub name: String,
    /// Payload, given by the user.
    pub payload: Vec<u8>,
    /// Regular expression for node names; empty: all nodes.
    pub node_filter: String,
    /// Regular expression for service IDs.
    pub service_filter: String,
    /// Regular expression for the tags of these services.
    pub tag_filter: String,
    /// Version of the format: 1.
    pub version: u8,
    /// Lamport time; 0: not fired yet.
    pub ltime: u64,
}

/// Why an event was not fired, in Consul's wording where it exists.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FireError {
    /// Name and payload alone exceed the limit.
    #[error(
        "{}",
        broadcasting("user event exceeds configured limit of 512 bytes before encoding")
    )]
    TooLarge,
    /// The encoded event exceeds the limit.
    #[error(
        "{}",
        broadcasting("encoded user event exceeds configured limit of 512 bytes after encoding")
    )]
    EncodedTooLarge,
    /// Gossip has stopped.
    #[error("gossip has stopped: the agent is shutting down")]
    Stopped,
}

fn broadcasting(reason: &str) -> String {
    format!("1 error occurred:\n\t* error broadcasting event to segment \"\": {reason}\n\n")
}

/// Size of a string in MessagePack. `short`: with the one-byte length that the older format lacks.
fn text(len: usize, short: bool) -> usize {
    len + match len {
        0..32 => 1,
        32..256 if short => 2,
        _ => 3,
    }
}

/// Size of a number in MessagePack.
fn number(n: u64) -> usize {
    match n {
        0..0x80 => 1,
        0x80..0x100 => 2,
        0x100..0x1_0000 => 3,
        0x1_0000..0x1_0000_0000 => 5,
        _ => 9,
    }
}

impl Event {
    /// Checks that Consul would accept the event. It measures its own MessagePack encoding, an
    /// event inside a message. Derived from experiments with 1.8.7.
    pub(super) fn check_size(&self) -> Result<(), FireError> {
        let optional = |key: usize, len: usize| if len == 0 { 0 } else { key + text(len, true) };
        let payload = match self.payload.len() {
            0 => 0,
            len @ 1..256 => 2 + 2 + len,
            len => 2 + 3 + len,
        };
        let filters = optional(3, self.node_filter.len())
            + optional(3, self.service_filter.len())
            + optional(3, self.tag_filter.len());
        let inner =
            1 + 3 + text(36, true) + 2 + text(self.name.len(), true) + payload + filters + 2 + 1;
        let name = NAME_PREFIX_BYTES + self.name.len();
        if name + inner > MAX_EVENT_BYTES {
            return Err(FireError::TooLarge);
        }
        let outer =
            1 + 1 + 6 + number(self.ltime) + 5 + text(name, false) + 8 + text(inner, false) + 3 + 1;
        if outer > MAX_EVENT_BYTES {
            Err(FireError::EncodedTooLarge)
        } else {
            Ok(())
        }
    }
}

/// Recently received events: deduplicates them and keeps the Lamport clock.
#[derive(Debug, Default)]
pub struct EventHistory {
    /// Lamport time of the latest event.
    clock: u64,
    ids: HashSet<u128>,
    /// The same IDs in order of arrival, with their times.
    order: VecDeque<(u128, u64)>,
    /// Events up to this time never count as new.
    floor: u64,
    /// Total number of events.
    count: u64,
    /// The latest events, with the tick of their arrival.
    recent: VecDeque<(u64, Arc<Event>)>,
    ticks: u64,
    /// Whether another node was met since the start.
    met: bool,
    waiting: VecDeque<Arc<Event>>,
}

impl EventHistory {
    /// Lamport time for an event that is fired now.
    pub fn next(&self) -> u64 {
        self.clock.saturating_add(1)
    }

    /// Lamport time of the latest event, for other members.
    pub fn clock(&self) -> u64 {
        self.clock
    }

    /// Merges another node's clock. Events from before the first contact are not for this node.
    pub fn witness(&mut self, clock: u64) {
        let met = std::mem::replace(&mut self.met, true);
        if clock > self.clock.saturating_add(MAX_LAMPORT_LEAP) {
            return;
        }
        self.clock = self.clock.max(clock);
        if !met {
            self.floor = self.floor.max(clock);
        }
    }

    /// Called every half a second.
    pub fn tick(&mut self) {
        self.ticks += 1;
        while self
            .recent
            .front()
            .is_some_and(|(at, _)| at + EXCHANGE_RETENTION_TICKS < self.ticks)
        {
            self.recent.pop_front();
        }
    }

    /// Events of the last minutes, for members that may have missed one.
    pub fn recent(&self) -> Vec<Arc<Event>> {
        self.recent
            .iter()
            .map(|(_, event)| Arc::clone(event))
            .collect()
    }

    /// Whether an event is new.
    pub fn is_new(&self, event: &Event) -> bool {
        event.ltime > self.floor
            && event.ltime <= self.clock.saturating_add(MAX_LAMPORT_LEAP)
            && !self.ids.contains(&event.id)
    }

    /// Records an event. Returns whether it is new.
    pub fn record(&mut self, event: Event) -> bool {
        let is_new = event.ltime > self.floor
            && event.ltime <= self.clock.saturating_add(MAX_LAMPORT_LEAP)
            && !self.ids.contains(&event.id);
        if !is_new {
            return false;
        }
        self.clock = self.clock.max(event.ltime);
        self.count += 1;
        self.ids.insert(event.id);
        self.order.push_back((event.id, event.ltime));
        if self.order.len() > MAX_REMEMBERED_IDS
            && let Some((id, ltime)) = self.order.pop_front()
        {
            self.ids.remove(&id);
            self.floor = self.floor.max(ltime);
        }

        if self.waiting.len() >= MAX_WAITING_EVENTS {
            self.waiting.pop_front();
        }
        let event = Arc::new(event);
        if self.recent.len() >= MAX_RETRANSMITTED_EVENTS as usize {
            self.recent.pop_front();
        }

        self.recent.push_back((self.ticks, Arc::clone(&event)));
        self.waiting.push_back(event);
        true
    }

    /// Slot of the latest event among those in retransmission.
    pub fn slot(&self) -> u64 {
        self.count % MAX_RETRANSMITTED_EVENTS
    }

    /// Events received since the last call.
    pub fn take(&mut self) -> VecDeque<Arc<Event>> {
        std::mem::take(&mut self.waiting)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(id: u128, ltime: u64) -> Event {
        Event {
            id,
            ltime,
            name: "x".into(),
            version: 1,
            ..Event::default()
        }
    }

    /// The largest events that the real Consul 1.8.7 accepted, found byte by byte. The filter is
    /// for nodes.
    #[test]
    fn sizes_are_those_of_consul() {
        for (name, payload, filter, ltime) in [
            (1, 414, 0, 100),
            (10, 396, 0, 100),
            (1, 409, 1, 100),
            (60, 293, 0, 115),
            (20, 373, 0, 131),
            (1, 368, 40, 135),
        ] {
            let mut e = event(1, ltime);
            (e.name, e.payload, e.node_filter) =
                ("n".repeat(name), vec![b'x'; payload], "n".repeat(filter));
            assert_eq!(e.check_size(), Ok(()), "{name} {payload} {filter}");
            e.payload.push(b'x');
            assert_eq!(
                e.check_size(),
                Err(FireError::EncodedTooLarge),
                "{name} {payload} {filter}"
            );
            e.payload = vec![0; 450];
            assert_eq!(e.check_size(), Err(FireError::TooLarge));
        }

        let mut e = event(1, 139);
        e.name = "n".repeat(208);
        assert_eq!(e.check_size(), Ok(()));
        e.name.push('n');
        assert_eq!(e.check_size(), Err(FireError::EncodedTooLarge));
        e.name = "a".into();
        e.service_filter = "web".into();
        e.tag_filter = "v".into();
        e.ltime = 100;
        e.payload = vec![0; 402];
        assert_eq!(e.check_size(), Ok(()));
        e.payload.push(0);
        assert!(e.check_size().is_err());
    }

    #[test]
    fn an_event_is_delivered_once() {
        let mut history = EventHistory::default();
        assert_eq!(history.next(), 1);
        assert!(history.record(event(7, 5)));
        assert!(!history.record(event(7, 5)));
        assert!(
            !history.record(event(7, 9)),
            "the same event, fired by two servers"
        );
        assert!(history.record(event(8, 5)), "two at the same time");
        assert!(history.record(event(9, 2)), "late, and never heard");
        assert_eq!(
            (history.next(), history.take().len(), history.take().len()),
            (6, 3, 0)
        );
        assert!(!history.record(event(10, 0)), "not fired");
        assert!(!history.record(event(11, u64::MAX)), "from the end of time");
        assert_eq!(history.next(), 6);
    }

    #[test]
    fn what_is_forgotten_does_not_come_back() {
        let mut history = EventHistory::default();
        let all = MAX_REMEMBERED_IDS as u128 * 2;
        for id in 1..=all {
            assert!(history.record(event(id, id as u64)));
        }
        assert_eq!(
            (
                history.ids.len(),
                history.order.len(),
                history.waiting.len()
            ),
            (MAX_REMEMBERED_IDS, MAX_REMEMBERED_IDS, MAX_WAITING_EVENTS)
        );
        for id in 1..=all {
            assert!(!history.record(event(id, id as u64)), "{id}");
        }
    }

    #[test]
    fn a_joining_node_receives_only_later_events() {
        let mut history = EventHistory::default();
        history.witness(50);
        assert!(!history.record(event(1, 50)));
        assert!(history.record(event(2, 51)));
        history.witness(90);
        assert!(
            history.record(event(3, 60)),
            "missed until states were exchanged"
        );
        history.witness(u64::MAX);
        assert_eq!(history.next(), 91);
    }

    #[test]
    fn the_recent_is_bounded_in_time_and_number() {
        let mut history = EventHistory::default();
        for id in 1..=1000 {
            history.record(event(id, id as u64));
        }
        assert_eq!(
            (history.recent().len() as u64, history.recent()[0].id),
            (
                MAX_RETRANSMITTED_EVENTS,
                1001 - u128::from(MAX_RETRANSMITTED_EVENTS)
            )
        );
        for _ in 0..EXCHANGE_RETENTION_TICKS {
            history.tick();
        }
        history.record(event(2000, 2000));
        assert_eq!(history.recent().len() as u64, MAX_RETRANSMITTED_EVENTS);
        history.tick();
        assert_eq!(
            history.recent().iter().map(|e| e.id).collect::<Vec<_>>(),
            [2000]
        );
    }

    #[test]
    fn places_are_bounded() {
        let mut history = EventHistory::default();
        let places: HashSet<u64> = (1..=3 * u128::from(MAX_RETRANSMITTED_EVENTS))
            .map(|id| {
                history.record(event(id, id as u64));
                history.slot()
            })
            .collect();
        assert_eq!(places.len() as u64, MAX_RETRANSMITTED_EVENTS);
    }
}
