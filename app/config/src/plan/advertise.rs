//! Chooses the address to advertise if none is configured: the one at which the datacenter reaches this
//! host.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::Path;

use super::sockaddr::{self, Interface};

/// Documentation addresses for looking up default routes; nothing is sent to them.
const ROUTE_PROBES: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)),
];
/// The names of interfaces that lead only to containers or virtual machines of this host begin with these.
const INTERNAL_INTERFACES: [&str; 11] = [
    "br-", "cali", "cilium", "cni", "docker", "flannel", "kube-", "lxcbr", "lxdbr", "podman",
    "virbr",
];

/// The file in the data directory that has the host's ID and the address of the last start.
pub const MACHINE_FILE: &str = "machine";
/// The third word of that file for an address that the members have shown.
const CONFIRMED: &str = "confirmed";

/// The evidence for an address, with the weakest first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Basis {
    /// Another address of the host is just as likely.
    Guess,
    /// It is the only private address, or else the only public one.
    OnlyOfItsKind,
    /// The members have shown it before this start.
    Remembered,
    /// The members are reached by the default route, as they also would be if a network were missing.
    DefaultRoute,
    /// The members are reached by a route of their own.
    Route,
    /// The configuration has it among the addresses of the datacenter.
    Named,
    /// A release before 0.7.0 has advertised it. Those took the default route.
    Inherited,
}

impl Basis {
    /// The evidence in words.
    pub fn reason(self) -> &'static str {
        match self {
            Self::Guess => "no address is more likely",
            Self::OnlyOfItsKind => "it is the only private address, or the only public one",
            Self::Remembered => "the datacenter has reached it before",
            Self::DefaultRoute => "the default route leads to the datacenter",
            Self::Route => "its route leads to the datacenter",
            Self::Named => "the configuration names it",
            Self::Inherited => "an earlier release chose it",
        }
    }
}

/// An address to advertise.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Choice {
    pub ip: IpAddr,
    /// The evidence for it.
    pub basis: Basis,
    /// The other addresses that the node could advertise, each with its interface.
    pub others: Vec<String>,
}

/// All that is known of the right address.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Hints {
    /// Whether the node listens on `0.0.0.0`, and so receives no IPv6.
    pub is_ipv4_only: bool,
    /// The address of the last run, with [`Basis::Inherited`] or [`Basis::Remembered`].
    pub past: Option<(IpAddr, Basis)>,
    /// Addresses that count only if this host has them.
    pub named: Vec<IpAddr>,
    /// Addresses of members of the datacenter.
    pub members: Vec<IpAddr>,
}

/// The source address of the route to an address. Connecting a UDP socket consults the routing table and
/// sends nothing.
fn route_source(to: IpAddr) -> Option<IpAddr> {
    let any: IpAddr = match to {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind(SocketAddr::new(any, 0)).ok()?;
    socket.connect(SocketAddr::new(to, 9)).ok()?;
    Some(socket.local_addr().ok()?.ip()).filter(|ip| is_reachable(*ip))
}

/// Source addresses of this host's default routes, IPv4 first.
pub fn default_route_sources() -> Vec<IpAddr> {
    ROUTE_PROBES.into_iter().filter_map(route_source).collect()
}

/// The address from which this host reaches other datacenters, given the `host:port` of their gateways.
pub fn outward(gateways: &[String]) -> Option<IpAddr> {
    let known = gateways.iter().flat_map(|text| text.parse::<SocketAddr>());
    let mut targets = known.map(|gateway| gateway.ip()).chain(ROUTE_PROBES);
    targets.find_map(route_source)
}

/// Whether an interface of this host has the address.
pub fn is_own(ip: IpAddr) -> bool {
    sockaddr::host(None).iter().any(|it| it.ip == ip)
}

/// The content of [`MACHINE_FILE`]. `basis` is `None` for a configured address. Earlier releases write two
/// words, and an inherited address keeps that form.
pub fn record(host_id: &str, ip: IpAddr, basis: Option<Basis>) -> String {
    match basis {
        Some(Basis::Inherited) => format!("{host_id} {ip}\n"),
        Some(basis) if basis >= Basis::Remembered => format!("{host_id} {ip} {CONFIRMED}\n"),
        _ => format!("{host_id} {ip} unconfirmed\n"),
    }
}

/// The address of the last run with this data directory, if that says anything about this one.
pub fn past(data_dir: &Path) -> Option<(IpAddr, Basis)> {
    match std::fs::read_to_string(data_dir.join(MACHINE_FILE)) {
        Ok(text) => match Vec::from_iter(text.split_whitespace())[..] {
            [_, ip] => Some((ip.parse().ok()?, Basis::Inherited)),
            [_, ip, CONFIRMED] => Some((ip.parse().ok()?, Basis::Remembered)),
            _ => None,
        },
        // Releases before 0.5.0 have no such file.
        Err(_) if data_dir.join("identity").exists() => {
            Some((route_source(ROUTE_PROBES[0])?, Basis::Inherited))
        }
        Err(_) => None,
    }
}

/// Chooses among the addresses of this host; `None`: it has none that others could reach.
pub fn find(hints: &Hints) -> Option<Choice> {
    choose(hints, &sockaddr::host(None), &route_source)
}

fn choose(
    hints: &Hints,
    interfaces: &[Interface],
    source_for: &dyn Fn(IpAddr) -> Option<IpAddr>,
) -> Option<Choice> {
    let is_receivable = |ip: &IpAddr| is_reachable(*ip) && (ip.is_ipv4() || !hints.is_ipv4_only);
    let is_here = |ip: &IpAddr| is_receivable(ip) && interfaces.iter().any(|it| it.ip == *ip);
    let defaults = Vec::from_iter(ROUTE_PROBES.into_iter().filter_map(source_for));

    // The best kind of address sorts first.
    let kind = |it: &Interface| {
        let is_internal = it.name == "lo"
            || INTERNAL_INTERFACES
                .iter()
                .any(|name| it.name.starts_with(name));
        (
            is_internal && !defaults.contains(&it.ip),
            it.ip.is_ipv6(),
            !sockaddr::is_private(it.ip),
        )
    };
    let is_usable = |it: &&Interface| is_receivable(&it.ip) && (it.up || defaults.contains(&it.ip));
    let mut usable = Vec::from_iter(interfaces.iter().filter(is_usable));
    usable.sort_by_key(|it| (kind(it), !defaults.contains(&it.ip)));

    // One stale entry among the members must not decide.
    let by_route = {
        let mut votes = BTreeMap::<IpAddr, usize>::new();
        let sources = hints.members.iter().filter_map(|ip| source_for(*ip));
        for source in sources.filter(is_receivable) {
            *votes.entry(source).or_default() += 1;
        }
        let basis = |ip: &IpAddr| match defaults.contains(ip) {
            true => Basis::DefaultRoute,
            false => Basis::Route,
        };
        let best = votes
            .iter()
            .max_by_key(|(ip, count)| (**count, ip.is_ipv4(), basis(ip)));
        best.map(|(ip, _)| (*ip, basis(ip)))
    };
    let by_kind = match usable[..] {
        [] => None,
        [first, second, ..] if kind(first) == kind(second) => Some((first.ip, Basis::Guess)),
        [first, ..] => Some((first.ip, Basis::OnlyOfItsKind)),
    };
    let past = hints.past.filter(|(ip, _)| is_here(ip));
    let named = hints.named.iter().copied().find(is_here);
    let all = [past, named.map(|ip| (ip, Basis::Named)), by_route, by_kind];
    let (ip, basis) = all.into_iter().flatten().max_by_key(|(_, basis)| *basis)?;
    let others = usable.iter().filter(|it| it.ip != ip);
    Some(Choice {
        ip,
        basis,
        others: others
            .map(|it| format!("{} on {}", it.ip, it.name))
            .collect(),
    })
}

fn is_reachable(ip: IpAddr) -> bool {
    !ip.is_unspecified() && !ip.is_loopback() && !sockaddr::link_local(ip)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `host` lists its addresses. A `*` marks that of a default route, and `@` precedes the name of an
    /// interface. An address has a route to those that begin with the same six characters.
    fn chosen(host: &str, hints: &Hints) -> Option<(String, Basis)> {
        let interface = |text: &str| {
            let (ip, name) = text.split_once('@').unwrap_or((text, "eth"));
            Interface {
                name: name.into(),
                ip: ip.trim_start_matches('*').parse().unwrap(),
                bits: 24,
                up: true,
                default: ip.starts_with('*'),
            }
        };
        let all = Vec::from_iter(host.split_whitespace().map(interface));
        let source_for = |to: IpAddr| {
            let start = |ip: IpAddr| String::from_iter(ip.to_string().chars().take(6));
            let near = all.iter().find(|it| start(it.ip) == start(to));
            let mut defaults = all.iter().filter(|it| it.default);
            near.or_else(|| defaults.find(|it| it.ip.is_ipv4() == to.is_ipv4()))
                .map(|it| it.ip)
        };
        choose(hints, &all, &source_for).map(|it| (it.ip.to_string(), it.basis))
    }

    fn ips(text: &str) -> Vec<IpAddr> {
        text.split_whitespace()
            .map(|ip| ip.parse().unwrap())
            .collect()
    }

    #[test]
    fn the_route_to_the_members_decides_and_then_the_only_private_address() {
        use Basis::*;
        for (host, members, expected, basis) in [
            ("*8.8.4.4 10.1.0.9", "10.1.0.1", "10.1.0.9", Route),
            ("*10.0.2.15 10.1.0.9", "10.1.0.1", "10.1.0.9", Route),
            ("*8.8.4.4 10.1.0.9", "9.9.9.9", "8.8.4.4", DefaultRoute),
            ("*8.8.4.4 10.1.0.9", "9.9.9.9 10.1.0.1", "10.1.0.9", Route),
            (
                "*8.8.4.4 10.1.0.9",
                "9.9.9.8 9.9.9.9 10.1.0.1",
                "8.8.4.4",
                DefaultRoute,
            ),
            ("*10.0.0.1 fd00:1::9", "fd00:1::1", "fd00:1::9", Route),
            ("*8.8.4.4 10.1.0.9", "", "10.1.0.9", OnlyOfItsKind),
            ("*8.8.4.4 172.17.0.1@docker0", "", "8.8.4.4", OnlyOfItsKind),
            (
                "127.0.0.1 172.17.0.1@docker0 *10.0.0.1@br-lan",
                "",
                "10.0.0.1",
                OnlyOfItsKind,
            ),
            (
                "127.0.0.1 10.0.0.1 fe80::1 ::1 *fd00::1",
                "",
                "10.0.0.1",
                OnlyOfItsKind,
            ),
            (
                "::1 fe80::1 fd00::1 *2001:4860::7",
                "",
                "fd00::1",
                OnlyOfItsKind,
            ),
            ("10.1.0.9 *10.0.2.15", "", "10.0.2.15", Guess),
            ("10.0.0.1 192.168.0.1", "9.9.9.9", "10.0.0.1", Guess),
        ] {
            let hints = Hints {
                members: ips(members),
                ..Hints::default()
            };
            assert_eq!(
                chosen(host, &hints),
                Some((expected.to_owned(), basis)),
                "{host}; {members}"
            );
        }
    }

    #[test]
    fn an_inherited_or_named_address_wins_while_the_host_has_it() {
        let hints = Hints {
            past: Some((ips("8.8.4.4")[0], Basis::Inherited)),
            named: ips("9.9.9.1 9.9.9.2"),
            members: ips("10.1.0.1"),
            ..Hints::default()
        };
        for (host, expected, basis) in [
            ("10.1.0.9 9.9.9.2 *8.8.4.4", "8.8.4.4", Basis::Inherited),
            ("10.1.0.9 9.9.9.2 *8.8.4.5", "9.9.9.2", Basis::Named),
            ("10.1.0.9 9.9.9.3 *8.8.4.5", "10.1.0.9", Basis::Route),
        ] {
            assert_eq!(chosen(host, &hints), Some((expected.to_owned(), basis)));
        }
    }

    #[test]
    fn no_address_is_chosen_that_others_cannot_reach() {
        let ipv4_only = Hints {
            is_ipv4_only: true,
            members: ips("fd00::2"),
            ..Hints::default()
        };
        assert_eq!(chosen("*fd00::1", &ipv4_only), None);
        for host in ["", "127.0.0.1 ::1 fe80::1 169.254.7.7"] {
            assert_eq!(chosen(host, &Hints::default()), None);
        }
    }

    #[test]
    fn the_next_start_knows_an_inherited_address_and_one_that_the_members_have_shown() {
        let (directory, ip) = (tempfile::tempdir().unwrap(), ips("8.8.4.4")[0]);
        assert_eq!(past(directory.path()), None);
        assert_eq!(record("id", ip, Some(Basis::Inherited)), "id 8.8.4.4\n");
        for (basis, expected) in [
            (Some(Basis::Inherited), Some(Basis::Inherited)),
            (Some(Basis::Route), Some(Basis::Remembered)),
            (Some(Basis::Remembered), Some(Basis::Remembered)),
            (Some(Basis::OnlyOfItsKind), None),
            (None, None),
        ] {
            std::fs::write(directory.path().join(MACHINE_FILE), record("id", ip, basis)).unwrap();
            assert_eq!(past(directory.path()), expected.map(|basis| (ip, basis)));
        }
    }
}
