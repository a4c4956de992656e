//! Serves queries over UDP, TCP and encrypted connections, and caches responses.

mod cache;
pub(crate) mod driver;
pub mod metrics;
pub mod shared;
pub mod tcp;
pub mod worker;
