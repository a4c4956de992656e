//! Parses certificate files, with all checks that are possible before the first handshake.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use causeway_proto::peer::Identity;
use causeway_util::clock::since_epoch;
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, Error, RootCertStore};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use x509_parser::prelude::{FromDer, X509Certificate};
use x509_parser::time::ASN1Time;

use super::pinned::Pinned;
use crate::error::LoadError;
use crate::in_force::{Ledger, secrets};
use crate::issue::encoding::{CERTIFICATE, to_pem, with_public_key};
use crate::trust::revocation::RevokedCertificates;
use crate::verify::names_issuer;
use crate::verify::{self, CLOCK_SKEW_TOLERANCE};

/// Contents of the files, with their paths for error messages.
pub(super) struct FileContents {
    pub(super) ca: Vec<(PathBuf, Vec<u8>)>,
    pub(super) cert: Option<(PathBuf, Vec<u8>)>,
    pub(super) key: Option<(PathBuf, Vec<u8>)>,
    /// It has been applied to them.
    pub(super) ledger: Ledger,
}

/// Certificates, key and authorities in use.
pub(crate) struct Current {
    /// Our certificate and key.
    pub(crate) key: Option<Arc<CertifiedKey>>,
    /// The same with a company's intermediate CA, for clients that trust only the root above it.
    pub(crate) served: Option<Arc<CertifiedKey>>,
    /// The certificates of the trusted authorities.
    pub(crate) authorities: Vec<CertificateDer<'static>>,
    /// The public blocks of their files, for machines that join. Empty without a certificate.
    pub(crate) authorities_pem: String,
    /// Trusted authorities.
    pub(crate) roots: Arc<RootCertStore>,
    /// The certificates in the files of authorities.
    pub(crate) pinned: Pinned,
    /// Verifies the chains of clients; `None`: no authority is trusted.
    pub(crate) client_verifier: Option<Arc<dyn ClientCertVerifier>>,
    pub(crate) revoked: RevokedCertificates,
    pub(crate) identities: Vec<Identity>,
    pub(crate) not_before: SystemTime,
    pub(crate) not_after: SystemTime,
    /// Expiry of our certificate's authority; without one, of the last trusted authority.
    pub(crate) authorities_end: SystemTime,
    /// Digest of all files, to detect changes.
    pub(crate) digest: [u8; 32],
}

impl Current {
    /// Verifies the chain of a server.
    pub(crate) fn verify_server(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        let parsed = rustls::server::ParsedCertificate::try_from(leaf)?;
        let algorithms = verify::provider().signature_verification_algorithms.all;
        verify::with_tolerance(now, |now| {
            rustls::client::verify_server_cert_signed_by_trust_anchor(
                &parsed,
                &self.roots,
                intermediates,
                now,
                algorithms,
            )
        })?;
        self.revoked
            .refuse(std::iter::once(leaf).chain(intermediates))
    }

    /// Verifies the chain of a client.
    pub(crate) fn verify_client(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        let Some(client_verifier) = &self.client_verifier else {
            return Err(CertificateError::UnknownIssuer.into());
        };
        verify::with_tolerance(now, |now| {
            client_verifier
                .verify_client_cert(leaf, intermediates, now)
                .map(drop)
        })?;
        self.revoked
            .refuse(std::iter::once(leaf).chain(intermediates))
    }
}

/// Validates the files, and prepares the verifiers for handshakes.
pub(super) fn parse(
    raw: &FileContents,
    domain: &str,
    own_is_trusted: bool,
    now: SystemTime,
) -> Result<Current, LoadError> {
    let mut trusted = Vec::new();
    // An expired CA issues nothing. It stays trusted where it is needed, so that it can be replaced.
    let own = raw
        .cert
        .iter()
        .flat_map(|(_, pem)| CertificateDer::from_pem_slice(pem))
        .next();
    let is_needed = |der: &CertificateDer<'_>| {
        own.as_ref().is_some_and(|own| names_issuer(own, der))
            || raw.ledger.has_in_force(&to_pem(CERTIFICATE, der))
    };
    let (roots, ca_validity) = authorities(&raw.ca, now, is_needed, &mut trusted)
        .or_else(|_| authorities(&raw.ca, now, |_| true, &mut trusted))?;

    // Intermediates may issue revocation lists, too; that of our certificate may be only in our
    // chain.
    let mut issuers = roots.clone();
    if let Some((path, pem)) = &raw.cert {
        issuers.add_parsable_certificates(
            certificates(path, pem)
                .unwrap_or_default()
                .into_iter()
                .skip(1),
        );
    }
    let mut revoked = RevokedCertificates::default();
    let mut pinned = Pinned::default();
    for (path, pem) in &raw.ca {
        revoked.read(path, pem, &issuers)?;
        CertificateDer::pem_slice_iter(pem)
            .flatten()
            .for_each(|certificate| pinned.add(&certificate));
    }

    let roots = Arc::new(roots);
    let client_verifier = if roots.is_empty() {
        None
    } else {
        let built =
            WebPkiClientVerifier::builder_with_provider(roots.clone(), verify::provider()).build();
        Some(built.map_err(|e| LoadError(format!("the CAs cannot be used: {e}")))?)
    };

    let mut current = Current {
        key: None,
        roots,
        served: None,
        authorities: trusted,
        authorities_pem: String::new(),
        pinned,
        client_verifier,
        revoked,
        identities: Vec::new(),
        not_before: ca_validity.0,
        not_after: ca_validity.1,
        authorities_end: ca_validity.1,
        digest: digest(raw),
    };

    match (&raw.cert, &raw.key) {
        (None, None) => {}
        (Some((path, _)), None) => {
            return Err(LoadError(format!(
                "{}: no key file is configured for it: set key_file",
                path.display()
            )));
        }
        (None, Some((path, _))) => {
            return Err(LoadError(format!(
                "{}: no certificate is configured for it: set cert_file",
                path.display()
            )));
        }
        (Some(cert), Some(key)) => {
            add_own_certificate(&mut current, raw, cert, key, (domain, own_is_trusted), now)?
        }
    }
    Ok(current)
}

/// Validates our certificate and key.
fn add_own_certificate(
    current: &mut Current,
    raw: &FileContents,
    (cert_path, cert_pem): &(PathBuf, Vec<u8>),
    (key_path, key_pem): &(PathBuf, Vec<u8>),
    (domain, own_is_trusted): (&str, bool),
    now: SystemTime,
) -> Result<(), LoadError> {
    let chain = certificates(cert_path, cert_pem)?;
    let mut validity = (SystemTime::UNIX_EPOCH, far_future());
    for der in &chain {
        let (from, to) = validity_of(cert_path, der)?;
        check_time(cert_path, der, from, to, now, || {
            replacement(cert_path, der, domain)
        })?;
        validity = (validity.0.max(from), validity.1.min(to));
    }

    let key = PrivateKeyDer::from_pem_slice(key_pem).map_err(|e| {
        let hint = if contains(key_pem, b"ENCRYPTED") {
            ": it is encrypted; store it without a passphrase"
        } else {
            ""
        };
        LoadError(format!(
            "{}: holds no private key in PEM form ({e}){hint}",
            key_path.display()
        ))
    })?;
    let key = chain
        .first()
        .and_then(|leaf| with_public_key(key.secret_der(), leaf))
        .map_or(key, |whole| PrivateKeyDer::Pkcs8(whole.into()));
    let certified =
        CertifiedKey::from_der(chain, key, &verify::provider()).map_err(|e| match e {
            rustls::Error::InconsistentKeys(_) => LoadError(format!(
                "{}: the key does not belong to the certificate in {}: look whether the two were \
                 issued together",
                key_path.display(),
                cert_path.display()
            )),
            e => LoadError(format!(
                "{}: the key or the certificate in {} cannot be used: {e}",
                key_path.display(),
                cert_path.display()
            )),
        })?;

    let (leaf, intermediates) = certified.cert.split_first().ok_or_else(|| {
        LoadError(format!(
            "{}: holds no certificate in PEM form",
            cert_path.display()
        ))
    })?;
    current.revoked.refuse(&certified.cert).map_err(|_| {
        let with =
            "issue another with `causeway tls cert create`, and see who has the key of this one";
        LoadError(format!(
            "{}: was revoked by its CA: {with}",
            cert_path.display()
        ))
    })?;

    if own_is_trusted && !current.roots.is_empty() {
        let unix = unix_time(now);
        current
            .verify_server(leaf, intermediates, unix)
            .or_else(|_| current.verify_client(leaf, intermediates, unix))
            .map_err(|e| {
                let trusted: Vec<_> = raw
                    .ca
                    .iter()
                    .take(5)
                    .map(|(p, _)| p.display().to_string())
                    .collect();
                LoadError(format!(
                    "{}: is not signed by a CA in {} ({e}): issue one with `causeway tls cert \
                     create`, or name its CA in ca_file",
                    cert_path.display(),
                    trusted.join(", ")
                ))
            })?;
    }

    current.identities = verify::identities_of(leaf, domain);
    (current.not_before, current.not_after) = validity;
    if let Some(end) = authority_end(&raw.ca, &certified.cert) {
        current.authorities_end = end;
    }
    for (_, pem) in &raw.ca {
        let text = String::from_utf8_lossy(pem);
        let is_public = |block: &&str| {
            ["-----BEGIN CERTIFICATE-----", "-----BEGIN X509 CRL-----"]
                .iter()
                .any(|start| block.starts_with(start))
        };
        current.authorities_pem.extend(
            secrets(&text)
                .filter(is_public)
                .flat_map(|block| [block, "\n"]),
        );
    }
    let mut served = certified.clone();
    let is_missing = |der: &&CertificateDer<'_>| {
        names_issuer(leaf, der) && !names_issuer(der, der) && intermediates.is_empty()
    };
    served
        .cert
        .extend(current.authorities.iter().find(is_missing).cloned());
    current.served = Some(Arc::new(served));
    current.key = Some(Arc::new(certified));
    Ok(())
}

/// Expiry of the authority that issued this chain; `None`: not in these files. Skips unreadable
/// certificates, which are not trusted anyway.
fn authority_end(files: &[(PathBuf, Vec<u8>)], chain: &[CertificateDer<'_>]) -> Option<SystemTime> {
    let mut end = None;
    for (_, pem) in files {
        for authority in CertificateDer::pem_slice_iter(pem).filter_map(Result::ok) {
            let Ok((_, parsed)) = X509Certificate::from_der(&authority) else {
                continue;
            };

            if chain
                .iter()
                .any(|certificate| names_issuer(certificate, &authority))
            {
                // An authority may have been renewed with the same name and key.
                end = end.max(Some(system_time(parsed.validity().not_after)));
            }
        }
    }
    end
}

/// Collects the valid authorities. Expired ones are skipped unless `is_needed`, so that a bundle may hold an old one
/// beside its successor; if none is left, the error gives the reason.
fn authorities(
    files: &[(PathBuf, Vec<u8>)],
    now: SystemTime,
    is_needed: impl Fn(&CertificateDer<'_>) -> bool,
    trusted: &mut Vec<CertificateDer<'static>>,
) -> Result<(RootCertStore, (SystemTime, SystemTime)), LoadError> {
    let mut roots = RootCertStore::empty();
    let mut validity = (SystemTime::UNIX_EPOCH, SystemTime::UNIX_EPOCH);
    let mut reason = None;
    let new_ca = || {
        "copy the current CA file from another machine. If there is none, start again with \
         `causeway tls ca create`, as in \"The CA key is lost\" in docs/disasters.md"
            .to_owned()
    };

    for (path, pem) in files {
        // A file may hold only a revocation list.
        if contains(pem, b"BEGIN X509 CRL") && !contains(pem, b"BEGIN CERTIFICATE") {
            continue;
        }
        for der in certificates(path, pem)? {
            let checked = validity_of(path, &der)
                .and_then(|(from, to)| {
                    let at = if now > to && is_needed(&der) { to } else { now };
                    check_time(path, &der, from, to, at, new_ca).map(|()| (from, to))
                })
                .and_then(|v| check_is_authority(path, &der).map(|()| v));
            match checked {
                Ok((from, to)) => match roots.add(der.clone()) {
                    Ok(()) => {
                        validity = (validity.0.max(from), validity.1.max(to));
                        if !trusted.contains(&der) {
                            trusted.push(der);
                        }
                    }
                    Err(e) => {
                        reason = Some(LoadError(format!(
                            "{}: cannot be used as a CA: {e}",
                            path.display()
                        )))
                    }
                },
                Err(e) => reason = Some(e),
            }
        }
    }

    match reason {
        Some(reason) if roots.is_empty() => Err(reason),
        reason => {
            if let Some(reason) = reason {
                tracing::warn!(error = %reason, "skipping a CA; the others are used");
            }
            if roots.is_empty() {
                validity.1 = far_future();
            }
            Ok((roots, validity))
        }
    }
}

fn certificates(path: &Path, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, LoadError> {
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    let all = all.map_err(|e| {
        LoadError(format!(
            "{}: is damaged, or no PEM file: {e}",
            path.display()
        ))
    })?;
    if all.is_empty() {
        return Err(LoadError(format!(
            "{}: holds no certificate in PEM form",
            path.display()
        )));
    }
    Ok(all)
}

fn x509<'a>(path: &Path, der: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, LoadError> {
    match X509Certificate::from_der(der) {
        Ok((_, parsed)) => Ok(parsed),
        Err(e) => Err(LoadError(format!(
            "{}: holds a certificate that cannot be read: {e}",
            path.display()
        ))),
    }
}

fn validity_of(
    path: &Path,
    der: &CertificateDer<'_>,
) -> Result<(SystemTime, SystemTime), LoadError> {
    let parsed = x509(path, der)?;
    Ok((
        system_time(parsed.validity().not_before),
        system_time(parsed.validity().not_after),
    ))
}

fn check_time(
    path: &Path,
    der: &CertificateDer<'_>,
    from: SystemTime,
    to: SystemTime,
    now: SystemTime,
    remedy: impl FnOnce() -> String,
) -> Result<(), LoadError> {
    let parsed = x509(path, der)?;
    let fault = if now > to + CLOCK_SKEW_TOLERANCE {
        format!("expired on {}", parsed.validity().not_after)
    } else if now + CLOCK_SKEW_TOLERANCE < from {
        format!("is not valid before {}", parsed.validity().not_before)
    } else {
        return Ok(());
    };
    Err(LoadError(format!(
        "{}: the certificate ({}) {fault}. Check this machine's clock, which shows {}. If that is \
         right, {}",
        path.display(),
        parsed.subject(),
        verify::format_time(unix_time(now)),
        remedy()
    )))
}

/// Says how to replace the certificate in this file.
fn replacement(path: &Path, der: &CertificateDer<'_>, domain: &str) -> String {
    let create = crate::issue::renewal::command(der, domain)
        .unwrap_or_else(|| "causeway tls cert create".to_owned());
    let by_hand = format!("run `{create}` beside the CA key, and replace this file and its key");
    // A generated directory has the name of its datacenter.
    let by_token = || {
        let datacenter = verify::datacenters_of(der, domain).into_iter().next()?;
        let directory = path.parent().filter(|it| it.ends_with(&datacenter))?;
        let out = Path::new(".").join(directory.parent()?);
        Some(format!(
            "run `causeway federation token create -renew -datacenter {datacenter}` in the \
             primary, and `causeway federation join -out {} TOKEN` here. Or {by_hand}",
            causeway_util::shell::word(&out.to_string_lossy())
        ))
    };
    by_token().unwrap_or(by_hand)
}

fn check_is_authority(path: &Path, der: &CertificateDer<'_>) -> Result<(), LoadError> {
    let parsed = x509(path, der)?;
    // Version 1 certificates cannot be marked as authorities; some old roots have that version.
    if parsed.is_ca() || parsed.version() == x509_parser::x509::X509Version::V1 {
        return Ok(());
    }
    Err(LoadError(format!(
        "{}: the certificate ({}) is not a CA certificate: name the file that `causeway tls ca \
         create` made",
        path.display(),
        parsed.subject()
    )))
}

pub(super) fn digest(raw: &FileContents) -> [u8; 32] {
    let mut context = ring::digest::Context::new(&ring::digest::SHA256);
    for (path, bytes) in raw.ca.iter().chain(&raw.cert).chain(&raw.key) {
        let path = path.to_string_lossy();
        for part in [path.as_bytes(), bytes.as_slice()] {
            context.update(&(part.len() as u64).to_be_bytes());
            context.update(part);
        }
    }
    let mut out = [0; 32];
    out.copy_from_slice(context.finish().as_ref());
    out
}

fn contains(haystack: &[u8], needle: &[u8]) -> bool {
    haystack.windows(needle.len()).any(|w| w == needle)
}

fn system_time(t: ASN1Time) -> SystemTime {
    // Dates before 1970 are treated as 1970.
    let seconds = u64::try_from(t.timestamp()).unwrap_or(0);
    SystemTime::UNIX_EPOCH
        .checked_add(Duration::from_secs(seconds))
        .unwrap_or_else(far_future)
}

/// End of the year 9999, the last date in certificates.
fn far_future() -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(253_402_300_799)
}

fn unix_time(t: SystemTime) -> UnixTime {
    UnixTime::since_unix_epoch(since_epoch(t))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::disallowed_methods, reason = "tests read the clock")]

    use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, KeyPair, KeyUsagePurpose};

    use super::*;
    use crate::issue::authority::Authority;
    use crate::issue::certificates::{Kind, Subject};

    /// A bundle may hold the successor of an expiring authority, and unreadable certificates; a
    /// certificate may claim to outlive its authority.
    #[test]
    fn the_end_that_counts_is_that_of_our_authority() {
        let now = SystemTime::now();
        let both = [10, 400].map(|days| Authority::create(days, &[], now).unwrap());
        let unreadable = "-----BEGIN CERTIFICATE-----\nMAA=\n-----END CERTIFICATE-----\n";
        let bundle: String = both
            .iter()
            .map(Authority::cert_pem)
            .chain([unreadable])
            .collect();
        let ca = || vec![("ca.pem".into(), bundle.clone().into_bytes())];
        for authority in &both {
            let datacenter = "dc1".to_owned();
            let domain = "consul".to_owned();
            let node = None;
            let additional_dns = Vec::new();
            let additional_ips = Vec::new();
            let subject = Subject {
                kind: Kind::Server,
                datacenter,
                domain,
                node,
                additional_dns,
                additional_ips,
            };
            let own = authority.issue(&subject, 365, now).unwrap();
            let cert = own.cert_pem.into_bytes();
            let key = own.key_pem.into_bytes();
            let raw = FileContents {
                ledger: Ledger::default(),
                ca: ca(),
                cert: Some(("cert.pem".into(), cert)),
                key: Some(("key.pem".into(), key)),
            };
            let current = parse(&raw, "consul", true, now).unwrap();
            assert_eq!(current.authorities_end, authority.not_after().unwrap());
        }
        let without = parse(
            &FileContents {
                ledger: Ledger::default(),
                ca: ca(),
                cert: None,
                key: None,
            },
            "consul",
            true,
            now,
        )
        .unwrap();
        assert_eq!(
            (without.authorities_end, without.not_after),
            (both[1].not_after().unwrap(), both[1].not_after().unwrap())
        );
    }

    /// The CA file has the root and revocation lists; the issuing intermediate comes with our
    /// certificate.
    #[test]
    fn an_intermediate_authority_revokes_its_certificates() {
        let now = SystemTime::now();
        let root = Authority::create(30, &[], now).unwrap();
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::default();
        params
            .distinguished_name
            .push(DnType::CommonName, "An intermediate CA");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let pem = params.signed_by(&key, &root.issuer).unwrap().pem();
        let intermediate =
            Authority::from_pem(pem.as_bytes(), key.serialize_pem().as_bytes()).unwrap();

        let issue = |kind| {
            let datacenter = "dc1".to_owned();
            let domain = "consul".to_owned();
            let node = None;
            let additional_dns = Vec::new();
            let additional_ips = Vec::new();
            let subject = Subject {
                kind,
                datacenter,
                domain,
                node,
                additional_dns,
                additional_ips,
            };
            intermediate.issue(&subject, 30, now).unwrap()
        };
        let own = issue(Kind::Server);
        let other = issue(Kind::Client);
        let client = CertificateDer::from_pem_slice(other.cert_pem.as_bytes()).unwrap();
        let verify = |authorities: String| {
            let raw = FileContents {
                ledger: Ledger::default(),
                ca: vec![("ca.pem".into(), authorities.into_bytes())],
                cert: Some((
                    "cert.pem".into(),
                    format!("{}{pem}", own.cert_pem).into_bytes(),
                )),
                key: Some(("key.pem".into(), own.key_pem.clone().into_bytes())),
            };
            let chain = certificates(Path::new("ca"), pem.as_bytes()).unwrap();
            parse(&raw, "consul", true, now)
                .unwrap()
                .verify_client(&client, &chain, unix_time(now))
        };
        verify(root.cert_pem().to_owned()).unwrap();
        let lists = intermediate
            .revoke(std::slice::from_ref(&client), root.cert_pem(), now)
            .unwrap();
        assert_eq!(verify(lists), Err(CertificateError::Revoked.into()));
    }
}
