//! Shared code of tests and benchmarks that run gateways in one process.
//!
//! * [`support`] starts real gateways in front of fake servers, and [`wan`] is the network between
//!   them. [`hub`] starts a large federation of them, and [`crowd`] adds minimal spokes to a hub.
//! * [`load`] and [`scenes`] send calls during network faults; [`usage`] measures the processor.
//! * [`rogue`] and [`greedy`] play gateways that do not follow the rules.
//! * `world` simulates gateways in virtual time.
#![allow(clippy::disallowed_methods, reason = "tests touch the world")]
#![allow(clippy::new_without_default, reason = "test code")]

pub mod crowd;
pub mod greedy;
pub mod hub;
pub mod load;
pub mod rogue;
pub mod scenes;
pub mod support;
pub mod usage;
pub mod wan;

pub use causeway_gateway::simulation as world;
