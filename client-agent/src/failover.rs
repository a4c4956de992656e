//! Failover between datacenters for plain service names. A service without a healthy instance here
//! is served from the nearest datacenter that has one, and from here again once it has been healthy
//! for a while.
//!
//! Definitions (config entries of kind `service-resolver`) determine the services and the order of
//! datacenters. The views of the own and the next datacenters stay open, so failover costs no
//! network: [`machine`] decides from their content.

pub mod definition;
pub mod machine;
mod tracker;

#[cfg(any(test, fuzzing, feature = "testing"))]
#[allow(missing_docs, reason = "test code")]
pub mod fake;
#[cfg(test)]
mod tests;

use causeway_api::service_ports;
use causeway_proto::catalog::ServiceHealth;
pub use definition::{Definition, Definitions, Order};
pub use tracker::{ClientFailover, Failover, FailoverQuery, Guard, RemoteServices, Selection};

/// A datacenter as known to the gateways.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KnownDatacenter {
    /// Name.
    pub datacenter: std::sync::Arc<str>,
    /// Round trip time in microseconds; `None`: not measured.
    pub rtt_us: Option<u64>,
    /// Whether it is reachable now.
    pub linked: bool,
}

/// Whether an instance qualifies: it has all tags (in lower case) and no critical check; with
/// `strict` all its checks pass.
pub fn is_suitable(instance: &ServiceHealth, tags: &[String], strict: bool) -> bool {
    let healthy = instance
        .checks
        .iter()
        .all(|c| c.status == "passing" || (!strict && c.status == "warning"));
    let has = |tag: &String| {
        instance
            .service
            .as_ref()
            .is_some_and(|service| service_ports::matches_tag(service, tag))
    };
    healthy && tags.iter().all(has)
}
