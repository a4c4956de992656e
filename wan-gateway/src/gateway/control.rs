//! The control loop: owns the state machines of a gateway and publishes the table of routes.
//!
//! Its pure parts are public for `tests/federation`, which simulates gateways together with
//! everything else.

pub(crate) mod event_loop;
pub mod gossip;
pub mod link_announcer;
pub(crate) mod log_limiter;
pub mod peer_sync;
pub(crate) mod sibling_report;
mod status_pace;
pub mod update_queue;
