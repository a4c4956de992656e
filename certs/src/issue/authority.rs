//! The certificate authority of a federation: a self-signed one with a P-256 key, or a company's.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use arc_swap::ArcSwap;
use causeway_util::clock::since_epoch;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, GeneralSubtree, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, NameConstraints,
};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use x509_parser::prelude::GeneralName;

use super::encoding::with_public_key;
use super::encoding::{CERTIFICATE, to_pem, to_pkcs8, with_issuer};
pub use crate::error::IssueError;
use crate::verify::names_issuer;

/// Certificates are valid from this long before their issue, so that machines with slow clocks
/// accept them at once.
pub const BACKDATE_DURATION: Duration = Duration::from_secs(2 * 24 * 3600);
/// Maximum lifetime of a certificate, in days.
pub const MAX_DAYS: u32 = 36_500;

/// A certificate authority with its private key.
pub struct Authority {
    pub(crate) issuer: Issuer<'static, KeyPair>,
    pub(crate) der: CertificateDer<'static>,
    cert_pem: String,
    key_pem: String,
}

/// The authority in use by a running gateway; replaced when the authority is rotated.
pub type CurrentAuthority = Arc<ArcSwap<Authority>>;

impl std::fmt::Debug for Authority {
    /// Never shows the key.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Authority")
            .field("cert_pem", &self.cert_pem)
            .finish_non_exhaustive()
    }
}

impl Authority {
    /// Creates an authority with a new key, valid for `days` from `now` (1 to [`MAX_DAYS`]).
    /// `permitted`: the DNS domains it may issue for; empty: any.
    pub fn create(days: u32, permitted: &[String], now: SystemTime) -> Result<Self, IssueError> {
        let key = super::generate_key()?;

        // During a rotation the old and the new authority need different names, so that chains are
        // built correctly.
        let fingerprint = ring::digest::digest(&ring::digest::SHA256, key.public_key_raw());
        let short: String = fingerprint
            .as_ref()
            .iter()
            .take(8)
            .map(|b| format!("{b:02x}"))
            .collect();
        let mut name = DistinguishedName::new();
        name.push(DnType::OrganizationName, "Causeway");
        name.push(DnType::CommonName, format!("Causeway Agent CA {short}"));

        let mut params = CertificateParams::default();
        set_validity(&mut params, self::days(days)?, now);
        params.distinguished_name = name;
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![
            KeyUsagePurpose::DigitalSignature,
            KeyUsagePurpose::KeyCertSign,
            KeyUsagePurpose::CrlSign,
        ];
        if !permitted.is_empty() {
            params.name_constraints = Some(NameConstraints {
                permitted_subtrees: permitted
                    .iter()
                    .cloned()
                    .map(GeneralSubtree::DnsName)
                    .collect(),
                excluded_subtrees: Vec::new(),
            });
        }

        let cert = params.self_signed(&key)?;
        let cert_pem = cert.pem();
        let key_pem = key.serialize_pem();
        Ok(Self {
            der: cert.der().clone(),
            issuer: Issuer::new(params, key),
            cert_pem,
            key_pem,
        })
    }

    /// Loads an authority of ours, of Consul or of a company. The key may be PKCS #8, PKCS #1 or
    /// SEC 1. If the file has several certificates, the one that matches the key is used.
    pub fn from_pem(cert_pem: &[u8], key_pem: &[u8]) -> Result<Self, IssueError> {
        let unreadable =
            |e| IssueError(format!("the CA file holds no certificate in PEM form: {e}"));
        let first = Self::from_der(
            CertificateDer::from_pem_slice(cert_pem).map_err(unreadable)?,
            cert_pem,
            key_pem,
        );
        let others = || {
            CertificateDer::pem_slice_iter(cert_pem)
                .skip(1)
                .filter_map(Result::ok)
        };
        first.or_else(|e| {
            others()
                .find_map(|der| Self::from_der(der, cert_pem, key_pem).ok())
                .ok_or(e)
        })
    }

    fn from_der(
        der: CertificateDer<'static>,
        cert_pem: &[u8],
        key_pem: &[u8],
    ) -> Result<Self, IssueError> {
        let key = PrivateKeyDer::from_pem_slice(key_pem).map_err(|e| {
            IssueError(format!(
                "the CA's key file holds no private key in PEM form: {e}. If it is encrypted, \
                 decrypt it with `openssl pkey`"
            ))
        })?;
        let (_, parsed) = x509_parser::parse_x509_certificate(&der)
            .map_err(|e| IssueError(format!("the CA's certificate cannot be read: {e}")))?;
        if !parsed.is_ca() {
            return Err(IssueError(
                "the certificate in the CA file is not a CA certificate".to_owned(),
            ));
        }

        let key = match &key {
            PrivateKeyDer::Pkcs8(key) => with_public_key(key.secret_pkcs8_der(), &der)
                .map_or_else(|| key.clone_key(), Into::into),
            key => PrivatePkcs8KeyDer::from(to_pkcs8(key.secret_der(), parsed.public_key().raw)?),
        };
        let key = KeyPair::try_from(&key).map_err(|e| {
            IssueError(format!(
                "the CA's key cannot be used ({e}): it must belong to the certificate, and be \
                 P-256, P-384, Ed25519, or RSA of 2048 to 4096 bits"
            ))
        })?;

        if parsed.public_key().subject_public_key.data.as_ref() != key.public_key_raw() {
            return Err(IssueError(
                "the CA's key does not match the CA's certificate: name the key of this CA with \
                 -key"
                    .to_owned(),
            ));
        }

        let cert_pem = String::from_utf8_lossy(cert_pem).into_owned();
        let key_pem = key.serialize_pem();
        let issuer = match Issuer::from_ca_cert_der(&der, KeyPair::from_pem(&key_pem)?) {
            Ok(issuer) => issuer,
            // rcgen cannot read a name with several values in one part. `as_issuer_of` fills it in.
            Err(_) => {
                let mut params = CertificateParams::default();
                for extension in parsed.extensions() {
                    if let x509_parser::extensions::ParsedExtension::SubjectKeyIdentifier(id) =
                        extension.parsed_extension()
                    {
                        params.key_identifier_method =
                            rcgen::KeyIdMethod::PreSpecified(id.0.to_vec());
                    }
                }
                Issuer::new(params, key)
            }
        };
        Ok(Self {
            issuer,
            der,
            cert_pem,
            key_pem,
        })
    }

    /// Makes it the only CA of its file. A company's root must not be trusted, because anybody with a
    /// certificate below it could then become a member.
    ///
    /// OpenSSL's clients need the CAs above it, so those stay under the older label `X509 CERTIFICATE`.
    /// OpenSSL reads that label, and every release of Causeway skips it.
    pub(super) fn alone(self) -> Self {
        let mut others =
            Vec::from_iter(CertificateDer::pem_slice_iter(self.cert_pem.as_bytes()).flatten());
        let mut cert_pem = to_pem(CERTIFICATE, &self.der);
        let mut last = self.der.clone();
        while let Some(at) = others.iter().position(|other| names_issuer(&last, other)) {
            last = others.swap_remove(at);
            cert_pem += &to_pem("X509 CERTIFICATE", &last);
        }
        Self { cert_pem, ..self }
    }

    /// Whether its file has the root above it.
    pub fn has_root(&self) -> bool {
        let blocks = pem::parse_many(&self.cert_pem).unwrap_or_default();
        blocks
            .iter()
            .any(|block| names_issuer(block.contents(), block.contents()))
    }

    /// Whether it has name constraints on directory names, for which webpki refuses every certificate.
    pub(super) fn constrains_directory_names(&self) -> bool {
        let Ok((_, parsed)) = x509_parser::parse_x509_certificate(&self.der) else {
            return false;
        };
        parsed
            .name_constraints()
            .ok()
            .flatten()
            .is_some_and(|found| {
                let mut all = found
                    .value
                    .permitted_subtrees
                    .iter()
                    .chain(&found.value.excluded_subtrees)
                    .flatten();
                all.any(|subtree| matches!(subtree.base, GeneralName::DirectoryName(_)))
            })
    }

    /// The subject of the certificate, DER.
    pub fn subject(&self) -> Vec<u8> {
        let parsed = x509_parser::parse_x509_certificate(&self.der);
        parsed
            .map(|(_, it)| it.subject().as_raw().to_vec())
            .unwrap_or_default()
    }

    /// Whether no other CA has issued it.
    pub fn is_root(&self) -> bool {
        let parsed = x509_parser::parse_x509_certificate(&self.der);
        parsed.is_ok_and(|(_, it)| it.issuer().as_raw() == it.subject().as_raw())
    }

    /// Corrects the issuer of a certificate or a revocation list that rcgen has signed for it.
    pub(crate) fn as_issuer_of(&self, signed: &[u8]) -> Result<Vec<u8>, IssueError> {
        with_issuer(signed, &self.subject(), self.issuer.key())
    }

    /// The certificate, PEM.
    pub fn cert_pem(&self) -> &str {
        &self.cert_pem
    }

    /// Expiry of the certificate.
    pub fn not_after(&self) -> Result<SystemTime, IssueError> {
        let (_, parsed) = x509_parser::parse_x509_certificate(&self.der)
            .map_err(|e| IssueError(format!("the CA's certificate cannot be read: {e}")))?;
        let seconds = u64::try_from(parsed.validity().not_after.timestamp()).unwrap_or(0);
        Ok(SystemTime::UNIX_EPOCH + Duration::from_secs(seconds.min(253_402_300_799)))
    }

    /// DNS domains that it may issue for; empty: any.
    pub fn permitted_domains(&self) -> Result<Vec<String>, IssueError> {
        let (_, parsed) = x509_parser::parse_x509_certificate(&self.der)
            .map_err(|e| IssueError(format!("the CA's certificate cannot be read: {e}")))?;
        let constraints = parsed.name_constraints().map_err(|e| {
            IssueError(format!(
                "the name constraints of the CA cannot be read: {e}"
            ))
        })?;
        let Some(constraints) = constraints.map(|extension| extension.value) else {
            return Ok(Vec::new());
        };
        let domains = constraints
            .permitted_subtrees
            .iter()
            .flatten()
            .map(|subtree| match subtree.base {
                GeneralName::DNSName(name) => Some(name.to_owned()),
                _ => None,
            });
        let domains: Option<Vec<String>> = domains.collect();
        let excludes = constraints
            .excluded_subtrees
            .iter()
            .flatten()
            .next()
            .is_some();
        match domains {
            Some(domains) if !excludes => Ok(domains),
            _ => Err(IssueError(
                "the name constraints of the CA are about more than permitted DNS domains"
                    .to_owned(),
            )),
        }
    }

    /// The private key, PEM (PKCS #8). A secret.
    pub fn key_pem(&self) -> &str {
        &self.key_pem
    }
}

/// Converts a lifetime in days, and checks its bounds.
pub(crate) fn days(days: u32) -> Result<Duration, IssueError> {
    if days == 0 || days > MAX_DAYS {
        return Err(IssueError(format!(
            "-days must be between 1 and {MAX_DAYS}"
        )));
    }
    Ok(Duration::from_secs(u64::from(days) * 24 * 3600))
}

/// Sets the validity: from [`BACKDATE_DURATION`] before `now` to `lifetime` after it.
pub(crate) fn set_validity(params: &mut CertificateParams, lifetime: Duration, now: SystemTime) {
    let now = seconds(now);
    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    params.not_before = epoch + now.saturating_sub(BACKDATE_DURATION);
    params.not_after = epoch + (now + lifetime);
}

/// Whole seconds since 1970, the resolution of certificates. Capped at the year 2100, to stay
/// within the range of dates if the clock is wrong.
pub(crate) fn seconds(time: SystemTime) -> Duration {
    Duration::from_secs(since_epoch(time).as_secs().min(4_102_444_800))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_tells_for_which_domains_it_may_issue() {
        for permitted in [vec![], vec!["consul".to_owned(), "localhost".to_owned()]] {
            let authority = Authority::create(30, &permitted, SystemTime::UNIX_EPOCH).unwrap();
            assert_eq!(authority.permitted_domains().unwrap(), permitted);
        }
    }
}
