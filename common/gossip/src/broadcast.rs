//! Broadcast queue: retransmits each update a bounded number of times. The least transmitted one
//! goes first, then the newest.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

/// Number of updates to try for a packet; more would not fit.
const MAX_UPDATES_TRIED: usize = 64;

/// Subject of an update. A newer update about the same subject replaces the older one.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Subject {
    /// Whether a member is alive, failed or left.
    Liveness(Arc<str>),
    /// A member's own record.
    Record(Arc<str>),
    /// A member that is forced to leave.
    Forced(Arc<str>),
    /// A member that has to renew its identity.
    Renew(Arc<str>),
    /// The event with this sequence number.
    Event(u64),
}

/// Transmissions left, and number of the update.
type Priority = (Reverse<u8>, Reverse<u64>);

/// The queue of updates.
#[derive(Debug, Default)]
pub struct BroadcastQueue {
    updates: BTreeMap<Priority, (Subject, Vec<u8>)>,
    priorities: HashMap<Subject, Priority>,
    count: u64,
}

impl BroadcastQueue {
    /// Number of updates.
    pub fn len(&self) -> usize {
        self.updates.len()
    }

    /// Whether the queue is empty.
    pub fn is_empty(&self) -> bool {
        self.updates.is_empty()
    }

    /// Discards all updates.
    pub fn clear(&mut self) {
        *self = Self::default();
    }

    /// Adds an update, to be transmitted `times` times.
    pub fn add(&mut self, subject: Subject, bytes: Vec<u8>, times: u8) {
        self.count += 1;
        let priority = (Reverse(times.max(1)), Reverse(self.count));
        if let Some(old) = self.priorities.insert(subject.clone(), priority) {
            self.updates.remove(&old);
        }
        self.updates.insert(priority, (subject, bytes));
    }

    /// Appends updates to a packet as long as it stays within `limit`. Returns their number.
    pub fn fill(&mut self, packet: &mut Vec<u8>, limit: usize) -> u16 {
        let mut sent = Vec::new();
        for (priority, (_, bytes)) in self.updates.iter().take(MAX_UPDATES_TRIED) {
            if packet.len() + bytes.len() <= limit {
                packet.extend_from_slice(bytes);
                sent.push(*priority);
            }
        }
        for priority in &sent {
            let Some((subject, bytes)) = self.updates.remove(priority) else {
                continue;
            };
            let (Reverse(left), number) = *priority;
            if left > 1 {
                let priority = (Reverse(left - 1), number);
                self.priorities.insert(subject.clone(), priority);
                self.updates.insert(priority, (subject, bytes));
            } else {
                self.priorities.remove(&subject);
            }
        }
        sent.len() as u16
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn liveness(name: &str) -> Subject {
        Subject::Liveness(name.into())
    }

    #[test]
    fn transmissions_are_bounded_and_the_least_transmitted_update_goes_first() {
        let mut queue = BroadcastQueue::default();
        queue.add(liveness("a"), vec![b'a'; 4], 3);
        queue.add(liveness("b"), vec![b'b'; 4], 3);
        let mut packet = |limit| {
            let mut packet = Vec::new();
            let count = queue.fill(&mut packet, limit);
            (count, String::from_utf8(packet).unwrap())
        };
        assert_eq!(packet(3), (0, String::new()), "nothing is cut");
        for expected in ["bbbb", "aaaa", "bbbb"] {
            assert_eq!(packet(7), (1, expected.to_owned()));
        }
        assert_eq!(packet(100), (2, "aaaabbbb".to_owned()));
        assert_eq!(packet(100), (1, "aaaa".to_owned()));
        assert_eq!(packet(100), (0, String::new()));
    }

    #[test]
    fn the_newer_takes_the_place_of_the_older() {
        let mut queue = BroadcastQueue::default();
        queue.add(liveness("a"), vec![1], 1);
        queue.add(Subject::Record("a".into()), vec![2], 1);
        queue.add(liveness("a"), vec![3], 1);
        assert_eq!(queue.len(), 2);
        let mut packet = Vec::new();
        assert_eq!(queue.fill(&mut packet, 10), 2);
        assert_eq!(
            (packet, queue.is_empty(), queue.priorities.len()),
            (vec![3, 2], true, 0)
        );
    }
}
