//! Rotation of the authority: first all members trust both, then the new one issues all
//! certificates, then the old one is no longer trusted. The old authority signs each step. Pure.
//!
//! The old key may be stolen, so a certificate of the old authority does not suffice to get one of
//! the new. Each datacenter receives a [`voucher`] that is derived from the new key, and passes it
//! to its members by gossip. A member adds a [`proof`] of it to its request.

use ring::hmac;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;

use super::material::Material;
use super::signed_statement::{self, Signature};
use crate::issue::authority::{Authority, IssueError};
use crate::issue::encoding::{CERTIFICATE, to_pem};
use crate::verify::datacenters_of;

const PURPOSE: &str = "successor of the authority";
const VOUCHERS: &str = "vouchers for renewals";

/// The signed bytes of a step; both certificates in PEM.
fn body(step: i32, old: &[u8], new: &[u8]) -> Vec<u8> {
    [
        &step.to_be_bytes()[..],
        &(old.len() as u64).to_be_bytes(),
        old,
        new,
    ]
    .concat()
}

/// Signs a step with the key of the old authority.
pub fn sign(
    authority: &Authority,
    step: i32,
    old: &[u8],
    new: &[u8],
) -> Result<Signature, IssueError> {
    signed_statement::sign(authority, PURPOSE, &body(step, old, new))
}

/// Whether a trusted authority signed the step.
pub fn verify(
    material: &Material,
    step: i32,
    old: &[u8],
    new: &[u8],
    signature: &Signature,
) -> bool {
    signed_statement::verify(material, PURPOSE, &body(step, old, new), signature)
}

/// The secret with which members of a datacenter have their certificates renewed by this new
/// authority.
pub fn voucher(new: &Authority, datacenter: &str) -> Vec<u8> {
    let key = signed_statement::derive_key(new, VOUCHERS);
    hmac::sign(&key, datacenter.to_ascii_lowercase().as_bytes())
        .as_ref()
        .to_vec()
}

/// Proves that the holder of a voucher wants this certificate (DER) renewed. The proof is useless
/// for any other certificate, so it may be sent to every datacenter in search of the authority's
/// key.
pub fn proof(voucher: &[u8], certificate: &[u8]) -> Vec<u8> {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, voucher), certificate)
        .as_ref()
        .to_vec()
}

/// Whether the certificate names exactly one datacenter, and the proof was made for it with that
/// datacenter's voucher.
pub fn is_vouched_for(
    new: &Authority,
    certificate: &CertificateDer<'_>,
    domain: &str,
    proof: &[u8],
) -> bool {
    is_proof_of(new, certificate, domain, certificate, proof)
}

fn is_proof_of(
    new: &Authority,
    certificate: &CertificateDer<'_>,
    domain: &str,
    message: &[u8],
    proof: &[u8],
) -> bool {
    let datacenters = datacenters_of(certificate, domain);
    let [datacenter] = datacenters.as_slice() else {
        return false;
    };
    let key = hmac::Key::new(hmac::HMAC_SHA256, &voucher(new, datacenter));
    hmac::verify(&key, message, proof).is_ok()
}

/// Parses a PEM file with exactly one certificate; `None`: none or several.
pub fn certificate(pem: &[u8]) -> Option<CertificateDer<'static>> {
    let mut all = CertificateDer::pem_slice_iter(pem);
    all.next()?.ok().filter(|_| all.next().is_none())
}

/// Whether the holder of a certificate has asked for this new key. Any datacenter may see the
/// request, and must not be able to put its own key into it.
pub fn is_new_key_vouched_for(
    new: &Authority,
    certificate: &CertificateDer<'_>,
    domain: &str,
    csr: &[u8],
    proof: &[u8],
) -> bool {
    is_proof_of(
        new,
        certificate,
        domain,
        &[certificate, csr].concat(),
        proof,
    )
}

/// A certificate as PEM.
pub fn pem(certificate: &[u8]) -> String {
    to_pem(CERTIFICATE, certificate)
}

/// The subject of a certificate, for operators.
pub fn name(certificate: &[u8]) -> String {
    let parsed = x509_parser::parse_x509_certificate(certificate);
    parsed
        .map(|(_, it)| it.subject().to_string())
        .unwrap_or_default()
}

/// Whether a further trusted CA is an earlier one of this federation, which a rotation retires too:
/// Causeway made it, or it is another intermediate below the same CA as `current`.
pub fn is_predecessor(other: &[u8], current: &[u8]) -> bool {
    let [Ok((_, other)), Ok((_, current))] =
        [other, current].map(x509_parser::parse_x509_certificate)
    else {
        return false;
    };
    other
        .subject()
        .iter_organization()
        .any(|name| name.as_slice() == b"Causeway")
        || other.issuer() == current.issuer() && other.issuer() != other.subject()
}
