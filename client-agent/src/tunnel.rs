//! Transparent connections to services of other datacenters.
//!
//! If a datacenter exports a service with `connect`, DNS gives programs on this machine a virtual loopback address for it and for
//! each of its nodes ([`address`]), and the agent listens there on the service's own ports ([`listeners`]). A connection becomes
//! a flow ([`flow`]) to the service's datacenter, where it ends at the agent beside a healthy instance, or at a gateway. Gateways
//! forward its bytes. The two ends keep unacknowledged bytes, so a flow survives the loss of a gateway.

pub mod address;
pub mod callers;
mod claims;
pub mod destination;
pub mod flow;
pub mod frame;
pub mod grants;
pub mod host;
pub mod instances;
pub mod listeners;
pub mod proxy_header;
mod runtime;
#[cfg(test)]
mod simulation;
pub mod window;

pub use runtime::{
    Addressing, AdmissionParts, Counts, Gateways, GatewaysByName, ListenerStatus, LocalPorts, LocalServices, Parts,
    Reach, RegisteredService, Services, ServicesParts, UnknownTarget, admitting,
};
