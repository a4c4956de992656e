//! TLS configurations (rustls' `ServerConfig` and `ClientConfig`), one function for each kind of
//! connection.
//!
//! | connection | listener | client |
//! |---|---|---|
//! | gRPC within a datacenter | [`rpc_server`] | [`rpc_client`] |
//! | an agent that requests its certificate | [`rpc_server_with`] | [`signing_client`] |
//! | a machine that joins | [`rpc_server_with`] | [`greeting_client`], then [`signing_client`] |
//! | links between gateways | [`wan_server`] | [`wan_client`] |
//! | a datacenter that joins | [`join::wan_server`] | [`join::client`] |
//! | HTTPS | [`https_server`] | [`https_client`], [`https_client_from_pem`], [`https_client_unverified`] |
//! | DNS over TLS, HTTPS and QUIC | [`dns_server`] | [`dns_client`] |
//!
//! The listeners of the first five use TLS 1.3 only; HTTPS and DNS also accept TLS 1.2. [`verifier`] checks the
//! certificates of peers.
//!
//! The configurations read the [`Material`] at each handshake, so reloaded files apply to the next
//! connection, and a configuration never expires. Only the DNS listener resumes sessions; elsewhere
//! that would skip the verification of the peer.
//!
//! The options that select the files are read in `app/config/src/plan/tls.rs`, and the
//! `causeway tls` command is [`crate::tls_command`].

pub mod join;
pub mod verifier;

use std::sync::Arc;

use causeway_proto::peer::Identity;
pub use rustls::CipherSuite;
use rustls::client::{ResolvesClientCert, Resumption};
use rustls::server::{ClientHello, NoServerSessionStorage, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{
    ClientConfig, ConfigBuilder, ServerConfig, SignatureScheme, SupportedCipherSuite, WantsVerifier,
};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};

use self::verifier::{ClientAuth, ClientVerifier, ServerVerifier};
use crate::trust::agents::SIGN_ALPN;
use crate::trust::material::{LoadError, Material};
use crate::trust::tls_builders::{TLS13_AND_TLS12, TLS13_ONLY, client_builder, no_suites};
pub use crate::verify::peer_identities;
use crate::verify::{self, Rule};

/// ALPN protocol of QUIC connections between gateways.
pub const WAN_ALPN: &[u8] = b"causeway-wan/1";
/// ALPN protocol of gRPC over TCP.
pub const RPC_ALPN: &[u8] = b"h2";
/// ALPN protocol of our HTTPS clients, and of the HTTP interface for clients without HTTP/2.
pub const HTTPS_ALPN: &[u8] = b"http/1.1";
/// ALPN protocol that the HTTP interface prefers.
pub const HTTP2_ALPN: &[u8] = b"h2";

/// For gRPC listeners. `verify_incoming`: clients must present a certificate of our authority;
/// otherwise it is optional, and verified if presented.
pub fn rpc_server(material: &Arc<Material>, verify_incoming: bool) -> Arc<ServerConfig> {
    server(
        material,
        Rule::Authority,
        verify_incoming,
        material.builders().server_13.clone(),
        RPC_ALPN,
    )
}

/// As [`rpc_server`], with a setting that may change. `sign`: agents may request certificates
/// ([`SIGN_ALPN`]) without having one. TLS cannot require certificates for one protocol only, so
/// the handshake then requires none, and the caller must enforce `client_auth` for other protocols
/// before it reads anything.
pub fn rpc_server_with(
    material: &Arc<Material>,
    client_auth: &ClientAuth,
    sign: bool,
) -> Arc<ServerConfig> {
    let mandatory = if sign {
        ClientAuth::default()
    } else {
        client_auth.clone()
    };
    let builder = material.builders().server_13.clone();
    let mut config = server_config(material, Rule::Authority, mandatory, builder, RPC_ALPN);
    if sign {
        config.alpn_protocols.push(SIGN_ALPN.to_vec());
    }
    Arc::new(config)
}

/// For an agent that requests its certificate: the peer must prove `expect`; no certificate is
/// presented.
pub fn signing_client(material: &Arc<Material>, expect: &Identity) -> Arc<ClientConfig> {
    let verifier = Arc::new(ServerVerifier {
        material: material.clone(),
        rule: Rule::Identity(expect.clone()),
    });
    let builder = material.builders().client_13.clone();
    let mut config = builder
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_no_client_auth();
    config.alpn_protocols = vec![SIGN_ALPN.to_vec()];
    config.resumption = Resumption::disabled();
    Arc::new(config)
}

/// For gRPC clients: the peer must prove `expect`.
pub fn rpc_client(material: &Arc<Material>, expect: &Identity) -> Arc<ClientConfig> {
    client(
        material,
        Rule::Identity(expect.clone()),
        material.builders().client_13.clone(),
        RPC_ALPN,
    )
}

/// For QUIC listeners of a gateway: accepts only gateways of the federation, of any datacenter.
pub fn wan_server(material: &Arc<Material>) -> Arc<ServerConfig> {
    server(
        material,
        Rule::Gateway(None),
        true,
        material.builders().listener(),
        WAN_ALPN,
    )
}

/// For QUIC connections to a gateway of this datacenter, or of any if it is not known yet.
pub fn wan_client(material: &Arc<Material>, expect_datacenter: Option<&str>) -> Arc<ClientConfig> {
    let rule = Rule::Gateway(expect_datacenter.map(str::to_owned));
    client(
        material,
        rule,
        material.builders().client_13.clone(),
        WAN_ALPN,
    )
}

/// For the HTTP interface (`ports.https`); also accepts TLS 1.2.
pub fn https_server(material: &Arc<Material>, verify_incoming: bool) -> Arc<ServerConfig> {
    let rules = Https {
        builder: material.builders().server_12.clone(),
        prefer_server: false,
    };
    https_server_with(material, verify_incoming, &rules)
}

/// As [`https_server`], with configured versions and cipher suites.
pub fn https_server_with(
    material: &Arc<Material>,
    verify_incoming: bool,
    rules: &Https,
) -> Arc<ServerConfig> {
    let builder = rules.builder.clone();
    let mut config = server_config(
        material,
        Rule::Authority,
        verify_incoming.into(),
        builder,
        HTTPS_ALPN,
    );
    config.alpn_protocols.insert(0, HTTP2_ALPN.to_vec());
    config.ignore_client_order = rules.prefer_server;
    Arc::new(config)
}

/// For DNS over TLS, HTTPS and QUIC: clients need no certificate, so sessions may be resumed.
pub fn dns_server(material: &Arc<Material>, protocols: &[&[u8]]) -> Arc<ServerConfig> {
    let builder = material.builders().server_12.clone();
    let mut config = builder
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(CertificateResolver(material.clone())));
    config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
    Arc::new(config)
}

/// For queries to recursors over TLS or HTTPS: the peer must prove this name; no certificate is
/// presented.
pub fn dns_client(
    material: &Arc<Material>,
    name: ServerName<'static>,
    protocol: &[u8],
) -> Arc<ClientConfig> {
    client(
        material,
        Rule::Host(Some(name)),
        material.builders().client_12.clone(),
        protocol,
    )
}

/// Configured TLS settings of the HTTP interface.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HttpsRules {
    /// Accept only TLS 1.3.
    pub only_13: bool,
    /// Cipher suites of TLS 1.2; empty: all supported ones. Those of TLS 1.3 are always on. See
    /// [`parse_cipher_suites`].
    pub suites: Vec<CipherSuite>,
    /// Whether the server's order of suites takes precedence over the client's.
    pub prefer_server: bool,
}

/// Validated settings.
#[derive(Debug, Clone)]
pub struct Https {
    builder: ConfigBuilder<ServerConfig, WantsVerifier>,
    prefer_server: bool,
}

impl HttpsRules {
    /// Validates the settings, once for all connections. Fails if no supported cipher suite
    /// remains.
    pub fn validate(&self) -> Result<Https, LoadError> {
        let mut provider = verify::provider();
        if !self.suites.is_empty() {
            let is_enabled = |suite: &SupportedCipherSuite| {
                suite.tls13().is_some() || self.suites.contains(&suite.suite())
            };
            Arc::make_mut(&mut provider)
                .cipher_suites
                .retain(is_enabled);
        }
        let versions = if self.only_13 {
            TLS13_ONLY
        } else {
            TLS13_AND_TLS12
        };
        let builder = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(versions)
            .map_err(no_suites)?;
        Ok(Https {
            builder,
            prefer_server: self.prefer_server,
        })
    }
}

/// A name that no cipher suite has. The text continues the name of an option.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("names {0:?}, which is no cipher suite")]
pub struct UnknownCipherSuite(pub String);

/// Parses a comma-separated list of Go's names of cipher suites. Returns the supported ones, and
/// the names of Go's CBC suites, which are not supported.
pub fn parse_cipher_suites(
    names: &str,
) -> Result<(Vec<CipherSuite>, Vec<String>), UnknownCipherSuite> {
    let mut found = Vec::new();
    let mut unsupported = Vec::new();
    for name in names
        .split(',')
        .map(str::trim)
        .filter(|name| !name.is_empty())
    {
        let provider = verify::provider();
        // Go's names of the ChaCha20 suites lack the hash.
        let has_name = |suite: &SupportedCipherSuite| {
            let ours = format!("{:?}", suite.suite());
            ours == name || ours.strip_suffix("_SHA256") == Some(name)
        };
        match provider.cipher_suites.iter().find(|suite| has_name(suite)) {
            Some(suite) => found.push(suite.suite()),
            None if name.starts_with("TLS_")
                && (name.contains("_CBC_SHA") || name.starts_with("TLS_RSA_WITH_")) =>
            {
                unsupported.push(name.to_owned());
            }
            None => return Err(UnknownCipherSuite(name.to_owned())),
        }
    }
    Ok((found, unsupported))
}

/// For HTTPS clients: API calls and health checks. `server_name`: the name to verify in place of
/// the dialled one (`CONSUL_TLS_SERVER_NAME`, `tls_server_name`). If it is neither a DNS name nor
/// an IP address, every peer is refused.
pub fn https_client(material: &Arc<Material>, server_name: Option<&str>) -> Arc<ClientConfig> {
    // An invalid name must match no certificate; `.invalid` (RFC 2606) is in none.
    let name = server_name.map(|n| {
        ServerName::try_from(n.to_owned())
            .or_else(|_| ServerName::try_from("unreadable.invalid"))
            .unwrap_or(ServerName::IpAddress(
                std::net::Ipv4Addr::UNSPECIFIED.into(),
            ))
    });
    client(
        material,
        Rule::Host(name),
        material.builders().client_12.clone(),
        HTTPS_ALPN,
    )
}

/// For an HTTPS client whose certificates are not in files, such as that of a move from Consul. An
/// empty `cert` presents no certificate.
pub fn https_client_from_pem(
    ca: &str,
    cert: &str,
    key: &str,
) -> Result<Arc<ClientConfig>, LoadError> {
    let verifier = verifier::HostVerifier::trusting([ca.as_bytes()]);
    let builder = client_builder(TLS13_AND_TLS12)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    let invalid = |error: &dyn std::fmt::Display| {
        LoadError(format!(
            "the client certificate or its key is invalid: {error}"
        ))
    };
    let mut config = if cert.is_empty() {
        builder.with_no_client_auth()
    } else {
        let chain: Result<_, _> = CertificateDer::pem_slice_iter(cert.as_bytes()).collect();
        let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).map_err(|e| invalid(&e))?;
        builder
            .with_client_auth_cert(chain.map_err(|e| invalid(&e))?, key)
            .map_err(|e| invalid(&e))?
    };
    config.alpn_protocols = vec![HTTPS_ALPN.to_vec()];
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}

/// For health checks with `tls_skip_verify`, and `CONSUL_HTTP_SSL_VERIFY=false`: encrypted, without
/// authenticating the peer. Presents no certificate.
pub fn https_client_unverified() -> Result<Arc<ClientConfig>, LoadError> {
    unverified_client(HTTPS_ALPN)
}

/// For the first call of a machine that joins, whose response proves itself
/// ([`causeway_proto::machines`]).
pub fn greeting_client() -> Result<Arc<ClientConfig>, LoadError> {
    unverified_client(SIGN_ALPN)
}

fn unverified_client(protocol: &[u8]) -> Result<Arc<ClientConfig>, LoadError> {
    let mut config = client_builder(TLS13_AND_TLS12)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier::NoVerification))
        .with_no_client_auth();
    config.alpn_protocols = vec![protocol.to_vec()];
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}

fn server(
    material: &Arc<Material>,
    rule: Rule,
    mandatory: bool,
    builder: ConfigBuilder<ServerConfig, WantsVerifier>,
    alpn: &[u8],
) -> Arc<ServerConfig> {
    Arc::new(server_config(
        material,
        rule,
        mandatory.into(),
        builder,
        alpn,
    ))
}

fn server_config(
    material: &Arc<Material>,
    rule: Rule,
    mandatory: ClientAuth,
    builder: ConfigBuilder<ServerConfig, WantsVerifier>,
    alpn: &[u8],
) -> ServerConfig {
    let verifier = Arc::new(ClientVerifier {
        material: material.clone(),
        rule,
        mandatory,
    });
    let mut config = builder
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(Arc::new(CertificateResolver(material.clone())));
    config.alpn_protocols = vec![alpn.to_vec()];
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    config
}

fn client(
    material: &Arc<Material>,
    rule: Rule,
    builder: ConfigBuilder<ClientConfig, WantsVerifier>,
    alpn: &[u8],
) -> Arc<ClientConfig> {
    let verifier = Arc::new(ServerVerifier {
        material: material.clone(),
        rule,
    });
    let mut config = builder
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_client_cert_resolver(Arc::new(CertificateResolver(material.clone())));
    config.alpn_protocols = vec![alpn.to_vec()];
    config.resumption = Resumption::disabled();
    Arc::new(config)
}

/// Presents the certificate that is current at the time of the handshake.
#[derive(Debug)]
struct CertificateResolver(Arc<Material>);

impl ResolvesServerCert for CertificateResolver {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.0.current().served.clone()
    }
}

impl ResolvesClientCert for CertificateResolver {
    fn resolve(
        &self,
        _root_hints: &[&[u8]],
        _schemes: &[SignatureScheme],
    ) -> Option<Arc<CertifiedKey>> {
        self.0.current().key.clone()
    }

    fn has_certs(&self) -> bool {
        self.0.has_certificate()
    }
}
