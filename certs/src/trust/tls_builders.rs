//! Builders of TLS configurations with fixed protocol versions.

use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, ConfigBuilder, ServerConfig, SupportedProtocolVersion, WantsVerifier};

use crate::error::LoadError;
use crate::verify;

/// TLS 1.3 only.
pub(crate) const TLS13_ONLY: &[&SupportedProtocolVersion] = &[&TLS13];
/// TLS 1.3 and 1.2.
pub(crate) const TLS13_AND_TLS12: &[&SupportedProtocolVersion] = &[&TLS13, &TLS12];

/// Builders with fixed protocol versions. Creating them is the only step that can fail (for lack of
/// cipher suites), so it is done once, when certificates are loaded.
pub(crate) struct TlsBuilders {
    pub(crate) server_13: ConfigBuilder<ServerConfig, WantsVerifier>,
    pub(crate) server_12: ConfigBuilder<ServerConfig, WantsVerifier>,
    pub(crate) client_13: ConfigBuilder<ClientConfig, WantsVerifier>,
    pub(crate) client_12: ConfigBuilder<ClientConfig, WantsVerifier>,
}

impl TlsBuilders {
    pub(crate) fn new() -> Result<Self, LoadError> {
        let server = |versions: &[&'static SupportedProtocolVersion]| {
            ServerConfig::builder_with_provider(verify::provider())
                .with_protocol_versions(versions)
                .map_err(no_suites)
        };
        Ok(Self {
            server_13: server(TLS13_ONLY)?,
            server_12: server(TLS13_AND_TLS12)?,
            client_13: client_builder(TLS13_ONLY)?,
            client_12: client_builder(TLS13_AND_TLS12)?,
        })
    }

    /// For listeners of gateways.
    pub(crate) fn listener(&self) -> ConfigBuilder<ServerConfig, WantsVerifier> {
        self.server_13.clone()
    }
}

/// For clients without a certificate.
pub(crate) fn client_13() -> Result<ConfigBuilder<ClientConfig, WantsVerifier>, LoadError> {
    client_builder(TLS13_ONLY)
}

/// For clients with these protocol versions.
pub(crate) fn client_builder(
    versions: &[&'static SupportedProtocolVersion],
) -> Result<ConfigBuilder<ClientConfig, WantsVerifier>, LoadError> {
    ClientConfig::builder_with_provider(verify::provider())
        .with_protocol_versions(versions)
        .map_err(no_suites)
}

pub(crate) fn no_suites(error: rustls::Error) -> LoadError {
    LoadError(format!(
        "this build has no cryptography for TLS 1.2 and 1.3 ({error}): build it with rustls' feature `ring`"
    ))
}
