//! Causeway: service discovery for many datacenters behind many firewalls. This executable reads options, builds and connects the
//! components, and drains them at shutdown; the components are in the other crates.
#![allow(clippy::disallowed_methods, reason = "the root wires the parts to the world")]
#![allow(unreachable_pub, reason = "in an executable nothing is reached from outside; pub marks what a module offers")]

mod command;

use std::process::ExitCode;

/// musl's allocator has one lock for all threads.
#[cfg(target_env = "musl")]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    command::main(&args)
}
