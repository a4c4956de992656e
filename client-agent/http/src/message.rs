//! HTTP without JSON documents: parameters, access rules, failures, responses.

pub mod access;
pub(crate) mod body;
pub mod browser;
pub(crate) mod failure;
pub(crate) mod filter;
pub(crate) mod methods;
pub(crate) mod params;
pub(crate) mod reply;
