//! Restores a snapshot, on the leader.
//!
//! The snapshot comes from an agent ([`upload`]) or from the data directory ([`startup`]). The leader
//! [merges](crate::store::restore::plan) it with the current state, and writes the result through the
//! log in the form that every release can apply. Nothing changes before the last entry.
#![allow(
    clippy::disallowed_methods,
    reason = "plans on a blocking thread, and reads the snapshot of an empty server"
)]

pub mod startup;
pub(crate) mod upload;

use std::sync::Arc;

use causeway_proto::command::Outcome;
use causeway_proto::command::command::Command;
use causeway_proto::operator::SetDrainRequest;
use causeway_proto::rejection::Reason;
use causeway_proto::snapshot::{RestoreReply, RestoreRequest};
use tonic::Status;

use crate::primary::Primary;
use crate::store::restore::plan::{Circumstances, Saved, plan, still_holds};
use crate::store::{MAX_CHUNK_BYTES, Refusal, Store};

fn refused(reason: impl Into<String>) -> Status {
    Reason::Refused.status(Refusal::Restore(reason.into()).to_string())
}

/// Gathers this server's part of the circumstances.
pub(crate) fn circumstances(primary: &Primary) -> Circumstances {
    let parts = &primary.parts;
    let holders = primary.continuity.holders();
    Circumstances {
        configured_primary: parts.configured.clone(),
        copies_queries: parts.copies_queries,
        secrets: parts
            .acls
            .iter()
            .flat_map(|acls| acls.configured_secrets())
            .collect(),
        has_initial_tokens: parts
            .acls
            .as_ref()
            .is_some_and(|acls| !acls.settings().initial_tokens.load().is_empty()),
        holding: holders.iter().map(|it| it.datacenter.clone()).collect(),
        awaited_term: holders
            .iter()
            .filter_map(|holder| holder.progress.term)
            .fold(0, u64::max),
        awaited: holders
            .into_iter()
            .filter_map(|holder| Some(holder.progress.position?.identity))
            .collect(),
        now_ms: (primary.continuity.environment.unix_ms)(),
        id: primary.continuity.environment.id(),
        generation: primary.continuity.next_generation(),
        ..Circumstances::default()
    }
}

/// Restores a saved state, or with `is_dry_run` only describes the effect. The store must be
/// current. `write` fails if the store refuses the command.
pub(crate) async fn restore<F: Future<Output = Result<Outcome, Status>>>(
    store: &Store,
    saved: Vec<u8>,
    with: Circumstances,
    is_dry_run: bool,
    write: impl Fn(Command) -> F,
) -> Result<RestoreReply, Status> {
    let id = format!("{:032x}", with.id);
    let restored = store.state().restored_at();
    let _turn = if is_dry_run {
        None
    } else {
        let turn = store.restore_turn.write().await;
        // A writer whose caller has left gives up its turn before its entry is applied. This entry
        // comes after all such ones, and the store refuses it.
        let barrier = RestoreRequest {
            id: id.clone(),
            offset: u64::MAX,
            ..RestoreRequest::default()
        };
        match write(Command::Restore(barrier)).await {
            Err(status) if Reason::from_status(&status) != Reason::Refused => return Err(status),
            _ => Some(turn),
        }
    };
    let (before, now_ms) = (store.state(), with.now_ms);
    if before.restored_at() != restored {
        return Err(refused(
            "another snapshot was restored meanwhile; check the data before you start again",
        ));
    }
    let live = Arc::clone(&before);
    let planned = tokio::task::spawn_blocking(move || {
        let mut bytes = saved;
        let plan =
            Saved::read(&bytes, live.datacenter()).and_then(|saved| plan(&live, &saved, &with));
        let plan = plan.map_err(|refusal| Reason::Refused.status(refusal.to_string()))?;
        bytes.clear();
        Store::write_snapshot(&plan.state, &mut bytes)
            .map_err(|error| refused(error.to_string()))?;
        Ok::<_, Status>((bytes, plan.drains, plan.summary))
    });
    let (bytes, drains, summary) = planned
        .await
        .map_err(|error| refused(error.to_string()))??;
    let mut reply = RestoreReply {
        index: 0,
        summary: Some(summary),
    };
    if is_dry_run {
        return Ok(reply);
    }

    for (offset, chunk) in (0..)
        .step_by(MAX_CHUNK_BYTES)
        .zip(bytes.chunks(MAX_CHUNK_BYTES))
    {
        let last = offset + chunk.len() == bytes.len();

        if last && !still_holds(&before, &store.state()) {
            return Err(refused(
                "the federation's primary, members or tokens changed meanwhile; start again",
            ));
        }
        let request = RestoreRequest {
            id: id.clone(),
            offset: offset as u64,
            bytes: chunk.to_vec(),
            last,
            ..RestoreRequest::default()
        };
        reply.index = write(Command::Restore(request)).await?.index;
    }
    tracing::warn!(index = reply.index, "restored a snapshot");

    for drain in drains {
        let datacenter = drain.datacenter.clone();
        write(Command::Drain(SetDrainRequest {
            drain: Some(drain),
            now_ms,
        }))
        .await
        .map_err(|status| {
            Reason::Refused.status(format!(
                "the snapshot was restored, but not its drain of {datacenter}: {}. Repeat \
                 `causeway federation drain`",
                status.message()
            ))
        })?;
    }
    Ok(reply)
}

#[cfg(test)]
mod tests {
    use causeway_proto::acl::{Change, PrimaryRecord};
    use causeway_proto::command;
    use causeway_proto::kv::{ApplyRequest, Verb};
    use causeway_proto::name::FEDERATION_PREFIX;
    use parking_lot::Mutex;

    use super::*;
    use crate::store::history::{History, Progress};
    use crate::store::lineage::{Divergence, Relation, relate};

    fn apply(store: &Store, entry: Command) {
        let entry = command::Command {
            call: None,
            command: Some(entry),
        };
        store.apply(store.state().index() + 1, &entry);
    }

    /// A datacenter from which a replica has read, and the progress of that replica.
    fn followed(identity: &str, term: u64) -> (Store, Progress) {
        let store = Store::of("dc1");
        let mut history = History::default();
        history.identity = identity.into();
        history.begin_epoch(1, 0);
        apply(
            &store,
            store.state().write_history(&history).command.unwrap(),
        );
        let progress = Progress {
            term: Some(term),
            position: Some(history.position(0)),
            ..Progress::default()
        };
        (store, progress)
    }

    /// A primary loses its disk, gets a new replica, and is restored from a snapshot of term 0 while
    /// an old replica holds. The result says whether the old and the new replica follow it.
    async fn restore_for_replica_of(term: u64) -> [Result<(), Divergence>; 2] {
        let ((lost, old), (store, new)) = (followed("lost", term), followed("empty", 0));
        let mut saved = Vec::new();
        Store::write_snapshot(&lost.state(), &mut saved).unwrap();
        let with = Circumstances {
            awaited: ["lost".to_owned()].into(),
            awaited_term: term,
            ..Circumstances::default()
        };
        let write = |entry| {
            apply(&store, entry);
            std::future::ready(Ok(Outcome::default()))
        };
        restore(&store, saved, with, false, write).await.unwrap();

        let record = PrimaryRecord {
            term,
            datacenter: "dc1".into(),
            governs_all: true,
            ..PrimaryRecord::default()
        };
        let takeover = Change {
            primary_record: (term > 0).then_some(record),
            ..Change::default()
        };
        apply(&store, Command::Acl(takeover));
        let state = store.state();
        [old, new].map(|replica| match relate(&state.lineage(), "dc3", &replica) {
            Relation::Diverged(divergence) => Err(divergence),
            _ => Ok(()),
        })
    }

    #[tokio::test]
    async fn a_new_replica_does_not_end_the_hold_for_a_snapshot_from_before_a_promotion() {
        assert_eq!(restore_for_replica_of(0).await, [Ok(()), Ok(())]);
        assert_eq!(
            restore_for_replica_of(1).await,
            [Err(Divergence::BeforePromotion), Err(Divergence::OtherData)]
        );
    }

    #[tokio::test]
    async fn a_removal_whose_caller_has_left_before_it_was_applied_is_kept() {
        let store = Store::of("dc1");
        let mut saved = Vec::new();
        Store::write_snapshot(&store.state(), &mut saved).unwrap();
        let key = format!("{FEDERATION_PREFIX}sites/dc2");
        let in_the_log = Mutex::new(Some(Command::Kv(ApplyRequest {
            verb: Verb::Set.into(),
            key: key.clone(),
            ..ApplyRequest::default()
        })));
        let write = |next| {
            for entry in in_the_log.lock().take().into_iter().chain([next]) {
                apply(&store, entry);
            }
            std::future::ready(Ok(Outcome::default()))
        };

        restore(&store, saved, Circumstances::default(), false, write)
            .await
            .unwrap();
        assert_eq!(store.state().federation_list(&key).0.len(), 1);
    }
}
