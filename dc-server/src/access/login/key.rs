//! Public keys, and verification of signatures. Pure.
//!
//! A key has one type, and each algorithm requires a type. So a public key can never be used as an
//! HMAC secret, and `none` and `HS256` are not supported at all. The cryptography is ring's, which
//! our TLS uses anyway; a JOSE library would add a second key parser and a second list of
//! algorithms for little benefit.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::signature::{self, RsaPublicKeyComponents, UnparsedPublicKey};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, SubjectPublicKeyInfoDer};
use serde_json::{Map, Value};
use x509_parser::oid_registry::{
    OID_EC_P256, OID_KEY_TYPE_EC_PUBLIC_KEY, OID_NIST_EC_P384, OID_SIG_ED25519,
};
use x509_parser::prelude::FromDer;
use x509_parser::public_key::PublicKey;
use x509_parser::x509::SubjectPublicKeyInfo;

use super::json;

/// Upper bound on the keys of one set.
const MAX_KEYS: usize = 256;

/// A signature algorithm (RFC 7518, 8037).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Alg {
    RS256,
    RS384,
    RS512,
    PS256,
    PS384,
    PS512,
    ES256,
    ES384,
    EdDSA,
}

impl Alg {
    /// Parses a registered, case-sensitive name. All others, including `none` and `HS256`, are
    /// unsupported.
    pub fn parse(name: &str) -> Option<Self> {
        Some(match name {
            "RS256" => Self::RS256,
            "RS384" => Self::RS384,
            "RS512" => Self::RS512,
            "PS256" => Self::PS256,
            "PS384" => Self::PS384,
            "PS512" => Self::PS512,
            "ES256" => Self::ES256,
            "ES384" => Self::ES384,
            "EdDSA" => Self::EdDSA,
            _ => return None,
        })
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Public {
    /// Big-endian, without leading zeros.
    Rsa {
        n: Vec<u8>,
        e: Vec<u8>,
    },
    /// An uncompressed point.
    P256(Vec<u8>),
    P384(Vec<u8>),
    Ed25519(Vec<u8>),
}

/// A public key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Key {
    public: Public,
    /// Its ID in a set (`kid`).
    id: Option<String>,
    /// The only algorithm that the set allows for it.
    only: Option<Alg>,
}

/// Why a key cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    /// With Consul's text.
    #[error("data does not contain any valid RSA, ECDSA, or ED25519 public keys")]
    Unreadable,
    /// Too short to be secure, or too long for verification.
    #[error("an RSA key of {0} bits is not taken: use 2048 to 8192 bits")]
    RsaBits(usize),
    /// An unsupported curve.
    #[error("an ECDSA key must be on the curve P-256 or P-384")]
    Curve,
}

/// Removes leading zeros.
fn trim_leading_zeros(number: &[u8]) -> Vec<u8> {
    number
        .iter()
        .copied()
        .skip_while(|byte| *byte == 0)
        .collect()
}

fn rsa(n: &[u8], e: &[u8]) -> Result<Public, KeyError> {
    let n = trim_leading_zeros(n);
    let e = trim_leading_zeros(e);
    let bits = n.len() * 8 - n.first().map_or(0, |first| first.leading_zeros() as usize);
    if !(2048..=8192).contains(&bits) {
        return Err(KeyError::RsaBits(bits));
    }
    // ring supports no larger exponents, and they are not in use.
    if e.is_empty() || e.len() > 5 {
        return Err(KeyError::Unreadable);
    }
    Ok(Public::Rsa { n, e })
}

/// An uncompressed point with coordinates of this length.
fn point(data: &[u8], bytes: usize) -> Option<Vec<u8>> {
    (data.len() == 2 * bytes + 1 && data.first() == Some(&4)).then(|| data.to_vec())
}

fn from_spki(der: &[u8]) -> Result<Public, KeyError> {
    let (rest, spki) = SubjectPublicKeyInfo::from_der(der).map_err(|_| KeyError::Unreadable)?;
    if !rest.is_empty() {
        return Err(KeyError::Unreadable);
    }
    let data = spki.subject_public_key.data.as_ref();
    if spki.algorithm.algorithm == OID_SIG_ED25519 {
        return if data.len() == 32 {
            Ok(Public::Ed25519(data.to_vec()))
        } else {
            Err(KeyError::Unreadable)
        };
    }
    if spki.algorithm.algorithm == OID_KEY_TYPE_EC_PUBLIC_KEY {
        let curve = spki
            .algorithm
            .parameters
            .as_ref()
            .and_then(|parameters| parameters.as_oid().ok())
            .ok_or(KeyError::Curve)?;
        let found = match &curve {
            curve if *curve == OID_EC_P256 => point(data, 32).map(Public::P256),
            curve if *curve == OID_NIST_EC_P384 => point(data, 48).map(Public::P384),
            _ => return Err(KeyError::Curve),
        };
        return found.ok_or(KeyError::Unreadable);
    }
    match spki.parsed() {
        Ok(PublicKey::RSA(key)) => rsa(key.modulus, key.exponent),
        _ => Err(KeyError::Unreadable),
    }
}

/// Parses public keys and certificates in PEM.
pub fn from_pem(pem: &str) -> Result<Vec<Key>, KeyError> {
    let key = |der: &[u8]| {
        from_spki(der).map(|public| Key {
            public,
            id: None,
            only: None,
        })
    };
    let mut keys = Vec::new();
    for spki in SubjectPublicKeyInfoDer::pem_slice_iter(pem.as_bytes()) {
        keys.push(key(&spki.map_err(|_| KeyError::Unreadable)?)?);
    }
    for certificate in CertificateDer::pem_slice_iter(pem.as_bytes()) {
        let certificate = certificate.map_err(|_| KeyError::Unreadable)?;
        let (_, certificate) = x509_parser::certificate::X509Certificate::from_der(&certificate)
            .map_err(|_| KeyError::Unreadable)?;
        keys.push(key(certificate.tbs_certificate.subject_pki.raw)?);
    }
    if keys.is_empty() {
        Err(KeyError::Unreadable)
    } else {
        Ok(keys)
    }
}

/// The usable signing keys of a JSON Web Key Set (RFC 7517). Others are ignored, since a set may
/// contain unsupported types. `None`: not a key set.
pub fn from_jwks(set: &[u8]) -> Option<Vec<Key>> {
    let set = json::object(set)?;
    let keys = set.get("keys")?.as_array()?;
    Some(
        keys.iter()
            .take(MAX_KEYS)
            .filter_map(|key| from_jwk(key.as_object()?))
            .collect(),
    )
}

fn from_jwk(key: &Map<String, Value>) -> Option<Key> {
    let text = |name: &str| key.get(name).and_then(Value::as_str);
    let bytes = |name: &str| {
        URL_SAFE_NO_PAD
            .decode(text(name)?.trim_end_matches('='))
            .ok()
    };
    if text("use").is_some_and(|usage| usage != "sig") {
        return None;
    }
    let public = match (text("kty")?, text("crv")) {
        ("RSA", _) => rsa(&bytes("n")?, &bytes("e")?).ok()?,
        ("EC", Some("P-256")) => Public::P256(coordinates(&bytes("x")?, &bytes("y")?, 32)?),
        ("EC", Some("P-384")) => Public::P384(coordinates(&bytes("x")?, &bytes("y")?, 48)?),
        ("OKP", Some("Ed25519")) => Public::Ed25519(bytes("x").filter(|x| x.len() == 32)?),
        _ => return None,
    };
    // A key for an unsupported algorithm is unusable.
    let only = match text("alg") {
        None => None,
        Some(alg) => Some(Alg::parse(alg)?),
    };
    Some(Key {
        public,
        id: text("kid").map(str::to_owned),
        only,
    })
}

fn coordinates(x: &[u8], y: &[u8], bytes: usize) -> Option<Vec<u8>> {
    (x.len() == bytes && y.len() == bytes).then(|| [&[4], x, y].concat())
}

impl Key {
    /// Whether a token with this key ID may be signed by this key. If either has none, it may.
    pub fn is_meant(&self, id: Option<&str>) -> bool {
        match (&self.id, id) {
            (Some(own), Some(id)) => own == id,
            _ => true,
        }
    }

    /// Verifies a signature.
    pub fn verifies(&self, alg: Alg, signed: &[u8], signature: &[u8]) -> bool {
        if self.only.is_some_and(|only| only != alg) {
            return false;
        }
        let rsa = match alg {
            Alg::RS256 => &signature::RSA_PKCS1_2048_8192_SHA256,
            Alg::RS384 => &signature::RSA_PKCS1_2048_8192_SHA384,
            Alg::RS512 => &signature::RSA_PKCS1_2048_8192_SHA512,
            Alg::PS256 => &signature::RSA_PSS_2048_8192_SHA256,
            Alg::PS384 => &signature::RSA_PSS_2048_8192_SHA384,
            Alg::PS512 => &signature::RSA_PSS_2048_8192_SHA512,
            Alg::ES256 => {
                let Public::P256(point) = &self.public else {
                    return false;
                };
                let key = UnparsedPublicKey::new(&signature::ECDSA_P256_SHA256_FIXED, point);
                return key.verify(signed, signature).is_ok();
            }
            Alg::ES384 => {
                let Public::P384(point) = &self.public else {
                    return false;
                };
                let key = UnparsedPublicKey::new(&signature::ECDSA_P384_SHA384_FIXED, point);
                return key.verify(signed, signature).is_ok();
            }
            Alg::EdDSA => {
                let Public::Ed25519(key) = &self.public else {
                    return false;
                };
                return UnparsedPublicKey::new(&signature::ED25519, key)
                    .verify(signed, signature)
                    .is_ok();
            }
        };
        let Public::Rsa { n, e } = &self.public else {
            return false;
        };
        RsaPublicKeyComponents { n, e }
            .verify(rsa, signed, signature)
            .is_ok()
    }
}
