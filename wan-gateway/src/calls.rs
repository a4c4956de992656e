//! Calls between datacenters: forwarded, accepted or relayed; shared views; the tunnel for
//! connections of programs.

pub mod accept;
pub mod admission;
pub(crate) mod credentials;
pub mod forward;
pub mod relay;
pub(crate) mod routes;
pub(crate) mod siblings;
pub(crate) mod stream;
#[cfg(test)]
mod testing;
pub(crate) mod tunnel;
pub mod views;
