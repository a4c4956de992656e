//! Acquires locks in Consul in such a way that no acquisition skips a lock delay.
//!
//! Consul checks the delay before it writes to its log. If the holder's session ends in between, it
//! grants the lock at once. So each key is read first, and acquired on the condition that it has not
//! changed hands since. An attempt whose condition fails is repeated, and then meets the delay.

use causeway_proto::consul::{ConsulServers as _, Indexed};
use causeway_proto::kv::{ApplyRequest, Entry};
use causeway_proto::meta::{Consistency, Meta};
use causeway_proto::rejection::Reason;
use causeway_proto::txn::{KvOp, Op, OpError, TxnReply, TxnRequest, op};
use prost::Message as _;
use tonic::Status;

use super::{Servers, json};

/// The number of attempts after which a key that keeps changing counts as held.
const ATTEMPTS: usize = 5;
/// The size up to which a transaction fits into Consul's default limit of 512 KiB as JSON. Consul
/// may close the connection while it receives a larger one, and the outcome would be unknown.
const MAX_BYTES: usize = 256 << 10;
/// The start of Consul's errors for a lock that is held or delayed. They have no code.
const NOT_ACQUIRED: &str = "failed to lock key";

fn operation(verb: &str, entry: Entry) -> Op {
    Op {
        op: Some(op::Op::Kv(KvOp {
            verb: verb.to_owned(),
            entry: Some(entry),
        })),
    }
}

/// The condition that a key still has the holder with which it was read, or is still free.
fn unchanged(key: &str, found: Option<Entry>) -> Op {
    let verb = match &found {
        None => "check-not-exists",
        Some(entry) if entry.session.is_empty() => "check-index",
        Some(_) => "check-session",
    };
    let entry = Entry {
        key: key.to_owned(),
        value: Vec::new(),
        ..found.unwrap_or_default()
    };
    operation(verb, entry)
}

impl Servers {
    /// Acquires one lock. `None`: the value is too large for a transaction, and nothing was written.
    pub(super) async fn acquire(&self, request: &ApplyRequest) -> Result<Option<bool>, Status> {
        let entry = Entry {
            key: request.key.clone(),
            value: request.value.clone(),
            flags: request.flags,
            session: request.session.clone(),
            ..Entry::default()
        };
        let ops = vec![operation("lock", entry)];
        let Some(result) = self.transact_with_locks(&TxnRequest { ops }).await else {
            return Ok(None);
        };
        match result?.0.errors.pop() {
            None => Ok(Some(true)),
            Some(error) if error.what.starts_with(NOT_ACQUIRED) => Ok(Some(false)),
            Some(error) => Err(Reason::Refused.status(error.what)),
        }
    }

    /// Runs a transaction that acquires locks. `None`: it acquires none or has no room for the
    /// conditions, and nothing was written.
    pub(super) async fn transact_with_locks(
        &self,
        request: &TxnRequest,
    ) -> Option<Indexed<TxnReply>> {
        let mut locks = Vec::new();
        for (at, op) in (0..).zip(&request.ops) {
            if let Some(op::Op::Kv(op)) = &op.op
                && op.verb == "lock"
                && let Some(entry) = op.entry.as_ref().filter(|it| !it.key.is_empty())
            {
                locks.push((at, entry.key.as_str()));
            }
        }
        if locks.is_empty() || request.encoded_len() > MAX_BYTES {
            return None;
        }
        match self.transact_if_unchanged(request, &locks).await {
            Err(status) if Reason::from_status(&status) == Reason::TooLarge => None,
            result => Some(result),
        }
    }

    /// `locks`: the positions and keys of the transaction's acquisitions.
    async fn transact_if_unchanged(
        &self,
        request: &TxnRequest,
        locks: &[(u32, &str)],
    ) -> Indexed<TxnReply> {
        let consistent = Meta {
            consistency: Consistency::Consistent,
            ..Meta::default()
        };
        let mut attempts = 0;
        loop {
            let mut ops = Vec::new();
            // The condition on a key that exists has a result, which the caller has not asked for.
            let (mut added_ops, mut added_results) = (0, 0);
            for (_, key) in locks {
                let (found, _) = self.get(&consistent, key).await?;
                added_ops += 1;
                added_results += usize::from(found.is_some());
                ops.push(unchanged(key, found));
            }
            ops.extend_from_slice(&request.ops);
            let operations = json::operations(&TxnRequest { ops });
            let (mut reply, meta) = self.transact("", operations).await?;
            attempts += 1;

            let mut errors = reply.errors.iter();
            match errors.find_map(|error| locks.get(error.op_index as usize)) {
                Some(_) if attempts < ATTEMPTS => continue,
                Some((at, key)) => {
                    reply.errors = vec![OpError {
                        op_index: *at,
                        what: format!("{NOT_ACQUIRED} {key:?}, other clients keep changing it"),
                    }];
                }
                None => {
                    reply.results = reply.results.into_iter().skip(added_results).collect();
                    for error in &mut reply.errors {
                        error.op_index -= added_ops;
                    }
                }
            }
            return Ok((reply, meta));
        }
    }
}
