//! Raft log on a simulated disk: records and recovery of the real one, without its files.
//!
//! A crash keeps everything that was synced, and a random prefix of what was only written.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use openraft::RaftLogReader;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::{mpsc, oneshot};

use super::runtime::{Process, between};
use crate::consensus::log::format::Kind;
use crate::consensus::log::memory::{
    EntryLocation, LogPositions, Memory, StoredEntry, encode_position,
};
use crate::consensus::types::{Entry, LogId, Types, Vote, entry_out, vote_out};

const LOCATION: EntryLocation = EntryLocation {
    segment: 1,
    offset: 0,
    len: 0,
};

type Record = (Kind, Vec<u8>);

/// What remains of a server when its process ends.
#[derive(Debug, Default)]
pub(super) struct Disk {
    records: Mutex<Records>,
    /// Longest duration of a sync, milliseconds.
    pub(super) slowest_ms: AtomicU64,
}

#[derive(Debug, Default)]
struct Records {
    synced: Vec<Record>,
    written: Vec<Record>,
}

impl Disk {
    /// A copy of what is durable now.
    pub(super) fn copy(&self) -> Self {
        let copy = Self::default();
        copy.records
            .lock()
            .synced
            .clone_from(&self.records.lock().synced);
        copy
    }

    /// Simulates a power failure.
    pub(super) fn crash(&self) {
        let mut records = self.records.lock();
        let surviving =
            usize::try_from(between(0, records.written.len() as u64 + 1)).unwrap_or_default();
        let written = std::mem::take(&mut records.written);
        records.synced.extend(written.into_iter().take(surviving));
    }

    fn write(&self, kind: Kind, payload: Vec<u8>) {
        self.records.lock().written.push((kind, payload));
    }

    /// Makes everything written before durable.
    async fn sync(&self) {
        let written = self.records.lock().written.len();
        let time = between(50, self.slowest_ms.load(Ordering::Relaxed).max(1) * 1000);
        tokio::time::sleep(Duration::from_micros(time)).await;
        let mut records = self.records.lock();
        let synced: Vec<Record> = records.written.drain(..written).collect();
        records.synced.extend(synced);
    }
}

/// Notified once a record is durable.
enum Waiting {
    Entries(IOFlushed<Types>),
    Record(oneshot::Sender<()>),
}

/// The log of one process.
#[derive(Clone)]
pub(super) struct Log {
    disk: Arc<Disk>,
    memory: Arc<Mutex<Memory>>,
    writer: mpsc::UnboundedSender<Waiting>,
}

impl Log {
    /// Reads the log from the disk.
    pub(super) fn open(disk: Arc<Disk>, process: &Arc<Process>) -> Self {
        let mut memory = Memory::new(usize::MAX);
        for (kind, payload) in &disk.records.lock().synced {
            memory.replay(*kind, payload, LOCATION).unwrap();
        }
        memory.check_complete().unwrap();
        let (writer, mut jobs) = mpsc::unbounded_channel();
        let synced = Arc::clone(&disk);
        process.spawn(async move {
            let mut batch = Vec::new();
            while jobs.recv_many(&mut batch, 64).await > 0 {
                synced.sync().await;
                for waiting in batch.drain(..) {
                    match waiting {
                        Waiting::Entries(flushed) => flushed.io_completed(Ok(())),
                        Waiting::Record(done) => drop(done.send(())),
                    }
                }
            }
        });
        Self {
            disk,
            memory: Arc::new(Mutex::new(memory)),
            writer,
        }
    }

    /// Panics if the index of the log contradicts itself or lacks entries.
    pub(super) fn check_invariants(&self) {
        let memory = self.memory.lock();
        memory.check_invariants();
        memory.check_complete().unwrap();
    }

    /// Last purged entry.
    pub(super) fn purged(&self) -> Option<LogId> {
        self.memory.lock().positions.purged
    }

    /// Same check as in the real log.
    pub(super) fn has_committed(&self, applied: Option<LogId>) -> bool {
        let memory = self.memory.lock();
        memory.positions.committed <= memory.last().max(applied)
    }

    fn wake(&self, waiting: Waiting) -> io::Result<()> {
        self.writer
            .send(waiting)
            .map_err(|_| io::Error::other("the process ends"))
    }

    async fn record(&self, kind: Kind, payload: Vec<u8>) -> io::Result<()> {
        self.disk.write(kind, payload);
        let (done, safe) = oneshot::channel();
        self.wake(Waiting::Record(done))?;
        safe.await.map_err(io::Error::other)
    }

    /// Vote, commit index and last purged entry.
    pub(super) fn positions(&self) -> LogPositions {
        self.memory.lock().positions
    }

    /// What a crash could lose: how many entries, and whether a vote.
    pub(super) fn unsynced(&self) -> (u64, bool) {
        let records = self.disk.records.lock();
        let count = |expected: Kind| {
            records
                .written
                .iter()
                .filter(|(kind, _)| *kind == expected)
                .count() as u64
        };
        (count(Kind::Entry), count(Kind::Vote) > 0)
    }

    pub(super) fn entries(&self, from: u64, to: u64) -> Vec<Entry> {
        let stored = self.memory.lock().range(from, to, usize::MAX);
        let entry = |stored| match stored {
            StoredEntry::Cached(entry) => entry,
            StoredEntry::OnDisk(place) => panic!("an entry was dropped from memory: {place:?}"),
        };
        stored.into_iter().map(entry).collect()
    }
}

impl RaftLogReader<Types> for Log {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        let from = match range.start_bound() {
            Bound::Included(i) => *i,
            Bound::Excluded(i) => i + 1,
            Bound::Unbounded => 0,
        };
        let to = match range.end_bound() {
            Bound::Included(i) => i + 1,
            Bound::Excluded(i) => *i,
            Bound::Unbounded => u64::MAX,
        };
        Ok(self.entries(from, to))
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.memory.lock().positions.vote)
    }
}

impl RaftLogStorage<Types> for Log {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let memory = self.memory.lock();
        Ok(LogState {
            last_purged_log_id: memory.positions.purged,
            last_log_id: memory.last(),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.memory.lock().positions.vote = Some(*vote);
        self.record(Kind::Vote, vote_out(vote).encode_to_vec())
            .await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.memory.lock().positions.committed = committed;
        self.disk
            .write(Kind::Committed, encode_position(committed.as_ref()));
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.memory.lock().positions.committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + Send,
        I::IntoIter: Send,
    {
        for entry in entries {
            self.disk
                .write(Kind::Entry, entry_out(&entry).encode_to_vec());
            self.memory
                .lock()
                .push(entry, None)
                .map_err(io::Error::other)?;
        }
        self.wake(Waiting::Entries(callback))
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        self.memory.lock().truncate(last.map(|id| id.index));
        self.record(Kind::Truncate, encode_position(last.as_ref()))
            .await
    }

    async fn purge(&mut self, id: LogId) -> io::Result<()> {
        self.memory.lock().purge(id);
        self.disk.write(Kind::Purge, encode_position(Some(&id)));
        Ok(())
    }
}
