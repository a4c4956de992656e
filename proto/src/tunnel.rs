//! Protocol of the tunnel between agents and gateways. The tunnel carries flows: connections to
//! services of other datacenters.
//!
//! A request to [`OPEN`] has no message: its body and that of the response are the two directions
//! of a byte stream, which gateways forward undecoded. The headers are those of any call
//! ([`crate::meta`]): the target datacenter and, added by the receiving gateway, the calling one.

/// Opens a stream to a node that terminates flows in another datacenter. Gateways without support
/// refuse it as an unknown method.
pub const OPEN: &str = "/causeway.flow/Open";
/// Closes all flows of the calling datacenter, whose gateways are no longer trusted. From the
/// gateway of the same process only.
pub const END: &str = "/causeway.flow/End";
/// An agent offers to terminate flows for its node ([`NODE`]): the response announces each one by a
/// ticket. To a gateway of its own datacenter.
pub const ATTACH: &str = "/causeway.flow/Attach";
/// The agent fetches the stream of a ticket ([`TICKET`]).
pub const TAKE: &str = "/causeway.flow/Take";
/// Header of [`OPEN`] from an agent to its gateway: the service of the flow, which a resumed flow
/// does not name otherwise. The agent's token comes with it. Agents of release 0.2.0 send neither.
pub const SERVICE: &str = "causeway-flow-service";
/// Header: node name of the offering agent.
pub const NODE: &str = "causeway-flow-node";
/// Header: ticket of the stream to fetch.
pub const TICKET: &str = "causeway-flow-ticket";
/// The operation of `exports` that allows flows.
pub const CONNECT: &str = "connect";
