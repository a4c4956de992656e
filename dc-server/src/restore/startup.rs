//! The snapshot from which an empty datacenter starts.
//!
//! `causeway snapshot restore -data-dir` puts it into the data directory of one server. When all
//! servers turn out to be empty, that one bootstraps the cluster alone, restores the snapshot, and
//! only then adds the others. The file serves once, so a later loss of the disk restores nothing
//! that no operator asked for.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use causeway_proto::name::STARTUP_SNAPSHOT_FILE;

use crate::store::restore::plan::Saved;

/// The reason why a server does not start with the snapshot in its data directory.
#[derive(Debug, thiserror::Error)]
#[error(
    "cannot start from {path}: {reason}. Empty the data directory except for rotated-secrets, and \
     run `causeway snapshot restore -data-dir` again as the user of the server"
)]
pub struct StartupSnapshotError {
    path: PathBuf,
    reason: String,
}

/// The snapshot in a data directory, if there is one.
#[derive(Debug)]
pub struct StartupSnapshot {
    path: PathBuf,
    is_pending: AtomicBool,
}

impl StartupSnapshot {
    /// Looks for the file, and verifies it.
    pub(crate) async fn open(
        data_dir: &Path,
        datacenter: &str,
    ) -> Result<Self, StartupSnapshotError> {
        let path = data_dir.join(STARTUP_SNAPSHOT_FILE);
        let failed = |reason: String| StartupSnapshotError {
            path: path.clone(),
            reason,
        };
        let is_pending = path.is_file();
        if is_pending {
            let bytes = tokio::fs::read(&path)
                .await
                .map_err(|error| failed(error.to_string()))?;
            let saved =
                Saved::read(&bytes, datacenter).map_err(|error| failed(error.to_string()))?;
            if saved.datacenter != datacenter {
                return Err(failed(format!(
                    "it was saved in {}, and this server belongs to {datacenter}",
                    saved.datacenter
                )));
            }
        }
        Ok(Self {
            path,
            is_pending: is_pending.into(),
        })
    }

    pub(crate) fn is_pending(&self) -> bool {
        self.is_pending.load(Ordering::Relaxed)
    }

    pub(crate) async fn read(&self) -> std::io::Result<Vec<u8>> {
        tokio::fs::read(&self.path).await
    }

    /// Deletes the file, which is a copy of the operator's.
    pub(crate) async fn discard(&self) {
        self.is_pending.store(false, Ordering::Relaxed);
        if let Err(error) = tokio::fs::remove_file(&self.path).await {
            tracing::warn!(%error, file = %self.path.display(), "cannot delete the snapshot in the data directory; delete it yourself");
        }
    }
}
