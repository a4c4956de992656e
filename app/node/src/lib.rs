//! A running node: this crate builds the components that a plan requires, connects them, and stops
//! them in order. No other crate runs the server, the agent and the gateway together.
//!
//! * **Lifecycle.** [`main`] runs the process. `start` validates everything before it writes to the
//!   [`datadir`], and then starts the components. `reload` applies a changed configuration, and
//!   `node` waits for a signal and shuts down. `check` validates a configuration without starting.
//! * **Components.** `server`, `gossip`, `gateway`, `agent`, `dns` and `http` each convert the plan
//!   to the configuration of one component; they start in this order. `calls` and `tunnel` connect
//!   them, and `shared` holds what several of them need.
//! * **Certificates and secrets.** `certificates` loads the files, `auto_encrypt` and `renewal`
//!   keep them valid, `acl` holds the agent's tokens, and `rotation` replaces secrets and the CA.
//!   [`machine`] lets a joined machine catch up with what it has missed.
//! * **Operation.** [`log`], `telemetry`, `rate_limits`, `process_limits` and `systemd`.
#![allow(
    clippy::disallowed_methods,
    reason = "it connects the components to the world"
)]
#![allow(
    unreachable_pub,
    reason = "pub marks what a module offers to the others"
)]

mod acl;
mod address;
mod agent;
mod auto_encrypt;
mod calls;
mod certificate_notice;
mod certificates;
mod check;
mod checks;
mod consul_member;
pub mod datadir;
mod dns;
mod error;
mod failovers;
mod gateway;
mod gossip;
mod http;
pub mod log;
pub mod machine;
mod node;
mod notices;
mod other_servers;
mod ports;
mod process_limits;
mod rate_limits;
mod reload;
mod remote_exec;
mod renewal;
mod rotation;
mod routes;
mod secret_files;
mod server;
mod shared;
mod start;
mod systemd;
mod telemetry;
mod trouble;
mod tunnel;
mod verdict;
mod watches;

use std::process::ExitCode;
use std::time::Duration;

use causeway_config::plan::Plan;
use causeway_config::plan::sources::Sources;
pub use causeway_server::store::MAX_KEY_BYTES;
use tokio::runtime::Runtime;

pub use self::check::{check, check_machine, check_scripts};
use self::error::StartError;
pub use self::gateway::{ExamineError, examine_peers};
pub use self::node::END_WITH_STDIN;
pub use self::other_servers::{OtherServer, ask_other_servers};
pub use self::secret_files::{files_with_secrets, name_elsewhere, named_files};

/// Runs an agent until it is stopped.
pub fn main(plan: Plan, sources: Sources) -> ExitCode {
    let fail = |e: &dyn std::fmt::Display| {
        eprintln!(
            "==> {}",
            e.to_string()
                .lines()
                .map(str::trim)
                .collect::<Vec<_>>()
                .join(" ")
        );
        ExitCode::FAILURE
    };

    let level = match crate::log::start(&plan.settings) {
        Ok(level) => level,
        Err(e) => return fail(&e),
    };
    process_limits::disable_core_dumps();

    let runtime = match tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
    {
        Ok(runtime) => runtime,
        Err(e) => return fail(&e),
    };
    let large_reads = match large_reads() {
        Ok(runtime) => runtime,
        Err(e) => return fail(&e),
    };

    let outcome = runtime.block_on(async {
        let (node, signals) = start::start(plan, sources, level, large_reads.handle()).await?;
        Ok::<_, StartError>(node.run_until_shutdown(signals).await)
    });
    runtime.shutdown_timeout(Duration::from_millis(500));
    large_reads.shutdown_background();
    log::audit::flush();
    log::queue::flush();

    match outcome {
        Ok(code) => code,
        Err(e) => fail(&e),
    }
}

/// Separate runtime for large reads, on half the cores: a list of the whole catalog occupies a core
/// for some ten milliseconds, which would delay heartbeats and votes.
fn large_reads() -> std::io::Result<Runtime> {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads((cores / 2).max(1))
        .thread_name("large-reads")
        .enable_all()
        .build()
}
