//! Table of views: where the task of each view publishes its state, and where lookups read it.
//!
//! A [`Table`] maps the key `datacenter/name` to a [`Slot`]. It starts no tasks and reads no clock;
//! [`super::subscriptions`] does both. A lookup takes the read lock of one shard to find its slot,
//! and then reads an immutable state, which the view's task replaces as a whole.
//!
//! # States of a slot
//!
//! | state | entered by | a lookup that waits for the slot |
//! |---|---|---|
//! | waiting | [`Slot::new`] | goes on waiting, until its own deadline |
//! | ready | [`Slot::publish`] with content | gets the content |
//! | failed | [`Slot::fail`], when the view ends | gets the error |
//!
//! # Versions
//!
//! Caches of encoded responses keep a [`ViewVersion`] with the number that it had, and so notice a
//! change by reading an atomic. The writer stores the state and then increases the version; the
//! reader takes the version and then the state. So content is at least as new as its version, and a
//! race can only invalidate a response too early. Heartbeats publish nothing. They only store their
//! time, from which a reader sees by itself that a stream is silent, even before the task's timer
//! has run.
//!
//! # Invariants
//!
//! `Table::check_invariants` asserts them.
//!
//! - Every key is in the shard that its hash selects.
//! - No shard exceeds its share of the capacity. A full shard evicts its least recently used view
//!   that is among no [`Inputs`](super::Inputs), or refuses the new one.
//!
//! Evicting or dropping a slot closes it, which ends its view's task. That task removes only its own
//! slot, so that it never takes away a newer view with the same key.

use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::Waker;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use causeway_proto::rejection::Reason;
use futures::task::AtomicWaker;
use parking_lot::{Mutex, RwLock};

use super::version::ViewVersion;
use super::view::{self, State, Stored};
use super::{ViewError, ViewValue};

const SHARD_COUNT: usize = 16;

/// Counts the changes of all slots. It rises after their versions.
pub(super) static CHANGES: AtomicU64 = AtomicU64::new(0);

/// The current content of a view.
#[derive(Debug)]
pub struct LiveValue<T> {
    pub value: Arc<T>,
    /// The topic's index at the server of the stream.
    pub index: u64,
    /// Whether ACLs have hidden a part of the content.
    pub filtered: bool,
    pub up: bool,
    /// Whether the stream is up but silent.
    pub behind: bool,
    /// When the stream last confirmed the content, by its own clock; updated only while it is down
    /// or silent.
    pub(super) confirmed_at: Option<Instant>,
    /// Why the stream is down.
    pub down: Option<Reason>,
    /// Version counter of the view. The content is current while it equals `version`.
    pub view_version: Arc<ViewVersion>,
    /// Version of the view when the content was read. The content is at least as new.
    pub version: u64,
    /// The fingerprint of the agent's own corrections to the content; 0: there are none.
    pub corrections: u64,
}

impl<T> Clone for LiveValue<T> {
    fn clone(&self) -> Self {
        Self {
            value: self.value.clone(),
            view_version: self.view_version.clone(),
            ..*self
        }
    }
}

impl<T> LiveValue<T> {
    /// Time since the stream last confirmed the content; `None` while it is current.
    pub fn age(&self, now: Instant) -> Option<Duration> {
        if self.up && !self.behind {
            return self.view_version.silence(now);
        }
        Some(view::age(
            self.view_version.stream_time(now),
            self.confirmed_at,
        ))
    }

    pub fn with_age(self, now: Instant) -> ViewValue<T> {
        let age = self.age(now);
        ViewValue {
            value: self.value,
            index: self.index,
            age,
            down: self.down.filter(|_| age.is_some()),
        }
    }
}

/// The token that may read the content of a view.
#[derive(Debug, Clone, Copy)]
pub(super) struct Reader {
    /// Which of the agent's tokens it is: a number that changes when the agent gets another one.
    pub(super) token_version: u64,
    /// Version of its permissions; 0: unknown.
    pub(super) permissions: u64,
}

/// One view as lookups see it.
pub(super) struct Slot<T> {
    pub(super) view_version: Arc<ViewVersion>,
    state: ArcSwap<State<T>>,
    /// See [`Slot::part`].
    parts: Mutex<BTreeMap<u8, Arc<ViewVersion>>>,
    failure: Mutex<Option<Box<ViewError>>>,
    is_closed: AtomicBool,
    waker: AtomicWaker,
    /// Version of the agent's token when the view was opened.
    token_version: u64,
    /// See [`Reader::permissions`].
    permissions: AtomicU64,
    /// Its version and its permissions when it was last saved.
    pub(super) saved: Mutex<Option<(u64, u64)>>,
}

impl<T> Slot<T> {
    pub(super) fn new(started: Instant, suspended: fn() -> Duration, token_version: u64) -> Self {
        Self {
            view_version: Arc::new(ViewVersion::with_clock(started, suspended)),
            state: ArcSwap::from_pointee(State {
                value: None,
                index: 0,
                filtered: false,
                up: false,
                behind: false,
                confirmed_at: None,
                down: None,
            }),
            parts: Mutex::default(),
            failure: Mutex::default(),
            is_closed: AtomicBool::new(false),
            waker: AtomicWaker::new(),
            token_version,
            permissions: AtomicU64::new(0),
            saved: Default::default(),
        }
    }

    pub(super) fn reader(&self) -> Reader {
        Reader {
            token_version: self.token_version,
            permissions: self.permissions.load(Ordering::Acquire),
        }
    }

    /// Records that this version of the token's permissions allows the content.
    pub(super) fn set_permissions(&self, version: u64) {
        self.permissions.store(version, Ordering::Release);
    }

    pub(super) fn live(&self) -> Option<LiveValue<T>> {
        self.read(Stored::get)
    }

    /// As [`Slot::live`] without the content, which may have to be decoded.
    pub(super) fn status(&self) -> Option<LiveValue<()>> {
        self.read(|_| Some(Arc::new(())))
    }

    /// As [`Slot::live`], with the content in another form.
    pub(super) fn read<V>(
        &self,
        content: impl FnOnce(&Stored<T>) -> Option<Arc<V>>,
    ) -> Option<LiveValue<V>> {
        let version = self.view_version.version();
        let state = self.state.load();
        let State {
            index,
            filtered,
            up,
            behind,
            confirmed_at,
            down,
            ..
        } = **state;
        let value = content(state.value.as_ref()?)?;
        let view_version = self.view_version.clone();
        Some(LiveValue {
            value,
            index,
            filtered,
            up,
            behind,
            confirmed_at,
            down,
            view_version,
            version,
            corrections: 0,
        })
    }

    pub(super) fn publish(&self, state: State<T>) {
        self.state.store(Arc::new(state));
        self.invalidate();
    }

    /// Publishes a list in which only these names have changed.
    pub(super) fn publish_names(&self, state: State<T>, changed: &[String]) {
        self.state.store(Arc::new(state));
        self.view_version.invalidate();
        let parts = self.parts.lock();
        let versions = changed.iter().filter_map(|name| parts.get(&part_of(name)));
        versions.for_each(|version| version.invalidate());
        CHANGES.fetch_add(1, Ordering::AcqRel);
    }

    /// The version on which it depends whether a list has a name in lower case. Names are hashed to 256 of
    /// them, so a new service wakes few of those who wait for other names, and no name has an entry.
    pub(super) fn part(&self, name: &str, started: Instant) -> Arc<ViewVersion> {
        let new = || Arc::new(ViewVersion::new(started));
        Arc::clone(self.parts.lock().entry(part_of(name)).or_insert_with(new))
    }

    /// Invalidates all that was made from the view.
    pub(super) fn invalidate(&self) {
        self.view_version.invalidate();
        (self.parts.lock().values()).for_each(|version| version.invalidate());
        CHANGES.fetch_add(1, Ordering::AcqRel);
    }

    /// Ends the view: readers get this error, and cached responses are invalidated.
    pub(super) fn fail(&self, error: ViewError) {
        self.failure.lock().get_or_insert_with(|| Box::new(error));
        self.invalidate();
    }

    /// Asks the view's task to end.
    pub(super) fn close(&self) {
        self.is_closed.store(true, Ordering::SeqCst);
        self.wake();
    }

    /// Lets the view's task look at its slot and its token again.
    pub(super) fn wake(&self) {
        self.waker.wake();
    }

    /// Whether the view's task must end. If not, the next [`Slot::wake`] calls this waker.
    pub(super) fn is_closed(&self, waker: &Waker) -> bool {
        self.waker.register(waker);
        self.is_closed.load(Ordering::SeqCst)
    }

    /// Waits for content that meets a condition, or for the view's failure.
    async fn first(
        &self,
        condition: impl Fn(&LiveValue<T>) -> bool,
    ) -> Result<LiveValue<T>, ViewError> {
        loop {
            // It is made first, so that no change is missed.
            let changed = self.view_version.changed.notified();
            if let Some(error) = self.failure.lock().as_deref() {
                return Err(error.clone());
            }
            if let Some(live) = self.live().filter(&condition) {
                return Ok(live);
            }
            changed.await;
        }
    }

    /// Resolves when the content meets the condition, or when the stream is down or silent.
    pub(super) async fn wait_until(&self, condition: impl Fn(&LiveValue<T>) -> bool) {
        let _ = (self.first(|live| !live.up || live.behind || condition(live))).await;
    }

    pub(super) async fn ready(&self) -> Result<LiveValue<T>, ViewError> {
        self.first(|_| true).await
    }
}

fn part_of(name: &str) -> u8 {
    BuildHasherDefault::<DefaultHasher>::new()
        .hash_one(name)
        .to_le_bytes()[0]
}

type Shard<T> = RwLock<HashMap<Box<str>, Arc<Slot<T>>>>;

/// Views by key, in shards to reduce lock contention.
pub(super) struct Table<T> {
    shards: Vec<Shard<T>>,
    hasher: RandomState,
    /// Maximum number of views in each shard.
    capacity: usize,
}

impl<T> Table<T> {
    pub(super) fn new(capacity: usize) -> Self {
        let shards = (0..SHARD_COUNT).map(|_| RwLock::default()).collect();
        Self {
            shards,
            hasher: RandomState::new(),
            capacity: capacity.div_ceil(SHARD_COUNT).max(1),
        }
    }

    fn shard(&self, key: &str) -> Option<&Shard<T>> {
        self.shards
            .get(usize::try_from(self.hasher.hash_one(key)).unwrap_or(0) % SHARD_COUNT)
    }

    pub(super) fn get(&self, key: &str) -> Option<Arc<Slot<T>>> {
        self.shard(key)?.read().get(key).cloned()
    }

    /// The slot of a key, created if missing. `true`: it is new, and the caller has to start its
    /// stream. `None`: all room is taken by pinned views.
    pub(super) fn get_or_new(
        &self,
        key: &str,
        new: impl FnOnce() -> Slot<T>,
    ) -> Option<(Arc<Slot<T>>, bool)> {
        let mut shard = self.shard(key)?.write();
        if let Some(slot) = shard.get(key) {
            return Some((slot.clone(), false));
        }
        if shard.len() >= self.capacity {
            let oldest = shard
                .iter()
                .filter(|(_, slot)| !slot.view_version.is_pinned())
                .min_by_key(|(_, slot)| slot.view_version.touched.load(Ordering::Relaxed))
                .map(|(key, _)| key.clone())?;
            shard.remove(&oldest)?.close();
        }
        let slot = Arc::new(new());
        shard.insert(key.into(), slot.clone());
        Some((slot, true))
    }

    /// Removes the slot, unless the key has a newer one.
    pub(super) fn remove(&self, key: &str, slot: &Arc<Slot<T>>) {
        let Some(shard) = self.shard(key) else { return };
        let mut shard = shard.write();
        if shard
            .get(key)
            .is_some_and(|current| Arc::ptr_eq(current, slot))
        {
            shard.remove(key);
        }
    }

    pub(super) fn drop_where(&self, should_drop: impl Fn(&Slot<T>) -> bool) {
        for shard in &self.shards {
            shard.write().retain(|_, slot| {
                let should_drop = should_drop(slot);
                if should_drop {
                    slot.close();
                }
                !should_drop
            });
        }
    }

    /// Calls `visit` for every view with its key.
    pub(super) fn for_each(&self, mut visit: impl FnMut(&str, &Arc<Slot<T>>)) {
        for shard in &self.shards {
            for (key, slot) in shard.read().iter() {
                visit(key, slot);
            }
        }
    }

    pub(super) fn len(&self) -> usize {
        self.shards.iter().map(|s| s.read().len()).sum()
    }

    /// Panics if an invariant of this module does not hold.
    #[cfg(test)]
    fn check_invariants(&self) {
        for shard in &self.shards {
            let slots = shard.read();
            assert!(
                slots.len() <= self.capacity,
                "a shard holds {} views, more than {}",
                slots.len(),
                self.capacity
            );

            for key in slots.keys() {
                assert!(
                    self.shard(key).is_some_and(|own| std::ptr::eq(own, shard)),
                    "{key} is in the wrong shard"
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::disallowed_methods, reason = "a test's clock")]
    use std::sync::LazyLock;

    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    static START: LazyLock<Instant> = LazyLock::new(Instant::now);

    /// The clock of readers and timers stops meanwhile.
    #[test]
    fn content_ages_while_the_machine_is_suspended() {
        const HOUR: Duration = Duration::from_secs(3600);
        let slot = Slot::new(*START, || HOUR, 0);
        slot.view_version.record_event(*START);
        for up in [true, false] {
            let heard = Some(*START);
            slot.publish(State {
                value: Some(1.into()),
                index: 1,
                filtered: false,
                up,
                behind: false,
                confirmed_at: heard,
                down: None,
            });
            assert_eq!(slot.live().unwrap().age(*START), Some(HOUR), "up: {up}");
        }
        assert_eq!(slot.view_version.silence(*START), Some(HOUR));
        slot.view_version.record_event(*START + HOUR);
        assert_eq!(slot.view_version.silence(*START), None);
    }

    /// Readers may run before the timer that reports the silence.
    #[test]
    fn content_has_an_age_at_once_after_a_pause() {
        let start = *START;
        let at = |seconds| start + Duration::from_secs(seconds);
        let slot = Slot::new(start, || Duration::ZERO, 0);
        let view = |up| State {
            value: Some(1.into()),
            index: 1,
            filtered: false,
            up,
            behind: false,
            confirmed_at: Some(at(1)),
            down: None,
        };
        slot.view_version.record_event(at(1));
        slot.publish(view(true));
        // Later events change nothing, so they are not published.
        slot.view_version.record_event(at(5));
        let age = |now| slot.live().unwrap().age(now);
        assert_eq!((age(at(5)), age(at(6))), (None, None));
        assert_eq!(age(at(65)), Some(Duration::from_secs(60)));
        slot.publish(view(false));
        assert_eq!(age(at(5)), Some(Duration::from_secs(4)));
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            cases: 32,
            rng_seed: RngSeed::Fixed(1),
            failure_persistence: None,
            ..ProptestConfig::default()
        })]

        /// No task is left running for a view that lookups cannot find, and no view is left without
        /// its task.
        #[test]
        fn a_view_is_in_the_table_until_it_is_closed(
            steps in prop::collection::vec((0..40_usize, 0..8_u8), 0..100),
        ) {
            let table = Table::new(SHARD_COUNT);
            let mut opened: Vec<(String, Arc<Slot<u8>>)> = Vec::new();

            for (number, action) in steps {
                match (action, opened.get(number)) {
                    // A task ends, possibly long after its key got a newer slot.
                    (0, Some((key, slot))) => {
                        table.remove(key, slot);
                        slot.close();
                    }
                    (1, _) => table.drop_where(|slot| slot.live().is_some()),
                    (2, Some((_, slot))) => {
                        let value = (number % 2 == 0).then(|| 1.into());
                        slot.publish(State { value, ..State::clone(&slot.state.load()) });
                    }
                    _ => {
                        let key = format!("dc1/s{number}");
                        let new = || Slot::new(*START, || Duration::ZERO, 0);
                        if let Some((slot, true)) = table.get_or_new(&key, new) {
                            opened.push((key, slot));
                        }
                    }
                }

                table.check_invariants();
                for (key, slot) in &opened {
                    let is_found = table.get(key).is_some_and(|found| Arc::ptr_eq(&found, slot));
                    prop_assert_eq!(is_found, !slot.is_closed(Waker::noop()), "{}", key);
                }
            }
        }
    }
}
