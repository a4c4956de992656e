//! Statements signed with the key of an authority or certificate, which every member of the
//! federation can verify; and keys derived from the authority's key.

use std::sync::Arc;

use rustls::SignatureScheme;
use rustls::sign::SigningKey;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, SignatureVerificationAlgorithm, UnixTime};

use super::material::Material;
use crate::issue::authority::{Authority, IssueError};
use crate::issue::signature::signed_with;
use crate::verify::{self, Rule, provider};

/// Accepted signature schemes, preferred first.
const SCHEMES: [SignatureScheme; 5] = [
    SignatureScheme::ED25519,
    SignatureScheme::ECDSA_NISTP256_SHA256,
    SignatureScheme::ECDSA_NISTP384_SHA384,
    SignatureScheme::RSA_PSS_SHA256,
    SignatureScheme::RSA_PKCS1_SHA256,
];

/// A signature and its scheme.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Signature {
    /// TLS SignatureScheme.
    pub scheme: u16,
    /// Signature bytes.
    pub bytes: Vec<u8>,
}

/// The signed bytes, with a prefix for domain separation (a certificate starts with 0x30).
fn statement(purpose: &str, body: &[u8]) -> Vec<u8> {
    let mut out = b"causeway statement\0".to_vec();
    out.extend(purpose.as_bytes());
    out.push(0);
    out.extend(body);
    out
}

/// Signs with the authority's key.
pub fn sign(authority: &Authority, purpose: &str, body: &[u8]) -> Result<Signature, IssueError> {
    let fail = |e: &dyn std::fmt::Display| IssueError(format!("the CA key cannot sign: {e}"));
    let key =
        PrivateKeyDer::from_pem_slice(authority.key_pem().as_bytes()).map_err(|e| fail(&e))?;
    let key: Arc<dyn SigningKey> = provider()
        .key_provider
        .load_private_key(key)
        .map_err(|e| fail(&e))?;
    let signer = key
        .choose_scheme(&SCHEMES)
        .ok_or_else(|| fail(&"it is of a kind that is not known"))?;
    let bytes = signer
        .sign(&statement(purpose, body))
        .map_err(|e| fail(&e))?;
    Ok(Signature {
        scheme: u16::from(signer.scheme()),
        bytes,
    })
}

/// Signs with the key of our certificate. `None`: no certificate, or an unsupported key.
pub fn sign_as_self(material: &Material, purpose: &str, body: &[u8]) -> Option<Signature> {
    let current = material.current();
    let signer = current.key.as_ref()?.key.choose_scheme(&SCHEMES)?;
    let bytes = signer.sign(&statement(purpose, body)).ok()?;
    Some(Signature {
        scheme: u16::from(signer.scheme()),
        bytes,
    })
}

/// Whether the key of this certificate signed the statement. Does not check the certificate itself:
/// see [`verify_gateway`].
pub fn signed_by_certificate(
    leaf: &CertificateDer<'_>,
    purpose: &str,
    body: &[u8],
    signature: &Signature,
) -> bool {
    let Some(algorithms) = algorithms(signature) else {
        return false;
    };
    let message = statement(purpose, body);
    webpki::EndEntityCert::try_from(leaf).is_ok_and(|cert| {
        algorithms.iter().any(|a| {
            cert.verify_signature(*a, &message, &signature.bytes)
                .is_ok()
        })
    })
}

/// Verification algorithms for the scheme; `None`: not accepted.
fn algorithms(
    signature: &Signature,
) -> Option<&'static [&'static dyn SignatureVerificationAlgorithm]> {
    let scheme = SignatureScheme::from(signature.scheme);
    let known = provider().signature_verification_algorithms.mapping;
    known
        .iter()
        .find(|(s, _)| SCHEMES.contains(s) && *s == scheme)
        .map(|(_, algorithms)| *algorithms)
}

/// Whether a currently trusted authority signed the statement.
pub fn verify(material: &Material, purpose: &str, body: &[u8], signature: &Signature) -> bool {
    let Some(algorithms) = algorithms(signature) else {
        return false;
    };
    let message = statement(purpose, body);
    material
        .current()
        .roots
        .roots
        .iter()
        .any(|root| signed_with(algorithms, root, &message, &signature.bytes))
}

/// Derives a key for one purpose from the authority's private key. A secret.
pub fn derive_key(authority: &Authority, purpose: &str) -> ring::hmac::Key {
    let secret = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, authority.key_pem().as_bytes());
    let tag = ring::hmac::sign(&secret, &statement("derived key", purpose.as_bytes()));
    ring::hmac::Key::new(ring::hmac::HMAC_SHA256, tag.as_ref())
}

/// Explains to operators why a connected gateway is not trusted.
#[derive(Debug, thiserror::Error)]
pub enum UntrustedGateway {
    /// The gateway's chain is empty.
    #[error("it shows no certificate")]
    NoCertificate,
    /// The gateway's certificate failed one of the checks.
    #[error(transparent)]
    Rejected(rustls::Error),
}

/// Repeats the verification of a connected gateway: chain, validity, current authorities,
/// datacenter. The error is for operators.
pub fn verify_gateway(
    material: &Material,
    chain: &[CertificateDer<'_>],
    datacenter: &str,
    now: UnixTime,
) -> Result<(), UntrustedGateway> {
    let (leaf, rest) = chain.split_first().ok_or(UntrustedGateway::NoCertificate)?;
    let current = material.current();
    current
        .verify_server(leaf, rest, now)
        .or_else(|_| current.verify_client(leaf, rest, now))
        .and_then(|()| {
            verify::verify_names(
                &Rule::Gateway(Some(datacenter.to_owned())),
                leaf,
                material.domain(),
                None,
            )
        })
        .and_then(|()| material.verify_issue_time(leaf))
        .map_err(UntrustedGateway::Rejected)
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "makes files and reads the clock")]
mod tests {
    use std::time::SystemTime;

    use super::*;
    use crate::trust::material::Files;

    #[test]
    fn only_a_trusted_authority_is_believed_and_only_for_what_it_signed() {
        let authority = Authority::create(30, &[], SystemTime::now()).unwrap();
        let stranger = Authority::create(30, &[], SystemTime::now()).unwrap();
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("ca.pem");
        std::fs::write(&path, authority.cert_pem()).unwrap();
        let material = Material::load(
            Files {
                ca: vec![path],
                cert: None,
                key: None,
            },
            "consul",
        )
        .unwrap();
        let signature = sign(&authority, "removal", b"dc3").unwrap();
        assert!(verify(&material, "removal", b"dc3", &signature));
        assert!(!verify(&material, "removal", b"dc2", &signature));
        assert!(!verify(&material, "readmission", b"dc3", &signature));
        assert!(!verify(
            &material,
            "removal",
            b"dc3",
            &sign(&stranger, "removal", b"dc3").unwrap()
        ));
        let mut other = signature.clone();
        other.scheme = 0;
        assert!(!verify(&material, "removal", b"dc3", &other));
        other = signature;
        other.bytes[8] ^= 1;
        assert!(!verify(&material, "removal", b"dc3", &other));
        let tag =
            |a: &Authority, p: &str| ring::hmac::sign(&derive_key(a, p), b"x").as_ref().to_vec();
        assert_eq!(tag(&authority, "a"), tag(&authority, "a"));
        assert!(
            tag(&authority, "a") != tag(&authority, "b")
                && tag(&authority, "a") != tag(&stranger, "a")
        );
    }
}
