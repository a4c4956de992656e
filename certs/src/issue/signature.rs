//! Verifies signatures of authorities.

use rustls_pki_types::{SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer, TrustAnchor};

use super::encoding::sequence;
use crate::verify::provider;

/// Whether an authority signed these bytes, with any algorithm.
pub(crate) fn signed_by(root: &TrustAnchor<'_>, message: &[u8], signature: &[u8]) -> bool {
    signed_with(
        provider().signature_verification_algorithms.all,
        root,
        message,
        signature,
    )
}

/// Whether an authority signed these bytes, with one of these algorithms.
pub(crate) fn signed_with(
    algorithms: &[&dyn SignatureVerificationAlgorithm],
    root: &TrustAnchor<'_>,
    message: &[u8],
    signature: &[u8],
) -> bool {
    let spki = SubjectPublicKeyInfoDer::from(sequence(&root.subject_public_key_info));
    webpki::RawPublicKeyEntity::try_from(&spki).is_ok_and(|key| {
        algorithms
            .iter()
            .any(|a| key.verify_signature(*a, message, signature).is_ok())
    })
}
