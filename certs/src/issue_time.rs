//! Issue time of certificates, and the rule for datacenters that were removed and readmitted.
//!
//! `notBefore` is earlier ([`crate::authority::BACKDATE_DURATION`]), so certificates carry the
//! issue time in an extension: the start of the private key usage period (X.509, 2.5.29.16), which
//! other TLS libraries ignore. Without the extension `notBefore` is used.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rustls::{CertificateError, Error, OtherError};
use rustls_pki_types::{CertificateDer, UnixTime};
use x509_parser::prelude::{FromDer, X509Certificate};
use x509_parser::time::ASN1Time;

use crate::verify::{datacenters_of, format_time};

/// `privateKeyUsagePeriod`.
pub(crate) const OID: [u64; 4] = [2, 5, 29, 16];
const OID_DER: [u8; 3] = [0x55, 0x1d, 0x10];
/// `SEQUENCE { [0] GeneralizedTime }`, without the 15 characters of the time.
const HEAD: [u8; 4] = [0x30, 0x11, 0x80, 0x0f];

/// Encodes the extension. `now`: since 1970.
pub(crate) fn encode(now: Duration) -> Vec<u8> {
    let time = rcgen::date_time_ymd(1970, 1, 1) + now;
    let month = u8::from(time.month());
    let day = time.day();
    let text = format!(
        "{:04}{month:02}{day:02}{:02}{:02}{:02}Z",
        time.year(),
        time.hour(),
        time.minute(),
        time.second()
    );
    [&HEAD[..], text.as_bytes()].concat()
}

/// The time in the extension, which only our own certificates have.
pub(crate) fn stated(parsed: &X509Certificate<'_>) -> Option<i64> {
    let extension = parsed
        .extensions()
        .iter()
        .find(|extension| extension.oid.as_bytes() == OID_DER);
    extension.and_then(|extension| {
        let time = [&[0x18, 0x0f][..], extension.value.strip_prefix(&HEAD)?].concat();
        ASN1Time::from_der(&time)
            .ok()
            .map(|(_, time)| time.timestamp())
    })
}

/// Issue time of a certificate in Unix seconds; 0: unreadable.
fn issued(certificate: &CertificateDer<'_>) -> u64 {
    let Ok((_, parsed)) = x509_parser::parse_x509_certificate(certificate) else {
        return 0;
    };
    u64::try_from(stated(&parsed).unwrap_or(parsed.validity().not_before.timestamp())).unwrap_or(0)
}

/// The certificate was issued before its datacenter was readmitted to the federation.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "the certificate was issued {issued}, before {datacenter} was readmitted to the federation ({readmitted})"
)]
pub struct BeforeReadmission {
    /// Datacenter in the certificate.
    pub datacenter: String,
    /// Issue time.
    pub issued: String,
    /// Time of the readmission.
    pub readmitted: String,
}

impl std::fmt::Debug for BeforeReadmission {
    /// As `Display`: rustls formats errors of verifiers with `Debug`.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Display::fmt(self, f)
    }
}

/// Refuses a certificate of a readmitted datacenter that was issued earlier. `readmitted`: Unix
/// seconds by datacenter.
pub(crate) fn verify(
    certificate: &CertificateDer<'_>,
    domain: &str,
    readmitted: &BTreeMap<String, u64>,
) -> Result<(), Error> {
    if readmitted.is_empty() {
        return Ok(());
    }
    let at = |seconds| format_time(UnixTime::since_unix_epoch(Duration::from_secs(seconds)));
    let issued = issued(certificate);
    for datacenter in datacenters_of(certificate, domain) {
        if let Some(since) = readmitted.get(&datacenter).filter(|since| issued < **since) {
            let old = BeforeReadmission {
                datacenter,
                issued: at(issued),
                readmitted: at(*since),
            };
            return Err(CertificateError::Other(OtherError(Arc::new(old))).into());
        }
    }
    Ok(())
}

/// Issue time for a certificate of a datacenter: at least `readmitted`, which another machine's
/// clock set and may be in the future.
pub fn after_readmission(now: SystemTime, readmitted: Option<u64>) -> SystemTime {
    readmitted.map_or(now, |seconds| {
        now.max(SystemTime::UNIX_EPOCH + Duration::from_secs(seconds))
    })
}
