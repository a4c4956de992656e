//! TLS of checks, with or without verification of certificates.

use std::fmt::Display;
use std::sync::Arc;

use causeway_certs::tls_config::verifier::{HostVerifier, NoVerification};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::rustls::{self, ClientConfig};

use super::error::ServerNameError;

/// The TLS configurations of checks.
#[derive(Clone)]
pub(crate) struct Tls {
    verified: Arc<ClientConfig>,
    unverified: Arc<ClientConfig>,
    /// Default name to verify in the server's certificate; empty: the host in the check.
    name: String,
}

impl Tls {
    /// Trusts the CAs in these PEM texts.
    pub(crate) fn new(authorities: &[Vec<u8>]) -> Result<Self, rustls::Error> {
        Self::with_client_certificate(authorities, None, String::new())
    }

    /// As [`Tls::new`], with a client certificate (PEM of the chain and its key) and a default
    /// `name` to verify.
    pub(crate) fn with_client_certificate(
        authorities: &[Vec<u8>],
        own: Option<(&[u8], &[u8])>,
        name: String,
    ) -> Result<Self, rustls::Error> {
        let provider = causeway_certs::verify::provider();
        let verifier = Arc::new(HostVerifier::trusting(
            authorities.iter().map(Vec::as_slice),
        ));
        let builder = || {
            ClientConfig::builder_with_provider(provider.clone())
                .with_safe_default_protocol_versions()
        };
        let verified = builder()?
            .dangerous()
            .with_custom_certificate_verifier(verifier);
        let unverified = builder()?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(NoVerification));
        let (verified, unverified) = match own {
            None => (
                verified.with_no_client_auth(),
                unverified.with_no_client_auth(),
            ),
            Some((chain, key)) => {
                let bad = |e: &dyn Display| {
                    rustls::Error::General(format!("the agent's certificate: {e}"))
                };
                let chain: Vec<_> = CertificateDer::pem_slice_iter(chain)
                    .collect::<Result<_, _>>()
                    .map_err(|e| bad(&e))?;
                let key = PrivateKeyDer::from_pem_slice(key).map_err(|e| bad(&e))?;
                let verified = verified.with_client_auth_cert(chain.clone(), key.clone_key())?;
                (verified, unverified.with_client_auth_cert(chain, key)?)
            }
        };
        Ok(Self {
            verified: Arc::new(verified),
            unverified: Arc::new(unverified),
            name,
        })
    }

    /// The name to verify for `host` or `host:port`.
    pub(super) fn server_name(
        &self,
        configured: &str,
        address: &str,
    ) -> Result<ServerName<'static>, ServerNameError> {
        let is_bare = address.parse::<std::net::IpAddr>().is_ok() || !address.contains(':');
        let host = if is_bare {
            address
        } else {
            super::address::parse(address).map_or(address, |(host, _)| host)
        };
        let name = [configured, &self.name, host]
            .into_iter()
            .find(|n| !n.is_empty())
            .unwrap_or_default();
        ServerName::try_from(name.to_owned()).map_err(|source| ServerNameError {
            name: name.to_owned(),
            source,
        })
    }

    pub(super) fn connector(&self, skip_verify: bool, h2: bool) -> TlsConnector {
        let config = if skip_verify {
            &self.unverified
        } else {
            &self.verified
        };
        if !h2 {
            return TlsConnector::from(config.clone());
        }
        let mut config = (**config).clone();
        config.alpn_protocols = vec![b"h2".to_vec()];
        TlsConnector::from(Arc::new(config))
    }
}
