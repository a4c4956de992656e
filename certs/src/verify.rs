//! Rules for certificates: names, roles and validity.
//!
//! Names are compared as whole labels with [`Identity`]; wildcards never match a role.

use std::sync::{Arc, LazyLock};
use std::time::{Duration, SystemTime};

use causeway_proto::peer::{Identity, Role};
use rustls::crypto::CryptoProvider;
use rustls::{CertificateError, Error, OtherError};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

/// Tolerance for the validity of certificates: datacenters whose clocks differ by half an hour must
/// stay connected.
pub const CLOCK_SKEW_TOLERANCE: Duration = Duration::from_secs(3600);

/// Methods of a rustls verifier that verify handshake signatures.
macro_rules! signature_methods {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            cert: &rustls_pki_types::CertificateDer<'_>,
            dss: &rustls::DigitallySignedStruct,
        ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
            let algorithms = &crate::verify::provider().signature_verification_algorithms;
            rustls::crypto::verify_tls12_signature(message, cert, dss, algorithms)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            cert: &rustls_pki_types::CertificateDer<'_>,
            dss: &rustls::DigitallySignedStruct,
        ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
            let algorithms = &crate::verify::provider().signature_verification_algorithms;
            rustls::crypto::verify_tls13_signature(message, cert, dss, algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<rustls::SignatureScheme> {
            crate::verify::provider()
                .signature_verification_algorithms
                .supported_schemes()
        }
    };
}
pub(crate) use signature_methods;

/// The cryptography of every TLS connection.
#[expect(
    deprecated,
    reason = "ring lacks post-quantum key exchange; Cargo.toml says why it is still the choice"
)]
pub fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: LazyLock<Arc<CryptoProvider>> =
        LazyLock::new(|| Arc::new(rustls::crypto::ring::default_provider()));
    PROVIDER.clone()
}

/// Requirement on a peer's certificate, in addition to a trusted chain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Rule {
    /// None.
    Authority,
    /// This identity.
    Identity(Identity),
    /// A gateway of this datacenter, or of any.
    Gateway(Option<String>),
    /// The dialled host name, or this one in its place, matched as by web browsers.
    Host(Option<ServerName<'static>>),
}

/// The certificate is valid, but not for the required name.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[error("the certificate names [{has}]; {needed} is required")]
pub struct NameMismatch {
    /// DNS names in the certificate.
    pub has: String,
    /// The required name.
    pub needed: String,
}

impl std::fmt::Debug for NameMismatch {
    /// As `Display`: rustls formats errors of verifiers with `Debug`.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Display::fmt(self, f)
    }
}

/// Identities in a peer's certificate. `chain` must have passed a handshake, leaf first.
pub fn peer_identities(chain: &[CertificateDer<'_>], domain: &str) -> Vec<Identity> {
    chain
        .first()
        .map(|leaf| identities_of(leaf, domain))
        .unwrap_or_default()
}

pub(crate) fn identities_of(leaf: &CertificateDer<'_>, domain: &str) -> Vec<Identity> {
    let domain = domain.to_ascii_lowercase();
    dns_names(leaf)
        .iter()
        .filter_map(|name| Identity::parse(name, &domain))
        .collect()
}

/// DNS names of a certificate, in lower case.
fn dns_names(leaf: &CertificateDer<'_>) -> Vec<String> {
    match webpki::EndEntityCert::try_from(leaf) {
        Ok(cert) => cert
            .valid_dns_names()
            .map(str::to_ascii_lowercase)
            .collect(),
        Err(_) => Vec::new(),
    }
}

/// Repeats a verification that failed only for the time, an hour ([`CLOCK_SKEW_TOLERANCE`]) earlier
/// or later.
pub(crate) fn with_tolerance(
    now: UnixTime,
    verify: impl Fn(UnixTime) -> Result<(), Error>,
) -> Result<(), Error> {
    use CertificateError::{Expired, ExpiredContext, NotValidYet, NotValidYetContext};
    let first = match verify(now) {
        Ok(()) => return Ok(()),
        Err(e) => e,
    };
    let seconds = match &first {
        Error::InvalidCertificate(Expired | ExpiredContext { .. }) => {
            now.as_secs().saturating_sub(CLOCK_SKEW_TOLERANCE.as_secs())
        }
        Error::InvalidCertificate(NotValidYet | NotValidYetContext { .. }) => {
            now.as_secs().saturating_add(CLOCK_SKEW_TOLERANCE.as_secs())
        }
        _ => return Err(first),
    };
    verify(UnixTime::since_unix_epoch(Duration::from_secs(seconds))).map_err(|_| {
        match InvalidTime::of(&first, now) {
            Some(error) => {
                Error::InvalidCertificate(CertificateError::Other(OtherError(Arc::new(error))))
            }
            None => first,
        }
    })
}

/// The certificate is outside its validity by more than [`CLOCK_SKEW_TOLERANCE`].
#[derive(Clone, PartialEq, thiserror::Error)]
#[error(
    "the certificate is {}valid {when}, and the clock of this machine says {now}; clocks may be {} minutes apart: set both machines' clocks (NTP), or have the certificate renewed",
    if *.early { "not yet " } else { "no longer " },
    CLOCK_SKEW_TOLERANCE.as_secs() / 60
)]
pub struct InvalidTime {
    /// Whether it is not valid yet; otherwise it has expired.
    pub early: bool,
    /// Start or end of the validity.
    pub when: String,
    /// Time by our clock.
    pub now: String,
    /// The corresponding rustls error, which determines the TLS alert.
    pub plain: CertificateError,
}

impl std::fmt::Debug for InvalidTime {
    /// As `Display`: rustls formats errors of verifiers with `Debug`.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Display::fmt(self, f)
    }
}

impl InvalidTime {
    fn of(error: &Error, now: UnixTime) -> Option<Self> {
        use CertificateError::{Expired, ExpiredContext, NotValidYet, NotValidYetContext};
        let Error::InvalidCertificate(plain) = error else {
            return None;
        };
        let (early, when) = match plain {
            ExpiredContext { not_after, .. } => {
                (false, format!("(it ended {})", format_time(*not_after)))
            }
            NotValidYetContext { not_before, .. } => {
                (true, format!("(it begins {})", format_time(*not_before)))
            }
            Expired => (false, String::new()),
            NotValidYet => (true, String::new()),
            _ => return None,
        };
        Some(Self {
            early,
            when,
            now: format_time(now),
            plain: plain.clone(),
        })
    }

    /// A time within the certificate's validity.
    pub(crate) fn valid_at(&self) -> Option<UnixTime> {
        match self.plain {
            CertificateError::ExpiredContext { not_after, .. } => Some(not_after),
            CertificateError::NotValidYetContext { not_before, .. } => Some(not_before),
            _ => None,
        }
    }
}

/// Formats a time for messages, in UTC.
pub fn format_time(time: UnixTime) -> String {
    let seconds = i64::try_from(time.as_secs()).unwrap_or(i64::MAX);
    x509_parser::time::ASN1Time::from_timestamp(seconds)
        .map_or_else(|_| format!("{seconds} s after 1970"), |t| t.to_string())
}

/// Checks the names of a verified certificate against the rule. `dialled`: the host name that the
/// client dialled.
pub(crate) fn verify_names(
    rule: &Rule,
    leaf: &CertificateDer<'_>,
    domain: &str,
    dialled: Option<&ServerName<'_>>,
) -> Result<(), Error> {
    let needed = match rule {
        Rule::Authority => return Ok(()),
        Rule::Host(instead) => {
            let Some(name) = instead.as_ref().or(dialled) else {
                return Ok(());
            };
            let parsed = rustls::server::ParsedCertificate::try_from(leaf)?;
            return rustls::client::verify_server_name(&parsed, name);
        }
        Rule::Identity(expect) => {
            if identities_of(leaf, &expect.domain)
                .iter()
                .any(|i| is_same_identity(i, expect))
            {
                return Ok(());
            }
            expect.dns_name()
        }
        Rule::Gateway(datacenter) => {
            let is_match = |i: &Identity| {
                i.role == Role::Gateway
                    && datacenter
                        .as_ref()
                        .is_none_or(|dc| i.datacenter.eq_ignore_ascii_case(dc))
            };
            if identities_of(leaf, domain).iter().any(is_match) {
                return Ok(());
            }
            format!(
                "gateway.{}.{domain}",
                datacenter.as_deref().unwrap_or("<datacenter>")
            )
        }
    };

    let error = NameMismatch {
        has: dns_names(leaf).join(", "),
        needed,
    };
    Err(Error::InvalidCertificate(CertificateError::Other(
        OtherError(Arc::new(error)),
    )))
}

/// The certificate is valid, but names only other datacenters.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "the certificate names {has}, but this is {own}: clients of {has} connect to their own \
     datacenter; for clients in {own} create one with `causeway tls cert create -dc {own}`"
)]
pub struct DatacenterMismatch {
    /// Datacenters in the certificate.
    pub has: String,
    /// Datacenter of the listener.
    pub own: String,
}

impl std::fmt::Debug for DatacenterMismatch {
    /// As `Display`: rustls formats errors of verifiers with `Debug`.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Display::fmt(self, f)
    }
}

/// Refuses a certificate that has roles only in other datacenters than `own`. Certificates without
/// such names, as of an operator's own PKI, are accepted.
pub(crate) fn verify_datacenter(
    leaf: &CertificateDer<'_>,
    domain: &str,
    own: &str,
) -> Result<(), DatacenterMismatch> {
    let has = datacenters_of(leaf, domain);
    if has.is_empty() || has.iter().any(|dc| dc.eq_ignore_ascii_case(own)) {
        return Ok(());
    }
    Err(DatacenterMismatch {
        has: has.join(", "),
        own: own.to_owned(),
    })
}

/// Datacenters in which a certificate has roles, in lower case.
pub fn datacenters_of(leaf: &CertificateDer<'_>, domain: &str) -> Vec<String> {
    let domain = domain.to_ascii_lowercase();
    let names = dns_names(leaf);
    let mut has: Vec<String> = names
        .iter()
        .filter_map(|name| datacenter_of(name, &domain))
        .map(str::to_owned)
        .collect();
    has.sort_unstable();
    has.dedup();
    has
}

/// The datacenter in a name of the form `role.datacenter.domain`, as `tls cert create` writes it
/// here and in Consul; for servers also with a node in front.
fn datacenter_of<'a>(name: &'a str, domain: &str) -> Option<&'a str> {
    let (role, datacenter) = name
        .strip_suffix(domain)?
        .strip_suffix('.')?
        .rsplit_once('.')?;
    let role = role.rsplit('.').next()?;
    matches!(role, "server" | "gateway" | "agent" | "client" | "cli").then_some(datacenter)
}

/// DNS names are case-insensitive.
fn is_same_identity(a: &Identity, b: &Identity) -> bool {
    a.role == b.role
        && a.datacenter.eq_ignore_ascii_case(&b.datacenter)
        && a.domain.eq_ignore_ascii_case(&b.domain)
}

/// The period in which a certificate is valid; `None`: it is unreadable.
pub fn validity(certificate: &CertificateDer<'_>) -> Option<std::ops::Range<SystemTime>> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
    let time = |seconds: i64| {
        SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(seconds.try_into().unwrap_or(0)))
    };
    Some(
        time(parsed.validity().not_before.timestamp())?
            ..time(parsed.validity().not_after.timestamp())?,
    )
}

/// Whether a certificate has begun, within the tolerance for clocks, and has not expired.
pub fn is_timely(certificate: &CertificateDer<'_>, now: SystemTime) -> bool {
    validity(certificate)
        .is_some_and(|period| period.start <= now + CLOCK_SKEW_TOLERANCE && now < period.end)
}

/// Whether a certificate names this authority as its issuer.
pub(crate) fn names_issuer(certificate: &[u8], authority: &[u8]) -> bool {
    match [certificate, authority].map(x509_parser::parse_x509_certificate) {
        [Ok((_, certificate)), Ok((_, authority))] => {
            certificate.issuer().as_raw() == authority.subject().as_raw()
        }
        _ => false,
    }
}
