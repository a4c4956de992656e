//! Removes the definitions of checks from responses to other datacenters, whatever is exported.
//! Their URLs and headers may hold passwords.

use bytes::Bytes;
use causeway_proto::catalog::{Check, InventoryReply, ServiceHealth};
use causeway_proto::health::{ChecksReply, ServiceHealthReply};
use causeway_proto::query::ExecuteReply;
use causeway_proto::txn::{TxnReply, result};
use causeway_proto::view::ViewEvent;
use causeway_proto::view::view_event::Change;
use prost::{DecodeError, Message};

/// A kind of response that contains checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WithChecks {
    Checks,
    Health,
    Inventory,
    Execute,
    Txn,
    View,
}

impl WithChecks {
    /// The kind of a method's response, if that contains checks.
    pub(super) fn of(path: &str) -> Option<Self> {
        Some(match path.rsplit_once(".v1.")?.1.split_once('/')? {
            ("Health", "ServiceHealth") => Self::Health,
            ("Health", _) => Self::Checks,
            ("Catalog", "Inventory") => Self::Inventory,
            ("Queries", "Execute" | "ExecuteRemote") => Self::Execute,
            ("Txn", _) => Self::Txn,
            ("Views", _) => Self::View,
            _ => return None,
        })
    }

    /// Removes the definitions from one message.
    pub(super) fn without_definitions(self, answer: Bytes) -> Result<Bytes, DecodeError> {
        let of_instances =
            |all: &mut [ServiceHealth]| strip(all.iter_mut().flat_map(|one| &mut one.checks));
        match self {
            Self::Checks => edit(answer, |reply: &mut ChecksReply| {
                strip(reply.checks.iter_mut())
            }),
            Self::Health => edit(answer, |reply: &mut ServiceHealthReply| {
                of_instances(&mut reply.instances)
            }),
            Self::Execute => edit(answer, |reply: &mut ExecuteReply| {
                of_instances(&mut reply.instances)
            }),
            Self::Inventory => edit(answer, |reply: &mut InventoryReply| {
                strip(reply.nodes.iter_mut().flat_map(|node| &mut node.checks))
            }),
            Self::Txn => edit(answer, |reply: &mut TxnReply| {
                let results = reply.results.iter_mut();
                strip(results.filter_map(|done| match &mut done.result {
                    Some(result::Result::Check(check)) => Some::<&mut Check>(check),
                    _ => None,
                }))
            }),
            Self::View => edit(answer, |event: &mut ViewEvent| match &mut event.change {
                Some(Change::ServiceHealth(change)) => of_instances(&mut change.upsert),
                _ => 0,
            }),
        }
    }
}

/// Returns how many definitions it removed.
fn strip<'a>(checks: impl Iterator<Item = &'a mut Check>) -> usize {
    checks.filter_map(|check| check.definition.take()).count()
}

/// Only external checks have definitions, so most messages need not be encoded again.
fn edit<M: Message + Default>(
    answer: Bytes,
    change: impl FnOnce(&mut M) -> usize,
) -> Result<Bytes, DecodeError> {
    let mut reply = M::decode(answer.clone())?;
    Ok(match change(&mut reply) {
        0 => answer,
        _ => reply.encode_to_vec().into(),
    })
}
