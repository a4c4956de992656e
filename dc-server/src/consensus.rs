//! Consensus among the servers of a datacenter: openraft with our own log, state machine and
//! network.

#[cfg(test)]
mod cluster_tests;
mod election_timeout;
mod fault;
#[cfg(any(test, fuzzing))]
#[doc(hidden)]
pub mod fuzz;
pub mod log;
mod log_time;
pub mod machine;
mod messages;
pub mod network;
pub mod node;
pub(crate) mod past;
mod pipeline;
mod promises;
mod read_index_batch;
pub mod recovery;
pub mod service;
#[cfg(test)]
mod simulation;
#[doc(hidden)]
pub mod staleness;
#[cfg(test)]
mod suite;
mod suspension;
#[cfg(test)]
mod tests;
pub mod types;

use std::path::PathBuf;

pub use fault::Fault;
pub use node::{Consensus, Leadership, NotLeading, Settings, Standing};

/// The prefix of the targets of the Raft library's log events.
pub const RAFT_LOG_TARGET: &str = "openraft";

/// Why consensus could not be started.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The log could not be opened.
    #[error(transparent)]
    Log(#[from] log::LogError),
    /// The snapshots could not be opened.
    #[error(transparent)]
    Snapshot(#[from] machine::SnapshotError),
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
    /// Another process uses the directory.
    #[error(
        "{path} is locked: another process uses this data directory; stop it, or give this one a data_dir of its own"
    )]
    Locked {
        /// The lock file.
        path: PathBuf,
    },
    /// The directory belongs to another server.
    #[error(
        "{dir} holds the data of the server {found}, and this one is {own}: restore the node-id file that belongs to it, or move {dir} away"
    )]
    Identity {
        /// The directory.
        dir: PathBuf,
        /// Its owner: a UUID or a Raft ID.
        found: String,
        /// This server's UUID.
        own: String,
    },
    /// Part of the votes and entries that this server acknowledged is missing.
    #[error(
        "{dir} is not whole: {missing} is missing, so this server cannot know what it promised and acknowledged, and must not vote. Nothing was changed. Move {dir} away and start this server again: it joins as a new one and fetches everything from the others"
    )]
    NotWhole {
        /// The directory.
        dir: PathBuf,
        /// The missing part.
        missing: &'static str,
    },
    /// `peers.json` could not be used.
    #[error(transparent)]
    Recovery(#[from] recovery::RecoveryError),
    /// openraft refused to start.
    #[error(
        "Raft cannot start from the data in {dir}: {reason}. Restore it from the other servers: stop this one, move {dir} away, start it; it will rejoin"
    )]
    Raft {
        /// The directory.
        dir: PathBuf,
        /// The cause.
        reason: String,
    },
}
