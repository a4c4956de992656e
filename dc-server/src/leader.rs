//! Duties of the leader: reconciles the catalog with gossip, adapts the Raft configuration to the servers, expires sessions.
//!
//! [`reconcile`], [`peers`] and [`expiry`] decide; [`driver`] performs.

pub mod autopilot;
pub(crate) mod coordinates;
pub mod driver;
pub mod duties;
pub mod expiry;
pub mod peers;
pub mod reconcile;

pub use driver::{Leader, Timers};
pub use duties::Duties;
pub use expiry::Renewal;
