//! The Happy Eyeballs dialler, which connects to other gateways for joins, links, flows and the
//! doctor.
//!
//! As in Happy Eyeballs (RFC 8305), connection attempts start one after another without waiting for
//! the earlier ones to fail, and the first to complete its handshake wins. Here the race is between
//! the transports (QUIC, TCP, an HTTP proxy) as well as between the addresses of a gateway. The
//! link state machine chooses the delay of each transport, and [`race`] runs the attempts.
//!
//! This module decides which addresses may be dialled ([`Guard`]), and describes the outcome of a
//! race for operators.

mod attempt;
mod lookups;
pub(crate) mod race;
mod refusals;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use causeway_util::network::is_instance_service;

use super::address::Address;
use super::fault::{DialError, Fault};
use super::quic::lan::Via;
use super::{DelayedTransport, TransportKind};

/// The most names, addresses or refusals that dials remember.
const MAX_REMEMBERED: usize = 4096;

/// Filters addresses learnt from gossip, since a peer can name any address (SSRF). Refuses
/// addresses of this machine, link-local ones and those at which a cloud serves its instances.
#[derive(Debug, Clone, Default)]
pub(crate) struct Guard {
    own: Vec<SocketAddr>,
    /// Addresses from our own configuration, which are always allowed.
    configured: BTreeSet<String>,
    /// Whether loopback is allowed, for several datacenters on one machine.
    loopback: bool,
}

impl Guard {
    /// `advertised`: addresses for others to dial; `listen`: address of the listening socket;
    /// `peers`: configured peers.
    pub(crate) fn new(advertised: &[String], listen: Option<SocketAddr>, peers: &[String]) -> Self {
        let parsed = |list: &[String]| {
            list.iter()
                .filter_map(|a| a.parse::<Address>().ok()?.authority().parse().ok())
                .collect::<Vec<SocketAddr>>()
        };
        let own: Vec<SocketAddr> = parsed(advertised)
            .into_iter()
            .chain(listen)
            .map(canonical)
            .collect();
        let local = |list: &[SocketAddr]| list.iter().any(|a| canonical(*a).ip().is_loopback());
        // A gateway that only dials out has no own address to decide by.
        let loopback = if advertised.is_empty() {
            local(&parsed(peers))
        } else {
            local(&own)
        };
        Self {
            own,
            configured: peers.iter().cloned().collect(),
            loopback,
        }
    }

    /// Whether `host:port` is a configured peer.
    pub(crate) fn is_configured(&self, address: &str) -> bool {
        self.configured.contains(address)
    }

    /// Whether to ask a proxy for `host:port`, which the proxy resolves.
    pub(crate) fn allows_by_proxy(&self, address: &str) -> bool {
        let host = address
            .rsplit_once(':')
            .map_or(address, |(host, _)| host)
            .trim_end_matches('.');
        let local = host
            .rsplit('.')
            .next()
            .is_some_and(|last| last.eq_ignore_ascii_case("localhost"));
        address.parse().map_or(!local, |addr| self.allows(addr))
    }

    /// Whether to dial this address.
    pub(crate) fn allows(&self, addr: SocketAddr) -> bool {
        let addr = canonical(addr);
        let never = match addr.ip() {
            IpAddr::V4(ip) => {
                ip.is_link_local() || ip.is_multicast() || ip.is_broadcast() || ip.octets()[0] == 0
            }
            IpAddr::V6(ip) => {
                ip.is_unicast_link_local()
                    || is_instance_service(ip)
                    || ip.is_multicast()
                    || ip.is_unspecified()
            }
        };
        // An address that stands for a client behind another gateway would lead anywhere.
        let never = never || Via::of(addr).is_some();
        !never
            && addr.port() != 0
            && (self.loopback || !addr.ip().is_loopback())
            && !self.own.contains(&addr)
    }
}

/// Converts IPv4-mapped IPv6 addresses to IPv4.
fn canonical(addr: SocketAddr) -> SocketAddr {
    SocketAddr::new(addr.ip().to_canonical(), addr.port())
}

/// Joins the errors of all transports; equal ones are listed once.
pub(crate) fn summary(failed: &BTreeMap<&'static str, DialError>) -> DialError {
    // An explicit refusal tells more than a timeout.
    let fault = failed
        .values()
        .map(|error| error.fault)
        .max()
        .unwrap_or(Fault::Other);
    // If QUIC reports another authority as well, TLS is not inspected on the way.
    let is_clear = failed
        .values()
        .any(|error| error.fault == Fault::TwoAuthorities);
    let mut reasons: Vec<(&str, Vec<&str>)> = Vec::new();
    for (transport, error) in failed
        .iter()
        .filter(|(_, error)| !is_clear || error.fault != Fault::Authority)
    {
        match reasons.iter_mut().find(|(text, _)| *text == error.text) {
            Some((_, transports)) => transports.push(transport),
            None => reasons.push((&error.text, vec![transport])),
        }
    }
    let all: Vec<String> = reasons
        .iter()
        .map(|(text, transports)| format!("{}: {text}", transports.join(" and ")))
        .collect();
    DialError::new(fault, all.join("; "))
}

fn format_time(time: Duration) -> String {
    if time < Duration::from_secs(1) {
        format!("{:.1} ms", time.as_secs_f64() * 1000.0)
    } else {
        format!("{:.1} s", time.as_secs_f64())
    }
}

/// Describes why this transport won. `errors`: those of the others; `before`: the error of the
/// previous dial.
pub(crate) fn origin(
    won: TransportKind,
    transports: &[DelayedTransport],
    took: Duration,
    errors: &BTreeMap<TransportKind, String>,
    before: &str,
) -> String {
    let name = if won == TransportKind::Quic {
        "UDP"
    } else {
        won.as_str()
    };
    let after = |kind| transports.iter().find(|t| t.kind == kind).map(|t| t.after);
    let text = match (won, after(TransportKind::Quic), after(TransportKind::Tcp)) {
        (TransportKind::Quic, _, None) => format!("UDP answers again, in {}", format_time(took)),
        (TransportKind::Quic, ..) => format!("UDP answered first, in {}", format_time(took)),
        (_, None, _) => format!(
            "stands by for QUIC; {name} answered in {}",
            format_time(took)
        ),
        _ => {
            // During an outage there are several starts of each transport.
            let first = |(i, transport): &(usize, &DelayedTransport)| {
                transports.iter().position(|t| t.kind == transport.kind) == Some(*i)
            };
            let better = transports
                .iter()
                .enumerate()
                .filter(first)
                .map(|(_, transport)| transport)
                .filter(|t| t.kind < won);
            let reason = better.map(|transport| match errors.get(&transport.kind) {
                Some(error) => format!("{}: {error}", transport.kind.as_str()),
                None => {
                    format!(
                        "{}: no answer within {}",
                        transport.kind.as_str(),
                        format_time(took.saturating_sub(transport.after))
                    )
                }
            });
            format!("{}; {name} answered", reason.collect::<Vec<_>>().join("; "))
        }
    };
    if before.is_empty() {
        text
    } else {
        format!("{text}; the dial before: {before}")
    }
}

/// Describes a link that the peer dialled.
pub(crate) fn accepted(kind: TransportKind) -> String {
    format!("the other gateway dialled it by {}", kind.as_str())
}

/// Whether an address belongs to a private network (RFC 1918, 6598, 4193).
pub(crate) fn is_private(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(ip) => ip.is_private() || ip.octets()[0] == 100 && ip.octets()[1] & 0xc0 == 64,
        IpAddr::V6(ip) => ip.is_unique_local(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reason_is_told_once() {
        let failed = |transports: [(&'static str, Fault, &str); 2]| {
            summary(
                &transports
                    .map(|(transport, fault, text)| (transport, DialError::new(fault, text)))
                    .into(),
            )
        };
        let revoked = failed([
            ("quic", Fault::Certificate, "revoked"),
            ("tcp", Fault::Certificate, "revoked"),
        ]);
        assert_eq!(
            revoked,
            DialError::new(Fault::Certificate, "quic and tcp: revoked")
        );
        let cut = failed([
            ("quic", Fault::Silent, "no answer"),
            ("tcp", Fault::Refused, "refused"),
        ]);
        assert_eq!(
            cut,
            DialError::new(Fault::Refused, "quic: no answer; tcp: refused")
        );
        let rotated = failed([
            ("quic", Fault::TwoAuthorities, "another CA"),
            ("tcp", Fault::Authority, "TLS is opened"),
        ]);
        assert_eq!(rotated.text, "quic: another CA");
    }

    #[test]
    fn who_won_and_why() {
        let transport = |kind, after| DelayedTransport {
            kind,
            after: Duration::from_millis(after),
        };
        let race = [
            transport(TransportKind::Quic, 0),
            transport(TransportKind::Tcp, 300),
            transport(TransportKind::Proxy, 500),
        ];
        let none = BTreeMap::new();
        let refused = BTreeMap::from([(TransportKind::Tcp, "10.0.0.1:443: refused".to_owned())]);
        let ms = Duration::from_millis;

        for (won, transports, took, errors, before, expected) in [
            (
                TransportKind::Quic,
                &race[..],
                ms(3),
                &none,
                "",
                "UDP answered first, in 3.0 ms",
            ),
            (
                TransportKind::Quic,
                &race[..1],
                ms(3),
                &none,
                "",
                "UDP answers again, in 3.0 ms",
            ),
            (
                TransportKind::Tcp,
                &race[1..],
                ms(9),
                &none,
                "",
                "stands by for QUIC; tcp answered in 9.0 ms",
            ),
            (
                TransportKind::Tcp,
                &race[..],
                ms(1500),
                &none,
                "",
                "quic: no answer within 1.5 s; tcp answered",
            ),
            (
                TransportKind::Proxy,
                &race[..],
                ms(700),
                &refused,
                "quic: timed out",
                "quic: no answer within 700.0 ms; tcp: 10.0.0.1:443: refused; proxy answered; the dial before: quic: timed out",
            ),
        ] {
            assert_eq!(origin(won, transports, took, errors, before), expected);
        }
    }

    #[test]
    fn gossip_leads_to_other_machines_only() {
        let list = |text: &[&str]| text.iter().map(|a| (*a).to_owned()).collect::<Vec<_>>();
        let allowed = |guard: &Guard, addr: &str| guard.allows(addr.parse().unwrap());
        let usual = Guard::new(
            &list(&["gw.example:443", "10.0.0.5:8443"]),
            Some(([10, 0, 0, 5], 8302).into()),
            &[],
        );
        for addr in [
            "198.51.100.7:443",
            "10.0.0.6:8443",
            "10.0.0.5:443",
            "[2001:db8::1]:443",
        ] {
            assert!(allowed(&usual, addr), "{addr}");
        }

        for addr in [
            "127.0.0.1:8500",
            "[::1]:8500",
            "[::ffff:127.0.0.1]:8500",
            "169.254.169.254:80",
            "[::ffff:169.254.169.254]:80",
            "[fe80::1]:443",
            "[febf::1]:443",
            "[fd00:ec2::254]:80",
            "0.0.0.0:443",
            "[::]:443",
            "224.0.0.1:443",
            "255.255.255.255:443",
            "[fd63:7773:102:304::7f00:1]:443",
            "198.51.100.7:0",
            "10.0.0.5:8443",
            "10.0.0.5:8302",
        ] {
            assert!(!allowed(&usual, addr), "{addr}");
        }

        for (address, expected) in [
            ("gw.example:443", true),
            ("198.51.100.7:443", true),
            ("169.254.169.254:80", false),
            ("LocalHost:80", false),
            ("db.localhost.:80", false),
        ] {
            assert_eq!(usual.allows_by_proxy(address), expected, "{address}");
        }

        // Several datacenters on one machine.
        let dev = Guard::new(&list(&["127.0.0.2:8443"]), None, &[]);
        assert!(allowed(&dev, "127.0.0.3:8443") && !allowed(&dev, "127.0.0.2:8443"));
        assert!(!allowed(&dev, "169.254.169.254:80"));

        let outbound = |peer: &str| Guard::new(&[], None, &list(&[peer]));
        assert!(
            allowed(&outbound("127.0.0.3:1"), "127.0.0.4:1")
                && !allowed(&outbound("10.0.0.1:1"), "127.0.0.4:1")
        );
    }
}
