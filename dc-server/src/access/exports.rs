//! Exports: what each other datacenter may call here, by service, key and method.
//!
//! [`policy`] has the grants, [`authorize`] applies them to each method, [`enforcer`] wraps the
//! calls that the router answers here. Calls from this datacenter are not affected. [`sharing`] has
//! the exports and imports of one server's files, and [`in_force`] says which ones apply.

pub mod authorize;
#[cfg(test)]
mod authorize_tests;
mod connectable;
pub mod definitions;
pub mod enforcer;
pub mod in_force;
pub mod policy;
pub(crate) mod readers;
pub(crate) mod replication;
pub mod sharing;

pub use policy::{Connect, Family, Op, Policy, Rights, Rule};
pub use sharing::Sharing;
