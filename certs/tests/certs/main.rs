//! Tests of certificate files, of handshakes with the TLS configurations, and of gRPC calls over
//! them.
#![allow(clippy::disallowed_methods, reason = "tests touch the world")]

mod calls;
mod common;
mod files;
mod links;
