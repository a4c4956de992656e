//! The hash that gives a name its virtual address. Agents and servers must agree on it.

use std::net::Ipv4Addr;

/// Number of bits derived from the name.
pub const NAME_HASH_BITS: u32 = 22;
/// The other bits.
pub const NETWORK: u32 = u32::from_be_bytes([127, 64, 0, 0]);

/// The address of a `service` or `node`, with names in lower case. `suffix` is empty for the usual
/// address of a plain name.
pub fn hash(kind: &str, datacenter: &str, name: &str, suffix: &[u8]) -> Ipv4Addr {
    let input = [format!("{kind}/{datacenter}/{name}").as_bytes(), suffix].concat();
    let digest = ring::digest::digest(&ring::digest::SHA256, &input);
    let bits = digest
        .as_ref()
        .iter()
        .take(4)
        .fold(0_u32, |bits, byte| bits << 8 | u32::from(*byte));
    Ipv4Addr::from(NETWORK | (bits >> (32 - NAME_HASH_BITS)).max(1))
}
