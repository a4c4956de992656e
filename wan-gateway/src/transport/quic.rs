//! The QUIC endpoint, connection settings, and addresses that several gateways share.

pub(crate) mod endpoint;
pub(crate) mod lan;
pub(crate) mod socket;
