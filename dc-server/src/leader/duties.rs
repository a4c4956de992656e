//! Background jobs of the leader, as listed for operators.

use causeway_proto::jobs::{Job, job};

/// One job for each duty; idle on other servers.
#[derive(Debug)]
pub struct Duties {
    /// Reconciles the catalog with gossip.
    pub members: Job,
    /// Adapts the Raft configuration to the live servers.
    pub servers: Job,
    /// Destroys expired sessions.
    pub sessions: Job,
    /// Removes old tombstones.
    pub tombstones: Job,
    /// Replicates config entries.
    pub configs: Job,
    /// Writes network coordinates.
    pub coordinates: Job,
    /// Replicates tokens, policies and roles.
    pub acls: Job,
    /// Replicates prepared queries.
    pub queries: Job,
    /// Replicates keys of other datacenters.
    pub keys: Job,
    /// Announces a new primary datacenter.
    pub primary: Job,
    /// Mirrors the catalog during a move from Consul, and finishes the move.
    pub moving: Job,
    /// Stores the exports and imports on which the servers agree.
    pub exports: Job,
}

impl Default for Duties {
    fn default() -> Self {
        Self {
            members: job(
                "catalog-reconcile",
                "keeps the catalog as gossip has it (the leader)",
                0,
            ),
            servers: job(
                "raft-membership",
                "takes servers into Raft and out of it (the leader)",
                0,
            ),
            sessions: job(
                "session-expiry",
                "ends sessions whose time is over; queue: sessions with a time (the leader)",
                0,
            ),
            tombstones: job(
                "tombstones",
                "forgets deletions that all have seen; queue: marks (the leader)",
                0,
            ),
            configs: job(
                "config-replication",
                "copies config entries of the primary, or writes those of files (the leader)",
                0,
            ),
            coordinates: job("coordinates", "writes where nodes are (the leader)", 0),
            acls: job(
                "acl-replication",
                "copies tokens, policies and roles of the primary, and ends tokens (the leader)",
                0,
            ),
            queries: job(
                "query-replication",
                "copies prepared queries of the primary (the leader)",
                0,
            ),
            primary: job(
                "primary-announcement",
                "tells other datacenters of a promotion (the leader)",
                0,
            ),
            moving: job(
                "consul-move",
                "mirrors the catalog during a move from Consul, and finishes the move (the leader)",
                0,
            ),
            exports: job(
                "exports-agreement",
                "stores the exports and imports on which the servers agree (the leader)",
                0,
            ),
            keys: job(
                "key-replication",
                "copies keys of other datacenters (the leader)",
                0,
            ),
        }
    }
}
