//! The agent's HTTP API, as Consul 1.8.7 speaks it.
//!
//! ```text
//! server/    connections: listeners, TLS, limits, timeouts
//! router/    one request: access rules, endpoint, token, body, handler; compression and metrics
//! v1/        handlers, each in the file of its URL
//! call/      one request as its handler sees it, and interfaces to the agent's other parts
//! web_ui/    files of the web interface
//! message/   HTTP without JSON documents
//! records    records of a snapshot as such documents
//! ```
//!
//! Each module imports only what stands below it.

pub mod call;
#[cfg(any(test, fuzzing))]
#[doc(hidden)]
pub mod fuzz;
pub mod message;
mod records;
#[cfg(test)]
mod remote_tests;
pub mod router;
pub mod server;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
mod v1;
pub mod web_ui;

pub use self::call::backend::{Context, Info};
pub use self::message::params::Reads;
pub use self::records::document as snapshot_document;
pub use self::router::api::Api;
pub use self::server::connections::{Limits, Listener, Tls, serve};

/// Timeout of tests that wait for a condition. It is generous, since it does not measure speed.
#[cfg(test)]
const TEST_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(60);
