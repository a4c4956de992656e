//! Rotation of the authority: first all members trust both, then the new one issues all
//! certificates, then the old one is no longer trusted. The old authority signs each step; files of
//! authorities are edited as text. Pure.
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
use crate::verify::datacenters_of;

const PURPOSE: &str = "successor of the authority";
const VOUCHERS: &str = "vouchers for renewals";
const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
const END: &str = "-----END CERTIFICATE-----";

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
    let datacenters = datacenters_of(certificate, domain);
    let [datacenter] = datacenters.as_slice() else {
        return false;
    };
    let key = hmac::Key::new(hmac::HMAC_SHA256, &voucher(new, datacenter));
    hmac::verify(&key, certificate.as_ref(), proof).is_ok()
}

/// Parses a PEM file with exactly one certificate; `None`: none or several.
pub fn certificate(pem: &[u8]) -> Option<CertificateDer<'static>> {
    let mut all = CertificateDer::pem_slice_iter(pem);
    all.next()?.ok().filter(|_| all.next().is_none())
}

/// Byte range of a certificate in a PEM text.
fn find(text: &str, certificate: &CertificateDer<'_>) -> Option<(usize, usize)> {
    let mut from = 0;
    loop {
        let begin = from + text.get(from..)?.find(BEGIN)?;
        let end = begin + text.get(begin..)?.find(END)? + END.len();
        if CertificateDer::from_pem_slice(text.get(begin..end)?.as_bytes())
            .is_ok_and(|found| found == *certificate)
        {
            return Some((begin, end));
        }
        from = end;
    }
}

/// The PEM block of a certificate in a file.
pub fn pem_block<'a>(text: &'a str, certificate: &CertificateDer<'_>) -> Option<&'a str> {
    find(text, certificate).and_then(|(begin, end)| text.get(begin..end))
}

/// Inserts the new authority after the old one. `None`: the old one is missing, or the new one is
/// already there.
pub fn add(
    text: &str,
    old: &CertificateDer<'_>,
    new: &CertificateDer<'_>,
    new_pem: &str,
) -> Option<String> {
    let (_, end) = find(text, old).filter(|_| find(text, new).is_none())?;
    let (before, after) = text.split_at_checked(end)?;
    Some(format!(
        "{before}\n{}{}",
        new_pem.trim(),
        if after.is_empty() { "\n" } else { after }
    ))
}

/// Removes the old authority. `None`: it is missing, or the only one.
pub fn remove(text: &str, old: &CertificateDer<'_>) -> Option<String> {
    let (begin, end) = find(text, old)?;
    let before = text.get(..begin)?;
    let after = text.get(end..)?.trim_start();
    (before.contains(BEGIN) || after.contains(BEGIN)).then(|| format!("{before}{after}"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::disallowed_methods, reason = "tests read the clock")]

    use std::time::SystemTime;

    use super::*;

    #[test]
    fn files_hold_the_old_one_both_and_the_new_one() {
        let [old, new, other] =
            [(); 3].map(|()| Authority::create(30, &[], SystemTime::now()).unwrap());
        let [a, b] =
            [&old, &new].map(|authority| certificate(authority.cert_pem().as_bytes()).unwrap());
        let before = format!("# ours\n{}{}# end\n", other.cert_pem(), old.cert_pem());
        let both = add(&before, &a, &b, new.cert_pem()).unwrap();
        assert_eq!(
            CertificateDer::pem_slice_iter(both.as_bytes()).count(),
            3,
            "{both}"
        );
        assert_eq!(
            (
                add(&both, &a, &b, new.cert_pem()),
                add(other.cert_pem(), &a, &b, new.cert_pem())
            ),
            (None, None)
        );
        let after = remove(&both, &a).unwrap();
        assert!(
            after.starts_with("# ours\n") && after.ends_with("# end\n"),
            "{after}"
        );
        let left: Vec<_> = CertificateDer::pem_slice_iter(after.as_bytes())
            .map(Result::unwrap)
            .collect();
        assert!(left.len() == 2 && left.contains(&b) && !left.contains(&a));
        assert_eq!(remove(&after, &a), None);
        assert_eq!(remove(old.cert_pem(), &a), None, "somebody must be trusted");
        assert_eq!(pem_block(&both, &b), Some(new.cert_pem().trim()));
        assert!(certificate(both.as_bytes()).is_none() && certificate(b"").is_none());
    }
}
