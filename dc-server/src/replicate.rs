//! Replicates data from other datacenters, on the leader.
//!
//! One [`follower`] runs each list. It reads the source with blocking queries, retries, and stores
//! the position that [protects the replica](crate::continuity). The lists only differ in the
//! comparison of a response with the store, which is by key:
//!
//! | list | source | comparison |
//! |---|---|---|
//! | config entries | the primary | [`config`] |
//! | prepared queries | the primary | [`queries`] |
//! | tokens, policies and roles | the primary | [`crate::access::acl::copies`] |
//! | a prefix of keys | `kv_replication.from` | [`keys`] |
//!
//! Each comparison sees the whole list, but only its changes cross the link
//! ([`crate::gateways::conditional`]).

pub mod config;
pub(crate) mod follower;
pub mod keys;
pub(crate) mod queries;
