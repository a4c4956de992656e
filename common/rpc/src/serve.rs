//! Server for gRPC over TCP, with or without TLS.

mod listener;
mod prefixed;

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use causeway_certs::material::Material;
pub use causeway_certs::tls_config::verifier::ClientAuth;
use causeway_proto::channel::Channel;
use causeway_util::bound::Bound;
use causeway_util::quota::{QuotaGuard, Quotas};
pub use listener::dropped::{OPEN_FILES, dropped_at_limit};
pub use listener::{accept, serve};
pub use prefixed::Prefixed;

/// Limits of a listener.
#[derive(Debug, Clone)]
pub struct Limits {
    /// Connections from one IP address (`limits.rpc_max_conns_per_client`).
    pub max_connections_per_ip: Bound,
    /// Connections in total; further ones are refused.
    pub max_connections: usize,
    /// Timeout for a TLS handshake (`limits.rpc_handshake_timeout`).
    pub handshake_timeout: Duration,
    /// Concurrent calls on one connection.
    pub max_streams: u32,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            max_connections_per_ip: 100.into(),
            max_connections: 20_000,
            handshake_timeout: Duration::from_secs(5),
            max_streams: 4096,
        }
    }
}

/// TLS of a listener.
#[derive(Debug, Clone)]
pub struct Tls {
    /// Own certificate and trusted authorities.
    pub material: Arc<Material>,
    /// Whether clients must present a certificate of our authority (`verify_incoming`).
    pub verify_incoming: ClientAuth,
    /// Signing service for agents without a certificate ([`causeway_certs::agents::SIGN_ALPN`]),
    /// which can reach nothing else. `None`: not offered.
    pub signing: Option<Channel>,
}

impl Tls {
    /// Without a signing service.
    pub fn new(material: Arc<Material>, verify_incoming: impl Into<ClientAuth>) -> Self {
        Self {
            material,
            verify_incoming: verify_incoming.into(),
            signing: None,
        }
    }
}

/// Time limit for a connection to the signing service.
const SIGNING_TIMEOUT: Duration = Duration::from_secs(10);

/// Open connections of each client address.
type ConnectionCounts = Quotas<IpAddr>;

/// Reserves a connection until the guard is dropped; `None`: a limit is reached, for the address or
/// in total.
fn admit(
    counts: &Arc<ConnectionCounts>,
    ip: IpAddr,
    limits: &Limits,
) -> Option<QuotaGuard<IpAddr>> {
    counts.try_reserve(
        ip.to_canonical(),
        1,
        limits.max_connections_per_ip.get(),
        limits.max_connections,
    )
}

/// Limits log messages to one a minute for each peer.
#[derive(Debug, Default)]
struct LogThrottle(HashMap<IpAddr, Instant>);

impl LogThrottle {
    const INTERVAL: Duration = Duration::from_secs(60);
    const MAX_PEERS: usize = 1024;

    fn allow(&mut self, now: Instant, ip: IpAddr) -> bool {
        let ip = ip.to_canonical();
        if self
            .0
            .get(&ip)
            .is_some_and(|last| now.saturating_duration_since(*last) < Self::INTERVAL)
        {
            return false;
        }
        if self.0.len() >= Self::MAX_PEERS {
            self.0
                .retain(|_, last| now.saturating_duration_since(*last) < Self::INTERVAL);
            // Too many different peers within a minute: further messages would not help.
            if self.0.len() >= Self::MAX_PEERS {
                return false;
            }
        }
        self.0.insert(ip, now);
        true
    }
}

/// The first bytes of an HTTP/2 connection (RFC 9113, 3.4).
const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Whether a connection starts with a TLS handshake (record type 22, RFC 8446, 5.1).
fn is_tls(first: &[u8]) -> bool {
    matches!(first, [0x16, 0x03, ..] | [0x16])
}

/// Error message for a connection with the wrong protocol.
fn protocol_mismatch(first: &[u8], tls: bool) -> &'static str {
    if is_tls(first) {
        "the client speaks TLS, but this port does not: configure certificates here (ca_file, \
         cert_file, key_file), or remove them there"
    } else if tls && first.starts_with(b"PRI") {
        "the client does not speak TLS, which this port requires: configure certificates there \
         (ca_file, cert_file, key_file)"
    } else if [&b"GET "[..], b"PUT ", b"POST", b"HEAD", b"DELE"]
        .iter()
        .any(|m| first.starts_with(m))
    {
        "the client speaks HTTP/1, but this is the RPC port: use the HTTP port (8500)"
    } else {
        "the client does not speak Causeway's RPC: check which program runs at that address"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_address_cannot_take_all_places() {
        let counts = Arc::new(ConnectionCounts::default());
        let (a, b): (IpAddr, IpAddr) = ("10.0.0.1".parse().unwrap(), "10.0.0.2".parse().unwrap());
        let two = Limits {
            max_connections_per_ip: 2.into(),
            max_connections: 3,
            ..Limits::default()
        };
        let slots: Vec<_> = (0..2).map(|_| admit(&counts, a, &two).unwrap()).collect();
        assert!(admit(&counts, a, &two).is_none());
        assert!(
            admit(&counts, "::ffff:10.0.0.1".parse().unwrap(), &two).is_none(),
            "the same address in other words"
        );
        let other = admit(&counts, b, &two).unwrap();
        assert!(
            admit(&counts, "10.0.0.3".parse().unwrap(), &two).is_none(),
            "all places"
        );
        drop((slots, other));
        assert!(admit(&counts, a, &two).is_some());
        assert_eq!(counts.total(), 0);
    }

    #[test]
    #[allow(clippy::disallowed_methods, reason = "any instant does")]
    fn one_message_a_minute_and_peer() {
        let mut t = LogThrottle::default();
        let now = Instant::now();
        let a = IpAddr::from([10, 0, 0, 1]);
        assert!(t.allow(now, a));
        assert!(!t.allow(now + Duration::from_secs(59), a));
        assert!(t.allow(now, IpAddr::from([10, 0, 0, 2])));
        assert!(t.allow(now + Duration::from_secs(60), a));
        for i in 0..5000_u32 {
            t.allow(now + Duration::from_secs(61), IpAddr::from(i.to_be_bytes()));
        }
        assert!(t.0.len() <= LogThrottle::MAX_PEERS);
        assert!(t.allow(now + Duration::from_secs(200), a));
    }

    #[test]
    fn who_speaks_what() {
        assert!(protocol_mismatch(&[0x16, 3, 1, 0], false).contains("this port does not"));
        assert!(protocol_mismatch(PREFACE, true).contains("this port requires"));
        assert!(protocol_mismatch(b"GET / HTTP/1.1", false).contains("HTTP port"));
        assert!(protocol_mismatch(b"\0\0\0", true).contains("does not speak"));
    }
}
