//! Last content of ended views, for agents that need data of an unreachable datacenter, and as the
//! base from which such a view catches up. Pure.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use super::ViewKey;

/// The last content of an ended view.
struct StoredView<T> {
    content: T,
    bytes: usize,
    /// When it was last known to be current.
    confirmed_at: Instant,
}

/// Last contents by view, within limits.
pub(super) struct LastKnown<T> {
    ended: HashMap<ViewKey, StoredView<T>>,
    bytes: usize,
    max_views: usize,
    max_bytes: usize,
}

impl<T: Clone> LastKnown<T> {
    pub(super) fn new(max_views: usize, max_bytes: usize) -> Self {
        Self {
            ended: HashMap::new(),
            bytes: 0,
            max_views,
            max_bytes,
        }
    }

    /// Stores the last content of a view. An empty one only removes the previous content; names
    /// that do not exist are not kept.
    pub(super) fn insert(&mut self, key: ViewKey, content: T, bytes: usize, confirmed_at: Instant) {
        self.forget(&key);
        if bytes == 0 {
            return;
        }
        self.bytes += bytes;
        self.ended.insert(
            key,
            StoredView {
                content,
                bytes,
                confirmed_at,
            },
        );
        while self.ended.len() > self.max_views || self.bytes > self.max_bytes {
            let Some(key) = self.oldest_of_largest() else {
                return;
            };
            self.forget(&key);
        }
    }

    /// The oldest view of the datacenter with most bytes, so that a large datacenter evicts its own
    /// views.
    fn oldest_of_largest(&self) -> Option<ViewKey> {
        let mut each: BTreeMap<&str, usize> = BTreeMap::new();
        for (key, ended) in &self.ended {
            *each.entry(&key.datacenter).or_default() += ended.bytes + 1;
        }
        let (largest, _) = each.into_iter().max_by_key(|(_, bytes)| *bytes)?;
        let of_largest = self
            .ended
            .iter()
            .filter(|(key, _)| key.datacenter == largest);
        of_largest
            .min_by_key(|(_, ended)| ended.confirmed_at)
            .map(|(key, _)| key.clone())
    }

    pub(super) fn forget(&mut self, key: &ViewKey) {
        if let Some(ended) = self.ended.remove(key) {
            self.bytes -= ended.bytes;
        }
    }

    /// Returns the content and its age, unless that exceeds `max_age`.
    pub(super) fn recall(
        &self,
        key: &ViewKey,
        now: Instant,
        max_age: Duration,
    ) -> Option<(T, Duration)> {
        let ended = self.ended.get(key)?;
        let age = now.saturating_duration_since(ended.confirmed_at);
        (age <= max_age).then(|| (ended.content.clone(), age))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::disallowed_methods, reason = "a test's clock")]
    use causeway_proto::meta::Meta;

    use super::*;

    fn key(datacenter: &str, topic: &str) -> ViewKey {
        let meta = Meta {
            datacenter: Some(datacenter.to_owned()),
            ..Meta::default()
        };
        ViewKey::of(&meta, &format!("\0\0\0\0\0{topic}").into()).unwrap()
    }

    #[test]
    fn a_datacenter_with_much_to_tell_evicts_its_own() {
        let mut last = LastKnown::new(3, 1000);
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        last.insert(key("dc2", "web"), 1, 100, at(0));
        last.insert(key("dc3", "a"), 2, 400, at(1));
        last.insert(key("dc3", "b"), 3, 400, at(2));
        last.insert(key("dc3", "c"), 4, 400, at(3));

        let recall = |last: &LastKnown<i32>, datacenter: &str, topic: &str, max_age| {
            let found = last.recall(
                &key(datacenter, topic),
                at(10),
                Duration::from_secs(max_age),
            );
            found.map(|(content, age)| (content, age.as_secs()))
        };
        assert_eq!(recall(&last, "dc3", "a", 60), None);
        assert_eq!(recall(&last, "dc3", "b", 60), Some((3, 8)));
        assert_eq!(
            (
                recall(&last, "dc2", "web", 10),
                recall(&last, "dc2", "web", 9)
            ),
            (Some((1, 10)), None)
        );

        last.insert(key("dc2", "web"), 5, 100, at(9));
        assert_eq!(
            (recall(&last, "dc2", "web", 60), last.bytes),
            (Some((5, 1)), 900)
        );
        last.forget(&key("dc2", "web"));
        assert_eq!((recall(&last, "dc2", "web", 60), last.bytes), (None, 800));

        last.insert(key("dc4", "all"), 6, 1001, at(9));
        assert_eq!(
            (recall(&last, "dc4", "all", 60), last.bytes),
            (None, 800),
            "more than all may have"
        );
        last.insert(key("dc3", "b"), 7, 0, at(9));
        assert_eq!(
            (recall(&last, "dc3", "b", 60), last.bytes),
            (None, 400),
            "all instances went since"
        );
    }
}
