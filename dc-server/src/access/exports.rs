//! Exports: what each other datacenter may call here, by service, key and method.
//!
//! [`policy`] has the grants, [`authorize`] applies them to each method, [`enforcer`] wraps the
//! calls that the router answers here. Calls from this datacenter are not affected.

pub mod authorize;
#[cfg(test)]
mod authorize_tests;
mod connectable;
pub mod definitions;
pub mod enforcer;
pub mod policy;
pub(crate) mod readers;

pub use policy::{Connect, Family, Op, Policy, Rights, Rule};
