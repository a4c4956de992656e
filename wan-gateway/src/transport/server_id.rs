//! Connection IDs that name the gateway, so that several gateways can share one address.
//!
//! They have the plaintext format of QUIC-LB (draft-ietf-quic-load-balancers), by which a load
//! balancer can route. Behind any other load balancer, the gateways forward packets to each other
//! ([`super::quic::lan`]).

/// Length of a connection ID in bytes: first octet, server ID, nonce.
pub(crate) const LENGTH: usize = 12;
/// First octet: configuration 0 (three bits), and the number of bytes that follow.
const FIRST_OCTET: u8 = 11;

/// Identifies a gateway within its datacenter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct ServerId(pub(super) [u8; 4]);

impl std::fmt::Display for ServerId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:08x}", u32::from_be_bytes(self.0))
    }
}

impl ServerId {
    /// Reads an ID as it is displayed.
    pub(crate) fn parse(text: &[u8]) -> Option<Self> {
        let number = u32::from_str_radix(std::str::from_utf8(text).ok()?, 16).ok()?;
        Some(Self(number.to_be_bytes()))
    }

    /// ID of the gateway with this node name.
    pub(crate) fn of(gateway: &str) -> Self {
        let digest = ring::digest::digest(&ring::digest::SHA256, gateway.as_bytes());
        Self(digest.as_ref().first_chunk().copied().unwrap_or_default())
    }

    /// A connection ID for this gateway.
    pub(crate) fn connection_id(self, nonce: [u8; 7]) -> [u8; LENGTH] {
        let ([a, b, c, d], [e, f, g, h, i, j, k]) = (self.0, nonce);
        [FIRST_OCTET, a, b, c, d, e, f, g, h, i, j, k]
    }

    /// Gateway in the destination connection ID of a QUIC packet; `None`: not an ID of
    /// [`Self::connection_id`].
    pub(crate) fn of_packet(packet: &[u8]) -> Option<Self> {
        let (first, rest) = packet.split_first()?;
        let id = if first & 0x80 == 0 {
            rest
        } else {
            // Long header: version, length of the ID (RFC 8999).
            let (length, rest) = rest.get(4..)?.split_first()?;
            if usize::from(*length) != LENGTH {
                return None;
            }
            rest
        };
        match id.first_chunk::<LENGTH>()? {
            [FIRST_OCTET, a, b, c, d, ..] => Some(Self([*a, *b, *c, *d])),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packets_name_their_gateway_and_others_none() {
        let gateway = ServerId::of("dc1-s2");
        assert_ne!(gateway, ServerId::of("dc1-s1"));
        let id = gateway.connection_id([9; 7]);
        let short = [&[0x40][..], &id, &[1; 30]].concat();
        let long = |id: &[u8]| {
            let length = u8::try_from(id.len()).unwrap();
            [&[0xc0, 0, 0, 0, 1, length][..], id, &[1; 30]].concat()
        };
        assert_eq!(ServerId::of_packet(&short), Some(gateway));
        assert_eq!(ServerId::of_packet(&long(&id)), Some(gateway));
        // IDs of earlier releases, and of other clients.
        assert_eq!(ServerId::of_packet(&long(&[9; 20])), None);
        assert_eq!(ServerId::of_packet(&long(&id[..8])), None);
        assert_eq!(ServerId::of_packet(&[&[0x40][..], &[9; 30]].concat()), None);
        for cut in 0..13 {
            assert_eq!(ServerId::of_packet(&short[..cut]), None);
            assert_eq!(ServerId::of_packet(&long(&id)[..cut]), None);
        }
    }
}
