//! Writes the record of a promotion to this datacenter's log: takes over the role, gives it up, or
//! follows another primary.

use std::collections::BTreeSet;

use causeway_proto::acl::{Change, Difference, PrimaryRecord};
use causeway_proto::command::{Command, command};
use causeway_proto::rejection::Reason;
use tonic::Status;

use super::{Parts, Primary, inventory};
use crate::access::acl::primary::published;
use crate::replicate::{config, queries};
use crate::store::history::Progress;

/// Upper bound on the dropped writes that are stored. The log has all of them.
const MAX_DROPPED: usize = 1000;

fn to_command(change: Change) -> Command {
    Command {
        call: None,
        command: Some(command::Command::Acl(change)),
    }
}

impl Primary {
    /// The log entry for a record. `handover`: this primary gives up the role by itself, so the
    /// new one gets all its writes.
    pub(crate) fn change_for(&self, record: &PrimaryRecord, handover: bool) -> Change {
        let own = &self.parts.datacenter;
        let taken = record.datacenter == *own;
        let yields = !taken && self.source().is_none();
        let state = self.parts.store.state();
        let mut stored = published(record);
        if taken {
            let inventory = inventory::list(&state);
            stored.baseline = inventory::fingerprints(inventory.iter().map(|ours| &ours.item));
        } else if yields && !handover {
            let inventory = inventory::list(&state);
            let items: Vec<_> = inventory.iter().map(|ours| ours.item.clone()).collect();
            stored.dropped = inventory::differences(own, &items, &record.baseline);
            // Operators repeat what is listed. An empty datacenter has deleted nothing, and the
            // tokens of its configuration are nobody's writes.
            if self.continuity.is_new() {
                let bootstrapped = inventory::bootstrapped(&state);
                stored.dropped.retain(|item| {
                    item.difference() != Difference::Deleted
                        && !bootstrapped.contains(&inventory::key(item))
                });
            }
            for item in stored
                .dropped
                .iter()
                .filter(|item| item.difference() != Difference::Deleted)
            {
                let same = inventory
                    .iter()
                    .find(|ours| ours.item.fingerprint == item.fingerprint);
                tracing::warn!(
                    primary = record.datacenter,
                    kind = item.kind,
                    name = item.name,
                    was = same.map(|ours| ours.content.as_str()),
                    "dropping a write that the new primary does not have"
                );
            }
            tracing::warn!(
                primary = record.datacenter,
                term = record.term,
                dropped = stored.dropped.len(),
                "yielding to a new primary datacenter; `causeway federation primary` lists the \
                 dropped writes and deletions"
            );
            stored.dropped.truncate(MAX_DROPPED);
        }
        Change {
            primary_record: Some(stored),
            taken,
            yields,
            keeps_queries: !self.parts.copies_queries,
            ..Change::default()
        }
    }

    /// Refuses another datacenter's order to take over by force if data was lost here since the
    /// operator's comparison, which is the record's baseline, or if no token could manage this primary.
    pub(crate) fn require_compared_items(&self, record: &PrimaryRecord) -> Result<(), Status> {
        let state = self.parts.store.state();
        let keys: BTreeSet<u64> = inventory::list(&state)
            .iter()
            .map(|ours| inventory::key(&ours.item))
            .collect();
        let fault = if record.baseline.iter().any(|it| !keys.contains(&it.key)) {
            "has lost items since they were compared"
        } else if self.parts.acls.is_some() && state.acl_tokens().all(|token| token.local) {
            "has not replicated any token yet"
        } else {
            return Ok(());
        };
        Err(Reason::Refused.status(format!(
            "Nothing was changed. {} {fault}: run the command again, or promote another datacenter",
            self.parts.datacenter
        )))
    }

    /// Writes a command that a restore in progress must not overwrite.
    pub(super) async fn write_between_restores<F: Future<Output = ()>>(
        &self,
        command: Command,
        propose: impl Fn(Command) -> F,
    ) {
        let _turn = self.parts.store.restore_turn.read().await;
        propose(command).await;
    }

    /// Completes a handover: catches up with the config entries and prepared queries of the old
    /// primary, which accepts no more writes, and then records the move.
    pub(crate) async fn take_over<F: Future<Output = ()>>(
        &self,
        record: &PrimaryRecord,
        propose: impl Fn(Command) -> F,
    ) -> Result<(), Status> {
        let Parts {
            store,
            copies_queries,
            ..
        } = &self.parts;
        // The lock is fair, so a replication that ends cannot begin again before this has it.
        let mut lock = std::pin::pin!(self.copying.write());
        let _copying = match futures::poll!(&mut lock) {
            std::task::Poll::Ready(guard) => guard,
            std::task::Poll::Pending => {
                self.pause.notify_waiters();
                lock.await
            }
        };

        if let Some(primary) = self.source() {
            let follower = |list| self.follower(list, &primary);
            let write = |command| self.write_between_restores(command, &propose);
            config::replicator::catch_up(follower(Progress::CONFIG_ENTRIES), &write).await?;
            if *copies_queries {
                queries::replicator::catch_up(follower(Progress::QUERIES), &write).await?;
            }
        }
        self.write_between_restores(to_command(self.change_for(record, false)), propose)
            .await;
        if store.state().is_superseded_by(record) {
            return Err(Reason::Internal
                .status("cannot record the primary datacenter; the leader's log has the reason"));
        }
        Ok(())
    }

    /// Writes a command of ACL replication, which ends a handover with the record once it has all
    /// tokens. The other items must be complete before that, too.
    pub(crate) async fn write_replicated<F: Future<Output = ()>>(
        &self,
        command: Command,
        propose: impl Fn(Command) -> F,
    ) {
        let (record, taken) = match &command.command {
            Some(command::Command::Acl(Change {
                primary_record: Some(record),
                taken,
                ..
            })) if record.governs_all => (record, *taken),
            _ => return self.write_between_restores(command, propose).await,
        };
        if !taken {
            self.write_between_restores(to_command(self.change_for(record, true)), propose)
                .await;
        } else if let Err(status) = Box::pin(self.take_over(record, propose)).await {
            tracing::warn!(
                error = status.message(),
                "cannot take over as the primary datacenter; retrying"
            );
        }
    }
}
