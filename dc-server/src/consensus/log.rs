//! Write-ahead log of Raft: entries, votes, commit and purge positions, in segment files of one
//! directory.
//!
//! Two parts are sans-I/O: [`mod@format`] encodes records, and [`memory`] indexes them and caches
//! the newest entries. [`writer`] drives both and owns the files, and openraft calls it. The
//! simulation drives the same index on a simulated disk.
//!
//! # Writing
//!
//! Every change is made in memory first, where readers see it at once, and is then queued for the
//! writer's thread. That thread takes all waiting jobs as one batch, writes and syncs it, and only
//! then reports their completion (group commit). An entry passes through these states:
//!
//! ```text
//! queued (only in memory) --> synced and cached --> synced and evicted (read from its segment)
//! ```
//!
//! A truncation or a purge removes it in any of them. A segment passes through these:
//!
//! ```text
//! spare (zeros, prepared ahead) --> active --> sealed --> deleted (all its entries are purged)
//! ```
//!
//! Each segment begins with a record of the vote and the positions, so none of these is lost when
//! older segments are deleted.
//!
//! # Invariants
//!
//! * An append, a vote or a truncation is reported as complete only after it has been synced.
//! * A batch is synced before the next one is written, so a crash can tear only the last batch.
//! * Entries have consecutive indexes, and segments have consecutive sequence numbers.
//! * An entry is evicted from memory only after it has been synced.
//! * A segment is sealed only once the next one exists, so a lost newest segment is noticed.
//! * A segment is deleted only after the record of the purge has been synced.
//! * Entries that are known to be committed must be in the log or in a snapshot.
//!
//! `Memory::check_invariants` checks those of the index.
//!
//! # Timeouts
//!
//! Nobody waits for the commit index to reach the disk, so it is written with the next batch. If no
//! batch follows within 200 ms, it is written alone. A write has no timeout: when the disk is slow,
//! the queue of appends fills and openraft waits.
//!
//! # Failures
//!
//! After a failed write or sync the content of the disk is unknown. The writer then fails every
//! later job, until the server is restarted. An evicted entry is verified again whenever it is
//! read.
//!
//! ## Torn or damaged
//!
//! A write that a crash interrupted is dropped at the start: it was never acknowledged. Any other
//! difference from what was written is damage. The log is then not opened, since acknowledged
//! writes may be lost. At the end of the newest segment, where the last write is, the two look
//! alike. That is taken for a torn write only if part of it was never written (a sector or its end
//! is zero). It is taken for damage
//! - if a sound record of a later write follows;
//! - if only one bit is wrong;
//! - if the zeros belong to a sound record.
//!
//! One case cannot be told apart: the last write was synced and acknowledged, and the disk then
//! lost a whole sector of it (which reads as zeros), or several bits are wrong in a record that
//! contains a sector of zeros. It is taken for torn, since nothing after it on disk proves
//! otherwise. The other servers still have the data, unless they lost it too.
//!
//! ## Rewritten at the start
//!
//! What is read may not be on disk. After a failed sync Linux keeps the data in memory and does not
//! write it again, though later syncs succeed; and a process may end between a write and its sync.
//! So the segment with the last write is rewritten and synced before the log is used.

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
        "the Raft log is damaged in {path} at byte {offset}: {reason}. Nothing was changed. \
         Restore this server's data directory from the other servers: stop it, move {dir} away, \
         start it; it will rejoin and fetch everything. Keep the moved directory until it has"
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
        "{path} has log format {version} and this executable knows {known}: start the version of \
         Causeway that wrote it"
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
