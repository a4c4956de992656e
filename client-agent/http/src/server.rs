//! Serves connections: listeners, TLS, connection limits and timeouts. Never names an endpoint or
//! JSON.

pub mod connections;
pub(crate) mod first_request;
pub(crate) mod slow_client;
mod stream_limits;
