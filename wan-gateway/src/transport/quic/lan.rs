//! Forwards QUIC packets between the gateways of one datacenter, so that each can be reached at a
//! shared address.
//!
//! Behind a load balancer or port forwarding, a client's packets may arrive at any gateway. Their
//! [`ServerId`] names the right one. The receiving gateway forwards them as datagrams of a QUIC
//! connection between the two (packet forwarding). Responses return the same way, since the client
//! accepts them from the shared address only.
//!
//! QUIC sees such a client under a virtual address ([`Via`]), which leads back to the forwarding
//! gateway.

pub(crate) mod forwarder;

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4, SocketAddrV6};

use bytes::{BufMut, Bytes, BytesMut};

use crate::transport::server_id::ServerId;

/// Prefix of virtual addresses of IPv4 clients, from the range for local use (RFC 4193).
const VIRTUAL_ADDRESS_PREFIX: [u8; 4] = [0xfd, 0x63, 0x77, 0x73];
/// Flow label of virtual addresses of IPv6 clients; packets from the network have 0.
const VIRTUAL_FLOW_LABEL: u32 = 0x6377_7300;
/// Most clients in [`Arrivals`].
const MAX_CLIENTS: usize = 4096;

/// A client whose packets arrive through another gateway.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Via {
    pub(crate) gateway: ServerId,
    pub(crate) client: SocketAddr,
}

impl Via {
    /// The client's virtual address. For an IPv6 client the scope ID holds the gateway.
    pub(crate) fn address(self) -> SocketAddr {
        let ([p, q, r, s], [a, b, c, d]) = (VIRTUAL_ADDRESS_PREFIX, self.gateway.0);
        match self.client {
            SocketAddr::V4(client) => {
                let [w, x, y, z] = client.ip().octets();
                let ip = Ipv6Addr::from([p, q, r, s, a, b, c, d, 0, 0, 0, 0, w, x, y, z]);
                SocketAddr::new(ip.into(), client.port())
            }
            SocketAddr::V6(client) => SocketAddrV6::new(
                *client.ip(),
                client.port(),
                VIRTUAL_FLOW_LABEL,
                u32::from_be_bytes(self.gateway.0),
            )
            .into(),
        }
    }

    /// Decodes a virtual address; `None`: a real address.
    pub(crate) fn of(address: SocketAddr) -> Option<Self> {
        let SocketAddr::V6(address) = address else {
            return None;
        };
        if address.flowinfo() == VIRTUAL_FLOW_LABEL {
            let gateway = ServerId(address.scope_id().to_be_bytes());
            return Some(Self {
                gateway,
                client: SocketAddr::new((*address.ip()).into(), address.port()),
            });
        }
        let [p, q, r, s, a, b, c, d, _, _, _, _, w, x, y, z] = address.ip().octets();
        let client = SocketAddrV4::new(Ipv4Addr::new(w, x, y, z), address.port());
        ([p, q, r, s] == VIRTUAL_ADDRESS_PREFIX).then_some(Self {
            gateway: ServerId([a, b, c, d]),
            client: client.into(),
        })
    }

    /// Whether QUIC can validate the address by a Retry token. It compares the whole address with
    /// the token, which does not hold all of it.
    pub(crate) fn may_retry(address: SocketAddr) -> bool {
        Self::of(address).is_none_or(|via| via.client.is_ipv4())
    }
}

/// The client's real address.
pub(crate) fn client(address: SocketAddr) -> SocketAddr {
    Via::of(address).map_or(address, |via| via.client)
}

/// Local addresses at which packets for other gateways arrived, by client. Responses have to come
/// from there: for an anycast address, the kernel would choose another one.
#[derive(Debug, Default)]
pub(crate) struct Arrivals(HashMap<SocketAddr, IpAddr>);

impl Arrivals {
    pub(crate) fn note(&mut self, client: SocketAddr, at: IpAddr) {
        if self.0.len() >= MAX_CLIENTS && !self.0.contains_key(&client) {
            // Each is noted again with its next packet.
            self.0.clear();
        }
        self.0.insert(client, at);
    }

    /// `None`: unknown, so the kernel chooses.
    pub(crate) fn of(&self, client: SocketAddr) -> Option<IpAddr> {
        self.0.get(&client).copied()
    }
}

/// A packet that is forwarded between two gateways.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ForwardedPacket {
    /// Received from this client, for the gateway at the other end.
    From(SocketAddr, Bytes),
    /// To be sent to this client by the gateway at the other end.
    To(SocketAddr, Bytes),
}

/// Length of the header in bytes: direction and address family, address, port.
const HEAD_V4: usize = 7;
const HEAD_V6: usize = 19;
/// Added to the direction for IPv6 addresses. Older releases drop such packets.
const V6: u8 = 2;

impl ForwardedPacket {
    pub(crate) fn encode(from: bool, client: SocketAddr, packet: &[u8]) -> Bytes {
        let mut out = BytesMut::with_capacity(HEAD_V6 + packet.len());
        match client.ip() {
            IpAddr::V4(ip) => {
                out.put_u8(u8::from(from));
                out.put_slice(&ip.octets());
            }
            IpAddr::V6(ip) => {
                out.put_u8(u8::from(from) + V6);
                out.put_slice(&ip.octets());
            }
        }
        out.put_u16(client.port());
        out.put_slice(packet);
        out.freeze()
    }

    /// Decodes a packet; `None`: invalid.
    pub(crate) fn decode(mut datagram: Bytes) -> Option<Self> {
        let kind = *datagram.first()?;
        let (ip, port): (IpAddr, [u8; 2]) = if kind < V6 {
            let [_, a, b, c, d, port @ ..] = *datagram.first_chunk::<HEAD_V4>()?;
            ([a, b, c, d].into(), port)
        } else {
            let [_, ip @ .., e, f] = *datagram.first_chunk::<HEAD_V6>()?;
            (<[u8; 16]>::into(ip), [e, f])
        };
        let client = SocketAddr::new(ip, u16::from_be_bytes(port));
        let packet = datagram.split_off(if kind < V6 { HEAD_V4 } else { HEAD_V6 });
        match kind {
            0 | V6 => Some(Self::To(client, packet)),
            1 | 3 => Some(Self::From(client, packet)),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLIENTS: [&str; 2] = ["198.51.100.7:40001", "[2001:db8::7]:40001"];

    #[test]
    fn clients_behind_another_gateway_have_an_address() {
        for client in CLIENTS {
            let client: SocketAddr = client.parse().unwrap();
            let via = Via {
                gateway: ServerId::of("s2"),
                client,
            };
            assert_eq!(Via::of(via.address()), Some(via));
            assert_eq!(super::client(via.address()), client);
            assert_eq!(Via::may_retry(via.address()), client.is_ipv4());
            assert_ne!(
                via.address(),
                Via {
                    gateway: ServerId::of("s3"),
                    client
                }
                .address()
            );
        }
        for other in ["198.51.100.7:40001", "[2001:db8::1]:443", "[fd00::1]:443"] {
            let other: SocketAddr = other.parse().unwrap();
            assert_eq!(
                (Via::of(other), super::client(other), Via::may_retry(other)),
                (None, other, true)
            );
        }
    }

    #[test]
    fn arrivals_are_bounded() {
        let mut arrivals = Arrivals::default();
        let client =
            |port: usize| SocketAddr::from(([198, 51, 100, 7], u16::try_from(port).unwrap()));
        let anycast = IpAddr::from([198, 51, 100, 2]);
        (0..=MAX_CLIENTS).for_each(|port| arrivals.note(client(port), anycast));
        assert_eq!(arrivals.of(client(MAX_CLIENTS)), Some(anycast));
        assert!(arrivals.0.len() <= MAX_CLIENTS);
    }

    #[test]
    fn packets_are_forwarded_whole() {
        let packet = Bytes::from_static(b"packet");
        for client in CLIENTS {
            let client: SocketAddr = client.parse().unwrap();
            let crossed =
                |from| ForwardedPacket::decode(ForwardedPacket::encode(from, client, &packet));
            assert_eq!(
                crossed(true),
                Some(ForwardedPacket::From(client, packet.clone()))
            );
            assert_eq!(
                crossed(false),
                Some(ForwardedPacket::To(client, packet.clone()))
            );
        }
        for bad in [
            &b""[..],
            b"\x01short",
            b"\x03longer, too short",
            b"\x07a much longer one, of no kind",
        ] {
            assert_eq!(ForwardedPacket::decode(Bytes::from_static(bad)), None);
        }
    }
}
