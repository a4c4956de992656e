//! Implements openraft's state machine on the store, and owns the snapshot files.
#![allow(
    clippy::disallowed_methods,
    reason = "this file owns the snapshot files"
)]

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use causeway_proto::jobs;
use causeway_proto::previous_release::NO_ROLLBACK_FILE;
use futures::{Stream, StreamExt};
use openraft::EntryPayload;
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::type_config::alias::SnapshotOf;
use parking_lot::Mutex;

use super::{SnapshotError, file};
use crate::consensus::log::writer::sync_dir;
use crate::consensus::types::{LogId, Reply, SnapshotMeta, StoredMembership, Types};
use crate::store::{Entry, Event, RestoreError, State, Store};

/// Name and description of the background job that writes snapshots.
const SNAPSHOT_JOB: (&str, &str) = (
    "raft-snapshots",
    "writes the store to disk, so that the log can be cut",
);
/// First and longest delay before a snapshot that could not be written is tried again.
const RETRY_DELAYS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));
/// Snapshots kept on disk.
const RETAINED_SNAPSHOTS: usize = 2;
/// Upper bound on the entries that are applied and published together.
const MAX_APPLY_ENTRIES: usize = 1024;
/// Bytes of commands that justify a new snapshot before the interval ends: a start reads the log at
/// about 100 MB a second.
const EARLY_SNAPSHOT_BYTES: u64 = 64 << 20;

/// Receives the events of applied entries. The state machine calls it, so it must not block.
pub type Hook = Arc<dyn Fn(Vec<Event>) + Send + Sync>;

/// A snapshot on disk. Clones share the file, which stays readable after a newer one replaced it.
#[derive(Debug, Clone)]
pub struct SnapshotFile {
    path: PathBuf,
    /// Offset of the store's data.
    offset: u64,
    /// Bytes of the store's data.
    pub size: u64,
    /// Deletes a received file that is not installed.
    _received: Option<Arc<TemporaryFile>>,
}

/// A file that is deleted when this is dropped, unless it was renamed.
#[derive(Debug)]
struct TemporaryFile(PathBuf);

impl Drop for TemporaryFile {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
    }
}

impl SnapshotFile {
    /// Opens the store's data.
    pub fn open(&self) -> io::Result<impl Read + Send + use<>> {
        use std::io::Seek as _;
        let mut file = File::open(&self.path)?;
        file.seek(io::SeekFrom::Start(self.offset))?;
        Ok(BufReader::with_capacity(256 << 10, file.take(self.size)))
    }
}

type Current = Arc<Mutex<Option<(SnapshotMeta, SnapshotFile)>>>;

/// Position of the last applied entry; read without a lock.
#[derive(Debug, Default)]
pub struct Applied {
    term: AtomicU64,
    index: AtomicU64,
}

impl Applied {
    /// Its term.
    pub fn term(&self) -> u64 {
        self.term.load(Ordering::Acquire)
    }

    /// Its index.
    pub fn index(&self) -> u64 {
        self.index.load(Ordering::Acquire)
    }
}

/// The state machine of Raft: the store and its snapshots.
pub struct Machine {
    store: Arc<Store>,
    dir: PathBuf,
    applied: Option<LogId>,
    last: Arc<Applied>,
    membership: StoredMembership,
    current: Current,
    hook: Hook,
    /// Minimum time between snapshots, unless many bytes are written.
    interval: Duration,
    /// Start of the last snapshot; `None`: none since the start.
    begun: Option<Instant>,
    /// Bytes of commands applied since then.
    bytes: u64,
}

impl Machine {
    /// Opens the snapshots in this directory and restores the newest sound one into the store.
    /// Reads much, so call it off the async threads.
    ///
    /// `purged`: the last entry that the log lacks, so that a snapshot must include it. `interval`:
    /// minimum time between snapshots, since each writes the whole state.
    pub fn open(
        dir: &Path,
        purged: Option<LogId>,
        store: Arc<Store>,
        hook: Hook,
        interval: Duration,
    ) -> Result<Self, SnapshotError> {
        let fail = |what| {
            let path = dir.to_owned();
            move |source| SnapshotError::Io { what, path, source }
        };
        // Registered at the start, so that the job is listed before its first run.
        let _ = jobs::job(SNAPSHOT_JOB.0, SNAPSHOT_JOB.1, 0);
        std::fs::create_dir_all(dir).map_err(fail("create"))?;

        let mut found = Vec::new();
        for entry in std::fs::read_dir(dir).map_err(fail("list"))? {
            let path = entry.map_err(fail("list"))?.path();
            match path.extension().and_then(|e| e.to_str()) {
                Some("snap") => found.push(path),
                Some("tmp") if path.ends_with(NO_ROLLBACK_FILE) => {}
                Some("tmp") => std::fs::remove_file(&path).map_err(fail("clean"))?,
                _ => {}
            }
        }

        found.sort();
        let mut machine = Self {
            store,
            dir: dir.to_owned(),
            applied: None,
            last: Arc::default(),
            membership: StoredMembership::default(),
            current: Arc::default(),
            hook,
            interval,
            begun: None,
            bytes: 0,
        };

        let mut newest_error = None;
        for path in found.iter().rev() {
            match restore(path, &machine.store) {
                Ok((meta, _)) if meta.last_log_id < purged => break,
                Ok((meta, file)) => {
                    machine.set_applied(meta.last_log_id);
                    machine.membership = meta.last_membership.clone();
                    *machine.current.lock() = Some((meta, file));
                    return Ok(machine);
                }
                Err(reason) => {
                    tracing::error!(file = %path.display(), why = reason.to_string(), "cannot read a snapshot; trying the previous one");
                    newest_error.get_or_insert_with(|| format!("{}: {reason}", path.display()));
                }
            }
        }

        if newest_error.is_none() && purged.is_none() {
            return Ok(machine);
        }
        let reason = newest_error.unwrap_or_else(|| "the newest is missing".to_owned());
        Err(SnapshotError::Damaged {
            dir: dir.to_owned(),
            reason,
            data: dir.parent().unwrap_or(dir).to_owned(),
        })
    }

    /// Position of the last applied entry.
    pub fn applied(&self) -> Option<LogId> {
        self.applied
    }

    /// Shared position of the last applied entry.
    pub fn last_applied(&self) -> Arc<Applied> {
        self.last.clone()
    }

    fn set_applied(&mut self, applied: Option<LogId>) {
        self.applied = applied;
        self.last
            .term
            .store(applied.map_or(0, |id| id.leader_id.term), Ordering::Release);
        self.last
            .index
            .store(applied.map_or(0, |id| id.index), Ordering::Release);
    }

    fn builder(&self) -> Builder {
        Builder {
            state: self.store.state(),
            meta: SnapshotMeta {
                last_log_id: self.applied,
                last_membership: self.membership.clone(),
            },
            dir: self.dir.clone(),
            current: self.current.clone(),
        }
    }
}

impl RaftStateMachine<Types> for Machine {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + Send,
    {
        let mut chunks = entries.ready_chunks(MAX_APPLY_ENTRIES);
        while let Some(chunk) = chunks.next().await {
            let mut entries = Vec::with_capacity(chunk.len());
            let mut waiting = Vec::with_capacity(chunk.len());
            let mut last = None;
            let mut membership = None;

            for item in chunk {
                let (entry, responder) = item?;
                let id = entry.log_id;
                last = Some(id);
                match entry.payload {
                    // A new leader's first entry is blank.
                    EntryPayload::Blank => {
                        let servers: &StoredMembership =
                            membership.as_ref().unwrap_or(&self.membership);
                        if let Some(leader) = servers.get_node(&id.leader_id.node_id) {
                            entries.push((id.index, Entry::Leader(leader.node.clone())));
                        }
                        waiting.push((responder, None));
                    }
                    EntryPayload::Membership(m) => {
                        membership = Some(StoredMembership::new(Some(id), m));
                        waiting.push((responder, None));
                    }
                    EntryPayload::Normal(command) => {
                        self.bytes += command.0.len() as u64;
                        // All servers must apply the same, so one that does not understand an entry
                        // must stop.
                        let (command, stamp) = command.decode().map_err(|e| {
                            io::Error::other(format!(
                                "entry {} is of a newer version of Causeway ({e}); upgrade this \
                                 server",
                                id.index
                            ))
                        })?;
                        waiting.push((responder, Some(entries.len())));
                        entries.push((id.index, Entry::Command(command, stamp)));
                    }
                }
            }

            let Some(last) = last else { continue };
            // Published first: lock delays must be known before clients learn that a lock is free.
            let is_delay = |event: &Event| matches!(event, Event::LockDelay { .. });
            let delays = |applied: &[crate::store::Applied]| {
                let delays: Vec<_> = applied
                    .iter()
                    .flat_map(|a| &a.events)
                    .filter(|e| is_delay(e))
                    .cloned()
                    .collect();
                if !delays.is_empty() {
                    (self.hook)(delays);
                }
            };
            let applied = self.store.apply_batch_after(&entries, delays);
            if entries.last().is_none_or(|(index, _)| *index < last.index) {
                self.store.advance(last.index);
            }
            if let Some(membership) = membership {
                self.membership = membership;
            }

            self.set_applied(Some(last));
            let mut events = Vec::new();
            let mut outcomes: Vec<_> = applied
                .into_iter()
                .map(|a| {
                    events.extend(a.events.into_iter().filter(|event| !is_delay(event)));
                    Reply(a.outcome)
                })
                .collect();

            if !events.is_empty() {
                (self.hook)(events);
            }
            for (responder, at) in waiting {
                if let Some(responder) = responder {
                    let outcome = at.and_then(|at| outcomes.get_mut(at)).map(std::mem::take);
                    responder.send(outcome.unwrap_or_default());
                }
            }
        }
        Ok(())
    }

    /// openraft calls this each time `snapshot_threshold` entries were written.
    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<Builder> {
        let early = self.begun.is_some_and(|at| at.elapsed() < self.interval);
        // A snapshot larger than the bytes written since the last one costs more than it saves.
        let size = self
            .current
            .lock()
            .as_ref()
            .map_or(0, |(_, snapshot)| snapshot.size);
        if !force && early && self.bytes < size.max(EARLY_SNAPSHOT_BYTES) {
            return None;
        }
        self.begun = Some(Instant::now());
        self.bytes = 0;
        Some(self.builder())
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        self.builder()
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotFile,
    ) -> io::Result<()> {
        let store = self.store.clone();
        let dir = self.dir.clone();
        let meta2 = meta.clone();
        let installed = blocking(move || {
            store
                .restore(&mut snapshot.open()?)
                .map_err(|e| io::Error::other(format!("the snapshot is damaged: {e}")))?;
            let name = dir.join(format!("{}.snap", file::name(meta2.last_log_id.as_ref())));
            if snapshot.path == name {
                return Ok(snapshot);
            }
            if snapshot.path.parent() == Some(dir.as_path()) {
                std::fs::rename(&snapshot.path, &name)?;
                sync_dir(&dir)?;
                prune(&dir);
                return Ok(SnapshotFile {
                    path: name,
                    _received: None,
                    ..snapshot
                });
            }
            write(&dir, &meta2, |out| io::copy(&mut snapshot.open()?, out))
        })
        .await?;

        self.set_applied(meta.last_log_id);
        self.membership = meta.last_membership.clone();
        *self.current.lock() = Some((meta.clone(), installed));
        Ok(())
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> io::Result<Option<SnapshotOf<Types, SnapshotFile>>> {
        Ok(self
            .current
            .lock()
            .clone()
            .map(|(meta, snapshot)| SnapshotOf::<Types, _> { meta, snapshot }))
    }
}

/// Writes one snapshot of the state at the time of its creation.
pub struct Builder {
    state: Arc<State>,
    meta: SnapshotMeta,
    dir: PathBuf,
    current: Current,
}

impl RaftSnapshotBuilder<Types> for Builder {
    type SnapshotData = SnapshotFile;

    /// Retries until the snapshot is written, since openraft ends the server at any error here.
    /// Meanwhile the log keeps every entry, and servers with equal disks would all run out of space
    /// at the same snapshot.
    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<Types, SnapshotFile>> {
        let job = jobs::job(SNAPSHOT_JOB.0, SNAPSHOT_JOB.1, 0);
        let mut delay = RETRY_DELAYS.0;
        let snapshot = loop {
            let state = self.state.clone();
            let dir = self.dir.clone();
            let meta = self.meta.clone();
            match job
                .run(blocking(move || {
                    write(&dir, &meta, |out| Store::write_snapshot(&state, out))
                }))
                .await
            {
                Ok(snapshot) => break snapshot,
                Err(error) => {
                    job.record_failure(Instant::now(), &error.to_string());
                    metrics::counter!("causeway_raft_snapshot_failures_total").increment(1);
                    tracing::error!(
                        dir = %self.dir.display(),
                        %error,
                        retry_in = ?delay,
                        "cannot write a snapshot, so the Raft log keeps growing; free space in this directory"
                    );
                }
            }
            tokio::time::sleep(delay).await;
            delay = RETRY_DELAYS.1.min(2 * delay);
        };
        job.record_success(Instant::now());

        let mut current = self.current.lock();
        // A newer snapshot may have been installed meanwhile.
        if current
            .as_ref()
            .is_none_or(|(have, _)| have.last_log_id <= self.meta.last_log_id)
        {
            *current = Some((self.meta.clone(), snapshot.clone()));
        }
        Ok(SnapshotOf::<Types, _> {
            meta: self.meta.clone(),
            snapshot,
        })
    }
}

/// Reads a snapshot in chunks to send it. No thread blocks on the network.
pub struct Outgoing(Box<dyn Read + Send>);

impl Outgoing {
    /// Opens the snapshot.
    pub async fn begin(file: SnapshotFile) -> io::Result<Self> {
        blocking(move || Ok(Self(Box::new(file.open()?)))).await
    }

    /// Reads the next chunk, `size` bytes at most; empty at the end.
    pub async fn read_chunk(mut self, size: usize) -> io::Result<(Self, Vec<u8>)> {
        blocking(move || {
            let mut bytes = Vec::with_capacity(size);
            self.0.by_ref().take(size as u64).read_to_end(&mut bytes)?;
            Ok((self, bytes))
        })
        .await
    }
}

/// Receives a snapshot in chunks into a file. No thread blocks on the network.
pub struct Incoming {
    file: TemporaryFile,
    out: BufWriter<File>,
    offset: u64,
    size: u64,
    expect: u64,
}

impl Incoming {
    /// Creates the file. `size`: bytes to be received.
    pub async fn begin(dir: Arc<PathBuf>, meta: SnapshotMeta, size: u64) -> io::Result<Self> {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        blocking(move || {
            let path = dir.join(format!(
                "incoming-{}.tmp",
                NEXT.fetch_add(1, Ordering::Relaxed)
            ));
            let mut out = BufWriter::with_capacity(256 << 10, File::create(&path)?);
            let file = TemporaryFile(path);
            let head = file::encode(&meta);
            out.write_all(&head)?;
            Ok(Self {
                file,
                out,
                offset: head.len() as u64,
                size: 0,
                expect: size,
            })
        })
        .await
    }

    /// Appends the next chunk.
    pub async fn write_chunk(mut self, bytes: Vec<u8>) -> io::Result<Self> {
        self.size += bytes.len() as u64;
        if self.size > self.expect {
            return Err(io::Error::other("more bytes came than the snapshot has"));
        }
        blocking(move || self.out.write_all(&bytes).map(|()| self)).await
    }

    /// Checks the size and syncs the file.
    pub async fn finish(mut self) -> io::Result<SnapshotFile> {
        if self.size != self.expect {
            return Err(io::Error::other(format!(
                "{} of the snapshot's {} bytes came",
                self.size, self.expect
            )));
        }
        blocking(move || {
            self.out.flush()?;
            self.out.get_ref().sync_all()?;
            let path = self.file.0.clone();
            let received = Some(Arc::new(self.file));
            Ok(SnapshotFile {
                path,
                offset: self.offset,
                size: self.size,
                _received: received,
            })
        })
        .await
    }
}

fn write(
    dir: &Path,
    meta: &SnapshotMeta,
    content: impl FnOnce(&mut BufWriter<File>) -> io::Result<u64>,
) -> io::Result<SnapshotFile> {
    let name = file::name(meta.last_log_id.as_ref());
    let temporary = dir.join(format!("{name}.tmp"));
    let path = dir.join(format!("{name}.snap"));
    // Removes a partial file, which would take the space that the log needs.
    let _partial = TemporaryFile(temporary.clone());
    let mut out = BufWriter::with_capacity(256 << 10, File::create(&temporary)?);
    let head = file::encode(meta);
    out.write_all(&head)?;
    content(&mut out)?;
    out.flush()?;
    let file = out.get_ref();
    file.sync_all()?;
    let size = file.metadata()?.len() - head.len() as u64;
    std::fs::rename(&temporary, &path)?;
    sync_dir(dir)?;
    prune(dir);
    Ok(SnapshotFile {
        path,
        offset: head.len() as u64,
        size,
        _received: None,
    })
}

/// Why a snapshot file cannot be restored.
#[derive(Debug, thiserror::Error)]
enum SnapshotFileError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Head(#[from] file::HeadError),
    #[error(transparent)]
    State(#[from] RestoreError),
}

/// Restores a snapshot file into the store, which stays unchanged if the file is not sound.
fn restore(path: &Path, store: &Store) -> Result<(SnapshotMeta, SnapshotFile), SnapshotFileError> {
    let mut input = File::open(path)?;
    let mut prefix = [0; file::PREFIX_BYTES];
    input.read_exact(&mut prefix)?;
    let (len, crc) = file::read_prefix(&prefix)?;
    let mut head = vec![0; len];
    input.read_exact(&mut head)?;
    let meta = file::read_head(&head, crc)?;
    let offset = (file::PREFIX_BYTES + len) as u64;
    let size = input.metadata()?.len() - offset;
    store.restore(&mut BufReader::with_capacity(256 << 10, input))?;
    Ok((
        meta,
        SnapshotFile {
            path: path.to_owned(),
            offset,
            size,
            _received: None,
        },
    ))
}

/// Deletes all but the newest [`RETAINED_SNAPSHOTS`] snapshots.
fn prune(dir: &Path) {
    let Ok(entries) = std::fs::read_dir(dir) else {
        return;
    };
    let mut found: Vec<_> = entries
        .filter_map(|e| Some(e.ok()?.path()))
        .filter(|p| p.extension().is_some_and(|e| e == "snap"))
        .collect();
    found.sort();
    for path in found.iter().rev().skip(RETAINED_SNAPSHOTS) {
        if let Err(error) = std::fs::remove_file(path) {
            tracing::warn!(%error, file = %path.display(), "cannot delete an old snapshot");
        }
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(io::Error::other)?
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    /// Raft drops a snapshot that is no newer than its data. A leader sends those when it misses
    /// the response to one.
    #[tokio::test]
    async fn a_received_snapshot_that_is_not_installed_is_deleted() {
        let dir = TempDir::new().unwrap();
        let files = || std::fs::read_dir(dir.path()).unwrap().count();
        let meta = SnapshotMeta {
            last_log_id: None,
            last_membership: StoredMembership::default(),
        };
        let incoming = Incoming::begin(Arc::new(dir.path().to_owned()), meta, 3)
            .await
            .unwrap();
        let snapshot = incoming
            .write_chunk(b"abc".to_vec())
            .await
            .unwrap()
            .finish()
            .await
            .unwrap();
        assert_eq!(files(), 1);
        drop(snapshot);
        assert_eq!(files(), 0);
    }
}
