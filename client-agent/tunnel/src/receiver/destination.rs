//! Addresses to which connections of other datacenters may lead.
//!
//! Whoever may register an exported service chooses its address and port. That is a smaller
//! permission than connecting to anything that this machine can reach, so the catalog alone never
//! decides. An address must also be confirmed by this agent's own registry, by gossip, or by
//! `networks` in the export.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use causeway_proto::catalog::{Service, ServiceHealth};
use causeway_proto::member::Member;
use causeway_util::network::Network;

use crate::address;
use crate::instances::registered_ports;

/// Why an address is allowed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Basis {
    /// The instance is registered with this agent, and the address belongs to this machine.
    OwnService,
    /// The instance is on another live member, and the address is the one that the member
    /// advertises.
    Member,
    /// The export names a network with this address.
    Network(IpAddr),
}

/// Why an address is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum DestinationError {
    /// No service can have such an address.
    #[error("connections never lead to link-local, multicast, unspecified or virtual addresses")]
    Reserved,
    /// A Causeway process listens there.
    #[error("connections never lead to a port of Causeway itself")]
    OwnPort,
    /// The instance would be a way around the exports of another service.
    #[error(
        "another service of that agent has this port, and is not exported to the caller; export \
         both, or register both with one token"
    )]
    OtherService,
    /// IPv6 has no other loopback address to give the caller.
    #[error(
        "a service at ::1 would take the caller for a local one; register it at 127.0.0.1, or add \
         ::1/128 to \"networks\" in the block of \"exports\""
    )]
    Ipv6Loopback,
    /// Only the catalog says that the service is there.
    #[error(
        "the address does not belong to an agent that has the service; to allow it, add it to \
         \"networks\" in the block of \"exports\""
    )]
    Unconfirmed,
}

/// The knowledge of the node that connects, apart from the catalog.
#[derive(Debug, Clone, Copy)]
pub(super) struct Surroundings<'a> {
    /// Name of this node.
    pub(super) node: &'a str,
    /// Members of this datacenter, this node included.
    pub(super) members: &'a [Member],
    /// The service in this agent's registry that has the ID of the instance.
    pub(super) registered: Option<&'a Service>,
    /// Services of other owners in that registry, to which the caller may not connect.
    pub(super) closed: &'a [Service],
    /// The networks that the export names.
    pub(super) networks: &'a [Network],
}

impl Surroundings<'_> {
    /// Decides whether a connection to the instance may go to `to`. `is_local`: whether that is an
    /// address of this machine.
    pub(super) fn check(
        &self,
        instance: &ServiceHealth,
        to: SocketAddr,
        is_local: bool,
    ) -> Result<Basis, DestinationError> {
        let ip = to.ip().to_canonical();
        if address::is_reserved(ip) {
            return Err(DestinationError::Reserved);
        }
        if self.is_port_of_member(SocketAddr::new(ip, to.port()), is_local) {
            return Err(DestinationError::OwnPort);
        }

        if ip.is_ipv6() && ip.is_loopback() {
            let allowed = in_networks(self.networks, ip).then_some(Basis::Network(ip));
            return allowed.ok_or(DestinationError::Ipv6Loopback);
        }

        let node = instance.node.as_ref().map_or("", |node| node.name.as_str());
        if node.eq_ignore_ascii_case(self.node) {
            if is_local
                && self
                    .closed
                    .iter()
                    .flat_map(registered_ports)
                    .any(|port| port == to.port())
            {
                return Err(DestinationError::OtherService);
            }
            let is_registered = self
                .registered
                .zip(instance.service.as_ref())
                .is_some_and(|(a, b)| is_same(a, b));
            if is_local && is_registered {
                return Ok(Basis::OwnService);
            }
        } else if self.address_of(node) == Some(ip) {
            // A member has a loopback address only where all share one machine.
            if !ip.is_loopback()
                || self
                    .address_of(self.node)
                    .is_some_and(|own| own.is_loopback())
            {
                return Ok(Basis::Member);
            }
        }
        if in_networks(self.networks, ip) {
            Ok(Basis::Network(ip))
        } else {
            Err(DestinationError::Unconfirmed)
        }
    }

    fn live(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| member.is_alive())
    }

    fn address_of(&self, node: &str) -> Option<IpAddr> {
        self.live()
            .find(|member| member.name.eq_ignore_ascii_case(node))
            .map(|member| member.ip().to_canonical())
    }

    fn is_port_of_member(&self, to: SocketAddr, is_local: bool) -> bool {
        let own = self.address_of(self.node);
        let is_on_that_machine = |member: &&Member| {
            let ip = member.ip().to_canonical();
            ip == to.ip() || (is_local && (ip.is_loopback() || Some(ip) == own))
        };
        let matches = |at: SocketAddr| {
            at.port() == to.port()
                && (at.ip().is_unspecified() || at.ip().to_canonical() == to.ip())
        };
        self.live()
            .filter(is_on_that_machine)
            .flat_map(Member::listeners)
            .any(matches)
    }
}

/// Whether one of the networks has the address. A network that merely includes the loopback
/// addresses, as `0.0.0.0/0` does, does not allow them.
pub(super) fn in_networks(networks: &[Network], ip: IpAddr) -> bool {
    networks.iter().any(|network| {
        network.contains(&ip) && (!ip.is_loopback() || network.network().is_loopback())
    })
}

/// Whether the catalog's entry has the name and the address of the registered service, and no other
/// ports.
fn is_same(registered: &Service, listed: &Service) -> bool {
    let ports: BTreeSet<u16> = registered_ports(registered).collect();
    registered.name == listed.name
        && registered.address == listed.address
        && registered_ports(listed).all(|port| ports.contains(&port))
}

#[cfg(test)]
mod tests {
    use causeway_agent::views::fake::instance;
    use causeway_proto::member::{MemberStatus, tag};
    use causeway_util::network;

    use super::DestinationError::{Ipv6Loopback, OwnPort, Reserved, Unconfirmed};
    use super::*;

    fn member(name: &str, ip: &str, listeners: &str, status: MemberStatus) -> Member {
        let tags = [(tag::LISTENERS.to_owned(), listeners.to_owned())].into();
        Member {
            name: name.to_owned(),
            addr: format!("{ip}:8301").parse().unwrap(),
            tags,
            status,
        }
    }

    /// Decides at the node `gw`, which has registered `db` at port 5432, for an instance of `db`
    /// that the catalog has on `node`.
    fn check(node: &str, to: &str, networks: &[&str]) -> Result<Basis, DestinationError> {
        let members = [
            member("gw", "10.0.0.1", "8303,127.0.0.1:8500", MemberStatus::Alive),
            member("beside", "10.0.0.1", "127.0.0.1:8501", MemberStatus::Alive),
            member("db-1", "10.0.0.2", "8500,127.0.0.1:53", MemberStatus::Alive),
            member("odd", "127.0.0.1", "", MemberStatus::Alive),
            member("gone", "10.0.0.3", "", MemberStatus::Failed),
        ];
        let to: SocketAddr = to.parse().unwrap();
        let registered = instance("gw", "10.0.0.1", "db", "db", 5432).service;
        let networks: Vec<Network> = networks
            .iter()
            .map(|text| network::parse(text).unwrap())
            .collect();
        let around = Surroundings {
            node: "gw",
            members: &members,
            registered: registered.as_ref(),
            closed: &[],
            networks: &networks,
        };

        let ip = to.ip().to_canonical();
        let listed = instance(node, &ip.to_string(), "db", "db", i32::from(to.port()));
        around.check(&listed, to, ip.is_loopback() || ip == members[0].ip())
    }

    #[test]
    fn the_catalog_alone_confirms_no_address() {
        for (node, to, expected) in [
            ("GW", "127.0.0.1:5432", Ok(Basis::OwnService)),
            ("gw", "10.0.0.1:5432", Ok(Basis::OwnService)),
            ("db-1", "10.0.0.2:5432", Ok(Basis::Member)),
            ("db-1", "10.0.0.2:53", Ok(Basis::Member)),
            // This agent has not registered that port, and its service is not on another machine.
            ("gw", "127.0.0.1:7001", Err(Unconfirmed)),
            ("gw", "10.0.0.1:7001", Err(Unconfirmed)),
            ("gw", "10.0.0.2:5432", Err(Unconfirmed)),
            ("db-1", "127.0.0.1:5432", Err(Unconfirmed)),
            ("db-1", "[::ffff:127.0.0.1]:5432", Err(Unconfirmed)),
            ("db-1", "10.0.0.9:5432", Err(Unconfirmed)),
            ("external", "127.0.0.1:5432", Err(Unconfirmed)),
            ("external", "10.0.0.2:5432", Err(Unconfirmed)),
            ("odd", "127.0.0.1:5432", Err(Unconfirmed)),
            ("gone", "10.0.0.3:5432", Err(Unconfirmed)),
        ] {
            assert_eq!(check(node, to, &[]), expected, "{node} at {to}");
        }
    }

    #[test]
    fn networks_allow_other_addresses_and_loopback_only_by_name() {
        let allowed = |ip: &str| Ok(Basis::Network(ip.parse().unwrap()));
        assert_eq!(
            check("external", "10.0.0.9:5432", &["10.0.0.0/24"]),
            allowed("10.0.0.9")
        );
        assert_eq!(
            check("external", "10.0.1.9:5432", &["10.0.0.0/24"]),
            Err(Unconfirmed)
        );
        assert_eq!(
            check("external", "127.0.0.1:5432", &["0.0.0.0/0"]),
            Err(Unconfirmed)
        );
        assert_eq!(
            check("external", "[::1]:5432", &["::/0"]),
            Err(Ipv6Loopback)
        );
        assert_eq!(check("gw", "[::1]:5432", &[]), Err(Ipv6Loopback));
        assert_eq!(check("gw", "[::1]:5432", &["::1/128"]), allowed("::1"));
        assert_eq!(
            check("external", "127.0.0.1:5432", &["127.0.0.1/32"]),
            allowed("127.0.0.1")
        );
    }

    #[test]
    fn nothing_allows_ports_of_members_or_reserved_addresses() {
        let all = ["0.0.0.0/0", "::/0", "127.0.0.0/8"];
        let ports = [
            "127.0.0.1:8500",
            "[::ffff:127.0.0.1]:8500",
            "127.0.0.1:8501",
            "127.0.0.9:8303",
            "10.0.0.2:8500",
            "10.0.0.2:8301",
        ];
        for to in ports {
            for node in ["gw", "db-1", "external"] {
                assert_eq!(check(node, to, &all), Err(OwnPort), "{node} at {to}");
            }
        }
        for ip in [
            "0.0.0.0",
            "169.254.0.7",
            "224.0.0.1",
            "127.79.46.247",
            "[fe80::1]",
            "[fd00:ec2::7]",
            "[::]",
        ] {
            assert_eq!(
                check("gw", &format!("{ip}:5432"), &all),
                Err(Reserved),
                "{ip}"
            );
        }
    }
}
