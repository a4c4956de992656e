//! Remembers the outlines of the responses that replicas have, within a limit. Pure.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use http::HeaderValue;

use super::delta::Outline;

/// Chunks in all outlines together. They take 32 MB, and describe about 5 GB of responses.
const MAX_CHUNKS: usize = 2 << 20;
/// The memory of an entry without its chunks, counted in chunks.
const CHUNKS_PER_ENTRY: usize = 32;

/// The datacenter that got a response, and the digest of that response.
pub(super) type Key = (String, HeaderValue);

/// The outlines. The oldest ones are forgotten first, and their replicas then get a whole response.
#[derive(Default)]
pub(super) struct Outlines {
    by_key: HashMap<Key, Entry>,
    by_age: BTreeMap<u64, Key>,
    chunks: usize,
}

struct Entry {
    number: u64,
    outline: Arc<Outline>,
    /// The base that the response replaces. It is kept in case the response is lost.
    previous: Option<Key>,
}

impl Outlines {
    /// Returns the outline of a response that a replica is known to have, and forgets the one
    /// before.
    pub(super) fn confirm(&mut self, key: &Key) -> Option<Arc<Outline>> {
        let entry = self.by_key.get_mut(key)?;
        let outline = Arc::clone(&entry.outline);
        if let Some(previous) = entry.previous.take() {
            self.remove(&previous);
        }
        Some(outline)
    }

    fn remove(&mut self, key: &Key) {
        if let Some(entry) = self.by_key.remove(key) {
            self.by_age.remove(&entry.number);
            self.chunks -= entry.outline.len() + CHUNKS_PER_ENTRY;
        }
    }

    pub(super) fn insert(&mut self, key: Key, outline: Outline, previous: Option<Key>) {
        self.remove(&key);
        self.chunks += outline.len() + CHUNKS_PER_ENTRY;
        let number = self.by_age.last_key_value().map_or(0, |(last, _)| last + 1);
        self.by_age.insert(number, key.clone());
        let entry = Entry {
            number,
            outline: Arc::new(outline),
            previous,
        };
        self.by_key.insert(key, entry);

        while self.chunks > MAX_CHUNKS
            && let Some((_, oldest)) = self.by_age.pop_first()
        {
            self.remove(&oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(n: usize) -> Key {
        ("dc2".to_owned(), HeaderValue::from(n))
    }

    #[test]
    fn a_base_is_forgotten_when_its_successor_has_arrived() {
        let mut outlines = Outlines::default();
        outlines.insert(key(1), Outline::of(&[]), None);
        outlines.insert(key(2), Outline::of(&[]), Some(key(1)));
        let known = [1, 2, 1].map(|n| outlines.confirm(&key(n)).is_some());
        assert_eq!(known, [true, true, false]);
    }

    #[test]
    fn the_oldest_outlines_are_forgotten_at_the_limit() {
        let capacity = MAX_CHUNKS / CHUNKS_PER_ENTRY;
        let mut outlines = Outlines::default();
        for n in (0..capacity).chain([0, capacity, capacity + 1]) {
            outlines.insert(key(n), Outline::of(&[]), None);
        }
        let kept = [0, 1, 2, 3, capacity + 1].map(|n| outlines.confirm(&key(n)).is_some());
        assert_eq!(kept, [true, false, false, true, true]);
        assert_eq!(outlines.by_key.len(), capacity);
    }
}
