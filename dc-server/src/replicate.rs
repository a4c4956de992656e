//! Replicates data from other datacenters: key prefixes, config entries and prepared queries.

pub mod config;
pub mod keys;
pub(crate) mod queries;

/// Error of a try that got the originals and could not write all copies.
const NOT_WRITTEN: &str = "cannot write all copies to the log; retrying";
