//! Serves queries over UDP, TCP and encrypted connections, and caches responses.

mod cache;
pub mod metrics;
pub mod request;
pub mod shared;
pub mod tcp;
pub(crate) mod udp;
pub mod worker;
