//! Own certificates, trusted authorities, revocation, and statements signed by authorities.

pub mod agents;
pub(crate) mod expiry;
pub mod material;
pub(crate) mod refused_callers;
pub(crate) mod revocation;
pub mod signed_statement;
pub mod succession;
pub(crate) mod tls_builders;
