//! Deletes the copies of the ACL items that Consul has deleted, and reports every other difference.
#![allow(clippy::disallowed_methods, reason = "this file paces the comparisons")]

use std::time::{Duration, Instant};

use causeway_proto::acl::{Change, Ref};
use causeway_proto::command::command::Command;
use causeway_proto::moving::Phase;
use causeway_proto::rejection::Reason;
use tonic::Status;

use super::Duty;
use crate::moving::copies::{Basis, Differences, manifest};
use crate::store::{State, Topic};

/// The shortest pause between two comparisons.
const MIN_PAUSE: Duration = Duration::from_secs(1);
/// The longest one. Between these, the pause is ten times as long as the comparison took.
const MAX_PAUSE: Duration = Duration::from_secs(10);

impl Duty<'_> {
    /// Runs until it is dropped. It is apart from the mirror, so that neither delays the other.
    pub(super) async fn follow_copies(&self) {
        let mut watch = self.store.watch(&[Topic::Configs]);
        loop {
            let state = self.store.state();
            if state
                .moving()
                .is_none_or(|it| it.source.is_none() || it.phase() == Phase::Aborting)
            {
                drop(state);
                self.mover.progress.lock().copies = None;
                watch.changed().await;
                continue;
            }

            let began = Instant::now();
            let warnings = match self.compare_copies(&state).await {
                Ok(warnings) => warnings,
                // Consul is meant to stop now, and `watch_until_gone` reports one that refuses.
                Err(_) if !state.is_moving() => Vec::new(),
                Err(status) => vec![format!(
                    "The copies of Consul's ACLs may be out of date, because they cannot be \
                     compared ({}); restore the access to Consul, and repeat `causeway move start`",
                    status.message()
                )],
            };
            self.mover.progress.lock().copies = Some((Basis::of(&state), warnings));
            drop(state);
            tokio::time::sleep((began.elapsed() * 10).clamp(MIN_PAUSE, MAX_PAUSE)).await;
        }
    }

    async fn compare_copies(&self, state: &State) -> Result<Vec<String>, Status> {
        let manifest = manifest(state)
            .ok_or_else(|| Reason::Refused.status("the list of the copies is missing"))?;
        let consul = self.mover.consul(state)?;
        let listed = consul.items(manifest.has_acls).await?;
        let differences = || Differences::new(&self.store.state(), &manifest, &listed);
        let revoked = differences().revoked(&self.store.state(), &manifest);
        for copy in revoked {
            // A newer copy may have given the item another original.
            if state.is_moving() && Basis::of(&self.store.state()) == Basis::of(state) {
                self.revoke(copy).await?;
            }
        }
        let losses = differences().record_losses(&manifest);
        if let Some(losses) = losses
            .filter(|_| state.is_moving() && Basis::of(&self.store.state()) == Basis::of(state))
        {
            self.write(Command::Kv(losses)).await?;
        }
        Ok(differences().warnings(state.is_moving()))
    }

    /// Deletes a copy, unless it belongs to another datacenter: servers have no token that may
    /// write in their primary.
    async fn revoke(&self, copy: Ref) -> Result<(), Status> {
        let change = Change {
            delete: vec![copy.clone()],
            ..Change::default()
        };
        if let Some(Ok(change)) = self.acls.map(|acls| acls.with_term(change)) {
            self.write(Command::Acl(change)).await?;
            tracing::info!(kind = ?copy.kind(), id = copy.id, "deleted an ACL item, because Consul has deleted it");
        }
        Ok(())
    }
}
