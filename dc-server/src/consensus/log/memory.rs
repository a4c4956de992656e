//! Index of the log in memory: the vote, the positions, the location of each entry on disk, and a
//! cache of the newest entries.
//!
//! This module is sans-I/O. At the start, [`Memory::replay`] rebuilds the index from the records on
//! disk. After that, the writer applies openraft's changes to it, and reports each synced entry by
//! [`Memory::set_location`]. Every entry has one slot:
//!
//! ```text
//! purged | evicted: location | cached: location and entry | queued: entry |
//!        ^ first             ^ first_cached
//! ```
//!
//! The oldest entries are evicted while the cache exceeds its budget. Queued entries are never
//! evicted, so the cache may exceed the budget while the disk is slow.

use std::collections::VecDeque;

use causeway_proto::raft as wire;
use prost::Message as _;

use super::format::Kind;
use crate::consensus::types::{
    Entry, LeaderId, LogId, Vote, entry_in, entry_size, log_id_opt, log_id_out, vote_in, vote_out,
};

/// Location of an entry on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EntryLocation {
    /// Sequence number of its segment.
    pub segment: u64,
    /// Offset of its payload.
    pub offset: u64,
    /// Length of its payload, bytes.
    pub len: u32,
}

#[derive(Debug)]
struct Slot {
    leader: LeaderId,
    /// `None`: the entry has not been synced yet.
    location: Option<EntryLocation>,
    /// `None`: the entry was evicted from the cache.
    entry: Option<Entry>,
}

/// An entry as readers get it.
#[derive(Debug)]
pub enum StoredEntry {
    /// In memory.
    Cached(Entry),
    /// On disk.
    OnDisk(EntryLocation),
}

/// A record that contradicts the log before it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct RecordError(pub String);

/// Positions with which a segment begins.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct LogPositions {
    /// Last vote.
    pub vote: Option<Vote>,
    /// Commit index.
    pub committed: Option<LogId>,
    /// Last purged entry.
    pub purged: Option<LogId>,
}

impl LogPositions {
    /// Applies a record of a vote or position.
    pub fn apply_record(&mut self, kind: Kind, payload: &[u8]) -> Result<(), RecordError> {
        match kind {
            Kind::State => {
                let state = wire::LogState::decode(payload).map_err(invalid_record)?;
                self.vote = state
                    .vote
                    .as_ref()
                    .map(|v| vote_in(Some(v)))
                    .transpose()
                    .map_err(invalid_record)?;
                self.committed = log_id_opt(state.committed.as_ref()).map_err(invalid_record)?;
                self.purged = log_id_opt(state.purged.as_ref()).map_err(invalid_record)?;
            }
            Kind::Vote => {
                self.vote = Some(
                    vote_in(Some(&wire::Vote::decode(payload).map_err(invalid_record)?))
                        .map_err(invalid_record)?,
                )
            }
            Kind::Committed => self.committed = decode_position(payload)?,
            Kind::Purge => self.purged = decode_position(payload)?,
            Kind::Entry | Kind::Truncate | Kind::Seal => {}
        }
        Ok(())
    }

    /// Encodes the payload of a [`Kind::State`] record. `size`: the size with which the segment is
    /// created.
    pub fn encode(&self, size: u64) -> Vec<u8> {
        wire::LogState {
            vote: self.vote.as_ref().map(vote_out),
            committed: self.committed.as_ref().map(log_id_out),
            purged: self.purged.as_ref().map(log_id_out),
            size,
        }
        .encode_to_vec()
    }
}

/// The size with which the segment was created, from the payload of its [`Kind::State`] record; 0:
/// not recorded.
pub fn created_size(state: &[u8]) -> u64 {
    wire::LogState::decode(state).map_or(0, |state| state.size)
}

/// Encodes the payload of a record that holds one position, or none.
pub fn encode_position(id: Option<&LogId>) -> Vec<u8> {
    wire::LogCut {
        at: id.map(log_id_out),
    }
    .encode_to_vec()
}

fn decode_position(payload: &[u8]) -> Result<Option<LogId>, RecordError> {
    log_id_opt(
        wire::LogCut::decode(payload)
            .map_err(invalid_record)?
            .at
            .as_ref(),
    )
    .map_err(invalid_record)
}

/// Decodes an entry's payload.
pub fn decode_entry(payload: &[u8]) -> Result<Entry, RecordError> {
    entry_in(wire::Entry::decode(payload).map_err(invalid_record)?).map_err(invalid_record)
}

/// The index of a log; see the module.
#[derive(Debug)]
pub struct Memory {
    /// Vote and positions.
    pub positions: LogPositions,
    /// Index of the entry in the first slot; meaningless if there are no slots.
    first: u64,
    slots: VecDeque<Slot>,
    /// Slots before this one hold no entry.
    first_cached: usize,
    /// Bytes of the entries that the slots hold.
    cached_bytes: usize,
    budget: usize,
}

impl Memory {
    /// An empty index. `budget`: upper bound on the bytes of cached entries, apart from those that
    /// are not on disk yet.
    pub fn new(budget: usize) -> Self {
        Self {
            positions: LogPositions::default(),
            first: 0,
            slots: VecDeque::new(),
            first_cached: 0,
            cached_bytes: 0,
            budget,
        }
    }

    /// The next index, or `None` if any may follow.
    fn next(&self) -> Option<u64> {
        if self.slots.is_empty() {
            return self.positions.purged.map(|p| p.index + 1);
        }
        Some(self.first + self.slots.len() as u64)
    }

    /// Position of the last entry, or of the last purged one.
    pub fn last(&self) -> Option<LogId> {
        match self.slots.back() {
            Some(slot) => Some(LogId {
                leader_id: slot.leader,
                index: self.first + self.slots.len() as u64 - 1,
            }),
            None => self.positions.purged,
        }
    }

    /// Index of the first entry.
    pub fn first(&self) -> Option<u64> {
        (!self.slots.is_empty()).then_some(self.first)
    }

    /// Appends an entry.
    pub fn push(
        &mut self,
        entry: Entry,
        location: Option<EntryLocation>,
    ) -> Result<(), RecordError> {
        let index = entry.log_id.index;
        match self.next() {
            Some(next) if next != index => {
                return Err(RecordError(format!(
                    "entry {index} follows where {next} was expected"
                )));
            }
            _ => {}
        }

        if self.slots.is_empty() {
            self.first = index;
            self.first_cached = 0;
        }
        self.cached_bytes += entry_size(&entry);
        self.slots.push_back(Slot {
            leader: entry.log_id.leader_id,
            location,
            entry: Some(entry),
        });
        self.evict();
        Ok(())
    }

    /// Records where an entry was written.
    pub fn set_location(&mut self, id: &LogId, location: EntryLocation) {
        if let Some(slot) = self.slot_mut(id.index)
            && slot.leader == id.leader_id
        {
            slot.location = Some(location);
        }
        self.evict();
    }

    /// Evicts the oldest entries that are on disk while the cache exceeds its budget.
    fn evict(&mut self) {
        while self.cached_bytes > self.budget
            && let Some(slot) = self.slots.get_mut(self.first_cached)
            && slot.location.is_some()
        {
            if let Some(entry) = slot.entry.take() {
                self.cached_bytes = self.cached_bytes.saturating_sub(entry_size(&entry));
            }
            self.first_cached += 1;
        }
    }

    fn slot_mut(&mut self, index: u64) -> Option<&mut Slot> {
        let at = usize::try_from(index.checked_sub(self.first)?).ok()?;
        self.slots.get_mut(at)
    }

    /// Removes the entries after this index; `None`: all.
    pub fn truncate(&mut self, last: Option<u64>) {
        let keep = last.map_or(0, |last| (last + 1).saturating_sub(self.first));
        while self.slots.len() as u64 > keep {
            if let Some(entry) = self.slots.pop_back().and_then(|slot| slot.entry) {
                self.cached_bytes = self.cached_bytes.saturating_sub(entry_size(&entry));
            }
        }
        self.first_cached = self.first_cached.min(self.slots.len());
    }

    /// Removes the entries up to this one.
    pub fn purge(&mut self, id: LogId) {
        self.positions.purged = self.positions.purged.max(Some(id));
        while self.first <= id.index
            && let Some(slot) = self.slots.pop_front()
        {
            if let Some(entry) = slot.entry {
                self.cached_bytes = self.cached_bytes.saturating_sub(entry_size(&entry));
            }
            self.first += 1;
            self.first_cached = self.first_cached.saturating_sub(1);
        }
    }

    /// The entries with indexes in `from..to`, in order, up to `limit` bytes but at least one.
    pub fn range(&self, from: u64, to: u64, limit: usize) -> Vec<StoredEntry> {
        let mut out = Vec::new();
        let mut bytes = 0;
        let from = from.max(self.first);
        let start = usize::try_from(from - self.first).unwrap_or(usize::MAX);
        let count = usize::try_from(to.saturating_sub(from)).unwrap_or(usize::MAX);

        for slot in self.slots.iter().skip(start).take(count) {
            let (size, stored) = match (&slot.entry, slot.location) {
                (Some(entry), _) => (entry_size(entry), StoredEntry::Cached(entry.clone())),
                (None, Some(location)) => (location.len as usize, StoredEntry::OnDisk(location)),
                (None, None) => break,
            };
            if !out.is_empty() && bytes + size > limit {
                break;
            }
            bytes += size;
            out.push(stored);
        }
        out
    }

    /// Applies a record while the log is read at the start.
    pub fn replay(
        &mut self,
        kind: Kind,
        payload: &[u8],
        location: EntryLocation,
    ) -> Result<(), RecordError> {
        match kind {
            Kind::Entry => {
                let entry = decode_entry(payload)?;
                // Earlier segments were deleted, and the record of their purge comes later.
                if self.slots.is_empty()
                    && self
                        .positions
                        .purged
                        .is_none_or(|p| entry.log_id.index > p.index)
                {
                    let purged = self.positions.purged.take();
                    self.push(entry, Some(location))?;
                    self.positions.purged = purged;
                    return Ok(());
                }
                self.push(entry, Some(location))
            }
            Kind::Truncate => {
                self.truncate(decode_position(payload)?.map(|id| id.index));
                Ok(())
            }
            Kind::Purge => {
                if let Some(id) = decode_position(payload)? {
                    self.purge(id);
                }
                Ok(())
            }
            // The first record of a segment repeats earlier records, or replaces deleted segments.
            Kind::State => {
                let mut positions = LogPositions::default();
                positions.apply_record(kind, payload)?;
                if let Some(purged) = positions.purged {
                    self.purge(purged);
                }
                self.positions.vote = positions.vote;
                self.positions.committed = positions.committed;
                Ok(())
            }
            Kind::Vote | Kind::Committed => self.positions.apply_record(kind, payload),
            Kind::Seal => Ok(()),
        }
    }

    /// Checks that no entries are missing.
    pub fn check_complete(&self) -> Result<(), RecordError> {
        match (self.first(), self.positions.purged) {
            (Some(first), Some(purged)) if first != purged.index + 1 => Err(RecordError(format!(
                "entries {} to {first} are missing",
                purged.index + 1
            ))),
            (Some(first), None) if first != 0 => {
                Err(RecordError(format!("entries 0 to {first} are missing")))
            }
            _ => Ok(()),
        }
    }

    /// Panics if the index contradicts itself. It holds after every change, also during a replay.
    #[cfg(any(test, fuzzing))]
    pub(crate) fn check_invariants(&self) {
        assert!(
            self.first_cached <= self.slots.len(),
            "the cache begins after the last slot"
        );
        if let (Some(first), Some(purged)) = (self.first(), self.positions.purged) {
            assert!(
                first > purged.index,
                "entry {first} remains after the purge up to {}",
                purged.index
            );
        }

        let mut cached_bytes = 0;
        for (offset, slot) in self.slots.iter().enumerate() {
            let index = self.first + offset as u64;
            if let Some(entry) = &slot.entry {
                assert!(
                    offset >= self.first_cached,
                    "entry {index} is cached before the start of the cache"
                );
                assert_eq!(
                    entry.log_id,
                    LogId {
                        leader_id: slot.leader,
                        index
                    },
                    "an entry is in another's slot"
                );
                cached_bytes += entry_size(entry);
            } else {
                assert!(
                    offset < self.first_cached,
                    "entry {index} was evicted before an older one"
                );
                assert!(
                    slot.location.is_some(),
                    "entry {index} is neither in memory nor on disk"
                );
            }
        }

        assert_eq!(
            self.cached_bytes, cached_bytes,
            "the size of the cache is not the sum of its entries"
        );
        let can_evict = self
            .slots
            .get(self.first_cached)
            .is_some_and(|slot| slot.location.is_some());
        assert!(
            cached_bytes <= self.budget || !can_evict,
            "the cache exceeds its budget with an entry that is on disk"
        );
    }
}

fn invalid_record(error: impl std::fmt::Display) -> RecordError {
    RecordError(error.to_string())
}

#[cfg(test)]
mod tests {
    use openraft::vote::RaftLeaderId as _;
    use proptest::prelude::{Just, Strategy, any, prop_oneof, proptest};
    use proptest::sample::Index;

    use super::*;
    use crate::consensus::types::entry_out;

    fn id(term: u64, index: u64) -> LogId {
        LogId {
            leader_id: LeaderId::new(term, 1),
            index,
        }
    }

    fn entry(term: u64, index: u64) -> Entry {
        Entry {
            log_id: id(term, index),
            payload: openraft::EntryPayload::Blank,
        }
    }

    const LOCATION: EntryLocation = EntryLocation {
        segment: 1,
        offset: 24,
        len: 10,
    };

    fn filled(from: u64, to: u64) -> Memory {
        let mut memory = Memory::new(1 << 20);
        for i in from..to {
            memory.push(entry(1, i), None).unwrap();
        }
        memory
    }

    fn indexes(memory: &Memory, from: u64, to: u64) -> Vec<u64> {
        memory
            .range(from, to, usize::MAX)
            .into_iter()
            .map(|stored| match stored {
                StoredEntry::Cached(entry) => entry.log_id.index,
                StoredEntry::OnDisk(location) => location.offset,
            })
            .collect()
    }

    /// A change that openraft or the writer makes.
    #[derive(Debug, Clone)]
    enum Step {
        Append,
        /// The oldest queued entry reaches the disk.
        Sync,
        /// A new leader removes this entry and all later ones.
        Truncate(Index),
        /// Purges up to an entry, or beyond the last one as after a snapshot from the leader.
        Purge(Index),
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            10 => Just(Step::Append),
            8 => Just(Step::Sync),
            1 => any::<Index>().prop_map(Step::Truncate),
            1 => any::<Index>().prop_map(Step::Purge),
        ]
    }

    proptest! {
        #![proptest_config(crate::proptest_config(256))]

        #[test]
        fn the_index_agrees_with_a_list_of_entries(
            budget in 0..2048_usize,
            steps in proptest::collection::vec(step(), 0..100),
        ) {
            let mut memory = Memory::new(budget);
            // The entries, each with whether it is on disk.
            let mut model: Vec<(LogId, bool)> = Vec::new();
            let mut purged: Option<LogId> = None;
            let mut term = 1;

            for step in steps {
                let next = model.last().map(|(id, _)| *id).or(purged).map_or(0, |id| id.index + 1);
                match step {
                    Step::Append => {
                        memory.push(entry(term, next), None).unwrap();
                        model.push((id(term, next), false));
                    }
                    Step::Sync => {
                        if let Some((id, synced)) = model.iter_mut().find(|(_, synced)| !*synced) {
                            memory.set_location(id, EntryLocation { offset: id.index, ..LOCATION });
                            *synced = true;
                        }
                    }
                    Step::Truncate(from) => {
                        model.truncate(from.index(model.len() + 1));
                        memory.truncate(model.last().map(|(id, _)| *id).or(purged).map(|id| id.index));
                        term += 1;
                    }
                    Step::Purge(through) => {
                        let last = model.get(through.index(model.len() + 1)).map_or(id(term, next + 3), |(id, _)| *id);
                        memory.purge(last);
                        model.retain(|(id, _)| id.index > last.index);
                        purged = Some(last);
                    }
                }

                memory.check_invariants();
                memory.check_complete().unwrap();
                assert_eq!(memory.last(), model.last().map(|(id, _)| *id).or(purged));
                assert_eq!(indexes(&memory, 0, u64::MAX), model.iter().map(|(id, _)| id.index).collect::<Vec<_>>());
            }
        }
    }

    #[test]
    fn no_holes() {
        let mut memory = filled(0, 3);
        assert!(memory.push(entry(1, 4), None).is_err());
        assert!(memory.push(entry(1, 2), None).is_err());
        memory.push(entry(1, 3), None).unwrap();
        assert_eq!(indexes(&memory, 0, 10), [0, 1, 2, 3]);
        assert_eq!(indexes(&memory, 1, 3), [1, 2]);
    }

    #[test]
    fn truncate_and_purge() {
        let mut memory = filled(0, 10);
        memory.truncate(Some(6));
        assert_eq!(memory.last(), Some(id(1, 6)));
        memory.purge(id(1, 2));
        assert_eq!(indexes(&memory, 0, 10), [3, 4, 5, 6]);
        memory.purge(id(2, 20));
        assert_eq!(memory.last(), Some(id(2, 20)));
        assert!(memory.push(entry(2, 22), None).is_err());
        memory.push(entry(2, 21), None).unwrap();
        memory.truncate(None);
        assert_eq!(memory.last(), Some(id(2, 20)));
    }

    #[test]
    fn memory_is_bounded_by_what_is_on_disk() {
        let mut memory = Memory::new(3 * 256);
        for i in 0..10 {
            memory.push(entry(1, i), None).unwrap();
        }
        assert_eq!(memory.cached_bytes, 10 * 256);
        for i in 0..10 {
            memory.set_location(
                &id(1, i),
                EntryLocation {
                    offset: i,
                    ..LOCATION
                },
            );
        }
        assert_eq!(memory.cached_bytes, 3 * 256);
        assert!(matches!(
            memory.range(0, 1, 0).as_slice(),
            [StoredEntry::OnDisk(_)]
        ));
        assert!(matches!(
            memory.range(9, 10, 0).as_slice(),
            [StoredEntry::Cached(_)]
        ));
        assert_eq!(indexes(&memory, 0, 10), (0..10).collect::<Vec<_>>());
        memory.truncate(Some(4));
        memory.push(entry(2, 5), Some(LOCATION)).unwrap();
        memory.purge(id(1, 3));
        assert_eq!(memory.first(), Some(4));
        assert_eq!(memory.cached_bytes, 256);
    }

    #[test]
    fn a_place_of_an_entry_that_was_replaced_is_not_taken() {
        let mut memory = filled(0, 3);
        memory.truncate(Some(1));
        memory.push(entry(2, 2), None).unwrap();
        memory.set_location(&id(1, 2), LOCATION);
        assert!(memory.slots[2].location.is_none());
    }

    #[test]
    fn limits_give_one_at_least() {
        let memory = filled(0, 10);
        assert_eq!(memory.range(2, 8, 0).len(), 1);
        assert_eq!(memory.range(2, 8, 600).len(), 2);
        assert_eq!(memory.range(20, 30, 600).len(), 0);
    }

    #[test]
    fn replay_behind_segments_that_are_gone() {
        let mut memory = Memory::new(1 << 20);
        let positions = LogPositions {
            vote: Some(Vote::new(3, 1)),
            committed: Some(id(1, 4)),
            purged: Some(id(1, 2)),
        };
        memory
            .replay(Kind::State, &positions.encode(0), LOCATION)
            .unwrap();
        for i in 9..15 {
            memory
                .replay(
                    Kind::Entry,
                    &entry_out(&entry(1, i)).encode_to_vec(),
                    LOCATION,
                )
                .unwrap();
        }
        assert!(memory.check_complete().is_err());
        memory
            .replay(Kind::Purge, &encode_position(Some(&id(1, 10))), LOCATION)
            .unwrap();
        memory.check_complete().unwrap();
        assert_eq!(memory.first(), Some(11));
        assert_eq!(memory.positions.vote, Some(Vote::new(3, 1)));
        assert_eq!(memory.positions.committed, Some(id(1, 4)));
    }

    #[test]
    fn nonsense_is_refused() {
        let mut memory = Memory::new(1);
        assert!(memory.replay(Kind::Entry, b"\xff\xff", LOCATION).is_err());
        assert!(memory.replay(Kind::Vote, b"", LOCATION).is_err());
    }
}
