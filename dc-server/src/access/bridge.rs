//! Access control for a datacenter that runs Consul, and so has no servers that would apply tokens and `exports`.
//!
//! Its gateway applies both with the rules of the servers. It has no copy of the tokens, and asks the primary datacenter about each.

mod driver;

pub use driver::{Bridge, Settings};
