//! Confines the generated replication policy to replication.
//!
//! Every branch has a token with that policy, and it is valid everywhere, because any datacenter
//! may become the primary. Its rules are general ones, since servers of earlier releases must
//! understand them. Taken at their word, they would show a branch the local tokens, the auth
//! methods and the journal of all others.

use bytes::Bytes;
use causeway_proto::access::REPLICATION_RULES;
use causeway_proto::acl::{ListRequest, Policy, PrimaryRecord};

use crate::access::frame::message;

/// Whether a policy counts only for replication. One that an operator wrote means what it says.
pub(super) fn is_confined(policy: &Policy) -> bool {
    policy.name.ends_with("-replication") && policy.rules == REPLICATION_RULES
}

/// Whether a datacenter that is not the primary may have been it. Its successor replicates from it
/// during a handover. A record of release 0.2.0 names no former primaries.
pub(crate) fn was_primary(record: &PrimaryRecord, datacenter: &str) -> bool {
    record.former.is_empty() || record.former.iter().any(|name| name == datacenter)
}

/// Whether replication makes this call. `is_source` says whether others replicate from this
/// datacenter.
pub(crate) fn is_replication(
    path: &str,
    request: &Bytes,
    is_source: impl FnOnce() -> bool,
) -> bool {
    match path {
        "/causeway.acl.v1.Acl/List" => {
            message::<ListRequest>(request).is_ok_and(|list| list.copies)
        }
        // Unlike the other lists, a secondary's holds items of its own.
        "/causeway.query.v1.Queries/List" => is_source(),
        "/causeway.acl.v1.Acl/DescribePrimary"
        | "/causeway.config.v1.Config/List"
        | "/causeway.status.v1.Status/Replication" => true,
        _ => false,
    }
}
