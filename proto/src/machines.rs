//! The proofs with which a machine joins its datacenter.
//!
//! A machine has one or two secrets of 32 random bytes: that of a join token, and after its first join
//! a machine key. The servers store only hashes of them. The hash of the machine key is the secret of
//! the machine's ACL token, so whoever sees that token cannot join with it.
//!
//! A join token outlives the CA, so it cannot name that. Instead, the servers first send their CAs with
//! a [`proof`] that needs the hash. The machine then verifies a second connection with those CAs, and
//! only on that one does it reveal the secret.

use causeway_util::uuid;
use ring::{digest, hmac};

/// The length of secrets and nonces.
pub const SECRET_BYTES: usize = 32;

fn hash(purpose: &str, input: &[u8]) -> [u8; 32] {
    let digest = digest::digest(
        &digest::SHA256,
        &[purpose.as_bytes(), b"\0", input].concat(),
    );
    digest.as_ref().try_into().unwrap_or_default()
}

fn hex(bytes: &[u8], count: usize) -> String {
    let first = bytes.iter().take(count);
    first.map(|byte| format!("{byte:02x}")).collect()
}

fn uuid_of(purpose: &str, input: &[u8]) -> String {
    let bits = hash(purpose, input)
        .first_chunk()
        .copied()
        .unwrap_or_default();
    uuid::v4_from_bits(u128::from_be_bytes(bits))
}

/// What the servers store of a join token's secret.
pub fn token_hash(secret: &[u8]) -> [u8; 32] {
    hash("join token", secret)
}

/// The public ID of a join token.
pub fn token_id(secret: &[u8]) -> String {
    hex(&hash("join token ID", secret), 8)
}

/// The secret of a machine's ACL token.
pub fn acl_secret(machine_key: &[u8]) -> String {
    uuid_of("machine key", machine_key)
}

/// The accessor ID of a machine's ACL token. It depends on the name alone, so that each name has one token.
pub fn acl_accessor(datacenter: &str, node: &str) -> String {
    uuid_of("machine", format!("{datacenter}\0{node}").as_bytes())
}

/// The value of a running agent's gossip tag `machine`. With the key behind it, a machine whose ACL token
/// is gone shows that the live node of its name is itself.
pub fn mark(machine_key: &[u8]) -> String {
    hex(&hash("machine mark", machine_key), 12)
}

/// Whether a join token is for many machines.
pub fn is_pattern(node: &str) -> bool {
    node.contains('*')
}

/// Whether a join token for this name or pattern admits a node.
pub fn admits(pattern: &str, node: &str) -> bool {
    match pattern.split_once('*') {
        Some((start, end)) => node
            .strip_prefix(start)
            .is_some_and(|rest| rest.ends_with(end)),
        None => pattern == node,
    }
}

/// Shows that the sender of these CAs knows a hash. The nonce keeps a retired CA from being replayed.
pub fn proof(stored: &[u8], nonce: &[u8], authorities: &str) -> Vec<u8> {
    let message = [&hash("nonce", nonce), authorities.as_bytes()].concat();
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, stored), &message)
        .as_ref()
        .to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_admits_the_names_with_its_start_and_its_end() {
        for (pattern, node, is_admitted) in [
            ("web-1", "web-1", true),
            ("web-1", "web-10", false),
            ("web-*", "web-10", true),
            ("web-*", "db-web-1", false),
            ("*-eu", "web-eu", true),
            ("ab*ba", "aba", false),
            ("*", "any", true),
        ] {
            assert_eq!(admits(pattern, node), is_admitted, "{pattern} {node}");
        }
    }
}
