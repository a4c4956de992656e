//! Access control: tokens, exports, logins, joining machines and agents' certificates.

pub mod acl;
pub(crate) mod audit;
pub mod bridge;
pub mod exports;
pub(crate) mod frame;
mod journal;
pub mod login;
pub mod machines;
pub mod names;
pub(crate) mod neighbour;
pub mod signing;
