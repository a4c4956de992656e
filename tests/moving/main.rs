//! The move of a running datacenter from Consul, with the commands of `docs/from-consul.md`.
//!
//! Every machine has a loopback address of its own, and the default ports. `with_mock` needs
//! nothing else; `with_consul` runs the real Consul.
#![cfg(target_os = "linux")]
#![allow(clippy::disallowed_methods, reason = "tests touch the world")]

mod load;
mod locks;
mod machine;
mod mock;
mod site;
mod vault;
mod with_consul;
mod with_mock;
