//! Certificates and signatures, as a gateway needs them outside of handshakes.

use std::collections::BTreeMap;
use std::time::SystemTime;

use causeway_certs::signed_statement::{self, Signature, UntrustedGateway};
use rustls_pki_types::{CertificateDer, UnixTime};

use super::tls::Tls;

/// The key of a gateway, and the authorities that it trusts. Both may change between two calls.
///
/// [`Tls`] implements it with real keys. The simulation has signatures that cost nothing, and that
/// are the same in every run.
pub(crate) trait Pki: Send + Sync {
    /// Our certificate, followed by its issuers.
    fn chain(&self) -> Vec<CertificateDer<'static>>;

    /// Our certificate.
    fn certificate_der(&self) -> Vec<u8> {
        self.chain()
            .first()
            .map_or_else(Vec::new, |leaf| leaf.to_vec())
    }

    /// When our certificate expires.
    fn not_after(&self) -> SystemTime;

    /// The datacenter whose gateway a chain names, whether or not the chain is trusted.
    fn named_datacenter(&self, chain: &[CertificateDer<'_>]) -> Option<String>;

    /// Checks that a chain is that of a trusted gateway of this datacenter.
    fn verify_gateway(
        &self,
        chain: &[CertificateDer<'_>],
        datacenter: &str,
        now: UnixTime,
    ) -> Result<(), UntrustedGateway>;

    /// Why a handshake of this datacenter was refused lately, if one was.
    fn refused_caller(&self, datacenter: &str, now: SystemTime) -> Option<rustls::Error>;

    /// Refuses the certificates of these datacenters that were issued before a Unix time.
    fn set_readmitted(&self, bounds: BTreeMap<String, u64>);

    /// Signs a statement, unless our key is of a kind that cannot.
    fn sign(&self, purpose: &str, body: &[u8]) -> Option<Signature>;

    /// Whether the key of this certificate signed a statement.
    fn is_signed_by(
        &self,
        leaf: &CertificateDer<'_>,
        purpose: &str,
        body: &[u8],
        signature: &Signature,
    ) -> bool;

    /// Whether a trusted authority signed a statement.
    fn is_signed_by_authority(&self, purpose: &str, body: &[u8], signature: &Signature) -> bool;
}

impl Pki for Tls {
    fn chain(&self) -> Vec<CertificateDer<'static>> {
        self.material().chain()
    }

    fn not_after(&self) -> SystemTime {
        self.material().not_after()
    }

    fn named_datacenter(&self, chain: &[CertificateDer<'_>]) -> Option<String> {
        self.datacenter_of(&self.identities(chain))
    }

    fn verify_gateway(
        &self,
        chain: &[CertificateDer<'_>],
        datacenter: &str,
        now: UnixTime,
    ) -> Result<(), UntrustedGateway> {
        signed_statement::verify_gateway(self.material(), chain, datacenter, now)
    }

    fn refused_caller(&self, datacenter: &str, now: SystemTime) -> Option<rustls::Error> {
        self.material().refused_caller(datacenter, now)
    }

    fn set_readmitted(&self, bounds: BTreeMap<String, u64>) {
        self.material().set_readmitted(bounds);
    }

    fn sign(&self, purpose: &str, body: &[u8]) -> Option<Signature> {
        signed_statement::sign_as_self(self.material(), purpose, body)
    }

    fn is_signed_by(
        &self,
        leaf: &CertificateDer<'_>,
        purpose: &str,
        body: &[u8],
        signature: &Signature,
    ) -> bool {
        signed_statement::signed_by_certificate(leaf, purpose, body, signature)
    }

    fn is_signed_by_authority(&self, purpose: &str, body: &[u8], signature: &Signature) -> bool {
        signed_statement::verify(self.material(), purpose, body, signature)
    }
}
