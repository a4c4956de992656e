//! State machine of Raft: applies committed entries to the store, and keeps snapshots of it in
//! files.

pub mod file;
pub mod storage;

use std::path::PathBuf;

pub use storage::{Machine, SnapshotFile};

/// Why the snapshots could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// The operating system refused an operation.
    #[error("cannot {what} {path}: {source}; check the directory's permissions and free space")]
    Io {
        /// The operation.
        what: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
    /// No sound snapshot includes the entries that the log lacks.
    #[error(
        "no snapshot in {dir} has what the Raft log lacks ({reason}). Nothing was changed. \
         Restore this server's data directory from the other servers: stop it, move {data} away, \
         start it; it will rejoin and fetch everything"
    )]
    Damaged {
        /// The directory of the snapshots.
        dir: PathBuf,
        /// What is wrong with the newest one.
        reason: String,
        /// The directory to move away.
        data: PathBuf,
    },
}
