//! Verifies signatures of authorities.

use rustls_pki_types::{SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer, TrustAnchor};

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

/// Adds the outer DER tag of a SEQUENCE, which trust anchors store names and keys without.
pub(crate) fn sequence(content: &[u8]) -> Vec<u8> {
    let length = content.len().to_be_bytes();
    let short: Vec<u8> = length.iter().copied().skip_while(|b| *b == 0).collect();
    let mut out = vec![0x30];
    match short.as_slice() {
        [one] if *one < 0x80 => out.push(*one),
        many => {
            out.push(0x80 | u8::try_from(many.len()).unwrap_or(0));
            out.extend(many);
        }
    }
    out.extend(content);
    out
}
