//! Unmodified clients of Consul, driven against our executable. The tests check the effects in the
//! client, not just its exit code. `SUBJECT=/path/to/consul` runs them against Consul, which
//! validates the scripts.
//!
//! Tests that need a client are ignored; `.ci/nightly clients` installs all clients and runs them.
//! Those without a system package go to `target/clients` or `CLIENTS_DIR`.

#![allow(unreachable_pub, reason = "a test is a crate of its own")]
#![allow(clippy::disallowed_methods, reason = "tests touch the world")]

mod consulfs;
mod encrypted_dns;
#[cfg(target_os = "linux")]
mod galera;
mod haproxy;
mod libraries;
mod machine;
mod nameservers;
mod patroni;
mod port_53;
mod prometheus;
mod psql;
mod registrator;
mod routers;
mod spring;
mod templates;
mod tools;
