//! Remembers the outlines of the responses that replicas have, within a limit. Pure.

use std::collections::{BTreeMap, HashMap};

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
    by_key: HashMap<Key, (u64, Outline)>,
    by_age: BTreeMap<u64, Key>,
    chunks: usize,
}

impl Outlines {
    pub(super) fn contains(&self, key: &Key) -> bool {
        self.by_key.contains_key(key)
    }

    pub(super) fn take(&mut self, key: &Key) -> Option<Outline> {
        let (number, outline) = self.by_key.remove(key)?;
        self.by_age.remove(&number);
        self.chunks -= outline.len() + CHUNKS_PER_ENTRY;
        Some(outline)
    }

    pub(super) fn insert(&mut self, key: Key, outline: Outline) {
        self.take(&key);
        self.chunks += outline.len() + CHUNKS_PER_ENTRY;
        let number = self.by_age.last_key_value().map_or(0, |(last, _)| last + 1);
        self.by_age.insert(number, key.clone());
        self.by_key.insert(key, (number, outline));

        while self.chunks > MAX_CHUNKS
            && let Some((_, oldest)) = self.by_age.pop_first()
        {
            self.take(&oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_outlines_are_forgotten_at_the_limit() {
        let key = |n: usize| ("dc2".to_owned(), HeaderValue::from(n));
        let capacity = MAX_CHUNKS / CHUNKS_PER_ENTRY;
        let mut outlines = Outlines::default();
        for n in (0..capacity).chain([0, capacity, capacity + 1]) {
            outlines.insert(key(n), Outline::of(&[]));
        }
        let kept = [0, 1, 2, 3, capacity + 1].map(|n| outlines.contains(&key(n)));
        assert_eq!(kept, [true, false, false, true, true]);
        assert_eq!(outlines.by_key.len(), capacity);
    }
}
