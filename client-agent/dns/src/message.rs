//! The bytes of DNS messages. Never sees configuration.

pub mod layout;
pub mod packet;
pub(crate) mod padding;
pub mod reply;
pub mod wire;
