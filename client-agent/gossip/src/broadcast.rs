//! Broadcast queue: retransmits each update a bounded number of times. The least transmitted one goes first, then the newest.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

/// Number of updates to try for a packet; more would not fit.
const TRIED: usize = 64;

/// Subject of an update. A newer update about the same subject replaces the older one.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Subject {
    /// Whether a member is alive, failed or left.
    Life(Arc<str>),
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
    pieces: BTreeMap<Priority, (Subject, Vec<u8>)>,
    places: HashMap<Subject, Priority>,
    count: u64,
}

impl BroadcastQueue {
    /// Number of updates.
    pub fn len(&self) -> usize {
        self.pieces.len()
    }

    /// Whether the queue is empty.
    pub fn is_empty(&self) -> bool {
        self.pieces.is_empty()
    }

    /// Discards all updates.
    pub fn clear(&mut self) {
        *self = Self::default();
    }

    /// Adds an update, to be transmitted `times` times.
    pub fn add(&mut self, about: Subject, bytes: Vec<u8>, times: u8) {
        self.count += 1;
        let place = (Reverse(times.max(1)), Reverse(self.count));
        if let Some(old) = self.places.insert(about.clone(), place) {
            self.pieces.remove(&old);
        }
        self.pieces.insert(place, (about, bytes));
    }

    /// Appends updates to a packet as long as it stays within `limit`. Returns their number.
    pub fn fill(&mut self, packet: &mut Vec<u8>, limit: usize) -> u16 {
        let mut told = Vec::new();
        for (place, (_, bytes)) in self.pieces.iter().take(TRIED) {
            if packet.len() + bytes.len() <= limit {
                packet.extend_from_slice(bytes);
                told.push(*place);
            }
        }
        for place in &told {
            let Some((about, bytes)) = self.pieces.remove(place) else { continue };
            let (Reverse(left), number) = *place;
            if left > 1 {
                let place = (Reverse(left - 1), number);
                self.places.insert(about.clone(), place);
                self.pieces.insert(place, (about, bytes));
            } else {
                self.places.remove(&about);
            }
        }
        told.len() as u16
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn life(name: &str) -> Subject {
        Subject::Life(name.into())
    }

    #[test]
    fn each_is_told_so_often_and_the_least_told_first() {
        let mut news = BroadcastQueue::default();
        news.add(life("a"), vec![b'a'; 4], 3);
        news.add(life("b"), vec![b'b'; 4], 3);
        let mut packet = |limit| {
            let mut packet = Vec::new();
            let count = news.fill(&mut packet, limit);
            (count, String::from_utf8(packet).unwrap())
        };
        assert_eq!(packet(3), (0, String::new()), "nothing is cut");
        for wanted in ["bbbb", "aaaa", "bbbb"] {
            assert_eq!(packet(7), (1, wanted.to_owned()));
        }
        assert_eq!(packet(100), (2, "aaaabbbb".to_owned()));
        assert_eq!(packet(100), (1, "aaaa".to_owned()));
        assert_eq!(packet(100), (0, String::new()));
    }

    #[test]
    fn the_newer_takes_the_place_of_the_older() {
        let mut news = BroadcastQueue::default();
        news.add(life("a"), vec![1], 1);
        news.add(Subject::Record("a".into()), vec![2], 1);
        news.add(life("a"), vec![3], 1);
        assert_eq!(news.len(), 2);
        let mut packet = Vec::new();
        assert_eq!(news.fill(&mut packet, 10), 2);
        assert_eq!((packet, news.is_empty(), news.places.len()), (vec![3, 2], true, 0));
    }
}
