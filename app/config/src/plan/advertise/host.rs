//! The addresses and routes of this host at one moment.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use crate::plan::sockaddr;

/// Documentation addresses for looking up default routes; nothing is sent to them.
pub(super) const ROUTE_PROBES: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)),
];
/// The names of interfaces that lead only to containers or virtual machines begin with these.
const BRIDGES: &[&str] = &[
    "cali",
    "cilium",
    "cni",
    "docker",
    "flannel",
    "incusbr",
    "kube-",
    "lxcbr",
    "lxdbr",
    "nomad",
    "podman",
    "tunl",
    "virbr",
    "vxlan.calico",
    "weave",
];
/// The names of VPNs begin with these. Most are also marked as point-to-point, whatever their name.
const TUNNELS: &[&str] = &["nebula", "tailscale", "tap", "tun", "wg", "zt"];
/// The interfaces on which many hosts have the address of one service or balancer.
const SHARED: &[&str] = &["kube-ipvs0", "lo", "nodelocaldns"];
/// Linux's `IFA_F_TEMPORARY`.
const TEMPORARY_FLAG: u32 = 1;

/// The kinds of addresses, with the best first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Stable,
    /// That of a VPN, which perhaps only some members use.
    Tunnel,
    /// An IPv6 address for privacy, which the host replaces within days.
    Temporary,
    /// That of a bridge for containers or virtual machines.
    Bridge,
    /// One that other hosts have too.
    Shared,
}

impl Kind {
    /// The kind that the name of an interface shows.
    pub(super) fn of_interface(name: &str) -> Self {
        // `lo:1` is a label of `lo`.
        let name = name.split_once(':').map_or(name, |(device, _)| device);
        let is_among = |all: &[&str]| all.iter().any(|start| name.starts_with(start));
        // Docker appends the ID of a network. A bridge such as `br-mgmt` is a real network.
        let is_dockers = name
            .strip_prefix("br-")
            .is_some_and(|id| id.len() == 12 && id.bytes().all(|byte| byte.is_ascii_hexdigit()));
        if SHARED.contains(&name) {
            Self::Shared
        } else if is_dockers || is_among(BRIDGES) {
            Self::Bridge
        } else if is_among(TUNNELS) {
            Self::Tunnel
        } else {
            Self::Stable
        }
    }
}

/// An address of the host that is neither loopback nor link-local.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Address {
    pub(super) ip: IpAddr,
    pub(super) interface: String,
    pub(super) kind: Kind,
    /// Whether it is the source of a default route.
    pub(super) is_default: bool,
}

impl Address {
    /// Whether it is fit only for a host that has never had anything else.
    pub(super) fn is_makeshift(&self) -> bool {
        self.kind > Kind::Tunnel
    }

    /// Whether it is the host's own line, such as PPPoE, which is point-to-point like a VPN.
    pub(super) fn is_point_to_point_uplink(&self) -> bool {
        self.kind == Kind::Tunnel
            && self.is_default
            && Kind::of_interface(&self.interface) == Kind::Stable
    }
}

/// The addresses and routes of this host at one moment.
#[derive(Debug, Clone)]
pub struct Host {
    pub(super) addresses: Vec<Address>,
    /// The source addresses of the routes to other hosts.
    sources: BTreeMap<IpAddr, IpAddr>,
}

impl Host {
    /// Reads the addresses, the default routes, and the routes to these targets.
    pub fn read(targets: &[IpAddr]) -> Self {
        // The file is missing without IPv6.
        let table = std::fs::read_to_string("/proc/self/net/if_inet6").unwrap_or_default();
        let temporary = temporary_addresses(&table);
        let mut addresses = Vec::new();
        for interface in if_addrs::get_if_addrs().unwrap_or_default() {
            let ip = interface.ip();
            let kind = match Kind::of_interface(&interface.name) {
                _ if temporary.contains(&ip) => Kind::Temporary,
                Kind::Stable if interface.is_p2p() => Kind::Tunnel,
                kind => kind,
            };
            addresses.push(Address {
                ip,
                interface: interface.name,
                kind,
                is_default: false,
            });
        }
        Self::new(addresses, targets, route_source)
    }

    /// Completes what the interfaces say with the routes.
    pub(super) fn new(
        mut addresses: Vec<Address>,
        targets: &[IpAddr],
        route_source: impl Fn(IpAddr) -> Option<IpAddr>,
    ) -> Self {
        let mut sources = BTreeMap::new();
        for target in targets.iter().copied().chain(ROUTE_PROBES) {
            // The route to a member on this host, or to a floating address, says nothing.
            if addresses.iter().any(|address| address.ip == target) {
                continue;
            }
            if let Some(source) = route_source(target) {
                sources.insert(target, lasting(source, &addresses).unwrap_or(source));
            }
        }

        addresses.retain(|address| is_reachable(address.ip));
        for address in &mut addresses {
            let leads_to = |target: &IpAddr| sources.get(target) == Some(&address.ip);
            address.is_default = ROUTE_PROBES.iter().any(leads_to);
            // A host's own network may have any name, and a host that routes keeps its address on `lo`.
            let is_the_hosts = match address.kind {
                Kind::Bridge => address.is_default,
                Kind::Shared => sources.keys().any(leads_to),
                Kind::Stable | Kind::Tunnel | Kind::Temporary => false,
            };
            if is_the_hosts {
                address.kind = Kind::Stable;
            }
        }
        Self { addresses, sources }
    }

    pub(super) fn address(&self, ip: IpAddr) -> Option<&Address> {
        let all = self.addresses.iter().filter(|address| address.ip == ip);
        all.min_by_key(|address| address.kind)
    }

    /// The source of the route to another host, if that route was read.
    pub(super) fn source_for(&self, target: IpAddr) -> Option<&Address> {
        self.address(*self.sources.get(&target)?)
    }

    /// The source of the first route to these gateways, or else that of a default route.
    pub(super) fn outward(&self, gateways: &[IpAddr]) -> Option<&Address> {
        let mut targets = gateways.iter().chain(&ROUTE_PROBES);
        targets.find_map(|ip| self.source_for(*ip))
    }
}

/// The stable address from which a temporary one is derived, which has the same first 64 bits.
fn lasting(ip: IpAddr, all: &[Address]) -> Option<IpAddr> {
    let temporary = all
        .iter()
        .find(|address| address.kind == Kind::Temporary && address.ip == ip)?;
    let stable = all.iter().find(|address| {
        address.kind != Kind::Temporary
            && address.interface == temporary.interface
            && prefix_64(address.ip) == prefix_64(ip)
    })?;
    Some(stable.ip)
}

fn prefix_64(ip: IpAddr) -> Option<u128> {
    match ip {
        IpAddr::V4(_) => None,
        IpAddr::V6(ip) => Some(ip.to_bits() >> 64),
    }
}

/// Parses `/proc/net/if_inet6`, whose columns are the address, the interface's number, the length of the
/// prefix, the scope, the flags and the interface's name.
fn temporary_addresses(table: &str) -> Vec<IpAddr> {
    table.lines().filter_map(temporary_address).collect()
}

/// The address in a line of that table, if it is a temporary one.
fn temporary_address(line: &str) -> Option<IpAddr> {
    let mut columns = line.split_whitespace();
    let ip = u128::from_str_radix(columns.next()?, 16).ok()?;
    let flags = u32::from_str_radix(columns.nth(3)?, 16).ok()?;
    if flags & TEMPORARY_FLAG == 0 {
        return None;
    }
    Some(IpAddr::from(Ipv6Addr::from_bits(ip)))
}

/// The source address of the route to an address. Connecting a UDP socket consults the routing table and
/// sends nothing.
pub(super) fn route_source(to: IpAddr) -> Option<IpAddr> {
    let any: IpAddr = match to {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind(SocketAddr::new(any, 0)).ok()?;
    socket.connect(SocketAddr::new(to, 9)).ok()?;
    Some(socket.local_addr().ok()?.ip()).filter(|ip| is_reachable(*ip))
}

fn is_reachable(ip: IpAddr) -> bool {
    !ip.is_unspecified() && !ip.is_loopback() && !sockaddr::link_local(ip)
}

/// Source addresses of this host's default routes, IPv4 first.
pub fn default_route_sources() -> Vec<IpAddr> {
    ROUTE_PROBES.into_iter().filter_map(route_source).collect()
}

/// The address from which this host reaches other datacenters, given the addresses of their gateways.
pub fn outward(gateways: &[IpAddr]) -> Option<IpAddr> {
    Host::read(gateways)
        .outward(gateways)
        .map(|address| address.ip)
}

/// Whether an interface of this host has the address.
pub fn is_own(ip: IpAddr) -> bool {
    sockaddr::host(None).iter().any(|address| address.ip == ip)
}
