//! Handlers of the endpoints, each in the file of its URL: `/v1/kv` is `v1/kv.rs`.

pub(crate) mod acl;
pub(crate) mod agent;
pub(crate) mod catalog;
pub(crate) mod changes;
pub(crate) mod config;
pub(crate) mod coordinate;
pub(crate) mod event;
pub(crate) mod federation;
pub(crate) mod health;
pub(crate) mod internal;
pub(crate) mod kv;
pub(crate) mod mesh;
mod no_effect;
pub(crate) mod operator;
pub(crate) mod primary;
pub(crate) mod query;
pub(crate) mod session;
#[cfg(test)]
mod slip_tests;
pub(crate) mod snapshot;
pub(crate) mod status;
pub(crate) mod txn;
pub(crate) mod verdict;
pub(crate) mod what_if;
