//! The move of a running datacenter from Consul, with the commands of `docs/from-consul.md`.
//!
//! Every machine has a loopback address of its own, and the default ports. `with_consul` and `wan`
//! run the real Consul, and the other tests need nothing else.
#![cfg(target_os = "linux")]
#![allow(clippy::disallowed_methods, reason = "tests touch the world")]

mod acls;
mod joining;
mod load;
mod locks;
mod machine;
mod mock;
mod patroni;
mod site;
mod vault;
mod wan;
mod watchers;
mod with_consul;
mod with_mock;
