//! Causeway: service discovery for many datacenters behind many firewalls. The executable chooses
//! the allocator and runs a command.

use std::process::ExitCode;

/// musl's allocator has one lock for all threads, and glibc's makes a drain take half as long again.
/// Remove this to see the allocations in heaptrack.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    causeway_cli::main(&args)
}
