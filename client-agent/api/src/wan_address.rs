//! Addresses of another datacenter's nodes and services (`translate_wan_addrs`): the `wan` address
//! if there is one.

use causeway_proto::catalog::{Node, Service};

/// A node's address.
pub fn node_address(node: &Node, translate: bool) -> &str {
    match node.tagged_addresses.get("wan") {
        Some(wan) if translate && !wan.is_empty() => wan,
        _ => &node.address,
    }
}

/// A service's address (empty: its node's) and port. Both are internal or both external.
pub fn service_address(service: &Service, translate: bool) -> (&str, i32) {
    let wan = |name: &str| {
        service
            .tagged_addresses
            .get(name)
            .filter(|a| !a.address.is_empty())
    };
    match wan("wan").or_else(|| wan("wan_ipv4")).filter(|_| translate) {
        Some(a) => (&a.address, if a.port == 0 { service.port } else { a.port }),
        None => (&service.address, service.port),
    }
}

/// The tagged address of one family, for a client that cannot use the main address. An instance
/// with an address of its own does not listen at those of its node.
pub fn address_of_family<'a>(
    node: &'a Node,
    service: Option<&'a Service>,
    translate: bool,
    is_ipv6: bool,
) -> Option<&'a str> {
    let [lan, wan] = if is_ipv6 {
        ["lan_ipv6", "wan_ipv6"]
    } else {
        ["lan_ipv4", "wan_ipv4"]
    };
    let uses_node = service.is_none_or(|service| service_address(service, translate).0.is_empty());
    // Whoever needs an external address cannot reach the internal one of the other family.
    let is_internal = match service.filter(|_| !uses_node) {
        Some(service) => service_address(service, translate).0 == service.address,
        None => node_address(node, translate) == node.address,
    };
    let tags = || {
        translate
            .then_some(wan)
            .into_iter()
            .chain(is_internal.then_some(lan))
    };
    let own = tags().filter_map(|tag| Some(&service?.tagged_addresses.get(tag)?.address));
    let inherited = tags()
        .filter_map(|tag| node.tagged_addresses.get(tag))
        .filter(|_| uses_node);
    own.chain(inherited)
        .map(String::as_str)
        .find(|address| !address.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_datacenters_get_the_second_family_only_where_they_can_reach_it() {
        let mut node = Node {
            address: "10.0.0.1".into(),
            ..Node::default()
        };
        for (tag, address, expected) in [
            ("lan_ipv6", "fd00::1", Some("fd00::1")),
            ("wan", "192.0.2.1", None),
            ("wan_ipv6", "2001:db8::1", Some("2001:db8::1")),
        ] {
            node.tagged_addresses.insert(tag.into(), address.into());
            for service in [None, Some(&Service::default())] {
                assert_eq!(address_of_family(&node, service, true, true), expected);
                assert_eq!(
                    address_of_family(&node, service, false, true),
                    Some("fd00::1")
                );
            }
        }
    }
}
