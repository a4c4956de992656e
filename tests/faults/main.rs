//! Fault injection: servers are killed, paused, cut off and deprived of their disks under load, and
//! the responses to their clients are judged. Prints its seed.
//!
//! ```text
//! cargo test --test faults                                           short, as part of `.ci/system`
//! LENGTH=10m cargo test --test faults -- linear --ignored --nocapture          long; SEED=n, SERVERS=5, FAULTS=Pause,Cut
//! LENGTH=1000 cargo test --test faults -- crash --nocapture          so many rounds of crashes
//! LENGTH=10m cargo test --test faults -- half_cut --ignored --nocapture        a follower that is cut off one way, for so long
//! LENGTH=10m cargo test --test faults -- deposed --ignored --nocapture         leaders that come back late; FAULTS=HearsFirst,Cut,Pause
//! LOG_MB=400 cargo test --test faults -- long_log --nocapture        how soon a server starts on so much log; VALUE=4096
//! tests/mutations/run.sh                                             known bugs are put back, each is to be found
//! ```
#![allow(clippy::disallowed_methods, reason = "tests touch the world")]
#![allow(unreachable_pub, reason = "a crate of its own")]

mod check;
#[cfg(target_os = "linux")]
mod clients;
#[cfg(target_os = "linux")]
mod crash;
#[cfg(target_os = "linux")]
mod damage;
#[cfg(target_os = "linux")]
mod datacenter;
#[cfg(target_os = "linux")]
mod deposed;
#[cfg(target_os = "linux")]
mod expiry;
#[cfg(target_os = "linux")]
mod http;
#[cfg(target_os = "linux")]
mod linearizability;
#[cfg(target_os = "linux")]
mod log_replay;
#[cfg(target_os = "linux")]
mod one_way_partition;
#[cfg(target_os = "linux")]
mod stale_reads;
