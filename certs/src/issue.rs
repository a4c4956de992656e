//! Issues certificates: authorities, certificates for each role, signing requests and renewal.

pub mod authority;
pub mod certificates;
pub(crate) mod encoding;
pub(crate) mod renewal;
pub mod requests;
pub(crate) mod signature;

/// Generates a P-256 key, as Consul does. rcgen's default is P-384, which makes each handshake and
/// each signature several times as slow.
fn generate_key() -> Result<rcgen::KeyPair, rcgen::Error> {
    rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}
