//! Waits for a change of what a read returns, however many callers do so.
//!
//! A watch uses a blocking query while a connection is free for one. Otherwise it reads again when
//! [`Changes`] names its subject or, for keys, when it is its turn.

use std::sync::Arc;
use std::time::Duration;

use causeway_proto::meta::Meta;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use super::changes::{Change, Changes, MIN_QUERY_INTERVAL};
use super::client::{Blocking, Consul, Found, caller};
use super::read::{Read, Subject};

/// Minimum interval at which a watch without a connection reads its keys.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum interval between those reads of all watches together.
const POLL_SPACING: Duration = Duration::from_millis(10);
/// The delays of further reads if the read after a change shows none. It may have reached a server
/// that did not have the change yet. They are few, since not every response shows every change.
const REREAD_DELAYS: [Duration; 2] = [Duration::from_millis(500), Duration::from_secs(2)];
/// Maximum interval between the reads of a watch, in case all of those reads missed a change.
const MAX_READ_INTERVAL: Duration = Duration::from_secs(120);

/// The state that all watches of one Consul agent share.
pub(super) struct Watches {
    pub(super) consul: Arc<Consul>,
    changes: Changes,
    /// The queue of the watches that poll.
    poll_turn: tokio::sync::Mutex<()>,
}

impl Watches {
    pub(super) fn new(consul: Arc<Consul>) -> Self {
        Self {
            consul,
            changes: Changes::default(),
            poll_turn: tokio::sync::Mutex::default(),
        }
    }

    /// Creates a watch, which reads with the consistency and for the datacenter of `meta`.
    pub(super) fn watch(self: &Arc<Self>, read: Read, meta: Meta) -> Watch {
        Watch {
            watches: Arc::clone(self),
            read,
            meta,
            last_start: None,
            trigger: None,
            has_lock: false,
            rereads: &[],
            detector: Arc::default(),
        }
    }

    /// Answers a call, which blocks if `meta` has an index.
    pub(super) async fn answer(self: &Arc<Self>, read: Read, meta: &Meta) -> Result<Found, Status> {
        if meta.min_index == 0 || read.subject.is_none() {
            return self.consul.read(&read, meta).await;
        }

        let deadline = Instant::now() + meta.wait_time(0.0);
        let mut watch = self.watch(read, meta.clone());
        // The caller's index may be above that of the data from the start, which is no change. An
        // index that falls during the call is one: a snapshot was restored. The first read does not
        // wait, so that there is an index to compare with.
        let (mut seen, mut wait) = (0, Duration::ZERO);
        loop {
            let found = watch.next(meta.min_index, wait).await?;
            let index = found.meta.index;
            let has_changed = index > meta.min_index
                || index < seen
                || (index < meta.min_index && !meta.await_higher);
            (seen, wait) = (index, deadline.saturating_duration_since(Instant::now()));
            if has_changed || wait.is_zero() {
                return Ok(found);
            }
        }
    }

    /// The time up to which a watch would have noticed a change; `None`: only its last read tells.
    pub(super) fn noticed_until(&self, detector: Detector, now: Instant) -> Option<Instant> {
        match detector {
            Detector::Nothing => None,
            Detector::Query => Some(now),
            Detector::List => self.changes.announced_until(now),
        }
    }

    /// The time by which the knowledge of changes may lag behind Consul's leader.
    pub(super) fn last_contact(&self) -> Duration {
        self.changes.last_contact()
    }
}

/// The event at which a watch without a connection reads again.
enum Trigger {
    Change(Change),
    Poll,
}

/// Whether a response has a locked key or a session. Consul omits `Session` from other keys, and
/// escapes the quotes in users' text.
fn has_lock_or_session(body: &[u8]) -> bool {
    str::from_utf8(body)
        .is_ok_and(|text| text.contains(r#""Session":"#) || text.contains(r#""LockDelay":"#))
}

/// What tells a watch of a change at the moment.
#[derive(Clone, Copy, Default)]
pub(super) enum Detector {
    /// The watch polls, or its read is pending.
    #[default]
    Nothing,
    /// Its own blocking query.
    Query,
    /// The list of the catalog.
    List,
}

/// Repeats one read.
pub(super) struct Watch {
    watches: Arc<Watches>,
    read: Read,
    meta: Meta,
    last_start: Option<Instant>,
    /// `None`: no trigger covers the time since the last read.
    trigger: Option<Trigger>,
    /// Whether the last response had a lock or a session. The watch then passes all others, since a
    /// holder must hear of its loss within the lock delay, however many keys are watched.
    has_lock: bool,
    /// The part of [`REREAD_DELAYS`] that is left for the last change.
    rereads: &'static [Duration],
    /// It is shared, so that it can be read while [`Watch::next`] runs.
    pub(super) detector: Arc<Mutex<Detector>>,
}

impl Watch {
    /// Reads when the data may have changed since `index`, and after `wait` at the latest. The
    /// response may be the same as before. With the index 0 it does not wait.
    pub(super) async fn next(&mut self, index: u64, wait: Duration) -> Result<Found, Status> {
        let found = self.wait_and_read(index, wait).await?;
        self.has_lock = matches!(self.read.subject, Some(Subject::Keys))
            && found.content.as_deref().is_some_and(has_lock_or_session);
        Ok(found)
    }

    async fn wait_and_read(&mut self, index: u64, wait: Duration) -> Result<Found, Status> {
        *self.detector.lock() = Detector::Nothing;
        if let Some(last) = self.last_start {
            tokio::time::sleep_until(last + MIN_QUERY_INTERVAL).await;
        }
        self.last_start = Some(Instant::now());

        let Watches {
            consul,
            changes,
            poll_turn,
        } = &*self.watches;
        let mut trigger = self.trigger.take();
        let rereads = std::mem::take(&mut self.rereads);
        let Some(subject) = self.read.subject.as_ref().filter(|_| index > 0) else {
            return consul.read(&self.read, &self.meta).await;
        };
        let from = caller(&self.meta);
        if let Some(place) = consul.connections.for_blocking(subject, from) {
            drop(trigger);
            *self.detector.lock() = Detector::Query;
            let blocking = Some(Blocking { index, wait });
            return consul
                .read_on(place, &self.read, &self.meta, blocking)
                .await;
        }

        if matches!(trigger, Some(Trigger::Change(_))) {
            *self.detector.lock() = Detector::List;
        }
        let triggered = async {
            match &mut trigger {
                None => false,
                Some(Trigger::Change(change)) => change.happened().await,
                Some(Trigger::Poll) => {
                    sleep(POLL_INTERVAL).await;
                    if !self.has_lock {
                        let _turn = poll_turn.lock().await;
                        sleep(POLL_SPACING).await;
                    }
                    false
                }
            }
        };
        // The watch reads in either case.
        let (delay, later) = rereads.split_first().unwrap_or((&MAX_READ_INTERVAL, &[]));
        let has_changed = timeout(wait.min(*delay), triggered).await == Ok(true);
        *self.detector.lock() = Detector::Nothing;

        let mut next = match subject {
            Subject::Keys => Trigger::Poll,
            _ => Trigger::Change(changes.next_of(consul, subject)),
        };
        let place = match self.has_lock {
            true => consul.connections.for_read(from).await?,
            false => consul.connections.for_watch(from).await?,
        };
        let found = consul.read_on(place, &self.read, &self.meta, None).await?;
        if let Trigger::Change(change) = &mut next {
            change.was_read(&found.meta);
        }
        self.trigger = Some(next);
        if found.meta.index <= index {
            self.rereads = if has_changed { &REREAD_DELAYS } else { later };
        }
        Ok(found)
    }
}

#[cfg(test)]
mod tests;
