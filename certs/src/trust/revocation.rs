//! Certificate revocation lists (RFC 5280), stored as PEM beside the authorities (`ca_file`,
//! `ca_path`). Pure.
//!
//! Lists are merged, and apply even after their next update is due: revocations are final. Peers
//! with a revoked certificate are refused, and their open connections closed when the list is
//! loaded ([`super::material::Material::wait_until_revoked`]).

use std::collections::HashSet;
use std::path::Path;
use std::time::{Duration, SystemTime};

use rcgen::{CertificateRevocationListParams, KeyIdMethod, RevokedCertParams, SerialNumber};
use rustls::{CertificateError, RootCertStore};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer};
use x509_parser::prelude::{CertificateRevocationList, FromDer};

use crate::error::LoadError;
use crate::issue::authority::{Authority, IssueError, seconds};
use crate::issue::encoding::{sequence, to_pem};
use crate::issue::signature::signed_by;

/// Identifies a certificate as revocation lists do, by issuer and serial number: a digest of both.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct CertificateId([u8; 32]);

impl CertificateId {
    /// `issuer`: DER name with its outer tag.
    fn new(issuer: &[u8], serial: &[u8]) -> Self {
        // Encodings differ in leading zeros.
        let significant = serial
            .iter()
            .position(|b| *b != 0)
            .and_then(|at| serial.get(at..))
            .unwrap_or_default();
        let mut context = ring::digest::Context::new(&ring::digest::SHA256);
        context.update(&(issuer.len() as u64).to_be_bytes());
        context.update(issuer);
        context.update(significant);
        let mut out = [0; 32];
        out.copy_from_slice(context.finish().as_ref());
        Self(out)
    }

    fn of(certificate: &CertificateDer<'_>) -> Result<Self, rustls::Error> {
        let cert = webpki::EndEntityCert::try_from(certificate)
            .map_err(|_| CertificateError::BadEncoding)?;
        Ok(Self::new(&sequence(cert.issuer()), cert.serial()))
    }
}

/// The revoked certificates of all lists.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct RevokedCertificates(HashSet<CertificateId>);

impl RevokedCertificates {
    /// Adds the lists in a PEM file. Lists of untrusted authorities are skipped; a list with an
    /// invalid signature of a trusted authority is an error.
    pub(crate) fn read(
        &mut self,
        path: &Path,
        pem: &[u8],
        roots: &RootCertStore,
    ) -> Result<(), LoadError> {
        for der in CertificateRevocationListDer::pem_slice_iter(pem) {
            let damaged = |e: &dyn std::fmt::Display| {
                LoadError(format!(
                    "{}: holds a revocation list that cannot be read: {e}",
                    path.display()
                ))
            };
            let der = der.map_err(|e| damaged(&e))?;
            let (_, list) = CertificateRevocationList::from_der(&der).map_err(|e| damaged(&e))?;
            let issuer = list.tbs_cert_list.issuer.as_raw();
            let mut named = roots
                .roots
                .iter()
                .filter(|root| sequence(&root.subject) == issuer)
                .peekable();
            if named.peek().is_none() {
                tracing::warn!(
                    file = %path.display(),
                    issuer = %list.issuer(),
                    "skipping a revocation list: its issuer is not a trusted CA"
                );
                continue;
            }
            if !named.any(|root| {
                signed_by(
                    root,
                    list.tbs_cert_list.as_ref(),
                    &list.signature_value.data,
                )
            }) {
                return Err(LoadError(format!(
                    "{}: holds a revocation list in the name of {} that it did not sign: take it \
                     out, or fetch it anew",
                    path.display(),
                    list.issuer()
                )));
            }
            self.0.extend(
                list.iter_revoked_certificates()
                    .map(|one| CertificateId::new(issuer, one.raw_serial())),
            );
        }
        Ok(())
    }

    /// Refuses a chain with a revoked certificate.
    pub(crate) fn refuse<'a>(
        &self,
        chain: impl IntoIterator<Item = &'a CertificateDer<'a>>,
    ) -> Result<(), rustls::Error> {
        if self.0.is_empty() {
            return Ok(());
        }
        for certificate in chain {
            if self.0.contains(&CertificateId::of(certificate)?) {
                return Err(CertificateError::Revoked.into());
            }
        }
        Ok(())
    }

    /// Whether one of these is revoked.
    pub(crate) fn any(&self, ids: &[CertificateId]) -> bool {
        ids.iter().any(|id| self.0.contains(id))
    }
}

/// IDs of the certificates in a chain; unreadable ones are skipped.
pub(crate) fn certificate_ids(chain: &[CertificateDer<'_>]) -> Vec<CertificateId> {
    chain
        .iter()
        .filter_map(|certificate| CertificateId::of(certificate).ok())
        .collect()
}

const BEGIN: &str = "-----BEGIN X509 CRL-----";
const END: &str = "-----END X509 CRL-----";

impl Authority {
    /// Revokes certificates of this authority. `file`: contents of the authority's PEM file.
    /// Returns its new contents, with one list of all revocations by this authority.
    pub fn revoke(
        &self,
        certificates: &[CertificateDer<'_>],
        file: &str,
        now: SystemTime,
    ) -> Result<String, IssueError> {
        let unreadable = |what: &str, e: &dyn std::fmt::Display| {
            IssueError(format!("{what} cannot be read: {e}"))
        };
        let own =
            webpki::EndEntityCert::try_from(&self.der).map_err(|e| unreadable("the CA", &e))?;
        let name = sequence(own.subject());

        let mut revoked = Vec::<(Vec<u8>, Duration)>::new();
        let mut number = 0;
        let mut out = String::new();
        let mut rest = file;
        while let Some((before, from)) = rest.split_once(BEGIN) {
            let list =
                |e: &dyn std::fmt::Display| unreadable("a revocation list in the CA file", e);
            let (body, after) = from.split_once(END).ok_or_else(|| list(&"it has no end"))?;
            let pem = format!("{BEGIN}{body}{END}\n");
            out.push_str(before);
            rest = after.trim_start();

            let der = CertificateRevocationListDer::from_pem_slice(pem.as_bytes())
                .map_err(|e| list(&e))?;
            let (_, known) = CertificateRevocationList::from_der(&der).map_err(|e| list(&e))?;
            if known.tbs_cert_list.issuer.as_raw() != name {
                out.push_str(&pem);
                continue;
            }
            number = number.max(
                known
                    .crl_number()
                    .and_then(|n| n.to_u64_digits().first().copied())
                    .unwrap_or(0),
            );
            revoked.extend(known.iter_revoked_certificates().map(|one| {
                let at = u64::try_from(one.revocation_date.timestamp()).unwrap_or(0);
                (one.raw_serial().to_vec(), Duration::from_secs(at))
            }));
        }
        out.push_str(rest);

        for certificate in certificates {
            let cert = webpki::EndEntityCert::try_from(certificate)
                .map_err(|e| unreadable("a certificate", &e))?;
            if sequence(cert.issuer()) != name {
                let text = "a certificate is from another CA: name the one that issued it with \
                            -ca and -key";
                return Err(IssueError(text.to_owned()));
            }
            let id = CertificateId::new(&name, cert.serial());
            if !revoked
                .iter()
                .any(|(serial, _)| CertificateId::new(&name, serial) == id)
            {
                revoked.push((cert.serial().to_vec(), seconds(now)));
            }
        }

        let epoch = rcgen::date_time_ymd(1970, 1, 1);
        let to_entry = |(serial, at): &(Vec<u8>, Duration)| RevokedCertParams {
            serial_number: SerialNumber::from_slice(serial),
            revocation_time: epoch + *at,
            reason_code: None,
            invalidity_date: None,
        };
        let params = CertificateRevocationListParams {
            this_update: epoch + seconds(now),
            // Valid until replaced.
            next_update: epoch
                + seconds(self.not_after()?).max(seconds(now) + Duration::from_secs(24 * 3600)),
            crl_number: SerialNumber::from(number.saturating_add(1)),
            issuing_distribution_point: None,
            revoked_certs: revoked.iter().map(to_entry).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };

        if !out.is_empty() && !out.ends_with('\n') {
            out.push('\n');
        }
        let list = self.as_issuer_of(params.signed_by(&self.issuer)?.der())?;
        Ok(out + &to_pem("X509 CRL", &list))
    }
}
