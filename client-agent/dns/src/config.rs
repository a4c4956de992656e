//! Configuration of DNS. A reload may change everything except `listen`.

mod encrypted;
mod recursor;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

pub use self::encrypted::Encrypted;
pub use self::recursor::{Recursor, RecursorError, Transport};
use super::response_limit;
use super::zones::StaticZones;

/// Limits of connections over TCP and QUIC. A reload may change them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TcpLimits {
    /// Maximum number of connections.
    pub connections: usize,
    /// Maximum number of connections of a client address; for IPv6, of a /64 network.
    pub per_client: usize,
    /// The same for a client in a trusted network, which may be a load balancer or a NAT.
    pub per_trusted_client: usize,
    /// Idle timeout of a connection.
    pub idle: Duration,
}

impl Default for TcpLimits {
    fn default() -> Self {
        Self {
            connections: 512,
            per_client: 128,
            per_trusted_client: usize::MAX,
            idle: Duration::from_secs(10),
        }
    }
}

/// Order in which recursors are asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum RecursorStrategy {
    /// As configured.
    #[default]
    Sequential,
    /// Random for each query.
    Random,
}

/// Values of the SOA record, in seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Soa {
    /// Refresh.
    pub refresh: u32,
    /// Retry.
    pub retry: u32,
    /// Expire.
    pub expire: u32,
    /// Minimum TTL, for which resolvers also cache negative responses.
    pub min_ttl: u32,
}

impl Default for Soa {
    fn default() -> Self {
        Self {
            refresh: 3600,
            retry: 600,
            expire: 86400,
            min_ttl: 0,
        }
    }
}

/// `dns_config` and related options, with Consul's defaults.
#[derive(Debug, Clone)]
pub struct Config {
    /// Datacenter of the agent.
    pub datacenter: String,
    /// Domain of the zone, without a trailing dot.
    pub domain: String,
    /// Additional domain; empty: none.
    pub alt_domain: String,
    /// Node name of the agent.
    pub node_name: String,
    /// Addresses to listen on, UDP and TCP; port 0: any free port.
    pub listen: Vec<SocketAddr>,
    /// TTL of responses about nodes.
    pub node_ttl: Duration,
    /// TTL of responses about services, by name, `prefix*` or `*`. The exact name takes precedence,
    /// then the longest prefix.
    pub service_ttl: BTreeMap<String, Duration>,
    /// Leaves out instances with warnings.
    pub only_passing: bool,
    /// Maximum number of answers over UDP without EDNS; at most 8.
    pub udp_answer_limit: usize,
    /// Maximum number of addresses in a response, for all transports; 0: unlimited.
    pub a_record_limit: usize,
    /// Sets TC if answers were left out.
    pub enable_truncate: bool,
    /// Timeout of a query. If recursors may take longer, it is extended, up to 10 s.
    pub query_timeout: Duration,
    /// The operator's own zones, already loaded.
    pub zones: Arc<StaticZones>,
    /// Upstream resolvers for names outside the zone.
    pub recursors: Vec<Recursor>,
    /// Certificate authorities for encrypted recursors; `None`: those of the operating system.
    pub recursor_ca_file: Option<PathBuf>,
    /// Timeout of a query to a recursor.
    pub recursor_timeout: Duration,
    /// Order in which recursors are asked.
    pub recursor_strategy: RecursorStrategy,
    /// Values of the SOA record.
    pub soa: Soa,
    /// Writes all names in full.
    pub disable_compression: bool,
    /// Adds the nodes' metadata as TXT records to the additional section.
    pub enable_additional_node_meta_txt: bool,
    /// Whether responses may be older than the leader's state. If not, views without a connection
    /// are not used.
    pub allow_stale: bool,
    /// Maximum age of the data of a view without a connection.
    pub max_stale: Duration,
    /// Whether nodes and services of other datacenters have their `wan` addresses.
    pub translate_wan_addrs: bool,
    /// Limits of connections.
    pub tcp: TcpLimits,
    /// Limits of responses over UDP.
    pub udp: response_limit::Limits,
    /// Listeners for DNS over TLS, HTTPS and QUIC.
    pub encrypted: Encrypted,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            datacenter: "dc1".into(),
            domain: "consul".into(),
            alt_domain: String::new(),
            node_name: String::new(),
            listen: Vec::new(),
            node_ttl: Duration::ZERO,
            service_ttl: BTreeMap::new(),
            only_passing: false,
            udp_answer_limit: 3,
            a_record_limit: 0,
            enable_truncate: false,
            query_timeout: Duration::from_secs(2),
            zones: Arc::default(),
            recursors: Vec::new(),
            recursor_ca_file: None,
            recursor_timeout: Duration::from_secs(2),
            recursor_strategy: RecursorStrategy::Sequential,
            soa: Soa::default(),
            disable_compression: false,
            enable_additional_node_meta_txt: true,
            allow_stale: true,
            max_stale: Duration::from_secs(87600 * 3600),
            translate_wan_addrs: false,
            tcp: TcpLimits::default(),
            udp: response_limit::Limits::default(),
            encrypted: Encrypted::default(),
        }
    }
}

impl Config {
    /// TTL of responses about a service, in seconds.
    pub fn ttl_of(&self, service: &str) -> u32 {
        let exact = self.service_ttl.get(service);
        let ttl = exact.or_else(|| {
            self.service_ttl
                .iter()
                .filter(|(k, _)| {
                    k.strip_suffix('*')
                        .is_some_and(|prefix| service.starts_with(prefix))
                })
                .max_by_key(|(k, _)| k.len())
                .map(|(_, ttl)| ttl)
        });
        seconds(ttl.copied().unwrap_or_default())
    }

    /// TTL of responses about nodes, in seconds.
    pub fn node_ttl(&self) -> u32 {
        seconds(self.node_ttl)
    }
}

fn seconds(ttl: Duration) -> u32 {
    u32::try_from(ttl.as_secs())
        .unwrap_or(u32::MAX)
        .min(i32::MAX.unsigned_abs())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_ttls() {
        let ttl = |n| Duration::from_secs(n);
        let service_ttl = [("web", 1), ("web*", 2), ("we*", 3), ("*", 4)]
            .map(|(k, n)| (k.to_owned(), ttl(n)))
            .into_iter()
            .collect();
        let config = Config {
            service_ttl,
            ..Config::default()
        };
        for (name, want) in [("web", 1), ("web-a", 2), ("wet", 3), ("db", 4)] {
            assert_eq!(config.ttl_of(name), want, "{name}");
        }
        assert_eq!(Config::default().ttl_of("web"), 0);
    }
}
