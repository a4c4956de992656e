//! The control loop: owns the state machines of a gateway and publishes the table of routes.

pub(crate) mod event_loop;
mod gossip;
mod link_announcer;
pub(crate) mod log_limiter;
mod peer_sync;
pub(crate) mod sibling_report;
mod status_pace;
mod update_queue;
