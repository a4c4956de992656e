//! Routes calls to this server, the leader or another datacenter, by path and headers alone; bodies stay undecoded bytes.

mod client_limits;
pub mod decide;
pub mod driver;
mod large;
mod remote_limits;

pub(crate) use driver::WriteOutcome;
pub use driver::{Limits, Router};
pub(crate) use large::has_many_instances;
