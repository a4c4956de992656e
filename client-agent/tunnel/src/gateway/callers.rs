//! Rules of a gateway for the machines of its own datacenter that open connections to other
//! datacenters.

use std::net::IpAddr;

use causeway_proto::member::{Member, tag};
use causeway_util::network::Network;

/// Why a machine may not open connections.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CallerError {
    /// Its address is outside the configured networks.
    #[error(
        "{0} may not connect to other datacenters: add its network to \"gateway.connect_from\" on \
         the gateways"
    )]
    Network(IpAddr),
    /// It gave the name of another node.
    #[error("{address} belongs to another member than {node:?}")]
    Name {
        /// Its address.
        address: IpAddr,
        /// The name that it gave.
        node: String,
    },
}

/// The configured rules.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CallerRules {
    /// Networks from which machines may connect; `None`: all.
    pub networks: Option<Vec<Network>>,
    /// Whether members of release 0.2.0, which send no token, may connect.
    pub allows_old_agents: bool,
}

impl CallerRules {
    /// Checks the address of a caller, and the node name that it gives for a new flow. An address
    /// that no member advertises proves nothing about the name, since an agent may have several.
    /// Neither does a loopback address, which several members may share.
    pub fn check(
        &self,
        address: IpAddr,
        node: Option<&str>,
        members: &[Member],
    ) -> Result<(), CallerError> {
        if self
            .networks
            .as_ref()
            .is_some_and(|networks| !networks.iter().any(|network| network.contains(&address)))
        {
            return Err(CallerError::Network(address));
        }

        let Some(node) = node.filter(|_| !address.is_loopback()) else {
            return Ok(());
        };
        let mut there = members_at(address, members).peekable();
        match there.peek().is_none() || there.any(|member| member.name.eq_ignore_ascii_case(node)) {
            true => Ok(()),
            false => Err(CallerError::Name {
                address,
                node: node.to_owned(),
            }),
        }
    }

    /// The name of the caller, if it needs no token since it runs a release that cannot send one.
    pub fn exempted<'a>(
        &self,
        address: IpAddr,
        node: Option<&str>,
        members: &'a [Member],
    ) -> Option<&'a str> {
        let is_it = |member: &&Member| {
            !member.tags.contains_key(tag::LISTENERS)
                && node.is_none_or(|node| member.name.eq_ignore_ascii_case(node))
        };
        let member = members_at(address, members)
            .find(is_it)
            .filter(|_| self.allows_old_agents)?;
        Some(&member.name)
    }
}

/// The live members from which a connection with this source address may come.
fn members_at(address: IpAddr, members: &[Member]) -> impl Iterator<Item = &Member> {
    members.iter().filter(move |member| {
        let ip = member.ip().to_canonical();
        member.is_alive() && (ip == address || (ip.is_loopback() && address.is_loopback()))
    })
}

#[cfg(test)]
mod tests {
    use causeway_proto::member::MemberStatus;
    use causeway_util::network;

    use super::*;

    fn members() -> Vec<Member> {
        let member = |name: &str, ip: &str, tag: &str| Member {
            name: name.to_owned(),
            addr: format!("{ip}:8301").parse().unwrap(),
            tags: [(tag.to_owned(), "8301".to_owned())].into(),
            status: MemberStatus::Alive,
        };
        vec![
            member("new", "10.0.0.1", tag::LISTENERS),
            member("old", "10.0.0.2", tag::PORT),
        ]
    }

    #[test]
    fn a_member_connects_under_its_own_name_from_an_allowed_network() {
        let rules = CallerRules {
            networks: network::parse("10.0.0.0/24").map(|n| vec![n]),
            ..CallerRules::default()
        };
        let check = |ip: &str, node| rules.check(ip.parse().unwrap(), node, &members());
        assert_eq!(
            [check("10.0.0.1", Some("NEW")), check("10.0.0.1", None)],
            [Ok(()), Ok(())]
        );
        assert_eq!(
            check("10.0.0.9", Some("new")),
            Ok(()),
            "a second address of the agent"
        );
        assert!(matches!(
            check("10.0.0.1", Some("old")),
            Err(CallerError::Name { .. })
        ));
        assert!(matches!(
            check("10.0.1.1", None),
            Err(CallerError::Network(_))
        ));
    }

    #[test]
    fn only_members_of_the_earlier_release_need_no_token() {
        let members = members();
        let exempted = |allows_old_agents, ip: &str, node| {
            CallerRules {
                networks: None,
                allows_old_agents,
            }
            .exempted(ip.parse().unwrap(), node, &members)
        };
        assert_eq!(
            [
                exempted(true, "10.0.0.2", Some("old")),
                exempted(true, "10.0.0.2", None)
            ],
            [Some("old"); 2]
        );
        assert_eq!(exempted(false, "10.0.0.2", Some("old")), None);
        for (ip, node) in [
            ("10.0.0.1", "new"),
            ("10.0.0.1", "old"),
            ("10.0.0.9", "old"),
            ("10.0.0.2", "new"),
        ] {
            assert_eq!(exempted(true, ip, Some(node)), None, "{node} at {ip}");
        }
    }
}
