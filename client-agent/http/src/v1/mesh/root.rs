//! Creates the root certificate of the empty service mesh.
#![allow(clippy::disallowed_methods, reason = "the clock of a certificate")]

use std::sync::OnceLock;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use causeway_certs::authority::{Authority, BACKDATE_DURATION, IssueError};
use causeway_util::clock::since_epoch;
use causeway_util::time;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, SHA256, digest};
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;

/// Validity of the root, in days.
const VALIDITY_DAYS: u32 = 3650;

/// The root as clients see it.
pub(super) struct Root {
    /// SHA-1 of the certificate, as Consul identifies roots.
    pub(super) id: String,
    pub(super) trust_domain: String,
    pub(super) certificate: String,
    pub(super) not_before: String,
    pub(super) not_after: String,
}

/// The root of this process. Its key is dropped at once, so that nothing is ever signed with it:
/// clients that trust the root trust no certificate.
pub(super) fn root() -> Result<&'static Root, IssueError> {
    static ROOT: OnceLock<Root> = OnceLock::new();
    if let Some(root) = ROOT.get() {
        return Ok(root);
    }
    let made = make(SystemTime::now())?;
    Ok(ROOT.get_or_init(|| made))
}

fn make(now: SystemTime) -> Result<Root, IssueError> {
    let authority = Authority::create(VALIDITY_DAYS, &[], now)?;
    let certificate = authority.cert_pem().to_owned();
    let der = CertificateDer::from_pem_slice(certificate.as_bytes())
        .map_err(|error| IssueError(error.to_string()))?;
    let id: Vec<_> = digest(&SHA1_FOR_LEGACY_USE_ONLY, &der)
        .as_ref()
        .iter()
        .map(|b| format!("{b:02x}"))
        .collect();
    let hex: String = digest(&SHA256, &der)
        .as_ref()
        .iter()
        .take(16)
        .map(|b| format!("{b:02x}"))
        .collect();
    // In the form of a UUID, as in Consul.
    let parts =
        [0..8, 8..12, 12..16, 16..20, 20..32].map(|range| hex.get(range).unwrap_or_default());
    let written = |time: SystemTime| {
        let seconds = since_epoch(time).as_secs();
        time::format(
            Duration::from_secs(seconds)
                .as_nanos()
                .try_into()
                .unwrap_or(u64::MAX),
        )
    };
    Ok(Root {
        id: id.join(":"),
        trust_domain: parts.join("-"),
        certificate,
        not_before: written(now.checked_sub(BACKDATE_DURATION).unwrap_or(UNIX_EPOCH)),
        not_after: written(authority.not_after()?),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_root_is_a_certificate_and_stays_the_same() {
        let root = root().unwrap();
        assert_eq!((root.id.len(), root.trust_domain.len()), (59, 36));
        assert!(
            root.certificate.starts_with("-----BEGIN CERTIFICATE-----"),
            "{}",
            root.certificate
        );
        assert!(
            root.not_before < root.not_after,
            "{} {}",
            root.not_before,
            root.not_after
        );
        assert!(std::ptr::eq(root, super::root().unwrap()));
    }
}
