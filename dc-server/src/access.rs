//! Access control: tokens, exports, logins and agents' certificates.

pub mod acl;
pub mod bridge;
pub mod exports;
pub(crate) mod frame;
mod journal;
pub mod login;
pub mod names;
pub(crate) mod neighbour;
pub mod signing;
