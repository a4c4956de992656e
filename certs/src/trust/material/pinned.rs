//! Accepts a server whose own certificate is among the trusted ones, as Go's and OpenSSL's clients
//! do.
//!
//! `openssl req -x509` marks a self-signed certificate as a CA, and webpki refuses a CA as the
//! first certificate of a chain.

use std::collections::BTreeSet;

use ring::digest::{SHA256, digest};
use rustls::{CertificateError, Error};
use rustls_pki_types::{CertificateDer, UnixTime};
use x509_parser::prelude::{FromDer, X509Certificate};

/// Digests of trusted certificates.
#[derive(Debug, Default)]
pub(crate) struct Pinned(BTreeSet<Vec<u8>>);

impl Pinned {
    pub(crate) fn add(&mut self, certificate: &CertificateDer<'_>) {
        self.0
            .insert(digest(&SHA256, certificate).as_ref().to_vec());
    }

    pub(crate) fn contains(&self, certificate: &CertificateDer<'_>) -> bool {
        self.0.contains(digest(&SHA256, certificate).as_ref())
    }
}

/// Verifies the validity period and the purpose of a server's pinned certificate. The caller
/// verifies its name.
pub(crate) fn verify(certificate: &CertificateDer<'_>, now: UnixTime) -> Result<(), Error> {
    let (_, parsed) =
        X509Certificate::from_der(certificate).map_err(|_| CertificateError::BadEncoding)?;

    let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    if now < parsed.validity().not_before.timestamp() {
        return Err(CertificateError::NotValidYet.into());
    }
    if now > parsed.validity().not_after.timestamp() {
        return Err(CertificateError::Expired.into());
    }

    match parsed
        .extended_key_usage()
        .map_err(|_| CertificateError::BadEncoding)?
    {
        Some(usage) if !usage.value.server_auth && !usage.value.any => {
            Err(CertificateError::InvalidPurpose.into())
        }
        _ => Ok(()),
    }
}
