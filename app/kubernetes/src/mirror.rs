//! The copy of a cluster's Services and EndpointSlices, which knows whether it is complete and
//! current.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use crate::instances::{Desired, Gap, desired};
use crate::objects::{EndpointSlice, Key, Object, Service};

/// The time without a new watch after which the copy is stale. Watches are renewed twice as often.
pub(crate) const STALE_AFTER: Duration = Duration::from_secs(20);

/// The objects of one list and its watch.
#[derive(Debug, Default)]
pub(crate) struct Source<T> {
    objects: BTreeMap<Key, Object<T>>,
    /// The time at which the API server last accepted a watch, which follows a complete list.
    watched_at: Option<Instant>,
    /// The failure since then.
    error: Option<String>,
}

#[cfg(any(test, feature = "client"))]
impl<T> Source<T> {
    fn key(object: &Object<T>) -> Key {
        let metadata = &object.metadata;
        (metadata.namespace.clone(), metadata.name.clone())
    }

    /// Replaces all objects with those of a complete list.
    pub(crate) fn replace(&mut self, objects: Vec<Object<T>>) {
        self.objects.clear();
        objects.into_iter().for_each(|object| self.insert(object));
    }

    pub(crate) fn insert(&mut self, object: Object<T>) {
        self.objects.insert(Self::key(&object), object);
    }

    pub(crate) fn remove(&mut self, object: &Object<T>) {
        self.objects.remove(&Self::key(object));
    }

    pub(crate) fn watched(&mut self, now: Instant) {
        (self.watched_at, self.error) = (Some(now), None);
    }

    pub(crate) fn failed(&mut self, error: String) {
        self.error = Some(error);
    }
}

/// The objects of one namespace, or of all.
#[derive(Debug, Default)]
pub(crate) struct Scope {
    pub(crate) services: Source<Service>,
    pub(crate) slices: Source<EndpointSlice>,
}

impl Scope {
    /// Says why these objects may be outdated; `None`: they are current.
    fn gap(&self, started: Instant, now: Instant) -> Option<Gap> {
        let mut gap = None;
        for (watched_at, error) in [
            (self.services.watched_at, &self.services.error),
            (self.slices.watched_at, &self.slices.error),
        ] {
            if now.saturating_duration_since(watched_at.unwrap_or(started)) > STALE_AFTER {
                let reason = error.as_deref().unwrap_or("it does not answer");
                return Some(Gap::Stale(reason.to_owned()));
            }
            if watched_at.is_none() || error.is_some() {
                gap = Some(Gap::Pending);
            }
        }
        gap
    }
}

/// The state of the cluster, as far as the sync may rely on it.
#[derive(Debug, PartialEq, Eq)]
pub enum Knowledge {
    /// The lists of at least one namespace are complete and watched.
    Current(Desired),
    /// A list is missing or a watch is interrupted, but not for long yet.
    Pending,
    /// The API server has been away for long, for this reason.
    Stale(String),
}

/// The copy.
#[derive(Debug)]
pub struct Mirror {
    /// The scopes by namespace; `None`: all namespaces.
    pub(crate) scopes: BTreeMap<Option<String>, Scope>,
    started: Instant,
}

impl Mirror {
    /// An empty copy of these namespaces, or of all if none is named.
    pub fn new(namespaces: &[String], now: Instant) -> Self {
        let named = namespaces.iter().cloned().map(Some);
        let names = named.chain(namespaces.is_empty().then_some(None));
        Self {
            scopes: names.map(|name| (name, Scope::default())).collect(),
            started: now,
        }
    }

    /// Says what the catalog should hold, or why that is not known.
    pub fn knowledge(&self, now: Instant) -> Knowledge {
        let (mut current, mut gaps) = (Vec::new(), BTreeMap::new());
        for (namespace, scope) in &self.scopes {
            match scope.gap(self.started, now) {
                Some(gap) => drop(gaps.insert(namespace.clone().unwrap_or_default(), gap)),
                None => current.push(scope),
            }
        }
        if current.is_empty() {
            let reason = gaps.values().find_map(Gap::reason);
            return reason.map_or(Knowledge::Pending, |reason| {
                Knowledge::Stale(reason.to_owned())
            });
        }

        let mut desired = desired(
            current
                .iter()
                .flat_map(|scope| scope.services.objects.values()),
            current
                .iter()
                .flat_map(|scope| scope.slices.objects.values()),
        );
        desired.gaps = gaps;
        Knowledge::Current(desired)
    }
}

/// A [`Mirror`] that watches write to and that the sync waits for.
#[derive(Debug)]
pub struct SharedMirror {
    /// The mirror, and whether it has changed since the last wait.
    state: Mutex<(Mirror, bool)>,
    changed: Condvar,
}

impl SharedMirror {
    /// Shares a mirror.
    pub fn new(mirror: Mirror) -> Self {
        Self {
            state: Mutex::new((mirror, false)),
            changed: Condvar::new(),
        }
    }

    /// Reads the mirror.
    pub fn read<T>(&self, read: impl FnOnce(&Mirror) -> T) -> T {
        read(&self.state.lock().0)
    }

    /// Changes the mirror, and ends the current or the next wait.
    pub fn update(&self, change: impl FnOnce(&mut Mirror)) {
        let mut state = self.state.lock();
        change(&mut state.0);
        state.1 = true;
        self.changed.notify_all();
    }

    /// Waits for a change since the last wait, or for the timeout.
    pub fn wait(&self, timeout: Duration) {
        let mut state = self.state.lock();
        self.changed
            .wait_while_for(&mut state, |(_, is_changed)| !*is_changed, timeout);
        state.1 = false;
    }
}
