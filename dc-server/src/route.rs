//! Routes calls to this server, the leader or another datacenter, by path and headers alone; bodies stay undecoded bytes.

mod client_limits;
pub mod decide;
mod large;
mod remote_limits;
pub mod router;

pub(crate) use large::has_many_instances;
pub(crate) use router::WriteOutcome;
pub use router::{Limits, Router};
