//! Virtual addresses of remote services and nodes.
//!
//! Every agent computes the same address for a name, so programs may pass addresses between
//! machines. They lie in 127.64.0.0/10, which needs no setup and no privileges, and does not
//! collide with 127.0.0.1 and its usual neighbours. Two names may share an address (the chance is 1
//! in 8 with 1,000 names). Only if their ports collide as well, a service gets a [`salted`] one.

use std::net::{IpAddr, Ipv4Addr};

use causeway_proto::virtual_address::{NAME_HASH_BITS, NETWORK, hash};
use causeway_util::network::is_instance_service;
use prost::Message;

use crate::host::Host;

/// Local port to which a firewall rule redirects connections to virtual addresses.
pub const REDIRECT_PORT: u16 = 8444;
/// Belongs to no name. A connection to it shows whether that rule exists.
pub const PROBE_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 64, 0, 0);

/// The network of all virtual addresses.
pub fn network() -> String {
    format!("{}/{}", Ipv4Addr::from(NETWORK), 32 - NAME_HASH_BITS)
}

/// Whether an address lies in the network of virtual addresses.
pub fn is_virtual(ip: Ipv4Addr) -> bool {
    u32::from(ip) >> NAME_HASH_BITS == NETWORK >> NAME_HASH_BITS
}

/// Whether no service can have the address. Clouds give out credentials at link-local addresses,
/// and a virtual address would lead on to a third datacenter.
pub(crate) fn is_reserved(ip: IpAddr) -> bool {
    let is_special = match ip {
        IpAddr::V4(ip) => ip.is_link_local() || ip.is_broadcast() || is_virtual(ip),
        IpAddr::V6(ip) => ip.is_unicast_link_local() || is_instance_service(ip),
    };
    is_special || ip.is_unspecified() || ip.is_multicast()
}

/// The address of a service or node. Services see the address of the caller's node, and may connect
/// back to it.
pub fn of(host: &Host) -> Ipv4Addr {
    salted(host, 0)
}

/// A further address of a name. The salt 0 gives its usual one.
pub fn salted(host: &Host, salt: u8) -> Ipv4Addr {
    let mut suffix = Vec::new();
    if let Some(scope) = &host.scope {
        suffix.push(0);
        suffix.extend(scope.encode_to_vec());
    }
    if salt > 0 {
        suffix.extend([0xff, salt]);
    }
    hash(host.kind.as_str(), &host.datacenter, &host.name, &suffix)
}

#[cfg(test)]
mod tests {
    use causeway_proto::selector::{Selector, normalized};

    use super::*;
    use crate::host::Kind;

    fn of_service(datacenter: &str, service: &str) -> Ipv4Addr {
        of(&Host::new(datacenter, Kind::Service, service))
    }

    /// Programs store these addresses in their configuration, so no release may change them.
    #[test]
    fn addresses_stay_the_same() {
        assert_eq!(of_service("dc2", "db"), of_service("DC2", "DB"));
        let text = |dc, name| of_service(dc, name).to_string();
        assert_eq!(
            [text("dc1", "db"), text("dc2", "db"), text("dc2", "web")],
            ["127.94.17.98", "127.79.46.247", "127.111.52.67"]
        );
        assert_ne!(
            super::of(&Host::new("dc2", Kind::Node, "db")),
            of_service("dc2", "db")
        );
    }

    #[test]
    fn each_selection_has_an_address_of_its_own() {
        let tagged = |subset: &str, tags: &[&str]| {
            let selector = Selector {
                tags: normalized(tags),
                ..Selector::default()
            };
            of(&Host::selection("dc2", "db", subset, selector)).to_string()
        };
        assert_eq!(tagged("", &[]), "127.79.46.247", "that of the plain name");
        assert_eq!(tagged("", &["a", "B", "a"]), tagged("", &["b", "a"]));
        assert_eq!(
            [
                tagged("", &["primary"]),
                tagged("", &["replica"]),
                tagged("v1", &[])
            ],
            ["127.120.130.33", "127.101.142.60", "127.81.52.6"]
        );
    }

    #[test]
    fn the_network_holds_them() {
        assert_eq!(
            (network(), PROBE_ADDRESS),
            ("127.64.0.0/10".to_owned(), Ipv4Addr::from(NETWORK))
        );
    }

    #[test]
    fn addresses_leave_the_usual_loopback_alone() {
        for n in 0..1000 {
            let [first, second, ..] = of_service("dc1", &n.to_string()).octets();
            assert!(first == 127 && (64..128).contains(&second));
        }
    }
}
