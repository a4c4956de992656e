//! Load balancing over the servers of the datacenter.

mod answers;
pub mod choose;
mod floor;
mod laggards;
mod pool;
mod shortcut;

pub use pool::Servers;
