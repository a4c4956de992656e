//! The parts of the tunnel that gateways run. They read the first frame of a stream, and pass
//! the rest on undecoded. They keep none of a flow's bytes, so the flow survives their restart.
//!
//! * In the calling datacenter, [`admission`] checks the machine ([`callers`]) and its token
//!   ([`permits`]), and [`vouching`] checks the name of its node. Each wraps the channel that leads
//!   to the links.
//! * In the exporting datacenter, [`registered_agents`] passes a stream to the agent beside the
//!   instance, which fetches it with one of the [`tickets`]. The gateway's own
//!   [receiver](crate::receiver) has chosen that instance.

pub(crate) mod admission;
pub(crate) mod callers;
mod permits;
pub(crate) mod registered_agents;
pub(crate) mod tickets;
pub(crate) mod vouching;
