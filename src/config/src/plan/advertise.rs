//! Detects the address to advertise if none is configured. Ambiguity is an error.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use super::sockaddr::{self, Interface};

/// Documentation addresses for looking up default routes; nothing is sent to them.
const ROUTE_PROBES: [(IpAddr, IpAddr); 2] = [
    (
        IpAddr::V4(Ipv4Addr::UNSPECIFIED),
        IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)),
    ),
    (
        IpAddr::V6(Ipv6Addr::UNSPECIFIED),
        IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)),
    ),
];

/// Reason why no address was detected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AdvertiseError {
    /// No suitable address.
    #[error(
        "is not set, and this host has no address that others could reach: bring its network up, \
         or name the address"
    )]
    None,
    /// Several candidates.
    #[error(
        "is not set, and this host has no default route and several addresses ({0}): name the one \
         that others reach"
    )]
    Several(String),
}

/// Source addresses of this host's default routes, IPv4 first. Connecting a UDP socket consults the
/// routing table and sends nothing.
pub fn default_route_sources() -> Vec<IpAddr> {
    let source_address = |(any, there): (IpAddr, IpAddr)| -> std::io::Result<IpAddr> {
        let socket = UdpSocket::bind(SocketAddr::new(any, 0))?;
        socket.connect(SocketAddr::new(there, 9))?;
        Ok(socket.local_addr()?.ip())
    };
    ROUTE_PROBES
        .into_iter()
        .filter_map(|route| source_address(route).ok())
        .filter(|ip| is_reachable(*ip))
        .collect()
}

/// Detects the address to advertise. `bind`: the configured wildcard address, if any.
pub fn find(bind: Option<IpAddr>) -> Result<IpAddr, AdvertiseError> {
    let outward = default_route_sources();
    choose(bind, &outward, &sockaddr::host(outward.first().copied()))
}

/// The new address of this host if it no longer has `advertised`, and a suitable other one.
pub fn changed_address(advertised: IpAddr, bind: IpAddr) -> Option<IpAddr> {
    let here = sockaddr::host(None)
        .iter()
        .any(|interface| interface.ip == advertised);
    if here {
        None
    } else {
        find(Some(bind)).ok().filter(|new| *new != advertised)
    }
}

fn choose(
    bind: Option<IpAddr>,
    outward: &[IpAddr],
    interfaces: &[Interface],
) -> Result<IpAddr, AdvertiseError> {
    // A socket on 0.0.0.0 receives no IPv6; one on `::` receives both.
    let is_receivable = |ip: &IpAddr| ip.is_ipv4() || !bind.is_some_and(|bind| bind.is_ipv4());

    let found = |fits: fn(IpAddr) -> bool| -> Option<Result<IpAddr, AdvertiseError>> {
        let fitting = interfaces
            .iter()
            .filter(|i| i.up && is_reachable(i.ip) && is_receivable(&i.ip) && fits(i.ip));
        let fitting: Vec<_> = fitting.collect();
        match fitting[..] {
            [] => None,
            [one] => Some(Ok(one.ip)),
            _ => {
                let all: Vec<_> = fitting
                    .iter()
                    .map(|i| format!("{} on {}", i.ip, i.name))
                    .collect();
                Some(Err(AdvertiseError::Several(all.join(", "))))
            }
        }
    };

    let routed = |v4: bool| {
        outward
            .iter()
            .copied()
            .find(|ip| ip.is_ipv4() == v4 && is_receivable(ip))
            .map(Ok)
    };
    routed(true)
        .or_else(|| found(|ip| ip.is_ipv4() && sockaddr::is_private(ip)))
        .or_else(|| routed(false))
        .or_else(|| found(|ip| ip.is_ipv6() && sockaddr::is_private(ip)))
        .or_else(|| found(|ip| ip.is_ipv4()))
        .or_else(|| found(|ip| ip.is_ipv6()))
        .unwrap_or(Err(AdvertiseError::None))
}

fn is_reachable(ip: IpAddr) -> bool {
    !ip.is_unspecified() && !ip.is_loopback() && !sockaddr::link_local(ip)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(addresses: &[&str]) -> Vec<Interface> {
        let interface = |(n, ip): (usize, &&str)| Interface {
            name: if ip.starts_with("127.") || *ip == "::1" {
                "lo".into()
            } else {
                format!("eth{n}")
            },
            ip: ip.parse().unwrap(),
            bits: 24,
            up: true,
            default: false,
        };
        addresses.iter().enumerate().map(interface).collect()
    }

    /// `bind_addr`, source addresses of default routes, all addresses, and the expected address or
    /// error.
    type Row = (
        Option<&'static str>,
        &'static [&'static str],
        &'static [&'static str],
        &'static str,
    );

    #[test]
    fn the_address_that_others_reach() {
        let table: [Row; 11] = [
            // With a default route, its source address.
            (
                None,
                &["10.0.0.1"],
                &["127.0.0.1", "10.0.0.1", "172.17.0.1"],
                "10.0.0.1",
            ),
            (
                None,
                &["8.8.4.4", "fd00::1"],
                &["8.8.4.4", "10.0.0.1", "fd00::1"],
                "8.8.4.4",
            ),
            // Without one, the private address.
            (
                None,
                &[],
                &["127.0.0.1", "10.0.0.1", "fe80::1", "::1"],
                "10.0.0.1",
            ),
            (None, &["fd00::1"], &["10.0.0.1", "fd00::1"], "10.0.0.1"),
            (Some("::"), &[], &["10.0.0.1", "fd00::1"], "10.0.0.1"),
            // Only IPv6.
            (
                None,
                &["2001:db8::7"],
                &["::1", "fe80::1", "fd00::1", "2001:db8::7"],
                "2001:db8::7",
            ),
            (
                None,
                &[],
                &["127.0.0.1", "::1", "fe80::1", "fd00::1", "2001:db8::7"],
                "fd00::1",
            ),
            // No address, or several.
            (
                None,
                &[],
                &["127.0.0.1", "::1", "fe80::1", "169.254.7.7"],
                "no address",
            ),
            (Some("0.0.0.0"), &["fd00::1"], &["fd00::1"], "no address"),
            (
                None,
                &[],
                &["10.0.0.1", "192.168.0.1"],
                "10.0.0.1 on eth0, 192.168.0.1 on eth1",
            ),
            (None, &[], &[], "no address"),
        ];
        for (bind, outward, interfaces, expected) in table {
            let outward: Vec<IpAddr> = outward.iter().map(|ip| ip.parse().unwrap()).collect();
            let chosen = choose(
                bind.map(|ip| ip.parse().unwrap()),
                &outward,
                &host(interfaces),
            );
            let result = chosen.map_or_else(|e| e.to_string(), |ip| ip.to_string());
            assert!(
                result.contains(expected),
                "{bind:?} {outward:?} {interfaces:?}: {result}"
            );
        }
    }
}
