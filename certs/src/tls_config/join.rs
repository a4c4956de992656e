//! TLS for a datacenter that joins the federation: it authenticates the gateway by the authority's
//! fingerprint, and has no certificate yet.

use std::sync::Arc;

use rustls::client::Resumption;
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::server::{ClientHello, NoServerSessionStorage, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, ClientConfig, Error, OtherError, RootCertStore, ServerConfig};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use subtle::ConstantTimeEq;

use super::WAN_ALPN;
use super::verifier::ClientVerifier;
use crate::issue::authority::CurrentAuthority;
use crate::trust::material::{LoadError, Material};
use crate::trust::tls_builders::client_13;
use crate::verify::{self, Rule, provider, signature_methods};

/// ALPN protocol of a datacenter that requests its first certificate.
pub const JOIN_ALPN: &[u8] = b"causeway-join/1";
/// Length of a fingerprint in bytes.
pub const FINGERPRINT_BYTES: usize = 32;

/// Fingerprint of an authority in join tokens: SHA-256 of its certificate.
pub fn fingerprint(certificate: &[u8]) -> [u8; FINGERPRINT_BYTES] {
    let mut out = [0; FINGERPRINT_BYTES];
    out.copy_from_slice(ring::digest::digest(&ring::digest::SHA256, certificate).as_ref());
    out
}

/// As [`crate::tls_config::wan_server`], but clients may use [`JOIN_ALPN`] without a certificate.
/// TLS cannot require certificates for one protocol only, so the caller must close connections that
/// use [`WAN_ALPN`] without one before it reads a stream.
pub fn wan_server(material: &Arc<Material>, authority: &CurrentAuthority) -> Arc<ServerConfig> {
    let verifier = Arc::new(ClientVerifier {
        material: material.clone(),
        rule: Rule::Gateway(None),
        mandatory: false.into(),
    });
    let own = JoinCertificateResolver {
        material: material.clone(),
        authority: authority.clone(),
    };
    let builder = material
        .builders()
        .listener()
        .with_client_cert_verifier(verifier);
    let mut config = builder.with_cert_resolver(Arc::new(own));
    config.alpn_protocols = vec![WAN_ALPN.to_vec(), JOIN_ALPN.to_vec()];
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Arc::new(config)
}

/// Client of a joining datacenter: the peer must be a gateway of this datacenter, certified by the
/// authority with this fingerprint.
pub fn client(
    pin: [u8; FINGERPRINT_BYTES],
    datacenter: &str,
    domain: &str,
) -> Result<Arc<ClientConfig>, LoadError> {
    let verifier = PinnedAuthorityVerifier {
        pin,
        datacenter: datacenter.to_owned(),
        domain: domain.to_owned(),
    };
    let builder = client_13()?.dangerous();
    let mut config = builder
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth();
    config.alpn_protocols = vec![JOIN_ALPN.to_vec()];
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}

/// Adds the authority's certificate to the chain for joining clients.
#[derive(Debug)]
struct JoinCertificateResolver {
    material: Arc<Material>,
    authority: CurrentAuthority,
}

impl ResolvesServerCert for JoinCertificateResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let own = self.material.current().key.clone()?;
        let joins = hello
            .alpn()
            .is_some_and(|mut names| names.any(|name| name == JOIN_ALPN));
        if !joins {
            return Some(own);
        }
        let mut chain = own.cert.clone();
        chain.push(CertificateDer::from(self.authority.load().der().to_vec()));
        Some(Arc::new(CertifiedKey::new(chain, own.key.clone())))
    }
}

/// The gateway's certificate is of another authority than the token names.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "the gateway's certificate is issued by {issuer:?}, not by the CA that the token names. If \
     the CA was rotated since the token was created, create another token. Otherwise a firewall \
     or proxy inspects TLS; ask its administrators to exempt this address"
)]
pub struct UnexpectedIssuer {
    /// Issuer named in the certificate.
    pub issuer: String,
}

impl std::fmt::Debug for UnexpectedIssuer {
    /// As `Display`: rustls shows the errors of verifiers in this form.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Display::fmt(self, f)
    }
}

fn issuer(leaf: &CertificateDer<'_>) -> String {
    let parsed = x509_parser::parse_x509_certificate(leaf);
    let mut name = parsed.map_or_else(
        |_| "unreadable".to_owned(),
        |(_, cert)| cert.issuer().to_string(),
    );
    name.truncate(
        name.char_indices()
            .nth(120)
            .map_or(name.len(), |(at, _)| at),
    );
    name
}

/// Trusts only the authority with this fingerprint.
#[derive(Debug)]
struct PinnedAuthorityVerifier {
    pin: [u8; FINGERPRINT_BYTES],
    datacenter: String,
    domain: String,
}

impl ServerCertVerifier for PinnedAuthorityVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let known = intermediates
            .iter()
            .find(|cert| bool::from(fingerprint(cert).ct_eq(&self.pin)));
        let Some(authority) = known else {
            let unexpected = UnexpectedIssuer {
                issuer: issuer(end_entity),
            };
            return Err(CertificateError::Other(OtherError(Arc::new(unexpected))).into());
        };

        let mut roots = RootCertStore::empty();
        roots.add(authority.clone().into_owned())?;
        let parsed = rustls::server::ParsedCertificate::try_from(end_entity)?;
        verify::with_tolerance(now, |now| {
            rustls::client::verify_server_cert_signed_by_trust_anchor(
                &parsed,
                &roots,
                intermediates,
                now,
                provider().signature_verification_algorithms.all,
            )
        })?;

        verify::verify_names(
            &Rule::Gateway(Some(self.datacenter.clone())),
            end_entity,
            &self.domain,
            None,
        )?;
        Ok(ServerCertVerified::assertion())
    }

    signature_methods!();
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use super::*;
    use crate::issue::authority::{Authority, BACKDATE_DURATION};
    use crate::issue::certificates::{Kind, Subject};

    #[test]
    #[allow(clippy::disallowed_methods, reason = "a time to issue at")]
    fn clocks_apart_are_borne_and_past_that_both_are_named() {
        let now = SystemTime::now();
        let authority = Authority::create(30, &[], now).unwrap();
        let subject = Subject {
            kind: Kind::Gateway,
            datacenter: "dc1".into(),
            domain: "consul".into(),
            node: None,
            additional_dns: Vec::new(),
            additional_ips: Vec::new(),
        };
        let pem = authority.issue(&subject, 1, now).unwrap().cert_pem;
        let leaf = <CertificateDer<'_> as rustls_pki_types::pem::PemObject>::from_pem_slice(
            pem.as_bytes(),
        )
        .unwrap();
        let pinned = PinnedAuthorityVerifier {
            pin: fingerprint(authority.der()),
            datacenter: "dc1".into(),
            domain: "consul".into(),
        };
        let chain = [CertificateDer::from(authority.der().to_vec())];
        let name = ServerName::try_from("gateway.dc1.consul").unwrap();
        let at = |time: SystemTime| {
            let unix =
                UnixTime::since_unix_epoch(time.duration_since(SystemTime::UNIX_EPOCH).unwrap());
            pinned
                .verify_server_cert(&leaf, &chain, &name, &[], unix)
                .map(drop)
                .map_err(|e| e.to_string())
        };
        let day = Duration::from_secs(86_400);
        let minutes = |n: u64| Duration::from_secs(60 * n);
        // First and last second of the validity, verified by clocks that are off.
        for (time, well) in [
            (now, true),
            (now + day + minutes(5), true),
            (now - BACKDATE_DURATION - minutes(5), true),
            (now + day + minutes(59), true),
            (now + day + minutes(70), false),
            (now - BACKDATE_DURATION - minutes(70), false),
        ] {
            let actual = at(time);
            assert_eq!(actual.is_ok(), well, "{actual:?}");
            if let Err(text) = actual {
                assert!(
                    text.contains("the clock of this machine says") && text.contains("(it "),
                    "{text}"
                );
            }
        }
        let other = PinnedAuthorityVerifier {
            pin: [7; FINGERPRINT_BYTES],
            datacenter: "dc1".into(),
            domain: "consul".into(),
        };
        let unix = UnixTime::since_unix_epoch(now.duration_since(SystemTime::UNIX_EPOCH).unwrap());
        let text = other
            .verify_server_cert(&leaf, &chain, &name, &[], unix)
            .unwrap_err()
            .to_string();
        assert!(
            text.contains("inspects TLS") && text.contains("Causeway"),
            "{text}"
        );
    }
}
