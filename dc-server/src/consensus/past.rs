//! Remembers what Raft forgets, so that a server which lost its disk finds its way back.
//!
//! A first server with an empty disk and nobody to ask founds a new cluster. When it later meets
//! its old one, only the old servers know that its address was theirs, and only it knows that its
//! data is new. Each server keeps both facts in `raft/past.pb`, which earlier releases ignore.
#![allow(
    clippy::disallowed_methods,
    reason = "this file owns past.pb, and dates it"
)]

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use causeway_util::clock::unix_ms;
use causeway_util::files;
use parking_lot::Mutex;
use prost::Message;

use super::OpenError;

const FILE: &str = "past.pb";
/// The most addresses that are remembered. The oldest ones go first.
const MAX_ADDRESSES: usize = 256;

#[derive(Clone, Message)]
struct Facts {
    /// The Unix time at which the directory was created. Earlier releases did not record it.
    #[prost(uint64, optional, tag = "1")]
    began_ms: Option<u64>,
    /// The RPC addresses of all servers that were in this server's configuration.
    #[prost(string, repeated, tag = "2")]
    addresses: Vec<String>,
    /// Whether the next start is to set the directory aside.
    #[prost(bool, tag = "3")]
    is_abandoned: bool,
    /// Whether the directory replaces an abandoned one.
    #[prost(bool, tag = "4")]
    only_joins: bool,
}

/// The facts of one Raft directory.
#[derive(Debug)]
pub(crate) struct Past {
    path: PathBuf,
    facts: Mutex<Facts>,
    /// Keeps the writes of the file in order.
    writing: tokio::sync::Mutex<()>,
}

impl Past {
    /// Reads the facts, and renames an abandoned directory. Call it before Raft opens `dir`.
    pub(crate) async fn open(dir: &Path) -> Result<Self, OpenError> {
        let owned = dir.to_owned();
        let facts = tokio::task::spawn_blocking(move || read_or_begin(&owned)).await;
        let facts = facts.map_err(io::Error::other).and_then(|facts| facts);
        Ok(Self {
            path: dir.join(FILE),
            facts: Mutex::new(facts.map_err(|source| OpenError::Io {
                what: "prepare",
                path: dir.to_owned(),
                source,
            })?),
            writing: tokio::sync::Mutex::default(),
        })
    }

    /// The Unix time in milliseconds at which this server started with an empty disk, if known.
    pub(crate) fn began_ms(&self) -> Option<u64> {
        self.facts.lock().began_ms
    }

    /// The RPC addresses of the present and former servers of this cluster.
    pub(crate) fn addresses(&self) -> Vec<String> {
        self.facts.lock().addresses.clone()
    }

    /// Whether this server knows of a cluster to which it belongs, so that it must not found one.
    pub(crate) fn only_joins(&self) -> bool {
        self.facts.lock().only_joins
    }

    /// Records the addresses of the present servers.
    pub(crate) async fn record(&self, mut present: Vec<String>) -> io::Result<()> {
        present.retain(|address| !self.facts.lock().addresses.contains(address));
        if present.is_empty() {
            return Ok(());
        }
        self.change(|facts| {
            facts.addresses.extend(present);
            let excess = facts.addresses.len().saturating_sub(MAX_ADDRESSES);
            facts.addresses.drain(..excess);
        })
        .await
    }

    /// Makes the next start set this server's data aside, and wait to be added to a cluster.
    pub(crate) async fn abandon(&self) -> io::Result<()> {
        self.change(|facts| facts.is_abandoned = true).await
    }

    async fn change(&self, edit: impl FnOnce(&mut Facts)) -> io::Result<()> {
        let _turn = self.writing.lock().await;
        edit(&mut self.facts.lock());
        let path = self.path.clone();
        let facts = self.facts.lock().clone();
        tokio::task::spawn_blocking(move || save(&path, &facts)).await?
    }
}

fn save(path: &Path, facts: &Facts) -> io::Result<()> {
    files::replace(path, facts.encode_to_vec(), files::PRIVATE)
}

fn read_or_begin(dir: &Path) -> io::Result<Facts> {
    let path = dir.join(FILE);
    let now_ms = unix_ms(SystemTime::now());
    let mut facts = match fs::read(&path) {
        Ok(bytes) => Facts::decode(bytes.as_slice()).unwrap_or_else(|error| {
            tracing::warn!(file = %path.display(), %error, "ignoring a damaged file");
            files::keep_damaged(&path);
            Facts::default()
        }),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Facts::default(),
        Err(error) => return Err(error),
    };
    if facts.is_abandoned {
        // The process that abandoned the directory may not have ended yet.
        let lock = File::create(dir.join("LOCK"))?;
        lock.try_lock()?;
        let aside = dir.with_extension(format!("abandoned-{now_ms}"));
        fs::rename(dir, &aside)?;
        tracing::warn!(
            directory = %aside.display(),
            "set aside the data of the cluster that this server had founded by mistake; it holds \
             the writes that were made there, and you can delete it"
        );
        facts = Facts {
            only_joins: true,
            ..Facts::default()
        };
    }
    if !dir.join("owner").try_exists()? && !dir.join("wal").try_exists()? {
        facts.began_ms = Some(now_ms);
        fs::create_dir_all(dir)?;
        save(&path, &facts)?;
    }
    Ok(facts)
}
