//! Keeps users' writes away from the federation's state while that lies among their keys.
//!
//! Servers of earlier releases apply the same log, so the store must delete whatever a command
//! says. The leader therefore replaces a recursive deletion that covers the reserved prefix by
//! deletions of everything around it, in one transaction.

use std::collections::BTreeSet;

use causeway_proto::kv::Entry;
use causeway_proto::name::{FEDERATION_PREFIX, is_reserved_key};
use causeway_proto::txn::{KvOp, Op, TxnReply, TxnRequest, op, result};
use tonic::Status;

use super::{Handlers, Log};

/// A transaction that spares the federation's state.
pub(super) struct Rewritten {
    pub(super) request: TxnRequest,
    /// For each operation, the position of the caller's operation that it comes from.
    pub(super) origins: Vec<u32>,
}

/// Whether a recursive deletion of this prefix includes the reserved one.
pub(super) fn covers(prefix: &str) -> bool {
    FEDERATION_PREFIX.starts_with(prefix)
}

pub(super) fn delete_tree(prefix: String) -> Op {
    kv_op("delete-tree", prefix)
}

fn kv_op(verb: &str, key: String) -> Op {
    Op {
        op: Some(op::Op::Kv(KvOp {
            verb: verb.to_owned(),
            entry: Some(Entry {
                key,
                ..Entry::default()
            }),
        })),
    }
}

/// Verb and key of an operation on keys.
fn verb_and_key(op: &Op) -> Option<(&str, &str)> {
    let Some(op::Op::Kv(kv)) = &op.op else {
        return None;
    };
    Some((
        kv.verb.as_str(),
        kv.entry.as_ref().map_or("", |entry| entry.key.as_str()),
    ))
}

/// The prefix of a recursive deletion that includes the reserved one.
fn covering_prefix(op: &Op) -> Option<&str> {
    verb_and_key(op)
        .filter(|(verb, prefix)| *verb == "delete-tree" && covers(prefix))
        .map(|(_, prefix)| prefix)
}

/// The shortest prefix of a key that leads away from the reserved prefix; `None`: the key lies on
/// the way to that, or below it.
fn branch(key: &str) -> Option<&str> {
    let ((at, other), _) = key
        .char_indices()
        .zip(FEDERATION_PREFIX.chars())
        .find(|((_, own), expected)| own != expected)?;
    key.get(..at + other.len_utf8())
}

/// Operations that delete all keys with a covering prefix, except the reserved ones. They name
/// every branch in ASCII, so that they also delete a key whose write is not applied yet, and the
/// other branches that are in use.
fn deletions_around(prefix: &str, in_use: &BTreeSet<&str>) -> Vec<Op> {
    let stems =
        (prefix.len()..FEDERATION_PREFIX.len()).filter_map(|end| FEDERATION_PREFIX.get(..end));
    let in_ascii = stems
        .clone()
        .flat_map(|stem| ('\0'..='\x7f').map(move |next| format!("{stem}{next}")));
    let others = in_use
        .iter()
        .filter(|branch| !branch.is_ascii() && branch.starts_with(prefix));

    let trees = in_ascii
        .filter(|branch| !covers(branch))
        .chain(others.map(|branch| (*branch).to_owned()));
    let keys = stems
        .filter(|stem| !stem.is_empty())
        .map(|stem| kv_op("delete", stem.to_owned()));
    trees.map(delete_tree).chain(keys).collect()
}

/// Removes the federation's entries from the results of a transaction.
pub(super) fn hide(reply: &mut TxnReply) {
    reply
        .results
        .retain(|done| !matches!(&done.result, Some(result::Result::Kv(entry)) if is_reserved_key(&entry.key)));
}

impl<L: Log> Handlers<L> {
    /// Rewrites a transaction that would delete the federation's state; `None`: it would not.
    pub(super) async fn spare_federation(
        &self,
        request: &TxnRequest,
    ) -> Result<Option<Rewritten>, Status> {
        if self.store.state().has_federation_table()
            || !request.ops.iter().any(|op| covering_prefix(op).is_some())
        {
            return Ok(None);
        }
        // A new leader may not have applied its log yet.
        self.log.current().await?;
        let state = self.store.state();
        if state.federation_list(FEDERATION_PREFIX).0.is_empty() {
            return Ok(None);
        }

        let stored = state.kv_with_prefix("").map(|(key, _)| &**key);
        let named = request
            .ops
            .iter()
            .filter_map(verb_and_key)
            .map(|(_, key)| key);
        let in_use: BTreeSet<&str> = stored.chain(named).filter_map(branch).collect();

        let mut rewritten = Rewritten {
            request: TxnRequest::default(),
            origins: Vec::new(),
        };
        for (position, op) in (0_u32..).zip(&request.ops) {
            match covering_prefix(op) {
                Some(prefix) => rewritten
                    .request
                    .ops
                    .extend(deletions_around(prefix, &in_use)),
                None => rewritten.request.ops.push(op.clone()),
            }
            rewritten
                .origins
                .resize(rewritten.request.ops.len(), position);
        }
        Ok(Some(rewritten))
    }
}
