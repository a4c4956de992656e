//! Load balancing over the servers of the datacenter.

mod answers;
pub mod choose;
mod driver;

pub use driver::Servers;
