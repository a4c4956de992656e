//! Shared code of tests and benchmarks. It is compiled once, and depends on no role, so that unit
//! tests can use it cheaply.
//!
//! * [`harness`] starts processes of the executable, and [`subject`] a node of either Causeway or
//!   Consul. [`deployment`] builds a federation of them as the manual says, and [`company`] one
//!   with the data and the lines of a middle-sized user.
//! * [`peer`] plays a gateway that sends whatever a test wants.
//! * [`lab`] builds network namespaces with NATs, and [`wan`] emulates a wide-area network on
//!   loopback.
//! * [`floods`], [`load`], [`client`], [`bare`] and [`recursor`] generate and answer traffic;
//!   [`usage`] and [`table`] measure and report.
//! * [`disturbance`] repeats a test that a busy machine disturbed.
//! * [`manual`] finds the code blocks of the manual by name.
//! * [`slips`] misspells, capitalises, repeats and misplaces the keys of a document.
//! * [`raft_model`] is the model of Raft that simulations run, and [`corpus`] replays the inputs of
//!   a fuzz target.
#![allow(clippy::disallowed_methods, reason = "tests touch the world")]
#![allow(
    clippy::new_without_default,
    reason = "test code, which is documented where the name does not suffice"
)]

pub mod bare;
pub mod client;
#[cfg(target_os = "linux")]
pub mod company;
pub mod corpus;
#[cfg(target_os = "linux")]
pub mod deployment;
pub mod disturbance;
pub mod floods;
pub mod harness;
#[cfg(target_os = "linux")]
pub mod lab;
pub mod load;
pub mod manual;
#[cfg(target_os = "linux")]
pub mod middleboxes;
pub mod peer;
pub mod raft_model;
pub mod recursor;
pub mod slips;
pub mod subject;
pub mod table;
#[cfg(target_os = "linux")]
pub mod traffic;
pub mod usage;
pub mod wan;

use std::path::Path;

/// The top directory of the repository.
pub fn repository() -> &'static Path {
    let kit = Path::new(env!("CARGO_MANIFEST_DIR"));
    kit.ancestors().nth(2).unwrap()
}
