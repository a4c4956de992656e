//! The tunnel carries connections of programs to services in other datacenters. Each connection is
//! a flow, which an agent opens as a byte stream.
//!
//! Gateways forward each flow undecoded on a stream of its own. Flows have their own connections
//! between gateways ([`crate::transport::tls::FLOWS_ALPN`]), so that bulk data delays neither calls
//! nor gossip; without one they use the link. The gateway that dialled the link dials this
//! connection too, for itself or at the request of the other.
//!
//! The two ends of a flow handle a broken connection: see `causeway_proto::flow`.

mod avoided;
pub(crate) mod connections;
mod pass;
