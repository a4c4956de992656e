//! Bounded cache whose entries expire: failures, absences, recent writes.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

/// A bounded cache of facts that expire. Evicts the oldest fact when it is full.
#[derive(Debug)]
pub struct ExpiringCache<V> {
    facts: HashMap<String, (Instant, V)>,
    order: VecDeque<(Instant, String)>,
    capacity: usize,
}

impl<V: Clone> ExpiringCache<V> {
    /// Holds at most `capacity` facts.
    pub fn new(capacity: usize) -> Self {
        Self {
            facts: HashMap::new(),
            order: VecDeque::new(),
            capacity: capacity.max(1),
        }
    }

    /// Adds or replaces a fact, which expires after `ttl`.
    pub fn insert(&mut self, now: Instant, name: &str, fact: V, ttl: Duration) {
        let until = now + ttl;
        while let Some((end, _)) = self.order.front()
            && (*end <= now || self.order.len() >= self.capacity)
        {
            if let Some((end, name)) = self.order.pop_front()
                && self
                    .facts
                    .get(&name)
                    .is_some_and(|(until, _)| *until == end)
            {
                self.facts.remove(&name);
            }
        }
        self.facts.insert(name.to_owned(), (until, fact));
        self.order.push_back((until, name.to_owned()));
    }

    /// The fact, unless it expired.
    pub fn get(&self, now: Instant, name: &str) -> Option<V> {
        self.facts
            .get(name)
            .filter(|(until, _)| *until > now)
            .map(|(_, fact)| fact.clone())
    }

    /// Number of entries in memory, expired ones included.
    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.facts.len().max(self.order.len())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::disallowed_methods, reason = "a test's clock")]
    use super::*;

    #[test]
    fn facts_end_and_are_bounded() {
        let t = Instant::now();
        let mut recent = ExpiringCache::new(3);
        recent.insert(t, "a", 1, Duration::from_millis(250));
        assert_eq!(recent.get(t, "a"), Some(1));
        assert_eq!(recent.get(t + Duration::from_millis(250), "a"), None);
        for i in 0..1000 {
            recent.insert(t, &format!("n{i}"), i, Duration::from_secs(1));
            assert!(recent.len() <= 3);
        }
        assert_eq!(recent.get(t, "n999"), Some(999));
        assert_eq!(recent.get(t, "n0"), None);
    }

    #[test]
    fn learning_again_prolongs() {
        let t = Instant::now();
        let mut recent = ExpiringCache::new(8);
        recent.insert(t, "a", 1, Duration::from_secs(1));
        recent.insert(
            t + Duration::from_millis(900),
            "a",
            2,
            Duration::from_secs(1),
        );
        recent.insert(
            t + Duration::from_millis(1100),
            "b",
            2,
            Duration::from_secs(1),
        );
        assert_eq!(recent.get(t + Duration::from_millis(1500), "a"), Some(2));
    }
}
