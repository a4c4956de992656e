//! Write-ahead log of Raft: entries, votes, commit and purge positions, in segment files of one directory.
//!
//! # Torn or damaged
//!
//! A write that a crash interrupted is dropped at the start: it was never acknowledged. Any other difference from what was
//! written is damage. The log is then not opened, since acknowledged writes may be lost. At the end of the newest segment, where
//! the last write is, the two look alike. That is taken for a torn write only if part of it was never written (a sector or its
//! end is zero). It is taken for damage
//! - if a sound record of a later write follows;
//! - if only one bit is wrong;
//! - if the zeros belong to a sound record.
//!
//! A segment is sealed only once the next one exists, so a lost newest segment is noticed. Entries known to be committed must be
//! in the log or in a snapshot.
//!
//! One case cannot be told apart: the last write was synced and acknowledged, and the disk then lost a whole sector of it (which
//! reads as zeros), or several bits are wrong in a record that contains a sector of zeros. It is taken for torn, since nothing
//! after it on disk proves otherwise. The other servers still have the data, unless they lost it too.
//!
//! # Rewritten at the start
//!
//! What is read may not be on disk. After a failed sync Linux keeps the data in memory and does not write it again, though later
//! syncs succeed; and a process may end between a write and its sync. So the segment with the last write is rewritten and synced
//! before the log is used.
//!
//! [`mod@format`] encodes records, [`memory`] indexes them, [`writer`] owns the files.

pub mod format;
pub mod memory;
pub mod writer;

use std::path::PathBuf;

pub use writer::{Log, Options};

/// Why a log could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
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
    /// A file does not contain what was written.
    #[error(
        "the Raft log is damaged in {path} at byte {offset}: {reason}. Nothing was changed. Restore this server's data directory from \
         the other servers: stop it, move {dir} away, start it; it will rejoin and fetch everything. Keep the moved directory \
         until it has"
    )]
    Damaged {
        /// The file.
        path: PathBuf,
        /// Offset of the damage.
        offset: u64,
        /// What is wrong there.
        reason: String,
        /// The directory to move away.
        dir: PathBuf,
    },
    /// Written by a newer version of Causeway.
    #[error(
        "{path} has log format {version} and this executable knows {known}: start the version of Causeway that wrote it"
    )]
    Version {
        /// The file.
        path: PathBuf,
        /// Its version.
        version: u32,
        /// The version that this executable knows.
        known: u32,
    },
}
