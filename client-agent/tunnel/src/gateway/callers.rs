//! Rules of a gateway for the machines of its own datacenter that open connections to other
//! datacenters.

use std::net::IpAddr;

use causeway_proto::member::Member;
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

        let Some(node) = node else {
            return Ok(());
        };
        if address.is_loopback() {
            return Ok(());
        }
        let mut there = members_at(address, members).peekable();
        if there.peek().is_none() || there.any(|member| member.name.eq_ignore_ascii_case(node)) {
            return Ok(());
        }
        Err(CallerError::Name {
            address,
            node: node.to_owned(),
        })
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
        let member = |name: &str, ip: &str| Member {
            name: name.to_owned(),
            addr: format!("{ip}:8301").parse().unwrap(),
            tags: Default::default(),
            status: MemberStatus::Alive,
        };
        vec![member("web", "10.0.0.1"), member("db", "10.0.0.2")]
    }

    #[test]
    fn a_member_connects_under_its_own_name_from_an_allowed_network() {
        let rules = CallerRules {
            networks: network::parse("10.0.0.0/24").map(|n| vec![n]),
        };
        let check = |ip: &str, node| rules.check(ip.parse().unwrap(), node, &members());
        assert_eq!(
            [check("10.0.0.1", Some("WEB")), check("10.0.0.1", None)],
            [Ok(()), Ok(())]
        );
        assert_eq!(
            check("10.0.0.9", Some("web")),
            Ok(()),
            "a second address of the agent"
        );
        assert!(matches!(
            check("10.0.0.1", Some("db")),
            Err(CallerError::Name { .. })
        ));
        assert!(matches!(
            check("10.0.1.1", None),
            Err(CallerError::Network(_))
        ));
    }
}
