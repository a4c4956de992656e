//! Membership in the federation: joining, removal, certificate renewal, signed records, identities,
//! and state shared by a datacenter's gateways.

pub(crate) mod identity;
pub mod join;
pub mod membership;
pub(crate) mod renewal;
pub mod shared_state;
pub(crate) mod signed_record;
