//! Notices that release 0.7.0 has run with a server's data since this one last did.
#![allow(clippy::disallowed_methods, reason = "this file owns the mark")]

use std::io::ErrorKind;
use std::path::Path;

use causeway_proto::previous_release::NO_ROLLBACK_FILE;

/// Leaves the mark in an open Raft directory, and returns whether it was missing.
pub(super) async fn renew_mark(raft_dir: &Path) -> bool {
    let path = raft_dir.join("snapshots").join(NO_ROLLBACK_FILE);
    match tokio::fs::File::create_new(&path).await {
        Ok(_) => true,
        Err(error) if error.kind() == ErrorKind::AlreadyExists => false,
        Err(error) => {
            // A full disk must not stop a start, and a doubt never grants anything.
            tracing::warn!(%error, file = %path.display(), "cannot create a file");
            true
        }
    }
}
