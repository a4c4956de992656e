//! Keeps users' requests away from the federation's state, which lies among their keys until the
//! datacenter has the level [`feature::FEDERATION_TABLE`].

use causeway_proto::name::{FEDERATION_PREFIX, is_reserved_key};
use causeway_proto::txn::{TxnReply, result};
use tonic::Status;

use super::{Handlers, Log};
use crate::feature;

/// Removes the federation's entries from the results of a transaction.
pub(super) fn hide(reply: &mut TxnReply) {
    reply
        .results
        .retain(|done| !matches!(&done.result, Some(result::Result::Kv(entry)) if is_reserved_key(&entry.key)));
}

impl<L: Log> Handlers<L> {
    /// Moves the federation's state out of the way of a recursive deletion of this prefix. Fails if
    /// a server prevents that.
    pub(super) async fn spare_federation(&self, prefix: &str) -> Result<(), Status> {
        if self.store.state().has_federation_table() || !FEDERATION_PREFIX.starts_with(prefix) {
            return Ok(());
        }
        Box::pin(self.log.raise_feature_level(feature::FEDERATION_TABLE)).await
    }
}
