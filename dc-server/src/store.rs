//! State of a datacenter: catalog, keys and values, sessions, access control.
//!
//! A [`State`] is immutable and cheap to clone. [`Store`] publishes the newest one, and readers
//! never wait for the writer. Only [`Store::apply`] and [`Store::restore`] change it. The store
//! uses no clock, no random numbers and no configuration except the name of the datacenter, which
//! all its servers share: the same commands produce the same bytes on every server.

mod acl;
pub mod autopilot;
mod catalog;
mod config;
mod coordinate;
mod counts;
pub(crate) mod credentials;
mod dedup;
mod drain;
mod federation;
#[cfg(any(test, fuzzing))]
#[doc(hidden)]
pub mod fuzz;
mod hashes;
mod health;
pub(crate) mod history;
mod holders;
#[cfg(test)]
mod invariants;
mod journal;
mod kv;
pub(crate) mod lineage;
mod lookup;
pub(crate) mod machines;
mod moving;
mod primary;
pub(crate) mod query;
pub(crate) mod restore;
mod session;
mod signing;
mod snapshot;
mod state;
#[cfg(test)]
pub(crate) mod tests;
mod txn;
mod watch;

use std::sync::Arc;

pub(crate) use acl::{change_of as acl_change_of, reference as acl_reference, same as same_acl};
use arc_swap::ArcSwap;
pub(crate) use catalog::SERF_CHECK;
use causeway_proto::command::{self, Outcome, Stamp};
use causeway_proto::kv::Verb;
pub(crate) use config::same as same_config;
pub(crate) use federation::SHARING_KEY;
pub use health::CheckStatus;
pub use kv::MAX_KEY_BYTES;
pub(crate) use moving::is_own_key;
use parking_lot::Mutex;
pub use restore::{MAX_CHUNK_BYTES, MAX_STATE_BYTES};
pub use snapshot::RestoreError;
pub(crate) use state::fold;
use state::{ChangeSet, Writer};
pub use state::{Instance, NameConflict, NodeRow, Refusal, ServiceRow, State};
use tokio::sync::{RwLock, oneshot};
pub use txn::MAX_TXN_OPS;
pub(crate) use txn::{has_writes, index_is_stale, lock_is_held};
use watch::Watches;
pub use watch::{Topic, Watch};

use self::dedup::{EXPIRED, KEY_REUSED, Lookup};
pub(crate) use self::dedup::{KeyedWrite, RequestDigest};

/// Longest lock delay, milliseconds (Consul's `MaxLockDelay`, 60 s).
pub const MAX_LOCK_DELAY_MS: u64 = 60_000;

/// An effect of a command on the leader's timers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// A destroyed session held a lock: nobody may acquire the key for this long.
    LockDelay {
        /// The key.
        key: String,
        /// Milliseconds, 1 to [`MAX_LOCK_DELAY_MS`].
        delay_ms: u64,
    },
    /// A session was created.
    SessionCreated {
        /// Its UUID.
        id: String,
        /// Its TTL, milliseconds; 0: none.
        ttl_ms: u64,
    },
    /// A session was destroyed.
    SessionDestroyed {
        /// Its UUID.
        id: String,
    },
}

/// A log entry, as far as it concerns the store.
#[derive(Debug, Clone)]
#[allow(
    clippy::large_enum_variant,
    reason = "nearly all are commands, and a box for each would cost more"
)]
pub enum Entry {
    /// A command, with its time and its author.
    Command(command::Command, Stamp),
    /// The server with this name leads from here on.
    Leader(String),
}

/// The result of applying a command.
#[derive(Debug, Clone, PartialEq)]
pub struct Applied {
    /// The response to the proposer.
    pub outcome: Outcome,
    /// Effects on the leader's timers.
    pub events: Vec<Event>,
}

/// An index, and the receiver of the state at that index.
type AwaitedState = (u64, oneshot::Sender<Arc<State>>);

/// Publishes the newest [`State`] and wakes its watchers.
///
/// Raft's state machine is the only writer, and applies entries in the order of the log. Everything
/// else shares the store to read it, and proposes commands to change it. A reader keeps one state
/// for all the reads that must agree. The store does not know whether it is current: a reader that
/// needs this first calls [`Consensus::make_current`](crate::consensus::Consensus::make_current).
#[derive(Debug)]
pub struct Store {
    state: ArcSwap<State>,
    watches: Arc<Watches>,
    /// Held while a new state is built: one writer at a time. It has the index that
    /// [`Store::state_at`] waits for.
    writer: Mutex<Option<AwaitedState>>,
    /// Orders the leader's proposals. One that may change what a restore keeps, which is a fact of the
    /// federation or a replica, holds this for reading until it is applied. A restore holds it for
    /// writing from before its plan until it is applied, so that it overwrites no such change.
    pub(crate) restore_turn: RwLock<()>,
}

impl Default for Store {
    fn default() -> Self {
        Self::new()
    }
}

impl Store {
    /// An empty store without a datacenter, for tests.
    pub fn new() -> Self {
        Self::of("")
    }

    /// An empty store of this datacenter.
    pub fn of(datacenter: &str) -> Self {
        Self {
            state: ArcSwap::from_pointee(State::of(datacenter.into())),
            watches: Arc::new(Watches::default()),
            writer: Mutex::new(None),
            restore_turn: RwLock::default(),
        }
    }

    /// A store that starts from this state, as if it had read it from a disk.
    #[cfg(test)]
    pub(crate) fn with_state(state: Arc<State>) -> Self {
        let store = Self::new();
        store.state.store(state);
        store
    }

    /// The newest state. Lock-free; holding it never blocks the writer.
    pub fn state(&self) -> Arc<State> {
        self.state.load_full()
    }

    /// The state at the current index or a later one, even in the middle of a batch. It never comes
    /// if that entry does not concern the store, or if another index is requested meanwhile.
    pub(crate) fn state_at(&self, index: u64) -> oneshot::Receiver<Arc<State>> {
        let (sender, receiver) = oneshot::channel();
        let mut awaited = self.writer.lock();
        let state = self.state();
        match state.index.cmp(&index) {
            std::cmp::Ordering::Less => *awaited = Some((index, sender)),
            std::cmp::Ordering::Equal => drop(sender.send(state)),
            std::cmp::Ordering::Greater => {}
        }
        receiver
    }

    /// Applies one command as log entry `index`, and wakes the watchers of what it changed.
    pub fn apply(&self, index: u64, command: &command::Command) -> Applied {
        let _writer = self.writer.lock();
        let mut state = State::clone(&self.state.load());
        let mut touched = ChangeSet::default();
        let applied = apply(&mut state, index, command, &Stamp::default(), &mut touched);
        self.publish(state, &touched);
        applied
    }

    /// Applies commands in order, with one publication and one wake-up for each topic.
    #[cfg(test)]
    pub(crate) fn apply_batch(&self, commands: &[(u64, command::Command)]) -> Vec<Applied> {
        let entry = |(index, command): &(u64, command::Command)| {
            (*index, Entry::Command(command.clone(), Stamp::default()))
        };
        self.apply_batch_after(&commands.iter().map(entry).collect::<Vec<_>>(), |_| ())
    }

    /// Applies log entries in order. `first` gets the results before they are published.
    pub fn apply_batch_after(
        &self,
        entries: &[(u64, Entry)],
        first: impl FnOnce(&[Applied]),
    ) -> Vec<Applied> {
        if entries.is_empty() {
            return Vec::new();
        }
        let mut awaited = self.writer.lock();
        let mut state = State::clone(&self.state.load());
        let mut touched = ChangeSet::default();
        let mut one = |state: &mut State, (index, entry): &(u64, Entry)| match entry {
            Entry::Command(command, stamp) => apply(state, *index, command, stamp, &mut touched),
            Entry::Leader(node) => {
                let index = *index + state.shift;
                state.index = state.index.max(index);
                state.journal.record_leader(index, node);
                touched.journal = true;
                Applied {
                    outcome: Outcome::default(),
                    events: Vec::new(),
                }
            }
        };

        let mut applied = Vec::with_capacity(entries.len());
        for entry in entries {
            applied.push(one(&mut state, entry));
            if let Some((_, waiter)) = awaited.take_if(|(index, _)| *index == state.index) {
                // Fails if the waiter gave up.
                let _ = waiter.send(Arc::new(state.clone()));
            }
        }
        first(&applied);
        self.publish(state, &touched);
        applied
    }

    /// Records that a log entry without a command was applied.
    pub fn advance(&self, index: u64) {
        let _writer = self.writer.lock();
        let mut state = State::clone(&self.state.load());
        state.index = state.index.max(index + state.shift);
        self.state.store(Arc::new(state));
    }

    /// Writes a state and returns the number of bytes. Blocks on `out`.
    pub fn write_snapshot(state: &State, out: &mut impl std::io::Write) -> std::io::Result<u64> {
        snapshot::write(state, out)
    }

    /// Replaces the state by a snapshot and wakes every watcher. If the snapshot is incomplete or
    /// damaged, the state stays.
    pub fn restore(&self, input: &mut impl std::io::Read) -> Result<(), RestoreError> {
        let state = snapshot::read(input, &self.state.load().acls.datacenter)?;
        let _writer = self.writer.lock();
        self.state.store(Arc::new(state));
        self.watches.wake_all();
        Ok(())
    }

    /// Registers for changes of any of the topics. Register first, then read [`Store::state`]:
    /// [`Watch::changed`] then reports every change after that read.
    pub fn watch(&self, topics: &[Topic]) -> Watch {
        watch::register(&self.watches, topics)
    }

    /// Waits until a saved state was restored at an index above `after`, and returns its index.
    pub async fn restored(&self, after: u64) -> u64 {
        // Config entries change rarely, and every restore wakes this topic.
        let mut watch = self.watch(&[Topic::Configs]);
        loop {
            let restored = self.state().restored;
            if restored > after {
                return restored;
            }
            watch.changed().await;
        }
    }

    /// Number of watched topics, for statistics.
    pub fn watched(&self) -> usize {
        self.watches.len()
    }

    fn publish(&self, state: State, touched: &ChangeSet) {
        self.state.store(Arc::new(state));
        self.watches.wake(touched);
    }
}

/// Applies one command completely or not at all.
fn apply(
    state: &mut State,
    index: u64,
    command: &command::Command,
    stamp: &Stamp,
    all: &mut ChangeSet,
) -> Applied {
    use command::command::Command as C;
    let index = index + state.shift;
    // After a restart a batch may repeat entries; the index never decreases.
    state.index = state.index.max(index);
    restore::drop_abandoned(state);
    state.journal.date_leader(stamp.time_ms);

    let key = match state.calls.look_up(command.call.as_ref()) {
        Lookup::New(key) => Some(key),
        Lookup::NoKey => None,
        // The timers got its events the first time.
        Lookup::Retry(outcome) => {
            return Applied {
                outcome,
                events: Vec::new(),
            };
        }
        Lookup::Expired => {
            let outcome = Outcome {
                index,
                error: EXPIRED.to_owned(),
                unknown: true,
                ..Outcome::default()
            };
            return Applied {
                outcome,
                events: Vec::new(),
            };
        }
        Lookup::KeyReused => {
            let outcome = Outcome {
                index,
                error: KEY_REUSED.to_owned(),
                ..Outcome::default()
            };
            return Applied {
                outcome,
                events: Vec::new(),
            };
        }
    };

    if let Some(C::Restore(chunk)) = &command.command {
        let taken = restore::add_chunk(state, index, chunk);
        let error = taken
            .as_ref()
            .err()
            .map(ToString::to_string)
            .unwrap_or_default();
        let outcome = Outcome {
            index: state.index,
            done: error.is_empty(),
            error,
            ..Outcome::default()
        };
        let restored = taken.ok().flatten();
        all.everything |= restored.is_some();
        if let Some(key) = key {
            state.calls.record(key, state.index, &outcome);
        }
        return Applied {
            outcome,
            events: restored.unwrap_or_default(),
        };
    }

    // Only these can fail halfway. The others refuse before they change anything and need no copy
    // for a rollback: writing beside a copy costs several times as much.
    let fallible = match &command.command {
        Some(C::Register(request)) => catalog::may_fail_partially(request),
        Some(C::Txn(_)) => true,
        _ => false,
    };
    let before = fallible.then(|| state.clone());

    let mut writer = Writer::new(state, index, stamp.time_ms);
    writer.author = stamp.author.as_ref();
    let mut outcome = Outcome {
        index,
        done: true,
        ..Outcome::default()
    };
    let result = match &command.command {
        // An entry of a newer version, which this server cannot apply.
        None => Err(Refusal::UnknownCommand),
        Some(command) if writer.state.is_for_consul(command) => Err(Refusal::Move(
            "Consul owns the keys and sessions until the move from it is finished",
        )),
        Some(C::Moving(change)) => writer.move_apply(change.change.as_ref()),
        Some(C::Register(request)) => writer.register(request),
        Some(C::Deregister(request)) => {
            writer.deregister(request);
            Ok(())
        }
        Some(C::Kv(request)) => {
            let verb = Verb::try_from(request.verb).unwrap_or(Verb::Unspecified);
            writer
                .kv_apply(verb, request)
                .map(|done| outcome.done = done)
        }
        Some(C::SessionCreate(session)) => writer.session_create(session),
        Some(C::SessionDestroy(request)) => writer.session_destroy_checked(&request.id),
        Some(C::Txn(request)) => {
            let reply = writer.txn(request);
            let refused = !reply.errors.is_empty();
            outcome.done = !refused;
            outcome.txn = Some(reply);
            if refused { Err(Refusal::Txn) } else { Ok(()) }
        }
        Some(C::Query(request)) => {
            let verb = causeway_proto::query::Verb::try_from(request.verb).unwrap_or_default();
            let query = request.query.clone().unwrap_or_default();
            writer.query_apply(verb, &query)
        }
        Some(C::Config(request)) => writer.config_apply(request).map(|done| outcome.done = done),
        Some(C::Autopilot(request)) => writer
            .autopilot_set(request)
            .map(|done| outcome.done = done),
        Some(C::Drain(request)) => writer.drain_set(request).map(|done| outcome.done = done),
        Some(C::Authority(request)) => writer
            .authority_set(request)
            .map(|done| outcome.done = done),
        Some(C::Coordinates(batch)) => {
            writer.coordinates_update(batch);
            Ok(())
        }
        Some(C::Acl(change)) => writer.acl_apply(change),
        Some(C::FeatureLevel(raise)) => {
            writer.state.feature_level = raise.level.max(writer.state.feature_level);
            writer.federation_migrate();
            Ok(())
        }
        Some(C::ReapTombstones(request)) => {
            writer.reap(request.through_index);
            Ok(())
        }
        // Applied above, since it replaces the state under the writer.
        Some(C::Restore(_)) => Ok(()),
    };
    writer.flush();

    let Writer {
        touched, events, ..
    } = writer;
    let applied = match result {
        Ok(()) => {
            all.merge(touched);
            Applied { outcome, events }
        }
        Err(refusal) => {
            if let Some(before) = before {
                *state = before;
            }
            outcome.done = false;
            // A transaction's errors are in its reply.
            if refusal != Refusal::Txn {
                outcome.error = refusal.to_string();
            }
            Applied {
                outcome,
                events: Vec::new(),
            }
        }
    };

    // Refusals are recorded, too: a duplicate that arrives later must not apply what the client was
    // told is refused.
    if let Some(key) = key {
        if applied.outcome.done && matches!(command.command, Some(C::Moving(_))) {
            // Only a write that is forwarded to Consul has a key, and the log lacks its result.
            let unknown = Outcome {
                index,
                error: moving::FORWARDED.to_owned(),
                unknown: true,
                ..Outcome::default()
            };
            state.calls.record(key, index, &unknown);
        } else {
            state.calls.record(key, index, &applied.outcome);
        }
    }
    applied
}
