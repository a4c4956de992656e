//! Runs the [resolver](crate::resolver) in an agent. A service without a healthy instance here is
//! served by the next target of its rule, and from here again once it has been healthy for a while.
//!
//! The rules are config entries of kind `service-resolver`. The views of the first and the next
//! targets stay open, so failover costs no network.

mod tracker;

#[cfg(any(test, fuzzing, feature = "testing"))]
#[allow(missing_docs, reason = "test code")]
pub mod fake;
#[cfg(test)]
mod tests;

pub use tracker::{ClientFailover, Explanation, Failover, Guard, RemoteServices, Selection};
