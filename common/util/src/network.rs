//! Networks in CIDR notation (RFC 4632), as Go reads them; addresses that clouds reserve.

use std::net::Ipv6Addr;

/// A network, as `10.0.0.0/8`.
pub use ipnet::IpNet as Network;

/// Parses `ADDRESS/BITS`. Refuses leading zeros, which `ipnet` itself accepts and other programs
/// read as octal numbers.
pub fn parse(text: &str) -> Option<Network> {
    let (address, bits) = text.trim().split_once('/')?;
    let bits = bits.bytes().all(|b| b.is_ascii_digit()).then_some(bits)?;
    Network::new(address.parse().ok()?, bits.parse().ok()?).ok()
}

/// Whether this address belongs to a service of a cloud for its instances, such as the one that
/// gives them their credentials. The IPv4 addresses of these services are link-local.
pub fn is_instance_service(ip: Ipv6Addr) -> bool {
    match ip.segments() {
        // AWS, with DNS and time.
        [0xfd00, 0x0ec2, ..] => true,
        // Google Cloud.
        [0xfd20, 0x00ce, 0, 0, 0, 0, 0, 0x0254] => true,
        // Oracle Cloud.
        [0xfd00, 0x00c1, 0, 0, 0, 0, 0xa9fe, 0xa9fe] => true,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::{is_instance_service, parse};

    #[test]
    fn instance_services_are_not_other_machines() {
        let is = |ip: &str| is_instance_service(ip.parse().unwrap());
        assert!(
            [
                "fd00:ec2::254",
                "fd00:ec2::23",
                "fd20:ce::254",
                "fd00:c1::a9fe:a9fe"
            ]
            .into_iter()
            .all(is)
        );
        assert!(
            !["fd00::254", "fd20:ce::1", "fd00:c1::1", "2001:db8::254"]
                .into_iter()
                .any(is)
        );
    }

    #[test]
    fn addresses_lie_in_their_network() {
        for (network, address, inside) in [
            ("10.0.0.0/8", "10.255.0.1", true),
            ("10.1.2.3/8", "10.255.0.1", true),
            ("10.0.0.0/8", "11.0.0.1", false),
            ("0.0.0.0/0", "192.0.2.1", true),
            ("192.0.2.1/32", "192.0.2.1", true),
            ("192.0.2.1/32", "192.0.2.2", false),
            ("fd00::/8", "fd12::1", true),
            ("::/0", "10.0.0.1", false),
        ] {
            let found = parse(network)
                .unwrap()
                .contains(&address.parse::<IpAddr>().unwrap());
            assert_eq!(found, inside, "{address} in {network}");
        }
        for bad in [
            "",
            "10.0.0.0",
            "10.0.0.0/33",
            "010.0.0.0/8",
            "10.0.0.0/+8",
            "x/8",
            "10.0.0.0/x",
            "10.0.0.0/",
        ] {
            assert_eq!(parse(bad), None, "{bad}");
        }
    }
}
