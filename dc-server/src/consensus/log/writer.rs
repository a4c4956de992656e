//! Writes the log's files on a thread of their own, and implements openraft's log storage.
#![allow(
    clippy::disallowed_methods,
    reason = "this file owns the log's files and the thread that writes them"
)]

mod open;

use std::fmt::Debug;
use std::fs::{File, OpenOptions};
use std::io;
use std::ops::{Bound, RangeBounds};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use open::Reader;
use openraft::RaftLogReader;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use super::LogError;
use super::format::{self, Kind, RecordScan};
use super::memory::{
    EntryLocation, LogPositions, Memory, StoredEntry, decode_entry, encode_position,
};
use crate::consensus::types::{Entry, LogId, Types, Vote, entry_out, vote_out};

/// Append jobs that may wait for the disk.
const MAX_QUEUED_APPENDS: usize = 4096;
/// Upper bound on the bytes written and synced together.
const MAX_BATCH_BYTES: usize = 8 << 20;
/// Idle time after which a commit index that came with no other write is synced.
const COMMIT_SYNC_DELAY: Duration = Duration::from_millis(200);
/// Timeout of an idle writer, which is woken by jobs.
const IDLE_WAKE_INTERVAL: Duration = Duration::from_secs(3600);
/// Bytes of entries read for one replication message.
const MAX_READ_BYTES: usize = 1 << 20;
/// The preallocated file that becomes the next segment.
const SPARE_FILE: &str = "spare.tmp";

/// Settings of a log.
#[derive(Debug, Clone)]
pub struct Options {
    /// Size of a segment file, preallocated.
    pub segment_bytes: u64,
    /// Upper bound on the bytes of entries cached in memory.
    pub memory_bytes: usize,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            segment_bytes: 16 << 20,
            memory_bytes: 8 << 20,
        }
    }
}

/// Work for the writer's thread.
enum WriterRequest {
    Append {
        entries: Vec<(LogId, Vec<u8>)>,
        done: IOFlushed<Types>,
        _permit: OwnedSemaphorePermit,
    },
    /// Synced before `done` is notified.
    Record {
        kind: Kind,
        payload: Vec<u8>,
        done: Option<oneshot::Sender<io::Result<()>>>,
    },
    /// Wakes an idle writer for a new commit index.
    Committed,
    /// Entries up to here are purged: writes a record, then deletes the files that contain nothing
    /// else.
    Purge(LogId),
    Stop,
}

/// What the handles of a log share with the writer's thread.
struct Shared {
    memory: Mutex<Memory>,
    files: Mutex<Vec<Segment>>,
    jobs: mpsc::Sender<WriterRequest>,
    /// Limits the append jobs in the queue.
    append_slots: Arc<Semaphore>,
    /// Whether the writer is idle and only looks at the commit index when a job wakes it.
    is_idle: AtomicBool,
    thread: Mutex<Option<JoinHandle<()>>>,
}

#[derive(Clone)]
struct Segment {
    sequence: u64,
    path: PathBuf,
    file: Arc<File>,
    /// Highest index of an entry in it.
    last: Option<u64>,
}

/// A handle to the log; clones share it.
#[derive(Clone)]
pub struct Log(Arc<Shared>);

impl Debug for Log {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Log")
    }
}

impl Log {
    /// Opens the log in this directory, or creates it. Reads every segment, so call it off the
    /// async threads.
    pub fn open(dir: &Path, options: Options) -> Result<Self, LogError> {
        std::fs::create_dir_all(dir).map_err(io_error("create", dir))?;
        let mut reader = Reader {
            dir: dir.to_owned(),
            memory: Memory::new(options.memory_bytes),
            batch: 0,
            segments: Vec::new(),
            unsynced: Vec::new(),
        };
        let tail = reader.read_all()?;
        let Reader {
            memory,
            batch,
            segments,
            ..
        } = reader;

        let (jobs, queue) = mpsc::channel();
        let mut writer = Writer {
            dir: dir.to_owned(),
            segment_bytes: options.segment_bytes.max(4096),
            positions: memory.positions,
            batch,
            next_sequence: segments.last().map_or(1, |s| s.sequence + 1),
            tail,
            spare: None,
        };
        let shared = Arc::new(Shared {
            memory: Mutex::new(memory),
            files: Mutex::new(segments),
            jobs,
            append_slots: Arc::new(Semaphore::new(MAX_QUEUED_APPENDS)),
            is_idle: AtomicBool::new(false),
            thread: Mutex::new(None),
        });

        if writer.tail.is_none() {
            let (segment, tail) = writer
                .create_segment(batch)
                .map_err(io_error("prepare a segment in", dir))?;
            writer.tail = Some(tail);
            writer.batch = batch.wrapping_add(1);
            shared.files.lock().push(segment);
        }

        let weak = Arc::downgrade(&shared);
        let thread = std::thread::Builder::new()
            .name("raft-log".into())
            .spawn(move || {
                writer.run(&queue, || weak.upgrade());
            })
            .map_err(io_error("start the log's thread for", dir))?;
        *shared.thread.lock() = Some(thread);
        Ok(Self(shared))
    }

    /// Whether nothing was ever written.
    pub fn is_blank(&self) -> bool {
        let memory = self.0.memory.lock();
        memory.last().is_none() && memory.positions == LogPositions::default()
    }

    /// Last purged entry: up to here only a snapshot has the entries.
    pub fn purged(&self) -> Option<LogId> {
        self.0.memory.lock().positions.purged
    }

    /// Whether every entry known to be committed is in the log or was applied. Otherwise the log
    /// has lost acknowledged writes.
    pub fn has_committed(&self, applied: Option<LogId>) -> bool {
        let memory = self.0.memory.lock();
        memory.positions.committed <= memory.last().max(applied)
    }

    /// Writes and syncs the queued jobs and ends the thread.
    pub async fn close(&self) {
        let _ = self.0.jobs.send(WriterRequest::Stop);
        let thread = self.0.thread.lock().take();
        if let Some(thread) = thread {
            let _ = tokio::task::spawn_blocking(move || thread.join()).await;
        }
    }

    async fn record(&self, kind: Kind, payload: Vec<u8>) -> io::Result<()> {
        let (done, finished) = oneshot::channel();
        self.send(WriterRequest::Record {
            kind,
            payload,
            done: Some(done),
        })?;
        finished.await.map_err(|_| closed())?
    }

    fn send(&self, job: WriterRequest) -> io::Result<()> {
        self.0.jobs.send(job).map_err(|_| closed())
    }

    async fn entries(&self, from: u64, to: u64, limit: usize) -> io::Result<Vec<Entry>> {
        let found = self.find(from, to, limit);
        // Without files nothing is read, so nothing blocks.
        if found.files.is_empty() {
            return found.read();
        }
        tokio::task::spawn_blocking(move || found.read())
            .await
            .map_err(io::Error::other)?
    }

    /// Finds entries, and opens the files of those that are not cached. A purge comes before or
    /// after both, never between them: it would delete the files.
    fn find(&self, from: u64, to: u64, limit: usize) -> FoundEntries {
        let memory = self.0.memory.lock();
        let entries = memory.range(from, to, limit);
        let is_cached = entries
            .iter()
            .all(|entry| matches!(entry, StoredEntry::Cached(_)));
        let files = if is_cached {
            Vec::new()
        } else {
            self.0.files.lock().clone()
        };
        FoundEntries { entries, files }
    }
}

/// Entries of the log, and the open files that contain those on disk. They can be read even if the
/// log is purged meanwhile.
struct FoundEntries {
    entries: Vec<StoredEntry>,
    files: Vec<Segment>,
}

impl FoundEntries {
    /// Reads the entries that are on disk. Blocks if there are any.
    fn read(self) -> io::Result<Vec<Entry>> {
        let read = |entry| match entry {
            StoredEntry::Cached(entry) => Ok(entry),
            StoredEntry::OnDisk(location) => {
                let segment = self
                    .files
                    .iter()
                    .find(|segment| segment.sequence == location.segment)
                    .ok_or_else(|| {
                        io::Error::new(
                            io::ErrorKind::NotFound,
                            format!(
                                "the Raft log has no segment {:016x}; restart this server",
                                location.segment
                            ),
                        )
                    })?;
                read_entry(segment, location)
            }
        };
        self.entries.into_iter().map(read).collect()
    }
}

/// Reads an entry from disk, with the same checks as at the start, since the disk may have been
/// damaged meanwhile.
fn read_entry(segment: &Segment, location: EntryLocation) -> io::Result<Entry> {
    const HEAD_BYTES: u64 = format::RECORD_OVERHEAD_BYTES as u64 - 1;
    let mut bytes = vec![0; location.len as usize + format::RECORD_OVERHEAD_BYTES];
    read_at(&segment.file, &mut bytes, location.offset - HEAD_BYTES)?;
    match format::read(&bytes, 0, location.segment) {
        RecordScan::Record(record) => decode_entry(record.payload).map_err(io::Error::other),
        _ => Err(io::Error::other(format!(
            "the Raft log is damaged in {} at byte {}: stop this server, move `raft` out of its \
             data directory, and start it again; it will rejoin",
            segment.path.display(),
            location.offset
        ))),
    }
}

impl RaftLogReader<Types> for Log {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        let from = match range.start_bound() {
            Bound::Included(i) => *i,
            Bound::Excluded(i) => i.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let to = match range.end_bound() {
            Bound::Included(i) => i.saturating_add(1),
            Bound::Excluded(i) => *i,
            Bound::Unbounded => u64::MAX,
        };
        self.entries(from, to, usize::MAX).await
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let entries = self.entries(start, end, MAX_READ_BYTES).await?;
        // A deposed leader purges its log while it may still be sending it. What remains would
        // leave a gap in the follower's log.
        Ok(
            if entries
                .first()
                .is_some_and(|first| first.log_id.index == start)
            {
                entries
            } else {
                Vec::new()
            },
        )
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.0.memory.lock().positions.vote)
    }
}

impl RaftLogStorage<Types> for Log {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let memory = self.0.memory.lock();
        Ok(LogState {
            last_purged_log_id: memory.positions.purged,
            last_log_id: memory.last(),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.0.memory.lock().positions.vote = Some(*vote);
        self.record(Kind::Vote, vote_out(vote).encode_to_vec())
            .await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.0.memory.lock().positions.committed = committed;
        // Written with the next job; waking the thread each time would cost more than the rest of a
        // write.
        if self.0.is_idle.swap(false, Ordering::SeqCst) {
            self.send(WriterRequest::Committed)
        } else {
            Ok(())
        }
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.0.memory.lock().positions.committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + Send,
        I::IntoIter: Send,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        let encoded: Vec<_> = entries
            .iter()
            .map(|e| (e.log_id, entry_out(e).encode_to_vec()))
            .collect();
        if let Some((id, _)) = encoded
            .iter()
            .find(|(_, bytes)| bytes.len() > format::MAX_PAYLOAD_BYTES)
        {
            return Err(io::Error::other(format!(
                "entry {} is larger than the log can hold",
                id.index
            )));
        }

        let permit = self
            .0
            .append_slots
            .clone()
            .acquire_owned()
            .await
            .map_err(|_| closed())?;
        {
            let mut memory = self.0.memory.lock();
            for entry in entries {
                memory.push(entry, None).map_err(io::Error::other)?;
            }
        }
        self.send(WriterRequest::Append {
            entries: encoded,
            done: callback,
            _permit: permit,
        })
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        self.0.memory.lock().truncate(last.map(|id| id.index));
        self.record(Kind::Truncate, encode_position(last.as_ref()))
            .await
    }

    async fn purge(&mut self, id: LogId) -> io::Result<()> {
        self.0.memory.lock().purge(id);
        self.send(WriterRequest::Purge(id))
    }
}

/// Position of the next record.
struct Tail {
    sequence: u64,
    file: Arc<File>,
    at: u64,
    size: u64,
}

/// The state of the writer's thread.
struct Writer {
    dir: PathBuf,
    segment_bytes: u64,
    /// The vote and the positions as written, with which the next segment begins.
    positions: LogPositions,
    /// Number of the next batch; it wraps.
    batch: u32,
    next_sequence: u64,
    tail: Option<Tail>,
    /// The thread that prepares the next segment's file.
    spare: Option<JoinHandle<io::Result<()>>>,
}

/// Whom to notify once a batch has been synced.
enum Completion {
    Appended(IOFlushed<Types>),
    Synced(oneshot::Sender<io::Result<()>>),
}

/// Jobs that one iteration of the writer handles.
#[derive(Default)]
struct Batch {
    records: Vec<(Kind, Option<LogId>, Vec<u8>)>,
    bytes: usize,
    done: Vec<Completion>,
    purge: Option<LogId>,
    stop: bool,
    permits: Vec<OwnedSemaphorePermit>,
}

impl Batch {
    fn push(&mut self, kind: Kind, id: Option<LogId>, payload: Vec<u8>) {
        self.bytes += payload.len() + format::RECORD_OVERHEAD_BYTES;
        self.records.push((kind, id, payload));
    }

    fn add(&mut self, job: WriterRequest) {
        match job {
            WriterRequest::Append {
                entries,
                done,
                _permit,
            } => {
                for (id, payload) in entries {
                    self.push(Kind::Entry, Some(id), payload);
                }
                self.done.push(Completion::Appended(done));
                self.permits.push(_permit);
            }
            WriterRequest::Record {
                kind,
                payload,
                done,
            } => {
                self.push(kind, None, payload);
                self.done.extend(done.map(Completion::Synced));
            }
            WriterRequest::Committed => {}
            WriterRequest::Purge(id) => {
                self.push(Kind::Purge, None, encode_position(Some(&id)));
                self.purge = Some(id);
            }
            WriterRequest::Stop => self.stop = true,
        }
    }
}

impl Writer {
    /// Writes batches of jobs until the log is closed or dropped.
    fn run(
        mut self,
        queue: &mpsc::Receiver<WriterRequest>,
        shared: impl Fn() -> Option<Arc<Shared>>,
    ) {
        let mut failed: Option<String> = None;
        let mut idle = false;
        loop {
            let mut batch = Batch::default();
            match queue.recv_timeout(if idle {
                IDLE_WAKE_INTERVAL
            } else {
                COMMIT_SYNC_DELAY
            }) {
                Ok(job) => batch.add(job),
                Err(mpsc::RecvTimeoutError::Timeout) => {}
                Err(mpsc::RecvTimeoutError::Disconnected) => batch.stop = true,
            }
            idle = batch.records.is_empty();

            let committed = || shared().and_then(|shared| shared.memory.lock().positions.committed);
            if let Some(shared) = shared() {
                shared.is_idle.store(idle, Ordering::SeqCst);
            }

            // Read after `is_idle` is set, so that a later commit wakes the writer, and before the
            // queue is emptied: an entry is queued before it is committed, so all entries up to
            // this index are written by then.
            let mut commit_index = committed();
            let mut drained = false;
            while batch.bytes < MAX_BATCH_BYTES && !batch.stop && !drained {
                match queue.try_recv() {
                    Ok(job) => batch.add(job),
                    Err(_) => drained = true,
                }
            }
            idle &= batch.records.is_empty();

            if batch.stop {
                commit_index = committed();
            }
            if (drained || batch.stop) && commit_index > self.positions.committed {
                batch.push(
                    Kind::Committed,
                    None,
                    encode_position(commit_index.as_ref()),
                );
            }

            // After a failed sync the disk's content is unknown, so nothing more is written until a
            // restart.
            let result = match &failed {
                Some(reason) => Err(io::Error::other(reason.clone())),
                None => self.write(&batch.records, shared().as_deref()),
            };
            if let Err(error) = &result
                && failed.is_none()
            {
                tracing::error!(%error, dir = %self.dir.display(), "cannot write the Raft log; restart this server");
                failed = Some(format!("the Raft log cannot be written: {error}"));
            }

            for done in batch.done {
                let result = result
                    .as_ref()
                    .copied()
                    .map_err(|e| io::Error::new(e.kind(), e.to_string()));
                match done {
                    Completion::Appended(done) => done.io_completed(result),
                    Completion::Synced(done) => drop(done.send(result)),
                }
            }

            if result.is_ok()
                && let Some(id) = batch.purge
                && let Some(shared) = shared()
            {
                self.delete_purged(&shared, id);
            }
            if batch.stop {
                break;
            }
        }

        if let Some(spare) = self.spare.take() {
            let _ = spare.join();
        }
    }

    /// Writes records with as few writes and syncs as the segments allow, usually one.
    fn write(
        &mut self,
        records: &[(Kind, Option<LogId>, Vec<u8>)],
        shared: Option<&Shared>,
    ) -> io::Result<()> {
        if records.is_empty() {
            return Ok(());
        }

        let mut buffer = Vec::new();
        let mut locations: Vec<(LogId, EntryLocation)> = Vec::new();
        for (kind, id, payload) in records {
            let need = (payload.len() + 2 * format::RECORD_OVERHEAD_BYTES) as u64;
            let full = self
                .tail
                .as_ref()
                .is_none_or(|t| t.at + buffer.len() as u64 + need > t.size);
            // A record larger than any segment gets its own, which grows.
            let fresh = self
                .tail
                .as_ref()
                .is_some_and(|t| buffer.is_empty() && t.at <= (format::HEADER_BYTES + 256) as u64);
            if full && !fresh {
                // The next segment exists before this one is sealed. So a sealed segment without a
                // successor means that one was lost.
                let (segment, next) = self.create_segment(self.batch.wrapping_add(1))?;
                self.flush(&mut buffer, true, &mut locations, shared)?;
                self.tail = Some(next);
                self.batch = self.batch.wrapping_add(1);
                if let Some(shared) = shared {
                    shared.files.lock().push(segment);
                }
            }

            let Some(tail) = &self.tail else {
                return Err(closed());
            };
            let offset = tail.at + buffer.len() as u64 + format::RECORD_OVERHEAD_BYTES as u64 - 1;
            format::put(&mut buffer, tail.sequence, self.batch, *kind, payload);
            if let Some(id) = id {
                let len = u32::try_from(payload.len()).map_err(io::Error::other)?;
                locations.push((
                    *id,
                    EntryLocation {
                        segment: tail.sequence,
                        offset,
                        len,
                    },
                ));
            }
            self.positions
                .apply_record(*kind, payload)
                .map_err(io::Error::other)?;
        }

        self.flush(&mut buffer, false, &mut locations, shared)?;
        self.prepare_spare();
        Ok(())
    }

    /// Prepares the next segment's file once an eighth of this one is full, so that no write waits
    /// for it. A small datacenter may not need it for months.
    fn prepare_spare(&mut self) {
        if self.spare.is_none() && self.tail.as_ref().is_some_and(|t| t.at >= t.size / 8) {
            let path = self.dir.join(SPARE_FILE);
            let size = self.segment_bytes;
            self.spare = std::thread::Builder::new()
                .name("raft-log-spare".into())
                .spawn(move || preallocate(&path, size))
                .ok();
        }
    }

    /// Writes and syncs the buffer, then tells the index where its entries are. `seal`: the segment
    /// ends with this write.
    fn flush(
        &mut self,
        buffer: &mut Vec<u8>,
        seal: bool,
        locations: &mut Vec<(LogId, EntryLocation)>,
        shared: Option<&Shared>,
    ) -> io::Result<()> {
        let Some(tail) = &mut self.tail else {
            return Ok(());
        };
        if seal {
            format::put(buffer, tail.sequence, self.batch, Kind::Seal, &[]);
        }

        let started = Instant::now();
        write_at(&tail.file, buffer, tail.at)?;
        tail.file.sync_data()?;
        metrics::histogram!("causeway_raft_log_sync_seconds")
            .record(started.elapsed().as_secs_f64());

        tail.at += buffer.len() as u64;
        buffer.clear();
        self.batch = self.batch.wrapping_add(1);

        if let Some(shared) = shared {
            if let Some(last) = locations.iter().map(|(id, _)| id.index).max()
                && let Some(segment) = shared
                    .files
                    .lock()
                    .iter_mut()
                    .find(|s| s.sequence == tail.sequence)
            {
                segment.last = segment.last.max(Some(last));
            }
            let mut memory = shared.memory.lock();
            for (id, location) in locations.drain(..) {
                memory.set_location(&id, location);
            }
        }
        locations.clear();
        Ok(())
    }

    /// Creates the next segment, as part of the write with this batch number.
    fn create_segment(&mut self, batch: u32) -> io::Result<(Segment, Tail)> {
        let spare = self.dir.join(SPARE_FILE);
        let ready = self
            .spare
            .take()
            .is_some_and(|made| matches!(made.join(), Ok(Ok(()))));
        if !ready {
            preallocate(&spare, self.segment_bytes)?;
        }

        let sequence = self.next_sequence;
        let path = segment_path(&self.dir, sequence);
        let file = Arc::new(OpenOptions::new().read(true).write(true).open(&spare)?);
        let mut head = format::header(sequence).to_vec();
        format::put(
            &mut head,
            sequence,
            batch,
            Kind::State,
            &self.positions.encode(self.segment_bytes),
        );
        write_at(&file, &head, 0)?;
        file.sync_all()?;
        std::fs::rename(&spare, &path)?;
        sync_dir(&self.dir)?;

        self.next_sequence += 1;
        let tail = Tail {
            sequence,
            file: file.clone(),
            at: head.len() as u64,
            size: self.segment_bytes,
        };

        Ok((
            Segment {
                sequence,
                path,
                file,
                last: None,
            },
            tail,
        ))
    }

    /// Deletes the oldest segments if all their entries are purged; never the one being written.
    fn delete_purged(&self, shared: &Shared, purged: LogId) {
        let mut purged_segments = Vec::new();
        {
            let mut files = shared.files.lock();
            while files.len() > 1
                && files
                    .first()
                    .is_some_and(|s| s.last.is_none_or(|last| last <= purged.index))
            {
                purged_segments.push(files.remove(0));
            }
        }
        for segment in purged_segments {
            if let Err(error) = std::fs::remove_file(&segment.path) {
                tracing::warn!(%error, file = %segment.path.display(), "cannot delete an unused segment of the Raft log");
            }
        }
    }
}

fn segment_path(dir: &Path, sequence: u64) -> PathBuf {
    dir.join(format!("{sequence:016x}.wal"))
}

/// Creates a file of zeros. They are written, not only reserved: otherwise each sync would also
/// have to update the file's block map.
fn preallocate(path: &Path, size: u64) -> io::Result<()> {
    let file = File::create(path)?;
    let zeros = vec![0; 1 << 20];
    let mut at = 0;
    while at < size {
        let len = zeros
            .len()
            .min(usize::try_from(size - at).unwrap_or(usize::MAX));
        write_at(&file, &zeros[..len], at)?;
        at += len as u64;
    }
    file.sync_all()
}

/// Makes created, renamed and deleted files of a directory durable.
pub(crate) fn sync_dir(dir: &Path) -> io::Result<()> {
    if cfg!(unix) {
        File::open(dir)?.sync_all()
    } else {
        Ok(())
    }
}

#[cfg(unix)]
fn write_at(file: &File, bytes: &[u8], at: u64) -> io::Result<()> {
    std::os::unix::fs::FileExt::write_all_at(file, bytes, at)
}

#[cfg(unix)]
fn read_at(file: &File, bytes: &mut [u8], at: u64) -> io::Result<()> {
    std::os::unix::fs::FileExt::read_exact_at(file, bytes, at)
}

#[cfg(windows)]
fn write_at(file: &File, mut bytes: &[u8], mut at: u64) -> io::Result<()> {
    while !bytes.is_empty() {
        let n = std::os::windows::fs::FileExt::seek_write(file, bytes, at)?;
        (bytes, at) = (&bytes[n..], at + n as u64);
    }
    Ok(())
}

#[cfg(windows)]
fn read_at(file: &File, mut bytes: &mut [u8], mut at: u64) -> io::Result<()> {
    while !bytes.is_empty() {
        match std::os::windows::fs::FileExt::seek_read(file, bytes, at)? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            n => (bytes, at) = (&mut std::mem::take(&mut bytes)[n..], at + n as u64),
        }
    }
    Ok(())
}

fn closed() -> io::Error {
    io::Error::other("the Raft log is closed")
}

fn io_error(what: &'static str, path: &Path) -> impl FnOnce(io::Error) -> LogError + use<> {
    let path = path.to_owned();
    move |source| LogError::Io { what, path, source }
}

#[cfg(test)]
mod tests {
    use openraft::EntryPayload;
    use openraft::type_config::TypeConfigExt;
    use openraft::vote::RaftLeaderId as _;
    use tempfile::TempDir;

    use super::*;
    use crate::consensus::types::{Command, LeaderId};

    fn id(index: u64) -> LogId {
        LogId {
            leader_id: LeaderId::new(1, 1),
            index,
        }
    }

    #[tokio::test]
    async fn the_next_segment_is_prepared_when_the_current_one_starts_to_fill() {
        let dir = TempDir::new().unwrap();
        for (index, bytes, is_prepared) in [(0, 100, false), (1, 20_000, true)] {
            let options = Options {
                segment_bytes: 64 << 10,
                memory_bytes: 0,
            };
            let mut log = Log::open(dir.path(), options).unwrap();
            let entry = Entry {
                log_id: id(index),
                payload: EntryPayload::Normal(Command(vec![7_u8; bytes].into())),
            };
            let (sender, done) = <Types as TypeConfigExt>::oneshot();
            log.append([entry], IOFlushed::<Types>::signal(sender))
                .await
                .unwrap();
            done.await.unwrap().unwrap();
            log.close().await;
            assert_eq!(dir.path().join(SPARE_FILE).exists(), is_prepared);
        }
    }

    /// A deposed leader may do both at once.
    #[tokio::test]
    async fn entries_that_were_found_can_be_read_after_a_purge() {
        let dir = TempDir::new().unwrap();
        // Every entry on disk is evicted from memory.
        let mut log = Log::open(
            dir.path(),
            Options {
                segment_bytes: 4096,
                memory_bytes: 0,
            },
        )
        .unwrap();
        let entry = |index| Entry {
            log_id: id(index),
            payload: EntryPayload::Normal(Command(vec![7_u8; 1000].into())),
        };
        let (sender, done) = <Types as TypeConfigExt>::oneshot();
        log.append((0..20).map(entry), IOFlushed::<Types>::signal(sender))
            .await
            .unwrap();
        done.await.unwrap().unwrap();
        let found = log.find(0, 20, usize::MAX);
        log.purge(id(15)).await.unwrap();
        // The writer deletes the files before it ends.
        log.close().await;
        assert!(!segment_path(dir.path(), 1).exists());
        assert_eq!(
            found.read().unwrap(),
            (0..20).map(entry).collect::<Vec<_>>()
        );
        // Without the purged ones, the rest would leave a gap.
        assert!(
            log.limited_get_log_entries(10, 20)
                .await
                .unwrap()
                .is_empty()
        );
        assert_eq!(
            log.limited_get_log_entries(16, 20).await.unwrap(),
            (16..20).map(entry).collect::<Vec<_>>()
        );
    }
}
