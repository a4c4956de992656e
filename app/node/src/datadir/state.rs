//! The saved state in a data directory: whether the agent may read it, and which of it was set aside.
//!
//! The directory may also hold other things, such as `lost+found` or an operator's backups. They
//! must not stop a start, so the state is listed by name.

use std::path::{Path, PathBuf};
use std::{fs, io};

use causeway_agent::registry::Subdirectory;
use causeway_util::files;

use super::DataDirError;

/// The files and directories that a start loads.
const STATE: &[&str] = &[
    "auto-encrypt.pem",
    "checks",
    "dns-published",
    "federation",
    "identity",
    "known-servers",
    "machine",
    "node-id",
    "proven-addresses",
    "raft/owner",
    "raft/past.pb",
    "raft/snapshots",
    "raft/wal",
    "remote-exports",
    "remote-names",
    "remote-responses",
    "remote-views",
    "resolver-rules",
    "restore.state",
    "rotated-secrets",
    "rotation-outset",
    "serf",
    "services",
    "shared-ports",
    "taken-over",
    "wan-history.pb",
    "wan-reset.key",
    "wan-sites.pb",
];
/// The levels of directories that the state has, which also ends a loop of links.
const MAX_DEPTH: usize = 2;

/// Fails if the agent may not read a part of its state, as after a run as root.
pub(super) fn check_readable(dir: &Path) -> Result<(), DataDirError> {
    let mut paths = STATE.iter().map(|name| dir.join(name));
    match paths.find_map(|path| forbidden(path, MAX_DEPTH)) {
        Some(path) => Err(DataDirError::Forbidden {
            path,
            dir: dir.to_owned(),
            user: rustix::process::geteuid().as_raw(),
        }),
        None => Ok(()),
    }
}

/// The first file at or below a path that may not be read. Those who load a file report other errors.
fn forbidden(path: PathBuf, depth: usize) -> Option<PathBuf> {
    // Any directory of the state may be a file system of its own.
    let is_foreign = path.ends_with("lost+found");
    if is_foreign || has_extension(&path, "tmp") || has_extension(&path, files::DAMAGED) {
        return None;
    }
    let found = fs::metadata(&path).and_then(|kind| {
        if kind.is_file() {
            fs::File::open(&path)?;
        } else if kind.is_dir() && depth > 0 {
            let mut entries = fs::read_dir(&path)?.flatten();
            return Ok(entries.find_map(|entry| forbidden(entry.path(), depth - 1)));
        }
        Ok(None)
    });
    found.unwrap_or_else(|error| (error.kind() == io::ErrorKind::PermissionDenied).then_some(path))
}

fn has_extension(path: &Path, extension: &str) -> bool {
    path.extension().is_some_and(|own| own == extension)
}

/// The kinds of damaged files that lie in a data directory.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct SetAside {
    pub(crate) has_registration: bool,
    /// A file whose content the agent learns again.
    pub(crate) has_other: bool,
}

impl SetAside {
    /// Blocks.
    pub(crate) fn find(dir: &Path) -> Self {
        let has_one = |name: &str| {
            let mut entries = fs::read_dir(dir.join(name)).into_iter().flatten().flatten();
            entries.any(|entry| has_extension(&entry.path(), files::DAMAGED))
        };
        let [services, checks, results] = Subdirectory::ALL.map(Subdirectory::name);
        let others = [".", "federation", "raft", "serf", results];
        Self {
            has_registration: has_one(services) || has_one(checks),
            has_other: others.into_iter().any(has_one),
        }
    }
}
