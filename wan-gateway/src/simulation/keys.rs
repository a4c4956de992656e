//! Certificates and signatures of about their real sizes, which take no time to check.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, SystemTime};

use causeway_certs::signed_statement::{Signature, UntrustedGateway};
use rustls_pki_types::{CertificateDer, UnixTime};

use crate::federation::signed_record::fingerprint;
use crate::transport::pki::Pki;

const CERTIFICATE_BYTES: usize = 550;
const SIGNATURE_BYTES: usize = 71;

/// The keys of one gateway. Its certificate is the text `datacenter gateway serial`.
pub(super) struct Keys {
    pub(super) subject: String,
    pub(super) serial: AtomicU32,
}

fn checksum(leaf: &[u8], purpose: &str, body: &[u8]) -> Signature {
    let mut bytes = fingerprint(&[leaf, purpose.as_bytes(), body].concat());
    bytes.resize(SIGNATURE_BYTES, 0);
    Signature { scheme: 0, bytes }
}

impl Pki for Keys {
    fn chain(&self) -> Vec<CertificateDer<'static>> {
        let text = format!("{} {}", self.subject, self.serial.load(Ordering::Relaxed));
        let mut leaf = vec![0; CERTIFICATE_BYTES];
        leaf[..text.len()].copy_from_slice(text.as_bytes());
        vec![leaf.into()]
    }

    fn not_after(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(u32::MAX.into())
    }

    fn named_datacenter(&self, chain: &[CertificateDer<'_>]) -> Option<String> {
        Some(
            str::from_utf8(chain.first()?)
                .ok()?
                .split_once(' ')?
                .0
                .to_owned(),
        )
    }

    fn verify_gateway(
        &self,
        chain: &[CertificateDer<'_>],
        datacenter: &str,
        _: UnixTime,
    ) -> Result<(), UntrustedGateway> {
        let is_named = self.named_datacenter(chain).as_deref() == Some(datacenter);
        is_named
            .then_some(())
            .ok_or(UntrustedGateway::NoCertificate)
    }

    fn refused_caller(&self, _: &str, _: SystemTime) -> Option<rustls::Error> {
        None
    }

    fn set_readmitted(&self, bounds: BTreeMap<String, u64>) {
        assert!(bounds.is_empty(), "readmissions are not simulated");
    }

    fn sign(&self, purpose: &str, body: &[u8]) -> Option<Signature> {
        Some(checksum(&self.certificate_der(), purpose, body))
    }

    fn is_signed_by(
        &self,
        leaf: &CertificateDer<'_>,
        purpose: &str,
        body: &[u8],
        signature: &Signature,
    ) -> bool {
        *signature == checksum(leaf, purpose, body)
    }

    /// Nobody forges a removal here.
    fn is_signed_by_authority(&self, _: &str, _: &[u8], _: &Signature) -> bool {
        true
    }
}
