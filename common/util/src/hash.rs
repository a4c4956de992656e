//! A hash that is the same on every machine and in every release. It does not resist an attacker.

/// Hashes a list of texts with FNV-1a, and mixes the result so that all of its bits are usable.
pub fn stable_hash(parts: &[&str]) -> u64 {
    let bytes = parts.iter().flat_map(|part| part.bytes().chain([0]));
    let hash = bytes.fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    });
    (hash ^ (hash >> 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

#[cfg(test)]
mod tests {
    /// Gateways exchange these hashes, so another value would break mixed federations.
    #[test]
    fn the_hash_never_changes() {
        assert_eq!(super::stable_hash(&["dc1", "g"]), 0x5e7f_5519_4411_1747);
    }
}
