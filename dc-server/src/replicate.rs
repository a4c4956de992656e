//! Replicates data from other datacenters: key prefixes, config entries and prepared queries.

pub mod config;
pub mod keys;
pub(crate) mod queries;

use causeway_proto::meta::{Consistency, Meta};

/// Error of a try that got the originals and could not write all copies.
const NOT_WRITTEN: &str = "cannot write all copies to the log; retrying";

/// A read that sees every write that the datacenter has acknowledged.
fn consistent_read(datacenter: &str) -> Meta {
    Meta {
        datacenter: Some(datacenter.to_owned()),
        consistency: Consistency::Consistent,
        hops: 1,
        ..Meta::default()
    }
}
