//! The tunnel: carries the TCP connections and UDP datagrams of programs to services in other
//! datacenters, to which their machines have no route.
//!
//! Operators know the feature as `causeway reach`, the `reach` block of the configuration, and the
//! operation `connect` of an export. In the code it is the *tunnel*, one connection through it is a
//! *flow*, and the stream that currently joins the two ends of a flow is its *channel*.
//!
//! ```text
//!             calling datacenter            :           exporting datacenter
//! program --TCP--> agent -----> gateway ==QUIC==> gateway -----> agent --TCP--> service
//!                 (Tunnel)    (admitting)   :            (TunnelServer, in both)
//!                    |<--------------------- flow ---------------->|
//! ```
//!
//! # The path of a connection
//!
//! 1. A datacenter exports a service with `connect` ([`grants`]). When a program looks that
//!    service, or one of its nodes, up in DNS, [`Tunnel`] gives it a virtual loopback address
//!    ([`address`]) and listens there on the service's own ports ([`listeners`]). Datacenters to
//!    which this machine has a route keep their real addresses. An [`Offer`] is a further listener,
//!    at an address that other machines reach.
//! 2. Each accepted connection becomes a flow. The agent opens a channel to a gateway of its own
//!    datacenter, and sends [`frame::Frame::Open`] on it.
//! 3. That gateway checks the calling machine ([`callers`]) and its token ([`admitting`]), and
//!    the name of its node ([`vouching()`]). It forwards the bytes, undecoded, to a gateway of the
//!    other datacenter.
//! 4. There [`TunnelServer`] draws an instance that the flow's selector allows, by weight. It
//!    passes the channel on to the agent beside that instance, if one has registered with it.
//!    Otherwise the flow ends at the gateway itself. If the instance refuses, the caller asks for
//!    another node.
//! 5. The end of the flow checks the exports, their limits and the address of the instance
//!    ([`destination`]), and connects to it. It checks the exports again while the flow lasts.
//!
//! The two ends keep the bytes that the other has not acknowledged, so a TCP flow survives the loss
//! of a link, or of any gateway that is not its end: the calling agent opens another channel, and
//! both continue where the other stopped. [`flow`] describes that protocol. UDP sessions use the
//! same channels, but are neither acknowledged nor resumed.
//!
//! # Where the parts are
//!
//! | place | what it holds |
//! |---|---|
//! | the public modules below | decisions and formats, without I/O |
//! | [`runtime`] | sockets, tasks and timers of both ends, and admission at the calling gateway |
//! | [`causeway_proto::tunnel`] | the paths and headers of the requests that carry channels |
//! | `calls::tunnel` in `causeway-gateway` | forwarding of channels between gateways |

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
    Addressing, AdmissionParts, Asker, Counts, Demand, Family, FileBudget, Gateways,
    GatewaysByName, ListenerStatus, LocalPorts, LocalServices, Offer, Prospect, RegisteredService,
    Tunnel, TunnelParts, TunnelServer, TunnelServerParts, admitting, naming_caller, vouching,
};
