//! Acquires locks in such a way that no acquisition skips a lock delay.
//!
//! A lock delay depends on a clock, so the leader checks it before it writes to the log. The end of
//! the holder's session may already be in the log by then, and the acquisition behind it would find
//! the key free. Two rules prevent that:
//!
//! 1. An acquisition that finds another holder fails, whatever happens before it is applied.
//! 2. The acquisitions of a key take turns, so a key that one finds free gets no other holder first.
//!
//! A failure under the first rule is written as a check-and-set that cannot succeed. The log then
//! records it for retries, and servers of every release apply it in the same way.

use std::collections::BTreeSet;
use std::sync::Arc;

use causeway_proto::command::Outcome;
use causeway_proto::command::command::Command;
use causeway_proto::kv::{ApplyReply, ApplyRequest, Verb};
use causeway_proto::txn::op::Op;
use causeway_proto::txn::{OpError, TxnReply, TxnRequest};
use tokio::sync::{Mutex, MutexGuard};
use tonic::Status;

use super::{Handlers, Log};
use crate::audit::{as_requested, record_failure};
use crate::store::{KeyedWrite, State, index_is_stale, lock_is_held};

/// The number of queues among which the keys are divided.
const QUEUES: usize = 1024;
/// An index that no key has.
const NO_INDEX: u64 = u64::MAX;

/// The queues of acquisitions. Each has a flag, which is set if its last acquisition was abandoned
/// and may still be applied.
pub(crate) struct Queues(Vec<Mutex<bool>>);

impl Default for Queues {
    fn default() -> Self {
        Self((0..QUEUES).map(|_| Mutex::default()).collect())
    }
}

/// The exclusive right to acquire some keys.
struct Turn<'a> {
    in_flight: Vec<MutexGuard<'a, bool>>,
    /// It includes all earlier acquisitions of these keys. Lock delays are published before the
    /// state, so they must be read after it.
    state: Arc<State>,
}

impl Turn<'_> {
    /// Runs a write, and ends the turn.
    async fn finish(
        mut self,
        write: impl Future<Output = Result<Outcome, Status>>,
    ) -> Result<Outcome, Status> {
        self.in_flight.iter_mut().for_each(|flag| **flag = true);
        let outcome = write.await?;
        self.in_flight.iter_mut().for_each(|flag| **flag = false);
        Ok(outcome)
    }

    /// Whether a session exists, and another one holds the key.
    fn has_rival(&self, key: &str, session: &str) -> bool {
        let entry = self.state.kv_get(key).0;
        entry.is_some_and(|it| !it.session.is_empty() && it.session != session)
            && self.state.session(session).0.is_some()
    }
}

/// A write that fails and changes nothing.
fn failing_write(key: &str) -> Command {
    Command::Kv(ApplyRequest {
        verb: Verb::Cas.into(),
        key: key.to_owned(),
        index: NO_INDEX,
        ..ApplyRequest::default()
    })
}

/// The positions and keys of the acquisitions in a transaction.
fn acquisitions(request: &TxnRequest) -> Vec<(u32, String)> {
    let positions = (0..).zip(&request.ops);
    positions
        .filter_map(|(at, op)| match &op.op {
            Some(Op::Kv(op)) if op.verb == "lock" => Some((at, op.entry.as_ref()?.key.clone())),
            _ => None,
        })
        .collect()
}

impl<L: Log> Handlers<L> {
    async fn wait_for_turn(&self, keys: &[&str]) -> Result<Turn<'_>, Status> {
        // All callers enter the queues in the same order, so they cannot block each other for ever.
        let queues: BTreeSet<usize> = (keys.iter())
            .map(|key| crc32fast::hash(key.as_bytes()) as usize % QUEUES)
            .collect();
        let mut in_flight = Vec::new();
        for queue in queues {
            in_flight.push(self.acquisitions.0[queue].lock().await);
        }
        if in_flight.iter().any(|flag| **flag)
            && let Some(key) = keys.first()
        {
            // The log is applied in order, so this waits for the abandoned acquisition.
            self.write(None, failing_write(key)).await?;
            in_flight.iter_mut().for_each(|flag| **flag = false);
        }
        // A new leader may not have applied its log yet.
        self.log.current().await?;
        let state = self.store.state();
        Ok(Turn { in_flight, state })
    }

    /// Acquires one lock.
    pub(super) async fn acquire(
        &self,
        call: Option<KeyedWrite>,
        request: ApplyRequest,
    ) -> Result<ApplyReply, Status> {
        let turn = self.wait_for_turn(&[&request.key]).await?;
        let Outcome { done, index, .. } = if turn.has_rival(&request.key, &request.session) {
            drop(turn);
            let write = Box::pin(self.write(call, failing_write(&request.key)));
            as_requested(Command::Kv(request), write).await?
        } else if self.has_lock_delay(&request.key).await && !self.is_retry(call) {
            record_failure(&Command::Kv(request), &self.store);
            let index = turn.state.index();
            return Ok(ApplyReply { done: false, index });
        } else {
            turn.finish(self.write(call, Command::Kv(request))).await?
        };
        Ok(ApplyReply { done, index })
    }

    /// Writes a transaction, which may acquire locks.
    pub(super) async fn write_txn(
        &self,
        call: Option<KeyedWrite>,
        mut request: TxnRequest,
    ) -> Result<TxnReply, Status> {
        let locks = acquisitions(&request);
        if locks.is_empty() {
            let outcome = self.write(call, Command::Txn(request)).await?;
            return Ok(outcome.txn.unwrap_or_default());
        }

        let keys: Vec<&str> = locks.iter().map(|(_, key)| key.as_str()).collect();
        let turn = self.wait_for_turn(&keys).await?;
        let mut delayed = TxnReply::default();
        for (at, key) in &locks {
            if self.has_lock_delay(key).await {
                delayed.errors.push(OpError {
                    op_index: *at,
                    what: format!("failed to lock key {key:?} due to lock delay"),
                });
            }
        }
        if !delayed.errors.is_empty() && !self.is_retry(call) {
            record_failure(&Command::Txn(request), &self.store);
            return Ok(delayed);
        }

        let requested = Command::Txn(request.clone());
        // An earlier operation may free the key, so only a dry run tells which acquisitions fail.
        for error in turn.state.txn_dry_run(&request).errors {
            let op = request.ops.get_mut(error.op_index as usize);
            if let Some(Op::Kv(op)) = op.and_then(|it| it.op.as_mut())
                && op.verb == "lock"
                && let Some(entry) = &mut op.entry
                && turn.has_rival(&entry.key, &entry.session)
            {
                "cas".clone_into(&mut op.verb);
                entry.modify_index = NO_INDEX;
            }
        }
        let write = Box::pin(self.write(call, Command::Txn(request)));
        let outcome = turn.finish(as_requested(requested, write)).await?;

        // A retry gets the reply of its first attempt, which may have replaced other operations.
        let mut reply = outcome.txn.unwrap_or_default();
        for error in &mut reply.errors {
            if let Some((_, key)) = locks.iter().find(|(at, _)| *at == error.op_index)
                && error.what == index_is_stale("set", key)
            {
                error.what = lock_is_held(key);
            }
        }
        Ok(reply)
    }
}
