//! The servers of a datacenter: storage, replication, and the calls that they answer.
//!
//! [`server::Server`] assembles the parts. A replicated log ([`consensus`]) feeds the [`store`],
//! [`leader`] has the leader's duties, and every call enters through [`route`], which decides who
//! answers it.

pub mod access;
mod audit;
pub mod consensus;
pub mod continuity;
pub mod feature;
pub mod gateways;
mod heartbeat;
pub mod leader;
mod moving;
pub mod primary;
pub mod replicate;
pub mod restore;
pub mod route;
pub mod rpc;
pub mod server;
#[cfg(test)]
mod simulation;
pub mod store;
pub mod verdict;

/// Deadline of tests for events that must happen. Generous, since it measures no speed.
#[cfg(test)]
const TEST_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(60);

/// Configuration of property tests: the same cases in every run, and no files of failures.
#[cfg(test)]
fn proptest_config(cases: u32) -> proptest::test_runner::Config {
    use proptest::test_runner::{Config, RngSeed};

    Config {
        cases,
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        ..Config::default()
    }
}

pub use rpc::config::validate::check as check_config_entry;
pub use server::{Dependencies, Server, ServerConfig, StartError};
