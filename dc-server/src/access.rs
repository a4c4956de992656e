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

/// Marks a blocking query whose token or exports have changed while it waited. The same data may now
/// give its caller another result, so it returns as soon as there is a higher index to go with that.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RightsChanged;
