//! Gateways link the datacenters of a federation.
//!
//! Gateways of different datacenters hold QUIC connections with mutual TLS, or TLS over TCP where
//! UDP is blocked. A call crosses as one stream and is not decoded (except the outline of views). Either datacenter can call the
//! other, whichever end dialled. [`Gateway::channel`] takes calls for other datacenters; their
//! calls go to the channel of [`Dependencies::servers`].
//!
//! A module may import those below it, and no others; `tests/tidy.rs` holds that.
//!
//! ```text
//! simulation    gateways in virtual time, with the feature of that name
//! gateway       starts and stops; connections that come in; the loop that owns the state machines
//! calls         forwarded, accepted and relayed calls; shared streams; the tunnel
//! federation    joining, removal, signed records, state that a datacenter's gateways share
//! diagnostics   link status, connectivity checks
//! link          the state of connections and of dialling
//! config        settings
//! transport     QUIC, TCP, HTTP proxies, WebSockets, TLS, dialling
//! directory     records of all gateways, and the path to each datacenter
//! ```

pub mod calls;
pub mod config;
pub mod diagnostics;
pub mod directory;
pub mod federation;
#[cfg(any(test, fuzzing))]
#[doc(hidden)]
pub mod fuzz;
pub mod gateway;
pub mod link;
#[cfg(feature = "simulation")]
pub mod simulation;
pub mod transport;

pub use config::{Access, Config, Limits};
pub use federation::shared_state::SharedState;
pub use gateway::{Dependencies, Extras, Gateway, StartError};
pub use transport::{Congestion, Egress, Proxy, ProxyError, Transports};
