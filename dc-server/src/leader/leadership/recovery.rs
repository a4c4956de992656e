//! The leader's first steps, which make its data safe for other datacenters to replicate.

use std::time::Duration;

use causeway_proto::command::Command;
use causeway_proto::rejection::Reason;
use tonic::Status;

use super::Leader;
use crate::restore::{circumstances, restore};

const RETRY_DELAY: Duration = Duration::from_secs(1);

impl Leader {
    fn has_other_servers(&self) -> bool {
        self.consensus
            .membership()
            .nodes()
            .any(|(id, _)| *id != self.consensus.id())
    }

    /// Restores the snapshot in the data directory, and begins the epoch of this leadership.
    pub(super) async fn recover(&self) {
        while self.startup.is_pending() && !self.has_other_servers() {
            if self.store.state().restored_at() > 0 {
                self.consensus.set_awaits_restore(false);
                self.startup.discard().await;
            } else if let Err(status) = Box::pin(self.restore_startup_snapshot()).await {
                tracing::error!(
                    error = status.message(),
                    "cannot restore the snapshot in the data directory; retrying"
                );
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }

        if self.store.state().history().epoch().is_some() {
            // If this fails, the next read of a replica writes the same epoch.
            let propose = |command| self.propose(command);
            let _ = self
                .primary
                .continuity
                .keep_epoch(self.consensus.term(), propose)
                .await;
        }
    }

    async fn restore_startup_snapshot(&self) -> Result<(), Status> {
        let saved = self
            .startup
            .read()
            .await
            .map_err(|error| Reason::Internal.status(error.to_string()))?;
        let mut with = circumstances(&self.primary);
        with.is_startup = true;
        let write = |command| async move {
            let outcome = self
                .write(Command {
                    call: None,
                    command: Some(command),
                })
                .await?;
            if outcome.error.is_empty() {
                Ok(outcome)
            } else {
                Err(Reason::Refused.status(outcome.error))
            }
        };
        restore(&self.store, saved, with, false, write)
            .await
            .map(drop)
    }

    /// Discards the snapshot in the data directory if this server joins a running datacenter.
    pub(super) async fn discard_unused_snapshot(&self) {
        while self.startup.is_pending() {
            if self.has_other_servers() {
                tracing::warn!(
                    "the snapshot in the data directory is not restored, because other servers \
                     have started this datacenter already; to replace their data, run `causeway \
                     snapshot restore` without -data-dir"
                );
                self.consensus.set_awaits_restore(false);
                self.startup.discard().await;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}
