//! Duties of the leader: reconciles the catalog with gossip, adapts the Raft configuration to the
//! servers, expires sessions.
//!
//! [`reconcile`], [`peers`] and [`expiry`] decide; [`leadership`] performs.

pub mod agreement;
pub mod autopilot;
pub(crate) mod coordinates;
pub mod duties;
pub mod expiry;
pub mod leadership;
mod moving;
pub mod peers;
pub mod reconcile;

pub use duties::Duties;
pub use expiry::Renewal;
pub use leadership::{Leader, Timers};
