//! Writes qlog files on a thread of their own.
#![allow(
    clippy::disallowed_methods,
    reason = "writes files, on a thread of its own"
)]

use std::fs::File;
use std::io::{self, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Instant, SystemTime};

use causeway_util::clock::unix_ms;
use parking_lot::Mutex;
use quinn::{QlogConfig, QlogStream};
use tokio::sync::watch;

use super::{Records, file_name, surplus};

/// Records queued for the disk; further ones are dropped.
const MAX_QUEUED_RECORDS: usize = 8192;

type Record = (Arc<File>, Vec<u8>);

/// Creates the traces of all connections of a gateway.
#[derive(Debug, Clone)]
pub(crate) struct Qlog(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    node: String,
    dir: watch::Sender<Option<PathBuf>>,
    /// Incremented when `dir` changes, which ends the older traces.
    generation: AtomicU64,
    number: AtomicU64,
    /// Queue of the writer thread, which starts with the first trace and ends with this value.
    disk: Mutex<Option<mpsc::SyncSender<Record>>>,
}

impl Qlog {
    pub(crate) fn new(node: &str, dir: Option<PathBuf>) -> Self {
        Self(Arc::new(Shared {
            node: node.to_owned(),
            dir: watch::Sender::new(dir),
            generation: AtomicU64::new(0),
            number: AtomicU64::new(0),
            disk: Mutex::new(None),
        }))
    }

    /// Sets the directory for traces of new connections; `None`: no traces.
    pub(crate) fn set(&self, dir: Option<PathBuf>) {
        self.0.dir.send_if_modified(|now| {
            let changed = *now != dir;
            if changed {
                self.0.generation.fetch_add(1, Ordering::Relaxed);
                *now = dir;
            }
            changed
        });
    }

    /// Notifies of changes by [`Qlog::set`].
    pub(crate) fn changes(&self) -> watch::Receiver<Option<PathBuf>> {
        self.0.dir.subscribe()
    }

    pub(crate) fn on(&self) -> bool {
        self.0.dir.borrow().is_some()
    }

    /// Creates the trace of a connection; `None`: tracing is off, or the file cannot be created,
    /// which is logged.
    pub(crate) async fn open(&self, dialled: bool, remote: SocketAddr) -> Option<QlogStream> {
        let dir = self.0.dir.borrow().clone()?;
        let generation = self.0.generation.load(Ordering::Relaxed);
        let name = file_name(
            unix_ms(SystemTime::now()),
            self.0.number.fetch_add(1, Ordering::Relaxed) % 10_000,
            dialled,
            remote,
        );
        let path = dir.join(name);
        let created =
            tokio::task::spawn_blocking(move || create(&dir, &path).map_err(|e| (path, e)))
                .await
                .ok()?;
        let file = match created {
            Ok(file) => file,
            Err((path, error)) => {
                tracing::warn!(path = %path.display(), %error, "cannot create the trace of a connection (gateway.qlog_dir)");
                return None;
            }
        };

        let disk = self.disk()?;
        let writer = Writer {
            shared: Arc::clone(&self.0),
            generation,
            file: Arc::new(file),
            records: Records::default(),
            disk,
        };
        let mut config = QlogConfig::default();
        config
            .writer(Box::new(writer))
            .title(Some(format!("causeway gateway {}", self.0.node)))
            .description(Some(format!(
                "{} {remote}",
                if dialled { "dialled" } else { "accepted from" }
            )))
            .start_time(Instant::now());
        config.into_stream()
    }

    fn disk(&self) -> Option<mpsc::SyncSender<Record>> {
        let mut disk = self.0.disk.lock();
        if let Some(running) = &*disk {
            return Some(running.clone());
        }
        let (sender, records) = mpsc::sync_channel::<Record>(MAX_QUEUED_RECORDS);
        let thread = std::thread::Builder::new().name("qlog".to_owned());
        // Ends when all senders are dropped: with the gateway and its connections.
        thread.spawn(move || write(records)).ok()?;
        *disk = Some(sender.clone());
        Some(sender)
    }
}

fn create(dir: &Path, path: &Path) -> io::Result<File> {
    std::fs::create_dir_all(dir)?;
    let names = std::fs::read_dir(dir)?
        .filter_map(|e| e.ok()?.file_name().into_string().ok())
        .collect();
    for old in surplus(names) {
        // It may have been deleted already.
        let _ = std::fs::remove_file(dir.join(old));
    }
    File::create_new(path)
}

fn write(records: mpsc::Receiver<Record>) {
    let mut has_warned = false;
    for (file, record) in records {
        if let Err(error) = (&*file).write_all(&record)
            && !has_warned
        {
            has_warned = true;
            tracing::warn!(%error, "cannot write the trace of a connection (gateway.qlog_dir); logged once");
        }
    }
}

/// Receives a trace from quinn, which holds the connection's lock: must not block.
struct Writer {
    shared: Arc<Shared>,
    generation: u64,
    file: Arc<File>,
    records: Records,
    disk: mpsc::SyncSender<Record>,
}

impl Write for Writer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.shared.generation.load(Ordering::Relaxed) == self.generation
            && let Some(record) = self.records.push(bytes)
            && self
                .disk
                .try_send((Arc::clone(&self.file), record))
                .is_err()
        {
            metrics::counter!("causeway_gateway_qlog_dropped_total").increment(1);
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
