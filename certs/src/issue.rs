//! Issues certificates: authorities, certificates for each role, signing requests and renewal.

pub mod authority;
pub mod certificates;
pub(crate) mod encoding;
pub(crate) mod renewal;
pub mod requests;
pub(crate) mod signature;
