//! Verifies the peer of a TLS handshake: chain, validity, revocation, name for the role, and issue
//! time after a readmission of its datacenter.
//!
//! The trusted authorities are read at each handshake, so reloaded ones apply at once.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::server::ParsedCertificate;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, RootCertStore,
    SignatureScheme,
};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use crate::trust::material::Material;
use crate::trust::material::pinned::{self, Pinned};
use crate::verify::{
    InvalidTime, Rule, provider, signature_methods, verify_datacenter, verify_names, with_tolerance,
};

/// Verifies servers.
#[derive(Debug)]
pub(crate) struct ServerVerifier {
    pub(crate) material: Arc<Material>,
    pub(crate) rule: Rule,
}

/// Whether clients must present a certificate. Can be changed at any time, for later connections.
#[derive(Debug, Clone, Default)]
pub struct ClientAuth(Arc<AtomicBool>);

impl ClientAuth {
    /// The current setting.
    pub fn is_on(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    /// Changes the setting.
    pub fn set(&self, on: bool) {
        self.0.store(on, Ordering::Relaxed);
    }
}

impl From<bool> for ClientAuth {
    fn from(on: bool) -> Self {
        Self(Arc::new(AtomicBool::new(on)))
    }
}

/// Verifies clients.
#[derive(Debug)]
pub(crate) struct ClientVerifier {
    pub(crate) material: Arc<Material>,
    pub(crate) rule: Rule,
    /// Whether clients must present a certificate; one that is presented is always verified.
    pub(crate) mandatory: ClientAuth,
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let current = self.material.current();
        // Only for web servers: members of a federation always need a certificate that an authority
        // issued.
        if matches!(self.rule, Rule::Host(_)) && current.pinned.contains(end_entity) {
            with_tolerance(now, |now| pinned::verify(end_entity, now))?;
            current.revoked.refuse(std::iter::once(end_entity))?;
        } else {
            current.verify_server(end_entity, intermediates, now)?;
        }
        verify_names(
            &self.rule,
            end_entity,
            self.material.domain(),
            Some(server_name),
        )?;
        self.material.verify_issue_time(end_entity)?;
        Ok(ServerCertVerified::assertion())
    }

    signature_methods!();
}

impl ClientCertVerifier for ClientVerifier {
    fn offer_client_auth(&self) -> bool {
        // Without authorities no certificate could be verified, so none is requested.
        self.mandatory.is_on() || self.material.has_authorities()
    }

    fn client_auth_mandatory(&self) -> bool {
        self.mandatory.is_on()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        // No hints: the roots may change during the verifier's lifetime, and our clients have only
        // one certificate.
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verdict = self.verify(end_entity, intermediates, now);
        if !matches!(self.rule, Rule::Gateway(_)) {
            return verdict;
        }
        self.material
            .record_caller(end_entity, intermediates, now, verdict.as_ref().err());
        verdict.map_err(restore_time_error)
    }

    signature_methods!();
}

/// Restores rustls' own error for certificates outside their validity, so that the TLS alert tells
/// the client that a clock may be wrong.
fn restore_time_error(error: Error) -> Error {
    match &error {
        Error::InvalidCertificate(CertificateError::Other(other)) => {
            match other.0.downcast_ref::<InvalidTime>() {
                Some(wrong) => wrong.plain.clone().into(),
                None => error,
            }
        }
        _ => error,
    }
}

impl ClientVerifier {
    fn verify(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        if let Err(unknown) = self
            .material
            .current()
            .verify_client(end_entity, intermediates, now)
        {
            // Where any certificate of our authority is accepted, so are those of agents. Their
            // authority is trusted for nothing else.
            return match self
                .material
                .agents()
                .filter(|_| self.rule == Rule::Authority)
            {
                Some(agents) => agents
                    .verify(end_entity, intermediates, now, self.material.domain())
                    .map(|()| ClientCertVerified::assertion()),
                None => Err(unknown),
            };
        }
        verify_names(&self.rule, end_entity, self.material.domain(), None)?;
        self.material.verify_issue_time(end_entity)?;
        if let (Rule::Authority, Some(own)) = (&self.rule, self.material.datacenter()) {
            verify_datacenter(end_entity, self.material.domain(), own)
                .map_err(|other| CertificateError::Other(OtherError(Arc::new(other))))?;
        }
        Ok(ClientCertVerified::assertion())
    }
}

/// Verifies web servers, such as those of health checks and of auth methods, against a fixed set of
/// certificates.
#[derive(Debug)]
pub struct HostVerifier {
    roots: RootCertStore,
    pinned: Pinned,
}

impl HostVerifier {
    /// Trusts the certificates in these PEM texts, as authorities and as the certificates of
    /// servers. Unreadable ones are skipped.
    pub fn trusting<'a>(texts: impl IntoIterator<Item = &'a [u8]>) -> Self {
        let mut roots = RootCertStore::empty();
        let mut pinned = Pinned::default();
        for certificate in texts
            .into_iter()
            .flat_map(|text| CertificateDer::pem_slice_iter(text).flatten())
        {
            pinned.add(&certificate);
            roots.add_parsable_certificates([certificate]);
        }
        Self { roots, pinned }
    }
}

impl ServerCertVerifier for HostVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let parsed = ParsedCertificate::try_from(end_entity)?;
        if self.pinned.contains(end_entity) {
            pinned::verify(end_entity, now)?;
        } else {
            let algorithms = provider().signature_verification_algorithms.all;
            verify_server_cert_signed_by_trust_anchor(
                &parsed,
                &self.roots,
                intermediates,
                now,
                algorithms,
            )?;
        }
        verify_server_name(&parsed, server_name)?;
        Ok(ServerCertVerified::assertion())
    }

    signature_methods!();
}

/// Accepts any server, for clients that are configured not to verify (`tls_skip_verify`).
///
/// Does not verify handshake signatures either: they prove only the possession of an unverified
/// certificate's key, and require parsing the certificate. Appliances use certificates of version 1
/// and RSA keys of 1024 bits, which rustls refuses to parse.
#[derive(Debug)]
pub struct NoVerification;

impl ServerCertVerifier for NoVerification {
    fn verify_server_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider()
            .signature_verification_algorithms
            .supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rcgen::{
        BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, KeyPair, date_time_ymd,
    };

    use super::*;

    /// A certificate for `web.test` as `openssl req -x509` makes it, valid from 2020 to 2030.
    fn self_signed(purposes: Vec<ExtendedKeyUsagePurpose>) -> rcgen::Certificate {
        let mut params = CertificateParams::new(["web.test".to_owned()]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        (params.not_before, params.not_after) =
            (date_time_ymd(2020, 1, 1), date_time_ymd(2030, 1, 1));
        params.extended_key_usages = purposes;
        params.self_signed(&KeyPair::generate().unwrap()).unwrap()
    }

    #[test]
    fn a_trusted_certificate_is_accepted_for_its_name_time_and_purpose() {
        let trusted = self_signed(Vec::new());
        let stranger = self_signed(Vec::new());
        let of_client = self_signed(vec![ExtendedKeyUsagePurpose::ClientAuth]);
        let verifier =
            HostVerifier::trusting([trusted.pem().as_bytes(), of_client.pem().as_bytes()]);

        for (certificate, name, year, accepted) in [
            (&trusted, "web.test", 2025, true),
            (&trusted, "other.test", 2025, false),
            (&trusted, "web.test", 2019, false),
            (&trusted, "web.test", 2031, false),
            (&stranger, "web.test", 2025, false),
            (&of_client, "web.test", 2025, false),
        ] {
            let now = UnixTime::since_unix_epoch(Duration::from_secs((year - 1970) * 365 * 86_400));
            let host = ServerName::try_from(name).unwrap();
            let verdict = verifier.verify_server_cert(certificate.der(), &[], &host, &[], now);
            assert_eq!(verdict.is_ok(), accepted, "{name} in {year}: {verdict:?}");
        }
    }
}
