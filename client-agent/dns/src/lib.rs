//! The agent's DNS interface: names of services and nodes, answered from views.
//!
//! ```text
//! listeners        binds the sockets and owns their tasks
//! encrypted/       DNS over TLS, HTTPS and QUIC
//! server/          requests, connections, and UDP workers with their cache
//! lookup/          from a question to records, or to a recursor   never names a listener
//! config/          the settings of `dns_config`
//! zones/           the operator's zone files                      never sees a view
//! response_limit/  response rate limiting and cookies             never sees a view
//! message/         the bytes of messages                          never sees configuration
//! ```

pub mod config;
mod encrypted;
#[cfg(any(test, fuzzing))]
#[doc(hidden)]
pub mod fuzz;
mod listeners;
pub mod lookup;
pub mod message;
mod reference;
pub mod response_limit;
pub mod server;
pub mod zones;

#[cfg(test)]
mod failover_tests;
#[cfg(test)]
mod golden_tests;
#[cfg(test)]
mod spread_tests;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod zone_tests;

pub use self::config::{Config, Encrypted, Recursor, RecursorStrategy, Soa};
pub use self::listeners::{ConfigError, Dns, Sources, StartError};
pub use self::reference::page as reference;

/// Source address of packets that tests hand to a worker.
#[cfg(any(test, fuzzing))]
const TEST_CLIENT: std::net::SocketAddr = std::net::SocketAddr::new(
    std::net::IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1)),
    5300,
);

/// Timeout of tests that wait for a condition. It is generous, since it does not measure speed.
#[cfg(test)]
const TEST_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(60);
