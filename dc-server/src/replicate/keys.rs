//! Replicates key prefixes from other datacenters, one way, on the leader: [`changes`] computes the
//! writes, [`loops`] detects loops, [`replicator`] runs it.

pub mod changes;
pub mod loops;
pub mod replicator;

use causeway_proto::access::Secret;
pub use replicator::{ReplicatedPrefixes, Replicator};

/// A prefix of another datacenter that is replicated here.
#[derive(Debug, Default, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReplicatedPrefix {
    /// The other datacenter.
    pub from: String,
    /// Prefix of the keys there.
    pub source: String,
    /// Prefix that replaces it here.
    pub target: String,
    /// Token for reading at the source (`kv_replication.token`).
    pub token: Secret,
}
