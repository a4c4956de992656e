//! Fingerprints of secrets, to ask for a secret without revealing it.

use causeway_proto::access::Secret;
use ring::digest::{SHA256, digest};

/// Identifies a secret, and reveals nothing without it.
pub(super) type Fingerprint = [u8; 32];

const PURPOSE: &[u8] = b"causeway: this secret ends\0";

/// Derives bytes from a secret, different ones for each purpose.
pub(super) fn derive(purpose: &[u8], secret: &Secret) -> [u8; 32] {
    let mut out = [0; 32];
    out.copy_from_slice(digest(&SHA256, &[purpose, secret.0.trim().as_bytes()].concat()).as_ref());
    out
}

/// The fingerprint of a secret.
pub(super) fn fingerprint(secret: &Secret) -> Fingerprint {
    derive(PURPOSE, secret)
}
