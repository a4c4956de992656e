//! Puts the address that a client can reach into the rows of another datacenter.
//!
//! Load balancers read only `Service.Address` and `Service.Port`. The catalog's address may lead
//! nowhere from here, or to another machine.
//!
//! A row leads to an instance with that row's tags and metadata. Rows that are alike share the
//! service's address, and others get one of their own. A client that names the datacenter may be
//! monitoring, so each of its rows leads to that very instance. Other clients do not get a row that
//! refuses connections, while another one works.

mod labels;

use std::borrow::Cow;
use std::cell::LazyCell;
use std::net::IpAddr;

use causeway_api::render::Rendering;
use causeway_api::wan_address::{node_address, service_address};
use causeway_proto::catalog::{ServiceAddress, ServiceHealth};
use causeway_proto::member::Member;
use causeway_tunnel::host::Host;
use causeway_tunnel::{Addressing, RowAddress};

use self::labels::{Labels, are_alike};
use super::Call;

/// The reason of a response with instances for which the agent cannot listen.
pub(crate) const NO_ADDRESS: &str = "no-address";

/// How one client gets the instances of one datacenter.
pub(crate) struct Addresses<'a> {
    pub(crate) datacenter: &'a str,
    pub(crate) addressing: Addressing,
    /// Whether the client has not named the datacenter.
    pub(crate) is_chosen: bool,
    /// Whether `translate_wan_addrs` applies.
    pub(crate) translates: bool,
    /// Whether the client inspects the catalog, and connects to nothing.
    pub(crate) is_inventory: bool,
    /// The members of the agent's datacenter.
    pub(crate) members: &'a [Member],
}

fn endpoint(row: &ServiceHealth, translates: bool) -> Option<(&str, i32)> {
    Some(match service_address(row.service.as_ref()?, translates) {
        ("", port) => (node_address(row.node.as_ref()?, translates), port),
        own => own,
    })
}

impl<'a> Addresses<'a> {
    /// The rendering with the catalog's addresses, to which filters apply.
    pub(crate) fn of_catalog(&self) -> Rendering<'a> {
        Rendering {
            datacenter: self.datacenter,
            translate: self.translates,
            virtual_address: self.addressing.virtual_address(),
        }
    }

    /// Whether the client should get an address of the agent, which has none for it.
    pub(crate) fn is_lacking(&self) -> bool {
        self.is_chosen
            && matches!(
                self.addressing,
                Addressing::Unavailable(_) | Addressing::Unknown(_)
            )
    }

    /// Whether an address lies in the /24 or /64 network of a member, so that it leads to a machine here.
    fn is_nearby(&self, host: &str) -> bool {
        let Ok(address) = host.parse::<IpAddr>() else {
            return false;
        };
        self.members
            .iter()
            .any(|member| match (member.addr.ip(), address) {
                (own, other) if other.is_loopback() => !own.is_loopback(),
                (IpAddr::V4(own), IpAddr::V4(other)) => own.to_bits() >> 8 == other.to_bits() >> 8,
                (IpAddr::V6(own), IpAddr::V6(other)) => {
                    own.to_bits() >> 64 == other.to_bits() >> 64
                }
                _ => false,
            })
    }

    /// The rows as the client gets them. `selection`: the tunnel's name for them. `is_whole`: whether
    /// no instance is hidden from the client. `is_admitted`: whether connections may end at a row.
    pub(crate) async fn apply_all<'r>(
        &self,
        call: &Call<'_>,
        (selection, is_whole): (Option<Host>, bool),
        rows: &[&'r ServiceHealth],
        is_admitted: impl Fn(&ServiceHealth) -> bool,
    ) -> Vec<(Cow<'r, ServiceHealth>, Rendering<'a>)> {
        let is_ours = matches!(
            self.addressing,
            Addressing::Virtual(_) | Addressing::Listener(_)
        ) && (self.is_chosen || self.translates && !self.is_inventory);
        let may_share = || {
            is_whole
                && (rows.len() <= 1
                    || self.is_chosen && rows.windows(2).all(|two| are_alike(two[0], two[1])))
        };
        if !is_ours || may_share() {
            return rows
                .iter()
                .filter_map(|row| self.apply(row, &self.addressing))
                .collect();
        }

        let mut own = Vec::<RowAddress>::new();
        if let (Some(tunnel), Some(host)) = (call.asker().tunnel_to(self.datacenter), selection) {
            let is_exact = |row| !self.is_chosen || !is_admitted(row);
            let rows = Vec::from_iter(rows.iter().map(|row| (*row, is_exact(row))));
            // Boxed to keep the future of other queries small.
            own = Box::pin(tunnel.row_addresses(&host, &rows, call.tunnel_deadline())).await;
        }
        let common = LazyCell::new(|| Labels::common(rows));
        let offer = |at: usize| own.get(at).copied().unwrap_or_default();
        let works =
            |(at, row): (usize, &&ServiceHealth)| is_admitted(row) && !offer(at).is_refusing;
        let omits_refusing = self.is_chosen && rows.iter().enumerate().any(works);
        let shown = |(at, row): (usize, &&'r ServiceHealth)| match offer(at).address {
            _ if omits_refusing && offer(at).is_refusing && is_admitted(row) => None,
            Some(address) => self.apply(row, &Addressing::Virtual(address)),
            None if !self.is_chosen => self.apply(row, &Addressing::Direct),
            None => {
                let (mut row, rendering) = self.apply(row, &self.addressing)?;
                common.replace_those_of(row.to_mut());
                Some((row, rendering))
            }
        };
        rows.iter().enumerate().filter_map(shown).collect()
    }

    /// A row as the client gets it; `None`: its address would lead to the wrong machine.
    fn apply<'r>(
        &self,
        row: &'r ServiceHealth,
        addressing: &Addressing,
    ) -> Option<(Cow<'r, ServiceHealth>, Rendering<'a>)> {
        let unchanged = (Cow::Borrowed(row), self.of_catalog());
        let Some((host, port)) = endpoint(row, false) else {
            return Some(unchanged);
        };
        let has_wan_address = endpoint(row, self.translates).is_some_and(|wan| wan.0 != host);
        let needs_translation = self.translates && !has_wan_address && !self.is_inventory;
        let (address, usable_port) = match *addressing {
            _ if !self.is_chosen && !needs_translation => return Some(unchanged),
            Addressing::Direct => return Some(unchanged),
            Addressing::Unavailable(_) | Addressing::Unknown(_) => {
                // The client may have a route that the agent does not know of.
                let is_harmless = has_wan_address || !self.is_chosen || !self.is_nearby(host);
                return is_harmless.then_some(unchanged);
            }
            Addressing::Virtual(address) => (address, port),
            Addressing::Listener(at) => (*at.ip(), at.port().into()),
        };

        let mut row = row.clone();
        if let (Some(node), Some(service)) = (&mut row.node, &mut row.service) {
            node.address = node_address(node, self.translates).to_owned();
            let registered = ServiceAddress {
                address: host.to_owned(),
                port,
            };
            service
                .tagged_addresses
                .insert("catalog".to_owned(), registered);
            service.address = address.to_string();
            service.port = usable_port;
            if let Addressing::Listener(_) = addressing {
                // A listener has only one port.
                service.ports.clear();
            }
        }
        Some((
            Cow::Owned(row),
            Rendering {
                translate: false,
                ..self.of_catalog()
            },
        ))
    }
}

#[cfg(test)]
mod tests {
    use causeway_proto::catalog::{Node, Service};

    use super::*;

    #[test]
    fn a_row_has_an_address_that_the_client_can_reach_or_is_left_out() {
        let tunnel = Addressing::Virtual([127, 64, 0, 9].into());
        let listener = Addressing::Listener("172.17.0.1:1080".parse().unwrap());
        let failed = Addressing::Unavailable("the port is in use".into());
        for (addressing, circumstances, expected) in [
            (&Addressing::Direct, "chosen", "10.0.0.1:80"),
            (&tunnel, "chosen", "127.64.0.9:80"),
            (&tunnel, "chosen translates wan", "127.64.0.9:80"),
            (&listener, "chosen", "172.17.0.1:1080"),
            (&failed, "chosen", ""),
            (&failed, "chosen apart", "10.0.0.1:80"),
            (&failed, "chosen wan", ""),
            (&failed, "chosen translates wan", "192.0.2.1:80"),
            (&failed, "translates", "10.0.0.1:80"),
            (&tunnel, "", "10.0.0.1:80"),
            (&tunnel, "translates", "127.64.0.9:80"),
            (&tunnel, "translates wan", "192.0.2.1:80"),
            (&tunnel, "translates inventory", "10.0.0.1:80"),
        ] {
            let has = |word| circumstances.contains(word);
            let wan = has("wan").then(|| ("wan".to_owned(), "192.0.2.1".to_owned()));
            let row = ServiceHealth {
                node: Some(Node {
                    address: "10.0.0.1".into(),
                    tagged_addresses: wan.into_iter().collect(),
                    ..Node::default()
                }),
                service: Some(Service {
                    port: 80,
                    ..Service::default()
                }),
                checks: Vec::new(),
            };
            let addresses = Addresses {
                datacenter: "dc2",
                addressing: addressing.clone(),
                is_chosen: has("chosen"),
                translates: has("translates"),
                is_inventory: has("inventory"),
                members: &[Member {
                    name: "neighbour".into(),
                    addr: ([10, 0, u8::from(has("apart")), 7], 8301).into(),
                    tags: [].into(),
                    status: causeway_proto::member::MemberStatus::Alive,
                }],
            };
            let found = addresses.apply(&row, addressing).map(|(row, rendering)| {
                let (host, port) = endpoint(&row, rendering.translate).unwrap();
                format!("{host}:{port}")
            });
            assert_eq!(
                found.unwrap_or_default(),
                expected,
                "{addressing:?}, {circumstances}"
            );
        }
    }
}
