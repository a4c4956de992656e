//! Load balancing over the servers of the datacenter.

mod answers;
pub mod choose;
mod pool;

pub use pool::Servers;
