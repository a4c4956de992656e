//! Header of the PROXY protocol, version 2, which tells a service the caller's address.
//!
//! <https://www.haproxy.org/download/2.6/doc/proxy-protocol.txt>, section 2.2.

use std::net::{IpAddr, SocketAddr, SocketAddrV4};

const SIGNATURE: &[u8; 12] = b"\r\n\r\n\0\r\nQUIT\n";
/// Version 2, command PROXY.
const PROXIED: u8 = 0x21;
const TCP_OVER_IPV4: u8 = 0x11;
const TCP_OVER_IPV6: u8 = 0x21;

/// The header for a connection from `caller` to `service`. Both addresses get the family of the
/// service's.
pub(super) fn encode(caller: SocketAddrV4, service: SocketAddr) -> Vec<u8> {
    let (family, addresses) = match service.ip().to_canonical() {
        IpAddr::V4(ip) => (TCP_OVER_IPV4, [caller.ip().octets(), ip.octets()].concat()),
        IpAddr::V6(ip) => (
            TCP_OVER_IPV6,
            [caller.ip().to_ipv6_mapped().octets(), ip.octets()].concat(),
        ),
    };
    // Two addresses and two ports: at most 36 bytes.
    let len = u16::try_from(addresses.len() + 4).unwrap_or_default();
    let mut header = [
        SIGNATURE.as_slice(),
        &[PROXIED, family],
        &len.to_be_bytes(),
        &addresses,
    ]
    .concat();
    header.extend(
        [caller.port(), service.port()]
            .into_iter()
            .flat_map(u16::to_be_bytes),
    );
    header
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_are_as_the_protocol_has_them() {
        let caller = "127.64.1.2:4660".parse().unwrap();
        let header = encode(caller, "10.0.0.7:5432".parse().unwrap());
        let expected = [
            0x21, 0x11, 0, 12, 127, 64, 1, 2, 10, 0, 0, 7, 0x12, 0x34, 0x15, 0x38,
        ];
        assert_eq!(
            (&header[..12], &header[12..]),
            (&b"\r\n\r\n\0\r\nQUIT\n"[..], &expected[..])
        );
        let header = encode(caller, "[fd00::7]:5432".parse().unwrap());
        assert_eq!(
            (header.len(), &header[12..16], &header[26..32]),
            (52, &[0x21, 0x21, 0, 36][..], &[255, 255, 127, 64, 1, 2][..])
        );
    }
}
