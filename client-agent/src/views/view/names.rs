//! The list of a datacenter's service names.
//!
//! Each token follows its own list, because it may see other names. Most see the same ones, so equal
//! lists share their memory. A change copies only the path to its name.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, LazyLock, OnceLock, Weak};

use bytes::Bytes;
use causeway_proto::view::view_event::Change;
use causeway_proto::view::{NamesChange, TopicKind};
use imbl::OrdMap;
use parking_lot::Mutex;

use super::content::{Content, encoded};
use super::stored::Stored;

/// The names of all services of a datacenter.
#[derive(Debug, Default, Clone)]
pub struct NamesView {
    by_lower: OrdMap<Arc<str>, Arc<str>>,
    /// The exclusive or of the [`hash`] of each name, which equal lists have in common.
    fingerprint: u128,
    /// What the saved copies of all tokens with this list hold.
    encoded: OnceLock<Bytes>,
}

/// Its key is secret, so nobody can choose names that let two different lists seem equal.
fn hash(name: &str) -> u128 {
    static KEY: LazyLock<RandomState> = LazyLock::new(RandomState::new);
    let half = |number: u8| u128::from(KEY.hash_one((number, name)));
    half(0) << 64 | half(1)
}

impl NamesView {
    /// The name as it was registered. Case is ignored, as in Consul.
    pub fn find(&self, lower: &str) -> Option<&Arc<str>> {
        self.by_lower.get(lower)
    }

    /// Whether the list has a name in this very spelling.
    pub(in crate::views) fn has(&self, spelled: &str) -> bool {
        (self.find(&spelled.to_lowercase())).is_some_and(|name| **name == *spelled)
    }

    /// All names.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<str>> {
        self.by_lower.values()
    }

    pub fn len(&self) -> usize {
        self.by_lower.len()
    }

    /// Whether the list is empty.
    pub fn is_empty(&self) -> bool {
        self.by_lower.is_empty()
    }

    fn apply(&mut self, change: NamesChange) {
        self.encoded.take();
        for gone in change.remove {
            if self.has(&gone) {
                self.by_lower.remove(gone.to_lowercase().as_str());
                self.fingerprint ^= hash(&gone);
            }
        }
        for name in change.upsert {
            let (lower, name) = (name.to_lowercase(), Arc::<str>::from(name));
            let lower = match *lower == *name {
                true => Arc::clone(&name),
                false => lower.into(),
            };
            self.fingerprint ^= hash(&name);
            if let Some(replaced) = self.by_lower.insert(lower, name) {
                self.fingerprint ^= hash(&replaced);
            }
        }
    }

    /// This list, or an equal one that the process has already.
    fn into_shared(self) -> Arc<Self> {
        static LISTS: LazyLock<Mutex<HashMap<u128, Weak<NamesView>>>> =
            LazyLock::new(Mutex::default);

        let mut lists = LISTS.lock();
        if let Some(equal) = lists.get(&self.fingerprint).and_then(Weak::upgrade) {
            return equal;
        }
        if lists.len() == lists.capacity() {
            lists.retain(|_, list| list.strong_count() > 0);
            let live = lists.len();
            lists.reserve(live);
        }
        let list = Arc::new(self);
        lists.insert(list.fingerprint, Arc::downgrade(&list));
        list
    }
}

/// Content of the view of all service names.
#[derive(Debug, Default, Clone)]
pub struct NamesContent(Arc<NamesView>);

impl Content for NamesContent {
    type Value = NamesView;
    const KIND: TopicKind = TopicKind::ServiceNames;

    fn apply(&mut self, change: Change) -> bool {
        let Change::Names(change) = change else {
            return false;
        };
        let mut list = NamesView::clone(&self.0);
        list.apply(change);
        self.0 = list.into_shared();
        true
    }

    fn value(&self) -> Stored<NamesView> {
        Stored::plain(Arc::clone(&self.0))
    }

    fn is_absent(&self) -> bool {
        false
    }

    fn encode_snapshot(stored: &Stored<NamesView>) -> Option<Bytes> {
        let list = stored.get()?;
        let encode = || encoded(&Self::to_snapshot(&list));
        Some(list.encoded.get_or_init(encode).clone())
    }

    fn to_snapshot(value: &NamesView) -> Change {
        Change::Names(NamesChange {
            upsert: value.iter().map(|name| name.to_string()).collect(),
            remove: Vec::new(),
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    fn list_after(changes: &[(Vec<String>, Vec<String>)]) -> Arc<NamesView> {
        let mut content = NamesContent::default();
        for (remove, upsert) in changes.iter().cloned() {
            assert!(content.apply(Change::Names(NamesChange { upsert, remove })));
            let saved = NamesContent::encode_snapshot(&content.value());
            assert_eq!(saved, Some(encoded(&NamesContent::to_snapshot(&content.0))));
        }
        content.0
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: RngSeed::Fixed(1),
            failure_persistence: None,
            ..ProptestConfig::default()
        })]

        #[test]
        fn two_lists_share_their_memory_exactly_if_they_are_equal(
            histories in prop::array::uniform2(prop::collection::vec(
                (prop::collection::vec("[abAB]", 0..3), prop::collection::vec("[abAB]", 0..3)),
                1..5,
            )),
        ) {
            let [first, second] = histories.map(|changes| list_after(&changes));
            prop_assert_eq!(Arc::ptr_eq(&first, &second), first.iter().eq(second.iter()));
        }
    }
}
