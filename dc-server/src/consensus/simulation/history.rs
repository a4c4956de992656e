//! Records the responses to the simulated clients, and checks the invariants that follow from them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::{self, Write as _};
use std::sync::Arc;

use openraft::async_runtime::watch::WatchReceiver as _;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use super::cluster::Member;
use super::{KEYS, Operations, key};
use crate::consensus::Leadership;

/// Lines kept of the trace.
const TRACE_LINES: usize = 60;
/// Synchronised clocks differ by less than one part in this many.
const DRIFT_DIVISOR: u32 = 1_000;

/// Everything that happened in a run.
#[derive(Clone)]
pub(super) struct History {
    events: Arc<Mutex<Events>>,
    began: Instant,
    /// Whether the servers' clocks are accurate enough to check their staleness.
    ages: bool,
}

#[derive(Default)]
struct Events {
    members: Vec<Option<Member>>,
    /// Servers that clients only read from.
    unwritten: BTreeSet<usize>,
    /// Newest index of each key that any client has seen.
    known: BTreeMap<String, u64>,
    /// Acknowledged indexes with the time of their acknowledgement.
    acknowledged: Vec<(Instant, u64)>,
    /// Keys that are written only once, with their index.
    written: Vec<(u64, String)>,
    /// Indexes of the keys in the store, by its last applied entry.
    states: BTreeMap<u64, Vec<u64>>,
    violation: Option<String>,
    trace: VecDeque<String>,
    shown: Operations,
    /// Whether clients stop, and how many have an operation in flight.
    resting: bool,
    busy: usize,
}

impl History {
    pub(super) fn new(ages: bool) -> Self {
        Self {
            events: Arc::default(),
            began: Instant::now(),
            ages,
        }
    }

    fn events(&self) -> MutexGuard<'_, Events> {
        self.events.lock()
    }

    /// Sets the running servers.
    pub(super) fn set_members(&self, members: Vec<Option<Member>>) {
        self.events().members = members;
    }

    pub(super) fn members(&self) -> Vec<Option<Member>> {
        self.events().members.clone()
    }

    /// Sets whether clients write to a server.
    pub(super) fn set_written(&self, server: usize, written: bool) {
        let unwritten = &mut self.events().unwritten;
        if written {
            unwritten.remove(&server)
        } else {
            unwritten.insert(server)
        };
    }

    pub(super) fn is_written(&self, server: usize) -> bool {
        !self.events().unwritten.contains(&server)
    }

    pub(super) fn note(&self, text: impl fmt::Display) {
        let mut events = self.events();
        let line = format!(
            "{:>9.3} ms  {text}",
            self.began.elapsed().as_secs_f64() * 1e3
        );
        if events.trace.len() == TRACE_LINES {
            events.trace.pop_front();
        }
        events.trace.push_back(line);
    }

    pub(super) fn trace(&self) -> String {
        self.events()
            .trace
            .iter()
            .fold(String::new(), |mut all, line| {
                let _ = writeln!(all, "{line}");
                all
            })
    }

    pub(super) fn violation(&self) -> Option<String> {
        self.events().violation.clone()
    }

    pub(super) fn violate(&self, reason: String) {
        self.events().violation.get_or_insert(reason);
    }

    pub(super) fn shown(&self) -> Operations {
        self.events().shown
    }

    /// Tells clients to finish their operations and start no more.
    pub(super) fn rest(&self) {
        self.events().resting = true;
    }

    pub(super) fn is_resting(&self) -> bool {
        let events = self.events();
        events.resting && events.busy == 0
    }

    /// Registers an operation; `false`: the client must stop.
    pub(super) fn begin(&self) -> bool {
        let mut events = self.events();
        let goes_on = !events.resting && events.violation.is_none();
        events.busy += usize::from(goes_on);
        goes_on
    }

    pub(super) fn end(&self) {
        self.events().busy -= 1;
    }

    /// Newest index of a key that any client has seen.
    pub(super) fn known(&self, key: &str) -> u64 {
        self.events().known.get(key).copied().unwrap_or_default()
    }

    fn learn(&self, key: &str, index: u64) {
        let mut events = self.events();
        let known = events.known.entry(key.to_owned()).or_default();
        *known = (*known).max(index);
        let newest = events.acknowledged.last().map_or(0, |(_, newest)| *newest);
        events
            .acknowledged
            .push((Instant::now(), newest.max(index)));
    }

    /// Records a write. `once`: this key is written only once.
    pub(super) fn wrote(&self, at: usize, key: String, index: u64, once: bool) {
        self.learn(&key, index);
        self.note(format_args!("server {at} wrote {key} at {index}"));
        let mut events = self.events();
        events.shown.writes += 1;
        if once {
            events.written.push((index, key));
        }
    }

    /// Records a read. `known`: newest index seen before the read began.
    pub(super) fn read(&self, at: usize, key: &str, how: &str, index: u64, known: u64) {
        self.note(format_args!("server {at} read {key} ({how}): {index}"));
        if index < known {
            self.violate(format!(
                "a {how} read of {key} at server {at} gave index {index}, and {known} was \
                 answered before it began"
            ));
        }
        self.learn(key, index);
        self.events().shown.reads += 1;
    }

    /// Checks the invariants at each server.
    pub(super) fn judge(&self) {
        for (i, member) in self.members().iter().enumerate() {
            let Some(member) = member else { continue };
            let wrong = Self::judge_structures(member)
                .or_else(|| self.judge_age(member))
                .or_else(|| Self::judge_term(member))
                .or_else(|| self.judge_store(member));
            if let Some(reason) = wrong {
                self.violate(format!("server {i} {reason}"));
            }
        }
    }

    /// The index of the log and the tables of the store keep their invariants. A panic would only
    /// end the task of a client, so it is turned into a violation.
    fn judge_structures(member: &Member) -> Option<String> {
        let check = std::panic::AssertUnwindSafe(|| {
            member.log.check_invariants();
            member.store.state().check_invariants();
        });
        let panic = std::panic::catch_unwind(check).err()?;
        let message = panic
            .downcast_ref::<String>()
            .map(String::as_str)
            .or_else(|| panic.downcast_ref::<&str>().copied());
        Some(format!(
            "breaks an invariant: {}",
            message.unwrap_or_default()
        ))
    }

    /// A server with a staleness of `age` has every write acknowledged before that. A suspended one
    /// says nothing.
    fn judge_age(&self, member: &Member) -> Option<String> {
        if member.process.clock.is_stopped() {
            return None;
        }
        let consensus = &member.consensus;
        let age = member
            .process
            .enter(|| consensus.age(consensus.leadership()));
        let has = member.store.state().index();
        let then = Instant::now()
            .checked_sub(age)?
            .checked_sub(age / DRIFT_DIVISOR)?;
        let events = self.events();
        let before = events.acknowledged.partition_point(|(at, _)| *at < then);
        let (_, newest) = *events.acknowledged.get(before.checked_sub(1)?)?;
        (self.ages && has < newest).then(|| {
            format!(
                "says that it knows all up to {age:?} ago and has index {has}; {newest} was \
                 acknowledged before that"
            )
        })
    }

    /// openraft orders leaders by term and then by ID, so a term may have several. Leases still
    /// take an applied entry of the current term for the leader's own: a candidate's term is above
    /// those of all its entries.
    fn judge_term(member: &Member) -> Option<String> {
        let Leadership::Here(term) = member.consensus.leadership() else {
            return None;
        };
        let metrics = member.consensus.metrics().borrow_watched().clone();
        let applied = metrics
            .last_applied
            .map(|id| id.leader_id)
            .filter(|leader| leader.term == term);
        let other = applied
            .into_iter()
            .chain([metrics.vote.leader_id])
            .find(|writer| writer.node_id != member.consensus.id());
        other.map(|other| format!("leads in term {term} with a vote or an entry of {other}"))
    }

    /// Servers at the same entry have the same data, and none lacks an acknowledged write up to its
    /// last entry.
    fn judge_store(&self, member: &Member) -> Option<String> {
        let state = member.store.state();
        let index = |key: &str| state.kv_get(key).0.map_or(0, |entry| entry.modify_index);
        let own: Vec<u64> = (0..KEYS).map(|n| index(&key(n))).collect();
        let mut events = self.events();
        let others = events
            .states
            .entry(state.index())
            .or_insert_with(|| own.clone());
        if *others != own {
            return Some(format!(
                "has {own:?} after entry {}, and another has {others:?}",
                state.index()
            ));
        }
        loop {
            let mut looked = member.looked.lock();
            let (at, key) = events
                .written
                .get(*looked)
                .filter(|(at, _)| *at <= state.index())?;
            if index(key) == 0 {
                return Some(format!("has lost {key}, which was written at {at}"));
            }
            *looked += 1;
        }
    }

    /// Explains how these servers differ, or which acknowledged write one of them lacks.
    pub(super) fn disagreement(&self, members: &[(usize, Member)]) -> Option<String> {
        let events = self.events();
        let mut entries = Vec::new();
        for (i, member) in members {
            let state = member.store.state();
            if let Some((_, key)) = events
                .written
                .iter()
                .find(|(_, key)| state.kv_get(key).0.is_none())
            {
                return Some(format!("server {i} lacks {key}, which was acknowledged"));
            }
            let all = state.kv_list("").0;
            entries.push(
                all.iter()
                    .map(|e| (e.key.clone(), e.value.clone(), e.modify_index))
                    .collect::<Vec<_>>(),
            );
        }
        entries
            .windows(2)
            .any(|pair| pair[0] != pair[1])
            .then(|| "the servers have different keys".to_owned())
    }
}
